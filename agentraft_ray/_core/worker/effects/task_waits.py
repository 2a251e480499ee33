"""Waits that can end while their task goes on, such as `asyncio.gather` and `asyncio.wait`.

Only private attributes of a task show who waits for it, and how.
"""

import asyncio
import inspect
from collections.abc import Callable, Iterator
from typing import Any
from weakref import WeakSet

from agentraft_ray._util.running_step import running_step

type _Report = asyncio.Future[Any] | asyncio.TaskGroup | None
"""The object through which asyncio reports a task's end, or None for a cancelled `shield`."""
type _Callback = Callable[[Any], object]

# The callbacks of `asyncio.wait` and `as_completed`, which remove them from the tasks they leave.
_PARTIAL_WAITS = ("_wait.<locals>._on_completion", "_AsCompletedIterator._handle_completion")


class TaskWait:
    """The indirect waits for one task, or for the future of a `gather` or `shield`.

    Attributes:
        reports: One object for each wait that can raise.
        has_effect: Whether the task has called an effect or a child run.
    """

    def __init__(self, task: Any, waits: TaskWaits) -> None:
        self._task = task
        self._waits = waits
        self.reports: set[_Report] = set()
        self.has_effect = False
        self._has_result_read = self._was_awaited = False
        self._partial_wait = next(filter(_is_partial_wait, _list_callbacks(task)), None)
        task.add_done_callback(self._note_end)
        task.result = self._read
        task.add_done_callback = self._add_callback
        task.remove_done_callback = self._remove_callback

    def _read(self) -> Any:
        task = self._task
        if task.done() and not self._has_result_read:
            self._has_result_read = True
            self._waits.left.discard(self)
            # The reference cycles would keep the result alive.
            del task.result, task.add_done_callback, task.remove_done_callback
        return type(task).result(task)

    def _add_callback(self, callback: _Callback, **options: Any) -> None:
        if _is_partial_wait(callback):
            self._partial_wait = callback
            self._waits.left.discard(self)
            self._note_delivery()
        type(self._task).add_done_callback(self._task, callback, **options)

    def _remove_callback(self, callback: _Callback) -> Any:
        task = self._task
        is_left = _is_partial_wait(callback) and callback not in self._waits.delivering
        if is_left and not task.done():
            self._waits.left.add(self)
        return type(task).remove_done_callback(task, callback)

    def _note_end(self, _: object) -> None:
        self._was_awaited = _is_awaited(self._task)
        if _list_waiters(self._task):
            self._waits.left.discard(self)
        self._note_delivery()

    def _note_delivery(self) -> None:
        callback = self._partial_wait
        if callback is None or not self.has_effect or not _has_succeeded(self._task):
            return
        if _read_closure(callback).get("return_when") == asyncio.FIRST_COMPLETED:
            self._waits.delivering.add(callback)

    @property
    def has_failed(self) -> bool:
        """Whether a wait has raised or returned without the task's result, which is unread."""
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
        left: The tasks that the latest `asyncio.wait` or `as_completed` has left pending.
        delivering: The callbacks of the waits that have ended with the first of several parallel
            effects. The step then handles results one by one, and has not given up the others.
    """

    def __init__(self) -> None:
        self.left: set[TaskWait] = set()
        self.delivering: WeakSet[_Callback] = WeakSet()
        self._by_task: dict[asyncio.Future[Any], TaskWait] = {}
        self._reports: set[_Report] = set()

    @property
    def has_raised(self) -> bool:
        """Whether any wait has raised or left a task. Each shared wait is checked once."""
        reports = list(self._reports)
        if self.left or any(_has_raised(report, None) for report in reports):
            return True
        self._reports.difference_update(
            report for report in reports if asyncio.isfuture(report) and _has_succeeded(report)
        )
        return False

    def find(self, first: asyncio.Task[Any]) -> Iterator[TaskWait]:
        """Yield the indirect waits through which a task's result reaches the step's function."""
        tasks: list[asyncio.Future[Any]] = [first]
        for task in tasks:
            if task.done() or (isinstance(task, asyncio.Task) and not _is_in_step(task)):
                continue
            reports = set(_find_reports(task))
            is_indirect = reports or any(map(_is_partial_wait, _list_callbacks(task)))
            is_left = self._by_task.get(task) in self.left
            if (is_indirect or is_left) and not _is_awaited(task):
                if task not in self._by_task:
                    self._by_task[task] = TaskWait(task, self)
                self._by_task[task].reports |= reports
                self._reports |= reports
                yield self._by_task[task]
            outer = [*_list_waiters(task), *filter(asyncio.isfuture, reports)]
            tasks += [future for future in outer if future not in tasks]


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
