"""The schema of a batch's results.

The typed output columns are stored with the batch as a map from field names to type names, so that
a process without the pipeline exports the same schema.
"""

from __future__ import annotations

import datetime as dt
import decimal
import enum
import json
import logging
import typing
import uuid
from collections import abc
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from agentraft_ray._util.extras import importing_extra
from agentraft_ray._values.annotations import UNIONS, bare, classes_within, is_typed_dict
from agentraft_ray._values.codec import MAX_NESTING, decode_output, encode_output
from agentraft_ray._values.file import File
from agentraft_ray._values.instances import is_data_class, json_value
from agentraft_ray.batch._results import BatchRow
from agentraft_ray.errors import InvalidConfig

__all__ = [
    "Record",
    "ResultColumns",
    "arrow",
    "arrow_type",
    "cell_text",
    "concatenated",
    "data_frame",
    "merged",
    "scalar_kind",
    "with_locations",
]

_log = logging.getLogger("agentraft_ray")

Record = dict[str, Any]

_OUTPUT = ""  # The field name that stands for the whole output.
_TYPES: dict[type, str] = {
    bool: "bool",
    int: "int",
    float: "float",
    str: "text",
    bytes: "bytes",
    dt.datetime: "timestamp",
    dt.date: "date",
    # An annotation has no precision and scale, and a float would lose digits.
    decimal.Decimal: "text",
    uuid.UUID: "text",
}
_BOOKKEEPING = {
    "id": "text",
    "position": "int",
    "cause": "text",
    "attempts": "int",
    "tokens": "int",
    "usd": "float",
    "usd_at_least": "float",
    "seconds": "float",
    "effects": "list:effect",
    "run_id": "text",
    "input_changed": "bool",
    "outdated": "bool",
    "accepted": "text",
    "edited_by": "text",
    "pipeline_version": "text",
}
_OUTDATED = "The output is outdated, because the row's input has changed or it was run again."
_STALE = "The output is from another version of the pipeline. Retry the stale rows."
_MISFIT = "The output does not fit its columns. rows() returns all of it."


def columns_of(annotation: Any) -> dict[str, str]:
    """Return the output columns for the return annotation of a step."""
    kind = _required(annotation)
    columns = {_OUTPUT: _type_name(kind)}
    if isinstance(kind, type) and (is_data_class(kind) or is_typed_dict(kind)):
        columns |= {
            name: _type_name(field_type)
            for name, field_type in classes_within(kind, {})[0][kind].items()
        }
    return columns


def merged(old: Mapping[str, str], annotation: Any) -> dict[str, str]:
    """Return output columns that fit both the earlier outputs and a new return annotation.

    Raises:
        InvalidConfig: A named tuple, which is stored without its field names, does not match the
            columns.
    """
    new, output = columns_of(annotation), _required(annotation)
    columns = {
        **old,
        **{name: kind if old.get(name, kind) == kind else "json" for name, kind in new.items()},
    }
    if (
        isinstance(output, type)
        and issubclass(output, tuple)
        and list(columns)[: len(new)] != list(new)
    ):
        raise InvalidConfig(
            f"A NamedTuple output must start with the batch's existing fields {list(old)[1:]} in "
            f"the same order, got {list(new)[1:]}. Return a dataclass instead."
        )
    return columns


def _required(annotation: Any) -> Any:
    """Return `X` for `X | None`."""
    annotation = bare(annotation)
    options = [argument for argument in typing.get_args(annotation) if argument is not type(None)]
    return (
        bare(options[0])
        if typing.get_origin(annotation) in UNIONS and len(options) == 1
        else annotation
    )


def _type_name(annotation: Any) -> str:
    kind = _required(annotation)
    origin, arguments = typing.get_origin(kind), typing.get_args(kind)
    if origin is typing.Literal or (isinstance(kind, type) and issubclass(kind, enum.Enum)):
        values = [
            argument.value if isinstance(argument, enum.Enum) else argument
            for argument in (arguments or kind)
            if argument is not None
        ]
        names = {_TYPES.get(type(value), "json") for value in values}
        return names.pop() if len(names) == 1 else "json"
    if (origin in (list, abc.Sequence) and arguments) or (
        origin is tuple and arguments[1:] == (...,)
    ):
        inner = _type_name(arguments[0])
        return "json" if inner == "json" else f"list:{inner}"
    return _TYPES.get(kind, "json") if isinstance(kind, type) else "json"


