"""The rule that adapts the number of rows in progress. It has no clock and no I/O.

Each round measures the rows that start first under a limit. By Little's law, throughput is the
limit divided by their latency, so it grows with the limit while latency stays level. A refusal
lowers the limit immediately. See decision 0090.
"""

from __future__ import annotations

import math
import statistics
from dataclasses import dataclass, field
from typing import NamedTuple

from agentraft_ray.checkpoint._batches.statuses import Bottleneck

__all__ = ["INITIAL_CONCURRENCY", "AdaptiveConcurrency"]


INITIAL_CONCURRENCY = 100
_MAX_CONCURRENCY = 4_000  # The default ceiling bounds the memory of rows in progress.
_MIN_SAMPLE = 10
_SAMPLE = 50
_MIN_ROUND_S = 0.5
_QUORUM = 0.9  # A round does not wait for the slowest rows of its sample.
_FULL = 0.8  # The share of the limit that must be in use before the limit grows.
_MIN_GROWTH = 0.03
_MAX_GROWTH = 0.5
_LATENCY_CUT = 0.75
_DEEPEST_CUT = 0.25  # The share of the limit that remains after a round of refusals.
# Multiples of the baseline.
_LEVEL_LATENCY = 1.25
_HIGH_LATENCY = 1.6
_REST_ROUNDS = 4
_FUTILE = 0.6  # Cuts are undone if they leave this share of the throughput and bring no relief.
_FUTILE_ROUNDS = 3  # Refusals that outlast the cuts of this many rounds do not depend on the load.
_MAX_TOLERATED_FOR_GROWTH = 0.1
_TOLERANCE_DECAY = 0.98


@dataclass(slots=True)
class _Round:
    """The rows that started under one limit. `open` has the start times of sampled rows."""

    limit: int
    started_at: float | None = None
    open: dict[int, float] = field(default_factory=dict)
    latencies_s: list[float] = field(default_factory=list)
    refused: set[int] = field(default_factory=set)
    started: set[int] = field(default_factory=set)
    ended: int = 0
    peak: int = 0
    is_overloaded: bool = False

    @property
    def size(self) -> int:
        return len(self.open) + len(self.latencies_s)


class _Level(NamedTuple):
    limit: int
    rows_per_s: float


