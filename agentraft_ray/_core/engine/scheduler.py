"""The scheduler, which advances the runs that this process owns.

Replies and timer ticks go in, and appends, calls and events come out. The scheduler hosts thousands
of state machines and never waits. It feeds a machine, runs fast verification rules inline, passes
other work to an executor, and queues appends for its host to write in batches.
"""

import asyncio
import heapq
import logging
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NoReturn, Protocol

import msgspec

from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline, HostedPipeline
from agentraft_ray._core.engine.judging import waits_long
from agentraft_ray._core.log.commands import command_event
from agentraft_ray._core.log.edits import typed_edit
from agentraft_ray._core.log.outputs import History, RunOutputs
from agentraft_ray._core.log.run_log import append_entry
from agentraft_ray._core.log.sanitize import describe_for_log, summary, type_mismatch_verdict
from agentraft_ray._core.log.wait_index import batch_of
from agentraft_ray._core.protocol.data.command_types import Edit
from agentraft_ray._core.protocol.data.messages import (
    AcquirePermit,
    Announce,
    AnyCommand,
    AnyEvent,
    Call,
    CallAcknowledged,
    CallEvent,
    CancelAttempt,
    ComputeKeys,
    CountEffect,
    CountFields,
    EffectStatus,
    ExternalCommand,
    FindEffect,
    OpenBreaker,
    PermitDenied,
    PermitGranted,
    ReadCommit,
    Ready,
    ReleasePermit,
    RunStep,
    StartEffect,
    StepCalled,
    StepRaised,
    StepReturned,
    StopChildren,
    Tick,
    VerdictReturned,
    Verify,
)
from agentraft_ray._core.protocol.data.records import (
    CallRecorded,
    RunFinished,
    RunParked,
    StepCommitted,
)
from agentraft_ray._core.protocol.data.waits import Wait, abbreviate, describe_waits
from agentraft_ray._core.protocol.machine import RunMachine
from agentraft_ray._core.protocol.rules.budget import limits_spending
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._core.protocol.state.waits import find_wait
from agentraft_ray._result import Commits
from agentraft_ray._serving.settings import is_not_ready
from agentraft_ray._util.load import LoadNotice, is_near_timeout
from agentraft_ray._util.outages import OVERLOADS, SCOPE
from agentraft_ray.checkpoint._encryption import Cipher
from agentraft_ray.checkpoint._run_store import (
    AnswerKind,
    AppendAnswer,
    AppendEntry,
    Command,
    RunStore,
)
from agentraft_ray.errors import OutputMismatch, StoreError
from agentraft_ray.pipeline import Task
from agentraft_ray.taxonomy import Cost, FailureCause, VerdictKind, VerificationResult
from agentraft_ray.telemetry._tracing import RunTrace
from agentraft_ray.trace import TracedCall
from agentraft_ray.verifier._base import VerifyInput, fault
from agentraft_ray.verifier._calling import attribute_verdict
from agentraft_ray.verifier._spending import Spending

_log = logging.getLogger("agentraft_ray")


