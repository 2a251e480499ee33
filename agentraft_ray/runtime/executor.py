"""How a scheduler runs steps and asks verifiers: the port, and the executor for one process."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import chain
from typing import Any, Protocol

from agentraft_ray.errors import AgentRaftError, OwnershipLost
from agentraft_ray.identity import digest
from agentraft_ray.pipeline import Pipeline, StepContext, Task
from agentraft_ray.protocol.attempt import leader
from agentraft_ray.protocol.messages import (
    AnyEvent,
    Call,
    CallStands,
    InnerCall,
    RunStep,
    SpeculationReturned,
    StepCalled,
    StepRaised,
    StepReturned,
    StepSamples,
    VerdictReturned,
    Verify,
)
from agentraft_ray.protocol.plan import BudgetSpec, Plan, StepSpec
from agentraft_ray.protocol.records import CallRecorded, TaskRecord
from agentraft_ray.result import RunResult
from agentraft_ray.runtime.active_run import LocalRun
from agentraft_ray.runtime.child_runs import ChildRuns
from agentraft_ray.runtime.compiled_pipeline import CompiledPipeline
from agentraft_ray.runtime.inner_calls import Recorder
from agentraft_ray.runtime.judging import RunningVerdict, judge
from agentraft_ray.runtime.lease import Owner
from agentraft_ray.runtime.outputs import AncestorOutputs, CommittedOutputs, task_copy
from agentraft_ray.runtime.run_log import RunLogs
from agentraft_ray.runtime.sanitize import described, traceback_of
from agentraft_ray.runtime.steps import RunningStep, StepThreads
from agentraft_ray.runtime.task_pool import Job, TaskPool
from agentraft_ray.taxonomy import FREE, Cost, FailureCause, VerificationResult

__all__ = ["Executor", "LocalExecutor", "SpeculativeSteps", "StepRunner", "executions_of"]


class SpeculativeSteps:
    """A step with its speculative successors, and their bill. `call` is its id at the host; it is in the event."""

    timeout_s = None  # each of its steps has its own, checked here
    is_async = False

    def __init__(
        self,
        call: Any,
        asked: RunStep,
        run_id: str,
        task: TaskRecord,
        outputs: CommittedOutputs,
        near: dict[int, bytes],
        compiled: CompiledPipeline,
    ) -> None:
        """`near` = the encoded outputs of the first step's parents, by step; the speculative steps add their own."""
        self.call = call
        self._asked = asked
        self._run_id = run_id
        self._task = task
        self._outputs = outputs
        self._near = near
        self._compiled = compiled
        self._running: set[RunningStep] = set()
        self._spent = FREE

    async def run(self, threads: StepThreads, bytes_max: int) -> SpeculationReturned | StepRaised:
        """Run until a step has no output, or as far as was asked. Only cancellation passes through."""
        plan, made, basis, size = self._compiled.plan, list[StepSamples](), b"", 0
        step: int | None = self._asked.step
        spent = FREE
        while step is not None:
            outcome = await self._step(step, basis, threads, bytes_max, is_first=not made)
            if isinstance(outcome, StepRaised):
                if not made:
                    return outcome
                spent = outcome.cost
                break
            made.append(outcome)
            answer, lead = leader(dict(outcome.answers))
            size += sum(len(one) for one, _ in outcome.answers)
            if answer is None or lead < plan.step(step).ahead_by or len(made) > (self._asked.ahead or 0):
                break
            if size > self._compiled.limits.ahead_bytes_max:
                break
            self._near[step], basis = answer, digest(answer)
            step = plan.follower(step)
        return SpeculationReturned(self.call, tuple(made), spent)

    def left_s(self) -> None:
        """It has no time-out itself."""

    def bill(self) -> Cost:
        """What it has used so far."""
        return sum((running.bill() for running in self._running), self._spent)

    def raised(self, error: BaseException) -> StepRaised:
        """The event for speculation that ended in `error`."""
        return StepRaised(self.call, FailureCause.RAISED, described(error), self.bill(), traceback=traceback_of(error))

    def called_off(self) -> StepRaised:
        """The event for speculation that is no longer awaited: it only carries the bill."""
        return StepRaised(self.call, FailureCause.RAISED, "it was cancelled", self.bill())

    async def _step(self, step: int, basis: bytes, threads: StepThreads, bytes_max: int, *, is_first: bool) -> StepSamples | StepRaised:
        spec = self._compiled.plan.step(step)
        before = self._spent
        if spec.timeout_s is None:
            return await self._vote(step, spec, basis, threads, bytes_max, is_first=is_first)
        try:
            async with asyncio.timeout(spec.timeout_s) as timer:
                return await self._vote(step, spec, basis, threads, bytes_max, is_first=is_first)
        except TimeoutError:
            if not timer.expired():
                raise
            cost = self.bill().less(before)
            self._running.clear()
            self._spent = before + cost
            return StepRaised(self.call, FailureCause.TIMED_OUT, f"it did not return within {spec.timeout_s} s", cost)

    async def _vote(
        self, step: int, spec: StepSpec, basis: bytes, threads: StepThreads, bytes_max: int, *, is_first: bool
    ) -> StepSamples | StepRaised:
        """One answer, or as many samples as it takes until one is ahead: under a budget no more than were reserved."""
        answers: dict[bytes, int] = {}
        drawn, cost, wanted = 0, FREE, spec.ahead_by or 1
        away: StepRaised | None = None
        is_metered = self._compiled.plan.policies.budget is not None
        while wanted > 0:
            samples = [self._sample(step, number, threads, bytes_max, is_first=is_first) for number in range(drawn, drawn + wanted)]
            for event in await asyncio.gather(*samples) if wanted > 1 else [await samples[0]]:
                cost = cost + event.cost
                if isinstance(event, StepReturned):
                    answers[event.data] = answers.get(event.data, 0) + 1
                elif not spec.ahead_by or event.final:
                    return StepRaised(self.call, event.cause, event.message, cost, event.final, event.traceback, event.outage)
                elif event.outage is not None:
                    away = event
            if away is not None and not answers:
                return StepRaised(self.call, away.cause, away.message, cost, traceback=away.traceback, outage=away.outage)
            drawn += wanted
            _, lead = leader(answers)
            wanted = 0 if is_metered or away is not None else min(spec.ahead_by - lead, spec.samples_max - drawn)
        return StepSamples(tuple(answers.items()), drawn, basis, cost)

    async def _sample(self, step: int, sample: int, threads: StepThreads, bytes_max: int, *, is_first: bool) -> StepReturned | StepRaised:
        asked, compiled = self._asked, self._compiled
        context = StepContext(
            task_copy(self._task),
            AncestorOutputs(self._outputs, step, self._near),
            asked.attempt if is_first else 0,
            asked.hint if is_first else None,
            self._run_id,
            compiled.plan.name(step),
            asked.lineage if is_first else 0,
            sample,
            keys_of=asked.keys_of,
        )
        running = RunningStep(self.call, compiled.pipeline.step_at(step).fn, context, None, pure=True)
        self._running.add(running)
        types = compiled.output_types
        event = await running.run(threads, bytes_max, types[step % len(types)], None)
        self._running.discard(running)
        self._spent = self._spent + event.cost
        return event


