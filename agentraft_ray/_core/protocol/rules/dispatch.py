"""Rules for running a ready step: breaker permits, dispatch to workers, votes and failures."""

from msgspec.structs import replace

from agentraft_ray._core.protocol.data.messages import (
    AcquirePermit,
    ComputeKeys,
    CountFields,
    CountReturned,
    KeysReturned,
    PermitDenied,
    PermitGranted,
    RunStep,
    StepAsked,
    StepRaised,
    StepReturned,
    WorkerLost,
)
from agentraft_ray._core.protocol.data.records import AttemptFailed, FieldsCounted, SampleRecorded
from agentraft_ray._core.protocol.data.values import HUMAN, Payload
from agentraft_ray._core.protocol.data.waits import Wait, waits_only_for_humans
from agentraft_ray._core.protocol.rules import blame, budget, calls, outage, send_back, verification
from agentraft_ray._core.protocol.rules.attempt import Attempt, Phase
from agentraft_ray._core.protocol.rules.run import Run
from agentraft_ray._core.protocol.state.blame_targets import resolve_blame
from agentraft_ray._core.protocol.state.blames import awaits_recheck
from agentraft_ray._core.protocol.state.hints import hint_for
from agentraft_ray._core.protocol.state.history import StepHistory
from agentraft_ray._core.protocol.state.journal import WHOLE_STEP
from agentraft_ray._core.protocol.state.votes import (
    Poll,
    count_stage,
    describe_unusable,
    missing_votes,
    needs_field_count,
)
from agentraft_ray._util.identity import is_experiment_run
from agentraft_ray._util.outages import Outage
from agentraft_ray.taxonomy import FREE, FailureCause, VerificationResult

_MAX_LAST_ERROR_CHARS = 2_000
_MAX_PROBE_DELAY_S = 0.5
_HALF_DELAY_ATTEMPTS = 20
_FINAL_ERRORS = {
    FailureCause.NON_RETRYABLE.value: "NonRetryableError",
    FailureCause.FILE_UNAVAILABLE.value: "FileUnavailable",
    FailureCause.REJECTED_BY_EVALUATION.value: "NonRetryableError",
}


# --- before dispatch ---


def open_attempt(run: Run, step: int) -> None:
    """Open the next attempt of a ready step, and choose its first phase from the run's state."""
    state = run.state
    attempt = run.open(step)
    if send_back.must_wait(state, step):
        attempt.phase = Phase.BLAME
    elif state.step_progress(step).blame:
        blame.resolve(run, attempt)
    elif state.is_stopped(step):
        blame.hold(run, attempt)
    elif state.step_progress(step).unfilled:
        attempt.phase = Phase.GATE
        why = "the step has failed, and needs a human's value"
        if state.history(step).has_abstained:
            why = f"the step needs a human's value: {state.history(step).message}"
        attempt.waits_for = Wait(
            "approval", run.plan.name(step), why, cause="rejected", culprit=state.culprit(step)
        )
    # A recalled output waits for a verdict or a human, which needs no retry.
    elif state.is_exhausted(step) and not state.step_progress(step).is_recalled:
        _fail_exhausted(run, step)
    elif proposal := state.step_progress(step).proposal:
        verification.resume(run, attempt, proposal)
    elif state.needs_start_approval(step):
        attempt.phase = Phase.GATE
        attempt.waits_for = Wait("approval", run.plan.name(step), is_start=True)
    elif state.step_progress(step).questions:
        calls.await_answers(run, attempt)
    elif not _start_backoff(run, attempt, state.history(step)):
        request_permit(run, attempt)


def _fail_exhausted(run: Run, step: int) -> None:
    history = run.state.history(step)
    name = run.plan.name(step)
    last = ": ".join(filter(None, [history.error_type, history.message]))[:_MAX_LAST_ERROR_CHARS]
    if history.cause in _FINAL_ERRORS:
        run.fail(
            step,
            _FINAL_ERRORS[history.cause],
            f"step {name!r} failed with an error that a retry cannot fix: {last}",
            attempts=history.attempts_ended,
        )
        return
    attempts = (
        "its only attempt"
        if history.attempts_ended == 1
        else f"{history.attempts_ended} attempts, the last"
    )
    message = f"step {name!r} failed {attempts} with {last}"
    if history.cause == FailureCause.CHILD_EXHAUSTED.value:
        message = f"step {name!r}: {last}"
    elif not history.cause and run.state.has_unhinted_children(step):
        message += " (No child run received this feedback. Pass hint=ctx.hint to ctx.run.)"
    is_reviewed = not history.cause and history.rejected_by.startswith(HUMAN)
    review = {"rejection": history.message[:_MAX_LAST_ERROR_CHARS]} if is_reviewed else {}
    run.fail(
        step,
        "MaxRetriesExceeded",
        message,
        attempts=history.attempts_ended,
        error_type=history.error_type or None,
        culprit=history.culprit,
        **review,
    )


