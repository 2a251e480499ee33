"""The connections of one Redis store on one event loop, and its retries while a server does not
answer.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import re
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Protocol

from hiredis import pack_command
from redis.asyncio.cluster import RedisCluster
from redis.asyncio.sentinel import SentinelConnectionPool
from redis.exceptions import (
    AskError,
    AuthenticationError,
    AuthorizationError,
    ClusterDownError,
    MasterDownError,
    MovedError,
    NoScriptError,
    OutOfMemoryError,
    ReadOnlyError,
    RedisClusterException,
    RedisError,
    ResponseError,
    TryAgainError,
)
from redis.exceptions import ConnectionError as ConnectionLost
from redis.exceptions import TimeoutError as TimedOut

from agentraft_ray.checkpoint._redis_durability import Barrier, promotable_replicas
from agentraft_ray.errors import (
    AgentRaftError,
    DurabilityUnverified,
    ForeignKey,
    StoreError,
    StoreFull,
    StoreUnavailable,
)

__all__ = [
    "OwnServer",
    "Repair",
    "Reply",
    "ServerConnections",
    "StoreRetries",
    "as_lost",
    "is_foreign_type",
    "pack",
    "repair_for",
    "store_error",
]

_FIRST_PAUSE_S = 0.02
_LONGEST_PAUSE_S = 1.0
_SENTINEL_CHECK_S = 1.0  # how long a writer relies on what Sentinel has reported
_SILENCE_S = 2.0  # a longer wait is logged
# By the URL of a store: until when nothing more is said of it, in `time.monotonic()` seconds.
_quiet_until: dict[str, float] = {}
_log = logging.getLogger("agentraft_ray")
# Redis 6.2 wraps the error of a command that a script called, so that its code is inside the text.
_PASSING = re.compile(
    r"\b(MISCONF|NOREPLICAS|MASTERDOWN|CLUSTERDOWN|TRYAGAIN|LOADING|BUSY|UNBLOCKED)\b"
)


class NotDurableYet(RedisError):
    """WAIT or WAITAOF returned before the write was as durable as promised: it is written, but may
    still be lost.
    """


_PASSING_KINDS = (
    NotDurableYet,
    DurabilityUnverified,
    ClusterDownError,
    MasterDownError,
    TryAgainError,
)


class Repair(Enum):
    """What to do about an error of the server or the connection."""

    NONE = auto()
    WAIT = auto()
    RECONNECT = auto()
    LOAD_SCRIPTS = auto()
    FIND_SLOT = auto()


def repair_for(error: Exception) -> Repair:
    """What may repair `error`; NONE if only a person can."""
    text = str(error)
    if isinstance(error, (AuthenticationError, AuthorizationError)):
        return Repair.NONE
    if isinstance(error, NoScriptError) or "NOSCRIPT" in text:
        return Repair.LOAD_SCRIPTS
    if isinstance(error, (MovedError, AskError)):
        return Repair.FIND_SLOT
    # A replica that was the primary until now: another connection may lead to the new one.
    if isinstance(error, (ReadOnlyError, ConnectionLost, TimedOut, OSError)) or "READONLY" in text:
        return Repair.RECONNECT
    if isinstance(error, _PASSING_KINDS) or _is_full(error):
        return Repair.WAIT
    return (
        Repair.WAIT if isinstance(error, ResponseError) and _PASSING.search(text) else Repair.NONE
    )


def as_lost(error: RuntimeError) -> Exception:
    """Uvloop raises RuntimeError for a write to a connection that was reset, and the client passes
    it on: that is a lost connection.
    """
    return (
        ConnectionLost("the connection was reset")
        if "the handler is closed" in str(error)
        else error
    )


def _is_full(error: Exception) -> bool:
    return isinstance(error, OutOfMemoryError) or "-OOM" in str(error)


def is_foreign_type(error: Exception) -> bool:
    """Whether a key held a value of a type that is not ours."""
    text = str(error)
    return "WRONGTYPE" in text or "wrong kind of value" in text


def store_error(error: Exception, url: str, waited_s: float, key: str = "") -> AgentRaftError:
    """The exception that a caller sees for `error`, after `waited_s` seconds of trying."""
    if isinstance(error, AgentRaftError):
        return error
    text = str(error) or type(error).__name__
    if is_foreign_type(error):
        return ForeignKey(
            f"key {key!r} holds a value of a type that is not ours; choose another prefix=", key=key
        )
    if _is_full(error):
        return StoreFull(
            f"the store at {url} has been out of memory for {waited_s:.1f} s; prune or give it "
            "more, then resume"
        )
    if repair_for(error) is Repair.NONE:
        return StoreError(f"the store at {url} refused: {text}; check its permissions and settings")
    return StoreUnavailable(
        f"the store at {url} did not answer for {waited_s:.1f} s (last: {text}); when it is back, "
        "resume the run or submit it again",
        url=url,
        waited_s=waited_s,
    )


class StoreRetries:
    """Bounded waiting with growing, jittered pauses: `deadline` is in `time.monotonic()` seconds."""

    def __init__(self, url: str, wait_s: float, since: float | None = None) -> None:
        self.url = url
        self.since = time.monotonic() if since is None else since
        self.deadline = self.since + wait_s
        self._pause_s = _FIRST_PAUSE_S

    async def wait_out(self, error: Exception, key: str = "") -> Repair:
        """Wait a little because of `error`. Raises what the caller shall see if waiting cannot help
        or has lasted long enough.
        """
        repair = self._judge(error, key)
        if repair is not Repair.LOAD_SCRIPTS:
            await asyncio.sleep(self._next_pause_s())
        return repair

    def wait_out_blocking(self, error: Exception, key: str = "") -> None:
        """The same for a separate thread."""
        self._judge(error, key)
        time.sleep(self._next_pause_s())

    def _judge(self, error: Exception, key: str) -> Repair:
        repair, now = repair_for(error), time.monotonic()
        if repair is Repair.NONE or now >= self.deadline:
            raise store_error(error, self.url, now - self.since, key) from error
        if (
            max(self.since + _SILENCE_S, _quiet_until.get(self.url, 0.0))
            <= now
            <= self.deadline - _SILENCE_S
        ):
            _quiet_until[self.url] = self.deadline
            _log.warning(
                "waiting for the store at %s, up to %.0f s more: %s",
                self.url,
                self.deadline - now,
                error,
            )
        return repair

    def _next_pause_s(self) -> float:
        pause_s, self._pause_s = self._pause_s, min(_LONGEST_PAUSE_S, self._pause_s * 2)
        return pause_s * random.uniform(0.5, 1.0)  # noqa: S311 - jitter


Reply = Any
"""What a server answers to one command: plain data, or the ResponseError that it refused with."""


def pack(*words: str | bytes | float) -> bytes:
    """A command as it goes over the wire; redis-py's own packing costs more than all the rest of an
    append.
    """
    packed: bytes = pack_command(words)  # type: ignore[arg-type]  # its stub says a tuple of one
    return packed


class OwnServer(Protocol):
    """A server that this process runs: restarted when it has ended."""

    @property
    def joined(self) -> bool:
        """Whether this process is one of its users."""

    def ensure(self) -> str:
        """Start or join the server unless that is done; its URL."""

    def leave(self) -> None:
        """Leave it; the last user stops it."""


@dataclass(slots=True)
class WriteConnection:
    """A connection that only writes use, and what a write takes there to be durable: None = to be
    checked.
    """

    connection: Any
    barrier: Barrier | None = None
    expires_at: float = math.inf  # of the barrier, in `time.monotonic()` seconds


class ServerConnections:
    """A client and the pinned connections of its servers; nothing is connected before the first
    use.
    """

    def __init__(
        self,
        client: Any,
        verify: Callable[[Any, Any, int], Awaitable[Barrier]],
        revive: Callable[[], Awaitable[None]],
    ) -> None:
        self._verify = verify
        self._revive = revive
        self._pinned: dict[str, WriteConnection] = {}
        # By server, like `_pinned`.
        self._locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self.client = client
        # Keys of different slots may live on different servers.
        self.is_cluster = isinstance(client, RedisCluster)
        self._has_sentinel = isinstance(
            getattr(client, "connection_pool", None), SentinelConnectionPool
        )

    def slot(self, key: str) -> int:
        """The slot of `key` on a Redis Cluster; 0 elsewhere, where one script may take all keys."""
        return int(self.client.keyslot(key)) if self.is_cluster else 0

    def server(self, key: str) -> str:
        """The name of the server that has `key`, as far as is known; "" where there is only one."""
        nodes = (
            self.client.nodes_manager.slots_cache.get(self.slot(key)) if self.is_cluster else None
        )
        return str(nodes[0].name) if nodes else ""

    async def exchange(self, key: str, command: bytes, wait_ms: int = 0, mark: str = "") -> Reply:
        """Send one packed command and return its reply. See `pipeline`."""
        return (await self.pipeline(key, [command], wait_ms, mark))[0]

    async def pipeline(
        self, key: str, commands: Sequence[bytes], wait_ms: int = 0, mark: str = ""
    ) -> list[Reply]:
        """Send packed commands to the server that has `key`, in one round trip, and return their
        replies.

        With `wait_ms`, return only when the writes are as durable as promised. A repeated command
        may find that a lost connection has written everything, which leaves nothing to wait for.
        `mark` is a key to write after the commands in that case.

        Raises:
            RedisError, OSError: The connection failed or durability was not reached. The outcome is
                unknown.
        """
        try:
            node = None
            if self.is_cluster:
                await self.client.initialize()
                node = self.client.get_node_from_key(key)
            async with self._locks[node.name if node else ""]:
                connection, barrier = await self._pin(node)
                if not wait_ms or not barrier.command:
                    return await self._send(connection, commands)
                marks = [pack("SET", mark, "1", "PX", 1000)] if mark else []
                replies = await self._send(
                    connection, [*commands, *marks, pack(*barrier.words(wait_ms))]
                )
        except RuntimeError as error:
            raise as_lost(error) from None
        replies, waits = replies[: len(commands)], replies[len(commands) :]
        for reply in waits:
            if isinstance(reply, Exception):
                raise reply
        if not barrier.kept(waits[-1]) and not all(
            isinstance(reply, Exception) for reply in replies
        ):
            raise NotDurableYet(
                f"{barrier.command} answered {waits[-1]}, and {barrier.replicas} replicas are "
                "required"
            )
        return replies

    async def _send(self, connection: Any, commands: Sequence[bytes]) -> list[Reply]:
        # One deadline for all of it. With its own, the client sends from another task, after all
        # that the last answers have woken.
        timeout_s, connection.socket_timeout = connection.socket_timeout, None
        replies: list[Reply] = []
        try:
            async with asyncio.timeout(timeout_s):
                await connection.send_packed_command(b"".join(commands), check_health=False)
                for _ in commands:
                    try:
                        replies.append(await connection.read_response())
                    except ResponseError as refusal:
                        replies.append(refusal)
        except TimeoutError:  # the client has closed the connection
            raise TimedOut(f"no answer within {timeout_s:g} s") from None
        finally:
            connection.socket_timeout = timeout_s
        return replies

    async def _pin(self, node: Any) -> tuple[Any, Barrier]:
        name = node.name if node else ""
        pinned = self._pinned.get(name)
        if pinned is None:
            pinned = WriteConnection(
                node.acquire_connection()
                if node
                else await self.client.connection_pool.get_connection()
            )
            self._pinned[name] = pinned
        if not pinned.connection.is_connected:
            pinned.barrier = None
            await pinned.connection.connect()
        if pinned.barrier is None or time.monotonic() >= pinned.expires_at:
            pinned.barrier, replicas = None, 0
            if self._has_sentinel:
                pinned.expires_at = time.monotonic() + _SENTINEL_CHECK_S
                replicas = await promotable_replicas(self.client, pinned.connection)
            pinned.barrier = await self._verify(self.client, node, replicas)
        return pinned.connection, pinned.barrier

    async def repair(self, repair: Repair, scripts: Sequence[str] = ()) -> None:
        """Do what `repair` names; a failed repair is no error, because the next attempt shows it."""
        try:
            if repair is Repair.RECONNECT:
                await self.drop()
                await self._revive()
            elif repair is Repair.FIND_SLOT and self.is_cluster:
                await self.client.nodes_manager.initialize()
            elif repair is Repair.LOAD_SCRIPTS:
                for script in scripts:
                    await self.client.script_load(script)
        except (RedisError, RedisClusterException, OSError, RuntimeError):  # see `as_lost`
            self._check_anew()

    async def drop(self) -> None:
        """Close the unused connections; the next use connects again and checks the durability
        again.

        A user of one notices by itself. It must not be taken from him: the client fails by an
        AttributeError then.
        """
        self._check_anew()
        if self.is_cluster:
            # Which also renews every connection before its next user.
            await self.client.nodes_manager.initialize()
            return
        # Its own `disconnect` lets others take them meanwhile.
        idle = list(self.client.connection_pool._available_connections)
        if not self._locks[""].locked():
            idle += [pinned.connection for pinned in self._pinned.values()]
        for connection in idle:
            await connection.disconnect(nowait=True)  # which does not yield to other tasks

    def _check_anew(self) -> None:
        for pinned in self._pinned.values():
            pinned.barrier = None

    async def close(self) -> None:
        """Close every connection."""
        closing, self._pinned = self._pinned, {}
        for pinned in closing.values():
            await pinned.connection.disconnect(nowait=True)
        await self.client.aclose()
