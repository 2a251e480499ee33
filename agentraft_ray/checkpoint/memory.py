"""The in-memory store.

`LogTable` implements the rules of a run store, and `InMemoryCheckpointStore` makes it available to
one process.
"""

import asyncio
import contextlib
import heapq
import itertools
import math
import threading
import time
from bisect import bisect_left, bisect_right
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from agentraft_ray._util.identity import GENESIS, NO_OWNER, OwnerToken, check_run_id
from agentraft_ray.checkpoint._holds import sweep
from agentraft_ray.checkpoint._logged import LoggedCheckpointStore
from agentraft_ray.checkpoint._retention import LONGEST, Lifetime, Retention
from agentraft_ray.checkpoint._run_store import (
    ERASED,
    LEASE_REVOKED_S,
    MAX_INBOX,
    MAX_QUEUE_ENTRIES,
    Admission,
    AnswerKind,
    AppendAnswer,
    AppendEntry,
    Command,
    NewRun,
    RunBrief,
    RunMeta,
    RunPart,
    RunPlace,
    RunStatus,
    appended,
    check_entries,
    revoked_lease_error,
)
from agentraft_ray.checkpoint._tables import JOURNAL, VERSION, TableChange, TableReply
from agentraft_ray.errors import StoreError
from agentraft_ray.limits import Limits

__all__ = ["InMemoryCheckpointStore"]


@dataclass(slots=True)
class RunRow:
    """The log and ownership state of one run."""

    admission: bytes
    head: bytes
    records: list[bytes]
    blobs: dict[bytes, bytes]
    size_bytes: int
    retention: Retention
    token: OwnerToken = NO_OWNER
    last_append: bytes = b""
    status: RunStatus = "open"
    outcome: str = ""
    nonce: bytes = b""
    number: int = 0
    label: bytes = b""
    committed: int = 0
    inbox: dict[str, bytes] = field(default_factory=dict)
    # The result of pushing each known id again. It is True if a failover has lost the first push.
    command_ids: dict[str, bool] = field(default_factory=dict)

    def meta(self) -> RunMeta:
        """Return the run's metadata."""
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
    """The summary of a finished run that remains after its log is deleted."""

    admission: bytes
    outcome: str
    head: bytes
    token: OwnerToken
    last_append: bytes
    retention: Retention
    finished_at: float


