"""The budget of a run: what is reserved before a dispatch, what a verdict may cost, and the end of
a run that has used it up.
"""

from __future__ import annotations

from msgspec.structs import replace

from agentraft_ray._protocol.attempt import Attempt
from agentraft_ray._protocol.plan import BudgetSpec
from agentraft_ray._protocol.records import AttemptStarted
from agentraft_ray._protocol.run import Run
from agentraft_ray.taxonomy import FREE, Allowance

__all__ = ["UNPRICED", "allowance", "exceeded", "fail", "reserve", "share", "used_up"]

UNPRICED = (
    "A call with an unknown price exhausts any budget in dollars. Set the model's price with "
    "wrap(prices={'model': Price(...)}), install agentraft-ray[prices] for list prices, or "
    "reserve an amount per attempt with Budget(reserve=Cost(usd=...))"
)


def reserve(
    run: Run, step: int, lineage: int, number: int, sample: int
) -> tuple[str, float] | None:
    """Reserve the cost of one execution. Return (resource, limit) if the budget does not allow it."""
    budget = run.policies.budget
    if budget is None:
        return None
    short = exceeded(run)
    if short is None:
        run.persist(AttemptStarted(step, lineage, number, sample, budget.reserved))
    return short


def exceeded(run: Run, *, starts: bool = True) -> tuple[str, float] | None:
    """Return (resource, limit) of the first limit that one more execution could exceed, or one more
    verdict if not `starts`.
    """
    budget, state = run.policies.budget, run.state
    if budget is None:
        return None
    charged, needed = state.charged, budget.reserved if starts else FREE
    if starts and budget.attempts is not None and state.attempts_started >= budget.attempts:
        return "attempts", budget.attempts
    if budget.tokens is not None and (
        charged.tokens + needed.tokens > budget.tokens or charged.tokens >= budget.tokens
    ):
        return "tokens", budget.tokens
    # An unknown price could be any: it ends what money is left.
    usd = float("inf") if charged.usd is None else charged.usd
    if budget.usd is not None and (usd + (needed.usd or 0.0) > budget.usd or usd >= budget.usd):
        return "usd", budget.usd
    if budget.seconds is not None and state.elapsed_s(run.now) >= budget.seconds:
        return "seconds", budget.seconds
    return None


def allowance(run: Run, attempt: Attempt) -> Allowance | None:
    """Return the most that a verdict on the attempt's output may cost: the remaining budget plus
    the attempt's reservation.
    """
    budget = run.policies.budget
    if budget is None or (budget.tokens is None and budget.usd is None):
        return None
    own = sum(
        (
            one
            for key, one in run.state.reservations.items()
            if key[:2] == (attempt.step, attempt.number)
        ),
        FREE,
    )
    used = attempt.cost.less(attempt.booked)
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
    """What a run that the attempt begins may use: all that is left now. What several of them use is
    booked as each ends. When the time of this run is over, it ends them.
    """
    budget, left = run.policies.budget, allowance(run, attempt) or Allowance()
    return budget and replace(budget, tokens=left.tokens, usd=left.usd, seconds=None)


def fail(run: Run, step: int, resource: str, limit: float) -> None:
    """End the run: its budget of `resource` does not allow `step` to continue."""
    unit = resource.removesuffix("s") if limit == 1 and resource != "usd" else resource
    message = (
        f"step {run.plan.name(step)!r}: the run's budget of {limit} {unit} does not allow the "
        "next attempt or verdict; try the run again with a larger one"
    )
    budget = run.policies.budget
    if resource == "usd" and budget is not None and not budget.reserved.usd:
        message += f". {UNPRICED}"
    run.fail(step, "BudgetExhausted", message, resource=resource, limit=limit)
