"""Reads the input of a batch as a stream of rows, and gives each row an identity and a task.

pandas, Arrow and Ray are recognized without importing them. Everything here blocks.
"""

from __future__ import annotations

import contextlib
import csv
import decimal
import gzip
import io
import itertools
import json
import os
import sqlite3
import sys
import time
import urllib.parse
import weakref
import zlib
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sized
from functools import partial
from pathlib import Path
from typing import IO, Any, NamedTuple, Protocol, cast

import msgspec
from msgspec.structs import replace

from agentraft_ray._protocol.records import TaskRecord
from agentraft_ray._runtime.outputs import TASK_INPUTS
from agentraft_ray._runtime.run_log import task_record
from agentraft_ray._util.blocking import user_threads
from agentraft_ray._util.extras import importing_extra
from agentraft_ray._util.identity import digest_of_parts
from agentraft_ray._util.locations import open_location
from agentraft_ray._values.codec import MAX_NESTING, Codec, decode_output, encode_output
from agentraft_ray._values.instances import json_value, python_scalar
from agentraft_ray.batch._outcomes import error_text
from agentraft_ray.batch._table import CHUNK_ROWS, BatchSettings
from agentraft_ray.errors import AgentRaftError, InvalidConfig
from agentraft_ray.limits import Limits
from agentraft_ray.pipeline import Task

__all__ = ["BatchInput", "InputRow", "RowReader", "key_of", "text_of_id"]

# A chunk is returned after this long, so that a slow source does not hold back the rows that it has
# already produced.
_MAX_CHUNK_S = 0.05
_MAX_ID_CHARS = 1_000
_MAX_EXACT_FLOAT = 2**53  # larger integers are rounded when they become floats
_MAX_CSV_FIELD_CHARS = 64 * 1024 * 1024
_FORMATS = {
    ".parquet": "parquet",
    ".pq": "parquet",
    ".jsonl": "jsonl",
    ".ndjson": "jsonl",
    ".csv": "csv",
    ".tsv": "tsv",
}
_SORTED = Codec(sort_keys=True)


class _Table(Protocol):
    """An Arrow table, a pandas data frame or a Ray Dataset."""

    @property
    def columns(self) -> Any: ...


BatchInput = str | os.PathLike[str] | Iterable[Any] | _Table
"""A path or `s3://` URL, an iterable of rows, a pandas or Arrow table, or a Ray Dataset."""


class _Unreadable(NamedTuple):
    """A record that cannot be parsed."""

    reason: str
    text: str


class InputRow(msgspec.Struct, frozen=True, array_like=True):
    """A row with its identity. An invalid row has no task, and a cause and reason instead."""

    id: str | None
    key: str
    content: bytes
    task: TaskRecord | None
    cause: str = ""
    reason: str = ""
    answer: bytes | None = None


def key_of(salt: bytes, row_id: str, occurrence: int = 0) -> str:
    """Return the key of the row with this id, or of one of its duplicates."""
    return digest_of_parts(salt, row_id.encode(), b"%d" % occurrence).hex()[:24]


def text_of_id(value: object) -> str | None:
    """Return an id as text, or None if it is missing.

    The ids 7, 7.0 and "7" are equal, because the type of a column changes with the file format.

    Raises:
        InvalidConfig: The id is a float that may have been rounded.

    >>> [text_of_id(value) for value in (7, 7.0, "7", ("eu", 7), float("nan"), "")]
    ['7', '7', '7', '["eu", 7]', None, None]
    """
    value = _cell(value)
    if isinstance(value, float) and abs(value) >= _MAX_EXACT_FLOAT:
        raise InvalidConfig(
            f"The row id {value!r} is a float too large to be exact. Read the id column as text "
            "or as nullable integers."
        )
    if (
        isinstance(value, decimal.Decimal)
        and value.is_finite()
        and value == value.to_integral_value()
    ):
        value = f"{value.to_integral_value():f}"
    plain = (
        value
        if isinstance(value, str)
        else json_value(_canonical(decode_output(encode_output(value))))
    )
    if plain is None or plain == "":
        return None
    text = (
        str(plain)
        if isinstance(plain, str)
        else json.dumps(plain, ensure_ascii=False, sort_keys=True)
    )
    text = text.encode(errors="backslashreplace").decode()
    return (
        text
        if len(text) <= _MAX_ID_CHARS
        else f"{text[:_MAX_ID_CHARS]}#{digest_of_parts(text.encode()).hex()[:24]}"
    )


