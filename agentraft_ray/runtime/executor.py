"""The executor of one process, and the engine that joins it to a scheduler, a store and a timer.

The port, `Executor`, is in `scheduler.py`; the executor of a cluster is `actors/remote_executor.py`.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import logging
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any

from agentraft_ray.checkpoint.base import Answer, AnswerKind, AppendEntry, Command, RunStore
from agentraft_ray.checkpoint.encryption import Cipher
from agentraft_ray.errors import (
    AgentRaftError,
    LogCorrupted,
    LogRewound,
    OwnershipLost,
    StoreError,
)
from agentraft_ray.pipeline import Pipeline, Task
from agentraft_ray.protocol.messages import (
    Announce,
    AnyEvent,
    Call,
    CallAcknowledged,
    InnerCall,
    RunStep,
    StepCalled,
    StepRaised,
    StepReturned,
    VerdictReturned,
    Verify,
)
from agentraft_ray.protocol.plan import BudgetSpec
from agentraft_ray.protocol.records import (
    CallRecorded,
    RunParked,
)
from agentraft_ray.protocol.state import RunState
from agentraft_ray.result import Commits, RunResult
from agentraft_ray.runtime.append_queue import AppendQueue
from agentraft_ray.runtime.child_runs import ChildRuns
from agentraft_ray.runtime.compiled_pipeline import HostedPipeline
from agentraft_ray.runtime.environment import Environment
from agentraft_ray.runtime.judging import RunningVerdict, judge
from agentraft_ray.runtime.lease import Owner
from agentraft_ray.runtime.run_log import RunLogs
from agentraft_ray.runtime.scheduler import ActiveRun, Scheduler
from agentraft_ray.runtime.step_runner import Job, RunningStep, StepRunner, TaskPool
from agentraft_ray.taxonomy import FREE, Cost, VerificationResult
from agentraft_ray.telemetry.tracing import RunTrace

__all__ = ["LocalEngine", "LocalExecutor", "LocalRun"]


class LocalRun(ActiveRun):
    """A run that this process executes for a local caller.

    `commits` is what its result is made of. It has `ended` when it has finished or waits for long, or with the `error` of one that
    cannot continue. Its steps see the context variables of the caller. `lapses` = how often the lease had ended when the owner of the
    run was last seen. `stopping` = the tasks of cancelled work, which may still clean up.
    """

    __slots__ = ("_caller", "_has_ended", "_waiter", "context", "error", "lapses", "stopping", "tell")

    def __init__(
        self,
        hosted: HostedPipeline,
        state: RunState,
        store: RunStore,
        cipher: Cipher,
        commits: Commits,
        trace: RunTrace | None = None,
        *,
        tell: Callable[[Announce], None] | None = None,
        lapses: int = 0,
    ) -> None:
        super().__init__(hosted, state, store, cipher, trace, listening=tell is not None)
        self.commits = commits
        self.tell = tell
        self.lapses = lapses
        self.context = contextvars.copy_context()
        self._has_ended = False
        self._waiter: asyncio.Future[None] | None = None  # an `asyncio.Event` would take a kilobyte of each live run
        self.error: Exception | None = None
        self.stopping: list[asyncio.Task[None]] = []
        self._caller = asyncio.current_task()

    @property
    def is_cancelled(self) -> bool:
        """Whether its caller was cancelled: then its steps are as well."""
        return self._caller is not None and self._caller.cancelling() > 0

    def end(self, error: Exception | None = None) -> None:
        """It has ended here."""
        if not self._has_ended:
            self._has_ended, self.error = True, error
            if self._waiter is not None and not self._waiter.done():
                self._waiter.set_result(None)

    async def ended(self) -> None:
        """Wait for `end`; for its caller alone."""
        if not self._has_ended:
            self._waiter = asyncio.get_running_loop().create_future()
            await self._waiter


class _Call(Job):
    """A step or a verdict in progress here."""

    __slots__ = ("command", "executor", "run")

    def __init__(self, run: LocalRun, command: RunStep | Verify, executor: LocalExecutor) -> None:
        Job.__init__(self, run.context)
        self.run = run
        self.command = command
        self.executor = executor

    def answered(self, answer: AnyEvent | BaseException) -> None:
        self.run.calls.pop(self.command.call.number, None)
        if not isinstance(answer, BaseException):
            self.executor.on_answer(self.run, answer, self.command.step)
        elif isinstance(answer, Exception):
            self.executor.on_broken(self.run, answer)

    def recorder(self) -> LocalRecorder:
        """See `StepHost`."""
        return self.executor.recorder(self)

    def stop(self, running: RunningStep) -> None:
        """See `StepHost`."""
        self.executor.end(self, running)


class LocalRecorder:
    """The way from a step of this process to its run; see `Recorder`. `record` is that of the scheduler, with the appends that follow."""

    __slots__ = ("_call", "_children", "_record", "_run")

    def __init__(self, run: LocalRun, call: Call, record: Callable[[LocalRun, StepCalled, Any], None], children: ChildRuns | None) -> None:
        self._children = children
        self._run = run
        self._call = call
        self._record = record

    async def record(self, made: tuple[InnerCall, ...], cost: Cost, sequence: int) -> CallAcknowledged | None:
        """See `Recorder`."""
        done: asyncio.Future[CallAcknowledged | None] = asyncio.get_running_loop().create_future()
        self._record(self._run, StepCalled(self._call, 0, made, cost, sequence), done)
        return await done

    async def recorded(self, position: int) -> CallRecorded:
        """See `Recorder`."""
        return await self._run.outputs.fetch_call(position)

    async def run(self, pipeline: Pipeline, task: Task, run_id: str, budget: BudgetSpec | None, *, retries: bool) -> RunResult:
        """See `Recorder`."""
        assert self._children is not None
        return await self._children.run(pipeline, task, run_id, budget, self._run.run_id, retries=retries)


class LocalExecutor:
    """Runs steps and verifiers on the event loop and in the threads of this process.

    `answered` gets every event, `broken` the error of a run that cannot continue: its store is unavailable, or another coordinator owns it.
    `record` puts the inner calls of steps into the log, as `Scheduler.record` does.
    """

    def __init__(
        self,
        runner: StepRunner,
        owner: Owner,
        logs: RunLogs,
        answered: Callable[[LocalRun, AnyEvent, int], None],
        broken: Callable[[LocalRun, Exception], None],
        record: Callable[[LocalRun, StepCalled, asyncio.Future[CallAcknowledged | None]], None],
        children: ChildRuns | None = None,
    ) -> None:
        self._runner = runner
        self._owner = owner
        self._logs = logs
        self.on_answer = answered
        self.on_broken = broken
        self._record = record
        self._children = children
        self.pool = TaskPool(self)

    # --- the port ------------------------------------------------------------------------------------------------------------

    def run_step(self, run: LocalRun, command: RunStep | Verify) -> None:
        """See `Executor`."""
        call = run.calls[command.call.number] = _Call(run, command, self)
        self.pool.add(call)
        self.pool.go()

    verify = run_step

    def cancel(self, run: LocalRun, number: int) -> AnyEvent | None:
        """See `Executor`."""
        call: _Call | None = run.calls.pop(number, None)
        if call is None or call.is_settled:
            return None
        running = call.running
        call.is_settled = True
        self._stop(call)
        event: AnyEvent | None = None if running is None else running.called_off()
        return event

    def spent(self, run: LocalRun) -> Cost:
        """See `Executor`."""
        return sum((call.running.bill() for call in run.calls.values() if call.running is not None), FREE)

    # --- one call ------------------------------------------------------------------------------------------------------------

    def begin(self, call: _Call) -> Awaitable[AnyEvent]:
        """See `JobHost`."""
        return self._step(call, call.command) if isinstance(call.command, RunStep) else self._verdict(call, call.command)

    def waits(self, call: _Call) -> None:
        """See `JobHost`."""
        running = call.running
        if isinstance(running, RunningStep) and running.is_async:
            running.watch_timeout()

    def reply(self, call: _Call, done: AnyEvent) -> AnyEvent:
        """See `JobHost`. Work that continued after it was cancelled is reported, too: the run books its cost since."""
        if call.is_settled:
            self.on_answer(call.run, done, call.command.step)
        return done

    def failed(self, call: _Call, error: BaseException) -> AnyEvent | BaseException:
        """See `JobHost`."""
        command, running = call.command, call.running
        if isinstance(error, AgentRaftError) or running is None or call.run.is_cancelled:
            return error
        if isinstance(running, RunningVerdict):
            fault = VerificationResult.fault("the verifier was cancelled", cost=running.bill())
            return VerdictReturned(command.call, fault)
        event: StepRaised = running.raised(error)
        return event

    def name(self, call: _Call) -> str:
        """See `JobHost`."""
        step = call.run.hosted.plan.name(call.command.step)
        return f"{'step' if isinstance(call.command, RunStep) else 'the verifier at step'} {step!r} of run {call.run.run_id}"

    def _stop(self, call: _Call) -> None:
        task = self.pool.stop(call)
        if task is not None:
            call.run.stopping.append(task)

    def recorder(self, call: _Call) -> LocalRecorder:
        """The way from a step to its run."""
        return LocalRecorder(call.run, call.command.call, self._record, self._children)

    def end(self, call: _Call, running: RunningStep) -> None:
        """The step has timed out, or waits for people: tell its run, and stop the step if possible."""
        if not call.is_settled:
            self._stop(call)
            call.settle(running.ended())

    async def _step(self, call: _Call, command: RunStep) -> AnyEvent:
        run, step = call.run, command.step
        if self._owner.is_late or self._owner.lapses != run.lapses:
            await self._see_owner(run)
        parents = run.hosted.plan.parents(step)
        near = run.outputs.at_hand(parents) or await run.outputs.fetch(parents)  # read before the step would block the loop
        running = call.running = self._runner.prepare(command, run.hosted.compiled, run.run_id, run.state.task, run.outputs, near, call)
        work: Awaitable[StepReturned | StepRaised] = running.run()
        if run.trace is not None:
            run.trace.dispatched(command)
            work = run.trace.within(command, work)
        event = await work
        if run.hosted.counter is not None:
            run.hosted.counter.ran(step, event.cost.seconds)
        return event

    async def _verdict(self, call: _Call, command: Verify) -> AnyEvent:
        run = call.run
        running = call.running = RunningVerdict(command.call, command.allowance)
        work = judge(run.hosted, run.outputs, command, running.spending)
        if run.trace is not None:
            run.trace.asked(command)
            work = run.trace.within(command, work)
        event = running.returned(await work)
        if run.hosted.counter is not None:
            run.hosted.counter.took(command.step, event.seconds)
        return event

    async def _see_owner(self, run: LocalRun) -> None:
        """The lease is late, or had expired: another coordinator may own the run. Raises OwnershipLost where one does, StoreError."""
        if self._owner.is_late:
            await self._owner.alive()
        lapses, run_id = self._owner.lapses, run.run_id
        if lapses == run.lapses:
            return
        meta = await self._logs.meta(run_id)
        if meta.token != run.machine.token:
            raise OwnershipLost(f"run {run_id}: {meta.token.owner} took it over", run_id=run_id, owner=meta.token.owner)
        run.lapses = lapses


_log = logging.getLogger("agentraft_ray")
_TOGETHER_MAX = 32


class LocalEngine:
    """Drives the runs that callers of this process wait for."""

    def __init__(self, environment: Environment) -> None:
        self._environment = environment
        limits = environment.limits
        runner = StepRunner(environment.threads, limits.max_payload_bytes)
        self._executor = LocalExecutor(
            runner, environment.owner, environment.logs, self._answered, self._broken, self._record, environment.children
        )
        self.scheduler: Scheduler[LocalRun] = Scheduler(_now, environment.cipher, self._executor)
        mirrored = None if environment.mirror is None else self._mirrored
        self._appends = AppendQueue(self.scheduler, environment.logs, limits.max_batch_runs, self._spawn, mirrored)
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

    def _record(self, run: LocalRun, event: StepCalled, done: asyncio.Future[CallAcknowledged | None]) -> None:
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
