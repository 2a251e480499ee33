"""The provider clients, endpoints and local model servers of one event loop.

Clients are created once and closed with the loop. Creating a client costs far more than a call,
because it loads TLS certificates and, for Bedrock, the whole service description.
"""

import asyncio
import atexit
import contextvars
from collections import Counter, defaultdict
from collections.abc import AsyncGenerator, Awaitable, Callable, Hashable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any, Protocol

from agentraft_ray._providers.attachments import FileLoader
from agentraft_ray._providers.endpoint import Endpoint, EndpointGuard, LocalGuard
from agentraft_ray._providers.models import ModelTraits
from agentraft_ray._providers.output_limits import RecentLimits
from agentraft_ray._providers.prompt_cache import RecentStarts, UnmarkedRequests
from agentraft_ray._util.event_loop import has_run_sync_loop, run_sync_loop
from agentraft_ray._util.outages import CREDENTIAL_FAULTS, model_fault
from agentraft_ray._util.running_step import assigned
from agentraft_ray._util.waves import Gathering
from agentraft_ray.limits import ProviderLimits

_EXIT_TIMEOUT_S = 1.0  # A step that blocks the event loop must not keep the program from ending.


class ProviderClient(Protocol):
    """One provider's client, with its connections."""

    async def close(self) -> None:
        """Close all connections and stop all threads."""


class ProviderConnections:
    """The endpoints and clients of one event loop.

    Args:
        guard: The breakers for these endpoints. Defaults to those set with `guard_process`.
        engines: The servers of self-hosted models. Defaults to those set with `join_fleet`.
    """

    def __init__(self, guard: EndpointGuard | None = None, engines: Any = None) -> None:
        self._engines = engines
        self._members: dict[Callable[[], Any], Any] = {}
        self.endpoints: dict[str, Endpoint] = {}
        # The request options by endpoint, without those that its server has rejected.
        self.traits: dict[str, ModelTraits] = {}
        self.output_limits = RecentLimits()
        self.files = defaultdict[str, FileLoader](FileLoader)  # by `traits_key`
        self.starts = RecentStarts()
        self.gathering = Gathering()
        self.unmarked = UnmarkedRequests()
        self._guard = guard
        self._own = LocalGuard()
        self._clients: dict[Hashable, asyncio.Future[ProviderClient]] = {}
        self.renewed: set[Hashable] = set()  # The keys whose credentials have been rejected.
        # A client whose credentials were rejected is closed after its last request in flight.
        self._discarded: set[asyncio.Future[ProviderClient]] = set()
        self._requests = Counter[asyncio.Future[ProviderClient]]()
        self._closer: AsyncGenerator[None] | None = None

    @property
    def engines(self) -> Any:
        """The `Engines` of this process's cluster, or None if the process runs models itself."""
        if self._engines is not None or not _fleets:
            return self._engines
        if (connect := _fleets[-1]) not in self._members:
            self._members = {connect: connect()}
        return self._members[connect]

    @property
    def guard(self) -> EndpointGuard:
        """The breakers that decide whether a request may be sent."""
        return self._guard or _process_guard or self._own

    def endpoint(self, name: str, limits: ProviderLimits) -> Endpoint:
        """Return the endpoint with this name, creating it with `limits` on first use."""
        found = self.endpoints.get(name)
        if found is None:
            found = self.endpoints[name] = Endpoint(name, limits)
        return found

    async def client(
        self, key: Hashable, make: Callable[[], Awaitable[ProviderClient]]
    ) -> ProviderClient:
        """Return the client for `key`, creating it with `make` on first use.

        If `make` raises, the exception propagates and the next call tries again.
        """
        return await asyncio.shield(await self._start_creation(key, make))

    async def _start_creation(
        self, key: Hashable, make: Callable[[], Awaitable[ProviderClient]]
    ) -> asyncio.Future[ProviderClient]:
        if self._closer is None:
            self._closer = self._closing_with_the_loop()
            await anext(self._closer)
        found = self._clients.get(key)
        if found is None:
            found = self._clients[key] = asyncio.ensure_future(make())
            found.add_done_callback(lambda creation: self._forget_failed(key, creation))
        return found

    async def use[T](
        self,
        key: Hashable,
        make: Callable[[], Awaitable[ProviderClient]],
        send: Callable[[Any], Awaitable[T]],
    ) -> T:
        """Return the result of ``send(client)``.

        A client reads its credentials only once, so later calls get a new client if they fail.
        """
        creation = await self._start_creation(key, make)
        self._requests[creation] += 1
        try:
            return await send(await asyncio.shield(creation))
        except Exception as error:
            if model_fault(error) in CREDENTIAL_FAULTS and self._clients.get(key) is creation:
                self._discarded.add(self._clients.pop(key))
                self.renewed.add(key)
            raise
        finally:
            self._requests[creation] -= 1
            if not self._requests[creation]:
                del self._requests[creation]
                if creation in self._discarded:
                    self._discarded.remove(creation)
                    await _close_client(creation)

    async def close(self) -> None:
        """Close all clients. Later calls create new ones."""
        clients = [*self._clients.values(), *self._discarded]
        self._clients = {}
        self._discarded = set()
        for creation in clients:
            await _close_client(creation)

    def _forget_failed(self, key: Hashable, creation: asyncio.Future[ProviderClient]) -> None:
        if (creation.cancelled() or creation.exception() is not None) and self._clients.get(
            key
        ) is creation:
            del self._clients[key]

    async def _closing_with_the_loop(self) -> AsyncGenerator[None]:
        """Close the clients when the event loop shuts down.

        The loop finalizes open async generators at shutdown, which is the last chance to close
        connections cleanly.
        """
        try:
            yield
        finally:
            self._closer = None
            await self.close()


