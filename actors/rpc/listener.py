"""The server side of connections between actors.

An actor listens on a private Unix socket for its own machine, and on a TLS port for other machines.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import logging
import os
import secrets
import socket
import ssl
import tempfile
import traceback
from collections import Counter
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

import msgspec

from agentraft_ray._util.private_files import private_folder
from agentraft_ray.actors.rpc import tcp
from agentraft_ray.actors.rpc.frames import OPEN_CHANNEL, VERSION, Address, FrameProtocol
from agentraft_ray.actors.rpc.messages import encode
from agentraft_ray.actors.rpc.peer import Channel, PeerLost, Receiver
from agentraft_ray.actors.rpc.tls import CertificateAuthority, PrivateKey, server_name

__all__ = ["Listener"]

_log = logging.getLogger("agentraft_ray")

_HANDSHAKE_TIMEOUT_S = 5.0
# The timeout is counted in ticks, so that a step that blocks the loop uses up only one.
_HANDSHAKE_TICKS = 10
_MAX_HANDSHAKE_S = 600.0  # This limit applies even while the loop is blocked.
_MAX_PENDING = 64  # Connections that are not authenticated yet.
_ACCEPT_RETRY_S = 1.0
_LOG_INTERVAL_S = 10.0
_calls = msgspec.msgpack.Decoder(tuple[int, str, list[Any]])


class Listener:
    """A server for an actor's public async methods and its `open_channel` method.

    Use it only from the actor's work loop.

    Args:
        actor: The object whose methods are called.
        incarnation: The random id of the actor's process.
    """

    def __init__(self, actor: Any, incarnation: str) -> None:
        self._actor = actor
        self._incarnation = incarnation
        methods = inspect.getmembers(type(actor), inspect.iscoroutinefunction)
        self._methods = {
            name: getattr(actor, name) for name, _ in methods if not name.startswith("_")
        }
        self._path = ""
        self._port = 0
        # Connections that are not authenticated yet, with their addresses.
        self._pending: dict[socket.socket, str] = {}
        self._opening = asyncio.Lock()
        self._unix_server: asyncio.Server | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self.rejections = RejectionLog(type(actor).__name__)

    async def local_address(self) -> Address:
        """Return the Unix socket address for this user's processes on this machine."""
        async with self._opening:
            if not self._path:
                path = str(_socket_folder() / f"{os.getpid()}-{secrets.token_hex(4)}")
                self._unix_server = await asyncio.get_running_loop().create_unix_server(
                    lambda: _ServerConnection(self), path
                )
                self._path = path
        return Address(VERSION, self._path)

    def remote_address(
        self, host: str, authority: CertificateAuthority, public_key: bytes
    ) -> Address:
        """Return the address for a remote process, with a certificate for its `public_key`.

        The first call opens a port on `host`.
        """
        if not self._port:
            key = PrivateKey()
            certificate = authority.issue(key.public_key, server=server_name(self._incarnation))
            context = key.context(certificate, authority.certificate, is_server=True)
            server = socket.create_server((host, 0), family=tcp.family_of(host))
            server.setblocking(False)
            self._port = server.getsockname()[1]
            self.spawn(self._accept(server, context)).add_done_callback(lambda _: server.close())
        return Address(
            VERSION,
            "",
            host,
            self._port,
            self._incarnation,
            authority.certificate,
            authority.issue(public_key),
        )

    async def close(self) -> None:
        """Stop accepting connections, and cancel the calls in flight."""
        if self._unix_server is not None:
            self._unix_server.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a coroutine in a task that ends with this listener."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def serve(
        self, connection: FrameProtocol, call_id: int, method: str, args: list[Any]
    ) -> None:
        """Execute a call and send its result."""
        value, error = None, ""
        if method not in self._methods:
            error = f"{type(self._actor).__name__} has no method {method!r}"
        else:
            try:
                value = await self._methods[method](*args)
            except Exception as raised:  # noqa: BLE001 - the caller gets the actor's exception, as with Ray
                error = "".join(traceback.format_exception(raised))
        connection.send(encode((call_id, value, error)))

    def open_channel(self, channel: Channel, args: list[Any]) -> Receiver:
        """Pass a new channel to the actor, and return the receiver of its messages."""
        receiver: Receiver = self._actor.open_channel(channel, *args)
        return receiver

    async def _accept(self, server: socket.socket, context: ssl.SSLContext) -> None:
        """Accept TCP connections and start their TLS handshakes.

        `loop.create_server(ssl=...)` is not used because it neither limits nor reports handshakes.
        """
        loop = asyncio.get_running_loop()
        while True:
            try:
                sock, (address, *_) = await loop.sock_accept(server)
            except OSError as error:  # For example, no file descriptor is free.
                self.rejections.add(f"it could not be accepted: {error}")
                await asyncio.sleep(_ACCEPT_RETRY_S)
                continue
            if len(self._pending) < _MAX_PENDING or self._evict_for(address):
                self._pending[sock] = address
                self.spawn(self._authenticate(sock, context))
            else:
                sock.close()
                self.rejections.add("too many connections are waiting for authentication")
            await asyncio.sleep(0)  # `sock_accept` does not yield while connections are queued.

    def _evict_for(self, address: str) -> bool:
        """Abort the oldest handshake of the address that has the most pending handshakes.

        This stops one host from locking out all others.

        Returns:
            True if a slot was freed for `address`.
        """
        counts = Counter(self._pending.values())
        [(busiest, count)] = counts.most_common(1)
        if count <= counts[address] + 1:
            return False
        oldest = next(sock for sock, other in self._pending.items() if other == busiest)
        del self._pending[oldest]
        with contextlib.suppress(OSError):
            oldest.shutdown(socket.SHUT_RDWR)  # The failing handshake closes the socket.
        return True

    async def _authenticate(self, sock: socket.socket, context: ssl.SSLContext) -> None:
        """Run the TLS handshake. No data is delivered until the client certificate is verified."""
        try:
            tcp.configure(sock)
            await _within_handshake_timeout(
                asyncio.get_running_loop().connect_accepted_socket(
                    lambda: _ServerConnection(self),
                    sock,
                    ssl=context,
                    ssl_handshake_timeout=_MAX_HANDSHAKE_S,
                )
            )
        except OSError as error:
            self.rejections.add(f"the TLS handshake failed: {error!r}")
        finally:
            self._pending.pop(sock, None)


