"""A reviewer's edit of an update is validated before it is committed."""

import operator
from typing import Annotated, Any

import pytest
from langgraph.graph import START, StateGraph
from langgraph.graph.message import add_messages
from pydantic import BaseModel, Field

from agentraft_ray import Task
from agentraft_ray.agents import Node
from tests.agents.langgraph.nodes.graphs import find_waiting, graph_step, opened, read_output


class State(BaseModel):
    text: str
    count: int = Field(0, ge=0)
    notes: Annotated[list[str], operator.add] = []
    tags: Annotated[list[str], lambda tags, tag: [*tags, tag]] = []
    totals: Annotated[dict[str, int], operator.or_] = {}
    messages: Annotated[list[Any], add_messages] = []


@pytest.mark.parametrize(
    ("invalid", "valid"),
    [
        ({"notes": "text"}, {"notes": ["text"]}),
        ({"notes": [{"a": 1}]}, {"notes": []}),
        ({"tags": ["new"]}, {"tags": "new"}),
        ({"totals": [1]}, {"totals": {"a": 1}}),
        ({"messages": [{"text": "Hi"}]}, {"messages": [{"role": "user", "content": "Hi"}]}),
        ({"count": -1}, {"count": 1}),
        ({"__goto__": "nowhere"}, {"__goto__": "__end__"}),
    ],
    ids=str,
)
async def test_invalid_edit_returns_to_the_reviewer(invalid, valid):
    graph = StateGraph(State).add_node("a", lambda _: {"notes": ["a"], "tags": "a"})
    step = graph_step(
        graph.add_edge(START, "a").compile(), {"a": Node(needs_approval=True)}, output="text"
    )
    async with opened(step) as coordinator:
        child = find_waiting(await coordinator.run(Task("Do it", id="r")))
        await coordinator.accept(*child, invalid, by="ann")
        assert find_waiting(await coordinator.resume("r")) == child
        await coordinator.accept(*child, valid, by="ann")
        read_output(await coordinator.resume("r"))
