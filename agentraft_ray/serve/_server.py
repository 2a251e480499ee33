"""A uvicorn server with connection limits, client timeouts and graceful shutdown of streams."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import resource
import signal
import socket
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Generator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from functools import partial
from types import FrameType
from typing import Any

from agentraft_ray._util.extras import importing_extra

with importing_extra("The HTTP server", "serve"):
    import uvicorn
    from fastapi import FastAPI
    from uvicorn.protocols.http.h11_impl import H11Protocol
    from uvicorn.server import ServerState

from agentraft_ray.errors import InvalidConfig
from agentraft_ray.serve._auth import VISITOR
from agentraft_ray.serve._guard import LOG_RATE_LIMIT, Rates, connection_limit
from agentraft_ray.serve._services import Opening, Services
from agentraft_ray.serve.app import create_app
from agentraft_ray.serve.settings import ServeSettings, with_token

__all__ = [
    "Connections",
    "HttpConnection",
    "IdleConnections",
    "ListenAddress",
    "Server",
    "listening",
    "raise_files_limit",
    "run",
    "serving",
]

_DRAIN_S = 10
_BACKLOG = 2_048
_POLL_S = 0.01
# Longer than the one-minute idle timeout of clients and proxies. If the server closed an idle
# connection first, a request could be lost.
_KEEP_ALIVE_S = 75


class Server(uvicorn.Server):
    """A server for one application. With `handles_signals`, Ctrl-C and SIGTERM stop it."""

    def __init__(self, app: FastAPI, services: Services, *, handles_signals: bool) -> None:
        self._services = services
        self._handles_signals = handles_signals
        self._accepting: list[asyncio.Task[None]] = []
        super().__init__(
            uvicorn.Config(
                app,
                lifespan="off",
                log_level="warning",
                access_log=False,
                server_header=False,
                date_header=False,
                timeout_graceful_shutdown=_DRAIN_S,
                timeout_keep_alive=_KEEP_ALIVE_S,
                proxy_headers=False,
                http="h11",
                ws="none",
            )
        )
        logging.getLogger("uvicorn.error").addFilter(LOG_RATE_LIMIT)

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        """Start accepting connections on the sockets."""
        await super().startup([])
        settings = self._services.settings
        self._connections = Connections(
            self.server_state,
            connection_limit(settings.max_connections),
            settings.client_timeout_s,
            self._connection,
        )
        self._accepting = [
            asyncio.create_task(self._connections.accept(listener), name="accepting connections")
            for listener in sockets or ()
        ]

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        """Stop accepting connections, and finish the requests in progress."""
        for task in self._accepting:
            task.cancel()
        await asyncio.wait(self._accepting)
        self._connections.close()
        await super().shutdown(sockets)

    def _connection(self, waiting: IdleConnections) -> HttpConnection:
        client_timeout_s = self._services.settings.client_timeout_s
        return HttpConnection(
            waiting,
            client_timeout_s,
            config=self.config,
            server_state=self.server_state,
            app_state=self.lifespan.state,
        )

    def stop(self) -> None:
        """Begin a graceful shutdown, which ends event streams and finishes other requests."""
        self._services.closing.set()
        self.should_exit = True

    @contextmanager
    def capture_signals(self) -> Generator[None, None, None]:
        """Stop gracefully on the first signal, and immediately on the second.

        Unlike uvicorn, this does not raise the signal again, because a requested stop is not a
        failure.
        """
        if not self._handles_signals:
            yield
            return
        before = {
            number: signal.signal(number, self._on_signal)
            for number in (signal.SIGINT, signal.SIGTERM)
        }
        try:
            yield
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        self.force_exit = self.should_exit
        self.stop()


def listening(host: str, port: int) -> socket.socket:
    """Return a listening socket. Raises InvalidConfig if the address cannot be bound."""
    try:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        found = socket.create_server((host.strip("[]"), port), family=family, backlog=_BACKLOG)
    except OSError as error:
        raise InvalidConfig(
            f"The server cannot listen on {host}:{port} ({error.strerror}). Choose another --port."
        ) from None
    # Connections inherit this; asyncio does not set it on them. Without it, a body waits 40 ms for
    # the client to acknowledge the headers.
    found.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return found


@dataclass(frozen=True, slots=True)
class ListenAddress:
    """The URL of a running server.

    `token` is the token that was generated at startup, or "" if tokens are configured.
    """

    url: str
    token: str = ""

    @property
    def link(self) -> str:
        """The monitor's URL, with the token in the fragment so that no proxy logs it."""
        return f"{self.url}/#token={self.token}" if self.token else self.url


