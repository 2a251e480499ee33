"""Lines between actors: calls and their answers, and what a stranger gets."""

from __future__ import annotations

import asyncio
import logging
import shutil
import socket
import struct
import subprocess
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
import uvloop

from agentraft_ray.actors.rpc import lines
from agentraft_ray.actors.rpc.lines import Line, LineAddress, LinePeer, LineServer, PeerLost, connect
from agentraft_ray.actors.rpc.messages import Pong, encode
from agentraft_ray.errors import AgentRaftError
from agentraft_ray.runtime.event_loop import EventLoopThread


class Actor:
    def __init__(self) -> None:
        self.asked: list[Any] = []
        self.gate = asyncio.Event()

    async def echo(self, *args: Any) -> Any:
        self.asked.append(args)
        return list(args)

    async def wait(self) -> str:
        await self.gate.wait()
        return "done"

    async def fail(self) -> None:
        raise ValueError("no such thing")

    async def _private(self) -> None:
        self.asked.append("private")


def use_tls(monkeypatch: pytest.MonkeyPatch, directory: Path) -> None:
    if shutil.which("openssl") is None:
        pytest.skip("openssl is not installed")
    words = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=ray -keyout key.pem -out cert.pem"
    subprocess.run(["openssl", *words.split()], cwd=directory, check=True, capture_output=True)
    monkeypatch.setenv("RAY_USE_TLS", "1")
    for name, file in (("SERVER_CERT", "cert.pem"), ("CA_CERT", "cert.pem"), ("SERVER_KEY", "key.pem")):
        monkeypatch.setenv(f"RAY_TLS_{name}", str(directory / file))


