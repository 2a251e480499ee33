"""All uses of the private API of LangGraph and LangChain, checked when the adapter is imported."""

from __future__ import annotations

import copy
import dataclasses
import functools
import inspect
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from langchain_core.runnables import RunnableConfig
from langchain_core.runnables.config import run_in_executor
from langgraph.constants import START
from langgraph.prebuilt import ToolNode

from agentraft_ray.agents._releases import require_private_api

RUN_TOOL_CALL, RUN_TOOL_CALL_ASYNC = "_run_one", "_arun_one"  # Methods of `ToolNode`.
TASK_CALLER = "__pregel_call"  # The config key of the function that starts a `@task`.
SENT_TASK = "__pregel_push"  # The first part of the path of a task that a `Send` started.
_SCRATCHPAD = "__pregel_scratchpad"
_PURE_ROUTERS = ("langchain.agents.factory", "langgraph.prebuilt.")

require_private_api(
    "langchain_core.language_models:BaseChatModel._get_ls_params",
    "langchain_core.tools:BaseTool._filter_injected_args",
    "langchain_core.tools:BaseTool._parse_input tool_input tool_call_id",
    f"langgraph._internal._constants:CONFIG_KEY_CALL {TASK_CALLER}",
    f"langgraph._internal._constants:CONFIG_KEY_SCRATCHPAD {_SCRATCHPAD}",
    f"langgraph._internal._constants:PUSH {SENT_TASK}",
    "langgraph._internal._runnable:RunnableCallable.__init__ func afunc kwargs",
    "langgraph._internal._scratchpad:PregelScratchpad.__init__ resume interrupt_counter",
    "langgraph.graph._branch:BranchSpec.path",
    "langgraph.graph._branch:BranchSpec.run writer reader _route",
    "langgraph.prebuilt:ToolNode.__init__ _wrap_tool_call _awrap_tool_call",
    f"langgraph.prebuilt:ToolNode.{RUN_TOOL_CALL} call input_type tool_runtime",
    f"langgraph.prebuilt:ToolNode.{RUN_TOOL_CALL_ASYNC} call input_type tool_runtime",
    "langgraph.pregel._read:PregelNode.__init__ bound writers",
    "langgraph.pregel._read:PregelNode.copy",
)

Wrapper = Callable[[str, Any], Any]
"""A function that takes a node's name and a runnable, and returns the runnable to use instead."""


def provider_of(model: Any) -> str:
    """Return the name of a chat model's provider, or "" if it is unknown."""
    return str(model._get_ls_params().get("ls_provider") or "")


def parsed_input(tool: Any, tool_input: Any, call_id: str | None) -> Any:
    """Return a tool's validated input, or raise ValueError."""
    return tool._parse_input(copy.copy(tool_input), call_id)


def without_injected(tool: Any, arguments: dict[str, Any]) -> Any:
    """Return only the arguments that a model supplies."""
    return tool._filter_injected_args(arguments)


def runnables_of(graph: Any) -> list[Any]:
    """Return the runnable of each node."""
    return [node.bound for node in graph.nodes.values()]


def response_format(agent: Any) -> Any:
    """Return the output strategy of a graph from `create_agent`, or None."""
    return _arguments_of(agent).get("initial_response_format")


def prompt_and_model(agent: Any) -> tuple[object, object]:
    """Return the system prompt of a graph from `create_agent`, and the settings of its model."""
    arguments = _arguments_of(agent)
    settings: Mapping[str, object] = getattr(arguments.get("model"), "_get_ls_params", dict)()
    names = ("ls_model_name", "ls_temperature", "ls_max_tokens", "ls_stop")
    return getattr(arguments.get("system_message"), "content", None), [*map(settings.get, names)]


def _arguments_of(agent: Any) -> Mapping[str, Any]:
    return inspect.getclosurevars(agent.nodes["model"].bound.func).nonlocals


def with_answers(
    config: RunnableConfig, answers: list[Any], counter: Iterator[int]
) -> RunnableConfig:
    """Return a config in which `interrupt()` returns `answers` and advances `counter`."""
    configurable = config.get("configurable", {})
    if _SCRATCHPAD not in configurable:
        return config
    scratchpad = dataclasses.replace(
        configurable[_SCRATCHPAD], resume=list(answers), interrupt_counter=counter.__next__
    )
    return {**config, "configurable": {**configurable, _SCRATCHPAD: scratchpad}}


def runs_in_thread(node: Any) -> bool:
    """Return True for a sync node, which an async graph runs in a thread."""
    return getattr(getattr(node, "afunc", None), "func", None) is run_in_executor


def reporting_start(node: Any, note_started: Callable[[], None]) -> Any:
    """Return a copy of a sync node that calls `note_started` when it starts in its thread."""

    def started(*args: Any, **kwargs: Any) -> Any:
        note_started()
        return node.func(*args, **kwargs)

    reporting = copy.copy(node)
    reporting.func, reporting.afunc = started, functools.partial(run_in_executor, None, started)
    return reporting


def only_calls_tools(node: Any) -> bool:
    """Return True for a `ToolNode` without middleware."""
    return type(node) is ToolNode and node._wrap_tool_call is None and node._awrap_tool_call is None


def wrapped_node(name: str, node: Any, wrap_node: Wrapper, wrap_router: Wrapper) -> Any:
    """Return a copy of a node with its runnable and its user-defined routers wrapped."""
    writers = [_wrapped_writer(name, writer, wrap_router) for writer in node.writers]
    return node.copy(
        {"writers": writers}
        if name == START
        else {"writers": writers, "bound": wrap_node(name, node.bound)}
    )


def _wrapped_writer(node: str, writer: Any, wrap_router: Wrapper) -> Any:
    branch: Any = getattr(writer.func, "__self__", None)
    if not hasattr(branch, "path") or str(
        getattr(getattr(branch.path, "func", None), "__module__", "")
    ).startswith(_PURE_ROUTERS):
        return writer
    return branch._replace(path=wrap_router(node, branch.path)).run(
        writer.kwargs["writer"], writer.kwargs["reader"]
    )
