"""A record with disputed fields, and a reviewer's answers to its fields."""

from __future__ import annotations

import datetime as dt
import math
from collections.abc import Iterable, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, Literal, NamedTuple

import msgspec

from agentraft_ray._values.codec import decode_output, encode_output
from agentraft_ray._values.comparison import equality_digest
from agentraft_ray._values.file import FILE_TYPES
from agentraft_ray.errors import InvalidConfig

__all__ = [
    "Choice",
    "Dispute",
    "Draft",
    "FieldKind",
    "blank",
    "column",
    "items_of",
    "kind_of",
    "path_text",
    "typical",
]

FieldKind = Literal["text", "number", "boolean", "date", "record", "list", "fixed"]

_KINDS: dict[type, FieldKind] = {
    bool: "boolean",
    dt.date: "date",
    dict: "record",
    **dict.fromkeys((int, float, Decimal), "number"),
    **dict.fromkeys((list, tuple, set, frozenset), "list"),
    **dict.fromkeys(FILE_TYPES, "fixed"),
}
_EXAMPLES = {"number": "1234.50", "boolean": "true", "date": "2026-01-31"}
_REMOVED = object()


@dataclass(frozen=True, slots=True)
class Dispute:
    """A field, or a row of a list, on which the voters did not agree.

    Attributes:
        path: The names and indexes that lead to the field in `ReviewItem.merged`.
        values: The distinct values as plain data, the most frequent first. None stands for an
            omitted field or row.
        voters: The voters of each value.
        is_optional: Whether a voter has omitted the field or row. The answer None then removes it.
    """

    path: tuple[Any, ...]
    values: tuple[Any, ...]
    voters: tuple[tuple[str, ...], ...]
    is_optional: bool

    @property
    def field(self) -> str:
        """The path as text, such as ``lines[2].price``."""
        return path_text(self.path)


def path_text(path: Sequence[object]) -> str:
    """Format the path of a field.

    >>> path_text(["lines", 2, "price"]), path_text(["unit.price"])
    ('lines[2].price', "['unit.price']")
    """
    return "".join(
        f".{part}" if isinstance(part, str) and part.isidentifier() else f"[{part!r}]"
        for part in path
    ).removeprefix(".")


@dataclass(frozen=True, slots=True)
class Choice:
    """An answer that selects one of `Dispute.values` by its index."""

    index: int


class Draft(NamedTuple):
    """A merged record as plain data, in which each dispute has one voter's value."""

    record: Any
    disputes: tuple[Dispute, ...]

    def encode(self) -> bytes:
        return encode_output(tuple(self))

    @classmethod
    def decode(cls, data: bytes) -> Draft:
        record, disputes = decode_output(data)
        return cls(record, tuple(Dispute(**fields) for fields in disputes))

    def answered(self, answers: Mapping[str, Any]) -> Any:
        """Return the record with new values for all disputed fields, and for any others.

        Fields are named by `path_text`. Text is read in the type of its field. None removes an
        item of a list, and the indexes after a list's end add items.

        Raises:
            InvalidConfig: A dispute has no answer, a field is unknown, or a text is invalid.
        """
        disputes = {dispute.field: dispute for dispute in self.disputes}
        removed = tuple(name + end for name in answers if answers[name] is None for end in ".[")
        if missing := [
            name for name in disputes if not (name in answers or name.startswith(removed))
        ]:
            raise InvalidConfig(f"Every disputed field needs a value. Missing: {missing!r:.300}.")
        unused = dict(answers)
        record = _Answers(unused, disputes).applied(self.record, (), None)
        if unused:
            raise InvalidConfig(f"The output has no fields named {list(unused)!r:.300}.")
        return record


def kind_of(value: Any) -> FieldKind:
    """Return the kind of input for plain data."""
    return _KINDS.get(type(value), "text")


