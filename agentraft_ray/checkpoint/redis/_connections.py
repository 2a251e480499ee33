"""Connection handling for a Redis store on one event loop."""

import asyncio
import math
import re
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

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

from agentraft_ray._util.display import format_count
from agentraft_ray.checkpoint.redis._durability import Barrier, promotable_replicas
from agentraft_ray.errors import DurabilityUnverified

CALL_ERRORS = (RedisError, RedisClusterException, OSError)
"""The exceptions of a call that has failed at the server, or on the way there."""

_SENTINEL_CHECK_S = 1.0  # How long a writer trusts the topology that Sentinel reported.
# The error of a script or a transaction may have the code anywhere in its text.
_TRANSIENT = re.compile(
    r"\b(MISCONF|NOREPLICAS|MASTERDOWN|CLUSTERDOWN|TRYAGAIN|LOADING|BUSY|UNBLOCKED)\b"
)
_SLOW_BYTES_PER_S = 10_000_000  # A slow server receives and syncs this much.


class NotDurableYet(RedisError):
    """An error raised when WAIT or WAITAOF times out before a write is durable enough.

    The write has been applied but may still be lost.
    """


_TRANSIENT_ERRORS = (
    NotDurableYet,
    DurabilityUnverified,
    ClusterDownError,
    MasterDownError,
    TryAgainError,
)


class Repair(Enum):
    """The recovery action for a server or connection error."""

    NONE = auto()
    WAIT = auto()
    RECONNECT = auto()
    LOAD_SCRIPTS = auto()
    FIND_SLOT = auto()


def repair_for(error: Exception) -> Repair:
    """Return the recovery action for an error, or `Repair.NONE` if retrying cannot help."""
    # Since 8.2, redis-py wraps a connection error if it can reach no node of a Redis Cluster.
    if isinstance(error, RedisClusterException) and isinstance(error.__cause__, CALL_ERRORS):
        return repair_for(error.__cause__)
    text = str(error)
    if isinstance(error, (AuthenticationError, AuthorizationError)):
        return Repair.NONE
    if isinstance(error, NoScriptError) or "NOSCRIPT" in text:
        return Repair.LOAD_SCRIPTS
    if isinstance(error, (MovedError, AskError)):
        return Repair.FIND_SLOT
    # After a failover, a new connection may reach the new primary.
    if isinstance(error, (ReadOnlyError, ConnectionLost, TimedOut, OSError)) or "READONLY" in text:
        return Repair.RECONNECT
    if isinstance(error, _TRANSIENT_ERRORS) or is_full(error):
        return Repair.WAIT
    return (
        Repair.WAIT if isinstance(error, ResponseError) and _TRANSIENT.search(text) else Repair.NONE
    )


def as_lost(error: RuntimeError) -> Exception:
    """Convert uvloop's RuntimeError for a reset connection to a connection error.

    redis-py lets that RuntimeError propagate. Other errors are returned unchanged.
    """
    return (
        ConnectionLost("the connection was reset")
        if "the handler is closed" in str(error)
        else error
    )


def is_full(error: Exception) -> bool:
    """Return True if the error reports that the server has reached `maxmemory`."""
    return isinstance(error, OutOfMemoryError) or "-OOM" in str(error)


def is_foreign_type(error: Exception) -> bool:
    """Return True if the error reports a key with an unexpected Redis type."""
    text = str(error)
    return "WRONGTYPE" in text or "wrong kind of value" in text


def unless_foreign(reply: Any) -> Any:
    """Return a pipeline reply, or None if it is a wrong-type error. Raise any other error.

    If another program has overwritten one run's key, the other runs must stay visible. Reading that
    run directly still raises `ForeignKey`.
    """
    if not isinstance(reply, Exception):
        return reply
    if is_foreign_type(reply):
        return None
    raise reply  # An error does not prove that the run is missing.


Reply = Any
"""The server's reply to one command: plain data or a `ResponseError`."""


def pack(*words: str | bytes | float) -> bytes:
    """Serialize a command to the Redis wire format.

    redis-py's own packing would cost more than the rest of an append.
    """
    packed: bytes = pack_command(words)  # type: ignore[arg-type]  # the stub wrongly declares a 1-tuple
    return packed


@dataclass(slots=True)
class WriteConnection:
    """A connection reserved for writes, with the command that waits for their durability.

    `barrier` is that command (WAIT or WAITAOF), or None if the server's durability must be checked
    again.
    """

    connection: Any
    barrier: Barrier | None = None
    expires_at: float = math.inf  # When the barrier expires, in `time.monotonic()` seconds.


