"""The continuation of background runs after their event loop has ended.

Background runs start on their caller's loop, because steps may use clients that are bound to it.
Flask, and Django under WSGI, end that loop with each request.
"""

import asyncio
import atexit
import contextvars
import os
import threading
from collections.abc import Callable, Coroutine
from typing import Any

from agentraft_ray._core.engine.connection import SUSPEND_S
from agentraft_ray._util.event_loop import run_sync_loop
from agentraft_ray._util.retries import retry
from agentraft_ray.errors import StoreError

_POLL_S = 0.25
# A script whose only loop has ended exits within this many polls, and must not start work again.
_STOPPED_POLLS = 3
_RETRY_S = 2.0

Action = Callable[[], Coroutine[Any, Any, None]]

_active: set[Handover] = set()
os.register_at_fork(after_in_child=_active.clear)


class Handover:
    """A watcher of the event loops on which one coordinator has background work.

    When such a loop stops, its work continues on the loop of `run_sync`, which never ends.
    """

    def __init__(self) -> None:
        self._watched: set[asyncio.AbstractEventLoop] = set()
        # Only the loop of `run_sync` uses these tasks.
        self._tasks: dict[asyncio.AbstractEventLoop, asyncio.Task[None]] = {}

    def watch(self, take_over: Action) -> None:
        """Call `take_over` on the loop of `run_sync` once the running loop has stopped.

        `close` cancels that call, which must then suspend its work.
        """
        loop = asyncio.get_running_loop()
        if loop in self._watched or run_sync_loop().is_current:
            return
        if not _active:
            # The last handler runs first, so the runs are suspended before their store stops.
            atexit.unregister(close_all)
            atexit.register(close_all)
        self._watched.add(loop)
        _active.add(self)
        is_main = threading.current_thread() is threading.main_thread()

        def start() -> None:
            work = _take_over_when_stopped(loop, take_over, is_main=is_main)
            task = self._tasks[loop] = asyncio.create_task(work, context=contextvars.Context())
            task.add_done_callback(lambda _: self._forget(loop))
            _active.add(self)

        run_sync_loop().call(start)

    def _forget(self, loop: asyncio.AbstractEventLoop) -> None:
        del self._tasks[loop]
        self._watched.discard(loop)
        if not self._tasks:
            _active.discard(self)

    async def close(self) -> None:
        """Suspend the work that has moved, and stop watching the running loop."""
        if self._watched:
            await run_sync_loop().wait(self._cancel(asyncio.get_running_loop()))

    async def _cancel(self, closing: asyncio.AbstractEventLoop) -> None:
        tasks = [it for loop, it in self._tasks.items() if loop is closing or not loop.is_running()]
        for task in tasks:
            if not task.cancelling():
                task.cancel()
        if tasks:
            await asyncio.wait(tasks)


async def _take_over_when_stopped(
    loop: asyncio.AbstractEventLoop, take_over: Action, *, is_main: bool
) -> None:
    stopped_polls = 0
    while stopped_polls < _STOPPED_POLLS:
        await asyncio.sleep(_POLL_S)
        stopped_polls = 0 if loop.is_running() else stopped_polls + 1
    if is_main and not threading.main_thread().is_alive():  # The program is exiting.
        return
    await retry(take_over, retry_on=StoreError, delays_s=[_RETRY_S])


def close_all() -> None:
    """Suspend the work that has moved in any coordinator, so that its effects in flight finish."""

    async def close() -> None:
        if closing := [asyncio.create_task(handover.close()) for handover in list(_active)]:
            await asyncio.wait(closing, timeout=SUSPEND_S)

    if _active:
        run_sync_loop().run(close())
