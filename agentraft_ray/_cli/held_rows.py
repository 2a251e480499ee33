"""Reads the rows of a table that a command must check as a whole before it stores any."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from agentraft_ray._files.tables.base import Unreadable
from agentraft_ray.errors import InvalidConfig

MAX_HELD_CHARS = 128 * 1024**2
"""The limit on the cells that are kept in memory. Each row counts `_ROW_CHARS` more."""

_ROW_CHARS = 64


def hold_rows(
    records: Iterable[tuple[int, Any]],
    file: object,
    required: Sequence[str],
    optional: Sequence[str] = (),
    keeps: Callable[[dict[str, Any]], object] = lambda _: True,
) -> Iterator[tuple[int, dict[str, Any]]]:
    """Yield the numbered rows that `keeps` selects, with only the named columns.

    Raises:
        InvalidConfig: A row is unreadable or lacks a required column, or the rows are too large.
    """
    size = 0
    for number, record in records:
        if isinstance(record, Unreadable):
            raise InvalidConfig(record.reason)
        names = [*record] if isinstance(record, dict) else []
        if missing := [name for name in required if name not in names]:
            raise InvalidConfig(
                f"Row {number} of {file} must have a column {missing[0]!r}, got {names!r:.500}. "
                "Correct the name, or delete a title above the header."
            )
        if keeps(row := {name: record.get(name) for name in (*required, *optional)}):
            size += _ROW_CHARS + sum(len(str(cell)) for cell in row.values())
            if size > MAX_HELD_CHARS:
                raise InvalidConfig(
                    f"The rows of {file} must have at most {MAX_HELD_CHARS:,} characters in "
                    f"total, got more at row {number:,}. Split the file."
                )
            yield number, row
