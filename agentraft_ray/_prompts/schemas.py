"""The conversions between output types, JSON Schemas and the providers' structured output."""

import functools
import operator
from collections.abc import Iterator, Mapping
from enum import Enum
from typing import Any, TypedDict

import msgspec
import msgspec.inspect
import pydantic
from pydantic.json_schema import GenerateJsonSchema

from agentraft_ray._values.annotations import complete_classes
from agentraft_ray._values.enum_names import describe_members
from agentraft_ray._values.json_schema import Schema, resolve_reference
from agentraft_ray.errors import InvalidConfig

WRAPPER = "value"  # Structured output needs an object at the top.
# The keywords that every provider's structured output accepts. Constraints such as `minimum` are
# omitted, because the prompt states them and the reply is validated.
_KEPT = ("type", "enum", "const", "description")
# The grammars of "duration" and "email" would forbid valid values, such as PT7.5H.
_FORMATS = ("date-time", "date", "time", "hostname", "ipv4", "ipv6", "uuid")
# The keywords that can allow properties besides those in `properties`.
_EXTENDING = frozenset(
    "$ref allOf anyOf oneOf if patternProperties dependencies dependentSchemas "
    "unevaluatedProperties".split()
)
_MAX_REFERENCES = 500  # Inlining references can multiply the size of a schema.
_SCALARS = {"string": str, "integer": int, "number": float, "boolean": bool, "null": type(None)}


class _SchemaForModels(GenerateJsonSchema):
    """A generator that names the members of enums, and lets no server force a UTC offset."""

    def generate_inner(self, schema: Any) -> dict[str, Any]:
        # In `enum_schema`, the class's docstring would later replace the description.
        generated = super().generate_inner(schema)
        if schema["type"] == "enum":
            own = self.resolve_ref_schema(generated)
            names = describe_members(schema["members"])
            if names not in own.get("description", ""):
                own.update(_with_description(own, names))
        return generated

    def literal_schema(self, schema: Any) -> dict[str, Any]:
        names = describe_members(schema["expected"])
        return _with_description(super().literal_schema(schema), names)

    def datetime_schema(self, schema: Any) -> dict[str, Any]:
        formats = {"aware": "date-time", "naive": "local-date-time"}
        return {
            "type": "string",
            "format": formats.get(schema.get("tz_constraint"), "iso-date-time"),
        }

    def time_schema(self, schema: Any) -> dict[str, Any]:
        return {"type": "string", "format": "partial-time"}


def build_schema(output: Any) -> Schema:
    """Return the JSON Schema of a type, or raise InvalidConfig."""
    if output is None:
        raise InvalidConfig("output must be a data type or a JSON Schema, got None. Text is str.")
    complete_classes(output)
    try:
        return pydantic.TypeAdapter(output).json_schema(schema_generator=_SchemaForModels)
    except pydantic.PydanticUserError:  # pydantic supports neither Structs nor attrs classes.
        try:
            return _build_msgspec_schema(output)
        except (TypeError, NameError) as error:
            raise InvalidConfig(
                f"output must be a data type or a JSON Schema, got {output!r:.100}: {error}"
            ) from None


def _build_msgspec_schema(output: Any) -> Schema:
    schema = msgspec.json.schema(output)
    definitions = schema.get("$defs", {})
    for kind in set(_enums_in(msgspec.inspect.type_info(output), set())):
        (own,) = msgspec.json.schema(kind)["$defs"].values()
        for name, definition in definitions.items():
            if definition == own:
                definitions[name] = _with_description(own, describe_members(kind))
    return schema


def _enums_in(info: object, seen: set[int]) -> Iterator[type[Enum]]:
    """Yield the enums within msgspec's description of a type, which may be recursive."""
    if isinstance(info, msgspec.inspect.EnumType):
        yield info.cls
    elif isinstance(info, tuple):
        for item in info:
            yield from _enums_in(item, seen)
    elif isinstance(info, msgspec.inspect.Type | msgspec.inspect.Field) and id(info) not in seen:
        seen.add(id(info))
        yield from _enums_in(msgspec.structs.astuple(info), seen)


def _with_description(schema: Mapping[str, Any], text: str) -> dict[str, Any]:
    """Return a schema with further text in its description."""
    description = "\n".join(filter(None, [schema.get("description"), text]))
    return {**schema, "description": description} if description else dict(schema)


