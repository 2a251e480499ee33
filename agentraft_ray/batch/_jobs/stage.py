"""The stage between a driver's input and its slots, in which rows wait for their first replies.

A row has no run while it waits, and is only on disk. Afterwards it starts as usual.

New and changed rows go into a further job, for which the other rows do not wait. A second process
waits until the first has collected its jobs.
"""

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence

from msgspec import msgpack
from msgspec.structs import replace

from agentraft_ray._batch_table.counters import NOTHING
from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.table import CHUNK_ROWS, BatchTable
from agentraft_ray._core.log.lease import Owner
from agentraft_ray._core.log.tasks import restore_task
from agentraft_ray._providers.prices import load_catalogue
from agentraft_ray.batch._jobs import collector
from agentraft_ray.batch._jobs.buyer import Buyer
from agentraft_ray.batch._jobs.cache_trial import CacheTrial
from agentraft_ray.batch._jobs.faults import JobsStoppedError
from agentraft_ray.batch._jobs.ledger import JobLedger
from agentraft_ray.batch._jobs.quoting import count_longest_output
from agentraft_ray.batch._jobs.repeats import NextRun, NextRuns
from agentraft_ray.batch._jobs.rounds import Need, PurchaseRound, RowNeeds
from agentraft_ray.batch._jobs.scratch import ScratchList
from agentraft_ray.batch._jobs.steps import job_steps
from agentraft_ray.batch._rows.coordinator_port import CoordinatorPort
from agentraft_ray.batch._rows.limits import finish_canary_or_pause, is_failing, pause
from agentraft_ray.batch._rows.row_task import RowTask
from agentraft_ray.batch._rows.versions import PipelineVersion
from agentraft_ray.errors import AgentRaftError
from agentraft_ray.pipeline import StepContext

_Blocks = AsyncIterator[list[RowTask]]
_Drain = Callable[[], Awaitable[None]]

_LIVE_ROWS = 20  # The rows that a version runs live first, if the batch has no canary.
_decode_rows = msgpack.Decoder(list[RowTask]).decode


