"""The driver that runs a batch's rows with limited concurrency.

Any number of drivers may run one batch concurrently, and a driver may crash at any time. A row is
marked as running before its run is created, run ids are derived from row ids, and a result that was
not copied to its row is still in the run's log. Drivers that have the same row follow the same run.
"""

import asyncio
import contextlib
import itertools
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from msgspec.structs import replace

from agentraft_ray._batch_table.entry import Entry, Redo
from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.statuses import Bottleneck
from agentraft_ray._batch_table.table import CHUNK_ROWS, BatchTable, Transaction, key_of
from agentraft_ray._core.engine.connection import RunPartition
from agentraft_ray._core.engine.window import RunWait, find_undecided_runs
from agentraft_ray._core.log.commands import push, wake_command
from agentraft_ray._core.log.notices import Notice
from agentraft_ray._core.protocol.data.values import TaskRecord, Watch
from agentraft_ray._core.protocol.data.waits import Wait, waits_only_for_humans
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._core.protocol.state.totals import RunTotals
from agentraft_ray._patches.garbage import collecting_rarely
from agentraft_ray._result import RunResult
from agentraft_ray._util.load import OutageNotice
from agentraft_ray.batch._jobs.stage import JobStage
from agentraft_ray.batch._planning.planner import check_ids
from agentraft_ray.batch._quality.answers import InvalidAnswer
from agentraft_ray.batch._quality.grading import Grader
from agentraft_ray.batch._reading.input import InputRow
from agentraft_ray.batch._results import Cause, RowStatus, error_cause
from agentraft_ray.batch._rows.coordinator_port import CoordinatorPort
from agentraft_ray.batch._rows.generations import Generations
from agentraft_ray.batch._rows.limits import (
    is_failing,
    pause,
    publish_budget,
    record_end_and_check_limits,
    run_budget,
    start_row_or_pause,
)
from agentraft_ray.batch._rows.outcomes import (
    FINISHED,
    RunOutcome,
    fail_unreadable_row,
    read_outcome,
    record_outcome_and_check_limits,
    refresh,
    wait_cause,
)
from agentraft_ray.batch._rows.revisions import cancel_entry, register_row
from agentraft_ray.batch._rows.row_task import RowTask
from agentraft_ray.batch._rows.stage_watch import check_stages_at_end
from agentraft_ray.batch._rows.versions import PipelineVersion
from agentraft_ray.batch._running.concurrency import AdaptiveConcurrency
from agentraft_ray.batch._running.outages import OutageWatch
from agentraft_ray.batch._running.partitions import (
    DRIVERS,
    Partitions,
    decode_partition,
    is_worth_splitting,
)
from agentraft_ray.batch._running.slots import RowSlots
from agentraft_ray.checkpoint._pages import PAGE_ROWS
from agentraft_ray.checkpoint._run_store import RunMeta
from agentraft_ray.errors import (
    AgentRaftError,
    ArchiveFileMissing,
    DurabilityUnverified,
    InvalidConfig,
    LogCorrupted,
    RunExpired,
    RunNotFound,
    StoreFull,
    StoreUnavailable,
)
from agentraft_ray.telemetry._tracing import current_trace

_BLOCK_FACTOR = 4  # A block has this many rows for each row that may run concurrently.
# The interval between reads of the batch's counters, which show progress and pauses by other
# processes.
_TICK_S = 0.5
# A driver writes after this time without a change. It then reports a full store itself, even if
# only the coordinators of a cluster have other writes pending.
_PROBE_S = 30.0
_SHORTAGE_S = 2.0
_ADMISSION_POLL_S = 0.1
# A batch pauses when no row has succeeded for this many cooldowns of an open breaker.
_BREAKER_COOLDOWNS = 3
# How long another driver may take to create the run of a row that it has marked as running.
_CREATION_GRACE_S = 1.0
_CLOSED = "The coordinator was closed before the batch had ended. Run the batch again."
_ACTIVE = ("running", "waiting")
_OUTAGES = (StoreUnavailable, StoreFull, DurabilityUnverified)

_Chunks = AsyncIterator[list[InputRow]]


def rows_per_block(max_concurrency: int) -> int:
    """Return the number of rows that one call of `process` keeps queued or running."""
    return max(CHUNK_ROWS, _BLOCK_FACTOR * max_concurrency)


@dataclass(slots=True)
class _Work:
    """A row that this driver is running.

    `wait` is the latest wait of its run, and the future `woken` completes when the run changes.
    """

    entry: Entry
    task: TaskRecord | None = None
    is_started: bool = False
    has_command: bool = False  # Whether a decision arrived while the row was being released.
    wait: RunWait | None = None
    woken: asyncio.Future[None] | None = None
    slots: RowSlots | None = None  # Set while the row holds a slot.

    def release_slot(self) -> None:
        if self.slots is not None:
            self.slots.release()
            self.slots = None

    def wake(self, *_: object) -> None:
        if self.woken is not None and not self.woken.done():
            self.woken.set_result(None)


