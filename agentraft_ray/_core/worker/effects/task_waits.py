"""Waits that can end while their task goes on, such as `asyncio.gather` and `asyncio.wait`.

Only private attributes of a task show who waits for it, and how.
"""

import asyncio
import inspect
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any
from weakref import WeakSet

from agentraft_ray._util.running_step import running_step

type _Report = asyncio.Future[Any] | asyncio.TaskGroup | None
"""The object through which asyncio reports a task's end, or None for a cancelled `shield`."""
type _Callback = Callable[[Any], object]

# The callbacks of `asyncio.wait` and `as_completed`.
_PARTIAL_WAITS = ("_wait.<locals>._on_completion", "_AsCompletedIterator._handle_completion")


class TaskWait:
    """The indirect waits for one task, or for the future of a `gather` or `shield`.

    Attributes:
        reports: One object for each wait that can raise.
    """

    def __init__(self, task: Any, waits: TaskWaits) -> None:
        self._task = task
        self._waits = waits
        self.reports: set[_Report] = set()
        self._has_result_read = self._was_awaited = False
        task.add_done_callback(self._note_end)
        # These methods are wrapped, because asyncio reports neither a read nor a later wait.
        task.result = self._read
        task.add_done_callback = self._add_callback

    def _read(self) -> Any:
        task = self._task
        if task.done() and not self._has_result_read:
            self._has_result_read = True
            self._waits.take_back(self)
            # The reference cycles would keep the result alive.
            del task.result, task.add_done_callback
        return type(task).result(task)

    def note_effect(self) -> None:
        """Note that the task has called an effect or a child run."""
        self._waits.acting.add(self._task)

    def _add_callback(self, callback: _Callback, **options: Any) -> None:
        if _is_partial_wait(callback):
            self._waits.take_back(self)
        else:  # `gather` creates its future after it has added its callbacks.
            self._task.get_loop().call_soon(self._waits.watch, self._task)
        type(self._task).add_done_callback(self._task, callback, **options)

    def _note_end(self, _: object) -> None:
        self._was_awaited = _is_awaited(self._task)
        del self._waits.by_task[self._task]
        if _list_waiters(self._task):
            self._waits.take_back(self)

    @property
    def has_failed(self) -> bool:
        """True if a wait has ended without the task's result, and no code has read that result."""
        if self._has_result_read or self._was_awaited:
            return False
        task = self._task
        if self in self._waits.left and not _list_waiters(task):
            return True
        own_error = task.exception() if task.done() and not task.cancelled() else None
        has_raised = any(_has_raised(report, own_error) for report in list(self.reports))
        return has_raised and not _is_awaited(task)


def _has_raised(report: _Report, own_error: BaseException | None) -> bool:
    """Return True if a wait has raised, and has not delivered the task's `own_error`."""
    if isinstance(report, asyncio.TaskGroup):
        return report._aborting and own_error is None  # type: ignore[attr-defined]
    if report is None or report.cancelled():
        return True
    return report.done() and report.exception() not in (None, own_error)


def _has_succeeded(future: asyncio.Future[Any]) -> bool:
    return future.done() and not _has_raised(future, None)


class TaskWaits:
    """The waits for the tasks of one execution.

    Attributes:
        by_task: The waits for each task in progress.
        acting: The tasks that have called an effect or a child run.
        pending: The tasks that their latest `asyncio.wait` or `as_completed` has left pending.
        left: The pending tasks without which the step has gone on to act or to return.
    """

    def __init__(self, step_task: asyncio.Task[Any] | None) -> None:
        self._step_task = step_task
        self.by_task: dict[asyncio.Future[Any], TaskWait] = {}
        self.acting: WeakSet[asyncio.Future[Any]] = WeakSet()
        self.pending: set[TaskWait] = set()
        self.left: set[TaskWait] = set()
        self._reports: set[_Report] = set()

    def note_partial_wait(
        self, tasks: Collection[asyncio.Future[Any]], *, wants_first: bool
    ) -> None:
        """Note the pending tasks of a wait that has ended."""
        if wants_first and any(task in self.acting and _has_succeeded(task) for task in tasks):
            return  # The step handles the results of parallel effects one by one.
        for task in tasks:
            self.watch(task)
            if not task.done() and task in self.by_task:
                self.pending.add(self.by_task[task])

    def go_on(self, caller: Sequence[TaskWait] = ()) -> None:
        """Leave the pending tasks because the step acts or returns, unless one of them is acting.

        Frameworks wait for parallel tools in a loop, and those tools may act between two waits.
        """
        if self.pending.isdisjoint(caller):
            self.left |= self.pending

    def take_back(self, wait: TaskWait) -> None:
        """Note that the step waits for a task again, or has read its result."""
        self.pending.discard(wait)
        self.left.discard(wait)

    @property
    def has_raised(self) -> bool:
        """True if any wait has raised an exception or has left a task pending."""
        reports = list(self._reports)
        if self.left or any(_has_raised(report, None) for report in reports):
            return True
        self._reports.difference_update(
            report for report in reports if asyncio.isfuture(report) and _has_succeeded(report)
        )
        return False

    def watch(self, first: asyncio.Future[Any]) -> list[TaskWait]:
        """Return the indirect waits through which a task's result reaches the step's function."""
        tasks = [first]
        waits = []
        for task in tasks:
            is_foreign = isinstance(task, asyncio.Task) and not _is_in_step(task)
            if task.done() or is_foreign or task is self._step_task:
                continue
            reports = set(_find_reports(task))
            if not _is_awaited(task):
                if task not in self.by_task:
                    self.by_task[task] = TaskWait(task, self)
                self.by_task[task].reports |= reports
                self._reports |= reports
                waits.append(self.by_task[task])
            outer = [*_list_waiters(task), *filter(asyncio.isfuture, reports)]
            tasks += [future for future in outer if future not in tasks]
        return waits


def _is_in_step(task: asyncio.Task[Any]) -> bool:
    return task.get_context().get(running_step) is running_step.get()


def _find_reports(task: Any) -> Iterator[_Report]:
    for callback in _list_callbacks(task):
        if isinstance(owner := getattr(callback, "__self__", None), asyncio.TaskGroup):
            yield owner
        elif inspect.isfunction(callback) and callback.__module__ == "asyncio.tasks":
            variables = _read_closure(callback)
            if (report := variables.get("outer") or variables.get("waiter")) is not None:
                yield report
            elif callback.__name__ == "_log_on_exception":
                yield None


def _list_callbacks(task: Any) -> list[Any]:
    return [callback for callback, _ in task._callbacks or ()]


def _is_partial_wait(callback: _Callback) -> bool:
    return getattr(callback, "__qualname__", "") in _PARTIAL_WAITS


def _read_closure(callback: Any) -> dict[str, Any]:
    cells = zip(callback.__code__.co_freevars, callback.__closure__ or (), strict=True)
    return {name: cell.cell_contents for name, cell in cells}


def _list_waiters(task: Any) -> list[Any]:
    return list(task._asyncio_awaited_by or ())


def _is_awaited(task: asyncio.Future[Any]) -> bool:
    return any(waiter._fut_waiter is task for waiter in _list_waiters(task))