@pytest.fixture(params=[False, True], ids=["plain", "tls"])
def tls(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> bool:
    if request.param:
        use_tls(monkeypatch, tmp_path)
    return bool(request.param)


@pytest.fixture
async def server() -> AsyncIterator[LineServer]:
    made = LineServer(Actor())
    yield made
    for one in made._servers:
        one.close()


@pytest.fixture(params=["here", "elsewhere"])
async def line(server: LineServer, request: pytest.FixtureRequest) -> AsyncIterator[Line]:
    laid = await connect("actor", await (server.here() if request.param == "here" else server.elsewhere("127.0.0.1")))
    yield laid
    laid.close()


async def test_calls_are_answered_each_when_it_is_done(server: LineServer, line: Line) -> None:
    waiting = line.call("wait", ())
    big = b"x" * 3_000_000
    assert await line.call("echo", (1, "two", big, None)) == [1, "two", big, None]
    assert await asyncio.gather(*(line.call("echo", (number,)) for number in range(500))) == [[number] for number in range(500)]
    assert not waiting.done()
    server._actor.gate.set()
    assert await waiting == "done"


async def test_what_a_method_raises_is_reported_and_only_public_methods_can_be_called(server: LineServer, line: Line) -> None:
    with pytest.raises(AgentRaftError, match="no such thing"):
        await line.call("fail", ())
    for name in ("_private", "missing", "asked"):
        with pytest.raises(AgentRaftError, match="has no method"):
            await line.call(name, ())
    assert not server._actor.asked


async def test_a_line_that_breaks_is_a_lost_peer(server: LineServer, line: Line) -> None:
    waiting = line.call("wait", ())
    line.transport.abort()
    with pytest.raises(PeerLost):
        await waiting
    with pytest.raises(PeerLost):
        await line.call("echo", ())


async def test_a_peer_of_another_version_is_named_and_not_used(server: LineServer) -> None:
    address = msgspec.structs.replace(await server.here(), version=99)
    with pytest.raises(PeerLost, match="speaks version 99"):
        await connect("actor", address)


# --- silence -----------------------------------------------------------------------------------------------------------------


class Pings:
    """Stands in for Ray: `pongs` has the answers to the next pings, or the errors that they raise."""

    def __init__(self, *pongs: Pong | PeerLost) -> None:
        self.asked = 0
        self.pongs: asyncio.Queue[Pong | PeerLost] = asyncio.Queue()
        for pong in pongs:
            self.pongs.put_nowait(pong)

    async def ping(self) -> bytes:
        self.asked += 1
        pong = await self.pongs.get()
        self.pongs.task_done()
        if isinstance(pong, PeerLost):
            raise pong
        return encode(pong)


ALIVE, BLOCKED, RESTARTED = Pong("first", 1, 0.0), Pong("first", 1, 60.0), Pong("second", 2, 0.0)


@pytest.fixture
async def pinged(server: LineServer, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Callable[[Pings], Awaitable[Line]]]:
    """Makes lines to the process "first" on another machine."""
    monkeypatch.setattr(lines, "_QUIET_S", 0.01)
    made: list[Line] = []

    async def make(pings: Pings) -> Line:
        made.append(await connect("actor", await server.elsewhere("127.0.0.1", "first")))
        made[-1]._ping = pings.ping  # only now, or a slow handshake would use up pongs
        return made[-1]

    yield make
    for one in made:
        one.close()


@pytest.mark.parametrize("last", [RESTARTED, PeerLost("it is restarting")], ids=["restarted", "dead"])
async def test_a_silent_line_breaks_as_soon_as_its_process_is_known_to_be_gone(pinged: Any, last: Pong | PeerLost) -> None:
    pings = Pings(ALIVE, BLOCKED, last)
    line = await pinged(pings)
    with pytest.raises(PeerLost, match="is broken"):
        await asyncio.wait_for(line.call("wait", ()), 10)
    assert pings.asked == 3


async def test_a_silent_line_holds_while_its_process_is_stopped(server: LineServer, pinged: Any) -> None:
    pings = Pings()
    waiting = (await pinged(pings)).call("wait", ())
    await asyncio.sleep(0.1)
    server._actor.gate.set()
    assert await waiting == "done"
    assert pings.asked <= 1


async def test_a_line_that_speaks_again_outlives_a_failed_ping(server: LineServer, pinged: Any) -> None:
    pings = Pings()
    line = await pinged(pings)
    waiting = line.call("wait", ())
    while not pings.asked:
        await asyncio.sleep(0.01)
    server._actor.gate.set()
    await waiting
    pings.pongs.put_nowait(PeerLost("it was cut off"))
    await asyncio.wait_for(line._watch, 10)
    assert await line.call("echo", (1,)) == [1]


async def test_an_idle_line_is_replaced_when_a_ping_shows_a_restart(server: LineServer) -> None:
    pings, made = Pings(ALIVE, RESTARTED), []

    class Elsewhere(LinePeer):
        async def _connect(self) -> Line:
            made.append(await connect(self.name, await server.elsewhere("127.0.0.1", "second" if made else "first")))
            return made[-1]

        async def _ask_process(self, method: str, *args: Any) -> bytes:
            return await pings.ping()

    peer = Elsewhere("actor", frozenset({"ping"}))
    for method in ("echo", "ping", "echo"):
        await peer.call(method)
    assert [line.is_lost for line in made] == [False]
    for method in ("ping", "echo"):
        await peer.call(method)
    assert [line.is_lost for line in made] == [True, False]
    made[-1].close()


async def test_calls_that_were_given_up_cause_no_pings(pinged: Any) -> None:
    pings = Pings()
    (await pinged(pings)).call("wait", ()).cancel()
    await asyncio.sleep(0.1)
    assert not pings.asked  # the program may have left Ray


async def test_a_line_holds_while_its_peer_is_too_busy_to_read(server: LineServer, pinged: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lines, "_SILENCE_MS_MAX", 300)
    ends: list[Any] = []
    serve = server.serve
    monkeypatch.setattr(server, "serve", lambda end, *call: (ends.append(end.transport), serve(end, *call)))
    pings = Pings()
    line = await pinged(pings)
    waiting = line.call("wait", ())
    while not ends:
        await asyncio.sleep(0.01)
    pings.pongs.put_nowait(BLOCKED)
    pings.pongs.put_nowait(BLOCKED)
    await asyncio.wait_for(pings.pongs.join(), 10)
    ends[0].pause_reading()
    large = line.call("missing", (b"x" * 10_000_000,))
    await asyncio.sleep(1.5)
    ends[0].resume_reading()
    with pytest.raises(AgentRaftError, match="has no method"):
        await large
    server._actor.gate.set()
    assert await waiting == "done"

    pings.pongs.put_nowait(ALIVE)
    await asyncio.wait_for(line._watch, 10)  # no call is open, so there are no more pings
    assert line.transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 300


async def test_a_peer_whose_loop_is_blocked_again_and_again_can_be_reached(tls: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lines, "_HANDSHAKE_S", 0.2)
    server, thread = LineServer(Actor()), EventLoopThread("blocked")

    async def block() -> None:
        while True:
            time.sleep(0.25)
            await asyncio.sleep(0)

    async def close() -> None:
        server._servers[0].close()

    address = await thread.wait(server.elsewhere("127.0.0.1"))
    blocking = thread.start(block())
    try:
        line = await connect("actor", address)
        assert await line.call("echo", (1,)) == [1]
        assert (line.transport.get_extra_info("ssl_object") is not None) is tls
        line.close()
    finally:
        blocking.cancel()
        await asyncio.sleep(0.3)  # its end of the line closes
        await thread.wait(close())
        thread.stop()


async def test_a_connection_that_is_given_up_during_its_proof_is_closed() -> None:
    ends: asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = asyncio.Queue()
    async with await asyncio.start_server(lambda *end: ends.put_nowait(end), "127.0.0.1") as mute:
        address = LineAddress(lines.VERSION, "", *mute.sockets[0].getsockname(), b"i" * 16, b"k" * 32)
        connecting = asyncio.ensure_future(connect("actor", address))
        reader, writer = await ends.get()
        await reader.readexactly(4 + 48)
        connecting.cancel()
        assert await asyncio.wait_for(reader.read(), 5) == b""
        writer.close()


async def test_a_handshake_ends_when_its_peer_is_restarted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lines, "_QUIET_S", 0.01)
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        address = LineAddress(lines.VERSION, "", *frozen.getsockname(), b"i" * 16, b"k" * 32, "first")
        with pytest.raises(PeerLost):
            await asyncio.wait_for(connect("actor", address, Pings(BLOCKED, RESTARTED).ping), 5)


