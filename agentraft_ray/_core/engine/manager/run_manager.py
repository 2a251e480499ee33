"""`RunManager`, which connects the parts of this package to a scheduler."""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Sequence

from msgspec.structs import replace

from agentraft_ray._core.compiler.compiled_pipeline import HostedPipeline
from agentraft_ray._core.engine.append_queue import AppendQueue
from agentraft_ray._core.engine.budgets.accounts import BudgetAccounts
from agentraft_ray._core.engine.counting import FieldCounter
from agentraft_ray._core.engine.entities.leases import EntityLeases
from agentraft_ray._core.engine.managed_run import ManagedRun, PipelineFinder
from agentraft_ray._core.engine.manager.admission import RunAdmitter
from agentraft_ray._core.engine.manager.followers import RunFollowers
from agentraft_ray._core.engine.manager.inboxes import InboxReader
from agentraft_ray._core.engine.manager.orphans import OrphanFinder
from agentraft_ray._core.engine.manager.ownership import OwnershipChecks
from agentraft_ray._core.engine.manager.parking import RunParker
from agentraft_ray._core.engine.manager.restoring import RunRestorer
from agentraft_ray._core.engine.manager.run_registry import CHUNK_RUNS, RunRegistry
from agentraft_ray._core.engine.manager.starting import RunStarter
from agentraft_ray._core.engine.manager.tasks import BackgroundTasks
from agentraft_ray._core.engine.manager.unloading import RunUnloader
from agentraft_ray._core.engine.observers import Mirror
from agentraft_ray._core.engine.prepaid import with_prepaid_reply
from agentraft_ray._core.engine.recovery import Recovery
from agentraft_ray._core.engine.scheduler import Executor, Scheduler, StoreWork
from agentraft_ray._core.engine.stopped_stages import find_abstention
from agentraft_ray._core.log.command_queue import QueueReader
from agentraft_ray._core.log.lease import Owner
from agentraft_ray._core.log.listed_effects import read_listed
from agentraft_ray._core.log.log_watcher import LogWatcher
from agentraft_ray._core.log.notices import Notice
from agentraft_ray._core.log.run_log import AcknowledgedLogs, RunLogs
from agentraft_ray._core.log.stopping import stop_children
from agentraft_ray._core.protocol.data.messages import (
    Announce,
    AnyEvent,
    ChildrenStopped,
    CommitRead,
    CountFields,
    ReadCommit,
    RunStep,
    StopChildren,
    Verify,
)
from agentraft_ray._core.protocol.rules.budget import within_batch
from agentraft_ray._util.identity import is_batch_run
from agentraft_ray._util.load import LoadNotice
from agentraft_ray.checkpoint._run_store import AnswerKind, AppendAnswer, AppendEntry
from agentraft_ray.errors import LogCorrupted, OwnershipLost, StoreError

_log = logging.getLogger("agentraft_ray")

_MAX_APPEND_RUNS = 256  # The number of runs in one call of `append_many`.
_CLOSE_POLL_S = 0.01


