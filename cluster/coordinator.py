"""The coordinator that `wrap(pipeline, cluster=...)` returns, with the same calls as in one process, and the handle of a run."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from typing import Any, TypeVar

from agentraft_ray.cluster.client import ClusterClient, Subscriber
from agentraft_ray.errors import StoreError
from agentraft_ray.events import Event
from agentraft_ray.identity import check_run_id
from agentraft_ray.limits import Budget
from agentraft_ray.pipeline import Task
from agentraft_ray.result import RunResult
from agentraft_ray.runtime.compiled_pipeline import CompiledPipeline
from agentraft_ray.runtime.coordinator import Coordinator, RunHandle
from agentraft_ray.runtime.environment import Environment
from agentraft_ray.runtime.lending import waits_for_run
from agentraft_ray.runtime.observers import EventHook, EventSink
from agentraft_ray.runtime.run_log import run_id_of

__all__ = ["ClusterCoordinator", "ClusterRun"]


class ClusterCoordinator(Coordinator):
    """Runs one pipeline on a cluster. Calls that only read a log, or decide about a run, are inherited and go to the store."""

    def __init__(
        self, cluster: ClusterClient, compiled: CompiledPipeline, make_environment: Callable[[], Environment], on_event: EventHook | None
    ) -> None:
        super().__init__(make_environment, on_event)
        self.cluster = cluster
        self.compiled = compiled
        self._subscriptions: set[asyncio.Task[RunResult]] = set()

    @property
    def has_hook(self) -> bool:
        """Whether it was given an `on_event`."""
        return self._on_event is not None

    def twin(self) -> ClusterCoordinator:
        """Another one of the same pipeline, without a hook, for use on another event loop at the same time."""
        return ClusterCoordinator(self.cluster, self.compiled, self._make_environment, None)

    async def run(self, task: Task, *, run_id: str | None = None, budget: Budget | None = None) -> RunResult:
        """See `Coordinator.run`. The run continues on the cluster when this is cancelled, or when a program ends that has joined it.

        Where the cluster is closed meanwhile, the result waits.
        """
        with waits_for_run():
            return await self._follow(task, run_id_of(task, run_id), self._on_event, budget)

    def run_sync(self, task: Task, *, run_id: str | None = None) -> RunResult:
        """`run` for programs without an event loop."""
        with waits_for_run():
            return self.cluster.background.run(self._follow_here(task, run_id_of(task, run_id), self._on_event))

    async def submit(self, task: Task, *, run_id: str | None = None, budget: Budget | None = None) -> RunHandle:
        """Start a run; returns when its admission is durable. Any process of the cluster can pick it up by its run id."""
        run_id = check_run_id(run_id_of(task, run_id))
        background = self.cluster.background
        sink = _sink(self._on_event)
        subscriber = await background.wait(self.cluster.begin(self.compiled, run_id, task, _sink(_relay(sink)), budget=budget))
        work = asyncio.get_running_loop().create_task(_flushed(background.wait(self.cluster.end(subscriber)), sink))
        self._subscriptions.add(work)
        work.add_done_callback(self._ended)
        return RunHandle(self, run_id, work, created=subscriber.subscription.accepted.result().created)

    async def stream(self, task: Task, *, run_id: str | None = None) -> AsyncIterator[Event]:
        """Run `task` and yield its events as they happen, RUN_START first. The run continues when the loop is left early."""
        loop = asyncio.get_running_loop()
        queue: asyncio.Queue[Event | None] = asyncio.Queue()

        def put(event: Event | None) -> None:
            loop.call_soon_threadsafe(queue.put_nowait, event)

        work = asyncio.create_task(self._follow(task, run_id_of(task, run_id), self._both(put)))
        work.add_done_callback(lambda _: put(None))
        try:
            while (event := await queue.get()) is not None:
                yield event
            await work
        finally:
            work.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await work

    async def resume(self, run_id: str) -> RunResult:
        """Resume a run from its log, until it has finished or waits. Raises RunNotFound, RunExpired, FingerprintMismatch."""
        check_run_id(run_id)
        await (await self._ready()).refuse_changed(run_id)
        cluster = self.cluster
        sink = _sink(self._on_event)
        with waits_for_run():
            return await _flushed(cluster.background.wait(cluster.resume_run(self.compiled, run_id, _sink(_relay(sink)))), sink)

    async def cancel(self, run_id: str, *, by: str = "") -> None:
        """End a run in any state."""
        await super().cancel(run_id, by=by)
        await self.cluster.background.wait(self.cluster.look(run_id))

    async def answer(self, run_id: str, answer: str, *, question: str = "", by: str = "") -> None:
        """Answer a question that a step of the run asks."""
        await super().answer(run_id, answer, question=question, by=by)
        await self.cluster.background.wait(self.cluster.look(run_id))

    async def close(self) -> None:
        """Stop following. The runs continue on the cluster, until that is closed."""
        subscription = list(self._subscriptions)
        for work in subscription:
            work.cancel()
        await asyncio.gather(*subscription, return_exceptions=True)
        here = self._here()
        runs, here.runs = here.runs, None
        if runs is not None:
            await runs.environment.store.close()

    def _ended(self, work: asyncio.Task[RunResult]) -> None:
        self._subscriptions.discard(work)
        if not work.cancelled():
            work.exception()  # raised to the caller that awaits its handle

    async def _decide(self, run_id: str, kind: str, step: str, by: str, note: str) -> None:
        await super()._decide(run_id, kind, step, by, note)
        await self.cluster.background.wait(self.cluster.look(run_id))

    async def _follow(self, task: Task, run_id: str, hook: EventHook | None, budget: Budget | None = None) -> RunResult:
        """From the caller's loop, on which its hook is called too."""
        sink = _sink(hook)
        return await _flushed(self.cluster.background.wait(self._follow_here(task, run_id, _relay(sink), budget)), sink)

    async def _follow_here(self, task: Task, run_id: str, hook: EventHook | None, budget: Budget | None = None) -> RunResult:
        """On the cluster's loop."""
        check_run_id(run_id)
        cluster = self.cluster
        try:
            subscriber = await cluster.begin(self.compiled, run_id, task, _sink(hook), until_waiting=True, budget=budget)
            return await cluster.end(subscriber)
        except StoreError as error:
            return cluster.failed(self.compiled, run_id, error)


