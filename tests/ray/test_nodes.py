"""Tests with several Ray nodes: placement, node loss, scaling and hung steps."""

from __future__ import annotations

import os
import signal
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from agentraft_ray import Pipeline, Step, Task, wrap
from agentraft_ray.cluster import Cluster
from agentraft_ray.cluster import _deployment as deployment
from agentraft_ray.errors import InvalidConfig
from tests.ray.pipelines import (
    HANGING,
    LINGERING,
    ON_ACCELERATOR,
    ON_GPU,
    QUICKSTART,
    Patient,
    executions,
)
from tests.ray.programs import has_ended

pytestmark = pytest.mark.ray


@pytest.fixture
def add_node(nodes: Any) -> Iterator[Callable[..., Any]]:
    """Return a function that adds Ray nodes, and remove those nodes after the test."""
    added: list[Any] = []

    def add(**resources: Any) -> Any:
        node = nodes.add_node(
            node_ip_address="127.0.0.1",
            object_store_memory=80_000_000,
            include_log_monitor=False,
            **{"num_cpus": 0, **resources},
        )
        added.append(node)
        return node

    yield add
    for node in added:
        if node in nodes.worker_nodes:
            nodes.remove_node(node)


def nodes_with(resource: str) -> set[str]:
    return {
        node["NodeID"] for node in ray.nodes() if node["Alive"] and node["Resources"].get(resource)
    }


def test_steps_follow_their_resources_when_node_is_lost(
    nodes: Any, add_node: Callable[..., Any], cluster: Cluster, tmp_path: Path
) -> None:
    first = add_node(resources={"accelerator": 1})
    inputs = {"tally": str(tmp_path / "tally")}
    results = list(
        cluster.map(ON_ACCELERATOR, [Task(f"task {number}", inputs) for number in range(5)])
    )
    assert {result.output for result in results} == nodes_with("accelerator")
    assert all(result.steps[0].output not in nodes_with("accelerator") for result in results)

    pid = next(
        int(statistics["pid"])
        for name, statistics in cluster.stats().items()
        if "accelerator" in name
    )
    nodes.remove_node(first, allow_graceful=False)
    deadline = time.monotonic() + 100
    while not has_ended(pid):  # The worker briefly outlives its raylet.
        assert time.monotonic() < deadline, "the removed node's worker did not exit"
        time.sleep(0.05)
    waiting = cluster.submit(ON_ACCELERATOR, Task("later", inputs))
    with pytest.raises(TimeoutError):
        waiting.result(3)
    assert waiting.status().status == "running"
    began = time.monotonic()
    add_node(resources={"accelerator": 1})
    assert {waiting.result(150).output} == nodes_with("accelerator")
    print(f"\nthe step ran {time.monotonic() - began:.1f} s after its resource was back")


def test_workers_are_spread_and_control_plane_is_colocated(
    add_node: Callable[..., Any], short_directory: Path, nodes: Any
) -> None:
    """Check also that local nodes share the embedded store and GPU steps find the GPU."""
    here, there = nodes.head_node, add_node(num_cpus=4, num_gpus=1)
    with Cluster.launch(
        name="here", coordinators=4, directory=short_directory, workers=4, worker_cpus=0.1
    ) as cluster:
        places: dict[str, Counter[int]] = defaultdict(Counter)
        node_of = {
            actor["Pid"]: actor["Address"]["NodeID"]
            for actor in ray._private.state.actors(actor_state_name="ALIVE").values()
        }
        for name, statistics in cluster.stats().items():
            places[name.split("/")[1]][
                [here.node_id, there.node_id].index(node_of[statistics["pid"]])
            ] += 1
        assert [result.output for result in cluster.map(ON_GPU, [Task("train")])] == [
            *nodes_with("GPU")
        ]
    assert places == {
        "store": {0: 1},
        "breaker": {0: 1},
        "coordinator": {0: 4},
        "worker": {0: 2, 1: 2},
        "verifier": {0: 1, 1: 1},
    }


