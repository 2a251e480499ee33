"""The removal of erased runs from archive files and from the files of an embedded server."""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import AsyncIterator, Collection, Container, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.identity import row_of_run
from agentraft_ray.checkpoint._archive.files import ArchiveFiles, IndexRow
from agentraft_ray.checkpoint.redis._archive_catalog import CatalogFile
from agentraft_ray.checkpoint.redis._archived_runs import ArchivedRuns
from agentraft_ray.checkpoint.redis._archiver import Archiver
from agentraft_ray.checkpoint.redis._server_calls import ServerCalls
from agentraft_ray.errors import StoreError

_POLL_S = 0.05
_REWRITE_TIMEOUT_S = 3600


class ArchiveSearch:
    """A search for the first records in all archive files, including the rows of pruned runs.

    Args:
        known: The runs that may be omitted.
    """

    def __init__(self, archived: ArchivedRuns, known: Container[str]) -> None:
        self._archived = archived
        self._known = known
        self._searched: set[tuple[str, str]] = set()
        self._in_pages: set[str] = set()  # The versions of a page mostly have the same runs.

    async def read_new_files(self) -> AsyncIterator[tuple[str, bytes]]:
        """Yield the id and first record of the runs in the files that were not searched yet."""
        is_complete = False
        while not is_complete:
            is_complete = True
            for files, name, _ in await self._archived.all_files():
                if (files.location.url, name) in self._searched:
                    continue
                self._searched.add((files.location.url, name))
                try:
                    records = await self._archived.run(self._read_file, files, name)
                except FileNotFoundError:
                    # Its runs may have moved to a new file. Otherwise `erase_archived` reports it.
                    is_complete = False
                    continue
                for found in records:
                    yield found

    def _read_file(self, files: ArchiveFiles, name: str) -> list[tuple[str, bytes]]:
        index = files.index(name)
        groups = {
            row.group
            for row in index.rows
            if row.record_count
            and row.run_id not in self._known
            and row.run_id not in self._in_pages
        }
        found: list[tuple[str, bytes]] = []
        for number in groups:
            found += files.group(name, index.file_bytes, number).first_records.items()
        found = [pair for pair in found if pair[0] not in self._in_pages]
        if index.batch:
            self._in_pages.update(run_id for run_id, _ in found)
        return found


async def erase_archived(
    archived: ArchivedRuns, archiver: Archiver, run_ids: Collection[str], *, dry_run: bool
) -> list[str]:
    """Rewrite the store's own files without these runs and their rows, and describe the others."""
    keys = defaultdict[str, set[str]](set)  # The erased rows of each batch.
    for run_id in run_ids:
        if row := row_of_run(run_id):
            keys[row[0]].update([row[1]] if run_id == ".".join(row) else [])
    remaining = []
    searched = set[str]()
    while True:
        listed = await archived.all_files()
        # This follows the listing, so that no seal can complete a file after it was searched.
        if keys and not dry_run:
            await archiver.discard_unswitched(keys, older_than_s=0)
            await archiver.delete_withdrawn()
        for files, name, is_own in listed:
            if name not in searched:
                erasure = _FileErasure(archived, files, name, is_own)
                remaining += await erasure.run(run_ids, keys, dry_run=dry_run)
        searched.update(name for _, name, _ in listed)
        # A page may have been sealed again from a file that still had the runs.
        if dry_run or await _list_page_files(archived, keys) <= searched:
            break
    if not dry_run:
        for files in archived.configured_files:
            await archived.run(files.delete_staged)
        archived.clear_caches()
    return remaining


async def _list_page_files(archived: ArchivedRuns, batches: Container[str]) -> set[str]:
    """Return the names of the files that the catalog has for the pages of some batches."""
    return {
        file.name
        for file in (await archived.catalog.survey()).files
        if file.entry and file.entry.batch in batches
    }