class ActiveRun:
    """A run that this process owns and executes.

    Attributes:
        acknowledged: The store's reply to the last write to the run's log.
        batch: The name of the batch whose budget pays for the run, or "".
        is_metered: Whether the run has a batch, or a budget in tokens or dollars.
        ready: The log write that is queued or in flight, with the commands to execute once it is
            stored.
        calls: The executor's data for each open call, by number.
        recording: The futures of journal messages that are waiting to be stored, by number.
        wake_at: The Unix time at which the run's timer is due.
        announced_waits: The waits that were last reported to observers.
        on_leave: The executor's callback that releases the run's resources, given the run id.
    """

    __slots__ = (
        "acknowledged",
        "announced_waits",
        "batch",
        "calls",
        "commits",
        "counted",
        "counter",
        "hosted",
        "is_draining",
        "is_gone",
        "is_metered",
        "machine",
        "on_leave",
        "outputs",
        "ready",
        "recording",
        "run_id",
        "seen",
        "state",
        "task",
        "trace",
        "wake_at",
    )

    def __init__(
        self,
        hosted: HostedPipeline,
        state: RunState,
        store: RunStore,
        cipher: Cipher,
        trace: RunTrace | None = None,
        *,
        listening: bool = False,
    ) -> None:
        self.run_id = state.run_id
        self.batch = batch_of(state.run_id)
        self.hosted = hosted
        self.state = state
        self.task: Task | None = None  # a copy for the rules that the scheduler runs inline
        self.machine = RunMachine(state, encrypt=cipher.encrypt, listening=listening)
        self.machine.sources = hosted.sources
        self.machine.code = hosted.compiled.code_marks
        self.machine.host_plan = hosted.plan
        self.is_metered = bool(self.batch or limits_spending(self.machine))
        compiled = hosted.compiled
        self.outputs = RunOutputs(state, compiled.output_types, store, cipher)
        self.commits: Commits | None = None  # set by hosts that build the run's result
        self.ready: Ready | None = None
        self.calls: dict[int, Any] = {}
        self.recording: dict[int, asyncio.Future[CallAcknowledged | None]] | None = None
        self.seen: set[str] | None = None
        self.announced_waits: tuple[Wait, ...] | None = None
        self.wake_at: float | None = None
        self.acknowledged = AppendAnswer(AnswerKind.APPENDED, state.token, state.index, state.head)
        self.trace = trace
        if trace is not None:
            trace.follow(state.token.epoch, state.traced_epochs[0])
        self.counter = hosted.counter and hosted.counter.for_task(state.task)
        if self.counter is not None:
            self.counter.began()
        self.counted = state.own_cost  # the cost that the metrics of any owner already include
        self.is_draining = False
        self.is_gone = False
        self.on_leave: Callable[[str], None] | None = None

    def _keep_output(
        self, record: StepCommitted, position: int, blobs: Iterable[tuple[bytes, bytes]]
    ) -> None:
        """Cache a committed output in place of the calls that its verifier has needed."""
        self.outputs.forget_calls()
        data = record.output.data
        if data is None:
            data = next((blob for digest, blob in blobs if digest == record.output.digest), None)
        if data is not None:
            self.outputs.keep(record.certificate.step, position, data)

    def on_appended(self, answer: AppendAnswer) -> tuple[Sequence[AnyCommand], int]:
        """Process the store's confirmation of a write.

        Return the commands that may now run, and the number of steps that the write committed.
        """
        ready = self.ready
        assert ready is not None
        self.ready = None
        self.acknowledged = answer
        position = ready.index
        counter = self.counter
        commits = 0
        if counter is not None:
            counter.count_cost(self.counted, ready.cost)
            self.counted = ready.cost
        for record in ready.decided:
            if counter is not None:
                counter.note(self.state, record)
            if type(record) is CallRecorded:
                self.outputs.keep_call(position, ready.records[position - ready.index])
            elif type(record) is StepCommitted:
                commits += 1
                self._keep_output(record, position, ready.blobs)
            elif type(record) is RunFinished or type(record) is RunParked:
                self.outputs.forget_calls()
                if not self.state.task.node:  # The run of its graph reports the cause.
                    _log_end(self.run_id, record)
                if (hook := self.hosted.on_first_success) is not None and _is_clean_success(
                    self.state, record
                ):
                    self.hosted.on_first_success = None
                    hook()
            if self.commits is not None:
                self.commits.note(record)
            position += 1
        if self.trace is not None:
            self.trace.on_appended(ready.decided)
        return ready.commands, commits

    def find_effect(self, call: Call, request: FindEffect) -> EffectStatus | None:
        """Return an effect's status according to the log, or None if the attempt is over."""
        if self.is_gone:
            return None
        if request.service and not self.hosted.breakers.effect_health.is_failing(request.service):
            request = FindEffect(request.id, request.guarded_path)
        return self.machine.find_effect(call, request, self.acknowledged.index)

    def on_call_acknowledged(self, answer: CallAcknowledged) -> None:
        """Resume the step that is waiting for its journal events to be stored."""
        done = None if self.recording is None else self.recording.pop(answer.number, None)
        if done is not None and not done.done():
            done.set_result(answer)

    def leave(self) -> None:
        """Mark the run as removed from this scheduler, so that its steps cannot record calls."""
        self.is_gone = True
        self.machine.unreported = None
        # Call it only once, because a successor may later have the same run id.
        on_leave = self.on_leave
        self.on_leave = None
        if on_leave is not None:
            on_leave(self.run_id)
        for done in (self.recording or {}).values():
            if not done.done():
                done.set_result(None)


