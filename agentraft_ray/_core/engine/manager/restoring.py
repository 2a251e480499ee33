"""Restoration of existing runs: waiting for their owners, claiming them and reading their logs."""

import asyncio
import contextlib
import logging
import random
from collections.abc import Callable, Iterable
from contextvars import Context
from typing import Any, NamedTuple

from agentraft_ray._core.compiler.compiled_pipeline import HostedPipeline
from agentraft_ray._core.engine.managed_run import (
    ManagedRun,
    PendingRun,
    PipelineFinder,
    RunReport,
    UnloadedRun,
)
from agentraft_ray._core.engine.manager.needs import RunNeed, find_need
from agentraft_ray._core.engine.manager.parking import RunParker
from agentraft_ray._core.engine.manager.run_registry import RunRegistry
from agentraft_ray._core.engine.manager.starting import RunStarter
from agentraft_ray._core.engine.manager.tasks import OUTAGES, BackgroundTasks
from agentraft_ray._core.engine.recovery import Recovery, check_outputs_readable
from agentraft_ray._core.engine.scheduler import Scheduler
from agentraft_ray._core.log.lease import Owner
from agentraft_ray._core.log.lineage import is_withdrawn
from agentraft_ray._core.log.log_watcher import Condition, LogWatcher
from agentraft_ray._core.log.outputs import RunOutputs
from agentraft_ray._core.log.run_log import Acknowledged, RunLogs
from agentraft_ray._core.protocol.data.waits import needs_operator
from agentraft_ray._core.protocol.state.releases import find_refusal
from agentraft_ray._core.protocol.state.run_state import RunState, reject_copy
from agentraft_ray._result import Commits
from agentraft_ray._util.identity import OwnerToken
from agentraft_ray.checkpoint._run_store import AnswerKind, RunMeta
from agentraft_ray.errors import (
    FingerprintMismatch,
    LogCorrupted,
    LogRewound,
    OwnershipLost,
    RunExpired,
    RunNotFound,
    RunWaiting,
)
from agentraft_ray.telemetry._tracing import start_run_trace

_log = logging.getLogger("agentraft_ray")

_MAX_RECOVERIES = 64  # The number of logs that are read concurrently.
_CLAIM_PAUSE_S = 0.05
_LASTING = (FingerprintMismatch, LogCorrupted)  # Another adoption would fail in the same way.


class _Watch(NamedTuple):
    """The change in the store to wait for before trying again to take ownership of a run."""

    condition: Condition
    timeout_s: float | None = None


