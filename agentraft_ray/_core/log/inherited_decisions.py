"""The collection of the decisions in a lineage for a run that is forked or retried.

The run receives copies with their values, so it does not depend on the other logs afterwards.
"""

import contextlib
import heapq
import time
from collections.abc import Collection, Container, Iterable
from operator import attrgetter
from typing import Literal, get_args

from msgspec.structs import replace

from agentraft_ray._core.log.commands import untyped_event
from agentraft_ray._core.log.lineage import list_forks
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.data.plan import Plan
from agentraft_ray._core.protocol.data.values import HumanDecision, Payload
from agentraft_ray._core.protocol.rules.commands import unapplied_decisions
from agentraft_ray._core.protocol.state.effect_sources import add_sources
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray.errors import InvalidConfig, RunExpired, RunNotFound

Discardable = Literal["samples", "decisions"]
Discard = Discardable | Collection[Discardable]
"""The earlier work that a retry or fork ignores: samples of votes, decisions of humans, or both."""

DISCARDABLE: tuple[Discardable, ...] = get_args(Discardable)
_NO_VALUE = Payload(b"", 0, b"")


def checked_discard(discard: Discard) -> tuple[Discardable, ...]:
    """Return the values of a `discard` argument, or raise InvalidConfig."""
    given = discard if isinstance(discard, list | tuple | set | frozenset) else [discard]
    if any(item not in DISCARDABLE for item in given):
        raise InvalidConfig(f"discard must be 'samples', 'decisions' or both, got {discard!r}.")
    return tuple(item for item in DISCARDABLE if item in given)


async def lineage_decisions(
    logs: RunLogs, origin: RunState, plan: Plan, at: int
) -> tuple[HumanDecision, ...]:
    """Return the decisions of a run and its lineage, for the steps of `plan`.

    The decisions on a removed step go to its `replacement_steps`.
    """
    root = origin.keys_of or origin.run_id
    forks = await list_forks(logs, root, 0.0 if origin.keys_of else origin.admitted_at)
    states = [origin]
    for run_id in reversed([root, *forks]):
        # The store keeps all runs of a lineage while one lives. A fork may not exist yet.
        if run_id != origin.run_id:
            with contextlib.suppress(RunNotFound, RunExpired):
                states.append(await logs.fold(run_id))
    by_step: dict[int, list[HumanDecision]] = {}
    known: set[str] = set()
    for state in states:
        new: dict[int, list[HumanDecision]] = {}
        made = await _with_pending(logs, state)
        for decision in made:
            if decision.id not in known:
                loaded = await _with_value(logs, state.run_id, decision)
                own = plan.index_of(decision.name)
                steps = (
                    replacement_steps(state.plan, decision.step, plan, at) if own is None else [own]
                )
                for step in steps:
                    new.setdefault(step, []).append(replace(loaded, step=step))
        known |= {decision.id for decision in made}
        for step, decisions in new.items():  # Clocks may differ, so each log keeps its order.
            by_step[step] = [*heapq.merge(by_step.get(step, ()), decisions, key=attrgetter("at"))]
    found = [item for decisions in by_step.values() for item in decisions]
    for state in states:  # An effect may be undone in a later run than the one that has started it.
        found = [add_sources(state, decision) for decision in found]
    return tuple(dict.fromkeys(found))


async def _with_pending(logs: RunLogs, state: RunState) -> list[HumanDecision]:
    """Return a run's decisions, including those that wait for the run to be resumed."""
    made = state.decisions.all()
    if state.finished is None:
        for command in await logs.store.inbox(state.run_id):
            event = untyped_event(state.run_id, command, logs.cipher)
            new = unapplied_decisions(state, event, made, time.time())
            made = [old for old in made if all(old.id != revised.id for revised in new)] + new
    return made


async def _with_value(logs: RunLogs, run_id: str, decision: HumanDecision) -> HumanDecision:
    if decision.output.data is not None:
        return decision
    data = await logs.blob(run_id, decision.output.digest)
    if data is None:
        return replace(decision, kind="lost", output=_NO_VALUE, inputs=b"")
    return replace(decision, output=replace(decision.output, data=data))


def replacement_steps(old: Plan, step: int, new: Plan, at: int) -> list[int]:
    """Return the steps of a new plan that take the place of a step.

    If the step is gone, any added step may be the same step under another name. Without added
    steps, the heir is its first remaining dependent, or else the step `at`.
    """
    if (same := new.index_of(old.name(step))) is not None:
        return [same]
    added = [index for index in range(new.size) if old.index_of(new.name(index)) is None]
    dependents = (new.index_of(old.name(index)) for index in old.descendants(step))
    return added or [next((index for index in dependents if index is not None), at)]


def mark_discarded(
    decisions: Iterable[HumanDecision], kept_steps: Container[int]
) -> tuple[HumanDecision, ...]:
    """Mark decisions as discarded, so that no later run copies them from an earlier log again.

    Of the answers about effects, only "same" is discarded. The others state what has happened.
    """
    return tuple(
        item
        if item.step in kept_steps or (item.effect and item.effect.kind != "same")
        else replace(item, kind="discarded", output=_NO_VALUE)
        for item in decisions
    )


def lost_decisions(names: Iterable[str], plan: Plan, run_id: str) -> tuple[HumanDecision, ...]:
    """Return placeholders for the decisions on these steps of a run whose log is gone."""
    return tuple(
        HumanDecision(f"{run_id}/{name}", "lost", step, name, b"", _NO_VALUE, run=run_id)
        for name in names
        for step in range(plan.size)
        if plan.index_of(name) in (None, step)
    )
