"""Normalization of tool call arguments according to the tool's JSON Schema.

This gives an effect the same identity however the model spells its arguments. The validated
arguments cannot serve this purpose, because a default factory or a validator can return another
value in each call.
"""

import contextlib
import json
from collections.abc import Mapping
from typing import Any

from agentraft_ray._values.json_schema import Schema, resolve_reference

_MAX_DEPTH = 64
_TYPES = {
    dict: "object",
    list: "array",
    str: "string",
    bool: "boolean",
    int: "number",
    float: "number",
    type(None): "null",
}
_BOOLEANS = dict.fromkeys(("1", "on", "t", "true", "y", "yes"), True) | dict.fromkeys(
    ("0", "off", "f", "false", "n", "no"), False
)
_MAX_EXACT_FLOAT = 2**53


def by_name(arguments: Any) -> Mapping[str, Any]:
    """Return a tool call's arguments, which may be JSON text, by parameter name.

    A value that is not a mapping gets the name "input".
    """
    if isinstance(arguments, str) and arguments.lstrip().startswith("{"):
        try:
            arguments = json.loads(arguments)
        except ValueError, RecursionError:
            return {"input": arguments}
    if isinstance(arguments, Mapping):
        return arguments
    return (
        {}
        if arguments is None or (isinstance(arguments, str) and not arguments)
        else {"input": arguments}
    )


def normalize_arguments(arguments: Any, schema: Schema) -> Any:
    """Convert arguments to their declared types, and drop defaults and undeclared keys.

    Ambiguous values are left unchanged.
    """
    return _value(arguments, schema, schema, 0)


def _value(value: Any, declared: Any, root: Schema, depth: int) -> Any:
    if depth > _MAX_DEPTH:
        return value
    options = _options(declared, root)
    fitting = [option for option in options if _type_of(option) in (None, _TYPES.get(type(value)))]
    candidates = fitting or [option for option in options if option.get("type") != "null"]
    schema = candidates[0] if len(candidates) == 1 else {}
    if isinstance(value, dict):
        return _object(value, schema, root, depth + 1)
    if not isinstance(value, list):
        return _scalar(value, _type_of(schema))
    prefix = schema.get("prefixItems") or ()
    return [
        _value(item, prefix[at] if at < len(prefix) else schema.get("items"), root, depth + 1)
        for at, item in enumerate(value)
    ]


def _options(schema: Any, root: Schema, followed: tuple[str, ...] = ()) -> list[Schema]:
    """Return the alternatives of a schema, with references resolved."""
    if not isinstance(schema, Mapping) or schema.get("$ref") in followed:
        return [{}]
    if isinstance(reference := schema.get("$ref"), str):
        return _options(resolve_reference(reference, root), root, (*followed, reference))
    if "allOf" in schema:
        return (
            _options(schema["allOf"][0], root, followed)
            if len(schema["allOf"]) == 1 and "properties" not in schema
            else [{}]
        )
    if branches := schema.get("anyOf") or schema.get("oneOf"):
        return (
            [{}]
            if "properties" in schema
            else [option for branch in branches for option in _options(branch, root, followed)]
        )
    return (
        [{**schema, "type": kind} for kind in schema["type"]]
        if isinstance(schema.get("type"), list)
        else [schema]
    )


def _type_of(schema: Schema) -> Any:
    return "number" if schema.get("type") == "integer" else schema.get("type")


def _object(value: dict[str, Any], schema: Schema, root: Schema, depth: int) -> dict[str, Any]:
    properties = schema.get("properties") or {}
    others = schema.get("additionalProperties")
    required = schema["required"] if isinstance(schema.get("required"), list) else []
    defaults = {
        key: property_schema["default"]
        for key, property_schema in properties.items()
        if isinstance(property_schema, Mapping) and "default" in property_schema
    }
    for key in required:  # a strict schema requires every key, and omits a default of None
        if any(option.get("type") == "null" for option in _options(properties.get(key), root)):
            defaults.setdefault(key, None)
    # If declared keys are missing, the others may be aliases for them.
    is_complete = all(key in value or key in defaults for key in required)
    has_declared = not properties.keys().isdisjoint(value)
    is_closed = (
        (is_complete or has_declared)
        if others is False
        else (others is None and is_complete and has_declared)
    )
    ignores_others = is_closed and "patternProperties" not in schema
    result = {}
    for key, item in value.items():
        if key in properties or not ignores_others:
            declared = properties.get(key, others)
            result[key] = _value(item, declared, root, depth)
            if key in defaults and _is_same(
                result[key], _value(defaults[key], declared, root, depth)
            ):
                del result[key]
    return result


def _is_same(value: Any, default: Any) -> bool:
    return type(value) is type(default) and bool(value == default)


def _scalar(value: Any, kind: Any) -> Any:
    if kind == "number" and isinstance(value, str):
        value = _number(value)
    if type(value) is float and value.is_integer() and abs(value) <= _MAX_EXACT_FLOAT:
        value = int(value)
    return _BOOLEANS.get(str(value).lower(), value) if kind == "boolean" else value


def _number(text: str) -> Any:
    with contextlib.suppress(ValueError):
        if abs(whole := int(text)) < 2**63:
            return whole
    with contextlib.suppress(ValueError):
        if abs(number := float(text)) <= _MAX_EXACT_FLOAT:
            return number
    return text
