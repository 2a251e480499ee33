"""The schema of a batch's results.

The typed output columns are stored with the batch as a map from field names to type names, so that
a process without the pipeline exports the same schema.
"""

from __future__ import annotations

import datetime as dt
import decimal
import enum
import json
import typing
import uuid
from collections import abc
from collections.abc import Mapping, Sequence
from typing import Any

from agentraft_ray._util.extras import importing_extra
from agentraft_ray._values.annotations import UNIONS, bare, classes_within, is_typed_dict
from agentraft_ray._values.codec import decode_output, encode_output
from agentraft_ray._values.instances import is_data_class, json_value
from agentraft_ray.batch._results import BatchRow
from agentraft_ray.errors import InvalidConfig

__all__ = [
    "Record",
    "arrow_schema",
    "arrow_table",
    "cell_text",
    "column_types",
    "concatenated",
    "data_frame",
    "merged",
    "record_of",
]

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
_FIXED = {
    "id": "text",
    "position": "int",
    "status": "text",
    "cause": "text",
    "reason": "text",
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
    "output": "text",
}


def columns_of(annotation: Any) -> dict[str, str]:
    """Return the output columns for the return annotation of a step."""
    kind = _required(annotation)
    columns = {_OUTPUT: "text" if kind is str else "json"}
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


def column_types(columns: Mapping[str, str], included: Sequence[str] = ()) -> dict[str, str]:
    """Return the type of every column, given the output columns and the included columns."""
    outputs = {f"output_{name}": kind for name, kind in columns.items() if name != _OUTPUT}
    return _FIXED | outputs | dict.fromkeys(included, "text")


def cell_text(value: Any) -> str | None:
    """Return the cell of an included column: text and None unchanged, and other values as JSON."""
    plain = json_value(value)
    return plain if plain is None or isinstance(plain, str) else _json(plain)


def record_of(row: BatchRow, columns: Mapping[str, str]) -> Record:
    """Convert a row to a record of the result schema. Missing or mistyped fields become None."""
    output = decode_output(encode_output(row.output))  # Convert the output to plain data.
    text = output if columns.get(_OUTPUT) == "text" and isinstance(output, str) else _json(output)
    is_null = (row.status != "succeeded" and not row.outdated) or (
        output is None and columns.get(_OUTPUT) == "text"
    )
    fields = (
        output
        if isinstance(output, dict)
        else dict(zip(list(columns)[1:], output, strict=False))
        if type(output) is tuple
        else {}
    )
    return {
        "id": row.id,
        "position": row.position,
        "status": row.status,
        "cause": row.cause or None,
        "reason": row.reason or None,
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
        "output": None if is_null else text,
        **{
            f"output_{name}": _converted(fields.get(name), kind)
            for name, kind in columns.items()
            if name != _OUTPUT
        },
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


def _pyarrow() -> Any:
    with importing_extra("An Arrow, pandas or Parquet table of results", "batch"):
        import pyarrow  # noqa: ICN001, PLC0415
    return pyarrow


def _arrow_type(kind: str) -> Any:
    pa = _pyarrow()
    if kind.startswith("list:"):
        return pa.list_(_arrow_type(kind.removeprefix("list:")))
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


def arrow_schema(types: Mapping[str, str]) -> Any:
    """Return the `pyarrow.Schema` for the result of `column_types`."""
    return _pyarrow().schema([(name, _arrow_type(kind)) for name, kind in types.items()])


def arrow_table(records: Sequence[Record], types: Mapping[str, str]) -> Any:
    """Return records as a `pyarrow.Table`."""
    return _pyarrow().Table.from_pylist(records, arrow_schema(types))


def concatenated(tables: Sequence[Any]) -> Any:
    """Return one `pyarrow.Table` with the rows of several."""
    return _pyarrow().concat_tables(tables)


def data_frame(table: Any) -> Any:
    """Convert a table to pandas, which by default turns integers into floats if one is null."""
    import pandas as pd  # noqa: PLC0415

    pa = _pyarrow()
    return table.to_pandas(
        types_mapper={pa.int64(): pd.Int64Dtype(), pa.bool_(): pd.BooleanDtype()}.get
    )
