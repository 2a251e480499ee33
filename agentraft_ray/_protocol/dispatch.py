"""The rules from a ready step to its output: the breaker's permit, the dispatch to a worker, votes
and failures.
"""

from __future__ import annotations

from agentraft_ray._identity import digest
from agentraft_ray._outages import Outage
from agentraft_ray._protocol import budget, calls, outage, verification
from agentraft_ray._protocol.attempt import Attempt, Phase, leader
from agentraft_ray._protocol.history import StepHistory
from agentraft_ray._protocol.messages import (
    AcquirePermit,
    PermitDenied,
    PermitGranted,
    RunStep,
    StepAsked,
    StepRaised,
    StepReturned,
    WorkerLost,
)
from agentraft_ray._protocol.records import (
    AttemptFailed,
    Payload,
    Wait,
    is_for_people,
)
from agentraft_ray._protocol.run import Run
from agentraft_ray.taxonomy import FREE, FailureCause

__all__ = [
    "answered",
    "ask_permit",
    "asked",
    "fail_attempt",
    "open_attempt",
    "permit_denied",
    "permit_granted",
    "probe_denied",
    "probe_granted",
    "raised",
    "resume_step",
    "returned",
    "try_service",
    "wake",
    "worker_lost",
]

_LAST_ERROR_CHARS_MAX = 2_000


# --- before a worker has it ---


def open_attempt(run: Run, step: int) -> None:
    """Open the next attempt of a ready step, in the phase that the state calls for."""
    state, spec = run.state, run.plan.step(step)
    history = state.history(step)
    attempt = run.attempts[step] = Attempt(
        step, spec, history.lineage, history.attempt, history.hint
    )
    attempt.cost = attempt.booked = state.booked.get(step, FREE)
    if step in state.accusations:
        verification.recheck(run, attempt)
    elif state.exhausted(step):
        _fail_exhausted(run, step)
    elif step in state.proposed:
        verification.resume(run, attempt, state.proposed[step])
    elif spec.approve_before and (step, history.lineage) not in state.approved_to_run:
        attempt.phase = Phase.GATE
        attempt.waits_for = Wait("approval", f"{run.plan.name(step)} before it runs")
    elif state.questions.get(step):
        calls.await_answers(run, attempt)
    elif not _backs_off(run, attempt, history):
        ask_permit(run, attempt)


def _fail_exhausted(run: Run, step: int) -> None:
    history, name = run.state.history(step), run.plan.name(step)
    last = ": ".join(filter(None, [history.error_type, history.message]))[:_LAST_ERROR_CHARS_MAX]
    if history.cause == FailureCause.NON_RETRYABLE.value:
        run.fail(
            step,
            "NonRetryableError",
            f"step {name!r} failed with an error that a retry cannot fix: {last}",
            attempts=history.made,
        )
        return
    attempts = "its only attempt" if history.made == 1 else f"{history.made} attempts, the last"
    message = f"step {name!r} failed {attempts} with {last}"
    run.fail(
        step,
        "MaxRetriesExceeded",
        message,
        attempts=history.made,
        error_type=history.error_type or None,
    )


def _backs_off(run: Run, attempt: Attempt, history: StepHistory) -> bool:
    """Whether a retry has to wait first."""
    tries = history.rejections + history.errors
    if not tries:
        return False
    if history.outage is not None and outage.spread_retry(run, attempt, history, history.outage):
        return True
    delay = min(run.policies.max_delay_s, run.policies.base_delay_s * 2.0 ** min(tries - 1, 62))
    failed_at = min(history.failed_at, run.now)  # by the clock of an earlier owner, perhaps
    due = failed_at + delay * (0.5 + 0.5 * run.jitter(attempt)) if delay else 0.0
    if due <= run.now:
        return False
    attempt.phase, attempt.due = Phase.BACKOFF, due
    return True


def ask_permit(run: Run, attempt: Attempt) -> None:
    """Ask the breaker of the step, if there is one; then dispatch."""
    if not run.policies.breaker:
        _dispatch(run, attempt)
        return
    attempt.phase = Phase.PERMIT
    name = run.attempt_id(attempt.step, attempt.lineage, attempt.number)
    run.command(AcquirePermit(run.open_call(attempt), run.plan.scope(attempt.step), name))


def permit_granted(run: Run, attempt: Attempt, event: PermitGranted) -> None:
    run.close_call(attempt, event.call.number)
    attempt.permit, attempt.is_probe = event.permit, event.is_probe
    _dispatch(run, attempt)


def permit_denied(run: Run, attempt: Attempt, event: PermitDenied) -> None:
    run.close_call(attempt, event.call.number)
    if run.policies.on_breaker_open == "fail":
        name = run.plan.name(attempt.step)
        message = (
            f"step {name!r}: the breaker {event.scope!r} is open; try again after its cooldown"
        )
        retry_after_s = max(0.0, event.retry_at - run.now)
        run.fail(
            attempt.step,
            "CircuitBreakerOpen",
            message,
            scope=event.scope,
            retry_after_s=retry_after_s,
        )
        return
    run.release_probe(attempt, "released")
    attempt.phase, attempt.due = Phase.BREAKER, event.retry_at
    attempt.waits_for = Wait("breaker", event.scope)


