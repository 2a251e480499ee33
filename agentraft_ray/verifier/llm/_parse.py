"""Parses a model's reply into a verdict, in linear time.

Rejections are parsed leniently. A pass is accepted only if nothing in the reply contradicts it.
"""

import json
import re
from collections.abc import Iterator
from typing import Any, NamedTuple

from agentraft_ray._providers.responses.reasoning import without_reasoning
from agentraft_ray._values.content import strict_json
from agentraft_ray.errors import ErrorType

MAX_REPLY_CHARS = 200_000
# The size limit for malformed JSON. It is low because repairing is slower than parsing.
_MAX_REPAIRED_CHARS = 10_000
_MAX_QUOTED_CHARS = 80
_MAX_REASONING_CHARS = 2_000
# A reply that names more error types than this is discussing them, not choosing one.
_MAX_NAMED_CLASSES = 2
_UNSURE = 0.5  # the confidence of a rejection that does not give one

_CLASSES = {kind.value: kind for kind in ErrorType if kind is not ErrorType.NONE}
_VERDICTS = {
    "PASS": ErrorType.NONE,
    "PASSED": ErrorType.NONE,
    **_CLASSES,
    **dict.fromkeys(("FAIL", "FAILED", "REJECT", "REJECTED"), ErrorType.GOAL_DRIFT),
}

_BRACES_AND_QUOTES = re.compile(r'[{}"\\]')
_ESCAPED_ASCII = re.compile(r"\\u00([0-7][0-9a-fA-F])")
_VERDICT_KEY = re.compile(r'verdict\\*["\']\s*:', re.IGNORECASE)
_VERDICT_WORD = re.compile(r"verdict", re.IGNORECASE)
_REJECTING_PROSE = re.compile(rf"verdict\W{{1,8}}({'|'.join(_CLASSES)}|FAIL)", re.IGNORECASE)
_NAMED_CLASS = re.compile(rf"\b({'|'.join(_CLASSES)}|FAIL(?:ED)?|REJECT(?:ED)?)\b")
_PASSING_WORD = re.compile(r"\bpass", re.IGNORECASE)
_REJECTING_WORD = re.compile(
    r"goal[-_ ]?drift|contradict|hallucinat|incomplete|scope[-_ ]?creep|fail|reject", re.IGNORECASE
)

# Only confirming or polite sentences may follow a pass. Any other text could retract it, in any
# language.
_SENTENCE = re.compile(r"[^.!?\n]*[.!?\n]?")
_AFFIRMS = re.compile(
    r"\b(?:pass(?:es|ed)?|correct|right|fine|good|valid|accurate|consistent|complete|match(?:es)?|"
    r"satisf(?:y|ies|ied)|meets?|supported|thanks?|thank you)\b",
    re.IGNORECASE,
)
_IS_POLITE = re.compile(
    r"\s*(?:i )?(?:hope (?:this|that|it) helps|let me know if you (?:need|have) \w+|feel free to "
    r"ask)[\w {}]*[.!]?\s*",
    re.IGNORECASE,
)
# Phrases that describe a wrong output. They contradict a pass that is not valid JSON.
_FINDS_FAULT = re.compile(
    r"\b(?:must|should|has to) be rejected|\b(?:is|are) (?:wrong|incorrect|invented|missing|"
    r"unsupported)\b|\bdiffers? from\b|\bdo(?:es)? not (?:match|agree)\b|\bnot in the (?:inputs?|"
    r"sources?)\b",
    re.IGNORECASE,
)
_FINDS_NONE = re.compile(r"\b(?:no|nothing|none|neither|nowhere)\b", re.IGNORECASE)
_DOUBTS = re.compile(
    r"\b(?:but|however|wait|actually|although|though|except|unless|only|if|not|never|cannot|wrong|"
    r"incorrect|mistake|missing|differs?|instead|correction|second thought|reflection|again|"
    r"should|must)\b|n't\b",
    re.IGNORECASE,
)
_DENIES = re.compile(
    r"\b(?i:whether|if|unless|could|would|might|cannot)\b|n't\b|\?|\b[Nn]o(?:t|ne)?[,:.]? (?:an? "
    r")?[A-Z_]{4}|\bNo[,:.]"
)