def _start_backoff(run: Run, attempt: Attempt, history: StepHistory) -> bool:
    """Start the backoff delay of a retry. Return False if no delay remains."""
    tries = history.rejections + history.errors
    if not tries or history.has_abstained:
        return False
    if history.outage is not None and outage.spread_retry(run, attempt, history, history.outage):
        return True
    # The exponent is capped, because the power would overflow after many tries.
    delay = min(run.policies.max_delay_s, run.policies.base_delay_s * 2.0 ** min(tries - 1, 62))
    failed_at = min(history.failed_at, run.now)  # A previous owner's clock may have been ahead.
    due = failed_at + delay * (0.5 + 0.5 * run.jitter(attempt)) if delay else 0.0
    if due <= run.now:
        return False
    attempt.phase = Phase.BACKOFF
    attempt.due = due
    return True


def request_permit(run: Run, attempt: Attempt) -> None:
    """Request a permit from the step's breaker, or dispatch immediately if there is no breaker."""
    if awaits_recheck(run.state, attempt.step):
        run.release_probe(attempt, "released")
        attempt.phase = Phase.BLAME
        attempt.due = None
        attempt.waits_for = None
        return
    if not run.policies.breaker:
        _dispatch(run, attempt)
        return
    attempt.phase = Phase.PERMIT
    name = run.attempt_id(attempt.step, attempt.rollback_count, attempt.number)
    history = run.state.history(attempt.step)
    has_failed = bool(history.rejections or history.errors or history.free_since)
    is_retry = has_failed and not history.has_abstained
    scope = run.state.breaker_scope(attempt.step)
    if is_experiment_run(run_id := run.state.run_id):  # A bad version must not stop real runs.
        scope = f"{run_id.partition('.')[0]}/{scope}"
    run.command(AcquirePermit(run.open_call(attempt), scope, name, is_retry))


def on_permit_granted(run: Run, attempt: Attempt, event: PermitGranted) -> None:
    run.close_call(attempt, event.call.number)
    attempt.permit = event.permit
    attempt.is_probe = event.is_probe
    _dispatch(run, attempt)


def on_permit_denied(run: Run, attempt: Attempt, event: PermitDenied) -> None:
    run.close_call(attempt, event.call.number)
    if run.policies.on_breaker_open == "fail":
        name = run.plan.name(attempt.step)
        message = f"step {name!r}: the breaker {event.scope!r} is open. Retry after its cooldown."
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
    # The first request after a cooldown becomes the probe. New runs therefore come first, and each
    # failed probe moves its run behind the others.
    delay_s = _MAX_PROBE_DELAY_S * attempt.number / (attempt.number + _HALF_DELAY_ATTEMPTS)
    attempt.phase = Phase.BREAKER
    attempt.due = event.retry_at + delay_s
    attempt.waits_for = Wait("breaker", message=event.scope)


def probe_service(run: Run, attempt: Attempt) -> None:
    """Request a permit to test whether an unavailable service has recovered.

    Only one run at a time gets this permit.
    """
    assert attempt.outage is not None
    if not run.policies.breaker:
        request_permit(run, attempt)
        return
    attempt.phase = Phase.PROBE
    name = run.attempt_id(attempt.step, attempt.rollback_count, attempt.number)
    run.command(
        AcquirePermit(run.open_call(attempt), outage.scope(run, attempt.step, attempt.outage), name)
    )


def on_probe_granted(run: Run, attempt: Attempt, event: PermitGranted) -> None:
    run.close_call(attempt, event.call.number)
    attempt.probe = event.permit
    if attempt.outage is not None and attempt.outage.is_paused_effect:
        attempt.probed_effect = attempt.outage.endpoint
    request_permit(run, attempt)


