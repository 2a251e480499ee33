"""Tests for your own pipelines: interrupt a run at a call, resume it, and compare it with an uninterrupted run."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import Any

from agentraft_ray import RunResult, Task
from agentraft_ray._protocol.records import CallRecorded, decode_record
from agentraft_ray.checkpoint.base import AppendEntry
from agentraft_ray.testing._crashes import CrashingHost, MakeCoordinator, Reviewer

__all__ = ["ReplayedRun", "check_replay", "interrupt_at_call"]


@dataclass(frozen=True)
class ReplayedRun:
    """The outcome of a run under test.

    Attributes:
        result: The final result.
        calls: The names of the calls whose outcomes were recorded, in order. A replayed call is not recorded again.
    """

    result: RunResult
    calls: tuple[str, ...]


async def interrupt_at_call(
    make_coordinator: MakeCoordinator, task: Task, call: int, *, lose_result: bool = False, answer: Reviewer | None = None
) -> ReplayedRun:
    """Run a task, simulate a crash of the process at one call, and resume the run with a new coordinator.

    Calls are numbered from 1 in the order in which they finish, across all steps and child runs. Each `ctx.call`, `ctx.once`, `ctx.ask` and
    `ctx.run` counts, and so does each model call, tool call and approval of an agent.

    Args:
        make_coordinator: Takes a store and returns `wrap(pipeline, store=store, ...)`, without encryption. It is called again after the
            crash. Build the pipeline and its agents in it, so that the crash loses their state.
        task: The task to run.
        call: The number of the call. The crash comes after its outcome is recorded and before the step sees it.
        lose_result: Crash after the call has run but before its outcome is recorded.
        answer: Returns the answer to the text of a question. Without it, a run that asks a question is returned as waiting.

    Raises:
        ValueError: The run makes fewer calls than `call`.
    """
    if call < 1:
        raise ValueError(f"call must be at least 1, got {call}")
    watcher = _Watcher(make_coordinator, call, lose_result=lose_result)
    run = await watcher.run(task, answer)
    if not watcher.has_crashed:
        raise ValueError(f"call must be at most {len(run.calls)}, the number of calls that the run made, got {call}")
    return run


async def check_replay(
    make_coordinator: MakeCoordinator, task: Task, *, answer: Reviewer | None = None, side_effects: list[Any] | None = None
) -> ReplayedRun:
    """Check that a crash after any call changes nothing: run a task once without interruption, then once for each of its calls.

    Each interrupted run must have the same status, output, tokens, recorded calls and side effects as the first run. Models and services
    must therefore respond in the same way in every run. If an effect is running when a call finishes, the crash waits for that effect,
    because only a human could tell whether it happened.

    Args:
        make_coordinator: See `interrupt_at_call`.
        task: The task to run.
        answer: Returns the answer to the text of a question.
        side_effects: A list to which your fake services append each action that must not be repeated or lost. It is cleared before each
            run. Entries are compared by `repr`, in any order.

    Returns:
        The uninterrupted run.

    Raises:
        AssertionError: An interrupted run differs, or the uninterrupted run does not succeed or makes no calls.
    """
    actions = [] if side_effects is None else side_effects
    actions.clear()
    expected = await _Watcher(make_coordinator, None).run(task, answer)
    if not expected.result.success:
        raise AssertionError(f"the uninterrupted run must succeed, got {_status(expected.result)}")
    if not expected.calls:
        raise AssertionError("the run must make at least one call, got none. Use ctx.call, ctx.once or an agent adapter in a step.")
    expected_actions = list(actions)
    for number, name in enumerate(expected.calls, 1):
        actions.clear()
        run = await _Watcher(make_coordinator, number, spares_effects=True).run(task, answer)
        differences = _differences(run, expected) + _surplus("side effects", actions, expected_actions)
        if differences:
            raise AssertionError("\n  ".join([f"the run differs after a crash at call {number} ({name}):", *differences]))
    return expected


def _status(result: RunResult) -> str:
    return result.status if result.success else f"{result.status} ({result.error or ', '.join(result.waiting_for)})"


def _differences(run: ReplayedRun, expected: ReplayedRun) -> list[str]:
    pairs = {
        "status": (_status(run.result), _status(expected.result)),
        "output": (run.result.output, expected.result.output),
        "tokens": (run.result.cost.tokens, expected.result.cost.tokens),
    }
    found = [f"{name}: expected {wanted!r}, got {actual!r}" for name, (actual, wanted) in pairs.items() if actual != wanted]
    return found + _surplus("calls", list(run.calls), list(expected.calls))


def _surplus(name: str, actual: list[Any], expected: list[Any]) -> list[str]:
    got, wanted = Counter(map(repr, actual)), Counter(map(repr, expected))
    return [f"{word} {name}: {', '.join(rest.elements())}" for word, rest in (("extra", got - wanted), ("missing", wanted - got)) if rest]


class _Watcher:
    """Follows the writes of one run, and crashes its host at the chosen call."""

    def __init__(
        self, make_coordinator: MakeCoordinator, call: int | None, *, lose_result: bool = False, spares_effects: bool = False
    ) -> None:
        self.has_crashed = False
        self._call = call
        self._spares_effects = spares_effects
        self._calls: list[str] = []
        self._running_effects: set[tuple[str, bytes]] = set()
        self._host = CrashingHost(make_coordinator)
        self._host.after_append = self._written
        if lose_result:
            self._host.before_append = lambda entry: self._crash_if_due(len(self._calls) + len(_finished(_journal_records(entry))))

    async def run(self, task: Task, answer: Reviewer | None) -> ReplayedRun:
        result = await self._host.run(task, answer)
        return ReplayedRun(result, tuple(self._calls))

    def _written(self, entry: AppendEntry) -> None:
        records = _journal_records(entry)
        self._calls += _finished(records)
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
    return [record for record in map(decode_record, entry.records) if isinstance(record, CallRecorded)]


def _finished(records: list[CallRecorded]) -> list[str]:
    """Return the names of the finished calls, except the reads of guards, which are not delivered and run again in each check."""
    return [record.name for record in records if record.stage == "ended" and (record.is_delivered or record.kind != "call")]
