"""Reads the records of files, tables and iterables exactly, or rejects them.

pandas, Polars, Arrow and Ray are recognized without importing them. Everything here blocks.
"""

from __future__ import annotations

import contextlib
import csv
import datetime as dt
import decimal
import gzip
import io
import itertools
import json
import logging
import math
import os
import sys
import urllib.parse
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Sized
from functools import partial
from pathlib import Path
from typing import IO, Any, Literal, NamedTuple

from agentraft_ray._util.display import format_count
from agentraft_ray._util.extras import importing_extra
from agentraft_ray._util.numbered_lines import MAX_LINE_CHARS
from agentraft_ray._util.object_stores import remote_url
from agentraft_ray._values.file import File
from agentraft_ray._values.media_types import has_pages, type_by_name
from agentraft_ray.batch._reading.arrow_streams import open_stream
from agentraft_ray.batch._reading.extension_types import check_extension_types, list_arrow_fields
from agentraft_ray.batch._reading.input_files import InputFile, list_files
from agentraft_ray.batch._reading.json_arrays import array_items, starts_array
from agentraft_ray.checkpoint._batches.table import CHUNK_ROWS
from agentraft_ray.errors import AgentRaftError, InvalidConfig

__all__ = [
    "Document",
    "Source",
    "Unreadable",
    "index_columns",
    "is_arrow_table",
    "is_frame",
    "is_repeatable",
    "open_source",
]

_log = logging.getLogger("agentraft_ray")

_FLOAT_DIGITS = 17  # A program that prints a float needs no more digits.
# Spark 2, and Spark 3 with these keys, use another calendar and time zone rules before 1900.
_SPARK_LEGACY_KEYS = (b"org.apache.spark.legacyDateTime", b"org.apache.spark.legacyINT96")
_FIRST_PORTABLE_YEAR = 1900
_MAX_CSV_FIELD_CHARS = 64 * 1024 * 1024
_MAX_COUNTED_BYTES = 16 * 1024 * 1024  # Counting the rows of more text would delay the first row.
_MAX_EXAMINED_FILES = 32  # A folder in an object store may hold a million JSON documents.
_SHOWN_LINE_CHARS = 200
_SKIPPED_CHARS = 1024 * 1024
_COMPRESSIONS = (".gz", ".zst", ".zstd")
# pyarrow.ArrowInvalid is a ValueError, and a wrong checksum raises OSError.
_DAMAGE = (ValueError, EOFError, zlib.error, OSError)
_FORMATS = {
    ".parquet": "parquet",
    ".pq": "parquet",
    ".jsonl": "jsonl",
    ".ndjson": "jsonl",
    ".json": "jsonl",  # See `_are_json_lines`.
    ".csv": "csv",
    ".tsv": "tsv",
}


class Unreadable(NamedTuple):
    """A record that cannot be parsed."""

    reason: str
    text: str


class Document(dict[str, File]):
    """The record of a file in a folder. Its id is the file's relative path."""

    def __init__(self, file: InputFile) -> None:
        super().__init__(file=File(file.path))
        self.id = file.name


class Source(NamedTuple):
    """The number of records (None if unknown), the records, skipped files and Arrow schema.

    `tables` are the files that determine the records completely, if there are such files.
    `release` closes a stream early. DuckDB runs no other query while its stream is open.
    `rough_total` estimates the number of records in files that are too large to count.
    """

    total: int | None
    records: Iterator[Any]
    skipped: tuple[str, ...] = ()
    schema: Any = None
    tables: tuple[InputFile, ...] = ()
    release: Callable[[], None] | None = None
    rough_total: Callable[[], int | None] = lambda: None


_Reads = Callable[[str], bool]


def _every_column(_name: str) -> bool:
    return True


