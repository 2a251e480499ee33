"""Simulated trials through a live deployment on a real Ray, with the same counts as in one process."""

from __future__ import annotations

import pytest

from agentraft_ray.cluster import Cluster
from benchmarks.faults.cluster import through_cluster
from benchmarks.faults.measure import measure
from benchmarks.faults.scenario import FaultConfig, Scenario

pytestmark = pytest.mark.ray


def test_trials_through_a_deployment_come_to_what_the_core_makes_of_them(cluster: Cluster) -> None:
    scenarios = [Scenario(5, FaultConfig(p_fail=0.3), verifiers=2)]
    assert measure(scenarios, seed=5, trials=120, engine=through_cluster(cluster)) == measure(
        scenarios, seed=5, trials=120
    )
