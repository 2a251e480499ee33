"""What only one framework has: graphs inside of graphs and interrupts, handoffs, typed outputs, tools that ask the model to try again.

Each test imports its framework itself: every process of `make test` collects this file, and one runs it.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, TypedDict

import pytest
from pydantic import BaseModel

from agentraft_ray import Coordinator, InMemoryCheckpointStore, Limits, Pipeline, RulesVerifier, RunResult, Step, Task, wrap
from agentraft_ray.pipeline import StepFunction
from agentraft_ray.testing.model_server import Asked, ModelServer, Reply


class River(BaseModel):
    """A typed answer."""

    name: str
    length_km: int


SAONE = {"name": "Saône", "length_km": 473}


def coordinator_of(fn: StepFunction, store: Any = None) -> Coordinator:
    steps = [Step("agent", fn, max_errors=0), Step("after", lambda ctx: repr(ctx.outputs["agent"]))]
    return wrap(Pipeline(steps), store=store or InMemoryCheckpointStore(), verifier=RulesVerifier(), limits=Limits(inbox_poll_s=0.01))


async def run(fn: StepFunction) -> RunResult:
    return await coordinator_of(fn).run(Task("Which river?", id="r"))


# --- LangGraph -----------------------------------------------------------------------------------------------------------------


@dataclass
class Place:
    """An object in the state of a graph."""

    city: str


class State(TypedDict, total=False):
    place: Place
    river: str
    seen: list[str]


async def test_nodes_of_a_graph_and_of_graphs_inside_of_it_run_once_though_a_person_is_asked() -> None:
    from langgraph.graph import END, START, StateGraph
    from langgraph.types import Command, interrupt

    from agentraft_ray.agents import langgraph

    ran: list[str] = []

    async def find(state: State) -> State:
        ran.append("find")
        return {"place": Place("Lyon")}

    def look(state: State) -> Command[Any]:
        ran.append("look")
        return Command(update={"seen": [state["place"].city]}, goto="choose")

    def choose(state: State) -> State:
        return {"river": interrupt(f"Which river in {state['place'].city}?")}

    inner = StateGraph(State)
    inner.add_node("look", look, destinations=("choose",))
    inner.add_node("choose", choose)
    inner.add_edge(START, "look")
    outer = StateGraph(State)
    outer.add_node("find", find)
    outer.add_node("inner", inner.compile())
    outer.add_edge(START, "find")
    outer.add_edge("find", "inner")
    outer.add_edge("inner", END)

    store = InMemoryCheckpointStore()
    fn = langgraph(outer.compile(), "", prompt=lambda ctx: {"seen": []})
    waiting = await coordinator_of(fn, store).run(Task("t", id="r"))
    assert "Which river in Lyon?" in waiting.waiting_for[0], waiting.error
    coordinator = coordinator_of(fn, store)
    await coordinator.answer("r", "Saône")
    result = await coordinator.resume("r")
    assert result.steps[0].output == {"place": {"city": "Lyon"}, "river": "Saône", "seen": ["Lyon"]}, result.error
    assert ran == ["find", "look"]


async def test_the_structured_response_of_a_langchain_agent_is_the_output_in_its_class(caplog: pytest.LogCaptureFixture) -> None:
    from langchain.agents import create_agent
    from langchain.agents.structured_output import ToolStrategy
    from langchain_openai import ChatOpenAI
    from openai import AsyncOpenAI

    from agentraft_ray.agents import langgraph

    def says(asked: Asked) -> Reply:
        return Reply(tools=(("River", SAONE),))

    async with ModelServer(says) as server, AsyncOpenAI(base_url=server.base_url("openai"), api_key="key") as client:
        model = ChatOpenAI(model="any", api_key="key", root_async_client=client, async_client=client.chat.completions, max_retries=0)
        graph = create_agent(model, response_format=ToolStrategy(River))
        unnamed = await run(langgraph(graph))
        assert "classes=[River]" in str(unnamed.error)
        assert (await run(langgraph(graph, returns=River))).output == repr(River(**SAONE))
    assert "plain data" not in caplog.text


async def test_the_text_of_a_langchain_agent_is_a_plain_text(caplog: pytest.LogCaptureFixture) -> None:
    from langchain.agents import create_agent
    from langchain_core.language_models.fake_chat_models import GenericFakeChatModel

    from agentraft_ray.agents import langgraph

    assert (await run(langgraph(create_agent(GenericFakeChatModel(messages=iter(["Saône"])))))).output == "'Saône'"
    assert "plain data" not in caplog.text
