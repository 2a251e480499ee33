"""Validation of a checked node's update against the graph's state, before it is committed."""

import contextlib
import json
from collections.abc import Mapping, Sequence
from copy import deepcopy
from typing import Any

from langchain_core.messages import convert_to_messages
from langgraph.channels import BaseChannel, BinaryOperatorAggregate, LastValue
from langgraph.constants import END
from langgraph.types import Overwrite
from pydantic import BaseModel, ValidationError

from agentraft_ray._values.output_type import OutputType
from agentraft_ray.agents._langgraph.updates import CHANGES, GOTO, PARTS, RESERVED_KEYS
from agentraft_ray.agents._langgraph.values import merges_messages
from agentraft_ray.errors import OutputMismatch, OutputRejected

type _Channel = BaseChannel[Any, Any, Any]
type _Fields = Mapping[str, _Channel]


def check_fits_model(update: Mapping[str, Any], state: Any, fields: _Fields) -> None:
    """Raise OutputRejected if a Pydantic state rejects a value, as it would for the next node."""
    if not isinstance(state, BaseModel):
        return
    values = {name: it for name, it in update.items() if _is_replaced(fields.get(name))}
    if problems := _find_model_problems(type(state), dict(state), values):
        raise OutputRejected(f"The update does not fit the state. {problems}")


def _find_model_problems(
    model: type[BaseModel], others: Mapping[str, Any], values: Mapping[str, Any]
) -> str:
    try:
        model(**{**others, **values})
    except ValidationError as error:
        # Other errors may depend on a reducer or on a parallel node.
        own = [it for it in error.errors() if it["loc"] and it["loc"][0] in values]
        return "; ".join(f"{'.'.join(map(str, it['loc']))}: {it['msg']}" for it in own)
    return ""


def find_update_problem(graphs: Sequence[Any], update: Any, original: Any) -> str:
    """Return why an update that a human has written does not fit the state, or "".

    LangGraph would drop a misspelled field or route, and accept any value for the field of a
    TypedDict. A reducer would fail only after the commit.

    Args:
        graphs: The graphs whose fields and nodes the update may name. The node's own is the last.
        update: A reviewer's edit, or the update of a skipped node.
        original: The node's own update, or None.
    """
    if not isinstance(update, dict):
        return f"the update must be an object with fields of the state, got {type(update).__name__}"
    before = original if isinstance(original, dict) else {}
    if update.get(CHANGES) not in (before.get(CHANGES), []):
        return f'"{CHANGES}" must stay as the node has made them, or be [] to drop them'
    owners = {name: graph for graph in graphs for name in graph.builder.channels}
    for name, value in update.items():
        if name in before and before[name] == value:
            continue
        if name == PARTS:
            problem = _find_parts_problem(graphs, value, before.get(PARTS, []))
        elif name == GOTO:
            problem = _find_route_problem(graphs, value)
        elif name in owners:
            problem = _find_value_problem(owners[name], name, value, before)
        elif name in RESERVED_KEYS and before:
            problem = ""
        else:
            problem = (
                f"the update must have fields of the state ({', '.join(owners)}), got {name!r}"
            )
        if problem:
            return problem
    return ""


def read_entered_update(graph: Any, node: str, text: str) -> dict[str, Any]:
    """Return the update that a human has typed in place of a node's result, or raise ValueError."""
    update: dict[str, Any] = json.loads(text)
    if problem := find_update_problem([graph], update, None):
        raise ValueError(problem)
    # Without its route, the graph would silently end at this node.
    if _may_route(graph, node) and not update.get(GOTO):
        raise ValueError(_find_route_problem([graph], None))
    return update


def _find_parts_problem(graphs: Sequence[Any], parts: Any, originals: list[Any]) -> str:
    if not isinstance(parts, list):
        return f'"{PARTS}" must be a list of updates, got {type(parts).__name__}'
    pairs = zip(parts, [*originals, *[None] * len(parts)], strict=False)
    return next(filter(None, (find_update_problem(graphs, *pair) for pair in pairs)), "")


def _find_route_problem(graphs: Sequence[Any], route: Any) -> str:
    nodes = [*dict.fromkeys(name for graph in graphs for name in graph.builder.nodes), END]
    for target in route if isinstance(route, list) else [route]:
        is_sent = isinstance(target, dict) and "arg" in target
        if (target.get("node") if is_sent else target) not in nodes:
            return f'"{GOTO}" must name the next node, one of {", ".join(nodes)}'
    return ""


def _find_value_problem(graph: Any, name: str, value: Any, before: Mapping[str, Any]) -> str:
    channel = graph.builder.channels[name]
    if isinstance(value, Overwrite):
        value = value.value
    elif not _is_replaced(channel):
        return _find_reducer_problem(name, channel, value, before)
    problem = _find_type_problem(name, channel, value)
    model = graph.builder.state_schema
    if not problem and isinstance(model, type) and issubclass(model, BaseModel):
        with contextlib.suppress(LookupError):  # A validator needs the other fields.
            problem = _find_model_problems(model, {}, {name: value})
    return problem


def _find_type_problem(name: str, channel: _Channel, value: Any) -> str:
    try:
        OutputType.of_annotation(channel.ValueType).validate(value, f"the field {name!r}", "stored")
    except OutputMismatch as error:
        return str(error)
    return ""


def _find_reducer_problem(
    name: str, channel: _Channel, value: Any, before: Mapping[str, Any]
) -> str:
    """Return why a reducer rejects a value, or gives an empty field another type than declared."""

    def reduce(written: Any) -> Any:
        empty = BinaryOperatorAggregate(channel.typ, channel.operator)  # type: ignore[attr-defined,unused-ignore]
        empty.update([deepcopy(written)])
        return empty.get()

    try:
        if merges_messages(channel):  # The reducer would not find a message to remove.
            convert_to_messages(value if isinstance(value, list) else [value])
            return ""
        if not isinstance(channel, BinaryOperatorAggregate):
            return ""
        problem = _find_type_problem(name, channel, reduce(value))
    except LookupError:
        return ""  # The reducer needs the field's real value.
    except Exception as error:  # noqa: BLE001 - the reducer is user code
        reason = str(error).partition("\n")[0]
        return f"the field {name!r} rejects its value: {reason}"
    # The node's own value may not fit the annotation either.
    if problem and name in before and type(value) is type(before[name]):
        with contextlib.suppress(Exception):
            return "" if _find_type_problem(name, channel, reduce(before[name])) else problem
    return problem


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


def _is_replaced(channel: _Channel | None) -> bool:
    """Return True if an update becomes the field's value. A reducer may take any other type."""
    return isinstance(channel, LastValue)
