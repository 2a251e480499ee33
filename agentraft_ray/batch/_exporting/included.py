"""The input columns and step outputs that a table of results reads from the logs of its rows."""

import asyncio
import contextlib
import logging
from collections.abc import Sequence

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.settings import BatchSettings
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._core.log.run_log import FoldedLog, RunLogs
from agentraft_ray._core.protocol.data.records import StepCommitted
from agentraft_ray._core.protocol.data.values import TaskRecord
from agentraft_ray._util.display import format_count
from agentraft_ray._values.codec import decode_output
from agentraft_ray.batch._columns.schema import ColumnValues, Record, with_locations
from agentraft_ray.batch._reading.layout import Layout
from agentraft_ray.client import Client
from agentraft_ray.errors import InvalidConfig, RunExpired

_log = logging.getLogger("agentraft_ray")


class Included:
    """The inputs and step outputs of one table. They come from the same run as each row's output.

    Args:
        inputs: The input columns, or None for all.
    """

    def __init__(
        self,
        client: Client,
        settings: BatchSettings,
        layout: Layout,
        inputs: Sequence[str] | None,
        steps: Sequence[str],
    ) -> None:
        if isinstance(inputs, str) or isinstance(steps, str):
            raise InvalidConfig(
                f"inputs and steps must be lists of names, got {inputs!r} and {steps!r}."
            )
        if len({*steps}) < len(steps):
            raise InvalidConfig(f"steps must name each step once, got {steps!r}.")
        self._client = client
        self._settings = settings
        self._layout = layout
        self._inputs = inputs
        self._steps = steps
        self._unseen = {"inputs": {*(inputs or ())} - layout.kinds.keys(), "steps": {*steps}}
        self._has_read = False
        self._expired = 0
        self._unstarted = 0

    async def read(
        self, table: BatchTable, entries: Sequence[Entry]
    ) -> tuple[list[Record], ColumnValues]:
        """Return each row's input cells, and a column with the outputs of each step.

        Raises:
            RunExpired: The run of a row has expired, and columns were requested by name.
        """
        needs_logs = self._inputs is None or self._inputs or self._steps
        started = [entry for entry in entries if entry.has_run and needs_logs]
        tasks = await read_row_tasks(self._client.logs, table, started)
        self._has_read |= bool(tasks)
        self._unstarted += sum(map(self._lacks_inputs, filter(is_unstarted, entries)))
        for entry in started:
            # Without either number, the run is being created.
            if entry.position not in tasks and (entry.log_index or entry.generation):
                self._note_expired(table, entry)
        runs = {
            entry.position: result_run(table, entry)
            for entry in started
            if self._steps and entry.position in tasks
        }
        outputs: list[Record] = []
        async for logs in self._client.logs.fold_many([*runs.values()]):
            outputs += await asyncio.gather(*map(self._read_step_outputs, logs))
        steps = dict(zip(runs, outputs, strict=True))
        cells = [
            self.cells(entry, tasks.get(entry.position, entry.rejected_task)) for entry in entries
        ]
        return cells, [
            [steps.get(entry.position, {}).get(name) for entry in entries] for name in self._steps
        ]

    def _lacks_inputs(self, entry: Entry) -> bool:
        cells = self.cells(entry, None)
        names = self._layout.kinds if self._inputs is None else self._inputs
        return any(cells.get(name) is None for name in names)

    def _note_expired(self, table: BatchTable, entry: Entry) -> None:
        self._expired += 1
        if self._inputs or self._steps:
            raise RunExpired(
                f"The inputs and steps of row {entry.id!r} have expired with its run. "
                "Export the batch without them.",
                run_id=result_run(table, entry),
                outcome=entry.status,
            )

    def cells(self, entry: Entry, task: TaskRecord | None) -> Record:
        """Return a row's input cells. Without its task, only its id, files and answer are known."""
        cells: Record = (
            {"id": entry.id, "goal": task and task.goal} if self._layout.has_tasks else {}
        )
        if task is not None:
            for key, value in decode_output(task.inputs).items():
                if self._settings.reads(name := str(key)) and name not in entry.dropped:
                    cells[name] = with_locations(value, 1)
            if self._layout.has_tasks and str(cells["id"]) != entry.id:
                cells["task_id"] = cells.get("task_id", entry.id)  # An input has the name "id".
        else:
            kinds = self._layout.kinds
            column = self._settings.id_column
            files = [name for name, kind in kinds.items() if kind == "file"]
            if len(files) == len(entry.locations) == 1:
                cells[files[0]] = entry.locations[0]
            if column and entry.id is not None:
                with contextlib.suppress(KeyError, ValueError):
                    cells[column] = {"int": int, "float": float, "text": str}[kinds[column]](
                        entry.id
                    )
        if entry.answer is not None and self._settings.answer_column:
            cells[self._settings.answer_column] = decode_output(entry.answer)
        if self._inputs is None:
            return cells
        self._unseen["inputs"] -= cells.keys()
        return {name: cells.get(name) for name in self._inputs}

    async def _read_step_outputs(self, log: FoldedLog) -> Record:
        state = log.state
        found = {}
        steps = {name: at for name in self._steps if (at := state.plan.index_of(name)) is not None}
        self._unseen["steps"] -= steps.keys()
        outputs = self._client.outputs_of(state, None)
        for name, step in steps.items():
            if state.is_committed(step):
                commit = log.records[position := state.position(step)]
                assert isinstance(commit, StepCommitted)
                found[name] = decode_output(await outputs.fetch_payload(commit.output, position))
        return found

    def finish(self) -> None:
        """Warn about missing inputs, and raise InvalidConfig for a name that no run had."""
        if self._expired:
            rows = format_count(self._expired, "row")
            _log.warning("The inputs of %s have expired, and are left empty.", rows)
        if self._unstarted:
            rows = format_count(self._unstarted, "row that has", "rows that have")
            _log.warning("The inputs of %s not started are left empty.", rows)
        for kind, names in self._unseen.items():
            if names and self._has_read:
                raise InvalidConfig(
                    f"{kind} must name {kind} of the selected rows, got {min(names)!r}. Correct "
                    "the name."
                )


def is_unstarted(entry: Entry) -> bool:
    """Return True if the store has none of a row's cells, because it has no run yet."""
    return not (entry.has_run or entry.is_invalid or entry.is_erased)


def result_run(table: BatchTable, entry: Entry) -> str:
    """Return the id of the run of a row's result, or else of its latest run."""
    return table.run_id(entry, entry.generation and (entry.result or entry).generation)


async def read_row_tasks(
    logs: RunLogs, table: BatchTable, entries: Sequence[Entry]
) -> dict[int, TaskRecord]:
    """Return the task of each row's result or run by position, with its files' latest locations.

    Rows without a log are omitted.
    """
    rows = {result_run(table, entry): entry for entry in entries if entry.has_run}
    tasks = await logs.tasks([*rows])
    # A later run may have received a renamed file.
    moved = {
        table.run_id(rows[run_id]): run_id
        for run_id, task in tasks.items()
        if task.locations != rows[run_id].locations
    }
    for later_id, later in (await logs.tasks([*moved]) if moved else {}).items():
        if later.identity == tasks[moved[later_id]].identity:
            tasks[moved[later_id]] = later
    return {
        rows[run_id].position: rows[run_id].relocate_files(task) for run_id, task in tasks.items()
    }
