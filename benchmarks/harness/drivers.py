"""The processes that drive a long job, of which a benchmark kills one and starts another."""

import contextlib
import math
import multiprocessing
import os
import time
from collections.abc import Callable
from multiprocessing.process import BaseProcess

from benchmarks.harness.processes import CpuMeter, peak_rss_bytes

__all__ = ["Drivers", "tree_cpu_s"]

_POLL_S = 0.5
_MAX_STALL_S = 1_800
_SPAWN = multiprocessing.get_context("spawn")


class Drivers:
    """A sequence of driver processes, of which one runs at a time.

    Attributes:
        done: The number of rows that have ended, in shared memory. The drivers set its `value`.
        peak_mib: The highest peak memory of any driver, as of half a second before its end.
    """

    def __init__(self, rows: int, progress: Callable[[int, int], None]) -> None:
        self.done, self.peak_mib = _SPAWN.Value("q", 0, lock=False), 0.0
        self._rows, self._progress = rows, progress
        self._process: BaseProcess | None = None

    def start(self, function: Callable[..., None], *arguments: object) -> None:
        """Kill the current driver, and call a function in a new process."""
        self.close()
        self._process = _SPAWN.Process(target=function, args=arguments)
        self._process.start()

    def wait(self, rows: float = math.inf) -> None:
        """Wait until this many rows have ended, or the driver has. Raises RuntimeError."""
        driver, seen, seen_at = self._process, self.done.value, time.monotonic()
        assert driver is not None
        while driver.is_alive() and self.done.value < rows:
            self._progress(min(self.done.value, self._rows), self._rows)
            with contextlib.suppress(OSError):  # The process has just ended.
                self.peak_mib = max(self.peak_mib, peak_rss_bytes(driver.pid) / 2**20)
            if self.done.value != seen:
                seen, seen_at = self.done.value, time.monotonic()
            elif time.monotonic() - seen_at > _MAX_STALL_S:
                raise RuntimeError("the job makes no progress")
            driver.join(_POLL_S)
        if driver.exitcode:
            raise RuntimeError(f"the driver exited with status {driver.exitcode}")

    def close(self) -> None:
        """Kill the current driver."""
        if self._process is not None:
            self._process.kill()
            self._process.join()


def tree_cpu_s(*others: int) -> float:
    """Return the CPU seconds of this process tree and of other processes.

    The time of a killed process is lost, unless a process of the tree has reaped it.
    """
    return sum(CpuMeter({"known": [os.getpid(), *others]}, rest="rest").read().values())
