"""Sends a verifier's requests to one model under connection limits, rate limits and a breaker."""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from contextlib import ExitStack
from typing import Literal, Protocol

from msgspec.structs import replace

from agentraft_ray._providers.base import Completion, is_shared_context_full
from agentraft_ray._providers.callers import allow_incomplete
from agentraft_ray._providers.limited_calls import (
    PermitTimeout,
    call_priority,
    count_exempt_tokens,
    limit_call,
)
from agentraft_ray._providers.rate_limiter import LimitClaim, LimitDemand, Priority, RateLimiter
from agentraft_ray._providers.registry import split_model
from agentraft_ray._util.outages import MAX_RETRY_AFTER_S
from agentraft_ray.limits import ProviderLimits, RateLimit
from agentraft_ray.taxonomy import FaultKind, VerifierFault

Outcome = Literal["success", "failure", "released"]

_FAILURES = frozenset(
    {
        FaultKind.TIMEOUT,
        FaultKind.CONNECTION,
        FaultKind.SERVER_ERROR,
        FaultKind.OVERLOADED,
    }
)
_PAUSING_FAULTS = frozenset({FaultKind.RATE_LIMITED, FaultKind.OVERLOADED})

# A request waits through a pause that is shorter than this. A longer pause suspends the step.
_GRACE_S = 2.0
_BUSY_RETRY_S = 5.0  # the retry delay of a request that found the queue full
# The fraction of its time limit that a request must have left after waiting for rate limits.
_RESPONSE_SHARE = 0.5
# Pauses for responses without Retry-After. The pause for a rate limit doubles each time.
RATE_LIMIT_PAUSE_S = 2.0
_MAX_RATE_LIMIT_PAUSE_S = 60.0
QUOTA_PAUSE_S = 300.0
# How long requests are sent one at a time after they have overfilled a shared context.
_SERIAL_S = 300.0


class EndpointGuard(Protocol):
    """The process-wide or cluster-wide circuit breakers of model endpoints."""

    async def enter(self, endpoint: str, limits: ProviderLimits) -> object | float:
        """Return a permit for one request, or the number of seconds to wait before retrying.

        The permit must be passed to `leave`.
        """

    def leave(self, permit: object, outcome: Outcome, /) -> None:
        """Return a permit and record the request's outcome.

        The outcome is "success" if the provider responded, "failure" if the provider is not
        working, and "released" if the request showed neither.
        """

    def open_for(self, endpoint: str, limits: ProviderLimits, for_s: float) -> None:
        """Open the breaker for `for_s` seconds. A single probe request follows the pause."""


class LocalGuard:
    """The `EndpointGuard` used outside a run. It only tracks pauses that providers request."""

    def __init__(self) -> None:
        self._paused_until: dict[str, float] = {}

    async def enter(self, endpoint: str, limits: ProviderLimits) -> object | float:
        """Return a permit, or the remaining seconds of the endpoint's pause."""
        left_s = self._paused_until.get(endpoint, 0.0) - asyncio.get_running_loop().time()
        return left_s if left_s > 0 else endpoint

    def leave(self, permit: object, outcome: Outcome) -> None:
        """Do nothing, because this guard does not count failures."""

    def open_for(self, endpoint: str, limits: ProviderLimits, for_s: float) -> None:
        """Pause the endpoint for `for_s` seconds."""
        self._paused_until[endpoint] = asyncio.get_running_loop().time() + for_s


