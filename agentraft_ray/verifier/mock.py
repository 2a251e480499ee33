"""A scripted verifier, for tests of pipelines."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline import Criticality
from agentraft_ray.taxonomy import ErrorType, VerdictKind, VerificationResult
from agentraft_ray.verifier.base import Verifier, VerifyInput, answer_of, nonblocking, settable
from agentraft_ray.verifier.callable import verdict_of

__all__ = ["MockVerifier"]

Scripted = ErrorType | VerificationResult


class MockVerifier(Verifier):
    """Answers from a script: step name -> verdicts indexed by attempt, of which the last one
    repeats.

    A step that is not in `script` gets what ``fn(request)`` returns (an ErrorType, a bool or a
    VerificationResult, sync or async; None leaves it to the default), and without `fn` the
    `default`.

    >>> drifts_once = MockVerifier({"draft": [ErrorType.GOAL_DRIFT, ErrorType.NONE]})
    """

    def __init__(
        self,
        script: Mapping[str, Scripted | Sequence[Scripted]] | None = None,
        *,
        default: ErrorType = ErrorType.NONE,
        fn: Callable[[VerifyInput], Any] | None = None,
    ) -> None:
        self._script: dict[str, tuple[Scripted, ...]] = {}
        for step, answers in (script or {}).items():
            listed = (
                (answers,)
                if isinstance(answers, (ErrorType, VerificationResult))
                else tuple(answers)
            )
            if not all(isinstance(answer, (ErrorType, VerificationResult)) for answer in listed):
                raise InvalidConfig(
                    f"the script of step {step!r} must list ErrorTypes, not {listed!r}"
                )
            self._script[step] = listed
        self._default = default
        self._fn = fn

    @settable
    def name(self) -> str:
        return "mock"

    def is_cheap(self, criticality: Criticality) -> bool:
        return True

    @nonblocking
    async def verify(self, request: VerifyInput) -> VerificationResult:
        answers = self._script.get(request.step.name, ())
        if answers:
            return _fact(
                verdict_of(
                    answers[min(request.attempt, len(answers) - 1)], self.name, self._default
                )
            )
        answer = await answer_of(self._fn, request) if self._fn is not None else None
        return _fact(
            verdict_of(self._default if answer is None else answer, self.name, ErrorType.INCOMPLETE)
        )

    async def second_opinion(
        self, request: VerifyInput, previous: str
    ) -> VerificationResult | None:
        """The script's answer for this attempt: it counts attempts, so a repeated output may get
        another verdict.
        """
        return await self.verify(request) if request.step.name in self._script else None


def _fact(verdict: VerificationResult) -> VerificationResult:
    """What a script rejects is no matter of opinion."""
    return replace(verdict, is_fact=True) if verdict.kind is VerdictKind.REJECT else verdict
