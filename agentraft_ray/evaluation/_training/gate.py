"""Measures a trained verifier on unseen groups, and decides whether it is worth saving."""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from agentraft_ray._util.intervals import Estimate, Proportion
from agentraft_ray._util.terminal import table_text
from agentraft_ray.errors import VerifierUnavailable
from agentraft_ray.evaluation._training.dataset import LabelledOutput
from agentraft_ray.taxonomy import VerdictKind, score_of
from agentraft_ray.verifier._threshold import DEFAULT_THRESHOLD
from agentraft_ray.verifier.base import Verifier
from agentraft_ray.verifier.calibration._measurement import auroc, verify_cases

_RESAMPLES = 1_000
_TAIL = 0.025
_CHANCE = 0.5
# The bootstrap ignores the variance of training, so a gain needs this margin as well.
_MIN_GAIN = 0.02


class Stopwatch:
    """A measurement of CPU time and elapsed time, which starts when it is created."""

    def __init__(self) -> None:
        self._cpu_s, self._elapsed_s = time.process_time(), time.perf_counter()

    def per_verdict(self, count: int) -> str:
        """Return the times so far, divided by `count`."""
        cpu_ms = 1000 * (time.process_time() - self._cpu_s) / count
        elapsed_ms = 1000 * (time.perf_counter() - self._elapsed_s) / count
        return f"{cpu_ms:.0f} ms CPU, {elapsed_ms:.0f} ms elapsed"


class Scored(NamedTuple):
    """A verifier's score for each test output, from 0 (right) to 1 (wrong), and its cost."""

    scores: list[float]
    cost: str


def score(verifier: Verifier, outputs: Sequence[LabelledOutput]) -> Scored:
    """Run a verifier on the outputs, or raise VerifierUnavailable if a verdict is a fault."""
    cases = [output.case for output in outputs]
    asyncio.run(verify_cases(verifier, cases[:1]))  # Loading is not part of a verdict's cost.
    stopwatch = Stopwatch()
    verdicts = asyncio.run(verify_cases(verifier, cases, max_concurrency=1))
    if faults := [verdict for verdict in verdicts if verdict.kind is VerdictKind.FAULT]:
        raise VerifierUnavailable(
            f"The verifier failed on {len(faults)} test outputs. First failure: "
            f"{faults[0].reasoning}"
        )
    return Scored(list(map(score_of, verdicts)), stopwatch.per_verdict(len(cases)))


class QualityGate:
    """A comparison of a model with the verifier without a model, on the same outputs.

    The 95 % intervals are percentiles of a paired bootstrap over groups (Efron and Tibshirani,
    An Introduction to the Bootstrap, 1993, chapter 13).

    Attributes:
        gain: The model's AUROC, minus that of the baseline or of chance, whichever is higher.
    """

    def __init__(self, outputs: Sequence[LabelledOutput], model: Scored, baseline: Scored) -> None:
        self._outputs, self._scored = outputs, (baseline, model)
        by_group = defaultdict(list)
        for at, output in enumerate(outputs):
            by_group[output.group].append(at)
        groups, rng = list(by_group.values()), random.Random(0)
        samples = [groups, *(rng.choices(groups, k=len(groups)) for _ in range(_RESAMPLES))]
        areas = [self._areas([at for group in sample for at in group]) for sample in samples]
        self._estimates = [_estimate(values) for values in zip(*areas, strict=True)]
        self.gain = _estimate([trained - max(plain, _CHANCE) for plain, trained in areas])

    @property
    def is_passed(self) -> bool:
        """Whether the model has a clear gain."""
        return self.gain.low > _MIN_GAIN

    def __str__(self) -> str:
        rows = [
            ["", "without a model", "with the model"],
            ["AUROC", *map(_text, self._estimates)],
            ["wrong stopped", *(self._stopped(one, is_right=False) for one in self._scored)],
            ["right stopped", *(self._stopped(one, is_right=True) for one in self._scored)],
            ["per verdict", *(one.cost for one in self._scored)],
        ]
        return (
            f"{table_text(rows)}\nGain in AUROC: {_text(self.gain)}. Parentheses hold 95% "
            f"intervals. A clear gain has an interval above {_MIN_GAIN}."
        )

    def _areas(self, positions: list[int]) -> list[float]:
        right = [at for at in positions if self._outputs[at].case.is_right]
        wrong = [at for at in positions if not self._outputs[at].case.is_right]
        return [
            auroc([scores[at] for at in right], [scores[at] for at in wrong])
            for scores, _ in self._scored
        ]

    def _stopped(self, scored: Scored, *, is_right: bool) -> str:
        found = [
            (output.group, 1 - value < DEFAULT_THRESHOLD)
            for output, value in zip(self._outputs, scored.scores, strict=True)
            if output.case.is_right is is_right
        ]
        groups = {group for group, _ in found}
        return str(Proportion(sum(is_stopped for _, is_stopped in found), len(found), len(groups)))


def _estimate(values: Sequence[float]) -> Estimate:
    """Return the first value, with the interval of the others. Samples of one class have NaN."""
    ordered = sorted(value for value in values[1:] if not math.isnan(value))
    tail = int(_TAIL * len(ordered))
    return Estimate(values[0], ordered[tail], ordered[-1 - tail])


def _text(estimate: Estimate) -> str:
    return f"{estimate.value:.2f} ({estimate.low:.2f} to {estimate.high:.2f})"
