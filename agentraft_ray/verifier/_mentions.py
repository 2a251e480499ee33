"""The checkable claims of a text: its values, names and quotations. Linear in the length of the text.

A value has all readings that its spelling allows: ``1.190`` is 1190 or 1.19, ``03/04/2025`` a day in March or in April.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from decimal import Context, Decimal, localcontext
from functools import lru_cache, wraps
from typing import Any, NamedTuple, ParamSpec, TypeVar

from agentraft_ray.verifier._content import pieces
from agentraft_ray.verifier._vocabulary import CURRENCIES, folded, vocabulary

__all__ = [
    "ANY_UNIT",
    "TITLES",
    "Day",
    "Mention",
    "Name",
    "decimal_mark_of",
    "exact",
    "for_any_size",
    "identifiers",
    "is_halved",
    "language_of",
    "mentions",
    "names",
    "quotations",
    "sizes_apart",
]

Day = tuple[int | None, int | None, int | None]
"""Year, month and day of the month; None for what is not said."""

ANY_UNIT = frozenset(("any",))
"""The unit of a number in data, whose key may say it."""

_NONE: frozenset[Decimal] = frozenset()
_DIGITS_MAX = 64  # longer ones are codes: a decimal has a largest exponent
_PHONE_DIGITS_MIN = 7
_SHARE_MAX = 16
_NOON = 12 * 60
_LEAD_CHARS = 4  # the text before the first digit of a value, apart from the letters of a code: "USD "
_SAMPLE_CHARS = 4_000

_VALUES = {
    "account": r"[A-Z]{2}\d\d(?: ?[A-Z\d]{4}){2,7}(?: ?\d{1,3})?(?!\w)",
    "ymd": r"(?:19|20)\d\d(?P<sep>[-/.])\d{1,2}(?P=sep)\d{1,2}(?!\d)|(?:\d{4}\0)?\d{1,2}\0\d{1,2}\0",  # \0: a letter such as 年
    "dmy": (
        r"\d{1,2}(?P<mark>[./-]) ?\d{1,2}(?P=mark) ?(?:(?:19|20)\d\d|\d\d)(?![\d%]|\.\d)"
        r"|(?:0?[1-9]|[12]\d|3[01])\. ?(?:0?[1-9]|1[0-2])\.(?!\d)"
    ),
    "phone": (
        r"\+(?=(?:[ ()./-]{0,3}\d){7})\d(?:(?: ?[./-] ?| ?\(| )?\d+\)?){1,10}"
        r"|(?=(?:[ ()/-]{0,3}\d){7})\(?0\d{1,5}(?:\)?(?: ?[/-] ?| )\d{2,10}){1,5}(?![\w,.:]\d)"
        r"|\(\d{3}\) ?\d{3}[ -]\d{4}|\d{3}(?: \d\d){3}(?!\d)|\d{3}-\d{3}-\d{4}"
    ),
    "clock": (
        r"\d{1,2}(?:(?::\d\d(?::\d\d)?| ?h ?\d\d(?! ?min)m?)(?=[ap]m|[\W_]|\Z)"
        r"|(?:\.\d\d)?(?= ?(?:[ap]\.? ?m\b|Uhr\b)))"
    ),
    "pair": r"\d{1,6}/\d{1,6}(?![\w/])",  # 1/2, 24/7
    "code": (
        r"(?![^\W\d_][a-z]{2,12}-\d|[a-z\d]*_)"  # "under-16s" and `weight_16` are words and a number
        r"[^\W\d_\0](?=[^\W\d]{0,12}(?:[-/.][^\W\d]{0,12}){0,2}[-/.]?\d)\w*(?:[-/.]\w+)*"
    ),
}
_NUMBER = (
    rf"(?P<sign>(?<!\d\.)[-\u2212](?=[^ ]))?(?P<money>(?:{'|'.join(CURRENCIES)}|[$€£¥]) ?)?(?P<minus>(?<!\d\.)[-\u2212](?=[\d.,]))?"
    r"(?P<digits>\d{1,3}(?:[ '\u2019_]\d{3})+(?!\d)(?:[.,]\d+)?|\d+(?:[.,]\d+){0,12}|[.,]\d+)?"
    r"(?P<part> ?[¼½¾⅓⅔⅛]|(?<=\d) [1-7]/[2-8](?![\d/]))?(?<=[\d¼½¾⅓⅔⅛])"
)
_VALUE = re.compile(rf"(?:(?<![^\W_])|(?<=\d[x×]))(?:{'|'.join(f'(?P<{kind}>{pattern})' for kind, pattern in _VALUES.items())}|{_NUMBER})")
_UNCASED = re.compile(r"[^\W\d_\0-\u058f\u1e00-\u1fff\uff21-\uff5a]")  # letters of scripts without capitals, which touch numbers
_DIGIT = re.compile(r"[\d¼½¾⅓⅔⅛]")
_SPACES = re.compile("[\u00a0\u202f\u2009]")
_STAMP = re.compile(r"(?<=\d-\d\d)T(?=\d\d:\d\d)|(?<=:\d\d:\d\d)[+-]\d\d:\d\d(?!\d)")  # what joins a day and a time, and the time's offset
_SQUARES = re.compile(r"(\d ?[kcdm]?m)([23])(?!\w|[.,]\d)")  # 60 m2
_HUNK = re.compile(r"^@@ -(\d+)(?:,\d+)? \+(\d+)(?:,\d+)?(?= @@)", re.MULTILINE)  # of a change to code: where it begins
_PARTS = {"¼": "0.25", "½": "0.5", "¾": "0.75", "⅓": "0.333333", "⅔": "0.666667", "⅛": "0.125"}

_MONTH_BEHIND = re.compile(
    r"(?:st|nd|rd|th|er|\.|º|°|ª)?[ -]{1,2}(?:of |de |di |d')?(?P<month>[^\W\d_]{3,12})\.?,?(?: (?:de |del |of )?(?P<year>\d{4})(?!\d))?"
)
_MONTH_BEFORE = re.compile(r"(?<![^\W\d_])([^\W\d_]{3,12})\.? (?:the |de |del )?\Z")
_YEAR_BEHIND = re.compile(r"(?:st|nd|rd|th)?,? ((?:19|20)\d\d)(?!\d)")
_RANGE = re.compile(
    r"(?:st|nd|rd|th|er|\.|º|°)?"
    r"(?: ?(?:[-=]>|[-\u2010-\u2015\u2212/→]) ?| (?:bis(?: zum)?|to|and|und|until|till|through|au|et|à|al|a|y|e)(?: the)? )\+?"
)
_CODE_BEHIND = re.compile(r"[A-Z]\w*|[a-wyz]{1,3}\d\w*")
_QUARTER_BEHIND = re.compile(r"(?:[^\W\d_]{1,3}|[º°ª.])? ([^\W\d_]{5,12})")
_SIZE_BEHIND = re.compile(r"([ -]?)(T€|[^\W\d_]{1,20})\.?")
_UNIT_BEHIND = re.compile(
    r"(?:\)| \([^()\n]{1,30}\))?[ -]?(?:de |d')?"
    r"(?!(?:st|nd|rd|th|in(?= [^\W\d_]{2}))(?![^\W\d_]))"  # "2nd", "5 in the evening"
    r"((?:[^\W\d_]|[^\s\w.,;:!?()\[\]|<>\"'\u2019“”„«»*_。，、；：！？]){1,20})((?: [^\W\d_]{1,20}){0,3})"
)
_MINUS = re.compile(r"\b(?:minus|moins|menos|meno|минус) \Z", re.IGNORECASE)
_LABELLED = re.compile(r"[^\W\d][ ]?(?:[:=<>|]|[<>]=) {0,3}\Z")  # "timeout_s: 30"
_ROUGHLY = re.compile(
    r"(?:\b(?:about|around|roughly|approximately|approx|some|nearly|almost|over|(?:more|less|fewer) than|under|up to|close to"
    r"|ca|circa|rund|etwa|fast|knapp|gut|über|(?:mehr|weniger) als|unter|ungefähr|environ|près de|presque|(?:plus|moins) d[e']"
    r"|un[oa]s|cerca de|casi|(?:más|menos) de|alrededor de|aproximadamente|quasi|oltre|(?:più|meno) di|около|почти|более)[.:]?"
    r"(?: (?:an?|the|una?|l[aeo]s?|il|i|den|die|das))? ?|[~≈约] ?)\Z",
    re.IGNORECASE,
)
_HIDDEN_DIGITS = {ord(digit): 0xE000 + int(digit) for digit in "0123456789"}  # so that those at that place were words
_HALVES = {"einhalb": " Komma fünf", "anderthalb": "eins Komma fünf", " and a half": " point five"}
_AND_A_HALF = re.compile("|".join(_HALVES), re.IGNORECASE)
_LEFT_OVER = re.compile("(?<=[\ue000-\ue009] )1(?:00|(?:000)+)(?!\\d)")  # of "2.5 million", whose size word is read with the number

# The commonest words of the languages whose number words are read. No word has two of these meanings.
_COMMON_WORDS = {
    word: language
    for language, words in {
        "en": "three four five seven nine ten the of and is was to by with for from that this are has will you we our it",
        "de": "zwei drei vier fünf sechs sieben acht neun zehn "
        "der die und das ist den von mit für dem des nicht wird auf ein im zum bis sie wir ab pro",
        "fr": "deux trois quatre cinq huit neuf dix les est et du une pour dans au avec sur par vous nous dès pas jours",
        "es": "tres cuatro cinco siete ocho nueve diez el los y las por para es días mes desde hasta",
        "it": "tre quattro cinque sette otto nove dieci il di che è gli della dal sono alle ore più giorni",
        "pt": "dois três sete oito dez o os em uma não com do da ao dias",
        "nl": "twee drie vijf negen tien het een van op te met voor dagen",
    }.items()
    for word in words.split()
}
_LETTERS = re.compile(r"(?<!\w)[^\W\d_]+")


P = ParamSpec("P")
T = TypeVar("T")


class Mention(NamedTuple):
    """A value as a text states it: a number, a day, a time, or a code. One spelling may have readings of several kinds."""

    text: str
    start: int
    written: frozenset[Decimal] = _NONE  # as a number without its size word: 5 of "5 million"
    size: Decimal = Decimal(1)  # the value of its size word: a million
    units: frozenset[str] = frozenset()  # measures and currencies that it may be in; empty where none is said
    is_rough: bool = False  # it is said to be rounded
    fields: frozenset[Decimal] = _NONE  # what it is in a row of a table whose fields are parted by commas
    days: frozenset[Day] = frozenset()
    minute: int | None = None  # of the day
    code: str = ""  # its letters and digits
    in_words: bool = False

    @property
    def values(self) -> frozenset[Decimal]:
        """What it may be as a number: 5000000 for "5 million"."""
        return self.written if self.size == 1 else frozenset(value * self.size for value in self.written)


def is_halved(time: str) -> bool:
    """Whether a time has am or pm behind it."""
    return time.rstrip(".").lower().endswith("m")


def for_any_size(function: Callable[P, T]) -> Callable[P, T]:
    """A function in which a number beyond all bounds is equal to none, where decimals would raise: an output must not stop its verdict."""

    @wraps(function)
    def call(*args: P.args, **words: P.kwargs) -> T:
        with localcontext(Context(traps=[])):
            return function(*args, **words)

    return call


def exact(value: int | float | Decimal) -> Decimal:
    """The decimal that `value` is printed as."""
    return Decimal(repr(value)) if isinstance(value, float) else Decimal(value)


def language_of(text: str) -> str:
    """The most likely language of a text, of those whose number words are read; "" where nothing shows."""
    return _language_of(text[:_SAMPLE_CHARS])


@lru_cache(maxsize=256)  # of the same text it is asked several times for one verdict
def _language_of(text: str) -> str:
    counts: dict[str, int] = {}
    for word in _LETTERS.findall(text.lower()):
        if word in _COMMON_WORDS:
            counts[_COMMON_WORDS[word]] = counts.get(_COMMON_WORDS[word], 0) + 1
    return max(counts, key=counts.__getitem__, default="")


def decimal_mark_of(text: str) -> str:
    """The decimal mark in the language of a text; "" if unknown."""
    return {"": "", "en": "."}.get(language_of(text), ",")


def mentions(text: str, *, decimal_mark: str = "") -> Iterator[Mention]:
    """The values of `text`: those in digits, then those in words ("sixty days", "im dritten Quartal").

    `decimal_mark` decides what ``1.190`` is; without it, it is both.
    """
    if " " not in text and not _DIGIT.search(text):
        return
    language = language_of(text) or "en"
    for start, piece in pieces(text):
        yield from (one._replace(start=start + one.start) if start else one for one in _mentions(piece, language, decimal_mark))


def _mentions(text: str, language: str, decimal_mark: str) -> Iterator[Mention]:
    from text_to_num import alpha2digit  # noqa: PLC0415

    text = text if text.isascii() else text.encode("utf-8", "replace").decode("utf-8")  # a lone surrogate is refused below
    text = _HUNK.sub(r"\1 \2", _SPACES.sub(" ", _STAMP.sub(lambda found: " " * len(found[0]), text)))
    text = _SQUARES.sub(lambda found: found[1] + ("²" if found[2] == "2" else "³"), text)
    if _DIGIT.search(text):
        yield from _in_digits(text, decimal_mark)
    start = 0
    for line in text.split("\n"):
        if " " not in line:
            start += len(line) + 1
            continue
        hidden = _AND_A_HALF.sub(lambda found: _HALVES[found[0].lower()], line).translate(_HIDDEN_DIGITS)
        counted = alpha2digit(hidden, language, threshold=0)
        if counted != hidden:
            yield from (one._replace(start=start, in_words=True) for one in _in_digits(_LEFT_OVER.sub("", counted), decimal_mark))
        start += len(line) + 1


def _in_digits(text: str, decimal_mark: str) -> Iterator[Mention]:
    cased = text if text.isascii() else _UNCASED.sub("\0", text)
    before: Mention | None = None
    position = 0
    while digit := _DIGIT.search(cased, position):  # most of a text is no value, and looking for one in it takes time
        begin = cased.rfind(" ", position, max(position, digit.start() - _LEAD_CHARS)) + 1
        found = _VALUE.search(cased, max(position, begin))
        if found is None:
            break
        mention = _read(found, text, decimal_mark)
        position = max(found.start() + 1, mention.start + len(mention.text))
        if before and _RANGE.fullmatch(text, before.start + len(before.text), mention.start):
            before = _first_of_range(before, mention)
        if before:
            yield before
        before = mention
    if before:
        yield before


def _first_of_range(first: Mention, last: Mention) -> Mention:
    """The first of two values, completed by the second one: its month, its unit, its size word."""
    if last.days and first.text.isdecimal():  # 3 to 10 October
        return first._replace(days=frozenset((year, month, int(first.text)) for year, month, _ in last.days), written=_NONE)
    if last.minute is not None and first.text.isdecimal() and int(first.text) < _NOON // 60:  # 3-4 pm
        minute = 60 * int(first.text)
        return first._replace(minute=minute + _NOON if is_halved(last.text) and minute + _NOON < last.minute else minute)
    is_alike = not first.units or first.units & last.units or (not last.units and first.units <= set(CURRENCIES))
    if first.written and last.written and first.size == 1 and is_alike:  # 12 to 18 km, $9.1-9.3bn
        return first._replace(units=first.units or last.units, size=last.size, is_rough=first.is_rough or last.is_rough)
    return first


def _read(found: re.Match[str], text: str, decimal_mark: str) -> Mention:
    start, stated = found.start(), text[found.start() : found.end()]
    if found["digits"] or found["part"]:
        return _number(found, text, decimal_mark)
    if found["ymd"] or found["dmy"]:
        days = _days(stated, year_first=bool(found["ymd"]))
        number = _decimals(stated.rstrip("."), decimal_mark) if found["dmy"] and stated.endswith(".") else _NONE
        return Mention(stated, start, number, days=days, code="" if days else _compact(stated))
    if found["clock"]:
        return _clock(found, text)
    if found["pair"]:
        whole, part = (int(one) for one in stated.split("/"))
        days = _days(stated, year_first=False)
        _, units, end = _counted(text, found.end(), frozenset())
        if 0 < whole < part <= _SHARE_MAX:
            return Mention(text[start:end], start, frozenset((Decimal(whole) / part,)), units=units, days=days, code=stated)
        return Mention(stated, start, fields=frozenset((Decimal(whole), Decimal(part))), days=days, code=stated)  # a blood pressure
    code = _compact(stated)
    quarter = re.fullmatch(r"[QT]([1-4])", code)
    return Mention(stated, start, code=f"Q{quarter[1]}" if quarter else code)


def _compact(stated: str) -> str:
    """The letters and digits of a code; a phone number with its country keeps the plus, and loses the zero that is for others."""
    compact = re.sub(r"[\W_]+", "", stated.replace("(0)", "")).upper()
    return f"+{compact}" if stated.startswith("+") else compact


def _days(stated: str, *, year_first: bool) -> frozenset[Day]:
    numbers = [int(part) for part in re.findall(r"\d+", stated)]
    if year_first:
        orders = [(numbers[0] if len(numbers) == 3 else None, numbers[-2], numbers[-1])]
    else:
        year = None if len(numbers) == 2 else numbers[2] + 2000 * (numbers[2] < 100)
        orders = [(year, numbers[1], numbers[0])]
        if "/" in stated:  # the month may come first
            orders.append((year, numbers[0], numbers[1]))
    return frozenset((year, month, day) for year, month, day in orders if month in range(1, 13) and day in range(1, 32))


def _clock(found: re.Match[str], text: str) -> Mention:
    start, end = found.span()
    hour, minute = (*(int(part) for part in re.findall(r"\d+", found["clock"])[:2]), 0)[:2]
    behind = text[end : end + 20].lstrip().lower()
    half = next((word for word in ("a.m.", "am", "a. m.", "uhr", *vocabulary().afternoon) if behind.startswith(word)), "")
    if half:
        end = text.find(text[end : end + 20].lstrip()[:1], end) + len(half)
    if hour < 12 and half in vocabulary().afternoon:
        hour += 12
    if hour > 24 or minute > 59:
        return Mention(text[start:end], start, code=found["clock"])
    return Mention(text[start:end], start, minute=60 * hour + minute)


def _number(found: re.Match[str], text: str, decimal_mark: str) -> Mention:
    start, end, digits = found.start(), found.end(), found["digits"] or "0"
    values = _decimals(digits, decimal_mark) if len(digits) <= _DIGITS_MAX else _NONE
    if not values and "," not in digits:  # an address of the internet, a version, a number beyond all bounds
        return Mention(text[start:end], start, code=_compact(digits))
    if not values:  # fields of a row, such as 249.00,12
        field = digits.partition(",")[0]
        return Mention(text[start : found.start("digits")] + field, start, _decimals(field))
    if found["part"]:
        part = found["part"].strip()
        share = Decimal(_PARTS[part]) if part in _PARTS else Decimal(part[0]) / int(part[2])
        values = frozenset(value + share for value in values)
    dated = _day_in_words(digits, start, end, text) if digits.isdecimal() and len(digits) <= 4 else None
    if dated:
        return dated
    if (quarter := _QUARTER_BEHIND.match(text, end)) and digits in "1234" and quarter[1].lower() in vocabulary().quarters:
        return Mention(text[start : quarter.end()], start, code=f"Q{digits}")
    lead = text[max(0, start - 32) : start]
    units = vocabulary().units.get(found["money"].strip(), frozenset()) if found["money"] else frozenset()
    size, units, behind = _counted(text, end, units)
    if behind == end and (rest := _CODE_BEHIND.match(text, end)):  # 14C
        return Mention(text[start : rest.end()], start, code=_compact(text[start : rest.end()]))
    if not units and _LABELLED.search(lead):
        units = ANY_UNIT
    if found["sign"] or found["minus"] or _MINUS.search(lead):
        values = frozenset(-value for value in values)
    elif lead.endswith("(") and text.startswith(")", behind):  # a loss, as accountants write it
        values |= frozenset(-value for value in values)
    is_time = re.fullmatch(r"(\d\d?)\.([0-5]\d)", digits)
    return Mention(
        text[start:behind],
        start,
        values,
        size,
        units,
        size > 1 or _ROUGHLY.search(lead) is not None,
        _fields(digits) if "," in (text[start - 1 : start], text[end : end + 1]) else _NONE,
        minute=60 * int(is_time[1]) + int(is_time[2]) if is_time and not units else None,
        code=whole if len(whole := digits.replace(" ", "")) >= _PHONE_DIGITS_MIN and whole.isdecimal() else "",
    )


def _decimals(digits: str, decimal_mark: str = "") -> frozenset[Decimal]:
    """The values of a number with marks for thousands and decimals of any country; none where no country writes so."""
    digits = re.sub(r"[ '\u2019_]", "", digits)
    *groups, last = re.split(r"[.,]", digits)
    if not groups:
        return frozenset((Decimal(digits),))
    marks = re.findall(r"[.,]", digits)
    readings = set()
    if marks.count(marks[-1]) == 1 and (len(groups) == 1 or _are_thousands(groups)):
        readings.add(Decimal(f"{''.join(groups) or 0}.{last}"))
    if len(set(marks)) == 1 and _are_thousands([*groups, last]) and not (readings and decimal_mark == marks[0]):
        readings = {Decimal("".join((*groups, last)))} | (set() if decimal_mark else readings)
    return frozenset(readings)


def _fields(digits: str) -> frozenset[Decimal]:
    """What `70,248` is in a row whose fields are parted by commas."""
    return frozenset(Decimal(field) for field in digits.split(",")) if re.fullmatch(r"\d+(?:,\d+)+", digits) else _NONE


def _are_thousands(groups: list[str]) -> bool:
    """Whether they are the groups of one number: 1,250,000 or, in India, 12,50,000."""
    return 1 <= len(groups[0]) <= 3 and groups[0] != "0" and len(groups[-1]) == 3 and all(len(group) in (2, 3) for group in groups[1:])


def _day_in_words(digits: str, start: int, end: int, text: str) -> Mention | None:
    """The day of which the number is a part: "3 April 2024", "April 3rd", "April 2024"."""
    months, number = vocabulary().months, int(digits)
    behind = _MONTH_BEHIND.match(text, end) if 1 <= number <= 31 else None
    if behind and behind["month"].lower() in months:
        day = (int(behind["year"]) if behind["year"] else None, months[behind["month"].lower()], number)
        return Mention(text[start : behind.end()], start, days=frozenset((day,)))
    before = _MONTH_BEFORE.search(text, max(0, start - 20), start)
    month = months.get(before[1].lower()) if before else None
    if before is None or month is None:
        return None
    start = before.start(1)
    if 1900 <= number <= 2100:
        return Mention(text[start:end], start, days=frozenset(((number, month, None),)))
    if 1 <= number <= 31:
        year = _YEAR_BEHIND.match(text, end)
        return Mention(text[start : year.end() if year else end], start, days=frozenset(((int(year[1]) if year else None, month, number),)))
    return None


def _counted(text: str, end: int, units: frozenset[str]) -> tuple[Decimal, frozenset[str], int]:
    """What the size words behind a number multiply it by, the units that it is in, and where they end."""
    words, size = vocabulary(), Decimal(1)
    while found := _SIZE_BEHIND.match(text, end):
        word = _known(found[2], words.sizes)
        if not word:
            break
        behind = found.start(2) + len(word)
        is_sign = len(word) == 1 and word.isascii()
        is_money = bool(units) or any(code.isupper() for code in _unit_at(text, behind)[0])
        if is_sign and not is_money and (found[1] or word == "m"):  # 15 m are metres
            break
        size, end = (
            size * words.sizes.get(folded(word), words.sizes.get(word.lower(), Decimal(1))),
            behind + text.startswith(".", behind) * (found.end() > behind),
        )
    own, behind = _unit_at(text, end)
    return (size, own, behind) if own and not units else (size, units, end)


def _unit_at(text: str, end: int) -> tuple[frozenset[str], int]:
    found, units = _UNIT_BEHIND.match(text, end), vocabulary().units
    if not found:
        return frozenset(), end
    more = found[2].split()
    for count in range(len(more), -1, -1):
        phrase = " ".join((found[1], *more[:count]))
        if folded(phrase) in units:
            return units[folded(phrase)], found.start(1) + len(phrase)
    word = _known(found[1].partition("/")[0].partition("-")[0], units)
    return (units.get(folded(word)) or units[word.lower()], found.start(1) + len(word)) if word else (frozenset(), end)


def _known(word: str, words: Mapping[str, Any]) -> str:
    """`word` where it is known; of a script that does not part words, its longest known beginning."""
    if folded(word) in words or word.lower() in words:
        return word
    if word and _UNCASED.match(word):
        return next((word[:length] for length in range(min(3, len(word)), 0, -1) if word[:length] in words), "")
    return ""


_SIZE_APART = re.compile(r"(?<!\d)(?<!\d )(?<![^\W_])(?:[^\W\d_]{3,16}|T€|[kKmM](?=[€$£]))(?![^\W_])")


def sizes_apart(text: str) -> frozenset[Decimal]:
    """The values of the size words in `text` that belong to no number: to all of a table, as in "EUR million"."""
    sizes = vocabulary().sizes
    found = {folded(word) for _, piece in pieces(text) for word in _SIZE_APART.findall(piece)}
    return frozenset(sizes[word] for word in found if word in sizes)


# --- names --------------------------------------------------------------------------------------------------------------------

WORD = re.compile(r"[^\W_]+(?:['\u2019&-][^\W_]+)*")
TITLES = frozenset(
    "mr mrs ms miss dr prof professor sir madam herr herrn frau monsieur madame mme m mlle señor señora sr sra don doña signor signora "
    "signore sig dott dottor dottoressa ing senhor senhora meneer mevrouw pan pani".split()
)
_NEVER_NAMES = TITLES | frozenset(
    "i you he she it we they dear hello hi hey thanks thank please yes no nr ok regards sincerely kind best yours subject re cc "
    "cher chère chers estimado estimada estimados querido querida gentile gentili caro cara egregio lieber liebe geehrter geehrte "
    "according según selon secondo segundo laut nach sie ihr ihre ihnen ihrem ihren ihrer suo sua suoi lei la le les un une der die das "
    "british "
    "bonjour cordialement merci hola gracias saludos atentamente buongiorno grazie saluti hallo guten tag danke grüße".split()
)
_LABEL = re.compile(
    r"^[ \t>*#|-]*+(?:\d+[.)][ \t]+\**+)?[^\W\d_][^:\n|*]{0,50}(?::\**|\**:)(?=\s)"
    r"|^[ \t]*(?:#.*|\*\*[^*\n]+\*\*)$|<[^<>\n]{1,200}>|`[^`\n]*`",
    re.MULTILINE,
)
_TABLE_HEAD = re.compile(r"^(?=[^\n|]*\|)[^\n]*\n(?=[ \t]*\|?[ \t]*:?-{2,})", re.MULTILINE)
_ELISION = re.compile(r"(?<![^\W_])(?:[cdjlmnstCDJLMNST]|[Qq]u|[Dd]ell|[Aa]ll)['\u2019](?=[^\W\d_]{3})")
_CONTRACTION = re.compile(r"['\u2019](?:ve|ll|re|d|m)\Z")
_SENTENCE_ENDS = frozenset(".!?\n|\u2022:")
_PROSE_WORDS_MIN = 6
_NAME_WORDS_MAX = 8
_LINE_CHARS = 60


class Name(NamedTuple):
    """Capitalised words in a row that are no ordinary ones.

    `has_title`: they follow a Mr, a Frau or a Señora. `may_be_words`: their neighbours are capitalised too, in German or in a separate
    line.
    """

    text: str
    start: int
    has_title: bool
    may_be_words: bool


def names(text: str, is_given: Callable[[Name], bool]) -> Iterator[Name]:
    """The names in `text` that are not given, without greetings, headings and labels, months, units and ordinary words in capitals.

    In prose a single word that opens a sentence is capitalised anyway and does not count. In German all nouns are capitalised: there it
    takes a title or a second word.
    """
    for start, piece in pieces(text):
        yield from (one._replace(start=start + one.start) if start else one for one in _names(piece, is_given))


def _names(text: str, is_given: Callable[[Name], bool]) -> Iterator[Name]:
    text = _TABLE_HEAD.sub(lambda found: " " * (len(found[0]) - 1) + "\n", _LABEL.sub(lambda found: " " * (len(found[0]) - 1) + ":", text))
    text = _ELISION.sub(lambda found: " " * len(found[0]), text)
    is_prose = len(text.split(None, _PROSE_WORDS_MIN)) > _PROSE_WORDS_MIN or text.rstrip().endswith((".", "!", "?"))
    is_german = is_prose and language_of(text) == "de"
    run: list[re.Match[str]] = []
    opens, end = True, 0
    for word in WORD.finditer(text):
        between, end = text[end : word.start()], word.end()
        is_next = bool(run) and (
            between == " " or (between == ". " and ((len(run[-1][0]) == 1 and not (is_german and run[1:])) or run[-1][0].lower() in TITLES))
        )
        if not (is_next and word[0][0].isupper() and len(run) < _NAME_WORDS_MAX):
            if run:
                yield from _name(text, run, is_given, opens=opens and is_prose, is_german=is_german)
            run, opens = [], word.start() == len(between) or not _SENTENCE_ENDS.isdisjoint(between)
        if word[0][0].isupper():
            run.append(word)
    yield from _name(text, run, is_given, opens=opens and is_prose, is_german=is_german)


def _name(text: str, run: list[re.Match[str]], is_given: Callable[[Name], bool], *, opens: bool, is_german: bool) -> Iterator[Name]:
    has_title = False
    if is_german and opens and len(run) > 1 and run[0][0].lower() not in TITLES:  # "Neue Maschinen"
        run = run[1:]
    while run and _is_no_name(run[-1][0]):
        run = run[:-1]
    for is_ordinary in (_is_no_name, _is_ordinary):  # the dictionary is asked last, as it takes a while to load
        while run and is_ordinary(run[0][0]):
            has_title = run[0][0].lower() in TITLES
            run, opens = run[1:], False
        if not run or not (has_title or len(run) > 1 or not (opens or is_german)):
            return
        start, end = run[0].start(), run[-1].end()
        if len(run) == 1 and text[end : end + 2].lstrip(" ").startswith(":"):  # "Price: 5 EUR"
            return
        line = text[text.rfind("\n", max(0, start - _LINE_CHARS), start) + 1 : end + 1]
        is_alone = "\n" in text and len(line) < _LINE_CHARS and line.strip() == text[start:end]
        name = Name(text[start:end], start, has_title, not has_title and (is_german or is_alone))
        if is_given(name):
            return
    yield name


def _is_ordinary(word: str) -> bool:
    import simplemma  # noqa: PLC0415 - its dictionary takes a while

    return bool(simplemma.lemmatize(word, lang="en")[:1].islower())


def _is_no_name(word: str) -> bool:
    words, lower = vocabulary(), _CONTRACTION.sub("", word.lower())
    known = lower in _NEVER_NAMES or lower in _COMMON_WORDS or lower in words.months or lower in words.weekdays or lower in words.languages
    if known or folded(word) in words.units or folded(word) in words.sizes:
        return True
    return word.isupper() or any(char.isdigit() for char in word)


_IDENTIFIER = re.compile(r"`([^`\n]{1,200})`")


def identifiers(text: str) -> Iterator[tuple[str, int]]:
    """The names of functions and variables in `code`."""
    for found in _IDENTIFIER.finditer(text):
        for word in re.finditer(r"[^\W\d]\w*", found[1]):
            yield word[0], found.start()


# --- quotations ---------------------------------------------------------------------------------------------------------------

_QUOTED = re.compile(
    r'(?<![\w"])"(?=[^\s"])([^"]+)"(?!\w)|\u201c([^\u201c\u201d]+)\u201d|«([^«»]+)»'
    r"|\u201e([^\u201c-\u201e]+)[\u201c\u201d]|(?<!\w)\u201d(?=[^\s\u201d])([^\u201c\u201d]+)\u201d|»([^«»]+)«|[「『]([^「『」』]+)[」』]"
)
_BLOCK_QUOTE = re.compile(r"(?:^[ ]{0,3}>[^\n]*(?:\n|\Z))+", re.MULTILINE)


def quotations(text: str) -> Iterator[tuple[str, int]]:
    """(quoted text, where it starts) for double quotes of any kind within a paragraph, and for ``>`` blocks."""
    for found in _QUOTED.finditer(text if text.isascii() else _UNCASED.sub("\0", text)):
        quoted = text[slice(*found.span(found.lastindex or 0))]
        if "\n\n" not in quoted:
            yield quoted, found.start()
    for found in _BLOCK_QUOTE.finditer(text):
        lines = [line.lstrip(" >").strip() for line in found.group().splitlines()]
        yield " ".join(line for line in lines if line), found.start()
