"""The leases by which the drivers of a batch divide its rows, one block at a time.

A leased row names its driver, and the lease lasts as long as that driver's lease in the store. A
driver that runs out of work or pauses therefore returns all its rows at once. The start of a row is
conditional on the row's revision, which fences a driver that has lost the row.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from agentraft_ray._protocol.records import TaskRecord
from agentraft_ray.batch._table import BatchTable, Entry, Head
from agentraft_ray.checkpoint.base import RunStore

__all__ = ["BlockLeases", "Candidate"]


class Candidate(NamedTuple):
    """A row that a driver can run, with its task unless only the log has it."""

    entry: Entry
    task: TaskRecord | None = None


class BlockLeases:
    """The leases of one driver.

    The store does not have the input of an unstarted row. A driver therefore keeps the rows that it
    has left to others until they end, which is at most their current blocks and running rows.
    """

    def __init__(self, store: RunStore, table: BatchTable, driver: str) -> None:
        self.driver = driver
        self._store, self._table = store, table
        self._left: dict[int, Candidate] = {}

    @property
    def has_left_rows(self) -> bool:
        """True if rows were left to other drivers since the last `reclaim`."""
        return bool(self._left)

    def leave(self, row: Candidate) -> None:
        """Leave a row to the driver that has leased it."""
        if row.task is not None or row.entry.position not in self._left:
            self._left[row.entry.position] = row

    async def take(self, block: Sequence[Candidate]) -> list[Candidate]:
        """Lease and return the free rows of a block, and the rows of drivers that have ended."""
        rows = {row.entry.position: row for row in await self.reclaim()}
        rows |= {r.entry.position: r for r in block if r.task or r.entry.position not in rows}
        others = {row.entry.driver for row in rows.values()} - {"", self.driver}
        free = {"", *[other for other in others if not await self._store.lease_alive(other)]}
        changes = [
            (position, partial(self._leased, free))
            for position, (entry, _) in rows.items()
            if entry.driver in free and entry.status != "waiting"
        ]
        for entry in await self._table.update_many(changes):
            rows[entry.position] = _updated(rows[entry.position], entry)
        own = []
        for row in filter(_is_runnable, rows.values()):
            if row.entry.driver in ("", self.driver):
                own.append(row)
            else:
                self.leave(row)
        return own

    def _leased(self, free: set[str], _: Head, entry: Entry) -> Entry | None:
        is_free = entry.driver in free and entry.status in ("pending", "running")
        return replace(entry, driver=self.driver) if is_free else None

    async def reclaim(self) -> list[Candidate]:
        """Remove and return the rows that were left to others and are still pending or running."""
        left, self._left = self._left, {}
        entries = await self._table.entries(list(left)) if left else []
        rows = (_updated(left[entry.position], entry) for entry in entries)
        return [r for r in rows if r.entry.status in ("pending", "running") and _is_runnable(r)]

    async def unstarted(self) -> list[Candidate]:
        """Return the pending rows of other drivers for an idle driver, from the far end."""
        rows = await self.reclaim()
        for row in rows:
            if row.entry.status != "pending":
                self.leave(row)
        return [row for row in reversed(rows) if row.entry.status == "pending"]


def _updated(row: Candidate, entry: Entry) -> Candidate:
    # A row with other content may have taken this row's id.
    return Candidate(entry, row.task if entry.content == row.entry.content else None)


def _is_runnable(row: Candidate) -> bool:
    return row.task is not None or row.entry.has_run
