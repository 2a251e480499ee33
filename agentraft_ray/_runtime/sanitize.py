"""Prepares values from users' code for the log: the texts of its errors, its verdicts, outputs of a
wrong type.
"""

from __future__ import annotations

import numbers
from collections.abc import Mapping

from agentraft_ray import _tracebacks as tracebacks
from agentraft_ray.errors import (
    ActionBlocked,
    AgentRaftError,
    CallRejected,
    ErrorType,
    OutputMismatch,
)
from agentraft_ray.taxonomy import (
    FREE,
    MAX_EVIDENCE,
    MAX_HINT_CHARS,
    Cost,
    FaultKind,
    VerdictKind,
    VerificationResult,
    VerifierFault,
)

__all__ = [
    "checked_verdict",
    "described",
    "misfit_verdict",
    "plain_text",
    "summary",
    "summary_if_quoting",
    "traceback_of",
]

_FAULT_CHARS_MAX = 500
_MAX_EVIDENCE_CHARS = 500
_RESOURCES = ("tokens", "usd")
_SOURCE_CHARS_MAX = 200
_LOGGED_FIELDS = (
    "step",
    "call",
    "rule",
    "verifier",
    "attempts",
    "error_type",
    "type",
    "resource",
    "limit",
    "scope",
)


def plain_text(text: str, max_chars: int | None = None) -> str:
    """`text` as every log can hold it: lone surrogates become question marks, and subclasses of str
    lose their class.
    """
    if type(text) is not str or not text.isascii():
        text = str.encode(text, "utf-8", "replace").decode()
    return text if max_chars is None else text[:max_chars]


def described(error: BaseException) -> str:
    """Class, message, place and causes of an exception, as text for a log."""
    return plain_text(tracebacks.described(error))


def traceback_of(error: BaseException) -> str:
    """The traceback of an exception, as text for a log."""
    return plain_text(tracebacks.text_of(error))


def summary(kind: str, fields: Mapping[str, object]) -> str:
    """Describe an error for a log line, using only the fields that cannot contain outputs,
    arguments or verdicts.
    """
    shown = ", ".join(
        f"{name}={fields[name]!r}" for name in _LOGGED_FIELDS if fields.get(name) not in (None, "")
    )
    return f"{kind} ({shown})" if shown else kind


def summary_if_quoting(error: BaseException) -> str | None:
    """Return the `summary` of an exception if its text may quote a verdict or the error of another
    run, and otherwise None.
    """
    for cause in tracebacks.chain_of(error):
        is_verdict = isinstance(cause, (ActionBlocked, CallRejected, OutputMismatch))
        if isinstance(cause, AgentRaftError) and (is_verdict or "step_index" in cause.fields):
            outer, place = (
                "" if cause is error else f"{type(error).__name__} caused by ",
                tracebacks.place_of(error),
            )
            return (
                outer
                + summary(type(cause).__name__, cause.fields)
                + (f" at {place}" if place else "")
            )
    return None


def misfit_verdict(error: OutputMismatch) -> VerificationResult:
    """The verdict about an output that does not fit what its step declares, before any verifier is
    asked.
    """
    flaws = "; ".join(error.flaws)
    return VerificationResult.fail(
        ErrorType.FORMAT,
        hint=f"The output does not fit {error.type}, which the step declares. {flaws}.",
        reasoning=flaws,
        verifier="declared type",
        evidence=tuple(error.flaws),
        is_fact=True,
    )


def checked_verdict(result: object, verifier: str) -> VerificationResult:
    """A verdict that makes sense, fits a log and says who gave it; what does not make sense is a
    fault of `verifier`.
    """
    if not isinstance(result, VerificationResult):
        return VerificationResult.fault(
            f"the verifier returned {type(result).__name__}, not a VerificationResult",
            verifier=verifier,
        )
    cost = FREE
    try:
        given = result.cost
        cost = (
            FREE
            if given is FREE
            else Cost.of(given.tokens, given.usd, given.seconds, given.known_usd)
        )
        return _plain(result, cost, verifier)
    except Exception as error:  # noqa: BLE001 - the boundary to the user's code: any of these values may be a class of theirs
        why = f"the verifier returned a verdict that makes no sense: {described(error)}"
        return VerificationResult.fault(why[:_FAULT_CHARS_MAX], verifier=verifier, cost=cost)


def _plain(result: VerificationResult, cost: Cost, verifier: str) -> VerificationResult:
    """The same verdict in plain texts and numbers. Raises TypeError or ValueError where it
    contradicts its types or itself.
    """
    kind, error_type, confidence, evidence = (
        result.kind,
        result.error_type,
        result.confidence,
        result.evidence,
    )
    if not isinstance(kind, VerdictKind) or result.passed is not (kind is VerdictKind.PASS):
        raise ValueError(f"passed={result.passed!r} contradicts kind={kind!r}")
    if not isinstance(error_type, ErrorType) or (
        result.passed and error_type is not ErrorType.NONE
    ):
        raise ValueError(f"passed={result.passed!r} contradicts error_type={error_type!r}")
    if type(confidence) is not float and not isinstance(confidence, numbers.Real):
        raise TypeError(f"confidence is a {type(confidence).__name__}, not a number")
    if not 0.0 <= confidence <= 1.0:
        raise ValueError(f"confidence={confidence!r} is not between 0 and 1")
    if not isinstance(evidence, (tuple, list)):
        raise TypeError(f"evidence is a {type(evidence).__name__}, not a tuple")
    return VerificationResult(
        result.passed,
        error_type,
        float(confidence),
        None if result.hint is None else plain_text(result.hint, MAX_HINT_CHARS),
        plain_text(result.reasoning, MAX_HINT_CHARS),
        plain_text(result.verifier) or verifier,
        kind,
        tuple([plain_text(item, _MAX_EVIDENCE_CHARS) for item in evidence[:MAX_EVIDENCE]]),
        None if result.blame is None else plain_text(result.blame),
        cost,
        plain_text(result.prompt),
        plain_text(result.calibration),
        failure=None if result.failure is None else _plain_failure(result.failure),
        cached=result.cached is True,
        short_of=result.short_of
        if kind is VerdictKind.FAULT and result.short_of in _RESOURCES
        else "",
        is_fact=result.is_fact is True,
    )


def _plain_failure(failure: object) -> VerifierFault:
    """Raises TypeError or ValueError where it contradicts its types."""
    if not isinstance(failure, VerifierFault) or not isinstance(failure.kind, FaultKind):
        raise TypeError(f"failure is {failure!r}, not a VerifierFault")
    retry_after_s = None if failure.retry_after_s is None else float(failure.retry_after_s)
    if retry_after_s is not None and not 0.0 <= retry_after_s < float("inf"):
        raise ValueError(f"retry_after_s={retry_after_s!r} is no time from now")
    message, source = (
        plain_text(failure.message, _FAULT_CHARS_MAX),
        plain_text(failure.source, _SOURCE_CHARS_MAX),
    )
    return VerifierFault(failure.kind, message, source, retry_after_s, int(failure.status))
