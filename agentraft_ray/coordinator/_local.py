"""The connection of a coordinator whose runs execute in this process.

It hosts one `RunManager` on each event loop that uses it.
"""

import asyncio
import contextlib
import contextvars
import logging
import threading
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from functools import partial
from typing import Any

from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.engine.connection import NO_OWNER, SUSPEND_S, Submitted
from agentraft_ray._core.engine.definitions import DefinitionRecorder
from agentraft_ray._core.engine.executor import LocalExecutor, LocalPipeline
from agentraft_ray._core.engine.managed_run import ManagedRun, RunReport, RunRequest, in_background
from agentraft_ray._core.engine.manager import SCAN_INTERVAL_S, RunManager, repeat_scan
from agentraft_ray._core.engine.observers import EventHook, EventSequencer, Mirror
from agentraft_ray._core.engine.window import OnWaiting, RunWait
from agentraft_ray._core.log.commands import budget_spec, end_unattended
from agentraft_ray._core.log.lease import Owner
from agentraft_ray._core.log.log_watcher import LogWatcher
from agentraft_ray._core.log.notices import Notices
from agentraft_ray._core.log.run_log import Acknowledged, AcknowledgedLogs
from agentraft_ray._core.protocol.data.messages import Announce
from agentraft_ray._core.protocol.data.values import TaskRecord
from agentraft_ray._core.protocol.data.waits import needs_human
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._core.worker.running_step import has_outlived_its_step
from agentraft_ray._result import RunResult, complete, error_result, result_with
from agentraft_ray._util.display import format_count
from agentraft_ray._util.event_loop import run_sync_loop
from agentraft_ray._util.identity import is_single_run
from agentraft_ray._util.in_evaluation import in_evaluation, mark_of_new_work, reject_in_evaluation
from agentraft_ray._util.main_guard import check_main_guard
from agentraft_ray._util.retries import retry
from agentraft_ray._util.running_step import assigned
from agentraft_ray._util.signals import exit_on_stop_signals
from agentraft_ray._util.throttled_log import ThrottledWarning
from agentraft_ray.checkpoint._default_store import StoreNotChosen
from agentraft_ray.checkpoint._logged import LoggedCheckpointStore
from agentraft_ray.checkpoint.memory import InMemoryCheckpointStore
from agentraft_ray.client._client import Client
from agentraft_ray.client._subscriptions import follow
from agentraft_ray.coordinator._coordinator import background_result
from agentraft_ray.coordinator._handover import Handover
from agentraft_ray.coordinator._notify.destinations import NotifySettings
from agentraft_ray.errors import (
    AgentRaftError,
    DurabilityUnverified,
    FingerprintMismatch,
    InvalidConfig,
    RunWaiting,
    StoreError,
)
from agentraft_ray.events import Event
from agentraft_ray.limits import Budget
from agentraft_ray.telemetry._tracing import current_trace

_log = logging.getLogger("agentraft_ray")


