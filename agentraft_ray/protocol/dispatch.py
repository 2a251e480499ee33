"""From a ready step to a worker and back: back-off, permits, reservations, samples, lost workers, failures."""

from __future__ import annotations

from msgspec.structs import replace

from agentraft_ray.identity import digest
from agentraft_ray.outages import Outage
from agentraft_ray.protocol import budget, outage, speculation, verification
from agentraft_ray.protocol.attempt import PERMIT, RUNNING, Attempt, Phase, leader
from agentraft_ray.protocol.history import StepHistory
from agentraft_ray.protocol.messages import (
    AcquirePermit,
    CallStands,
    InnerCall,
    PermitDenied,
    PermitGranted,
    RunStep,
    SpeculationReturned,
    StepAsked,
    StepCalled,
    StepJudged,
    StepRaised,
    StepReturned,
    WorkerLost,
)
from agentraft_ray.protocol.records import AttemptFailed, CallRecorded, CallsForgotten, Payload, Wait
from agentraft_ray.protocol.run import Run
from agentraft_ray.taxonomy import FREE, Cost, FailureCause

__all__ = [
    "answered",
    "ask_permit",
    "asked",
    "called",
    "fail_attempt",
    "open_attempt",
    "permit_denied",
    "permit_granted",
    "probe_denied",
    "probe_granted",
    "raised",
    "returned",
    "speculation_returned",
    "try_service",
    "worker_lost",
]

_LAST_ERROR_CHARS_MAX = 2_000
_QUESTION_CHARS_MAX = 500


# --- before a worker has it ------------------------------------------------------------------------------------------------------


def open_attempt(run: Run, step: int) -> None:
    """Open the next attempt of a ready step, in the phase that the state calls for."""
    state = run.state
    history = state.history(step)
    spec = run.plan.step(step)
    attempt = Attempt(step, spec, history.lineage, history.attempt, history.hint)
    if state.booked:
        attempt.cost = attempt.booked = state.booked.get(step, FREE)
    run.attempts[step] = attempt
    proposal = state.proposed.get(step)
    if step in state.accusations:
        verification.recheck(run, attempt)
    elif step in state.histories and state.exhausted(step):
        _fail_exhausted(run, step)
    elif proposal is not None:
        verification.resume(run, attempt, proposal)
    elif spec.approve_before and (step, history.lineage) not in state.approved_to_run:
        attempt.phase = Phase.GATE
        attempt.waits_for = Wait("approval", f"{run.plan.name(step)} before it runs")
    elif state.questions.get(step):
        _await_answers(run, attempt)
    elif step not in state.histories or not _backs_off(run, attempt, history):
        ask_permit(run, attempt)


def _fail_exhausted(run: Run, step: int) -> None:
    history, name = run.state.history(step), run.plan.name(step)
    last = ": ".join(filter(None, [history.error_type, history.message]))[:_LAST_ERROR_CHARS_MAX]
    attempts = "its only attempt" if history.made == 1 else f"{history.made} attempts, the last"
    message = f"step {name!r} failed {attempts} with {last}"
    run.fail(step, "MaxRetriesExceeded", message, attempts=history.made, error_type=history.error_type or None)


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
        if run.policies.speculate_max:
            speculation.extend(run, attempt)
        _dispatch(run, attempt)
        return
    attempt.phase = PERMIT
    name = run.attempt_id(attempt.step, attempt.lineage, attempt.number)
    run.command(AcquirePermit(run.open_call(attempt), run.plan.scope(attempt.step), name))


def permit_granted(run: Run, attempt: Attempt, event: PermitGranted) -> None:
    run.close_call(attempt, event.call.number)
    if attempt.speculation:  # their permits are asked for one after the other
        attempt.speculation[-1].permit = event.permit
    else:
        attempt.permit, attempt.is_probe = event.permit, event.is_probe
    if not run.policies.speculate_max or not speculation.extend(run, attempt):
        _dispatch(run, attempt)


def permit_denied(run: Run, attempt: Attempt, event: PermitDenied) -> None:
    run.close_call(attempt, event.call.number)
    if attempt.speculation:  # the attempt has its own permit; only the last speculative step has none
        attempt.speculation.pop()
        _dispatch(run, attempt)
        return
    if run.policies.on_open == "fail":
        name = run.plan.name(attempt.step)
        message = f"step {name!r}: the breaker {event.scope!r} is open; try again after its cooldown"
        retry_after_s = max(0.0, event.retry_at - run.now)
        run.fail(attempt.step, "CircuitBreakerOpen", message, scope=event.scope, retry_after_s=retry_after_s)
        return
    run.release_probe(attempt, "released")
    attempt.phase, attempt.due = Phase.BREAKER, event.retry_at
    attempt.waits_for = Wait("breaker", event.scope)


