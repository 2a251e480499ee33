"""The calls of LangChain tools, whether a `ToolNode` or the code of a node makes them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextvars import ContextVar
from typing import Any

from langchain_core.messages import ToolMessage
from langchain_core.runnables import RunnableConfig
from langchain_core.runnables.config import ensure_config
from langchain_core.tools import BaseTool
from langchain_core.utils.pydantic import model_json_schema
from langgraph.errors import GraphBubbleUp
from langgraph.prebuilt import ToolRuntime
from langgraph.types import Command
from pydantic import ValidationError
from pydantic_core import to_jsonable_python

from agentraft_ray._util.blocking import maybe_await
from agentraft_ray._util.running_step import assigned
from agentraft_ray._values.readable import as_json
from agentraft_ray.agents._agent_run import AgentToolCall, ToolFailed
from agentraft_ray.agents._langgraph.interrupts import invalid_answers_escaping, with_interrupts
from agentraft_ray.agents._langgraph.run import GraphRun, Unrecordable, call_key
from agentraft_ray.agents._recorded.prompts import text_of
from agentraft_ray.agents._results import plain_or
from agentraft_ray.errors import CallFailed, OutputNotEncodable

handled_errors: ContextVar[list[Exception]] = ContextVar("agentraft_handled_tool_errors")
"""The exceptions that a tool's `handle_tool_error` has turned into a message."""


async def run_tool(
    run: GraphRun,
    tool: BaseTool,
    invoke: Callable[..., Any],
    tool_input: Any,
    options: Mapping[str, Any],
) -> Any:
    """Return the result of `BaseTool.run` or `BaseTool.arun`, from the journal or from `invoke`."""
    call_id = options.get("tool_call_id")
    schema = _schema_of(tool)
    arguments = to_jsonable_python(_model_arguments(tool_input, schema), fallback=str)
    is_approved = call_key(tool.name, arguments) in run.approved
    call = AgentToolCall(
        tool.name,
        arguments,
        schema,
        tool,
        _view,
        is_approved=is_approved,
        is_for_model=call_id is not None,
        is_mcp=getattr(getattr(tool, "coroutine", None), "__module__", "") == "langchain.mcp.tools",
    )

    async def work(config: RunnableConfig) -> Any:
        errors: list[Exception] = []
        with invalid_answers_escaping(), assigned(handled_errors, errors):
            result = await maybe_await(invoke(tool_input, **{**options, "config": config}))
        if not isinstance(result, ToolMessage):
            return result
        if result.status == "error":
            # The tool has handled the cause, but the outcome of an effect depends on it.
            cause = errors[-1] if errors and run.journal.scope.is_effect else None
            raise ToolFailed(text_of(result.content)) from cause
        plain = _message(tool, call_id, result.content, id=result.id)
        is_text = isinstance(result.content, str) and result.artifact is None
        return result.content if is_text and result == plain else result

    async def run_with_answers() -> Any:
        config = options.get("config") or ensure_config()
        result = await with_interrupts(
            run, config, lambda config: run.perform(call, lambda: work(config))
        )
        try:
            run.codec.encode(result)
        except OutputNotEncodable:
            raise Unrecordable(result) from None
        return result

    try:
        # `ToolNode` needs the fields of a `ValidationError`, which a replay cannot restore.
        result = await run.record(call, run_with_answers, (GraphBubbleUp, ValidationError))
    except Unrecordable as unrecordable:
        return unrecordable.args[0]
    except ToolFailed as error:
        if call_id is None and isinstance(error.__cause__, CallFailed):
            raise error.__cause__ from None  # The code of a node has called the tool.
        return (
            str(error) if call_id is None else _message(tool, call_id, str(error), status="error")
        )
    if call_id is None:
        return result
    parts = result if isinstance(result, list) else [result]
    if any(isinstance(part, ToolMessage | Command) for part in parts):
        replies = [
            item for part in parts for item in _messages_of(part) if isinstance(item, ToolMessage)
        ]
        if replies and all(reply.tool_call_id != call_id for reply in replies):
            replies[-1].tool_call_id = call_id  # An effect's receipt answers an earlier call.
        return result
    return _message(tool, call_id, result if isinstance(result, str) else as_json(result))


def _message(tool: BaseTool, call_id: str | None, content: Any, **fields: Any) -> ToolMessage:
    return ToolMessage(content, tool_call_id=call_id or "", name=tool.name, **fields)


def _model_arguments(tool_input: Any, schema: Mapping[str, Any]) -> Any:
    """Return a tool's input by parameter name, without the values that LangGraph injects."""
    properties = schema.get("properties", {})
    if not isinstance(tool_input, dict):
        return {next(iter(properties), "input"): tool_input}
    return {
        name: value
        for name, value in tool_input.items()
        if name in properties
        or (schema.get("additionalProperties") and not isinstance(value, ToolRuntime))
    }


def _schema_of(tool: BaseTool) -> dict[str, Any]:
    """Return the JSON Schema of the arguments that a model passes to a tool."""
    if tool.args_schema is None:
        return {"properties": tool.args, "additionalProperties": True}
    declared = tool.tool_call_schema
    if isinstance(declared, dict):  # JSON Schema allows other keys by default.
        return declared if declared.get("properties") else {"additionalProperties": True}
    takes_others = getattr(tool.args_schema, "model_config", {}).get("extra") == "allow"
    return {**model_json_schema(declared), "additionalProperties": takes_others}


def _messages_of(result: Any) -> list[Any]:
    """Return the messages that a `Command` adds, or any other result as the only item."""
    if not isinstance(result, Command):
        return [result]
    messages = result.update.get("messages") if isinstance(result.update, dict) else None
    return messages if isinstance(messages, list) else []


def _view(result: Any) -> Any:
    """Return the part of a tool's result that the model sees."""
    result = next(reversed(_messages_of(result)), None)
    if isinstance(result, ToolMessage):
        return result.content
    return plain_or(result, lambda value: to_jsonable_python(value, fallback=str))
