"""Reading the rows and runs of sealed pages, and bringing them back to the Redis server.

A value on the server hides the value in a page's file. A superseded file may be deleted at once,
so a reader that finds a file missing repeats its lookup. A store that was restored from before an
erasure finds blank rows and runs in its pages, and reports them as erased.
"""

import contextlib
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from msgspec import msgpack
from msgspec.structs import replace

from agentraft_ray._util.identity import GENESIS, row_of_run
from agentraft_ray.checkpoint._archive.files import FileIndex, IndexRow, RunEnd
from agentraft_ray.checkpoint._pages import ErasedEntry, PageId
from agentraft_ray.checkpoint._retention import Lifetime, Retention
from agentraft_ray.checkpoint._run_store import (
    ERASED,
    AnswerKind,
    AppendAnswer,
    AppendEntry,
    ArchivePointer,
    RunMeta,
    appended,
)
from agentraft_ray.checkpoint._tables import BATCH_TABLE_PREFIX
from agentraft_ray.checkpoint.redis._archived_runs import ArchivedRuns
from agentraft_ray.checkpoint.redis._scripts import PAGE_TABLE, Keys, decode_token, lua
from agentraft_ray.checkpoint.redis._server_calls import ServerCalls
from agentraft_ray.errors import ArchiveFileMissing, StoreError

SERIES_FIELD = "pages"
"""The field of a batch's table that has the series of its pages, once sealing is enabled."""

_EXPIRED = b"expired"
_CHUNK_RUNS = 500
_PROBE_STRIDE = 50  # The distance between the runs with which `read_admissions` finds pages.
_CHECKED_PAGES = 4  # More than one, because a single file may be lost.
_FIND = lua("page_functions", "page_find")
_MOVED = lua("page_functions", "page_moved")
_RELEASE = lua("index_functions", "catalog_functions", "page_functions", "page_release")


class SealedRun(NamedTuple):
    """A run in the file of a page. `has_log` is False once its log is expired or erased."""

    page: PageId
    pointer: ArchivePointer
    row: IndexRow
    end: RunEnd
    has_log: bool

    def meta(self) -> RunMeta:
        """Return the metadata that the run would have as an archived run."""
        row = self.row
        token = decode_token(self.end.token)
        admission = self.end.admission
        if not self.has_log:
            return RunMeta(token, 0, GENESIS, "finished", admission, row.outcome, True)
        return RunMeta(
            token,
            row.record_count,
            row.head,
            "finished",
            admission,
            row.outcome,
            size_bytes=row.size_bytes,
            archived=self.pointer,
        )

    def answer(self, entry: AppendEntry) -> AppendAnswer:
        """Return the answer to an append. Only the repetition of the last append succeeds."""
        token = decode_token(self.end.token)
        if (token, self.end.append_id) == (entry.token, entry.append_id):
            return appended(entry)
        is_owner = token == (entry.claim or entry.token)
        kind = AnswerKind.FINISHED if is_owner else AnswerKind.FENCED
        meta = self.meta()
        return AppendAnswer(kind, token, meta.index, meta.head)

    def lifetime(self, now_s: float) -> Lifetime:
        """Return the run's retention, and its age at a time of the server's clock."""
        age_s = max(0.0, now_s - self.row.finished_us / 1_000_000)
        return Lifetime(Retention.decode(self.end.retention), age_s, self.has_log)


class Lookup(NamedTuple):
    """The result of a search for a run of a row that has been sealed.

    Attributes:
        file: The file that was searched, or "" if the run is on the server.
        run: The run, or None if it is not in that file.
    """

    file: str = ""
    run: SealedRun | None = None