def try_service(run: Run, attempt: Attempt) -> None:
    """The pause of an unavailable service is over: ask whether this run may try it, or another one does."""
    assert attempt.outage is not None
    if not run.policies.breaker:
        ask_permit(run, attempt)
        return
    attempt.phase = Phase.PROBE
    name = run.attempt_id(attempt.step, attempt.lineage, attempt.number)
    run.command(AcquirePermit(run.open_call(attempt), outage.scope(run, attempt.step, attempt.outage), name))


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


# --- to a worker -----------------------------------------------------------------------------------------------------------------


def _dispatch(run: Run, attempt: Attempt) -> None:
    """Send the attempt to a worker: one call, or as many samples as the vote still needs."""
    if run.listening:
        run.announce("step_start", attempt.step, attempt.number, attempt.hint or "")
    attempt.outage = None
    if attempt.speculation:
        _send_with_speculation(run, attempt)
    elif attempt.spec.ahead_by:
        _begin_vote(run, attempt)
    else:
        _send(run, attempt, 0)


def _begin_vote(run: Run, attempt: Attempt) -> None:
    if attempt.votes is not None and attempt.away_since:  # samples from before the outage still count
        _count_votes(run, attempt)
        return
    attempt.votes, attempt.samples = {}, 0
    _draw(run, attempt, attempt.spec.ahead_by)


def _draw(run: Run, attempt: Attempt, count: int) -> None:
    """Send `count` more samples, unless the budget ends the run before."""
    for _ in range(count):
        if attempt.step in run.attempts:
            _send(run, attempt, attempt.samples)
            attempt.samples += 1


def _send(run: Run, attempt: Attempt, sample: int) -> None:
    short = None if run.policies.budget is None else budget.reserve(run, attempt.step, attempt.lineage, attempt.number, sample)
    if short is not None:
        budget.fail(run, attempt.step, *short)
        return
    timeout_s = attempt.spec.timeout_s
    attempt.due = None if timeout_s is None or run.policies.host_times_steps else run.now + timeout_s
    has_lost_two = bool(attempt.losses) and attempt.losses.get(sample, 0) > 1
    _run_step(run, attempt, sample, fresh_worker=has_lost_two)


def _send_with_speculation(run: Run, attempt: Attempt) -> None:
    """Send the attempt together with its speculative steps, as far as the budget allows. The worker draws all samples."""
    spec = attempt.spec
    short = budget.reserve(run, attempt.step, attempt.lineage, attempt.number, 0, spec.ahead_by or 1)
    if short is not None:
        budget.fail(run, attempt.step, *short)
        return
    speculation.reserve(run, attempt)
    if spec.ahead_by:
        attempt.votes, attempt.samples = {}, 1
    attempt.due = None
    if spec.timeout_s is not None and not run.policies.host_times_steps:
        attempt.due = run.now + spec.timeout_s + sum(run.plan.step(one.step).timeout_s or 0.0 for one in attempt.speculation)
    _run_step(run, attempt, 0, ahead=len(attempt.speculation))


def _run_step(run: Run, attempt: Attempt, sample: int, *, fresh_worker: bool = False, ahead: int | None = None) -> None:
    attempt.phase = RUNNING
    calls = run.state.calls
    run.command(
        RunStep(
            run.open_call(attempt, sample),
            attempt.step,
            attempt.lineage,
            attempt.number,
            sample,
            attempt.hint,
            attempt.spec.timeout_s,
            fresh_worker,
            ahead,
            run.state.keys_of,
            tuple(calls[attempt.step].items()) if attempt.step in calls else (),
        )
    )


# --- while a worker has it -------------------------------------------------------------------------------------------------------


def called(run: Run, attempt: Attempt, event: StepCalled) -> None:
    """The running step has called something. It gets the result, or continues, when that is in the log."""
    answer, cost, short = CallStands(event.number), event.cost, budget.used_up(run, attempt)
    for made in event.made:
        if short is not None and made.stage == "began":  # what has happened is recorded all the same
            break
        if made.kind == "question":
            known = run.state.answers.get(made.id)
            if known is not None or made.id in run.state.questions.get(attempt.step, ()):
                answer = CallStands(event.number, answer=known)
                continue
        elif made.kind in ("effect", "run"):
            effect = run.state.effects.get(made.id)
            if effect is not None and (effect.is_over or made.stage == "began"):
                other = run.attempts.get(effect.step)
                is_busy = other not in (None, attempt) and other.phase is RUNNING and other.number == effect.attempt
                answer = CallStands(event.number, effect.position, effect.is_over, is_busy and not effect.is_over)
                continue
        elif made.id in run.state.calls.get(attempt.step, ()):  # the message came twice
            cost = FREE
            continue
        _record_call(run, attempt, made, cost)
        attempt.cost, attempt.booked, cost = attempt.cost + cost, attempt.booked + cost, FREE
    attempt.cost = attempt.cost + cost
    if short is not None:
        budget.fail(run, attempt.step, *short)
        return
    if made.kind == "run" and made.stage == "began":
        answer = replace(answer, budget=budget.share(run, attempt), used=run.state.children.get(made.name, FREE))
    run.command(answer)