def open_source(source: Any, reads: _Reads = _every_column) -> Source:
    """Open the input of a batch, or raise `InvalidConfig`.

    The records name all columns, but the values are reliable only where `reads` returns True.
    """
    if isinstance(source, (str, os.PathLike)):
        return _open_files(os.fspath(source), reads)
    if is_frame(source):  # Arrow would change or reject the cells of its object columns.
        return Source(len(source), _frame_records(source, reads))
    if _is_instance(source, "ray.data", "Dataset"):
        # With a batch size, Ray joins blocks, which fails or converts values if their types differ.
        blocks = source.iter_batches(batch_size=None, batch_format="pyarrow")
        return Source(None, _arrow_records(blocks, reads))
    if _is_instance(source, "polars", "DataFrame") or _is_instance(source, "polars", "LazyFrame"):
        source = _polars_stream(source)
    if hasattr(source, "__arrow_c_stream__"):
        stream = open_stream(source)
        records = _arrow_records(stream.batches, reads)
        return Source(stream.total, records, schema=stream.schema, release=stream.batches.close)
    # Iterating over such a table would yield its columns instead of its rows.
    is_other_table = hasattr(source, "__dataframe__")
    if isinstance(source, (Mapping, bytes)) or is_other_table or not isinstance(source, Iterable):
        raise InvalidConfig(
            "The rows of a batch must be an iterable of rows, a path, a table with "
            f"__arrow_c_stream__, or a Ray Dataset, got {type(source).__module__}."
            f"{type(source).__name__}. For DuckDB, pass connection.sql(query); for Delta, "
            "table.scan(); for a Lance or Arrow dataset, dataset.scanner().to_reader()."
        )
    return Source(len(source) if isinstance(source, Sized) else None, iter(source))


def _polars_stream(frame: Any) -> Any:
    polars = sys.modules["polars"]
    # Polars exports the addresses of Python objects, as bytes.
    if names := [name for name, kind in frame.collect_schema().items() if kind == polars.Object]:
        raise InvalidConfig(
            f"The columns of a Polars frame must not have the type Object, got {names!r:.500}. "
            "Pass frame.iter_rows(named=True)."
        )
    return frame.collect_batches() if isinstance(frame, polars.LazyFrame) else frame


def _is_instance(value: object, module: str, name: str) -> bool:
    # Another thread may still be importing the module.
    return isinstance(value, getattr(sys.modules.get(module), name, ()))


def is_repeatable(source: object, opened: Source) -> bool:
    """Return True if a source can be read again without repeating a query or a computation."""
    if isinstance(source, (str, os.PathLike)):
        return bool(opened.tables)
    return isinstance(source, Sequence) or is_frame(source) or is_arrow_table(source)


def is_frame(source: object) -> bool:
    """Return True for a pandas data frame."""
    return _is_instance(source, "pandas", "DataFrame")


def is_arrow_table(source: object) -> bool:
    """Return True for a `pyarrow.Table`."""
    return _is_instance(source, "pyarrow", "Table")


def index_columns(frame: Any) -> list[Any]:
    """Return the levels of a data frame's index that steps receive as inputs."""
    return [name for name in frame.index.names if name is not None and name not in frame.columns]


def _frame_records(frame: Any, reads: _Reads) -> Iterator[Any]:
    if not frame.columns.is_unique:
        raise InvalidConfig(
            f"The columns of a data frame must be unique, got {list(frame.columns)!r:.500}."
        )
    named = index_columns(frame)
    for start in range(0, len(frame), CHUNK_ROWS):
        part = frame.iloc[start : start + CHUNK_ROWS]
        if named:
            part = part.reset_index(named)
        check_extension_types(field for field in list_arrow_fields(part) if reads(field.name))
        yield from part.to_dict("records")


def _check_unique(names: Sequence[str], reads: _Reads, table: str) -> None:
    selected = list(filter(reads, names))
    if len(set(selected)) < len(selected):
        raise InvalidConfig(f"The columns of {table} must be unique, got {names!r:.500}.")


def _with_unread_as_null(batch: Any, reads: _Reads) -> Any:
    names = batch.schema.names
    if all(map(reads, names)):
        return batch
    nulls = sys.modules["pyarrow"].nulls(len(batch))
    columns = {name: batch[name] if reads(name) else nulls for name in names}
    return type(batch).from_pydict(columns)


