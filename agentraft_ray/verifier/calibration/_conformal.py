"""Split conformal thresholds, computed from the scores of correct outputs alone.

Outputs of one group share the weight of one example (Lee, Barber and Willett, "Distribution-free
inference with hierarchical data", arXiv:2306.06342). With one output per group, the threshold is
the ``ceil((n + 1) * (1 - rate))``-th lowest of n scores.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from fractions import Fraction

from agentraft_ray.taxonomy import VerdictKind, VerificationResult

__all__ = ["MAX_SCORE", "conformal_threshold", "min_examples", "score_of"]

MAX_SCORE = 1.0
"""The score of a verdict that no threshold overrules."""


def score_of(verdict: VerificationResult) -> float:
    """Convert a verdict to a score from 0 to 1. Higher means more likely to be wrong.

    The score is `MAX_SCORE` for an objective rejection (`is_fact`), a verifier fault, or an
    abstention that has no confidence.
    """
    if verdict.is_fact or verdict.kind is VerdictKind.FAULT:
        return MAX_SCORE
    if verdict.score is not None:
        return verdict.score
    if verdict.kind is VerdictKind.ABSTAIN:
        return verdict.confidence or MAX_SCORE
    return 1.0 - verdict.confidence if verdict.passed else verdict.confidence


def min_examples(rate: float) -> int:
    """Return the number of independent correct outputs that a false alarm rate requires.

    >>> min_examples(0.1), min_examples(0.03)
    (9, 33)
    """
    return math.ceil(1 / Fraction(str(rate))) - 1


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