class BatchDriver:
    """A driver that makes one pass over a batch in this process.

    Args:
        head: The batch's settings and counters at the start of the pass.
        on_head: Called twice a second with the current settings and counters.
    """

    def __init__(
        self,
        coordinator: CoordinatorPort,
        table: BatchTable,
        head: Head,
        version: PipelineVersion,
        on_head: Callable[[Head], None] | None = None,
    ) -> None:
        self._coordinator = coordinator
        self._client = coordinator.client
        self._table = table
        self._head = head
        self._stopped_stages = head.stopped_stages
        self._on_head = on_head
        self._shortage = ""
        self._outage = ""
        self._outages = OutageWatch(coordinator.client)
        self._budget = run_budget(head.settings, coordinator.compiled.plan)
        self._version = version
        self._generations = Generations(coordinator, table, version, self._budget)
        self._grader = Grader.of_pipeline(self._client, table, coordinator.compiled)
        self._rows: dict[int, _Work] = {}
        self._watched_stages: set[tuple[str, Watch]] = set()
        self._unresumable: set[int] = set()  # The positions of rows that wait because of an error.
        self._missing: ArchiveFileMissing | None = None  # It is raised after the other rows.
        self._starts: dict[int, asyncio.Future[Entry | None]] = {}
        self._has_changed = asyncio.Event()
        self._concurrency = AdaptiveConcurrency(head.settings.max_concurrency)
        self._slots = RowSlots(self._concurrency)
        self._tasks: set[asyncio.Task[None]] = set()
        # The errors of rows are stored in the table, so this error concerns the whole batch.
        self._error: asyncio.Future[BaseException] = asyncio.get_running_loop().create_future()
        # By run id: the rows being followed, and the positions of the rows left to a human.
        self._executing: dict[str, _Work] = {}
        self._released: dict[str, int] = {}
        self._decided: asyncio.Queue[int] = asyncio.Queue()
        self._partitions: Partitions | None = None
        self._ended_rows = 0

    async def run(self, chunks: _Chunks, *, input_id: str = "") -> None:
        """Continue the unfinished rows, run the given rows, and wait for other drivers.

        The rows complete the input `input_id`, unless it is empty.
        """
        sealer = self._table.sealer
        sealer.seal_page = self._coordinator.connection.seal_page or sealer.seal_page
        # An earlier driver may have been killed before it has sealed its pages.
        sealer.note_pages(range(0, self._head.size, PAGE_ROWS))
        await self._supervise(self._run(chunks, input_id))

    async def run_rows(
        self,
        rows: Sequence[RowTask],
        slots: RowSlots | None = None,
        on_started: Callable[[], object] = lambda: None,
    ) -> dict[str, int]:
        """Run exactly the given rows, which the batch already has. See `RemoteDriver.run`."""

        async def run() -> None:
            await self._start(rows)
            on_started()
            await self._drain()
            await self._table.sealer.seal(only_complete=True)

        self._slots = slots or self._slots
        self._concurrency = self._slots.rule
        await self._supervise(run())
        return self._released

    async def process(
        self, chunks: _Chunks, slots: RowSlots, on_started: Callable[[], Awaitable[None]]
    ) -> list[tuple[InputRow, int]]:
        """Run exactly the given rows, one per slot, and return them with their batch positions.

        `on_started` is awaited once no row waits for a slot any longer.
        """
        rows: list[tuple[InputRow, int]] = []

        async def run() -> None:
            block: list[RowTask] = []
            async for pairs in self._register(chunks):
                rows.extend((row, entry.position) for row, entry in pairs)
                # An earlier call may have been killed before it has sealed these rows.
                self._table.sealer.note_pages(entry.position for _, entry in pairs)
                block += [
                    RowTask(entry, row.task)
                    for row, entry in pairs
                    if entry.status not in FINISHED and _is_input_of(row, entry)
                ]
                # A short chunk means that the input has ended or is slow.
                if len(pairs) < CHUNK_ROWS or len(block) >= rows_per_block(slots.rule.limit):
                    await self._start(block)
                    block = []
            await self._start(block)
            await on_started()
            await self._drain()
            await self._table.sealer.seal(only_complete=True)

        self._slots = slots
        self._concurrency = slots.rule
        await self._supervise(run())
        return rows

    async def _run(self, chunks: _Chunks, input_id: str) -> None:
        uses_jobs = self._head.settings.provider_jobs or bool(self._head.jobs)
        await self._start_unfinished(is_first=True, with_pending=not uses_jobs)
        blocks = self._read_new_rows(chunks, input_id)
        if uses_jobs:
            stage = JobStage(self._coordinator, self._table, self._version, self._start)
            await stage.run(blocks, self._drain)
            self._head = await self._table.head()
        elif self._head.pause is None:
            try:
                async for block in blocks:
                    if not await self._start_new(block):
                        break
            except InvalidConfig:
                await self._drain()  # The input is at fault, and the running rows are paid for.
                raise
        await self._drain()
        # Repeat until nothing changes, to finish the rows of other drivers and to handle decisions
        # and retries that arrived meanwhile.
        while self._head.pause is None:
            before = await self._table.head()
            await self._start_unfinished(is_first=False)
            await self._drain()
            self._head = await self._table.head()
            if (self._head.ended, self._head.counts) == (before.ended, before.counts):
                return

    async def _supervise(self, work: Awaitable[None]) -> None:
        loops = (
            self._admit_queued(),
            self._watch(),
            self._watch_resources(),
            self._continue_decided(),
            self._seal_complete_pages(),
        )
        tasks = [asyncio.ensure_future(coroutine) for coroutine in (work, *loops)]
        try:
            # A deadline for the store would lose the results of the effects in flight.
            with (
                collecting_rarely(),
                self._client.store.without_deadline(),
                self._coordinator.connection.notices.listening(self._on_notice),
            ):
                ends: list[asyncio.Future[Any]] = [self._error, *tasks]
                done, _ = await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            if self._error.done():
                raise self._error.result()
            done.pop().result()
            if self._watched_stages:
                await self._table.change_head(partial(check_stages_at_end, self._watched_stages))
                await self._publish_stopped_stages()
            if self._missing is not None:
                raise self._missing
        finally:
            tasks += self._tasks
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            if self._partitions is not None:
                await self._partitions.close()
            await self._table.flush()

    def _on_notice(self, run_id: str, notice: Notice) -> None:
        if isinstance(notice, OutageNotice):
            if run_id in self._executing:
                self._outages.note(run_id, notice)
        elif notice == "overload" and run_id in self._executing:
            self._concurrency.refuse(self._executing[run_id].entry.position)
        elif notice == "slow" and run_id in self._executing:
            self._concurrency.note_slow_call()
        elif notice == "effect" and run_id in self._executing:
            self._concurrency.note_effect()
        elif run_id in self._executing:
            self._executing[run_id].has_command = True
        elif notice == "changed" and run_id in self._released:
            self._decided.put_nowait(self._released.pop(run_id))

    async def _continue_decided(self) -> None:
        """Follow released rows again as soon as they receive a decision."""
        slots = RowSlots(self._concurrency)
        while True:
            count = min(CHUNK_ROWS, max(1, self._decided.qsize()))
            entries = await self._table.entries([await self._decided.get() for _ in range(count)])
            if self._head.pause is None:
                await self._start([RowTask(e) for e in entries if e.status in _ACTIVE], slots)
            for _ in range(count):
                self._decided.task_done()

    async def _seal_complete_pages(self) -> None:
        while True:
            await asyncio.sleep(_TICK_S)
            await self._table.sealer.seal(only_complete=True)

    async def _poll_released(self, count: int) -> None:
        """Check the next released rows in rotation, because not every decision sends a notice."""
        if run_ids := list(itertools.islice(self._released, count)):
            waiting = await find_undecided_runs(self._client.store, run_ids)
            # A notice may have removed a run during the read.
            for run_id in filter(self._released.__contains__, run_ids):
                position = self._released.pop(run_id)
                if run_id in waiting:
                    self._released[run_id] = position
                else:
                    self._decided.put_nowait(position)

    # --- finding rows ---

    async def _register(
        self, chunks: _Chunks, input_id: str = ""
    ) -> AsyncIterator[list[tuple[InputRow, Entry]]]:
        is_first = True
        async for rows in chunks:
            if is_first:
                await check_ids(self._table, rows[0])
            is_first = False
            entries = await self._table.transact(partial(_register, rows, input_id))
            yield list(zip(rows, entries, strict=True))

    async def _read_new_rows(self, chunks: _Chunks, input_id: str) -> AsyncIterator[list[RowTask]]:
        """Yield the rows of the input that need a first run, and then mark the input as read."""
        async for pairs in self._register(chunks, input_id):
            yield [
                RowTask(entry, row.task)
                for row, entry in pairs
                if entry.status in ("pending", "running")
                and not (entry.log_index or entry.generation or entry.redo)
                and _is_input_of(row, entry)
            ]
        if input_id:
            await self._table.change_head(lambda head: head.mark_read(input_id))

    async def _start_unfinished(self, *, is_first: bool, with_pending: bool = True) -> None:
        """Start the rows that can continue without being read from the input again.

        Only the first pass retries rows that were waiting for an operator to fix an error.
        """
        # Pending rows come last, because they may be unable to start until the other rows end.
        passes: list[list[RowStatus]] = [["running", "waiting"]]
        if with_pending:
            passes.append(["pending"])
        for statuses in passes:
            async for entries in self._table.scan(statuses, skips_missing=True):
                found = await self._select_continuable(entries, is_first=is_first)
                if self._head.pause is not None:
                    return
                await self._start(list(map(RowTask, found)))

    async def _select_continuable(self, entries: Sequence[Entry], *, is_first: bool) -> list[Entry]:
        entries = [
            entry
            for entry in entries
            if entry.has_run
            and entry.left_as is None
            and entry.position not in self._rows
            and not (entry.status == "waiting" and entry.position in self._unresumable)
        ]
        for entry in entries:
            if is_first and entry.is_unverified and entry.status == "waiting":
                await self._retry_verifiers(entry)
        idle = {
            self._table.run_id(row): row
            for row in entries
            if row.status == "waiting" and (row.needs_decision or not is_first)
        }
        skipped = (
            {
                idle[run_id].position
                for run_id in await find_undecided_runs(self._client.store, list(idle))
            }
            if idle
            else set()
        )
        # Refresh these rows first. A run may be waiting again after a human's decision, because its
        # owner was closed before the run ended.
        await refresh(
            self._client, self._table, [entry for entry in entries if entry.position in skipped]
        )
        skipped = {
            row.position
            for row in await self._table.entries(list(skipped))
            if row.needs_decision or not is_first
        }
        found = [entry for entry in entries if entry.position not in skipped]
        # A driver that was killed may have marked rows as running without creating their runs.
        missing = await self._find_rows_without_run(
            [entry for entry in found if entry.status == "running" and self._may_be_new(entry)]
        )
        if missing and not is_first:
            await asyncio.sleep(_CREATION_GRACE_S)
            missing = await self._find_rows_without_run(missing)
        await self._table.update_many([(entry.position, _reset_unstarted) for entry in missing])
        return [entry for entry in found if entry not in missing]

    async def _retry_verifiers(self, entry: Entry) -> None:
        """Wake the runs of a row that wait for a human because a verifier could not run."""
        with contextlib.suppress(RunNotFound, RunExpired, LogCorrupted):  # `refresh` reports them.
            for wait in await self._client.waits(self._table.run_id(entry)):
                if wait.verdict is not None and wait.verdict.kind == "fault":
                    await push(self._client.logs, wait.run_id, wake_command())

    async def _find_rows_without_run(self, entries: Sequence[Entry]) -> list[Entry]:
        metas = await self._client.store.metas([self._table.run_id(entry) for entry in entries])
        return [entry for entry, meta in zip(entries, metas, strict=True) if meta is None]

    def _may_be_new(self, entry: Entry) -> bool:
        """Return True if a row started recently and no run has been recorded for it.

        If its run is missing from the store, the run was then never created, rather than expired.
        """
        return (
            not entry.log_index
            and not entry.generation
            and time.time() - entry.started_at < self._head.retention_s
        )

    # --- starting rows ---

    async def _start_new(self, block: Sequence[RowTask]) -> bool:
        """Like `_start`, but hand the rows to other drivers once that is worthwhile."""
        partitions = self._partitions = self._partitions or self._split()
        if partitions is None or not block or self._head.pause is not None:
            return await self._start(block)
        driver = await partitions.next_driver()

        async def follow() -> None:
            self._released.update(await partitions.run(driver, block))

        self._keep(follow())
        return True

    def _split(self) -> Partitions | None:
        connection = self._coordinator.connection
        slots = self._concurrency.limit
        # The hook and the caller's span exist only in this process.
        is_observed = self._coordinator.on_event is not None or current_trace()
        if connection.start_driver is None or is_observed:
            return None
        if not is_worth_splitting(connection.coordinators, self._ended_rows, slots):
            return None
        rule = self._concurrency.split(DRIVERS)
        prepare = partial(_prepare_remote_driver, self._table.name, self._version, rule)
        return Partitions(
            partial(connection.start_driver, prepare), lambda: 1 - len(self._rows) / slots
        )

    async def _start(self, block: Sequence[RowTask], slots: RowSlots | None = None) -> bool:
        """Follow each row as soon as it has a slot. Return False if a pause has left out rows."""
        slots = slots or self._slots
        is_complete = True
        block = [row for row in block if row.entry.position not in self._rows]
        async with slots.turn if block else contextlib.nullcontext():
            for entry, task in block:
                await self._table.sealer.keep_up(lambda: self._head.pause is None)
                if self._head.pause is not None and (
                    entry.status == "pending" or (entry.status == "waiting" and task is None)
                ):
                    is_complete = False
                    continue
                await slots.acquire()
                # Another task may have begun to follow the row during the wait for a slot.
                if entry.position in self._rows:
                    slots.release()
                else:
                    self._spawn(_Work(entry, task, slots=slots))
        return is_complete

    def _spawn(self, work: _Work) -> asyncio.Task[None]:
        self._rows[work.entry.position] = work
        return self._keep(self._follow(work), work.release_slot)

    def _keep(
        self, following: Coroutine[Any, Any, None], on_end: Callable[[], None] = lambda: None
    ) -> asyncio.Task[None]:
        """Start a task that `_drain` waits for, and whose error ends the pass."""

        def on_done(task: asyncio.Task[None]) -> None:
            on_end()
            error = StoreUnavailable(_CLOSED) if task.cancelled() else task.exception()
            if error is not None and not self._error.done():
                self._error.set_result(error)
            self._tasks.remove(task)

        self._tasks.add(task := asyncio.create_task(following))
        task.add_done_callback(on_done)
        return task

    async def _drain(self) -> None:
        """Wait until all rows have ended or wait."""
        while True:
            if self._tasks:
                await asyncio.wait(self._tasks)
            await self._poll_released(rows_per_block(self._concurrency.limit))
            await self._decided.join()
            if not self._tasks:
                return

    async def _admit_queued(self) -> None:
        stalled_since = time.monotonic()
        ended = self._head.ended
        while True:
            # Waiting rows need polling, because other drivers free budget without a notice.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_ADMISSION_POLL_S if self._starts else None):
                    await self._has_changed.wait()
            self._has_changed.clear()
            positions = list(itertools.islice(self._starts, CHUNK_ROWS))
            if not positions:
                continue
            head, answers = await self._table.share(partial(self._admit, positions), positions)
            self._head = head
            for position, entry in answers.items():
                if not (future := self._starts.pop(position)).done():
                    future.set_result(entry)
            if self._starts and len(answers) == len(positions):
                self._has_changed.set()
            if (
                answers
                or head.ended != ended
                or any(
                    work.is_started and work.entry.status == "running"
                    for work in self._rows.values()
                )
            ):
                stalled_since = time.monotonic()
                ended = head.ended
            elif time.monotonic() - stalled_since > self._client.lease_ttl_s:
                await self._adopt_running()
                stalled_since = time.monotonic()

    def _admit(
        self, positions: Sequence[int], transaction: Transaction
    ) -> tuple[Head, dict[int, Entry | None]]:
        answers: dict[int, Entry | None] = {}
        head = transaction.head
        rule = self._concurrency
        if head.has_effects:
            rule.note_effect()
        self._note_pace(head)
        for position in positions:
            entry = transaction.get(position)
            work = self._rows.get(position)
            # The start may have been cancelled while this change was queued.
            is_stopped = self._starts[position].cancelled()
            # A row with other content may have taken this row's id.
            is_replaced = work is not None and work.entry.content != entry.content
            is_ordered = entry.status == "pending" and bool(head.awaited_by(entry))
            if is_stopped or is_replaced or is_ordered or (entry.is_gone and not entry.has_run):
                answers[position] = None
                continue
            if work is None or entry.status != "pending":
                answers[position] = entry
                continue
            verdict = start_row_or_pause(head, entry, self._version.id)
            if verdict == "wait":
                is_canary = 0 < head.settings.canary <= (head.canary_started or 0)
                head.pace = (rule.limit * rule.parts, "canary" if is_canary else "budget", "")
                break
            code = entry.code or self._version.code
            answers[position] = (
                None if verdict == "paused" else transaction.put(replace(verdict, code=code))
            )
        return transaction.head, answers

    async def _adopt_running(self) -> None:
        """Follow the running rows that block new rows, in case their driver has died."""
        async for entries in self._table.scan(["running"]):
            for entry in entries:
                if (started := self._starts.pop(entry.position, None)) and not started.done():
                    started.set_result(
                        entry if entry.content == self._rows[entry.position].entry.content else None
                    )
            found = await self._select_continuable(entries, is_first=False)
            # This driver may have started following some of these rows meanwhile.
            if tasks := [self._spawn(_Work(e)) for e in found if e.position not in self._rows]:
                await asyncio.wait(tasks)

    # --- following a row ---

    async def _follow(self, work: _Work) -> None:
        try:
            if work.entry.status == "pending":
                started = self._starts[work.entry.position] = (
                    asyncio.get_running_loop().create_future()
                )
                self._has_changed.set()
                if (entry := await started) is None:
                    return
                work.entry = entry
            if work.entry.status in _ACTIVE and work.entry.left_as is None:
                work.is_started = True
                await self._run_row(work)
        finally:
            del self._rows[work.entry.position]
            self._concurrency.discard(work.entry.position)
            run_id = self._table.run_id(work.entry)
            self._executing.pop(run_id, None)
            is_released = work.entry.is_in_review and work.entry.position not in self._unresumable
            if is_released and work.has_command:
                self._decided.put_nowait(work.entry.position)
            elif is_released:
                self._released[run_id] = work.entry.position
            if self._starts:
                self._has_changed.set()

    async def _run_row(self, work: _Work) -> None:
        try:
            self._unresumable.discard(work.entry.position)
            await self._apply_request(work)
            if work.entry.status not in _ACTIVE:
                return
            if work.entry.status == "waiting" and not work.entry.needs_decision:
                work.entry = await self._table.update(work.entry.position, _mark_resumed)
            if (work.entry.version, work.entry.code) != (self._version.id, self._version.code):
                await self._note_version(work)
                # `_note_version` may have queued the row for a new check.
                await self._apply_request(work)
            if work.entry.status in _ACTIVE:
                await self._execute(work)
        except _OUTAGES:
            # A store outage affects the whole batch, so it is not recorded as this row's error.
            raise
        except AgentRaftError as error:
            if isinstance(error, ArchiveFileMissing):
                self._missing = error
            await self._record_error(work, error)

    async def _apply_request(self, work: _Work) -> None:
        while work.entry.redo is not None and work.entry.status == "running":
            may_be_new = self._may_be_new(work.entry)
            work.entry = await self._generations.advance(work.entry, may_be_new=may_be_new)

    async def _note_version(self, work: _Work) -> None:
        """Record that a run continues with other settings or code. Raises FingerprintMismatch.

        If the run could act on outputs that a new check has not seen, it is queued for that check.
        """
        run_id = self._table.run_id(work.entry)
        generation = work.entry.generation
        is_unchecked = False

        def add(head: Head, entry: Entry) -> Entry | None:
            if entry.generation != generation:
                return None
            # Only the latest version may replace a run, or two drivers would take turns.
            if is_unchecked and head.version == self._version.id and entry.status in _ACTIVE:
                redo = entry.redo or Redo(status=entry.status, origin="check")
                return replace(entry, status="running", redo=redo)
            version = self._version.append_to(entry.version)
            return replace(entry, version=version, code=self._version.code)

        with contextlib.suppress(RunNotFound):  # This driver may be about to create the run.
            if await self._client.has_ended(run_id):
                return
            await self._client.check_can_continue(run_id, self._coordinator.compiled)
            is_unchecked = await self._generations.has_unchecked_outputs(work.entry)
        entry = await self._table.update(work.entry.position, add)
        if is_unchecked:
            work.entry = entry

    async def _execute(self, work: _Work) -> None:
        """Follow a run until it ends or cannot continue, and record its waits and its result."""
        entry = work.entry
        coordinator = self._coordinator
        # An older row is only resumed. If its run has expired, a new start would repeat its work.
        task = work.task if self._may_be_new(entry) else None

        def note(wait: RunWait) -> None:
            if waits_only_for_humans(wait.waits):
                # The wait for a human must not count as the row's latency.
                self._concurrency.end(entry.position, time.monotonic())
            work.wait = wait
            work.wake()

        run_id = self._table.run_id(entry)
        seen = None
        connection = coordinator.connection
        if task is None:
            following = connection.resume(run_id, coordinator.on_event, note)
        else:
            following = connection.start(run_id, task, self._budget, coordinator.on_event, note)
        running = asyncio.create_task(following)
        running.add_done_callback(work.wake)
        self._executing[run_id] = work
        self._concurrency.start(entry.position, time.monotonic())
        try:
            while not running.done():
                work.woken = asyncio.get_running_loop().create_future()
                wait = work.wait
                is_stuck = wait is not None and self._is_stuck(wait)
                if (
                    wait is not None
                    and is_stuck
                    and run_id in await find_undecided_runs(self._client.store, [run_id])
                ):
                    await _cancel(running)
                    is_blocked = wait.resume_at is None and not waits_only_for_humans(wait.waits)
                    cause = wait_cause(wait.waits)
                    cause["reason"] = (
                        f"{self._outages.explain(wait.waits[0])} {cause['reason']}".lstrip()
                    )
                    await self._record(work, status="waiting", is_blocked=is_blocked, **cause)
                    return
                if wait is not None and wait is not seen:
                    seen = wait
                    await self._record(work, None, **({} if wait.stop else {"status": "running"}))
                stop = None if wait is None else wait.stop
                if stop is not None:
                    # A row that waits for a human leaves memory, and returns after a decision.
                    work.has_command = False
                    if run_id in await find_undecided_runs(self._client.store, [run_id]):
                        stop()
                # Poll a waiting run, because this process is not notified if another process
                # resumes it and it waits again.
                await (
                    asyncio.wait([work.woken], timeout=_TICK_S) if is_stuck or stop else work.woken
                )
        finally:
            await _cancel(running)
        self._concurrency.end(entry.position, time.monotonic())
        result = running.result()
        if result.status in FINISHED:  # The next start then shares a write with this result.
            work.release_slot()
            self._ended_rows += 1
            await self._record(work, RunOutcome(result))
            return
        if result.status == "waiting" and not result.is_parked:
            result.raise_for_error()
        if not (work.entry.is_in_review and work.entry.log_index == result.totals.log_index):
            await self._record(work, status="waiting")

    def _is_stuck(self, wait: RunWait) -> bool:
        """Return True if the driver should stop waiting for a run.

        That is the case if the run needs an operator, waits for a human until a deadline, or would
        delay pausing the batch.
        """
        return (
            wait.stop is None
            if waits_only_for_humans(wait.waits)
            else wait.resume_at is None or self._head.pause is not None
        )

    async def _record(
        self, work: _Work, outcome: RunOutcome | None = None, **overrides: Any
    ) -> None:
        """Copy the outcome of a run into its row. If no outcome is given, read it from the log."""
        outcome = outcome or await read_outcome(self._client, self._table.run_id(work.entry))
        work.entry = await self._table.update(
            work.entry.position,
            partial(record_outcome_and_check_limits, work.entry, outcome, **overrides),
        )
        if work.entry.answers is not None:
            stages = work.entry.answers.stages.items()
            self._watched_stages.update((name, use.watch) for name, use in stages if use.watch)
            await self._publish_stopped_stages()
        if work.entry.effects:
            self._concurrency.note_effect()
        if self._starts:
            self._has_changed.set()
        with contextlib.suppress(InvalidAnswer):  # It stops the reports that would use the grade.
            await self._grader.grade_row(work.entry, work.task)

    async def _publish_stopped_stages(self) -> None:
        """Tell the owners of the batch's runs about a stage whose drift has just been found."""
        stopped = (await self._table.head(max_age_s=_TICK_S)).stopped_stages
        if stopped != self._stopped_stages:
            self._stopped_stages = stopped
            await publish_budget(self._client.logs, self._table)

    async def _record_error(self, work: _Work, error: AgentRaftError) -> None:
        """Record that a row cannot be started, resumed or retried."""
        position = work.entry.position
        cause = error_cause(error)
        if work.entry.redo is not None:
            work.entry = await self._table.update(position, partial(_redo_failed, cause["reason"]))
            if work.entry.status in FINISHED:
                return
        try:
            await self._record(work, status="waiting", **cause)
            self._unresumable.add(position)
        except (RunNotFound, RunExpired, LogCorrupted) as unreadable:
            never_started = isinstance(unreadable, RunNotFound) and self._may_be_new(work.entry)
            await self._table.update(
                position,
                partial(_reset_rejected, cause)
                if never_started
                else partial(fail_unreadable_row, unreadable, work.entry),
            )

    # --- watching the batch ---

    async def _watch(self) -> None:
        progress_at = time.monotonic()
        succeeded = self._head.counts["succeeded"]
        while True:
            await asyncio.sleep(_TICK_S)
            await self._poll_released(CHUNK_ROWS)
            self._head = await self._table.head(max_age_s=_TICK_S)
            if time.time() - self._head.updated_at > _PROBE_S:
                self._head = await self._table.change_head(_touch)
            if self._head.pause is not None:
                await self._release_parked()
            elif self._head.counts["succeeded"] != succeeded:
                progress_at = time.monotonic()
                succeeded = self._head.counts["succeeded"]
            elif is_failing(self._head) or (
                time.monotonic() - progress_at
                > _BREAKER_COOLDOWNS * self._coordinator.compiled.policy.cooldown_s + _TICK_S
            ):
                await self._pause_if_breaker_stays_open()
            if self._on_head is not None:
                self._on_head(self._head)

    async def _watch_resources(self) -> None:
        """While no row ends, record the resource or service for which the rows are waiting."""
        while True:
            ended = self._head.ended
            failed = self._head.counts["failed"]
            await asyncio.sleep(_SHORTAGE_S)
            is_stalled = self._head.ended == ended
            shortage = self._table.sealer.shortage
            if is_stalled and not shortage:
                shortage = await self._coordinator.connection.shortage()
            is_overloaded = is_stalled and self._concurrency.bottleneck == "overload"
            # Rows that fail are no sign that the service has recovered.
            has_no_result = self._head.ended - ended <= max(0, self._head.counts["failed"] - failed)
            outage = await self._describe_outage() if has_no_result else ""
            has_changed = (shortage, outage) != (self._shortage, self._outage)
            self._shortage = shortage
            self._outage = outage
            # Otherwise the pace is only stored when a row starts.
            if has_changed or (is_overloaded and self._head.pace != self._pace()):
                self._head = await self._table.change_head(self._note_pace)

    def _pace(self) -> tuple[int, Bottleneck, str]:
        rule = self._concurrency
        bottleneck = "resources" if self._shortage else rule.bottleneck
        if self._outage and bottleneck not in ("resources", "overload"):
            bottleneck = "outage"
        return (rule.limit * rule.parts, bottleneck, self._shortage or self._outage)

    def _note_pace(self, head: Head) -> None:
        head.pace = self._pace()

    async def _describe_outage(self) -> str:
        refused = [
            run_id
            for run_id, work in self._executing.items()
            if self._concurrency.was_refused(work.entry.position)
        ]
        return await self._outages.describe(self._executing, refused)

    async def _find_parked_rows(self) -> tuple[list[_Work], bool]:
        """Return the rows marked as running whose runs are in fact waiting.

        The second value is True if that applies to every running row.
        """
        works = [
            work
            for work in self._rows.values()
            if work.is_started and work.entry.status == "running"
        ]
        metas = await self._client.store.metas([self._table.run_id(work.entry) for work in works])
        parked = [
            work
            for work, meta in zip(works, metas, strict=True)
            if isinstance(meta, RunMeta) and meta.status == "parked"
        ]
        return parked, len(parked) == len(works)

    async def _read_state(self, run_id: str) -> RunState | None:
        # The task that follows the row reports these errors.
        with contextlib.suppress(RunNotFound, RunExpired, LogCorrupted):
            return await self._client.logs.fold(run_id)
        return None

    async def _read_waits(self, work: _Work) -> tuple[Wait, ...]:
        state = await self._read_state(self._table.run_id(work.entry))
        if state is None:
            return ()
        return state.parked or ()

    async def _release_parked(self) -> None:
        """Stop following the waiting runs, so that `run` can return when the batch is paused."""
        for work in (await self._find_parked_rows())[0]:
            if (waits := await self._read_waits(work)) and not waits_only_for_humans(waits):
                work.wait = RunWait(waits, time.time(), None)
                work.wake()

    async def _pause_if_breaker_stays_open(self) -> None:
        """Pause the batch if a breaker stays open, since its rows would otherwise wait forever."""
        parked, are_all = await self._find_parked_rows()
        scopes = (
            [wait.message for wait in await self._read_waits(parked[0]) if wait.kind == "breaker"]
            if parked and are_all
            else []
        )
        if scopes:
            reason = (
                f"The breaker of {scopes[0]} stays open because its attempts keep failing. Fix "
                "the cause or set a higher failure_threshold, and run the batch again."
            )
            self._head = await self._table.change_head(lambda head: pause(head, "blocked", reason))


