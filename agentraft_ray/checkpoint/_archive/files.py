"""The files of an archive: their names, their indexes, and their retention.

`PREFIX/NAME.parquet` has the runs. `PREFIX/_index/NAME` has a summary of each run, so that listing
runs takes one request for each file and does not import pyarrow. Only an erasure changes a file.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import secrets
import time
import zlib
from collections.abc import Sequence
from functools import partial
from typing import Any
from urllib.parse import quote

import msgspec

from agentraft_ray._util.extras import importing_extra
from agentraft_ray._util.locations import Location, open_location
from agentraft_ray._util.stored_format import FORMAT, other_format
from agentraft_ray.checkpoint._archive.parquet import (
    FinishedRun,
    LogGroup,
    encode,
    row_groups,
    schema,
    without,
)
from agentraft_ray.errors import StoreError

__all__ = [
    "ArchiveFiles",
    "FileIndex",
    "IndexRow",
    "encode_file",
    "expiry_of",
    "new_name",
    "open_dataset",
]

_STEM = r"\d{8}T\d{6}Z-(\d+)-[0-9a-f]{8}"
# A store neither reads nor deletes the files of another format.
_NAME = re.compile(rf"{_STEM}-v{FORMAT}")
_ANY_FILE = re.compile(rf"{_STEM}(?:-v(?P<format>\d+))?\.parquet\Z")
# Matches the temporary files that a killed process has left behind.
_STAGED = re.compile(r"\.[0-9a-f]{16}\.tmp")
_STAGED_MAX_AGE_S = 3600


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


class FileIndex(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The index of an archive file: its size in bytes, and one row per run, oldest first."""

    file_bytes: int
    rows: list[IndexRow]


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


def _encode_index(index: FileIndex) -> bytes:
    return zlib.compress(msgspec.msgpack.encode(index), 1)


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

    def create(self, name: str, data: bytes, index: FileIndex) -> None:
        """Write a file and its index.

        Names are unique, so an existing file comes from an earlier try of the same request.
        """
        self.location.create(self._index_path(name), _encode_index(index))
        try:
            self.location.create(self._path(name), data)
        except OSError as error:
            # After other errors the file may still appear.
            if error.errno in {errno.ENOSPC, errno.EDQUOT} and not self.exists(name):
                self.location.delete(self._index_path(name))
            raise

    def exists(self, name: str) -> bool:
        """Return True if `create` has written both the index and the file."""
        try:
            return bool(self.location.read(self._path(name), 0, 1))
        except FileNotFoundError:
            return False

    def index(self, name: str) -> FileIndex:
        """Return the index of a file."""
        try:
            return msgspec.msgpack.decode(
                zlib.decompress(self.location.read(self._index_path(name))), type=FileIndex
            )
        except (zlib.error, msgspec.DecodeError) as error:
            raise OSError(f"the index of the file is damaged: {error}") from error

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
        bases = (file.name.rpartition("/")[2] for file in self.location.files(self.folder))
        return set(filter(_NAME.fullmatch, (base.removesuffix(".parquet") for base in bases)))

    def erase(self, name: str, run_ids: set[str]) -> None:
        """Remove runs from a file. Index rows and groups keep their numbers, which pointers use.

        The index is written last, so that it shows whether the erasure is complete.
        """
        index = self.index(name)
        data = b""
        with contextlib.suppress(FileNotFoundError):
            data = without(self.location.read(self._path(name)), run_ids)
        if data:
            self.location.write(self._path(name), data)
        blank = partial(msgspec.structs.replace, head=b"", record_count=0, label=b"", last=b"")
        rows = [blank(row) if row.run_id in run_ids else row for row in index.rows]
        self.location.write(self._index_path(name), _encode_index(FileIndex(len(data), rows)))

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
        """Delete a file and its index."""
        self.location.delete(self._path(name))
        self.location.delete(self._index_path(name))

    def delete_expired(self, now_s: float) -> None:
        """Delete the files whose retention has passed, even if no store refers to them."""
        for file in self.location.files(self.folder):
            base = file.name.removeprefix(f"{self.folder}/").removeprefix("_index/")
            match = _NAME.fullmatch(base.removesuffix(".parquet"))
            if match:
                has_expired = int(match[1]) < now_s
            else:
                is_staged = _STAGED.fullmatch(base) is not None
                has_expired = is_staged and file.modified_s < now_s - _STAGED_MAX_AGE_S
            if has_expired:
                self.location.delete(file.name)


def open_dataset(
    location: str | os.PathLike[str] = ".agentraft/archive", *, prefix: str = "agentraft"
) -> Any:
    """Open an archive as a `pyarrow.dataset.Dataset`, which DuckDB, pandas and Polars can query.

    A run has more than one row if it was retried after it was archived. Its current row is the one
    with the highest `record_count`.

    Args:
        location: The directory or `s3://` URL of the archive.
        prefix: The key prefix of the store.

    Raises:
        MissingExtra: The extra `archive` is not installed.
        OSError: The location cannot be read.
        StoreError: Another release wrote some of the files.
    """
    with importing_extra("open_dataset", "archive"):
        from pyarrow import dataset  # noqa: PLC0415

    files = ArchiveFiles(open_location(location), prefix)
    files.check_format()
    filesystem, root = files.location.arrow()
    paths = [
        f"{root}/{file.name}"
        for file in files.location.files(files.folder)
        if file.name.endswith(".parquet")
    ]
    return dataset.dataset(paths, schema(), "parquet", filesystem)
