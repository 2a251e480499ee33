"""The client side of direct connections between actors.

A message on a direct connection costs a tenth of the CPU of a Ray call. Ray starts the processes,
finds them by name, and supplies their addresses (`ControlledActor.listen`). On one machine, a
connection is a Unix socket that only its owner can open. Between machines, it is TCP with mutual
TLS.

A broken connection means a lost peer: messages are never sent another way. A lost machine closes no
connections, so a silent connection to another machine checks through Ray whether its peer is busy
or gone.
"""

from __future__ import annotations

import asyncio
import socket
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Any
from weakref import WeakKeyDictionary

import msgspec

from agentraft_ray.actors.rpc import tcp
from agentraft_ray.actors.rpc.frames import OPEN_CHANNEL, VERSION, Address, FrameProtocol
from agentraft_ray.actors.rpc.messages import Pong, decode, encode
from agentraft_ray.actors.rpc.peer import Channel, ClientReceiver, PeerLost
from agentraft_ray.actors.rpc.tls import PrivateKey, server_name
from agentraft_ray.errors import AgentRaftError

__all__ = ["ChannelConnection", "Connection", "SocketPeer"]

Ping = Callable[[], Awaitable[bytes]]
"""A health check that bypasses the connection and returns an encoded `Pong`."""

_CONNECT_TIMEOUT_S = 5.0
# The handshake needs the peer's work loop, which steps may block for minutes.
_HANDSHAKE_TIMEOUT_S = 600.0
# TCP closes a connection whose peer has acknowledged nothing for this long.
_USER_TIMEOUT_MS = 30_000
_QUIET_S = 3.0  # A peer is pinged after this much silence. A healthy one sends every 2 s.

_GONE = "its process is gone"
_results = msgspec.msgpack.Decoder(tuple[int, Any, str])