class RunManager[P: HostedPipeline]:
    """The manager of one owner's runs on one event loop.

    The host must hold the owner's lease while the manager has runs.

    Args:
        logs: The store and its cipher.
        owner: The identity under which runs are claimed.
        make_executor: Returns the executor, which reports to `scheduler` of the given manager.
        find_pipeline: Finds the pipeline of a run that was not submitted with one.
        persistent: True for a service, which keeps runs without followers and waits through store
            outages. Otherwise a run is kept only while it has a follower, and a store outage is
            reported to the follower.
        max_runs: The number of runs above which submissions wait. Runs that wait for a human do not
            count. None means no limit.
        capacity_wait_s: How long a submission waits for capacity before it fails with `AtCapacity`.
        known: The acknowledged lengths of logs, if they are shared with other managers.
        mirror: A checkpoint store to update after each append.
        collects_commits: Whether reports include the verdict of each step.
        on_event: Called with the events of all runs.
        on_notice: Called with a run id and a `Notice`.
        clock: Returns seconds since the epoch. Timers use the running event loop.
        poll_s: Overrides the interval at which the store is polled, for simulations.
        drain_s: Overrides the time in which a run must stop, for simulations.
        max_loaded: Overrides the number of waiting runs that stay in memory, for simulations.
    """

    def __init__(
        self,
        logs: RunLogs,
        owner: Owner,
        make_executor: Callable[[RunManager[P]], Executor[ManagedRun[P]]],
        find_pipeline: PipelineFinder[P],
        *,
        persistent: bool,
        max_runs: int | None = None,
        capacity_wait_s: float = 0.0,
        known: AcknowledgedLogs | None = None,
        mirror: Mirror | None = None,
        collects_commits: bool = False,
        on_event: Callable[[str, Announce], None] | None = None,
        on_notice: Callable[[str, Notice], None] = lambda *_: None,
        clock: Callable[[], float] | None = None,
        poll_s: float | None = None,
        drain_s: float | None = None,
        max_loaded: int | None = None,
    ) -> None:
        self.on_notice = on_notice
        self.logs = logs
        self.store = logs.store
        self.owner = owner
        self._mirror = mirror
        self._clock = clock or _now
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0
        self._watcher = LogWatcher(self.store, poll_s)
        self.poll_s = self._watcher.poll_s
        self._tasks = BackgroundTasks(self.poll_s)
        self._counter = FieldCounter()
        self._queue = QueueReader(
            self.store,
            owner,
            self.poll_s,
            lambda: bool(self.run_count),
            self.deliver,
            self._check_all,
        )
        self.scheduler: Scheduler[ManagedRun[P]] = Scheduler(
            self._clock, logs.cipher, make_executor(self), self, drain_s
        )
        self.runs = self.scheduler.runs
        self.accounts = BudgetAccounts(logs, lambda: owner.id, self._tasks.spawn)
        self.leases = EntityLeases(
            logs, lambda run_id: run.machine if (run := self.runs.get(run_id)) else None
        )
        self.appends = AppendQueue(
            self.scheduler,
            logs,
            _MAX_APPEND_RUNS,
            self._tasks.spawn,
            None if mirror is None else self._update_mirrors,
        )
        self._registry = RunRegistry(
            self.runs, persistent=persistent, max_runs=max_runs, capacity_wait_s=capacity_wait_s
        )
        self.known = known or AcknowledgedLogs(self._registry.max_remembered)
        self.recovery = Recovery(logs, owner.id, self.known)

        # Each part uses only the parts before it.
        self._inboxes = InboxReader(logs, self.scheduler, self.appends, self._tasks, self._reload)
        self._parker = RunParker(logs, owner, self.scheduler, self._tasks, self._registry)
        starter = RunStarter(
            logs,
            owner,
            self.scheduler,
            self.appends,
            self._tasks,
            self._inboxes,
            self._queue.start,
            persistent=persistent,
            listening=on_event is not None,
            collects_commits=collects_commits,
        )
        self._restorer = RunRestorer(
            logs,
            owner,
            self.scheduler,
            self.recovery,
            self._watcher,
            self._tasks,
            self._registry,
            self._parker,
            starter,
            find_pipeline,
        )
        self._ownership = OwnershipChecks(logs, owner, self.scheduler, self._restorer)
        self._unloader = RunUnloader(
            self.store,
            self.scheduler,
            self.appends,
            self.known,
            self._registry,
            self._restorer,
            max_loaded,
        )
        orphans = OrphanFinder(logs, owner, self._registry, self._restorer)
        self._followers = RunFollowers(
            logs,
            self.scheduler,
            self.appends,
            self._tasks,
            self._registry,
            self._inboxes,
            self._restorer,
            self._ownership,
            self._unloader,
            on_event,
        )
        admitter = RunAdmitter(
            logs,
            owner,
            self.scheduler,
            self.known,
            self._registry,
            self._parker,
            starter,
            self._followers,
        )

        # The members of the parts that hosts and executors use.
        self.spawn = self._tasks.spawn
        self.pending = self._registry.pending
        self.unloaded = self._registry.unloaded
        self.stuck = self._registry.stuck
        self.holds = self._registry.holds
        self.submit = admitter.submit
        self.release = self._followers.release
        self.suspend = self._followers.suspend
        self.abandon_pending = self._followers.abandon_pending
        self.unfollow = self._followers.unfollow
        self.recover = self._restorer.recover
        self.restart = self._restorer.restart
        self.find_orphans = orphans.find_orphans
        self.adopt_orphans = orphans.adopt_orphans
        self.hand_over = self._unloader.hand_over
        self.take_over = orphans.take_over
        self.resume_lost = orphans.resume_lost
        self.may_be_taken_over = self._ownership.may_be_taken_over
        self.confirm_ownership = self._ownership.confirm_ownership
        self.drop_taken_over = self._ownership.drop_taken_over

    @property
    def run_count(self) -> int:
        """The number of runs that are active, unloaded, pending or being created."""
        return self._registry.count + len(self.unloaded)

    # --- commands ---

    async def deliver(self, run_ids: Sequence[str]) -> None:
        """Apply the commands of these runs, and drop any waiting run that has a new owner.

        Raises:
            StoreError: The store cannot be read.
        """
        active = []
        for run_id in dict.fromkeys(run_ids):
            if run_id in self.runs:
                active.append(run_id)
            elif run_id in self.pending:
                self.pending[run_id].wake()
            elif run_id in self._registry.admitting:
                self._registry.missed.add(run_id)
            elif run_id not in self.unloaded:
                self.on_notice(run_id, "changed")
        results = await asyncio.gather(*map(self._inboxes.read, active), return_exceptions=True)
        await self._ownership.check_waiting(active)
        await self._unloader.check(run_ids)
        for result in results:
            if isinstance(result, BaseException):
                raise result

    def _reload(self, run_id: str) -> None:
        self._restorer.reload(run_id)

    async def _check_all(self) -> None:
        run_ids = list(self.runs)
        for start in range(0, len(run_ids), CHUNK_RUNS):
            runs = {run_id: self.runs.get(run_id) for run_id in run_ids[start : start + CHUNK_RUNS]}
            for run_id, commands in (await self.store.inboxes(list(runs))).items():
                self._inboxes.take(runs[run_id], commands)
            await self._ownership.check_waiting(runs)
            for run in filter(None, runs.values()):  # A run may have been busy at its turn.
                self._unloader.offer(run)
            await asyncio.sleep(0)  # Yield explicitly, because an in-memory store never does.
        self._unloader.tick()  # The event loop's timers are late after the machine was suspended.
        run_ids = list(self.unloaded)
        for start in range(0, len(run_ids), CHUNK_RUNS):
            await self._unloader.check(run_ids[start : start + CHUNK_RUNS])
            await asyncio.sleep(0)

    def has_batch_runs(self) -> bool:
        """Return True if a run of a batch is active or being created. This is thread-safe."""
        return any(map(is_batch_run, [*self._registry.active, *self._registry.admitting]))

    # --- calls from the scheduler and the executor ---

    def on_append(self) -> None:
        """Schedule a write of the scheduler's new appends."""
        self.appends.want()

    def on_batch_work(self, run: ManagedRun[P], command: RunStep | Verify) -> None:
        """Execute a command within the budget of the run's batch, or fail the run."""
        if isinstance(command, Verify):
            command = replace(command, is_batch=True)
        else:
            command = replace(command, replay=replace(command.replay, is_batch=True))
        if not self.accounts.batch(run.batch).is_unlimited(run):
            self._tasks.spawn(self._run_within_budget(run, command))
        elif isinstance(command, Verify):
            self.scheduler.executor.verify(run, command)
        else:
            self.scheduler.executor.run_step(run, command)

    async def _run_within_budget(self, run: ManagedRun[P], command: RunStep | Verify) -> None:
        meter = self.accounts.batch(run.batch)
        try:
            decision = await meter.start(run, command)
            if meter.has_prepaid and isinstance(command, RunStep):
                command = await with_prepaid_reply(self.logs, run.state, command)
            if run.is_gone or not run.machine.waits_for(command.call):
                return
            if isinstance(command, Verify):  # A free verifier runs even without any budget left.
                left = command.allowance
                if meter.balance is not None:
                    left = within_batch(run.machine, left, *meter.balance)
                self.scheduler.executor.verify(run, replace(command, allowance=left))
            elif isinstance(decision, tuple):
                self.appends.after(self.scheduler.deny, run, command.call, decision)
            elif event := find_abstention(run.hosted.compiled, command, meter.stopped_stages):
                self.scheduler.on_reply(run, event, command.step)
            else:
                replay = replace(command.replay, batch_budget=meter.balance)
                self.scheduler.executor.run_step(run, replace(command, replay=replay))
        except Exception as error:  # noqa: BLE001 - an error breaks only its own run
            self.interrupt(run, error)

    def on_store_work(self, run: ManagedRun[P], command: StoreWork) -> None:
        """Read or compare stored outputs, or stop child runs, in the background."""
        self._tasks.spawn(self._use_store(run, command))

    async def _stop(self, run_id: str, command: StopChildren) -> ChildrenStopped:
        await stop_children(self.logs, run_id, command.children, command.position)
        if not command.listed:
            return ChildrenStopped(command.call, ())
        state = await self.logs.fold(run_id)  # The live state may be ahead of the store.
        effects = await read_listed(self.logs, state, set(command.listed))
        return ChildrenStopped(command.call, effects)

    async def _use_store(self, run: ManagedRun[P], command: StoreWork) -> None:
        try:
            if isinstance(command, ReadCommit):
                record = await run.outputs.fetch_record(command.position)
                event: AnyEvent = CommitRead(command.call, record.output)
            elif isinstance(command, StopChildren):
                event = await self._stop(run.run_id, command)
            elif isinstance(command, CountFields):
                event = await self._counter.count(run, command)
            else:
                event = await self._counter.keys(run, command)
        except Exception as error:  # noqa: BLE001 - an error breaks only its own run
            self.interrupt(run, error)
        else:
            self.appends.after(self.scheduler.on_reply, run, event, command.step)

    def on_spending(self, run: ManagedRun[P]) -> None:
        """Charge the accounts of a run that has advanced or left."""
        self.accounts.note(run)

    def on_load(self, run: ManagedRun[P], notice: LoadNotice) -> None:
        """Report that a call of a batch's run was slow, refused or timed out."""
        self.on_notice(run.run_id, notice)

    def on_effect(self, run: ManagedRun[P]) -> None:
        """Report that a batch's run has started an effect."""
        self.on_notice(run.run_id, "effect")

    def on_ending(self, run: ManagedRun[P]) -> None:
        """Cancel the child runs of a run that is about to end, then append its end."""
        self.appends.end(run)

    def on_event(self, run: ManagedRun[P], announce: Announce) -> None:
        """Pass an event of a run to its followers."""
        self._followers.on_event(run, announce)

    def on_finished(self, run: ManagedRun[P]) -> None:
        """Report a finished run to its followers."""
        self._followers.on_finished(run)

    def on_waiting(self, run: ManagedRun[P]) -> None:
        """Notify a run's followers that it has started a long wait or was released."""
        self._followers.on_waiting(run)

    def on_refused(self, run: ManagedRun[P], answer: AppendAnswer | StoreError) -> None:
        """Handle a run that was dropped because the store rejected its append."""
        run_id = run.run_id
        if isinstance(answer, StoreError):
            self.on_broken(run, answer)
        elif answer.kind is AnswerKind.FOREIGN:
            self._fail(run, self.logs.foreign_key_error(run_id))
        elif answer.kind is AnswerKind.NO_BLOB:
            self._fail(
                run,
                LogCorrupted(
                    f"run {run_id}: a blob that its log refers to is missing from the store",
                    run_id=run_id,
                    index=answer.index,
                ),
            )
        else:
            _log.info(
                "run %s: the store rejected an append (%s); reading the log again",
                run_id,
                answer.kind.value,
                extra={"run_id": run_id},
            )
            has_lost = (
                answer.kind in {AnswerKind.MOVED, AnswerKind.MISSING}
                or answer.token.epoch < run.machine.token.epoch
            )
            self._restorer.recover_again(
                run,
                (
                    f"the store replied {answer.kind.value} to the append of record "
                    f"{run.acknowledged.index}"
                )
                if has_lost
                else "",
            )

    def on_broken(self, run: ManagedRun[P], error: Exception) -> None:
        """Handle a run that was dropped because of an error."""
        if isinstance(error, OwnershipLost) or (
            self._registry.persistent
            and isinstance(error, StoreError)
            and not isinstance(error, LogCorrupted)
        ):
            self._restorer.recover_again(run)
        else:
            self._fail(run, error)

    def interrupt(self, run: ManagedRun[P], error: Exception) -> None:
        """Stop a run because its executor cannot continue it."""
        if not run.is_gone:
            self.scheduler.drop(run)
            self.on_broken(run, error)

    def _fail(self, run: ManagedRun[P], error: Exception) -> None:
        if self._registry.persistent:
            _log.error(
                "run %s: cannot resume", run.run_id, exc_info=error, extra={"run_id": run.run_id}
            )
        self._restorer.on_run_left(run)
        for follower in run.followers:
            follower.on_failed(run.run_id, error, run)
        self._parker.park_soon(run.run_id, error)

    def on_timer(self, due: float) -> None:
        """Arrange for `Scheduler.tick` to be called by the Unix time `due`."""
        if self._timer is not None:
            if self._timer_at <= due:
                return
            self._timer.cancel()
        self._timer_at = due
        self._timer = asyncio.get_running_loop().call_later(
            max(0.0, due - self._clock()), self._tick
        )

    def _tick(self) -> None:
        self._timer = None
        self.appends.after(self.scheduler.tick)
        self._unloader.tick()
        if (due := self.scheduler.next_tick) is not None:
            self.on_timer(due)

    def _update_mirrors(
        self,
        taken: Sequence[tuple[ManagedRun[P], AppendEntry]],
        answers: Sequence[AppendAnswer | StoreError],
    ) -> None:
        """Update the user's checkpoint store before the runs continue."""
        for item, answer in zip(taken, answers, strict=True):
            if isinstance(answer, AppendAnswer) and answer.kind is AnswerKind.APPENDED:
                self._tasks.spawn(self._mirror_append(item, answer))
            else:
                self.scheduler.on_appended([item], [answer])

    async def _mirror_append(
        self, item: tuple[ManagedRun[P], AppendEntry], answer: AppendAnswer
    ) -> None:
        run = item[0]
        ready = item[0].ready
        assert ready is not None
        assert self._mirror is not None
        await self._mirror.follow(run.state, run.outputs, ready.index, ready.decided)
        self.scheduler.on_appended([item], [answer])

    # --- shutdown ---

    async def stop_if_idle(self) -> None:
        """End the background tasks if no run is left. They start again with the next run."""
        if not self.run_count:
            await self.accounts.flush(self.scheduler.drain_s)
        if self._queue.is_reading and not self.run_count:
            await self._queue.stop()
        await self._restorer.stop_if_idle()

    async def close(self) -> int:
        """Suspend all runs gracefully, recording in their logs that they are waiting for an owner.

        Returns:
            The number of runs that were not released within twice `drain_s`.
        """
        self.appends.after(self.scheduler.drain)
        for run_id in list(self.unloaded):
            for follower in self._restorer.remove_unloaded(run_id).followers:
                follower.on_failed(run_id, self._registry.closed_error(run_id), None)
        for pending in self.pending.values():
            pending.wake()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(2 * self.scheduler.drain_s):
                while self.run_count:  # noqa: ASYNC110 - a run can leave in many ways
                    await asyncio.sleep(_CLOSE_POLL_S)
        left = list(self.runs.values())
        for pending in list(self.pending.values()):
            self._restorer.give_up(pending, self._registry.closed_error(pending.run_id))
        for run in left:
            self.scheduler.drop(run)
            self._restorer.on_run_left(run)
            for follower in run.followers:
                follower.on_failed(run.run_id, self._registry.closed_error(run.run_id), run)
        await self.accounts.flush(self.scheduler.drain_s)
        if self._timer is not None:
            self._timer.cancel()
        self.scheduler.appends.clear()  # otherwise a cancelled batch would start the next one
        tasks = self._tasks.cancel()
        await asyncio.gather(
            self._queue.stop(), self._watcher.close(), *tasks, return_exceptions=True
        )
        return len(left)


def _now() -> float:
    return time.time()
