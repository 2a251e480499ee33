"""The conversion of a cell that a person has typed, or a spreadsheet has saved, to its type.

Forms, the command line, review sheets and known answers all use `read_cell`. It never guesses: a
text such as ``1.234`` or ``03/04/26`` needs a `Notation`, which a column's other cells may reveal.
"""

import contextlib
import datetime as dt
import math
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, Literal

import msgspec

from agentraft_ray._values.classes import fold_text
from agentraft_ray._values.exact_json import exact_json
from agentraft_ray._values.shapes import Shape
from agentraft_ray.errors import InvalidConfig


@dataclass(frozen=True, slots=True)
class Notation:
    """The meaning of ambiguous numbers and dates. Other cells are read alike in every notation.

    Attributes:
        decimal_mark: The mark that starts a fraction in ``1.234`` or ``1,234``, or "".
        group_mark: The mark that separates thousands there, or "".
        is_day_first: Whether ``03/04/26`` is in April, or None if that is unknown.
    """

    decimal_mark: str = ""
    group_mark: str = ""
    is_day_first: bool | None = None


NotationName = Literal["american", "european"]

UNDECIDED = Notation()
STANDARD = Notation(decimal_mark=".")
"""The notation of programs and of JSON, in which ``"1.234"`` is a fraction."""
NOTATIONS: dict[NotationName, Notation] = {
    "american": Notation(".", ",", is_day_first=False),
    "european": Notation(",", ".", is_day_first=True),
}
"""Two notations that together give both readings of every ambiguous cell."""


@dataclass(frozen=True, slots=True)
class Cell:
    """A person's entry for a field of a `Decision`. A plain string there is in `STANDARD`.

    `meant_type` is the `Shape.type` that the person has chosen for a field without a known type.
    """

    content: Any
    notation: Notation = UNDECIDED
    meant_type: str = ""


class InvalidCell(InvalidConfig):
    """A cell that cannot be converted to its type.

    Attributes:
        field: The name that was passed to `read_cell`.
        requirement: The expected value in plain words, such as "a whole number such as 17".
    """

    field: str
    requirement: str


class AmbiguousCell(InvalidCell):
    """A cell with two meanings. `readings` has its value in each of the `NOTATIONS`."""

    readings: dict[NotationName, Any]


class _Ambiguous(Exception):
    """The notation does not decide between two readings."""


_BOOLEANS = {
    **dict.fromkeys("true t yes y on 1 wahr ja vrai oui verdadero sí vero waar".split(), True),
    **dict.fromkeys("false f no n off 0 falsch nein faux non falso onwaar nee".split(), False),
}
_MONTH_NAMES = (
    "january february march april may june july august september october november december",
    "januar februar märz april mai juni juli august september oktober november dezember",
)
_MONTHS = {
    spelling: number
    for names in _MONTH_NAMES
    for number, name in enumerate(names.split(), 1)
    for spelling in (name, name[:3], name[:4])
} | {"mrz": 3}
_NUMBER = re.compile(
    r"""(?P<sign>[-+]?)
    (?P<whole>[1-9]\d{0,2}(?P<group>[., '])\d{3}(?:(?P=group)\d{3})*(?!e)|\d*)
    (?:(?P<mark>[.,])(?P<fraction>\d+))?
    (?P<exponent>e[-+]?\d{1,4})?""",
    re.VERBOSE,
)
_AMBIGUOUS_NUMBER = re.compile(r"[-+]?[1-9]\d{0,2}([.,])\d{3}")
_NO_CENTS = re.compile(r"(?<=\d[.,])[-\N{EN DASH}\N{EM DASH}]{1,2}$")  # As in the price 12,-
_UNIT = re.compile(r"([$€£¥₹%]|(?<![A-Za-z])[A-Z]{3}(?![A-Za-z]))")
_TYPOGRAPHY = str.maketrans("\N{MINUS SIGN}\N{RIGHT SINGLE QUOTATION MARK}", "-'")
_TIME = re.compile(r"(\d{1,2}):(\d\d)(?::(\d\d))? ?(am|pm|uhr)?")
_TRAILING_TIME = re.compile(rf"(.+?),? ({_TIME.pattern})")
_NUMERIC_DATE = re.compile(r"(\d{1,4})([-./ ]) ?(\d{1,2})\2 ?(\d{1,4})")
_NAMED_DATES = (
    re.compile(r"(?P<day>\d{1,2})[-. ]+(?P<month>[^\W\d]+)[-., ]+(?P<year>\d\d|\d{4})"),
    re.compile(r"(?P<month>[^\W\d]+)\.? (?P<day>\d{1,2}),? (?P<year>\d\d|\d{4})"),
)
_FIRST_YEAR = 1950  # Of the century in which a year with two digits lies.
_SPREADSHEET_DIGITS = 15
_MAX_LISTED_OPTIONS = 10


