"""Views of runs for people and programs: plain values, ready for JSON. `run_view` builds one run in
full, `timeline` a page of its log.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict, dataclass, field
from functools import partial
from typing import Any, Literal

import msgspec

from agentraft_ray._protocol.plan import BudgetSpec, Plan, plan_of
from agentraft_ray._protocol.records import (
    AttemptFailed,
    AttemptRejected,
    AttemptStarted,
    CallRecorded,
    CallsForgotten,
    Certificate,
    CommandTaken,
    CostBooked,
    OutputProposed,
    OwnerClaimed,
    Record,
    Remarks,
    RolledBack,
    RunAdmitted,
    RunFinished,
    RunParked,
    RunReopened,
    RunResumed,
    StepCommitted,
    SuspectCleared,
    abbreviated,
    decode_record,
    in_words,
    verdict_in,
)
from agentraft_ray._protocol.state import RunState
from agentraft_ray._runtime.commands import is_undecided
from agentraft_ray._runtime.journal.step_journal import MAX_NAME_CHARS
from agentraft_ray._runtime.run_log import RunLogs
from agentraft_ray._values.instances import json_value
from agentraft_ray.checkpoint._codec import decode_output
from agentraft_ray.checkpoint.base import RunMeta
from agentraft_ray.client._subscriptions import RunFold, refuse_absent
from agentraft_ray.errors import InvalidConfig, LogCorrupted
from agentraft_ray.result import RunResult, RunStatusName, add_actions, last_error, standing_of
from agentraft_ray.taxonomy import Cost
from agentraft_ray.trace import Action, BlockedAction, CallStatus

__all__ = [
    "CHILD_RUNS_SHOWN_MAX",
    "STEPS_SHOWN_MAX",
    "ActionView",
    "BlockedView",
    "CostView",
    "EntryView",
    "NodeView",
    "OutputView",
    "RunPage",
    "RunSummary",
    "RunView",
    "StepView",
    "Timeline",
    "VerdictView",
    "WaitView",
    "json_value",
    "run_view",
    "timeline",
    "verdict_view",
    "waits_of",
]

StepStatus = Literal["pending", "running", "waiting", "committed", "failed"]


@dataclass(frozen=True, slots=True)
class CostView:
    """Tokens, US dollars (None: unknown price) and seconds of work."""

    tokens: int = 0
    usd: float | None = 0.0
    seconds: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class RunSummary:
    """One run on one line. Times are seconds since the epoch.

    `committed` = committed steps, of `steps`; None if the store does not keep this number. `error`
    also says why a log cannot be read; then `pipeline` is "". `records` and `size_bytes` are those
    of its log. In a summary, long entries of `waiting_for` are abbreviated; a `RunView` has them in
    full.
    """

    run_id: str
    pipeline: str
    goal: str
    status: RunStatusName
    steps: int
    committed: int | None
    waiting_for: tuple[str, ...] = ()
    error: str | None = None
    records: int = 0
    size_bytes: int = 0
    started_at: float = 0.0
    updated_at: float = 0.0
    forked_from: str | None = None


@dataclass(frozen=True, slots=True)
class RunPage:
    """Some runs, newest first, and where the next page begins; None where this one is the last.

    A page may be short, even empty, and still have a next one: looking for what is rare is bounded.
    """

    runs: tuple[RunSummary, ...]
    next: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class VerdictView:
    """A verdict as its certificate has it, and what went with it."""

    kind: str
    error_type: str
    confidence: float
    verifier: str
    prompt: str = ""
    calibration: str = ""
    hint: str = ""
    reasoning: str = ""
    evidence: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class StepView:
    """The state of one step. `attempts` = made so far; `position` = where its commit is in the log,
    -1 for none.

    `error` = why the last attempt of a step that is not committed failed, with file and line where
    it raised; `traceback` is that of what it raised, cut to a bounded length. `calls` is the length
    of the trace of the step's commit, or else of its open attempt.
    """

    index: int
    name: str
    status: StepStatus
    attempts: int
    lineage: int
    verdict: VerdictView | None = None
    cost: CostView = CostView()
    position: int = -1
    committed_at: float = 0.0
    error: str = ""
    traceback: str = ""
    calls: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeView:
    """One step of the pipeline's graph. A repeated block has one node for all its repeats:
    `committed` of `total`.
    """

    name: str
    after: tuple[str, ...]
    status: StepStatus
    total: int
    committed: int
    goal: str = ""
    criticality: str = "medium"
    needs_approval: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class WaitView:
    """What a person has to decide: whether an output may be committed (`about` "output", with its
    digest), or a step run; or what a step asks (`about` "question", with its id as `digest`).
    `options` = the answers that there are, () for any text. `form` = the JSON Schema of the answer,
    None for a text. `run_id` is the run that waits.
    """

    run_id: str
    step: str
    about: Literal["output", "running", "question"]
    digest: str = ""
    size_bytes: int = 0
    verdict: VerdictView | None = None
    question: str = ""
    options: tuple[str, ...] = ()
    form: dict[str, Any] | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ActionView:
    """An effect of a run or of a child run; see `agentraft_ray.trace.Action`. Values are JSON data,
    and long ones are abbreviated text.
    """

    run_id: str
    step: str
    name: str
    status: CallStatus
    arguments: dict[str, Any]
    result: Any = None
    error: str | None = None
    started_at: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class BlockedView(ActionView):
    """A call that was blocked or refused; see `agentraft_ray.trace.BlockedAction`."""

    rule: str
    hint: str
    is_shadow: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class RunView(RunSummary):
    """One run in full, but for its log and its outputs. `steps_shown` begins at step `steps_from`.

    `charged` = cost with reservations; `budget` = the limits that are set, by name. `inputs` is
    None where they are too large to show. `owner_alive` = the run has a coordinator with a live
    lease. `waits_since` = seconds since the epoch, 0 for one that does not wait. `parent` is the id
    of the run that started this one. `child_waits` are the decisions that waiting child runs need,
    for at most `CHILD_RUNS_SHOWN_MAX` of them at a time. `effects` holds the latest
    `MAX_SHOWN_ACTIONS` of the `effects_total` effects of the run and its child runs, and `blocked`
    the latest of their `blocked_total` blocked calls. `output_position` is the `position` at which
    `Client.output` returns the output of a run that has succeeded.
    """

    inputs: Any = None
    fingerprint: str = ""
    epoch: int = 0
    owner: str = ""
    owner_alive: bool = False
    attempts: int = 0
    rollbacks: int = 0
    cost: CostView = CostView()
    charged: CostView = CostView()
    budget: dict[str, float] = field(default_factory=dict)
    waits: tuple[WaitView, ...] = ()
    child_waits: tuple[WaitView, ...] = ()
    parent: str | None = None
    waits_since: float = 0.0
    graph: tuple[NodeView, ...] = ()
    steps_from: int = 0
    steps_shown: tuple[StepView, ...] = ()
    effects: tuple[ActionView, ...] = ()
    effects_total: int = 0
    blocked: tuple[BlockedView, ...] = ()
    blocked_total: int = 0
    output_position: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class EntryView:
    """One record of a log: `kind` is the record's name without its version (admitted, claimed,
    committed, rejected ...). `traceback` is that of what a step raised, cut to a bounded length.
    """

    position: int
    kind: str
    at: float = 0.0
    step: str = ""
    lineage: int = 0
    attempt: int = 0
    detail: str = ""
    verdict: VerdictView | None = None
    cost: CostView | None = None
    traceback: str = ""


@dataclass(frozen=True, slots=True)
class Timeline:
    """Records of one run in their order, and the position at which the next page begins; None where
    the log ends here.
    """

    run_id: str
    entries: tuple[EntryView, ...]
    next: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class OutputView:
    """An output: `state` says whether it is committed, waits for a decision, or was discarded.
    `position` = that of its record in the log, -1 for the one that waits now.

    `text` is for people who decide: all of it and nothing that hides, or a part (see
    `client.outputs`); `next` = where the next one begins. `value` is for programs, as JSON has it;
    None for a large one, whose `is_shown` is False. `highlights` are the ranges of `text`, in code
    points, that the verdict names as offending.
    """

    step: str
    state: Literal["committed", "proposed", "rejected", "rolled_back", "called"]
    digest: str
    size_bytes: int
    text: str
    is_text: bool
    next: int | None
    is_shown: bool
    value: Any = None
    position: int = -1
    attempt: int = 0
    verdict: VerdictView | None = None
    highlights: tuple[tuple[int, int], ...] = ()


def cost_view(cost: Cost) -> CostView:
    """A cost."""
    return CostView(cost.tokens, cost.usd, cost.seconds)


def verdict_view(certificate: Certificate) -> VerdictView:
    """A verdict, with what the verifier said beside it."""
    remarks = certificate.remarks or Remarks()
    return VerdictView(
        kind=certificate.kind,
        error_type=certificate.error_type,
        confidence=certificate.confidence,
        verifier=certificate.verifier,
        prompt=certificate.prompt,
        calibration=certificate.calibration,
        hint=remarks.hint,
        reasoning=remarks.reasoning,
        evidence=remarks.evidence,
    )


STEPS_SHOWN_MAX = 500
CHILD_RUNS_SHOWN_MAX = 25
MAX_SHOWN_ACTIONS = 200
_MAX_ACTION_VALUE_CHARS = 4_000
_INPUTS_BYTES_MAX = 64 * 1024
# The name for all repeats of one step.
_URGENT: tuple[StepStatus, ...] = ("failed", "waiting", "running")


def run_view(
    fold: RunFold,
    meta: RunMeta,
    actions: Sequence[Action],
    *,
    owner_alive: bool,
    steps_from: int,
    steps_count: int,
) -> RunView:
    """The run as its fold has it; `meta` is what the store says of it."""
    state = fold.state
    standing = standing_of(state)
    add_actions(standing, actions)
    task, policies = state.task, state.plan.policies
    waits = waits_of(state)
    waiting = frozenset(wait.step for wait in waits)
    last = min(steps_from + steps_count, state.plan.size)
    finished_attempts = (
        state.committed
        + len(state.proposed)
        + sum(history.made for history in state.histories.values())
    )
    return RunView(
        run_id=state.run_id,
        pipeline=state.plan.spec.name,
        goal=task.goal,
        status=standing.status,
        steps=state.plan.size,
        committed=state.committed,
        waiting_for=standing.waiting_for,
        error=standing.error if state.finished is not None else None,
        records=state.index,
        size_bytes=meta.size_bytes,
        started_at=state.admitted_at,
        updated_at=fold.updated_at,
        forked_from=None if state.forked_from is None else state.forked_from[0],
        inputs=_inputs(task.inputs),
        fingerprint=state.plan.fingerprint.hex(),
        epoch=state.token.epoch,
        owner=state.token.owner,
        owner_alive=owner_alive,
        attempts=finished_attempts + sum(_has_open_attempt(fold, step) for step in fold.calling),
        rollbacks=standing.rollbacks,
        cost=cost_view(state.cost),
        charged=cost_view(state.charged),
        budget=_limits(policies.budget),
        waits=waits,
        parent=task.parent or None,
        waits_since=0.0 if state.parked is None else state.waits_since,
        graph=tuple(_nodes(state, standing, waiting)),
        steps_from=steps_from,
        steps_shown=tuple(_step(fold, standing, waiting, step) for step in range(steps_from, last)),
        effects=tuple(map(_action_view, standing.effects[-MAX_SHOWN_ACTIONS:])),
        effects_total=len(standing.effects),
        blocked=tuple(map(_blocked_view, standing.blocked[-MAX_SHOWN_ACTIONS:])),
        blocked_total=len(standing.blocked),
        output_position=state.position(state.plan.size - 1) if standing.success else None,
    )


def _action_view(action: Action) -> ActionView:
    return ActionView(
        run_id=action.run_id,
        step=action.step,
        name=action.name,
        status=action.status,
        arguments={str(name): _bounded(value) for name, value in action.arguments.items()},
        result=_bounded(action.result),
        error=action.error,
        started_at=action.started_at,
    )


def _blocked_view(call: BlockedAction) -> BlockedView:
    return BlockedView(
        **asdict(_action_view(call)), rule=call.rule, hint=call.hint, is_shadow=call.is_shadow
    )


def _bounded(value: Any) -> Any:
    plain = json_value(value)
    text = plain if isinstance(plain, str) else msgspec.json.encode(plain).decode()
    return (
        plain
        if len(text) <= _MAX_ACTION_VALUE_CHARS
        else abbreviated(text, _MAX_ACTION_VALUE_CHARS)
    )


def waits_of(state: RunState) -> tuple[WaitView, ...]:
    """What a person has to decide about this run now, or can decide although it has failed for lack
    of a decision.
    """
    found = []
    for step in sorted(state.ready):
        if state.finished is not None and not is_undecided(state, state.plan.name(step)):
            continue
        wait = partial(WaitView, run_id=state.run_id, step=state.plan.name(step))
        for key, asked in state.questions.get(step, {}).items():
            form = msgspec.json.decode(asked.form) if asked.form else None
            found.append(
                wait(
                    about="question",
                    digest=key.hex(),
                    question=asked.text,
                    options=asked.options,
                    form=form,
                )
            )
        proposal = state.proposed.get(step)
        if proposal is not None and proposal.certificate is not None:
            output, verdict = proposal.output, verdict_view(proposal.certificate)
            found.append(
                wait(
                    about="output",
                    digest=output.digest.hex(),
                    size_bytes=output.size,
                    verdict=verdict,
                )
            )
        elif (
            state.plan.step(step).approve_before
            and (step, state.history(step).lineage) not in state.approved_to_run
        ):
            found.append(wait(about="running"))
    return tuple(found)


def _inputs(encoded: bytes) -> Any:
    return None if len(encoded) > _INPUTS_BYTES_MAX else json_value(decode_output(encoded))


def _limits(budget: BudgetSpec | None) -> dict[str, float]:
    if budget is None:
        return {}
    named = {
        "attempts": budget.attempts,
        "tokens": budget.tokens,
        "usd": budget.usd,
        "seconds": budget.seconds,
    }
    return {name: limit for name, limit in named.items() if limit is not None}


def _status(state: RunState, standing: RunResult, waiting: frozenset[str], step: int) -> StepStatus:
    if state.is_committed(step):
        return "committed"
    if state.plan.name(step) in waiting:
        return "waiting"
    if state.finished is not None:
        return "failed" if state.history(step).made and standing.status == "failed" else "pending"
    if step not in state.ready:
        return "pending"
    return "running" if standing.status == "running" else "waiting"


def _step(fold: RunFold, standing: RunResult, waiting: frozenset[str], step: int) -> StepView:
    state = fold.state
    history, commit = state.history(step), fold.commits.get(step)
    status = _status(state, standing, waiting, step)
    is_committed = status == "committed"
    verdict: VerdictView | None = None
    proposal = state.proposed.get(step)
    if commit is not None:
        verdict = verdict_view(commit.certificate)
    elif proposal is not None and proposal.certificate is not None:
        verdict = verdict_view(proposal.certificate)
    elif history.error_type:
        verdict = VerdictView(
            kind="reject",
            error_type=history.error_type,
            confidence=1.0,
            verifier=history.judge,
            hint=history.hint or "",
            reasoning=history.message,
            evidence=history.evidence,
        )
    return StepView(
        index=step,
        name=state.plan.name(step),
        status=status,
        attempts=history.made
        + is_committed
        + (proposal is not None)
        + _has_open_attempt(fold, step),
        lineage=history.lineage,
        verdict=verdict,
        cost=CostView() if commit is None else cost_view(commit.cost),
        position=state.position(step) if is_committed else -1,
        committed_at=commit.at if commit is not None else 0.0,
        error="" if is_committed else last_error(history),
        traceback=history.traceback,
        calls=len(state.trace_of(step, None).positions),
    )


def _has_open_attempt(fold: RunFold, step: int) -> bool:
    """Return True if the step's current attempt has recorded a call or question, and has no output
    yet.
    """
    state = fold.state
    return (
        fold.calling.get(step) == state.history(step).attempt
        and step in state.ready
        and step not in state.proposed
    )


def _nodes(state: RunState, standing: RunResult, waiting: frozenset[str]) -> Iterable[NodeView]:
    plan = state.plan
    for place, spec in enumerate(plan.spec.block):
        steps = range(place, plan.size, plan.width)
        committed = sum(map(state.is_committed, steps))
        active = {
            _status(state, standing, waiting, step)
            for step in state.ready
            if step % plan.width == place
        }
        yield NodeView(
            name=spec.name,
            after=tuple(plan.spec.block[parent].name for parent in spec.parents),
            status=next(
                (status for status in _URGENT if status in active),
                "committed" if committed == len(steps) else "pending",
            ),
            total=len(steps),
            committed=committed,
            goal=spec.goal,
            criticality=spec.criticality,
            needs_approval=bool(spec.needs_approval or spec.approve_before),
        )


TIMELINE_ENTRIES_MAX = 1_000


async def timeline(logs: RunLogs, run_id: str, start: int, count: int) -> Timeline:
    """Up to `count` entries from position `start`. Raises RunNotFound, RunExpired, LogCorrupted,
    InvalidConfig.
    """
    if start < 0 or not 1 <= count <= TIMELINE_ENTRIES_MAX:
        raise InvalidConfig(
            f"a page of a timeline has 1 to {TIMELINE_ENTRIES_MAX} entries from a position on, "
            f"not {count} from {start}"
        )
    await refuse_absent(logs, run_id)
    plan = plan_of((await logs.first_record(run_id)).plan)
    stored = await logs.store.read(run_id, start, count + 1)
    opened = [
        decode_record(logs.cipher.decrypt(run_id, position, one))
        for position, one in enumerate(stored[:count], start)
    ]
    entries = tuple(
        entry_view(plan, position, record) for position, record in enumerate(opened, start)
    )
    return Timeline(run_id, entries, start + count if len(stored) > count else None)


def entry_view(plan: Plan, position: int, record: Record) -> EntryView:
    """One record of a run with this plan. Raises LogCorrupted for a step that the plan does not
    have.
    """
    kind, tell = _ENTRIES[type(record)]
    subject = getattr(record, "certificate", None) or record
    step = getattr(record, "suspect", getattr(subject, "step", -1))
    try:
        more: dict[str, Any] = tell(plan, record)
        name = _name(plan, step)
    except IndexError:
        what = (
            f"record {position} is about a step that the pipeline {plan.spec.name!r} does not have"
        )
        raise LogCorrupted(what, index=position) from None
    cost = getattr(record, "cost", None)
    return EntryView(
        position=position,
        kind=kind,
        at=getattr(record, "at", 0.0),
        step=name,
        lineage=getattr(subject, "lineage", 0),
        attempt=getattr(subject, "attempt", 0),
        **{"cost": None if cost is None else cost_view(cost), **more},
    )


def _admitted(plan: Plan, record: RunAdmitted) -> dict[str, Any]:
    origin = record.forked_from
    steps = "1 step" if plan.size == 1 else f"{plan.size} steps"
    return {
        "detail": f"{plan.spec.name}, {steps}"
        + (f", forked from {origin[0]} at record {origin[1]}" if origin else "")
    }


def _claimed(_: Plan, record: OwnerClaimed) -> dict[str, Any]:
    return {"detail": f"epoch {record.epoch} by {record.owner}"}


def _started(_: Plan, record: AttemptStarted) -> dict[str, Any]:
    return {"detail": "reserved for this attempt", "cost": cost_view(record.reserved)}


def _proposed(_: Plan, record: OutputProposed) -> dict[str, Any]:
    certificate = record.certificate
    waits_for = "a verifier" if certificate is None else "a human"
    return {
        "detail": f"{record.output.size:,} bytes, waiting for {waits_for}",
        "verdict": None if certificate is None else verdict_view(certificate),
    }


def _committed(_: Plan, record: StepCommitted) -> dict[str, Any]:
    return {"detail": f"{record.output.size:,} bytes", "verdict": verdict_view(record.certificate)}


def _rejected(plan: Plan, record: AttemptRejected) -> dict[str, Any]:
    return {
        "detail": f"blames {_name(plan, record.blame)}" if record.blame >= 0 else "",
        "verdict": verdict_view(verdict_in(record)),
    }


def _failed(_: Plan, record: AttemptFailed) -> dict[str, Any]:
    return {"detail": f"{record.cause}: {record.message}", "traceback": record.traceback}


def _called(_: Plan, record: CallRecorded) -> dict[str, Any]:
    if record.question is not None:
        return {"detail": f"asked a human: {record.question.text}"}
    if record.kind == "question" and record.stage == "ended":
        return {
            "detail": f"received the answer to: {record.name}"
            + (" [...]" if len(record.name) >= MAX_NAME_CHARS else "")
        }
    if record.stage == "reused" and record.error is not None:
        return {
            "detail": (
                f"{record.name} has already failed; its error was reused: {record.error.message}"
            )
        }
    took = f" in {record.seconds:.3g} s"
    if record.error is not None:
        again = {"void": ", may be tried again", "interrupted": ", may have happened"}.get(
            record.stage, ""
        )
        return {"detail": f"{record.name}{took}{again}: {record.error.message}"}
    if record.stage in _STAGES:
        return {"detail": f"{record.name} {_STAGES[record.stage]}"}
    size = 0 if record.output is None else record.output.size
    return {
        "detail": f"{record.name}{took}: {size:,} bytes"
        + (f", passed by {record.verifier}" if record.verifier else "")
    }


_STAGES = {
    "began": "started",
    "cancelled": "was cancelled",
    "interrupted": "was interrupted, and may have happened",
    "void": "did not happen",
    "reused": "has already happened; its result was reused",
    "waived": "was skipped, with a reviewer's approval",
}


def _forgotten(_: Plan, record: CallsForgotten) -> dict[str, Any]:
    return {
        "detail": "the calls after the last effect will be repeated"
        if record.rewinds
        else f"failed calls to repeat: {len(record.paths)}"
    }


def _rolled_back(plan: Plan, record: RolledBack) -> dict[str, Any]:
    names = ", ".join(_name(plan, step) for step, _ in record.removed)
    return {
        "detail": f"removed {names}; accused by {_name(plan, record.accuser)}",
        "verdict": verdict_view(verdict_in(record)),
    }


def _cleared(plan: Plan, record: SuspectCleared) -> dict[str, Any]:
    return {
        "detail": f"confirmed; accused by {_name(plan, record.accuser)}",
        "verdict": verdict_view(record.certificate),
    }


def _command(_: Plan, record: CommandTaken) -> dict[str, Any]:
    if record.kind == "wake":
        return {"detail": "a child run received a command"}
    who = f" by {record.by}" if record.by else ""
    note = f": {record.note}" if record.note else ""
    return {"detail": record.kind + who + note + ("" if record.applied else " (no effect)")}


def _parked(_: Plan, record: RunParked) -> dict[str, Any]:
    since = (
        time.strftime(", since %Y-%m-%d %H:%M:%S UTC", time.gmtime(record.since))
        if record.since
        else ""
    )
    return {"detail": in_words(map(abbreviated, record.reasons)) + since}


def _finished(_: Plan, record: RunFinished) -> dict[str, Any]:
    error = record.error
    return {
        "detail": record.outcome + (f": {error.kind}: {error.message}" if error is not None else "")
    }


def _reopened(plan: Plan, record: RunReopened) -> dict[str, Any]:
    anew = ", ".join(plan.name(step) for step in record.steps)
    said = [
        f"by {record.by}" if record.by else "",
        f"{anew} starts again" if anew else "",
        "with another budget" if record.budget else "",
    ]
    return {
        "detail": ", ".join(
            filter(None, [*said, "without replaying calls" if record.is_fresh else ""])
        )
    }


def _nothing(_: Plan, record: Record) -> dict[str, Any]:  # noqa: ARG001
    return {}


def _name(plan: Plan, step: int) -> str:
    return plan.name(step) if step >= 0 else ""


_ENTRIES: dict[type, tuple[str, Callable[[Plan, Any], dict[str, Any]]]] = {
    RunAdmitted: ("admitted", _admitted),
    OwnerClaimed: ("claimed", _claimed),
    AttemptStarted: ("started", _started),
    OutputProposed: ("proposed", _proposed),
    StepCommitted: ("committed", _committed),
    AttemptRejected: ("rejected", _rejected),
    AttemptFailed: ("failed", _failed),
    CallRecorded: ("called", _called),
    CallsForgotten: ("forgotten", _forgotten),
    RolledBack: ("rolled_back", _rolled_back),
    SuspectCleared: ("cleared", _cleared),
    CommandTaken: ("command", _command),
    RunParked: ("parked", _parked),
    RunResumed: ("resumed", _nothing),
    CostBooked: ("booked", _nothing),
    RunFinished: ("finished", _finished),
    RunReopened: ("reopened", _reopened),
}
