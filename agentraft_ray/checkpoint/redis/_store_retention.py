"""The part of the Redis store that can read lifetimes and schedule sweeps."""

from collections.abc import Mapping, Sequence
from typing import Any

from agentraft_ray.checkpoint._retention import Lifetime, Retention
from agentraft_ray.checkpoint.redis._group_commit import Write, one_write
from agentraft_ray.checkpoint.redis._scripts import DUE_SWEEPS, Op, frame_list, rejection_error
from agentraft_ray.checkpoint.redis._store_base import RedisStoreBase, raise_if_error
from agentraft_ray.errors import StoreError


class RetentionMethods(RedisStoreBase):
    """The methods of `RedisCheckpointStore` that read lifetimes and schedule sweeps."""

    async def lifetimes(self, run_ids: Sequence[str]) -> dict[str, Lifetime]:
        """Return the recorded retention and the age of each run that has a log or a tombstone."""
        in_lanes = await self._lanes.read(dict.fromkeys(run_ids, ("end",)))
        found = {}
        if in_lanes:
            seconds, micros = await self._calls.read(lambda client: client.time(), "")
            for run_id, (state, ends) in in_lanes.items():
                age_s = max(0.0, seconds + micros / 1e6 - int(ends[0]) / 1000) if ends else None
                found[run_id] = Lifetime(Retention.decode(state.retention), age_s, True)
        return found | await self._ordinary_lifetimes([run for run in run_ids if run not in found])

    async def _ordinary_lifetimes(self, run_ids: Sequence[str]) -> dict[str, Lifetime]:
        if not run_ids:
            return {}
        state = await self._calls.loop_state()
        keys = list(map(self.keys.core, run_ids))
        write = Write(Op.LIFETIME, run_ids, [Op.LIFETIME] * len(keys), keys)
        found = {}
        missing = []
        for run_id, reply in zip(
            run_ids, map(raise_if_error, await state.writer.submit_all(write)), strict=True
        ):
            if not reply:
                missing.append(run_id)
            if not reply or reply[0] == b"foreign":
                continue
            if reply[0] == b"error":
                raise rejection_error(run_id, reply, self._calls.shown_url)
            has_log, age_ms, recorded = reply
            age_s = None if age_ms < 0 else age_ms / 1000
            found[run_id] = Lifetime(Retention.decode(recorded), age_s, bool(has_log))
        return found | await self._sealed_lifetimes(missing)

    async def _sealed_lifetimes(self, run_ids: Sequence[str]) -> dict[str, Lifetime]:
        found = {}
        if lookups := await self._sealed.find(run_ids):
            seconds, micros = await self._calls.read(lambda client: client.time(), "")
            for run_id, lookup in lookups.items():
                if isinstance(lookup, StoreError):
                    raise lookup
                if lookup.run is not None:
                    found[run_id] = lookup.run.lifetime(seconds + micros / 1_000_000)
                elif not lookup.file:  # The run has just left its page.
                    found |= await self.lifetimes([run_id])
        return found

    async def schedule_sweeps(self, delays_s: Mapping[str, float | None]) -> None:
        """Durably set the seconds after which each name is due. None removes the name."""
        if delays_s:
            state = await self._calls.loop_state()
            self._check_sweeps_reply(await state.writer.submit(self._sweeps_write(delays_s)))

    def _sweeps_write(self, delays_s: Mapping[str, float | None]) -> Write:
        flat = [
            part
            for name, delay_s in delays_s.items()
            for part in (name.encode(), b"" if delay_s is None else b"%d" % (delay_s * 1000))
        ]
        return one_write(Op.SCHEDULE, "runs", frame_list(flat), (self.keys.sweeps,))

    def _check_sweeps_reply(self, reply: Any) -> None:
        if isinstance(reply, list):
            raise rejection_error("the schedule of sweeps", reply, self._calls.shown_url)

    async def hold_run(self, run_id: str) -> None:
        """Make an unfinished run one of its own holders, and schedule its sweep."""
        life = (await self.lifetimes([run_id])).get(run_id)
        if life is None or life.age_s is not None or run_id in life.retention.holders:
            return
        await self.schedule_sweeps({run_id: life.retention.log_s})
        fields = (life.retention.with_holder(run_id).encode(),)
        state = await self._calls.loop_state()
        await state.writer.submit(
            one_write(Op.HOLD, run_id, fields, self.keys.for_write(run_id, 3))
        )

    async def due_sweeps(self, count: int) -> list[str]:
        """Return up to `count` scheduled names that are due."""
        names = await self._calls.run_script(DUE_SWEEPS, (self.keys.sweeps,), (count,))
        return [name.decode() for name in names]
