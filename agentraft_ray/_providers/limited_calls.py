"""Applies ``wrap(rate_limits=)`` to the calls of the running step or verifier.

async with limited(model_names("openai", model, base_url)) as call:
    response = await send()
    call.tokens = response.total_tokens
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from urllib.parse import urlsplit

from agentraft_ray._providers.http_hooks import install_hooks, request_counter
from agentraft_ray._providers.models import model_keys
from agentraft_ray._providers.permits import Permits, Ticket
from agentraft_ray._providers.rate_limiter import MAX_TRANSIT_S, LimitClaim, LimitDemand, Priority
from agentraft_ray.limits import RateLimit

__all__ = [
    "LimitScope",
    "LimitedCall",
    "PermitTimeout",
    "count_tokens",
    "current_limits",
    "is_batch",
    "limited",
    "limits_for",
    "model_names",
    "priority_of",
]

# A request that is sent this long after its permit was granted needs a new permit.
_MAX_PERMIT_AGE_S = MAX_TRANSIT_S - 2.0
_PROVIDER_ALIASES = {  # maps the frameworks' provider names to those that verifiers use
    "amazon_bedrock": "bedrock",
    "bedrock_converse": "bedrock",
    "google": "gemini",
    "google-cloud": "gemini",
    "google-gla": "gemini",
    "google-vertex": "gemini",
    "google_genai": "gemini",
    "google_vertexai": "gemini",
}
_counting = threading.Lock()

Wait = Callable[["concurrent.futures.Future[None]"], Awaitable[None] | None]
"""A function that waits for a future, by returning an awaitable or by blocking a thread."""


def _wait(granted: concurrent.futures.Future[None]) -> Awaitable[None] | None:
    return asyncio.wrap_future(granted) if _has_event_loop() else granted.result()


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
    """

    def __init__(
        self, scope: LimitScope | None, limits: Mapping[str, RateLimit], outer: LimitedCall | None
    ) -> None:
        self.tokens = 0
        self.limits = limits
        self.outer = outer
        self.is_open = True
        self._scope = scope
        # When the permit was granted; None once a request has used it.
        self._granted_at: float | None = None

    def note_grant(self) -> None:
        """Record that the call has received its permit."""
        self._granted_at = time.monotonic()

    def take_permit(self) -> bool:
        """Consume the call's permit, and return whether it was unused and still valid."""
        with _counting:
            granted_at, self._granted_at = self._granted_at, None
        return granted_at is not None and time.monotonic() - granted_at <= _MAX_PERMIT_AGE_S

    @contextlib.contextmanager
    def http_request(self, *, is_async: bool) -> Iterator[Awaitable[None] | None]:
        """Count one HTTP request, and acquire another permit if the call's permit is used up."""
        claims = tuple(
            LimitClaim(name, limit, needs_slot=False)
            for name, limit in self.limits.items()
            if limit.requests_per_minute
        )
        if self._scope is None or not claims or not self.is_open or self.take_permit():
            yield None
            return
        # Blocking an event loop could delay the grant forever.
        can_wait = is_async or not _has_event_loop()
        ticket = self._scope.permits.acquire(
            LimitDemand(claims, Priority.CONTINUATION if can_wait else Priority.IMMEDIATE)
        )
        with _released(ticket, lambda: 0):
            yield self._scope.wait(ticket.granted) if can_wait else None


@contextlib.asynccontextmanager
async def limited(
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
    scope, limits, outer = current_limits.get(), limits_for(names), _current_call()
    call = LimitedCall(scope, limits, outer)
    if scope is None or not limits:
        yield call
        return
    if any(limit.requests_per_minute for limit in limits.values()):
        install_hooks()
    claims = _claims(limits, outer)
    with contextlib.ExitStack() as stack:
        if claims:
            priority = (
                priority_of(is_verdict=is_verdict)
                if any(claim.needs_slot for claim in claims)
                else Priority.CONTINUATION
            )
            ticket = scope.permits.acquire(LimitDemand(claims, priority, tokens))
            stack.enter_context(_released(ticket, lambda: call.tokens))
            if (waiting := scope.wait(ticket.granted)) is not None:
                await _within(waiting, timeout_s)
        call.note_grant()
        token = request_counter.set(call)
        try:
            yield call
        finally:
            call.is_open = False
            # An abandoned coroutine is closed in another context.
            with contextlib.suppress(ValueError):
                request_counter.reset(token)


async def _within(waiting: Awaitable[None], timeout_s: float | None) -> None:
    try:
        async with asyncio.timeout(timeout_s):
            await waiting
    except TimeoutError:
        raise PermitTimeout from None


@contextlib.contextmanager
def _released(ticket: Ticket, tokens: Callable[[], int]) -> Iterator[None]:
    """Release a rate limit ticket on exit, and report the tokens that the call used.

    If the call failed without reporting any tokens, the limiter keeps its estimate.
    """
    try:
        yield
    except BaseException:
        ticket.release(tokens() or None)
        raise
    ticket.release(tokens())


def _claims(limits: Mapping[str, RateLimit], outer: LimitedCall | None) -> tuple[LimitClaim, ...]:
    held = {name for call in _lineage(outer) for name in call.limits}
    is_covered = outer is not None and outer.limits.keys() <= limits.keys() and outer.take_permit()
    covered = outer.limits if outer is not None and is_covered else {}
    return tuple(
        LimitClaim(name, limit, needs_slot=name not in held)
        for name, limit in limits.items()
        if name not in covered
    )


def _current_call() -> LimitedCall | None:
    call = request_counter.get()
    return next(_lineage(call), None) if isinstance(call, LimitedCall) else None


def _lineage(call: LimitedCall | None) -> Iterator[LimitedCall]:
    while call is not None:
        if call.is_open:
            yield call
        call = call.outer


def count_tokens(tokens: int) -> None:
    """Add token usage to the rate-limited calls that enclose the calling code."""
    with _counting:
        for call in _lineage(_current_call()):
            call.tokens += tokens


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


def priority_of(*, is_verdict: bool) -> Priority:
    """Return the priority of a call that the running step or verifier makes."""
    if is_batch():
        return Priority.BATCH_VERDICT if is_verdict else Priority.BATCH_CALL
    return Priority.VERDICT if is_verdict else Priority.CALL


def model_names(provider: str, model: str, base_url: object = None) -> Iterator[str]:
    """Yield the names that match a model call: provider, model, ``provider:model`` and host."""
    # LiteLLM writes model names as "provider/model".
    if not provider and "/" in model and not model.startswith(("arn:", "models/")):
        provider = model.partition("/")[0]
    for name in (provider, _PROVIDER_ALIASES.get(provider, provider)):
        yield name
        yield from model_keys(name, [model])
    url = urlsplit(str(base_url or ""))
    yield from (url.hostname or "", url.netloc.rpartition("@")[2])


def _has_event_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
