"""An event loop in a background thread, for callers that block."""

import asyncio
import concurrent.futures
import contextlib
import inspect
import os
import threading
from collections.abc import Callable, Coroutine
from typing import Any

from agentraft_ray._util.blocking import default_executor
from agentraft_ray.errors import InvalidConfig, StoreUnavailable

_SIGNAL_CHECK_S = 0.05


class EventLoopThread:
    """An event loop that runs coroutines in a background thread.

    Args:
        name: The name of the thread.
        stopped: The error message for calls made after `stop`.
        loop: A new event loop to run, or None to create a standard one.
    """

    def __init__(
        self,
        name: str,
        stopped: str = "this event loop was stopped",
        loop: asyncio.AbstractEventLoop | None = None,
    ) -> None:
        self._stopped = stopped
        self._loop = loop or asyncio.new_event_loop()
        self._loop.set_default_executor(default_executor())
        self._is_stopped = False
        self._thread = threading.Thread(target=self._serve, name=name, daemon=True)
        self._thread.start()

    def _serve(self) -> None:
        asyncio.set_event_loop(self._loop)
        self._loop.run_forever()

    @property
    def is_current(self) -> bool:
        """Whether the caller is on this loop's thread."""
        return threading.current_thread() is self._thread

    def start[T](self, work: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
        """Schedule `work` and return its future. Raise StoreUnavailable after `stop`."""
        if self._is_stopped:
            work.close()
            raise StoreUnavailable(self._stopped)
        return asyncio.run_coroutine_threadsafe(work, self._loop)

    def _start_and_signal[T](
        self, work: Coroutine[Any, Any, T], on_end: Callable[[], None]
    ) -> concurrent.futures.Future[T]:
        """Like `start`, but call `on_end` once the work has ended or will never begin."""

        def end_if_unstarted() -> None:
            if inspect.getcoroutinestate(work) == inspect.CORO_CREATED:
                work.close()
                on_end()

        def check_after_first_step(_: object) -> None:
            if future.cancelled():
                with contextlib.suppress(RuntimeError):  # The loop has been closed.
                    self._loop.call_soon_threadsafe(self._loop.call_soon, end_if_unstarted)

        try:
            future = self.start(_run_and_signal(work, on_end))
        except StoreUnavailable:
            work.close()  # Avoid a warning about a coroutine that is never awaited.
            raise
        future.add_done_callback(check_after_first_step)
        return future

    def run[T](
        self, work: Coroutine[Any, Any, T], timeout_s: float | None = None, *, wait_s: float = 0.0
    ) -> T:
        """Run `work` and block until it returns its result.

        Ctrl-C or a timeout cancels the work, which then has `wait_s` seconds to finish.

        Raises:
            TimeoutError: The work did not finish within `timeout_s` seconds.
            InvalidConfig: The caller is on this loop's own thread, so the call would deadlock.
        """
        if self.is_current:
            work.close()
            raise InvalidConfig(
                "this call would block the event loop that runs async steps and the hooks of "
                "run_sync, and would deadlock. Wrap it in `await asyncio.to_thread(...)`, or use "
                "`await coordinator.run(task)`."
            )
        ended = threading.Event()
        future = self._start_and_signal(work, ended.set)
        try:
            # The system may give a signal to any thread, which does not wake the main thread.
            is_main = threading.current_thread() is threading.main_thread()
            while is_main and timeout_s is None and not future.done():
                concurrent.futures.wait([future], _SIGNAL_CHECK_S)
            return future.result(timeout_s)
        except BaseException:
            future.cancel()
            ended.wait(wait_s)
            raise

    async def wait[T](self, work: Coroutine[Any, Any, T], *, wait_s: float = 0.0) -> T:
        """Run `work` and await its result from the caller's loop.

        Cancelling the call cancels the work, which then has `wait_s` seconds to finish.
        """
        if asyncio.get_running_loop() is self._loop:
            return await work
        if not wait_s or self._is_stopped:
            return await asyncio.wrap_future(self.start(work))
        ended: concurrent.futures.Future[None] = concurrent.futures.Future()
        future = self._start_and_signal(work, lambda: ended.set_result(None))
        try:
            return await asyncio.wrap_future(future)
        except asyncio.CancelledError:
            future.cancel()
            await asyncio.wait([asyncio.wrap_future(ended)], timeout=wait_s)
            raise

    def call(self, fn: Callable[[], object]) -> None:
        """Schedule `fn` with the caller's context. Raise StoreUnavailable once closed."""
        try:
            self._loop.call_soon_threadsafe(fn)
        except RuntimeError:
            raise StoreUnavailable(self._stopped) from None

    def stop(self) -> None:
        """Cancel the remaining tasks and stop the thread."""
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


async def _run_and_signal[T](work: Coroutine[Any, Any, T], on_end: Callable[[], None]) -> T:
    try:
        return await work
    finally:
        on_end()


_run_sync_loop: EventLoopThread | None = None
_creation_lock = threading.Lock()


def run_sync_loop() -> EventLoopThread:
    """Return the event loop that all `run_sync` calls in this process share.

    The loop is never closed, because provider clients are bound to the loop that created them.
    It is a standard asyncio loop because it runs users' steps. Under uvloop, subprocesses cannot
    open /dev/stdout, and options such as `process_group` are not supported.
    """
    global _run_sync_loop  # noqa: PLW0603 - a process-wide singleton
    with _creation_lock:
        if _run_sync_loop is None:
            _run_sync_loop = EventLoopThread("agentraft run_sync")
        return _run_sync_loop


def has_run_sync_loop() -> bool:
    """Return True if this process has started the loop of `run_sync`."""
    return _run_sync_loop is not None


def _forget() -> None:
    """Discard the shared loop after a fork, because a child process inherits no threads."""
    global _run_sync_loop, _creation_lock  # noqa: PLW0603
    _run_sync_loop = None
    _creation_lock = threading.Lock()


os.register_at_fork(after_in_child=_forget)
