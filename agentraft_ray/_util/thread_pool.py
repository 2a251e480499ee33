"""A pool of daemon threads that grows on demand and shrinks when idle.

Every blocking function runs in such a pool.
"""

import asyncio
import concurrent.futures
import contextlib
import contextvars
import os
import threading
import time
from collections import OrderedDict, deque
from collections.abc import Callable
from copy import copy
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, NamedTuple
from weakref import WeakSet, WeakValueDictionary

from agentraft_ray._util.running_step import assigned, starts_shared_threads
from agentraft_ray._util.throttled_log import ThrottledWarning
from agentraft_ray._util.tracebacks import describe_exception

_IDLE_TIMEOUT_S = 5.0


class _Job(NamedTuple):
    work: Callable[[], Any]
    on_done: Callable[[Any, BaseException | None], None]

    def run(self) -> tuple[Any, BaseException | None]:
        return _outcome(self.work)


class _Inbox(SimpleQueue[_Job | None]):
    """The queue that delivers jobs to one thread. An item of None only wakes the thread."""

    thread: threading.Thread
    is_retired = False


class ThreadPool(concurrent.futures.ThreadPoolExecutor):
    """An executor that starts a thread whenever none is idle, and warns when calls must queue.

    The threads are daemons, so a function that never returns does not keep the process alive. The
    base class is only there because `loop.set_default_executor` requires it; none of its threads
    are started.

    Args:
        name: The name of the threads.
        max_threads: The maximum number of threads, or None for as many as the operating system
            allows.
        advice: The end of the warning that is logged when `max_threads` is reached.
        idle_timeout_s: How long a thread waits for another call before it exits.
    """

    def __init__(
        self,
        name: str,
        max_threads: int | None = None,
        advice: str = "",
        *,
        idle_timeout_s: float = _IDLE_TIMEOUT_S,
    ) -> None:
        super().__init__(max_workers=1)
        self._name = name
        self._max_threads = max_threads
        self._advice = advice
        self._idle_timeout_s = idle_timeout_s
        self._queueing = ThrottledWarning()
        self._reset()
        _pools.add(self)

    def _reset(self) -> None:
        self._lock = threading.Lock()
        self._size = 0
        # The idle threads and the time at which each became idle, oldest first.
        self._idle: OrderedDict[_Inbox, float] = OrderedDict()
        self._backlog: deque[_Job] = deque()
        self._loop_calls = WeakValueDictionary[int, _LoopCalls]()

    async def run[**P, T](self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a function in a thread, with a copy of the caller's context variables.

        Cancellation does not stop a call that is already running.
        """
        loop = asyncio.get_running_loop()
        if (calls := self._loop_calls.get(id(loop))) is None:
            calls = self._loop_calls[id(loop)] = _LoopCalls(self, loop)
        work = partial(contextvars.copy_context().run, _call_for_loop, partial(fn, *args, **kwargs))
        result: T = await calls.add(work)
        return result

    def submit[**P, T](
        self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> concurrent.futures.Future[T]:
        """Schedule a call and return its future.

        Raises RuntimeError if the pool has no thread and the operating system cannot start one.
        """
        future: concurrent.futures.Future[T] = concurrent.futures.Future()
        self.start(
            lambda: fn(*args, **kwargs) if future.set_running_or_notify_cancel() else None,
            partial(_resolve, future),
        )
        return future

    def start(
        self, work: Callable[[], Any], on_done: Callable[[Any, BaseException | None], None]
    ) -> None:
        """Call `work()` in a thread, and then `on_done(result, error)` in the same thread.

        `on_done` must not block or raise.

        Raises:
            RuntimeError: The pool has no thread, and the operating system cannot start one.
        """
        job = _Job(work, on_done)
        with self._lock:
            if self._idle:
                self._idle.popitem()[0].put(job)
                return
            is_full = self._size == self._max_threads
            if is_full:
                self._backlog.append(job)
            else:
                self._size += 1
        if is_full:
            self._queueing.log(
                "Calls are waiting because all %d %s threads are busy. %s",
                self._size,
                self._name,
                self._advice,
            )
        else:
            self._start_thread(job)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Make each thread exit as soon as it is idle.

        This method never waits, because a running function may hang.
        """
        with self._lock:
            self._idle_timeout_s = 0.0
            self._wake_oldest()

    def trim(self) -> None:
        """End the threads that are idle now, and wait for them. The pool remains usable."""
        with self._lock:
            retired = self._idle
            self._idle = OrderedDict()
            self._size -= len(retired)
        for inbox in retired:
            inbox.is_retired = True
            inbox.put(None)
            inbox.thread.join()

    def _start_thread(self, job: _Job) -> None:
        inbox = _Inbox()
        inbox.put(job)
        inbox.thread = threading.Thread(
            target=self._serve, args=(inbox,), name=self._name, daemon=True
        )
        try:
            with assigned(starts_shared_threads, True):
                inbox.thread.start()
        except RuntimeError:
            if not self._run_without_new_thread(job):
                raise

    def _run_without_new_thread(self, job: _Job) -> bool:
        """Queue or run a job whose thread failed to start. Return False if that is impossible."""
        # Exit handlers cannot start threads.
        is_exiting = not threading.main_thread().is_alive()
        with self._lock:
            self._size -= 1
            if self._idle:
                self._idle.popitem()[0].put(job)
                return True
            can_queue = self._size > 0 and not is_exiting
            if can_queue:
                self._backlog.append(job)
            stranded = (
                [] if self._size else [self._backlog.popleft() for _ in range(len(self._backlog))]
            )
        for other in stranded:  # These jobs were queued for the thread that failed to start.
            other.on_done(
                None, RuntimeError(f"the operating system cannot start a {self._name} thread")
            )
        if can_queue:
            self._queueing.log(
                "Calls are waiting because the operating system allows no more than %d %s "
                "threads. Raise its limit (ulimit -u, or the container's limit on processes), or "
                "lower Limits(max_step_threads=).",
                self._size,
                self._name,
            )
        elif is_exiting:
            job.on_done(*job.run())
        return can_queue or is_exiting

    def _serve(self, inbox: _Inbox) -> None:
        while (job := self._wait_for_job(inbox)) is not None:
            outcome = job.run()
            # Mark the thread as idle before calling `on_done`, so that the caller's next call
            # reuses it.
            with self._lock:
                if self._backlog:
                    inbox.put(self._backlog.popleft())
                else:
                    self._idle[inbox] = time.monotonic()
            job.on_done(*outcome)
            del job, outcome  # An idle thread must not keep the job and its result alive.

    def _wait_for_job(self, inbox: _Inbox) -> _Job | None:
        """Return this thread's next job, or None if the thread must exit.

        Only the oldest idle thread waits with a timeout, and wakes its successor when it exits. If
        thousands of threads woke up together, their contention for the GIL would stall the event
        loop.
        """
        while not inbox.is_retired:
            with self._lock:
                is_oldest = next(iter(self._idle), None) is inbox
                timeout_s = (
                    self._idle[inbox] + self._idle_timeout_s - time.monotonic()
                    if is_oldest
                    else None
                )
                if timeout_s is not None and timeout_s <= 0:
                    del self._idle[inbox]
                    self._size -= 1
                    self._wake_oldest()
                    return None
            with contextlib.suppress(Empty):
                if (job := inbox.get(timeout=timeout_s)) is not None:
                    return job
        return None

    def _wake_oldest(self) -> None:
        if self._idle:
            next(iter(self._idle)).put(None)


class _LoopCalls:
    """The calls that one event loop makes in a pool. Only calls in progress keep it alive.

    Waking a thread for each call makes them all contend for the GIL. Instead, one thread takes call
    after call. While calls wait, another thread is always on its way, in case a call blocks.
    """

    def __init__(self, pool: ThreadPool, loop: asyncio.AbstractEventLoop) -> None:
        self._pool = pool
        self._loop = loop
        self._waiting: deque[tuple[Callable[[], Any], asyncio.Future[Any]]] = deque()
        self._ended: deque[tuple[asyncio.Future[Any], Any, BaseException | None]] = deque()
        # Each flag is cleared before its queue is read, and tested after that queue is extended.
        self._has_spare = self._is_reporting = False

    def add(self, work: Callable[[], Any]) -> asyncio.Future[Any]:
        future = self._loop.create_future()
        self._waiting.append((work, future))
        self._start_spare()
        return future

    def _start_spare(self) -> None:
        if self._waiting and not self._has_spare:
            self._has_spare = True
            try:
                self._pool.start(self._work, self._on_spare_done)
            except RuntimeError as error:
                self._on_spare_done(None, error)

    def _on_spare_done(self, _: object, error: BaseException | None) -> None:
        if error is not None:  # No thread could be started.
            self._has_spare = False
            while (call := self._take()) is not None:
                self._report(call[1], None, copy(error))

    def _take(self) -> tuple[Callable[[], Any], asyncio.Future[Any]] | None:
        try:
            return self._waiting.popleft()
        except IndexError:
            return None

    def _work(self) -> None:
        self._has_spare = False
        while (call := self._take()) is not None:
            work, future = call
            if not future.cancelled():
                self._start_spare()
                self._report(future, *_outcome(work))

    def _report(
        self, future: asyncio.Future[Any], result: Any, error: BaseException | None
    ) -> None:
        self._ended.append((future, result, error))
        if not self._is_reporting:
            self._is_reporting = True
            with contextlib.suppress(RuntimeError):  # The loop is closed.
                self._loop.call_soon_threadsafe(self._resolve_ended)

    def _resolve_ended(self) -> None:
        self._is_reporting = False
        while self._ended:
            _resolve(*self._ended.popleft())


def _outcome(work: Callable[[], Any]) -> tuple[Any, BaseException | None]:
    try:
        return work(), None
    except BaseException as error:  # noqa: BLE001 - the caller receives it
        return None, error


def _resolve(
    future: concurrent.futures.Future[Any] | asyncio.Future[Any],
    result: Any,
    error: BaseException | None,
) -> None:
    if future.cancelled():
        return
    if error is None:
        future.set_result(result)
    else:
        future.set_exception(error)


def _call_for_loop[T](fn: Callable[[], T]) -> T:
    """Call `fn`, raising RuntimeError for exceptions that an event loop cannot handle."""
    try:
        return fn()
    except (StopIteration, SystemExit, KeyboardInterrupt) as error:
        raise RuntimeError(f"the function raised {describe_exception(error)}") from error


_pools: WeakSet[ThreadPool] = WeakSet()


def _reset_pools() -> None:
    """Reset all pools after a fork, because the child has none of its parent's threads."""
    for pool in _pools:
        pool._reset()


os.register_at_fork(after_in_child=_reset_pools)
