"""Execution of sync steps in a limited number of threads."""

import asyncio
import concurrent.futures
import contextlib
import contextvars
import logging
import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from agentraft_ray._core.log.sanitize import describe_for_log
from agentraft_ray._providers.limited_calls import is_batch
from agentraft_ray._util.blocking import user_threads
from agentraft_ray._util.throttled_log import ThrottledWarning
from agentraft_ray.pipeline import StepContext

_log = logging.getLogger("agentraft_ray")


_HANGING_S = 0.5  # a delay before warning, in case an abandoned step is about to return


class _Call:
    """One call of a step function. Only its event loop may access it."""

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
        else:  # Raising this exception on the event loop would stop the loop.
            self.done.set_exception(RuntimeError(f"the step raised {describe_for_log(error)}"))


class StepThreads:
    """The thread slots of one pipeline on one event loop.

    At most `max_threads` sync steps run concurrently. A thread cannot be stopped, so a step that is
    abandoned at its timeout keeps its slot until its function returns.
    """

    def __init__(self, max_threads: int) -> None:
        self._max_threads = max_threads
        self._slots = asyncio.Semaphore(max_threads)
        # Batch steps queue for a slot one at a time, so other runs wait behind at most one of them.
        self._batch_turn = asyncio.Lock()
        self._ended: deque[tuple[_Call, Any, BaseException | None]] = deque()
        self._is_notified = False  # whether the event loop is already scheduled to process `_ended`
        self._active = 0
        self._abandoned: set[_Call] = set()
        self._queueing = ThrottledWarning()
        self._reclaiming: set[asyncio.Task[bool]] = set()

    @property
    def overdue(self) -> int:
        """The number of threads that are still running abandoned steps."""
        return len(self._abandoned)

    @property
    def active(self) -> int:
        """The number of threads whose steps are still awaited."""
        return self._active

    async def acquire_slot(self) -> None:
        """Wait for a free thread slot.

        The caller must invoke `call` immediately afterwards, which releases the slot when the step
        function returns.
        """
        if self._slots.locked():
            self._queueing.log(
                "Sync steps are waiting for a thread: this process runs at most %d at a time for "
                "each pipeline. Raise Limits(max_step_threads=), or use `async def` steps.",
                self._max_threads,
            )
        if is_batch():
            async with self._batch_turn:
                await self._slots.acquire()
        else:
            await self._slots.acquire()

    def release_slot(self) -> None:
        """Release the thread slot of a waiting step, so that another step can start."""
        self._slots.release()

    def reclaim_slot(self) -> None:
        """Queue for a thread slot after `release_slot`, without blocking the resumed step."""
        task = asyncio.get_running_loop().create_task(self._slots.acquire())
        self._reclaiming.add(task)
        task.add_done_callback(self._reclaiming.discard)

    async def call(self, fn: Callable[[StepContext], Any], ctx: StepContext) -> Any:
        """Call `fn(ctx)` in a thread, with a copy of the caller's context variables.

        Cancelling this call abandons the function, which still runs to completion.
        """
        loop = asyncio.get_running_loop()
        call = _Call(ctx.step_name, loop)
        try:
            user_threads.start(
                partial(contextvars.copy_context().run, _run_named, fn, ctx),
                partial(self._on_done, call, loop),
            )
        except RuntimeError:  # The operating system cannot start another thread.
            self._slots.release()
            raise
        self._active += 1
        try:
            return await call.done
        finally:
            self._active -= 1
            if not call.is_over:
                self._abandon(call, loop)

    def beside[T](self, fn: Callable[[], T]) -> concurrent.futures.Future[T]:
        """Call `fn` in an extra thread that shares the slot of the step waiting for it."""
        return user_threads.submit(contextvars.copy_context().run, fn)

    def _on_done(
        self, call: _Call, loop: asyncio.AbstractEventLoop, output: Any, error: BaseException | None
    ) -> None:
        """Report a finished call from its thread. Calls that end together wake the loop once."""
        self._ended.append((call, output, error))
        if not self._is_notified:
            self._is_notified = True
            # If the loop has closed, nothing is waiting for the abandoned step.
            with contextlib.suppress(RuntimeError):
                loop.call_soon_threadsafe(self._settle)

    def _settle(self) -> None:
        self._is_notified = False  # Reset this first, so that calls that end later notify again.
        while self._ended:
            call, output, error = self._ended.popleft()
            self._slots.release()
            call.end(output, error)
            if call.is_abandoned:
                self._abandoned.remove(call)

    def _abandon(self, call: _Call, loop: asyncio.AbstractEventLoop) -> None:
        call.is_abandoned = True
        self._abandoned.add(call)
        if len(self._abandoned) == self._max_threads:
            loop.call_later(_HANGING_S, self._warn, tuple(self._abandoned))

    def _warn(self, suspects: tuple[_Call, ...]) -> None:
        if any(call.is_over for call in suspects):
            return
        _log.warning(
            "all %d threads for sync steps are stuck in abandoned steps (%s), so no sync step can "
            "start until one returns. Add timeouts to their blocking calls, or raise "
            "Limits(max_step_threads=).",
            self._max_threads,
            ", ".join(sorted({call.step for call in suspects})),
        )


def _run_named(fn: Callable[[StepContext], Any], ctx: StepContext) -> Any:
    """Call a step function, with the step's name as the thread's name for stack dumps."""
    thread = threading.current_thread()
    name = thread.name
    thread.name = f"agentraft-step {ctx.step_name}"
    try:
        return fn(ctx)
    finally:
        thread.name = name