class LogTable:
    """A synchronous in-memory implementation of the rules of `RunStore`.

    Every call is atomic because no method waits.

    Args:
        clock: Returns the time in seconds. It is used only for leases and retention.
        limits: The retention settings. Defaults to `Limits()`.
    """

    def __init__(self, clock: Callable[[], float], limits: Limits | None = None) -> None:
        self.clock = clock
        self.limits = limits or Limits()
        log_s = self.limits.retention_s
        self.retention = Retention(log_s, max(log_s, self.limits.idempotency_ttl_s))
        self._expiries: list[tuple[float, str]] = []  # A heap, whose entries may be outdated.
        self.runs: dict[str, RunRow] = {}
        self.tombstones: dict[str, Tombstone] = {}
        self.finished_at: dict[str, float] = {}
        self.outcomes: Counter[str] = Counter()  # Counts the runs in `finished_at`.
        self.leases: dict[str, float] = {}
        self.revoked: dict[str, float] = {}
        self.queues: dict[str, deque[tuple[int, str]]] = {}  # (position, run id) pairs by owner.
        self._queued = 0
        self.erased: set[str] = set()
        self.waits: list[str] = []  # sorted
        self._last_number = 0  # not an itertools.count, which cannot be copied

    def _next_number(self) -> int:
        self._last_number += 1
        return self._last_number

    # --- Writing ---

    def admit(
        self,
        run_id: str,
        admission: bytes,
        record: bytes,
        head: bytes,
        blobs: Sequence[tuple[bytes, bytes]] = (),
        nonce: bytes = b"",
    ) -> Admission:
        """Create a run with its first record, unless the id is in use or reserved.

        Args:
            run_id: The id of the run.
            admission: The digest of the task.
            record: The first record of the log.
            head: The head hash after `record`.
            blobs: The name and content of each blob.
            nonce: Identifies the request, so that a retry is recognized.
        """
        present = self.meta(run_id)
        if present is not None:
            return Admission(
                not present.expired and self.runs[run_id].nonce == nonce != b"", present
            )
        size = len(record) + sum(len(data) for _, data in blobs)
        row = self.runs[run_id] = RunRow(
            admission,
            head,
            [record],
            dict(blobs),
            size,
            self.retention,
            nonce=nonce,
            number=self._next_number(),
        )
        return Admission(True, row.meta())

    def append(self, entry: AppendEntry) -> AppendAnswer:
        """Append an entry if all its preconditions hold. See `AnswerKind`."""
        row = self._row(entry.run_id)
        if row is None:
            return self._answer_without_log(entry)
        if self.is_duplicate(row, entry):
            return appended(entry)
        refusal = self.refusal(row, entry)
        if refusal is not None:
            return AppendAnswer(refusal, row.token, len(row.records), row.head)
        self._write(row, entry)
        return AppendAnswer(AnswerKind.APPENDED, row.token, len(row.records), row.head)

    def is_duplicate(self, row: RunRow, entry: AppendEntry) -> bool:
        """Return True if this exact append is the last one in the log.

        Appends of earlier owners need no deduplication, because the store rejects them anyway.

        Args:
            row: The stored state of the run.
            entry: The requested append.
        """
        return row.token == entry.token and row.last_append == entry.append_id

    def is_owner(self, row: RunRow, entry: AppendEntry) -> bool:
        """Return True if the run's owner token equals the one that the entry expects.

        Args:
            row: The stored state of the run.
            entry: The requested append.
        """
        return row.token == (entry.token if entry.claim is None else entry.claim)

    def refusal(self, row: RunRow, entry: AppendEntry) -> AnswerKind | None:
        """Return the reason for rejecting an append, or None if it may be written.

        The order of these checks is part of the `RunStore` contract.

        Args:
            row: The stored state of the run.
            entry: The requested append.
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
        row.token = entry.token
        row.head = entry.new_head
        row.last_append = entry.append_id
        row.status = entry.status
        for command_id in entry.taken:
            row.inbox.pop(command_id, None)
            row.command_ids.setdefault(command_id, True)
        self.list_waits(entry.listed)
        self.unlist_waits(entry.unlisted)
        if entry.committed >= 0:
            row.committed = entry.committed
        if entry.has_acted and not row.retention.holders:
            row.retention = row.retention._replace(id_s=LONGEST.id_s)
        if entry.status == "finished":
            self._finish(entry.run_id, row, entry.outcome)

    def list_waits(self, entries: Sequence[str]) -> None:
        """Add entries to the index of waits."""
        for wait in entries:
            self.waits[self._span(wait)] = [wait]

    def unlist_waits(self, entries: Sequence[str]) -> None:
        """Remove entries from the index of waits."""
        for wait in entries:
            del self.waits[self._span(wait)]

    def _span(self, wait: str) -> slice:
        return slice(bisect_left(self.waits, wait), bisect_right(self.waits, wait))

    def _finish(self, run_id: str, row: RunRow, outcome: str) -> None:
        self._forget_expired()
        now = self.clock()
        row.outcome = outcome
        if not row.retention.holders:
            for period_s in (row.retention.log_s, row.retention.id_s):
                heapq.heappush(self._expiries, (now + period_s, run_id))
        self.tombstones[run_id] = Tombstone(
            row.admission, outcome, row.head, row.token, row.last_append, row.retention, now
        )
        self.finished_at[run_id] = now
        self.outcomes[outcome] += 1
        row.number = self._next_number()

    def _reopen(self, run_id: str, row: RunRow) -> None:
        """Mark a finished run as unfinished again, undoing `_finish`."""
        del self.tombstones[run_id], self.finished_at[run_id]
        self.outcomes[row.outcome] -= 1
        row.outcome = ""
        row.number = self._next_number()
        row.inbox.clear()
        self.runs[run_id] = self.runs.pop(run_id)  # Make it the newest unfinished run.

    def _answer_without_log(self, entry: AppendEntry) -> AppendAnswer:
        tombstone = self._tombstone(entry.run_id)
        if tombstone is None:
            return AppendAnswer(AnswerKind.MISSING, NO_OWNER, 0, GENESIS)
        if tombstone.token == entry.token and tombstone.last_append == entry.append_id:
            return appended(entry)
        expected = entry.token if entry.claim is None else entry.claim
        kind = AnswerKind.FINISHED if tombstone.token == expected else AnswerKind.FENCED
        return AppendAnswer(kind, tombstone.token, 0, tombstone.head)

    def erase_run(self, run_id: str) -> None:
        """Replace a run in any state with a permanent tombstone."""
        if run_id in self.finished_at:
            self._drop(run_id)
        self.runs.pop(run_id, None)
        self.tombstones.pop(run_id, None)
        self.erased.add(run_id)

    def delete_run(self, run_id: str) -> int:
        """Delete a finished run's log, keep a summary of the run, and return the bytes freed.

        Raises:
            StoreError: The run is not finished.
        """
        row = self._row(run_id)
        if row is None:
            return 0
        if row.status != "finished":
            raise StoreError(
                f"Run {run_id!r} cannot be deleted while it is {row.status}. Cancel it first.",
                run_id=run_id,
            )
        if row.retention.holders:
            heapq.heappush(self._expiries, (self.finished_at[run_id] + row.retention.id_s, run_id))
        self._drop(run_id)
        return row.size_bytes

    # --- Reading ---

    def meta(self, run_id: str) -> RunMeta | None:
        """Return a run's metadata, even if its log was deleted, or None if the run is unknown."""
        row = self._row(run_id)
        if row is not None:
            return row.meta()
        tombstone = self._tombstone(run_id)
        if tombstone is None:
            return None
        return RunMeta(
            tombstone.token,
            0,
            tombstone.head,
            "finished",
            tombstone.admission,
            tombstone.outcome,
            expired=True,
        )

    def read(self, run_id: str, start: int = 0, count: int | None = None) -> list[bytes]:
        """Return up to `count` records of a run, starting at position `start`.

        Args:
            run_id: The id of the run.
            start: The position of the first record.
            count: The maximum number of records, or None for all.
        """
        row = self._row(run_id)
        if row is None:
            return []
        return row.records[start:] if count is None else row.records[start : start + count]

    def blob(self, run_id: str, name: bytes) -> bytes | None:
        """Return a blob of a run, or None if it does not exist.

        Args:
            run_id: The id of the run.
            name: The name of the blob.
        """
        row = self._row(run_id)
        return row.blobs.get(name) if row else None

    def open_runs(self) -> list[str]:
        """Return the ids of all unfinished runs, oldest first."""
        return [run_id for run_id, row in self.runs.items() if row.status != "finished"]

    def finished_runs(self, older_than_s: float = 0) -> list[str]:
        """Return the runs that finished at least `older_than_s` seconds ago, oldest first."""
        self._forget_expired()
        before = self.clock() - older_than_s
        return [run_id for run_id, finished_at in self.finished_at.items() if finished_at <= before]

    def list_runs(
        self, part: RunPart, count: int, before: RunPlace | None = None
    ) -> list[RunPlace]:
        """Return one page of the runs with a given status, newest first.

        Args:
            part: "unfinished", "finished" (with any outcome), "failed" or "cancelled".
            count: The page size. A shorter page is the last one.
            before: The last entry of the previous page, or None for the first page.
        """
        self._forget_expired()
        newest_first = reversed(self.runs) if part == "unfinished" else reversed(self.finished_at)
        positions = (
            RunPlace(self.runs[run_id].number, run_id)
            for run_id in newest_first
            if self._is_in(part, run_id)
        )
        return list(
            itertools.islice(
                (position for position in positions if before is None or position < before), count
            )
        )

    def _is_in(self, part: RunPart, run_id: str) -> bool:
        row = self.runs[run_id]
        return (
            part in {"finished", row.outcome} if row.status == "finished" else part == "unfinished"
        )

    def count_finished(self) -> dict[RunPart, int]:
        """Count the "finished", "failed" and "cancelled" runs."""
        self._forget_expired()
        return {
            "finished": len(self.finished_at),
            "failed": self.outcomes["failed"],
            "cancelled": self.outcomes["cancelled"],
        }

    def brief(self, run_id: str, index: int) -> RunBrief:
        """Return a run's `RunBrief` as of the time when its log had `index` records.

        Args:
            run_id: The id of the run.
            index: The length of the log.
        """
        row = self._row(run_id)
        if row is None:
            return RunBrief()
        return RunBrief(
            row.label,
            row.committed,
            row.records[index - 1] if 1 < index <= len(row.records) else b"",
        )

    # --- Commands and leases ---

    def push_command(self, run_id: str, command: Command) -> bool:
        """Add a command to a run's inbox.

        Args:
            run_id: The id of the run.
            command: The command to add.

        Returns:
            False if the command's id was pushed before, or if the run is finished or unknown.
        """
        row = self._row(run_id)
        if row is None or row.status == "finished" or command.id in row.command_ids:
            return row is not None and row.command_ids.get(command.id, False)
        if len(row.inbox) >= MAX_INBOX:
            raise inbox_full(run_id, MAX_INBOX)
        row.command_ids[command.id] = False
        row.inbox[command.id] = command.body
        self.notify(row.token.owner, run_id)
        return True

    def notify(self, owner: str, run_id: str) -> None:
        """Append a run id to the queue of an owner whose lease is alive.

        Args:
            owner: The id of the owner.
            run_id: The run that the owner should check.
        """
        if self.lease_alive(owner):
            self._queued += 1
            self.queues.setdefault(owner, deque(maxlen=MAX_QUEUE_ENTRIES)).append(
                (self._queued, run_id)
            )

    def read_queue(self, owner: str, cursor: str) -> tuple[str, list[str]]:
        """Return the next cursor and the entries after `cursor`. Earlier entries are removed.

        Args:
            owner: The id of the owner.
            cursor: The cursor that the previous call returned, or "" to start at the beginning.
        """
        queue = self.queues.get(owner)
        after = int(cursor or 0)
        while queue and queue[0][0] <= after:
            queue.popleft()
        return (str(queue[-1][0]), [run_id for _, run_id in queue]) if queue else (cursor, [])

    def inbox(self, run_id: str) -> list[Command]:
        """Return the pending commands of a run, oldest first."""
        row = self._row(run_id)
        return [Command(*item) for item in row.inbox.items()] if row else []

    def renew_lease(self, owner: str, ttl_s: float) -> None:
        """Extend a lease to `ttl_s` seconds from now, or raise `OwnershipLost` if revoked.

        Args:
            owner: The id of the coordinator.
            ttl_s: The lease duration in seconds, measured on the server's clock.
        """
        if self.revoked.get(owner, 0.0) > self.clock():
            raise revoked_lease_error(owner)
        self.leases[owner] = self.clock() + ttl_s

    def release_lease(self, owner: str) -> None:
        """Release an owner's lease and discard its queue."""
        self.leases.pop(owner, None)
        self.queues.pop(owner, None)

    def revoke_lease(self, owner: str) -> None:
        """End an owner's lease and prevent its renewal for a day."""
        now = self.clock()
        self.revoked = {key: until for key, until in self.revoked.items() if until > now}
        self.revoked[owner] = now + LEASE_REVOKED_S
        self.leases.pop(owner, None)
        self.queues.pop(owner, None)

    def lease_alive(self, owner: str) -> bool:
        """Return True if the owner holds a live lease."""
        until = self.leases.get(owner)
        if until is None:
            return False
        if until <= self.clock():
            self.release_lease(owner)
            return False
        return True

    # --- Expiry ---

    def _row(self, run_id: str) -> RunRow | None:
        row = self.runs.get(run_id)
        if row is not None and row.status == "finished" and self._is_expired(run_id):
            self._drop(run_id)
            return None
        return row

    def _is_expired(self, run_id: str) -> bool:
        log_s, _, holders = self.runs[run_id].retention
        return not holders and self.clock() >= self.finished_at[run_id] + log_s

    def _drop(self, run_id: str) -> None:
        self.outcomes[self.runs[run_id].outcome] -= 1
        del self.runs[run_id], self.finished_at[run_id]

    def _forget_expired(self) -> None:
        """Delete the logs and the summaries (tombstones) whose retention period has passed."""
        while self._expiries and self._expiries[0][0] <= self.clock():
            self.lifetime(heapq.heappop(self._expiries)[1])

    def lifetime(self, run_id: str) -> Lifetime | None:
        """Return a run's retention and age, or None if the run is unknown."""
        if (row := self._row(run_id)) is not None:
            at = self.finished_at.get(run_id)
            return Lifetime(row.retention, None if at is None else self.clock() - at, True)
        if (tombstone := self._tombstone(run_id)) is None:
            return None
        return Lifetime(tombstone.retention, self.clock() - tombstone.finished_at, False)

    def _tombstone(self, run_id: str) -> Tombstone | None:
        if run_id in self.erased:
            return Tombstone(
                b"", ERASED, GENESIS, NO_OWNER, b"", finished_at=0.0, retention=self.retention
            )
        tombstone = self.tombstones.get(run_id)
        if (
            tombstone is not None
            and self.clock() >= tombstone.finished_at + tombstone.retention.id_s
        ):
            del self.tombstones[run_id]
            return None
        return tombstone


