"""The rules for commands from outside the run: decisions, wake and cancel."""

from __future__ import annotations

from msgspec.structs import replace

from agentraft_ray._protocol import dispatch, verification
from agentraft_ray._protocol.attempt import Attempt, Phase
from agentraft_ray._protocol.messages import (
    CommandReceived,
)
from agentraft_ray._protocol.records import (
    HUMAN,
    CommandTaken,
    DecisionDeferred,
    ErrorInfo,
    HumanDecision,
)
from agentraft_ray._protocol.run import Run
from agentraft_ray._protocol.state import RunState
from agentraft_ray._protocol.waits import OpenWait, find_wait, objection, open_waits
from agentraft_ray.errors import ErrorType
from agentraft_ray.taxonomy import VerificationResult

__all__ = ["end_wait", "take_command", "unapplied_decisions"]

_PHASES = {"running": Phase.GATE, "output": Phase.APPROVAL}


def take_command(run: Run, command: CommandReceived) -> None:
    """Apply a decision, or a wake or cancel command.

    A command that does not apply is recorded as having no effect, so that it is removed from the
    run's queue of pending commands.
    """
    run.taken(command.id)
    if command.id in run.state.commands:
        _take(run, command, False)
    elif command.kind == "cancel":
        _take(run, command, True)
        message = f"cancelled by {command.by or 'command'}"
        run.finish(
            "cancelled",
            ErrorInfo("RunCancelled", message, {"by_parent": True} if command.by_parent else {}),
        )
    elif command.kind == "wake":
        _take_wake(run, command)
    elif (wait := find_wait(run.state, command.wait)) and not objection(run.state, wait, command):
        _decide(run, wait, command)
    else:
        _take(run, command, False, wait)


def _decide(run: Run, wait: OpenWait, command: CommandReceived) -> None:
    attempt = run.attempts.get(wait.step)
    if command.kind == "answer" and not command.is_deferred:
        _take(run, command, True, wait)
        if attempt is not None:
            dispatch.answered(run, attempt)
    elif command.is_deferred or attempt is None or attempt.phase is not _PHASES.get(wait.about):
        _take(run, command, False, wait)
        # A batch that runs a row again cancels its waiting run without resuming it.
        for made in unapplied_decisions(run.state, command, run.state.decisions.all(), run.now):
            decision = replace(made, output=run.stored(made.output))
            run.persist(DecisionDeferred(wait.step, decision, run.now))
    elif command.kind == "pick":
        candidate = run.state.polls[wait.step].find(command.value)
        assert candidate is not None
        _take(run, command, True, wait._replace(subject=candidate.output.digest))
        verification.verify_replacement(run, attempt, candidate.output, candidate.first.sample)
    elif command.kind == "edit":
        _take_edit(run, attempt, wait, command)
    else:
        _take(run, command, True, wait)
        (_decide_gate if wait.about == "running" else _decide_approval)(run, attempt, command)


def unapplied_decisions(
    state: RunState, command: CommandReceived, known: list[HumanDecision], now: float
) -> list[HumanDecision]:
    """Return the decisions in a command that a stopped run cannot apply.

    The list is empty unless this is the first valid command about a waiting output.
    """
    wait = find_wait(state, command.wait)
    if wait is None or wait.about != "output" or objection(state, wait, command):
        return []
    if command.problem or any(decision.id == wait.id for decision in known):
        return []
    step, kind = wait.step, command.kind
    outputs = state.waiting_outputs(step)
    if kind == "edit":
        outputs = [state.payload_of(command.data)]
    elif kind == "pick" and (candidate := state.polls[step].find(command.value)):
        outputs = [candidate.output]
    approves = kind != "pick" and state.plan.step(step).needs_approval is True
    return [
        replace(state.decision_of(command, step, output, now), is_approved=approves)
        for output in outputs
    ]


def _take_edit(run: Run, attempt: Attempt, wait: OpenWait, command: CommandReceived) -> None:
    """Verify an edited output. After an invalid edit, the previous output waits again."""
    output = run.state.payload_of(command.data)
    # Otherwise, a reviewer could repeat the verification until the output passes.
    if output.digest == wait.subject and wait.cause == "rejected" and not command.problem:
        command = replace(command, problem="the edit does not change the output")
    if command.problem:
        _take(run, command, True, wait)
        verification.propose_again(run, attempt)
    else:
        _take(run, command, True, wait._replace(subject=output.digest))
        verification.verify_replacement(run, attempt, output, attempt.sample)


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
        wait
        for wait in open_waits(run.state)
        if wait.step == attempt.step and 0 < wait.question.until <= run.now
    ]
    for wait in late:
        default = CommandReceived(f"late-{wait.id}", "answer", wait.id, wait.question.default)
        _take(run, default, True, wait)
    if late:
        dispatch.answered(run, attempt)
    else:
        dispatch.resume_step(run, attempt)


def _take(run: Run, command: CommandReceived, applied: bool, wait: OpenWait | None = None) -> None:
    run.persist(
        CommandTaken(
            command.id,
            command.kind,
            -1 if wait is None else wait.step,
            0 if wait is None else run.state.history(wait.step).lineage,
            b"" if wait is None else wait.subject,
            command.by,
            command.value if command.kind == "answer" else command.note,
            applied,
            run.now,
            command.wait,
            command.is_bulk,
            command.needs_approval,
            command.problem,
            command.value if command.problem else command.note * (command.kind == "answer"),
        )
    )


def _decide_gate(run: Run, attempt: Attempt, command: CommandReceived) -> None:
    """Apply a human's approval or denial of a step that needs approval before it runs."""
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
