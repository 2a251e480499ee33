"""Progress counting and display for many runs.

This module does not depend on Ray, so single-process commands use it too.
"""

from __future__ import annotations

import os
import shutil
import sys
import time
from dataclasses import dataclass

from agentraft_ray._protocol.records import needs_human
from agentraft_ray.result import RunResult

__all__ = ["Progress", "ProgressLine", "Tally"]

_TERMINAL_S = 0.5  # The interval between updates on a terminal.
_PLAIN_S = 10.0  # The interval between lines in a file or pipe.


@dataclass(frozen=True, slots=True)
class Progress:
    """A snapshot of the progress of `Cluster.map`.

    Attributes:
        done: The number of runs that have ended.
        failed: The number of ended runs that did not succeed.
        in_flight: The number of runs in progress.
        total: The number of tasks, or None if it is unknown.
        steps: The number of committed steps in the results so far.
        seconds: The elapsed time in seconds.
        waiting: The number of runs that are waiting for a human.
    """

    done: int
    failed: int
    in_flight: int
    total: int | None
    steps: int
    seconds: float
    waiting: int = 0


class Tally:
    """A counter of run results. `total` is the expected number, or None if unknown."""

    def __init__(self, total: int | None) -> None:
        self._total = total
        self._started = time.monotonic()
        self._done = self._failed = self._waiting = self._steps = 0

    def note(self, result: RunResult) -> None:
        """Count one result."""
        if result.is_parked and needs_human(result.waits, result.resume_at):
            self._waiting += 1
        else:
            self._done += 1
            self._failed += not result.success
        self._steps += result.verified_count

    def progress(self, in_flight: int, waiting: int = 0) -> Progress:
        """Return the current progress, given the active and waiting runs without a result yet."""
        seconds = time.monotonic() - self._started
        return Progress(
            self._done,
            self._failed,
            in_flight,
            self._total,
            self._steps,
            seconds,
            self._waiting + waiting,
        )


class ProgressLine:
    """A progress display on standard error.

    If standard error is not a terminal, or NO_COLOR or TERM=dumb is set, whole lines are written
    without control characters.
    """

    def __init__(self) -> None:
        wants_plain = bool(os.environ.get("NO_COLOR")) or os.environ.get("TERM", "dumb") in {
            "dumb",
            "unknown",
        }
        self._is_plain = wants_plain or not sys.stderr.isatty()
        self._shown_at = time.monotonic() if self._is_plain else 0.0

    def __call__(self, progress: Progress | str) -> None:
        """Show the progress, unless it was shown very recently."""
        if time.monotonic() - self._shown_at >= (_PLAIN_S if self._is_plain else _TERMINAL_S):
            self._show(progress)

    def end(self, progress: Progress | str) -> None:
        """Show the final progress and end the line."""
        self._show(progress)
        if not self._is_plain:
            sys.stderr.write("\n")

    def erase(self) -> None:
        """Clear the line so that a message can be printed. The next update redraws it."""
        if not self._is_plain:
            sys.stderr.write(f"\r{' ' * (shutil.get_terminal_size().columns - 1)}\r")

    def _show(self, progress: Progress | str) -> None:
        self._shown_at = time.monotonic()
        text = progress if isinstance(progress, str) else _text(progress)
        if self._is_plain:
            sys.stderr.write(f"{text}\n")
        else:
            width = shutil.get_terminal_size().columns - 1
            sys.stderr.write(f"\r{text[:width]:<{width}}")
        sys.stderr.flush()


def _text(progress: Progress) -> str:
    total = "" if progress.total is None else f"/{progress.total:,}"
    failed = f", {progress.failed:,} did not succeed" if progress.failed else ""
    rate = progress.steps / progress.seconds if progress.seconds else 0.0
    rest = f"{progress.in_flight:,} running, {rate:,.0f} steps/s, {progress.seconds:.0f} s"
    return f"{progress.done:,}{total} runs{failed}{_waiting(progress.waiting)}, {rest}"


def _waiting(number: int) -> str:
    if not number:
        return ""
    return f", {number:,} waiting for a human"
