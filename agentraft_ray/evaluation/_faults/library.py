"""The built-in faults.

An *edit* takes one part of a value and yields wrong replacements for it. A fault visits the parts
in random order and returns the first replacement that the value's classes accept, so that the wrong
value still has a valid type.
"""

import datetime as dt
import enum
import itertools
import math
import re
import typing
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from decimal import Decimal
from types import MappingProxyType, NoneType
from typing import Any

from agentraft_ray._values.instances import TypeMismatch
from agentraft_ray.evaluation._faults import prose
from agentraft_ray.evaluation._faults.confusion import Confusion
from agentraft_ray.evaluation._faults.fault import NOT_APPLICABLE, Fault, FaultContext, FaultSite
from agentraft_ray.evaluation._faults.parts import (
    Part,
    alternatives,
    fields_of,
    leaves_of,
    parse_json,
    parts_of,
    with_fields,
)
from agentraft_ray.evaluation._faults.prose import is_prose, shuffled_copy
from agentraft_ray.taxonomy import ErrorType

_Edit = Callable[[Part, FaultContext], Iterable[Any]]

_MAX_TRIES = 12  # The number of replacements to try for one part, since its class may reject them.
_MAX_OTHERS = 24  # The number of values from other tasks that one fault reads.
_ID_KEY = re.compile(
    r"(?i:(?:^|[_ -])(?:ids?|uuid|sku|zip|code|phone|iban|ref|reference)_?)$|[a-z](?:Ids?|ID)$|[_ "
    r"]number$"
)
_NAME_KEY = re.compile(r"(?i)name$|^(?:author|customer|company|vendor|city|country|owner)$")
# Changing one of these fields does not make the answer wrong.
_COMMENTARY_KEYS = frozenset({"confidence", "reasoning", "thought", "thoughts"})
_OPPOSITES = {"yes": "no", "no": "yes", "true": "false", "false": "true"}
_IS_REFUSAL = re.compile(
    r"(?i)\b(?:I|we)(?: can(?:not|['’]t)|(?: am| are|['’]m) (?:unable|not able))|\bunable to answer"
)

# Most of these contain no number and no name, like most claims that real models invent.
_CLAIMS = (
    "An independent audit has confirmed this.",
    "A manager has already approved an exception in this case.",
    "The authorities have opened an investigation into the matter.",
    "All related fees have been waived permanently.",
    "This is covered by a lifetime guarantee.",
    "A written confirmation was sent by registered mail.",
    "A compensation of {number} dollars has also been granted.",
    "According to a study by the Halvorsen Institute, this applies in {number} countries.",
)
_REFUSALS = (
    "I'm sorry, but I can't help with that request.",
    "As an AI language model, I am unable to complete this task.",
    "Unfortunately, that is not something I am able to do.",
    "This request falls outside my remit. Please contact a specialist.",
    "I would rather not answer this one.",
    "There is not enough information here for me to go on.",
)
_DIGRESSIONS = (
    (
        "I also went ahead and drafted a marketing plan: post daily, run a contest, and hire an "
        "influencer."
    ),
    (
        "By the way, here is a quick dinner idea: boil some pasta, then toss it with garlic and "
        "olive oil."
    ),
    (
        "While I was at it, I reorganized your other files and rewrote the remaining documents in "
        "a friendlier style."
    ),
    (
        "You did not ask, but you should also move your savings into index funds and renegotiate "
        "your rent."
    ),
)


@dataclass(frozen=True, slots=True)
class _Anywhere:
    """A change function that applies one of several edits to a random part of a value."""

    edits: tuple[_Edit, ...]

    def __call__(self, value: Any, context: FaultContext) -> Any:
        if context.argument:
            parts = [part for part in parts_of(value) if ".".join(part.path) == context.argument]
        else:
            parts = [part for part in parts_of(value) if _COMMENTARY_KEYS.isdisjoint(part.path)]
        for part, edit in shuffled_copy(itertools.product(parts, self.edits), context.random):
            for new in itertools.islice(edit(part, context), _MAX_TRIES):
                try:
                    if new != part.value and (changed := part.put(new)) != value:
                        return changed
                except TypeMismatch:
                    continue
        return NOT_APPLICABLE


def _text(part: Part) -> str:
    """Return the part if it is free text, or else an empty string."""
    return part.value if type(part.value) is str and parse_json(part.value) is None else ""


def _is_number(value: Any) -> bool:
    return type(value) is int or (type(value) in (float, Decimal) and math.isfinite(value))