def read_cell(cell: Any, shape: Shape, notation: Notation = UNDECIDED, name: str = "") -> Any:
    """Return a cell as plain data of the type that `shape` describes.

    A blank cell is None, unless the type is text that cannot be null. A record or list may be JSON.
    A cell of an unknown type is returned unchanged, so pass ``shape.of_all([output])`` if an
    output is at hand.

    >>> read_cell("1.234,50", Shape("decimal")), read_cell("WAHR", Shape("boolean"))
    (Decimal('1234.50'), True)

    Args:
        cell: Text, or a value that a workbook or another typed file holds.
        shape: The type.
        notation: The meaning of an ambiguous text. See `column_notation`.
        name: The name of the cell in messages.

    Raises:
        AmbiguousCell: The text has two meanings, and `notation` selects neither.
        InvalidCell: The cell cannot be converted to the type.
    """
    if cell is None:
        return None
    if isinstance(cell, str) and not cell.strip():
        return cell if shape.type.endswith("string") and not shape.empty else None
    if shape.options:
        return _read_option(cell, shape, name)
    if shape.kind in ("record", "list"):
        return _read_parts(cell, shape, name)
    if shape.type not in _READERS:
        return _as_text(cell) if shape.type == "string" else cell
    read, requirement = _READERS[shape.type]
    try:
        return read(cell, notation)
    except _Ambiguous:
        raise _ambiguity(cell, shape, name) from None
    except ValueError, ArithmeticError:
        # The type is text, and only its schema or its present value suggests a date.
        if shape.type.endswith("string"):
            return _as_text(cell)
        if shape.kind == "number" and (unit := _find_unit(cell)):
            requirement = f"only the number, without {unit}"
        raise _invalid(cell, requirement, name) from None


def column_notation(cells: Iterable[Any]) -> Notation:
    """Return the notation that the unambiguous cells of a column agree on.

    >>> column = ["1.234", "12,50"]
    >>> read_cell(column[0], Shape("number"), column_notation(column))
    1234.0
    """
    marks = set[str]()
    orders = set[bool]()
    for cell in cells:
        if not isinstance(cell, str):
            continue
        text = _normalize(cell)
        if (number := _NUMBER.fullmatch(text)) and not _AMBIGUOUS_NUMBER.fullmatch(text):
            marks.add(number["mark"] or {".": ",", ",": "."}.get(number["group"], ""))
        elif (date := _NUMERIC_DATE.match(text)) and len(date[1]) <= 2 and date[2] != ".":
            first, second = int(date[1]), int(date[3])
            if (first > 12) != (second > 12):
                orders.add(first > 12)
    marks.discard("")
    mark = marks.pop() if len(marks) == 1 else ""
    group = {".": ",", ",": "."}.get(mark, "")
    return Notation(mark, group, orders.pop() if len(orders) == 1 else None)


def is_retyped(cell: Any, exported: str) -> bool:
    """Return True if a spreadsheet may have saved the text `exported` as `cell`, without an edit.

    >>> is_retyped("1234", "01234"), is_retyped("WAHR", "true"), is_retyped("101", "100.0")
    (True, True, False)
    """

    def readings(content: Any) -> set[tuple[str, Any]]:
        found = set[tuple[str, Any]]()
        for notation in NOTATIONS.values():
            for kind in ("decimal", "boolean", "datetime", "time"):
                with contextlib.suppress(InvalidCell):
                    value = read_cell(content, Shape(kind), notation)
                    if isinstance(value, Decimal):
                        value = Decimal(f"{value:.{_SPREADSHEET_DIGITS}g}")
                    found.add((kind, value))
        return found

    return cell == exported or not readings(cell).isdisjoint(readings(exported))


def _invalid(cell: Any, requirement: str, name: str) -> InvalidCell:
    message = f"{name or 'the value'} must be {requirement}, got {cell!r:.100}."
    return InvalidCell(message, field=name, requirement=requirement)