async def _within_handshake_timeout(work: Coroutine[Any, Any, object]) -> None:
    """Await a handshake, or cancel it and raise TimeoutError."""
    handshake = asyncio.ensure_future(work)
    try:
        for _ in range(_HANDSHAKE_TICKS):
            await asyncio.wait([handshake], timeout=_HANDSHAKE_TIMEOUT_S / _HANDSHAKE_TICKS)
            if handshake.done():
                handshake.result()
                return
    finally:
        handshake.cancel()
    raise TimeoutError(f"The TLS handshake did not complete within {_HANDSHAKE_TIMEOUT_S:g} s.")


class _ServerConnection(FrameProtocol):
    """The server's end of an authenticated connection."""

    def __init__(self, listener: Listener) -> None:
        super().__init__()
        self._listener = listener
        self._receiver: Receiver | None = None  # Set while the connection is a channel.

    def frame_received(self, frame: bytes) -> None:
        if self._receiver is not None:
            self._receiver.message_received(frame)
            return
        try:
            call_id, method, args = _calls.decode(frame)
        except msgspec.MsgspecError:
            self.abort("a frame is not a call")
            return
        if method == OPEN_CHANNEL:
            self.send(encode((call_id, None, "")))
            self._receiver = self._listener.open_channel(self, args)
        else:
            self._listener.spawn(self._listener.serve(self, call_id, method, args))

    def connection_lost(self, exc: Exception | None) -> None:
        receiver, self._receiver = self._receiver, None
        if receiver is not None:
            receiver.channel_closed(PeerLost("the connection to a client is broken"))

    def close(self) -> None:
        """Close the connection after the buffered frames have been sent."""
        self._receiver = None
        if not self.transport.is_closing():
            self.transport.close()

    def abort(self, reason: str) -> None:
        self._listener.rejections.add(reason)
        self.transport.abort()


class RejectionLog:
    """A rate-limited log of rejected connections, with at most one line per interval."""

    def __init__(self, actor: str) -> None:
        self._actor = actor
        self._count = 0
        self._last_reason = ""
        self._is_paused = False

    def add(self, reason: str) -> None:
        """Record one rejected connection."""
        self._count += 1
        self._last_reason = reason
        if not self._is_paused:
            self._write()

    def _write(self) -> None:
        count, self._count = self._count, 0
        self._is_paused = bool(count)
        if count:
            _log.warning(
                "%d connections to %s were rejected, the last one because %s",
                count,
                self._actor,
                self._last_reason,
            )
            asyncio.get_running_loop().call_later(_LOG_INTERVAL_S, self._write)


def _socket_folder() -> Path:
    """Return this user's private socket directory, after removing stale sockets."""
    folder = Path(tempfile.gettempdir(), f"agentraft-sockets-{os.geteuid()}")
    # The path of a Unix socket has at most 103 bytes on macOS, and 107 on Linux.
    if len(str(folder)) > 70:
        folder = Path("/tmp", folder.name)  # noqa: S108 - only its owner can enter it
    for path in private_folder(folder, alone=True).iterdir():
        if _is_stale(path):
            path.unlink(missing_ok=True)
    return folder


def _is_stale(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX) as sock:
        sock.setblocking(False)
        try:
            sock.connect(str(path))
        except ConnectionRefusedError:
            return not _has_live_owner(path)  # A live process may be between `bind` and `listen`.
        except OSError:
            return False
    return False


def _has_live_owner(path: Path) -> bool:
    try:
        os.kill(int(path.name.partition("-")[0]), 0)
    except (ValueError, OSError):
        return False
    return True
