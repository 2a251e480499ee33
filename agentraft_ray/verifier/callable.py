"""A verifier that wraps a user's function."""

import functools
import inspect
from collections.abc import Callable, Sequence
from typing import Any

from agentraft_ray._providers.responses.values import IncompleteResponse
from agentraft_ray._util.blocking import in_thread
from agentraft_ray._util.signatures import read_signature
from agentraft_ray._util.verdicts import plain_answer
from agentraft_ray.errors import InvalidConfig, OutputRejected
from agentraft_ray.pipeline import Criticality
from agentraft_ray.pipeline._step import function_name
from agentraft_ray.taxonomy import MAX_HINT_CHARS, ErrorType, VerificationResult
from agentraft_ray.verifier._base import (
    Verifier,
    VerifyInput,
    call_on_loop,
    nonblocking,
    run_metered,
    settable,
    with_history_list,
)
from agentraft_ray.verifier._named_call import NamedCall

__all__ = [
    "CallableVerifier",
]


class CallableVerifier(Verifier):
    """A verifier that calls a function.

    The function returns a bool, an `ErrorType` (NONE passes) or a `VerificationResult`. Any other
    value, including None, is a verifier fault, so a forgotten ``return`` never passes. Raise
    `OutputRejected` to give a specific hint, or to blame an earlier step. Other exceptions are
    faults.

    For False or an `ErrorType`, the first paragraph of the function's docstring is the finding and
    the retry's hint, so state the requirement there.

    Args:
        fn: A sync or async function that takes a `VerifyInput`. If it has a parameter `output`, it
            receives its arguments by name instead, like a function in ``Step(verifier=)``.
        name: The verifier's name. Defaults to the function's name.
        error_type: The error type of the rejection if `fn` returns False.
        blocking: Whether to run a sync `fn` in a thread. Set this if it blocks.
        version: Identifies the check in place of the function's source and arguments. Set it if
            those include a value such as today's date, or omit something that affects verdicts.

    Raises:
        InvalidConfig: `fn` is not callable, or `error_type` is NONE.
    """

    def __init__(
        self,
        fn: Callable[..., Any],
        name: str | None = None,
        *,
        error_type: ErrorType = ErrorType.INCOMPLETE,
        blocking: bool = False,
        version: str = "",
    ) -> None:
        if not callable(fn) or error_type is ErrorType.NONE:
            raise InvalidConfig(
                f"fn must be callable and error_type must not be NONE, got fn={fn!r}, "
                f"error_type={error_type}."
            )
        self._fn = fn
        self._name = name or function_name(fn.func if isinstance(fn, functools.partial) else fn)
        self._named = NamedCall(fn, self._name) if self._binds_by_name(fn) else None
        self._error_type = error_type
        self._blocking = blocking
        self._version = version
        while isinstance(fn, functools.partial):
            fn = fn.func
        self._requirement = " ".join(inspect.cleandoc(fn.__doc__ or "").split("\n\n")[0].split())

    @settable
    def name(self) -> str:
        """The verifier's name in verdicts."""
        return self._name

    @property
    def identity(self) -> str:
        """A string that identifies this verifier by its name and settings."""
        return f"{self._name}(callable, error_type={self._error_type}, version={self._version!r})"

    def _functions(self) -> Sequence[object]:
        return () if self._version else (self._fn,)

    def _binds_by_name(self, fn: Callable[..., Any]) -> bool:
        """Return True for a check. With a request as its `output`, it might pass everything."""
        try:
            return "output" in read_signature(fn).parameters
        except TypeError, ValueError:  # A built-in may have no signature.
            return False

    def _may_read_goal(self, criticality: Criticality) -> bool:
        if self._named is None:
            return super()._may_read_goal(criticality)
        return self._named.may_read_goal

    async def _answer(self, request: VerifyInput) -> Any:
        if self._named is not None:
            return await self._named.answer(request)
        return await (in_thread if self._blocking else call_on_loop)(
            self._fn, with_history_list(request)
        )

    @nonblocking
    async def verify(self, request: VerifyInput) -> VerificationResult:
        """Call the function, and convert its return value to a verdict."""
        try:
            answer = plain_answer(await run_metered(request, lambda: self._answer(request)))
        except IncompleteResponse:  # The function's own model failed, and the output may be right.
            raise
        except OutputRejected as error:
            answer = VerificationResult.fail(
                error.error_type,
                hint=(error.hint or self._requirement)[:MAX_HINT_CHARS] or None,
                reasoning=(str(error) or error.hint or self._requirement)[:MAX_HINT_CHARS],
                blame=error.blame,
            )
        verdict = verdict_of(answer, self._name, self._error_type)
        if verdict.passed or not isinstance(answer, (bool, ErrorType)):
            return verdict
        finding = self._requirement or f"The output failed the check {self._name!r}."
        # The default type's standard hint asks for more content, which may not be the problem.
        is_untyped = answer is False and self._error_type is ErrorType.INCOMPLETE
        hint = finding if self._requirement or is_untyped else verdict.hint
        return VerificationResult.fail(
            verdict.error_type, hint=hint, reasoning=finding, verifier=self._name
        )


def verdict_of(answer: Any, name: str, error_type: ErrorType) -> VerificationResult:
    """Convert a function's return value to a verdict, or to a fault if its type is wrong.

    Args:
        answer: A bool, an `ErrorType` or a `VerificationResult`.
        name: The verifier's name.
        error_type: The error type of the rejection if `answer` is False.
    """
    answer = plain_answer(answer)
    if isinstance(answer, VerificationResult):
        return answer if answer.verifier else answer.by(name)
    if isinstance(answer, ErrorType):
        error_type = answer
        answer = answer is ErrorType.NONE
    if answer is True:
        return VerificationResult.ok(verifier=name)
    if answer is False:
        return VerificationResult.fail(error_type, verifier=name)
    message = (
        f"{name} must return a bool, an ErrorType or a VerificationResult, got "
        f"{type(answer).__name__}"
    )
    return VerificationResult.fault(message, verifier=name)
