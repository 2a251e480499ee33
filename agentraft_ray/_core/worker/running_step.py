"""One attempt at a step function, with its clock, its cost and its outcome."""

import asyncio
import concurrent.futures
import contextlib
import contextvars
import inspect
import logging
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, Protocol, Self

import msgspec

from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline, StepFunction
from agentraft_ray._core.log.folder_bases import RunKeeper
from agentraft_ray._core.log.outputs import PastType, StoredOutputs
from agentraft_ray._core.log.sanitize import (
    describe_for_log,
    plain_text,
    summary_if_quoting,
    traceback_of,
)
from agentraft_ray._core.protocol.data.messages import (
    LAST_SEQUENCE,
    CallEvent,
    PrepaidReply,
    Replay,
    ReportCost,
    StepAsked,
    StepCalled,
    StepRaised,
    StepReturned,
)
from agentraft_ray._core.protocol.data.values import Payload, Prediction
from agentraft_ray._core.protocol.state.journal import WHOLE_STEP
from agentraft_ray._core.worker.journal.asking import STOPPED_BY_REVIEWER
from agentraft_ray._core.worker.journal.bridges import AttemptOver, HostLoop
from agentraft_ray._core.worker.journal.call import CallSpec
from agentraft_ray._core.worker.journal.execution import Execution
from agentraft_ray._core.worker.journal.experiments import create_interceptor
from agentraft_ray._core.worker.journal.failures import (
    culprit_in,
    exhausted_child,
    explicit_causes,
    is_final,
    is_model_limit,
)
from agentraft_ray._core.worker.journal.hosts import Recorder
from agentraft_ray._core.worker.journal.interception import Interceptor
from agentraft_ray._core.worker.journal.scopes import Scope
from agentraft_ray._core.worker.meter.step_meter import StepMeter
from agentraft_ray._core.worker.output_keys import key_of
from agentraft_ray._core.worker.rejections import is_incomplete, rejection_in
from agentraft_ray._core.worker.step_journal import StepJournal
from agentraft_ray._core.worker.step_threads import StepThreads
from agentraft_ray._core.worker.wave_call import WaveCall
from agentraft_ray._folders.bases import current_keeper
from agentraft_ray._providers.hooks.exchange import (
    CallPermit,
    Exchange,
    ModelRequest,
    current_meter,
)
from agentraft_ray._providers.limited_calls import count_tokens, current_limits
from agentraft_ray._providers.permits import Permits
from agentraft_ray._providers.prices import pipeline_prices
from agentraft_ray._providers.responses import ModelResponse
from agentraft_ray._util.blocking import is_cancellation_or_exit
from agentraft_ray._util.in_evaluation import in_evaluation, is_rejected_by_evaluation
from agentraft_ray._util.load import LoadNotice, OutageNotice, is_near_timeout
from agentraft_ray._util.outages import KnownOutage, outage_of
from agentraft_ray._util.running_step import running_step
from agentraft_ray._util.throttled_log import warn_once
from agentraft_ray._util.tracebacks import at_work
from agentraft_ray._util.waves import in_wave
from agentraft_ray._values.codec import decode_output, encode_output
from agentraft_ray._values.output_type import OutputType
from agentraft_ray.errors import (
    AgentRaftError,
    ErrorType,
    FileUnavailable,
    InvalidFile,
    NonRetryableError,
    OutputNotEncodable,
)
from agentraft_ray.pipeline import Rejection, StepContext
from agentraft_ray.taxonomy import FREE, Cost, FailureCause

_log = logging.getLogger("agentraft_ray")


class StepHost(Protocol):
    """The interface that a running step needs from the executor or worker that started it."""

    def recorder(self) -> Recorder:
        """Return the recorder that sends the step's calls to the run's owner."""

    def stop(self, running: RunningStep) -> None:
        """Stop an attempt that is suspended or has timed out, and report the interruption."""


class _Runner(Protocol):
    """The resources and settings that the steps of one `StepRunner` share."""

    is_worker: bool
    max_bytes: int
    permits: Permits
    threads: StepThreads


