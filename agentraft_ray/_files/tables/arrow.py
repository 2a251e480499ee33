"""Reads the records of Arrow's tables and of Parquet files exactly, or rejects them."""

import datetime as dt
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import IO, Any

from agentraft_ray._files.tables.base import Columns, Records, TableFile, Unreadable
from agentraft_ray._files.tables.extension_types import check_extension_types
from agentraft_ray._util.extras import importing_extra

_CHUNK_ROWS = 256
# Spark 2, and Spark 3 with these keys, use another calendar and time zone rules before 1900.
_SPARK_LEGACY_KEYS = (b"org.apache.spark.legacyDateTime", b"org.apache.spark.legacyINT96")
_FIRST_PORTABLE_YEAR = 1900


def _with_unread_as_null(batch: Any, reads: Callable[[str], bool]) -> Any:
    names = batch.schema.names
    if all(map(reads, names)):
        return batch
    nulls = sys.modules["pyarrow"].nulls(len(batch))
    columns = {name: batch[name] if reads(name) else nulls for name in names}
    return type(batch).from_pydict(columns)


def arrow_records(batches: Iterable[Any], columns: Columns) -> Iterator[Any]:
    """Yield the records of Arrow's tables or record batches."""
    reads = columns.is_used
    for given in batches:
        names = columns.spell(given.schema.names, "a table")
        whole = given if names == given.schema.names else given.rename_columns(names)
        check_extension_types(field for field in whole.schema if reads(field.name))
        batch = _with_unread_as_null(whole, reads)
        for start in range(0, len(batch), _CHUNK_ROWS):
            part = batch.slice(start, _CHUNK_ROWS)
            try:
                yield from part.to_pylist()
            except ValueError, OverflowError:
                # Some row contains invalid UTF-8, or a date that Python cannot represent.
                yield from (_arrow_record(part.slice(row, 1)) for row in range(len(part)))


def _arrow_record(row: Any) -> Any:
    cells = {}
    reason = ""
    for name, column in zip(row.schema.names, row.columns, strict=True):
        try:
            cells[name] = column[0].as_py()
        except (ValueError, OverflowError) as error:
            reason = f"The value in {name!r} cannot be read: {type(error).__name__}: {error}"
    return Unreadable(reason, repr(cells)) if reason else cells


def open_parquet(stream: IO[bytes]) -> Any:
    """Return the `ParquetFile` of a stream."""
    with importing_extra("Reading Parquet files", "batch"):
        from pyarrow import parquet  # noqa: PLC0415
    return parquet.ParquetFile(
        stream,
        buffer_size=1024 * 1024,
        pre_buffer=False,
        coerce_int96_timestamp_unit="us",  # Nanoseconds overflow silently after the year 2262.
        page_checksum_verification=True,
    )


def read_parquet(file: TableFile, columns: Columns) -> Records:
    """Yield the records of a Parquet file."""
    with file.open() as stream:
        table = open_parquet(stream)
        metadata = table.metadata.metadata or {}
        is_legacy = metadata.get(b"org.apache.spark.version", b"").startswith(b"2.") or any(
            key in metadata for key in _SPARK_LEGACY_KEYS
        )
        reason = (
            f"A date before {_FIRST_PORTABLE_YEAR} in {file.name} uses Spark's legacy calendar. "
            "Write the file with the rebase mode CORRECTED."
        )
        batches = table.iter_batches(_CHUNK_ROWS, use_threads=False)
        for number, record in enumerate(arrow_records(batches, columns), 1):
            is_shifted = is_legacy and _has_early_date(record)
            yield number, Unreadable(reason, repr(record)) if is_shifted else record


def _has_early_date(value: object) -> bool:
    if isinstance(value, (dict, list, tuple)):
        return any(map(_has_early_date, value.values() if isinstance(value, dict) else value))
    return isinstance(value, dt.date) and value.year < _FIRST_PORTABLE_YEAR
