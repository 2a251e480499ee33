"""The transition table: which rule handles an event or a timeout in each phase of an attempt."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from agentraft_ray._protocol import blame, budget, calls, commands, dispatch, stopping, verification
from agentraft_ray._protocol.attempt import Attempt, Phase
from agentraft_ray._protocol.messages import (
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
from agentraft_ray._protocol.run import Run
from agentraft_ray.taxonomy import FailureCause

__all__ = ["TRANSITIONS", "fail_if_out_of_time", "time_out"]


TRANSITIONS: dict[tuple[Phase, type], Callable[[Run, Attempt, Any], None]] = {
    (Phase.PERMIT, PermitGranted): dispatch.permit_granted,
    (Phase.PERMIT, PermitDenied): dispatch.permit_denied,
    (Phase.PROBE, PermitGranted): dispatch.probe_granted,
    (Phase.PROBE, PermitDenied): dispatch.probe_denied,
    (Phase.RUNNING, StepReturned): dispatch.returned,
    (Phase.RUNNING, StepRaised): dispatch.raised,
    (Phase.RUNNING, StepCalled): calls.called,
    (Phase.RUNNING, StepAsked): dispatch.asked,
    (Phase.RUNNING, WorkerLost): dispatch.worker_lost,
    (Phase.COUNTING, CountReturned): dispatch.counted,
    (Phase.REUSING, KeysReturned): dispatch.reused,
    (Phase.COMPARING, KeysReturned): verification.compared,
    (Phase.VERIFYING, VerdictReturned): verification.verdict_returned,
    (Phase.COLLECTING, VerdictReturned): verification.findings_returned,
    (Phase.STOPPING, ChildrenStopped): blame.stopped,
    (Phase.READING, CommitRead): blame.commit_read,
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
            verification.timed_out(run, attempt)
        case _:
            pass
