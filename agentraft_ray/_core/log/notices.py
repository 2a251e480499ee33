"""Notices about runs for batch drivers. They are not stored, and a lost notice only costs time."""

import asyncio
import contextlib
import threading
from collections.abc import Callable, Iterator
from typing import Literal

from agentraft_ray._util.load import OutageNotice

Notice = Literal["overload", "slow", "effect", "changed"] | OutageNotice
"""A call has sent a `LoadNotice`, an effect started, or a released run has changed."""


_Listener = Callable[[str, Notice], None]


class Notices:
    """A set of listeners. Each is called on its own event loop, with a run id and a notice."""

    def __init__(self) -> None:
        self._listeners: dict[str | None, list[tuple[_Listener, asyncio.AbstractEventLoop]]] = {}
        # The garbage collector may end an abandoned listener while its thread holds the lock.
        self._lock = threading.RLock()

    @contextlib.contextmanager
    def listening(self, listener: _Listener, run_id: str | None = None) -> Iterator[None]:
        """Return a context manager in which `listener` receives the notices of one run, or all."""
        entry = (listener, asyncio.get_running_loop())
        with self._lock:
            self._listeners.setdefault(run_id, []).append(entry)
        try:
            yield
        finally:
            with self._lock:
                self._listeners[run_id].remove(entry)
                if not self._listeners[run_id]:
                    del self._listeners[run_id]

    def send(self, run_id: str, notice: Notice) -> None:
        """Notify the listeners, from any thread."""
        with self._lock:
            entries = [*self._listeners.get(None, ()), *self._listeners.get(run_id, ())]
        for listener, loop in entries:
            with contextlib.suppress(RuntimeError):  # The listener's loop may be closed.
                loop.call_soon_threadsafe(listener, run_id, notice)
