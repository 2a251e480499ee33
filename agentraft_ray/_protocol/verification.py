"""Rules for verifying and committing an output: verdicts, faults and approvals."""

from __future__ import annotations

import msgspec

from agentraft_ray._protocol import budget, outage
from agentraft_ray._protocol.attempt import Attempt, Phase
from agentraft_ray._protocol.blame_targets import target_of
from agentraft_ray._protocol.decisions import describe
from agentraft_ray._protocol.history import REPEAT_NOTICE
from agentraft_ray._protocol.messages import (
    ComputeKeys,
    KeysReturned,
    VerdictReturned,
    Verify,
)
from agentraft_ray._protocol.records import (
    BLAME,
    HUMAN,
    AttemptRejected,
    Certificate,
    DecisionApplied,
    HumanDecision,
    OutputProposed,
    Payload,
    Remarks,
    StepCommitted,
    Wait,
    verdict_in,
)
from agentraft_ray._protocol.run import Run
from agentraft_ray._protocol.votes import Poll, describe_unusable
from agentraft_ray.errors import CORRECTION_HINTS, ErrorType
from agentraft_ray.taxonomy import (
    APPROVAL_NEEDED,
    APPROVAL_NOT_NEEDED,
    FREE,
    Advice,
    VerdictKind,
    VerificationResult,
    VerifierFault,
)

__all__ = [
    "certify",
    "commit",
    "compared",
    "correct",
    "pass_to_human",
    "propose_again",
    "reject",
    "request_pick",
    "resume",
    "verdict_returned",
    "verifier_failed",
    "verify",
    "verify_again",
    "verify_replacement",
]


_MEMORY = "memory"  # the verifier name for repeated outputs that are rejected without verification
_MAX_DETAIL_CHARS = 500
_MAX_NAMED_FIELDS = 5
_MAX_ERROR_CHARS = 300
# Jitter keeps runs that wait for the same verifier from all retrying at the same moment.
_JITTER_SHARE = 0.1
_MAX_JITTER_S = 10.0


def verify(run: Run, attempt: Attempt) -> None:
    """Request a verdict. An output that was rejected before goes to a different verifier."""
    assert attempt.payload is not None
    if attempt.step in run.state.decisions.by_step and _compare(run, attempt, attempt.payload):
        return
    if finding := run.state.blame_of(attempt.step, attempt.payload.digest):
        if attempt.spec.voters and not run.state.is_last_attempt(attempt.step):
            reject(run, attempt, finding.verdict)
        else:
            pass_to_human(run, attempt, finding.verdict)
        return
    before = run.state.rejected_before(attempt.step, attempt.payload.digest, attempt.sample)
    if before and (
        len(before) > 1 or attempt.spec.voters or before[0].certificate.verifier.startswith(HUMAN)
    ):
        _settle_repeat(run, attempt)
        return
    attempt.opinion = before[0].certificate.verifier if before else ""
    run.announce("step_verifying", attempt.step, attempt.number)
    timeout_s = run.policies.verifier_timeout_s
    trace = run.state.trace_of(attempt.step, attempt.sample)
    attempt.phase, attempt.due, attempt.trace = Phase.VERIFYING, run.now + timeout_s, trace.digest
    run.command(
        Verify(
            run.open_call(attempt),
            attempt.step,
            attempt.number,
            attempt.payload,
            attempt.opinion,
            timeout_s,
            budget.allowance(run, attempt),
            trace.positions,
        )
    )


def _compare(run: Run, attempt: Attempt, output: Payload) -> bool:
    """Start to compare a new output with earlier decisions. Return False if there is no need."""
    decisions = run.state.decisions
    decided = [decision.output for decision in decisions.of(attempt.step)]
    if not decided or attempt.is_held is not None or decisions.choice(attempt.step, output.digest):
        return False
    attempt.phase, attempt.due = Phase.COMPARING, None
    run.command(ComputeKeys(run.open_call(attempt), attempt.step, (*decided, output)))
    return True


