"""The table of a batch's results: the columns of its input, followed by the `ResultColumns`.

Everything here blocks.

Inputs are read from the logs, so another process needs no input file, and inputs are not stored
twice. A result column whose name is taken gets a prefix, because `status` and `total` are common
input columns.

An input column whose values have no common type becomes text, with a warning. The earlier input of
a held row counts too.
"""

import contextlib
import itertools
import logging
import sqlite3
import weakref
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property, partial
from typing import Any

from msgspec import msgpack

from agentraft_ray._batch_table.table import CHUNK_ROWS
from agentraft_ray._values.codec import decode_output, encode_output
from agentraft_ray.batch._columns.arrow_views import without_views
from agentraft_ray.batch._columns.column_types import cell_text
from agentraft_ray.batch._columns.schema import (
    ColumnValues,
    Record,
    ResultColumns,
    ResultRows,
    StoredRows,
    arrow,
    arrow_type,
    concat_tables,
    data_frame,
)
from agentraft_ray.batch._reading.layout import Layout
from agentraft_ray.checkpoint._encryption import Cipher

_log = logging.getLogger("agentraft_ray")

_MAX_BLOCK_BYTES = 64 * 1024 * 1024  # SQLite rejects a value of 1 GB.
# The keys of two stored columns. That of an input is its name, and that of a result its index.
_RANKS, _LABELS = -1, -2
_MISFITS = (ValueError, TypeError, OverflowError, NotImplementedError)  # Arrow subclasses these.


# The number of rows and the encoded columns. A column is copied only if it is decoded.
type _Block = tuple[int, dict[str | int, memoryview]]
_decode_block = msgpack.Decoder(_Block).decode


def _take(column: Sequence[Any], indices: Iterable[int]) -> list[Any]:
    return [column[at] for at in indices]


def _join_blocks(blocks: Iterable[_Block], key: str | int) -> list[Any]:
    """Return one column of some blocks. A block has only the input columns of its own rows."""
    column: list[Any] = []
    for size, parts in blocks:
        column += decode_output(bytes(parts[key])) if key in parts else [None] * size
    return column


