"""The rule that adapts the number of rows in progress. It has no clock and no I/O.

Each round measures the latency of a sample of rows under one limit. By Little's law, throughput is
the limit divided by that latency. The limit moves in one direction while that pays, and then probes
both directions in turn. A refusal lowers the limit immediately.

There is no baseline of latency, which would be outdated whenever the fleet or the rows change. vLLM
queues requests instead of refusing them, so only a probe finds that a fleet has shrunk. Steps
report a refusal at once, because refused rows end last. After the first effect, the default ceiling
is the initial limit, because the systems that effects write to may not refuse excess load.
"""

import math
import statistics
from dataclasses import dataclass, field
from typing import NamedTuple

from agentraft_ray._batch_table.statuses import Bottleneck

INITIAL_CONCURRENCY = 100
_MAX_CONCURRENCY = 4_000  # The default ceiling bounds the memory of rows in progress.
_MIN_SAMPLE = 10
_SAMPLE = 50
_MIN_ROUND_S = 0.5
_QUORUM = 0.9  # A round does not wait for the slowest rows of its sample.
_FULL = 0.8  # The share of the limit that must be in use before the limit grows.
# The relative changes of the limit.
_MIN_STEP = 0.03
_PROBE_STEP = 0.25
_MAX_STEP = 0.5
_MEASURABLE_RATIO = 1.2  # The throughputs of closer limits differ mostly by chance.
# The least elasticity of throughput that justifies a higher limit. A limit that is 50 % higher
# must raise throughput by 5 %, or by 22 % if calls are near their timeouts.
_MIN_ELASTICITY = 0.12
_MIN_ELASTICITY_IF_SLOW = 0.5
_DEEPEST_CUT = 0.25  # The share of the limit that remains after a round of refusals.
_REST_ROUNDS = 4
_REST_ROUNDS_AT_CEILING = 8
_FUTILE_ROUNDS = 3  # Refusals that outlast the cuts of this many rounds do not depend on the load.
_MAX_TOLERATED_FOR_GROWTH = 0.1
_TOLERANCE_DECAY = 0.98


@dataclass(slots=True)
class _Round:
    """The rows that started under one limit.

    Attributes:
        burst: The number of first rows that are not sampled, because they meet a shorter queue
            than the limit causes.
        open: The start times of the sampled rows in progress.
    """

    limit: int
    burst: int = 0
    started_at: float | None = None
    open: dict[int, float] = field(default_factory=dict)
    latencies_s: list[float] = field(default_factory=list)
    refused: set[int] = field(default_factory=set)
    started: set[int] = field(default_factory=set)
    ended: int = 0
    peak: int = 0
    is_overloaded: bool = False
    is_slow: bool = False

    @property
    def size(self) -> int:
        return len(self.open) + len(self.latencies_s)


class _Level(NamedTuple):
    """The result of a round. `error` is the relative standard error of `rows_per_s`."""

    limit: int
    rows_per_s: float
    error: float
    is_slow: bool


def _can_compare(first: _Level, second: _Level) -> bool:
    return max(first.limit, second.limit) >= _MEASURABLE_RATIO * min(first.limit, second.limit)


def _is_worthwhile(lower: _Level, higher: _Level) -> bool:
    """Return True if the higher limit gains enough throughput."""
    gain = math.log(higher.rows_per_s / lower.rows_per_s)
    elasticity = _MIN_ELASTICITY_IF_SLOW if higher.is_slow else _MIN_ELASTICITY
    needed = elasticity * math.log(higher.limit / lower.limit)
    # If durations vary so much that this gain cannot be measured, the higher limit is preferred.
    doubt = max(0.0, math.hypot(lower.error, higher.error) - needed)
    return gain + doubt >= needed


