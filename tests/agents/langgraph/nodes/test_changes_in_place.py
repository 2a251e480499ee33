"""A node that changes its input in place gives LangGraph's result, or fails and says so."""

import dataclasses
import threading
from typing import Annotated, Any, TypedDict

import pytest
from langchain_core.messages import AIMessage, HumanMessage
from langgraph.graph import START, StateGraph
from langgraph.graph.message import add_messages
from pydantic import BaseModel

from agentraft_ray import Step, Task, wrap
from agentraft_ray.agents import langgraph


@dataclasses.dataclass
class Card:
    number: str


class Plain(TypedDict):
    messages: Annotated[list[Any], add_messages]
    order: dict[str, Card | list[Any]]
    note: str


class Model(BaseModel):
    messages: Annotated[list[Any], add_messages]
    order: dict[str, Card | list[Any]]
    note: str = ""


def edit_message(state):
    state["messages"][0].content = "masked"


def replace_message(state):
    state["messages"][0] = HumanMessage("masked", id="first")


def edit_list(state):
    state["order"]["lines"][0]["tags"].append("masked")


def edit_dataclass(state):
    state["order"]["card"].number = "masked"


UPDATES = {
    "nothing": lambda _: {},
    "a reply": lambda _: {"messages": [AIMessage("Done")]},
    "the changes": lambda state: {"messages": state["messages"][:1], "order": state["order"]},
}


def prompt(_):
    order = {"lines": [{"tags": []}], "card": Card("4000")}
    return {"messages": [HumanMessage("4000", id="first")], "order": order}


def show(state):
    state = dict(state)
    return {"note": repr([[message.content for message in state["messages"]], state["order"]])}


async def run(graph, checks):
    step = Step("mail", langgraph(graph, prompt=prompt, output="note", checks=checks))
    async with wrap(step, store="memory") as coordinator:
        return await coordinator.run(Task("Forward the mail"))


@pytest.mark.parametrize("checks", [None, {"mask": None}], ids=["plain", "checked"])
@pytest.mark.parametrize("schema", [Plain, Model])
@pytest.mark.parametrize("update", UPDATES)
@pytest.mark.parametrize("edit", [edit_message, replace_message, edit_list, edit_dataclass])
async def test_change_is_kept_or_named(edit, update, schema, checks):
    def mask(state):
        edit(dict(state))
        return UPDATES[update](dict(state))

    graph = StateGraph(schema).add_sequence([mask, show]).add_edge(START, "mask").compile()
    expected = graph.invoke(prompt(None))["note"]
    result = await run(graph, checks)
    if update == "the changes" or "masked" not in expected:
        assert result.output == expected
    else:
        assert "in place" in str(result.error)


@pytest.mark.parametrize("position", [0, 1])
@pytest.mark.parametrize("returns_state", [False, True])
async def test_added_message_is_kept_in_its_place_or_named(position, returns_state):
    def add(state):
        state["messages"].insert(position, AIMessage("added"))
        return state if returns_state else {"messages": [AIMessage("Done")]}

    graph = StateGraph(Plain).add_sequence([add, show]).add_edge(START, "add").compile()
    result = await run(graph, None)
    if returns_state and position:
        assert result.output == graph.invoke(prompt(None))["note"]
    else:
        assert "in place" in str(result.error)


async def test_parallel_node_is_not_blamed():
    has_changed = threading.Event()
    has_read = threading.Event()

    def mask(state):
        edit_list(state)
        has_changed.set()
        assert has_read.wait(30)
        return {"order": state["order"]}

    def read(state):
        assert has_changed.wait(30)
        return {"note": "read"}

    builder = StateGraph(Plain).add_node(mask).add_node(read)
    builder.add_edge(START, "mask").add_edge(START, "read")
    builder.add_conditional_edges("read", lambda _: has_read.set() or [])
    assert (await run(builder.compile(), None)).output == "read"
