"""Split conformal thresholds, computed from the scores of correct outputs alone.

Outputs of one group share the weight of one example (Lee, Barber and Willett, "Distribution-free
inference with hierarchical data", arXiv:2306.06342). With one output per group, the threshold is
the ``ceil((n + 1) * (1 - rate))``-th lowest of n scores.
"""

from collections.abc import Collection, Sequence
from fractions import Fraction

from agentraft_ray.taxonomy import MAX_SCORE


def conformal_threshold(groups: Collection[Sequence[float]], rate: float) -> float:
    """Return the lowest threshold that a new score exceeds with probability at most `rate`.

    A score equal to the threshold passes, so ties can only lower the rate. With too few groups the
    result is `MAX_SCORE`.

    >>> conformal_threshold([[n / 100] for n in range(1, 20)], 0.1)
    0.18
    """
    # Use exact fractions, because 0.29 * 100 is less than 29 in floating point.
    allowed = Fraction(str(rate)) * (len(groups) + 1) - 1
    if allowed >= 0:
        for score, size in sorted(
            ((score, len(group)) for group in groups for score in group), reverse=True
        ):
            allowed -= Fraction(1, size)
            if allowed < 0:
                return score
    return MAX_SCORE
