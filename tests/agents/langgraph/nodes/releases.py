"""Importable pipelines with checked nodes, for clusters and servers."""

from langgraph.graph import START, StateGraph
from openai import AsyncOpenAI

from agentraft_ray import Pipeline, Step
from agentraft_ray.agents import Node, current_step, langgraph
from tests.agents.langgraph.nodes.graphs import Model, State, blaming


def build_node(name, source):
    async def call(state):
        model = Model()
        url = current_step().task.inputs["url"]
        async with AsyncOpenAI(base_url=url, api_key="unused") as model.client:
            return {name: await model.ask(name, state[source])}

    return name, call


def build_pipeline(checks):
    nodes = [build_node("a", "text"), build_node("b", "a"), build_node("c", "b")]
    graph = StateGraph(State).add_sequence(nodes).add_edge(START, "a").compile()
    # A state of this size is stored in the graph's run.
    agent = langgraph(graph, "", lambda ctx: {"text": "t" * 5_000}, output="c", checks=checks)
    return Pipeline([Step("graph", agent)], "letters")


first = build_pipeline({"b": Node(needs_approval=True)})
second = build_pipeline({"a": None, "b": Node(needs_approval=True), "c": blaming("a")})
unattended = build_pipeline({"a": None, "c": blaming("a")})
