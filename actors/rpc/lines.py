"""Direct connections between actors: sockets for messages about running work. A message costs a tenth of the CPU of a Ray call.

Ray starts the processes, finds them by name, and supplies their addresses (`ControlledActor.listen`). On one machine that is a unix socket
that only its owner may open. To another machine it is TCP with a key that was handed over through Ray for this one connection: both
sides prove that they have it, and every frame carries a number and a MAC. Where Ray uses TLS, the line starts it after the
proofs, so that strangers cost the same with and without it.

A broken connection means a lost peer; its messages have no other way. A lost machine closes no connections, so a silent line to another
machine asks Ray whether its peer is busy or gone. No pickled code travels here.
"""

from __future__ import annotations

import asyncio
import hmac
import inspect
import logging
import os
import secrets
import socket
import ssl
import struct
import tempfile
import time
import traceback
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from pathlib import Path
from typing import Any, Protocol

import msgspec

from agentraft_ray.actors.rpc.messages import Pong, decode
from agentraft_ray.errors import AgentRaftError
from agentraft_ray.private_files import private_folder

__all__ = ["Line", "LineAddress", "LinePeer", "LineServer", "Peer", "PeerLost", "connect"]


class PeerLost(AgentRaftError):
    """The actor died, was replaced, or cannot be reached: whether it has carried out the call is unknown. Fields: peer."""


class Peer(Protocol):
    """Another actor, by its name. It is found again by itself after it was restarted."""

    name: str

    async def call(self, method: str, *args: Any) -> Any:
        """What `method` returns. Raises PeerLost."""


Ping = Callable[[], Awaitable[bytes]]
"""Returns an encoded `Pong`, or raises as `Peer.call` does."""

_log = logging.getLogger("agentraft_ray")

VERSION = 2
"""Of what is said on a line. A peer with another one is named and not used."""

FRAME_BYTES_MAX = 1024 * 1024 * 1024
_CONNECT_S = 5.0
_HANDSHAKE_S = 5.0  # for a stranger's proof
_HANDSHAKE_TICKS = 10  # that time is counted in ticks, so that a step which blocks the loop uses up only one
_GREETING_BYTES = 48  # id of the key, nonce
_PROOF_BYTES = 32
_STRANGERS_MAX = 64  # connections that have not proved anything yet
_KEYS_MAX = 1_024
_KEY_S_MAX = 600.0  # an unused key expires after this; steps may block a worker for minutes
_COMPLAINTS_EVERY_S = 10.0
_SILENCE_MS_MAX = 30_000  # TCP closes a connection whose peer has not acknowledged anything for so long
_QUIET_S = 3.0  # without any answer to open calls; a long poll is answered after 2 s

_GONE = "its process is gone"
_HANDSHAKE = 0  # the number under which a caller awaits the next frame of the handshake
_HEAD = struct.Struct("!I")
_NUMBER = struct.Struct("!Q")
_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(list[Any])


class LineAddress(msgspec.Struct, frozen=True, array_like=True):
    """The address of an actor: `path` on its own machine, or `host` and `port`, where `key` opens one connection to the
    process with this `incarnation`."""

    version: int
    path: str = ""
    host: str = ""
    port: int = 0
    key_id: bytes = b""
    key: bytes = b""
    incarnation: str = ""

    @property
    def is_here(self) -> bool:
        """Whether `path` leads there from this machine."""
        return Path(self.path).exists()


