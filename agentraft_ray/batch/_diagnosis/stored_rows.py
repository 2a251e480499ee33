"""The rows that a diagnosis probes, with the stored output, cost and models of each step.

Half of the ended rows are drawn, up to 120. With `sample=0`, all of them may be drawn. An output
that a human has entered is not probed. A row that was corrected after its end is probed as it was
before.
"""

import contextlib
import dataclasses
import heapq
from collections import defaultdict
from dataclasses import dataclass
from statistics import fmean

from msgspec.structs import replace

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.experiments import read_experiments
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._core.protocol.data.records import CallRecorded, RunAdmitted, StepCommitted
from agentraft_ray._core.protocol.data.values import TaskRecord
from agentraft_ray._core.protocol.state.nodes import node_key
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._node_runs import list_nodes_by_step
from agentraft_ray._util.identity import digest
from agentraft_ray.batch._quality.grading import Grader
from agentraft_ray.client import Client
from agentraft_ray.client._outputs import payload_data
from agentraft_ray.errors import InvalidConfig, RunExpired, RunNotFound
from agentraft_ray.taxonomy import FREE, Cost

MIN_ROWS = 20
MAX_ROWS = 120


@dataclass(frozen=True, eq=False)
class StoredRow:
    """A row that has succeeded. The mappings are by the position of a step.

    Attributes:
        outputs: The encoded outputs.
        costs: The cost of each committed attempt, without its verdict.
        models: The names of the models in the steps' recorded calls. It omits the steps whose
            outputs a human has entered.
        parents: The steps that have started a child run or a checked node.
        visits: The child runs of the committed visits, by step, checked node and name of the visit.
        node: The checked node if this is the result of `read_visit`, or "".
        visit: The task of that node's visit.
        visit_name: The name of that visit.
        whole: The row to which that visit belongs.
        is_right: Whether the pipeline's own result matches the row's known answer, or None.
    """

    entry: Entry
    task: TaskRecord
    outputs: dict[int, bytes]
    costs: dict[int, Cost]
    models: dict[int, set[str]]
    parents: set[int]
    visits: dict[int, dict[str, dict[str, str]]]
    node: str = ""
    visit: TaskRecord | None = None
    visit_name: str = ""
    whole: StoredRow | None = None
    is_right: bool | None = None


@dataclass(frozen=True)
class RowSample:
    """The rows that choose the protections.

    Attributes:
        rows: The drawn rows that can be probed, in a random order.
        keys: The keys of all drawn rows. They include failed rows, because a confirmation on the
            remaining rows would otherwise see too many failures.
        others: The number of ended rows that were not drawn.
    """

    rows: list[StoredRow]
    keys: frozenset[str]
    others: int

    @property
    def usd(self) -> float:
        """The known mean cost of a row, in US dollars."""
        return fmean(row.entry.run_cost.usd_at_least for row in self.rows)


