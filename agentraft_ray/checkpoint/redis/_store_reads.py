"""The part of the Redis store that can read logs, inboxes and lists of runs."""

import asyncio
import contextlib
import sys
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from agentraft_ray._util.identity import check_run_id
from agentraft_ray.checkpoint._run_store import (
    ArchivePointer,
    Command,
    RunBrief,
    RunMeta,
    RunPart,
    RunPlace,
    StoreMemory,
    in_round_trips,
)
from agentraft_ray.checkpoint.redis._connections import unless_foreign
from agentraft_ray.checkpoint.redis._memory import server_memories
from agentraft_ray.checkpoint.redis._run_index import CHUNK
from agentraft_ray.checkpoint.redis._scripts import TRANSITION, Op, decode_meta
from agentraft_ray.checkpoint.redis._store_base import RedisStoreBase, raise_if_error
from agentraft_ray.errors import ArchiveFileMissing, StoreError


class ReadMethods(RedisStoreBase):
    """The methods of `RedisCheckpointStore` that read logs, inboxes and lists of runs."""

    async def metas(self, run_ids: Sequence[str]) -> list[RunMeta | StoreError | None]:
        """Return the metadata or error of several runs, in order.

        This takes one round trip per 500 runs, and per slot on a Redis Cluster.
        """
        distinct = [*dict.fromkeys(map(check_run_id, run_ids))]
        try:
            in_lanes = await self._lanes.read_states(distinct)
        except StoreError as error:
            return [error] * len(run_ids)
        state = await self._calls.loop_state()
        by_slot: dict[int, list[str]] = {}
        for run_id in (run_id for run_id in distinct if run_id not in in_lanes):
            by_slot.setdefault(state.connections.slot(self.keys.run(run_id).meta), []).append(
                run_id
            )
        parts = [
            ids[start : start + CHUNK]
            for ids in by_slot.values()
            for start in range(0, len(ids), CHUNK)
        ]
        found: dict[str, RunMeta | StoreError | None] = {
            run_id: lane_state.meta() for run_id, lane_state in in_lanes.items()
        }
        for part in await asyncio.gather(*map(self._metas, parts)):
            found |= part
        if missing := [run_id for run_id, meta in found.items() if meta is None]:
            found |= await self._sealed_metas(missing)
        return [found[run_id] for run_id in run_ids]

    async def _sealed_metas(self, run_ids: Sequence[str]) -> dict[str, RunMeta | StoreError | None]:
        try:
            lookups = await self._sealed.find(run_ids)
        except StoreError as error:
            return dict.fromkeys(run_ids, error)
        found: dict[str, RunMeta | StoreError | None] = {}
        for run_id, lookup in lookups.items():
            if isinstance(lookup, StoreError):
                found[run_id] = lookup
            elif lookup.run is not None:
                found[run_id] = lookup.run.meta()
            elif not lookup.file:  # The run has just left its page.
                [found[run_id]] = await self.metas([run_id])
        return found

    async def _metas(self, run_ids: Sequence[str]) -> dict[str, RunMeta | StoreError | None]:
        keys = [key for run_id in run_ids for key in self.keys.core(run_id)]
        try:
            replies = await self._calls.run_script(
                TRANSITION, keys, (0, 0, len(run_ids), Op.META * len(run_ids))
            )
        except StoreError as error:
            return dict.fromkeys(run_ids, error)
        return {
            run_id: self._meta(run_id, reply)
            for run_id, reply in zip(run_ids, replies, strict=True)
        }

    def _meta(self, run_id: str, reply: list[Any]) -> RunMeta | StoreError | None:
        try:
            return decode_meta(run_id, reply, self._calls.shown_url)
        except StoreError as error:
            return error

    async def read(self, run_id: str, start: int = 0, count: int | None = None) -> list[bytes]:
        """Return up to `count` records of a run, starting at position `start`.

        Args:
            run_id: The id of the run.
            start: The position of the first record.
            count: The maximum number of records, or None for all.
        """
        if count == 0:
            return []
        key = self.keys.run(run_id).log
        last = -1 if count is None else start + count - 1
        return list(
            await self._read(
                run_id,
                key,
                lambda client: self._lanes.read_log(client, run_id, start, last),
                lambda at: self._archived.records(at, start, count),
            )
        )

    async def read_first(self, run_ids: Sequence[str], count: int) -> dict[str, list[bytes]]:
        """Return the first `count` records of several runs, reading each archive file once."""

        async def fetch(part: Sequence[str], client: Any) -> dict[str, list[bytes]]:
            pipeline = client.pipeline(transaction=False)
            for run_id in part:
                pipeline.lrange(self.keys.run(run_id).log, 0, count - 1)
            replies = map(unless_foreign, await pipeline.execute(raise_on_error=False))
            return {run_id: data for run_id, data in zip(part, replies, strict=True) if data}

        found = await self._sealed.read_admissions(run_ids) if count == 1 else {}
        others = [run_id for run_id in run_ids if run_id not in found]
        pairs = zip(others, map(raise_if_error, await self.metas(others)), strict=True)
        metas = {run_id: meta for run_id, meta in pairs if meta and not meta.expired}
        stored = [run_id for run_id, meta in metas.items() if meta.archived is None]
        for part in in_round_trips(stored, metas.__getitem__):
            positions = {run_id: range(min(count, metas[run_id].index)) for run_id in part}
            for run_id, run in (await self._lanes.read(positions)).items():
                found[run_id] = run.values
            if ordinary := [run_id for run_id in part if run_id not in found]:
                found |= await self._calls.read(partial(fetch, ordinary), "")
        if pointers := [meta.archived for meta in metas.values() if meta.archived]:
            found |= await self._archived.run(self._archived.first_records, pointers, count)
        # A single read follows a run that has just moved, or raises the reason why it is missing.
        found |= await super().read_first([*metas.keys() - found.keys()], count)
        return {run_id: records for run_id, records in found.items() if records}

    async def blob(self, run_id: str, name: bytes) -> bytes | None:
        """Return a blob of a run, or None if it does not exist.

        Args:
            run_id: The id of the run.
            name: The name of the blob.
        """
        key = self.keys.run(run_id).blobs
        return await self._read(
            run_id,
            key,
            lambda client: client.hget(key, name),
            lambda at: self._archived.blobs(at, name).get(name),
        )

    def read_blocking(self, run_id: str, start: int, count: int) -> list[bytes]:
        """Return up to `count` records of a run without using an event loop.

        Args:
            run_id: The id of the run.
            start: The position of the first record.
            count: The maximum number of records.
        """
        if count <= 0:
            return []
        key = self.keys.run(run_id).log
        last = start + count - 1
        return list(
            self._read_blocking(
                run_id,
                key,
                lambda client: self._lanes.read_log(client, run_id, start, last),
                lambda at: self._archived.records(at, start, count),
            )
        )

    def blob_blocking(self, run_id: str, name: bytes) -> bytes | None:
        """Return a blob without using an event loop, or None if it does not exist.

        Args:
            run_id: The id of the run.
            name: The name of the blob.
        """
        key = self.keys.run(run_id).blobs
        found: bytes | None = self._read_blocking(
            run_id,
            key,
            lambda client: client.hget(key, name),
            lambda at: self._archived.blobs(at, name).get(name),
        )
        return found

    async def _read[T](
        self,
        run_id: str,
        key: str,
        on_server: Callable[[Any], Awaitable[T]],
        in_archive: Callable[[ArchivePointer], T],
    ) -> T:
        """Read from the server, and fall back to the archive.

        The read is retried if the run is restored and its file deleted in the meantime.
        """
        while not (found := await self._calls.read(on_server, key)):
            if (pointer := await self._sealed.pointer(run_id)) is None:
                return await self._calls.read(on_server, key)
            try:
                return await self._archived.run(in_archive, pointer)
            except ArchiveFileMissing:
                if await self._sealed.pointer(run_id) == pointer:
                    raise
        return found

    def _read_blocking[T](
        self,
        run_id: str,
        key: str,
        on_server: Callable[[Any], T],
        in_archive: Callable[[ArchivePointer], T],
    ) -> T:
        while not (found := self._calls.read_blocking(on_server, key)):
            if (pointer := self._sealed.pointer_blocking(run_id)) is None:
                return self._calls.read_blocking(on_server, key)
            try:
                return in_archive(pointer)
            except ArchiveFileMissing:
                if self._sealed.pointer_blocking(run_id) == pointer:
                    raise
        return found

    async def inbox(self, run_id: str) -> list[Command]:
        """Return the pending commands of a run, oldest first."""
        key = self.keys.run(run_id).inbox
        waiting = await self._calls.read(lambda client: client.hgetall(key), key)
        ordered = sorted((packed[:12], name, packed[12:]) for name, packed in waiting.items())
        return [Command(name.decode(), body) for _, name, body in ordered]

    async def inboxes(self, run_ids: Sequence[str]) -> dict[str, list[Command]]:
        """Return the non-empty inboxes of several runs, by run id.

        This takes one command per 500 empty inboxes, or one round trip per server on a Redis
        Cluster.
        """
        found: dict[str, list[Command]] = {}
        for start in range(0, len(run_ids), CHUNK):
            found |= await self._search_inboxes(run_ids[start : start + CHUNK])
        return found

    async def _search_inboxes(self, run_ids: Sequence[str]) -> dict[str, list[Command]]:
        """Find the non-empty inboxes by bisection.

        Reading hundreds of empty inboxes individually would delay other reads.
        """
        keys = [self.keys.run(run_id).inbox for run_id in run_ids]
        # On a Redis Cluster, the other servers may still be available.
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
        """Return the ids of all unfinished runs, oldest first."""
        return await self._index.open_runs()

    async def finished_runs(self, older_than_s: float = 0) -> list[str]:
        """Return the runs that finished at least `older_than_s` seconds ago, oldest first."""
        await self._index.open_runs()  # This also indexes runs that have just finished.
        await self._index.flush_index()
        seconds, micros = await self._calls.read(lambda client: client.time(), "")
        before = RunPlace(seconds * 1_000_000 + micros - int(older_than_s * 1_000_000) + 1, "")
        # The files' periods overlap, so each further page of a listing would read them all again.
        listed = await self.list_labels("finished", sys.maxsize, before)
        return [place.run_id for place, _ in reversed(listed)]

    async def list_labels(
        self, part: RunPart, count: int, before: RunPlace | None = None
    ) -> list[tuple[RunPlace, bytes]]:
        """Return one page of the runs with a given status, newest first, and their labels.

        Args:
            part: "unfinished", "finished" (with any outcome), "failed" or "cancelled".
            count: The page size. A shorter page is the last one.
            before: The last entry of the previous page, or None for the first page.
        """
        indexed = await self._index.list_labels(part, count, before)
        return (
            indexed
            if part == "unfinished"
            else await self._archived.merge(indexed, part, count, before)
        )

    async def briefs(self, runs: Sequence[tuple[str, RunMeta]]) -> list[RunBrief]:
        """Return the data that run lists show for these runs, in order."""
        pointers = [meta.archived for _, meta in runs if meta.archived is not None]
        archived = iter(
            await self._archived.run(self._archived.briefs, pointers) if pointers else ()
        )
        on_server = [(run_id, meta) for run_id, meta in runs if meta.archived is None]
        in_lanes = await self._lanes.read({run_id: [meta.index - 1] for run_id, meta in on_server})
        ordinary = iter(await self._briefs([run for run in on_server if run[0] not in in_lanes]))
        stored = (
            in_lanes[run].brief() if run in in_lanes else next(ordinary) for run, _ in on_server
        )
        return [next(stored if meta.archived is None else archived) for _, meta in runs]

    async def _briefs(self, runs: Sequence[tuple[str, RunMeta]]) -> list[RunBrief]:
        async def fetch(client: Any) -> list[Any]:
            pipeline = client.pipeline(transaction=False)
            for run_id, meta in runs:
                keys = self.keys.run(run_id)
                pipeline.hmget(keys.meta, ("label", "committed")).lindex(
                    keys.log, max(1, meta.index - 1)
                )
            return [unless_foreign(reply) for reply in await pipeline.execute(raise_on_error=False)]

        replies = await self._calls.read(fetch, "")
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

    async def list_waits(self, prefix: str, after: str, count: int) -> tuple[list[str], int]:
        """Return a page of the entries with a prefix in the index of waits, and their total number.

        Args:
            prefix: The start of the entries, which are ASCII strings in ascending order.
            after: Only entries greater than ``prefix + after`` are returned.
            count: The page size.
        """
        key = self.keys.waits
        end = f"({prefix}\x7f"
        found, total = await self._calls.read(
            lambda client: (
                client.pipeline(transaction=False)
                .zrangebylex(key, f"({prefix}{after}", end, 0, count)
                .zlexcount(key, f"({prefix}", end)
                .execute()
            ),
            key,
        )
        return [entry.decode() for entry in found], total

    async def count_finished(self) -> dict[RunPart, int]:
        """Count the "finished", "failed" and "cancelled" runs, including archived ones."""
        await self._index.flush_index()
        return (await self._archived.catalog.survey()).counts()

    async def memory(self) -> StoreMemory:
        """Return the memory of the store's servers, as their INFO command reports it."""
        servers = await server_memories(self._calls)
        return StoreMemory(servers, self.archive.is_automatic, self._calls.is_cluster)

    async def count_unlisted(self, *, with_pages: bool = True) -> int:
        """Count the finished runs that lists omit because their archive files are missing."""
        return await self._archived.count_missing(with_pages=with_pages)
