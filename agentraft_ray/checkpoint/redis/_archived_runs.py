"""Reading archived runs, and restoring them to the Redis server."""

import contextlib
import itertools
import os
from bisect import bisect_left
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from pathlib import Path

from agentraft_ray._files.locations import Location, open_location
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.extras import missing_modules, require_extra
from agentraft_ray._util.ray_jobs import require_permanent
from agentraft_ray._util.throttled_log import ThrottledWarning
from agentraft_ray.checkpoint._archive.files import (
    ArchiveFiles,
    FileIndex,
    IndexRow,
    PageContent,
    PageRow,
    expiry_of,
)
from agentraft_ray.checkpoint._archive.parquet import LogGroup
from agentraft_ray.checkpoint._pages import PAGE_ROWS, PageId
from agentraft_ray.checkpoint._run_store import ERASED, ArchivePointer, RunBrief, RunPart, RunPlace
from agentraft_ray.checkpoint.redis._archive_catalog import Catalog, CatalogFile, FileEntry
from agentraft_ray.checkpoint.redis._group_commit import one_write
from agentraft_ray.checkpoint.redis._scripts import POINTER, Keys, Op, frame_list, rejection_error
from agentraft_ray.checkpoint.redis._server_calls import ServerCalls
from agentraft_ray.errors import ArchiveFileMissing, InvalidConfig, RunExpired, StoreUnavailable
from agentraft_ray.limits import Limits

Listed = tuple[RunPlace, bytes]

_NAMED_RETENTION_S = 365 * 24 * 3600
_CACHED_INDEXES = 200
_CACHED_ROWS = 20_000
_CACHED_LOCATIONS = 4
_CACHED_GROUPS = 4
_CACHED_PAGES = 8
# With a shorter retention, runs would expire almost as soon as they reach the default archive.
_MIN_RETENTION_S = 300


@dataclass(frozen=True, slots=True)
class ArchiveSettings:
    """The resolved archive settings of a store object.

    Attributes:
        location: Where to look for files first, and where to write them.
        is_named: Whether the location was configured explicitly.
        is_written: Whether this store object moves runs to the archive.
        retention_s: How long a run submitted through this object is kept, on the server or in the
            archive.
        backup_window_s: See `Limits`.
    """

    location: Location | None
    is_named: bool
    is_written: bool
    retention_s: int
    backup_window_s: int

    @property
    def is_automatic(self) -> bool:
        """True if finished runs are archived automatically."""
        return self.is_written and (self.is_named or self.retention_s >= _MIN_RETENTION_S)


def archive_settings(
    archive: str | os.PathLike[str] | None, data_directory: Path | None, limits: Limits
) -> ArchiveSettings:
    """Resolve a store's `archive` setting. `data_directory` is set for an embedded server.

    Raises:
        InvalidConfig: The location is invalid, the extra is missing, or a retention is set without
            an archive.
    """
    window_s = limits.backup_window_s
    if archive and archive != "off":
        require_extra("An archive of finished runs", "archive")
        retention_s = limits.archive_retention_s or max(_NAMED_RETENTION_S, limits.retention_s)
        named = open_location(archive)
        require_permanent("archive", named.url)
        return ArchiveSettings(named, True, True, retention_s, window_s)
    location = _default_location(data_directory)
    if archive != "off" and limits.archive_retention_s:
        if location is None:
            raise InvalidConfig(
                "archive_retention_s requires an archive. Set archive to a directory or an s3:// "
                "URL."
            )
        require_extra("archive_retention_s", "archive")
    if archive == "off" or location is None or missing_modules("archive"):
        return ArchiveSettings(location, False, False, limits.retention_s, window_s)
    retention_s = limits.archive_retention_s or limits.retention_s
    return ArchiveSettings(location, False, True, retention_s, window_s)


def _default_location(data_directory: Path | None) -> Location | None:
    return None if data_directory is None else open_location(data_directory / "archive")


