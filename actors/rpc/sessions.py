"""Sessions, which implement `Channel` with batched Ray actor calls.

One actor method, `exchange`, serves both directions. Its argument is a batch of the client's
messages, and the actor holds the call until it has messages to return. Ray does not keep the calls
of an async actor in order, so batches are numbered. A batch is never resent: a failed call ends
the session.

Ray fails the open call when the actor dies, but does not notify an actor when its caller dies. A
session therefore expires unless its client renews it.
"""

import asyncio
import contextvars
import secrets
import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from typing import Any, Protocol

import msgspec

from agentraft_ray.actors.rpc.messages import decode, encode
from agentraft_ray.actors.rpc.peer import Channel, PeerLost, Receiver

VERSION = 11
"""The version of the message format. An actor rejects sessions of another version."""

EXPIRY_TICKS = 15
"""The number of calls to `ServerSessions.tick` after which a silent client's session ends."""

_RENEW_S = 3.0
# The interval between a client's calls grows with the size of its last batch, so that a single run
# is barely delayed and concurrent runs share the cost of a call.
_LINGER_PER_MESSAGE_S = 0.004
_MAX_LINGER_S = 0.02
_MAX_UNANSWERED_CALLS = 2
_MAX_OPEN_CALLS = 4  # Must exceed `_MAX_UNANSWERED_CALLS`, or the client could not send.
_MAX_BATCH_BYTES = 4 * 1024 * 1024  # A larger message is sent alone.
# Ray passes an argument through its object store, which costs more CPU, if the argument exceeds
# 100 KB or all arguments exceed 10 MB.
_MAX_PART_BYTES = 96 * 1024
_MAX_PARTS = 100


class ActorCalls(Protocol):
    """Single calls to one actor, which may arrive in any order but never twice."""

    name: str

    async def call(self, method: str, *args: Any) -> Any:
        """Call a method and return its result, or raise `AgentRaftError`."""

    def notify(self, method: str, *args: Any) -> None:
        """Call a method from any thread, and ignore the outcome."""


class _Batch(msgspec.Struct, frozen=True, array_like=True):
    number: int
    messages: list[bytes]
    is_last: bool


def _parts(batch: _Batch) -> list[bytes]:
    """Encode a batch as arguments that Ray sends with the call, unless it is too large for that."""
    data = encode(batch)
    starts = range(0, len(data), _MAX_PART_BYTES)
    return [data] if len(starts) > _MAX_PARTS else [data[i : i + _MAX_PART_BYTES] for i in starts]


class _Session(ABC):
    """One end of a session. It is open while it has a receiver."""

    def __init__(self) -> None:
        self.receiver: Receiver | None = None
        self._loop = asyncio.get_running_loop()
        self._outbox: deque[bytes] = deque()
        self._next_flush: asyncio.Handle | None = None
        self._sent = 0
        self._delivered = 0
        self._early: dict[int, _Batch] = {}

    def send(self, message: bytes) -> None:
        """Queue a message for the next batch. Does nothing if the session is closed."""
        if self.receiver is not None:
            self._outbox.append(message)
            self._schedule_flush()

    def abort(self, error: PeerLost) -> None:
        """Close the session, discard its unsent messages, and notify the receiver."""
        receiver = self.receiver
        self._outbox.clear()
        self.close()
        if receiver is not None:
            receiver.channel_closed(error)

    @abstractmethod
    def close(self) -> None: ...

    @abstractmethod
    def _schedule_flush(self) -> None: ...

    @abstractmethod
    def _peer_lost_error(self, reason: str) -> PeerLost: ...

    def _next_batch(self) -> _Batch:
        messages: list[bytes] = []
        size = 0
        while self._outbox and (not messages or size + len(self._outbox[0]) <= _MAX_BATCH_BYTES):
            messages.append(self._outbox.popleft())
            size += len(messages[-1])
        self._sent += 1
        return _Batch(self._sent - 1, messages, self.receiver is None and not self._outbox)

    def _receive(self, data: bytes) -> None:
        """Deliver a batch once all earlier batches have been delivered."""
        try:
            batch: _Batch = decode(data, _Batch)
            self._early[batch.number] = batch
            while self._delivered in self._early:
                batch = self._early.pop(self._delivered)
                self._delivered += 1
                for message in batch.messages:
                    if self.receiver is not None:
                        self.receiver.message_received(message)
                if batch.is_last:
                    self.abort(self._peer_lost_error("the actor closed it"))
        except Exception as error:
            # Later messages may depend on the message that failed.
            self.abort(self._peer_lost_error(f"a message could not be processed: {error!r}"))
            raise


