"""Tests on a real Ray cluster with one logical GPU that two real vLLM servers share."""

from __future__ import annotations

import os
import signal
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import ray
from click.testing import CliRunner

from agentraft_ray import RunResult, Task, Verifier, wrap
from agentraft_ray._cli.cluster import fleet as fleet_command
from agentraft_ray.cluster import Cluster
from agentraft_ray.verifier import FleetVerifier, Scaling, VLLMPairClassifier, VLLMVerifier
from tests.fake_vllm import COMMAND, alive
from tests.lean_ray import lean_ray
from tests.ray.conftest import running_ray
from tests.verifier.vllm.test_served_models import model
from tests.vllm import models
from tests.vllm.conftest import DEADLINE_S, PAIRS, SMALL, assert_same, command_line, until
from tests.vllm.verifiers import PIPELINE, PairScores

pytestmark = [pytest.mark.vllm, pytest.mark.ray]

SHARE: dict[str, Any] = {**SMALL, "gpus": 0.4, "startup_timeout_s": DEADLINE_S}


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with (
        running_ray(lean_ray() | {"RAY_worker_niceness": "0"}, num_gpus=1),
        tempfile.TemporaryDirectory(prefix="arv", dir="/tmp") as directory,
    ):
        with Cluster.launch(
            directory=directory, workers=1, engine_cpus=0.1, startup_timeout_s=600
        ) as found:
            yield found
            groups = [
                stats_of_engine["engine_pid"]
                for stats_of_engine in engines(found)
                if stats_of_engine["engine_pid"]
            ]
        until(lambda: not any(map(alive, groups)))


def engines(cluster: Cluster, path: Path | None = None) -> list[dict[str, Any]]:
    return [
        stats
        for name, stats in cluster.stats().items()
        if "/engine/" in name and path in (None, Path(stats["model"]))
    ]


def judge(pass_threshold: float = 0.0) -> VLLMVerifier:
    return VLLMVerifier(models.encoder(), pass_threshold=pass_threshold, **SHARE)


def run_until(
    cluster: Cluster,
    verifier: Verifier,
    is_done: Callable[[list[RunResult]], bool],
    concurrency: int = 4,
) -> list[RunResult]:
    """Submit runs until `is_done` returns True, and check that all of them succeed."""
    results: list[RunResult] = []
    stop: list[bool] = []
    tasks = (Task("the sea") for _ in iter(lambda: bool(stop), True))
    for result in cluster.map(PIPELINE, tasks, verifier=verifier, max_concurrency=concurrency):
        assert result.success, result.error
        results.append(result)
        if not stop and is_done(results):
            stop.append(True)
    return results


def test_replicas_scale_with_queue_and_survive_killed_actor(
    cluster: Cluster, tmp_path: Path
) -> None:
    scaling = Scaling(
        max_replicas=2, target_queue_depth=1, scale_up_after_s=0, scale_down_after_s=0
    )
    path = model(tmp_path / "apple")
    verifier = VLLMVerifier(path, command=COMMAND, gpus=0.05, scaling=scaling)
    coordinator = wrap(PIPELINE, verifier=verifier, cluster=cluster)
    (path / "hold").touch()
    handles = [cluster.submit(coordinator, Task("the sea")) for _ in range(4)]
    until(
        lambda: (
            [bool(stats_of_engine["engine_pid"]) for stats_of_engine in engines(cluster, path)]
            == [True, True]
        )
    )
    groups = [stats_of_engine["engine_pid"] for stats_of_engine in engines(cluster, path)]
    (path / "hold").unlink()
    assert all(handle.result().success for handle in handles)
    until(
        lambda: (
            len(engines(cluster, path)) == 1 and sum(bool(alive(group)) for group in groups) == 1
        )
    )

    (name,) = [
        name
        for name, stats_of_engine in cluster.stats().items()
        if stats_of_engine.get("model") == str(path)
    ]

    def kill_once(results: list[RunResult]) -> bool:
        if len(results) == 3:  # unlike SIGKILL, ray.kill also kills the actor's direct children
            ray.kill(ray.get_actor(name, namespace="agentraft"), no_restart=False)
        return len(results) > 20

    run_until(cluster, verifier, kill_once)
    until(lambda: not any(map(alive, groups)))


def test_pair_classifiers_share_a_gpu_and_match_transformers(cluster: Cluster) -> None:
    for path in (models.encoder(), models.cross_encoder()):
        result = wrap(
            PIPELINE, verifier=PairScores(VLLMPairClassifier(path, **SHARE), PAIRS), cluster=cluster
        ).run_sync(Task("the sea"))
        assert result.success, result.error
        assert_same(
            PairScores.parse(result.steps[0].verification), models.reference_scores(path, PAIRS)
        )
        (stats_of_engine,) = engines(cluster, path)
        assert "--gpu-memory-utilization 0.36 " in command_line(stats_of_engine["engine_pid"])
    assert ray.available_resources()["GPU"] < 0.21


def test_shadow_version_is_promoted_while_runs_continue(cluster: Cluster) -> None:
    reference = cluster.fleet.deploy("judge", judge())
    with Cluster.connect() as joined:
        joined.fleet.shadow("judge", judge(1.0))
        run_until(
            cluster,
            reference,
            lambda _: cluster.fleet.status().verifiers["judge"].shadow.newly_rejected > 0,
        )
        joined.fleet.shadow("judge", judge(1e-9))
        before = joined.fleet.status().verifiers["judge"]

        def promote_once(results: list[RunResult]) -> bool:
            if len(results) == 3:
                joined.fleet.promote("judge")
            return before.shadow.version in results[-1].steps[0].verification.verifier

        results = run_until(cluster, FleetVerifier("judge"), promote_once)
    names = {
        f"fleet:judge:{version}:{judge().name}"
        for version in (before.version, before.shadow.version)
    }
    assert {result.steps[0].verification.verifier for result in results} == names
    assert len(engines(cluster, models.encoder())) == 1  # another threshold needs no other server
    assert (
        f"live    {before.shadow.version}"
        in CliRunner().invoke(fleet_command, catch_exceptions=False).output
    )


def test_killed_actor_leaves_no_vllm_process(cluster: Cluster) -> None:
    wrap(PIPELINE, verifier=judge(), cluster=cluster)
    (stats_of_engine,) = engines(cluster, models.encoder())
    assert len(alive(stats_of_engine["engine_pid"])) >= 3
    os.kill(stats_of_engine["pid"], signal.SIGKILL)
    until(lambda: not alive(stats_of_engine["engine_pid"]))
