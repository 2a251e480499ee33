"""The function tools of the OpenAI Agents SDK adapter, including MCP tools and `Agent.as_tool`.

The SDK turns a tool's exception into text before a wrapper can see it. So a copy of the tool runs
without its error function inside the journal, and the error function is applied afterwards.
"""

from __future__ import annotations

import contextlib
import copy
import json
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Protocol

from agents import (
    FunctionTool,
    ItemHelpers,
    ToolApprovalItem,
    ToolGuardrailFunctionOutput,
    ToolTimeoutError,
    UserError,
    default_tool_error_function,
    function_span,
)
from agents.function_schema import function_schema
from agents.tool_context import ToolContext

from agentraft_ray._util.blocking import awaited
from agentraft_ray._util.running_step import assigned
from agentraft_ray._values.annotations import is_routine
from agentraft_ray._values.codec import Codec
from agentraft_ray._values.instances import TypeMismatch
from agentraft_ray._worker.journal.recording import ToolReport
from agentraft_ray.agents._openai import private
from agentraft_ray.agents._state import LoadedClasses
from agentraft_ray.agents.agent_run import AgentRun, Turn
from agentraft_ray.agents.transcript import text_of
from agentraft_ray.errors import ActionBlocked, NonRetryableError, OutputNotEncodable

__all__ = ["JournaledTool", "PendingToolCall", "WatchedMcpServer", "dump_value", "load_value"]


@dataclass(slots=True)
class PendingToolCall:
    """A function call in a model's response.

    Attributes:
        turn: The turn of that response.
        index: The position of the call in the response.
        name: The name of the tool or handoff.
        raw_arguments: The arguments as the model wrote them.
        needs_approval: Whether the tool's `needs_approval` function returned True for this call.
        is_interrupted: Whether the call has started a sub-agent that stopped for an approval.
    """

    turn: Turn
    index: int
    name: str
    raw_arguments: str
    needs_approval: bool = False
    is_interrupted: bool = False

    @property
    def arguments(self) -> Any:
        """The parsed arguments, or the raw text if it is not JSON."""
        try:
            return json.loads(self.raw_arguments or "{}")
        except ValueError:
            return self.raw_arguments


class _Run(Protocol):
    journal: AgentRun
    calls: dict[str, PendingToolCall]

    def callback(
        self, name: str, fn: Callable[..., Any], dump: Any = ..., load: Any = ...
    ) -> Callable[..., Awaitable[Any]]: ...

    def in_tool(self, context: ToolContext[Any]) -> AbstractContextManager[bool]: ...

    async def check_tool_error(self, error: Exception) -> None: ...

    async def decide(
        self,
        items: Sequence[ToolApprovalItem],
        approve: Callable[..., None],
        reject: Callable[..., None],
    ) -> None: ...


class _Interrupted(Exception):
    """A sub-agent has stopped for an approval, so its tool call has no outcome yet."""


class _McpError(ToolReport):
    """Raised when an MCP server reports that an effect failed, so the model may retry the call.

    The SDK would return that report as a normal result.
    """


_mcp_errors: ContextVar[list[Any]] = ContextVar("agentraft_openai_mcp_errors")


class WatchedMcpServer:
    """A proxy for an MCP server that notes the results which report an error."""

    def __init__(self, server: Any) -> None:
        self._server = server

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return type(self._server)  # the SDK uses `isinstance` on servers

    def __getattr__(self, name: str) -> Any:
        return getattr(self._server, name)

    async def call_tool(self, *args: Any, **kwargs: Any) -> Any:
        """Call a tool of the server."""
        result = await self._server.call_tool(*args, **kwargs)
        if private.result_is_error(result):
            _mcp_errors.get([]).append(result)
        return result