def _is_clean_success(state: RunState, record: RunFinished | RunParked) -> bool:
    """Return True if a run succeeded without ever changing its owner."""
    return (
        isinstance(record, RunFinished) and record.outcome == "succeeded" and state.token.epoch == 1
    )


def _log_end(run_id: str, record: RunFinished | RunParked) -> None:
    """Log why a run failed or is waiting, in case nobody reads its result."""
    about = {"run_id": run_id}
    if isinstance(record, RunParked):
        is_trouble = any(wait.kind == "verifier" or wait.is_unverified for wait in record.waits)
        _log.log(
            logging.WARNING if is_trouble else logging.INFO,
            "run %s is waiting for %s",
            run_id,
            describe_waits(abbreviate(wait.summary) for wait in record.waits),
            extra=about,
        )
    elif record.outcome == "failed" and record.error is not None:
        _log.warning(
            "run %s failed: %s",
            run_id,
            summary(record.error.kind, record.error.fields),
            extra=about,
        )


StoreWork = CountFields | ComputeKeys | ReadCommit | StopChildren


class Executor[R: ActiveRun](Protocol):
    """The interface for running steps and verifiers.

    An executor reports each result as a protocol event, through `Scheduler.on_reply`.
    """

    def run_step(self, run: R, command: RunStep) -> None:
        """Run a step function."""

    def verify(self, run: R, command: Verify) -> None:
        """Call a verifier."""

    def cancel(self, run: R, number: int) -> AnyEvent | None:
        """Stop a call, and return the event that reports its cost if that is already known."""

    def collect_open_cost(self, run: R) -> Cost:
        """Return the unreported cost of the run's open calls, which are about to be cancelled."""


class SchedulerHost[R: ActiveRun](Protocol):
    """The receiver of a scheduler's output. `RunManager` implements it."""

    def on_append(self) -> None:
        """Handle new entries in `Scheduler.appends`."""

    def on_timer(self, due: float) -> None:
        """Arrange for `Scheduler.tick` to be called by the Unix time `due`."""

    def on_event(self, run: R, announce: Announce) -> None:
        """Handle an event of a run."""

    def on_batch_work(self, run: R, command: RunStep | Verify) -> None:
        """Execute a command within the budget of the run's batch, or call `Scheduler.deny`."""

    def on_store_work(self, run: R, command: StoreWork) -> None:
        """Execute a command that needs the store, and pass its reply to `Scheduler.on_reply`."""

    def on_spending(self, run: R) -> None:
        """Charge the accounts of a run that has advanced or left."""

    def on_load(self, run: R, notice: LoadNotice) -> None:
        """Handle a batch's run whose step or verifier was slow, refused or timed out."""

    def on_effect(self, run: R) -> None:
        """Handle a batch's run that starts an effect, or whose child run has acted."""

    def on_ending(self, run: R) -> None:
        """Cancel the children of a run that is about to end, then call `Scheduler.append`."""

    def on_finished(self, run: R) -> None:
        """Handle a run whose end has been recorded."""

    def on_waiting(self, run: R) -> None:
        """Handle a run that has started a long wait, or was released if `run.is_gone` is set."""

    def on_refused(self, run: R, answer: AppendAnswer | StoreError) -> None:
        """Handle a run that was dropped because the store rejected its append."""

    def on_broken(self, run: R, error: Exception) -> None:
        """Handle a run that was dropped because of an error."""


class _TraceNeeded(BaseException):
    """An inline verifier has used the trace. Its own error handling must not catch this."""


class _UnreadTrace(Sequence[TracedCall]):
    """A placeholder for a trace that only the executor can read from the store."""

    def __len__(self) -> int:
        raise _TraceNeeded

    def __getitem__(self, index: int | slice) -> NoReturn:
        raise _TraceNeeded


