"""The types of a table's output columns, which may be nested.

A batch stores these types, so that a process without the pipeline exports the same columns. An
annotation gives no scale for decimals, so tables have a minimum. Blocks have a fixed scale, because
no block knows the values of the others.

In Arrow and Parquet, times with a zone are converted to UTC, and times without one get none. A
column with both is text, and so is every column of times in `map_dataset`. A `Decimal` has at least
nine places.
"""

import contextlib
import datetime as dt
import enum
import functools
import inspect
import json
import math
import pathlib
import typing
import uuid
from collections import abc
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from decimal import ROUND_HALF_EVEN, Context, Decimal
from typing import Any

from agentraft_ray._folders.value import Folder
from agentraft_ray._util.extras import importing_extra
from agentraft_ray._values.annotations import UNIONS, bare, field_types, is_typed_dict, return_type
from agentraft_ray._values.codec import decode_output, encode_output
from agentraft_ray._values.disputes import items_of
from agentraft_ray._values.instances import is_data_class, json_value
from agentraft_ray._values.shapes import Shape, kind_of
from agentraft_ray.errors import OutputNotEncodable

ITEM = ""
"""The name of a list's only part."""

Path = tuple[str, ...]

SCALARS: dict[type, str] = {
    bool: "bool",
    int: "int",
    float: "float",
    bytes: "bytes",
    dt.datetime: "timestamp",
    dt.date: "date",
    Decimal: "decimal",
    **dict.fromkeys((str, uuid.UUID, dt.time, dt.timedelta), "text"),
    **dict.fromkeys((pathlib.Path, pathlib.PosixPath, Folder), "text"),
}
_EXACT_TYPES = {name: kind for kind, name in SCALARS.items()} | {
    "text": str,
    "record": dict,
    "list": list,
}
_SCHEMA_TYPES = {
    "boolean": "bool",
    "integer": "int",
    "number": "float",
    "string": "text",
    "date string": "date",
}
_WRITTEN_AS_TEXT = ("text", "decimal", "date")  # A column that mixes them holds text.
_NUMBERS = (int, float, Decimal, type(None))
_MAX_DEPTH = 6
_MIN_SCALE = 9  # BigQuery's NUMERIC has as many places. Most tables then share one schema.
_BLOCK_DIGITS = 38
_BLOCK_SCALE = 18
_ROUNDED = f"A decimal was rounded to {_BLOCK_SCALE} places. rows() returns it exactly."
MISFIT = "The output does not fit its columns. rows() returns all of it."
_UNCOMPUTED = "Computed fields are empty. Export from the program that defines their classes."

json_text = json.JSONEncoder(ensure_ascii=False).encode


