"""Agents of other frameworks as steps: ``Step("research", langgraph(graph, "messages"))``. Each adapter needs its framework, an extra.

What an agent asks its model and its tools is recorded in the run, so that a crash does not pay for it twice.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any, NamedTuple

from agentraft_ray.agents.adapter import current_step
from agentraft_ray.agents.prompts import File, prompt_of, prompt_parts
from agentraft_ray.agents.releases import check_release

if TYPE_CHECKING:
    from agentraft_ray.agents.adk_agent import adk
    from agentraft_ray.agents.crewai_agent import crewai
    from agentraft_ray.agents.langgraph_agent import langgraph
    from agentraft_ray.agents.llama_index_agent import llama_index
    from agentraft_ray.agents.mcp_tools import mcp_tool
    from agentraft_ray.agents.openai_agent import openai_agents
    from agentraft_ray.agents.pydantic_ai_agent import pydantic_ai
    from agentraft_ray.agents.smolagents_agent import smolagents
    from agentraft_ray.agents.strands_agent import strands

__all__ = [
    "MADE_FOR",
    "File",
    "adk",
    "crewai",
    "current_step",
    "langgraph",
    "llama_index",
    "mcp_tool",
    "openai_agents",
    "prompt_of",
    "prompt_parts",
    "pydantic_ai",
    "smolagents",
    "strands",
]


class MadeFor(NamedTuple):
    """An adapter's module, and the range of its framework's releases that was tested: from `first` up to, but excluding, `below`."""

    module: str
    package: str
    first: str
    below: str


MADE_FOR = {
    "adk": MadeFor("adk_agent", "google-adk", "2.17", "2.18"),
    "crewai": MadeFor("crewai_agent", "crewai", "1.15", "1.16"),
    "langgraph": MadeFor("langgraph_agent", "langgraph", "1.3", "2"),
    "llama_index": MadeFor("llama_index_agent", "llama-index-core", "0.14", "0.15"),
    "mcp_tool": MadeFor("mcp_tools", "mcp", "2.1", "3"),
    "openai_agents": MadeFor("openai_agent", "openai-agents", "0.28", "0.29"),
    "pydantic_ai": MadeFor("pydantic_ai_agent", "pydantic-ai-slim", "2.75", "3"),
    "smolagents": MadeFor("smolagents_agent", "smolagents", "1.26", "1.27"),
    "strands": MadeFor("strands_agent", "strands-agents", "1.70", "1.71"),
}


def __getattr__(name: str) -> Any:
    """Import an adapter and its framework. Raises InvalidConfig if the framework is missing or too old."""
    if name not in MADE_FOR:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    made_for = MADE_FOR[name]
    check_release(*made_for[1:])
    return getattr(import_module(f"{__name__}.{made_for.module}"), name)