def _arrow_records(batches: Iterable[Any], reads: _Reads) -> Iterator[Any]:
    for whole in batches:
        _check_unique(whole.schema.names, reads, "a table")
        check_extension_types(field for field in whole.schema if reads(field.name))
        batch = _with_unread_as_null(whole, reads)
        for start in range(0, len(batch), CHUNK_ROWS):
            part = batch.slice(start, CHUNK_ROWS)
            try:
                yield from part.to_pylist()
            except (ValueError, OverflowError):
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


def _is_compressed(name: str) -> bool:
    return name.lower().endswith(_COMPRESSIONS)


def _suffix(name: str) -> str:
    return Path(Path(name).stem if _is_compressed(name) else name).suffix.lower()


def _format(name: str) -> str | None:
    return _FORMATS.get(_suffix(name))


def _json_shape(file: InputFile) -> Literal["empty", "one_line", "lines", "document"]:
    """Return whether a file starts with an object on one line, and whether more lines follow."""
    with _open_text(file) as text:
        lines = filter(str.strip, iter(partial(text.readline, MAX_LINE_CHARS), ""))
        if not (first := next(lines, "").strip()):
            return "empty"
        if first.startswith("{"):
            with contextlib.suppress(json.JSONDecodeError, RecursionError):
                json.loads(first, parse_int=str)
                return "lines" if next(lines, "") else "one_line"
    return "document"


def _is_array(file: InputFile) -> bool:
    with _reporting_damage(file), _open_text(file) as text:
        return starts_array(text)


def _are_json_lines(files: list[InputFile]) -> bool:
    """Return whether files named .json are the shards of a table, as Spark and Ray write them."""
    are_compressed = all(_is_compressed(file.name) for file in files)
    names: dict[str, str] = {}
    for file in files[:_MAX_EXAMINED_FILES]:
        # An unavailable document fails only its own row.
        with _reporting_damage(file) if are_compressed else contextlib.suppress(*_DAMAGE):
            names[_json_shape(file)] = file.name
    if "lines" not in names and not (are_compressed and "one_line" in names):
        return False
    if "lines" in names and are_compressed:
        return True
    are_lines = "document" not in names
    _log.warning(
        "Reading JSON files such as %r with one row per %s. To choose, name shards .jsonl, or pass "
        "documents as rows of the form {'file': File(path)}.",
        names.get("lines") or names["one_line"],
        "line" if are_lines else "file",
    )
    return are_lines


def _select_underscored(names: list[str], others: list[str]) -> list[str]:
    """Return the input among names that start with an underscore. See `list_files`.

    Raises:
        InvalidConfig: Such a file is a table like the others, and may or may not hold rows.
    """
    suffixes = {*map(_suffix, others)} - {""}
    # Writers of tables describe them in files such as _manifest.json.
    tables = [name for name in names if _format(name) and _suffix(name) != ".json"]
    if not others:
        return tables or [name for name in names if type_by_name(name) or _format(name)]
    if not any(_format(name) and _suffix(name) != ".json" for name in others):
        return [
            name
            for name in names
            if name not in tables and (type_by_name(name) or _suffix(name) in suffixes)
        ]
    if tables:
        raise InvalidConfig(
            f"The name of an input table must not start with _, got {tables[0]!r}, which other "
            "readers would skip. To read it, rename it. To skip it, move it, or pass a glob such "
            f"as 'FOLDER/[!_]*{_suffix(others[0])}'."
        )
    return []


