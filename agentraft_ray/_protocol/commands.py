"""The rules for commands from outside the run: approve, deny, pick, answer, wake and cancel."""

from __future__ import annotations

from agentraft_ray._protocol import dispatch, verification
from agentraft_ray._protocol.attempt import Attempt, Phase
from agentraft_ray._protocol.messages import (
    CommandReceived,
)
from agentraft_ray._protocol.records import (
    HUMAN,
    CommandTaken,
    ErrorInfo,
)
from agentraft_ray._protocol.run import Run
from agentraft_ray.errors import ErrorType
from agentraft_ray.taxonomy import VerificationResult

__all__ = ["end_wait", "take_command"]


def take_command(run: Run, command: CommandReceived) -> None:
    """Apply an approve, deny, pick, answer, wake or cancel command.

    A command that does not apply is recorded as having no effect, so that it is removed from the
    run's queue of pending commands.
    """
    run.taken(command.id)
    attempt = run.attempts.get(command.step)
    if command.id in run.state.commands:
        _take(run, command, False)
    elif command.kind == "cancel":
        _take(run, command, True)
        message = f"cancelled by {command.by or 'command'}"
        run.finish(
            "cancelled",
            ErrorInfo("RunCancelled", message, {"by_parent": True} if command.by_parent else {}),
        )
    elif command.kind == "answer":
        _take_answer(run, attempt, command)
    elif command.kind == "wake":
        _take_wake(run, command)
    elif attempt is not None and command.kind == "pick":
        _take_pick(run, attempt, command)
    elif attempt is None or command.kind not in ("approve", "deny"):
        _take(run, command, False)
    elif attempt.phase is Phase.GATE and command.lineage == attempt.lineage and not command.output:
        _decide_gate(run, attempt, command)
    elif attempt.phase is Phase.APPROVAL and _is_about(command, attempt):
        _decide_approval(run, attempt, command)
    else:
        _take(run, command, False)


def _take_answer(run: Run, attempt: Attempt | None, command: CommandReceived) -> None:
    """Record the answer to an open question. Only the first valid answer counts."""
    question = run.state.questions.get(command.step, {}).get(command.output)
    applied = question is not None and (not question.options or command.note in question.options)
    _take(run, command, applied)
    if applied and attempt is not None:
        dispatch.answered(run, attempt)


def _take_pick(run: Run, attempt: Attempt, command: CommandReceived) -> None:
    poll = run.state.polls.get(attempt.step)
    is_open = attempt.phase is Phase.APPROVAL and command.lineage == attempt.lineage
    candidate = poll.outputs.get(command.output) if is_open and poll is not None else None
    _take(run, command, candidate is not None)
    if candidate is not None:
        verification.verify_pick(run, attempt, candidate)


def _take_wake(run: Run, command: CommandReceived) -> None:
    """Handle a wake command by resuming each step that may be waiting for a child run."""
    attempts = [
        candidate
        for candidate in run.attempts.values()
        if candidate.children or candidate.phase is Phase.RUNNING
    ]
    _take(run, command, bool(attempts))
    for attempt in attempts:
        # Resuming an earlier attempt may have exhausted the budget.
        if attempt.step in run.attempts:
            dispatch.wake(run, attempt)


def end_wait(run: Run, attempt: Attempt) -> None:
    """Handle the deadline of a step that is waiting for answers or child runs.

    Questions that have timed out get their default answers. If there are none, the step is resumed
    so that its child runs can continue.
    """
    late = [
        (name, pending)
        for name, pending in run.state.questions.get(attempt.step, {}).items()
        if pending.until and pending.until <= run.now
    ]
    for name, question in late:
        command = CommandReceived(
            f"late-{name.hex()}",
            "answer",
            attempt.step,
            attempt.lineage,
            name,
            "",
            question.default,
        )
        _take(run, command, True)
    if late:
        dispatch.answered(run, attempt)
    else:
        dispatch.resume_step(run, attempt)


def _take(run: Run, command: CommandReceived, applied: bool) -> None:
    run.persist(
        CommandTaken(
            command.id,
            command.kind,
            command.step,
            command.lineage,
            command.output,
            command.by,
            command.note,
            applied,
            run.now,
        )
    )


def _is_about(command: CommandReceived, attempt: Attempt) -> bool:
    return attempt.payload is not None and (command.lineage, command.output) == (
        attempt.lineage,
        attempt.payload.digest,
    )


def _decide_gate(run: Run, attempt: Attempt, command: CommandReceived) -> None:
    """Apply a human's approval or denial of a step that needs approval before it runs."""
    _take(run, command, True)
    if command.kind == "approve":
        run.close(attempt, "released")
    else:
        name = run.plan.name(attempt.step)
        run.fail(
            attempt.step,
            "ApprovalDenied",
            f"step {name!r} was not allowed to run{_because(command)}",
        )


def _decide_approval(run: Run, attempt: Attempt, command: CommandReceived) -> None:
    """Apply a decision on an output that is waiting for approval."""
    certificate, spec = attempt.certificate, attempt.spec
    assert certificate is not None
    if command.kind == "approve" and certificate.is_disagreement:
        _take(run, command, False)
        return
    _take(run, command, True)
    if command.kind == "approve":
        verification.commit(run, attempt, certificate)
        return
    # An undecided output has used all retries, so the reviewer's note gets one more.
    may_retry = spec.max_retries > 0 and not spec.voters
    is_first = not run.state.history(attempt.step).free_since
    hint = command.note or "A person refused this output."
    why = f"{command.by or 'a reviewer'} denied the output{_because(command)}"
    by = HUMAN + command.by
    verification.reject(
        run,
        attempt,
        VerificationResult.fail(
            ErrorType.GOAL_DRIFT, hint=hint, reasoning=why, verifier=by, is_fact=True
        ),
        is_free=may_retry and is_first and not certificate.passed,
    )


def _because(command: CommandReceived) -> str:
    return f": {command.note}" if command.note else ""
