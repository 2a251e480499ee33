"""Runs a verifier on labelled cases, and reports shares with confidence intervals."""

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

__all__ = ["Proportion", "auroc", "verdicts_about", "verifier_at"]

_Z = 1.959963984540054  # 95%, two-sided


@dataclass(frozen=True, slots=True)
class Proportion:
    """`count` of `of` cases, with Wilson's 95% score interval (E. B. Wilson, JASA 22 (1927),
    209-212).

    Cases of one group, such as several outputs for the same request, say little more than one of
    them; with fewer `groups` than cases the interval is that of so many cases, which is the widest
    that it can be.

    >>> Proportion(8, 10)
    8/10 = 80.0% (49.0 to 94.3)
    """

    count: int
    of: int
    groups: int | None = None

    @property
    def rate(self) -> float | None:
        """The share, None of nothing."""
        return self.count / self.of if self.of else None

    @property
    def low(self) -> float:
        """The lower bound."""
        return self._bounds()[0]

    @property
    def high(self) -> float:
        """The upper bound."""
        return self._bounds()[1]

    def _bounds(self) -> tuple[float, float]:
        share, size = self.rate, min(self.of, self.groups or self.of)
        if share is None:
            return 0.0, 1.0
        spread = _Z * math.sqrt(share * (1 - share) / size + (_Z / (2 * size)) ** 2)
        middle, scale = share + _Z**2 / (2 * size), 1 + _Z**2 / size
        # At the ends the bound is exact; rounding must not change it there.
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
    """Return the probability that a wrong output scores higher than a right one. Ties count half;
    NaN without both kinds.
    """
    ordered = sorted(right)
    pairs = len(ordered) * len(wrong)
    return (
        sum(bisect_left(ordered, score) + bisect_right(ordered, score) for score in wrong)
        / (2 * pairs)
        if pairs
        else math.nan
    )


async def verdicts_about(
    verifier: Verifier,
    cases: Sequence[LabelledCase],
    max_concurrency: int = 8,
    deadline_s: float = 120.0,
    progress: Callable[[int, int], object] | None = None,
) -> list[VerificationResult]:
    """Return the verdict on each case, in order. Call ``progress(finished, total)`` after each one."""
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
    """The verifier at an import path, or what a function there makes. Raises InvalidConfig for
    anything else.
    """
    try:
        found = pkgutil.resolve_name(path)
    except (ValueError, ImportError, AttributeError) as problem:
        raise InvalidConfig(f"--verifier {path}: {problem}") from problem
    if not isinstance(found, Verifier) and callable(found):
        found = found()
    if not isinstance(found, Verifier):
        raise InvalidConfig(f"--verifier {path} is a {type(found).__name__}, not a Verifier")
    return found
