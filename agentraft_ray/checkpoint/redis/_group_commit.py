"""Group commit: all pending writes are sent in one script call and share one fsync.

A script on a Redis Cluster is limited to one slot, so each primary gets a pipeline of scripts.

A single write is sent immediately, and batches form only while the previous one is in flight. A
batch with an unknown outcome is resent byte for byte until the outcome is known or the retries are
exhausted. Cancelling a caller never affects the batch that contains its write.
"""

import asyncio
import time
from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Sequence
from copy import copy
from dataclasses import asdict, dataclass
from itertools import accumulate, chain
from typing import NamedTuple

from redis.exceptions import ResponseError

from agentraft_ray.checkpoint._run_store import MAX_INBOX
from agentraft_ray.checkpoint.redis._connections import (
    CALL_ERRORS,
    Repair,
    Reply,
    ServerConnections,
    pack,
    repair_for,
)
from agentraft_ray.checkpoint.redis._retries import StoreRetries, StoreRetryPolicy
from agentraft_ray.checkpoint.redis._scripts import INDEX, TRANSITION, Keys, Op, frame, sha1
from agentraft_ray.errors import AgentRaftError, StoreUnavailable
from agentraft_ray.limits import MAX_RETENTION_S

_MAX_BATCH_RUNS = 256  # The maximum number of runs in one group commit.
_MAX_BATCH_BYTES = 4 * 1024 * 1024
_MAX_QUEUED_APPENDS = 10_000  # Further appends wait for capacity.

# An index entry without a run is kept this long, because the run's creation may be in flight.
INDEX_GRACE_S = 120
# Above this many pending index updates, they are sent without waiting for a pause in the writes.
_MAX_MOVES = 256


@dataclass(slots=True)
class CommitTally:
    """The write statistics of one store.

    `round_trips` counts requests to a server, including retries. `server_s` is the total time from
    request to response, including the wait for durability.
    """

    batches: int = 0
    items: int = 0
    round_trips: int = 0
    sent_bytes: int = 0
    server_s: float = 0.0

    def statistics(self) -> dict[str, float | int | str]:
        """Return the statistics as a dict, in the format that actors report."""
        return asdict(self)


class Write:
    """A write request: one caller's items for the Lua write script, and their replies.

    All items have the same operation. They may be sent in several batches. The caller is woken
    once, when all replies have arrived.
    """

    __slots__ = (
        "_missing",
        "_replies",
        "future",
        "items",
        "keys",
        "op",
        "queued_at",
        "run_ids",
        "sent",
    )

    def __init__(
        self,
        op: bytes,
        run_ids: Sequence[str],
        items: Sequence[bytes],
        keys: Sequence[tuple[str, ...]],
    ) -> None:
        self.op = op
        self.run_ids = run_ids
        self.items = items
        self.keys = keys
        self.sent = 0
        self.queued_at = time.monotonic()
        self.future: asyncio.Future[list[Reply]] = asyncio.get_running_loop().create_future()
        self._missing = len(items)
        self._replies: list[Reply] = [None] * len(items)

    def take(self, free_runs: int, free_bytes: int, *, at_least_one: bool) -> tuple[range, int]:
        """Mark the next items that fit in a batch as sent, and return their positions and size."""
        first = self.sent
        sizes = [0, *accumulate(map(len, self.items[first : first + free_runs]))]
        count = max(bisect_right(sizes, free_bytes) - 1, int(at_least_one))
        self.sent = first + count
        return range(first, self.sent), sizes[count]

    def settle(self, positions: Sequence[int], replies: Sequence[Reply]) -> None:
        """Store the replies for `positions`, and wake the caller once all replies are in."""
        if len(positions) == len(self._replies):  # Most writes fit in one batch.
            self._replies = list(replies)
        else:
            for position, reply in zip(positions, replies, strict=True):
                self._replies[position] = reply
        self._missing -= len(positions)
        if not self._missing and not self.future.done():
            self.future.set_result(self._replies)

    def fail(self, error: AgentRaftError) -> None:
        """Fail every item that has no reply yet.

        Each item gets its own copy of the error, because raising an exception modifies it.
        """
        if not self.future.done():
            self.future.set_result(
                [copy(error) if reply is None else reply for reply in self._replies]
            )