class SealedRows:
    """The reader of a store's sealed pages. A Redis Cluster has none.

    Its methods raise the errors of `ArchivedRuns` if a page cannot be read.
    """

    def __init__(self, calls: ServerCalls, keys: Keys, archived: ArchivedRuns) -> None:
        self._calls = calls
        self._keys = keys
        self._archived = archived
        self._found_here: set[tuple[str, int]] = set()  # See `is_elsewhere`.

    # --- Pages ---

    async def read_series(self, batch: str) -> int | None:
        """Return the series of a batch's pages, or None if the batch is gone or not sealed."""
        table = self._keys.table(BATCH_TABLE_PREFIX + batch)
        series = await self._calls.read(lambda client: client.hget(table, SERIES_FIELD), table)
        return None if series is None else int(series)

    async def list_pages(self, batch: str) -> dict[int, str]:
        """Return the name of the file of each page of a batch, by the page's number."""
        series = await self.read_series(batch)
        if series is None:
            return {}
        return {
            page.number: file.name
            for file, entry in (await self._archived.catalog.survey()).published_files()
            if entry.is_current_page
            and (page := PageId.parse(entry.page)) == (batch, series, page.number)
        }

    async def is_elsewhere(self, batch: str) -> bool:
        """Return True if a batch has pages, and this process's archive has none of them."""
        series = await self.read_series(batch)
        if series is None or (batch, series) in self._found_here:
            return False
        names = sorted((await self.list_pages(batch)).values(), reverse=True)
        for name in names[:_CHECKED_PAGES]:
            if await self._archived.run(self._archived.has_file, name):
                self._found_here.add((batch, series))
                return False
        return bool(names)

    # --- Entries ---

    async def read_table(self, batch: str, fields: Sequence[str]) -> list[bytes | None]:
        """Atomically read fields of a batch's table, including those of sealed rows."""
        return (await self._read_fields(batch, fields))[0]

    async def _read_fields(
        self, batch: str, fields: Sequence[str]
    ) -> tuple[list[bytes | None], dict[str, str]]:
        """Return the value of each field, and the file of each field that is sealed."""
        keys = self._keys.batch(batch)
        arguments = ("read", msgpack.encode(list(fields)))
        missing = None
        while True:
            replies, encoded_names = await self._calls.run_script(PAGE_TABLE, keys, arguments)
            names = [name.decode() for name in encoded_names]
            files = {
                field: names[reply - 1]
                for field, reply in zip(fields, replies, strict=True)
                if isinstance(reply, int)
            }
            if missing is not None and missing.file in files.values():
                positions = [int(field[1:]) for field in files if files[field] == missing.file]
                raise ArchiveFileMissing(str(missing), file=missing.file, positions=positions)
            try:
                entries = await self._archived.run(self._entries, files) if files else {}
            except ArchiveFileMissing as error:
                missing = error
            else:
                return [*map(entries.get, fields, replies, strict=False)], files

    def _entries(self, files: Mapping[str, str]) -> dict[str, bytes | None]:
        """Read the entry of each field from its file, opening each file once."""
        entries: dict[str, bytes | None] = {}
        for field in sorted(files, key=files.__getitem__):
            row = self._archived.page_rows(files[field]).get(int(field[1:]))
            if row is None or row.entry is None:
                entries[field] = None
            else:
                entries[field] = row.entry or ErasedEntry(row.key)
        return entries

    async def restore_entries(self, batch: str, expected: Mapping[str, bytes]) -> bool:
        """Bring sealed entries back to the table, or return False if a field has another value."""
        fields = list(expected)
        values, files = await self._read_fields(batch, fields)
        if [value or b"" for value in values] != list(expected.values()):
            return False
        entries = (
            part
            for field, file in files.items()
            if expected[field]
            for part in (field[1:], file, expected[field])
        )
        await self._calls.write_script(PAGE_TABLE, self._keys.batch(batch), ("restore", *entries))
        return True

    async def awaiting(self, run_ids: Sequence[str]) -> set[str]:
        """Return the runs whose rows are expected to be sealed."""
        found = set()
        for batch, keys in self._by_batch(run_ids).items():
            arguments = ("awaiting", *keys.values())
            replies = await self._calls.run_script(PAGE_TABLE, self._keys.batch(batch), arguments)
            found |= {run_id for run_id, reply in zip(keys, replies, strict=True) if reply}
        return found

    # --- Runs ---

    def row_of(self, run_id: str) -> tuple[str, str] | None:
        """Return the batch's name and the row's key of a run that may be sealed, or else None."""
        return None if self._calls.is_cluster else row_of_run(run_id)

    def _by_batch(self, run_ids: Sequence[str]) -> dict[str, dict[str, str]]:
        """Return the row's key of each run that may be sealed, by batch."""
        batches = defaultdict[str, dict[str, str]](dict)
        for run_id in run_ids:
            if row := self.row_of(run_id):
                batches[row[0]][run_id] = row[1]
        return batches

    def _search(self, batch: str, keys: Mapping[str, str]) -> tuple[list[str], list[str]]:
        """Return the keys and the arguments of the script that finds runs."""
        script_keys = [self._keys.catalog, self._keys.sealed(batch)]
        for run_id in keys:
            meta, _, tombstone = self._keys.core(run_id)
            script_keys += (meta, tombstone)
        return script_keys, [part for pair in keys.items() for part in pair]

    async def find(self, run_ids: Sequence[str]) -> dict[str, Lookup | StoreError]:
        """Search the pages for runs that were not on the server, omitting those without a page."""
        found: dict[str, Lookup | StoreError] = {}
        for start in range(0, len(run_ids), _CHUNK_RUNS):
            for batch, keys in self._by_batch(run_ids[start : start + _CHUNK_RUNS]).items():
                found |= await self._find_in(batch, keys)
        return found

    async def _find_in(self, batch: str, keys: Mapping[str, str]) -> dict[str, Lookup | StoreError]:
        found: dict[str, Lookup | StoreError] = {}
        earlier: dict[str, Any] = {}
        while keys:
            replies = await self._calls.run_script(_FIND, *self._search(batch, keys))
            places = {
                run_id: reply
                for run_id, reply in zip(keys, replies, strict=True)
                if reply != earlier.get(run_id, 0)
            }
            for run_id in places:
                found.pop(run_id, None)
            files = {place[2].decode() for place in places.values() if isinstance(place, list)}
            if (cached := self._archived.cached_indexes(files)) is not None:
                found |= _look_up(batch, places, cached.__getitem__)
            else:
                found |= await self._archived.run(_look_up, batch, places, self._archived.index)
            earlier = places
            keys = {it: keys[it] for it in places if isinstance(found.get(it), ArchiveFileMissing)}
        return found

    async def read_admissions(self, run_ids: Sequence[str]) -> dict[str, list[bytes]]:
        """Return the first record of sealed runs, a page at a time. Any run may be omitted.

        Neighbouring rows share a page, so only a few runs are looked up. The indexes of their pages
        then name the others.
        """
        found: dict[str, list[bytes]] = {}
        # The caller reads the omitted runs singly, which handles or reports a missing file.
        with contextlib.suppress(ArchiveFileMissing):
            probes = await self.find(run_ids[1::_PROBE_STRIDE])
            pages = {
                probe.file: probe.run.page
                for probe in probes.values()
                if isinstance(probe, Lookup) and probe.run
            }
            for file, page in pages.items():
                records = await self._archived.run(self._archived.admissions, file, run_ids)
                keys = [self._keys.catalog, self._keys.sealed(page.batch)]
                keys += [self._keys.core(run_id)[-1] for run_id in records]
                arguments = (page.series, page.number, file, msgpack.encode([*records]))
                for moved in await self._calls.run_script(_MOVED, keys, arguments):
                    del records[moved.decode()]
                found |= records
        return found

    def _find_blocking(self, run_id: str) -> Lookup | None:
        """Like `find`, for one run and without an event loop. A damaged page raises its error."""
        if (row := self.row_of(run_id)) is None:
            return None
        keys, arguments = self._search(row[0], {run_id: row[1]})
        found = earlier = None
        while found is None or isinstance(found, ArchiveFileMissing):
            [reply] = self._calls.read_blocking(
                lambda client: client.eval(_FIND, len(keys), *keys, *arguments), keys[0]
            )
            if not reply:
                return None
            if reply == earlier:
                break
            earlier = reply
            found = _look_up(row[0], {run_id: reply}, self._archived.index)[run_id]
        if isinstance(found, StoreError):
            raise found
        return found

    async def find_one(self, run_id: str) -> Lookup | None:
        """Like `find`, for one run. A damaged page raises its error."""
        found = (await self.find([run_id])).get(run_id)
        if isinstance(found, StoreError):
            raise found
        return found

    async def pointer(self, run_id: str) -> ArchivePointer | None:
        """Return the location of a sealed or archived run, or None if it has none."""
        return _pointer_of(await self.find_one(run_id)) or await self._archived.pointer(run_id)

    def pointer_blocking(self, run_id: str) -> ArchivePointer | None:
        """Like `pointer`, without an event loop."""
        return _pointer_of(self._find_blocking(run_id)) or self._archived.pointer_blocking(run_id)

    async def release(self, run_id: str) -> None:
        """Give a sealed run its own tombstone, so that it can be restored or deleted."""
        if (row := self.row_of(run_id)) is None:
            return
        batch, key = row
        table, index = self._keys.batch(batch)
        while (found := await self.find_one(run_id)) and (run := found.run) and run.has_log:
            meta, _, tombstone = self._keys.core(run_id)
            keys = (index, self._keys.sweeps, meta, tombstone, table)
            end = run.end
            await self._archived.catalog.change(
                _RELEASE,
                found.file,
                *(run.page.series, run.page.number, run_id),
                *(end.admission, run.row.outcome, run.row.head, end.token, end.append_id),
                *(run.pointer.encode(), end.retention, run.row.finished_us, key),
                keys=keys,
            )


