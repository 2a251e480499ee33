"""Looks up the values of an output in the indexes of its sources."""

import calendar
import datetime as dt
import re
from collections.abc import Iterable, Iterator
from decimal import Decimal
from functools import cached_property
from typing import Any

from agentraft_ray._values.content import normalize_text
from agentraft_ray.verifier.grounding._index import SHARE, Index, indexes_of, words_of
from agentraft_ray.verifier.grounding._mentions import (
    ANY_UNIT,
    MIN_PHONE_DIGITS,
    Day,
    Mention,
    decimal_mark_of,
    exact,
)
from agentraft_ray.verifier.grounding._support import (
    Support,
    counted_noun,
    is_cell,
    sign_support,
    unit_support,
)
from agentraft_ray.verifier.grounding._vocabulary import (
    CURRENCIES,
    PERCENT,
    conversions,
    fold_word,
    vocabulary,
)

_MAX_MOMENTS = 8
# The limit on (date, duration) pairs. With more, too many dates would be explained by chance.
_MAX_OFFSETS = 24
_CALENDAR = frozenset(("duration-month", "duration-year"))  # units without a fixed number of days
_DAYS = {"duration-day": 1, "duration-week": 7}
_MONTHS = {"duration-month": 1, "duration-year": 12}
_MINUTES = {"duration-minute": 1, "duration-hour": 60}
_CELSIUS = "temperature-celsius"
_FAHRENHEIT = "temperature-fahrenheit"
_ROUGH_SHARE = Decimal("0.1")  # the largest relative error of a value marked as approximate
_BOUND_SHARE = Decimal("0.25")  # the largest relative excess over a bound such as "more than"
_CONVERTED_SHARE = Decimal("0.02")
# The relative tolerance of a converted value if only a key or label gives the unit.
_LABELLED_SHARE = Decimal("0.01")
_HALF = Decimal("0.5")
_ONE = Decimal(1)
_USUAL_SCALES = (1_000, 1_000_000)
_MAX_TABLE_YEARS = 5
_MIN_CODE_CHARS = 4
_MAX_COUNTRY_DIGITS = 3
_LOWER_BOUND = re.compile(
    r"\b(?:over|more than|at least|über|mehr als|plus de|más de|più di|oltre) \Z", re.IGNORECASE
)
_OFFSET_BEFORE = re.compile(
    r"\b(?:in|within|after|for|by|net|nach|binnen|innerhalb von|dans|sous|en|dentro de) \Z",
    re.IGNORECASE,
)
_OFFSET_AFTER = re.compile(
    r" (?:later|earlier|after|before|from|ago|prior|net|später|früher|nach|plus tard|après|"
    r"después|antes)\b"
)
_DOTTED = re.compile(r"[vV]?(\d{1,3}(?:\.\d{1,3}){2,3})")  # a version or an IP address
# Matches names that contain a short number, such as COVID-19, 10-K and 5G.
_LABEL = re.compile(r"(?P<letters>[^\W\d_]{0,12})-?\d{1,2}(?:-?[^\W\d_])?")


def last_digit(written: Decimal) -> Decimal:
    """Return the value of the last written digit of a number: 0.01 for 2.50, and 1 for 250."""
    return _ONE.scaleb(min(0, int(written.as_tuple().exponent))) if written.is_finite() else _ONE