def try_service(run: Run, attempt: Attempt) -> None:
    """The pause of an unavailable service is over: ask whether this run may try it, or another one
    does.
    """
    assert attempt.outage is not None
    if not run.policies.breaker:
        ask_permit(run, attempt)
        return
    attempt.phase = Phase.PROBE
    name = run.attempt_id(attempt.step, attempt.lineage, attempt.number)
    run.command(
        AcquirePermit(run.open_call(attempt), outage.scope(run, attempt.step, attempt.outage), name)
    )


def probe_granted(run: Run, attempt: Attempt, event: PermitGranted) -> None:
    run.close_call(attempt, event.call.number)
    attempt.probe = event.permit
    ask_permit(run, attempt)


def probe_denied(run: Run, attempt: Attempt, event: PermitDenied) -> None:
    run.close_call(attempt, event.call.number)
    if event.is_tried:  # which may take as long as the step does
        attempt.phase, attempt.due = Phase.AWAY, event.retry_at
    else:
        outage.wait_until(run, attempt, event.retry_at)


# --- to a worker ---


def _dispatch(run: Run, attempt: Attempt) -> None:
    """Send the attempt to a worker: one call, or as many samples as the vote still needs."""
    run.announce("step_start", attempt.step, attempt.number, attempt.hint or "")
    attempt.outage = None
    if attempt.spec.vote_margin:
        _begin_vote(run, attempt)
    else:
        _send(run, attempt, 0)


def _begin_vote(run: Run, attempt: Attempt) -> None:
    # Samples from before the outage still count.
    if attempt.votes is not None and attempt.away_since:
        _count_votes(run, attempt)
        return
    attempt.votes, attempt.samples = {}, 0
    _draw(run, attempt, attempt.spec.vote_margin)


def _draw(run: Run, attempt: Attempt, count: int) -> None:
    """Send `count` more samples, unless the budget ends the run before."""
    for _ in range(count):
        if attempt.step in run.attempts:
            _send(run, attempt, attempt.samples)
            attempt.samples += 1


def _send(run: Run, attempt: Attempt, sample: int) -> None:
    short = budget.reserve(run, attempt.step, attempt.lineage, attempt.number, sample)
    if short is not None:
        budget.fail(run, attempt.step, *short)
        return
    timeout_s = attempt.spec.timeout_s
    attempt.due = (
        None if timeout_s is None or run.policies.host_times_steps else run.now + timeout_s
    )
    attempt.phase = Phase.RUNNING
    run.command(
        RunStep(
            run.open_call(attempt, sample),
            attempt.step,
            attempt.lineage,
            attempt.number,
            sample,
            attempt.hint,
            timeout_s,
            attempt.losses.get(sample, 0) > 1,
            run.state.keys_of,
            calls.replay_for(run, attempt),
        )
    )


# --- while a worker has it ---


def asked(run: Run, attempt: Attempt, event: StepAsked) -> None:
    """The step has been stopped until people have answered. That is neither a failure nor a
    separate attempt.
    """
    sample = run.close_call(attempt, event.call.number)
    run.late = run.late + event.cost
    if run.policies.budget is not None:
        run.book_late(unmade=((attempt.step, attempt.number, sample),))
    run.release(attempt, "released")
    run.release_probe(attempt, "released")
    name, questions = run.plan.name(attempt.step), run.state.questions.get(attempt.step, {})
    attempt.children = tuple(Wait(one.kind, f"{name}: {one.detail}") for one in event.children)
    attempt.children_due = event.children_due
    if attempt.is_woken or not (questions or attempt.children):  # the wait has ended meanwhile
        resume_step(run, attempt)
    elif run.policies.on_undecided == "fail" and (questions or is_for_people(attempt.children)):
        first = next(iter(questions.values())).text if questions else event.children[0].detail
        why = f"step {name!r} asks {first!r:.2000}; no one is asked, because of on_undecided='fail'"
        run.fail(attempt.step, "OutputUndecided", why, verifier="")
    else:
        calls.await_answers(run, attempt)


def resume_step(run: Run, attempt: Attempt) -> None:
    attempt.children, attempt.children_due, attempt.is_woken = (), None, False
    attempt.waits_for = attempt.due = None
    ask_permit(run, attempt)


def answered(run: Run, attempt: Attempt) -> None:
    """Handle an answer or an expired question. The step resumes when its last question is answered."""
    if not run.state.questions.get(attempt.step):
        wake(run, attempt)
    elif attempt.phase is Phase.ANSWER:
        calls.await_answers(run, attempt)


def wake(run: Run, attempt: Attempt) -> None:
    """Resume a suspended step. A step that is still running resumes as soon as it is suspended."""
    if attempt.phase is Phase.ANSWER:
        resume_step(run, attempt)
    elif attempt.phase is Phase.RUNNING:
        attempt.is_woken = True


