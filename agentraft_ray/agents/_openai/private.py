"""All uses of the private API of the OpenAI Agents SDK, checked when the adapter is imported."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable
from typing import Any

from agents.agent_tool_state import get_agent_tool_state_scope, peek_agent_tool_run_result
from agents.mcp._compat import result_is_error
from agents.tool import (
    _DEFAULT_FAILURE_HANDLED_ATTR as HAS_DEFAULT_ERROR,
)
from agents.tool import (
    default_tool_timeout_error_message,
    invoke_function_tool,
    maybe_invoke_function_tool_failure_error_function,
    resolve_function_tool_failure_error_function,
    set_function_tool_failure_error_function,
)
from agents.tracing.scope import Scope as TraceScope
from agents.util._approvals import evaluate_function_tool_approval

from agentraft_ray.agents._releases import require_private_api

__all__ = [
    "HAS_DEFAULT_ERROR",
    "MODEL_METHODS",
    "TraceScope",
    "agent_of",
    "client_of",
    "default_tool_timeout_error_message",
    "evaluate_function_tool_approval",
    "get_agent_tool_state_scope",
    "invoke_function_tool",
    "is_agent_tool",
    "log_handled_error",
    "maybe_invoke_function_tool_failure_error_function",
    "observed",
    "output_adapter",
    "peek_agent_tool_run_result",
    "resolve_function_tool_failure_error_function",
    "result_is_error",
    "set_function_tool_failure_error_function",
    "set_target",
    "starting_agent",
    "target_of",
    "usage_of",
]

MODEL_METHODS = ("_get_request_settings", "_cleanup_on_run_end")  # A wrapper must forward these.

require_private_api(
    *(f"agents:Model.{name}" for name in MODEL_METHODS),
    "agents:FunctionTool.__init__ _agent_instance _is_agent_tool _output_type_adapter",
    "agents:Handoff._agent_ref",
    "agents:ModelBehaviorError._terminal_usage",
    "agents:OpenAIChatCompletionsModel.__init__ _client",
    "agents:OpenAIChatCompletionsModel._fetch_response",
    "agents:OpenAIResponsesModel.__init__ _client",
    "agents:OpenAIResponsesModel._fetch_response",
    "agents:RunState._starting_agent",
    "agents.tool:_FailureHandlingFunctionToolInvoker.__init__ _on_handled_error",
)


def usage_of(error: Any) -> Any:
    """Return the usage of the response that raised a `ModelBehaviorError`, or None."""
    return error._terminal_usage


def client_of(model: Any) -> Any:
    """Return a model's OpenAI client, or None."""
    return getattr(model, "_client", None)


def observed(model: Any, observe: Callable[[Any], Any]) -> Any:
    """Return a proxy for a model that passes each raw response through `observe`.

    The proxy shares the model's attributes, and the model is not modified.
    """
    kind: Any = type(model)
    if not any(
        "_fetch_response" in vars(base) and base.__module__.startswith("agents.")
        for base in kind.__mro__
    ):
        return model
    view = object.__new__(_observing_class(kind, observe))
    view.__dict__ = vars(model)
    return view


@functools.lru_cache(maxsize=64)
def _observing_class(kind: Any, observe: Callable[[Any], Any]) -> Any:
    async def fetch_response(self: Any, *args: Any, **kwargs: Any) -> Any:
        return observe(await kind._fetch_response(self, *args, **kwargs))

    return type(kind.__name__, (kind,), {"_fetch_response": fetch_response})


def target_of(handoff: Any) -> Any:
    """Return the fixed target agent of a handoff, or None."""
    return handoff._agent_ref and handoff._agent_ref()


def set_target(handoff: Any, agent: Any) -> None:
    """Replace the target agent of a handoff."""
    handoff._agent_ref = weakref.ref(agent)


def starting_agent(state: Any) -> Any:
    """Return the agent with which the run of a `RunState` started."""
    return state._starting_agent


def is_agent_tool(tool: Any) -> bool:
    """Return True for the result of `Agent.as_tool`."""
    return bool(tool._is_agent_tool)


def agent_of(tool: Any) -> Any:
    """Return the agent behind the result of `Agent.as_tool`, or None for another tool."""
    return getattr(tool, "_agent_instance", None)


def output_adapter(tool: Any) -> Any:
    """Return the `TypeAdapter` of a function tool's output, or None."""
    return tool._output_type_adapter


def log_handled_error(tool: Any, error: Exception, context: Any) -> None:
    """Log a tool's error as the SDK does when it converts the error to text."""
    if hasattr(tool.on_invoke_tool, "_on_handled_error"):
        tool.on_invoke_tool._on_handled_error(tool, error, context.tool_arguments, context)
