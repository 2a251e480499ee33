"""Reads the input of a batch as a stream of rows, and gives each row an identity and a task.

pandas, Arrow and Ray are recognized without importing them. Everything here blocks.

Without an id, a row that equals an earlier row fails, unless all steps are `llm` templates. It then
runs as a row of its own, whose id ends in `-2`, `-3` and so on.
"""

import contextlib
import decimal
import itertools
import json
import os
import re
import sqlite3
import sys
import time
import weakref
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from statistics import fmean
from typing import Any, NamedTuple, Protocol, cast

import msgspec
from msgspec.structs import replace

from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.settings import BatchSettings
from agentraft_ray._batch_table.table import CHUNK_ROWS, BatchTable, key_of
from agentraft_ray._core.log.tasks import TASK_INPUTS, task_record
from agentraft_ray._core.protocol.data.values import TaskRecord
from agentraft_ray._files.file import File, with_pages
from agentraft_ray._files.tables.base import Columns, Unreadable, is_blank
from agentraft_ray._util.blocking import user_threads
from agentraft_ray._util.identity import digest_of_parts
from agentraft_ray._util.stored_format import RELEASE
from agentraft_ray._values.codec import MAX_NESTING, Codec, decode_output, encode_output
from agentraft_ray._values.instances import json_value, python_scalar
from agentraft_ray.batch._columns.schema import with_locations
from agentraft_ray.batch._reading.layout import infer_layout, read_index_labels
from agentraft_ray.batch._reading.sources import Document, is_repeatable, open_source
from agentraft_ray.batch._results import error_cause
from agentraft_ray.errors import AgentRaftError, InvalidConfig, OutputNotEncodable
from agentraft_ray.limits import Limits
from agentraft_ray.pipeline import Task
from agentraft_ray.pipeline._placeholders import PLACEHOLDER

# A chunk is returned after this long, so that a slow source does not hold back the rows that it has
# already produced.
_MAX_CHUNK_S = 0.05
_MAX_ID_CHARS = 1_000
_MAX_REJECTED_BYTES = 64 * 1024  # Larger cells would slow down every scan of the batch.
_MAX_EXACT_FLOAT = 2**53  # larger integers are rounded when they become floats
_NANOSECONDS = "A time must be a whole number of microseconds. Round it, or convert it to text."
# The goal is a source for verifiers, so it must not be the prompt with its examples.
_PROMPT_GOAL = "Answer the prompt for this row."
_TITLE_HINT = " If the file has a title above its header, delete the title."
_CONTENT_ID = re.compile(r"[0-9a-f]{24}")
_SORTED = Codec(sort_keys=True, omits_locations=True)


class _Table(Protocol):
    """A data frame or a Ray Dataset."""

    @property
    def columns(self) -> Any: ...


class _ArrowStream(Protocol):
    def __arrow_c_stream__(self) -> object: ...


BatchInput = str | os.PathLike[str] | Iterable[Any] | _Table | _ArrowStream
"""A path, URL or glob, an iterable of rows, a data frame, an Arrow stream, or a Ray Dataset."""


class Narrowing(NamedTuple):
    """An earlier content of a row, which differs only by dropped columns.

    Attributes:
        columns: The columns that the row has lost.
        restored: The dropped columns that have returned with the values that the row's run has.
    """

    content: bytes
    columns: tuple[str, ...]
    restored: tuple[str, ...]


class Inputs(NamedTuple):
    """A number of rows, and the sum of their input sizes in bytes."""

    rows: int
    size: int


class InputRow(msgspec.Struct, frozen=True, array_like=True):
    """A row with its identity. An invalid row has no task, and a cause and reason instead.

    See `Entry` for `rejected_task`, `label` and `rank`. The id of a document is its path. Only a
    batch without `BatchSettings.tidies_files` reads a file's row that `is_blank`.
    """

    id: str | None
    key: str
    content: bytes
    task: TaskRecord | None
    cause: str = ""
    reason: str = ""
    answer: bytes | None = None
    rejected_task: TaskRecord | None = None
    label: bytes | None = None
    rank: int | None = None
    is_document: bool = False
    narrowing: Narrowing | None = None
    is_blank: bool = False


def is_content_id(row_id: str | None) -> bool:
    """Return True if an id has the form that rows receive without an id column."""
    return _CONTENT_ID.fullmatch(row_id or "") is not None


def comparable(value: object) -> bytes:
    """Encode decoded inputs, so that equal content has equal bytes in every file format."""
    return _SORTED.encode(_canonical(value))


