"""Blocked calls in a node that runs the model's tool calls with its own code."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from langchain_core.messages import AIMessage, ToolMessage
from langchain_core.runnables import RunnableConfig
from langgraph.channels import LastValue

from agentraft_ray._util.blocking import awaited
from agentraft_ray.agents._langgraph.run import Original
from agentraft_ray.errors import ActionBlocked

_SEVERAL_CALLS = (
    "One of these tool calls was stopped, so no result is available. The others may have run."
)


def unanswered_calls(state: Any, channels: Mapping[str, Any]) -> tuple[str, list[Any]]:
    """Return the field of the state whose last message requests tool calls, and those calls."""
    for field in channels:
        match _value_of(state, field):
            case list([*_, AIMessage(tool_calls=calls)]) if calls:
                return field, calls
    return "", []


async def answering_blocks(
    node: Original, state: Any, field: str, channels: Mapping[str, Any], config: RunnableConfig
) -> Any:
    """Return a node's output or, if it raises `ActionBlocked`, an error for each tool call."""
    try:
        return await awaited(node(config))
    except ActionBlocked as blocked:
        messages = _value_of(state, field)
        calls = getattr(messages[-1], "tool_calls", ())
        if not calls:  # The node has changed the conversation in place.
            raise
        text = str(blocked) if len(calls) == 1 else f"{_SEVERAL_CALLS} {blocked}"
    answers = [
        ToolMessage(text, tool_call_id=call["id"], name=call["name"], status="error")
        for call in calls
    ]
    return {field: [*messages, *answers] if isinstance(channels[field], LastValue) else answers}


def _value_of(state: Any, field: str) -> Any:
    return state.get(field) if isinstance(state, Mapping) else getattr(state, field, None)
