"""`RunResult` and `StepRun`, and the functions that derive them from the state of a run."""

import itertools
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass, field
from functools import partial
from typing import Any, Literal, Protocol

from msgspec.structs import replace

from agentraft_ray import errors
from agentraft_ray._core.protocol.data.records import Record, RolledBack, RunAdmitted, StepCommitted
from agentraft_ray._core.protocol.data.values import Certificate, RunCost
from agentraft_ray._core.protocol.data.waits import Wait, WaitKind, describe_waits
from agentraft_ray._core.protocol.state.anonymous_errors import describe_ending, without_review
from agentraft_ray._core.protocol.state.history import StepHistory
from agentraft_ray._core.protocol.state.run_state import REOPENED, RunState
from agentraft_ray._core.protocol.state.totals import RunTotals
from agentraft_ray._core.protocol.state.waits import identify_waits, list_reasons
from agentraft_ray._node_runs import NodeRun, count_nodes, list_nodes_by_step
from agentraft_ray._util.display import cost_text, format_count, html_facts, html_table
from agentraft_ray._values.codec import output_as_json
from agentraft_ray._values.instances import json_value
from agentraft_ray.errors import AgentRaftError, ErrorType
from agentraft_ray.events import verdict_of
from agentraft_ray.taxonomy import FREE, Cost, CostView, VerificationResult
from agentraft_ray.trace import Action, BlockedAction

_MAX_RESULT_STEPS = 10_000  # The result of a longer pipeline reads its steps from the log.


RunStatusName = Literal["succeeded", "failed", "cancelled", "waiting", "running"]

EFFECTS_NOTE = " [Effects that "  # This starts the list of effects at the end of an error.
_MAX_NAMED_EFFECTS = 3
_MAX_HTML_ROWS = 20


class StepRun:
    """The outcome of one step in a run.

    Args:
        index: The position of the step in the pipeline.
        name: The name of the step.
        status: "committed", "failed", "waiting" or "pending".
        attempts: The number of attempts that ran.
        elapsed_ms: The duration of the committed attempt and its verification, in milliseconds.
        cost: The cost of the committed attempt and its verification, without child runs.
        load_verdict: A function that loads the value of `verification`.
        load: A function that loads the value of `output`.
        error: Why the last attempt of an uncommitted step failed, with the file and line if it
            raised an exception. It is "" if nothing failed.
        traceback: The truncated traceback of that exception, or "".
        model: The model that gave the committed output, as ``provider:name``, or the agreeing
            voters of a vote, joined by " + ". It is None for a human's value, and for a step that
            has neither voters nor a prompt of `llm`.
        probability: The probability of that output if its model could have abstained, or None.
        nodes: The visits of the step's checked nodes, if it runs a graph with ``checks=``.
    """

    __slots__ = (
        "_load",
        "_load_verdict",
        "attempts",
        "cost",
        "elapsed_ms",
        "error",
        "index",
        "model",
        "name",
        "nodes",
        "probability",
        "status",
        "traceback",
    )

    def __init__(
        self,
        index: int,
        name: str,
        status: str,
        attempts: int,
        load_verdict: Callable[[], VerificationResult] | None = None,
        elapsed_ms: float = 0.0,
        cost: CostView = CostView(),
        load: Callable[[], Any] | None = None,
        error: str = "",
        traceback: str = "",
        model: str | None = None,
        probability: float | None = None,
        nodes: Sequence[NodeRun] = (),
    ) -> None:
        self.nodes = tuple(nodes)
        self.model = model
        self.probability = probability
        self.index = index
        self.name = name
        self.status = status
        self.attempts = attempts
        self._load_verdict = load_verdict
        self.elapsed_ms = elapsed_ms
        self.cost = cost
        self._load = load
        self.error = error
        self.traceback = traceback

    @property
    def verification(self) -> VerificationResult | None:
        """The latest verdict on the step's output, or None if there is none.

        This is the passing verdict of a committed step, the last rejection of a failed step, or the
        verdict that awaits a human's decision.
        """
        return self._load_verdict() if self._load_verdict is not None else None

    @property
    def output(self) -> Any:
        """The committed output, or None. Each access decodes a new copy."""
        return self._load() if self._load is not None else None

    def to_dict(self) -> dict[str, Any]:
        """Return the step as a JSON-compatible dict. `output` is None unless it is committed."""
        return {
            "index": self.index,
            "name": self.name,
            "status": self.status,
            "attempts": self.attempts,
            "output": output_as_json(self.output),
            "model": self.model,
            "probability": self.probability,
            "error": self.error or None,
            "traceback": self.traceback or None,
            "verification": self.verification.to_dict() if self.verification is not None else None,
            "elapsed_ms": round(self.elapsed_ms, 1),
            "cost": asdict(self.cost),
            "nodes": [asdict(node) for node in self.nodes],
        }

    def __reduce__(self) -> Any:
        """Pickle the verdict and output by value, instead of the functions that load them."""
        load_verdict = partial(_identity, self.verification)
        load = partial(_identity, self.output)
        values = (
            self.index,
            self.name,
            self.status,
            self.attempts,
            load_verdict,
            self.elapsed_ms,
            self.cost,
            load,
            self.error,
            self.traceback,
            self.model,
            self.probability,
            self.nodes,
        )
        return StepRun, values

    def __repr__(self) -> str:
        error = f", error={self.error!r}" if self.error else ""
        return (
            f"StepRun({self.index}, {self.name!r}, {self.status!r}, "
            f"attempts={self.attempts}{error})"
        )


