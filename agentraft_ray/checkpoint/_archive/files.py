"""The files of an archive: their names, their indexes, and their retention.

`PREFIX/NAME.parquet` has the runs. `PREFIX/_index/NAME` has a summary of each run, so that listing
runs takes one request for each file and does not import pyarrow. The file of a batch's page also
has `PREFIX/_rows/NAME`, with the entries of its rows. Only a deletion of data changes a file.

The marker `PREFIX/_superseded/NAME` hides a file from `open_dataset`. It never causes a deletion,
because a restored store may still use the file.

A file's name contains its expiry, so that retention needs neither the catalog nor the settings of
the deleting process. It also contains the format, because an erasure would miss the files of
another format.
"""

import errno
import os
import re
import secrets
import time
import zlib
from collections import Counter
from collections.abc import Container, Sequence
from functools import cached_property, partial
from pathlib import Path
from typing import Any
from urllib.parse import quote

import msgspec
from msgspec.structs import replace

from agentraft_ray._files.locations import Location, open_location
from agentraft_ray._util.extras import importing_extra
from agentraft_ray._util.stored_format import FORMAT, other_format
from agentraft_ray.checkpoint._archive.parquet import (
    FinishedRun,
    LogGroup,
    encode,
    revise_file,
    row_groups,
    schema,
)
from agentraft_ray.checkpoint.directories import data_directory
from agentraft_ray.errors import StoreError

_STEM = r"\d{8}T\d{6}Z-(\d+)-[0-9a-f]{8}"
# A store neither reads nor deletes the files of another format.
_NAME = re.compile(rf"{_STEM}-v{FORMAT}")
_ANY_FILE = re.compile(rf"{_STEM}(?:-v(?P<format>\d+))?\.parquet\Z")
# Matches the temporary files that a killed process has left behind.
_STAGED = re.compile(r"\.[0-9a-f]{16}\.tmp")
_STAGED_MAX_AGE_S = 3600
_PART = re.compile(r"\A_(?:index|rows|superseded)/")