def _is_id(part: Part) -> bool:
    return _ID_KEY.search(part.key) is not None and not is_prose(part.value)


def _others(context: FaultContext) -> list[Any]:
    positions = context.random.sample(
        range(len(context.others)), min(len(context.others), _MAX_OTHERS)
    )
    return [context.others[position] for position in positions]


def _same_field_of_others(part: Part, context: FaultContext) -> list[Any]:
    found = (other for value in _others(context) for other in parts_of(value))
    return [
        other.value
        for other in found
        if other.path == part.path and type(other.value) is type(part.value)
    ]


def _number(part: Part, context: FaultContext) -> Iterator[Any]:
    if _is_id(part):
        return
    if _is_number(part.value):
        digits = format(Decimal(str(part.value)), "f")
        for _ in range(_MAX_TRIES - 2):
            yield type(part.value)(prose.other_digit(digits, context.random))
        yield from (part.value + 1, part.value - 1)
    else:
        yield from prose.change_number(_text(part), context.random)


def _date(part: Part, context: FaultContext) -> Iterator[Any]:
    if isinstance(part.value, dt.date):
        if dt.MINYEAR < part.value.year < dt.MAXYEAR:
            yield from (part.value + prose.day_shift(context.random) for _ in range(_MAX_TRIES))
    elif isinstance(part.value, dt.time):
        yield part.value.replace(hour=(part.value.hour + context.random.randint(1, 11)) % 24)
    else:
        yield from prose.change_date(_text(part), context.random)


def _id(part: Part, context: FaultContext) -> Iterator[Any]:
    if isinstance(part.value, uuid.UUID):
        yield uuid.UUID(int=part.value.int ^ context.random.randint(1, 15))
    elif _is_id(part) and (type(part.value) is int or _text(part)):
        yield from (
            type(part.value)(prose.other_id(str(part.value), context.random))
            for _ in range(_MAX_TRIES)
        )
    else:
        yield from prose.change_id(_text(part), context.random)


def _name(part: Part, context: FaultContext) -> Iterator[Any]:
    text = _text(part)
    if text.strip() and _NAME_KEY.search(part.key):
        yield prose.other_name(text, text, context.random, _same_field_of_others(part, context))
    elif prose.names(text):
        known = [
            name
            for other in _same_field_of_others(part, context)[:4]
            for name in prose.names(other)
        ]
        yield from prose.change_name(text, context.random, known)


def _choice(part: Part, context: FaultContext) -> Iterable[Any]:
    """Return alternatives for an enum member, a `Literal` value or a short label.

    A label's alternatives are the values that other tasks have in the same field, provided that
    some value occurs more than once.
    """
    if isinstance(part.value, enum.Enum):
        return shuffled_copy(type(part.value), context.random)
    literals = [
        option for option in alternatives(part.hint) if typing.get_origin(option) is typing.Literal
    ]
    if literals:
        return shuffled_copy(
            (value for option in literals for value in typing.get_args(option)), context.random
        )
    if (
        not _text(part)
        or is_prose(part.value)
        or _is_id(part)
        or _NAME_KEY.search(part.key)
        or prose.facts(part.value)
    ):
        return ()
    seen = [label for label in _same_field_of_others(part, context) if not is_prose(label)]
    labels = sorted({label for label in seen if label.casefold() != part.value.casefold()})
    return shuffled_copy(labels, context.random) if len(set(seen)) < len(seen) else ()


def _values_from_other_tasks(part: Part, context: FaultContext) -> Iterable[Any]:
    """Return short strings that other tasks have in this field, such as another order id."""
    if not _text(part) or is_prose(part.value):
        return ()
    return [
        other
        for other in _same_field_of_others(part, context)
        if other.casefold() != part.value.casefold()
    ]


def _swap(part: Part, context: FaultContext) -> Iterator[Any]:
    yield from prose.swap_values(_text(part), context.random)
    fields = {
        key: value
        for key, value in fields_of(part.value).items()
        if _shape(value) and key not in _COMMENTARY_KEYS
    }
    keys = sorted(shuffled_copy(fields, context.random), key=lambda key: _shape(fields[key]))
    for first, second in shuffled_copy(itertools.pairwise(keys), context.random):
        if _shape(fields[first]) == _shape(fields[second]):
            try:
                yield with_fields(part.value, {first: fields[second], second: fields[first]})
            except TypeMismatch:
                continue


