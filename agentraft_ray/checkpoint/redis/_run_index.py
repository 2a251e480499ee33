"""The sorted sets through which a store lists its runs."""

from collections.abc import Iterator, Sequence
from typing import Any

from agentraft_ray.checkpoint._run_store import RunMeta, RunPart, RunPlace
from agentraft_ray.checkpoint.redis._archiver import Metas
from agentraft_ray.checkpoint.redis._connections import unless_foreign
from agentraft_ray.checkpoint.redis._lanes import Lanes
from agentraft_ray.checkpoint.redis._scripts import FIELDS, Keys
from agentraft_ray.checkpoint.redis._server_calls import LoopState, ServerCalls
from agentraft_ray.errors import ForeignKey

CHUNK = 500  # Runs checked per round trip of a sweep.
_MIN_CHUNK = 50  # Fetch extra entries, because some may be stale.


class RunIndex:
    """The run index: one sorted set per `RunPart`, scored by server time in microseconds.

    An entry may be stale, so readers check it against the run's metadata and correct it.
    """

    def __init__(self, calls: ServerCalls, keys: Keys, lanes: Lanes, metas: Metas) -> None:
        self._lanes = lanes
        self._calls = calls
        self._metas = metas
        self._keys = keys

    async def open_runs(self) -> list[str]:
        """Return the ids of all unfinished runs, oldest first, and correct stale entries."""
        state = await self.flush_index()
        key = self._keys.open
        found: list[str] = []
        for names in _chunks(await self._calls.read(lambda client: client.zrange(key, 0, -1), key)):
            found += await self._in_part(state, "unfinished", names)
        return found

    async def list_labels(
        self, part: RunPart, count: int, before: RunPlace | None
    ) -> list[tuple[RunPlace, bytes]]:
        """Return one page of the runs with the status `part`, and their labels, newest first."""
        state = await self.flush_index()
        found: list[tuple[RunPlace, bytes]] = []
        while len(found) < count:
            positions = await self._positions(
                self._keys.parts[part], min(CHUNK, max(count, _MIN_CHUNK)), before
            )
            if not positions:
                break
            before = positions[-1]
            labels = await self._in_part(
                state,
                part,
                [entry_position.run_id for entry_position in positions],
                with_labels=True,
            )
            found += [
                (entry_position, labels[entry_position.run_id])
                for entry_position in positions
                if entry_position.run_id in labels
            ]
        return found[:count]

    async def flush_index(self) -> LoopState:
        """Wait until this process's index updates are applied, and return the loop's state."""
        state = await self._calls.loop_state()
        await state.writer.flush_index()
        return state

    async def _positions(self, key: str, count: int, before: RunPlace | None) -> list[RunPlace]:
        """Return the next index entries, including stale ones. Ties are ordered by run id."""
        if before is None:
            return await self._range(key, "+inf", "-inf", count)
        level = [
            entry_position
            for entry_position in await self._range(key, before.number, before.number, -1)
            if entry_position < before
        ]
        return (level + await self._range(key, f"({before.number}", "-inf", count))[:count]

    async def _range(
        self, key: str, newest: str | int, oldest: str | int, count: int
    ) -> list[RunPlace]:
        arguments: Any = {
            "desc": True,
            "byscore": True,
            "withscores": True,
            "offset": 0,
            "num": count,
        }
        found = await self._calls.read(
            lambda client: client.zrange(key, newest, oldest, **arguments), key
        )
        return [RunPlace(int(score), name.decode()) for name, score in found]

    async def _in_part(
        self, state: LoopState, part: RunPart, run_ids: Sequence[str], *, with_labels: bool = False
    ) -> dict[str, bytes]:
        """Return the runs whose status matches `part`, with their labels if requested.

        The index entries of the other runs are stale, so corrections are queued for them.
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
                state.writer.note("reopen", run_id)
            elif status is None:
                state.writer.note("sweep", run_id)
            else:
                await self.note_end(state, run_id)
        for run_id, meta in zip(absent, await self._metas(absent), strict=True):
            # The run is being moved to or from the archive.
            if isinstance(meta, RunMeta) and not meta.expired:
                found[run_id] = b""
            elif isinstance(meta, RunMeta | ForeignKey | None):
                state.writer.note("drop", run_id)
            else:
                raise meta
        return found

    async def note_end(self, state: LoopState, run_id: str) -> None:
        """Queue the index update for a finished run, with the outcome and expiry on the server."""
        key = self._keys.run(run_id).meta
        outcome, ttl_ms = await self._calls.read(
            lambda client: (
                client.pipeline(transaction=False).hget(key, "outcome").pttl(key).execute()
            ),
            key,
        )
        if ttl_ms > 0:
            state.writer.note_end(run_id, (outcome or b"").decode(), ttl_ms)

    async def fields(
        self, run_ids: Sequence[str], names: Sequence[str]
    ) -> list[list[bytes | None]]:
        """Return fields of each run's metadata, or an empty list for a key of another type."""
        states = await self._lanes.read_states(run_ids)
        others = iter(await self._read_fields([run for run in run_ids if run not in states], names))
        return [
            [getattr(states[run_id], name) for name in names] if run_id in states else next(others)
            for run_id in run_ids
        ]

    async def _read_fields(
        self, run_ids: Sequence[str], names: Sequence[str]
    ) -> list[list[bytes | None]]:
        keys = [self._keys.core(run_id)[0] for run_id in run_ids]
        if keys and not (await self._calls.loop_state()).connections.is_cluster:
            return list(await self._calls.run_script(FIELDS, keys, names))

        async def fetch(client: Any) -> list[list[bytes | None]]:
            pipeline = client.pipeline(transaction=False)
            for key in keys:
                pipeline.hmget(key, names)
            return [
                unless_foreign(reply) or []
                for reply in await pipeline.execute(raise_on_error=False)
            ]

        return await self._calls.read(fetch, "")


def _chunks(names: Sequence[bytes]) -> Iterator[list[str]]:
    """Decode run ids and yield them in chunks, one per round trip."""
    for start in range(0, len(names), CHUNK):
        yield [name.decode() for name in names[start : start + CHUNK]]
