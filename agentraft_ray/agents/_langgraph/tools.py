"""The calls of LangChain tools, whether a `ToolNode` or the code of a node makes them."""

import functools
import inspect
import traceback
from collections.abc import Awaitable, Callable, Mapping
from contextvars import ContextVar
from typing import Any

from langchain_core.messages import ToolMessage
from langchain_core.runnables import RunnableConfig
from langchain_core.runnables.config import ensure_config
from langchain_core.tools import BaseTool, ToolException
from langchain_core.utils.pydantic import model_json_schema
from langgraph.errors import GraphBubbleUp
from langgraph.prebuilt import ToolRuntime
from langgraph.types import Command
from pydantic import ValidationError
from pydantic_core import to_jsonable_python

from agentraft_ray._patches.mcp_requests import may_keep_state
from agentraft_ray._util.blocking import maybe_await
from agentraft_ray._util.running_step import assigned
from agentraft_ray._values.readable import as_json
from agentraft_ray.agents._agent_run import AgentToolCall, ToolFailed, Work
from agentraft_ray.agents._langgraph.injected_state import StateArguments, split_changes
from agentraft_ray.agents._langgraph.interrupts import invalid_answers_escaping, with_interrupts
from agentraft_ray.agents._langgraph.run import GraphRun, Unrecordable, call_key
from agentraft_ray.agents._mcp import McpTool
from agentraft_ray.agents._recorded.prompts import text_of
from agentraft_ray.agents._results import plain_or
from agentraft_ray.errors import CallFailed, EffectNotPerformed, OutputNotEncodable

handled_errors: ContextVar[list[Exception]] = ContextVar("agentraft_handled_tool_errors")
"""The exceptions that a tool's `handle_tool_error` or `handle_validation_error` has received."""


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
    mcp = describe_mcp(tool)
    # A server receives unknown arguments too, and may reject them.
    is_closed = mcp is not None and schema.get("additionalProperties") is False
    given = _model_arguments(
        tool_input, {**schema, "additionalProperties": True} if is_closed else schema
    )
    arguments = to_jsonable_python(given, fallback=str)
    is_approved = call_key(tool.name, arguments) in run.approved
    call = AgentToolCall(
        tool.name,
        arguments,
        schema,
        tool,
        _view,
        is_approved=is_approved,
        is_for_model=call_id is not None,
        mcp=mcp,
    )

    config = options.get("config") or ensure_config()
    state = StateArguments(run, tool, tool_input, given)
    await state.prepare(call)

    async def run_on(own_input: Any) -> Any:
        result = await _invoke(tool, invoke, own_input, {**options, "config": config})
        if not isinstance(result, ToolMessage):
            return result
        if result.status == "error":
            raise run.report_error_status(tool.name, text_of(result.content))
        plain = _message(tool, call_id, result.content, id=result.id)
        is_text = isinstance(result.content, str) and result.artifact is None
        return result.content if is_text and result == plain else result

    async def run_with_answers(perform: Work) -> Any:
        def perform_with(own: RunnableConfig) -> Awaitable[Any]:
            nonlocal config
            config = own
            return perform()

        try:
            result = await with_interrupts(run, config, perform_with)
        except Exception as error:
            await state.keep_changes(error)
            raise
        try:
            run.codec.encode(result)
        except OutputNotEncodable:
            raise Unrecordable(result) from None
        return result

    work = functools.partial(state.call_with_copy, run_on)
    try:
        # `ToolNode` needs the fields of a `ValidationError`, which a replay cannot restore.
        result = await run.run_tool(call, work, run_with_answers, (GraphBubbleUp, ValidationError))
    except Unrecordable as unrecordable:
        return state.apply_changes(unrecordable.args[0])
    except Exception as error:
        state.apply_changes()
        if not isinstance(error, ToolFailed):
            raise
        return _as_error_reply(tool, call_id, error)
    if split_changes(result)[1]:
        run.check_may_change_state(call)
    result = state.apply_changes(result)
    return result if call_id is None else _as_reply(tool, call_id, result)


