"""The budget of a run: what is reserved before a dispatch, what a verdict may cost, and the end of a run that has used it up."""

from __future__ import annotations

from msgspec.structs import replace

from agentraft_ray.protocol.attempt import Attempt
from agentraft_ray.protocol.plan import BudgetSpec
from agentraft_ray.protocol.records import AttemptStarted
from agentraft_ray.protocol.run import Run
from agentraft_ray.taxonomy import FREE, Allowance, Cost

__all__ = ["UNPRICED", "allowance", "exceeded", "fail", "reserve", "share", "used_up"]

UNPRICED = (
    "A call with an unknown price exhausts any budget in dollars. Set the model's price with wrap(prices={'model': Price(...)}), install "
    "agentraft-ray[prices] for list prices, or reserve an amount per attempt with Budget(reserve=Cost(usd=...))"
)


def reserve(run: Run, step: int, lineage: int, number: int, sample: int, count: int = 1) -> tuple[str, float] | None:
    """Reserve what `count` samples of an attempt may cost. (resource, limit) where the budget does not allow it."""
    budget = run.policies.budget
    if budget is None:
        return None
    short = exceeded(run, count)
    if short is None:
        for one in range(sample, sample + count):
            run.persist(AttemptStarted(step, lineage, number, one, budget.reserved))
    return short


def exceeded(run: Run, starts: int = 1) -> tuple[str, float] | None:
    """(resource, limit) of the first limit that so many more dispatches (0: one more verdict) could break."""
    budget, state = run.policies.budget, run.state
    if budget is None:
        return None
    charged, needed = state.charged, _times(budget.reserved, starts)
    if starts and budget.attempts is not None and state.attempts_started + starts > budget.attempts:
        return "attempts", budget.attempts
    if budget.tokens is not None and (charged.tokens + needed.tokens > budget.tokens or charged.tokens >= budget.tokens):
        return "tokens", budget.tokens
    # An unknown price could be any: it ends what money is left.
    usd = float("inf") if charged.usd is None else charged.usd
    if budget.usd is not None and (usd + (needed.usd or 0.0) > budget.usd or usd >= budget.usd):
        return "usd", budget.usd
    if budget.seconds is not None and state.elapsed_s(run.now) >= budget.seconds:
        return "seconds", budget.seconds
    return None


def _times(cost: Cost, count: int) -> Cost:
    return cost if count == 1 else Cost(cost.tokens * count, None if cost.usd is None else cost.usd * count, cost.seconds * count)


def allowance(run: Run, attempt: Attempt) -> Allowance | None:
    """The most that a verdict about the attempt's output, and those about speculative outputs after it, may cost together: what the budget
    leaves, and what was reserved for these steps."""
    budget = run.policies.budget
    if budget is None or (budget.tokens is None and budget.usd is None):
        return None
    these = {(attempt.step, attempt.number), *((one.step, 0) for one in attempt.speculation)}
    own = sum((one for key, one in run.state.reservations.items() if key[:2] in these), FREE)
    used = sum((one.cost for one in attempt.speculation), attempt.cost.less(attempt.booked))
    total = run.state.charged.less(own) + run.late + run.state.priced(used, own)
    usd = float("inf") if total.usd is None else total.usd
    return Allowance(
        None if budget.tokens is None else max(0, budget.tokens - total.tokens),
        None if budget.usd is None else max(0.0, budget.usd - usd),
        unpriced=bool(budget.reserved.usd),
    )


def used_up(run: Run, attempt: Attempt) -> tuple[str, float] | None:
    """(resource, limit) of what a running step has used up, so that it may call nothing more."""
    budget, left = run.policies.budget, allowance(run, attempt)
    if budget is None or left is None:
        return None
    if budget.tokens is not None and left.tokens == 0:
        return "tokens", budget.tokens
    return ("usd", budget.usd) if budget.usd is not None and left.usd == 0.0 else None


def share(run: Run, attempt: Attempt) -> BudgetSpec | None:
    """What a run that the attempt begins may use: all that is left now. What several of them use is booked as each ends. When the time of
    this run is over, it ends them."""
    budget, left = run.policies.budget, allowance(run, attempt) or Allowance()
    return budget and replace(budget, tokens=left.tokens, usd=left.usd, seconds=None)


def fail(run: Run, step: int, resource: str, limit: float) -> None:
    """End the run: its budget of `resource` does not allow `step` to continue."""
    unit = resource.removesuffix("s") if limit == 1 and resource != "usd" else resource
    message = (
        f"step {run.plan.name(step)!r}: the run's budget of {limit} {unit} does not allow the next attempt or verdict; "
        "try the run again with a larger one"
    )
    budget = run.policies.budget
    if resource == "usd" and budget is not None and not budget.reserved.usd:
        message += f". {UNPRICED}"
    run.fail(step, "BudgetExhausted", message, resource=resource, limit=limit)
