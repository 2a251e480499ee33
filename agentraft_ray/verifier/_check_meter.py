"""Charges the model calls that the user's code makes during a verdict to that verdict."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import replace
from typing import Any, Protocol

from agentraft_ray import _patches
from agentraft_ray._providers.hooks.exchange import Exchange, ModelRequest, current_meter
from agentraft_ray._providers.prices import load_catalogue, pipeline_prices
from agentraft_ray._providers.request_costs import RequestCosts
from agentraft_ray._providers.responses import ModelResponse
from agentraft_ray._providers.responses.values import Json
from agentraft_ray._util.load import LoadNotice
from agentraft_ray._util.running_step import assigned, has_event_loop
from agentraft_ray.errors import BudgetExhausted
from agentraft_ray.taxonomy import FREE, Cost, VerificationResult


class _Spending(Protocol):
    @property
    def _needs_permits(self) -> bool: ...
    def so_far(self) -> Cost: ...
    def permit(self, max_cost: Cost) -> Coroutine[Any, Any, None]: ...
    def _reserve(self, max_cost: Cost) -> AbstractContextManager[Any]: ...


def without_check_meter() -> AbstractContextManager[None]:
    """Return a context manager for SDK calls whose cost the verifier records itself."""
    if isinstance(current_meter.get(), CheckMeter):
        return assigned(current_meter, None)
    return nullcontext()


class CheckMeter:
    """The `CallMeter` of one call of a check, or of a subclass's `verify`.

    Args:
        spending: The verdict's tracker.
        loop: The event loop that grants the verdict's permits.
        timeout_s: The longest time for which a thread waits for a permit.
    """

    has_reported = False
    is_budgeted = False

    def __init__(
        self, spending: _Spending, loop: asyncio.AbstractEventLoop, timeout_s: float
    ) -> None:
        self.has_finished = False
        self._spending = spending
        self._loop = loop
        self._timeout_s = timeout_s
        self._prices = pipeline_prices.get()
        self._exchanges: list[Exchange] = []
        self._exhausted: BudgetExhausted | None = None

    async def run[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Return the result of the user's code.

        Raises:
            BudgetExhausted: A call was not sent, even if the code has caught that error.
        """
        outer = current_meter.get()
        if outer is not None and not isinstance(outer, CheckMeter):
            return await work()  # A step that calls a verifier itself pays for its calls.
        _patches.install()
        try:
            with assigned(current_meter, self):
                result = await work()
        except Exception:
            self.raise_hidden()
            raise
        finally:
            self.has_finished = True
            for exchange in self._exchanges:
                exchange.give_up()
        self.raise_hidden()
        if self._exchanges and isinstance(result, VerificationResult):
            return replace(result, cost=self._total(result.cost))
        return result

    def _total(self, reported: Cost) -> Cost:
        """Return a verdict's cost. Reported tokens are taken to be those of the same calls."""
        tracked = self._spending.so_far()
        if not reported.tokens:
            return reported + tracked
        return reported if reported.tokens >= tracked.tokens else tracked

    async def admit(self, exchange: Exchange) -> _Permit | None:
        """Wait until the budgets cover a call, and return its permit."""
        if self.has_finished:
            return None
        request = exchange.request
        if request.is_async:
            await load_catalogue()
        costs = RequestCosts(request, self._prices)
        try:
            if self._spending._needs_permits:
                await self._wait_for_permit(request, costs.most)
            permit = _Permit(costs, self._spending._reserve(costs.most))
        except BudgetExhausted as error:
            self._exhausted = error
            raise
        self._exchanges.append(exchange)
        return permit

    async def _wait_for_permit(self, request: ModelRequest, max_cost: Cost) -> None:
        is_on_host = has_event_loop() and asyncio.get_running_loop() is self._loop
        if is_on_host and not request.is_async:
            return  # This call blocks the loop, so only the verdict's own allowance applies.
        granted = asyncio.run_coroutine_threadsafe(self._spending.permit(max_cost), self._loop)
        try:
            if request.is_async:
                await asyncio.wrap_future(granted)
            else:
                granted.result(self._timeout_s)
        finally:
            granted.cancel()

    def raise_hidden(self) -> None:
        """Raise the error of an exhausted budget again, which the code may have caught."""
        if self._exhausted is not None:
            raise self._exhausted

    def note_load(self, notice: LoadNotice) -> None:
        """Do nothing, because the verdict reports its outage and its duration."""

    def note_replay(self, request: ModelRequest, response: ModelResponse) -> None:
        """Do nothing, because a replayed response is free."""

    def note_unmetered(self, body: Json) -> None:
        """Do nothing, because the verdict must report the cost of such a call."""

    def note_raised(self, error: Exception) -> None:
        """Do nothing, because `admit` has noted its error."""


class _Permit:
    """The reservation of one SDK call in a verdict's budget; see `CallPermit`."""

    def __init__(self, costs: RequestCosts, reservation: AbstractContextManager[Any]) -> None:
        self._costs = costs
        self._stack = ExitStack()
        self._call = self._stack.enter_context(reservation)

    def sending(self) -> AbstractContextManager[None]:
        return nullcontext()

    def note_streaming(self) -> None:
        return None

    def charge(self, response: ModelResponse | None) -> None:
        if charge := self._costs.charge(response):
            self._call.cost = charge[0]

    def release(self) -> None:
        self._call.cost = self._call.cost or FREE
        self._stack.close()

    def check(self, response: ModelResponse, *, is_abandoned: bool) -> None:
        return None
