"""The records that end an attempt: a proposal, a commit, a rejection or a failure."""

from msgspec.structs import replace

from agentraft_ray._core.protocol.data.messages import Finding, RejectedDraft
from agentraft_ray._core.protocol.data.records import (
    AttemptFailed,
    AttemptRejected,
    OutputProposed,
    RolledBack,
    StepCommitted,
    certificate_with_remarks,
)
from agentraft_ray._core.protocol.data.values import HUMAN, Certificate, Remarks
from agentraft_ray._core.protocol.folding.checks import drop_check, end_check
from agentraft_ray._core.protocol.folding.children import go_back_to_child, outdate_after_rejection
from agentraft_ray._core.protocol.folding.costs import keep_reserved, settle_attempt
from agentraft_ray._core.protocol.folding.decisions import (
    add_decision,
    offer_earlier_value,
    settle_decision,
)
from agentraft_ray._core.protocol.folding.holders import end_recall
from agentraft_ray._core.protocol.folding.progress import (
    edit_journal,
    edit_progress,
    last_visit_position,
    note_progress,
    rewind_journal,
)
from agentraft_ray._core.protocol.folding.samples import note_finding
from agentraft_ray._core.protocol.folding.validation import (
    check_approval,
    check_attempt,
    check_payload,
    check_subject,
    check_vote,
    reject_record,
)
from agentraft_ray._core.protocol.state.blames import blame_check_name
from agentraft_ray._core.protocol.state.history import STEP_VERIFIER, StepHistory
from agentraft_ray._core.protocol.state.run_state import COMMITTED, DIGEST_FIELD, RunState
from agentraft_ray._core.protocol.state.trace import Trace
from agentraft_ray.taxonomy import CORRECTION_HINTS, ErrorType, FailureCause

FAILURE_HINTS = {
    FailureCause.RAISED.value: (
        "The last attempt stopped with an error before it returned anything."
    ),
    FailureCause.TIMED_OUT.value: (
        "The last attempt took too long and was stopped. Do less, or do it faster."
    ),
    FailureCause.NOT_ENCODABLE.value: (
        "The last attempt returned something that is not plain data. Return text, numbers, lists "
        "and maps."
    ),
    FailureCause.TOO_LARGE.value: "The last attempt returned too much data. Return less.",
    FailureCause.NO_MAJORITY.value: (
        "The samples of the last attempt did not agree. Be more precise."
    ),
}
"""The hint after an attempt that ended without an output, by `FailureCause`."""

_ABANDONED_CAUSES = frozenset({FailureCause.TIMED_OUT.value, FailureCause.WORKER_LOST.value})


def apply_output_proposed(state: RunState, record: OutputProposed) -> None:
    check_attempt(state, record.step, record.lineage, record.attempt)
    check_payload(state, record.output, record.output.digest)
    if record.inputs != state.inputs_digest(record.step):
        reject_record(state, "the proposed output was computed from different inputs")
    if record.certificate is not None:
        check_subject(state, record.certificate, record.output.digest)
        remarks = record.certificate.remarks
        note_finding(
            state, record.certificate, (remarks.reasoning or remarks.hint) if remarks else ""
        )
    for output, finding in record.candidate_findings:
        state.poll(record.step).outputs[output].finding = finding
    settle_attempt(state, record.step, record.attempt, record.cost)
    edit_progress(state, record.step).proposal = record
    if not state.check_of(record.step, record.output.digest):
        drop_check(state, record.step)
    if chosen := state.decisions.choice(record.step, record.output.digest):
        # The command that has chosen this value had only its digest.
        add_decision(state, replace(chosen, output=record.output))
    edit_progress(state, record.step).opened[b""] = state.index
    note_progress(state, record.at)


