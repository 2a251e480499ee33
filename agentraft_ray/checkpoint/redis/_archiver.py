"""The archiver, which moves finished runs from a Redis server to the archive.

The archiver registers each new file in the catalog (the server's list of archive files), writes the
file, replaces each run's log with a pointer to the file, and marks the file as published. A log is
replaced only if it has not changed since it was copied. After a crash, the next archiver completes
the registered file instead of writing its runs again. A lock keeps archivers from duplicating work,
but no guarantee depends on it.

The archiver runs in the processes that hold a lease, so no further process must be deployed. It
deletes files only in the location with which its process is configured. The catalog's location
serves only for reading, because a backup may be restored beside its original.
"""

import asyncio
import contextlib
import itertools
import math
import secrets
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.identity import is_batch_run, row_of_run
from agentraft_ray._util.periodic import repeat
from agentraft_ray._util.throttled_log import ThrottledWarning
from agentraft_ray.checkpoint._archive.files import (
    ArchiveFiles,
    IndexRow,
    RunEnd,
    encode_file,
    expiry_of,
    new_name,
)
from agentraft_ray.checkpoint._archive.parquet import FinishedRun
from agentraft_ray.checkpoint._pages import PageId
from agentraft_ray.checkpoint._retention import Retention
from agentraft_ray.checkpoint._run_store import (
    ERASED,
    ArchivePointer,
    ArchiveReport,
    RunMeta,
    RunPlace,
    in_round_trips,
)
from agentraft_ray.checkpoint.redis._archive_catalog import CatalogFile, FileEntry
from agentraft_ray.checkpoint.redis._archived_runs import ArchivedRuns, ArchiveSettings
from agentraft_ray.checkpoint.redis._group_commit import Write
from agentraft_ray.checkpoint.redis._lanes import Lanes, LaneState
from agentraft_ray.checkpoint.redis._scripts import Keys, Op, frame, lua
from agentraft_ray.checkpoint.redis._sealed_rows import SealedRows
from agentraft_ray.checkpoint.redis._server_calls import ServerCalls
from agentraft_ray.errors import ArchiveFileMissing, RunExpired, StoreError, StoreUnavailable
from agentraft_ray.limits import MAX_RETENTION_S

Metas = Callable[[Sequence[str]], Awaitable[list[RunMeta | StoreError | None]]]


CLEANUP_S = 600.0
"""The interval at which a process deletes expired and superseded files."""

FILE_BYTES = 32 * 1024 * 1024
"""The size of the logs in a full file, before compression."""

MAX_RUN_BYTES = 256 * 1024 * 1024
"""The size limit of an archived run, which one script must be able to restore."""

MAX_SEALED_ROW_BYTES = 256 * 1024
"""The size limit of the runs that are sealed with one row. Larger ones are archived separately."""

_SEAL_WAIT_S = 3600  # How long a finished run waits for the seal of its page.
_REGISTRATION_S = 600  # A seal that takes longer has probably been killed.
_REVOKED_S = 24 * 3600  # How long a stalled process may still write a revoked file.
_MAX_FILE_RUNS = 10_000
_CHUNK_RUNS = 500  # Due runs that are listed at once.
_PAGE_RECORDS = 5_000
# How much longer than its retention a run may be kept, to share a file.
_OVERSTAY_SHARE = 0.05
_MIN_OVERSTAY_S = 60

_EXPORTED_FIELDS = ("label", "committed", "restored", "admission", "token", "last", "retention")
_LOCK_POLL_S = 0.05
_LOCK = lua("archiver_lock")


class ListedRun(NamedTuple):
    """A finished run, and its position in the run index."""

    position: RunPlace
    meta: RunMeta


class Exported(NamedTuple):
    """A finished run as it was read from the server."""

    run: FinishedRun
    end: RunEnd
    retention_s: float
    # Retained runs share a file only with those of the same batch and retention.
    hold: tuple[str, float]
    lane_state: LaneState | None = None

    @property
    def expires_s(self) -> float:
        """The time at which the log expires, in seconds since the epoch."""
        return self.run.finished_us / 1_000_000 + self.retention_s


