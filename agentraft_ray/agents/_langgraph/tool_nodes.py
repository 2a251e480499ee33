"""The tool calls and the state that a `ToolNode` takes from its input and its config."""

from collections.abc import Callable
from typing import Any

from langchain_core.messages import AIMessage
from langchain_core.runnables import RunnableConfig
from langgraph.prebuilt import ToolNode

_READ_STATE = "__pregel_read_state"  # The private config key of a sent task's view of the state.


def only_calls_tools(node: Any) -> bool:
    """Return True for a `ToolNode` without middleware. No public attribute has the middleware."""
    hooks = (getattr(node, name, True) for name in ("_wrap_tool_call", "_awrap_tool_call"))
    return type(node) is ToolNode and not any(hooks)


def passes_state(node: Any) -> bool:
    """Return True for a `ToolNode` whose tools or middleware receive the graph's state."""
    return isinstance(node, ToolNode) and (
        not only_calls_tools(node)
        or any(injected.state or injected.runtime for injected in node._injected_args.values())
    )


def find_tool_state(given: Any, config: RunnableConfig) -> Any:
    """Return the state that the tools receive. It is the node's input, except after a `Send`."""
    match given:
        case {"__type": "tool_call_with_context", "state": state}:
            return state
        case [*_, {"type": "tool_call"}]:
            return config["configurable"][_READ_STATE]()
    return given


def call_with_tool_state(
    node: Callable[..., Any], given: Any, state: Any, config: RunnableConfig
) -> Any:
    """Call a node that a `Send` has started, with `state` in place of `find_tool_state`."""
    if isinstance(given, dict):
        return node({**given, "state": state}, config)
    configurable = {**config["configurable"], _READ_STATE: lambda: state}
    return node(given, {**config, "configurable": configurable})


def list_tool_calls(state: Any) -> list[Any]:
    """Return the tool calls in the input of a `ToolNode`."""
    match state:
        case {"tool_call": call}:
            return [call]
        case [*_, {"type": "tool_call"}]:
            return list(state)
    messages: Any
    if isinstance(state, list):
        messages = state
    elif isinstance(state, dict):
        messages = state.get("messages")
    else:
        messages = getattr(state, "messages", None)
    return next(
        (
            list(message.tool_calls)
            for message in reversed(messages or ())
            if isinstance(message, AIMessage)
        ),
        [],
    )
