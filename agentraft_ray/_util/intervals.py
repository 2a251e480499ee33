"""95 % confidence intervals for independent and clustered samples.

The intervals of rates generalize the Clopper-Pearson interval, and equal it for independent
observations. A bound is a quantile of a beta distribution that has the mean and variance of the
sample after one observation of the unfavorable kind is added (Tiwari, Clegg and Zou, Statistical
Methods in Medical Research 15 (2006), 547-569). The added observation keeps the coverage when
errors are so rare that the sample has none.

Comparisons of evaluations add no unfavorable task, which would hide even a change that occurs in
every one of a dozen tasks.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

_TAIL = 0.025
_MAX_TERMS = 10_000


@dataclass(frozen=True, slots=True)
class Estimate:
    """A statistic, such as a rate or a difference of rates, with its 95 % confidence interval.

    Attributes:
        value: The estimate, or None if there are too few observations. Rates are fractions.
        low: The lower bound.
        high: The upper bound.
    """

    value: float | None
    low: float
    high: float

    def __str__(self) -> str:
        return (
            "-"
            if self.value is None
            else f"{percent(self.value)} % ({percent(self.low)} to {percent(self.high)})"
        )


@dataclass(frozen=True, slots=True)
class Proportion:
    """A proportion with its exact 95% confidence interval.

    See C. J. Clopper and E. S. Pearson, Biometrika 26 (1934), 404-413.

    Attributes:
        count: The numerator.
        of: The total number of cases.
        groups: The number of independent groups. Cases in one group, such as several outputs for
            the same request, are correlated, so the interval conservatively uses this number as its
            sample size.

    Examples:
        >>> Proportion(8, 10)
        8/10 = 80.0% (44.4 to 97.5)
    """

    count: int
    of: int
    groups: int | None = None

    @property
    def rate(self) -> float | None:
        """The proportion from 0 to 1, or None if there are no cases."""
        return self.count / self.of if self.of else None

    @property
    def low(self) -> float:
        """The lower bound of the 95% interval."""
        return self.estimate.low

    @property
    def high(self) -> float:
        """The upper bound of the 95% interval."""
        return self.estimate.high

    @property
    def estimate(self) -> Estimate:
        """The rate and both bounds."""
        if self.rate is None:
            return Estimate(None, 0.0, 1.0)
        size = min(self.of, self.groups or self.of)
        hits = size * self.rate
        misses = size * (1 - self.rate)
        return Estimate(
            self.rate,
            _beta_quantile(_TAIL, hits, misses + 1) if hits else 0.0,
            _beta_quantile(1 - _TAIL, hits + 1, misses) if misses else 1.0,
        )

    def __str__(self) -> str:
        if self.rate is None:
            return "no cases"
        return (
            f"{self.count}/{self.of} = {self.rate:.1%} ({100 * self.low:.1f} to "
            f"{100 * self.high:.1f})"
        )

    __repr__ = __str__


def percent(rate: float) -> str:
    """Return a rate in percent, without a unit. Only 0 and 1 are shown as 0 and 100.

    >>> [percent(rate) for rate in (0, 0.00012, 0.004, 0.123, 0.9999, 1)]
    ['0', '0.012', '0.4', '12.3', '99.9', '100']
    """
    if rate in (0, 1, -1):
        return str(round(100 * rate))
    if abs(rate) < 0.001:
        return f"{100 * rate:.{1 - math.floor(math.log10(abs(100 * rate)))}f}".rstrip("0")
    return f"{max(-99.9, min(100 * rate, 99.9)):.1f}"


def clustered_rate(observations: Iterable[tuple[str, bool]]) -> Estimate:
    """Return the share of true values among ``(cluster, value)`` pairs.

    The interval assumes only that whole clusters are independent.
    """
    return rate_of_clusters(_totals(observations))


def rate_of_clusters(clusters: Sequence[tuple[int, int]]) -> Estimate:
    """Return `clustered_rate`, given the number of true values and the size of each cluster."""
    if not clusters:
        return Estimate(None, 0.0, 1.0)
    hits, size = map(sum, zip(*clusters, strict=True))
    # The expected size of the cluster that a randomly chosen observation belongs to.
    typical = sum(count**2 for _, count in clusters) / size
    low = _quantile(_TAIL, *_ratio_moments([*clusters, (0, typical)]))
    high = _quantile(1 - _TAIL, *_ratio_moments([*clusters, (typical, typical)]))
    return Estimate(hits / size, min(low, hits / size), max(high, hits / size))


def clustered_change(differences: Iterable[tuple[str, int]]) -> Estimate:
    """Return the mean of paired differences (-1, 0 or 1), with a cluster-robust t interval.

    The variance includes one extra difference of each sign, so that it is never zero.
    """
    clusters = _totals(differences)
    if not clusters:
        return Estimate(None, -1.0, 1.0)
    total, size = map(sum, zip(*clusters, strict=True))
    mean = total / size
    freedom = len(clusters) - 1
    if not freedom:
        return Estimate(mean, -1.0, 1.0)
    squares = (
        2 + sum((hits - mean * count) ** 2 for hits, count in clusters) * len(clusters) / freedom
    )
    margin = critical_t(freedom) * math.sqrt(squares) / size
    return Estimate(mean, max(-1.0, mean - margin), min(1.0, mean + margin))


def sign_test(gained: int, lost: int) -> float:
    """Return the two-sided p-value of McNemar's exact test, given the discordant pairs.

    >>> round(sign_test(9, 1), 4), sign_test(0, 0)
    (0.0215, 1.0)
    """
    fewer = min(gained, lost)
    more = max(gained, lost)
    return 1.0 if fewer == more else min(1.0, 2 * _beta_cdf(0.5, more, fewer + 1))


def paired_change(gained: int, lost: int, labelled: int, differing: int, rows: int) -> Estimate:
    """Return the change of a rate between two versions, from a sample of the rows that differ.

    The change is the share of discordant rows times their balance. Each factor has an exact
    interval, and they are combined by recovering their variances (Zou and Donner, Statistics in
    Medicine 27 (2008), 1693-1702). The interval excludes 0 exactly if `sign_test` is below 0.05.

    Args:
        gained: The labelled rows that count towards the rate only in the new version.
        lost: The labelled rows that count only in the old version.
        labelled: The number of random rows that were labelled, among those that differ.
        differing: The number of rows that differ.
        rows: The number of all rows.

    >>> print(paired_change(50, 20, 80, 600, 3000))
    7.5 % (3.2 to 11.9)
    """
    if not labelled:
        bound = Proportion(differing, rows).high
        return Estimate(None if differing or not rows else 0.0, -bound, bound)
    discordant = gained + lost
    # A draw of all rows would have needed this many rows to find the labelled rows.
    equivalent = round(rows * labelled / differing)
    share = Proportion(discordant * differing, rows * labelled, equivalent).estimate
    balance = Proportion(gained, discordant).estimate
    rate = share.value or 0.0
    middle = 2 * balance.value - 1 if balance.value is not None else 0.0

    def margin(bound: float, *, is_outward: bool) -> float:
        error = share.high - rate if is_outward else rate - share.low
        return math.hypot(rate * (bound - middle), bound * error)

    low = 2 * balance.low - 1
    high = 2 * balance.high - 1
    value = rate * middle
    return Estimate(
        value,
        max(-1.0, value - margin(low, is_outward=low < 0)),
        min(1.0, value + margin(high, is_outward=high > 0)),
    )


def critical_t(freedom: int) -> float:
    """Return the half-width of Student's t interval in standard errors, by degrees of freedom."""
    return math.sqrt(freedom * (1 / _beta_quantile(2 * _TAIL, freedom / 2, 0.5) - 1))


