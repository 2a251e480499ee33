"""The schema of a batch's results.

The typed output columns are stored with the batch as a map from field names to type names, so that
a process without the pipeline exports the same schema.
"""

import dataclasses
import functools
import json
import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Protocol, get_args

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._files.file import File
from agentraft_ray._folders.entries import printable
from agentraft_ray._folders.value import Folder, original_path
from agentraft_ray._util.version_ids import covers
from agentraft_ray._values.codec import MAX_NESTING
from agentraft_ray._values.instances import json_like
from agentraft_ray._values.output_type import OutputType
from agentraft_ray.batch._columns.arrow_views import rows_at
from agentraft_ray.batch._columns.column_types import (
    MISFIT,
    SCALARS,
    ColumnType,
    Path,
    arrow,
    cell_at,
    explode_record,
    plain,
    strip_optional,
    type_of_annotation,
    type_of_shape,
)
from agentraft_ray.batch._results import BatchRow
from agentraft_ray.errors import InvalidConfig, OutputNotEncodable

__all__ = [
    "ColumnValues",
    "Record",
    "ResultColumns",
    "ResultRows",
    "arrow",
    "arrow_type",
    "concat_tables",
    "data_frame",
    "merge_columns",
    "scalar_kind",
    "split_into_columns",
    "union",
    "with_locations",
]

_log = logging.getLogger("agentraft_ray")

Record = dict[str, Any]
ColumnValues = list[list[Any]]
_Fitted = tuple[Any, Any, Sequence[str], Record]

_OUTPUT = ""  # The field name that stands for the whole output.
_OTHER = "\0"  # The name for outputs without fields, if other outputs have fields.
_PLAIN_SCALARS = frozenset({bool, int, float, str})
_EFFECT = dict.fromkeys(("name", "step", "status", "arguments", "result"), "text")
_SCALAR_TYPES: dict[Any, str] = {str: "text", int: "int", float: "float", bool: "bool"}
_COST_FIELDS = ("tokens", "usd", "usd_at_least", "seconds")
_NOT_BOOKKEEPING = ("status", "reason", "output", "code_digest", "inputs", "answer")


def _list_bookkeeping_columns() -> Iterator[tuple[str, str]]:
    """Yield the name and the type of a column for each field of `BatchRow`, in their order."""
    for field in dataclasses.fields(BatchRow):
        name = field.name
        if name == "cost":
            yield from ((part, "int" if part == "tokens" else "float") for part in _COST_FIELDS)
        elif name == "effects":
            yield name, f"list:record:{json.dumps(_EFFECT)}"
        elif name not in _NOT_BOOKKEEPING:
            yield name, _SCALAR_TYPES[next(iter(get_args(field.type)), field.type)]


_BOOKKEEPING = dict(_list_bookkeeping_columns())
_OUTDATED = "The output is outdated, because the row has a new input, or was run or checked again."
_STALE = "The output is from another version of the pipeline. Retry the stale rows."


def _fields(columns: Mapping[str, object]) -> list[str]:
    return [name for name in columns if name not in (_OUTPUT, _OTHER)]


def union(old: Mapping[str, str], new: Mapping[str, str]) -> dict[str, str]:
    """Return output columns that fit the values of two sets of columns."""
    parse = ColumnType.parse
    if old and new and bool(_fields(old)) != bool(_fields(new)):
        old, new = (
            columns if _fields(columns) else {**columns, _OTHER: columns[_OUTPUT]}
            for columns in (old, new)
        )
    return dict(old) | {
        name: str(parse(old.get(name, "null")).merge(parse(kind))) for name, kind in new.items()
    }


def split_into_columns(output: ColumnType) -> dict[str, str]:
    """Return the columns of an output's type. A record has a column for each field."""
    types = {_OUTPUT: output}
    if output.name == "record":
        types = {_OUTPUT: ColumnType("json"), **output.parts}
    return {name: str(kind) for name, kind in types.items()}


