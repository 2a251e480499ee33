"""The threads of the runtime: an event loop in a thread, the threads of sync steps, and the watchdog that names a blocked event loop."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import contextvars
import logging
import os
import threading
import time
import weakref
from collections import Counter, deque
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, ParamSpec, Protocol, TypeVar
from weakref import WeakSet

from agentraft_ray.errors import InvalidConfig, StoreUnavailable
from agentraft_ray.limits import Limits
from agentraft_ray.pipeline import StepContext
from agentraft_ray.runtime.sanitize import described
from agentraft_ray.telemetry.logs import running_step
from agentraft_ray.tracebacks import at_work

__all__ = ["EventLoopThread", "Lender", "StepThreads", "WatchedLoop", "give_threads", "lasting_loop", "lenders", "waits_for_run"]


P = ParamSpec("P")
T = TypeVar("T")


class _Threads(concurrent.futures.ThreadPoolExecutor):
    """Threads for `asyncio.to_thread`. At the end of a program, when Python gives the threads no more work, the caller does it."""

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> concurrent.futures.Future[T]:
        """See `Executor.submit`."""
        try:
            return super().submit(fn, *args, **kwargs)
        except RuntimeError:
            done: concurrent.futures.Future[T] = concurrent.futures.Future()
            try:
                done.set_result(fn(*args, **kwargs))
            except Exception as error:  # noqa: BLE001 - the caller gets it
                done.set_exception(error)
            return done


def give_threads(loop: asyncio.AbstractEventLoop) -> None:
    """Let a loop of ours run as many sync tools of agents at once as sync steps. By default it has 6 threads on two cores."""
    loop.set_default_executor(_Threads(Limits().max_step_threads))


class EventLoopThread:
    """Runs coroutines in its thread. `run` blocks the caller, `wait` awaits in the caller's own loop.

    `stopped` = what is said to those who come after `stop`. `loop` = a new one to run, if not of asyncio's own kind.
    """

    def __init__(self, name: str, stopped: str = "this event loop was stopped", loop: asyncio.AbstractEventLoop | None = None) -> None:
        self._stopped = stopped
        self._loop = loop or asyncio.new_event_loop()
        give_threads(self._loop)
        self._is_stopped = False
        self._thread = threading.Thread(target=self._serve, name=name, daemon=True)
        self._thread.start()

    def _serve(self) -> None:
        asyncio.set_event_loop(self._loop)
        self._loop.run_forever()

    def start(self, work: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
        """Begin `work` here; its future. Raises StoreUnavailable after `stop`."""
        if self._is_stopped:
            work.close()
            raise StoreUnavailable(self._stopped)
        return asyncio.run_coroutine_threadsafe(work, self._loop)

    def run(self, work: Coroutine[Any, Any, T], timeout_s: float | None = None, *, wait_s: float = 0.0) -> T:
        """The result of `work`; blocks. Ctrl-C and a time-out cancel it, and it has `wait_s` to end.

        Raises TimeoutError after `timeout_s`, and InvalidConfig in this thread, which would wait for itself.
        """
        if threading.current_thread() is self._thread:
            work.close()
            raise InvalidConfig(
                "this call would block the event loop that it waits for, which runs async steps and the hooks of run_sync; write "
                "`await asyncio.to_thread(...)` around it, or use `await coordinator.run(task)`"
            )
        ended = threading.Event()
        try:
            future = self.start(_signalled(work, ended))
        except StoreUnavailable:
            work.close()  # no one will await it
            raise
        try:
            return future.result(timeout_s)
        except BaseException:
            future.cancel()
            ended.wait(wait_s)
            raise

    async def wait(self, work: Coroutine[Any, Any, T]) -> T:
        """The result of `work`, awaited in the loop of the caller; cancelling that cancels the work."""
        return await asyncio.wrap_future(self.start(work))

    def call(self, fn: Callable[[], object]) -> None:
        """Schedule `fn` on this loop."""
        self._loop.call_soon_threadsafe(fn)

    def stop(self) -> None:
        """End the thread; what still runs in it is cancelled."""
        if self._is_stopped:
            return
        self._is_stopped = True

        async def end() -> None:
            tasks = [task for task in asyncio.all_tasks() if task is not asyncio.current_task()]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            await self._loop.shutdown_asyncgens()

        asyncio.run_coroutine_threadsafe(end(), self._loop).result(10)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(10)
        self._loop.close()


async def _signalled(work: Coroutine[Any, Any, T], ended: threading.Event) -> T:
    try:
        return await work
    finally:
        ended.set()


_lasting: EventLoopThread | None = None
_making = threading.Lock()


def lasting_loop() -> EventLoopThread:
    """The event loop of every `run_sync` in this process. It lasts, because clients of providers belong to the loop that made them."""
    global _lasting  # noqa: PLW0603 - one for the process
    with _making:
        if _lasting is None:
            _lasting = EventLoopThread("agentraft run_sync")
        return _lasting


def _forget() -> None:
    """A child process has none of its parent's threads."""
    global _lasting, _making
    _lasting, _making = None, threading.Lock()


