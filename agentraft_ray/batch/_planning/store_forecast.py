"""The forecast of the memory that the remaining rows of a batch need in the store.

The sizes were measured as the growth of Valkey's `used_memory`, with one prompt for each row.

The forecast has these limits:

- The estimate measures up to 16 finished rows, without their child runs. Without finished rows, it
  assumes short outputs and two copies of each input.
- A first `run` has no estimate for an iterator, a stream, a Ray Dataset, or compressed or remote
  text files. `plan()` and `--dry-run` always have one.
- The warning requires permission to run `INFO`. A container's memory limit is detected only if
  `maxmemory` is set.
"""

import contextlib
import heapq
from collections.abc import Sequence
from statistics import fmean
from typing import NamedTuple

from msgspec import msgpack

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.sealing import is_sealable_batch
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray.batch._planning.row_costs import task_size
from agentraft_ray.batch._reading.dropped_columns import read_stored_tasks
from agentraft_ray.batch._reading.input import Inputs
from agentraft_ray.checkpoint._encryption import NoCipher
from agentraft_ray.checkpoint._pages import PAGE_ROWS
from agentraft_ray.checkpoint._run_store import RunMeta, StoreMemory
from agentraft_ray.errors import LogCorrupted, StoreError

LARGE_BYTES = 100_000_000
"""The size from which a plan mentions memory that the store has."""

_MEASURED_ROWS = 16  # Each may be in another file of the archive.
_INPUT_COPIES = 2  # A log has the input in its task, and in the request to the model.
_STEP_BYTES = 2_200  # The other records of a step.
_ENTRY_BYTES = 400  # An entry with a short output.
_ALLOCATION = 1.15  # The server rounds the size of each value up.
_RUN_BYTES = 1_400  # The keys, metadata and index entries of a run and its row.
_ARCHIVED_BYTES = 600  # The part of those that stays if the run is archived on its own.
_SEALED_BYTES = 30
_SEALED_ENCRYPTED_BYTES = 85
_LEDGER_BYTES = 800  # The table of a row that has run again. It stays on the server.
_INDEX_BYTES = 5_000_000  # The fixed part of the index of sealed rows.
_UNMOVED_ROWS = 2 * PAGE_ROWS  # The finished rows that are on their way to the archive.


class StoreForecast(NamedTuple):
    """See `store_bytes` and `store_warning` of `BatchPlan`."""

    size_bytes: int | None = None
    warning: str = ""


class _Row(NamedTuple):
    """The mean sizes of the parts of a finished row, in bytes."""

    task: float
    log: float
    entry: float

    def with_task(self, size: float) -> _Row:
        log = max(size, self.log + _INPUT_COPIES * (size - self.task))
        return _Row(size, log, self.entry)

    @property
    def whole(self) -> float:
        """The row's memory while its log is on the server."""
        return _ALLOCATION * (self.log + self.entry) + _RUN_BYTES