class ResultTable:
    """A table that sorts its rows by rank, in a database that moves to disk beyond 2 MB.

    Call `add` for all rows first, because any row may add a column or change its type.

    A chunk has the rows of `CHUNK_ROWS` consecutive ranks. The rows that enter a chunk together are
    stored as one block of encoded columns, so rows that arrive in order need no work of their own.

    Args:
        cipher: Encrypts the rows on disk.
        inputs: The input columns to show, or None for all.
        explode: The name of a list whose items become rows.
        infers_types: Whether the values give a type to untyped output fields, as with `explode`.
    """

    def __init__(
        self,
        cipher: Cipher,
        layout: Layout,
        results: ResultColumns,
        inputs: Sequence[str] | None,
        explode: str | None = None,
        *,
        infers_types: bool = False,
    ) -> None:
        self._explode = explode
        self._infers_types = infers_types or bool(explode)
        self.size = 0
        self._cipher = cipher
        self._layout = layout
        self._results = results
        self._inputs = dict.fromkeys(layout.kinds if inputs is None else inputs)
        self._db = sqlite3.connect("", check_same_thread=False)
        # A thread may still be reading after a cancellation, and closing SQLite then crashes.
        weakref.finalize(self, self._db.close).atexit = False
        # Each page costs a system call. Still larger pages would slow the blocks of single rows.
        self._db.execute("PRAGMA page_size = 16384")
        self._db.executescript(
            "CREATE TABLE blocks (chunk INTEGER, data BLOB); CREATE INDEX chunks ON blocks (chunk);"
        )

    def add(
        self,
        rows: StoredRows,
        cells: Sequence[Record],
        steps: ColumnValues | None = None,
        ranks: Sequence[int] | None = None,
    ) -> None:
        """Add rows in any order, with their input cells. A rank is by default the row's place."""
        names = dict.fromkeys(itertools.chain.from_iterable(cells))
        self._inputs |= names
        self.size += len(cells)
        ranks = ranks or [entry.place for entry in rows.entries]
        columns: dict[str | int, Sequence[Any]] = {
            _RANKS: ranks,
            _LABELS: [entry.label for entry in rows.entries],
            **{name: [row.get(name) for row in cells] for name in names},
            **dict(enumerate(self._results.values(rows, steps))),
        }
        order = sorted(range(len(ranks)), key=ranks.__getitem__)
        blocks = [
            [*block] for _, block in itertools.groupby(order, lambda at: ranks[at] // CHUNK_ROWS)
        ]
        for block in blocks:
            parts = {key: encode_output(_take(column, block)) for key, column in columns.items()}
            if len(block) > 1 and sum(map(len, parts.values())) > _MAX_BLOCK_BYTES:
                blocks.extend([at] for at in block)
                continue
            data = self._cipher.encrypt_blob("spool", b"", msgpack.encode((len(block), parts)))
            self._db.execute(
                "INSERT INTO blocks VALUES (?, ?)", (ranks[block[0]] // CHUNK_ROWS, data)
            )

    def _chunks(self, keys: Iterable[str | int]) -> Iterator[ColumnValues]:
        """Yield some columns of each chunk, in the order of the ranks."""
        decrypt = partial(self._cipher.decrypt_blob, "spool", b"")
        cursor = self._db.execute("SELECT chunk, data FROM blocks ORDER BY chunk, rowid")
        for _, stored in itertools.groupby(cursor, lambda row: row[0]):
            blocks = [_decode_block(decrypt(data)) for _, data in stored]
            ranks, *columns = (_join_blocks(blocks, key) for key in (_RANKS, *keys))
            order = sorted(range(len(ranks)), key=ranks.__getitem__)
            yield [_take(column, order) for column in columns]

    @property
    def inputs(self) -> list[str]:
        """The names of the input columns."""
        return list(self._inputs)

    @cached_property
    def form(self) -> ResultRows:
        """The other columns."""
        examples = partial(self._chunks, self._results.indices) if self._infers_types else None
        return self._results.arrange(self._inputs, self._explode, examples)

    def warn_about_names(self) -> None:
        """Log a warning if result columns were renamed."""
        self._results.warn_about_names(self._inputs)

    def columns(self) -> Iterator[dict[str, list[Any]]]:
        """Yield the rows in chunks, each with its nested columns by name."""
        for chunk in self._chunks([*self._inputs, *self._results.indices]):
            origins, results = self.form.build(chunk[len(self._inputs) :])
            inputs = zip(self._inputs, chunk, strict=False)
            yield {name: _take(column, origins) for name, column in inputs} | results

    def _columns(self, names: Sequence[str]) -> Iterator[tuple[str, list[Any]]]:
        for chunk in self._chunks(names) if names else ():
            yield from zip(names, chunk, strict=True)

    def _exact(self, types: dict[str, Any]) -> dict[str, Any]:
        """Return the types that hold every value of their column unchanged."""
        interval = str(arrow().month_day_nano_interval())  # Parquet cannot store it.
        kept = {
            name: kind
            for name, kind in types.items()
            if kind != arrow().null() and interval not in str(kind)
        }
        for name, values in self._columns(list(kept)):
            with contextlib.suppress(*_MISFITS):
                if name not in kept or arrow().array(values, kept[name]).to_pylist() == values:
                    continue
            del kept[name]
        return kept

    @cached_property
    def _declared_types(self) -> dict[str, Any]:
        pa = arrow()
        layout = self._layout
        types = {name: arrow_type(kind) for name, kind in layout.kinds.items() if kind}
        fields = pa.ipc.read_schema(pa.py_buffer(layout.schema)) if layout.schema else ()
        for field in map(without_views, fields):
            if pa.types.is_dictionary(field.type):  # The order of categories is not stored.
                types[field.name] = pa.dictionary(field.type.index_type, field.type.value_type)
            elif field.type != pa.null():
                types[field.name] = field.type
        return self._exact({name: types[name] for name in self._inputs if name in types})

    @cached_property
    def _input_types(self) -> dict[str, Any]:
        """The declared or else the inferred types. A column without an exact type is text."""
        pa = arrow()
        inferred = dict[str, Any]()
        for name, values in self._columns([*self._inputs.keys() - self._declared_types.keys()]):
            with contextlib.suppress(*_MISFITS):
                kinds = inferred.get(name, pa.null()), pa.array(values).type
                schemas = [pa.schema([(name, kind)]) for kind in kinds]
                [kind] = pa.unify_schemas(schemas, promote_options="permissive").types
                if "struct<>" not in str(kind):  # Parquet cannot store it.
                    inferred[name] = kind
        return self._declared_types | self._exact(inferred)

    @cached_property
    def schema(self) -> Any:
        """The `pyarrow.Schema`."""
        pa = arrow()
        inputs = [(name, self._input_types.get(name, pa.string())) for name in self._inputs]
        return pa.schema([*inputs, *self.form.schema()])

    def tables(self) -> Iterator[Any]:
        """Yield the rows in chunks, each a `pyarrow.Table`."""
        converted = set[str]()
        for chunk in self.columns():
            columns = {name: chunk[name] for name in self._inputs}
            for name in self._inputs.keys() - self._input_types.keys():
                if not all(isinstance(cell, str | None) for cell in columns[name]):
                    converted.add(name)
                columns[name] = list(map(cell_text, columns[name]))
            yield arrow().table([*columns.values(), *self.form.arrays(chunk)], schema=self.schema)
        if converted:
            message = "Input columns whose values have no common type are written as text: %s."
            _log.warning(message, ", ".join(map(repr, sorted(converted))))

    def to_arrow(self) -> Any:
        """Return a `pyarrow.Table`."""
        return concat_tables(list(self.tables()) or [self.schema.empty_table()])

    def to_pandas(self) -> Any:
        """Return a data frame with the dtypes and the index of the input."""
        import pandas as pd  # noqa: PLC0415

        table = self.to_arrow()
        layout = self._layout
        frame = data_frame(self.form.trim_decimals(table))
        for name in self._inputs:
            if not table[name].null_count:
                frame[name] = table[name].to_pandas()
            if isinstance(frame[name].dtype, pd.CategoricalDtype):
                frame[name] = frame[name].cat.reorder_categories(sorted(frame[name].cat.categories))
            elif name in layout.dtypes and name in self._declared_types:
                with contextlib.suppress(*_MISFITS):  # The dtype cannot hold a missing value.
                    frame[name] = frame[name].astype(layout.dtypes[name])
        frame.index = pd.Index(
            [
                ranks[at] if labels[at] is None else decode_output(labels[at])
                for ranks, labels, *values in self._chunks(
                    [_RANKS, _LABELS, *self._results.indices]
                )
                for at in self.form.build(values)[0]
            ]
        )
        if frame.index.nlevels != len(layout.index):
            return frame
        levels = (self._inputs.keys() & layout.index) - layout.dtypes.keys()
        return frame.drop(columns=list(levels)).rename_axis(list(layout.index))
