"""The link from a run to its row in a batch."""

from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

import msgspec

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._core.log.batch_fields import BatchFields
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.log.wait_index import batch_of
from agentraft_ray._core.protocol.data.values import TaskRecord
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._util.identity import is_batch_run
from agentraft_ray.client._views import RunSummary
from agentraft_ray.errors import ForeignKey, LogCorrupted


async def with_rows[S: RunSummary](logs: RunLogs, runs: Sequence[S]) -> list[S]:
    """Return the runs with `batch` and `row_id`."""
    rows = await row_ids(logs, [run.run_id for run in runs])
    return [
        replace(run, batch=batch_of(run.run_id), row_id=rows[run.run_id])
        if run.run_id in rows
        else run
        for run in runs
    ]


async def row_ids(logs: RunLogs, run_ids: Sequence[str]) -> dict[str, str | None]:
    """Return the row id of each run that has a row, using two reads for each batch."""
    # An unreadable batch must not hide its runs.
    rows = await _rows(logs, run_ids, LogCorrupted, ForeignKey)
    return {run_id: row.id for run_id, row in rows.items()}


async def located_task(logs: RunLogs, state: RunState) -> TaskRecord:
    """Return the task of a run, with the latest locations of its files."""
    row = (await _rows(logs, [state.run_id], LogCorrupted, ForeignKey)).get(state.run_id)
    return state.task if row is None else row.relocate_files(state.task)


async def is_replaced(logs: RunLogs, run_id: str) -> bool:
    """Return True if a run is a generation of a batch row that has a later generation."""
    generation = ".".join(run_id.split(".")[2:]) or "0"
    row = (await _rows(logs, [run_id])).get(run_id)
    return row is not None and generation.isdecimal() and int(generation) < row.generation


async def _rows(
    logs: RunLogs, run_ids: Sequence[str], *ignored: type[Exception]
) -> dict[str, Entry]:
    found: dict[str, Entry] = {}
    batches = defaultdict[str, dict[str, str]](dict)
    for run_id in filter(is_batch_run, run_ids):
        name, key, *_ = run_id.split(".")
        batches[name][run_id] = key
    for name, keys in batches.items():
        with suppress(*ignored):
            rows = await BatchFields(logs, name).rows_by_key(set(keys.values()))
            for run_id, key in keys.items():
                if row := rows.get(key):
                    found[run_id] = msgspec.msgpack.decode(row, type=Entry)
    return found