def _record_call(run: Run, attempt: Attempt, made: InnerCall, cost: Cost) -> None:
    output = None if made.data is None else run.stored(run.state.payload_of(made.data))
    run.persist(
        CallRecorded(
            attempt.step,
            attempt.lineage,
            attempt.number,
            made.id,
            made.kind,
            made.stage,
            made.name,
            made.arguments,
            output,
            made.error,
            made.verifier,
            made.seconds,
            cost,
            run.now,
            made.question,
            made.used,
        )
    )


def asked(run: Run, attempt: Attempt, event: StepAsked) -> None:
    """The step has been stopped until people have answered. That is neither a failure nor a separate attempt."""
    sample = run.close_call(attempt, event.call.number)
    run.late = run.late + event.cost
    if run.policies.budget is not None:
        run.book_late(unmade=((attempt.step, attempt.number, sample),))
    run.release(attempt, "released")
    if attempt.probe is not None:
        run.release_probe(attempt, "released")
    questions = run.state.questions.get(attempt.step)
    if not questions:  # they have been answered meanwhile
        ask_permit(run, attempt)
    elif run.policies.undecided == "fail":
        first = next(iter(questions.values())).text
        why = f"step {run.plan.name(attempt.step)!r} asks {first!r}; no one is asked, because of undecided='fail'"
        run.fail(attempt.step, "OutputUndecided", why, verifier="")
    else:
        _await_answers(run, attempt)


def _await_answers(run: Run, attempt: Attempt) -> None:
    questions = list(run.state.questions[attempt.step].values())
    attempt.phase = Phase.ANSWER
    attempt.due = min((one.until for one in questions if one.until), default=None)
    text = "; ".join(one.text for one in questions)
    attempt.waits_for = Wait("answer", f"{run.plan.name(attempt.step)}: {text}"[:_QUESTION_CHARS_MAX])


def answered(run: Run, attempt: Attempt) -> None:
    """People have answered a question of the step, or time has. With the last answer it starts again."""
    if attempt.phase is Phase.ANSWER:
        if run.state.questions.get(attempt.step):
            _await_answers(run, attempt)
        else:
            run.close(attempt, "released")


def _forget_calls(run: Run, attempt: Attempt, cause: FailureCause, given: bytes) -> None:
    """An error of the step takes back the last result that it was given, a second one all of them: a bad answer must not come back for
    ever. Samples that do not agree are drawn again."""
    calls = run.state.calls.get(attempt.step)
    if not calls:
        return
    if run.state.history(attempt.step).errors or cause is FailureCause.NO_MAJORITY:
        run.persist(CallsForgotten(attempt.step, (), run.now))
    elif given in calls:
        run.persist(CallsForgotten(attempt.step, (given,), run.now))


# --- back from a worker ----------------------------------------------------------------------------------------------------------


def returned(run: Run, attempt: Attempt, event: StepReturned | StepJudged) -> None:
    run.close_call(attempt, event.call.number)
    attempt.cost = attempt.cost + event.cost
    if attempt.speculation:
        speculation.ran_alone(run, attempt)
    if attempt.away_since or attempt.outage is not None:
        outage.ended(run, attempt)
    if attempt.votes is None:
        attempt.payload = run.state.payload_of(event.data)
        verification.judge(run, attempt, event.result if type(event) is StepJudged else None)
        return
    attempt.votes.setdefault(digest(event.data), []).append(event.data)
    _count_votes(run, attempt)


def speculation_returned(run: Run, attempt: Attempt, event: SpeculationReturned) -> None:
    """The step returned, and so did some of the speculative steps after it."""
    run.close_call(attempt, event.call.number)
    run.late = run.late + event.spent
    first = event.steps[0]
    attempt.cost = attempt.cost + first.cost
    if attempt.away_since or attempt.outage is not None:
        outage.ended(run, attempt)
    speculation.take_outputs(run, attempt, event)
    if attempt.votes is None:
        attempt.payload = run.state.payload_of(first.answers[0][0])
        verification.judge(run, attempt)
        return
    attempt.samples = first.drawn
    attempt.votes = {digest(answer): [answer] * times for answer, times in first.answers}
    _count_votes(run, attempt)


