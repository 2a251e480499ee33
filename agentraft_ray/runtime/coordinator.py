"""The coordinator of one process: it admits, claims and drives runs over a store, and reads and decides about runs."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
import time
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any
from weakref import WeakValueDictionary

from agentraft_ray.breaker import ScopeStatus
from agentraft_ray.checkpoint.base import Answer, AnswerKind, Command
from agentraft_ray.errors import (
    AgentRaftError,
    DurabilityUnverified,
    FingerprintMismatch,
    InvalidConfig,
    LogRewound,
    OwnershipLost,
    RunNotFound,
    RunWaiting,
    StoreError,
    StoreUnavailable,
)
from agentraft_ray.events import Event, event_of
from agentraft_ray.identity import check_run_id
from agentraft_ray.limits import Budget
from agentraft_ray.pipeline import Pipeline, Task
from agentraft_ray.protocol.machine import RunMachine
from agentraft_ray.protocol.messages import Announce
from agentraft_ray.protocol.records import Record, RunParked, TaskRecord, Wait, is_for_people, needs_operator
from agentraft_ray.protocol.state import RunState
from agentraft_ray.result import Commits, RunResult, error_result, result_of
from agentraft_ray.runtime.commands import (
    answer_command,
    approval_command,
    asking_run,
    cancel_command,
    end_unattended,
    is_undecided,
    push,
    reopen,
)
from agentraft_ray.runtime.compiled_pipeline import budget_spec
from agentraft_ray.runtime.definitions import DefinitionRecorder
from agentraft_ray.runtime.environment import Environment
from agentraft_ray.runtime.event_loop import lasting_loop
from agentraft_ray.runtime.executor import LocalEngine, LocalRun
from agentraft_ray.runtime.forking import fork
from agentraft_ray.runtime.lending import waits_for_run
from agentraft_ray.runtime.observers import EventHook, EventSink, announcements_of, logged_events, resumed
from agentraft_ray.runtime.outputs import RunOutputs, types_in_log
from agentraft_ray.runtime.recovery import Recovered, Recovery, refuse_unreadable, rewound_record
from agentraft_ray.runtime.run_log import (
    Acknowledged,
    AcknowledgedLogs,
    PendingAdmission,
    append_entry,
    changed_between,
    run_id_of,
    task_record,
)
from agentraft_ray.runtime.store_watcher import StoreWatcher
from agentraft_ray.telemetry.tracing import RunTrace, traced, tracing

__all__ = ["Coordinator", "LocalRuns", "RunHandle"]


_log = logging.getLogger("agentraft_ray")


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
        commits = Commits(environment.limits.max_result_steps)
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
        types, max_bytes = types_in_log(state, environment.output_types), environment.limits.max_cached_outputs_bytes
        outputs = RunOutputs(state, types, environment.store, environment.cipher, max_bytes)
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
        commits = Commits(self.environment.limits.max_result_steps)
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
                if self.watcher.timer is None:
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
            if self.watcher.poller is not None:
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


_DRAIN_S = 10.0  # time for an interrupted program to release its run


class _OnLoop:
    """What a coordinator has on one event loop. `callers` = how many wait in `run_sync`."""

    __slots__ = ("background", "callers", "changing", "runs")

    def __init__(self) -> None:
        self.runs: LocalRuns | None = None
        self.background: dict[str, asyncio.Task[Any]] = {}
        self.callers = 0
        self.changing = asyncio.Lock()


class Coordinator:
    """Runs one pipeline. Made by `wrap`; `run` is all that most users need.

    One coordinator serves any number of threads and event loops: a run stays in the loop where it started, those of `run_sync` in one that
    lasts as long as the process. `close` (or ``async with``) drains all work in progress in the running loop.
    """

    def __init__(
        self,
        make_environment: Callable[[], Environment],
        on_event: EventHook | None = None,
        *,
        owns_store: bool = False,
        recorder: DefinitionRecorder | None = None,
    ) -> None:
        if isinstance(make_environment, Pipeline):
            raise InvalidConfig("a coordinator is made by wrap: write wrap(pipeline, config=config)")
        self._make_environment = make_environment
        self._on_event = on_event
        self._owns_store = owns_store
        self._recorder = recorder
        self._loops: dict[asyncio.AbstractEventLoop, _OnLoop] = {}
        self._changing = threading.Lock()
        self._known: AcknowledgedLogs | None = None

    # --- running -----------------------------------------------------------------------------------------------------------

    async def run(self, task: Task, *, run_id: str | None = None, budget: Budget | None = None) -> RunResult:
        """Run `task` until it has finished or waits for something outside; never raises for a run that fails.

        The run id defaults to `task.id`. An existing run resumes from its log; a finished one returns its result, and its events are sent
        again. If another coordinator owns it, this waits until the lease of that one expires. Raises only for the caller's mistakes: a bad
        run id, inputs that are not plain data, an id that belongs to another task. `budget` replaces the one given to `wrap` for a new run.
        """
        if budget is not None:
            await self._admit(task, run_id, budget)
        return await self._run(task, run_id_of(task, run_id), self._on_event)

    def run_sync(self, task: Task, *, run_id: str | None = None) -> RunResult:
        """`run` for programs without an event loop, from any thread. Raises InvalidConfig where a loop is running."""
        with contextlib.suppress(RuntimeError):
            asyncio.get_running_loop()
            raise InvalidConfig("run_sync was called inside a running event loop; write `await coordinator.run(task)` there")

        return lasting_loop().run(self._run_alone(task, run_id_of(task, run_id)), wait_s=_DRAIN_S)

    async def _run_alone(self, task: Task, run_id: str) -> RunResult:
        """On the lasting loop. The last one who leaves closes what `run_sync` had opened."""
        here = self._here()
        here.callers += 1
        try:
            return await self.run(task, run_id=run_id)
        finally:
            here.callers -= 1
            if not here.callers:
                await self.close()

    async def run_or_raise(self, task: Task, *, run_id: str | None = None) -> Any:
        """The output of the run. Raises what made it fail: MaxRetriesExceeded, CircuitBreakerOpen, RunWaiting ..."""
        result = await self.run(task, run_id=run_id)
        result.raise_for_error()
        return result.output

    async def stream(self, task: Task, *, run_id: str | None = None) -> AsyncIterator[Event]:
        """Run `task` and yield its events as they happen, RUN_START first. Leaving the loop early drains the run."""
        queue: asyncio.Queue[Event | None] = asyncio.Queue()
        work = asyncio.create_task(self._run(task, run_id_of(task, run_id), self._both(queue.put_nowait)))
        work.add_done_callback(lambda _: queue.put_nowait(None))
        try:
            while (event := await queue.get()) is not None:
                yield event
            await work
        finally:
            work.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await work

    async def submit(self, task: Task, *, run_id: str | None = None, budget: Budget | None = None) -> RunHandle:
        """Start a run in the background; returns when its admission is durable.

        It continues by itself when approvals arrive, and asks a verifier that did not answer again every `Limits.verifier_park_retry_s`; if
        the store fails meanwhile, it waits for the store. `budget` = limits of this run in the place of those that `wrap` was given.
        """
        created = await self._admit(task, run_id, budget)
        return self._in_background(await self._ready(), run_id_of(task, run_id), created=created)

    async def _admit(self, task: Task, run_id: str | None, budget: Budget | None) -> bool:
        """Create a run without starting it. Return False if it already exists."""
        run_id = check_run_id(run_id_of(task, run_id))
        environment = await self._open()
        plan = environment.plan if budget is None else environment.plan.within(budget_spec(budget))
        return (await environment.logs.admit(run_id, task_record(task, environment.limits), plan)).created

    async def recover(self, run_id: str) -> RunHandle:
        """Resume an existing run in the background, as `submit` does; one that waits only for people stays as it is until they decide.
        Raises RunNotFound, RunExpired, FingerprintMismatch.
        """
        runs = await self._ready()
        logs = runs.environment.logs
        await runs.refuse_changed(check_run_id(run_id))
        is_parked = (await logs.meta(run_id)).status == "parked"
        state = await logs.fold(run_id) if is_parked else None
        waits = () if state is None or state.parked is None else state.parked
        if state is not None and needs_operator(waits):
            return self._in_background(runs, run_id, waits, state.index, created=False)
        has_default = state is not None and any(one.until for asked in state.questions.values() for one in asked.values())
        return self._in_background(runs, run_id, waits if is_for_people(waits) and not has_default else (), created=False)

    async def look(self, run_id: str) -> bool:
        """Process the inbox of a run now; whether the run is executed, or waited for, here. Raises StoreError."""
        runs = self._here().runs
        return runs is not None and await runs.look(check_run_id(run_id))

    async def resume(self, run_id: str) -> RunResult:
        """Resume a run from its log, until it has finished or waits. Raises RunNotFound, RunExpired, FingerprintMismatch.

        A run whose log has lost records that this coordinator was acknowledged is parked as rewound first; the next `resume` continues it.
        """
        started = time.perf_counter()
        return await (await self._ready()).run(check_run_id(run_id), started, _sink(self._on_event))

    async def retry(self, run_id: str, *, budget: Budget | None = None, by: str = "", fresh: bool = False) -> RunResult:
        """Try a run again that failed or was cancelled, until it has finished or waits.

        It keeps its id, its committed outputs and its idempotency keys; the failed step gets fresh retries. What the run has spent counts
        on: `budget` raises its limits. The failed step replays its calls through the turn of its last effect; with `fresh` it replays
        none. Effects never run again. Raises AgentRaftError for a run that succeeded, runs or waits, RunNotFound, RunExpired,
        FingerprintMismatch.
        """
        await self.reopen(run_id, budget=budget, by=by, fresh=fresh)
        return await self.resume(run_id)

    async def reopen(self, run_id: str, *, budget: Budget | None = None, by: str = "", fresh: bool = False) -> None:
        """`retry` without running it: it waits to be resumed or submitted."""
        runs = await self._ready()
        await runs.refuse_changed(check_run_id(run_id), again=True)
        await reopen(runs.environment.logs, run_id, budget=budget, by=by, fresh=fresh)

    async def result(self, run_id: str) -> RunResult:
        """The state of a run now, read from its log; changes nothing. Raises RunNotFound, RunExpired."""
        return await (await self._ready()).logged_result(check_run_id(run_id), time.perf_counter())

    async def has_ended(self, run_id: str) -> bool:
        """Whether a run has finished, whatever its pipeline. Raises RunNotFound."""
        return (await (await self._open()).logs.meta(check_run_id(run_id))).status == "finished"

    async def events(self, run_id: str, after: str | None = None) -> AsyncIterator[Event]:
        """The events of a run that derive from its current log: each once, in order, with its original id.

        `after` = the id of the last event that is known; only what follows it comes. So nothing is missed after a reconnect.
        Raises RunNotFound, RunExpired, InvalidConfig for an id of another run, LogRewound where the log ends before `after`.
        """
        environment = await self._open()
        async for event in logged_events(environment.logs, check_run_id(run_id), after):
            yield event

    # --- from outside ------------------------------------------------------------------------------------------------------

    async def approve(self, run_id: str, step: str, *, by: str = "", note: str = "") -> None:
        """Approve what the run waits for at `step`: exactly the output that it shows now, or the start of the step. Then `resume` it.

        Works from any process that reaches the store. Raises AgentRaftError if the step waits for no decision.
        """
        await self._decide(run_id, "approve", step, by, note)

    async def deny(self, run_id: str, step: str, *, by: str = "", note: str = "") -> None:
        """Refuse it: the output is discarded and `note` becomes the hint of the retry; refusing to start a step ends the run."""
        await self._decide(run_id, "deny", step, by, note)

    async def answer(self, run_id: str, answer: str, *, question: str = "", by: str = "") -> None:
        """Answer a question of the run or of one of its child runs (`StepContext.ask`). Then `resume` it. The first answer counts.

        `question` = its text or its id, where the run asks several. Works from any process that reaches the store. Raises AgentRaftError if
        no step asks that, or `answer` is none of its options.
        """
        runs = await self._ready()
        logs = runs.environment.logs
        state = await asking_run(logs, await logs.fold(check_run_id(run_id)), question)
        if not await push(logs, state.run_id, answer_command(state, answer, question, by)):
            raise AgentRaftError(f"run {run_id} has finished; no step waits for an answer", run_id=run_id)
        await runs.look(run_id)

    async def cancel(self, run_id: str, *, by: str = "") -> None:
        """Cancel a run, whatever pipeline it was admitted with; a finished one stays as it is.

        One without an owner is ended here; one of another process ends when that reads its inbox.
        """
        runs = await self._ready()
        environment = runs.environment
        meta = await environment.logs.meta(check_run_id(run_id))
        if not await push(environment.logs, run_id, cancel_command(by)):
            return
        if await runs.look(run_id):
            return
        if meta.status != "open" or meta.token.owner == environment.owner.id or not await environment.store.lease_alive(meta.token.owner):
            await runs.end(run_id, _sink(self._on_event))

    async def fork(self, run_id: str, step: str, *, new_id: str | None = None, new_keys: bool = False) -> str:
        """A new run that shares what `run_id` has done but for `step` and what needs it; returns its id, `resume` runs it. `run_id` stays
        as it is.

        Its steps have the idempotency keys of `run_id`, so that it does not pay twice, unless it is to have `new_keys`. The pipeline may
        have changed: steps that are the same keep their outputs, but those before `step` must not have changed, and a rollback must
        still follow from the retries. Raises FingerprintMismatch otherwise, RunIdConflict where `new_id` is another run. A fork that a
        failing store has broken off does not run; ask for it again under its id.
        """
        runs = await self._ready()
        environment = runs.environment
        new_id = check_run_id(new_id or f"{run_id[:115]}-{uuid.uuid4().hex[:12]}")
        state = await fork(environment.logs, check_run_id(run_id), step, new_id, environment.plan, environment.owner.id, new_keys=new_keys)
        runs.recovery.known.remember(new_id, Acknowledged(state.token, state.index, state.head))
        await environment.owner.release()  # any process may resume it
        return new_id

    @property
    def under_way(self) -> int:
        """How many runs are running, or waiting, in the background."""
        return sum(len(there.background) for there in self._loops.values())

    def drives(self, run_id: str) -> bool:
        """Whether a run is among those."""
        return any(run_id in there.background for there in self._loops.values())

    def breakers(self) -> dict[str, tuple[ScopeStatus, int, int]]:
        """The state of this coordinator's breakers; see `ScopedBreakers.standings`."""
        runs = next((there.runs for there in self._loops.values() if there.runs is not None), None)
        return {} if runs is None else runs.environment.breakers.standings(time.time())

    async def close(self) -> None:
        """Drain every run in progress, in the background or not, and release the store.

        A `run` that is drained returns; its run waits to be resumed.
        """
        here = self._here()
        async with here.changing:
            under_way = list(here.background.values())
            for work in under_way:
                work.cancel()
            await asyncio.gather(*under_way, return_exceptions=True)
            runs, here.runs = here.runs, None
            if runs is not None:
                await runs.close()
                if self._owns_store and not any(there.runs for there in self._loops.values()):  # else each loop releases it when it ends
                    await runs.environment.store.close()

    async def __aenter__(self) -> Coordinator:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    # --- what they are made of -----------------------------------------------------------------------------------------------

    def _in_background(
        self, runs: LocalRuns, run_id: str, waits: tuple[Wait, ...] = (), length: int | None = None, *, created: bool
    ) -> RunHandle:
        """A run that is in the background already is not started twice."""
        background = self._here().background
        work = background.get(run_id)
        if work is None or work.done():
            work = asyncio.create_task(runs.to_the_end(run_id, _sink(self._on_event), waits, length), name=f"run {run_id}")
            background[run_id] = work
            work.add_done_callback(lambda done: _forget(background, run_id, done))
        return RunHandle(self, run_id, work, created=created)

    def _here(self) -> _OnLoop:
        """What this coordinator has on the running event loop."""
        loop = asyncio.get_running_loop()
        found = self._loops.get(loop)
        if found is None:
            with self._changing:
                self._loops = {one: there for one, there in self._loops.items() if not one.is_closed()}
                found = self._loops[loop] = _OnLoop()
        return found

    async def _ready(self) -> LocalRuns:
        here = self._here()
        if here.runs is None:
            async with here.changing:  # runs that start together share one environment: one lease, one set of breakers
                if here.runs is None:
                    environment = self._make_environment()
                    await environment.store.open()
                    if self._recorder is not None:
                        await self._recorder.record(environment.store)
                    if self._known is None:
                        self._known = AcknowledgedLogs(environment.limits.max_remembered_runs)
                    here.runs = LocalRuns(environment, self._known)
        return here.runs

    async def _open(self) -> Environment:
        return (await self._ready()).environment

    async def _run(self, task: Task, run_id: str, hook: EventHook | None) -> RunResult:
        started = time.perf_counter()
        check_run_id(run_id)
        try:
            runs = await self._ready()
        except DurabilityUnverified:
            raise
        except StoreError as error:
            return error_result(run_id, error, self._make_environment().plan.size, started)
        return await runs.start(run_id, task_record(task, runs.environment.limits), started, _sink(hook))

    async def _decide(self, run_id: str, kind: str, step: str, by: str, note: str) -> None:
        runs = await self._ready()
        environment = runs.environment
        state = await environment.logs.fold(check_run_id(run_id))
        if is_undecided(state, step):  # it has failed because it may ask no one
            await reopen(environment.logs, run_id, by=by, anew=False)
            state = await environment.logs.fold(run_id)
        is_over = state.finished is not None
        if is_over or not await push(environment.logs, run_id, approval_command(state, kind, step, by, note)):
            raise AgentRaftError(f"run {run_id} has finished; there is nothing left to {kind}", run_id=run_id)
        await runs.look(run_id)

    def _both(self, first: Callable[[Event], None]) -> EventHook:
        second = self._on_event

        def hook(event: Event) -> Awaitable[None] | None:
            first(event)
            return second(event) if second is not None else None

        return hook