class _Host:
    """One event loop's `RunManager`, and the callers that follow its background runs."""

    def __init__(self, manager: RunManager[LocalPipeline], hosted: LocalPipeline) -> None:
        self.manager = manager
        self.hosted = hosted
        self.background: dict[str, _BackgroundCaller] = {}
        # The background runs that the end of the event loop has suspended.
        self.interrupted: dict[str, _BackgroundCaller] = {}
        self.loop = asyncio.get_running_loop()
        self._background_task: asyncio.Task[None] | None = None
        self._has_no_background = asyncio.Event()
        self.callers = 0
        self.stop_notifying: Callable[[], None] = lambda: None
        self.has_no_callers = asyncio.Event()
        self.watcher = LogWatcher(manager.store)  # It serves `follow`, and ends with its last user.
        self.scanner: asyncio.Task[None] | None = None
        self.scan_hook: EventHook | None = None
        self.reminders: dict[str, asyncio.Handle] = {}  # The warnings of `wake`, by run id.

    def keep(self, run_id: str, caller: _BackgroundCaller) -> asyncio.Task[None]:
        """Add a background run, and return the task whose cancellation suspends all of them."""
        self.background[run_id] = caller
        if (
            self._background_task is None
            or self._background_task.done()
            or self._background_task.cancelling()
        ):
            self._background_task = asyncio.create_task(
                self._wait_for_background(), name="background runs"
            )
        return self._background_task

    def forget(self, run_id: str, caller: _BackgroundCaller) -> None:
        if self.background.get(run_id) is caller:
            if caller.is_interrupted:
                self.interrupted[run_id] = caller
            del self.background[run_id]
        if not self.background:
            self._has_no_background.set()

    @property
    def is_ending(self) -> bool:
        """Whether the background runs are being suspended."""
        return self._background_task is not None and self._background_task.cancelling() > 0

    def interrupt(self, run_id: str, error: Exception) -> None:
        """Stop a run if it is active, and report the error to its callers."""
        if (run := self.manager.runs.get(run_id)) is not None:
            self.manager.interrupt(run, error)

    async def _wait_for_background(self) -> None:
        try:
            while self.background:
                self._has_no_background.clear()
                await self._has_no_background.wait()
        except asyncio.CancelledError:
            tasks = [caller.suspend() for caller in self.background.values()]
            await asyncio.gather(*tasks, return_exceptions=True)
            raise

    async def close(self) -> None:
        # Let new tasks start, because a task that is cancelled before it starts would not release
        # its run.
        await asyncio.sleep(0)
        if self.scanner is not None:
            self.scanner.cancel()
            await asyncio.wait([self.scanner])
        if self._background_task is not None:
            if not self._background_task.cancelling():
                self._background_task.cancel()
            await asyncio.wait([self._background_task])
        left, _ = await asyncio.gather(self.manager.close(), self.hosted.children.release())
        if self.callers:  # Callers may still be waiting for cancelled steps and event hooks.
            self.has_no_callers.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(2 * self.manager.scheduler.drain_s):
                    await self.has_no_callers.wait()
        if left or self.callers:
            _log.warning(
                "%s did not stop when the coordinator was closed. Closing the store anyway.",
                format_count(left or self.callers, "run"),
            )
        await self.manager.owner.release()
        await self.hosted.children.close()
        self.stop_notifying()


def _marking_run() -> assigned[bool | None]:
    """Return a block that marks a new run as real, unless an evaluated step may have caused it."""
    # A task that a real step has left behind may later serve an evaluated step.
    is_unknown = in_evaluation.get() is False and has_outlived_its_step()
    with assigned(in_evaluation, None if is_unknown else in_evaluation.get()):
        return assigned(in_evaluation, mark_of_new_work())


