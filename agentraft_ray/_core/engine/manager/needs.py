"""The classification of waiting runs by what lets them continue."""

from collections.abc import Sequence
from enum import Enum, auto

from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.data.waits import Wait, needs_operator, waits_only_for_humans
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray.errors import RunExpired, RunNotFound


class RunNeed(Enum):
    """The event that lets a waiting run continue."""

    OWNER = auto()  # Its owner has released it.
    TIMER = auto()  # It waits for a service or a deadline, so it needs an owner with a timer.
    DECISION = auto()
    RESUME = auto()  # It is suspended, or waits for an operator.


async def find_need(
    logs: RunLogs, run_id: str, waits: Sequence[Wait], state: RunState | None = None
) -> RunNeed:
    """Return what a run with these waits needs. Logs are read only for the deadlines of questions.

    Raises:
        StoreError: A log cannot be read.
    """
    kinds = {wait.kind for wait in waits}
    if needs_operator(waits) or "suspended" in kinds:
        return RunNeed.RESUME
    if not waits or "drained" in kinds:
        return RunNeed.OWNER
    if not waits_only_for_humans(waits):
        return RunNeed.TIMER
    for wait in waits:
        if wait.kind != "answer":
            continue
        try:
            if wait.children:
                asking = await logs.fold(wait.children[-1][0])
            else:
                asking = state = state or await logs.fold(run_id)
        except RunNotFound, RunExpired:
            return RunNeed.TIMER  # The run's owner reports the error.
        if _has_deadline(asking):
            return RunNeed.TIMER
    return RunNeed.DECISION


def _has_deadline(state: RunState) -> bool:
    questions = (
        question for progress in state.progress.values() for question in progress.questions.values()
    )
    return any(question.until for question in questions)
