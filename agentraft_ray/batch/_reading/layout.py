"""The columns, types and index of a batch's input, which its table of results repeats."""

import contextlib
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import msgspec

from agentraft_ray._batch_table.table import BatchTable, Transaction
from agentraft_ray._files.file import File
from agentraft_ray._values.content import files_in
from agentraft_ray.batch._columns.schema import scalar_kind
from agentraft_ray.batch._reading.sources import index_columns, is_frame
from agentraft_ray.pipeline import Task

_FIELD = "layout"


class Layout(msgspec.Struct, omit_defaults=True):
    """A description of the latest input that contains none of its values.

    Attributes:
        kinds: The columns of the first rows, each with the `scalar_kind` of its first value.
        schema: The serialized Arrow schema, if the input declares its types.
        dtypes: The dtypes of a data frame's columns.
        index: The names of the levels of a data frame's index.
        has_tasks: Whether the rows are `Task` objects, whose id and goal are columns too.
        has_files: Whether the first rows of a data frame contain a `File`.
    """

    kinds: dict[str, str] = msgspec.field(default_factory=dict)
    schema: bytes = b""
    dtypes: dict[str, str] = msgspec.field(default_factory=dict)
    index: tuple[str | None, ...] = ()
    has_tasks: bool = False
    has_files: bool = False

    @classmethod
    async def read(cls, table: BatchTable) -> Layout:
        """Return the stored layout, or an empty layout."""
        _, found = await table.read([_FIELD])
        return msgspec.msgpack.decode(found[_FIELD], type=cls) if found else cls()

    async def store(self, table: BatchTable) -> None:
        """Replace the stored layout, unless this one has no columns."""

        async def write(transaction: Transaction) -> None:
            transaction.writes[_FIELD] = msgspec.msgpack.encode(self)

        if self.kinds and self != await self.read(table):
            await table.transact(write)


def infer_layout(
    source: Any, schema: Any, first: Sequence[Any], reads: Callable[[str], bool]
) -> Layout:
    """Return the layout of an input, given its Arrow schema or None, and its first records."""
    layout = Layout(has_tasks=any(isinstance(record, Task) for record in first))
    if is_frame(source):
        layout.has_files = any(files_in(list(first), (File,)))
        layout.dtypes = {_name(name): str(dtype) for name, dtype in source.dtypes.items()}
        layout.index = tuple(None if name is None else _name(name) for name in source.index.names)
        schema = _frame_schema(source)
    for record in first:
        is_task = isinstance(record, Task)
        cells = {"id": "", "goal": "", **record.inputs} if is_task else record
        if isinstance(cells, Mapping):
            for name, value in cells.items():
                layout.kinds[_name(name)] = layout.kinds.get(_name(name)) or scalar_kind(value)
    if schema is not None:
        layout.schema = schema.remove_metadata().serialize().to_pybytes()
        layout.kinds = layout.kinds or dict.fromkeys(filter(reads, schema.names), "")
    return layout


def _name(name: object) -> str:
    return str(name).encode(errors="backslashreplace").decode()


def _frame_schema(frame: Any) -> Any:
    if pa := sys.modules.get("pyarrow"):  # pandas imports it, if it is installed.
        empty = frame.iloc[:0].reset_index(index_columns(frame)).rename(columns=_name)
        with contextlib.suppress(pa.ArrowException, TypeError, ValueError):
            return pa.Schema.from_pandas(empty, preserve_index=False)
    return None


def read_index_labels(source: Any) -> Iterator[Any] | None:
    """Return the labels of a data frame's index, or None if they only count the rows."""
    if not is_frame(source) or source.index.equals(sys.modules["pandas"].RangeIndex(len(source))):
        return None
    labels: Iterator[Any] = iter(source.index)
    return labels
