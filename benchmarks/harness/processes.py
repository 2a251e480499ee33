"""CPU time and resident memory of processes, on Linux."""

import contextlib
import os
import re
import time
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

__all__ = ["CpuMeter", "cpu_s", "descendants", "rss_bytes"]

_TICKS_PER_S = os.sysconf("SC_CLK_TCK")
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


def cpu_s(pid: int) -> float:
    """Return the CPU seconds of a process and of the children that it has reaped.

    Raises:
        OSError: The process does not exist.
    """
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    clock = (~pid << 3) | 2  # clock_getcpuclockid(3), which counts nanoseconds; /proc counts 10 ms
    return time.clock_gettime(clock) + (int(fields[13]) + int(fields[14])) / _TICKS_PER_S


def rss_bytes(pid: int | None = None) -> int:
    """Return the resident bytes of a process, by default of this one."""
    return int(Path(f"/proc/{pid or 'self'}/statm").read_text().split()[1]) * _PAGE_BYTES


def peak_rss_bytes(pid: int | None = None) -> int:
    """Return the peak resident bytes of a running process, by default of this one."""
    found = re.search(r"VmHWM:\s*(\d+) kB", Path(f"/proc/{pid or 'self'}/status").read_text())
    if found is None:
        raise ProcessLookupError(pid)
    return int(found[1]) * 1024


class CpuMeter:
    """A meter of CPU seconds by role.

    Args:
        roles: The process ids of each role.
        rest: The role of all other descendants of this process. Without it, they are not counted.
    """

    def __init__(self, roles: Mapping[str, Iterable[int]], *, rest: str | None = None) -> None:
        self._roles = {name: frozenset(pids) for name, pids in roles.items()}
        self._rest = rest

    def read(self) -> dict[str, float]:
        """Return the CPU seconds of each role so far."""
        roles = dict(self._roles)
        if self._rest is not None:
            roles[self._rest] = frozenset(descendants(os.getpid())).difference(*roles.values())
        return {name: sum(map(_cpu_if_alive, pids)) for name, pids in roles.items()}

    def used(self, before: Mapping[str, float], after: Mapping[str, float]) -> dict[str, float]:
        """Return the CPU seconds of each role between two readings."""
        return {name: seconds - before[name] for name, seconds in after.items()}


def _cpu_if_alive(pid: int) -> float:
    try:
        return cpu_s(pid)
    except OSError:
        return 0.0


def descendants(pid: int) -> Iterator[int]:
    """Yield the ids of all processes below a process."""
    with contextlib.suppress(OSError):  # processes and threads can end at any time
        for thread in list(Path(f"/proc/{pid}/task").iterdir()):
            with contextlib.suppress(OSError):
                for child in map(int, (thread / "children").read_text().split()):
                    yield child
                    yield from descendants(child)
