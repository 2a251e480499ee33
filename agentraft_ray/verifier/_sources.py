"""The sources of claims: one index over all texts and data that an output may repeat. Built lazily, for one verdict."""

from __future__ import annotations

import builtins
import datetime as dt
import re
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from decimal import Decimal
from functools import cache, cached_property
from typing import Any

from agentraft_ray.verifier._content import leaves, normalised, pieces, structured
from agentraft_ray.verifier._mentions import (
    ANY_UNIT,
    TITLES,
    WORD,
    Day,
    Mention,
    Name,
    decimal_mark_of,
    exact,
    is_halved,
    mentions,
    sizes_apart,
)
from agentraft_ray.verifier._vocabulary import CURRENCIES, conversions, names_of_place, vocabulary

__all__ = ["Sources"]

_SHARE = frozenset(("share",))  # of one, which has no unit
_SHARES = {
    word: share
    for share, words in {
        "0.5": "half halb halbe halben halbes hälfte demi moitié medio media mitad mezzo mezza metà",
        "0.25": "quarter viertel quart cuarto quarto",
        "0.2": "fifth fünftel cinquième quinto",
        "0.333": "third drittel tiers tercio terzo",
    }.items()
    for word in words.split()
}
_NEAR_MAX = 64
_MOMENTS_MAX = 8
_CALENDAR = frozenset(("duration-month", "duration-year"))  # which are no whole number of days
_ROUGH_SHARE = Decimal("0.1")  # of a value that is said to be rounded, and no more
_CONVERTED_SHARE = Decimal("0.02")
_LABELLED_SHARE = Decimal("0.01")  # of a converted value, where only a key or a label says what is measured
_HALF = Decimal("0.5")
_PHONE_DIGITS_MIN = 7
_CODE_CHARS_MIN = 4
_COUNTRY_DIGITS_MAX = 3
_NAME_GAP_WORDS = 2  # "Jane Smith" matches "Jane Mary Smith"

_EMPHASIS = re.compile(r"[*`]|(?<!\w)_++|(?<!_)_++(?!\w)")
_HYPHENATED = re.compile(r"(?<=[^\W\d_])-\n\s*(?=[^\W\d_])")
_GAP = re.compile(r"\[?(?:\.\.\.|…)\]?|\[[^\]]{2,40}\]")
_OWN_CASE = re.compile(r"\[([^\W\d_])\]")
_WORDS_BEFORE = re.compile(r"(?<![^\W\d_])(?:([^\W\d_])[^\W\d_]{1,40} )?([^\W\d_])([^\W\d_]{1,40}) (\d{1,4})(?![\w.,])")
_DENIES = re.compile(
    r"(?:\b(?:not|never|no|cannot|without|neither|nor|nicht|nie|niemals|kein\w{0,2}|ohne|pas|jamais|sans|ni|nunca|sin|non|mai|senza|não"
    r"|niet|geen|не|нет|без)|n't|[不没未非無])\s?\Z"
)


