"""The recognition of rows with effects that have returned under another id.

With an id column, a plan stops if more than ten rows with effects are gone and more than ten rows
are new. It also stops for one new row that has a reformatted id, such as `7` for `07`, or equal
other columns.
"""

import contextlib
from collections.abc import AsyncIterator, Sequence
from decimal import Decimal, InvalidOperation

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.table import CHUNK_ROWS, BatchTable
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.data.values import TaskRecord
from agentraft_ray._util.identity import digest
from agentraft_ray._values.codec import decode_output
from agentraft_ray.batch._reading.dropped_columns import read_stored_tasks
from agentraft_ray.batch._reading.input import InputRow, comparable
from agentraft_ray.errors import ArchiveFileMissing


async def has_changed_ids(
    logs: RunLogs,
    table: BatchTable,
    lost: Sequence[int],
    added: AsyncIterator[list[InputRow]],
    id_column: str,
    *,
    compares_content: bool,
) -> bool:
    """Return True if an added row resembles one of the rows at the positions `lost`.

    It does if its id has only been reformatted, or if all its other columns are equal.
    """
    ids: set[str | Decimal] = set()
    contents: set[bytes | None] = set()
    for start in range(0, len(lost), CHUNK_ROWS):
        entries: Sequence[Entry] = await table.read_available(lost[start : start + CHUNK_ROWS])
        ids.update(_normalize(str(entry.id)) for entry in entries)
        if compares_content:
            with contextlib.suppress(ArchiveFileMissing):  # New rows can start without the archive.
                tasks = await read_stored_tasks(logs, table, entries)
                contents.update(_digest_others(task, id_column) for task in tasks.values())
    contents.discard(None)
    async for rows in added:
        suspects = [
            row.key
            for row in rows
            if row.task is not None
            and (
                _normalize(str(row.id)) in ids
                or (contents and _digest_others(row.task, id_column) in contents)
            )
        ]
        # Known rows that have not run yet are listed too.
        if suspects and len(await table.find_positions(suspects)) < len(suspects):
            return True
    return False


def _normalize(text: str) -> str | Decimal:
    """Return a value that survives a spreadsheet, which turns "007" into "7" or "7.0"."""
    try:
        number = Decimal(text)
    except InvalidOperation:
        return text.strip().casefold()
    return number if number.is_finite() else text.casefold()


def _digest_others(task: TaskRecord, id_column: str) -> bytes | None:
    """Return a digest of the columns besides the id, or None if there are none."""
    cells = {
        str(name): str(_normalize_cell(value))
        for name, value in decode_output(task.inputs).items()
        if name != id_column
    }
    return digest(comparable([task.goal, cells])) if cells else None


def _normalize_cell(value: object) -> object:
    if not isinstance(value, str | int | float):
        return comparable(value)
    normal = _normalize(str(value))
    return float(normal) if isinstance(normal, Decimal) else normal
