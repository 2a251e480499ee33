"""The rows that a program has read for a driver on a deployment.

A chunk stays in the store until the runs of its rows are recorded, so that another driver can take
over at any time.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator
from functools import partial

import msgspec
from msgspec import msgpack
from msgspec.structs import replace

from agentraft_ray.batch._handover_record import QUEUE_TABLE_PREFIX
from agentraft_ray.batch._input import InputRow
from agentraft_ray.batch._outcomes import FINISHED
from agentraft_ray.batch._table import BatchTable, Head
from agentraft_ray.checkpoint._log.run_log import RunLogs
from agentraft_ray.checkpoint._log.stored_value import StoredValue

__all__ = ["ABANDONED_S", "InputQueue"]

_log = logging.getLogger("agentraft_ray")

ABANDONED_S = 7 * 24 * 3600
"""The time after which the queue of a lost deployment expires."""

_MAX_BYTES = 256 * 1024 * 1024
_MAX_CHUNK_BYTES = 1024 * 1024
_POLL_S = 0.1


class _State(msgspec.Struct, frozen=True):
    """The chunks from `first` to `end`. `input_id` is "" for the selected rows of a retry."""

    input_id: str
    first: int = 0
    end: int = 0
    size_bytes: int = 0
    is_closed: bool = False


class InputQueue:
    """A queue of chunks from the program that holds the lease `writer` to the drivers."""

    def __init__(self, logs: RunLogs, writer: str) -> None:
        self._store, self._writer = logs.store, writer
        self._state = StoredValue(logs, QUEUE_TABLE_PREFIX + writer, "value", _State)
        self._change = partial(self._state.change, ttl_s=ABANDONED_S)
        # By chunk: its size, and the keys of the rows that may still need their input.
        self._taken: dict[int, tuple[int, list[str]]] = {}
        self._has_warned = False

    async def create(self, *, input_id: str) -> None:
        """Create an empty queue."""
        await self._change(lambda _: _State(input_id))

    async def delete(self) -> None:
        """Delete the rows. The writer and the driver then stop using the queue."""
        await self._state.delete()

    async def until_deleted(
        self, chunks: AsyncIterator[list[InputRow]]
    ) -> AsyncIterator[list[InputRow]]:
        """Yield the chunks until the queue is deleted, for example by a newer input."""
        async for rows in chunks:
            if await self._state.read() is None:
                return
            yield rows

    async def fill(self, chunks: AsyncIterator[list[InputRow]]) -> None:
        """Store all rows and close the queue, unless it is deleted first."""
        async for rows in chunks:
            if not await self._append(rows):
                return
        await self._change(lambda state: state and replace(state, is_closed=True))

    async def _append(self, rows: list[InputRow]) -> bool:
        data = msgpack.encode(rows)
        if len(data) > _MAX_CHUNK_BYTES and (half := len(rows) // 2):
            return await self._append(rows[:half]) and await self._append(rows[half:])
        while (state := await self._state.read()) and _is_full(state):
            if not self._has_warned:
                self._has_warned = True
                _log.warning(
                    "The input is too large to store at once. Keep this program running, because "
                    "it reads the rest as rows end."
                )
            await asyncio.sleep(_POLL_S)
        if state is None:
            return False

        def add(now: _State | None) -> _State | None:
            # A write whose reply was lost may be repeated.
            if now is None or now.end > state.end:
                return now
            return replace(now, end=now.end + 1, size_bytes=now.size_bytes + len(data))

        return await self._change(add, {str(state.end): data}) is not None

    async def chunks(
        self, table: BatchTable, lease_ttl_s: float, *, trims: bool
    ) -> AsyncIterator[list[InputRow]]:
        """Yield the chunks, and mark the input as read only if the writer has reached its end."""
        number, seen_at = 0, time.monotonic()
        while state := await self._state.read():
            number = max(number, state.first)
            if number < state.end:
                if data := await self._state.attachment(str(number)):
                    yield (rows := msgpack.decode(data, type=list[InputRow]))
                    if trims:
                        self._taken[number] = len(data), [row.key for row in rows]
                number, seen_at = number + 1, time.monotonic()
            elif state.is_closed:
                await table.change_head(partial(self._mark_read, state.input_id))
                return
            elif (await table.head()).pause:  # Its unstarted rows may keep the queue full.
                return
            else:
                if await self._store.lease_alive(self._writer):
                    seen_at = time.monotonic()
                elif time.monotonic() - seen_at > lease_ttl_s / 2:  # It may renew after an outage.
                    return
                await asyncio.sleep(_POLL_S)

    def _mark_read(self, input_id: str, head: Head) -> None:
        if input_id and self._writer not in head.replaced_queues:
            head.mark_read(input_id)

    async def trim(self, table: BatchTable) -> None:
        """Remove the chunks that no later driver needs."""
        freed: dict[str, int] = {}
        # The last chunk stays, because `check_ids` expects a known row first.
        for number, (size, keys) in list(self._taken.items())[:-1]:
            entries = await table.entries(list((await table.positions_of(keys)).values()))
            done = {row.key for row in entries if row.log_index or row.status in FINISHED}
            keys[:] = [key for key in keys if key not in done]
            if not keys:
                freed[str(number)] = size
                del self._taken[number]
        if freed:
            first, size = min(self._taken), sum(freed.values())
            await self._change(
                lambda now: now and replace(now, first=first, size_bytes=now.size_bytes - size),
                dict.fromkeys(freed, b""),
            )


def _is_full(state: _State) -> bool:
    return state.size_bytes >= _MAX_BYTES and state.end - state.first > 1