class ClientSession(_Session):
    """The caller's end of a session. Use it from one event loop, and call `open` first."""

    def __init__(self, actor: ActorCalls) -> None:
        super().__init__()
        self._actor = actor
        self._id = secrets.token_bytes(8)  # Ray passes bytes without serializing them.
        self._calls: set[asyncio.Task[Any]] = set()
        self._linger_until = 0.0
        self._closed = threading.Event()
        # A session outlives the step that first uses it, and must not inherit the step's context.
        self._context = contextvars.Context()

    async def open(self, receiver: Receiver, args: tuple[Any, ...] | None) -> None:
        """Open the session, or raise `PeerLost`. See `ControlledActor.open_session` for `args`."""
        try:
            version = await self._actor.call("open_session", VERSION, self._id, args)
        except BaseException:
            self.close()
            raise
        if version != VERSION:
            raise PeerLost(
                f"The message format of actor {self._actor.name} must be version {VERSION}, got "
                f"{version}. Run the same AgentRaft release on every machine.",
                peer=self._actor.name,
            )
        self.receiver = receiver
        self._schedule_flush()
        renewal = threading.Thread(target=self._renew, name="agentraft session", daemon=True)
        self._context.run(renewal.start)

    def close(self) -> None:
        """Close the session without sending the queued messages."""
        if not self._closed.is_set():
            self._closed.set()
            self.receiver = None
            for call in self._calls:
                call.cancel()
            self._actor.notify("close_session", self._id)

    def _peer_lost_error(self, reason: str) -> PeerLost:
        name = self._actor.name
        return PeerLost(f"the session with actor {name} has ended ({reason})", peer=name)

    def _renew(self) -> None:
        """Renew a quiet session. This runs in a thread, because a step may block the event loop."""
        sent = self._sent
        while not self._closed.wait(_RENEW_S) and not self._loop.is_closed():
            if sent == self._sent:
                self._actor.notify("renew_session", self._id)
            sent = self._sent

    def _schedule_flush(self) -> None:
        is_needed = len(self._calls) < (_MAX_OPEN_CALLS if self._outbox else 1)
        if is_needed and self._next_flush is None:
            delay_s = max(0.0, self._linger_until - time.monotonic())
            self._next_flush = self._loop.call_later(delay_s, self._flush, context=self._context)

    def _flush(self) -> None:
        self._next_flush = None
        if self.receiver is None:
            return
        batch = self._next_batch()
        linger_s = min(_MAX_LINGER_S, _LINGER_PER_MESSAGE_S * max(1, len(batch.messages)))
        self._linger_until = time.monotonic() + linger_s
        call = self._loop.create_task(self._actor.call("exchange", self._id, *_parts(batch)))
        self._calls.add(call)
        call.add_done_callback(self._on_returned)
        self._schedule_flush()

    def _on_returned(self, call: asyncio.Task[Any]) -> None:
        self._calls.discard(call)
        if call.cancelled():  # The session is closed, or its event loop is shutting down.
            self.close()
        elif (error := call.exception()) is not None:
            self.abort(self._peer_lost_error(str(error)))
        elif call.result() is None:
            self.abort(self._peer_lost_error("it expired, or the actor restarted"))
        else:
            self._receive(call.result())
            self._schedule_flush()


class _ServerSession(_Session):
    """The actor's end of a session."""

    def __init__(self) -> None:
        super().__init__()
        self.silent_ticks = 0
        self._open_calls: deque[asyncio.Future[bytes]] = deque()

    async def exchange(self, data: bytes) -> bytes:
        self.silent_ticks = 0
        self._receive(data)
        result: asyncio.Future[bytes] = self._loop.create_future()
        self._open_calls.append(result)
        self._schedule_flush()
        return await result

    def close(self) -> None:
        """Close the session. The client still receives the queued messages."""
        self.receiver = None
        self._schedule_flush()

    def _peer_lost_error(self, reason: str) -> PeerLost:
        return PeerLost(f"the session of a client has ended ({reason})")

    def _schedule_flush(self) -> None:
        if self._next_flush is None:
            self._next_flush = self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._next_flush = None
        while len(self._open_calls) > (
            0 if self._outbox or self.receiver is None else _MAX_UNANSWERED_CALLS
        ):
            if not (result := self._open_calls.popleft()).cancelled():
                result.set_result(encode(self._next_batch()))


class ServerSessions:
    """The sessions of one actor. Use it only from the actor's work loop."""

    def __init__(self) -> None:
        self._sessions: dict[bytes, _ServerSession] = {}

    def __len__(self) -> int:
        return len(self._sessions)

    @property
    def unsent(self) -> int:
        """The number of messages that wait for a client's call. May be read from any thread."""
        return sum(len(session._outbox) for session in list(self._sessions.values()))

    def open(self, version: int, session_id: bytes, accept: Callable[[Channel], Receiver]) -> int:
        """Open a session if the client has this process's `VERSION`, and return `VERSION`."""
        if version == VERSION:
            session = _ServerSession()
            session.receiver = accept(session)
            self._sessions[session_id] = session
        return VERSION

    async def exchange(self, session_id: bytes, batch: bytes) -> bytes | None:
        """Deliver a batch and wait for a batch to return. Return None for an unknown session."""
        session = self._sessions.get(session_id)
        return None if session is None else await session.exchange(batch)

    def renew(self, session_id: bytes) -> None:
        """Postpone the expiry of a session."""
        if (session := self._sessions.get(session_id)) is not None:
            session.silent_ticks = 0

    def close(self, session_id: bytes) -> None:
        """End a session and notify its receiver."""
        if (session := self._sessions.pop(session_id, None)) is not None:
            session.abort(PeerLost("the client is gone"))

    def tick(self) -> None:
        """End the sessions of silent clients. Call this once per second.

        Silence is counted in ticks, so that no session expires because this loop was blocked.
        """
        for session_id, session in list(self._sessions.items()):
            session.silent_ticks += 1
            if session.silent_ticks >= EXPIRY_TICKS:
                self.close(session_id)
