"""All uses of the private API of Strands, checked when the adapter is imported."""

from __future__ import annotations

from typing import Any

from strands.models._model_proxy import ModelProxy

from agentraft_ray.agents._releases import require_private_api

__all__ = ["ModelProxy", "custom_client", "origin_of", "validated"]

require_private_api(
    "strands.hooks:BeforeModelCallEvent._interrupt_id v1:before_model_call:",
    "strands.hooks:BeforeToolCallEvent._interrupt_id v1:before_tool_call: toolUseId",
    "strands.hooks:BeforeToolsEvent._interrupt_id v1:before_tools:",
    "strands.interrupt:_AGENT_STREAM_INTERRUPT_ID_PREFIX v1:middleware_agent_stream:",
    "strands.models._model_proxy:ModelProxy.__init__ model agent",
    "strands.tools.decorator:DecoratedFunctionTool.__init__ _metadata",
    "strands.tools.decorator:FunctionToolMetadata.validate_input",
    "strands.types.tools:ToolContext._interrupt_id v1:tool_call: toolUseId",
)


def origin_of(interrupt: Any) -> tuple[str, str]:
    """Return the source and tool-call id from an id of the form ``v1:SOURCE:CALL:UUID``."""
    source, _, rest = interrupt.id.removeprefix("v1:").partition(":")
    return source, rest.rpartition(":")[0]


def validated(tool: Any, arguments: Any) -> Any:
    """Return the validated arguments of a decorated tool, or raise ValueError."""
    return tool._metadata.validate_input(arguments)


def custom_client(model: Any) -> Any:
    """Return the client that was passed to a model, or None."""
    return getattr(model, "_custom_client", None)
