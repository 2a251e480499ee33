"""Budget rules: reservations, limits for verdicts, and failing a run that is over budget."""

from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from agentraft_ray._core.protocol.data.messages import UsageReport
from agentraft_ray._core.protocol.data.plan import BudgetSpec
from agentraft_ray._core.protocol.data.records import AttemptStarted, ChildCharged
from agentraft_ray._core.protocol.data.values import NO_COST
from agentraft_ray._core.protocol.rules.attempt import Attempt
from agentraft_ray._core.protocol.rules.run import Run
from agentraft_ray.taxonomy import FREE, Allowance, Cost

BATCH_RESOURCES = ("batch_tokens", "batch_usd")
UNPRICED = (
    "A call with an unknown price exhausts any budget in dollars. Set the model's price with "
    "wrap(prices={'model': Price(...)}), install agentraft-ray[prices] for list prices, or "
    "reserve an amount per attempt with Budget(reserve=Cost(usd=...))"
)


def reserve(
    run: Run, step: int, rollback_count: int, number: int, sample: int
) -> tuple[str, float] | None:
    """Reserve the cost of one execution of a step.

    Return None on success, or the (resource, limit) of the budget that is too small.
    """
    budget = run.policies.budget
    if budget is None:
        return None
    exceeded_limit = find_exceeded_limit(run)
    if exceeded_limit is None:
        run.persist(AttemptStarted(step, rollback_count, number, sample, budget.reserved))
    return exceeded_limit


def note_usage(run: Run, attempt: Attempt, call: int, usage: UsageReport) -> None:
    """Log the totals of an execution's child runs, and note the estimate of its calls in flight."""
    if usage.in_flight != FREE or run.in_flight:
        run.in_flight[call] = usage.in_flight
    for report in usage.children:
        known = run.state.child_totals.get(report.child, NO_COST)
        is_found = report.when == "found"
        if is_found and report.child in run.state.children:
            continue  # This run has started the child before, and pays for its spending since.
        added = NO_COST if is_found else report.total.since(known)
        has_ended = report.when == "ended"
        if has_ended or report.total != known:
            step = attempt.step
            rollback_count = attempt.rollback_count
            run.persist(
                ChildCharged(
                    step, rollback_count, report.child, report.total, added, has_ended, run.now
                )
            )


def changes_total(run: Run, cost: Cost) -> bool:
    """Return True if a cost has tokens or dollars, or makes the run's price unknown."""
    is_unpriced = cost.usd is None and run.state.cost.usd is not None
    return bool(cost.tokens or cost.usd_at_least or is_unpriced)


def find_exceeded_limit(run: Run, *, starts: bool = True) -> tuple[str, float] | None:
    """Return (resource, limit) for the first limit that one more execution could exceed.

    If `starts` is False, check for one more verification instead of one more step execution. Return
    None if no limit would be exceeded.
    """
    budget = run.policies.budget
    state = run.state
    if budget is None:
        return None
    charged = state.charged
    needed = budget.reserved if starts else FREE
    if starts and budget.attempts is not None and state.attempts_started >= budget.attempts:
        return "attempts", budget.attempts
    if exhausted := shortfall(budget, charged, needed):
        return exhausted
    if budget.seconds is not None and state.elapsed_s(run.now) >= budget.seconds:
        return "seconds", budget.seconds
    return None


def allowance(run: Run, attempt: Attempt) -> Allowance | None:
    """Return the most that a verdict on the attempt's output may cost.

    This is the remaining budget plus the amount reserved for the attempt. Return None if the run
    has no token or dollar limit.
    """
    budget = limits_spending(run)
    if budget is None:
        return None
    keys = run.state.reservation_keys(attempt.step, attempt.number)
    own = sum((run.state.reservations[key] for key in keys), FREE)
    used = attempt.cost.less(attempt.booked)
    total = run.state.charged.less(own) + run.late + run.state.chargeable_cost(used, own)
    usd = float("inf") if total.usd is None else total.usd
    return Allowance(
        None if budget.tokens is None else max(0, budget.tokens - total.tokens),
        None if budget.usd is None else max(0.0, budget.usd - usd),
        unpriced=bool(budget.reserved.usd),
    )


