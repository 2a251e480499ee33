"""The result of a checked node as one dict, on which checks, votes, reviewers and faults work."""

import dataclasses
from collections.abc import Iterator, Mapping
from decimal import Decimal
from typing import Any

from langchain_core.messages import AIMessage, BaseMessage
from langchain_core.runnables import RunnableConfig
from langgraph.errors import ParentCommand
from langgraph.types import Command, Send, TimeoutPolicy

from agentraft_ray.agents._langgraph.values import ROOT, read_fields
from agentraft_ray.pipeline._visit import MIN_QUOTED_CHARS

CHANGES = "__changes__"  # The changes in place that the rest of the update does not cover.
GOTO = "__goto__"
_GRAPH = "__graph__"
PARTS = "__parts__"  # The updates of a node that returns several commands.
RESERVED_KEYS = frozenset({CHANGES, GOTO, _GRAPH, PARTS})
_MAX_DEPTH = 32


def is_root_state(channels: Mapping[str, Any]) -> bool:
    """Return True if a graph's state is a single value without fields."""
    return ROOT in channels


def as_returned(raised: ParentCommand, config: RunnableConfig) -> Any:
    """Return the command that has the same result as a raised one, if the node returns it."""
    command = raised.args[0]
    is_own = command.graph == config["configurable"]["checkpoint_ns"]
    return dataclasses.replace(command, graph=None if is_own else Command.PARENT)


def as_update(result: Any, *, is_root: bool) -> dict[str, Any]:
    """Return a node's result as a dict. A `Command` becomes its update, with its route.

    >>> as_update(Command(update={"city": "Lyon"}, goto="book"), is_root=False)
    {'city': 'Lyon', '__goto__': ['book']}
    """
    if isinstance(result, list | tuple) and any(isinstance(part, Command) for part in result):
        parts = [as_update(part, is_root=is_root) for part in result]
        return parts[0] if len(parts) == 1 else {PARTS: parts}
    if isinstance(result, Command):
        return _command_as_update(result)
    if result is None:
        return {}
    if is_root:
        return {ROOT: result}
    if isinstance(result, dict):
        return result
    fields = dict(Command(update=result)._update_as_tuples())
    if ROOT in fields:
        raise TypeError(f"A node must return a dict or a Command, got {type(result).__name__}.")
    return fields


def list_writes(result: Any, *, is_root: bool) -> list[tuple[str, Any]]:
    """Return each field that a node's result writes, with the value."""
    pending = [as_update(result, is_root=is_root)]
    writes: list[tuple[str, Any]] = []
    for update in pending:
        pending += update.get(PARTS, ())
        writes += update.items()
    return writes


def _command_as_update(command: Command[Any]) -> dict[str, Any]:
    writes = command._update_as_tuples()
    targets = command.goto if isinstance(command.goto, list | tuple) else [command.goto]
    graph = {_GRAPH: command.graph} if command.graph else {}
    route = {GOTO: [*map(_describe_target, targets)], **graph} if targets else graph
    if len(dict(writes)) == len(writes):
        return {**dict(writes), **route}
    # A reducer receives each write of a field.
    return {PARTS: [*({field: value, **graph} for field, value in writes), route]}


def _describe_target(target: Any) -> Any:
    if not isinstance(target, Send):
        return target
    timeout = {"timeout": dataclasses.asdict(target.timeout)} if target.timeout else {}
    return {"node": target.node, "arg": target.arg, **timeout}


def as_node_result(update: Mapping[str, Any]) -> Any:
    """Return the result of a node for a value of `as_update`."""
    if PARTS in update:
        parts = map(as_node_result, update[PARTS])
        return [part if isinstance(part, Command) else Command(update=part) for part in parts]
    fields = {key: value for key, value in update.items() if key not in (GOTO, _GRAPH)}
    written = fields.get(ROOT, fields or None)
    targets = update.get(GOTO) or []
    if not (targets or update.get(_GRAPH)):
        return written
    if not isinstance(targets, list | tuple):  # A reviewer has typed one name.
        targets = [targets]
    return Command(
        graph=Command.PARENT if update.get(_GRAPH) else None,
        update=written,
        goto=[*map(_build_target, targets)],
    )


def _build_target(target: Any) -> Any:
    if not isinstance(target, Mapping):
        return target
    timeout = TimeoutPolicy(**target["timeout"]) if target.get("timeout") else None
    return Send(target["node"], target["arg"], timeout=timeout)


class GeneratedValues:
    """The texts and numbers that models have added to a graph's state.

    A node often returns values that it has only received, such as the documents of a search. A
    value therefore counts as generated only if it first appears in a node that has called a model.
    A quotation from an earlier source does not count.

    Attributes:
        texts: Those values as text, oldest first.
    """

    def __init__(self) -> None:
        self.texts: list[str] = []
        self._seen: set[str] = set()
        self._sources: list[str] = []

    def add(self, update: Any, *, is_generated: bool) -> None:
        """Note the graph's input, or the result of a node."""
        for text, may_be_generated in _list_values(update, 0):
            if text not in self._seen:
                self._seen.add(text)
                if not (is_generated and may_be_generated):
                    self._sources.append(text)
                elif len(text) < MIN_QUOTED_CHARS or not any(text in it for it in self._sources):
                    self.texts.append(text)


def _list_values(value: Any, depth: int) -> Iterator[tuple[str, bool]]:
    """Yield the texts and numbers in a value, and whether a model can have written each."""
    parts: Any
    if isinstance(value, str | int | float | Decimal):
        if not isinstance(value, bool):
            yield str(value), True
        return
    if isinstance(value, BaseMessage):
        is_reply = isinstance(value, AIMessage)
        arguments = [call["args"] for call in getattr(value, "tool_calls", ())]
        for text, _ in _list_values([str(value.text), arguments], depth):
            yield text, is_reply or value.type != "tool"
        return
    if isinstance(value, Command):
        parts = [value.update, value.goto if not isinstance(value.goto, str) else ()]
    elif isinstance(value, Send):
        parts = [value.arg]
    elif isinstance(value, list | tuple | set | frozenset):
        parts = value
    else:
        parts = read_fields(value).values()
    if depth < _MAX_DEPTH:
        for part in parts:
            yield from _list_values(part, depth + 1)
