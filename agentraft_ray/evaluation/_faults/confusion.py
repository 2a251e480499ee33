"""Finds the values that a model may confuse with the right one, because it has seen them."""

import datetime as dt
import re
from collections.abc import Iterator
from contextlib import suppress
from decimal import Decimal
from functools import cached_property
from typing import Any
from uuid import UUID

from agentraft_ray.evaluation._faults.fault import FaultContext
from agentraft_ray.evaluation._faults.parts import Part, parse_json, parts_of
from agentraft_ray.evaluation._faults.prose import is_prose, shuffled_copy

_WORD = re.compile(r"#?\w+(?:(?:[-.@/:+]|,(?=\d{3}\b))\w+)*")
_SCALARS = (str, int, float, Decimal, dt.date, UUID)
_MAX_WORD_CHARS = 100


def _shapes(word: str) -> tuple[str, ...]:
    """Return an exact and a loose pattern of an id, number, date or address, or () for a word.

    >>> [_shapes(word) for word in ("card_17", "9.50", "K7PZ", "order")]
    [('card_00', 'a0'), ('0.00', '0'), ('K0PZ', 'XXXX'), ()]
    """
    if len(word) > _MAX_WORD_CHARS or not re.search(r"[\d@]|^[A-Z]{3,}$", word):
        return ()
    if "@" in word:
        loose = "@"
    elif re.fullmatch(r"[\d.,]+", word):
        loose = "0"
    elif re.fullmatch(r"[A-Z\d]+|[a-f\d-]{8,}", word):
        loose = re.sub(r"\w", "X", word)
    else:
        loose = re.sub(r"\d+", "0", re.sub(r"[^\W\d]+", "a", word))
    return re.sub(r"\d", "0", word), loose


class Confusion:
    """An edit that replaces a value, or a word in a text, with a similar one from this run."""

    def __init__(self, context: FaultContext) -> None:
        self._context = context

    @cached_property
    def _leaves(self) -> list[Part]:
        parts = (part for value in self._context.seen for part in parts_of(value))
        return [it for it in parts if type(it.value) in _SCALARS and parse_json(it.value) is None]

    @cached_property
    def _words(self) -> dict[str, tuple[str, ...]]:
        texts = (text for part in self._leaves for text in (*part.path, str(part.value)))
        words = {word for text in texts for word in _WORD.findall(text)}
        return {word: shapes for word in sorted(words) if (shapes := _shapes(word))}

    def _similar(self, word: str) -> Iterator[str]:
        for level, shape in enumerate(_shapes(word)):
            found = (it for it, shapes in self._words.items() if shapes[level] == shape)
            yield from shuffled_copy((it for it in found if it != word), self._context.random)

    def __call__(self, part: Part, context: FaultContext) -> Iterator[Any]:
        value = part.value
        kind = type(part.value)
        if kind not in _SCALARS or parse_json(value) is not None:
            return
        if not is_prose(value):
            keys = {*part.path[-1:], *(it.key for it in self._leaves if it.value == value)}
            same_field = (it.value for it in self._leaves if it.key in keys and not it.is_whole)
            others = dict.fromkeys(it for it in same_field if type(it) is kind and it != value)
            yield from shuffled_copy(others, context.random)
        text = str(value)
        parse = getattr(kind, "fromisoformat", kind)
        for match in shuffled_copy(_WORD.finditer(text), context.random):
            for word in self._similar(match[0]):
                with suppress(ValueError, ArithmeticError):
                    yield parse(text[: match.start()] + word + text[match.end() :])
