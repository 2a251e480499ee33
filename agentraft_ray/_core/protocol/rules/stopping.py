"""Rules for stopping the work that a rollback will remove.

One attempt leads the stop. It ends the other attempts, has the host stop their child runs, and
waits for the effects in flight. `RunState.is_stopped` keeps the steps from starting again.

The stop follows from the log, so a new owner stops the same steps. It does not wait for other work,
because a thread cannot be stopped, and a model call does no harm once its effects are rejected.

The items of the stopped steps leave the review inbox. Effects that are in progress get 30 seconds
to finish.

If a human declines the rollback, the stopped work continues with its answers and approvals, and
uses no retry.
"""

from collections.abc import Collection

from agentraft_ray._core.protocol.data.messages import StopChildren
from agentraft_ray._core.protocol.rules.attempt import Attempt, Phase
from agentraft_ray._core.protocol.rules.run import Run

_POLL_S = 0.05
_STOPPED_PHASES = (Phase.STOPPING, Phase.READING, Phase.BLAME)


def end_attempts(run: Run) -> None:
    """End the attempts of all stopped steps. They keep their calls, answers and retries."""
    for attempt in list(run.attempts.values()):
        if attempt.phase not in _STOPPED_PHASES and run.state.is_stopped(attempt.step):
            run.abandon(attempt)


def stop(run: Run, leader: Attempt, step: int, listed: Collection[bytes] = ()) -> bool:
    """Stop the work that depends on a step, and return True if there is nothing to wait for.

    Otherwise, `leader` receives `ChildrenStopped` with the effects behind the ids in `listed`.
    """
    state = run.state
    steps = set(run.state.with_dependents(step))
    # The phase is set first, so that `end_attempts` spares the leader.
    leader.phase = Phase.STOPPING
    end_attempts(run)
    children = tuple(
        child.run_id
        for child in state.started_children.values()
        if child.step in steps and not child.is_over
    )
    leader.awaited = tuple(
        key for key, effect in run.running_effects.items() if effect.step in steps
    )
    if not (children or listed or leader.awaited):
        return True
    call = run.open_call(leader)
    run.command(StopChildren(call, leader.step, children, state.index, tuple(listed)))
    return False


def await_effects(run: Run, leader: Attempt) -> None:
    """Wait for the effects in flight, and then begin the stop again to list their outcomes."""
    if any(key in run.running_effects for key in leader.awaited):
        leader.due = run.now + _POLL_S
    else:
        run.abandon(leader)
