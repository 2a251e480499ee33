"""The timeline of a run: a page of its log, with a description of each record."""

import time
from collections.abc import Callable
from typing import Any

import msgspec

from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.data.command_types import (
    Answer,
    Edit,
    Endorse,
    Pick,
    ReviewCommand,
    SentBack,
    Wake,
)
from agentraft_ray._core.protocol.data.plan import Plan
from agentraft_ray._core.protocol.data.records import (
    AttemptFailed,
    AttemptRejected,
    AttemptStarted,
    CallRecorded,
    CallsEstimated,
    CallsForgotten,
    CheckRequested,
    ChildCharged,
    CommandTaken,
    CommitBlamed,
    CostBooked,
    CostReported,
    DecisionApplied,
    DecisionDeferred,
    FieldsCounted,
    OutputProposed,
    OwnerClaimed,
    Record,
    RolledBack,
    RunAdmitted,
    RunFinished,
    RunParked,
    RunReopened,
    RunResumed,
    SampleKept,
    SampleRecorded,
    StepCommitted,
    certificate_with_remarks,
    decode_record,
)
from agentraft_ray._core.protocol.data.waits import abbreviate, describe_waits
from agentraft_ray._core.protocol.state.decisions import describe
from agentraft_ray._core.protocol.state.nodes import visit_status
from agentraft_ray._core.protocol.state.waits import DECISION_OF
from agentraft_ray._core.worker.journal.call_specs import MAX_NAME_CHARS
from agentraft_ray._util.display import format_count
from agentraft_ray._util.verdicts import plain_name
from agentraft_ray.client._run_view import verdict_view
from agentraft_ray.client._views import EntryView, Timeline
from agentraft_ray.errors import InvalidConfig, LogCorrupted
from agentraft_ray.taxonomy import FREE

MAX_TIMELINE_ENTRIES = 1_000


async def timeline(logs: RunLogs, run_id: str, plan: Plan, start: int, count: int) -> Timeline:
    """Return up to `count` log entries, starting at position `start`.

    Raises RunNotFound, RunExpired, LogCorrupted or InvalidConfig.
    """
    if start < 0 or not 1 <= count <= MAX_TIMELINE_ENTRIES:
        raise InvalidConfig(
            f"start must not be negative and count must be 1 to {MAX_TIMELINE_ENTRIES}, got "
            f"{start} and {count}."
        )
    stored = await logs.store.read(run_id, start, count + 1)
    opened = [
        decode_record(logs.cipher.decrypt(run_id, position, encoded))
        for position, encoded in enumerate(stored[:count], start)
    ]
    entries = tuple(
        entry_view(plan, position, record) for position, record in enumerate(opened, start)
    )
    return Timeline(run_id, entries, start + count if len(stored) > count else None)


def entry_view(plan: Plan, position: int, record: Record) -> EntryView:
    """Convert a record to its view. Raises LogCorrupted if it refers to an unknown step."""
    kind, describe = _ENTRIES[type(record)]
    subject = getattr(record, "certificate", None) or record
    step = getattr(record, "suspect", getattr(subject, "step", -1))
    try:
        more: dict[str, Any] = describe(plan, record)
        name = _name(plan, step)
    except IndexError:
        problem = (
            f"record {position} refers to a step that pipeline {plan.spec.name!r} does not have"
        )
        raise LogCorrupted(problem, index=position) from None
    cost = getattr(record, "cost", None)
    return EntryView(
        position=position,
        kind=kind,
        at=getattr(record, "at", 0.0),
        step=name,
        lineage=getattr(subject, "lineage", 0),
        attempt=getattr(subject, "attempt", 0),
        **{"cost": None if cost is None else cost.view(), **more},
    )


def _describe_run_admitted(plan: Plan, record: RunAdmitted) -> dict[str, Any]:
    origin = record.forked_from
    steps = format_count(plan.size, "step")
    return {
        "detail": f"{plan.spec.name}, {steps}"
        + (f", forked from {origin[0]} at record {origin[1]}" if origin else "")
        + (f" by {record.forked_by}" if record.forked_by else "")
        + "".join(f", discarding {name}" for name in record.discards)
    }


def _describe_owner_claimed(_: Plan, record: OwnerClaimed) -> dict[str, Any]:
    return {"detail": f"epoch {record.epoch} by {record.owner}"}


def _describe_attempt_started(_: Plan, record: AttemptStarted) -> dict[str, Any]:
    return {"detail": "reserved for this attempt", "cost": record.reserved.view()}


def _describe_sample_recorded(_: Plan, record: SampleRecorded) -> dict[str, Any]:
    outcome = record.error or (f"key {record.key.hex()[:8]}" if record.key else "unusable")
    if record.reused_calls is not None:
        outcome += " (reused)"
    return {"detail": f"{record.name}: {outcome}", "traceback": record.traceback}


