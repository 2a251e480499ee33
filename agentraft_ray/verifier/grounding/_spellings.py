"""The search for the spellings of a field's date or amount.

Parsing gives each span of a source one reading, so that ``RM39.00`` is a code. A field's type and
value are known, so its spellings can be found whatever surrounds them.
"""

import datetime as dt
import re
from contextlib import suppress
from decimal import Decimal

from agentraft_ray.verifier.grounding._index import Index
from agentraft_ray.verifier.grounding._mentions import decimal_mark_of, exact
from agentraft_ray.verifier.grounding._vocabulary import fold_word, vocabulary

_ISO_DATE = re.compile(r"\d{4}-\d\d-\d\d")
_DECIMAL = re.compile(r"-?(?:0|[1-9]\d*)\.\d+")
_SHORT_YEARS = range(1950, 2050)
_MAX_DIGITS = 20
# A spelling must not be part of a longer number, date or time.
_START = r"(?<!\d)(?<!\d[-./,:'])"
_END = r"(?![-./,:']?\d)"
_LEAD = re.compile(r"([-\u2212(]?)([^\W\d_]{0,12})\.?([-\u2212]?)\Z")
_LEAD_CHARS = 15


def is_spelled(leaf: object, indexes: list[Index]) -> bool:
    """Return whether a source spells a date or a number, which may be in its JSON form."""
    if isinstance(leaf, str) and _ISO_DATE.fullmatch(leaf):
        with suppress(ValueError):
            leaf = dt.date.fromisoformat(leaf)
    elif isinstance(leaf, str) and _DECIMAL.fullmatch(leaf):
        leaf = Decimal(leaf)
    if isinstance(leaf, dt.date):
        spellings = _spellings_of_date(leaf)
        return any(spellings.search(index.text) for index in indexes)
    if not isinstance(leaf, int | float | Decimal):
        return False
    value = exact(leaf)
    is_printable = value.is_finite() and abs(value.adjusted()) < _MAX_DIGITS
    return is_printable and any(_has_amount(value, index) for index in indexes)


def _spellings_of_date(date: dt.date) -> re.Pattern[str]:
    names = [name for name, number in vocabulary().months.items() if number == date.month]
    name = f"(?i:{'|'.join(map(re.escape, names))})"
    day = f"0?{date.day}"
    month = f"0?{date.month}"
    long = f"{date.year:04}"
    ordinal = f"{day}(?i:st|nd|rd|th)?"
    gap = r"[-./, ]{0,3}"
    # Two digits after a comma or before a word are more likely a count.
    short = rf"(?<!, )'?{long[2:]}{_END}(?! [a-z]{{3}})" if date.year in _SHORT_YEARS else "(?!)"
    year = f"(?:{long}|{short})"
    spellings = [
        f"{ordinal}{gap}{name}{gap}{year}",
        rf"(?<![^\W\d_]){name}{gap}{ordinal}(?!\d){gap}{year}",
        f"{long}{gap}{name}{gap}{day}{_END}",
        f"{day} {month} {long}",
        rf"\b(?:{long}{date:%m%d}|{date:%d%m}{long})\b",
    ]
    for mark in ("/", "-", r"\."):
        orders = [(day, month, year), (long, month, day)]
        if mark == "/" or date.day > 12:
            orders.append((month, day, year))
        spellings += map(f" ?{mark} ?".join, orders)
    return re.compile(rf"{_START}(?:{'|'.join(spellings)})(?!\d)")


def _has_amount(value: Decimal, index: Index) -> bool:
    if value in index.amounts or -value in index.amounts:
        return False  # The source has been read as this number, with a unit and a sign.
    whole, _, fraction = f"{abs(value):,f}".partition(".")
    cents = fraction.rstrip("0").ljust(2, "0")
    text = index.text
    if whole[-3:] not in text:
        return False
    # Three digits after one mark are decimals or thousands, depending on the language.
    own_mark = decimal_mark_of(text)
    spellings = []
    for mark, group in (".,", ",."):
        digits = whole.replace(",", f"[{group} ']?")
        is_own = own_mark != group
        if is_own or len(cents) != 3:
            spellings.append(f"{digits}[{mark}]{cents}")
        if is_own and cents == "00":
            spellings.append(rf"{digits}(?! \d{{3}}\b)")
    start = _START + (r"(?<!\d )" if len(whole.partition(",")[0]) == 3 else "")
    pattern = rf"{start}(?:{'|'.join(spellings)}){_END}"
    return any(_is_amount(found, is_negative=value < 0) for found in re.finditer(pattern, text))


def _is_amount(found: re.Match[str], *, is_negative: bool) -> bool:
    """Return whether digits are an amount with this sign, as opposed to a code or a version."""
    lead = _LEAD.search(found.string, max(0, found.start() - _LEAD_CHARS), found.start())
    assert lead is not None
    outer, letters, inner = lead.groups()
    has_minus = bool(outer.strip("(") or inner) or found.string.startswith("-", found.end())
    is_currency = any(map(str.isupper, vocabulary().units.get(fold_word(letters), ())))
    return (
        (is_currency or "." in found[0] or "," in found[0])
        and letters not in ("v", "V")
        and (has_minus == is_negative or (outer == "(" and is_negative))
    )
