"""The planner of `run`, `retry` and `fork`, which classifies all rows before it changes any.

Each row is changed on its own, so an interrupted plan is completed by planning again.
"""

import asyncio
import contextlib
import itertools
import re
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from agentraft_ray._batch_table.entry import Entry, Redo
from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.settings import BatchSettings
from agentraft_ray._batch_table.table import BatchTable, Change
from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.log.child_decisions import decisions_of_children
from agentraft_ray._core.log.inherited_decisions import lineage_decisions
from agentraft_ray._core.log.lineage import note_leaving, require_task
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.state.impact import BY_HUMAN
from agentraft_ray._util.blocking import user_threads
from agentraft_ray._util.display import format_count
from agentraft_ray._util.version_ids import covers
from agentraft_ray._values.codec import decode_output
from agentraft_ray.batch._display import counting
from agentraft_ray.batch._jobs.steps import describe_jobs
from agentraft_ray.batch._planning.changed_ids import has_changed_ids
from agentraft_ray.batch._planning.forecast import CostForecast, Forecaster
from agentraft_ray.batch._planning.mass_changes import ChangeCounter, sample_evenly
from agentraft_ray.batch._planning.plan import BatchPlan, Risk, reject
from agentraft_ray.batch._planning.plan_file import PlanFile, RowEdit
from agentraft_ray.batch._planning.renames import rename_rows
from agentraft_ray.batch._planning.row_checksum import RowChecksum
from agentraft_ray.batch._planning.row_costs import task_size
from agentraft_ray.batch._planning.settled_rows import SettledRows
from agentraft_ray.batch._planning.store_forecast import StoreForecast, StoreForecaster
from agentraft_ray.batch._planning.unreadable_rows import UnreadableRows
from agentraft_ray.batch._reading.dropped_columns import (
    DroppedColumns,
    encode_cells,
    read_stored_tasks,
)
from agentraft_ray.batch._reading.input import (
    InputRow,
    Inputs,
    RowReader,
    is_content_id,
    read_with_original_keys,
)
from agentraft_ray.batch._reading.layout import Layout
from agentraft_ray.batch._rows.new_checks import NewChecks
from agentraft_ray.batch._rows.outcomes import FINISHED
from agentraft_ray.batch._rows.revisions import (
    claim_for_job,
    mark_gone,
    queue_rerun,
    record_input_change,
    record_place,
)
from agentraft_ray.batch._rows.selection import Selection
from agentraft_ray.batch._rows.versions import count_mixed_rows, has_same_work
from agentraft_ray.batch._rows.withdrawal import update_inbox
from agentraft_ray.checkpoint._pages import PAGE_ROWS
from agentraft_ray.client._pending_decisions import PendingDecisions
from agentraft_ray.errors import (
    ArchiveFileMissing,
    InvalidConfig,
    LogCorrupted,
    RunExpired,
    RunNotFound,
    StoreError,
)

_MAX_LISTED_IDS = 10
_MAX_READS = 32
# The inputs of starting rows that are copied, so that a few new rows need no second reading.
_MAX_COPIED_BYTES = 4 * 1024 * 1024
_ORDINARY_NEW_IDS = 10  # This many deleted and new ids suggest no change of the ids.
_RENAME_ADVICE = (
    "Run the whole input with one copy of each document at a new path, and no file at its old path"
)
_OPEN_JOBS = "An open job whose prompt or model has changed will be cancelled, and not used. "
_GENERATED_ID = re.compile(r"[0-9a-f]{12}")  # The form of the random default of `Task.id`.

Reopen = Callable[[], Awaitable[RowReader]]


@dataclass(frozen=True, slots=True)
class PlanRequest:
    """A command to plan.

    Attributes:
        pipeline: The name of the pipeline that will run the rows.
        version: The id of its `PipelineVersion`.
        selection: The rows to run again as `redo` describes, or None to run the new rows.
        settings: The settings with which the input is read.
        is_version_chosen: Whether the command itself asks for this version beside others.
        new_checks: The comparison with the pipeline, or None if its plan is unknown.
        sample: The number of random rows to start, or 0 for all rows.
        compiled: The pipeline, or None in a process that only queues rows.
    """

    pipeline: str
    version: str
    allow: frozenset[Risk]
    selection: Selection | None
    redo: Redo
    settings: BatchSettings
    is_version_chosen: bool = False
    shows_progress: bool = False
    new_checks: NewChecks | None = None
    sample: int = 0
    compiled: CompiledPipeline | None = None


