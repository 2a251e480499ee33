"""The report on how well a verifier's scores find wrong outputs."""

import itertools
import math
import random
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from agentraft_ray._util.intervals import Estimate, Proportion
from agentraft_ray._util.plots import check_plot
from agentraft_ray._util.terminal import table_text
from agentraft_ray.errors import InvalidConfig

CHANCE = 0.5
"""The AUROC of scores that know nothing."""

MIN_GROUPS = 5
"""The number of groups with a right output, and with a wrong output, that a bootstrap needs."""

_TOO_FEW = f"at least {MIN_GROUPS} right and {MIN_GROUPS} wrong outputs. Label more rows."
_REVIEW_PERCENTS = (5, 10, 20)
_RESAMPLES = 1_000
_TAIL = 0.025
_UNKNOWN = Estimate(None, 0.0, 1.0)


class Label(NamedTuple):
    """The label of one output. Outputs of one group are not independent evidence."""

    is_wrong: bool
    group: str


class Scored(NamedTuple):
    """A verifier's name, and its score for each output, from 0 (right) to 1 (wrong)."""

    name: str
    scores: Sequence[float]


@dataclass(frozen=True)
class Ranking:
    """How well one set of scores puts the wrong outputs first.

    Attributes:
        name: The source of the scores.
        auroc: The probability that a wrong output scores higher than a right one. Ties count half.
        errors_found: The share of the errors among the most suspect 5, 10 and 20 % of the outputs,
            by that percentage. Outputs with equal scores are reviewed in random order.
        curve: That share for each percentage from 0 to 100.
    """

    name: str
    auroc: Estimate
    errors_found: dict[int, Estimate]
    curve: tuple[float, ...] = field(repr=False)


@dataclass(frozen=True)
class VerifierReport:
    """A verifier's results on labelled outputs, beside a baseline without a model. Print it.

    The intervals of the rankings and the gain are 95 % percentile intervals of a paired bootstrap
    over groups (Efron and Tibshirani, An Introduction to the Bootstrap, 1993, chapter 13). These
    estimates have no value with fewer than five right or five wrong outputs.

    Attributes:
        verifier: The ranking by the verifier's scores.
        baseline: The ranking by a table of error rates, or by `FaithfulnessVerifier` for free text.
        gain: The verifier's AUROC, minus that of the baseline or of chance, whichever is higher.
        wrong_stopped: The share of the wrong outputs that the verifier does not pass.
        right_stopped: The share of the right outputs that it does not pass.
    """

    verifier: Ranking
    baseline: Ranking
    gain: Estimate
    wrong_stopped: Proportion
    right_stopped: Proportion

    def summary(self) -> str:
        """Return one sentence about the outputs that the verifier would stop."""
        return (
            f"{self.verifier.name} would stop {self.wrong_stopped} of the wrong outputs, and "
            f"{self.right_stopped} of the right outputs."
        )

    def __str__(self) -> str:
        if self.gain.value is None:
            return f"{self.summary()}\nAn AUROC needs {_TOO_FEW}"
        rankings = self.baseline, self.verifier
        rows = [
            ["", self.baseline.name, "verifier"],
            ["AUROC", *(_decimal_text(one.auroc) for one in rankings)],
        ]
        for percent in _REVIEW_PERCENTS:
            found = (str(one.errors_found[percent]) for one in rankings)
            rows.append([f"errors found at {percent} % review", *found])
        return (
            f"{table_text(rows)}\nGain in AUROC over both the baseline and chance: "
            f"{_decimal_text(self.gain)}. Parentheses hold 95 % intervals.\n{self.summary()}"
        )

    def plot(self, path: Path | str) -> None:
        """Plot the errors found against the outputs reviewed, as an SVG, PNG or PDF file.

        Raises:
            InvalidConfig: The path is invalid, or there are too few labels.
            MissingExtra: The extra `report` is not installed.
        """
        check_plot(Path(path))
        if self.gain.value is None:
            raise InvalidConfig(f"A plot needs {_TOO_FEW}")
        from matplotlib.figure import Figure  # noqa: PLC0415 - optional dependency

        figure = Figure(figsize=(6, 4.5), layout="constrained")
        axes = figure.subplots()
        for ranking, color in ((self.verifier, "C0"), (self.baseline, "C1")):
            label = f"{ranking.name:.45}, AUROC {ranking.auroc.value:.2f}"
            axes.plot([100 * share for share in ranking.curve], color=color, label=label)
            for percent, found in ranking.errors_found.items():
                axes.vlines(percent, 100 * found.low, 100 * found.high, color=color, alpha=0.5)
        axes.plot([0, 100], [0, 100], color="gray", linestyle="--", label="random order")
        axes.set(xlabel="rows reviewed, most suspect first (%)", ylabel="errors found (%)")
        axes.set(xlim=(0, 100), ylim=(0, 101))
        axes.legend(loc="lower right", frameon=False)
        figure.savefig(path)