def scalar_kind(value: object) -> str:
    """Return the type name of a boolean, number, text or file, and "" for any other value."""
    if isinstance(value, File):
        return "file"
    return _TYPES[type(value)] if type(value) in (bool, int, float, str) else ""


def with_locations(value: Any, depth: int = 0) -> Any:
    """Replace each file in a cell with its location, or with its bytes if it has none."""
    if isinstance(value, File):
        return value.location or value.read()
    if type(value) is dict and depth <= MAX_NESTING:
        return {name: with_locations(item, depth + 1) for name, item in value.items()}
    if type(value) in (list, tuple) and depth <= MAX_NESTING:
        return type(value)(with_locations(item, depth + 1) for item in value)
    return value


def cell_text(value: Any) -> str | None:
    """Return the cell of a text column: text and None unchanged, and other values as JSON."""
    plain = json_value(value)
    return plain if plain is None or isinstance(plain, str) else _json(plain)


class ResultColumns:
    """The columns that follow the input: the output, steps, status, reason and bookkeeping.

    Args:
        outputs: The output columns of the batch, from `merged`.
        version: The pipeline version that last ran the batch.
    """

    def __init__(
        self,
        outputs: Mapping[str, str],
        steps: Sequence[str] = (),
        *,
        version: str = "",
        bookkeeping: bool = False,
    ) -> None:
        self._version = version
        self._fields = {name: kind for name, kind in outputs.items() if name != _OUTPUT}
        self._whole, self._has_bookkeeping = outputs.get(_OUTPUT, "json"), bookkeeping
        # A key is the prefix that the column gets if its name is taken, and that name.
        self._main = {("output_", name): kind for name, kind in self._fields.items()} or {
            ("row_", "output"): self._whole
        }
        self._main |= {("row_", f"steps_{name}"): "text" for name in steps}
        self._main |= {("row_", "status"): "text", ("row_", "reason"): "text"}
        more = _BOOKKEEPING | {"output": self._whole} if bookkeeping else {}
        self._kinds = self._main | {("row_", name): kind for name, kind in more.items()}

    def _names(self, inputs: Collection[str]) -> dict[tuple[str, str], str]:
        """Name the columns. Inputs keep their names first, and then the status and reason."""
        taken, names = set(inputs), {}
        wanted = {name for _, name in self._kinds}
        for key in dict.fromkeys([("row_", "status"), ("row_", "reason"), *self._kinds]):
            prefix, name = key
            while name in taken or (name != key[1] and name in wanted):
                name = prefix + name
            names[key] = name
            taken.add(name)
        return names

    def warn_about_names(self, inputs: Collection[str]) -> None:
        """Log a warning if columns other than bookkeeping are renamed."""
        names = self._names(inputs)
        if renamed := [
            f"{key[1]!r} to {names[key]!r}" for key in self._main if names[key] != key[1]
        ]:
            _log.warning(
                "Result columns whose names are taken were renamed: %s.", ", ".join(renamed)
            )

    def types(self, inputs: Collection[str]) -> dict[str, str]:
        """Return the names and type names of the columns that follow these input columns."""
        names = self._names(inputs)
        return {names[key]: kind for key, kind in self._kinds.items()}

    def schema(self, inputs: Collection[str]) -> Any:
        """Return `types` as a `pyarrow.Schema`."""
        return arrow().schema(
            [(name, arrow_type(kind)) for name, kind in self.types(inputs).items()]
        )

    def values(self, row: BatchRow, steps: Sequence[Any] = ()) -> list[Any]:
        """Return the cells of a row. Missing or mistyped fields become None."""
        output = decode_output(encode_output(row.output))  # Convert the output to plain data.
        kinds, fields = self._fields or {_OUTPUT: self._whole}, {_OUTPUT: output}
        if self._fields and isinstance(output, dict):
            fields = output
        elif self._fields and type(output) is tuple:
            fields = dict(zip(self._fields, output, strict=False))
        cells = {name: _converted(fields.get(name), kind) for name, kind in kinds.items()}
        notes = [row.reason, _OUTDATED if row.outdated else ""]
        if row.status == "succeeded" and row.pipeline_version not in (None, self._version):
            notes.append(_STALE)
        if any(value is not None and cells.get(name) is None for name, value in fields.items()):
            notes.append(_MISFIT)
        reason = " ".join(filter(None, notes)) or None
        values = [*cells.values(), *map(cell_text, steps), row.status, reason]
        if self._has_bookkeeping:
            values += map(_bookkeeping(row).get, _BOOKKEEPING)
            values += [_converted(output, self._whole)] if self._fields else []
        return values

    def beside(self, source: Any, values: Sequence[Sequence[Any]]) -> Any:
        """Return a pandas or Arrow table with these columns appended, given each row's `values`."""
        pa = arrow()
        is_arrow = isinstance(source, pa.Table)
        schema = self.schema(source.column_names if is_arrow else [*source, *source.index.names])
        arrays = [
            pa.array([row[at] for row in values], kind) for at, kind in enumerate(schema.types)
        ]
        if is_arrow:
            return pa.table([*source.columns, *arrays], schema=pa.schema([*source.schema, *schema]))
        frame = source.copy()
        for name, column in data_frame(pa.table(arrays, schema=schema)).items():
            frame[name] = column.array
        return frame


