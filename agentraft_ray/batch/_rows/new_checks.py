"""The decision whether a row that is retried keeps its outputs, and only runs new verifiers.

Only a list of verifiers or an `AllOf` is compared member by member. These rules apply to a check:

- An open row is checked before it continues, also without a retry. An unfinished step keeps its
  calls, answers and child runs, such as the nodes of a graph, unless it has a vote. The approval of
  a step's start must first be applied by a run of the batch.
- If a reviewer accepts the output, its dependents are kept. After a correction, they run again.
- A waiting output is checked too. If one of its verifiers has changed or is gone, it may leave the
  inbox.
- To reach a child's new verifier, the parent is replayed. A parent that has a vote runs again.
- An evaluation of the batch skips the rows whose outputs have changed after a check.
"""

from dataclasses import dataclass, field

from agentraft_ray._batch_table.entry import Entry, Redo
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.engine.recovery import unreadable_outputs
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.log.tasks import is_same
from agentraft_ray._core.protocol.state.kept_outputs import KeptOutputs, kept_outputs
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray.batch._rows.versions import PipelineVersion, version_after
from agentraft_ray.errors import LogCorrupted, RunExpired, RunNotFound


@dataclass(frozen=True)
class NewChecks:
    """The comparison of rows with one pipeline, which the planner and the driver share."""

    logs: RunLogs
    table: BatchTable
    version: PipelineVersion
    compiled: CompiledPipeline | None  # None in a process that only queues rows
    _changes: dict[str, tuple[set[str], set[str]]] = field(default_factory=dict)

    async def _find_changes(self, ids: str) -> tuple[set[str], set[str]]:
        """Return the results of `find_changed_work` and `find_changed_steps` for a version."""
        if ids not in self._changes:
            self._changes[ids] = (
                await self.version.find_changed_work(self.table, ids),
                await self.version.find_changed_steps(self.table, ids),
            )
        return self._changes[ids]

    async def find_kept_outputs(
        self, entry: Entry, redo: Redo, state: RunState
    ) -> KeptOutputs | None:
        """Return the outputs that the row's next run keeps, or None if it checks none."""
        if entry.input_changed or redo.fresh or redo.forgets or redo.has_undone:
            return None
        if entry.moved and not is_same(entry.moved, state.task):
            return None
        edited, parents = await self._find_changes(version_after(entry, state.versions))
        edited = {*edited, redo.step}
        if self.compiled is not None:
            edited.update(await unreadable_outputs(self.logs, state.run_id, self.compiled))
        if entry.version == self.version.id and redo.discards:
            # A retry discards the outputs and questions that wait.
            asking = (step for step in state.ready if not state.has_commit(step))
            edited.update(map(state.plan.name, [*state.proposed, *asking]))
        return kept_outputs(state, self.version.plan, edited, parents, redo.on_reject)

    async def concerns_open_step(self, entry: Entry, redo: Redo, state: RunState) -> bool:
        """Return True if an unfinished step has child runs that may have other verifiers."""
        if entry.version == self.version.id or not state.started_children:
            return False
        kept = await self.find_kept_outputs(entry, redo, state)
        _, changed = await self._find_changes(version_after(entry, state.versions))
        steps = {child.step for child in state.started_children.values()}
        return kept is not None and any(
            state.plan.name(step) in kept.continued and state.plan.step(step).name in changed
            for step in steps
            if step is not None
        )

    async def is_only_checked(self, entry: Entry, redo: Redo) -> bool:
        """Return True if a queued row repeats no work, unless a new verifier rejects an output."""
        plan = self.version.plan
        if entry.version == self.version.id or redo.step:
            return False
        if redo.status == "succeeded" and (await self._find_changes(entry.version))[0]:
            return False  # This saves reading the logs after an edit of a prompt.
        try:
            state = await self.logs.fold(self.table.run_id(entry))
        except RunExpired, RunNotFound, LogCorrupted:
            return False
        needed = set(map(state.plan.name, filter(state.has_started, range(state.plan.size))))
        if redo.status != "waiting":
            needed = set(map(plan.name, range(plan.size)))
        kept = await self.find_kept_outputs(entry, redo, state)
        return kept is not None and needed <= kept.copied
