"""Applies ``wrap(rate_limits=)`` to the calls of the running step or verifier.

async with limited(model_names("openai", model, base_url)) as call:
    response = await send()
    call.tokens = response.total_tokens
"""

import asyncio
import concurrent.futures
import contextlib
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from urllib.parse import urlsplit

from agentraft_ray._providers.estimates import estimate_tokens
from agentraft_ray._providers.hooks.exchange import request_counter
from agentraft_ray._providers.models import model_keys
from agentraft_ray._providers.permits import Permits, Ticket
from agentraft_ray._providers.rate_limiter import MAX_TRANSIT_S, LimitClaim, LimitDemand, Priority
from agentraft_ray._providers.registry import OPENAI_DECISIONS, PROVIDERS
from agentraft_ray._util.running_step import assigned, has_event_loop
from agentraft_ray.limits import RateLimit

# A request that is sent this long after its permit was granted needs a new permit.
_MAX_PERMIT_AGE_S = MAX_TRANSIT_S - 2.0
_counting = threading.RLock()

Wait = Callable[["concurrent.futures.Future[None]"], Awaitable[None] | None]
"""A function that waits for a future, by returning an awaitable or by blocking a thread."""


def _wait(granted: concurrent.futures.Future[None]) -> Awaitable[None] | None:
    return asyncio.wrap_future(granted) if has_event_loop() else granted.result()


@dataclass(frozen=True, slots=True)
class LimitScope:
    """The rate limits that apply to one execution of a step or verifier.

    Attributes:
        limits: The pipeline's limits by name.
        permits: The limiter of the process or cluster.
        is_batch: Whether the run belongs to a batch.
        wait: Waits for a permit.
    """

    limits: Mapping[str, RateLimit]
    permits: Permits
    is_batch: bool
    wait: Wait = _wait


current_limits: ContextVar[LimitScope | None] = ContextVar("agentraft_limits", default=None)
"""The limits of the running step or verifier, if it has rate limits or is part of a batch."""


class PermitTimeout(Exception):
    """A rate limit did not allow a call in time."""


class LimitedCall:
    """A call that is running under rate limits. Its permit covers its first HTTP request.

    Attributes:
        tokens: The tokens that the call has used. `count_tokens` adds to them.
        is_sized: Whether the call is one model request whose size is known.
    """

    def __init__(self, names: Iterable[str]) -> None:
        self.tokens = 0
        self.limits = limits_for(names)
        self.outer = _current_call()
        self.is_open = True
        self._scope = current_limits.get()
        self.is_sized = False
        self._tickets: list[Ticket] = []
        self._prepaid = 0  # The tokens that inner calls have counted with top-ups.
        # When the permit was granted; None once a request has used it.
        self._granted_at: float | None = None

    @property
    def is_enclosed(self) -> bool:
        """Whether enclosing calls hold a slot under each of this call's limits."""
        return self.limits.keys() <= _names(_enclosing_calls(self.outer))

    async def acquire(
        self,
        *,
        is_verdict: bool = False,
        tokens: int | None = None,
        prompt: object = None,
        timeout_s: float | None = None,
        beside: Iterable[LimitedCall] = (),
        can_wait: bool = True,
    ) -> None:
        """Wait for the permit, as `limit_call` describes. Call `release` even if this raises.

        Without `tokens`, they are estimated from `prompt`. The call also shares the slots of the
        calls in `beside`. Unless `can_wait`, it is only counted.
        """
        if self._scope is None or not self.limits:
            return
        self.is_sized = tokens is not None or prompt is not None
        by_tokens = {name for name, limit in self.limits.items() if limit.tokens_per_minute}
        size = estimate_tokens(prompt) if by_tokens else 0
        enclosing = list(_enclosing_calls(self.outer))
        shared = _names(beside) - _names(enclosing)
        priority = Priority.CONTINUATION if can_wait else Priority.IMMEDIATE
        if size and enclosing:
            await enclosing[0]._top_up(size, by_tokens, priority)
        if claims := _token_claims(self.limits, shared):
            await self._wait(LimitDemand(claims, priority, size, is_top_up=True), self._tickets)
        if claims := _claims(self.limits, self.outer, _names(enclosing) | shared):
            if any(claim.needs_slot for claim in claims):
                priority = call_priority(is_verdict=is_verdict)
            await self._wait(LimitDemand(claims, priority, tokens, size), self._tickets, timeout_s)
        self._granted_at = time.monotonic()

    async def _top_up(self, size: int, names: set[str], priority: Priority) -> None:
        """Wait until this call's limits allow the prompt of an inner call."""
        if self.is_sized or not (claims := _token_claims(self.limits, names)):
            return
        tickets: list[Ticket] = []
        try:
            await self._wait(LimitDemand(claims, priority, size, is_top_up=True), tickets)
            with _counting:
                self._prepaid += size
        finally:
            for ticket in tickets:
                ticket.release(size)

    async def _wait(
        self, demand: LimitDemand, tickets: list[Ticket], timeout_s: float | None = None
    ) -> None:
        assert self._scope is not None
        tickets.append(ticket := self._scope.permits.acquire(demand))
        if demand.priority is not Priority.IMMEDIATE and (
            waiting := self._scope.wait(ticket.granted)
        ):
            await _within(waiting, timeout_s)

    def active(self) -> contextlib.AbstractContextManager[None]:
        """Return a context manager in which requests and tokens belong to this call."""
        return assigned(request_counter, self) if self.limits else contextlib.nullcontext()

    def release(self, *, has_failed: bool = False) -> None:
        """End the call. If it failed without reporting tokens, the limiter keeps its estimate."""
        self.is_open = False
        is_unknown = has_failed and not self.tokens
        while self._tickets:
            self._tickets.pop().release(None if is_unknown else max(0, self.tokens - self._prepaid))

    def take_permit(self) -> bool:
        """Consume the call's permit, and return whether it was unused and still valid."""
        with _counting:
            granted_at = self._granted_at
            self._granted_at = None
        return granted_at is not None and time.monotonic() - granted_at <= _MAX_PERMIT_AGE_S

    @contextlib.contextmanager
    def http_request(self, *, is_async: bool) -> Iterator[Awaitable[None] | None]:
        """Count one HTTP request, and acquire another permit if the call's permit is used up."""
        # A verifier that step code calls may know the same request under further names.
        outer = self.outer.limits if self.outer and self.outer.is_sized else {}
        claims = tuple(
            LimitClaim(name, limit, needs_slot=False)
            for name, limit in (outer | self.limits).items()
            if limit.requests_per_minute
        )
        if self._scope is None or not claims or not self.is_open or self.take_permit():
            yield None
            return
        # Blocking an event loop could delay the grant forever.
        can_wait = is_async or not has_event_loop()
        ticket = self._scope.permits.acquire(
            LimitDemand(claims, Priority.CONTINUATION if can_wait else Priority.IMMEDIATE)
        )
        try:
            yield self._scope.wait(ticket.granted) if can_wait else None
        except BaseException:
            ticket.release(None)
            raise
        ticket.release(0)


