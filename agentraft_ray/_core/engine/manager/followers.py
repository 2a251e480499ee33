"""Notification of the callers that follow runs."""

import asyncio
import contextlib
import itertools
from collections.abc import Callable, Sequence
from functools import partial

from agentraft_ray._core.compiler.compiled_pipeline import HostedPipeline
from agentraft_ray._core.engine.append_queue import AppendQueue
from agentraft_ray._core.engine.managed_run import (
    Follower,
    ManagedRun,
    PendingRun,
    RunReport,
    RunRequest,
)
from agentraft_ray._core.engine.manager.inboxes import InboxReader
from agentraft_ray._core.engine.manager.ownership import OwnershipChecks
from agentraft_ray._core.engine.manager.restoring import RunRestorer
from agentraft_ray._core.engine.manager.run_registry import CHUNK_RUNS, RunRegistry
from agentraft_ray._core.engine.manager.tasks import BackgroundTasks
from agentraft_ray._core.engine.manager.unloading import RunUnloader
from agentraft_ray._core.engine.scheduler import Scheduler
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.data.messages import Announce
from agentraft_ray._core.protocol.data.waits import needs_human
from agentraft_ray._util.identity import is_single_run
from agentraft_ray.checkpoint._run_store import Command
from agentraft_ray.errors import StoreError

# The type of a marker in a run's event stream. New listeners receive the events after it.
_ATTACHED = "attached"
_RELEASE_POLL_S = 0.02


