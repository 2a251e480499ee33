"""Validation of a checked node's update against the graph's state, before it is committed."""

from __future__ import annotations

import json
from collections.abc import Mapping
from copy import deepcopy
from typing import Any

from langgraph.channels import BaseChannel, BinaryOperatorAggregate, LastValue
from langgraph.constants import END
from pydantic import BaseModel, ValidationError

from agentraft_ray._values.output_type import OutputType
from agentraft_ray.agents._langgraph.updates import GOTO, RESERVED_KEYS
from agentraft_ray.errors import OutputMismatch, OutputRejected

__all__ = ["check_fits_model", "find_edit_problem", "list_fields", "read_entered_update"]

_Fields = Mapping[str, BaseChannel[Any, Any, Any]]


def list_fields(graph: Any) -> dict[str, BaseChannel[Any, Any, Any]]:
    """Return the channel of each field in the states of a graph."""
    return dict(graph.builder.channels)


def check_fits_model(update: Mapping[str, Any], state: Any, fields: _Fields) -> None:
    """Raise OutputRejected if a Pydantic state rejects a value, as it would for the next node."""
    if not isinstance(state, BaseModel):
        return
    values = {name: it for name, it in update.items() if _is_replaced(fields.get(name))}
    try:
        type(state)(**{**dict(state), **values})
    except ValidationError as error:
        # Other errors may depend on a reducer or on a parallel node.
        own = [it for it in error.errors() if it["loc"] and it["loc"][0] in values]
        if own:
            problems = "; ".join(f"{'.'.join(map(str, it['loc']))}: {it['msg']}" for it in own)
            raise OutputRejected(f"The update does not fit the state. {problems}") from None


def find_edit_problem(fields: _Fields, edit: Any, original: Any) -> str:
    """Return why a reviewer's edit does not fit the state, or "".

    LangGraph would drop a misspelled field, and accept any value for the field of a TypedDict.
    """
    if not isinstance(edit, dict):
        return f"the edit must be an object with fields of the state, got {type(edit).__name__}"
    before = original if isinstance(original, dict) else {}
    for name, value in edit.items():
        if name in RESERVED_KEYS or (name in before and before[name] == value):
            continue
        if name not in fields:
            return f"the edit must have fields of the state ({', '.join(fields)}), got {name!r}"
        if _is_replaced(fields[name]):
            try:
                declared = OutputType.of_annotation(fields[name].ValueType)
                declared.validate(value, f"the field {name!r}", "stored")
            except OutputMismatch as error:
                return str(error)
    return ""


def read_entered_update(graph: Any, node: str, text: str) -> dict[str, Any]:
    """Return the update that a human has typed in place of a node's result, or raise ValueError."""
    update: dict[str, Any] = json.loads(text)
    if problem := find_edit_problem(list_fields(graph), update, None):
        raise ValueError(problem.replace("the edit", "the update", 1))
    if unknown := sorted(update.keys() & RESERVED_KEYS - {GOTO}):
        raise ValueError(f"the update must have fields of the state, got {unknown[0]!r}")
    for name, channel in list_fields(graph).items():
        if name in update and isinstance(channel, BinaryOperatorAggregate):
            _try_reducer(name, channel, update[name])
    targets = [*graph.builder.nodes, END]
    # Without its route, the graph would silently end at this node.
    if (GOTO in update or _may_route(graph, node)) and update.get(GOTO) not in targets:
        raise ValueError(f'"{GOTO}" must name the next node, one of {", ".join(targets)}')
    return update


def _try_reducer(name: str, channel: BinaryOperatorAggregate[Any], value: Any) -> None:
    """Raise ValueError if a reducer rejects a value for an empty field."""
    try:
        BinaryOperatorAggregate(channel.typ, channel.operator).update([deepcopy(value)])
    except (TypeError, ValueError) as error:
        reason = str(error).partition("\n")[0]
        raise ValueError(f"the field {name!r} rejects its value: {reason}") from None
    except LookupError:
        pass  # The reducer needs the field's real value.


def _may_route(graph: Any, node: str) -> bool:
    """Return True if a node has no edge, and may choose the next node with a `Command`."""
    builder = graph.builder
    sources = {start for start, _ in builder.edges} | builder.branches.keys()
    sources |= {start for starts, _ in builder.waiting_edges for start in starts}
    targets = {end for _, end in (*builder.edges, *builder.waiting_edges)}
    # A node that no edge leads to is reached by a branch or by a command.
    return node not in sources and bool(
        builder.nodes[node].ends or builder.nodes.keys() - targets - {node}
    )


def _is_replaced(channel: BaseChannel[Any, Any, Any] | None) -> bool:
    """Return True if an update becomes the field's value. A reducer may take any other type."""
    return isinstance(channel, LastValue)
