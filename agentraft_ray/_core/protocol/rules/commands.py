"""The rules for commands from outside the run: decisions, wake and cancel."""

from collections.abc import Iterable

from msgspec.structs import replace

from agentraft_ray._core.protocol.data.command_types import (
    Amended,
    Answer,
    Approve,
    Cancel,
    Deny,
    Edit,
    LoggedCommand,
    OutputCommand,
    Pick,
    ReviewCommand,
    SentBack,
    Wake,
)
from agentraft_ray._core.protocol.data.messages import Amend, ExternalCommand, SendBack
from agentraft_ray._core.protocol.data.records import CommandTaken, DecisionDeferred
from agentraft_ray._core.protocol.data.values import HUMAN, ErrorInfo, HumanDecision
from agentraft_ray._core.protocol.rules import calls, dispatch, new_checks, send_back, verification
from agentraft_ray._core.protocol.rules.attempt import Attempt, Phase
from agentraft_ray._core.protocol.rules.run import Run
from agentraft_ray._core.protocol.state.blame_targets import BlameTarget
from agentraft_ray._core.protocol.state.reviews import (
    build_decision,
    decisions_in_answer,
    decisions_in_denial,
)
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._core.protocol.state.waits import OpenWait, find_wait, objection, open_waits
from agentraft_ray.errors import ErrorType
from agentraft_ray.taxonomy import VerificationResult

_PHASES = {"running": Phase.GATE, "failure": Phase.GATE, "output": Phase.APPROVAL}


def take_command(run: Run, command: ExternalCommand) -> None:
    """Apply a decision, or a wake or cancel command.

    A command that does not apply is recorded as having no effect, so that it is removed from the
    run's queue of pending commands.
    """
    run.take_command(command.id)
    if command.id in run.state.commands:
        _take(run, command, False)
        return
    match command:
        case Cancel():
            _take(run, command, True)
            message = f"cancelled by {command.by or 'command'}"
            error = ErrorInfo(
                "RunCancelled", message, {"by_parent": True} if command.by_parent else {}
            )
            run.finish("cancelled", error)
        case Wake():
            _take_wake(run, command)
        case Amend():
            _take(run, command, True)
            _record(run, command.decisions)
        case SendBack():
            _take_send_back(run, command)
        case SentBack():
            wait = find_wait(run.state, command.wait)
            _take(run, command, wait is not None, wait)
        case Approve() | Deny() | Pick() | Edit() | Answer():
            wait = find_wait(run.state, command.wait)
            if wait is not None and not objection(run.state, wait, command):
                _decide(run, wait, command)
            else:
                _take(run, command, False, wait)
        case _:  # A mark or an endorsement, which only the senders of commands read.
            _take(run, command, False)


def _decide(run: Run, wait: OpenWait, command: Approve | Deny | Pick | Edit | Answer) -> None:
    attempt = run.attempts.get(wait.step)
    if attempt is not None and wait.about == "output":
        verification.stop_retrying_verifier(run, attempt)
    if isinstance(command, Answer) and not command.is_deferred:
        _take(run, command, True, wait)
        if attempt is not None:
            dispatch.on_question_answered(run, attempt)
        for other in calls.withdraw_outdated_questions(run) if wait.question.execution else ():
            dispatch.on_question_answered(run, other)
    elif command.is_deferred or attempt is None or attempt.phase is not _PHASES.get(wait.about):
        _take(run, command, False, wait)
        # A batch that runs a row again cancels its waiting run without resuming it.
        _record(run, unapplied_decisions(run.state, command, run.state.decisions.all(), run.now))
    elif isinstance(command, Pick):
        candidate = run.state.poll(wait.step).find(command.candidate)
        assert candidate is not None
        _take(run, command, True, wait._replace(subject=candidate.output.digest))
        verification.verify_replacement(run, attempt, candidate.output, candidate.first.sample)
    elif isinstance(command, Edit):
        _take_edit(run, attempt, wait, command)
    else:
        _take(run, command, True, wait)
        if wait.about == "output":
            _decide_approval(run, attempt, command)
        elif wait.about == "running" and isinstance(command, Deny):
            why = f"step {run.plan.name(wait.step)!r} was not allowed to run{_because(command)}"
            run.fail(wait.step, "ApprovalDenied", why)
        else:  # The next attempt starts the step, or fails it again.
            run.close(attempt, "released")


def _take_send_back(run: Run, command: SendBack) -> None:
    """Reject an earlier step's output, and let the waiting step blame that step."""
    state = run.state
    if command.is_deferred or not send_back.applies(state, command):
        _take(run, command, False)
        _record(run, unapplied_decisions(state, command, state.decisions.all(), run.now))
        return
    step = command.accuser
    if step in run.attempts:  # The next attempt begins with `blame.resolve`.
        run.abandon(run.attempts[step])
    blamed = command.rejection.step
    run.persist(
        CommandTaken(
            _to_logged_command(command, b""),
            applied=True,
            at=run.now,
            step=step,
            lineage=command.lineage,
            blame=blamed,
        )
    )
    _record(run, [command.rejection])


def _record(run: Run, decisions: Iterable[HumanDecision]) -> None:
    """Log decisions that end no wait. A settled value replaces the run's result."""
    for made in decisions:
        decision = replace(made, output=run.store_payload(made.output))
        if decision.is_settled:
            verification.correct(run, decision)
        else:
            run.persist(DecisionDeferred(decision.step, decision, run.now))


