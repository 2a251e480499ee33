"""The store in memory: `LogTable` has the rules, `InMemoryCheckpointStore` hosts it for one
process.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from agentraft_ray._identity import GENESIS, NO_OWNER, OwnerToken, check_run_id
from agentraft_ray.checkpoint._logged import LoggedCheckpointStore
from agentraft_ray.checkpoint.base import (
    LEASE_REVOKED_S,
    MAX_INBOX,
    MAX_QUEUE_ENTRIES,
    Admission,
    Answer,
    AnswerKind,
    AppendEntry,
    Command,
    NewRun,
    RunBrief,
    RunMeta,
    RunPart,
    RunPlace,
    RunStatus,
    RunStore,
    check_document,
    revoked,
)
from agentraft_ray.errors import StoreError
from agentraft_ray.limits import Limits

__all__ = ["InMemoryCheckpointStore", "LogTable", "RunRow", "inbox_full"]


@dataclass(slots=True)
class RunRow:
    """One run: its log and what guards it."""

    admission: bytes
    head: bytes
    records: list[bytes]
    blobs: dict[bytes, bytes]
    size_bytes: int
    token: OwnerToken = NO_OWNER
    last_append: bytes = b""
    status: RunStatus = "open"
    outcome: str = ""
    nonce: bytes = b""
    number: int = 0
    label: bytes = b""
    committed: int = 0
    inbox: dict[str, bytes] = field(default_factory=dict)
    command_ids: set[str] = field(default_factory=set)

    def meta(self) -> RunMeta:
        """The run as the port shows it."""
        return RunMeta(
            self.token,
            len(self.records),
            self.head,
            self.status,
            self.admission,
            self.outcome,
            size_bytes=self.size_bytes,
        )


class Tombstone(NamedTuple):
    """What is left of a finished run once its log is gone."""

    admission: bytes
    outcome: str
    head: bytes
    token: OwnerToken
    last_append: bytes
    until: float


class LogTable:
    """All runs of a store, with exactly the rules of `RunStore`; every call is atomic because
    nothing here waits.

    `clock` gives the time in seconds (for leases and retention only); it is called, never read from
    the system.
    """

    def __init__(self, clock: Callable[[], float], limits: Limits | None = None) -> None:
        self.clock = clock
        self.limits = limits or Limits()
        self.runs: dict[str, RunRow] = {}
        self.tombstones: dict[str, Tombstone] = {}
        self.finished_at: dict[str, float] = {}
        self.outcomes: Counter[str] = Counter()  # of the runs in `finished_at`
        self.leases: dict[str, float] = {}
        self.revoked: dict[str, float] = {}
        self.queues: dict[str, deque[tuple[int, str]]] = {}  # owner -> (position, run id)
        self._queued = 0
        self.documents: dict[str, bytes] = {}
        self._numbers = itertools.count(1)

    # --- writing ---

    def admit(
        self,
        run_id: str,
        admission: bytes,
        record: bytes,
        head: bytes,
        blobs: Sequence[tuple[bytes, bytes]] = (),
        nonce: bytes = b"",
    ) -> Admission:
        """Create the run with its first record unless it exists or has left a tombstone."""
        present = self.meta(run_id)
        if present is not None:
            return Admission(
                not present.expired and self.runs[run_id].nonce == nonce != b"", present
            )
        size = len(record) + sum(len(data) for _, data in blobs)
        row = self.runs[run_id] = RunRow(
            admission, head, [record], dict(blobs), size, nonce=nonce, number=next(self._numbers)
        )
        return Admission(True, row.meta())

    def append(self, entry: AppendEntry) -> Answer:
        """Check everything, then write; see `AnswerKind`."""
        row = self._row(entry.run_id)
        if row is None:
            return self._answer_without_log(entry)
        if self.is_duplicate(row, entry):
            return Answer(
                AnswerKind.APPENDED, entry.token, entry.index + len(entry.records), entry.new_head
            )
        refusal = self.refusal(row, entry)
        if refusal is not None:
            return Answer(refusal, row.token, len(row.records), row.head)
        self._write(row, entry)
        return Answer(AnswerKind.APPENDED, row.token, len(row.records), row.head)

    def is_duplicate(self, row: RunRow, entry: AppendEntry) -> bool:
        """Whether this very append is in the log already; one of an earlier owner does not matter,
        since that owner is fenced.
        """
        return row.token == entry.token and row.last_append == entry.append_id

    def is_owner(self, row: RunRow, entry: AppendEntry) -> bool:
        """Whether the log is still owned by whom the entry says; tokens are compared whole."""
        return row.token == (entry.token if entry.claim is None else entry.claim)

    def refusal(self, row: RunRow, entry: AppendEntry) -> AnswerKind | None:
        """Why this append cannot be written, or None; the order of these checks is part of the
        port.
        """
        if not self.is_owner(row, entry):
            return AnswerKind.FENCED
        if row.status == "finished" and not entry.reopens:
            return AnswerKind.FINISHED
        takes_over = entry.claim is not None and entry.claim.owner != entry.token.owner
        if takes_over and row.status == "open" and self.lease_alive(row.token.owner):
            return AnswerKind.LEASED
        if len(row.records) != entry.index or row.head != entry.head:
            return AnswerKind.MOVED
        if entry.needs_blobs and set(entry.needs_blobs).difference(row.blobs, dict(entry.blobs)):
            return AnswerKind.NO_BLOB
        return None

    def _write(self, row: RunRow, entry: AppendEntry) -> None:
        if row.status == "finished":
            self._reopen(entry.run_id, row)
        for name, data in entry.blobs:
            if name not in row.blobs:
                row.blobs[name] = data
                row.size_bytes += len(data)
        row.records.extend(entry.records)
        row.size_bytes += sum(map(len, entry.records))
        row.token, row.head, row.last_append, row.status = (
            entry.token,
            entry.new_head,
            entry.append_id,
            entry.status,
        )
        for command_id in entry.taken:
            row.inbox.pop(command_id, None)
        if entry.committed >= 0:
            row.committed = entry.committed
        if entry.status == "finished":
            self._finish(entry.run_id, row, entry.outcome)

    def _finish(self, run_id: str, row: RunRow, outcome: str) -> None:
        self._forget_expired()
        now, row.outcome = self.clock(), outcome
        until = now + max(self.limits.idempotency_ttl_s, self.limits.retention_s)
        self.tombstones[run_id] = Tombstone(
            row.admission, outcome, row.head, row.token, row.last_append, until
        )
        self.finished_at[run_id] = now
        self.outcomes[outcome] += 1
        row.number = next(self._numbers)

    def _reopen(self, run_id: str, row: RunRow) -> None:
        """The opposite of `_finish`."""
        del self.tombstones[run_id], self.finished_at[run_id]
        self.outcomes[row.outcome] -= 1
        row.outcome, row.number = "", next(self._numbers)
        row.inbox.clear()
        self.runs[run_id] = self.runs.pop(run_id)  # the newest of the unfinished ones

    def _answer_without_log(self, entry: AppendEntry) -> Answer:
        stone = self._tombstone(entry.run_id)
        if stone is None:
            return Answer(AnswerKind.MISSING, NO_OWNER, 0, GENESIS)
        if stone.token == entry.token and stone.last_append == entry.append_id:
            return Answer(
                AnswerKind.APPENDED, entry.token, entry.index + len(entry.records), entry.new_head
            )
        expected = entry.token if entry.claim is None else entry.claim
        kind = AnswerKind.FINISHED if stone.token == expected else AnswerKind.FENCED
        return Answer(kind, stone.token, 0, stone.head)

    def delete_run(self, run_id: str) -> int:
        """Remove a finished run, leaving its tombstone; the bytes freed. Raises StoreError if it is
        not finished.
        """
        row = self._row(run_id)
        if row is None:
            return 0
        if row.status != "finished":
            raise StoreError(
                f"run {run_id!r} is {row.status}, so its log stays; cancel it first", run_id=run_id
            )
        self._drop(run_id)
        return row.size_bytes

    # --- reading ---

    def meta(self, run_id: str) -> RunMeta | None:
        """The run's store entry, from its tombstone if only that is left, or None."""
        row = self._row(run_id)
        if row is not None:
            return row.meta()
        stone = self._tombstone(run_id)
        if stone is None:
            return None
        return RunMeta(
            stone.token, 0, stone.head, "finished", stone.admission, stone.outcome, expired=True
        )

    def read(self, run_id: str, start: int = 0, count: int | None = None) -> list[bytes]:
        """Records from position `start`."""
        row = self._row(run_id)
        if row is None:
            return []
        return row.records[start:] if count is None else row.records[start : start + count]

    def blob(self, run_id: str, name: bytes) -> bytes | None:
        """A blob of the run, or None."""
        row = self._row(run_id)
        return row.blobs.get(name) if row else None

    def open_runs(self) -> list[str]:
        """Runs that are open or parked, in the order of their admission."""
        return [run_id for run_id, row in self.runs.items() if row.status != "finished"]

    def finished_runs(self, older_than_s: float = 0) -> list[str]:
        """Runs that finished at least `older_than_s` ago and have their logs, oldest first."""
        self._forget_expired()
        before = self.clock() - older_than_s
        return [run_id for run_id, finished_at in self.finished_at.items() if finished_at <= before]

    def list_runs(
        self, part: RunPart, count: int, before: RunPlace | None = None
    ) -> list[RunPlace]:
        """Runs of one part, newest first, behind `before`."""
        self._forget_expired()
        newest_first = reversed(self.runs) if part == "unfinished" else reversed(self.finished_at)
        places = (
            RunPlace(self.runs[run_id].number, run_id)
            for run_id in newest_first
            if self._is_in(part, run_id)
        )
        return list(
            itertools.islice((place for place in places if before is None or place < before), count)
        )

    def _is_in(self, part: RunPart, run_id: str) -> bool:
        row = self.runs[run_id]
        return (
            part in {"finished", row.outcome} if row.status == "finished" else part == "unfinished"
        )

    def count_finished(self) -> dict[RunPart, int]:
        """Return the number of finished runs by part."""
        self._forget_expired()
        return {
            "finished": len(self.finished_at),
            "failed": self.outcomes["failed"],
            "cancelled": self.outcomes["cancelled"],
        }

    def brief(self, run_id: str, index: int) -> RunBrief:
        """Return the brief of a run whose log had `index` records."""
        row = self._row(run_id)
        if row is None:
            return RunBrief()
        return RunBrief(
            row.label,
            row.committed,
            row.records[index - 1] if 1 < index <= len(row.records) else b"",
        )

    # --- commands and leases ---

    def push_command(self, run_id: str, command: Command) -> bool:
        """Put a command into the inbox; False if its id came before or the run is finished or
        unknown.
        """
        row = self._row(run_id)
        if row is None or row.status == "finished" or command.id in row.command_ids:
            return False
        if len(row.inbox) >= MAX_INBOX:
            raise inbox_full(run_id, MAX_INBOX)
        row.command_ids.add(command.id)
        row.inbox[command.id] = command.body
        self.notify(row.token.owner, run_id)
        return True

    def notify(self, owner: str, run_id: str) -> None:
        """Append a run id to the queue of an owner whose lease is alive."""
        if self.lease_alive(owner):
            self._queued += 1
            self.queues.setdefault(owner, deque(maxlen=MAX_QUEUE_ENTRIES)).append(
                (self._queued, run_id)
            )

    def read_queue(self, owner: str, cursor: str) -> tuple[str, list[str]]:
        """Return the next cursor and the entries after `cursor`. Earlier entries are removed."""
        queue, after = self.queues.get(owner), int(cursor or 0)
        while queue and queue[0][0] <= after:
            queue.popleft()
        return (str(queue[-1][0]), [run_id for _, run_id in queue]) if queue else (cursor, [])

    def inbox(self, run_id: str) -> list[Command]:
        """The commands that wait, in the order they came."""
        row = self._row(run_id)
        return [Command(*item) for item in row.inbox.items()] if row else []

    def renew_lease(self, owner: str, ttl_s: float) -> None:
        """Renew a lease for `ttl_s` from now. Raises OwnershipLost if it was revoked."""
        if self.revoked.get(owner, 0.0) > self.clock():
            raise revoked(owner)
        self.leases[owner] = self.clock() + ttl_s

    def release_lease(self, owner: str) -> None:
        """Give a lease back."""
        self.leases.pop(owner, None)
        self.queues.pop(owner, None)

    def revoke_lease(self, owner: str) -> None:
        """Revoke a lease."""
        now = self.clock()
        self.revoked = {one: until for one, until in self.revoked.items() if until > now}
        self.revoked[owner] = now + LEASE_REVOKED_S
        self.leases.pop(owner, None)
        self.queues.pop(owner, None)

    def put_document(self, name: str, data: bytes) -> None:
        """Store a document."""
        check_document(name, data)
        self.documents[name] = data

    def lease_alive(self, owner: str) -> bool:
        """Whether a lease is alive."""
        until = self.leases.get(owner)
        if until is None:
            return False
        if until <= self.clock():
            self.release_lease(owner)
            return False
        return True

    # --- time ---

    def _row(self, run_id: str) -> RunRow | None:
        row = self.runs.get(run_id)
        if row is not None and row.status == "finished" and self._is_expired(run_id):
            self._drop(run_id)
            return None
        return row

    def _is_expired(self, run_id: str) -> bool:
        return self.clock() >= self.finished_at[run_id] + self.limits.retention_s

    def _drop(self, run_id: str) -> None:
        self.outcomes[self.runs[run_id].outcome] -= 1
        del self.runs[run_id], self.finished_at[run_id]

    def _forget_expired(self) -> None:
        """Both dicts are in the order of finishing, so the expired ones come first."""
        for run_id in list(itertools.takewhile(self._is_expired, self.finished_at)):
            self._drop(run_id)
        for run_id in list(
            itertools.takewhile(
                lambda one: self.clock() >= self.tombstones[one].until, self.tombstones
            )
        ):
            del self.tombstones[run_id]

    def _tombstone(self, run_id: str) -> Tombstone | None:
        stone = self.tombstones.get(run_id)
        if stone is not None and self.clock() >= stone.until:
            del self.tombstones[run_id]
            return None
        return stone


