"""The writer of sealed pages, which implements `PageStore` for a Redis server.

A seal registers a file in the catalog, writes it with the page's earlier rows and the new ones, and
switches to it in one script. Until then, the file is not used, and may be revoked and deleted. The
superseded file stays for the backups that refer to it.
"""

import contextlib
import secrets
import socket
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec import msgpack
from msgspec.structs import replace

from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.throttled_log import warn_once
from agentraft_ray.checkpoint._archive.files import (
    FileIndex,
    PageRow,
    encode_page,
    new_name,
)
from agentraft_ray.checkpoint._pages import PAGE_SWEEP, OpenRows, PageId, SealTotals
from agentraft_ray.checkpoint._retention import Retention
from agentraft_ray.checkpoint._run_store import RunMeta, RunPlace, in_round_trips
from agentraft_ray.checkpoint._tables import BATCH_TABLE_PREFIX
from agentraft_ray.checkpoint.redis._adoption import has_unknown_runs
from agentraft_ray.checkpoint.redis._archive_catalog import CatalogFile, FileEntry
from agentraft_ray.checkpoint.redis._archived_runs import ArchivedRuns, ArchiveSettings
from agentraft_ray.checkpoint.redis._archiver import (
    CLEANUP_S,
    MAX_SEALED_ROW_BYTES,
    Archiver,
    Exported,
    ListedRun,
    Metas,
    in_thread,
)
from agentraft_ray.checkpoint.redis._memory import server_memories
from agentraft_ray.checkpoint.redis._scripts import PAGE_TABLE, Keys, frame, lua
from agentraft_ray.checkpoint.redis._sealed_rows import Lookup, SealedRows
from agentraft_ray.checkpoint.redis._server_calls import ServerCalls
from agentraft_ray.errors import ArchiveFileMissing, StoreUnavailable
from agentraft_ray.limits import MAX_RETENTION_S

# The limits of one seal, which holds its logs in memory and deletes its runs in one script.
_MAX_BYTES = 64 * 1024 * 1024
_MAX_RUNS = 8_192
_FULL_SHARE = 0.7  # The rest of the server's memory is left to the rows that are running.

_SWITCH = lua(
    "index_functions", "catalog_functions", "page_functions", "lane_functions", "page_switch"
)
_EXPIRE = lua("index_functions", "catalog_functions", "page_functions", "page_expire")


class _Selection(NamedTuple):
    """The rows of one seal, as keys by position, and their runs."""

    keys: dict[int, str]
    runs: list[ListedRun]


