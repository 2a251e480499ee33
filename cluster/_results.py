"""The result iterator of `Cluster.map`, with progress reporting."""

from __future__ import annotations

import contextlib
import time
from collections.abc import AsyncIterable, AsyncIterator, Callable, Iterable, Iterator, Sized

from agentraft_ray._util.terminal import ProgressLine
from agentraft_ray._worker.lending import waits_for_run
from agentraft_ray.checkpoint._log.run_log import run_id_of
from agentraft_ray.cluster._client import CLOSED, ClusterClient
from agentraft_ray.cluster._progress import Progress, Tally, progress_text
from agentraft_ray.coordinator._coordinator import Coordinator, window_of
from agentraft_ray.errors import InvalidConfig, StoreUnavailable
from agentraft_ray.pipeline import Task
from agentraft_ray.result import RunResult

__all__ = ["Results"]

_REPORT_S = 0.5


class Results:
    """The results of `Cluster.map`, in the order in which the runs end.

    Iterate once, with `for` or `async for`. The behavior is that of `Coordinator.map`. If the
    cluster is closed during iteration, the runs in progress yield waiting results, and the next
    task raises `StoreUnavailable`. Leaving the loop early does not stop the runs that the cluster
    has accepted.

    Args:
        cluster: The cluster that runs the tasks.
        coordinator: The coordinator of the pipeline.
        tasks: The tasks to run.
        max_concurrency: The maximum number of runs in progress, or None for the default.
        progress: True to print a progress line, or a function that receives each `Progress`.
    """

    def __init__(
        self,
        cluster: ClusterClient,
        coordinator: Coordinator,
        tasks: Iterable[Task] | AsyncIterable[Task],
        max_concurrency: int | None,
        progress: bool | Callable[[Progress], None],
    ) -> None:
        self._cluster = cluster
        self._tasks = tasks
        self._window = window_of(coordinator, max_concurrency, self._report_progress)
        self._tally = Tally(len(tasks) if isinstance(tasks, Sized) else None)
        self._report = ProgressLine() if progress is True else progress or None
        self._reported_at = 0.0

    def __iter__(self) -> Iterator[RunResult]:
        if not isinstance(self._tasks, Iterable):
            raise InvalidConfig(
                "The tasks come from an async iterable. Use `async for result in cluster.map(...)`."
            )
        results = self._window.blocking_results(
            map(self._checked, self._tasks), self._cluster.background
        )
        with waits_for_run(), contextlib.closing(results):
            yield from map(self._counted, results)
        self._report_progress(is_last=True)

    async def __aiter__(self) -> AsyncIterator[RunResult]:
        tasks = self._tasks
        checked = (
            (self._checked(task) async for task in tasks)
            if isinstance(tasks, AsyncIterable)
            else map(self._checked, tasks)
        )
        async with contextlib.aclosing(self._window.results(checked)) as results:
            async for result in results:
                yield self._counted(result)
        self._report_progress(is_last=True)

    def _checked(self, task: Task) -> Task:
        run_id_of(task, None)
        if self._cluster.is_closed:
            raise StoreUnavailable(CLOSED)
        return task

    def _counted(self, result: RunResult) -> RunResult:
        self._tally.note(result)
        self._report_progress()
        return result

    def _report_progress(self, *, is_last: bool = False) -> None:
        if self._report is None or not (
            is_last or time.monotonic() - self._reported_at >= _REPORT_S
        ):
            return
        self._reported_at = time.monotonic()
        progress = self._tally.progress(self._window.running, self._window.waiting)
        if isinstance(self._report, ProgressLine):
            show = self._report.end if is_last else self._report.update
            show(progress_text(progress), progress.done, progress.total)
        else:
            self._report(progress)
