"""Rate limiters, one per provider and model. Each bounds and paces the requests to its model, so that a slow model delays no other."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Literal, Protocol, TypeVar

from agentraft_ray._providers.base import is_shared_context_full
from agentraft_ray.limits import ProviderLimits
from agentraft_ray.taxonomy import FaultKind, VerifierFault

__all__ = ["EndpointGuard", "LocalGuard", "Outcome", "RateLimiter"]

T = TypeVar("T")  # what a request is answered with, if not with a fault
Outcome = Literal["success", "failure", "released"]

_FAILURES = frozenset({FaultKind.TIMEOUT, FaultKind.CONNECTION, FaultKind.SERVER_ERROR, FaultKind.OVERLOADED, FaultKind.AUTH})
_SHUTS = frozenset({FaultKind.RATE_LIMITED, FaultKind.QUOTA, FaultKind.OVERLOADED})

_GRACE_S = 2.0  # a request waits through a shorter pause; a longer one suspends the step
_BUSY_RETRY_S = 5.0  # the retry delay of a request that found the queue full
_MAX_RETRY_AFTER_S = 24 * 3600.0  # the longest Retry-After that is honored
# Pauses for responses without Retry-After. The pause for a rate limit doubles each time.
RATE_LIMIT_PAUSE_S = 2.0
_MAX_RATE_LIMIT_PAUSE_S = 60.0
QUOTA_PAUSE_S = 300.0
_SERIAL_S = 300.0  # how long requests are sent one at a time after they have overfilled a shared context


class EndpointGuard(Protocol):
    """Decides whether a rate limiter may send requests: the breakers of this process, or those of its cluster."""

    async def enter(self, endpoint: str, limits: ProviderLimits) -> object | float:
        """A permit for one request, to be returned; or a float: the seconds until it makes sense to ask again."""

    def leave(self, leave: object, outcome: Outcome) -> None:
        """The outcome: "success" (the provider answered, whatever it said), "failure" or "released" (unknown)."""

    def shut(self, endpoint: str, limits: ProviderLimits, for_s: float) -> None:
        """The provider asks for a pause of so long; after it, one request tries."""


class LocalGuard:
    """For a verifier outside of a run: it only remembers until when a model is paused."""

    def __init__(self) -> None:
        self._shut_until: dict[str, float] = {}

    async def enter(self, endpoint: str, limits: ProviderLimits) -> object | float:
        """See `EndpointGuard`."""
        left_s = self._shut_until.get(endpoint, 0.0) - asyncio.get_running_loop().time()
        return left_s if left_s > 0 else endpoint

    def leave(self, leave: object, outcome: Outcome) -> None:
        """See `EndpointGuard`."""

    def shut(self, endpoint: str, limits: ProviderLimits, for_s: float) -> None:
        """See `EndpointGuard`."""
        self._shut_until[endpoint] = asyncio.get_running_loop().time() + for_s


class RateLimiter:
    """The requests of one event loop to one model. `name` = ``provider:model``, and where it is if that is not the usual place.

    `window` limits the concurrent requests: all that the limits allow at first, one after a failure of the provider that affects everyone,
    and twice as many after every success. The others wait in order.
    """

    def __init__(self, name: str, limits: ProviderLimits) -> None:
        self.name = name
        self.limits = limits
        self.window = limits.max_concurrency
        self.in_flight = 0
        self._waiting: deque[asyncio.Future[VerifierFault | None]] = deque()
        self._limited_in_a_row = 0
        self._serial_until = 0.0  # on the event loop's clock
        self._why = ""  # what shut it last, as far as this process knows

    @property
    def waiting(self) -> int:
        """How many requests wait for room."""
        return len(self._waiting)

    async def ask(self, guard: EndpointGuard, send: Callable[[float], Awaitable[T | VerifierFault]], left_s: float) -> T | VerifierFault:
        """The answer of `send(seconds that it may take)`, once there is a free slot and a permit; a fault if there is none in `left_s`."""
        loop = asyncio.get_running_loop()
        ends_at = loop.time() + left_s
        refused = await self._room(ends_at)
        if refused is not None:
            return refused
        try:
            leave = await self._leave_of(guard, ends_at)
            if isinstance(leave, VerifierFault):
                return leave
            outcome: Outcome = "released"
            try:
                timeout_s = min(self.limits.call_timeout_s, ends_at - loop.time())
                if timeout_s <= 0:
                    return self._busy("there was no time left")
                answer = await self._in_time(send, timeout_s)
                answer, outcome = self._learn(guard, answer)
                return answer
            finally:
                guard.leave(leave, outcome)
        finally:
            self._give_room()

    # --- room ----------------------------------------------------------------------------------------------------------------

    async def _room(self, ends_at: float) -> VerifierFault | None:
        """Wait for room; the fault that refuses it."""
        if self.in_flight < self.window and not self._waiting:
            self.in_flight += 1
            return None
        if len(self._waiting) >= self.limits.max_waiting:
            return self._busy(f"{len(self._waiting)} requests wait already")
        turn: asyncio.Future[VerifierFault | None] = asyncio.get_running_loop().create_future()
        self._waiting.append(turn)
        try:
            async with asyncio.timeout_at(ends_at):
                return await turn
        except TimeoutError:
            if turn.done() and not turn.cancelled():
                return turn.result()
            return self._busy("there was no room in time")
        except asyncio.CancelledError:
            if turn.done() and not turn.cancelled() and turn.result() is None:
                self._give_room()
            raise
        finally:
            if not turn.done() or turn.cancelled():
                self._waiting = deque(one for one in self._waiting if one is not turn)

    def _give_room(self) -> None:
        self.in_flight -= 1
        while self._waiting and self.in_flight < self.window:
            turn = self._waiting.popleft()
            if not turn.done():
                self.in_flight += 1
                turn.set_result(None)

    def _busy(self, why: str) -> VerifierFault:
        return VerifierFault(FaultKind.BUSY, f"nothing was sent: {why}", self.name, _BUSY_RETRY_S)

    # --- permits ---------------------------------------------------------------------------------------------------------------

    async def _leave_of(self, guard: EndpointGuard, ends_at: float) -> object | VerifierFault:
        """The permit to send; while one is about to be issued, wait for it. If it is refused, those that wait behind get the same
        answer."""
        loop = asyncio.get_running_loop()
        while True:
            try:
                async with asyncio.timeout_at(ends_at):
                    answer = await guard.enter(self.name, self.limits)
            except TimeoutError:
                return self._shut_fault(_BUSY_RETRY_S)
            if not isinstance(answer, float):
                return answer
            self.window = 1
            if answer > _GRACE_S or loop.time() + answer > ends_at:
                shut = self._shut_fault(answer)
                self._turn_away(shut)
                return shut
            await asyncio.sleep(answer)

    def _turn_away(self, fault: VerifierFault) -> None:
        waiting, self._waiting = self._waiting, deque()
        for turn in waiting:
            if not turn.done():
                turn.set_result(fault)

    def _shut_fault(self, retry_after_s: float) -> VerifierFault:
        why = f" after: {self._why}" if self._why else ""
        return VerifierFault(FaultKind.CLOSED, f"nothing was sent: it is given a rest{why}", self.name, retry_after_s)

    # --- what comes of it ----------------------------------------------------------------------------------------------------

    async def _in_time(self, send: Callable[[float], Awaitable[T | VerifierFault]], timeout_s: float) -> T | VerifierFault:
        try:
            async with asyncio.timeout(timeout_s) as timer:
                return await send(timeout_s)
        except TimeoutError:
            if not timer.expired():
                raise
            return VerifierFault(FaultKind.TIMEOUT, f"no answer within {timeout_s:.3g} s", self.name)

    def _learn(self, guard: EndpointGuard, answer: T | VerifierFault) -> tuple[T | VerifierFault, Outcome]:
        """The answer, with the time to ask again if it pauses the provider, and its outcome for the breaker."""
        now = asyncio.get_running_loop().time()
        if not isinstance(answer, VerifierFault):
            self.window = 1 if now < self._serial_until else min(self.limits.max_concurrency, 2 * self.window)
            self._limited_in_a_row = 0
            return answer, "success"
        if is_shared_context_full(answer):
            self._serial_until = now + _SERIAL_S
        pause_s = self._pause_s(answer)
        if pause_s is not None:
            self.window = 1
            self._why = f"{answer.kind.value} ({answer.message})"
            guard.shut(self.name, self.limits, pause_s)
            return VerifierFault(answer.kind, answer.message, answer.source, pause_s, answer.status), "released"
        if answer.kind in _FAILURES:
            self.window = max(1, self.window // 2)
            self._why = f"{answer.kind.value} ({answer.message})"
            return answer, "failure"
        return answer, "released" if answer.kind is FaultKind.OTHER else "success"

    def _pause_s(self, fault: VerifierFault) -> float | None:
        """For how long this answer pauses the whole provider; None if it does not."""
        if fault.kind not in _SHUTS:
            return None
        if fault.retry_after_s is not None:
            return min(_MAX_RETRY_AFTER_S, fault.retry_after_s)
        if fault.kind is FaultKind.OVERLOADED:  # one of many; the breaker counts them
            return None
        if fault.kind is FaultKind.QUOTA:
            return QUOTA_PAUSE_S
        self._limited_in_a_row += 1
        doubled_s = RATE_LIMIT_PAUSE_S * 2.0 ** min(self._limited_in_a_row - 1, 30)
        return min(_MAX_RATE_LIMIT_PAUSE_S, doubled_s)
