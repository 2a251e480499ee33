"""Plans a `run`, `retry` or `fork`, applies the plan, and runs the rows."""

import asyncio
import contextlib
import functools
import logging
import time
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import replace as replace_field

from msgspec.structs import replace

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._core.engine.decided_values import may_continue
from agentraft_ray._core.log.reopening import mark_undone
from agentraft_ray.batch._context import BatchContext, read_head
from agentraft_ray.batch._display import leftovers
from agentraft_ray.batch._exporting.export import input_urls
from agentraft_ray.batch._jobs.steps import check_jobs
from agentraft_ray.batch._planning.plan import BatchPlan, reject
from agentraft_ray.batch._planning.planner import Planner, PlanRequest
from agentraft_ray.batch._quality.collecting import check_may_run
from agentraft_ray.batch._quality.corrections import apply_unchecked
from agentraft_ray.batch._quality.drift import warn_about_drift
from agentraft_ray.batch._queries import build_selection, select_rows
from agentraft_ray.batch._reading.input import RowReader
from agentraft_ray.batch._results import BatchStatus, RowStatus
from agentraft_ray.batch._rows.coordinator_port import CoordinatorPort
from agentraft_ray.batch._rows.limits import unpause
from agentraft_ray.batch._rows.new_checks import NewChecks
from agentraft_ray.batch._rows.outcomes import FINISHED, find_decided_rows, refresh_rows
from agentraft_ray.batch._rows.row_task import RowTask
from agentraft_ray.batch._rows.selection import RowFilter
from agentraft_ray.batch._rows.unread import restore_unread
from agentraft_ray.batch._rows.versions import PipelineVersion
from agentraft_ray.batch._running.commands import BatchCommand
from agentraft_ray.batch._running.driver import BatchDriver
from agentraft_ray.batch._running.startup import (
    check_version,
    driving,
    find_code_risks,
    find_name_risks,
    note_input,
)
from agentraft_ray.batch._status import build_status, read_status
from agentraft_ray.client._decisions import send_pending
from agentraft_ray.errors import BatchNotFound, InvalidConfig, StoreError

_log = logging.getLogger("agentraft_ray")

# Values of `Head.unread`, besides the `Planner.input_id` of a partial input.
_WHOLE = "whole"
_UNPLANNED = "unplanned"