class _Frames(asyncio.Protocol):
    """Length-prefixed frames in both directions; with `secure`, each with a MAC over its number and content."""

    def __init__(self) -> None:
        self.transport: Any = None
        self._buffer = bytearray()
        self._max_size = FRAME_BYTES_MAX
        self._send_key = self._receive_key = b""
        self._sent = self._received = 0

    def secure(self, key: bytes, nonces: bytes, *, is_server: bool) -> None:
        """Protect all frames from here on; each direction has its own key, so that no frame can be reflected to its sender."""
        keys = [hmac.digest(key, word + nonces, "sha256") for word in (b"to the client", b"to the server")]
        self._send_key, self._receive_key = keys if is_server else keys[::-1]

    async def start_tls(self, tls: ssl.SSLContext, *, is_server: bool) -> None:
        """Encrypt all frames from here on. Raises OSError."""
        loop, encrypted = asyncio.get_running_loop(), None
        if not self.transport.is_closing():
            encrypted = await loop.start_tls(self.transport, self, tls, server_side=is_server, ssl_handshake_timeout=_KEY_S_MAX)
        if encrypted is None:
            raise ConnectionError("the peer has closed the connection")
        self.transport = encrypted

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def send(self, message: Any) -> None:
        """Send one message."""
        self.send_frame(_encoder.encode(message))

    def send_frame(self, data: bytes) -> None:
        if self._send_key:
            data += hmac.digest(self._send_key, _NUMBER.pack(self._sent) + data, "sha256")
            self._sent += 1
        if not self.transport.is_closing():  # `connection_lost` follows; until then uvloop would raise RuntimeError
            self.transport.write(_HEAD.pack(len(data)) + data)

    def data_received(self, data: bytes) -> None:
        buffer = self._buffer
        buffer += data
        at = 0
        while len(buffer) - at >= _HEAD.size:
            size = _HEAD.unpack_from(buffer, at)[0]
            if size > self._max_size:
                self.refuse(f"a frame of {size} bytes")
                return
            start = at + _HEAD.size
            if len(buffer) < start + size:
                break
            at = start + size
            self._take(bytes(memoryview(buffer)[start:at]))
            if self.transport.is_closing():
                return
        if at:
            del buffer[:at]

    def _take(self, frame: bytes) -> None:
        if self._receive_key:
            frame, mac = frame[:-_PROOF_BYTES], frame[-_PROOF_BYTES:]
            if not hmac.compare_digest(mac, hmac.digest(self._receive_key, _NUMBER.pack(self._received) + frame, "sha256")):
                self.refuse("a changed, repeated or reflected frame")
                return
            self._received += 1
        self.got(frame)

    def got(self, frame: bytes) -> None:
        """A frame has come."""
        raise NotImplementedError

    def refuse(self, why: str) -> None:
        """End the connection at once."""
        self.transport.abort()


