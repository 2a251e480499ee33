"""The records that admit, claim, park, finish and reopen a run."""

from array import array

from msgspec.structs import replace

from agentraft_ray._core.protocol.data.plan import Plan, fingerprint_of, plan_of
from agentraft_ray._core.protocol.data.records import (
    OwnerClaimed,
    RunAdmitted,
    RunFinished,
    RunParked,
    RunReopened,
    RunResumed,
)
from agentraft_ray._core.protocol.data.values import Rerun
from agentraft_ray._core.protocol.folding.checks import drop_check
from agentraft_ray._core.protocol.folding.children import (
    outdate_after_rejection,
    outdate_inherited,
    outdate_on_request,
)
from agentraft_ray._core.protocol.folding.costs import charge
from agentraft_ray._core.protocol.folding.decisions import drop_defaults
from agentraft_ray._core.protocol.folding.holders import end_recall, release_restarted_steps
from agentraft_ray._core.protocol.folding.progress import edit_progress, rewind_journal, unpark
from agentraft_ray._core.protocol.folding.samples import end_poll
from agentraft_ray._core.protocol.folding.validation import reject_record
from agentraft_ray._core.protocol.state.history import StepHistory
from agentraft_ray._core.protocol.state.impact import REDRAWN
from agentraft_ray._core.protocol.state.reached_steps import find_identity_changes
from agentraft_ray._core.protocol.state.run_state import REOPENED, RunState, digest_of_task
from agentraft_ray._util.identity import OwnerToken
from agentraft_ray.taxonomy import FREE


def apply_run_admitted(state: RunState, record: RunAdmitted) -> None:
    if state.index or record.run != state.run_id:
        reject_record(state, f"unexpected submission record for run {record.run}")
    if record.fingerprint != fingerprint_of(record.plan):
        reject_record(state, "the fingerprint does not match the plan")
    state.plan = state.submitted_plan = plan_of(record.plan)
    state.task = record.task
    state.task_digest = digest_of_task(record.task)
    state.admitted_at = record.at
    state.forked_from = record.forked_from
    state.retried_at = 0.0 if record.forked_from is None else record.at
    state.copy_of = record.copy_of
    state.keys_of = record.keys_of
    state.ids_of = record.ids_of
    if record.rechecked:
        state.rechecked = frozenset(record.rechecked)
        state.on_reject = record.on_reject
    state.fork_reruns = record.reruns
    if record.may_skip_effects and record.forked_from is not None:
        state.skippable_before = record.forked_from[1]
    if record.decisions or record.discards:
        _inherit(state, record)
    state.trace = record.trace
    state.impact.repeated = frozenset(record.repeated)
    for step in state.plan.covered:
        if state.plan.name(step) in state.rechecked:
            state.impact.note(step, REDRAWN, state.plan)
    size = state.plan.size
    state.commit_flags = bytearray(size)
    state.commit_positions = array("Q", bytes(8 * size))
    state.commit_digests = bytearray(32 * size)
    state.ready = set(state.plan.roots)
    if hint := record.task.hint:
        state.histories[size - 1] = StepHistory(hint=hint, feedback=(-1, hint))


def _inherit(state: RunState, record: RunAdmitted | RunReopened) -> None:
    if record.decisions is not None:
        state.decisions.reset(record.decisions)
        for step in state.progress:
            drop_defaults(state, step)
    if "samples" in record.discards:
        state.kept_samples.clear()
    state.has_discarded |= bool(record.discards)


def apply_owner_claimed(state: RunState, record: OwnerClaimed) -> None:
    state.token = OwnerToken(record.epoch, record.owner)
    state.traced_epochs = (state.traced_epochs[1], record.trace)
    if record.plan is not None and not state.is_copied():
        _change_plan(state, plan_of(record.plan))
    if (code := record.code) is not None and not state.is_copied():
        # A cluster may see other variables and files than its client, so only changes count.
        if not code.is_remote or state.version not in ("", code.version):
            state.versions = state.versions | {code.version: state.index}
        state.version = code.version
    if state.forked_from is not None and state.index == state.forked_from[1]:
        state.claims = 0  # This claim is by the process that created the fork, not by an owner.
        outdate_inherited(state, state.started_children)
        release_restarted_steps(state)
        state.in_flight = FREE
    elif state.parked is not None:
        # The previous owner had recorded a wait, so this claim follows no crash during work.
        state.claims = 1
    elif not state.is_before_last_chance:
        state.claims += 1
    unpark(state, record.at)
    state.resumed_at = 0.0
    # The previous owner's executions may have spent their reserves, so those stay charged.
    state.reservations.clear()


