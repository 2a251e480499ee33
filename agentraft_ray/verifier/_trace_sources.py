"""Selects the parts of a step's recorded calls that an output may be checked against.

Text that a model generated never counts as a source.

A result with more than 300 characters of its own, such as a search hit, counts even where it
contains an argument. A tool that computes a new value from an invented argument is still a source.

If a model invents the order "B-99", a tool's answer "B-99 not found" does not make "B-99" a fact.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from decimal import Decimal
from typing import Any

from agentraft_ray._values.content import leaves, parse_if_json
from agentraft_ray.taxonomy import REJECTION_NOTICE, REPETITION_NOTICE
from agentraft_ray.trace import TracedCall

UNSUPPORTED = "Not in the sources:"
UNKNOWN_NAMES = "Check these names:"
DOUBTFUL = "Check these against the sources:"
MISCALCULATED = "These results do not follow from their calculations:"
SUSPECT_SENTENCE = "Check this sentence against the sources:"

# A retry receives the hint as a separate message or inside its own prompt. The values that the hint
# quotes must not become sources.
_HINT = re.compile(
    rf"(?s:(?:{re.escape(REJECTION_NOTICE)}|{re.escape(REPETITION_NOTICE)}).*)"
    rf"|(?:{UNSUPPORTED}|{UNKNOWN_NAMES}|{DOUBTFUL}|{MISCALCULATED}|{SUSPECT_SENTENCE}"
    r"|The output does not have the required).*",
    re.IGNORECASE,
)
_DRAFT = re.compile(rf"(?<={re.escape(REJECTION_NOTICE)})\n<<<(\w+) .*(?:\n\| .*)*(?:\n\1>>>)?")
# The error of a rejected call, a blocked call or a failed child run, up to the point where it
# begins to quote a verdict or a question.
_VERDICT = re.compile(
    r"((?:its only attempt|attempts, the last) with [A-Z_]+|(?:rejected|could not verify) the "
    r"result of .{1,300}?['\"]|the verifier abstained|the same output after .{1,300}? rejected it"
    r"|was blocked and did not run|step .{1,300}? asks)(?:[:.] | ['\"]).*",
    re.DOTALL,
)
_NUMBER = re.compile(r"(?<![^\W_])\d+(?:,\d{3})*(?:\.\d+)?(?![^\W_])")
# A result with more content of its own confirms the values that it shares with the arguments.
_MAX_ECHO_CHARS = 300
# A longer argument of an effect is text that a model composed, such as the body of an email.
_MAX_PROSE_WORDS = 12
_MAX_DEPTH = 32
_GAP = "\N{HORIZONTAL ELLIPSIS}"


def sources_in(
    calls: Sequence[TracedCall], earlier: Iterable[str] = ()
) -> Iterator[tuple[str, Any]]:
    """Yield ``(label, value)`` for each source in a trace, in order.

    Sources are an agent's system and user messages, tool results, tool errors, human answers, and
    the arguments of completed effects. A model must not be its own source, so the parts of later
    messages and tool results that only repeat the model's output are left out. `earlier` is
    the output of models before these calls.
    """
    generated: list[Any] = list(earlier)
    for call in calls:
        for role, text in messages_of(call):
            shown = _VERDICT.sub(r"\1", text) if role == "tool" else text
            yield role, _without(without_hints(shown), _texts_in(generated))
        if call.kind == "model" or call.is_generated:
            generated.append(call.result)
            continue
        if call.is_source:
            outcome = call.result
            # A Python repr, in which "\\n" hides the start of a word.
            if isinstance(outcome, str) and outcome.startswith(("{'", "['")):
                outcome = outcome.replace("\\n", "\n")
        elif call.error and call.status in ("failed", "blocked", "refused"):
            outcome = without_hints(_VERDICT.sub(r"\1", call.error))
        else:
            continue
        if call.kind == "effect" and call.is_source:
            yield (
                f"{call.name} was called with",
                [leaf for _, leaf in leaves(call.arguments) if not _is_prose(leaf)],
            )
        if generated and call.kind != "question":
            outcome = _without_echo(parse_if_json(outcome), call.arguments)
        yield call.name if call.is_source else f"{call.name} {call.status}", outcome


def messages_of(call: TracedCall) -> Iterator[tuple[str, str]]:
    """Yield ``(role, text)`` for each new system, user and tool message of a model call."""
    messages = call.arguments.get("messages") if call.kind == "model" else None
    if not isinstance(messages, (list, tuple)):
        return
    for message in messages:
        if (
            isinstance(message, Mapping)
            and message.get("role") in ("system", "user", "tool")
            and isinstance(message.get("content"), str)
        ):
            yield message["role"], message["content"]


def without_hints(text: str) -> str:
    """Remove retry hints from `text`, because they quote values that were rejected."""
    return _HINT.sub(_GAP, text)


def without_draft(text: str) -> str:
    """Remove the rejected answer that a hint quotes, because it is not evidence."""
    return _DRAFT.sub("", text)


def _is_prose(leaf: Any) -> bool:
    return isinstance(leaf, str) and len(leaf.split(None, _MAX_PROSE_WORDS)) > _MAX_PROSE_WORDS


def _texts_in(values: Iterable[Any]) -> list[str]:
    """Return the texts and numbers in `values`, including those in JSON text, longest first."""
    found = (
        inner
        for value in values
        for _, leaf in leaves(value)
        for _, inner in leaves(parse_if_json(leaf))
    )
    return sorted(
        {str(leaf).strip() for leaf in found if leaf is not None and not isinstance(leaf, bool)}
        - {""},
        key=len,
        reverse=True,
    )


def _without(text: str, parts: Iterable[str]) -> str:
    for part in parts:
        if part in text:
            text = re.sub(rf"(?<![^\W_])(?<!\d[.,]){re.escape(part)}(?![^\W_]|[.,]\d)", _GAP, text)
    return text


def _without_echo(result: Any, arguments: Mapping[str, Any]) -> Any:
    """Return `result` without the values that it only repeats from `arguments`."""
    parts = _texts_in([arguments])
    numbers = {_number(found[0]) for part in parts for found in _NUMBER.finditer(part)}

    def strip_echo(value: Any, depth: int = 0) -> Any:
        if isinstance(value, Mapping) and depth < _MAX_DEPTH:
            return {strip_echo(key): strip_echo(item, depth + 1) for key, item in value.items()}
        if isinstance(value, (list, tuple)) and depth < _MAX_DEPTH:
            return [strip_echo(item, depth + 1) for item in value]
        if isinstance(value, str):
            return _NUMBER.sub(
                lambda found: _GAP if _number(found[0]) in numbers else found[0],
                _without(value, parts),
            )
        is_number = isinstance(value, (int, float, Decimal)) and not isinstance(value, bool)
        return None if is_number and abs(Decimal(str(value))) in numbers else value

    if _size(result) - _size(arguments) <= _MAX_ECHO_CHARS:
        return strip_echo(result)
    if isinstance(result, Mapping):
        return {
            key: value
            for key, value in result.items()
            if key not in arguments or value != arguments[key]
        }
    return result


def _number(digits: str) -> Decimal:
    return Decimal(digits.replace(",", ""))


def _size(value: Any) -> int:
    return sum(len(str(leaf)) for _, leaf in leaves(value))