@dataclass(slots=True)
class ColumnType:
    """The type of a column, or of a part of its cells.

    Attributes:
        name: A value of `SCALARS`, "record", "list", "json" for any data, "any" for data whose text
            needs no quotes, "null" if no value is known, "excluded" for a field to leave out, or
            "fixed" for a decimal whose type does not depend on its values.
        parts: The fields of a record, or the `ITEM` of a list.
        is_computed: Whether the value is a property of its record, and is not stored.
        scale: The decimal places of the decimals that `fit` has seen.
        digits: Their digits before the point.
        has_zone: Whether the times that `fit` has seen have a zone. Both values if they differ.
    """

    name: str
    parts: dict[str, ColumnType] = field(default_factory=dict)
    is_computed: bool = False
    scale: int = 0
    digits: int = 1
    has_zone: frozenset[bool] = frozenset()

    @classmethod
    def parse(cls, text: str) -> ColumnType:
        """Return the type for a result of `str`."""
        name, _, rest = text.partition(":")
        if name == "computed":
            return replace(cls.parse(rest), is_computed=True)
        if name == "record":
            parts = json.loads(rest)
        elif rest:
            parts = {ITEM: rest}
        else:
            parts = {}
        return cls(name, {key: cls.parse(part) for key, part in parts.items()})

    def __str__(self) -> str:
        parts = {key: str(part) for key, part in self.parts.items()}
        rest = [json.dumps(parts)] if self.name == "record" else parts.values()
        text = ":".join([self.name, *rest])
        return f"computed:{text}" if self.is_computed else text

    @property
    def shown(self) -> dict[str, ColumnType]:
        """The parts that a table has."""
        return {key: part for key, part in self.parts.items() if part.name != "excluded"}

    @property
    def is_untyped(self) -> bool:
        """True if this type or a nested type is "json"."""
        return self.name == "json" or any(part.is_untyped for part in self.parts.values())

    def merge(self, new: ColumnType) -> ColumnType:
        """Return a type that fits the values of both types."""
        names = {self.name, new.name}
        if self.name == "null" or "excluded" in names:
            return new
        if new.name == "null":
            return self
        if len(names) == 1:
            parts = {key: self.parts.get(key, part).merge(part) for key, part in new.parts.items()}
            return replace(new, parts=self.parts | parts)
        if "decimal" in names and names <= {"decimal", "int", "float"}:
            return ColumnType("decimal")
        if names == {"int", "float"}:
            return ColumnType("float")
        return ColumnType("text" if names <= {*_WRITTEN_AS_TEXT} else "json")

    def for_blocks(self) -> ColumnType:
        """Return this type with decimals and times that have the same Arrow type in every table."""
        parts = {key: part.for_blocks() for key, part in self.parts.items()}
        name = "fixed" if self.name == "decimal" else self.name
        return replace(self, name=name, parts=parts, has_zone=frozenset({False, True}))

    def holds(self, column: Sequence[Any]) -> bool:
        """Return True if all values already are cells of this type, so that none needs `fit`."""
        values = [value for value in column if value is not None]
        exact = _EXACT_TYPES.get(self.name)
        if exact is None or self.is_computed or not {*map(type, values)} <= {exact}:
            return False
        match self.name:
            case "record":
                return {*map(tuple, values)} <= {tuple(self.parts)} and all(
                    part.holds([value[key] for value in values]) for key, part in self.parts.items()
                )
            case "list":
                return self.parts[ITEM].holds([item for value in values for item in value])
            case "int" | "decimal" | "timestamp" if values:  # Their size or zone matters too.
                sized = (min(values), max(values)) if self.name == "int" else values
                return all(self.fit(value, None, set()) is not None for value in sized)
        return True

    def fit(self, value: Any, source: Any, problems: set[str]) -> Any:
        """Return plain data as a cell. A part of another type becomes None.

        Args:
            value: The plain data.
            source: The same value with its classes, if they are known.
            problems: Receives a note for any value that is missing from the cell.

        Raises:
            OutputNotEncodable: A number is too large for a "fixed" decimal.
        """
        if value is None or self.name in ("json", "any"):
            return value
        if self.name == "record" and isinstance(value, Folder):
            cells = {"diff": value.diff(), "description": value.description or None}
            return self._fit_record(cells, None, problems)
        if self.name == "record" and isinstance(value, dict | tuple):
            fields = (
                value if isinstance(value, dict) else dict(zip(self.parts, value, strict=False))
            )
            return self._fit_record(fields, source, problems)
        if self.name == "list" and kind_of(value) == "list":
            items = items_of(value)
            sources = source if isinstance(source, list | tuple) else items
            pairs = zip(items, sources, strict=True)
            return [self.parts[ITEM].fit(*pair, problems) for pair in pairs]
        with contextlib.suppress(ValueError, OverflowError):
            return self._fit_scalar(value, problems)
        problems.add(MISFIT)
        return None

    def _fit_record(self, fields: Mapping[Any, Any], source: Any, problems: set[str]) -> Any:
        cells = {}
        for key, part in self.shown.items():
            own = source.get(key) if isinstance(source, dict) else getattr(source, key, None)
            if part.is_computed and isinstance(source, dict) and key not in fields:
                problems.add(_UNCOMPUTED)
            value = plain(own) if part.is_computed else fields.get(key)
            cells[key] = part.fit(value, own, problems)
        others = {key: value for key, value in fields.items() if key not in self.parts}
        if any(value is not None for value in others.values()):
            problems.add(MISFIT)
        return cells | others  # Only JSON can show the others.

    def _fit_scalar(self, value: Any, problems: set[str]) -> Any:
        match self.name, SCALARS.get(type(value)):
            case "text", own if own in _WRITTEN_AS_TEXT:
                return json_value(value)
            case "float", "int" if float(value) == value:
                return float(value)
            case "date", "text":
                return dt.date.fromisoformat(str(value))
            case "decimal", "decimal" | "int" | "float":
                number = Decimal(str(value))
                self.scale = max(self.scale, -int(number.as_tuple().exponent))  # NaN raises.
                self.digits = max(self.digits, number.adjusted() + 1)
                return number
            case "timestamp", "timestamp":
                self.has_zone |= {value.utcoffset() is not None}
                return value
            case "fixed", "decimal" | "int" | "float" if Decimal(value).is_finite():
                return _round_decimal(Decimal(str(value)), problems)
            case name, own if name == own and (name != "int" or -(2**63) <= value < 2**63):
                return value
        raise ValueError(value)

    def infer_from(self, cell: Any) -> ColumnType:
        """Return this type with the types of a cell's values in the place of "json"."""
        if self.name == "json":
            return _type_of_value(cell)
        if self.name == "list":
            item = self.parts[ITEM]
            return _build_list_type([item.infer_from(value) for value in cell or [None]])
        parts = {key: part.infer_from(cell and cell[key]) for key, part in self.shown.items()}
        return ColumnType(self.name, parts)

    def columns(self, path: Path = ()) -> Iterator[tuple[Path, ColumnType]]:
        """Yield the paths and types of the parts that remain if records are flattened."""
        if self.name != "record":
            yield path, self
            return
        for key, part in self.shown.items():
            yield from part.columns((*path, key))

    def lists(self, outer: tuple[Path, ...] = ()) -> Iterator[tuple[Path, ...]]:
        """Yield the path of each list, after the paths of the lists that contain it."""
        for path, column in self.columns(outer[-1] if outer else ()):
            if column.name == "list":
                yield (*outer, path)
                yield from column.parts[ITEM].lists((*outer, path))

    def explode(self, path: Path) -> ColumnType:
        """Return this type with an item in the place of a list."""
        if not path:
            return self.parts[ITEM]
        return replace(self, parts=self.parts | {path[0]: self.parts[path[0]].explode(path[1:])})

    @property
    def _arrow_scale(self) -> int:
        return max(self.scale, _MIN_SCALE)

    def arrow_type(self) -> Any:
        """Return the `pyarrow.DataType`. Decimals of over 76 digits, and mixed times, are text."""
        pa = arrow()
        match self.name:
            case "list":
                return pa.list_(self.parts[ITEM].arrow_type())
            case "record":
                return pa.struct([(key, part.arrow_type()) for key, part in self.shown.items()])
            case "fixed":
                return pa.decimal128(_BLOCK_DIGITS, _BLOCK_SCALE)
            case "decimal" if self.digits + self._arrow_scale <= 38:
                return pa.decimal128(38, self._arrow_scale)
            case "decimal" if self.digits + self._arrow_scale <= 76:
                return pa.decimal256(76, self._arrow_scale)
            case "timestamp" if not self.needs_conversion:
                return pa.timestamp("us", None if False in self.has_zone else "UTC")
        aliases = {"int": "int64", "float": "double", "bytes": "binary", "date": "date32"}
        return pa.type_for_alias((aliases | {"bool": "bool"}).get(self.name, "string"))

    @property
    def needs_conversion(self) -> bool:
        """True if a cell may differ from its value in Arrow. See `storable`."""
        is_text = self.name in ("json", "any") or self.digits + self._arrow_scale > 76
        is_text |= self.name == "timestamp" and len(self.has_zone) > 1
        return is_text or any(part.needs_conversion for part in self.parts.values())

    def storable(self, cell: Any) -> Any:
        """Return a cell as a value of `arrow_type`."""
        match self.name:
            case _ if cell is None:
                return None
            case "list":
                return list(map(self.parts[ITEM].storable, cell))
            case "record":
                return {key: part.storable(cell[key]) for key, part in self.shown.items()}
            case "json":
                return json_text(json_value(cell))
        return cell_text(cell) if self.needs_conversion else cell


