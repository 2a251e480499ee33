"""Export of a batch's results to files. A file appears only when it is complete.

All functions in this module block.
"""

import contextlib
import errno
import os
import re
import secrets
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import IO, TYPE_CHECKING, Any, Self

from msgspec import json

from agentraft_ray._files.locations import Location, open_location
from agentraft_ray._files.object_stores import remote_url
from agentraft_ray._files.tables.delimited import csv_line, mark_as_utf8
from agentraft_ray._util.extras import require_extra
from agentraft_ray._util.ray_jobs import require_permanent
from agentraft_ray._values.instances import json_value
from agentraft_ray.batch._columns.column_types import ColumnType
from agentraft_ray.batch._columns.schema import Record, concat_tables
from agentraft_ray.batch._exporting.result_table import ResultTable
from agentraft_ray.batch._reading.input_files import matches_glob
from agentraft_ray.errors import InvalidConfig

if TYPE_CHECKING:
    from agentraft_ray.batch._exporting.workbook import Workbook


_SUFFIXES = (".parquet", ".jsonl", ".csv", ".xlsx")
_PART = re.compile(r"part-\d{5,}\.parquet")
_MAX_PART_BYTES = 32 * 1024 * 1024
_MAX_GROUP_BYTES = 4 * 1024 * 1024  # The maximum size of a Parquet row group in memory.


def _suffix(destination: str | os.PathLike[str]) -> str:
    """Return the suffix of a file, or "" for a directory."""
    url = os.fspath(destination)
    suffix = "" if url.endswith("/") or Path(url).is_dir() else Path(url).suffix.lower()
    if suffix and suffix not in _SUFFIXES:
        raise InvalidConfig(
            f"The output must end in {', '.join(_SUFFIXES)}, got {url!r}. To write a "
            "directory of Parquet files, end the path with a slash."
        )
    return suffix


def is_workbook(destination: str | os.PathLike[str]) -> bool:
    """Return whether a destination is an Excel file."""
    return _suffix(destination) == ".xlsx"


def resolve_location(location: str | os.PathLike[str]) -> str:
    """Return the absolute form of a path or URL, without symbolic links."""
    return remote_url(os.fspath(location)) or os.path.realpath(open_location(location).url)


def input_urls(source: object) -> tuple[str, ...]:
    """Return the absolute location of a batch's input, or nothing if it is not in files."""
    return (resolve_location(source),) if isinstance(source, (str, os.PathLike)) else ()


def check_destination(destination: str | os.PathLike[str], inputs: Iterable[str]) -> None:
    """Check that a batch can be exported without damaging its input.

    Args:
        destination: The file or directory to write.
        inputs: The locations from which the batch reads or has read its rows.

    Raises:
        InvalidConfig: The destination is invalid, or overlaps an input.
        MissingExtra: The format or location needs the extra `batch` or `excel`.
    """
    if os.fspath(destination) == "-":
        raise InvalidConfig(
            "The output must be a file or directory, got '-'. A table cannot be written to "
            "standard output."
        )
    for source in inputs:
        if _overlaps(destination, source):
            raise InvalidConfig(
                f"The output must be outside the input {source!r}, got "
                f"{os.fspath(destination)!r}. The results would replace the rows, or be read as "
                "new rows."
            )
    if open_location(destination).url.startswith("s3://") or _suffix(destination) in (
        "",
        ".parquet",
    ):
        _suffix(destination)
        require_extra("Exporting a batch to Parquet or S3", "batch")
    if is_workbook(destination):
        require_extra("Exporting a batch to Excel", "excel")
    require_permanent("The output", open_location(destination).url)


def check_escapable(destination: str | os.PathLike[str], columns: Mapping[str, str]) -> None:
    """Raise InvalidConfig if the escapes of a CSV file would damage the diffs of folders.

    The lines of a diff start like formulas, so no cell is both a valid patch and safe to open.
    """
    record = ColumnType("record", {name: ColumnType.parse(kind) for name, kind in columns.items()})
    paths = {path for path, _ in record.columns()}
    has_diff = any(path[-1] == "diff" and (*path[:-1], "description") in paths for path in paths)
    if has_diff and _suffix(destination) == ".csv":
        raise InvalidConfig(
            "The output for a folder's diff must be a .jsonl, .parquet or .xlsx file, got "
            f"{os.fspath(destination)!r}. Git cannot apply a diff that is escaped for "
            "spreadsheets. For a CSV file that only programs read, export with "
            "escape_formulas=False (--no-escape-formulas)."
        )


def split_destination(destination: str | os.PathLike[str]) -> tuple[Location, str]:
    """Return the folder of a destination, and its file name or "" for a directory."""
    url = open_location(destination).url
    folder, _, name = url.rpartition("/") if _suffix(destination) else (url, "", "")
    return open_location(folder or "/"), name


def list_replaced_names(folder: Location, name: str) -> list[str]:
    """Return the names that an export replaces: its file, or all existing parts."""
    return [name] if name else [info.name for info in folder.files() if _PART.fullmatch(info.name)]


