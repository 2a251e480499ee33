"""The outputs that have led to a run's effects, which matter once a human undoes an effect.

If a step returns the output that has led to an undone effect again, that output waits for review.

- The rule covers every step that the acting step depends on, and the children without effects that
  it has run before the effect. Each repeated output waits.
- An output counts as repeated only if the outputs before it are the same too. The task may differ.
- An acceptance from before the reversal does not count.
- A vote first tries its remaining stages.
"""

from collections.abc import Collection
from itertools import islice

from agentraft_ray._core.protocol.data.values import HumanDecision
from agentraft_ray._core.protocol.state.effect_answers import child_source, with_sources
from agentraft_ray._core.protocol.state.run_state import EMPTY_SET, MAX_CONTEXT_STEPS, RunState
from agentraft_ray._util.identity import child_record_id, digest_of_parts


def source_digest(state: RunState, step: int, output: bytes) -> bytes:
    """Return the digest under which a step's output counts as the source of an effect.

    It omits the task, because the model may misread a corrected input in the same way.
    """
    earlier = map(state.output_digest, islice(state.plan.ancestors(step), MAX_CONTEXT_STEPS))
    return digest_of_parts(state.plan.name(step).encode(), output, *earlier)[:16]


def find_sources(state: RunState, steps: Collection[int], position: int = 0) -> frozenset[bytes]:
    """Return the present outputs on which steps have based an effect at a log position.

    These are the outputs of their ancestors, and of their earlier children without effects.
    """
    ancestors = {
        ancestor
        for step in steps
        for ancestor in islice(state.plan.ancestors(step), MAX_CONTEXT_STEPS)
    }
    outputs = [source_digest(state, step, state.output_digest(step)) for step in ancestors]
    results = [
        child_source(key, child.result)
        for key, child in state.started_children.items()
        if child.step in steps and child.position < position and not child.has_acted
    ]
    return frozenset(outputs + results)


def add_sources(
    state: RunState, decision: HumanDecision, *, is_adopted: bool = False
) -> HumanDecision:
    """Add the outputs that have led to an effect in this run, if a decision newly undoes it.

    `is_adopted` means that a child has asked, whose step may have received other inputs since.
    """
    answer = decision.effect
    if answer is None or answer.kind != "undone":
        return decision
    ref = answer.effect
    if any(known.id == ref.id for known in state.decisions.undone):
        return decision
    key = ref.key if ref.lineage == state.lineage_root else next(iter(ref.via), b"")
    steps = set(state.receivers_of([ref]))
    if key in state.holders and not is_adopted:
        steps.add(state.holders[key])
    effect = state.effects.get(key) or state.started_children.get(key)
    sources = find_sources(state, steps, effect.position if effect else 0)
    return with_sources(decision, sources | state.former_sources.get(key, EMPTY_SET))


def led_to_undone_effect(state: RunState, step: int, output: bytes) -> bool:
    """Return True if an output has led to an undone effect, and was not accepted since."""
    if not state.decisions.undone:
        return False
    source = source_digest(state, step, output)
    undone_at = [
        decision.at
        for decision in state.decisions.on_effects
        if decision.effect and source in decision.effect.sources
    ]
    return bool(undone_at) and not any(
        decision
        and decision.kind == "accept"
        and decision.output.digest == output
        and decision.at >= max(undone_at)
        for decision in (*state.decisions.of(step), state.decisions.chosen.get(step))
    )


def find_kept_effects(state: RunState, step: int) -> frozenset[str]:
    """Return the `EffectRef.id` of each effect that another step has taken care of.

    A call of that step has received the effect's result, or a human has let the call replace it.
    """
    kept = set()
    for answer in state.decisions.effect_answers:
        ref = answer.effect
        users = {*state.receivers.get(answer.call, ()), state.holders.get(answer.call)} - {None}
        # A child's answer about its own effect does not account for that child.
        is_own = answer.call == child_record_id(ref.lineage)
        if not users or step in users or is_own or answer.is_lapsed:
            continue
        key = ref.via[0] if ref.via else ref.key
        effect = state.effects.get(key) or state.started_children.get(key)
        owner = effect.step if effect else None
        is_replaced = owner != step and (answer.is_compared or owner in users)
        if answer.kind == "same" or (answer.kind == "continue" and is_replaced):
            kept.add(ref.id)
    return frozenset(kept)


def find_stand_ins(state: RunState, step: int) -> tuple[tuple[bytes, bytes], ...]:
    """Return the path and id of each recorded call that has received a child's result by "same"."""
    journal = state.step_progress(step).journal
    calls = {answer.call for answer in state.decisions.effect_answers if answer.kind == "same"}
    if journal is None or not calls:
        return ()
    return tuple(
        (path, use.id)
        for path, use in journal.effects.items()
        if use.id in calls and use.id not in state.started_children and journal.has_result(path)
    )


def find_released_effects(state: RunState) -> set[bytes]:
    """Return the effects and child runs that no step's present attempt is known to hold."""
    released = set()
    for key, effect in (state.started_children | state.effects).items():
        journal = state.step_progress(state.holders[key]).journal if key in state.holders else None
        if key not in state.holders or (journal and effect.position < journal.retried_at):
            released.add(key)
    return released
