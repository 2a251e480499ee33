"""The effects of a run and its descendants, in the form in which a question lists them."""

import contextlib
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from typing import Any

from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.log.traces import CallReader, StartedEffect
from agentraft_ray._core.protocol.data.calls import ListedCall, ListedEffect
from agentraft_ray._core.protocol.data.values import EffectRef
from agentraft_ray._core.protocol.data.waits import abbreviate
from agentraft_ray._core.protocol.state.effect_answers import call_content
from agentraft_ray._core.protocol.state.effect_sources import find_released_effects
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._util.identity import child_record_id
from agentraft_ray._values.readable import readable
from agentraft_ray.errors import RunExpired, RunNotFound

_MAX_VALUE_CHARS = 2_000


def shown_arguments(arguments: Mapping[str, Any]) -> dict[str, str]:
    """Return the arguments of a call as a reviewer reads them."""
    return {
        name: abbreviate(readable(value), _MAX_VALUE_CHARS) for name, value in arguments.items()
    }


def _parts(outer: StartedEffect, effects: Iterable[StartedEffect]) -> list[StartedEffect]:
    candidates = [effect for effect in effects if effect.within]
    found = {outer.ref.id: outer}
    while new := {
        inner.ref.id: inner
        for inner in candidates
        if inner.ref.id not in found and not found.keys().isdisjoint(inner.within)
    }:
        found |= new
    return list(found.values())[1:]


def outermost(effects: Sequence[StartedEffect]) -> list[StartedEffect]:
    """Return the effects that stand, except the parts of an effect that has happened."""
    performed = [effect for effect in effects if effect.action.status == "succeeded"]
    nested = [effect for effect in effects if effect.within]
    parts = {part.ref.id for outer in performed for part in _parts(outer, nested)}
    return list(
        {
            effect.ref.id: effect
            for effect in effects
            if effect.stands and effect.ref.id not in parts
        }.values()
    )


def to_listed_effect(effect: StartedEffect, others: Iterable[StartedEffect] = ()) -> ListedEffect:
    """Return an effect as a question lists it. `others` includes the effects inside it."""
    action = effect.action
    result = "" if action.result is None else readable(action.result)
    content = call_content(effect.record.public_name, effect.record.arguments)
    return ListedEffect(
        ref=effect.ref,
        kind="child" if action.kind == "child_run" else "effect",
        call=ListedCall(action.name, shown_arguments(action.arguments), content=content),
        result=abbreviate(result, _MAX_VALUE_CHARS),
        is_unknown=action.status == "unknown",
        inner=tuple(part.ref for part in _parts(effect, others)),
    )


async def read_listed(
    logs: RunLogs, state: RunState, ids: Collection[bytes] | None = None
) -> tuple[ListedEffect, ...]:
    """Return a run's effects that stand. See `CallReader.read_effects` for `ids`."""
    effects = await CallReader(logs.store, logs.cipher, state.run_id).read_effects(state, ids)
    nested = [effect for effect in effects if effect.within]
    return tuple(to_listed_effect(effect, nested) for effect in outermost(effects))


async def _find_received_effects(
    logs: RunLogs, state: RunState, ignored: Container[bytes] = ()
) -> set[str]:
    """Return the effects that "same" has given to the present work of a run or its descendants.

    `ignored` has the ids of the run's calls and children that do not count.
    """
    given: dict[bytes, set[str]] = {}
    for answer in state.decisions.effect_answers:
        if answer.kind == "same" and answer.call not in ignored:
            given.setdefault(answer.call, set()).add(answer.effect.id)
    found = set[str]()
    for call, effects in given.items():
        if call not in state.holders and not state.receivers.get(call):
            continue
        if (child := state.started_children.get(call)) is None:
            found |= effects
        else:  # The child may have run again without that call.
            with contextlib.suppress(RunNotFound, RunExpired):
                found |= await _find_received_effects(logs, await logs.fold(child.run_id))
    return found


async def abandoned_effects(
    logs: RunLogs, run_id: str, passed_on: Collection[EffectRef], dropped: Container[bytes]
) -> list[StartedEffect]:
    """Return the effects of a run's children that "same" has `passed_on`, and that nothing uses.

    `dropped` has the ids of the children that their step no longer requests.
    """
    state = await logs.fold(run_id)
    unused = {ref.id for ref in passed_on} - await _find_received_effects(logs, state, dropped)
    owners = {ref.via[0] for ref in passed_on if ref.id in unused}
    return [
        effect
        for effect in await CallReader(logs.store, logs.cipher, run_id).read_effects(state, owners)
        if effect.ref.id in unused and (effect.ref.via[0] in dropped or not effect.has_holder)
    ]


def _of_other_steps(state: RunState, child: str, effects: list[StartedEffect]) -> set[str]:
    """Return the effects without an answer that belong to other steps than the child run's."""
    own = {started.step for started in state.started_children.values() if started.run_id == child}
    answered = {answer.effect.id for answer in state.decisions.effect_answers}
    known = state.started_children | state.effects
    return {
        effect.ref.id
        for effect in effects
        if own and effect.ref.id not in answered and not effect.action.is_kept
        if known[(*effect.ref.via, effect.ref.key)[0]].step not in (*own, None)
    }


async def dropped_effects(
    logs: RunLogs, run_id: str, parent: str, lineage: str
) -> list[StartedEffect]:
    """Return the effects that the ancestors of a child run may have given up.

    `lineage` is the first run in the child's lineage, whose effects the child has already.
    """
    found: list[StartedEffect] = []
    own = {lineage}
    taken = set[str]()
    with contextlib.suppress(RunNotFound, RunExpired):
        while parent:
            state = await logs.fold(parent)
            reader = CallReader(logs.store, logs.cipher, parent)
            released = find_released_effects(state)
            taken |= await _find_received_effects(
                logs, state, released | set(map(child_record_id, own))
            )
            effects = await reader.read_effects(state, released)
            # A child that runs again may leave an effect to a sibling, as in a shifted list.
            forked = {key for key, child in state.started_children.items() if child.generation}
            effects += [
                effect
                for effect in await reader.read_effects(state, forked - released)
                if not effect.has_holder
            ]
            distant = _of_other_steps(state, run_id, effects)
            found += [
                effect._replace(is_of_other_step=effect.ref.id in distant)
                for effect in effects
                if effect.ref.lineage not in own and effect.ref.id not in taken
            ]
            run_id = parent
            own.add(state.lineage_root)
            parent = state.task.parent
    return found
