"""Converts conversations in OpenAI's chat format to traces."""

import json
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from agentraft_ray._files.tables.base import Columns, Unreadable
from agentraft_ray._files.tables.files import file_at, read_table
from agentraft_ray._values.content import parse_if_json
from agentraft_ray.trace import TracedCall

__all__ = ["BadLine", "Chat", "read_chats", "trace_of_chat"]

_PROMPT_ROLES = {"system": "system", "developer": "system", "user": "user"}


@dataclass(frozen=True, slots=True)
class Chat:
    """One conversation of a file.

    Attributes:
        line: The line number, from 1.
        record: The JSON object of the line, which may have other keys, such as labels.
        calls: The trace. It has one model call per assistant message, each followed by its tool
            calls.
    """

    line: int
    record: Mapping[str, Any]
    calls: tuple[TracedCall, ...]


@dataclass(frozen=True, slots=True)
class BadLine:
    """A line that is not a conversation, and the reason."""

    line: int
    problem: str


def read_chats(path: Path, effects: Collection[str] = ()) -> Iterator[Chat | BadLine]:
    """Yield the conversations of a JSONL file, which may be compressed with gzip.

    A line is a list of messages, or an object with ``messages``. An object may also have the system
    prompt in ``policy``, and ``tools`` whose entries are marked with ``"writes": true``. Calls of
    those tools, and of the tools in `effects`, become effects.

    Raises:
        InvalidConfig: The file is unavailable or damaged.
    """
    for number, record in read_table(file_at(path), Columns(is_verbatim=True), "jsonl"):
        yield _chat(number, record, effects)


def _chat(number: int, data: Any, effects: Collection[str]) -> Chat | BadLine:
    if isinstance(data, Unreadable):
        return BadLine(number, f"invalid JSON: {data.reason}")
    record = data if isinstance(data, dict) else {"messages": data}
    messages, policy, tools = record.get("messages"), record.get("policy"), record.get("tools")
    if not isinstance(messages, list):
        return BadLine(number, 'a line must be a list of messages or an object with "messages"')
    writes = (
        {tool.get("name") for tool in tools if isinstance(tool, dict) and tool.get("writes")}
        if isinstance(tools, list)
        else set()
    )
    try:
        return Chat(
            number,
            record,
            trace_of_chat(
                messages, {*effects, *writes}, system=policy if isinstance(policy, str) else ""
            ),
        )
    except ValueError as error:
        return BadLine(number, str(error))


def trace_of_chat(
    messages: list[Any], effects: Collection[Any] = (), *, system: str = ""
) -> tuple[TracedCall, ...]:
    """Return the trace of a conversation.

    A tool message with ``"error": true`` or ``"is_error": true`` is a failed call, and a call
    without a tool message has the status "unknown". Results that are JSON objects or lists are
    decoded.

    Raises:
        ValueError: A message is invalid.
    """
    calls: list[TracedCall] = []
    prompts = [{"role": "system", "content": system}] if system else []
    unanswered: list[tuple[Any, int]] = []  # This is a list, because call ids can repeat.
    for number, message in enumerate(messages, 1):
        role = message.get("role") if isinstance(message, dict) else None
        if isinstance(role, str) and role in _PROMPT_ROLES:
            origin = {"origin": "human"} if role == "user" else {}
            prompts.append({"role": _PROMPT_ROLES[role], "content": _text(message), **origin})
        elif role == "assistant":
            requests = _requests(message, number)
            result = {
                "content": _text(message),
                "tool_calls": [
                    {"name": call.name, "arguments": call.arguments} for _, call in requests
                ],
            }
            calls.append(
                TracedCall(
                    kind="model",
                    name="assistant",
                    arguments={"messages": prompts},
                    result=result,
                    is_generated=True,
                )
            )
            prompts, unanswered = (
                [],
                [(call_id, len(calls) + index) for index, (call_id, _) in enumerate(requests)],
            )
            calls += [
                replace(call, kind="effect") if call.name in effects else call
                for _, call in requests
            ]
        elif role in ("tool", "function"):
            entry = next(
                (entry for entry in unanswered if entry[0] == message.get("tool_call_id")), None
            )
            if entry is None:
                raise ValueError(
                    f"message {number} is a tool result, but its tool_call_id matches no "
                    "unanswered tool call of the preceding assistant message"
                )
            unanswered.remove(entry)
            calls[entry[1]] = _answered(calls[entry[1]], message)
        else:
            raise ValueError(
                f"message {number} must have the role system, developer, user, assistant or tool, "
                f"got {role!r:.40}"
            )
    return tuple(calls)


def _requests(message: Mapping[str, Any], number: int) -> list[tuple[Any, TracedCall]]:
    requests = message.get("tool_calls") or (
        [{"function": message["function_call"]}] if message.get("function_call") else []
    )
    found = []
    for entry in requests if isinstance(requests, list) else [None]:
        request = entry if isinstance(entry, dict) else {}
        function = request.get("function")
        if not isinstance(function, dict) or not isinstance(function.get("name"), str):
            raise ValueError(  # noqa: TRY004
                f'the tool calls of message {number} must each have a "function" with a "name"'
            )
        arguments = parse_if_json(function.get("arguments") or {})
        call = TracedCall(kind="tool", name=function["name"], status="unknown")
        if isinstance(arguments, dict):
            found.append((request.get("id"), replace(call, arguments=arguments)))
        else:  # models sometimes produce invalid arguments, and frameworks then skip the tool
            found.append(
                (
                    request.get("id"),
                    replace(call, status="cancelled", error="the arguments are not a JSON object"),
                )
            )
    return found


def _answered(call: TracedCall, message: Mapping[str, Any]) -> TracedCall:
    if call.status == "cancelled":
        return call
    if message.get("error") or message.get("is_error"):
        return replace(call, status="failed", error=_text(message))
    return replace(call, status="succeeded", result=parse_if_json(_text(message)))


def _text(message: Mapping[str, Any]) -> str:
    content = message.get("content")
    if (
        isinstance(content, list)
        and all(isinstance(part, dict) and "type" in part for part in content)
        and content
    ):
        return "\n".join(str(part["text"]) for part in content if "text" in part)
    return content if isinstance(content, str) else "" if content is None else json.dumps(content)
