"""Keys for `Vote(key=)`, which define when two outputs agree.

A key is a function ``key(output, task)`` that returns plain data, or None if the output is
unusable. For example: ``Vote(MODELS, key=keys.fields(total=keys.number, summary=None))``.
"""

import os
import re
import sqlite3
import unicodedata
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from dataclasses import replace
from decimal import Decimal
from fractions import Fraction
from functools import partial
from pathlib import Path
from typing import Any

from agentraft_ray._util.blocking import is_async
from agentraft_ray._values.agreement import ANY_ORDER, FieldKeys
from agentraft_ray._values.comparison import equality_digest
from agentraft_ray._values.content import fields_of
from agentraft_ray.errors import InvalidPipeline, NonRetryableError
from agentraft_ray.pipeline import Task

__all__ = ["Key", "any_order", "exact", "fields", "number", "sql_rows", "text"]

Key = Callable[[Any, Any], object]
"""A function of an output and its task."""

_Path = str | os.PathLike[str]

_SCALES: dict[str, Fraction | int] = {
    "%": Fraction(1, 100),
    "percent": Fraction(1, 100),
    "dozen": 12,
    "hundred": 100,
    "thousand": 10**3,
    "million": 10**6,
    "billion": 10**9,
    "trillion": 10**12,
}
_NUMBER = re.compile(
    r"(?<![\w.])(?P<minus>[-\N{MINUS SIGN}] ?|minus |negative )?\+?[$€£¥]?"
    r"(?P<digits>(?:[1-9][0-9]{0,2}(?:,[0-9]{3}){1,30}|[0-9]{1,99}|(?=\.[0-9]))"
    r"(?:\.[0-9]{1,99})?(?:e[-+]?[0-9]{1,3})?)"
    rf"(?:/(?P<divisor>[1-9][0-9]{{0,99}}))?(?: ?(?P<scale>{'|'.join(_SCALES)}))?(?!\w)"
)
_PROSE = re.compile(r"""[a-z\s.,:;="'`*#$€£¥]*""")
# Prose that changes or denies the value. It is searched with a 0 in place of the number.
_QUALIFIER = re.compile(
    rf"\b(?:(?:{'|'.join(_SCALES)}|ten)(?:th)?s?|k|mn|bn|lakhs?|crores?|per cent|per mille"
    r"|zero|one|two|three|four|five|six|seven|eight|nine|eleven|twelve"
    r"|half|halves|(?:third|quarter|fourth|fifth|sixth|seventh|eighth|ninth)s?"
    r"|minus|negative|plus|twice|pi|sqrt|root|squared|cubed|factorial|log|ln|sin|cos|tan"
    r"|not|cannot|never|or|than|least|most|over|under|above|below|up to)\b"
    r"|n't|\w\*+\w|\w \*+ \w"
)
_SCALED_MONEY = re.compile(r"[$€£¥] ?[0-9.,]+ (?:m|mm|b)\b")

_READS = frozenset(
    {sqlite3.SQLITE_SELECT, sqlite3.SQLITE_READ, sqlite3.SQLITE_FUNCTION, sqlite3.SQLITE_RECURSIVE}
)
_MAX_VALUE_BYTES = 16 * 1024 * 1024


def text(output: str, _task: Task | None = None) -> str | None:
    """Return text without differences in case, spacing and a final period, or None if it is blank.

    Examples:
        >>> text("  New   York. ") == text("NEW YORK")
        True
    """
    words = unicodedata.normalize("NFC", _require_text(output, "text").casefold()).split()
    return " ".join(words).removesuffix(".") or None


def number(output: float | Decimal | str, _task: Task | None = None) -> Fraction | None:
    """Return the exact value of a number, or of the only number in an English text.

    Currencies and other words are ignored, so request the unit as a field of its own. Return None
    for a text with no number, several numbers, a formula, or a qualifier such as "not" or "over".

    Examples:
        >>> number("It costs $1,200.50.") == number(1200.5), number("75 %") == number("3/4")
        (True, True)
        >>> number("3 or 4") is None
        True
    """
    is_number = isinstance(output, int | float | Decimal | Fraction)
    written = " ".join((str(output) if is_number else _require_text(output, "number")).split())
    found = _NUMBER.search(written := written.lower())
    if found is None or _SCALED_MONEY.search(written):
        return None
    before = written[: found.start()]
    after = written[found.end() :]
    if not _PROSE.fullmatch(before + after) or _QUALIFIER.search(f"{before}0{after}"):
        return None
    value = Fraction(found["digits"].replace(",", "")) / int(found["divisor"] or 1)
    return (-value if found["minus"] else value) * _SCALES.get(found["scale"], 1)


def exact(output: object, _task: Task | None = None) -> object:
    """Return a key in which case, spacing, and the order and classes of records count.

    Use this key for code and identifiers.
    """
    if (values := fields_of(output)) is not None:
        kind = "" if isinstance(output, Mapping) else type(output).__qualname__
        return "record", kind, {name: exact(value) for name, value in values.items()}
    return "value", list(map(exact, output)) if isinstance(output, list | tuple) else output


