"""Rules for verifying and committing an output: verdicts, faults and approvals.

If an output waits because its verifier could not run, bulk approval skips it. Its row counts once
towards the batch's failure rate. With `on_undecided="fail"`, the run fails instead of waiting.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import msgspec

from agentraft_ray._core.protocol.data.messages import (
    ComputeKeys,
    KeysReturned,
    Members,
    VerdictReturned,
    Verify,
)
from agentraft_ray._core.protocol.data.records import (
    AttemptRejected,
    CallsForgotten,
    DecisionApplied,
    OutputProposed,
    Recheck,
    StepCommitted,
    certificate_with_remarks,
)
from agentraft_ray._core.protocol.data.values import (
    BLAME,
    BLAME_OF_NODE,
    HUMAN,
    CandidateFinding,
    Certificate,
    HumanDecision,
    Payload,
    Remarks,
)
from agentraft_ray._core.protocol.data.waits import Wait
from agentraft_ray._core.protocol.rules import budget, new_checks, outage
from agentraft_ray._core.protocol.rules.attempt import Attempt, Phase
from agentraft_ray._core.protocol.rules.run import Run
from agentraft_ray._core.protocol.state.answers import MODEL_SEPARATOR
from agentraft_ray._core.protocol.state.blame_targets import BlameTarget, resolve_blame
from agentraft_ray._core.protocol.state.blames import find_earlier_blame
from agentraft_ray._core.protocol.state.decisions import describe
from agentraft_ray._core.protocol.state.effect_sources import led_to_undone_effect
from agentraft_ray._core.protocol.state.history import MEMORY, REPEAT_NOTICE, STEP_VERIFIER
from agentraft_ray._core.protocol.state.reviews import is_overruled
from agentraft_ray._core.protocol.state.votes import (
    Candidate,
    Poll,
    describe_unusable,
    missing_votes,
)
from agentraft_ray._util.verdicts import (
    COULD_NOT_RUN,
    describe_findings,
    finding_id,
    join_remarks,
    plain_name,
    with_findings,
)
from agentraft_ray.errors import CORRECTION_HINTS, ErrorType
from agentraft_ray.taxonomy import (
    APPROVAL_NEEDED,
    APPROVAL_NOT_NEEDED,
    FREE,
    Advice,
    VerdictKind,
    VerificationResult,
    VerifierFault,
    score_of,
)

_MAX_DETAIL_CHARS = 500
_MAX_NAMED_FIELDS = 5
_MAX_ERROR_CHARS = 300
# Jitter keeps runs that wait for the same verifier from all retrying at the same moment.
_JITTER_SHARE = 0.1
_MAX_JITTER_S = 10.0

_Findings = dict[bytes, CandidateFinding | None]  # By the digest of each checked candidate.


def verify(run: Run, attempt: Attempt) -> None:
    """Request a verdict. Checks always run, but a model does not judge a rejected output again."""
    assert attempt.payload is not None
    if attempt.step in run.state.decisions.by_step and _compare(run, attempt, attempt.payload):
        return
    state = run.state
    step = attempt.step
    output = attempt.payload.digest
    attempt.opinion = ""
    attempt.rejection = None
    if step in state.checks and _check_stored_output(run, attempt, output):
        return
    if finding := find_earlier_blame(state, step, output, attempt.sample):
        _collect(run, attempt, "checks", partial(_settle_blame, finding.verdict))
        return
    before = state.rejected_before(step, output, attempt.sample)
    standing = [rejection for rejection in before if rejection.recheck != "always"]
    if standing:
        # A rejection from memory only quotes an earlier verdict, so the original is rebuilt.
        verdict = _rebuild_rejection(
            [rejection for rejection in standing if rejection.certificate.verifier != MEMORY][-1]
        )
        verdict = replace(verdict, is_fact=any(rejection.is_fact for rejection in standing))
        if len(standing) > 1 or attempt.spec.voters or verdict.verifier.startswith(HUMAN):
            _collect(run, attempt, "checks", partial(_settle_repeat, verdict))
            return
        attempt.opinion = verdict.verifier
        attempt.rejection = verdict
    run.announce("step_verifying", step, attempt.number)
    _request(run, attempt)


def _check_stored_output(run: Run, attempt: Attempt, output: bytes) -> bool:
    """Verify a stored output, or begin to replace its commit. Return False if neither applies."""
    if run.state.check_of(attempt.step, output):
        run.announce("step_verifying", attempt.step, attempt.number)
        _request(run, attempt)
    elif run.state.has_commit(attempt.step):
        run.persist(_proposal(run, attempt, None))
        new_checks.blame_for_replacement(run, attempt, output)
    else:
        return False
    return True


def _on_stored_output_failed(
    run: Run, attempt: Attempt, verdict: VerificationResult, target: BlameTarget
) -> None:
    """Handle a new verifier's rejection of a stored output, or its abstention."""
    if target.is_outside or new_checks.needs_review(run.state, attempt.step, verdict, target):
        pass_to_human(run, attempt, verdict)
    elif run.state.has_commit(attempt.step):
        new_checks.blame(run, attempt, verdict, target, recheck=_recheck_of(verdict))
    else:
        reject(run, attempt, verdict)