class Sources:
    """Texts and data that may be repeated. Values are found in any spelling, names by their words, quotations word for word.

    JSON text is read as the data that it spells out.
    """

    def __init__(self, given: Iterable[Any]) -> None:
        self._leaves: list[Any] = []
        self._lengths: set[int] = set()
        self.totals: set[Decimal] = set()  # the sum of each numeric column of a list
        for one in given:
            self._add(one)
        self._text = "\n".join(leaf if isinstance(leaf, str) else _text_of(leaf) for leaf in self._leaves)
        self.has_name = cache(self._has_name)
        self.has_quotation = cache(self._has_quotation)

    def _add(self, given: Any) -> None:
        lengths: dict[str, int] = {}
        columns: dict[str, Decimal] = {}
        for place, leaf in leaves(given, keys=True):
            data = structured(leaf)
            if data is leaf:
                self._leaves.append(leaf)
            else:
                self._add(data)
            if isinstance(data, str) and data.startswith("- "):  # a list in YAML or Markdown
                self._lengths.add(data.count("\n- ") + 1)
            if _is_number(leaf) and "[" in place:
                column = re.sub(r"\[\d+\](?=[^\[]*\Z)", "[]", place)
                columns[column] = columns.get(column, Decimal(0)) + exact(leaf)
            for item in re.finditer(r"\[(\d+)\]", place):
                lengths[place[: item.start()]] = int(item[1]) + 1
        self._lengths.update(lengths.values())
        self.totals.update(map(abs, columns.values()))

    # --- values ---------------------------------------------------------------------------------------------------------------

    def states(self, claim: Mention, sizes: Iterable[Decimal] = ()) -> bool:
        """Whether one reading of the value is in the sources. `sizes`: what all numbers of its text may be counted in, such as millions."""
        return (
            any(self._has_day(day) for day in claim.days)
            or (claim.minute is not None and self._has_minute(claim.minute))
            or bool(claim.code and self._has_code(claim.code))
            or (len(claim.fields) > 1 and claim.fields <= self._amounts.keys())
            or any(self._has_amount(value, size, claim) for value in claim.written for size in (claim.size, *sizes))
            or any(self._has_span(value, unit) for value in claim.values for unit in claim.units if unit.startswith("duration-"))
        )

    def quantities(self, units: frozenset[str]) -> frozenset[Decimal]:
        """Return the absolute values of the numbers that may be in one of `units`: those with such a unit, and those in data."""
        amounts = self._amounts.items()
        return frozenset(abs(value) for value, found in amounts if any(one in (ANY_UNIT, units) or one & units for one in found))

    def has_currency(self, code: str) -> bool:
        """Whether an amount here is in this currency, or no amount is in any."""
        return not self._currencies or code in self._currencies

    def has_length(self, number: Decimal) -> bool:
        """Whether a list here has so many items."""
        return number in self._lengths

    def has_number(self, value: int | float | Decimal) -> bool:
        """Whether a number is in the sources by value, also without its size word; a loss of 7 may be -7."""
        wanted = exact(value)
        return wanted in self._amounts or -abs(wanted) in self._amounts or wanted in self._written

    def has_whole(self, value: int | float | Decimal) -> bool:
        """Whether the number is in the sources by value and sign, and is no part of a day or a code."""
        return exact(value) in self._wholes

    def has_day(self, day: dt.date) -> bool:
        """Whether the day is in the sources."""
        return self._has_day((day.year, day.month, day.day))

    def _has_day(self, day: Day) -> bool:
        if day in self._days:
            return True
        year, month, number = day
        if year is not None:
            return Decimal(year) in self._amounts and (None, month, number) in self._yearless
        is_month = any(month == other for _, other, _ in self._days)  # "on the 14th", in notes of October
        return is_month and re.search(rf"\b{number}(?:st|nd|rd|th)\b", self._text) is not None

    def _has_minute(self, minute: int) -> bool:
        if minute in self._minutes:
            return True
        hour, rest = divmod(minute, 60)
        fits = any(not units or "duration-hour" in units or units == ANY_UNIT for units in self._amounts.get(Decimal(hour), ()))
        return fits and (rest == 0 or frozenset(("duration-minute",)) in self._amounts.get(Decimal(rest), ()))

    def _has_code(self, code: str) -> bool:
        if code in self._codes or (len(code) >= _CODE_CHARS_MIN and self._has_in_groups(code)):
            return True
        digits = code.removeprefix("+").lstrip("0")
        if not digits.isdecimal() or len(digits) < _PHONE_DIGITS_MIN:
            return False
        if code.startswith("+"):  # here the country may be missing
            return any(digits[cut:] in self._phones for cut in range(1, _COUNTRY_DIGITS_MAX + 1))
        return digits in self._phones or digits in self._phones_without_country

    def _has_in_groups(self, code: str) -> bool:
        """Whether a code is in the sources, with spaces or marks between its characters."""
        folded = code.casefold()
        if len(folded) > len(self._folded):  # a long code makes a pattern that is slow to compile
            return False
        spaced = r"[\W_]{0,3}".join(map(re.escape, folded))
        return re.search(rf"(?<![^\W_]){spaced}(?![^\W_])", self._folded) is not None

    def _has_amount(self, written: Decimal, size: Decimal, claim: Mention) -> bool:
        value, precision, measures = written * size, Decimal(0), claim.units - ANY_UNIT
        if claim.is_rough:
            precision = min(_half_a_digit(written), max(abs(written) * _ROUGH_SHARE, _HALF)) * size
        if self._has_near(value, precision, measures) or self._has_near(-abs(value), precision, measures):
            return True
        if any(self._has_near(one / size, precision / size, measures) for size in self._sizes for one in (value, -abs(value))):
            return True
        if "concentr-percent" in measures and any(self._has_near(one / 100, precision / 100, _SHARE) for one in (value, -value)):
            return True
        return any(
            self._has_near(
                round(value * factor, 6).normalize(),
                _precision_of_conversion(written, value, unit, other, is_rough=claim.is_rough) * factor,
                frozenset((other,)),
                converted=True,
            )
            for unit in measures
            for other, factor in conversions(unit)
        )

    def _has_span(self, value: Decimal, unit: str) -> bool:
        """Whether it is so long from one time or day here to another: 33 minutes from 02:14 to 02:47."""
        minutes = value * dict(conversions(unit)).get("duration-minute", Decimal(1))
        return any(abs(minutes - span) <= span * (_CONVERTED_SHARE if unit in _CALENDAR else 0) for span in self._spans)

    def _has_near(self, value: Decimal, precision: Decimal, units: frozenset[str], *, converted: bool = False) -> bool:
        """Whether the sources have a number that is `value`, or not further from it than `precision`, in one of the units.

        Where no unit is said, here or there, it may be the same, but for a value that was converted.
        """
        near = [value] if value in self._amounts else []
        if precision:
            first = bisect_left(self._in_order, value - precision)
            near += [one for one in self._in_order[first : first + _NEAR_MAX] if one <= value + precision]
        takes_none = not converted
        return any(
            bool(stated & units)
            or (stated == ANY_UNIT and (not converted or abs(one - value) <= abs(value) * _LABELLED_SHARE))
            or not units
            or (not stated and takes_none)
            for one in near
            for stated in self._amounts[one]
        )

    @cached_property
    def decimal_mark(self) -> str:
        """The mark before decimals here, if that is known."""
        return decimal_mark_of(self._text)

    @cached_property
    def _mentions(self) -> tuple[Mention, ...]:
        """Each text is read in its own language: an English task may come with a German invoice."""
        texts = (leaf if isinstance(leaf, str) else _text_of(leaf) for leaf in self._leaves)
        return tuple(one for text in texts for one in mentions(text, decimal_mark=decimal_mark_of(text)))

    @cached_property
    def _amounts(self) -> dict[Decimal, set[frozenset[str]]]:
        """Every number in the sources, with its units."""
        found: dict[Decimal, set[frozenset[str]]] = {}
        for one in self._mentions:
            for value, units in _numbers_of(one):
                found.setdefault(value, set()).add(units)
        for leaf in self._leaves:
            if _is_number(leaf):
                found.setdefault(exact(leaf), set()).add(ANY_UNIT)
        words = {word for _, piece in pieces(self._text) for word in re.findall(r"[^\W\d_]+", piece.lower())}
        for word in _SHARES.keys() & words:
            found.setdefault(Decimal(_SHARES[word]), set()).add(_SHARE)
        return found

    @cached_property
    def _written(self) -> frozenset[Decimal]:
        """The numbers without their size words."""
        return frozenset(value for one in self._mentions for value in one.written)

    @cached_property
    def _in_order(self) -> list[Decimal]:
        return sorted(self._amounts)

    @cached_property
    def _currencies(self) -> frozenset[str]:
        return frozenset(unit for one in self._mentions for unit in one.units if unit in CURRENCIES)

    @cached_property
    def _wholes(self) -> frozenset[Decimal]:
        stated = {value for one in self._mentions for value in one.values | one.fields}
        stated |= {value / 100 for one in self._mentions if "concentr-percent" in one.units for value in one.values}
        return frozenset(stated | {exact(leaf) for leaf in self._leaves if _is_number(leaf)})

    @cached_property
    def _sizes(self) -> frozenset[Decimal]:
        """The possible scales of numbers without a size word: that of another number, or of a whole table."""
        return sizes_apart(self._text) | {one.size for one in self._mentions if one.size > 1}

    @cached_property
    def _days(self) -> frozenset[Day]:
        """The days, and what one says who leaves out their year, or the day of the month."""
        whole = {day for one in self._mentions for day in one.days}
        return frozenset(whole | {(None, month, day) for _, month, day in whole} | {(year, month, None) for year, month, _ in whole})

    @cached_property
    def _yearless(self) -> frozenset[Day]:
        return frozenset(day for one in self._mentions for day in one.days if day[0] is None)

    @cached_property
    def _minutes(self) -> frozenset[int]:
        found = {one.minute: one.text for one in self._mentions if one.minute is not None}
        if any(is_halved(text) for text in found.values()):  # "from 6:30 pm, dinner 7:15"
            found.update({minute + 720: "" for minute, text in found.items() if minute < 720 and text[-1:].isdecimal()})
        minutes = vocabulary().minutes
        return frozenset(found | {minutes[word]: word for word in minutes.keys() & self._places.keys()})

    @cached_property
    def _spans(self) -> frozenset[int]:
        """The minutes between any two times, and between any two days; none where there are so many that any value would be one."""
        days = {
            (dt.date(year, month, 1).toordinal() + day) * 1440  # also of a 31st that the month does not have
            for year, month, day in self._days
            if year and month and day
        }
        return frozenset(
            abs(one - other) for moments in (self._minutes, days) if len(moments) <= _MOMENTS_MAX for one in moments for other in moments
        ) - {0}

    @cached_property
    def _codes(self) -> frozenset[str]:
        """The codes, and what people make of words before a number: FY2024 of "fiscal year 2024"."""
        codes = {code for one in self._mentions if one.code for code in (one.code, one.code.removeprefix("V"))}
        codes.update(part.upper() for one in self._mentions if one.code for part in re.split(r"[/.]", one.text))
        for found in (one for _, piece in pieces(self._text) for one in _WORDS_BEFORE.finditer(piece)):
            first, second, rest, number = found.groups()
            codes.update(f"{letters}{number}".upper() for letters in (second, second + rest, (first or "") + second))
        return frozenset(codes)

    @cached_property
    def _phones(self) -> frozenset[str]:
        """The numbers in the sources without a country."""
        numbers = {one.code for one in self._mentions if one.code.isdecimal()}
        numbers.update(str(value) for value in self._amounts if value == value.to_integral_value() and len(str(value)) >= _PHONE_DIGITS_MIN)
        return frozenset(number.lstrip("0") for number in numbers)

    @cached_property
    def _phones_without_country(self) -> frozenset[str]:
        codes = [one.code[1:] for one in self._mentions if one.code.startswith("+")]
        return frozenset(code[cut:] for code in codes for cut in range(1, _COUNTRY_DIGITS_MAX + 1))

    # --- words ----------------------------------------------------------------------------------------------------------------

    def has_phrase(self, text: str) -> bool:
        """Whether `text` is in the sources as whole words, apart from case, spaces and the kind of quotes."""
        return any(True for _ in _places_of(normalised(text), self._folded))

    def has_person(self, name: str) -> bool:
        """Whether a person is named in the sources by title and surname, as "Ms Keller" for "Anna Keller"."""
        *first, last = normalised(name).split() or [""]
        return bool(first) and re.search(rf"\b(?:{'|'.join(TITLES)})\.? {re.escape(last)}\b", self._folded) is not None

    def _has_quotation(self, quoted: str) -> bool:
        """Whether the quotation is in the sources word for word, apart from its gaps (...), and not right behind a "not" that it leaves
        out."""
        parts = [normalised(_OWN_CASE.sub(r"\1", part)) for part in _GAP.split(quoted)]
        at = 0
        for number, part in enumerate(part for part in parts if part):
            places = (place for words in (part, part.rstrip(".,;:!?")) for place in _places_of(words, self._quotable, at))
            stated = (place for place in places if number or not _DENIES.search(self._quotable, max(0, place - 12), place))
            place = next(stated, None)
            if place is None:
                return False
            at = place + len(part)
        return True

    def _has_name(self, name: Name) -> bool:
        """Whether the words of `name` are in the sources close together and in order, or as "Smith, Jane"."""
        words = [bare(word[0]) for word in WORD.finditer(normalised(name.text))]
        places = [self._places.get(word) or ([] if name.has_title else self._places.get(word.rstrip("s"), [])) for word in words]
        if not all(places):
            if any(f" {other}" in self._folded for other in names_of_place(name.text)):
                return True
            known = [bool(one) for one in places]  # where all nouns have capitals, one before a name is no part of it
            return name.may_be_words and (True not in known or all(known[known.index(True) :]))
        reach = _NAME_GAP_WORDS + 1
        for first in places[0]:
            at: int | None = first
            for others in places[1:]:
                at = _first_within(others, at + 1, at + reach) if at is not None else None
            if at is not None:
                return True
        return len(places) > 1 and any(
            _first_within(places[0], last + 1, last + reach) is not None for last in places[-1] if last in self._commas
        )

    def knows_like(self, identifier: str) -> bool:
        """Whether an identifier is in the sources, or nothing that it could have been mistaken for, as `parse_total` for `parse_amount`."""
        if identifier in self._identifiers or hasattr(builtins, identifier):
            return True
        return _first_part(identifier) not in {_first_part(one) for one in self._identifiers if one != _first_part(one)}

    @property
    def has_other_scripts(self) -> bool:
        """Whether names in the sources may have other letters than those of Europe."""
        return re.search(r"[\u0370-\u1dff\u2e80-\ud7ff]{2}", self._text) is not None

    @cached_property
    def _folded(self) -> str:
        return f" {normalised(self._text)} "

    @cached_property
    def _quotable(self) -> str:
        """The text without marks of emphasis and hyphens at the ends of lines, which quotations do not repeat."""
        return f" {normalised(_EMPHASIS.sub('', _HYPHENATED.sub('', self._text)))} "

    @cached_property
    def _places(self) -> dict[str, list[int]]:
        places: dict[str, list[int]] = {}
        for position, word in enumerate(WORD.finditer(self._folded)):
            for part in {bare(word.group()), word.group().partition("'")[2]} - {""}:  # also behind an elision: l'architetto
                places.setdefault(part, []).append(position)
        return places

    @cached_property
    def _commas(self) -> frozenset[int]:
        """The positions of words with a comma behind them."""
        return frozenset(position for position, word in enumerate(WORD.finditer(self._folded)) if self._folded.startswith(",", word.end()))

    @cached_property
    def _identifiers(self) -> frozenset[str]:
        return frozenset(word for _, piece in pieces(self._text) for word in re.findall(r"[^\W\d]\w*", piece))