# The tokens that models often get wrong in JSON: strings, comments, Python literals and trailing
# commas.
_TOKEN = re.compile(
    r"""(?P<double>"(?:[^"\\]++|\\.)*+")|(?P<single>'(?:[^'\\]++|\\.)*+')|(?P<comment>//[^\n]*+)"""
    r"""|\b(?P<word>None|True|False)\b|,(?=\s*+[}\]])""",
    re.DOTALL,
)
_WORDS = {"None": "null", "True": "true", "False": "false"}
_IN_STRING = re.compile(r'\\(.)|["\x00-\x1f]', re.DOTALL)


class Judgement(NamedTuple):
    """The verdict parsed from a model's reply. `error_type` is NONE for a pass."""

    error_type: ErrorType
    confidence: float
    hint: str | None
    reasoning: str
    blame: str | None


class ParseFailure(NamedTuple):
    """The reason why a reply has no usable verdict.

    `malformed` is True if the reply has a verdict object that is invalid or ambiguous.
    """

    reason: str
    malformed: bool


class _Found(NamedTuple):
    """A JSON object with a "verdict" key, and its position in the model's reply.

    `is_strict` is True if the object is valid, top-level JSON with the requested keys.
    """

    fields: dict[str, Any]
    is_strict: bool
    start: int
    end: int


def parse_reply(reply: object) -> Judgement | ParseFailure:
    """Extract the verdict from a model's reply. Never raises.

    The verdict may be inside prose, in a code fence or after the model's reasoning. Parsing fails
    if there is no verdict, a pass among several verdicts, a duplicate key or an unknown error type.

    A rejection may use any letter case, omit its confidence, be malformed or truncated JSON, or be
    plain prose that does not contradict itself. A PASS must have a confidence, be the only part of
    the reply that looks like a verdict, and not be followed by text that could retract it. A PASS
    in malformed JSON must be the whole reply.
    """
    if not isinstance(reply, str):
        return ParseFailure(
            f"the reply must be a string, got {type(reply).__name__}", malformed=False
        )
    if len(reply) > MAX_REPLY_CHARS:
        return ParseFailure(
            f"the reply must have at most {MAX_REPLY_CHARS} characters, got {len(reply)}",
            malformed=False,
        )
    answer = _answer(reply)
    if answer is None:
        return ParseFailure(
            "the reply ends before the model finished its reasoning", malformed=False
        )
    found: list[_Found] = []
    judgement = _parse_objects(answer, found, has_thought=answer != reply)
    if isinstance(judgement, ParseFailure):
        return _rejection_in_words(answer[found[-1].end if found else 0 :]) or judgement
    return judgement


def _parse_objects(
    answer: str, found: list[_Found], *, has_thought: bool
) -> Judgement | ParseFailure:
    """Return the verdict that the JSON objects in `answer` give, or a parse failure.

    Each object with a "verdict" key is also appended to `found`.
    """
    for start, end in _objects(answer):
        text = answer[start:end]
        try:
            value, is_json = _read(text)
        except ValueError as problem:
            if _VERDICT_WORD.search(_unescape_ascii(text)):
                return ParseFailure(f"the verdict object is not valid: {problem}", malformed=True)
            continue
        found += [
            _Found(fields, is_json and fields is value, start, end)
            for fields in _with_verdict(value)
        ]
    if not found:
        return ParseFailure(
            f"the reply has no verdict object: {_short(answer.strip())}", malformed=False
        )
    judgements = [_judgement(candidate.fields) for candidate in found]
    if len(found) > 1 and not all(
        isinstance(item, Judgement) and item.error_type is not ErrorType.NONE for item in judgements
    ):
        return ParseFailure("the reply has more than one verdict", malformed=True)
    judgement = judgements[-1]
    if isinstance(judgement, ParseFailure):
        return judgement
    if judgement.error_type is ErrorType.NONE:
        return (
            _contradiction_of_pass(answer, found[0], judgement, has_thought=has_thought)
            or judgement
        )
    if _PASSING_WORD.search(answer, found[-1].end):
        return ParseFailure("the reply rejects the output and then mentions a pass", malformed=True)
    return judgement


