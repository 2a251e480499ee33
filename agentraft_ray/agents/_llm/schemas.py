"""The conversions between output types, JSON Schemas and the providers' structured output."""

from __future__ import annotations

import functools
import operator
from collections.abc import Mapping
from typing import Any, TypedDict

import msgspec
import pydantic

from agentraft_ray.errors import InvalidConfig

Schema = Mapping[str, Any]

# The keywords that every provider's structured output accepts.
_KEPT = frozenset(("type", "enum", "const", "description"))
# The keywords that may be omitted, because the prompt states them and the reply is validated.
_OMITTED = frozenset(
    "$schema $id $defs definitions $comment title default examples discriminator format pattern "
    "minimum maximum exclusiveMinimum exclusiveMaximum multipleOf minLength maxLength minItems "
    "maxItems uniqueItems".split()
)
_NESTED = frozenset(("properties", "required", "additionalProperties", "items", "anyOf", "oneOf"))
_SCALARS = {"string": str, "integer": int, "number": float, "boolean": bool, "null": type(None)}


class _Inexpressible(Exception):
    """Structured output would forbid some valid values of a schema."""


def schema_of(output: Any) -> Schema:
    """Return the JSON Schema of a type, or raise InvalidConfig."""
    try:
        return pydantic.TypeAdapter(output).json_schema()
    except pydantic.PydanticUserError:  # pydantic supports neither Structs nor attrs classes.
        try:
            return msgspec.json.schema(output)
        except (TypeError, NameError) as error:
            raise InvalidConfig(
                f"output must be a data type or a JSON Schema, got {output!r:.100}: {error}"
            ) from None


def strict_form(schema: Schema) -> Schema | None:
    """Return a schema for structured output, or None if that cannot express `schema`."""
    try:
        return _strict(schema, schema, ())
    except _Inexpressible:
        return None


def closed_object(properties: Mapping[str, Schema]) -> Schema:
    """Return the schema of an object with exactly these properties."""
    return {
        "type": "object",
        "properties": properties,
        "required": list(properties),
        "additionalProperties": False,
    }


def _strict(schema: object, root: Schema, within: tuple[str, ...]) -> Schema:
    if not isinstance(schema, Mapping):
        raise _Inexpressible
    if (reference := schema.get("$ref")) is not None:
        section, _, name = reference.removeprefix("#/").partition("/")
        if reference in within or schema.keys() - _OMITTED - {"$ref", "description"}:
            raise _Inexpressible
        return _strict(root.get(section, {}).get(name), root, (*within, reference))
    strict = {key: value for key, value in schema.items() if key in _KEPT}
    if options := schema.get("anyOf") or schema.get("oneOf"):
        strict["anyOf"] = [_strict(option, root, within) for option in options]
    if schema.keys() - _KEPT - _OMITTED - _NESTED or not strict.keys() - {"description"}:
        raise _Inexpressible
    if "array" in _types_of(schema):
        strict["items"] = _strict(schema.get("items"), root, within)
    if "object" not in _types_of(schema):
        return strict
    given = schema.get("properties", {})
    properties = {name: _strict(field, root, within) for name, field in given.items()}
    # Structured output requires every field, so an optional field needs a value for "absent".
    is_forced = any(
        "default" not in given[name] and not _is_omittable(properties[name])
        for name in given.keys() - schema.get("required", ())
    )
    if not given or is_forced or schema.get("additionalProperties", False) is not False:
        raise _Inexpressible
    return {**closed_object(properties), **strict}


def _types_of(schema: Schema) -> list[str]:
    types = schema.get("type", [])
    return [types] if isinstance(types, str) else types


def _is_omittable(field: Schema) -> bool:
    options = (field, *field.get("anyOf", ()))
    return any(name in ("null", "array") for option in options for name in _types_of(option))


def annotation_of(schema: Schema) -> Any:
    """Return a type for the values of a schema, which gives a batch one column per property."""
    if schema.get("type") != "object" or not schema.get("properties"):
        return _column_type(schema)
    fields = {name: _column_type(field) for name, field in schema["properties"].items()}
    return TypedDict("Output", fields, total=False)  # type: ignore[operator]


def _column_type(schema: object) -> Any:
    if not isinstance(schema, Mapping):
        return Any
    types = [
        list[_column_type(schema.get("items"))]  # type: ignore[misc]
        if name == "array" and "prefixItems" not in schema
        else _SCALARS.get(name, Any)
        for name in _types_of(schema)
    ]
    types = types or [
        *map(_column_type, schema.get("anyOf", ())),
        *map(type, schema.get("enum", ())),
    ]
    return Any if not types or Any in types else functools.reduce(operator.or_, types)
