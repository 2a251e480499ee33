"""The rows that a plan cannot read, because their pages are missing from the archive."""

import itertools
from collections.abc import AsyncIterator, Iterator

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray.errors import ArchiveFileMissing


class UnreadableRows:
    """A scan of the first `size` rows of a batch that continues after a missing page."""

    def __init__(self, table: BatchTable, size: int) -> None:
        self._table = table
        self._size = size
        self._gaps: list[range] = []
        self._error: ArchiveFileMissing | None = None

    @property
    def count(self) -> int:
        """The number of rows that `scan` has skipped."""
        return sum(map(len, self._gaps))

    def positions(self) -> Iterator[int]:
        """Yield the positions of the rows that `scan` has skipped, in order."""
        return itertools.chain.from_iterable(self._gaps)

    async def scan(self) -> AsyncIterator[list[Entry]]:
        """Yield all readable rows in order and in chunks."""
        expected = 0
        async for entries in self._table.scan(skips_missing=True):
            for entry in entries:
                self._note_gap(expected, entry.position)
                expected = entry.position + 1
            yield entries
        self._note_gap(expected, self._size)

    def _note_gap(self, start: int, stop: int) -> None:
        if gap := range(start, min(stop, self._size)):
            self._gaps.append(gap)

    def check(self) -> None:
        """Raise ArchiveFileMissing if `require` was called."""
        if self._error is not None:
            raise self._error

    async def record_error_if_unreadable(self, position: int) -> None:
        """Note that the command is incomplete without a row that `scan` has skipped."""
        if self._error is None:
            try:
                await self._table.entries([position])
            except ArchiveFileMissing as error:
                self._error = error
