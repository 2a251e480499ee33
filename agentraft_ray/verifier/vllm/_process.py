"""Engines in child processes, from the parent's side: the messages on the socket, one engine, and all engines of this process.

An engine starts on first use, and verifiers with the same settings share it. It never blocks the parent's event loop. The child and
its process group end when its socket does: after `close`, and when this process is killed.
"""

from __future__ import annotations

import asyncio
import atexit
import concurrent.futures
import contextlib
import itertools
import os
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TypeVar

import msgspec

from agentraft_ray.taxonomy import FaultKind, VerifierFault
from agentraft_ray.verifier.vllm._settings import EngineSettings, Scores

__all__ = [
    "Abort",
    "Close",
    "EngineChannel",
    "EngineProcess",
    "EngineReady",
    "FromParent",
    "LocalEngines",
    "RequestFailed",
    "ScoreReply",
    "ScoreRequest",
    "Start",
    "ToParent",
    "local_engines",
]

FRAME_BYTES_MAX = 256 * 1024 * 1024
_LENGTH = struct.Struct("<I")


class _Message(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The base of all messages."""


class Start(_Message, frozen=True, tag=1):
    """The first message: which engine to start."""

    settings: EngineSettings


class ScoreRequest(_Message, frozen=True, tag=2):
    """Score these texts. A ticket numbers a request among those of one parent."""

    ticket: int
    texts: list[str]


class Abort(_Message, frozen=True, tag=3):
    """This request is no longer needed. It is not answered."""

    ticket: int


class Close(_Message, frozen=True, tag=4):
    """Stop."""


class EngineReady(_Message, frozen=True, tag=5):
    """The engine has started and has scored a known case. `labels_count` = numbers that it gives for a text."""

    engine: str
    labels_count: int
    seconds: float


class ScoreReply(_Message, frozen=True, tag=6):
    """The scores that were asked for."""

    ticket: int
    scores: Scores


class RequestFailed(_Message, frozen=True, tag=7):
    """A request that cannot be answered; with ticket 0, the engine that cannot start."""

    ticket: int
    fault: VerifierFault


FromParent = Start | ScoreRequest | Abort | Close
ToParent = EngineReady | ScoreReply | RequestFailed

_encoder = msgspec.msgpack.Encoder()
_from_parent = msgspec.msgpack.Decoder(list[FromParent])
_to_parent = msgspec.msgpack.Decoder(list[ToParent])


class EngineChannel:
    """One end of the socket. Sending is safe from any thread; one thread receives."""

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection
        self._sending = threading.Lock()

    def send(self, messages: Sequence[FromParent] | Sequence[ToParent]) -> None:
        """Send messages in one frame. The peer always reads, so this waits for microseconds. Raises OSError when it is gone."""
        data = _encoder.encode(messages)
        with self._sending:
            self._socket.sendall(_LENGTH.pack(len(data)) + data)

    def from_parent(self) -> list[FromParent] | None:
        """The messages of the next frame; None if the peer has ended."""
        data = self._frame()
        return None if data is None else _from_parent.decode(data)

    def to_parent(self) -> list[ToParent] | None:
        """The messages of the next frame; None if the peer has ended."""
        data = self._frame()
        return None if data is None else _to_parent.decode(data)

    def close(self) -> None:
        """Close the socket; receivers on both ends notice it."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()

    def _frame(self) -> bytes | None:
        head = self._exactly(_LENGTH.size)
        if head is None:
            return None
        (length,) = _LENGTH.unpack(head)
        return None if length > FRAME_BYTES_MAX else self._exactly(length)

    def _exactly(self, count: int) -> bytes | None:
        parts, left = [], count
        while left:
            try:
                part = self._socket.recv(min(left, 1 << 20))
            except OSError:
                return None
            if not part:
                return None
            parts.append(part)
            left -= len(part)
        return b"".join(parts)


T = TypeVar("T")

_LOG_TAIL_BYTES = 4_000
_ENDS_S = 5.0
_MODULE = "agentraft_ray.verifier.vllm._host"
_SOURCE = "vllm"
_PACKAGE_IS_IN = str(Path(__file__).parents[3])

# In one process, without a separate core process, which would outlive this one (docs/decisions/0023).
_ENVIRONMENT = {
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
    "VLLM_NO_USAGE_STATS": "1",
    "VLLM_WORKER_MULTIPROC_METHOD": "spawn",
    "TOKENIZERS_PARALLELISM": "false",
    "HF_HUB_OFFLINE": "1",
    "PYTHONUNBUFFERED": "1",
}


class EngineProcess:
    """Starts at once and loads for a while; what is asked meanwhile waits. Safe to use from any thread and any event loop.

    `on_death` is called once, in a thread of this object, when the process has ended without `close`, before its requests fail.
    """

    def __init__(self, settings: EngineSettings, on_death: Callable[[str], object] | None = None) -> None:
        self.settings = settings
        self.failed_at = 0.0  # by the monotonic clock, once there is a `fault`
        self._on_death = on_death
        self._lock = threading.Lock()
        self._tickets = itertools.count(1)
        self._open: dict[int, concurrent.futures.Future[Scores | VerifierFault]] = {}
        self._waiting: list[concurrent.futures.Future[EngineReady | VerifierFault]] = []
        self._state: EngineReady | VerifierFault | None = None  # None while it loads
        self._is_closing = False
        ours, theirs = socket.socketpair()
        self._log = tempfile.TemporaryFile()  # noqa: SIM115 - as long as the process
        with theirs:
            self._process = subprocess.Popen(  # noqa: S603 - our own module, no shell
                [sys.executable, "-m", _MODULE, str(theirs.fileno())],
                pass_fds=[theirs.fileno()],
                env=_environment(),
                stdin=subprocess.DEVNULL,
                stdout=self._log,
                stderr=self._log,
                start_new_session=True,  # Ctrl-C is for us; and all that it starts can be ended together
            )
        self._channel = EngineChannel(ours)
        self._channel.send([Start(settings)])
        self._late = threading.Timer(settings.startup_timeout_s, self._too_late)
        self._late.daemon = True
        self._late.start()
        threading.Thread(target=self._receive, name=f"engine {settings.key}", daemon=True).start()

    @property
    def pid(self) -> int:
        """Of the child; its process group has the same number."""
        return self._process.pid

    @property
    def info(self) -> EngineReady | None:
        """What the engine said of itself when it had started."""
        return self._state if isinstance(self._state, EngineReady) else None

    @property
    def fault(self) -> VerifierFault | None:
        """Why it will never answer, None while it may."""
        return self._state if isinstance(self._state, VerifierFault) else None

    @property
    def open(self) -> int:
        """Requests without an answer."""
        return len(self._open)

    async def ready(self) -> EngineReady | VerifierFault:
        """Wait until it has started; or why it will not."""
        future: concurrent.futures.Future[EngineReady | VerifierFault] = concurrent.futures.Future()
        with self._lock:
            if self._state is not None:
                return self._state
            self._waiting.append(future)
        return await asyncio.wrap_future(future)

    async def score(self, texts: Sequence[str]) -> Scores | VerifierFault:
        """See `Engines.score`."""
        future: concurrent.futures.Future[Scores | VerifierFault] = concurrent.futures.Future()
        with self._lock:
            if isinstance(self._state, VerifierFault):
                return self._state
            ticket = next(self._tickets)
            self._open[ticket] = future
        self._send(ScoreRequest(ticket, list(texts)))
        try:
            return await asyncio.wrap_future(future)
        except asyncio.CancelledError:
            with self._lock:
                is_open = self._open.pop(ticket, None) is not None
            if is_open:
                self._send(Abort(ticket))
            raise

    def close(self, timeout_s: float = _ENDS_S) -> None:
        """End the process, cleanly if that takes no longer than this; open requests get a fault. Blocks."""
        self._is_closing = True
        self._send(Close())
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(timeout_s)
        self._kill()
        self._channel.close()

    def _send(self, message: ScoreRequest | Abort | Close) -> None:
        with contextlib.suppress(OSError):  # that it is gone is noticed where answers come from
            self._channel.send([message])

    # --- in threads of this object -----------------------------------------------------------------------------------------------

    def _receive(self) -> None:
        while (messages := self._channel.to_parent()) is not None:
            for message in messages:
                self._take(message)
        self._died()

    def _take(self, message: ToParent) -> None:
        if isinstance(message, EngineReady):
            self._late.cancel()
            self._settle(message)
        elif isinstance(message, ScoreReply):
            self._answer(message.ticket, message.scores)
        elif message.ticket:
            self._answer(message.ticket, message.fault)
        else:
            self._settle(message.fault)

    def _answer(self, ticket: int, answer: Scores | VerifierFault) -> None:
        with self._lock:
            future = self._open.pop(ticket, None)
        if future is not None:
            _give(future, answer)

    def _settle(self, state: EngineReady | VerifierFault) -> None:
        with self._lock:
            if isinstance(self._state, VerifierFault):
                return
            self._state, self.failed_at = state, time.monotonic()
            waiting, self._waiting = self._waiting, []
            lost = list(self._open.values()) if isinstance(state, VerifierFault) else []
            if lost:
                self._open.clear()
        for future in waiting:
            _give(future, state)
        for other in lost:
            assert isinstance(state, VerifierFault)
            _give(other, state)

    def _died(self) -> None:
        self._late.cancel()
        self._kill()
        self._channel.close()
        code = self._process.returncode
        why = "it was closed" if self._is_closing else f"its process ended (exit code {code}){self._last_words()}"
        self._log.close()
        was_running = self._state is None or isinstance(self._state, EngineReady)
        if was_running and not self._is_closing and self._on_death is not None:
            self._on_death(why)
        self._settle(VerifierFault(FaultKind.SERVER_ERROR, f"the engine of {self.settings.model} is gone: {why}", _SOURCE))

    def _too_late(self) -> None:
        message = f"the engine of {self.settings.model} did not start within {self.settings.startup_timeout_s:g} s{self._last_words()}"
        self._settle(VerifierFault(FaultKind.UNAVAILABLE, message, _SOURCE))
        self._kill()

    def _kill(self) -> None:
        """End the whole process group, and reap the child."""
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self._process.pid, signal.SIGKILL)
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(_ENDS_S)

    def _last_words(self) -> str:
        try:
            end = self._log.seek(0, os.SEEK_END)
            self._log.seek(max(0, end - _LOG_TAIL_BYTES))
            lines = self._log.read().decode("utf-8", "replace").strip().splitlines()
        except (OSError, ValueError):
            return ""
        errors = [line for line in lines if "Error" in line]
        return f"; its last words: {(errors or lines)[-1].strip()[:500]}" if lines else ""