def merge_columns(old: Mapping[str, str], declared: OutputType) -> dict[str, str]:
    """Return output columns that fit both the earlier outputs and a new output type.

    Raises:
        InvalidConfig: A named tuple, which is stored without its field names, does not match the
            columns.
    """
    output = strip_optional(declared.annotation)
    whole = type_of_shape(declared.shape) if declared.has_schema else type_of_annotation(output)
    new = split_into_columns(whole)
    columns = union(old, new)
    if (
        isinstance(output, type)
        and issubclass(output, tuple)
        and _fields(columns)[: len(_fields(new))] != _fields(new)
    ):
        raise InvalidConfig(
            f"A NamedTuple output must start with the batch's existing fields {_fields(old)} in "
            f"the same order, got {_fields(new)}. Return a dataclass instead."
        )
    return columns


def scalar_kind(value: object) -> str:
    """Return the type name of a boolean, number, text or file, and "" for any other value."""
    if isinstance(value, File):
        return "file"
    return SCALARS[type(value)] if type(value) in _PLAIN_SCALARS else ""


def with_locations(value: Any, depth: int = 0) -> Any:
    """Replace each file in a cell with its location, or with its bytes if it has none.

    A folder becomes the path at which it was captured.
    """
    if type(value) in _PLAIN_SCALARS:
        return value
    if isinstance(value, Folder):
        return printable(str(original_path(value)))
    if isinstance(value, File):
        return json_like(value) if value.location or value.pages else value.read()
    if type(value) is dict and depth <= MAX_NESTING:
        return {name: with_locations(item, depth + 1) for name, item in value.items()}
    if type(value) in (list, tuple) and depth <= MAX_NESTING:
        return type(value)(with_locations(item, depth + 1) for item in value)
    return value


class StoredRows(Protocol):
    """The rows from which `ResultColumns` builds cells. See `RowChunk` for the methods."""

    @property
    def entries(self) -> Sequence[Entry]: ...
    def decode_data(self) -> list[Any] | None: ...
    def describe(self, tasks: Mapping[int, Any]) -> list[BatchRow]: ...


