"""The wrapper of `Agent.get_all_tools` in the OpenAI Agents SDK.

The SDK calls this method before each turn, also for an agent that a tool or handoff creates, so it
is the one place that sees every tool.
"""

import functools
from collections.abc import Awaitable, Callable
from typing import Any

from agents import Agent

ListTools = Callable[[Agent[Any]], Awaitable[list[Any]]]


@functools.cache
def install(list_tools: Callable[[Agent[Any], ListTools], Awaitable[list[Any]]]) -> None:
    """Route the method through `list_tools`, which receives the agent and the original method."""
    get_all_tools = Agent.get_all_tools

    @functools.wraps(get_all_tools)
    async def wrapper(agent: Agent[Any], *args: Any, **kwargs: Any) -> list[Any]:
        return await list_tools(agent, lambda listed: get_all_tools(listed, *args, **kwargs))

    Agent.get_all_tools = wrapper
