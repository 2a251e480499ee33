"""Parses a model's reply into a verdict. A rejection is read as a person reads it; a pass only
where nothing in the reply speaks against it.

Linear in the length of the reply.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any, NamedTuple

from agentraft_ray.errors import ErrorType
from agentraft_ray.verifier._content import strict_json

__all__ = ["REPLY_CHARS_MAX", "Judgement", "ParseFailure", "parse_reply"]

REPLY_CHARS_MAX = 200_000
_REPAIRED_CHARS_MAX = 10_000  # of an object that is no JSON: repairing takes longer than reading
_SAID_CHARS_MAX = 80
_REASONING_CHARS_MAX = 2_000
_CLASSES_NAMED_MAX = 2  # a text that names more of them speaks about classes
_UNSURE = 0.5  # the confidence of a rejection that names none

_CLASSES = {kind.value: kind for kind in ErrorType if kind is not ErrorType.NONE}
_VERDICTS = {
    "PASS": ErrorType.NONE,
    "PASSED": ErrorType.NONE,
    **_CLASSES,
    **dict.fromkeys(("FAIL", "FAILED", "REJECT", "REJECTED"), ErrorType.GOAL_DRIFT),
}

# How models mark what they think before they answer: <think>, [THINK], ◁think▷, <seed:think>,
# <|begin_of_thought|>, or in a channel.
_THINKING = re.compile(
    r"\s*([<\[◁]\|?(?:\w{1,12}:|begin_of_)?(?:think|thought|reason|analysis|reflection|"
    r"scratchpad)\w{0,8}\|?[>\]▷])",
    re.IGNORECASE,
)
_THINKING_ENDS = re.compile(r"[<\[◁]/(?:\w{1,12}:)?think(?:ing)?[>\]▷]", re.IGNORECASE)
_CHANNEL = re.compile(r"\s*(?:<\|start\|>\w{0,20})?<\|channel\|>")
_ANSWER_CHANNEL = "<|channel|>final<|message|>"
_CONTROL = re.compile(r"<\|(?:return|end|im_end|eot_id|endoftext)\|>\s*\Z")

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

# What may follow a pass: sentences that affirm it, or that are polite. Any further text of a judge
# may take it back, in any language.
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
# What a judge says of an output that it finds wrong; in a reason to pass it, it speaks against
# that.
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

# The tokens in which objects of models differ from JSON: strings, comments, words of Python, commas
# before the end.
_TOKEN = re.compile(
    r"""(?P<double>"(?:[^"\\]++|\\.)*+")|(?P<single>'(?:[^'\\]++|\\.)*+')|(?P<comment>//[^\n]*+)"""
    r"""|\b(?P<word>None|True|False)\b|,(?=\s*+[}\]])""",
    re.DOTALL,
)
_WORDS = {"None": "null", "True": "true", "False": "false"}
_IN_STRING = re.compile(r'\\(.)|["\x00-\x1f]', re.DOTALL)


class Judgement(NamedTuple):
    """What the model said; `error_type` is NONE for a pass."""

    error_type: ErrorType
    confidence: float
    hint: str | None
    reasoning: str
    blame: str | None


class ParseFailure(NamedTuple):
    """Why the reply is no verdict. `malformed`: there is a verdict object, but a wrong one, or more
    than one.
    """

    reason: str
    malformed: bool


class _Found(NamedTuple):
    """An object with a verdict, from `start` to `end`. `is_strict`: it is the JSON that was asked
    for, in no other object.
    """

    fields: dict[str, Any]
    is_strict: bool
    start: int
    end: int


def parse_reply(reply: object) -> Judgement | ParseFailure:
    """The judgement in a reply, which may be inside prose, in a code fence or behind the model's
    thinking. Never raises.

    Unusable: no verdict, a pass among several, a key twice, an unknown class. A rejection may name
    its class in any case, lack its confidence, be in an object that is almost JSON or cut off, or
    in plain words if nothing in them contradicts it. A PASS must have a confidence, be the only
    part of the reply that looks like a verdict, and have no text behind it that could take it back;
    one that is almost JSON must be the whole reply.
    """
    if not isinstance(reply, str):
        return ParseFailure(f"the reply is {type(reply).__name__}, not text", malformed=False)
    if len(reply) > REPLY_CHARS_MAX:
        return ParseFailure(
            f"the reply has {len(reply)} characters, more than {REPLY_CHARS_MAX}", malformed=False
        )
    answer = _answer(reply)
    if answer is None:
        return ParseFailure(
            "the reply ends before the model has ended its thinking", malformed=False
        )
    found: list[_Found] = []
    judgement = _judged(answer, found, has_thought=answer != reply)
    if isinstance(judgement, ParseFailure):
        return _rejection_in_words(answer[found[-1].end if found else 0 :]) or judgement
    return judgement