def with_nodes(steps: Iterable[StepRun]) -> Iterator[tuple[str, StepRun | NodeRun]]:
    """Yield each step with its name, followed by the visits of its checked nodes."""
    for step in steps:
        yield step.name, step
        yield from ((f"{step.name}/{node.name}", node) for node in step.nodes)


def _identity(value: Any) -> Any:
    return value


@dataclass
class RunResult:
    """The outcome of a run, or its current state if it has not finished.

    Attributes:
        task_id: The id of the run.
        success: Whether the run has succeeded.
        output: The output of the step that is listed last, even if the pipeline has several final
            steps. The other outputs are in `steps`.
        steps: The outcome of each step, in pipeline order.
        rollbacks: How often a rejected output was discarded and the run returned to a checkpoint.
        elapsed_ms: The elapsed time, in milliseconds.
        error: The error as "ErrorClass: message", or None.
        status: "succeeded", "failed" and "cancelled" are final. A "waiting" run can be resumed. A
            "running" run is still being executed, or its owner has died.
        waiting_for: The conditions for which a waiting run is waiting.
        verified_count: The number of committed steps. Each visit of a checked node counts as a
            step, here and in `rollbacks` and `steps_total`.
        steps_total: The number of steps in the pipeline.
        cost: The total cost of the run's attempts, verdicts and child runs. It includes the
            estimates for model calls that a crash has lost.
        error_kind: The name of the exception class that `raise_for_error` raises.
        error_fields: The fields of that exception.
        resume_at: When the wait may end, in seconds since the epoch, or None if that is unknown. A
            submitted run resumes automatically at that time.
        effects: The effects that the run and its child runs have started, whatever the status of
            the run. An effect with the status "unknown" may have happened.
        blocked: The calls that a guard blocked, that a human denied, or that a guard in shadow mode
            would have blocked.
        is_generated: Whether any step has made a model call.
        totals: For internal use.
        waits: The entries of `waiting_for` as data, each with its `kind`, `step` and `error`. A
            wait for a human has an `id` for `Coordinator.accept`, `reject` and `answer`. Each
            question has its own wait, with its text as the `message`. `Coordinator.output` returns
            the output that waits.
    """

    task_id: str
    success: bool
    output: Any = None
    steps: Sequence[StepRun] = field(default_factory=list)
    rollbacks: int = 0
    elapsed_ms: float = 0.0
    error: str | None = None
    status: RunStatusName = "succeeded"
    waiting_for: tuple[str, ...] = ()
    verified_count: int = 0
    steps_total: int = 0
    cost: CostView = CostView()
    error_kind: str = ""
    error_fields: dict[str, Any] = field(default_factory=dict)
    resume_at: float | None = None
    effects: tuple[Action, ...] = ()
    blocked: tuple[BlockedAction, ...] = ()
    is_generated: bool = field(default=False, repr=False)
    totals: RunTotals = field(default=RunTotals(), repr=False, compare=False)
    waits: tuple[Wait, ...] = field(default=(), repr=False)

    @property
    def run_id(self) -> str:
        """The id of the run. An alias of `task_id`."""
        return self.task_id

    @property
    def is_parked(self) -> bool:
        """Whether the run is waiting, for example for an approval.

        This is False for a run that is waiting because its store failed.
        """
        return self.status == "waiting" and not issubclass(self._error_class, errors.StoreError)

    @property
    def reliability(self) -> float:
        """The fraction of the pipeline's steps that are committed, from 0 to 1."""
        return self.verified_count / self.steps_total if self.steps_total else 0.0

    @property
    def failed_step(self) -> StepRun | None:
        """The step at which the run failed, or None if the run has not failed."""
        index = self.error_fields.get("step_index") if self.status == "failed" else None
        if index is not None and index < len(self.steps):
            step: StepRun = self.steps[index]
            return step
        return None

    def summary(self) -> dict[str, Any]:
        """Return a short summary of the run as a dict. See `to_dict` for the full result."""
        return {
            "task_id": self.task_id,
            "success": self.success,
            "verified": f"{self.verified_count}/{self.steps_total}",
            "rollbacks": self.rollbacks,
            "reliability": round(self.reliability, 4),
            "elapsed_ms": round(self.elapsed_ms, 1),
            "error": self.error,
        }

    def to_dict(self) -> dict[str, Any]:
        r"""Return the result as a JSON-compatible dict, including every committed output.

        Examples:
            >>> import json
            >>> json.dumps(RunResult("tides", True, output=b"\x00").to_dict()["output"])
            '{"base64": "AA=="}'
        """
        return {
            "run_id": self.run_id,
            "status": self.status,
            "success": self.success,
            "output": output_as_json(self.output),
            "error": self.error,
            "failed_step": self.failed_step.name if self.failed_step is not None else None,
            "waiting_for": list(self.waiting_for),
            "waits": [{"id": it.id or None, "kind": it.kind, "step": it.step} for it in self.waits],
            "resume_at": self.resume_at,
            "effects": [json_value(effect.to_dict()) for effect in self.effects],
            "blocked": [json_value(call.to_dict()) for call in self.blocked],
            "steps": [step.to_dict() for step in self.steps],
            "verified": f"{self.verified_count}/{self.steps_total}",
            "reliability": round(self.reliability, 4),
            "rollbacks": self.rollbacks,
            "elapsed_ms": round(self.elapsed_ms, 1),
            "cost": asdict(self.cost),
        }

    def _repr_html_(self) -> str:
        """Return the outcome, the first steps and the first actions as tables for a notebook."""
        facts = [
            ("run", self.run_id),
            ("status", self.status),
            ("output", self.output),
            ("error", self.error),
        ]
        facts += [("waiting for", "\n".join(self.waiting_for)), ("cost", cost_text(self.cost))]
        first = itertools.islice(with_nodes(self.steps), _MAX_HTML_ROWS)
        steps = [(name, it.status, it.attempts, cost_text(it.cost), it.error) for name, it in first]
        title = f"{self.verified_count:,} of {format_count(self.steps_total, 'step')} verified"
        tables = [
            html_facts(facts),
            html_table(("step", "status", "attempts", "cost", "error"), steps, title),
        ]
        for name, actions in (("Effects", self.effects), ("Blocked calls", self.blocked)):
            rows = [
                (action.name, action.step, dict(action.arguments), action.status)
                for action in actions[:_MAX_HTML_ROWS]
            ]
            tables.append(
                html_table(
                    ("name", "step", "arguments", "status"), rows, f"{name}: {len(actions):,}"
                )
            )
        return "".join(tables)

    @property
    def _error_class(self) -> type[errors.AgentRaftError]:
        found: type[errors.AgentRaftError] = getattr(errors, self.error_kind, errors.AgentRaftError)
        return found

    def raise_for_error(self) -> None:
        """Raise the exception that `error` describes, unless the run has succeeded.

        Raises:
            AgentRaftError: The subclass that `error_kind` names, with `error_fields` as its fields.
        """
        if self.success:
            return
        raise self._error_class(
            self.error or f"run {self.task_id} did not succeed", **self.error_fields
        )


