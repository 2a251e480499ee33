"""Encoding of graph values, and stable message ids.

LangGraph's own serializer is not used, because it turns tuples into lists and runs constructors and
validators when it reads.
"""

import copy
import dataclasses
import itertools
import operator
import re
import uuid
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from langchain_core.messages import BaseMessage, convert_to_messages
from langgraph.channels import BaseChannel, BinaryOperatorAggregate
from langgraph.graph.message import add_messages
from langgraph.types import Command, Overwrite, Send
from pydantic import BaseModel

from agentraft_ray._core.worker.journal.answers import HumanAnswer
from agentraft_ray._util.identity import digest, digest_of_parts
from agentraft_ray.agents._results import ResultCodec
from agentraft_ray.errors import OutputNotEncodable

ROOT = "__root__"  # the only channel of a state that has no fields
MAX_DEPTH = 100  # No stored value is nested as deeply.
SCALARS = frozenset({str, int, float, bool, bytes, type(None)})
_GENERATED_ID = re.compile(r"lc_[0-9a-f-]{36}")
_NewId = Callable[[BaseMessage], str | None]


@dataclass
class _Send:
    node: str
    arg: Any
    timeout: Any


class GraphCodec(ResultCodec):
    """The codec of a node's output, which may contain `Send` and `Command`."""

    def _special(self, value: Any, kind: type, depth: int) -> Any:
        if isinstance(value, Send):
            value = _Send(value.node, value.arg, value.timeout)
        return super()._special(value, type(value), depth)

    def _restore_instance(self, code: int, name: str, content: Any, *rest: Any) -> Any:
        value = super()._restore_instance(code, name, content, *rest)
        if isinstance(value, _Send):
            return Send(value.node, value.arg, timeout=value.timeout)
        if isinstance(value, Command) and value.graph == Command.PARENT:
            # `ToolNode` compares `Command.PARENT` by identity.
            return dataclasses.replace(value, graph=Command.PARENT)
        return value


class _FingerprintCodec(GraphCodec):
    """A codec that omits generated ids and metadata, so that equal messages encode equally."""

    def _special(self, value: Any, kind: type, depth: int) -> Any:
        if isinstance(value, HumanAnswer):
            return self._tree(str(value), depth)
        if isinstance(value, BaseMessage):
            return self._tree([value.type, value.content], depth + 1)
        return super()._special(value, kind, depth)

    def _mapping(self, value: dict[Any, Any], depth: int, *, has_order: bool = False) -> Any:
        return super()._mapping(
            {**value, "id": None} if _is_generated(value.get("id")) else value,
            depth,
            has_order=has_order,
        )


def fingerprint(value: Any) -> bytes:
    """Return a digest that is the same for equal values in any process.

    Fields that cannot be encoded are ignored.
    """
    try:
        return digest(_FingerprintCodec(sort_keys=True, omits_locations=True).encode(value))
    except OutputNotEncodable:
        return digest_of_parts(*sorted(fingerprint(field) for field in read_fields(value).items()))


def _is_generated(value: Any) -> bool:
    return isinstance(value, str) and _GENERATED_ID.fullmatch(value) is not None


def _stable_id(*seed: bytes) -> str:
    """Return a message id that depends only on `seed`.

    It looks like a generated id, so LangChain ignores it when it compares messages.
    """
    return f"lc_{uuid.UUID(bytes=digest_of_parts(*seed)[:16], version=4)}"


def with_stable_ids(
    update: Any, channels: Mapping[str, Any], seed: bytes, renew: Callable[[BaseMessage], bool]
) -> Any:
    """Return an update in which messages without an id have stable ids.

    The generated ids of the messages that `renew` selects are replaced too.
    """
    counter = itertools.count()

    def new_id(message: BaseMessage) -> str | None:
        return (
            _stable_id(seed, b"%d" % next(counter))
            if message.id is None or (renew(message) and _is_generated(message.id))
            else message.id
        )

    return with_ids(update, channels, new_id)


class MessageIds:
    """The ids of the messages in one execution of a graph.

    A message receives a random id when it is created. The log has the ids in the output of a node.
    A prompt and an edge create their messages again in each execution, so those ids are replaced.
    """

    def __init__(self) -> None:
        self._ids: dict[str | None, str | None] = {}

    def __contains__(self, message_id: object) -> bool:
        return message_id in self._ids

    def note(self, value: Any) -> None:
        """Keep the ids in a value, because a replay has the same ids."""

        def keep(message: BaseMessage) -> str | None:
            message_id: str | None = message.id
            self._ids.setdefault(message_id, message_id)
            return message_id

        _with_nested_ids(value, keep, 0)

    def renew(self, value: Any, seed: bytes) -> Any:
        """Return a value with stable ids in place of its other generated ids."""
        counter = itertools.count()

        def new_id(message: BaseMessage) -> str | None:
            number = next(counter)
            if message.id not in self._ids and _is_generated(message.id):
                stable = _stable_id(seed, b"nested", b"%d" % number)
                self._ids |= {message.id: stable, stable: stable}
            return self._ids.get(message.id, message.id)

        return _with_nested_ids(value, new_id, 0)