def compared(run: Run, attempt: Attempt, event: KeysReturned) -> None:
    """Verify the accepted value that a new output agrees with, or else the output itself."""
    run.close_call(attempt, event.call.number)
    assert attempt.payload is not None
    state, step = run.state, attempt.step
    outcome = state.decisions.outcome(step, state.subject(step), attempt.payload.digest, event.keys)
    if isinstance(outcome, HumanDecision):
        output = run.stored(state.payload_of(event.keys[outcome.output.digest].data))
        decision = msgspec.structs.replace(outcome, output=output, is_settled=True)
        run.persist(DecisionApplied(step, decision, run.now))
        attempt.payload = output
        run.persist(_proposal(run, attempt, None))
    attempt.is_held = outcome == "wait"
    verify(run, attempt)


def verify_again(run: Run, attempt: Attempt) -> None:
    """Retry the verification of an output, or fail the run if the budget is exhausted."""
    exceeded_limit = budget.exceeded(run, starts=False)
    if exceeded_limit is not None:
        budget.fail(run, attempt.step, *exceeded_limit)
    else:
        verify(run, attempt)


def resume(run: Run, attempt: Attempt, proposal: OutputProposed) -> None:
    """Continue with a recorded output that is waiting for a verdict or for approval."""
    attempt.payload, attempt.certificate, attempt.sample = (
        proposal.output,
        proposal.certificate,
        proposal.sample,
    )
    attempt.cost = attempt.booked = proposal.cost
    if proposal.certificate is None:
        verify_again(run, attempt)
    else:
        _await_approval(run, attempt)


def verdict_returned(run: Run, attempt: Attempt, event: VerdictReturned) -> None:
    run.close_call(attempt, event.call.number)
    result = event.result
    if result is None:  # No other verifier can give a second opinion on the repeated output.
        _settle_repeat(run, attempt)
        return
    attempt.cost = attempt.cost + event.cost
    target = target_of(run.state, attempt.step, result)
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
            verifier_failed(run, attempt, target.problem)
        case _ if target.is_overruled or (
            target.is_due and _contradicts_human(run, attempt, result)
        ):
            pass_to_human(run, attempt, result)
        case _ if target.is_due:
            reject(run, attempt, result)
        case VerdictKind.REJECT if attempt.opinion:
            _settle_repeat(run, attempt, result)
        case VerdictKind.REJECT | VerdictKind.ABSTAIN:
            _retry_or_propose(run, attempt, result, is_doubtful=result.kind is VerdictKind.ABSTAIN)
        case _ if _is_unaffordable(run, attempt, result):
            pass
        case _:
            verifier_failed(run, attempt, result.reasoning, result.failure)


def _contradicts_human(run: Run, attempt: Attempt, verdict: VerificationResult) -> bool:
    """Return True if a human has overruled this verdict, or has entered a different output."""
    certificate = _certify_attempt(run, attempt, verdict)
    return run.state.is_overruled(certificate) or any(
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
    state, step = run.state, attempt.step
    is_picked = step in state.decisions.chosen
    is_last = state.is_last_attempt(step) and not _is_free(run, attempt)
    if not is_picked and not (is_last and (is_doubtful or attempt.spec.voters)):
        reject(run, attempt, rejection or verdict)
    else:
        pass_to_human(run, attempt, verdict)


def pass_to_human(run: Run, attempt: Attempt, verdict: VerificationResult) -> None:
    """Let an output that did not pass wait, unless a human has overruled this finding before."""
    certificate = _certify_attempt(run, attempt, verdict)
    if run.state.is_overruled(certificate) and not run.state.needs_approval(certificate):
        commit(run, attempt, certificate)
    else:
        _propose(run, attempt, certificate)


def request_pick(run: Run, attempt: Attempt, poll: Poll) -> None:
    """Pass the candidates of a vote without a winner to a human."""
    candidates = poll.candidates()
    attempt.payload, attempt.sample = candidates[0].output, -1
    attempt.is_held = bool(run.state.decisions.of(attempt.step))
    run.release_probe(attempt, "released")
    reasoning = f"{len(candidates)} candidate{'s' * (len(candidates) > 1)} to pick from"
    count = poll.deciding_count
    if count is not None and count.disputes:
        names = [tally.field for tally in count.fields if not tally.is_agreed][:_MAX_NAMED_FIELDS]
        names += ["..."] * (count.disputes > len(names))
        reasoning = (
            f"{count.disputes} disputed field{'s' * (count.disputes > 1)}: {', '.join(names)}"
        )
        # The answers arrive as an edit of this output, which must therefore be a record.
        attempt.payload = max(candidates, key=lambda item: item.first.has_fields).output
    reasoning = "; ".join([reasoning, *describe_unusable(poll.samples, _MAX_ERROR_CHARS)])
    if count is not None and count.problem:
        reasoning += f"; {count.problem}"
    verdict = VerificationResult.abstain(reasoning=reasoning, verifier="vote")
    _propose(run, attempt, _certify_attempt(run, attempt, verdict))


def propose_again(run: Run, attempt: Attempt) -> None:
    """Begin a new wait for the waiting output."""
    run.persist(_proposal(run, attempt, attempt.certificate))
    _await_approval(run, attempt)


def verify_replacement(run: Run, attempt: Attempt, output: Payload, sample: int) -> None:
    """Replace the waiting output with a reviewer's pick or edit, and verify it."""
    attempt.payload, attempt.sample, attempt.is_held = output, sample, False
    attempt.certificate, attempt.waits_for, attempt.faults, attempt.parked = None, None, 0, False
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
        state.tally(step, output),
    )


