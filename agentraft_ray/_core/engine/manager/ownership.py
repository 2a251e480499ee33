"""Detection of active runs that another owner has claimed, or whose logs have lost records."""

from collections.abc import Iterable

from agentraft_ray._core.compiler.compiled_pipeline import HostedPipeline
from agentraft_ray._core.engine.managed_run import ManagedRun
from agentraft_ray._core.engine.manager.restoring import RunRestorer
from agentraft_ray._core.engine.scheduler import Scheduler
from agentraft_ray._core.log.lease import Owner
from agentraft_ray._core.log.run_log import Acknowledged, RunLogs
from agentraft_ray.errors import OwnershipLost, StoreError


class OwnershipChecks[P: HostedPipeline]:
    """The checks that a manager still owns its active runs."""

    def __init__(
        self,
        logs: RunLogs,
        owner: Owner,
        scheduler: Scheduler[ManagedRun[P]],
        restorer: RunRestorer[P],
    ) -> None:
        self._logs = logs
        self._owner = owner
        self._scheduler = scheduler
        self._restorer = restorer

    def may_be_taken_over(self, run: ManagedRun[P]) -> bool:
        """Return True if the lease's renewal is overdue, or the lease has lapsed.

        Another owner may then have the run, so steps must first await `confirm_ownership`.
        """
        return self._owner.is_late or self._owner.lapses != run.lapses

    async def confirm_ownership(self, run: ManagedRun[P]) -> None:
        """Wait until the lease is renewed and this manager is known to own the run.

        Raises:
            OwnershipLost: Another coordinator has claimed the run.
            StoreError: The store cannot be reached.
        """
        run_id = run.run_id
        # The process may be paused again while an answer of the store is on its way.
        while self.may_be_taken_over(run):
            await self._owner.alive()
            if (lapses := self._owner.lapses) == run.lapses:
                return
            meta = await self._logs.meta(run_id)
            if meta.token != run.machine.token:
                raise OwnershipLost(
                    f"run {run_id} was taken over by coordinator {meta.token.owner}",
                    run_id=run_id,
                    owner=meta.token.owner,
                )
            run.lapses = lapses

    async def check_waiting(self, run_ids: Iterable[str]) -> None:
        """Drop any of these waiting runs that another owner has claimed.

        A waiting run makes no appends, so its owner would not otherwise notice.
        """
        waiting = [
            run
            for run_id in run_ids
            if (run := self._scheduler.runs.get(run_id)) is not None
            and run.state.parked is not None
        ]
        if waiting:
            await self.drop_taken_over(waiting)

    async def drop_taken_over(self, runs: Iterable[ManagedRun[P]] | None = None) -> int:
        """Stop runs that were taken over or lost log records, and queue them for recovery.

        Check `runs`, or all runs if it is None, and return the number dropped. May raise
        StoreError.
        """
        checked = list(self._scheduler.runs.values() if runs is None else runs)
        lost = 0
        logs = [
            Acknowledged(run.acknowledged.token, run.acknowledged.index, run.acknowledged.head)
            for run in checked
        ]
        for run, log, meta in zip(
            checked,
            logs,
            await self._logs.store.metas([run.run_id for run in checked]),
            strict=True,
        ):
            if isinstance(meta, StoreError):
                raise meta
            if run.is_gone or (
                meta is not None
                and meta.token == run.machine.token
                and not log.describe_lost_records(meta)
            ):
                continue
            self._scheduler.drop(run)
            self._restorer.recover_again(
                run, passive=run.is_reported and run.announced_waits is not None
            )
            lost += 1
        return lost