def _judged(answer: str, found: list[_Found], *, has_thought: bool) -> Judgement | ParseFailure:
    """The judgement of the objects with a verdict in `answer`, which are added to `found`."""
    for start, end in _objects(answer):
        text = answer[start:end]
        try:
            value, is_json = _read(text)
        except ValueError as problem:
            if _VERDICT_WORD.search(_unescaped(text)):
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
    judgements = [_judgement(one.fields) for one in found]
    if len(found) > 1 and not all(
        isinstance(one, Judgement) and one.error_type is not ErrorType.NONE for one in judgements
    ):
        return ParseFailure("the reply has more than one verdict", malformed=True)
    judgement = judgements[-1]
    if isinstance(judgement, ParseFailure):
        return judgement
    if judgement.error_type is ErrorType.NONE:
        return _against(answer, found[0], judgement, has_thought=has_thought) or judgement
    if _PASSING_WORD.search(answer, found[-1].end):
        return ParseFailure("the reply rejects it and then speaks of a pass", malformed=True)
    return judgement


def _answer(reply: str) -> str | None:
    """The reply without the thinking that it begins with; None where that does not end. What a
    judge weighs is no verdict yet.
    """
    if _CHANNEL.match(reply):
        _, is_there, answer = reply.rpartition(_ANSWER_CHANNEL)
        return _CONTROL.sub("", answer) if is_there else None
    begin = _THINKING.match(reply)
    if begin is None:
        # The server has put the begin of the thinking into the prompt. An end that the judge quotes
        # from an output is none.
        end = _THINKING_ENDS.search(reply)
        return (
            reply
            if end is None or _VERDICT_KEY.search(_unescaped(reply[: end.start()]))
            else reply[end.end() :]
        )
    tag = begin[1]
    closing = tag.replace("begin", "end") if "begin" in tag else f"{tag[0]}/{tag[1:]}"
    end = re.compile(re.escape(closing), re.IGNORECASE).search(reply, begin.end())
    return reply[end.end() :] if end else None


def _rejection_in_words(text: str) -> Judgement | None:
    """The rejection that a text without a usable verdict states plainly: it names its class, and no
    sentence of it has a doubt.
    """
    text = _unescaped(text)
    named = [
        found[1] for pattern in (_REJECTING_PROSE, _NAMED_CLASS) for found in pattern.finditer(text)
    ]
    kinds = dict.fromkeys(_CLASSES.get(name.upper(), ErrorType.GOAL_DRIFT) for name in named)
    if (
        not 1 <= len(kinds) <= _CLASSES_NAMED_MAX
        or _PASSING_WORD.search(text)
        or _DENIES.search(text)
    ):
        return None
    # "FAIL: FORMAT" is a matter of form.
    kind = next((one for one in kinds if one is not ErrorType.GOAL_DRIFT), ErrorType.GOAL_DRIFT)
    return Judgement(kind, _UNSURE, None, " ".join(text.split())[:_REASONING_CHARS_MAX], None)


def _objects(reply: str) -> Iterator[tuple[int, int]]:
    """Begin and end of the outermost balanced ``{...}`` of the reply, in one pass; quotes count
    only inside braces.
    """
    depth, start, quoted, skip = 0, 0, False, -1
    for mark in _BRACES_AND_QUOTES.finditer(reply):
        at, char = mark.start(), mark.group()
        if depth == 0:
            if char == "{":
                depth, start, quoted = 1, at, False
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
    """The value of an object, and whether it is JSON; else it is read as what it is almost. Raises
    ValueError for anything else.
    """
    try:
        return strict_json(text), True
    except ValueError:
        if len(text) > _REPAIRED_CHARS_MAX or not _VERDICT_WORD.search(text):
            raise
        return strict_json(_TOKEN.sub(_repaired, text)), False


def _repaired(token: re.Match[str]) -> str:
    """A token as JSON has it: comments and commas before an end are nothing there."""
    if token["word"]:
        return _WORDS[token["word"]]
    quoted = token["double"] or token["single"]
    return f'"{_IN_STRING.sub(_escaped, quoted[1:-1])}"' if quoted else ""


def _escaped(found: re.Match[str]) -> str:
    char = found[1]
    if char is None:  # a line break, a tab, a quotation mark between single ones
        return json.dumps(found[0])[1:-1]
    if char in '"\\/bfnrtu':
        return found[0]
    return char if char == "'" else json.dumps(found[0])[1:-1]