class LineServer:
    """Answers calls of an actor's public async methods over lines. Belongs to the actor's work loop."""

    def __init__(self, actor: Any) -> None:
        self._actor = actor
        methods = inspect.getmembers(type(actor), inspect.iscoroutinefunction)
        self._methods = {name: getattr(actor, name) for name, _ in methods if not name.startswith("_")}
        self._path = ""
        self._port = 0
        self._keys: dict[bytes, tuple[bytes, float]] = {}  # id -> (key, until)
        self._strangers = 0
        self._refused = 0  # connections that the log does not have yet
        self._last_reason = ""
        self._is_log_paused = False
        self.tls: ssl.SSLContext | None = None
        self._opening = asyncio.Lock()
        self._servers: list[asyncio.Server] = []
        self._tasks: set[asyncio.Task[None]] = set()

    async def here(self) -> LineAddress:
        """The address for processes of this machine and user."""
        async with self._opening:
            return await self._here()

    async def _here(self) -> LineAddress:
        if not self._path:
            path = str(_private_folder() / f"{os.getpid()}-{secrets.token_hex(4)}")
            self._servers.append(await asyncio.get_running_loop().create_unix_server(lambda: _Serving(self, is_known=True), path))
            self._path = path
        return LineAddress(VERSION, self._path)

    async def elsewhere(self, host: str, incarnation: str = "") -> LineAddress:
        """An address for one connection from another machine; `host` = the address of this one that others reach."""
        async with self._opening:
            await self._open_port(host)
        now = time.monotonic()
        self._keys = {one: kept for one, kept in self._keys.items() if kept[1] > now}
        while len(self._keys) >= _KEYS_MAX:
            del self._keys[next(iter(self._keys))]
        key_id, key = secrets.token_bytes(16), secrets.token_bytes(32)
        self._keys[key_id] = key, now + _KEY_S_MAX
        return LineAddress(VERSION, "", host, self._port, key_id, key, incarnation)

    async def _open_port(self, host: str) -> None:
        if not self._port:
            self.tls = _tls(is_server=True)
            server = await asyncio.get_running_loop().create_server(lambda: _Serving(self, is_known=False), host, 0)
            self._servers.append(server)
            self._port = server.sockets[0].getsockname()[1]

    def take_key(self, key_id: bytes) -> bytes:
        """The key with this id, which opens nothing more after that; b"" for none."""
        key, until = self._keys.pop(key_id, (b"", 0.0))
        return key if until > time.monotonic() else b""

    def admit_stranger(self) -> bool:
        """Whether one more connection may try to prove that it has a key."""
        self._strangers += 1
        return self._strangers <= _STRANGERS_MAX

    def forget_stranger(self) -> None:
        """One has proved it, or is gone."""
        self._strangers -= 1

    def complain(self, why: str) -> None:
        """Log a refusal; those that follow it closely are counted in the next line."""
        self._refused += 1
        self._last_reason = why
        if not self._is_log_paused:
            self._log_refusals()

    def _log_refusals(self) -> None:
        refused, self._refused = self._refused, 0
        self._is_log_paused = bool(refused)
        if refused:
            _log.warning("%d connections to %s were refused, the last one for %s", refused, type(self._actor).__name__, self._last_reason)
            asyncio.get_running_loop().call_later(_COMPLAINTS_EVERY_S, self._log_refusals)

    def serve(self, line: _Serving, number: int, method: str, args: list[Any]) -> None:
        """Do a call and answer it."""
        self.spawn(self._do(line, number, method, args))

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Do something in a task of its own."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _do(self, line: _Serving, number: int, method: str, args: list[Any]) -> None:
        value, error = None, ""
        if method not in self._methods:
            error = f"{type(self._actor).__name__} has no method {method!r}"
        else:
            try:
                value = await self._methods[method](*args)
            except Exception as raised:  # noqa: BLE001 - the caller gets the actor's exception, as with Ray
                error = "".join(traceback.format_exception(raised))
        line.send((number, value, error))