class RunEnd(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The fields of a sealed run that an archived run has in its tombstone, as they are stored."""

    admission: bytes
    token: bytes
    append_id: bytes
    retention: bytes


class IndexRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One run in the index of an archive file.

    `label` and `last` (the run's last record) are encrypted if the log is.
    """

    finished_us: int
    run_id: str
    outcome: str
    head: bytes
    record_count: int
    size_bytes: int
    label: bytes
    committed: int | None
    last: bytes
    group: int
    restored: bytes = b""
    end: RunEnd | None = None


class FileIndex(msgspec.Struct, frozen=True, array_like=True, dict=True):
    """The index of an archive file.

    Attributes:
        file_bytes: The size of the Parquet file.
        rows: One row per run, oldest first.
        batch: The name of the batch, if this is the file of a page.
        groups: The number of row groups in the file of a page.
    """

    file_bytes: int
    rows: list[IndexRow]
    batch: str = ""
    groups: int = 0

    @cached_property
    def row_numbers(self) -> dict[str, int]:
        """The number of each run's row, by run id."""
        return {row.run_id: number for number, row in enumerate(self.rows)}


class PageRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The key of a batch row, and its stored entry.

    The entry is None if it has left the page, and empty if it was erased.
    """

    key: str
    entry: bytes | None


class PageContent(msgspec.Struct, frozen=True):
    """The three parts of a page's file. `rows` has the rows by position."""

    data: bytes
    index: FileIndex
    rows: dict[int, PageRow]


def new_name(finished_us: int, expires_s: int) -> str:
    """Return a unique file name from the first run's finish time and the file's expiry time."""
    finished = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(finished_us // 1_000_000))
    return f"{finished}-{expires_s}-{secrets.token_hex(4)}-v{FORMAT}"


def expiry_of(name: str) -> int:
    """Return the time at which a file expires, in seconds since the epoch."""
    return int(name.split("-")[1])


def encode_file(runs: Sequence[FinishedRun]) -> tuple[bytes, FileIndex]:
    """Return the Parquet file of these runs, and its index."""
    groups = list(row_groups(runs))
    data = encode(groups)
    return data, FileIndex(
        len(data), [_index_row(run, number) for number, group in enumerate(groups) for run in group]
    )


def encode_page(
    batch: str,
    rows: dict[int, PageRow],
    runs: Sequence[tuple[FinishedRun, RunEnd]],
    earlier: PageContent | None,
    removed: set[str],
) -> PageContent:
    """Return a page with these rows and runs, and the runs of an earlier file except `removed`."""
    ends = {run.run_id: end for run, end in runs}
    groups = list(row_groups([run for run, _ in runs])) if runs or earlier is None else []
    first = 0 if earlier is None else earlier.index.groups
    listed = [
        replace(_index_row(run, number), end=ends[run.run_id])
        for number, group in enumerate(groups, first)
        for run in group
    ]
    if earlier is None:
        data = encode(groups)
    else:
        data = revise_file(earlier.data, removed, groups) if removed or groups else earlier.data
        listed += [row for row in earlier.index.rows if row.run_id not in removed]
    listed.sort(key=lambda row: (row.finished_us, row.run_id))
    return PageContent(data, FileIndex(len(data), listed, batch, first + len(groups)), rows)


def _pack(value: object) -> bytes:
    return zlib.compress(msgspec.msgpack.encode(value), 1)


def _unpack[T](data: bytes, kind: type[T]) -> T:
    try:
        return msgspec.msgpack.decode(zlib.decompress(data), type=kind)
    except (zlib.error, msgspec.DecodeError) as error:
        raise OSError(f"the index of the file is damaged: {error}") from error


def _index_row(run: FinishedRun, group: int) -> IndexRow:
    brief = (run.label, run.committed, run.records[-1])
    return IndexRow(
        run.finished_us,
        run.run_id,
        run.outcome,
        run.head,
        len(run.records),
        run.size_bytes,
        *brief,
        group,
        run.restored,
    )


class ArchiveFiles:
    """The archive files of one store, which is identified by its key prefix.

    All methods block, and raise `OSError` on failure.
    """

    def __init__(self, location: Location, prefix: str) -> None:
        self.location = location
        self.folder = quote(prefix, safe="").replace(".", "%2E")

    def _path(self, name: str) -> str:
        # Names come from the store, and must not lead out of the folder.
        if not _NAME.fullmatch(name):
            raise FileNotFoundError(f"{name!r} is not the name of an archive file")
        return f"{self.folder}/{name}.parquet"

    def _index_path(self, name: str) -> str:
        self._path(name)
        return f"{self.folder}/_index/{name}"

    def _rows_path(self, name: str) -> str:
        self._path(name)
        return f"{self.folder}/_rows/{name}"

    def _marker_path(self, name: str) -> str:
        self._path(name)
        return f"{self.folder}/_superseded/{name}"

    def create(
        self, name: str, data: bytes, index: FileIndex, rows: dict[int, PageRow] | None = None
    ) -> None:
        """Write a file and its index, and the rows of a page.

        Names are unique, so an existing file comes from an earlier try of the same request.
        """
        self.location.create(self._index_path(name), _pack(index))
        try:
            if rows is not None:
                self.location.create(self._rows_path(name), _pack(rows))
            self.location.create(self._path(name), data)
        except OSError as error:
            # After other errors the file may still appear.
            if error.errno in {errno.ENOSPC, errno.EDQUOT} and not self.exists(name):
                self.delete(name)
            raise

    def exists(self, name: str) -> bool:
        """Return True if `create` has written both the index and the file."""
        try:
            return bool(self.location.read(self._path(name), 0, 1))
        except FileNotFoundError:
            return False

    def index(self, name: str) -> FileIndex:
        """Return the index of a file."""
        return _unpack(self.location.read(self._index_path(name)), FileIndex)

    def rows(self, name: str) -> dict[int, PageRow]:
        """Return the rows of a page's file, by position."""
        return _unpack(self.location.read(self._rows_path(name)), dict[int, PageRow])

    def page(self, name: str) -> PageContent:
        """Return the whole file of a page."""
        return PageContent(self.location.read(self._path(name)), self.index(name), self.rows(name))

    def group(self, name: str, file_bytes: int, number: int) -> LogGroup:
        """Return the logs in one row group of a file."""
        try:
            return LogGroup(partial(self.location.read, self._path(name)), file_bytes, number)
        except OSError:
            # An erasure may have replaced the file. A single read returns one version of it.
            data = self.location.read(self._path(name))
            return LogGroup(lambda start, size: data[start : start + size], len(data), number)

    def names(self) -> set[str]:
        """Return the names of all files, including incomplete ones."""
        return set(self.sizes())

    def sizes(self) -> Counter[str]:
        """Return the total size of each file's parts in bytes, by the file's name."""
        sizes = Counter[str]()
        for file in self.location.files(self.folder):
            name = file.name.rpartition("/")[2].removesuffix(".parquet")
            if _NAME.fullmatch(name):
                sizes[name] += file.size
        return sizes

    def sort_keys(self) -> dict[str, tuple[str, float]]:
        """Return a key for each file that sorts older files first, by the file's name.

        An erasure changes the modification time, so that time only orders the files of one second.
        """
        keys = {}
        for file in self.location.files(self.folder):
            name = file.name.rpartition("/")[2].removesuffix(".parquet")
            if _NAME.fullmatch(name):
                keys[name] = (name.partition("-")[0], file.modified_s)
        return keys

    def list_marked(self) -> set[str]:
        """Return the names of the files that are marked as superseded."""
        markers = self.location.files(f"{self.folder}/_superseded")
        return {marker.name.rpartition("/")[2] for marker in markers}

    def mark(self, name: str) -> None:
        """Mark a file as superseded."""
        self.location.create(self._marker_path(name), _pack(None))

    def unmark(self, name: str) -> None:
        """Remove the marker of a file, if it has one."""
        self.location.delete(self._marker_path(name))

    def erase(self, name: str, run_ids: set[str]) -> None:
        """Remove runs from a file. Index rows and groups keep their numbers, which pointers use.

        The index is written last, so that it shows whether the erasure is complete.

        Raises:
            FileNotFoundError: A part is missing. If the logs return, a repeated call erases them.
        """
        index = self.index(name)

        def write_index(file_bytes: int, **changes: int) -> None:
            blank = partial(replace, head=b"", label=b"", last=b"", **changes)
            rows = [blank(row) if row.run_id in run_ids else row for row in index.rows]
            erased = replace(index, file_bytes=file_bytes, rows=rows)
            self.location.write(self._index_path(name), _pack(erased))

        try:
            data = revise_file(self.location.read(self._path(name)), run_ids)
        except FileNotFoundError:
            write_index(index.file_bytes)
            raise
        self.location.write(self._path(name), data)
        write_index(len(data), record_count=0)

    def erase_entries(self, name: str, keys: Container[str] | None) -> None:
        """Blank the entries with these keys in a page's file, or with None all its entries."""
        rows = self.rows(name)
        blanks = {
            position: PageRow(row.key, b"")
            for position, row in rows.items()
            if row.entry and (keys is None or row.key in keys)
        }
        if blanks:
            self.location.write(self._rows_path(name), _pack(rows | blanks))

    def delete_staged(self) -> None:
        """Delete the temporary files of interrupted writes."""
        for file in self.location.files(self.folder):
            if _STAGED.fullmatch(file.name.rpartition("/")[2]):
                self.location.delete(file.name)

    def check_format(self) -> None:
        """Raise StoreError if another release has written files here."""
        names = (_ANY_FILE.search(file.name) for file in self.location.files(self.folder))
        for name in filter(None, names):
            if name["format"] != FORMAT:
                alternative = "For this release, move the archive aside, or use another location."
                place = f"The archive {self.location.url}"
                raise StoreError(other_format(place, name["format"], alternative))

    def delete(self, name: str) -> None:
        """Delete all parts of a file."""
        self.location.delete(self._path(name))
        self.location.delete(self._rows_path(name))
        self.location.delete(self._index_path(name))
        self.unmark(name)

    def delete_expired(self, now_s: float) -> None:
        """Delete the files whose retention has passed, even if no store refers to them."""
        for file in self.location.files(self.folder):
            base = _PART.sub("", file.name.removeprefix(f"{self.folder}/"))
            match = _NAME.fullmatch(base.removesuffix(".parquet"))
            if match:
                has_expired = int(match[1]) < now_s
            else:
                is_staged = _STAGED.fullmatch(base) is not None
                has_expired = is_staged and file.modified_s < now_s - _STAGED_MAX_AGE_S
            if has_expired:
                self.location.delete(file.name)


def open_dataset(
    location: str | os.PathLike[str] | None = None, *, prefix: str = "agentraft"
) -> Any:
    """Open an archive as a `pyarrow.dataset.Dataset`, which DuckDB, pandas and Polars can query.

    The dataset omits superseded files, which stay only for backups of the store. A run can still
    have more than one row, for example if it was retried after it was archived. Its current row is
    the one with the highest `record_count`.

    Its `schema` lists the columns. A parent's cost includes its child runs, so filter by `parent IS
    NULL` for totals. Forks and collected copies have a `forked_from`, and a copy costs nothing.
    Runs that are still in Redis are not in the files. With encryption, most columns are null.

    Args:
        location: The directory or `s3://` URL of the archive. Defaults to the embedded store's.
        prefix: The key prefix of the store.

    Raises:
        MissingExtra: The extra `archive` is not installed.
        OSError: The location cannot be read.
        StoreError: Another release wrote some of the files.
    """
    with importing_extra("open_dataset", "archive"):
        from pyarrow import dataset  # noqa: PLC0415

    if location is None:
        location = data_directory() / "archive"
    elif "://" not in str(location) and not Path(location).expanduser().parent.is_dir():
        # The archive's own directory appears only with its first file.
        raise FileNotFoundError(
            f"The archive must be in an existing directory, got {str(location)!r}. Omit the "
            "location to open the archive of the embedded store."
        )
    files = ArchiveFiles(open_location(location), prefix)
    files.check_format()
    filesystem, root = files.location.arrow()
    # Markers are read first, so that the file that supersedes a marked file is listed too.
    superseded = {f"{files.folder}/{name}.parquet" for name in files.list_marked()}
    paths = [
        f"{root}/{file.name}"
        for file in files.location.files(files.folder)
        if file.name.endswith(".parquet") and file.name not in superseded
    ]
    return dataset.dataset(paths, schema(), "parquet", filesystem)