class Endpoint:
    """One event loop's request queue for one model, so that a slow model delays no other.

    Args:
        name: ``provider:model``, followed by the address if it is not the default.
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
        self._serial_until = 0.0  # This time is on the event loop's clock.
        self._last_error = ""  # the last error that opened the breaker, as seen by this process
        self.window = limits.max_connections

    @property
    def window(self) -> int:
        """The number of usable connections: 1 after a pause, doubling with each success."""
        return self._connections.overrides[self.name].max_concurrency or 1

    @window.setter
    def window(self, size: int) -> None:
        self._connections.overrides[self.name] = RateLimit(max_concurrency=size)

    async def ask[T](
        self,
        guard: EndpointGuard,
        send: Callable[[float], Awaitable[T | VerifierFault]],
        left_s: float,
        names: Iterable[str] = (),
        max_tokens: int = 0,
    ) -> T | VerifierFault:
        """Return the result of ``send(timeout_s)``, or a fault if it cannot be sent in time.

        Args:
            guard: The endpoint's circuit breakers.
            send: Sends the request.
            left_s: The time limit in seconds, including all waits.
            names: The names of the rate limits that the request matches.
            max_tokens: An upper bound on the tokens of the request and its response.
        """
        loop = asyncio.get_running_loop()
        ends_at = loop.time() + left_s
        with ExitStack() as stack:
            if (rejection := await self._take_connection(stack, ends_at)) is not None:
                return rejection
            return await send_limited(
                lambda: self._send(guard, send, ends_at),
                self.name,
                names,
                max_tokens,
                ends_at - loop.time(),
                left_s,
            )

    async def _send[T](
        self,
        guard: EndpointGuard,
        send: Callable[[float], Awaitable[T | VerifierFault]],
        ends_at: float,
    ) -> T | VerifierFault:
        permit = await self._acquire_permit(guard, ends_at)
        if isinstance(permit, VerifierFault):
            return permit
        outcome: Outcome = "released"
        try:
            timeout_s = min(self.limits.call_timeout_s, ends_at - asyncio.get_running_loop().time())
            if timeout_s <= 0:
                return self._busy("the deadline had already passed")
            answer, outcome = self._record_response(guard, await self._in_time(send, timeout_s))
            return answer
        finally:
            guard.leave(permit, outcome)

    async def _take_connection(self, stack: ExitStack, ends_at: float) -> VerifierFault | None:
        """Wait for a connection that `stack` will release, or return a fault."""
        priority = call_priority(is_verdict=True)
        turns = self._waiting[priority]
        if len(turns) >= self.limits.max_waiting:
            return self._busy(f"{len(turns)} requests are already waiting")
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
            return self._busy("no connection became available in time")
        finally:
            turns.discard(turn)

    def _busy(self, why: str) -> VerifierFault:
        return VerifierFault(
            FaultKind.BUSY, f"the request was not sent: {why}", self.name, _BUSY_RETRY_S
        )

    # --- permits ---

    async def _acquire_permit(self, guard: EndpointGuard, ends_at: float) -> object | VerifierFault:
        """Return a permit to send, waiting through a short pause if necessary.

        If the pause is long, return a fault, and give the same fault to all queued requests.
        """
        loop = asyncio.get_running_loop()
        while True:
            try:
                async with asyncio.timeout_at(ends_at):
                    answer = await guard.enter(self.name, self.limits)
            except TimeoutError:
                return self._paused_fault(_BUSY_RETRY_S)
            if not isinstance(answer, float):
                return answer
            self.window = 1
            if answer > _GRACE_S or loop.time() + answer > ends_at:
                paused = self._paused_fault(answer)
                self._reject_waiting(paused)
                return paused
            await asyncio.sleep(answer)

    def _reject_waiting(self, fault: VerifierFault) -> None:
        for turns in self._waiting.values():
            for turn in turns:
                _resolve(turn, fault)

    def _paused_fault(self, retry_after_s: float) -> VerifierFault:
        why = f" after: {self._last_error}" if self._last_error else ""
        return VerifierFault(
            FaultKind.CLOSED,
            f"the request was not sent: the endpoint is paused{why}",
            self.name,
            retry_after_s,
        )

    # --- responses ---

    async def _in_time[T](
        self, send: Callable[[float], Awaitable[T | VerifierFault]], timeout_s: float
    ) -> T | VerifierFault:
        try:
            async with asyncio.timeout(timeout_s) as timer:
                return await send(timeout_s)
        except TimeoutError:
            if not timer.expired():
                raise
            return VerifierFault(
                FaultKind.TIMEOUT,
                f"the provider did not respond within {timeout_s:.3g} s",
                self.name,
            )

    def _record_response[T](
        self, guard: EndpointGuard, answer: T | VerifierFault
    ) -> tuple[T | VerifierFault, Outcome]:
        """Update the endpoint's state from a response.

        Return the response, with a retry delay if its sender must pause, and its outcome for the
        breaker.
        """
        now = asyncio.get_running_loop().time()
        if not isinstance(answer, VerifierFault):
            self.window = (
                1 if now < self._serial_until else min(self.limits.max_connections, 2 * self.window)
            )
            self._limited_in_a_row = 0
            return answer, "success"
        # These faults concern one account, and other requests to this model may use another.
        if answer.kind is FaultKind.AUTH:
            return answer, "released"
        if answer.kind is FaultKind.QUOTA:
            delay_s = min(MAX_RETRY_AFTER_S, answer.retry_after_s or QUOTA_PAUSE_S)
            return replace(answer, retry_after_s=delay_s), "released"
        if is_shared_context_full(answer):
            self._serial_until = now + _SERIAL_S
        pause_s = self._pause_s(answer)
        if pause_s is not None:
            self.window = 1
            self._last_error = f"{answer.kind.value} ({answer.message})"
            guard.open_for(self.name, self.limits, pause_s)
            return replace(answer, retry_after_s=pause_s), "released"
        if answer.kind in _FAILURES:
            self.window = max(1, self.window // 2)
            self._last_error = f"{answer.kind.value} ({answer.message})"
            return answer, "failure"
        return answer, "released" if answer.kind is FaultKind.OTHER else "success"

    def _pause_s(self, fault: VerifierFault) -> float | None:
        """Return the seconds for which a fault pauses the whole endpoint, or None."""
        if fault.kind not in _PAUSING_FAULTS:
            return None
        if fault.retry_after_s is not None:
            return min(MAX_RETRY_AFTER_S, fault.retry_after_s)
        if fault.kind is FaultKind.OVERLOADED:  # a single overload only counts toward the breaker
            return None
        self._limited_in_a_row += 1
        doubled_s = RATE_LIMIT_PAUSE_S * 2.0 ** min(self._limited_in_a_row - 1, 30)
        return min(_MAX_RATE_LIMIT_PAUSE_S, doubled_s)


async def send_limited[T](
    send: Callable[[], Awaitable[T]],
    source: str,
    names: Iterable[str],
    max_tokens: int,
    left_s: float,
    total_s: float,
) -> T | VerifierFault:
    """Send a verifier's request under its rate limits, or return a fault on timeout.

    Args:
        send: Sends the request.
        source: The model's name in faults, which starts with ``provider:``.
        names: The names of the rate limits that the request matches.
        max_tokens: An upper bound on its tokens, which is charged if the result reports no usage.
        left_s: The remaining time, in seconds.
        total_s: The original time limit for the request and its waits, in seconds.
    """
    try:
        async with limit_call(
            names, is_verdict=True, tokens=max_tokens, timeout_s=left_s - _RESPONSE_SHARE * total_s
        ) as call:
            with allow_incomplete():  # Step code may call a verifier itself.
                result = await send()
            # BUSY and CLOSED mean that no request was sent, so no tokens were used.
            if not isinstance(result, VerifierFault) or result.kind not in (
                FaultKind.BUSY,
                FaultKind.CLOSED,
            ):
                call.tokens = _count_used_tokens(result, source) or max_tokens
            return result
    except PermitTimeout:
        return VerifierFault(
            FaultKind.BUSY,
            "the request was not sent: it timed out waiting for a rate limit",
            source,
            _BUSY_RETRY_S,
        )


def _count_used_tokens(result: object, source: str) -> int:
    if not isinstance(result, Completion):
        return 0
    exempt = count_exempt_tokens(split_model(source)[0], result.tokens_cached)
    return result.tokens_in + result.tokens_out - exempt


def _resolve(turn: asyncio.Future[VerifierFault | None], result: VerifierFault | None) -> None:
    if not turn.done():
        turn.set_result(result)
