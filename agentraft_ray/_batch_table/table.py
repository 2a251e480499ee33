"""A batch in the store: one table with a head, an entry for each row, and two indexes.

| field | value |
|---|---|
| `head` | the settings and counters |
| `r<position>` | the entry of a row |
| `k<key>` | the position of the row with this key |
| `n<key>` | the key that replaces this `key_of` an id, after a row was renamed from or to that id |
| `i<page>` | with encryption, the keys of 256 rows; see `key_list` |
| `s<page>` | the statuses of 1,024 rows, one byte each |
| `v<version>` | the digests of the steps of a pipeline version |
| `w<version>` | the same digests without the verifiers of declared children, if they differ |
| `p<version>` | the plan of that version |
| `audit.sample`, `audit.r<position>` | the sample of the audit, and its rows |
| `draw.<pair>` | the draw of the rows that differ from another batch |
| `layout` | the columns and types of the latest input |
| `export.<key>` | a mark for the digest of each file that the batch has exported |
| `retention` | the plain `Retention` that its runs inherit |
| `evaluator`, `evaluator-<id>` | the plain leases of an evaluation; see `expire_copies` |
| `pages`, `d<key>` | the store's own data for sealed pages, which also hold `r` and `k` fields |
| `+` | the journal: the increments that `head` and the pages do not include yet |
| `rules`, `claims`, `failures` | plain copies of these attributes of `Head`, for conditions |

A write is conditional on the rows that it changes and on `rules`, and appends an increment. Writers
of different rows therefore do not conflict. Any other change replaces the head and the pages, and
is also conditional on the version of the table.
"""

import asyncio
import contextlib
import itertools
import math
import operator
import random
import re
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from agentraft_ray._batch_table.counters import Counters, Increment
from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.head import Collected, Head, Origin
from agentraft_ray._batch_table.key_list import PAGE_KEYS, KeyList, key_page, to_list_form
from agentraft_ray._batch_table.registry import (
    TOMBSTONE_PREFIX,
    list_batch_names,
    register,
    reserve,
)
from agentraft_ray._batch_table.sealing import Sealer
from agentraft_ray._batch_table.settings import BatchSettings
from agentraft_ray._batch_table.statuses import ROW_STATUSES, RowStatus
from agentraft_ray._core.log.batch_fields import BatchFields, encode_erased_row, missing_field
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._util.identity import digest_of_parts, is_experiment
from agentraft_ray.checkpoint._encryption import NoCipher
from agentraft_ray.checkpoint._pages import PAGE_ROWS
from agentraft_ray.checkpoint._retention import RETENTION_FIELD, Retention
from agentraft_ray.checkpoint._tables import BATCH_TABLE_PREFIX, JOURNAL, VERSION, TableChange
from agentraft_ray.errors import ArchiveFileMissing, BatchNotFound, InvalidConfig, LogCorrupted

AUDIT_SAMPLE = "audit.sample"
CHUNK_ROWS = 256  # The number of rows in one read or transaction.
_PAGES_PER_READ = 64
_MAX_BACKOFF_S = 0.05
# The number of event loop iterations to wait before a write, so that the start of the next row
# shares a transaction with the result of the last one.
_GATHER_ROUNDS = 4
_JOURNAL_BYTES = 8_192  # A longer journal is merged into the head.
_LENGTH_BYTES = 4
_MAX_CACHED_ROWS = 8_192
_CACHED = ("pending", "running")  # The statuses of the rows that a writer is likely to change next.
_RULES = "rules"
_NO_CHANGE = TableChange({}, {})
_NAME = re.compile(r"[A-Za-z0-9_-]{1,64}")


def key_of(salt: bytes, row_id: str, occurrence: int = 0) -> str:
    """Return the key of the row with this id, or of one of its duplicates."""
    return digest_of_parts(salt, row_id.encode(), b"%d" % occurrence).hex()[:24]


def audit_field(position: int) -> str:
    """Return the field that holds the outputs and the label of an audited row."""
    return f"audit.r{position}"


