"""A pool of tasks that run jobs one after the other, and names the step that blocks their event loop."""

from __future__ import annotations

import asyncio
import contextvars
import logging
import os
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any, Protocol
from weakref import WeakSet

from agentraft_ray.tracebacks import at_work

__all__ = ["Job", "TaskPool"]

_log = logging.getLogger("agentraft_ray")

_LOOK_S = 0.5
_BLOCKED_S = 2.0


class WatchedLoop:
    """An event loop that steps run on. `busy` says whether any of them run a job; `running` names the job of a task, "" for other tasks.

    One thread watches all of them, and only while they are busy.
    """

    def __init__(self, busy: Callable[[], bool], running: Callable[[asyncio.Task[object]], str]) -> None:
        self._busy = busy
        self._running = running
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread = 0
        self._asked_at: float | None = None  # when the loop was asked for a heartbeat that it has not sent
        self._named: set[str] = set()

    def watch(self) -> None:
        """Begin with the running loop."""
        self._loop, self._thread = asyncio.get_running_loop(), threading.get_ident()
        with _changing:
            _watched.add(self)
        _begin()

    def look(self) -> None:
        """Log it if the loop is blocked. In the watching thread."""
        loop = self._loop
        if loop is None or loop.is_closed():
            with _changing:
                _watched.discard(self)
        elif self._asked_at is not None:
            blocked_s = time.monotonic() - self._asked_at
            if blocked_s >= _BLOCKED_S:
                self._name(loop, blocked_s)
        elif self._busy():
            self._asked_at = time.monotonic()
            loop.call_soon_threadsafe(self._on_heartbeat)

    def _on_heartbeat(self) -> None:
        self._asked_at = None

    def _name(self, loop: asyncio.AbstractEventLoop, blocked_s: float) -> None:
        task = asyncio.current_task(loop)
        what = "" if task is None else self._running(task)
        if what and what not in self._named:
            self._named.add(what)
            where = at_work(thread=self._thread)
            _log.warning(
                "%s has blocked its event loop for %.0f s (%s), and all other runs there wait; make it a plain `def` function, or call "
                "what blocks with `await asyncio.to_thread(...)`",
                what,
                blocked_s,
                where,
            )


_watched: WeakSet[WatchedLoop] = WeakSet()
_changing = threading.Lock()
_thread: threading.Thread | None = None


def _begin() -> None:
    global _thread  # noqa: PLW0603 - one for the process
    if _thread is None or not _thread.is_alive():
        _thread = threading.Thread(target=_look, name="agentraft watch", daemon=True)
        _thread.start()


def _look() -> None:
    while _watched:
        time.sleep(_LOOK_S)
        with _changing:
            watched = list(_watched)
        for one in watched:
            one.look()
        del watched  # or the last one would never be released


def _forget() -> None:
    """A child process has none of its parent's threads and loops."""
    global _thread, _changing
    _thread, _changing = None, threading.Lock()
    _watched.clear()


os.register_at_fork(after_in_child=_forget)


HELD_S_MAX = 0.05
"""How long a task may keep the event loop; then results can leave, and others have their turn. A batch of some hundred
instant steps takes a tenth of that, also on a machine that has too much to do."""

_EMPTY = contextvars.Context()


class Job:
    """Something to do. It is settled once, by the first of its end, its time-out and its cancellation.

    It starts in a copy of `context`, so that no context variable of one job reaches another.
    """

    __slots__ = ("context", "is_settled", "running", "timer", "worker")

    def __init__(self, context: contextvars.Context = _EMPTY) -> None:
        self.context = context
        self.is_settled = False
        self.worker: _Worker | None = None
        self.running: Any = None  # the host's data about it while it is in progress
        self.timer: asyncio.TimerHandle | None = None  # ends when the job is settled

    def settle(self, answer: Any) -> None:
        """Answer the job; only while it is not settled."""
        self.is_settled = True
        self.running = None
        if self.timer is not None:
            self.timer.cancel()
        self.answered(answer)

    def answered(self, answer: Any) -> None:
        """Where the answer goes."""
        raise NotImplementedError


class JobHost(Protocol):
    """Defines what a job does."""

    def begin(self, job: Any) -> Awaitable[Any]:
        """Accept a job; await the result to run it."""

    def waits(self, job: Any) -> None:
        """A job has started and takes a while: the time to set a timer."""

    def reply(self, job: Any, done: Any) -> Any:
        """The answer for what awaiting it gave."""

    def failed(self, job: Any, error: BaseException) -> Any:
        """The answer for what it raised instead. A cancellation that this pool did not ask for comes here too."""

    def name(self, job: Any) -> str:
        """Its name, for people who look for what blocks their event loop."""


