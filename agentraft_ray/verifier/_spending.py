"""The cost accounting of one verdict."""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace

from agentraft_ray.errors import BudgetExhausted
from agentraft_ray.taxonomy import FREE, Allowance, Cost, VerificationResult
from agentraft_ray.verifier._check_meter import without_check_meter

_booking = threading.RLock()  # Sync checks make their calls in threads.
_UNPRICED = (
    "A call with an unknown price exhausts any budget in dollars. Set the model's price with "
    "wrap(prices={'model': Price(...)}), install agentraft-ray[prices] for list prices, or "
    "reserve an amount per attempt with Budget(reserve=Cost(usd=...))"
)


RequestPermit = Callable[[int, Cost, Cost], Awaitable[tuple[str, float] | None]]
"""A function of a call's number in its verdict, its maximum cost, and the verdict's new total."""


class PaidCall:
    """A model call in flight. Set `cost` when the call returns.

    Until then, the call counts as ``max_cost.tokens`` tokens at an unknown price.
    """

    __slots__ = ("cost", "max_cost")

    def __init__(self, max_cost: Cost) -> None:
        self.max_cost = max_cost
        self.cost: Cost | None = None

    def so_far(self) -> Cost:
        """Return the actual cost, or the token reservation if the cost is not known yet."""
        return Cost(self.max_cost.tokens, None).as_estimate() if self.cost is None else self.cost


class Spending:
    """The running cost of one verdict, shared by all panel members and output windows.

    A call that would exceed the allowance does not start. Verifiers make paid calls inside `call`.
    Verifiers that delegate give each delegate a `part`, so that they know its cost even if they
    cancel it.

    Args:
        allowance: The remaining budget, or None for no limit.
        whole: The parent tracker, which is also charged for every call.
        request_permit: Requests a permit from the budgets that other work shares. It returns the
            exhausted resource and its limit, or None.
    """

    __slots__ = (
        "_allowance",
        "_charged",
        "_open",
        "_permits",
        "_request_permit",
        "_spent",
        "_turn",
        "_whole",
    )

    def __init__(
        self,
        allowance: Allowance | None = None,
        *,
        whole: Spending | None = None,
        request_permit: RequestPermit | None = None,
    ) -> None:
        self._allowance = allowance
        self._whole = whole
        self._request_permit = request_permit
        self._permits = 0
        self._turn: asyncio.Lock | None = None
        self._spent = FREE
        self._charged = FREE  # This is like `_spent`, but unknown costs count at their maximum.
        self._open: dict[PaidCall, None] | None = None

    def part(self) -> Spending:
        """Return a child tracker whose costs also count toward this one."""
        return Spending(whole=self)

    def so_far(self) -> Cost:
        """Return the cost so far.

        Calls in flight count with their reserved tokens, at an unknown price.
        """
        with _booking:
            return sum((call.so_far() for call in self._open or ()), self._spent)

    @property
    def _needs_permits(self) -> bool:
        return any(tally._request_permit for tally in (self, *self._wholes()))

    async def permit(self, max_cost: Cost) -> None:
        """Wait until concurrent steps and verdicts leave room for a call. Then enter `call`.

        Args:
            max_cost: See `call`.

        Raises:
            BudgetExhausted: A budget does not cover the call.
        """
        if self._whole is not None:
            await self._whole.permit(max_cost)
        elif self._request_permit is not None:
            self._turn = self._turn or asyncio.Lock()
            async with self._turn:
                self._check(max_cost)
                self._permits += 1
                total = self._charged_and_reserved() + max_cost
                if exhausted := await self._request_permit(self._permits, max_cost, total):
                    resource, limit = exhausted
                    message = (
                        f"the verifier's next call may exceed the budget of {limit:g} {resource}"
                    )
                    raise BudgetExhausted(message, resource=resource, limit=limit)

    def _charged_and_reserved(self) -> Cost:
        with _booking:
            return sum((call.cost or call.max_cost for call in self._open or ()), self._charged)

    @contextmanager
    def call(self, max_cost: Cost) -> Iterator[PaidCall]:
        """Reserve budget for one call, and record its cost when the block exits.

        SDK calls inside the block are not metered again.

        Args:
            max_cost: The maximum cost of the call. ``usd=None`` means that the price is unknown.

        Yields:
            The call. Set its `cost` when the response arrives.

        Raises:
            BudgetExhausted: The run's budget does not cover the call. Nothing has been spent.
        """
        with self._reserve(max_cost) as call, without_check_meter():
            yield call

    @contextmanager
    def _reserve(self, max_cost: Cost) -> Iterator[PaidCall]:
        call = PaidCall(max_cost)
        tallies = [self, *self._wholes()]
        with _booking:
            self._check(max_cost)
            for tally in tallies:
                if tally._open is None:
                    tally._open = {}
                tally._open[call] = None
        try:
            yield call
        finally:
            with _booking:
                for tally in tallies:
                    tally._close(call)

    def _close(self, call: PaidCall) -> None:
        assert self._open is not None
        del self._open[call]
        self._spent = self._spent + call.so_far()
        self._charged = self._charged + (call.cost or call.max_cost)

    def _check(self, max_cost: Cost) -> None:
        for tally in (self, *self._wholes()):
            if tally._allowance is not None:
                total = tally._charged_and_reserved() + max_cost
                resource = tally._allowance.short_of(total)
                if resource:
                    left = getattr(tally._allowance, resource)
                    message = (
                        f"the verifier's next call may exceed the {left:g} {resource} left in the "
                        "run's budget"
                    )
                    is_unpriced = (
                        resource == "usd" and total.usd is None and not tally._allowance.unpriced
                    )
                    advice = (
                        f". {_UNPRICED}" if is_unpriced else "; fork the run with a larger budget"
                    )
                    raise BudgetExhausted(message + advice, resource=resource, limit=left)

    def _wholes(self) -> Iterator[Spending]:
        whole = self._whole
        while whole is not None:
            yield whole
            whole = whole._whole


def with_spent_cost(verdict: VerificationResult, spending: Spending) -> VerificationResult:
    """Return the verdict with the cost from `spending`, unless it reports its own cost.

    Args:
        verdict: The verifier's result.
        spending: The tracker that recorded the verifier's calls.
    """
    if verdict.cost == FREE and spending.so_far() != FREE:
        return replace(verdict, cost=spending.so_far())
    return verdict
