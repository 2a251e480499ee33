"""The check that a model request enables no tool that may write at the provider.

Such a tool acts inside the request, which clients, outages and rejections all repeat.
"""

import re
from collections.abc import Collection, Iterator, Mapping
from typing import Any

from agentraft_ray.errors import InvalidConfig

# Tools that the client executes, and entries that only describe such tools.
_CLIENT_TOOLS = (
    "apply_patch bash cache_point computer computer_use custom function function_declarations "
    "local_shell memory namespace object text_editor tool_spec"
)
_READING_TOOLS = (
    "advisor enterprise_web_search file_search google_maps google_search google_search_retrieval "
    "image_generation programmatic_tool_calling retrieval tool_search tool_search_tool_bm25 "
    "tool_search_tool_regex url_context web_fetch web_search x_search"
)
_ALLOWED = frozenset(f"{_CLIENT_TOOLS} {_READING_TOOLS}".split())
_SANDBOXES = frozenset({"code_execution", "code_interpreter", "shell"})
_VERSION = re.compile(r"(_preview)?(_\d+)*$")
_NESTED_FIELDS = ("additionalModelRequestFields", "toolConfig")  # These belong to Bedrock.


def read_only_names(read_only: Collection[str]) -> frozenset[str]:
    """Return the `read_only` argument of an adapter as a set, or raise InvalidConfig."""
    if isinstance(read_only, str) or not all(isinstance(name, str) for name in read_only):
        raise InvalidConfig(
            f"read_only must be a collection of names, got {read_only!r:.100}. Write "
            'read_only=["name"].'
        )
    return frozenset(read_only)


def hosted_tool_problem(read_only: Collection[str], body: object) -> str | None:
    """Return the error message if the body of a request enables a tool that may write."""
    names = sorted(set(_writers(body)).difference(read_only))
    if not names:
        return None
    return (
        f"Tools that the model's provider runs must be read-only, got {names}, whose actions a "
        "retry would repeat. Connect to them from the agent, as MCP or function tools. If they "
        f"change nothing, pass read_only={names} to the adapter or to recorded()."
    )


def _writers(body: object) -> Iterator[str]:
    if not isinstance(body, Mapping):
        return
    for key in _NESTED_FIELDS:
        yield from _writers(body.get(key))
    for key in ("tools", "mcp_servers"):
        tools = body.get(key)
        if isinstance(tools, list | tuple):
            for tool in tools:
                if isinstance(tool, Mapping):
                    yield from _writers_in(tool, is_server=key == "mcp_servers")
    # A prompt that the provider stores can include any tool.
    if isinstance(prompt := body.get("prompt"), Mapping) and "id" in prompt:
        yield str(prompt["id"])


def _writers_in(tool: Mapping[str, Any], *, is_server: bool) -> Iterator[str]:
    if is_server:
        yield str(tool.get("name", "mcp"))
    elif tool.get("type") is not None:
        kind = _VERSION.sub("", str(tool["type"]))
        if kind not in _ALLOWED and not (kind in _SANDBOXES and _is_isolated(tool)):
            yield str(tool.get("server_label") or tool.get("mcp_server_name") or kind)
    elif "name" not in tool and "title" not in tool:
        # Gemini and Bedrock use the kind of a tool as a key.
        for key, value in tool.items():
            if value is not None:
                kind = re.sub("([A-Z])", r"_\1", key).lower()
                yield from _writers_in({"type": kind}, is_server=False)


def _is_isolated(tool: Mapping[str, Any]) -> bool:
    """Return True unless a sandbox has network access, or is a container that already exists."""
    container = tool.get("container") or tool.get("environment") or {"type": "auto"}
    return (
        isinstance(container, Mapping)
        and container.get("type") in ("auto", "container_auto", "local")
        and container.get("network_policy") in (None, {"type": "disabled"})
    )