def within_batch(run: Run, own: Allowance | None, limits: BudgetSpec, used: Cost) -> Allowance:
    """Lower a verdict's allowance to the rest of a batch's budget, and set `run.batch_limits`."""
    left = own or Allowance()
    binding = BudgetSpec()
    if limits.tokens is not None:
        tokens = max(0, limits.tokens - used.tokens)
        if left.tokens is None or tokens < left.tokens:
            left = replace(left, tokens=tokens)
            binding = replace(binding, tokens=limits.tokens)
    if limits.usd is not None:
        is_unknown = used.usd is None and not limits.reserved.usd
        usd = 0.0 if is_unknown else max(0.0, limits.usd - used.usd_at_least)
        if left.usd is None or usd < left.usd:
            left = replace(left, usd=usd, unpriced=bool(limits.reserved.usd))
            binding = replace(binding, usd=limits.usd)
    run.batch_limits = binding
    return left


def find_used_up_limit(run: Run, attempt: Attempt) -> tuple[str, float] | None:
    """Return (resource, limit) if a running step has exhausted the budget, otherwise None."""
    budget = run.policies.budget
    left = allowance(run, attempt)
    if budget is None or left is None:
        return None
    if budget.tokens is not None and left.tokens == 0:
        return "tokens", budget.tokens
    return ("usd", budget.usd) if budget.usd is not None and left.usd == 0.0 else None


def limits_spending(run: Run) -> BudgetSpec | None:
    """Return the run's budget if it limits tokens or dollars."""
    budget = run.policies.budget
    return None if budget is None or (budget.tokens is None and budget.usd is None) else budget


def spent_cost(run: Run) -> Cost:
    """Return the cost that counts against the budget, without the reserves of running attempts."""
    total = run.state.charged.less(sum(run.state.reservations.values(), FREE)) + run.late
    return sum((attempt.cost.less(attempt.booked) for attempt in run.attempts.values()), total)


def shortfall(budget: BudgetSpec, used: Cost, needed: Cost) -> tuple[str, float] | None:
    """Return (resource, limit) if `used` exhausts a budget or leaves less than `needed`."""
    # An execution needs at least one token, even if the budget reserves none.
    if budget.tokens is not None and used.tokens + max(1, needed.tokens) > budget.tokens:
        return "tokens", budget.tokens
    # An unknown price could be arbitrarily high, so it exhausts the dollar budget.
    usd = float("inf") if used.usd is None and not budget.reserved.usd else used.usd_at_least
    if budget.usd is not None and (usd + needed.usd_at_least > budget.usd or usd >= budget.usd):
        return "usd", budget.usd
    return None


def batch_shortfall(budget: BudgetSpec, used: Cost, needed: Cost) -> tuple[str, float] | None:
    """Return the `shortfall` of a batch's budget, with one of `BATCH_RESOURCES`."""
    exhausted = shortfall(budget, used, needed)
    return exhausted and (f"batch_{exhausted[0]}", exhausted[1])


def batch_stop(error_fields: Mapping[str, Any]) -> tuple[str, float] | None:
    """Return (resource, limit) if a run's error is that its batch's budget is exhausted."""
    resource = error_fields.get("resource")
    return (resource, error_fields["limit"]) if resource in BATCH_RESOURCES else None


def share(run: Run, attempt: Attempt) -> BudgetSpec | None:
    """Return the budget for a child run of the attempt, which is the whole remaining budget.

    The run's account limits the sum over all children.
    Children get no time limit, because the parent cancels them when its own time runs out.
    """
    budget = run.policies.budget
    left = allowance(run, attempt) or Allowance()
    return budget and replace(budget, tokens=left.tokens, usd=left.usd, seconds=None)


def fail(run: Run, step: int, resource: str, limit: float) -> None:
    """Fail the run because its budget for `resource` does not allow `step` to continue."""
    unit = resource.removesuffix("s") if limit == 1 and resource != "usd" else resource
    message = (
        f"step {run.plan.name(step)!r}: the run's budget of {limit} {unit} does not allow the "
        "next attempt or verdict. Retry the run with a larger budget"
    )
    if resource in BATCH_RESOURCES:
        amount = f"${limit:,.4f}" if resource == "batch_usd" else f"{limit:,.0f} tokens"
        message = (
            f"step {run.plan.name(step)!r}: the batch's budget of {amount} does not allow the "
            "next attempt or call. Run the batch again with a larger budget"
        )
    if resource.endswith("usd") and not (run.policies.budget or BudgetSpec()).reserved.usd:
        message += f". {UNPRICED}"
    run.fail(step, "BudgetExhausted", message, resource=resource, limit=limit)