def _certify_attempt(
    run: Run, attempt: Attempt, result: VerificationResult, remarks: bool = True
) -> Certificate:
    assert attempt.payload is not None
    verdict = certify(run, attempt.step, attempt.payload.digest, result, remarks, attempt.sample)
    return msgspec.structs.replace(verdict, is_held=True) if attempt.is_held else verdict


def commit(run: Run, attempt: Attempt, certificate: Certificate) -> None:
    assert attempt.payload is not None
    run.close(attempt, "success")
    run.persist(StepCommitted(certificate, run.stored(attempt.payload), attempt.cost, run.now))


def correct(run: Run, decision: HumanDecision) -> None:
    """Replace the committed result of a run with a human's value."""
    step, output = decision.step, decision.output
    run.persist(DecisionApplied(step, decision, run.now))
    verdict = VerificationResult.ok(verifier=HUMAN + decision.by, reasoning=decision.note)
    run.persist(StepCommitted(certify(run, step, output.digest, verdict), output, FREE, run.now))


def reject(
    run: Run,
    attempt: Attempt,
    result: VerificationResult,
    causes: tuple[bytes, ...] = (),
    *,
    is_free: bool = False,
) -> None:
    assert attempt.payload is not None
    certificate = _certify_attempt(run, attempt, result, remarks=False)
    is_first_reply = attempt.step == run.plan.size - 1 and run.state.impact.baseline is None
    if run.policies.keep_rejected or (is_first_reply and run.state.task.is_graded):
        run.keep(attempt.payload)
    target = target_of(run.state, attempt.step, result)
    is_free = is_free or target.is_due or _is_free(run, attempt)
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
        )
    )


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


def _settle_repeat(run: Run, attempt: Attempt, opinion: VerificationResult | None = None) -> None:
    """Handle a step that returned an output which was already rejected.

    If the rejection was objective, the output is rejected again. Otherwise, a human decides after
    the last attempt. `opinion` is a second verifier's rejection, or None if there is no second
    verifier.
    """
    assert attempt.payload is not None
    before = run.state.rejected_before(attempt.step, attempt.payload.digest, attempt.sample)
    verdict = opinion or _repeated(
        [earlier for earlier in before if earlier.certificate.verifier != _MEMORY][-1]
    )
    is_fact = verdict.is_fact or any(earlier.is_fact for earlier in before)
    rejection = opinion or _from_memory(verdict, is_fact)
    is_certain = is_fact or attempt.spec.voters or attempt.step in run.state.decisions.chosen
    _retry_or_propose(run, attempt, verdict, rejection, is_doubtful=not is_certain)


def _repeated(record: AttemptRejected) -> VerificationResult:
    """Rebuild a recorded rejection as a cached verdict for the same output."""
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
    """Return a rejection for a repeated output that quotes the earlier hint and reasoning."""
    before = verdict.hint or CORRECTION_HINTS.get(verdict.error_type, "")
    return VerificationResult.fail(
        verdict.error_type,
        hint=f"{REPEAT_NOTICE} {before}".rstrip(),
        reasoning=f"the same output was rejected before: {verdict.reasoning or before}",
        verifier=_MEMORY,
        evidence=verdict.evidence,
        is_fact=is_fact,
    )


