"""All uses of the private API of PydanticAI, checked when the adapter is imported."""

from __future__ import annotations

import functools
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from pydantic_ai import Agent
from pydantic_ai._enqueue import PendingMessage

from agentraft_ray.agents._releases import require_private_api

__all__ = ["PendingMessage", "before_each_run", "instructions_of", "source_of"]

require_private_api(
    "pydantic_ai:Agent._prepare_run capabilities deps output_type",
    "pydantic_ai.toolsets.combined:_CombinedToolsetTool.__init__ source_tool",
)


def before_each_run(hook: Callable[[Agent[Any, Any], dict[str, Any]], None]) -> None:
    """Call `hook` with every agent that starts in this process, and with its mutable options."""
    prepare_run = Agent._prepare_run

    @functools.wraps(prepare_run)
    async def with_hook(agent: Agent[Any, Any], *args: Any, **kwargs: Any) -> Any:
        hook(agent, kwargs)
        return await prepare_run(agent, *args, **kwargs)

    Agent._prepare_run = with_hook


def instructions_of(agent: Any) -> list[object]:
    """Return the instructions and system prompts of an agent, as text or functions."""
    while hasattr(agent, "wrapped"):
        agent = agent.wrapped
    instructions = [item.instruction for item in getattr(agent, "_instructions", ())]
    return [*instructions, *getattr(agent, "_system_prompts", ())]


def source_of(tool: Any) -> Any:
    """Return the name of a tool of any toolset, and its Python function if it has one."""
    name = tool.tool_def.name
    while hasattr(tool, "source_tool"):
        tool = tool.source_tool
    schema = getattr(getattr(tool, "call_func", None), "__self__", None)
    return SimpleNamespace(name=name, function=getattr(schema, "function", None))
