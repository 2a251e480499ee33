"""The record that removes the commits of a blamed step and of its dependents."""

from agentraft_ray._core.protocol.data.messages import Finding
from agentraft_ray._core.protocol.data.records import RolledBack
from agentraft_ray._core.protocol.data.values import HUMAN, Rerun
from agentraft_ray._core.protocol.folding.attempts import build_finding, note_draft
from agentraft_ray._core.protocol.folding.children import (
    children_in,
    go_back_to_node,
    note_accusation,
    outdate,
)
from agentraft_ray._core.protocol.folding.decisions import request_retry
from agentraft_ray._core.protocol.folding.holders import note_former_sources, release_calls
from agentraft_ray._core.protocol.folding.progress import edit_progress, note_progress
from agentraft_ray._core.protocol.folding.samples import end_poll
from agentraft_ray._core.protocol.folding.validation import check_binding, reject_record
from agentraft_ray._core.protocol.state.history import BlamedOutput, StepHistory
from agentraft_ray._core.protocol.state.progress import StepProgress
from agentraft_ray._core.protocol.state.run_state import RunState


def apply_rolled_back(state: RunState, record: RolledBack) -> None:
    _check_rollback(state, record)
    if record.then == "replace":
        _replace_commit(state, record.suspect)
        note_progress(state, record.at)
        return
    state.rollbacks += record.then != "redo"
    blamed = record.suspect
    removed_steps = state.with_dependents(record.suspect)
    is_review = record.then == "review"
    finding = build_finding(state, record, record.certificate.verifier)
    history = state.histories.setdefault(blamed, StepHistory())
    if record.then not in ("revise", "redo"):
        note_accusation(state, blamed, finding, is_kept=is_review)
    if not record.child and record.then != "redo":
        _reject_commit(state, record, finding)
    if len(state.blamed_steps) > 1:  # This rollback may remove the other blames.
        state.revived_position = state.index
    state.kept_samples.pop(blamed, None)  # The hint changes its prompt.
    node = None if is_review else state.find_node(blamed, record.child)
    journal = None if node is None else state.kept_journals.get(blamed)
    for step in removed_steps:
        _remove_work(state, step)
        if step != blamed:
            state.histories[step].forget_failures()
    if record.then == "revise":  # Like a rejection, it needs no new approval to run.
        history.rollback_count -= 1
    restarted = removed_steps if journal is None else removed_steps[1:]
    release_calls(state, removed_steps[1:] if is_review else restarted)
    if record.then != "revise":  # The parent has chosen the rule; see `rerun_in_fork`.
        outdate(state, children_in(state, set(restarted)), Rerun.CODE)
    state.binding_cache.clear()
    state.reservations = {
        key: reservation
        for key, reservation in state.reservations.items()
        if key[0] not in removed_steps
    }
    state.ready.add(blamed)
    if finding.is_human and record.then == "retry":
        request_retry(state, blamed)
    state.progress[blamed] = StepProgress(
        opened={b"": state.index},
        blamed_child=finding if record.child else None,
        is_recalled=is_review,
    )
    if node is not None and journal is not None:  # The graph keeps its earlier nodes.
        state.progress[blamed].journal = journal
        state.committed_traces.pop(blamed, None)
        note_former_sources(state, {blamed})
        go_back_to_node(state, blamed, node)
    note_progress(state, record.at)


def _replace_commit(state: RunState, step: int) -> None:
    """Roll back the dependents of a step, whose waiting output then needs all verifiers."""
    dependents = state.with_dependents(step)[1:]
    for other in dependents:
        _remove_work(state, other)
        state.histories[other].forget_failures()
    release_calls(state, dependents)
    outdate(state, children_in(state, set(dependents)), Rerun.CODE)
    state.binding_cache.clear()
    del state.checks[step]
    edit_progress(state, step).blame = None
    if not state.decisions.choice(step, state.proposed[step].output.digest):
        state.decisions.restart(step)


def _reject_commit(state: RunState, record: RolledBack, finding: Finding) -> None:
    """Prepare the retry of a step whose committed output is blamed."""
    step = record.suspect
    history = state.histories[record.suspect]
    trace = state.trace_of(step)
    context = state.context_digest(step)
    history.add_rejection(record, trace, state.own_child_keys(step), context)
    history.add_rejected_calls(trace.positions, context)
    is_noted = record.then == "revise" and bool(state.task.notes)
    output = state.output_digest(step)
    note_draft(state, step, record.certificate, output, trace, is_noted=is_noted)
    if record.then != "revise":  # The task of a child run has its parent's hint.
        history.add_finding(record, state.stage(step).voters)
        blamed = BlamedOutput(finding, trace.evidence, record.accuser)
        if record.certificate.is_retryable:  # A doubt is no reason to remember an output.
            history.blamed[context, state.output_digest(step)] = blamed
    if not record.certificate.is_retryable and (stage := state.escalation(step)):
        history.rejections = stage
    elif record.then in ("retry", "revise") and not finding.is_human:
        history.rejections += 1


def _check_rollback(state: RunState, record: RolledBack) -> None:
    blamed = record.suspect
    blame = state.step_progress(record.accuser).blame
    is_open = record.then == "redo" and blamed in state.ready
    if not is_open and (not 0 <= blamed < state.plan.size or not state.has_commit(blamed)):
        reject_record(state, "the rolled-back step is not committed")
    needs_blame = record.accuser >= 0
    if needs_blame and (blame is None or blame[0] != blamed):
        reject_record(state, "the rolled-back step was not blamed")
    if record.removed != state.dependents(blamed):
        reject_record(state, "a rollback must remove exactly the blamed step and its dependents")
    if record.certificate.kind != "reject" or record.certificate.step != blamed:
        reject_record(state, "the rollback has no verdict that rejects the blamed step")
    check_binding(state, record.certificate, state.output_digest(blamed))
    is_human = record.certificate.verifier.startswith(HUMAN)
    is_limited = record.then not in ("review", "redo", "replace") and not is_human
    if is_limited and state.rollbacks >= state.plan.policies.max_rollbacks:
        reject_record(state, "the run has no rollbacks left")


def _remove_work(state: RunState, step: int) -> None:
    """Remove the commit or the progress of a step that is rolled back."""
    end_poll(state, step)
    state.decisions.restart(step)
    history = state.histories.setdefault(step, StepHistory())
    history.count_rollback()
    history.attempts_ended += state.has_commit(step)
    state.checks.pop(step, None)
    state.kept_journals.pop(step, None)
    state.committed -= state.commit_flags[step]
    state.commit_flags[step] = 0
    state.ready.discard(step)
    state.progress.pop(step, None)
