"""Logs the step or verifier that blocks an event loop."""

from __future__ import annotations

import asyncio
import logging
import os
import threading
import time
from collections.abc import Callable
from weakref import WeakSet

from agentraft_ray._tracebacks import at_work

__all__ = ["WatchedLoop"]

_log = logging.getLogger("agentraft_ray")

_LOOK_S = 0.5
_BLOCKED_S = 2.0


class WatchedLoop:
    """An event loop that steps run on. `busy` says whether any of them run a job; `running` names
    the job of a task, "" for other tasks.

    One thread watches all of them, and only while they are busy.
    """

    def __init__(
        self, busy: Callable[[], bool], running: Callable[[asyncio.Task[object]], str]
    ) -> None:
        self._busy = busy
        self._running = running
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread = 0
        # When the loop was asked for a heartbeat that it has not sent.
        self._asked_at: float | None = None
        self._suspect = ""  # the job that was running at the previous check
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
            self._name(loop, time.monotonic() - self._asked_at)
        elif self._busy():
            self._asked_at, self._suspect = time.monotonic(), ""
            loop.call_soon_threadsafe(self._on_heartbeat)

    def _on_heartbeat(self) -> None:
        self._asked_at = None

    def _name(self, loop: asyncio.AbstractEventLoop, blocked_s: float) -> None:
        task = asyncio.current_task(loop)
        what = "" if task is None else self._running(task)
        # A loop that is busy with many short jobs is not blocked by any of them.
        previous, self._suspect = self._suspect, what
        if blocked_s >= _BLOCKED_S and what and what == previous and what not in self._named:
            self._named.add(what)
            where = at_work(thread=self._thread)
            _log.warning(
                "%s has blocked its event loop for %.0f s (%s), and all other runs there wait; "
                "make it a plain `def` function, or call what blocks with `await "
                "asyncio.to_thread(...)`",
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
