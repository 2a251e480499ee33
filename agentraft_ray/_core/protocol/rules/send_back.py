"""Rules for a reviewer who sends a run back to an earlier step.

The command makes the waiting step the accuser of an ordinary blame, which `blame` resolves. If the
item waits in a child run, the accuser is the step that runs the child.

No limit applies, because each request costs a human's action. The rejection is recorded at once,
and withdrawn if the rollback is declined, so that a fork in between does not keep the wrong output.

If effects have started since the earlier step began, a human is asked before the rollback. If the
human declines, the item returns to the inbox.
"""

from agentraft_ray._core.protocol.data.messages import SendBack
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._core.protocol.state.waits import find_wait


def may_accuse(state: RunState, step: int) -> bool:
    """Return True if a step is unfinished, and takes no part in an unresolved blame."""
    return (
        step in state.ready and not state.step_progress(step).blame and not state.is_stopped(step)
    )


def applies(state: RunState, request: SendBack) -> bool:
    """Return True if the run is still at the point from which a command sends it back."""
    if not may_accuse(state, request.accuser):
        return False
    # A rollback of any earlier step changes the accuser's rollback count.
    if state.history(request.accuser).rollback_count != request.lineage:
        return False
    return request.is_from_child or find_wait(state, request.wait) is not None


def must_wait(state: RunState, accuser: int) -> bool:
    """Return True if a step's blame would roll back the accuser of a reviewer's earlier blame.

    A check repeats a blame that a rollback has removed, but a reviewer's blame would be lost.
    """
    own = state.step_progress(accuser).blame
    return own is not None and any(
        other.blame is not None
        and other.blame[1].is_human
        and other.blame[1].position < own[1].position
        and state.plan.depends_on(step, own[0])
        for step, other in state.progress.items()
    )
