"""The decisions in child runs, for the runs that replace those children."""

import contextlib
from collections.abc import Collection, Iterable
from operator import attrgetter

from msgspec.structs import replace

from agentraft_ray._core.log.inherited_decisions import (
    lineage_decisions,
    mark_discarded,
    replacement_steps,
)
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.data.plan import Plan
from agentraft_ray._core.protocol.data.records import CallRecorded, RunAdmitted, RunReopened
from agentraft_ray._core.protocol.data.values import HumanDecision
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray.errors import RunExpired, RunNotFound


async def decisions_for_child(
    logs: RunLogs,
    parent: str,
    replaced: Collection[str],
    plan: Plan,
    own: tuple[HumanDecision, ...] = (),
) -> tuple[HumanDecision, ...]:
    """Return the decisions of the `replaced` children, for a new child of `parent`.

    If `replaced` includes the parent, the child also receives the parent's refused actions, and
    the answers that the parent keeps for its children. `own` has the decisions that the child
    inherits as a fork.
    """
    others = await _read_decisions(logs, [run for run in replaced if run != parent], plan)
    known = {item.id for item in own}
    found = own + tuple(item for item in others if item.id not in known)
    if parent in replaced:
        known = {item.id for item in found}
        state = await logs.fold(parent)
        refusals = (item for item in state.decisions.refusals("action") if item.id not in known)
        found += tuple(replace(item, step=plan.size - 1) for item in refusals)
        answers = {
            decision.id: decision
            for at in state.ready
            for decision in state.decisions.child_answers(at)
        }
        found += tuple(
            replace(item, step=step)
            for item in answers.values()
            for step in range(plan.size)
            if item.id not in known and plan.index_of(item.name) in (None, step)
        )
    if not found:
        return found
    for ancestor in await logs.ancestors(parent):
        for record, _ in await logs.records(ancestor.run):
            if isinstance(record, RunAdmitted | RunReopened) and "decisions" in record.discards:
                later = [item for item in found if item.at > record.at]
                found = (
                    *mark_discarded((item for item in found if item.at <= record.at), ()),
                    *later,
                )
    return found


async def decisions_of_children(
    logs: RunLogs, parent: RunState, plan: Plan
) -> tuple[HumanDecision, ...]:
    """Return the decisions in a run's descendants, for the steps of `plan` that start them."""
    found: list[HumanDecision] = []
    for child in parent.started_children.values():
        record = await logs.record(parent.run_id, child.position)
        assert isinstance(record, CallRecorded)
        steps = replacement_steps(parent.plan, record.step, plan, plan.size - 1)
        for decision in await _read_decisions(logs, [record.name], plan):
            found += [replace(decision, step=step) for step in steps]
    return tuple(dict.fromkeys(found))


async def _read_decisions(
    logs: RunLogs, run_ids: Iterable[str], plan: Plan
) -> tuple[HumanDecision, ...]:
    """Return the newest copy of each decision. Without its inputs, it makes any output wait."""
    states = []
    for run_id in run_ids:
        with contextlib.suppress(RunNotFound, RunExpired):
            states.append(await logs.fold(run_id))
    found: list[HumanDecision] = []
    for state in sorted(states, key=attrgetter("admitted_at"), reverse=True):
        made = await lineage_decisions(logs, state, plan, plan.size - 1)
        made += await decisions_of_children(logs, state, plan)
        known = {decision.id for decision in found}
        found[:0] = [
            replace(item, inputs=b"") for item in made if item.id not in known and not item.effect
        ]
    return tuple(found)