def fields(*names: str, **keys: Key | None) -> Key:
    """Return a key that changes how some fields of a record, or of each row, are compared.

    A field that is not compared comes from the sample that is closest to the merged record, and no
    vote confirms it. If a field's key returns None, the field is compared as it is written.

    By default, a `Literal`, an enum and a whole output that is text are compared exactly. Null
    equals blank text, an empty list and an omitted field. A list of records is compared row by row,
    and any other list as one field. Symbols keep their case, so `5 mW` is not `5 MW`.

    A symbol has up to five letters in mixed case, such as `kWh`. One or two letters are a symbol
    too if they follow a number, or if the text has no longer word. `keys.text` ignores all case.

    Disputed fields make the next stage vote on all fields again, and only the last stage counts. A
    batch pauses if most rows dispute one text field. No error bound covers a field that is not
    compared.

    Args:
        *names: Fields that must be exactly equal. If there are any, only the fields in `names` and
            `keys` are compared, and an output that lacks one of them is unusable.
        **keys: The sync key of a field, or None if the field is not compared. For a nested record
            or list of records, use `fields` again.

    Raises:
        InvalidPipeline: No field is named, or an argument is invalid.

    Examples:
        >>> key = fields(total=number, why=None)
        >>> key({"total": "$5", "why": "Printed"}, None) == key({"total": 5, "why": "2 + 3"}, None)
        True
    """
    is_valid = all(isinstance(name, str) for name in names) and all(
        key is None or (callable(key) and not is_async(key)) for key in keys.values()
    )
    if not is_valid or not (names or keys):
        raise InvalidPipeline(
            f"keys.fields must be given field names or sync keys, got {names!r} and {keys!r}. "
            "Write keys.fields(total=keys.number, summary=None), for example."
        )
    return FieldKeys({**dict.fromkeys(names, exact), **keys}, compares_others=not names)


def any_order(key: Key | None = None) -> Key:
    """Return a key under which the items of a list may have any order, at any depth.

    Everything else is compared as usual, so records still agree by field.

    Args:
        key: A result of `fields`, for the record or for each row.

    Raises:
        InvalidPipeline: `key` is another key.

    Examples:
        >>> key = fields(tags=any_order())
        >>> key({"tags": ["new", "paid"]}, None) == key({"tags": ["paid", "new"]}, None)
        True
    """
    if key is None:
        return ANY_ORDER
    if not isinstance(key, FieldKeys):
        raise InvalidPipeline(f"keys.any_order must be given keys.fields or nothing, got {key!r}.")
    return replace(key, ignores_order=True)


def sql_rows(
    database: _Path | Callable[[Task], _Path],
    *,
    ordered: bool = False,
    max_rows: int = 100_000,
    max_instructions: int = 100_000_000,
) -> Key:
    """Return a key that runs the output as a read-only SQLite query, and compares the rows.

    The names and order of columns are ignored, and floats are rounded to 12 significant digits.
    Repeated rows count. A query that is invalid, writes or exceeds a limit is unusable. A database
    that cannot be read fails the run.

    Two queries that return no rows agree.

    Args:
        database: The path of the database on each worker, or a function of the task to that path.
        ordered: Whether the order of rows must agree too.
        max_rows: The limit on the rows of a result.
        max_instructions: The limit on SQLite's virtual machine instructions. Unlike a timeout, it
            gives the same result on a busy machine. The default takes a few seconds.
    """
    return partial(_rows, database, ordered, max_rows, max_instructions)


def _rows(
    database: _Path | Callable[[Task], _Path],
    ordered: bool,
    max_rows: int,
    max_instructions: int,
    query: str,
    task: Task,
) -> list[tuple[bytes, ...]] | None:
    path = Path(database(task) if callable(database) else database).resolve()
    with ExitStack() as stack:
        try:
            connection = sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True)
            stack.callback(connection.close)
            # The transaction keeps the read lock, so that any later error is the query's.
            connection.executescript("BEGIN; SELECT count(*) FROM sqlite_master")
        except sqlite3.Error as error:
            raise NonRetryableError(f"keys.sql_rows cannot read {path}: {error}") from None
        connection.text_factory = bytes
        connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, _MAX_VALUE_BYTES)
        connection.set_progress_handler(lambda: 1, max_instructions)
        connection.set_authorizer(
            lambda action, *_: sqlite3.SQLITE_OK if action in _READS else sqlite3.SQLITE_DENY
        )
        try:
            cursor = connection.execute(_require_text(query, "sql_rows"))
            rows = [_digests(row) for _, row in zip(range(max_rows + 1), cursor, strict=False)]
        except sqlite3.Error, UnicodeError:
            return None
    if cursor.description is None or len(rows) > max_rows:
        return None
    rows = list(zip(*sorted(zip(*rows, strict=True), key=sorted), strict=True))
    return rows if ordered else sorted(rows)


def _digests(row: Iterable[object]) -> tuple[bytes, ...]:
    return tuple(
        equality_digest(
            float(f"{value:.12g}") if isinstance(value, float) and not value.is_integer() else value
        )
        for value in row
    )


def _require_text(output: object, key: str) -> str:
    if not isinstance(output, str):
        raise TypeError(
            f"the output for keys.{key} must be text, got {type(output).__name__}. Select a field "
            "with keys.fields."
        )
    return output
