"""Rules for waiting when a service that a step or verifier needs is unavailable.

If the request cannot have had an effect, or is safe to repeat, waiting uses no retries. Otherwise
the retries are spread over the outage. Runs that wait for the same service share a circuit breaker,
so that only one of them probes the service. After a time limit, a run waits for a human to resume
it. An invalid key or an unknown model opens no breaker, because other runs may use other keys and
models.
"""

from agentraft_ray._core.protocol.data.messages import OpenBreaker, StepRaised
from agentraft_ray._core.protocol.data.waits import Wait
from agentraft_ray._core.protocol.rules.attempt import Attempt, Phase
from agentraft_ray._core.protocol.rules.run import Run
from agentraft_ray._core.protocol.state.history import StepHistory
from agentraft_ray._util.outages import SCOPE, Outage
from agentraft_ray.taxonomy import FaultKind, VerifierFault

_MIN_PAUSE_S = 1.0
_MAX_PAUSE_S = 60.0
# The pause is this fraction of the outage so far. The end of a short outage is then noticed
# quickly, and a long outage costs few probes.
_PAUSE_SHARE = 0.25
_JITTER_SHARE = 0.2
_MAX_JITTER_S = 10.0
# The limit for a service that has never responded, whose address may be mistyped.
_UNKNOWN_SERVICE_TIMEOUT_S = 60.0
# The delays before the first, second and later retries of a request that may have succeeded.
_RETRIES_AFTER_S = (5.0, 30.0, 60.0)
_MAX_DETAIL_CHARS = 500


def note(run: Run, attempt: Attempt, event: StepRaised) -> None:
    """Record on the attempt that one of its calls found a service unavailable."""
    attempt.outage = event.outage
    if event.waited_s:
        attempt.outage_since = attempt.outage_since or run.now - event.waited_s
    _announce_wait(run, attempt, event.message)


def wait(run: Run, attempt: Attempt) -> None:
    """Wait before retrying the service, or wait indefinitely if the outage has lasted too long."""
    assert attempt.outage is not None
    attempt.outage_since = attempt.outage_since or run.now
    run.release(attempt, "released")
    if attempt.outage.needs_operator:
        run.release_probe(attempt, "released")
        attempt.phase = Phase.OUTAGE
        attempt.due = None
        return
    delay_s = pause_s(run, attempt, attempt.outage.retry_after_s)
    open_breaker(run, attempt, attempt.outage, delay_s)
    wait_until(run, attempt, run.now + delay_s)


def spread_retry(run: Run, attempt: Attempt, history: StepHistory, outage: Outage) -> bool:
    """Delay the retry of a request that failed in an outage but may have been processed.

    Such a retry counts against the step's limit, so the delays spread the retries over the outage.
    Return False if the delay has already passed.
    """
    retry = max(0, history.errors - 1)
    delay_s = _with_jitter(run, attempt, _RETRIES_AFTER_S[min(retry, len(_RETRIES_AFTER_S) - 1)])
    # A previous owner's clock may have been ahead.
    failed_at = min(history.failed_at, run.now)
    due = failed_at + max(delay_s, outage.retry_after_s or 0.0)
    if due <= run.now:
        return False
    attempt.outage = outage
    attempt.outage_since = failed_at
    _announce_wait(run, attempt, history.message)
    wait_until(run, attempt, due, is_known=True)  # The number of retries already limits the wait.
    return True


def wait_until(run: Run, attempt: Attempt, due: float, *, is_known: bool = False) -> None:
    """Wait until `due`, or for a human to resume the run if `due` is past the outage timeout."""
    outage = attempt.outage
    limit_s = run.policies.outage_timeout_s
    assert outage is not None
    has_answered = is_known or outage.has_answered or run.state.has_answered
    # A human must usually fix an exhausted quota, so it also gets the short limit.
    if not has_answered or outage.kind is FaultKind.QUOTA:
        limit_s = min(limit_s, _UNKNOWN_SERVICE_TIMEOUT_S)
    attempt.phase = Phase.OUTAGE
    attempt.due = due if due <= attempt.outage_since + limit_s else None


def end_outage(run: Run, attempt: Attempt) -> None:
    """Report that the service is available again, so that all waiting runs can continue."""
    run.release_probe(attempt, "success")
    attempt.outage = None
    attempt.outage_since = 0.0


def open_breaker(run: Run, attempt: Attempt, outage: Outage, for_s: float) -> None:
    """Open the service's breaker, so that no waiting run probes it for `for_s` seconds."""
    run.release_probe(attempt, "released")
    if run.policies.breaker and not outage.needs_operator:
        run.command(OpenBreaker(scope(run, attempt.step, outage), for_s))


def scope(run: Run, step: int, outage: Outage) -> str:
    """Return the name of the circuit breaker shared by all runs that wait for this service."""
    service = SCOPE + (outage.endpoint or run.state.breaker_scope(step))
    # An exhausted quota belongs to one account, so it must not delay the probes of the others.
    return f"{service} (quota)" if outage.kind is FaultKind.QUOTA else service


def pause_s(run: Run, attempt: Attempt, requested_delay_s: float | None = None) -> float:
    """Return the seconds to wait before retrying an unavailable service.

    The pause grows with the length of the outage, and is at least the delay that the service
    requested.
    """
    outage_s = run.now - attempt.outage_since if attempt.outage_since else 0.0
    own_s = min(
        _MAX_PAUSE_S, _with_jitter(run, attempt, max(_MIN_PAUSE_S, _PAUSE_SHARE * outage_s))
    )
    return (
        own_s
        if requested_delay_s is None
        else max(own_s, _with_jitter(run, attempt, requested_delay_s))
    )


def next_verifier_retry_at(run: Run, attempt: Attempt, fault: VerifierFault | None) -> float | None:
    """Return when to retry an unavailable verifier that gave no retry time.

    Return None if a human must act first.
    """
    if fault is None or not fault.is_outage:
        return None
    attempt.outage_since = attempt.outage_since or run.now
    due = run.now + pause_s(run, attempt)
    limit_s = (
        run.policies.outage_timeout_s
        if fault.has_answered
        else min(run.policies.outage_timeout_s, _UNKNOWN_SERVICE_TIMEOUT_S)
    )
    return due if due <= attempt.outage_since + limit_s else None


def _with_jitter(run: Run, attempt: Attempt, delay_s: float) -> float:
    return delay_s + run.jitter(attempt) * min(_JITTER_SHARE * delay_s, _MAX_JITTER_S)


def _announce_wait(run: Run, attempt: Attempt, message: str) -> None:
    attempt.waits_for = Wait("outage", run.plan.name(attempt.step), message[:_MAX_DETAIL_CHARS])
    run.announce("step_waiting", attempt.step, attempt.number, str(attempt.waits_for))