def run(settings: ServeSettings, opening: Opening, ready: Callable[[ListenAddress], None]) -> None:
    """Serve until Ctrl-C or SIGTERM, and call `ready` with the address.

    Raises InvalidConfig, and any error from opening the services.
    """
    raise_files_limit()
    settings, token = with_token(settings)
    app = create_app(settings, opening)

    async def main() -> None:
        with listening(settings.host, settings.port) as found:
            async with _served(app, opening, found, handles_signals=True) as work:
                ready(ListenAddress(_url(settings.host, found), token))
                await work

    asyncio.run(main())


@asynccontextmanager
async def serving(settings: ServeSettings, opening: Opening) -> AsyncIterator[ListenAddress]:
    """Serve on a free loopback port, on the running event loop, during the context."""
    settings, token = with_token(settings)
    app = create_app(settings, opening)
    with listening("127.0.0.1", 0) as found:
        async with _served(app, opening, found, handles_signals=False):
            yield ListenAddress(_url("127.0.0.1", found), token)


@asynccontextmanager
async def _served(
    app: FastAPI, opening: Opening, found: socket.socket, *, handles_signals: bool
) -> AsyncIterator[asyncio.Task[None]]:
    async with opening() as services:
        app.state.services = services
        server = Server(app, services, handles_signals=handles_signals)
        work = asyncio.create_task(server.serve([found]), name="server")
        try:
            while not server.started and not work.done():  # noqa: ASYNC110 - uvicorn has no event for it
                await asyncio.sleep(_POLL_S)
            yield work
        finally:
            server.stop()
            await work


def _url(host: str, found: socket.socket) -> str:
    return f"http://{f'[{host}]' if ':' in host else host}:{found.getsockname()[1]}"


_log = logging.getLogger("agentraft_ray.serve")
_log.addFilter(LOG_RATE_LIMIT)

# With a higher limit, subprocesses are slow to close inherited descriptors.
_MAX_OPEN_FILES = 65_536
_NO_FILES = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})
_ACCEPT_RETRY_S = 0.1
_ACCEPT_BATCH = 10  # Connections to accept or close before yielding to the event loop.
# The rate limit on evictions, so that a client that keeps connecting cannot slow down the runs.
_CLOSED_PER_S, _CLOSED_BURST = 200, 500


