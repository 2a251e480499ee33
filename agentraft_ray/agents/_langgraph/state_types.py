"""Validation of a checked node's update against the graph's state, before it is committed."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from langgraph.channels import BaseChannel, LastValue
from pydantic import BaseModel, ValidationError

from agentraft_ray._values.output_type import OutputType
from agentraft_ray.agents._langgraph.updates import RESERVED_KEYS
from agentraft_ray.errors import OutputMismatch, OutputRejected

__all__ = ["check_fits_model", "find_edit_problem", "list_fields"]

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


def _is_replaced(channel: BaseChannel[Any, Any, Any] | None) -> bool:
    """Return True if an update becomes the field's value. A reducer may take any other type."""
    return isinstance(channel, LastValue)
