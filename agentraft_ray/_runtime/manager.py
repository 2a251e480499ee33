"""The run manager, which handles the life cycle of runs.

It submits, claims and restores runs, detects lost log records, applies commands and adopts runs
whose owner has died. The in-process coordinator, the coordinator actor, the command line and the
HTTP server all use `RunManager`. They differ in the executor, in how pipelines are found, and in
their followers.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import math
import random
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Sequence
from functools import partial
from typing import Any, Generic, NamedTuple, TypeVar

from agentraft_ray._protocol.machine import RunMachine
from agentraft_ray._protocol.messages import Announce
from agentraft_ray._protocol.plan import Plan, plan_of
from agentraft_ray._protocol.records import (
    RunParked,
    Wait,
    needs_human,
    needs_operator,
    waits_only_for_humans,
)
from agentraft_ray._protocol.state import RunState
from agentraft_ray._runtime.append_queue import AppendQueue
from agentraft_ray._runtime.command_queue import QueueReader
from agentraft_ray._runtime.commands import cancel_if_abandoned, command_event, wake_parent
from agentraft_ray._runtime.compiled_pipeline import HostedPipeline
from agentraft_ray._runtime.lease import Owner
from agentraft_ray._runtime.log_watcher import Condition, LogWatcher
from agentraft_ray._runtime.managed_run import (
    Follower,
    ManagedRun,
    PendingRun,
    PipelineFinder,
    RunReport,
    RunRequest,
)
from agentraft_ray._runtime.observers import Mirror
from agentraft_ray._runtime.outputs import RunOutputs
from agentraft_ray._runtime.recovery import Recovery, check_outputs_readable, rewound_record
from agentraft_ray._runtime.run_log import (
    MAX_REMEMBERED_RUNS,
    Acknowledged,
    AcknowledgedLogs,
    PendingSubmission,
    RunLogs,
    append_entry,
    conflict,
    is_partial,
    is_same,
)
from agentraft_ray._runtime.scheduler import Executor, Scheduler
from agentraft_ray._util.throttled_log import ThrottledWarning
from agentraft_ray.checkpoint.base import (
    Admission,
    Answer,
    AnswerKind,
    AppendEntry,
    Command,
    RunMeta,
)
from agentraft_ray.errors import (
    AgentRaftError,
    DurabilityUnverified,
    FingerprintMismatch,
    LogCorrupted,
    LogRewound,
    OwnershipLost,
    RunExpired,
    RunNotFound,
    RunWaiting,
    StoreError,
    StoreFull,
    StoreUnavailable,
)
from agentraft_ray.result import Commits
from agentraft_ray.telemetry._tracing import RunTrace, traced, tracing

__all__ = ["OUTAGES", "Adoption", "AtCapacity", "RunManager"]

_log = logging.getLogger("agentraft_ray")

P = TypeVar("P", bound=HostedPipeline)
V = TypeVar("V")

OUTAGES = (StoreUnavailable, StoreFull, DurabilityUnverified)
"""Store failures that end automatically or after a repair."""

_MAX_RECOVERIES = 64  # The number of logs that are read concurrently.
_MAX_APPEND_RUNS = 256  # The number of runs in one call of `append_many`.
_CHUNK = 500  # The number of runs in one store call.
_CLAIM_PAUSE_S = 0.05
_CLOSE_POLL_S = 0.01
# The type of a marker in a run's event stream. New listeners receive the events after it.
_ATTACHED = "attached"


class AtCapacity(StoreUnavailable):
    """The error for a submission that was rejected because the manager holds `max_runs` runs."""


class Adoption(NamedTuple):
    """The result of `RunManager.adopt_orphans`.

    Attributes:
        adopted: The number of ownerless runs that the manager is resuming.
        live_owners: The owners whose runs were skipped because their lease is still valid.
    """

    adopted: int
    live_owners: set[str]


class _Watch(NamedTuple):
    """The change in the store to wait for before trying again to take ownership of a run."""

    condition: Condition
    timeout_s: float | None = None


class RunManager(Generic[P]):
    """The manager of one owner's runs on one event loop.

    The host must hold the owner's lease while the manager has runs.

    Args:
        logs: The store and its cipher.
        owner: The identity under which runs are claimed.
        make_executor: Returns the executor, which reports to `scheduler` of the given manager.
        find_pipeline: Finds the pipeline of a run that was not submitted with one.
        persistent: True for a service, which keeps runs without followers and waits through store
            outages. Otherwise a run is held only while it has a follower, and a store outage is
            reported to the follower.
        max_runs: The number of runs above which submissions wait. Runs that wait for a human do not
            count. None means no limit.
        capacity_wait_s: How long a submission waits for capacity before it fails with `AtCapacity`.
        known: The acknowledged lengths of logs, if they are shared with other managers.
        mirror: A checkpoint store to update after each append.
        collects_commits: Whether reports include the verdict of each step.
        on_event: Called with the events of all runs.
        clock: Returns seconds since the epoch. Timers use the running event loop.
        poll_s: Overrides the interval at which the store is polled, for simulations.
        drain_s: Overrides the time in which a run must stop, for simulations.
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
        clock: Callable[[], float] | None = None,
        poll_s: float | None = None,
        drain_s: float | None = None,
    ) -> None:
        self.logs = logs
        self.store = logs.store
        self.owner = owner
        self._find_pipeline = find_pipeline
        self._persistent = persistent
        self._max_runs = max_runs
        self._capacity_wait_s = capacity_wait_s
        self._at_capacity = ThrottledWarning()
        self._mirror = mirror
        self._collects_commits = collects_commits
        self._on_event = on_event
        self._clock = clock or _now
        self._max_remembered = max(max_runs or 0, MAX_REMEMBERED_RUNS)
        self.known = known or AcknowledgedLogs(self._max_remembered)
        self.recovery = Recovery(logs, owner.id, self.known)
        self.pending: dict[str, PendingRun[P]] = {}
        self.admitting: dict[str, int] = {}  # the number of submissions in flight, by run id
        # The reason why a run's pipeline is unavailable, by run id.
        self.stuck: OrderedDict[str, str] = OrderedDict()
        # Runs that ended recently. See `resume_lost`.
        self._ended: OrderedDict[str, None] = OrderedDict()
        # Runs whose creation may have been written. Kept separately, so that the many ended runs do
        # not evict them.
        self._unconfirmed: OrderedDict[str, None] = OrderedDict()
        # Runs that were left to another owner or had already finished.
        self._yielded: OrderedDict[str, None] = OrderedDict()
        # Runs that appeared in the queue while they were being created.
        self._missed: set[str] = set()
        # Runs that have waited for a human. Most of them are still waiting.
        self._resting: set[ManagedRun[P]] = set()
        # Runs with an unreported wait, and whether to check each one's owner.
        self._unreported: dict[ManagedRun[P], bool] = {}
        self._reporter: asyncio.Task[None] | None = None
        self._has_left = asyncio.Event()
        self._recoveries = asyncio.Semaphore(_MAX_RECOVERIES)
        self._tasks: set[asyncio.Task[None]] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0
        self._watcher = LogWatcher(self.store, poll_s)
        self.poll_s = self._watcher.poll_s
        self._has_watched = False
        self._queue = QueueReader(
            self.store, owner, self.poll_s, lambda: bool(self.held), self.deliver, self._check_all
        )
        self.scheduler: Scheduler[ManagedRun[P]] = Scheduler(
            self._clock, logs.cipher, make_executor(self), self, drain_s
        )
        self.runs = self.scheduler.runs
        self.appends = AppendQueue(
            self.scheduler,
            logs,
            _MAX_APPEND_RUNS,
            self.spawn,
            None if mirror is None else self._mirrored,
        )

    @property
    def held(self) -> int:
        """The number of runs that are active, being restored or watched, or being created."""
        return len(self.runs) + len(self.pending) + len(self.admitting)

    def holds(self, run_id: str) -> bool:
        """Return True if the run is active here, being restored or watched, or being created."""
        return run_id in self.runs or run_id in self.pending or run_id in self.admitting

    # --- submitting ---

    async def submit(self, submissions: Sequence[RunRequest[P]]) -> list[bool | AgentRaftError]:
        """Start or continue runs. New runs are created and claimed in one durable write.

        Returns:
            For each submission, whether it created its run, or the error that rejected it, such as
            RunIdConflict or `AtCapacity`.
        """
        answers: dict[int, bool | AgentRaftError] = {}
        new: list[tuple[int, RunRequest[P]]] = []
        for at, request in enumerate(submissions):
            if self._persistent and self.scheduler.is_draining:
                answers[at] = self._closed_error(request.run_id)
            elif request.task is None or request.run_id in self.runs:
                answers[at] = self._conflict(request) or self._attach(request)
            else:
                new.append((at, request))
        count = (
            len(new)
            if self._max_runs is None
            else await self._capacity_for(
                [run_request for _, run_request in new], may_wait=not answers
            )
        )
        for at, _ in new[count:]:
            answers[at] = AtCapacity(
                f"the coordinator is at its limit of {self._max_runs:,} runs in progress. Submit "
                "again when some of them have ended.",
                url="",
            )
        if count:
            answers |= await self._admit(new[:count])
        return [answers[at] for at in range(len(submissions))]

    def _conflict(self, request: RunRequest[P]) -> AgentRaftError | None:
        if request.task is None or request.hosted is None:
            return None
        state = self.runs[request.run_id].state
        if (
            is_same(request.task, state.task)
            and request.hosted.fingerprint == state.plan.fingerprint
        ):
            return None
        return conflict(request.run_id, (state.task, state.plan), request.task, request.hosted.plan)

    async def _capacity_for(self, new: Sequence[RunRequest[P]], *, may_wait: bool) -> int:
        """Return how many submissions fit within `max_runs`, waiting briefly if none does."""
        assert self._max_runs is not None
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._capacity_wait_s
        while self.held + len(new) > self._max_runs:
            self._resting = {
                run for run in self._resting if not run.is_gone and run.state.parked is not None
            }
            free, count = self._max_runs - self.held + len(self._resting), 0
            for request in new:
                free -= request.run_id not in self.pending
                if free < 0:
                    break
                count += 1
            if count < len(new):
                self._at_capacity.log(
                    "Submissions are waiting because %d runs are in progress. Raise the setting "
                    "max_runs.",
                    self._max_runs,
                )
            if count or not new or not may_wait or loop.time() >= deadline:
                return count
            self._has_left.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(deadline):
                    await self._has_left.wait()
        return len(new)

    async def _admit(
        self, new: Sequence[tuple[int, RunRequest[P]]]
    ) -> dict[int, bool | AgentRaftError]:
        admissions = [self._admission(run_request) for _, run_request in new]
        lapses = self.owner.lapses
        stored = await self._write_admissions(admissions)
        answers: dict[int, bool | AgentRaftError] = {}
        # Start the newly created runs first, without awaiting in between. Otherwise a recovery
        # could advance one of them while the log of another run is being read.
        for (at, request), admission, answer in sorted(
            zip(new, admissions, stored, strict=True), key=lambda entry: _exists(entry[2])
        ):
            is_missed = request.run_id in self._missed
            self._missed.discard(request.run_id)
            try:
                await admission.settle(answer)
            except AgentRaftError as error:
                answers[at] = error
                # The run may have been created anyway, under a lease that excludes other owners.
                if isinstance(answer, OUTAGES):
                    self._note(self._unconfirmed, request.run_id, None)
                continue
            answers[at] = admission.created
            # If the lease has lapsed, another owner may have claimed the run.
            is_ours = admission.is_claimed and self.owner.lapses == lapses
            if is_ours and request.run_id not in self.runs and request.run_id not in self.pending:
                self._start_new(request, admission, is_missed=is_missed)
                continue
            # A recovery in progress may have looked for the run before it was created.
            if admission.is_claimed:
                self._note(self._unconfirmed, request.run_id, None)
            self._attach(request)
        return answers

    def _admission(self, request: RunRequest[P]) -> PendingSubmission:
        assert request.task is not None
        assert request.hosted is not None
        plan = (
            request.hosted.plan
            if request.budget is None
            else request.hosted.plan.within(request.budget)
        )
        # A known run is restored, which detects a lost log.
        owner = self.owner.id if self.known.get(request.run_id) is None else ""
        return PendingSubmission(
            self.logs, request.run_id, request.task, plan, owner, request.trace, tracing()
        )

    async def _write_admissions(
        self, admissions: Sequence[PendingSubmission]
    ) -> list[Admission | StoreError]:
        admitting, new_runs = self.admitting, [admission.new for admission in admissions]
        for new in new_runs:
            admitting[new.run_id] = admitting.get(new.run_id, 0) + 1
        try:
            return await self.store.admit_many(new_runs)
        except asyncio.CancelledError:
            if not self._persistent:
                with contextlib.suppress(AgentRaftError, TimeoutError):
                    async with asyncio.timeout(self.scheduler.drain_s):
                        for admission in admissions:
                            await self._park_unconfirmed(admission.state)
            raise
        finally:
            for new in new_runs:
                if left := admitting.pop(new.run_id) - 1:
                    admitting[new.run_id] = left

    async def _park_unconfirmed(self, admitted: RunState) -> None:
        """Mark a run as waiting for an owner after the call that submitted it was cancelled.

        The store may still create the run under this manager's lease, which would keep other owners
        from resuming it.
        """
        logs, run_id = self.logs, admitted.run_id
        # The store processes this after the first submission.
        await logs.admit(run_id, admitted.task, admitted.plan)
        state = await logs.fold(run_id)
        if (
            state.token.owner == self.owner.id
            and run_id not in self.runs
            and run_id not in self.pending
        ):
            machine = RunMachine(state, encrypt=logs.cipher.encrypt, listening=False)
            machine.drain(self._clock())
            if (ready := machine.take_ready()) is not None:
                await self.store.append(append_entry(run_id, ready, logs.cipher))

    def _start_new(
        self, request: RunRequest[P], admission: PendingSubmission, *, is_missed: bool
    ) -> None:
        assert request.hosted is not None
        state, commits = admission.state, self._new_commits()
        if commits is not None:
            commits.expect(state.plan.size)
        run = self._new_run(
            PendingRun(request.run_id, request.followers()),
            request.hosted,
            state,
            admission.trace,
            commits,
        )
        for follower in run.listeners:
            follower.attached(run.run_id, state.index, state)
        self.appends.after(self.scheduler.adopt, run)
        if is_missed:
            self.spawn(self._check_quietly(run.run_id))

    def _new_run(
        self,
        pending: PendingRun[P],
        hosted: P,
        state: RunState,
        trace: RunTrace | None,
        commits: Commits | None,
    ) -> ManagedRun[P]:
        run = ManagedRun(
            hosted,
            state,
            self.store,
            self.logs.cipher,
            trace,
            followers=pending.followers,
            context=pending.context,
            listening=self._on_event is not None,
        )
        run.commits, run.lapses = commits, self.owner.lapses
        self._queue.start()
        # A user may retry a child after its parent has ended.
        if (parent := state.task.parent) and not state.was_reopened:
            self.spawn(
                self._through_outages(partial(cancel_if_abandoned, self.logs, run.run_id, parent))
            )
        return run

    def _new_commits(self) -> Commits | None:
        return Commits() if self._collects_commits else None

    # --- following ---

    def _attach(self, request: RunRequest[P]) -> bool:
        """Follow an existing run, restoring it if needed. Return False, as no run is created."""
        run = self.runs.get(request.run_id)
        if (
            run is not None
            and request.restart
            and run.state.parked is not None
            and not run.is_draining
        ):
            self.restart(request.run_id, request.hosted)
            run = None
        if run is None or (run.is_draining and not self.scheduler.is_draining):
            self._add_pending(
                PendingRun(
                    request.run_id, request.followers(), request.hosted, passive=request.passive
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
            self.appends.after(self.scheduler.take, run.run_id, ())
        if run.announced_waits is not None and run.ready is None and not run.is_gone:
            self._report_wait_soon(run, checks_owner=True)
        else:
            # If the run still waits after its current append, all followers are notified.
            run.announced_waits = None

    def release(self, run_id: str, follower: Follower) -> bool:
        """If this is a run's only follower, suspend the run gracefully and return True.

        The follower is notified when the run has been released.
        """
        pending, run = self.pending.get(run_id), self.runs.get(run_id)
        if pending is not None and list(pending.followers) == [follower]:
            pending.is_released = True
            pending.wake()
            return True
        if run is not None and list(run.followers) == [follower]:
            self.appends.after(self.scheduler.release, run)
            return True
        return False

    def unfollow(self, run_id: str, follower: Follower) -> None:
        """Stop notifying a follower.

        Unless the manager is persistent, a run without followers is dropped as if its owner had
        died.
        """
        pending, run = self.pending.get(run_id), self.runs.get(run_id)
        if pending is not None and follower in pending.followers:
            del pending.followers[follower]
            if not pending.followers and not self._persistent:
                self._forget(pending)
                if pending.task is not None:
                    pending.task.cancel()
        if run is not None and follower in run.followers:
            run.remove(follower)
            self._drop_if_unfollowed(run)

    def _drop_if_unfollowed(self, run: ManagedRun[P]) -> None:
        if not run.followers and not self._persistent:
            self.scheduler.drop(run)
            self._left(run)

    # --- restoring ---

    def recover(
        self, run_ids: Iterable[str], hosted: P | None = None, *, passive: bool = False
    ) -> int:
        """Restore runs as soon as this manager can own them, and return how many are new to it.

        See `RunRequest` for `passive`.
        """
        return sum(
            self._add_pending(PendingRun(run_id, {}, hosted, passive=passive))
            for run_id in run_ids
            if run_id not in self.runs
        )

    def restart(self, run_id: str, hosted: P | None = None) -> None:
        """Stop an active run and restore it from its log, optionally with another pipeline."""
        run = self.runs.get(run_id)
        if run is not None:
            self.scheduler.drop(run)
            self._recover_again(run, hosted=hosted)

    def _recover_again(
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
        )
        pending.yields_until = (
            asyncio.get_running_loop().time() + run.hosted.compiled.limits.verifier_park_retry_s
        )
        self._add_pending(pending)

    def _add_pending(self, new: PendingRun[P]) -> bool:
        """Start restoring a run and return True, or merge `new` into a restoration in progress."""
        pending = self.pending.setdefault(new.run_id, new)
        if pending is not new:
            pending.hosted, pending.rewound = (
                pending.hosted or new.hosted,
                pending.rewound or new.rewound,
            )
            pending.is_released = pending.is_released and new.is_released
            for follower, listens in new.followers.items():
                pending.followers[follower] = listens or pending.followers.get(follower, False)
            if pending.passive and not new.passive:
                pending.passive = False
                pending.wake()
        self._start_restoring(pending)
        return pending is new

    def _start_restoring(self, pending: PendingRun[P]) -> None:
        # If the run is still draining, restoring starts when it has been released.
        if pending.task is None and pending.run_id not in self.runs:
            pending.task = self.spawn(self._restore(pending))
            # Notify the followers if the task is cancelled.
            pending.task.add_done_callback(
                lambda _: self._give_up(pending, self._closed_error(pending.run_id))
            )

    async def _restore(self, pending: PendingRun[P]) -> None:
        run_id = pending.run_id
        while self.pending.get(run_id) is pending:
            hosted, pending.is_stale = pending.hosted, False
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
                    self._note(self.stuck, run_id, str(error))
                    self._give_up(pending, error)
            except Exception as error:  # noqa: BLE001 - reported to the followers
                if (
                    not isinstance(error, OUTAGES)
                    or not (self._persistent or pending.passive)
                    or self._is_leaving(pending)
                ):
                    self._give_up(pending, self._explained(run_id, error))
                    self._park_soon(run_id, error)
                    continue
                if not pending.has_warned:
                    _log.warning(
                        "run %s is waiting for its store: %s",
                        run_id,
                        error,
                        extra={"run_id": run_id},
                    )
                pending.has_warned = True
                await asyncio.sleep(self.poll_s)

    def _is_leaving(self, pending: PendingRun[P]) -> bool:
        return pending.is_released or self.scheduler.is_draining

    def _explained(self, run_id: str, error: Exception) -> Exception:
        """Convert RunNotFound to LogRewound if this process has seen the run's log before.

        A persistent manager (a service) returns the error unchanged, because its clients submit
        such a run again.
        """
        known = self.known.get(run_id)
        if not isinstance(error, RunNotFound) or known is None or self._persistent:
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
        meta = await self.logs.meta(run_id)
        if meta.status == "finished":
            await self._report_from_log(pending, meta)
            return None
        if pending.is_released or (self.scheduler.is_draining and self._persistent):
            self._give_up(pending, self._closed_error(run_id))
            return None
        admitted = await self.logs.admitted(run_id)
        hosted = await self._pipeline_for(pending, plan_of(admitted.plan))
        pending.rewound = pending.rewound or self.recovery.lost(run_id, meta)
        if (
            pending.passive
            and not pending.rewound
            and (watch := await self._reason_to_yield(pending, meta)) is not None
        ):
            return watch
        trace, lapses = traced(hosted.plan, run_id, admitted.trace), self.owner.lapses
        answer = await self.recovery.claim(run_id, meta, trace)
        if answer.kind is AnswerKind.LEASED:
            return self._wait_for_owner(pending, answer.token.owner)
        if answer.kind is AnswerKind.FOREIGN:
            raise self.logs.foreign_key_error(run_id)
        if answer.kind is AnswerKind.APPENDED:
            await self._start_claimed(pending, hosted, answer, trace, lapses)
        else:
            await asyncio.sleep(_CLAIM_PAUSE_S * random.uniform(0.5, 1.5))  # noqa: S311 - jitter
        return None

    async def _pipeline_for(self, pending: PendingRun[P], admitted: Plan) -> P:
        """Return the pipeline with which to resume a run.

        Raises:
            FingerprintMismatch: No pipeline matches, or it cannot read the run's outputs.
        """
        hosted, run_id = pending.hosted, pending.run_id
        if hosted is None or hosted.fingerprint != admitted.fingerprint:
            try:
                hosted = await self._find_pipeline(admitted)
            except FingerprintMismatch as error:
                raise FingerprintMismatch(
                    f"run {run_id}: {error}", **error.fields | {"run_id": run_id}
                ) from error
        if self.known.get(run_id) is None:
            await check_outputs_readable(self.logs, run_id, hosted.compiled)
        return hosted

    async def _reason_to_yield(self, pending: PendingRun[P], meta: RunMeta) -> _Watch | None:
        """Decide whether to leave a waiting run to another owner.

        If so, return the change in the store to wait for. Return None if this manager should take
        ownership of the run.
        """
        if meta.status != "parked":
            return None
        state = await self.logs.fold(pending.run_id)
        waits, owner = state.parked or (), state.token.owner
        changed = Condition(lambda now: now.index != state.index)
        if needs_operator(waits):
            return _Watch(changed)
        is_free = (
            owner == self.owner.id or not waits or any(wait.kind == "drained" for wait in waits)
        )
        if (
            is_free
            or not await self.store.lease_alive(owner)
            or await self.store.inbox(pending.run_id)
        ):
            return None
        has_default = any(
            question.until for asked in state.questions.values() for question in asked.values()
        )
        left_s = (
            math.inf
            if waits_only_for_humans(waits) and not has_default
            else pending.yields_until - asyncio.get_running_loop().time()
        )
        if left_s <= 0:
            return None
        # The owner may have stopped holding the run without giving up its lease, so commands are
        # watched for as well.
        return _Watch(
            changed._replace(owner=owner, commands=True), None if left_s == math.inf else left_s
        )

    def _wait_for_owner(self, pending: PendingRun[P], owner: str) -> _Watch | None:
        run_id = pending.run_id
        # The run's owner will continue it, or else the manager that watches that owner.
        if not pending.followers and not pending.passive:
            self._note(self._yielded, run_id, None)
            self._forget(pending)
            return None
        if not pending.has_warned and not pending.passive:
            pending.has_warned = True
            message = (
                "run %s is owned by coordinator %s, which may have just died; waiting until its "
                "lease expires"
            )
            _log.log(
                logging.INFO if self._persistent else logging.WARNING,
                message,
                run_id,
                owner,
                extra={"run_id": run_id},
            )
        reports_outage = not self._persistent and not pending.passive
        return _Watch(
            Condition(
                lambda meta: meta.status != "open" or meta.token.owner != owner,
                owner,
                outage=reports_outage,
            )
        )

    async def _watch(self, pending: PendingRun[P], watch: _Watch) -> None:
        if self._is_leaving(pending):
            self._give_up(pending, self._closed_error(pending.run_id))
        elif not pending.is_stale:
            self._has_watched = True
            pending.watch = self._watcher.until(pending.run_id, watch.condition)
            try:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(watch.timeout_s):
                        await pending.watch
            finally:
                pending.watch = None

    async def _start_claimed(
        self,
        pending: PendingRun[P],
        hosted: P,
        claimed: Answer,
        trace: RunTrace | None,
        lapses: int,
    ) -> None:
        commits, run_id = self._new_commits(), pending.run_id
        state, commands, lost = await self.recovery.restore(
            run_id, claimed, None if commits is None else _noting(commits)
        )
        # Another owner may have claimed the run since the log was read.
        if self.owner.lapses != lapses:
            return
        del self.pending[run_id]
        self.stuck.pop(run_id, None)
        run = self._new_run(pending, hosted, state, trace, commits)
        for follower in run.listeners:
            follower.attached(run_id, state.index, None)
        if rewound := pending.rewound or lost:
            message = (
                "run %s: the store has lost acknowledged records (%s). The run waits until it is "
                "resumed"
            )
            _log.warning(message, run_id, rewound, extra={"run_id": run_id})
            run.rewound_at = state.index
            self.appends.after(self.scheduler.park, run, rewound_record(rewound))
        elif pending.is_released:
            self.runs[run_id] = run
            self.appends.after(self.scheduler.release, run)
        else:
            self._wake_parent_soon(run, commands)
            self.appends.after(self.scheduler.adopt, run, commands)
            if pending.is_stale:
                self.spawn(self._check_quietly(run_id))

    async def _report_from_log(self, pending: PendingRun[P], meta: RunMeta) -> None:
        run_id = pending.run_id
        if pending.followers:
            if meta.expired:
                message = (
                    f"run {run_id!r} has {meta.outcome} and its log has expired. Use a new run id "
                    "to run it again."
                )
                raise RunExpired(message, run_id=run_id, outcome=meta.outcome)
            commits = self._new_commits()
            state = await self.logs.fold(run_id, None if commits is None else _noting(commits))
            if state.finished is None:  # Another process has reopened the run in the meantime.
                return
            last, outputs = (
                state.plan.size - 1,
                RunOutputs(state, (None,), self.store, self.logs.cipher, 0),
            )
            output = (
                (await outputs.fetch((last,)))[last]
                if state.finished.outcome == "succeeded"
                else None
            )
            for follower, listens in list(pending.followers.items()):
                if listens:
                    follower.attached(run_id, state.index, None)
                follower.finished(RunReport(state, output, commits, None))
        self.known.forget(run_id)
        self._note(self._yielded, run_id, None)
        self._forget(pending)

    def _give_up(self, pending: PendingRun[P], error: Exception) -> None:
        run_id = pending.run_id
        if self.pending.get(run_id) is not pending:
            return
        self._forget(pending)
        for follower in list(pending.followers):
            follower.failed(run_id, error, None)
        if not pending.followers and not self._is_leaving(pending):
            # A passive search finds the runs of all pipelines that share the store.
            is_foreign = (
                pending.passive
                and isinstance(error, FingerprintMismatch)
                and "changed" not in error.fields
            )
            _log.log(
                logging.DEBUG if is_foreign else logging.WARNING,
                "run %s: cannot resume: %s",
                run_id,
                error,
                extra={"run_id": run_id},
            )

    def _forget(self, pending: PendingRun[P]) -> None:
        del self.pending[pending.run_id]
        if self._persistent:
            self.known.forget(pending.run_id)
        self._has_left.set()

    def _remember(self, run: ManagedRun[P]) -> None:
        # Keep track of a loss of records until the log itself records that loss.
        if run.acknowledged.index > run.rewound_at:
            self.recovery.remember(run)

    def _note(self, runs: OrderedDict[str, V], run_id: str, value: V) -> None:
        if self._persistent:
            runs[run_id] = value
            if len(runs) > self._max_remembered:
                runs.popitem(last=False)

    def _closed_error(self, run_id: str) -> AgentRaftError:
        if self._persistent:
            return StoreUnavailable(
                "this cluster was shut down. Submit the run to another cluster with the same "
                "store, or call resume_all there."
            )
        return RunWaiting(
            f"run {run_id}: this coordinator was closed, or another coordinator owns the run",
            run_id=run_id,
        )

    # --- commands and other owners ---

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
            elif run_id in self.admitting:
                self._missed.add(run_id)
        results = await asyncio.gather(*map(self._take_commands, active), return_exceptions=True)
        await self._check_owners(active)
        for result in results:
            if isinstance(result, BaseException):
                raise result

    async def _take_commands(self, run_id: str) -> None:
        run = self.runs.get(run_id)
        self._take(run, await self.store.inbox(run_id))

    def _take(self, run: ManagedRun[P] | None, commands: Sequence[Command]) -> None:
        """Pass commands to the scheduler, unless the run was released since they were read.

        The inbox is read again when the run is next claimed.
        """
        if commands and run is not None and not run.is_gone:
            self._wake_parent_soon(run, commands)
            self.appends.after(self.scheduler.take, run.run_id, commands)

    def _wake_parent_soon(self, run: ManagedRun[P], commands: Sequence[Command]) -> None:
        """Wake the run's parent, in case a command's sender failed before doing so."""
        if parent := run.state.task.parent:
            for command in commands:
                if (
                    command.id not in (run.seen or ())
                    and not command_event(run.run_id, command, self.logs.cipher).by_parent
                ):
                    self.spawn(
                        self._through_outages(
                            partial(wake_parent, self.logs, parent, run.run_id, command.id)
                        )
                    )

    async def _through_outages(self, work: Callable[[], Awaitable[None]]) -> None:
        """Retry a write until the store is available.

        Other store errors are ignored, because earlier calls have already reported them.
        """
        with contextlib.suppress(AgentRaftError):
            while True:
                with contextlib.suppress(*OUTAGES):
                    return await work()
                await asyncio.sleep(self.poll_s)

    async def _check_quietly(self, run_id: str) -> None:
        with contextlib.suppress(StoreError):  # After an error, the next sweep finds the commands.
            await self._take_commands(run_id)

    async def _check_all(self) -> None:
        run_ids = list(self.runs)
        for start in range(0, len(run_ids), _CHUNK):
            runs = {run_id: self.runs.get(run_id) for run_id in run_ids[start : start + _CHUNK]}
            for run_id, commands in (await self.store.inboxes(list(runs))).items():
                self._take(runs[run_id], commands)
            await self._check_owners(runs)
            await asyncio.sleep(0)  # Yield explicitly, because an in-memory store never does.

    async def _check_owners(self, run_ids: Iterable[str]) -> None:
        """Drop any of these waiting runs that another owner has claimed.

        A waiting run makes no appends, so its owner would not otherwise notice.
        """
        waiting = [
            run
            for run_id in run_ids
            if (run := self.runs.get(run_id)) is not None and run.state.parked is not None
        ]
        if waiting:
            await self.drop_taken_over(waiting)

    async def drop_taken_over(self, runs: Iterable[ManagedRun[P]] | None = None) -> int:
        """Stop runs that were taken over or lost log records, and queue them for recovery.

        Check `runs`, or all runs if it is None, and return the number dropped. May raise
        StoreError.
        """
        checked, lost = list(self.runs.values() if runs is None else runs), 0
        logs = [
            Acknowledged(run.acknowledged.token, run.acknowledged.index, run.acknowledged.head)
            for run in checked
        ]
        for run, log, meta in zip(
            checked, logs, await self.store.metas([run.run_id for run in checked]), strict=True
        ):
            if isinstance(meta, StoreError):
                raise meta
            if run.is_gone or (
                meta is not None and meta.token == run.machine.token and not log.lost(meta)
            ):
                continue
            self.scheduler.drop(run)
            self._recover_again(run, passive=run.is_reported and run.announced_waits is not None)
            lost += 1
        return lost

    # --- orphans ---

    async def adopt_orphans(
        self,
        select: Callable[[str, RunMeta], bool] = lambda *_: True,
        *,
        fingerprints: Collection[bytes] | None = None,
        watch_waiting: bool = False,
    ) -> Adoption:
        """Resume the unfinished runs whose owner has no lease.

        Incomplete forks and runs that are waiting for an operator are skipped.

        Args:
            select: Returns whether to consider a run.
            fingerprints: The pipelines whose runs are adopted. None means all.
            watch_waiting: Whether to also watch waiting runs that have a live owner, and continue
                them when they receive a command.

        Raises:
            StoreError: The store cannot be read.
        """
        count, alive = 0, {"": False}
        run_ids = [run_id for run_id in await self.store.open_runs() if not self.holds(run_id)]
        for start in range(0, len(run_ids), _CHUNK):
            part, free = run_ids[start : start + _CHUNK], []
            for run_id, meta in zip(part, await self.store.metas(part), strict=True):
                if (
                    not isinstance(meta, RunMeta)
                    or meta.status == "finished"
                    or not select(run_id, meta)
                ):
                    continue
                owner = meta.token.owner
                if owner not in alive:
                    alive[owner] = await self.store.lease_alive(owner)
                if not alive[owner] or (watch_waiting and meta.status == "parked"):
                    free.append((run_id, meta))
            wanted = await asyncio.gather(
                *(self._is_adoptable(run_id, meta, fingerprints) for run_id, meta in free)
            )
            adopted = [
                run_id for (run_id, _), is_wanted in zip(free, wanted, strict=True) if is_wanted
            ]
            count += self.recover(adopted, passive=watch_waiting)
        return Adoption(count, {owner for owner, is_alive in alive.items() if is_alive})

    async def _is_adoptable(
        self, run_id: str, meta: RunMeta, fingerprints: Collection[bytes] | None
    ) -> bool:
        # These errors are reported when the run is restored.
        with contextlib.suppress(LogCorrupted, RunNotFound, RunExpired):
            if is_partial((await self.logs.first_record(run_id)).forked_from, meta):
                return False
            if (
                fingerprints is not None
                and (await self.logs.admitted_plan(run_id)).fingerprint not in fingerprints
            ):
                return False
            if meta.status == "parked":
                record = await self.logs.record(run_id, meta.index - 1)
                return not (isinstance(record, RunParked) and needs_operator(record.waits))
        return True

    async def resume_lost(self) -> None:
        """Resume unfinished runs that the store assigns to this owner but the manager lacks.

        This happens when a promoted replica has missed the end of a run or another owner's claim,
        or when the reply to a submission or claim was lost. May raise StoreError.
        """
        ended, unconfirmed, yielded = self._ended, self._unconfirmed, self._yielded
        if not ended and not unconfirmed and not yielded:
            return
        run_ids = [
            run_id
            for run_id in await self.store.open_runs()
            if run_id in ended or run_id in unconfirmed or run_id in yielded
        ]
        for run_id, meta in zip(run_ids, await self.store.metas(run_ids), strict=True):
            if not isinstance(meta, RunMeta) or meta.status == "finished":
                continue
            if meta.token.owner == self.owner.id or (
                meta.status == "open" and (run_id in ended or run_id in unconfirmed)
            ):
                for noted in (ended, unconfirmed, yielded):
                    noted.pop(run_id, None)
                if self.recover([run_id]):
                    message = (
                        "run %s is being resumed, because the store lost its last records or "
                        "wrote them without replying"
                    )
                    _log.warning(message, run_id, extra={"run_id": run_id})

    # --- calls from the scheduler and the executor ---

    def on_append(self) -> None:
        """Schedule a write of the scheduler's new appends."""
        self.appends.want()

    def on_ending(self, run: ManagedRun[P]) -> None:
        """Cancel the child runs of a run that is about to end, then append its end."""
        self.appends.end(run)

    def on_event(self, run: ManagedRun[P], announce: Announce) -> None:
        """Pass an event of a run to its followers."""
        if announce.type == _ATTACHED:
            follower = run.joining.pop(0)
            if follower in run.followers:
                if follower not in run.listeners:
                    run.listeners = [*run.listeners, follower]
                follower.attached(run.run_id, run.acknowledged.index, None)
            return
        if self._on_event is not None:
            self._on_event(run.run_id, announce)
        for follower in run.listeners:
            follower.event(run.run_id, announce)

    def on_finished(self, run: ManagedRun[P]) -> None:
        """Report a finished run to its followers."""
        state, last = run.state, run.state.plan.size - 1
        assert state.finished is not None
        self._note(self._ended, run.run_id, None)
        self._left(run)
        if not run.followers:
            return
        has_output = state.finished.outcome == "succeeded"
        output = run.outputs.cached_outputs((last,)).get(last) if has_output else None
        if has_output and output is None:  # The output was too large to stay in memory.
            self._add_pending(
                PendingRun(run.run_id, dict.fromkeys(run.followers, False), run.hosted)
            )
            return
        report = RunReport(state, output, run.commits, run)
        for follower in run.followers:
            follower.finished(report)

    def on_waiting(self, run: ManagedRun[P]) -> None:
        """Notify a run's followers that it has started a long wait or was released."""
        if not run.is_gone:
            self._report_wait_soon(run, checks_owner=False)
            return
        self._left(run)
        for follower in run.followers:
            if follower.waiting(run):
                follower.failed(run.run_id, self._closed_error(run.run_id), run)

    def _report_wait_soon(self, run: ManagedRun[P], *, checks_owner: bool) -> None:
        run.is_reported = False
        self._unreported[run] = checks_owner or self._unreported.get(run, False)
        if self._reporter is None or self._reporter.done():
            self._reporter = self.spawn(self._report_waits())

    async def _report_waits(self) -> None:
        """Check and report new waits in batches, so that the reads do not delay commands."""
        while self._unreported:
            batch = {
                run: self._unreported.pop(run)
                for run in list(itertools.islice(self._unreported, _CHUNK))
            }
            inboxes: dict[str, list[Command]] = {}
            with contextlib.suppress(StoreError):
                inboxes = await self.store.inboxes([run.run_id for run in batch if run.followers])
                await self._check_owners(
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
            self._wake_parent_soon(run, commands)
            self.appends.after(self.scheduler.take, run.run_id, commands)
            return
        run.is_reported = True
        for follower in list(run.followers):
            if not follower.waiting(run):
                run.remove(follower)
        self._drop_if_unfollowed(run)
        if not run.is_gone:
            self._rest(run)

    def _rest(self, run: ManagedRun[P]) -> None:
        if needs_human(run.state.parked or (), run.machine.wake_at):
            if self._max_runs is not None:
                self._resting.add(run)
                self._has_left.set()
        elif run.machine.wake_at is None:
            asyncio.get_running_loop().call_later(
                run.hosted.compiled.limits.verifier_park_retry_s, self._retry_verifier, run
            )

    def _retry_verifier(self, run: ManagedRun[P]) -> None:
        if not run.is_gone and run.state.parked is not None and not run.is_draining:
            self.restart(run.run_id)

    def on_refused(self, run: ManagedRun[P], answer: Answer | StoreError) -> None:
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
            self._recover_again(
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
            self._persistent
            and isinstance(error, StoreError)
            and not isinstance(error, LogCorrupted)
        ):
            self._recover_again(run)
        else:
            self._fail(run, error)

    def may_be_taken_over(self, run: ManagedRun[P]) -> bool:
        """Return True if the lease's renewal is overdue, or the lease has lapsed.

        Another owner may then have the run, so steps must first await `confirm_ownership`.
        """
        return self.owner.is_late or self.owner.lapses != run.lapses

    async def confirm_ownership(self, run: ManagedRun[P]) -> None:
        """Wait until the lease is renewed and this manager is known to own the run.

        Raises:
            OwnershipLost: Another coordinator has claimed the run.
            StoreError: The store cannot be reached.
        """
        if self.owner.is_late:
            await self.owner.alive()
        lapses, run_id = self.owner.lapses, run.run_id
        if lapses == run.lapses:
            return
        meta = await self.logs.meta(run_id)
        if meta.token != run.machine.token:
            raise OwnershipLost(
                f"run {run_id} was taken over by coordinator {meta.token.owner}",
                run_id=run_id,
                owner=meta.token.owner,
            )
        run.lapses = lapses

    def interrupt(self, run: ManagedRun[P], error: Exception) -> None:
        """Stop a run because its executor cannot continue it."""
        if not run.is_gone:
            self.scheduler.drop(run)
            self.on_broken(run, error)

    def _fail(self, run: ManagedRun[P], error: Exception) -> None:
        if self._persistent:
            _log.error(
                "run %s: cannot resume", run.run_id, exc_info=error, extra={"run_id": run.run_id}
            )
        self._left(run)
        for follower in run.followers:
            follower.failed(run.run_id, error, run)
        self._park_soon(run.run_id, error)

    def _park_soon(self, run_id: str, error: Exception) -> None:
        """Mark a run that this manager cannot continue as waiting for an operator.

        Otherwise it would look active under this manager's lease, and nobody could claim or cancel
        it.
        """
        if self._persistent and not self.scheduler.is_draining:
            wait = Wait("poisoned", f"its coordinator failed with {type(error).__name__}")
            self.spawn(self._through_outages(partial(self._park_given_up, run_id, wait)))

    async def _park_given_up(self, run_id: str, wait: Wait) -> None:
        while (
            meta := await self.logs.meta(run_id)
        ).status == "open" and meta.token.owner == self.owner.id:
            state = await self.logs.fold(run_id)
            if self.holds(run_id) or state.token != meta.token or state.finished is not None:
                return
            machine = RunMachine(state, encrypt=self.logs.cipher.encrypt, listening=False)
            machine.persist(RunParked.on([wait], self._clock()))
            ready = machine.take_ready()
            assert ready is not None
            if (
                await self.store.append(append_entry(run_id, ready, self.logs.cipher))
            ).kind is not AnswerKind.MOVED:
                return

    def _left(self, run: ManagedRun[P]) -> None:
        if self._persistent or (
            run.state.finished is not None and run.acknowledged.index == run.state.index
        ):
            self.known.forget(run.run_id)
        else:
            self._remember(run)
        self._resting.discard(run)
        self._has_left.set()
        if (successor := self.pending.get(run.run_id)) is not None:
            self._start_restoring(successor)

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
        if (due := self.scheduler.next_tick) is not None:
            self.on_timer(due)

    def _mirrored(
        self,
        taken: Sequence[tuple[ManagedRun[P], AppendEntry]],
        answers: Sequence[Answer | StoreError],
    ) -> None:
        """Update the user's checkpoint store before the runs continue."""
        for item, answer in zip(taken, answers, strict=True):
            if isinstance(answer, Answer) and answer.kind is AnswerKind.APPENDED:
                self.spawn(self._mirror_append(item, answer))
            else:
                self.scheduler.appended([item], [answer])

    async def _mirror_append(self, item: tuple[ManagedRun[P], AppendEntry], answer: Answer) -> None:
        run, ready = item[0], item[0].ready
        assert ready is not None
        assert self._mirror is not None
        await self._mirror.follow(run.state, run.outputs, ready.index, ready.decided)
        self.scheduler.appended([item], [answer])

    # --- tasks and shutdown ---

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run `work` in a task that `close` cancels."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._task_done)
        return task

    def _task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and task.exception() is not None:
            _log.error("a background task of the run manager failed", exc_info=task.exception())

    async def stop_if_idle(self) -> None:
        """End the background tasks if no run is held. They start again with the next run."""
        if self._queue.is_reading and not self.held:
            await self._queue.stop()
        if self._has_watched and not self.pending:
            self._has_watched = False
            await self._watcher.close()

    async def close(self) -> int:
        """Suspend all runs gracefully, recording in their logs that they are waiting for an owner.

        Returns:
            The number of runs that were not released within twice `drain_s`.
        """
        self.appends.after(self.scheduler.drain)
        for pending in self.pending.values():
            pending.wake()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(2 * self.scheduler.drain_s):
                while self.held:  # noqa: ASYNC110 - a run can leave in many ways
                    await asyncio.sleep(_CLOSE_POLL_S)
        left = list(self.runs.values())
        for pending in list(self.pending.values()):
            self._give_up(pending, self._closed_error(pending.run_id))
        for run in left:
            self.scheduler.drop(run)
            self._left(run)
            for follower in run.followers:
                follower.failed(run.run_id, self._closed_error(run.run_id), run)
        if self._timer is not None:
            self._timer.cancel()
        self.scheduler.appends.clear()  # otherwise a cancelled batch would start the next one
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(
            self._queue.stop(), self._watcher.close(), *tasks, return_exceptions=True
        )
        return len(left)


def _now() -> float:
    return time.time()


def _exists(answer: Admission | StoreError) -> bool:
    return isinstance(answer, Admission) and not answer.created


def _noting(commits: Commits) -> Callable[[RunState, Any], None]:
    return lambda _, record: commits.note(record)
