"""The store port: `RunStore`, run logs that only their owner can extend. `CheckpointStore` is a
simpler one that only mirrors commits.

To add a store, implement `RunStore`, check it with `agentraft_ray.testing.store_conformance`, and
pass it as
``wrap(store=)``. Names and URLs of stores are resolved in `api.py`. Appends are fenced in `scripts.py` (Redis, in Lua) and in `memory.py`.

A log is a list of opaque records under a hash chain. What is in a record is the protocol's
business; the store guards who may append, where, and that it happens once. Every call that changes
a log is atomic: all of it or nothing.
"""

from __future__ import annotations

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from enum import Enum
from operator import attrgetter
from typing import Any, Literal, NamedTuple, TypeVar

import msgspec

from agentraft_ray._identity import NO_OWNER, OwnerToken
from agentraft_ray.errors import InvalidConfig, OwnershipLost, PayloadTooLarge, StoreError

__all__ = [
    "MAX_QUEUE_ENTRIES",
    "Admission",
    "Answer",
    "AnswerKind",
    "AppendEntry",
    "ArchivePointer",
    "ArchiveReport",
    "Checkpoint",
    "CheckpointStore",
    "Command",
    "NewRun",
    "PruneReport",
    "RunBrief",
    "RunMeta",
    "RunPart",
    "RunPlace",
    "RunStatus",
    "RunStore",
    "check_document",
    "check_entries",
    "prune",
    "revoked",
]

MAX_INBOX = 1_000  # unread commands of one run
MAX_DOCUMENT_BYTES = 1024 * 1024  # of a breaker snapshot or a pipeline definition
LEASE_REVOKED_S = 24 * 3600  # how long an owner that was declared dead cannot renew its lease

T = TypeVar("T")
RunStatus = Literal["open", "parked", "finished"]
RunPart = Literal["unfinished", "finished", "failed", "cancelled"]
"""A part of the index of runs. "failed" and "cancelled" are the finished runs with these outcomes.
"""

MAX_QUEUE_ENTRIES = 50_000
"""The number of entries that the queue of an owner keeps. Older entries are dropped."""


class ArchivePointer(NamedTuple):
    """The place of an archived run: the name of its file without `.parquet`, its row, and the size
    of its log.
    """

    file: str
    row: int
    record_count: int
    size_bytes: int

    def encode(self) -> bytes:
        """Return the pointer as a tombstone holds it."""
        return " ".join(map(str, self)).encode()

    @classmethod
    def decode(cls, data: bytes | None) -> ArchivePointer | None:
        """Return the pointer that `encode` encoded, or None for no data."""
        if not data:
            return None
        file, *numbers = data.decode().split()
        return cls(file, *map(int, numbers))


