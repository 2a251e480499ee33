"""The private interface between the run log and the two built-in stores.

A `RunStore` holds run logs that only their owner can extend. The ownership check (fencing) is
implemented in `redis/lua/transition.lua` and in `memory.py`.

A log is a hash-chained list of records. The records are opaque to the store, which only controls
who may append, at which position, and that each append happens once. Every call that changes a log
is atomic.
"""

import asyncio
import contextlib
import os
from abc import ABC, abstractmethod
from collections.abc import (
    AsyncIterator,
    Callable,
    Collection,
    Container,
    Iterator,
    Mapping,
    Sequence,
)
from dataclasses import dataclass
from enum import Enum
from operator import attrgetter
from typing import Literal, NamedTuple

import msgspec

from agentraft_ray._files.shared_content import blob_sources
from agentraft_ray._util.identity import NO_OWNER, OwnerToken, digest
from agentraft_ray.checkpoint._encryption import Cipher, EncryptingCipher, configured_cipher
from agentraft_ray.checkpoint._key_record import (
    KEY_FIELD,
    KEY_TABLE,
    KeyRecord,
    accept_cipher,
)
from agentraft_ray.checkpoint._pages import PageStore
from agentraft_ray.checkpoint._retention import LONGEST, Lifetime, Retention
from agentraft_ray.checkpoint._tables import DOCUMENT_TABLE, VERSION, TableChange, TableReply
from agentraft_ray.errors import (
    InvalidConfig,
    KeyMismatch,
    OwnershipLost,
    PayloadTooLarge,
    StoreError,
)

MAX_INBOX = 1_000  # The maximum number of unread commands for one run.
MAX_DOCUMENT_BYTES = 1024 * 1024  # The limit for a breaker snapshot or a pipeline definition.
_ENCRYPTED = "sealed:"  # The name prefix of encrypted documents.
LEASE_REVOKED_S = 24 * 3600  # How long a revoked owner cannot renew its lease.

ERASED = "erased"  # The outcome in the tombstone of an erased run.
_SCAN_RUNS = 64
_TRIP_RUNS = 500
_TRIP_BYTES = 4 * 1024 * 1024

RunStatus = Literal["open", "parked", "finished"]
RunPart = Literal["unfinished", "finished", "failed", "cancelled"]
"""A partition of the run index. "failed" and "cancelled" are subsets of "finished"."""

MAX_QUEUE_ENTRIES = 50_000
"""The number of entries that the queue of an owner keeps. Older entries are dropped."""


class ArchivePointer(NamedTuple):
    """The location of a run in the archive.

    Attributes:
        file: The name of the archive file, without `.parquet`.
        row: The run's row in the file.
        record_count: The number of records in the run's log.
        size_bytes: The size of the run's records and blobs.
    """

    file: str
    row: int
    record_count: int
    size_bytes: int

    def encode(self) -> bytes:
        """Encode the pointer as bytes, which the server keeps in place of the archived log."""
        return " ".join(map(str, self)).encode()

    @classmethod
    def decode(cls, data: bytes | None) -> ArchivePointer | None:
        """Decode a pointer.

        Args:
            data: The result of `encode`, or None.

        Returns:
            The pointer, or None if `data` is empty.
        """
        if not data:
            return None
        file, *numbers = data.decode().split()
        return cls(file, *map(int, numbers))


