"""The comparison of one scenario with and without AgentRaft."""

import asyncio
import math
from dataclasses import dataclass

from agentraft_ray.verifier.base import Verifier
from benchmarks.faults.live_trials import live_counts
from benchmarks.faults.measure import Counts, measure
from benchmarks.faults.scenario import MAX_TRIALS, Scenario, check_count


@dataclass(frozen=True, slots=True)
class Aggregate:
    """The number of trials with each outcome. The three outcomes sum to `trials`."""

    trials: int
    success: int
    silent_corruption: int
    caught_failure: int

    @property
    def success_rate(self) -> float:
        return self.success / self.trials

    @property
    def silent_corruption_rate(self) -> float:
        return self.silent_corruption / self.trials

    @property
    def caught_failure_rate(self) -> float:
        return self.caught_failure / self.trials


@dataclass(frozen=True, slots=True)
class Comparison:
    """The results of the same trials with and without AgentRaft.

    Costs are in generations per trial. `rescued` counts trials that were correct only with
    AgentRaft, and `harmed` counts those that were correct only without it.
    """

    scenario: Scenario
    baseline: Aggregate
    protected: Aggregate
    rescued: int
    harmed: int
    baseline_cost: float
    protected_cost: float
    full_rerun_cost: float

    @property
    def cost_vs_full_rerun(self) -> float:
        """The cost of rerunning the whole pipeline until correct, divided by AgentRaft's cost.

        The reruns assume a free and perfect check of the result.
        """
        return self.full_rerun_cost / self.protected_cost

    @property
    def corruption_reduction(self) -> float:
        """The factor by which AgentRaft reduces wrong results, or infinity if it removes all."""
        shipped, before = self.protected.silent_corruption, self.baseline.silent_corruption
        return before / shipped if shipped else math.inf if before else 1.0


def comparison_of(scenario: Scenario, counts: Counts) -> Comparison:
    """Convert trial counts to a comparison.

    Rerunning n steps with success rate p until all are correct takes n / p^n generations.
    """
    trials, right = counts["trials"], counts["baseline_success"]
    return Comparison(
        scenario,
        Aggregate(trials, right, trials - right, 0),
        Aggregate(trials, counts["success"], counts["silent_corruption"], counts["caught_failure"]),
        counts["rescued"],
        counts["harmed"],
        float(scenario.n_steps),
        (counts["generations"] + scenario.verify_cost_ratio * counts["verdicts"]) / trials,
        scenario.n_steps / scenario.right_unprotected if scenario.right_unprotected else math.inf,
    )


async def evaluate(
    scenario: Scenario, *, trials: int = 400, seed: int = 1234, verifier: Verifier | None = None
) -> Comparison:
    """Run paired trials, in which first attempts have the same faults with and without AgentRaft.

    Simulated trials run in a thread. With a `verifier`, the agents return texts with the drawn
    error types, and the scenario's simulated verifiers are not used.

    >>> import asyncio
    >>> found = asyncio.run(evaluate(Scenario(n_steps=5, recall=1.0, fpr=0.0), trials=50))
    >>> found.protected.silent_corruption, found.protected.trials
    (0, 50)

    Raises:
        InvalidConfig: A number is out of range.
    """
    check_count("trials", trials, 1, MAX_TRIALS)
    if verifier is not None:
        return comparison_of(
            scenario, await live_counts(scenario, verifier, seed=seed, trials=trials)
        )
    return comparison_of(
        scenario, (await asyncio.to_thread(measure, [scenario], seed=seed, trials=trials))[0]
    )
