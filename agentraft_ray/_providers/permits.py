"""Thread-safe access to a rate limiter, which may be in this process or in another one."""

import asyncio
import concurrent.futures
import contextlib
import contextvars
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any

from agentraft_ray._providers.rate_limiter import LimitDemand


class Ticket:
    """A request for a permit. Its holder must call `release`, whether or not it was granted.

    Attributes:
        granted: Completes when the request may start.
    """

    def __init__(self, demand: LimitDemand, release: Callable[[Ticket, int | None], None]) -> None:
        self.demand = demand
        self.granted: concurrent.futures.Future[None] = concurrent.futures.Future()
        self._release = release

    def grant(self) -> None:
        """Complete `granted`, unless the holder has stopped waiting."""
        with contextlib.suppress(concurrent.futures.InvalidStateError):
            self.granted.set_result(None)

    def release(self, tokens: int | None) -> None:
        """End or withdraw the request. `tokens` is its usage, or None if unknown."""
        self._release(self, tokens)


class Permits(ABC):
    """The source of permits for a process. The abstract methods run on `loop`."""

    def __init__(self) -> None:
        # Timers must not keep a caller's variables alive.
        self._context = contextvars.copy_context()

    @property
    @abstractmethod
    def loop(self) -> asyncio.AbstractEventLoop:
        """The event loop that owns the rate limiter or the connection to a remote limiter."""

    def acquire(self, demand: LimitDemand) -> Ticket:
        """Request a permit, from any thread."""
        ticket = Ticket(demand, lambda ticket, tokens: self._soon(self._release, ticket, tokens))
        self._soon(self._request, ticket)
        return ticket

    def _soon(self, callback: Callable[..., None], *args: Any) -> None:
        if not self.loop.is_closed():  # an abandoned thread may outlive the loop
            self.loop.call_soon_threadsafe(callback, *args, context=self._context.copy())

    @abstractmethod
    def _request(self, ticket: Ticket) -> None:
        """Queue a ticket, and call its `grant` when it may start."""

    @abstractmethod
    def _release(self, ticket: Ticket, tokens: int | None) -> None:
        """Release a granted ticket, or remove a waiting ticket from the queue."""