def _canonical(value: Any) -> Any:
    """Convert whole floats to integers, because pandas stores nullable integers as floats."""
    kind = type(value)
    if kind is float:
        return int(value) if value.is_integer() and abs(value) < _MAX_EXACT_FLOAT else value
    if kind is dict:
        return {name: _canonical(item) for name, item in value.items()}
    return kind(map(_canonical, value)) if kind is list or kind is tuple else value


class RowReader:
    """A single-pass reader of input rows, whose memory use is independent of their number.

    Attributes:
        total: The number of rows, if it is known without reading them.

    Raises:
        InvalidConfig: The source is not supported, or its first rows lack the id or the goal.
    """

    skipped: tuple[str, ...] = ()

    def __init__(self, source: BatchInput, settings: BatchSettings, limits: Limits) -> None:
        self._settings = settings
        self._limits = limits
        self.total, self._records = _open(source)
        self._ahead = self._take()
        self._check_columns()
        # An empty name creates a temporary database, which moves to disk when it exceeds 2 MB.
        self._seen = sqlite3.connect("", check_same_thread=False)
        # A thread may still be reading after a cancellation, and closing SQLite then crashes.
        weakref.finalize(self, self._seen.close).atexit = False
        self._seen.execute("CREATE TABLE seen (key TEXT PRIMARY KEY, count INTEGER) WITHOUT ROWID")

    def _take(self) -> list[Any]:
        records, deadline = [], time.monotonic() + _MAX_CHUNK_S
        for record in self._records:
            records.append(record)
            if len(records) == CHUNK_ROWS or time.monotonic() > deadline:
                break
        return records

    def _check_columns(self) -> None:
        """Report a misspelled column before it fails every row."""
        wanted = {
            "id_column": self._settings.id_column,
            "answer_column": self._settings.answer_column,
            "goal": "goal" if self._settings.goal is None else None,
        }
        for setting, column in wanted.items():
            while column is not None and not any(
                _has_column(record, column) for record in self._ahead
            ):
                more = (
                    list(itertools.islice(self._records, 1))
                    if len(self._ahead) < CHUNK_ROWS
                    else []
                )
                self._ahead += more
                names = {
                    str(name): None
                    for record in self._ahead
                    if not more and isinstance(record, Mapping)
                    for name in record
                }
                if names:
                    fix = (
                        "Pass goal="
                        if setting == "goal"
                        else f"Correct the {setting.replace('_', ' ')}"
                    )
                    raise InvalidConfig(
                        f"The rows must have a column {column!r}, got {list(names)!r:.500}. {fix}."
                    )
                if not more:
                    break

    async def chunks(self, salt: bytes) -> AsyncIterator[list[InputRow]]:
        """Yield the rows in chunks, which are read in a thread."""
        while rows := await user_threads.run(self.read, salt):
            yield rows

    def read(self, salt: bytes) -> list[InputRow]:
        """Return the next rows, or an empty list at the end."""
        records, self._ahead = self._ahead or self._take(), []
        return [self._row(record, salt) for record in records]

    def _row(self, record: Any, salt: bytes) -> InputRow:
        row_id, task, stored, problem = None, None, None, ("", "")
        column, answer = self._settings.id_column, None
        record, known = _split(record, self._settings.answer_column)
        try:
            if isinstance(record, _Unreadable):
                problem, data = (
                    ("UnreadableRow", record.reason),
                    record.text.encode(errors="replace"),
                )
            else:
                task = self._task(record)
                row_id = text_of_id(task.inputs.get(column) if column else task.id)
                task = Task(_checked_goal(task.goal), task.inputs, row_id or "")
                stored = task_record(task, self._limits)
                data = _SORTED.encode([stored.goal, _canonical(decode_output(stored.inputs))])
                answer = None if known is None else encode_output(known, TASK_INPUTS)
        except AgentRaftError as error:
            problem, data = error_text(error), _stable_text(record).encode(errors="replace")
        content = digest_of_parts(salt, data)[:12]
        if row_id is None and not problem[0]:
            if column or isinstance(record, Task):
                problem = ("MissingId", f"The row has no value in {column or 'Task.id'!r}.")
            else:
                assert task is not None
                row_id = digest_of_parts(
                    _SORTED.encode(
                        _canonical(decode_output(encode_output(task.inputs, TASK_INPUTS)))
                    )
                ).hex()[:24]
        if stored is not None:
            is_graded = self._settings.answer_column is not None
            stored = replace(stored, id=row_id or "", is_graded=is_graded)
        identity = f"\0{content.hex()}" if row_id is None else row_id
        occurrence = self._count(key_of(salt, identity))
        if occurrence and row_id is not None:
            same = (
                "id" if column or isinstance(record, Task) else "content, and there is no id_column"
            )
            problem = ("DuplicateId", f"An earlier row has the same {same}.")
        return InputRow(
            row_id,
            key_of(salt, identity, occurrence),
            content,
            None if problem[0] else stored,
            *problem,
            answer,
        )

    def _task(self, record: Any) -> Task:
        if isinstance(record, Task):
            return record
        inputs = _cell(dict(record) if isinstance(record, Mapping) else {"item": record})
        goal = self._settings.goal
        if goal is None:
            goal = inputs.get("goal" if isinstance(record, Mapping) else "item")
        return Task(cast("str", goal), inputs, "")

    def _count(self, key: str) -> int:
        """Return how often a key has been read before."""
        found = self._seen.execute("SELECT count FROM seen WHERE key = ?", (key,)).fetchone()
        count: int = 0 if found is None else found[0]
        self._seen.execute("INSERT OR REPLACE INTO seen VALUES (?, ?)", (key, count + 1))
        return count