async def draw_rows(grader: Grader, version: str, *, confirms: bool) -> RowSample:
    """Draw the same random rows in every call. If `confirms`, at least half of the rows remain.

    These include the rows of earlier confirmations, which so stay valid if the batch changes.

    Raises:
        InvalidConfig: Too few of them have succeeded with this version of the pipeline.
    """
    client, table = grader.client, grader.table
    tried = await _read_confirming_keys(client, table) if confirms else set()
    ended = 0
    drawn = list[Entry]()
    async for chunk in table.scan(("succeeded", "failed", "waiting")):
        entries = [entry for entry in chunk if entry.has_ended and not entry.is_gone]
        ended += len(entries)
        entries = [entry for entry in entries if entry.key not in tried]
        drawn = heapq.nsmallest(MAX_ROWS, drawn + entries, key=_rank)
    drawn = drawn[: ended // 2 if confirms else ended]
    rows = []
    for entry in drawn:
        is_current = entry.version == version and not entry.input_changed
        if entry.status == "succeeded" and is_current:
            with contextlib.suppress(RunExpired, RunNotFound):
                row = await read_row(client, table, entry)
                rows.append(dataclasses.replace(row, is_right=await _is_right(grader, entry)))
    needed = 2 * MIN_ROWS if confirms else MIN_ROWS
    if ended < needed:
        can_omit = confirms and ended >= MIN_ROWS
        omit = ", or omit the confirmation with sample=0 or --sample 0" if can_omit else ""
        raise InvalidConfig(
            f"A diagnosis needs at least {needed} finished rows, got {ended}. Run more rows of "
            f"batch {table.name!r}{omit}."
        )
    if len(rows) < MIN_ROWS:
        stale = sum(entry.version != version for entry in drawn)
        advice = "Run more rows."
        if stale:
            advice = (
                f"{stale} of them have run before an edit of the pipeline. Undo the edit, or run "
                f"them again with retry(stale=True) (batch retry {table.name} --stale)."
            )
        raise InvalidConfig(
            f"A diagnosis needs at least {MIN_ROWS} rows that have succeeded with the present "
            f"pipeline, got {len(rows)} among {len(drawn)} drawn rows of batch {table.name!r}. "
            f"{advice}"
        )
    return RowSample(rows, frozenset(entry.key for entry in drawn), ended - len(drawn))


async def _is_right(grader: Grader, entry: Entry) -> bool | None:
    # Labels do not count. They would change the plan whose confirmation they are meant to grade.
    if not entry.has_table_answer:
        return None
    grades = (await grader.grade_row(entry)).grades
    return {"right": True, "wrong": False}.get(grades.own) if grades else None


async def _read_confirming_keys(client: Client, table: BatchTable) -> set[str]:
    keys = set[str]()
    for name, head in (await read_experiments(client.logs, table.name, await table.head())).items():
        if head.origin is not None and head.origin.is_confirmation:
            async for entries in BatchTable(client.logs, name).scan():
                keys.update(entry.key for entry in entries)
    return keys


def _rank(entry: Entry) -> bytes:
    return digest((entry.id or entry.key).encode(errors="replace"))


async def read_row(client: Client, table: BatchTable, entry: Entry) -> StoredRow:
    """Read the log of a row or of a probe. Raises RunExpired and RunNotFound."""
    return await _read_run(client, table.run_id(entry), entry)


async def read_visit(client: Client, row: StoredRow, step: int, node: str) -> StoredRow:
    """Return a row in which one random visit of a node takes the place of its graph's step.

    Several visits of one row would be no independent trials.
    """
    run_ids = row.visits[step][node]
    name = min(run_ids, key=lambda name: digest(run_ids[name].encode()))
    visit = await _read_run(client, run_ids[name], row.entry)
    task = visit.task
    return dataclasses.replace(
        row,
        outputs={step: visit.outputs[0]},
        costs={step: visit.costs[0]},
        models={step: visit.models[0]},
        node=node,
        visit=TaskRecord(task.goal, task.inputs, "", visit=task.visit, enums=task.enums),
        visit_name=name,
        whole=row,
    )


async def read_updates(client: Client, row: StoredRow, step: int) -> dict[str, bytes]:
    """Return the encoded updates of a graph's visits by name, except those that have expired."""
    updates = {}
    for run_ids in row.visits[step].values():
        for name, run_id in run_ids.items():
            with contextlib.suppress(RunExpired, RunNotFound):
                updates[name] = (await _read_run(client, run_id, row.entry)).outputs[0]
    return updates


async def _read_run(client: Client, run_id: str, entry: Entry) -> StoredRow:
    admitted = await client.logs.with_node_inputs(await client.logs.first_record(run_id))
    assert isinstance(admitted, RunAdmitted)
    task = replace(entry.relocate_files(admitted.task), is_graded=False)
    row = StoredRow(entry, task, {}, {}, defaultdict(set), set(), {})
    async for state, record in client.logs.replay(run_id):
        match record:
            case StepCommitted(certificate=verdict):
                if state.decisions.is_entered(verdict.step, record.output.digest):
                    if len(row.outputs) == state.plan.size:
                        break  # A correction of the finished row would hide the pipeline's errors.
                    row.models.pop(verdict.step, None)
                data = await payload_data(client.logs, run_id, record.output, state.index)
                if row.outputs.get(verdict.step) != data:  # Otherwise only a new check has run.
                    row.outputs[verdict.step] = data
                    row.costs[verdict.step] = record.cost.less(verdict.cost or FREE)
                    row.visits[verdict.step] = _list_visits(state, verdict.step)
            case CallRecorded(kind="run"):
                row.parents.add(record.step)
            case CallRecorded(details=details) if details and details.kind == "model":
                row.models[record.step].add(details.name)
    return row


def _list_visits(state: RunState, step: int) -> dict[str, dict[str, str]]:
    visits = defaultdict[str, dict[str, str]](dict)
    for visit in list_nodes_by_step(state).get(step, ()):
        if visit.status == "committed":
            visits[node_key(visit.name)][visit.name] = visit.run_id
    return visits