def _prepare_remote_driver(
    name: str, version: PipelineVersion, rule: AdaptiveConcurrency, coordinator: CoordinatorPort
) -> RunPartition:
    """Return the function that runs the partitions of a batch in a `RemoteDriver`."""
    table = BatchTable(coordinator.client.logs, name)
    table.sealer.seal_page = coordinator.connection.seal_page or table.sealer.seal_page
    slots = RowSlots(rule)

    async def run(rows: bytes, on_started: Callable[[], object]) -> dict[str, int]:
        with coordinator.client.store.without_deadline():
            driver = BatchDriver(coordinator, table, await table.head(_TICK_S), version)
            return await driver.run_rows(decode_partition(rows), slots, on_started)

    return run


async def _register(
    rows: Sequence[InputRow], input_id: str, transaction: Transaction
) -> list[Entry]:
    """Add a block of rows, and return their entries."""
    entries = []
    for row, old in zip(rows, await transaction.find([row.key for row in rows]), strict=True):
        entry = register_row(old, row, transaction.head.size)
        if old is None and input_id in transaction.head.cancelled_inputs:
            entry = cancel_entry(entry)
        entry = (transaction.add if old is None else transaction.put)(entry)
        if entry.cause == "DuplicateId" and entry.id is not None and transaction.head.erased:
            [first] = await transaction.find([key_of(transaction.head.salt, entry.id)])
            if first is not None and first.is_erased:  # The id may be personal data.
                entry = transaction.erase(entry)
        entries.append(entry)
    return entries