def typical(values: Iterable[Any]) -> Any:
    """Return an example of the type of some values, with as few null fields as possible."""
    known = [value for value in values if value is not None]
    if not known or not all(isinstance(value, dict) for value in known):
        return next((value for value in known if value != []), known[0] if known else None)
    columns: dict[Any, list[Any]] = {}
    for record in known:
        for name, value in record.items():
            columns.setdefault(name, []).append(value)
    return {name: typical(cells) for name, cells in columns.items()}


def blank(example: Any) -> Any:
    """Return an empty value with the fields of an example."""
    if isinstance(example, dict):
        return {name: blank(value) for name, value in example.items()}
    return [] if isinstance(example, list) else "" if isinstance(example, str) else None


def column(example: Any, name: Any) -> Any:
    """Return the example of a field, given the example of its record."""
    return example.get(name) if isinstance(example, dict) else None


def items_of(value: Any) -> list[Any]:
    """Return the items of a value of the kind "list" in a stable order, or else no items."""
    if kind_of(value) != "list":
        return []
    return sorted(value, key=repr) if isinstance(value, Set) else list(value)


@dataclass(slots=True)
class _Answers:
    unused: dict[str, Any]
    disputes: Mapping[str, Dispute]

    def applied(
        self, value: Any, path: tuple[Any, ...], example: Any, is_item: bool = False
    ) -> Any:
        """Return a part of the record with its answers. `example` gives the type of a null."""
        if (name := path_text(path)) in self.unused:
            dispute = self.disputes.get(name)
            offered = dispute.values if dispute else (value,)
            example = typical([*offered, example])
            value = _chosen(name, self.unused.pop(name), offered, example)
            if value is None and (is_item or (dispute and dispute.is_optional)):
                return _REMOVED
        if self.unused and isinstance(value, dict):
            return self._record(value, path, example)
        if self.unused and kind_of(value) == "list":
            return type(value)(self._items(items_of(value), path, example))
        return value

    def _record(self, record: dict[Any, Any], path: tuple[Any, ...], example: Any) -> Any:
        fields = {
            name: self.applied(value, (*path, name), column(example, name))
            for name, value in record.items()
        }
        return {name: value for name, value in fields.items() if value is not _REMOVED}

    def _items(self, items: list[Any], path: tuple[Any, ...], example: Any) -> list[Any]:
        example = typical(items or items_of(example))
        while path_text((*path, len(items))) in self.unused:
            items.append(blank(example))
        items = [self.applied(item, (*path, at), example, True) for at, item in enumerate(items)]
        return [item for item in items if item is not _REMOVED]


def _chosen(name: str, answer: Any, offered: Sequence[Any], example: Any) -> Any:
    if isinstance(answer, Choice):
        if answer.index not in range(len(offered)):
            raise InvalidConfig(f"{name} has {len(offered)} choices, got index {answer.index}.")
        return offered[answer.index]
    answer = decode_output(encode_output(answer))
    if isinstance(answer, str) and not any(isinstance(value, str) for value in offered):
        answer = _parsed(name, answer, example)
    # Prefer the offered form of the value, such as a Decimal for a float.
    key = equality_digest(answer)
    return next((value for value in offered if equality_digest(value) == key), answer)


def _parsed(name: str, text: str, example: Any) -> Any:
    """Read a text in the type of an example. A blank text is null."""
    kind, word = kind_of(example), text.strip().lower()
    if not word or kind not in _EXAMPLES:
        return text if word else None
    with suppress(msgspec.DecodeError, ValueError, ArithmeticError):
        if kind == "date":
            return dt.date.fromisoformat(word)
        if kind == "boolean":
            return msgspec.json.decode(word, type=bool)
        if math.isfinite(number := Decimal(word)):
            if isinstance(example, Decimal) or type(example)(number) == number:
                return type(example)(number)
            return float(number)
    raise InvalidConfig(
        f"{name or 'the value'} must be a {kind} such as {_EXAMPLES[kind]}, got {text!r:.100}."
    )