def _open_files(url: str, reads: _Reads) -> Source:
    files, skipped = list_files(url, _select_underscored)
    unknown = [file.name for file in files if _format(file.name) is None]
    ambiguous = [file for file in files if _suffix(file.name) == ".json"]
    # Plain JSON files among other documents are documents too.
    shards = [file for file in ambiguous if not unknown or _is_compressed(file.name)]
    is_named = len(files) == 1 and url.endswith(files[0].name)
    # In a folder, an array is one of several documents.
    is_array = is_named and bool(ambiguous) and _is_array(files[0])
    if not (is_array or _are_json_lines(shards)):
        unknown += [file.name for file in ambiguous]
    if unknown:
        # A single file such as "rows.xlsx" is meant as a table.
        is_table = is_named and not has_pages(type_by_name(url))
        if len(unknown) == len(files) and not is_table:
            return _open_documents(url, files, skipped)
        raise InvalidConfig(
            f"Input files must end in {', '.join(_FORMATS)}, got {unknown[0]!r}. A .json file must "
            "be one array, or have several lines with one object each. For one row per document, "
            "pass a folder without tables, or a glob such as 'receipts/*.pdf'."
        )
    # Examine every TSV file before the first row runs.
    quoting = {file: _uses_quoting(file, reads) for file in files}

    def records() -> Iterator[Any]:
        for file, is_quoted in quoting.items():
            yield from _file_records(file, reads, is_quoted=is_quoted, is_array=is_array)

    total = schema = None
    if all(_format(file.name) == "parquet" for file in files):
        total = sum(map(_count_parquet, files))
        with _reporting_damage(files[0]), files[0].open() as stream:
            schema = _parquet(stream).schema_arrow
    elif not remote_url(url) and sum(map(_text_bytes, files)) <= _MAX_COUNTED_BYTES:
        with contextlib.suppress(InvalidConfig):  # The rows before the damage still run.
            total = sum(1 for _ in records())
    # A pipe can be read only once.
    are_regular = remote_url(url) or all(Path(file.path).is_file() for file in files)
    tables = tuple(files) if are_regular else ()

    def rough_total() -> int | None:
        return None if remote_url(url) else _rough_total(files, records())

    return Source(total, records(), skipped, schema, tables, rough_total=rough_total)


def _rough_total(files: list[InputFile], records: Iterator[Any]) -> int | None:
    """Estimate the number of records in local text files from the length of the first records."""
    size = sum(map(_text_bytes, files))
    if size == math.inf:
        return None
    is_json = _format(files[0].name) == "jsonl"
    lengths = []
    with contextlib.suppress(InvalidConfig):  # Reading the rows reports the damage.
        for record in itertools.islice(records, CHUNK_ROWS):
            if isinstance(record, Unreadable):
                continue
            if is_json:
                line = json.dumps(record, ensure_ascii=False)
            else:
                line = ",".join(map(str, record.values()))
            lengths.append(len(line.encode(errors="replace")) + 1)
    return round(size * len(lengths) / sum(lengths)) if lengths else None


def _open_documents(url: str, files: list[InputFile], skipped: tuple[str, ...]) -> Source:
    File(url)  # Rejects a query, which the locations of the files would lack.
    return Source(len(files), map(_document, files), skipped)


def _document(file: InputFile) -> Document | Unreadable:
    try:
        return Document(file)
    except InvalidConfig:
        return Unreadable(f"The key {file.name!r} must not contain '?'. Rename it.", file.name)


@contextlib.contextmanager
def _reporting_damage(file: InputFile) -> Iterator[None]:
    try:
        yield
    except AgentRaftError:
        raise
    except _DAMAGE as error:
        raise InvalidConfig(
            f"The input {file.name} is unavailable, incomplete or invalid: {error}"
        ) from error


def _text_bytes(file: InputFile) -> float:
    """Return the size of a local file, or infinity if it is compressed or not a regular file."""
    path = Path(file.path)
    is_text = _FORMATS.get(path.suffix.lower()) in ("csv", "tsv", "jsonl")
    return path.stat().st_size if is_text and path.is_file() else math.inf


def _count_parquet(file: InputFile) -> int:
    with _reporting_damage(file), file.open() as stream:
        return int(_parquet(stream).metadata.num_rows)


def _parquet(stream: IO[bytes]) -> Any:
    with importing_extra("Reading Parquet files", "batch"):
        from pyarrow import parquet  # noqa: PLC0415
    return parquet.ParquetFile(
        stream,
        buffer_size=1024 * 1024,
        pre_buffer=False,
        coerce_int96_timestamp_unit="us",  # Nanoseconds overflow silently after the year 2262.
        page_checksum_verification=True,
    )