def _round_decimal(number: Decimal, problems: set[str]) -> Decimal:
    context = Context(prec=_BLOCK_DIGITS, rounding=ROUND_HALF_EVEN, traps=[])
    rounded = number.quantize(Decimal(f"1E-{_BLOCK_SCALE}"), context=context)
    if rounded.is_nan():
        raise OutputNotEncodable(
            f"A decimal in a block must have at most {_BLOCK_DIGITS - _BLOCK_SCALE} digits before "
            f"the point, got {number}. The results are stored. Correct the row, or read them with "
            "export() or to_ray(), which use wider decimals."
        )
    if rounded != number:
        problems.add(_ROUNDED)
    return rounded


def plain(value: Any) -> Any:
    """Return a value without its classes."""
    if isinstance(value, Folder):  # Its encoding would read all captured files.
        return value
    return decode_output(encode_output(value))


def cell_text(value: Any) -> str | None:
    """Return the cell of a text column: text and None unchanged, and other values as JSON."""
    data = json_value(value)
    return data if data is None or isinstance(data, str) else json_text(data)


def cell_at(record: Any, path: Path) -> Any:
    """Return a part of a nested record, or None if a record on the path is None."""
    for key in path:
        record = record and record[key]
    return record


def explode_record(record: Any, path: Path) -> list[Any]:
    """Return a copy of a record for each item of one of its lists, or one copy without an item."""
    if not path or record is None:
        return record or [None]
    return [record | {path[0]: part} for part in explode_record(record[path[0]], path[1:])]


