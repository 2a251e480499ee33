"""Uvicorn, with a shutdown that ends event streams before the services close.

A public server needs a proxy for TLS, so that proxy also limits connections, slow clients and
request rates.
"""

import asyncio
import signal
import socket
from collections.abc import AsyncIterator, Callable, Generator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from types import FrameType

from agentraft_ray._util.extras import importing_extra
from agentraft_ray._util.open_files import raise_open_file_limit

with importing_extra("The HTTP server", "serve"):
    import uvicorn
    from fastapi import FastAPI

from agentraft_ray.errors import InvalidConfig
from agentraft_ray.serve._services import Opening, Services
from agentraft_ray.serve.app import create_app
from agentraft_ray.serve.settings import ServeSettings, with_token

_DRAIN_S = 10
_BACKLOG = 2_048
_POLL_S = 0.01
# Longer than the one-minute idle timeout of clients and proxies. If the server closed an idle
# connection first, a request could be lost.
_KEEP_ALIVE_S = 75


class _Server(uvicorn.Server):
    """A server for one application. With `handles_signals`, Ctrl-C and SIGTERM stop it."""

    def __init__(self, app: FastAPI, services: Services, *, handles_signals: bool) -> None:
        self._services = services
        self._handles_signals = handles_signals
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
                ws="none",
            )
        )

    def stop(self) -> None:
        """Begin a graceful shutdown, which ends event streams and finishes other requests."""
        self._services.closing.set()
        self.should_exit = True

    @contextmanager
    def capture_signals(self) -> Generator[None]:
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
    `route` is the fragment of the monitor's first page.
    """

    url: str
    token: str = ""
    route: str = ""

    @property
    def link(self) -> str:
        """The monitor's URL, with the token in the fragment so that no proxy logs it."""
        return f"{self.url}/#token={self.token}{self.route}" if self.token else self.url


def run(settings: ServeSettings, opening: Opening, ready: Callable[[ListenAddress], None]) -> None:
    """Serve until Ctrl-C or SIGTERM, and call `ready` with the address.

    Raises InvalidConfig, and any error from opening the services.
    """
    raise_open_file_limit()
    settings, token = with_token(settings)
    app = create_app(settings, opening)

    async def main() -> None:
        with listening(settings.host, settings.port) as found:
            async with _serve_until_stopped(app, opening, found, handles_signals=True) as work:
                ready(ListenAddress(_url(settings.host, found), token))
                await work

    asyncio.run(main())


@asynccontextmanager
async def _serve_until_stopped(
    app: FastAPI, opening: Opening, found: socket.socket, *, handles_signals: bool
) -> AsyncIterator[asyncio.Task[None]]:
    async with opening() as services, services.applying_decisions():
        app.state.services = services
        server = _Server(app, services, handles_signals=handles_signals)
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