def _request(
    run: Run, attempt: Attempt, only: Members | None = None, candidate: Candidate | None = None
) -> None:
    """Send the attempt's output, or a candidate of its vote, to the verifier."""
    assert attempt.payload is not None
    timeout_s = run.policies.verifier_timeout_s
    trace = run.state.trace_of(attempt.step, attempt.sample)
    attempt.phase = Phase.VERIFYING if only is None else Phase.COLLECTING
    attempt.due = run.now + timeout_s
    attempt.trace = trace.digest
    check = run.state.check_of(attempt.step, attempt.payload.digest)
    calls = {call.position for call in candidate.calls} if candidate else ()
    run.command(
        Verify(
            run.open_call(attempt),
            attempt.step,
            attempt.number,
            candidate.output if candidate else attempt.payload,
            attempt.opinion,
            timeout_s,
            budget.allowance(run, attempt),
            tuple(sorted({*trace.positions, *calls})) if calls else trace.positions,
            only=only,
            standing=check.passed + check.undecided if check else (),
            is_stored=check is not None,
        )
    )


def _collect(
    run: Run,
    attempt: Attempt,
    only: Members,
    then: Callable[[Run, Attempt, VerificationResult | None], None],
    candidate: Candidate | None = None,
) -> None:
    """Request the findings of some verifiers, and continue with `then`. They cannot commit."""
    attempt.on_findings = then
    _request(run, attempt, only, candidate)


def on_findings_returned(run: Run, attempt: Attempt, event: VerdictReturned) -> None:
    run.close_call(attempt, event.call.number)
    attempt.cost = attempt.cost + event.cost
    _continue_with(run, attempt, event.result)


def _continue_with(run: Run, attempt: Attempt, found: VerificationResult | None) -> None:
    assert attempt.on_findings is not None
    if found is not None and not found.findings:
        found = replace(found, findings=(finding_id(found),))
    attempt.on_findings(run, attempt, None if found is None or found.passed else found)


def on_timeout(run: Run, attempt: Attempt) -> None:
    """Handle a verifier that has not replied in time."""
    run.abandon_calls(attempt)
    why = f"no verdict within {run.policies.verifier_timeout_s} s"
    fault = VerificationResult.fault(why, verifier="a verifier")
    if attempt.phase is Phase.COLLECTING:
        _continue_with(run, attempt, fault)
    else:
        on_verifier_failed(run, attempt, fault)


def _compare(run: Run, attempt: Attempt, output: Payload) -> bool:
    """Start to compare a new output with earlier decisions. Return False if there is no need."""
    decisions = run.state.decisions
    decided = [decision.output for decision in decisions.of(attempt.step)]
    if (
        not decided
        or attempt.needs_review is not None
        or decisions.choice(attempt.step, output.digest)
    ):
        return False
    if new_checks.is_settled(run.state, attempt.step, output.digest):
        return False
    attempt.phase = Phase.COMPARING
    attempt.due = None
    run.command(ComputeKeys(run.open_call(attempt), attempt.step, (*decided, output)))
    return True


def on_keys_compared(run: Run, attempt: Attempt, event: KeysReturned) -> None:
    """Verify the accepted value that a new output agrees with, or else the output itself."""
    run.close_call(attempt, event.call.number)
    assert attempt.payload is not None
    state = run.state
    step = attempt.step
    subject = state.subject(step)
    new = attempt.payload.digest
    poll = state.poll(step)
    seen = state.decisions.covering(
        step, subject, state.effects_digest(step), {new, *poll.outputs}, event.keys
    )
    # `request_pick` marks a vote without a winner with the sample -1.
    is_disputed = attempt.sample < 0 and new in poll.outputs
    if is_disputed:
        if seen is None:
            _check_candidates(run, attempt, {})
            return
        attempt.sample = poll.outputs.get(seen.output.digest, poll.outputs[new]).first.sample
    outcome = seen or state.decisions.outcome(step, subject, new, event.keys)
    if isinstance(outcome, HumanDecision) and led_to_undone_effect(
        state, step, outcome.output.digest
    ):
        outcome = "wait"
    # An output that repeats a confirmed output is still the step's own work.
    if isinstance(outcome, HumanDecision) and not outcome.confirms(new):
        output = run.store_payload(state.create_payload(event.keys[outcome.output.digest].data))
        decision = msgspec.structs.replace(outcome, output=output, is_settled=True)
        if seen and output.digest != new and not is_disputed:
            run.persist(_proposal(run, attempt, None))  # Audits measure the step's own output.
        run.persist(DecisionApplied(step, decision, run.now))
        attempt.payload = output
        attempt.certificate = None
        run.persist(_proposal(run, attempt, None))
    attempt.needs_review = outcome == "wait"
    verify(run, attempt)


def verify_again(run: Run, attempt: Attempt) -> None:
    """Retry the verification of an output, or fail the run if the budget is exhausted."""
    exceeded_limit = budget.find_exceeded_limit(run, starts=False)
    if exceeded_limit is not None:
        budget.fail(run, attempt.step, *exceeded_limit)
    else:
        verify(run, attempt)


