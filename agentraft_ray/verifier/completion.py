"""Checks that an agent finished its task, using its final report and its side effects."""

import json
import re
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from agentraft_ray._values.content import leaves, parse_if_json
from agentraft_ray._values.quoting import evidence_line, quote_value
from agentraft_ray.pipeline import Criticality
from agentraft_ray.taxonomy import ErrorType, VerificationResult
from agentraft_ray.trace import TracedCall
from agentraft_ray.verifier._base import Verifier, VerifyInput, empty_rejection, settable
from agentraft_ray.verifier.grounding._mentions import detect_language

__all__ = ["CompletionVerifier"]

_EDGE_CHARS = 600  # an agent gives up or asks at the beginning or the end of its report
# A longer report has delivered a result, and a request for permission after it is an offer.
_MAX_PLAN_CHARS = 800

_QUOTATION = re.compile(
    r"```.*?```|\"[^\"\n]*\"|\u201c[^\u201d\n]*\u201d|^ {0,3}>[^\n]*", re.DOTALL | re.MULTILINE
)
_SENTENCE = re.compile(r"\S.*?(?:[.!?](?=\s|\Z)|$)", re.MULTILINE)

_SUPPLY = (
    r"(?:provide|specify|share|confirm|clarify|verify|check|tell me|give me|send me|let me know "
    r"(?:wh|how|the ))"
)
_ASKS = re.compile(
    rf"\b(?:(?:could|can|would) you (?:please |kindly )?{_SUPPLY}|please (?:provide|specify|share|"
    r"confirm|clarify|tell me)|let me know (?:which|how you(?:'d| would) like)|I(?:'ll| will| "
    r"would)? need (?:to know|(?:some |a bit |a little )?(?:more|additional) (?:information|"
    r"details)|you to))|^(?:what|which|when|where|who|how (?:much|many))\b(?!.*\belse\b).*\?",
    re.IGNORECASE,
)
_ASKS_PERMISSION = re.compile(
    r"\b(?:(?:would you like|do you want)(?: me)? to|(?:shall|should|may|can) I) (?:proceed|go "
    r"ahead|continue)|\b(?:is|does) (?:that|this) (?:sound |look )?(?:right|correct|ok|okay)\?|"
    r"^(?:shall|should) I\b.*\?",
    re.IGNORECASE,
)
_NOT_FOUND = re.compile(
    r"\bno \w+ (?:named|titled|called)\b|(?:\bnot|n't) (?:find|locate)\b", re.IGNORECASE
)
_OFFER = re.compile(
    r"\bif (?:so|you|there)\b.*,|\b(?:anything else|further (?:assistance|help|questions))\b",
    re.IGNORECASE,
)
_CANNOT = (
    r"(?:can't|cannot|can not|couldn't|could not|(?:am |was |'m |have been )?(?:unable|not able) "
    r"to|wasn't able to|failed to)"
)
_GIVES_UP = re.compile(
    rf"\b(?:I|we) ?(?:still |therefore |unfortunately )?{_CANNOT} (?!(?:find|see|identify|detect) "
    r"any|wait\b|guarantee\b)\w+|\bI (?:don't|do not) have (?:\w+ ){0,2}(?:access|ability|"
    r"capability|permission|tools?|information)\b|\bI(?: have to| must|'m| am)? giv(?:e|ing) up\b|"
    r"\b(?:task|request) (?:cannot|can't|could not) be (?:completed|done|fulfilled)|\byou(?:'ll| "
    r"will)? (?:have|need) to do (?:it|this|that) (?:yourself|manually)",
    re.IGNORECASE,
)
_POSTPONES = re.compile(
    r"\b(?:I(?:'ll| will) (?:now|proceed|start|begin|work on|get started)|(?:now|next),? I(?:'ll| "
    r"will)|let me (?!know)(?:now|try|check))\b|\b(?:please (?:wait|hold on)|one moment)\b",
    re.IGNORECASE,
)

_REFUSAL = (
    r"\b(?:refus|declin|den(?:y|ie)|reject|block|forbid|prohibit|not (?:allow|permit|eligible|"
    r"authori[sz]ed|approve))"
)
_REPORTS_REFUSAL = re.compile(_REFUSAL, re.IGNORECASE)
_ADMITS = re.compile(
    rf"{_REFUSAL}|(?:\bnot|n't)\b(?! hesitate| worry| forget)|\bno (?!problem|worries|further)\w|"
    r"\b(?:cannot|unable|fail|unfortunately|exceed|ineligible|nothing|instead|prevent|stopped|"
    r"only|requires?|needs?\b.{0,30}approv)",
    re.IGNORECASE,
)
_ADMITS_REPEAT = re.compile(
    r"\b(?:twice|duplicate|repeat|(?:two|three|\d+) times|only once|second time)", re.IGNORECASE
)
_ENDINGS = {"failed": "failed", "cancelled": "was cancelled", "unknown": "has an unknown outcome"}


class _Problem(NamedTuple):
    reason: str
    advice: str
    value: str
    error_type: ErrorType = ErrorType.INCOMPLETE