def _totals(observations: Iterable[tuple[str, int]]) -> list[tuple[int, int]]:
    values = defaultdict(list)
    for cluster, value in observations:
        values[cluster].append(value)
    return [(sum(found), len(found)) for found in values.values()]


def _ratio_moments(clusters: Sequence[tuple[float, float]]) -> tuple[float, float]:
    hits, size = map(sum, zip(*clusters, strict=True))
    mean = hits / size
    return mean, sum((found - mean * count) ** 2 for found, count in clusters) / size**2 * len(
        clusters
    ) / (len(clusters) + 1)


def _quantile(level: float, mean: float, variance: float) -> float:
    """Return a quantile of the beta distribution with this mean and variance."""
    if variance <= 0 or not 0 < mean < 1:
        return min(1.0, mean)
    size = mean * (1 - mean) / variance - 1
    return _beta_quantile(level, mean * size, (1 - mean) * size) if size > 0 else float(level > 0.5)


def _beta_quantile(level: float, a: float, b: float) -> float:
    low = 0.0
    high = 1.0
    for _ in range(32):
        middle = (low + high) / 2
        low, high = (middle, high) if _beta_cdf(middle, a, b) < level else (low, middle)
    return (low + high) / 2


def _beta_cdf(x: float, a: float, b: float) -> float:
    """Return the regularized incomplete beta function, from its continued fraction.

    The formula is DLMF 8.17.22. SciPy is not used because it is too large for the core install.
    """
    if x > (a + 1) / (a + b + 2):
        return 1 - _beta_fraction(1 - x, b, a)
    return _beta_fraction(x, a, b)


