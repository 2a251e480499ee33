"""Fits a judge to the labelled outputs of each step: a regression on the vectors of an entailment model."""

from __future__ import annotations

import math
import os
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from agentraft_ray.extras import importing_extra, require_extra
from agentraft_ray.verifier.calibration import LabelledCase
from agentraft_ray.verifier.entailment import READER, ModelName
from agentraft_ray.verifier.fitted import Head, Heads, step_of, vectors_of

if TYPE_CHECKING:
    import numpy as np

__all__ = ["LABELS_MIN", "fit"]

LABELS_MIN = 10
"""So many right and so many wrong outputs of a step are enough to begin."""

_FOLDS = 5
_STRENGTH = 0.01  # of the regression, whose weights are many more than its cases
_CHANCE_Z = 1.645  # one in twenty untrained heads exceeds it


def fit(cases: Iterable[LabelledCase], model: str | os.PathLike[str] | None = None, revision: str = "") -> tuple[Heads, dict[str, str]]:
    """A head for each step with enough labels, and for each other step the reason why it has none. Blocks: some seconds a step.

    Raises MissingExtra without the extra `judge`, and VerifierUnavailable where the model cannot be had.
    """
    name = ModelName.of(model or READER, revision)
    steps: dict[str, list[LabelledCase]] = defaultdict(list)
    for case in cases:
        if not case.request.says_nothing:  # needs no judge
            steps[step_of(case.request)].append(case)
    heads, refused = {}, {}
    for step, known in steps.items():
        try:
            heads[step] = _head(name, known)
        except _SaysNothing as why:
            refused[step] = str(why)
    return Heads(name.model, name.revision, heads), refused


class _SaysNothing(ValueError):
    """No judge can be made of these labels; the message says why and what would help."""


def _head(model: ModelName, cases: Sequence[LabelledCase]) -> Head:
    with importing_extra("Fitting a verifier", "judge"):
        import numpy as np  # noqa: PLC0415

    wrong = np.array([not case.is_right for case in cases])
    groups = np.array([case.group or f"\0{at}" for at, case in enumerate(cases)])
    if min(wrong.sum(), (~wrong).sum()) < LABELS_MIN:
        raise _SaysNothing(f"{(~wrong).sum()} right and {wrong.sum()} wrong outputs are labelled; {LABELS_MIN} of each are enough to begin")
    requests = [len(set(groups[side])) for side in (~wrong, wrong)]
    if min(requests) < _FOLDS:
        raise _SaysNothing(f"its right outputs answer {requests[0]} requests, its wrong ones {requests[1]}; label some of {_FOLDS} or more")
    require_extra("Fitting a verifier", "judge")
    vectors = vectors_of(model, [case.request for case in cases])
    scores = _scores_of_unseen(vectors, wrong, groups)
    if not _tells_apart(scores, wrong, requests):
        raise _SaysNothing(
            "right and wrong outputs look alike to the model; label more of them, or use a verifier that computes or compares values"
        )
    scale, shift = _line(scores[:, None], wrong, strength=1.0)
    weights, bias = _line(vectors, wrong, strength=_STRENGTH)
    rejected = scores * scale[0] + shift > 0
    recall, alarms = ((int(rejected[side].sum()), int(side.sum()), of) for side, of in ((wrong, requests[1]), (~wrong, requests[0])))
    most = Counter(case.expected for case in cases if not case.is_right).most_common(1)[0][0]
    return Head([float(f"{one:.6g}") for one in weights * scale[0]], float(bias * scale[0] + shift), most, recall, alarms)


def _scores_of_unseen(vectors: np.ndarray, wrong: np.ndarray, groups: np.ndarray) -> np.ndarray:
    """For each output the score of a head that saw no output to the same request."""
    import numpy as np  # noqa: PLC0415
    from sklearn.model_selection import StratifiedGroupKFold  # noqa: PLC0415 - an extra

    scores = np.zeros(len(wrong))
    for seen, unseen in StratifiedGroupKFold(_FOLDS, shuffle=True, random_state=0).split(vectors, wrong, groups):
        weights, bias = _line(vectors[seen], wrong[seen], strength=_STRENGTH)
        scores[unseen] = vectors[unseen] @ weights + bias
    return scores


def _line(vectors: np.ndarray, wrong: np.ndarray, strength: float) -> tuple[np.ndarray, float]:
    """Weights and bias of a logistic regression, in which right and wrong outputs count the same however many there are."""
    from sklearn.linear_model import LogisticRegression  # noqa: PLC0415 - an extra

    middle, spread = vectors.mean(0), vectors.std(0) + 1e-6
    found = LogisticRegression(C=strength, class_weight="balanced", max_iter=1_000).fit((vectors - middle) / spread, wrong)
    weights = found.coef_[0] / spread
    return weights, float(found.intercept_[0] - weights @ middle)


def _tells_apart(scores: np.ndarray, wrong: np.ndarray, requests: Sequence[int]) -> bool:
    """Whether wrong outputs score higher than right ones more often than by chance (Mann and Whitney's test)."""
    import numpy as np  # noqa: PLC0415

    pairs = np.sign(scores[wrong][:, None] - scores[~wrong][None, :])
    right, bad = requests
    return bool(pairs.mean() / 2 > _CHANCE_Z * math.sqrt((right + bad + 1) / (12 * right * bad)))
