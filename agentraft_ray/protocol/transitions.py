"""The transitions of an attempt: which event, in which phase, leads to which rule. Also what time and people's commands lead to."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from agentraft_ray.errors import ErrorType
from agentraft_ray.protocol import budget, dispatch, verification
from agentraft_ray.protocol.attempt import Attempt, Phase
from agentraft_ray.protocol.messages import (
    CommandReceived,
    PermitDenied,
    PermitGranted,
    SpeculationReturned,
    StepAsked,
    StepCalled,
    StepJudged,
    StepRaised,
    StepReturned,
    VerdictReturned,
    WorkerLost,
)
from agentraft_ray.protocol.records import CommandTaken, ErrorInfo
from agentraft_ray.protocol.run import Run
from agentraft_ray.taxonomy import FailureCause, VerificationResult

__all__ = ["TRANSITIONS", "is_over_time", "take_command", "time_out"]

TRANSITIONS: dict[tuple[Phase, type], Callable[[Run, Attempt, Any], None]] = {
    (Phase.PERMIT, PermitGranted): dispatch.permit_granted,
    (Phase.PERMIT, PermitDenied): dispatch.permit_denied,
    (Phase.PROBE, PermitGranted): dispatch.probe_granted,
    (Phase.PROBE, PermitDenied): dispatch.probe_denied,
    (Phase.RUNNING, StepReturned): dispatch.returned,
    (Phase.RUNNING, StepJudged): dispatch.returned,
    (Phase.RUNNING, SpeculationReturned): dispatch.speculation_returned,
    (Phase.RUNNING, StepRaised): dispatch.raised,
    (Phase.RUNNING, StepCalled): dispatch.called,
    (Phase.RUNNING, StepAsked): dispatch.asked,
    (Phase.RUNNING, WorkerLost): dispatch.worker_lost,
    (Phase.JUDGING, VerdictReturned): verification.judged,
    (Phase.RECHECK, VerdictReturned): verification.rechecked,
}
"""An event that is not listed is a late reply and changes nothing. A lost verifier answers with a fault verdict."""


# --- time ------------------------------------------------------------------------------------------------------------------------


def is_over_time(run: Run) -> bool:
    """End a run that has used up its budget of seconds. A parked run uses none."""
    limits = run.policies.budget
    limit_s = None if limits is None or run.state.parked is not None else limits.seconds
    if limit_s is None or run.state.elapsed_s(run.now) < limit_s:
        return False
    budget.fail(run, min(run.attempts or run.state.ready), "seconds", limit_s)
    return True


def time_out(run: Run, attempt: Attempt) -> None:
    """The time has come that the attempt waited for."""
    attempt.due = None
    match attempt.phase:
        case Phase.BACKOFF | Phase.BREAKER:
            dispatch.ask_permit(run, attempt)
        case Phase.AWAY:
            dispatch.try_service(run, attempt)
        case Phase.ANSWER:
            _answer_for_people(run, attempt)
        case Phase.FAULTED | Phase.BLOCKED:
            if attempt.step in run.state.accusations:
                verification.recheck(run, attempt)
            else:
                verification.judge_again(run, attempt)
        case Phase.RUNNING:
            message = f"it did not return within {attempt.spec.timeout_s} s"
            dispatch.fail_attempt(run, attempt, FailureCause.TIMED_OUT, message, False)
        case Phase.JUDGING | Phase.RECHECK:
            run.abandon_calls(attempt)
            verification.verifier_failed(run, attempt, f"no verdict within {run.policies.verifier_timeout_s} s")
        case _:
            pass


# --- people's commands -----------------------------------------------------------------------------------------------------------


def take_command(run: Run, command: CommandReceived) -> None:
    """Approve, deny, answer or cancel. A command that fits nothing that waits is taken without effect, so that it leaves the inbox."""
    run.taken(command.id)
    attempt = run.attempts.get(command.step)
    if command.id in run.state.commands:
        _take(run, command, False)
    elif command.kind == "cancel":
        _take(run, command, True)
        run.finish("cancelled", ErrorInfo("RunCancelled", f"cancelled by {command.by or 'command'}"))
    elif command.kind == "answer":
        _take_answer(run, attempt, command)
    elif attempt is None or command.kind not in ("approve", "deny"):
        _take(run, command, False)
    elif attempt.phase is Phase.GATE and command.lineage == attempt.lineage and not command.output:
        _decide_gate(run, attempt, command)
    elif attempt.phase is Phase.APPROVAL and _is_about(command, attempt):
        _decide_approval(run, attempt, command)
    else:
        _take(run, command, False)


def _take_answer(run: Run, attempt: Attempt | None, command: CommandReceived) -> None:
    """The first answer counts."""
    question = run.state.questions.get(command.step, {}).get(command.output)
    applied = question is not None and (not question.options or command.note in question.options)
    _take(run, command, applied)
    if applied and attempt is not None:
        dispatch.answered(run, attempt)


def _answer_for_people(run: Run, attempt: Attempt) -> None:
    """The question has timed out."""
    late = [(name, one) for name, one in run.state.questions[attempt.step].items() if one.until and one.until <= run.now]
    for name, question in late:
        command = CommandReceived(f"late-{name.hex()}", "answer", attempt.step, attempt.lineage, name, "", question.default)
        _take(run, command, True)
    dispatch.answered(run, attempt)


def _take(run: Run, command: CommandReceived, applied: bool) -> None:
    run.persist(
        CommandTaken(command.id, command.kind, command.step, command.lineage, command.output, command.by, command.note, applied, run.now)
    )


def _is_about(command: CommandReceived, attempt: Attempt) -> bool:
    return attempt.payload is not None and (command.lineage, command.output) == (attempt.lineage, attempt.payload.digest)


def _decide_gate(run: Run, attempt: Attempt, command: CommandReceived) -> None:
    """May the step run?"""
    _take(run, command, True)
    if command.kind == "approve":
        run.close(attempt, "released")
    else:
        name = run.plan.name(attempt.step)
        run.fail(attempt.step, "ApprovalDenied", f"step {name!r} was not allowed to run{_because(command)}")


def _decide_approval(run: Run, attempt: Attempt, command: CommandReceived) -> None:
    """Decide about an output that waits for approval."""
    _take(run, command, True)
    assert attempt.certificate is not None
    if command.kind == "approve":
        verification.commit(run, attempt, attempt.certificate)
        return
    hint = command.note or "A person refused this output."
    why = f"{command.by or 'a person'} refused it{_because(command)}"
    by = verification.HUMAN + command.by
    verification.reject(run, attempt, VerificationResult.fail(ErrorType.GOAL_DRIFT, hint=hint, reasoning=why, verifier=by, is_fact=True))


def _because(command: CommandReceived) -> str:
    return f": {command.note}" if command.note else ""
