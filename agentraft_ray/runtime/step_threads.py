"""Runs sync steps in threads, up to a limit."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import contextvars
import logging
import os
import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, TypeVar

from agentraft_ray.pipeline import StepContext
from agentraft_ray.runtime.sanitize import described

__all__ = ["StepThreads"]

T = TypeVar("T")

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
