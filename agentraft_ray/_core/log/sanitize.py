"""Conversion of error texts and verdicts from user code to plain values for the log."""

import numbers
from collections.abc import Mapping
from typing import Any

from agentraft_ray._util import tracebacks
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

_MAX_FAULT_CHARS = 500
_MAX_EVIDENCE_CHARS = 500
_MAX_PROMPT_CHARS = 40_000
_RESOURCES = ("tokens", "usd")
_MAX_SOURCE_CHARS = 200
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
    """Return `text` as a plain, optionally truncated `str`, with lone surrogates replaced."""
    if type(text) is not str or not text.isascii():
        text = str.encode(text, "utf-8", "replace").decode()
    return text if max_chars is None else text[:max_chars]


def describe_for_log(error: BaseException) -> str:
    """Return an exception's class, message, location and causes as text for the log."""
    return plain_text(tracebacks.describe_exception(error))


def traceback_of(error: BaseException) -> str:
    """Return an exception's traceback as text for the log."""
    return plain_text(tracebacks.text_of(error))


def summary(kind: str, fields: Mapping[str, object]) -> str:
    """Describe an error for a log line, without fields that may quote outputs or verdicts."""
    shown = ", ".join(
        f"{name}={fields[name]!r}" for name in _LOGGED_FIELDS if fields.get(name) not in (None, "")
    )
    return f"{kind} ({shown})" if shown else kind


def summary_if_quoting(error: BaseException) -> str | None:
    """Return a summary to log instead of an error that may quote a verdict or another run.

    Return None for all other errors.
    """
    for cause in tracebacks.chain_of(error):
        is_verdict = isinstance(cause, (ActionBlocked, CallRejected, OutputMismatch))
        if isinstance(cause, AgentRaftError) and (is_verdict or "step_index" in cause.fields):
            outer = "" if cause is error else f"{type(error).__name__} caused by "
            location = tracebacks.location_of(error)
            return (
                outer
                + summary(type(cause).__name__, cause.fields)
                + (f" at {location}" if location else "")
            )
    return None


def type_mismatch_verdict(error: OutputMismatch) -> VerificationResult:
    """Return the rejection for an output that does not match its step's declared type."""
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
    """Validate and normalize a verdict. An invalid verdict becomes a fault of `verifier`."""
    if not isinstance(result, VerificationResult):
        return VerificationResult.fault(
            f"the verifier must return a VerificationResult, got {type(result).__name__}",
            verifier=verifier,
        )
    cost = FREE
    try:
        given = result.cost
        cost = FREE if given is FREE else Cost.checked(given)
        return _plain(result, cost, verifier)
    except Exception as error:  # noqa: BLE001 - user-defined types may raise anything
        why = f"the verifier returned an invalid verdict: {describe_for_log(error)}"
        return VerificationResult.fault(why[:_MAX_FAULT_CHARS], verifier=verifier, cost=cost)


def _plain(result: VerificationResult, cost: Cost, verifier: str) -> VerificationResult:
    """Copy a verdict using plain types, or raise TypeError or ValueError if it is invalid."""
    kind = result.kind
    error_type = result.error_type
    evidence = result.evidence
    if not isinstance(kind, VerdictKind) or result.passed is not (kind is VerdictKind.PASS):
        raise ValueError(f"the verdict's passed={result.passed!r} contradicts kind={kind!r}")
    if not isinstance(error_type, ErrorType) or (
        result.passed and error_type is not ErrorType.NONE
    ):
        raise ValueError(
            f"the verdict's passed={result.passed!r} contradicts error_type={error_type!r}"
        )
    if not isinstance(evidence, (tuple, list)):
        raise TypeError(f"evidence must be a tuple, got {type(evidence).__name__}")
    return VerificationResult(
        result.passed,
        error_type,
        _plain_share("confidence", result.confidence),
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
        is_judged=result.is_judged is True,
        findings=tuple(map(plain_text, result.findings)),
        skipped=tuple(map(plain_text, result.skipped)),
        score=None if result.score is None else _plain_share("score", result.score),
        is_retryable=bool(result.is_retryable),
        fleet=tuple(map(plain_text, result.fleet)),
        member_scores=tuple(
            (plain_text(name), _plain_share("score", score)) for name, score in result.member_scores
        ),
        judge_prompt=plain_text(result.judge_prompt, _MAX_PROMPT_CHARS),
    )


def _plain_share(name: str, value: Any) -> float:
    if type(value) is not float and not isinstance(value, numbers.Real):
        raise TypeError(f"{name} must be a number, got {type(value).__name__}")
    if not 0.0 <= float(value) <= 1.0:
        raise ValueError(f"{name} must be between 0 and 1, got {value!r}")
    return float(value)


def _plain_failure(failure: object) -> VerifierFault:
    """Copy a fault using plain types, or raise TypeError or ValueError if it is invalid."""
    if not isinstance(failure, VerifierFault) or not isinstance(failure.kind, FaultKind):
        raise TypeError(f"failure must be a VerifierFault, got {failure!r}")
    retry_after_s = None if failure.retry_after_s is None else float(failure.retry_after_s)
    if retry_after_s is not None and not 0.0 <= retry_after_s < float("inf"):
        raise ValueError(
            f"retry_after_s must be a finite, non-negative number, got {retry_after_s!r}"
        )
    message = plain_text(failure.message, _MAX_FAULT_CHARS)
    source = plain_text(failure.source, _MAX_SOURCE_CHARS)
    status = int(failure.status)
    has_answered = failure.has_answered is True
    return VerifierFault(failure.kind, message, source, retry_after_s, status, has_answered)
