"""The transition table: which rule handles an event or a timeout in each phase of an attempt."""

from collections.abc import Callable
from typing import Any

from agentraft_ray._core.protocol.data.messages import (
    ChildrenStopped,
    CommitRead,
    CountReturned,
    KeysReturned,
    PermitDenied,
    PermitGranted,
    StepAsked,
    StepCalled,
    StepRaised,
    StepReturned,
    VerdictReturned,
    WorkerLost,
)
from agentraft_ray._core.protocol.rules import (
    blame,
    budget,
    calls,
    commands,
    dispatch,
    stopping,
    verification,
)
from agentraft_ray._core.protocol.rules.attempt import Attempt, Phase
from agentraft_ray._core.protocol.rules.run import Run
from agentraft_ray.taxonomy import FailureCause

TRANSITIONS: dict[tuple[Phase, type], Callable[[Run, Attempt, Any], None]] = {
    (Phase.PERMIT, PermitGranted): dispatch.on_permit_granted,
    (Phase.PERMIT, PermitDenied): dispatch.on_permit_denied,
    (Phase.PROBE, PermitGranted): dispatch.on_probe_granted,
    (Phase.PROBE, PermitDenied): dispatch.on_probe_denied,
    (Phase.RUNNING, StepReturned): dispatch.on_step_returned,
    (Phase.RUNNING, StepRaised): dispatch.on_step_raised,
    (Phase.RUNNING, StepCalled): calls.on_step_called,
    (Phase.RUNNING, StepAsked): dispatch.on_step_asked,
    (Phase.RUNNING, WorkerLost): dispatch.on_worker_lost,
    (Phase.COUNTING, CountReturned): dispatch.on_count_returned,
    (Phase.REUSING, KeysReturned): dispatch.on_keys_returned,
    (Phase.COMPARING, KeysReturned): verification.on_keys_compared,
    (Phase.VERIFYING, VerdictReturned): verification.on_verdict_returned,
    (Phase.COLLECTING, VerdictReturned): verification.on_findings_returned,
    (Phase.STOPPING, ChildrenStopped): blame.on_children_stopped,
    (Phase.READING, CommitRead): blame.on_commit_read,
}
"""The rule for each phase and event type.

An event that is not listed for the attempt's phase is a late reply and changes nothing. The loss of
a verifier arrives as a `VerdictReturned` whose kind is FAULT.
"""


def fail_if_out_of_time(run: Run) -> bool:
    """Fail the run and return True if it has exceeded its time budget. Waiting does not count."""
    limits = run.policies.budget
    limit_s = None if limits is None or run.state.parked is not None else limits.seconds
    if limit_s is None or run.state.elapsed_s(run.now) < limit_s:
        return False
    budget.fail(run, min(run.attempts or run.state.ready), "seconds", limit_s)
    return True


def time_out(run: Run, attempt: Attempt) -> None:
    """Handle the expiry of an attempt's deadline or delay."""
    attempt.due = None
    match attempt.phase:
        case Phase.BACKOFF | Phase.BREAKER:
            dispatch.request_permit(run, attempt)
        case Phase.OUTAGE:
            dispatch.probe_service(run, attempt)
        case Phase.STOPPING:
            stopping.await_effects(run, attempt)
        case Phase.ANSWER:
            commands.end_wait(run, attempt)
        case Phase.FAULTED | Phase.BLOCKED:
            verification.verify_again(run, attempt)
        case Phase.RUNNING:
            message = f"the step did not return within {attempt.spec.timeout_s} s"
            dispatch.fail_attempt(run, attempt, FailureCause.TIMED_OUT, message, False)
        case Phase.VERIFYING | Phase.COLLECTING:
            verification.on_timeout(run, attempt)
        case _:
            pass
