"""The progress of many runs, counted and shown. Knows nothing of Ray: commands that run in one
process show it too.
"""

from __future__ import annotations

import os
import shutil
import sys
import time
from dataclasses import dataclass

from agentraft_ray._protocol.records import needs_people
from agentraft_ray.result import RunResult

__all__ = ["Progress", "ProgressLine", "Tally"]

_TERMINAL_S = 0.5  # between two changes of the line
_PLAIN_S = 10.0  # between two lines in a file or a pipe


@dataclass(frozen=True, slots=True)
class Progress:
    """How far a `map` has come: `done` runs have ended, `failed` of them without success; `waiting`
    ones wait for a person.

    `total` is None if the number of tasks is unknown; `steps` = committed ones.
    """

    done: int
    failed: int
    under_way: int
    total: int | None
    steps: int
    seconds: float
    waiting: int = 0


class Tally:
    """Counts results. `total` = how many there will be, None if unknown."""

    def __init__(self, total: int | None) -> None:
        self._total = total
        self._started = time.monotonic()
        self._done = self._failed = self._waiting = self._steps = 0

    def note(self, result: RunResult) -> None:
        """Count one more."""
        if result.is_parked and needs_people(result.waits, result.resume_at):
            self._waiting += 1
        else:
            self._done += 1
            self._failed += not result.success
        self._steps += result.verified_count

    def progress(self, under_way: int, waiting: int = 0) -> Progress:
        """The progress now, with runs that are in progress, and others that wait for a person and
        have no result yet.
        """
        seconds = time.monotonic() - self._started
        return Progress(
            self._done,
            self._failed,
            under_way,
            self._total,
            self._steps,
            seconds,
            self._waiting + waiting,
        )


class ProgressLine:
    """Shows progress on standard error. Where that is no terminal, or one that asks for plain text
    (NO_COLOR, TERM=dumb), it writes whole lines without control characters.
    """

    def __init__(self) -> None:
        wants_plain = bool(os.environ.get("NO_COLOR")) or os.environ.get("TERM", "dumb") in {
            "dumb",
            "unknown",
        }
        self._is_plain = wants_plain or not sys.stderr.isatty()
        self._shown_at = time.monotonic() if self._is_plain else 0.0

    def __call__(self, progress: Progress | str) -> None:
        """Show how far it is, if the last time was long enough ago."""
        if time.monotonic() - self._shown_at >= (_PLAIN_S if self._is_plain else _TERMINAL_S):
            self._show(progress)

    def end(self, progress: Progress | str) -> None:
        """Show how it ended."""
        self._show(progress)
        if not self._is_plain:
            sys.stderr.write("\n")

    def erase(self) -> None:
        """Make room for a message. The next update shows the line again."""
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
    rest = f"{progress.under_way:,} running, {rate:,.0f} steps/s, {progress.seconds:.0f} s"
    return f"{progress.done:,}{total} runs{failed}{_waiting(progress.waiting)}, {rest}"


def _waiting(number: int) -> str:
    if not number:
        return ""
    return f", {number:,} {'waits' if number == 1 else 'wait'} for a person"