def verifier_failed(
    run: Run, attempt: Attempt, why: str, failure: VerifierFault | None = None
) -> None:
    """Retry a failed verifier a few times, then store the output and wait for the verifier.

    A fault never counts as a pass and never uses one of the step's retries. If the verifier gives a
    retry time, it is not called earlier. A fault that needs an operator is not retried immediately.
    """
    attempt.faults += 1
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
        attempt.phase, attempt.due = Phase.FAULTED, run.now + delay_s
        return
    run.release(attempt, "released")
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
    cost, booked = attempt.cost, attempt.booked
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
    output = run.stored(attempt.payload)
    attempt.booked = attempt.cost
    return OutputProposed(
        attempt.step,
        attempt.lineage,
        attempt.number,
        inputs,
        output,
        certificate,
        attempt.cost,
        run.now,
        attempt.sample,
    )


def _propose(run: Run, attempt: Attempt, certificate: Certificate) -> None:
    """Pass an output to a human, because it needs approval or the verifiers cannot decide."""
    outcome = {"pass": "success", "reject": "exhausted"}.get(certificate.kind, "abstained")
    run.release(attempt, "disputed" if certificate.is_disagreement else outcome)
    attempt.certificate, attempt.is_probe = certificate, False
    run.persist(_proposal(run, attempt, certificate))
    if certificate.passed or run.policies.on_undecided == "ask":
        _await_approval(run, attempt)
    else:
        name, verifier = run.plan.name(attempt.step), certificate.verifier
        remedy = "Pick a candidate" if certificate.is_disagreement else "Review the output"
        why = (
            f"{_undecided_reason(run, certificate)}; on_undecided='fail' does not allow "
            f"waiting for a human. {remedy}, or retry the run."
        )
        run.fail(attempt.step, "OutputUndecided", f"step {name!r}: {why}", verifier=verifier)


def _await_approval(run: Run, attempt: Attempt) -> None:
    assert attempt.certificate is not None
    attempt.phase, attempt.due = Phase.APPROVAL, None
    approval = attempt.certificate.approval
    why = (
        _undecided_reason(run, attempt.certificate)
        if not attempt.certificate.passed
        else ""
        if approval in (APPROVAL_NEEDED, APPROVAL_NOT_NEEDED)
        else approval
    )
    if attempt.certificate.is_held and (earlier := run.state.decisions.of(attempt.step)):
        why = "; ".join(filter(None, [why, describe(earlier[-1], run.state.subject(attempt.step))]))
    cause = attempt.certificate.cause
    attempt.waits_for = Wait(
        "approval", run.plan.name(attempt.step), why, cause="" if cause == "approval" else cause
    )


def _undecided_reason(run: Run, certificate: Certificate) -> str:
    """Explain why an undecided output needs a human, including the verifier's reasoning."""
    remarks = certificate.remarks or Remarks()
    is_generic = remarks.hint in CORRECTION_HINTS.values()
    finding = remarks.reasoning or ("" if is_generic else remarks.hint)
    is_chosen = certificate.tally is not None or certificate.step in run.state.decisions.chosen
    if certificate.is_disagreement:
        summary, remarks_text = "the voters did not agree", remarks.reasoning
        if edit := run.state.of(certificate.step).invalid_edit:
            remarks_text += f"; invalid edit: {edit.problem}"
    elif certificate.is_blame:
        summary = f"blamed by {certificate.verifier.removeprefix(BLAME)}"
        remarks_text = finding
    elif certificate.kind == "reject" and run.state.of(certificate.step).original:
        summary, remarks_text = f"{certificate.verifier} rejected the edit", finding
    elif certificate.kind == "reject" and is_chosen and not certificate.cached:
        summary = f"{certificate.verifier} rejected the chosen output"
        remarks_text = finding
    elif certificate.kind == "reject" and not run.state.rejected_before(
        certificate.step, certificate.output, certificate.sample
    ):
        summary, remarks_text = f"{certificate.verifier} rejected the output", finding
    elif certificate.kind == "reject":
        summary, remarks_text = (
            f"the step returned the same output after {certificate.verifier} rejected it",
            finding,
        )
    else:
        summary, remarks_text = (
            "the verifier abstained",
            "; ".join(filter(None, [remarks.reasoning, remarks.hint])),
        )
    return ": ".join(filter(None, [summary, remarks_text]))[:_MAX_DETAIL_CHARS]
