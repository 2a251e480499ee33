"""The messages of a model request, in any wire format."""

import json
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Literal, NamedTuple

import msgspec

from agentraft_ray._providers.hooks.exchange import ModelRequest
from agentraft_ray._providers.responses.values import Json
from agentraft_ray._util.identity import digest
from agentraft_ray._util.workdirs import relocate_bytes, relocate_text
from agentraft_ray.agents._recorded.clocks import without_clock

Message = tuple[Literal["system", "user", "assistant", "tool"], str]
"""The role and text of a message. The text of an assistant's message is not read."""

_MESSAGE_FIELDS = ("messages", "contents", "input", "prompt", "inputText", "message")
_SYSTEM_FIELDS = ("system", "instructions", "systemInstruction", "system_instruction")
# The types of content, and the roles of steps, in Gemini's Interactions API.
_CONTENT_TYPES = ("text", "image", "audio", "video", "document")
_STEP_ROLES = {"user_input": "user", "model_output": "assistant"}
_MAX_PARTS = 10_000
_encode = msgspec.json.Encoder(order="sorted").encode


class Hint(NamedTuple):
    """The feedback on the rejected `attempt`, which follows the first `after` messages."""

    after: int
    attempt: int
    text: str


def digest_of(*values: Any) -> bytes:
    """Return a digest of request data that is the same in every process."""
    return digest(as_text(values).encode())[:16]


def as_text(value: Any) -> str:
    """Return request data as canonical JSON, with digests for bytes and a neutral workdir."""

    def convert(item: object) -> object:
        if isinstance(item, bytes | bytearray):
            return digest(bytes(item)).hex()
        return dict(item) if isinstance(item, Mapping) else str(item)

    return relocate_text(json.dumps(value, sort_keys=True, default=convert))


def text_of(content: Any) -> str:
    """Return the text of a message's content, omitting files.

    The content is a string, or a list of strings and parts with a "text" key.
    """
    if isinstance(content, str):
        return content
    parts = content if isinstance(content, (list, tuple)) else ()
    texts = (part.get("text") if isinstance(part, Mapping) else part for part in parts)
    return "\n".join(text for text in texts if isinstance(text, str))


class PromptPart(NamedTuple):
    """One item of a request.

    Attributes:
        messages: The roles and texts in the item.
        exact: The digest of the item.
        timeless: The digest of the item without the current time.
        said: The digest of `messages`, without system prompts and the current time.
    """

    messages: list[Message]
    exact: bytes
    timeless: bytes
    said: bytes


class PartCache:
    """The parts of one execution's requests, each of which repeats its whole conversation."""

    def __init__(self) -> None:
        self._began = time.time()
        self._parts: dict[bytes, PromptPart] = {}
        self._latest: list[tuple[Json, PromptPart]] = []

    def parts_of(self, items: list[Json]) -> list[PromptPart]:
        """Return the description of each item. A comparison is much faster than a digest."""
        # The older of two equal items is kept, so that the garbage collector has less to do.
        pairs = zip(items, self._latest, strict=False)
        known = [old if item == old[0] else (item, self.part_of(item)) for item, old in pairs]
        known += [(item, self.part_of(item)) for item in items[len(known) :]]
        self._latest = known
        return [part for _, part in known]

    def part_of(self, item: Json) -> PromptPart:
        """Return the description of an item."""
        try:
            data = _encode(item)
        except UnicodeEncodeError:  # a lone surrogate
            data = as_text(item).encode()
        if (part := self._parts.get(exact := digest(relocate_bytes(data)))) is None:
            if len(self._parts) >= _MAX_PARTS:
                self._parts.clear()
            messages = list(_messages_in(item))
            said = self.digest_without_time(
                [message for message in messages if message[0] != "system"]
            )
            part = self._parts[exact] = PromptPart(
                messages, exact, self.digest_without_time(item), said
            )
        return part

    def digest_without_time(self, *values: Any) -> bytes:
        """Return a digest of request data without the current time."""
        return digest(without_clock(as_text(values), self._began).encode())[:16]