def _parquet_records(file: InputFile, reads: _Reads) -> Iterator[Any]:
    with file.open() as stream:
        table = _parquet(stream)
        metadata = table.metadata.metadata or {}
        is_legacy = metadata.get(b"org.apache.spark.version", b"").startswith(b"2.") or any(
            key in metadata for key in _SPARK_LEGACY_KEYS
        )
        reason = (
            f"A date before {_FIRST_PORTABLE_YEAR} in {file.name} uses Spark's legacy calendar. "
            "Write the file with the rebase mode CORRECTED."
        )
        for record in _arrow_records(table.iter_batches(CHUNK_ROWS, use_threads=False), reads):
            is_shifted = is_legacy and _has_early_date(record)
            yield Unreadable(reason, repr(record)) if is_shifted else record


def _has_early_date(value: object) -> bool:
    if isinstance(value, (dict, list, tuple)):
        return any(map(_has_early_date, value.values() if isinstance(value, dict) else value))
    return isinstance(value, dt.date) and value.year < _FIRST_PORTABLE_YEAR


def _decompress(raw: IO[bytes], name: str) -> Any:
    if not _is_compressed(name):
        return raw
    if name.lower().endswith(".gz"):
        return gzip.GzipFile(fileobj=raw)
    # Unlike the package zstandard, pyarrow reports a file that is cut off.
    with importing_extra("Reading Zstandard files", "batch"):
        import pyarrow as pa  # noqa: PLC0415
    return pa.CompressedInputStream(raw, "zstd")


@contextlib.contextmanager
def _open_text(file: InputFile) -> Iterator[IO[str]]:
    newline = "\n" if _format(file.name) == "jsonl" else ""
    with file.open() as raw:
        stream = _decompress(raw, file.name)
        with io.TextIOWrapper(stream, "utf-8-sig", "surrogateescape", newline) as text:
            yield text


class _LongLine(str):
    """The start of a line that is too long to read."""

    __slots__ = ()


def _lines(file: InputFile) -> Iterator[str]:
    with _open_text(file) as text:
        while line := text.readline(MAX_LINE_CHARS):
            if len(line) < MAX_LINE_CHARS:
                yield line
                continue
            yield _LongLine(line[:_SHOWN_LINE_CHARS])
            while line and not line.endswith("\n"):
                line = text.readline(_SKIPPED_CHARS)


def _uses_quoting(file: InputFile, reads: _Reads) -> bool:
    """Return False for a TSV file whose quotation marks are text. Both dialects are common."""
    if _format(file.name) != "tsv":
        return True
    with _reporting_damage(file):
        if not any(line.startswith('"') or '\t"' in line for line in _lines(file)):
            return False
        plain, quoted = (
            _count_rows(file, reads, is_quoted=is_quoted) for is_quoted in (False, True)
        )
    # A stray pair of quotes can hide a short line, together with the rows around it.
    if plain.is_valid == quoted.is_valid or (quoted.is_valid and plain.rows > quoted.rows):
        raise InvalidConfig(
            f"The quotation marks in {file.name} may be text or may enclose fields. Convert the "
            "file to CSV, or read it with pandas.read_table(quoting=...) and pass the data frame."
        )
    return quoted.is_valid


class _Count(NamedTuple):
    rows: int
    is_valid: bool


def _count_rows(file: InputFile, reads: _Reads, *, is_quoted: bool) -> _Count:
    with contextlib.suppress(InvalidConfig):
        counts = Counter(
            isinstance(row, dict) for row in _csv_records(file, reads, is_quoted=is_quoted)
        )
        return _Count(counts[True], not counts[False])
    return _Count(0, False)


