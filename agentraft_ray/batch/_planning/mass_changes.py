"""The detection of an input that would pay for most finished rows again.

Failed rows do not count, because correcting them is the usual repair. Columns that no prompt names
cannot be ignored, because code, checks and judges may read any input.
"""

import asyncio
import datetime as dt
import logging
import re
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterable, Sequence

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.settings import BatchSettings
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.data.values import TaskRecord
from agentraft_ray._util.display import format_count
from agentraft_ray._values.codec import decode_output
from agentraft_ray.batch._planning.plan import Risk, describe_dropped_columns, reject
from agentraft_ray.batch._reading.dropped_columns import (
    DroppedColumns,
    differing_columns,
    encode_cells,
    read_stored_tasks,
)
from agentraft_ray.batch._reading.input import InputRow, is_content_id

_log = logging.getLogger("agentraft_ray")

_HANDFUL = 10  # This many rows never stop a batch.
_SAMPLE_ROWS = 256
_MAX_LISTED_COLUMNS = 10
_TIME = re.compile(r"\d{4}-\d\d-\d\d([T ][\d:.,+ -]+(Z|UTC)?)?")


def _is_finished(entry: Entry) -> bool:
    """Return True if a row has a result or is waiting for review."""
    return entry.result is not None or entry.is_in_review


def _is_most(count: int, total: int) -> bool:
    return count > _HANDFUL and 2 * count > total


def _is_time(value: object) -> bool:
    return isinstance(value, dt.date) or (isinstance(value, str) and bool(_TIME.fullmatch(value)))


