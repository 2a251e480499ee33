"""Statistics of verifiers: counts from the logs, and measurements from their calibration files."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, fields
from pathlib import Path

from agentraft_ray.ledger import VerifierScore
from agentraft_ray.verifier.calibration import Calibration
from agentraft_ray.verifier.calibration.measurement import Proportion

__all__ = ["MeasuredScore", "ShareView", "calibrations_of", "measured_scores"]


@dataclass(frozen=True, slots=True)
class ShareView:
    """A share of `cases` with its 95% interval."""

    rate: float
    low: float
    high: float
    cases: int


@dataclass(frozen=True, slots=True, kw_only=True)
class MeasuredScore(VerifierScore):
    """A score, with what the calibration that its certificates name has measured; None where this server has not got that file.
    `is_complete`: all logs of the store are counted."""

    recall: ShareView | None = None
    false_positives: ShareView | None = None
    measured_at: float = 0.0
    is_complete: bool = True


def calibrations_of(files: Iterable[Path]) -> dict[str, Calibration]:
    """Calibrations by their versions. Raises InvalidConfig for a file that is none."""
    return {found.version: found for found in map(Calibration.load, files)}


def measured_scores(
    scores: Iterable[VerifierScore], calibrations: Mapping[str, Calibration], *, is_complete: bool = True
) -> list[MeasuredScore]:
    """Scores beside what was measured."""
    return [_measured(score, calibrations.get(score.calibration), is_complete) for score in scores]


def _measured(score: VerifierScore, calibration: Calibration | None, is_complete: bool) -> MeasuredScore:
    words = {field.name: getattr(score, field.name) for field in fields(score)} | {"is_complete": is_complete}
    if calibration is None:
        return MeasuredScore(**words)
    return MeasuredScore(
        **words,
        recall=_share(calibration.recall),
        false_positives=_share(calibration.false_positives),
        measured_at=calibration.measured_at.timestamp(),
    )


def _share(share: Proportion) -> ShareView | None:
    return None if share.rate is None else ShareView(share.rate, share.low, share.high, share.of)