def _sink(hook: EventHook | None) -> EventSink | None:
    return None if hook is None else EventSink(hook)


def _forget(background: dict[str, asyncio.Task[Any]], run_id: str, work: asyncio.Task[Any]) -> None:
    if background.get(run_id) is work:
        del background[run_id]


class RunHandle:
    """A run that was submitted: await `result()`, or read it and decide from elsewhere by its `run_id`. `created`: it is a new one."""

    def __init__(self, coordinator: Coordinator, run_id: str, work: asyncio.Task[RunResult], *, created: bool = True) -> None:
        self._coordinator = coordinator
        self.run_id = run_id
        self.created = created
        self._work = work

    async def result(self) -> RunResult:
        """The result, when the run has finished; while it waits for a person or a verifier this waits too."""
        with waits_for_run():
            return await asyncio.shield(self._work)

    async def status(self) -> RunResult:
        """The state of the run now, from its log."""
        return await self._coordinator.result(self.run_id)

    async def approve(self, step: str, *, by: str = "", note: str = "") -> None:
        """See `Coordinator.approve`."""
        await self._coordinator.approve(self.run_id, step, by=by, note=note)

    async def deny(self, step: str, *, by: str = "", note: str = "") -> None:
        """See `Coordinator.deny`."""
        await self._coordinator.deny(self.run_id, step, by=by, note=note)

    async def answer(self, answer: str, *, question: str = "", by: str = "") -> None:
        """See `Coordinator.answer`."""
        await self._coordinator.answer(self.run_id, answer, question=question, by=by)

    async def cancel(self, *, by: str = "") -> None:
        """See `Coordinator.cancel`."""
        await self._coordinator.cancel(self.run_id, by=by)
