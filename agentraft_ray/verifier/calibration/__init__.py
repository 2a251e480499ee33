"""Labelled outputs, the scores of verdicts, and the threshold of an error bound."""

from agentraft_ray._util.intervals import Proportion
from agentraft_ray.verifier.calibration._cases import LabelledCase, read_cases

__all__ = [
    "LabelledCase",
    "Proportion",
    "read_cases",
]