class _Caller:
    """A caller in this process that waits for a run's result. Implements `Follower`.

    It keeps this process's lease in the store alive from `start` until `result` returns.
    """

    __slots__ = (
        "_client",
        "_events",
        "_host",
        "_on_waiting",
        "_outcome",
        "_run",
        "_run_id",
        "_started",
        "_task",
        "_woken",
    )

    def __init__(
        self,
        host: _Host,
        client: Client,
        run_id: str,
        hook: EventHook | None,
        on_waiting: OnWaiting | None,
    ) -> None:
        self._host = host
        self._client = client
        self._run_id = run_id
        self._on_waiting = on_waiting  # If None, the call returns when the run has to wait.
        self._events = (
            None if hook is None else EventSequencer(client.logs, run_id, host.hosted.plan, hook)
        )
        self._started = time.perf_counter()
        self._task: asyncio.Task[Any] | None = None
        self._run: ManagedRun[Any] | None = None
        self._outcome: RunReport | RunResult | Exception | None = None
        # An `asyncio.Event` would add a kilobyte to each live run.
        self._woken: asyncio.Future[None] | None = None

    async def start(self, submission: RunRequest[LocalPipeline]) -> bool:
        """Submit the run, and return whether it was created. The caller must then call `result`."""
        host = self._host
        submission.follower = self
        submission.listening = self._events is not None
        await host.manager.owner.enter()
        host.callers += 1
        try:
            return _raise_if_error((await host.manager.submit([submission]))[0])
        except BaseException:
            await self._leave()
            raise

    async def result(self) -> RunResult:
        """Wait for the run's result.

        Cancelling this call suspends the run, unless another caller is also waiting for it.
        """
        manager = self._host.manager
        try:
            self._begin_waiting()
            await self._wait()
            return await self._result()
        except (StoreError, RunWaiting) as error:
            commits = None if self._run is None else self._run.commits
            return error_result(
                self._run_id, error, self._host.hosted.plan.size, self._started, commits
            )
        except asyncio.CancelledError:
            self._run = self._run or manager.runs.get(self._run_id)
            if self._outcome is None and manager.release(self._run_id, self):
                self._on_waiting = None
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(manager.scheduler.drain_s):
                        await self._wait_until_released()
            raise
        finally:
            await self._leave()

    async def _wait_until_released(self) -> None:
        children = self._host.hosted.children
        await children.release(self._run_id)
        await self._wait()
        # A step may have started another child before its cancellation arrived.
        await children.release(self._run_id)

    def _begin_waiting(self) -> None:
        self._task = asyncio.current_task()

    async def _wait(self) -> None:
        if self._outcome is None:
            self._woken = asyncio.get_running_loop().create_future()
            await self._woken

    async def _leave(self) -> None:
        host = self._host
        outcome = self._outcome
        manager = host.manager
        if outcome is None:
            manager.unfollow(self._run_id, self)
        elif isinstance(outcome, RunReport) and outcome.run is not None:
            outcome.run.remove(self)  # A reference cycle would delay freeing the run's data.
        try:
            # A step that ignores its cancellation is left behind.
            if self._run is not None and self._run.stopping:
                await asyncio.wait(self._run.stopping, timeout=manager.scheduler.drain_s)
            await manager.stop_if_idle()
        finally:
            try:
                await manager.owner.leave(
                    keeps_lease=isinstance(outcome, RunReport) and outcome.output is not None
                )
                if self._events is not None:
                    await self._events.flush()
            finally:
                host.callers -= 1
                if not host.callers:
                    host.has_no_callers.set()

    async def _result(self) -> RunResult:
        outcome = self._outcome
        run = self._run
        if isinstance(outcome, Exception):
            raise outcome
        if isinstance(outcome, RunReport):
            assert outcome.commits is not None
            state = outcome.state
            outputs = (
                self._client.outputs_of(state, self._host.hosted.compiled)
                if outcome.run is None
                else outcome.run.outputs
            )
            result = result_with(state, outputs, outcome.commits, self._started, outcome.output)
        else:
            assert outcome is not None
            assert run is not None
            result = outcome
            state = run.state
            outputs = run.outputs
        if state.may_have_actions:
            await complete(result, state, outputs.calls)
        await outputs.blobs.preload_result(state.task, result.output)
        return result

    def _end(self, outcome: RunReport | RunResult | Exception, run: ManagedRun[Any] | None) -> None:
        self._outcome = outcome
        self._run = run or self._run
        if self._woken is not None and not self._woken.done():
            self._woken.set_result(None)

    # The `Follower` interface.

    allows_unloading = False  # `RunWindow` limits the number of waiting runs with such callers.

    @property
    def is_cancelled(self) -> bool:
        return self._task is not None and self._task.cancelling() > 0

    @property
    def suspends_run(self) -> bool:
        # A caller that has timed out may try again with a new run, which would repeat the effects.
        return is_single_run(self._run_id)

    def on_attached(self, run_id: str, index: int, admitted: RunState | None) -> None:
        if self._events is not None:
            self._events.on_attached(index, admitted)

    def event(self, run_id: str, announce: Announce) -> None:
        if self._events is not None:
            self._events.event(announce)

    def waiting(self, run: ManagedRun[Any]) -> bool:
        waits = run.state.parked or ()
        if self._on_waiting is None or run.is_gone or any(wait.kind == "rewound" for wait in waits):
            self._end_waiting(run)
            return False
        stop = (
            partial(self._stop_following, run) if needs_human(waits, run.machine.wake_at) else None
        )
        self._on_waiting(RunWait(waits, run.machine.wake_at, stop))
        return True

    def _stop_following(self, run: ManagedRun[Any]) -> None:
        """Give the caller a "waiting" result, unless the run has continued in the meantime."""
        is_idle = run.is_gone or (run.ready is None and run.machine.idle)
        if (
            self._outcome is None
            and is_idle
            and run.state.parked is not None
            and needs_human(run.state.parked, run.machine.wake_at)
        ):
            self._end_waiting(run)
            self._host.manager.unfollow(self._run_id, self)

    def _end_waiting(self, run: ManagedRun[Any]) -> None:
        assert run.commits is not None
        result = result_with(run.state, run.outputs, run.commits, self._started, None)
        result.resume_at = run.machine.wake_at
        self._end(result, run)

    def on_finished(self, report: RunReport) -> None:
        self._end(report, report.run)

    def on_failed(self, run_id: str, error: Exception, run: ManagedRun[Any] | None) -> None:
        self._end(error, run)