def on_probe_denied(run: Run, attempt: Attempt, event: PermitDenied) -> None:
    run.close_call(attempt, event.call.number)
    if event.is_tried:  # Another run is probing the service, which may take as long as its step.
        attempt.phase = Phase.OUTAGE
        attempt.due = event.retry_at
    else:
        outage.wait_until(run, attempt, event.retry_at)


# --- dispatch ---


def _dispatch(run: Run, attempt: Attempt) -> None:
    """Send the step to a worker: once, or several times if its output is chosen by a vote."""
    hint = hint_for(run.state, attempt.step)
    run.announce("step_start", attempt.step, attempt.number, hint.text or "")
    attempt.outage = None
    if attempt.spec.votes:
        _count_votes(run, attempt)
    else:
        _send(run, attempt, 0)


def _send(run: Run, attempt: Attempt, sample: int) -> None:
    exceeded_limit = budget.reserve(
        run, attempt.step, attempt.rollback_count, attempt.number, sample
    )
    if exceeded_limit is not None:
        budget.fail(run, attempt.step, *exceeded_limit)
        return
    timeout_s = attempt.spec.timeout_s
    attempt.due = (
        None if timeout_s is None or run.policies.host_times_steps else run.now + timeout_s
    )
    attempt.phase = Phase.RUNNING
    state = run.state
    step = attempt.step
    voter = state.stage(step).voters[sample] if attempt.spec.voters else None
    hint = hint_for(state, step, voter)
    replay = calls.build_replay(run, attempt)
    if hint.feedback:
        replay = replace(replay, feedback=hint.feedback)
    if state.is_new_voter(step, voter) and not state.history(step).rejected_by.startswith(HUMAN):
        replay = replace(replay, rejection=None)
    run.command(
        RunStep(
            run.open_call(attempt, sample),
            attempt.step,
            attempt.rollback_count,
            attempt.number,
            sample,
            hint.text,
            timeout_s,
            attempt.losses.get(sample, 0) > 1,
            run.state.keys_of,
            replay,
            voter or "",
        )
    )


# --- while the step runs ---


def on_step_asked(run: Run, attempt: Attempt, event: StepAsked) -> None:
    """Handle a step that was suspended to wait for answers or child runs.

    A suspension is neither a failure nor a separate attempt.
    """
    sample = run.close_call(attempt, event.call.number)
    # A suspension has no record of its own that could include the cost.
    run.late = run.late + event.cost
    # The other samples of a vote would ask the same question about an omitted effect.
    others = tuple((attempt.step, attempt.number, other) for other in attempt.calls.values())
    run.abandon_calls(attempt)
    if run.policies.budget is not None:
        run.record_late_costs(given_up=others, unmade=((attempt.step, attempt.number, sample),))
    run.release(attempt, "released")
    run.release_probe(attempt, "released")
    name = run.plan.name(attempt.step)
    questions = run.state.step_progress(attempt.step).questions
    attempt.children = tuple(replace(child, step=name) for child in event.children)
    attempt.children_due = event.children_due
    if attempt.is_woken or not (questions or attempt.children):  # The wait has already ended.
        resume_step(run, attempt)
    elif run.policies.on_undecided == "fail" and (
        questions or waits_only_for_humans(attempt.children)
    ):
        first = next(iter(questions.values())).text if questions else event.children[0].detail
        why = (
            f"step {name!r} asks {first!r:.2000}, but on_undecided='fail' does not allow waiting "
            "for a human"
        )
        run.fail(attempt.step, "OutputUndecided", why, verifier="")
    else:
        calls.await_answers(run, attempt)


def resume_step(run: Run, attempt: Attempt) -> None:
    attempt.children = ()
    attempt.children_due = None
    attempt.is_woken = False
    attempt.waits_for = attempt.due = None
    request_permit(run, attempt)


def on_question_answered(run: Run, attempt: Attempt) -> None:
    """Handle an answered or expired question, and resume the step if no question is open."""
    if attempt.phase is Phase.BLAME:
        run.reopen_steps_awaiting_blame()
    elif not run.state.step_progress(attempt.step).questions:
        wake(run, attempt)
    elif attempt.phase is Phase.ANSWER:
        calls.await_answers(run, attempt)


def wake(run: Run, attempt: Attempt) -> None:
    """Resume a suspended step. If the step is still running, resume it once it is suspended."""
    if attempt.phase is Phase.ANSWER:
        resume_step(run, attempt)
    elif attempt.phase is Phase.RUNNING:
        attempt.is_woken = True


# --- replies from workers ---


