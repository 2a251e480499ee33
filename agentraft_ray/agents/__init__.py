"""Adapters that run agents from other frameworks as pipeline steps.

For example: ``Step("research", langgraph(graph, "messages"))``. Each adapter requires the extra
that installs its framework. It records the agent's model and tool calls, so that a crash does not
repeat them.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from agentraft_ray._files.file import File
from agentraft_ray._prompts.inputs import prompt_of, prompt_parts
from agentraft_ray.agents._adapter import current_step
from agentraft_ray.errors import InvalidConfig

if TYPE_CHECKING:
    from agentraft_ray.agents._langgraph.agent import langgraph
    from agentraft_ray.agents._langgraph.nodes import Node
    from agentraft_ray.agents._openai_agents import openai_agents
    from agentraft_ray.agents._pydantic_ai import pydantic_ai
    from agentraft_ray.agents._recorded.smolagents import smolagents
    from agentraft_ray.agents._strands import strands

__all__ = [
    "File",
    "Node",
    "current_step",
    "langgraph",
    "openai_agents",
    "prompt_of",
    "prompt_parts",
    "pydantic_ai",
    "smolagents",
    "strands",
]


_MODULES = {
    "Node": "_langgraph.nodes",
    "langgraph": "_langgraph.agent",
    "openai_agents": "_openai_agents",
    "pydantic_ai": "_pydantic_ai",
    "smolagents": "_recorded.smolagents",
    "strands": "_strands",
}


def __getattr__(name: str) -> Any:
    """Import an adapter on first use. Raise InvalidConfig if its framework is missing or old."""
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    try:
        return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
    except ImportError as error:
        raise InvalidConfig(
            f"The adapter {name} does not work with the installed packages: {error}. Run: pip "
            f"install --upgrade 'agentraft-ray[{name.replace('_', '-')}]'"
        ) from error