def resume(run: Run, attempt: Attempt, proposal: OutputProposed) -> None:
    """Continue with a recorded output that is waiting for a verdict or for approval."""
    attempt.payload = proposal.output
    attempt.certificate = proposal.certificate
    attempt.sample = proposal.sample
    attempt.cost = attempt.booked = proposal.cost
    if proposal.certificate is None:
        verify_again(run, attempt)
    else:
        _await_approval(run, attempt)
        retry_verifier(run, attempt)


def retry_verifier(run: Run, attempt: Attempt) -> None:
    """Verify an output once more if it waits for a human because its verifier could not run.

    The review item stays open in the meantime.
    """
    is_unverified = attempt.certificate is not None and attempt.certificate.kind == "fault"
    if (
        is_unverified
        and attempt.phase is Phase.APPROVAL
        and not budget.find_exceeded_limit(run, starts=False)
    ):
        verify(run, attempt)


def stop_retrying_verifier(run: Run, attempt: Attempt) -> None:
    """End `retry_verifier`, so that the output waits for its reviewer as before."""
    if attempt.certificate is not None and attempt.phase is not Phase.APPROVAL:
        run.abandon_calls(attempt)
        run.late = run.late + attempt.cost.less(attempt.booked)
        attempt.cost = attempt.booked
        _await_approval(run, attempt)


def on_verdict_returned(run: Run, attempt: Attempt, event: VerdictReturned) -> None:
    run.close_call(attempt, event.call.number)
    result = event.result
    if result is None:  # No other verifier can give a second opinion on the repeated output.
        assert attempt.rejection is not None
        rejection = attempt.rejection
        attempt.rejection = None
        if rejection.cached:
            _collect(run, attempt, "checks", partial(_settle_repeat, rejection))
        else:
            _settle_repeat(rejection, run, attempt)
        return
    attempt.cost = attempt.cost + event.cost
    assert attempt.payload is not None
    if check := run.state.check_of(attempt.step, attempt.payload.digest):
        result = new_checks.with_standing(check, result)
    _follow_verdict(run, attempt, result, is_stored=check is not None)


def _follow_verdict(
    run: Run, attempt: Attempt, result: VerificationResult, *, is_stored: bool
) -> None:
    target = resolve_blame(run.state, attempt.step, result)
    match result.kind:
        case VerdictKind.PASS | VerdictKind.REJECT | VerdictKind.ABSTAIN if _has_new_calls(
            run, attempt
        ):
            verify_again(run, attempt)
        case VerdictKind.PASS:
            certificate = _certify_attempt(run, attempt, result)
            if run.state.needs_approval(certificate):
                _propose(run, attempt, certificate)
            else:
                commit(run, attempt, certificate)
        case _ if target.problem:
            # An invalid name in a blame is the verifier's error, so the step uses no retry.
            why = f"{target.problem} The finding was: {result.reasoning or result.hint}"
            fault = VerificationResult.fault(why, verifier=result.verifier, skipped=result.skipped)
            on_verifier_failed(run, attempt, replace(fault, findings=(finding_id(fault),)))
        case VerdictKind.REJECT | VerdictKind.ABSTAIN if is_stored:
            _on_stored_output_failed(run, attempt, result, target)
        case _ if target.obstacle or (target.is_due and _contradicts_human(run, attempt, result)):
            pass_to_human(run, attempt, result)
        case _ if target.is_due:
            reject(run, attempt, result)
        case VerdictKind.REJECT if before := _rejections_of(run, attempt):
            _on_repeated_rejection(run, attempt, result, len(before))
        case VerdictKind.REJECT | VerdictKind.ABSTAIN:
            _retry_or_propose(run, attempt, result, is_doubtful=result.kind is VerdictKind.ABSTAIN)
        case _ if _is_unaffordable(run, attempt, result):
            pass
        case _:
            on_verifier_failed(run, attempt, result)


def _on_repeated_rejection(
    run: Run, attempt: Attempt, verdict: VerificationResult, repeats: int
) -> None:
    """Handle a new rejection of a repeated output. A higher tier may overrule the first repeat."""
    is_final = verdict.is_fact or not verdict.is_retryable
    if repeats > 1 or attempt.opinion or attempt.spec.voters or is_final:
        _settle_repeat(verdict, run, attempt)
    else:
        attempt.opinion = verdict.verifier
        attempt.rejection = verdict
        _request(run, attempt)


def _rejections_of(run: Run, attempt: Attempt) -> tuple[AttemptRejected, ...]:
    assert attempt.payload is not None
    return run.state.rejected_before(attempt.step, attempt.payload.digest, attempt.sample)


def _contradicts_human(run: Run, attempt: Attempt, verdict: VerificationResult) -> bool:
    """Return True if a human has overruled this verdict, or has entered a different output."""
    certificate = _certify_attempt(run, attempt, verdict)
    return is_overruled(run.state, certificate) or any(
        last.edited_by is not None
        and last.kind == "accept"
        and last.output.digest != certificate.output
        for last in run.state.decisions.of(attempt.step)[-1:]
    )


