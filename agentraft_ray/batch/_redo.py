"""Applies a retry or fork to the run of a row. Every step is safe to repeat after a crash.

A row has at most one run that can make progress: an unfinished run is cancelled before it is
forked, and the fork inherits its effects and idempotency keys.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy

from msgspec.structs import replace

from agentraft_ray._protocol.budget import batch_stop
from agentraft_ray._protocol.plan import Plan
from agentraft_ray._protocol.state import RunState
from agentraft_ray._runtime.compiled_pipeline import budget_spec
from agentraft_ray._runtime.forking import first_step_to_run
from agentraft_ray._runtime.run_log import is_partial
from agentraft_ray._util.retries import retry
from agentraft_ray.batch._coordinator_port import CoordinatorPort
from agentraft_ray.batch._limits import publish_budget
from agentraft_ray.batch._outcomes import applied, outcome_from
from agentraft_ray.batch._table import BatchTable, Entry, Head
from agentraft_ray.errors import AgentRaftError, RunIdConflict, RunWaiting
from agentraft_ray.limits import Budget

__all__ = ["apply_redo"]

_POLL_S = 0.2
_TIMEOUT_S = 120.0  # How long to wait for a cancelled run to end, including its effects in flight.
_FORK_TRIES = 5


async def apply_redo(
    coordinator: CoordinatorPort, table: BatchTable, entry: Entry, budget: Budget | None
) -> Entry:
    """Reopen or fork the run of a row, and return the row with the request cleared."""
    redo, client, plan = entry.redo, coordinator.client, coordinator.compiled.plan
    assert redo is not None
    state = await client.logs.fold(table.run_id(entry))
    step = redo.step or first_step_to_run(state, plan)
    is_changed = state.plan.fingerprint != plan.fingerprint
    # The fork may have been created before a crash.
    is_forked = await client.store.meta(table.run_id(entry, next_generation=True)) is not None
    if is_forked or (step and (redo.step or redo.discards or is_changed)):
        return await _fork(coordinator, table, entry, budget, state)
    error = None if state.finished is None else state.finished.error
    is_stopped = error is not None and batch_stop(error.fields) is not None
    if is_stopped:  # The process that raised the budget may have crashed before publishing it.
        await publish_budget(client.logs, table)
    if is_stopped or (
        state.finished is not None
        and state.finished.outcome != "succeeded"
        and state.index <= entry.log_index
    ):
        try:
            await coordinator.reopen(state.run_id, budget=budget, by=redo.by, fresh=redo.fresh)
        except AgentRaftError:
            # If the log has grown, another process has already reopened the run.
            if (await client.logs.meta(state.run_id)).index <= state.index:
                raise
    return await table.update(
        entry.position,
        lambda _, now: replace(now, redo=None) if now.generation == entry.generation else None,
    )


async def _fork(
    coordinator: CoordinatorPort,
    table: BatchTable,
    entry: Entry,
    budget: Budget | None,
    origin: RunState,
) -> Entry:
    redo, client, plan = entry.redo, coordinator.client, coordinator.compiled.plan
    assert redo is not None
    run_id, new_id = table.run_id(entry), table.run_id(entry, next_generation=True)
    if origin.finished is None:
        await _cancel(coordinator, run_id, redo.by)
        origin = await client.logs.fold(run_id)
    outcome = await outcome_from(client, origin)
    step = redo.step or first_step_to_run(origin, plan)
    if (
        step
        and redo.step
        and (changed := first_step_to_run(origin, plan))
        and _is_before(plan, changed, step)
    ):
        step = changed
    if budget is not None:
        plan = plan.within(budget_spec(budget))
    is_forked = await _is_complete(coordinator, new_id)
    if step and not is_forked:
        await retry(
            lambda: client.fork(run_id, step, new_id=new_id, plan=plan),
            retry_on=RunIdConflict,  # another process is copying the same fork
            delays_s=[_POLL_S],
            max_attempts=_FORK_TRIES,
        )

    def switch(head: Head, now: Entry) -> Entry | None:
        if now.generation != entry.generation:
            return None
        if not step and not is_forked:  # the run has succeeded before the cancellation arrived
            return replace(now, redo=None)
        # Update a copy of the counters, because the row continues in the fork and must not count as
        # ended.
        scratch = copy.deepcopy(head)
        last = applied(entry, outcome, scratch, replace(now, redo=None)) or now
        earlier = (last.cost, last.charged, last.attempts)
        cleared = replace(
            last, cause="", reason="", output=None, needs_decision=False, redo=None, log_index=0
        )
        return replace(
            cleared,
            status="running",
            generation=now.generation + 1,
            earlier=earlier,
            earlier_extra=last.extra,
            grades=None,
        )

    return await table.update(entry.position, switch)


def _is_before(plan: Plan, step: str, other: str) -> bool:
    index = plan.index_of(other)
    return index is not None and step in map(plan.name, plan.ancestors(index))


async def _is_complete(coordinator: CoordinatorPort, run_id: str) -> bool:
    """Return True if a forked run exists and its log was copied completely."""
    logs = coordinator.client.logs
    meta = await logs.store.meta(run_id)
    return meta is not None and not is_partial((await logs.first_record(run_id)).forked_from, meta)


async def _cancel(coordinator: CoordinatorPort, run_id: str, by: str) -> None:
    """Cancel a run and wait until it has ended."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_TIMEOUT_S):
            while True:
                await coordinator.client.cancel(
                    run_id,
                    by=by,
                    command_id=f"batch-{(await coordinator.client.logs.meta(run_id)).token.epoch}",
                )
                await coordinator.connection.changed(run_id)
                if await coordinator.client.has_ended(run_id):
                    return
                await asyncio.sleep(_POLL_S)
    raise RunWaiting(
        f"Run {run_id} was cancelled but has not ended after {_TIMEOUT_S:.0f} s. Retry the row "
        "again.",
        run_id=run_id,
    )