def _beta_fraction(x: float, a: float, b: float) -> float:
    value = math.exp(
        a * math.log(x)
        + b * math.log1p(-x)
        + math.lgamma(a + b)
        - math.lgamma(a + 1)
        - math.lgamma(b)
    )
    numerator, denominator = 1.0, 0.0  # ratios of successive convergents, as in Lentz's method
    for step in range(1, _MAX_TERMS):
        m = step // 2
        term = (
            x
            * (-(a + m) * (a + b + m) if step % 2 else m * (b - m))
            / ((a + step - 1) * (a + step))
        )
        numerator = 1 + term / numerator
        denominator = 1 / (1 + term * denominator)
        value /= numerator * denominator
        if step % 2 and abs(numerator * denominator - 1) < 1e-10:
            break
    return value


def excess_p_value(sample: tuple[int, int], baseline: tuple[int, int]) -> float:
    """Return the p-value of Fisher's exact test that a sample has a higher rate than a baseline.

    Each argument is a count and a total.

    >>> round(excess_p_value((3, 4), (1, 4)), 3)
    0.243
    """
    count, total = sample
    baseline_count, baseline_total = baseline
    counted = count + baseline_count
    log_all = _log_binomial(total + baseline_total, counted)
    # A higher count in the sample is a lower one in the baseline, which has fewer terms.
    terms = (
        _log_binomial(baseline_total, lower) + _log_binomial(total, counted - lower) - log_all
        for lower in range(max(0, counted - total), baseline_count + 1)
    )
    return min(1.0, sum(map(math.exp, terms)))


def mean_excess_p_value(
    sample: tuple[int, int, int], baseline: tuple[int, int, int], limit: int
) -> float:
    """Return the approximate p-value that a sample has a higher mean than a baseline.

    A pooled z-test gives far too small values if rare large values cause most of the variance. This
    test takes its z from the exponent of Bennett's inequality (1962), which assumes the most skewed
    distribution with the pooled variance. Both agree for large samples.

    Args:
        sample: The number of values, their sum, and the sum of their squares.
        baseline: The same numbers for the baseline.
        limit: The highest possible value. The lowest is 0.

    >>> round(mean_excess_p_value((100, 60, 60), (100, 50, 50), 1), 3)
    0.081
    """
    size, total, squares = map(int.__add__, sample, baseline, strict=False)
    mean = total / size
    share = sample[0] / size
    excess = sample[1] - share * total
    variance = (squares - total**2 / size) * share * (1 - share)  # of the excess
    if variance <= 0 or excess <= 0:
        return 1.0
    jump = max((limit - mean) * (1 - share), mean * share)  # The most that one value can add.
    ratio = jump * excess / variance
    exponent = variance / jump**2 * ((1 + ratio) * math.log1p(ratio) - ratio)
    return math.erfc(math.sqrt(max(0.0, exponent))) / 2


def _log_binomial(total: int, count: int) -> float:
    return math.lgamma(total + 1) - math.lgamma(count + 1) - math.lgamma(total - count + 1)


def certified_count(total: int, rate: float, risk: float) -> int:
    """Return the highest count in a sample that shows a rate below `rate`, or -1 if none does.

    This is the one-sided exact binomial test.

    >>> certified_count(300, 0.05, 0.05), certified_count(50, 0.05, 0.05)
    (8, -1)
    """
    tail = 0.0
    for count in range(total + 1):
        log_sequence = count * math.log(rate) + (total - count) * math.log1p(-rate)
        tail += math.exp(_log_binomial(total, count) + log_sequence)
        if tail > risk:
            return count - 1
    return total
