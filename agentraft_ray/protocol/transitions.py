"""The rules of the protocol, in the order of a step: dispatch, the worker's answer, the verdict, the commit or the retry.

`TRANSITIONS`, after them, says which event in which phase leads to which rule. Time-outs and people's commands come last.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from agentraft_ray.errors import CORRECTION_HINTS, ErrorType
from agentraft_ray.identity import digest
from agentraft_ray.outages import Outage
from agentraft_ray.protocol import budget, calls, outage
from agentraft_ray.protocol.attempt import Attempt, Phase, leader
from agentraft_ray.protocol.messages import (
    AcquirePermit,
    CommandReceived,
    PermitDenied,
    PermitGranted,
    RunStep,
    StepAsked,
    StepCalled,
    StepRaised,
    StepReturned,
    VerdictReturned,
    Verify,
    WorkerLost,
)
from agentraft_ray.protocol.records import (
    HUMAN,
    AttemptFailed,
    AttemptRejected,
    Certificate,
    CommandTaken,
    ErrorInfo,
    OutputProposed,
    Payload,
    Remarks,
    RolledBack,
    StepCommitted,
    SuspectCleared,
    Wait,
    is_for_people,
    verdict_in,
)
from agentraft_ray.protocol.run import Run
from agentraft_ray.protocol.state import StepHistory
from agentraft_ray.taxonomy import APPROVAL_NEEDED, FREE, Advice, FailureCause, VerdictKind, VerificationResult, VerifierFault

__all__ = ["TRANSITIONS", "is_over_time", "open_attempt", "take_command", "time_out"]


_LAST_ERROR_CHARS_MAX = 2_000


# --- before a worker has it ------------------------------------------------------------------------------------------------------


def open_attempt(run: Run, step: int) -> None:
    """Open the next attempt of a ready step, in the phase that the state calls for."""
    state, spec = run.state, run.plan.step(step)
    history = state.history(step)
    attempt = run.attempts[step] = Attempt(step, spec, history.lineage, history.attempt, history.hint)
    attempt.cost = attempt.booked = state.booked.get(step, FREE)
    if step in state.accusations:
        recheck(run, attempt)
    elif state.exhausted(step):
        _fail_exhausted(run, step)
    elif step in state.proposed:
        resume(run, attempt, state.proposed[step])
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
        run.fail(step, "NonRetryableError", f"step {name!r} failed with an error that a retry cannot fix: {last}", attempts=history.made)
        return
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
    run.announce("step_start", attempt.step, attempt.number, attempt.hint or "")
    attempt.outage = None
    if attempt.spec.vote_margin:
        _begin_vote(run, attempt)
    else:
        _send(run, attempt, 0)


def _begin_vote(run: Run, attempt: Attempt) -> None:
    if attempt.votes is not None and attempt.away_since:  # samples from before the outage still count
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
    attempt.due = None if timeout_s is None or run.policies.host_times_steps else run.now + timeout_s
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


# --- while a worker has it -------------------------------------------------------------------------------------------------------


def asked(run: Run, attempt: Attempt, event: StepAsked) -> None:
    """The step has been stopped until people have answered. That is neither a failure nor a separate attempt."""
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
        _resume_step(run, attempt)
    elif run.policies.on_undecided == "fail" and (questions or is_for_people(attempt.children)):
        first = next(iter(questions.values())).text if questions else event.children[0].detail
        why = f"step {name!r} asks {first!r:.2000}; no one is asked, because of on_undecided='fail'"
        run.fail(attempt.step, "OutputUndecided", why, verifier="")
    else:
        calls.await_answers(run, attempt)


def _resume_step(run: Run, attempt: Attempt) -> None:
    attempt.children, attempt.children_due, attempt.is_woken = (), None, False
    attempt.waits_for = attempt.due = None
    ask_permit(run, attempt)


def answered(run: Run, attempt: Attempt) -> None:
    """Handle an answer or an expired question. The step resumes when its last question is answered."""
    if not run.state.questions.get(attempt.step):
        _wake(run, attempt)
    elif attempt.phase is Phase.ANSWER:
        calls.await_answers(run, attempt)


def _wake(run: Run, attempt: Attempt) -> None:
    """Resume a suspended step. A step that is still running resumes as soon as it is suspended."""
    if attempt.phase is Phase.ANSWER:
        _resume_step(run, attempt)
    elif attempt.phase is Phase.RUNNING:
        attempt.is_woken = True


# --- back from a worker ----------------------------------------------------------------------------------------------------------


def returned(run: Run, attempt: Attempt, event: StepReturned) -> None:
    sample = run.close_call(attempt, event.call.number)
    attempt.cost = attempt.cost + event.cost
    if attempt.away_since or attempt.outage is not None:
        outage.ended(run, attempt)
    if attempt.votes is None:
        attempt.payload = run.state.payload_of(event.data)
        judge(run, attempt)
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
        attempt.payload, attempt.sample = Payload(winner, len(output), output), attempt.first_samples[winner]
        judge(run, attempt)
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
    message = f"{attempt.samples} samples, no output was {spec.vote_margin} ahead" + (f"; the last one to fail: {why}" if why else "")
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
        outage.shut(run, attempt, event.outage, outage.pause_s(run, attempt, event.outage.retry_after_s))
    fail_attempt(run, attempt, event.cause, event.message, event.final, event.traceback, event.outage, event.causes)


def _found_away(run: Run, attempt: Attempt, sample: int, event: StepRaised) -> None:
    """A call of the step found a service unavailable, and may be repeated. It counts neither as a retry nor against the budget."""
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
    run.running_effects = {name: one for name, one in run.running_effects.items() if one.call != event.call.number}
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
    if attempt.votes is not None and attempt.calls and run.policies.budget is not None:  # the cost of samples that still run is unknown
        run.book_late(given_up=tuple((attempt.step, attempt.number, sample) for sample in attempt.calls.values()))
    run.close(attempt, "error")
    if away is None:
        calls.forget_after_failure(run, attempt, cause, message, causes)
    else:
        calls.forget_causes(run, attempt, causes)
    step, lineage, number = attempt.step, attempt.lineage, attempt.number
    run.persist(AttemptFailed(step, lineage, number, cause.value, message, final, attempt.cost, run.now, traceback, away))


# --- from an output to a commit, a rejection, or a person who decides -------------------------------------------------------------


_MEMORY = "memory"  # the verifier of what is rejected unseen
_DETAIL_CHARS_MAX = 500
# Runs that wait for the same verifier do not all come back in one moment.
_SPREAD_SHARE = 0.1
_SPREAD_S_MAX = 10.0


def judge(run: Run, attempt: Attempt) -> None:
    """Request a verdict. An output that was rejected before goes to a different verifier."""
    assert attempt.payload is not None
    before = run.state.rejected_before(attempt.step, attempt.payload.digest, attempt.sample)
    if before and (len(before) > 1 or before[0].certificate.verifier.startswith(HUMAN)):
        _settle_repeat(run, attempt)
        return
    attempt.opinion = before[0].certificate.verifier if before else ""
    run.announce("step_verifying", attempt.step, attempt.number)
    timeout_s = run.policies.verifier_timeout_s
    trace = run.state.trace_of(attempt.step, attempt.sample)
    attempt.phase, attempt.due, attempt.trace = Phase.JUDGING, run.now + timeout_s, trace.digest
    run.command(
        Verify(
            run.open_call(attempt),
            attempt.step,
            attempt.number,
            attempt.payload,
            -1,
            attempt.opinion,
            timeout_s,
            budget.allowance(run, attempt),
            trace.positions,
        )
    )


def judge_again(run: Run, attempt: Attempt) -> None:
    """Judge an output that no verifier could judge before, if the budget has something left for that."""
    short = budget.exceeded(run, starts=False)
    if short is not None:
        budget.fail(run, attempt.step, *short)
    else:
        judge(run, attempt)


def resume(run: Run, attempt: Attempt, proposal: OutputProposed) -> None:
    """Continue with an output that waited in the log: for a verdict, or for a person."""
    attempt.payload, attempt.certificate, attempt.sample = proposal.output, proposal.certificate, proposal.sample
    attempt.cost = attempt.booked = proposal.cost
    if proposal.certificate is None:
        judge_again(run, attempt)
    else:
        _await_approval(run, attempt)


def judged(run: Run, attempt: Attempt, event: VerdictReturned) -> None:
    run.close_call(attempt, event.call.number)
    result = event.result
    if result is None:  # no other mechanism for the repeated output
        _settle_repeat(run, attempt)
        return
    attempt.cost = attempt.cost + event.cost
    match result.kind:
        case VerdictKind.PASS | VerdictKind.REJECT | VerdictKind.ABSTAIN if _has_new_calls(run, attempt):
            judge_again(run, attempt)
        case VerdictKind.PASS:
            certificate = _certify_attempt(run, attempt, result)
            if attempt.spec.asks_a_person(certificate.approval):
                _propose(run, attempt, certificate)
            else:
                commit(run, attempt, certificate)
        case VerdictKind.REJECT if attempt.opinion:
            _settle_repeat(run, attempt, result)
        case VerdictKind.REJECT:
            reject(run, attempt, result)
        case VerdictKind.ABSTAIN:
            _propose(run, attempt, _certify_attempt(run, attempt, result))
        case _ if _is_unaffordable(run, attempt, result):
            pass
        case _:
            verifier_failed(run, attempt, result.reasoning, result.failure)


def _has_new_calls(run: Run, attempt: Attempt) -> bool:
    """Return True if the verifier saw an outdated trace, because an effect has finished since the step returned."""
    return attempt.trace != run.state.trace_of(attempt.step, attempt.sample).digest


def _is_unaffordable(run: Run, attempt: Attempt, result: VerificationResult) -> bool:
    """Whether the verdict would have cost more than the budget leaves. That ends the run."""
    limit = getattr(run.policies.budget, result.short_of, None) if result.short_of else None
    if limit is None:
        return False
    budget.fail(run, attempt.step, result.short_of, limit)
    return True


def _certify(run: Run, step: int, output: bytes, result: VerificationResult, remarks: bool = True, sample: int = 0) -> Certificate:
    """Bind a verdict to exactly what it is about: this output of the step's open (or committed) attempt.

    `remarks` = its reasons are in the certificate; the record of a rejection has its own field for them.
    """
    state = run.state
    history = state.history(step)
    parents, inputs, goal, policy = state.made_from(step)
    assert result.kind is not None
    return Certificate(
        state.run_id,
        step,
        history.lineage,
        history.attempt,
        inputs,
        parents,
        output,
        goal,
        policy,
        result.verifier,
        result.prompt,
        result.calibration,
        result.kind.value,
        result.error_type.value,
        result.confidence,
        result.cached,
        None if result.cost == FREE else result.cost,
        result.approval,
        Remarks(result.hint or "", result.reasoning, result.evidence)
        if remarks and (result.reasoning or result.hint or result.evidence)
        else None,
        state.trace_of(step, sample).digest,
        sample,
    )


def _certify_attempt(run: Run, attempt: Attempt, result: VerificationResult, remarks: bool = True) -> Certificate:
    assert attempt.payload is not None
    return _certify(run, attempt.step, attempt.payload.digest, result, remarks, attempt.sample)


def commit(run: Run, attempt: Attempt, certificate: Certificate) -> None:
    assert attempt.payload is not None
    run.close(attempt, "success")
    run.persist(StepCommitted(certificate, run.stored(attempt.payload), attempt.cost, run.now))


def reject(run: Run, attempt: Attempt, result: VerificationResult) -> None:
    assert attempt.payload is not None
    certificate = _certify_attempt(run, attempt, result, remarks=False)
    if run.policies.keep_rejected:
        run.keep(attempt.payload)
    blamed = _blamed(run, result)
    is_free = _is_free(run, attempt)
    run.close(attempt, "failure")
    run.persist(
        AttemptRejected(
            certificate,
            result.hint or "",
            result.reasoning,
            tuple(result.evidence),
            blamed,
            attempt.cost,
            run.now,
            result.is_fact,
            is_free,
        )
    )


def _is_free(run: Run, attempt: Attempt) -> bool:
    """Whether its rejection costs no retry: it has tried for all whether an open breaker may close. But there is a limit."""
    free_since = run.state.history(attempt.step).free_since or run.now
    return attempt.is_probe and run.now - free_since <= run.policies.outage_timeout_s


def _blamed(run: Run, result: VerificationResult) -> int:
    """The step that a verdict blames, -1 for none."""
    blamed = run.plan.index_of(result.blame) if result.blame is not None else None
    return -1 if blamed is None else blamed


def _settle_repeat(run: Run, attempt: Attempt, opinion: VerificationResult | None = None) -> None:
    """The step insists on an output that was rejected, and more retries cannot help: a person decides. Only a rejection that is a fact is
    final, and an earlier step that it blames is judged again first.

    `opinion` = the rejection by another mechanism than the first one, None if there is no other.
    """
    assert attempt.payload is not None
    before = run.state.rejected_before(attempt.step, attempt.payload.digest, attempt.sample)
    verdict = opinion or _repeated([one for one in before if one.certificate.verifier != _MEMORY][-1])
    is_fact = verdict.is_fact or any(one.is_fact for one in before)
    rejection = opinion or _from_memory(verdict, is_fact)
    if is_fact:
        reject(run, attempt, rejection)
        return
    suspect = run.state.suspect_of(attempt.step, _blamed(run, verdict), insists=True)
    if suspect is not None:
        reject(run, attempt, replace(rejection, blame=run.plan.name(suspect)))
    else:
        _propose(run, attempt, _certify_attempt(run, attempt, verdict))


def _repeated(record: AttemptRejected | RolledBack) -> VerificationResult:
    """The verdict in the log, for the same output again."""
    before, remarks = record.certificate, verdict_in(record).remarks or Remarks()
    return VerificationResult.fail(
        ErrorType(before.error_type),
        confidence=before.confidence,
        hint=remarks.hint,
        reasoning=remarks.reasoning,
        verifier=before.verifier,
        evidence=remarks.evidence,
        prompt=before.prompt,
        calibration=before.calibration,
        cached=True,
        is_fact=record.is_fact,
    )


def _from_memory(verdict: VerificationResult, is_fact: bool) -> VerificationResult:
    """The rejection of an output that was rejected before, with what was said about it then: it still holds."""
    before = verdict.hint or CORRECTION_HINTS.get(verdict.error_type, "")
    return VerificationResult.fail(
        verdict.error_type,
        hint=f"The same output was rejected before; return another one. {before}".rstrip(),
        reasoning=f"this very output was rejected before: {verdict.reasoning}".removesuffix(": "),
        verifier=_MEMORY,
        evidence=verdict.evidence,
        is_fact=is_fact,
    )


def verifier_failed(run: Run, attempt: Attempt, why: str, failure: VerifierFault | None = None) -> None:
    """Never a pass, never billed to the agent: ask again a few times, then keep the output and wait for a verifier.

    A verifier that names a time is asked again then, and not before; one that needs a person's help is not asked again at once.
    """
    attempt.faults += 1
    if run.policies.budget is not None:
        _keep_output(run, attempt)
    named_s = None if failure is None else failure.retry_after_s
    if named_s is None:
        delay_s = run.policies.verifier_retry_delay_s * 2.0 ** (attempt.faults - 1)
        is_worth_it = failure is None or failure.kind.advice in (Advice.AGAIN, Advice.WAIT)
    else:
        delay_s = named_s + run.jitter(attempt) * min(_SPREAD_SHARE * named_s, _SPREAD_S_MAX)
        is_worth_it = named_s <= run.policies.verifier_hold_s
    if is_worth_it and attempt.faults < run.policies.max_verifier_faults:
        attempt.phase, attempt.due = Phase.FAULTED, run.now + delay_s
        return
    run.release(attempt, "released")
    attempt.parked = True
    attempt.phase = Phase.BLOCKED
    attempt.due = outage.judge_again_at(run, attempt, failure) if named_s is None else run.now + delay_s
    attempt.waits_for = _wait_for_verifier(run, attempt, why, failure)
    _keep_output(run, attempt)


def _wait_for_verifier(run: Run, attempt: Attempt, why: str, failure: VerifierFault | None) -> Wait:
    """What a run waits for whose verifier has failed. While it waits for the same kind of fault, the text stays the same, whatever times
    and counts the next faults have: else each would park the run again."""
    name = run.plan.name(attempt.step)
    if failure is None:
        return Wait("verifier", f"{name}: {why}"[:_DETAIL_CHARS_MAX])
    fault = f"{name}: {failure.source} {failure.kind.value}"[:_DETAIL_CHARS_MAX]
    known = next((wait for wait in run.state.parked or () if wait.kind == "verifier" and wait.detail.startswith(fault)), None)
    return known or Wait("verifier", (f"{fault}: {failure.message}" if failure.message else fault)[:_DETAIL_CHARS_MAX])


def _keep_output(run: Run, attempt: Attempt) -> None:
    """Put an output that waits for its verdict into the log, with all that it has cost so far."""
    if attempt.payload is None or attempt.step in run.state.accusations:
        return
    cost, booked = attempt.cost, attempt.booked
    # Time alone is booked with the verdict, or a run that asks again and again would fill its log; but a budget may count it.
    is_more = (cost.tokens, cost.usd) != (booked.tokens, booked.usd) or (run.policies.budget is not None and cost != booked)
    if attempt.step not in run.state.proposed or is_more:
        run.persist(_proposal(run, attempt, None))


def _proposal(run: Run, attempt: Attempt, certificate: Certificate | None) -> OutputProposed:
    assert attempt.payload is not None
    inputs = run.state.inputs_digest(attempt.step)
    output = run.stored(attempt.payload)
    attempt.booked = attempt.cost
    return OutputProposed(attempt.step, attempt.lineage, attempt.number, inputs, output, certificate, attempt.cost, run.now, attempt.sample)


def _propose(run: Run, attempt: Attempt, certificate: Certificate) -> None:
    """A person decides: about a passing output that needs approval, or one about which verifiers cannot."""
    run.release(attempt, "success" if certificate.passed else "released")  # that it was rejected has been counted
    attempt.certificate = certificate
    run.persist(_proposal(run, attempt, certificate))
    if certificate.passed or run.policies.on_undecided == "ask":
        _await_approval(run, attempt)
    else:
        name, verifier = run.plan.name(attempt.step), certificate.verifier
        why = f"{_doubt(certificate)}; no one was asked, because of on_undecided='fail'. Approve the output, or retry the run"
        run.fail(attempt.step, "OutputUndecided", f"step {name!r}: {why}", verifier=verifier)


def _await_approval(run: Run, attempt: Attempt) -> None:
    assert attempt.certificate is not None
    attempt.phase, attempt.due = Phase.APPROVAL, None
    approval = attempt.certificate.approval
    why = _doubt(attempt.certificate) if not attempt.certificate.passed else "" if approval == APPROVAL_NEEDED else approval
    attempt.waits_for = Wait("approval", run.plan.name(attempt.step) + (f" ({why})" if why else ""))


def _doubt(certificate: Certificate) -> str:
    """That the verifier could not decide, or rejects what the step insists on, and what it said about that."""
    remarks = certificate.remarks or Remarks()
    if certificate.kind == "reject":  # its hint was for the step
        what, said = f"{certificate.verifier} rejects it, the step insists on it", remarks.reasoning
    else:
        what, said = "the verifier abstained", "; ".join(filter(None, [remarks.reasoning, remarks.hint]))
    return ": ".join(filter(None, [what, said]))[:_DETAIL_CHARS_MAX]


def recheck(run: Run, attempt: Attempt) -> None:
    """Blame is a suspicion: before anything is removed, the suspect's committed output is judged again."""
    suspect, position = run.state.accusations[attempt.step]
    timeout_s = run.policies.verifier_timeout_s
    attempt.phase, attempt.due = Phase.RECHECK, run.now + timeout_s
    number, trace = run.state.history(suspect).attempt, run.state.trace_of(suspect).positions
    run.command(Verify(run.open_call(attempt), suspect, number, None, position, "", timeout_s, budget.allowance(run, attempt), trace))


