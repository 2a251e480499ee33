"""The recognition of rows that differ from the inputs of their runs only by dropped columns."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.settings import BatchSettings
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.data.values import TaskRecord
from agentraft_ray._values.codec import decode_output
from agentraft_ray.batch._reading.input import InputRow, Narrowing, comparable


async def read_stored_tasks(
    logs: RunLogs, table: BatchTable, entries: Sequence[Entry]
) -> dict[int, TaskRecord]:
    """Return the task of each row's latest run by position. Rows without a log are omitted."""
    positions = {table.run_id(entry): entry.position for entry in entries if entry.has_run}
    tasks = await logs.tasks([*positions]) if positions else {}
    return {positions[run_id]: task for run_id, task in tasks.items()}


def encode_cells(task: TaskRecord) -> dict[str, bytes]:
    """Return the `comparable` value of each of a task's columns."""
    return {str(name): comparable(value) for name, value in decode_output(task.inputs).items()}


def differing_columns(entry: Entry, old: TaskRecord, new: TaskRecord) -> set[str]:
    """Return the columns that differ between the task of a row's run and a new task."""
    cells = encode_cells(new)
    still_dropped = set(entry.dropped) - cells.keys()
    return {name for name, _ in encode_cells(old).items() ^ cells.items()} - still_dropped


@dataclass(frozen=True, slots=True)
class DroppedColumns:
    """The columns that `settings` does not select, and the columns `removed` from the input."""

    logs: RunLogs
    table: BatchTable
    settings: BatchSettings
    removed: Collection[str] = ()

    def may_apply_to(self, entry: Entry) -> bool:
        """Return True if a row may keep its result although it loses or regains columns."""
        has_dropped = bool(self.settings.columns or self.removed or entry.dropped)
        return self.settings.id_column is not None and has_dropped

    async def find_narrowed(self, pairs: Sequence[tuple[Entry, InputRow]]) -> dict[int, InputRow]:
        """Return rows that only lose or regain such columns, with a `Narrowing`, by position."""
        changed = [
            (entry, row)
            for entry, row in pairs
            if entry.content != row.content and self.may_apply_to(entry)
        ]
        tasks = await read_stored_tasks(self.logs, self.table, [entry for entry, _ in changed])
        found = {}
        for entry, row in changed:
            old = tasks.get(entry.position)
            if old is None or row.task is None or old.goal != row.task.goal:
                continue
            names = differing_columns(entry, old, row.task)
            restored = tuple(encode_cells(row.task).keys() & entry.dropped) if entry.dropped else ()
            if (names or restored) and all(
                name in self.removed or not self.settings.reads(name) for name in names
            ):
                narrowing = Narrowing(entry.content, tuple(sorted(names)), restored)
                found[entry.position] = replace(row, narrowing=narrowing)
        return found
