"""Decides whether a trained verifier is worth saving, and sets its threshold.

A model must beat both chance and the verifier without a model, because a baseline below chance
would let a random model pass.
"""

import math
from collections.abc import Sequence

from agentraft_ray.evaluation._measurement.report import CHANCE, VerifierReport
from agentraft_ray.evaluation._training.settings import Method

_STOPPED_SHARE = 0.1
# The bootstrap ignores the variance of training, so a gain needs this margin as well.
_MIN_GAIN = 0.02
_ENGINE_TOLERANCE = 0.001  # The scores of two engines differ by less than this.


def objection(method: Method, report: VerifierReport | None) -> str:
    """Return the reason not to save a model, or "". `report` is None without enough labels."""
    if report is None:
        return "" if method == "classifier" else "its accuracy was not measured"
    if method != "classifier":
        is_clear = report.gain.low > _MIN_GAIN
        return "" if is_clear else f"the interval of its gain is not above {_MIN_GAIN}"
    own = report.verifier.auroc
    table = report.baseline.auroc
    if own.value is None or table.value is None or own.low <= CHANCE + _MIN_GAIN:
        return f"the interval of its AUROC is not above {CHANCE + _MIN_GAIN}"
    if own.value < table.value + _MIN_GAIN:
        return f"its AUROC does not exceed the table's by {_MIN_GAIN}"
    return ""


def pass_threshold(scores: Sequence[float]) -> float:
    """Return the `pass_threshold` that is expected to stop a tenth of further such outputs.

    The rank is that of split conformal prediction (Angelopoulos and Bates, arXiv 2107.07511). The
    limit lies halfway to the next score, so that rounding in another engine changes no verdict.

    >>> round(pass_threshold([number / 100 for number in range(1, 100)]), 3)
    0.095
    """
    ordered = sorted(scores)
    rank = min(len(ordered), math.ceil((1 - _STOPPED_SHARE) * (len(ordered) + 1)))
    last_passed = ordered[rank - 1]
    higher = (score for score in ordered if score > last_passed)
    first_stopped = next(higher, min(1.0, last_passed + 2 * _ENGINE_TOLERANCE))
    return 1 - (last_passed + first_stopped) / 2