async def _flushed(work: Awaitable[RunResult], sink: EventSink | None) -> RunResult:
    """The result, once the hook has dealt with every event before it."""
    result = await work
    if sink is not None:
        await sink.flush()
    return result


def _relay(sink: EventSink | None) -> EventHook | None:
    """A hook for the cluster's loop that passes every event to a sink of the running one."""
    if sink is None:
        return None
    loop, put = asyncio.get_running_loop(), sink.put

    def relay(event: Event) -> None:
        loop.call_soon_threadsafe(put, event)

    return relay


def _sink(hook: EventHook | None) -> EventSink | None:
    return None if hook is None else EventSink(hook)


T = TypeVar("T")


class ClusterRun:
    """A run by its id. Calls block; in a coroutine, `await handle` gives the result, and `wrap(...).submit` all the rest."""

    def __init__(self, cluster: ClusterClient, coordinator: ClusterCoordinator, run_id: str, subscriber: Subscriber | None = None) -> None:
        self.run_id = run_id
        self.coordinator = coordinator  # one of the cluster's loop: calls block, so they can be made with or without a loop of the caller
        self._cluster = cluster
        self._subscriber = subscriber

    def __repr__(self) -> str:
        return f"ClusterRun({self.run_id!r})"

    def result(self, timeout_s: float | None = None) -> RunResult:
        """The result when the run has finished. Raises TimeoutError after `timeout_s`; the run continues."""
        with waits_for_run():
            return self._cluster.background.run(self._result(), timeout_s)

    def __await__(self):  # type: ignore[no-untyped-def]  # a generator of whatever the loop uses
        return self._awaited().__await__()

    def status(self) -> RunResult:
        """The state of the run now, from its log; `status` says whether it runs, waits or has ended."""
        return self._call(self.coordinator.result(self.run_id))

    def approve(self, step: str, *, by: str = "", note: str = "") -> None:
        """See `Coordinator.approve`."""
        self._call(self.coordinator.approve(self.run_id, step, by=by, note=note))

    def deny(self, step: str, *, by: str = "", note: str = "") -> None:
        """See `Coordinator.deny`."""
        self._call(self.coordinator.deny(self.run_id, step, by=by, note=note))

    def answer(self, answer: str, *, question: str = "", by: str = "") -> None:
        """See `Coordinator.answer`."""
        self._call(self.coordinator.answer(self.run_id, answer, question=question, by=by))

    def cancel(self, *, by: str = "") -> None:
        """See `Coordinator.cancel`."""
        self._call(self.coordinator.cancel(self.run_id, by=by))

    async def _awaited(self) -> RunResult:
        with waits_for_run():
            return await self._cluster.background.wait(self._result())

    async def _result(self) -> RunResult:
        if self._subscriber is None or self._subscriber.is_lost:
            self._subscriber = await self._cluster.begin(self.coordinator.compiled, self.run_id, None, None)
        ended = self._subscriber.subscription.ended
        await asyncio.wait([ended])  # a caller that is cancelled or times out must not end it for the next one
        return self._subscriber.result_from(ended.result())

    def _call(self, call: Coroutine[Any, Any, T]) -> T:
        return self._cluster.background.run(call)
