"""The part of a model's response that a fault changes, and the prompt that it answers."""

import json
import re
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from agentraft_ray._core.log.traces import traced_call
from agentraft_ray._core.protocol.data.records import CallRecorded
from agentraft_ray._core.protocol.state.journal import SEGMENT_BYTES
from agentraft_ray._values.codec import decode_output, encode_output
from agentraft_ray.evaluation._faults.fault import NOT_APPLICABLE
from agentraft_ray.evaluation._faults.parts import parse_json
from agentraft_ray.trace import TracedCall

_OPENING_WORDS = 3
_API_FIELDS = frozenset("id model name object role status type finish_reason stop_reason".split())

_Slot = tuple[Any, Any]  # A container, and a key or index in it.


def _is_response(result: Any) -> bool:
    """Return True for the result of an agent's model call, as the trace shows it."""
    return isinstance(result, dict) and result.keys() == {"content", "tool_calls"}


def reply_of(call: TracedCall, *, prefers_arguments: bool = False) -> Any:
    """Return the text of an agent's model call, or else the whole result.

    With `prefers_arguments`, return the arguments of the response's first tool call as JSON text,
    if it has any. A structured output often arrives in this form.
    """
    if not _is_response(call.result):
        return call.result
    tool_calls = call.result["tool_calls"]
    if prefers_arguments and tool_calls and tool_calls[0]["arguments"]:
        return json.dumps(tool_calls[0]["arguments"], ensure_ascii=False, default=str)
    return call.result["content"]


def with_reply(record: Any, before: str, after: Any) -> Any:
    """Change a reply in a recorded response or its view, in place, whatever the API's format.

    Return the record, or `NOT_APPLICABLE` if it lacks `before` or cannot hold `after`.
    """
    after = after if isinstance(after, str) else json.dumps(after, ensure_ascii=False, default=str)
    packed = record.get("response", record)
    if not isinstance(packed, bytes):
        slots = [[slot] for _, slot in _slots(packed, ())]
        return record if _replace(slots, before, after) else NOT_APPLICABLE
    # The events of a stream have the pieces of a text in one field. Some events repeat all of it.
    events = decode_output(packed)
    fields = defaultdict[tuple[str, ...], list[_Slot]](list)
    for path, slot in _slots(events, ()):
        fields[path].append(slot)
    groups = [*fields.values(), *([slot] for field in fields.values() for slot in field)]
    if not _replace(groups, before, after):
        return NOT_APPLICABLE
    return {**record, "response": encode_output(events)}


def _slots(value: Any, path: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], _Slot]]:
    """Yield the places of all texts and objects in plain data, with their fields' names."""
    for key, item in value.items() if isinstance(value, dict) else enumerate(value):
        inner = (*path, str(key)) if isinstance(value, dict) else path
        # A reply such as "stop" or "assistant" may equal a field of the API.
        if isinstance(item, str | dict) and key not in _API_FIELDS:
            yield inner, (value, key)
        if isinstance(item, dict | list):
            yield from _slots(item, inner)


def _replace(groups: list[list[_Slot]], before: str, after: str) -> bool:
    """Write `after` to each group of slots that together hold `before`. Return if there was one."""
    arguments = parse_json(before)
    is_replaced = False
    for group in groups:
        values = [container[key] for container, key in group]
        new: Any = after
        if all(isinstance(value, str) for value in values):
            text = "".join(values)
            if text != before and (arguments is None or parse_json(text) != arguments):
                continue
            is_arguments = group[0][1] in ("arguments", "partial_json", "input")
        elif values == [arguments]:
            new = parse_json(after)
            is_arguments = True
        else:
            continue
        # A live call with broken arguments is rejected before the step sees it.
        if is_arguments and not isinstance(parse_json(after), dict):
            return False
        for position, (container, key) in enumerate(group):
            container[key] = "" if position else new
        is_replaced = True
    return is_replaced


class Callers:
    """The names that tell apart the uses of one model in one step.

    A use is an agent, and one of its prompts. Prompts contain a task's data, so they are numbered
    in the order of their first use. Each visit of a graph's node starts again at 1.
    """

    def __init__(self) -> None:
        self._prompts = defaultdict[tuple[bytes, str, str], list[str]](list)
        self._conversations: dict[bytes, str] = {}

    def name(self, record: CallRecorded, node: str) -> str:
        """Return a name such as "agent triage, prompt 2", or "" for the only use."""
        details = record.details
        assert details is not None
        prompt = _prompt_of(traced_call(record, 0, is_repeat=False))
        if details.conversation:  # A later request shows only its new messages.
            prompt = self._conversations.setdefault(details.conversation, prompt)
        agent = "" if details.agent == node.rpartition("/")[2] else details.agent
        visit = record.path[:-SEGMENT_BYTES] if node else b""
        prompts = self._prompts[visit, agent, details.name]
        if prompt not in prompts:
            prompts.append(prompt)
        number = prompts.index(prompt) + 1
        return ", ".join(
            filter(None, [agent and f"agent {agent}", f"prompt {number}" * (number > 1)])
        )


def _prompt_of(call: TracedCall) -> str:
    """Return the system prompt without its numbers, or else the first words of the request."""
    arguments = call.arguments
    texts = {"system": arguments.get("system"), "user": arguments.get("prompt")}
    messages = arguments.get("messages")
    for message in reversed(messages) if isinstance(messages, list) else ():
        if isinstance(message, dict):
            texts[str(message.get("role"))] = message.get("content")
    system, user = (re.findall(r"[^\W\d]+", str(texts[role] or "")) for role in ("system", "user"))
    return " ".join(system or user[:_OPENING_WORDS])