def bare(word: str) -> str:
    """A word without a possessive ending."""
    return word[:-2] if word.endswith(("'s", "\u2019s")) else word


def _precision_of_conversion(written: Decimal, value: Decimal, unit: str, other: str, *, is_rough: bool) -> Decimal:
    """How far a value may be from one in another unit: 3.5 miles are 5.6 km. Months and years are no whole days: three are twelve weeks."""
    if len(_CALENDAR & {unit, other}) == 1:
        return abs(value) * _ROUGH_SHARE
    rounded = abs(_half_a_digit(written) * value / written) if written else Decimal(0)
    return min(rounded, abs(value) * _CONVERTED_SHARE) * (2 if is_rough else 1)


def _numbers_of(one: Mention) -> Iterator[tuple[Decimal, frozenset[str]]]:
    """The numbers that a value gives, and the units of each."""
    yield from ((value, one.units) for value in one.values | one.fields)
    if "concentr-percent" in one.units:
        yield from ((value / 100, _SHARE) for value in one.values)
    if one.minute is not None and not one.written and (one.minute % 60 == 0 or "h" in one.text):
        yield Decimal(one.minute // 60), frozenset(("duration-hour",))
        yield Decimal(one.minute % 60), frozenset(("duration-minute",))
    yield from ((Decimal(year), frozenset()) for year, *_ in one.days if year is not None)
    if one.code:  # "order 1187" of RE-2025-1187, "ends in 1332" of an account, 2025 of FY25
        year = re.fullmatch(r"[CF]Y(\d\d)", one.code)
        parts = (*re.findall(r"(?<![^\W_])\d{4,8}(?![^\W_])", one.text), f"20{year[1]}" if year else one.code[-4:])
        yield from ((Decimal(part), frozenset()) for part in parts if part.isdecimal())


def _half_a_digit(written: Decimal) -> Decimal:
    """Half a unit of its last digit that is no zero: how far a value may be that was rounded to it."""
    exponent = written.as_tuple().exponent
    digits = len(str(written)) - len(str(written).rstrip("0")) if exponent == 0 else exponent
    return _HALF.scaleb(int(digits))


def _is_number(leaf: Any) -> bool:
    return isinstance(leaf, (int, float, Decimal)) and not isinstance(leaf, bool) and exact(leaf).is_finite()


def _first_part(identifier: str) -> str:
    return re.match(r"_*(?:[A-Z]*[a-z0-9]*)", identifier)[0]  # type: ignore[index]


def _text_of(leaf: Any) -> str:
    if isinstance(leaf, (bytes, bytearray)):
        return bytes(leaf).decode("utf-8", "replace")
    return "" if leaf is None or isinstance(leaf, (bool, int, float)) else str(leaf)


def _places_of(phrase: str, text: str, start: int = 0) -> Iterable[int]:
    """Where `phrase` is in `text`, and not within a longer word."""
    at = text.find(phrase, start) if phrase else -1
    while at >= 0:
        before, after = text[at - 1 : at], text[at + len(phrase) : at + len(phrase) + 1]
        if not (_is_spaced(before) and _is_spaced(phrase[0])) and not (_is_spaced(after) and _is_spaced(phrase[-1])):
            yield at
        at = text.find(phrase, at + 1)


def _is_spaced(char: str) -> bool:
    """Whether it is a digit or a letter with a capital: scripts without them put no spaces between words, or join particles to them."""
    return char.isdigit() or char.upper() != char


def _first_within(places: list[int], first: int, last: int) -> int | None:
    at = bisect_left(places, first)
    return places[at] if at < len(places) and places[at] <= last else None
