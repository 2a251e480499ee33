"""The verifier that applies the threshold of a vote's error bound."""

from collections.abc import Sequence
from dataclasses import replace

from agentraft_ray.pipeline._error_bound import score_objection
from agentraft_ray.taxonomy import (
    CORRECTION_HINTS,
    ErrorType,
    VerdictKind,
    VerificationResult,
    score_of,
)
from agentraft_ray.verifier._base import Verifier, VerifyInput, nonblocking, settable
from agentraft_ray.verifier._calling import ask, ask_now
from agentraft_ray.verifier._combined import CombinedVerifier


class ScoreLimit(CombinedVerifier):
    """A verifier that also rejects the passed outputs whose score is above a certified threshold.

    It never overrides a rejection, so it also applies to tiers and panels.
    """

    def __init__(self, verifier: Verifier, threshold: float, version: str) -> None:
        self.verifier = verifier
        self._threshold = threshold
        self._version = version

    @property
    def identity(self) -> str:
        return f"limited({self.verifier.identity}, {self._threshold})"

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

    def _apply(self, verdict: VerificationResult, request: VerifyInput) -> VerificationResult:
        if not verdict.passed:
            return verdict
        verdict = replace(verdict, calibration=self._version, blame=None)
        score = score_of(verdict)
        if not (objection := score_objection(score, self._threshold)):
            return verdict
        return replace(
            verdict,
            passed=False,
            kind=VerdictKind.REJECT,
            error_type=ErrorType.HALLUCINATION,
            confidence=score,
            score=score,
            is_fact=False,
            reasoning=f"{objection.capitalize()}. {verdict.reasoning}".rstrip(),
            hint=verdict.hint or CORRECTION_HINTS[ErrorType.HALLUCINATION],
        )
