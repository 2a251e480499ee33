"""Reads any table that has `__arrow_c_stream__`, one record batch at a time. Everything blocks.

pandas has its own reader, because Arrow would change its object columns, and with them the digests
of stored rows.

A reader can be read only once, so after a complete run, further runs and exports use the stored
rows. A DuckDB relation or a lazy Polars frame runs its query for each plan and run.
"""

import contextlib
import logging
import weakref
from collections.abc import Generator, Iterator, Sized
from typing import Any, NamedTuple

from agentraft_ray._util.extras import importing_extra
from agentraft_ray.errors import AgentRaftError, InvalidConfig

_log = logging.getLogger("agentraft_ray")

# The protocol does not tell whether a stream starts over, and a consumed stream looks empty. These
# are the sources without a length that have yielded rows, by id because they may be unhashable.
_STARTED: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
_UNFINISHED: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
_CONSUMED = "The input stream is already consumed. Pass a new stream, or a table."


class ArrowStream(NamedTuple):
    """The number of rows (None if unknown), the `pyarrow.Schema` and the record batches."""

    total: int | None
    schema: Any
    batches: Generator[Any]


def open_stream(source: Any) -> ArrowStream:
    """Open a table. This call and its batches raise `InvalidConfig` if rows cannot be read."""
    with importing_extra("Reading a table", "batch"):
        import pyarrow as pa  # noqa: PLC0415
    if id(source) in _UNFINISHED:
        raise InvalidConfig(_CONSUMED)
    with _reporting_errors(source):
        reader = pa.RecordBatchReader.from_stream(source)
    # `len` would run a DuckDB query a second time.
    counts = (
        getattr(source, attribute)
        for attribute in ("num_rows", "height")
        if hasattr(type(source), attribute)
    )
    total = next((count for count in counts if isinstance(count, int)), None)
    return ArrowStream(total, reader.schema, _batches(source, reader, total))


def _batches(source: Any, reader: Any, total: int | None) -> Generator[Any]:
    has_rows = False
    with _reporting_errors(source), reader:
        for batch in filter(len, reader):
            has_rows = True
            if not isinstance(source, Sized):
                with contextlib.suppress(TypeError):  # The type has no weak references.
                    _STARTED[id(source)] = _UNFINISHED[id(source)] = source
            yield batch
    _UNFINISHED.pop(id(source), None)
    if not has_rows and id(source) in _STARTED:
        raise InvalidConfig(_CONSUMED)
    if not has_rows and total is None:
        _log.warning("The input stream has no rows. If it was read before, pass a new stream.")


@contextlib.contextmanager
def _reporting_errors(source: object) -> Iterator[None]:
    try:
        yield
    except AgentRaftError:
        raise
    except Exception as error:  # Each library has its own types.
        raise InvalidConfig(
            f"The input {type(source).__name__} cannot be read as a table: {error}"
        ) from error