def _describe_sample_kept(_: Plan, record: SampleKept) -> dict[str, Any]:
    return {"detail": f"{record.seat[0] or 'sample'}: copied from the original run"}


def _describe_decision(_: Plan, record: DecisionApplied | DecisionDeferred) -> dict[str, Any]:
    made = record.decision
    if made.effect is not None:
        author = made.by or "a reviewer"
        answer = made.effect
        return {"detail": f"{author} has answered {answer.kind!r} for effect {answer.effect.id}"}
    if made.is_refusal or made.kind == "answer":
        return {"detail": describe(made)}
    if made.kind == "discarded":
        return {"detail": f"{made.by or 'a reviewer'} has withdrawn a label"}
    effect = "is the output" if isinstance(record, DecisionApplied) else "is remembered"
    note = f": {made.note}" if made.note else ""
    return {"detail": f"the value that {made.by or 'a reviewer'} has {made.kind}ed {effect}{note}"}


def _describe_fields_counted(_: Plan, record: FieldsCounted) -> dict[str, Any]:
    outcome = "the fields were merged" if record.key else f"disputed fields: {record.disputes}"
    return {"detail": record.problem or outcome}


def _describe_output_proposed(_: Plan, record: OutputProposed) -> dict[str, Any]:
    certificate = record.certificate
    # The next record tells who decides: a human, or the graph of a node that blames another.
    stage = "waiting for a verifier" if certificate is None else "kept for a decision"
    return {
        "detail": f"{record.output.size:,} bytes, {stage}",
        "verdict": None if certificate is None else verdict_view(certificate),
    }


def _describe_step_committed(_: Plan, record: StepCommitted) -> dict[str, Any]:
    return {"detail": f"{record.output.size:,} bytes", "verdict": verdict_view(record.certificate)}


def _describe_rejection(plan: Plan, record: AttemptRejected) -> dict[str, Any]:
    blamed = "/".join(filter(None, [_name(plan, record.blame), record.child]))
    return {
        "detail": f"blames {blamed}" if record.blame >= 0 else "",
        "verdict": verdict_view(certificate_with_remarks(record)),
    }


def _describe_attempt_failed(_: Plan, record: AttemptFailed) -> dict[str, Any]:
    return {"detail": f"{record.cause}: {record.message}", "traceback": record.traceback}


def _describe_call_recorded(_: Plan, record: CallRecorded) -> dict[str, Any]:
    if record.child is not None and record.child.is_node:
        record = msgspec.structs.replace(record, name=f"node {record.child.name}")
        if record.error is not None and visit_status(record) == "rolled_back":
            return {"detail": f"{record.name} has blamed an earlier node"}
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
    if record.kind == "run" and record.stage == "interrupted":
        return {"detail": f"the child run {record.name} was stopped"}
    if record.stage == "acting" and record.error is not None:
        return {"detail": f"{record.name} may have acted before {record.error.message}"}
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
        + (f", passed by {plain_name(record.verifier)}" if record.verifier else ""),
        "has_result": True,
    }


_STAGES = {
    "began": "started",
    "cancelled": "was cancelled",
    "interrupted": "was interrupted, and may have happened",
    "void": "did not happen",
    "reused": "has already happened; its result was reused",
    "discarded": "was discarded, because its request changed",
    "claimed": "was replayed",
    "dropped": "was not requested again",
    "shown": "was shown to the model as an earlier effect",
    "stored": "stored for other calls",
    "acting": "may have acted",
    "asking": "will restart with a human's answer",
    "waived": "was skipped, with a reviewer's approval",
}


def _describe_calls_forgotten(_: Plan, record: CallsForgotten) -> dict[str, Any]:
    if record.checks_children:
        return {"detail": "the step continues with the current checks"}
    if record.goes_back:
        return {"detail": "the calls from the blamed node on will be repeated"}
    return {
        "detail": "the calls after the last effect will be repeated"
        if record.rewinds
        else f"failed calls to repeat: {len(record.paths)}"
    }


def _describe_rolled_back(plan: Plan, record: RolledBack) -> dict[str, Any]:
    names = ", ".join(_name(plan, step) for step, _ in record.removed)
    if record.then == "redo":
        return {"detail": f"{plan.name(record.suspect)} runs again, because an effect was undone"}
    return {
        "detail": f"removed {names}; blamed by {_name(plan, record.accuser)}",
        "verdict": verdict_view(certificate_with_remarks(record)),
    }


def _describe_check_requested(_: Plan, record: CheckRequested) -> dict[str, Any]:
    subject = "outputs of its child runs are" if record.replays else "output is"
    return {"detail": f"the stored {subject} checked again"}


def _describe_commit_blamed(plan: Plan, record: CommitBlamed) -> dict[str, Any]:
    return {"detail": f"the stored output of {plan.name(record.suspect)}: {record.reasoning}"}


