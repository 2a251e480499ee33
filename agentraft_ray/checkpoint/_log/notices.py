"""Notices about runs for batch drivers. They are not stored, and a lost notice only costs time."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import Literal

__all__ = ["Notice", "Notices"]

Notice = Literal["overload", "effect", "changed"]
"""A call was refused or timed out, an effect started, or a released run has changed."""


class Notices:
    """A set of listeners. Each is called on its own event loop, with a run id and a notice."""

    def __init__(self) -> None:
        self._listeners: dict[Callable[[str, Notice], None], asyncio.AbstractEventLoop] = {}

    @contextlib.contextmanager
    def listening(self, listener: Callable[[str, Notice], None]) -> Iterator[None]:
        """Return a context manager in which `listener` receives all notices."""
        self._listeners[listener] = asyncio.get_running_loop()
        try:
            yield
        finally:
            del self._listeners[listener]

    def send(self, run_id: str, notice: Notice) -> None:
        """Notify all listeners, from any thread."""
        for listener, loop in self._listeners.copy().items():
            with contextlib.suppress(RuntimeError):  # The listener's loop may be closed.
                loop.call_soon_threadsafe(listener, run_id, notice)