def _ambiguity(cell: str, shape: Shape, name: str) -> InvalidCell:
    if shape.kind == "number":
        # For a whole number, 1.500 is as likely a mistaken 1.5 as it is 1500.
        either = Shape("decimal")
        digits = re.sub("[.,]", "", cell.strip())
        requirement = f"written as {digits}, or as {cell.strip()}0 if it is a fraction"
    else:
        either = shape
        requirement = ""
    try:
        readings = {key: read_cell(cell, either, it, name) for key, it in NOTATIONS.items()}
    except InvalidCell as error:
        return error
    requirement = requirement or f"written as {' or '.join(map(str, readings.values()))}"
    message = f"{name or 'the value'} {cell!r} has two meanings. It must be {requirement}."
    return AmbiguousCell(message, field=name, requirement=requirement, readings=readings)


def _find_unit(cell: Any) -> str:
    """Return the currency or percent sign beside a number, or "".

    It is never dropped, because the field may be in another currency, in cents, or a fraction.
    """
    parts = _UNIT.split(cell) if isinstance(cell, str) else []
    if len(parts) != 3 or not re.search(r"\d", cell):
        return ""
    before, unit, after = parts
    return unit if _NUMBER.fullmatch(_normalize(before + after)) else ""


def _normalize(text: str) -> str:
    """Return a text in lower case, with plain spaces, minus signs, apostrophes and cents."""
    return _NO_CENTS.sub("00", " ".join(text.lower().translate(_TYPOGRAPHY).split()))


def _as_text(cell: Any) -> Any:
    """Return the text that a workbook has stored as a number or a date."""
    if isinstance(cell, float) and cell.is_integer():
        return str(int(cell))
    if isinstance(cell, dt.date | dt.time):
        return cell.isoformat()
    return str(cell) if isinstance(cell, int | float | Decimal) else cell


def _read_option(cell: Any, shape: Shape, name: str) -> Any:
    text = str(_as_text(cell))
    alike = [it for it in shape.options if str(it) == text] or [
        it for it in shape.options if fold_text(str(it)) == fold_text(text)
    ]
    if not alike:
        with contextlib.suppress(ValueError, ArithmeticError, _Ambiguous):
            number = _read_decimal(cell, UNDECIDED)
            alike = [it for it in shape.options if it == number]
    if len(alike) == 1:
        return alike[0]
    listed = ", ".join(map(str, shape.options[:_MAX_LISTED_OPTIONS]))
    rest = ", ..." if shape.options[_MAX_LISTED_OPTIONS:] else ""
    raise _invalid(cell, f"one of {listed}{rest}", name)


def _read_parts(cell: Any, shape: Shape, name: str) -> Any:
    data = cell
    if isinstance(cell, str):
        try:
            data = exact_json(cell)
        except (msgspec.DecodeError, RecursionError) as error:
            raise _invalid(cell, f"a {shape.kind} in JSON ({error})", name) from None
    if shape.kind == "record" and isinstance(data, dict):
        return {
            key: read_cell(part, shape.part(key), STANDARD, f"{name}.{key}".removeprefix("."))
            for key, part in data.items()
        }
    if shape.kind == "list" and isinstance(data, list | tuple):
        return [
            read_cell(part, shape.part(), STANDARD, f"{name}[{at}]") for at, part in enumerate(data)
        ]
    if data is None:
        return None
    raise _invalid(cell, f"a {shape.kind}", name)


# Each reader raises ValueError or ArithmeticError for an invalid cell.


def _read_boolean(cell: Any, _: Notation) -> bool:
    if (word := _normalize(str(_as_text(cell)))) not in _BOOLEANS:
        raise ValueError(word)
    return _BOOLEANS[word]


def _read_decimal(cell: Any, notation: Notation) -> Decimal:
    number = Decimal(_standard_number(cell, notation) if isinstance(cell, str) else str(cell))
    if not math.isfinite(number):
        raise ValueError(cell)
    return number


def _standard_number(cell: str, notation: Notation) -> str:
    text = _normalize(cell)
    if ambiguous := _AMBIGUOUS_NUMBER.fullmatch(text):
        mark = ambiguous[1]
        if mark not in (notation.decimal_mark, notation.group_mark):
            raise _Ambiguous
        return text.replace(mark, "." if mark == notation.decimal_mark else "")
    found = _NUMBER.fullmatch(text)
    if found is None or (found["mark"] and found["mark"] == found["group"]):
        raise ValueError(cell)
    whole = re.sub(r"\D", "", found["whole"])
    return f"{found['sign']}{whole}.{found['fraction'] or ''}{found['exponent'] or ''}"