class ResultColumns:
    """The columns that follow the input: the output, steps, status, reason and bookkeeping.

    Args:
        outputs: The output columns of the batch, from `merge_columns`.
        version: The pipeline version that last ran the batch, or "" to mark no row as stale.
        is_block: Whether the table is one of several that must have the same schema.

    Attributes:
        indices: The indices of the columns in `values`.
    """

    def __init__(
        self,
        outputs: Mapping[str, str],
        steps: Sequence[str] = (),
        *,
        version: str = "",
        bookkeeping: bool = False,
        is_block: bool = False,
    ) -> None:
        def parse(text: str) -> ColumnType:
            kind = ColumnType.parse(text)
            return kind.for_blocks() if is_block else kind

        fields = {name: parse(outputs[name]) for name in _fields(outputs)}
        whole = parse(outputs.get(_OUTPUT, "json"))
        self._output = ColumnType("record", fields) if fields else whole
        self._steps = steps
        self._version = version
        self._has_bookkeeping = bookkeeping
        # A key is the prefix that the column gets if its name is taken, and that name.
        self._main = (
            {("output_", name): kind for name, kind in self._output.shown.items()}
            if fields
            else {("row_", "output"): whole}
        )
        # With bookkeeping, the column "output" has every output.
        self._other = parse(outputs[_OTHER]) if _OTHER in outputs and not bookkeeping else None
        if self._other is not None:
            self._main["row_", "output"] = self._other
        self._outputs = len(self._main)
        self._main |= {("row_", f"steps_{name}"): parse("any") for name in steps}
        self._main |= {("row_", name): parse("text") for name in ("status", "reason")}
        more = {name: parse(kind) for name, kind in _BOOKKEEPING.items()} | {"output": whole}
        self._kinds = self._main | {
            ("row_", name): part for name, part in more.items() if bookkeeping
        }
        self.indices = range(len(self._kinds))

    def _names(self, inputs: Collection[str]) -> dict[tuple[str, str], str]:
        """Name the columns. Inputs keep their names first, and then the status and reason."""
        taken = set(inputs)
        names = {}
        wanted = {name for _, name in self._kinds}
        for key in dict.fromkeys([("row_", "status"), ("row_", "reason"), *self._kinds]):
            prefix, name = key
            has_parts = bool(self._kinds[key].parts)
            while (
                name in taken
                or (name != key[1] and name in wanted)
                or (has_parts and any(str(used).startswith(f"{name}.") for used in taken | wanted))
            ):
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

    def values(self, rows: StoredRows, steps: ColumnValues | None = None) -> ColumnValues:
        """Return the nested cells of some rows. Missing or mistyped fields become None."""
        # Public rows and their classes cost more than all other work, and most tables need neither.
        needs_rows = self._has_bookkeeping or self._other is not None or not self._output.holds([])
        outputs = None if needs_rows else rows.decode_data()
        if outputs is not None and self._output.holds(outputs):
            fitted: list[_Fitted] = [(output, None, (), {}) for output in outputs]
        else:
            fitted = list(map(self._fit, rows.describe({})))
        cells, others, problems, bookkeeping = (
            list[Any](row[at] for row in fitted) for at in range(4)
        )
        fields = ([cell and cell[name] for cell in cells] for name in self._output.shown)
        return [
            *(fields if self._output.name == "record" else [cells]),
            *([] if self._other is None else [others]),
            *(steps or ([None] * len(cells) for _ in self._steps)),
            [entry.status for entry in rows.entries],
            list(map(self._reason, rows.entries, problems, strict=True)),
            *([row[key] for row in bookkeeping] for _, key in list(self._kinds)[len(self._main) :]),
        ]

    def _fit(self, row: BatchRow) -> _Fitted:
        """Return a row's cell in `_output`, its cell in `_other`, its problems and bookkeeping."""
        problems = set[str]()
        other = None
        try:
            output = plain(row.output)
            cell = self._output.fit(output, row.output, problems)
            if self._other is not None and MISFIT in problems:
                problems.discard(MISFIT)
                other = self._other.fit(output, row.output, problems)
        except OutputNotEncodable as error:
            name = f"at position {row.position}" if row.id is None else repr(row.id)
            raise OutputNotEncodable(f"Row {name}: {error}") from None
        bookkeeping = _bookkeeping(row) | {"output": output} if self._has_bookkeeping else {}
        return cell, other, sorted(problems), bookkeeping

    def _reason(self, entry: Entry, problems: Sequence[str]) -> str | None:
        notes = [entry.reason] if entry.reason else []
        if entry.is_outdated:
            notes.append(_OUTDATED)
        is_compared = entry.status == "succeeded" and self._version and entry.version
        if is_compared and not covers(self._version, entry.version):
            notes.append(_STALE)
        return " ".join([*notes, *problems]) or None

    def arrange(
        self,
        inputs: Collection[str],
        explode: str | None = None,
        examples: Callable[[], Iterable[ColumnValues]] | None = None,
    ) -> ResultRows:
        """Return the form of the rows. Call `values` for all rows first, to size the decimals.

        Args:
            inputs: The names of the columns that come first.
            explode: The name of a list whose items become rows.
            examples: Returns all `values`. They then give a type to the untyped output fields.
        """
        names = self._names(inputs)
        record = ColumnType("record", {names[key]: kind for key, kind in self._kinds.items()})
        inferred = []
        for at, (name, kind) in enumerate(list(record.parts.items())[: self._outputs]):
            if examples and kind.is_untyped:
                seen = (kind.infer_from(cell) for values in examples() for cell in values[at])
                record.parts[name] = functools.reduce(ColumnType.merge, seen, kind.infer_from(None))
                inferred.append(name)
        rows = ResultRows(record, inferred, explode)
        if examples and inferred:
            for values in examples():
                rows.build(values)  # This sizes the decimals of the new types.
        return rows

    def beside(self, source: Any, values: ColumnValues, explode: str | None = None) -> Any:
        """Return a pandas or Arrow table with these columns appended, given its rows' `values`."""
        pa = arrow()
        is_arrow = isinstance(source, pa.Table)
        inputs = source.column_names if is_arrow else [*source, *source.index.names]
        form = self.arrange(inputs, explode, (lambda: [values]) if explode else None)
        positions, nested = form.build(values)
        if len(positions) > len(source):
            source = rows_at(source, positions) if is_arrow else source.take(positions)
        arrays = form.arrays(nested)
        schema = form.schema()
        if is_arrow:
            return pa.table([*source.columns, *arrays], schema=pa.schema([*source.schema, *schema]))
        frame = source.copy()
        for name, column in data_frame(form.trim_decimals(pa.table(arrays, schema=schema))).items():
            frame[name] = column.array
        return frame