def _split(record: Any, answer_column: str | None) -> tuple[Any, Any]:
    """Return a copy of a record without its known answer, and the answer. Blank text is None."""
    if answer_column is None or not isinstance(record, Task | Mapping):
        return record, None
    cells = dict(record.inputs if isinstance(record, Task) else record)
    answer = _cell(cells.pop(answer_column, None))
    return (
        Task(record.goal, cells, record.id) if isinstance(record, Task) else cells,
        None if isinstance(answer, str) and not answer.strip() else answer,
    )


def _checked_goal(goal: object) -> str:
    if not isinstance(goal, str):
        raise InvalidConfig(
            f"The goal of a row must be a string, got {type(goal).__name__}. Pass goal= to set it "
            "for all rows."
        )
    return goal


def _has_column(record: Any, column: str) -> bool:
    if isinstance(record, Task):
        return column == "goal" or column in record.inputs
    return isinstance(record, Mapping) and column in record


def _stable_text(record: Any) -> str:
    """Describe a row that cannot be encoded, without the addresses that `repr` may contain."""
    cells = (
        record.inputs
        if isinstance(record, Task)
        else record
        if isinstance(record, Mapping)
        else {"item": record}
    )
    return repr(
        [
            (name, value if isinstance(value, (str, int, float, bytes)) else type(value).__name__)
            for name, value in cells.items()
        ]
    )


def _cell(value: Any, depth: int = 0) -> Any:
    """Convert arrays to lists, NaN, NaT and NA to None, and times to microseconds."""
    kind = type(value)
    if kind is float:
        return None if value != value else value  # noqa: PLR0124 - NaN
    if kind is str or depth > MAX_NESTING:  # the codec reports values that are nested too deeply
        return value
    if kind is dict:
        return {name: _cell(item, depth + 1) for name, item in value.items()}
    if kind is list or kind is tuple:
        return kind(_cell(item, depth + 1) for item in value)
    library = kind.__module__.partition(".")[0]
    if library == "numpy":
        return _numpy_cell(value, depth)
    if library == "pandas":
        return _pandas_cell(value)
    return value


def _numpy_cell(value: Any, depth: int) -> Any:
    numpy = sys.modules["numpy"]
    if not isinstance(value, (numpy.ndarray, numpy.generic)):
        return value
    if value.dtype.kind in "mM":
        value = (
            value.astype(f"{value.dtype.kind}8[us]")
            if numpy.datetime_data(value.dtype)[0] == "ns"
            else value
        )
    plain = (
        value.tolist()
        if isinstance(value, numpy.ndarray)
        else python_scalar(value)
        if value.dtype.kind not in "mM"
        else value.item()
    )
    return plain if plain is value else _cell(plain, depth + 1)


def _pandas_cell(value: Any) -> Any:
    pandas = sys.modules["pandas"]
    if value is pandas.NaT or value is pandas.NA:
        return None
    if isinstance(value, pandas.Timestamp):
        return value.to_pydatetime(warn=False)
    return value.to_pytimedelta() if isinstance(value, pandas.Timedelta) else value