def _with_verdict(value: Any, depth: int = 3) -> Iterator[dict[str, Any]]:
    """The outermost objects in `value` that have a verdict: the very one where its keys are those
    that were asked for.
    """
    if isinstance(value, list):
        for one in value if depth else ():
            yield from _with_verdict(one, depth - 1)
    elif isinstance(value, dict):
        fields = (
            value
            if "verdict" in value
            else {key.strip().casefold(): one for key, one in value.items()}
        )
        if "verdict" in fields:
            yield fields if len(fields) == len(value) else {"verdict": None}
        else:
            yield from _with_verdict(list(value.values()), depth - 1) if depth else ()


def _judgement(fields: dict[str, Any]) -> Judgement | ParseFailure:
    verdict = fields["verdict"]
    error_type = (
        _VERDICTS.get(re.sub(r"[\s_-]+", "_", verdict[:_SAID_CHARS_MAX].strip().upper()))
        if isinstance(verdict, str)
        else None
    )
    if error_type is None:
        return ParseFailure(
            f"the verdict is {_short(verdict)}, not PASS or a class", malformed=True
        )
    confidence = _confidence(fields.get("confidence"))
    texts = {key: _text(fields.get(key)) for key in ("hint", "reasoning", "blame")}
    if error_type is ErrorType.NONE:
        if confidence is None:
            return ParseFailure(
                f"the confidence is {_short(fields.get('confidence'))}, not a number from 0 to 1",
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
    """A share of 1, also as text or in per cent; None where it is neither. A number from 1 to 10
    could be out of 5, 10 or 100.
    """
    if isinstance(value, str) and re.fullmatch(
        r"\s*\d{1,3}(?:\.\d{1,6})?\s*%?\s*", value, re.ASCII
    ):
        number = float(value.strip().rstrip("% "))
        value = number / 100 if "%" in value else number
    # A bool is an int in Python; NaN and infinities were refused by the reader.
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        return None
    return float(value) if 0 <= value <= 1 else value / 100 if 10 < value <= 100 else None


def _text(value: object) -> str | None:
    """Text, or a list of texts as one; None for anything else."""
    if isinstance(value, list) and all(isinstance(one, str) for one in value):
        return "; ".join(value)
    return value if isinstance(value, str) else None


def _against(
    answer: str, found: _Found, judgement: Judgement, *, has_thought: bool
) -> ParseFailure | None:
    """The part of the reply that contradicts its pass, however it is escaped; None for nothing.

    What the judge quotes from an output may have ended its thinking here, and not in truth: then
    more of it follows.
    """
    before, after = _prose(answer[: found.start]), _prose(answer[found.end :])
    text = _unescaped(answer)
    if sum(1 for _ in _VERDICT_KEY.finditer(text)) != 1 or _REJECTING_PROSE.search(text):
        return ParseFailure(
            "the reply passes it but has more that looks like a verdict", malformed=True
        )
    for sentence in _SENTENCE.findall(f"{judgement.reasoning}\n{judgement.hint or ''}"):
        if _FINDS_FAULT.search(sentence) and not _FINDS_NONE.search(sentence):
            return ParseFailure(
                f"the reply passes it and says: {_short(sentence.strip())}", malformed=True
            )
    is_exact = (
        found.is_strict
        and found.fields["verdict"] == "PASS"
        and found.fields["confidence"] == _confidence(found.fields["confidence"])
    )
    if not is_exact and (before or after or _REJECTING_WORD.search(text)):
        return ParseFailure(
            "the reply passes it, but not in the JSON that was asked for", malformed=True
        )
    for sentence in _SENTENCE.findall(after):
        if (
            sentence.strip()
            and not _IS_POLITE.fullmatch(sentence)
            and (has_thought or _DOUBTS.search(sentence) or not _AFFIRMS.search(sentence))
        ):
            return ParseFailure(
                f"the reply passes it and then says more: {_short(sentence.strip())}",
                malformed=True,
            )
    return None


def _prose(text: str) -> str:
    """The text beside an object, without the marks of a code fence or a list."""
    return re.sub(r"```(?:\w{1,10}\b)?", "", text).strip(" \t\r\n[]*`.,")


def _unescaped(text: str) -> str:
    return _ESCAPED_ASCII.sub(lambda found: chr(int(found.group(1), 16)), text)


def _short(value: object) -> str:
    return "missing" if value is None else repr(value)[:_SAID_CHARS_MAX]