def _pointer_of(lookup: Lookup | None) -> ArchivePointer | None:
    run = lookup and lookup.run
    return run.pointer if run and run.has_log else None


def _look_up(
    batch: str, places: Mapping[str, Any], index_of: Callable[[str], FileIndex]
) -> dict[str, Lookup | StoreError]:
    """Read the runs at the places that the script has returned, opening each file once."""
    found: dict[str, Lookup | StoreError] = {}
    by_file = defaultdict[str, list[str]](list)
    for run_id, place in places.items():
        if isinstance(place, list):
            by_file[place[2].decode()].append(run_id)
        elif place:
            found[run_id] = Lookup()
    for file, run_ids in by_file.items():
        try:
            index = index_of(file)
        except StoreError as error:
            found |= dict.fromkeys(run_ids, error)
            continue
        for run_id in run_ids:
            series, number, _, revision, has_left = places[run_id]
            at = None if has_left else index.row_numbers.get(run_id)
            run = None
            if at is not None and (end := index.rows[at].end):
                row = index.rows[at]
                pointer = ArchivePointer(file, at, row.record_count, row.size_bytes)
                page = PageId(batch, series, number)
                is_expired = revision == _EXPIRED
                if not (is_expired or row.record_count):
                    row = replace(row, outcome=ERASED)
                run = SealedRun(page, pointer, row, end, row.record_count > 0 and not is_expired)
            found[run_id] = Lookup(file, run)
    return found
