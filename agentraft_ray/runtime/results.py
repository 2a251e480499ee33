"""The result of a run for its caller, from the end of an epoch."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

from agentraft_ray.errors import AgentRaftError, ErrorType
from agentraft_ray.events import verdict_of
from agentraft_ray.protocol.records import Certificate, Record, RolledBack, RunAdmitted, StepCommitted, WaitKind, in_words
from agentraft_ray.protocol.state import REOPENED, RunState, StepHistory
from agentraft_ray.result import RunResult, StepRun
from agentraft_ray.runtime.outputs import RunOutputs
from agentraft_ray.taxonomy import Cost, VerificationResult

__all__ = ["Commits", "error_result", "last_error", "result_of", "standing_of", "steps_of"]


class Commits:
    """The verdict and cost of every present commit of a run, gathered record by record; nothing for runs of over `steps_max`."""

    def __init__(self, steps_max: int) -> None:
        self._steps_max = steps_max
        self._by_step: dict[int, tuple[Certificate, Cost]] | None = {}

    def note(self, record: Record) -> None:
        """Process one more record of the log."""
        if self._by_step is None:
            return
        if type(record) is StepCommitted:
            self._by_step[record.certificate.step] = (record.certificate, record.cost)
        elif type(record) is RolledBack:
            for step, _ in record.removed:
                self._by_step.pop(step, None)
        elif type(record) is RunAdmitted:
            self.expect(len(record.plan.block) * record.plan.repeats)

    def expect(self, steps: int) -> None:
        """Say how long the run is, where its admission is not read from the log."""
        if steps > self._steps_max:
            self._by_step = None

    @property
    def by_step(self) -> dict[int, tuple[Certificate, Cost]] | None:
        """step -> (certificate, cost), or None for a run too long to keep."""
        return self._by_step


async def result_of(state: RunState, outputs: RunOutputs, commits: Commits, started: float) -> RunResult:
    """The result of a run by its current log; `started` = `time.perf_counter()` at its start."""
    result = standing_of(state)
    result.elapsed_ms = (time.perf_counter() - started) * 1000.0
    last = state.plan.size - 1
    if result.success:
        result.output = outputs.decode(last, (await outputs.fetch((last,)))[last])
    result.steps = steps_of(state, outputs, commits)
    return result


def steps_of(state: RunState, outputs: RunOutputs, commits: Commits) -> Sequence[StepRun]:
    """How each step went; those of a run too long to hold are read from the log on access."""
    if commits.by_step is None:
        return _LoggedSteps(state, outputs)
    return [_step_run(state, outputs, step, commits.by_step.get(step)) for step in range(state.plan.size)]


def standing_of(state: RunState) -> RunResult:
    """The state of a run: its result without outputs, steps and elapsed time."""
    finished = state.finished
    result = RunResult(
        task_id=state.run_id,
        success=finished is not None and finished.outcome == "succeeded",
        rollbacks=state.rejected_count + state.rollbacks,
        verified_count=state.committed,
        steps_total=state.plan.size,
        cost=state.cost,
    )
    if finished is None and state.parked is None:
        result.status, result.error_kind, result.error_fields = "running", "RunWaiting", {"run_id": state.run_id, "reason": "running"}
    elif finished is None:
        reasons = "; ".join(map(str, state.parked or ()))
        result.status = "waiting"
        result.waiting_for = tuple(map(str, state.parked or ()))
        result.error_kind = _waiting_kind({wait.kind for wait in state.parked or ()})
        result.error_fields = {"run_id": state.run_id, "reason": reasons, "since": state.waits_since}
        since = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(state.waits_since))
        more = "" if state.parked == REOPENED else "; resume it when that has changed"
        result.error = f"{result.error_kind}: the run waits since {since} for {in_words(result.waiting_for)}{more}"
    elif not result.success:
        result.status = "cancelled" if finished.outcome == "cancelled" else "failed"
        result.error_kind = finished.error.kind if finished.error else "AgentRaftError"
        result.error = f"{result.error_kind}: {finished.error.message}" if finished.error else finished.outcome
        result.error_fields = dict(finished.error.fields) if finished.error else {}
        if result.error_fields.get("error_type"):
            result.error_fields["error_type"] = ErrorType(result.error_fields["error_type"])
    return result


def error_result(run_id: str, error: AgentRaftError, steps_total: int, started: float, commits: Commits | None = None) -> RunResult:
    """The result of an epoch that ended without the log saying how: the store was lost. `commits` = the known ones of its log."""
    return RunResult(
        task_id=run_id,
        success=False,
        elapsed_ms=(time.perf_counter() - started) * 1000.0,
        error=f"{type(error).__name__}: {error}",
        status="waiting",
        waiting_for=(type(error).__name__,),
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


def _step_run(state: RunState, outputs: RunOutputs, step: int, commit: tuple[Certificate, Cost] | None) -> StepRun:
    history = state.history(step)
    name = state.plan.name(step)
    if commit is not None:
        certificate, cost = commit
        return StepRun(
            step,
            name,
            "committed",
            history.made + 1,
            partial(verdict_of, certificate),
            cost.seconds * 1000.0,
            cost,
            partial(outputs.value, step),
        )
    proposal, judged = state.proposed.get(step), None
    if history.error_type:
        judged = partial(
            VerificationResult.fail,
            ErrorType(history.error_type),
            hint=history.hint,
            reasoning=history.message,
            verifier=history.judge,
            evidence=history.evidence,
        )
    if proposal is not None and proposal.certificate is not None:
        judged = partial(verdict_of, proposal.certificate)
    ending = state.finished.error if state.finished is not None else None
    ended_here = ending is not None and ending.fields.get("step") == name
    status = "failed" if history.made or ended_here else "pending"
    made = history.made + (proposal is not None)
    return StepRun(
        step,
        name,
        status if proposal is None or ended_here else "waiting",
        made,
        judged,
        error=last_error(history) or (ending.message if ending is not None and ended_here else ""),
        traceback=history.traceback,
    )


def last_error(history: StepHistory) -> str:
    """Why the last attempt of a step failed: the class and the reason of a rejection, or what was raised and where; "" for none."""
    return ": ".join(filter(None, [history.error_type, history.message])) if history.made else ""


class _LoggedSteps(Sequence[StepRun]):
    """The steps of a pipeline too long to hold, read from the log on access."""

    def __init__(self, state: RunState, outputs: RunOutputs) -> None:
        self._state = state
        self._outputs = outputs

    def __len__(self) -> int:
        return self._state.plan.size

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return [self[step] for step in range(*index.indices(len(self)))]
        step = range(len(self))[index]
        if not self._state.is_committed(step):
            return _step_run(self._state, self._outputs, step, None)
        record = self._outputs.record_at(self._state.position(step))
        return _step_run(self._state, self._outputs, step, (record.certificate, record.cost))

    def __iter__(self) -> Iterator[StepRun]:
        return (self[step] for step in range(len(self)))

    def __reduce__(self) -> Any:
        return list, (list(self),)
