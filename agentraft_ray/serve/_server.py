"""uvicorn as this server needs it: limits on connections, deadlines for clients, and event streams
that end when it stops.
"""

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

from agentraft_ray.extras import importing_extra

with importing_extra("The HTTP server", "serve"):
    import uvicorn
    from fastapi import FastAPI
    from uvicorn.protocols.http.h11_impl import H11Protocol
    from uvicorn.server import ServerState

from agentraft_ray.errors import InvalidConfig
from agentraft_ray.serve._auth import VISITOR
from agentraft_ray.serve._guard import SPARING, Rates, room_for
from agentraft_ray.serve._services import Opening, Services
from agentraft_ray.serve.app import create_app
from agentraft_ray.serve.settings import ServeSettings, with_token

__all__ = [
    "Connections",
    "HttpConnection",
    "ListenAddress",
    "Server",
    "Waiting",
    "listening",
    "raise_files_limit",
    "run",
    "serving",
]

_DRAIN_S = 10
_BACKLOG = 2_048
_POLL_S = 0.01
# Longer than the minute after which clients and proxies let idle connections go: who closes first
# loses requests.
_KEEP_ALIVE_S = 75


class Server(uvicorn.Server):
    """Serves one application until it is stopped. `heeds_signals`: Ctrl-C and SIGTERM stop it."""

    def __init__(self, app: FastAPI, services: Services, *, heeds_signals: bool) -> None:
        self._services = services
        self._heeds_signals = heeds_signals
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
        logging.getLogger("uvicorn.error").addFilter(SPARING)

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        """Begin to accept connections on the sockets."""
        await super().startup([])
        settings = self._services.settings
        self._connections = Connections(
            self.server_state,
            room_for(settings.max_connections),
            settings.client_timeout_s,
            self._connection,
        )
        self._accepting = [
            asyncio.create_task(self._connections.accept(one), name="accepting connections")
            for one in sockets or ()
        ]

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        """Accept no more connections, and answer the requests in progress."""
        for task in self._accepting:
            task.cancel()
        await asyncio.wait(self._accepting)
        self._connections.close()
        await super().shutdown(sockets)

    def _connection(self, waiting: Waiting) -> HttpConnection:
        client_timeout_s = self._services.settings.client_timeout_s
        return HttpConnection(
            waiting,
            client_timeout_s,
            config=self.config,
            server_state=self.server_state,
            app_state=self.lifespan.state,
        )

    def stop(self) -> None:
        """Stop accepting requests; streams end, and requests in progress are answered."""
        self._services.closing.set()
        self.should_exit = True

    @contextmanager
    def capture_signals(self) -> Generator[None, None, None]:
        """Handle signals here while it serves; the second signal does not wait. Nothing is raised
        again: a requested stop is no failure.
        """
        if not self._heeds_signals:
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
    """A socket that listens there. Raises InvalidConfig where it cannot."""
    try:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        found = socket.create_server((host.strip("[]"), port), family=family, backlog=_BACKLOG)
    except OSError as error:
        raise InvalidConfig(
            f"a server cannot listen on {host}:{port} ({error.strerror}); choose another --port"
        ) from None
    # Connections inherit this; asyncio does not set it on them. Without it, a body waits 40 ms for
    # the client to acknowledge the headers.
    found.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return found


@dataclass(frozen=True, slots=True)
class ListenAddress:
    """Where a server is reached. `token` = the one that was made for it when it started, "" where
    its settings name tokens.
    """

    url: str
    token: str = ""

    @property
    def link(self) -> str:
        """The monitor, opened with the token. Browsers do not send what follows a ``#``, so no
        proxy logs it.
        """
        return f"{self.url}/#token={self.token}" if self.token else self.url


def run(settings: ServeSettings, opening: Opening, ready: Callable[[ListenAddress], None]) -> None:
    """Serve until Ctrl-C or SIGTERM; `ready` gets the address. Raises InvalidConfig, and any error
    of opening the services.
    """
    raise_files_limit()
    settings, token = with_token(settings)
    app = create_app(settings, opening)

    async def main() -> None:
        with listening(settings.host, settings.port) as found:
            async with _served(app, opening, found, heeds_signals=True) as work:
                ready(ListenAddress(_url(settings.host, found), token))
                await work

    asyncio.run(main())


@asynccontextmanager
async def serving(settings: ServeSettings, opening: Opening) -> AsyncIterator[ListenAddress]:
    """Serve on a free port of loopback, on the running loop, during the context."""
    settings, token = with_token(settings)
    app = create_app(settings, opening)
    with listening("127.0.0.1", 0) as found:
        async with _served(app, opening, found, heeds_signals=False):
            yield ListenAddress(_url("127.0.0.1", found), token)


