"""A description of the benchmark machine: cores, load, Python version and fsync latency."""

import os
import platform
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

import msgspec

__all__ = ["Machine", "describe_machine", "fsync_us"]

_SYNCS = 50


class Machine(msgspec.Struct, frozen=True):
    """The machine and its state before a measurement. `load` is the one-minute load average."""

    cores: int
    load: float
    cpu: str
    python: str
    disk: str
    fsync_us: float

    def __str__(self) -> str:
        return (
            f"{self.cores} cores ({self.cpu}), load {self.load:.1f} before the start, "
            f"{self.fsync_us:,.0f} us per write and fdatasync"
        )


def describe_machine(directory: Path) -> Machine:
    """Describe this machine and the disk that holds `directory`."""
    return Machine(
        cores=len(os.sched_getaffinity(0)),
        load=os.getloadavg()[0],
        cpu=_cpu_name(),
        python=f"{platform.python_implementation()} {platform.python_version()}",
        disk=_file_system(directory),
        fsync_us=fsync_us(directory),
    )


def _cpu_name() -> str:
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return platform.machine()


def _file_system(directory: Path) -> str:
    process = subprocess.run(  # noqa: S603 - our own arguments, no shell
        ["/usr/bin/env", "stat", "--file-system", "--format=%T", str(directory)],
        capture_output=True,
        text=True,
        check=False,
    )
    return process.stdout.strip() or "unknown"


def fsync_us(directory: Path) -> float:
    """Return the median time of a small write and fdatasync, in microseconds.

    This is a lower bound for the latency of a single durable step.
    """
    with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
        taken = []
        for _ in range(_SYNCS):
            started = time.perf_counter()
            file.write(b"x" * 300)
            os.fdatasync(file)
            taken.append(time.perf_counter() - started)
        return statistics.median(taken) * 1e6
