"""The detection of a node's changes in place, which neither a replay nor a check's run repeats."""

import copy
import dataclasses
from collections.abc import Iterator, Mapping
from itertools import zip_longest
from typing import Any

from langgraph.types import Overwrite
from pydantic import BaseModel

from agentraft_ray.agents._langgraph.updates import list_writes
from agentraft_ray.agents._langgraph.values import ROOT, find_reducer, merges_messages, read_fields

_MAX_DEPTH = 100  # No stored value is nested as deeply.
_SCALARS = frozenset({str, int, float, bool, bytes, type(None)})


class _Copy:
    """A copy of a value's containers, models and dataclasses. It shares all other objects."""

    def __init__(self, value: Any) -> None:
        self._copies: dict[int, Any] = {}
        self._contents: list[tuple[Any, Any]] = []
        self.value = self._copy(value, 0)

    def is_changed(self, *, ignores_top: bool = False) -> bool:
        """Return True if a part of the copy has other content than it had at first."""
        try:
            return any(
                _content(part) != before
                for part, before in self._contents
                if not (ignores_top and part is self.value)
            )
        except ValueError:  # An array has replaced another value.
            return True

    def _copy(self, value: Any, depth: int) -> Any:
        if type(value) in _SCALARS or isinstance(value, type) or depth > _MAX_DEPTH:
            return value
        if id(value) in self._copies:
            return self._copies[id(value)]
        if type(value) is tuple:
            return tuple(self._copy(item, depth + 1) for item in value)
        is_record = isinstance(value, BaseModel) or dataclasses.is_dataclass(value)
        if not is_record and not isinstance(value, list | dict | set):
            return value
        own = self._copies[id(value)] = copy.copy(value)
        if is_record:
            for name, field in read_fields(value).items():
                if type(field) not in _SCALARS:
                    object.__setattr__(own, name, self._copy(field, depth + 1))
        elif not isinstance(value, set):
            for key, item in value.items() if isinstance(value, dict) else enumerate(value):
                own[key] = self._copy(item, depth + 1)
        self._contents.append((own, copy.copy(_content(own))))
        return own


def _content(part: Any) -> Any:
    return part if isinstance(part, list | dict | set) else read_fields(part)


def _list_ids(messages: list[Any]) -> list[Any]:
    return [read_fields(message).get("id") for message in messages]


class NodeInput:
    """A node's own copy of the graph's state, so that a parallel node is not blamed for a change.

    Attributes:
        state: The copy, which is passed to the node.
    """

    def __init__(self, state: Any, channels: Mapping[str, Any]) -> None:
        self._channels = channels
        # Validation copies the outermost containers of a model, so LangGraph ignores their changes.
        self._is_model = isinstance(state, BaseModel) and ROOT not in channels
        self._fields: dict[str, _Copy] = {}
        self._conversations: dict[str, tuple[list[Any], list[_Copy]]] = {}
        if ROOT in channels:
            self.state = self._copy_field(ROOT, state)
            return
        self.state = copy.copy(state)
        for key, value in read_fields(state).items():
            if key not in channels:
                continue
            if isinstance(state, dict):
                self.state[key] = self._copy_field(key, value)
            else:
                object.__setattr__(self.state, key, self._copy_field(key, value))

    def _copy_field(self, key: str, value: Any) -> Any:
        if type(value) is list and merges_messages(self._channels[key]):
            copies = [_Copy(message) for message in value]
            messages = [message.value for message in copies]
            self._conversations[key] = messages, copies
            return messages
        self._fields[key] = _Copy(value)
        return self._fields[key].value

    def find_lost_change(self, output: Any) -> str | None:
        """Return a field with a change in place that the node's output lacks, or None."""
        for key, field in self._fields.items():
            ignores_top = self._is_model and isinstance(field.value, list | dict | set)
            if field.is_changed(ignores_top=ignores_top):
                is_replaced = find_reducer(self._channels[key]) is None
                if not (is_replaced and list(self._writes(output, key))):
                    return key
        return next((key for key in self._conversations if self._loses_message(key, output)), None)

    def _loses_message(self, key: str, output: Any) -> bool:
        messages, copies = self._conversations[key]
        originals = [message.value for message in copies]
        if self._is_model:
            messages = originals
        changed = [
            message
            for message, before in zip_longest(messages, copies)
            if before is None or message is not before.value or before.is_changed()
        ]
        if not changed:
            return False
        returned: list[Any] = []
        for write in self._writes(output, key):
            if isinstance(write, Overwrite):
                return False
            returned += write if isinstance(write, list) else [write]
        # The reducer replaces a message that has a known id, and appends any other message.
        keeps_order = _list_ids(messages[: len(originals)]) == _list_ids(originals)
        return not keeps_order or any(message not in returned for message in changed)

    def _writes(self, output: Any, key: str) -> Iterator[Any]:
        writes = list_writes(output, is_root=ROOT in self._channels)
        return (value for field, value in writes if field == key)
