"""The changes to a run's clock and to a step's progress that many records share."""

from collections.abc import Set

from agentraft_ray._core.protocol.state.journal import Journal
from agentraft_ray._core.protocol.state.progress import StepProgress
from agentraft_ray._core.protocol.state.run_state import EMPTY_SET, RunState


def edit_progress(state: RunState, step: int) -> StepProgress:
    """Return the step's progress, to modify it."""
    return state.progress.get(step) or state.progress.setdefault(step, StepProgress())


def note_progress(state: RunState, at: float) -> None:
    """Note that the run has advanced, which ends its wait and resets its count of claims."""
    state.claims = 0
    state.resumed_at = 0.0
    state.hashed_payload = None
    if state.parked is not None:
        unpark(state, at)


def unpark(state: RunState, at: float) -> None:
    """End the run's wait, and exclude its duration from the elapsed time."""
    if state.parked is not None:
        # A fork's copied records predate its submission, and that time does not count.
        state.paused_s += max(0.0, at - max(state.parked_at, state.admitted_at))
        state.parked = None


def edit_journal(state: RunState, step: int) -> Journal:
    """Return the step's journal, to modify it."""
    journal = state.step_progress(step).journal
    if journal is None:
        journal = edit_progress(state, step).journal = Journal()
    return journal


def rewind_journal(state: RunState, step: int, passed: Set[bytes] = EMPTY_SET) -> None:
    """Rewind to the last effect, or to the last visit of a node unless nodes are `passed`."""
    edit_progress(state, step).questions = {}
    if (journal := state.step_progress(step).journal) is not None:
        kept = -1 if passed else last_visit_position(state, step)
        journal.rewind(state.index, passed=passed, kept=kept)


def last_visit_position(state: RunState, step: int) -> int:
    """Return the log position of a step's latest visit of a checked node, or -1."""
    return max(
        (visit.position for visit in state.current_visits() if visit.step == step), default=-1
    )


def note_trace_edit(state: RunState, step: int, position: int) -> None:
    """Note that the trace of a ready step may have changed from `position` on."""
    if step in state.ready:
        edit_progress(state, step).trace_edits.append((state.index, position))