def _file_records(
    file: InputFile, reads: _Reads, *, is_quoted: bool, is_array: bool
) -> Iterator[Any]:
    # Folder names of the form column=value are Hive partitions.
    folders = (folder.partition("=") for folder in file.name.split("/")[:-1] if "=" in folder)
    partitions = {
        urllib.parse.unquote(name): None
        if value == "__HIVE_DEFAULT_PARTITION__"
        else urllib.parse.unquote(value)
        for name, _, value in folders
    }
    with _reporting_damage(file):
        if _suffix(file.name) == ".json" and not is_array and _json_shape(file) == "document":
            raise InvalidConfig(
                f"{file.name} must have one JSON object per line, like the other input files. "
                "Correct it, or leave it out with a glob."
            )
        if _format(file.name) == "parquet":
            records = _parquet_records(file, reads)
        elif is_array:
            records = _json_records(_items(file), "Item", file.name)
        elif _format(file.name) == "jsonl":
            records = _json_records(_lines(file), "Line", file.name)
        else:
            records = _csv_records(file, reads, is_quoted=is_quoted)
        for record in records:
            yield partitions | record if partitions and isinstance(record, dict) else record


def _unique_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    if len(found := dict(pairs)) < len(pairs):
        raise ValueError("an object has the same key twice")
    return found


def _exact_float(text: str) -> float:
    value = float(text)
    exact = decimal.Decimal(text)
    printed = (repr(value), f"{value:.{_FLOAT_DIGITS - 1}g}", f"{value:.{_FLOAT_DIGITS}g}")
    if exact != value and exact not in map(decimal.Decimal, printed):
        raise ValueError("a number does not fit in a float. Write it as a string")
    return value


def _items(file: InputFile) -> Iterator[str]:
    with _open_text(file) as text:
        yield from array_items(text)


def _json_records(lines: Iterable[str], unit: str, name: str) -> Iterator[Any]:
    decoder = json.JSONDecoder(object_pairs_hook=_unique_keys, parse_float=_exact_float)
    for number, line in enumerate(lines, 1):
        if isinstance(line, _LongLine):
            reason = f"Line {number} of {name} must have fewer than {MAX_LINE_CHARS:,} characters."
            yield Unreadable(reason, str(line))
        elif line.strip():
            try:
                yield decoder.decode(line)
            except (ValueError, ArithmeticError, RecursionError) as error:
                yield Unreadable(
                    f"{unit} {number} of {name} is not valid JSON: {error}", line.strip()
                )


def _csv_records(file: InputFile, reads: _Reads, *, is_quoted: bool) -> Iterator[Any]:
    csv.field_size_limit(max(csv.field_size_limit(), _MAX_CSV_FIELD_CHARS))
    record_chars = 0

    def lines() -> Iterator[str]:
        nonlocal record_chars
        for number, line in enumerate(_lines(file), 1):
            # A quoted field that never ends reaches its own limit first, and fails only one row.
            record_chars += len(line)
            if isinstance(line, _LongLine) or record_chars > 2 * MAX_LINE_CHARS:
                # The start of the next record is unknown.
                raise InvalidConfig(
                    f"The record at line {number} of {file.name} must have fewer than "
                    f"{MAX_LINE_CHARS:,} characters. Correct or remove it."
                )
            yield line

    # Without `strict`, a stray quote silently joins the following rows into one field.
    reader = csv.reader(
        lines(),
        delimiter="\t" if _format(file.name) == "tsv" else ",",
        quoting=csv.QUOTE_MINIMAL if is_quoted else csv.QUOTE_NONE,
        strict=True,
    )
    try:
        header = next(reader, [])
    except csv.Error as error:
        raise InvalidConfig(
            f"The header of {file.name} is not valid CSV: {error}. Correct its quotes."
        ) from error
    _check_unique(header, reads, file.name)
    while True:
        first = reader.line_num + 1
        record_chars = 0
        try:
            cells = next(reader)
        except StopIteration:
            return
        except csv.Error as error:
            place = _place(first, reader.line_num, file.name)
            yield Unreadable(
                f"{place} cannot be read, probably because of a stray quote: {error}.", place
            )
            continue
        if cells and len(cells) == len(header):
            yield dict(zip(header, cells, strict=True))
        elif cells:
            yield Unreadable(
                f"{_place(first, reader.line_num, file.name)} has "
                f"{format_count(len(cells), 'field')} instead of {len(header)}.",
                repr(cells),
            )


def _place(first: int, last: int, name: str) -> str:
    return (
        f"Line {first} of {name}"
        if first == last
        else f"The record in lines {first} to {last} of {name}"
    )
