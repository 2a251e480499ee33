"""The connection through which a `Coordinator` executes its runs on a cluster.

Steps never run in the calling process.
"""

import asyncio
import logging
import time
from collections import Counter, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.engine.connection import NO_OWNER, SUSPEND_S, RunPartition, Submitted
from agentraft_ray._core.engine.manager import repeat_scan
from agentraft_ray._core.engine.observers import EventHook, EventSink
from agentraft_ray._core.engine.window import OnWaiting, RunWait
from agentraft_ray._core.protocol.data.values import TaskRecord
from agentraft_ray._core.worker.lending import waits_for_run
from agentraft_ray._result import RunResult, error_result
from agentraft_ray._util.main_guard import check_main_guard
from agentraft_ray._util.signals import exit_on_stop_signals
from agentraft_ray._util.throttled_log import ThrottledWarning
from agentraft_ray.client._client import Client
from agentraft_ray.cluster._client import ClusterClient, Subscriber
from agentraft_ray.cluster._drivers import DriverClient
from agentraft_ray.coordinator._coordinator import Coordinator, background_result
from agentraft_ray.errors import AgentRaftError, InvalidConfig, StoreError, StoreUnavailable
from agentraft_ray.events import Event
from agentraft_ray.limits import Budget

_log = logging.getLogger("agentraft_ray")


class _Relay:
    """An event hook that relays events from the cluster's loop to the caller's loop.

    If the caller's loop ends before the run, the events are kept for the next caller that waits for
    the result.
    """

    def __init__(self, hook: EventHook) -> None:
        self._hook = hook
        self._sink = EventSink(hook)
        self._loop = asyncio.get_running_loop()
        self._events: deque[Event] = deque()

    def __call__(self, event: Event) -> None:
        self._events.append(event)
        with suppress(RuntimeError):  # The caller's loop may be closed.
            self._loop.call_soon_threadsafe(self._deliver)

    def take_over(self) -> None:
        """Switch event delivery to the current event loop if the previous loop has stopped."""
        if not self._loop.is_running():
            self._sink = EventSink(self._hook)
            self._loop = asyncio.get_running_loop()
            self._deliver()

    async def flush(self) -> None:
        """Wait until the hook has handled every event."""
        self.take_over()
        if self._loop is asyncio.get_running_loop():
            self._deliver()
            await self._sink.flush()
        else:
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self.flush(), self._loop))

    def _deliver(self) -> None:
        while self._events:
            self._sink.put(self._events.popleft())


