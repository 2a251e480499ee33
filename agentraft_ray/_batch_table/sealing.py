"""The choice of the rows that leave the store's memory, and of the time.

Writers wait while too many rows are unsealed, which bounds the memory of every command that changes
many rows.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Protocol

import msgspec

from agentraft_ray._batch_table.statuses import RowStatus
from agentraft_ray._core.log.batch_fields import BatchFields
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._util.identity import is_experiment
from agentraft_ray._util.in_evaluation import JOBS_PIPELINE
from agentraft_ray._util.throttled_log import ThrottledWarning
from agentraft_ray.checkpoint._pages import PAGE_ROWS
from agentraft_ray.errors import ArchiveFileMissing, BatchNotFound, StoreError

MIN_BATCH_ROWS = PAGE_ROWS
"""The size from which a batch is sealed. A smaller one uses little memory, and needs no pyarrow."""

_MAX_BACKLOG_ROWS = 2 * PAGE_ROWS  # Writers wait for the seals beyond this many rows.
_BUSY_PAGE_ROWS = PAGE_ROWS // 2  # This many rows do not wait for a running row of their page.
_MEMORY_CHECK_ROWS = 64  # The rows between checks of the server's memory, while seals fail.
_MAX_ROUNDS = 32  # The seals of one page at one time. Each may conflict, or take part of the rows.
_MIN_BACKOFF_S = 1.0
_MAX_BACKOFF_S = 30.0
_POLL_S = 0.2
_HEAD_AGE_S = 1.0
_UNSEALED = "Batch %s: Finished rows stay in the store. %s"

SealPage = Callable[[str, int], Awaitable[bool]]
"""A function of a batch's name and a page's number, with the result of `seal_page`."""


class _Redo(Protocol):
    @property
    def status(self) -> RowStatus: ...


class _Entry(Protocol):
    @property
    def position(self) -> int: ...
    @property
    def status(self) -> RowStatus: ...
    @property
    def redo(self) -> _Redo | None: ...


class _Head(Protocol):
    salt: bytes
    pipeline: str
    size: int
    expected: int | None


class _Table(Protocol):
    name: str

    async def head(self, max_age_s: float = 0.0) -> _Head: ...
    async def page_statuses(self, numbers: Sequence[int]) -> dict[int, set[RowStatus]]: ...


class _StoredRedo(msgspec.Struct):
    status: RowStatus = "failed"


class _StoredEntry(msgspec.Struct):
    position: int
    key: str
    status: RowStatus = "pending"
    redo: _StoredRedo | None = None


_decode_entry = msgspec.msgpack.Decoder(_StoredEntry).decode


def _is_sealable(entry: _Entry) -> bool:
    """Return True if a row has succeeded, even if it is queued to run again."""
    if entry.status == "pending" and entry.redo is not None:
        return entry.redo.status == "succeeded"
    return entry.status == "succeeded"


def is_sealable_batch(name: str, head: _Head, new_rows: int = 0) -> bool:
    """Return True if a batch is large enough with `new_rows`, and is not deleted with its runs."""
    is_temporary = is_experiment(name) or head.pipeline.startswith(JOBS_PIPELINE)
    return not is_temporary and max(head.size + new_rows, head.expected or 0) >= MIN_BATCH_ROWS


async def seal_page(logs: RunLogs, batch: str, number: int) -> bool:
    """Seal the rows of a page that are on the server, or return False if they keep changing.

    Raises:
        StoreError: The server or the archive has failed. The rows stay on the server.
    """
    pages = logs.store.pages
    assert pages is not None
    fields = BatchFields(logs, batch)
    for _ in range(_MAX_ROUNDS):
        rows = await pages.open_rows(batch, number)
        if rows is None or not rows.entries:
            return True
        _, (salt, _), _ = await fields.read([])
        entries = {
            position: _decode_entry(fields.decrypt(salt, f"r{position}", data))
            for position, data in rows.entries.items()
        }
        keys = {position: entry.key for position, entry in entries.items() if _is_sealable(entry)}
        if not keys or await pages.seal(rows, keys):
            return True
    return False


class Sealer:
    """The pages in which one table object has written rows that can be sealed.

    A failure is only logged, because the rows then stay on the server.

    Attributes:
        seal_page: The function that seals one page. A driver may have it run in another process.
        shortage: The reason why writers have to wait, or "".
    """

    def __init__(self, logs: RunLogs, table: _Table) -> None:
        self.seal_page: SealPage = lambda batch, number: seal_page(logs, batch, number)
        self.shortage = ""
        self._pages = logs.store.pages
        self._table = table
        self._written = Counter[int]()  # The number of rows to seal in each page.
        self._changed = set[int]()  # The pages that may have become complete.
        self._backlog = 0  # The number of rows since a writer has last waited for the seals.
        self._enabled = b""  # The salt of the batch, once it is known to be sealed.
        self._lock = asyncio.Lock()
        self._failure: StoreError | None = None
        self._backoff_s = 0.0
        self._retry_at = 0.0
        self._warning = ThrottledWarning()

    def note(self, entries: Iterable[_Entry]) -> None:
        """Remember rows that were written."""
        if self._pages is not None:
            for entry in entries:
                number = entry.position // PAGE_ROWS
                count = _is_sealable(entry)
                self._changed.add(number)
                self._written[number] += count
                self._backlog += count

    def note_pages(self, positions: Iterable[int]) -> None:
        """Remember the pages of some rows, which another process may have left on the server."""
        if self._pages is not None:
            numbers = {position // PAGE_ROWS for position in positions}
            self._changed |= numbers
            self._written.update(dict.fromkeys(sorted(numbers), 0))

    async def seal(self, *, only_complete: bool = False) -> None:
        """Seal the remembered pages, after any seal in progress.

        A page with a running row is left for later, unless many of its rows were written. With
        `only_complete`, so is every page that has unfinished rows or room for more rows.
        """
        async with self._lock:
            await self._try_sealing(only_complete=only_complete)

    async def keep_up(self, should_wait: Callable[[], bool] = lambda: True) -> None:
        """Wait for the seals if they have fallen behind, or fail while the store is nearly full."""
        if self._is_behind():
            async with self._lock:
                while self._is_behind() and should_wait():
                    await self._catch_up()
                self.shortage = ""

    def _is_behind(self) -> bool:
        return self._backlog > (_MEMORY_CHECK_ROWS if self._failure else _MAX_BACKLOG_ROWS)

    async def _catch_up(self) -> None:
        assert self._pages is not None
        await self._try_sealing(only_complete=False)
        if self._failure is None or not await self._pages.is_nearly_full():
            self._backlog = 0
            return
        self._backlog = _MAX_BACKLOG_ROWS
        self.shortage = (
            "The store is nearly full, so no row starts until finished rows can move to the "
            f"archive. {self._failure}"
        )
        await asyncio.sleep(_POLL_S)

    async def _try_sealing(self, *, only_complete: bool) -> None:
        if not self._written or time.monotonic() < self._retry_at:
            return
        try:
            await self.seal_now(only_complete=only_complete)
        except StoreError as error:
            self._failure = error
            self._backoff_s = min(_MAX_BACKOFF_S, 2 * self._backoff_s or _MIN_BACKOFF_S)
            self._retry_at = time.monotonic() + self._backoff_s
            self._warning.log(_UNSEALED, self._table.name, error)
        else:
            self._failure = None
            self._backoff_s = 0.0

    async def seal_now(self, *, only_complete: bool = False) -> None:
        """Like `seal`, but without waiting, and raising the StoreError of a failure."""
        try:
            if not await self._is_enabled():
                self._backlog = 0
                return
            numbers = [it for it in self._written if it in self._changed or not only_complete]
            self._changed.clear()
            await self._seal_among(numbers, only_complete=only_complete)
        except BatchNotFound:
            self._written.clear()
        except StoreError:
            self._changed.update(self._written)
            raise

    async def _seal_among(self, numbers: Sequence[int], *, only_complete: bool) -> None:
        for number, page in (await self._table.page_statuses(numbers)).items():
            if only_complete and not page.isdisjoint(("pending", "running")):
                continue
            if "running" in page and self._written[number] < _BUSY_PAGE_ROWS:
                continue
            # A page that fails moves to the end, so that it does not block the others.
            rows = self._written.pop(number, 0)
            is_done = False
            try:
                is_done = await self.seal_page(self._table.name, number)
            except ArchiveFileMissing as error:  # The other pages can still be sealed.
                self._warning.log(_UNSEALED, self._table.name, error)
                is_done = True
            finally:
                if is_done:
                    self._backlog = max(0, self._backlog - rows)
                else:
                    self._written[number] += rows
                    self._changed.add(number)

    async def _is_enabled(self) -> bool:
        """Return True if this process seals the batch, and tell the store the first time."""
        if self._pages is None:
            return False
        head = await self._table.head(_HEAD_AGE_S)
        if not is_sealable_batch(self._table.name, head):
            return False
        if self._enabled == head.salt:
            return True
        if await self._pages.can_seal(self._table.name):
            await self._pages.enable(self._table.name)
            self._enabled = head.salt
            return True
        if self._backlog > _MAX_BACKLOG_ROWS and await self._pages.open_rows(self._table.name, 0):
            self._warning.log(
                "Batch %s: The rows that this process changes return to the store's memory, "
                "because it cannot write to the batch's archive. Set archive (AGENTRAFT_ARCHIVE).",
                self._table.name,
            )
        return False
