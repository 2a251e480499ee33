"""Verifier data for the HTTP API: verdict counts and calibration results."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, fields
from pathlib import Path

from agentraft_ray._util.intervals import Proportion
from agentraft_ray.client import VerifierScore
from agentraft_ray.verifier.calibration import Calibration

__all__ = ["MeasuredScore", "calibrations_of", "measured_scores"]


@dataclass(frozen=True, slots=True)
class ShareView:
    """A rate measured on `cases` cases, with its 95% confidence interval."""

    rate: float
    low: float
    high: float
    cases: int


@dataclass(frozen=True, slots=True, kw_only=True)
class MeasuredScore(VerifierScore):
    """A verifier's verdict counts, with the results of its calibration.

    `recall` and `false_positives` are null if the server does not have the calibration file.
    `is_complete` is true once all logs in the store have been counted.
    """

    recall: ShareView | None = None
    false_positives: ShareView | None = None
    measured_at: float = 0.0
    is_complete: bool = True


def calibrations_of(files: Iterable[Path]) -> dict[str, Calibration]:
    """Load calibration files, keyed by version. Raises InvalidConfig for an invalid file."""
    return {found.version: found for found in map(Calibration.load, files)}


def measured_scores(
    scores: Iterable[VerifierScore],
    calibrations: Mapping[str, Calibration],
    *,
    is_complete: bool = True,
) -> list[MeasuredScore]:
    """Combine each verifier's verdict counts with the results of its calibration."""
    return [_measured(score, calibrations.get(score.calibration), is_complete) for score in scores]


def _measured(
    score: VerifierScore, calibration: Calibration | None, is_complete: bool
) -> MeasuredScore:
    score_fields = {field.name: getattr(score, field.name) for field in fields(score)} | {
        "is_complete": is_complete
    }
    if calibration is None:
        return MeasuredScore(**score_fields)
    return MeasuredScore(
        **score_fields,
        recall=_share([step.recall for step in calibration.steps.values()]),
        # Correct outputs that were used to set a threshold cannot also estimate its false alarms.
        false_positives=_share(
            [step.false_alarms for step in calibration.steps.values() if step.threshold is None]
        ),
        measured_at=calibration.measured_at.timestamp(),
    )


def _share(steps: list[Proportion]) -> ShareView | None:
    """Combine the rates measured on several steps into one rate with a confidence interval.

    Steps of the same run are not independent, so the interval assumes only as many independent
    samples as the step that has the most.
    """
    groups = max((step.groups or step.of for step in steps), default=0)
    share = Proportion(sum(step.count for step in steps), sum(step.of for step in steps), groups)
    return None if share.rate is None else ShareView(share.rate, share.low, share.high, share.of)