class Connection(FrameProtocol):
    """The caller's end of a connection to the actor `name`. Call `open` first."""

    def __init__(self, name: str) -> None:
        super().__init__()
        self.name = name
        self.incarnation = ""  # Set only for a peer on another machine.
        self.is_lost = False
        self._ping: Ping | None = None
        self._watch: asyncio.Task[None] | None = None
        self._calls: dict[int, asyncio.Future[Any]] = {}
        self._last_call_id = 0
        self._frames_received = 0
        self._reason = ""  # Why this end closed the connection.
        self._finalizer: AsyncGenerator[None, None] | None = None

    async def open(
        self, address: Address, key: PrivateKey | None = None, ping: Ping | None = None
    ) -> None:
        """Connect to the actor.

        Args:
            address: The actor's address.
            key: The key of the certificate in the address. Required for another machine.
            ping: Checks a silent peer on another machine.

        Raises:
            OSError: Nothing listens at the address, or the TLS handshake failed.
            PeerLost: The peer is gone, or uses another version of the wire format.
        """
        if address.version != VERSION:
            raise PeerLost(
                f"The wire format of actor {self.name} must be version {VERSION}, got "
                f"{address.version}. Run the same AgentRaft release on every machine.",
                peer=self.name,
            )
        if address.path:
            async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                await asyncio.get_running_loop().create_unix_connection(lambda: self, address.path)
        else:
            assert key is not None
            self.incarnation, self._ping = address.incarnation, ping
            await self._open_tls(address, key)
        self._finalizer = _close_with_loop(self)
        await anext(self._finalizer)

    async def _open_tls(self, address: Address, key: PrivateKey) -> None:
        """Connect with TLS, waiting for as long as the peer is busy but alive."""
        context = key.context(address.certificate, address.trusted, is_server=False)
        sock = await _connect_tcp(address)
        handshake = asyncio.ensure_future(
            asyncio.get_running_loop().create_connection(
                lambda: self,
                sock=sock,
                ssl=context,
                server_hostname=server_name(self.incarnation),
                ssl_handshake_timeout=_HANDSHAKE_TIMEOUT_S,
            )
        )
        watch = asyncio.ensure_future(self._raise_when_peer_is_gone())
        try:
            await asyncio.wait([handshake, watch], return_when=asyncio.FIRST_COMPLETED)
            await (handshake if handshake.done() else watch)
        except BaseException:
            self.close()  # This task may have been cancelled just after the handshake.
            raise
        finally:
            handshake.cancel()
            watch.cancel()

    def call(self, method: str, args: tuple[Any, ...]) -> asyncio.Future[Any]:
        """Call a method of the actor and return a future for its result.

        The future raises `PeerLost` if the connection breaks, and `AgentRaftError` if the method
        raises.
        """
        result: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        if self.is_lost:
            result.set_exception(self._lost_error())
            return result
        call_id = self._last_call_id = self._last_call_id + 1
        self.send(encode((call_id, method, args)))
        self._calls[call_id] = result
        return result

    def send(self, frame: bytes) -> None:
        """Send one frame, and health-check the peer if it then stays silent."""
        super().send(frame)
        if (
            self._ping is not None
            and not self.is_lost
            and (self._watch is None or self._watch.done())
        ):
            self._watch = asyncio.ensure_future(self._watch_silence())

    def close(self) -> None:
        """Close the connection. Open calls fail with PeerLost."""
        if self.transport is not None:
            self.abort("it was closed")

    def abort(self, reason: str) -> None:
        """Close the connection. Open calls fail with this reason."""
        if not self.is_lost:
            self._reason = reason
            self.transport.abort()
            self.connection_lost(None)

    def frame_received(self, frame: bytes) -> None:
        self._frames_received += 1
        try:
            call_id, value, error = _results.decode(frame)
        except msgspec.MsgspecError:
            self.abort("a frame is not the result of a call")
            return
        result = self._calls.pop(call_id, None)
        if result is None or result.done():
            return
        if error:
            result.set_exception(AgentRaftError(f"actor {self.name} failed: {error}"))
        else:
            result.set_result(value)

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_lost = True
        if self._watch is not None:
            self._watch.cancel()
        calls, self._calls = self._calls, {}
        for result in calls.values():
            if not result.done():
                result.set_exception(self._lost_error())

    def _lost_error(self) -> PeerLost:
        reason = f" ({self._reason})" if self._reason else ""
        return PeerLost(f"the connection to actor {self.name} is broken{reason}", peer=self.name)

    def _is_waiting(self) -> bool:
        """Return True if this end is waiting for a message from the peer."""
        return not all(result.done() for result in self._calls.values())

    def _may_wait(self) -> bool:
        """Return True while the connection must be watched for a silent peer.

        That is while a call is pending or, for a channel, always.
        """
        return self._is_waiting()

    async def _watch_silence(self) -> None:
        """Health-check the peer whenever it is silent while a reply is pending.

        TCP alone takes too long to detect a dead peer, and disconnects a peer that is only too busy
        to read.
        """
        while self._may_wait():
            received, lag_s = self._frames_received, 0.0
            await asyncio.sleep(_QUIET_S)
            if self._frames_received == received and self._is_waiting():
                pong = await self._check_peer()
                if pong is not None:
                    lag_s = pong.lag_s
                elif self._frames_received == received:
                    # If frames have arrived meanwhile, the connection has recovered.
                    self.abort(_GONE)
                    return
            if not self.transport.is_closing():
                tcp.set_user_timeout(
                    self.transport.get_extra_info("socket"),
                    0 if lag_s > _QUIET_S else _USER_TIMEOUT_MS,
                )

    async def _raise_when_peer_is_gone(self) -> None:
        while True:
            await asyncio.sleep(_QUIET_S)
            if self._ping is not None and await self._check_peer() is None:
                raise PeerLost(f"no connection to actor {self.name}: {_GONE}", peer=self.name)

    async def _check_peer(self) -> Pong | None:
        """Ping the peer. Return None if its process is gone or was restarted."""
        assert self._ping is not None
        try:
            pong: Pong = decode(await self._ping(), Pong)
        except AgentRaftError:
            return None
        return pong if pong.incarnation == self.incarnation else None


