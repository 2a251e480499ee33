"""The engine of one process and event loop: its scheduler, executor, store access and timer, and the runs of one coordinator on it."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any
from weakref import WeakValueDictionary

from agentraft_ray.breaker import BreakerPolicy, BreakerState, CircuitBreaker, LocalPermit, Permit, ScopedBreakers, ScopeStatus
from agentraft_ray.checkpoint.base import Answer, AnswerKind, AppendEntry, Checkpoint, CheckpointStore, Command, RunStore
from agentraft_ray.checkpoint.encryption import Cipher
from agentraft_ray.errors import (
    AgentRaftError,
    CircuitBreakerOpen,
    DurabilityUnverified,
    FingerprintMismatch,
    LogCorrupted,
    LogRewound,
    OwnershipLost,
    RunNotFound,
    RunWaiting,
    StoreError,
    StoreUnavailable,
)
from agentraft_ray.events import event_of, verdict_of
from agentraft_ray.limits import Limits
from agentraft_ray.outages import SCOPE
from agentraft_ray.protocol.machine import RunMachine
from agentraft_ray.protocol.messages import AcquirePermit, Announce, AnyEvent, CallStands, PermitDenied, PermitGranted, StepCalled
from agentraft_ray.protocol.plan import Plan
from agentraft_ray.protocol.records import Record, RolledBack, RunParked, StepCommitted, TaskRecord, Wait, is_for_people
from agentraft_ray.protocol.state import RunState
from agentraft_ray.result import RunResult
from agentraft_ray.runtime.active_run import LocalRun
from agentraft_ray.runtime.child_runs import ChildRuns
from agentraft_ray.runtime.commands import end_unattended
from agentraft_ray.runtime.compiled_pipeline import CompiledPipeline, HostedPipeline
from agentraft_ray.runtime.executor import LocalExecutor, StepRunner
from agentraft_ray.runtime.lease import Owner
from agentraft_ray.runtime.observers import EventSink, announcements_of, resumed
from agentraft_ray.runtime.outputs import RunOutputs, types_in_log
from agentraft_ray.runtime.recovery import Recovered, Recovery, refuse_unreadable, rewound_record
from agentraft_ray.runtime.results import Commits, error_result, result_of
from agentraft_ray.runtime.run_log import AcknowledgedLogs, PendingAdmission, RunLogs, append_entry, changed_between
from agentraft_ray.runtime.scheduler import AppendQueue, Scheduler
from agentraft_ray.runtime.steps import StepThreads
from agentraft_ray.runtime.store_watcher import StoreWatcher
from agentraft_ray.telemetry.tracing import RunTrace, traced, tracing

__all__ = ["Environment", "LocalBreakers", "LocalRuns", "Mirror"]

_log = logging.getLogger("agentraft_ray")


_FOLLOWED_MAX = 10_000  # runs that a mirror remembers; a forgotten one is copied again
_NEW_RECORDS = 2  # of a run without progress: its admission and its first claim
_TOGETHER_MAX = 32
_SOON_S = 1.0  # while one attempt tries whether the trouble is over, the others ask again after this


class LocalBreakers:
    """The breakers of one process: the scoped ones, and the plain one where the user passed it."""

    def __init__(self, policy: BreakerPolicy, plain: CircuitBreaker | None) -> None:
        self._scoped = ScopedBreakers(policy)
        self._plain = plain
        self._turn = threading.Lock()  # event loops in several threads may share them

    def acquire(self, command: AcquirePermit, run_id: str, now: float) -> PermitGranted | PermitDenied:
        """A permit for an attempt, or when to ask again."""
        with self._turn:
            if self._plain is not None and not command.scope.startswith(SCOPE):  # it counts what steps do, not what they wait for
                try:
                    self._plain.check()
                except CircuitBreakerOpen as refused:
                    return PermitDenied(command.call, "run", now + refused.fields["retry_after_s"])
            generation = self._scoped.closed_generation(command.scope)
            if generation is not None:
                return PermitGranted(command.call, LocalPermit(command.scope, generation, command.attempt_id, run_id))
            answer = self._scoped.acquire(command.scope, command.attempt_id, command.call.token.owner, run_id, now)
            if isinstance(answer, Permit):
                return PermitGranted(command.call, answer, answer.probe)
            if self._scoped.state(command.scope, now) is BreakerState.HALF_OPEN:  # the current probe may close it at any moment
                return PermitDenied(command.call, answer.scope, min(answer.retry_at_s, now + _SOON_S), is_tried=True)
            return PermitDenied(command.call, answer.scope, answer.retry_at_s)

    def standings(self, now: float) -> dict[str, tuple[ScopeStatus, int, int]]:
        """See `ScopedBreakers.standings`."""
        with self._turn:
            return self._scoped.standings(now)

    def settle(self, permit: Any, outcome: Any) -> None:
        """Count how an attempt ended."""
        with self._turn:
            if type(permit) is not LocalPermit:
                self._scoped.settle(permit, outcome, time.time())
            elif outcome == "failure" or (outcome == "success" and not self._scoped.is_healthy(permit.scope)):
                self._scoped.observe(permit.scope, permit.generation, permit.attempt_id, permit.run_id, outcome == "failure", time.time())
            if self._plain is not None and outcome == "success":
                self._plain.record_success()
            elif self._plain is not None and outcome in {"failure", "error"}:
                self._plain.record_failure()

    def shut(self, scope: str, for_s: float) -> None:
        """Keep the breaker open for so long."""
        with self._turn:
            self._scoped.shut(scope, for_s, time.time())


class Mirror:
    """Keeps a user's own checkpoint store in step with the log. It is never read back; what it raises is reported, not obeyed.

    A store that does not answer within `wait_s` seconds is treated as one that raises. The store may outlive this process, but the log does
    not: data of a run that is new here comes from an earlier run with the same id, and is deleted.
    """

    def __init__(self, store: CheckpointStore, wait_s: float) -> None:
        self._store = store
        self._wait_s = wait_s
        self._followed: OrderedDict[str, None] = OrderedDict()

    async def follow(self, state: RunState, outputs: RunOutputs, first: int, records: tuple[Record, ...]) -> None:
        """Mirror the commits and rollbacks that are now in the log, from position `first` on."""
        try:
            async with asyncio.timeout(self._wait_s):
                if state.run_id not in self._followed:
                    await self._begin(state, outputs, first)
                await self._repeat(state, outputs, first, records)
        except Exception:  # noqa: BLE001 - the boundary to the user's code
            self._followed.pop(state.run_id, None)  # what it has missed comes with the next append
            what, run_id = type(self._store).__name__, state.run_id
            _log.exception("the checkpoint store %s failed to mirror run %s", what, run_id, extra={"run_id": run_id})

    async def _begin(self, state: RunState, outputs: RunOutputs, first: int) -> None:
        """Restore the mirror to the log before position `first`: it is empty, except for a fork or a run forgotten here."""
        await self._store.clear(state.run_id)
        for step in range(state.plan.size if first > _NEW_RECORDS else 0):
            if state.is_committed(step) and state.position(step) < first:
                await self._save(state, outputs, await outputs.fetch_record(state.position(step)))
        self._followed[state.run_id] = None
        if len(self._followed) > _FOLLOWED_MAX:
            self._followed.popitem(last=False)

    async def _repeat(self, state: RunState, outputs: RunOutputs, first: int, records: tuple[Record, ...]) -> None:
        for position, record in enumerate(records, first):
            if isinstance(record, StepCommitted):
                await self._save(state, outputs, record)
            elif isinstance(record, RolledBack):
                # This call removes everything behind a step; committed steps that a rollback in a DAG keeps are saved again. Later commits
                # are saved in their turn.
                await self._store.rollback_to(state.run_id, record.suspect - 1)
                for step in range(record.suspect, state.plan.size):
                    if state.is_committed(step) and state.position(step) < position:
                        await self._save(state, outputs, await outputs.fetch_record(state.position(step)))

    async def _save(self, state: RunState, outputs: RunOutputs, record: StepCommitted) -> None:
        certificate = record.certificate
        step = certificate.step
        output = outputs.decode(step, await outputs.fetch_payload(record.output))
        verdict = verdict_of(certificate).to_dict()
        name = state.plan.name(step)
        await self._store.save(Checkpoint(state.run_id, step, name, output, certificate.attempt, verdict, record.at))


@dataclass
class Environment:
    """One coordinator in one event loop: a compiled pipeline over a store."""

    compiled: CompiledPipeline
    store: RunStore
    cipher: Cipher
    logs: RunLogs
    breakers: LocalBreakers
    threads: StepThreads
    owner: Owner
    mirror: Mirror | None = None
    children: ChildRuns | None = None

    @cached_property
    def hosted(self) -> HostedPipeline:
        """The pipeline as this process hosts it."""
        hosted = HostedPipeline(self.compiled)
        hosted.breakers = self.breakers
        return hosted

    @property
    def plan(self) -> Plan:
        return self.compiled.plan

    @property
    def limits(self) -> Limits:
        return self.compiled.limits

    @property
    def output_types(self) -> list[Any]:
        """The type that each step of the block declares for its output, or None."""
        return self.compiled.output_types


class LocalEngine:
    """Drives the runs that callers of this process wait for."""

    def __init__(self, environment: Environment) -> None:
        self._environment = environment
        limits = environment.limits
        runner = StepRunner(environment.threads, limits.payload_bytes_max)
        self._executor = LocalExecutor(
            runner, environment.owner, environment.logs, self._answered, self._broken, self._record, environment.children
        )
        self.scheduler: Scheduler[LocalRun] = Scheduler(_now, environment.cipher, self._executor)
        mirrored = None if environment.mirror is None else self._mirrored
        self._appends = AppendQueue(self.scheduler, environment.logs, limits.batch_runs_max, self._spawn, mirrored)
        self.scheduler.on_append = self._appends.want
        self.scheduler.on_timer = self._set_timer
        self.scheduler.on_event = _tell
        self.scheduler.on_finished = LocalRun.end
        self.scheduler.on_ending = self._appends.end
        self.scheduler.on_waiting = self._waits
        self.scheduler.on_refused = self._refused
        self.scheduler.on_broken = LocalRun.end
        self._tasks: set[asyncio.Task[None]] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0
        self._fed = 0  # answers since the runs last advanced

    async def drive(self, run: LocalRun, commands: Sequence[Command] = ()) -> None:
        """Continue a run that was claimed until it has finished or waits; `commands` wait in its inbox.

        Raises StoreError, OwnershipLost or LogCorrupted where it cannot continue here. Cancelling this drains the run: its work is
        stopped, and its log says that it waits for an owner.
        """
        await self._driven(run, self.scheduler.adopt, run, commands)

    async def park(self, run: LocalRun, record: RunParked) -> None:
        """Put a run that was claimed aside without starting any of its steps. Raises as `drive` does."""
        await self._driven(run, self.scheduler.park, run, record)

    def take(self, run_id: str, commands: Sequence[Command]) -> None:
        """Commands from outside have come for a run."""
        self._appends.after(self.scheduler.take, run_id, commands)

    def drain(self) -> None:
        """Release every run, and those that are still to come."""
        self._appends.after(self.scheduler.drain)

    async def _driven(self, run: LocalRun, begin: Callable[..., None], *arguments: Any) -> None:
        limits = self._environment.limits
        try:
            self._appends.after(begin, *arguments)
            await run.ended()
        except asyncio.CancelledError:
            self._appends.after(self.scheduler.release, run)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(limits.drain_s):
                    await run.ended()
            raise
        finally:
            if not run.is_gone:
                self.scheduler.drop(run)
            if run.stopping:  # a step that ignores its cancellation is left behind
                await asyncio.wait(run.stopping, timeout=limits.drain_s)
        if run.error is not None:
            raise run.error

    # --- what the scheduler says ---------------------------------------------------------------------------------------------

    def _waits(self, run: LocalRun) -> None:
        if not run.is_gone:
            self.scheduler.drop(run)
        run.end()

    def _refused(self, run: LocalRun, answer: Answer | StoreError) -> None:
        run.end(answer if isinstance(answer, StoreError) else self._refusal(run, answer))

    def _refusal(self, run: LocalRun, answer: Answer) -> AgentRaftError:
        run_id, token, acknowledged = run.run_id, run.machine.token, run.acknowledged.index
        if answer.kind is AnswerKind.FOREIGN:
            return self._environment.logs.refuse_foreign(run_id)
        if answer.kind is AnswerKind.NO_BLOB:
            return LogCorrupted(f"run {run_id}: a blob that its log needs is gone from the store", run_id=run_id, index=answer.index)
        if answer.kind is AnswerKind.MISSING:
            return LogRewound(
                f"run {run_id}: its log of {acknowledged} records is gone from the store; restore the store",
                run_id=run_id,
                acknowledged=acknowledged,
                found=0,
            )
        return OwnershipLost(
            f"run {run_id}: the store answered {answer.kind.value}; {answer.token.owner or 'no one'} owns it in epoch {answer.token.epoch}",
            run_id=run_id,
            owner=answer.token.owner,
            rewound=answer.kind is AnswerKind.MOVED or answer.token.epoch < token.epoch,
            epoch=token.epoch,
        )

    # --- what comes in -------------------------------------------------------------------------------------------------------

    def _answered(self, run: LocalRun, event: AnyEvent, step: int) -> None:
        """Runs advance together where other steps are about to start: after some of these, or when one of them waits."""
        self.scheduler.feed(run, event, step)
        self._fed += 1
        if self._fed >= _TOGETHER_MAX or not self._executor.pool.queued or run.calls:  # its other calls may have to be cancelled
            self._advance()
        elif self._fed == 1:
            asyncio.get_running_loop().call_soon(self._advance)

    def _advance(self) -> None:
        self._fed = 0
        self._appends.after(self.scheduler.advance)

    def _record(self, run: LocalRun, event: StepCalled, done: asyncio.Future[CallStands | None]) -> None:
        self._appends.after(self.scheduler.record, run, event, done)

    def _broken(self, run: LocalRun, error: Exception) -> None:
        if not run.is_gone:
            self.scheduler.drop(run)
            run.end(error)

    def _mirrored(self, taken: Sequence[tuple[LocalRun, AppendEntry]], answers: Sequence[Answer | StoreError]) -> None:
        """The store has answered. A user's own checkpoint store is updated before the runs continue."""
        for one, answer in zip(taken, answers, strict=True):
            if isinstance(answer, Answer) and answer.kind is AnswerKind.APPENDED:
                self._spawn(self._mirror(one, answer))
            else:
                self.scheduler.appended([one], [answer])

    async def _mirror(self, one: tuple[LocalRun, AppendEntry], answer: Answer) -> None:
        run, ready = one[0], one[0].ready
        assert ready is not None
        assert self._environment.mirror is not None
        await self._environment.mirror.follow(run.state, run.outputs, ready.index, ready.decided)
        self.scheduler.appended([one], [answer])

    # --- time and tasks ------------------------------------------------------------------------------------------------------

    def _set_timer(self, due: float) -> None:
        if self._timer is not None:
            if self._timer_at <= due:
                return
            self._timer.cancel()
        self._timer_at = due
        self._timer = asyncio.get_running_loop().call_later(max(0.0, due - _now()), self._tick)

    def _tick(self) -> None:
        self._timer = None
        self._appends.after(self.scheduler.tick)
        due = self.scheduler.next_tick
        if due is not None:
            self._set_timer(due)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