def _instant_verdict(run: ActiveRun, command: Verify) -> VerificationResult | None:
    """Return the verdict of fast inline rules, or None if the executor must call a verifier."""
    # A large output may be in the store only.
    if command.output.data is None or command.previous or command.only or command.is_stored:
        return None
    hosted = run.hosted
    step = command.step
    data = command.output.data
    known = hosted.block[step % hosted.width]
    verifier = known.instant_verifier
    if verifier is None or len(data) > _MAX_INSTANT_BYTES:
        return None
    try:
        try:
            output = known.output_type.decode(data, is_new=True)
        except OutputMismatch as error:
            return hosted.validate_verdict(type_mismatch_verdict(error))
        history = History(run.outputs, step, {})
        run.task = run.task or run.outputs.task(hosted.compiled)
        request = VerifyInput(
            run.task,
            hosted.steps[step],
            output,
            history,
            command.attempt,
            command.timeout_s,
            calls=_UnreadTrace() if command.trace else (),
            output_bytes=len(data),
        )
        verdict = verifier.verify_now(request)
    except _TraceNeeded:
        return None
    except Exception as error:  # noqa: BLE001 - user-defined rules may raise anything
        verdict = fault(error, describe_for_log(error), verifier.name, Spending())
    return (
        None if verdict is None else attribute_verdict(hosted.validate_verdict(verdict), verifier)
    )


# A larger output costs the scheduler more to verify than to pass to the executor.
_MAX_INSTANT_BYTES = 4 * 1024
_DRAIN_S = 5.0  # How long a run may take to record that it was cancelled or released, in seconds.
# The share of that time for running effects to finish. The rest is for the last append.
_EFFECT_SHARE_OF_DRAIN = 0.8
_TIMERS_PER_RUN = 4
_TIMERS_SPARE = 256