def executions_of(plan: Plan, step: int, event: StepReturned | SpeculationReturned | StepRaised) -> list[tuple[int, float]]:
    """The steps that were run for an event about `step`, each with the seconds that it took."""
    if not isinstance(event, SpeculationReturned):
        return [(step, event.cost.seconds)]
    return [(one, made.cost.seconds) for one, made in zip(chain((step,), plan.followers(step)), event.steps, strict=False)]


class StepRunner:
    """Runs steps on this event loop and in `threads`; outputs may have `bytes_max`."""

    def __init__(self, threads: StepThreads, bytes_max: int) -> None:
        self.threads = threads
        self.bytes_max = bytes_max

    def prepare(
        self,
        call: Any,
        asked: RunStep,
        compiled: CompiledPipeline,
        run_id: str,
        task: TaskRecord,
        outputs: CommittedOutputs,
        near: dict[int, bytes],
        recorder: Callable[[], Recorder],
    ) -> RunningStep | SpeculativeSteps:
        """An attempt that is about to run. `call` is what its host knows it by; `near` = the encoded outputs of its parents, by step;
        `recorder` makes the way to the owner of the run, for the inner calls of the step."""
        if asked.ahead is not None:
            return SpeculativeSteps(call, asked, run_id, task, outputs, near, compiled)
        step = asked.step
        context = StepContext(
            task_copy(task),
            AncestorOutputs(outputs, step, near),
            asked.attempt,
            asked.hint,
            run_id,
            compiled.plan.name(step),
            asked.lineage,
            asked.sample,
            FREE,
            asked.keys_of,
        )
        wanted = compiled.pipeline.step_at(step)
        return RunningStep(call, wanted.fn, context, asked.timeout_s, wanted.pure, wanted.samples is not None, recorder, asked.recorded)

    def run(
        self, running: RunningStep | SpeculativeSteps, compiled: CompiledPipeline, step: int, ends: Callable[[RunningStep], None]
    ) -> Awaitable[StepReturned | SpeculationReturned | StepRaised]:
        """Run it to its end. `ends` is called when it must be stopped, because it waits for people or a sync function has timed out; the
        host checks the time-out of an async one."""
        if isinstance(running, SpeculativeSteps):
            return running.run(self.threads, self.bytes_max)
        types = compiled.output_types
        return running.run(self.threads, self.bytes_max, types[step % len(types)], ends, is_timed=not running.is_async)


