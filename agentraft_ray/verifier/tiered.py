"""A verifier that runs cheap rules first, and escalates to models by criticality.

A tier escalates if either its score or its confidence is borderline. A judge's hesitant rejection
scores above every pass, but must still reach the next tier.
"""

import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Literal

from agentraft_ray._util.verdicts import plain_name, with_findings
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline import Criticality, Step
from agentraft_ray.pipeline._operations import VerifierLike
from agentraft_ray.taxonomy import FaultKind, VerdictKind, VerificationResult, score_of
from agentraft_ray.verifier._base import Verifier, VerifyInput, nonblocking, settable
from agentraft_ray.verifier._calling import GIVEN, ask, attribute_verdict, with_remaining_time
from agentraft_ray.verifier._combined import CombinedVerifier, member_id
from agentraft_ray.verifier._files import has_files_or_folders
from agentraft_ray.verifier.composite import as_verifier
from agentraft_ray.verifier.rules import RulesVerifier

__all__ = ["TieredVerifier"]

_BY_TEXT = frozenset(
    {
        FaultKind.TOO_LONG,
        FaultKind.REFUSED,
        FaultKind.FILTERED,
        FaultKind.CRASHED,
        FaultKind.TRUNCATED,
        FaultKind.MALFORMED,
    }
)
"""Model failures that the verified text itself can cause."""

BORDERLINE_BELOW = 0.7
"""The confidence below which a pass or rejection is escalated to the next tier."""