def digest_content(salt: bytes, task: TaskRecord) -> bytes:
    """Return the `Entry.content` of a row with this task."""
    return _digest_content(salt, _encode_content(task))


def _encode_content(task: TaskRecord) -> bytes:
    return comparable([task.goal, decode_output(task.inputs)])


def _digest_content(salt: bytes, data: bytes) -> bytes:
    return digest_of_parts(salt, data)[:12]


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

    Args:
        checks_goal: Whether to reject a goal with a placeholder that names a column.
        on_hashed: Receives each number of bytes that is hashed. Without it, `digest` is None.

    Attributes:
        total: The number of rows, if it is known without reading them.
        is_repeatable: Whether another reader can read the same source again.
        layout: The columns of the input.
        columns: The columns of all rows that have been read.
        digest: The `current_digest` before the first row was read.

    Raises:
        InvalidConfig: The source is not supported, or its first rows lack a required column.
    """

    def __init__(
        self,
        source: BatchInput,
        settings: BatchSettings,
        limits: Limits,
        *,
        needs_goal: bool = True,
        runs_copies: bool = False,
        on_hashed: Callable[[int], None] | None = None,
    ) -> None:
        self._needs_goal = needs_goal
        self._runs_copies = runs_copies  # Whether equal rows without an id are rows of their own.
        self._settings = settings
        self._limits = limits
        opened = open_source(source, self._describe_columns())
        self.total = opened.total
        self.skipped = opened.skipped
        self.is_repeatable = is_repeatable(source, opened)
        self._records = opened.records
        self._tables = opened.tables
        self._rough_total = opened.rough_total
        self.digest = None if on_hashed is None else self.current_digest(on_hashed)
        try:
            self._ahead = self._take()
            self._check_columns()
            self._check_goal()
        except InvalidConfig:
            if opened.release is not None:
                opened.release()
            raise
        first = [*map(self._select_columns, self._ahead)]
        self.layout = infer_layout(source, opened.schema, first, settings.reads)
        self.columns: set[object] = set()
        self._labels = read_index_labels(source)
        # An empty name creates a temporary database, which moves to disk when it exceeds 2 MB.
        self._seen = sqlite3.connect("", check_same_thread=False)
        # A thread may still be reading after a cancellation, and closing SQLite then crashes.
        weakref.finalize(self, self._seen.close).atexit = False
        self._seen.execute("CREATE TABLE seen (key TEXT PRIMARY KEY, count INTEGER) WITHOUT ROWID")

    def _required_columns(self) -> list[tuple[str, str]]:
        """Return the columns that the rows must have, each after the setting that names it."""
        settings = self._settings
        wanted = [
            ("id_column", settings.id_column),
            ("answer_column", settings.answer_column),
            ("goal", "goal" if settings.goal is None and self._needs_goal else None),
            *(("selected_columns", column) for column in settings.columns or ()),
        ]
        return [(setting, column) for setting, column in wanted if column is not None]

    def _describe_columns(self) -> Columns:
        named = tuple(column for _, column in self._required_columns())
        return Columns(named, self._settings.reads, is_verbatim=not self._settings.tidies_files)

    def current_digest(self, advance: Callable[[int], None]) -> bytes | None:
        """Return a digest of the files and settings that determine the rows, or None if unknown."""
        settings = self._settings
        columns = settings.id_column, settings.answer_column, settings.goal, settings.columns
        options = self._needs_goal, self._runs_copies, self._limits
        rules = repr((RELEASE, columns, options)).encode()
        with contextlib.suppress(OSError):  # Reading the rows reports the error.
            if self._tables:
                return digest_of_parts(rules, *(file.digest(advance) for file in self._tables))
        return None

    def estimate_tasks(self) -> Inputs | None:
        """Estimate the number and size of all tasks before the first `read`, or return None.

        The first rows stand for all rows. No row is consumed, and no document is read.
        """
        rows = self._rough_total() if self.total is None else self.total
        sizes = []
        for record in (record for record in self._ahead if not isinstance(record, Unreadable)):
            with contextlib.suppress(AgentRaftError):
                cells = with_locations(_cell(dict(_as_mapping(self._select_columns(record)))))
                sizes.append(len(encode_output(cells, TASK_INPUTS)))
        if rows is None or not sizes:
            return None
        return Inputs(rows, round(rows * (fmean(sizes) + len(self._settings.goal or ""))))

    def _take(self) -> list[Any]:
        records = []
        deadline = time.monotonic() + _MAX_CHUNK_S
        for record in self._records:
            records.append(record)
            if len(records) == CHUNK_ROWS or time.monotonic() > deadline:
                break
        return records

    def _check_columns(self) -> None:
        """Report a misspelled column before it fails every row."""
        for setting, column in self._required_columns():
            with_names = (Mapping, Task) if setting == "selected_columns" else (Mapping,)
            while not any(_has_column(record, column) for record in self._ahead):
                more = (
                    list(itertools.islice(self._records, 1))
                    if len(self._ahead) < CHUNK_ROWS
                    else []
                )
                self._ahead += more
                names = {
                    str(name): None
                    for record in self._ahead
                    if not more and isinstance(record, with_names)
                    for name in _as_mapping(record)
                }
                if names:
                    fix = (
                        "Pass goal= or --goal"
                        if setting == "goal"
                        else f"Correct the {setting.replace('_', ' ')}"
                    )
                    raise InvalidConfig(
                        f"The rows must have a column {column!r}, got {list(names)!r:.500}. {fix}."
                        + (_TITLE_HINT if self._tables else "")
                    )
                if not more:
                    break

    def _check_goal(self) -> None:
        for found in PLACEHOLDER.finditer(self._settings.goal or ""):
            if found["escape"] or not found["name"]:
                continue
            names = {found["name"], re.split(r"[.\[!:|]", found["name"])[0].strip()}
            if any(names & _as_mapping(record).keys() for record in self._ahead):
                raise InvalidConfig(
                    f"goal must not have a placeholder for a column, got {found[0]!r:.100}, which "
                    "would not be filled in. Move it to the prompt of llm(), or give each row its "
                    "own goal in a column 'goal'."
                )

    def _select_columns(self, record: Any) -> Any:
        """Return a record with only the columns that the batch reads."""
        if self._settings.columns is None or not isinstance(record, Task | Mapping):
            return record
        if isinstance(record, Document):  # Its only column is selected.
            return record
        reads = self._settings.reads
        cells = {name: cell for name, cell in _as_mapping(record).items() if reads(str(name))}
        return Task(record.goal, cells, record.id) if isinstance(record, Task) else cells

    async def chunks(self, salt: bytes) -> AsyncIterator[list[InputRow]]:
        """Yield the rows in chunks, which are read in a thread."""
        while rows := await user_threads.run(self.read, salt):
            yield rows

    def read(self, salt: bytes) -> list[InputRow]:
        """Return the next rows, or an empty list at the end."""
        records = self._ahead or self._take()
        self._ahead = []
        rows = [self._row(self._select_columns(record), salt) for record in records]
        if self._tables and not self._settings.tidies_files:
            blanks = (
                isinstance(record, dict) and bool(record) and is_blank(record.values())
                for record in records
            )
            return [replace(row, is_blank=blank) for row, blank in zip(rows, blanks, strict=True)]
        return rows

    def _row(self, record: Any, salt: bytes) -> InputRow:
        row_id = None
        task = None
        stored = None
        problem = ("", "")
        column = self._settings.id_column
        answer = None
        record, known = _split(record, self._settings.answer_column)
        try:
            if isinstance(record, Unreadable):
                problem = ("UnreadableRow", record.reason)
                data = record.text.encode(errors="replace")
            else:
                task = self._task(record)
                row_id = text_of_id(task.inputs.get(column) if column else task.id)
                task = Task(_validate_goal(task.goal), task.inputs, row_id or "")
                stored = task_record(task, self._limits)
                self.columns.update(task.inputs)
                data = _encode_content(stored)
                answer = encode_answer(known)
        except AgentRaftError as error:
            failure = error_cause(error)
            problem = failure["cause"], failure["reason"]
            if isinstance(error, OutputNotEncodable):  # The row's author knows no such output.
                problem = "UnreadableRow", failure["reason"].removeprefix(f"{failure['cause']}: ")
            data = _stable_text(record).encode(errors="replace")
        content = _digest_content(salt, data)
        if row_id is None and not problem[0]:
            if column or isinstance(record, Task):
                problem = ("MissingId", f"The row has no value in {column or 'Task.id'!r}.")
            else:
                assert task is not None
                row_id = digest_of_parts(
                    comparable(decode_output(encode_output(task.inputs, TASK_INPUTS)))
                ).hex()[:24]
                if self._runs_copies and (copies := self._count(f"content {row_id}")):
                    row_id += f"-{copies + 1}"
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
        cause, reason = problem
        keeps_cells = cause and not isinstance(record, Unreadable)
        return InputRow(
            id=row_id,
            key=key_of(salt, identity, occurrence),
            content=content,
            task=None if cause else stored,
            cause=cause,
            reason=reason,
            answer=answer,
            rejected_task=_build_rejected_task(record) if keeps_cells else None,
            label=None if self._labels is None else _encode_label(next(self._labels)),
            is_document=isinstance(record, Document) and not cause,
        )

    def _task(self, record: Any) -> Task:
        if isinstance(record, Task):
            return record
        inputs = _cell(dict(record) if isinstance(record, Mapping) else {"item": record})
        goal = self._settings.goal
        if goal is None:
            goal = inputs.get("goal" if isinstance(record, Mapping) else "item")
        if not self._needs_goal and not isinstance(goal, str):
            goal = _PROMPT_GOAL
        return Task(cast("str", goal), inputs, record.id if isinstance(record, Document) else "")

    def _count(self, key: str) -> int:
        """Return how often a key has been read before."""
        found = self._seen.execute("SELECT count FROM seen WHERE key = ?", (key,)).fetchone()
        count: int = 0 if found is None else found[0]
        self._seen.execute("INSERT OR REPLACE INTO seen VALUES (?, ?)", (key, count + 1))
        return count


async def read_with_original_keys(
    reader: RowReader, table: BatchTable, head: Head
) -> AsyncIterator[list[InputRow]]:
    """Yield the chunks of an input, in which each renamed row has its original key."""
    async for rows in reader.chunks(head.salt):
        keys = await table.resolve_keys(head, [row.key for row in rows])
        yield [replace(row, key=key) for row, key in zip(rows, keys, strict=True)]


def _split(record: Any, answer_column: str | None) -> tuple[Any, Any]:
    """Return a copy of a record without its known answer, and the answer."""
    if answer_column is None or not isinstance(record, Task | Mapping):
        return record, None
    cells = dict(record.inputs if isinstance(record, Task) else record)
    answer = cells.pop(answer_column, None)
    return Task(record.goal, cells, record.id) if isinstance(record, Task) else cells, answer


def encode_answer(cell: Any) -> bytes | None:
    """Return the encoded known answer in a cell, or None if the cell is blank."""
    answer = _cell(cell)
    return None if is_blank([answer]) else encode_output(answer, TASK_INPUTS)


def _as_mapping(record: Any) -> Mapping[Any, Any]:
    if isinstance(record, Task):
        return record.inputs
    return record if isinstance(record, Mapping) else {"item": record}


def _build_rejected_task(record: Any) -> TaskRecord:
    """Return the cells of an invalid row that can be stored, for the table of results."""
    cells: dict[Any, Any] = {}
    for name, value in _as_mapping(record).items():
        with contextlib.suppress(AgentRaftError):
            cell = {name: with_locations(_cell(value))}
            if len(encode_output(cell, TASK_INPUTS)) <= _MAX_REJECTED_BYTES:
                cells |= cell
    return TaskRecord("", encode_output(cells, TASK_INPUTS), "")


def _encode_label(label: object) -> bytes:
    try:
        return encode_output(_cell(label))
    except AgentRaftError:  # For example a period or an interval.
        return encode_output(str(label))


def _validate_goal(goal: object) -> str:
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
    cells = _as_mapping(record)
    return repr(
        [
            (
                name,
                value
                if isinstance(value, (str, int, float, bytes, File))
                else type(value).__name__,
            )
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
    if kind is File and value.location:  # The file may have been corrected since the last run.
        return with_pages(File(value.location), value.pages)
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
    if value.dtype.kind in "mM" and numpy.datetime_data(value.dtype)[0] == "ns":
        exact = value
        value = value.astype(f"{value.dtype.kind}8[us]")
        if not numpy.array_equal(exact, value, equal_nan=True):
            raise InvalidConfig(_NANOSECONDS)
    if isinstance(value, numpy.ndarray):
        plain = value.tolist()
    elif value.dtype.kind not in "mM":
        plain = python_scalar(value)
    else:
        plain = value.item()
    return plain if plain is value else _cell(plain, depth + 1)


def _pandas_cell(value: Any) -> Any:
    pandas = sys.modules["pandas"]
    if value is pandas.NaT or value is pandas.NA:
        return None
    if isinstance(value, (pandas.Timestamp, pandas.Timedelta)):
        _numpy_cell(value.asm8, 0)  # Rejects nanoseconds.
    if isinstance(value, pandas.Timestamp):
        return value.to_pydatetime(warn=False)
    return value.to_pytimedelta() if isinstance(value, pandas.Timedelta) else value