class JobStage:
    """One pass of a driver through this stage.

    Args:
        start: Starts rows, and returns when each has a slot.
    """

    def __init__(
        self,
        coordinator: CoordinatorPort,
        table: BatchTable,
        version: PipelineVersion,
        start: Callable[[Sequence[RowTask]], Awaitable[object]],
    ) -> None:
        client = coordinator.client
        self._compiled = coordinator.compiled
        self._logs = client.logs
        self._table = table
        self._version = version
        self._start = start
        self._requests = [
            request for step in job_steps(self._compiled) for request in step.requests
        ]
        self._next_runs = NextRuns(client.logs, table, version, self._requests)
        self._owner = Owner(client.store, client.lease_ttl_s, "batch-jobs-")
        self._ledger = JobLedger(client.logs, table, self._owner.id)
        self._timeout_s = self._compiled.plan.policies.outage_timeout_s
        servers = [request.config for request in self._requests]
        self._collector = collector.JobCollector(self._ledger, servers, self._timeout_s)
        self._trial = CacheTrial(client.logs, table, self._compiled.prices)
        self._buyers: list[Buyer] = []
        self._unread: list[RowTask] = []  # Rows of the input that no round has taken yet.
        self._has_bought = False  # Whether this pass has found or submitted a job.
        self._latest: list[int] = []  # The positions of the rows that have started last.

    async def run(self, blocks: _Blocks, drain: _Drain) -> None:
        """Start the queued rows and those of `blocks`, and collect all jobs, or stop at a pause.

        `drain` returns when the rows that have started have ended or wait.
        """
        async with self._owner, contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(self._collector.clients.aclose)
            waiting = stack.enter_context(contextlib.closing(ScratchList(self._logs)))
            unpaid = stack.enter_context(contextlib.closing(ScratchList(self._logs)))
            for request in self._requests:
                bodies = stack.enter_context(contextlib.closing(ScratchList(self._logs)))
                shared = self._ledger, self._collector, self._compiled.prices, self._timeout_s
                self._buyers.append(Buyer(request, bodies, *shared))
            try:
                await self._acquire()
                blocks = self._prepend_queued(blocks)
                if (await self._table.head()).prepaid != NOTHING:
                    blocks = self._yield_paid_rows_first(blocks, unpaid)
                await self._run_rounds(blocks, waiting, drain)
                await self._collector.advance_until(lambda head: not head.jobs)
            except JobsStoppedError as stop:
                if reasons := stop.args:
                    await self._table.change_head(lambda head: pause(head, "blocked", *reasons))

    async def _acquire(self) -> None:
        """Wait for the list of jobs, find out which of them exist, and end the obsolete jobs."""
        while not await self._ledger.acquire():
            if (await self._table.head()).pause is not None:
                raise JobsStoppedError
            await asyncio.sleep(collector.TICK_S)
        head = await self._table.head()
        sources = {request.source for request in self._requests if head.settings.provider_jobs}
        obsolete = {token for token, job in head.jobs.items() if job.source not in sources}
        self._collector.obsolete = obsolete

        def is_settled(head: Head) -> bool:
            is_known = all(job.state == "running" for job in head.jobs.values())
            return is_known and obsolete.isdisjoint(head.jobs)

        self._has_bought = bool((await self._collector.advance_until(is_settled)).jobs)

    async def _prepend_queued(self, blocks: _Blocks) -> _Blocks:
        async for entries in self._table.scan(["pending"]):
            yield [RowTask(entry) for entry in entries if entry.has_run and entry.left_as is None]
        async for block in blocks:
            yield block

    async def _yield_paid_rows_first(self, blocks: _Blocks, unpaid: ScratchList) -> _Blocks:
        """Yield the rows that have ordered all their replies before the others.

        Otherwise they would wait for the jobs of newer rows, or for a budget that they hold.
        """
        async for block in blocks:
            ordered = await self._collect_needs([row for row in block if row.entry.replies])
            paid = {row.entry.position for row in ordered if not row.needs}
            paid.update(row.entry.position for row in block if row.entry.status != "pending")
            unpaid.append(_encode_rows([row for row in block if row.entry.position not in paid]))
            yield [row for row in block if row.entry.position in paid]
        # A job that has lost all its rows must release its reserve.
        await self._collector.advance_until(lambda head: head.jobs.keys() <= head.awaited.keys())
        for data in unpaid:
            yield _decode_rows(data)

    async def _peek(self, blocks: _Blocks, count: int) -> list[RowTask]:
        """Return the next pending rows. Rows that have started need no reply, and continue."""
        while len(self._unread) < count and (block := await anext(blocks, None)) is not None:
            self._unread += [row for row in block if row.entry.status == "pending"]
            await self._start([row for row in block if row.entry.status != "pending"])
        return self._unread[:count]

    def _hold(self, count: int, waiting: ScratchList) -> None:
        """Move the next rows to chunks, in which earlier orders do not wait for new ones."""
        for _, rows in itertools.groupby(self._unread[:count], lambda row: bool(row.entry.replies)):
            waiting.append(_encode_rows(list(rows)))
        del self._unread[:count]

    async def _run_rounds(self, blocks: _Blocks, waiting: ScratchList, drain: _Drain) -> None:
        while await self._peek(blocks, 1):
            await drain()
            await self._table.change_head(self._judge_first_rows)
            head = await self._collector.read_head_unless_paused()
            if count := self._live_rows(head):
                rows = await self._peek(blocks, count)
                needs = await self._collect_needs(
                    rows
                )  # This withdraws the orders of another version.
                if head.settings.provider_jobs:
                    self._trial.note_pending(needs)
                self._hold(len(rows), waiting)
            else:
                await self._buy(head, blocks, waiting, drain)
            await self._release(waiting)

    def _judge_first_rows(self, head: Head) -> None:
        """Judge the canary or the first rows now, which would otherwise happen after the job."""
        finish_canary_or_pause(head)
        if head.settings.canary:
            has_passed = not head.is_canary
        else:
            has_ended = head.versions.get(self._version.id, 0) >= _LIVE_ROWS
            has_passed = has_ended and len(head.order.marks) >= _LIVE_ROWS and not is_failing(head)
        if has_passed and head.pause is None:
            head.proven_version = self._version.id

    def _live_rows(self, head: Head) -> int:
        """Return the number of rows that must start next without a job."""
        if not head.settings.provider_jobs:
            return CHUNK_ROWS
        if head.is_canary:
            return min(CHUNK_ROWS, max(1, head.settings.canary - (head.canary_started or 0)))
        if head.proven_version == self._version.id:
            return 0
        missing = _LIVE_ROWS - head.versions.get(self._version.id, 0)
        return missing if missing > 0 else _LIVE_ROWS

    async def _buy(self, head: Head, blocks: _Blocks, waiting: ScratchList, drain: _Drain) -> None:
        await load_catalogue()
        longest = count_longest_output(await self._sample_ended_rows())
        for buyer in self._buyers:
            buyer.prepare(longest, has_budget=head.has_budget)
        orders = PurchaseRound(
            self._table.name, head, self._buyers, self._compiled.plan.policies.budget
        )
        while not orders.is_full and (rows := await self._peek(blocks, CHUNK_ROWS)):
            needs = await self._collect_needs(rows)
            await self._trial.read_costs()
            self._trial.note_pending(needs)
            positions = self._trial.select_rows()
            if positions and orders.reserve_live_rows(len(positions)):
                await self._start_early(positions)
                await drain()
                continue
            self._hold(await orders.take(needs, self._trial.find_cheaper_live()), waiting)
            if not (orders.has_orders or head.jobs):  # Live rows need not wait for the whole input.
                await self._release(waiting)
        self._has_bought |= await orders.finish(is_first=not self._has_bought)

    async def _start_early(self, positions: Collection[int]) -> None:
        """Start some of the next rows without a job, and before the rows that wait for one."""
        rows = [row for row in self._unread if row.entry.position in positions]
        self._unread = [row for row in self._unread if row.entry.position not in positions]
        await self._start_rows(rows)

    async def _sample_ended_rows(self) -> list[Entry]:
        """Return some rows that show how long the replies of this version are."""
        if self._latest:
            return await self._table.entries(self._latest)
        async for entries in self._table.scan(["succeeded"]):
            if own := [entry for entry in entries if entry.version == self._version.id]:
                return own
        return []

    async def _collect_needs(self, rows: Sequence[RowTask]) -> list[RowNeeds]:
        """Return the requests that rows have not ordered, and withdraw their outdated orders."""
        head = await self._collector.read_head_unless_paused()
        entries = await self._table.entries([row.entry.position for row in rows])
        found = []
        outdated = {}
        for row, entry in zip(rows, entries, strict=True):
            is_same = entry.status == "pending" and entry.content == row.entry.content
            is_stopped = entry.redo is not None and entry.redo.origin == "budget"
            if not is_same or is_stopped:  # A run that the budget has stopped keeps its replies.
                found.append(RowNeeds(entry, []))
                continue
            run = await self._next_runs.of(RowTask(entry, row.task))
            needs = await self._render(run) if run else []
            tokens = {"", *head.awaited_by(entry)}
            ordered = {reply.digest for reply in entry.replies if reply.job in tokens}
            if unwanted := ordered - {need.digest for need in needs}:
                outdated[entry.position] = unwanted
            found.append(RowNeeds(entry, [need for need in needs if need.digest not in ordered]))
        await self._ledger.withdraw(outdated)
        return found

    async def _render(self, run: NextRun) -> list[Need]:
        """Return the first requests of a run, or none if the run will fail before it sends them."""
        needs = []
        try:
            task = restore_task(run.task, self._compiled)
            self._compiled.check_parameters(task)
            for buyer in self._buyers:
                request = buyer.request
                if request.step in run.steps:
                    ctx = StepContext(
                        task, run_id=run.run_id, step_name=request.step, sample=request.sample
                    )
                    prompt = await request.maker.first_request(ctx)
                    needs.append(Need(buyer, prompt, prompt.digest(request.declared, ctx)))
        except AgentRaftError:
            return []
        return needs

    async def _release(self, waiting: ScratchList) -> None:
        """Start the waiting rows in order, each chunk as soon as its jobs are collected."""
        for data in waiting:
            if rows := _decode_rows(data):
                await self._start_rows(rows)
        waiting.clear()

    async def _start_rows(self, rows: Sequence[RowTask]) -> None:
        self._latest = [row.entry.position for row in rows]
        await self._await_replies(await self._table.entries(self._latest))
        await self._start(rows)
        self._trial.note_started(self._latest)

    async def _await_replies(self, entries: Sequence[Entry]) -> None:
        await self._collector.advance_until(lambda head: not any(map(head.awaited_by, entries)))


def _encode_rows(rows: Sequence[RowTask]) -> bytes:
    return msgpack.encode([RowTask(replace(entry, replies=()), task) for entry, task in rows])
