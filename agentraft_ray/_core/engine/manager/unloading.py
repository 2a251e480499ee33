"""Removal from memory of runs that wait for a human.

A loaded run takes about 12 KB. For an unloaded run, the manager keeps only the followers, the
deadline and the end of the log. It remains the owner, so commands still arrive. Reloading is the
ordinary recovery, with a new claim, so there is no second way to restore a run.
"""

import heapq
from collections.abc import Callable, Iterable

from agentraft_ray._core.compiler.compiled_pipeline import HostedPipeline
from agentraft_ray._core.engine.append_queue import AppendQueue
from agentraft_ray._core.engine.managed_run import ManagedRun, UnloadedRun
from agentraft_ray._core.engine.manager.restoring import RunRestorer
from agentraft_ray._core.engine.manager.run_registry import RunRegistry
from agentraft_ray._core.engine.scheduler import Scheduler
from agentraft_ray._core.log.run_log import AcknowledgedLogs
from agentraft_ray._core.protocol.data.waits import (
    needs_human,
    needs_operator,
    waits_only_for_humans,
)
from agentraft_ray._util.identity import is_single_run
from agentraft_ray.checkpoint._run_store import RunStore
from agentraft_ray.errors import StoreError
from agentraft_ray.taxonomy import FREE

# The latest waiting runs stay loaded, so that a dialog does not read its log for every answer.
_MAX_LOADED = 32
_MIN_WAIT_S = 10.0  # A shorter wait is not worth a claim and a read of the log.


class RunUnloader[P: HostedPipeline]:
    """The keeper of unloaded runs, which reloads each on a command, a deadline or a changed log."""

    def __init__(
        self,
        store: RunStore,
        scheduler: Scheduler[ManagedRun[P]],
        appends: AppendQueue[ManagedRun[P]],
        known: AcknowledgedLogs,
        registry: RunRegistry[P],
        restorer: RunRestorer[P],
        max_loaded: int | None,
    ) -> None:
        self._store = store
        self._scheduler = scheduler
        self._appends = appends
        self._known = known
        self._registry = registry
        self._restorer = restorer
        self._max_loaded = _MAX_LOADED if max_loaded is None else max_loaded
        self._latest: dict[str, None] = {}
        self._deadlines: list[tuple[float, str]] = []

    def offer(self, run: ManagedRun[P]) -> None:
        """Queue a run for unloading if it waits for a human, and unload the oldest such run."""
        if not self._can_unload(run):
            return
        if run.successor is not None:
            self._unload(run)
            return
        self._latest[run.run_id] = None
        if len(self._latest) > self._max_loaded:
            run_id = next(iter(self._latest))
            del self._latest[run_id]
            if (oldest := self._registry.active.get(run_id)) and self._can_unload(oldest):
                self._unload(oldest)

    def hand_over(self, successor: P, is_retired: Callable[[P], bool]) -> None:
        """Let a later release continue the single waiting runs of retired releases.

        A cluster's manager outlives the replicas of a service, and would otherwise keep continuing
        their runs with their code. A run that waits for a human is not claimed until it has work.
        """
        registry = self._registry
        is_replaced = {successor.identity: False}
        pipelines = {run_id: run.successor or run.hosted for run_id, run in registry.active.items()}
        pipelines |= {run_id: run.hosted for run_id, run in registry.unloaded.items()}
        for run_id, old in pipelines.items():
            if old.identity not in is_replaced:
                is_release = successor.plan.is_release_of(old.plan)
                is_replaced[old.identity] = is_release and is_retired(old)
            # A run that the successor has refused has returned to its own release, and stays there.
            was_refused = registry.successors.get(run_id) == successor.identity
            is_due = is_replaced[old.identity] and is_single_run(run_id) and not was_refused
            if is_due and self._replace_pipeline(run_id, successor):
                registry.successors[run_id] = successor.identity

    def _replace_pipeline(self, run_id: str, hosted: P) -> bool:
        """Give a run another pipeline if it is waiting, and return True if it was."""
        if (unloaded := self._registry.unloaded.get(run_id)) is not None:
            unloaded.hosted = hosted
            return True
        run = self._registry.active[run_id]
        if _waits_for_timer(run):
            self._restorer.restart(run_id, hosted)
            return True
        if not run.state.parked or not waits_only_for_humans(run.state.parked):
            return False
        run.successor = hosted
        self.offer(run)
        return True

    def _can_unload(self, run: ManagedRun[P]) -> bool:
        machine = run.machine
        waits = run.state.parked
        if not waits or not waits_only_for_humans(waits) or run.is_gone or run.is_draining:
            return False
        return (
            run.is_reported
            and run.announced_waits == waits
            and run.ready is None
            and machine.is_restorable
            and (machine.wake_at is None or machine.wake_at > self._scheduler.clock() + _MIN_WAIT_S)
            and not run.calls
            and all(task.done() for task in run.stopping)
            and all(follower.allows_unloading for follower in run.followers)
            and run.run_id not in self._registry.pending
        )

    def _unload(self, run: ManagedRun[P]) -> None:
        if run.machine.late is not FREE:
            run.machine.record_late_costs()
            run.announced_waits = None  # The run is offered again after the append.
            self._appends.after(self._scheduler.take, run.run_id, ())
            return
        self._registry.unloaded[run.run_id] = unloaded = UnloadedRun.of(run)
        self._scheduler.drop(run)
        self._scheduler.prune_timers()
        self._known.forget(run.run_id)
        self._registry.on_run_left(run)
        if unloaded.wake_at is not None:
            if len(self._deadlines) > 2 * len(self._registry.unloaded):
                self._deadlines = sorted(set(filter(self._is_current, self._deadlines)))
            heapq.heappush(self._deadlines, (unloaded.wake_at, run.run_id))
            self._scheduler.host.on_timer(unloaded.wake_at)

    def _is_current(self, deadline: tuple[float, str]) -> bool:
        run = self._registry.unloaded.get(deadline[1])
        return run is not None and run.wake_at == deadline[0]

    def tick(self) -> None:
        """Reload the runs whose deadlines have passed, and request the next tick."""
        now = self._scheduler.clock()
        while self._deadlines and self._deadlines[0][0] <= now:
            if self._is_current(deadline := heapq.heappop(self._deadlines)):
                self._restorer.reload(deadline[1])
        if self._deadlines:
            self._scheduler.host.on_timer(self._deadlines[0][0])

    async def check(self, run_ids: Iterable[str]) -> None:
        """Reload the given runs that have a command or a changed log. May raise StoreError."""
        unloaded = self._registry.unloaded
        runs = {run_id: unloaded[run_id] for run_id in run_ids if run_id in unloaded}
        if not runs:
            return
        inboxes = await self._store.inboxes(list(runs))
        metas = await self._store.metas(list(runs))
        for (run_id, run), meta in zip(runs.items(), metas, strict=True):
            if isinstance(meta, StoreError):
                raise meta
            if unloaded.get(run_id) is run and (
                inboxes.get(run_id) or meta is None or meta.head != run.head
            ):
                self._restorer.reload(run_id)


def _waits_for_timer[P: HostedPipeline](run: ManagedRun[P]) -> bool:
    waits = run.state.parked
    if not waits or needs_operator(waits) or run.is_draining:
        return False
    return not needs_human(waits, run.machine.wake_at) and run.machine.idle
