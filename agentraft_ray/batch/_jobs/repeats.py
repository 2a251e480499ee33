"""The first requests that a row is certain to make again, after a retry or a changed input.

A corrected row uses jobs. So does a succeeded row in `retry(stale=True)` or `fork`, unless its vote
may keep samples. Failed rows that are retried, and rows with effects or decisions, run live. A
retry also waits for the open jobs of other rows.
"""

from collections.abc import Sequence
from typing import NamedTuple

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.data.plan import StepSpec
from agentraft_ray._core.protocol.data.values import TaskRecord
from agentraft_ray.batch._jobs.steps import FirstRequest
from agentraft_ray.batch._rows.row_task import RowTask
from agentraft_ray.batch._rows.versions import PipelineVersion
from agentraft_ray.errors import LogCorrupted, RunExpired, RunNotFound


class NextRun(NamedTuple):
    """The run that a pending row is about to start, and the steps that certainly call a model."""

    run_id: str
    task: TaskRecord
    steps: frozenset[str]


class NextRuns:
    """The prediction of rows' next runs under one version. In doubt, a step stays live."""

    def __init__(
        self,
        logs: RunLogs,
        table: BatchTable,
        version: PipelineVersion,
        requests: Sequence[FirstRequest],
    ) -> None:
        self._logs = logs
        self._table = table
        self._version = version
        self._steps = frozenset(request.step for request in requests)
        self._edited: dict[str, frozenset[str]] = {}

    async def of(self, row: RowTask) -> NextRun | None:
        """Return a row's next run, or None if it may need no request."""
        entry = row.entry
        if entry.redo is None:
            if row.task is None:
                return None
            return NextRun(self._table.run_id(entry), row.task, self._steps)
        steps = await self._find_repeated_steps(entry)
        task = await self._read_task(entry) if steps else None
        if task is None:
            return None
        return NextRun(self._table.run_id(entry, entry.generation + 1), task, steps)

    async def _find_repeated_steps(self, entry: Entry) -> frozenset[str]:
        redo = entry.redo
        assert redo is not None
        # A reviewer's note changes the prompt, and effects may keep the row from running again.
        if entry.decided or entry.has_effects or not entry.log_index:
            return frozenset()
        if entry.correction is not None:
            return self._steps
        if redo.status != "succeeded":  # The run may be reopened, with its hints.
            return frozenset()
        steps = await self._find_edited_steps(entry.version)
        plan = self._version.plan
        if redo.step in self._steps:
            votes = plan.step(plan.require_index(redo.step, "")).votes
            if not votes or "samples" in redo.forgets:
                return steps | {redo.step}
        return steps

    async def _find_edited_steps(self, version: str) -> frozenset[str]:
        """Return the steps whose first requests a row of this version repeats."""
        if version not in self._edited:
            edited = await self._version.find_changed_work(self._table, version)
            old = await PipelineVersion.read(self._table, version)
            before = {step.name: step for step in old.plan.spec.block} if old else {}
            self._edited[version] = self._steps.intersection(
                step.name
                for step in self._version.plan.spec.block
                if step.name in before and _repeats(before[step.name], step, edited)
            )
        return self._edited[version]

    async def _read_task(self, entry: Entry) -> TaskRecord | None:
        if entry.correction is not None:
            return entry.correction.task
        try:
            return entry.moved or (await self._logs.first_record(self._table.run_id(entry))).task
        except RunExpired, RunNotFound, LogCorrupted:
            return entry.redo.task if entry.redo else None


def _repeats(old: StepSpec, new: StepSpec, edited: set[str]) -> bool:
    if new.votes:  # A vote keeps the samples of the voters that have not changed.
        return new.prompt_id != old.prompt_id
    return new.name in edited or new.version != old.version