def on_step_returned(run: Run, attempt: Attempt, event: StepReturned) -> None:
    sample = run.close_call(attempt, event.call.number)
    attempt.cost = attempt.cost + event.cost
    if attempt.outage_since or attempt.outage is not None:
        outage.end_outage(run, attempt)
    payload = run.state.create_payload(event.data)
    if attempt.spec.votes:
        _record_sample(run, attempt, sample, event, run.store_payload(payload))
    else:
        attempt.payload = payload
        verification.verify(run, attempt)


def _record_sample(
    run: Run,
    attempt: Attempt,
    sample: int,
    event: StepReturned | StepRaised,
    output: Payload | None = None,
) -> None:
    voter = run.state.stage(attempt.step).voters[sample]
    record = SampleRecorded(
        attempt.step,
        attempt.rollback_count,
        attempt.number,
        sample,
        voter,
        output,
        None,
        attempt.book(sample, event.cost),
        run.now,
        source=run.source(attempt.step),
        is_redrawn=run.state.has_discarded or attempt.step in run.state.impact.repeated,
        prediction=event.prediction,
    )
    if isinstance(event, StepRaised):
        record = replace(record, error=event.message, traceback=event.traceback)
    elif output is not None and event.key is not None:
        record = replace(record, key=event.key or output.digest, has_fields=event.has_fields)
    run.persist(record)
    _count_votes(run, attempt)


def _count_votes(run: Run, attempt: Attempt) -> None:
    """Verify the winner of the attempt's stage, draw more samples, or end a lost stage."""
    stage = run.state.stage(attempt.step)
    poll = run.state.poll(attempt.step)
    drawn = poll.drawn_samples(attempt.number, stage)
    is_last = run.state.is_last_attempt(attempt.step)
    if needs_field_count(drawn):
        if not attempt.calls:  # The outcome must not depend on the order in which samples finish.
            attempt.phase = Phase.COUNTING
            attempt.due = None
            run.command(CountFields(run.open_call(attempt), attempt.step, stage, drawn))
        return
    winner, wanted = count_stage([record.key for record in drawn], len(stage.voters), stage.margin)
    if winner is not None:
        run.abandon_calls(attempt)
        attempt.payload = drawn[winner].output
        attempt.sample = drawn[winner].sample
        verification.verify(run, attempt)
        return
    # A reviewer needs candidates, so the last stage awaits its samples and draws a usable one.
    if attempt.calls and (wanted or is_last):
        return
    if is_last and not any(record.key for record in poll.samples):
        wanted = max(wanted, 1)
    _draw_or_end_stage(run, attempt, poll, wanted)


def on_count_returned(run: Run, attempt: Attempt, event: CountReturned) -> None:
    """Verify a merged output, draw more samples, or end a stage that has left disputes."""
    run.close_call(attempt, event.call.number)
    count = event.count
    stage = run.state.stage(attempt.step)
    poll = run.state.poll(attempt.step)
    output = None if count.data is None else run.store_payload(run.state.create_payload(count.data))
    if not count.wanted:
        run.persist(
            FieldsCounted(
                attempt.step,
                attempt.rollback_count,
                attempt.number,
                output,
                count.key,
                count.fields,
                count.disputes,
                count.texts,
                count.problem,
                run.now,
            )
        )
    if count.key is None:
        _draw_or_end_stage(run, attempt, poll, count.wanted)
    else:
        attempt.payload = output
        attempt.sample = poll.drawn_samples(attempt.number, stage)[count.closest].sample
        verification.verify(run, attempt)


def _draw_or_end_stage(run: Run, attempt: Attempt, poll: Poll, wanted: int) -> None:
    stage = run.state.stage(attempt.step)
    drawn = poll.drawn_samples(attempt.number, stage)
    numbers = sorted({*range(len(stage.voters))} - {record.sample for record in drawn})[:wanted]
    if attempt.step in run.state.kept_samples and _reuse_samples(run, attempt, numbers):
        return
    if numbers and attempt.outage is not None:
        outage.wait(run, attempt)
    elif numbers:
        for number in numbers:
            if attempt.step in run.attempts:  # The budget may have run out.
                _send(run, attempt, number)
    elif run.state.is_last_attempt(attempt.step) and poll.outputs:
        verification.request_pick(run, attempt, poll)
    elif any(record.has_abstained for record in drawn):
        fail_attempt(run, attempt, FailureCause.ABSTAINED, describe_unusable(drawn)[0], False)
    else:
        failed = next((record for record in reversed(drawn) if record.error), None)
        reasons = describe_unusable(drawn)
        if any(record.key for record in drawn):
            reasons.insert(0, f"no lead of {stage.margin} votes after {len(drawn)} samples")
        fail_attempt(
            run,
            attempt,
            FailureCause.NO_MAJORITY,
            "; ".join(reasons),
            False,
            failed.traceback if failed else "",
            culprit=missing_votes(drawn),
        )


