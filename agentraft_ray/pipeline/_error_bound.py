"""`ErrorBound`: the certified policy of a step."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from typing import Self

from agentraft_ray._util.calibration_files import load_calibration, save_calibration, version_of
from agentraft_ray._util.intervals import Proportion

__all__ = ["ErrorBound", "fleet_versions"]


def fleet_versions(verifier: str) -> tuple[str, ...]:
    """Return the deployed versions in the verifier's name that a verdict has.

    >>> fleet_versions("rules-l1+fleet:judge:3fa2:vllm")
    ('fleet:judge:3fa2',)
    """
    return tuple(re.findall(r"fleet:[\w.-]+:\w+", verifier))


@dataclass(frozen=True, kw_only=True)
class ErrorBound:
    """A policy whose share of wrong results is certified.

    Apply it with `Vote(calibration=)`, or with `Step(calibration=)` if the step has no voters.

    Attributes:
        step: The name of the step when it was measured.
        max_error_rate: The bound on the wrong share of the results that ship without a review.
        confidence: The probability that all bounds from the batch's audits hold.
        stages: The voters of each stage.
        threshold: The highest verifier score that passes, or None for the verifier's own verdict.
        wrong: The wrong share of the sample's shipped results.
        review: The share of the sample that did not ship.
        digests: The digests of the prompt, models, key and verifier that were measured.
        uncovered: The fields that the vote does not compare, and the bound does not cover.
        fleet: The versions of the deployed verifiers that were measured.
    """

    step: str
    max_error_rate: float
    confidence: float
    stages: tuple[tuple[str, ...], ...]
    threshold: float | None
    wrong: Proportion
    review: Proportion
    digests: dict[str, str]
    uncovered: tuple[str, ...] = ()
    fleet: tuple[str, ...] = ()

    def objection(self, confidence: float, verifier: str) -> str:
        """Return the reason why the bound does not cover a passing verdict, or ""."""
        if not {*fleet_versions(verifier)} <= {*self.fleet}:
            return "the error bound was certified for another version of the verifier"
        if self.threshold is not None and (score := 1 - confidence) > self.threshold:
            return f"the score {score:.3g} is above the certified threshold {self.threshold:g}"
        return ""

    @property
    def version(self) -> str:
        """A digest of the bound."""
        return version_of(self)

    def save(self, path: os.PathLike[str] | str) -> None:
        """Write the bound to a JSON file, atomically. The file contains no outputs."""
        save_calibration(self, path)

    @classmethod
    def load(cls, path: os.PathLike[str] | str) -> Self:
        """Read a file that `save` wrote.

        Raises:
            InvalidConfig: The file is unreadable, is not an error bound, or was edited.
        """
        return load_calibration(cls, path)
