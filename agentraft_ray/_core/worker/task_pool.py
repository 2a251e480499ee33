"""The tasks in which steps and verdicts run.

A task runs jobs one after another, so that a step that never waits does not need its own task.
"""

import asyncio
import contextvars
import operator
import time
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any, Protocol

from agentraft_ray._core.worker.loop_watchdog import WatchedLoop
from agentraft_ray._core.worker.priority import enqueue
from agentraft_ray._util.waves import in_wave

MAX_LOOP_HOLD_S = 0.05
"""The longest time in seconds that a task may hold the event loop before yielding.

A batch of a few hundred instant steps takes a tenth of this, even on an overloaded machine.
"""

_EMPTY = contextvars.Context()
_is_batch = operator.attrgetter("is_batch")


class Job:
    """A unit of work that receives one result, when it finishes, times out or is cancelled.

    It starts in a copy of `context`, so that context variables do not leak between jobs.
    A job that `is_in_wave` has its own task from the start; see `agentraft_ray._util.waves`.
    """

    __slots__ = ("context", "is_batch", "is_in_wave", "is_settled", "running", "timer", "worker")

    def __init__(
        self,
        context: contextvars.Context = _EMPTY,
        *,
        is_batch: bool = False,
        is_in_wave: bool = False,
    ) -> None:
        self.is_in_wave = is_in_wave
        self.context = context
        self.is_batch = is_batch
        self.is_settled = False
        self.worker: _Worker | None = None
        self.running: Any = None  # the host's data for the job while it is in progress
        self.timer: asyncio.TimerHandle | None = None  # cancelled when the job is settled

    def settle(self, answer: Any) -> None:
        """Set the job's result. The job must not have a result yet."""
        self.is_settled = True
        self.running = None
        if self.timer is not None:
            self.timer.cancel()
        self.on_result(answer)

    def on_result(self, answer: Any) -> None:
        """Receive the job's result. Subclasses must implement this."""
        raise NotImplementedError


class JobHost(Protocol):
    """The interface through which a `TaskPool` runs jobs."""

    def begin(self, job: Any) -> Awaitable[Any]:
        """Return an awaitable that runs the job."""

    def waits(self, job: Any) -> None:
        """Handle a job that has suspended, for example by setting its timeout."""

    def reply(self, job: Any, done: Any) -> Any:
        """Convert the value that a job returned to its result."""

    def convert_error(self, job: Any, error: BaseException) -> Any:
        """Convert a job's exception to its result, including unexpected cancellations."""

    def name(self, job: Any) -> str:
        """Return the job's name, for warnings about a blocked event loop."""


class _Worker:
    __slots__ = ("context", "is_watched", "is_yielding", "job", "since", "task")

    def __init__(self, context: contextvars.Context) -> None:
        self.context = context
        self.task: asyncio.Task[None] | None = None
        self.job: Job | None = None
        # Whether a callback is scheduled to detect that the task has suspended.
        self.is_watched = False
        self.is_yielding = False
        self.since = 0.0  # the time at which the task last got the event loop


