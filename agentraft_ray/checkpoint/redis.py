"""The Redis and Valkey store: implements a run store with the scripts, the group commit and a few
plain reads.

Core commands and EVAL only. One object may be used from several event loops, also at the same time;
each gets its own connections.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from copy import copy
from pathlib import Path
from typing import Any, Self, TypeVar

from agentraft_ray._identity import check_run_id, check_run_ids
from agentraft_ray.checkpoint._archive_schedule import ArchiveSchedule
from agentraft_ray.checkpoint._archived_runs import (
    ArchivedRuns,
    archive_settings,
    limits_for_writes,
)
from agentraft_ray.checkpoint._archiver import Archiver, Metas
from agentraft_ray.checkpoint._connections import OwnServer, is_foreign_type, pack
from agentraft_ray.checkpoint._group_commit import CommitTally, Write, one_write
from agentraft_ray.checkpoint._logged import LoggedCheckpointStore
from agentraft_ray.checkpoint._redis_durability import parse_durability
from agentraft_ray.checkpoint._scripts import (
    DENIED,
    DOCUMENTS,
    FIELDS,
    KEEP_SAVED,
    NOTIFY,
    RELEASE,
    RENEW,
    REVOKED,
    SAVE,
    TRANSITION,
    Keys,
    Op,
    admission_of,
    admit_item,
    answer_of,
    append_item,
    as_store_error,
    frame_list,
    meta_of,
    refused,
)
from agentraft_ray.checkpoint._server_calls import LoopState, ServerAddress, ServerCalls
from agentraft_ray.checkpoint.base import (
    LEASE_REVOKED_S,
    MAX_INBOX,
    MAX_QUEUE_ENTRIES,
    Admission,
    Answer,
    AnswerKind,
    AppendEntry,
    ArchivePointer,
    ArchiveReport,
    Command,
    NewRun,
    RunBrief,
    RunMeta,
    RunPart,
    RunPlace,
    check_document,
    check_entries,
    revoked,
)
from agentraft_ray.checkpoint.embedded import EmbeddedServer
from agentraft_ray.checkpoint.memory import inbox_full
from agentraft_ray.errors import (
    ArchiveFileMissing,
    ForeignKey,
    InvalidConfig,
    StoreError,
    StoreUnavailable,
)
from agentraft_ray.extras import require_extra
from agentraft_ray.limits import Limits

__all__ = ["RedisCheckpointStore"]


T = TypeVar("T")
_QUEUE_TTL_MS = 600_000
_MAX_RESTORES = 5  # of one run, which an archiver may take again before it is reopened
_LOCK_POLL_S = 0.05
_CHUNK = 500  # runs looked at in one round trip of a sweep
_MIN_CHUNK = 50  # some entries may be stale


class RunIndex:
    """A sorted set for each `RunPart`, scored by the server's time in microseconds. Entries are
    hints, which readers correct.
    """

    def __init__(self, calls: ServerCalls, keys: Keys, metas: Metas) -> None:
        self._calls = calls
        self._metas = metas
        self._keys = keys

    async def open_runs(self) -> list[str]:
        """See `RunStore.open_runs`."""
        here = await self.indexed()
        key = self._keys.open
        found: list[str] = []
        for names in _chunks(await self._calls.read(lambda client: client.zrange(key, 0, -1), key)):
            found += await self._in_part(here, "unfinished", names)
        return found

    async def list_labels(
        self, part: RunPart, count: int, before: RunPlace | None
    ) -> list[tuple[RunPlace, bytes]]:
        """See `RunStore.list_labels`."""
        here = await self.indexed()
        found: list[tuple[RunPlace, bytes]] = []
        while len(found) < count:
            places = await self._places(
                self._keys.parts[part], min(_CHUNK, max(count, _MIN_CHUNK)), before
            )
            if not places:
                break
            before = places[-1]
            labels = await self._in_part(
                here, part, [place.run_id for place in places], with_labels=True
            )
            found += [(place, labels[place.run_id]) for place in places if place.run_id in labels]
        return found[:count]

    async def indexed(self) -> LoopState:
        """Waits until the index has all entries of this process."""
        here = await self._calls.here()
        await here.writer.indexed()
        return here

    async def _places(self, key: str, count: int, before: RunPlace | None) -> list[RunPlace]:
        """The next entries of the index, stale ones included; those of one score are ordered by
        name.
        """
        if before is None:
            return await self._range(key, "+inf", "-inf", count)
        level = [
            place
            for place in await self._range(key, before.number, before.number, -1)
            if place < before
        ]
        return (level + await self._range(key, f"({before.number}", "-inf", count))[:count]

    async def _range(
        self, key: str, newest: str | int, oldest: str | int, count: int
    ) -> list[RunPlace]:
        words: Any = {"desc": True, "byscore": True, "withscores": True, "offset": 0, "num": count}
        found = await self._calls.read(
            lambda client: client.zrange(key, newest, oldest, **words), key
        )
        return [RunPlace(int(score), name.decode()) for name, score in found]

    async def _in_part(
        self, here: LoopState, part: RunPart, run_ids: Sequence[str], *, with_labels: bool = False
    ) -> dict[str, bytes]:
        """Return the runs that belong to this part, and their labels if requested. The others are
        queued for their move.
        """
        found: dict[str, bytes] = {}
        absent = []
        fields = ("status", "label") if with_labels else ("status",)
        for run_id, values in zip(run_ids, await self.fields(run_ids, fields), strict=True):
            status = values[0] if values else None
            if status is not None and (status == b"finished") == (part != "unfinished"):
                found[run_id] = values[1] or b"" if with_labels else b""
            elif part != "unfinished" and status is None:
                absent.append(run_id)
            elif part != "unfinished":
                here.writer.note("reopen", run_id)
            elif status is None:
                here.writer.note("sweep", run_id)
            else:
                await self._note_end(here, run_id)
        for run_id, meta in zip(absent, await self._metas(absent), strict=True):
            # It is on its way to or from the archive.
            if isinstance(meta, RunMeta) and not meta.expired:
                found[run_id] = b""
            elif isinstance(meta, RunMeta | ForeignKey | None):
                here.writer.note("drop", run_id)
            else:
                raise meta
        return found

    async def _note_end(self, here: LoopState, run_id: str) -> None:
        """Move a finished run with the expiry that its writer chose."""
        key = self._keys.run(run_id).meta
        outcome, ttl_ms = await self._calls.read(
            lambda client: (
                client.pipeline(transaction=False).hget(key, "outcome").pttl(key).execute()
            ),
            key,
        )
        if ttl_ms > 0:
            here.writer.note_end(run_id, (outcome or b"").decode(), ttl_ms)

    async def fields(
        self, run_ids: Sequence[str], names: Sequence[str]
    ) -> list[list[bytes | None]]:
        """Return fields of the runs' meta hashes. The list of a key with a foreign type is empty."""
        keys = [self._keys.core(run_id)[0] for run_id in run_ids]
        if keys and not (await self._calls.here()).connections.is_cluster:
            return list(await self._calls.run_script(FIELDS, keys, names))

        async def ask(client: Any) -> list[list[bytes | None]]:
            pipeline = client.pipeline(transaction=False)
            for key in keys:
                pipeline.hmget(key, names)
            return [
                _unless_foreign(one) or [] for one in await pipeline.execute(raise_on_error=False)
            ]

        return await self._calls.read(ask, "")


