"""The removal of erased runs from archive files and from the files of an embedded server."""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import AsyncIterator, Collection, Container, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.identity import row_of_run
from agentraft_ray.checkpoint._archive.files import ArchiveFiles
from agentraft_ray.checkpoint._pages import PageId
from agentraft_ray.checkpoint.redis._archive_catalog import CatalogFile
from agentraft_ray.checkpoint.redis._archived_runs import ArchivedRuns
from agentraft_ray.checkpoint.redis._archiver import Archiver
from agentraft_ray.checkpoint.redis._server_calls import ServerCalls
from agentraft_ray.errors import StoreError

_POLL_S = 0.05
_REWRITE_TIMEOUT_S = 3600


async def archived_first_records(
    archived: ArchivedRuns, known: Container[str]
) -> AsyncIterator[tuple[str, bytes]]:
    """Yield the first records in all archive files, including the rows of pruned runs."""
    for files, name, _ in await archived.all_files():
        with contextlib.suppress(FileNotFoundError):  # `erase_archived` reports the file.
            for found in await archived.run(_first_records, files, name, known):
                yield found


def _first_records(
    files: ArchiveFiles, name: str, known: Container[str]
) -> list[tuple[str, bytes]]:
    index = files.index(name)
    found = []
    rows = [row for row in index.rows if row.record_count and row.run_id not in known]
    for number in {row.group for row in rows}:
        found += files.group(name, index.file_bytes, number).first_records()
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
        if dry_run or await _pages_of(archived, keys) <= searched:
            break
    if not dry_run:
        for files in archived.configured_files:
            await archived.run(files.delete_staged)
        archived.clear_caches()
    return remaining


async def _pages_of(archived: ArchivedRuns, batches: Container[str]) -> set[str]:
    """Return the names of the files that the pages of some batches use or have registered."""
    return {
        file.name
        for file in (await archived.catalog.survey()).files
        if file.entry and file.entry.page and PageId.parse(file.entry.page).batch in batches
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
            return [f"{place}, which is missing and was not searched."] if is_in_use else []
        if has_data and not self.is_own:
            return [f"{place}. Erase again with the store and archive that wrote it."]
        return []

    async def _erase(
        self, run_ids: Collection[str], keys: Mapping[str, set[str]], *, dry_run: bool
    ) -> bool:
        """Return True if the file has any of the data."""
        archived = self.archived
        files = self.files
        name = self.name
        index = await archived.run(files.index, name)
        runs = [row for row in index.rows if row.record_count and row.run_id in run_ids]
        erased_keys = keys.get(index.batch, set())
        rows = (await archived.run(files.rows, name)).values() if erased_keys else ()
        has_entries = any(row.entry and row.key in erased_keys for row in rows)
        if not dry_run:
            for row in runs:
                await archived.catalog.withdraw(name, row.run_id, row.outcome, to_index=False)
            if has_entries and self.is_own:
                await archived.run(files.erase_entries, name, erased_keys)
            if runs and self.is_own:
                await archived.run(files.erase, name, {row.run_id for row in runs})
        has_data = bool(runs) or has_entries
        # The rewrite may have recreated the file of a page after a seal had deleted it.
        if has_data and index.batch and self.is_own and not dry_run and not await self._listed():
            await archived.run(files.delete, name)
        return has_data

    async def _listed(self) -> CatalogFile | None:
        return (await self.archived.catalog.survey()).file(self.name)

    async def _is_in_use(self) -> bool:
        """Return False for the file of a page that was revoked, or has just been replaced."""
        file = await self._listed()
        if file is None or file.entry is None:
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