class TaskPool:
    """A pool of asyncio tasks that run one host's jobs.

    If `slots` is given, at most that many jobs run concurrently and the others wait in order. A job
    that waits for another run releases its slot with `leave_slot` and reclaims it with `take_slot`.
    `on_full` is called when a job has to wait for a slot.
    """

    def __init__(self, host: JobHost, slots: int | None = None) -> None:
        self._host = host
        self._slots = slots
        self._queue: deque[Any] = deque()
        self._workers: set[_Worker] = set()
        self._next: _Worker | None = None  # the worker that will take the next job
        self._elsewhere = 0
        self._watch = WatchedLoop(lambda: bool(self._workers), self._running)
        self._is_watching = False
        self.done = 0
        self.on_full: Callable[[], None] = lambda: None

    @property
    def queued(self) -> int:
        """The number of jobs that are waiting for a task."""
        return len(self._queue)

    @property
    def busy(self) -> int:
        """The number of tasks. At most one of them is not running a job."""
        return len(self._workers)

    def add(self, job: Job) -> None:
        """Queue a job, with batch jobs last. Call `go` afterwards."""
        enqueue(self._queue, job, _is_batch)

    def go(self) -> None:
        """Start tasks for the queued jobs, if they are needed and slots are free."""
        queue = self._queue
        while queue and self._next is None:
            if self._slots is not None and len(self._workers) - self._elsewhere >= self._slots:
                self.on_full()
                return
            if queue[0].is_in_wave:
                self._start_worker(deque([queue.popleft()]))
            else:
                self._next = self._start_worker(queue)

    def _start_worker(self, queue: deque[Job]) -> _Worker:
        worker = _Worker(queue[0].context)
        self._workers.add(worker)
        loop = asyncio.get_running_loop()
        worker.is_watched = True
        context = worker.context.copy()
        if queue[0].is_in_wave:
            context.run(in_wave.set, True)
        loop.create_task(self._work(worker, queue), context=context).add_done_callback(
            _retrieve_exception
        )
        loop.call_soon(self._waits, worker)
        if not self._is_watching:
            self._is_watching = True
            self._watch.watch()
        return worker

    def leave_slot(self) -> None:
        """Release the slot of a job that is waiting for another run."""
        self._elsewhere += 1
        self.go()

    def take_slot(self) -> None:
        """Reclaim a slot for a job that has already started, without waiting for a free one."""
        self._elsewhere -= 1

    def take_back(self) -> list[Any]:
        """Remove and return the jobs that have not started."""
        queued = [job for job in self._queue if not job.is_settled]
        self._queue.clear()
        return queued

    def stop(self, job: Job) -> asyncio.Task[None] | None:
        """Cancel and return the task that runs a job, or return None if the job is queued.

        The job's result must already be set.
        """
        task = None if job.worker is None else job.worker.task
        if task is not None:
            task.cancel()
        return task

    def _running(self, task: asyncio.Task[object]) -> str:
        """Return the name of a task's job. This is safe to call from another thread."""
        job = next((worker.job for worker in list(self._workers) if worker.task is task), None)
        return "" if job is None else self._host.name(job)

    def _waits(self, worker: _Worker) -> None:
        """Notify the host if a worker's job has suspended, and start a task for queued jobs.

        This is called when the worker has yielded to the event loop or has ended.
        """
        worker.is_watched = False
        if worker.job is not None and not worker.job.is_settled:
            self._host.waits(worker.job)
        if self._next is worker and not worker.is_yielding:
            self._next = None
        self.go()

    async def _work(self, worker: _Worker, queue: deque[Job]) -> None:
        is_shared = queue is self._queue
        host = self._host
        context = worker.context
        task = worker.task = asyncio.current_task()
        assert task is not None
        worker.since = time.perf_counter()
        try:
            while queue:
                job = queue[0]
                has_other_context = job.context is not context and job.context != context
                if has_other_context or (is_shared and job.is_in_wave):
                    return
                del queue[0]
                if job.is_settled:
                    continue
                if not worker.is_watched:  # The task has suspended since the last job.
                    worker.is_watched = True
                    worker.since = time.perf_counter()
                    asyncio.get_running_loop().call_soon(self._waits, worker)
                job.worker = worker
                worker.job = job
                try:
                    answer = host.reply(job, await host.begin(job))
                except GeneratorExit:
                    raise
                except BaseException as error:  # noqa: BLE001 - a job's exception must not stop the pool
                    answer = None if job.is_settled else host.convert_error(job, error)
                job.worker = worker.job = None
                self.done += 1
                is_clean = (
                    is_shared and not task.cancelling() and contextvars.copy_context() == context
                )
                # This task will also run any jobs that the result adds to the queue.
                if is_clean and self._next is None:
                    self._next = worker
                if not job.is_settled:
                    job.settle(answer)
                if not is_clean:
                    # End this task, so that the job's cancellation or context changes do not affect
                    # the next job.
                    return
                if time.perf_counter() - worker.since > MAX_LOOP_HOLD_S and queue:
                    worker.is_yielding = True
                    await asyncio.sleep(0)
                    worker.is_yielding = False
                    worker.since = time.perf_counter()
        except GeneratorExit:  # the event loop has ended: nothing can run the waiting jobs
            self._queue.clear()
            raise
        finally:
            self._on_worker_done(worker)

    def _on_worker_done(self, worker: _Worker) -> None:
        self._workers.discard(worker)
        if self._next is worker:
            self._next = None
        self.go()


def _retrieve_exception(task: asyncio.Task[None]) -> None:
    if not task.cancelled():
        task.exception()
