"""The `ManagerConnection` of a coordinator whose runs execute on a cluster. No step ever runs in the calling process."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

from agentraft_ray._runtime.compiled_pipeline import CompiledPipeline
from agentraft_ray._runtime.lending import waits_for_run
from agentraft_ray._runtime.observers import EventHook, EventSink
from agentraft_ray.client._client import Client
from agentraft_ray.client._coordinator import Submitted, background_result
from agentraft_ray.cluster._client import ClusterClient, Subscriber
from agentraft_ray.errors import StoreError
from agentraft_ray.events import Event
from agentraft_ray.limits import Budget
from agentraft_ray.pipeline import Task
from agentraft_ray.result import RunResult

__all__ = ["ClusterConnection"]

T = TypeVar("T")


class _Relay:
    """A hook that is called on the cluster's event loop and passes each event to a hook on the caller's loop."""

    def __init__(self, hook: EventHook) -> None:
        self._sink = EventSink(hook)
        self._loop = asyncio.get_running_loop()

    def __call__(self, event: Event) -> None:
        self._loop.call_soon_threadsafe(self._sink.put, event)

    async def flush(self) -> None:
        await self._sink.flush()


class ClusterConnection:
    """See `ManagerConnection`. All calls are executed on the cluster's event loop."""

    def __init__(self, cluster: ClusterClient, compiled: CompiledPipeline, client: Client) -> None:
        self._client = client
        self._cluster = cluster
        self._compiled = compiled
        self._background: set[asyncio.Task[RunResult]] = set()
        self._followed: Counter[str] = Counter()

    async def run(self, run_id: str, task: Task | None, budget: Budget | None, hook: EventHook | None) -> RunResult:
        """See `ManagerConnection.run`. If the cluster is closed meanwhile, the result of a task is waiting."""
        relay = None if hook is None else _Relay(hook)
        with waits_for_run():
            return await _flushed(self.call(self._run(run_id, task, budget, relay)), relay)

    async def _run(self, run_id: str, task: Task | None, budget: Budget | None, hook: EventHook | None) -> RunResult:
        cluster = self._cluster
        with self._following(run_id):
            if task is None:
                await self._client.refuse_changed(run_id, self._compiled)
                return await cluster.resume_run(self._compiled, run_id, hook)
            try:
                return await cluster.end(await cluster.begin(self._compiled, run_id, task, hook, until_waiting=True, budget=budget))
            except StoreError as error:
                return cluster.failed(self._compiled, run_id, error)

    async def _end(self, subscriber: Subscriber) -> RunResult:
        with self._following(subscriber.run_id):
            return await self._cluster.end(subscriber)

    async def submit(self, run_id: str, task: Task | None, budget: Budget | None, hook: EventHook | None) -> Submitted:
        """See `ManagerConnection.submit`."""
        relay = None if hook is None else _Relay(hook)

        async def follow(task: Task | None) -> tuple[Subscriber, asyncio.Task[RunResult]]:
            subscriber = await self._cluster.begin(self._compiled, run_id, task, relay, budget=budget)
            work = asyncio.create_task(self._end(subscriber))
            self._background.add(work)
            work.add_done_callback(self._ended)
            return subscriber, work

        subscriber, work = await self.call(follow(task))

        async def result() -> RunResult:
            nonlocal work
            if work.done() and (work.cancelled() or work.exception() is not None):  # the cluster may be reachable again
                _, work = await follow(None)
            return await background_result(work, run_id, self._compiled.plan.size)

        return Submitted(subscriber.subscription.accepted.result().created, lambda: _flushed(self.call(result()), relay))

    @contextmanager
    def _following(self, run_id: str) -> Iterator[None]:
        self._followed[run_id] += 1
        try:
            yield
        finally:
            self._followed[run_id] -= 1
            if not self._followed[run_id]:
                del self._followed[run_id]

    def _ended(self, work: asyncio.Task[RunResult]) -> None:
        self._background.discard(work)
        if not work.cancelled():
            work.exception()  # raised to the caller that awaits the handle

    async def call(self, work: Coroutine[Any, Any, T]) -> T:
        """See `ManagerConnection.call`."""
        return await self._cluster.background.wait(work)

    def follows(self, run_id: str) -> bool:
        """See `ManagerConnection.follows`."""
        return run_id in self._followed

    async def changed(self, run_id: str, *, created: bool = False) -> None:
        """See `ManagerConnection.changed`. The owner of the run is notified through its queue."""

    def block_on(self, work: Coroutine[Any, Any, T]) -> T:
        """See `ManagerConnection.block_on`."""
        return self._cluster.background.run(work)

    async def close(self) -> None:
        """See `ManagerConnection.close`."""
        if self._background and not self._cluster.is_closed:
            await self.call(self._stop_following())

    async def _stop_following(self) -> None:
        background = list(self._background)
        for work in background:
            work.cancel()
        await asyncio.gather(*background, return_exceptions=True)


async def _flushed(work: Awaitable[RunResult], relay: _Relay | None) -> RunResult:
    """Return the result once the hook has handled every event before it."""
    result = await work
    if relay is not None:
        await relay.flush()
    return result