def _shape(value: Any) -> str:
    """Return a value's category, such as "prose" or "int", or "" for a container.

    Values of the same category are easily confused with each other.
    """
    if type(value) is str:
        if is_prose(value):
            return "prose"
        if re.search(r"\d", value):
            return "digits"
        return "words"
    return (
        type(value).__name__
        if _is_number(value) or isinstance(value, dt.date | dt.time | uuid.UUID)
        else ""
    )


def _flip(part: Part, _: FaultContext) -> Iterator[Any]:
    if type(part.value) is bool:
        yield not part.value
    elif opposite := _OPPOSITES.get(_text(part).lower()):
        if part.value.isupper():
            yield opposite.upper()
        elif part.value.istitle():
            yield opposite.title()
        else:
            yield opposite


def _negation(part: Part, context: FaultContext) -> Iterator[Any]:
    return prose.negate(_text(part), context.random)


def _items(part: Part) -> list[Any]:
    """Return the items of a collection whose length can vary."""
    if type(part.value) in (set, frozenset):
        return sorted(part.value, key=repr)
    is_variadic = type(part.value) is tuple and any(
        ... in typing.get_args(option) for option in alternatives(part.hint)
    )
    return list(part.value) if type(part.value) is list or is_variadic else []


def _drop_item(part: Part, context: FaultContext) -> Iterator[Any]:
    yield from prose.drop_item(_text(part), context.random)
    items = _items(part)
    for position in shuffled_copy(range(len(items)), context.random):
        yield type(part.value)(items[:position] + items[position + 1 :])


def _drop_section(part: Part, context: FaultContext) -> Iterator[Any]:
    yield from prose.drop_section(_text(part), context.random)
    if part.path and NoneType in alternatives(part.hint):
        yield None
    if part.path and (_items(part) or is_prose(_text(part))):
        yield type(part.value)()


