"""Server calls for a Redis store, with separate connections for each event loop."""

import asyncio
import contextlib
import math
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from redis.exceptions import ClusterCrossSlotError, NoPermissionError, NoScriptError

from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray.checkpoint.embedded import EmbeddedServer
from agentraft_ray.checkpoint.redis._client import connect
from agentraft_ray.checkpoint.redis._connections import (
    CALL_ERRORS,
    ServerConnections,
    as_lost,
    pack,
)
from agentraft_ray.checkpoint.redis._durability import Barrier, Durability, verify_durability
from agentraft_ray.checkpoint.redis._format_mark import FormatMark
from agentraft_ray.checkpoint.redis._group_commit import CommitTally, GroupCommit
from agentraft_ray.checkpoint.redis._retries import StoreRetries, StoreRetryPolicy
from agentraft_ray.checkpoint.redis._scripts import (
    INDEX,
    TRANSITION,
    Keys,
    sha1,
)
from agentraft_ray.checkpoint.redis._url import parse_url
from agentraft_ray.errors import InvalidConfig, StoreUnavailable
from agentraft_ray.limits import Limits

_READER_IDLE_S = 1.0  # Idle time before leaving a server that was joined only for reading.
# The number of owners on one event loop that may wait on their queues. Each needs its own
# connection.
_MAX_QUEUE_READERS = 1_024
_QUEUE_BATCH = 1_000
_MAX_ARCHIVE_READS = 4
# Connections that reads must leave free: for the writer, the durability check, and leases.
_RESERVED = 3


@dataclass(slots=True)
class LoopState:
    """A store's connections and writers for one event loop."""

    connections: ServerConnections
    writer: GroupCommit
    reads: asyncio.Semaphore
    leases: asyncio.Semaphore
    guard: AsyncGenerator[None]
    queues: ServerConnections
    # Archive writes free memory, so they must not queue behind writes that are waiting for memory.
    archive_writer: GroupCommit
    archive_reads: asyncio.Semaphore


@dataclass(frozen=True, slots=True)
class ServerAddress:
    """The connection settings of a store.

    `server` is the embedded server, if any, which is restarted if it exits.
    """

    url: str
    durability: Durability
    max_connections: int
    timeout_s: float
    options: Mapping[str, Any]
    server: EmbeddedServer | None


