"""A real engine in a real Ray actor: it judges for a cluster, dies and comes back, and leaves nothing behind."""

from __future__ import annotations

import os
import shutil
import signal
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import ray

from agentraft_ray import Criticality, Pipeline, Step, Task, TieredVerifier, wrap
from agentraft_ray.cluster import Cluster
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.taxonomy import VerdictKind
from agentraft_ray.verifier import VLLMVerifier
from agentraft_ray.verifier.vllm._settings import EngineSettings
from tests.vllm.conftest import KV_BYTES, SMALL, engine_processes, is_alive, until

pytestmark = [pytest.mark.vllm, pytest.mark.ray]

TASKS = 40


def write(ctx):
    return f"Some words about {ctx.task.goal}."


STEPS = [Step("a", write), Step("b", write), Step("c", write)]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """A cluster of this test's own, on a Ray that is started for it."""
    place = Path(tempfile.mkdtemp(prefix="arv", dir="/tmp"))  # short: unix sockets live below it
    before = dict(os.environ)
    os.environ |= {"RAY_TMPDIR": str(place), "RAY_USAGE_STATS_ENABLED": "0", "PYTHONPATH": os.getcwd()}
    os.environ.pop("RAY_ADDRESS", None)
    try:
        with Cluster.launch(directory=place / "data", workers=1, num_cpus=4, engine_cpus=1, log_to_driver=False) as found:
            yield found
        assert until(lambda: not engine_processes()), engine_processes()
    finally:
        ray.shutdown()
        os.environ.clear()
        os.environ.update(before)
        shutil.rmtree(place, ignore_errors=True)


def engine_of(cluster: Cluster, settings: EngineSettings) -> dict:
    (found,) = [stats for name, stats in cluster.stats().items() if f"/engine/{settings.key}/" in name]
    return found


def test_a_pipeline_on_a_cluster_is_judged_by_a_head_and_by_an_instruct_model(cluster: Cluster, encoder: Path, agent: Path) -> None:
    headed = VLLMVerifier(encoder, pass_threshold=0.0, **SMALL)
    asked = VLLMVerifier(agent, mode="generate", max_prompt_tokens=1_024, pass_threshold=0.0, dtype="float32", kv_bytes=2 * KV_BYTES)
    pipeline = Pipeline([Step("a", write), Step("b", write, criticality=Criticality.HIGH)])
    verifier = TieredVerifier(l2=headed, l3=asked, borderline_below=0.0)
    result = wrap(pipeline, verifier=verifier, cluster=cluster).run_sync(Task("the sea"))
    assert result.success, result.error
    assert [step.verification.verifier for step in result.steps if step.verification] == [headed.name, asked.name]
    assert all("@vllm-0.32.0-cpu-" in step.verification.prompt for step in result.steps if step.verification)
    pids = {engine_of(cluster, one.engines()[0])["engine_pid"] for one in (headed, asked)}
    assert set(engine_processes()) == pids  # none in the verifier's actor, none here
    rejected = wrap(
        STEPS[0:1] and Pipeline(STEPS[:1]), verifier=TieredVerifier(l2=headed.at_threshold(1.0)), cluster=cluster, max_retries=0
    )
    verdict = rejected.run_sync(Task("the sea")).steps[0].verification
    assert verdict is not None
    assert verdict.kind is VerdictKind.REJECT
    assert set(engine_processes()) == pids  # another threshold is no other engine


def test_runs_finish_when_the_engine_actor_is_killed_and_nothing_of_it_is_left(cluster: Cluster, encoder: Path) -> None:
    headed = VLLMVerifier(encoder, pass_threshold=0.0, **SMALL)
    (settings,) = headed.engines()
    coordinator = wrap(Pipeline(STEPS), verifier=TieredVerifier(l2=headed, borderline_below=0.0), cluster=cluster)
    before = engine_of(cluster, settings)
    done = []
    killed = threading.Event()

    def kill() -> None:
        until(lambda: len(done) >= 3, 120)
        os.kill(before["pid"], signal.SIGKILL)
        killed.set()

    striking = threading.Thread(target=kill)
    striking.start()
    for result in cluster.map(coordinator, (Task(f"place {number}", id=f"killed-{number}") for number in range(TASKS)), max_concurrency=4):
        assert result.success, result.error
        done.append(result)
    striking.join()
    assert killed.is_set()
    assert len(done) == TASKS
    assert until(lambda: not is_alive(before["engine_pid"]))
    after = engine_of(cluster, settings)
    assert after["incarnation"] != before["incarnation"]
    assert after["engine_pid"] != before["engine_pid"]


def test_an_engine_that_dies_takes_its_actor_along_and_both_come_back(cluster: Cluster, encoder: Path) -> None:
    headed = VLLMVerifier(encoder, pass_threshold=0.0, **SMALL)
    (settings,) = headed.engines()
    coordinator = wrap(Pipeline(STEPS[:1]), verifier=TieredVerifier(l2=headed, borderline_below=0.0), cluster=cluster)
    before = engine_of(cluster, settings)
    os.kill(before["engine_pid"], signal.SIGKILL)
    assert until(lambda: not is_alive(before["pid"]))
    result = coordinator.run_sync(Task("the sea", id=f"after-{time.time_ns()}"))
    assert result.success, result.error
    assert engine_of(cluster, settings)["incarnation"] != before["incarnation"]


def test_a_model_that_is_not_whole_is_refused_before_any_run(cluster: Cluster, encoder: Path, tmp_path: Path) -> None:
    cut = tmp_path / "cut"
    shutil.copytree(encoder, cut)
    weights = cut / "model.safetensors"
    weights.write_bytes(weights.read_bytes()[:-100])
    with pytest.raises(InvalidConfig, match="it was cut short or changed"):
        VLLMVerifier(cut)
    (tmp_path / "whole").mkdir()
    moved = tmp_path / "moved"
    shutil.copytree(encoder, moved)
    verifier = VLLMVerifier(moved, **SMALL)
    shutil.rmtree(moved)  # as on a machine that does not have it
    with pytest.raises(InvalidConfig, match="no engine for the verifier: .*moved"):
        wrap(Pipeline(STEPS[:1]), verifier=TieredVerifier(l2=verifier), cluster=cluster)