def _retry_or_propose(
    run: Run,
    attempt: Attempt,
    verdict: VerificationResult,
    rejection: VerificationResult | None = None,
    *,
    is_doubtful: bool,
) -> None:
    """Discard an output that did not pass, unless it is the last one and a human may accept it."""
    state = run.state
    step = attempt.step
    is_picked = step in state.decisions.chosen
    is_last = state.is_last_attempt(step) and not _is_free(run, attempt)
    if not verdict.is_retryable:
        is_last = is_last or state.escalation(step) is None
        is_doubtful = True
    if not is_picked and not (is_last and (is_doubtful or attempt.spec.voters)):
        reject(run, attempt, rejection or verdict)
    else:
        pass_to_human(run, attempt, verdict)


def pass_to_human(run: Run, attempt: Attempt, verdict: VerificationResult) -> None:
    """Let an output that did not pass wait, unless a human has overruled its findings before.

    The verifiers that the verdict has skipped run first, so that the human sees every finding.
    """
    verdict = with_findings(verdict, attempt.rejection)
    attempt.rejection = None
    _add_findings(verdict, run, attempt, None)


def _add_findings(
    verdict: VerificationResult, run: Run, attempt: Attempt, found: VerificationResult | None
) -> None:
    verdict = with_findings(verdict, found)
    if verdict.skipped:
        rest = partial(_add_findings, replace(verdict, skipped=()))
        _collect(run, attempt, verdict.skipped, rest)
        return
    certificate = _certify_attempt(run, attempt, verdict)
    if is_overruled(run.state, certificate) and not run.state.needs_approval(certificate):
        commit(run, attempt, certificate)
    else:
        _propose(run, attempt, certificate)


def request_pick(run: Run, attempt: Attempt, poll: Poll) -> None:
    """Pass the candidates of a vote without a winner to a human, unless one has decided before."""
    attempt.payload = poll.candidates()[0].output
    attempt.sample = -1
    run.release_probe(attempt, "released")
    if not _compare(run, attempt, attempt.payload):
        _check_candidates(run, attempt, {})


def _check_candidates(run: Run, attempt: Attempt, findings: _Findings) -> None:
    """Run the checks on the next candidate that has no entry in `findings`, or begin the wait."""
    poll = run.state.poll(attempt.step)
    for candidate in poll.candidates():
        if candidate.output.digest not in findings and not candidate.finding:
            then = partial(_on_candidate_checked, findings, candidate)
            _collect(run, attempt, "checks", then, candidate)
            return
    _propose_candidates(run, attempt, poll, findings)


def _on_candidate_checked(
    findings: _Findings,
    candidate: Candidate,
    run: Run,
    attempt: Attempt,
    found: VerificationResult | None,
) -> None:
    finding = None
    if found is not None:
        assert found.kind is not None
        check = plain_name(found.verifier)
        finding = CandidateFinding(check, found.kind.value, describe_findings(found))
    _check_candidates(run, attempt, findings | {candidate.output.digest: finding})


def _propose_candidates(run: Run, attempt: Attempt, poll: Poll, findings: _Findings) -> None:
    candidates = poll.candidates()
    attempt.needs_review = bool(run.state.decisions.of(attempt.step))
    reasoning = f"{len(candidates)} candidate{'s' if len(candidates) > 1 else ''} to pick from"
    count = poll.deciding_count
    if count is not None and count.disputes:
        names = [tally.field for tally in count.fields if not tally.is_agreed][:_MAX_NAMED_FIELDS]
        if count.disputes > len(names):
            names.append("...")
        noun = "fields" if count.disputes > 1 else "field"
        reasoning = f"{count.disputes} disputed {noun}: {', '.join(names)}"
        # The answers arrive as an edit of this output, which must therefore be a record.
        attempt.payload = max(candidates, key=lambda item: item.first.has_fields).output
    reasoning = "; ".join([reasoning, *describe_unusable(poll.samples, _MAX_ERROR_CHARS)])
    if count is not None and count.problem:
        reasoning += f"; {count.problem}"
    for candidate in candidates:
        if finding := findings.get(candidate.output.digest) or candidate.finding:
            reasoning += f"; {finding.about(candidate.first.name)}"
    is_retryable = not run.state.history(attempt.step).was_doubted
    verdict = VerificationResult.abstain(reasoning, verifier="vote", is_retryable=is_retryable)
    found = tuple((output, finding) for output, finding in findings.items() if finding)
    _propose(run, attempt, _certify_attempt(run, attempt, verdict), found)


def propose_again(run: Run, attempt: Attempt) -> None:
    """Begin a new wait for the waiting output."""
    run.persist(_proposal(run, attempt, attempt.certificate))
    _await_approval(run, attempt)


def verify_replacement(run: Run, attempt: Attempt, output: Payload, sample: int) -> None:
    """Replace the waiting output with a reviewer's pick or edit, and verify it."""
    attempt.payload = output
    attempt.sample = sample
    attempt.needs_review = False
    attempt.certificate = None
    attempt.waits_for = None
    attempt.faults = 0
    attempt.parked = False
    run.persist(_proposal(run, attempt, None))
    verify_again(run, attempt)


