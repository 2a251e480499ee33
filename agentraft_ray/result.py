"""The result of a run: `RunResult`, one `StepRun` per step, and how both follow from the state of
its log.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Literal, Protocol

from agentraft_ray import errors
from agentraft_ray._display import cost_text, html_facts, html_table
from agentraft_ray._protocol.history import StepHistory
from agentraft_ray._protocol.records import (
    Certificate,
    Record,
    RolledBack,
    RunAdmitted,
    StepCommitted,
    Wait,
    WaitKind,
    in_words,
)
from agentraft_ray._protocol.state import REOPENED, RunState
from agentraft_ray._protocol.totals import RunTotals
from agentraft_ray._values.instances import json_value
from agentraft_ray.checkpoint._codec import output_as_json
from agentraft_ray.errors import AgentRaftError, ErrorType
from agentraft_ray.events import verdict_of
from agentraft_ray.taxonomy import FREE, Cost, VerificationResult
from agentraft_ray.trace import Action, BlockedAction

__all__ = [
    "Commits",
    "RunResult",
    "RunStatusName",
    "StepRun",
    "add_actions",
    "error_result",
    "last_error",
    "result_of",
    "result_with",
    "standing_of",
    "steps_of",
]

_MAX_RESULT_STEPS = 10_000  # the result of a longer pipeline reads its steps from the log


RunStatusName = Literal["succeeded", "failed", "cancelled", "waiting", "running"]

_MAX_NAMED_EFFECTS = 3
_MAX_HTML_ROWS = 20


class StepRun:
    """How one step went. `attempts` = the number really made; `elapsed_ms` of the attempt that was
    committed, its verdict included.

    `output` is decoded at each access, so that changes of one copy stay there; None if nothing is
    committed. `error` = why the last attempt of a step that is not committed failed, with file and
    line where it raised; `traceback` is that of what it raised, cut to a bounded length. Both are
    "" where nothing failed.
    """

    __slots__ = (
        "_judged",
        "_load",
        "attempts",
        "cost",
        "elapsed_ms",
        "error",
        "index",
        "name",
        "status",
        "traceback",
    )

    def __init__(
        self,
        index: int,
        name: str,
        status: str,
        attempts: int,
        judged: Callable[[], VerificationResult] | None = None,
        elapsed_ms: float = 0.0,
        cost: Cost = FREE,
        load: Callable[[], Any] | None = None,
        error: str = "",
        traceback: str = "",
    ) -> None:
        self.index = index
        self.name = name
        self.status = status
        self.attempts = attempts
        self._judged = judged
        self.elapsed_ms = elapsed_ms
        self.cost = cost
        self._load = load
        self.error = error
        self.traceback = traceback

    @property
    def verification(self) -> VerificationResult | None:
        """The last verdict: the passing one of a committed step, the last rejection of a failed
        one, what a person is to decide about.
        """
        return self._judged() if self._judged is not None else None

    @property
    def output(self) -> Any:
        return self._load() if self._load is not None else None

    def to_dict(self) -> dict[str, Any]:
        """Return the step as plain data for JSON. `output` is None unless the step is committed."""
        return {
            "index": self.index,
            "name": self.name,
            "status": self.status,
            "attempts": self.attempts,
            "output": output_as_json(self.output),
            "error": self.error or None,
            "traceback": self.traceback or None,
            "verification": self.verification.to_dict() if self.verification is not None else None,
            "elapsed_ms": round(self.elapsed_ms, 1),
            "cost": _cost(self.cost),
        }

    def __reduce__(self) -> Any:
        """A copy, also one for another process, holds the verdict and the output themselves, not
        where to read them.
        """
        judged, load = partial(_itself, self.verification), partial(_itself, self.output)
        values = (
            self.index,
            self.name,
            self.status,
            self.attempts,
            judged,
            self.elapsed_ms,
            self.cost,
            load,
            self.error,
            self.traceback,
        )
        return StepRun, values

    def __repr__(self) -> str:
        error = f", error={self.error!r}" if self.error else ""
        return (
            f"StepRun({self.index}, {self.name!r}, {self.status!r}, "
            f"attempts={self.attempts}{error})"
        )


def _itself(value: Any) -> Any:
    return value


def _cost(cost: Cost) -> dict[str, Any]:
    return {"tokens": cost.tokens, "usd": cost.usd, "seconds": cost.seconds}


@dataclass
class RunResult:
    """The outcome of a run. `status` "waiting" = parked on `waiting_for`, to be resumed; "running"
    = not at an end yet, seen from outside while its owner works or after that died; every other
    status is final.

    `output` is that of the step listed last, also where the pipeline is a graph with several ends;
    the others are in `steps`. `error` is "ErrorClass: message" or None. `rollbacks` counts how
    often a rejected output was discarded and the run went back to a checkpoint. `reliability` =
    committed steps / steps of the pipeline. `resume_at` = seconds since the epoch when the wait may
    be over, None if unknown; a submitted run then resumes by itself.

    `effects` lists the effects that the run and its child runs have started, whatever the status of
    the run. An effect with the status "unknown" may have happened. `blocked` lists their calls that
    a guard blocked or a human refused, and those that a guard in shadow mode would have blocked.
    `is_generated` is set if a step has made a model call. `totals` is for internal use.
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
    cost: Cost = FREE
    error_kind: str = ""
    error_fields: dict[str, Any] = field(default_factory=dict)
    resume_at: float | None = None
    effects: tuple[Action, ...] = ()
    blocked: tuple[BlockedAction, ...] = ()
    is_generated: bool = field(default=False, repr=False)
    totals: RunTotals = field(default=RunTotals(), repr=False, compare=False)

    @property
    def run_id(self) -> str:
        return self.task_id

    @property
    def is_parked(self) -> bool:
        """Whether the run was suspended; a result that only says that the store was lost is not."""
        return self.status == "waiting" and not issubclass(self._error_class, errors.StoreError)

    @property
    def waits(self) -> tuple[Wait, ...]:
        """`waiting_for` as values with a `kind`.

        >>> RunResult("tides", False, waiting_for=("approval:publish",)).waits[0].kind
        'approval'
        """
        return tuple(map(Wait.of, self.waiting_for))

    @property
    def reliability(self) -> float:
        return self.verified_count / self.steps_total if self.steps_total else 0.0

    @property
    def failed_step(self) -> StepRun | None:
        """The step at which the run failed: rejected, raised, refused by a person, or short of
        budget. None for a run that did not fail.
        """
        index = self.error_fields.get("step_index") if self.status == "failed" else None
        if index is not None and index < len(self.steps):
            step: StepRun = self.steps[index]
            return step
        return None

    def summary(self) -> dict[str, Any]:
        """The run on one line, as plain data; `to_dict` has all of it."""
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
        """Return the result as plain data for JSON, including the committed output of every step,
        whatever its class.

        >>> import json
        >>> json.dumps(RunResult("tides", True, output=b"\\x00").to_dict()["output"])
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
            "resume_at": self.resume_at,
            "effects": [json_value(effect.to_dict()) for effect in self.effects],
            "blocked": [json_value(call.to_dict()) for call in self.blocked],
            "steps": [step.to_dict() for step in self.steps],
            "verified": f"{self.verified_count}/{self.steps_total}",
            "reliability": round(self.reliability, 4),
            "rollbacks": self.rollbacks,
            "elapsed_ms": round(self.elapsed_ms, 1),
            "cost": _cost(self.cost),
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
        first = itertools.islice(self.steps, _MAX_HTML_ROWS)
        steps = [
            (step.name, step.status, step.attempts, cost_text(step.cost), step.error)
            for step in first
        ]
        title = f"{self.verified_count:,} of {self.steps_total:,} steps verified"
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
        """Raise what `error` names, with its fields; nothing for a run that succeeded."""
        if self.success:
            return
        raise self._error_class(
            self.error or f"run {self.task_id} did not succeed", **self.error_fields
        )


# --- from the state of a run to its result ---


class ReadableOutputs(Protocol):
    """What a result reads of a run; see `runtime.outputs.RunOutputs`."""

    def value(self, step: int) -> Any: ...

    def decode(self, step: int, data: bytes) -> Any: ...

    def record_at(self, position: int) -> Any: ...

    async def fetch(self, steps: Iterable[int]) -> dict[int, bytes]: ...

    async def actions(self) -> list[Action]: ...


class Commits:
    """The verdict and cost of every present commit of a run, gathered record by record; nothing for
    very long runs.
    """

    def __init__(self) -> None:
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
        if steps > _MAX_RESULT_STEPS:
            self._by_step = None

    @property
    def by_step(self) -> dict[int, tuple[Certificate, Cost]] | None:
        """Step -> (certificate, cost), or None for a run too long to keep."""
        return self._by_step


async def result_of(
    state: RunState, outputs: ReadableOutputs, commits: Commits, started: float
) -> RunResult:
    """The result of a run by its current log; `started` = `time.perf_counter()` at its start."""
    last, has_output = (
        state.plan.size - 1,
        state.finished is not None and state.finished.outcome == "succeeded",
    )
    result = result_with(
        state,
        outputs,
        commits,
        started,
        (await outputs.fetch((last,)))[last] if has_output else None,
    )
    if state.may_have_actions:
        add_actions(result, await outputs.actions())
    return result


def result_with(
    state: RunState,
    outputs: ReadableOutputs,
    commits: Commits,
    started: float,
    output: bytes | None,
) -> RunResult:
    """Return `result_of` without the effects, which need the store. `output` is the encoded output
    of a run that has succeeded.
    """
    result = standing_of(state)
    result.totals = RunTotals.of(state).with_output(output)
    result.elapsed_ms = (time.perf_counter() - started) * 1000.0
    if output is not None:
        result.output = outputs.decode(state.plan.size - 1, output)
    result.steps = steps_of(state, outputs, commits)
    return result


def add_actions(result: RunResult, actions: Sequence[Action]) -> None:
    """Set the effects and blocked calls of a result. The error of a failed or cancelled run then
    mentions the effects that stand.
    """
    result.effects = tuple(action for action in actions if not isinstance(action, BlockedAction))
    result.blocked = tuple(action for action in actions if isinstance(action, BlockedAction))
    standing = [effect.name for effect in result.effects if effect.status != "failed"]
    if standing and result.status in ("failed", "cancelled"):
        names = ", ".join(map(repr, standing[:_MAX_NAMED_EFFECTS]))
        more = (
            f" and {len(standing) - _MAX_NAMED_EFFECTS} more"
            if len(standing) > _MAX_NAMED_EFFECTS
            else ""
        )
        verb = (
            "may have happened"
            if any(effect.status == "unknown" for effect in result.effects)
            else "have happened"
        )
        result.error = f"{result.error} [Effects that {verb} and are not undone: {names}{more}]"


def steps_of(state: RunState, outputs: ReadableOutputs, commits: Commits) -> Sequence[StepRun]:
    """How each step went; those of a run too long to hold are read from the log on access."""
    if commits.by_step is None:
        return _LoggedSteps(state, outputs)
    return [
        _step_run(state, outputs, step, commits.by_step.get(step))
        for step in range(state.plan.size)
    ]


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
        is_generated=state.has_generated,
    )
    if finished is None and state.parked is None:
        result.status, result.error_kind, result.error_fields = (
            "running",
            "RunWaiting",
            {"run_id": state.run_id, "reason": "running"},
        )
    elif finished is None:
        reasons = "; ".join(map(str, state.parked or ()))
        result.status = "waiting"
        result.waiting_for = tuple(map(str, state.parked or ()))
        result.error_kind = _waiting_kind({wait.kind for wait in state.parked or ()})
        result.error_fields = {
            "run_id": state.run_id,
            "reason": reasons,
            "since": state.waits_since,
        }
        since = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(state.waits_since))
        more = "" if state.parked == REOPENED else "; resume it when that has changed"
        result.error = (
            f"{result.error_kind}: the run waits since {since} for "
            f"{in_words(result.waiting_for)}{more}"
        )
    elif not result.success:
        result.status = "cancelled" if finished.outcome == "cancelled" else "failed"
        result.error_kind = finished.error.kind if finished.error else "AgentRaftError"
        result.error = (
            f"{result.error_kind}: {finished.error.message}" if finished.error else finished.outcome
        )
        result.error_fields = dict(finished.error.fields) if finished.error else {}
        if result.error_fields.get("error_type"):
            result.error_fields["error_type"] = ErrorType(result.error_fields["error_type"])
    return result


def error_result(
    run_id: str,
    error: AgentRaftError,
    steps_total: int,
    started: float,
    commits: Commits | None = None,
) -> RunResult:
    """The result of an epoch that ended without the log saying how: the store was lost. `commits` =
    the known ones of its log.
    """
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


def _step_run(
    state: RunState, outputs: ReadableOutputs, step: int, commit: tuple[Certificate, Cost] | None
) -> StepRun:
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
    """Why the last attempt of a step failed: the class and the reason of a rejection, or what was
    raised and where; "" for none.
    """
    return ": ".join(filter(None, [history.error_type, history.message])) if history.made else ""


class _LoggedSteps(Sequence[StepRun]):
    """The steps of a pipeline too long to hold, read from the log on access."""

    def __init__(self, state: RunState, outputs: ReadableOutputs) -> None:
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