def apply_step_committed(state: RunState, record: StepCommitted) -> None:
    certificate = record.certificate
    output = record.output
    plan = state.plan
    status = state.commit_flags
    step = certificate.step
    check_subject(state, certificate, output.digest)
    check_payload(state, output, certificate.output)
    check_approval(state, certificate, plan.step(step))
    check_vote(state, certificate)
    settle_attempt(state, step, certificate.attempt, record.cost)
    state.attempts_ended += 1
    if certificate.model or state.answers.commits:
        state.answers.commits[step % plan.width] = certificate.model, certificate.probability
    if state.rechecked or state.checks:
        end_check(state, step, output.digest)
    if certificate.checks == plan.checks(step):
        state.other_checks.pop(step, None)
    else:
        state.other_checks[step] = certificate.checks
    if (trace := state.trace_of(step, certificate.sample)).positions:
        state.committed_traces[step] = trace
    if step in state.decisions.chosen:
        settle_decision(state, record)
    if state.nodes and state.node_keys(step):  # A blame of one node replays the earlier nodes.
        state.kept_journals[step] = state.step_progress(step).journal
    state.progress.pop(step, None)
    if (history := state.histories.get(step)) is not None:
        history.traceback = ""
        history.evidence = ()
    status[step] = COMMITTED
    state.commit_positions[step] = state.index
    DIGEST_FIELD.pack_into(state.commit_digests, 32 * step, certificate.output)
    state.committed += 1
    state.ready.discard(step)
    del state.binding_cache[step]
    for child in plan.children(step):
        if not status[child] and all(map(status.__getitem__, plan.parents(child))):
            state.ready.add(child)
    note_progress(state, record.at)


def apply_attempt_rejected(state: RunState, record: AttemptRejected) -> None:
    certificate = record.certificate
    step = certificate.step
    check_subject(state, certificate, certificate.output)
    if certificate.kind not in ("reject", "abstain"):
        reject_record(state, "the rejection record has a verdict other than 'reject' or 'abstain'")
    state.decisions.chosen.pop(step, None)
    settle_attempt(state, step, certificate.attempt, record.cost)
    drop_check(state, step)
    state.attempts_ended += 1
    history = state.histories.setdefault(step, StepHistory())
    if record.goes_back:
        _apply_blame(state, record)
    else:
        _discard_output(state, record, history)
    progress = edit_progress(state, step)
    end_recall(state, step)
    progress.original = None
    progress.questions = {}
    if progress.poll:
        progress.poll.picked = None
        progress.poll.counts.clear()
    history.attempt += 1
    history.attempts_ended += 1
    history.outage = None
    history.cause = ""
    history.traceback = ""
    history.message = record.reasoning or record.hint
    history.evidence = record.evidence
    history.failed_at = record.at
    offer_earlier_value(state, step)
    note_progress(state, record.at)


def _discard_output(state: RunState, record: AttemptRejected, history: StepHistory) -> None:
    """Prepare the retry of a step whose own output is rejected."""
    step = record.certificate.step
    finding = record.reasoning or record.hint
    if record.blame >= 0:  # A model would meet another step's hint by inventing a value.
        generic = CORRECTION_HINTS.get(ErrorType(record.certificate.error_type), "")
        record = replace(record, hint=generic, reasoning=finding)
    trace = state.trace_of(step, record.certificate.sample)
    spares_nodes = _is_error_after_nodes(state, record, history)
    history.add_rejection(record, trace, state.own_child_keys(step), state.context_digest(step))
    history.hints_nodes = not spares_nodes
    note_draft(state, step, record.certificate, record.certificate.output, trace)
    history.add_rejected_calls(state.trace_of(step, None).positions, state.context_digest(step))
    history.add_finding(record, state.stage(step).voters)
    note_finding(state, record.certificate, finding)
    edit_progress(state, step).blamed_child = None
    journal = state.step_progress(step).journal
    if record.causes and journal is not None and journal.has_progressed:
        history.has_revised |= record.certificate.verifier != STEP_VERIFIER
        journal.forget(record.causes, state.index)
    elif spares_nodes:
        rewind_journal(state, step)
        outdate_after_rejection(state, step, state.node_keys(step))
    else:
        rewind_journal(state, step, passed=state.node_keys(step))
        outdate_after_rejection(state, step)
    if not record.certificate.is_retryable and (stage := state.escalation(step)):
        # The number of rejections selects a vote's stage, so this skips to the new voters.
        history.rejections = stage
    else:
        history.rejections += not record.is_free
    if record.is_free:
        history.free_since = history.free_since or record.at
    state.rejected_count += state.plan.policies.rollback_on_failure and not state.is_exhausted(step)