def _change_plan(state: RunState, plan: Plan) -> None:
    for problem in (*plan.find_losses(state.submitted_plan), *find_identity_changes(state, plan)):
        reject_record(state, f"the new plan cannot continue the run, because {problem}")
    for step in filter(state.is_committed, range(state.plan.size)):
        if (checks := state.commit_checks(step)) != plan.checks(step):
            state.other_checks[step] = checks
    size = plan.size
    state.commit_flags = state.commit_flags[:size].ljust(size, b"\0")
    state.commit_digests = state.commit_digests[: 32 * size].ljust(32 * size, b"\0")
    state.commit_positions = state.commit_positions[:size] + array("Q", [0]) * (
        size - state.plan.size
    )
    state.binding_cache.clear()
    state.plan = plan
    if any(step >= size for step in state.decisions.by_step):  # These decide about effects.
        moved = (
            replace(decision, step=min(decision.step, size - 1))
            for decision in state.decisions.all()
        )
        state.decisions.reset(tuple(moved))
    for step in range(size):
        if not state.is_committed(step) and all(map(state.is_committed, plan.parents(step))):
            state.ready.add(step)


def apply_run_parked(state: RunState, record: RunParked) -> None:
    if state.parked is None:  # The reasons may change during a single wait.
        if record.since and state.resumed_at:  # The run resumed only for a probe that failed.
            state.paused_s += max(0.0, record.at - state.resumed_at)
        state.parked_at = record.at
        state.waits_since = record.since or record.at
        state.resumed_at = 0.0
    state.parked = record.waits
    state.parked_position = state.index
    state.has_answered = state.has_answered or record.has_answered


def apply_run_resumed(state: RunState, record: RunResumed) -> None:
    unpark(state, record.at)
    state.resumed_at = record.at


def apply_run_finished(state: RunState, record: RunFinished) -> None:
    if record.outcome == "succeeded" and state.committed != state.plan.size:
        reject_record(state, "the run is marked as succeeded before all steps are committed")
    unpark(state, record.at)
    charge(state, record.late)
    state.finished = record


def _discard_progress(state: RunState) -> None:
    """Forget the calls, questions and unfinished votes of all open steps."""
    for step, progress in state.progress.items():
        progress.journal = None
        progress.questions = {}
        if progress.proposal is None:
            end_poll(state, step)


def apply_run_reopened(state: RunState, record: RunReopened) -> None:
    if record.is_completion and (failed := state.failed_step) is not None:
        edit_progress(state, failed).unfilled = state.index
    finished = state.finished
    was_accuser = state.blames_node
    state.finished = None
    if finished is None or (finished.outcome == "succeeded" and not record.is_correction):
        reject_record(state, "only a failed or cancelled run can be retried")
    else:  # The run has no owner yet, and the time since it ended does not count.
        state.parked = REOPENED
        state.parked_at = finished.at
    state.token = OwnerToken(record.epoch, record.owner)
    state.reservations.clear()
    if record.is_correction:
        return
    state.reopened_position = state.revived_position = state.index
    if record.budget is not None:
        state.plan = state.plan.within(record.budget)
    state.retried_at = max(state.retried_at, record.at)
    if record.may_skip_effects and not state.is_copied():
        state.skippable_before = state.index
    if record.is_fresh:
        _discard_progress(state)
        state.tool_results.clear()
    _withdraw_questions_about_effects(state)
    state.impact.repeated |= {*filter(state.has_started, state.plan.covered & {*record.steps})}
    for step in record.steps:
        _restart(state, step, keeps_calls=was_accuser)
    if rerun := Rerun.from_arguments(record.discards, is_fresh=record.is_fresh):
        outdate_on_request(state, rerun)
    release_restarted_steps(state)
    if not state.is_copied():
        _inherit(state, record)


def _withdraw_questions_about_effects(state: RunState) -> None:
    """Let steps ask again, because a human may have undone the effects since the run ended."""
    for progress in state.progress.values():
        questions = progress.questions.items()
        progress.questions = {key: question for key, question in questions if not question.effects}


def _restart(state: RunState, step: int, *, keeps_calls: bool) -> None:
    if step not in state.ready:
        reject_record(state, f"step {step} is not ready to run")
    history = state.histories.setdefault(step, StepHistory())
    end_poll(state, step)
    state.decisions.restart(step)
    end_recall(state, step)
    drop_check(state, step)
    if not keeps_calls:
        rewind_journal(state, step)
    # A failed child is retried instead, so that it keeps its commits as this run does. A graph
    # continues at the node that has failed.
    failed = state.started_children.keys() - state.effects.keys()
    outdate_after_rejection(state, step, failed | state.node_keys(step))
    if state.step_progress(step).proposal:  # The attempt that proposed the output is over.
        history.attempt += 1
    state.progress[step] = edit_progress(state, step).copy_for_retry()
    history.reset_retries()
