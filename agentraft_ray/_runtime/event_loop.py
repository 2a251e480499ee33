"""An event loop in a background thread, for callers that block."""

from __future__ import annotations

import asyncio
import concurrent.futures
import os
import threading
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from agentraft_ray._blocking import default_executor
from agentraft_ray.errors import InvalidConfig, StoreUnavailable

__all__ = ["EventLoopThread", "lasting_loop"]

T = TypeVar("T")


class EventLoopThread:
    """Runs coroutines in its thread. `run` blocks the caller, `wait` awaits in the caller's own
    loop.

    `stopped` = what is said to those who come after `stop`. `loop` = a new one to run, if not of
    asyncio's own kind.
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

    def start(self, work: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
        """Begin `work` here; its future. Raises StoreUnavailable after `stop`."""
        if self._is_stopped:
            work.close()
            raise StoreUnavailable(self._stopped)
        return asyncio.run_coroutine_threadsafe(work, self._loop)

    def run(
        self, work: Coroutine[Any, Any, T], timeout_s: float | None = None, *, wait_s: float = 0.0
    ) -> T:
        """The result of `work`; blocks. Ctrl-C and a time-out cancel it, and it has `wait_s` to
        end.

        Raises TimeoutError after `timeout_s`, and InvalidConfig in this thread, which would wait
        for itself.
        """
        if threading.current_thread() is self._thread:
            work.close()
            raise InvalidConfig(
                "this call would block the event loop that it waits for, which runs async steps "
                "and the hooks of run_sync; write `await asyncio.to_thread(...)` around it, or "
                "use `await coordinator.run(task)`"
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
        """The result of `work`, awaited in the loop of the caller; cancelling that cancels the
        work.
        """
        if asyncio.get_running_loop() is self._loop:
            return await work
        return await asyncio.wrap_future(self.start(work))

    @property
    def is_closed(self) -> bool:
        """True once `stop` has finished."""
        return self._loop.is_closed()

    def call(self, fn: Callable[[], object]) -> None:
        """Schedule `fn` on this loop, with the caller's context variables. Raises StoreUnavailable
        if the loop is closed.
        """
        try:
            self._loop.call_soon_threadsafe(fn)
        except RuntimeError:
            raise StoreUnavailable(self._stopped) from None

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
    """The event loop of every `run_sync` in this process. It lasts, because clients of providers
    belong to the loop that made them.
    """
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
