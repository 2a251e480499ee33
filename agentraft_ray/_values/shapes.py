"""The types of an output's fields as data, for reviewers who do not have the pipeline's code."""

import datetime as dt
import enum
import re
import typing
from collections import abc
from collections.abc import Iterable, Iterator, Mapping
from decimal import Decimal
from typing import Any, Literal

import msgspec
from msgspec.structs import replace

from agentraft_ray._files.file import FILE_TYPES
from agentraft_ray._folders.value import Folder
from agentraft_ray._values.annotations import UNIONS, bare, is_typed_dict, required_keys
from agentraft_ray._values.classes import find_similar_classes

FieldKind = Literal["text", "number", "boolean", "date", "record", "list", "fixed"]

_TYPES: dict[Any, str] = {
    str: "string",
    bool: "boolean",
    int: "integer",
    float: "number",
    Decimal: "decimal",
    dt.date: "date",
    dt.datetime: "datetime",
    dt.time: "time",
    dict: "object",
    **dict.fromkeys((list, tuple, set, frozenset, abc.Sequence), "array"),
    **dict.fromkeys((*FILE_TYPES, Folder), "file"),
}
_KINDS: dict[str, FieldKind] = {
    "boolean": "boolean",
    "object": "record",
    "array": "list",
    "file": "fixed",
    **dict.fromkeys(("date", "date string"), "date"),
    **dict.fromkeys(("integer", "number", "decimal", "any number"), "number"),
}
_ISO_DATE = re.compile(r"\d{4}-\d\d-\d\d")
_MAX_DEPTH = 4  # The number of nested classes. It also ends recursive types.
_MAX_OPTIONS = 300
_MAX_STORED_BYTES = 16_000  # Every run stores the shapes of its steps.