Change = Callable[[Head, Entry], Entry | None]
"""A function that returns a row's new entry, or None. It may modify the head, and may be retried.
"""

_encode = msgspec.msgpack.Encoder().encode
_decode_head = msgspec.msgpack.Decoder(Head).decode
_decode_entry = msgspec.msgpack.Decoder(Entry).decode
_decode_position = msgspec.msgpack.Decoder(int).decode
_decode_increment = msgspec.msgpack.Decoder(Increment).decode
_without_counters = operator.attrgetter(*{*Head.__struct_fields__} - {*Counters.__struct_fields__})


class _NotLoadedError(Exception):
    """A transaction must start again with the rows at the positions in `args`."""


class Transaction:
    """A transaction on a batch.

    Attributes:
        head: The settings and counters. Other writers may add to the counters concurrently.
        changed: The rows to write, by position.
        writes: Other fields to write. Transactions that write any are serialized.
    """

    def __init__(self, table: BatchTable, head: Head, rows: dict[int, Entry]) -> None:
        self.head = head
        self.changed: dict[int, Entry] = {}
        self.writes: dict[str, bytes] = {}
        self._table = table
        self._rows = rows

    async def find(self, keys: Sequence[str]) -> list[Entry | None]:
        """Return the rows with these keys, or None for each unknown key."""
        positions = await self._table.find_positions(keys)
        # A row must be read together with the counters that include it.
        if missing := set(positions.values()) - self._rows.keys():
            raise _NotLoadedError(*missing)
        return [self.get(positions[key]) if key in positions else None for key in keys]

    def get(self, position: int) -> Entry:
        """Return a row that was loaded."""
        return self._rows[position]

    def add(self, entry: Entry) -> Entry:
        """Append a row, whose position must be `head.size`, and return it."""
        self.head.size += 1
        self.writes[f"k{entry.key}"] = _encode(entry.position)
        return self._store(entry)

    def put(self, entry: Entry) -> Entry:
        """Replace a row that was loaded, and return it as it will be stored."""
        head = self.head
        old = self.get(entry.position)
        if entry.replies and not entry.may_use_replies:
            entry = replace(entry, replies=())
        if old.is_erased or replace(entry, revision=old.revision) == old:
            return old
        head.count(old, -1)
        head.cost = head.cost - old.cost
        head.charged = head.charged - old.charged
        if old.status != "running":
            head.claims += entry.status == "running" or entry.charged != old.charged
        elif entry.status != "running":
            entry = replace(entry, turn=head.turns.get(entry.position, old.turn))
        return self._store(replace(entry, revision=old.revision + 1))

    def rename(self, old: Entry, row_id: str) -> None:
        """Give a row that was loaded a new id, and free its old id for another row."""
        assert old.id is not None
        salt = self.head.salt
        self.head.renames += 1
        self.writes[f"n{key_of(salt, row_id)}"] = old.key.encode()
        self.writes[f"n{key_of(salt, old.id)}"] = key_of(salt, old.id, -self.head.renames).encode()
        self.put(replace(old, id=row_id))

    def erase(self, old: Entry) -> Entry:
        """Remove the data of a row that was loaded, and the texts in the head that may quote it."""
        head = self.head
        head.erased += not old.is_erased  # This replaces the head, and so empties the journal.
        head.last_failure = head.pause_failure = ""
        head.known_input = None  # It could confirm a guess of the row's content.
        if head.pause is not None:
            head.pause = head.pause[0], "The batch was paused before a row was erased."
        erased = _decode_entry(encode_erased_row(old.position, old.key))
        return self.put(replace(erased, rank=old.rank, cost=old.cost, charged=old.charged))

    def record_blank(self, entry: Entry) -> None:
        """Store a row that `is_blank`. The caller must correct the counts of rows."""
        self.head.erased += 1
        self._store(replace(entry, revision=1))

    def change(self, position: int, change: Change) -> Entry:
        """Apply a change to a row that was loaded, and return its entry."""
        old = self.get(position)
        return self.put(change(self.head, old) or old)

    def _store(self, entry: Entry) -> Entry:
        head = self.head
        head.count(entry, 1)
        head.cost = head.cost + entry.cost
        head.charged = head.charged + entry.charged
        head.note_status(entry.position, entry.status)
        self._rows[entry.position] = self.changed[entry.position] = entry
        return entry


