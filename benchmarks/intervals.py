"""Estimates with 95 % confidence intervals for data whose cases are correlated within groups."""

from __future__ import annotations

import math
import random
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple, TypeVar

from agentraft_ray.verifier.calibration._measurement import auroc
from benchmarks.terminal import Interval, wilson

__all__ = ["Rate", "auroc", "bootstrap", "grouped", "rate"]

T = TypeVar("T")


class Rate(NamedTuple):
    """A number of hits among all cases, with a 95 % interval."""

    hits: int
    total: int
    interval: Interval

    def __str__(self) -> str:
        estimate, low, high = (100 * value for value in self.interval)
        return (
            f"{self.hits}/{self.total} = {estimate:.1f}% [{low:.0f}, {high:.0f}]"
            if self.total
            else "-"
        )


def grouped(pairs: Iterable[tuple[str, T]]) -> dict[str, list[T]]:
    """Return the values of each key, sorted by key."""
    groups = defaultdict(list)
    for key, value in pairs:
        groups[key].append(value)
    return dict(sorted(groups.items()))


def bootstrap(
    statistic: Callable[[Sequence[T]], float], groups: Sequence[T], resamples: int = 1_000
) -> Interval:
    """Return a statistic of the groups with its 95 % percentile bootstrap interval.

    Resamples for which the statistic is NaN are skipped.
    """
    if not groups or math.isnan(estimate := statistic(groups)):
        return Interval(math.nan, math.nan, math.nan)
    generator = random.Random(0)
    samples = (statistic(generator.choices(groups, k=len(groups))) for _ in range(resamples))
    values = sorted(value for value in samples if not math.isnan(value))
    tail = len(values) // 40
    return Interval(estimate, values[tail], values[-tail - 1])


def rate(cases: Iterable[tuple[str, bool]]) -> Rate:
    """Return the hit rate of `(group, is_hit)` cases.

    The interval covers both the Wilson interval and a bootstrap that resamples whole groups.
    """
    counts = [(sum(hits), len(hits)) for hits in grouped(cases).values()]
    hits, total = sum(count for count, _ in counts), sum(size for _, size in counts)
    interval = wilson(hits, total)
    if not total:
        return Rate(0, 0, interval)
    clustered = bootstrap(
        lambda sample: sum(count for count, _ in sample) / sum(size for _, size in sample), counts
    )
    return Rate(
        hits,
        total,
        Interval(
            interval.estimate, min(interval.low, clustered.low), max(interval.high, clustered.high)
        ),
    )