def inbox_full(run_id: str, limit: int) -> StoreError:
    """Return the error for a command that is sent to a full inbox.

    Args:
        run_id: The id of the run.
        limit: The capacity of the inbox, in commands.
    """
    return StoreError(
        f"The inbox of run {run_id!r} is full, with {limit} unprocessed commands. Resume the run, "
        "then send the command again.",
        run_id=run_id,
        limit=limit,
    )


class InMemoryCheckpointStore(LoggedCheckpointStore):
    """A store that keeps runs and checkpoints in memory, until the process exits.

    Args:
        limits: The retention settings. Defaults to `Limits()`.
        clock: Returns the time in seconds, for leases and retention.
    """

    durability = "memory"

    def __init__(
        self, *, limits: Limits | None = None, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.table = LogTable(clock, limits)
        self.limits = self.table.limits
        self.retention = self.table.retention
        self._sweeps: dict[str, float] = {}
        self._next_sweep = math.inf  # No name is due before this time.
        self._lock = threading.RLock()  # Event loops in several threads may share the store.
        # The waiting `read_queue` calls, with their owners.
        self._readers: dict[asyncio.Future[None], str] = {}
        self._saved: dict[str, list[tuple[int, bytes]]] = {}
        self._tables: dict[str, dict[str, bytes]] = {}  # The field "" holds the version.
        self._table_expiries: dict[str, float] = {}

    async def open(self) -> None:
        """Do nothing, because there is no server to connect to."""

    async def check_key(self, *, records: bool = True) -> bytes:
        """Return the secret for keyed names. `use_cipher` has already checked every writer."""
        self.use_cipher()
        assert self._own_keys is not None
        return self._own_keys.secret

    async def close(self) -> None:
        """Do nothing. The runs are kept for the lifetime of this object."""

    async def admit_many(self, admissions: Sequence[NewRun]) -> list[Admission | StoreError]:
        """Create several runs, and return the result for each in order."""
        with self._lock:
            return list(map(self._admit, admissions))

    def _admit(self, new: NewRun) -> Admission:
        admission = self.table.admit(
            check_run_id(new.run_id), new.admission, new.record, new.head, new.blobs, new.nonce
        )
        if admission.created:
            row = self.table.runs[new.run_id]
            row.label = new.label
            row.retention = new.retention or self.retention
            if row.retention.holders:
                self._schedule_sweep(new.run_id, row.retention.log_s)
        if admission.created and new.claim is not None and self.append_now([new.claim]):
            return Admission(True, self.table.runs[new.run_id].meta())
        return admission

    async def append_many(self, entries: Sequence[AppendEntry]) -> list[AppendAnswer | StoreError]:
        """Perform several appends, and return the outcome for each in order."""
        check_entries(entries)
        with self._lock:
            return list(map(self.table.append, entries))

    def append_now(self, entries: Sequence[AppendEntry]) -> list[AppendAnswer] | None:
        """Perform appends synchronously, and return their outcomes."""
        with self._lock:
            return list(map(self.table.append, entries))

    async def metas(self, run_ids: Sequence[str]) -> list[RunMeta | StoreError | None]:
        """Return the metadata of several runs, in order."""
        with self._lock:
            return [self.table.meta(run_id) for run_id in run_ids]

    async def read(self, run_id: str, start: int = 0, count: int | None = None) -> list[bytes]:
        """Return up to `count` records of a run, starting at position `start`.

        Args:
            run_id: The id of the run.
            start: The position of the first record.
            count: The maximum number of records, or None for all.
        """
        with self._lock:
            return self.table.read(run_id, start, count)

    async def blob(self, run_id: str, name: bytes) -> bytes | None:
        """Return a blob of a run, or None if it does not exist.

        Args:
            run_id: The id of the run.
            name: The name of the blob.
        """
        with self._lock:
            return self.table.blob(run_id, name)

    def read_blocking(self, run_id: str, start: int, count: int) -> list[bytes]:
        """Return up to `count` records of a run without using an event loop.

        Args:
            run_id: The id of the run.
            start: The position of the first record.
            count: The maximum number of records.
        """
        with self._lock:
            return self.table.read(run_id, start, count)

    def blob_blocking(self, run_id: str, name: bytes) -> bytes | None:
        """Return a blob without using an event loop, or None if it does not exist.

        Args:
            run_id: The id of the run.
            name: The name of the blob.
        """
        with self._lock:
            return self.table.blob(run_id, name)

    async def push_command(self, run_id: str, command: Command) -> bool:
        """Add a command to a run's inbox, and return False if it was ignored.

        Args:
            run_id: The id of the run.
            command: The command to add.
        """
        with self._lock:
            is_pushed = self.table.push_command(run_id, command)
            if is_pushed:
                self._wake(self.table.runs[run_id].token.owner)
            return is_pushed

    async def notify(self, owner: str, run_id: str) -> None:
        """Append a run id to an owner's queue, if the owner's lease is alive.

        Args:
            owner: The id of the owner.
            run_id: The run that the owner should check.
        """
        with self._lock:
            self.table.notify(owner, run_id)
            self._wake(owner)

    async def read_queue(self, owner: str, cursor: str, timeout_s: float) -> tuple[str, list[str]]:
        """Wait for entries in an owner's queue, and return the next cursor and the run ids.

        Args:
            owner: The id of the owner.
            cursor: The cursor that the previous call returned, or "" to start at the beginning.
            timeout_s: The longest time to wait. The call may return earlier without entries.
        """
        with self._lock:
            found = self.table.read_queue(owner, cursor)
            if found[1]:
                return found
            woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._readers[woken] = owner
        try:
            await asyncio.wait([woken], timeout=timeout_s)
        finally:
            with self._lock:
                self._readers.pop(woken, None)
        with self._lock:
            return self.table.read_queue(owner, cursor)

    def _wake(self, owner: str) -> None:
        for woken in [woken for woken, reader in self._readers.items() if reader == owner]:
            del self._readers[woken]
            with contextlib.suppress(RuntimeError):  # The reader's event loop may be closed.
                woken.get_loop().call_soon_threadsafe(woken.set_result, None)

    async def inboxes(self, run_ids: Sequence[str]) -> dict[str, list[Command]]:
        """Return the non-empty inboxes of several runs, by run id."""
        with self._lock:
            return {
                run_id: commands for run_id in run_ids if (commands := self.table.inbox(run_id))
            }

    async def inbox(self, run_id: str) -> list[Command]:
        """Return the pending commands of a run, oldest first."""
        with self._lock:
            return self.table.inbox(run_id)

    async def renew_lease(self, owner: str, ttl_s: float) -> None:
        """Acquire or renew an owner's lease for `ttl_s` seconds.

        Args:
            owner: The id of the coordinator.
            ttl_s: The lease duration in seconds, measured on the server's clock.
        """
        with self._lock:
            self.table.renew_lease(owner, ttl_s)
        if self._next_sweep <= self.table.clock():
            await sweep(self, max_pages=10)

    async def release_lease(self, owner: str) -> None:
        """Release a lease, so that others may claim the owner's runs immediately."""
        with self._lock:
            self.table.release_lease(owner)

    async def revoke_lease(self, owner: str) -> None:
        """End an owner's lease and prevent its renewal for a day."""
        with self._lock:
            self.table.revoke_lease(owner)

    async def lease_alive(self, owner: str) -> bool:
        """Return True if the owner holds a live lease."""
        with self._lock:
            return self.table.lease_alive(owner)

    async def open_runs(self) -> list[str]:
        """Return the ids of all unfinished runs, oldest first."""
        with self._lock:
            return self.table.open_runs()

    async def finished_runs(self, older_than_s: float = 0) -> list[str]:
        """Return the runs that finished at least `older_than_s` seconds ago, oldest first."""
        with self._lock:
            return self.table.finished_runs(older_than_s)

    async def list_labels(
        self, part: RunPart, count: int, before: RunPlace | None = None
    ) -> list[tuple[RunPlace, bytes]]:
        """Return one page of the runs with a given status, newest first, and their labels.

        Args:
            part: "unfinished", "finished" (with any outcome), "failed" or "cancelled".
            count: The page size. A shorter page is the last one.
            before: The last entry of the previous page, or None for the first page.
        """
        with self._lock:
            return [
                (position, self.table.runs[position.run_id].label)
                for position in self.table.list_runs(part, count, before)
            ]

    async def briefs(self, runs: Sequence[tuple[str, RunMeta]]) -> list[RunBrief]:
        """Return the data that run lists show for these runs, in order."""
        with self._lock:
            return [self.table.brief(run_id, meta.index) for run_id, meta in runs]

    async def list_waits(self, prefix: str, after: str, count: int) -> tuple[list[str], int]:
        """Return a page of the entries with a prefix in the index of waits, and their total number.

        Args:
            prefix: The start of the entries, which are ASCII strings in ascending order.
            after: Only entries greater than ``prefix + after`` are returned.
            count: The page size.
        """
        with self._lock:
            waits = self.table.waits
            first, start, end = (bisect_right(waits, prefix + rest) for rest in ("", after, "\x7f"))
            return waits[start : min(end, start + count)], end - first

    async def relist_waits(self, entries: Sequence[str]) -> None:
        """Add entries to the index of waits again.

        Args:
            entries: Entries that were passed to `unlist_waits`.
        """
        with self._lock:
            self.table.list_waits(entries)

    async def unlist_waits(self, entries: Sequence[str]) -> None:
        """Remove entries from the index of waits.

        Args:
            entries: Entries that were passed as `AppendEntry.listed`.
        """
        with self._lock:
            self.table.unlist_waits(entries)

    async def count_finished(self) -> dict[RunPart, int]:
        """Count the "finished", "failed" and "cancelled" runs."""
        with self._lock:
            return self.table.count_finished()

    async def erase_runs(self, run_ids: Sequence[str]) -> None:
        """Replace runs in any state with permanent tombstones, which fence their owners."""
        with self._lock:
            for run_id in run_ids:
                self.table.erase_run(run_id)

    async def delete_run(self, run_id: str) -> int:
        """Delete a finished run's log, keep a summary of the run, and return the bytes freed."""
        with self._lock:
            return self.table.delete_run(run_id)

    async def lifetimes(self, run_ids: Sequence[str]) -> dict[str, Lifetime]:
        """Return the recorded retention and the age of each run that has a log or a tombstone."""
        with self._lock:
            return {run_id: life for run_id in run_ids if (life := self.table.lifetime(run_id))}

    async def schedule_sweeps(self, delays_s: Mapping[str, float | None]) -> None:
        """Set the seconds after which each name is due. None removes the name."""
        with self._lock:
            for name, delay_s in delays_s.items():
                self._sweeps.pop(name, None)
                if delay_s is not None:
                    self._schedule_sweep(name, delay_s)

    async def hold_run(self, run_id: str) -> None:
        """Make an unfinished run one of its own holders, and schedule its sweep."""
        with self._lock:
            row = self.table.runs.get(run_id)
            if row is not None and row.status != "finished":
                row.retention = row.retention.with_holder(run_id)
                self._schedule_sweep(run_id, row.retention.log_s)

    def _schedule_sweep(self, name: str, delay_s: float) -> None:
        self._sweeps[name] = self.table.clock() + delay_s
        self._next_sweep = min(self._next_sweep, self._sweeps[name])

    async def due_sweeps(self, count: int) -> list[str]:
        """Return up to `count` scheduled names that are due."""
        with self._lock:
            now = self.table.clock()
            due = (name for name, at in self._sweeps.items() if at <= now)
            if not (names := list(itertools.islice(due, count))):
                self._next_sweep = min(self._sweeps.values(), default=math.inf)
            return names

    def _unexpired_table(self, name: str) -> dict[str, bytes]:
        if name in self._table_expiries and self._table_expiries[name] <= self.table.clock():
            del self._tables[name], self._table_expiries[name]
        return self._tables.get(check_run_id(name), {})

    async def read_table(
        self, name: str, fields: Sequence[str]
    ) -> tuple[bytes, list[bytes | None]]:
        """Atomically read the version and some fields of a table.

        Args:
            name: The name of the table, which must be a valid run id.
            fields: The non-empty names of the fields to read.
        """
        with self._lock:
            table = self._unexpired_table(name)
            return table.get("", b""), [table.get(field) for field in fields]

    async def change_table(self, name: str, change: TableChange) -> TableReply:
        """Atomically and durably apply a change to a table, if all its conditions hold.

        Args:
            name: The name of the table, which must be a valid run id.
            change: The conditions and the writes.
        """
        with self._lock:
            table = self._unexpired_table(name)
            journal = table.get(JOURNAL, b"")
            holds = journal.startswith(change.consumed)
            for key, value in change.expected.items():
                holds &= table.get(key, b"") == value
            for key, most in change.ceilings:
                holds &= int(table.get(key, 0)) <= most
            if holds:
                self._tables[name] = table
                table.update(change.values)
                for key, increment in change.increments:
                    table[key] = b"%d" % (int(table.get(key, 0)) + increment)
                if change.consumed or change.appended:
                    journal = table[JOURNAL] = journal[len(change.consumed) :] + change.appended
                ttl_s = change.ttl_s if change.ttl_s and not journal else float("inf")
                self._table_expiries[name] = self.table.clock() + ttl_s
            return TableReply(holds, table.get(VERSION, b""), journal)

    async def table_fields(self, name: str, prefix: str) -> list[str]:
        """Return the names of a table's fields that have a prefix.

        Args:
            name: The name of the table.
            prefix: The start of the names, which consists of letters and dots.
        """
        with self._lock:
            return [field for field in self._unexpired_table(name) if field.startswith(prefix)]

    async def delete_table(self, name: str) -> None:
        """Delete a table if it exists."""
        with self._lock:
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
            else [
                checkpoint
                for checkpoint in self._saved.get(task_id, [])
                if checkpoint[0] <= step_index
            ]
        )
        if kept:
            self._saved[task_id] = kept
        else:
            self._saved.pop(task_id, None)