class ChannelConnection(Connection):
    """A connection that carries one channel. Call `open`, then `start`."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self._receiver: ClientReceiver | None = None

    async def start(self, receiver: ClientReceiver, args: tuple[Any, ...]) -> None:
        """Open the channel and wait until the actor accepts it, or raise `PeerLost`."""
        self._receiver = receiver
        try:
            await self.call(OPEN_CHANNEL, args)
        except BaseException:
            self.close()
            raise
        if self.is_lost:  # The connection broke before this task resumed.
            raise self._lost_error()

    def close(self) -> None:
        """Close the channel. The receiver is not called again."""
        self._receiver = None
        super().close()

    def frame_received(self, frame: bytes) -> None:
        if self._calls:  # This frame is the result of `start`.
            super().frame_received(frame)
        elif self._receiver is not None:
            self._frames_received += 1
            self._receiver.message_received(frame)

    def connection_lost(self, exc: Exception | None) -> None:
        receiver, self._receiver = None if self._calls else self._receiver, None
        super().connection_lost(exc)
        if receiver is not None:
            receiver.channel_closed(self._lost_error())

    def _is_waiting(self) -> bool:
        return super()._is_waiting() or (self._receiver is not None and self._receiver.is_waiting)

    def _may_wait(self) -> bool:
        return True


async def _connect_tcp(address: Address) -> socket.socket:
    sock = socket.socket(tcp.family_of(address.host))
    try:
        sock.setblocking(False)
        tcp.configure(sock)
        tcp.set_user_timeout(sock, _USER_TIMEOUT_MS)
        async with asyncio.timeout(_CONNECT_TIMEOUT_S):
            await asyncio.get_running_loop().sock_connect(sock, (address.host, address.port))
    except BaseException:
        sock.close()
        raise
    return sock


async def _close_with_loop(connection: Connection) -> AsyncGenerator[None, None]:
    """Close a connection when its event loop ends, which finalizes all asynchronous generators."""
    try:
        yield
    finally:
        connection.close()
        await asyncio.sleep(0)  # The transport closes in the next iteration of the loop.


class SocketPeer(ABC):
    """A client for an actor, with one connection per event loop and one per channel.

    Args:
        name: The actor's name.
        control_methods: The methods that are called through `_call_control` instead of the
            connection.
    """

    def __init__(self, name: str, control_methods: frozenset[str]) -> None:
        self.name = name
        self._control_methods = control_methods
        self._connections: dict[asyncio.AbstractEventLoop, asyncio.Future[Connection]] = {}
        # The event loop of every connection, including channels.
        self._loops: WeakKeyDictionary[Connection, asyncio.AbstractEventLoop] = WeakKeyDictionary()

    async def call(self, method: str, *args: Any) -> Any:
        """Call a method of the actor and return its result.

        Raises:
            PeerLost: The actor is gone.
            AgentRaftError: The method raised an exception.
        """
        if method not in self._control_methods:
            return await (await self._connection()).call(method, args)
        result = await self._call_control(method, *args)
        # After a restart on another machine, an idle connection to the lost one still looks open.
        if method == "ping":
            self._abort_outdated(decode(result, Pong).incarnation)
        return result

    async def open_channel(self, receiver: ClientReceiver, *args: Any) -> Channel:
        """Open a channel to the actor on a new connection."""
        channel = ChannelConnection(self.name)
        await self._open(channel)
        await channel.start(receiver, args)
        return channel

    def _abort_outdated(self, incarnation: str) -> None:
        for connection, loop in list(self._loops.items()):
            if loop is asyncio.get_running_loop() and connection.incarnation not in {
                "",
                incarnation,
            }:
                connection.abort(_GONE)

    async def _connection(self) -> Connection:
        """Return the running event loop's connection, reconnecting if necessary."""
        loop = asyncio.get_running_loop()
        connecting = self._connections.get(loop)
        if connecting is None or (connecting.done() and not _is_open(connecting)):
            self._connections = {
                other: future
                for other, future in self._connections.items()
                if not other.is_closed()
            }
            connecting = self._connections[loop] = loop.create_task(
                self._open(Connection(self.name))
            )
            # Retrieve the exception in case all callers have stopped waiting.
            connecting.add_done_callback(lambda done: done.cancelled() or done.exception())
        return connecting.result() if connecting.done() else await asyncio.shield(connecting)

    async def _open(self, connection: Connection) -> Connection:
        """Request the actor's address and connect to it, or raise `PeerLost`."""
        key = None
        try:
            address: Address = decode(await self._call_control("listen", b""), Address)
            if not address.is_local:
                key = PrivateKey()
                address = decode(await self._call_control("listen", key.public_key), Address)
            await connection.open(address, key, lambda: self._call_control("ping"))
        except OSError as error:
            self._forget_process()
            raise PeerLost(
                f"no connection to actor {self.name}: {type(error).__name__}: {error}",
                peer=self.name,
            ) from None
        self._loops[connection] = asyncio.get_running_loop()
        return connection

    @abstractmethod
    async def _call_control(self, method: str, *args: Any) -> Any:
        """Call a method without using the connection. Raises the same errors as `call`."""

    @abstractmethod
    def _forget_process(self) -> None:
        """Look the actor up by its name again before the next call."""


def _is_open(connecting: asyncio.Future[Connection]) -> bool:
    """Return True if a completed attempt to connect succeeded and its connection is not lost."""
    return (
        not connecting.cancelled()
        and connecting.exception() is None
        and not connecting.result().is_lost
    )
