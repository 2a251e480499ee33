"""A service that a step or a verifier needs is unavailable: how long the run waits for it, and when
only a person can help.

Where nothing can have happened, or repeating does no harm, waiting costs no retries. Otherwise the
retries are spread over the outage. Runs that wait for the same service share a breaker scope, so
that one of them tries it for all.
"""

from __future__ import annotations

from agentraft_ray._outages import SCOPE, Outage
from agentraft_ray._protocol.attempt import Attempt, Phase
from agentraft_ray._protocol.history import StepHistory
from agentraft_ray._protocol.messages import ShutScope, StepRaised
from agentraft_ray._protocol.records import Wait
from agentraft_ray._protocol.run import Run
from agentraft_ray.taxonomy import FaultKind, VerifierFault

__all__ = [
    "ended",
    "judge_again_at",
    "note",
    "pause_s",
    "scope",
    "shut",
    "spread_retry",
    "wait",
    "wait_until",
]

_PAUSE_S_MIN = 1.0
_PAUSE_S_MAX = 60.0
# Of the time that it has been unavailable: the end of a short outage is noticed soon, and a long
# one costs few tries.
_PAUSE_SHARE = 0.25
_JITTER_SHARE = 0.2
_JITTER_S_MAX = 10.0
_UNKNOWN_S_MAX = 60.0  # for a service that has never answered: its address may be mistyped
# The first, the second, and each further retry of a request that may have gone through.
_RETRIES_AFTER_S = (5.0, 30.0, 60.0)
_DETAIL_CHARS_MAX = 500


def note(run: Run, attempt: Attempt, event: StepRaised) -> None:
    """A call of the step has found a service unavailable."""
    attempt.outage = event.outage
    if event.waited_s:
        attempt.away_since = attempt.away_since or run.now - event.waited_s
    _waits_for(run, attempt, event.message)


def wait(run: Run, attempt: Attempt) -> None:
    """Wait before the service is tried again; without end if it has been unavailable for too long."""
    assert attempt.outage is not None
    attempt.away_since = attempt.away_since or run.now
    # Every run will hit it, so it counts toward opening the step's breaker.
    if attempt.outage.needs_operator:
        run.release(attempt, "failure")
        run.release_probe(attempt, "released")
        attempt.phase, attempt.due = Phase.AWAY, None
        return
    run.release(attempt, "released")
    delay_s = pause_s(run, attempt, attempt.outage.retry_after_s)
    shut(run, attempt, attempt.outage, delay_s)
    wait_until(run, attempt, run.now + delay_s)


def spread_retry(run: Run, attempt: Attempt, history: StepHistory, outage: Outage) -> bool:
    """The request of the last attempt may have succeeded although the service was unavailable: the
    next attempt waits. False: it has waited.
    """
    retry = max(0, history.errors - 1)
    delay_s = _with_jitter(run, attempt, _RETRIES_AFTER_S[min(retry, len(_RETRIES_AFTER_S) - 1)])
    failed_at = min(history.failed_at, run.now)
    due = failed_at + max(delay_s, outage.retry_after_s or 0.0)
    if due <= run.now:
        return False
    attempt.outage, attempt.away_since = outage, failed_at
    _waits_for(run, attempt, history.message)
    wait_until(run, attempt, due, is_known=True)  # the retries that are left are a limit already
    return True


def wait_until(run: Run, attempt: Attempt, due: float, *, is_known: bool = False) -> None:
    """Wait until `due`, or for a person who resumes the run where that is longer than an outage may
    take.
    """
    outage, limit_s = attempt.outage, run.policies.outage_timeout_s
    assert outage is not None
    has_answered = is_known or outage.has_answered or run.state.has_answered
    if not has_answered or outage.kind is FaultKind.QUOTA:
        limit_s = min(limit_s, _UNKNOWN_S_MAX)
    attempt.phase = Phase.AWAY
    attempt.due = due if due <= attempt.away_since + limit_s else None


def ended(run: Run, attempt: Attempt) -> None:
    """The step returned, so the service is there: all runs that wait for it may continue."""
    run.release_probe(attempt, "success")
    attempt.outage, attempt.away_since = None, 0.0


def shut(run: Run, attempt: Attempt, outage: Outage, for_s: float) -> None:
    """No run that waits for the service tries it for so long."""
    run.release_probe(attempt, "released")
    if run.policies.breaker:
        run.command(ShutScope(scope(run, attempt.step, outage), for_s))


def scope(run: Run, step: int, outage: Outage) -> str:
    """The breaker scope that is shared by all runs that wait for the same service."""
    return SCOPE + (outage.endpoint or run.plan.scope(step))


def pause_s(run: Run, attempt: Attempt, named_s: float | None = None) -> float:
    """The pause before a service is tried again that is unavailable since `attempt.away_since`: its
    own one, or one that grows with the outage.
    """
    away_s = run.now - attempt.away_since if attempt.away_since else 0.0
    own_s = min(_PAUSE_S_MAX, _with_jitter(run, attempt, max(_PAUSE_S_MIN, _PAUSE_SHARE * away_s)))
    return own_s if named_s is None else max(own_s, _with_jitter(run, attempt, named_s))


def judge_again_at(run: Run, attempt: Attempt, fault: VerifierFault | None) -> float | None:
    """When to ask an unreachable verifier again that names no time; None if a person has to act
    first.
    """
    if fault is None or not fault.is_outage:
        return None
    attempt.away_since = attempt.away_since or run.now
    due = run.now + pause_s(run, attempt)
    limit_s = (
        run.policies.outage_timeout_s
        if fault.has_answered
        else min(run.policies.outage_timeout_s, _UNKNOWN_S_MAX)
    )
    return due if due <= attempt.away_since + limit_s else None


def _with_jitter(run: Run, attempt: Attempt, delay_s: float) -> float:
    return delay_s + run.jitter(attempt) * min(_JITTER_SHARE * delay_s, _JITTER_S_MAX)


def _waits_for(run: Run, attempt: Attempt, message: str) -> None:
    attempt.waits_for = Wait(
        "outage", f"{run.plan.name(attempt.step)}: {message}"[:_DETAIL_CHARS_MAX]
    )
    run.announce("step_waiting", attempt.step, attempt.number, str(attempt.waits_for))
