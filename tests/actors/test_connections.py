"""Tests for connections between actors: calls, silent peers and authentication."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
import ssl
import struct
import sys
import tempfile
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
import uvloop
from cryptography import x509
from msgspec.structs import replace

from agentraft_ray.actors.rpc import connection as connection_module
from agentraft_ray.actors.rpc import listener as listener_module
from agentraft_ray.actors.rpc.connection import Connection, SocketPeer
from agentraft_ray.actors.rpc.frames import VERSION, Address
from agentraft_ray.actors.rpc.listener import Listener
from agentraft_ray.actors.rpc.messages import Pong, encode
from agentraft_ray.actors.rpc.peer import Channel, PeerLost
from agentraft_ray.actors.rpc.tls import CertificateAuthority, PrivateKey, server_name
from agentraft_ray.errors import AgentRaftError
from tests.actors.hosted import until

AUTHORITY, OTHER_AUTHORITY, KEY = (
    CertificateAuthority.generate(),
    CertificateAuthority.generate(),
    PrivateKey(),
)
ALIVE, BLOCKED, RESTARTED = Pong("first", 1, 0.0), Pong("first", 1, 60.0), Pong("second", 2, 0.0)
CALL = encode((1, "echo", []))
CALL_FRAME = struct.pack("!I", len(CALL)) + CALL
on_both_loops = pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])


class Inbox(list[bytes | PeerLost]):
    """A receiver that records its messages and the loss of its channel."""

    is_waiting = False
    message_received = channel_closed = list.append


class Actor:
    def __init__(self) -> None:
        self.calls: list[Any] = []
        self.gate = asyncio.Event()
        self.inbox = Inbox()

    def open_channel(self, channel: Channel, greeting: bytes) -> Inbox:
        self.channel = channel
        channel.send(greeting)
        return self.inbox

    async def echo(self, *args: Any) -> Any:
        self.calls.append(args)
        return list(args)

    async def wait(self) -> str:
        await self.gate.wait()
        return "done"

    async def large(self) -> bytes:
        return b"x" * 10_000_000

    async def fail(self) -> None:
        raise ValueError("no such thing")

    async def _private(self) -> None:
        self.calls.append("private")


class Pings:
    """A replacement for pings through Ray. `pongs` holds the next results or errors."""

    def __init__(self, *pongs: Pong | PeerLost) -> None:
        self.count = 0
        self.pongs: asyncio.Queue[Pong | PeerLost] = asyncio.Queue()
        for pong in pongs:
            self.pongs.put_nowait(pong)

    async def ping(self) -> bytes:
        self.count += 1
        pong = await self.pongs.get()
        self.pongs.task_done()
        if isinstance(pong, PeerLost):
            raise pong
        return encode(pong)


class RemotePeer(SocketPeer):
    """A peer that behaves as if the listener were on another machine."""

    def __init__(self, listener: Listener, pings: Pings | None = None) -> None:
        super().__init__("actor", frozenset({"ping"}))
        self.listener = listener
        self.pings = pings or Pings()

    async def _call_control(self, method: str, *args: Any) -> bytes:
        if method == "ping":
            return await self.pings.ping()
        return encode(
            self.listener.remote_address("127.0.0.1", AUTHORITY, args[0])
            if args[0]
            else Address(VERSION, "/no/such/socket")
        )

    def _forget_process(self) -> None:
        pass


def remote(listener: Listener) -> Address:
    return listener.remote_address("127.0.0.1", AUTHORITY, KEY.public_key)


def address_of(sock: Any) -> Address:
    return Address(
        VERSION,
        "",
        *sock.getsockname(),
        "first",
        AUTHORITY.certificate,
        AUTHORITY.issue(KEY.public_key),
    )


async def connect(
    address: Address, pings: Pings | None = None, key: PrivateKey = KEY
) -> Connection:
    connection = Connection("actor")
    await connection.open(address, key, pings and pings.ping)
    return connection


@contextlib.asynccontextmanager
async def listening(incarnation: str = "first") -> AsyncIterator[Listener]:
    listener = Listener(Actor(), incarnation)
    try:
        yield listener
    finally:
        await listener.close()


def open_sockets() -> set[str]:
    targets = set()
    for path in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):
            targets.add(str(path.readlink()))
    return {target for target in targets if target.startswith("socket:")}


@contextlib.asynccontextmanager
async def no_socket_leaks() -> AsyncIterator[None]:
    before = open_sockets()
    yield
    await until(lambda: open_sockets() <= before, "all sockets are closed")


@pytest.fixture
async def listener() -> AsyncIterator[Listener]:
    async with no_socket_leaks(), listening() as listener:
        yield listener


@pytest.fixture(params=["local", "remote"])
async def connection(
    listener: Listener, request: pytest.FixtureRequest
) -> AsyncIterator[Connection]:
    with contextlib.closing(
        await connect(
            await listener.local_address() if request.param == "local" else remote(listener)
        )
    ) as connection:
        yield connection


async def test_calls_complete_independently(listener: Listener, connection: Connection) -> None:
    waiting = connection.call("wait", ())
    big = b"x" * 3_000_000
    assert await connection.call("echo", (1, "two", big, None)) == [1, "two", big, None]
    assert await asyncio.gather(*(connection.call("echo", (number,)) for number in range(500))) == [
        [number] for number in range(500)
    ]
    assert not waiting.done()
    listener._actor.gate.set()
    assert await waiting == "done"


async def test_errors_are_reported_and_only_public_methods_are_served(
    listener: Listener, connection: Connection
) -> None:
    with pytest.raises(AgentRaftError, match="no such thing"):
        await connection.call("fail", ())
    for name in ("_private", "missing", "calls"):
        with pytest.raises(AgentRaftError, match="has no method"):
            await connection.call(name, ())
    assert not listener._actor.calls


async def test_broken_connection_raises_peer_lost(connection: Connection) -> None:
    waiting = connection.call("wait", ())
    connection.transport.abort()
    with pytest.raises(PeerLost):
        await waiting
    with pytest.raises(PeerLost):
        await connection.call("echo", ())


@pytest.mark.parametrize(
    "data", [struct.pack("!I", 1 << 31), b"\0\0\0\1\xc1"], ids=["oversized", "invalid"]
)
async def test_bad_frame_closes_connection(connection: Connection, data: bytes) -> None:
    connection.transport.write(data)
    with pytest.raises(PeerLost):
        await connection.call("echo", ())


async def test_different_wire_format_version_is_rejected(listener: Listener) -> None:
    with pytest.raises(PeerLost, match=f"must be version {VERSION}, got 99"):
        await connect(replace(await listener.local_address(), version=99))


async def test_unix_socket_is_private(listener: Listener) -> None:
    assert Path((await listener.local_address()).path).parent.stat().st_mode & 0o077 == 0


async def test_linux_socket_options_are_optional(
    listener: Listener, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("TCP_KEEPIDLE", "TCP_KEEPINTVL", "TCP_USER_TIMEOUT"):
        monkeypatch.delattr(socket, name, raising=False)
    with contextlib.closing(await connect(remote(listener))) as connection:
        assert await connection.call("echo", (1,)) == [1]


# --- Silent peers ---


@pytest.fixture
async def pinged(
    listener: Listener, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Callable[[Pings], Awaitable[Connection]]]:
    """Return a function that opens a health-checked connection to a remote process."""
    monkeypatch.setattr(connection_module, "_QUIET_S", 0.01)
    with contextlib.ExitStack() as stack:

        async def make(pings: Pings) -> Connection:
            connection = stack.enter_context(contextlib.closing(await connect(remote(listener))))
            # Set after connecting, or a slow handshake would use up pongs.
            connection._ping = pings.ping
            return connection

        yield make


@pytest.mark.parametrize(
    "last", [RESTARTED, PeerLost("it is restarting")], ids=["restarted", "dead"]
)
async def test_silent_connection_breaks_when_process_is_gone(
    pinged: Any, last: Pong | PeerLost
) -> None:
    pings = Pings(ALIVE, BLOCKED, last)
    connection = await pinged(pings)
    with pytest.raises(PeerLost, match="is broken"):
        await asyncio.wait_for(connection.call("wait", ()), 10)
    assert pings.count == 3


async def test_silent_connection_stays_open_while_ping_is_pending(
    listener: Listener, pinged: Any
) -> None:
    pings = Pings()
    waiting = (await pinged(pings)).call("wait", ())
    await until(lambda: pings.count, "a ping is sent")
    listener._actor.gate.set()
    assert await waiting == "done"
    assert pings.count == 1


async def test_recovered_connection_survives_failed_ping(listener: Listener, pinged: Any) -> None:
    pings = Pings()
    connection = await pinged(pings)
    waiting = connection.call("wait", ())
    await until(lambda: pings.count, "a ping is sent")
    listener._actor.gate.set()
    await waiting
    pings.pongs.put_nowait(PeerLost("it was cut off"))
    await asyncio.wait_for(connection._watch, 10)
    assert await connection.call("echo", (1,)) == [1]


async def test_idle_connection_is_replaced_after_restart(listener: Listener) -> None:
    peer = RemotePeer(listener, Pings(ALIVE, RESTARTED))
    for method in ("echo", "ping", "echo"):
        await peer.call(method)
    first = await peer._connection()
    async with listening("second") as peer.listener:
        for method in ("ping", "echo"):
            await peer.call(method)
        assert first.is_lost
        assert (len(listener._actor.calls), len(peer.listener._actor.calls)) == (2, 1)
        (await peer._connection()).close()


async def test_cancelled_calls_cause_no_pings(pinged: Any) -> None:
    pings = Pings()
    connection = await pinged(pings)
    connection.call("wait", ()).cancel()
    await asyncio.wait_for(connection._watch, 10)
    assert not pings.count  # The program may already have disconnected from Ray.


@pytest.mark.slow
async def test_connection_survives_peer_too_busy_to_read(
    listener: Listener, pinged: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection_module, "_USER_TIMEOUT_MS", 300)
    ends: list[Any] = []
    serve = listener.serve
    monkeypatch.setattr(
        listener, "serve", lambda end, *call: ends.append(end.transport) or serve(end, *call)
    )
    pings = Pings()
    connection = await pinged(pings)
    waiting = connection.call("wait", ())
    await until(lambda: ends, "the call arrives")
    pings.pongs.put_nowait(BLOCKED)
    pings.pongs.put_nowait(BLOCKED)
    await asyncio.wait_for(pings.pongs.join(), 10)
    ends[0].pause_reading()
    large = connection.call("missing", (b"x" * 10_000_000,))
    await asyncio.sleep(1.5)  # This is longer than the TCP user timeout.
    ends[0].resume_reading()
    with pytest.raises(AgentRaftError, match="has no method"):
        await large
    listener._actor.gate.set()
    assert await waiting == "done"

    pings.pongs.put_nowait(ALIVE)
    await asyncio.wait_for(connection._watch, 10)  # No call is open, so the pings stop.
    assert (
        connection.transport.get_extra_info("socket").getsockopt(
            socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT
        )
        == 300
    )


async def test_result_waits_for_caller_too_busy_to_read(listener: Listener) -> None:
    with contextlib.closing(await connect(remote(listener))) as connection:
        ends: list[Any] = []
        serve = listener.serve
        listener.serve = lambda end, *call: ends.append(end.transport) or serve(end, *call)  # type: ignore[method-assign]
        connection.transport.pause_reading()
        large = connection.call("large", ())
        await until(lambda: ends, "the call arrives")
        assert (
            ends[0].get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)
            == 0
        )
        connection.transport.resume_reading()
        assert len(await large) == 10_000_000


@pytest.mark.slow
async def test_handshake_survives_repeatedly_blocked_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener_module, "_HANDSHAKE_TIMEOUT_S", 0.1)
    addresses: list[Address] = []
    done = threading.Event()

    async def serve() -> None:
        async with no_socket_leaks(), listening() as listener:
            addresses.append(remote(listener))
            while not done.is_set():
                time.sleep(0.11)
                await asyncio.sleep(0)

    serving = asyncio.ensure_future(asyncio.to_thread(uvloop.run, serve()))
    try:
        await until(lambda: addresses, "the port is open")
        with contextlib.closing(await connect(addresses[0])) as connection:
            assert await connection.call("echo", (1,)) == [1]
    finally:
        done.set()
        await serving


@on_both_loops
def test_cancelled_handshake_closes_socket(run: Any) -> None:
    async def main() -> None:
        ends: asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = asyncio.Queue()
        async with (
            no_socket_leaks(),
            await asyncio.start_server(lambda *end: ends.put_nowait(end), "127.0.0.1") as mute,
        ):
            connecting = asyncio.ensure_future(connect(address_of(mute.sockets[0])))
            reader, writer = await ends.get()
            await reader.readexactly(1)
            connecting.cancel()
            await asyncio.wait_for(reader.read(), 10)
            writer.close()

    run(main())


async def test_handshake_ends_when_peer_restarts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_module, "_QUIET_S", 0.01)
    async with no_socket_leaks():
        with (
            socket.create_server(("127.0.0.1", 0)) as frozen,
            pytest.raises(PeerLost, match="its process is gone"),
        ):
            await asyncio.wait_for(connect(address_of(frozen), Pings(BLOCKED, RESTARTED)), 10)


# --- Channels ---


@on_both_loops
@pytest.mark.parametrize("closer", ["client", "server"])
def test_channel_carries_messages_until_one_end_closes(run: Any, closer: str) -> None:
    async def main() -> None:
        async with no_socket_leaks(), listening() as listener:
            inbox, actor, big = Inbox(), listener._actor, b"x" * 3_000_000
            channel = await RemotePeer(listener).open_channel(inbox, b"hello")
            channel.send(b"request")
            await until(lambda: actor.inbox and inbox, "messages arrive in both directions")
            if closer == "client":
                channel.close()
                await until(lambda: isinstance(actor.inbox[-1], PeerLost), "the server notices")
                assert inbox == [b"hello"]
            else:
                actor.channel.send(big)
                actor.channel.close()
                await until(lambda: isinstance(inbox[-1], PeerLost), "the client notices")
                assert (inbox[:-1], actor.inbox) == ([b"hello", big], [b"request"])

    run(main())


@pytest.mark.parametrize("is_waiting", [False, True], ids=["idle", "waiting"])
async def test_channel_to_lost_machine_closes(
    listener: Listener, is_waiting: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection_module, "_QUIET_S", 0.01)
    peer, inbox = RemotePeer(listener), Inbox()
    channel = await peer.open_channel(inbox, b"hello")
    for _ in range(2):
        peer.pings.pongs.put_nowait(RESTARTED)
    inbox.is_waiting = is_waiting
    if is_waiting:
        channel.send(b"request")
    else:
        await peer.call("ping")
    await until(lambda: inbox and "its process is gone" in str(inbox[-1]), "the channel closes")


# --- Authentication ---


async def response_to(
    address: Address, data: bytes, context: ssl.SSLContext | None = None
) -> bytes:
    """Send bytes and return everything that the server sends before it closes the connection."""
    async with asyncio.timeout(10):
        with contextlib.suppress(ConnectionError, ssl.SSLError):
            reader, writer = await asyncio.open_connection(address.host, address.port, ssl=context)
            try:
                writer.write(data)
                return await reader.read()
            finally:
                writer.transport.abort()
    return b""


def rejections(caplog: pytest.LogCaptureFixture) -> list[Any]:
    return [record.args[0] for record in caplog.records if "rejected" in record.msg]  # type: ignore[index]


@on_both_loops
def test_remote_connection_uses_mutual_tls(run: Any) -> None:
    async def main() -> None:
        async with no_socket_leaks(), listening() as listener:
            with contextlib.closing(await connect(remote(listener))) as connection:
                assert await connection.call("echo", (1,)) == [1]
                assert connection.transport.get_extra_info("ssl_object").version() == "TLSv1.3"

    run(main())


@on_both_loops
def test_unauthenticated_data_is_never_decoded(
    run: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(listener_module, "_HANDSHAKE_TIMEOUT_S", 0.2)
    received: list[bytes] = []
    monkeypatch.setattr(
        listener_module._ServerConnection, "data_received", lambda _, data: received.append(data)
    )
    anonymous = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    anonymous.check_hostname, anonymous.verify_mode = False, ssl.CERT_NONE
    old = KEY.context(AUTHORITY.issue(KEY.public_key), AUTHORITY.certificate, is_server=False)
    old.check_hostname, old.minimum_version, old.maximum_version = (
        False,
        ssl.TLSVersion.TLSv1_2,
        ssl.TLSVersion.TLSv1_2,
    )

    async def main() -> None:
        async with no_socket_leaks(), listening() as listener:
            address = remote(listener)
            for data in (b"", b"\x16\3\1", struct.pack("!I", 1 << 31) * 2, CALL_FRAME):
                # The server sends at most a TLS alert.
                assert len(await response_to(address, data)) <= 7
            for context in (anonymous, old):
                assert await response_to(address, CALL_FRAME, context) == b""
            await until(lambda: not listener._pending, "no handshake is pending")

    with caplog.at_level(logging.WARNING):
        run(main())
    assert not received
    assert len(caplog.records) == 1


async def test_pending_handshakes_are_limited_and_all_are_logged(
    listener: Listener, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    for name, value in (
        ("_MAX_PENDING", 3),
        ("_HANDSHAKE_TIMEOUT_S", 60.0),
        ("_LOG_INTERVAL_S", 0.1),
    ):
        monkeypatch.setattr(listener_module, name, value)
    address = remote(listener)
    with contextlib.closing(await connect(address)) as connection:
        await connection.call("echo", ())
        waiting = [await asyncio.open_connection(address.host, address.port) for _ in range(3)]
        await until(lambda: len(listener._pending) == 3, "three handshakes are pending")
        for _ in range(7):
            assert await response_to(address, b"") == b""
        assert await connection.call("echo", (1,)) == [1]
    for _, writer in waiting:
        writer.close()
    await until(lambda: sum(rejections(caplog)) == 10, "all are logged")
    assert not listener._pending


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has more than one loopback address")
async def test_one_host_cannot_hold_all_pending_handshakes(
    listener: Listener, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listener_module, "_MAX_PENDING", 3)
    monkeypatch.setattr(listener_module, "_HANDSHAKE_TIMEOUT_S", 60.0)
    address = remote(listener)
    silent = [
        await asyncio.open_connection(address.host, address.port, local_addr=("127.0.0.2", 0))
        for _ in range(3)
    ]
    try:
        with contextlib.closing(await connect(address)) as connection:
            assert await connection.call("echo", (1,)) == [1]
        assert await silent[0][0].read() == b""
    finally:
        for _, writer in silent:
            writer.close()
    await until(lambda: not listener._pending, "no handshake is pending")


def test_socket_of_a_live_process_is_kept_before_it_listens() -> None:
    path = listener_module._socket_folder() / f"{os.getpid()}-starting"
    with socket.socket(socket.AF_UNIX) as sock:
        sock.bind(str(path))
        listener_module._socket_folder()
        assert path.exists()
    path.unlink()


@pytest.mark.parametrize(
    "certificate",
    [
        OTHER_AUTHORITY.issue(KEY.public_key),
        AUTHORITY.issue(KEY.public_key, server=server_name("first")),
    ],
    ids=["other deployment", "server certificate"],
)
async def test_invalid_client_certificate_is_rejected(
    listener: Listener, certificate: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises((OSError, PeerLost)):  # In TLS 1.3, the client finishes its handshake first.
        await (await connect(replace(remote(listener), certificate=certificate))).call("echo", ())
    await until(lambda: "CERTIFICATE_VERIFY_FAILED" in caplog.text, "the reason is logged")
    assert not listener._actor.calls


async def test_certificate_is_useless_without_its_key(listener: Listener) -> None:
    with pytest.raises(ssl.SSLError):
        await connect(remote(listener), key=PrivateKey())


@pytest.mark.parametrize(
    "change",
    [{"trusted": OTHER_AUTHORITY.certificate}, {"incarnation": "second"}],
    ids=["deployment", "process"],
)
async def test_unexpected_server_is_rejected(listener: Listener, change: dict[str, Any]) -> None:
    with pytest.raises(ssl.SSLCertVerificationError):
        await connect(replace(remote(listener), **change))


async def test_client_reads_no_frames_from_impostor() -> None:
    def respond(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)
        writer.write(struct.pack("!I", 1 << 29) + b"x" * 100)

    writers: list[asyncio.StreamWriter] = []
    async with no_socket_leaks(), await asyncio.start_server(respond, "127.0.0.1") as impostor:
        with pytest.raises(ssl.SSLError):
            await asyncio.wait_for(connect(address_of(impostor.sockets[0])), 10)
        writers[0].close()


def test_certificates_tolerate_any_clock() -> None:
    for pem in (AUTHORITY.certificate, AUTHORITY.issue(KEY.public_key)):
        certificate = x509.load_pem_x509_certificate(pem)
        assert certificate.not_valid_before_utc == datetime.fromtimestamp(0, UTC)
        assert certificate.not_valid_after_utc.year == 9999


def test_key_file_is_private_encrypted_and_deleted(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    seen: list[tuple[int, bytes]] = []

    def note(_: ssl.SSLContext, name: str, password: bytes) -> None:
        seen.append((Path(name).stat().st_mode & 0o777, Path(name).read_bytes().splitlines()[0]))

    monkeypatch.setattr(tempfile, "tempdir", os.fspath(tmp_path))
    monkeypatch.setattr(ssl.SSLContext, "load_cert_chain", note)
    KEY.context(AUTHORITY.issue(KEY.public_key), AUTHORITY.certificate, is_server=False)
    assert seen == [(0o600, b"-----BEGIN ENCRYPTED PRIVATE KEY-----")]
    assert not list(tmp_path.iterdir())
    assert "PRIVATE" not in repr(AUTHORITY)
