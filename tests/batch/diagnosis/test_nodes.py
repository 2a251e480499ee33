"""A diagnosis measures the checked nodes of a graph, and confirms votes on single nodes."""

import contextlib
import json
import random
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any, TypedDict

import pytest
from langchain.agents import create_agent
from langchain_core.language_models import FakeListChatModel
from langchain_openai import ChatOpenAI
from langgraph.graph import START, StateGraph
from openai import AsyncOpenAI

from agentraft_ray import Pipeline, Step, StepContext, Task, Vote, keys, wrap
from agentraft_ray.agents import Node, current_step, langgraph
from agentraft_ray.batch import AsyncBatch
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.testing.model_server import ModelServer
from tests.batch.diagnosis.chains import MODELS, PRICES, SECOND, STRONG, Sums

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("fast_polling")]


class State(TypedDict, total=False):
    total: int
    document: str
    note: str


@contextlib.asynccontextmanager
async def connect(sums: Sums) -> AsyncIterator[ChatOpenAI]:
    async with (
        ModelServer(sums) as server,
        AsyncOpenAI(base_url=server.base_url("openai"), api_key="unused") as client,
    ):
        clients = {"root_async_client": client, "async_client": client.chat.completions}
        yield ChatOpenAI(model="small", api_key="unused", **clients)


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
    async with connect(sums) as chat:
        graph = build_graph(sums, chat)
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
    async with connect(sums) as chat:
        function = langgraph(
            create_agent(chat),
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


class Figures(TypedDict, total=False):
    first: int
    unread: int
    last: int


def build_figures(act: Any) -> Any:
    """Return a graph in which three nodes err at random, and no node reads `unread`."""
    chance = random.Random(0)

    def build_node(field: str) -> Any:
        async def node(state: Figures) -> dict[str, int]:
            ctx = current_step()

            async def ask() -> int:
                ctx.spend(tokens=10, usd=0.1 if ctx.voter == STRONG else 0.01)
                errs = ctx.voter in (None, "own") and chance.random() < 0.7
                return state["first"] + 1 + errs * chance.randint(1, 1_000)

            return {field: await ctx.call(ask, name=ctx.voter or "own", kind="model")}

        return node

    nodes = [(f"find_{field}", build_node(field)) for field in Figures.__annotations__]
    builder = StateGraph(Figures).add_sequence([*nodes, ("act", act)])
    return builder.add_edge(START, "find_first").compile()


FIGURES = dict.fromkeys(("find_first", "find_unread", "find_last"))


def start(ctx: Any) -> Figures:
    return {"first": ctx.task.inputs["start"]}


@pytest.mark.parametrize("reader", ["nothing", "effect", "later step"])
async def test_node_is_protected_only_if_its_errors_reach_the_result_or_an_effect(
    reader: str,
) -> None:
    sums = Sums(1)

    async def act(state: Figures) -> Figures:
        if reader == "effect":
            await current_step().once("pay", sums.payments.append, state["unread"])
        return {}

    checks = FIGURES | {"act": Node(acts="declared")}
    output = None if reader == "later step" else "last"
    graph = langgraph(build_figures(act), "", start, output=output, checks=checks)
    pipeline = Pipeline([Step("graph", graph), Step("result", lambda ctx: ctx.outputs["graph"])])
    async with wrap(pipeline, store="memory", prices=PRICES) as runner:
        batch = runner.batch(**sums.table(20, has_answers=False), goal="Add", max_concurrency=1).aio
        await batch.run()
        found = await batch.diagnose(**MODELS, sample=0)
    expected = {"graph/find_first": (3, 3), "graph/find_last": (3, 3)}
    expected["graph/find_unread"] = (0, 10) if reader == "nothing" else (3, 3)
    assert {step.name: (step.harmful, step.followed) for step in found.steps} == expected
    assert {*found.plan} == {name for name, (harmful, _) in expected.items() if harmful}
    assert len(sums.payments) == 20 * (reader == "effect")


def build_payer(sums: Sums) -> Any:
    async def act(state: Figures) -> Figures:
        sums.payments.append(state["last"])
        return {}

    checks = {"find_last": None, "act": Node(acts=True)}
    return langgraph(build_figures(act), "", start, output="last", checks=checks)


async def test_node_that_acts_directly_stops_a_child_run_and_an_experiment() -> None:
    sums = Sums(1, errors={1: 0.5})
    child = Step("graph", build_payer(sums))

    async def parent(ctx: StepContext) -> Any:
        return await ctx.run(child, Task("Pay", {"start": ctx.outputs["s1"].total}))

    async with ModelServer(sums) as server:
        [first] = sums.steps(server.base_url("openai"))
        pipeline = Pipeline([first, Step("parent", parent)])
        async with wrap(pipeline, store="memory", prices=PRICES) as runner:
            batch = runner.batch(**sums.table(20, has_answers=False)).aio
            await batch.run()
            with pytest.raises(InvalidConfig, match="effects or read-only, got act"):
                await batch.diagnose(**MODELS, sample=0)
            edited = Pipeline([replace(first, version="2"), Step("parent", parent)])
            async with wrap(edited, store=runner.client.store, prices=PRICES) as other:
                experiment = other.batch(name="sums").aio.experiment
                with pytest.raises(InvalidConfig, match="effects or read-only, got act"):
                    await experiment(sample=2)
                assert len(sums.payments) == 20
                assert (await experiment(sample=2, read_only=["act"])).rows == 2


async def test_node_that_acts_directly_never_runs_again() -> None:
    sums = Sums(1)
    async with finished(sums, build_payer(sums), 40) as batch:
        with pytest.raises(InvalidConfig, match=r"got graph/act\. .*sample=0"):
            await batch.diagnose(**MODELS, confirm=True)
        found = await batch.diagnose(**MODELS, sample=0)
    assert ([*found.plan], found.steps[0].followed) == (["graph/find_last"], 0)
    assert len(sums.payments) == 40