def _has_new_calls(run: Run, attempt: Attempt) -> bool:
    """Return True if the verifier saw an outdated trace because an effect finished late."""
    return attempt.trace != run.state.trace_of(attempt.step, attempt.sample).digest


def _is_unaffordable(run: Run, attempt: Attempt, result: VerificationResult) -> bool:
    """If the verifier lacked the budget to give a verdict, fail the run and return True."""
    for prefix, limits in (("batch_", run.batch_limits), ("", run.policies.budget)):
        if (limit := getattr(limits, result.short_of, None)) is not None:
            budget.fail(run, attempt.step, prefix + result.short_of, limit)
            return True
    return False


def certify(
    run: Run,
    step: int,
    output: bytes,
    result: VerificationResult,
    remarks: bool = True,
    sample: int = 0,
) -> Certificate:
    """Create a certificate that binds a verdict to an output of the step's current attempt.

    Pass `remarks=False` for a rejection, whose record has its own fields for the verifier's
    explanation.
    """
    state = run.state
    history = state.history(step)
    parents, inputs, goal, policy = state.verdict_binding(step)
    assert result.kind is not None
    model, probability = _origin(run, step, output)
    return Certificate(
        state.run_id,
        step,
        history.rollback_count,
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
        state.tally(step, output),
        findings=result.findings,
        score=score_of(result),
        is_retryable=result.is_retryable,
        fleet=result.fleet,
        member_scores=result.member_scores,
        checks=run.host_plan.checks(step),
        model=model,
        probability=probability,
        judge_prompt="" if result.passed else result.judge_prompt,
    )


def _origin(run: Run, step: int, output: bytes) -> tuple[str, float | None]:
    """Return the `Certificate.model` and `probability` of an output."""
    state = run.state
    check = state.check_of(step, output)
    if check and check.certificate:
        return check.certificate.model, check.certificate.probability
    if state.decisions.is_entered(step, output):
        return "", None
    if not state.plan.step(step).voters:
        return run.host_plan.step(step).model, None
    samples = state.poll(step).authors(output, state.history(step).attempt)
    voters = dict.fromkeys(
        sample.voter for sample in sorted(samples, key=lambda sample: sample.sample)
    )
    prediction = samples[0].prediction if samples else None
    return MODEL_SEPARATOR.join(voters), prediction.probability if prediction else None


def _certify_attempt(
    run: Run, attempt: Attempt, result: VerificationResult, remarks: bool = True
) -> Certificate:
    assert attempt.payload is not None
    verdict = certify(run, attempt.step, attempt.payload.digest, result, remarks, attempt.sample)
    check = run.state.check_of(attempt.step, verdict.output)
    if check and check.is_committed and (earlier := check.certificate):
        verdict = msgspec.structs.replace(verdict, tally=earlier.tally, approval=earlier.approval)
    return msgspec.structs.replace(verdict, is_held=True) if attempt.needs_review else verdict


def commit(run: Run, attempt: Attempt, certificate: Certificate) -> None:
    assert attempt.payload is not None
    run.close(attempt, "success")
    output = run.store_payload(attempt.payload)
    code = ""
    if run.state.holders and run.state.has_requested_effects(attempt.step):
        code = run.code.get(run.plan.step(attempt.step).name, "")
    run.persist(StepCommitted(certificate, output, attempt.cost, run.now, code))
    if run.state.rollbacks or run.state.rechecked:  # See `awaits_recheck` and `is_stopped`.
        for other in list(run.attempts.values()):
            if other.phase is Phase.BLAME and not run.state.step_progress(other.step).blame:
                run.abandon(other)


def correct(run: Run, decision: HumanDecision) -> None:
    """Replace the committed result of a run with a human's value."""
    step = decision.step
    output = decision.output
    run.persist(DecisionApplied(step, decision, run.now))
    verdict = VerificationResult.ok(verifier=HUMAN + decision.by, reasoning=decision.note)
    certificate = certify(run, step, output.digest, verdict)
    # No check has run. The human overrules only the checks of the replaced output.
    certificate = msgspec.structs.replace(certificate, checks=run.state.commit_checks(step))
    run.persist(StepCommitted(certificate, output, FREE, run.now))


def reject(
    run: Run,
    attempt: Attempt,
    result: VerificationResult,
    causes: tuple[bytes, ...] = (),
    *,
    is_free: bool = False,
) -> None:
    assert attempt.payload is not None
    target = resolve_blame(run.state, attempt.step, result)
    if target.is_outside and target.is_due:
        _blame_earlier_node(run, attempt, result)
        return
    certificate = _certify_attempt(run, attempt, result, remarks=False)
    # A graded task keeps its first output, which is the baseline for the effect of retries.
    is_first_reply = attempt.step == run.plan.size - 1 and run.state.impact.baseline is None
    if run.policies.keep_rejected or (is_first_reply and run.state.task.is_graded):
        run.keep(attempt.payload)
    # An accuser's output may be right, so it uses no retry, and its breaker counts no failure.
    is_free = is_free or target.is_due or _is_free(run, attempt)
    if target.step < 0 and _may_revise(run, attempt, result, is_free=is_free):
        causes = _find_last_model_call(run, attempt)
    run.close(attempt, "released" if target.is_due else _outcome(run, attempt, result, is_free))
    run.persist(
        AttemptRejected(
            certificate=certificate,
            hint=result.hint or "",
            reasoning=result.reasoning,
            evidence=tuple(result.evidence),
            blame=target.step,
            cost=attempt.cost,
            at=run.now,
            is_fact=result.is_fact,
            is_free=is_free,
            causes=causes,
            child=target.child,
            goes_back=target.is_due,
            recheck=_recheck_of(result),
            skipped=result.skipped,
        )
    )
    if target.is_due and target.step == attempt.step:
        _uncover_child(run, attempt.step, target.child)