def _read_float(cell: Any, notation: Notation) -> float:
    return float(_read_decimal(cell, notation))


def _read_integer(cell: Any, notation: Notation) -> int:
    number = _read_decimal(cell, notation)
    # A spreadsheet drops the last digits of a long number when it writes 1.23457E+11.
    is_rounded = isinstance(cell, str) and re.search(r"[.,]\d+e\+\d\d", cell.lower())
    if int(number) != number or is_rounded:
        raise ValueError(cell)
    return int(number)


def _read_any_number(cell: Any, notation: Notation) -> int | float:
    number = _read_decimal(cell, notation)
    return int(number) if int(number) == number else float(number)


def _read_time(cell: Any, _: Notation) -> dt.time:
    if isinstance(cell, dt.time):
        return cell
    text = _normalize(str(cell))
    if (found := _TIME.fullmatch(text)) is None:
        if ":" not in text:  # ISO 8601 would read 10.30 as a fraction.
            raise ValueError(cell)
        return dt.time.fromisoformat(text.upper())
    hour, minute, second = (int(part or 0) for part in found.groups()[:3])
    if found[4] in ("am", "pm"):
        if not 1 <= hour <= 12:
            raise ValueError(cell)
        hour = hour % 12 + (12 if found[4] == "pm" else 0)
    return dt.time(hour, minute, second)


def _read_datetime(cell: Any, notation: Notation) -> dt.datetime:
    if isinstance(cell, dt.datetime):
        return cell
    text = _normalize(str(cell))
    if re.match(r"\d{4}-\d\d-\d\d", text):
        with contextlib.suppress(ValueError):
            return dt.datetime.fromisoformat(text.upper())
    time = dt.time()
    if found := _TRAILING_TIME.fullmatch(text):
        text, time = found[1], _read_time(found[2], notation)
    return dt.datetime.combine(_parse_day(text, notation), time)


def _read_date(cell: Any, notation: Notation) -> dt.date:
    moment = _read_datetime(cell, notation)
    if moment.time() != dt.time():
        raise ValueError(cell)
    return moment.date()


def _parse_day(text: str, notation: Notation) -> dt.date:
    for pattern in _NAMED_DATES:
        if (named := pattern.fullmatch(text)) and named["month"] in _MONTHS:
            return dt.date(_full_year(named["year"]), _MONTHS[named["month"]], int(named["day"]))
    if (found := _NUMERIC_DATE.fullmatch(text)) is None:
        raise ValueError(text)
    first, separator, second, last = found.groups()
    if len(first) == 4:
        return dt.date(_full_year(first), int(second), int(last))
    if separator == "-" and len(last) < 4:  # 26-03-04 may as well start with its year.
        raise ValueError(text)
    day, month = int(first), int(second)
    # With dots, the day comes first in every country.
    if separator != "." and day <= 12 and day != month:
        if month <= 12 and notation.is_day_first is None:
            raise _Ambiguous
        if month > 12 or not notation.is_day_first:
            day, month = month, day
    return dt.date(_full_year(last), month, day)


def _full_year(digits: str) -> int:
    if len(digits) == 2:
        return _FIRST_YEAR + (int(digits) - _FIRST_YEAR) % 100
    if int(digits) < 1000:
        raise ValueError(digits)
    return int(digits)


_Reader = Callable[[Any, Notation], Any]


def _as_iso(read: _Reader) -> _Reader:
    return lambda cell, notation: read(cell, notation).isoformat()


_A_NUMBER = "a number such as 1234.50"
_A_DATE = "a date such as 2026-01-31"
_READERS: dict[str, tuple[_Reader, str]] = {
    "boolean": (_read_boolean, "yes or no"),
    "integer": (_read_integer, "a whole number such as 17"),
    "number": (_read_float, _A_NUMBER),
    "decimal": (_read_decimal, _A_NUMBER),
    "any number": (_read_any_number, _A_NUMBER),
    "date": (_read_date, _A_DATE),
    "date string": (_as_iso(_read_date), _A_DATE),
    "datetime": (_read_datetime, "a date and time such as 2026-01-31 14:30"),
    "time": (_read_time, "a time such as 14:30"),
}