class ServerConnections:
    """A Redis client with one pinned write connection per server, opened on first use."""

    def __init__(
        self,
        client: Any,
        verify: Callable[[Any, Any, int], Awaitable[Barrier]],
        revive: Callable[[], Awaitable[None]],
    ) -> None:
        self._verify = verify
        self._revive = revive
        self._pinned: dict[str, WriteConnection] = {}
        # Keyed by server, like `_pinned`.
        self._locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self.client = client
        # Keys of different slots may live on different servers.
        self.is_cluster = isinstance(client, RedisCluster)
        self._has_sentinel = isinstance(
            getattr(client, "connection_pool", None), SentinelConnectionPool
        )

    def slot(self, key: str) -> int:
        """Return the Redis Cluster slot of `key`, or 0 for a single server."""
        return int(self.client.keyslot(key)) if self.is_cluster else 0

    def server(self, key: str) -> str:
        """Return the name of the server believed to hold `key`, or "" for a single server."""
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
        """Send packed commands to the server of `key` in one round trip and return the replies.

        With `wait_ms`, wait until the writes reach the configured durability. A retried command may
        write nothing because its first attempt succeeded, so that WAIT or WAITAOF would return
        immediately. For a retry, pass `mark`: a key that is written after the commands, so that
        there is a write to wait for.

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
                    connection, [*commands, *marks, pack(*barrier.arguments(wait_ms))]
                )
        except RuntimeError as error:
            raise as_lost(error) from None
        replies, waits = replies[: len(commands)], replies[len(commands) :]
        for reply in waits:
            if isinstance(reply, Exception):
                raise reply
        if not barrier.is_confirmed_by(waits[-1]) and not all(
            isinstance(reply, Exception) for reply in replies
        ):
            replicas = format_count(barrier.replicas, "replica is", "replicas are")
            raise NotDurableYet(
                f"The write was not confirmed as durable in time: {barrier.command} returned "
                f"{waits[-1]}, and {replicas} required"
            )
        return replies

    async def _send(self, connection: Any, commands: Sequence[bytes]) -> list[Reply]:
        # Use one deadline for the whole exchange. With a socket timeout, redis-py would send from
        # another task, which runs only after all tasks woken by the previous replies.
        timeout_s = connection.socket_timeout
        connection.socket_timeout = None
        replies: list[Reply] = []
        data = b"".join(commands)
        # A folder's files can take longer than the timeout, and sending them again would not help.
        limit_s = timeout_s and timeout_s + len(data) // _SLOW_BYTES_PER_S
        try:
            async with asyncio.timeout(limit_s):
                await connection.send_packed_command(data, check_health=False)
                for _ in commands:
                    try:
                        replies.append(await connection.read_response())
                    except ResponseError as error_reply:
                        replies.append(error_reply)
        except TimeoutError:  # redis-py has closed the connection.
            raise TimedOut(f"no response within {limit_s:g} s") from None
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
            pinned.barrier = None
            replicas = 0
            if self._has_sentinel:
                pinned.expires_at = time.monotonic() + _SENTINEL_CHECK_S
                replicas = await promotable_replicas(self.client, pinned.connection)
            pinned.barrier = await self._verify(self.client, node, replicas)
        return pinned.connection, pinned.barrier

    async def repair(self, repair: Repair, scripts: Sequence[str] = ()) -> None:
        """Perform a recovery action, ignoring failures, which the next attempt will report."""
        try:
            if repair is Repair.RECONNECT:
                await self.drop()
                await self._revive()
            elif repair is Repair.FIND_SLOT and self.is_cluster:
                await self.client.nodes_manager.initialize()
            elif repair is Repair.LOAD_SCRIPTS:
                for script in scripts:
                    await self.client.script_load(script)
        except (*CALL_ERRORS, RuntimeError):  # See `as_lost`.
            self._reset_barriers()

    async def drop(self) -> None:
        """Close idle connections, so that the next use reconnects and rechecks durability.

        Connections in use are left alone. Their users detect the failure themselves, and closing
        them here would make redis-py raise AttributeError.
        """
        self._reset_barriers()
        if self.is_cluster:
            # This also makes every connection reconnect before its next use.
            await self.client.nodes_manager.initialize()
            return
        # The pool's own `disconnect` would let other tasks take the connections in the meantime.
        idle = list(self.client.connection_pool._available_connections)
        if not self._locks[""].locked():
            idle += [pinned.connection for pinned in self._pinned.values()]
        for connection in idle:
            await connection.disconnect(nowait=True)  # This does not yield to other tasks.

    def _reset_barriers(self) -> None:
        for pinned in self._pinned.values():
            pinned.barrier = None

    async def close(self) -> None:
        """Close every connection."""
        closing = self._pinned
        self._pinned = {}
        for pinned in closing.values():
            await pinned.connection.disconnect(nowait=True)
        await self.client.aclose()