class StoreForecaster:
    """The maker of one forecast. Call `note` with the rows of the batch, and then `forecast`."""

    def __init__(self, logs: RunLogs, table: BatchTable, head: Head, version: str) -> None:
        self._logs = logs
        self._table = table
        self._head = head
        self._version = version
        self._chosen: list[Entry] = []

    def note(self, entries: Sequence[Entry]) -> None:
        """Keep a random sample of the finished rows, and prefer those of the current version."""
        finished = [entry for entry in entries if entry.status == "succeeded" or entry.is_in_review]
        self._chosen = heapq.nsmallest(
            _MEASURED_ROWS,
            self._chosen + [entry for entry in finished if not entry.is_erased],
            key=lambda entry: (entry.version != self._version, entry.key),
        )

    async def forecast(self, new: Inputs, again: int, steps: int) -> StoreForecast:
        """Return the forecast for the rows that have not run, and `again` rows that run again.

        Args:
            new: The number of the rows that have not run, and the sum of their `task_size`.
            again: The number of rows that receive a further run.
            steps: The number of steps in the pipeline.
        """
        rows = new.rows + again
        memory = await self._logs.store.memory() if rows else None
        if memory is None:
            return StoreForecast()
        # A nightly run that adds a few rows should not wait for the archive.
        measured = await self._measure_rows() if rows > _MEASURED_ROWS else None
        row = measured or _Row(0, steps * _STEP_BYTES, _ENTRY_BYTES)
        row = row.with_task((new.size + again * row.task) / rows)
        is_sealed = await self._is_sealed(new.rows)
        whole = self._whole_rows(rows) if memory.has_archive else rows
        moved = self._sealed_bytes() if is_sealed else row.entry + _ARCHIVED_BYTES
        total = whole * row.whole + (rows - whole) * moved + is_sealed * _INDEX_BYTES
        total += again * _LEDGER_BYTES
        return StoreForecast(round(total), _warning(memory, rows, total, rows * row.entry))

    async def _measure_rows(self) -> _Row | None:
        """Return the mean of the chosen rows, or None if none has a readable log."""
        entries = sorted(self._chosen, key=lambda entry: entry.position)
        if not entries:
            return None
        try:
            metas = await self._logs.store.metas([*map(self._table.run_id, entries)])
            tasks = await read_stored_tasks(self._logs, self._table, entries)
        except StoreError, LogCorrupted:
            return None  # An unavailable archive must not keep new rows from starting.
        rows = [
            _Row(task_size(tasks[entry.position]), meta.size_bytes, len(msgpack.encode(entry)))
            for entry, meta in zip(entries, metas, strict=True)
            if isinstance(meta, RunMeta) and entry.position in tasks
        ]
        return _Row(*map(fmean, zip(*rows, strict=True))) if rows else None

    async def _is_sealed(self, new_rows: int) -> bool:
        pages = self._logs.store.pages
        if pages is None or not is_sealable_batch(self._table.name, self._head, new_rows):
            return False
        with contextlib.suppress(StoreError):
            return await pages.can_seal(self._table.name)
        return True  # The rows are sealed once the archive is available again.

    def _sealed_bytes(self) -> int:
        is_encrypted = not isinstance(self._logs.cipher, NoCipher)
        return _SEALED_ENCRYPTED_BYTES if is_encrypted else _SEALED_BYTES

    def _whole_rows(self, rows: int) -> float:
        """Return the number of rows whose logs are on the server although there is an archive."""
        counts = self._head.counts
        share = counts["waiting"] / max(1, counts["waiting"] + counts["succeeded"])
        return min(rows, _UNMOVED_ROWS + share * rows)


def _warning(memory: StoreMemory, rows: int, total: float, table: float) -> str:
    """Return the warning for rows that need `total` bytes, of which `table` are their entries."""
    sentences = []
    if memory.servers:
        # A cluster spreads the runs over its primaries, but one of them has the whole table.
        shared = max(0.0, total - table) / len(memory.servers)
        needed = min(total, table) + shared
        free = max(0, min(server.limit_bytes - server.used_bytes for server in memory.servers))
        if needed > free:
            place = " on one primary" if memory.is_cluster else ""
            sentences.append(
                f"The {rows:,} rows that have yet to run need about {size_text(needed)} of the "
                f"store's memory{place}, but only {size_text(free)} are free. The batch waits "
                f"when the store is full. {_remedy(memory)}"
            )
    if memory.is_cluster and (sentences or total >= LARGE_BYTES):
        sentences.append(
            "A Redis Cluster does not seal finished rows, so each keeps about 1 KB and its output "
            "in memory even with archive=. A single server keeps less than 100 bytes."
        )
    return " ".join(sentences)


def _remedy(memory: StoreMemory) -> str:
    if memory.has_archive:
        return "This is despite archive=, so give the server more memory, or split the input."
    return (
        "Set archive= (AGENTRAFT_ARCHIVE) to a directory or an s3:// URL, so that finished rows "
        "leave the memory, or give the server more memory."
    )


def size_text(size_bytes: float) -> str:
    """Return a size in decimal units.

    >>> [size_text(size) for size in (0, 2_340_000, 63e9, 4.45e12)]
    ['0.0 MB', '2.3 MB', '63.0 GB', '4,450.0 GB']
    """
    megabytes = size_bytes / 1e6
    return f"{megabytes:,.1f} MB" if megabytes < 1e3 else f"{megabytes / 1e3:,.1f} GB"