def inbox_full(run_id: str, limit: int) -> StoreError:
    """The error for a command that finds no room; shared with the Redis store."""
    return StoreError(
        f"the inbox of run {run_id!r} holds {limit} commands that no coordinator has taken; "
        "resume the run, then send again",
        run_id=run_id,
        limit=limit,
    )


class InMemoryCheckpointStore(LoggedCheckpointStore):
    """Runs and checkpoints in this process's memory: fast, and gone with the process."""

    durability = "memory"

    def __init__(
        self, *, limits: Limits | None = None, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.table = LogTable(clock, limits)
        self.limits = self.table.limits
        self._turn = threading.RLock()  # event loops in several threads may share the store
        # The calls of `read_queue` that wait, with their owners.
        self._readers: dict[asyncio.Future[None], str] = {}
        self._saved: dict[str, list[tuple[int, bytes]]] = {}
        self._tables: dict[str, dict[str, bytes]] = {}  # the field "" holds the version
        self._table_expiries: dict[str, float] = {}

    async def open(self) -> None:
        """Nothing to connect to."""

    async def close(self) -> None:
        """Nothing to close; the runs stay as long as this object does."""

    async def admit(
        self,
        run_id: str,
        admission: bytes,
        record: bytes,
        head: bytes,
        blobs: Sequence[tuple[bytes, bytes]] = (),
    ) -> Admission:
        """See `RunStore.admit`."""
        with self._turn:
            return self.table.admit(check_run_id(run_id), admission, record, head, blobs)

    async def admit_many(self, admissions: Sequence[NewRun]) -> list[Admission | StoreError]:
        """See `RunStore.admit_many`."""
        with self._turn:
            return list(map(self._admit, admissions))

    def _admit(self, new: NewRun) -> Admission:
        admission = self.table.admit(
            check_run_id(new.run_id), new.admission, new.record, new.head, new.blobs, new.nonce
        )
        if admission.created:
            self.table.runs[new.run_id].label = new.label
        if admission.created and new.claim is not None and self.append_now([new.claim]):
            return Admission(True, self.table.runs[new.run_id].meta())
        return admission

    async def append(self, entry: AppendEntry) -> Answer:
        """See `RunStore.append`."""
        with self._turn:
            return self.table.append(entry)

    def append_now(self, entries: Sequence[AppendEntry]) -> list[Answer] | None:
        """See `RunStore.append_now`. A subclass with its own `append` gets them there."""
        if (
            type(self).append is not InMemoryCheckpointStore.append
            or type(self).append_many is not RunStore.append_many
        ):
            return None
        with self._turn:
            return list(map(self.table.append, entries))

    async def meta(self, run_id: str) -> RunMeta | None:
        """See `RunStore.meta`."""
        with self._turn:
            return self.table.meta(run_id)

    async def metas(self, run_ids: Sequence[str]) -> list[RunMeta | StoreError | None]:
        """See `RunStore.metas`."""
        with self._turn:
            return [self.table.meta(run_id) for run_id in run_ids]

    async def read(self, run_id: str, start: int = 0, count: int | None = None) -> list[bytes]:
        """See `RunStore.read`."""
        with self._turn:
            return self.table.read(run_id, start, count)

    async def blob(self, run_id: str, name: bytes) -> bytes | None:
        """See `RunStore.blob`."""
        with self._turn:
            return self.table.blob(run_id, name)

    def read_blocking(self, run_id: str, index: int) -> bytes | None:
        """See `RunStore.read_blocking`."""
        with self._turn:
            found = self.table.read(run_id, index, 1)
        return found[0] if found else None

    def read_many_blocking(self, run_id: str, start: int, count: int) -> list[bytes]:
        """See `RunStore.read_many_blocking`."""
        with self._turn:
            return self.table.read(run_id, start, count)

    def blob_blocking(self, run_id: str, name: bytes) -> bytes | None:
        """See `RunStore.blob_blocking`."""
        with self._turn:
            return self.table.blob(run_id, name)

    async def push_command(self, run_id: str, command: Command) -> bool:
        """See `RunStore.push_command`."""
        with self._turn:
            is_pushed = self.table.push_command(run_id, command)
            if is_pushed:
                self._wake(self.table.runs[run_id].token.owner)
            return is_pushed

    async def notify(self, owner: str, run_id: str) -> None:
        """See `RunStore.notify`."""
        with self._turn:
            self.table.notify(owner, run_id)
            self._wake(owner)

    async def read_queue(self, owner: str, cursor: str, timeout_s: float) -> tuple[str, list[str]]:
        """See `RunStore.read_queue`."""
        with self._turn:
            found = self.table.read_queue(owner, cursor)
            if found[1]:
                return found
            woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._readers[woken] = owner
        try:
            await asyncio.wait([woken], timeout=timeout_s)
        finally:
            with self._turn:
                self._readers.pop(woken, None)
        with self._turn:
            return self.table.read_queue(owner, cursor)

    def _wake(self, owner: str) -> None:
        for woken in [woken for woken, reader in self._readers.items() if reader == owner]:
            del self._readers[woken]
            with contextlib.suppress(RuntimeError):  # its event loop is closed
                woken.get_loop().call_soon_threadsafe(woken.set_result, None)

    async def inboxes(self, run_ids: Sequence[str]) -> dict[str, list[Command]]:
        """See `RunStore.inboxes`."""
        with self._turn:
            return {
                run_id: commands for run_id in run_ids if (commands := self.table.inbox(run_id))
            }

    async def inbox(self, run_id: str) -> list[Command]:
        """See `RunStore.inbox`."""
        with self._turn:
            return self.table.inbox(run_id)

    async def renew_lease(self, owner: str, ttl_s: float) -> None:
        """See `RunStore.renew_lease`."""
        with self._turn:
            self.table.renew_lease(owner, ttl_s)

    async def release_lease(self, owner: str) -> None:
        """See `RunStore.release_lease`."""
        with self._turn:
            self.table.release_lease(owner)

    async def revoke_lease(self, owner: str) -> None:
        """See `RunStore.revoke_lease`."""
        with self._turn:
            self.table.revoke_lease(owner)

    async def lease_alive(self, owner: str) -> bool:
        """See `RunStore.lease_alive`."""
        with self._turn:
            return self.table.lease_alive(owner)

    async def open_runs(self) -> list[str]:
        """See `RunStore.open_runs`."""
        with self._turn:
            return self.table.open_runs()

    async def finished_runs(self, older_than_s: float = 0) -> list[str]:
        """See `RunStore.finished_runs`."""
        with self._turn:
            return self.table.finished_runs(older_than_s)

    async def list_runs(
        self, part: RunPart, count: int, before: RunPlace | None = None
    ) -> list[RunPlace]:
        """See `RunStore.list_runs`."""
        with self._turn:
            return self.table.list_runs(part, count, before)

    async def list_labels(
        self, part: RunPart, count: int, before: RunPlace | None = None
    ) -> list[tuple[RunPlace, bytes]]:
        """See `RunStore.list_labels`."""
        with self._turn:
            return [
                (place, self.table.runs[place.run_id].label)
                for place in self.table.list_runs(part, count, before)
            ]

    async def briefs(self, runs: Sequence[tuple[str, RunMeta]]) -> list[RunBrief]:
        """See `RunStore.briefs`."""
        with self._turn:
            return [self.table.brief(run_id, meta.index) for run_id, meta in runs]

    async def count_finished(self) -> dict[RunPart, int]:
        """See `RunStore.count_finished`."""
        with self._turn:
            return self.table.count_finished()

    async def delete_run(self, run_id: str) -> int:
        """See `RunStore.delete_run`."""
        with self._turn:
            return self.table.delete_run(run_id)

    async def _put_document(self, name: str, data: bytes) -> None:
        with self._turn:
            self.table.put_document(name, data)

    async def _document(self, name: str) -> bytes | None:
        with self._turn:
            return self.table.documents.get(name)

    async def _documents(self) -> dict[str, bytes]:
        with self._turn:
            return dict(self.table.documents)

    @property
    def history_s(self) -> int:
        """See `RunStore.history_s`."""
        return max(self.limits.retention_s, self.limits.idempotency_ttl_s)

    def _unexpired_table(self, name: str) -> dict[str, bytes]:
        if name in self._table_expiries and self._table_expiries[name] <= self.table.clock():
            del self._tables[name], self._table_expiries[name]
        return self._tables.get(check_run_id(name), {})

    async def read_table(
        self, name: str, fields: Sequence[str]
    ) -> tuple[bytes, list[bytes | None]]:
        """See `RunStore.read_table`."""
        with self._turn:
            table = self._unexpired_table(name)
            return table.get("", b""), [table.get(field) for field in fields]

    async def write_table(
        self,
        name: str,
        expected: bytes,
        version: bytes,
        values: Mapping[str, bytes],
        ttl_s: int = 0,
    ) -> bool:
        """See `RunStore.write_table`."""
        with self._turn:
            found = self._unexpired_table(name).get("", b"")
            if found == expected:
                self._tables.setdefault(name, {}).update({**values, "": version})
                self._table_expiries[name] = self.table.clock() + ttl_s if ttl_s else float("inf")
            return found in (expected, version)

    async def delete_table(self, name: str) -> None:
        """See `RunStore.delete_table`."""
        with self._turn:
            self._tables.pop(check_run_id(name), None)
            self._table_expiries.pop(name, None)

    async def _save_text(self, task_id: str, step_index: int, text: bytes) -> None:
        self._saved.setdefault(task_id, []).append((step_index, text))

    async def _saved_texts(self, task_id: str) -> list[bytes]:
        return [text for _, text in self._saved.get(task_id, [])]

    async def _keep_texts(self, task_id: str, step_index: int | None) -> None:
        kept = (
            []
            if step_index is None
            else [one for one in self._saved.get(task_id, []) if one[0] <= step_index]
        )
        if kept:
            self._saved[task_id] = kept
        else:
            self._saved.pop(task_id, None)