# Deriving a result from the state of a run.


class ReadableCalls(Protocol):
    """The interface through which a result reads a run's family. See `_log.traces.CallReader`."""

    async def actions(self, state: RunState) -> list[Action]: ...

    async def unlogged_cost(self, state: RunState) -> RunCost: ...


class ReadableOutputs(Protocol):
    """The interface through which a result reads a run. See `_log.outputs.RunOutputs`."""

    def value(self, step: int) -> Any: ...

    def decode(self, step: int, data: bytes) -> Any: ...

    def record_at(self, position: int) -> Any: ...

    async def fetch(self, steps: Iterable[int]) -> dict[int, bytes]: ...

    @property
    def calls(self) -> ReadableCalls: ...


class Commits:
    """The stored verdict and cost of each committed step, collected from a run's records.

    Attributes:
        by_step: The stored verdict and cost by step position. It is None for a very long pipeline,
            to bound memory use.
    """

    def __init__(self) -> None:
        self.by_step: dict[int, tuple[Certificate, Cost]] | None = {}

    def note(self, record: Record) -> None:
        """Update the commits with the next record of the log."""
        if self.by_step is None:
            return
        if type(record) is StepCommitted:
            self.by_step[record.certificate.step] = (record.certificate, record.cost)
        elif type(record) is RolledBack:
            for step, _ in record.removed:
                self.by_step.pop(step, None)
        elif type(record) is RunAdmitted:
            self.expect(len(record.plan.block) * record.plan.repeats)

    def expect(self, steps: int) -> None:
        """Set the number of steps, and stop collecting commits if there are too many."""
        if steps > _MAX_RESULT_STEPS:
            self.by_step = None


