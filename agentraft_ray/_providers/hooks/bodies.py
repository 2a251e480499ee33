"""The decoding of request bodies, each of which repeats the conversation so far.

Decoding all earlier messages again would be the largest cost of a turn in a long conversation.
"""

from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import msgspec

from agentraft_ray._providers.hooks.exchange import ModelRecorder, decode_json_object
from agentraft_ray._providers.responses.values import Json

_CONVERSATION_FIELDS = ("messages", "contents", "input")
_split = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


class _Known(NamedTuple):
    """A body's list of messages. `opening` ends before the first, and `prefix` after the last."""

    field: str
    messages: list[Any]
    opening: bytes
    prefix: bytes


_latest = WeakKeyDictionary[ModelRecorder, _Known]()


def decode_body(content: bytes, recorder: ModelRecorder | None) -> Json:
    """Decode a JSON body. The result may share messages with the recorder's previous body."""
    if recorder is None:
        return decode_json_object(content)
    known = _latest.get(recorder)
    rest = content
    if known and content.startswith(known.prefix) and content.startswith(b",", len(known.prefix)):
        rest = known.opening + content[len(known.prefix) + 1 :]
    body = decode_json_object(rest)
    field = next((name for name in _CONVERSATION_FIELDS if isinstance(body.get(name), list)), "")
    if known and body and rest is not content:
        field = known.field
        body = {**body, field: known.messages + body[field]}
    if field and body[field] and (span := _span_of(field, rest)):
        end = len(content) - len(rest) + span.stop - 1
        _latest[recorder] = _Known(field, body[field], rest[: span.start + 1], content[:end])
    return body


def _span_of(field: str, content: bytes) -> slice | None:
    """Return the position of a field's value, or None if it is not certain."""
    try:
        value = bytes(_split(content)[field])
    except ValueError:
        return None
    start = content.find(value)
    return slice(start, start + len(value)) if content.find(value, start + 1) < 0 else None