class _Serving(_Frames):
    """The server's end of a line. An unknown peer must first prove that it has a key."""

    def __init__(self, server: LineServer, *, is_known: bool) -> None:
        super().__init__()
        self._server = server
        self._is_known = is_known
        self._expected = b""
        self._deadline: asyncio.TimerHandle | None = None
        self._key = self._nonces = b""

    def connection_made(self, transport: Any) -> None:
        super().connection_made(transport)
        if self._is_known:
            return
        _prepare(transport)
        self._max_size = _GREETING_BYTES
        self._count_down(_HANDSHAKE_TICKS)
        if not self._server.admit_stranger():
            self.refuse("too many connections without a proof")

    def connection_lost(self, exc: Exception | None) -> None:
        if self._deadline is not None:
            self._prove_end()
            self._server.complain("hanging up without a proof")

    def got(self, frame: bytes) -> None:
        if self._is_known:
            try:
                number, method, args = _decoder.decode(frame)
            except (msgspec.MsgspecError, ValueError):
                self.refuse("a frame without a call")
                return
            self._server.serve(self, number, method, args)
        elif not self._expected:
            self._greet(frame)
        elif hmac.compare_digest(frame, self._expected):
            self._prove_end()
            self.secure(self._key, self._nonces, is_server=True)
            if self._server.tls is None:
                self._trust()
            else:
                self._server.spawn(self._upgrade(self._server.tls))
        else:
            self.refuse("a wrong key")

    async def _upgrade(self, tls: ssl.SSLContext) -> None:
        """Start TLS. The caller waits for an empty frame before that, and for another one after it."""
        self.send_frame(b"")
        try:
            await self.start_tls(tls, is_server=True)
        except OSError as error:
            self.refuse(f"a failed TLS handshake: {error}")
        else:
            self._trust()
            self.send_frame(b"")

    def _trust(self) -> None:
        self._is_known, self._max_size = True, FRAME_BYTES_MAX

    def _count_down(self, ticks: int) -> None:
        if ticks:
            self._deadline = asyncio.get_running_loop().call_later(_HANDSHAKE_S / _HANDSHAKE_TICKS, self._count_down, ticks - 1)
        else:
            self.refuse("silence")

    def _greet(self, frame: bytes) -> None:
        self._key = self._server.take_key(frame[:16])
        if len(frame) != _GREETING_BYTES or not self._key:
            self.refuse("an unknown or used key")
            return
        own = secrets.token_bytes(_PROOF_BYTES)
        self._nonces = frame[16:] + own
        self._expected = hmac.digest(self._key, b"client" + self._nonces, "sha256")
        self.send_frame(own + hmac.digest(self._key, b"server" + self._nonces, "sha256"))

    def refuse(self, why: str) -> None:
        """See `_Frames`."""
        self._prove_end()
        self._server.complain(why)
        super().refuse(why)

    def _prove_end(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None
            self._server.forget_stranger()


class Line(_Frames):
    """The caller's end of a connection to an actor.

    `incarnation` names the process at the other end, and `ping` is a health check that does not use this connection. Call `handshake`
    first, unless the peer `is_known`.
    """

    def __init__(self, name: str, incarnation: str = "", ping: Ping | None = None, *, is_known: bool = False) -> None:
        super().__init__()
        self.name = name
        self.incarnation = incarnation
        if not is_known:
            self._max_size = 2 * _PROOF_BYTES
        self._ping = ping
        self._watch: asyncio.Task[None] | None = None
        self.is_lost = False
        self._open: dict[int, asyncio.Future[Any]] = {}
        self._last = 0
        self._why = ""  # this end has broken it
        self.guard: AsyncGenerator[None, None] | None = None

    def call(self, method: str, args: tuple[Any, ...]) -> asyncio.Future[Any]:
        """What `method` returns. The future holds PeerLost where the line breaks, AgentRaftError for what the method raised."""
        number = self._last = self._last + 1
        self.send((number, method, args))
        return self._expect(number)

    def _expect(self, number: int) -> asyncio.Future[Any]:
        loop = asyncio.get_running_loop()
        answer: asyncio.Future[Any] = loop.create_future()
        if self.is_lost:
            answer.set_exception(self._lost())
            return answer
        self._open[number] = answer
        if self._ping is not None and (self._watch is None or self._watch.done()):
            self._watch = loop.create_task(self._watch_silence(self._ping))
        return answer

    async def _watch_silence(self, ping: Ping) -> None:
        """Health-check a silent peer. TCP alone waits too long for one that is gone, and gives up on one too busy to read."""
        while self._open:
            received, lag_s = self._received, 0.0
            await asyncio.sleep(_QUIET_S)
            if self._received == received and not all(answer.done() for answer in self._open.values()):
                pong = await _pong_of(ping)
                if pong is not None and pong.incarnation == self.incarnation:
                    lag_s = pong.lag_s
                elif self._received == received:  # else the line has recovered meanwhile
                    self.refuse(_GONE)
                    return
            _limit_silence(self.transport, 0 if lag_s > _QUIET_S else _SILENCE_MS_MAX)

    async def handshake(self, address: LineAddress) -> None:
        """Prove that we have the key of an address, check that the peer has it, and start TLS. Raises OSError or PeerLost.

        This needs the peer's work loop, so a busy peer is waited for as it is in a call. A failure closes the line.
        """
        try:
            _prepare(self.transport)
            _limit_silence(self.transport, _SILENCE_MS_MAX)
            async with asyncio.timeout(_KEY_S_MAX):
                await self._prove(address)
                if (tls := _tls(is_server=False)) is not None:
                    await self._upgrade(tls)
        except BaseException:
            self.refuse("a failed handshake")
            raise

    async def _prove(self, address: LineAddress) -> None:
        own = secrets.token_bytes(_PROOF_BYTES)
        self.send_frame(address.key_id + own)
        answer = await self._expect(_HANDSHAKE)
        nonces = own + answer[:_PROOF_BYTES]
        if not hmac.compare_digest(answer[_PROOF_BYTES:], hmac.digest(address.key, b"server" + nonces, "sha256")):
            raise ConnectionError(f"{address.host}:{address.port} does not have the key of {self.name}")
        self.send_frame(hmac.digest(address.key, b"client" + nonces, "sha256"))
        self.secure(address.key, nonces, is_server=False)
        self._max_size = FRAME_BYTES_MAX

    async def _upgrade(self, tls: ssl.SSLContext) -> None:
        """Start TLS between the two empty frames of `_Serving._upgrade`."""
        await self._expect(_HANDSHAKE)
        encrypted = self._expect(_HANDSHAKE)
        try:
            await self.start_tls(tls, is_server=False)
            await encrypted
        finally:
            encrypted.cancel()

    def refuse(self, why: str) -> None:
        """See `_Frames`. The open calls fail with this reason."""
        self._why = self._why or why
        super().refuse(why)
        self.connection_lost(None)

    def close(self) -> None:
        """Close the connection."""
        if self.transport is not None:
            self.transport.close()

    def got(self, frame: bytes) -> None:
        try:
            number, value, error = (_HANDSHAKE, frame, "") if _HANDSHAKE in self._open else _decoder.decode(frame)
        except (msgspec.MsgspecError, ValueError):
            self.refuse("a frame without an answer")
            return
        answer = self._open.pop(number, None)
        if answer is None or answer.done():
            return
        if error:
            answer.set_exception(AgentRaftError(f"actor {self.name} failed: {error}"))
        else:
            answer.set_result(value)

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_lost = True
        if self._watch is not None:
            self._watch.cancel()
        waiting, self._open = self._open, {}
        for answer in waiting.values():
            if not answer.done():
                answer.set_exception(self._lost())

    def _lost(self) -> PeerLost:
        why = f" ({self._why})" if self._why else ""
        return PeerLost(f"the connection to actor {self.name} is broken{why}", peer=self.name)


class LinePeer(ABC):
    """An actor that is called over a line, one for each event loop. The methods `about_process` are called through its host instead."""

    def __init__(self, name: str, about_process: frozenset[str]) -> None:
        self.name = name
        self._about_process = about_process
        self._lines: dict[asyncio.AbstractEventLoop, asyncio.Future[Line]] = {}

    async def call(self, method: str, *args: Any) -> Any:
        """What `method` returns. Raises PeerLost when the actor is gone, and AgentRaftError for what the method raised: a bug."""
        if method not in self._about_process:
            return await (await self._line()).call(method, args)
        answer = await self._ask_process(method, *args)
        if method == "ping":  # after a restart on another machine, an idle line to the lost one still looks open
            line = _working(self._lines.get(asyncio.get_running_loop()))
            if line is not None and line.incarnation not in {"", decode(answer, Pong).incarnation}:
                line.refuse(_GONE)
        return answer

    async def _line(self) -> Line:
        """The connection of the running event loop; a new one if there is none, or it is broken."""
        loop = asyncio.get_running_loop()
        connecting = self._lines.get(loop)
        if connecting is None or (connecting.done() and _working(connecting) is None):
            self._lines = {one: line for one, line in self._lines.items() if not one.is_closed()}
            connecting = self._lines[loop] = loop.create_task(self._connect())
            connecting.add_done_callback(lambda done: done.cancelled() or done.exception())  # all its callers may have given up
        return connecting.result() if connecting.done() else await asyncio.shield(connecting)

    @abstractmethod
    async def _connect(self) -> Line:
        """A new line. Raises PeerLost."""

    @abstractmethod
    async def _ask_process(self, method: str, *args: Any) -> Any:
        """Call a method without the line. Raises as `call` does."""


def _working(connecting: asyncio.Future[Line] | None) -> Line | None:
    """The line, if it was made and is not lost."""
    if connecting is None or not connecting.done() or connecting.cancelled() or connecting.exception() is not None:
        return None
    line = connecting.result()
    return None if line.is_lost else line


async def connect(name: str, address: LineAddress, ping: Ping | None = None) -> Line:
    """A line to the actor `name`; one to another machine uses `ping` while it is silent.

    Raises OSError if nothing listens there, PeerLost for a peer that speaks another version, hangs up or is gone.
    """
    if address.version != VERSION:
        raise PeerLost(f"actor {name} speaks version {address.version}, this process {VERSION}: run one release", peer=name)
    loop = asyncio.get_running_loop()
    async with asyncio.timeout(_CONNECT_S):
        if address.path:
            _, line = await loop.create_unix_connection(lambda: Line(name, is_known=True), address.path)
        else:
            _, line = await loop.create_connection(lambda: Line(name, address.incarnation, ping), address.host, address.port)
    if not address.path:
        await line.handshake(address)
    line.guard = _closing(line)
    await anext(line.guard)
    return line


async def _closing(line: Line) -> AsyncGenerator[None, None]:
    """An event loop closes its asynchronous generators when it ends: then the connection is no longer needed."""
    try:
        yield
    finally:
        line.close()
        await asyncio.sleep(0)  # the transport closes in the next round of the loop


async def _pong_of(ping: Ping) -> Pong | None:
    """The answer to a ping; None for an actor that is gone."""
    try:
        pong: Pong = decode(await ping(), Pong)
    except AgentRaftError:
        return None
    return pong


def _prepare(transport: Any) -> None:
    """Send small messages at once, and notice a lost machine."""
    found = transport.get_extra_info("socket")
    if found is not None and not transport.is_closing():
        found.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        found.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL):
            found.setsockopt(socket.IPPROTO_TCP, option, 5)


