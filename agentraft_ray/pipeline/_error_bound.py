"""`ErrorBound`: the certified policy of a voting step."""

from __future__ import annotations

import os
from dataclasses import dataclass
from typing import Self

from agentraft_ray._util.calibration_files import load_calibration, save_calibration, version_of
from agentraft_ray._util.intervals import Proportion

__all__ = ["ErrorBound"]


@dataclass(frozen=True, kw_only=True)
class ErrorBound:
    """A policy whose share of wrong results is certified. Apply it with `Vote(calibration=)`.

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
