"""The executor that runs steps and verifiers in the current process.

The `Executor` interface is in `scheduler.py`, and the cluster's executor is in
`actors/remote_executor.py`.
"""

import asyncio
from collections.abc import Awaitable
from functools import partial

from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline, HostedPipeline
from agentraft_ray._core.compiler.interceptor import current_interceptor
from agentraft_ray._core.engine.judging import RunningVerdict, judge
from agentraft_ray._core.engine.managed_run import ManagedRun
from agentraft_ray._core.engine.manager import RunManager
from agentraft_ray._core.log.lineage import view_ledger
from agentraft_ray._core.protocol.data.messages import (
    AnyEvent,
    Call,
    CallAcknowledged,
    EffectStatus,
    FindEffect,
    JournalRequest,
    LedgerView,
    RunStep,
    StartEffect,
    StepCalled,
    StepRaised,
    StepReturned,
    UsageReport,
    VerdictReturned,
    Verify,
)
from agentraft_ray._core.protocol.data.records import CallRecorded
from agentraft_ray._core.worker.child_runs import ChildRuns, family_of
from agentraft_ray._core.worker.effects.lease_messages import LeaseReply, LeaseRequest
from agentraft_ray._core.worker.local_breakers import LocalBreakers
from agentraft_ray._core.worker.running_step import RunningStep, StepHost
from agentraft_ray._core.worker.step_runner import StepRunner
from agentraft_ray._core.worker.task_pool import Job, TaskPool
from agentraft_ray._providers.process_permits import process_permits, warn_unused
from agentraft_ray._util.in_evaluation import in_evaluation
from agentraft_ray._util.load import LoadNotice
from agentraft_ray.checkpoint._default_store import DefaultStore, StoreNotChosen
from agentraft_ray.errors import AgentRaftError
from agentraft_ray.taxonomy import FREE, Cost, VerificationResult

_MAX_ADVANCED_TOGETHER = 32


class LocalPipeline(HostedPipeline):
    """A pipeline whose steps run in this process, with its threads and child runs."""

    def __init__(
        self,
        compiled: CompiledPipeline,
        breakers: LocalBreakers,
        runner: StepRunner,
        children: ChildRuns,
    ) -> None:
        super().__init__(compiled)
        self.breakers = breakers
        self.permits = runner.permits
        self._runner = runner
        self.children = children
        self.statuses = breakers.statuses
        if (names := list(compiled.rate_limits)) and current_interceptor.get() is None:
            self.on_first_success = lambda: warn_unused(
                compiled.pipeline.name, process_permits.unused_names(names)
            )

    def prepare_step(
        self, command: RunStep, run: LocalRun, parent_outputs: dict[int, bytes], host: StepHost
    ) -> RunningStep:
        """Hand a command of the protocol to the worker, and return the attempt that it creates."""
        return self._runner.prepare(
            command, self.compiled, run.run_id, run.state.task, run.outputs, parent_outputs, host
        )


LocalRun = ManagedRun[LocalPipeline]


class _Call(Job):
    """A step execution or verification that is in progress in this process."""

    __slots__ = ("command", "executor", "run")

    def __init__(self, run: LocalRun, command: RunStep | Verify, executor: LocalExecutor) -> None:
        Job.__init__(self, run.context, is_in_wave=run.hosted.compiled.uses_waves(command))
        self.run = run
        self.command = command
        self.executor = executor

    def on_result(self, answer: AnyEvent | BaseException) -> None:
        self.run.calls.pop(self.command.call.number, None)
        if not isinstance(answer, BaseException):
            self.executor.on_reply(self.run, answer, self.command.step)
        elif isinstance(answer, Exception):
            self.executor.manager.interrupt(self.run, answer)

    def recorder(self) -> LocalRecorder:
        """Return the recorder that sends the step's calls to its run."""
        return self.executor.recorder(self)

    def stop(self, running: RunningStep) -> None:
        """Stop a step that has timed out or is suspended."""
        self.executor.end(self, running)