class AdaptiveConcurrency:
    """A limit that follows throughput, and falls on refusals and timeouts.

    Args:
        max_concurrency: The user's ceiling, which is also the first limit, or None.
    """

    def __init__(self, max_concurrency: int | None) -> None:
        self.limit = max_concurrency or INITIAL_CONCURRENCY
        self.parts = 1  # The number of drivers that have an equal share of the batch's limits.
        self._is_explicit = max_concurrency is not None
        self._ceiling = max_concurrency or _MAX_CONCURRENCY
        self._ceiling_cause: Bottleneck = "max_concurrency"
        self._cause: Bottleneck = "ramp_up"
        self._running: set[int] = set()
        self._ever_refused: set[int] = set()  # Only rows that are still in progress.
        self._round = _Round(self.limit)
        self._cut_rounds: list[_Round] = []  # The rounds with refusals since the last growth.
        self._tolerated = 0.0  # A share of overloaded rows that lower limits did not remove.
        self._growth = _MAX_STEP
        self._is_rising = True  # The direction of the next step.
        self._rest = 0
        self._previous: _Level | None = None

    @property
    def bottleneck(self) -> Bottleneck:
        """The reason why the limit is not higher."""
        is_capped = self._cause in ("ramp_up", "latency") and self.limit == self._ceiling
        return self._ceiling_cause if is_capped else self._cause

    @property
    def _initial_limit(self) -> int:
        return INITIAL_CONCURRENCY // self.parts

    def split(self, parts: int) -> AdaptiveConcurrency:
        """Return the rule for each of several drivers that take over the present limit."""
        part = AdaptiveConcurrency(self._ceiling // parts if self._is_explicit else None)
        part.parts = parts
        part._begin(self.limit // parts)
        return part

    def note_effect(self) -> None:
        """Make the initial limit the ceiling, unless the user has chosen a ceiling."""
        if not self._is_explicit and self._ceiling_cause != "effects":
            self._ceiling = self._initial_limit
            self._ceiling_cause = "effects"
            self._cause = "ramp_up"
            self._previous = None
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
        if len(current.started) > current.burst and self._is_sampling(now):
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
            # A first refusal may come long after throughput has stopped rising.
            self._pause(is_rising=self._is_rising and self._cause == "overload")
            self._cause = "overload"
            self._growth = _MIN_STEP

    def note_slow_call(self) -> None:
        """Note a call that has come near its timeout."""
        self._round.is_slow = True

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
        burst = max(0, self.limit - len(self._running))
        self._round = _Round(self.limit, burst)

    def _next_limit(self, now: float) -> int:
        current = self._round
        self._tolerated *= _TOLERANCE_DECAY
        if current.is_overloaded:
            return self._after_refusals()
        if current.peak < _FULL * self.limit:
            self._cause = "input"
            self._previous = None
            return self.limit
        if self._cause == "input":
            self._cause = "ramp_up"
        level = self._measure(now)
        previous = self._previous
        self._previous = level
        if previous is not None and _can_compare(previous, level):
            has_grown = level.limit > previous.limit
            is_worthwhile = _is_worthwhile(*sorted([previous, level]))
            if not is_worthwhile:
                self._cause = "latency"
                self._growth = _PROBE_STEP
            elif has_grown and self._cause == "latency":
                self._cause = "ramp_up"
            if is_worthwhile != has_grown:
                self._pause(is_rising=not has_grown)
                return previous.limit
        if level.is_slow and not self._is_rising:
            self._rest = 0
        if self._rest:
            self._rest -= 1
            return self.limit
        if self._is_rising and self.limit == self._ceiling:
            self._cause = "ramp_up"
            self._pause(is_rising=False, rounds=_REST_ROUNDS_AT_CEILING)
            return self.limit
        return self._grow() if self._is_rising else self._shrink(level)

    def _measure(self, now: float) -> _Level:
        """Return the throughput of the round, without the slowest rows of its sample."""
        current = self._round
        ages_s = [now - started_at for started_at in current.open.values()]
        latencies_s = sorted([*current.latencies_s, *ages_s])
        latency_s = max(statistics.fmean(latencies_s[: math.ceil(_QUORUM * current.size)]), 1e-9)
        # The slowest rows count for the error, because another sample may have more of them.
        error = statistics.stdev(latencies_s) / math.sqrt(current.size) / latency_s
        return _Level(current.limit, current.limit / latency_s, error, current.is_slow)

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
            return min(rounds[0].limit, max(self.limit, self._initial_limit))
        if len(rounds) == 1:
            return self.limit
        # A row that waits to retry is silent, so only rows without any refusal count as served.
        lowest = math.ceil(_DEEPEST_CUT * self._round.limit)
        return max(lowest, self.limit - len(self._ever_refused))

    def _grow(self) -> int:
        if self._tolerated > _MAX_TOLERATED_FOR_GROWTH and self.limit >= self._initial_limit:
            return self.limit
        self._cut_rounds = []
        growth = self._growth
        if self._cause != "latency":
            self._growth = min(_MAX_STEP, 2 * growth)
        if growth == _MAX_STEP:  # Smaller steps only probe the known bottleneck.
            self._cause = "ramp_up"
        return math.ceil(self.limit * (1 + growth))

    def _shrink(self, level: _Level) -> int:
        # Below the initial limit, only calls near their timeouts are a reason to shrink.
        lowest = 1 if level.is_slow else min(self.limit, self._initial_limit)
        self._is_rising = self.limit == lowest
        if self._is_rising:
            return self._grow()
        return max(lowest, int(self.limit / (1 + _PROBE_STEP)))

    def _pause(self, *, is_rising: bool, rounds: int = _REST_ROUNDS) -> None:
        """Keep the limit for some rounds, and then probe in this direction."""
        self._is_rising = is_rising
        self._rest = rounds
        self._previous = None