def rechecked(run: Run, attempt: Attempt, event: VerdictReturned) -> None:
    run.close_call(attempt, event.call.number)
    result = event.result
    if result is None or result.kind is VerdictKind.FAULT:
        run.late = run.late + event.cost
        if result is None:
            verifier_failed(run, attempt, "no verdict about the suspect")
        elif not _is_unaffordable(run, attempt, result):
            verifier_failed(run, attempt, result.reasoning, result.failure)
        return
    suspect, position = run.state.accusations[attempt.step]
    certificate = _certify(run, suspect, run.state.output_digest(suspect), result)
    run.close(attempt, "released")
    if result.kind is not VerdictKind.REJECT:
        run.persist(SuspectCleared(suspect, position, attempt.step, certificate, event.cost, run.now))
        return
    removed = run.state.dependents(suspect)
    removed_steps = {step for step, _ in removed}
    for other in list(run.attempts.values()):
        if any(ancestor in removed_steps for ancestor in run.plan.parents(other.step)):
            run.abandon(other)
    run.persist(RolledBack(suspect, attempt.step, removed, certificate, result.hint or "", event.cost, run.now))


# --- the table ----------------------------------------------------------------------------------------------------------------------

TRANSITIONS: dict[tuple[Phase, type], Callable[[Run, Attempt, Any], None]] = {
    (Phase.PERMIT, PermitGranted): permit_granted,
    (Phase.PERMIT, PermitDenied): permit_denied,
    (Phase.PROBE, PermitGranted): probe_granted,
    (Phase.PROBE, PermitDenied): probe_denied,
    (Phase.RUNNING, StepReturned): returned,
    (Phase.RUNNING, StepRaised): raised,
    (Phase.RUNNING, StepCalled): calls.called,
    (Phase.RUNNING, StepAsked): asked,
    (Phase.RUNNING, WorkerLost): worker_lost,
    (Phase.JUDGING, VerdictReturned): judged,
    (Phase.RECHECK, VerdictReturned): rechecked,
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
            ask_permit(run, attempt)
        case Phase.AWAY:
            try_service(run, attempt)
        case Phase.ANSWER:
            _answer_for_people(run, attempt)
        case Phase.FAULTED | Phase.BLOCKED:
            if attempt.step in run.state.accusations:
                recheck(run, attempt)
            else:
                judge_again(run, attempt)
        case Phase.RUNNING:
            message = f"it did not return within {attempt.spec.timeout_s} s"
            fail_attempt(run, attempt, FailureCause.TIMED_OUT, message, False)
        case Phase.JUDGING | Phase.RECHECK:
            run.abandon_calls(attempt)
            verifier_failed(run, attempt, f"no verdict within {run.policies.verifier_timeout_s} s")
        case _:
            pass


# --- people's commands -----------------------------------------------------------------------------------------------------------


def take_command(run: Run, command: CommandReceived) -> None:
    """Approve, deny, answer, wake or cancel. A command that does not apply is taken without effect, so that it leaves the inbox."""
    run.taken(command.id)
    attempt = run.attempts.get(command.step)
    if command.id in run.state.commands:
        _take(run, command, False)
    elif command.kind == "cancel":
        _take(run, command, True)
        run.finish("cancelled", ErrorInfo("RunCancelled", f"cancelled by {command.by or 'command'}"))
    elif command.kind == "answer":
        _take_answer(run, attempt, command)
    elif command.kind == "wake":
        _take_wake(run, command)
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
        answered(run, attempt)


def _take_wake(run: Run, command: CommandReceived) -> None:
    """Resume the steps that may be waiting for a child run that has received a command."""
    attempts = [one for one in run.attempts.values() if one.children or one.phase is Phase.RUNNING]
    _take(run, command, bool(attempts))
    for attempt in attempts:
        if attempt.step in run.attempts:  # resuming an earlier one may have exhausted the budget
            _wake(run, attempt)


def _answer_for_people(run: Run, attempt: Attempt) -> None:
    """A question has timed out, or a child run is due to continue."""
    late = [(name, one) for name, one in run.state.questions.get(attempt.step, {}).items() if one.until and one.until <= run.now]
    for name, question in late:
        command = CommandReceived(f"late-{name.hex()}", "answer", attempt.step, attempt.lineage, name, "", question.default)
        _take(run, command, True)
    if late:
        answered(run, attempt)
    else:
        _resume_step(run, attempt)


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
        commit(run, attempt, attempt.certificate)
        return
    hint = command.note or "A person refused this output."
    why = f"{command.by or 'a person'} refused it{_because(command)}"
    by = HUMAN + command.by
    reject(run, attempt, VerificationResult.fail(ErrorType.GOAL_DRIFT, hint=hint, reasoning=why, verifier=by, is_fact=True))


def _because(command: CommandReceived) -> str:
    return f": {command.note}" if command.note else ""