class CommandExecutor:
    """The executor of one batch object's commands, which may consume an iterator only once."""

    def __init__(self, context: BatchContext) -> None:
        self._context = context
        self._is_consumed = False
        self._is_applied = False  # Whether a plan for the input has been applied.

    async def plan(self, table: BatchTable, command: BatchCommand) -> BatchPlan:
        """Return the plan of a command without applying it."""
        version = await _read_version(table, command)
        head = await read_head(table, may_be_new=True)
        risks = await find_name_risks(self._context, table, head, command.allow)
        planning = self._open_planner(table, command, version, may_stream=False, is_dry=True)
        async with planning as (planner, _):
            plan = await planner.plan()
        stops = plan.stops | risks | await find_code_risks(table, head, command)
        if "edited_code" in stops:  # The answer decides whether versions would mix.
            stops.pop("mixed_versions", None)
        return replace_field(plan, stops=stops)

    async def execute(
        self,
        table: BatchTable,
        command: BatchCommand,
        on_plan: Callable[[BatchPlan], None] | None,
        progress: Callable[[BatchStatus], None] | None,
    ) -> BatchStatus:
        """Plan a command, apply the plan, and run the rows."""
        context = self._context
        coordinator = command.coordinator
        version = await _read_version(table, command)
        head = await read_head(table, may_be_new=True)
        reject(context.name, await find_code_risks(table, head, command))

        def on_head(head: Head) -> None:
            if progress is not None:
                progress(build_status(context.name, head, is_driven=True))

        await send_pending(context.client.logs, context.name)
        if coordinator is not None:
            # A new batch has no table yet.
            with contextlib.suppress(BatchNotFound):
                await apply_unchecked(context.client, table, coordinator.compiled)
        planning = self._open_planner(table, command, version, may_stream=True)
        async with planning as (planner, reader):
            self._announce(await planner.plan(), on_plan)
            adds = reader is not None and command.filters is None
            is_whole = adds and "partial_input" not in command.allow
            if command.undone:
                await self._mark_undone(table, command)
            await planner.apply()
            if command.filters is not None and not command.redo.step:
                await restore_unread(table, command.filters)
            if coordinator is None or version is None:
                planner.check_complete()
                return await read_status(context.client, table)
            self._is_applied = True
            input_id = planner.input_id if adds else ""
            if is_whole:
                input_id = _WHOLE
            start = functools.partial(
                _note_start,
                command=command,
                source=context.source,
                reader=reader,
                input_id=input_id,
                sample_end=planner.sample_end,
            )
            try:
                async with driving(
                    context, table, coordinator, version, command.allow, start
                ) as head:
                    if reader is not None:
                        await reader.layout.store(table)
                    driver = BatchDriver(coordinator, table, head, version, on_head)
                    await driver.run(planner.rows(head.salt), input_id=input_id)
                    await warn_about_drift(context.client.logs, table, coordinator.compiled)
            except asyncio.CancelledError:
                # A failure of this last update must not replace the cancellation.
                with contextlib.suppress(StoreError, BatchNotFound):
                    await refresh_rows(context.client, table, ["running"])
                raise
            planner.check_complete()
        status = await read_status(context.client, table)
        if self._is_consumed and adds and status.state != "paused":
            context.source = None
            self._is_consumed = False
        _warn_about(status)
        if progress is not None:
            progress(status)
        return status

    async def continue_decided(self, table: BatchTable) -> None:
        """Continue only the rows that have a decision."""
        context = self._context
        coordinator = context.require_coordinator()
        version = check_version(context, await table.head(), frozenset())
        await send_pending(context.client.logs, context.name, waits=False)
        await refresh_rows(context.client, table, ["failed"])  # A decision reopens a failed run.
        async with driving(
            context, table, coordinator, version, frozenset(), lambda _: None
        ) as head:
            rows = [
                row
                for row in await find_decided_rows(context.client, table)
                if await may_continue(context.client.logs, coordinator.compiled, table.run_id(row))
            ]
            await BatchDriver(coordinator, table, head, version).run_rows([*map(RowTask, rows)])

    @contextlib.asynccontextmanager
    async def _open_planner(
        self,
        table: BatchTable,
        command: BatchCommand,
        version: PipelineVersion | None,
        *,
        may_stream: bool,
        is_dry: bool = False,
    ) -> AsyncIterator[tuple[Planner, RowReader | None]]:
        """Yield a planner that has its input, and the reader of the rows that the user passed."""
        context = self._context
        coordinator = command.coordinator
        filters = command.filters
        source = context.source
        if self._is_consumed:
            if filters is None or not self._is_applied:
                raise InvalidConfig(
                    "The input iterator of this batch is already partly consumed. Create the batch "
                    "again with a new iterator."
                )
            source = None
        head = await read_head(table, may_be_new=source is not None and filters is None)
        check_may_run(context.name, head)
        if not head.salt and not is_dry:
            reject(context.name, await find_name_risks(context, table, head, command.allow))
        if coordinator is not None:
            self._check_settings(head, coordinator, has_input=source is not None)
            await coordinator.connection.check_code()
        if may_stream and (command.sample or "partial_input" in command.allow):
            # A sample needs all keys, and a later run recognizes a partial input by all of its ids.
            may_stream = False
            if not head.salt:
                await table.create(unread=(_UNPLANNED,))
                head = await table.head()
        if head.size:
            await refresh_rows(context.client, table)
            head = await table.head()
        request = await self._build_request(table, head, command, version)
        with contextlib.closing(Planner(context.client.logs, table, head, request)) as planner:
            reader = None
            # The digest of a partial input would not describe the batch's rows.
            open_input = functools.partial(
                context.open_input, is_hashed="partial_input" not in command.allow
            )
            if source is not None:
                self._is_consumed = isinstance(source, Iterator)
                reader = await open_input(source, head)
                if may_stream and not head.size and filters is None:
                    planner.stream(reader)
                else:
                    reopen = functools.partial(context.open_input, source, head)
                    await planner.read(reader, reopen=reopen if reader.is_repeatable else None)
            elif coordinator is not None and head.source and "stored_input" not in command.allow:
                try:
                    await planner.read(await open_input(head.source, head), is_reference=True)
                except (InvalidConfig, OSError) as error:
                    # The stored input is only a reference, and matters only if a row would run.
                    planner.note_unreadable(error)
            yield planner, reader

    async def _build_request(
        self, table: BatchTable, head: Head, command: BatchCommand, version: PipelineVersion | None
    ) -> PlanRequest:
        context = self._context
        coordinator = command.coordinator
        filters = command.filters
        selection = None
        current = head.version if version is None else version.id
        if filters is not None:
            among: list[RowStatus] = [*FINISHED, "waiting"]
            if filters.get("stale"):
                among.append("running")
            selection = await build_selection(
                context, table, filters, among, version=current, requires_ids=True
            )
        # A pipeline that was passed to this command may have another name.
        is_own = coordinator is not None and coordinator is context.coordinator
        name = coordinator.compiled.plan.spec.name if coordinator and is_own else head.pipeline
        is_chosen = not is_own or bool(filters and filters.get("stale"))
        return PlanRequest(
            pipeline=name,
            version=current,
            allow=command.allow,
            selection=selection,
            redo=command.redo,
            settings=context.merge_settings(head),
            is_version_chosen=is_chosen,
            new_checks=await self._read_new_checks(table, coordinator, version, current),
            shows_progress=context.shows_progress,
            sample=command.sample,
            compiled=coordinator.compiled if coordinator else None,
        )

    def _check_settings(
        self, stored: Head, coordinator: CoordinatorPort, *, has_input: bool
    ) -> None:
        """Reject invalid settings before any row is changed."""
        context = self._context
        context.configure(head := replace(stored), coordinator)
        if head.settings.provider_jobs:
            check_jobs(coordinator.compiled, context.client.store)
        if has_input:
            return
        for name in ("goal", "columns"):
            if getattr(head.settings, name) != getattr(stored.settings, name):
                raise InvalidConfig(
                    f"{name} must stay the same for the stored rows of batch "
                    f"{context.name!r}. To change the {name}, pass the input too."
                )

    async def _read_new_checks(
        self,
        table: BatchTable,
        coordinator: CoordinatorPort | None,
        version: PipelineVersion | None,
        current: str,
    ) -> NewChecks | None:
        logs = self._context.client.logs
        if coordinator is not None:
            assert version is not None
            return NewChecks(logs, table, version, coordinator.compiled)
        stored = await PipelineVersion.read(table, current)
        return None if stored is None else NewChecks(logs, table, stored, None)

    def _announce(self, plan: BatchPlan, on_plan: Callable[[BatchPlan], None] | None) -> None:
        context = self._context
        reject(context.name, plan.stops)
        _log.info("Batch %s: %s", context.name, plan.summary)
        if on_plan is not None:
            on_plan(plan)
        for warning in plan.warnings():
            _log.warning("Batch %s: %s", context.name, warning)

    async def _mark_undone(self, table: BatchTable, command: BatchCommand) -> None:
        """Mark effects of the command's only row as undone. Raises InvalidConfig."""
        filters = command.filters or RowFilter()
        rows = list[Entry]()
        if filters.get("ids") is not None or filters.get("positions") is not None:
            async for entries in select_rows(self._context, table, filters, refreshes=False):
                rows += entries
        if len(rows) != 1 or not rows[0].has_run:
            raise InvalidConfig(
                "undone requires exactly one row that has run. Select it with ids= (--id), and "
                "repeat the command for each row whose effects you have reversed."
            )
        await mark_undone(
            self._context.client.logs, table.run_id(rows[0]), command.undone, command.redo.by
        )


