"""The merging of several verdicts on one output, so that no finding is lost."""

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Any

from agentraft_ray._util.identity import digest
from agentraft_ray.taxonomy import (
    FREE,
    MAX_EVIDENCE,
    MAX_HINT_CHARS,
    VerdictKind,
    VerificationResult,
    score_of,
)

COULD_NOT_RUN = "could not run"
DOUBT = "doubt"
"""The kind of finding of a rejection or abstention that is not retryable."""
RULES = "rules-l1"
"""The name of `RulesVerifier` in verdicts."""
_PRECEDENCE = (VerdictKind.REJECT, VerdictKind.FAULT, VerdictKind.ABSTAIN, VerdictKind.PASS)
# The prefixes of a step's own verifier, of a later step, and of panels with default names.
_COMPOSITION = re.compile(r"(?<![^+:(])(?:(?:step|blame|all-of|quorum):)+")
_UNNAMED_PANEL = re.compile(r"(?<![^+:(])all-of(?![^+)])")
_COUNT = re.compile(r"(?<![^+:(])\d+ of \d+(?![^+)])")


@lru_cache(maxsize=1024)
def plain_name(verifier: str) -> str:
    """Return the name of a verdict's verifier for a reader, without the way it was composed.

    >>> plain_name("rules-l1+step:all-of:mentions_card"), plain_name("step:all-of:4 of 5")
    ('rules-l1+mentions_card', '4 of 5 checks')
    """
    # The suffix " (step)" marks a blame that the step raised itself, without a verifier.
    name = _COMPOSITION.sub("", verifier.removesuffix(" (step)"))
    return _COUNT.sub(r"\g<0> checks", _UNNAMED_PANEL.sub("checks", name))


def plain_answer(answer: Any) -> Any:
    """Return the result of a user's check, rule or comparison, with NumPy's boolean as a bool.

    No other value counts as true or false, because a score such as 0.18 is not a pass.
    """
    return bool(answer) if type(answer).__name__ in ("bool", "bool_") else answer


def finding_id(verdict: VerificationResult) -> str:
    """Return the kind of a single verdict and a digest that equal findings share."""
    assert verdict.kind is not None
    # A model words the same finding differently each time.
    text = () if verdict.is_judged else (verdict.reasoning, verdict.hint, verdict.evidence)
    content = ascii((verdict.verifier, verdict.error_type.value, text))
    is_doubt = not verdict.is_retryable and verdict.kind is not VerdictKind.FAULT
    return f"{DOUBT if is_doubt else verdict.kind.value}:{digest(content.encode()).hex()[:16]}"


def merge_verdicts(
    verdicts: Sequence[VerificationResult], kind: VerdictKind | None = None
) -> VerificationResult:
    """Return one verdict with the findings, hints and costs of all `verdicts`.

    The verdicts of `kind` decide. By default, a rejection takes precedence over a fault, a fault
    over an abstention, and an abstention over a pass. The highest score counts, except that a
    pass ignores the verdicts that it has outvoted.
    """
    kind = kind or min((it.kind for it in verdicts), key=_PRECEDENCE.index)
    deciding = [it for it in verdicts if it.kind is kind]
    if kind is VerdictKind.REJECT and any(it.blame for it in deciding):
        # The built-in rules see only the symptom, such as an error object, and never blame.
        deciding = [it for it in deciding if it.blame or plain_name(it.verifier) != RULES]
    # Only one step receives the hints, so a finding about the output itself takes precedence.
    blame = deciding[0].blame if all(it.blame for it in deciding) else None
    if kind is not VerdictKind.PASS:
        deciding = [it for it in deciding if (it.blame or None) == blame]
    counts = Counter(it.error_type for it in deciding)
    confidences = [it.confidence for it in deciding]
    most_suspect = max(deciding if kind is VerdictKind.PASS else verdicts, key=score_of)
    verdict = replace(
        max(deciding, key=lambda it: counts[it.error_type]),
        confidence=max(confidences) if kind is VerdictKind.REJECT else min(confidences),
        verifier=_join_distinct("+", (it.verifier for it in deciding)),
        cost=sum((it.cost for it in verdicts), FREE),
        prompt=_join_distinct("+", (it.prompt for it in deciding)),
        calibration=_join_distinct("+", (it.calibration for it in deciding)),
        # A retry would fail before the longest outage has ended.
        failure=max(
            (it.failure for it in deciding if it.failure is not None),
            key=lambda failure: (not failure.is_about_output, failure.retry_after_s or 0.0),
            default=None,
        ),
        cached=all(it.cached for it in deciding),
        short_of=next((it.short_of for it in deciding if it.short_of), ""),
        is_fact=any(it.is_fact for it in deciding),
        is_judged=any(it.is_judged for it in deciding),
        score=score_of(most_suspect),
        is_retryable=most_suspect.is_retryable
        if kind is VerdictKind.PASS
        else all(it.passed or it.is_retryable for it in verdicts),
        fleet=tuple(dict.fromkeys(version for it in verdicts for version in it.fleet)),
        member_scores=tuple(item for it in verdicts for item in it.member_scores),
    )
    return _showing(verdict, [it for it in verdicts if verdict.passed or not it.passed])