# --- sources ---


def _open(source: Any) -> tuple[int | None, Iterator[Any]]:
    """Return the number of records in the source (None if unknown), and an iterator over them."""
    if isinstance(source, (str, os.PathLike)):
        return _open_files(os.fspath(source))
    if _is_instance(source, "pandas", "DataFrame"):
        return len(source), _frame_records(source)
    if _is_instance(source, "pyarrow", "Table"):
        return len(source), _arrow_records(source.to_batches())
    if _is_instance(source, "pyarrow", "RecordBatch"):
        return len(source), _arrow_records([source])
    if _is_instance(source, "pyarrow", "RecordBatchReader"):
        return None, _arrow_records(source)
    if _is_instance(source, "ray.data", "Dataset"):
        # With a batch size, Ray joins blocks, which fails or converts values if their types differ.
        return None, _arrow_records(source.iter_batches(batch_size=None, batch_format="pyarrow"))
    # Iterating over such a table would yield its columns instead of its rows.
    is_other_table = hasattr(source, "__arrow_c_stream__") or hasattr(source, "__dataframe__")
    if isinstance(source, (Mapping, bytes)) or is_other_table or not isinstance(source, Iterable):
        kinds = "an iterable of rows, a path, a pandas or Arrow table, or a Ray Dataset"
        raise InvalidConfig(
            f"The rows of a batch must be {kinds}, got "
            f"{type(source).__module__}.{type(source).__name__}."
        )
    return len(source) if isinstance(source, Sized) else None, iter(source)


def _is_instance(value: object, module: str, name: str) -> bool:
    return module in sys.modules and isinstance(value, getattr(sys.modules[module], name))


def _frame_records(frame: Any) -> Iterator[Any]:
    if not frame.columns.is_unique:
        raise InvalidConfig(
            f"The columns of a data frame must be unique, got {list(frame.columns)!r:.500}."
        )
    named = [name for name in frame.index.names if name is not None and name not in frame.columns]
    for start in range(0, len(frame), CHUNK_ROWS):
        part = frame.iloc[start : start + CHUNK_ROWS]
        yield from (part.reset_index(named) if named else part).to_dict("records")


def _arrow_records(batches: Iterable[Any]) -> Iterator[Any]:
    for batch in batches:
        if len(set(names := batch.schema.names)) < len(names):
            raise InvalidConfig(f"The columns of a table must be unique, got {names!r:.500}.")
        for start in range(0, len(batch), CHUNK_ROWS):
            part = batch.slice(start, CHUNK_ROWS)
            try:
                yield from part.to_pylist()
            except (ValueError, OverflowError):
                # Some row contains invalid UTF-8, or a date that Python cannot represent.
                yield from (_arrow_record(part.slice(row, 1)) for row in range(len(part)))


def _arrow_record(row: Any) -> Any:
    cells, reason = {}, ""
    for name, column in zip(row.schema.names, row.columns, strict=True):
        try:
            cells[name] = column[0].as_py()
        except (ValueError, OverflowError) as error:
            reason = f"The value in {name!r} cannot be read: {type(error).__name__}: {error}"
    return _Unreadable(reason, repr(cells)) if reason else cells


class _File(NamedTuple):
    name: str
    open: Callable[[], IO[bytes]]

    @property
    def format(self) -> str | None:
        return _FORMATS.get(Path(self.name.lower().removesuffix(".gz")).suffix)


def _open_files(url: str) -> tuple[int | None, Iterator[Any]]:
    files = _list_files(url)
    if unknown := [file.name for file in files if file.format is None]:
        raise InvalidConfig(
            f"Input files must end in {', '.join(_FORMATS)}, got {unknown[0]!r} in {url!r}."
        )
    total = None
    if all(file.format == "parquet" for file in files):
        total = sum(map(_count_parquet, files))
    return total, itertools.chain.from_iterable(map(_file_records, files))


