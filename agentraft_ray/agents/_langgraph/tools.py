"""Journals the calls of LangChain tools, whether a `ToolNode` or the code of a node makes them."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
from collections.abc import Mapping
from typing import Any

from langchain_core.messages import ToolMessage
from langchain_core.runnables import RunnableConfig
from langchain_core.runnables.config import ensure_config
from langchain_core.tools import BaseTool
from langchain_core.utils.pydantic import model_json_schema
from langgraph.errors import GraphBubbleUp
from langgraph.types import Command

from agentraft_ray._util.blocking import awaited
from agentraft_ray._util.running_step import assigned
from agentraft_ray._worker.journal.call import CallSpec
from agentraft_ray._worker.journal.recording import ErrorResult, ToolReport
from agentraft_ray._worker.journal.scopes import Scope, current_scope
from agentraft_ray.agents._langgraph import private
from agentraft_ray.agents._langgraph.interrupts import invalid_answers_escaping, with_interrupts
from agentraft_ray.agents._langgraph.run import (
    Frame,
    Original,
    call_key,
    has_event_loop,
    note_started,
)
from agentraft_ray.agents._langgraph.values import fingerprint, has_generated_id, stable_id
from agentraft_ray.agents.agent_run import LOST_RESULT, label, validated_arguments
from agentraft_ray.agents.transcript import text_of, tool_trace
from agentraft_ray.errors import ActionBlocked, OutputNotEncodable
from agentraft_ray.guard._rules import DeclaredEffect

__all__ = ["dispatch_tool_call", "run_tool", "schema_of"]


class _Unrecordable(GraphBubbleUp):  # type: ignore[misc]
    """An exception that carries an unrecordable tool result to the calling node.

    The node's own output is recorded instead.
    """


class _ToolReportedError(ToolReport):
    """Raised when a tool with side effects returns an error message, so the model may retry it.

    The exception's argument is the content of that message.
    """

    def text(self) -> str:
        """Return the error text that the model sees."""
        return text_of(self.args[0])


async def dispatch_tool_call(
    frame: Frame,
    dispatch: Original,
    call: Mapping[str, Any],
    input_type: str,
    runtime: Any,
    *,
    is_async: bool,
) -> Any:
    """Run one tool call of a `ToolNode`, including its middleware.

    An interrupt restarts only this call.
    """
    key = call_key(call["name"], call["args"])
    scope = frame.run.journal.scope.child(b"tool call", key.encode(), str(call.get("id")).encode())

    async def work(config: RunnableConfig) -> Any:
        with (
            dataclasses.replace(frame, is_approved=key in frame.approved).entered(),
            assigned(current_scope, scope),
        ):
            return await awaited(
                dispatch(call, input_type, dataclasses.replace(runtime, config=config))
            )

    async with (
        frame.tool_lock if frame.tool_lock is not None and is_async else contextlib.nullcontext()
    ):
        result = await with_interrupts(frame, scope, runtime.config, work)
    # The message may be built again in each replay, with another random id.
    if isinstance(result, ToolMessage) and has_generated_id(result):
        return result.model_copy(update={"id": stable_id(frame.run.seed, scope.path)})
    return result


async def run_tool(
    frame: Frame,
    tool: BaseTool,
    invoke: Original,
    tool_input: Any,
    options: Mapping[str, Any],
    *,
    is_async: bool,
) -> Any:
    """Return the result of `BaseTool.run` or `BaseTool.arun`, from the journal or from `invoke`."""
    note_started()
    run, call_id = frame.run, options.get("tool_call_id")
    arguments = (
        private.without_injected(tool, tool_input) if isinstance(tool_input, dict) else tool_input
    )
    declared = run.agent.inspect_tool(tool.name, tool)
    is_effect = (
        frame.is_approved
        or declared is not None
        or tool.name in run.effects
        or call_key(tool.name, arguments) in frame.approved
    )
    if (unguarded := run.agent.check_unguarded(tool.name)) is not None:
        run.fail(unguarded)
    inner = Frame(run, receives_hints=False)
    if not is_async and has_event_loop():
        if is_effect:
            run.reject(
                f"The effect {tool.name!r} must be awaited in async code, got a blocking call. "
                "Use `await tool.ainvoke(...)`."
            )
        with inner.entered():
            return invoke(tool_input, **options)
    scope = run.journal.scope.child(b"tool", tool.name.encode(), fingerprint(arguments))

    received = functools.partial(_received, tool, tool_input, call_id)

    async def attempt(config: RunnableConfig) -> Any:
        shown: list[Any] = []

        async def work() -> Any:
            with inner.entered(), invalid_answers_escaping():
                result = await awaited(invoke(tool_input, **{**options, "config": config}))
            shown[:] = [_result_view(result)]
            return _encode(frame, tool.name, result, is_effect=is_effect)

        return await _journal(
            frame,
            scope.child(b"run"),
            tool,
            arguments,
            work,
            lambda _: shown[0],
            received,
            declared,
            is_effect=is_effect,
        )

    try:
        recorded = await with_interrupts(
            frame, scope, options.get("config") or ensure_config(), attempt
        )
    except _Unrecordable as unrecordable:
        return unrecordable.args[0]
    except (_ToolReportedError, ActionBlocked) as error:
        # The code of a node has called the tool.
        if isinstance(error, ActionBlocked) and call_id is None:
            requested = [call_key(call["name"], call["args"]) for call in frame.requested]
            if call_key(tool.name, arguments) not in requested:
                raise
            return str(error)  # The node passes the result on to the model.
        return ToolMessage(error.args[0], tool_call_id=call_id, name=tool.name, status="error")
    if recorded == LOST_RESULT:
        return (
            LOST_RESULT
            if call_id is None
            else ToolMessage(LOST_RESULT, tool_call_id=call_id, name=tool.name)
        )
    result = _decode(frame, tool.name, recorded, call_id)
    return _readdressed(result, call_id) if is_effect and call_id is not None else result


async def _journal(
    frame: Frame,
    scope: Scope,
    tool: BaseTool,
    arguments: Any,
    work: Original,
    view: Original,
    received: Original,
    declared: DeclaredEffect | None,
    *,
    is_effect: bool,
) -> Any:
    agent = frame.run.agent
    name, effect = (
        agent.describe_effect(scope, tool.name, arguments, schema_of(tool), received, declared)
        if is_effect
        else (label(tool.name), None)
    )
    spec = CallSpec(
        name=name,
        fn=work,
        arguments=effect.id if effect else b"",
        passthrough=(GraphBubbleUp,),
        state=agent.track_state(),
        trace=tool_trace(
            label(declared.name if declared else tool.name),
            arguments,
            view,
            is_effect=is_effect,
            received=lambda: validated_arguments(arguments, schema_of(tool), received, effect),
        ),
    )
    return await frame.run.call(scope, spec, effect)


def _received(tool: BaseTool, tool_input: Any, call_id: str | None) -> Any:
    """Return the arguments after the tool's validation.

    Invalid arguments are returned unchanged, because the tool rejects them itself.
    """
    with contextlib.suppress(ValueError):
        tool_input = private.parsed_input(tool, tool_input, call_id)
    if not isinstance(tool_input, dict):
        tool_input = {next(iter(tool.args), "input"): tool_input}
    return private.without_injected(tool, tool_input)


def schema_of(tool: BaseTool) -> dict[str, Any]:
    """Return the JSON Schema of the arguments that a model passes to a tool."""
    if tool.args_schema is None:
        return {"properties": tool.args}
    declared = tool.tool_call_schema
    schema = declared if isinstance(declared, dict) else model_json_schema(declared)
    takes_others = getattr(tool.args_schema, "model_config", {}).get("extra") == "allow"
    return {**schema, "additionalProperties": True} if takes_others else schema


def _result_view(result: Any) -> Any:
    """Return the part of a tool's result that the model sees."""
    if isinstance(result, Command):
        messages = result.update.get("messages") if isinstance(result.update, dict) else None
        result = (
            next(
                (message for message in reversed(messages) if isinstance(message, ToolMessage)),
                None,
            )
            if isinstance(messages, list)
            else None
        )
    if not isinstance(result, ToolMessage):
        return result
    return ErrorResult(text_of(result.content)) if result.status == "error" else result.content