class Planner:
    """The maker of one plan. Call `read` if there is an input, then `plan`, `apply` and `rows`."""

    def __init__(self, logs: RunLogs, table: BatchTable, head: Head, request: PlanRequest) -> None:
        self._logs = logs
        self._table = table
        self._head = head
        self._request = request
        self._file = PlanFile(logs)
        self._settled = SettledRows(table, head.size, self._file, self._find_restarting)
        self._counts = Counter[str]()  # The fields of `BatchPlan`.
        self._risks = Counter[str]()
        self._held_ids: list[str] = []
        self._with_effects_ids: list[str] = []
        self._effects = Counter[str]()
        self._renamed_ids: dict[str, str] = {}
        self._gone_decided_ids: list[str] = []
        self._has_input = False
        self._has_documents = False
        self._has_reference = False
        self._unreadable = ""
        self._stream: RowReader | None = None
        self._reopen: Reopen | None = None
        self._copied_bytes = 0
        self._skipped: tuple[str, ...] = ()
        self._keys = 0
        self._counting = partial(counting, is_enabled=request.shows_progress)
        self._checksum = RowChecksum()
        self._digest: bytes | None = None  # The digest of the files that `_checksum` describes.
        self._is_unchanged = False
        self._queued_rows: list[Entry] = []  # The rows of one chunk that are not counted yet.
        self._expired: set[int] = set()
        self._changes = ChangeCounter(logs, table, request.settings, head.size)
        self._forecaster = Forecaster(logs, table, request.version)
        self._store_forecaster = StoreForecaster(logs, table, head, request.version)
        self._removed_columns: set[str] = set()
        self._dropped_columns: set[str] = set()
        self._edited_pages: set[int] = set()
        self._lost_with_effects: list[int] = []
        self._blank_run = ""
        self._unread = UnreadableRows(table, head.size)
        self.sample_end = ""  # See `Head`. It is known after `plan`.

    @property
    def input_id(self) -> str:
        """A digest of the ids that `read` has found, in any order."""
        return f"{self._keys:x}"

    def close(self) -> None:
        self._file.close()

    def stream(self, reader: RowReader) -> None:
        """Use the input of a batch without rows, which needs no comparison."""
        self._stream = reader
        self._skipped = reader.skipped

    async def read(
        self, reader: RowReader, *, is_reference: bool = False, reopen: Reopen | None = None
    ) -> None:
        """Read the whole input, unless the batch is known to have exactly its rows.

        A reference is a file that the user has not passed this time. It may have been reused for
        other data, so it can stop the plan but changes no row. With `reopen`, the rows that start
        are read again instead of being copied.
        """
        self._reopen = reopen
        self._skipped = () if is_reference else reader.skipped
        self._is_unchanged = await self._has_rows_of(reader)
        if not self._is_unchanged:
            with self._counting("Reading the input", reader.total) as advance:
                await self._store_rows(reader, advance, is_reference=is_reference)
            with self._counting("Hashing the input again", None, "bytes") as advance:
                await self._note_digest(reader, advance)
            if self._head.size and self._has_input and not self._allows("partial_input"):
                await self._find_removed_columns(reader)

    async def _find_removed_columns(self, reader: RowReader) -> None:
        """Find the columns that the input has lost. Removing an optional key edits its row."""
        removed = (await Layout.read(self._table)).kinds.keys() - map(str, reader.columns)
        if removed:
            entries = await sample_evenly(self._table, self._head.size)
            if tasks := await read_stored_tasks(self._logs, self._table, entries):
                self._removed_columns = removed.intersection(*map(encode_cells, tasks.values()))

    async def _narrow(self, entries: Sequence[Entry]) -> None:
        """Mark the input rows that differ from these rows only by dropped columns."""
        dropped = DroppedColumns(
            self._logs, self._table, self._request.settings, self._removed_columns
        )
        if not (self._has_input and any(map(dropped.may_apply_to, entries))):
            return
        pairs = [(entry, row) for entry in entries if (row := self._file.row_at(entry.position))]
        for position, narrowed in (await dropped.find_narrowed(pairs)).items():
            assert narrowed.narrowing is not None
            self._file.replace_row(position, narrowed)
            self._dropped_columns.update(narrowed.narrowing.columns)

    async def _has_rows_of(self, reader: RowReader) -> bool:
        """Return True if a comparison would change no row, and no row needs its input to start.

        The entries are checked too, because other inputs and interrupted plans change them.
        """
        known = self._head.known_input
        found = RowChecksum()
        if known is None or known[0] != reader.digest:
            return False
        idle = ("failed",) if self._request.selection else ("failed", "cancelled")
        with self._counting("Checking the rows", self._head.size) as advance:
            async for entries in self._table.scan(skips_missing=True):
                for entry in entries:
                    if not entry.is_gone and not entry.is_erased:
                        if not entry.log_index and entry.status not in idle:
                            return False
                        found.add_entry(entry)
                if self._request.selection and await self._find_expired(entries):
                    return False
                advance(len(entries))
        return bytes(found) == known[1]

    async def _note_digest(self, reader: RowReader, advance: Callable[[int], None]) -> None:
        """Keep the digest of files that were read to their end and did not change meanwhile."""
        if reader.digest and reader.digest == await user_threads.run(
            reader.current_digest, advance
        ):
            self._digest = reader.digest

    async def _store_digest(self) -> None:
        if self._digest:
            known = self._digest, bytes(self._checksum)
            await self._table.change_head(lambda head: setattr(head, "known_input", known))

    async def _store_rows(
        self, reader: RowReader, advance: Callable[[int], None], *, is_reference: bool
    ) -> None:
        adds = self._request.selection is None and not is_reference
        is_first = True
        ranks = itertools.repeat(None) if self._allows("partial_input") else itertools.count()
        async for rows in read_with_original_keys(reader, self._table, self._head):
            if is_first and adds:
                await check_ids(self._table, rows[0])
            is_first = False
            positions = await self._table.find_positions([row.key for row in rows])
            # A blank row stays only if it has run, so that its effects do not count as lost.
            kept = [row for row in rows if not row.is_blank or (row.task and row.key in positions)]
            for row, rank in zip(kept, ranks, strict=False):
                self._keys ^= int(row.key, 16)
                self._checksum.add_row(row, rank)
                position = positions.get(row.key)
                if position is not None and position >= self._head.size:
                    position = None  # Another driver has just added the row.
                self._counts["ignored"] += position is None and not adds
                if position is None and not is_reference:
                    self._counts["new"] += 1
                    self._risks["unknown"] += 1
                    self._risks["added"] += adds and row.task is not None
                self._has_documents |= row.is_document and not is_reference
                if position is not None or adds or row.is_document:
                    starts = adds and position is None
                    await self._add_row(replace(row, rank=rank), position, starts=starts)
            advance(len(rows))
        self._has_input = not is_reference
        self._has_reference = is_reference

    async def _find_restarting(self, entries: Sequence[Entry]) -> set[int]:
        """Return the positions of the rows whose logs have expired, if they may run again."""
        if self._request.selection is None:
            entries = [entry for entry in entries if entry.redo or entry.is_gone]
        return await self._find_expired(entries)

    async def _add_row(self, row: InputRow, position: int | None, *, starts: bool) -> None:
        """Store a row, with its task only if no log and no second reading can supply that."""
        settled = None if position is None else await self._settled.find(row, position)
        is_deferred = False
        if settled is not None and settled.has_log:
            row = replace(row, task=None)
        elif position is None or settled is not None:
            is_deferred = self._defers(row)
        self._file.add_row(row, position, starts=starts, is_deferred=is_deferred)

    def _defers(self, row: InputRow) -> bool:
        # A second reading would hash a row's files again, and their task is small.
        if self._reopen is None or (row.task and row.task.locations):
            return False
        if row.task is not None:
            self._copied_bytes += task_size(row.task)
        return self._copied_bytes > _MAX_COPIED_BYTES

    def note_unreadable(self, error: Exception) -> None:
        """Note that the reference cannot be read, so that any row may have changed."""
        self._has_reference = True
        is_explained = isinstance(error, InvalidConfig)
        self._unreadable = f"{error!s:.700}" if is_explained else type(error).__name__

    async def plan(self) -> BatchPlan:
        """Classify the rows, without changing the batch."""
        waves = () if self._request.compiled is None else self._request.compiled.wave_steps
        if self._stream is not None:
            store = await self._store_forecast(await user_threads.run(self._stream.estimate_tasks))
            return BatchPlan(
                new=self._stream.total,
                skipped=self._skipped,
                jobs=self._jobs(),
                waves=waves,
                forecast=self._forecaster.without_rows(self._stream.total),
                store_bytes=store.size_bytes,
                store_warning=store.warning,
            )
        selection = self._request.selection
        is_whole = selection is None or self._has_input or self._has_reference or self._is_unchanged
        if self._head.size and self._has_documents:
            await self._find_renames()
        if self._head.size:
            chunks = self._unread.scan() if is_whole or not selection else self._select(selection)
            with self._counting("Planning", self._head.size if is_whole else None) as advance:
                async for entries in chunks:
                    await self._narrow(entries)
                    self._forecaster.note(entries)
                    self._store_forecaster.note(entries)
                    for entry in entries:
                        # Another driver may have added rows since `_head` was read.
                        if entry.position < self._head.size:
                            await self._classify(entry, is_selected=not is_whole)
                    await self._count_queued_rows()
                    advance(len(entries))
        await self._classify_unread()
        self._risks["changed_ids"] = await self._has_changed_ids()
        stops = await self._find_change_stops() | self._find_rejection_reasons()
        # A sample is the time to learn that the other rows will not fit.
        store = await self._store_forecast(self._file.measure_unstarted("task_size"))
        if self._request.sample:
            self._draw_sample()
        return BatchPlan(
            **self._counts,
            renamed_ids=self._renamed_ids,
            gone_decided_ids=tuple(self._gone_decided_ids),
            held_ids=tuple(self._held_ids),
            with_effects_ids=tuple(self._with_effects_ids),
            effects=dict(self._effects.most_common()),
            skipped=self._skipped,
            dropped_columns=tuple(sorted(self._dropped_columns)),
            jobs=self._jobs(),
            waves=waves,
            stops=stops,
            forecast=await self._forecast(),
            store_bytes=store.size_bytes,
            store_warning=" ".join(filter(None, [store.warning, *self._archive_warnings()])),
            superseded_bytes=await self._measure_superseded(),
        )

    async def _select(self, selection: Selection) -> AsyncIterator[list[Entry]]:
        """Yield the selected rows. A missing page is skipped, unless its rows were named."""
        if selection.positions is not None or "succeeded" not in selection.statuses:
            async for entries in selection.chunks():
                yield entries
        else:
            async for entries in self._unread.scan():
                yield [entry for entry in entries if await selection.matches(entry)]

    async def _classify_unread(self) -> None:
        """Note whether the command needs the rows of missing pages, and what they may hide."""
        selection = self._request.selection
        has_effects = self._head.has_effects
        for position in self._unread.positions():
            is_in_input = self._has_input and self._file.row_at(position) is not None
            is_needed = is_in_input if selection is None else selection.may_select_sealed(position)
            if is_needed:
                await self._unread.record_error_if_unreadable(position)
            if self._has_input and not is_in_input:
                # A new row may be this row under another id.
                self._risks["lost_effects"] += has_effects
                is_movable = self._has_documents and self._risks["added"] > 0
                self._risks["moved_effects"] += has_effects and is_movable

    def check_complete(self) -> None:
        """Raise ArchiveFileMissing if the command has left out a row of a missing page."""
        self._unread.check()

    def _archive_warnings(self) -> Iterator[str]:
        if self._unread.count:
            rows = format_count(
                self._unread.count,
                "row stays as it is, because its page is",
                "rows stay as they are, because their pages are",
            )
            yield (
                f"{rows} missing from the archive. The first is at position "
                f"{next(self._unread.positions())}."
            )
        if self._blank_run:
            yield (
                "Some rows were erased after the backup from which this store was restored. They "
                "never run, but the batch's counts include them until you repeat their erasure: "
                f"agentraft erase {self._blank_run}"
            )

    async def _measure_superseded(self) -> int:
        pages = self._logs.store.pages
        numbers = set(self._edited_pages)
        if self._counts["new"]:
            numbers.add(self._head.size // PAGE_ROWS)
        if pages is not None and self._head.size:
            with contextlib.suppress(StoreError):  # New rows can start without the archive.
                return await pages.measure_superseded(self._table.name, numbers)
        return 0

    async def _store_forecast(self, new: Inputs | None) -> StoreForecast:
        if new is None:
            return StoreForecast()
        compiled = self._request.compiled
        again = self._counts["again"] + self._counts["checked"]
        steps = 1 if compiled is None else compiled.plan.size
        return await self._store_forecaster.forecast(new, again, steps)

    async def _forecast(self) -> CostForecast | None:
        inputs = self._file.measure_unstarted()
        request = self._request
        if not inputs.rows or request.compiled is None:
            return None
        return await self._forecaster.forecast(
            request.compiled, inputs, request.settings, self._head
        )

    def _jobs(self) -> tuple[str, ...]:
        request = self._request
        if request.compiled is None:
            return ()
        return describe_jobs(request.compiled, request.settings, self._head)

    def _draw_sample(self) -> None:
        head = self._head
        size = self._request.sample
        is_interrupted = head.sample_size == size and head.has_work
        self.sample_end = head.sample_end if is_interrupted else self._file.find_sample_end(size)
        self._counts["unsampled"] = self._file.omit_after(self.sample_end)

    async def _find_change_stops(self) -> dict[Risk, str]:
        if self._allows("changed_input"):
            return {}
        return await self._changes.find_plan_stops(
            self._risks["added"], self._starting(), is_partial=self._allows("partial_input")
        )

    async def _has_changed_ids(self) -> bool:
        """Return True if a new row resembles a lost row with effects, however few there are."""
        column = self._request.settings.id_column
        is_open = self._risks["added"] and self._lost_with_effects
        if column is None or not is_open or self._allows("repeated_effects"):
            return False
        return await has_changed_ids(
            self._logs,
            self._table,
            self._lost_with_effects,
            self._starting(),
            column,
            # The increments of a partial input often have equal rows, such as monthly fees.
            compares_content=not self._allows("partial_input"),
        )

    async def _find_renames(self) -> None:
        """Match each content that exactly one missing path and one new path have."""
        file = self._file
        async for entries in self._table.scan(skips_missing=True):
            for entry in entries:
                row = file.row_at(entry.position)
                content = (entry.correction or entry).content
                if row is None and entry.position < self._head.size:
                    file.add_missing(entry.position, content)
                elif row is not None and row.content != content:
                    file.add_arrival(entry.position, row.content)
        if self._allows("partial_input"):  # A path that it lacks may still exist.
            return
        for missing in file.missing_once():
            for entry in await self._table.entries([*missing]):
                if rename := file.rename(entry, missing[entry.position]):
                    adds = self._request.selection is None
                    self._counts.update(new=-1, renamed=1, ignored=-(not adds))
                    self._risks.update(unknown=-1, added=-adds)
                    if len(self._renamed_ids) < _MAX_LISTED_IDS:
                        self._renamed_ids[rename.old_id] = rename.new_id

    def _allows(self, risk: Risk) -> bool:
        return risk in self._request.allow

    def _record_input(self, entry: Entry, row: InputRow | None) -> Entry:
        if not self._has_input:
            return entry
        if row is None:
            return entry if self._allows("partial_input") else mark_gone(entry)
        return record_place(record_input_change(entry, row), row)

    def _queue_rerun(self, entry: Entry, *, is_selected: bool) -> Entry:
        redo = self._request.redo if is_selected else None
        if redo is not None and entry.has_effects and self._allows("changed_effects"):
            redo = replace(redo, may_skip_effects=True)
        return queue_rerun(entry, redo, self._request.version)

    async def _classify(self, old: Entry, *, is_selected: bool) -> None:
        selection = self._request.selection
        row = self._file.row_at(old.position) if self._has_input or self._has_reference else None
        if old.is_erased:
            self._counts["erased"] += 1
            if old.is_blank:
                self._blank_run = self._table.run_id(old)
            if row is not None:
                self._checksum.add_row(row, row.rank)  # This removes it.
            return
        seen = self._record_input(old, row)
        is_selected = is_selected or (selection is not None and await selection.matches(seen))
        new = self._queue_rerun(seen, is_selected=is_selected)
        if new != old:
            self._file.add_edit(RowEdit(old.position, old.status, old.generation, is_selected))
            self._edited_pages.add(old.position // PAGE_ROWS)
        is_missing = self._has_input and row is None
        is_startable = not new.has_run and (
            new.status == "pending" or (new.status == "failed" and bool(row and not row.cause))
        )
        if self._has_input and row and not new.log_index and (is_selected or selection is None):
            self._file.start(old.position, old.key if is_startable else None)
            self._risks["starting"] += is_startable
        kind = self._kind(seen, is_missing=is_missing, is_startable=is_startable)
        self._counts[kind] += 1
        if new.redo is not None:
            self._queued_rows.append(new)
        elif new.input_changed or (is_selected and new.is_gone) or _has_left_after_effect(new):
            self._counts["held"] += 1
            self._held_ids += [str(new.id)][: _MAX_LISTED_IDS - len(self._held_ids)]
        elif is_selected and new.status == "succeeded":
            self._counts["up_to_date"] += 1
        self._counts["withdrawn"] += new.left_as not in (None, "failed") and not old.is_gone
        self._count_risks(old, new, row)
        if self._has_input:
            self._changes.add(old, row)
            await self._count_history_at_risk(old, row)
        elif self._has_reference and not self._unreadable:
            self._counts["ignored"] += self._differs_from_reference(old, row)

    def _of_other_versions(self, entries: Sequence[Entry]) -> list[Entry]:
        version = self._request.version
        return [
            entry for entry in entries if entry.log_index and not covers(version, entry.version)
        ]

    async def _find_expired(self, entries: Sequence[Entry]) -> set[int]:
        """Return the positions of the unchanged rows of other versions whose logs have expired."""
        stale = [entry for entry in self._of_other_versions(entries) if not entry.input_changed]
        metas = await self._logs.store.metas([*map(self._table.run_id, stale)]) if stale else []
        expired = set()
        for entry, meta in zip(stale, metas, strict=True):
            if isinstance(meta, StoreError):
                raise meta
            if meta is None or meta.expired:
                expired.add(entry.position)
        return expired

    async def _count_queued_rows(self) -> None:
        entries = self._queued_rows
        self._queued_rows = []
        self._expired |= await self._find_expired(entries)
        self._counts["expired"] = len(self._expired)
        stale = self._of_other_versions(entries)
        reads = asyncio.Semaphore(_MAX_READS)
        checks = self._request.new_checks

        async def is_only_checked(entry: Entry) -> bool:
            async with reads:
                return bool(
                    checks and entry.redo and await checks.is_only_checked(entry, entry.redo)
                )

        found = await asyncio.gather(*map(is_only_checked, stale))
        checked = {entry.position for entry in itertools.compress(stale, found)}
        self._counts["checked"] += len(checked)
        for entry in entries:
            if entry.position not in checked:
                self._count_again(entry)

    def _count_again(self, new: Entry) -> None:
        assert new.redo is not None
        self._counts["again"] += 1
        self._count_effects(new)
        self._counts["discarded_samples"] += "samples" in new.redo.forgets
        compiled = self._request.compiled
        has_bound = bool(compiled and compiled.plan.covered)
        self._counts["uncovered"] += has_bound and not new.input_changed
        is_kept = "decisions" not in new.redo.forgets
        self._counts["decided" if is_kept else "discarded_decisions"] += bool(new.decided)

    def _differs_from_reference(self, old: Entry, row: InputRow | None) -> bool:
        if row is None:
            return not (old.is_gone or self._head.is_source_partial)
        return old.is_gone or row.content != (old.correction or old).content

    async def _count_history_at_risk(self, old: Entry, row: InputRow | None) -> None:
        """Count a row whose content may return under another id, without its history."""
        content = (old.correction or old).content
        if row is not None and row.content == content:
            return
        has_moved = self._file.has_arrival(content)
        self._risks["moved_effects"] += has_moved and old.has_effects
        is_leaving = row is None and not old.is_gone and not self._allows("partial_input")
        has_no_id = self._head.settings.id_column is None and is_content_id(old.id)
        # A retry adds no rows, but marks this one as gone, so the next run would not notice it.
        may_have_returned = has_moved or (is_leaving and self._risks["unknown"])
        if may_have_returned and await self._has_decisions(old):
            self._risks["lost_decisions"] += bool(has_moved or has_no_id)
            self._counts["gone_decided"] += 1
            if len(self._gone_decided_ids) < _MAX_LISTED_IDS:
                self._gone_decided_ids.append(str(old.id))

    async def _has_decisions(self, entry: Entry) -> bool:
        """Return True if a row's runs or their children have a decision, even an unapplied one."""
        if entry.decided or entry.edited_by or entry.accepted == BY_HUMAN:  # These outlive the log.
            return True
        if not entry.has_run:
            return False
        run_id = self._table.run_id(entry)
        # A decision moves from the pending decisions to an inbox, so read them in this order.
        pending = await PendingDecisions(self._logs).read()
        if any(one.run_id.startswith(self._table.run_id(entry, 0)) for one in pending.values()):
            return True
        try:
            state = await self._logs.fold(run_id)
        except RunExpired, RunNotFound:
            return False
        except LogCorrupted, ArchiveFileMissing:
            # An unreadable log may have decisions.
            return True
        decisions = await lineage_decisions(self._logs, state, state.plan, 0)
        decisions += await decisions_of_children(self._logs, state, state.plan)
        return any(decision.kind != "discarded" for decision in decisions)

    def _count_effects(self, entry: Entry) -> None:
        if entry.has_effects:
            self._counts["with_effects"] += 1
            self._with_effects_ids += [str(entry.id)][
                : _MAX_LISTED_IDS - len(self._with_effects_ids)
            ]
            self._effects.update(
                {
                    effect.name
                    for effect in entry.effects
                    if effect.status not in ("failed", "undone")
                }
            )

    def _kind(self, entry: Entry, *, is_missing: bool, is_startable: bool) -> str:
        if is_missing or entry.is_gone:
            return "gone"
        if entry.input_changed:
            return "changed"
        if is_startable:
            return "new"
        return "stale" if entry.is_stale(self._request.version) else "unchanged"

    def _count_risks(self, old: Entry, new: Entry, row: InputRow | None) -> None:
        risks = self._risks
        will_run = new.has_run and new.status not in FINISHED and new.left_as is None
        # A row that is gone leaves the table of results, so its version mixes with no other.
        is_superseded = new.redo is not None or (new.is_gone and not will_run)
        if old.is_stale(self._request.version):
            if not has_same_work(old.live_version or "", self._request.version):
                risks["superseded"] += is_superseded
            elif not is_superseded:
                self._counts["unchecked"] += 1
                self._counts["unchecked_open"] += will_run
        risks["starting"] += new.redo is not None and old.redo is None
        if old.is_gone or not (old.has_run or old.status == "pending"):
            return
        risks["known"] += 1
        if self._has_input and row is None:
            risks["lost"] += 1
            # The effects of a running row are not all known yet.
            if old.has_effects or old.status == "running":
                risks["lost_effects"] += 1
                self._lost_with_effects.append(old.position)
        elif self._has_reference and will_run:
            risks["edited"] += self._differs_from_reference(old, row) or bool(self._unreadable)

    def _mixes(self) -> bool:
        """Return True if the plan starts rows, or runs rows again under a version that is new."""
        request = self._request
        risks = self._risks
        if request.selection is None and (risks["added"] or risks["starting"]):
            return True
        is_known = request.is_version_chosen or request.version in self._head.versions
        return not is_known and bool(
            self._counts["again"] or self._counts["checked"] or risks["starting"]
        )

    def _may_repeat_effects(self) -> bool:
        """Return True if the new rows may be gone rows with effects, under other ids."""
        suspects = min(self._risks["added"], self._risks["lost_effects"])
        if self._head.settings.id_column is None:
            return suspects > 0
        is_unusual = suspects > _ORDINARY_NEW_IDS and not self._allows("partial_input")
        return is_unusual or bool(self._risks["changed_ids"])

    def _find_rejection_reasons(self) -> dict[Risk, str]:
        head = self._head
        request = self._request
        risks = self._risks
        stops: dict[Risk, str] = {}
        if head.pipeline != request.pipeline and head.stale(request.version):
            stops["mixed_versions"] = (
                f"Its rows belong to pipeline {head.pipeline!r}, not {request.pipeline!r}. Use "
                "another batch name"
            )
        elif self._mixes():
            stops |= find_version_risks(head, request.version, superseded=risks["superseded"])
        replaced = risks["added"] if self._allows("changed_input") else 0
        if 2 * (risks["lost"] - replaced) > risks["known"] and not self._allows("deleted_rows"):
            stops["partial_input"] = (
                f"The input lacks {risks['lost']:,} of the "
                f"{format_count(risks['known'], 'known row')}. Check the input and its ids, pass "
                "allow='deleted_rows' (--allow deleted_rows) if those rows were deleted"
            )
        if self._may_repeat_effects():
            rows = format_count(
                risks["lost_effects"],
                "row that may have effects is",
                "rows that may have effects are",
            )
            stops["repeated_effects"] = (
                f"{rows} gone, and {format_count(risks['added'], 'new row')} may be the same rows "
                "under other ids. Restore their ids (without an id column, their content)"
            )
        elif risks["moved_effects"]:
            stops["repeated_effects"] = (
                f"The documents of {format_count(risks['moved_effects'], 'row')} with effects are "
                f"now at other paths, but the renames are ambiguous. {_RENAME_ADVICE}"
            )
        if risks["lost_decisions"]:
            advice = (
                _RENAME_ADVICE
                if self._has_documents
                else "Restore their content, because the batch has no id column"
            )
            stops["lost_decisions"] = (
                f"{format_count(risks['lost_decisions'], 'row')} with decisions of reviewers may "
                "have returned under other ids, without those decisions. The plan lists them. "
                f"{advice}"
            )
        if risks["edited"]:
            problem = f"is unreadable ({self._unreadable})" if self._unreadable else "has changed"
            rows = format_count(
                risks["edited"], "row would run with its", "rows would run with their"
            )
            stops["stored_input"] = (
                f"{rows} stored input, but {head.source!r} {problem}. Pass the current input"
            )
        return {risk: text for risk, text in stops.items() if not self._allows(risk)}

    async def apply(self) -> None:
        """Record the renames and changed inputs, and queue the rows that run again."""
        for renames in self._file.renames():
            await self._table.sealer.keep_up()
            await self._table.transact(partial(rename_rows, renames))
        for edits in self._file.edits():
            rows = [self._file.row_at(edit.position) for edit in edits]
            positions = [edit.position for edit in edits]
            corrected = []
            leaving = []
            entries = await self._table.entries(positions)
            if self._has_input:
                for old, row in zip(entries, rows, strict=True):
                    new = self._record_input(old, row)
                    if _is_corrected(old, new):
                        corrected.append(new)
                    if new.left_as is not None and old.left_as is None:
                        leaving.append(new)
            changes = [partial(self._apply_edit, *pair) for pair in zip(edits, rows, strict=True)]
            # The runs are marked first, so that no run can continue after its row has left.
            await self._note_leaving([entry for entry in leaving if entry.has_run])
            written = await _update(
                self._logs, self._table, list(zip(positions, changes, strict=True)), corrected
            )
            # Another driver may have started a row since it was read.
            noted = {entry.position for entry in leaving if entry.has_run}
            await self._note_leaving(
                [
                    entry
                    for entry in written
                    if entry.left_as and entry.has_run and entry.position not in noted
                ]
            )
            await _update_inboxes(self._logs, self._table, entries, written)

    async def _note_leaving(self, entries: Sequence[Entry]) -> None:
        roots = [self._table.run_id(entry, 0) for entry in entries]
        await asyncio.gather(*(note_leaving(self._logs, root) for root in roots))

    def _apply_edit(self, edit: RowEdit, row: InputRow | None, _: Head, entry: Entry) -> Entry:
        # The selection may no longer hold for a row that has advanced since the plan.
        is_same = (entry.status, entry.generation) == (edit.status, edit.generation)
        entry = self._record_input(entry, row)
        entry = self._queue_rerun(entry, is_selected=edit.is_selected and is_same)
        if entry.position in self._expired and entry.redo and row and row.content == entry.content:
            return replace(entry, redo=replace(entry.redo, task=row.task))
        return entry

    async def rows(self, salt: bytes) -> AsyncIterator[list[InputRow]]:
        """Yield the rows of the input that may need a first run, in chunks."""
        if self._stream is not None:
            places = itertools.count()
            async for rows in self._stream.chunks(salt):
                for row in rows:
                    self._checksum.add_row(row, next(places))
                yield rows
            await self._note_digest(self._stream, lambda _: None)  # The run shows its progress.
        await self._store_digest()
        async for rows in self._starting():
            yield rows

    async def _starting(self) -> AsyncIterator[list[InputRow]]:
        """Yield the planned rows with their tasks, or raise InvalidConfig if any has changed."""
        for rows in self._file.starting():
            yield rows
            await asyncio.sleep(0)  # An in-memory store never yields.
        missing = self._file.count_deferred()
        if not missing or self._reopen is None:
            return
        async for rows in read_with_original_keys(await self._reopen(), self._table, self._head):
            found = [
                replace(planned, task=row.task)
                for row in rows
                if (planned := self._file.find_deferred(row.key))
                and (planned.content, planned.cause) == (row.content, row.cause)
            ]
            if found:
                yield found
            missing -= len(found)
            if not missing:
                return
        subject = format_count(missing, "row has", "rows have")
        raise InvalidConfig(
            f"The input of batch {self._table.name!r} must stay the same while it runs, but "
            f"{subject} changed or left since the plan. Such rows have not started. Run the batch "
            "again."
        )


async def apply_corrections(
    logs: RunLogs,
    table: BatchTable,
    chunks: AsyncIterator[list[InputRow]],
    known: int,
    job: str,
) -> AsyncIterator[list[InputRow]]:
    """Yield the chunks of an input, after applying their changes to the first `known` rows.

    Later rows belong to the same input, so other content there is a duplicate id. So is any content
    but the first that the blocks of a `job` have for a row.
    """

    def claim(row: InputRow, _: Head, entry: Entry) -> Entry:
        return claim_for_job(entry, row, job) if job else entry

    def correct(row: InputRow, head: Head, entry: Entry) -> Entry:
        return queue_rerun(record_input_change(entry, row), None, head.version)

    async for rows in chunks:
        by_key = {row.key: row for row in rows}
        found = await table.find_positions(list(by_key)) if known else {}
        claims = [(at, partial(claim, by_key[key])) for key, at in found.items() if at < known]
        entries = await table.update_many(claims)
        changed = [
            new
            for old in entries
            if (not job or old.claim == (job, by_key[old.key].content))
            and (
                _is_corrected(old, new := record_input_change(old, by_key[old.key]))
                or (new.moved, new.dropped, new.left_as) != (old.moved, old.dropped, old.left_as)
            )
        ]
        changes = [(new.position, partial(correct, by_key[new.key])) for new in changed]
        await _update_inboxes(logs, table, entries, await _update(logs, table, changes, changed))
        yield rows


def _has_left_after_effect(entry: Entry) -> bool:
    is_unfinished = entry.left_as not in (None, "failed") and entry.status in ("waiting", "failed")
    return is_unfinished and entry.has_effects


async def _update_inboxes(
    logs: RunLogs, table: BatchTable, before: Sequence[Entry], after: Sequence[Entry]
) -> None:
    """Withdraw or restore the inbox items of the rows that have just left or returned."""
    withdrawn = {entry.position for entry in before if entry.left_as is not None}
    moved = [
        entry for entry in after if (entry.left_as is not None) != (entry.position in withdrawn)
    ]
    await asyncio.gather(
        *(update_inbox(logs, table.run_id(entry)) for entry in moved if entry.has_run)
    )


def _is_corrected(old: Entry, new: Entry) -> bool:
    is_edited = new.content != old.content and new.dropped == old.dropped
    return is_edited or new.correction != old.correction


async def check_known_columns(
    logs: RunLogs, table: BatchTable, chunks: AsyncIterator[list[InputRow]]
) -> AsyncIterator[list[InputRow]]:
    """Yield the chunks of a block, or raise PlanRejected if other columns give rows new ids."""
    columns = None
    async for entries in table.scan(skips_missing=True):
        if first := next((entry for entry in entries if entry.log_index), None):
            with contextlib.suppress(RunNotFound, RunExpired):
                task = (await logs.first_record(table.run_id(first))).task
                columns = set(decode_output(task.inputs))
            break
    async for rows in chunks:
        keys = [
            row.key
            for row in rows
            if row.task is not None
            and is_content_id(row.id)
            and set(decode_output(row.task.inputs)) != columns
        ]
        if keys and len(await table.find_positions(keys)) < len(keys):
            reason = (
                "Its rows have effects and no id column, and new rows may be the same rows with "
                "other columns. Restore the columns"
            )
            reject(table.name, {"repeated_effects": reason})
        yield rows


async def _update(
    logs: RunLogs, table: BatchTable, changes: Sequence[tuple[int, Change]], corrected: list[Entry]
) -> list[Entry]:
    """Change rows, and allow effects only to the runs that have a corrected row's latest input."""

    async def fence(entry: Entry) -> None:
        with contextlib.suppress(RunNotFound, RunExpired):
            source = entry.correction or await logs.first_record(table.run_id(entry))
            await require_task(logs, table.run_id(entry, 0), source.task)

    started = [entry for entry in corrected if entry.has_run]
    unstarted = {entry.position for entry in corrected if not entry.has_run}
    # The fence precedes the write, so that no run acts on the old input after its correction.
    await asyncio.gather(*map(fence, started))
    written = await table.update_many(changes)
    started += [entry for entry in written if entry.position in unstarted and entry.input_changed]
    # A driver that had not seen the correction may have started or restored the earlier task.
    await asyncio.gather(*map(fence, started))
    return written


def find_version_risks(head: Head, version: str, *, superseded: int = 0) -> dict[Risk, str]:
    """Return the reason, if any, why `version` may not start rows beside the stale rows."""
    stale = count_mixed_rows(head, version) - superseded
    if stale <= 0 or has_same_work(head.mixed_version, version):
        return {}
    has_jobs = any(job.is_open for job in head.jobs.values())
    rows = format_count(stale, "row belongs", "rows belong")
    return {
        "mixed_versions": (
            f"{rows} to another version of the pipeline or its prompts. "
            f"{_OPEN_JOBS if has_jobs else ''}Run them again with retry(stale=True) (batch retry "
            "NAME --stale)"
        )
    }


async def check_ids(table: BatchTable, row: InputRow) -> None:
    """Raise InvalidConfig if the batch's first task reappears with a new random id.

    The input was then created again without fixed ids, so every task would run twice.
    """
    if _GENERATED_ID.fullmatch(row.id or "") and not await table.find_positions([row.key]):
        for first in await table.read_available([0]):
            if first.content == row.content and _GENERATED_ID.fullmatch(first.id or ""):
                raise InvalidConfig(
                    f"The tasks of batch {table.name!r} must keep their ids, got {row.id!r} for "
                    f"the task that had {first.id!r}. Pass Task(id=...), because the default is "
                    "random."
                )
