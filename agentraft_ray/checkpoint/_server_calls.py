"""The calls of a Redis store to its server, with separate connections for each event loop."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

from redis.exceptions import NoScriptError, RedisError

from agentraft_ray._blocking import runtime_threads
from agentraft_ray.checkpoint._connections import (
    OwnServer,
    ServerConnections,
    StoreRetries,
    as_lost,
    pack,
)
from agentraft_ray.checkpoint._group_commit import CommitTally, GroupCommit
from agentraft_ray.checkpoint._redis_client import connect
from agentraft_ray.checkpoint._redis_durability import Barrier, Durability, verify_durability
from agentraft_ray.checkpoint._redis_url import parse_url
from agentraft_ray.checkpoint._scripts import (
    INDEX,
    TRANSITION,
    Keys,
    sha1,
)
from agentraft_ray.errors import InvalidConfig, StoreUnavailable
from agentraft_ray.limits import Limits

__all__ = ["LoopState", "ServerAddress", "ServerCalls"]

T = TypeVar("T")
_VISIT_S = 1.0  # without reading
# Owners on one event loop that block on their queues, each on its own connection.
_MAX_QUEUE_READERS = 1_024
_QUEUE_BATCH = 1_000
_MAX_ARCHIVE_READS = 4
# Connections that reads leave free: for the writer, the check of its durability, and leases.
_RESERVED = 3


@dataclass(slots=True)
class LoopState:
    """A store's connections and writers for one event loop."""

    connections: ServerConnections
    writer: GroupCommit
    reads: asyncio.Semaphore
    leases: asyncio.Semaphore
    guard: AsyncGenerator[None, None]
    queues: ServerConnections
    # Its writes free memory, so they must not queue behind those that wait for memory.
    archive_writer: GroupCommit
    archive_reads: asyncio.Semaphore


@dataclass(frozen=True, slots=True)
class ServerAddress:
    """Connection settings. `server` is the embedded server, if any, which is restarted if it exits."""

    url: str
    durability: Durability
    max_connections: int
    timeout_s: float
    options: Mapping[str, Any]
    server: OwnServer | None