def _now() -> float:
    return time.time()


def _tell(run: LocalRun, announce: Announce) -> None:
    if run.tell is not None:
        run.tell(announce)


class LocalRuns:
    """Runs that callers in this process wait for. Each is driven once at a time."""

    def __init__(self, environment: Environment, known: AcknowledgedLogs) -> None:
        self.environment = environment
        self.recovery = Recovery(environment.logs, environment.owner.id, known)
        self.engine = LocalEngine(environment)
        self.runs = self.engine.scheduler.runs
        self.watcher = StoreWatcher(environment.store, environment.limits.inbox_poll_s, self.runs, self.engine.take)
        self._turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._under_way = 0
        self._all_done = asyncio.Event()
        self._is_closing = False

    async def start(self, run_id: str, task: TaskRecord, started: float, sink: EventSink | None) -> RunResult:
        """Admit a task, and `run` its run. Raises RunIdConflict and DurabilityUnverified too."""
        try:
            if run_id not in self._turns and self.recovery.known.get(run_id) is None:
                return await self._run(run_id, started, sink, task)
            await self.environment.logs.admit(run_id, task, self.environment.plan)  # a conflict does not wait for its turn
            return await self._run(run_id, started, sink)
        except DurabilityUnverified:
            raise
        except StoreError as error:
            return self._failed(run_id, error, started)

    async def run(self, run_id: str, started: float, sink: EventSink | None) -> RunResult:
        """Continue a run until it has finished or waits. If another coordinator owns it, this waits until its lease expires, and then takes
        the run over.

        `started` = `time.perf_counter()` at the begin of the call. Store errors are results. Raises RunNotFound, RunExpired,
        FingerprintMismatch.
        """
        try:
            return await self._run(run_id, started, sink)
        except StoreError as error:
            return self._failed(run_id, error, started)

    async def to_the_end(self, run_id: str, sink: EventSink | None, waits: tuple[Wait, ...] = (), length: int | None = None) -> RunResult:
        """Resume a run whenever its wait may be over, until it has finished. One that was parked as rewound, or whose store fails while it
        runs, is returned: a person has to check it. An outage while it waits is waited out.

        `waits` = its known waits; then there is nothing to do before these are over or, with `length`, before its log has grown beyond
        that, because it was resumed elsewhere.
        """
        resume_at: float | None = None
        while True:
            if waits:
                await self.watcher.changed(run_id, self._asks_again_in_s(waits, resume_at), length)
                length = None
            started = time.perf_counter()
            try:
                result = await self._run(run_id, started, sink)
            except StoreError as error:
                if not waits or not isinstance(error, StoreUnavailable):
                    return self._failed(run_id, error, started)
                resume_at = None
            else:
                if not result.is_parked or _is_rewound(result):
                    return result
                waits, resume_at = result.waits, result.resume_at

    async def look(self, run_id: str) -> bool:
        """Process the inbox of a run now; whether the run is executed or waited for here. Raises StoreError."""
        return await self.watcher.look(run_id)

    async def end(self, run_id: str, sink: EventSink | None) -> None:
        """Let a run without an owner process its inbox, a cancellation, without starting any of its work.

        One that another coordinator works on finds it there by itself. Raises StoreError, RunNotFound.
        """
        environment = self.environment
        turn = self._turns.setdefault(run_id, asyncio.Lock())
        tell = None if sink is None else lambda state, announce: sink.put(event_of(run_id, state.plan, announce))
        async with turn, environment.owner as owner:
            poll_s, epoch = environment.limits.inbox_poll_s, self.recovery.known.epoch(run_id)
            if await end_unattended(environment.logs, owner.id, run_id, poll_s=poll_s, epoch=epoch, tell=tell):
                self.recovery.known.forget(run_id)
            if sink is not None:
                await sink.flush()

    async def logged_result(self, run_id: str, started: float, sink: EventSink | None = None) -> RunResult:
        """The state of a run in its log; `sink` gets the events that it has not had yet. Raises RunNotFound, RunExpired."""
        environment = self.environment
        commits = Commits(environment.limits.result_steps_max)
        announced: list[Announce] = []
        after = None if sink is None else sink.position

        def note(state: RunState, record: Record) -> None:
            commits.note(record)
            if after is not None and state.index - 1 > after:
                announced.extend(announcements_of(state, record))

        state = await environment.logs.fold(run_id, note)
        if sink is not None:
            for announce in announced:
                sink.put(event_of(run_id, state.plan, announce))
        types, bytes_max = types_in_log(state, environment.output_types), environment.limits.cached_outputs_bytes_max
        outputs = RunOutputs(state, types, environment.store, environment.cipher, bytes_max)
        return await result_of(state, outputs, commits, started)

    async def close(self) -> None:
        """Drain every run in progress: its step is stopped, its log says that it waits for an owner, and its caller gets that as its
        result. Returns when all have ended, or after twice `Limits.drain_s`."""
        self._is_closing = True
        self.engine.drain()
        if self._under_way:
            self._all_done.clear()
            try:
                async with asyncio.timeout(2 * self.environment.limits.drain_s):
                    await self._all_done.wait()
            except TimeoutError:
                _log.warning("%d runs did not end when their coordinator was closed; their store is closed under them", self._under_way)
        await self.environment.owner.release()
        if self.environment.children is not None:
            await self.environment.children.close()

    # --- one epoch -----------------------------------------------------------------------------------------------------------

    async def _run(self, run_id: str, started: float, sink: EventSink | None, task: TaskRecord | None = None) -> RunResult:
        """`run`, but errors of the store are raised as long as the run is not driven. A `task` is admitted first."""
        environment = self.environment
        turn = self._turns.setdefault(run_id, asyncio.Lock())  # claims do not keep one owner from itself
        is_ours = has_succeeded = False
        self._under_way += 1
        try:
            async with turn:
                await environment.owner.enter()
                try:
                    new = None if task is None else await self._admit(run_id, task)
                    is_ours = (new is not None and new.created) or self.recovery.known.get(run_id) is not None
                    result = await self._claim_and_drive(run_id, started, sink, new)
                    has_succeeded = result.success
                    return result
                finally:
                    await environment.owner.leave(keeps_lease=has_succeeded)
        except RunNotFound:
            if not is_ours:
                raise
            raise LogRewound(f"run {run_id}: its log is gone from the store; restore the store", run_id=run_id, found=0) from None
        finally:
            if sink is not None:
                await sink.flush()
            self._under_way -= 1
            if not self._under_way:
                self._all_done.set()

    async def _admit(self, run_id: str, task: TaskRecord) -> PendingAdmission:
        """Admit and claim a run in one write."""
        environment, owner = self.environment, self.environment.owner
        lapses = owner.lapses
        try:
            new = await environment.logs.admit(run_id, task, environment.plan, owner.id)
        except asyncio.CancelledError:
            with contextlib.suppress(AgentRaftError, TimeoutError):
                async with asyncio.timeout(environment.limits.drain_s):
                    await self._release_new(run_id, task)
            raise
        if owner.lapses != lapses:  # the lease had ended meanwhile: the run may have another owner by now
            new.is_claimed = False
        return new

    async def _release_new(self, run_id: str, task: TaskRecord) -> None:
        """Park a run whose admission was cancelled. It may be written all the same, under a lease that keeps all others from it."""
        logs = self.environment.logs
        await logs.admit(run_id, task, self.environment.plan)  # answered after the first one
        state = await logs.fold(run_id)
        if state.token.owner == self.environment.owner.id:
            machine = RunMachine(state, encrypt=logs.cipher.encrypt, listening=False)
            machine.drain(time.time())
            if (ready := machine.take_ready()) is not None:
                await logs.store.append(append_entry(run_id, ready, logs.cipher))

    async def _claim_and_drive(self, run_id: str, started: float, sink: EventSink | None, new: PendingAdmission | None) -> RunResult:
        rewound = ""
        waits = False
        trace: RunTrace | None = None
        while True:
            admitted = None
            if new is not None and new.is_claimed:
                admitted, trace, new = new.state, new.trace, None
                answer = Answer(AnswerKind.APPENDED, admitted.token, admitted.index, admitted.head)
            else:
                meta = await self.environment.logs.meta(run_id)
                if meta.status == "finished":
                    self.recovery.known.forget(run_id)
                    return await self.logged_result(run_id, started, sink)
                if not waits and self.recovery.known.get(run_id) is None:
                    await self.refuse_changed(run_id)
                rewound = rewound or self.recovery.lost(run_id, meta)
                trace = trace or await self._traced(run_id)
                answer = await self.recovery.claim(run_id, meta, trace)
            if answer.kind is not AnswerKind.APPENDED:
                if self._is_closing:
                    return self._failed(run_id, RunWaiting(f"run {run_id}: another coordinator works on it", run_id=run_id), started)
                if answer.kind is AnswerKind.LEASED and not waits:
                    words = "run %s: coordinator %s owns it, or has just died; waiting until its lease expires"
                    _log.warning(words, run_id, answer.token.owner, extra={"run_id": run_id})
                    waits = True
                await self._pause(run_id, answer)
                continue
            try:
                its_trace, trace = trace, None
                result = await self._drive(run_id, admitted, answer, started, sink, rewound, its_trace)
            except OwnershipLost as lost:
                rewound = str(lost) if lost.fields.get("rewound") else ""
                continue
            if not result.is_parked or _is_rewound(result) or self._is_closing or not await self._has_commands(run_id):
                return result
            rewound = ""

    async def _drive(
        self,
        run_id: str,
        admitted: RunState | None,
        claimed: Answer,
        started: float,
        sink: EventSink | None,
        rewound: str,
        trace: RunTrace | None,
    ) -> RunResult:
        commits = Commits(self.environment.limits.result_steps_max)
        commits.expect(self.environment.plan.size)
        if admitted is not None:
            state, commands = admitted, list[Command]()
            if sink is not None:
                sink.put(event_of(run_id, state.plan, Announce("run_start", -1, 0, 0, 0, at=state.admitted_at)))
        else:
            state, commands, lost = await self._restore(run_id, claimed, sink, commits)
            rewound = rewound or lost
        run = LocalRun(
            self.environment.hosted,
            state,
            self.environment.store,
            self.environment.cipher,
            commits,
            trace,
            tell=None if sink is None else _teller(sink, run_id, state),
            lapses=self.environment.owner.lapses,
        )
        try:
            if rewound or self._is_closing:
                await self.engine.park(run, rewound_record(rewound) if rewound else RunParked.on([Wait("drained")], time.time()))
            else:
                self.watcher.watch()
                await self.engine.drive(run, commands)
        except OwnershipLost:
            raise
        except StoreError as error:
            return error_result(run_id, error, state.plan.size, started, commits)
        finally:
            if trace is not None:
                trace.end()
            log = run.acknowledged
            if state.finished is not None and log.index == state.index:
                self.recovery.known.forget(run_id)
            elif not rewound or log.index > claimed.index:  # as long as it is not parked, a rewind must not be forgotten
                self.recovery.remember(run)
            await self.watcher.rest()
        result = await result_of(state, run.outputs, commits, started)
        result.resume_at = run.machine.wake_at if state.finished is None else None
        return result

    async def _restore(self, run_id: str, claimed: Answer, sink: EventSink | None, commits: Commits) -> Recovered:
        """`Recovery.restore`, with its events sent to `sink` and its commits gathered for the result."""
        announced: list[Announce] = []
        first = _first_to_tell(sink, claimed)

        def note(state: RunState, record: Record) -> None:
            commits.note(record)
            if sink is not None and state.index > first:
                announced.extend(announcements_of(state, record))

        recovered = await self.recovery.restore(run_id, claimed, note)
        state = recovered.state
        if sink is not None:
            tell = _teller(sink, run_id, state)
            if not sink.has_begun and first > 0:
                tell(Announce("run_start", -1, 0, detail=resumed(state), at=state.admitted_at))
            for announce in announced:
                tell(announce)
        return recovered

    # --- what they are made of -----------------------------------------------------------------------------------------------

    def _asks_again_in_s(self, waits: tuple[Wait, ...], resume_at: float | None) -> float | None:
        """When to continue without a change, in seconds from now: a verifier that could not answer is asked again, a question has a default
        answer. None if only a change can help."""
        if (is_for_people(waits) and resume_at is None) or not any(wait.kind in ("verifier", "answer") for wait in waits):
            return None
        return self.environment.limits.verifier_park_retry_s if resume_at is None else max(0.0, resume_at - time.time())

    async def _has_commands(self, run_id: str) -> bool:
        try:
            return bool(await self.environment.store.inbox(run_id))
        except StoreError:  # the run is parked: a change is found when the store is back
            return False

    async def refuse_changed(self, run_id: str, *, again: bool = False) -> None:
        """Raise FingerprintMismatch where a run was admitted with another pipeline than this one, or has outputs that this one cannot read;
        RunNotFound. One that has finished is answered from its log all the same, unless it is to be tried `again`."""
        try:
            await self._refuse_changed(run_id)
        except FingerprintMismatch:
            if again or (await self.environment.logs.meta(run_id)).status != "finished":
                raise

    async def _refuse_changed(self, run_id: str) -> None:
        stored, plan = await self.environment.logs.admitted_plan(run_id), self.environment.plan
        if stored.fingerprint != plan.fingerprint:
            changed = changed_between(stored, plan)
            raise FingerprintMismatch(
                f"run {run_id!r} was admitted with another pipeline: {changed}; resume it with the first one, or fork it",
                run_id=run_id,
                changed=changed,
            )
        await refuse_unreadable(self.environment.logs, run_id, self.environment.compiled)

    async def _traced(self, run_id: str) -> RunTrace | None:
        """The spans of the epoch that begins now, in the trace that the run was admitted with."""
        if tracing() is None:  # else the log need not be asked
            return None
        root = (await self.environment.logs.admitted(run_id)).trace
        return traced(self.environment.plan, run_id, root)

    async def _pause(self, run_id: str, refused: Answer) -> None:
        """Another owner was first: read the state of the run again."""
        if refused.kind is AnswerKind.FOREIGN:
            raise self.environment.logs.refuse_foreign(run_id)
        await asyncio.sleep(self.environment.limits.inbox_poll_s)

    def _failed(self, run_id: str, error: AgentRaftError, started: float) -> RunResult:
        return error_result(run_id, error, self.environment.plan.size, started)


def _is_rewound(result: RunResult) -> bool:
    return any(wait.kind == "rewound" for wait in result.waits)


def _teller(sink: EventSink, run_id: str, state: RunState) -> Callable[[Announce], None]:
    return lambda announce: sink.put(event_of(run_id, state.plan, announce))


def _first_to_tell(sink: EventSink | None, claimed: Answer) -> int:
    """The log position from which an epoch sends events: after the last one sent, else from its own claim. The epoch that claims a run
    first also announces its admission."""
    if sink is not None and sink.position >= 0:
        return sink.position + 1
    claim = claimed.index - 1
    return 0 if claim == 1 else claim
