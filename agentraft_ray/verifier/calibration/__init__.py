"""Measures a verifier on labelled outputs, and sets thresholds that limit false alarms."""

from __future__ import annotations

from agentraft_ray._util.intervals import Proportion
from agentraft_ray.verifier.calibration._calibration import Calibration, StepCalibration
from agentraft_ray.verifier.calibration._cases import LabelledCase, read_cases
from agentraft_ray.verifier.calibration._verifier import CalibratedVerifier

__all__ = [
    "CalibratedVerifier",
    "Calibration",
    "LabelledCase",
    "Proportion",
    "StepCalibration",
    "read_cases",
]