def _as_error_reply(tool: BaseTool, call_id: str | None, error: ToolFailed) -> Any:
    """Return the result that reports a tool's failure, or raise the failure's cause."""
    if call_id is not None:
        return _message(tool, call_id, str(error), status="error")
    if isinstance(error.__cause__, CallFailed):
        raise error.__cause__ from None  # The code of a node has called the tool.
    return str(error)


def _as_reply(tool: BaseTool, call_id: str, result: Any) -> Any:
    """Return a tool's result in the form that answers a model's call."""
    parts = result if isinstance(result, list) else [result]
    if any(isinstance(part, ToolMessage | Command) for part in parts):
        replies = [
            item for part in parts for item in _messages_of(part) if isinstance(item, ToolMessage)
        ]
        if replies and all(reply.tool_call_id != call_id for reply in replies):
            replies[-1].tool_call_id = call_id  # An effect's receipt answers an earlier call.
        return result
    return _message(tool, call_id, result if isinstance(result, str) else as_json(result))


async def _invoke(
    tool: BaseTool, invoke: Callable[..., Any], tool_input: Any, options: Mapping[str, Any]
) -> Any:
    """Run a tool, and raise the error that its own handler has turned into a result."""
    errors: list[Exception] = []
    try:
        with invalid_answers_escaping(), assigned(handled_errors, errors):
            result = await maybe_await(invoke(tool_input, **options))
    except (ToolException, ValidationError) as error:
        _expose_cause(error, tool)
        raise
    if errors and isinstance(result, ToolMessage) and result.status == "error":
        raise ToolFailed(text_of(result.content)) from _expose_cause(errors[-1], tool)
    if errors and options.get("tool_call_id") is None:  # Such a result has no status.
        raise ToolFailed(text_of(result)) from _expose_cause(errors[-1], tool)
    return result


def describe_mcp(tool: object) -> McpTool | None:
    """Return the description of a tool of an MCP server, or None for another tool."""
    function = getattr(tool, "coroutine", None)
    if function is None or getattr(function, "__module__", "") != "langchain.mcp.tools":
        return None
    about = (getattr(tool, "metadata", None) or {}).get("mcp", {}).get("tool", {})
    client = inspect.getclosurevars(function).nonlocals.get("client")  # No attribute has it.
    for name, member in getattr(client, "clients", {}).items():  # The members of a `ClientGroup`.
        if getattr(tool, "name", "").startswith(f"{name}_"):
            client = member
    return McpTool(
        about.get("annotations"), client if _has_session(client) else None, always_calls=True
    )


def _has_session(client: Any) -> bool:
    """Return True if calls share a session. By default, only a stdio server outlives a call."""
    transport = getattr(client, "transport", None)
    if transport is None:
        return False
    transport = getattr(transport, "transport", transport)  # That of a configuration's only server.
    is_held = client.is_connected() and may_keep_state(client.session)
    return bool(is_held or getattr(transport, "keep_alive", False))


def _expose_cause(error: Exception, tool: BaseTool) -> Exception:
    """Set the cause of a tool's error, by which an outage or an effect's outcome is recognized."""
    # The tool's function may raise a `ValidationError` too, after it has acted.
    frames = (frame for frame, _ in traceback.walk_tb(error.__traceback__))
    if any(
        it.f_code.co_name == "_parse_input" and it.f_locals.get("self") is tool for it in frames
    ):
        error.__cause__ = EffectNotPerformed()
    else:
        error.__cause__ = error.__cause__ or error.__context__
    return error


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
    result, _ = split_changes(result)
    result = next(reversed(_messages_of(result)), None)
    if isinstance(result, ToolMessage):
        return result.content
    return plain_or(result, lambda value: to_jsonable_python(value, fallback=str))
