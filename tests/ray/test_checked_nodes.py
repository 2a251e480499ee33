"""The checked nodes of a graph on a cluster: repair, blame, review, a release and a batch."""

from __future__ import annotations

import os
from collections import Counter

import pytest

from agentraft_ray import Task, wrap
from agentraft_ray.testing.model_server import ModelServer
from tests.agents.langgraph.nodes.graphs import Model, find_waiting, read_output

pytestmark = pytest.mark.ray

RELEASES = "tests.agents.langgraph.nodes.releases"


async def test_waiting_run_continues_under_a_release_that_lists_further_nodes(cluster):
    model = Model()
    model.errs("a")
    async with ModelServer(model) as server:
        task = Task("Do it", {"url": server.base_url("openai")})
        async with wrap(f"{RELEASES}:first", cluster=cluster) as coordinator:
            child = find_waiting(await coordinator.run(task))
        async with wrap(f"{RELEASES}:second", cluster=cluster) as coordinator:
            await coordinator.accept(*child, by="reviewer")
            # The new check of `c` blames `a`, so `b` has a new update to approve.
            child = find_waiting(await coordinator.resume(task.id))
            await coordinator.accept(*child, by="reviewer")
            result = await coordinator.resume(task.id)
            nodes = result.steps[0].nodes
    assert read_output(result) == "c(b(good))"
    assert model.calls == Counter(a=2, b=2, c=2)
    assert result.summary()["verified"] == "4/4"
    assert {node.status for node in nodes} == {"committed"}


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
