"""Journal records of PydanticAI tool calls.

A record holds the tool's result or control-flow exception (such as `ModelRetry`), and its changes
to the run's usage and message queue.
"""

from __future__ import annotations

import contextlib
import copy
import json
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field, fields
from typing import Any, NoReturn

from pydantic import ConfigDict, TypeAdapter, ValidationError
from pydantic_ai.exceptions import (
    ApprovalRequired,
    CallDeferred,
    ModelRetry,
    ToolFailed,
    ToolFailedError,
    ToolRetryError,
)
from pydantic_ai.messages import ToolReturn
from pydantic_ai.tools import RunContext
from pydantic_ai.toolsets import ToolsetTool, WrapperToolset
from pydantic_ai.usage import RunUsage
from pydantic_core import PydanticCustomError, to_jsonable_python

from agentraft_ray._worker.journal.recording import ToolReport
from agentraft_ray.agents._pydantic_ai.private import PendingMessage
from agentraft_ray.errors import NonRetryableError

__all__ = [
    "SIGNALS",
    "IsolatingToolset",
    "RunChanges",
    "ToolSignal",
    "current_changes",
    "decode_result",
    "encode_result",
    "plain_data",
    "result_view",
]

SIGNALS = (
    ModelRetry,
    ToolFailed,
    ToolRetryError,
    ToolFailedError,
    ValidationError,
    ApprovalRequired,
)
"""The exceptions with which a tool reports a failure to the model or requests an approval."""

_BASE64 = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64", defer_build=True)
_RETURNS: TypeAdapter[list[ToolReturn[Any]]] = TypeAdapter(list[ToolReturn], config=_BASE64)
_PENDING: TypeAdapter[list[PendingMessage]] = TypeAdapter(list[PendingMessage], config=_BASE64)
_USAGE: TypeAdapter[RunUsage] = TypeAdapter(RunUsage)


@dataclass
class RunChanges:
    """The changes that one call makes to its agent run.

    They are recorded with the call's outcome, and applied when that outcome is delivered.

    Attributes:
        owner: The capability of the agent run.
        usage: The usage to add: the tool call itself, and that of agents which the tool ran with
            ``usage=ctx.usage``.
        enqueued: The messages that the tool passed to ``ctx.enqueue``.
        unsupported: The error about an unsupported feature that the tool used.
        checked_arguments: The arguments that a guard has passed, as plain data, or None if the tool
            has no guard.
    """

    owner: object
    usage: RunUsage = field(default_factory=RunUsage)
    enqueued: list[PendingMessage] = field(default_factory=list)
    unsupported: NonRetryableError | None = None
    checked_arguments: Any = None

    def encode(self) -> dict[str, Any]:
        """Return the changes as journal record fields, or {} if the call only counted itself."""
        record: dict[str, Any] = {}
        if self.usage != RunUsage(tool_calls=1):
            record["usage"] = _USAGE.dump_python(self.usage, mode="json", exclude_defaults=True)
        if self.enqueued:
            record["enqueued"] = _PENDING.dump_python(self.enqueued, mode="json")
        return record

    def apply(self, record: dict[str, Any], ctx: RunContext[Any]) -> None:
        """Apply a record's usage and queued messages to the run, and add them to this object."""
        usage = (
            _USAGE.validate_python(record["usage"]) if "usage" in record else RunUsage(tool_calls=1)
        )
        ctx.usage.incr(usage)
        self.usage.incr(usage)
        for pending in _PENDING.validate_python(record["enqueued"]) if "enqueued" in record else ():
            ctx.pending_messages.append(pending)
            self.enqueued.append(pending)

    @contextlib.contextmanager
    def collecting(self, ctx: RunContext[Any], applied: RunChanges) -> Iterator[None]:
        """Move the usage and messages that the `with` block adds to the run into this object.

        `applied` holds the changes of other calls, which may finish during the block. Their changes
        stay in the run.
        """
        usage, queued = ctx.usage - applied.usage, list(ctx.pending_messages)
        try:
            yield
        finally:
            self.usage = ctx.usage - applied.usage - usage
            ctx.usage.incr(RunUsage() - self.usage)
            self.enqueued = [
                pending
                for pending in ctx.pending_messages
                if pending not in queued and pending not in applied.enqueued
            ]
            for pending in self.enqueued:
                ctx.dequeue(pending.enqueue_id)


current_changes: ContextVar[RunChanges | None] = ContextVar(
    "agentraft_pydantic_ai_changes", default=None
)
"""The changes of the innermost tool call that is running."""


class _ToolContext(RunContext[Any]):  # type: ignore[misc]
    """The context of a tool. It rejects the operations that a replay cannot restore."""

    async def submit_output(self, *_: object, **__: object) -> NoReturn:
        _reject("ctx.submit_output()", "Use an output function instead.")

    def load_capability(self, *_: object, **__: object) -> NoReturn:
        _reject("ctx.load_capability()", "Let the model load the capability, or load it in a hook.")


def _reject(operation: str, fix: str) -> NoReturn:
    _fail(f"{operation} is not supported in a tool, because a replay cannot restore it. {fix}")


def _fail(message: str) -> NoReturn:
    error = NonRetryableError(message)
    if (changes := current_changes.get()) is not None:
        changes.unsupported = error  # Store the error, in case the tool or a hook catches it.
    raise error