async def result_of(
    state: RunState, outputs: ReadableOutputs, commits: Commits, started: float
) -> RunResult:
    """Return a run's current result.

    Args:
        state: The state of the run.
        outputs: The reader for its outputs.
        commits: The commits in its log.
        started: The value of `time.perf_counter()` when the run started.
    """
    last = state.plan.size - 1
    has_output = state.finished is not None and state.finished.outcome == "succeeded"
    result = result_with(
        state,
        outputs,
        commits,
        started,
        (await outputs.fetch((last,)))[last] if has_output else None,
    )
    await complete(result, state, outputs.calls)
    return result


async def complete(result: RunResult, state: RunState, calls: ReadableCalls) -> None:
    """Add the effects and costs that require further reads from the store to a result.

    Args:
        result: The result to update.
        state: The state of the run.
        calls: The reader for its calls and child runs.
    """
    # Read the cost first, because that waits for cancelled children to end.
    if state.children or state.in_flight != FREE:
        more = await calls.unlogged_cost(state)
        totals = result.totals
        result.cost += more.cost.view()
        result.totals = replace(
            totals,
            cost=totals.cost + more.cost,
            charged=totals.charged + more.charged,
            estimated=totals.estimated + more.estimated,
        )
    if state.may_have_actions:
        add_actions(result, await calls.actions(state))


def result_with(
    state: RunState,
    outputs: ReadableOutputs,
    commits: Commits,
    started: float,
    output: bytes | None,
) -> RunResult:
    """Return a run's result without the parts that `complete` adds.

    Args:
        state: The state of the run.
        outputs: The reader for its outputs.
        commits: The commits in its log.
        started: The value of `time.perf_counter()` when the run started.
        output: The encoded output, if the run has succeeded.
    """
    result = status_result_of(state)
    result.totals = RunTotals.of(state).with_output(output)
    result.elapsed_ms = (time.perf_counter() - started) * 1000.0
    if output is not None:
        result.output = outputs.decode(state.plan.size - 1, output)
    result.steps = steps_of(state, outputs, commits)
    return result