os.register_at_fork(after_in_child=_forget)


_log = logging.getLogger("agentraft_ray")


_IDLE = "agentraft idle"
_IDLE_S_MAX = 5.0
_HANGING_S = 0.5  # an abandoned step may end by itself just then


class _Call:
    """One call of a step function. Its loop alone touches it."""

    __slots__ = ("done", "is_abandoned", "is_over", "step")

    def __init__(self, step: str, loop: asyncio.AbstractEventLoop) -> None:
        self.step = step
        self.done: asyncio.Future[Any] = loop.create_future()
        self.is_over = False
        self.is_abandoned = False

    def end(self, output: Any, error: BaseException | None) -> None:
        self.is_over = True
        if self.done.done():
            return
        if error is None:
            self.done.set_result(output)
        elif isinstance(error, Exception) and not isinstance(error, StopIteration):
            self.done.set_exception(error)
        else:  # what would end the event loop, were it raised there
            self.done.set_exception(RuntimeError(f"the step raised {described(error)}"))


class _Thread:
    """A thread that does one call after the other. It ends when it has had none for a while."""

    def __init__(self) -> None:
        self._work: SimpleQueue[Callable[[], None]] = SimpleQueue()
        threading.Thread(target=self._serve, name=_IDLE, daemon=True).start()

    def give(self, work: Callable[[], None]) -> None:
        self._work.put(work)

    def _serve(self) -> None:
        while True:
            try:
                work = self._work.get(timeout=_IDLE_S_MAX)
            except Empty:
                if _idle.retire(self):
                    return
                continue  # work is on its way
            work()
            del work  # or an idle thread would keep what its last step had


class _IdleThreads:
    """The threads of this process that have nothing to do, the one used last at the end."""

    def __init__(self) -> None:
        self._threads: list[_Thread] = []
        self._changing = threading.Lock()

    def take(self) -> _Thread:
        """One of them, or a new one. Raises RuntimeError where the system has no thread to give."""
        with self._changing:
            if self._threads:
                return self._threads.pop()
        return _Thread()

    def give_back(self, thread: _Thread) -> None:
        """It will have nothing to do in a moment."""
        with self._changing:
            self._threads.append(thread)

    def retire(self, thread: _Thread) -> bool:
        """Whether it may end: not if it was just taken."""
        with self._changing:
            if thread not in self._threads:
                return False
            self._threads.remove(thread)
            return True


_idle = _IdleThreads()
os.register_at_fork(after_in_child=_idle.__init__)  # type: ignore[misc]  # a child process has none of its parent's threads


