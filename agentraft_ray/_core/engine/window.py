"""Execution of many runs with limited concurrency, for `Coordinator.map`."""

import asyncio
import time
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterable, Awaitable, Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from agentraft_ray._core.protocol.data.waits import Wait
from agentraft_ray._result import RunResult, error_result
from agentraft_ray._util.throttled_log import ThrottledWarning
from agentraft_ray.checkpoint._run_store import RunMeta, RunStore
from agentraft_ray.errors import AgentRaftError, InvalidConfig, StoreError, StoreUnavailable
from agentraft_ray.pipeline import Task

_DEFAULT_CONCURRENCY = 1_000
# The most runs that may wait for a human before their results are returned early.
_MAX_WAITING = 1_000
_POLL_S = 0.2  # The time without a change after which the source of the items counts as idle.
_RECHECK_S = 0.5  # the interval between checks of the waiting runs


class RunWait(NamedTuple):
    """A notice that a run is paused for a long wait, such as for a human's decision.

    Attributes:
        waits: The conditions that the run waits for.
        resume_at: When the run continues automatically, in seconds since the epoch, or None.
        stop: If the run needs a human, a function that stops following it.
    """

    waits: tuple[Wait, ...]
    resume_at: float | None
    stop: Callable[[], None] | None


OnWaiting = Callable[[RunWait], None]


