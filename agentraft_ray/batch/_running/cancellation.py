"""Cancels the rows of a batch, and deletes a batch."""

import dataclasses
import logging

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.table import CHUNK_ROWS, BatchTable
from agentraft_ray._providers import ProviderConfig
from agentraft_ray._util.identity import is_experiment
from agentraft_ray._util.retries import retry
from agentraft_ray.batch._context import BatchContext
from agentraft_ray.batch._jobs.cancelling import cancel_unwanted
from agentraft_ray.batch._jobs.steps import job_steps
from agentraft_ray.batch._quality.collecting import check_may_run
from agentraft_ray.batch._quality.experiment import delete_experiments
from agentraft_ray.batch._queries import build_selection
from agentraft_ray.batch._results import RowStatus
from agentraft_ray.batch._rows.bulk import change_rows
from agentraft_ray.batch._rows.limits import pause
from agentraft_ray.batch._rows.outcomes import FINISHED, GONE
from agentraft_ray.batch._rows.revisions import cancel_entry
from agentraft_ray.batch._rows.selection import RowFilter, Selection
from agentraft_ray.batch._rows.unread import cancel_unread
from agentraft_ray.batch._status import read_status
from agentraft_ray.checkpoint._holds import delete_with_runs
from agentraft_ray.client import Client
from agentraft_ray.client._provider_jobs import discard_jobs
from agentraft_ray.errors import InvalidConfig, RunNotFound

_log = logging.getLogger("agentraft_ray")

_CANCEL_TRIES = 5
_CANCEL_RETRY_S = 0.2


async def cancel_rows(context: BatchContext, table: BatchTable, filters: RowFilter, by: str) -> int:
    """Cancel the selected rows that have not ended, and return their number."""
    if (positions := filters.get("positions")) is not None:
        filters["positions"] = list(positions)  # An iterator could be read only once.

    async def cancel_row(entry: Entry) -> bool:
        if entry.status == "cancelled" and entry.cause != GONE:
            return False
        if entry.status == "pending" or not entry.has_run:
            entry = await table.update(entry.position, lambda _, now: cancel_entry(now))
        if entry.status not in FINISHED or entry.cause == GONE:
            await _cancel_run(context.client, table.run_id(entry), by)
        return True

    head = await table.head()
    check_may_run(context.name, head)
    is_whole = all(value is None for value in filters.values())
    # Without a pause, a driver would go on to read and start further rows.
    if is_whole and (not head.is_read or await table.is_driven(head)):
        await table.change_head(lambda head: pause(head, "manual", "The batch was cancelled."))
    among: list[RowStatus] = ["pending", "running", "waiting", "cancelled"]
    selection = await build_selection(context, table, filters, among, requires_ids=True)
    count = await cancel_unstarted(selection)
    count += await change_rows(context.client, selection, cancel_row)
    await cancel_unwanted(context.client, table, _list_job_servers(context))
    return count


async def cancel_unstarted(selection: Selection) -> int:
    """Cancel the selected rows that are unread or have no run, and return their number."""
    table = selection.table
    count = await cancel_unread(table, selection.filters)
    if "pending" not in selection.statuses:
        return count
    pending = dataclasses.replace(selection, statuses=["pending"])
    positions = [
        entry.position async for chunk in pending.chunks() for entry in chunk if not entry.has_run
    ]
    # A driver skips cancelled rows, so in its own order it would start the rows just ahead.
    for stop in range(len(positions), 0, -CHUNK_ROWS):
        chunk = positions[max(0, stop - CHUNK_ROWS) : stop]
        entries = await table.update_many([(at, _cancel_if_unstarted) for at in chunk])
        count += sum(entry.status == "cancelled" for entry in entries)
    return count


def _cancel_if_unstarted(_: Head, entry: Entry) -> Entry | None:
    return None if entry.has_run else cancel_entry(entry)


async def delete_batch(context: BatchContext, table: BatchTable) -> None:
    """Delete a batch with its experiments and jobs. See `AsyncBatch.delete`."""
    if await table.has_expired() or is_experiment(context.name):
        await delete_experiments(context.client, table)
        await table.delete()
        return
    status = await read_status(context.client, table, refreshes=True)
    if status.state == "running" or status.running or status.waiting:
        raise InvalidConfig(
            f"Batch {context.name!r} is running or has unfinished runs. Cancel it before you "
            "delete it."
        )
    await delete_experiments(context.client, table)
    async for entries in table.scan(["cancelled"]):
        for entry in entries:
            if entry.cause == GONE and entry.log_index:  # It can no longer return.
                await _cancel_run(context.client, table.run_id(entry), "")
    notes = await discard_jobs((await table.head()).jobs, _list_job_servers(context))
    for note in notes.values():
        _log.warning("Batch %s is deleted, but this remains: %s", context.name, note)
    if (await table.head()).collected is not None:  # An incomplete copy never expires.
        await delete_with_runs(context.client.store, context.name)
    await table.delete()


def _list_job_servers(context: BatchContext) -> list[ProviderConfig]:
    """Return the settings, and so the keys, with which the pipeline reaches its jobs."""
    steps = job_steps(context.compiled) if context.compiled else []
    return [request.config for step in steps for request in step.requests]


async def _cancel_run(client: Client, run_id: str, by: str) -> None:
    await retry(
        lambda: client.cancel(run_id, by=by),
        retry_on=RunNotFound,  # a row is marked as running just before its run is created
        delays_s=[_CANCEL_RETRY_S],
        max_attempts=_CANCEL_TRIES,
    )
