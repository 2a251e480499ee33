"""The coordinator: runs pipelines in this process over a store, and reads and decides about runs."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

from agentraft_ray.breaker import ScopeStatus
from agentraft_ray.errors import AgentRaftError, DurabilityUnverified, InvalidConfig, StoreError
from agentraft_ray.events import Event
from agentraft_ray.identity import check_run_id
from agentraft_ray.limits import Budget
from agentraft_ray.pipeline import Pipeline, Task, run_id_of
from agentraft_ray.protocol.records import Wait, is_for_people, needs_operator
from agentraft_ray.result import RunResult
from agentraft_ray.runtime.child_runs import waits_for_run
from agentraft_ray.runtime.commands import answer_command, approval_command, cancel_command, is_undecided, push, reopen
from agentraft_ray.runtime.compiled_pipeline import budget_spec
from agentraft_ray.runtime.engine import Environment, LocalRuns
from agentraft_ray.runtime.event_loop import lasting_loop
from agentraft_ray.runtime.forking import fork
from agentraft_ray.runtime.observers import EventHook, EventSink, logged_events
from agentraft_ray.runtime.results import error_result
from agentraft_ray.runtime.run_log import Acknowledged, AcknowledgedLogs, task_record

__all__ = ["Coordinator", "RunHandle"]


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

    def __init__(self, make_environment: Callable[[], Environment], on_event: EventHook | None = None, *, owns_store: bool = False) -> None:
        if isinstance(make_environment, Pipeline):
            raise InvalidConfig("a coordinator is made by wrap: write wrap(pipeline, config=config)")
        self._make_environment = make_environment
        self._on_event = on_event
        self._owns_store = owns_store
        self._loops: dict[asyncio.AbstractEventLoop, _OnLoop] = {}
        self._changing = threading.Lock()
        self._known: AcknowledgedLogs | None = None

    # --- running -----------------------------------------------------------------------------------------------------------

    async def run(self, task: Task, *, run_id: str | None = None) -> RunResult:
        """Run `task` until it has finished or waits for something outside; never raises for a run that fails.

        The run id defaults to `task.id`. An existing run resumes from its log; a finished one returns its result, and its events are sent
        again. If another coordinator owns it, this waits until the lease of that one expires. Raises only for the caller's mistakes: a bad
        run id, inputs that are not plain data, an id that belongs to another task.
        """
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
        run_id = check_run_id(run_id_of(task, run_id))
        runs = await self._ready()
        environment = runs.environment
        plan = environment.plan if budget is None else environment.plan.within(budget_spec(budget))
        admission = await environment.logs.admit(run_id, task_record(task, environment.limits), plan)
        return self._in_background(runs, run_id, created=admission.created)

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

    async def retry(self, run_id: str, *, budget: Budget | None = None, by: str = "") -> RunResult:
        """Try a run again that failed or was cancelled, until it has finished or waits.

        It keeps its id, its committed outputs and its idempotency keys; the failed step gets fresh retries. What the run has spent counts
        on: `budget` raises its limits. Raises AgentRaftError for a run that succeeded, runs or waits, RunNotFound, RunExpired,
        FingerprintMismatch.
        """
        await self.reopen(run_id, budget=budget, by=by)
        return await self.resume(run_id)

    async def reopen(self, run_id: str, *, budget: Budget | None = None, by: str = "") -> None:
        """`retry` without running it: it waits to be resumed or submitted."""
        runs = await self._ready()
        await runs.refuse_changed(check_run_id(run_id), again=True)
        await reopen(runs.environment.logs, run_id, budget=budget, by=by)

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
        """Answer a question that a step of the run asks (`StepContext.ask`). Then `resume` it. The first answer counts.

        `question` = its text or its id, where the run asks several. Works from any process that reaches the store. Raises AgentRaftError if
        no step asks that, or `answer` is none of its options.
        """
        runs = await self._ready()
        logs = runs.environment.logs
        state = await logs.fold(check_run_id(run_id))
        if not await push(logs, run_id, answer_command(state, answer, question, by)):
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
                    if self._known is None:
                        self._known = AcknowledgedLogs(environment.limits.remembered_runs_max)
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