class ServerCalls:
    """The gateway from one store to its server, usable from any event loop or thread."""

    def __init__(self, address: ServerAddress, keys: Keys, limits: Limits) -> None:
        if address.max_connections <= _RESERVED:
            raise InvalidConfig(
                f"max_connections must be greater than {_RESERVED}, got "
                f"{address.max_connections}. That many connections are reserved for writes and "
                "leases."
            )
        target = parse_url(address.url)
        self.shown_url = target.url
        self.is_cluster = target.kind == "cluster"
        self._may_be_cluster = target.kind == "single" and address.server is None
        self._address = address
        self._keys = keys
        self._format = FormatMark(keys, self.shown_url)
        directory = None if address.server is None else address.server.directory
        self.policy = StoreRetryPolicy(self.shown_url, limits.store_wait_s, directory)
        self._wait_ms = int(min(2.0, address.timeout_s / 2) * 1000)
        self.tally = CommitTally()
        self._loops: dict[asyncio.AbstractEventLoop, LoopState] = {}
        self._loops_lock = threading.Lock()
        self._blocking: Any = None
        self._blocking_lock = threading.Lock()
        self._readers = 0  # Threads that are currently using the blocking client.
        # A timer for leaving a server that was joined only for reading.
        self._leave_timer: threading.Timer | None = None

    async def loop_state(self) -> LoopState:
        """Return the state for the running event loop, creating it without connecting."""
        loop = asyncio.get_running_loop()
        state = self._loops.get(loop)
        if state is not None:
            return state
        limit = self._address.max_connections
        connections = ServerConnections(
            self._connect(blocking=False, max_connections=limit), self.verify, self.revive
        )
        wait_ms = self._wait_ms
        writer = GroupCommit(connections, self._keys, self.policy, self.tally, wait_ms)
        queues = ServerConnections(
            self._connect(blocking=False, max_connections=_MAX_QUEUE_READERS),
            self.verify,
            self.revive,
        )
        guard = _closing(connections, queues)
        archive_writer = GroupCommit(connections, self._keys, self.policy, CommitTally(), wait_ms)
        reads = asyncio.Semaphore(limit - _RESERVED)
        archive_reads = asyncio.Semaphore(_MAX_ARCHIVE_READS)
        state = LoopState(
            connections,
            writer,
            reads,
            asyncio.Semaphore(1),
            guard,
            queues,
            archive_writer,
            archive_reads,
        )
        with self._loops_lock:
            self._loops = {
                event_loop: other
                for event_loop, other in self._loops.items()
                if not event_loop.is_closed()
            } | {loop: state}
        # An event loop finalizes its asynchronous generators when it ends, so the sockets are
        # closed even if the store is not.
        await anext(state.guard)
        return state

    def _connect(self, *, blocking: bool, max_connections: int) -> Any:
        kwargs: dict[str, Any] = {"timeout_s": self._address.timeout_s, **self._address.options}
        kwargs |= {"blocking": blocking, "max_connections": max_connections}
        return connect(self._address.url, **kwargs)

    async def verify(self, client: Any, node: Any = None, replicas: int = 0) -> Barrier:
        """Check a server before a write, and return the command that waits for its durability."""
        await self._check_mode(client)
        barrier = await verify_durability(
            client, self._address.durability, can_wait=True, node=node, replicas=replicas
        )
        await self._format.check(client, writes=True)
        return barrier

    async def _check_mode(self, client: Any) -> None:
        """Raise an error that names the right URL if a single server is in cluster mode."""
        if not self._may_be_cluster:
            return
        try:
            # Managed services may hide INFO, but a cluster always rejects keys of two slots.
            await client.exists(self._keys.barrier("a"), self._keys.barrier("b"))
        except ClusterCrossSlotError as error:
            raise self.policy.final_error(error, 0) from None
        except NoPermissionError:  # A later check names the commands that the user lacks.
            pass
        self._may_be_cluster = False

    async def revive(self) -> None:
        """Start or join the embedded server, if the store has one."""
        if self._address.server is not None:
            await runtime_threads.run(self._ensure, self._address.server)

    def _ensure(self, server: EmbeddedServer) -> None:
        try:
            server.ensure()
        except StoreUnavailable:
            if self.policy.wait_s < math.inf:  # Otherwise the next retry starts the server.
                raise

    async def close(self) -> None:
        """Finish this loop's calls, close its connections, and stop using the embedded server."""
        with self._blocking_lock:
            client = self._blocking
            self._blocking = None
        if client is not None:
            client.close()
        with self._loops_lock:
            state = self._loops.pop(asyncio.get_running_loop(), None)
        if state is not None:
            await state.archive_writer.wait_until_idle()
            await state.writer.wait_until_idle()
            await state.guard.aclose()
        if self._address.server is not None:
            await runtime_threads.run(self._address.server.leave)

    async def read[T](
        self, call: Callable[[Any], Awaitable[T]], key: str, *, lease: bool = False
    ) -> T:
        """Execute an idempotent call with retries.

        Concurrency is limited so that a connection is always available.
        """
        state = await self.loop_state()
        retries = StoreRetries(self.policy)

        async def check_format_and_call(client: Any) -> T:
            await self._check_mode(client)
            await self._format.check(client, writes=False)
            return await call(client)

        async with state.leases if lease else state.reads:
            while True:
                try:
                    return await _await_cancellable(check_format_and_call, state.connections.client)
                except CALL_ERRORS as error:
                    await state.connections.repair(
                        await retries.wait_out(error, key), (TRANSITION, INDEX)
                    )

    async def read_stream(
        self, key: str, cursor: str, timeout_s: float
    ) -> list[tuple[bytes, dict[bytes, bytes]]]:
        """Wait for stream entries after `cursor`, on a dedicated connection."""
        queues = (await self.loop_state()).queues
        # The reply must come before the socket times out.
        block_ms = max(1, int(min(timeout_s, self._address.timeout_s / 2) * 1000))
        retries = StoreRetries(self.policy)
        while True:
            try:
                reply = await _await_cancellable(
                    queues.client.xread, {key: cursor}, _QUEUE_BATCH, block_ms
                )
            except CALL_ERRORS as error:
                await queues.repair(await retries.wait_out(error, key))
            else:
                return list(reply[0][1]) if reply else []

    async def run_script(
        self, script: str, keys: Sequence[str], args: Sequence[Any], *, lease: bool = False
    ) -> Any:
        """Run an idempotent Lua script with retries."""

        async def run(client: Any) -> Any:
            try:
                return await client.evalsha(sha1(script), len(keys), *keys, *args)
            except NoScriptError:
                return await client.eval(script, len(keys), *keys, *args)

        return await self.read(run, keys[0], lease=lease)

    async def load_scripts(self) -> None:
        """Load the writer's Lua scripts on the server.

        Raises:
            StoreError: The user may not load scripts, so no write could succeed.
        """

        async def load(client: Any) -> None:
            for script in (TRANSITION, INDEX):
                await client.script_load(script)

        await self.read(load, "")

    async def write_script(self, script: str, keys: Sequence[str], args: Sequence[Any]) -> Any:
        """Run an idempotent script on the run index's server, and wait until it is durable."""
        return await self.call_as_writer(
            keys[0],
            pack("EVAL", script, len(keys), *keys, *args),
            self._wait_ms,
            self._keys.barrier("runs"),
        )

    async def call_as_writer(
        self, key: str, command: bytes, wait_ms: int = 0, mark: str = ""
    ) -> Any:
        """Execute an idempotent command on the write connection, with retries.

        This opens the connection and checks the server's durability if necessary.
        """
        state = await self.loop_state()
        retries = StoreRetries(self.policy)
        while True:
            try:
                reply = await _await_cancellable(
                    state.connections.exchange, key, command, wait_ms, mark
                )
                if isinstance(reply, Exception):
                    raise reply
                return reply
            except CALL_ERRORS as error:
                await state.connections.repair(await retries.wait_out(error, key))

    def read_blocking[T](self, call: Callable[[Any], T], key: str) -> T:
        """Execute an idempotent call on the blocking client, with retries."""
        with self._blocking_lock:
            if self._blocking is None:
                self._blocking = self._connect(blocking=True, max_connections=4)
            client = self._blocking
            self._readers += 1
        retries = StoreRetries(self.policy)
        try:
            while True:
                try:
                    return call(client)
                except CALL_ERRORS as error:
                    retries.wait_out_blocking(error, key)
                    if self._address.server is not None:
                        self._ensure(self._address.server)
        finally:
            self._finish_read()

    def _finish_read(self) -> None:
        """Finish a blocking read. If the store is closed, release the embedded server later.

        A read from a closed store, such as loading the steps of a result, may have started the
        embedded server.
        """
        server = self._address.server
        with self._blocking_lock:
            self._readers -= 1
            if server is None or not server.joined or self._is_open():
                return
            if self._leave_timer is not None:
                self._leave_timer.cancel()
            self._leave_timer = threading.Timer(_READER_IDLE_S, self._leave_if_idle)
            self._leave_timer.daemon = True
            self._leave_timer.start()

    def _is_open(self) -> bool:
        """Return True if any event loop is using this store."""
        return any(not loop.is_closed() for loop in self._loops)

    def _leave_if_idle(self) -> None:
        server = self._address.server
        with self._blocking_lock:
            if server is None or self._readers or self._is_open():
                return
            client = self._blocking
            self._blocking = None
        if client is not None:
            client.close()
        # If this fails, the next user of the directory joins the running server.
        with contextlib.suppress(StoreUnavailable, OSError):
            server.leave()


async def _await_cancellable[T](call: Callable[..., Awaitable[T]], *args: Any) -> T:
    """Make a redis-py call. An error while it is being cancelled must not cause a retry."""
    task = asyncio.current_task()
    assert task is not None
    cancellations = task.cancelling()
    try:
        return await call(*args)
    except Exception as error:
        if task.cancelling() > cancellations:
            raise asyncio.CancelledError from error
        if isinstance(error, RuntimeError):
            raise as_lost(error) from None
        raise


async def _closing(*connections: ServerConnections) -> AsyncGenerator[None]:
    try:
        yield
    finally:
        for connection in connections:
            await connection.close()
