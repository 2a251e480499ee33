"""The entry points of the fold, and the function that applies each type of record."""

from collections.abc import Callable, Iterable
from typing import Any

from agentraft_ray._core.protocol.data.records import (
    AttemptFailed,
    AttemptRejected,
    AttemptStarted,
    CallRecorded,
    CallsEstimated,
    CallsForgotten,
    CheckRequested,
    ChildCharged,
    CommandTaken,
    CommitBlamed,
    CostBooked,
    CostReported,
    DecisionApplied,
    DecisionDeferred,
    FieldsCounted,
    OutputProposed,
    OwnerClaimed,
    Record,
    RolledBack,
    RunAdmitted,
    RunFinished,
    RunParked,
    RunReopened,
    RunResumed,
    SampleKept,
    SampleRecorded,
    StepCommitted,
    decode_record,
)
from agentraft_ray._core.protocol.folding.attempts import (
    apply_attempt_failed,
    apply_attempt_rejected,
    apply_output_proposed,
    apply_step_committed,
)
from agentraft_ray._core.protocol.folding.calls import apply_call_recorded, apply_calls_forgotten
from agentraft_ray._core.protocol.folding.checks import apply_check_requested, apply_commit_blamed
from agentraft_ray._core.protocol.folding.costs import (
    apply_attempt_started,
    apply_calls_estimated,
    apply_child_charged,
    apply_cost_booked,
    apply_cost_reported,
)
from agentraft_ray._core.protocol.folding.decisions import (
    apply_command_taken,
    apply_decision,
    apply_decision_deferred,
)
from agentraft_ray._core.protocol.folding.lifecycle import (
    apply_owner_claimed,
    apply_run_admitted,
    apply_run_finished,
    apply_run_parked,
    apply_run_reopened,
    apply_run_resumed,
)
from agentraft_ray._core.protocol.folding.rollbacks import apply_rolled_back
from agentraft_ray._core.protocol.folding.samples import (
    apply_fields_counted,
    apply_sample_kept,
    apply_sample_recorded,
)
from agentraft_ray._core.protocol.folding.validation import reject_record
from agentraft_ray._core.protocol.state.run_state import RunState, reject_copy
from agentraft_ray._util.identity import chain
from agentraft_ray.taxonomy import FREE


def apply_record(state: RunState, record: Record, stored: bytes) -> None:
    """Apply the next record, or raise `LogCorrupted` if it is invalid at this position."""
    kind = type(record)
    if not state.index and kind is not RunAdmitted:
        reject_record(state, "the first record must be the submission of the run")
    if state.copy_of is not None and state.index >= state.copy_of[1]:
        reject_copy(state.run_id, state.copy_of)
    if state.finished is not None and kind is not RunReopened:
        reject_record(state, "the run has already finished")
    cost = state.cost
    try:
        stage = _charged_stage(state, record) if state.index and state.plan.has_voters else None
        _APPLY[kind](state, record)
        state.impact.add(record, state.index, state.plan, cost, state.cost)
        if stage is not None:
            step, number = stage
            state.answers.add(record, step, state.plan.step(step), number, state.cost.less(cost))
    except (LookupError, ArithmeticError, ValueError) as error:
        # The record has an unknown step, a malformed digest or a similar defect.
        reject_record(state, f"{type(error).__name__}: {error}")
    state.head = chain(state.head, stored)
    state.index += 1
    if state.forked_from is not None and state.index <= state.forked_from[1]:
        state.inherited = (state.cost, state.charged)
        state.inherited_rejections = state.rejected_count
        state.attempts_ended = 0
        state.impact.extra = FREE


def _charged_stage(state: RunState, record: Record) -> tuple[int, int] | None:
    """Return the step and stage that a record may charge, if that step has voters."""
    match record:
        case StepCommitted() | AttemptRejected():
            step = record.certificate.step
        case (
            SampleRecorded() | AttemptFailed() | OutputProposed() | CallRecorded() | CostReported()
        ):
            step = record.step
        case _:
            return None
    return (step, state.stage(step).number) if state.plan.step(step).voters else None


_APPLY: dict[type, Callable[[RunState, Any], None]] = {
    RunAdmitted: apply_run_admitted,
    OwnerClaimed: apply_owner_claimed,
    AttemptStarted: apply_attempt_started,
    SampleRecorded: apply_sample_recorded,
    SampleKept: apply_sample_kept,
    DecisionApplied: apply_decision,
    DecisionDeferred: apply_decision_deferred,
    FieldsCounted: apply_fields_counted,
    OutputProposed: apply_output_proposed,
    StepCommitted: apply_step_committed,
    AttemptRejected: apply_attempt_rejected,
    AttemptFailed: apply_attempt_failed,
    CallRecorded: apply_call_recorded,
    CallsForgotten: apply_calls_forgotten,
    RolledBack: apply_rolled_back,
    CheckRequested: apply_check_requested,
    CommitBlamed: apply_commit_blamed,
    CommandTaken: apply_command_taken,
    RunParked: apply_run_parked,
    RunResumed: apply_run_resumed,
    CostReported: apply_cost_reported,
    CallsEstimated: apply_calls_estimated,
    ChildCharged: apply_child_charged,
    CostBooked: apply_cost_booked,
    RunFinished: apply_run_finished,
    RunReopened: apply_run_reopened,
}


def fold(run_id: str, records: Iterable[tuple[Record, bytes]] | Iterable[bytes]) -> RunState:
    """Compute the state of a run from its log.

    Each item of `records` is the stored bytes, or (record, stored bytes) if the host has decrypted
    it.
    """
    state = RunState(run_id)
    for item in records:
        record, stored = (decode_record(item), item) if isinstance(item, bytes) else item
        apply_record(state, record, stored)
    return state
