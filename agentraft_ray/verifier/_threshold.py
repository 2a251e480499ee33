"""The base class of verifiers that have a pass threshold and can be calibrated."""

from __future__ import annotations

import copy
from typing import Self

from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline import Criticality
from agentraft_ray.verifier.base import Verifier
from agentraft_ray.verifier.calibration import Calibration

__all__ = ["DEFAULT_THRESHOLD", "ThresholdVerifier"]

DEFAULT_THRESHOLD = 0.5


class ThresholdVerifier(Verifier):
    """Asks one model, and rejects an output that scores under `pass_threshold`."""

    _threshold: float
    calibration: Calibration | None

    def _set_threshold(self, pass_threshold: float | None, calibration: Calibration | None) -> None:
        """Take the calibration's threshold, else `pass_threshold`, else the default.

        Call it last in `__init__`: the calibration is checked against `identity`. Raises InvalidConfig.
        """
        if calibration is not None and pass_threshold not in (None, calibration.threshold):
            raise InvalidConfig(f"pass_threshold={pass_threshold} and a calibration for {calibration.threshold} contradict each other")
        wanted = pass_threshold if calibration is None else calibration.threshold
        self._threshold, self.calibration = _probability(DEFAULT_THRESHOLD if wanted is None else wanted), None
        if calibration is not None:
            calibration.check(self)
            self.calibration = calibration

    @property
    def pass_threshold(self) -> float:
        return self._threshold

    def at_threshold(self, threshold: float) -> Self:
        other = copy.copy(self)
        other._threshold, other.calibration = _probability(threshold), None
        return other

    @property
    def uncalibrated(self) -> Self:
        return self.at_threshold(self._threshold)

    def calibrations(self, criticality: Criticality) -> tuple[Calibration | None, ...]:
        return (self.calibration,)


def _probability(threshold: float) -> float:
    if not 0.0 <= threshold <= 1.0:
        raise InvalidConfig(f"pass_threshold={threshold} must be a probability from 0 to 1")
    return float(threshold)