def build_report(
    labels: Sequence[Label], verifier: Scored, stopped: Sequence[bool], baseline: Scored
) -> VerifierReport:
    """Return the report for outputs with these labels, scores and verdicts."""
    ranking, areas = _ranking(labels, verifier)
    plain, plain_areas = _ranking(labels, baseline)
    gains = [own - max(other, CHANCE) for own, other in zip(areas, plain_areas, strict=True)]

    def share_stopped(*, is_wrong: bool) -> Proportion:
        chosen = [at for at, label in enumerate(labels) if label.is_wrong == is_wrong]
        groups = {labels[at].group for at in chosen}
        return Proportion(sum(stopped[at] for at in chosen), len(chosen), len(groups))

    return VerifierReport(
        verifier=ranking,
        baseline=plain,
        gain=_estimate(gains),
        wrong_stopped=share_stopped(is_wrong=True),
        right_stopped=share_stopped(is_wrong=False),
    )


class _Curve:
    """The cumulative numbers of outputs and errors at each distinct score, highest first.

    Args:
        ties: The labels of the outputs with each score.
        weights: How often each group counts.
    """

    def __init__(self, ties: Sequence[Sequence[Label]], weights: Mapping[str, int]) -> None:
        self._outputs = [0]
        self._errors = [0]
        self._ordered_pairs = 0.0
        for labels in ties:
            right = wrong = 0
            for is_wrong, group in labels:
                if is_wrong:
                    wrong += weights.get(group, 0)
                else:
                    right += weights.get(group, 0)
            if right or wrong:
                self._ordered_pairs += right * (self._errors[-1] + wrong / 2)
                self._outputs.append(self._outputs[-1] + right + wrong)
                self._errors.append(self._errors[-1] + wrong)
        self.pairs = self._errors[-1] * (self._outputs[-1] - self._errors[-1])

    @property
    def auroc(self) -> float:
        return self._ordered_pairs / self.pairs

    def errors_found(self, percent: int) -> float:
        outputs = self._outputs
        errors = self._errors
        reviewed = outputs[-1] * percent / 100
        at = max(1, bisect_left(outputs, reviewed))
        part = (reviewed - outputs[at - 1]) / (outputs[at] - outputs[at - 1])
        return (errors[at - 1] + part * (errors[at] - errors[at - 1])) / errors[-1]


def auroc(right: Iterable[float], wrong: Iterable[float]) -> float:
    """Return `Ranking.auroc` for two sets of scores, or NaN if either is empty.

    >>> auroc([0.1, 0.5], [0.5, 0.9])
    0.875
    """
    scored = [(score, Label(is_wrong=False, group="")) for score in right]
    scored += [(score, Label(is_wrong=True, group="")) for score in wrong]
    curve = _Curve(_ties(scored), {"": 1})
    return curve.auroc if curve.pairs else math.nan


def _ties(scored: Iterable[tuple[float, Label]]) -> list[list[Label]]:
    by_score = itertools.groupby(sorted(scored, reverse=True), lambda item: item[0])
    return [[label for _, label in equal] for _, equal in by_score]


def _ranking(labels: Sequence[Label], scored: Scored) -> tuple[Ranking, list[float]]:
    """Return a ranking, and the AUROC of all outputs followed by that of each resample."""
    ties = _ties(zip(scored.scores, labels, strict=True))
    groups = sorted({label.group for label in labels})
    whole = _Curve(ties, Counter(groups))
    kinds = Counter(label.is_wrong for label in set(labels))
    if min(kinds[False], kinds[True]) < MIN_GROUPS:
        return Ranking(scored.name, _UNKNOWN, dict.fromkeys(_REVIEW_PERCENTS, _UNKNOWN), ()), []
    rng = random.Random(0)  # Equal resamples pair the rankings of one report.
    resamples = (
        _Curve(ties, Counter(rng.choices(groups, k=len(groups)))) for _ in range(_RESAMPLES)
    )
    measures = [
        (curve.auroc, *map(curve.errors_found, _REVIEW_PERCENTS))
        for curve in itertools.chain([whole], resamples)
        if curve.pairs
    ]
    areas, *shares = zip(*measures, strict=True)
    found = dict(zip(_REVIEW_PERCENTS, map(_estimate, shares), strict=True))
    points = tuple(map(whole.errors_found, range(101)))
    return Ranking(scored.name, _estimate(areas), found, points), list(areas)


def _estimate(values: Sequence[float]) -> Estimate:
    """Return the first value, with the interval of the others."""
    if not (ordered := sorted(values[1:])):
        return _UNKNOWN
    tail = int(_TAIL * len(ordered))
    return Estimate(values[0], ordered[tail], ordered[-1 - tail])


def _decimal_text(estimate: Estimate) -> str:
    return f"{estimate.value:.2f} ({estimate.low:.2f} to {estimate.high:.2f})"