def _unless_foreign(reply: Any) -> Any:
    """A foreign value at one run's key must not hide the others; that run shows its ForeignKey when
    it is asked for.
    """
    if not isinstance(reply, Exception):
        return reply
    if is_foreign_type(reply):
        return None
    raise reply  # an error is no proof that the run does not exist


def _chunks(names: Sequence[bytes]) -> Iterator[list[str]]:
    """Names as text, as many at a time as one round trip carries."""
    for start in range(0, len(names), _CHUNK):
        yield [name.decode() for name in names[start : start + _CHUNK]]


class RedisCheckpointStore(LoggedCheckpointStore):
    """Durable, fenced run logs on a Redis >= 6.2 or Valkey server; appends of all runs share one
    group commit per event loop.

    `durability` is a promise that is checked at every connect: "fsync", "replicated(n)", "memory"
    or "trust-server". `server` is an embedded server that is joined, left, and restarted when it
    has ended. Nothing is connected before the first call. Raises InvalidConfig for a URL, prefix or
    durability that cannot be.

    `archive` is the directory or `s3://` URL to which finished runs are moved, or "off". An
    embedded store archives to `archive` in its data directory by default, if the extra `archive` is
    installed. Archived runs can be read without this setting. See docs/how-to/archive.md.
    """

    def __init__(
        self,
        url: str = "redis://localhost:6379/0",
        *,
        prefix: str = "agentraft",
        durability: str = "fsync",
        limits: Limits | None = None,
        max_connections: int = 16,
        timeout_s: float = 5.0,
        server: OwnServer | None = None,
        archive: str | os.PathLike[str] | None = None,
        **options: Any,
    ) -> None:
        if not prefix or any(char in prefix for char in "{}* \n"):
            raise InvalidConfig(
                f"store prefix {prefix!r} is not allowed: use a short word without braces, stars "
                "and blanks"
            )
        self.url = url
        self.durability = durability
        self.limits = limits or Limits()
        self.keys = Keys(prefix)
        address = ServerAddress(
            url, parse_durability(durability), max_connections, timeout_s, options, server
        )
        self.archive = archive_settings(
            archive, server.directory if isinstance(server, EmbeddedServer) else None, self.limits
        )
        self._calls = calls = ServerCalls(
            address, self.keys, limits_for_writes(self.archive, self.limits)
        )
        self._index = RunIndex(calls, self.keys, self.metas)
        self._archived = ArchivedRuns(calls, self.keys, self.archive.location)
        self._archiver = Archiver(
            calls, self.keys, self._archived, self.metas, self.archive, self.limits.lease_ttl_s
        )
        self._schedule = ArchiveSchedule(
            self._archiver,
            self._archived.catalog,
            calls,
            self.keys,
            self.metas,
            self.archive,
            self.limits.retention_s,
        )

    @classmethod
    def embedded(cls, directory: Path | str | None = None, **options: Any) -> Self:
        """A store on the server of a data directory (default: `.agentraft` here), started when
        needed and shared.
        """
        server = EmbeddedServer(directory)
        return cls(server.url, server=server, **options)

    @property
    def tally(self) -> CommitTally:
        """What the writers of this store have sent so far."""
        return self._calls.tally

    # --- lifecycle ---

    async def open(self) -> None:
        """See `RunStore.open`. Raises ForeignKey, and StoreError where the user lacks a permission."""
        await self._calls.revive()
        for key, ours in (
            *((key, b"zset") for key in self.keys.index),
            (self.keys.documents, b"hash"),
            (self.keys.catalog, b"hash"),
        ):
            kind = await self._calls.ask_as_writer(key, pack("TYPE", key))
            if kind not in {b"none", ours}:
                raise ForeignKey(
                    f"key {key!r} holds a {kind.decode()}, which is not ours; choose another "
                    "prefix=",
                    key=key,
                )
        denied = await self._calls.run_script(DENIED, (self.keys.run("probe").log,), ())
        if denied:
            names = ", ".join(name.decode() for name in denied)
            raise StoreError(
                f"the store's user at {self._calls.shown_url} may not use {names}; grant them on "
                f"{self.keys.prefix}:*"
            )
        # A writer asks only the servers that it writes to.
        await self._calls.read(self._calls.verify, "")
        await self._calls.load_scripts()

    async def close(self) -> None:
        """See `RunStore.close`."""
        await self._schedule.stop()
        self._archived.clear_caches()
        await self._calls.close()

    # --- writing ---

    async def admit(
        self,
        run_id: str,
        admission: bytes,
        record: bytes,
        head: bytes,
        blobs: Sequence[tuple[bytes, bytes]] = (),
    ) -> Admission:
        """See `RunStore.admit`."""
        [answer] = await self.admit_many([NewRun(run_id, admission, record, head, tuple(blobs))])
        if isinstance(answer, StoreError):
            raise answer
        return answer

    async def admit_many(self, admissions: Sequence[NewRun]) -> list[Admission | StoreError]:
        """See `RunStore.admit_many`."""
        if not admissions:
            return []
        run_ids = [check_run_id(new.run_id) for new in admissions]
        here = await self._calls.here()
        nonces = secrets.token_bytes(8 * len(admissions))
        items = [
            admit_item(new, new.nonce or nonces[8 * at : 8 * at + 8])
            for at, new in enumerate(admissions)
        ]
        replies = await here.writer.submit_all(
            Write(Op.ADMIT, run_ids, items, [self.keys.run(run_id) for run_id in run_ids])
        )
        pairs = zip(admissions, replies, strict=True)
        return [
            Admission(True, new.meta()) if reply == 1 else self._admitted(here, new.run_id, reply)
            for new, reply in pairs
        ]

    def _admitted(self, here: LoopState, run_id: str, reply: Any) -> Admission | StoreError:
        try:
            answer = admission_of(run_id, _raised(reply), self._calls.shown_url)
        except StoreError as error:
            return error
        if answer.meta.expired:
            here.writer.note("drop", run_id)
        elif answer.meta.status == "finished" and answer.meta.archived is None:
            here.writer.note("keep", run_id)
        return answer

    async def append(self, entry: AppendEntry) -> Answer:
        """See `RunStore.append`."""
        [answer] = await self.append_many([entry])
        if isinstance(answer, StoreError):
            raise answer
        return answer

    async def append_many(self, entries: Sequence[AppendEntry]) -> list[Answer | StoreError]:
        """See `RunStore.append_many`."""
        answers = await self._send_appends(entries)
        for position, entry in enumerate(entries):
            if entry.reopens:
                try:
                    answers[position] = await self._reopen_archived(entry, answers[position])
                except StoreError as error:
                    answers[position] = error
        return answers

    async def _reopen_archived(
        self, entry: AppendEntry, answer: Answer | StoreError
    ) -> Answer | StoreError:
        """Restore a run whose reopening found only a tombstone, and send the entry again."""
        for _ in range(_MAX_RESTORES):
            if not isinstance(answer, Answer) or answer.kind is not AnswerKind.FINISHED:
                return answer
            meta = await self.meta(entry.run_id)
            if meta is None or meta.expired:
                return answer
            if meta.archived is not None:
                await self._archived.restore(entry.run_id, meta.archived)
            [answer] = await self._send_appends([entry])
        if isinstance(answer, Answer) and answer.kind is AnswerKind.FINISHED:
            raise StoreUnavailable(
                f"Run {entry.run_id!r} was archived again before it could be reopened. Try again.",
                url=self._calls.shown_url,
            )
        return answer

    async def _send_appends(self, entries: Sequence[AppendEntry]) -> list[Answer | StoreError]:
        if not entries:
            return []
        run_ids = check_run_ids([entry.run_id for entry in entries])
        check_entries(entries)
        here = await self._calls.here()
        claimed = {_claimed_from(entry) for entry in entries if entry.claim is not None} - {""}
        try:
            living = await self._living(list(claimed)) if claimed else claimed
        except StoreError as error:
            return [copy(error) for _ in entries]  # to raise one is to change it
        made = [
            append_item(
                entry, entry.claim is not None and _claimed_from(entry) in living, self.keys
            )
            for entry in entries
        ]
        items, keys = zip(*made, strict=True)
        replies = await here.writer.submit_all(Write(Op.APPEND, run_ids, items, keys))
        if here.connections.is_cluster:  # elsewhere the script has moved them in the index
            for entry, reply in zip(entries, replies, strict=True):
                if reply == 1 and entry.status == "finished":
                    here.writer.note_end(entry.run_id, entry.outcome)
                elif reply == 1 and entry.reopens:
                    here.writer.note("reopen", entry.run_id)
        url = self._calls.shown_url
        return [answer_of(entry, reply, url) for entry, reply in zip(entries, replies, strict=True)]

    async def push_command(self, run_id: str, command: Command) -> bool:
        """See `RunStore.push_command`."""
        here = await self._calls.here()
        fields = (command.id.encode(), command.body, secrets.token_bytes(8))
        reply = await here.writer.submit(
            one_write(Op.PUSH, run_id, fields, self.keys.run(check_run_id(run_id)))
        )
        if isinstance(reply, list):
            if reply[0] == b"full":
                raise inbox_full(run_id, MAX_INBOX)
            raise refused(run_id, reply, self._calls.shown_url)
        # On a Redis Cluster the queue is in another slot, so it cannot be written by the same
        # script. The owner is read after the push: a later owner finds the command when it claims
        # the run. A repeated push notifies too, in case the first one was interrupted.
        # The command is stored, and the owner's next sweep finds it.
        with contextlib.suppress(StoreError):
            meta = await self.meta(run_id)
            if meta is not None and meta.status != "finished" and meta.token.owner:
                await self.notify(meta.token.owner, run_id)
        return bool(reply)

    async def notify(self, owner: str, run_id: str) -> None:
        """See `RunStore.notify`."""
        await self._calls.run_script(
            NOTIFY,
            (self.keys.lease(owner), self.keys.queue(owner)),
            (run_id, MAX_QUEUE_ENTRIES, _QUEUE_TTL_MS),
        )

    async def read_queue(self, owner: str, cursor: str, timeout_s: float) -> tuple[str, list[str]]:
        """See `RunStore.read_queue`."""
        entries = await self._calls.read_stream(self.keys.queue(owner), cursor or "0", timeout_s)
        return entries[-1][0].decode() if entries else cursor, [
            fields[b"run"].decode() for _, fields in entries
        ]

    async def delete_run(self, run_id: str) -> int:
        """See `RunStore.delete_run`."""
        here, keys = await self._calls.here(), self.keys.run(check_run_id(run_id))
        reply = await here.writer.submit(one_write(Op.DELETE, run_id, (b"",), keys))
        pointer, is_last = None, False
        while (
            isinstance(reply, list)
            and reply[0] == b"archived"
            and (pointer := ArchivePointer.decode(reply[1]))
        ):
            is_last = await self._archived.catalog.withdraw(
                pointer.file, run_id, reply[2].decode(), to_index=False
            )
            reply = await here.writer.submit(one_write(Op.DELETE, run_id, (reply[1],), keys))
        if isinstance(reply, list):
            if reply[0] == b"unfinished":
                raise StoreError(
                    f"run {run_id!r} is {reply[1].decode()}, so its log stays; cancel it first",
                    run_id=run_id,
                )
            raise refused(run_id, reply, self._calls.shown_url)
        here.writer.note("drop", run_id)
        if is_last:
            await self._archiver.delete_withdrawn()
        return int(reply) if pointer is None else pointer.size_bytes

    async def archive_finished(self, older_than_s: float = 0) -> ArchiveReport:
        """See `RunStore.archive_finished`. Waits while another process archives."""
        if not self.archive.is_written:
            require_extra("An archive of finished runs", "archive")
            raise InvalidConfig(
                "This store has no archive. Set archive to a directory or an s3:// URL that every "
                "client can read."
            )
        await self._index.open_runs()  # which moves the runs whose end is not indexed yet
        await self._index.indexed()
        try:
            while True:
                async with self._archiver.lock() as is_held:
                    if is_held:
                        await self._archiver.delete_expired()
                        return await self._archiver.archive(older_than_s)
                await asyncio.sleep(_LOCK_POLL_S)
        except OSError as error:
            url = self._archiver.files.location.url
            raise StoreUnavailable(
                f"Finished runs stay in the store, because archiving them to {url} failed: {error}",
                url=url,
            ) from error

    # --- reading ---

    async def meta(self, run_id: str) -> RunMeta | None:
        """See `RunStore.meta`."""
        [found] = await self.metas([run_id])
        if isinstance(found, StoreError):
            raise found
        return found

    async def metas(self, run_ids: Sequence[str]) -> list[RunMeta | StoreError | None]:
        """See `RunStore.metas`. One round trip for every 500 runs, and on a Redis Cluster for every
        slot.
        """
        here = await self._calls.here()
        by_slot: dict[int, list[str]] = {}
        for run_id in dict.fromkeys(map(check_run_id, run_ids)):
            by_slot.setdefault(here.connections.slot(self.keys.run(run_id).meta), []).append(run_id)
        parts = [
            ids[start : start + _CHUNK]
            for ids in by_slot.values()
            for start in range(0, len(ids), _CHUNK)
        ]
        found: dict[str, RunMeta | StoreError | None] = {}
        for part in await asyncio.gather(*map(self._metas, parts)):
            found |= part
        return [found[run_id] for run_id in run_ids]

    async def _metas(self, run_ids: Sequence[str]) -> dict[str, RunMeta | StoreError | None]:
        keys = [key for run_id in run_ids for key in self.keys.core(run_id)]
        try:
            replies = await self._calls.run_script(
                TRANSITION, keys, (0, 0, 0, len(run_ids), Op.META * len(run_ids))
            )
        except StoreError as error:
            return dict.fromkeys(run_ids, error)
        return {
            run_id: self._meta(run_id, reply)
            for run_id, reply in zip(run_ids, replies, strict=True)
        }

    def _meta(self, run_id: str, reply: list[Any]) -> RunMeta | StoreError | None:
        try:
            return meta_of(run_id, reply, self._calls.shown_url)
        except StoreError as error:
            return error

    async def read(self, run_id: str, start: int = 0, count: int | None = None) -> list[bytes]:
        """See `RunStore.read`."""
        if count == 0:
            return []
        key, last = self.keys.run(run_id).log, -1 if count is None else start + count - 1
        return list(
            await self._read(
                run_id,
                key,
                lambda client: client.lrange(key, start, last),
                lambda at: self._archived.records(at, start, count),
            )
        )

    async def blob(self, run_id: str, name: bytes) -> bytes | None:
        """See `RunStore.blob`."""
        key = self.keys.run(run_id).blobs
        return await self._read(
            run_id,
            key,
            lambda client: client.hget(key, name),
            lambda at: self._archived.blobs(at, name).get(name),
        )

    def read_blocking(self, run_id: str, index: int) -> bytes | None:
        """See `RunStore.read_blocking`."""
        return next(iter(self.read_many_blocking(run_id, index, 1)), None)

    def read_many_blocking(self, run_id: str, start: int, count: int) -> list[bytes]:
        """See `RunStore.read_many_blocking`."""
        if count <= 0:
            return []
        key, last = self.keys.run(run_id).log, start + count - 1
        return list(
            self._read_blocking(
                run_id,
                key,
                lambda client: client.lrange(key, start, last),
                lambda at: self._archived.records(at, start, count),
            )
        )

    def blob_blocking(self, run_id: str, name: bytes) -> bytes | None:
        """See `RunStore.blob_blocking`."""
        key = self.keys.run(run_id).blobs
        found: bytes | None = self._read_blocking(
            run_id,
            key,
            lambda client: client.hget(key, name),
            lambda at: self._archived.blobs(at, name).get(name),
        )
        return found

    async def _read(
        self,
        run_id: str,
        key: str,
        on_server: Callable[[Any], Awaitable[T]],
        in_archive: Callable[[ArchivePointer], T],
    ) -> T:
        """Read from the server, or else from the archive. Meanwhile the run may be restored, and
        its file deleted.
        """
        while not (found := await self._calls.read(on_server, key)):
            if (pointer := await self._archived.pointer(run_id)) is None:
                return await self._calls.read(on_server, key)
            try:
                return await self._archived.run(in_archive, pointer)
            except ArchiveFileMissing:
                if await self._archived.pointer(run_id) == pointer:
                    raise
        return found

    def _read_blocking(
        self,
        run_id: str,
        key: str,
        on_server: Callable[[Any], T],
        in_archive: Callable[[ArchivePointer], T],
    ) -> T:
        while not (found := self._calls.read_blocking(on_server, key)):
            if (pointer := self._archived.pointer_blocking(run_id)) is None:
                return self._calls.read_blocking(on_server, key)
            try:
                return in_archive(pointer)
            except ArchiveFileMissing:
                if self._archived.pointer_blocking(run_id) == pointer:
                    raise
        return found

    async def inbox(self, run_id: str) -> list[Command]:
        """See `RunStore.inbox`."""
        key = self.keys.run(run_id).inbox
        waiting = await self._calls.read(lambda client: client.hgetall(key), key)
        ordered = sorted((packed[:12], name, packed[12:]) for name, packed in waiting.items())
        return [Command(name.decode(), body) for _, name, body in ordered]

    async def inboxes(self, run_ids: Sequence[str]) -> dict[str, list[Command]]:
        """See `RunStore.inboxes`. One command for every 500 empty inboxes; on a Redis Cluster, one
        round trip to each server.
        """
        found: dict[str, list[Command]] = {}
        for start in range(0, len(run_ids), _CHUNK):
            found |= await self._search_inboxes(run_ids[start : start + _CHUNK])
        return found

    async def _search_inboxes(self, run_ids: Sequence[str]) -> dict[str, list[Command]]:
        """Find the few inboxes that are not empty by bisection, so that other reads do not queue
        behind hundreds of empty ones.
        """
        keys = [self.keys.run(run_id).inbox for run_id in run_ids]
        # On a Redis Cluster, the other servers may still answer.
        with contextlib.suppress(StoreError):
            count = await self._calls.read(lambda client: client.exists(*keys), "")
            if not count:
                return {}
            if 2 * count < len(run_ids):
                half = len(run_ids) // 2
                return await self._search_inboxes(run_ids[:half]) | await self._search_inboxes(
                    run_ids[half:]
                )
        return await super().inboxes(run_ids)

    async def open_runs(self) -> list[str]:
        """See `RunStore.open_runs`."""
        return await self._index.open_runs()

    async def finished_runs(self, older_than_s: float = 0) -> list[str]:
        """See `RunStore.finished_runs`."""
        await self._index.open_runs()  # which moves the runs whose end is not indexed yet
        await self._index.indexed()
        seconds, micros = await self._calls.read(lambda client: client.time(), "")
        found = [RunPlace(seconds * 1_000_000 + micros - int(older_than_s * 1_000_000) + 1, "")]
        while places := await self.list_runs("finished", _CHUNK, found[-1]):
            found += places
        return [place.run_id for place in found[:0:-1]]

    async def list_runs(
        self, part: RunPart, count: int, before: RunPlace | None = None
    ) -> list[RunPlace]:
        """See `RunStore.list_runs`."""
        return [place for place, _ in await self.list_labels(part, count, before)]

    async def list_labels(
        self, part: RunPart, count: int, before: RunPlace | None = None
    ) -> list[tuple[RunPlace, bytes]]:
        """See `RunStore.list_labels`."""
        indexed = await self._index.list_labels(part, count, before)
        return (
            indexed
            if part == "unfinished"
            else await self._archived.merge(indexed, part, count, before)
        )

    async def briefs(self, runs: Sequence[tuple[str, RunMeta]]) -> list[RunBrief]:
        """See `RunStore.briefs`."""
        pointers = [meta.archived for _, meta in runs if meta.archived is not None]
        archived = iter(
            await self._archived.run(self._archived.briefs, pointers) if pointers else ()
        )
        stored = iter(await self._briefs([run for run in runs if run[1].archived is None]))
        return [next(stored if meta.archived is None else archived) for _, meta in runs]

    async def _briefs(self, runs: Sequence[tuple[str, RunMeta]]) -> list[RunBrief]:
        async def ask(client: Any) -> list[Any]:
            pipeline = client.pipeline(transaction=False)
            for run_id, meta in runs:
                keys = self.keys.run(run_id)
                pipeline.hmget(keys.meta, ("label", "committed")).lindex(
                    keys.log, max(1, meta.index - 1)
                )
            return [_unless_foreign(one) for one in await pipeline.execute(raise_on_error=False)]

        replies = await self._calls.read(ask, "")
        briefs = []
        for (_, meta), fields, last in zip(runs, replies[::2], replies[1::2], strict=True):
            label, committed = fields or (None, None)
            briefs.append(
                RunBrief(
                    label or b"",
                    None if committed is None else int(committed),
                    last if last and meta.index > 1 else b"",
                )
            )
        return briefs

    async def count_finished(self) -> dict[RunPart, int]:
        """See `RunStore.count_finished`."""
        await self._index.indexed()
        return (await self._archived.catalog.survey()).counts()

    async def count_unlisted(self) -> int:
        """See `RunStore.count_unlisted`."""
        return await self._archived.count_missing()

    # --- leases ---

    async def renew_lease(self, owner: str, ttl_s: float) -> None:
        """See `RunStore.renew_lease`."""
        if not await self._calls.run_script(
            RENEW, (self.keys.lease(owner),), (max(1, int(ttl_s * 1000)),), lease=True
        ):
            raise revoked(owner)
        self._schedule.keep_active()  # the processes that hold leases are those that finish runs

    async def release_lease(self, owner: str) -> None:
        """See `RunStore.release_lease`."""
        await self._calls.run_script(RELEASE, (self.keys.lease(owner),), (), lease=True)

    async def revoke_lease(self, owner: str) -> None:
        """See `RunStore.revoke_lease`."""
        key, ttl_ms = self.keys.lease(owner), int(LEASE_REVOKED_S * 1000)
        await self._calls.read(lambda client: client.set(key, REVOKED, px=ttl_ms), key, lease=True)

    async def lease_alive(self, owner: str) -> bool:
        """See `RunStore.lease_alive`."""
        return bool(await self._living([owner]))

    async def _living(self, owners: Sequence[str]) -> set[str]:
        """Those whose leases live, in one round trip."""

        async def ask(client: Any) -> list[Any]:
            pipeline = client.pipeline(transaction=False)
            for owner in owners:
                pipeline.get(self.keys.lease(owner))
            return list(await pipeline.execute())

        found = await self._calls.read(ask, self.keys.lease(owners[0]))
        return {
            owner for owner, held in zip(owners, found, strict=True) if held not in {None, REVOKED}
        }

    # --- documents ---

    async def _put_document(self, name: str, data: bytes) -> None:
        check_document(name, data)
        here = await self._calls.here()
        reply = await here.writer.submit(
            one_write(Op.PUT, DOCUMENTS, (name.encode(), data), (self.keys.documents,))
        )
        if isinstance(reply, list):
            raise refused(f"document {name}", reply, self._calls.shown_url)

    async def _document(self, name: str) -> bytes | None:
        key = self.keys.documents
        found: bytes | None = await self._calls.read(lambda client: client.hget(key, name), key)
        return found

    async def _documents(self) -> dict[str, bytes]:
        key = self.keys.documents
        found = await self._calls.read(lambda client: client.hgetall(key), key)
        return {name.decode(): data for name, data in found.items()}

    # --- tables ---

    @property
    def history_s(self) -> int:
        """See `RunStore.history_s`."""
        return max(self.limits.retention_s, self.limits.idempotency_ttl_s, self.archive.retention_s)

    async def read_table(
        self, name: str, fields: Sequence[str]
    ) -> tuple[bytes, list[bytes | None]]:
        """See `RunStore.read_table`."""
        key = self.keys.table(check_run_id(name))
        version, *values = await self._calls.read(
            lambda client: client.hmget(key, ["", *fields]), key
        )
        return version or b"", values

    async def write_table(
        self,
        name: str,
        expected: bytes,
        version: bytes,
        values: Mapping[str, bytes],
        ttl_s: int = 0,
    ) -> bool:
        """See `RunStore.write_table`."""
        here = await self._calls.here()
        pairs = frame_list(
            [part for field, value in values.items() for part in (field.encode(), value)]
        )
        fields = (expected, version, b"%d" % ttl_s, *pairs)
        reply = await here.writer.submit(
            one_write(Op.SWAP, check_run_id(name), fields, (self.keys.table(name),))
        )
        if isinstance(reply, list):
            raise refused(f"table {name}", reply, self._calls.shown_url)
        return bool(reply)

    async def delete_table(self, name: str) -> None:
        """See `RunStore.delete_table`."""
        key = self.keys.table(check_run_id(name))
        await self._calls.read(lambda client: client.unlink(key), key)

    # --- checkpoints saved by hand ---

    async def _save_text(self, task_id: str, step_index: int, text: bytes) -> None:
        entry = b"%d:%s:%s" % (step_index, secrets.token_hex(8).encode(), text)
        await self._calls.run_script(SAVE, (self.keys.saved(task_id),), (entry,))

    async def _saved_texts(self, task_id: str) -> list[bytes]:
        key = self.keys.saved(task_id)
        return [
            entry.split(b":", 2)[2]
            for entry in await self._calls.read(lambda client: client.lrange(key, 0, -1), key)
        ]

    async def _keep_texts(self, task_id: str, step_index: int | None) -> None:
        last = "" if step_index is None else str(step_index)
        await self._calls.run_script(KEEP_SAVED, (self.keys.saved(task_id),), (last,))


def _claimed_from(entry: AppendEntry) -> str:
    """The owner whose lease forbids this claim, "" for none."""
    claim = entry.claim
    return "" if claim is None or claim.owner == entry.token.owner else claim.owner


def _raised(reply: Any) -> Any:
    if isinstance(reply, Exception):
        raise as_store_error(reply)
    return reply