class LocalRecorder:
    """The `Recorder` of a step in this process."""

    __slots__ = ("_call", "_manager", "_run")

    def __init__(self, run: LocalRun, call: Call, manager: RunManager[LocalPipeline]) -> None:
        self._run = run
        self._call = call
        self._manager = manager

    async def record(
        self, requests: tuple[JournalRequest, ...], cost: Cost, sequence: int, usage: UsageReport
    ) -> CallAcknowledged | None:
        """Durably append journal events. Return None if the attempt was abandoned."""
        run = self._run
        if (refusal := self._find_refusal(requests)) is not None:
            self._manager.interrupt(run, refusal)
            return None
        done: asyncio.Future[CallAcknowledged | None] = asyncio.get_running_loop().create_future()
        event = StepCalled(self._call, 0, requests, cost, sequence, usage)
        self._manager.appends.after(self._manager.scheduler.record, run, event, done)
        return await self._manager.accounts.update(run, event, await done)

    def _find_refusal(self, requests: tuple[JournalRequest, ...]) -> StoreNotChosen | None:
        store = self._manager.store
        run = self._run
        if (
            isinstance(store, DefaultStore)
            and any(isinstance(request, StartEffect) for request in requests)
            and not run.context.get(in_evaluation)  # An evaluation replaces effects with stubs.
        ):
            return store.find_refusal(family_of(run.state.keys_of or run.run_id))
        return None

    async def read_call(self, position: int) -> CallRecorded:
        """Return the call record at a log position, or None if the attempt is over."""
        return await self._run.outputs.fetch_call(position)

    async def find_effect(self, request: FindEffect) -> EffectStatus | None:
        """Return the status of an effect, or None if the attempt is over."""
        return self._run.find_effect(self._call, request)

    async def ledger(self, *, reads_logs: bool) -> LedgerView | None:
        """Return the result of `view_ledger` for the run, or None if the attempt is over."""
        return await view_ledger(self._manager.logs, self._run.state, reads_logs=reads_logs)

    async def report_load(self, notice: LoadNotice) -> None:
        """Notify the run's owner that a call was slow, refused or timed out."""
        self._manager.on_load(self._run, notice)

    async def lease(self, request: LeaseRequest) -> LeaseReply:
        """Perform an operation on the entity leases of a call."""
        return await self._manager.leases.handle(self._run.run_id, self._call, request)

    @property
    def children(self) -> ChildRuns:
        """The runner of the step's child runs."""
        return self._run.hosted.children