class Shape(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The type of a value, as far as it is known.

    Attributes:
        type: A type of JSON Schema, "decimal", "date", "datetime", "time", "date string", "file",
            "any number" for a whole number that may become a fraction, or "" if unknown.
        empty: Whether a field without a value is "null" or "omitted". "" if it needs a value.
        options: The only valid values, if the type lists them.
        parts: The fields of a record by name, or the items of a list under "".
    """

    type: str = ""
    empty: Literal["", "null", "omitted"] = ""
    options: list[str | int] = []
    parts: dict[Any, Shape] = {}

    @property
    def kind(self) -> FieldKind:
        """The kind of input for the value."""
        return _KINDS.get(self.type, "text")

    @property
    def classes(self) -> list[Any]:
        """The values of a literal, an enum or a boolean, or an empty list for any other type."""
        values: list[Any] = [False, True] if self.type == "boolean" else [*self.options]
        return [*values, None] if values and self.empty else values

    @property
    def similar_classes(self) -> frozenset[str]:
        """The options within the shape that differ from another only in case or spacing."""
        return find_similar_classes(self._list_options())

    def _list_options(self) -> Iterator[str | int]:
        yield from self.options
        for part in self.parts.values():
            yield from part._list_options()

    def class_fields(self) -> dict[str, list[Any]]:
        """Return the `classes` of each field by its path, such as ``a.b``. "" is the value."""
        if self.classes:
            return {"": self.classes}
        fields = self.parts.items() if self.kind == "record" else ()
        return {
            f"{name}.{path}" if path else str(name): classes
            for name, part in fields
            for path, classes in part.class_fields().items()
        }

    def part(self, name: Any = "") -> Shape:
        """Return the shape of a record's field, or of a list's items."""
        return self.parts.get(name, UNKNOWN)

    def of(self, value: Any) -> Shape:
        """Return the shape with the type of a value, unless the value is null."""
        if value is None:
            return self
        if type(value) is int and self.type != "integer" and not self.options:
            return replace(self, type="any number")
        is_date = isinstance(value, str) and _ISO_DATE.fullmatch(value)
        return replace(self, type="date string" if is_date else _TYPES.get(type(value), ""))

    def of_all(self, values: Iterable[Any]) -> Shape:
        """Return the shape with the types of several values, including the types of their parts."""
        known = [value for value in values if value is not None]
        columns: dict[Any, list[Any]] = {}
        for value in known:
            if kind_of(value) == "list":
                columns.setdefault("", []).extend(value)
            if isinstance(value, dict):
                for name, cell in value.items():
                    columns.setdefault(name, []).append(cell)
        parts = {name: self.part(name).of_all(cells) for name, cells in columns.items()}
        return replace(self.of(known[0]), parts=self.parts | parts) if known else self

    def omitted_fields(self, record: Mapping[Any, Any]) -> dict[Any, None]:
        """Return the optional fields that a record lacks."""
        names = (name for name, part in self.parts.items() if part.empty == "omitted")
        return dict.fromkeys(name for name in names if name not in record)

    def blank(self) -> Any:
        """Return a value whose fields are empty."""
        if self.kind != "record":
            return {"array": [], "string": ""}.get(self.type)
        return {
            name: None if part.empty else part.blank()
            for name, part in self.parts.items()
            if part.empty != "omitted"
        }

    def encode(self) -> bytes:
        """Return the stored form, or b"" if the shape is unknown or too large."""
        data = b"" if self == UNKNOWN else msgspec.msgpack.encode(self)
        return data if len(data) <= _MAX_STORED_BYTES else b""

    @classmethod
    def decode(cls, data: bytes) -> Shape:
        return msgspec.msgpack.decode(data, type=cls) if data else UNKNOWN


UNKNOWN = Shape()


def kind_of(value: Any) -> FieldKind:
    """Return the kind of input for plain data."""
    return _KINDS.get(_TYPES.get(type(value), ""), "text")


def shape_of_type(annotation: Any, classes: Mapping[type, dict[str, Any]], depth: int = 0) -> Shape:
    """Return the shape of a type. `classes` has the field types of the classes within it."""
    annotation = bare(annotation)
    origin = typing.get_origin(annotation) or annotation
    args = typing.get_args(annotation)
    if origin in UNIONS:
        others = [shape_of_type(one, classes, depth) for one in args if one is not type(None)]
        return _union(others, is_nullable=len(others) < len(args))
    if origin is Literal:
        return _one_of(args)
    if not isinstance(origin, type) or issubclass(origin, enum.Flag):
        return UNKNOWN
    if issubclass(origin, enum.Enum):
        return _one_of([member.value for member in origin])
    name = _TYPES.get(origin, "")
    if not name and origin in classes and depth < _MAX_DEPTH:
        fields = classes[origin]
        parts = {key: shape_of_type(one, classes, depth + 1) for key, one in fields.items()}
        return _record(parts, required_keys(origin, fields) if is_typed_dict(origin) else fields)
    if name == "array" and args and args[1:] in ((), (...,)):
        return Shape(name, parts={"": shape_of_type(args[0], classes, depth)})
    return Shape(name)


def shape_of_schema(schema: Mapping[str, Any]) -> Shape:
    """Return the shape of a JSON Schema without references."""
    name = schema.get("type", "")
    if "enum" in schema:
        return _one_of(schema["enum"])
    if "anyOf" in schema or isinstance(name, list):
        members = schema.get("anyOf") or [{**schema, "type": one} for one in name]
        others = [shape_of_schema(one) for one in members if one.get("type") != "null"]
        return _union(others, is_nullable=len(others) < len(members))
    if name == "object":
        parts = {key: shape_of_schema(one) for key, one in schema.get("properties", {}).items()}
        return _record(parts, schema.get("required", ()))
    if name == "array":
        return Shape(name, parts={"": shape_of_schema(schema.get("items", {}))})
    return Shape("date string" if schema.get("format") == "date" else name)


def _union(members: list[Shape], *, is_nullable: bool) -> Shape:
    shape = members[0] if len(members) == 1 else UNKNOWN
    return replace(shape, empty="null") if is_nullable else shape


def _one_of(values: abc.Sequence[Any]) -> Shape:
    options = [value for value in values if value is not None]
    is_listed = len(options) <= _MAX_OPTIONS and all(type(one) in (str, int) for one in options)
    shape = Shape(options=options if is_listed else []).of_all(options)
    return _union([shape], is_nullable=len(options) < len(values))


def _record(parts: dict[str, Shape], required: abc.Container[str]) -> Shape:
    optional = {key: replace(parts[key], empty="omitted") for key in parts if key not in required}
    return Shape("object", parts=parts | optional)
