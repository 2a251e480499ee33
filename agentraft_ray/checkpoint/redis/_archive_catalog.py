"""The catalog of archive files on a Redis server.

The catalog records which files exist and which of their rows are current. It is one hash in the
same slot as the run index, so a single script can move runs from the index to a file, and lists and
totals include each run exactly once. Its fields are:

- `version`: changes with every write, so that readers can cache the rest.
- `p:NAME`: the `FileEntry` of a pending file, whose runs are still in the index.
- `f:NAME`: the `FileEntry` of a published file.
- `w:NAME:RUN`: the outcome of a withdrawn row, whose run was retried, deleted or never moved.
- `n:NAME`: the number of withdrawn rows.

Every script starts with a command that frees memory, because a full server rejects a script whose
first write could allocate memory.
"""

import secrets
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import msgspec

from agentraft_ray.checkpoint._archive.files import IndexRow, expiry_of
from agentraft_ray.checkpoint._pages import PageId
from agentraft_ray.checkpoint._run_store import RunPart
from agentraft_ray.checkpoint.redis._scripts import Keys, lua
from agentraft_ray.checkpoint.redis._server_calls import ServerCalls

_FIELDS_PER_SCRIPT = 1_000
_FIELDS_PER_SCAN = 10_000

_SURVEY = lua("index_functions", "catalog_survey")
_ANNOUNCE = lua("index_functions", "catalog_functions", "catalog_announce")
_PUBLISH = lua("index_functions", "catalog_functions", "catalog_publish")
_WITHDRAW = lua("index_functions", "catalog_functions", "catalog_withdraw")
_ABANDON = lua("index_functions", "catalog_functions", "catalog_abandon")
_REVOKE = lua("index_functions", "catalog_functions", "catalog_revoke")
_UPDATE = lua("index_functions", "catalog_functions", "catalog_update")
_FORGET = lua("index_functions", "catalog_functions", "catalog_forget")


class FileEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The catalog entry of one archive file.

    It holds the file's location, whether that location was configured explicitly, the range of its
    runs' finish times, and the number of runs by outcome. `is_written` is set before any tombstone
    points to the file. `store` is the address of the store that wrote it, without passwords.
    `page` is the `PageId` of a page's file, whose registration ends when it `is_revoked`. A file
    that the store does not use is kept until `kept_until_s`, in seconds since the epoch.
    """

    url: str
    is_named: bool
    oldest_us: int
    newest_us: int
    outcomes: dict[str, int]
    is_written: bool = False
    store: str = ""
    page: str = ""
    is_revoked: bool = False
    kept_until_s: int = 0

    @property
    def is_current_page(self) -> bool:
        """True if the file belongs to a page, and was not superseded."""
        return bool(self.page) and not self.kept_until_s

    @property
    def is_superseded(self) -> bool:
        """True if the file's rows have moved on, so that it stays only for backups."""
        return bool(self.kept_until_s and (self.page or self.outcomes))

    @property
    def is_adopted(self) -> bool:
        """True if the store knows none of the file's runs, because its backup is older."""
        return bool(self.kept_until_s) and not self.is_superseded

    @property
    def batch(self) -> str:
        """The name of the batch if the file belongs to a page, or else ""."""
        return PageId.parse(self.page).batch if self.page else ""


@dataclass(slots=True)
class CatalogFile:
    """The catalog's data about one archive file.

    `withdrawn` maps the id of each run that is no longer listed from this file to its outcome.
    """

    name: str
    entry: FileEntry | None = None
    is_pending: bool = False
    withdrawn: dict[str, str] = field(default_factory=dict)
    # The number of listed rows in each `RunPart`.
    counts: Counter[str] = field(default_factory=Counter)


class Survey(NamedTuple):
    """A consistent snapshot of the server time, the finished-run counts and the catalog."""

    now_s: float
    indexed: dict[RunPart, int]
    files: Sequence[CatalogFile]

    def published_files(self) -> list[tuple[CatalogFile, FileEntry]]:
        """Return the published archive files that have not expired, newest first."""
        return [
            (file, file.entry)
            for file in self.files
            if file.entry and not file.is_pending and expiry_of(file.name) > self.now_s
        ]

    def counts(self) -> dict[RunPart, int]:
        """Count the finished, failed and cancelled runs in the store and the archive together."""
        files = self.published_files()
        return {
            part: count + sum(file.counts[part] for file, _ in files)
            for part, count in self.indexed.items()
        }