class ServerCalls:
    """The calls of one store, from any number of event loops and threads."""

    def __init__(self, address: ServerAddress, keys: Keys, limits: Limits) -> None:
        if address.max_connections <= _RESERVED:
            raise InvalidConfig(
                f"max_connections={address.max_connections} is too few: it takes {_RESERVED} and "
                "some to read"
            )
        self.shown_url = parse_url(address.url).url
        self._address = address
        self._keys = keys
        self._limits = limits
        self._wait_ms = int(min(2.0, address.timeout_s / 2) * 1000)
        self.tally = CommitTally()
        self._loops: dict[asyncio.AbstractEventLoop, LoopState] = {}
        self._loops_lock = threading.Lock()
        self._blocking: Any = None
        self._blocking_lock = threading.Lock()
        self._readers = 0  # threads that read now, on those connections
        # Ends the use of a server that was joined for reading alone.
        self._visit: threading.Timer | None = None

    async def here(self) -> LoopState:
        """The connections of the running event loop; not connected yet at the first time."""
        loop = asyncio.get_running_loop()
        here = self._loops.get(loop)
        if here is not None:
            return here
        most = self._address.max_connections
        connections = ServerConnections(
            self._connect(blocking=False, max_connections=most), self.verify, self.revive
        )
        wait_ms = self._wait_ms
        writer = GroupCommit(
            connections, self._keys, self._limits, self.shown_url, self.tally, wait_ms
        )
        queues = ServerConnections(
            self._connect(blocking=False, max_connections=_MAX_QUEUE_READERS),
            self.verify,
            self.revive,
        )
        guard = _closing(connections, queues)
        archive_writer = GroupCommit(
            connections, self._keys, self._limits, self.shown_url, CommitTally(), wait_ms
        )
        reads, archive_reads = (
            asyncio.Semaphore(most - _RESERVED),
            asyncio.Semaphore(_MAX_ARCHIVE_READS),
        )
        here = LoopState(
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
                one: held for one, held in self._loops.items() if not one.is_closed()
            } | {loop: here}
        # An event loop closes its asynchronous generators when it ends: a store that was not closed
        # then closes its sockets.
        await anext(here.guard)
        return here

    def _connect(self, *, blocking: bool, max_connections: int) -> Any:
        words: dict[str, Any] = {"timeout_s": self._address.timeout_s, **self._address.options}
        words |= {"blocking": blocking, "max_connections": max_connections}
        return connect(self._address.url, **words)

    async def verify(self, client: Any, node: Any = None, replicas: int = 0) -> Barrier:
        """See `verify_durability`."""
        return await verify_durability(
            client, self._address.durability, can_wait=True, node=node, replicas=replicas
        )

    async def revive(self) -> None:
        """Start or join the server if it is ours."""
        if self._address.server is not None:
            await runtime_threads.run(self._address.server.ensure)

    async def close(self) -> None:
        """Finish the calls in flight on this loop, close its connections, and leave an embedded
        server.
        """
        with self._blocking_lock:
            client, self._blocking = self._blocking, None
        if client is not None:
            client.close()
        with self._loops_lock:
            here = self._loops.pop(asyncio.get_running_loop(), None)
        if here is not None:
            await here.archive_writer.settled()
            await here.writer.settled()
            await here.guard.aclose()
        if self._address.server is not None:
            await runtime_threads.run(self._address.server.leave)

    async def read(
        self, call: Callable[[Any], Awaitable[T]], key: str, *, lease: bool = False
    ) -> T:
        """Make a call that may be repeated. Bounded in number, so that there is always a connection
        for it.
        """
        here = await self.here()
        retries = StoreRetries(self.shown_url, self._limits.store_wait_s)
        async with here.leases if lease else here.reads:
            while True:
                try:
                    return await _heeding_cancellation(call(here.connections.client))
                except (RedisError, OSError) as error:
                    await here.connections.repair(
                        await retries.wait_out(error, key), (TRANSITION, INDEX)
                    )

    async def read_stream(
        self, key: str, cursor: str, timeout_s: float
    ) -> list[tuple[bytes, dict[bytes, bytes]]]:
        """Wait for the entries of a stream after `cursor`, on a connection that no other call
        needs.
        """
        queues = (await self.here()).queues
        # The reply must come before the socket times out.
        block_ms = max(1, int(min(timeout_s, self._address.timeout_s / 2) * 1000))
        retries = StoreRetries(self.shown_url, self._limits.store_wait_s)
        while True:
            try:
                reply = await _heeding_cancellation(
                    queues.client.xread({key: cursor}, _QUEUE_BATCH, block_ms)
                )
            except (RedisError, OSError) as error:
                await queues.repair(await retries.wait_out(error, key))
            else:
                return list(reply[0][1]) if reply else []

    async def run_script(
        self, script: str, keys: Sequence[str], args: Sequence[Any], *, lease: bool = False
    ) -> Any:
        """Run a script that may be repeated."""

        async def run(client: Any) -> Any:
            try:
                return await client.evalsha(sha1(script), len(keys), *keys, *args)
            except NoScriptError:
                return await client.eval(script, len(keys), *keys, *args)

        return await self.read(run, keys[0], lease=lease)

    async def load_scripts(self) -> None:
        """Load the writer's scripts on the server. Raises StoreError where the user may not do
        that, because no write would go.
        """

        async def load(client: Any) -> None:
            for script in (TRANSITION, INDEX):
                await client.script_load(script)

        await self.read(load, "")

    async def write_script(self, script: str, keys: Sequence[str], args: Sequence[Any]) -> Any:
        """Run a repeatable script in the slot of the index of runs. Its writes are durable on
        return.
        """
        return await self.ask_as_writer(
            keys[0],
            pack("EVAL", script, len(keys), *keys, *args),
            self._wait_ms,
            self._keys.barrier("runs"),
        )

    async def ask_as_writer(
        self, key: str, command: bytes, wait_ms: int = 0, mark: str = ""
    ) -> Any:
        """Make a repeatable call over the connection that writes, which connects it and has its
        durability checked.
        """
        here = await self.here()
        retries = StoreRetries(self.shown_url, self._limits.store_wait_s)
        while True:
            try:
                reply = await _heeding_cancellation(
                    here.connections.exchange(key, command, wait_ms, mark)
                )
                if isinstance(reply, Exception):
                    raise reply
                return reply
            except (RedisError, OSError) as error:
                await here.connections.repair(await retries.wait_out(error, key))

    def read_blocking(self, call: Callable[[Any], T], key: str) -> T:
        """Make a repeatable call without an event loop, on separate connections."""
        with self._blocking_lock:
            if self._blocking is None:
                self._blocking = self._connect(blocking=True, max_connections=4)
            client = self._blocking
            self._readers += 1
        retries = StoreRetries(self.shown_url, self._limits.store_wait_s)
        try:
            while True:
                try:
                    return call(client)
                except (RedisError, OSError) as error:
                    retries.wait_out_blocking(error, key)
                    if self._address.server is not None:
                        self._address.server.ensure()
        finally:
            self._has_read()

    def _has_read(self) -> None:
        """A read from a closed store, as by the steps of a result, may have started its server:
        that ends soon after.
        """
        server = self._address.server
        with self._blocking_lock:
            self._readers -= 1
            if server is None or not server.joined or self._is_open():
                return
            if self._visit is not None:
                self._visit.cancel()
            self._visit = threading.Timer(_VISIT_S, self._end_visit)
            self._visit.daemon = True
            self._visit.start()

    def _is_open(self) -> bool:
        """Whether an event loop uses this store."""
        return any(not loop.is_closed() for loop in self._loops)

    def _end_visit(self) -> None:
        server = self._address.server
        with self._blocking_lock:
            if server is None or self._readers or self._is_open():
                return
            client, self._blocking = self._blocking, None
        if client is not None:
            client.close()
        # The next one that uses the directory finds it.
        with contextlib.suppress(StoreUnavailable, OSError):
            server.leave()


async def _heeding_cancellation(work: Awaitable[T]) -> T:
    """Await a call of the client; a cancellation always comes through.

    The client uses `asyncio.wait_for`, which before Python 3.12 swallows a cancellation that
    arrives together with the reply (CPython issue 86296): the cancelling task would then wait
    forever. In a separate task it can only swallow that task's.
    """
    task = asyncio.ensure_future(work)
    try:
        return await asyncio.shield(task)
    except RuntimeError as error:
        raise as_lost(error) from None
    except asyncio.CancelledError:
        task.cancel()
        await asyncio.wait([task])
        if not task.cancelled():
            task.exception()  # its result is not needed
        raise


async def _closing(*connections: ServerConnections) -> AsyncGenerator[None, None]:
    try:
        yield
    finally:
        for one in connections:
            await one.close()
