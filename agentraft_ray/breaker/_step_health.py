"""The detection of steps that reject nearly all runs, for one process's breakers."""

from dataclasses import dataclass, field

from agentraft_ray.breaker._scoped import BreakerPolicy, LocalPermit
from agentraft_ray.breaker._start_order import Mark, StartOrder

_MARKS = {
    "success": Mark.PASSED,
    "exhausted": Mark.FAILED,
    "disputed": Mark.UNDECIDED,
    "abstained": Mark.UNDECIDED,
}


@dataclass(slots=True)
class _Step:
    generation: int
    order: StartOrder = field(default_factory=StartOrder)
    turns: dict[str, int] = field(default_factory=dict)  # The open runs, oldest first.


class StepHealth:
    """The runs that have started each step in this process since its breaker last closed."""

    def __init__(self, policy: BreakerPolicy) -> None:
        self._policy = policy
        self._steps: dict[str, _Step] = {}

    def start(self, permit: LocalPermit) -> None:
        """Record the first attempt of a run.

        Retries take no turn, because the hard runs that a breaker has stopped continue together.
        """
        if not self._policy.counts_runs:
            return
        step = self._steps.get(permit.scope)
        if step is None or step.generation != permit.generation:
            step = self._steps[permit.scope] = _Step(permit.generation)
            if len(self._steps) > self._policy.max_scopes:
                del self._steps[next(iter(self._steps))]
        if permit.run_id not in step.turns:
            step.turns[permit.run_id] = step.order.start(len(step.turns))
            if len(step.turns) > self._policy.max_counted:
                del step.turns[next(iter(step.turns))]

    def settle(self, permit: LocalPermit, outcome: str) -> bool:
        """Record an attempt's outcome if it is final, and return True if the step is broken."""
        step = self._steps.get(permit.scope)
        mark = _MARKS.get(outcome)
        if step is None or mark is None or step.generation != permit.generation:
            return False
        turn = step.turns.pop(permit.run_id, 0)
        if step.order.end(turn, mark) and mark is not Mark.PASSED and step.order.is_broken_at(turn):
            del self._steps[permit.scope]
            return True
        return False