class Catalog:
    """The archive catalog of one store. Writes are idempotent and durable on return."""

    def __init__(self, calls: ServerCalls, keys: Keys) -> None:
        self._calls = calls
        self._keys = (keys.catalog, *keys.index)
        self._known: tuple[bytes, list[CatalogFile]] = (b"", [])

    async def survey(self, *, with_files: bool = True) -> Survey:
        """Remove the expired entries of the index, and return the current state."""
        while True:
            known = self._known if with_files else (b"", [])
            has_more, now_ms, (finished, failed, cancelled), flat = await self._calls.run_script(
                _SURVEY, self._keys, (known[0],) if with_files else ()
            )
            if flat is not None:
                fields = dict(zip(flat[::2], flat[1::2], strict=True))
                known = self._known = (fields.pop(b"version", b""), _files_of(fields))
            if not has_more:
                return Survey(
                    int(now_ms) / 1000,
                    {"finished": finished, "failed": failed, "cancelled": cancelled},
                    known[1],
                )

    async def read_file(self, name: str) -> CatalogFile | None:
        """Return the data about one file, or None if the catalog does not list it."""
        key = self._keys[0]
        fields = [f"{kind}:{name}" for kind in "fpn"]
        values = await self._calls.read(lambda client: client.hmget(key, fields), key)
        found = {
            field.encode(): value for field, value in zip(fields, values, strict=True) if value
        }

        async def scan(client: Any) -> dict[bytes, bytes]:
            pairs = client.hscan_iter(key, f"w:{name}:*", _FIELDS_PER_SCAN)
            return {field: value async for field, value in pairs}

        if int(values[-1] or 0):
            found |= await self._calls.read(scan, key)
        return next(iter(_files_of(found)), None)

    def read_entry_blocking(self, name: str) -> FileEntry | None:
        """Return the entry of an archive file, or None if it is unknown."""
        key = self._keys[0]
        entries = self._calls.read_blocking(
            lambda client: client.hmget(key, (f"f:{name}", f"p:{name}")), key
        )
        return next((_decode_entry(entry) for entry in entries if entry), None)

    async def announce(self, name: str, entry: FileEntry) -> None:
        """Record a pending file, so that another archiver can complete it after a crash."""
        await self.change(_ANNOUNCE, name, msgspec.msgpack.encode(entry))

    async def publish(
        self, name: str, entry: FileEntry, rows: Sequence[IndexRow], moved: Sequence[bool]
    ) -> None:
        """Mark an archive file as complete, and move its runs from the run index to the file.

        Only the rows for which `moved` is True are listed from the file. Its other rows are marked
        as withdrawn, so that listings skip them.
        """
        pairs = (
            word
            for row, is_moved in zip(rows, moved, strict=True)
            for word in (row.run_id, "" if is_moved else f"-{row.outcome}")
        )
        await self.change(_PUBLISH, name, msgspec.msgpack.encode(entry), *pairs)

    async def withdraw(self, name: str, run_id: str, outcome: str, *, to_index: bool) -> bool:
        """Stop listing a run from its archive file. With `to_index`, list it from the run index.

        Return True if its file has no listed runs left.
        """
        count, entry = await self.change(_WITHDRAW, name, run_id, outcome, int(to_index))
        return bool(entry and count >= sum(_decode_entry(entry).outcomes.values()))

    async def abandon(self, name: str, entry: FileEntry) -> None:
        """Remove a pending file from the catalog, unless its entry has changed."""
        await self.change(_ABANDON, name, msgspec.msgpack.encode(entry))

    async def revoke(self, name: str, entry: FileEntry) -> bool:
        """Keep a page's pending file from being used, or return False if it is not pending."""
        revoked = msgspec.structs.replace(entry, is_revoked=True)
        return bool(await self.change(_REVOKE, name, msgspec.msgpack.encode(revoked)))

    async def update(
        self, name: str, change: Callable[[FileEntry | None], FileEntry | None]
    ) -> None:
        """Replace the entry of a file with the result of `change`, unless that is None.

        `change` receives None for an unknown file, and is called again after a conflict.
        """
        key = self._keys[0]
        while True:
            published, pending = await self._calls.read(
                lambda client: client.hmget(key, (f"f:{name}", f"p:{name}")), key
            )
            old = published or pending or b""
            new = change(_decode_entry(old) if old else None)
            if new is None or await self.change(_UPDATE, name, old, msgspec.msgpack.encode(new)):
                return

    async def forget(self, file: CatalogFile) -> None:
        """Remove all catalog fields of a file.

        The entry is removed first, so that withdrawn rows are never listed again.
        """
        fields = [
            *(f"{kind}:{file.name}" for kind in "fpn"),
            *(f"w:{file.name}:{run_id}" for run_id in file.withdrawn),
        ]
        for start in range(0, len(fields), _FIELDS_PER_SCRIPT):
            await self.change(_FORGET, file.name, *fields[start : start + _FIELDS_PER_SCRIPT])

    async def change(
        self, script: str, name: str, *args: str | bytes | int, keys: Sequence[str] = ()
    ) -> Any:
        """Run a script that follows `catalog_functions.lua`, with `keys` after the catalog."""
        catalog, *index = self._keys
        arguments = (secrets.token_hex(8), name, expiry_of(name) * 1000, *args)
        return await self._calls.write_script(script, (catalog, *keys, *index), arguments)


_decode_entry = msgspec.msgpack.Decoder(FileEntry).decode


def _files_of(fields: dict[bytes, bytes]) -> list[CatalogFile]:
    files: dict[str, CatalogFile] = {}
    for key, value in fields.items():
        kind, name, *run_id = key.decode().split(":", 2)
        file = files.get(name) or files.setdefault(name, CatalogFile(name))
        if kind == "w":
            file.withdrawn[run_id[0]] = value.decode()
        elif kind != "n":
            file.entry = _decode_entry(value)
            file.is_pending = kind == "p"
    for file in files.values():
        if file.entry is not None:
            file.counts = Counter(file.entry.outcomes) - Counter(file.withdrawn.values())
            file.counts["finished"] = file.counts.total()
    return sorted(
        files.values(), key=lambda file: file.entry.newest_us if file.entry else 0, reverse=True
    )
