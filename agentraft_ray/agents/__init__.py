"""Adapters that run agents from other frameworks as pipeline steps.

For example: ``Step("research", langgraph(graph, "messages"))``. Each adapter requires the extra
that installs its framework. Adapters that support replay record the agent's model and tool calls,
so that a crash does not repeat them.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any, NamedTuple

from agentraft_ray.agents._prompts import File, prompt_of, prompt_parts
from agentraft_ray.agents._releases import check_release
from agentraft_ray.agents.adapter import current_step
from agentraft_ray.errors import InvalidConfig

if TYPE_CHECKING:
    from agentraft_ray.agents._langgraph.agent import langgraph
    from agentraft_ray.agents._openai.agent import openai_agents
    from agentraft_ray.agents._pydantic_ai.agent import pydantic_ai
    from agentraft_ray.agents._recorded.smolagents import smolagents
    from agentraft_ray.agents._strands.agent import strands

__all__ = [
    "TESTED_RELEASES",
    "File",
    "current_step",
    "langgraph",
    "openai_agents",
    "prompt_of",
    "prompt_parts",
    "pydantic_ai",
    "smolagents",
    "strands",
]


class TestedReleases(NamedTuple):
    """An adapter's module, and the range of framework releases that it was tested with.

    The range includes `first` and excludes `below`.
    """

    module: str
    package: str
    first: str
    below: str


TESTED_RELEASES = {
    "langgraph": TestedReleases("_langgraph.agent", "langgraph", "1.3", "1.4"),
    "openai_agents": TestedReleases("_openai.agent", "openai-agents", "0.28", "0.29"),
    "pydantic_ai": TestedReleases("_pydantic_ai.agent", "pydantic-ai-slim", "2.75", "2.76"),
    "smolagents": TestedReleases("_recorded.smolagents", "smolagents", "1.26", "1.27"),
    "strands": TestedReleases("_strands.agent", "strands-agents", "1.70", "1.71"),
}


def __getattr__(name: str) -> Any:
    """Import an adapter on first use. Raise InvalidConfig if its framework is not supported."""
    if name not in TESTED_RELEASES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    module, package, first, below = TESTED_RELEASES[name]
    check_release(package, first, below)
    try:
        return getattr(import_module(f"{__name__}.{module}"), name)
    except ImportError as error:
        raise InvalidConfig(
            f"The adapter {name} does not work with the installed packages: {error}. Install the "
            f"adapter's extra, which selects {package}>={first},<{below}."
        ) from error
