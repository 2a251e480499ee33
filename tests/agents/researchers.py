"""The same agent in each framework: two tools, one of which needs an approval, and a model at an address."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from agentraft_ray.pipeline import StepFunction

if TYPE_CHECKING:
    from openai import AsyncOpenAI

Tool = Callable[[str], Awaitable[str]]

_opened: list[Any] = []


async def close_clients() -> None:
    """Close the clients of all agents, in the event loop in which they worked."""
    while _opened:
        closing = _opened.pop().close()
        if closing is not None:
            await closing


def client_of(base_url: str) -> AsyncOpenAI:
    """A new client."""
    from openai import AsyncOpenAI

    client = AsyncOpenAI(base_url=base_url, api_key="key", max_retries=0)
    _opened.append(client)
    return client


def with_langgraph(base_url: str, look_up: Tool, order: Tool) -> StepFunction:
    from langchain.agents import create_agent
    from langchain.agents.middleware import HumanInTheLoopMiddleware
    from langchain_openai import ChatOpenAI

    from agentraft_ray.agents import langgraph

    client = client_of(base_url)
    model = ChatOpenAI(model="any", api_key="key", root_async_client=client, async_client=client.chat.completions)
    approvals = HumanInTheLoopMiddleware(interrupt_on={"order": {"allowed_decisions": ["approve", "reject"]}})
    return langgraph(create_agent(model, [look_up, order], middleware=[approvals]), "messages")


def with_openai_agents(base_url: str, look_up: Tool, order: Tool) -> StepFunction:
    from agents import Agent, OpenAIChatCompletionsModel, function_tool

    from agentraft_ray.agents import openai_agents

    tools: list[Any] = [function_tool(look_up), function_tool(order, needs_approval=True)]
    return openai_agents(Agent("researcher", model=OpenAIChatCompletionsModel("any", client_of(base_url)), tools=tools))


def with_pydantic_ai(base_url: str, look_up: Tool, order: Tool) -> StepFunction:
    from pydantic_ai import Agent, Tool
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    from agentraft_ray.agents import pydantic_ai

    model = OpenAIChatModel("any", provider=OpenAIProvider(openai_client=client_of(base_url)))
    return pydantic_ai(Agent(model, tools=[look_up, Tool(order, requires_approval=True)]))