def _overlaps(destination: str | os.PathLike[str], source: str) -> bool:
    """Return True if an export would replace the input, or add files to it."""
    written = PurePosixPath(resolve_location(destination))
    read = PurePosixPath(source)
    if written.is_relative_to(read):
        return not any(part.startswith((".", "_")) for part in written.relative_to(read).parts)
    if {*"*?["} & {*source} and matches_glob([*written.parts], [*read.parts]):
        return True
    return read.parent == written and _PART.fullmatch(read.name) is not None


def _records(columns: Mapping[str, list[Any]]) -> Iterator[Record]:
    return (dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True))


def _json_line(record: Record) -> str:
    # The module `json` writes the same spacing, but is several times as slow.
    return json.format(json.encode(record), indent=0).decode() + "\n"


class Exporter:
    """A writer of one file or of numbered Parquet files, which replace an earlier export."""

    def __init__(
        self,
        destination: str | os.PathLike[str],
        results: ResultTable,
        *,
        escapes: bool,
        labels: Sequence[str],
    ) -> None:
        self._escapes = escapes
        self._labels = labels
        self._results = results
        self._suffix = _suffix(destination)
        self._chunks: Iterator[Any] = (
            results.tables() if self._suffix in ("", ".parquet") else results.columns()
        )
        self._location, self._name = split_destination(destination)
        self._is_local = not self._location.url.startswith("s3://")
        self._folder = Path(self._location.url if self._is_local else tempfile.gettempdir())
        self._staged: list[Path] = []
        self._file: IO[Any] | None = None
        self._parquet: Any = None
        self._workbook: Workbook | None = None
        self._group: list[Any] = []
        self._group_bytes = 0

    def write_next(self) -> int:
        """Write the next chunk of rows and return their number, which is 0 at the end."""
        if (chunk := next(self._chunks, None)) is None:
            return 0
        file = self._file or self._start_file()
        if self._parquet is not None:
            self._group.append(chunk)
            self._group_bytes += chunk.nbytes
            if self._group_bytes >= _MAX_GROUP_BYTES:
                self._write_group()
            if not self._suffix and file.tell() >= _MAX_PART_BYTES:
                self._end_file()
            return len(chunk)
        if self._workbook is not None:
            self._workbook.write(_records(chunk))
        elif self._suffix == ".jsonl":
            columns = {name: json_value(column) for name, column in chunk.items()}
            file.writelines(map(_json_line, _records(columns)))
        else:
            flat = [*map(chunk.get, self._results.inputs), *self._results.form.flatten(chunk)]
            for row in zip(*json_value(flat), strict=True):
                file.write(csv_line(row, escapes=self._escapes))
        return len(next(iter(chunk.values())))

    def _start_file(self) -> IO[Any]:
        self._folder.mkdir(parents=True, exist_ok=True)
        path = self._folder / f".{secrets.token_hex(8)}.tmp"
        path.touch(0o600, exist_ok=False)
        self._staged.append(path)
        if self._suffix in ("", ".parquet"):
            from pyarrow import parquet  # noqa: PLC0415

            self._file = path.open("wb")
            self._parquet = parquet.ParquetWriter(
                self._file, self._results.schema, compression="zstd"
            )
        elif self._suffix == ".xlsx":
            from agentraft_ray.batch._exporting.workbook import Workbook  # noqa: PLC0415

            self._file = path.open("wb")
            self._workbook = Workbook(self._file, self._results, self._labels)
        else:
            self._file = path.open("w", encoding="utf-8", newline="")
            if self._suffix == ".csv":
                names = [*self._results.inputs, *self._results.form.columns]
                self._file.write(csv_line(names, escapes=self._escapes))
        return self._file

    def _write_group(self) -> None:
        if self._group:
            self._parquet.write_table(concat_tables(self._group))
            self._group, self._group_bytes = [], 0

    def _end_file(self) -> None:
        if self._parquet is not None:
            self._write_group()
            self._parquet.close()
        if workbook := self._workbook:
            self._workbook = None  # A failed workbook cannot be closed again.
            workbook.close()
        if self._file is not None:
            self._file.close()
        self._file = self._parquet = None

    def finish(self) -> Sequence[Path]:
        """Complete the temporary files, and return them."""
        if not self._staged:
            self._start_file()
        self._end_file()
        if self._suffix == ".csv" and self._escapes:
            mark_as_utf8(self._staged[0])
        return self._staged

    def commit(self) -> None:
        """Publish the finished files, and delete the remaining parts of an earlier export."""
        earlier = list_replaced_names(self._location, self._name)
        names = [self._name or f"part-{number:05}.parquet" for number in range(len(self._staged))]
        for name, path in zip(names, self._staged, strict=True):
            if self._is_local:
                path.replace(path.with_name(name))
            else:
                self._location.write(name, path.read_bytes())
        for name in set(earlier) - set(names):
            self._location.delete(name)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        """Delete the temporary files, and name the directory if its disk is full."""
        # Closing writes buffered data, which fails again on a full disk.
        for file in filter(None, (self._parquet, self._workbook, self._file)):
            with contextlib.suppress(OSError):
                file.close()
        for path in self._staged:
            path.unlink(missing_ok=True)
        if isinstance(error, OSError) and error.errno == errno.ENOSPC:
            message = (
                f"The disk of {self._folder} is too full for the export. The results are still in "
                "the store. Free space or choose another destination, and export again."
            )
            raise OSError(errno.ENOSPC, message) from error