class Executor(Protocol):
    """Carries out the calls of runs. Each is answered with the protocol's own event, through `Scheduler.answered`."""

    def run_step(self, run: Any, command: RunStep) -> None:
        """Run a step function."""

    def verify(self, run: Any, command: Verify) -> None:
        """Ask a verifier."""

    def cancel(self, run: Any, number: int) -> AnyEvent | None:
        """Stop the work on a call. The event that says what it has cost, where that is known at once."""

    def spent(self, run: Any) -> Cost:
        """What the open calls of a run have cost so far, where that is known at once."""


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


class LocalRecorder:
    """The way from a step of this process to its run; see `Recorder`. `record` is that of the scheduler, with the appends that follow."""

    __slots__ = ("_call", "_children", "_record", "_run")

    def __init__(self, run: LocalRun, call: Call, record: Callable[[LocalRun, StepCalled, Any], None], children: ChildRuns | None) -> None:
        self._children = children
        self._run = run
        self._call = call
        self._record = record

    async def record(self, made: tuple[InnerCall, ...], cost: Cost) -> CallStands | None:
        """See `Recorder`."""
        done: asyncio.Future[CallStands | None] = asyncio.get_running_loop().create_future()
        self._record(self._run, StepCalled(self._call, 0, made, cost), done)
        return await done

    async def recorded(self, position: int) -> CallRecorded:
        """See `Recorder`."""
        return await self._run.outputs.fetch_call(position)

    async def run(self, pipeline: Pipeline, task: Task, run_id: str, budget: BudgetSpec | None) -> RunResult:
        """See `Recorder`."""
        assert self._children is not None
        return await self._children.run(pipeline, task, run_id, budget, self._run.run_id)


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
        record: Callable[[LocalRun, StepCalled, asyncio.Future[CallStands | None]], None],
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
        if call.timer is not None:
            call.timer.cancel()
        self._stop(call)
        event: AnyEvent | None = None if running is None else running.called_off()
        return event

    def spent(self, run: LocalRun) -> Cost:
        """See `Executor`."""
        return sum((call.running.bill() for call in run.calls.values() if call.running is not None), FREE)

    # --- one call ------------------------------------------------------------------------------------------------------------

    def begin(self, call: _Call) -> Awaitable[AnyEvent]:
        """See `task_pool.Host`."""
        return self._step(call, call.command) if isinstance(call.command, RunStep) else self._verdict(call, call.command)

    def waits(self, call: _Call) -> None:
        """See `task_pool.Host`."""
        running = call.running
        if isinstance(running, RunningStep) and running.is_async and (left_s := running.left_s()) is not None:
            call.timer = asyncio.get_running_loop().call_later(left_s, self._ends, call, running)

    def reply(self, call: _Call, done: AnyEvent) -> AnyEvent:
        """See `task_pool.Host`. Work that continued after it was cancelled is reported, too: the run books its cost since."""
        if call.is_settled:
            self.on_answer(call.run, done, call.command.step)
        return done

    def failed(self, call: _Call, error: BaseException) -> AnyEvent | BaseException:
        """See `task_pool.Host`."""
        command, running = call.command, call.running
        if isinstance(error, AgentRaftError) or running is None or call.run.is_cancelled:
            return error
        if isinstance(running, RunningVerdict):
            fault = VerificationResult.fault("the verifier was cancelled", cost=running.bill())
            return VerdictReturned(command.call, fault)
        event: StepRaised = running.raised(error)
        return event

    def name(self, call: _Call) -> str:
        """See `task_pool.Host`."""
        step = call.run.hosted.plan.name(call.command.step)
        return f"{'step' if isinstance(call.command, RunStep) else 'the verifier at step'} {step!r} of run {call.run.run_id}"

    def _stop(self, call: _Call) -> None:
        task = self.pool.stop(call)
        if task is not None:
            call.run.stopping.append(task)

    def _ends(self, call: _Call, running: RunningStep) -> None:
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
        compiled = run.hosted.compiled
        recorder = partial(LocalRecorder, run, command.call, self._record, self._children)
        running = call.running = self._runner.prepare(
            command.call, command, compiled, run.run_id, run.state.task, run.outputs, near, recorder
        )
        work = self._runner.run(running, compiled, step, partial(self._ends, call))
        if run.trace is not None:
            run.trace.dispatched(command)
            work = run.trace.within(command, work)
        event = await work
        if run.hosted.counter is not None:
            for one, seconds in executions_of(run.state.plan, step, event):
                run.hosted.counter.ran(one, seconds)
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
            steps = chain((command.step,), run.state.plan.followers(command.step))
            for step, verdict in zip(steps, (event.verdict, *event.ahead), strict=False):
                run.hosted.counter.took(step, verdict.seconds)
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
