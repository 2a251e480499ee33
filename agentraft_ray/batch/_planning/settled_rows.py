"""Finds the input rows that a plan can compare without their tasks."""

from collections.abc import Awaitable, Callable, Sequence

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.table import CHUNK_ROWS, BatchTable
from agentraft_ray.batch._planning.plan_file import PlanFile, Settled
from agentraft_ray.batch._reading.input import InputRow
from agentraft_ray.batch._rows.revisions import may_store_same_task
from agentraft_ray.checkpoint._pages import PAGE_ROWS


class SettledRows:
    """An index of the rows of a batch that need no task while their content stays the same.

    An input may have any order, and a sealed page is one file. The index therefore reads a page
    once, when it first needs one of its rows. A row that changes afterwards is held like an invalid
    row until the next plan.

    Args:
        size: The number of rows in the batch.
        restarting: Returns the positions of the rows that may run again without their logs.
    """

    def __init__(
        self,
        table: BatchTable,
        size: int,
        file: PlanFile,
        restarting: Callable[[Sequence[Entry]], Awaitable[set[int]]],
    ) -> None:
        self._table = table
        self._size = size
        self._file = file
        self._restarting = restarting
        self._pages: set[int] = set()

    async def find(self, row: InputRow, position: int) -> Settled | None:
        """Return the stored state of an unchanged row, or None if the plan may need its task."""
        if row.task is not None and row.task.locations:
            return None
        if position // PAGE_ROWS not in self._pages:
            await self._read_page(position // PAGE_ROWS)
        settled = self._file.find_settled(position)
        return settled if settled is not None and settled.content == row.content else None

    async def _read_page(self, page: int) -> None:
        positions = range(self._size)[page * PAGE_ROWS : (page + 1) * PAGE_ROWS]
        for start in range(0, len(positions), CHUNK_ROWS):
            entries = await self._table.read_available(positions[start : start + CHUNK_ROWS])
            restarting = await self._restarting(entries)
            self._file.add_settled(
                Settled(entry.position, entry.content, entry.log_index > 0)
                for entry in entries
                if entry.position not in restarting and not may_store_same_task(entry)
            )
        self._pages.add(page)