def _answer(reply: str) -> str | None:
    """Return the reply without its leading reasoning, or None if the reasoning never ends.

    Verdicts that the model only considers while reasoning do not count.
    """
    return without_reasoning(
        reply, has_answer=lambda text: _VERDICT_KEY.search(_unescape_ascii(text))
    )


def _rejection_in_words(text: str) -> Judgement | None:
    """Return a rejection stated in prose, if it names an error type without hedging."""
    text = _unescape_ascii(text)
    named = [
        found[1] for pattern in (_REJECTING_PROSE, _NAMED_CLASS) for found in pattern.finditer(text)
    ]
    kinds = dict.fromkeys(_CLASSES.get(name.upper(), ErrorType.GOAL_DRIFT) for name in named)
    if (
        not 1 <= len(kinds) <= _MAX_NAMED_CLASSES
        or _PASSING_WORD.search(text)
        or _DENIES.search(text)
    ):
        return None
    # Prefer a specific error type, so that "FAIL: FORMAT" means FORMAT.
    kind = next((item for item in kinds if item is not ErrorType.GOAL_DRIFT), ErrorType.GOAL_DRIFT)
    return Judgement(kind, _UNSURE, None, " ".join(text.split())[:_MAX_REASONING_CHARS], None)


def _objects(reply: str) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each outermost balanced ``{...}``, in one pass.

    Quotation marks count only inside braces.
    """
    depth = 0
    start = 0
    quoted = False
    skip = -1
    for mark in _BRACES_AND_QUOTES.finditer(reply):
        at = mark.start()
        char = mark.group()
        if depth == 0:
            if char == "{":
                depth = 1
                start = at
                quoted = False
        elif at == skip:
            continue
        elif char == "\\":
            skip = at + 1 if quoted else -1
        elif char == '"':
            quoted = not quoted
        elif not quoted:
            depth += 1 if char == "{" else -1
            if depth == 0:
                yield start, at + 1


def _read(text: str) -> tuple[Any, bool]:
    """Parse an object, repairing it if necessary. Return it and whether it was valid JSON.

    Raises:
        ValueError: The text cannot be repaired.
    """
    try:
        return strict_json(text), True
    except ValueError:
        if len(text) > _MAX_REPAIRED_CHARS or not _VERDICT_WORD.search(text):
            raise
        return strict_json(_TOKEN.sub(_repair_token, text)), False


def _repair_token(token: re.Match[str]) -> str:
    """Return the JSON form of a token. Comments and trailing commas are removed."""
    if token["word"]:
        return _WORDS[token["word"]]
    quoted = token["double"] or token["single"]
    return f'"{_IN_STRING.sub(_escape_match, quoted[1:-1])}"' if quoted else ""


def _escape_match(found: re.Match[str]) -> str:
    char = found[1]
    if char is None:  # a line break, a tab, or a double quote in a single-quoted string
        return json.dumps(found[0])[1:-1]
    if char in '"\\/bfnrtu':
        return found[0]
    return char if char == "'" else json.dumps(found[0])[1:-1]


def _with_verdict(value: Any, depth: int = 3) -> Iterator[dict[str, Any]]:
    """Yield the outermost objects in `value` that have a "verdict" key.

    An object is yielded unchanged if the key matches exactly, or else copied with normalized keys.
    """
    if isinstance(value, list):
        if depth:
            for item in value:
                yield from _with_verdict(item, depth - 1)
    elif isinstance(value, dict):
        fields = (
            value
            if "verdict" in value
            else {key.strip().casefold(): element for key, element in value.items()}
        )
        if "verdict" in fields:
            yield fields if len(fields) == len(value) else {"verdict": None}
        elif depth:
            yield from _with_verdict(list(value.values()), depth - 1)


def _judgement(fields: dict[str, Any]) -> Judgement | ParseFailure:
    verdict = fields["verdict"]
    error_type = (
        _VERDICTS.get(re.sub(r"[\s_-]+", "_", verdict[:_MAX_QUOTED_CHARS].strip().upper()))
        if isinstance(verdict, str)
        else None
    )
    if error_type is None:
        return ParseFailure(
            f"the verdict must be PASS or an error type, got {_short(verdict)}", malformed=True
        )
    confidence = _confidence(fields.get("confidence"))
    texts = {key: _text(fields.get(key)) for key in ("hint", "reasoning", "blame")}
    if error_type is ErrorType.NONE:
        if confidence is None:
            return ParseFailure(
                "the confidence must be a number from 0 to 1, got "
                f"{_short(fields.get('confidence'))}",
                malformed=True,
            )
        wrong = [key for key, text in texts.items() if text is None and fields.get(key) is not None]
        if wrong:
            return ParseFailure(f"{', '.join(wrong)} must be text or null", malformed=True)
    return Judgement(
        error_type,
        _UNSURE if confidence is None else confidence,
        texts["hint"] or None,
        texts["reasoning"] or "",
        texts["blame"] or None,
    )


def _confidence(value: object) -> float | None:
    """Parse a confidence given as a fraction or percentage, or return None.

    A number between 1 and 10 is ambiguous, because the scale could be 5, 10 or 100.
    """
    if isinstance(value, str) and re.fullmatch(
        r"\s*\d{1,3}(?:\.\d{1,6})?\s*%?\s*", value, re.ASCII
    ):
        number = float(value.strip().rstrip("% "))
        value = number / 100 if "%" in value else number
    # A bool is an int in Python. The JSON parser has already rejected NaN and infinities.
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        return None
    if 0 <= value <= 1:
        return float(value)
    if 10 < value <= 100:
        return value / 100
    return None


def _text(value: object) -> str | None:
    """Return a string as is, a list of strings joined, or None for anything else."""
    if isinstance(value, list) and all(isinstance(item, str) for item in value):
        return "; ".join(value)
    return value if isinstance(value, str) else None


def _contradiction_of_pass(
    answer: str, found: _Found, judgement: Judgement, *, has_thought: bool
) -> ParseFailure | None:
    """Return a failure if any part of the reply contradicts its pass, or else None.

    Escaped text is searched too. If the reply has reasoning, only a polite phrase may follow the
    verdict. Other text suggests that the model quoted a tag such as ``</think>`` from the output,
    and that the apparent verdict is still part of its reasoning.
    """
    before = _prose(answer[: found.start])
    after = _prose(answer[found.end :])
    text = _unescape_ascii(answer)
    if sum(1 for _ in _VERDICT_KEY.finditer(text)) != 1 or _REJECTING_PROSE.search(text):
        return ParseFailure(
            "the reply passes the output but appears to contain a second verdict", malformed=True
        )
    is_exact = (
        found.is_strict
        and found.fields["verdict"] == "PASS"
        and found.fields["confidence"] == _confidence(found.fields["confidence"])
    )
    # The reasoning of a valid pass may describe a fault of the sources, such as a missing date.
    remarks = "" if found.is_strict else f"{judgement.reasoning}\n{judgement.hint or ''}"
    for sentence in _SENTENCE.findall(remarks):
        if _FINDS_FAULT.search(sentence) and not _FINDS_NONE.search(sentence):
            return ParseFailure(
                f"the reply passes the output but also says: {_short(sentence.strip())}",
                malformed=True,
            )
    if not is_exact and (before or after or _REJECTING_WORD.search(text)):
        return ParseFailure(
            "the reply passes the output, but not in the requested JSON format", malformed=True
        )
    for sentence in _SENTENCE.findall(after):
        if (
            sentence.strip()
            and not _IS_POLITE.fullmatch(sentence)
            and (has_thought or _DOUBTS.search(sentence) or not _AFFIRMS.search(sentence))
        ):
            return ParseFailure(
                f"the reply passes the output and then adds: {_short(sentence.strip())}",
                malformed=True,
            )
    return None


def _prose(text: str) -> str:
    """Strip code fences and list markers from the text around an object."""
    return re.sub(r"```(?:\w{1,10}\b)?", "", text).strip(" \t\r\n[]*`.,")


def _unescape_ascii(text: str) -> str:
    return _ESCAPED_ASCII.sub(lambda found: chr(int(found.group(1), 16)), text)


def _short(value: object) -> str:
    return "missing" if value is None else repr(value)[:_MAX_QUOTED_CHARS]