def _reuse_samples(run: Run, attempt: Attempt, numbers: list[int]) -> bool:
    """Request the keys of the valid stored samples among `numbers`. Return False if there are none.

    The retry that a reviewer has requested draws new samples, which receive the hint.
    """
    state = run.state
    step = attempt.step
    stage = state.stage(step).number
    current = (state.context_digest(step), run.source(step))
    attempt.reused = tuple(
        (number, kept)
        for number in numbers
        if (kept := state.kept_samples[step].get(attempt.spec.sample_key(stage, number)))
        and (kept.inputs, kept.source) == current
    )
    if not attempt.reused or step in state.decisions.hinted:
        return False
    attempt.phase = Phase.REUSING
    attempt.due = None
    outputs = tuple(kept.output for _, kept in attempt.reused)
    run.command(ComputeKeys(run.open_call(attempt), step, outputs))
    return True


def on_keys_returned(run: Run, attempt: Attempt, event: KeysReturned) -> None:
    """Let stored samples vote with their current keys."""
    run.close_call(attempt, event.call.number)
    for number, kept in attempt.reused:
        found = event.keys[kept.output.digest]
        run.persist(
            SampleRecorded(
                attempt.step,
                attempt.rollback_count,
                attempt.number,
                number,
                kept.seat[0],
                run.store_payload(kept.output),
                found.key,
                FREE,
                run.now,
                has_fields=found.has_fields,
                source=kept.source,
                reused_calls=kept.calls,
                is_redrawn=kept.is_redrawn,
            )
        )
    _count_votes(run, attempt)


def _has_other_voters(run: Run, attempt: Attempt, sample: int) -> bool:
    """Return True if another voter has answered in a sample's stage, or may still answer."""
    stage = run.state.stage(attempt.step)
    drawn = run.state.poll(attempt.step).drawn_samples(attempt.number, stage)
    failed = {record.sample for record in drawn if record.output is None}
    voters = {voter for number, voter in enumerate(stage.voters) if number not in failed}
    if not run.state.is_last_attempt(attempt.step):
        voters.update(*attempt.spec.voters[stage.number + 1 :])
    return bool(voters - {stage.voters[sample]})


def _is_unusable_sample(run: Run, attempt: Attempt, sample: int, event: StepRaised) -> bool:
    if not attempt.spec.votes or event.outage is not None:
        return False
    if event.final:
        return event.is_model_limit and _has_other_voters(run, attempt, sample)
    if event.rejected is not None and event.rejected[1].blame is not None:
        return False
    # A single voter's unusable reply is an ordinary rejection, whose hint a retry can use.
    is_alone = len(run.state.stage(attempt.step).voters) == 1
    return event.rejected is None or not is_alone or run.state.is_last_attempt(attempt.step)


def on_step_raised(run: Run, attempt: Attempt, event: StepRaised) -> None:
    sample = run.close_call(attempt, event.call.number)
    may_act = attempt.spec.may_act(run.state.history(attempt.step).rejections)
    if event.outage is not None and (event.outage.is_harmless or not may_act):
        _on_harmless_outage(run, attempt, sample, event)
        return
    attempt.cost = attempt.cost + event.cost
    if _is_unusable_sample(run, attempt, sample, event):
        if event.cause is FailureCause.TIMED_OUT and run.policies.budget is not None:
            run.record_late_costs(given_up=((attempt.step, attempt.number, sample),))
        _record_sample(run, attempt, sample, event)
        return
    if event.rejected is not None:
        if attempt.outage_since:
            outage.end_outage(run, attempt)
        attempt.payload = run.state.create_payload(event.rejected[0])
        # The next voter must not replay this voter's calls.
        causes = () if attempt.spec.voters else event.causes
        _reject_own_output(run, attempt, event.rejected[1], causes)
        return
    if event.outage is not None:
        outage.open_breaker(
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
        event.culprit,
    )