class LocalExecutor:
    """The executor that runs steps and verifiers on this process's event loop and threads."""

    def __init__(self, manager: RunManager[LocalPipeline]) -> None:
        self.manager = manager
        # The number of replies that were passed to the scheduler since it last advanced.
        self._fed = 0
        self.pool = TaskPool(self)

    def on_reply(self, run: LocalRun, event: AnyEvent, step: int) -> None:
        """Pass a reply to the scheduler, batching replies while other steps are about to start."""
        self.manager.scheduler.feed(run, event, step)
        self._fed += 1
        # A run with other open calls advances immediately, because they may need cancelling.
        if self._fed >= _MAX_ADVANCED_TOGETHER or not self.pool.queued or run.calls:
            self._advance()
        elif self._fed == 1:
            asyncio.get_running_loop().call_soon(self._advance)

    def _advance(self) -> None:
        self._fed = 0
        self.manager.appends.after(self.manager.scheduler.advance)

    # --- the `Executor` interface ---

    def run_step(self, run: LocalRun, command: RunStep | Verify) -> None:
        """Queue a step function for execution."""
        call = run.calls[command.call.number] = _Call(run, command, self)
        self.pool.add(call)
        self.pool.go()

    verify = run_step

    def cancel(self, run: LocalRun, number: int) -> AnyEvent | None:
        """Stop a step or verification, and return the event with its cost if that is known."""
        call: _Call | None = run.calls.pop(number, None)
        if call is None or call.is_settled:
            return None
        running = call.running
        call.is_settled = True
        self._stop(call)
        event: AnyEvent | None = None if running is None else running.cancelled_event()
        return event

    def collect_open_cost(self, run: LocalRun) -> Cost:
        """End the metering of the run's steps and verifications, and return their new costs."""
        running = [call.running for call in run.calls.values() if call.running is not None]
        return sum((work.cancelled_event().cost for work in running), FREE)

    # --- one call ---

    def begin(self, call: _Call) -> Awaitable[AnyEvent]:
        """Return an awaitable that runs a step or verification."""
        return (
            self._step(call, call.command)
            if isinstance(call.command, RunStep)
            else self._verdict(call, call.command)
        )

    def waits(self, call: _Call) -> None:
        """Start the timeout timer of an async step that did not finish immediately."""
        running = call.running
        if isinstance(running, RunningStep) and running.is_async:
            running.watch_timeout()

    def reply(self, call: _Call, done: AnyEvent) -> AnyEvent:
        """Convert a job's return value to an event.

        Cancelled work is reported too, so that its cost is charged.
        """
        if call.is_settled:
            self.on_reply(call.run, done, call.command.step)
        return done

    def convert_error(self, call: _Call, error: BaseException) -> AnyEvent | BaseException:
        """Convert a job's exception to an event."""
        command = call.command
        running = call.running
        if isinstance(error, AgentRaftError) or running is None or call.run.is_cancelled:
            return error
        if isinstance(running, RunningVerdict):
            fault = VerificationResult.fault("the verifier was cancelled", cost=running.bill())
            return VerdictReturned(command.call, fault)
        event: StepRaised = running.error_event(error)
        return event

    def name(self, call: _Call) -> str:
        """Return the job's name, for warnings about a blocked event loop."""
        step = call.run.hosted.plan.name(call.command.step)
        return (
            f"{'step' if isinstance(call.command, RunStep) else 'the verifier at step'} {step!r} "
            f"of run {call.run.run_id}"
        )

    def _stop(self, call: _Call) -> None:
        task = self.pool.stop(call)
        if task is not None:
            call.run.stopping.append(task)

    def recorder(self, call: _Call) -> LocalRecorder:
        """Return the recorder that connects a step to its run."""
        return LocalRecorder(call.run, call.command.call, self.manager)

    def end(self, call: _Call, running: RunningStep) -> None:
        """Stop a step that has timed out or is suspended, and report that to its run."""
        if not call.is_settled:
            self._stop(call)
            call.settle(running.interruption_event())

    async def _step(self, call: _Call, command: RunStep) -> AnyEvent:
        run = call.run
        step = command.step
        if self.manager.may_be_taken_over(run):
            await self.manager.confirm_ownership(run)
        parents = run.hosted.plan.parents(step)
        # Load the parents' outputs now, because reading them in the step would block the event
        # loop.
        parent_outputs = run.outputs.cached_outputs(parents) or await run.outputs.fetch(parents)
        running = call.running = run.hosted.prepare_step(command, run, parent_outputs, call)
        work: Awaitable[StepReturned | StepRaised] = running.run()
        if run.trace is not None:
            run.trace.start_attempt_span(command)
            work = run.trace.within(command, work)
        event = await work
        if run.counter is not None:
            run.counter.ran(step, running.billed_s)
        return event

    async def _verdict(self, call: _Call, command: Verify) -> AnyEvent:
        run = call.run
        permit = partial(self.manager.accounts.permit_verdict, run, command.call)
        running = call.running = RunningVerdict(command.call, command.allowance, permit)
        work = judge(run.hosted, run.outputs, command, running.spending, run.hosted.permits)
        if run.trace is not None:
            run.trace.start_verdict_span(command)
            work = run.trace.within(command, work)
        event = running.verdict_event(await work)
        if run.counter is not None:
            run.counter.took(command.step, event.seconds)
        return event
