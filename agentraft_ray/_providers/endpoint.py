"""The path of a verifier's request to one model: a connection, the rate limits, and the breaker."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from contextlib import ExitStack
from typing import Literal, Protocol, TypeVar

from agentraft_ray._providers.base import Completion, is_shared_context_full
from agentraft_ray._providers.limited_calls import PermitTimeout, limited, priority_of
from agentraft_ray._providers.rate_limiter import LimitClaim, LimitDemand, Priority, RateLimiter
from agentraft_ray.limits import ProviderLimits, RateLimit
from agentraft_ray.taxonomy import FaultKind, VerifierFault

__all__ = ["Endpoint", "EndpointGuard", "LocalGuard", "Outcome", "send_limited"]

T = TypeVar("T")  # what a request is answered with, if not with a fault
Outcome = Literal["success", "failure", "released"]

_FAILURES = frozenset(
    {
        FaultKind.TIMEOUT,
        FaultKind.CONNECTION,
        FaultKind.SERVER_ERROR,
        FaultKind.OVERLOADED,
        FaultKind.AUTH,
    }
)
_SHUTS = frozenset({FaultKind.RATE_LIMITED, FaultKind.QUOTA, FaultKind.OVERLOADED})

_GRACE_S = 2.0  # a request waits through a shorter pause; a longer one suspends the step
_BUSY_RETRY_S = 5.0  # the retry delay of a request that found the queue full
_RESPONSE_SHARE = 0.5  # the share of its time that a request must have left after its rate limits
_MAX_RETRY_AFTER_S = 24 * 3600.0  # the longest Retry-After that is honored
# Pauses for responses without Retry-After. The pause for a rate limit doubles each time.
RATE_LIMIT_PAUSE_S = 2.0
_MAX_RATE_LIMIT_PAUSE_S = 60.0
QUOTA_PAUSE_S = 300.0
# How long requests are sent one at a time after they have overfilled a shared context.
_SERIAL_S = 300.0


class EndpointGuard(Protocol):
    """Decides whether an endpoint may send requests: the breakers of this process, or those of its
    cluster.
    """

    async def enter(self, endpoint: str, limits: ProviderLimits) -> object | float:
        """A permit for one request, to be returned; or a float: the seconds until it makes sense to
        ask again.
        """

    def leave(self, leave: object, outcome: Outcome) -> None:
        """The outcome: "success" (the provider answered, whatever it said), "failure" or "released"
        (unknown).
        """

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


class Endpoint:
    """The requests of one event loop to one model, so that a slow model delays no other.

    Args:
        name: ``provider:model``, and its address if that is not the usual one.
        limits: The connection settings.
    """

    def __init__(self, name: str, limits: ProviderLimits) -> None:
        self.name = name
        self.limits = limits
        self._connections = RateLimiter()
        self._claims = (LimitClaim(name, RateLimit(max_concurrency=limits.max_connections)),)
        self._waiting: defaultdict[Priority, set[asyncio.Future[VerifierFault | None]]] = (
            defaultdict(set)
        )
        self._limited_in_a_row = 0
        self._serial_until = 0.0  # on the event loop's clock
        self._why = ""  # what shut it last, as far as this process knows
        self.window = limits.max_connections

    @property
    def window(self) -> int:
        """The number of usable connections. It is 1 after a pause, and doubles with each success."""
        return self._connections.overrides[self.name].max_concurrency or 1

    @window.setter
    def window(self, size: int) -> None:
        self._connections.overrides[self.name] = RateLimit(max_concurrency=size)

    @property
    def in_flight(self) -> int:
        """The number of connections in use."""
        return self._connections.in_flight(self.name)

    @property
    def waiting(self) -> int:
        """The number of requests that wait for a connection."""
        return sum(not turn.done() for turns in self._waiting.values() for turn in turns)

    async def ask(
        self,
        guard: EndpointGuard,
        send: Callable[[float], Awaitable[T | VerifierFault]],
        left_s: float,
        names: Iterable[str] = (),
        max_tokens: int = 0,
    ) -> T | VerifierFault:
        """Return the result of ``send(timeout_s)``, or a fault if it cannot be sent in time.

        Args:
            guard: The breakers.
            send: Sends the request.
            left_s: The time limit in seconds, including all waits.
            names: The names of the rate limits that the request matches.
            max_tokens: An upper bound on the tokens of the request and its response.
        """
        loop = asyncio.get_running_loop()
        ends_at = loop.time() + left_s
        with ExitStack() as stack:
            if (refused := await self._take_connection(stack, ends_at)) is not None:
                return refused
            return await send_limited(
                lambda: self._send(guard, send, ends_at),
                self.name,
                names,
                max_tokens,
                ends_at - loop.time(),
                left_s,
            )

    async def _send(
        self,
        guard: EndpointGuard,
        send: Callable[[float], Awaitable[T | VerifierFault]],
        ends_at: float,
    ) -> T | VerifierFault:
        leave = await self._leave_of(guard, ends_at)
        if isinstance(leave, VerifierFault):
            return leave
        outcome: Outcome = "released"
        try:
            timeout_s = min(self.limits.call_timeout_s, ends_at - asyncio.get_running_loop().time())
            if timeout_s <= 0:
                return self._busy("there was no time left")
            answer, outcome = self._learn(guard, await self._in_time(send, timeout_s))
            return answer
        finally:
            guard.leave(leave, outcome)

    async def _take_connection(self, stack: ExitStack, ends_at: float) -> VerifierFault | None:
        """Wait for a connection, which `stack` returns. Return a fault if there is none."""
        priority = priority_of(is_verdict=True)
        turns = self._waiting[priority]
        if len(turns) >= self.limits.max_waiting:
            return self._busy(f"{len(turns)} requests wait already")
        turn: asyncio.Future[VerifierFault | None] = asyncio.get_running_loop().create_future()
        stack.callback(
            self._connections.release,
            self._connections.request(
                LimitDemand(self._claims, priority), lambda: _resolve(turn, None)
            ),
        )
        turns.add(turn)
        try:
            async with asyncio.timeout_at(ends_at):
                return await turn
        except TimeoutError:
            return self._busy("there was no room in time")
        finally:
            turns.discard(turn)

    def _busy(self, why: str) -> VerifierFault:
        return VerifierFault(FaultKind.BUSY, f"nothing was sent: {why}", self.name, _BUSY_RETRY_S)

    # --- permits ---

    async def _leave_of(self, guard: EndpointGuard, ends_at: float) -> object | VerifierFault:
        """The permit to send; while one is about to be issued, wait for it. If it is refused, those
        that wait behind get the same answer.
        """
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
        for turns in self._waiting.values():
            for turn in turns:
                _resolve(turn, fault)

    def _shut_fault(self, retry_after_s: float) -> VerifierFault:
        why = f" after: {self._why}" if self._why else ""
        return VerifierFault(
            FaultKind.CLOSED, f"nothing was sent: it is given a rest{why}", self.name, retry_after_s
        )

    # --- what comes of it ---

    async def _in_time(
        self, send: Callable[[float], Awaitable[T | VerifierFault]], timeout_s: float
    ) -> T | VerifierFault:
        try:
            async with asyncio.timeout(timeout_s) as timer:
                return await send(timeout_s)
        except TimeoutError:
            if not timer.expired():
                raise
            return VerifierFault(
                FaultKind.TIMEOUT, f"no answer within {timeout_s:.3g} s", self.name
            )

    def _learn(
        self, guard: EndpointGuard, answer: T | VerifierFault
    ) -> tuple[T | VerifierFault, Outcome]:
        """The answer, with the time to ask again if it pauses the provider, and its outcome for the
        breaker.
        """
        now = asyncio.get_running_loop().time()
        if not isinstance(answer, VerifierFault):
            self.window = (
                1 if now < self._serial_until else min(self.limits.max_connections, 2 * self.window)
            )
            self._limited_in_a_row = 0
            return answer, "success"
        if is_shared_context_full(answer):
            self._serial_until = now + _SERIAL_S
        pause_s = self._pause_s(answer)
        if pause_s is not None:
            self.window = 1
            self._why = f"{answer.kind.value} ({answer.message})"
            guard.shut(self.name, self.limits, pause_s)
            return VerifierFault(
                answer.kind, answer.message, answer.source, pause_s, answer.status
            ), "released"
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


async def send_limited(
    send: Callable[[], Awaitable[T]],
    source: str,
    names: Iterable[str],
    max_tokens: int,
    left_s: float,
    total_s: float,
) -> T | VerifierFault:
    """Return the result of a verifier's request under its rate limits, or a fault if they do not
    allow it in time.

    Args:
        send: Sends the request.
        source: The model's name in faults.
        names: The names of the rate limits that the request matches.
        max_tokens: An upper bound on its tokens. It stands if the result reports no usage.
        left_s: The seconds that are left of `total_s`, the time limit of the request and its waits.
    """
    try:
        async with limited(
            names, is_verdict=True, tokens=max_tokens, timeout_s=left_s - _RESPONSE_SHARE * total_s
        ) as call:
            result = await send()
            # Else nothing was sent.
            if not isinstance(result, VerifierFault) or result.kind not in (
                FaultKind.BUSY,
                FaultKind.CLOSED,
            ):
                call.tokens = (
                    result.tokens_in + result.tokens_out if isinstance(result, Completion) else 0
                ) or max_tokens
            return result
    except PermitTimeout:
        return VerifierFault(
            FaultKind.BUSY,
            "nothing was sent: it is waiting for a rate limit",
            source,
            _BUSY_RETRY_S,
        )


def _resolve(turn: asyncio.Future[VerifierFault | None], result: VerifierFault | None) -> None:
    if not turn.done():
        turn.set_result(result)