def add_actions(result: RunResult, actions: Sequence[Action]) -> None:
    """Set the effects and blocked calls of a result.

    The error of a failed or cancelled run is extended to name the effects that were not undone.

    Args:
        result: The result to update.
        actions: The effects and blocked calls of the run and its child runs.
    """
    result.effects = tuple(action for action in actions if not isinstance(action, BlockedAction))
    result.blocked = tuple(action for action in actions if isinstance(action, BlockedAction))
    not_undone = [
        effect.name for effect in result.effects if effect.status not in ("failed", "undone")
    ]
    if not_undone and result.status in ("failed", "cancelled"):
        names = ", ".join(map(repr, not_undone[:_MAX_NAMED_EFFECTS]))
        more = (
            f" and {len(not_undone) - _MAX_NAMED_EFFECTS} more"
            if len(not_undone) > _MAX_NAMED_EFFECTS
            else ""
        )
        verb = (
            "may have happened"
            if any(effect.status == "unknown" for effect in result.effects)
            else "have happened"
        )
        result.error = f"{result.error}{EFFECTS_NOTE}{verb} and are not undone: {names}{more}]"


def steps_of(state: RunState, outputs: ReadableOutputs, commits: Commits) -> Sequence[StepRun]:
    """Return the outcome of each step. A very long run reads them from the log on access.

    Args:
        state: The state of the run.
        outputs: The reader for its outputs.
        commits: The commits in its log.
    """
    if commits.by_step is None:
        return _LoggedSteps(state, outputs)
    nodes = list_nodes_by_step(state)
    return [
        _step_run(state, outputs, step, commits.by_step.get(step), nodes.get(step, ()))
        for step in range(state.plan.size)
    ]


def status_result_of(state: RunState) -> RunResult:
    """Return a run's result without its outputs, steps and elapsed time."""
    finished = state.finished
    committed_nodes, nodes = count_nodes(state)
    rejected_updates = sum(visit.rejections for visit in state.nodes.values())
    result = RunResult(
        task_id=state.run_id,
        success=finished is not None and finished.outcome == "succeeded",
        rollbacks=state.rejected_count + state.rollbacks + rejected_updates,
        verified_count=state.committed + committed_nodes,
        steps_total=state.plan.size + nodes,
        cost=state.cost.view(),
        is_generated=state.has_generated,
    )
    if finished is None and state.parked is None:
        result.status = "running"
        result.error_kind = "RunWaiting"
        result.error_fields = {"run_id": state.run_id, "reason": "running"}
    elif finished is None:
        result.status = "waiting"
        result.waits = identify_waits(state)
        _describe_waiting(result, state, state.parked or ())
    elif not result.success:
        result.status = "cancelled" if finished.outcome == "cancelled" else "failed"
        result.error_kind = finished.error.kind if finished.error else "AgentRaftError"
        result.error = finished.outcome
        if finished.error:
            result.error = f"{result.error_kind}: {describe_ending(finished.error)}"
        result.error_fields = dict(finished.error.fields) if finished.error else {}
        if result.error_fields.get("error_type"):
            result.error_fields["error_type"] = ErrorType(result.error_fields["error_type"])
    return result


def replace_waits(result: RunResult, state: RunState, waits: tuple[Wait, ...]) -> None:
    """Make a waiting result list other waits than those in its log."""
    result.waits = waits
    _describe_waiting(result, state, waits)


def _describe_waiting(result: RunResult, state: RunState, reasons: tuple[Wait, ...]) -> None:
    result.waiting_for = list_reasons(result.waits)
    result.error_kind = _waiting_kind({wait.kind for wait in reasons})
    result.error_fields = {
        "run_id": state.run_id,
        "reason": "; ".join(map(str, reasons)),
        "since": state.waits_since,
    }
    since = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(state.waits_since))
    more = "" if reasons == REOPENED else " (resume it when that is resolved)"
    result.error = (
        f"{result.error_kind}: the run has been waiting since {since} for "
        f"{describe_waits(list_reasons(map(without_review, result.waits)))}{more}"
    )