def _give(future: concurrent.futures.Future[T], value: T) -> None:
    with contextlib.suppress(concurrent.futures.InvalidStateError):  # the caller was cancelled just now
        future.set_result(value)


def _environment() -> dict[str, str]:
    """With what this process was started with; the child must find the same package, and needs no hub."""
    path = os.pathsep.join(filter(None, [_PACKAGE_IS_IN, os.environ.get("PYTHONPATH", "")]))
    return {"VLLM_LOGGING_LEVEL": "WARNING", **os.environ, **_ENVIRONMENT, "PYTHONPATH": path}


_DEATHS_MAX = 3
_PERIOD_S = 120.0
_REST_S = 30.0


class LocalEngines:
    """See `Engines`. An engine that died is restarted at its next use, but not more than 3 times in two minutes."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._engines: dict[EngineSettings, EngineProcess] = {}
        self._deaths: dict[EngineSettings, set[float]] = {}  # times of their deaths

    async def score(self, settings: EngineSettings, texts: Sequence[str]) -> Scores | VerifierFault:
        """See `Engines.score`."""
        found = self._of(settings)
        return found if isinstance(found, VerifierFault) else await found.score(texts)

    async def ready(self, settings: EngineSettings) -> EngineReady | VerifierFault:
        """Start the engine with these settings, and wait until it has."""
        found = self._of(settings)
        return found if isinstance(found, VerifierFault) else await found.ready()

    def running(self, settings: EngineSettings) -> EngineProcess | None:
        """The engine with these settings, if there is one."""
        return self._engines.get(settings)

    def close(self, settings: EngineSettings | None = None) -> None:
        """End the engine with these settings, or all of them. Blocks for some seconds at the most."""
        with self._lock:
            chosen = list(self._engines) if settings is None else [one for one in (settings,) if one in self._engines]
            ended = [self._engines.pop(one) for one in chosen]
        for engine in ended:
            engine.close()

    def _of(self, settings: EngineSettings) -> EngineProcess | VerifierFault:
        with self._lock:
            found = self._engines.get(settings)
            if found is not None and found.fault is None:
                return found
            now = time.monotonic()
            if found is not None:
                assert found.fault is not None
                if now - found.failed_at < _REST_S and found.info is None and found.fault.kind is FaultKind.UNAVAILABLE:
                    return found.fault  # it could not start; callers get the same error for a while
                deaths = self._deaths.setdefault(settings, set())
                deaths.add(found.failed_at)
                if sum(now - one < _PERIOD_S for one in deaths) > _DEATHS_MAX:
                    return VerifierFault(FaultKind.OVERLOADED, f"it is in a crash loop: {found.fault.message}", "vllm", _REST_S)
            elif not self._engines and not self._deaths:
                atexit.register(self.close)
            self._engines[settings] = EngineProcess(settings)
            return self._engines[settings]


_here = LocalEngines()


def local_engines() -> LocalEngines:
    """The engines of this process."""
    return _here
