"""The interface of a store that moves the finished rows of batches to its archive.

A page has the rows at 1,024 consecutive positions. Sealing it moves some of their entries and runs
to one file. All methods of the `RunStore` behave as before, so only the code that seals pages or
deletes them uses this interface.

The server keeps a small index from each key to its page. Admission reads it, so that a stalled
driver cannot run a sealed row again. A Redis Cluster seals nothing, because that index would be in
another slot. Neither do batches below one page, so that short programs do not import pyarrow.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple, Protocol, Self

PAGE_ROWS = 1_024
PAGE_SWEEP = "page:"  # The prefix of a page's name in the schedule of sweeps.


class PageId(NamedTuple):
    """The identity of a page. `series` distinguishes the batches that have had the same name."""

    batch: str
    series: int
    number: int

    def __str__(self) -> str:
        return f"{self.batch}:{self.series}:{self.number}"

    @classmethod
    def parse(cls, text: str) -> PageId:
        """Return the id with this text form."""
        batch, series, number = text.split(":")
        return cls(batch, int(series), int(number))


class ErasedEntry(bytes):
    """The empty value of a row that was erased from its page, but not from this store.

    Such a store was restored from a backup that is older than the erasure.
    """

    key: str

    def __new__(cls, key: str) -> Self:
        entry = super().__new__(cls)
        entry.key = key
        return entry


class OpenRows(NamedTuple):
    """The rows of a page whose entries are on the server, as of one moment.

    Attributes:
        state: An opaque value that changes whenever a row enters or leaves the page's file.
        retention: The encoded `Retention` of the batch.
        entries: The stored entries by position.
    """

    page: PageId
    state: bytes
    retention: bytes
    entries: dict[int, bytes]


class SealTotals(NamedTuple):
    """The runs that seals have moved, and the number and size of the files that they wrote."""

    runs: int = 0
    files: int = 0
    file_bytes: int = 0


class PageStore(Protocol):
    """The sealed pages of one store. Methods raise `StoreError` if the server or archive fails."""

    @property
    def written(self) -> SealTotals:
        """The totals of all seals by this object."""

    async def can_seal(self, batch: str) -> bool:
        """Return True if this process has an archive to which it may write a batch's pages."""

    async def enable(self, batch: str) -> None:
        """Make the archiver leave the runs of a batch's succeeded rows to their pages."""

    async def open_rows(self, batch: str, number: int) -> OpenRows | None:
        """Return the rows of a page that are not sealed, or None before `enable`."""

    async def seal(self, rows: OpenRows, keys: Mapping[int, str]) -> bool:
        """Move rows and their finished runs to the page's file, unless any of them has changed.

        Args:
            rows: The result of `open_rows`.
            keys: The key of each row to move, by position.

        Returns:
            True if all these rows were moved. Otherwise, read the open rows and seal them again.
        """

    async def is_nearly_full(self) -> bool:
        """Return True if the server has too little memory for further finished rows."""

    async def measure_superseded(self, batch: str, numbers: Collection[int]) -> int:
        """Return the bytes that stay for backups if these pages of a batch are sealed again."""

    async def has_unknown_runs(self, batch: str) -> bool:
        """Return True if the archive has runs of a batch in a file that another store wrote."""

    async def containing(self, run_ids: Sequence[str]) -> dict[str, PageId]:
        """Return the page of each sealed run."""

    async def has_batch(self, page: PageId) -> bool:
        """Return True if the batch of a page still exists."""

    async def run_ids(self, page: PageId) -> list[str]:
        """Return the ids of the runs that are sealed in a page."""

    async def delete_logs(self, page: PageId) -> bool:
        """Delete the logs and entries of a page whose batch is gone, but keep its ids reserved.

        Returns:
            False if they remain in a file that only another process may change, or the page
            has just changed.
        """

    async def delete(self, page: PageId) -> bool:
        """Delete a page whose batch is gone and release its ids, or return False if it changed."""