async def test_an_answer_waits_for_a_caller_that_is_too_busy_to_read(server: LineServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lines, "_SILENCE_MS_MAX", 300)
    monkeypatch.setitem(server._methods, "large", lambda: asyncio.sleep(0, b"x" * 10_000_000))
    line = await connect("actor", await server.elsewhere("127.0.0.1"))
    lines._limit_silence(line.transport, 0)
    line.transport.pause_reading()
    large = line.call("large", ())
    await asyncio.sleep(1.5)
    line.transport.resume_reading()
    assert len(await large) == 10_000_000
    line.close()


# --- strangers ---------------------------------------------------------------------------------------------------------------


async def said_to(address: LineAddress, *frames: bytes) -> bytes:
    """What a server answers to these bytes before it hangs up."""
    reader, writer = await asyncio.open_connection(address.host, address.port)
    writer.write(b"".join(frames))
    async with asyncio.timeout(5):
        try:
            return await reader.read()
        except ConnectionError:
            return b""
        finally:
            writer.close()


def frame(data: bytes) -> bytes:
    return struct.pack("!I", len(data)) + data


async def test_a_stranger_gets_nothing_and_is_logged_a_few_times(
    server: LineServer, tls: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(lines, "_HANDSHAKE_S", 0.05)
    address = await server.elsewhere("127.0.0.1")
    call = msgspec.msgpack.encode((1, "echo", []))
    tries = [
        (),  # silence
        (b"\0\0\0",),  # half a frame
        (struct.pack("!I", 1 << 31),),  # a huge one
        (frame(call),),
        (frame(b"k" * 16 + b"n" * 32), frame(call)),  # a key that nobody has
    ]
    with caplog.at_level(logging.WARNING, "agentraft_ray"):
        for frames in tries:
            assert await said_to(address, *frames) == b""
    assert len(caplog.records) == 1
    assert not server._actor.asked
    assert server._strangers == 0


async def test_a_flood_of_strangers_is_bounded_and_every_one_is_counted_in_the_log(
    server: LineServer, tls: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    for name, value in (("_STRANGERS_MAX", 3), ("_HANDSHAKE_S", 60.0), ("_COMPLAINTS_EVERY_S", 0.1)):
        monkeypatch.setattr(lines, name, value)
    address = await server.elsewhere("127.0.0.1")
    waiting = [await asyncio.open_connection(address.host, address.port) for _ in range(3)]
    async with asyncio.timeout(10):
        while server._strangers < 3:
            await asyncio.sleep(0.01)
        for _ in range(7):
            assert await said_to(address) == b""
        for _, writer in waiting:
            writer.close()
        while sum(record.args[0] for record in caplog.records if "refused" in record.msg) < 10:
            await asyncio.sleep(0.01)
    assert server._strangers == 0


async def test_an_impostor_at_the_address_cannot_fill_the_caller_s_memory() -> None:
    def lie(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)
        writer.write(struct.pack("!I", 1 << 29))

    writers: list[asyncio.StreamWriter] = []
    async with await asyncio.start_server(lie, "127.0.0.1") as impostor:
        address = LineAddress(lines.VERSION, "", *impostor.sockets[0].getsockname(), b"i" * 16, b"k" * 32)
        with pytest.raises(PeerLost, match="a frame of 536870912 bytes"):
            await asyncio.wait_for(connect("actor", address), 5)
        writers[0].close()


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_with_tls_a_key_is_not_enough(run: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    async def both() -> None:
        server = LineServer(Actor())
        line = await connect("actor", await server.elsewhere("127.0.0.1"))
        assert await line.call("echo", (1,)) == [1]
        assert line.transport.get_extra_info("peercert")
        line.close()
        use_tls(monkeypatch, tmp_path)  # the caller gets a certificate of another cluster
        with pytest.raises((OSError, PeerLost)):
            await connect("actor", await server.elsewhere("127.0.0.1"))
        server._servers[0].close()
        await asyncio.sleep(0.1)

    use_tls(monkeypatch, tmp_path)
    run(both())


async def test_a_key_opens_one_connection_and_only_for_who_knows_all_of_it(server: LineServer, tls: bool) -> None:
    address = await server.elsewhere("127.0.0.1")
    with pytest.raises((ConnectionError, PeerLost)):
        await connect("actor", msgspec.structs.replace(address, key=b"w" * 32))
    with pytest.raises((ConnectionError, PeerLost)):
        await connect("actor", address)  # it was used, in vain
    address = await server.elsewhere("127.0.0.1")
    line = await connect("actor", address)
    assert await line.call("echo", (1,)) == [1]
    with pytest.raises((ConnectionError, PeerLost)):
        await connect("actor", address)
    line.close()


async def test_a_key_that_is_too_old_opens_nothing(server: LineServer, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(lines, "_KEY_S_MAX", -1.0)
        address = await server.elsewhere("127.0.0.1")
    with pytest.raises(PeerLost):
        await connect("actor", address)


async def test_a_proof_cannot_be_sent_back_to_who_gave_it(server: LineServer) -> None:
    address = await server.elsewhere("127.0.0.1")
    reader, writer = await asyncio.open_connection(address.host, address.port)
    writer.write(frame(address.key_id + b"n" * 32))
    answer = await reader.readexactly(4 + 64)
    writer.write(frame(answer[-32:]))  # the server's own proof
    with pytest.raises((asyncio.IncompleteReadError, ConnectionError)):
        await reader.readexactly(1)
    writer.close()


@pytest.mark.parametrize("change", ["repeated", "changed", "returned"])
async def test_a_frame_that_is_not_the_next_one_of_its_sender_ends_the_line(server: LineServer, change: str) -> None:
    line = await connect("actor", await server.elsewhere("127.0.0.1"))
    sent: list[bytes] = []
    write = line.transport.write
    line.transport = type("Tapped", (), {"write": lambda _, data: (sent.append(data), write(data)), "is_closing": lambda _: False})()
    assert await line.call("echo", (1,)) == [1]
    first = sent[0]
    if change == "changed":
        first = first[:-1] + bytes([first[-1] ^ 1])
    elif change == "returned":
        line._send_key = line._receive_key
        line.send((2, "echo", [2]))
        first = b""
    write(first)
    with pytest.raises(PeerLost):
        async with asyncio.timeout(5):
            await line.call("wait", ())
    assert len(server._actor.asked) == 1