@asynccontextmanager
async def _served(
    app: FastAPI, opening: Opening, found: socket.socket, *, heeds_signals: bool
) -> AsyncIterator[asyncio.Task[None]]:
    async with opening() as services:
        app.state.services = services
        server = Server(app, services, heeds_signals=heeds_signals)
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
_log.addFilter(SPARING)

_FILES_MAX = 65_536  # beyond this, programs that steps start take long to close what they inherit
_NO_FILES = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})
_AGAIN_S = 0.1
_AT_ONCE = 10  # connections are accepted and closed between two steps of the runs
# To make room: a client that keeps connecting does not slow down the runs.
_CLOSED_PER_S, _CLOSED_BURST = 200, 500


def raise_files_limit() -> None:
    """Let this process open as many files as the system allows it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _FILES_MAX if hard == resource.RLIM_INFINITY else min(hard, _FILES_MAX)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


class HttpConnection(H11Protocol):
    """One connection. It is closed when for `client_timeout_s` seconds a request does not arrive
    whole, or nothing of an answer is read.
    """

    def __init__(self, waiting: Waiting, client_timeout_s: float, **words: Any) -> None:
        super().__init__(**words)
        self._waiting = waiting
        self._client_timeout_s = client_timeout_s
        self._has_begun = True  # to send a request; clients do that at once
        self._deadline: asyncio.TimerHandle | None = None
        self._unread = 0

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """A client has come."""
        super().connection_made(transport)
        self._review()

    def connection_lost(self, exc: Exception | None) -> None:
        """It has gone."""
        super().connection_lost(exc)
        self._waiting.discard(self)
        self._expect_nothing()

    def data_received(self, data: bytes) -> None:
        """A part of a request, or several requests."""
        super().data_received(data)
        self._has_begun = not self._is_answering()
        self._review()

    def on_response_complete(self) -> None:
        """An answer was written. The next request may be there already, or a part of it."""
        super().on_response_complete()
        self._has_begun = not self._is_answering() and bool(self.conn.trailing_data[0])
        self._review()

    def pause_writing(self) -> None:
        """The client does not read as fast as it is answered."""
        super().pause_writing()
        self._review()

    def resume_writing(self) -> None:
        """It has caught up."""
        super().resume_writing()
        self._review()

    def timeout_keep_alive_handler(self) -> None:
        """No further request has come for a long time."""
        self.close_now()

    def close_now(self) -> None:
        """Close it without waiting for the client to read what was written. It counts no more."""
        self.transport.abort()
        self.connections.discard(self)

    @property
    def address(self) -> str:
        """Where the client is."""
        return self.client[0] if self.client else ""

    @property
    def is_known(self) -> bool:
        """Whether the last request came with a valid token."""
        principal = self.scope["state"].get("principal") if self.scope else None
        return principal is not None and principal is not VISITOR

    def _is_answering(self) -> bool:
        return self.cycle is not None and not self.cycle.response_complete

    def _review(self) -> None:
        """Find out who waits for whom now."""
        if self._is_answering():
            self._waiting.discard(self)
        else:
            self._waiting.add(self)
        if not (self._has_begun or self.flow.write_paused or self.transport.is_closing()):
            self._expect_nothing()
        elif self._deadline is None:
            self._expect()

    def _expect(self) -> None:
        self._unread = self.transport.get_write_buffer_size()
        self._deadline = self.loop.call_later(self._client_timeout_s, self._look)

    def _expect_nothing(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None

    def _look(self) -> None:
        """The time is over: continue only if the client is reading, though slowly."""
        if 0 < self.transport.get_write_buffer_size() < self._unread:
            self._expect()
        else:
            self.close_now()


class PendingConnection:
    """A client that has connected and has said nothing yet. There may be many, so it is no more
    than a socket. `others` = all of them.
    """

    is_known = False

    def __init__(self, found: socket.socket, address: str, others: set[PendingConnection]) -> None:
        self.socket = found
        self.address = address
        self._others = others
        self._deadline: asyncio.TimerHandle | None = None

    def expect(
        self, said: Callable[[], object], late: Callable[[], object], client_timeout_s: float
    ) -> None:
        """Call `said` when something comes, or `late` if nothing does."""
        loop = asyncio.get_running_loop()
        self._others.add(self)
        loop.add_reader(self.socket, said)
        self._deadline = loop.call_later(client_timeout_s, late)

    def leave(self) -> None:
        """Expect nothing any more."""
        self._others.discard(self)
        asyncio.get_running_loop().remove_reader(self.socket)
        if self._deadline is not None:
            self._deadline.cancel()

    def close_now(self) -> None:
        """See `HttpConnection.close_now`."""
        self.leave()
        self.socket.close()


class Waiting:
    """The connections without a request. To lose one first are those who have shown no token, and
    of these the address with the most.
    """

    def __init__(self) -> None:
        self._places: dict[
            tuple[bool, str], OrderedDict[HttpConnection | PendingConnection, None]
        ] = {}
        self._place_of: dict[HttpConnection | PendingConnection, tuple[bool, str]] = {}

    def add(self, connection: HttpConnection | PendingConnection) -> None:
        """It waits for a request from now on."""
        if connection not in self._place_of:
            place = self._place_of[connection] = (not connection.is_known, connection.address)
            self._places.setdefault(place, OrderedDict())[connection] = None

    def discard(self, connection: HttpConnection | PendingConnection) -> None:
        """It does not any more."""
        place = self._place_of.pop(connection, None)
        if place is not None:
            del self._places[place][connection]
            if not self._places[place]:
                del self._places[place]

    def close_one(self) -> bool:
        """Close the one that has waited longest there; whether there was one."""
        if not self._places:
            return False
        first = max(self._places, key=lambda place: (place[0], len(self._places[place])))
        connection = next(iter(self._places[first]))
        self.discard(connection)
        connection.close_now()
        return True


class Connections:
    """Accepts connections, at most `max_connections` at a time. When all are taken, one that only
    waits makes room for the next.
    """

    def __init__(
        self,
        state: ServerState,
        max_connections: int,
        client_timeout_s: float,
        make: Callable[[Waiting], HttpConnection],
    ) -> None:
        self._state = state
        self._max_connections = max_connections
        self._client_timeout_s = client_timeout_s
        self._make = make
        self._waiting = Waiting()
        self._newcomers = set[PendingConnection]()
        self._entering = set[asyncio.Task[None]]()
        self._rates = Rates(_CLOSED_PER_S, _CLOSED_BURST)

    async def accept(self, listener: socket.socket) -> None:
        """Accept connections until cancelled."""
        listener.setblocking(False)
        turn = 0
        while True:
            # `sock_accept` does not yield while connections are waiting.
            if not (turn := (turn + 1) % _AT_ONCE):
                await asyncio.sleep(0)
            try:
                found, address = await asyncio.get_running_loop().sock_accept(listener)
            except ConnectionError:  # the client has gone already
                continue
            except OSError as error:
                # Network errors pass; file descriptors are free again when a client leaves.
                _log.warning("no connection can be accepted: %s", error)
                if error.errno in _NO_FILES:
                    self._waiting.close_one()
                await asyncio.sleep(_AGAIN_S)
                continue
            try:
                await self._welcome(PendingConnection(found, str(address[0]), self._newcomers))
            except asyncio.CancelledError:
                found.close()
                raise

    def close(self) -> None:
        """Close those that have said nothing; uvicorn closes the others."""
        for newcomer in tuple(self._newcomers):
            newcomer.close_now()

    async def _welcome(self, newcomer: PendingConnection) -> None:
        while len(self._newcomers) + len(self._state.connections) >= self._max_connections:
            if self._rates.wait_s(""):
                await asyncio.sleep(_AT_ONCE / _CLOSED_PER_S)
            elif not self._waiting.close_one():
                _log.warning(
                    "all %d connections are answering requests; a further one is refused",
                    self._max_connections,
                )
                newcomer.socket.close()
                return
        self._waiting.add(newcomer)
        newcomer.expect(
            partial(self._let_in, newcomer),
            partial(self._turn_away, newcomer),
            self._client_timeout_s,
        )

    def _turn_away(self, newcomer: PendingConnection) -> None:
        self._waiting.discard(newcomer)
        newcomer.close_now()

    def _let_in(self, newcomer: PendingConnection) -> None:
        """It has said something, or has gone."""
        self._waiting.discard(newcomer)
        newcomer.leave()
        entering = asyncio.create_task(self._connected(newcomer))
        self._entering.add(entering)
        entering.add_done_callback(self._entering.discard)

    async def _connected(self, newcomer: PendingConnection) -> None:
        with contextlib.suppress(OSError):  # it has gone meanwhile
            await asyncio.get_running_loop().connect_accepted_socket(
                lambda: self._make(self._waiting), newcomer.socket
            )