class RunFollowers[P: HostedPipeline]:
    """The reporter of each run's events, waits and end to its followers."""

    def __init__(
        self,
        logs: RunLogs,
        scheduler: Scheduler[ManagedRun[P]],
        appends: AppendQueue[ManagedRun[P]],
        tasks: BackgroundTasks,
        registry: RunRegistry[P],
        inboxes: InboxReader[P],
        restorer: RunRestorer[P],
        ownership: OwnershipChecks[P],
        unloader: RunUnloader[P],
        on_event: Callable[[str, Announce], None] | None,
    ) -> None:
        self._logs = logs
        self._scheduler = scheduler
        self._appends = appends
        self._tasks = tasks
        self._registry = registry
        self._inboxes = inboxes
        self._restorer = restorer
        self._ownership = ownership
        self._unloader = unloader
        self._on_event = on_event
        # Runs with an unreported wait, and whether to check each one's owner.
        self._unreported: dict[ManagedRun[P], bool] = {}
        self._reporter: asyncio.Task[None] | None = None

    def attach(self, request: RunRequest[P]) -> bool:
        """Follow an existing run, restoring it if needed. Return False, as no run is created."""
        if request.restart:
            self._restorer.reload(request.run_id, request.hosted)
        elif request.follower is None and request.run_id in self._registry.unloaded:
            return False
        run = self._registry.active.get(request.run_id)
        if (
            run is not None
            and request.restart
            and run.state.parked is not None
            and not run.is_draining
        ):
            self._restorer.restart(request.run_id, request.hosted)
            run = None
        if run is None or (run.is_draining and not self._scheduler.is_draining):
            self._restorer.add(
                PendingRun(
                    request.run_id,
                    request.followers(),
                    request.hosted,
                    passive=request.passive,
                    is_adoption=request.is_adoption,
                    is_awaited=request.is_awaited,
                )
            )
        elif request.follower is not None:
            self._attach_active(run, request.follower, request.listening)
        return False

    def _attach_active(self, run: ManagedRun[P], follower: Follower, listening: bool) -> None:
        run.followers[follower] = listening or run.followers.get(follower, False)
        if listening:
            # Earlier decisions were not announced and may not be in the log yet. The marker passes
            # through the machine, so the log has everything before it and the machine announces
            # everything after it.
            run.machine.listening = True
            run.machine.announce(_ATTACHED, -1, 0, "")
            run.joining.append(follower)
            self._appends.after(self._scheduler.take, run.run_id, ())
        if run.announced_waits is not None and run.ready is None and not run.is_gone:
            self._report_wait_soon(run, checks_owner=True)
        else:
            # If the run still waits after its current append, all followers are notified.
            run.announced_waits = None

    def release(self, run_id: str, follower: Follower) -> bool:
        """If this is a run's only follower, suspend the run gracefully and return True.

        The follower is notified when the run has been released. See `Follower.suspends_run`.
        """
        pending = self._registry.pending.get(run_id)
        run = self._registry.active.get(run_id)
        if pending is not None and list(pending.followers) == [follower]:
            pending.is_released = True
            pending.is_suspended = follower.suspends_run
            pending.wake()
            return True
        if run is not None and list(run.followers) == [follower]:
            run.is_suspended = follower.suspends_run
            self._appends.after(partial(self._scheduler.release, suspends=run.is_suspended), run)
            return True
        return False

    async def suspend(self, run: ManagedRun[P]) -> None:
        """Release a persistent manager's run, and wait until it has left or `drain_s` has passed.

        A batch row then waits for an owner, and any other run for `resume`. The followers are
        notified as for any other wait.
        """
        is_row = bool(run.batch) and not run.state.task.parent
        run.is_suspended = not is_row
        self._appends.after(partial(self._scheduler.release, suspends=run.is_suspended), run)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._scheduler.drain_s):
                while not run.is_gone:  # noqa: ASYNC110 - a run can leave in many ways
                    await asyncio.sleep(_RELEASE_POLL_S)

    def abandon_pending(self, run_id: str) -> None:
        """Keep a run that is being restored from starting, unless it has a follower."""
        pending = self._registry.pending.get(run_id)
        if pending is not None and not pending.followers:
            pending.is_released = True
            pending.is_suspended = is_single_run(run_id)
            pending.wake()

    def unfollow(self, run_id: str, follower: Follower) -> None:
        """Stop notifying a follower.

        Unless the manager is persistent, a run without followers is dropped as if its owner had
        died.
        """
        pending = self._registry.pending.get(run_id)
        run = self._registry.active.get(run_id)
        if pending is not None and follower in pending.followers:
            del pending.followers[follower]
            if not pending.followers and not self._registry.persistent:
                self._registry.remove_pending(pending.run_id)
                if pending.task is not None:
                    pending.task.cancel()
        if run is not None and follower in run.followers:
            run.remove(follower)
            self._drop_if_unfollowed(run)
        if (unloaded := self._registry.unloaded.get(run_id)) is not None:
            unloaded.notified = followers = unloaded.followers
            followers.pop(follower, None)
            if not followers and not self._registry.persistent:
                self._restorer.remove_unloaded(run_id)

    def _drop_if_unfollowed(self, run: ManagedRun[P]) -> None:
        # A suspension must reach the log even if its caller is cancelled a second time.
        if not run.followers and not self._registry.persistent and not run.is_suspended:
            self._scheduler.drop(run)
            self._restorer.on_run_left(run)

    def on_event(self, run: ManagedRun[P], announce: Announce) -> None:
        """Pass an event of a run to its followers."""
        if announce.type == _ATTACHED:
            follower = run.joining.pop(0)
            if follower in run.followers:
                if follower not in run.listeners:
                    run.listeners = [*run.listeners, follower]
                follower.on_attached(run.run_id, run.acknowledged.index, None)
            return
        if self._on_event is not None:
            self._on_event(run.run_id, announce)
        for follower in run.listeners:
            follower.event(run.run_id, announce)

    def on_finished(self, run: ManagedRun[P]) -> None:
        """Report a finished run to its followers."""
        state = run.state
        last = run.state.plan.size - 1
        assert state.finished is not None
        self._registry.note(self._registry.ended, run.run_id, None)
        self._restorer.on_run_left(run)
        if not run.followers:
            return
        has_output = state.finished.outcome == "succeeded"
        output = run.outputs.cached_outputs((last,)).get(last) if has_output else None
        if has_output and output is None:  # The output was too large to stay in memory.
            self._restorer.add(
                PendingRun(run.run_id, dict.fromkeys(run.followers, False), run.hosted)
            )
            return
        report = RunReport(state, output, run.commits, run)
        for follower in run.followers:
            follower.on_finished(report)

    def on_waiting(self, run: ManagedRun[P]) -> None:
        """Notify a run's followers that it has started a long wait or was released."""
        if not run.is_gone:
            self._report_wait_soon(run, checks_owner=False)
            return
        self._restorer.on_run_left(run)
        is_ordinary_wait = self._registry.persistent and run.is_suspended
        for follower in run.followers:
            if follower.waiting(run) and not is_ordinary_wait:
                follower.on_failed(run.run_id, self._registry.closed_error(run.run_id), run)

    def _report_wait_soon(self, run: ManagedRun[P], *, checks_owner: bool) -> None:
        run.is_reported = False
        self._unreported[run] = checks_owner or self._unreported.get(run, False)
        if self._reporter is None or self._reporter.done():
            self._reporter = self._tasks.spawn(self._report_waits())

    async def _report_waits(self) -> None:
        """Check and report new waits in batches, so that the reads do not delay commands."""
        while self._unreported:
            batch = {
                run: self._unreported.pop(run)
                for run in list(itertools.islice(self._unreported, CHUNK_RUNS))
            }
            inboxes: dict[str, list[Command]] = {}
            with contextlib.suppress(StoreError):
                inboxes = await self._logs.store.inboxes(
                    [run.run_id for run in batch if run.followers]
                )
                await self._ownership.check_waiting(
                    run.run_id for run, checks_owner in batch.items() if checks_owner
                )
            for run in batch:
                if (
                    not run.is_gone
                    and run.announced_waits is not None
                    and run not in self._unreported
                ):
                    self._report_wait(run, inboxes.get(run.run_id, []))

    def _report_wait(self, run: ManagedRun[P], commands: Sequence[Command]) -> None:
        """Notify followers that a run is waiting, unless a pending command will end the wait."""
        if (
            run.ready is not None
            or not run.machine.idle
            or any(command.id not in (run.seen or ()) for command in commands)
        ):
            run.announced_waits = None  # the scheduler reports the wait again if it persists
            self._inboxes.wake_parent_soon(run, commands)
            self._appends.after(self._scheduler.take, run.run_id, commands)
            return
        run.is_reported = True
        for follower in list(run.followers):
            if not follower.waiting(run):
                run.remove(follower)
        self._drop_if_unfollowed(run)
        if not run.is_gone:
            self._free_capacity_if_waiting(run)
            self._unloader.offer(run)

    def _free_capacity_if_waiting(self, run: ManagedRun[P]) -> None:
        if needs_human(run.state.parked or (), run.machine.wake_at):
            self._registry.note_human_wait(run)
        elif run.machine.wake_at is None:
            asyncio.get_running_loop().call_later(
                run.hosted.compiled.limits.verifier_park_retry_s, self._retry_verifier, run
            )

    def _retry_verifier(self, run: ManagedRun[P]) -> None:
        if not run.is_gone and run.state.parked is not None and not run.is_draining:
            self._restorer.restart(run.run_id)
