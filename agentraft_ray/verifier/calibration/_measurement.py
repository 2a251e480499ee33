"""Runs a verifier on labelled cases, and reports proportions with confidence intervals."""

from __future__ import annotations

import asyncio
import math
import pkgutil
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace

from agentraft_ray.errors import InvalidConfig
from agentraft_ray.taxonomy import VerificationResult
from agentraft_ray.verifier.base import Verifier, ask
from agentraft_ray.verifier.calibration._cases import LabelledCase

__all__ = ["Proportion", "auroc", "verifier_at", "verify_cases"]

_Z = 1.959963984540054  # 95%, two-sided


@dataclass(frozen=True, slots=True)
class Proportion:
    """A proportion with its 95% Wilson score interval.

    See E. B. Wilson, JASA 22 (1927), 209-212.

    Attributes:
        count: The numerator.
        of: The total number of cases.
        groups: The number of independent groups. Cases in one group, such as several outputs for
            the same request, are correlated, so the interval conservatively uses this number as its
            sample size.

    >>> Proportion(8, 10)
    8/10 = 80.0% (49.0 to 94.3)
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
        return self._bounds()[0]

    @property
    def high(self) -> float:
        """The upper bound of the 95% interval."""
        return self._bounds()[1]

    def _bounds(self) -> tuple[float, float]:
        share, size = self.rate, min(self.of, self.groups or self.of)
        if share is None:
            return 0.0, 1.0
        spread = _Z * math.sqrt(share * (1 - share) / size + (_Z / (2 * size)) ** 2)
        middle, scale = share + _Z**2 / (2 * size), 1 + _Z**2 / size
        # At 0% and 100% the bound is exact, and must not suffer from rounding errors.
        low = 0.0 if self.count == 0 else max(0.0, (middle - spread) / scale)
        return low, 1.0 if self.count == self.of else min(1.0, (middle + spread) / scale)

    def __str__(self) -> str:
        if self.rate is None:
            return "no cases"
        return (
            f"{self.count}/{self.of} = {self.rate:.1%} ({100 * self.low:.1f} to "
            f"{100 * self.high:.1f})"
        )

    __repr__ = __str__


def auroc(right: Iterable[float], wrong: Sequence[float]) -> float:
    """Return the probability that a wrong output scores higher than a correct one.

    Ties count half. The result is NaN if either collection is empty.
    """
    ordered = sorted(right)
    pairs = len(ordered) * len(wrong)
    return (
        sum(bisect_left(ordered, score) + bisect_right(ordered, score) for score in wrong)
        / (2 * pairs)
        if pairs
        else math.nan
    )


async def verify_cases(
    verifier: Verifier,
    cases: Sequence[LabelledCase],
    max_concurrency: int = 8,
    deadline_s: float = 120.0,
    progress: Callable[[int, int], object] | None = None,
) -> list[VerificationResult]:
    """Verify each case, and return the verdicts in order.

    ``progress(finished, total)`` is called after each verdict.
    """
    if max_concurrency < 1:
        raise InvalidConfig(f"max_concurrency must be at least 1, got {max_concurrency}.")
    pending, verdicts = enumerate(cases), dict[int, VerificationResult]()

    async def work() -> None:
        for position, case in pending:
            verdicts[position] = await ask(verifier, replace(case.request, deadline_s=deadline_s))
            if progress is not None:
                progress(len(verdicts), len(cases))

    async with asyncio.TaskGroup() as workers:
        for _ in range(max_concurrency):
            workers.create_task(work())
    return [verdicts[position] for position in range(len(cases))]


def verifier_at(path: str) -> Verifier:
    """Import a verifier, or import a factory function and call it.

    Raises:
        InvalidConfig: The path cannot be imported, or does not yield a `Verifier`.
    """
    try:
        found = pkgutil.resolve_name(path)
    except (ValueError, ImportError, AttributeError) as problem:
        raise InvalidConfig(f"--verifier {path}: {problem}") from problem
    if not isinstance(found, Verifier) and callable(found):
        found = found()
    if not isinstance(found, Verifier):
        raise InvalidConfig(
            f"--verifier {path} must be a Verifier or a function that returns one, got "
            f"{type(found).__name__}."
        )
    return found
