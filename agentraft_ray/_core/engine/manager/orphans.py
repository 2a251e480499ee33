"""The scan for unfinished runs that no manager is executing.

A run is claimed only if it has work, because claiming each waiting run would write two records at
every restart. No scan takes a suspended run, whose caller may have timed out and acted in another
way.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass
from itertools import compress

from agentraft_ray._core.compiler.compiled_pipeline import HostedPipeline
from agentraft_ray._core.engine.manager.needs import RunNeed, find_need
from agentraft_ray._core.engine.manager.restoring import RunRestorer
from agentraft_ray._core.engine.manager.run_registry import CHUNK_RUNS, RunRegistry
from agentraft_ray._core.engine.recovery import choose_pipeline
from agentraft_ray._core.log.commands import command_event, wake_parent
from agentraft_ray._core.log.lease import Owner
from agentraft_ray._core.log.lineage import is_withdrawn
from agentraft_ray._core.log.run_log import RunLogs, is_partial
from agentraft_ray._core.protocol.data.plan import Plan, plan_of
from agentraft_ray._core.protocol.data.records import RunParked, decode_record
from agentraft_ray._util.periodic import repeat
from agentraft_ray.checkpoint._run_store import RunMeta
from agentraft_ray.errors import LogCorrupted, RunExpired, RunNotFound

_log = logging.getLogger("agentraft_ray")

SCAN_INTERVAL_S = 2.0
_MAX_SCAN_SHARE = 0.05  # The share of the time that repeated scans may take.
_UNREADABLE = (LogCorrupted, RunNotFound, RunExpired)

Selector = Callable[[str, RunMeta], bool]
"""A function that returns whether a scan considers a run."""

LeaseLister = Callable[[str], Collection[str]]
"""A function that returns the leases that must all have ended for an owner's runs to be free."""


async def repeat_scan(
    scan: Callable[[], Awaitable[object]], every_s: float = SCAN_INTERVAL_S
) -> None:
    """Call a scan until cancelled, and pause longer if it is slow. Errors are logged."""
    await repeat(
        scan,
        every_s=every_s,
        name="resume the runs that have no owner",
        retry_on=Exception,
        max_share=_MAX_SCAN_SHARE,
    )


def _select_all(_run_id: str, _meta: RunMeta) -> bool:
    return True


def _list_own_lease(owner: str) -> tuple[str]:
    return (owner,)


@dataclass(slots=True)
class _Seen:
    """The facts about a run that hold until its log grows.

    Attributes:
        children: The descendants in which the run waits.
        plan: The plan that the run was submitted with, once it has been needed.
    """

    head: bytes
    need: RunNeed = RunNeed.OWNER
    children: tuple[str, ...] = ()
    plan: Plan | None = None


class _Leases:
    """The leases that one scan has read."""

    def __init__(self, logs: RunLogs, list_leases: LeaseLister) -> None:
        self._store = logs.store
        self._list_leases = list_leases
        self.is_alive = {"": False}

    async def have_ended(self, owner: str) -> bool:
        leases = self._list_leases(owner)
        for lease in leases:
            if lease not in self.is_alive:
                self.is_alive[lease] = await self._store.lease_alive(lease)
        return not any(self.is_alive[lease] for lease in leases)