async def sample_evenly(table: BatchTable, size: int) -> list[Entry]:
    """Return a sample of evenly spaced rows among the first `size` rows."""
    count = min(size, _SAMPLE_ROWS)
    return await table.read_available([number * size // count for number in range(count)])


class _Sample:
    """A sample of finished rows to compare with the new rows.

    A row has returned if a new row equals it in all identifying columns. Those are the columns that
    hold no times, and have more than a handful of distinct values.
    """

    def __init__(self, tasks: Iterable[TaskRecord], rows_per_task: float) -> None:
        self._rows_per_task = rows_per_task
        self._values = defaultdict[str, set[int]](set)
        self._recurring = defaultdict[str, set[int]](set)
        rows = []
        times = set[str]()
        for task in tasks:
            rows.append(cells := self._hashes(task))
            times.update(
                str(name) for name, value in decode_output(task.inputs).items() if _is_time(value)
            )
            for name, cell in cells.items():
                self._values[name].add(cell)
        self._identifying = [
            name
            for name, cells in self._values.items()
            if len(cells) > _HANDFUL and name not in times
        ]
        self._unseen = Counter(map(self._identity, rows))
        self._returns: list[int] = []
        self.total = round(len(rows) * rows_per_task)

    @staticmethod
    def _hashes(task: TaskRecord) -> dict[str, int]:
        return {name: hash(cell) for name, cell in encode_cells(task).items()}

    def _identity(self, cells: dict[str, int]) -> tuple[int | None, ...]:
        return tuple(map(cells.get, self._identifying))

    def add_new(self, rows: Iterable[InputRow]) -> None:
        """Compare new rows with the sample."""
        for row in rows:
            if row.task is None:
                continue
            cells = self._hashes(row.task)
            for name, cell in cells.items():
                self._recurring[name] |= self._values[name] & {cell}
            if is_content_id(row.id) and (count := self._unseen.pop(self._identity(cells), 0)):
                self._returns.append(count)

    @property
    def returned(self) -> int:
        """The estimated number of the batch's finished rows that have returned as new rows."""
        if len(self._returns) <= _HANDFUL:
            return 0
        return round(sum(self._returns) * self._rows_per_task)

    def differing_columns(self) -> list[str]:
        """Return the columns that are new, or whose values mostly do not recur in the new rows."""
        return [
            name
            for name, cells in self._values.items()
            if self.total and 2 * len(self._recurring[name]) <= len(cells)
        ]


class ChangeCounter:
    """The count of the finished rows that an input changes, or replaces by new rows.

    Args:
        known: The number of rows that the batch had before this input.
    """

    def __init__(
        self, logs: RunLogs, table: BatchTable, settings: BatchSettings, known: int
    ) -> None:
        self._logs = logs
        self._table = table
        self._known = known
        self._has_id_column = settings.id_column is not None
        self._finished = self._changed = self._missing = self._new = 0
        self._examples: list[tuple[Entry, TaskRecord]] = []
        self._sample: _Sample | None = None

    def add(self, entry: Entry, row: InputRow | None) -> None:
        """Count a row of the batch, given its new input or None."""
        if not _is_finished(entry) or (entry.is_gone and row is None):
            return
        self._finished += 1
        if row is None:
            self._missing += 1
            return
        # An earlier command has accepted the correction.
        is_known = row.content in (entry.content, (entry.correction or entry).content)
        if not is_known and row.narrowing is None:
            self._changed += 1
            if row.task is not None and len(self._examples) < _SAMPLE_ROWS:
                self._examples.append((entry, row.task))

    async def find_plan_stops(
        self, added: int, new_rows: AsyncIterator[list[InputRow]], *, is_partial: bool
    ) -> dict[Risk, str]:
        """Return the reason, if any, to stop a plan whose rows have all been counted."""
        replaced = 0 if is_partial and self._has_id_column else min(added, self._missing)
        if replaced and _is_most(self._changed + replaced, self._finished):
            sample = await self._read_sample()
            async for rows in new_rows:
                sample.add_new(rows)
            if is_partial:  # The rows of a daily partition are new, and replace no row.
                replaced = min(replaced, sample.returned)
        return await self._find_stops(replaced, self._finished)

    async def find_block_stops(self, new_rows: Sequence[InputRow]) -> dict[Risk, str]:
        """Return the reason, if any, to stop after the blocks that have been counted so far."""
        replaced = 0
        if not self._has_id_column:
            self._new += sum(is_content_id(row.id) for row in new_rows)
        if self._new > _HANDFUL:
            sample = await self._read_sample()
            sample.add_new(new_rows)
            if _is_most(sample.returned, min(self._new, sample.total)):
                replaced = min(sample.returned, self._new)
        return await self._find_stops(replaced, self._finished + replaced)

    async def _read_sample(self) -> _Sample:
        if self._sample is None:
            entries = await sample_evenly(self._table, self._known)
            finished = [entry for entry in entries if _is_finished(entry) and not entry.is_gone]
            tasks = await read_stored_tasks(self._logs, self._table, finished)
            self._sample = _Sample(tasks.values(), self._known / max(1, len(entries)))
        return self._sample

    async def _find_differing_columns(self) -> list[str]:
        """Return the columns that differ in the changed rows, the most frequent first."""
        tasks = await read_stored_tasks(
            self._logs, self._table, [entry for entry, _ in self._examples]
        )
        counts = Counter[str]()
        for entry, new in self._examples:
            if old := tasks.get(entry.position):
                goal = {"goal"} if old.goal != new.goal else set()
                counts.update(sorted(differing_columns(entry, old, new) | goal))
        return [f"{name!r:.100} ({count / len(tasks):.0%})" for name, count in counts.most_common()]

    async def _find_stops(self, replaced: int, finished: int) -> dict[Risk, str]:
        count = self._changed + replaced
        if not _is_most(count, finished):
            return {}
        if replaced > self._changed:
            names = [f"{name!r:.100}" for name in (await self._read_sample()).differing_columns()]
        else:
            names = await self._find_differing_columns()
        event = "have changed or are replaced by new rows" if replaced else "have changed"
        text = (
            f"{count:,} of {format_count(finished, 'finished row')} {event}, and would be paid for "
            "again. "
        )
        if names:
            text += f"These columns differ: {', '.join(names[:_MAX_LISTED_COLUMNS])}. "
        if self._has_id_column:
            text += "Select the columns that the steps need with columns= (--column)"
        else:
            text += "Restore the input, start a new batch with id_column= and columns="
        return {"changed_input": text}


class BlockComparison:
    """The comparison of one job's blocks with the first `known` rows, in place of a plan."""

    def __init__(
        self, logs: RunLogs, table: BatchTable, settings: BatchSettings, known: int, job: str
    ) -> None:
        self._table = table
        self._known = known
        self._job = job
        self._dropped = DroppedColumns(logs, table, settings)
        self._changes = ChangeCounter(logs, table, settings, known)
        self._reported: set[str] = set()
        self._lock = asyncio.Lock()

    async def check_chunks(
        self, chunks: AsyncIterator[list[InputRow]], allow: frozenset[Risk]
    ) -> AsyncIterator[list[InputRow]]:
        """Yield the chunks of a block with each row's `Narrowing`, or raise PlanRejected."""
        async for rows in chunks:
            by_key = {row.key: row for row in rows}
            positions = await self._table.find_positions([*by_key])
            entries = await self._table.entries(
                [at for at in positions.values() if at < self._known]
            )
            narrowed = await self._dropped.find_narrowed(
                [(entry, by_key[entry.key]) for entry in entries]
            )
            by_key |= {row.key: row for row in narrowed.values()}
            if "changed_input" not in allow:
                async with self._lock:
                    for entry in entries:
                        if not self._is_duplicate(entry, by_key[entry.key]):
                            self._changes.add(entry, by_key[entry.key])
                    new_rows = [row for row in rows if row.key not in positions]
                    reject(self._table.name, await self._changes.find_block_stops(new_rows))
            self._report(narrowed.values())
            yield [*by_key.values()]

    def _is_duplicate(self, entry: Entry, row: InputRow) -> bool:
        is_claimed = entry.claim is not None and entry.claim[0] == self._job
        return is_claimed or row.content in entry.duplicates

    def _report(self, rows: Iterable[InputRow]) -> None:
        names = {name for row in rows if row.narrowing for name in row.narrowing.columns}
        if not names <= self._reported:
            self._reported |= names
            _log.warning("Batch %s: %s", self._table.name, describe_dropped_columns(sorted(names)))
