"""A diagnosis measures the checked nodes of a graph, and confirms votes on single nodes."""

import contextlib
import json
from collections.abc import AsyncIterator
from typing import Any, TypedDict

import pytest
from langchain.agents import create_agent
from langchain_core.language_models import FakeListChatModel
from langchain_openai import ChatOpenAI
from langgraph.graph import START, StateGraph

from agentraft_ray import Pipeline, Step, Vote, keys, wrap
from agentraft_ray.agents import Node, current_step, langgraph
from agentraft_ray.batch import AsyncBatch
from agentraft_ray.testing.model_server import ModelServer
from tests.batch.diagnosis.chains import MODELS, PRICES, SECOND, STRONG, Sums

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("fast_polling")]


class State(TypedDict, total=False):
    total: int
    document: str
    note: str


def connect(server: ModelServer) -> ChatOpenAI:
    return ChatOpenAI(model="small", base_url=server.base_url("openai"), api_key="unused")


def build_graph(sums: Sums, chat: ChatOpenAI) -> Any:
    def add(number: int) -> Any:
        async def node(state: State) -> State:
            reply = await chat.ainvoke(f"Add {number} to {state['total']}")
            note = f"This is the long note of {current_step().voter or 'the own model'}."
            return {"total": json.loads(reply.text)["total"], "note": note}

        return node

    async def local(_: State) -> State:
        return {"note": (await FakeListChatModel(responses=["ok"]).ainvoke("Hello")).text}

    async def pay(state: State) -> State:
        await current_step().once("pay", sums.payments.append, state["total"])
        return {}

    nodes = [("one", add(1)), ("two", add(2)), ("local", local), ("pay", pay)]
    return StateGraph(State).add_sequence(nodes).add_edge(START, "one").compile()


@contextlib.asynccontextmanager
async def finished(sums: Sums, function: Any, size: int) -> AsyncIterator[AsyncBatch]:
    async with wrap(Pipeline([Step("graph", function)]), store="memory", prices=PRICES) as runner:
        batch = runner.batch(**sums.table(size), goal="Add").aio
        assert (await batch.run()).succeeded == size
        sums.calls.clear()
        yield batch


def prompt(ctx: Any) -> State:
    # The log of a visit omits an input of this size.
    return {"total": ctx.task.inputs["start"], "document": "word " * 1_000}


async def test_vote_protects_only_the_node_that_errs() -> None:
    sums = Sums(2, errors={2: 0.3})
    checks = {"one": None, "two": None, "local": None, "pay": Node(acts="declared")}
    async with ModelServer(sums) as server:
        graph = build_graph(sums, connect(server))
        function = langgraph(graph, "", prompt, output="total", checks=checks)
        async with finished(sums, function, 40) as batch:
            found = await batch.diagnose(**MODELS)
            calls = sums.calls.copy()
            assert (str(await batch.diagnose(**MODELS)), sums.calls) == (str(found), calls)
    assert [(step.name, step.overruled > 0) for step in found.steps] == [
        ("graph/two", True),
        ("graph/one", False),
    ]
    assert [*found.plan] == ["graph/two"]
    pasted = eval(found.plan["graph/two"], {"Node": Node, "Vote": Vote, "keys": keys})
    assert [[*stage] for stage in pasted.vote.voters] == [["small", SECOND], [STRONG]]
    assert found.unmeasured["graph/local"] == "it has no recorded call of a model"
    assert found.unmeasured["graph/pay"] == "it may act"
    assert "not the rest of its graph" in found.unmeasured["graph"]
    assert len(sums.payments) == 40
    assert found.comparison
    assert found.comparison.rows == 20
    assert len(found.comparison.repaired) == found.comparison.differing > 1
    assert found.confirmed
    assert found.confirmed.right.count == 20


async def test_equal_messages_agree_and_a_node_with_another_provider_is_unmeasured() -> None:
    sums = Sums(1)
    async with ModelServer(sums) as server:
        function = langgraph(
            create_agent(connect(server)),
            prompt=lambda ctx: f"Add 1 to {ctx.task.inputs['start']}",
            checks={"model": None},
        )
        async with finished(sums, function, 20) as batch:
            found = await batch.diagnose(**MODELS, sample=0)
            other = await batch.diagnose(
                second="anthropic:claude-haiku-5-5", strong=STRONG, sample=0
            )
    assert [(step.name, step.rows, step.disputed) for step in found.steps] == [
        ("graph/model", 20, 0)
    ]
    assert not other.steps
    assert "the graph's model must be the voter" in other.unmeasured["graph/model"]