class OrphanFinder[P: HostedPipeline]:
    """A scanner of the store's open runs. Its methods may raise StoreError.

    No scan takes an incomplete fork, a collected copy, a withdrawn row, a suspended run, or a run
    that waits for an operator.
    """

    def __init__(
        self, logs: RunLogs, owner: Owner, registry: RunRegistry[P], restorer: RunRestorer[P]
    ) -> None:
        self._logs = logs
        self._owner = owner
        self._registry = registry
        self._restorer = restorer
        self._seen: dict[str, _Seen] = {}
        self._lapses = 0  # The value of `Owner.lapses` at the previous full scan.

    async def find_orphans(
        self,
        pipelines: Sequence[P],
        select: Selector = _select_all,
        *,
        run_ids: Sequence[str] | None = None,
        list_leases: LeaseLister = _list_own_lease,
    ) -> dict[str, P]:
        """Return the runs that have work and no owner, with the pipeline to try for each.

        A run has work if its owner has died or released it, if it has a command, or if it waits for
        a service or a deadline. The caller must hold the owner's lease, and repeat the scan.

        Args:
            pipelines: The pipelines whose runs are wanted, including runs of other releases.
            select: See `Selector`.
            run_ids: The runs to consider. None means all open runs.
            list_leases: See `LeaseLister`.
        """
        leases = _Leases(self._logs, list_leases)
        found = {}
        for part in await self._list_runs(run_ids):
            runs = await self._read_runs(part, select)
            await self._repeat_wakes([child for _, _, seen in runs for child in seen.children])
            commands = await self._logs.store.inboxes(
                [run_id for run_id, meta, _ in runs if meta.status == "parked"]
            )
            for run_id, meta, seen in runs:
                has_work = await self._has_work(meta, seen, leases, has_command=run_id in commands)
                if has_work and (hosted := await self._choose(run_id, meta, seen, pipelines)):
                    found[run_id] = hosted
        if run_ids is None:
            self._lapses = self._owner.lapses
        return found

    async def adopt_orphans(
        self,
        pipelines: Sequence[P],
        select: Selector = _select_all,
        *,
        run_ids: Sequence[str] | None = None,
        list_leases: LeaseLister = _list_own_lease,
    ) -> int:
        """Resume the result of `find_orphans` in a persistent manager, and return its size."""
        found = await self.find_orphans(pipelines, select, run_ids=run_ids, list_leases=list_leases)
        return sum(
            self._restorer.recover([run_id], hosted, passive=True, is_adoption=True)
            for run_id, hosted in found.items()
        )

    async def take_over(
        self, select: Selector = _select_all, list_leases: LeaseLister = _list_own_lease
    ) -> tuple[int, set[str]]:
        """Resume the runs of all pipelines whose owner has no lease, without a later scan.

        This includes the runs that wait for humans, so that their decisions reach this manager.

        Returns:
            The number of runs, and the leases that have kept it from taking other runs.
        """
        leases = _Leases(self._logs, list_leases)
        count = 0
        for part in await self._list_runs(None):
            free = [
                (run_id, meta)
                for run_id, meta, seen in await self._read_runs(part, select)
                if await leases.have_ended(meta.token.owner) and seen.need is not RunNeed.RESUME
            ]
            runnable = await asyncio.gather(*(self._is_runnable(*run) for run in free))
            count += self._restorer.recover(run_id for run_id, _ in compress(free, runnable))
        return count, {lease for lease, is_alive in leases.is_alive.items() if is_alive}

    async def _list_runs(self, run_ids: Sequence[str] | None) -> list[list[str]]:
        """Return chunks of the given or open runs, without those that the manager holds."""
        if run_ids is None:
            run_ids = await self._logs.store.open_runs()
            is_open = set(run_ids)
            for known in (self._seen, self._registry.successors, self._registry.refusals):
                for run_id in known.keys() - is_open:
                    del known[run_id]
        others = [run_id for run_id in run_ids if not self._registry.holds(run_id)]
        return [others[start : start + CHUNK_RUNS] for start in range(0, len(others), CHUNK_RUNS)]

    async def _read_runs(
        self, run_ids: Sequence[str], select: Selector
    ) -> list[tuple[str, RunMeta, _Seen]]:
        """Return the selected unfinished runs. Only logs that have grown are read."""
        await asyncio.sleep(0)  # Yield explicitly, because an in-memory store never does.
        runs = []
        changed = []
        for run_id, meta in zip(run_ids, await self._logs.store.metas(run_ids), strict=True):
            if not isinstance(meta, RunMeta) or meta.status == "finished":
                continue
            if not select(run_id, meta):
                continue
            seen = self._seen.get(run_id)
            if seen is not None and seen.head == meta.head:
                runs.append((run_id, meta, seen))
            elif meta.status == "parked":
                changed.append((run_id, meta))
            else:
                self._seen[run_id] = seen = _Seen(meta.head)
                runs.append((run_id, meta, seen))
        briefs = await self._logs.store.briefs(changed) if changed else []
        for (run_id, meta), brief in zip(changed, briefs, strict=True):
            self._seen[run_id] = seen = await self._classify(run_id, meta, brief.last)
            runs.append((run_id, meta, seen))
        return runs

    async def _classify(self, run_id: str, meta: RunMeta, last: bytes) -> _Seen:
        """Classify a waiting run, if possible from the last record of its log."""
        logs = self._logs
        try:
            record = last and decode_record(logs.cipher.decrypt(run_id, meta.index - 1, last))
            state = None
            if isinstance(record, RunParked):
                waits = record.waits
            else:
                state = await logs.fold(run_id)
                waits = state.parked or ()
            need = await find_need(logs, run_id, waits, state)
        except _UNREADABLE:  # The error is reported with the restoration.
            return _Seen(meta.head)
        return _Seen(
            meta.head, need, tuple(child_id for wait in waits for child_id, _ in wait.children)
        )

    async def _repeat_wakes(self, children: Sequence[str]) -> None:
        """Wake the parents of children that have commands, because a sender may have died first."""
        for child, commands in (await self._logs.store.inboxes(children)).items():
            with contextlib.suppress(*_UNREADABLE):
                parent = (await self._logs.first_record(child)).task.parent
                for command in commands:
                    if not command_event(child, command, self._logs.cipher).is_from_parent:
                        await wake_parent(self._logs, parent, child, command.id)

    async def _has_work(
        self, meta: RunMeta, seen: _Seen, leases: _Leases, *, has_command: bool
    ) -> bool:
        if seen.need is RunNeed.RESUME:
            return False
        # A live owner may have stopped holding a waiting run, as after `Coordinator.run`.
        if meta.status == "parked" and (has_command or seen.need is RunNeed.OWNER):
            return True
        if seen.need is RunNeed.DECISION:
            return False
        if meta.token.owner == self._owner.id:
            return True
        has_ended = await leases.have_ended(meta.token.owner)
        # An outage of the store ends every lease, so the other owners get a round to renew theirs.
        return has_ended and not self._owner.is_late and self._owner.lapses == self._lapses

    async def _choose(
        self, run_id: str, meta: RunMeta, seen: _Seen, pipelines: Sequence[P]
    ) -> P | None:
        """Return the closest release of a run's pipeline that has not failed to adopt it."""
        if seen.plan is None:
            try:
                seen.plan = plan_of((await self._logs.first_record(run_id)).plan)
            except _UNREADABLE as error:
                _log.warning("run %s: cannot resume: %s", run_id, error, extra={"run_id": run_id})
                seen.need = RunNeed.RESUME
                return None
        submitted = seen.plan
        refusals = self._registry.refusals.get(run_id, ())
        releases = (pipeline for pipeline in pipelines if pipeline.plan.is_release_of(submitted))
        hosted = choose_pipeline(
            submitted, (release for release in releases if release.identity not in refusals)
        )
        return hosted if hosted and await self._is_runnable(run_id, meta) else None

    async def _is_runnable(self, run_id: str, meta: RunMeta) -> bool:
        with contextlib.suppress(*_UNREADABLE):  # These errors are reported with the restoration.
            first = await self._logs.first_record(run_id)
            if first.copy_of is not None or is_partial(first.forked_from, meta):
                return False
            return not await is_withdrawn(self._logs, run_id)
        return True

    async def resume_lost(self) -> None:
        """Resume unfinished runs that the store assigns to this owner but the manager lacks.

        This happens when a promoted replica has missed the end of a run or another owner's claim,
        or when the reply to a submission or claim was lost. May raise StoreError.
        """
        ended = self._registry.ended
        unconfirmed = self._registry.unconfirmed
        yielded = self._registry.yielded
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