# --- back from a worker ---


def returned(run: Run, attempt: Attempt, event: StepReturned) -> None:
    sample = run.close_call(attempt, event.call.number)
    attempt.cost = attempt.cost + event.cost
    if attempt.away_since or attempt.outage is not None:
        outage.ended(run, attempt)
    if attempt.votes is None:
        attempt.payload = run.state.payload_of(event.data)
        verification.judge(run, attempt)
        return
    answer = digest(event.data)
    attempt.votes.setdefault(answer, []).append(event.data)
    attempt.first_samples.setdefault(answer, sample)
    _count_votes(run, attempt)


def _count_votes(run: Run, attempt: Attempt) -> None:
    """First-to-ahead-by-k: take the winner, or request as many samples as it still lacks."""
    spec = attempt.spec
    votes = attempt.votes or {}
    winner, lead = leader({answer: len(samples) for answer, samples in votes.items()})
    if winner is not None and lead >= spec.vote_margin:
        run.abandon_calls(attempt)
        output = votes[winner][0]
        attempt.payload, attempt.sample = (
            Payload(winner, len(output), output),
            attempt.first_samples[winner],
        )
        verification.judge(run, attempt)
        return
    if attempt.calls:
        return
    if attempt.outage is not None:
        outage.wait(run, attempt)
        return
    wanted = min(spec.vote_margin - lead, spec.max_samples + attempt.unmade - attempt.samples)
    if wanted > 0:
        _draw(run, attempt, wanted)
        return
    why, traceback = attempt.spoilt
    message = f"{attempt.samples} samples, no output was {spec.vote_margin} ahead" + (
        f"; the last one to fail: {why}" if why else ""
    )
    fail_attempt(run, attempt, FailureCause.NO_MAJORITY, message, False, traceback)


def raised(run: Run, attempt: Attempt, event: StepRaised) -> None:
    sample = run.close_call(attempt, event.call.number)
    if event.outage is not None and event.outage.is_harmless:
        _found_away(run, attempt, sample, event)
        return
    attempt.cost = attempt.cost + event.cost
    if attempt.votes is not None and not event.final:
        if event.cause is FailureCause.TIMED_OUT and run.policies.budget is not None:
            run.book_late(given_up=((attempt.step, attempt.number, sample),))
        if event.outage is not None:
            outage.note(run, attempt, event)
        attempt.spoilt = (event.message, event.traceback)
        _count_votes(run, attempt)  # a malformed sample is discarded, never repaired
        return
    if event.outage is not None:
        outage.shut(
            run, attempt, event.outage, outage.pause_s(run, attempt, event.outage.retry_after_s)
        )
    fail_attempt(
        run,
        attempt,
        event.cause,
        event.message,
        event.final,
        event.traceback,
        event.outage,
        event.causes,
    )


def _found_away(run: Run, attempt: Attempt, sample: int, event: StepRaised) -> None:
    """A call of the step found a service unavailable, and may be repeated. It counts neither as a
    retry nor against the budget.
    """
    run.late = run.late + event.cost
    calls.forget_causes(run, attempt, event.causes)
    if run.policies.budget is not None:
        run.book_late(unmade=((attempt.step, attempt.number, sample),))
    attempt.unmade += 1
    outage.note(run, attempt, event)
    if attempt.votes is None:
        outage.wait(run, attempt)
    else:
        _count_votes(run, attempt)  # the other samples may be enough


def worker_lost(run: Run, attempt: Attempt, event: WorkerLost) -> None:
    sample = run.close_call(attempt, event.call.number)
    run.running_effects = {
        name: one for name, one in run.running_effects.items() if one.call != event.call.number
    }
    losses = attempt.losses[sample] = attempt.losses.get(sample, 0) + 1
    if losses > run.policies.max_worker_losses:
        message = f"{losses} workers were lost while they ran it"
        fail_attempt(run, attempt, FailureCause.WORKER_LOST, message, False)
        return
    _send(run, attempt, sample)


def fail_attempt(
    run: Run,
    attempt: Attempt,
    cause: FailureCause,
    message: str,
    final: bool,
    traceback: str = "",
    away: Outage | None = None,
    causes: tuple[bytes, ...] = (),
) -> None:
    """End an attempt that has no output. The step is tried again while it has retries."""
    # The cost of samples that still run is unknown.
    if attempt.votes is not None and attempt.calls and run.policies.budget is not None:
        run.book_late(
            given_up=tuple(
                (attempt.step, attempt.number, sample) for sample in attempt.calls.values()
            )
        )
    run.close(attempt, "error")
    if away is None:
        calls.forget_after_failure(run, attempt, cause, message, causes)
    else:
        calls.forget_causes(run, attempt, causes)
    step, lineage, number = attempt.step, attempt.lineage, attempt.number
    run.persist(
        AttemptFailed(
            step,
            lineage,
            number,
            cause.value,
            message,
            final,
            attempt.cost,
            run.now,
            traceback,
            away,
        )
    )
