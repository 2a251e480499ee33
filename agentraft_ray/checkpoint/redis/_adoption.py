"""The archive files that a store does not know, or that it wrote under another address.

A restored or moved store cannot tell whether the original store still uses the archive. It
therefore takes over the files only on request.
"""

import contextlib
from functools import partial

from msgspec.structs import replace

from agentraft_ray._util.identity import row_of_run
from agentraft_ray.checkpoint._archive.files import ArchiveFiles, FileIndex, expiry_of
from agentraft_ray.checkpoint._pages import PAGE_ROWS, PageId
from agentraft_ray.checkpoint.redis._archive_catalog import FileEntry
from agentraft_ray.checkpoint.redis._archived_runs import ArchivedRuns, ArchiveSettings
from agentraft_ray.checkpoint.redis._sealed_rows import SealedRows
from agentraft_ray.limits import MAX_RETENTION_S

_MAX_SEARCHED_FILES = 256


async def adopt_files(
    archived: ArchivedRuns,
    sealed: SealedRows,
    settings: ArchiveSettings,
    store: str,
    *,
    dry_run: bool,
) -> int:
    """Record that all files in a store's archive belong to the address `store`.

    Returns:
        The number of files that the store did not own before.
    """
    files = archived.own_files
    assert files is not None
    # A file is registered before it is written, so the catalog is read after the listing.
    names = await archived.run(files.names)
    marked = await archived.run(files.list_marked)
    survey = await archived.catalog.survey()
    known = {file.name: file.entry for file in survey.files}
    own = FileEntry(files.location.url, settings.is_named, 0, 0, {}, is_written=True, store=store)
    count = 0
    for name in sorted(names):
        entry = known.get(name)
        if entry is not None and entry == _transfer(own, None, entry):
            continue
        count += 1
        if dry_run:
            continue
        if entry is None:
            page = await _find_page(archived, sealed, files, name)
            kept_s = settings.retention_s
            if page is not None or name in marked:
                kept_s = min(kept_s, settings.backup_window_s)
            added = replace(own, page=str(page or ""), kept_until_s=int(survey.now_s + kept_s))
            await archived.catalog.update(name, partial(_transfer, own, added))
        else:
            await archived.catalog.update(name, partial(_transfer, own, None))
    return count


def _transfer(own: FileEntry, added: FileEntry | None, entry: FileEntry | None) -> FileEntry | None:
    """Return an entry with the location and store of `own`, or `added` for an unknown file."""
    if entry is None:
        return added
    return replace(entry, url=own.url, is_named=own.is_named, store=own.store)


async def _find_page(
    archived: ArchivedRuns, sealed: SealedRows, files: ArchiveFiles, name: str
) -> PageId | None:
    """Return the page of an unknown file, if the store has its own version of any of its rows."""
    try:
        batch = (await archived.run(files.index, name)).batch
        rows = await archived.run(files.rows, name) if batch else {}
    except FileNotFoundError:  # The file is incomplete.
        return None
    series = await sealed.read_series(batch) if rows else None
    if series is None:
        return None
    if not any(await sealed.read_table(batch, [f"k{row.key}" for row in rows.values()])):
        return None
    return PageId(batch, series, min(rows) // PAGE_ROWS)


async def has_unknown_runs(archived: ArchivedRuns, batch: str) -> bool:
    """Return True if one of the newest files that the store did not write has a run of a batch."""
    files = archived.own_files
    if files is None:
        return False
    names = await archived.run(files.names)
    if not names:
        return False
    survey = await archived.catalog.survey()
    names -= {file.name for file in survey.files if not (file.entry and file.entry.is_adopted)}
    # The runs of a batch are retained, so their files have no expiry.
    retained = [name for name in names if expiry_of(name) > survey.now_s + MAX_RETENTION_S / 2]
    for name in sorted(retained, reverse=True)[:_MAX_SEARCHED_FILES]:
        with contextlib.suppress(FileNotFoundError):
            if _has_batch(await archived.run(files.index, name), batch):
                return True
    return False


def _has_batch(index: FileIndex, batch: str) -> bool:
    rows = (row_of_run(row.run_id) for row in index.rows if row.record_count)
    return index.batch == batch or any(row is not None and row[0] == batch for row in rows)