def one_write(op: bytes, run_id: str, fields: Iterable[bytes], keys: tuple[str, ...]) -> Write:
    """Create a `Write` with a single item."""
    return Write(op, (run_id,), (op + frame(fields),), (keys,))


class BatchPart(NamedTuple):
    """The items of one `Write` that are included in a batch."""

    write: Write
    positions: Sequence[int]


class SlotBatch:
    """The part of a batch that goes to one Redis Cluster slot, with its serialized command.

    The command is built once, so that a retry sends identical bytes.
    """

    __slots__ = ("anchor", "answered", "command", "mark", "parts", "size")

    def __init__(
        self,
        parts: Sequence[BatchPart],
        settings: tuple[int, ...],
        names: Keys,
        *,
        has_index: bool = False,
    ) -> None:
        keys: list[str] = []
        items: list[bytes] = []
        for write, positions in parts:
            keys += chain.from_iterable(map(write.keys.__getitem__, positions))
            items += map(write.items.__getitem__, positions)
        if has_index:
            keys += (names.format, *names.index)
        self.anchor = keys[0]
        self.mark = names.barrier(parts[0].write.run_ids[parts[0].positions[0]])
        self.parts = parts
        self.size = len(items)
        self.answered = False
        self.command = pack(
            "EVALSHA",
            sha1(TRANSITION),
            len(keys),
            *keys,
            *settings,
            len(items),
            b"".join(items),
            int(has_index),
        )

    def is_over(self) -> bool:
        """Return True if the batch has a reply or none of its callers is still waiting."""
        return self.answered or all(part.write.future.done() for part in self.parts)

    def settle(self, answers: Sequence[Reply]) -> None:
        """Distribute the script's replies, one per item, to their writes."""
        at = 0
        for write, positions in self.parts:
            write.settle(positions, answers[at : at + len(positions)])
            at += len(positions)

    def fail(self, error: AgentRaftError) -> None:
        """Fail every item with its own copy of the error, because raising one modifies it."""
        for write, positions in self.parts:
            write.settle(positions, [copy(error) for _ in positions])