class RunMeta(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The store's metadata for one run.

    Attributes:
        token: The fencing token of the coordinator that may append to the log.
        index: The number of records in the log.
        head: The hash of the chain of all records.
        status: Whether the run is open, waiting ("parked") or finished.
        admission: The digest of the task.
        outcome: How the run ended, or "" if it has not finished.
        expired: Whether the log was deleted and only a summary (the tombstone) is left. `index` is
            then 0.
        size_bytes: The size of the records and blobs.
        archived: The location of the log, if the store reads it from the archive.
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
    """The result of `RunStore.admit`, which creates a run unless it exists.

    Attributes:
        created: Whether this call created the run.
        meta: The metadata of the new or existing run.
    """

    created: bool
    meta: RunMeta


class NewRun(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request to create a run.

    Attributes:
        run_id: The id of the run.
        admission: The digest of the task.
        record: The first record of the log.
        head: The head hash after `record`.
        blobs: The name and content of each blob.
        nonce: A random value that makes the request safe to resend after an unknown outcome. The
            retry then reports `created` too.
        claim: The append, without blobs, that gives the run its first owner. The store writes it
            together with the new run.
        label: Opaque data for run lists. See `RunStore.list_labels`.
        retention: The retention to record, or None for `RunStore.retention`. If it has holders,
            the store also schedules a sweep of the run after `log_s`.
    """

    run_id: str
    admission: bytes
    record: bytes
    head: bytes
    blobs: tuple[tuple[bytes, bytes], ...] = ()
    nonce: bytes = b""
    claim: AppendEntry | None = None
    label: bytes = b""
    retention: Retention | None = None

    @property
    def records(self) -> tuple[bytes, ...]:
        """The first record, followed by the records in `claim`, if there is one."""
        return (self.record,) if self.claim is None else (self.record, *self.claim.records)

    def meta(self) -> RunMeta:
        """Return the metadata that the run has once it is created and `claim` is appended."""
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
    """A request to append records to a run's log.

    After an unknown outcome, resend the identical entry.

    Attributes:
        run_id: The id of the run.
        token: The token of the appending owner.
        append_id: An id that is unique among the appends of `token`.
        index: The number of records that the log must have before the append.
        head: The head hash that the log must have before the append.
        records: The records to append.
        new_head: The head hash after the append.
        claim: To take over the run, the token that must currently own it. If None, `token` must
            already own the run.
        blobs: The name and content of each blob to write with the records.
        needs_blobs: The names of blobs that must exist.
        taken: The ids of the commands to remove from the inbox.
        status: The run's status after the append.
        outcome: How the run ended, if `status` is "finished".
        reopens: Whether the append may reopen a finished run. The log then no longer expires, and
            the tombstone and unread commands are discarded.
        committed: The number of committed steps after the append, for run lists. -1 keeps the
            previous number.
        listed: The entries that must be in the index of waits before the records are visible.
        unlisted: The entries to remove from that index once the records are written.
        has_acted: Whether a finished run has started an effect. Its id then stays reserved for
            good. The id of a run with holders is protected by theirs.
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
    listed: tuple[str, ...] = ()
    unlisted: tuple[str, ...] = ()
    has_acted: bool = False


class AnswerKind(str, Enum):
    """The outcome of an append. Nothing was written unless it is `APPENDED`.

    Attributes:
        APPENDED: The records are in the log, possibly from an earlier attempt.
        FENCED: Another token owns the run.
        MOVED: The token is correct but the index or head is not, for example after the log was
            rewound.
        FINISHED: The run has ended.
        LEASED: A claim was rejected because the run is active and its owner's lease is alive.
        MISSING: The run does not exist.
        FOREIGN: A key of the run holds a value of an unexpected type.
        NO_BLOB: A required blob does not exist.
    """

    APPENDED = "appended"
    FENCED = "fenced"
    MOVED = "moved"
    FINISHED = "finished"
    LEASED = "leased"
    MISSING = "missing"
    FOREIGN = "foreign"
    NO_BLOB = "no_blob"


class AppendAnswer(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The store's response to an append, with the state of the log afterwards.

    Attributes:
        kind: The outcome of the append.
        token: The token of the run's owner.
        index: The number of records in the log.
        head: The head hash of the log.
    """

    kind: AnswerKind
    token: OwnerToken
    index: int
    head: bytes


def appended(entry: AppendEntry) -> AppendAnswer:
    """Return the response to an append whose records are in the log."""
    index = entry.index + len(entry.records)
    return AppendAnswer(AnswerKind.APPENDED, entry.token, index, entry.new_head)


class Command(NamedTuple):
    """An external command that is waiting in a run's inbox.

    Attributes:
        id: An id that is unique within the run.
        body: The encoded command.
    """

    id: str
    body: bytes


class RunPlace(NamedTuple):
    """The position of a run in one partition of the run index, used for pagination.

    Attributes:
        number: A sort key that increases with the time at which the run entered the partition.
        run_id: The id of the run.
    """

    number: int
    run_id: str


class RunBrief(NamedTuple):
    """The data for one row in a list of runs.

    A field that the store does not keep is empty, and readers then use the log.

    Attributes:
        label: The run's `NewRun.label`.
        committed: The latest `AppendEntry.committed`, or None.
        last: The last record, unless it is also the first.
    """

    label: bytes = b""
    committed: int | None = None
    last: bytes = b""


class ServerMemory(NamedTuple):
    """The memory of a server. Its limit is `maxmemory`, or else the memory of its machine."""

    used_bytes: int
    limit_bytes: int


class StoreMemory(NamedTuple):
    """The memory of a store on servers.

    Attributes:
        servers: The memory of each primary, or nothing if it is unknown.
        has_archive: Whether finished runs move to an archive without a request.
    """

    servers: Sequence[ServerMemory]
    has_archive: bool
    is_cluster: bool


class RunStore(ABC):
    """The interface of a durable store in which only a run's owner can append to its log.

    Any number of runs may call the store concurrently, and the store batches their appends.

    Every method raises `StoreUnavailable` if the server cannot be reached within the store's
    deadline. For `append`, the outcome is then unknown until the same entry is resent or the log is
    read.
    """

    durability: str
    retention: Retention = LONGEST
    """The retention of the runs and batches that are submitted through this object."""
    pages: PageStore | None = None
    """The sealed pages of batches, or None if this kind of store has no archive."""
    _cipher: Cipher | None = None
    _own_keys: KeyRecord | None = None  # The record of the ciphers that this object was given.
    _checked: tuple[Cipher, bytes] | None = None

    @property
    def cipher(self) -> Cipher:
        """The cipher that `use_cipher` has set, or else that of the configured key."""
        return self._cipher or configured_cipher()

    def use_cipher(self, cipher: Cipher | None = None) -> Cipher:
        """Set and return the cipher of all users of this object. Later calls may only rotate keys.

        Args:
            cipher: The cipher. Defaults to the property `cipher`.

        Raises:
            InvalidConfig: The object is already in use with another key, or without a key.
        """
        cipher = cipher or self.cipher
        blob_sources.add(self)
        if cipher is not self._cipher:
            earlier = self._own_keys.data if self._own_keys else None
            try:
                self._own_keys = accept_cipher(earlier, cipher)
                self._cipher = cipher
            except KeyMismatch as error:
                raise InvalidConfig(f"This store object is already in use. {error}") from None
        return cipher

    def find_blob(self, run_id: str, digest: bytes) -> bytes | None:
        """Return the decrypted blob with a digest, or None. This implements `BlobSource`."""
        for name in self.cipher.blob_names(digest):
            if (stored := self.blob_blocking(run_id, name)) is not None:
                return self.cipher.decrypt_blob(run_id, name, stored)
        return None

    async def check_key(self, *, records: bool = True) -> bytes:
        """Check once that this object's cipher may write to the store.

        Args:
            records: Whether to record the encryption of a new store, or a rotated key.

        Returns:
            A secret for keyed names that must stay the same when keys are rotated.

        Raises:
            KeyMismatch: The store has another key, or differs in whether it is encrypted.
        """
        cipher = self.use_cipher()
        while self._checked is None or self._checked[0] is not cipher:
            version, [stored] = await self.read_table(KEY_TABLE, [KEY_FIELD])
            data, secret = accept_cipher(stored, cipher)
            if data != stored and not records:
                return secret
            if data == stored or await self.write_table(
                KEY_TABLE, version, os.urandom(12), {KEY_FIELD: data}
            ):
                self._checked = cipher, secret
        return self._checked[1]

    @abstractmethod
    async def open(self) -> None:
        """Connect to the store and verify its durability. This call is idempotent.

        Raises:
            StoreUnavailable: The server cannot be reached.
            DurabilityUnverified: The server does not provide the configured durability.
        """

    @abstractmethod
    async def close(self) -> None:
        """Finish the calls in flight and close every connection. The store can be opened again."""

    def without_deadline(
        self, condition: Callable[[], bool] = lambda: True
    ) -> contextlib.AbstractContextManager[None]:
        """Return a block in which all calls wait out an outage, while `condition` is true.

        A run whose append fails loses the results of its effects, which a human must then confirm.
        """
        return contextlib.nullcontext()

    async def admit(self, new: NewRun) -> Admission:
        """Create one run, and raise its error. See `admit_many`."""
        return _only(await self.admit_many([new]))

    @abstractmethod
    async def admit_many(self, admissions: Sequence[NewRun]) -> list[Admission | StoreError]:
        """Durably create runs with their first records. A run that exists is left unchanged.

        Args:
            admissions: The runs to create.

        Returns:
            The result or error for each run, in order.

        Raises:
            InvalidConfig: A run id is invalid.
        """

    async def append(self, entry: AppendEntry) -> AppendAnswer:
        """Perform one append, and raise its error. See `append_many`."""
        return _only(await self.append_many([entry]))

    @abstractmethod
    async def append_many(self, entries: Sequence[AppendEntry]) -> list[AppendAnswer | StoreError]:
        """Perform several appends independently of each other.

        Entries for the same run are applied in order. Only the latest append is deduplicated on a
        retry, so an owner must wait for the result before its next append to the same run.

        Args:
            entries: The appends to perform.

        Returns:
            The outcome or error for each entry, in order. After `StoreUnavailable` or `StoreFull`,
            the outcome is unknown and the identical entry must be resent.

        Raises:
            InvalidConfig: A run id is invalid, or one owner has several entries for one run.
                Nothing is sent in that case.
        """

    def append_now(self, entries: Sequence[AppendEntry]) -> list[AppendAnswer] | None:
        """Perform several appends synchronously, if the store supports that.

        Args:
            entries: The appends to perform.

        Returns:
            The outcomes for an in-memory store. Other stores return None and write nothing.
        """
        return None

    async def meta(self, run_id: str) -> RunMeta | None:
        """Return one run's metadata, or raise its error. See `metas`."""
        return _only(await self.metas([run_id]))

    @abstractmethod
    async def metas(self, run_ids: Sequence[str]) -> list[RunMeta | StoreError | None]:
        """Return the metadata of several runs, using few round trips.

        The metadata of an expired run comes from its tombstone, the summary that outlives its log.

        Args:
            run_ids: The ids of the runs.

        Returns:
            For each run, in order: its metadata, an error such as `ForeignKey`, or None if it does
            not exist.
        """

    @abstractmethod
    async def read(self, run_id: str, start: int = 0, count: int | None = None) -> list[bytes]:
        """Return records of a run's log, exactly as they were stored.

        Args:
            run_id: The id of the run.
            start: The position of the first record.
            count: The maximum number of records, or None for all.
        """

    @abstractmethod
    async def blob(self, run_id: str, name: bytes) -> bytes | None:
        """Return a blob of a run, or None if it does not exist.

        Args:
            run_id: The id of the run.
            name: The name of the blob.
        """

    @abstractmethod
    def read_blocking(self, run_id: str, start: int, count: int) -> list[bytes]:
        """Return records of a run's log without using an event loop.

        Steps use the blocking methods to read earlier outputs.

        Args:
            run_id: The id of the run.
            start: The position of the first record.
            count: The maximum number of records.
        """

    @abstractmethod
    def blob_blocking(self, run_id: str, name: bytes) -> bytes | None:
        """Return a blob without using an event loop, or None if it does not exist.

        Args:
            run_id: The id of the run.
            name: The name of the blob.
        """

    @abstractmethod
    async def push_command(self, run_id: str, command: Command) -> bool:
        """Add a command to a run's inbox, and `notify` the run's owner.

        Args:
            run_id: The id of the run.
            command: The command to add.

        Returns:
            False if the command's id was pushed before, or if the run is finished or unknown.
        """

    @abstractmethod
    async def notify(self, owner: str, run_id: str) -> None:
        """Add a run id to the queue of runs that an owner should check, if its lease is alive.

        The queue is only a hint and need not be durable, because commands stay in their run's inbox
        until an append removes them.

        Args:
            owner: The id of the owner.
            run_id: The run that the owner should check.
        """

    @abstractmethod
    async def read_queue(self, owner: str, cursor: str, timeout_s: float) -> tuple[str, list[str]]:
        """Wait for entries in the queue of runs that an owner should check. See `notify`.

        Reading again with the same cursor returns the same entries.

        Args:
            owner: The id of the owner.
            cursor: The cursor that the previous call returned, or "" to start at the beginning.
            timeout_s: The longest time to wait. The call may return earlier without entries.

        Returns:
            The next cursor, and the run ids after `cursor`, oldest first.
        """

    @abstractmethod
    async def inbox(self, run_id: str) -> list[Command]:
        """Return the pending commands of a run, oldest first.

        Args:
            run_id: The id of the run.
        """

    async def inboxes(self, run_ids: Sequence[str]) -> dict[str, list[Command]]:
        """Return the non-empty inboxes of several runs, by run id.

        An unreadable inbox is treated as empty, so that it does not hide the others.

        Args:
            run_ids: The ids of the runs.
        """

        async def read(run_id: str) -> list[Command]:
            try:
                return await self.inbox(run_id)
            except StoreError:
                return []

        found = zip(run_ids, await asyncio.gather(*map(read, run_ids)), strict=True)
        return {run_id: commands for run_id, commands in found if commands}

    @abstractmethod
    async def renew_lease(self, owner: str, ttl_s: float) -> None:
        """Acquire or renew a coordinator's lease. The call must not queue behind appends.

        Args:
            owner: The id of the coordinator.
            ttl_s: The lease duration in seconds, measured on the server's clock.

        Raises:
            OwnershipLost: The lease was revoked, and the coordinator must stop.
        """

    @abstractmethod
    async def release_lease(self, owner: str) -> None:
        """Release a lease, so that others may claim the owner's runs immediately.

        A revoked lease stays revoked.

        Args:
            owner: The id of the coordinator.
        """

    @abstractmethod
    async def revoke_lease(self, owner: str) -> None:
        """End a coordinator's lease and prevent its renewal for a day.

        This stops a suspended coordinator from resuming while its successor is claiming its runs.

        Args:
            owner: The id of the coordinator.
        """

    @abstractmethod
    async def lease_alive(self, owner: str) -> bool:
        """Return True if a coordinator holds a live lease.

        Args:
            owner: The id of the coordinator.
        """

    @abstractmethod
    async def open_runs(self) -> list[str]:
        """Return the ids of all unfinished runs, oldest first, and remove stale index entries."""

    @abstractmethod
    async def finished_runs(self, older_than_s: float = 0) -> list[str]:
        """Return the ids of finished runs whose logs still exist, oldest first.

        Args:
            older_than_s: Include only runs that finished at least this many seconds ago.
        """

    async def list_runs(
        self, part: RunPart, count: int, before: RunPlace | None = None
    ) -> list[RunPlace]:
        """Return the same page as `list_labels`, without the labels."""
        return [place for place, _ in await self.list_labels(part, count, before)]

    @abstractmethod
    async def list_labels(
        self, part: RunPart, count: int, before: RunPlace | None = None
    ) -> list[tuple[RunPlace, bytes]]:
        """Return one page of the runs with a given status, newest first, and their labels.

        A caller that lists unfinished runs before finished ones sees every run in at least one
        list, although a run that has only just finished may not be listed as finished yet.

        Args:
            part: "unfinished", "finished" (with any outcome), "failed" or "cancelled".
            count: The page size. A shorter page is the last one.
            before: The last entry of the previous page, or None for the first page.
        """

    @abstractmethod
    async def briefs(self, runs: Sequence[tuple[str, RunMeta]]) -> list[RunBrief]:
        """Return the data that run lists show for these runs, in order.

        Args:
            runs: The id and metadata of each run. `RunBrief.last` is the last record as of that
                metadata.
        """

    @abstractmethod
    async def list_waits(self, prefix: str, after: str, count: int) -> tuple[list[str], int]:
        """Return a page of the entries with a prefix in the index of waits, and their total number.

        Args:
            prefix: The start of the entries, which are ASCII strings in ascending order.
            after: Only entries greater than ``prefix + after`` are returned.
            count: The page size.
        """

    @abstractmethod
    async def relist_waits(self, entries: Sequence[str]) -> None:
        """Add entries to the index of waits again.

        Args:
            entries: Entries that were passed to `unlist_waits`.
        """

    @abstractmethod
    async def unlist_waits(self, entries: Sequence[str]) -> None:
        """Remove entries from the index of waits.

        Args:
            entries: Entries that were passed as `AppendEntry.listed`.
        """

    @abstractmethod
    async def count_finished(self) -> dict[RunPart, int]:
        """Count the "finished", "failed" and "cancelled" runs without reading their logs."""

    async def memory(self) -> StoreMemory | None:
        """Return the memory of the store, or None if it has no server."""
        return None

    async def count_unlisted(self, *, with_pages: bool = True) -> int:
        """Count the finished runs that lists omit because their archive files are missing.

        Args:
            with_pages: Whether to count the runs in the sealed pages of batches.
        """
        return 0

    @abstractmethod
    async def delete_run(self, run_id: str) -> int:
        """Delete a finished run's log and blobs, but keep a summary that reserves its id.

        Args:
            run_id: The id of the run.

        Returns:
            The number of bytes freed.

        Raises:
            StoreError: The run is not finished.
        """

    @abstractmethod
    async def erase_runs(self, run_ids: Sequence[str]) -> None:
        """Replace runs in any state with permanent tombstones, which fence their owners."""

    async def erase_files(self, run_ids: Collection[str], *, dry_run: bool) -> list[str]:
        """Remove erased data from the store's files, and describe the files that it cannot change.

        Args:
            run_ids: The erased runs.
            dry_run: Whether to only describe the files.
        """
        return []

    async def read_first(self, run_ids: Sequence[str], count: int) -> dict[str, list[bytes]]:
        """Return the first `count` stored records of several runs, omitting runs without a log."""
        logs = await asyncio.gather(*(self.read(run_id, 0, count) for run_id in run_ids))
        return {run_id: log for run_id, log in zip(run_ids, logs, strict=True) if log}

    async def first_records(self, known: Container[str]) -> AsyncIterator[tuple[str, bytes]]:
        """Yield the id and first record of each stored log. Runs in `known` may be omitted."""
        listed = (*await self.open_runs(), *await self.finished_runs())
        async for found in self._read_first_records(listed, known):
            yield found

    async def _read_first_records(
        self, listed: Sequence[str], known: Container[str]
    ) -> AsyncIterator[tuple[str, bytes]]:
        run_ids = [run_id for run_id in listed if run_id not in known]
        for start in range(0, len(run_ids), _SCAN_RUNS):
            logs = await self.read_first(run_ids[start : start + _SCAN_RUNS], 1)
            for run_id, [record] in logs.items():
                yield run_id, record

    async def archive_finished(self, older_than_s: float = 0) -> ArchiveReport:
        """Move finished runs to the archive, and delete expired archive files.

        Args:
            older_than_s: Move only runs that finished at least this many seconds ago.

        Raises:
            InvalidConfig: The store has no archive.
            StoreUnavailable: The archive cannot be written. The runs stay in the store.
        """
        raise InvalidConfig(
            f"An archive requires a Redis or embedded store, got {type(self).__name__}."
        )

    async def adopt_archive(self, *, dry_run: bool = False) -> int:
        """Make this store the owner of all files in its archive, and count the adopted files."""
        raise InvalidConfig(
            f"An archive requires a Redis or embedded store, got {type(self).__name__}."
        )

    async def put_document(self, name: str, data: bytes) -> None:
        """Durably store a small document that belongs to no run, such as a breaker snapshot.

        With an encryption key, the name is hidden too.

        Raises:
            PayloadTooLarge: The content exceeds 1 MiB.
        """
        await self.check_key()
        if isinstance(cipher := self.cipher, EncryptingCipher):
            name = _ENCRYPTED + cipher.blob_name(digest(name.encode())).hex()
            data = cipher.encrypt_blob("", name.encode(), data)
        if len(data) > MAX_DOCUMENT_BYTES:
            raise PayloadTooLarge(
                f"document {name!r} must be at most {MAX_DOCUMENT_BYTES:,} bytes, got "
                f"{len(data):,}.",
                document=name,
                size_bytes=len(data),
                limit_bytes=MAX_DOCUMENT_BYTES,
            )
        await self.change_table(DOCUMENT_TABLE, TableChange({}, {name: data}))

    async def document(self, name: str) -> bytes | None:
        """Return the decrypted content of a document, or None if it does not exist.

        With a key, plain documents are ignored, because they can be written without the key.
        """
        if not isinstance(cipher := self.cipher, EncryptingCipher):
            return (await self.read_table(DOCUMENT_TABLE, [name]))[1][0]
        names = [_ENCRYPTED + hidden.hex() for hidden in cipher.blob_names(digest(name.encode()))]
        _, found = await self.read_table(DOCUMENT_TABLE, names)
        for stored, data in zip(names, found, strict=True):
            if data is not None:
                return cipher.decrypt_blob("", stored.encode(), data)
        return None

    @abstractmethod
    async def lifetimes(self, run_ids: Sequence[str]) -> dict[str, Lifetime]:
        """Return the recorded retention and the age of each run that has a log or a tombstone."""

    @abstractmethod
    async def schedule_sweeps(self, delays_s: Mapping[str, float | None]) -> None:
        """Durably set the seconds after which each name is due. None removes the name."""

    @abstractmethod
    async def hold_run(self, run_id: str) -> None:
        """Make an unfinished run one of its own holders, and schedule its sweep."""

    @abstractmethod
    async def due_sweeps(self, count: int) -> list[str]:
        """Return up to `count` scheduled names that are due."""

    @abstractmethod
    async def read_table(
        self, name: str, fields: Sequence[str]
    ) -> tuple[bytes, list[bytes | None]]:
        """Atomically read the version and some fields of a table.

        A table is a versioned map, such as the rows of a batch.

        Args:
            name: The name of the table, which must be a valid run id.
            fields: The non-empty names of the fields to read.

        Returns:
            The version, which is b"" for a missing table, and the value of each field or None.
        """

    @abstractmethod
    async def change_table(self, name: str, change: TableChange) -> TableReply:
        """Atomically and durably apply a change to a table, if all its conditions hold.

        Args:
            name: The name of the table, which must be a valid run id.
            change: The conditions and the writes.
        """

    async def write_table(
        self,
        name: str,
        expected: bytes,
        version: bytes,
        values: Mapping[str, bytes],
        ttl_s: int = 0,
    ) -> bool:
        """Atomically set the version and some fields of a table, if its version matches.

        Args:
            name: The name of the table.
            expected: The version that the table must have.
            version: The new version, which must be unused and non-empty.
            values: The fields to set.
            ttl_s: The table expires after this many seconds without a write. 0 means never.

        Returns:
            True if the table now durably has `version`.
        """
        change = TableChange({VERSION: expected}, {**values, VERSION: version}, ttl_s=ttl_s)
        return (await self.change_table(name, change)).version == version

    @abstractmethod
    async def table_fields(self, name: str, prefix: str) -> list[str]:
        """Return the names of a table's fields that have a prefix.

        Args:
            name: The name of the table.
            prefix: The start of the names, which consists of letters and dots.
        """

    @abstractmethod
    async def delete_table(self, name: str) -> None:
        """Delete a table if it exists.

        Args:
            name: The name of the table.
        """


def _only[T](answers: Sequence[T | StoreError]) -> T:
    [answer] = answers
    if isinstance(answer, StoreError):
        raise answer
    return answer


_run_id = attrgetter("run_id")


def check_entries(entries: Sequence[AppendEntry]) -> None:
    """Raise `InvalidConfig` if the entries include several appends by one owner to one run."""
    if len(set(map(_run_id, entries))) < len(entries) and len(
        {(entry.run_id, entry.token) for entry in entries}
    ) < len(entries):
        raise InvalidConfig(
            "A call must not contain several appends by one owner to one run. Send each append "
            "after the previous one has completed."
        )


def revoked_lease_error(owner: str) -> OwnershipLost:
    """Return the error for an attempt to renew a revoked lease."""
    return OwnershipLost(
        f"The lease of coordinator {owner} was revoked, so it must stop. Other coordinators "
        "continue its runs.",
        owner=owner,
    )


@dataclass(frozen=True, slots=True)
class ArchiveReport:
    """The result of `RunStore.archive_finished`.

    Attributes:
        runs: The number of runs that were moved to the archive.
        files: The number of files written.
        file_bytes: The total size of those files.
    """

    runs: int
    files: int
    file_bytes: int


@dataclass(frozen=True, slots=True)
class PruneReport:
    """The result of `prune`.

    Attributes:
        runs: The number of runs that were removed, or would be removed in a dry run.
        freed_bytes: The total size of their records and blobs.
        run_ids: Their ids.
        dry_run: Whether the runs were only counted.
        kept: The number of selected runs that a batch, a parent or a lineage still needs.
        evaluations: The evaluations that still hold text of the runs. `Client.prune` sets this.
    """

    runs: int
    freed_bytes: int
    run_ids: tuple[str, ...]
    dry_run: bool
    kept: int = 0
    evaluations: tuple[str, ...] = ()


def in_round_trips[T](runs: Sequence[T], meta_of: Callable[[T], RunMeta]) -> Iterator[Sequence[T]]:
    """Yield the runs in groups whose logs the server can buffer in one reply."""
    start = size = 0
    for end, run in enumerate(runs, 1):
        size += meta_of(run).size_bytes
        if size >= _TRIP_BYTES or end - start == _TRIP_RUNS or end == len(runs):
            yield runs[start:end]
            start = end
            size = 0
