"""Releases a step's concurrency slot while it waits for another run, to avoid deadlocks."""

import threading
import weakref
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Protocol

from agentraft_ray._util.running_step import running_step


class Lender(Protocol):
    """A host that has a limited number of slots for steps."""

    def lends(self, step: object, waits: bool) -> None:
        """Release a step's slot if it `waits`, otherwise reclaim it. Any thread may call this."""


lenders: weakref.WeakSet[Lender] = weakref.WeakSet()
"""All hosts in this process that have limited slots."""

_waits: Counter[int] = Counter()  # the number of awaited runs, by the id of the step's context
_mutex = threading.Lock()


@contextmanager
def waits_for_run() -> Iterator[None]:
    """Free the current step's concurrency slot in the `with` block. Do nothing outside a step."""
    step = running_step.get()
    if step is None or not lenders:
        yield
        return
    _notify_lenders(step, 1)
    try:
        yield
    finally:
        _notify_lenders(step, -1)


def _notify_lenders(step: object, change: int) -> None:
    with _mutex:  # A step may wait for several runs, and continues when the last one ends.
        _waits[id(step)] += change
        count = _waits[id(step)]
        if not count:
            del _waits[id(step)]
        if count == max(change, 0):
            for lender in list(lenders):
                lender.lends(step, change > 0)
