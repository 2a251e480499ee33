"""The runs of a row, one for each generation. Every operation is safe to repeat after a crash.

A row has at most one run that can make progress: an unfinished run is cancelled before it is
forked, and the fork inherits its effects and idempotency keys.
"""

import asyncio
import contextlib
from dataclasses import dataclass
from functools import cached_property, partial

from msgspec.structs import replace

from agentraft_ray._batch_table.counters import NOTHING, Amount
from agentraft_ray._batch_table.entry import Entry, Redo
from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._core.engine.forking import fork, replace_expired, step_identity
from agentraft_ray._core.engine.recovery import unreadable_outputs
from agentraft_ray._core.log.commands import budget_spec
from agentraft_ray._core.log.lease import Owner
from agentraft_ray._core.log.lineage import require_task
from agentraft_ray._core.log.reopening import reopen
from agentraft_ray._core.log.run_log import is_partial
from agentraft_ray._core.log.tasks import is_same
from agentraft_ray._core.protocol.data.plan import Plan, identifying_part, plan_of
from agentraft_ray._core.protocol.data.values import Rerun, TaskRecord
from agentraft_ray._core.protocol.rules.budget import batch_stop
from agentraft_ray._core.protocol.state.kept_outputs import has_other_checks
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._util.retries import retry
from agentraft_ray.batch._rows.coordinator_port import CoordinatorPort
from agentraft_ray.batch._rows.limits import publish_budget
from agentraft_ray.batch._rows.new_checks import NewChecks
from agentraft_ray.batch._rows.outcomes import build_outcome, entry_with
from agentraft_ray.batch._rows.reruns import UNSELECTED, list_versions
from agentraft_ray.batch._rows.versions import PipelineVersion, has_same_work, version_after
from agentraft_ray.checkpoint._run_store import ERASED
from agentraft_ray.errors import AgentRaftError, RunExpired, RunIdConflict, RunNotFound, RunWaiting
from agentraft_ray.limits import Budget

_POLL_S = 0.2
_TIMEOUT_S = 120.0  # How long to wait for a cancelled run to end, including its effects in flight.
_FORK_TRIES = 5