class StepThreads:
    """Runs sync steps for one event loop, at most `max_threads` at a time.

    The threads are daemons: a step that never returns is abandoned at its time-out, and cannot keep the process from ending. Its
    thread cannot be stopped, so it keeps its room; when all room is held like that, sync steps wait until one of them returns.
    """

    def __init__(self, max_threads: int) -> None:
        self._max_threads = max_threads
        self._room = asyncio.Semaphore(max_threads)
        self._ended: deque[tuple[_Call, Any, BaseException | None]] = deque()
        self._is_notified = False  # the event loop will process what has ended
        self._abandoned: list[_Call] = []
        self._reclaiming: set[asyncio.Task[bool]] = set()

    @property
    def overdue(self) -> int:
        """How many threads hang in abandoned steps."""
        return len(self._abandoned)

    async def take_room(self) -> None:
        """Wait for room for one more call. `call` must follow at once; the room is free again when the function has returned."""
        await self._room.acquire()

    def lend_room(self) -> None:
        """A function only waits for now: another one may start."""
        self._room.release()

    def take_room_back(self) -> None:
        """It continues at once; the next free slot is not given away."""
        task = asyncio.get_running_loop().create_task(self._room.acquire())
        self._reclaiming.add(task)
        task.add_done_callback(self._reclaiming.discard)

    async def call(self, fn: Callable[[StepContext], Any], ctx: StepContext) -> Any:
        """`fn(ctx)` in a thread, in a copy of the caller's context. Cancelling it abandons the function, which runs to its end."""
        loop = asyncio.get_running_loop()
        call = _Call(ctx.step_name, loop)
        try:
            thread = _idle.take()
            thread.give(partial(self._run, thread, call, contextvars.copy_context(), fn, ctx, loop))
        except RuntimeError:  # the system has no thread to give
            self._room.release()
            raise
        try:
            return await call.done
        finally:
            if not call.is_over:
                self._abandon(call, loop)

    def beside(self, fn: Callable[[], T]) -> concurrent.futures.Future[T]:
        """`fn()` in a thread beside that of a step, which only waits for it and has the room for both."""
        done: concurrent.futures.Future[T] = concurrent.futures.Future()
        thread, context = _idle.take(), contextvars.copy_context()

        def work() -> None:
            try:
                found = context.run(fn)
            except BaseException as error:  # noqa: BLE001 - the boundary to the user's code; the awaiting caller gets it
                finish = partial(done.set_exception, error)
            else:
                finish = partial(done.set_result, found)
            _idle.give_back(thread)
            with contextlib.suppress(concurrent.futures.InvalidStateError):  # no longer awaited
                finish()

        thread.give(work)
        return done

    def _run(
        self,
        thread: _Thread,
        call: _Call,
        context: contextvars.Context,
        fn: Callable[[StepContext], Any],
        ctx: StepContext,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        """In the thread."""
        output, failure = None, None
        here = threading.current_thread()
        here.name = f"agentraft-step {call.step}"
        try:
            output = context.run(fn, ctx)
        except BaseException as error:  # noqa: BLE001 - the boundary to the user's code; the result carries it
            failure = error
        here.name = _IDLE
        _idle.give_back(thread)  # before the end is reported: the next step takes this thread, not a new one
        self._ended.append((call, output, failure))
        if not self._is_notified:
            self._is_notified = True
            with contextlib.suppress(RuntimeError):  # the loop has closed: no one awaits an abandoned step
                loop.call_soon_threadsafe(self._settle)

    def _settle(self) -> None:
        self._is_notified = False  # before the check: whatever ends from here on reports again
        while self._ended:
            call, output, error = self._ended.popleft()
            self._room.release()
            call.end(output, error)
            if call.is_abandoned:
                self._abandoned.remove(call)

    def _abandon(self, call: _Call, loop: asyncio.AbstractEventLoop) -> None:
        call.is_abandoned = True
        self._abandoned.append(call)
        if len(self._abandoned) == self._max_threads:
            loop.call_later(_HANGING_S, self._warn, tuple(self._abandoned))

    def _warn(self, suspects: tuple[_Call, ...]) -> None:
        if any(call.is_over for call in suspects):
            return
        _log.warning(
            "all %d threads for sync steps hang in abandoned steps (%s); no sync step starts before one returns. "
            "Give what they wait for a time-out, or raise Limits(max_step_threads=)",
            self._max_threads,
            ", ".join(sorted({call.step for call in suspects})),
        )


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


def _forget_loops() -> None:
    """A child process has none of its parent's threads and loops."""
    global _thread, _changing
    _thread, _changing = None, threading.Lock()
    _watched.clear()


os.register_at_fork(after_in_child=_forget_loops)


# --- steps that only wait lend their places ---------------------------------------------------------------------------------------


class Lender(Protocol):
    """A host of steps whose places are few."""

    def lends(self, step: object, waits: bool) -> None:
        """The step with this context waits for another run, or continues. Called from any thread."""


lenders: weakref.WeakSet[Lender] = weakref.WeakSet()
"""The hosts in this process."""

_waits: Counter[int] = Counter()  # for how many runs a step waits, by the id of its context
_mutex = threading.Lock()


@contextmanager
def waits_for_run() -> Iterator[None]:
    """Inside, the step whose code calls this only waits. Does nothing outside of steps."""
    step = running_step.get()
    if step is None or not lenders:
        yield
        return
    _tell(step, 1)
    try:
        yield
    finally:
        _tell(step, -1)


def _tell(step: object, change: int) -> None:
    with _mutex:  # a step may wait for several runs at a time, and continues with the last of them
        _waits[id(step)] += change
        count = _waits[id(step)]
        if not count:
            del _waits[id(step)]
        if count == max(change, 0):
            for lender in list(lenders):
                lender.lends(step, change > 0)
