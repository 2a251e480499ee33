"""A node's changes in place, as data that a replay or a checked node's graph can apply again.

LangGraph passes the values of the state by reference, so later nodes see a change that a node has
not returned. Here, a node works on a copy, and its differences are then applied to the original.

A change is a dict. Its "path" leads from the node's input to the changed part, as it was when the
node started. Its other keys depend on that part:

- A dict or record has "set" and "removed".
- A set has "added" and "removed".
- A list has "order", with the earlier index of each item, or None for the next item of "added".
  "size" is its earlier length.

Changes are found in lists, dicts, sets, deques, dataclasses and Pydantic models, at any depth. An
update is stored as a copy. If it puts one object into two fields, a later change affects only one
of them.
"""

import copy
import dataclasses
import operator
from collections import defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from langgraph.graph.message import add_messages
from pydantic import BaseModel

from agentraft_ray.agents._langgraph.updates import list_writes
from agentraft_ray.agents._langgraph.values import (
    MAX_DEPTH,
    ROOT,
    SCALARS,
    find_reducer,
    merges_messages,
    read_fields,
    rebuild_tuple,
)

type Change = dict[str, Any]
type ChangeLog = list[tuple[Any, Any]]
"""Each part of a state that has been changed, with its content before that change."""


class NodeInput:
    """The input of a node without the changes of parallel nodes, which are `log[start:]`.

    Attributes:
        changes: The node's changes, once it has ended.
    """

    def __init__(self, state: Any, log: ChangeLog, start: int = 0) -> None:
        self.changes: list[Change] = []
        self._state = state
        self._log = log
        self._start = start

    def read(self) -> Any:
        """Return the input, which the caller must not change."""
        return self._state if len(self._log) == self._start else self.copy().state

    def copy(self) -> InputCopy:
        """Return a copy for the node to work on."""
        return InputCopy(self._state, self._find_earlier_contents())

    def apply_changes(self) -> list[tuple[Change, list[Any]]]:
        """Make the node's changes in the graph's state.

        Returns:
            The changes that have overwritten the assignments of a parallel node, with those keys.

        Raises:
            LookupError: The input lacks a changed part.
        """
        earlier = self._find_earlier_contents()

        def read_earlier(part: Any) -> Any:
            return earlier[id(part)] if id(part) in earlier else _read_content(part)

        # All paths are followed first, because one change may move the part of another.
        targets = []
        for change in self.changes:
            part = self._state
            for key in change["path"]:
                part = read_earlier(part)[key]
            targets.append((change, part, read_earlier(part)))
        overwritten = []
        for change, part, before in targets:
            content = _read_content(part)
            if keys := _list_overwritten(change, before, content):
                overwritten.append((change, keys))
            self._log.append((part, content))
            _write_content(part, _apply(change, before, content))
            if isinstance(part, BaseModel):
                part.model_fields_set.update(change["set"])
        return overwritten

    def list_unreturned(self, result: Any, graph: Any) -> list[Change]:
        """Return the changes, except those to a field on which the node's result has that effect.

        Args:
            result: The node's result.
            graph: The node's graph. A field that is not in its output may belong to its parent too.
        """
        if not self.changes:
            return []
        changed = NodeInput(self.copy().state, [])
        changed.changes = self.changes
        changed.apply_changes()
        before, after = read_fields(self.read()), read_fields(changed._state)
        writes = list_writes(result, is_root=ROOT in graph.channels)

        def is_returned(change: Change) -> bool:
            field = change["path"][0] if change["path"] else ""
            values = [value for name, value in writes if name == field]
            if not values or field not in graph.output_channels:
                return False
            if merges_messages(graph.channels[field]):
                return bool(_merge(before[field], values) == _merge(after[field], values))
            return find_reducer(graph.channels[field]) is None

        return [change for change in self.changes if not is_returned(change)]

    def _find_earlier_contents(self) -> dict[int, Any]:
        return {id(part): content for part, content in reversed(self._log[self._start :])}


class InputCopy:
    """A copy of the containers, models and dataclasses in a node's input. It shares other objects.

    Attributes:
        state: The copy.
    """

    def __init__(self, state: Any, earlier: Mapping[int, Any]) -> None:
        self._earlier = earlier
        self._copies: dict[int, Any] = {}
        self._parts: list[tuple[tuple[Any, ...], Any, Any]] = []
        self.state = self._copy(state, ())

    def list_changes(self, *, has_own_fields: bool) -> list[Change]:
        """Return the differences from the original.

        Args:
            has_own_fields: Whether nothing else reads the outermost value, so that assignments to
                its fields have no effect. LangGraph builds that value for each node.
        """
        changes = []
        for path, part, before in self._parts:
            if (path or not has_own_fields) and (change := _compare(before, _read_content(part))):
                changes.append({"path": list(path), **change})
        return changes

    def _copy(self, value: Any, path: tuple[Any, ...]) -> Any:
        if id(value) in self._copies:
            return self._copies[id(value)]
        if len(path) > MAX_DEPTH or not (isinstance(value, tuple) or _is_mutable(value)):
            return value
        content = self._earlier.get(id(value))
        is_changed = content is not None
        content = _read_content(value) if content is None else content.copy()
        is_tuple = isinstance(value, tuple)
        own = None if is_tuple else self._copies.setdefault(id(value), copy.copy(value))
        if not isinstance(content, set):
            for key, item in content.items() if isinstance(content, dict) else enumerate(content):
                if type(item) not in SCALARS:
                    content[key] = self._copy(item, (*path, key))
                    is_changed |= content[key] is not item
        if is_tuple:
            return rebuild_tuple(value, content) if is_changed else value
        if is_changed:
            _write_content(own, content)
        self._parts.append((path, own, content))
        return own


