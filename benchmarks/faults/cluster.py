"""The same trials through the coordinators, workers and verifiers of a cluster. The same seed must
give the same counts.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline import Task
from agentraft_ray.result import RunResult
from benchmarks.faults.measure import Counts, Engine, added, count_of, result_of
from benchmarks.faults.scenario import Scenario, TrialModel
from benchmarks.faults.simulated import SimulatedPanel, pipeline_of, policy_of, task_of

__all__ = ["on_cluster", "through", "through_cluster"]

_MAX_CONCURRENCY = 256

MapRuns = Callable[[Scenario, Iterable[Task]], Iterable[RunResult]]
"""Runs tasks of a scenario's pipeline under its panel, in any order."""


def through(map_runs: MapRuns) -> Engine:
    """Return an engine that makes its trials with `map_runs`."""

    def counts(scenario: Scenario, seed: int, start: int, stop: int) -> Counts:
        if scenario.fault.upstream:
            raise InvalidConfig(
                "--cluster cannot count rollbacks to earlier steps. Leave out the report rollback."
            )
        model, tasks = (
            TrialModel(scenario, seed),
            [task_of(scenario, seed, trial) for trial in range(start, stop)],
        )
        trials = {task.id: task.inputs["trial"] for task in tasks}
        return added(
            count_of(result_of(one), model.right_unprotected(trials[one.run_id]))
            for one in map_runs(scenario, tasks)
        )

    return counts


@contextmanager
def on_cluster(address: str | None = None) -> Iterator[Engine]:
    """Yield an engine that uses a new deployment on the Ray cluster at `address` or RAY_ADDRESS, or
    else on a local one.
    """
    with importlib.import_module("agentraft_ray.cluster").Cluster.launch(
        address=address, name="faults", log_to_driver=False
    ) as cluster:
        yield through_cluster(cluster)


def through_cluster(cluster: Any) -> Engine:
    """Return an engine that uses a running deployment."""

    def map_runs(scenario: Scenario, tasks: Iterable[Task]) -> Iterable[RunResult]:
        options = {
            "max_concurrency": _MAX_CONCURRENCY,
            "verifier": SimulatedPanel(),
            **policy_of(scenario),
        }
        found: Iterable[RunResult] = cluster.map(pipeline_of(scenario.n_steps), tasks, **options)
        return found

    return through(map_runs)