class RecordedPrompt:
    """A view of a request.

    Attributes:
        body: The request's JSON data.
        items: The messages in the provider's format.
        parts: The description of each of `items`.
        settings: The description of the rest of `body`.
        messages: The roles and texts in each of `items`.
        instructions: The system prompts outside `items`.
        previous_id: The id of the stored response that the request continues, or None.
    """

    def __init__(self, request: ModelRequest, cache: PartCache) -> None:
        self.request = request
        body = self.body = request.body
        self._field = next((name for name in _MESSAGE_FIELDS if name in body), "")
        given = body.get(self._field) or ()
        if request.wire == "interactions":
            given = _as_steps(given)
        self.items: list[Json] = [
            item if isinstance(item, dict) else {"role": "user", "content": item}
            for item in (given if isinstance(given, list | tuple) else [given])
        ]
        self.parts = cache.parts_of(self.items)
        self.settings = cache.part_of({"settings": {**body, self._field: None}})
        self.messages = [part.messages for part in self.parts]
        self.instructions = [_text(body[name]) for name in _SYSTEM_FIELDS if body.get(name)]
        self.previous_id = _previous_id(body)

    def texts(self, *roles: str, start: int = 0) -> list[str]:
        """Return the texts with these roles, from the message at index `start` on."""
        return [text for item in self.messages[start:] for role, text in item if role in roles]

    @property
    def identity(self) -> bytes:
        """The digest of the whole request."""
        body = b"".join([part.exact for part in (self.settings, *self.parts)])
        return digest_of(self.request.operation, self.request.model, body)

    def history(self, count: int | None = None) -> bytes:
        """Return the digest of what the first `count` items say, without system prompts."""
        return digest_of(self.previous_id, b"".join([part.said for part in self.parts[:count]]))

    @property
    def tools(self) -> list[str]:
        """The sorted names of the tools."""
        return sorted(_names_in(self.body.get("tools") or self.body.get("toolConfig")))

    @property
    def hint_position(self) -> int | None:
        """The number of messages before a new hint, or None if the request cannot take a hint."""
        if self.request.wire == "invoke_model" and self._field != "messages":
            return None
        if self.request.wire == "ollama" and (self.body.get("raw") or self.body.get("suffix")):
            return None  # The model would continue the hint as a part of the text.
        # A final assistant message is the start of the reply.
        counts = range(len(self.messages), 0, -1)
        return next((n for n in counts if self.messages[n - 1][-1][0] in ("user", "tool")), None)

    def with_hints(self, hints: Sequence[Hint]) -> Json:
        """Return the body to send."""
        if not hints:
            return self.request.body
        items = list(self.items)
        for hint in reversed(hints):
            items[hint.after - 1 : hint.after] = self._append_text(items[hint.after - 1], hint.text)
        if self.request.wire == "ollama" and self._field == "prompt":
            return {**self.body, "prompt": items[0]["content"]}
        return {**self.body, self._field: items}

    def _append_text(self, item: Json, text: str) -> list[Json]:
        if self.request.wire == "gemini":
            return [item, {"role": "user", "parts": [{"text": text}]}]
        if self.request.wire == "interactions":
            return [item, *_as_steps(text)]
        if item.get("role") != "user" or item.get("content") is None:
            return [item, {"role": "user", "content": text}]
        if any(isinstance(block, Mapping) and "toolResult" in block for block in item["content"]):
            # Some models on Bedrock reject text in the same turn as tool results.
            reply = {"role": "assistant", "content": [{"text": "I have the results."}]}
            return [item, reply, {"role": "user", "content": [{"text": text}]}]
        # Bedrock and many chat templates require alternating roles.
        content = item["content"]
        if isinstance(content, str):
            return [{**item, "content": f"{content}\n\n{text}"}]
        block = {"text": text}
        if any("type" in other for other in content):
            block["type"] = "input_text" if self.request.wire == "openai_responses" else "text"
        return [{**item, "content": [*content, block]}]


def _previous_id(body: Json) -> str | None:
    thread = body.get("thread")
    if isinstance(thread, Mapping):
        return thread.get("previous_message_id")
    return body.get("previous_response_id") or body.get("previous_interaction_id")


def _as_steps(given: Any) -> list[Json]:
    """Return the input of an interaction as a list of steps. It may also be one user's content."""
    if isinstance(given, str):
        given = {"type": "text", "text": given}
    items = list(given) if isinstance(given, list | tuple) else [given]
    if items and all(item.get("type") in _CONTENT_TYPES for item in items):
        return [{"type": "user_input", "content": items}]
    return items


def _messages_in(item: Json) -> Iterator[Message]:
    role = item.get("role") or item.get("type") or "user"
    role = _STEP_ROLES.get(role, role)
    content = item.get("content") or item.get("parts") or item.get("output") or ""
    if role in ("system", "developer"):
        yield "system", _text(content)
    elif role == "function_result":
        yield "tool", text_of(item.get("result")) or _json(item.get("result"))
    elif role in ("tool", "function") or role.endswith("_output"):
        yield "tool", _text(content)
    elif role == "user":
        if isinstance(content, list | tuple):
            for block in content:
                if isinstance(block, Mapping) and (result := _tool_result(block)):
                    yield "tool", result
        yield "user", _text(content)
    else:
        yield "assistant", ""


def _tool_result(block: Json) -> str:
    if block.get("type") == "tool_result":
        return _text(block.get("content"))
    if result := block.get("toolResult"):
        return _text(
            [_json(part["json"]) if "json" in part else part for part in result["content"]]
        )
    if result := block.get("functionResponse"):
        return _json(result.get("response"))
    return ""


def _json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False, default=str)


def _text(content: Any) -> str:
    return text_of(content.get("parts") if isinstance(content, Mapping) else content)


def _names_in(tools: Any) -> Iterator[str]:
    if isinstance(tools, Mapping):
        yield from [str(tools["name"])] if "name" in tools else _names_in(list(tools.values()))
    elif isinstance(tools, list | tuple):
        for tool in tools:
            yield from _names_in(tool)