class AdaptiveConcurrency:
    """A limit that grows with throughput, and falls on refusals, timeouts and rising latency.

    Args:
        max_concurrency: The user's ceiling, which is also the first limit, or None.
    """

    def __init__(self, max_concurrency: int | None) -> None:
        self.limit = max_concurrency or INITIAL_CONCURRENCY
        self._is_explicit = max_concurrency is not None
        self._ceiling = max_concurrency or _MAX_CONCURRENCY
        self._ceiling_cause: Bottleneck = "max_concurrency"
        self._cause: Bottleneck = "ramp_up"
        self._running: set[int] = set()
        self._ever_refused: set[int] = set()  # Only rows that are still in progress.
        self._round = _Round(self.limit)
        self._cut_rounds: list[_Round] = []  # The rounds with refusals since the last growth.
        self._baseline_s = math.inf
        self._tolerated = 0.0  # A share of overloaded rows that lower limits did not remove.
        self._growth = _MAX_GROWTH
        self._rest = 0
        self._before_growth: int | None = None
        self._before_cuts: _Level | None = None

    @property
    def bottleneck(self) -> Bottleneck:
        """The reason why the limit is not higher."""
        is_capped = self._cause == "ramp_up" and self.limit == self._ceiling
        return self._ceiling_cause if is_capped else self._cause

    def note_effect(self) -> None:
        """Make the initial limit the ceiling, unless the user has chosen a ceiling."""
        if not self._is_explicit and self._ceiling_cause != "effects":
            self._ceiling = INITIAL_CONCURRENCY
            self._ceiling_cause = "effects"
            self._cause = "ramp_up"
            self._before_growth = None
            self._before_cuts = None
            self._cut_rounds = []
            self._begin(self.limit)

    def start(self, row: int, now: float) -> None:
        """Note that a row has started. `now` is a monotonic time in seconds."""
        self._running.add(row)
        current = self._round
        current.started.add(row)
        current.peak = max(current.peak, len(self._running))
        if current.started_at is None:
            current.started_at = now
        if self._is_sampling(now):
            current.open[row] = now

    def refuse(self, row: int) -> None:
        """Note a row's refused or timed-out call, and limit the rows to those being served."""
        current = self._round
        if row not in self._running or row in current.refused:
            return
        current.refused.add(row)
        self._ever_refused.add(row)
        current.peak = max(current.peak, len(self._running))
        excess = len(current.refused) - math.ceil(
            self._tolerated * max(current.limit, len(current.started))
        )
        if excess > 0:
            lowest = math.ceil(_DEEPEST_CUT * current.limit)
            self.limit = min(self.limit, max(lowest, current.peak - excess))
            current.is_overloaded = True
            self._slow_down("overload")

    def was_refused(self, row: int) -> bool:
        """Return True if a row is in progress, and `refuse` has been called for it."""
        return row in self._ever_refused

    def end(self, row: int, now: float) -> None:
        """Note that a row has ended or waits for a human."""
        if row not in self._running:
            return
        self._running.remove(row)
        self._ever_refused.discard(row)
        current = self._round
        current.ended += current.started_at is not None
        if (started_at := current.open.pop(row, None)) is not None:
            current.latencies_s.append(now - started_at)
        if not self._is_sampling(now) and (
            len(current.latencies_s) >= _QUORUM * current.size
            or current.ended >= 2 * self.limit + current.size
        ):
            self._begin(self._next_limit(now))

    def discard(self, row: int) -> None:
        """Forget a row that was interrupted, unless it has ended."""
        self._running.discard(row)
        self._ever_refused.discard(row)
        self._round.open.pop(row, None)

    def _is_sampling(self, now: float) -> bool:
        current = self._round
        return (
            current.started_at is None
            or now - current.started_at < _MIN_ROUND_S
            or current.size < max(_MIN_SAMPLE, min(_SAMPLE, self.limit), self.limit // 3)
        )

    def _begin(self, limit: int) -> None:
        self.limit = min(limit, self._ceiling)
        self._round = _Round(self.limit)

    def _next_limit(self, now: float) -> int:
        current = self._round
        latencies_s = [*current.latencies_s, *(now - at for at in current.open.values())]
        latency_s = max(statistics.fmean(latencies_s), 1e-9)
        # Two standard errors keep random durations from looking like a rise.
        least_s = latency_s - 2 * statistics.stdev(latencies_s) / math.sqrt(current.size)
        before_growth = self._before_growth
        self._before_growth = None
        self._tolerated *= _TOLERANCE_DECAY
        if current.is_overloaded:
            return self._after_refusals()
        # Latency alone never lowers the limit below its initial value.
        if self.limit <= INITIAL_CONCURRENCY or self._baseline_s == math.inf:
            self._baseline_s = latency_s
        elif latency_s < self._baseline_s:
            self._baseline_s = (self._baseline_s + latency_s) / 2
        if least_s > _HIGH_LATENCY * self._baseline_s:
            self._slow_down("latency")
            return max(INITIAL_CONCURRENCY, before_growth or self._cut(latency_s))
        self._before_cuts = None
        if least_s > _LEVEL_LATENCY * self._baseline_s:
            self._cause = "latency"
        elif current.peak < _FULL * self.limit:
            self._cause = "input"
        elif self._rest:
            self._rest -= 1
        elif self._tolerated <= _MAX_TOLERATED_FOR_GROWTH or self.limit < INITIAL_CONCURRENCY:
            return self._grow()
        return self.limit

    def _after_refusals(self) -> int:
        """Return the lowered limit, or the earlier limit if repeated cuts brought no relief."""
        rounds = self._cut_rounds = [*self._cut_rounds, self._round]
        # The refusals of older rows are no evidence against a round's limit.
        if sum(bool(r.refused & r.started) for r in rounds) > _FUTILE_ROUNDS:
            share = sum(len(r.refused) for r in rounds[1:]) / sum(
                len(r.started) for r in rounds[1:]
            )
            self._tolerated = 2 * share
            self._cut_rounds = []
            if self._tolerated <= _MAX_TOLERATED_FOR_GROWTH:
                return rounds[0].limit
            return min(rounds[0].limit, max(self.limit, INITIAL_CONCURRENCY))
        if len(rounds) == 1:
            return self.limit
        # A row that waits to retry is silent, so only rows without any refusal count as served.
        lowest = math.ceil(_DEEPEST_CUT * self._round.limit)
        return max(lowest, self.limit - len(self._ever_refused))

    def _grow(self) -> int:
        self._cut_rounds = []
        growth = self._growth
        self._growth = min(_MAX_GROWTH, 2 * self._growth)
        if growth == _MAX_GROWTH:  # Smaller steps only probe the known bottleneck.
            self._cause = "ramp_up"
        if self.limit < self._ceiling:
            self._before_growth = self.limit
        return math.ceil(self.limit * (1 + growth))

    def _slow_down(self, cause: Bottleneck) -> None:
        self._cause = cause
        self._growth = _MIN_GROWTH
        self._rest = _REST_ROUNDS

    def _cut(self, latency_s: float) -> int:
        """Return a lower limit, or the earlier limit if the load was not the cause."""
        level = _Level(self.limit, self.limit / latency_s)
        before = self._before_cuts = self._before_cuts or level
        if level.rows_per_s < _FUTILE * before.rows_per_s:
            self._baseline_s = latency_s
            self._before_cuts = None
            return before.limit
        return int(self.limit * _LATENCY_CUT)
