"""A record with disputed fields, and a reviewer's answers to its fields."""

import datetime as dt
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from agentraft_ray._util.display import format_count
from agentraft_ray._values.cells import STANDARD, Cell, InvalidCell, read_cell
from agentraft_ray._values.codec import decode_output, encode_output
from agentraft_ray._values.comparison import equality_digest
from agentraft_ray._values.shapes import UNKNOWN, Shape, kind_of
from agentraft_ray.errors import InvalidConfig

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


@dataclass(slots=True)
class Reading:
    """The result of a reviewer's answers, with all of their problems.

    Attributes:
        record: The record with the valid answers.
        values: The value of each valid answer, by its field.
        errors: The invalid answers, by their fields.
        unanswered: The disputed fields without an answer.
        unknown: The names of the answers that belong to no field.
        removed: The fields and items that the answers have removed.
        untyped: The fields with a person's entry, whose type is unknown and was not chosen.
    """

    record: Any = None
    values: dict[str, Any] = field(default_factory=dict)
    errors: dict[str, InvalidCell] = field(default_factory=dict)
    unanswered: list[str] = field(default_factory=list)
    unknown: list[str] = field(default_factory=list)
    removed: set[str] = field(default_factory=set)
    untyped: list[str] = field(default_factory=list)


class Draft(NamedTuple):
    """A merged record as plain data, in which each dispute has one voter's value.

    `shape` has the declared types. It is not encoded, because the run's plan holds it.
    """

    record: Any
    disputes: tuple[Dispute, ...]
    shape: Shape = UNKNOWN

    def encode(self) -> bytes:
        return encode_output((self.record, self.disputes))

    @classmethod
    def decode(cls, data: bytes) -> Draft:
        record, disputes = decode_output(data)
        return cls(record, tuple(Dispute(**fields) for fields in disputes))

    def with_answers(self, answers: Mapping[str, Any]) -> Any:
        """Return the record with new values for all disputed fields, and for any others.

        Fields are named by `path_text`. Text or a `Cell` is read in the type of its field. None
        removes an item of a list, and the indexes after a list's end add items.

        Raises:
            InvalidConfig: A dispute has no answer, a field is unknown, or a text is invalid.
        """
        reading = self.read(answers)
        if reading.unanswered:
            raise InvalidConfig(
                f"Every disputed field needs a value. Missing: {reading.unanswered!r:.300}."
            )
        if reading.errors:
            raise next(iter(reading.errors.values()))
        if reading.unknown:
            raise InvalidConfig(f"The output has no fields named {reading.unknown!r:.300}.")
        return reading.record

    def read(self, answers: Mapping[str, Any]) -> Reading:
        """Apply answers like `with_answers`, but return their problems instead of raising one."""
        disputes = {dispute.field: dispute for dispute in self.disputes}
        removed = tuple(name + end for name in answers if answers[name] is None for end in ".[")
        reading = Reading(
            unanswered=[it for it in disputes if not (it in answers or it.startswith(removed))]
        )
        unused = dict(answers)
        reading.record = _Answers(unused, disputes, reading).apply(self.record, (), self.shape)
        reading.unknown = list(unused)
        return reading


def items_of(value: Any) -> list[Any]:
    """Return the items of a value of the kind "list" in a stable order, or else no items."""
    if kind_of(value) != "list":
        return []
    return sorted(value, key=repr) if isinstance(value, Set) else list(value)


@dataclass(slots=True)
class _Answers:
    unused: dict[str, Any]
    disputes: Mapping[str, Dispute]
    reading: Reading

    def apply(self, value: Any, path: tuple[Any, ...], shape: Shape, is_item: bool = False) -> Any:
        """Return a part of the record with its answers."""
        if (name := path_text(path)) in self.unused:
            dispute = self.disputes.get(name)
            answer = self.unused.pop(name)
            offered = dispute.values if dispute else (value,)
            shape = shape.of_all(offered)
            if isinstance(answer, Cell) and not (shape.type or shape.options):
                shape = Shape(answer.meant_type, shape.empty)
                self.reading.untyped += () if answer.meant_type else (name,)
            try:
                value = self.reading.values[name] = _resolve_answer(name, answer, offered, shape)
            except InvalidCell as error:
                self.reading.errors[name] = error
                return value
            is_cleared = shape.empty == "omitted" and not isinstance(answer, Choice)
            if value is None and (is_item or is_cleared or (dispute and dispute.is_optional)):
                self.reading.removed.add(name)
                return _REMOVED
        shape = shape.of(value)
        count = len(self.unused)
        if not count or shape.kind not in ("record", "list"):
            return value
        filled = self._record if shape.kind == "record" else self._items
        new = filled(shape.blank() if value is None else value, path, shape)
        if len(self.unused) == count:
            return value
        if shape.empty and shape.kind == "record" and new == shape.blank():
            return None if shape.empty == "null" else _REMOVED
        return new

    def _record(self, record: dict[Any, Any], path: tuple[Any, ...], shape: Shape) -> Any:
        fields = {
            name: self.apply(value, (*path, name), shape.part(name))
            for name, value in (record | shape.omitted_fields(record)).items()
        }
        return {
            name: value
            for name, value in fields.items()
            if value is not _REMOVED and (name in record or value is not None)
        }

    def _items(self, value: Any, path: tuple[Any, ...], shape: Shape) -> Any:
        items = items_of(value)
        shape = shape.part().of_all(items)
        while any(name.startswith(path_text((*path, len(items)))) for name in self.unused):
            items.append(shape.blank())
        items = [self.apply(item, (*path, at), shape, True) for at, item in enumerate(items)]
        return type(value)(item for item in items if item is not _REMOVED)


def _resolve_answer(name: str, answer: Any, offered: Sequence[Any], shape: Shape) -> Any:
    if isinstance(answer, Choice):
        if answer.index not in range(len(offered)):
            raise InvalidConfig(
                f"{name} has {format_count(len(offered), 'choice')}, got index {answer.index}."
            )
        return offered[answer.index]
    is_cell = isinstance(answer, Cell)
    notation = answer.notation if is_cell else STANDARD
    answer = decode_output(encode_output(answer.content if is_cell else answer))
    if (is_cell or isinstance(answer, str)) and answer not in offered:
        text = next((value for value in offered if isinstance(value, str)), None)
        answer = read_cell(answer, shape.of(text), notation, name)
        if isinstance(answer, dt.datetime) and answer.tzinfo is None:
            # A person who corrects a time means the zone in which it was shown.
            shown = next((value for value in offered if isinstance(value, dt.datetime)), answer)
            answer = answer.replace(tzinfo=shown.tzinfo)
    # Prefer the offered form of the value, such as a Decimal for a float.
    key = equality_digest(answer)
    return next((value for value in offered if equality_digest(value) == key), answer)