class GroupCommit:
    """The writer that batches all of a store's writes on one event loop."""

    def __init__(
        self,
        connections: ServerConnections,
        keys: Keys,
        policy: StoreRetryPolicy,
        tally: CommitTally,
        wait_ms: int = 2_000,
    ) -> None:
        self._connections = connections
        self._keys = keys
        self._policy = policy
        self._wait_ms = wait_ms
        self._queue: deque[Write] = deque()
        self._moves: list[str] = []
        self._moving = asyncio.Lock()
        self._tally = tally
        self._queued_appends = 0
        self._capacity_lock = asyncio.Lock()
        self._freed = asyncio.Event()
        self._flusher: asyncio.Task[None] | None = None
        self._settings = (MAX_RETENTION_S * 1000, MAX_INBOX)

    async def submit(self, write: Write) -> Reply:
        """Send a single-item write with the next batch, and return the script's reply.

        Raises:
            StoreUnavailable: The server is unreachable. The outcome is unknown.
            StoreFull: The server is out of memory. The outcome is unknown.
            StoreError: The server rejected the write.
        """
        [reply] = await self.submit_all(write)
        if isinstance(reply, Exception):
            raise reply
        return reply

    async def submit_all(self, write: Write, before: Write | None = None) -> list[Reply]:
        """Send all items of a write, and return the reply or error for each.

        `before` is sent ahead of them, and has its replies in its future when this returns.
        For backpressure, the call first waits for queue capacity. A write that exceeds the whole
        capacity is sent when the queue is empty.
        """
        writes = (write,) if before is None else (before, write)
        count = len(write.items)
        if self._capacity_lock.locked() or self._is_full(count):
            # First come, first served, so that small writes do not delay a large one forever.
            async with self._capacity_lock:
                while self._is_full(count):
                    self._freed.clear()
                    await self._freed.wait()
        self._queued_appends += count
        try:
            for queued in writes:
                queued.queued_at = time.monotonic()
            self._queue += writes
            self._wake()
            for queued in writes:
                await queued.future
            return write.future.result()
        finally:
            write.future.cancel()  # The caller may have been cancelled while it awaited `before`.
            self._queued_appends -= count
            self._freed.set()

    def _is_full(self, more: int) -> bool:
        return self._queued_appends > 0 and self._queued_appends + more > _MAX_QUEUED_APPENDS

    def note(self, move: str, run_id: str) -> None:
        """Queue an idempotent update of the run index.

        If the update is lost in a crash, the next call of `open_runs` repairs the index.
        """
        self._moves += (move, run_id)
        self._wake()

    def note_end(self, run_id: str, outcome: str, ttl_ms: int) -> None:
        """Queue the index update for a finished run whose log expires in `ttl_ms`."""
        self.note(f"finish {ttl_ms} {outcome}", run_id)

    async def flush_index(self) -> None:
        """Wait until all index updates queued so far have been sent, but not for later writes."""
        await asyncio.shield(self._send_moves())

    async def wait_until_idle(self) -> None:
        """Wait until nothing is queued or in flight."""
        # A flusher that was cancelled before it started has not reset `_flusher`.
        while self._flusher is not None and not self._flusher.done():
            await asyncio.wait([self._flusher])

    def _wake(self) -> None:
        if self._flusher is None:
            self._flusher = asyncio.get_running_loop().create_task(
                self._flush(), name="agentraft group commit"
            )

    async def _flush(self) -> None:
        batch: list[BatchPart] = []
        try:
            while self._queue or self._moves:
                batch = self._take()
                if batch:
                    await self._commit(batch)
                    batch = []
                if self._moves and (not self._queue or len(self._moves) >= 2 * _MAX_MOVES):
                    await self._send_moves()
        except Exception as error:
            # This is a bug here or in the client. Fail the writes so that their callers do not
            # hang.
            message = (
                f"A write to the store at {self._policy.url} failed with {type(error).__name__}: "
                f"{error}. Check the run's log to see whether it was written."
            )
            failure = StoreUnavailable(message, url=self._policy.url, waited_s=0.0)
            for write in (*(part.write for part in batch), *self._queue):
                write.fail(failure)
            raise
        finally:
            self._flusher = None
            for write in (*(part.write for part in batch), *self._queue):
                write.future.cancel()
            self._queue.clear()

    def _take(self) -> list[BatchPart]:
        batch: list[BatchPart] = []
        free_runs = _MAX_BATCH_RUNS
        free_bytes = _MAX_BATCH_BYTES
        while self._queue and free_runs:
            write = self._queue[0]
            positions, size = write.take(free_runs, free_bytes, at_least_one=not batch)
            if not positions:
                break
            batch.append(BatchPart(write, positions))
            free_runs -= len(positions)
            free_bytes -= size
            if write.sent == len(write.items):
                self._queue.popleft()
        return batch

    async def _commit(self, batch: list[BatchPart]) -> None:
        retries = StoreRetries(self._policy, batch[0].write.queued_at)
        slot_batches = self._slot_batches(batch)
        self._tally.batches += 1
        opens = [
            part
            for write, positions in batch
            # On a single server, the script updates the index itself.
            if write.op == Op.ADMIT and self._connections.is_cluster
            for position in positions
            for part in ("open", write.run_ids[position])
        ]
        again = False
        while slot_batches:
            try:
                if opens:
                    await self._index(opens, self._wait_ms)
                    opens = []
                await self._attempt(slot_batches, again)
            except (*CALL_ERRORS, AgentRaftError) as error:
                try:
                    repair = await retries.wait_out(error)
                    await self._connections.repair(repair, (TRANSITION, INDEX))
                except AgentRaftError as final:
                    for slot_batch in slot_batches:
                        if not slot_batch.answered:
                            slot_batch.fail(final)
                    return
            again = True
            slot_batches = [slot_batch for slot_batch in slot_batches if not slot_batch.is_over()]

    def _slot_batches(self, batch: list[BatchPart]) -> list[SlotBatch]:
        if not self._connections.is_cluster:
            return [SlotBatch(batch, self._settings, self._keys, has_index=True)]
        by_slot: dict[int, dict[Write, list[int]]] = {}
        for write, positions in batch:
            for position in positions:
                by_slot.setdefault(self._connections.slot(write.keys[position][0]), {}).setdefault(
                    write, []
                ).append(position)
        return [
            SlotBatch([BatchPart(*item) for item in parts.items()], self._settings, self._keys)
            for parts in by_slot.values()
        ]

    async def _attempt(self, slot_batches: Sequence[SlotBatch], again: bool) -> None:
        """Send one pipeline to each server, concurrently.

        A transient error is raised after all servers have responded or failed. An error reply takes
        precedence over a lost connection, because it can be repaired immediately.
        """
        by_server: dict[str, list[SlotBatch]] = {}
        for slot_batch in slot_batches:
            by_server.setdefault(self._connections.server(slot_batch.anchor), []).append(slot_batch)
        sends = [self._send(share, again) for share in by_server.values()]
        outcomes = [await sends[0]] if len(sends) == 1 else await asyncio.gather(*sends)
        if errors := [error for error in outcomes if error is not None]:
            raise next((error for error in errors if isinstance(error, ResponseError)), errors[0])

    async def _send(self, slot_batches: Sequence[SlotBatch], again: bool) -> Exception | None:
        """Send the batches for one server, and return an error if any must be resent."""
        first = slot_batches[0]
        commands = [slot_batch.command for slot_batch in slot_batches]
        sent_at = time.monotonic()
        tally = self._tally
        try:
            replies = await self._connections.pipeline(
                first.anchor, commands, self._wait_ms, first.mark if again else ""
            )
        except (*CALL_ERRORS, AgentRaftError) as error:
            return error
        finally:
            tally.round_trips += 1
            tally.items += 0 if again else sum(slot_batch.size for slot_batch in slot_batches)
            tally.sent_bytes += sum(map(len, commands))
            tally.server_s += time.monotonic() - sent_at
        temporary = None
        for slot_batch, reply in zip(slot_batches, replies, strict=True):
            slot_batch.answered = (
                not isinstance(reply, Exception) or repair_for(reply) is Repair.NONE
            )
            if not isinstance(reply, Exception):
                slot_batch.settle(reply)
            elif slot_batch.answered:
                slot_batch.fail(self._policy.final_error(reply, 0.0))
            else:
                temporary = reply
        return temporary

    async def _send_moves(self) -> None:
        async with self._moving:
            moves = self._moves
            self._moves = []
            # A restarted server has no scripts cached.
            if moves and await self._move(moves) is Repair.LOAD_SCRIPTS:
                await self._move(moves)

    async def _move(self, moves: Sequence[str]) -> Repair:
        """Apply index updates, and return the recovery action taken if that failed.

        A failure is not raised, because `open_runs` later corrects stale entries of the run index.
        """
        try:
            await self._index(moves)
        except (*CALL_ERRORS, AgentRaftError) as error:
            repair = repair_for(error)
            await self._connections.repair(repair, (TRANSITION, INDEX))
            return repair
        return Repair.NONE

    async def _index(self, moves: Sequence[str], wait_ms: int = 0) -> None:
        grace = INDEX_GRACE_S * 1_000_000
        keys = (self._keys.format, *self._keys.index)
        command = pack("EVALSHA", sha1(INDEX), len(keys), *keys, grace, *moves)
        reply = await self._connections.exchange(
            self._keys.open, command, wait_ms, self._keys.barrier("runs")
        )
        if isinstance(reply, Exception):
            raise reply