class RunWindow:
    """A bounded set of runs, each followed until it finishes or waits for a human.

    Iterate over it once, with `results`. A run that waits for a human stays followed, so a decision
    continues it, but it does not count towards `max_concurrency`. It is returned as a waiting
    result when nothing else is running, or when a thousand runs are waiting.

    Args:
        follow: Runs a task; see `ManagerConnection.run`.
        undecided: Returns the ids of the given waiting runs that have not received a decision.
        max_concurrency: The maximum number of runs in progress.
            None selects the default, and logs a warning when that is reached.

    Raises:
        InvalidConfig: `max_concurrency` is less than 1.
    """

    def __init__(
        self,
        follow: Callable[[Task, OnWaiting], Awaitable[RunResult]],
        undecided: Callable[[Sequence[str]], Awaitable[set[str]]],
        max_concurrency: int | None,
    ) -> None:
        if max_concurrency is not None and max_concurrency < 1:
            raise InvalidConfig(f"max_concurrency must be at least 1, got {max_concurrency}.")
        self._follow = follow
        self._undecided = undecided
        self._limit = max_concurrency or _DEFAULT_CONCURRENCY
        self._at_limit = ThrottledWarning() if max_concurrency is None else None
        self._unreturned = 0
        # A None in this queue only wakes the consumer.
        self._ended: deque[RunResult | BaseException | None] = deque()
        self._has_changed = asyncio.Event()
        self._tasks: dict[asyncio.Task[RunResult], Task] = {}
        self._waiting: dict[asyncio.Task[RunResult], Callable[[], None]] = {}
        self._check: asyncio.Task[None] | None = None

    # --- the consumer ---

    async def results(
        self, items: Iterable[Task] | AsyncIterable[Task]
    ) -> AsyncGenerator[RunResult]:
        """Follow the runs on the current event loop, and yield each result as its run ends."""
        may_start = asyncio.Event()
        starter = asyncio.create_task(self._start_all(items, may_start))
        starter.add_done_callback(lambda _: self._put(None))
        try:
            while self._unreturned or not starter.done():
                if not self._ended:
                    await self._wait_for_change(is_exhausted=starter.done())
                    continue
                may_start.set()
                if (result := self._unwrap_result(self._ended.popleft())) is not None:
                    yield result
                elif starter.done():
                    starter.result()
            starter.result()
        finally:
            starter.cancel()
            await asyncio.gather(starter, *self._cancel(), return_exceptions=True)

    async def _start_all(
        self, items: Iterable[Task] | AsyncIterable[Task], may_start: asyncio.Event
    ) -> None:
        tasks = items if isinstance(items, AsyncIterable) else _each(items)
        async for item in tasks:
            self._start(item)
            self._unreturned += 1
            while not self._has_capacity():
                may_start.clear()
                await may_start.wait()

    async def _wait_for_change(self, *, is_exhausted: bool) -> None:
        self._has_changed.clear()
        self._check_if_due(is_idle=is_exhausted)
        try:
            async with asyncio.timeout(_POLL_S):
                await self._has_changed.wait()
        except TimeoutError:  # an async source may not have another item for a long time
            self._check_if_due(is_idle=not self._ended and self._has_capacity())

    def _unwrap_result(self, ended: RunResult | BaseException | None) -> RunResult | None:
        if isinstance(ended, BaseException):
            raise ended
        self._unreturned -= ended is not None
        return ended

    def _has_capacity(self) -> bool:
        has_capacity = self._unreturned - len(self._waiting) < self._limit
        if not has_capacity and self._at_limit is not None:
            self._at_limit.log(
                "map has reached its default limit of %d runs at a time. Set max_concurrency= to "
                "change it.",
                self._limit,
            )
        return has_capacity

    # --- the runs ---

    def _start(self, item: Task) -> None:
        task = asyncio.create_task(self._run(item))
        self._tasks[task] = item
        task.add_done_callback(self._on_task_done)

    async def _run(self, item: Task) -> RunResult:
        try:
            return await self._follow(item, partial(self._note_wait, asyncio.current_task()))
        except AgentRaftError as error:
            return refusal_result(str(item.id), error)

    def _note_wait(self, task: asyncio.Task[RunResult] | None, wait: RunWait) -> None:
        if task is None or task not in self._tasks:
            return
        if wait.stop is None:
            self._waiting.pop(task, None)
        else:
            self._waiting[task] = wait.stop
        self._put(None)

    def _on_task_done(self, task: asyncio.Task[RunResult]) -> None:
        item = self._tasks.pop(task)
        self._waiting.pop(task, None)
        if task.cancelled():
            self._put(
                refusal_result(
                    str(item.id),
                    StoreUnavailable(
                        "the cluster was closed before the run had finished. Map the same tasks "
                        "again."
                    ),
                )
            )
        else:
            self._put(task.exception() or task.result())

    def _put(self, ended: RunResult | BaseException | None) -> None:
        self._ended.append(ended)
        self._has_changed.set()

    def _check_if_due(self, *, is_idle: bool) -> None:
        is_due = len(self._waiting) >= (
            max(1, min(len(self._tasks), _MAX_WAITING)) if is_idle else _MAX_WAITING
        )
        if is_due and (self._check is None or self._check.done()):
            self._check = asyncio.create_task(self._return_undecided())

    async def _return_undecided(self) -> None:
        """Stop following the runs that still wait for a human, so their results are yielded.

        Nothing is stopped if any waiting run has received a decision, unless `_MAX_WAITING` runs
        are waiting.
        """
        waiting = [(task, self._tasks[task].id, stop) for task, stop in self._waiting.items()]
        run_ids = [run_id for _, run_id, _ in waiting]
        try:
            undecided = await self._undecided(run_ids)
        except StoreError:  # The runs were still waiting when the store last responded.
            undecided = set(run_ids)
        if undecided.issuperset(run_ids) or len(waiting) >= _MAX_WAITING:
            for task, run_id, stop in waiting:
                if run_id in undecided and self._waiting.get(task) is stop:
                    stop()
        await asyncio.sleep(_RECHECK_S)

    def _cancel(self) -> list[asyncio.Task[object]]:
        tasks: list[asyncio.Task[object]] = [*self._tasks, *filter(None, [self._check])]
        for task in tasks:
            task.cancel()
        return tasks


def refusal_result(run_id: str, error: AgentRaftError) -> RunResult:
    """Return the result for a run that could not start or resume.

    Its status is "waiting" if the store is unavailable, and "failed" otherwise.
    """
    result = error_result(run_id, error, 0, time.perf_counter())
    return (
        result
        if isinstance(error, StoreUnavailable)
        else replace(result, status="failed", waiting_for=(), waits=())
    )


async def find_undecided_runs(store: RunStore, run_ids: Sequence[str]) -> set[str]:
    """Return the ids of the given waiting runs that still wait and have no pending command."""
    inboxes = await store.inboxes(run_ids)
    silent = [run_id for run_id in run_ids if not inboxes.get(run_id)]
    # Read the inbox before the log, because a command moves from the inbox to the log.
    metas = await store.metas(silent)
    return {
        run_id
        for run_id, meta in zip(silent, metas, strict=True)
        if not isinstance(meta, RunMeta) or meta.status == "parked"
    }


async def _each(items: Iterable[Task]) -> AsyncGenerator[Task]:
    for item in items:
        yield item
