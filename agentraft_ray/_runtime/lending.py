"""Frees the slot of a step while the step waits for another run, so that nested runs cannot
deadlock.
"""

from __future__ import annotations

import threading
import weakref
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Protocol

from agentraft_ray.telemetry._logs import running_step

__all__ = ["Lender", "lenders", "waits_for_run"]


class Lender(Protocol):
    """A host of steps whose places are few."""

    def lends(self, step: object, waits: bool) -> None:
        """The step with this context waits for another run, or continues. Called from any thread."""


lenders: weakref.WeakSet[Lender] = weakref.WeakSet()
"""The hosts in this process."""

_waits: Counter[int] = Counter()  # for how many runs a step waits, by the id of its context
_mutex = threading.Lock()


@contextmanager
def waits_for_run() -> Iterator[None]:
    """Inside, the step whose code calls this only waits. Does nothing outside of steps."""
    step = running_step.get()
    if step is None or not lenders:
        yield
        return
    _tell(step, 1)
    try:
        yield
    finally:
        _tell(step, -1)


def _tell(step: object, change: int) -> None:
    with _mutex:  # a step may wait for several runs at a time, and continues with the last of them
        _waits[id(step)] += change
        count = _waits[id(step)]
        if not count:
            del _waits[id(step)]
        if count == max(change, 0):
            for lender in list(lenders):
                lender.lends(step, change > 0)
