"""The step that holds each effect, and the steps that have received its result."""

from collections.abc import Container

from agentraft_ray._core.protocol.data.records import CallRecorded
from agentraft_ray._core.protocol.data.values import EffectRef
from agentraft_ray._core.protocol.folding.progress import edit_progress, note_trace_edit
from agentraft_ray._core.protocol.state.effect_sources import find_sources
from agentraft_ray._core.protocol.state.run_state import EMPTY_SET, Effect, RunState


def note_receiver(state: RunState, record: CallRecorded) -> None:
    """Update `RunState.receivers` for a record about an effect or child run."""
    if record.is_delivered or record.stage in ("claimed", "shown"):
        state.receivers[record.id] = state.receivers.get(record.id, EMPTY_SET) | {record.step}
        if state.decisions.by_step and not state.is_copied():
            _lapse_answers(state)
    elif record.kind == "run" and record.stage == "began" and record.path:
        state.receivers.pop(record.id, None)  # The child will have a new result.


def _lapse_answers(state: RunState) -> None:
    """End the "continue" about each effect that a step holds, or has received by "same"."""
    passed_on = {
        answer.effect.id
        for answer in state.decisions.effect_answers
        if answer.kind == "same" and state.receivers.get(answer.call)
    }

    def is_used(ref: EffectRef) -> bool:
        return ref.id in passed_on or (ref.via[0] if ref.via else ref.key) in state.holders

    state.decisions.lapse(is_used)


def note_holder(state: RunState, record: CallRecorded) -> None:
    """Update `holders` and `shown` for a record about an effect or child run."""
    effect_id = record.id
    step = record.step
    holder = state.holders.get(record.id)
    match record.stage:
        case "began" | "ended" if holder != step:
            # A copy from another run has no path, and a late result is not delivered.
            if record.is_delivered or (record.stage == "began" and record.path):
                _hold(state, effect_id, step)
        case "reused" | "claimed" if holder is None and not record.is_repeat:
            _hold(state, effect_id, step)
        case "dropped" | "waived" if holder == step:
            del state.holders[effect_id]
        case "void" if record.kind == "effect":
            state.holders.pop(effect_id, None)
        case "interrupted" if record.kind == "run":
            state.holders.pop(effect_id, None)
        case "waived" | "shown" if effect := state.effects.get(effect_id):
            if effect.step is None:
                _add_to_trace(state, effect_id, effect, step)
            if effect.step is None or (effect.step == step and record.stage == "shown"):
                state.shown[effect_id] = step


def _hold(state: RunState, effect_id: bytes, step: int) -> None:
    """Make `step` hold an effect. From another step, it also takes the effects inside it."""
    state.holders[effect_id] = step
    state.shown.pop(effect_id, None)
    effect = state.effects.get(effect_id) or state.started_children.get(effect_id)
    if effect is None or effect.step == step:
        return
    _add_to_trace(state, effect_id, effect, step)
    for known in (state.effects, state.started_children):
        if effect_id in known:
            known[effect_id] = effect._replace(step=step)
    for inner_id, inner in (state.started_children | state.effects).items():
        if inner.outer == effect_id:
            _hold(state, inner_id, step)


def _release_effects(state: RunState, steps: Container[int]) -> None:
    """Release the effects of steps that will run again."""
    state.holders = {key: step for key, step in state.holders.items() if step not in steps}
    # A step that keeps its journal replays the request that showed them.
    state.shown = {
        key: step
        for key, step in state.shown.items()
        if step not in steps or state.step_progress(step).journal is not None
    }


def release_restarted_steps(state: RunState) -> None:
    """Release the effects of the steps that a retry or fork executes again."""
    _release_effects(
        state,
        {
            step
            for step in state.ready - state.proposed.keys()
            if not state.step_progress(step).questions
        },
    )


def _add_to_trace(state: RunState, effect_id: bytes, effect: Effect, step: int) -> None:
    """Add the effect of another step to the trace of `step`, so that its rules see it."""
    for entries in list(state.step_effects.values()):
        if (entry := entries.get(effect_id)) is not None and entry.position == effect.position:
            own = {**state.step_effects.get(step, {}), effect_id: entry}
            state.step_effects[step] = dict(sorted(own.items(), key=lambda it: it[1].position))
            note_trace_edit(state, step, 0)
            return


def release_calls(state: RunState, removed: list[int]) -> None:
    """Forget the traces of steps that are rolled back, and release their effects."""
    for step in removed:
        state.committed_traces.pop(step, None)
    note_former_sources(state, set(removed))
    _release_effects(state, set(removed))
    state.receivers = {key: steps.difference(removed) for key, steps in state.receivers.items()}


def note_former_sources(state: RunState, removed: Container[int]) -> None:
    """Remember the outputs that have led to the effects of steps that will run again."""
    acted: dict[int, dict[bytes, int]] = {}  # positions by step and id
    for key, effect in (state.started_children | state.effects).items():
        if effect.has_acted and state.holders.get(key, -1) in removed:
            acted.setdefault(state.holders[key], {})[key] = effect.position
    for step, positions in acted.items():
        sources = find_sources(state, [step], max(positions.values()))
        state.former_sources |= dict.fromkeys(positions, sources)


def end_recall(state: RunState, step: int) -> None:
    """Release the calls and effects of a blamed output that a human has not accepted."""
    if state.step_progress(step).is_recalled:
        edit_progress(state, step).is_recalled = False
        state.committed_traces.pop(step, None)
        _release_effects(state, {step})


def take_effects(state: RunState, step: int) -> None:
    """Let a human's value for a failed step account for that step's effects."""
    undone = state.undone_ids
    for key in state.effects_of(step):
        if key not in state.holders and key not in undone:
            state.holders[key] = step
            if not any(key in ref.via for ref in state.decisions.undone):
                state.receivers[key] = state.receivers.get(key, EMPTY_SET) | {step}
