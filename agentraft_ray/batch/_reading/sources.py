"""Reads the records of files, tables and iterables exactly, or rejects them.

pandas, Polars, Arrow and Ray are recognized without importing them. Everything here blocks.

An iterable is read a few hundred rows ahead, in a thread.
"""

import contextlib
import itertools
import json
import logging
import math
import os
import sys
import urllib.parse
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Sized
from functools import partial
from pathlib import Path
from typing import Any, Literal, NamedTuple

from agentraft_ray._batch_table.table import CHUNK_ROWS
from agentraft_ray._files.file import File
from agentraft_ray._files.media_types import has_pages, type_by_name
from agentraft_ray._files.object_stores import remote_url
from agentraft_ray._files.tables.arrow import arrow_records, open_parquet
from agentraft_ray._files.tables.base import (
    DAMAGE,
    Columns,
    TableFile,
    Unreadable,
    reporting_damage,
)
from agentraft_ray._files.tables.extension_types import check_extension_types, list_arrow_fields
from agentraft_ray._files.tables.files import FORMATS, read_table, table_format, table_suffix
from agentraft_ray._files.tables.json_arrays import is_json_array
from agentraft_ray._files.tables.lines import MAX_LINE_CHARS, is_compressed, open_lines
from agentraft_ray._util.text_files import NotText
from agentraft_ray.batch._reading.arrow_streams import open_stream
from agentraft_ray.batch._reading.input_files import InputFile, list_files
from agentraft_ray.errors import InvalidConfig

_log = logging.getLogger("agentraft_ray")

_MAX_COUNTED_BYTES = 16 * 1024 * 1024  # Counting the rows of more text would delay the first row.
_MAX_EXAMINED_FILES = 32  # A folder in an object store may hold a million JSON documents.
_ALL_COLUMNS = Columns()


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


def open_source(source: Any, columns: Columns = _ALL_COLUMNS) -> Source:
    """Open the input of a batch, or raise `InvalidConfig`.

    The records name all columns, but the values are reliable only in the used ones.
    """
    if isinstance(source, (str, os.PathLike)):
        return _open_files(os.fspath(source), columns)
    # A program chooses the names of its own table, which is also joined with the results.
    exact = Columns(is_used=columns.is_used)
    if is_frame(source):  # Arrow would change or reject the cells of its object columns.
        return Source(len(source), _frame_records(source, columns.is_used))
    if _is_instance(source, "ray.data", "Dataset"):
        # With a batch size, Ray joins blocks, which fails or converts values if their types differ.
        blocks = source.iter_batches(batch_size=None, batch_format="pyarrow")
        return Source(None, arrow_records(blocks, exact))
    if _is_instance(source, "polars", "DataFrame") or _is_instance(source, "polars", "LazyFrame"):
        source = _polars_stream(source)
    if hasattr(source, "__arrow_c_stream__"):
        stream = open_stream(source)
        records = arrow_records(stream.batches, exact)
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


def _frame_records(frame: Any, reads: Callable[[str], bool]) -> Iterator[Any]:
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


def _format(name: str) -> str | None:
    """Return the format of a table in a folder, where a workbook is a document like a PDF."""
    return None if (kind := table_format(name)) == "workbook" else kind


def _as_table(file: InputFile) -> TableFile:
    return TableFile(file.name, file.open)


def _json_shape(file: InputFile) -> Literal["empty", "one_line", "lines", "document"]:
    """Return whether a file starts with an object on one line, and whether more lines follow."""
    with open_lines(_as_table(file)) as text:
        lines = filter(str.strip, iter(partial(text.readline, MAX_LINE_CHARS), ""))
        if not (first := next(lines, "").strip()):
            return "empty"
        if first.startswith("{"):
            with contextlib.suppress(json.JSONDecodeError, RecursionError):
                json.loads(first, parse_int=str)
                return "lines" if next(lines, "") else "one_line"
    return "document"


