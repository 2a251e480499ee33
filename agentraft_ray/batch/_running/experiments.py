"""Runs the rows that an experiment has drawn from a batch."""

import functools
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from typing import Any

from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray.batch._context import BatchContext
from agentraft_ray.batch._quality.experiment import BatchExperiment, Confirm, tool_names
from agentraft_ray.batch._reading.input import InputRow
from agentraft_ray.batch._results import BatchStatus
from agentraft_ray.batch._rows.coordinator_port import CoordinatorPort
from agentraft_ray.batch._rows.limits import unpause
from agentraft_ray.batch._rows.outcomes import refresh_rows
from agentraft_ray.batch._rows.versions import PipelineVersion
from agentraft_ray.batch._running.driver import BatchDriver
from agentraft_ray.batch._running.startup import driving
from agentraft_ray.batch._status import build_status, read_status
from agentraft_ray.client import Client
from agentraft_ray.limits import Budget


async def run_experiment(
    context: BatchContext,
    table: BatchTable,
    *,
    sample: int,
    budget: Budget | None,
    read_only: Collection[str | Callable[..., Any]],
    confirm: bool | Confirm,
    progress: Callable[[BatchStatus], None] | None,
) -> str:
    """Run an experiment, and return its name. See `AsyncBatch.experiment`."""
    coordinator = context.require_coordinator()
    drive = functools.partial(drive_experiment, context.client, coordinator, progress)
    head = await table.head()
    await refresh_rows(context.client, table)
    reader = None
    if context.source is not None and not isinstance(context.source, Iterator):
        reader = await context.open_input(context.source, head)
    tools = tool_names("read_only", read_only)
    experiment = BatchExperiment(
        coordinator, table, drive, sample=sample, budget=budget, read_only=tools, confirm=confirm
    )
    return await experiment.run(context.merge_settings(head), reader)


async def drive_experiment(
    client: Client,
    coordinator: CoordinatorPort,
    progress: Callable[[BatchStatus], None] | None,
    table: BatchTable,
    rows: AsyncIterator[list[InputRow]],
) -> BatchStatus:
    """Run rows in the experiment's own table."""
    context = BatchContext(client, table.name, coordinator)
    version = PipelineVersion.of(coordinator.compiled, await table.head())

    def on_head(head: Head) -> None:
        if progress is not None:
            progress(build_status(table.name, head, is_driven=True))

    async with driving(context, table, coordinator, version, frozenset(), unpause) as head:
        await BatchDriver(coordinator, table, head, version, on_head).run(rows)
    status = await read_status(client, table)
    if progress is not None:
        progress(status)
    return status