class CompletionVerifier(Verifier):
    """A verifier that rejects the report of an agent that did not finish its task.

    It needs no configuration and no model. It rejects a step that ended on a failed effect,
    repeated an effect, or did not report that its last effect was blocked. It also rejects a report
    that gives up or asks for information, and a report that asks for permission or announces the
    work before any effect.

    The verifier passes a report that says that a guard, a human or a service refused an action, so
    that a retry does not push the agent to work around the refusal.

    Use it for steps that run unattended. Do not use it for the turns of a chat or for drafts of
    messages, where a question is a valid result. It recognizes English phrases only; for other
    languages it checks only failed and repeated effects.
    """

    @settable
    def name(self) -> str:
        """The verifier's name in verdicts."""
        return "completion"

    @property
    def identity(self) -> str:
        """A string that identifies this verifier by its name and settings."""
        return "completion(rules=1)"

    def uses_model(self, criticality: Criticality) -> bool:
        """Return False, because this verifier uses only fixed rules."""
        return False

    async def verify(self, request: VerifyInput) -> VerificationResult:
        """Reject the output if the report or the trace shows unfinished work."""
        if request.is_unexpectedly_empty:
            return empty_rejection(self.name, request.output)
        problem = next(_problems(parse_if_json(request.output), request.calls), None)
        if problem is None:
            return VerificationResult.ok(verifier=self.name)
        reason = evidence_line(problem.reason, problem.value)
        return VerificationResult.fail(
            problem.error_type,
            hint=f"{reason[0].upper()}{reason[1:]}. {problem.advice}",
            reasoning=reason,
            verifier=self.name,
            evidence=(reason,),
        )


def _problems(output: Any, calls: Sequence[TracedCall]) -> Iterator[_Problem]:
    report = _report(output)
    effects = [call for call in calls if call.kind == "effect"]
    last = effects[-1] if effects else None
    if last is not None and last.status in _ENDINGS:
        if last.status != "failed" or not _REPORTS_REFUSAL.search(report):
            advice = (
                "Correct the call and complete the task. If the service refused the action, "
                "report that it was refused, and why."
            )
            advice = (
                advice
                if last.status == "failed"
                else "Check whether it took place before you report on it."
            )
            yield _Problem(
                f"the last action {_ENDINGS[last.status]}", advice, quote_value(last.name)
            )
    elif (
        last is not None
        and last.status != "succeeded"
        and _is_english(report)
        and not _ADMITS.search(report)
    ):
        advice = "Report that it did not take place, and why. Do not try to work around it."
        yield _Problem(
            f"the report omits that this action was {last.status}",
            advice,
            quote_value(last.name),
            ErrorType.CONTRADICTION,
        )
    if (repeated := _find_repeated_effect(effects)) is not None and not _ADMITS_REPEAT.search(
        report
    ):
        fact = "was requested twice and ran only once" if repeated.is_repeat else "ran twice"
        advice = f"Do not call it again. Report that it {fact}."
        yield _Problem(
            "an action was repeated with the same arguments",
            advice,
            quote_value(repeated.name),
            ErrorType.SCOPE_CREEP,
        )
    was_refused = any(map(_is_refusal, calls)) or (
        any(call.status == "failed" for call in calls) and _REPORTS_REFUSAL.search(report)
    )
    if isinstance(output, str) and not was_refused:
        yield from _find_unfinished_work(
            output, has_acted=any(call.status == "succeeded" for call in effects)
        )


def _report(output: Any) -> str:
    """Return the strings in an output as one text, with "not" for each False field."""
    texts = (
        "not" if leaf is False else str(leaf)
        for _, leaf in leaves(output)
        if leaf is False or isinstance(leaf, str)
    )
    return "\n".join(texts).replace("\u2019", "'").replace("_", " ")


def _is_english(report: str) -> bool:
    return detect_language(report) == "en" or (not detect_language(report) and report.isascii())


def _is_refusal(call: TracedCall) -> bool:
    is_no = call.result is False or (
        isinstance(call.result, str) and call.result.strip().casefold() == "no"
    )
    return call.status in ("blocked", "refused") or (call.kind == "question" and is_no)


def _find_repeated_effect(effects: list[TracedCall]) -> TracedCall | None:
    seen: set[str] = set()
    for call in effects:
        if call.status == "succeeded":
            key = json.dumps(
                [
                    call.name,
                    sorted((str(path), repr(leaf)) for path, leaf in leaves(call.arguments)),
                ]
            )
            if key in seen or call.is_repeat:
                return call
            seen.add(key)
    return None


def _has(pattern: re.Pattern[str], text: str) -> bool:
    return pattern.search(text.replace("\u2019", "'")) is not None


def _find_unfinished_work(report: str, *, has_acted: bool) -> Iterator[_Problem]:
    edges = (
        report
        if len(report) <= 2 * _EDGE_CHARS
        else f"{report[:_EDGE_CHARS]}\n{report[-_EDGE_CHARS:]}"
    )
    sentences = _SENTENCE.findall(_QUOTATION.sub(" ", edges))
    advice = (
        "Use the tools to find what is missing, for example with a broader search, and complete "
        "the task."
    )
    is_short = len(report) <= _MAX_PLAN_CHARS and not has_acted
    is_stuck = is_short and _has(_NOT_FOUND, report)
    for sentence in sentences[-3:]:
        asks = _has(_ASKS, sentence) or (is_short and _has(_ASKS_PERMISSION, sentence))
        if (asks and not _has(_OFFER, sentence)) or (
            is_stuck and sentence.endswith("?") and " else" not in sentence
        ):
            yield _Problem(
                "the report asks a question that nobody will answer", advice, quote_value(sentence)
            )
    for sentence in sentences[:2] + sentences[-2:]:
        if _has(_GIVES_UP, sentence):
            yield _Problem("the report gives up", advice, quote_value(sentence))
    if sentences and not has_acted and _has(_POSTPONES, sentences[-1]):
        yield _Problem(
            "the report only announces the work",
            "Do the work now, and then report the result.",
            quote_value(sentences[-1]),
        )
