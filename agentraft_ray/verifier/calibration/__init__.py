"""Calibration: how often a verifier is right, measured on labelled cases. ``python -m agentraft_ray.verifier.calibration`` runs it."""

from __future__ import annotations

from agentraft_ray.verifier.calibration._cases import LabelledCase, read_cases
from agentraft_ray.verifier.calibration._measurement import Calibration, Proportion

__all__ = ["Calibration", "LabelledCase", "Proportion", "read_cases"]
