"""A node that changes its input in place gives LangGraph's result."""

import dataclasses
import threading
from typing import Annotated, Any, TypedDict

import pytest
from langchain_core.messages import AIMessage, HumanMessage
from langgraph.graph import START, StateGraph
from langgraph.graph.message import add_messages
from langgraph.types import Command
from pydantic import BaseModel

from agentraft_ray import Step, Task, wrap
from agentraft_ray.agents import Node, langgraph
from agentraft_ray.testing import check_replay
from tests.agents.langgraph.nodes.graphs import find_waiting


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
async def test_change_is_kept(edit, update, schema, checks):
    def mask(state):
        edit(dict(state))
        return UPDATES[update](dict(state))

    graph = StateGraph(schema).add_sequence([mask, show]).add_edge(START, "mask").compile()
    expected = graph.invoke(prompt(None))["note"]
    assert (await run(graph, checks)).output == expected


@pytest.mark.parametrize("position", [0, 1])
@pytest.mark.parametrize("returns_state", [False, True])
@pytest.mark.parametrize("checks", [None, {"add": None}], ids=["plain", "checked"])
async def test_added_message_is_kept_in_its_place(position, returns_state, checks):
    def add(state):
        state["messages"].insert(position, AIMessage("added"))
        return state if returns_state else {"messages": [AIMessage("Done")]}

    graph = StateGraph(Plain).add_sequence([add, show]).add_edge(START, "add").compile()
    assert (await run(graph, checks)).output == graph.invoke(prompt(None))["note"]


@pytest.mark.parametrize("checks", [None, {"mask": None}], ids=["plain", "checked"])
async def test_change_finds_its_message_after_a_parallel_node_has_moved_it(checks):
    has_started = threading.Event()
    has_moved = threading.Event()

    def mask(state):
        message = state["messages"][0]
        has_started.set()
        assert has_moved.wait(30)
        message.content = "masked"

    def move(state):
        assert has_started.wait(30)
        state["messages"].insert(0, AIMessage("added"))

    builder = StateGraph(Plain).add_node(mask).add_node(move).add_node(show)
    builder.add_edge(START, "mask").add_edge(START, "move").add_edge(["mask", "move"], "show")
    graph = builder.add_conditional_edges("move", lambda _: has_moved.set() or []).compile()
    result = await run(graph, checks)
    assert result.output == graph.invoke(prompt(None))["note"]


@pytest.mark.parametrize("checks", [None, {"mask": None}], ids=["plain", "checked"])
async def test_change_before_an_exception_survives_each_crash(checks):
    def mask(state):
        edit_message(state)
        raise KeyError("sofa")

    builder = StateGraph(Plain).add_node(mask, error_handler=lambda _: Command(goto="show"))
    graph = builder.add_node(show).add_edge(START, "mask").compile()
    step = Step("mail", langgraph(graph, prompt=prompt, output="note", checks=checks))
    replayed = await check_replay(lambda store: wrap(step, store=store), Task("Forward", id="r"))
    assert replayed.result.output == graph.invoke(prompt(None))["note"]


async def test_check_sees_only_unreturned_changes_and_a_rejection_undoes_them():
    seen = []

    def mask(state):
        state["messages"][0].content += "!"
        edit_list(state)
        return {"order": state["order"]}

    def rejects_once(output) -> bool:
        seen.append(output["__changes__"])
        return len(seen) > 1

    def vary(state):  # An equal update would keep its verdict.
        return mask(state) | {"note": str(len(seen))}

    graph = StateGraph(Plain).add_sequence([("mask", vary), show]).add_edge(START, "mask").compile()
    result = await run(graph, {"mask": rejects_once})
    assert result.output == graph.invoke(prompt(None))["note"]
    assert seen == [[{"path": ["messages", 0], "set": {"content": "4000!"}, "removed": []}]] * 2


async def test_edit_cannot_lose_a_change_silently():
    graph = StateGraph(Plain).add_sequence([edit_message, show]).add_edge(START, "edit_message")
    checks = {"edit_message": Node(needs_approval=True)}
    step = Step("mail", langgraph(graph.compile(), prompt=prompt, output="note", checks=checks))
    async with wrap(step, store="memory") as coordinator:
        child = find_waiting(await coordinator.run(Task("Forward", id="r")))
        await coordinator.accept(*child, {"note": "edited"}, by="ann")
        assert find_waiting(await coordinator.resume("r")) == child
        await coordinator.accept(*child, by="ann")
        assert "masked" in (await coordinator.resume("r")).output