def _uncover_child(run: Run, step: int, name: str) -> None:
    """Discard the calls whose replay would skip a blamed child run, such as a graph's node."""
    state = run.state
    journal = state.step_progress(step).journal
    for key, child in state.started_children.items():
        is_blamed = child.name == name and state.holders.get(key) == step
        if is_blamed and journal is not None and (paths := journal.find_calls_hiding(key)):
            run.persist(CallsForgotten(step, paths, run.now))


def _blame_earlier_node(run: Run, attempt: Attempt, verdict: VerificationResult) -> None:
    """End the run of a checked node with a blame, on which its parent acts.

    The output stays with its verdict. A human reviews it if the parent cannot go back.
    """
    has_output = verdict.verifier != STEP_VERIFIER
    if has_output:
        run.persist(_proposal(run, attempt, _certify_attempt(run, attempt, verdict)))
    run.fail(
        attempt.step,
        BLAME_OF_NODE,
        verdict.reasoning or verdict.hint or "",
        hint=verdict.hint or "",
        blame=verdict.blame,
        error_type=verdict.error_type.value,
        verifier=plain_name(verdict.verifier) if has_output else "",
    )


def _may_revise(run: Run, attempt: Attempt, verdict: VerificationResult, *, is_free: bool) -> bool:
    """Return True if the retry may repeat only an agent's last model call.

    That call may be unable to repair the output, so a whole retry must remain after it.
    """
    state = run.state
    return (
        bool(verdict.hint)
        and verdict.verifier != STEP_VERIFIER
        and not attempt.spec.votes
        and not state.history(attempt.step).has_revised
        and not state.is_exhausted(attempt.step, further_rejections=1 if is_free else 2)
    )


def _find_last_model_call(run: Run, attempt: Attempt) -> tuple[bytes, ...]:
    """Return the calls that such a retry repeats. A child run needs a whole retry for its hint."""
    journal = run.state.step_progress(attempt.step).journal
    has_children = any(child.step == attempt.step for child in run.state.started_children.values())
    return () if journal is None or has_children else journal.find_last_model_call()


def _recheck_of(verdict: VerificationResult) -> Recheck:
    if verdict.verifier.startswith((HUMAN, BLAME)):
        return "never"
    return "new_evidence" if verdict.is_judged else "always"


def _outcome(run: Run, attempt: Attempt, result: VerificationResult, is_free: bool) -> str:
    """Return the outcome of a discarded output for the breaker."""
    if not is_free and run.state.is_last_attempt(attempt.step):
        return "exhausted"
    # Escalation is no failure. A probe's next stage requests its permit immediately.
    if attempt.spec.voters:
        return "released"
    return "rejected" if result.kind is VerdictKind.REJECT or attempt.is_probe else "released"


def _is_free(run: Run, attempt: Attempt) -> bool:
    """Return True if the attempt was the trial call of a half-open circuit breaker.

    The rejection of such an attempt does not use up a retry. This exemption lasts at most
    `outage_timeout_s`. It excludes stages, because a second draw would void their error bound.
    """
    if attempt.spec.voters:
        return False
    free_since = run.state.history(attempt.step).free_since or run.now
    return attempt.is_probe and run.now - free_since <= run.policies.outage_timeout_s


def _settle_blame(
    verdict: VerificationResult, run: Run, attempt: Attempt, found: VerificationResult | None
) -> None:
    """Handle a repeated output whose blame still holds. `found` has its checks' findings."""
    if attempt.spec.voters and not run.state.is_last_attempt(attempt.step):
        # The blame causes this retry, so a doubt must not remove its hint.
        found = found if found and found.is_retryable else None
        reject(run, attempt, with_findings(verdict, found))
    else:
        pass_to_human(run, attempt, with_findings(verdict, found))


def _settle_repeat(
    verdict: VerificationResult, run: Run, attempt: Attempt, found: VerificationResult | None = None
) -> None:
    """Handle a repeated output that is rejected again, or whose rejection is remembered.

    If the rejection is objective, the output is discarded. Otherwise, a human decides after the
    last attempt. `found` has the findings of the checks that ran beside a remembered rejection.
    """
    is_known = verdict.blame is None and any(
        (
            rejection.certificate.verifier,
            rejection.certificate.findings,
            rejection.recheck != "always",
        )
        == (verdict.verifier, verdict.findings, verdict.is_judged)
        for rejection in _rejections_of(run, attempt)
    )
    is_fact = verdict.is_fact or (attempt.rejection is not None and attempt.rejection.is_fact)
    verdict = with_findings(verdict, found)
    rejection = _from_memory(verdict) if is_known else verdict
    is_certain = is_fact or attempt.spec.voters or attempt.step in run.state.decisions.chosen
    _retry_or_propose(run, attempt, verdict, rejection, is_doubtful=not is_certain)