class Scheduler[R: ActiveRun]:
    """The scheduler of one owner's active runs. `clock` returns the Unix time."""

    def __init__(
        self,
        clock: Callable[[], float],
        cipher: Cipher,
        executor: Executor[R],
        host: SchedulerHost[R],
        drain_s: float | None = None,
    ) -> None:
        self.clock = clock
        self.drain_s = _DRAIN_S if drain_s is None else drain_s
        self.cipher = cipher
        self.executor = executor
        self.runs: dict[str, R] = {}
        self.appends: list[R] = []  # runs whose next append waits to be sent
        self.host = host
        self.is_draining = False
        self.commits = 0  # the total for all runs since this process started
        # The pending requests to remote breakers. They are keyed by object identity, because two
        # runs of one owner can have equal call numbers.
        self._asked: dict[int, tuple[Call, R]] = {}
        self._due: dict[R, None] = {}  # runs whose machines were fed since they were last advanced
        self._events: list[tuple[R, AnyEvent]] = []  # The events for the next round of `advance`.
        self._recorded = 0
        self._timers: list[tuple[float, str]] = []
        self._seen_at = 0.0

    # --- adding and removing runs ---

    def adopt(self, run: R, commands: Iterable[Command] = ()) -> None:
        """Add a run that this process has taken ownership of, and continue it."""
        self.runs[run.run_id] = run
        run.machine.unreported = partial(self.executor.collect_open_cost, run)
        now = self.clock()
        try:
            if self.is_draining:
                self._drain(run, now)
            else:
                run.machine.start(now)
                for command in commands:
                    self._command(run, command, now)
            self._go(run)
        except Exception as error:  # noqa: BLE001 - an error breaks only its own run
            self._drop_broken(run, error)

    def park(self, run: R, record: RunParked) -> None:
        """Add a newly owned run and mark it as waiting, without starting any of its steps."""
        self.runs[run.run_id] = run
        run.machine.persist(record)
        self._go(run)

    def take(self, run_id: str, commands: Iterable[Command]) -> None:
        """Apply external commands to a run."""
        self._deliver()
        run = self.runs.get(run_id)
        if run is None:
            return
        now = self.clock()
        try:
            for command in commands:
                self._command(run, command, now)
            self._go(run)
        except Exception as error:  # noqa: BLE001 - an error breaks only its own run
            self._drop_broken(run, error)

    def drain(self) -> None:
        """Release every run to other owners. A run is removed once its last records are stored."""
        self.is_draining = True
        for run in list(self.runs.values()):
            self.release(run)

    def release(self, run: R, *, suspends: bool = False) -> None:
        """Stop a run's work, and record that it is waiting. See `RunMachine.drain`."""
        self._deliver()
        now = self.clock()
        try:
            self._drain(run, now, suspends=suspends)
            self._go(run)
        except Exception as error:  # noqa: BLE001 - an error breaks only its own run
            self._drop_broken(run, error)

    def _drain(self, run: R, now: float, *, suspends: bool = False) -> None:
        if not run.is_draining:
            run.is_draining = True
            run.machine.drain(now, _EFFECT_SHARE_OF_DRAIN * self.drain_s, suspends=suspends)

    def _drop_broken(self, run: R, error: Exception) -> None:
        """Drop a run that cannot continue, without affecting other runs."""
        self.drop(run)
        self.host.on_broken(run, error)

    def drop(self, run: R) -> None:
        """Cancel a run's work and remove the run, which has a new owner or will be restored."""
        run.leave()
        if run.is_metered:
            self.host.on_spending(run)
        # A successor may already have the same run id.
        if self.runs.get(run.run_id) is run:
            del self.runs[run.run_id]
        for number in list(run.calls):
            self.executor.cancel(run, number)
        for permit in run.machine.permits():
            run.hosted.breakers.settle(permit, "released", self.clock())
        if run.trace is not None:
            run.trace.end()

    # --- inputs ---

    def on_reply(self, run: R, event: AnyEvent, step: int) -> None:
        """Pass one reply from the executor to its run, and advance the runs immediately."""
        self.feed(run, event, step)
        self.advance()

    def feed(self, run: R, event: AnyEvent, step: int) -> None:
        """Queue the executor's reply to a call for `step`. Call `advance` afterwards.

        Replies to cancelled calls must be fed too, so that their cost is charged.
        """
        if run.is_gone:
            return
        known = run.hosted.block[step % run.hosted.width]
        try:
            if run.batch and _shows_overload(event):
                self.host.on_load(run, "overload")
            elif run.batch and type(event) is VerdictReturned and _is_slow(run, event):
                self.host.on_load(run, "slow")
            elif run.batch and type(event) is StepCalled and _shows_effect(event):
                self.host.on_effect(run)
            # The calls go first, because calls after the outcome would be ignored.
            if isinstance(event, StepReturned | StepRaised) and event.called is not None:
                self._events.append((run, msgspec.structs.replace(event.called, call=event.call)))
            if type(event) is StepReturned:
                known.has_returned = True
            elif type(event) is VerdictReturned:
                event = _record_verdict(run, step, event)
            elif type(event) is StepRaised and event.outage is not None and known.has_returned:
                # The step has worked in this process, so its service gets the long outage timeout.
                event = msgspec.structs.replace(
                    event, outage=msgspec.structs.replace(event.outage, has_answered=True)
                )
            self._events.append((run, event))
        except Exception as error:  # noqa: BLE001 - an error breaks only its own run
            self._drop_broken(run, error)

    def _deliver(self) -> None:
        """Pass the queued events to the state machines of their runs.

        Call this before anything that can end a run, because events carry costs.
        """
        events = self._events
        self._events = []
        now = self.clock()
        for run, event in events:
            try:
                if not run.is_gone:
                    run.machine.feed(event, now)
                    self._due[run] = None
                elif type(event) is PermitGranted:
                    # The run has left, and cannot release the permit itself.
                    run.hosted.breakers.settle(event.permit, "released", now)
            except Exception as error:  # noqa: BLE001 - an error breaks only its own run
                self._drop_broken(run, error)

    def record(
        self, run: R, event: StepCalled, done: asyncio.Future[CallAcknowledged | None]
    ) -> None:
        """Append the journal events of a running step.

        `done` receives the reply once they are stored, or None if the attempt was abandoned and
        must stop.
        """
        self._deliver()
        if run.is_gone or not run.machine.waits_for(event.call):
            done.set_result(None)
        else:
            number = self._recorded = self._recorded + 1
            if run.recording is None:
                run.recording = {}
            run.recording[number] = done
            event = msgspec.structs.replace(event, number=number)
        # Even an abandoned attempt's message is fed, for its cost and its effects' results.
        self.on_reply(run, event, -1)

    def deny(self, run: R, call: Call, exhausted: tuple[str, float]) -> None:
        """Fail a run whose next step the budget of its batch does not allow."""
        self._deliver()
        if not run.is_gone and run.machine.waits_for(call):
            run.machine.deny(call, exhausted, self.clock())
        self._go(run)

    def on_permit_reply(self, event: PermitGranted | PermitDenied) -> None:
        """Handle a remote breaker's reply to a request for a permit."""
        run = self._asked.pop(id(event.call), (None, None))[1]
        if run is not None:
            self._events.append((run, event))
            self.advance()

    def append(self, run: R) -> None:
        """Queue a run's pending records to be written to the store."""
        if not run.is_gone:
            self.appends.append(run)
            self.host.on_append()

    def take_appends(self, max_runs: int) -> list[tuple[R, AppendEntry]]:
        """Remove and return up to `max_runs` queued appends, encoded for the store."""
        taken = self.appends[:max_runs]
        self.appends = self.appends[max_runs:]
        cipher = self.cipher
        return [
            (run, append_entry(run.run_id, run.ready, cipher))
            for run in taken
            if run.ready is not None
        ]

    def on_appended(
        self, taken: Sequence[tuple[R, AppendEntry]], answers: Sequence[AppendAnswer | StoreError]
    ) -> None:
        """Process the store's replies to a batch of appends. A failure affects only its own run."""
        now = self.clock()
        for (run, _), answer in zip(taken, answers, strict=True):
            if run.is_gone:
                continue
            if not isinstance(answer, AppendAnswer) or answer.kind is not AnswerKind.APPENDED:
                self.drop_refused_run(run, answer)
                continue
            try:
                commands, commits = run.on_appended(answer)
                self.commits += commits
                self._act(run, commands, now)
            except Exception as error:  # noqa: BLE001 - an error breaks only its own run
                self._drop_broken(run, error)
        self.advance()

    def drop_refused_run(self, run: R, answer: AppendAnswer | StoreError) -> None:
        """Drop a run whose append the store has rejected."""
        if not run.is_gone:
            self.drop(run)
            self.host.on_refused(run, answer)

    def tick(self) -> None:
        """Fire the timers that are due."""
        self._deliver()
        now = self._seen_time()
        self.prune_timers()
        while self._timers and self._timers[0][0] <= now:
            due, run_id = heapq.heappop(self._timers)
            run = self.runs.get(run_id)
            # A replaced timer stays in the heap, and is skipped here.
            if run is not None and run.wake_at == due:
                run.wake_at = None
                self.on_reply(run, Tick(), -1)

    def prune_timers(self) -> None:
        """Remove the timers of runs that have left, if they are the majority."""
        if len(self._timers) > _TIMERS_PER_RUN * len(self.runs) + _TIMERS_SPARE:
            runs = self.runs
            self._timers = [
                timer
                for timer in self._timers
                if timer[1] in runs and runs[timer[1]].wake_at == timer[0]
            ]
            heapq.heapify(self._timers)

    @property
    def next_tick(self) -> float | None:
        """The Unix time at which `tick` is next due, or None if no run has a timer."""
        return self._timers[0][0] if self._timers else None

    def _seen_time(self) -> float:
        """Return the current time, and adjust the timers if the clock has moved backwards."""
        now = self.clock()
        if now < self._seen_at:
            self._shift_timers(self._seen_at - now)
        self._seen_at = now
        return now

    def _shift_timers(self, by_s: float) -> None:
        """Move all timers earlier, so that runs do not wait for the clock to catch up."""
        self._timers = [(due - by_s, run_id) for due, run_id in self._timers]
        for run in self.runs.values():
            if run.wake_at is not None:
                run.wake_at -= by_s

    # --- one run ---

    def _command(self, run: R, command: Command, now: float) -> None:
        if run.seen is None:
            run.seen = set()
        # A command stays in the inbox until its record is appended, so it can arrive again.
        if command.id not in run.seen:
            run.seen.add(command.id)
            event = command_event(run.run_id, command, self.cipher)
            run.machine.feed(typed_command(event, run.state, run.hosted.compiled), now)

    def _go(self, run: R) -> None:
        self._due[run] = None
        self.advance()

    def advance(self) -> None:
        """Let each run process its new events, until it has records to write to the store.

        A run has at most one write in flight. All runs go through each stage together, which takes
        less CPU than advancing one run after another.
        """
        while self._due or self._events:
            if self._events:
                self._deliver()
            due = self._due
            self._due = {}
            has_appends = False
            for run in due:
                if run.ready is not None or run.is_gone:
                    continue
                try:
                    commands = run.machine.take_commands()
                    if commands is None:
                        run.ready = run.machine.take_ready()
                        if run.state.finished is not None and run.state.children:
                            # The children are cancelled first. After a crash, a finished run gets
                            # no new owner that could cancel them.
                            self.host.on_ending(run)
                        else:
                            self.appends.append(run)
                            has_appends = True
                    elif commands:
                        self._act(run, commands, self.clock())
                    else:
                        self._handle_idle_run(run)
                except Exception as error:  # noqa: BLE001 - an error breaks only its own run
                    self._drop_broken(run, error)
            if has_appends:
                self.host.on_append()

    def _handle_idle_run(self, run: R) -> None:
        """Handle a run with no pending work: finish it, set its timer or report its wait."""
        if run.state.finished is not None:
            self._leave(run)
            self.host.on_finished(run)
            return
        if run.is_metered:
            self.host.on_spending(run)
        wake_at = run.machine.wake_at
        # A later deadline needs no timer yet, because the earlier tick leads here again.
        if wake_at is not None and (run.wake_at is None or wake_at < run.wake_at):
            # A backward jump of the clock is handled first, so that the new timer is not shifted.
            self._seen_time()
            run.wake_at = wake_at
            heapq.heappush(self._timers, (wake_at, run.run_id))
            if self._timers[0][0] == wake_at:
                self.host.on_timer(wake_at)
        parked = run.state.parked
        # A draining run that was already waiting keeps its recorded reason.
        if parked is not None and run.is_draining:
            self._leave(run)
            self.host.on_waiting(run)
        elif parked is None:
            run.announced_waits = None
        elif parked != run.announced_waits and run.machine.idle and self._waits_long(run, wake_at):
            run.announced_waits = parked
            self.host.on_waiting(run)

    def _waits_long(self, run: R, wake_at: float | None) -> bool:
        """Return True if a wait should be reported to observers.

        A breaker's cooldown and most waits for a verifier end automatically, and are not reported.
        """
        return wake_at is None or waits_long(
            run.state, wake_at - self.clock(), run.hosted.compiled.limits
        )

    def _leave(self, run: R) -> None:
        run.leave()
        if run.is_metered:
            self.host.on_spending(run)
        if run.trace is not None:
            run.trace.end()
        if self.runs.get(run.run_id) is run:
            del self.runs[run.run_id]

    def _act(self, run: R, commands: Iterable[AnyCommand], now: float) -> None:
        breakers = run.hosted.breakers
        self._due[run] = None
        for command in commands:
            kind = type(command)
            if kind is ReleasePermit:
                breakers.settle(command.permit, command.outcome, now)  # type: ignore[union-attr]
            elif kind is RunStep:
                self._run_step(run, command, now)  # type: ignore[arg-type]
            elif kind is AcquirePermit:
                self._acquire(run, command, now)  # type: ignore[arg-type]
            elif kind is Verify:
                self._verify(run, command)  # type: ignore[arg-type]
            elif kind in (OpenBreaker, CountEffect):
                _open_breaker(run.hosted, command, now)  # type: ignore[arg-type]
            elif kind is Announce:
                self.host.on_event(run, command)  # type: ignore[arg-type]
            elif kind is CallAcknowledged:
                run.on_call_acknowledged(command)  # type: ignore[arg-type]
            elif kind is CancelAttempt:
                self._cancel(run, command, now)  # type: ignore[arg-type]
            elif kind in (CountFields, ComputeKeys, ReadCommit, StopChildren):
                self.host.on_store_work(run, command)  # type: ignore[arg-type]

    def _run_step(self, run: R, command: RunStep, now: float) -> None:
        if run.hosted.compiled.only_commits:  # A decision has arrived after `may_continue`.
            self._drain(run, now)
        # The attempt may have ended while the append was in flight.
        elif run.machine.waits_for(command.call):
            start = self.host.on_batch_work if run.batch else self.executor.run_step
            start(run, command)

    def _acquire(self, run: R, command: AcquirePermit, now: float) -> None:
        answer = run.hosted.breakers.acquire(command, run.run_id, now)
        if answer is not None:
            self._events.append((run, answer))
        else:
            # The entry keeps the call alive, so that no other object can get its id.
            self._asked[id(command.call)] = (command.call, run)

    def _cancel(self, run: R, command: CancelAttempt, now: float) -> None:
        event = self.executor.cancel(run, command.call.number)
        if event is not None:
            run.machine.feed(event, now)

    def _verify(self, run: R, command: Verify) -> None:
        # The attempt may have ended while the append was in flight.
        if not run.machine.waits_for(command.call):
            return
        if not run.hosted.compiled.may_verify(command.step):
            self._drain(run, self.clock())
            return
        verdict = _instant_verdict(run, command)
        if verdict is None:
            verify = self.host.on_batch_work if run.batch else self.executor.verify
            verify(run, command)
            return
        if run.trace is not None:
            run.trace.start_verdict_span(command)
        self._events.append(
            (run, _record_verdict(run, command.step, VerdictReturned(command.call, verdict)))
        )