def _note_start(
    head: Head,
    *,
    command: BatchCommand,
    source: object,
    reader: RowReader | None,
    input_id: str,
    sample_end: str,
) -> None:
    head.started = (time.time(), head.ended)
    unpause(head)
    if reader is not None:
        note_input(head, source)
        head.source = next(iter(input_urls(source)), "")
        head.is_source_partial = "partial_input" in command.allow
        if input_id:
            if command.sample or (head.sample_size and not head.is_read):
                head.sample_end = sample_end  # A sample that lacks rows is not random.
            head.sample_size = command.sample
            others = () if input_id == _WHOLE else {*head.unread} - {input_id, _UNPLANNED}
            # This input takes the place of the others, with the rows that were cancelled there.
            cancelled = (
                cancelled if cancelled in others else input_id
                for cancelled in head.cancelled_inputs
            )
            head.cancelled_inputs = tuple(dict.fromkeys(cancelled))
            head.unread = (*others, input_id)
            head.expected = None if others or command.sample else reader.total


async def _read_version(table: BatchTable, command: BatchCommand) -> PipelineVersion | None:
    if command.coordinator is None:
        return None
    head = await read_head(table, may_be_new=True)
    return PipelineVersion.of(command.coordinator.compiled, head, command.allow)


def _warn_about(status: BatchStatus) -> None:
    name = status.name
    if status.state == "paused":
        _log.warning("Batch %s is paused. %s", name, status.redacted_reason)
    for note in (*status.warnings, *leftovers(status)):
        _log.warning("Batch %s: %s", name, note)