def _rebuild_rejection(record: AttemptRejected) -> VerificationResult:
    """Rebuild a recorded rejection as a cached verdict for the same output."""
    before = record.certificate
    remarks = certificate_with_remarks(record).remarks or Remarks()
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
        is_judged=True,
        findings=before.findings,
        skipped=record.skipped,
        score=before.score,
        is_retryable=before.is_retryable,
    )


def _from_memory(verdict: VerificationResult) -> VerificationResult:
    """Return a rejection for a repeated output that quotes the earlier hint and reasoning."""
    before = verdict.hint or CORRECTION_HINTS.get(verdict.error_type, "")
    return VerificationResult.fail(
        verdict.error_type,
        hint=f"{REPEAT_NOTICE} {before}".rstrip(),
        reasoning=f"the same output was rejected before: {verdict.reasoning or before}",
        verifier=MEMORY,
        evidence=verdict.evidence,
        is_fact=verdict.is_fact,
        is_judged=verdict.is_judged,
        score=score_of(verdict),
        is_retryable=verdict.is_retryable,
    )


def on_verifier_failed(run: Run, attempt: Attempt, fault: VerificationResult) -> None:
    """Retry a failed verifier a few times, then store the output and wait.

    After an outage or a configuration error, the run waits for the verifier. Otherwise the output
    may be the cause, so it goes to a human.

    A fault never counts as a pass and never uses one of the step's retries. If the verifier gives a
    retry time, it is not called earlier. A fault that needs an operator is not retried immediately.
    """
    why = fault.reasoning
    failure = fault.failure
    # A fault without findings comes from the host, which could not call the verifier.
    is_about_output = bool(fault.findings) and (failure is None or failure.is_about_output)
    shown = fault if COULD_NOT_RUN in why else replace(fault, reasoning=f"{COULD_NOT_RUN}: {why}")
    if attempt.certificate is not None:  # See `retry_verifier`.
        if is_about_output and not {*fault.findings} <= {*attempt.certificate.findings}:
            pass_to_human(run, attempt, shown)
        else:
            stop_retrying_verifier(run, attempt)
        return
    attempt.faults += 1
    # `verify_again` checks the budget against the log, which must therefore have the cost so far.
    if run.policies.budget is not None:
        _keep_output(run, attempt)
    requested_delay_s = None if failure is None else failure.retry_after_s
    if requested_delay_s is None:
        delay_s = run.policies.verifier_retry_delay_s * 2.0 ** (attempt.faults - 1)
        may_retry_soon = failure is None or failure.kind.advice in (Advice.AGAIN, Advice.WAIT)
    else:
        delay_s = requested_delay_s + run.jitter(attempt) * min(
            _JITTER_SHARE * requested_delay_s, _MAX_JITTER_S
        )
        may_retry_soon = requested_delay_s <= run.policies.verifier_hold_s
    if may_retry_soon and attempt.faults < run.policies.max_verifier_faults:
        attempt.phase = Phase.FAULTED
        attempt.due = run.now + delay_s
        return
    # A verifier's fault says nothing about the step, so the breaker counts no failure.
    run.release(attempt, "released")
    if is_about_output:
        pass_to_human(run, attempt, shown)
        return
    attempt.parked = True
    attempt.phase = Phase.BLOCKED
    attempt.due = (
        outage.next_verifier_retry_at(run, attempt, failure)
        if requested_delay_s is None
        else run.now + delay_s
    )
    attempt.waits_for = _wait_for_verifier(run, attempt, why, failure)
    _keep_output(run, attempt)


def _wait_for_verifier(run: Run, attempt: Attempt, why: str, failure: VerifierFault | None) -> Wait:
    """Return the `Wait` for a run whose verifier has failed.

    The previous `Wait` is reused as long as the kind of fault is the same. Otherwise, each change
    in the error message, such as a timestamp, would append another `RunParked` record.
    """
    name = run.plan.name(attempt.step)
    if failure is None:
        return Wait("verifier", name, why[:_MAX_DETAIL_CHARS])
    error = f"{failure.source} {failure.kind.value}"[:_MAX_DETAIL_CHARS]
    for wait in run.state.parked or ():
        if (wait.kind, wait.step, wait.error, wait.children) == ("verifier", name, error, ()):
            return wait
    return Wait("verifier", name, failure.message[:_MAX_DETAIL_CHARS], error=error)


def _keep_output(run: Run, attempt: Attempt) -> None:
    """Record an output that is waiting for its verdict, with its cost so far."""
    if attempt.payload is None:
        return
    cost = attempt.cost
    booked = attempt.booked
    # If only the duration has grown, record it with the verdict, so that repeated retries do not
    # fill the log. With a budget, the duration may count and is recorded now.
    is_more = (cost.tokens, cost.usd) != (booked.tokens, booked.usd) or (
        run.policies.budget is not None and cost != booked
    )
    if attempt.step not in run.state.proposed or is_more:
        run.persist(_proposal(run, attempt, None))


