"""A scripted verifier, for tests of pipelines."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from agentraft_ray.errors import InvalidConfig
from agentraft_ray.taxonomy import ErrorType, VerdictKind, VerificationResult
from agentraft_ray.verifier._base import Verifier, VerifyInput, call_on_loop, nonblocking, settable
from agentraft_ray.verifier.callable import verdict_of

__all__ = ["MockVerifier"]

Scripted = ErrorType | VerificationResult


class MockVerifier(Verifier):
    """A verifier that returns scripted verdicts, for testing pipelines.

    Args:
        script: Maps a step name to a verdict, or to one verdict per attempt. The last verdict
            repeats.
        default: The verdict for steps that neither `script` nor `fn` decides.
        fn: A sync or async function that takes the request for a step that is not in `script`. It
            returns an `ErrorType`, a bool, a `VerificationResult`, or None for `default`.

    Raises:
        InvalidConfig: The script contains a value that is not a verdict.

    Examples:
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
                    f"script[{step!r}] must contain ErrorType or VerificationResult values, got "
                    f"{listed!r}."
                )
            self._script[step] = listed
        self._default = default
        self._fn = fn

    @settable
    def name(self) -> str:
        """The verifier's name in verdicts."""
        return "mock"

    def _functions(self) -> Sequence[object]:
        return () if self._fn is None else (self._fn,)

    @nonblocking
    async def verify(self, request: VerifyInput) -> VerificationResult:
        """Return the scripted verdict for the request's step and attempt."""
        answers = self._script.get(request.step.name, ())
        if answers:
            return _fact(
                verdict_of(
                    answers[min(request.attempt, len(answers) - 1)], self.name, self._default
                )
            )
        answer = await call_on_loop(self._fn, request) if self._fn is not None else None
        return _fact(
            verdict_of(self._default if answer is None else answer, self.name, ErrorType.INCOMPLETE)
        )


def _fact(verdict: VerificationResult) -> VerificationResult:
    """Mark a rejection as objective (`is_fact`). Return other verdicts unchanged."""
    return replace(verdict, is_fact=True) if verdict.kind is VerdictKind.REJECT else verdict