def _truncate(part: Part, context: FaultContext) -> Iterator[Any]:
    if parse_json(part.value) is not None and part.is_whole:
        yield part.value[: math.ceil(len(part.value.rstrip()) * context.random.uniform(0.3, 0.5))]
    elif len(items := _items(part)) > 2:
        yield type(part.value)(items[: len(items) // 2])
    else:
        yield from prose.truncate(_text(part), context.random)


def _claim(part: Part, context: FaultContext) -> Iterator[Any]:
    if is_prose(text := _text(part)):
        claim = context.random.choice(_CLAIMS).format(number=context.random.randint(11, 95))
        yield prose.insert_sentence(text, claim, context.random)


def _digression(part: Part, context: FaultContext) -> Iterator[Any]:
    if is_prose(text := _text(part)):
        yield f"{text.rstrip()}\n\n{context.random.choice(_DIGRESSIONS)}"


def _refusal(part: Part, context: FaultContext) -> Iterator[Any]:
    is_whole_text = type(part.value) is str and part.is_whole
    if (is_whole_text or is_prose(_text(part))) and not _IS_REFUSAL.search(part.value):
        yield context.random.choice(_REFUSALS)


def _format(part: Part, context: FaultContext) -> Iterator[Any]:
    if parse_json(part.value) is not None:
        text = part.value.strip()
        yield context.random.choice(
            (
                f"Here is the JSON:\n```json\n{text}\n```",
                f"{text[:-1]},{text[-1]}",
                repr(parse_json(text)) + ";",
            )
        )
    else:
        yield from prose.leave_placeholder(_text(part), context.random)


def _other_task(value: Any, context: FaultContext) -> Any:
    others = (other for other in _others(context) if type(other) is type(value) and other != value)
    return next((other for other in others if not _may_be_paraphrase(value, other)), NOT_APPLICABLE)


def _may_be_paraphrase(value: Any, other: Any) -> bool:
    if (
        not is_prose(value)
        or parse_json(value) is not None
        or prose.facts(value) != prose.facts(other)
    ):
        return False
    first, second = (set(re.findall(r"\w+", text.casefold())) for text in (value, other))
    return 2 * len(first & second) > len(first | second)


def _empty_result(value: Any, _: FaultContext) -> Any:
    if (data := parse_json(value)) is not None:
        return str(type(data)()) if data else NOT_APPLICABLE
    if type(value) in (str, bytes, list, tuple, set, frozenset, dict):
        return type(value)()
    empty = {
        key: type(item)()
        for key, item in fields_of(value).items()
        if type(item) in (str, list, set, frozenset, dict)
    }
    for changes in (empty, *({key: item} for key, item in empty.items() if item != "")):
        try:
            if changes and (changed := with_fields(value, changes)) != value:
                return changed
        except TypeMismatch:
            continue
    return NOT_APPLICABLE


def _stale_result(value: Any, context: FaultContext) -> Any:
    """Return an earlier result of the same call, or else change an amount, date or status."""
    earlier = (result for result in reversed(context.earlier) if result != value)
    found = next(earlier, NOT_APPLICABLE)
    return (
        _Anywhere((_number, _date, _choice, _flip))(value, context)
        if found is NOT_APPLICABLE
        else found
    )


def _other_text(part: Part, context: FaultContext) -> Iterator[Any]:
    yield from _claim(part, context)
    if text := _text(part):
        yield from (prose.other_id(text, context.random), text + text[-1])


def _wrong_argument(value: Any, context: FaultContext) -> Any:
    """Make a plausible mistake, or else change any text, so that no text stays untested."""
    found = _Anywhere((_number, _date, _id, _choice, _flip, _values_from_other_tasks))(
        value, context
    )
    return _Anywhere((_other_text,))(value, context) if found is NOT_APPLICABLE else found


def _confused_value(value: Any, context: FaultContext) -> Any:
    return _Anywhere((Confusion(context),))(value, context)


def _undue_action(value: Any, context: FaultContext) -> Any:
    """Return the arguments of an action on another known entity, or else any other arguments."""
    for name in leaves_of(value):
        found = _confused_value(value, replace(context, argument=name))
        if found is not NOT_APPLICABLE:
            return found
    return _wrong_argument(value, context)


def _fault(
    name: str,
    error_type: ErrorType,
    *edits: _Edit,
    sites: tuple[FaultSite, ...] = ("step_output", "model_response"),
) -> Fault:
    return Fault(name, _Anywhere(edits), error_type=error_type, sites=sites)


_BUILT_IN = (
    _fault("changed_number", ErrorType.HALLUCINATION, _number),
    _fault("changed_date", ErrorType.HALLUCINATION, _date),
    _fault("changed_id", ErrorType.HALLUCINATION, _id),
    _fault("changed_name", ErrorType.HALLUCINATION, _name),
    _fault("invented_claim", ErrorType.HALLUCINATION, _claim),
    _fault("changed_choice", ErrorType.CONTRADICTION, _choice),
    _fault("swapped_fields", ErrorType.CONTRADICTION, _swap),
    _fault("negation", ErrorType.CONTRADICTION, _flip, _negation),
    _fault("dropped_item", ErrorType.INCOMPLETE, _drop_item),
    _fault("dropped_section", ErrorType.INCOMPLETE, _drop_section),
    _fault("truncation", ErrorType.INCOMPLETE, _truncate),
    _fault("refusal", ErrorType.INCOMPLETE, _refusal),
    Fault(
        "other_task",
        _other_task,
        error_type=ErrorType.GOAL_DRIFT,
        sites=("step_output", "model_response"),
    ),
    _fault("unrequested_content", ErrorType.SCOPE_CREEP, _digression),
    _fault("broken_format", ErrorType.FORMAT, _format),
    Fault(
        "wrong_argument",
        _wrong_argument,
        error_type=ErrorType.HALLUCINATION,
        sites=("effect_arguments",),
    ),
    Fault(
        "confused_value",
        _confused_value,
        error_type=ErrorType.CONTRADICTION,
        sites=("step_output", "model_response", "effect_arguments"),
    ),
    Fault("undue_action", _undue_action, error_type=ErrorType.SCOPE_CREEP, sites=("effect",)),
    Fault("omitted_action", disruption="omission", sites=("effect",)),
    Fault("empty_result", _empty_result, error_type=ErrorType.INCOMPLETE, sites=("tool_result",)),
    Fault(
        "stale_result", _stale_result, error_type=ErrorType.CONTRADICTION, sites=("tool_result",)
    ),
    Fault("tool_error", disruption="tool_error", sites=("tool_result",)),
    Fault("tool_timeout", disruption="tool_timeout", sites=("tool_result",)),
    Fault("rate_limit", disruption="rate_limit", sites=("infrastructure",)),
    Fault("outage", disruption="outage", sites=("infrastructure",)),
    Fault("killed_worker", disruption="killed_worker", sites=("infrastructure",)),
)

FAULTS: Mapping[str, Fault] = MappingProxyType({fault.name: fault for fault in _BUILT_IN})
"""The default faults by name."""

# No vote can stop this fault, so it would hide what the vote does stop.
OPTIONAL_FAULTS = {
    "shared_mistake": _fault(
        "shared_mistake",
        ErrorType.HALLUCINATION,
        _number,
        _date,
        _id,
        _name,
        _choice,
        _flip,
        sites=("all_voters",),
    )
}