class ClusterConnection:
    """A `ManagerConnection` that executes all calls on the cluster's event loop."""

    def __init__(
        self,
        cluster: ClusterClient,
        compiled: CompiledPipeline,
        client: Client,
        join: Callable[[], Coordinator],
        check: Callable[[], Coroutine[Any, Any, None]] | None,
        shortage: Callable[[], Coroutine[Any, Any, str]],
    ) -> None:
        self._shortage = shortage
        self._check = check  # None once the code has been checked.
        self._client = client
        # A picklable function that recreates this coordinator in another process.
        self._join = join
        self.cluster = cluster
        self.notices = cluster.notices
        self._compiled = compiled
        self._background: set[asyncio.Task[RunResult]] = set()
        self._suspensions: set[asyncio.Task[None]] = set()
        self._followed: Counter[str] = Counter()
        self._scanner: asyncio.Task[None] | None = None
        self._no_owner = ThrottledWarning()
        self._not_suspended = ThrottledWarning()

    async def start(
        self,
        run_id: str,
        task: TaskRecord,
        budget: Budget | None,
        hook: EventHook | None,
        on_waiting: OnWaiting | None = None,
    ) -> RunResult:
        """Run a task until it finishes or has to wait.

        If the cluster is closed meanwhile, the result has the status "waiting".
        """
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
        await self.check_code()
        relay = None if hook is None else _Relay(hook)
        report = (
            None
            if on_waiting is None
            else partial(self._report_wait, asyncio.get_running_loop(), on_waiting)
        )
        work = self._run_or_suspend(run_id, task, budget, relay, report)
        with waits_for_run():
            return await _await_and_flush(self.call(work), relay)

    async def _run_or_suspend(
        self,
        run_id: str,
        task: TaskRecord | None,
        budget: Budget | None,
        hook: EventHook | None,
        on_waiting: OnWaiting | None,
    ) -> RunResult:
        with self.cluster.waiting_caller():
            try:
                return await self._run(run_id, task, budget, hook, on_waiting)
            except asyncio.CancelledError:
                # The caller may try again with a new run, so this one must have stopped by then. A
                # second cancellation does not end the task.
                if self.cluster.is_connected:
                    suspension = asyncio.create_task(self._suspend(run_id))
                    self._suspensions.add(suspension)
                    suspension.add_done_callback(self._suspensions.discard)
                    await asyncio.wait([suspension], timeout=SUSPEND_S)
                raise

    async def _suspend(self, run_id: str) -> None:
        try:
            await self.cluster.suspend(run_id)
        except AgentRaftError as error:
            self._not_suspended.log(
                "run %s could not be suspended, and may continue: %s", run_id, error
            )

    async def _run(
        self,
        run_id: str,
        task: TaskRecord | None,
        budget: Budget | None,
        hook: EventHook | None,
        on_waiting: OnWaiting | None,
    ) -> RunResult:
        cluster = self.cluster
        compiled = self._compiled
        with self._following(run_id):
            if task is None:
                await self._client.check_can_continue(run_id, compiled)
                await cluster.restart(compiled, run_id)
            try:
                subscriber = await cluster.begin(
                    compiled,
                    run_id,
                    task,
                    hook,
                    until_waiting=True,
                    budget=budget,
                    on_waiting=on_waiting,
                )
                return await subscriber.result()
            except StoreError as error:
                if task is None:
                    raise
                return error_result(run_id, error, compiled.plan.size, time.perf_counter())

    def _report_wait(
        self, loop: asyncio.AbstractEventLoop, on_waiting: OnWaiting, wait: RunWait
    ) -> None:
        if wait.stop is not None:
            wait = wait._replace(stop=partial(self._call_if_open, wait.stop))
        with suppress(RuntimeError):  # The caller's loop may be closed.
            loop.call_soon_threadsafe(on_waiting, wait)

    def _call_if_open(self, function: Callable[[], None]) -> None:
        with suppress(StoreUnavailable):
            self.cluster.background.call(function)

    async def _end(self, subscriber: Subscriber) -> RunResult:
        with self._following(subscriber.run_id):
            return await subscriber.result()

    async def _in_background(
        self, run_id: str, task: TaskRecord | None, budget: Budget | None, hook: EventHook | None
    ) -> Submitted:
        if task is not None:  # A program may follow runs of any code.
            await self.check_code()
        relay = None if hook is None else _Relay(hook)

        async def follow(task: TaskRecord | None) -> tuple[Subscriber, asyncio.Task[RunResult]]:
            subscriber = await self.cluster.begin(
                self._compiled, run_id, task, relay, budget=budget
            )
            work = asyncio.create_task(self._end(subscriber))
            self._background.add(work)
            work.add_done_callback(self._on_background_done)
            return subscriber, work

        subscriber, work = await self.call(follow(task))

        async def result() -> RunResult:
            nonlocal work
            # The cluster may be reachable again.
            if work.done() and (work.cancelled() or work.exception() is not None):
                _, work = await follow(None)
            return await background_result(work, run_id, self._compiled.plan.size)

        created = subscriber.subscription.accepted.result().created
        return Submitted(created, lambda: _await_and_flush(self.call(result()), relay))

    async def resume_all(self, hook: EventHook | None) -> None:
        """Let the cluster's coordinators scan for runs until `close`. `hook` receives no events."""
        await self.check_code()
        await self.call(self._start_scanning())
        if hook is not None:
            _log.warning(
                "on_event receives no events of the runs that resume_all continues on a cluster. "
                "Read them with follow."
            )

    async def _start_scanning(self) -> None:
        await self.cluster.adopt([self._compiled], [])  # Announce this release to the coordinators.
        if self._scanner is None:
            scanning = repeat_scan(partial(self.cluster.adopt, [self._compiled]))
            self._scanner = asyncio.create_task(scanning, name="resume_all")

    async def wake(self, run_id: str) -> None:
        """Adopt a decided run whose owner is gone if `resume_all` is active, or else warn."""
        await self.call(self._wake(run_id))

    async def _wake(self, run_id: str) -> None:
        meta = await self._client.logs.meta(run_id)
        if meta.status == "finished" or await self._client.store.lease_alive(meta.token.owner):
            return
        if self._scanner is None:
            self._no_owner.log(NO_OWNER, run_id)
        else:
            await self.cluster.adopt([self._compiled], [run_id])

    def follow(self, run_id: str, after: str | None) -> AsyncIterator[Event]:
        """Return the events of `Client.follow`, to be read on the cluster's event loop."""
        return self._client.follow(run_id, after)

    @contextmanager
    def _following(self, run_id: str) -> Iterator[None]:
        self._followed[run_id] += 1
        try:
            yield
        finally:
            self._followed[run_id] -= 1
            if not self._followed[run_id]:
                del self._followed[run_id]

    def _on_background_done(self, work: asyncio.Task[RunResult]) -> None:
        self._background.discard(work)
        if not work.cancelled():
            work.exception()  # The caller that awaits the handle receives the exception.

    async def call[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the cluster's event loop and await its result."""
        try:
            check_main_guard()
        except InvalidConfig:
            work.close()
            raise
        return await self.cluster.background.wait(work, wait_s=SUSPEND_S)

    def map_dataset(
        self,
        dataset: object,
        name: str,
        settings: Mapping[str, Any],
        bookkeeping: bool,
        actors: int,
        max_concurrency: int,
        known: int,
        allow: frozenset[str],
    ) -> Any:
        """Return a lazy Ray Dataset with the result of running the pipeline on each row."""
        from agentraft_ray.cluster._ray_data import DatasetStage  # noqa: PLC0415 - Ray Data is slow to import

        return DatasetStage(name, settings, bookkeeping, known, allow).apply(
            dataset, self._join, actors, max_concurrency
        )

    @property
    def coordinators(self) -> int:
        """The number of coordinator actors."""
        return self.cluster.coordinators

    def start_driver(self, prepare: Callable[[Any], RunPartition]) -> DriverClient:
        """Start a driver of a batch in a new actor."""
        return DriverClient(self._join, prepare)

    async def seal_page(self, batch: str, number: int) -> bool:
        """Have a coordinator seal a page of a batch, so that its driver does not slow down."""
        return await self.call(self.cluster.seal_page(batch, number))

    async def check_code(self) -> None:
        """Raise InvalidConfig if the deployment has other code or another runtime environment."""
        if self._check is not None:
            await self.call(self._check())
            self._check = None

    async def shortage(self) -> str:
        """Return the resource for which a step or model is waiting, or "" if none is known."""
        return await self.call(self._shortage())

    def follows(self, run_id: str) -> bool:
        """Return True if this connection is currently following the run."""
        return run_id in self._followed

    async def notify_changed(self, run_id: str, *, created: bool = False) -> None:
        """Ignore a change to a run, because its owner learns of it from its command queue."""

    def block_on[T](self, work: Coroutine[Any, Any, T], *, may_block_loop: bool = False) -> T:
        """Run a coroutine on the cluster's event loop and block until it returns."""
        with exit_on_stop_signals():
            return self.cluster.background.run(work, wait_s=SUSPEND_S)

    async def close(self) -> None:
        """Stop scanning and following background runs. The runs continue on the cluster."""
        if (self._background or self._scanner) and not self.cluster.is_closed:
            await self.call(self._stop_following())

    async def _stop_following(self) -> None:
        background: list[asyncio.Task[Any]] = list(self._background)
        if self._scanner is not None:
            background.append(self._scanner)
            self._scanner = None
        for work in background:
            work.cancel()
        await asyncio.gather(*background, return_exceptions=True)


async def _await_and_flush(work: Awaitable[RunResult], relay: _Relay | None) -> RunResult:
    """Return the result once the hook has handled all earlier events."""
    if relay is None:
        return await work
    relay.take_over()
    result = await work
    await relay.flush()
    return result