class RequestSchema:
    """The simplification of a schema for structured output.

    A part that servers may not understand accepts any value, so that no server forbids a valid one.

    Attributes:
        schema: The schema of an object.
        is_wrapped: Whether that object holds the value under the key `WRAPPER`.
        is_strict: Whether every part has a type, and every object exactly its listed properties.
    """

    def __init__(self, root: Schema, *, has_formats: bool) -> None:
        self._root = root
        self._has_formats = has_formats
        self._references = 0
        self.is_strict = True
        schema = self._convert(root, ())
        self.is_wrapped = schema.get("type") != "object"
        self.schema = _strict_object_schema({WRAPPER: schema}) if self.is_wrapped else schema

    def _convert(self, schema: object, within: tuple[str, ...]) -> Schema:
        if not isinstance(schema, Mapping):
            schema = {}
        found = {key: schema[key] for key in _KEPT if key in schema}
        if "properties" in schema:
            found.setdefault("type", "object")
        types = _types_of(found)
        if self._has_formats and "string" in types and schema.get("format") in _FORMATS:
            found["format"] = schema["format"]
        if "array" in types:
            items = {} if "prefixItems" in schema else schema.get("items")
            found["items"] = self._convert(items, within)
        if "properties" not in schema and (inner := self._inner(schema, within)) is not None:
            return {**found, **inner}
        if "object" in types:
            return {**self._object(schema, within), **found}
        self.is_strict &= bool(found.keys() - {"description"})
        return found or {"description": "Any value"}  # For llama.cpp, {} allows only objects.

    def _inner(self, schema: Schema, within: tuple[str, ...]) -> Schema | None:
        """Return the conversion of a reference or a union, or None for any other schema."""
        if isinstance(reference := schema.get("$ref"), str):
            self._references += 1
            is_inlined = reference not in ("#", *within) and self._references <= _MAX_REFERENCES
            target = resolve_reference(reference, self._root) if is_inlined else None
            return self._convert(target, (*within, reference))
        if "type" in schema:
            return None
        if options := schema.get("anyOf") or schema.get("oneOf"):
            return {"anyOf": [self._convert(option, within) for option in options]}
        parts = schema.get("allOf", ())
        return self._convert(parts[0], within) if len(parts) == 1 else None

    def _object(self, schema: Schema, within: tuple[str, ...]) -> Schema:
        given = schema.get("properties", {})
        required = schema.get("required")
        required = required if isinstance(required, list) else []
        properties = {name: self._convert(field, within) for name, field in given.items()}
        others = schema.get("additionalProperties", not given)
        if schema.keys() & _EXTENDING or not given.keys() >= set(required):
            others = True
        # A strict schema requires every field, so an optional field needs a value for "absent".
        is_forced = any(
            not _is_omittable(given[name], properties[name]) for name in given.keys() - required
        )
        if others is False and not is_forced:
            return _strict_object_schema(properties)
        self.is_strict = False
        return {
            "properties": properties,
            "required": required,
            "additionalProperties": others
            if isinstance(others, bool)
            else self._convert(others, within),
        }


def _strict_object_schema(properties: Mapping[str, Schema]) -> Schema:
    return {
        "type": "object",
        "properties": properties,
        "required": list(properties),
        "additionalProperties": False,
    }


def _types_of(schema: Schema) -> list[str]:
    types = schema.get("type", [])
    return [types] if isinstance(types, str) else types


def _is_omittable(given: object, converted: Schema) -> bool:
    """Return whether a field has a valid value for "absent": its default, [] or null."""
    return isinstance(given, Mapping) and (
        given.get("default") is not None
        or (given.get("type") == "array" and not given.get("minItems"))
        or any(
            "null" in _types_of(option) and None in option.get("enum", [None])
            for option in (converted, *converted.get("anyOf", ()))
        )
    )


def misnamed_keys(data: object, schema: Schema | bool) -> list[str]:
    """Return the unknown keys of each object that also omits a field of a `RequestSchema`.

    Validation would ignore such a key, and give the intended field its default.
    """
    if isinstance(schema, bool) or not isinstance(data, dict | list):
        return []
    if "anyOf" in schema:
        kind = "array" if isinstance(data, list) else "object"
        options = [option for option in schema["anyOf"] if kind in (_types_of(option) or [kind])]
        return min((misnamed_keys(data, option) for option in options), key=len, default=[])
    if isinstance(data, list):
        return [key for item in data for key in misnamed_keys(item, schema.get("items", True))]
    fields = schema.get("properties", {})
    others = schema.get("additionalProperties", True)
    unknown = data.keys() - fields if others is False and fields.keys() - data else ()
    return sorted(unknown) or [
        key for name, item in data.items() for key in misnamed_keys(item, fields.get(name, others))
    ]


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
