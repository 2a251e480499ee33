"""The in-process rate limiter, and validation of the names of rate limits."""

import asyncio
import difflib
import logging
import os
import threading
from collections.abc import Iterable, Mapping

from agentraft_ray._providers.limited_calls import current_limits
from agentraft_ray._providers.permits import Permits, Ticket
from agentraft_ray._providers.rate_limiter import RateLimiter, Reservation
from agentraft_ray._providers.registry import HOSTED_PROVIDERS
from agentraft_ray._util.event_loop import EventLoopThread
from agentraft_ray._util.throttled_log import warn_once
from agentraft_ray.errors import InvalidConfig, NonRetryableError
from agentraft_ray.limits import RateLimit

_log = logging.getLogger("agentraft_ray")
_EXAMPLE = "Write rate_limits={'openai': RateLimit(requests_per_minute=600)}."
_MIN_SIMILARITY = 0.8


class ProcessPermits(Permits):
    """A limiter for all event loops of a process. Its thread starts at the first request."""

    def __init__(self) -> None:
        super().__init__()
        self.reset()

    def reset(self) -> None:
        """Discard the limiter's thread and all recorded usage. This is required after a fork."""
        self._limiter = RateLimiter()
        self._reservations: dict[Ticket, Reservation] = {}
        self._starting = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The event loop on which permits are requested and granted."""
        with self._starting:
            if self._loop is None:
                self._loop = asyncio.new_event_loop()
                EventLoopThread("agentraft rate limiter", loop=self._loop)
            return self._loop

    def unused_names(self, names: list[str]) -> list[str]:
        """Return the rate limit names for which no permit has been requested."""
        return self._limiter.unused_names(names)

    def _request(self, ticket: Ticket) -> None:
        self._reservations[ticket] = self._limiter.request(ticket.demand, ticket.grant)

    def _release(self, ticket: Ticket, tokens: int | None) -> None:
        if (reservation := self._reservations.pop(ticket, None)) is not None:
            self._limiter.release(reservation, tokens)


process_permits = ProcessPermits()
os.register_at_fork(after_in_child=process_permits.reset)


def checked_rate_limits(limits: Mapping[str, RateLimit] | None) -> dict[str, RateLimit]:
    """Validate and copy the value of ``wrap(rate_limits=)``, or raise InvalidConfig."""
    if limits is not None and not isinstance(limits, Mapping):
        raise InvalidConfig(
            f"rate_limits must be a mapping from names to RateLimit, got {type(limits).__name__}. "
            f"{_EXAMPLE}"
        )
    for name, limit in (limits or {}).items():
        if not isinstance(name, str) or not name or name != name.strip() or "://" in name:
            raise InvalidConfig(
                "A key of rate_limits must be a provider, model, host or custom name, got "
                f"{name!r}. {_EXAMPLE}"
            )
        if not isinstance(limit, RateLimit):
            raise InvalidConfig(
                f"rate_limits[{name!r}] must be a RateLimit, got {type(limit).__name__}. {_EXAMPLE}"
            )
        _reject_misspelled_provider(name)
    return dict(limits or {})


def _reject_misspelled_provider(name: str) -> None:
    provider = name.partition(":")[0]
    for similar in difflib.get_close_matches(
        provider.lower(), HOSTED_PROVIDERS, 1, _MIN_SIMILARITY
    ):
        # A longer name that starts with the provider's may be one of its models.
        is_longer_name = (
            provider.startswith(similar) and not provider.removeprefix(similar).isalpha()
        )
        if provider != similar and not is_longer_name:
            raise InvalidConfig(
                f"A key of rate_limits looks like a misspelled provider: {name!r}. Write "
                f"{name.replace(provider, similar, 1)!r}, or choose a more distinct name."
            )


def check_limit_name(name: object) -> None:
    """Check the `rate_limit` argument of a call. A pipeline without any limits only logs a warning.

    Raises:
        TypeError: The name is not a string.
        NonRetryableError: The pipeline has limits, but none with this name.
    """
    if not isinstance(name, str):
        raise TypeError(
            f"rate_limit must be a key of wrap(rate_limits=), got {type(name).__name__}."
        )
    scope = current_limits.get()
    if scope is None or not scope.limits:
        warn_once(
            "Calls with rate_limit=%r are not limited, because the pipeline was wrapped without "
            "rate_limits=.",
            name,
        )
    elif name not in scope.limits:
        raise NonRetryableError(
            f"rate_limit must be one of {sorted(scope.limits)}, got {name!r}. Add it to "
            "wrap(rate_limits=)."
        )


def warn_unused(pipeline: str, names: Iterable[str]) -> None:
    """Warn about rate limits that no call used during a pipeline's first successful run."""
    for name in names:
        _log.warning(
            "The rate limit %r of pipeline %r has not matched any call so far. Its name must be a "
            "provider, a model, 'provider:model', a host, or the value of ctx.call(rate_limit=).",
            name,
            pipeline,
        )