def typed_command(
    command: ExternalCommand, state: RunState, compiled: CompiledPipeline
) -> ExternalCommand:
    """Return a command whose value, if it has one, is converted to the type of its step."""
    if isinstance(command, Edit) and (wait := find_wait(state, command.wait)):
        declared = compiled.output_types[wait.step % len(compiled.output_types)]
        return typed_edit(command, declared, compiled.limits.max_payload_bytes)
    return command


def _shows_overload(event: AnyEvent) -> bool:
    if type(event) is StepRaised:
        return event.cause is FailureCause.TIMED_OUT or (
            event.outage is not None and event.outage.kind in OVERLOADS
        )
    if type(event) is VerdictReturned and event.result is not None:
        failure = event.result.failure
        return failure is not None and failure.kind in OVERLOADS and not is_not_ready(failure)
    return False


def _is_slow(run: ActiveRun, event: VerdictReturned) -> bool:
    # The timeout of a verdict has room for two requests of a judge.
    request_timeout_s = run.state.plan.policies.verifier_timeout_s / 2
    return is_near_timeout(event.seconds, request_timeout_s)


def _shows_effect(event: StepCalled) -> bool:
    """Return True if a step starts an effect, or a child run of it has ended with actions."""
    return any(
        type(request) is StartEffect
        or (
            isinstance(request, CallEvent)
            and request.kind == "run"
            and request.details is not None
            and request.details.actions is not None
        )
        for request in event.requests
    )


def _record_verdict(run: ActiveRun, step: int, event: VerdictReturned) -> VerdictReturned:
    """Record a verdict in traces and metrics, and return its event.

    If the verifier is unavailable, the event also reports whether it has ever worked in this
    process.
    """
    hosted = run.hosted
    result = event.result
    if run.trace is not None:
        run.trace.end_verdict_span(event)
    if result is None:
        return event
    if run.counter is not None:
        run.counter.count_verdict(step, result)
    known = hosted.block[step % hosted.width]
    if not known.has_verdict:
        known.has_verdict = result.kind is not VerdictKind.FAULT
    elif result.failure is not None:
        failure = msgspec.structs.replace(result.failure, has_answered=True)
        return msgspec.structs.replace(event, result=replace(result, failure=failure))
    return event


def _open_breaker(hosted: HostedPipeline, command: OpenBreaker | CountEffect, now: float) -> None:
    """Open a breaker on request, or once an effect has had too many unknown outcomes."""
    breakers = hosted.breakers
    if isinstance(command, OpenBreaker):
        breakers.open_for(command.scope, command.for_s)
    elif pause_s := breakers.effect_health.count(
        command.service, now, is_unknown=command.is_unknown
    ):
        breakers.open_for(SCOPE + command.service, pause_s)
