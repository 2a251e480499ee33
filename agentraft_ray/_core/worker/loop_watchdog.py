"""A watchdog that logs the step or verifier that is blocking an event loop."""

import asyncio
import logging
import os
import threading
import time
from collections.abc import Callable
from weakref import WeakSet

from agentraft_ray._util.tracebacks import at_work

_log = logging.getLogger("agentraft_ray")

_CHECK_INTERVAL_S = 0.5
_BLOCKED_S = 2.0


class WatchedLoop:
    """An event loop that the shared watchdog thread monitors while it is busy.

    Args:
        busy: Returns whether any job is running on the loop.
        running: Returns the name of a task's job, or "" if the task has none.
    """

    def __init__(
        self, busy: Callable[[], bool], running: Callable[[asyncio.Task[object]], str]
    ) -> None:
        self._busy = busy
        self._running = running
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread = 0
        # The time of the heartbeat request that the loop has not answered yet.
        self._asked_at: float | None = None
        self._suspect = ""  # the job that was running at the previous check
        self._named: set[str] = set()

    def watch(self) -> None:
        """Start watching the running event loop."""
        self._loop = asyncio.get_running_loop()
        self._thread = threading.get_ident()
        with _changing:
            _watched.add(self)
        _start_thread()

    def check(self) -> None:
        """Log a warning if the loop is blocked. The watchdog thread calls this."""
        loop = self._loop
        if loop is None or loop.is_closed():
            with _changing:
                _watched.discard(self)
        elif self._asked_at is not None:
            self._name(loop, time.monotonic() - self._asked_at)
        elif self._busy():
            self._asked_at = time.monotonic()
            self._suspect = ""
            loop.call_soon_threadsafe(self._on_heartbeat)

    def _on_heartbeat(self) -> None:
        self._asked_at = None

    def _name(self, loop: asyncio.AbstractEventLoop, blocked_s: float) -> None:
        task = asyncio.current_task(loop)
        job = "" if task is None else self._running(task)
        # A loop that is busy with many short jobs is not blocked by any of them.
        previous = self._suspect
        self._suspect = job
        if blocked_s >= _BLOCKED_S and job and job == previous and job not in self._named:
            self._named.add(job)
            where = at_work(thread=self._thread)
            _log.warning(
                "%s has blocked its event loop for %.0f s (%s), which stalls all other runs on "
                "that loop. Make it a plain `def` function, or wrap blocking calls in `await "
                "asyncio.to_thread(...)`.",
                job,
                blocked_s,
                where,
            )


_watched: WeakSet[WatchedLoop] = WeakSet()
_changing = threading.Lock()
_thread: threading.Thread | None = None


def _start_thread() -> None:
    global _thread  # noqa: PLW0603 - a process-wide singleton
    if _thread is None or not _thread.is_alive():
        _thread = threading.Thread(target=_watch_loops, name="agentraft watch", daemon=True)
        _thread.start()


def _watch_loops() -> None:
    while _watched:
        time.sleep(_CHECK_INTERVAL_S)
        _check_loops()


def _check_loops() -> None:
    """Check each loop once. A variable of the sleeping thread would keep its coordinator alive."""
    with _changing:
        watched = list(_watched)
    for watch in watched:
        watch.check()


def _forget_loops() -> None:
    """Reset the watchdog after a fork, because a child process inherits no threads."""
    global _thread, _changing  # noqa: PLW0603
    _thread = None
    _changing = threading.Lock()
    _watched.clear()


os.register_at_fork(after_in_child=_forget_loops)
