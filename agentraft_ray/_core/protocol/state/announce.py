"""Conversion of log records to events for observers.

The events depend only on the record and the state after it, so an event stream can be replayed from
any log position without gaps.
"""

from agentraft_ray._core.protocol.data.calls import GuardCheck
from agentraft_ray._core.protocol.data.messages import Announce, CallSummary
from agentraft_ray._core.protocol.data.records import (
    AttemptFailed,
    AttemptRejected,
    CallRecorded,
    CommandTaken,
    OwnerClaimed,
    Record,
    RolledBack,
    RunAdmitted,
    RunFinished,
    RunParked,
    RunReopened,
    StepCommitted,
    certificate_with_remarks,
)
from agentraft_ray._core.protocol.data.waits import abbreviate
from agentraft_ray._core.protocol.state.nodes import visit_status
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._core.protocol.state.trace import status_of


def announcements(state: RunState, record: Record, position: int) -> list[Announce]:
    """Return the events for the record at `position`. `state` must already include the record."""
    match record:
        case RunAdmitted():
            return [Announce("run_start", -1, 0, position, 0, at=record.at)]
        case OwnerClaimed():
            return (
                [
                    Announce(
                        "run_claimed",
                        -1,
                        0,
                        position,
                        0,
                        detail=f"epoch {record.epoch}",
                        at=record.at,
                    )
                ]
                if position > 1
                else []
            )
        case StepCommitted(certificate=certificate):
            return [
                Announce(
                    "step_committed",
                    certificate.step,
                    certificate.attempt,
                    position,
                    0,
                    certificate,
                    at=record.at,
                )
            ]
        case AttemptRejected(certificate=certificate):
            failed = Announce(
                "step_failed",
                certificate.step,
                certificate.attempt,
                position,
                0,
                certificate_with_remarks(record),
                record.reasoning,
                record.at,
            )
            return [
                failed,
                *_after_failure(
                    state,
                    certificate.step,
                    certificate.attempt,
                    record.hint,
                    position,
                    record.at,
                    True,
                ),
            ]
        case AttemptFailed() if not record.is_abstention:
            failed = Announce(
                "step_failed",
                record.step,
                record.attempt,
                position,
                0,
                detail=f"{record.cause}: {record.message}",
                at=record.at,
            )
            hint = state.history(record.step).hint or ""
            return [
                failed,
                *_after_failure(
                    state, record.step, record.attempt, hint, position, record.at, False
                ),
            ]
        case RolledBack():
            detail = ", ".join(state.plan.name(step) for step, _ in record.removed)
            return [
                Announce(
                    "step_rollback",
                    record.suspect,
                    0,
                    position,
                    0,
                    certificate_with_remarks(record),
                    detail,
                    record.at,
                )
            ]
        case CommandTaken():
            detail = f"{record.command.kind} {record.command.id}" + (
                "" if record.applied else " (no effect)"
            )
            return [
                Announce("command_taken", record.step, 0, position, 0, detail=detail, at=record.at)
            ]
        case RunParked():
            return [
                Announce(
                    "run_parked",
                    -1,
                    0,
                    position,
                    0,
                    detail="; ".join(map(abbreviate, record.texts)),
                    at=record.at,
                )
            ]
        case RunReopened():
            return [
                Announce(
                    "run_reopened",
                    -1,
                    0,
                    position,
                    0,
                    detail=f"by {record.by}" if record.by else "",
                    at=record.at,
                )
            ]
        case RunFinished():
            return _announce_finish(record, position)
        case _:
            return _announce_call(record, position) if isinstance(record, CallRecorded) else []


def _announce_call(record: CallRecorded, position: int) -> list[Announce]:
    if record.details is None:
        return []
    call = CallSummary(
        record.details.kind,
        record.details.name,
        "started" if record.stage == "began" else status_of(record),
    )
    detail = f"{call.kind} {call.name} {call.status}"
    if record.child is not None and record.child.is_node:
        status = visit_status(record).replace("running", "started").replace("_", " ")
        detail = f"node {record.child.name} {status}"
    announced = [
        Announce(
            "step_call",
            record.step,
            record.attempt,
            position,
            0,
            detail=detail,
            at=record.at,
            summary=call,
        )
    ]
    if record.check is not None and record.check.is_new_block:
        announced.append(
            Announce(
                "action_blocked",
                record.step,
                record.attempt,
                position,
                1,
                detail=_describe_block(record.check),
                at=record.at,
            )
        )
    return announced


def _describe_block(check: GuardCheck) -> str:
    """Describe a blocked call by its tool and rules, omitting hints that may quote arguments."""
    if check.objections[0].outcome == "refused":
        return f"{check.tool} was refused by a human"
    return (
        f"{check.tool} {'would have been' if check.is_shadow else 'was'} blocked by "
        f"{', '.join(objection.rule for objection in check.objections)}"
    )


def _after_failure(
    state: RunState, step: int, attempt: int, hint: str, position: int, at: float, rejected: bool
) -> list[Announce]:
    if state.is_exhausted(step) or state.step_progress(step).blame:
        return []
    announced: list[Announce] = []
    if rejected and state.plan.policies.rollback_on_failure:
        announced.append(
            Announce(
                "step_rollback",
                step,
                attempt,
                position,
                1,
                detail=f"checkpoint_{state.committed}",
                at=at,
            )
        )
    announced.append(
        Announce(
            "step_retry",
            step,
            attempt + 1,
            position,
            2,
            detail="with hint" if hint else "",
            at=at,
        )
    )
    return announced


def _announce_finish(record: RunFinished, position: int) -> list[Announce]:
    if record.outcome == "succeeded":
        return [Announce("run_success", -1, 0, position, 0, at=record.at)]
    message = record.error.message if record.error else record.outcome
    announced = [Announce("run_failed", -1, 0, position, 1, detail=message, at=record.at)]
    if record.error is not None and record.error.kind == "CircuitBreakerOpen":
        announced.insert(
            0, Announce("breaker_open", -1, 0, position, 0, detail=message, at=record.at)
        )
    return announced
