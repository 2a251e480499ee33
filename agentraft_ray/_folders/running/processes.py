"""A process whose time and output are bounded, and whose children end with it."""

import contextlib
import os
import re
import select
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from itertools import islice
from pathlib import Path

from agentraft_ray._folders.running.usage import describe_excess

_KEPT_BYTES = 32 * 1024  # at each end of the output
_READ_BYTES = 1024**2  # the largest pipe that Linux allows by default
_POLL_S = 0.02
_MEASURE_S = 0.1
_KILLED = 128 + signal.SIGKILL  # the exit code that a shell reports
_MAX_RESCUED_LINES = 20
_COLORS = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")

FAILURE_LINE = r"\n[ \t]*((?:not ok |FAIL|--- FAIL|ERROR|E   |error(?:\[|:)|✖|●)[^\n]{0,200})"
"""The lines in which test runners name a failure. Some report it only amid the passed tests."""


def run_process(
    words: Sequence[str],
    *,
    directory: Path,
    variables: Mapping[str, str],
    timeout_s: float,
    is_over: Callable[[], bool],
    stdin: int = subprocess.DEVNULL,
    pass_fds: Sequence[int] = (),
    memory_paths: Sequence[Path] = (),
) -> tuple[int | None, str]:
    """Return the exit code of a process and both ends of its output.

    The code is None if the process was killed, after `timeout_s` or once `is_over` returned True.
    A process that exceeds a limit of `describe_excess` is killed too, and has the code 137.
    """
    process = subprocess.Popen(  # noqa: S603
        words,
        cwd=directory,
        env=variables,
        stdin=stdin,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        pass_fds=pass_fds,
        start_new_session=True,
    )
    assert process.stdout is not None
    output = _Output(process.stdout.fileno())
    until = time.monotonic() + timeout_s
    next_measurement = time.monotonic() + _MEASURE_S
    excess = ""
    with process:
        try:
            # Poll the process instead of its output, because a child may keep the pipe open.
            while (code := process.poll()) is None and time.monotonic() < until and not is_over():
                if time.monotonic() >= next_measurement:
                    if excess := describe_excess(process.pid, memory_paths):
                        break
                    next_measurement = time.monotonic() + _MEASURE_S
                if not output.read(_POLL_S):
                    with contextlib.suppress(subprocess.TimeoutExpired):
                        process.wait(_POLL_S)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
        output.read(0)
    if excess:
        return _KILLED, f"{output.text()}\n{excess}".lstrip("\n")
    return code, output.text()


def wait_for_exit(pid: int, timeout_s: float) -> None:
    """Wait until a process that is not a child of this one has ended."""
    until = time.monotonic() + timeout_s
    with contextlib.suppress(OSError):
        while time.monotonic() < until:
            state = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[0]
            if state == b"Z":
                return
            time.sleep(0.001)


class _Output:
    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._poller = select.poll()  # `select.select` fails in a process with many open files.
        self._poller.register(descriptor, select.POLLIN)
        self._kept = bytearray()
        self._omitted = 0
        self._rescued: list[bytes] = []

    def read(self, wait_s: float) -> bool:
        """Read what has arrived, and return False if the pipe has been closed."""
        if not self._poller.poll(wait_s * 1000):
            return True
        chunk = os.read(self._descriptor, _READ_BYTES)
        self._kept += chunk
        if (excess := len(self._kept) - 2 * _KEPT_BYTES) > 0:
            if room := _MAX_RESCUED_LINES - len(self._rescued):
                # A line may start in the omitted part, and end behind it.
                found = re.finditer(FAILURE_LINE.encode(), bytes(self._kept[_KEPT_BYTES:]))
                self._rescued += [line[1] for line in islice(found, room) if line.start() < excess]
            del self._kept[_KEPT_BYTES : _KEPT_BYTES + excess]
            self._omitted += excess
        return bool(chunk)

    def text(self) -> str:
        gap = b""
        if self._omitted:
            gap = b"\n".join([b"", *self._rescued, b"[%d bytes omitted]" % self._omitted, b""])
        data = self._kept[:_KEPT_BYTES] + gap + self._kept[_KEPT_BYTES:]
        return _COLORS.sub("", data.decode(errors="replace"))  # A project may force colours.