def _is_input_of(row: InputRow, entry: Entry) -> bool:
    source = (entry.redo and entry.correction) or entry
    return row.task is not None and row.content == source.content


def _touch(head: Head) -> None:
    head.updated_at = time.time()


def _mark_resumed(_: Head, entry: Entry) -> Entry | None:
    is_due = entry.status == "waiting" and entry.left_as is None
    return replace(entry, status="running") if is_due else None


def _reset_unstarted(_: Head, entry: Entry) -> Entry | None:
    return (
        replace(entry, status="pending")
        if entry.status == "running" and not entry.log_index
        else None
    )


def _reset_rejected(cause: Cause, head: Head, entry: Entry) -> Entry | None:
    """Return a row reset to pending because its run could not be created.

    An import error is one such cause. Return None if the row is not running or already has a run.
    """
    if entry.status != "running" or entry.log_index:
        return None
    new = replace(entry, status="pending", **cause)
    record_end_and_check_limits(head, entry, new, RunTotals(), is_blocked=True)
    return new


def _redo_failed(reason: str, _: Head, entry: Entry) -> Entry | None:
    if entry.redo is None:
        return None
    status = entry.redo.status
    return replace(entry, status=status, redo=None, reason=f"The row cannot run again: {reason}")


async def _cancel(task: asyncio.Task[RunResult]) -> None:
    if task.cancel():
        await asyncio.gather(task, return_exceptions=True)