def _encode(frame: Frame, tool: str, result: Any, *, is_effect: bool) -> Any:
    """Return a tool's result as plain data.

    A `ToolMessage` that holds only text is stored as that text, so that the model and humans can
    read the recorded result.
    """
    if isinstance(result, ToolMessage):
        if is_effect and result.status == "error":
            raise _ToolReportedError(result.content)
        is_simple = (
            isinstance(result.content, str) and result.artifact is None and has_generated_id(result)
        )
        if (
            is_simple
            and result.content != LOST_RESULT
            and result == ToolMessage(result.content, tool_call_id=result.tool_call_id, name=tool)
        ):
            return result.content
    try:
        return frame.run.codec.encode(result)
    except OutputNotEncodable as error:
        if is_effect:
            frame.run.reject(
                f"The effect {tool!r} has happened, but its result cannot be recorded: {error}"
            )
        raise _Unrecordable(result) from None


def _decode(frame: Frame, tool: str, recorded: str | bytes, call_id: str | None) -> Any:
    if isinstance(recorded, bytes):
        return frame.run.codec.decode(recorded)
    return recorded if call_id is None else ToolMessage(recorded, tool_call_id=call_id, name=tool)


def _readdressed(result: Any, call_id: str) -> Any:
    """Return a tool result with its `tool_call_id` set to `call_id`.

    A repeated effect returns the result of its first call, which has another id.
    """
    if isinstance(result, ToolMessage) and result.tool_call_id != call_id:
        return result.model_copy(update={"tool_call_id": call_id, "id": None})
    if (
        isinstance(result, Command)
        and isinstance(result.update, dict)
        and isinstance(messages := result.update.get("messages"), list)
    ):
        receipts = [message for message in messages if isinstance(message, ToolMessage)]
        # The command's other updates were applied when the effect first ran.
        if receipts and all(receipt.tool_call_id != call_id for receipt in receipts):
            return _readdressed(receipts[-1], call_id)
    return result