def _limit_silence(transport: Any, limit_ms: int) -> None:
    """Have TCP close the connection when the peer accepts nothing for so long; 0 leaves that to the system."""
    if not transport.is_closing():
        transport.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, limit_ms)


def _tls(*, is_server: bool) -> ssl.SSLContext | None:
    """Ray's own certificates, where it uses them; both ends show theirs."""
    if os.environ.get("RAY_USE_TLS", "0").lower() not in {"1", "true"}:
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False  # they belong to the cluster, not to a name
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(os.environ["RAY_TLS_CA_CERT"])
    context.load_cert_chain(os.environ["RAY_TLS_SERVER_CERT"], os.environ["RAY_TLS_SERVER_KEY"])
    return context


def _private_folder() -> Path:
    """The directory of this user's sockets, which no other user may enter. Sockets whose process is gone are removed from it."""
    folder = Path(tempfile.gettempdir(), f"agentraft-lines-{os.geteuid()}")
    if len(str(folder)) > 70:  # a unix socket's path has 107 bytes
        folder = Path("/tmp", folder.name)  # noqa: S108 - only its owner may enter it
    for left in private_folder(folder, alone=True).iterdir():
        if _is_deserted(left):
            left.unlink(missing_ok=True)
    return folder


def _is_deserted(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX) as one:
        one.setblocking(False)
        try:
            one.connect(str(path))
        except ConnectionRefusedError:
            return True
        except OSError:
            return False
    return False