class Sources:
    """The texts and data that an output may draw on. JSON text is parsed as data.

    Attributes:
        indexes: The indexes of the sources, which are shared between verdicts.
    """

    def __init__(self, given: Iterable[Any]) -> None:
        self.indexes: list[Index] = list(
            dict.fromkeys(index for source in given for index in indexes_of(source))
        )

    @cached_property
    def decimal_mark(self) -> str:
        """The mark before decimals in the sources, or "" if it is unknown."""
        return decimal_mark_of("\n".join(index.text[:2_000] for index in self.indexes))

    @cached_property
    def scales(self) -> frozenset[Decimal]:
        """The scales that any source declares, such as a million for "(in millions)"."""
        return frozenset(scale for index in self.indexes for scale in index.scales)

    def support(self, claim: Mention, scales: Iterable[Decimal] = ()) -> Support:
        """Return how well the sources support a value, under its best interpretation.

        `scales` are the multipliers that the value's text declares, as in "(in millions)".
        """
        best = Support.NONE
        for support in self._supports(claim, frozenset(scales)):
            if support is Support.FULL:
                return support
            best = max(best, support)
        return best

    def _supports(self, claim: Mention, scales: frozenset[Decimal]) -> Iterator[Support]:
        yield from map(self.day_support, claim.days)
        if claim.minute is not None and self._has_minute(claim.minute):
            yield Support.FULL
        if self._has_era(claim):
            yield Support.FULL
        if claim.code:
            yield self._code_support(claim)
        if len(claim.fields) > 1 and all(map(self._has_value, claim.fields)):
            yield Support.FULL
        for written in filter(Decimal.is_finite, claim.written):
            yield from self._amount_supports(claim, written, scales)
            if self._has_converted(claim, written) or self._has_duration(
                claim, written * claim.size
            ):
                yield Support.FULL
            if "duration-year" in claim.units and self._has_successive_years(written):
                yield Support.DOUBTFUL

    def _amount_supports(
        self, claim: Mention, written: Decimal, scales: frozenset[Decimal]
    ) -> Iterator[Support]:
        low, high = (bound * claim.size for bound in rounding_range(claim, written))
        yield from self._number_supports(claim, low, high)
        if PERCENT in claim.units:
            yield from self._number_supports(claim._replace(units=SHARE), low / 100, high / 100)
        elif claim.size == 1:
            if not claim.text and self.has_unsized(claim):  # a key may name the size
                yield Support.FULL
            half = (
                last_digit(written) / 2
                if len(written.normalize().as_tuple().digits) > 2 and not claim.is_year
                else 0
            )
            possible_scales = scales | self.scales if half else scales
            for scale in possible_scales:
                yield from self._number_supports(
                    claim, min(low, written - half) * scale, max(high, written + half) * scale
                )
        else:  # an excerpt of a table may lack the header that declares its scale
            is_specific = len(written.normalize().as_tuple().digits) > 1
            ranges = [
                (written, written),
                *(
                    (low / scale, high / scale)
                    for scale in _USUAL_SCALES
                    if is_specific and not self.scales
                ),
            ]
            ranges += [(-last, -first) for first, last in ranges]
            cells = (
                mention
                for index in self.indexes
                if not index.scales
                for bounds in ranges
                for _, mention in index.between(*bounds)
            )
            yield from (
                min(Support.DOUBTFUL, unit_support(claim, cell))
                for cell in cells
                if cell.size == 1 and is_cell(cell)
            )

    def _number_supports(self, claim: Mention, low: Decimal, high: Decimal) -> Iterator[Support]:
        yield from (unit_support(claim, candidate) for candidate in self._between(low, high))
        for mention in self._between(-high, -low):
            yield min(
                unit_support(claim, mention), sign_support(claim, mention, is_negative=high < 0)
            )

    def _between(self, low: Decimal, high: Decimal) -> Iterator[Mention]:
        """Yield the numbers in the sources that lie from `low` to `high`.

        A declared scale such as "(in millions)" multiplies the numbers of its own source, and the
        table cells of sources that declare no scale.
        """
        for index in self.indexes:
            yield from (mention for _, mention in index.between(low, high))
            for scale in index.scales or self.scales:
                unsized = (
                    mention
                    for _, mention in index.between(low / scale, high / scale)
                    if mention.size == 1 and not mention.in_words
                )
                yield from (
                    mention
                    for mention in unsized
                    if mention.units.isdisjoint((PERCENT, *SHARE))
                    and (index.scales or is_cell(mention))
                )

    def _has_converted(self, claim: Mention, written: Decimal) -> bool:
        for unit, value, precision in _conversions_of(claim, written):
            for index in self.indexes:
                for stated, mention in index.between(value - precision, value + precision):
                    if unit in mention.units or (
                        mention.units == ANY_UNIT
                        and abs(stated - value) <= abs(value) * _LABELLED_SHARE
                    ):
                        return True
        return False

    def _has_value(self, value: Decimal) -> bool:
        return any(value in index.amounts for index in self.indexes)

    def quantities(self, units: frozenset[str]) -> frozenset[Decimal]:
        """Return the absolute values of the numbers that may be in one of `units`.

        Numbers in structured data may be in any unit.
        """
        tables = (
            values
            for index in self.indexes
            for indexed_unit, values in index.by_unit.items()
            if indexed_unit in (ANY_UNIT, units) or indexed_unit & units
        )
        return frozenset[Decimal]().union(*tables)

    def has_unsized(self, number: Mention) -> bool:
        """Return whether a bare number, such as 5, has a multiplier in a source ("5 million")."""
        return number.size == 1 and any(
            abs(value) in index.written for index in self.indexes for value in number.written
        )

    def has_unit(self, word: str) -> bool:
        """Return whether the sources use the unit `word`, or no other unit of its kind."""
        units = vocabulary().units.get(fold_word(word), frozenset())
        stated = {unit for index in self.indexes for some in index.by_unit for unit in some}
        kinds = {_kind(unit) for unit in units}
        return (
            bool(units & stated) or kinds.isdisjoint(map(_kind, stated)) or self.has_letters(word)
        )

    def counts_differently(self, number: Mention) -> bool:
        """Return whether the sources give only other counts for the noun after `number`.

        An example is "3 rooms" if the sources have "5 rooms" and no 3.
        """
        noun = counted_noun(number)
        return (
            bool(noun)
            and any(noun in index.counted for index in self.indexes)
            and not any(map(self._has_value, number.values))
        )

    def has_length(self, number: Decimal) -> bool:
        """Return whether any list in the sources has exactly `number` items."""
        return any(number in index.lengths for index in self.indexes)

    def has_whole(self, value: int | float | Decimal) -> bool:
        """Return whether the sources have this signed number outside any date or code."""
        return any(exact(value) in index.wholes for index in self.indexes)

    def has_phrase(self, text: str) -> bool:
        """Return whether the sources have a phrase, ignoring case, spaces and quote style."""
        phrase = normalize_text(text)
        return bool(phrase) and any(_has_words(phrase, index.folded) for index in self.indexes)

    def has_word(self, word: str) -> bool:
        """Return whether a word, as `words_of` returns it, is in the sources."""
        return any(word in index.positions for index in self.indexes)

    def has_letters(self, text: str) -> bool:
        """Return whether consecutive words in the sources spell `text`.

        Case, accents, spaces and punctuation are ignored.
        """
        letters = "".join(words_of(text))
        return any(next(index.find(letters), None) for index in self.indexes)

    # --- dates and times ---

    def day_support(self, day: Day) -> Support:
        """Return how well the sources support a date: DOUBTFUL if they lack only its year."""
        year, month, number = day
        if any(day in index.days for index in self.indexes):
            return Support.FULL
        if year is not None and (month, number) in self._yearless_days:
            return Support.FULL if self._has_value(Decimal(year)) else Support.DOUBTFUL
        if year is None and month in self._months:
            # A source may give only the day, as in "on the 14th", and name the month elsewhere.
            ordinals = (f"{number}{ending}" for ending in ("st", "nd", "rd", "th"))
            if any(map(self.has_word, ordinals)):
                return Support.FULL
        is_offset = any(
            month == other.month and number == other.day and year in (None, other.year)
            for other in self._offset_days
        )
        return Support.FULL if is_offset else Support.NONE

    @cached_property
    def _yearless_days(self) -> set[tuple[int | None, int | None]]:
        """The (month, day) and (month, None) pairs of the dates that have no year."""
        days = (day for index in self.indexes for day in index.stated_days)
        return {
            (month, number) for year, month, day in days if year is None for number in (day, None)
        }

    @cached_property
    def _months(self) -> set[int | None]:
        return {month for index in self.indexes for _, month, _ in index.stated_days}

    def _has_era(self, claim: Mention) -> bool:
        """Return whether `claim` names a decade or century that includes a year in a source."""
        if decade := re.fullmatch(r"(1[89]|20)?(\d0)s", claim.text):
            first = int((decade[1] or "19") + decade[2])
            length = 10
        elif (
            claim.text.isdecimal()
            and len(claim.text) == 2
            and re.match(r"(?:st|nd|rd|th)[ -]century", claim.after)
        ):
            first = 100 * (int(claim.text) - 1)
            length = 100
        else:
            return False
        return any(
            next(index.between(Decimal(first), Decimal(first + length - 1)), None)
            for index in self.indexes
        )

    def _has_successive_years(self, count: Decimal) -> bool:
        """Return whether a table has columns for `count` consecutive years."""
        return count in range(2, _MAX_TABLE_YEARS + 1) and any(
            self._years.issuperset(range(year, year + int(count))) for year in self._years
        )

    @cached_property
    def _years(self) -> set[int]:
        return {
            int(mention.text)
            for index in self.indexes
            for mention in index.mentions
            if mention.is_year and is_cell(mention)
        }

    def _durations(self, factors: dict[str, int]) -> set[int]:
        found = (
            value * factor
            for index in self.indexes
            for mention in index.mentions
            for unit, factor in factors.items()
            if unit in mention.units
            and (_OFFSET_BEFORE.search(mention.before) or _OFFSET_AFTER.match(mention.after))
            for value in mention.values
        )
        return {int(value) for value in found if 0 < value <= 1_000 and value == int(value)}

    @cached_property
    def _dates(self) -> set[dt.date]:
        """The valid dates in the sources. A missing year is replaced by the placeholder 5."""
        days = (
            (year or 5, month, day)
            for index in self.indexes
            for year, month, day in index.stated_days
            if month and day
        )
        return {
            dt.date(year, month, day)
            for year, month, day in days
            if day <= calendar.monthrange(year, month)[1]
        }

    @cached_property
    def _offset_days(self) -> set[dt.date]:
        """The dates obtained by adding or subtracting a stated duration from a stated date."""
        days = self._durations(_DAYS)
        months = self._durations(_MONTHS)
        if len(self._dates) * (len(days) + len(months)) > _MAX_OFFSETS:
            return set()
        dates = [(date, sign) for date in self._dates if 5 <= date.year < 9_000 for sign in (1, -1)]
        found = {date + dt.timedelta(sign * count) for date, sign in dates for count in days}
        return found | {
            _months_later(date, sign * count) for date, sign in dates for count in months
        }

    @cached_property
    def _times_of_day(self) -> frozenset[int]:
        return frozenset(minute for index in self.indexes for minute in index.minutes)

    def _has_minute(self, minute: int) -> bool:
        if minute in self._times_of_day:
            return True
        hour, rest = divmod(minute, 60)
        hours, rests = (
            [mention.units for _, mention in self._exactly(Decimal(value))]
            for value in (hour, rest)
        )
        if any(not units - ANY_UNIT or "duration-hour" in units for units in hours) and (
            not rest or {"duration-minute"} in rests
        ):
            return True
        return minute in self._offset_minutes

    @cached_property
    def _offset_minutes(self) -> set[int]:
        """The times obtained by adding or subtracting a stated duration from a stated time."""
        offsets = self._durations(_MINUTES)
        if len(self._times_of_day) * len(offsets) > _MAX_MOMENTS:
            return set()
        return {
            minute + sign * offset
            for minute in self._times_of_day
            for offset in offsets
            for sign in (1, -1)
        }

    def _exactly(self, value: Decimal) -> Iterator[tuple[Decimal, Mention]]:
        return (pair for index in self.indexes for pair in index.between(value, value))

    def _has_duration(self, claim: Mention, value: Decimal) -> bool:
        """Return whether a duration is the gap between two stated times or dates.

        A count of stated weekdays, as in "six days a week", also qualifies.
        """
        if "duration-day" in claim.units and re.match(r" (?:a|per|of the) week", claim.after):
            named = {day for word, day in vocabulary().weekdays.items() if self.has_word(word)}
            if value <= len(named) or (
                value == 7 and (self.has_word("daily") or self.has_letters("every day"))
            ):
                return True
        for unit in (unit for unit in claim.units if unit.startswith("duration-")):
            minutes = value * dict(conversions(unit)).get("duration-minute", _ONE)
            if any(
                abs(minutes - span) <= span * (_CONVERTED_SHARE if unit in _CALENDAR else 0)
                for span in self._spans
            ):
                return True
        return False

    @cached_property
    def _spans(self) -> frozenset[int]:
        """The gaps between any two times or any two dates, in minutes.

        Large groups are skipped, because almost any value would match one of their gaps.
        """
        groups = [
            self._times_of_day,
            *(
                {date.toordinal() * 1440 for date in self._dates if (date.year == 5) == kind}
                for kind in (True, False)
            ),
        ]
        return frozenset(
            abs(moment - other)
            for moments in groups
            if len(moments) <= _MAX_MOMENTS
            for moment in moments
            for other in moments
        ) - {0}

    # --- codes ---

    def _code_support(self, claim: Mention) -> Support:
        code = claim.code
        if " " in code:  # a fiscal period
            part, year = code.split(" ")
            return (
                Support.FULL
                if (not part or self._has_code(part))
                and (not year or self._has_value(Decimal(year)))
                else Support.NONE
            )
        # Compare a version with its dots. Without them, 2.10.1 would equal 21.0.1.
        if dotted := _DOTTED.fullmatch(claim.text):
            pattern = re.compile(rf"{re.escape(dotted[1])}(?<![\d.].{{{len(dotted[1])}}})(?!\d)")
            return (
                Support.FULL
                if any(pattern.search(index.text) for index in self.indexes)
                else Support.NONE
            )
        if (
            self._has_code(code)
            or self._has_phone(code)
            or ((len(code) >= _MIN_CODE_CHARS or code.isalnum()) and self.has_letters(code))
        ):
            return Support.FULL
        label = _LABEL.fullmatch(claim.text)
        shape = re.sub(r"\d+", "0", re.sub(r"[^\W\d]", "A", code))
        is_form = claim.text[0].isdecimal() and "-" in claim.text
        if not label or (not is_form and any(shape in index.code_shapes for index in self.indexes)):
            return Support.NONE
        # No source has a similar code that could have been miscopied, so treat it as a name.
        return (
            Support.FULL
            if len(label["letters"]) > 3 and self.has_word(label["letters"].lower())
            else Support.DOUBTFUL
        )

    def _has_code(self, code: str) -> bool:
        return any(code in index.codes for index in self.indexes)

    def _has_phone(self, code: str) -> bool:
        """Return whether the sources have a phone number, with or without country code."""
        digits = code.removeprefix("+").lstrip("0")
        if not digits.isdecimal() or len(digits) < MIN_PHONE_DIGITS:
            return False
        cuts = range(_MAX_COUNTRY_DIGITS + 1)
        if code.startswith("+"):
            return any(
                self._has_code(zeros + digits[cut:]) for cut in cuts for zeros in ("", "0", "00")
            )
        return any(
            other[1 + cut :] == digits
            for index in self.indexes
            for other in index.codes
            if other.startswith("+")
            for cut in cuts
        )


