"""A tool that changes its injected state in place gives LangGraph's result, also in a replay."""

from contextlib import asynccontextmanager
from typing import Annotated, Any

import pytest
from langchain.agents import AgentState, create_agent
from langchain.agents.middleware import wrap_tool_call
from langchain_core.tools import tool
from langchain_openai import ChatOpenAI
from langgraph.prebuilt import InjectedState, ToolRuntime
from openai import DefaultAsyncHttpxClient
from pydantic import BaseModel

from agentraft_ray import Guard, Step, Task, wrap
from agentraft_ray.agents import langgraph
from agentraft_ray.testing import check_replay
from agentraft_ray.testing.model_server import ModelServer, Reply


class Shop(AgentState):
    cart: dict[str, Any]


class Item(BaseModel):
    item: str


@tool(args_schema=Item)
def add(item: str, cart: Annotated[dict, InjectedState("cart")]) -> str:
    """Add an item to the cart."""
    cart["items"].append(item)
    return "Added."


@tool
async def count(item: str, runtime: ToolRuntime) -> str:
    """Count an item."""
    runtime.state["cart"]["total"] += 1
    return "Counted."


@wrap_tool_call
async def note_call(request, execute):
    request.state["cart"][request.tool_call["name"]] = "called"
    return await execute(request)


def prompt(_):
    return {"messages": [("user", "Shop")], "cart": {"items": [], "total": 0}}


def read_cart(state):
    return state["cart"] | {"items": sorted(state["cart"]["items"])}


@asynccontextmanager
async def open_agent(rounds, middleware=(), tools=(add, count)):
    """Yield an agent whose model calls the tools of one round in each reply."""

    def reply(request):
        done = sum(message["role"] == "assistant" for message in request.body["messages"])
        names = rounds[done] if done < len(rounds) else ()
        calls = [(name, {"item": f"{done}.{index}"}) for index, name in enumerate(names)]
        return Reply(tools=tuple(calls)) if calls else Reply(text="Done.")

    async with ModelServer(reply) as server, DefaultAsyncHttpxClient() as http:
        url = server.base_url("openai")
        model = ChatOpenAI(model="m", base_url=url, api_key="unused", http_async_client=http)
        yield create_agent(model, tools, state_schema=Shop, middleware=middleware)


@pytest.mark.parametrize(
    ("middleware", "options"),
    [([], {}), ([note_call], {"checks": {"tools": None}}), ([], {"effects": ["add"]})],
)
async def test_crash_at_each_record_keeps_the_changes(middleware, options):
    async with open_agent([["add", "add", "count"], ["count"]], middleware) as agent:
        expected = read_cart(await agent.ainvoke(prompt(None)))
        carts = []

        def output(state):
            carts.append(read_cart(state))
            return carts[-1]

        step = Step("shop", langgraph(agent, prompt=prompt, output=output, **options))
        await check_replay(lambda store: wrap(step, store=store), Task("Shop", id="r"))
    assert carts == [expected] * len(carts)


@pytest.mark.parametrize("stateful", [[], ["count"]])
async def test_parallel_calls_cannot_lose_an_assignment(stateful):
    async with open_agent([["count", "count"]]) as graph:
        agent = langgraph(graph, prompt=prompt, output="cart", stateful=stateful)
        async with wrap(Step("shop", agent), store="memory") as coordinator:
            result = await coordinator.run(Task("Shop"))
    if stateful:
        assert result.output["total"] == 2
    else:
        assert "both assigned ['total']" in result.error


@pytest.mark.parametrize("is_guarded", [False, True])
async def test_effect_changes_the_state_only_if_its_receipt_has_the_change(is_guarded):
    booked = []

    def book(item: str, cart: Annotated[dict, InjectedState("cart")]) -> str:
        """Book an item."""
        booked.append(item)
        cart["items"].append(item)
        return "Booked."

    verdicts = iter([False, True])
    tools = [tool(Guard().effect(book) if is_guarded else book)]
    async with open_agent([["book"]], tools=tools) as graph:
        effects = [] if is_guarded else ["book"]
        agent = langgraph(graph, prompt=prompt, output=read_cart, effects=effects)
        step = Step("shop", agent, verifier=lambda output: next(verdicts))
        async with wrap(step, store="memory") as coordinator:
            result = await coordinator.run(Task("Shop"))
    assert booked == ["0.0"]
    if is_guarded:
        assert "must not change its state in place" in str(result.error), result.output
    else:
        assert result.output == {"items": ["0.0"], "total": 0}