def _reject_own_output(
    run: Run, attempt: Attempt, verdict: VerificationResult, causes: tuple[bytes, ...]
) -> None:
    """Handle a step that has raised a rejection. Without an output, unusable blame fails it."""
    target = resolve_blame(run.state, attempt.step, verdict)
    if target.problem or target.obstacle:
        note = f"the output of {verdict.blame!r} {target.obstacle}"
        why = target.problem or f"{verdict.reasoning} ({note})"
        fail_attempt(run, attempt, FailureCause.NON_RETRYABLE, why, True)
    else:
        verification.reject(run, attempt, verdict, causes)


def _on_harmless_outage(run: Run, attempt: Attempt, sample: int, event: StepRaised) -> None:
    """Handle a repeatable call that failed because a service was unavailable.

    The failure uses no retry. It counts in the budget only if the request may have been processed.
    """
    run.late = run.late + event.cost
    calls.forget_causes(run, attempt, event.causes)
    if run.policies.budget is not None and event.outage is not None:
        execution = ((attempt.step, attempt.number, sample),)
        if event.outage.is_harmless:
            run.record_late_costs(unmade=execution)
        else:
            run.record_late_costs(given_up=execution)
    outage.note(run, attempt, event)
    if event.outage is not None and event.outage.is_paused_effect:
        # The step has not tried the effect, so it must not extend the pause.
        attempt.outage_since = attempt.outage_since or run.now
        run.release(attempt, "released")
        run.release_probe(attempt, "released")
        probe_service(run, attempt)
    elif not attempt.spec.votes:
        outage.wait(run, attempt)
    else:
        _count_votes(run, attempt)  # The remaining samples may still decide the vote.


def on_worker_lost(run: Run, attempt: Attempt, event: WorkerLost) -> None:
    sample = run.close_call(attempt, event.call.number)
    run.lost += run.in_flight.get(event.call.number, FREE)
    # A lost worker cannot report the end of its effects, so the run does not wait for them.
    run.running_effects = {
        name: effect
        for name, effect in run.running_effects.items()
        if effect.call != event.call.number
    }
    losses = attempt.losses[sample] = attempt.losses.get(sample, 0) + 1
    if losses > run.policies.max_worker_losses:
        message = f"{losses} workers were lost while running the step"
        fail_attempt(run, attempt, FailureCause.WORKER_LOST, message, False)
        return
    _send(run, attempt, sample)


def _is_disagreement(run: Run, attempt: Attempt, cause: FailureCause) -> bool:
    """Return True if a vote was lost although the step works, or may work in its next stage."""
    if cause is FailureCause.ABSTAINED:
        return True
    return cause is FailureCause.NO_MAJORITY and not run.state.is_last_attempt(attempt.step)


def fail_attempt(
    run: Run,
    attempt: Attempt,
    cause: FailureCause,
    message: str,
    final: bool,
    traceback: str = "",
    service_outage: Outage | None = None,
    causes: tuple[bytes, ...] = (),
    culprit: str = "",
) -> None:
    """Record an attempt that produced no output. The step is retried if it has retries left."""
    journal = run.state.step_progress(attempt.step).journal
    has_model_failed = journal is not None and not journal.failed_model_calls.isdisjoint(causes)
    is_permanent = cause is FailureCause.NON_RETRYABLE and has_model_failed
    if is_permanent and calls.find_draft(run.state, attempt.step):
        # The quoted draft may have made the prompt too long, so the retry omits it.
        final = False
        causes = (*causes, WHOLE_STEP)
    # The cost of samples that still run is unknown.
    if attempt.spec.votes and attempt.calls and run.policies.budget is not None:
        run.record_late_costs(
            given_up=tuple(
                (attempt.step, attempt.number, sample) for sample in attempt.calls.values()
            )
        )
    run.close(attempt, "released" if _is_disagreement(run, attempt, cause) else "error")
    # `forget_after_failure` reads the previous failure, so it must precede the new record.
    if service_outage is None:
        calls.forget_after_failure(run, attempt, cause, message, causes)
    else:
        calls.forget_causes(run, attempt, causes)
    step = attempt.step
    rollback_count = attempt.rollback_count
    number = attempt.number
    run.persist(
        AttemptFailed(
            step,
            rollback_count,
            number,
            cause.value,
            message,
            final,
            attempt.cost,
            run.now,
            traceback,
            service_outage,
            culprit,
        )
    )