def _list_files(url: str) -> list[_File]:
    """Return the file that a URL names, or the files under it in the order of their names."""
    location = open_location(url)
    if location.url.startswith("s3://"):
        with importing_extra("Reading a batch from S3", "batch"):
            from pyarrow import fs  # noqa: PLC0415
        system, root = location.arrow()
        is_file, opener = (
            system.get_file_info(root).type == fs.FileType.File,
            system.open_input_file,
        )
    else:
        root = location.url
        is_file, opener = Path(root).is_file(), lambda path: Path(path).open("rb")  # noqa: SIM115
    if is_file:
        return [_File(Path(root).name, partial(opener, root))]
    names = [
        file.name
        for file in location.files()
        if not any(part.startswith((".", "_")) for part in file.name.split("/"))
    ]
    if not names:
        raise InvalidConfig(
            "The input of a batch must be a file or a non-empty directory, but no files were "
            f"found at {url!r}."
        )
    return [_File(name, partial(opener, f"{root}/{name}")) for name in names]


@contextlib.contextmanager
def _reporting_damage(file: _File) -> Iterator[None]:
    try:
        yield
    except AgentRaftError:
        raise
    except (ValueError, EOFError, zlib.error, gzip.BadGzipFile) as error:
        # pyarrow.ArrowInvalid is a ValueError.
        raise InvalidConfig(f"The input {file.name} is incomplete or invalid: {error}") from error


def _count_parquet(file: _File) -> int:
    with file.open() as stream, _reporting_damage(file):
        return int(_parquet(stream).metadata.num_rows)


def _parquet(stream: IO[bytes]) -> Any:
    with importing_extra("Reading Parquet files", "batch"):
        from pyarrow import parquet  # noqa: PLC0415
    return parquet.ParquetFile(stream, buffer_size=1024 * 1024, pre_buffer=False)


def _file_records(file: _File) -> Iterator[Any]:
    # Folder names of the form column=value are Hive partitions.
    folders = (folder.partition("=") for folder in file.name.split("/")[:-1] if "=" in folder)
    partitions = {
        name: None if value == "__HIVE_DEFAULT_PARTITION__" else urllib.parse.unquote(value)
        for name, _, value in folders
    }
    with contextlib.ExitStack() as stack, _reporting_damage(file):
        stream: Any = stack.enter_context(file.open())
        if file.format == "parquet":
            records = _arrow_records(_parquet(stream).iter_batches(CHUNK_ROWS, use_threads=False))
        else:
            stream = (
                stack.enter_context(gzip.open(stream))
                if file.name.lower().endswith(".gz")
                else stream
            )
            newline = "\n" if file.format == "jsonl" else ""
            text = io.TextIOWrapper(
                stream, encoding="utf-8-sig", errors="surrogateescape", newline=newline
            )
            records = (
                _jsonl_records(text, file.name)
                if file.format == "jsonl"
                else _csv_records(text, file)
            )
        for record in records:
            yield partitions | record if partitions and isinstance(record, dict) else record


def _jsonl_records(lines: Iterable[str], name: str) -> Iterator[Any]:
    for number, line in enumerate(lines, 1):
        if line.strip():
            try:
                yield json.loads(line)
            except (ValueError, RecursionError) as error:
                yield _Unreadable(
                    f"Line {number} of {name} is not valid JSON: {error}", line.strip()
                )


def _csv_records(lines: Iterable[str], file: _File) -> Iterator[Any]:
    csv.field_size_limit(max(csv.field_size_limit(), _MAX_CSV_FIELD_CHARS))
    # Without `strict`, a stray quote silently joins the following rows into one field.
    reader = csv.reader(lines, delimiter="\t" if file.format == "tsv" else ",", strict=True)
    try:
        header = next(reader, [])
    except csv.Error as error:
        raise InvalidConfig(
            f"The header of {file.name} is not valid CSV: {error}. Correct its quotes."
        ) from error
    if len(set(header)) < len(header):
        raise InvalidConfig(f"The columns of {file.name} must be unique, got {header!r:.500}.")
    while True:
        first = reader.line_num + 1
        try:
            cells = next(reader)
        except StopIteration:
            return
        except csv.Error as error:
            place = _place(first, reader.line_num, file.name)
            yield _Unreadable(
                f"{place} cannot be read, probably because of a stray quote: {error}.", place
            )
            continue
        if cells and len(cells) == len(header):
            yield dict(zip(header, cells, strict=True))
        elif cells:
            yield _Unreadable(
                f"{_place(first, reader.line_num, file.name)} has {len(cells)} fields instead of "
                f"{len(header)}.",
                repr(cells),
            )


def _place(first: int, last: int, name: str) -> str:
    return (
        f"Line {first} of {name}"
        if first == last
        else f"The record in lines {first} to {last} of {name}"
    )