class TieredVerifier(CombinedVerifier):
    """A verifier that escalates through up to three tiers, by the step's criticality.

    L1 checks every step, and its confident rejections are final. After an L1 pass, a LOW step is
    done, a MEDIUM step goes to L2, and a HIGH step goes to L3. If only one of L2 and L3 is given,
    it serves both. A verdict with low confidence, an abstention or a fault is escalated to the next
    tier, and the last tier's verdict is final.

    If no tier can decide, the output does not pass and no retry is used. An L1 fault ends the
    verification, and so does a tier that the run's budget cannot cover.
    `VerificationResult.verifier` names the deciding tier, and the cost covers all tiers that ran.

    Args:
        l1: The first tier. Defaults to `RulesVerifier`. Any tier may be a function or a list.
        l2: The verifier for MEDIUM steps.
        l3: The verifier for HIGH steps.
        borderline_below: A pass or rejection with a lower confidence is escalated. So is a
            rejection with a lower score, and a pass with a score above ``1 - borderline_below``.
        on_fault: With "closed", a fault in the last tier is the result. With "l1", the last lower
            tier's verdict is used instead, except for HIGH steps, for outputs that were rejected
            before, and if the output itself may have caused the fault. An abstention never becomes
            a pass, and goes to a human.

    Raises:
        InvalidConfig: `borderline_below` or `on_fault` is invalid.
    """

    def __init__(
        self,
        *,
        l1: VerifierLike | None = None,
        l2: VerifierLike | None = None,
        l3: VerifierLike | None = None,
        borderline_below: float = BORDERLINE_BELOW,
        on_fault: Literal["closed", "l1"] = "closed",
    ) -> None:
        if not 0.0 <= borderline_below <= 1.0 or on_fault not in ("closed", "l1"):
            raise InvalidConfig(
                "borderline_below must be from 0 to 1 and on_fault must be 'closed' or 'l1', got "
                f"borderline_below={borderline_below}, on_fault={on_fault!r}."
            )
        self.l1 = RulesVerifier() if l1 is None else as_verifier(l1, "l1")
        self.l2 = None if l2 is None else as_verifier(l2, "l2")
        self.l3 = None if l3 is None else as_verifier(l3, "l3")
        self._borderline_below = borderline_below
        self._on_fault = on_fault

    @settable
    def name(self) -> str:
        """The verifier's name in verdicts."""
        return "tiered"

    @property
    def identity(self) -> str:
        """A string that identifies this verifier by its name and settings."""
        tiers = ", ".join(
            f"{level}={tier.identity if tier else None}"
            for level, tier in (("l1", self.l1), ("l2", self.l2), ("l3", self.l3))
        )
        return (
            f"tiered({tiers}, borderline_below={self._borderline_below}, on_fault={self._on_fault})"
        )

    def _parts(self) -> Sequence[Verifier]:
        return [tier for tier in (self.l1, self.l2, self.l3) if tier is not None]

    def _parts_for(self, criticality: Criticality) -> Sequence[Verifier]:
        return (self.l1, *self._above(criticality))

    @nonblocking
    async def verify(self, request: VerifyInput) -> VerificationResult:
        """Run L1, then the higher tiers that the step's criticality requires."""
        criticality = request.step.criticality
        return await self._run_tiers(
            request, self._above(criticality), criticality is not Criticality.LOW
        )

    def verify_now(self, request: VerifyInput) -> VerificationResult | None:
        """Return the L1 verdict if it is final, or None if a higher tier must run."""
        verdict = self.l1.verify_now(request)
        if verdict is None:
            return None
        criticality = request.step.criticality
        above = self._above(criticality) if self._may_escalate(request) else []
        goes_above = criticality is not Criticality.LOW
        escalates = (goes_above and verdict.passed) or self._is_doubtful(verdict)
        if above and escalates and verdict.kind is not VerdictKind.FAULT:
            return None
        return _skipping(attribute_verdict(verdict, self.l1), above, goes_above)

    async def second_opinion(
        self, request: VerifyInput, previous: str
    ) -> VerificationResult | None:
        """Verify again with L1 and the strongest tier other than `previous`.

        A lower tier may not pass an output that a higher tier rejected.

        Args:
            request: The output and its context.
            previous: The name of the tier that gave the first verdict.

        Returns:
            The new verdict, or None if no tier qualifies.
        """
        tiers = [tier for tier in (self.l3, self.l2) if tier is not None]
        others = [
            tier
            for tier in tiers
            if previous != tier.name and not previous.startswith(f"{tier.name}:")
        ]
        if others and others[0] is tiers[0]:
            return await self._run_tiers(request, others[:1], True, was_rejected=True)
        for tier in tiers:
            opinion = await tier.second_opinion(request, previous) if tier not in others else None
            if opinion is not None:
                return opinion
        return None

    def _above(self, criticality: Criticality) -> list[Verifier]:
        """Return the tiers above L1 that a step of this criticality may reach, in order."""
        present = [tier for tier in (self.l2, self.l3) if tier is not None]
        return present[-1:] if criticality is Criticality.HIGH else present

    async def _run_tiers(
        self,
        request: VerifyInput,
        above: list[Verifier],
        goes_above: bool,
        *,
        was_rejected: bool = False,
    ) -> VerificationResult:
        """Run L1, then as many of the tiers `above` as needed to reach a verdict.

        With `goes_above`, the next tier runs even if L1 passes the output. With `was_rejected`,
        there is no fallback to a lower tier's verdict if a higher tier gives none.
        """
        if not self._may_escalate(request):
            above = []
        started = time.monotonic()
        was_evaded = False
        below = verdict = await ask(self.l1, request, bounded=False)
        spent = verdict.cost
        if verdict.kind is VerdictKind.FAULT:
            return _skipping(verdict, above, goes_above)
        doubts = []
        for tier in above:
            if not (goes_above and verdict.passed) and not self._is_doubtful(verdict):
                break
            goes_above = False
            doubts.append(verdict)
            verdict = await ask(tier, with_remaining_time(request, started))
            spent = spent + verdict.cost
            # The budget would not cover a more expensive tier either, and a cheaper tier is not
            # what the step requires.
            if verdict.short_of:
                break
            if verdict.kind in GIVEN:
                below = verdict
            was_evaded = was_evaded or _is_evaded(verdict)
        if not verdict.short_of and not was_rejected and not (was_evaded and below.passed):
            verdict = self._apply_fallback(below, verdict, request)
        verdict = _skipping(verdict, above, goes_above)
        if not verdict.passed:
            for doubt in doubts:
                verdict = replace(with_findings(verdict, doubt), score=score_of(verdict))
        return verdict if spent == verdict.cost else replace(verdict, cost=spent)

    def _may_escalate(self, request: VerifyInput) -> bool:
        """Return whether the tiers above L1 may read an output."""
        return True

    def _is_doubtful(self, verdict: VerificationResult) -> bool:
        limit = self._borderline_below
        score = score_of(verdict)
        if verdict.kind not in GIVEN or verdict.confidence < limit:
            return True
        return score > 1.0 - limit if verdict.passed else score < limit

    def _apply_fallback(
        self, below: VerificationResult, verdict: VerificationResult, request: VerifyInput
    ) -> VerificationResult:
        """Return `verdict`, or the lower tier's verdict if `on_fault` allows a fallback."""
        if (
            verdict.kind in GIVEN
            or self._on_fault == "closed"
            or request.step.criticality is Criticality.HIGH
        ):
            return verdict
        if below.kind not in GIVEN:
            return verdict
        reasoning = (
            f"{below.reasoning}; {plain_name(verdict.verifier)} gave no verdict "
            f"({verdict.reasoning}), so the lower tier's verdict is used"
        )
        is_retryable = below.is_retryable and verdict.is_retryable
        return replace(below, reasoning=reasoning.lstrip("; "), is_retryable=is_retryable)


class ImplicitVerifier(TieredVerifier):
    """The default verifier if no variable names a judge, so that only credentials can select one.

    Credentials often serve another purpose, so that judge reads only goals, inputs and outputs.
    Prompts, votes, nodes and outputs with a file or folder are verified by `l1` alone.
    """

    @staticmethod
    def judges(step: Step) -> bool:
        """Return whether a judge that only credentials have selected verifies this step."""
        return step.vote is None and not (step._is_prompt or step._is_node)

    def _may_escalate(self, request: VerifyInput) -> bool:
        return self.l2 is not None and not has_files_or_folders(request.output)


def _skipping(
    verdict: VerificationResult, above: list[Verifier], goes_above: bool
) -> VerificationResult:
    """Note in a final verdict of L1 that the next tier would have run after a pass."""
    if not above or not goes_above:
        return verdict
    return replace(verdict, skipped=(*verdict.skipped, member_id(above[0])))


def _is_evaded(verdict: VerificationResult) -> bool:
    """Return whether the output itself may have prevented a verdict.

    An agent must not be able to force a fallback to a weaker verifier.
    """
    return verdict.kind is VerdictKind.ABSTAIN or (
        verdict.failure is not None and verdict.failure.kind in _BY_TEXT
    )
