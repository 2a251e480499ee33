"""Classes: outputs and fields whose value is one of a few alternatives."""

import json
import re
import unicodedata
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from enum import Enum
from typing import Any

from agentraft_ray._values.content import fields_of

_WORD = re.compile(r"(?P<digit>\d ?)?(?P<word>[^\W\d_]+)")
_LONG_WORD = re.compile(r"[^\W\d_]{3}")
_MAX_SYMBOL_LETTERS = 5  # A longer word with mixed case is a name, such as "McDonald".
_MAX_CLASS_CHARS = 80
_MIN_MEAN_REPEATS = 4


def value_at(value: Any, path: str) -> Any:
    """Return the field at a path such as ``a.b``, or the value itself for "".

    Raises:
        KeyError: The field does not exist.
    """
    if not path:
        return value
    fields = fields_of(value) or {}
    if path in fields:
        return fields[path]
    first, _, rest = path.partition(".")
    return value_at(fields[first], rest)


def class_of(output: Any, field: str = "") -> str | None:
    """Return the class in an output as JSON text, or None if the output holds no class there.

    >>> class_of("refund"), class_of({"urgent": True}, "urgent"), class_of([1])
    ('"refund"', 'true', None)
    """
    try:
        value = value_at(output, field)
    except KeyError:
        return None
    value = value.value if isinstance(value, Enum) else value
    if value is None or isinstance(value, str | int):
        return json.dumps(value, ensure_ascii=False)
    return None


def are_classes(outputs: Sequence[Any]) -> bool:
    """Return True if outputs of an unknown type are a few short values that repeat."""
    names = set(map(class_of, outputs))
    is_short = all(name is not None and len(name) <= _MAX_CLASS_CHARS for name in names)
    return is_short and 0 < _MIN_MEAN_REPEATS * len(names) <= len(outputs)


def fold_text(text: str) -> str:
    """Return a text without its differences in case, spacing and Unicode composition."""
    return unicodedata.normalize("NFC", " ".join(text.casefold().split()))


def fold_words(text: str) -> str:
    """Return `fold_text`, except that symbols such as units keep their case.

    A symbol has up to five letters, with mixed case other than an initial capital. A word of one or
    two letters is a symbol too if it follows a number, or if the text has no longer word.

    >>> fold_words("A TURBINE of 5 MW"), fold_words("Mb/s"), fold_words("Energy in kWh")
    ('a turbine of 5 MW', 'Mb/s', 'energy in kWh')
    """
    if text.isascii() and text.islower():
        return " ".join(text.split())
    text = unicodedata.normalize("NFC", " ".join(text.split()))
    has_long_word = _LONG_WORD.search(text) is not None

    def fold(found: re.Match[str]) -> str:
        word = found["word"]
        if len(word) > _MAX_SYMBOL_LETTERS:
            return found[0].casefold()
        is_mixed = not (word.islower() or word.isupper() or word.istitle())
        is_unit = not _LONG_WORD.match(word) and (found["digit"] or not has_long_word)
        return found[0] if is_mixed or is_unit else found[0].casefold()

    return unicodedata.normalize("NFC", _WORD.sub(fold, text))


def find_similar_classes(classes: Iterable[object]) -> frozenset[str]:
    """Return the classes that `fold_text` confuses with another class.

    >>> sorted(find_similar_classes(["mW", "kW", "MW", 1]))
    ['MW', 'mW']
    """
    texts = {value for value in classes if isinstance(value, str)}
    counts = Counter(map(fold_text, texts))
    return frozenset(text for text in texts if counts[fold_text(text)] > 1)


def list_schema_classes(schema: object) -> Iterator[object]:
    """Yield the values of every `enum` and `const` within a JSON Schema."""
    if isinstance(schema, list):
        for item in schema:
            yield from list_schema_classes(item)
    elif isinstance(schema, Mapping):
        if isinstance(values := schema.get("enum"), list):
            yield from values
        if "const" in schema:
            yield schema["const"]
        yield from list_schema_classes(list(schema.values()))


class ClassNames:
    """A reader of the classes in known answers, whose spelling depends on the user's table.

    Args:
        known: The results of `class_of` for the known classes.
        field: The path of the class in an output.
        is_closed: Whether no further class exists.

    >>> names = ClassNames(['"refund"', "true"], "", is_closed=True)
    >>> names.of_answer(" Refund"), names.of_answer("TRUE"), names.of_answer("other")
    ('"refund"', 'true', None)
    """

    def __init__(self, known: Iterable[str], field: str, *, is_closed: bool) -> None:
        self._known = set(known)
        self._field = field
        self._is_closed = is_closed
        self._by_spelling = {_spelling(json.loads(name)): name for name in sorted(self._known)}
        self._similar = find_similar_classes(map(json.loads, self._known))
        self._types = {type(json.loads(name)) for name in self._known}

    def of_answer(self, answer: Any) -> str | None:
        """Return the class that an answer names, or None. It may omit the rest of a record."""
        record = answer
        if self._field and isinstance(answer, str):
            with suppress(ValueError, RecursionError):
                record = json.loads(answer)
        try:
            value = value_at(record, self._field)
        except KeyError:
            if answer is None or _spelling(answer) not in self._by_spelling:
                return None  # It adds no class, because it may belong to another field.
            value = answer
        if (name := class_of(value)) in self._known:
            return name
        if _spelling(value) in map(_spelling, self._similar):  # Only its case identifies the class.
            name = class_of(str(value).strip())
            return name if name in self._known else None
        if name and not self._is_closed and type(value) in self._types and _spelling(value):
            return self._by_spelling.setdefault(_spelling(value), name)
        return self._by_spelling.get(_spelling(value))


def _spelling(value: Any) -> str:
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    text = " ".join(str(value).casefold().split())
    return {"true": "1", "false": "0", "null": "none"}.get(text, text)
