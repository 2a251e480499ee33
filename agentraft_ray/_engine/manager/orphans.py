"""The search for unfinished runs that no manager is executing."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Collection
from typing import Generic, NamedTuple

from agentraft_ray._engine.managed_run import P
from agentraft_ray._engine.manager.held_runs import CHUNK_RUNS, HeldRuns
from agentraft_ray._engine.manager.restoring import RunRestorer
from agentraft_ray._protocol.records import RunParked, needs_operator
from agentraft_ray.checkpoint._log.lease import Owner
from agentraft_ray.checkpoint._log.lineage import is_withdrawn
from agentraft_ray.checkpoint._log.run_log import RunLogs, is_partial
from agentraft_ray.checkpoint._run_store import RunMeta
from agentraft_ray.errors import LogCorrupted, RunExpired, RunNotFound

_log = logging.getLogger("agentraft_ray")


class Adoption(NamedTuple):
    """The result of `RunManager.adopt_orphans`.

    Attributes:
        adopted: The number of ownerless runs that the manager is resuming.
        live_owners: The owners whose runs were skipped because their lease is still valid.
    """

    adopted: int
    live_owners: set[str]


class OrphanFinder(Generic[P]):
    """A scanner of the store's open runs, which passes orphans to the restorer."""

    def __init__(
        self, logs: RunLogs, owner: Owner, held: HeldRuns[P], restorer: RunRestorer[P]
    ) -> None:
        self._logs = logs
        self._owner = owner
        self._held = held
        self._restorer = restorer

    async def adopt_orphans(
        self,
        select: Callable[[str, RunMeta], bool] = lambda *_: True,
        *,
        fingerprints: Collection[bytes] | None = None,
        watch_waiting: bool = False,
        leases_of: Callable[[str], Collection[str]] = lambda owner: (owner,),
    ) -> Adoption:
        """Resume the unfinished runs whose owner has no lease.

        Incomplete forks and runs that are waiting for an operator are skipped.

        Args:
            select: Returns whether to consider a run.
            fingerprints: The pipelines whose runs are adopted. None means all.
            watch_waiting: Whether to also watch waiting runs that have a live owner, and continue
                them when they receive a command.
            leases_of: Returns the leases that must all have ended for an owner's runs to be free.

        Raises:
            StoreError: The store cannot be read.
        """
        count = 0
        alive = {"": False}
        run_ids = [
            run_id for run_id in await self._logs.store.open_runs() if not self._held.holds(run_id)
        ]
        for start in range(0, len(run_ids), CHUNK_RUNS):
            part = run_ids[start : start + CHUNK_RUNS]
            free = []
            for run_id, meta in zip(part, await self._logs.store.metas(part), strict=True):
                if (
                    not isinstance(meta, RunMeta)
                    or meta.status == "finished"
                    or not select(run_id, meta)
                ):
                    continue
                leases = leases_of(meta.token.owner)
                for lease in leases:
                    if lease not in alive:
                        alive[lease] = await self._logs.store.lease_alive(lease)
                if not any(map(alive.get, leases)) or (watch_waiting and meta.status == "parked"):
                    free.append((run_id, meta))
            wanted = await asyncio.gather(
                *(self._is_adoptable(run_id, meta, fingerprints) for run_id, meta in free)
            )
            adopted = [
                run_id for (run_id, _), is_wanted in zip(free, wanted, strict=True) if is_wanted
            ]
            count += self._restorer.recover(adopted, passive=watch_waiting)
        return Adoption(count, {owner for owner, is_alive in alive.items() if is_alive})

    async def _is_adoptable(
        self, run_id: str, meta: RunMeta, fingerprints: Collection[bytes] | None
    ) -> bool:
        # These errors are reported when the run is restored.
        with contextlib.suppress(LogCorrupted, RunNotFound, RunExpired):
            if is_partial((await self._logs.first_record(run_id)).forked_from, meta):
                return False
            if await is_withdrawn(self._logs, run_id):
                return False
            if (
                fingerprints is not None
                and (await self._logs.admitted_plan(run_id)).fingerprint not in fingerprints
            ):
                return False
            if meta.status == "parked":
                record = await self._logs.record(run_id, meta.index - 1)
                return not (isinstance(record, RunParked) and needs_operator(record.waits))
        return True

    async def resume_lost(self) -> None:
        """Resume unfinished runs that the store assigns to this owner but the manager lacks.

        This happens when a promoted replica has missed the end of a run or another owner's claim,
        or when the reply to a submission or claim was lost. May raise StoreError.
        """
        ended = self._held.ended
        unconfirmed = self._held.unconfirmed
        yielded = self._held.yielded
        if not ended and not unconfirmed and not yielded:
            return
        run_ids = [
            run_id
            for run_id in await self._logs.store.open_runs()
            if run_id in ended or run_id in unconfirmed or run_id in yielded
        ]
        for run_id, meta in zip(run_ids, await self._logs.store.metas(run_ids), strict=True):
            if not isinstance(meta, RunMeta) or meta.status == "finished":
                continue
            if meta.token.owner == self._owner.id or (
                meta.status == "open" and (run_id in ended or run_id in unconfirmed)
            ):
                for noted in (ended, unconfirmed, yielded):
                    noted.pop(run_id, None)
                if self._restorer.recover([run_id]):
                    message = (
                        "run %s is being resumed, because the store lost its last records or "
                        "wrote them without replying"
                    )
                    _log.warning(message, run_id, extra={"run_id": run_id})