def _is_error_after_nodes(state: RunState, record: AttemptRejected, history: StepHistory) -> bool:
    """Return True for a first unusable reply of a model that follows all checked nodes."""
    certificate = record.certificate
    journal = state.step_progress(certificate.step).journal
    is_unusable = (certificate.verifier, certificate.error_type) == (
        STEP_VERIFIER,
        ErrorType.FORMAT.value,
    )
    if not is_unusable or history.rejected_by == STEP_VERIFIER or journal is None:
        return False
    last_visit = last_visit_position(state, certificate.step)
    return last_visit >= 0 and journal.has_reply_after(last_visit)


def note_draft(
    state: RunState,
    step: int,
    certificate: Certificate,
    output: bytes,
    trace: Trace,
    *,
    is_noted: bool = False,
) -> None:
    """Remember a rejected output, unless the step itself has found its reply unusable."""
    context = state.context_digest(step)
    if certificate.verifier.startswith(HUMAN) and (note := state.decisions.latest_note(step)):
        is_noted |= note.output.digest == output
    draft = None
    if certificate.verifier != STEP_VERIFIER:
        draft = RejectedDraft(trace.positions, output, context, is_noted)
    state.histories[step].add_draft(draft, context)


def _apply_blame(state: RunState, record: AttemptRejected) -> None:
    """Note a blame. The accuser keeps its retries, its hint and its calls."""
    step = record.certificate.step
    finding = build_finding(
        state, record, blame_check_name(state, step, record.certificate.verifier)
    )
    if record.blame != step:
        if not state.plan.depends_on(step, record.blame):
            reject_record(state, "the blamed step is not an ancestor")
        edit_progress(state, step).blame = record.blame, finding
        return
    if not _has_effects_after_node(state, step, finding.child):
        go_back_to_child(state, step, finding)
        return
    edit_progress(state, step).blame = step, finding  # A human must allow it, as between steps.
    edit_journal(state, step).forget((), state.index)


def _has_effects_after_node(state: RunState, step: int, name: str) -> bool:
    if state.find_node(step, name) is None:
        return False
    earlier = state.list_ids_before_node(step, name)
    return any(
        effect.step == step and effect.has_acted and key not in earlier
        for key, effect in (state.started_children | state.effects).items()
    )


def build_finding(state: RunState, record: AttemptRejected | RolledBack, check: str) -> Finding:
    """Return the finding of a rejection or rollback, attributed to `check`."""
    verdict = certificate_with_remarks(record)
    reasoning = (verdict.remarks or Remarks()).reasoning
    return Finding(
        check,
        verdict.error_type,
        record.hint,
        reasoning,
        record.child,
        state.index,
        record.recheck,
    )


def apply_attempt_failed(state: RunState, record: AttemptFailed) -> None:
    check_attempt(state, record.step, record.lineage, record.attempt)
    if record.cause in _ABANDONED_CAUSES:
        keep_reserved(state, record.step, record.attempt)
    settle_attempt(state, record.step, record.attempt, record.cost)
    edit_progress(state, record.step).questions = {}
    history = state.histories.setdefault(record.step, StepHistory())
    if record.is_abstention or record.cause == FailureCause.NO_MAJORITY.value:
        # This counts as a rejection, because only rejections advance a vote to its next stage.
        history.rejections += 1
        unusable = state.poll(record.step).calls_of_unusable(record.attempt)
        history.add_rejected_calls(unusable, state.context_digest(record.step))
    else:
        history.errors += 1
    history.attempt += 1
    if not record.is_abstention:
        state.attempts_ended += 1
        history.attempts_ended += 1
    history.final = record.final
    if record.cause == FailureCause.NON_RETRYABLE.value and not record.final:
        history.may_quote = False
    history.outage = record.outage
    history.cause = record.cause
    history.culprit = record.culprit or record.cause.replace("_", " ")
    # An outage is not the step's fault. With a journal, a new hint would change the arguments
    # of calls that are to be replayed.
    if record.outage is None and not state.step_progress(record.step).journal:
        history.hint = FAILURE_HINTS.get(record.cause)
    history.message = record.message
    history.error_type = ""
    history.failed_at = record.at
    history.evidence = ()
    history.traceback = record.traceback
    offer_earlier_value(state, record.step)
    note_progress(state, record.at)