class _BackgroundCaller(_Caller):
    """The caller of a submitted run. It has no task until the run ends or its result is awaited."""

    __slots__ = ("context", "hook", "is_interrupted", "work")
    allows_unloading = True
    suspends_run = False

    def __init__(self, host: _Host, client: Client, run_id: str, hook: EventHook | None) -> None:
        super().__init__(host, client, run_id, hook, _keep_following)
        self.work: asyncio.Task[RunResult] | None = None
        self.hook = hook
        self.context = contextvars.copy_context()
        self.is_interrupted = False

    async def start(self, submission: RunRequest[LocalPipeline]) -> bool:
        created = await super().start(submission)
        if (other := self._host.background.get(self._run_id)) is not None:
            other._working()  # The host keeps only the latest of concurrent submissions.
        self._task = self._host.keep(self._run_id, self)
        if self._outcome is not None:
            self._working()
        # The tasks must have started before the event loop can shut down, or they would not
        # release the run.
        await asyncio.sleep(0)
        return created

    @property
    def is_following(self) -> bool:
        """Whether the manager still notifies this caller, or has given it the run's result."""
        is_done = self.work is not None and self.work.done()
        return not is_done and not isinstance(self._outcome, Exception)

    async def task(self) -> asyncio.Task[RunResult]:
        """Return the task that awaits the result. This works on any event loop."""
        if self.work is not None or self._host.loop is asyncio.get_running_loop():
            return self._working()
        return await asyncio.wrap_future(
            asyncio.run_coroutine_threadsafe(self.task(), self._host.loop)
        )

    def suspend(self) -> asyncio.Task[RunResult]:
        """Suspend the run after the host's task was cancelled, and return the task to wait for."""
        work = self._working()
        if work is self._task and not work.cancelling():  # Otherwise it cancels itself.
            work.cancel()
        return work

    def _working(self) -> asyncio.Task[RunResult]:
        if self.work is None:
            self.work = self._host.loop.create_task(
                self.result(), name=f"run {self._run_id}", context=contextvars.Context()
            )
            self.work.add_done_callback(lambda _: self._host.forget(self._run_id, self))
        return self.work

    def _begin_waiting(self) -> None:
        if self.is_cancelled:
            raise asyncio.CancelledError
        super()._begin_waiting()

    async def _leave(self) -> None:
        has_finished = isinstance(self._outcome, RunReport)
        self.is_interrupted = not has_finished and (self.is_cancelled or self._host.is_ending)
        try:
            await super()._leave()
        finally:
            self._run = self._outcome = None  # A handle keeps only the result alive.

    def _end(self, outcome: RunReport | RunResult | Exception, run: ManagedRun[Any] | None) -> None:
        super()._end(outcome, run)
        if isinstance(outcome, StoreNotChosen):  # Nobody may ever await the handle.
            _log.error("%s", outcome, extra={"run_id": self._run_id})
        if self._task is not None:
            self._working()


def _keep_following(_: RunWait) -> None:
    pass


class _LoopState:
    """One event loop's `_Host`, and the number of `run_sync` calls that use the loop."""

    def __init__(self) -> None:
        self.host: _Host | None = None
        self.blocked = 0
        self.lock = asyncio.Lock()