class ArchivedRuns:
    """The reader of a store's archive.

    A file is read from `location` if it exists there, and otherwise from the location to which it
    was written. Methods raise `ArchiveFileMissing` if the file is in neither place,
    `StoreUnavailable` if it cannot be read, and `MissingExtra` if pyarrow is not installed. Methods
    that are not coroutines block, so call them through `run`.
    """

    def __init__(
        self, calls: ServerCalls, keys: Keys, location: Location | None, data_directory: Path | None
    ) -> None:
        self.catalog = Catalog(calls, keys)
        self.own_files = None if location is None else ArchiveFiles(location, keys.prefix)
        default = _default_location(data_directory)
        self._default_files = None if default is None else ArchiveFiles(default, keys.prefix)
        self._calls = calls
        self._keys = keys
        self.files_at = lru_cache(_CACHED_LOCATIONS)(
            lambda url: ArchiveFiles(open_location(url), keys.prefix)
        )
        # Threads share this dict, so it is replaced instead of modified.
        self._indexes: dict[str, tuple[ArchiveFiles, FileIndex]] = {}
        self._group = lru_cache(_CACHED_GROUPS)(self._read_group)
        self.page_rows = lru_cache(_CACHED_PAGES)(self._read_page_rows)
        self._missing = ThrottledWarning()
        self._is_format_checked = False

    async def check_format(self) -> None:
        """Raise StoreError if another release has written the archive, or OSError if unreadable."""
        if self.own_files is not None and not self._is_format_checked:
            await self.run(self.own_files.check_format)
            self._is_format_checked = True

    def check_file(self, path: str) -> None:
        """Raise `ArchiveFileMissing` unless a path exists in this object's own location."""
        assert self.own_files is not None
        with _reading(self.own_files, path):
            self.own_files.location.read(path, 0, 1)

    def has_file(self, name: str) -> bool:
        """Return True if an archive file is in this object's own location."""
        if self.own_files is None:
            return False
        with _reading(self.own_files, name):
            return self.own_files.exists(name)

    def clear_caches(self) -> None:
        """Clear the cached file indexes and row groups."""
        self._indexes = {}
        self._group.cache_clear()
        self.page_rows.cache_clear()

    async def run[**P, T](self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a blocking function in a thread.

        Concurrency is limited, so a hanging archive blocks only a few threads.
        """
        async with (await self._calls.loop_state()).archive_reads:
            return await runtime_threads.run(function, *args, **kwargs)

    # --- Single runs ---

    async def pointer(self, run_id: str) -> ArchivePointer | None:
        """Return the location in a run's tombstone, or None if the run is not archived."""
        return ArchivePointer.decode(
            await self._calls.run_script(POINTER, (self._keys.run(run_id).tombstone,), ())
        )

    def pointer_blocking(self, run_id: str) -> ArchivePointer | None:
        """Return a run's location in the archive, or None, without using an event loop."""
        key = self._keys.run(run_id).tombstone
        return ArchivePointer.decode(
            self._calls.read_blocking(lambda client: client.eval(POINTER, 1, key), key)
        )

    def records(
        self, pointer: ArchivePointer, start: int = 0, count: int | None = None
    ) -> list[bytes]:
        """Return the records of a run from position `start`.

        Raises:
            RunExpired: The run was erased from its file, perhaps after this store's backup.
        """
        row = self._row(pointer)
        records = self._group(pointer.file, row.group).records(row.run_id, start, count)
        if not records and not start:
            message = (
                f"Run {row.run_id!r} was erased from the archive, and never runs again. If the "
                f"store was restored, repeat the erasure: agentraft erase {row.run_id}"
            )
            raise RunExpired(message, run_id=row.run_id, outcome=ERASED)
        return records

    def first_records(
        self, pointers: Sequence[ArchivePointer], count: int
    ) -> dict[str, list[bytes]]:
        """Return the first `count` records of each run by its id, except in missing files.

        An erased run has no records.
        """
        found = {}
        for pointer in sorted(pointers):
            with contextlib.suppress(ArchiveFileMissing):
                row = self._row(pointer)
                group = self._group(pointer.file, row.group)
                found[row.run_id] = group.records(row.run_id, 0, count)
        return found

    def admissions(self, name: str, run_ids: Sequence[str]) -> dict[str, list[bytes]]:
        """Return the first record of each of these runs that a file contains."""
        index = self.index(name)
        rows = [index.rows[at] for at in map(index.row_numbers.get, run_ids) if at is not None]
        first: dict[str, bytes] = {}
        for number in sorted({row.group for row in rows}):
            first |= self._group(name, number).first_records
        return {row.run_id: [first[row.run_id]] for row in rows if row.run_id in first}

    def blobs(self, pointer: ArchivePointer, name: bytes | None = None) -> dict[bytes, bytes]:
        """Return all blobs of a run, or only the one with this name."""
        row = self._row(pointer)
        return self._group(pointer.file, row.group).blobs(row.run_id, name)

    def briefs(self, pointers: Sequence[ArchivePointer]) -> list[RunBrief]:
        """Return the listing summary of each archived run, empty if the run's file is missing."""
        found = dict.fromkeys(pointers, RunBrief())
        for pointer in sorted(pointers):
            with contextlib.suppress(ArchiveFileMissing):
                row = self._row(pointer)
                found[pointer] = RunBrief(row.label, row.committed, row.last)
        return [found[pointer] for pointer in pointers]

    async def restore(self, run_id: str, pointer: ArchivePointer) -> None:
        """Copy an archived run back to the server, unless its pointer has changed.

        Raises:
            StoreFull: The server is out of memory.
        """
        try:
            row, records, blobs = await self.run(
                lambda: (self._row(pointer), self.records(pointer), self.blobs(pointer))
            )
        except ArchiveFileMissing:
            if await self.pointer(run_id) == pointer:
                raise
            return
        await self.catalog.withdraw(pointer.file, run_id, row.outcome, to_index=True)
        flat = [part for blob in blobs.items() for part in blob]
        fields = (
            pointer.encode(),
            row.label,
            b"%d" % (row.committed or 0),
            *frame_list(records),
            *frame_list(flat),
        )
        reply = await (await self._calls.loop_state()).writer.submit(
            one_write(Op.RESTORE, run_id, fields, self._keys.run(run_id))
        )
        if isinstance(reply, list):
            raise rejection_error(run_id, reply, self._calls.shown_url)

    # --- Lists ---

    async def merge(
        self, indexed: list[Listed], part: RunPart, count: int, before: RunPlace | None
    ) -> list[Listed]:
        """Merge archived runs into a page of runs from the index.

        The caller must read the index first, so that a run that is being archived is not missed.
        """
        found = list(indexed)
        for file, entry in (await self.catalog.survey()).published_files():
            if len(found) >= count and (not found or entry.newest_us < found[-1][0].number):
                break
            if not file.counts[part] or (before is not None and entry.oldest_us > before.number):
                continue
            try:
                archived = await self.run(self._list, file, part, count, before)
            except ArchiveFileMissing as error:
                if entry.page and await self._is_replaced(file.name):
                    return await self.merge(indexed, part, count, before)
                self._missing.log("Some archived runs are not listed: %s", error)
            else:
                found += archived
                if len(found) >= count:
                    found = _take_newest(found, count)
        return _take_newest(found, count)

    async def _is_replaced(self, name: str) -> bool:
        """Return True if no page uses a file any more."""
        file = await self.catalog.read_file(name)
        return not (file and file.entry and file.entry.is_current_page)

    async def count_missing(self, *, with_pages: bool) -> int:
        """Return the number of runs whose files are missing."""
        missing = set()
        for file, entry in (await self.catalog.survey()).published_files():
            if entry.kept_until_s or (entry.page and not with_pages):
                continue
            try:
                await self.run(self.index, file.name)
                if entry.page:
                    await self.run(self.page_rows, file.name)
            except ArchiveFileMissing:
                missing.add(file.name)
        # Survey again to exclude files that have just expired.
        survey = await self.catalog.survey()
        return sum(
            file.counts["finished"] for file, _ in survey.published_files() if file.name in missing
        )

    def _list(
        self, file: CatalogFile, part: RunPart, count: int, before: RunPlace | None
    ) -> list[Listed]:
        rows = self.index(file.name).rows
        end = (
            len(rows)
            if before is None
            else bisect_left(rows, before, key=lambda row: RunPlace(row.finished_us, row.run_id))
        )
        wanted = (
            row
            for row in reversed(rows[:end])
            if part in {"finished", row.outcome} and row.run_id not in file.withdrawn
        )
        return [
            (RunPlace(row.finished_us, row.run_id), row.label)
            for row in itertools.islice(wanted, count)
        ]

    # --- Files ---

    def index(self, name: str) -> FileIndex:
        """Return the row index of an archive file."""
        return self._open(name)[1]

    def cached_indexes(self, names: Collection[str]) -> dict[str, FileIndex] | None:
        """Return the indexes of some files without blocking, or None unless all are cached."""
        cached = self._indexes
        return {name: cached[name][1] for name in names} if cached.keys() >= {*names} else None

    def read_own_page(self, name: str) -> PageContent:
        """Return the whole file of a page from this object's own location, and from no other."""
        assert self.own_files is not None
        with self._naming_rows(name), _reading(self.own_files, name):
            return self.own_files.page(name)

    def _read_page_rows(self, name: str) -> dict[int, PageRow]:
        return self._read(name, lambda files: files.rows(name))[1]

    def empty_page(self, name: str, entry: FileEntry, *, is_copy: bool) -> bool:
        """Remove all logs and entries from a page's file, or return False as `delete` does."""
        is_emptied = False
        for files in self._owned_files(entry, is_copy=is_copy):
            with contextlib.suppress(ArchiveFileMissing), _reading(files, name):
                files.erase_entries(name, None)
                if run_ids := {row.run_id for row in files.index(name).rows if row.record_count}:
                    files.erase(name, run_ids)
                is_emptied = True
        return is_emptied

    @property
    def configured_files(self) -> list[ArchiveFiles]:
        """The files in the embedded store's data directory and in the configured archive."""
        return list(filter(None, [self.own_files, self._default_files]))

    async def is_copy(self) -> bool:
        """Return True if another store has continued the configured archive.

        A backup that is restored at the same address looks like the writer of its files. Only the
        files that it does not know reveal it, so it owns no file until it has adopted the archive.
        """
        files = self.own_files
        default = self._default_files
        if files is None or (default is not None and files.location.url == default.location.url):
            return False
        # A file is registered before it is written, so the catalog is read after the listing.
        keys = await self.run(files.sort_keys)
        survey = await self.catalog.survey()
        known = {file.name for file in survey.files}
        # The files of an earlier store at this location say nothing about this store.
        first = min((keys[name] for name in known & keys.keys()), default=None)
        for name in keys.keys() - known:
            is_later = first is not None and keys[name] >= first and expiry_of(name) > survey.now_s
            # This store may have deleted the file since the listing.
            if is_later and await self.run(self.has_file, name):
                return True
        return False

    def owns(self, entry: FileEntry) -> bool:
        """Return True if this store's address has written a file in this object's own location."""
        urls = {files.location.url for files in self._owned_files(entry, is_copy=False)}
        return self.own_files is not None and self.own_files.location.url in urls

    def _owned_files(self, entry: FileEntry | None, *, is_copy: bool) -> list[ArchiveFiles]:
        is_writer = entry is not None and entry.store == self._calls.shown_url and not is_copy
        return list(filter(None, [self._default_files, self.own_files if is_writer else None]))

    async def all_files(self) -> list[tuple[ArchiveFiles, str, bool]]:
        """Return the location and name of every known file, and whether this store owns it."""
        entries = {file.name: file.entry for file in (await self.catalog.survey()).files}
        list_owned = partial(self._owned_files, is_copy=await self.is_copy())
        found = {
            (files.location.url, name): (files, name, files in list_owned(entries.get(name)))
            for files in self.configured_files
            for name in await self.run(files.names)
        }
        for name, entry in entries.items():
            if entry is not None:
                found.setdefault((entry.url, name), (self.files_at(entry.url), name, False))
        return list(found.values())

    def delete(self, name: str, entry: FileEntry, *, is_copy: bool) -> bool:
        """Delete a file if it belongs to this store, and return False if it remains.

        The catalog of a restored backup lists the files of the original store. A file is therefore
        deleted only from an embedded store's data directory, or from the configured archive if it
        was written or adopted through this store's address. See also `is_copy`.
        """
        is_deleted = False
        for files in self._owned_files(entry, is_copy=is_copy):
            with contextlib.suppress(ArchiveFileMissing), _reading(files, name):
                is_deleted = is_deleted or files.location.url == entry.url or files.exists(name)
                files.delete(name)
        return is_deleted

    def _row(self, pointer: ArchivePointer) -> IndexRow:
        return self.index(pointer.file).rows[pointer.row]

    def _open(self, name: str) -> tuple[ArchiveFiles, FileIndex]:
        found = self._indexes.get(name)
        if found is None:
            found = self._read(name, lambda files: files.index(name))
            newest = [(name, found), *self._indexes.items()][:_CACHED_INDEXES]
            rows = itertools.accumulate(len(index.rows) for _, (_, index) in newest)
            self._indexes = dict(
                entry for entry, total in zip(newest, rows, strict=True) if total <= _CACHED_ROWS
            )
        return found

    def _read[T](self, name: str, read: Callable[[ArchiveFiles], T]) -> tuple[ArchiveFiles, T]:
        """Return the location that has a file, and the result of `read` at that location."""
        if self.own_files is not None:
            with contextlib.suppress(ArchiveFileMissing), _reading(self.own_files, name):
                return self.own_files, read(self.own_files)
        entry = self.catalog.read_entry_blocking(name)
        files = self.own_files if entry is None else self.files_at(entry.url)
        if files is None:
            raise ArchiveFileMissing(
                f"The location of the archive file {name} is unknown. Set archive to its "
                "directory or URL.",
                file=name,
            )
        with self._naming_rows(name), _reading(files, name):
            return files, read(files)

    def _read_group(self, name: str, number: int) -> LogGroup:
        files, index = self._open(name)
        with self._naming_rows(name), _reading(files, name):
            return files.group(name, index.file_bytes, number)

    @contextlib.contextmanager
    def _naming_rows(self, name: str) -> Iterator[None]:
        """Add the batch and the rows to the error about a missing page."""
        try:
            yield
        except ArchiveFileMissing as error:
            entry = self.catalog.read_entry_blocking(name)
            if entry is None or not entry.page:
                raise
            page = PageId.parse(entry.page)
            first = page.number * PAGE_ROWS
            raise ArchiveFileMissing(
                f"The sealed rows of batch {page.batch!r} at the positions {first} to "
                f"{first + PAGE_ROWS - 1} cannot be read. {error}",
                file=name,
            ) from error.__cause__


def _take_newest(listed: Sequence[Listed], count: int) -> list[Listed]:
    """Return the newest runs without duplicates, newest first."""
    return sorted(dict(listed).items(), reverse=True)[:count]


@contextlib.contextmanager
def _reading(files: ArchiveFiles, name: str) -> Iterator[None]:
    url = files.location.url
    try:
        yield
    except FileNotFoundError as error:
        message = (
            f"The archive file {name} is not in {url}. If the archive was moved or is mounted "
            "elsewhere, set archive to its location."
        )
        raise ArchiveFileMissing(message, file=name) from error
    except OSError as error:
        message = (
            f"The archive file {name} in {url} cannot be read ({error}). Every client of the "
            "store needs access to the archive."
        )
        raise StoreUnavailable(message, url=url, waited_s=0.0) from error
