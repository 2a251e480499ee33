"""The measurement of how short of CPU an actor is."""

import asyncio
import time
from collections.abc import Callable, Mapping

SATURATED = 0.7
"""The load above which an actor has no time for more work."""

_PROBE_S = 0.02
_MIN_CPU = 0.1  # A late event loop that uses less CPU is blocked by I/O.


class LagMeter:
    """A timer that adds up how late the event loop runs it, for as long as `is_busy`."""

    def __init__(self, is_busy: Callable[[], bool]) -> None:
        self._is_busy = is_busy
        self._state: tuple[float, float | None] = (0.0, None)  # The total, and the next due time.

    @property
    def total_s(self) -> float:
        """The total lag, including a current one. May be read from any thread."""
        total_s, due = self._state
        return total_s if due is None else total_s + max(0.0, time.monotonic() - due)

    def start(self) -> None:
        """Start the timer, unless it is running."""
        if self._state[1] is None:
            self._tick()

    def _tick(self) -> None:
        is_busy = self._is_busy()
        self._state = (self.total_s, time.monotonic() + _PROBE_S if is_busy else None)
        if is_busy:
            asyncio.get_running_loop().call_later(_PROBE_S, self._tick)


def load_between(before: Mapping[str, float | str], after: Mapping[str, float | str]) -> float:
    """Return an actor's load, from 0 to 1, between two readings of its statistics.

    The load is the share of time that it computed. On an oversubscribed machine, an actor gets less
    CPU than it needs, so the lag of its event loop counts too.
    """
    elapsed_s, cpu_s, late_s = (
        float(after.get(name, 0)) - float(before.get(name, 0))
        for name in ("age_s", "cpu_s", "late_s")
    )
    if elapsed_s <= 0:
        return 0.0
    return min(1.0, max(cpu_s, late_s if cpu_s >= _MIN_CPU * elapsed_s else 0.0) / elapsed_s)
