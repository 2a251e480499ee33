"""With ``on_outage="raise"``, an outage reaches the error handlers of a graph."""

import pytest
from langgraph.errors import NodeError

from agentraft_ray import Task
from agentraft_ray.testing.model_server import Reply
from tests.agents.langgraph.nodes.graphs import build_single, graph_step, opened, read_output


@pytest.mark.parametrize(
    ("is_nested", "listed"), [(False, ""), (False, "a"), (True, ""), (True, "a"), (True, "a/a")]
)
@pytest.mark.parametrize("source", ["model", "own code"])
async def test_handler_receives_the_outage(model, is_nested, listed, source):
    model.answers["a"] = lambda *_: Reply(status=503)
    model.client.max_retries = 0

    def refuse(_):
        raise ConnectionRefusedError

    def recover(_, error: NodeError):
        return {"error": type(error.error).__name__}

    node = model.node("a") if source == "model" else refuse
    graph = build_single(build_single(node) if is_nested else node, error_handler=recover)
    expected = await graph.ainvoke({"text": "t"})
    calls = model.calls["a"]
    step = graph_step(graph, {listed: None} if listed else None, on_outage="raise")
    async with opened(step, outage_timeout_s=1) as coordinator:
        assert read_output(await coordinator.run(Task("Do it"))) == expected
    assert model.calls["a"] == 2 * calls