class _StoredRow(NamedTuple):
    entry: Entry
    data: bytes


class _View(msgspec.Struct):
    """The head of one version of the table, plus the increments in `journal`."""

    version: bytes
    head: Head
    journal: bytes = b""
    seen_at: float = 0.0

    def precedes(self, version: bytes, journal: bytes) -> bool:
        return version == self.version and journal.startswith(self.journal)


class _Queued(NamedTuple):
    work: Callable[[Transaction], Any]
    positions: Sequence[int]
    future: asyncio.Future[Any]


class BatchTable:
    """The reader and writer of one batch's table in the store, for use on one event loop.

    Values are encrypted in the same way as the run logs.
    """

    def __init__(self, logs: RunLogs, name: str) -> None:
        if not isinstance(name, str) or not _NAME.fullmatch(name):
            raise InvalidConfig(
                "The name of a batch must be 1 to 64 letters, digits, '_' and '-', got "
                f"{name!r:.100}."
            )
        self.name = name
        self._logs = logs
        self._stored_as = BATCH_TABLE_PREFIX + name
        self._fields = BatchFields(logs, name)
        self._is_encrypted = not isinstance(logs.cipher, NoCipher)
        self._keys = KeyList(b"")
        self._reserved = b""  # The salt of the batch whose tombstone this object has written.
        self._lock = asyncio.Lock()
        # The state after the last transaction, from which the next one can start without a read.
        self._view: _View | None = None
        self._cached: dict[int, _StoredRow] = {}
        self._queue: list[_Queued] = []
        self._last: asyncio.Future[Any] | None = None
        self._writer: asyncio.Task[None] | None = None
        self.sealer = Sealer(logs, self)

    def run_id(self, entry: Entry, generation: int | None = None) -> str:
        """Return the id of a row's run, in the form that `is_batch_run` recognizes."""
        generation = entry.generation if generation is None else generation
        return f"{self.name}.{entry.key}" + (f".{generation}" if generation else "")

    def run_ids(self, entry: Entry) -> set[str]:
        """Return the ids of the runs of all generations of a row."""
        return {self.run_id(entry, generation) for generation in range(entry.generation + 1)}

    # --- reading ---

    async def read(self, fields: Sequence[str]) -> tuple[bytes, dict[str, bytes]]:
        """Return the version of the table and the requested fields that exist."""
        version, _, found = await self._fields.read(fields)
        return version, found

    async def head(self, max_age_s: float = 0.0) -> Head:
        """Return the settings and counters, at most `max_age_s` old. Raises BatchNotFound."""
        if self._view is not None and time.monotonic() - self._view.seen_at < max_age_s:
            return self._view.head.copy()
        return (await self._load([]))[0].head

    async def _load(self, positions: Collection[int]) -> tuple[_View, dict[int, _StoredRow]]:
        version, (head, journal, *rows) = await self._logs.store.read_table(
            self._stored_as, ["head", JOURNAL, *(f"r{position}" for position in positions)]
        )
        if head is None:
            raise BatchNotFound(
                f"The store has no batch {self.name!r}. A batch is created when it first runs. "
                "`agentraft batch status` shows the batches of this store. A Ray job may use "
                "another store, which its log names.",
                batch=self.name,
            )
        if self._view is not None and self._view.precedes(version, journal or b""):
            view = replace(self._view, head=self._view.head.copy())
        else:
            view = _View(version, _decode_head(self._fields.decrypt(b"", "head", head)))
        for position, data in zip(positions, rows, strict=True):
            if data is None and 0 <= position < view.head.size:
                raise missing_field(self.name, f"r{position}")
        return self._advance(view, journal or b""), {
            position: _StoredRow(
                _decode_entry(self._fields.decrypt(view.head.salt, f"r{position}", data)), data
            )
            for position, data in zip(positions, rows, strict=True)
            if data is not None
        }

    def _advance(self, view: _View, journal: bytes) -> _View:
        for increment in self._increments(view.head.salt, journal, len(view.journal)):
            view.head.add(increment)
            view.head.extend_history(increment)
        view.journal = journal
        view.seen_at = time.monotonic()
        return view

    def _increments(self, salt: bytes, journal: bytes, at: int = 0) -> list[Increment]:
        found = []
        while at < len(journal):
            start = at + _LENGTH_BYTES
            at = start + int.from_bytes(journal[at:start])
            found.append(_decode_increment(self._fields.decrypt(salt, JOURNAL, journal[start:at])))
        return found

    def _decode_statuses(self, salt: bytes, journal: bytes) -> dict[int, int]:
        return dict(
            pair for part in self._increments(salt, journal) for pair in part.statuses.items()
        )

    async def is_driven(self, head: Head) -> bool:
        """Return True if any process is running the batch."""
        return len(await self.find_ended_drivers(head)) < len(head.drivers)

    async def find_ended_drivers(self, head: Head) -> list[str]:
        """Return the batch's drivers whose leases have ended."""
        alive = await asyncio.gather(*map(self._logs.store.lease_alive, head.drivers))
        return [owner for owner, is_alive in zip(head.drivers, alive, strict=True) if not is_alive]

    async def entries(self, positions: Sequence[int]) -> list[Entry]:
        """Return the rows at the given positions, skipping positions that do not exist."""
        return list(map(_decode_entry, (await self._fields.rows(positions)).values()))

    async def read_available(self, positions: Sequence[int]) -> list[Entry]:
        """Like `entries`, but skip the rows whose pages are missing from the archive."""
        while True:
            try:
                return await self.entries(positions)
            except ArchiveFileMissing as error:
                positions = sorted(set(positions).difference(error.positions))

    async def resolve_keys(self, head: Head, keys: Sequence[str]) -> Sequence[str]:
        """Return the key of the row that has, or would get, each id, given `key_of` that id."""
        if not head.renames:
            return keys
        _, found = await self.read([f"n{key}" for key in keys])
        return [found.get(f"n{key}", b"").decode() or key for key in keys]

    async def find_positions(self, keys: Sequence[str]) -> dict[str, int]:
        """Return the position of the row with each key. Unknown keys are omitted."""
        _, (salt, size), found = await self._fields.read([f"k{key}" for key in keys])
        if self._is_encrypted and (absent := [key for key in keys if f"k{key}" not in found]):
            known = await self._read_key_list(salt, size)
            # The list may be newer than the first read, so read these fields again.
            if expected := [f"k{key}" for key in absent if key in known]:
                found |= (await self.read(expected))[1]
                if removed := set(expected) - found.keys():
                    raise missing_field(self.name, min(removed))
        return {field[1:]: _decode_position(data) for field, data in found.items()}

    async def _read_key_list(self, salt: bytes, size: int) -> KeyList:
        keys = self._keys = self._keys if self._keys.salt == salt else KeyList(salt)
        while keys.size < size:
            start = keys.size - keys.size % PAGE_KEYS
            end = min(size, start + _PAGES_PER_READ * PAGE_KEYS)
            _, pages = await self.read([*map(key_page, range(start, end, PAGE_KEYS))])
            if not keys.extend(pages, end):
                raise missing_field(self.name, key_page(keys.size))
        return keys

    async def _list_keys(self, transaction: Transaction, start: int) -> None:
        """Add the keys of the rows from position `start` to the list of keys."""
        _, pages = await self.read([key_page(start)])
        for position in range(start, transaction.head.size):
            field = key_page(position)
            key = to_list_form(transaction.get(position).key)
            page = pages.get(field, b"")
            if len(page) < position % PAGE_KEYS * len(key):
                raise missing_field(self.name, field)
            pages[field] = page + key
        transaction.writes |= pages

    async def scan(
        self,
        statuses: Collection[RowStatus] = ROW_STATUSES,
        start: int = 0,
        *,
        skips_missing: bool = False,
    ) -> AsyncIterator[list[Entry]]:
        """Yield the rows with these statuses in order and in chunks, from a starting position.

        With `skips_missing`, the rows of a missing page are omitted instead of raising an error.
        """
        read = self.read_available if skips_missing else self.entries
        head = await self.head()
        positions = list[int]()
        codes = {ROW_STATUSES.index(status) for status in statuses}
        firsts = range(
            start - start % PAGE_ROWS,
            head.size if any(head.counts[status] for status in statuses) else 0,
            PAGE_ROWS,
        )
        for at in range(0, len(firsts), _PAGES_PER_READ):
            part = firsts[at : at + _PAGES_PER_READ]
            pages = await self._read_current_status_pages(part)
            for first in part:
                page = pages.get(_page_field(first), b"")
                if not codes.isdisjoint(page):
                    positions += [
                        position
                        for position, code in enumerate(page, first)
                        if code in codes and position >= start
                    ]
                while positions and (len(positions) >= CHUNK_ROWS or first == firsts[-1]):
                    entries = await read(positions[:CHUNK_ROWS])
                    positions = positions[CHUNK_ROWS:]
                    yield [entry for entry in entries if entry.status in statuses]
                    # Yield explicitly, because an in-memory store never does.
                    await asyncio.sleep(0)

    async def page_statuses(self, numbers: Sequence[int]) -> dict[int, set[RowStatus]]:
        """Return the statuses in each page. A row that has not been added counts as pending."""
        found = {}
        for start in range(0, len(numbers), _PAGES_PER_READ):
            part = numbers[start : start + _PAGES_PER_READ]
            pages = await self._read_current_status_pages([number * PAGE_ROWS for number in part])
            for number in part:
                codes = pages.get(_page_field(number * PAGE_ROWS), b"")
                found[number] = {ROW_STATUSES[code] for code in set(codes)}
                if len(codes) < PAGE_ROWS:
                    found[number].add("pending")
        return found

    async def _read_current_status_pages(self, positions: Sequence[int]) -> dict[str, bytes]:
        salt, pages = await self._read_status_pages(positions, JOURNAL)
        return _patch_statuses(pages, self._decode_statuses(salt, pages.pop(JOURNAL, b"")))

    async def _read_status_pages(
        self, positions: Iterable[int], *others: str
    ) -> tuple[bytes, dict[str, bytes]]:
        """Return the salt, and the status pages of some rows together with other fields."""
        firsts = {_page_field(at): at - at % PAGE_ROWS for at in positions}
        _, (salt, size), pages = await self._fields.read([*others, *firsts])
        for field, first in firsts.items():
            if len(pages.get(field, b"")) < min(PAGE_ROWS, size - first):
                raise missing_field(self.name, field)
        return salt, pages

    # --- writing ---

    async def create(
        self,
        *,
        unread: tuple[str, ...] = (),
        retention: Retention | None = None,
        origin: Origin | None = None,
        salt: bytes = b"",
        settings: BatchSettings | None = None,
        collected: Collected | None = None,
    ) -> None:
        """Create the batch unless it exists. Its retention defaults to that of the store object.

        An experiment has an `origin`, and the `salt` and `settings` of its batch.
        """
        if origin is None and is_experiment(self.name):
            raise InvalidConfig(
                f"The name of a batch must not have the form of an experiment's, got {self.name!r}."
            )
        retention = retention or self._logs.store.retention
        if await self.check_retired():
            return
        # Register the name first, so that a crash cannot leave an unlisted batch.
        await register(self._logs, self.name)
        head = Head(
            salt or secrets.token_bytes(16),
            time.time(),
            settings=settings or BatchSettings(),
            origin=origin,
            collected=collected,
            rules=secrets.token_bytes(12),
            unread=unread,
            retention_s=math.ceil(retention.id_s),
        )
        values = {
            "head": self._fields.encrypt(head.salt, "head", _encode(head)),
            _RULES: head.rules,
        }
        values[RETENTION_FIELD] = retention.encode()
        self._logs.retentions.forget(self.name)
        await self._logs.store.write_table(self._stored_as, b"", secrets.token_bytes(12), values)
        # Another process may have removed the name meanwhile.
        await register(self._logs, self.name)

    async def delete(self) -> None:
        """Delete the batch."""
        await self._logs.store.delete_table(self._stored_as)
        await register(self._logs, None)
        await self._logs.store.delete_table(TOMBSTONE_PREFIX + self.name)

    async def has_expired(self) -> bool:
        """Return True if the name belongs to a batch that has expired and was not deleted."""
        store = self._logs.store
        tombstone, _ = await store.read_table(TOMBSTONE_PREFIX + self.name, [])
        return bool(tombstone) and not (await store.read_table(self._stored_as, []))[0]

    async def check_retired(self) -> bool:
        """Return True if the name is retired, or raise `InvalidConfig` if its batch is gone too."""
        if (await self._logs.store.read_table(f"erased.{self.name}", []))[0]:
            if (await self._logs.store.read_table(self._stored_as, []))[0]:
                return True
            raise InvalidConfig(
                f"Batch {self.name!r} or one of its rows was erased, so its name cannot be used "
                "again. Under a new name every row runs again, including its effects, so remove "
                "the erased rows from the input."
            )
        return False

    async def retire_name(self) -> None:
        """Prevent the creation of another batch with this name."""
        await self._logs.store.write_table(f"erased.{self.name}", b"", b"erased", {})

    async def transact[T](
        self, work: Callable[[Transaction], Awaitable[T]], positions: Iterable[int] = ()
    ) -> T:
        """Call `work` on the counters and some rows, and write its changes. Retry on a conflict."""
        wanted = set(positions)
        backoff_s = 0.0
        async with self._lock:
            rows = {at: self._cached.pop(at) for at in wanted if at in self._cached}
            view = self._view if wanted and len(rows) == len(wanted) else None
            while True:  # a conflict means that another writer has made progress
                is_fresh = view is None
                if view is None:
                    view, rows = await self._load(wanted)
                    self._view = view
                entries = {position: row.entry for position, row in rows.items()}
                transaction = Transaction(self, view.head.copy(), entries)
                try:
                    result = await work(transaction)
                except _NotLoadedError as missing:
                    wanted.update(missing.args)
                else:
                    if await self._commit(view, rows, transaction, is_fresh=is_fresh):
                        self._cache(rows)
                        self.sealer.note(transaction.changed.values())
                        return result
                    if is_fresh:
                        await asyncio.sleep(random.uniform(0, backoff_s))  # noqa: S311 - jitter
                        backoff_s = min(_MAX_BACKOFF_S, 2 * backoff_s or _MAX_BACKOFF_S / 16)
                view = None

    def _cache(self, rows: dict[int, _StoredRow]) -> None:
        if len(self._cached) > _MAX_CACHED_ROWS:
            self._cached.clear()
        self._cached |= {at: row for at, row in rows.items() if row.entry.status in _CACHED}

    async def _commit(
        self, view: _View, rows: dict[int, _StoredRow], transaction: Transaction, *, is_fresh: bool
    ) -> bool:
        """Write a transaction and update `rows`, or return False if it must be repeated."""
        old = view.head
        head = transaction.head
        if not transaction.changed and not transaction.writes and head == old:
            if is_fresh:  # This may repeat a write whose reply was lost.
                await self._merge_if_finished(view)
            return is_fresh
        if head.invalidates(old):
            head.rules = secrets.token_bytes(12)
        replaces_head = bool(transaction.writes) or _without_counters(head) != _without_counters(
            old
        )
        if replaces_head and not is_fresh:
            return False
        if self._is_encrypted and head.size > old.size:
            await self._list_keys(transaction, old.size)
        head.updated_at = time.time()
        if replaces_head:
            head.extend_history(head.increment_since(old))
        checked = rows.keys() & transaction.changed if is_fresh else rows
        expected = {f"r{position}": rows[position].data for position in checked}
        values = {
            field: self._fields.encrypt(head.salt, field, data)
            for field, data in transaction.writes.items()
        }
        for position, entry in transaction.changed.items():
            data = values[f"r{position}"] = self._fields.encrypt(
                head.salt, f"r{position}", _encode(entry)
            )
            rows[position] = _StoredRow(entry, data)
        change = TableChange(expected | {_RULES: old.rules}, values, *head.conditions_since(old))
        new = await (self._replace_head if replaces_head else self._append)(view, head, change)
        await self._merge_if_finished(new)
        return new is not None

    async def _merge_if_finished(self, view: _View | None) -> None:
        # Only a table without a journal expires. After a conflict, the other writer continues.
        while view is not None and view.journal and view.head.is_finished:
            view = await self._replace_head(view, view.head, _NO_CHANGE)

    async def _append(self, view: _View, head: Head, change: TableChange) -> _View | None:
        data = self._fields.encrypt(head.salt, JOURNAL, _encode(head.increment_since(view.head)))
        appended = len(data).to_bytes(_LENGTH_BYTES) + data
        is_applied, version, journal = await self._logs.store.change_table(
            self._stored_as, change._replace(appended=appended)
        )
        if not is_applied:
            return None
        is_known = view.precedes(version, journal)
        view = self._view = self._advance(view, journal) if is_known else (await self._load([]))[0]
        # Exactly one writer crosses each multiple of the limit.
        if len(journal) % _JOURNAL_BYTES < len(appended):
            await self._replace_head(view, view.head, _NO_CHANGE)
        return self._view

    async def _replace_head(self, view: _View, head: Head, change: TableChange) -> _View | None:
        """Write a head that includes the journal of `view`. Later increments remain."""
        if head.may_expire and head.size and self._reserved != head.salt:
            await reserve(self._logs, self.name)
            self._reserved = head.salt
        statuses = self._decode_statuses(head.salt, view.journal) | head.draft.statuses
        pages = dict.fromkeys(map(_page_field, statuses), b"")
        if pages:
            pages = _patch_statuses(pages | (await self._read_status_pages(statuses))[1], statuses)
        plain = pages | {"head": _encode(head)}
        version = secrets.token_bytes(12)
        values = {
            field: self._fields.encrypt(head.salt, field, data) for field, data in plain.items()
        }
        change = change._replace(
            expected={VERSION: view.version, **change.expected},
            values={**change.values, **values, VERSION: version, _RULES: head.rules},
            consumed=view.journal,
            ttl_s=head.retention_s if head.may_expire and not head.jobs else 0,
        )
        reply = await self._logs.store.change_table(self._stored_as, change)
        if reply.version != version:
            return None
        self._view = self._advance(_View(version, head.copy()), reply.journal)
        return self._view

    async def record_blank_rows(self) -> None:
        """Store the rows that are `Entry.is_blank` as erased rows, and count all rows again.

        Raises:
            ArchiveFileMissing: A page is missing. Nothing was changed.
        """
        blank: set[int] = set()

        async def work(transaction: Transaction) -> None:
            before = await self.read([JOURNAL])
            counted = Head(b"", 0.0)
            found = set()
            async for entries in self.scan():
                for entry in entries:
                    counted.count(entry, 1)
                    if entry.is_blank:
                        found.add(entry.position)
            is_unchanged = before == await self.read([JOURNAL])
            is_current = transaction.head == await self.head()
            if not (is_unchanged and is_current and found <= blank):
                blank.update(found)
                raise _NotLoadedError(*found)
            for position in found:
                transaction.record_blank(transaction.get(position))
            transaction.head.copy_row_counts(counted)

        await self.transact(work)

    async def change_head(self, change: Callable[[Head], None]) -> Head:
        """Modify the batch's settings and counters, and return them."""

        async def work(transaction: Transaction) -> Head:
            change(transaction.head)
            return transaction.head

        return await self.transact(work)

    async def share[T](self, work: Callable[[Transaction], T], positions: Sequence[int]) -> T:
        """Run `work` in a transaction that concurrent calls share, in the order of the calls.

        Like `transact`, this retries on a conflict. `work` is applied even if the caller is
        cancelled. If it raises, all waiting calls fail.
        """
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._queue.append(_Queued(work, positions, future))
        self._last = future
        if self._writer is None or self._writer.done():
            self._writer = asyncio.create_task(self._write_queued())
        return await asyncio.shield(future)

    async def update(self, position: int, change: Change) -> Entry:
        """Change one row and return its entry. See `share`."""
        return await self.share(
            lambda transaction: transaction.change(position, change), [position]
        )

    async def flush(self) -> None:
        """Wait for the changes queued so far, including those whose callers were cancelled."""
        if self._writer is not None and self._last is not None:
            await asyncio.wait([self._writer, self._last], return_when=asyncio.FIRST_COMPLETED)

    async def _write_queued(self) -> None:
        while self._queue:
            for _ in range(_GATHER_ROUNDS):
                await asyncio.sleep(0)
            sizes = itertools.accumulate(len(item.positions) for item in self._queue[:CHUNK_ROWS])
            count = max(1, sum(size <= CHUNK_ROWS for size in sizes))
            queued = self._queue[:count]
            self._queue = self._queue[count:]
            try:
                results = await self.transact(
                    partial(_apply_all, queued),
                    [position for item in queued for position in item.positions],
                )
            except Exception as error:  # noqa: BLE001 - raised to the callers
                queued = queued + self._queue
                self._queue = []
                for write in queued:
                    write.future.set_exception(error)
                    # Mark the exception as retrieved, because the caller may have been cancelled.
                    write.future.exception()
                return
            for write, result in zip(queued, results, strict=True):
                write.future.set_result(result)

    async def update_many(self, changes: Sequence[tuple[int, Change]]) -> list[Entry]:
        """Change rows in one transaction, and return their entries.

        The call first waits until earlier rows are sealed, so that a loop over a batch keeps only
        a few pages in the store.
        """

        async def work(transaction: Transaction) -> list[Entry]:
            return list(itertools.starmap(transaction.change, changes))

        if not changes:
            return []
        await self.sealer.keep_up()
        return await self.transact(work, [position for position, _ in changes])


async def _apply_all(queued: Sequence[_Queued], transaction: Transaction) -> list[Any]:
    return [write.work(transaction) for write in queued]


def _page_field(position: int) -> str:
    return f"s{position // PAGE_ROWS}"


def _patch_statuses(pages: dict[str, bytes], statuses: dict[int, int]) -> dict[str, bytes]:
    """Return the pages with newer status codes, ignoring the rows of other pages."""
    patched = {field: bytearray(page) for field, page in pages.items()}
    for position, code in sorted(statuses.items()):
        if (page := patched.get(_page_field(position))) is not None:
            offset = position % PAGE_ROWS
            page[offset : offset + 1] = (code,)
    return {field: bytes(page) for field, page in patched.items()}


async def seal_batches(logs: RunLogs) -> None:
    """Seal all pages in which no row is running, except those of batches with another key."""
    for name in await list_batch_names(logs):
        table = BatchTable(logs, name)
        with contextlib.suppress(BatchNotFound, LogCorrupted):
            table.sealer.note_pages(range(0, (await table.head()).size, PAGE_ROWS))
            await table.sealer.seal_now()