class ResultRows:
    """The conversion of `ResultColumns.values` to the rows of one table.

    Args:
        record: The type of the values.
        inferred: The fields of `record` whose cells were not fitted to it.
        explode: The name of a list whose items become rows.

    Attributes:
        type: The type of a nested row.
        columns: The path and type of each flat column, by its dotted name.
    """

    def __init__(self, record: ColumnType, inferred: Sequence[str], explode: str | None) -> None:
        self._record = record
        self._inferred = inferred
        lists = {".".join(paths[-1]): paths for paths in record.lists()}
        unknown = [".".join(path) for path, kind in record.columns() if kind.name == "null"]
        if explode is not None and explode not in [*lists, *unknown]:
            raise InvalidConfig(
                f"explode must be the name of one list in the output "
                f"({', '.join(lists) or 'which has none'}), got {explode!r}."
            )
        self._exploded = lists.get(explode or "", ())
        self.type = functools.reduce(ColumnType.explode, self._exploded, record)
        self.columns: dict[str, tuple[Path, ColumnType]] = {}
        for path, kind in self.type.columns():
            name = ".".join(path)
            while name in self.columns:  # The name of a field may contain a dot.
                name += "_"
            self.columns[name] = path, kind

    def build(self, values: ColumnValues) -> tuple[list[int], dict[str, list[Any]]]:
        """Return the index in `values` of each row of the table, and the nested columns by name."""
        columns = dict(zip(self._record.parts, values, strict=True))
        origins = list(range(len(values[0])))
        for name in self._inferred:
            fit = self._record.parts[name].fit
            columns[name] = [fit(cell, None, set()) for cell in columns[name]]
        for name, *path in self._exploded:
            parts = [explode_record(cell, tuple(path)) for cell in columns[name]]
            repeated = [at for at, items in enumerate(parts) for _ in items]
            origins = [origins[at] for at in repeated]
            columns = {key: [column[at] for at in repeated] for key, column in columns.items()}
            columns[name] = [item for items in parts for item in items]
        return origins, columns

    def flatten(self, nested: Mapping[str, list[Any]]) -> ColumnValues:
        """Return the flat `columns` of nested columns."""
        return [
            [cell_at(cell, path[1:]) for cell in nested[path[0]]] if path[1:] else nested[path[0]]
            for path, _ in self.columns.values()
        ]

    def schema(self) -> Any:
        """Return the `pyarrow.Schema` of the flat columns."""
        return arrow().schema(
            [(name, column.arrow_type()) for name, (_, column) in self.columns.items()]
        )

    def trim_decimals(self, table: Any) -> Any:
        """Return an Arrow table whose decimals have only the places of the results, for display."""
        for name, (_, kind) in self.columns.items():
            if arrow().types.is_decimal(table[name].type):
                column = table[name].cast(arrow().decimal256(76, kind.scale))
                table = table.set_column(table.column_names.index(name), name, column)
        return table

    def arrays(self, nested: Mapping[str, list[Any]]) -> list[Any]:
        """Return the flat columns of nested columns as Arrow arrays."""
        return [
            arrow().array(
                list(map(kind.storable, column)) if kind.needs_conversion else column,
                kind.arrow_type(),
            )
            for column, (_, kind) in zip(self.flatten(nested), self.columns.values(), strict=True)
        ]


def _bookkeeping(row: BatchRow) -> Record:
    cells = {
        name: getattr(row.cost if name in _COST_FIELDS else row, name) for name in _BOOKKEEPING
    }
    return cells | {
        "position": None if row.position < 0 else row.position,
        "cause": row.cause or None,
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
    }


def arrow_type(kind: str) -> Any:
    """Return the Arrow type for a type name."""
    return ColumnType.parse(kind).arrow_type()


def concat_tables(tables: Sequence[Any]) -> Any:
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