class _FileErasure(NamedTuple):
    """The erasure of runs and rows from one file."""

    archived: ArchivedRuns
    files: ArchiveFiles
    name: str
    is_own: bool

    async def run(
        self, run_ids: Collection[str], keys: Mapping[str, set[str]], *, dry_run: bool
    ) -> list[str]:
        """Erase the data, and describe the file if it may keep any."""
        place = f"The archive file {self.name} in {self.files.location.url}"
        try:
            has_data = await self._erase(run_ids, keys, dry_run=dry_run)
        except FileNotFoundError:
            is_in_use = await self._is_in_use()
            missing = f"{place}, which is missing and was not searched. Erase again if it returns."
            return [missing] if is_in_use else []
        if has_data and not self.is_own:
            remedy = (
                "Erase again with the store and archive that wrote it. If the store was restored "
                "or moved, and no other store uses the archive, run `agentraft prune "
                "--adopt-archive`, and erase again."
            )
            return [f"{place}. {remedy}"]
        return []

    async def _erase(
        self, run_ids: Collection[str], keys: Mapping[str, set[str]], *, dry_run: bool
    ) -> bool:
        """Return True if the file has any of the data."""
        archived = self.archived
        files = self.files
        name = self.name
        index = await archived.run(files.index, name)
        # A restored store still lists the runs that are already blank.
        listed = [row for row in index.rows if row.run_id in run_ids]
        runs = [row for row in listed if row.record_count]
        erased_keys = keys.get(index.batch, set())
        has_entries = False
        with contextlib.suppress(FileNotFoundError):  # The other parts must still be erased.
            rows = (await archived.run(files.rows, name)).values() if erased_keys else ()
            has_entries = any(row.entry and row.key in erased_keys for row in rows)
        if not dry_run:
            await self._withdraw(listed)
            if has_entries and self.is_own:
                await archived.run(files.erase_entries, name, erased_keys)
            if runs and self.is_own:
                await archived.run(files.erase, name, {row.run_id for row in runs})
        has_data = bool(runs) or has_entries
        # The rewrite may have recreated the file of a page after a seal had deleted it.
        if (
            has_data
            and index.batch
            and self.is_own
            and not dry_run
            and not await self._read_catalog_entry()
        ):
            await archived.run(files.delete, name)
        return has_data

    async def _withdraw(self, rows: Sequence[IndexRow]) -> None:
        file = await self._read_catalog_entry() if rows else None
        if file is None or file.entry is None or file.entry.kept_until_s:
            return
        for row in rows:
            if row.run_id not in file.withdrawn:
                await self.archived.catalog.withdraw(
                    self.name, row.run_id, row.outcome, to_index=False
                )

    async def _read_catalog_entry(self) -> CatalogFile | None:
        return await self.archived.catalog.read_file(self.name)

    async def _is_in_use(self) -> bool:
        """Return False for a file that was revoked, or was superseded and has been deleted."""
        file = await self._read_catalog_entry()
        urls = {files.location.url for files in self.archived.configured_files}
        if (
            file is None
            or file.entry is None
            or (file.entry.kept_until_s and file.entry.url in urls)
        ):
            return await self.archived.run(self.files.exists, self.name)
        return not (file.is_pending and file.entry.page)


async def rewrite_server_files(calls: ServerCalls, directory: Path) -> None:
    """Replace the append-only files of an embedded server, which still contain deleted values."""

    async def until_idle() -> Any:
        for _ in range(int(_REWRITE_TIMEOUT_S / _POLL_S)):
            info = await calls.read(lambda client: client.info(), "")
            if not (info["aof_rewrite_in_progress"] or info["aof_rewrite_scheduled"]):
                return info
            await asyncio.sleep(_POLL_S)
        raise failure

    failure = StoreError(
        f"The server's files were not rewritten. See {directory / 'server.log'}, and erase again."
    )
    before = await until_idle()  # A rewrite that has already started may include the values.
    await runtime_threads.run(_delete_unused, directory)
    await calls.read(lambda client: client.bgrewriteaof(), "")
    after = await until_idle()
    if after["aof_last_bgrewrite_status"] != "ok" or after["run_id"] != before["run_id"]:
        raise failure


def _delete_unused(directory: Path) -> None:
    """Delete the files of interrupted rewrites and of snapshots, which the server never reads."""
    for pattern in ("temp-*.aof", "temp-*.rdb", "dump.rdb"):
        for path in directory.glob(pattern):
            path.unlink(missing_ok=True)