class Archiver:
    """The writer of one store's archive.

    Its methods raise `StoreError` if the server fails, and `OSError` if the archive fails.
    """

    def __init__(
        self,
        calls: ServerCalls,
        keys: Keys,
        lanes: Lanes,
        archived: ArchivedRuns,
        sealed: SealedRows,
        metas: Metas,
        settings: ArchiveSettings,
        lock_s: float,
    ) -> None:
        self._calls = calls
        self._keys = keys
        self._lanes = lanes
        self._archived = archived
        self._sealed = sealed
        self._catalog = archived.catalog
        self._metas = metas
        self._settings = settings
        self._lock_s = lock_s
        self._too_large = ThrottledWarning()
        self._not_deleted = ThrottledWarning()
        self._foreign: dict[str, FileEntry] = {}  # The files that this archiver must not delete.

    @property
    def files(self) -> ArchiveFiles:
        """The files at this archiver's own location."""
        assert self._archived.own_files is not None
        return self._archived.own_files

    @contextlib.asynccontextmanager
    async def lock(self) -> AsyncIterator[bool]:
        """Hold the archiver's lock and yield True, or yield False if another archiver holds it."""
        token = secrets.token_hex(8)

        async def hold(ttl_s: float) -> bool:
            return bool(
                await self._calls.run_script(
                    _LOCK, (self._keys.archiver,), (token, math.ceil(ttl_s * 1000))
                )
            )

        if not await hold(self._lock_s):
            yield False
            return
        renewal = asyncio.create_task(
            repeat(
                lambda: hold(self._lock_s),
                every_s=self._lock_s / 4,
                name="renew the archive lock",
                wait_first=True,
            ),
            name="archive lock",
        )
        try:
            yield True
        finally:
            renewal.cancel()
            await asyncio.gather(renewal, return_exceptions=True)
            # On failure, the lock expires instead.
            with contextlib.suppress(StoreError, TimeoutError):
                async with asyncio.timeout(1):
                    await hold(0)

    @contextlib.asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """Wait for the archiver's lock, and hold it."""
        while True:
            async with self.lock() as is_held:
                if is_held:
                    yield
                    return
            await asyncio.sleep(_LOCK_POLL_S)

    async def archive(
        self,
        older_than_s: float,
        should_continue: Callable[[], bool] = lambda: True,
        *,
        awaits_seals: bool = False,
    ) -> ArchiveReport:
        """Archive the runs that finished at least `older_than_s` seconds ago.

        Archiving stops early if `should_continue` returns False after a file. With `awaits_seals`,
        the runs that are `awaiting_seal` stay.
        """
        await self._archived.check_format()
        survey = await self._catalog.survey()
        for file in survey.files:
            if file.is_pending and file.entry and not file.entry.page:
                await self._recover(file)
        written: list[tuple[int, int]] = []
        strays: list[ListedRun] = []
        until_us = math.ceil((survey.now_s - older_than_s) * 1_000_000) + 999
        async for candidates in self._backlog(until_us, strays, awaits_seals=awaits_seals):
            exported = [
                export
                for chunk in in_round_trips(candidates, lambda it: it.meta)
                for export in await self.export(chunk)
            ]
            written += [await self._write(group) for group in _by_expiry(exported)]
            del exported
            if not should_continue():
                break
        await self._restore(strays)
        return ArchiveReport(
            sum(runs for runs, _ in written), len(written), sum(size for _, size in written)
        )

    # --- Reading from the server ---

    async def awaiting_seal(self, candidates: Sequence[ListedRun], now_s: float) -> set[str]:
        """Return the ids of the runs that are expected to move with the pages of their rows."""
        run_ids = [
            position.run_id
            for position, meta in candidates
            if meta.outcome == "succeeded"
            and meta.archived is None
            and meta.size_bytes <= MAX_SEALED_ROW_BYTES
            and position.number / 1_000_000 > now_s - _SEAL_WAIT_S
        ]
        return await self._sealed.awaiting(run_ids)

    async def omit_foreign(self, candidates: Sequence[ListedRun]) -> list[ListedRun]:
        """Return the runs without those of batches whose pages are in another archive."""
        rows = [row_of_run(run.position.run_id) for run in candidates]
        batches = {row[0] for row in rows if row}
        foreign = {batch for batch in batches if await self._sealed.is_elsewhere(batch)}
        pairs = zip(candidates, rows, strict=True)
        return [run for run, row in pairs if row is None or row[0] not in foreign]

    async def _backlog(
        self, until_us: int, strays: list[ListedRun], *, awaits_seals: bool
    ) -> AsyncIterator[list[ListedRun]]:
        """Yield the finished runs, oldest first, in groups that each fill one file.

        Runs that are already archived but still indexed are added to `strays`.
        """
        found: list[ListedRun] = []
        size = 0
        after = "-inf"
        while positions := await self._positions(after, until_us):
            after = f"({positions[-1].number}"
            candidates = await self.omit_foreign(await self._candidates(positions))
            now_s = until_us / 1_000_000
            left = await self.awaiting_seal(candidates, now_s) if awaits_seals else set()
            for position, meta in candidates:
                if position.run_id in left:
                    continue
                if meta.archived is not None:
                    strays.append(ListedRun(position, meta))
                    continue
                found.append(ListedRun(position, meta))
                size += meta.size_bytes
                if size >= FILE_BYTES or len(found) == _MAX_FILE_RUNS:
                    yield found
                    found = []
                    size = 0
        if found:
            yield found

    async def _candidates(self, positions: Sequence[RunPlace]) -> list[ListedRun]:
        candidates = []
        metas = await self._metas([position.run_id for position in positions])
        for position, meta in zip(positions, metas, strict=True):
            if isinstance(meta, StoreUnavailable):
                raise meta
            if isinstance(meta, RunMeta) and await self._is_movable(position.run_id, meta):
                candidates.append(ListedRun(position, meta))
        return candidates

    async def _positions(self, after: str, until_us: int) -> list[RunPlace]:
        key = self._keys.finished
        found = await self._calls.read(
            lambda client: client.zrangebyscore(
                key, after, until_us, 0, _CHUNK_RUNS, withscores=True
            ),
            key,
        )
        return [RunPlace(int(score), name.decode()) for name, score in found]

    async def _is_movable(self, run_id: str, meta: RunMeta) -> bool:
        if meta.expired or meta.status != "finished":
            state = await self._calls.loop_state()
            # Only a Redis Cluster has stale index entries. On a single server, the run has just
            # changed.
            if state.connections.is_cluster:
                state.writer.note("drop" if meta.expired else "reopen", run_id)
            return False
        if meta.size_bytes > MAX_RUN_BYTES:
            self._too_large.log(
                "Run %s stays in the store, because the archive accepts runs of at most %d MiB.",
                run_id,
                MAX_RUN_BYTES >> 20,
            )
            return False
        return True

    async def export(self, candidates: Sequence[ListedRun]) -> list[Exported]:
        """Read the runs' logs, omitting runs that have changed meanwhile."""
        seconds, micros = await self._calls.read(lambda client: client.time(), "")
        in_lanes = await self._lanes.read({at.run_id: range(meta.index) for at, meta in candidates})
        ordinary = [run for run in candidates if run.position.run_id not in in_lanes]
        replies = iter(await self._fetch_ordinary(ordinary) if ordinary else ())
        found = []
        for position, meta in candidates:
            state, records = in_lanes.get(position.run_id, (None, []))
            if state is None:
                (label, committed, restored, *ending), ttl_ms, blobs = itertools.islice(replies, 3)
                for _ in range(0, meta.index, _PAGE_RECORDS):
                    records += next(replies)
            else:
                label, committed, restored = state.label, state.committed, b""
                ending = [state.admission, state.token, state.last, state.retention]
                ttl_ms, blobs = MAX_RETENTION_S * 1000, {}
            end = RunEnd(*(value or b"" for value in ending))
            size = sum(map(len, records)) + sum(map(len, blobs.values()))
            if ttl_ms > 0 and (len(records), size) == (meta.index, meta.size_bytes):
                fields = (label or b"", committed and int(committed), restored or b"")
                run = FinishedRun(
                    position.run_id,
                    meta.outcome,
                    position.number,
                    meta.head,
                    *fields,
                    size,
                    records,
                    blobs,
                )
                retention_s = seconds + (micros - position.number) / 1_000_000 + ttl_ms / 1000
                log_s, _, holders = Retention.decode(end.retention)
                batch = run.run_id.partition(".")[0] if is_batch_run(run.run_id) else ""
                hold = (batch, log_s) if holders else ("", -1.0)
                found.append(Exported(run, end, max(retention_s, 1), hold, state))
        return found

    async def _fetch_ordinary(self, candidates: Sequence[ListedRun]) -> list[Any]:
        async def fetch(client: Any) -> list[Any]:
            pipeline = client.pipeline(transaction=False)
            for position, meta in candidates:
                keys = self._keys.run(position.run_id)
                pipeline.hmget(keys.meta, _EXPORTED_FIELDS).pttl(keys.meta).hgetall(keys.blobs)
                for start in range(0, meta.index, _PAGE_RECORDS):
                    pipeline.lrange(keys.log, start, min(start + _PAGE_RECORDS, meta.index) - 1)
            return list(await pipeline.execute())

        return await self._calls.read(fetch, "")

    # --- Writing one file ---

    async def _write(self, exported: Sequence[Exported]) -> tuple[int, int]:
        """Move runs to a new file, and return the number moved and the file size in bytes."""
        runs = [export.run for export in exported]
        name = new_name(
            runs[0].finished_us, math.ceil(max(export.expires_s for export in exported))
        )
        outcomes = dict(Counter(run.outcome for run in runs))
        entry = FileEntry(
            self.files.location.url,
            self._settings.is_named,
            runs[0].finished_us,
            runs[-1].finished_us,
            outcomes,
            store=self._calls.shown_url,
        )
        data, index = await in_thread(encode_file, runs)
        await self._catalog.announce(name, entry)
        await runtime_threads.run(self.files.create, name, data, index)
        return await self._complete(name, entry, index.rows), len(data)

    async def _complete(self, name: str, entry: FileEntry, rows: Sequence[IndexRow]) -> int:
        """Replace each archived log with a pointer to the written file, and publish the file.

        Returns:
            The number of runs that moved.
        """
        entry = msgspec.structs.replace(entry, is_written=True)
        # Announce the file again, because another archiver may have abandoned it.
        await self._catalog.announce(name, entry)
        expires_ms = b"%d" % (expiry_of(name) * 1000)
        run_ids = [row.run_id for row in rows]
        pointers = (
            ArchivePointer(name, number, row.record_count, row.size_bytes)
            for number, row in enumerate(rows)
        )
        items = [
            Op.ARCHIVE + frame((row.head, row.restored, at.encode(), expires_ms))
            for row, at in zip(rows, pointers, strict=True)
        ]
        writer = (await self._calls.loop_state()).archive_writer
        replies = await writer.submit_all(
            Write(Op.ARCHIVE, run_ids, items, [*map(self._keys.for_write, run_ids)])
        )
        for reply in replies:
            if isinstance(reply, Exception):
                raise reply
        await self._catalog.publish(name, entry, rows, [reply == 1 for reply in replies])
        return replies.count(1)

    async def _recover(self, file: CatalogFile) -> None:
        """Complete a file whose archiver was interrupted, or discard it if it was not written."""
        assert file.entry is not None
        is_own = file.entry.url == self.files.location.url
        files = self.files if is_own else self._archived.files_at(file.entry.url)
        try:
            index = await runtime_threads.run(
                lambda: files.index(file.name) if files.exists(file.name) else None
            )
        except OSError:
            if is_own:
                raise
            return  # A failure at an earlier archive location must not block the current location.
        if index is not None:
            await self._complete(file.name, file.entry, index.rows)
        elif is_own and not file.entry.is_written:
            # Otherwise another machine or an unmounted volume may have the file.
            await self._catalog.abandon(file.name, file.entry)

    async def _restore(self, strays: Sequence[ListedRun]) -> None:
        """Finish copying runs back from the archive after an interrupted retry.

        The runs can then be archived again.
        """
        for position, _ in strays:
            # A run that has just been sealed has no pointer of its own.
            if pointer := await self._archived.pointer(position.run_id):
                with contextlib.suppress(ArchiveFileMissing, RunExpired):
                    await self._archived.restore(position.run_id, pointer)

    # --- Retention ---

    async def delete_expired(self) -> None:
        """Delete the archive files that have expired or whose runs were all retried or deleted."""
        survey = await self._catalog.survey()
        for file in survey.files:
            if expiry_of(file.name) < survey.now_s:
                # Delete a file of the default archive here, because that archive may no longer be
                # in use.
                if file.entry is not None and not file.entry.is_named:
                    await self._delete(file.name, file.entry, is_copy=False)
                await self._catalog.forget(file)
        await runtime_threads.run(self.files.delete_expired, survey.now_s)
        await self.discard_unswitched()
        await self.delete_withdrawn()
        await self.update_markers()

    async def update_markers(self) -> None:
        """Mark the superseded files in this archive, and unmark those that are in use.

        Markers differ from the catalog after a crash, and after the server has lost writes.
        """
        # A marker follows its entry, so a concurrent seal cannot make a file appear to be in use.
        marked = await self._archived.run(self.files.list_marked)
        for file, entry in (await self._catalog.survey()).published_files():
            if file.name in marked:
                is_in_use = entry.is_current_page or file.counts["finished"]
                if is_in_use and self._archived.owns(entry):
                    await self._archived.run(self.files.unmark, file.name)
            elif entry.is_superseded and await self._archived.run(self.files.exists, file.name):
                await self._archived.run(self.files.mark, file.name)

    async def discard_unswitched(
        self, batches: Container[str] | None = None, *, older_than_s: float = _REGISTRATION_S
    ) -> None:
        """Revoke and delete the files of the seals that have not ended, by default in any batch."""
        survey = await self._catalog.survey()
        for file in survey.files:
            if not (file.is_pending and file.entry and file.entry.page):
                continue
            age_s = max(0.0, survey.now_s - file.entry.newest_us / 1_000_000)
            is_selected = batches is None or file.entry.batch in batches
            if is_selected and age_s >= older_than_s:
                await self.discard(file, is_final=age_s > _REVOKED_S)

    async def discard(self, file: CatalogFile, *, is_final: bool) -> None:
        """Revoke and delete the file of a page, unless the page has switched to it.

        The file stays in the catalog until `is_final`, which means that nothing writes it any more.
        """
        assert file.entry is not None
        if await self._catalog.revoke(file.name, file.entry):
            is_deleted = await self._delete(
                file.name, file.entry, is_copy=await self._archived.is_copy()
            )
            if is_deleted and is_final:
                await self._catalog.forget(file)

    async def _delete(self, name: str, entry: FileEntry, *, is_copy: bool) -> bool:
        return await self._archived.run(self._archived.delete, name, entry, is_copy=is_copy)

    async def delete_withdrawn(self) -> None:
        """Delete the files that neither the store nor its recent backups use.

        A file that may belong to another store stays in the catalog, for its writer to delete.
        """
        survey = await self._catalog.survey()
        unused = [
            (file, entry)
            for file, entry in survey.published_files()
            if not (file.counts["finished"] or entry.is_current_page)
        ]
        batches = {entry.batch for _, entry in unused if entry.page}
        series = {batch: await self._sealed.read_series(batch) for batch in batches}
        is_copy = None  # Listing the archive is slow, and mostly nothing is due.
        for file, entry in unused:
            if self._foreign.get(file.name) == entry:
                continue
            if await self._is_kept(file, entry, series, survey.now_s):
                continue
            if await self.is_referenced(file):
                continue
            if is_copy is None:
                is_copy = await self._archived.is_copy()
            if await self._delete(file.name, entry, is_copy=is_copy):
                await self._catalog.forget(file)
            else:
                if not is_copy:  # An adoption changes no entry of a copy at the same address.
                    self._foreign[file.name] = entry
                self._not_deleted.log(
                    "Unused files remain in %s, because they may belong to another store. "
                    "`agentraft prune --to-archive` deletes them with the store and archive "
                    "settings that wrote them. If the store was restored or either has moved, and "
                    "no other store uses the archive, run `agentraft prune --adopt-archive`.",
                    entry.url,
                )

    async def _is_kept(
        self, file: CatalogFile, entry: FileEntry, series: Mapping[str, int | None], now_s: float
    ) -> bool:
        """Return True if a file without listed runs stays, and record the start of that period."""
        if entry.page:
            page = PageId.parse(entry.page)
            if series[page.batch] != page.series:
                return False
            # A process that cannot see the batch's pages would only forget the file.
            return now_s < entry.kept_until_s or await self._sealed.is_elsewhere(page.batch)
        if entry.is_adopted:
            return now_s < entry.kept_until_s
        metas = await self._metas(list(file.withdrawn) if entry.outcomes else [])
        if all(map(_is_deleted, metas)):
            return False
        # A backup may still point to the earlier log of a retried run, or to an erased run's blank.
        until_s = entry.kept_until_s or int(now_s + self._settings.backup_window_s)
        if not entry.kept_until_s:
            await self._catalog.update(
                file.name, lambda it: it and msgspec.structs.replace(it, kept_until_s=until_s)
            )
        return now_s < until_s

    async def purge_retained(self) -> None:
        """Remove deleted runs from the files of retained runs, which never expire.

        The caller holds the lock, because an erasure may rewrite the same files.
        """
        survey = await self._catalog.survey()
        archived = self._archived
        withdrawn = {
            file.name: set(file.withdrawn)
            for file, _ in survey.published_files()
            if file.withdrawn and expiry_of(file.name) > survey.now_s + MAX_RETENTION_S / 2
        }
        if not withdrawn:
            return
        for files, name, is_own in await archived.all_files():
            if is_own and name in withdrawn:
                with contextlib.suppress(FileNotFoundError):  # Its last run was just deleted.
                    await self._purge(files, name, withdrawn[name])

    async def _purge(self, files: ArchiveFiles, name: str, withdrawn: set[str]) -> None:
        index = await self._archived.run(files.index, name)
        run_ids = [row.run_id for row in index.rows if row.record_count and row.run_id in withdrawn]
        if deleted := {
            run_id
            for run_id, meta in zip(run_ids, await self._metas(run_ids), strict=True)
            if meta is None or (isinstance(meta, RunMeta) and meta.expired)
        }:
            await self._archived.run(files.erase, name, deleted)
            self._archived.clear_caches()
            # A concurrent deletion of the last run may have preceded the write.
            if await self._catalog.read_file(name) is None:
                await self._archived.run(files.delete, name)

    async def is_referenced(self, file: CatalogFile) -> bool:
        """Return True if a run's metadata on the server may still point to this archive file.

        A retried run keeps that pointer until its log has been copied back to the server.
        """
        for meta in await self._metas(list(file.withdrawn)):
            if isinstance(meta, StoreError) or (
                meta is not None and meta.archived is not None and meta.archived.file == file.name
            ):
                return True
        return False