def with_findings(
    verdict: VerificationResult, other: VerificationResult | None
) -> VerificationResult:
    """Add the findings of `other` to a verdict, whose kind and verifier stay the same."""
    if other is None or other.passed or (other.findings and other.findings == verdict.findings):
        return verdict
    return replace(
        _showing(verdict, [verdict, other]),
        cost=verdict.cost + other.cost,
        score=max(score_of(verdict), score_of(other)),
        member_scores=verdict.member_scores + other.member_scores,
        is_retryable=verdict.is_retryable and other.is_retryable,
    )


def finding_for_model(verdict: VerificationResult) -> str:
    """Return a verdict's reasoning for a message that a model may read."""
    return verdict.reasoning if verdict.is_retryable else "The verifier doubts it."


def join_remarks(reasoning: str, hint: str | None, separator: str = "; ") -> str:
    """Return a verdict's reasoning and hint, or only the one that contains the other."""
    if not hint or hint in reasoning:
        return reasoning
    return hint if reasoning in hint else f"{reasoning}{separator}{hint}"


def describe_findings(verdict: VerificationResult) -> str:
    """Return a verdict's findings for a reviewer, each with the name of its verifier."""
    if len(verdict.findings) > 1:
        return verdict.reasoning
    name = plain_name(verdict.verifier)
    if verdict.kind is VerdictKind.FAULT and COULD_NOT_RUN not in verdict.reasoning:
        return f"{name} {COULD_NOT_RUN}: {verdict.reasoning}"
    if verdict.passed:
        return verdict.reasoning and f"{name}: {verdict.reasoning}"
    return f"{name}: {verdict.reasoning or verdict.hint or 'no reason was given'}"


def _showing(verdict: VerificationResult, shown: list[VerificationResult]) -> VerificationResult:
    """Return `verdict` with the remarks of the verdicts in `shown`."""
    if len(shown) == 1:
        return verdict
    hints = (
        it.hint for it in shown if it.blame == verdict.blame and it.kind is not VerdictKind.FAULT
    )
    return replace(
        verdict,
        hint=_join_distinct(" ", hints) or None,
        reasoning=_join_distinct("; ", map(describe_findings, shown)),
        evidence=tuple(item for it in shown for item in it.evidence)[:MAX_EVIDENCE],
        findings=tuple(item for it in shown for item in it.findings),
        skipped=tuple(item for it in shown for item in it.skipped),
    )


def _join_distinct(separator: str, texts: Iterable[str | None]) -> str:
    """Join distinct texts. Long texts are shortened, so that the log's limit hides no other."""
    parts = {text: text for text in texts if text}
    if len(whole := separator.join(parts)) <= MAX_HINT_CHARS:
        return whole
    room = MAX_HINT_CHARS - len(separator) * (len(parts) - 1)
    for done, text in enumerate(sorted(parts, key=len)):
        share = room // (len(parts) - done)
        if len(text) > share:
            half = max(1, (share - len(" ... ")) // 2)
            parts[text] = f"{text[:half]} ... {text[-half:]}"
        room -= len(parts[text])
    return separator.join(parts.values())