async def _close_client(creation: asyncio.Future[ProviderClient]) -> None:
    if creation.done() and not creation.cancelled() and creation.exception() is None:
        await creation.result().close()
    else:
        creation.cancel()


def _no_op() -> None:
    """Do nothing. This is the callback for hosts without a concurrency limit."""


class VerdictScope:
    """The provider connections and wait callbacks that a host gives to one verifier call.

    Args:
        connections: The connections that the verifier uses.
        on_wait: Called when the verifier starts waiting for a provider.
        on_resume: Called when the verifier stops waiting.
    """

    def __init__(
        self,
        connections: ProviderConnections,
        on_wait: Callable[[], None] = _no_op,
        on_resume: Callable[[], None] = _no_op,
    ) -> None:
        self.connections = connections
        self._on_wait = on_wait
        self._on_resume = on_resume
        self._waits = 0

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Free the verifier's concurrency slot while the `with` block waits for a provider."""
        self._waits += 1
        if self._waits == 1:
            self._on_wait()
        try:
            yield
        finally:
            self._waits -= 1
            if self._waits == 0:
                self._on_resume()


_scope: contextvars.ContextVar[VerdictScope | None] = contextvars.ContextVar(
    "agentraft_visit", default=None
)
_by_loop: dict[int, tuple[asyncio.AbstractEventLoop, ProviderConnections]] = {}
_process_guard: EndpointGuard | None = None
_fleets: list[Callable[[], Any]] = []


def join_fleet(connect: Callable[[], Any]) -> Callable[[], None]:
    """Send this process's requests for self-hosted models to a cluster. The latest call wins.

    Args:
        connect: Returns the cluster's `Engines` for one event loop.

    Returns:
        A function that undoes this call.
    """
    _fleets.append(connect)
    return lambda: _fleets.remove(connect)


def has_fleet() -> bool:
    """Return whether a cluster runs this process's self-hosted models."""
    return bool(_fleets)


def guard_process(guard: EndpointGuard) -> None:
    """Set the process's default circuit breakers for endpoints. Later calls have no effect."""
    global _process_guard  # noqa: PLW0603 - limits apply per account, so all loops share it
    if _process_guard is None:
        _process_guard = guard


def in_verdict_scope(scope: VerdictScope) -> AbstractContextManager[None]:
    """Make requests inside the block use the connections of `scope`."""
    return assigned(_scope, scope)


def current_verdict_scope() -> VerdictScope:
    """Return the current host's `VerdictScope`, or one that uses this event loop's connections."""
    return _scope.get() or VerdictScope(loop_connections())


def loop_connections() -> ProviderConnections:
    """Return the provider connections of the running event loop."""
    loop = asyncio.get_running_loop()
    found = _by_loop.get(id(loop))
    if found is None or found[0] is not loop:
        for key in [key for key, (other, _) in _by_loop.items() if other.is_closed()]:
            del _by_loop[key]
        found = _by_loop[id(loop)] = loop, ProviderConnections()
    return found[1]


@atexit.register
def _close_at_exit() -> None:
    """Close the clients of `run_sync`, whose loop never shuts down, or aiohttp logs an error."""

    async def close() -> None:
        await loop_connections().close()

    if _by_loop and has_run_sync_loop():
        with suppress(TimeoutError):
            run_sync_loop().run(close(), _EXIT_TIMEOUT_S)