@dataclass(frozen=True)
class Generations:
    """The executor of the `Redo` requests that a plan has left on rows."""

    coordinator: CoordinatorPort
    table: BatchTable
    version: PipelineVersion
    budget: Budget | None

    @property
    def _plan(self) -> Plan:
        plan = self.coordinator.compiled.plan
        return plan if self.budget is None else plan.within(budget_spec(self.budget))

    @cached_property
    def _new_checks(self) -> NewChecks:
        return NewChecks(
            self.coordinator.client.logs, self.table, self.version, self.coordinator.compiled
        )

    async def advance(self, entry: Entry, *, may_be_new: bool) -> Entry:
        """Reopen or fork a row's run, and return the row without its request.

        The request stays if another plan has changed the row meanwhile. `may_be_new` means that a
        missing run was never created.
        """
        assert entry.redo is not None
        new = replace(await self._next(entry, entry.redo, may_be_new=may_be_new), redo=None)
        if new.content != entry.content:
            new = replace(new, earlier_versions=UNSELECTED)
        elif _replaces_outcome(entry, entry.redo, new):
            new = replace(new, earlier_versions=list_versions(entry))
        elif new.generation and not (entry.generation or entry.earlier_versions):
            new = replace(new, earlier_versions=UNSELECTED)

        def switch(_: Head, now: Entry) -> Entry | None:
            return new if now == entry else None

        return await self.table.update(entry.position, switch)

    async def has_unchecked_outputs(self, entry: Entry) -> bool:
        """Return True if an open row has outputs that the present checks have not seen."""
        if not entry.is_stale(self.version.id) or not has_same_work(entry.version, self.version.id):
            return False
        state = await self.coordinator.client.logs.fold(self.table.run_id(entry))
        if await self._find_changed_steps(entry, state):
            return True
        return await self._new_checks.concerns_open_step(entry, Redo(origin="check"), state)

    async def _next(self, entry: Entry, redo: Redo, *, may_be_new: bool) -> Entry:
        client = self.coordinator.client
        run_id = self.table.run_id(entry)
        task = None if entry.correction is None else entry.correction.task
        if may_be_new and await client.store.meta(run_id) is None:
            if task is None:
                return replace(entry, status="pending")
            # Take the id, because another driver may be about to submit the earlier input.
            with contextlib.suppress(RunIdConflict):
                await client.logs.admit(run_id, task, self._plan)
        try:
            state = await client.logs.fold(run_id)
        except (RunExpired, RunNotFound) as error:
            if error.fields.get("outcome") == ERASED:  # The store is older than the erasure.
                raise
            task = task or redo.task
            if task is None or entry.has_effects:  # Their receipts have expired too.
                raise
            return await self._restart(entry, redo, task)
        if await self.table.entries([entry.position]) != [entry]:
            return entry  # Another driver may be running the row. `advance` discards the result.
        root = self.table.run_id(entry, 0)
        latest = _latest_task(entry, state)
        await require_task(client.logs, root, latest, if_restricted=not entry.input_changed)
        if latest is None:
            return entry
        if not await self._needs_fork(entry, redo, state):
            await self._reopen(entry, redo, state)
            return replace(entry, version=self.version.id)
        if state.finished is None:
            await self._cancel(run_id, redo.by)
            state = await client.logs.fold(run_id)
        last = entry_with(entry, await build_outcome(client, state))
        if task is not None and last.has_effects and not redo.is_named:
            return entry  # The plan did not know about this effect yet.
        generation = await retry(
            partial(self._fork, entry, redo, state, task or entry.moved),
            retry_on=RunIdConflict,  # another process is copying the same fork
            delays_s=[_POLL_S],
            max_attempts=_FORK_TRIES,
        )
        return _next_generation(replace(last, redo=None), generation, self.version.id)

    async def _restart(self, entry: Entry, redo: Redo, task: TaskRecord) -> Entry:
        """Start the corrected task of a row whose run has expired."""
        logs = self.coordinator.client.logs
        run_id = partial(self.table.run_id, entry)
        if await self.table.entries([entry.position]) != [entry]:
            return entry
        await require_task(logs, run_id(0), task)
        # Any other run may have been retried outside the batch, so a human confirms new effects.
        # The same applies if the lost log may have contained a refusal.
        decided = () if "decisions" in redo.forgets else entry.decided
        is_read = redo.status == "succeeded" and not (decided or entry.blocked)
        generation = entry.generation + 1
        while not await replace_expired(
            logs,
            run_id(0),
            run_id(generation - 1),
            run_id(generation),
            task,
            self._plan,
            is_read=is_read,
            decided=decided,
        ):
            is_read = False
            generation = generation + 1
        return _next_generation(entry, generation, self.version.id)

    async def _needs_fork(self, entry: Entry, redo: Redo, state: RunState) -> bool:
        following = self.table.run_id(entry, entry.generation + 1)
        return bool(
            entry.correction
            or entry.moved
            or redo.step
            or redo.has_undone
            or ((redo.discards or redo.forgets) and state.committed < state.plan.size)
            or state.plan.definition_id != self._plan.definition_id
            or (self._plan.covered - state.plan.covered and state.committed < state.plan.size)
            or await self._find_changed_steps(entry, state)
            or await self._new_checks.concerns_open_step(entry, redo, state)
            # A fork from before a crash has already replaced the run.
            or await self.coordinator.client.store.meta(following) is not None
        )

    async def _find_changed_steps(self, entry: Entry, state: RunState) -> set[str]:
        """Return the steps with a stored output that is wrong, or that another version produced."""
        old = state.plan
        new = self._plan
        logs = self.coordinator.client.logs
        version = version_after(entry, state.versions)
        edited = await self.version.find_changed_steps(self.table, version)
        before, after = (
            {step.name: replace(step, parents=()) for step in identifying_part(plan.spec).block}
            for plan in (old, new)
        )
        edited |= {name for name, step in after.items() if step != before.get(name)}
        unusable = {decision.name for decision in state.objections()}
        unusable.update(await unreadable_outputs(logs, state.run_id, self.coordinator.compiled))
        return unusable | {
            old.name(step)
            for step in range(old.size)
            if (state.has_commit(step) or step in state.proposed)
            and (index := new.index_of(old.name(step))) is not None
            and (
                old.step(step).name in edited
                or old.step(step).had_other_keys(new.step(index).output_keys)
                or has_other_checks(state, step, new, index)
                or step_identity(old, step) != step_identity(new, index)
            )
        }

    async def _reopen(self, entry: Entry, redo: Redo, state: RunState) -> None:
        logs = self.coordinator.client.logs
        end = state.finished
        if end is None or end.outcome == "succeeded":
            return
        if end.error is not None and batch_stop(end.error.fields) is not None:
            # The process that raised the budget may have crashed before publishing it.
            await publish_budget(logs, self.table)
        elif state.index > entry.log_index:
            return
        try:
            await self.coordinator.connection.check_code()
            await self.coordinator.client.check_can_continue(
                state.run_id, self.coordinator.compiled, even_finished=True
            )
            await reopen(
                logs,
                state.run_id,
                budget=self.budget,
                by=redo.by,
                fresh=redo.fresh,
                may_skip_effects=redo.may_skip_effects,
            )
        except AgentRaftError:
            # If the log has grown, another process has already reopened the run.
            if (await logs.meta(state.run_id)).index <= state.index:
                raise

    async def _fork(
        self, entry: Entry, redo: Redo, origin: RunState, task: TaskRecord | None
    ) -> int:
        """Create the next run of a row unless it exists, and return its generation."""
        client = self.coordinator.client
        plan = self._plan
        changed = await self._find_changed_steps(entry, origin) | {redo.step}
        kept = set(map(origin.plan.name, filter(origin.is_committed, range(origin.plan.size))))
        kept = kept - changed if task is None or is_same(task, origin.task) else set()
        names = map(plan.name, range(plan.size))
        step = next((name for name in names if name not in kept), plan.name(plan.size - 1))
        if checked := await self._new_checks.find_kept_outputs(entry, redo, origin):
            step = checked.first_missing(plan)
        wanted = (step, task or origin.task, plan.definition_id)
        generation = entry.generation + 1
        while meta := await client.store.meta(new_id := self.table.run_id(entry, generation)):
            if await self.table.entries([entry.position]) != [entry]:
                return generation  # `advance` discards the result.
            with contextlib.suppress(RunExpired):
                first = await client.logs.first_record(new_id)
                if first.forked_from is not None and first.forked_from[0] == origin.run_id:
                    found = (first.forked_at, first.task, plan_of(first.plan).definition_id)
                    if found != wanted or meta.outcome == "cancelled":
                        await self._cancel(new_id, redo.by)
                    elif is_partial(first.forked_from, meta):
                        break
                    else:
                        return generation
            generation += 1
        fresh_steps = [redo.step] if redo.step else []
        if redo.fresh:
            fresh_steps += map(plan.name, range(plan.width))
        async with Owner(client.store, client.lease_ttl_s, "client-") as owner:
            await fork(
                client.logs,
                origin.run_id,
                step,
                new_id,
                plan,
                owner.id,
                task=task,
                changed=changed,
                kept=checked,
                discard=redo.forgets,
                reruns=dict.fromkeys(fresh_steps, Rerun.ALL),
                may_skip_effects=redo.may_skip_effects,
            )
        return generation

    async def _cancel(self, run_id: str, by: str) -> None:
        """Cancel a run and wait until it has ended."""
        client = self.coordinator.client
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_TIMEOUT_S):
                while True:
                    epoch = (await client.logs.meta(run_id)).token.epoch
                    await client.cancel(run_id, by=by, command_id=f"batch-{epoch}")
                    await self.coordinator.connection.notify_changed(run_id)
                    if await client.has_ended(run_id):
                        return
                    await asyncio.sleep(_POLL_S)
        raise RunWaiting(
            f"Run {run_id} was cancelled but has not ended after {_TIMEOUT_S:.0f} s. Retry the row "
            "again.",
            run_id=run_id,
        )


def _replaces_outcome(entry: Entry, redo: Redo, new: Entry) -> bool:
    """Return True if a user's request gives a row that has ended another chance."""
    has_ended = redo.status == "failed" or redo.discards or new.generation > entry.generation
    return redo.origin == "user" and has_ended


def _latest_task(entry: Entry, state: RunState) -> TaskRecord | None:
    return entry.correction.task if entry.correction else entry.moved or state.task


def _next_generation(last: Entry, generation: int, version: str) -> Entry:
    source = last.correction or last
    task = last.correction.task if last.correction else last.moved
    ordered = sum((Amount.of(reply.cost) for reply in last.replies), NOTHING)
    return replace(
        last,
        status="running",
        cause="",
        cause_kind="",
        reason="",
        generation=generation,
        version=version,
        content=source.content,
        dropped=() if last.correction else last.dropped,
        answer=source.answer,
        correction=None,
        locations=(task or last).locations,
        moved=None,
        kept=last.result,
        output=None,
        needs_decision=False,
        log_index=0,
        earlier=(last.cost - ordered, last.charged - ordered, last.attempts),
        prepaid=ordered,
        earlier_extra=last.extra,
        grades=None,
        own=None,
        steps={},
        answers=None,
    )
