"""The progress of many runs, as counts and as text."""

from __future__ import annotations

import time
from dataclasses import dataclass

from agentraft_ray._protocol.records import needs_human
from agentraft_ray.result import RunResult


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


def progress_text(progress: Progress) -> str:
    """Return one line with the counts of runs, the rate and the elapsed time."""
    total = "" if progress.total is None else f"/{progress.total:,}"
    failed = f", {progress.failed:,} did not succeed" if progress.failed else ""
    rate = progress.steps / progress.seconds if progress.seconds else 0.0
    rest = f"{progress.in_flight:,} running, {rate:,.0f} steps/s, {progress.seconds:.0f} s"
    return f"{progress.done:,}{total} runs{failed}{_waiting(progress.waiting)}, {rest}"


def _waiting(number: int) -> str:
    if not number:
        return ""
    return f", {number:,} waiting for a human"