def raise_files_limit() -> None:
    """Raise the process's soft limit on open files to the hard limit, up to 65,536."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _MAX_OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, _MAX_OPEN_FILES)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


class HttpConnection(H11Protocol):
    """An HTTP connection with a timeout for slow clients.

    It is closed if a request does not arrive completely within `client_timeout_s` seconds, or if
    the client reads nothing of a response for that long.
    """

    def __init__(self, waiting: IdleConnections, client_timeout_s: float, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self._waiting = waiting
        self._client_timeout_s = client_timeout_s
        self._is_receiving = True  # A new connection is expected to send its request immediately.
        self._deadline: asyncio.TimerHandle | None = None
        self._unread = 0

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Start the timeout for the first request."""
        super().connection_made(transport)
        self._update_state()

    def connection_lost(self, exc: Exception | None) -> None:
        """Stop tracking the connection and cancel its timeout."""
        super().connection_lost(exc)
        self._waiting.discard(self)
        self._cancel_timeout()

    def data_received(self, data: bytes) -> None:
        """Process received data, and update the timeout."""
        super().data_received(data)
        self._is_receiving = not self._is_responding()
        self._update_state()

    def on_response_complete(self) -> None:
        """Update the timeout after a response. The next request may already be buffered."""
        super().on_response_complete()
        self._is_receiving = not self._is_responding() and bool(self.conn.trailing_data[0])
        self._update_state()

    def pause_writing(self) -> None:
        """Start the timeout, because the client is reading slower than the server writes."""
        super().pause_writing()
        self._update_state()

    def resume_writing(self) -> None:
        """Update the timeout, because the client has caught up."""
        super().resume_writing()
        self._update_state()

    def timeout_keep_alive_handler(self) -> None:
        """Close the connection after the keep-alive timeout."""
        self.close_now()

    def close_now(self) -> None:
        """Abort the connection without flushing it, and free its slot."""
        self.transport.abort()
        self.connections.discard(self)

    @property
    def address(self) -> str:
        """The client's IP address."""
        return self.client[0] if self.client else ""

    @property
    def is_authenticated(self) -> bool:
        """Whether the last request had a valid token."""
        principal = self.scope["state"].get("principal") if self.scope else None
        return principal is not None and principal is not VISITOR

    def _is_responding(self) -> bool:
        return self.cycle is not None and not self.cycle.response_complete

    def _update_state(self) -> None:
        """Update the connection's idle status and timeout to match its current state."""
        if self._is_responding():
            self._waiting.discard(self)
        else:
            self._waiting.add(self)
        if not (self._is_receiving or self.flow.write_paused or self.transport.is_closing()):
            self._cancel_timeout()
        elif self._deadline is None:
            self._start_timeout()

    def _start_timeout(self) -> None:
        self._unread = self.transport.get_write_buffer_size()
        self._deadline = self.loop.call_later(self._client_timeout_s, self._on_deadline)

    def _cancel_timeout(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None

    def _on_deadline(self) -> None:
        """Close the connection at its deadline, unless the client is still reading."""
        if 0 < self.transport.get_write_buffer_size() < self._unread:
            self._start_timeout()
        else:
            self.close_now()


class PendingConnection:
    """An accepted socket that has sent no data yet.

    There may be many such sockets, so no HTTP protocol object is created until data arrives.
    `others` is the set of all pending connections.
    """

    is_authenticated = False

    def __init__(self, found: socket.socket, address: str, others: set[PendingConnection]) -> None:
        self.socket = found
        self.address = address
        self._others = others
        self._deadline: asyncio.TimerHandle | None = None

    def expect(
        self,
        on_readable: Callable[[], object],
        on_timeout: Callable[[], object],
        client_timeout_s: float,
    ) -> None:
        """Call `on_readable` when data arrives, or `on_timeout` if none arrives in time."""
        loop = asyncio.get_running_loop()
        self._others.add(self)
        loop.add_reader(self.socket, on_readable)
        self._deadline = loop.call_later(client_timeout_s, on_timeout)

    def leave(self) -> None:
        """Stop watching the socket, and cancel its timeout."""
        self._others.discard(self)
        asyncio.get_running_loop().remove_reader(self.socket)
        if self._deadline is not None:
            self._deadline.cancel()

    def close_now(self) -> None:
        """Close the socket immediately."""
        self.leave()
        self.socket.close()


class IdleConnections:
    """The connections that have no request in progress, and may be evicted.

    Unauthenticated connections are evicted first, starting with the address that has the most.
    """

    def __init__(self) -> None:
        self._groups: dict[
            tuple[bool, str], OrderedDict[HttpConnection | PendingConnection, None]
        ] = {}
        self._group_of: dict[HttpConnection | PendingConnection, tuple[bool, str]] = {}

    def add(self, connection: HttpConnection | PendingConnection) -> None:
        """Mark a connection as idle."""
        if connection not in self._group_of:
            group = self._group_of[connection] = (
                not connection.is_authenticated,
                connection.address,
            )
            self._groups.setdefault(group, OrderedDict())[connection] = None

    def discard(self, connection: HttpConnection | PendingConnection) -> None:
        """Remove a connection from the idle set, so that it cannot be evicted."""
        group = self._group_of.pop(connection, None)
        if group is not None:
            del self._groups[group][connection]
            if not self._groups[group]:
                del self._groups[group]

    def close_one(self) -> bool:
        """Evict one idle connection, and return False if there is none."""
        if not self._groups:
            return False
        first = max(self._groups, key=lambda group: (group[0], len(self._groups[group])))
        connection = next(iter(self._groups[first]))
        self.discard(connection)
        connection.close_now()
        return True


class Connections:
    """An acceptor that limits the number of connections to `max_connections`.

    At the limit, an idle connection is evicted for each new one.
    """

    def __init__(
        self,
        state: ServerState,
        max_connections: int,
        client_timeout_s: float,
        make: Callable[[IdleConnections], HttpConnection],
    ) -> None:
        self._state = state
        self._max_connections = max_connections
        self._client_timeout_s = client_timeout_s
        self._make = make
        self._waiting = IdleConnections()
        self._pending = set[PendingConnection]()
        self._entering = set[asyncio.Task[None]]()
        self._rates = Rates(_CLOSED_PER_S, _CLOSED_BURST)

    async def accept(self, listener: socket.socket) -> None:
        """Accept connections until cancelled."""
        listener.setblocking(False)
        turn = 0
        while True:
            # `sock_accept` does not yield while connections are waiting.
            if not (turn := (turn + 1) % _ACCEPT_BATCH):
                await asyncio.sleep(0)
            try:
                found, address = await asyncio.get_running_loop().sock_accept(listener)
            except ConnectionError:  # The client has already disconnected.
                continue
            except OSError as error:
                # Network errors are transient, and file descriptors become free when a client
                # disconnects.
                _log.warning("Could not accept a connection: %s", error)
                if error.errno in _NO_FILES:
                    self._waiting.close_one()
                await asyncio.sleep(_ACCEPT_RETRY_S)
                continue
            try:
                await self._admit(PendingConnection(found, str(address[0]), self._pending))
            except asyncio.CancelledError:
                found.close()
                raise

    def close(self) -> None:
        """Close the pending connections. Uvicorn closes the others."""
        for pending in tuple(self._pending):
            pending.close_now()

    async def _admit(self, pending: PendingConnection) -> None:
        while len(self._pending) + len(self._state.connections) >= self._max_connections:
            if self._rates.wait_s(""):
                await asyncio.sleep(_ACCEPT_BATCH / _CLOSED_PER_S)
            elif not self._waiting.close_one():
                _log.warning(
                    "Rejected a new connection because all %d connections are handling requests.",
                    self._max_connections,
                )
                pending.socket.close()
                return
        self._waiting.add(pending)
        pending.expect(
            partial(self._upgrade, pending),
            partial(self._drop, pending),
            self._client_timeout_s,
        )

    def _drop(self, pending: PendingConnection) -> None:
        self._waiting.discard(pending)
        pending.close_now()

    def _upgrade(self, pending: PendingConnection) -> None:
        """Hand a pending connection to the HTTP protocol once its socket is readable."""
        self._waiting.discard(pending)
        pending.leave()
        entering = asyncio.create_task(self._connected(pending))
        self._entering.add(entering)
        entering.add_done_callback(self._entering.discard)

    async def _connected(self, pending: PendingConnection) -> None:
        with contextlib.suppress(OSError):  # The client has disconnected.
            await asyncio.get_running_loop().connect_accepted_socket(
                lambda: self._make(self._waiting), pending.socket
            )