class RunningStep:
    """One attempt at a step function, with its clock and its cost.

    The clock starts when the function does, so waiting for a thread does not count. `call` is the
    host's id for the attempt, and `replay` is the history for its journal. `task_error` is the
    reason why the task could not be restored, which fails the attempt.
    """

    __slots__ = (
        "_began",
        "_billed",
        "_compiled",
        "_coroutine",
        "_ctx",
        "_function",
        "_host",
        "_interceptor",
        "_is_closed",
        "_journal",
        "_keeper",
        "_loop",
        "_meter",
        "_outputs",
        "_prediction",
        "_replies",
        "_reported",
        "_runner",
        "_stopped_s",
        "_stops",
        "_task",
        "_task_error",
        "_thread",
        "_timer",
        "_wave_call",
        "call",
        "has_finished",
        "has_reported",
        "is_async",
        "is_budgeted",
        "is_evicted",
        "replay",
        "timeout_s",
    )

    def __init__(
        self,
        runner: _Runner,
        call: Any,
        compiled: CompiledPipeline,
        step: int,
        ctx: StepContext,
        timeout_s: float | None,
        host: StepHost,
        replay: Replay,
        outputs: StoredOutputs,
        keeper: RunKeeper,
        task_error: NonRetryableError | None = None,
    ) -> None:
        self._task_error = task_error
        function: StepFunction = compiled.functions[step % compiled.plan.width]
        self.call = call
        self.timeout_s = timeout_s
        self.is_async = function.is_async
        self._runner = runner
        self._function = function
        self._ctx = ctx
        self._host = host
        self._compiled = compiled
        self.replay = replay
        # The replies of prompts that the step has called: each value, its type and its encoding.
        self._replies: tuple[tuple[Any, OutputType, bytes], ...] = ()
        self._prediction: Prediction | None = None
        self._outputs = outputs
        self._keeper = keeper
        # The number of calls that have paused the step's clock, and the time at which it was
        # paused.
        self._stops: tuple[int, float] = (0, 0.0)
        self._stopped_s = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._began = 0.0
        self._billed = FREE
        self._reported = (FREE, FREE)  # The cost and the estimate at the last periodic report.
        self._coroutine: Any = None  # used to report where a step hangs
        self._thread: int | None = None
        self._journal: StepJournal | None = None
        self._meter: StepMeter | None = None
        self._is_closed = self.has_finished = self.has_reported = self.is_evicted = False
        self.is_budgeted = bool(replay.budget or replay.batch_budget)
        self._interceptor: Interceptor | None = None
        self._wave_call: WaveCall | None = None

    def __deepcopy__(self, memo: object) -> Self:
        """Return this object, so that a deep copy of a step's context keeps the same host."""
        return self

    def __reduce__(self) -> Any:
        """Pickle as a placeholder, because a context in another process cannot record calls."""
        return _RemoteHost, ()

    async def run(self) -> StepReturned | StepRaised:
        """Run the step and return its outcome as an event. Only cancellation propagates.

        The host calls `watch_timeout` when an async function first suspends. For a sync function,
        the timer is set here.
        """
        ctx = self._ctx
        self._loop = asyncio.get_running_loop()
        self._task = asyncio.current_task()
        ctx.host = self
        labelled = running_step.set(ctx)
        self._interceptor = create_interceptor(ctx.run_id, self.replay.experiment)
        is_trial = self._interceptor is not None
        evaluated = in_evaluation.set(is_trial) if is_trial or self._runner.is_worker else None
        limits = self._compiled.limit_scope(self._runner.permits, is_batch=self.replay.is_batch)
        limited = current_limits.set(limits and replace(limits, wait=self._wait_for_permit))
        metered = current_meter.set(self)
        kept = current_keeper.set(self._keeper)
        priced = pipeline_prices.set(ctx.prices)  # For the verifiers of calls and guards.
        try:
            if (
                self._interceptor is not None
                and (substitute := self._interceptor.output(ctx)) is not None
            ):
                return await self._substitute_event(self._interceptor, substitute)
            if self.replay.is_stopped:
                raise NonRetryableError(STOPPED_BY_REVIEWER)  # noqa: TRY301 - it ends like any error
            await self._check_requirements()
            if self.replay.budget is not None and ctx.task.parent:
                await self.journal.execution.budget.check()
            if self.is_async:
                self._began = time.perf_counter()
                output = self._function.fn(ctx)
            else:
                await self._runner.threads.acquire_slot()
                self._began = time.perf_counter()
                self.watch_timeout()
                output = await self._runner.threads.call(self._in_thread, ctx)
                self._thread = None
            if self.is_async or inspect.isawaitable(output):
                self._coroutine = output
                output = await output
            await self._finish_calls(output)
            event = await self._outcome(output)
        except BaseException as error:
            if is_cancellation_or_exit(error):
                raise
            await self._wait_if_interrupted()
            event = self._end_after_error(error)
        finally:
            self._close()
            running_step.reset(labelled)
            current_limits.reset(limited)
            current_meter.reset(metered)
            current_keeper.reset(kept)
            pipeline_prices.reset(priced)
            if evaluated is not None:
                in_evaluation.reset(evaluated)
        self.has_finished = True
        if self._journal is not None:
            await self._journal.execution.flush()
            self._release_journal()
        return self._attach_wave_event(event)

    async def _finish_calls(self, output: object) -> None:
        """Settle the calls of a step whose function has returned."""
        self._note_duration()
        await self._wait_if_interrupted()
        if self._journal is not None and (called := self._take_wave_event()):
            await self._journal.execution.request(called)  # This also ends the call's quote.
        if self._meter is not None:
            await self._settle(self._meter)
        has_calls = self._journal is not None and self._journal.has_calls_to_settle
        if self.replay.effects or self._ctx.keys_of or has_calls:
            await self.journal.finish(output)

    def _attach_wave_event(self, event: StepReturned | StepRaised) -> StepReturned | StepRaised:
        if (called := self._take_wave_event()) is None:
            return event
        last = StepCalled(self.call, 0, (called,), event.cost, LAST_SEQUENCE)
        return msgspec.structs.replace(event, cost=FREE, called=last)

    def open_wave_call(self, specify: Callable[[], CallSpec]) -> WaveCall | None:
        """Return the step's only call, or None if the step must make it through its journal."""
        replay = self.replay
        has_history = replay.entries or replay.effects
        if not in_wave.get() or has_history or self._interceptor or self.is_evicted:
            return None
        self._wave_call = WaveCall(self._ctx, specify(), self._create_root(), self._compiled.limits)
        return self._wave_call

    def _take_wave_event(self) -> CallEvent | None:
        call = self._wave_call
        self._wave_call = None
        return None if call is None else call.event

    async def _check_requirements(self) -> None:
        """Raise NonRetryableError if any step of the run is sure to fail, before this one pays."""
        if self._task_error is not None:
            raise self._task_error
        ctx, replay = self._ctx, self.replay
        has_started = bool(ctx.attempt or replay.entries or replay.effects or ctx.outputs)
        self._compiled.check_parameters(ctx.task, has_started=has_started)
        if self._compiled.command_requirements.may_exist:
            await self._compiled.command_requirements.check(ctx.task)

    async def _substitute_event(self, interceptor: Interceptor, output: bytes) -> StepReturned:
        is_sample = interceptor.supplies_samples and self._function.output_type.votes
        key = await key_of(output, self._function, self._ctx.task) if is_sample else (b"", False)
        return StepReturned(self.call, output, self.bill(), *key)

    def _end_after_error(self, error: BaseException) -> StepRaised:
        if self._is_closed:  # The host has ended the attempt, and has yet to cancel this task.
            return self.cancelled_event()
        if self._meter is not None:
            self._meter.close()
        return self.error_event((self._meter and self._meter.find_hidden_error()) or error)

    async def admit(self, exchange: Exchange) -> CallPermit | None:
        """Return the permit for an SDK call. This implements `CallMeter`."""
        meter = self._open_meter()
        return None if meter is None else await meter.admit(exchange)

    def note_replay(self, request: ModelRequest, response: ModelResponse) -> None:
        """Note a response from the journal. This implements `CallMeter`."""
        if (meter := self._open_meter()) is not None:
            meter.note_replay(request, response)

    def note_unmetered(self, body: Mapping[str, Any]) -> None:
        """Note a call of a model through an unknown API. This implements `CallMeter`."""
        if not self._is_closed and (meter := self._open_meter()) is not None:
            meter.note_unmetered(body)

    def unobserved_command(self) -> contextlib.AbstractContextManager[None]:
        """Enclose a command whose model calls nobody can observe. See `StepMeter`."""
        meter = self._open_meter()
        return contextlib.nullcontext() if meter is None else meter.unobserved_command()

    def note_raised(self, error: Exception) -> None:
        """Note an error of the hook. This implements `CallMeter`."""
        if not self._is_closed and (meter := self._open_meter()) is not None:
            meter.note_raised(error)

    def raise_hidden(self) -> None:
        """Raise an error that a library has hidden from the caller. This implements `CallMeter`."""
        if (meter := self._meter) is not None and (error := meter.find_hidden_error(is_own=True)):
            raise error

    def note_load(self, notice: LoadNotice) -> None:
        """Let the run's batch lower its concurrency. This works in any thread."""
        if not self._is_closed:
            self._report_load(notice)

    def _report_load(self, notice: LoadNotice) -> None:
        if self.replay.is_batch:
            asyncio.run_coroutine_threadsafe(self._host.recorder().report_load(notice), self._loop)

    def _note_duration(self) -> None:
        """Report the step as slow if it has returned near its timeout."""
        if self.timeout_s is None or (left_s := self.left_s()) is None:
            return
        if is_near_timeout(self.timeout_s - left_s, self.timeout_s):
            self.note_load("slow")

    def _open_meter(self) -> StepMeter | None:
        with _changing:
            if self._is_closed:
                if self.is_budgeted and not (self._journal and self._journal.scope.is_in_effect):
                    raise AttemptOver
                return None
            meter = self._meter = self._meter or StepMeter(
                self._ctx, self._loop, self.journal if self.is_budgeted else None, self._outcomes
            )
        return meter

    def _outcomes(self) -> int:
        return 0 if (journal := self._journal) is None else journal.execution.outcomes

    def claim_metered_costs(self, report: Cost) -> list[Cost]:
        """Return the costs of the metered calls that a report of step code repeats."""
        self.has_reported |= report.tokens > 0 or report.usd == 0
        return [] if (meter := self._meter) is None else meter.claim(report)

    async def _settle(self, meter: StepMeter) -> None:
        """End the SDK calls of a step that has returned, and reject an incomplete response."""
        rejection = meter.close()
        if meter.budgeted is not None:
            await meter.budgeted.execution.budget.report_releases()
        if rejection is not None:
            raise rejection
        if self._ctx.voter and meter.usage and meter.usage.model:
            self._function.served.check(self._ctx, meter.usage)

    async def _wait_if_interrupted(self) -> None:
        """Block until the host stops the step, after `Execution.interrupt` or `reject`."""
        if self._journal is not None and self._journal.execution.is_interrupted:
            await self._loop.create_future()

    def _release_journal(self) -> None:
        """Break the journal's reference cycles, which would keep the step's inputs in memory."""
        with _changing:
            # An effect in flight still needs the journal.
            if self._journal is not None and self._journal.execution.is_idle:
                self._ctx.host = _FINISHED_HOST
                self._journal.execution.files = None
                self._journal = None

    def _close(self) -> None:
        with _changing:  # The step's thread may be creating the journal.
            self._is_closed = True
            meter = self._meter
            self._meter = None
            if (journal := self._journal) is None:
                self._ctx.host = _FINISHED_HOST
        if meter is not None:
            meter.close()
        if journal is not None:
            journal.execution.close()
        if self._timer is not None:
            self._timer.cancel()

    def _in_thread(self, ctx: StepContext) -> Any:
        self._thread = threading.get_ident()
        return self._function.fn(ctx)

    @property
    def journal(self) -> StepJournal:
        """The journal of this execution, created lazily because most steps make no calls."""
        with _changing:  # the step may call from several threads
            if self._journal is None:
                # The caller has a copy of a finished step's context.
                if self._ctx.host is _FINISHED_HOST:
                    raise AttemptOver
                self._journal = self._create_journal()
            return self._journal

    def note_partial_wait(
        self, tasks: Collection[asyncio.Future[Any]], *, wants_first: bool
    ) -> None:
        """Note that a wait for these tasks has ended before all of them."""
        if not self.has_finished:
            self.journal.history.claims.task_waits.note_partial_wait(tasks, wants_first=wants_first)

    def _create_root(self) -> Scope:
        # The samples of a vote share the step's journal.
        return Scope() if self.replay.may_act else Scope().child(b"sample %d" % self._ctx.sample)

    def _create_journal(self) -> StepJournal:
        compiled = self._compiled
        replay = self.replay
        root = self._create_root()
        if not replay.may_act:
            replay = msgspec.structs.replace(
                replay,
                entries=tuple(
                    entry for entry in replay.entries if entry.path.startswith(root.path)
                ),
            )
        loop = HostLoop(
            self._loop,
            self._runner.threads,
            self._ctx,
            has_thread=not self.is_async,
            task=self._task,
        )
        outage_timeout_s = compiled.plan.policies.outage_timeout_s
        execution = Execution(
            loop,
            self,
            self._host.recorder(),
            replay,
            compiled.limits,
            outage_timeout_s,
            self._interceptor,
        )
        return StepJournal(execution, root, replay, compiled)

    def step_name(self, step: int) -> str:
        """Return the name of a step of the pipeline."""
        return self._compiled.plan.name(step)

    def rejection(self) -> Rejection | None:
        """Return the step's latest rejection. This implements `StepContext.rejection`."""
        if not self._compiled.plan.policies.keep_rejected:
            raise NonRetryableError(
                "ctx.rejection needs the rejected outputs, which are not stored by default. Pass "
                "keep_rejected=True to wrap(), or use ctx.hint."
            )
        if (last := self.replay.rejection) is None:
            return None
        data = self._outputs.stored_output(Payload(last.output, 0, None), last.position)
        output = PastType(self._function.output_type).decode(data)
        return Rejection(output, ErrorType(last.error_type), last.hint, last.verifier, last.count)

    @property
    def output_type(self) -> OutputType:
        """The declared type of the step's output."""
        return self._function.output_type

    def read_draft(self) -> Any:
        """Return the output of `Replay.draft`, if a prompt or an adapter is the step's function.

        Other code may have added data to the reply that its model must not see.
        """
        draft = self.replay.draft
        fn = self._function.fn
        returns_reply = getattr(fn, "returns_reply", False) and not hasattr(fn, "__wrapped__")
        if draft is None or draft.output is None or not returns_reply:
            return None
        return decode_output(self._outputs.stored_output(draft.output, -1))

    def note_cost(self, cost: Cost) -> None:
        """Attribute usage that the step has charged to the running call, if there is one."""
        count_tokens(cost.tokens)
        # Read the attribute once, because the event loop may release the journal meanwhile.
        if (journal := self._journal) is not None:
            journal.scope.charge(cost)

    def _wait_for_permit(self, granted: concurrent.futures.Future[None]) -> Any:
        """Wait for a rate limit while the step's clock is stopped; see `LimitScope.wait`."""

        async def wait() -> None:
            with self.clock_stopped():
                await asyncio.wrap_future(granted)

        return self.journal.execution.host.enter(lambda bridge: bridge.on_host(wait()))

    def suspend(self) -> None:
        """Stop the step without raising in its code, so that it can be resumed later."""
        self._host.stop(self)

    def end_with(self, error: Exception) -> None:
        """End the attempt with an error of a thread that it has started, unless it is over."""
        with contextlib.suppress(AttemptOver):
            self.journal.execution.reject(error)

    @property
    def has_started(self) -> bool:
        """Whether the step function has been called."""
        return bool(self._began)

    def evict(self) -> None:
        """Suspend the step at its next recorded call, so that another process can continue it.

        A sample of a vote cannot be suspended. It has no effects, so its loss is harmless.
        """
        self.is_evicted = self.replay.may_act

    @contextmanager
    def clock_stopped(self) -> Iterator[None]:
        """Return a context manager during which the step's timeout does not advance."""
        count, since = self._stops
        self._stops = (count + 1, since if count else time.perf_counter())
        try:
            yield
        finally:
            count, since = self._stops
            self._stops = (count - 1, since)
            if count == 1:
                self._stopped_s += time.perf_counter() - since

    def watch_timeout(self) -> None:
        """Set the timer that reports the step's cost periodically, and stops it at its timeout.

        Time spent waiting for an unavailable service or a rate limit does not count.
        """
        left_s = self.left_s()
        if self._timer is not None:
            self._timer.cancel()
        delay_s = _REPORT_INTERVAL_S if left_s is None else min(left_s, _REPORT_INTERVAL_S)
        self._timer = self._loop.call_later(
            max(delay_s, _MIN_TIMER_S) if self._stops[0] else delay_s,
            self._check_timeout,
            context=contextvars.Context(),  # A cancelled timer would keep the step in memory.
        )

    def _check_timeout(self) -> None:
        if (left_s := self.left_s()) is not None and left_s <= 0.0:
            self.suspend()
        elif not self._is_closed:
            self.watch_timeout()
            if (usage := (self._ctx.cost, self.in_flight())) != self._reported:
                self._reported = usage
                self.journal.execution.write_later(ReportCost())

    def in_flight(self) -> Cost:
        """Return the estimated cost of the model calls in flight."""
        return FREE if (meter := self._meter) is None else meter.in_flight()

    @property
    def context(self) -> StepContext:
        """The context that the step function received."""
        return self._ctx

    def left_s(self) -> float | None:
        """Return the seconds until the step's timeout, or None if it has no timeout."""
        if self.timeout_s is None:
            return None
        count, since = self._stops
        return (
            self.timeout_s
            + self._stopped_s
            - ((since if count else time.perf_counter()) - (self._began or time.perf_counter()))
        )

    def expire(self) -> None:
        """End the attempt now as if it had timed out. Tests use this for exact timing."""
        self._loop.call_soon_threadsafe(self._host.stop, self)

    def bill(self) -> Cost:
        """Return the attempt's cost since the previous call of this method."""
        if (meter := self._meter) is not None:
            meter.charge_commands()  # A replay of the recorded call would not run the command.
        used = self._ctx.cost
        seconds = time.perf_counter() - self._began if self._began else 0.0
        try:
            total = (
                Cost(0, 0.0, seconds)  # The common case: the step reported no usage.
                if used is FREE
                else used.checked() + Cost(0, 0.0, seconds)
            )
        except TypeError, ValueError, AttributeError:
            # The step has replaced `ctx.cost` with an invalid value.
            total = Cost(0, None, seconds)
        part = total if self._billed is FREE else total.less(self._billed)
        self._billed = total
        return part

    @property
    def billed_s(self) -> float:
        """The duration of the attempt until the latest `bill`."""
        return self._billed.seconds

    def error_event(self, error: BaseException) -> StepRaised:
        """Return the event for an attempt that raised `error`."""
        try:
            event = self._classify(error)
        except Exception:  # noqa: BLE001 - the run would wait forever for this attempt
            return self._log_failure(FailureCause.RAISED, type(error).__name__)
        if event.final and is_model_limit(error):
            return msgspec.structs.replace(event, is_model_limit=True)
        return event

    def _classify(self, error: BaseException) -> StepRaised:
        for cause in explicit_causes(error):
            if isinstance(cause, FileUnavailable | InvalidFile):  # The input is at fault, not code.
                message = plain_text(f"{type(cause).__name__}: {cause}")
                is_unread = isinstance(cause, FileUnavailable)
                kind = FailureCause.FILE_UNAVAILABLE if is_unread else FailureCause.NON_RETRYABLE
                return self._log_failure(kind, message, final=True)
        if self._interceptor is not None and is_rejected_by_evaluation(error):
            kind = FailureCause.REJECTED_BY_EVALUATION
            return self._log_failure(kind, describe_for_log(error), final=True, error=error)
        final = is_final(error)
        if not final and (failure := exhausted_child(error)) is not None:
            message = plain_text(str(failure))
            return self._log_failure(FailureCause.CHILD_EXHAUSTED, message, final=True, error=error)
        return self._log_failure(
            FailureCause.NON_RETRYABLE if final else FailureCause.RAISED,
            describe_for_log(error),
            final=final,
            error=error,
        )

    @property
    def is_suspended(self) -> bool:
        """Whether the step was suspended, for example to wait for a human, and not timed out."""
        return self._journal is not None and self._journal.execution.pause is not None

    def interruption_event(self) -> StepRaised | StepAsked:
        """Return the event for an attempt that was suspended or has timed out."""
        self._close()
        pause = None if self._journal is None else self._journal.execution.pause
        if pause is not None and pause.error is not None:
            return msgspec.structs.replace(self.error_event(pause.error), waited_s=pause.waited_s)
        if pause is not None:
            return StepAsked(self.call, self.bill(), pause.children, pause.children_due)
        location = at_work(self._coroutine, self._thread)
        where = f"; it was at {location}" if location else ""
        return self._log_failure(
            FailureCause.TIMED_OUT, f"the step did not return within {self.timeout_s} s{where}"
        )

    def cancelled_event(self) -> StepRaised:
        """Return an event that reports only the cost of a cancelled attempt."""
        self._close()
        return StepRaised(self.call, FailureCause.RAISED, "the attempt was cancelled", self.bill())

    @property
    def votes(self) -> bool:
        """True if this execution is a sample of a vote."""
        return self._function.output_type.votes

    def runs(self, fn: object) -> bool:
        """Return True if `fn` is the step's own function, whose output the runtime validates."""
        return fn is self._function.fn

    def model_of(self, fn: object) -> str | None:
        """Return the `Step._only_model` if `fn` is the step's own function, or else None."""
        return self._function.model if self.runs(fn) else None

    def note_reply(self, value: Any, declared: OutputType) -> None:
        """Note a value that a prompt has validated, so that it is not converted again."""
        if any(
            code in declared.validating_code for code in self._function.output_type.validating_code
        ):
            self._replies += ((value, declared, declared.encode(value, "stored")),)

    def take_prepaid(self) -> PrepaidReply | None:
        """Return the reply that the run's batch has bought for this execution, at most once."""
        if (reply := self.replay.prepaid) is not None:
            self.replay = msgspec.structs.replace(self.replay, prepaid=None)
        return reply

    @property
    def has_prepaid(self) -> bool:
        """True if the step has an unused prepaid reply."""
        return self.replay.prepaid is not None

    def note_prediction(self, prediction: Prediction) -> None:
        """Note whether the output that the step is about to return may be used."""
        self._prediction = prediction

    async def _outcome(self, output: Any) -> StepReturned | StepRaised:
        """Return the event for an output, which may be the guess of a model that has abstained."""
        if (prediction := self._prediction) is None:
            return await self._output_event(output)
        if prediction.probability is None:
            cause = FailureCause.ABSTAINED
            cost = self.bill()
            return StepRaised(self.call, cause, prediction.reason, cost, prediction=prediction)
        event = await self._output_event(output)
        if isinstance(event, StepRaised):
            return event
        key = event.key if prediction.action == "answer" else None
        return msgspec.structs.replace(event, key=key, prediction=prediction)

    def _encode_output(self, output: Any) -> bytes:
        own = self._function.output_type
        for value, declared, data in self._replies:
            is_reply = value is output and declared.annotation == own.annotation
            if is_reply and declared.encode(output, "stored") == data:  # The step may edit it.
                return own.encode(output, "stored")
        return own.encode(output, "typed" if self._replies else None)

    async def _output_event(self, output: Any) -> StepReturned | StepRaised:
        max_bytes = self._runner.max_bytes
        try:
            data = self._encode_output(output)
        except OutputNotEncodable as error:
            message = plain_text(f"an invalid output: {error}")
            event = self._log_failure(FailureCause.NOT_ENCODABLE, message)
            return msgspec.structs.replace(event, culprit="invalid output")
        except Exception as error:  # noqa: BLE001 - user-defined types may raise anything
            return self._log_failure(
                FailureCause.NOT_ENCODABLE, describe_for_log(error), error=error
            )
        if self._interceptor is not None:
            data = self._interceptor.intercept_output(self._ctx, data, self._function.output_type)
        if len(data) > max_bytes:
            message = (
                f"PayloadTooLarge: the output must be at most {max_bytes:,} bytes, got "
                f"{len(data):,}. Store it elsewhere and return a reference."
            )
            return self._log_failure(FailureCause.TOO_LARGE, message, final=True)
        if not self._function.output_type.votes:
            return StepReturned(self.call, data, self.bill())
        try:
            key, has_fields = await key_of(data, self._function, self._ctx.task)
        except OutputNotEncodable as error:
            raise NonRetryableError(f"Vote.key must return plain data or None: {error}") from None
        return StepReturned(self.call, data, self.bill(), key, has_fields)

    def _log_failure(
        self,
        cause: FailureCause,
        message: str,
        *,
        final: bool = False,
        error: BaseException | None = None,
    ) -> StepRaised:
        """Log a failure in the step's own process, and return its event."""
        ctx = self._ctx
        traceback = "" if error is None else traceback_of(error)
        execution = None if self._journal is None else self._journal.execution
        if error is None or final:
            outage = None
        elif execution is None:
            outage = outage_of(error)
        else:
            outage = execution.failures.outage_in(error)
        if error is not None and cause is FailureCause.RAISED and outage is None:
            # A step without recorded calls may have reported a call of another client.
            is_direct = ctx.cost.tokens > 0 and not (execution and execution.deliveries)
            reply = execution.failures.reply_before(error, execution.reply) if execution else None
            has_generated = is_direct or bool(reply or (execution and execution.has_generated))
            if self._meter is not None and (text := self._meter.latest_reply()) is not None:
                reply = encode_output(text.encode(errors="replace").decode())
                has_generated = True
            rejected = rejection_in(error, reply, has_generated=has_generated)
            if rejected is not None and len(rejected[0]) <= self._runner.max_bytes:
                calls = (
                    execution.failures.causes_of(error, is_outage=False)
                    if execution and is_incomplete(error)
                    else ()
                )
                return StepRaised(
                    self.call,
                    cause,
                    message,
                    self.bill(),
                    traceback=traceback,
                    rejected=rejected,
                    causes=() if WHOLE_STEP in calls else calls,
                )
        about = {"run_id": ctx.run_id, "step": ctx.step_name, "attempt": ctx.attempt}
        logged = None if error is None else summary_if_quoting(error)
        if outage is not None:
            self._report_load(OutageNotice.of(ctx.step_name, outage, error))
        if outage is None:
            logged = logged or (f"{message}\n{traceback}" if traceback else message)
            _log.warning(
                "run %s: step %r failed, attempt %d: %s",
                ctx.run_id,
                ctx.step_name,
                ctx.attempt,
                logged,
                extra=about,
            )
        elif isinstance(error, KnownOutage):  # Every row of a batch would repeat the server's log.
            warn_once("Steps are waiting, because %s", str(error))
        else:  # Omit the traceback, because an outage may repeat many times.
            logged = logged or message
            _log.warning(
                "run %s: step %r could not reach a service, attempt %d: %s",
                ctx.run_id,
                ctx.step_name,
                ctx.attempt,
                logged,
                extra=about,
            )
        causes = (
            ()
            if execution is None or error is None
            else execution.failures.causes_of(error, is_outage=outage is not None)
        )
        return StepRaised(
            self.call,
            cause,
            message,
            self.bill(),
            final,
            traceback,
            outage,
            causes,
            culprit="" if error is None else culprit_in(error),
        )