def _count_votes(run: Run, attempt: Attempt) -> None:
    """First-to-ahead-by-k: take the winner, or request as many samples as it still lacks."""
    spec = attempt.spec
    votes = attempt.votes or {}
    winner, lead = leader({answer: len(samples) for answer, samples in votes.items()})
    if winner is not None and lead >= spec.ahead_by:
        run.abandon_calls(attempt)
        output = votes[winner][0]
        attempt.payload = Payload(winner, len(output), output)
        verification.judge(run, attempt)
        return
    run.discard_speculation(attempt)
    if attempt.calls:
        return
    if attempt.outage is not None:
        outage.wait(run, attempt)
        return
    wanted = min(spec.ahead_by - lead, spec.samples_max + attempt.unmade - attempt.samples)
    if wanted > 0:
        _draw(run, attempt, wanted)
        return
    why, traceback = attempt.spoilt
    message = f"{attempt.samples} samples, no output was {spec.ahead_by} ahead" + (f"; the last one to fail: {why}" if why else "")
    fail_attempt(run, attempt, FailureCause.NO_MAJORITY, message, False, traceback)


def raised(run: Run, attempt: Attempt, event: StepRaised) -> None:
    sample = run.close_call(attempt, event.call.number)
    if event.outage is not None and event.outage.is_harmless:
        _found_away(run, attempt, sample, event)
        return
    attempt.cost = attempt.cost + event.cost
    speculation.ran_alone(run, attempt)
    if attempt.votes is not None and not event.final:
        if event.cause is FailureCause.TIMED_OUT and run.policies.budget is not None:
            run.book_late(given_up=((attempt.step, attempt.number, sample),))
        if event.outage is not None:
            outage.note(run, attempt, event)
        attempt.spoilt = (event.message, event.traceback)
        _count_votes(run, attempt)  # a malformed sample is discarded, never repaired
        return
    if event.outage is not None:
        outage.shut(run, attempt, event.outage, outage.pause_s(run, attempt, event.outage.retry_after_s))
    fail_attempt(run, attempt, event.cause, event.message, event.final, event.traceback, event.outage, event.given)


def _found_away(run: Run, attempt: Attempt, sample: int, event: StepRaised) -> None:
    """A call of the step found a service unavailable, and may be repeated. It counts neither as a retry nor against the budget."""
    run.late = run.late + event.cost
    if run.policies.budget is not None:
        # A worker that speculates draws all samples itself, in one call, and has not reached the steps that follow.
        count = attempt.spec.ahead_by if attempt.votes is not None and attempt.samples == 1 else 1
        unmade = [(attempt.step, attempt.number, one) for one in range(sample, sample + count)]
        for one in attempt.speculation:
            unmade += [(one.step, 0, drawn) for drawn in range(run.plan.step(one.step).ahead_by or 1) if one.is_sent]
        run.book_late(unmade=tuple(unmade))
    speculation.ran_alone(run, attempt)
    attempt.unmade += 1
    outage.note(run, attempt, event)
    if attempt.votes is None:
        outage.wait(run, attempt)
    else:
        _count_votes(run, attempt)  # the other samples may be enough


def worker_lost(run: Run, attempt: Attempt, event: WorkerLost) -> None:
    sample = run.close_call(attempt, event.call.number)
    losses = attempt.losses[sample] = attempt.losses.get(sample, 0) + 1
    if losses > run.policies.worker_losses_max:
        message = f"{losses} workers were lost while they ran it"
        fail_attempt(run, attempt, FailureCause.WORKER_LOST, message, False)
        return
    if attempt.speculation:  # any of these steps may have broken the worker
        attempt.losses = dict.fromkeys(range(attempt.spec.samples_max or 1), losses)
        run.discard_speculation(attempt)
        if attempt.spec.ahead_by:
            _begin_vote(run, attempt)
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
    given: bytes = b"",
) -> None:
    """End an attempt that has no output. The step is tried again while it has retries."""
    if attempt.votes is not None and attempt.calls and run.policies.budget is not None:  # the cost of samples that still run is unknown
        run.book_late(given_up=tuple((attempt.step, attempt.number, sample) for sample in attempt.calls.values()))
    run.close(attempt, "error")
    if run.state.calls and away is None:
        _forget_calls(run, attempt, cause, given)
    step, lineage, number = attempt.step, attempt.lineage, attempt.number
    run.persist(AttemptFailed(step, lineage, number, cause.value, message, final, attempt.cost, run.now, traceback, away))
