"""Calls to a tool of an MCP server, either as a step or from inside a step."""

from __future__ import annotations

import base64
import json
from collections.abc import Callable
from typing import Any

from mcp import Client

from agentraft_ray.agents.adapter import step_function
from agentraft_ray.errors import NonRetryableError
from agentraft_ray.pipeline import StepContext, StepFunction

__all__ = ["McpToolFailed", "call_tool", "mcp_tool"]

_TIMEOUT_S = 60.0
_FIELDS = {"text", "data", "blob", "mime_type", "uri", "name", "title", "description", "size"}


class McpToolFailed(Exception):
    """An error that an MCP tool reported."""


def mcp_tool(
    server: Any,
    tool: str,
    arguments: Callable[[StepContext], dict[str, Any]] = lambda ctx: ctx.task.inputs,
    timeout_s: float = _TIMEOUT_S,
) -> StepFunction:
    """Create a step function that calls a tool of an MCP server.

    Use it as ``Step("find", mcp_tool("http://127.0.0.1:8000/mcp", "search"))``.

    Args:
        server: A URL, or the ``StdioServerParameters`` of a program. The program receives only the
            environment variables named there.
        tool: The name of the tool.
        arguments: Builds the tool's arguments from the step context. Defaults to the inputs of the
            task.
        timeout_s: How long to wait for the server's response, in seconds.

    Returns:
        A step function. Its output is described in `call_tool`.
    """

    async def run(ctx: StepContext) -> Any:
        return await call_tool(server, tool, arguments(ctx), timeout_s)

    return step_function(run, f"the MCP tool {tool!r}", undeclared_tools=[f"mcp:{tool}"])


async def call_tool(
    server: Any, tool: str, arguments: dict[str, Any], timeout_s: float = _TIMEOUT_S
) -> Any:
    """Call a tool of an MCP server and return its result.

    Inside a step, use it as ``await ctx.call(call_tool, url, "search", {"for": "x"})``.

    Args:
        server: A URL, or the ``StdioServerParameters`` of a program.
        tool: The name of the tool.
        arguments: The tool's arguments.
        timeout_s: How long to wait for the server's response, in seconds.

    Returns:
        The text, if the result has only text. The structured content, if the result's text only
        repeats it. Otherwise ``{"content": [...], "structured_content": ...}``, with one dict per
        content block. A block has its MCP `type` and whichever of `text`, `data` (bytes),
        `mime_type`, `uri`, `name`, `title`, `description` and `size` the server sent.

    Raises:
        McpToolFailed: The tool reported an error.
        NonRetryableError: The result has an unknown type of content.
    """
    try:
        # Each call uses its own client, because a client is bound to its task.
        async with Client(server, read_timeout_seconds=timeout_s) as client:
            result = await client.call_tool(tool, arguments)
    except BaseExceptionGroup as group:  # The group's own message is uninformative.
        error: BaseException = group
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        raise error from None
    blocks, structured = [_block(tool, part) for part in result.content], result.structured_content
    texts = [block["text"] for block in blocks if "text" in block]
    if result.is_error:
        raise McpToolFailed(
            f"{tool}: "
            + ("\n".join(texts) or f"{structured or 'the tool failed without a message'}")
        )
    if all(block["type"] == "text" for block in blocks):
        if structured is None:
            return "\n".join(texts)
        if _repeats(texts, structured):
            return structured
    return {"content": blocks, "structured_content": structured}


def _block(tool: str, part: Any) -> dict[str, Any]:
    if part.type not in {"text", "image", "audio", "resource", "resource_link"}:
        raise NonRetryableError(
            f"The MCP tool {tool!r} must return text, images, audio, resources or links, got "
            f"{part.type!r} content."
        )
    fields = (part.resource if part.type == "resource" else part).model_dump(
        mode="json", include=_FIELDS, exclude_none=True
    )
    encoded = fields.pop("blob", fields.get("data"))
    return {
        "type": part.type,
        **fields,
        **({} if encoded is None else {"data": base64.b64decode(encoded)}),
    }


def _repeats(texts: list[str], structured: Any) -> bool:
    """Return True if a result's text blocks only duplicate its structured content.

    MCP servers send such duplicates for older clients.
    """
    result = (
        structured["result"]
        if isinstance(structured, dict) and list(structured) == ["result"]
        else structured
    )
    # The Python SDK sends one text per list item.
    candidates = [[structured], [result], result if isinstance(result, list) else []]
    return not texts or any(
        len(values) == len(texts) and all(map(_serializes, texts, values)) for values in candidates
    )


def _serializes(text: str, value: Any) -> bool:
    try:
        return bool(text == value or json.loads(text) == value)
    except ValueError:
        return False
