"""The driver that runs a batch's rows with limited concurrency.

Any number of drivers may run one batch concurrently, and a driver may crash at any time. A row is
marked as running before its run is created, run ids are derived from row ids, and a result that was
not copied to its row is still in the run's log.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from msgspec.structs import replace

from agentraft_ray._protocol.records import Wait, waits_only_for_humans
from agentraft_ray._runtime.notices import Notice
from agentraft_ray._runtime.run_log import GradedTask
from agentraft_ray._runtime.window import OnWaiting, RunWait, RunWindow, undecided
from agentraft_ray._values.codec import decode_output
from agentraft_ray.batch._concurrency import INITIAL_CONCURRENCY, AdaptiveConcurrency
from agentraft_ray.batch._coordinator_port import CoordinatorPort
from agentraft_ray.batch._generations import Generations
from agentraft_ray.batch._grading import Grader
from agentraft_ray.batch._input import InputRow
from agentraft_ray.batch._limits import admit, is_failing, note_end, pause, run_budget
from agentraft_ray.batch._outcomes import (
    FINISHED,
    RunOutcome,
    applied,
    error_text,
    lost,
    read_outcome,
    refresh,
    wait_text,
)
from agentraft_ray.batch._planner import check_ids
from agentraft_ray.batch._results import RowStatus
from agentraft_ray.batch._revisions import registered
from agentraft_ray.batch._slots import RowSlots
from agentraft_ray.batch._table import CHUNK_ROWS, BatchTable, Entry, Head, Transaction
from agentraft_ray.batch._versions import PipelineVersion
from agentraft_ray.checkpoint.base import RunMeta
from agentraft_ray.errors import (
    AgentRaftError,
    DurabilityUnverified,
    LogCorrupted,
    RunExpired,
    RunNotFound,
    StoreFull,
    StoreUnavailable,
)
from agentraft_ray.limits import Limits
from agentraft_ray.pipeline import Task
from agentraft_ray.result import RunResult

__all__ = ["BatchDriver", "rows_per_block"]

_BLOCK_FACTOR = 4  # A block has this many rows for each row that may run concurrently.
# The interval between reads of the batch's counters, which show progress and pauses by other
# processes.
_TICK_S = 0.5
_ADMISSION_POLL_S = 0.1
# A batch pauses when no row has succeeded for this many cooldowns of an open breaker.
_BREAKER_COOLDOWNS = 3
# How long another driver may take to create the run of a row that it has marked as running.
_CREATION_GRACE_S = 1.0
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
    task: Task | None = None
    is_started: bool = False
    has_command: bool = False  # Whether a decision arrived while the row was being released.
    wait: RunWait | None = None
    woken: asyncio.Future[None] | None = None
    on_end: Callable[[], None] = lambda: None  # called before the result of its run is copied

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
        self._on_head = on_head
        self._budget = run_budget(head.settings, coordinator.compiled.plan)
        self._version = version
        self._generations = Generations(coordinator, table, version, self._budget)
        self._grader = Grader(self._client, table, coordinator.compiled.functions[-1])
        self._rows: dict[int, _Work] = {}
        self._unresumable: set[int] = set()  # The positions of rows that wait because of an error.
        self._starts: dict[int, asyncio.Future[Entry | None]] = {}
        self._has_changed = asyncio.Event()
        self._concurrency = AdaptiveConcurrency(head.settings.max_concurrency)
        # By run id: the rows being followed, and the positions of the rows left to a human.
        self._executing: dict[str, _Work] = {}
        self._released: dict[str, int] = {}
        self._decided: asyncio.Queue[int] = asyncio.Queue()

    async def run(self, chunks: _Chunks, *, completes_input: bool) -> None:
        """Continue the unfinished rows, run the given rows, and wait for other drivers."""
        await self._supervised(self._run(chunks, completes_input=completes_input))

    async def process(self, chunks: _Chunks, slots: RowSlots) -> list[tuple[InputRow, int]]:
        """Run exactly the given rows, one per slot, and return them with their batch positions."""
        rows: list[tuple[InputRow, int]] = []

        async def items() -> AsyncIterator[_Work]:
            async for row, entry in self._register(chunks):
                rows.append((row, entry.position))
                if (
                    entry.status not in FINISHED
                    and row.content == ((entry.redo and entry.correction) or entry).content
                    and row.task is not None
                ):
                    yield _Work(entry, _task_of(row))

        self._concurrency = slots.rule
        await self._supervised(self._drain(items(), slots))
        return rows

    async def _run(self, chunks: _Chunks, *, completes_input: bool) -> None:
        async def items() -> AsyncIterator[_Work]:
            async for work in self._unfinished(is_first=True):
                yield work
            if self._head.pause is None:
                async for row, entry in self._register(chunks):
                    if self._head.pause is not None:
                        return
                    if entry.status == "pending" and not entry.has_run:
                        yield _Work(entry, _task_of(row))
                if completes_input:
                    await self._table.change_head(_mark_read)

        await self._drain(items())
        # Repeat until nothing changes, to finish the rows of other drivers and to handle decisions
        # and retries that arrived meanwhile.
        while self._head.pause is None:
            before = await self._table.head()
            await self._drain(self._unfinished(is_first=False))
            self._head = await self._table.head()
            if (self._head.ended, self._head.counts) == (before.ended, before.counts):
                return

    async def _supervised(self, work: Awaitable[None]) -> None:
        tasks = [
            asyncio.ensure_future(coroutine)
            for coroutine in (work, self._admit_queued(), self._watch(), self._continue_decided())
        ]
        try:
            with self._coordinator.connection.notices.listening(self._on_notice):
                done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            done.pop().result()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            await self._table.flush()

    def _on_notice(self, run_id: str, notice: Notice) -> None:
        if notice == "overload" and run_id in self._executing:
            self._concurrency.refuse(self._executing[run_id].entry.position)
        elif notice == "effect" and run_id in self._executing:
            self._concurrency.note_effect()
        elif run_id in self._executing:
            self._executing[run_id].has_command = True
        elif notice == "changed" and run_id in self._released:
            self._decided.put_nowait(self._released.pop(run_id))

    async def _continue_decided(self) -> None:
        """Follow released rows again as soon as they receive a decision."""

        async def items() -> AsyncIterator[Task | str]:
            while True:
                yield str(await self._decided.get())

        async def follow(position: Task | str, _: OnWaiting) -> RunResult:
            for entry in await self._table.entries([int(str(position))]):
                is_free = entry.position not in self._rows and self._head.pause is None
                if is_free and entry.status == "waiting":
                    self._rows[entry.position] = _Work(entry)
                    await self._follow(position, _stop_following)
            self._decided.task_done()
            return RunResult(str(position), success=True)

        window = RunWindow(follow, self._undecided, lambda: self._concurrency.limit)
        await _exhaust(window, items())

    # --- finding rows ---

    async def _register(self, chunks: _Chunks) -> AsyncIterator[tuple[InputRow, Entry]]:
        is_first = True
        async for rows in chunks:
            if is_first:
                await check_ids(self._table, rows[0])
            is_first = False
            for pair in zip(
                rows, await self._table.transact(partial(_register, rows)), strict=True
            ):
                yield pair

    async def _unfinished(self, *, is_first: bool) -> AsyncIterator[_Work]:
        """Yield the rows that can continue without being read from the input again.

        Only the first pass retries rows that were waiting for an operator to fix an error.
        """
        # Pending rows come last, because they may be unable to start until the other rows end.
        passes: list[list[RowStatus]] = [["running", "waiting"], ["pending"]]
        for statuses in passes:
            async for entries in self._table.scan(statuses):
                for entry in await self._continuable(entries, is_first=is_first):
                    if self._head.pause is not None:
                        return
                    yield _Work(entry)

    async def _continuable(self, entries: Sequence[Entry], *, is_first: bool) -> list[Entry]:
        entries = [
            entry
            for entry in entries
            if entry.has_run
            and entry.position not in self._rows
            and not (entry.status == "waiting" and entry.position in self._unresumable)
        ]
        idle = {
            self._table.run_id(row): row
            for row in entries
            if row.status == "waiting" and (row.needs_decision or not is_first)
        }
        skipped = (
            {idle[run_id].position for run_id in await undecided(self._client.store, list(idle))}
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
        missing = await self._without_run(
            [entry for entry in found if entry.status == "running" and self._may_be_new(entry)]
        )
        if missing and not is_first:
            await asyncio.sleep(_CREATION_GRACE_S)
            missing = await self._without_run(missing)
        await self._table.update_many([(entry.position, _unstarted) for entry in missing])
        return [entry for entry in found if entry not in missing]

    async def _without_run(self, entries: Sequence[Entry]) -> list[Entry]:
        metas = await self._client.store.metas([self._table.run_id(entry) for entry in entries])
        return [entry for entry, meta in zip(entries, metas, strict=True) if meta is None]

    def _may_be_new(self, entry: Entry) -> bool:
        """Return True if a row started recently and no run has been recorded for it.

        If its run is missing from the store, the run was then never created, rather than expired.
        """
        limits: Limits = getattr(self._client.store, "limits", Limits())
        remembered_s = max(limits.retention_s, limits.idempotency_ttl_s)
        return (
            not entry.log_index
            and not entry.generation
            and time.time() - entry.started_at < remembered_s
        )

    async def _drain(self, items: AsyncIterator[_Work], slots: RowSlots | None = None) -> None:
        async def positions() -> AsyncIterator[str]:
            async for work in items:
                if work.entry.position not in self._rows:
                    self._rows[work.entry.position] = work
                    yield str(work.entry.position)

        limit = self._head.settings.max_concurrency or INITIAL_CONCURRENCY
        if slots is None:
            window = RunWindow(self._follow, self._undecided, lambda: self._concurrency.limit)
        else:
            # Queue a whole block for the slots. Otherwise concurrent blocks would end together and
            # leave the slots empty.
            window = RunWindow(
                partial(self._follow_in_slot, slots), self._undecided, rows_per_block(limit)
            )
        await _exhaust(window, positions())
        await self._decided.join()

    async def _undecided(self, positions: Sequence[str]) -> set[str]:
        works = (self._rows.get(int(position)) for position in positions)
        by_run = {
            self._table.run_id(work.entry): str(work.entry.position)
            for work in works
            if work is not None
        }
        return {by_run[run_id] for run_id in await undecided(self._client.store, list(by_run))}

    # --- starting rows ---

    async def _admit_queued(self) -> None:
        stalled_since, ended = time.monotonic(), self._head.ended
        while True:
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
            if len(answers) == len(positions):
                self._has_changed.set()
            if (
                answers
                or head.ended != ended
                or any(
                    work.is_started and work.entry.status == "running"
                    for work in self._rows.values()
                )
            ):
                stalled_since, ended = time.monotonic(), head.ended
            elif time.monotonic() - stalled_since > self._client.lease_ttl_s:
                await self._adopt_running()
                stalled_since = time.monotonic()

    def _admit(
        self, positions: Sequence[int], transaction: Transaction
    ) -> tuple[Head, dict[int, Entry | None]]:
        answers: dict[int, Entry | None] = {}
        head, rule = transaction.head, self._concurrency
        if head.has_effects:
            rule.note_effect()
        head.pace = (rule.limit, rule.bottleneck)
        for position in positions:
            entry, work = transaction.get(position), self._rows.get(position)
            # The start may have been cancelled while this change was queued.
            is_stopped = self._starts[position].cancelled()
            # A row with other content may have taken this row's id.
            is_replaced = work is not None and work.entry.content != entry.content
            if is_stopped or is_replaced:
                answers[position] = None
                continue
            verdict = (
                admit(transaction.head, entry, self._version.id)
                if entry.status == "pending"
                else entry
            )
            if verdict == "wait":
                is_canary = 0 < head.settings.canary <= (head.canary_started or 0)
                head.pace = (rule.limit, "canary" if is_canary else "budget")
                break
            answers[position] = None if verdict == "paused" else verdict
            if isinstance(verdict, Entry):
                transaction.put(verdict)
        return transaction.head, answers

    async def _adopt_running(self) -> None:
        """Follow the running rows that block new rows, in case their driver has died."""
        async for entries in self._table.scan(["running"]):
            for entry in entries:
                if (
                    started := self._starts.pop(entry.position, None)
                ) is not None and not started.done():
                    started.set_result(
                        entry if entry.content == self._rows[entry.position].entry.content else None
                    )
            found = await self._continuable(entries, is_first=False)
            # This driver may have started following some of these rows meanwhile.
            works = [_Work(entry) for entry in found if entry.position not in self._rows]
            self._rows |= {work.entry.position: work for work in works}
            await asyncio.gather(
                *(self._follow(str(work.entry.position), _stop_following) for work in works)
            )

    # --- following a row ---

    async def _follow_in_slot(
        self, slots: RowSlots, position: Task | str, on_waiting: OnWaiting
    ) -> RunResult:
        """Follow a row's run while holding a slot that is shared with other drivers.

        The slot is released when the run ends or waits for a human.
        """

        def note(wait: RunWait) -> None:
            if wait.stop is not None:
                slot.close()
            on_waiting(wait)

        await slots.acquire()
        with contextlib.ExitStack() as slot:
            slot.callback(slots.release)
            self._rows[int(str(position))].on_end = slot.close
            return await self._follow(position, note)

    async def _follow(self, position: Task | str, on_waiting: OnWaiting) -> RunResult:
        work = self._rows[int(str(position))]
        try:
            if work.entry.status == "pending":
                started = self._starts[work.entry.position] = (
                    asyncio.get_running_loop().create_future()
                )
                self._has_changed.set()
                work.entry = await started or work.entry
            if work.entry.status in ("running", "waiting"):
                work.is_started = True
                await self._run_row(work, on_waiting)
        finally:
            del self._rows[work.entry.position]
            self._concurrency.discard(work.entry.position)
            run_id = self._table.run_id(work.entry)
            self._executing.pop(run_id, None)
            if work.entry.is_in_review and work.has_command:
                self._decided.put_nowait(work.entry.position)
            elif work.entry.is_in_review:
                self._released[run_id] = work.entry.position
            self._has_changed.set()
        return RunResult(str(position), success=True)

    async def _run_row(self, work: _Work, on_waiting: OnWaiting) -> None:
        try:
            self._unresumable.discard(work.entry.position)
            while work.entry.redo is not None and work.entry.status == "running":
                may_be_new = self._may_be_new(work.entry)
                work.entry = await self._generations.advance(work.entry, may_be_new=may_be_new)
            if work.entry.status not in ("running", "waiting"):
                return
            if work.entry.status == "waiting" and not work.entry.needs_decision:
                work.entry = await self._table.update(work.entry.position, _resumed)
            if work.entry.version != self._version.id:
                await self._note_version(work)
            await self._execute(work, on_waiting)
        except _OUTAGES:
            raise
        except AgentRaftError as error:
            await self._record_error(work, error)

    async def _note_version(self, work: _Work) -> None:
        """Record that a run continues with other prompts. Raises FingerprintMismatch."""
        run_id, generation = self._table.run_id(work.entry), work.entry.generation

        def add(_: Head, entry: Entry) -> Entry | None:
            version = self._version.added_to(entry.version)
            return replace(entry, version=version) if entry.generation == generation else None

        with contextlib.suppress(RunNotFound):  # This driver may be about to create the run.
            if await self._client.has_ended(run_id):
                return
            await self._client.check_pipeline_unchanged(run_id, self._coordinator.compiled)
        await self._table.update(work.entry.position, add)

    async def _execute(self, work: _Work, on_waiting: OnWaiting) -> None:
        """Follow a run until it ends or cannot continue, and record its waits and its result."""
        entry, coordinator = work.entry, self._coordinator
        task = work.task if self._may_be_new(entry) else None
        budget = None if task is None else self._budget

        def note(wait: RunWait) -> None:
            if waits_only_for_humans(wait.waits):
                self._concurrency.end(entry.position, time.monotonic())
            work.wait = wait
            work.wake()

        run_id, seen = self._table.run_id(entry), None
        running = asyncio.create_task(
            coordinator.connection.run(run_id, task, budget, coordinator.on_event, note)
        )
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
                    and run_id in await undecided(self._client.store, [run_id])
                ):
                    await _cancel(running)
                    cause, reason = wait_text(wait.waits)
                    is_blocked = wait.resume_at is None and not waits_only_for_humans(wait.waits)
                    await self._record(
                        work, status="waiting", cause=cause, reason=reason, is_blocked=is_blocked
                    )
                    return
                if wait is not None and wait is not seen:
                    seen = wait
                    await self._record(work, None, **({} if wait.stop else {"status": "running"}))
                    on_waiting(wait)
                # Poll a stuck run, because this process is not notified if another process resumes
                # it and it waits again.
                await asyncio.wait([work.woken], timeout=_TICK_S if is_stuck else None)
        finally:
            await _cancel(running)
        self._concurrency.end(entry.position, time.monotonic())
        work.on_end()
        result = running.result()
        if result.status == "waiting" and not result.is_parked:
            result.raise_for_error()
        await self._record(
            work, RunOutcome(result) if result.status in FINISHED else None, status="waiting"
        )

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
            work.entry.position, partial(applied, work.entry, outcome, **overrides)
        )
        if work.entry.effects:
            self._concurrency.note_effect()
        self._has_changed.set()
        await self._grader.graded(work.entry, work.task)

    async def _record_error(self, work: _Work, error: AgentRaftError) -> None:
        """Record that a row cannot be started, resumed or retried."""
        position, (cause, reason) = work.entry.position, error_text(error)
        if work.entry.redo is not None:
            work.entry = await self._table.update(position, partial(_redo_failed, reason))
            if work.entry.status in FINISHED:
                return
        try:
            await self._record(work, status="waiting", cause=cause, reason=reason)
            self._unresumable.add(position)
        except (RunNotFound, RunExpired, LogCorrupted) as unreadable:
            never_started = isinstance(unreadable, RunNotFound) and self._may_be_new(work.entry)
            await self._table.update(
                position,
                partial(_rejected, cause, reason)
                if never_started
                else partial(lost, unreadable, work.entry),
            )

    # --- watching the batch ---

    async def _watch(self) -> None:
        progress_at, succeeded = time.monotonic(), self._head.counts["succeeded"]
        while True:
            await asyncio.sleep(_TICK_S)
            self._head = await self._table.head()
            if self._head.pause is not None:
                await self._release_parked()
            elif self._head.counts["succeeded"] != succeeded:
                progress_at, succeeded = time.monotonic(), self._head.counts["succeeded"]
            elif is_failing(self._head) or (
                time.monotonic() - progress_at
                > _BREAKER_COOLDOWNS * self._coordinator.compiled.policy.cooldown_s + _TICK_S
            ):
                await self._pause_if_breaker_stays_open()
            if self._on_head is not None:
                self._on_head(self._head)

    async def _parked(self) -> tuple[list[_Work], bool]:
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

    async def _waits_of(self, work: _Work) -> tuple[Wait, ...]:
        # The task that follows the row reports these errors.
        with contextlib.suppress(RunNotFound, RunExpired, LogCorrupted):
            return (await self._client.logs.fold(self._table.run_id(work.entry))).parked or ()
        return ()

    async def _release_parked(self) -> None:
        """Stop following the waiting runs, so that `run` can return when the batch is paused."""
        for work in (await self._parked())[0]:
            if (waits := await self._waits_of(work)) and not waits_only_for_humans(waits):
                work.wait = RunWait(waits, time.time(), None)
                work.wake()

    async def _pause_if_breaker_stays_open(self) -> None:
        """Pause the batch if a breaker stays open, since its rows would otherwise wait forever."""
        parked, are_all = await self._parked()
        scopes = (
            [wait.detail for wait in await self._waits_of(parked[0]) if wait.kind == "breaker"]
            if parked and are_all
            else []
        )
        if scopes:
            reason = (
                f"The breaker of {scopes[0]} stays open because its attempts keep failing. Fix "
                "the cause or set a higher failure_threshold, and run the batch again."
            )
            self._head = await self._table.change_head(lambda head: pause(head, "blocked", reason))


async def _register(rows: Sequence[InputRow], transaction: Transaction) -> list[Entry]:
    entries = []
    for row, old in zip(rows, await transaction.find([row.key for row in rows]), strict=True):
        entries.append(entry := registered(old, row, transaction.head.size))
        (transaction.add if old is None else transaction.put)(entry)
    return entries


def _task_of(row: InputRow) -> Task | None:
    if (task := row.task) is None:
        return None
    return (GradedTask if task.is_graded else Task)(task.goal, decode_output(task.inputs), task.id)


def _mark_read(head: Head) -> None:
    head.is_read, head.expected = True, None


def _resumed(_: Head, entry: Entry) -> Entry | None:
    return replace(entry, status="running") if entry.status == "waiting" else None


def _unstarted(_: Head, entry: Entry) -> Entry | None:
    return (
        replace(entry, status="pending")
        if entry.status == "running" and not entry.log_index
        else None
    )


def _rejected(cause: str, reason: str, head: Head, entry: Entry) -> Entry | None:
    """Return a row reset to pending because its run could not be created.

    An import error is one such cause. Return None if the row is not running or already has a run.
    """
    if entry.status != "running" or entry.log_index:
        return None
    new = replace(entry, status="pending", cause=cause, reason=reason)
    note_end(head, entry, new, is_blocked=True)
    return new


def _redo_failed(reason: str, _: Head, entry: Entry) -> Entry | None:
    if entry.redo is None:
        return None
    status = entry.redo.status
    return replace(entry, status=status, redo=None, reason=f"The row cannot run again: {reason}")


async def _exhaust(window: RunWindow, positions: AsyncIterator[Task | str]) -> None:
    async with contextlib.aclosing(window.results(positions)) as results:
        async for result in results:
            # The errors of rows are stored in the table, so this error concerns the whole batch.
            if result.error is not None:
                result.raise_for_error()


def _stop_following(wait: RunWait) -> None:
    if wait.stop is not None:
        wait.stop()


async def _cancel(task: asyncio.Task[RunResult]) -> None:
    if task.cancel():
        await asyncio.gather(task, return_exceptions=True)
