"""The result that a human corrects, and the update of its batch row."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator

from agentraft_ray._util.identity import is_batch_run
from agentraft_ray._values.codec import decode_output
from agentraft_ray._values.disputes import Draft
from agentraft_ray._values.shapes import Shape
from agentraft_ray.batch._outcomes import read_output, refresh
from agentraft_ray.checkpoint._batches.table import BatchTable, Entry
from agentraft_ray.client import Client
from agentraft_ray.errors import AgentRaftError

__all__ = ["shipped_output", "updating_row"]


async def shipped_output(client: Client, run_id: str) -> tuple[Draft, bytes]:
    """Return a run's result and its encoded form, or raise AgentRaftError if it has none."""
    state = await client.logs.fold(run_id)
    if state.finished is None or state.finished.outcome != "succeeded":
        raise AgentRaftError(f"run {run_id} has no result. Review or retry it.", run_id=run_id)
    data = await read_output(client, state)
    return Draft(decode_output(data), (), Shape.decode(state.plan.step(-1).shape)), data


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
