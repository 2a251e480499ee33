"""The records that apply new checks to stored outputs."""

from agentraft_ray._core.protocol.data.messages import Finding
from agentraft_ray._core.protocol.data.records import CheckRequested, CommitBlamed, OutputProposed
from agentraft_ray._core.protocol.folding.progress import edit_journal, edit_progress, note_progress
from agentraft_ray._core.protocol.folding.validation import check_payload, reject_record
from agentraft_ray._core.protocol.state.journal import enclosing_paths
from agentraft_ray._core.protocol.state.progress import PendingCheck
from agentraft_ray._core.protocol.state.run_state import RunState


def apply_check_requested(state: RunState, record: CheckRequested) -> None:
    step = record.step
    waiting = state.step_progress(record.step).proposal
    if not state.is_copied() or record.is_committed != state.has_commit(step):
        reject_record(state, "only a fork can check the outputs that it has copied")
    is_waiting = waiting is not None and not record.is_committed
    stored = waiting.output.digest if waiting and is_waiting else state.output_digest(step)
    check_payload(state, record.output, stored)
    if state.is_committed(step):
        state.commit_flags[step] = 0
        state.committed -= 1
        state.ready.add(step)
        edit_progress(state, step).journal = state.kept_journals.pop(step, None)
    _renew_retries(state, step)
    chosen = state.decisions.choice(step, stored)
    if chosen is not None:  # The copied records have only the first stage of the decision.
        chosen = next(
            (decision for decision in state.decisions.of(step) if decision.id == chosen.id), chosen
        )
    state.checks[step] = PendingCheck(record, state.history(step).attempt, chosen)
    restore_output(state, step)
    if record.replays:
        _prepare_replay(state, step)


def continue_with_checks(state: RunState, step: int) -> None:
    """Let an open step replay its calls. It raises its open questions and its blame again."""
    if not state.is_copied() or step not in state.ready:
        reject_record(state, "only a fork can check the open steps that it has copied")
    progress = edit_progress(state, step)
    progress.checks_children = True
    progress.questions = {}
    progress.blame = None
    _prepare_replay(state, step)
    journal = edit_journal(state, step)
    journal.before_checks = journal.outcomes | journal.before_checks


def _prepare_replay(state: RunState, step: int) -> None:
    """Let a step request its child runs again, including those inside its calls."""
    progress = edit_progress(state, step)
    journal = edit_journal(state, step)
    progress.proposal = None
    progress.is_recalled = False
    state.committed_traces.pop(step, None)
    children = [path for path, use in journal.effects.items() if use.id in state.started_children]
    outer = {outer for path in children for outer in enclosing_paths(path)} - journal.effects.keys()
    journal.forget(tuple(sorted(outer)), state.index)


def _renew_retries(state: RunState, step: int) -> None:
    """Give fresh retries to the steps that a new check may blame. A vote keeps its stage."""
    for other, history in state.histories.items():
        if other == step or state.plan.depends_on(step, other):
            history.errors = 0
            if not state.plan.step(other).voters:
                history.rejections = 0
    if step in state.histories:  # The verifiers of these rejections may be gone.
        state.histories[step].rejected = {}
        state.histories[step].all_rejected_calls = {}


def restore_output(state: RunState, step: int) -> None:
    """Let the stored output of a pending check wait for its verdict."""
    check = state.checks[step]
    progress = edit_progress(state, step)
    history = state.history(step)
    request = check.request
    earlier = progress.proposal or check.request.certificate
    progress.proposal = OutputProposed(
        step=step,
        lineage=history.rollback_count,
        attempt=history.attempt,
        inputs=state.inputs_digest(step),
        output=request.output,
        certificate=None,
        cost=request.cost,
        at=request.at,
        sample=earlier.sample if earlier else 0,
    )
    progress.blame = None
    progress.questions = {}
    state.decisions.chosen.pop(step, None)
    if check.chosen is not None:
        state.decisions.chosen[step] = check.chosen
    if request.is_committed:
        progress.original = None
        progress.is_recalled = True


def apply_commit_blamed(state: RunState, record: CommitBlamed) -> None:
    step = record.accuser
    blamed = record.suspect
    if step not in state.checks or not (blamed == step or state.plan.depends_on(step, blamed)):
        reject_record(state, "the blame does not come from the check of a stored output")
    finding = Finding(
        check=record.check,
        error_type=record.error_type,
        hint=record.hint,
        reasoning=record.reasoning,
        child=record.child,
        position=state.index,
        recheck=record.recheck,
        decision=record.decision,
        is_retryable=record.is_retryable,
    )
    edit_progress(state, step).blame = blamed, finding
    note_progress(state, record.at)


def end_check(state: RunState, step: int, output: bytes) -> None:
    """Prepare the commit of an output in a run that checks stored outputs."""
    if state.has_commit(step) and output != state.output_digest(step):
        reject_record(state, "another output cannot replace a commit without a rollback")
    if state.checks.pop(step, None):
        state.attempts_ended -= 1  # The origin has counted the attempt.
        # The dependents that are ready are bound to the position of the earlier commit.
        state.binding_cache = {step: state.binding_cache[step]}
    if state.plan.name(step) in state.rechecked:
        state.kept_journals[step] = state.step_progress(step).journal


def drop_check(state: RunState, step: int) -> None:
    """End the check of a waiting output that is discarded. A commit needs a rollback."""
    if step in state.checks and not state.has_commit(step):
        del state.checks[step]
