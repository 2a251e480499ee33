"""Locks that keep the tools of agents from changing a tracked state at the same time."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import threading
from collections.abc import AsyncIterator
from weakref import WeakValueDictionary

from agentraft_ray._worker.journal.scopes import Scope

__all__ = ["SubAgentLocks", "ToolLock"]


class ToolLock:
    """A first-in, first-out lock that works across event loops.

    Sync tools run their sub-agents on separate event loops.
    """

    def __init__(self) -> None:
        self._guard = threading.Lock()
        # This future completes when the latest holder releases the lock.
        self._last: concurrent.futures.Future[None] = concurrent.futures.Future()
        self._last.set_result(None)

    @contextlib.asynccontextmanager
    async def held(self) -> AsyncIterator[None]:
        """Hold the lock inside the block."""
        released: concurrent.futures.Future[None] = concurrent.futures.Future()
        # Mark the future as running, so that a cancelled waiter cannot cancel it.
        released.set_running_or_notify_cancel()
        with self._guard:
            previous, self._last = self._last, released
        try:
            if not previous.done():
                await asyncio.wrap_future(previous)
            yield
        finally:
            previous.add_done_callback(lambda _: released.set_result(None))


class SubAgentLocks:
    """The locks that serialize the tools of all sub-agents started by the same call.

    This keeps one tool's state snapshot from containing another's unfinished changes.
    """

    def __init__(self) -> None:
        self._guard = threading.Lock()
        self._locks: WeakValueDictionary[bytes, ToolLock] = WeakValueDictionary()

    def of(self, call: Scope) -> ToolLock:
        """Return the lock for a sub-agent that `call` starts."""
        with self._guard:
            return self._locks.setdefault(call.path, ToolLock())