def _kind(unit: str) -> str:
    return "currency" if unit in CURRENCIES else unit.partition("-")[0]


def rounding_range(claim: Mention, written: Decimal) -> tuple[Decimal, Decimal]:
    """Return the range of values that a written number may stand for.

    The range is a single value unless the number is marked as approximate or has a multiplier such
    as "million".
    """
    if not claim.is_rough and claim.size == 1:
        return written, written
    half = _half_a_digit(written)
    below = min(
        half,
        max(abs(written) * _ROUGH_SHARE, _HALF if claim.is_rough or last_digit(written) < 1 else 0),
    )
    above = (
        max(below, min(2 * half, written * _BOUND_SHARE))
        if _LOWER_BOUND.search(claim.before)
        else below
    )
    return written - below, written + above


def _conversions_of(claim: Mention, written: Decimal) -> Iterator[tuple[str, Decimal, Decimal]]:
    """Yield ``(unit, value, precision)`` for the claim converted to each related unit."""
    value = written * claim.size
    half = _half_a_digit(written) * claim.size
    for unit in claim.units - ANY_UNIT:
        if unit in (_CELSIUS, _FAHRENHEIT) and not {_CELSIUS, _FAHRENHEIT} <= claim.units:
            precision = max(_HALF * last_digit(written), abs(value) * _CONVERTED_SHARE)
            yield (
                (_FAHRENHEIT, value * 9 / 5 + 32, precision * 9 / 5)
                if unit == _CELSIUS
                else (_CELSIUS, (value - 32) * 5 / 9, precision)
            )
        for other, factor in conversions(unit):
            precision = min(half, abs(value) * _CONVERTED_SHARE) * (
                2 if claim.is_rough or claim.size > 1 else 1
            )
            if len(_CALENDAR & {unit, other}) == 1:  # three months are twelve weeks
                precision = abs(value) * _ROUGH_SHARE
            yield (
                other,
                round(value * factor, 6).normalize()
                if abs(value * factor) < 10**20
                else value * factor,
                precision * factor,
            )


def _half_a_digit(written: Decimal) -> Decimal:
    """Return half a unit of the last significant digit: 50 for 300, and 0.005 for 2.50."""
    exponent = written.as_tuple().exponent
    digits = len(str(written)) - len(str(written).rstrip("0")) if exponent == 0 else exponent
    return _HALF.scaleb(int(digits))


def _months_later(date: dt.date, months: int) -> dt.date:
    year, month = divmod(max(12, date.year * 12 + date.month - 1 + months), 12)
    return dt.date(year, month + 1, min(date.day, calendar.monthrange(year, month + 1)[1]))


def _has_words(phrase: str, text: str) -> bool:
    """Return whether `phrase` is in `text`, and not within a longer word."""
    at = text.find(phrase)
    while at >= 0:
        before = text[at - 1 : at]
        after = text[at + len(phrase) : at + len(phrase) + 1]
        if not (_is_spaced(before) and _is_spaced(phrase[0])) and not (
            _is_spaced(after) and _is_spaced(phrase[-1])
        ):
            return True
        at = text.find(phrase, at + 1)
    return False


def _is_spaced(char: str) -> bool:
    return char.isdigit() or char.upper() != char