def _is_deleted(meta: RunMeta | StoreError | None) -> bool:
    """Return True if a run has expired or was pruned."""
    return meta is None or (isinstance(meta, RunMeta) and meta.expired and meta.outcome != ERASED)


def _by_expiry(exported: Sequence[Exported]) -> list[list[Exported]]:
    """Group runs into files by expiry time, with each group sorted oldest first.

    A file expires with its last run, so its runs must expire at similar times.
    """
    groups: list[list[Exported]] = []
    deadline_s = -math.inf
    for export in sorted(exported, key=lambda entry: (entry.hold, entry.expires_s)):
        if export.expires_s > deadline_s or export.hold != groups[-1][0].hold:
            groups.append([])
            deadline_s = math.inf
        groups[-1].append(export)
        deadline_s = min(
            deadline_s,
            export.expires_s + max(_MIN_OVERSTAY_S, _OVERSTAY_SHARE * export.retention_s),
        )
    return [
        sorted(group, key=lambda entry: (entry.run.finished_us, entry.run.run_id))
        for group in groups
    ]


async def in_thread[**P, T](encode: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Encode an archive file in a thread.

    Cancellation waits for the thread, so that the interpreter does not exit while the thread is
    inside pyarrow.
    """
    future = asyncio.wrap_future(runtime_threads.submit(encode, *args, **kwargs))
    try:
        return await asyncio.shield(future)
    except asyncio.CancelledError:
        await asyncio.gather(future, return_exceptions=True)
        raise
