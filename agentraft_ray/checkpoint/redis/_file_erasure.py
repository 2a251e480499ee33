"""The removal of erased runs from archive files and from the files of an embedded server."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Collection, Container
from pathlib import Path
from typing import Any

from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray.checkpoint._archive.files import ArchiveFiles
from agentraft_ray.checkpoint.redis._archived_runs import ArchivedRuns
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
    archived: ArchivedRuns, run_ids: Collection[str], *, dry_run: bool
) -> list[str]:
    """Rewrite the store's own files without these runs, and describe the other files."""
    remaining = []
    for files, name, is_own in await archived.all_files():
        place = f"The archive file {name} in {files.location.url}"
        try:
            index = await archived.run(files.index, name)
        except FileNotFoundError:
            remaining.append(f"{place}, which is missing and was not searched.")
            continue
        rows = [row for row in index.rows if row.record_count and row.run_id in run_ids]
        if rows and not is_own:
            remaining.append(f"{place}. Erase again with the store and archive that wrote it.")
        if rows and not dry_run:
            for row in rows:
                await archived.catalog.withdraw(name, row.run_id, row.outcome, to_index=False)
            if is_own:
                await archived.run(files.erase, name, {row.run_id for row in rows})
    if not dry_run:
        for files in archived.configured_files:
            await archived.run(files.delete_staged)
        archived.clear_caches()
    return remaining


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
