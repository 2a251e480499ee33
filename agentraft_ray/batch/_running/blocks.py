"""Runs blocks of rows without a plan, for `process` and `map_dataset`."""

import asyncio
import contextlib
from collections.abc import Sized

from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._core.engine.connection import MapDataset
from agentraft_ray.batch._context import BatchContext, read_head
from agentraft_ray.batch._planning.mass_changes import BlockComparison
from agentraft_ray.batch._planning.plan import Risk
from agentraft_ray.batch._planning.planner import apply_corrections, check_known_columns
from agentraft_ray.batch._reading.input import BatchInput, InputRow, read_with_original_keys
from agentraft_ray.batch._reading.layout import Layout
from agentraft_ray.batch._rows.limits import unpause
from agentraft_ray.batch._running.concurrency import AdaptiveConcurrency
from agentraft_ray.batch._running.driver import BatchDriver
from agentraft_ray.batch._running.slots import RowSlots
from agentraft_ray.batch._running.startup import check_version, driving, note_input
from agentraft_ray.errors import InvalidConfig


class BlockProcessor:
    """The processor of one batch object's blocks, whose concurrent calls share their slots."""

    def __init__(self, context: BatchContext) -> None:
        self._context = context
        self._shared: dict[
            tuple[asyncio.AbstractEventLoop, int | None], tuple[BatchTable, RowSlots]
        ] = {}
        self._latest_job: tuple[tuple[BatchTable, str], BlockComparison] | None = None

    @property
    def has_started(self) -> bool:
        """True if the processing of any block has started."""
        return bool(self._shared)

    async def process(
        self,
        table: BatchTable,
        source: BatchInput,
        allow: frozenset[Risk],
        known: int | None,
        job: str,
    ) -> tuple[Layout, list[tuple[InputRow, int]]]:
        """Run a block, and return its layout and each of its rows with its position."""
        context = self._context
        coordinator = context.require_coordinator()
        head = await read_head(table, may_be_new=True)
        version = check_version(context, head, allow)
        known = head.size if known is None else known
        # Concurrent calls share one set of slots and one table, which groups their writes.
        limit = context.merge_settings(head).max_concurrency
        table, slots = self._shared.setdefault(
            (asyncio.get_running_loop(), limit), (table, RowSlots(AdaptiveConcurrency(limit)))
        )

        def on_start(head: Head) -> None:
            note_input(head, source)
            head.is_source_partial = True

        async with contextlib.AsyncExitStack() as queued:
            if isinstance(source, Sized):  # A stream could wait for its rows indefinitely.
                await queued.enter_async_context(slots.queued_blocks)
            reader = await context.open_input(source, head)
            async with driving(context, table, coordinator, version, allow, on_start) as head:
                chunks = read_with_original_keys(reader, table, head)
                may_repeat = known and head.has_effects and head.settings.id_column is None
                if may_repeat and "repeated_effects" not in allow:
                    chunks = check_known_columns(context.client.logs, table, chunks)
                if known:
                    chunks = self._get_comparison(table, head, known, job).check_chunks(
                        chunks, allow
                    )
                chunks = apply_corrections(context.client.logs, table, chunks, known, job)
                driver = BatchDriver(coordinator, table, head, version)
                placed = await driver.process(chunks, slots, on_started=queued.aclose)
                await reader.layout.store(table)
        return reader.layout, placed

    def _get_comparison(
        self, table: BatchTable, head: Head, known: int, job: str
    ) -> BlockComparison:
        """Return the comparison for a block. A job's blocks share one, since each may be small."""
        latest = self._latest_job
        if not job or latest is None or latest[0] != (table, job):
            comparison = BlockComparison(
                self._context.client.logs, table, head.settings, known, job
            )
            latest = self._latest_job = (table, job), comparison
        return latest[1]

    def check_dataset_options(self, actors: int) -> MapDataset:
        """Return the cluster's function that maps a dataset, or raise InvalidConfig."""
        coordinator = self._context.require_coordinator()
        if coordinator.connection.map_dataset is None:
            raise InvalidConfig(
                "map_dataset requires a cluster. Pass cluster= to wrap(), or pass the dataset to "
                "batch() and call run()."
            )
        if coordinator.on_event is not None:
            raise InvalidConfig(
                "on_event must be left unset for map_dataset, because the events do not reach "
                "this process."
            )
        if self._context.source is not None:
            raise InvalidConfig(
                "A batch for map_dataset must be created without rows. Pass the dataset only to "
                "map_dataset."
            )
        if type(actors) is not int or actors < 1:
            raise InvalidConfig(f"actors must be a positive integer, got {actors!r}.")
        return coordinator.connection.map_dataset

    async def start_dataset(self, table: BatchTable, allow: frozenset[Risk]) -> Head:
        """Store the settings and end a pause, before the blocks of a dataset arrive."""
        context = self._context
        coordinator = context.require_coordinator()
        version = check_version(context, await read_head(table, may_be_new=True), allow)
        async with driving(context, table, coordinator, version, allow, unpause) as head:
            return head
