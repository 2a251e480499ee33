"""The records that reserve budget and charge costs."""

from agentraft_ray._core.protocol.data.records import (
    AttemptStarted,
    CallsEstimated,
    ChildCharged,
    CostBooked,
    CostReported,
)
from agentraft_ray._core.protocol.folding.progress import edit_progress
from agentraft_ray._core.protocol.folding.validation import check_attempt
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray.taxonomy import FREE, Cost


def apply_attempt_started(state: RunState, record: AttemptStarted) -> None:
    check_attempt(state, record.step, record.lineage, record.attempt)
    state.reservations[record.step, record.attempt, record.sample] = record.reserved
    state.attempts_started += 1
    state.charged = state.charged + record.reserved


def apply_cost_reported(state: RunState, record: CostReported) -> None:
    check_attempt(state, record.step, record.lineage, record.attempt)
    charge_part(state, record.step, record.attempt, record.cost, record.sample)


def apply_calls_estimated(state: RunState, record: CallsEstimated) -> None:
    state.in_flight = record.in_flight
    state.estimated = state.estimated + record.lost
    charge(state, record.lost)


def apply_child_charged(state: RunState, record: ChildCharged) -> None:
    state.child_totals[record.child] = record.total
    if record.child in state.children:
        state.children[record.child] = not record.has_ended
    state.of_children += record.added
    state.cost += record.added.cost
    state.charged += record.added.charged
    state.estimated += record.added.estimated


def apply_cost_booked(state: RunState, record: CostBooked) -> None:
    charge(state, record.cost)
    for key in record.given_up:
        state.reservations.pop(key, None)
    for key in record.unmade:
        state.charged = state.charged.less(state.reservations.pop(key, FREE))
    state.attempts_started -= len(record.unmade)


def keep_reserved(state: RunState, step: int, attempt: int) -> None:
    """Leave an abandoned attempt's reserved budget charged, as its real cost is unknown."""
    for key in state.reservation_keys(step, attempt):
        del state.reservations[key]


def settle_attempt(state: RunState, step: int, attempt: int, cost: Cost) -> None:
    """Charge an attempt's unrecorded cost, and release the budget reserved for it.

    Budget that was reserved under an earlier owner of the run stays charged.
    """
    progress = state.step_progress(step)
    if progress.booked is not FREE:
        cost = cost.less(progress.booked)
        progress.booked = FREE
    if progress.proposal is not None:
        booked = progress.proposal.cost
        progress.proposal = None
        cost = cost.less(booked)
        # The proposal already released the reservation. Charge again if the price has since
        # become unknown or more tokens were used, because a verifier may be called repeatedly.
        if booked.usd is not None or cost.tokens > 0:
            charge(state, cost)
            return
    # As long as nothing was reserved, `cost` and `charged` share one object.
    if state.charged is state.cost and not state.reservations:
        state.charged = state.cost = state.cost + cost
        return
    state.cost = state.cost + cost
    reserved = sum(
        [state.reservations.pop(key) for key in state.reservation_keys(step, attempt)],
        FREE,
    )
    state.charged = state.charged + state.chargeable_cost(cost, reserved).less(reserved)


def charge_part(state: RunState, step: int, attempt: int, cost: Cost, sample: int = 0) -> None:
    """Charge a running attempt's cost so far against the budget reserved for it."""
    if cost == FREE:
        return
    edit_progress(state, step).booked += cost
    keys = state.reservation_keys(step, attempt)
    if not keys:
        charge(state, cost)
        return
    key = (step, attempt, sample)
    if key not in keys:
        key = keys[0]
    reserved = state.reservations[key]
    priced = state.chargeable_cost(cost, reserved)
    used = Cost(
        min(priced.tokens, reserved.tokens),
        min(priced.usd_at_least, reserved.usd_at_least),
        min(priced.seconds, reserved.seconds),
    )
    state.reservations[key] = reserved.less(used)
    state.cost = state.cost + cost
    state.charged = state.charged + priced.less(used)


def charge(state: RunState, cost: Cost) -> None:
    """Add a cost for which no budget is reserved."""
    is_all = state.charged is state.cost
    state.cost = state.cost + cost
    budget = state.plan.policies.budget
    # As for attempts, an unknown price counts as one reservation.
    if cost.usd is None and budget is not None:
        state.charged = state.charged + state.chargeable_cost(cost, budget.reserved)
        return
    state.charged = state.cost if is_all else state.charged + cost
