"""The checked nodes of a graph on a cluster: repair, blame, review, a release and a batch."""

import asyncio
import os
import subprocess
import sys
from collections import Counter
from functools import partial
from pathlib import Path

import pytest
from openai import AsyncOpenAI

from agentraft_ray import Task, wrap
from agentraft_ray.testing.model_server import ModelServer
from tests.agents.langgraph.generated import on_cluster, trials
from tests.agents.langgraph.nodes.graphs import Model

pytestmark = pytest.mark.ray

ROOT = Path(__file__).resolve().parents[3]
RELEASES = "tests.agents.langgraph.nodes.releases"
LAUNCHER = """
import asyncio, sys
from agentraft_ray import Task, wrap
from agentraft_ray.cluster import Cluster

name, directory, url = sys.argv[1:]
with Cluster.launch(name=name, directory=directory, workers=1, worker_cpus=0.25) as cluster:
    coordinator = wrap("letters_release:pipeline", cluster=cluster)
    result = coordinator.run_sync(Task("Do it", {"url": url}, id="r"))
    while name == "second" and result.status == "waiting":
        asyncio.run(coordinator.accept(*result.waits[0].children[-1], by="reviewer"))
        result = asyncio.run(coordinator.resume("r"))
    print(result.status, result.output, result.summary()["verified"])
    cluster.shutdown()
"""


async def test_waiting_run_continues_under_a_release_that_lists_further_nodes(
    environment, short_directory, tmp_path
):
    model = Model()
    model.errs("a")
    printed = []
    async with ModelServer(model) as server:
        for release in "first", "second":
            (folder := tmp_path / release).mkdir()
            (folder / "letters_release.py").write_text(
                f"from {RELEASES} import {release} as pipeline"
            )
            (folder / "launch.py").write_text(LAUNCHER)
            command = [
                sys.executable,
                "launch.py",
                release,
                short_directory,
                server.base_url("openai"),
            ]
            variables = {
                **environment,
                "PYTHONPATH": os.pathsep.join([str(ROOT), environment.get("PYTHONPATH", "")]),
            }
            output = await asyncio.to_thread(
                subprocess.check_output, command, cwd=folder, env=variables, text=True
            )
            printed.append(output.splitlines()[-1])
    # The new check of `c` blames `a`, so `b` has a second update to approve.
    assert printed == ["waiting None 0/2", "succeeded c(b(good)) 4/4"]
    assert model.calls == Counter(a=2, b=2, c=2)


async def test_batch_repairs_the_nodes_of_each_row(cluster):
    model = Model()
    model.errs("a")
    async with ModelServer(model) as server:
        rows = [{"url": server.base_url("openai"), "n": n} for n in range(4)]
        async with wrap(f"{RELEASES}:unattended", cluster=cluster) as coordinator:
            batch = coordinator.batch(rows, name=f"nodes-{os.getpid()}", goal="Do it").aio
            await batch.run()
            outputs = [row.output for row in await batch.rows()]
    assert outputs == ["c(b(good))"] * 4
    assert model.calls == Counter(a=8, b=8, c=8)


@trials.allows_warning
@pytest.mark.parametrize("seed", trials.list_seeds(range(6)))
async def test_generated_graph_agrees_with_langgraph(cluster, seed):
    script = trials.Script()
    async with ModelServer(script) as server:
        url = server.base_url("openai")
        async with AsyncOpenAI(base_url=url, api_key="unused") as client:
            trial = on_cluster.create_trial(seed, partial(trials.ask, client))
            state, _, requests = await trial.run_bare(script)
        async with wrap(f"{on_cluster.__name__}:seed_{seed}", cluster=cluster) as coordinator:
            result = await coordinator.run(Task("Go", {"url": url}))
            assert trials.read_output(await trials.finish(coordinator, result)) == state
    trial.compare_requests(script, requests)