def unapplied_decisions(
    state: RunState, command: ExternalCommand, known: list[HumanDecision], now: float
) -> list[HumanDecision]:
    """Return the lasting decisions in a command that a stopped run cannot apply.

    Only the first valid command about a wait counts.
    """
    if isinstance(command, Amend):
        return list(command.decisions)
    if not isinstance(command, ReviewCommand) or any(other.id == command.wait for other in known):
        return []
    if isinstance(command, SendBack):
        return [command.rejection] if send_back.applies(state, command) else []
    if (wait := find_wait(state, command.wait)) is None or objection(state, wait, command):
        return []
    step = wait.step
    match command:
        case Answer():
            return decisions_in_answer(state, replace(command, question=wait.subject), step, now)
        case Deny():
            return decisions_in_denial(state, replace(command, output=wait.subject), step, now)
        case Edit(problem=""):
            output = state.create_payload(command.data)
        case Pick():
            picked = state.poll(step).find(command.candidate)
            assert picked is not None
            output = picked.output
        case Approve() if wait.takes_value:
            output = state.proposed[step].output
        case _:
            return []
    approves = not isinstance(command, Pick) and wait.about == "output"
    is_approval = isinstance(command, Approve) and wait.cause == "approval"
    approves &= is_approval or state.plan.step(step).needs_approval is True
    return [replace(build_decision(state, command, step, output, now), is_approved=approves)]


def _take_edit(run: Run, attempt: Attempt, wait: OpenWait, command: Edit) -> None:
    """Verify an edited output. After an invalid edit, the previous output waits again."""
    output = run.state.create_payload(command.data)
    # Otherwise, a reviewer could repeat the verification until the output passes.
    if output.digest == wait.subject and wait.cause == "rejected" and not command.problem:
        command = replace(command, problem="the edit does not change the output")
    if command.problem:
        _take(run, command, True, wait)
        if wait.about == "output":
            verification.propose_again(run, attempt)
    else:
        _take(run, command, True, wait._replace(subject=output.digest))
        verification.verify_replacement(run, attempt, output, attempt.sample)


def _take_wake(run: Run, command: Wake) -> None:
    """Handle a wake command by resuming each step that may wait for a child run or verifier."""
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
    for attempt in run.attempts.values():
        verification.retry_verifier(run, attempt)


def end_wait(run: Run, attempt: Attempt) -> None:
    """Handle the deadline of a step that is waiting for answers or child runs.

    Questions that have timed out get their default answers. If there are none, the step is resumed
    so that its child runs can continue.
    """
    late = [
        wait
        for wait in open_waits(run.state)
        if wait.step == attempt.step and 0 < wait.question.until <= run.now
    ]
    for wait in late:
        default = Answer(
            f"late-{wait.id}", wait=wait.id, text=wait.question.default, is_default=True
        )
        _take(run, default, True, wait)
    if late:
        dispatch.on_question_answered(run, attempt)
    else:
        dispatch.resume_step(run, attempt)


def _take(run: Run, command: ExternalCommand, applied: bool, wait: OpenWait | None = None) -> None:
    if wait is None:
        run.persist(CommandTaken(_to_logged_command(command, b""), applied, run.now))
        return
    rollback_count = run.state.history(wait.step).rollback_count
    run.persist(
        CommandTaken(
            _to_logged_command(command, wait.subject), applied, run.now, wait.step, rollback_count
        )
    )


def _to_logged_command(command: ExternalCommand, subject: bytes) -> LoggedCommand:
    """Return a command with the `OpenWait.subject`, and without the values of later records."""
    match command:
        case Answer():
            return replace(command, question=subject)
        case Edit():
            text = command.text if command.problem else ""
            return replace(command, output=subject, text=text, shown=b"", data=b"")
        case OutputCommand():
            return replace(command, output=subject)
        case SendBack():
            return command.notice()
        case Amend():
            return Amended(command.id, command.by, wait=command.wait, note=command.note)
    return command


def _decide_approval(run: Run, attempt: Attempt, command: ReviewCommand) -> None:
    """Apply a decision on an output that is waiting for approval."""
    certificate = attempt.certificate
    spec = attempt.spec
    assert certificate is not None
    if isinstance(command, Approve):
        verification.commit(run, attempt, certificate)
        return
    # An undecided output has used all retries, so the reviewer's note gets one more.
    may_retry = spec.max_retries > 0 and not spec.voters
    is_first = not run.state.history(attempt.step).free_since
    found = certificate.remarks.hint if certificate.is_blame and certificate.remarks else ""
    hint = command.note or found or "A person refused this output."
    why = f"{command.by or 'a reviewer'} denied the output{_because(command)}"
    by = HUMAN + command.by
    verdict = VerificationResult.fail(
        ErrorType.GOAL_DRIFT, hint=hint, reasoning=why, verifier=by, is_fact=True
    )
    if run.state.has_commit(attempt.step):
        new_checks.blame(run, attempt, verdict, BlameTarget(), decision=command.wait)
    else:
        is_free = may_retry and is_first and not certificate.passed
        verification.reject(run, attempt, verdict, is_free=is_free)


def _because(command: ReviewCommand) -> str:
    return f": {command.note}" if command.note else ""