@contextlib.asynccontextmanager
async def limit_call(
    names: Iterable[str],
    *,
    is_verdict: bool = False,
    tokens: int | None = None,
    timeout_s: float | None = None,
) -> AsyncIterator[LimitedCall]:
    """Wait until the named rate limits allow a call, and count the block as that call.

    In a thread without an event loop, this blocks and never suspends. A call inside another one
    shares the slots of the outer call, because waiting for them could deadlock.

    Args:
        names: The names that the call matches. Names without a limit are ignored.
        is_verdict: Whether a verifier makes the call.
        tokens: An upper bound on the call's tokens, if one is known.
        timeout_s: The longest wait on an event loop, in seconds.

    Raises:
        PermitTimeout: The wait has exceeded `timeout_s`.
    """
    call = LimitedCall(names)
    has_failed = True
    try:
        await call.acquire(is_verdict=is_verdict, tokens=tokens, timeout_s=timeout_s)
        with call.active():
            yield call
        has_failed = False
    finally:
        call.release(has_failed=has_failed)


async def _within(waiting: Awaitable[None], timeout_s: float | None) -> None:
    try:
        async with asyncio.timeout(timeout_s):
            await waiting
    except TimeoutError:
        raise PermitTimeout from None


def _names(calls: Iterable[LimitedCall]) -> set[str]:
    return {name for call in calls for name in call.limits}


def _token_claims(limits: Mapping[str, RateLimit], names: set[str]) -> tuple[LimitClaim, ...]:
    return tuple(
        LimitClaim(name, limit, needs_slot=False)
        for name, limit in limits.items()
        if name in names and limit.tokens_per_minute
    )


def _claims(
    limits: Mapping[str, RateLimit], outer: LimitedCall | None, held: set[str]
) -> tuple[LimitClaim, ...]:
    is_covered = (
        outer is not None
        and (outer.is_sized or outer.limits.keys() <= limits.keys())
        and outer.take_permit()
    )
    covered = outer.limits if outer is not None and is_covered else {}
    return tuple(
        LimitClaim(name, limit, needs_slot=name not in held)
        for name, limit in limits.items()
        if name not in covered
    )


def _current_call() -> LimitedCall | None:
    call = request_counter.get()
    return next(_enclosing_calls(call), None) if isinstance(call, LimitedCall) else None


def _enclosing_calls(call: LimitedCall | None) -> Iterator[LimitedCall]:
    while call is not None:
        if call.is_open:
            yield call
        call = call.outer


def count_tokens(tokens: int) -> None:
    """Add token usage to the rate-limited calls that enclose the calling code."""
    with _counting:
        for call in _enclosing_calls(_current_call()):
            call.tokens += tokens


def count_exempt_tokens(provider: str, cached_tokens: int) -> int:
    """Return the part of a call's reads from the prompt cache that its provider does not limit."""
    known = PROVIDERS.get(provider)
    return 0 if known is None or known.limits_cache_reads else cached_tokens


def limits_for(names: Iterable[str]) -> dict[str, RateLimit]:
    """Return the rate limits with these names that apply to the running step or verifier."""
    scope = current_limits.get()
    if scope is None or not scope.limits:
        return {}
    return {name: scope.limits[name] for name in sorted(scope.limits.keys() & set(names))}


def is_batch() -> bool:
    """Return True if the running step or verifier belongs to a batch."""
    scope = current_limits.get()
    return scope is not None and scope.is_batch


def call_priority(*, is_verdict: bool) -> Priority:
    """Return the priority of a call that the running step or verifier makes."""
    if is_batch():
        return Priority.BATCH_VERDICT if is_verdict else Priority.BATCH_CALL
    return Priority.VERDICT if is_verdict else Priority.CALL


def model_names(provider: str, model: str, base_url: object = None) -> Iterator[str]:
    """Yield the names that match a model call: provider, model, ``provider:model`` and host."""
    yield provider
    if provider == OPENAI_DECISIONS:
        yield "openai"
        yield from model_keys("openai", [model])
    yield from model_keys(provider, [model])
    url = urlsplit(str(base_url or ""))
    yield from (url.hostname or "", url.netloc.rpartition("@")[2])