class RunMeta(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A run as the store sees it. `index` = number of records; `head` = hash chain over them;
    `admission` = digest of the task; `outcome` is "" until the run finished; `expired` = only the
    tombstone is left (index 0); `size_bytes` counts records and blobs. `archived` is set if the log
    is in the archive, from where the store reads it.
    """

    token: OwnerToken
    index: int
    head: bytes
    status: RunStatus
    admission: bytes
    outcome: str = ""
    expired: bool = False
    size_bytes: int = 0
    archived: ArchivePointer | None = None


class Admission(NamedTuple):
    """The answer to `admit`: whether this call created the run, and the run's store entry."""

    created: bool
    meta: RunMeta


class NewRun(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One admission: the run, the digest of its task, its first record, the head hash after it, and
    its blobs.

    With a random `nonce` it can be sent again after an unknown outcome: the run that it made the
    first time is `created` then too. `claim` = the append by which its first owner takes it, with
    records only. A store may write it together with a run that it creates, which saves a write; the
    answer's `meta` shows whether it has. `label` is opaque data for lists; see
    `RunStore.list_labels`.
    """

    run_id: str
    admission: bytes
    record: bytes
    head: bytes
    blobs: tuple[tuple[bytes, bytes], ...] = ()
    nonce: bytes = b""
    claim: AppendEntry | None = None
    label: bytes = b""

    @property
    def records(self) -> tuple[bytes, ...]:
        """Its first record, and those of its claim."""
        return (self.record,) if self.claim is None else (self.record, *self.claim.records)

    def meta(self) -> RunMeta:
        """The run when it has just been created, with its claim."""
        token, head = (
            (NO_OWNER, self.head) if self.claim is None else (self.claim.token, self.claim.new_head)
        )
        records = self.records
        return RunMeta(
            token,
            len(records),
            head,
            "open",
            self.admission,
            size_bytes=sum(map(len, (*records, *dict(self.blobs).values()))),
        )


class AppendEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One append to one run. A retry after an unknown outcome sends the very same entry again.

    `append_id` names this append among those of `token`; `index` and `head` are what the log must
    be before it, `new_head` what it is after it. `claim` is the token that the log must still be
    owned by when this append takes the run over (`token` becomes the owner); None = `token` must
    own the run already. `blobs` are written with the records; `needs_blobs` must be there. `taken`
    are ids of commands that leave the inbox with this append. `status` is the run's status after
    it.

    A finished run takes an append only if it `reopens` it: its log and its tombstone then no longer
    expire, and unread commands in its inbox are gone. `committed` is the number of committed steps
    after the append, for lists; -1 keeps the previous number.
    """

    run_id: str
    token: OwnerToken
    append_id: bytes
    index: int
    head: bytes
    records: tuple[bytes, ...]
    new_head: bytes
    claim: OwnerToken | None = None
    blobs: tuple[tuple[bytes, bytes], ...] = ()
    needs_blobs: tuple[bytes, ...] = ()
    taken: tuple[str, ...] = ()
    status: RunStatus = "open"
    outcome: str = ""
    reopens: bool = False
    committed: int = -1


class AnswerKind(str, Enum):
    """APPENDED: it is in the log (also if a retry finds that it already was). Everything else:
    nothing was written.

    FENCED: another token owns the run. MOVED: the token is right but index or head are not (as
    after a rewind of the log). FINISHED: the run has ended. LEASED: a claim was refused because the
    owner's lease is alive and it has not parked the run. MISSING: no such run. FOREIGN: a key of
    the run has a type that is not ours. NO_BLOB: a needed blob is not there.
    """

    APPENDED = "appended"
    FENCED = "fenced"
    MOVED = "moved"
    FINISHED = "finished"
    LEASED = "leased"
    MISSING = "missing"
    FOREIGN = "foreign"
    NO_BLOB = "no_blob"


class Answer(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The store's answer to one append, with the state of the log after it."""

    kind: AnswerKind
    token: OwnerToken
    index: int
    head: bytes


class Command(NamedTuple):
    """A command from outside that waits in a run's inbox: its id (unique per run) and its encoded
    content.
    """

    id: str
    body: bytes


class RunPlace(NamedTuple):
    """The position of a run in its part of the index of runs. `number` grows with the time at which
    runs came there.
    """

    number: int
    run_id: str


class RunBrief(NamedTuple):
    """The data of one line in a list of runs. A field that the store does not keep is empty, and
    readers then use the log.

    Attributes:
        label: `NewRun.label`.
        committed: The latest `AppendEntry.committed`, or None.
        last: The last record, unless it is also the first.
    """

    label: bytes = b""
    committed: int | None = None
    last: bytes = b""


@dataclass
class Checkpoint:
    """A committed output as seen from outside. `created_at` is in seconds since the epoch."""

    task_id: str
    step_index: int
    step_name: str
    output: Any
    attempt: int
    verification: dict[str, Any] = field(default_factory=dict)
    created_at: float = field(default_factory=time.time)

    def to_dict(self) -> dict[str, Any]:
        """Plain data."""
        return asdict(self)

    @classmethod
    def from_dict(cls, data: dict[str, Any]) -> Checkpoint:
        """The inverse of `to_dict`; unknown keys are ignored."""
        return cls(**{name: data[name] for name in cls.__dataclass_fields__ if name in data})


class CheckpointStore(ABC):
    """Committed outputs by task and step. For a user's own subclass they are a mirror of the log,
    never the truth.

    In our stores `latest`, `at`, `history` and `outputs` read the run's log if there is one;
    `save`, `rollback_to` and `clear` called by hand use separate keys, so that nothing unverified
    ever enters a log.
    """

    @abstractmethod
    async def save(self, checkpoint: Checkpoint) -> None:
        """Add a checkpoint by hand."""

    @abstractmethod
    async def history(self, task_id: str) -> list[Checkpoint]:
        """All checkpoints of a task, oldest first."""

    @abstractmethod
    async def rollback_to(self, task_id: str, step_index: int) -> None:
        """Keep the checkpoints up to `step_index` (inclusive); -1 removes all."""

    @abstractmethod
    async def clear(self, task_id: str) -> None:
        """Remove all checkpoints that were saved by hand."""

    async def latest(self, task_id: str) -> Checkpoint | None:
        """The last checkpoint, or None."""
        found = await self.history(task_id)
        return found[-1] if found else None

    async def at(self, task_id: str, step_index: int) -> Checkpoint | None:
        """The checkpoint of the step at `step_index`, or None."""
        return next(
            (one for one in await self.history(task_id) if one.step_index == step_index), None
        )

    async def outputs(self, task_id: str) -> dict[str, Any]:
        """Step name -> output, of all checkpoints."""
        return {one.step_name: one.output for one in await self.history(task_id)}


class RunStore(ABC):
    """Durable, fenced run logs. Calls may be made from any number of runs at a time; the store
    batches appends by itself.

    Every method raises StoreUnavailable when the server cannot be reached within the store's
    deadline; for `append` that leaves the outcome unknown until the same entry is sent again or the
    log is read.
    """

    durability: str

    @abstractmethod
    async def open(self) -> None:
        """Connect and check the promised durability. Raises StoreUnavailable, DurabilityUnverified.
        May be called again.
        """

    @abstractmethod
    async def close(self) -> None:
        """Finish the calls in flight and close every connection. The store can be opened again."""

    @abstractmethod
    async def admit(
        self,
        run_id: str,
        admission: bytes,
        record: bytes,
        head: bytes,
        blobs: Sequence[tuple[bytes, bytes]] = (),
    ) -> Admission:
        """Create the run with its first record unless it exists (then nothing changes, `created` is
        False). Durable on return.

        `admission` is the digest of the task, `head` the hash after `record`. Raises ForeignKey.
        """

    async def admit_many(self, admissions: Sequence[NewRun]) -> list[Admission | StoreError]:
        """Admit many runs at once, each answered alone and in order; errors are values. Raises
        InvalidConfig for a bad run id.

        This one forgets `claim`, `label` and `nonce`; a store that may get the same admissions
        twice needs its own.
        """
        return await _each(
            self.admit(new.run_id, new.admission, new.record, new.head, new.blobs)
            for new in admissions
        )

    @abstractmethod
    async def append(self, entry: AppendEntry) -> Answer:
        """Append under the rules of `AppendEntry`; joins the group commit in progress. APPENDED
        means durable.

        An owner sends its next append to a run when this one is answered: only the latest append is
        deduplicated on a retry.
        """

    async def append_many(self, entries: Sequence[AppendEntry]) -> list[Answer | StoreError]:
        """Append to many runs at once, each answered alone and in order; errors are values.

        A StoreUnavailable or StoreFull among them leaves the outcome of its entry unknown: send the
        very same entry again. Entries of one run are appended in their order. Raises InvalidConfig
        for a bad run id, and for several appends of one owner to one run, before anything is sent.
        """
        check_entries(entries)
        return await _each(self.append(entry) for entry in entries)

    def append_now(self, entries: Sequence[AppendEntry]) -> list[Answer] | None:
        """The same without waiting, for a store in memory; None from all others."""
        return None

    @abstractmethod
    async def meta(self, run_id: str) -> RunMeta | None:
        """The store entry of the run, or None. An expired run answers from its tombstone. Raises
        ForeignKey.
        """

    async def metas(self, run_ids: Sequence[str]) -> list[RunMeta | StoreError | None]:
        """The store entries of many runs, in order, with few round trips; an error of one of them
        (ForeignKey) is a value.
        """
        return await _each(self.meta(run_id) for run_id in run_ids)

    @abstractmethod
    async def read(self, run_id: str, start: int = 0, count: int | None = None) -> list[bytes]:
        """Records from position `start`, as they were stored."""

    @abstractmethod
    async def blob(self, run_id: str, name: bytes) -> bytes | None:
        """A blob of the run, or None."""

    @abstractmethod
    def read_blocking(self, run_id: str, index: int) -> bytes | None:
        """One record, read on a separate connection without an event loop: for outputs that a step
        reads.
        """

    @abstractmethod
    def read_many_blocking(self, run_id: str, start: int, count: int) -> list[bytes]:
        """Up to `count` records from position `start`, likewise."""

    @abstractmethod
    def blob_blocking(self, run_id: str, name: bytes) -> bytes | None:
        """One blob, likewise."""

    @abstractmethod
    async def push_command(self, run_id: str, command: Command) -> bool:
        """Put a command into the run's inbox, and `notify` the run's owner.

        Returns False if the command's id was pushed before, or if the run is finished or unknown.
        """

    @abstractmethod
    async def notify(self, owner: str, run_id: str) -> None:
        """Append a run id to the queue of an owner. Does nothing unless the owner's lease is alive.

        The queue is a hint and need not be durable: commands stay in the inbox of their run until
        an append takes them.
        """

    @abstractmethod
    async def read_queue(self, owner: str, cursor: str, timeout_s: float) -> tuple[str, list[str]]:
        """Wait for entries in the queue of an owner. Reading again with the same cursor returns the
        same entries.

        Args:
            cursor: The cursor that the previous call returned, or "" to start at the beginning.
            timeout_s: The longest time to wait. The call may return earlier without entries.

        Returns:
            The next cursor, and the run ids after `cursor`, oldest first.
        """

    @abstractmethod
    async def inbox(self, run_id: str) -> list[Command]:
        """The commands that wait, in the order they came."""

    async def inboxes(self, run_ids: Sequence[str]) -> dict[str, list[Command]]:
        """Return the inboxes of these runs that are not empty. An unreadable inbox counts as empty,
        so that it does not hide the others.
        """
        found = await _each(self.inbox(run_id) for run_id in run_ids)
        return {
            run_id: commands
            for run_id, commands in zip(run_ids, found, strict=True)
            if isinstance(commands, list) and commands
        }

    @abstractmethod
    async def renew_lease(self, owner: str, ttl_s: float) -> None:
        """Keep the lease of a coordinator alive for `ttl_s` seconds of the server's clock; not
        through the batch queue.

        Raises OwnershipLost if it was revoked: this coordinator counts as dead, and must stop.
        """

    @abstractmethod
    async def release_lease(self, owner: str) -> None:
        """Give the lease back, so that others may claim its runs at once. One that was revoked
        stays revoked.
        """

    @abstractmethod
    async def revoke_lease(self, owner: str) -> None:
        """Declare a coordinator dead: its lease ends now, and cannot be renewed for a day, so that
        a suspended one does not return between its successor's claims.
        """

    @abstractmethod
    async def lease_alive(self, owner: str) -> bool:
        """Whether the coordinator's lease is alive."""

    @abstractmethod
    async def open_runs(self) -> list[str]:
        """Ids of the runs that are not finished (open or parked), oldest first. Dangling entries
        are removed, too.
        """

    @abstractmethod
    async def finished_runs(self, older_than_s: float = 0) -> list[str]:
        """Ids of the runs that finished at least `older_than_s` ago and whose logs are still there,
        oldest first.
        """

    @abstractmethod
    async def list_runs(
        self, part: RunPart, count: int, before: RunPlace | None = None
    ) -> list[RunPlace]:
        """Up to `count` runs of one part of the index, newest first: those after `before`, or the
        newest.

        A shorter answer means that there are no more. What goes from one part to the other
        meanwhile is seen in at least one of them by who reads the unfinished ones first; a run that
        finished just now may still be missing among the finished ones.
        """

    async def list_labels(
        self, part: RunPart, count: int, before: RunPlace | None = None
    ) -> list[tuple[RunPlace, bytes]]:
        """Return the result of `list_runs` with the `NewRun.label` of each run, or b"" for a run
        without a label.
        """
        return [(place, b"") for place in await self.list_runs(part, count, before)]

    async def briefs(self, runs: Sequence[tuple[str, RunMeta]]) -> list[RunBrief]:
        """Return the data that lists show for these runs, in order. `RunBrief.last` is the last
        record as of the given meta.
        """
        return [RunBrief() for _ in runs]

    @abstractmethod
    async def count_finished(self) -> dict[RunPart, int]:
        """Return the number of runs in the parts "finished", "failed" and "cancelled", without
        reading the runs.
        """

    async def count_unlisted(self) -> int:
        """Return the number of finished runs that lists skip, because their archive files are
        missing.
        """
        return 0

    @abstractmethod
    async def delete_run(self, run_id: str) -> int:
        """Remove a finished run's log and blobs but its tombstone; the bytes freed. Raises
        StoreError if it is not finished.
        """

    async def archive_finished(self, older_than_s: float = 0) -> ArchiveReport:
        """Move the runs that finished at least `older_than_s` ago to the archive, and delete
        expired files.

        Raises:
            InvalidConfig: The store has no archive.
            StoreUnavailable: The archive cannot be written. The runs stay in the store.
        """
        raise InvalidConfig(
            f"An archive requires a Redis or embedded store, got {type(self).__name__}."
        )

    @abstractmethod
    async def put_document(self, name: str, data: bytes) -> None:
        """Store a small document under a name, over the last one; durable on return, as an append
        is.

        For what belongs to no run: a breaker's snapshot, a pipeline's definition. Raises
        PayloadTooLarge, ForeignKey.
        """

    @abstractmethod
    async def document(self, name: str) -> bytes | None:
        """A document, or None. Raises ForeignKey."""

    @abstractmethod
    async def documents(self) -> dict[str, bytes]:
        """All documents by their names. Raises ForeignKey."""

    @property
    def history_s(self) -> int:
        """How long the store keeps the id, log or archived copy of a finished run, in seconds. 0
        means forever.
        """
        return 0

    @abstractmethod
    async def read_table(
        self, name: str, fields: Sequence[str]
    ) -> tuple[bytes, list[bytes | None]]:
        """Return the version of a table and the values of some fields, as of one moment.

        A table is a map, such as the rows of a batch. Its name has the form of a run id, and its
        field names are not empty. The version of a missing table is b"".
        """

    @abstractmethod
    async def write_table(
        self,
        name: str,
        expected: bytes,
        version: bytes,
        values: Mapping[str, bytes],
        ttl_s: int = 0,
    ) -> bool:
        """Set the version and some fields of a table atomically, if its version is `expected`.

        The table expires after `ttl_s` seconds unless it is written again. With 0, it never
        expires.

        Returns:
            True if the table now durably has `version`, which must be new and not empty.
        """

    @abstractmethod
    async def delete_table(self, name: str) -> None:
        """Delete a table if it exists."""


async def _each(calls: Iterable[Awaitable[T]]) -> list[T | StoreError]:
    answers = await asyncio.gather(*calls, return_exceptions=True)
    return [_value(answer) for answer in answers]


def _value(answer: T | BaseException) -> T | StoreError:
    if isinstance(answer, BaseException) and not isinstance(answer, StoreError):
        raise answer
    return answer


_run_id = attrgetter("run_id")


def check_entries(entries: Sequence[AppendEntry]) -> None:
    """Raises InvalidConfig if an owner would have several appends to one run in flight; shared by
    the stores.
    """
    if len(set(map(_run_id, entries))) < len(entries) and len(
        {(entry.run_id, entry.token) for entry in entries}
    ) < len(entries):
        raise InvalidConfig(
            "a call holds several appends of one owner to one run; send each when the one before "
            "it is answered"
        )


def check_document(name: str, data: bytes) -> None:
    """Raises PayloadTooLarge for a document that is over the limit; shared by the stores."""
    if len(data) > MAX_DOCUMENT_BYTES:
        raise PayloadTooLarge(
            f"document {name!r} must be at most {MAX_DOCUMENT_BYTES:,} bytes, got {len(data):,}.",
            document=name,
            size_bytes=len(data),
            limit_bytes=MAX_DOCUMENT_BYTES,
        )


def revoked(owner: str) -> OwnershipLost:
    """The error for renewing a lease that was revoked; shared by the stores."""
    return OwnershipLost(
        f"the lease of coordinator {owner} was revoked: it counts as dead and must stop; its runs "
        "continue elsewhere",
        owner=owner,
    )


@dataclass(frozen=True, slots=True)
class ArchiveReport:
    """The number of runs that were moved to the archive, and the number and total size of their
    files.
    """

    runs: int
    files: int
    file_bytes: int


@dataclass(frozen=True, slots=True)
class PruneReport:
    """What a prune removed, or would remove: runs, their ids, and the bytes of their records and
    blobs.
    """

    runs: int
    freed_bytes: int
    run_ids: tuple[str, ...]
    dry_run: bool


async def prune(store: RunStore, *, older_than_s: float = 0, dry_run: bool = False) -> PruneReport:
    """Remove the logs of the runs that finished at least `older_than_s` seconds ago; with `dry_run`
    only count them.

    A pruned run keeps its tombstone, so that its id is not run again by mistake. Raises
    StoreUnavailable.
    """
    freed_bytes = 0
    run_ids: list[str] = []
    for run_id in await store.finished_runs(older_than_s):
        meta = await store.meta(run_id)
        if meta is None or meta.expired or meta.status != "finished":
            continue
        freed_bytes += meta.size_bytes if dry_run else await store.delete_run(run_id)
        run_ids.append(run_id)
    return PruneReport(len(run_ids), freed_bytes, tuple(run_ids), dry_run)