class LocalConnection:
    """A `ManagerConnection` for runs that execute in this process.

    Args:
        compiled: The pipeline.
        client: The client for the store.
        make_pipeline: Prepares the pipeline for execution on the running event loop.
        mirror: A custom checkpoint store to keep up to date.
        owns_store: Whether `close` closes the store.
        recorder: Writes the pipeline's definition when the store is first opened.
        notify: The checked settings of notifications, or None.
    """

    map_dataset = None
    seal_page = None
    start_driver = None
    coordinators = 1

    def __init__(
        self,
        compiled: CompiledPipeline,
        client: Client,
        make_pipeline: Callable[[], LocalPipeline],
        *,
        mirror: Mirror | None = None,
        owns_store: bool = False,
        recorder: DefinitionRecorder | None = None,
        notify: NotifySettings | None = None,
    ) -> None:
        self._compiled = compiled
        self._client = client
        self._make_pipeline = make_pipeline
        self._mirror = mirror
        self._owns_store = owns_store
        self._recorder = recorder
        self._notify = notify
        self.notices = Notices()
        self._known = AcknowledgedLogs()
        self._no_owner = ThrottledWarning()
        self._loops: dict[asyncio.AbstractEventLoop, _LoopState] = {}
        self._loops_lock = threading.Lock()
        self._handover = Handover()
        self._is_keeping_open = False

    async def start(
        self,
        run_id: str,
        task: TaskRecord,
        budget: Budget | None,
        hook: EventHook | None,
        on_waiting: OnWaiting | None = None,
    ) -> RunResult:
        """Run a task until it finishes or has to wait."""
        return await self._await_run(run_id, task, budget, hook, on_waiting)

    async def resume(
        self, run_id: str, hook: EventHook | None, on_waiting: OnWaiting | None = None
    ) -> RunResult:
        """Continue an existing run until it finishes or has to wait."""
        return await self._await_run(run_id, None, None, hook, on_waiting)

    async def submit(
        self, run_id: str, task: TaskRecord, budget: Budget | None, hook: EventHook | None
    ) -> Submitted:
        """Run a task in the background."""
        return await self._in_background(run_id, task, budget, hook)

    async def attach(self, run_id: str, hook: EventHook | None) -> Submitted:
        """Follow an existing run in the background."""
        return await self._in_background(run_id, None, None, hook)

    async def _await_run(
        self,
        run_id: str,
        task: TaskRecord | None,
        budget: Budget | None,
        hook: EventHook | None,
        on_waiting: OnWaiting | None,
    ) -> RunResult:
        started = time.perf_counter()
        try:
            host = await self._open()
            caller = _Caller(host, self._client, run_id, hook, on_waiting)
            submission = self._submission(host, run_id, task, budget, is_background=False)
            with _marking_run():
                await caller.start(submission)
        except DurabilityUnverified:
            raise
        except StoreError as error:
            return error_result(run_id, error, self._compiled.plan.size, started)
        return await caller.result()

    async def _in_background(
        self, run_id: str, task: TaskRecord | None, budget: Budget | None, hook: EventHook | None
    ) -> Submitted:
        created, caller = await self._follow(run_id, task, budget, hook)

        async def result() -> RunResult:
            nonlocal caller
            # The task is cancelled by `close`, or when its event loop ends.
            if caller.work is not None and caller.work.cancelled():
                _, caller = await self._follow(run_id, None, None, hook)
            return await background_result(await caller.task(), run_id, self._compiled.plan.size)

        return Submitted(created, result)

    async def _follow(
        self, run_id: str, task: TaskRecord | None, budget: Budget | None, hook: EventHook | None
    ) -> tuple[bool, _BackgroundCaller]:
        """Submit a run, and return whether it was created and the caller that follows it."""
        host = await self._open()
        submission = self._submission(host, run_id, task, budget, is_background=True)
        self._handover.watch(partial(self._take_over, host))
        created = False
        caller = host.background.get(run_id)
        if caller is None or not caller.is_following:
            caller = _BackgroundCaller(host, self._client, run_id, hook)
            with _marking_run(), assigned(in_background, True):
                created = await caller.start(submission)
            return created, caller
        if pending := host.manager.pending.get(run_id):
            pending.is_adoption = False  # This caller also waits for another owner's result.
        if submission.task is not None:
            # This raises RunIdConflict if the id belongs to another task.
            await self._client.logs.admit(run_id, submission.task, host.hosted.plan)
        return created, caller

    async def resume_all(self, hook: EventHook | None) -> None:
        """Start scanning for runs on the running event loop, unless a scan is active there."""
        host = await self._open()
        self._handover.watch(partial(self._take_over, host))
        if host.scanner is None or host.scanner.done():
            host.scan_hook = hook
            host.scanner = asyncio.create_task(
                self._keep_adopting(host), name="resume_all", context=contextvars.Context()
            )

    async def _take_over(self, stopped: _Host) -> None:
        """Continue the background work of a host whose event loop has stopped."""
        if stopped.interrupted or stopped.background or stopped.scanner is not None:
            await self._close_after(self._continue_work_of(stopped))

    async def _continue_work_of(self, stopped: _Host) -> None:
        host = await self._open()
        if stopped.background and stopped.loop.is_closed():  # Its tasks were never cancelled.
            await self._client.store.release_lease(stopped.manager.owner.id)
        if stopped.scanner is not None:
            await self.resume_all(stopped.scan_hook)
        for run_id, caller in (stopped.interrupted | stopped.background).items():
            following = self._follow(run_id, None, None, caller.hook)
            await asyncio.create_task(following, context=caller.context)
        # One call keeps the host open for the work of all stopped loops.
        if not self._is_keeping_open:
            self._is_keeping_open = True
            try:
                while host.background or host.scanner is not None:  # noqa: ASYNC110
                    await asyncio.sleep(SCAN_INTERVAL_S)
            finally:
                self._is_keeping_open = False

    async def _keep_adopting(self, host: _Host) -> None:
        owner = host.manager.owner
        await retry(owner.enter, retry_on=StoreError, delays_s=[SCAN_INTERVAL_S])
        try:
            await repeat_scan(partial(self._adopt, host))
        finally:
            await owner.leave()

    async def _adopt(self, host: _Host, run_ids: list[str] | None = None) -> None:
        """Follow the runs that a scan finds. They receive this task's context variables."""
        manager = host.manager
        orphans = await manager.find_orphans(
            [host.hosted], lambda run_id, _: is_single_run(run_id), run_ids=run_ids
        )
        for run_id in orphans:
            if not manager.holds(run_id):
                request = RunRequest(run_id, host.hosted, passive=True, is_adoption=True)
                caller = _BackgroundCaller(host, self._client, run_id, host.scan_hook)
                with _marking_run(), assigned(in_background, True):
                    await caller.start(request)

    async def wake(self, run_id: str) -> None:
        """Adopt a decided run if `resume_all` is active here, or warn if nothing will."""
        host = await self._open()
        if self.follows(run_id):
            return
        if host.scanner is not None:
            await asyncio.create_task(self._adopt(host, [run_id]), context=contextvars.Context())
            return
        if any(other.host and other.host.scanner for other in self._loops.values()):
            return
        meta = await self._client.logs.meta(run_id)
        owner = meta.token.owner
        if meta.status == "finished":
            return
        if owner == host.manager.owner.id or not await self._client.store.lease_alive(owner):
            # A caller that resumes the run immediately cancels the warning.
            host.reminders[run_id] = host.loop.call_soon(self._remind, host, run_id)

    def _remind(self, host: _Host, run_id: str) -> None:
        host.reminders.pop(run_id, None)
        self._no_owner.log(NO_OWNER, run_id)

    async def follow(self, run_id: str, after: str | None) -> AsyncIterator[Event]:
        """Yield the events of `Client.follow`. All followers on an event loop share one poller."""
        host = await self._open()
        async for event in follow(self._client.logs, host.watcher, run_id, after):
            yield event

    def _submission(
        self,
        host: _Host,
        run_id: str,
        task: TaskRecord | None,
        budget: Budget | None,
        *,
        is_background: bool,
    ) -> RunRequest[LocalPipeline]:
        if reminder := host.reminders.pop(run_id, None):
            reminder.cancel()
        store = self._client.store
        if in_evaluation.get() and (
            self._mirror is not None or not isinstance(store, InMemoryCheckpointStore)
        ):
            reject_in_evaluation(
                "start a run in a durable store, which would record stubbed effects as real. A "
                "coordinator that an evaluated step creates needs store='memory'"
            )
        return RunRequest(
            run_id,
            host.hosted,
            task,
            budget=None if budget is None else budget_spec(budget),
            trace=current_trace(),
            restart=not is_background,
            passive=is_background and task is None,
        )

    async def call[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Open the store on the running event loop, and then await `work`."""
        with contextlib.closing(work):
            await self._open()
            return await work

    async def check_code(self) -> None:
        """Do nothing, because steps run in this process."""

    async def shortage(self) -> str:
        """Return "", because steps run in this process."""
        return ""

    def follows(self, run_id: str) -> bool:
        """Return True if a manager in this process holds the run."""
        return any(
            state.host is not None and state.host.manager.holds(run_id)
            for state in self._loops.values()
        )

    async def notify_changed(self, run_id: str, *, created: bool = False) -> None:
        """Make the local manager react to a run that the client has changed or created."""
        manager = await self.manager()
        with contextlib.suppress(StoreError):  # The change itself is already stored.
            if manager.holds(run_id):
                await manager.deliver([run_id])
                return
            meta = await manager.logs.meta(run_id)
            # This manager dropped the run after an error, but its lease still excludes other
            # owners.
            if meta.status == "open" and meta.token.owner == manager.owner.id:
                async with manager.owner as owner:
                    await end_unattended(manager.logs, owner.id, run_id, poll_s=manager.poll_s)
            elif created and meta.status != "finished" and self._known.get(run_id) is None:
                self._known.remember(run_id, Acknowledged(meta.token, meta.index, meta.head))

    def block_on[T](self, work: Coroutine[Any, Any, T], *, may_block_loop: bool = False) -> T:
        """Run a coroutine to completion on this process's long-lived background event loop."""
        with contextlib.suppress(RuntimeError):
            asyncio.get_running_loop()  # Raises RuntimeError if no loop is running.
            if not may_block_loop:
                work.close()
                raise InvalidConfig(
                    "run_sync() must not be called inside a running event loop. Use `await "
                    "coordinator.run(task)`."
                )
        with exit_on_stop_signals():
            return run_sync_loop().run(self._close_after(work), wait_s=SUSPEND_S)

    async def _close_after[T](self, work: Coroutine[Any, Any, T]) -> T:
        state = self._state()
        state.blocked += 1
        try:
            return await work
        finally:
            state.blocked -= 1
            if not state.blocked:
                await self._close_host()

    async def close(self) -> None:
        """Suspend the runs of the running event loop and of all loops that have ended."""
        await self._handover.close()
        await self._close_host()

    async def _close_host(self) -> None:
        """Suspend the runs of the running event loop, and close the store if it is unused."""
        state = self._state()
        async with state.lock:
            host = state.host
            state.host = None
            if host is not None:
                await host.close()
                # If other loops still use the store, each releases it when it ends.
                if self._owns_store and not any(other.host for other in self._loops.values()):
                    await self._client.store.close()

    async def manager(self) -> RunManager[LocalPipeline]:
        """Return the manager of the running event loop."""
        return (await self._open()).manager

    def _state(self) -> _LoopState:
        loop = asyncio.get_running_loop()
        state = self._loops.get(loop)
        if state is None:
            state = _LoopState()
            with self._loops_lock:
                self._loops = {
                    other: connection
                    for other, connection in self._loops.items()
                    if not other.is_closed()
                } | {loop: state}
        return state

    async def _open(self) -> _Host:
        state = self._state()
        if state.host is None:
            check_main_guard()
            async with state.lock:  # Runs that start together must share one manager and one lease.
                if state.host is None:
                    await self._client.store.open()
                    if not isinstance(self._client.store, LoggedCheckpointStore):
                        await self._client.store.check_key()  # Built-in stores check each write.
                    if self._recorder is not None:
                        await self._recorder.record(self._client.store)
                    state.host = self._new_host()
        return state.host

    def _new_host(self) -> _Host:
        logs = self._client.logs
        manager: RunManager[LocalPipeline] = RunManager(
            logs,
            Owner(logs.store, self._client.lease_ttl_s),
            LocalExecutor,
            self._find_pipeline,
            persistent=False,
            known=self._known,
            mirror=self._mirror,
            collects_commits=True,
            on_notice=self.notices.send,
        )
        host = _Host(manager, self._make_pipeline())
        host.hosted.children.interrupt_parent = host.interrupt
        if self._notify is not None:
            from agentraft_ray.coordinator._notify.background import start_notifier  # noqa: PLC0415 - slow import

            host.stop_notifying = start_notifier(host, logs, self._notify)
        return host

    async def _find_pipeline(self, state: RunState) -> LocalPipeline:
        raise FingerprintMismatch(
            f"run {state.run_id} belongs to another pipeline.", run_id=state.run_id
        )


def _raise_if_error(response: bool | AgentRaftError) -> bool:
    if isinstance(response, AgentRaftError):
        raise response
    return response