class RunRestorer[P: HostedPipeline]:
    """The driver of pending runs, each of which has a task until it starts or is given up."""

    def __init__(
        self,
        logs: RunLogs,
        owner: Owner,
        scheduler: Scheduler[ManagedRun[P]],
        recovery: Recovery,
        watcher: LogWatcher,
        tasks: BackgroundTasks,
        registry: RunRegistry[P],
        parker: RunParker[P],
        starter: RunStarter[P],
        find_pipeline: PipelineFinder[P],
    ) -> None:
        self._logs = logs
        self._owner = owner
        self._scheduler = scheduler
        self._recovery = recovery
        self._watcher = watcher
        self._tasks = tasks
        self._registry = registry
        self._parker = parker
        self._starter = starter
        self._find_pipeline = find_pipeline
        self._recoveries = asyncio.Semaphore(_MAX_RECOVERIES)
        self._awaited_owners: set[str] = set()  # The owners that a warning has named.
        self._has_watched = False

    def recover(
        self,
        run_ids: Iterable[str],
        hosted: P | None = None,
        *,
        passive: bool = False,
        is_adoption: bool = False,
    ) -> int:
        """Restore runs as soon as this manager can own them, and return how many are new to it.

        The runs start with empty context variables. See `RunRequest` for the options.
        """
        return sum(
            self.add(
                PendingRun(run_id, {}, hosted, Context(), passive=passive, is_adoption=is_adoption)
            )
            for run_id in run_ids
            if run_id not in self._registry.active and run_id not in self._registry.unloaded
        )

    def restart(self, run_id: str, hosted: P | None = None) -> None:
        """Stop an active run and restore it from its log, optionally with another pipeline."""
        run = self._registry.active.get(run_id)
        if run is not None:
            self._scheduler.drop(run)
            self.recover_again(run, hosted=hosted)

    def reload(self, run_id: str, hosted: P | None = None) -> None:
        """Restore a run if it is unloaded, optionally with another pipeline."""
        if run_id in self._registry.unloaded:
            run = self.remove_unloaded(run_id)
            pending = PendingRun(
                run_id, run.followers, hosted or run.hosted, run.context, passive=True
            )
            self._add_again(pending, run.hosted)

    def remove_unloaded(self, run_id: str) -> UnloadedRun[P]:
        """Remove and return an unloaded run, and remember where its log ended."""
        run = self._registry.unloaded.pop(run_id)
        token = OwnerToken(run.epoch, self._owner.id)
        self._recovery.known.remember(
            run_id, Acknowledged(token, run.index, run.head, run.admitted_at)
        )
        return run

    def recover_again(
        self,
        run: ManagedRun[P],
        rewound: str = "",
        *,
        passive: bool = False,
        hosted: P | None = None,
    ) -> None:
        """Restore a run that the scheduler has dropped, and keep notifying the same callers."""
        # Remember the log's state, because an apparent new owner or an unavailable store may hide a
        # loss of records.
        self._remember(run)
        pending = PendingRun(
            run.run_id,
            run.followers,
            hosted or run.hosted,
            run.context,
            rewound,
            passive,
            is_released=run.is_draining,
            is_suspended=run.is_suspended,
        )
        self._add_again(pending, run.hosted)

    def _add_again(self, pending: PendingRun[P], hosted: P) -> None:
        pending.was_registered = True
        pending.yields_until = (
            asyncio.get_running_loop().time() + hosted.compiled.limits.verifier_park_retry_s
        )
        self.add(pending)

    def add(self, new: PendingRun[P]) -> bool:
        """Start restoring a run and return True, or merge `new` into a restoration in progress."""
        self.reload(new.run_id)
        pending = self._registry.pending.setdefault(new.run_id, new)
        if pending is not new:
            if new.hosted is not None and (pending.hosted is None or not new.passive):
                pending.hosted = new.hosted
            pending.rewound = pending.rewound or new.rewound
            pending.is_released = pending.is_released and new.is_released
            pending.is_adoption = pending.is_adoption and new.is_adoption
            pending.is_awaited = pending.is_awaited or new.is_awaited
            for follower, listens in new.followers.items():
                pending.followers[follower] = listens or pending.followers.get(follower, False)
            if pending.passive and not new.passive:
                pending.passive = False
                pending.wake()
        self._start_restoring(pending)
        return pending is new

    def on_run_left(self, run: ManagedRun[P]) -> None:
        """Handle a run that has left the scheduler, and restore it if a caller is waiting."""
        if run.state.finished is not None and run.acknowledged.index == run.state.index:
            self._recovery.known.forget(run.run_id)
        else:
            self._remember(run)
        self._registry.on_run_left(run)
        if (successor := self._registry.pending.get(run.run_id)) is not None:
            self._start_restoring(successor)

    def _start_restoring(self, pending: PendingRun[P]) -> None:
        # If the run is still draining, restoring starts when it has been released.
        if pending.task is None and pending.run_id not in self._registry.active:
            pending.task = self._tasks.spawn(self._restore(pending))
            # Notify the followers if the task is cancelled.
            pending.task.add_done_callback(
                lambda _: self.give_up(pending, self._registry.closed_error(pending.run_id))
            )

    async def _restore(self, pending: PendingRun[P]) -> None:
        run_id = pending.run_id
        while self._registry.pending.get(run_id) is pending:
            hosted = pending.hosted
            pending.is_stale = False
            try:
                async with self._recoveries:
                    watch = await self._try_claim(pending)
                if watch is not None:
                    await self._watch(pending, watch)
            except OwnershipLost:
                continue
            except FingerprintMismatch as error:
                # If the pipelines differ, a follower has supplied another pipeline in the meantime.
                if pending.hosted is hosted:
                    if not pending.is_adoption:
                        self._registry.note(self._registry.stuck, run_id, str(error))
                    self.give_up(pending, error)
            except Exception as error:  # noqa: BLE001 - reported to the followers
                if (
                    not isinstance(error, OUTAGES)
                    or not (self._registry.persistent or pending.passive)
                    or self._is_leaving(pending)
                ):
                    self.give_up(pending, self._explain_missing_log(run_id, error))
                    self._parker.park_soon(run_id, error)
                    continue
                if not pending.has_warned:
                    _log.warning(
                        "run %s is waiting for its store: %s",
                        run_id,
                        error,
                        extra={"run_id": run_id},
                    )
                pending.has_warned = True
                await asyncio.sleep(self._watcher.poll_s)

    def _enters_service(self, pending: PendingRun[P]) -> bool:
        """Return True if a service takes up a run, whose code or id may have been replaced."""
        return self._registry.persistent and not pending.was_registered

    def _is_leaving(self, pending: PendingRun[P]) -> bool:
        return pending.is_released or self._scheduler.is_draining

    def _explain_missing_log(self, run_id: str, error: Exception) -> Exception:
        """Convert RunNotFound to LogRewound if this process has seen the run's log before.

        A persistent manager (a service) returns the error unchanged, because its clients submit
        such a run again.
        """
        known = self._recovery.known.get(run_id)
        if not isinstance(error, RunNotFound) or known is None or self._registry.persistent:
            return error
        message = (
            f"run {run_id}: its log of {known.index} records has disappeared from the store. "
            "Restore the store from a backup."
        )
        return LogRewound(message, run_id=run_id, acknowledged=known.index, found=0)

    async def _try_claim(self, pending: PendingRun[P]) -> _Watch | None:
        """Try once to take ownership of a run and start it.

        If the run has another owner, return the change in the store to wait for.
        """
        run_id = pending.run_id
        meta = await self._logs.meta(run_id)
        if meta.status == "finished":
            if pending.is_adoption:
                self._leave_to_owner(pending)
            else:
                await self._report_from_log(pending, meta)
            return None
        if pending.is_released or (self._scheduler.is_draining and self._registry.persistent):
            self.give_up(pending, self._registry.closed_error(run_id))
            return None
        if await is_withdrawn(self._logs, run_id):
            message = (
                f"run {run_id} does not continue, because its row has left the input of its batch. "
                "Restore the row, or retry it by its id."
            )
            self.give_up(pending, RunWaiting(message, run_id=run_id, reason="its row is gone"))
            return None
        admitted = await self._logs.read_admission(run_id)
        if self._enters_service(pending):
            self._recovery.forget_earlier_run(run_id, admitted.at)
        commits = self._starter.new_commits()
        state, rewound = await self._recovery.read(
            run_id, None if commits is None else _noting(commits)
        )
        if state.finished is not None:
            return None
        hosted = await self._select_pipeline(pending, state)
        pending.rewound = (
            pending.rewound or self._recovery.describe_lost_records(run_id, meta) or rewound
        )
        if not pending.rewound and (watch := await self._reason_to_yield(pending, state)):
            return watch
        trace = start_run_trace(hosted.plan, run_id, admitted.trace)
        lapses = self._owner.lapses
        # If the reply is lost, the next attempt needs this pipeline, because the claim may stand.
        pending.hosted = pending.hosted or hosted
        answer = await self._recovery.claim(state, meta, hosted, trace)
        if answer.kind is AnswerKind.LEASED:
            return self._wait_for_owner(pending, answer.token.owner)
        if answer.kind is AnswerKind.FOREIGN:
            raise self._logs.foreign_key_error(run_id)
        if answer.kind is not AnswerKind.APPENDED:
            await asyncio.sleep(_CLAIM_PAUSE_S * random.uniform(0.5, 1.5))  # noqa: S311 - jitter
            return None
        commands = await self._logs.store.inbox(run_id)
        # After a lapse, another owner may have claimed the run.
        if self._owner.lapses == lapses:
            del self._registry.pending[run_id]
            self._registry.stuck.pop(run_id, None)
            self._starter.start_restored(pending, hosted, state, commands, trace, commits)
        return None

    async def _select_pipeline(self, pending: PendingRun[P], state: RunState) -> P:
        """Return the pipeline with which to resume a run.

        Raises:
            FingerprintMismatch: No pipeline matches, or it cannot read the run's outputs.
        """
        hosted = pending.hosted
        run_id = pending.run_id
        refusal = None if hosted is None else find_refusal(state, hosted.plan, is_requested=True)
        if hosted is None or refusal:
            try:
                hosted = await self._find_pipeline(state)
            except FingerprintMismatch:
                if refusal is None:
                    raise
                raise refusal.as_error(run_id) from None
        has_new_code = self._enters_service(pending) or run_id in self._registry.successors
        if has_new_code or self._recovery.known.get(run_id) is None:
            await check_outputs_readable(self._logs, run_id, hosted.compiled)
        return hosted

    async def _reason_to_yield(self, pending: PendingRun[P], state: RunState) -> _Watch | None:
        """Decide whether to leave a waiting run to another owner.

        If so, return the change in the store to wait for. Return None if this manager should take
        ownership of the run.
        """
        left_s = pending.yields_until - asyncio.get_running_loop().time()
        if (waits := state.parked) is None or (not pending.passive and left_s <= 0):
            return None
        run_id = pending.run_id
        owner = state.token.owner
        changed = Condition(lambda now: now.index != state.index)
        need = await find_need(self._logs, run_id, waits, state)
        # Two callers would otherwise take the run from each other until its timer fires.
        if not pending.passive and need is not RunNeed.TIMER:
            return None
        if needs_operator(waits) or (need is RunNeed.RESUME and pending.is_adoption):
            return _Watch(changed)
        if (
            owner == self._owner.id
            or need in (RunNeed.OWNER, RunNeed.RESUME)
            or await self._logs.store.inbox(run_id)
        ):
            return None
        # The owner may have stopped holding the run without giving up its lease, so commands are
        # watched for as well.
        decided = changed._replace(commands=True)
        if need is RunNeed.DECISION:
            return _Watch(decided)
        if left_s <= 0 or not await self._logs.store.lease_alive(owner):
            return None
        return _Watch(decided._replace(owner=owner), left_s)

    def _wait_for_owner(self, pending: PendingRun[P], owner: str) -> _Watch | None:
        run_id = pending.run_id
        # The run's owner will continue it, or else the manager that watches that owner.
        if not pending.followers and not pending.passive:
            self._registry.note(self._registry.yielded, run_id, None)
            self._registry.remove_pending(run_id)
            return None
        if not pending.has_warned and not pending.passive:
            pending.has_warned = True
            # A second driver of a batch waits for the same owner in every row.
            level = logging.INFO
            if not self._registry.persistent and owner not in self._awaited_owners:
                self._awaited_owners.add(owner)
                level = logging.WARNING
            message = (
                "run %s is owned by coordinator %s; waiting until the run ends or that "
                "coordinator's lease expires"
            )
            _log.log(level, message, run_id, owner, extra={"run_id": run_id})
        reports_outage = not self._registry.persistent and not pending.passive
        return _Watch(
            Condition(
                lambda meta: meta.status != "open" or meta.token.owner != owner,
                owner,
                outage=reports_outage,
            )
        )

    async def _watch(self, pending: PendingRun[P], watch: _Watch) -> None:
        if self._is_leaving(pending):
            self.give_up(pending, self._registry.closed_error(pending.run_id))
        elif pending.is_adoption and not pending.is_stale:
            self._leave_to_owner(pending)
        elif not pending.is_stale:
            self._has_watched = True
            pending.watch = self._watcher.until(pending.run_id, watch.condition)
            try:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(watch.timeout_s):
                        await pending.watch
            finally:
                pending.watch = None

    async def _report_from_log(self, pending: PendingRun[P], meta: RunMeta) -> None:
        run_id = pending.run_id
        if pending.followers:
            if meta.expired:
                message = (
                    f"run {run_id!r} has {meta.outcome} and its log has expired. Use a new run id "
                    "to run it again."
                )
                raise RunExpired(message, run_id=run_id, outcome=meta.outcome)
            commits = self._starter.new_commits()
            state = await self._logs.fold(run_id, None if commits is None else _noting(commits))
            reject_copy(run_id, state.copy_of)
            if state.finished is None:  # Another process has reopened the run in the meantime.
                return
            last = state.plan.size - 1
            outputs = RunOutputs(state, (None,), self._logs.store, self._logs.cipher, 0)
            output = (
                (await outputs.fetch((last,)))[last]
                if state.finished.outcome == "succeeded"
                else None
            )
            for follower, listens in list(pending.followers.items()):
                if listens:
                    follower.on_attached(run_id, state.index, None)
                follower.on_finished(RunReport(state, output, commits, None))
        self._recovery.known.forget(run_id)
        self._registry.note(self._registry.yielded, run_id, None)
        self._registry.remove_pending(run_id)

    def _leave_to_owner(self, pending: PendingRun[P]) -> None:
        """Cancel an unnecessary adoption. A later scan may find the run again."""
        pending.is_released = True
        self.give_up(pending, self._registry.closed_error(pending.run_id))

    def give_up(self, pending: PendingRun[P], error: Exception) -> None:
        """Stop restoring a run, and report the error to its followers, or else to the log."""
        run_id = pending.run_id
        if self._registry.pending.get(run_id) is not pending:
            return
        self._registry.remove_pending(run_id)
        if (pending.is_adoption or not pending.followers) and not self._is_leaving(pending):
            _log.warning("run %s: cannot resume: %s", run_id, error, extra={"run_id": run_id})
            if pending.is_adoption and pending.hosted and isinstance(error, _LASTING):
                self._registry.refusals.setdefault(run_id, set()).add(pending.hosted.identity)
        if pending.is_adoption:  # No caller would receive the error.
            error = self._registry.closed_error(run_id)
        for follower in list(pending.followers):
            follower.on_failed(run_id, error, None)

    def _remember(self, run: ManagedRun[P]) -> None:
        # Keep track of a loss of records until the log itself records that loss.
        if run.acknowledged.index > run.rewound_at:
            self._recovery.remember(run)

    async def stop_if_idle(self) -> None:
        """Stop polling the store if no run is pending."""
        if self._has_watched and not self._registry.pending:
            self._has_watched = False
            await self._watcher.close()


def _noting(commits: Commits) -> Callable[[RunState, Any], None]:
    return lambda _, record: commits.note(record)
