"""Many runs with limited concurrency, for `Coordinator.map` and the command line."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence

from agentraft_ray._protocol.records import needs_people
from agentraft_ray.client._window import SubmissionWindow
from agentraft_ray.errors import AgentRaftError, StoreError
from agentraft_ray.pipeline import Task
from agentraft_ray.result import RunResult

__all__ = ["Batch", "refused"]

_MIN_PAUSE_S = 0.5  # before resuming a run whose wait is over


class Batch:
    """Drives runs until each has finished or waits for a human.

    Args:
        drive: Runs a task, or resumes a run by its id, until it finishes or waits.
        undecided: Returns the ids of the given waiting runs that have not received a decision.
        retry_s: The pause before resuming a run that waits for a verifier.
        stop: Once this is set, nothing more is started or resumed.
        on_waiting: Called when a run has started to wait for a human.

    Attributes:
        waiting: The results of the runs that currently wait for a human.
    """

    def __init__(
        self,
        drive: Callable[[Task | str], Awaitable[RunResult]],
        undecided: Callable[[Sequence[str]], Awaitable[set[str]]],
        max_concurrency: int | None,
        retry_s: float,
        stop: asyncio.Event | None = None,
        on_waiting: Callable[[], None] = lambda: None,
    ) -> None:
        self._drive = drive
        self._undecided = undecided
        self._window = SubmissionWindow(max_concurrency)
        self._retry_s = retry_s
        self._stop = stop or asyncio.Event()
        self._on_waiting = on_waiting
        self._tasks: set[asyncio.Task[RunResult]] = set()
        self._done: asyncio.Queue[asyncio.Task[RunResult]] = asyncio.Queue()
        self.waiting: list[RunResult] = []

    @property
    def running(self) -> int:
        """The number of runs in progress."""
        return len(self._tasks)

    async def results(self, wanted: Iterable[Task | str]) -> AsyncGenerator[RunResult, None]:
        """Yield the results in the order in which the runs end, and then those of the runs that still wait for a human."""
        items = iter(wanted)
        try:
            while True:
                while self._window.has_capacity(len(self._tasks)) and not self._stop.is_set() and (item := next(items, None)) is not None:
                    task = asyncio.create_task(self._drive_through_outages(item))
                    task.add_done_callback(self._done.put_nowait)
                    self._tasks.add(task)
                if self._tasks:
                    if (result := await self._next_result()) is not None:
                        yield result
                elif decided := await self._take_decided():
                    items = iter(decided)
                else:
                    break
            while self.waiting:
                yield self.waiting.pop(0)
        finally:
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _next_result(self) -> RunResult | None:
        task = await self._done.get()
        self._tasks.remove(task)
        if not task.result().is_parked:
            return task.result()
        self.waiting.append(task.result())
        self._on_waiting()
        return None

    async def _drive_through_outages(self, item: Task | str) -> RunResult:
        while True:
            try:
                result = await self._drive(item)
            except AgentRaftError as error:
                return refused(item, error)
            if not result.is_parked or needs_people(result.waits, result.resume_at):
                return result
            wait_s = self._retry_s if result.resume_at is None else result.resume_at - time.time()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._stop.wait(), max(_MIN_PAUSE_S, wait_s))
                return result
            item = result.run_id

    async def _take_decided(self) -> list[str]:
        """Remove the waiting runs that have been decided meanwhile, and return their ids."""
        if self._stop.is_set() or not self.waiting:
            return []
        try:
            undecided = await self._undecided([result.run_id for result in self.waiting])
        except StoreError:  # the results are still valid
            return []
        decided = [result.run_id for result in self.waiting if result.run_id not in undecided]
        self.waiting = [result for result in self.waiting if result.run_id in undecided]
        return decided


def refused(item: Task | str, error: AgentRaftError) -> RunResult:
    """Return the result of a run in a batch that could not start or resume."""
    kind, run_id = type(error).__name__, item.id if isinstance(item, Task) else item
    return RunResult(run_id, success=False, status="failed", error=f"{kind}: {error}", error_kind=kind)