@dataclass
class IsolatingToolset(WrapperToolset[Any]):  # type: ignore[misc]
    """A toolset that gives each tool call its own copy of the usage and the message queue.

    This keeps the changes of parallel calls separate.
    """

    check_tools: Callable[[dict[str, ToolsetTool[Any]]], None]

    async def get_tools(self, ctx: RunContext[Any]) -> dict[str, ToolsetTool[Any]]:
        """Return the tools, after passing them to `check_tools`."""
        tools: dict[str, ToolsetTool[Any]] = await super().get_tools(ctx)
        self.check_tools(tools)
        return tools

    async def call_tool(
        self, name: str, tool_args: dict[str, Any], ctx: RunContext[Any], tool: ToolsetTool[Any]
    ) -> Any:
        """Run a tool, and collect its changes in `current_changes`."""
        changes = current_changes.get()
        assert changes is not None
        if (
            changes.checked_arguments is not None
            and plain_data(tool_args) != changes.checked_arguments
        ):
            _fail(
                f"A hook changed the arguments of {name!r} after its guard had checked them. "
                "Change them in after_tool_validate."
            )
        before = copy.copy(ctx.usage)
        values = {
            attribute.name: getattr(ctx, attribute.name)
            for attribute in fields(ctx)
            if attribute.init
        }
        own = _ToolContext(
            **values | {"usage": copy.copy(before), "pending_messages": changes.enqueued}
        )
        try:
            result = await self.wrapped.call_tool(name, tool_args, own, tool)
        finally:
            if own.usage != before:
                changes.usage.incr(own.usage - before)
        # PydanticAI counts this call next, which it does not do in a replay. Move that count into
        # the record.
        ctx.usage.tool_calls -= 1
        changes.usage.tool_calls += 1
        return result


def plain_data(value: Any) -> Any:
    """Return a value as JSON-compatible data, with unknown objects as text."""
    return to_jsonable_python(value, bytes_mode="base64", fallback=str)


def encode_result(result: Any) -> dict[str, Any]:
    """Return the record of a tool's result or `CallDeferred` exception.

    The record keeps the JSON data and files that the model reads.
    """
    if type(result) is str:
        return {"result": result}
    if isinstance(result, CallDeferred):
        return {"deferred": result.kind, "metadata": plain_data(result.metadata)}
    returned = result if isinstance(result, ToolReturn) else ToolReturn(result)
    [data] = _RETURNS.dump_python(
        [returned], mode="json", by_alias=True, fallback=str, warnings=False
    )
    value = data.pop("return_value")
    return {"result": value} | {
        name: item for name, item in data.items() if item not in (None, []) and name != "kind"
    }


def decode_result(record: dict[str, Any]) -> Any:
    """Return the result in a record from `encode_result`, or raise its CallDeferred."""
    if "deferred" in record:
        raise CallDeferred(record["metadata"], kind=record["deferred"])
    details = {
        name: item for name, item in record.items() if name not in ("result", "usage", "enqueued")
    }
    if not details and isinstance(record["result"], str):
        return record["result"]
    [returned] = _RETURNS.validate_python(
        [{"return_value": record["result"], "content_file_digests": [], **details}]
    )
    return (
        returned.return_value
        if (returned.content, returned.metadata, returned.tools) == (None, None, None)
        else returned
    )


def result_view(record: dict[str, Any]) -> Any:
    """Return the part of a record of `encode_result` that the model sees."""
    return [record["result"], record["content"]] if "content" in record else record.get("result")


class ToolSignal(ToolReport):
    """A recordable form of a tool's control-flow exception, such as `ModelRetry`.

    `SIGNALS` lists these exceptions. The message of a `ToolSignal` is its journal record as JSON.
    """

    @classmethod
    def of(cls, error: Exception, changes: RunChanges, *, is_effect: bool) -> ToolSignal:
        """Convert a tool's control-flow exception, such as `ModelRetry`, to a `ToolSignal`.

        The exception's cause, such as a timeout, is dropped because the tool has handled it. The
        cause is kept for an effect, whose outcome may be unknown.
        """
        if isinstance(error, (ToolRetryError, ToolFailedError)) and isinstance(
            error.__cause__, SIGNALS
        ):
            error = error.__cause__
        if isinstance(error, ApprovalRequired):
            record = {"approval_required": plain_data(error.metadata)}
        elif isinstance(error, ValidationError):
            record = {
                "invalid": plain_data(error.errors(include_url=False, include_context=False)),
                "title": error.title,
            }
        else:
            record = {
                "failed" if isinstance(error, (ToolFailed, ToolFailedError)) else "retry": getattr(
                    error, "message", str(error)
                )
            }
        signal = cls(json.dumps(record | changes.encode()))
        signal.__cause__ = (error.__cause__ or error.__context__) if is_effect else None
        return signal

    def text(self) -> str | None:
        """Return the error text that the model sees, or None if the tool paused for a human."""
        record = json.loads(str(self))
        if "invalid" in record:
            return "; ".join(
                f"{'.'.join(map(str, detail['loc']))}: {detail['msg']}"
                for detail in record["invalid"]
            )
        return (
            None
            if "approval_required" in record
            else str(record.get("failed", record.get("retry")))
        )

    def restore(self, ctx: RunContext[Any], applied: RunChanges) -> Exception:
        """Apply the call's changes to the run, and return the exception for PydanticAI."""
        record = json.loads(str(self))
        applied.apply(record, ctx)
        error: Exception
        if "approval_required" in record:
            error = ApprovalRequired(record["approval_required"])
        elif "invalid" in record:
            details: list[Any] = [
                {
                    "type": PydanticCustomError(detail["type"], detail["msg"]),
                    "loc": tuple(detail["loc"]),
                    "input": detail["input"],
                }
                for detail in record["invalid"]
            ]
            error = ValidationError.from_exception_data(record["title"], details)
        else:
            error = (
                ToolFailed(record["failed"]) if "failed" in record else ModelRetry(record["retry"])
            )
        return error