def _bookkeeping(row: BatchRow) -> Record:
    return {
        "id": row.id,
        "position": None if row.position < 0 else row.position,
        "cause": row.cause or None,
        "attempts": row.attempts,
        "tokens": row.cost.tokens,
        "usd": row.cost.usd,
        "usd_at_least": row.cost.usd_at_least,
        "seconds": row.cost.seconds,
        "effects": [
            {
                "name": effect.name,
                "step": effect.step,
                "status": effect.status,
                "arguments": json.dumps(effect.arguments, ensure_ascii=False),
                "result": json.dumps(effect.result, ensure_ascii=False),
            }
            for effect in row.effects
        ],
        "run_id": row.run_id,
        "input_changed": row.input_changed,
        "outdated": row.outdated,
        "accepted": row.accepted,
        "edited_by": row.edited_by,
        "pipeline_version": row.pipeline_version,
    }


def _json(value: Any) -> str:
    return json.dumps(json_value(value), ensure_ascii=False)


def _converted(value: Any, kind: str) -> Any:
    if value is None:
        return None
    if kind == "json":
        return _json(value)
    if kind.startswith("list:"):
        return (
            [_converted(item, kind.removeprefix("list:")) for item in value]
            if isinstance(value, (list, tuple))
            else None
        )
    if kind == "float" and type(value) is int:
        return float(value) if abs(value) < 2**1023 else None
    if _TYPES.get(type(value)) != kind or (kind == "int" and not -(2**63) <= value < 2**63):
        return None
    return str(value) if kind == "text" else value


def arrow() -> Any:
    """Return the module `pyarrow`, or raise MissingExtra."""
    with importing_extra("An Arrow, pandas or Parquet table of results", "batch"):
        import pyarrow  # noqa: ICN001, PLC0415
    return pyarrow


def arrow_type(kind: str) -> Any:
    """Return the Arrow type for a type name."""
    pa = arrow()
    if kind.startswith("list:"):
        return pa.list_(arrow_type(kind.removeprefix("list:")))
    if kind == "effect":
        return pa.struct(
            [(name, pa.string()) for name in ("name", "step", "status", "arguments", "result")]
        )
    types = {
        "bool": pa.bool_(),
        "int": pa.int64(),
        "float": pa.float64(),
        "bytes": pa.binary(),
        "date": pa.date32(),
    }
    return pa.timestamp("us", "UTC") if kind == "timestamp" else types.get(kind, pa.string())


def concatenated(tables: Sequence[Any]) -> Any:
    """Return one `pyarrow.Table` with the rows of several."""
    return arrow().concat_tables(tables)


def data_frame(table: Any) -> Any:
    """Convert a table to pandas, which by default turns integers into floats if one is null."""
    import pandas as pd  # noqa: PLC0415

    pa = arrow()
    nullable = {
        pa.bool_(): pd.BooleanDtype(),
        pa.int64(): pd.Int64Dtype(),
        pa.uint64(): pd.UInt64Dtype(),
    }
    return table.to_pandas(types_mapper=nullable.get)