class _NoHost:
    """The placeholder host of a step context that cannot make calls."""

    def note_cost(self, cost: Cost) -> None:
        """Do nothing, because no call is running."""

    def note_partial_wait(
        self, tasks: Collection[asyncio.Future[Any]], *, wants_first: bool
    ) -> None:
        """Do nothing, because no effect can follow."""

    def end_with(self, error: Exception) -> None:
        """Do nothing, because no attempt is running."""

    def claim_metered_costs(self, report: Cost) -> list[Cost]:
        return []

    def rejection(self) -> Rejection | None:
        raise AgentRaftError("ctx.rejection must be read in the running step itself.")


class _RemoteHost(_NoHost):
    """The placeholder host of a step's context that was sent to another process."""

    @property
    def journal(self) -> StepJournal:
        raise AgentRaftError(
            "a step's context cannot make calls from another process. Make the call in the step "
            "itself."
        )


class _FinishedHost(_NoHost):
    """The placeholder host of a step's context after the step has ended."""

    @property
    def journal(self) -> StepJournal:
        raise AttemptOver


_FINISHED_HOST = _FinishedHost()
_MIN_TIMER_S = 0.05
_REPORT_INTERVAL_S = 1.0  # A crash loses at most the costs of this period.
# Reentrant, because the garbage collector can close an abandoned step while the lock is held.
_changing = threading.RLock()


def has_outlived_its_step() -> bool:
    """Return True if the calling code was started by a step that has ended."""
    host = ctx.host if isinstance(ctx := running_step.get(), StepContext) else None
    return host is _FINISHED_HOST or (isinstance(host, RunningStep) and host.has_finished)