def _are_json_lines(files: list[InputFile]) -> bool:
    """Return whether files named .json are the shards of a table, as Spark and Ray write them."""
    are_compressed = all(is_compressed(file.name) for file in files)
    names: dict[str, str] = {}
    for file in files[:_MAX_EXAMINED_FILES]:
        # An unavailable document fails only its own row.
        with (
            reporting_damage(file.name) if are_compressed else contextlib.suppress(NotText, *DAMAGE)
        ):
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
    suffixes = {*map(table_suffix, others)} - {""}
    # Writers of tables describe them in files such as _manifest.json.
    tables = [name for name in names if _format(name) and table_suffix(name) != ".json"]
    if not others:
        return tables or [name for name in names if type_by_name(name) or _format(name)]
    if not any(_format(name) and table_suffix(name) != ".json" for name in others):
        return [
            name
            for name in names
            if name not in tables and (type_by_name(name) or table_suffix(name) in suffixes)
        ]
    if tables:
        raise InvalidConfig(
            f"The name of an input table must not start with _, got {tables[0]!r}, which other "
            "readers would skip. To read it, rename it. To skip it, move it, or pass a glob such "
            f"as 'FOLDER/[!_]*{table_suffix(others[0])}'."
        )
    return []


def _open_files(url: str, columns: Columns) -> Source:
    files, skipped = list_files(url, _select_underscored)
    is_named = len(files) == 1 and url.endswith(files[0].name)
    find_format = table_format if is_named else _format
    unknown = [file.name for file in files if find_format(file.name) is None]
    ambiguous = [file for file in files if table_suffix(file.name) == ".json"]
    # Plain JSON files among other documents are documents too.
    shards = [file for file in ambiguous if not unknown or is_compressed(file.name)]
    # In a folder, an array is one of several documents.
    with reporting_damage(url):
        is_array = is_named and bool(ambiguous) and is_json_array(_as_table(files[0]))
    if not (is_array or _are_json_lines(shards)):
        unknown += [file.name for file in ambiguous]
    if unknown:
        # A single file such as "rows.txt" is meant as a table.
        is_table = is_named and not has_pages(type_by_name(url))
        if len(unknown) == len(files) and not is_table:
            return _open_documents(url, files, skipped)
        raise InvalidConfig(
            f"Input files must end in {', '.join(FORMATS)}, got {unknown[0]!r}. A .json file must "
            "be one array, or have several lines with one object each. For one row per document, "
            "pass a folder without tables, or a glob such as 'receipts/*.pdf'."
        )

    def records() -> Iterator[Any]:
        for file in files:
            yield from _file_records(file, columns, is_array=is_array)

    total = schema = None
    if all(_format(file.name) == "parquet" for file in files):
        total = sum(map(_count_parquet, files))
        with reporting_damage(files[0].name), files[0].open() as stream:
            schema = open_parquet(stream).schema_arrow
        for at, name in enumerate(columns.spell(schema.names, files[0].name)):
            schema = schema.set(at, schema.field(at).with_name(name))
    elif not remote_url(url) and sum(map(_text_bytes, files)) <= _MAX_COUNTED_BYTES:
        try:
            total = sum(1 for _ in records())
        except NotText:  # Saving the file again may change its earlier rows too.
            raise
        except InvalidConfig:  # The rows before other damage still run.
            pass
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


def _text_bytes(file: InputFile) -> float:
    """Return the size of a local file, or infinity if it is compressed or not a regular file."""
    path = Path(file.path)
    is_text = FORMATS.get(path.suffix.lower()) not in (None, "parquet")
    return path.stat().st_size if is_text and path.is_file() else math.inf


def _count_parquet(file: InputFile) -> int:
    with reporting_damage(file.name), file.open() as stream:
        return int(open_parquet(stream).metadata.num_rows)


def _file_records(file: InputFile, columns: Columns, *, is_array: bool) -> Iterator[Any]:
    # Folder names of the form column=value are Hive partitions.
    folders = (folder.partition("=") for folder in file.name.split("/")[:-1] if "=" in folder)
    partitions = {
        urllib.parse.unquote(name): None
        if value == "__HIVE_DEFAULT_PARTITION__"
        else urllib.parse.unquote(value)
        for name, _, value in folders
    }
    with reporting_damage(file.name):
        if table_suffix(file.name) == ".json" and not is_array and _json_shape(file) == "document":
            raise InvalidConfig(
                f"{file.name} must have one JSON object per line, like the other input files. "
                "Correct it, or leave it out with a glob."
            )
    for _, record in read_table(_as_table(file), columns):
        yield partitions | record if partitions and isinstance(record, dict) else record