def list_added(changes: list[Change]) -> list[Any]:
    """Return the values that changes bring into the state."""
    return [change.get("set") or change.get("added") for change in changes]


def _is_mutable(value: Any) -> bool:
    if isinstance(value, list | dict | set | deque | BaseModel):
        return True
    return dataclasses.is_dataclass(value) and not isinstance(value, type)


def _read_content(part: Any) -> Any:
    """Return the items of a part as a new list, set or dict."""
    if isinstance(part, list | tuple | deque):
        return list(part)
    if isinstance(part, set):
        return set(part)
    if isinstance(part, BaseModel):
        return vars(part) | (part.model_extra or {})
    return dict(read_fields(part))


def _write_content(part: Any, content: Any) -> None:
    if isinstance(part, list):
        part[:] = content
    elif isinstance(part, deque):
        part.clear()
        part.extend(content)
    elif isinstance(part, set):
        part.intersection_update(content)
        part.update(content)
    elif isinstance(part, dict):
        if list(part) != list(content)[: len(part)]:
            part.clear()
        for key, item in content.items():
            part[key] = item
    else:
        extra = part.model_extra if isinstance(part, BaseModel) else None
        for name, item in content.items():
            if extra is not None and name not in vars(part):
                extra[name] = item
            else:
                object.__setattr__(part, name, item)


def _compare(before: Any, after: Any) -> Change | None:
    """Return the change between two contents of a part, without its path, or None."""
    if isinstance(before, set):
        return None if before == after else {"added": after - before, "removed": before - after}
    if isinstance(before, list):
        if _are_identical(before, after):
            return None
        order = _match(before, after)
        added = [item for item, index in zip(after, order, strict=True) if index is None]
        return {"order": order, "added": added, "size": len(before)}
    if _are_identical(before.values(), after.values()) and list(before) == list(after):
        return None
    kept = [key for key in before if key in after]
    if kept != list(after)[: len(kept)]:  # A key has moved.
        return {"set": after, "removed": list(before)}
    assigned = {key: it for key, it in after.items() if key not in before or it is not before[key]}
    return {"set": assigned, "removed": [key for key in before if key not in after]}


def _apply(change: Change, before: Any, current: Any) -> Any:
    """Return a part's content after a change. It keeps the changes of parallel nodes."""
    if isinstance(current, set):
        return current - set(change["removed"]) | set(change["added"])
    if isinstance(current, dict):
        return {k: it for k, it in current.items() if k not in change["removed"]} | change["set"]
    before = before[: change.get("size")]  # A retry may reuse a tool's result in a longer state.
    origins = _match(before, current)
    remaining = set(origins)
    added = iter(change["added"])
    items = [
        next(added) if index is None else before[index]
        for index in change["order"]
        if index is None or index in remaining
    ]
    for position, origin in enumerate(origins):
        if origin is None:
            items.insert(position, current[position])
    return items


def _list_overwritten(change: Change, before: Any, current: Any) -> list[Any]:
    """Return the keys that a parallel node has assigned too. Two equal numbers may be two sums."""
    return [
        key
        for key, value in change.get("set", {}).items()
        if current.get(key) is not before.get(key)
        and not (isinstance(value, str | bool | None) and value == current.get(key))
    ]


def _are_identical(first: Any, second: Any) -> bool:
    return len(first) == len(second) and all(map(operator.is_, first, second, strict=True))


def _match(before: Sequence[Any], after: Iterable[Any]) -> list[int | None]:
    """Return the earlier index of each item, or None for a new item."""
    indexes = defaultdict[int, deque[int]](deque)
    for index, item in enumerate(before):
        indexes[id(item)].append(index)
    return [indexes[id(item)].popleft() if indexes[id(item)] else None for item in after]


def _merge(messages: Any, writes: list[Any]) -> Any:
    """Return a conversation after some writes, without the ids that the reducer has generated."""
    messages, writes = copy.deepcopy((messages, writes))
    try:
        for write in writes:
            messages = add_messages(messages, write)
    except ValueError, NotImplementedError:  # Such as for an `Overwrite`.
        return object()
    return [message.model_dump(exclude={"id"}) for message in messages]
