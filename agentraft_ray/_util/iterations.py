"""Callbacks that wait for a number of iterations of the event loop, and share the counting."""

import asyncio
import contextvars
from collections import defaultdict
from collections.abc import Callable
from weakref import WeakValueDictionary


class _Counter:
    """The count of one loop's iterations. Only its scheduled callback keeps it alive."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._count = 0
        self._due = defaultdict[int, list[tuple[Callable[[], None], contextvars.Context]]](list)

    def add(self, iterations: int, callback: Callable[[], None]) -> None:
        if not self._due:
            self._loop.call_soon(self._tick, context=contextvars.Context())
        self._due[self._count + iterations].append((callback, contextvars.copy_context()))

    def _tick(self) -> None:
        self._count += 1
        # The tick may be part of the caller's own iteration, so the callback follows in the next.
        for callback, context in self._due.pop(self._count, ()):
            self._loop.call_soon(callback, context=context)
        if self._due:
            self._loop.call_soon(self._tick)


_counters = WeakValueDictionary[int, _Counter]()


def after_iterations(iterations: int, callback: Callable[[], None]) -> None:
    """Call `callback` after this positive number of iterations of the running loop, or one more."""
    loop = asyncio.get_running_loop()
    counter = _counters.get(id(loop))
    if counter is None:
        counter = _counters[id(loop)] = _Counter(loop)
    counter.add(iterations, callback)