class _Worker:
    __slots__ = ("context", "is_watched", "is_yielding", "job", "since", "task")

    def __init__(self, context: contextvars.Context) -> None:
        self.context = context
        self.task: asyncio.Task[None] | None = None
        self.job: Job | None = None
        self.is_watched = False  # the event loop reports when the task waits
        self.is_yielding = False
        self.since = 0.0  # when it got the event loop


class TaskPool:
    """The jobs of one host and the tasks that do them.

    With `slots`, at most so many at a time; the others wait in order. A job that waits for another run, which has its own limits, takes no
    slot meanwhile (`leave_slot`, `take_slot`).
    """

    def __init__(self, host: JobHost, slots: int | None = None) -> None:
        self._host = host
        self._slots = slots
        self._queue: deque[Any] = deque()
        self._workers: set[_Worker] = set()
        self._next: _Worker | None = None  # the one that is about to take from the queue
        self._elsewhere = 0
        self._watch = WatchedLoop(lambda: bool(self._workers), self._running)
        self._is_watching = False
        self.done = 0

    @property
    def queued(self) -> int:
        """How many jobs wait for a task."""
        return len(self._queue)

    @property
    def busy(self) -> int:
        """How many tasks there are; all but one of them are in a job."""
        return len(self._workers)

    def add(self, job: Job) -> None:
        """Queue a job; `go` must follow."""
        self._queue.append(job)

    def go(self) -> None:
        """Make a task take the queued jobs."""
        if self._queue and self._next is None and (self._slots is None or len(self._workers) - self._elsewhere < self._slots):
            worker = self._next = _Worker(self._queue[0].context)
            self._workers.add(worker)
            loop = asyncio.get_running_loop()
            worker.is_watched = True
            loop.create_task(self._work(worker), context=worker.context.copy()).add_done_callback(_retrieved)
            loop.call_soon(self._waits, worker)
            if not self._is_watching:
                self._is_watching = True
                self._watch.watch()

    def leave_slot(self) -> None:
        """A job waits for another run."""
        self._elsewhere += 1
        self.go()

    def take_slot(self) -> None:
        """It continues without waiting for a slot, because it has started."""
        self._elsewhere -= 1

    def take_back(self) -> list[Any]:
        """The jobs that have not started; none will now."""
        queued = [job for job in self._queue if not job.is_settled]
        self._queue.clear()
        return queued

    def stop(self, job: Job) -> asyncio.Task[None] | None:
        """End a job that was settled: what is queued never starts, what runs is cancelled. The task that runs it, if one does."""
        task = None if job.worker is None else job.worker.task
        if task is not None:
            task.cancel()
        return task

    def _running(self, task: asyncio.Task[object]) -> str:
        """The job of a task, for readers in another thread."""
        job = next((worker.job for worker in list(self._workers) if worker.task is task), None)
        return "" if job is None else self._host.name(job)

    def _waits(self, worker: _Worker) -> None:
        """Called by the event loop, so the task has yielded: it waits, or has ended."""
        worker.is_watched = False
        if worker.job is not None and not worker.job.is_settled:
            self._host.waits(worker.job)
        if self._next is worker and not worker.is_yielding:
            self._next = None
        self.go()

    async def _work(self, worker: _Worker) -> None:
        queue, host, context = self._queue, self._host, worker.context
        task = worker.task = asyncio.current_task()
        assert task is not None
        worker.since = time.perf_counter()
        try:
            while queue:
                job = queue[0]
                if job.context is not context and job.context != context:
                    return
                del queue[0]
                if job.is_settled:
                    continue
                if not worker.is_watched:  # it has waited
                    worker.is_watched = True
                    worker.since = time.perf_counter()
                    asyncio.get_running_loop().call_soon(self._waits, worker)
                job.worker, worker.job = worker, job
                try:
                    answer = host.reply(job, await host.begin(job))
                except GeneratorExit:
                    raise
                except BaseException as error:  # noqa: BLE001 - the boundary: nothing that a job does ends its host
                    answer = None if job.is_settled else host.failed(job, error)
                job.worker = worker.job = None
                self.done += 1
                is_clean = not task.cancelling() and contextvars.copy_context() == context
                if is_clean and self._next is None:  # what the answer adds to the queue is for this task
                    self._next = worker
                if not job.is_settled:
                    job.settle(answer)
                if not is_clean:
                    return  # what it leaves behind must not reach the next one
                if time.perf_counter() - worker.since > HELD_S_MAX and queue:
                    worker.is_yielding = True
                    await asyncio.sleep(0)
                    worker.is_yielding = False
                    worker.since = time.perf_counter()
        except GeneratorExit:  # the event loop has ended: nothing can run the waiting jobs
            queue.clear()
            raise
        finally:
            self._ended(worker)

    def _ended(self, worker: _Worker) -> None:
        self._workers.discard(worker)
        if self._next is worker:
            self._next = None
        self.go()


def _retrieved(task: asyncio.Task[None]) -> None:
    if not task.cancelled():
        task.exception()