def _proposal(run: Run, attempt: Attempt, certificate: Certificate | None) -> OutputProposed:
    assert attempt.payload is not None
    inputs = run.state.inputs_digest(attempt.step)
    output = run.store_payload(attempt.payload)
    attempt.booked = attempt.cost
    return OutputProposed(
        attempt.step,
        attempt.rollback_count,
        attempt.number,
        inputs,
        output,
        certificate,
        attempt.cost,
        run.now,
        attempt.sample,
    )


def _propose(
    run: Run,
    attempt: Attempt,
    certificate: Certificate,
    candidate_findings: tuple[tuple[bytes, CandidateFinding], ...] = (),
) -> None:
    """Pass an output to a human, because it needs approval or the verifiers cannot decide."""
    outcome = {"pass": "success", "reject": "exhausted"}.get(certificate.kind, "abstained")
    if certificate.is_doubt:
        outcome = "abstained"  # A classifier doubts a share of the right outputs by design.
    if certificate.is_disagreement and not run.state.poll(attempt.step).has_only_abstentions:
        outcome = "disputed"
    run.release(attempt, outcome)
    attempt.certificate = certificate
    attempt.is_probe = False
    proposal = _proposal(run, attempt, certificate)
    run.persist(msgspec.structs.replace(proposal, candidate_findings=candidate_findings))
    if certificate.passed or run.policies.on_undecided == "ask":
        _await_approval(run, attempt)
    else:
        name = run.plan.name(attempt.step)
        verifier = plain_name(certificate.verifier)
        remedy = "Pick a candidate" if certificate.is_disagreement else "Review the output"
        reason = _undecided_reason(run, certificate)
        fields: dict[str, object] = {"culprit": run.state.culprit(attempt.step)}
        if not certificate.is_retryable:  # A parent step may show this error to its model.
            reason = f"{verifier} did not pass the output"
            fields["is_exhausted"] = True
        why = (
            f"step {name!r}: {reason}; on_undecided='fail' does not allow waiting for a human. "
            f"{remedy}, or retry the run."
        )
        run.fail(attempt.step, "OutputUndecided", why, verifier=verifier, **fields)


def _await_approval(run: Run, attempt: Attempt) -> None:
    assert attempt.certificate is not None
    attempt.phase = Phase.APPROVAL
    attempt.due = None
    approval = attempt.certificate.approval
    if not attempt.certificate.passed:
        why = _undecided_reason(run, attempt.certificate)
    elif approval in (APPROVAL_NEEDED, APPROVAL_NOT_NEEDED):
        why = ""
    else:
        why = approval
    if attempt.certificate.is_held and (earlier := run.state.decisions.of(attempt.step)):
        why = "; ".join(filter(None, [why, describe(earlier[-1], run.state.subject(attempt.step))]))
    cause = attempt.certificate.cause
    attempt.waits_for = Wait(
        "approval",
        run.plan.name(attempt.step),
        why,
        cause="" if cause == "approval" else cause,
        error=COULD_NOT_RUN if attempt.certificate.kind == "fault" else "",
        culprit=run.state.culprit(attempt.step),
    )


def _vote_summary(poll: Poll) -> str:
    if poll.has_only_abstentions:
        return "the model abstained"
    return "a vote is missing" if missing_votes(poll.last_stage) else "the voters did not agree"


def _undecided_reason(run: Run, certificate: Certificate) -> str:
    """Explain why an undecided output needs a human, including the verifier's reasoning."""
    remarks = certificate.remarks or Remarks()
    is_generic = remarks.hint in CORRECTION_HINTS.values()
    finding = remarks.reasoning or ("" if is_generic else remarks.hint)
    is_repeat = run.state.rejected_before(certificate.step, certificate.output, certificate.sample)
    is_chosen = certificate.tally is not None or certificate.step in run.state.decisions.chosen
    verifier = plain_name(certificate.verifier)
    if certificate.is_disagreement:
        summary = _vote_summary(run.state.poll(certificate.step))
        remarks_text = remarks.reasoning
        if edit := run.state.step_progress(certificate.step).invalid_edit:
            remarks_text += f"; invalid edit: {edit.problem}"
    elif certificate.kind == "fault":
        summary = verifier
        remarks_text = finding
    elif certificate.is_blame:
        summary = f"blamed by {verifier}"
        remarks_text = finding
    elif certificate.kind == "reject" and run.state.step_progress(certificate.step).original:
        summary = f"{verifier} rejected the edit"
        remarks_text = finding
    elif certificate.kind == "reject" and is_chosen and not is_repeat:
        summary = f"{verifier} rejected the chosen output"
        remarks_text = finding
    elif certificate.kind == "reject" and not is_repeat:
        summary = f"{verifier} rejected the output"
        remarks_text = finding
    elif certificate.kind == "reject":
        summary = f"the step returned the same output after {verifier} rejected it"
        remarks_text = finding
    else:
        summary = "the verifier abstained"
        remarks_text = join_remarks(remarks.reasoning, remarks.hint)
    return ": ".join(filter(None, [summary, remarks_text]))[:_MAX_DETAIL_CHARS]
