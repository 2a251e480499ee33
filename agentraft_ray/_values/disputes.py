"""The stored form of a merged record with disputed fields."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

import msgspec

from agentraft_ray._values.codec import decode_output, encode_output
from agentraft_ray._values.comparison import equality_digest

__all__ = ["Dispute", "Draft", "path_text"]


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

    def answer(self, answers: Mapping[str, Any]) -> None:
        """Change the record, given the answer to each dispute by its `Dispute.field`."""
        for dispute in reversed(self.disputes):  # Removing a row moves the later rows.
            *parents, name = dispute.path
            parent, answer = self.record, decode_output(encode_output(answers[dispute.field]))
            for part in parents:
                parent = parent[part]
            if answer is None and dispute.is_optional:
                del parent[name]
            else:
                answer = _parsed(answer, dispute.values)
                # Prefer a voter's form of the value, such as a Decimal for a float.
                key = equality_digest(answer)
                equal = (value for value in dispute.values if equality_digest(value) == key)
                parent[name] = next(equal, answer)


def _parsed(answer: Any, values: Sequence[Any]) -> Any:
    """Read a text as a number or boolean if the voters gave only such values."""
    if isinstance(answer, str) and all(isinstance(value, int | float | None) for value in values):
        with suppress(msgspec.DecodeError):
            return msgspec.json.decode(answer.lower(), type=bool | int | float)
    return answer