def _with_nested_ids(value: Any, new_id: _NewId, depth: int) -> Any:
    """Return a value with its message ids assigned by `new_id`. Only changed parts are copied."""
    if type(value) in SCALARS or isinstance(value, type) or depth > MAX_DEPTH:
        return value
    if isinstance(value, BaseMessage):
        message_id = new_id(value)
        return value if message_id == value.id else value.model_copy(update={"id": message_id})
    if isinstance(value, Send):  # It is only ever noted.
        _with_nested_ids(value.arg, new_id, depth + 1)
        return value
    if isinstance(value, list | tuple):
        items = [_with_nested_ids(item, new_id, depth + 1) for item in value]
        if all(map(operator.is_, items, value, strict=True)):
            return value
        return rebuild_tuple(value, items) if isinstance(value, tuple) else items
    own = value
    for key, field in read_fields(value).items():
        if (new := _with_nested_ids(field, new_id, depth + 1)) is not field:
            own = copy.copy(value) if own is value else own
            (operator.setitem if isinstance(own, dict) else object.__setattr__)(own, key, new)
    return own


def rebuild_tuple(original: tuple[Any, ...], items: list[Any]) -> tuple[Any, ...]:
    """Return a tuple with other items. A named tuple keeps its class."""
    rebuilt: tuple[Any, ...] = getattr(original, "_make", tuple)(items)
    return rebuilt


def with_ids(update: Any, channels: Mapping[str, Any], new_id: _NewId) -> Any:
    """Return a graph input or node output with its message ids assigned by `new_id`."""
    if isinstance(update, Command):
        return dataclasses.replace(update, update=with_ids(update.update, channels, new_id))
    if isinstance(update, (list, tuple)) and any(isinstance(part, Command) for part in update):
        return [with_ids(part, channels, new_id) for part in update]
    if ROOT in channels:
        return _assign_message_ids(update, channels[ROOT], new_id)
    if isinstance(update, (list, tuple)) and all(
        isinstance(pair, tuple) and len(pair) == 2 for pair in update
    ):
        return [
            (key, _assign_message_ids(value, channels.get(key), new_id)) for key, value in update
        ]
    fields = {
        key: _assign_message_ids(value, channels.get(key), new_id)
        for key, value in read_fields(update).items()
    }
    if isinstance(update, dict):
        return fields
    update = copy.copy(update) if fields else update
    for key, value in fields.items():
        object.__setattr__(update, key, value)
    return update


def list_messages(update: Any, channels: Mapping[str, Any]) -> list[BaseMessage]:
    """Return the messages to which `with_ids` assigns ids, in its order."""
    messages: list[BaseMessage] = []

    def collect(message: BaseMessage) -> str | None:
        messages.append(message)
        message_id: str | None = message.id
        return message_id

    with_ids(update, channels, collect)
    return messages


def read_fields(value: Any) -> Mapping[str, Any]:
    """Return the fields of a dict, model or dataclass, or {} for any other value."""
    if isinstance(value, dict):
        return value
    if isinstance(value, BaseModel):
        return vars(value)
    return (
        {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
        if dataclasses.is_dataclass(value)
        else {}
    )


def find_reducer(channel: Any) -> Any:
    """Return the function that combines a channel's updates, or None."""
    return (
        channel.operator
        if isinstance(channel, BinaryOperatorAggregate)
        else getattr(channel, "reducer", None)
    )


def merges_messages(channel: Any) -> bool:
    """Return True if a channel replaces its messages by their ids."""
    reducer = find_reducer(channel)
    module = getattr(getattr(reducer, "func", reducer), "__module__", None)
    return module == add_messages.__module__ or type(channel).__name__ == "TranscriptChannel"


def list_message_fields(channels: Mapping[str, Any]) -> list[str]:
    """Return the fields of a state that hold a conversation."""
    return [name for name, it in channels.items() if name == "messages" or merges_messages(it)]


def describe_messages(value: Any, _: object) -> object:
    """Return a vote key for messages that ignores their ids and metadata, or None."""
    try:
        messages = convert_to_messages(value if isinstance(value, list) else [value])
    except ValueError, NotImplementedError:
        return None
    return [
        [it.type, str(it.text).strip(), [[call["name"], call["args"]] for call in calls]]
        for it in messages
        for calls in [getattr(it, "tool_calls", ())]
    ]


def _assign_message_ids(
    value: Any, channel: BaseChannel[Any, Any, Any] | None, new_id: _NewId
) -> Any:
    """Return a value written to a state channel, with its message ids assigned by `new_id`.

    Message objects for a channel with a custom reducer get ids too, because that reducer may call
    `add_messages`.
    """
    if isinstance(value, Overwrite):
        return Overwrite(_assign_message_ids(value.value, channel, new_id))
    merges = merges_messages(channel)
    if value is None or (not merges and find_reducer(channel) in (None, operator.add)):
        return value

    def assign_id(item: Any) -> Any:
        if merges and (
            isinstance(item, (str, tuple)) or (isinstance(item, dict) and "content" in item)
        ):
            given = item.get("id") if isinstance(item, dict) else None
            item = convert_to_messages([item])[0].model_copy(update={"id": given})
        if not isinstance(item, BaseMessage):
            return item
        return (
            item
            if (message_id := new_id(item)) == item.id
            else item.model_copy(update={"id": message_id})
        )

    return list(map(assign_id, value)) if isinstance(value, list) else assign_id(value)