def strip_optional(annotation: Any) -> Any:
    """Return `X` for `X | None`."""
    annotation = bare(annotation)
    options = [argument for argument in typing.get_args(annotation) if argument is not type(None)]
    is_optional = typing.get_origin(annotation) in UNIONS and len(options) == 1
    return bare(options[0]) if is_optional else annotation


def type_of_annotation(annotation: Any, outer: tuple[type, ...] = ()) -> ColumnType:
    """Return the column type for a Python type within the classes `outer`."""
    kind = strip_optional(annotation)
    origin = typing.get_origin(kind)
    arguments = typing.get_args(kind)
    if origin in UNIONS and all(bare(member) in _NUMBERS for member in arguments):
        return ColumnType("decimal" if Decimal in map(bare, arguments) else "float")
    if origin is typing.Literal or (isinstance(kind, type) and issubclass(kind, enum.Enum)):
        values = [
            argument.value if isinstance(argument, enum.Enum) else argument
            for argument in (arguments or kind)
        ]
        names = {SCALARS.get(type(value), "json") for value in values if value is not None}
        return ColumnType(names.pop() if len(names) == 1 else "json")
    if (origin in (list, set, frozenset, abc.Sequence) and arguments) or (
        origin is tuple and arguments[1:] == (...,)
    ):
        return _declared_list(type_of_annotation(arguments[0], outer))
    if kind is Folder:
        return _folder_type()
    if not isinstance(kind, type) or kind in outer or len(outer) > _MAX_DEPTH:
        return ColumnType("json")
    # A nested named tuple is stored without its names, which a later version may reorder.
    if not (is_data_class(kind) or is_typed_dict(kind)) or (outer and issubclass(kind, tuple)):
        return ColumnType(SCALARS.get(kind, "json"))
    return _type_of_class(kind, (*outer, kind))


def _type_of_class(kind: type, outer: tuple[type, ...]) -> ColumnType:
    parts = {
        key: type_of_annotation(annotation, outer)
        for key, annotation in field_types(kind, {})[0].items()
    }
    if getattr(kind, "__pydantic_root_model__", False):
        return parts["root"]
    if outer[1:] and getattr(kind, "model_config", {}).get("extra") == "allow":
        return ColumnType("json")
    for key, info in getattr(kind, "model_fields", {}).items():
        if info.exclude:
            parts[key] = ColumnType("excluded")
    for key, info in getattr(kind, "model_computed_fields", {}).items():
        getter = info.wrapped_property
        returned, _ = return_type(inspect.unwrap(getattr(getter, "fget", None) or getter.func))
        if returned is Any:
            returned = info.return_type
        parts[key] = replace(type_of_annotation(returned, outer), is_computed=True)
    return _record(parts)


def type_of_shape(shape: Shape) -> ColumnType:
    """Return the column type for the shape of a JSON Schema."""
    if shape.kind == "list":
        return _declared_list(type_of_shape(shape.part()))
    if shape.kind == "record":
        return _record({key: type_of_shape(part) for key, part in shape.parts.items()})
    return ColumnType(_SCHEMA_TYPES.get(shape.type, "json"))


def _type_of_value(value: Any) -> ColumnType:
    if value is None:
        return ColumnType("null")
    if isinstance(value, Folder):
        return _folder_type()
    if kind_of(value) == "list":
        return _build_list_type([*map(_type_of_value, value)])
    if isinstance(value, dict) and all(isinstance(key, str) for key in value):
        return _record({key: _type_of_value(item) for key, item in value.items()})
    is_huge = type(value) is int and abs(value) > 2**53  # A float column could not hold it.
    if is_huge or (isinstance(value, float | Decimal) and not math.isfinite(value)):
        return ColumnType("json")
    return ColumnType(SCALARS.get(type(value), "json"))


def _folder_type() -> ColumnType:
    return _record({"diff": ColumnType("text"), "description": ColumnType("text")})


def _record(parts: dict[str, ColumnType]) -> ColumnType:
    record = ColumnType("record", parts)
    return record if record.shown else ColumnType("json")  # Parquet has no empty structs.


def _declared_list(item: ColumnType) -> ColumnType:
    return item if item.name == "json" else _build_list_type([item])


def _build_list_type(items: Sequence[ColumnType]) -> ColumnType:
    return ColumnType("list", {ITEM: functools.reduce(ColumnType.merge, items, ColumnType("null"))})


def arrow() -> Any:
    """Return the module `pyarrow`, or raise MissingExtra."""
    with importing_extra("An Arrow, pandas or Parquet table of results", "batch"):
        import pyarrow  # noqa: ICN001, PLC0415
    return pyarrow
