"""Tiers: cheap rules on every step, models by criticality, the next tier if a verdict is doubtful."""

from __future__ import annotations

import time
from dataclasses import replace
from typing import Literal

from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline import Criticality
from agentraft_ray.taxonomy import FaultKind, VerdictKind, VerificationResult
from agentraft_ray.verifier.base import (
    GIVEN,
    CalibrationSummary,
    Verifier,
    VerifyInput,
    ask,
    nonblocking,
    rest_of,
    settable,
)
from agentraft_ray.verifier.rules import RulesVerifier
from agentraft_ray.verifier.vllm._settings import EngineSettings

__all__ = ["BORDERLINE_BELOW", "TieredVerifier"]

_BY_TEXT = frozenset(
    {
        FaultKind.TOO_LONG,
        FaultKind.REFUSED,
        FaultKind.FILTERED,
        FaultKind.TRUNCATED,
        FaultKind.MALFORMED,
    }
)
"""Failures of a model that the text which it reads can bring about."""

BORDERLINE_BELOW = 0.7
"""A verdict, pass or rejection, with a lower confidence than this is doubtful and goes to the next
tier where there is one.
"""


class TieredVerifier(Verifier):
    """L1 on every step; what it rejects is rejected. Then LOW stops, MEDIUM asks L2 and HIGH asks
    L3.

    Without an L3, HIGH asks L2, and the other way round. A verdict of any tier, pass or rejection,
    with a confidence under `borderline_below` goes to the next tier, whose verdict then counts; the
    last tier's verdict is final. `VerificationResult.verifier` names who decided, the cost is that
    of all that were asked.

    If a tier cannot answer (a fault, an abstention), the next one is asked; if there is none, that
    is the answer: no pass, and not billed to the agent. With `on_fault="l1"` the last verdict below
    counts instead of a fault, but never for HIGH, which fails closed, nor for an output that was
    rejected before, nor if the output itself may have kept a tier from judging it: an abstention
    goes to a person. A fault of L1 ends it for every step, and so does a tier that the run's budget
    does not allow to ask. Without L2 and L3 every step ends at L1.
    """

    def __init__(
        self,
        *,
        l1: Verifier | None = None,
        l2: Verifier | None = None,
        l3: Verifier | None = None,
        borderline_below: float = BORDERLINE_BELOW,
        on_fault: Literal["closed", "l1"] = "closed",
    ) -> None:
        if not 0.0 <= borderline_below <= 1.0 or on_fault not in ("closed", "l1"):
            raise InvalidConfig(
                "tiers need borderline_below in [0, 1] and on_fault 'closed' or 'l1', not "
                f"{borderline_below}, {on_fault!r}"
            )
        self.l1 = l1 if l1 is not None else RulesVerifier()
        self.l2 = l2
        self.l3 = l3
        self._borderline_below = borderline_below
        self._on_fault = on_fault

    @settable
    def name(self) -> str:
        return "tiered"

    @property
    def identity(self) -> str:
        tiers = ", ".join(
            f"{level}={tier.identity if tier else None}"
            for level, tier in (("l1", self.l1), ("l2", self.l2), ("l3", self.l3))
        )
        return (
            f"tiered({tiers}, borderline_below={self._borderline_below}, on_fault={self._on_fault})"
        )

    @property
    def has_score(self) -> bool:
        return False

    def uses_model(self, criticality: Criticality) -> bool:
        return any(tier.uses_model(criticality) for tier in (self.l1, *self._above(criticality)))

    def is_cheap(self, criticality: Criticality) -> bool:
        return all(tier.is_cheap(criticality) for tier in (self.l1, *self._above(criticality)))

    def calibrations(self, criticality: Criticality) -> tuple[CalibrationSummary | None, ...]:
        # For HIGH all of them: a second opinion comes from whichever tier has not decided.
        above = (self.l2, self.l3) if criticality is Criticality.HIGH else self._above(criticality)
        return tuple(
            one
            for tier in (self.l1, *above)
            if tier is not None
            for one in tier.calibrations(criticality)
        )

    def missing(self) -> tuple[str, ...]:
        return tuple(
            line
            for tier in (self.l1, self.l2, self.l3)
            if tier is not None
            for line in tier.missing()
        )

    def engines(self) -> tuple[EngineSettings, ...]:
        return tuple(
            dict.fromkeys(
                one
                for tier in (self.l1, self.l2, self.l3)
                if tier is not None
                for one in tier.engines()
            )
        )

    @nonblocking
    async def verify(self, request: VerifyInput) -> VerificationResult:
        criticality = request.step.criticality
        return await self._climb(
            request, self._above(criticality), criticality is not Criticality.LOW
        )

    def verify_now(self, request: VerifyInput) -> VerificationResult | None:
        """The verdict of L1, where no tier above it has a say."""
        verdict = self.l1.verify_now(request)
        if verdict is None or verdict.kind is VerdictKind.FAULT:
            return verdict
        criticality = request.step.criticality
        above = self._above(criticality)
        goes_above = criticality is not Criticality.LOW and verdict.passed
        return None if above and (goes_above or self._is_doubtful(verdict)) else verdict

    async def second_opinion(
        self, request: VerifyInput, previous: str
    ) -> VerificationResult | None:
        """The verdict of the strongest tier that is not `previous`, behind L1 as always; None if
        there is no such tier.

        What `previous` has rejected, no tier below it may pass. A suspect was passed, so any other
        tier may judge it.
        """
        tiers = [tier for tier in (self.l3, self.l2) if tier is not None]
        others = [
            tier
            for tier in tiers
            if previous != tier.name and not previous.startswith(f"{tier.name}:")
        ]
        if others and (request.is_suspect or others[0] is tiers[0]):
            return await self._climb(request, others[:1], True, was_rejected=not request.is_suspect)
        for tier in tiers:
            opinion = await tier.second_opinion(request, previous) if tier not in others else None
            if opinion is not None:
                return opinion
        return None

    def _above(self, criticality: Criticality) -> list[Verifier]:
        """The tiers above L1 that a step of this criticality may reach, in order."""
        present = [tier for tier in (self.l2, self.l3) if tier is not None]
        return present[-1:] if criticality is Criticality.HIGH else present

    async def _climb(
        self,
        request: VerifyInput,
        above: list[Verifier],
        goes_above: bool,
        *,
        was_rejected: bool = False,
    ) -> VerificationResult:
        """The verdict after L1 and as many tiers `above` as it takes; `goes_above`: a pass of L1 is
        not enough, and with `was_rejected` it does not replace a tier that cannot answer either.
        """
        started, was_evaded = time.monotonic(), False
        below = verdict = await ask(self.l1, request, bounded=False)
        spent = verdict.cost
        if verdict.kind is VerdictKind.FAULT:
            return verdict
        for tier in above:
            if not (goes_above and verdict.passed) and not self._is_doubtful(verdict):
                break
            goes_above = False
            verdict = await ask(tier, rest_of(request, started))
            spent = spent + verdict.cost
            # A dearer tier would be short of it too, and a cheaper one is not what the step asks
            # for.
            if verdict.short_of:
                break
            if verdict.kind in GIVEN:
                below = verdict
            was_evaded = was_evaded or _is_evaded(verdict)
        if not verdict.short_of and not was_rejected and not (was_evaded and below.passed):
            verdict = self._settled(below, verdict, request)
        return verdict if spent == verdict.cost else replace(verdict, cost=spent)

    def _is_doubtful(self, verdict: VerificationResult) -> bool:
        return verdict.kind not in GIVEN or verdict.confidence < self._borderline_below

    def _settled(
        self, below: VerificationResult, verdict: VerificationResult, request: VerifyInput
    ) -> VerificationResult:
        """`verdict`, or, where the last tier could not answer and the policy allows it, the last
        one that was given `below`.
        """
        if (
            verdict.kind in GIVEN
            or self._on_fault == "closed"
            or request.step.criticality is Criticality.HIGH
        ):
            return verdict
        if below.kind not in GIVEN:
            return verdict
        reasoning = (
            f"{below.reasoning}; {verdict.verifier} could not answer ({verdict.reasoning}), the "
            "verdict below it counts"
        )
        return replace(below, reasoning=reasoning.lstrip("; "))


def _is_evaded(verdict: VerificationResult) -> bool:
    """Whether the output may be why this verifier did not judge it: the author of outputs must not
    choose their judge.
    """
    return verdict.kind is VerdictKind.ABSTAIN or (
        verdict.failure is not None and verdict.failure.kind in _BY_TEXT
    )
