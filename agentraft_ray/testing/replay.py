"""Replay tests that crash a run at a call and compare it with an uninterrupted run."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from agentraft_ray import Coordinator, InMemoryCheckpointStore, RunResult, StepContext, Task
from agentraft_ray._core.protocol.data.records import CallRecorded, decode_record
from agentraft_ray._core.worker.journal.bridges import AttemptOver
from agentraft_ray._core.worker.journal.scopes import current_scope
from agentraft_ray._core.worker.step_journal import journal_of
from agentraft_ray._util.running_step import running_step
from agentraft_ray.checkpoint._run_store import AppendEntry
from agentraft_ray.pipeline._visit import OUTCOME_CALLS
from agentraft_ray.testing._crashes import CrashingHost, MakeCoordinator, Reviewer

__all__ = ["ReplayedRun", "SideEffects", "check_replay", "interrupt_at_call"]


@dataclass(frozen=True)
class ReplayedRun:
    """The outcome of a run under test.

    Attributes:
        result: The final result.
        calls: The names of the calls whose outcomes were recorded, in order. A replayed call is not
            recorded again. A child run has the name of its pipeline, and then any "/name".
    """

    result: RunResult
    calls: tuple[str, ...]


class SideEffects(list[Any]):
    """A list for the `side_effects` of `check_replay` that knows which call appended each entry.

    Use it if calls run in parallel. A `ctx.call` that is in flight at a crash runs again, and with
    an ordinary list the check would report that as a difference. With this list, only the entries
    of such a call may repeat.
    """

    _watcher: _Watcher | None = None

    def append(self, action: Any) -> None:
        """Add an action."""
        watcher = self._watcher
        scope = current_scope.get()
        ctx = running_step.get()
        is_plain_call = (
            scope is not None
            and scope.cost is not None
            and not any(outer.is_effect for outer in scope.with_ancestors())
        )
        if (
            watcher is not None
            and scope is not None
            and is_plain_call
            and isinstance(ctx, StepContext)
        ):
            if _has_ended(ctx):  # The call's thread outlived the crash, possibly into the next run.
                return
            watcher.note_action(ctx.run_id, scope.path, action)
        super().append(action)


def _has_ended(ctx: StepContext) -> bool:
    try:
        return journal_of(ctx).execution.is_closed
    except AttemptOver:
        return True


async def interrupt_at_call(
    make_coordinator: MakeCoordinator,
    task: Task,
    call: int,
    *,
    lose_result: bool = False,
    answer: Reviewer | None = None,
) -> ReplayedRun:
    """Run a task, simulate a process crash at one call, and resume with a new coordinator.

    Calls are numbered from 1 in the order in which they finish, across all steps and child runs.
    Each `ctx.call`, `ctx.once`, `ctx.ask` and `ctx.run` counts, and so does each model call, tool
    call and approval of an agent. The approvals of `needs_approval` and `approve_before` are
    granted.

    Args:
        make_coordinator: Takes a store and returns `wrap(pipeline, store=store, ...)`, without
            encryption. It is called again after the crash. Build the pipeline and its agents in it,
            so that the crash loses their state.
        task: The task to run.
        call: The number of the call. The crash comes after its outcome is recorded and before the
            step sees it.
        lose_result: Crash after the call has run but before its outcome is recorded.
        answer: Returns the answer to the text of a question. Without it, a run that asks a question
            is returned as waiting.

    Raises:
        ValueError: The run makes fewer calls than `call`.
    """
    if call < 1:
        raise ValueError(f"call must be at least 1, got {call}")
    watcher = _Watcher(make_coordinator, call, lose_result=lose_result)
    run = await watcher.run(task, answer, [])
    if not watcher.has_crashed:
        raise ValueError(
            f"call must be at most {len(run.calls)}, the number of calls that the run made, got "
            f"{call}"
        )
    return run


async def check_replay(
    make_coordinator: MakeCoordinator,
    task: Task,
    *,
    answer: Reviewer | None = None,
    side_effects: list[Any] | None = None,
) -> ReplayedRun:
    """Check that a crash after any call does not change the outcome of a task.

    The task runs once without interruption, and then once for each of its calls. Each interrupted
    run must have the same status, output, tokens, recorded calls and side effects as the first run.
    Models and services must therefore respond in the same way in every run. If an effect is running
    when a call finishes, the crash waits for that effect, because only a human could tell whether
    it happened.

    The approvals of `needs_approval` and `approve_before` are granted, as in `evaluate`. An output
    that has failed its verification is never accepted.

    Args:
        make_coordinator: See `interrupt_at_call`.
        task: The task to run.
        answer: Returns the answer to the text of a question.
        side_effects: A list to which your fake services append each action that must not be
            repeated or lost. It is cleared before each run. Entries are compared by `repr`, in any
            order. Pass `SideEffects` if calls that append to it run in parallel.

    Returns:
        The uninterrupted run.

    Raises:
        AssertionError: An interrupted run differs, or the uninterrupted run does not succeed or
            makes no calls.
    """
    actions = [] if side_effects is None else side_effects
    expected = await _Watcher(make_coordinator, None).run(task, answer, actions)
    if not expected.result.success:
        raise AssertionError(f"the uninterrupted run must succeed, got {_status(expected.result)}")
    if not expected.calls:
        raise AssertionError(
            "the run must make at least one call, but it made none. Use ctx.call, ctx.once or an "
            "agent adapter in a step."
        )
    expected_actions = list(actions)
    for number, name in enumerate(expected.calls, 1):
        watcher = _Watcher(make_coordinator, number, spares_effects=True)
        run = await watcher.run(task, answer, actions)
        differences = _differences(run, expected) + _surplus(
            "side effects", actions, expected_actions, watcher.unrecorded_actions()
        )
        if differences:
            raise AssertionError(
                "\n  ".join(
                    [f"the run differs after a crash at call {number} ({name}):", *differences]
                )
            )
    return expected


def _status(result: RunResult) -> str:
    return (
        result.status
        if result.success
        else f"{result.status} ({result.error or ', '.join(result.waiting_for)})"
    )


def _reported_tokens(result: RunResult) -> int:
    return result.cost.tokens - result.totals.estimated.tokens


def _differences(run: ReplayedRun, expected: ReplayedRun) -> list[str]:
    pairs = {
        "status": (_status(run.result), _status(expected.result)),
        "output": (run.result.output, expected.result.output),
        "tokens": (_reported_tokens(run.result), _reported_tokens(expected.result)),
    }
    found = [
        f"{name}: expected {wanted!r}, got {actual!r}"
        for name, (actual, wanted) in pairs.items()
        if actual != wanted
    ]
    calls = ([name for name in one.calls if name not in OUTCOME_CALLS] for one in (run, expected))
    return found + _surplus("calls", *calls)


def _surplus(
    name: str, actual: list[Any], expected: list[Any], may_repeat: Sequence[Any] = ()
) -> list[str]:
    got, wanted, allowed = (
        Counter(map(repr, entries)) for entries in (actual, expected, may_repeat)
    )
    differences = (("extra", got - wanted - allowed), ("missing", wanted - got))
    return [f"{word} {name}: {', '.join(rest.elements())}" for word, rest in differences if rest]


class _Watcher:
    """An observer of one run's log writes that crashes the host at the chosen call."""

    def __init__(
        self,
        make_coordinator: MakeCoordinator,
        call: int | None,
        *,
        lose_result: bool = False,
        spares_effects: bool = False,
    ) -> None:
        self.has_crashed = False
        self._call = call
        self._spares_effects = spares_effects
        self._calls: list[str] = []
        self._running_effects: set[tuple[str, bytes]] = set()
        self._make_coordinator = make_coordinator
        self._has_restarted = False
        # The run and path of each record before the crash.
        self._records: list[tuple[str, bytes]] = []
        # Each entry holds the number of records so far, the call's run and path, and the action.
        self._actions: list[tuple[int, str, bytes, Any]] = []
        self._host = CrashingHost(self._start)
        self._host.after_append = self._on_written
        if lose_result:
            self._host.before_append = lambda entry: self._crash_if_due(
                len(self._calls) + len(_finished_call_names(_journal_records(entry)))
            )

    async def run(self, task: Task, answer: Reviewer | None, actions: list[Any]) -> ReplayedRun:
        actions.clear()
        if isinstance(actions, SideEffects):
            actions._watcher = self
        try:
            result = await self._host.run(task, answer)
        finally:
            if isinstance(actions, SideEffects):
                actions._watcher = None
        return ReplayedRun(result, tuple(self._calls))

    def note_action(self, run_id: str, path: bytes, action: Any) -> None:
        """Remember a side effect made by the call that `path` identifies. This is thread-safe."""
        if not self._has_restarted:
            self._actions.append((len(self._records), run_id, path, action))

    def unrecorded_actions(self) -> list[Any]:
        """Return the actions that may repeat because the crash came before they were recorded.

        An action counts as recorded once its call has logged an outcome or an inner call.
        """
        return [
            action
            for count, run_id, path, action in self._actions
            if not any(
                run == run_id and later.startswith(path) for run, later in self._records[count:]
            )
        ]

    def _start(self, store: InMemoryCheckpointStore) -> Coordinator:
        self._has_restarted = self.has_crashed
        return self._make_coordinator(store)

    def _on_written(self, entry: AppendEntry) -> None:
        records = _journal_records(entry)
        self._calls += _finished_call_names(records)
        if not self.has_crashed:
            self._records += [(entry.run_id, record.path) for record in records]
        for record in records:
            self._running_effects.discard((entry.run_id, record.id))
            if record.kind == "effect" and record.stage == "began":
                self._running_effects.add((entry.run_id, record.id))
        if not (self._spares_effects and self._running_effects):
            self._crash_if_due(len(self._calls))

    def _crash_if_due(self, calls: int) -> None:
        if self._call is not None and calls >= self._call and not self.has_crashed:
            self.has_crashed = True
            self._host.crash()


def _journal_records(entry: AppendEntry) -> list[CallRecorded]:
    return [
        record for record in map(decode_record, entry.records) if isinstance(record, CallRecorded)
    ]


def _finished_call_names(records: list[CallRecorded]) -> list[str]:
    """Return the names of the finished calls, excluding reads by guards.

    Those reads are not delivered to the step, and run again in each check.
    """
    return [
        _name_in_every_run(record)
        for record in records
        if record.stage == "ended" and (record.is_delivered or record.kind != "call")
    ]


def _name_in_every_run(record: CallRecorded) -> str:
    """Return a call's name. The id of a child that runs again contains a log position."""
    if record.child is None:
        return record.name
    suffix = f"/{record.child.name}" if record.child.is_named else ""
    return record.public_name + suffix