class JournaledTool:
    """The `on_invoke_tool` function of a journaled copy of a tool."""

    def __init__(self, tool: FunctionTool, run: _Run) -> None:
        self.original = tool
        self._run = run
        self._name: str = tool.qualified_name
        # A hand-built `FunctionTool` does not handle its own errors.
        self._handles_errors = hasattr(tool.on_invoke_tool, "__agents_bind_function_tool__")

    @classmethod
    def copy_of(cls, tool: FunctionTool, run: _Run) -> FunctionTool:
        """Return a copy of a tool whose calls, guardrails and conditions are journaled in `run`."""
        journaled, invoker = copy.copy(tool), cls(tool, run)
        journaled.on_invoke_tool, journaled.timeout_seconds = invoker, None
        private.set_function_tool_failure_error_function(journaled, invoker._describe_cancellation)
        journaled.tool_input_guardrails = [
            invoker._guardrail(guardrail) for guardrail in tool.tool_input_guardrails or ()
        ]
        journaled.tool_output_guardrails = [
            invoker._guardrail(guardrail) for guardrail in tool.tool_output_guardrails or ()
        ]
        if callable(tool.is_enabled):
            journaled.is_enabled = run.callback(
                f"is_enabled of {tool.qualified_name}", tool.is_enabled, bool, bool
            )
        if callable(tool.needs_approval):
            journaled.needs_approval = invoker._needs_approval
        return journaled

    async def __call__(self, context: ToolContext[Any], arguments: str) -> Any:
        """Return the tool's result, or the text that the model receives for its error."""
        call = self._run.calls[context.tool_call_id]
        if (unguarded := self._run.journal.check_unguarded(self._name)) is not None:
            await self._run.journal.fail(unguarded)
        try:
            if call.is_interrupted:
                # On replay, the sub-agent is entered again and repeats its own entries.
                async with self._run.journal.exclusive():
                    return await self._invoke(context, arguments)
            return await self._journaled(call, context, arguments)
        except _Interrupted:
            call.is_interrupted = True
            return None
        except (ActionBlocked, _McpError) as blocked:
            setattr(context, private.HAS_DEFAULT_ERROR, True)
            return str(blocked)
        except Exception as error:
            if not self._is_handled(context, error):
                raise
            text, is_default = await self._run.callback(
                f"error of {self._name}", self._describe, tuple, tuple
            )(context, error)
            if text is None:
                raise
            # Exempts the text from the tool's output schema.
            setattr(context, private.HAS_DEFAULT_ERROR, is_default)
            return text

    async def _journaled(
        self, call: PendingToolCall, context: ToolContext[Any], arguments: str
    ) -> Any:
        tool = self.original
        live: list[Any] = []  # the tool's own value, if it runs in this execution
        is_effect = (
            tool.needs_approval is True
            or call.needs_approval
            or self._run.journal.is_effect(self._name)
        )

        async def invoke() -> Any:
            errors: list[Any] = []
            with assigned(_mcp_errors, errors):
                value = await self._invoke(context, arguments)
            if errors and is_effect:
                raise _McpError(text_of(self._shown(context, value)))
            while pending := _interruptions(context):
                if not is_effect:
                    raise _Interrupted
                # An effect cannot be interrupted and resumed, so ask for the approvals here.
                await self._run.decide(pending, context.approve_tool, context.reject_tool)
                value = await self._invoke(context, arguments)
            live[:] = [value]
            return (
                {"shown": value}
                if type(value) is str
                else {"shown": self._shown(context, value), "value": dump_value(value)}
            )

        data = await call.turn.tool(
            call.index,
            self._name,
            call.arguments,
            invoke,
            is_effect=is_effect,
            is_sub_agent=private.is_agent_tool(tool),
            view=lambda data: data["shown"],
            schema=tool.params_json_schema,
            received=lambda: self._received(call.arguments),
            passthrough=(_Interrupted,),
        )
        if isinstance(data, str):  # the result of an effect was lost
            setattr(context, private.HAS_DEFAULT_ERROR, True)
            return data
        return await self._result(context, data, live)

    def _received(self, arguments: Any) -> Any:
        """Return the arguments after the tool's validation.

        Invalid arguments are returned unchanged, because the tool rejects them itself.
        """
        tool = self.original
        function = getattr(tool, "__wrapped__", None)
        if function is not None and isinstance(arguments, dict):
            plain = function if is_routine(function) else function.__call__
            model = function_schema(
                plain, use_docstring_info=False, strict_json_schema=False
            ).params_pydantic_model
            with contextlib.suppress(ValueError):
                arguments = dict(model(**copy.deepcopy(arguments)))
        return arguments

    async def _result(
        self, context: ToolContext[Any], data: dict[str, Any], live: list[Any]
    ) -> Any:
        """Return a tool's result in a form that the model sees exactly as it was recorded.

        This is the tool's own value if possible, and otherwise the recorded text or parts.
        """
        shown = data["shown"]
        if "value" not in data:
            return shown
        if data["value"] is None and callable(getattr(context.agent, "tool_use_behavior", None)):
            message = (
                f"The result of tool {self._name!r} must be data, because a tool_use_behavior "
                "function reads it again on replay."
            )
            await self._run.journal.fail(
                NonRetryableError(f"{message} Return text, containers or data classes.")
            )
        value = live[0] if live else load_value(data["value"], shown)
        if self._shown(context, value) == shown:
            return value
        return (
            shown
            if isinstance(shown, str)
            else [{**part, "type": part["type"].removeprefix("input_")} for part in shown]
        )

    async def _invoke(self, context: ToolContext[Any], arguments: str) -> Any:
        """Run the tool with its timeout, and let its exceptions propagate."""
        tool = private.set_function_tool_failure_error_function(copy.copy(self.original), None)
        tool.timeout_behavior = "raise_exception"
        if not self._handles_errors:
            tool.on_invoke_tool = self.original.on_invoke_tool
        try:
            with (
                self._run.in_tool(context) as needs_span,
                function_span(self._name) if needs_span else contextlib.nullcontext(),
            ):
                return await private.invoke_function_tool(
                    function_tool=tool, context=context, arguments=arguments
                )
        except Exception as error:
            await self._run.check_tool_error(error)
            raise

    def _shown(self, context: ToolContext[Any], value: Any) -> Any:
        tool = self.original
        try:
            schema = {
                "output_json_schema": tool.output_json_schema,
                "output_type_adapter": private.output_adapter(tool),
            }
            return ItemHelpers.tool_call_output_item(context.tool_call, value, **schema)["output"]
        except UserError:
            # The value violates the tool's output schema; the SDK raises this again when it
            # receives the value.
            return str(value)

    def _is_timeout(self, error: Exception) -> bool:
        return (
            isinstance(error, ToolTimeoutError)
            and self.original.timeout_seconds is not None
            and error.tool_name == self.original.name
        )

    def _is_handled(self, context: ToolContext[Any], error: Exception) -> bool:
        if self._is_timeout(error):
            return bool(self.original.timeout_behavior != "raise_exception")
        return (
            self._handles_errors
            and private.resolve_function_tool_failure_error_function(self.original, context)
            is not None
        )

    async def _describe(
        self, context: ToolContext[Any], error: Exception
    ) -> tuple[str | None, bool]:
        """Return the text for an error, and whether it is the SDK's default text."""
        tool = self.original
        if self._is_timeout(error) and tool.timeout_error_function is None:
            return private.default_tool_timeout_error_message(
                tool_name=tool.name, timeout_seconds=tool.timeout_seconds
            ), True
        if self._is_timeout(error):
            return await awaited(tool.timeout_error_function(context, error)), False
        text = await private.maybe_invoke_function_tool_failure_error_function(
            function_tool=tool, context=context, error=error
        )
        if text is not None:
            private.log_handled_error(tool, error, context)
        return text, getattr(context, private.HAS_DEFAULT_ERROR, False)

    async def _describe_cancellation(
        self, context: ToolContext[Any], error: Exception
    ) -> str | None:
        """Return the error text for a cancelled tool.

        The end of the attempt also cancels tools, which must not be reported as a tool failure.
        """
        function = private.resolve_function_tool_failure_error_function(self.original, context)
        if function is None or self._run.journal.journal.execution.is_closed:
            return None
        setattr(context, private.HAS_DEFAULT_ERROR, function is default_tool_error_function)
        text: str | None = await awaited(function(context, error))
        return text

    async def _needs_approval(self, context: Any, _: dict[str, Any], call_id: str) -> bool:
        call = self._run.calls[call_id]

        async def evaluate() -> bool:
            # The SDK also requires an approval if validation changes the arguments, since the
            # function would then see other values.
            return bool(
                (
                    await private.evaluate_function_tool_approval(
                        self.original, context, call.raw_arguments, call_id
                    )
                ).outcome
                != "invoke"
            )

        call.needs_approval = await self._run.callback(
            f"needs_approval of {self._name} {call.index}", evaluate, bool, bool
        )()
        return call.needs_approval

    def _guardrail(self, guardrail: Any) -> Any:
        def dump(verdict: ToolGuardrailFunctionOutput) -> tuple[bytes | None, dict[str, Any]]:
            return dump_value(verdict.output_info), dict(verdict.behavior)

        def load(data: tuple[bytes | None, dict[str, Any]]) -> ToolGuardrailFunctionOutput:
            return ToolGuardrailFunctionOutput(load_value(data[0], None), data[1])

        journaled = copy.copy(guardrail)
        journaled.run = self._run.callback(
            f"{type(guardrail).__name__} {guardrail.get_name()}", guardrail.run, dump, load
        )
        return journaled


def _interruptions(context: ToolContext[Any]) -> list[ToolApprovalItem]:
    """Return the approvals that the sub-agent of a tool call is waiting for."""
    result = private.peek_agent_tool_run_result(
        context.tool_call, scope_id=private.get_agent_tool_state_scope(context)
    )
    return list(getattr(result, "interruptions", ()))


def dump_value(value: Any) -> bytes | None:
    """Encode a value together with the names of its data classes. Return None if it is not data."""
    try:
        return Codec(LoadedClasses(())).encode(value)
    except OutputNotEncodable:
        return None


def load_value(data: bytes | None, default: Any) -> Any:
    """Decode the result of `dump_value`.

    Return `default` if `data` is None, or if a class in it is not loaded or has changed.
    """
    try:
        return default if data is None else Codec(LoadedClasses(())).decode(data)
    except TypeMismatch:
        return default
