"""Verifiers that apply the thresholds of a calibration or an error bound."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline import Criticality
from agentraft_ray.taxonomy import CORRECTION_HINTS, ErrorType, VerdictKind, VerificationResult
from agentraft_ray.verifier._combined import CombinedVerifier
from agentraft_ray.verifier.base import (
    CalibrationSummary,
    Verifier,
    VerifyInput,
    ask,
    ask_now,
    nonblocking,
    settable,
)
from agentraft_ray.verifier.calibration._calibration import Calibration
from agentraft_ray.verifier.calibration._conformal import score_of

__all__ = ["CalibratedVerifier", "ScoreLimit"]


class _Adjusted(CombinedVerifier):
    """A verifier that adjusts the verdicts of another verifier."""

    verifier: Verifier

    @settable
    def name(self) -> str:
        """The name of the wrapped verifier."""
        return self.verifier.name

    def _parts(self) -> Sequence[Verifier]:
        return (self.verifier,)

    @nonblocking
    async def verify(self, request: VerifyInput) -> VerificationResult:
        return self._apply(await ask(self.verifier, request, bounded=False), request)

    def verify_now(self, request: VerifyInput) -> VerificationResult | None:
        verdict = ask_now(self.verifier, request)
        return None if verdict is None else self._apply(verdict, request)

    async def second_opinion(
        self, request: VerifyInput, previous: str
    ) -> VerificationResult | None:
        return await self.verifier.second_opinion(request, previous)

    @abstractmethod
    def _apply(self, verdict: VerificationResult, request: VerifyInput) -> VerificationResult: ...


class CalibratedVerifier(_Adjusted):
    """A verifier that passes an output if its score is within the calibrated threshold.

    The threshold can be stricter or more lenient than the verifier's own. It never overrides a
    fault, a rejection that is objective (`is_fact`) or has confidence 1, or an abstention without a
    confidence. On steps without a threshold, the verifier's own verdict is used.

    Args:
        verifier: The verifier that was calibrated.
        calibration: The calibration, or the path of its file. The file is read here, so cluster
            nodes do not need it.
        error_type: The error type of a rejection if `verifier` itself passed the output.

    Raises:
        InvalidConfig: The file is invalid, or the calibration was made for another verifier.
    """

    def __init__(
        self,
        verifier: Verifier,
        calibration: Calibration | Path | str,
        *,
        error_type: ErrorType = ErrorType.HALLUCINATION,
    ) -> None:
        self.verifier = verifier
        self.calibration = (
            calibration if isinstance(calibration, Calibration) else Calibration.load(calibration)
        )
        self._error_type = ErrorType(error_type)
        if self._error_type is ErrorType.NONE:
            raise InvalidConfig("error_type must be an ErrorType other than NONE.")
        if verifier.identity != self.calibration.identity:
            raise InvalidConfig(
                "The calibration was made for another verifier: it requires "
                f"{self.calibration.identity}, got {verifier.identity}. Run `agentraft verifier "
                "calibrate` again."
            )

    @property
    def identity(self) -> str:
        """The wrapped verifier's identity, the calibration's version and the error type."""
        return (
            f"calibrated({self.verifier.identity}, {self.calibration.version}, {self._error_type})"
        )

    def calibrations(self, criticality: Criticality) -> tuple[CalibrationSummary | None, ...]:
        return (self.calibration,)

    def _apply(self, verdict: VerificationResult, request: VerifyInput) -> VerificationResult:
        step = self.calibration.step(request.step.name)
        if step is None:
            return verdict
        verdict = replace(verdict, calibration=self.calibration.version)
        return _at_threshold(verdict, step.threshold, self._error_type)


class ScoreLimit(_Adjusted):
    """A verifier that also rejects the passed outputs whose score is above a certified threshold.

    It never overrides a rejection, so it also applies to tiers and panels.
    """

    def __init__(self, verifier: Verifier, threshold: float, version: str) -> None:
        self.verifier, self._threshold, self._version = verifier, threshold, version

    @property
    def identity(self) -> str:
        return f"limited({self.verifier.identity}, {self._threshold})"

    def _apply(self, verdict: VerificationResult, request: VerifyInput) -> VerificationResult:
        if not verdict.passed:
            return verdict
        verdict = replace(verdict, calibration=self._version, blame=None)
        return _at_threshold(verdict, self._threshold, ErrorType.HALLUCINATION)


def _at_threshold(
    verdict: VerificationResult, threshold: float | None, error_type: ErrorType
) -> VerificationResult:
    score = score_of(verdict)
    if threshold is None or verdict.passed == (score <= threshold):
        return verdict
    reasoning = (
        f"The score {score:.3g} is {'above' if verdict.passed else 'within'} the calibrated "
        f"threshold {threshold:.3g}."
    )
    verdict = replace(verdict, reasoning=f"{reasoning} {verdict.reasoning}".rstrip())
    if verdict.passed:
        hint = verdict.hint or CORRECTION_HINTS.get(error_type)
        return replace(
            verdict,
            passed=False,
            kind=VerdictKind.REJECT,
            error_type=error_type,
            confidence=score,
            hint=hint,
        )
    return replace(
        verdict,
        passed=True,
        kind=VerdictKind.PASS,
        error_type=ErrorType.NONE,
        confidence=1 - score,
        hint=None,
        blame=None,
    )