def error_result(
    run_id: str,
    error: AgentRaftError,
    steps_total: int,
    started: float,
    commits: Commits | None = None,
) -> RunResult:
    """Return the result of a run that stopped without a recorded outcome after a store error.

    Args:
        run_id: The id of the run.
        error: The error that stopped it.
        steps_total: The number of steps in its pipeline.
        started: The value of `time.perf_counter()` when the run started.
        commits: The commits that were known when it stopped.
    """
    return RunResult(
        task_id=run_id,
        success=False,
        elapsed_ms=(time.perf_counter() - started) * 1000.0,
        error=f"{type(error).__name__}: {error}",
        status="waiting",
        waiting_for=(type(error).__name__,),
        waits=(Wait("store", error=type(error).__name__),),
        verified_count=len(commits.by_step or ()) if commits is not None else 0,
        steps_total=steps_total,
        error_kind=type(error).__name__,
        error_fields=dict(error.fields),
    )


def _waiting_kind(kinds: set[WaitKind]) -> str:
    if "verifier" in kinds:
        return "VerifierUnavailable"
    if "breaker" in kinds:
        return "CircuitBreakerOpen"
    return "LogRewound" if "rewound" in kinds else "RunWaiting"


def _step_run(
    state: RunState,
    outputs: ReadableOutputs,
    step: int,
    commit: tuple[Certificate, Cost] | None,
    nodes: Sequence[NodeRun],
) -> StepRun:
    history = state.history(step)
    name = state.plan.name(step)
    if commit is not None:
        certificate, cost = commit
        return StepRun(
            step,
            name,
            "committed",
            history.attempts_ended + 1,
            partial(verdict_of, certificate),
            cost.seconds * 1000.0,
            cost.view(),
            partial(outputs.value, step),
            model=certificate.model or None,
            probability=certificate.probability,
            nodes=nodes,
        )
    proposal = state.step_progress(step).proposal
    load_verdict = None
    if history.error_type:
        load_verdict = partial(
            VerificationResult.fail,
            ErrorType(history.error_type),
            hint=history.hint,
            score=history.score,
            reasoning=history.message,
            verifier=history.rejected_by,
            evidence=history.evidence,
        )
    if proposal is not None and proposal.certificate is not None:
        load_verdict = partial(verdict_of, proposal.certificate)
    ending = state.finished.error if state.finished is not None else None
    ended_here = ending is not None and ending.fields.get("step") == name
    status = "failed" if history.attempts_ended or ended_here else "pending"
    attempt_count = history.attempts_ended + (proposal is not None)
    return StepRun(
        step,
        name,
        status if proposal is None or ended_here else "waiting",
        attempt_count,
        load_verdict,
        error=last_error(history) or (ending.message if ending is not None and ended_here else ""),
        traceback=history.traceback,
        nodes=nodes,
    )


def last_error(history: StepHistory) -> str:
    """Return why a step's last attempt failed, or "" if no attempt has failed.

    The text is the error type and reason of a rejection, or the exception and its location.
    """
    return (
        ": ".join(filter(None, [history.error_type, history.message]))
        if history.attempts_ended
        else ""
    )


class _LoggedSteps(Sequence[StepRun]):
    """The steps of a very long pipeline, read from the log on access."""

    def __init__(self, state: RunState, outputs: ReadableOutputs) -> None:
        self._state = state
        self._outputs = outputs
        self._nodes = list_nodes_by_step(state)

    def __len__(self) -> int:
        return self._state.plan.size

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return [self[step] for step in range(*index.indices(len(self)))]
        step = range(len(self))[index]
        commit = None
        if self._state.is_committed(step):
            record = self._outputs.record_at(self._state.position(step))
            commit = record.certificate, record.cost
        return _step_run(self._state, self._outputs, step, commit, self._nodes.get(step, ()))

    def __iter__(self) -> Iterator[StepRun]:
        return (self[step] for step in range(len(self)))

    def __reduce__(self) -> Any:
        return list, (list(self),)
