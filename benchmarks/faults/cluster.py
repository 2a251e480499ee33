"""Fault-injection trials on a cluster, which must match in-process trials with the same seed."""

import importlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from agentraft_ray import RunResult, wrap
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline import Task
from benchmarks.faults.measure import Counts, Engine, added, count_of, result_of
from benchmarks.faults.scenario import Scenario, TrialModel
from benchmarks.faults.simulated import SimulatedPanel, pipeline_of, policy_of, task_of
from benchmarks.harness.runs import map_blocking

__all__ = ["on_cluster", "through", "through_cluster"]

_MAX_CONCURRENCY = 256

MapRuns = Callable[[Scenario, Iterable[Task]], Iterable[RunResult]]
"""A function that runs tasks with a scenario's pipeline and verifiers, in any order."""


def through(map_runs: MapRuns) -> Engine:
    """Return an engine that runs its trials with `map_runs`."""

    def counts(scenario: Scenario, seed: int, start: int, stop: int) -> Counts:
        if scenario.fault.upstream:
            raise InvalidConfig(
                "--cluster cannot count rollbacks to earlier steps. Remove rollback from --report."
            )
        model, tasks = (
            TrialModel(scenario, seed),
            [task_of(scenario, seed, trial) for trial in range(start, stop)],
        )
        trials = {task.id: task.inputs["trial"] for task in tasks}
        return added(
            count_of(result_of(result), model.right_unprotected(trials[result.run_id]))
            for result in map_runs(scenario, tasks)
        )

    return counts


@contextmanager
def on_cluster(address: str | None = None) -> Iterator[Engine]:
    """Launch a deployment and yield an engine that runs trials on it.

    The deployment uses the Ray cluster at `address` or RAY_ADDRESS, or else a new local one.
    """
    with importlib.import_module("agentraft_ray.cluster").Cluster.launch(
        address=address, log_to_driver=False
    ) as cluster:
        yield through_cluster(cluster)


def through_cluster(cluster: Any) -> Engine:
    """Return an engine that uses a running deployment."""

    def map_runs(scenario: Scenario, tasks: Iterable[Task]) -> Iterable[RunResult]:
        pipeline, policy = pipeline_of(scenario.n_steps), policy_of(scenario)
        coordinator = wrap(pipeline, verifier=SimulatedPanel(), cluster=cluster, **policy)
        return map_blocking(coordinator, tasks, _MAX_CONCURRENCY)

    return through(map_runs)
