"""The steps that a run has reached, which a new release must leave unchanged.

A step is reached as soon as all its dependencies are committed, and stays so after a rollback.
"""

from agentraft_ray._core.protocol.data.plan import Plan
from agentraft_ray._core.protocol.state.run_state import RunState


def find_reached_steps(state: RunState) -> set[int]:
    """Return the steps that are ready or committed, or to which any record refers."""
    reached = {*state.ready, *state.histories, *state.kept_samples}
    reached.update(filter(state.is_committed, range(state.plan.size)))
    # A decision on an effect holds for all steps, so the step that stores it is arbitrary.
    reached.update(decision.step for decision in state.decisions.all() if decision.effect is None)
    for effect in (state.started_children | state.effects).values():
        if effect.step is not None:
            reached.add(effect.step)
    return reached


def find_identity_changes(state: RunState, plan: Plan) -> list[str]:
    """Describe how a plan changes the identity of the steps that the run has reached."""
    return [
        f"step {state.plan.name(step)!r} {change}"
        for step in sorted(find_reached_steps(state))
        if (change := state.plan.describe_change(step, plan))
    ]
