"""The provider connections of one event loop: an endpoint and a client for each, created once and
closed with the loop, and the engines of local models.

A client costs far more than a call: it reads certificates, and Bedrock's the description of the
whole service.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import AsyncGenerator, Callable, Hashable, Iterator
from contextlib import contextmanager
from typing import Any, Protocol

from agentraft_ray._providers.endpoint import Endpoint, EndpointGuard, LocalGuard
from agentraft_ray._providers.models import ModelTraits
from agentraft_ray.limits import ProviderLimits

__all__ = [
    "ProviderClient",
    "ProviderConnections",
    "Visit",
    "connections_here",
    "current_visit",
    "guard_process",
    "visiting",
]


class ProviderClient(Protocol):
    """One provider's client, with its connections."""

    async def close(self) -> None:
        """Close every connection and end every thread."""


class ProviderConnections:
    """Endpoints and clients of one event loop. Without its own `guard`, that of the process applies
    (see `guard_process`). `engines` = who runs those of local models, where it is not the process
    itself.
    """

    def __init__(self, guard: EndpointGuard | None = None, engines: Any = None) -> None:
        self.engines = engines
        self.endpoints: dict[str, Endpoint] = {}
        # By endpoint, without the settings that its server does not know.
        self.traits: dict[str, ModelTraits] = {}
        self._guard = guard
        self._own = LocalGuard()
        self._clients: dict[Hashable, asyncio.Future[ProviderClient]] = {}
        self._keeper: AsyncGenerator[None, None] | None = None

    @property
    def guard(self) -> EndpointGuard:
        """Who says whether a request may be sent."""
        return self._guard or _process_guard or self._own

    def endpoint(self, name: str, limits: ProviderLimits) -> Endpoint:
        """The endpoint of this name; its limits are those of its first use."""
        found = self.endpoints.get(name)
        if found is None:
            found = self.endpoints[name] = Endpoint(name, limits)
        return found

    async def client(self, key: Hashable, make: Maker) -> ProviderClient:
        """The client under `key`, made by `make` the first time. What that raises passes through,
        and is tried again the next time.
        """
        if self._keeper is None:
            self._keeper = self._closing_with_the_loop()
            await anext(self._keeper)
        found = self._clients.get(key)
        if found is None:
            found = self._clients[key] = asyncio.ensure_future(make())
            found.add_done_callback(lambda made: self._forget_failed(key, made))
        return await asyncio.shield(found)

    async def close(self) -> None:
        """Close all clients. Later calls get new ones."""
        clients, self._clients = list(self._clients.values()), {}
        for made in clients:
            if made.done() and not made.cancelled() and made.exception() is None:
                await made.result().close()
            else:
                made.cancel()

    def _forget_failed(self, key: Hashable, made: asyncio.Future[ProviderClient]) -> None:
        if (made.cancelled() or made.exception() is not None) and self._clients.get(key) is made:
            del self._clients[key]

    async def _closing_with_the_loop(self) -> AsyncGenerator[None, None]:
        """An event loop closes its open generators when it ends: the one moment at which
        connections can still be closed in order.
        """
        try:
            yield
        finally:
            self._keeper = None
            await self.close()


class Maker(Protocol):
    """Makes a client."""

    async def __call__(self) -> ProviderClient: ...


def _nothing() -> None:
    """What a host without bounded room does."""


class Visit:
    """One verdict, as far as its host must know of it: which connections it uses, and when it
    `leaves` to wait for a provider and when it `returns`.
    """

    def __init__(
        self,
        connections: ProviderConnections,
        leaves: Callable[[], None] = _nothing,
        returns: Callable[[], None] = _nothing,
    ) -> None:
        self.connections = connections
        self._leaves = leaves
        self._returns = returns
        self._waits = 0

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Around every wait for a provider: meanwhile the verdict frees its slot for others."""
        self._waits += 1
        if self._waits == 1:
            self._leaves()
        try:
            yield
        finally:
            self._waits -= 1
            if self._waits == 0:
                self._returns()


_visit: contextvars.ContextVar[Visit | None] = contextvars.ContextVar(
    "agentraft_visit", default=None
)
_by_loop: dict[int, tuple[asyncio.AbstractEventLoop, ProviderConnections]] = {}
_process_guard: EndpointGuard | None = None


def guard_process(guard: EndpointGuard) -> None:
    """Set `guard` for all endpoints of this process that have no other guard; the first one stays."""
    global _process_guard  # noqa: PLW0603 - providers limit accounts, not event loops: all loops share it
    if _process_guard is None:
        _process_guard = guard


@contextmanager
def visiting(visit: Visit) -> Iterator[None]:
    """What is asked in here uses the connections of `visit`."""
    token = _visit.set(visit)
    try:
        yield
    finally:
        _visit.reset(token)


def current_visit() -> Visit:
    """The connections of the host that this runs in; those of the running event loop if there is no
    host.
    """
    return _visit.get() or Visit(connections_here())


def connections_here() -> ProviderConnections:
    """The connections of the running event loop."""
    loop = asyncio.get_running_loop()
    found = _by_loop.get(id(loop))
    if found is None or found[0] is not loop:
        for key in [key for key, (other, _) in _by_loop.items() if other.is_closed()]:
            del _by_loop[key]
        found = _by_loop[id(loop)] = loop, ProviderConnections()
    return found[1]