class PageWriter:
    """The `PageStore` of a Redis server.

    Args:
        check_file: Raises `ArchiveFileMissing` if other processes cannot see a file of the archive.
    """

    def __init__(
        self,
        calls: ServerCalls,
        keys: Keys,
        archived: ArchivedRuns,
        archiver: Archiver,
        sealed: SealedRows,
        metas: Metas,
        settings: ArchiveSettings,
        check_file: Callable[[str], Awaitable[None]],
    ) -> None:
        self.written = SealTotals()
        self._calls = calls
        self._keys = keys
        self._archived = archived
        self._catalog = archived.catalog
        self._archiver = archiver
        self._sealed = sealed
        self._metas = metas
        self._settings = settings
        self._check_file = check_file
        self._is_shared: bool | None = None
        self._clean_at = 0.0

    async def can_seal(self, batch: str) -> bool:
        """See `PageStore`."""
        if not self._settings.is_automatic or self._calls.is_cluster:
            return False
        with self._writing():
            # One command would otherwise take whole pages out of the batch's archive.
            if await self._sealed.is_elsewhere(batch):
                warn_once(
                    "Batch %s: The rows that this process changes stay in the store, because the "
                    "batch's pages are not in the archive %s. Set archive (AGENTRAFT_ARCHIVE) to "
                    "the batch's archive, or copy its files here.",
                    batch,
                    self._archiver.files.location.url,
                )
                return False
            if self._is_shared is None:
                await self._archived.check_format()
                self._is_shared = await self._probe()
        return self._is_shared

    async def _probe(self) -> bool:
        """Return True if the other processes of the store see the files of this process."""
        files = self._archiver.files
        name = f"{files.folder}/.{secrets.token_hex(8)}.tmp"
        await self._archived.run(files.location.create, name, b"probe")
        try:
            await self._check_file(name)
        except ArchiveFileMissing:
            warn_once(
                "The finished rows of batches stay in the store, because the archive %s is not "
                "shared between this machine and the cluster. Use an s3:// URL or a shared volume.",
                files.location.url,
            )
            return False
        finally:
            await self._archived.run(files.location.delete, name)
        return True

    @contextlib.contextmanager
    def _writing(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            url = self._archiver.files.location.url
            message = f"The archive {url} cannot be written: {error}"
            raise StoreUnavailable(message, url=url, waited_s=0.0) from error

    async def enable(self, batch: str) -> None:
        """See `PageStore`."""
        await self._calls.write_script(PAGE_TABLE, self._keys.batch(batch), ("enable",))

    async def open_rows(self, batch: str, number: int) -> OpenRows | None:
        """See `PageStore`."""
        keys = self._keys.batch(batch)
        reply = await self._calls.run_script(PAGE_TABLE, keys, ("open_rows", number))
        if reply is None:
            return None
        series, state, retention, entries = reply
        return OpenRows(PageId(batch, series, number), state, retention, dict(entries))

    async def is_nearly_full(self) -> bool:
        """See `PageStore`."""
        servers = await server_memories(self._calls)
        return any(server.used_bytes > _FULL_SHARE * server.limit_bytes for server in servers)

    # --- Sealing ---

    async def seal(self, rows: OpenRows, keys: Mapping[int, str]) -> bool:
        """See `PageStore`."""
        if not await self.can_seal(rows.page.batch):
            raise StoreUnavailable(
                f"The process that seals the pages on {socket.gethostname()} cannot use the "
                "archive. Use an s3:// URL or a shared volume.",
                url=self._calls.shown_url,
                waited_s=0.0,
            )
        now_s = int(time.time())
        name = new_name(now_s * 1_000_000, now_s + MAX_RETENTION_S)
        registered = FileEntry(
            self._archiver.files.location.url,
            self._settings.is_named,
            now_s * 1_000_000,
            now_s * 1_000_000,
            {},
            store=self._calls.shown_url,
            page=str(rows.page),
        )
        # The registration comes first, so that every file that may have data is in the catalog.
        await self._catalog.announce(name, registered)
        old = await self._read_catalog_entry(rows.state)
        selection = await self._select(rows.page.batch, keys)
        exported = [
            export
            for chunk in in_round_trips(selection.runs, lambda it: it.meta)
            for export in await self._archiver.export(chunk)
        ]
        with self._writing():
            try:
                index = await self._write(name, rows, old, selection.keys, exported)
            except ArchiveFileMissing:
                await self._archiver.discard(CatalogFile(name, registered), is_final=True)
                raise
            is_switched = index is not None and await self._switch(
                name, registered, index, rows, old, selection.keys, exported
            )
            if index is None or not is_switched:
                await self._archiver.discard(CatalogFile(name, registered), is_final=True)
                return False
            self.written = SealTotals(
                self.written.runs + len(exported),
                self.written.files + 1,
                self.written.file_bytes + index.file_bytes,
            )
            if old is not None:
                await self._archived.run(self._archiver.files.mark, old.name)
                await self._clean_if_due()
        return len(selection.keys) == len(keys)

    async def _clean_if_due(self) -> None:
        """Delete old superseded files, because a short job may end before its periodic cleanup."""
        if time.monotonic() >= self._clean_at:
            self._clean_at = time.monotonic() + min(CLEANUP_S, self._settings.backup_window_s)
            await self._archiver.delete_withdrawn()
            await self._archiver.update_markers()

    async def _read_catalog_entry(self, state: bytes) -> CatalogFile | None:
        """Return the catalog's data about the file in a page's state, or None for a new page."""
        if not state:
            return None
        name = state.split()[0].decode()
        return await self._catalog.read_file(name) or CatalogFile(name)

    async def _select(self, batch: str, keys: Mapping[int, str]) -> _Selection:
        """Return as many rows as fit one seal, and their finished runs that are on the server."""
        selection = _Selection({}, [])
        size_bytes = 0
        families = await self._families(batch, list(keys.values()))
        for (position, key), runs in zip(keys.items(), families, strict=True):
            if size_bytes >= _MAX_BYTES or len(selection.runs) >= _MAX_RUNS:
                break
            selection.keys[position] = key
            row_bytes = sum(run.meta.size_bytes for run in runs)
            if row_bytes <= MAX_SEALED_ROW_BYTES:  # The archiver moves the runs of a larger row.
                selection.runs.extend(runs)
                size_bytes += row_bytes
        return selection

    async def _families(self, batch: str, keys: Sequence[str]) -> list[list[ListedRun]]:
        """Return the finished runs of each row that are on the server."""
        table = self._keys.table(BATCH_TABLE_PREFIX + batch)
        fields = [f"d{key}" for key in keys]
        derived = await self._calls.read(lambda client: client.hmget(table, fields), table)
        families = [
            {f"{batch}.{key}", *(others or b"").decode().split()}
            for key, others in zip(keys, derived, strict=True)
        ]
        run_ids = [run_id for family in families for run_id in family]
        finished = self._keys.finished
        ends = await self._calls.read(lambda client: client.zmscore(finished, run_ids), finished)
        places = [
            RunPlace(int(end), run_id)
            for run_id, end in zip(run_ids, ends, strict=True)
            if end is not None
        ]
        metas = await self._metas([place.run_id for place in places])
        runs = {
            place.run_id: ListedRun(place, meta)
            for place, meta in zip(places, metas, strict=True)
            if isinstance(meta, RunMeta)
            and meta.status == "finished"
            and not meta.expired
            and meta.archived is None
        }
        return [[runs[run_id] for run_id in family if run_id in runs] for family in families]

    async def _write(
        self,
        name: str,
        rows: OpenRows,
        old: CatalogFile | None,
        keys: Mapping[int, str],
        exported: Sequence[Exported],
    ) -> FileIndex | None:
        """Write a page's new file and return its index, or None if its old file was replaced."""
        earlier = None
        try:
            if old is not None:
                earlier = await self._archived.run(self._archived.read_own_page, old.name)
        except ArchiveFileMissing:
            now = await self.open_rows(rows.page.batch, rows.page.number)
            if now is not None and now.state == rows.state:
                raise
            return None
        # The key of a row stays in every later file, because it stays in the server's index.
        entries = {
            position: PageRow(row.key, None) if position in rows.entries else row
            for position, row in (earlier.rows if earlier else {}).items()
        }
        for position, key in keys.items():
            entries[position] = PageRow(key, rows.entries[position])
        runs = [(export.run, export.end) for export in exported]
        removed = set(old.withdrawn) if old else set()
        new = await in_thread(encode_page, rows.page.batch, entries, runs, earlier, removed)
        await runtime_threads.run(self._archiver.files.create, name, new.data, new.index, new.rows)
        return new.index

    async def _switch(
        self,
        name: str,
        registered: FileEntry,
        index: FileIndex,
        rows: OpenRows,
        old: CatalogFile | None,
        keys: Mapping[int, str],
        exported: Sequence[Exported],
    ) -> bool:
        page = rows.page
        published = replace(
            registered, outcomes=dict(Counter(row.outcome for row in index.rows)), is_written=True
        )
        if index.rows:
            oldest_us = index.rows[0].finished_us
            published = replace(
                published, oldest_us=oldest_us, newest_us=index.rows[-1].finished_us
            )
        log_s = Retention.decode(rows.retention).log_s
        superseded = replace(
            old.entry if old and old.entry else registered,
            outcomes={},
            kept_until_s=int(time.time() + min(self._settings.backup_window_s, log_s)),
        )
        script_keys = [
            *self._keys.batch(page.batch),
            self._keys.sweeps,
            self._keys.lane(page.batch),
        ]
        arguments: list[str | bytes | int] = [
            *map(msgpack.encode, (registered, published, superseded)),
            page.series,
            page.number,
            rows.state,
            len(old.withdrawn) if old else 0,
            PAGE_SWEEP + str(page),
            int(log_s * 1000),
        ]
        entries, ordinary, in_lane = list[bytes](), list[bytes](), list[bytes]()
        for position, key in keys.items():
            entries += (b"%d" % position, key.encode(), rows.entries[position])
        for export in exported:
            run_id = export.run.run_id
            if (state := export.lane_state) is None:
                script_keys += self._keys.run(run_id)
                ordinary += (run_id.encode(), export.run.head)
            else:
                in_lane += (run_id.encode(), frame(state), state.record_count)
        arguments += map(frame, (entries, ordinary, in_lane))
        return bool(await self._catalog.change(_SWITCH, name, *arguments, keys=script_keys))

    # --- Plans ---

    async def measure_superseded(self, batch: str, numbers: Collection[int]) -> int:
        """See `PageStore`."""
        files = self._archived.own_files
        if files is None or not numbers or not self._settings.backup_window_s:
            return 0
        pages = await self._sealed.list_pages(batch)
        names = [pages[number] for number in numbers if number in pages]
        if not names:
            return 0
        with self._writing():
            sizes = await self._archived.run(files.sizes)
        return sum(sizes[name] for name in names)

    async def has_unknown_runs(self, batch: str) -> bool:
        """See `PageStore`."""
        with self._writing():
            return await has_unknown_runs(self._archived, batch)

    # --- Retention ---

    async def containing(self, run_ids: Sequence[str]) -> dict[str, PageId]:
        """See `PageStore`."""
        found = await self._sealed.find(run_ids)
        return {
            run_id: lookup.run.page
            for run_id, lookup in found.items()
            if isinstance(lookup, Lookup) and lookup.run is not None
        }

    async def has_batch(self, page: PageId) -> bool:
        """See `PageStore`."""
        return await self._sealed.read_series(page.batch) == page.series

    async def _current_file(self, page: PageId) -> CatalogFile | None:
        key = self._keys.sealed(page.batch)
        field = f"p{page.series}:{page.number}"
        return await self._read_catalog_entry(
            await self._calls.read(lambda it: it.hget(key, field), key)
        )

    async def run_ids(self, page: PageId) -> list[str]:
        """See `PageStore`."""
        if (file := await self._current_file(page)) is None:
            return []
        index = await self._archived.run(self._archived.index, file.name)
        return [row.run_id for row in index.rows if row.run_id not in file.withdrawn]

    async def delete_logs(self, page: PageId) -> bool:
        """See `PageStore`."""
        file = await self._current_file(page)
        if file is None or file.entry is None:
            return True
        if await self._archiver.is_referenced(file):
            return False
        if not await self._expire(page, file, replace(file.entry, outcomes={})):
            return False
        await self._archiver.delete_withdrawn()  # The superseded files have the same logs.
        archived = self._archived
        is_copy = await archived.is_copy()
        return await archived.run(archived.empty_page, file.name, file.entry, is_copy=is_copy)

    async def delete(self, page: PageId) -> bool:
        """See `PageStore`."""
        file = await self._current_file(page)
        if file is None or file.entry is None:
            return True
        rows = await self._archived.run(self._archived.page_rows, file.name)
        keys = (row.key for row in rows.values())
        unused = replace(file.entry, outcomes={}, page="")
        is_deleted = await self._expire(page, file, unused, *keys)
        await self._archiver.delete_withdrawn()
        return is_deleted

    async def _expire(self, page: PageId, file: CatalogFile, entry: FileEntry, *keys: str) -> bool:
        arguments: list[str | bytes | int] = [msgpack.encode(entry), page.series, page.number]
        arguments += (len(file.withdrawn), *keys)
        script_keys = self._keys.batch(page.batch)
        return bool(await self._catalog.change(_EXPIRE, file.name, *arguments, keys=script_keys))
