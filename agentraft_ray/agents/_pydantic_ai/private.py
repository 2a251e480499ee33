"""All uses of the private API of PydanticAI, checked when the adapter is imported."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from pydantic_ai import Agent
from pydantic_ai._enqueue import PendingMessage

from agentraft_ray.agents._releases import require_private_api

__all__ = ["PendingMessage", "before_each_run"]

require_private_api("pydantic_ai:Agent._prepare_run capabilities deps output_type")


def before_each_run(hook: Callable[[Agent[Any, Any], dict[str, Any]], None]) -> None:
    """Call `hook` with every agent that starts in this process, and with its mutable options."""
    prepare_run = Agent._prepare_run

    @functools.wraps(prepare_run)
    async def with_hook(agent: Agent[Any, Any], *args: Any, **kwargs: Any) -> Any:
        hook(agent, kwargs)
        return await prepare_run(agent, *args, **kwargs)

    Agent._prepare_run = with_hook
