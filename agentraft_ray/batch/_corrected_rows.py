"""The update of a batch row whose result a human corrects."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator

from agentraft_ray._util.identity import is_batch_run
from agentraft_ray.batch._outcomes import refresh
from agentraft_ray.checkpoint._batches.table import BatchTable, Entry
from agentraft_ray.client import Client
from agentraft_ray.errors import AgentRaftError

__all__ = ["updating_row"]


@contextlib.asynccontextmanager
async def updating_row(client: Client, run_id: str) -> AsyncIterator[None]:
    """Copy a run's result to its row after the block, if the run belongs to a batch.

    Raises:
        AgentRaftError: The row is being run again, before or after the block.
    """
    if not is_batch_run(run_id):
        yield
        return
    table = BatchTable(client.logs, run_id.partition(".")[0])
    entries = await _current_row(table, run_id)
    yield
    await refresh(client, table, entries)
    await _current_row(table, run_id)


async def _current_row(table: BatchTable, run_id: str) -> list[Entry]:
    positions = await table.positions_of([run_id.split(".")[1]])
    entries = await table.entries(list(positions.values()))
    if any(entry.redo is not None or table.run_id(entry) != run_id for entry in entries):
        raise AgentRaftError(
            f"run {run_id} is not the final run of its row. Let the row finish, and correct its "
            "current run.",
            run_id=run_id,
        )
    return entries