def _describe_command_taken(plan: Plan, record: CommandTaken) -> dict[str, Any]:
    command = record.command
    action: str = DECISION_OF.get(command.kind, command.kind)
    origin = ""
    text = command.note if isinstance(command, ReviewCommand) else ""
    remark = ""
    match command:
        case Wake():
            return {"detail": "a child run received a command"}
        case Endorse():
            kind = DECISION_OF.get(command.decision, "decision")
            said = "".join(f": {part}" for part in (command.choice, command.note) if part)
            return {"detail": f"{kind} proposed by {command.by or 'a reviewer'}{said}"}
        case SentBack():
            action = f"sent back to {plan.name(record.blame)}" if record.blame >= 0 else "sent back"
        case Pick():
            origin = " (picked)"
        case Edit():
            origin = " (edited)"
            remark = command.problem
        case Answer():
            text = command.text
            remark = command.note
    is_bulk = isinstance(command, ReviewCommand) and command.is_bulk
    parts = (
        action,
        f" by {command.by}" if command.by else "",
        origin,
        f": {text}" if text else "",
        " (in bulk)" if is_bulk else "",
        f" ({remark})" if remark else "",
        "" if record.applied else " (no effect)",
    )
    return {"detail": "".join(parts)}


def _describe_run_parked(_: Plan, record: RunParked) -> dict[str, Any]:
    since = (
        time.strftime(", since %Y-%m-%d %H:%M:%S UTC", time.gmtime(record.since))
        if record.since
        else ""
    )
    return {"detail": describe_waits(map(abbreviate, record.texts)) + since}


def _describe_run_finished(_: Plan, record: RunFinished) -> dict[str, Any]:
    error = record.error
    return {
        "detail": record.outcome + (f": {error.kind}: {error.message}" if error is not None else "")
    }


def _describe_run_reopened(plan: Plan, record: RunReopened) -> dict[str, Any]:
    restarted = ", ".join(plan.name(step) for step in record.steps)
    details = [
        f"by {record.by}" if record.by else "",
        f"{restarted} starts again" if restarted else "",
        "with a new budget" if record.budget else "",
        "for a correction or label" if record.is_correction else "",
        "to enter the failed step's output" if record.is_completion else "",
        *(f"discarding {name}" for name in record.discards),
    ]
    return {
        "detail": ", ".join(
            filter(None, [*details, "without replaying calls" if record.is_fresh else ""])
        )
    }


def _describe_cost(_: Plan, record: CostReported | ChildCharged | CostBooked) -> dict[str, Any]:
    if isinstance(record, ChildCharged):
        return {"detail": f"the spending of the child run {record.child}"}
    is_own = isinstance(record, CostReported)
    return {"detail": "reported by the step" if is_own else "late, abandoned or unsent calls"}


def _describe_estimate(_: Plan, record: CallsEstimated) -> dict[str, Any]:
    if record.lost != FREE:
        return {"detail": "an estimate for model calls whose replies were lost"}
    if record.in_flight != FREE:
        return {"detail": "model calls wait for replies, and are charged only if those are lost"}
    return {"detail": "no model call waits for a reply"}


def _describe_nothing(_: Plan, record: Record) -> dict[str, Any]:  # noqa: ARG001
    return {}


def _name(plan: Plan, step: int) -> str:
    return plan.name(step) if step >= 0 else ""


_ENTRIES: dict[type, tuple[str, Callable[[Plan, Any], dict[str, Any]]]] = {
    RunAdmitted: ("admitted", _describe_run_admitted),
    OwnerClaimed: ("claimed", _describe_owner_claimed),
    AttemptStarted: ("started", _describe_attempt_started),
    SampleRecorded: ("sampled", _describe_sample_recorded),
    SampleKept: ("sampled", _describe_sample_kept),
    DecisionApplied: ("command", _describe_decision),
    DecisionDeferred: ("command", _describe_decision),
    FieldsCounted: ("counted", _describe_fields_counted),
    OutputProposed: ("proposed", _describe_output_proposed),
    StepCommitted: ("committed", _describe_step_committed),
    AttemptRejected: ("rejected", _describe_rejection),
    AttemptFailed: ("failed", _describe_attempt_failed),
    CallRecorded: ("called", _describe_call_recorded),
    CallsForgotten: ("forgotten", _describe_calls_forgotten),
    RolledBack: ("rolled_back", _describe_rolled_back),
    CheckRequested: ("rechecked", _describe_check_requested),
    CommitBlamed: ("blamed", _describe_commit_blamed),
    CommandTaken: ("command", _describe_command_taken),
    RunParked: ("parked", _describe_run_parked),
    RunResumed: ("resumed", _describe_nothing),
    CostReported: ("booked", _describe_cost),
    CallsEstimated: ("booked", _describe_estimate),
    ChildCharged: ("booked", _describe_cost),
    CostBooked: ("booked", _describe_cost),
    RunFinished: ("finished", _describe_run_finished),
    RunReopened: ("reopened", _describe_run_reopened),
}