def test_worker_group_scales_up_and_down_with_demand(
    add_node: Callable[..., Any], short_directory: Path, nodes: Any
) -> None:
    add_node(resources={"seat": 3})
    with Cluster.launch(
        name="scaled",
        directory=short_directory,
        workers=1,
        worker_cpus=0.1,
        max_group_workers=3,
        group_idle_s=1.0,
    ) as cluster:
        results = list(cluster.map(LINGERING, [Task(f"task {number}") for number in range(18)]))
        assert len({result.output for result in results}) == 3
        deadline = time.monotonic() + 1000
        while sum("seat" in name for name in cluster.stats()) > 1:
            assert time.monotonic() < deadline, "the idle workers were not stopped"
            time.sleep(0.1)


def test_unavailable_resources_are_named_in_error(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    pipeline = Pipeline([Step("fly", lambda ctx: "up", resources={"wings": 2})])
    # Shorten the wait for a suitable node.
    monkeypatch.setitem(cluster._deployed._settings.__dict__, "startup_timeout_s", 1.0)
    # Shorten each ping of the worker that never starts.
    monkeypatch.setattr(deployment, "_CALL_S", 0.5)
    for _ in range(2):
        with pytest.raises(
            InvalidConfig,
            match="no worker for step 'fly'. It requires wings 2, which no node .* has. Add such",
        ):
            wrap(pipeline, cluster=cluster)
    assert [name for name in cluster.stats() if "wings" in name] == []


def test_restarted_coordinator_knows_added_groups(
    add_node: Callable[..., Any], cluster: Cluster, short_directory: Path
) -> None:
    add_node(resources={"accelerator": 1})
    assert next(iter(cluster.map(ON_ACCELERATOR, [Task("before")]))).success
    for index in range(2):
        os.kill(int(cluster.stats()[f"default/coordinator/{index}"]["pid"]), signal.SIGKILL)
    results = list(cluster.map(ON_ACCELERATOR, [Task(f"after {number}") for number in range(6)]))
    assert {result.output for result in results} == nodes_with("accelerator")


def test_hung_isolated_step_is_killed(cluster: Cluster, tmp_path: Path) -> None:
    tally = tmp_path / "tally"
    result = next(iter(cluster.map(HANGING, [Task("hang", {"tally": str(tally)})])))
    assert (result.output, result.steps[0].attempts) == ("done", 2)
    deadline = time.monotonic() + 100
    while True:  # The worker is killed after its grace period.
        before = len(executions(tally))
        time.sleep(0.5)
        if len(executions(tally)) == before:
            break
        assert time.monotonic() < deadline, "the hung step is still running"


def test_verifier_starts_on_full_nodes_and_stuck_worker_is_logged(
    add_node: Callable[..., Any],
    short_directory: Path,
    nodes: Any,
    caplog: pytest.LogCaptureFixture,
) -> None:
    head = nodes.head_node.node_id
    free = ray._private.state.available_resources_per_node()[head]["CPU"]
    others = (
        ray.remote(Others)
        .options(
            num_cpus=free, scheduling_strategy=NodeAffinitySchedulingStrategy(head, soft=False)
        )
        .remote()
    )
    ray.get(others.__ray_ready__.remote())
    node = add_node(num_cpus=1)
    with Cluster.launch(
        name="full",
        directory=short_directory,
        workers=1,
        worker_cpus=0.5,
        verifier_cpus=0.5,
        startup_timeout_s=60,
    ) as cluster:
        nodes.remove_node(node)
        deadline = time.monotonic() + 60
        while (
            "full/worker//0 has waited 5 s for a node with 0.5 CPU free and is not running"
            not in caplog.text
        ):
            assert time.monotonic() < deadline, caplog.text
            time.sleep(0.1)
        while "full/verifier/0" not in cluster.stats():
            assert time.monotonic() < deadline, caplog.text
            time.sleep(0.1)
        ray.kill(others)
        assert next(iter(cluster.map(QUICKSTART, [Task("go on")], verifier=Patient()))).success


class Others:
    """An unrelated actor that reserves CPUs on the Ray cluster."""
