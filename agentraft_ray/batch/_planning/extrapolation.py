"""The estimate of a total cost from the sizes and costs of some rows.

This is the regression estimator of survey sampling (W. G. Cochran, Sampling Techniques, 3rd
edition, chapter 7).

The size is in bytes, because counting pages would open each PDF. Three additions suit small
samples. The first rows are left out of the fit, because they fill the prompt cache. The variance
includes one expensive row, because a sample may lack retries. The slope is drawn towards half of
the proportional one, as far as the sizes leave it open.
"""

import math
from collections.abc import Sequence
from statistics import fmean
from typing import NamedTuple

from agentraft_ray._util.intervals import critical_t
from agentraft_ray.batch._reading.input import Inputs

MIN_POINTS = 3
_WARM_UP_ROWS = 10  # The first rows of a command fill the prompt caches.


class Point(NamedTuple):
    """The input size of a finished row in bytes, and its cost in any unit."""

    size: int
    cost: float


class Total(NamedTuple):
    """An estimated total with its 95 % prediction interval."""

    value: float
    low: float
    high: float


class _Line:
    """The cost of a row as a linear function of its size."""

    def __init__(self, points: Sequence[Point]) -> None:
        self.count = len(points)
        self.mean_size = fmean(point.size for point in points)
        self.mean_cost = fmean(point.cost for point in points)
        self._proportional = self.mean_cost / self.mean_size
        centered = [(size - self.mean_size, cost - self.mean_cost) for size, cost in points]
        spread = sum(size * size for size, _ in centered)
        product = sum(size * cost for size, cost in centered)
        fitted = product / spread if spread else 0.0
        squares = sum((cost - fitted * size) ** 2 for size, cost in centered)
        # One added row of twice the mean cost stands for the retries that a sample may lack.
        self.variance = (squares + self.mean_cost**2) / (self.count - 1)
        # If the sizes hardly differ, the cost may be anything from constant to proportional.
        prior = self._proportional / 2
        weight = self.variance / prior**2
        self.slope = max(0.0, (product + weight * prior) / (spread + weight))
        self.slope_variance = self.variance / (spread + weight)

    def cost_at(self, size: float) -> float:
        """Return the expected cost of a row, which is positive."""
        slope = self.slope
        if size < self.mean_size:
            slope = min(slope, self._proportional)
        return self.mean_cost + slope * (size - self.mean_size)


def extrapolate(points: Sequence[Point], inputs: Inputs) -> Total | None:
    """Return the total cost of `inputs`, or None if the points show no cost.

    Args:
        points: At least `MIN_POINTS` finished rows, in the order in which they have started.
        inputs: At least one row.

    >>> points = [Point(size, 2.0 * size) for size in range(100, 1_100, 10)]
    >>> [round(value, -4) for value in extrapolate(points, Inputs(1_000, 3_000_000))]
    [5990000.0, 5710000.0, 6290000.0]
    """
    warm_up = points[: min(_WARM_UP_ROWS, len(points) // 4)]
    steady = points[len(warm_up) :]
    if not any(point.cost for point in steady):
        return None
    line = _Line(steady)
    size = inputs.size / inputs.rows
    row_cost = line.cost_at(size)
    # The next command starts with empty caches again.
    excess = sum(point.cost - line.cost_at(point.size) for point in warm_up[: inputs.rows])
    value = inputs.rows * row_cost + max(0.0, excess)
    of_rows = line.variance / line.mean_cost**2 * (1 / line.count + 1 / inputs.rows)
    of_slope = line.slope_variance * ((size - line.mean_size) / row_cost) ** 2
    # On a logarithmic scale, the interval stays positive, and is skewed like the costs.
    margin = critical_t(line.count - 1) * math.log1p(math.sqrt(of_rows + of_slope))
    return Total(value, value * math.exp(-margin), value * math.exp(margin))
