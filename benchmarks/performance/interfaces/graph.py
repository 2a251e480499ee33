"""The graph with a checked node. Other commands must not pay for the import of LangGraph."""

from typing import TypedDict

from langgraph.graph import END, START, StateGraph

from agentraft_ray import Step
from agentraft_ray.agents import langgraph


class Count(TypedDict):
    """The state of the graph."""

    left: int


def _count_down(state: Count) -> Count:
    return {"left": state["left"] - 1}


def _is_one_less(output: Count, state: Count) -> bool:
    return output["left"] == state["left"] - 1


def _graph() -> Step:
    builder = StateGraph(Count).add_node("count", _count_down).add_edge(START, "count")
    builder.add_conditional_edges("count", lambda state: "count" if state["left"] else END)
    agent = langgraph(
        builder.compile().with_config(recursion_limit=10_000),
        prompt=lambda ctx: {"left": ctx.task.inputs["size"]},
        output="left",
        checks={"count": _is_one_less},
    )
    return Step("graph", agent)


nodes = _graph()
