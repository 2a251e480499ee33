"""Extracts numbers, dates, times and codes from text, in linear time.

A value keeps every interpretation that its spelling allows. For example,
``1.190`` is 1190 or 1.19, and ``03/04/2025`` is a date in March or in April.
"""

import html
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from decimal import Context, Decimal, localcontext
from functools import lru_cache, wraps
from typing import Any, NamedTuple

from agentraft_ray._values.content import pieces, to_nfc
from agentraft_ray.verifier.grounding._vocabulary import CURRENCIES, fold_word, size_of, vocabulary

Day = tuple[int | None, int | None, int | None]
"""A date as (year, month, day). Parts that the text omits are None."""

ANY_UNIT = frozenset(("any",))
"""The wildcard unit of a number in structured data, whose key may name the real unit."""

_NONE: frozenset[Decimal] = frozenset()
_MAX_DIGITS = 64  # longer numbers are treated as codes, because a Decimal's exponent is limited
MIN_PHONE_DIGITS = 7
_MAX_DENOMINATOR = 16
_NOON = 12 * 60
# The text before the first digit of a value, apart from the letters of a code: "USD ".
_LEAD_CHARS = 4
_SAMPLE_CHARS = 4_000
_CONTEXT_CHARS = 100
# A zero-padded number with this many digits is a code: "05" is a number, and "007" is a code.
_MIN_PADDED_DIGITS = 3

_VALUES = {
    "account": r"[A-Z]{2}\d\d(?: ?[A-Z\d]{4}){2,7}(?: ?\d{1,3})?(?!\w)",
    # \x01 stands for 年, 月 or 日.
    "ymd": (
        r"(?:19|20)\d\d(?P<sep>[-/.])\d{1,2}(?P=sep)\d{1,2}(?!\d)"
        r"|(?:\d{4}\x01)?\d{1,2}\x01\d{1,2}\x01"
    ),
    "dmy": (
        r"\d{1,2}(?P<mark>[./-]) ?\d{1,2}(?P=mark) ?(?:(?:19|20)\d\d|\d\d)(?![\d%]|\.\d)"
        r"|(?:0?[1-9]|[12]\d|3[01])\. (?:0?[1-9]|1[0-2])\.(?!\d)"
    ),
    "phone": (
        r"\+(?=(?:[ ()./-]{0,3}\d){7})\d(?:(?: ?[./-] ?| ?\(| )?\d+\)?){1,10}"
        r"|(?=(?:[ ()/-]{0,3}\d){7})\(?0\d{1,5}(?:\)?(?: ?[/-] ?| )\d{2,10}){1,5}(?![\w,.:]\d)"
        r"|\(\d{3}\) ?\d{3}[ -]\d{4}|\d{3}(?: \d\d){3}(?!\d)|\d{3}-\d{3}-\d{4}"
    ),
    "clock": (
        r"\d{1,2}(?:(?::(?:\d\d(?::\d\d)?|0)| ?h ?\d\d(?! ?min)m?)(?=(?i:[ap]m)|[\W_]|\Z)"
        r"|(?:\.\d\d)?(?= ?(?:(?i:[ap]\.? ?m)\b|Uhr\b)))"
    ),
    "pair": r"\d{1,6}/\d{1,6}(?![\w/]|[.,]\d)",  # 1/2, 24/7
    # Fiscal periods, such as 3Q25 or FY2024.
    "period": (
        r"(?:(?:[QH][1-4]|[1-4][QH])(?:['\u2019]|[FC]Y)?|[FC]Y['\u2019]?)(?:(?:19|20)?\d\d)(?!\w)"
        r"|[1-4][QH](?!\w)"
    ),
    "code": (
        # An amount after an unknown currency, so that RM1,039.50 is not RM1 and 39.50.
        r"(?<!,)[A-Za-z]{2,3}\d{1,3}(?:,\d{3})+\.\d\d(?!\d|,\S)|"
        # "under-16s", "No.16" and `weight_16` are words and a number.
        r"(?![^\W\d_][a-z]{2,12}-\d|[a-z\d]*_|(?i:n[or])\.\d)"
        r"[^\W\d_\0](?=[^\W\d]{0,12}(?:[-/.][^\W\d]{0,12}){0,2}[-/.]?\d)\w*(?:[-/.]\w+)*"
        r"|\d{1,2}-[A-Z](?![\w-])"
    ),
}
_NUMBER = (
    rf"(?P<sign>(?<!\d\.)[-\u2212](?=[^ ]))?(?P<money>(?:{'|'.join(CURRENCIES)}"
    r"|[$€£¥₹]) ?)?(?P<minus>(?<!\d\.)[-\u2212](?=[\d.,]))?"
    r"(?P<digits>\d{1,3}(?:[ '\u2019_]\d{3})+(?!\d)(?:[.,]\d+)?|\d+(?:[.,]\d+){0,12}|[.,]\d+)?"
    r"(?P<part> ?[¼½¾⅓⅔⅛]|(?<=\d) [1-7]/[2-8](?![\d/]))?(?<=[\d¼½¾⅓⅔⅛])"
    # An unsigned exponent must end its word, because 12e4ab7 is a code.
    r"(?:(?:[eE](?=[-+\u2212]|\d+(?![\w-]))|(?: ?[x×*·⋅] ?10|(?P<ten>(?<=(?<![\d.,])10)))"
    r"(?:\^|(?=[⁻⁺⁰¹²³⁴-⁹])))(?P<open>[({])?"
    r"(?P<exponent>[-+\u2212]?\d{1,3}|[⁻⁺]?[⁰¹²³⁴-⁹]{1,3})(?!\.?\d)(?(open)[)}]))?"
)
_VALUE = re.compile(
    r"(?:(?<![^\W_])|(?<=\d[x×]))"
    rf"(?:{'|'.join(f'(?P<{kind}>{pattern})' for kind, pattern in _VALUES.items())}|{_NUMBER})"
)
# Letters of scripts without case, which are written directly next to numbers.
UNCASED = re.compile(r"[^\W\d_\0-\u058f\u1e00-\u1fff\u2070-\u2079\uff21-\uff5a]")
_DATE_LETTERS = re.compile("[年月日년월일号]")
_DIGIT = re.compile(r"[\d¼½¾⅓⅔⅛]")
# Maps special spaces and Arabic number separators to ASCII.
_MARKS = str.maketrans("\u00a0\u202f\u2009\u066c\u066b\u066a", "   '.%")
# Matches the "T" and the UTC offset of an ISO 8601 timestamp.
_STAMP = re.compile(r"(?<=\d-\d\d)T(?=\d\d:\d\d)|(?<=:\d\d:\d\d)[+-]\d\d:\d\d(?!\d)")
# Matches square and cubic units, as in "60 m2".
_SQUARES = re.compile(r"(\d ?[kcdm]?m)([23])(?!\w|[.,]\d)")
# Matches the hunk header of a unified diff, and captures its starting line numbers.
_HUNK = re.compile(r"^@@ -(\d+)(?:,\d+)? \+(\d+)(?:,\d+)?(?= @@)", re.MULTILINE)
_EXPONENT_MARKS = str.maketrans("\u2212⁻⁺⁰¹²³⁴⁵⁶⁷⁸⁹", "--+0123456789")
_PARTS = {"¼": "0.25", "½": "0.5", "¾": "0.75", "⅓": "0.333333", "⅔": "0.666667", "⅛": "0.125"}

_MONTH_AFTER = re.compile(
    r"(?:st|nd|rd|th|er|\.|º|°|ª)?[ -]{1,2}(?:of |de |di "
    r"|d')?(?P<month>[^\W\d_]{3,12})\.?,?(?: (?:de |del |of )?(?P<year>\d{4})(?!\d))?"
)
_MONTH_BEFORE = re.compile(r"(?<![^\W\d_])([^\W\d_]{3,12})\.?\s(?:the |de |del )?\Z")
_VERBS = ("may", "march")  # In lower case, these words count as months only next to a year.
_YEAR_AFTER = re.compile(r"(?:st|nd|rd|th)?,? ((?:19|20)\d\d)(?!\d)")
_RANGE = re.compile(
    r"(?:st|nd|rd|th|er|\.|º|°)?"
    r"(?: ?(?:[-=]>|[-\u2010-\u2015\u2212/→]) ?| (?:bis(?: zum)?|to|or|and|und|until|till|through"
    r"|au|et|à|al|a|y|e)(?: the)? )\+?"
)
_CODE_AFTER = re.compile(r"[A-Z]\w*|[a-wyz]{1,3}\d\w*")
_QUARTER_AFTER = re.compile(r"(?:[^\W\d_]{1,3}|[º°ª.])? ([^\W\d_]{5,12})")
_SIZE_AFTER = re.compile(r"(\)? |-|)(T€|[\u0900-\u0963]{2,12}|[^\W\d_]{1,20})\.?")
_CURRENCY_BEFORE = re.compile(r"(?<![^\W_])([A-Z]{3}|[A-Z]{1,2}\$|Rs\.?|[^\w\s(]) ?\(?\Z")
_TABLE_BEFORE = re.compile(
    r"(?:[\d):|$€£\t\n] *|  |\A|(?i:result|income|profit|loss|earnings|flow|balance|total"
    r"|ebit(?:da)?) )\(\Z"
)
_MINUS_AFTER = re.compile(r"(?<=[.,]\d\d)-(?!\S)")
_LIST_WORD = re.compile(r" (?:and|or|und|et|y|e) ")
_BETWEEN = r"\b(?:between|zwischen|entre|tra|fra|tussen)"
_UNIT_AFTER = re.compile(
    r"(?:\)| \([^()\n]{1,30}\))?[ -]?(?:de |d')?"
    r"(?!(?:st|nd|rd|th|in(?= (?:[^\W\d_]{2}|\d)))(?![^\W\d_]))"  # "2nd", "5 in the evening"
    r"((?:° (?=[CF]\b)|[^\W\d_]|[^\s\w.,;:!?()\[\]|<>\"'\u2019“”„«»*_。，、；：！？]){1,20})("
    r"(?: [^\W\d_]{1,20}){0,3})"
)
_MINUS = re.compile(
    r"(?P<sign>(?:\A|[:(]|\b(?:[^\W\d]{1,3}|were|about|around)) ?)?\b(?:minus|moins|menos|meno"
    r"|минус) \Z",
    re.IGNORECASE,
)
# Matches a label before a value, as in "timeout_s: 30".
_LABELLED = re.compile(r"[^\W\d][ ]?(?:[:=<>|]|[<>]=) {0,3}\Z")
_ROUGHLY = re.compile(
    r"(?:\b(?:about|around|roughly|approximately|approx|some|nearly|almost|over|(?:more|less"
    r"|fewer) than|under|up to|close to|at least"
    r"|estimated|ca|circa|rund|etwa|fast|knapp|gut|über|(?:mehr|weniger) als|unter|ungefähr"
    r"|environ|près de|presque|(?:plus|moins) d[e']"
    r"|un[oa]s|cerca de|casi|(?:más|menos) de|alrededor de|aproximadamente|quasi|oltre|(?:più"
    r"|meno) di|около|почти|более)[.:]?"
    r"(?: (?:an?|the|una?|l[aeo]s?|il|i|den|die|das))? ?|[~≈约] ?|(?:लगभग|करीब) )\Z",
    re.IGNORECASE,
)
# Hides the original digits, so that any digits left after conversion came from number words.
_HIDDEN_DIGITS = {ord(digit): 0xE000 + int(digit) for digit in "0123456789"}
# A word with this prefix is not converted to digits.
_HIDDEN_WORD = "\N{LATIN LETTER ALVEOLAR CLICK}"
_LARGE = r"(?:[mb]ill?|trill?)(?:i[oó]n|i?ard|[oó]n|jo|jard|h[ãõ])\w{0,3}\b"
# Rewrites that make text2num read number words correctly. Large size words are not converted, so
# "millions of" has no value.
_REWRITES = [
    (re.compile(pattern, re.IGNORECASE), replacement)
    for pattern, replacement in {
        "einhalb": " Komma fünf",
        "anderthalb": "eins Komma fünf",
        " and a half": " point five",
        rf"\b(?:half an?|eine halbe|medio|un demi|mezzo)[ -](?={_LARGE})": "0.5 ",
        rf"\b(?:a )?quarter of a (?={_LARGE})": "0.25 ",
        rf"\b(?:a|eine[rn]?) (?={_LARGE})": "1 ",
        r"\b(?:por ciento|pour cent|p[eo]r cento)\b": "%",
        r"(?<=[^\W\d_])-(?=(?:year|month|week|day|hour|minute|mile|kilo|met|foot|inch|pound|ton"
        r"|acre|star|point|percent))": " ",
        rf"({_BETWEEN} (?:\S+ ){{1,4}}?)"
        rf"(?=(?:and|y|et|e) (?!(?:\S+ ){{1,2}}(?:and|y|et|e) ))": rf"\1{_HIDDEN_WORD}",
        r"\b(hundred|thousand) (?=and \S+ \1)": rf"\1 {_HIDDEN_WORD}",
        r"\b(several|few|many|couple|per|mehrere|einige|paar|varios|quelques|plusieurs) (?=hund"
        r"|thous|taus|cent|mil)": (rf"\1 {_HIDDEN_WORD}"),
        rf"\b(?={_LARGE}"
        r"|(?:hundreds|thousands|tens|cientos|miles|hunderte|tausende)\b)": _HIDDEN_WORD,
    }.items()
]
# Matches the converted size word of an amount such as "2.5 million", which was already parsed with
# its number.
_LEFT_OVER = re.compile("(?<=[\ue000-\ue009] )1(?:00|(?:000)+)(?!\\d)")

# The most common words of the languages whose number words are supported. Each word belongs to only
# one of these languages.
COMMON_WORDS = {
    word: language
    for language, words in {
        "en": (
            "three four five seven nine ten the of and is was to by with for from that this are "
            "has will you we our it"
        ),
        "de": "zwei drei vier fünf sechs sieben acht neun zehn "
        "der die und das ist den von mit für dem des nicht wird auf ein im zum bis sie wir ab pro",
        "fr": (
            "deux trois quatre cinq huit neuf dix les est et du une pour dans au avec sur par "
            "vous nous dès pas jours"
        ),
        "es": (
            "tres cuatro cinco siete ocho nueve diez el los y las por para es días mes desde hasta"
        ),
        "it": (
            "tre quattro cinque sette otto nove dieci il di che è gli della dal sono alle ore più "
            "giorni"
        ),
        "pt": "dois três sete oito dez o os em uma não com do da ao dias",
        "nl": "twee drie vijf negen tien het een van op te met voor dagen",
    }.items()
    for word in words.split()
}
_LETTERS = re.compile(r"(?<!\w)[^\W\d_]+")


class Mention(NamedTuple):
    """A number, date, time or code in a text, with all of its possible interpretations."""

    text: str
    start: int
    written: frozenset[Decimal] = _NONE  # the number without its size word: 5 for "5 million"
    size: Decimal = Decimal(1)  # the multiplier of its size word, such as 1000000
    # The possible units and currencies. Empty if the text gives none.
    units: frozenset[str] = frozenset()
    is_rough: bool = False  # the text marks it as approximate
    # The separate cells, if the text is part of a comma-separated row.
    fields: frozenset[Decimal] = _NONE
    days: frozenset[Day] = frozenset()
    minute: int | None = None  # minutes since midnight
    code: str = ""  # The letters and digits of a code.
    in_words: bool = False
    is_accounting: bool = False  # in parentheses in a table, so probably negative
    context: str = ""  # the surrounding text, or the key of a number in data
    span: tuple[int, int] = (0, 0)  # the value's position in `context`

    @property
    def before(self) -> str:
        """The text that precedes the value."""
        return self.context[max(0, self.span[0] - _CONTEXT_CHARS) : self.span[0]]

    @property
    def after(self) -> str:
        """The text after the value, or after the whole range if the value starts a range."""
        return self.context[self.span[1] : self.span[1] + _CONTEXT_CHARS]

    @property
    def is_field(self) -> bool:
        """Whether the value is a numeric field of structured data, not part of a text."""
        return bool(self.context) and self.span[0] == self.span[1]

    @property
    def is_year(self) -> bool:
        """Whether the value looks like a year."""
        return len(self.text) == 4 and self.text.isdecimal() and 1800 <= int(self.text) <= 2100

    @property
    def values(self) -> frozenset[Decimal]:
        """The possible numeric values, with any multiplier applied: 5000000 for "5 million"."""
        return (
            self.written
            if self.size == 1
            else frozenset(value * self.size for value in self.written)
        )


def has_am_or_pm(time: str) -> bool:
    """Return whether a time ends in "am" or "pm"."""
    return time.rstrip(".").lower().endswith("m")


def ignoring_decimal_errors[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Decorate a function so that decimal errors, such as overflow, do not raise.

    An extreme number in an output then matches nothing, instead of crashing the verifier.
    """

    @wraps(function)
    def call(*args: P.args, **words: P.kwargs) -> T:
        with localcontext(Context(traps=[])):
            return function(*args, **words)

    return call


def exact(value: int | float | Decimal) -> Decimal:
    """Convert a number to the `Decimal` with the same printed digits."""
    return Decimal(repr(value)) if isinstance(value, float) else Decimal(value)


def detect_language(text: str) -> str:
    """Return the most likely supported language of a text, or "" if it is unclear."""
    return _detect_language(text[:_SAMPLE_CHARS])


# The result is cached, because this is called several times per verdict for the same text.
@lru_cache(maxsize=256)
def _detect_language(text: str) -> str:
    words = _LETTERS.findall(text.lower())
    counts = Counter(COMMON_WORDS[word] for word in words if word in COMMON_WORDS)
    return max(counts, key=counts.__getitem__, default="")


def decimal_mark_of(text: str) -> str:
    """Return the decimal separator of the text's language, or "" if it is unknown."""
    return {"": "", "en": "."}.get(detect_language(text), ",")


_ERAS = {"令和": 2018, "平成": 1988, "昭和": 1925}
_ERA_YEAR = re.compile(rf"({'|'.join(_ERAS)})(\d\d?|元)(?=年)")
# Matches an en dash that is a minus sign, but not one in a range.
_DASH_AS_MINUS = re.compile(
    r"(?:(?<=[^\W\d]{2} )|(?<=[:=(] )|(?<=\())(?<![ap]m )\u2013(?=[$€£]?\d)"
)
# Matches thousands and hundreds that a following size word multiplies together.
_THOUSANDS_AND_HUNDREDS = re.compile(r"(?<![\d,.])(\d)千(\d)百(?=[万億亿兆])")
_ENTITY = re.compile(r"&(?:[a-z]{2,8}|#\d{3,5}|#39);")
_LATEX = re.compile(r"\\(?:[dt]?frac|times|text|approx|div|cdot|left|[$%(\[])")
_LATEX_REWRITES = [
    (re.compile(pattern), replacement)
    for pattern, replacement in {
        r"\{,\}": ",",
        r"\\[,;:! ]|\\q?quad|\\[()\[\]]|\$\$|\\\\|&(?= ?(?:=|\\approx))|\\(?:begin"
        r"|end)\{\w{1,20}\*?\}": " ",
        r" ?\\(?:text\w{0,2}|math\w\w|boxed)\{ ?([^{}]{0,200})\}": r" \1",
        r"\\([$%&])": r"\1",
        r"\\(?:times|cdot)": "\N{MULTIPLICATION SIGN}",
        r"\\div": "/",
        r"\\approx": "≈",
        r"\\(?:[dt]?frac|left|right)": "",
        r"\} ?\{": "}\N{DIVISION SLASH}{",
        r"(?<=\S) {2,8}": " ",
    }.items()
]


def readable(text: str) -> str:
    """Convert special notation in `text` to plain notation, preserving its lines.

    This covers LaTeX, HTML entities, minus signs, and Japanese years and amounts.
    """
    text = to_nfc(_ENTITY.sub(lambda found: html.unescape(found[0]), text))
    if not text.isascii():
        text = _DASH_AS_MINUS.sub("\u2212", text)
        text = _THOUSANDS_AND_HUNDREDS.sub(r"\1\g<2>00", text)
        text = _ERA_YEAR.sub(
            lambda found: str(_ERAS[found[1]] + int(found[2].replace("元", "1"))), text
        )
    if _LATEX.search(text):
        for pattern, replacement in _LATEX_REWRITES:
            text = pattern.sub(replacement, text)
    return text


def mentions(text: str, *, decimal_mark: str = "") -> Iterator[Mention]:
    """Yield the values in `text`: first those in digits, then those in words.

    `decimal_mark` resolves ambiguous numbers such as ``1.190``. Without it, both interpretations
    are kept.
    """
    if " " not in text and not _DIGIT.search(text):
        return
    language = detect_language(text)
    for start, piece in pieces(text):
        yield from (
            mention._replace(start=start + mention.start) if start else mention
            for mention in _mentions(piece, language, decimal_mark)
        )


def _mentions(text: str, language: str, decimal_mark: str) -> Iterator[Mention]:
    if not text.isascii():
        # text2num rejects a lone surrogate.
        text = text.encode("utf-8", "replace").decode("utf-8").translate(_MARKS)
    text = _HUNK.sub(r"\1 \2", _STAMP.sub(lambda found: " " * len(found[0]), text))
    text = _SQUARES.sub(lambda found: found[1] + ("²" if found[2] == "2" else "³"), text)
    yield from _in_digits(text, language, decimal_mark)
    start = 0
    for line in text.split("\n"):
        if " " in line and (converted := _words_as_digits(line, language or "en")):
            yield from (
                mention._replace(start=start, in_words=True)
                for mention in _in_digits(converted, language, decimal_mark, in_words=True)
            )
        start += len(line) + 1


def _words_as_digits(line: str, language: str) -> str:
    """Convert a line's number words to digits, and hide its original digits.

    Return "" if the line has no number words.
    """
    from text_to_num import alpha2digit  # noqa: PLC0415

    hidden = line.translate(_HIDDEN_DIGITS)
    if (
        alpha2digit(hidden.replace("-", " "), language, threshold=0) == hidden.replace("-", " ")
        and "halb" not in line
    ):
        return ""
    for pattern, replacement in _REWRITES:
        hidden = pattern.sub(replacement, hidden)
    return _LEFT_OVER.sub("", alpha2digit(hidden, language, threshold=0)).replace(_HIDDEN_WORD, "")


def _in_digits(
    text: str, language: str, decimal_mark: str, *, in_words: bool = False
) -> Iterator[Mention]:
    cased = text if text.isascii() else UNCASED.sub("\0", _DATE_LETTERS.sub("\x01", text))
    previous: Mention | None = None
    position = 0
    # Skip to the next digit first, because the full pattern is slow.
    while digit := _DIGIT.search(cased, position):
        search_from = cased.rfind(" ", position, max(position, digit.start() - _LEAD_CHARS)) + 1
        found = _VALUE.search(cased, max(position, search_from))
        if found is None:
            break
        mention = _read(found, text, language, decimal_mark)
        position = max(found.start() + 1, mention.start + len(mention.text))
        mention = mention._replace(context=text, span=(mention.start, position))
        if previous and (whole := _compound(previous, mention, in_words=in_words)):
            previous = whole
            continue
        if previous and _RANGE.fullmatch(text, previous.span[1], mention.start):
            previous, mention = (
                _first_of_range(previous, mention),
                _last_of_range(previous, mention),
            )
        if previous:
            yield previous
        previous = mention
    if previous:
        yield previous


def _compound(first: Mention, last: Mention, *, in_words: bool) -> Mention | None:
    """Join two parts of one amount, as in "2 lakh 50 thousand", or return None."""
    if (
        first.size == 1
        or len(first.written) != 1
        or not last.written
        or not 0 < max(last.values) < first.size
    ):
        return None
    gap = first.context[first.span[1] : last.start]
    is_joined = not gap or (
        gap == " " and (in_words or last.size > 1 or UNCASED.match(first.text[-1]))
    )
    if (
        not is_joined
        or not last.text[0].isdecimal()
        or not size_of(re.split(r"[\d ]", first.text)[-1][-12:])
    ):
        return None
    head = min(first.values)
    total = (head + max(last.values).copy_sign(head)) / last.size
    whole = last._replace(
        text=first.text + gap + last.text,
        start=first.start,
        span=(first.start, last.span[1]),
        code="",
    )
    return whole._replace(written=frozenset((total,)), units=first.units or last.units)


def _first_of_range(first: Mention, last: Mention) -> Mention:
    """Copy the month, unit and multiplier from a range's end to its start ("3-5 million")."""
    # A date range, such as "3 to 10 October".
    if last.days and first.text.isdecimal() and len(first.text) <= 2:
        days = frozenset((year, month, int(first.text)) for year, month, _ in last.days)
        return first._replace(days=days, written=first.written if last.written else _NONE)
    # A time range, such as "3-4 pm".
    if (
        last.minute is not None
        and first.text.isdecimal()
        and len(first.text) <= 2
        and int(first.text) <= _NOON // 60
    ):
        minute = 60 * int(first.text)
        return first._replace(
            minute=minute + _NOON
            if has_am_or_pm(last.text) and minute + _NOON < last.minute
            else minute
        )
    is_alike = (
        not first.units
        or first.units & last.units
        or (not last.units and first.units <= set(CURRENCIES))
    )
    if not (first.written and last.written and first.size == 1 and is_alike) or (
        first.is_year and not last.is_year
    ):
        return first
    is_list = _LIST_WORD.fullmatch(first.context, first.span[1], last.start) and not re.search(
        _BETWEEN, first.before[-24:].lower()
    )
    shares_size = max(first.written) < 10 * abs(max(last.written)) and not (
        is_list and first.units != last.units
    )
    # The size word does not apply to the start of "from 500 to 2 million".
    if (last.size > 1 and not shares_size) or (
        is_list and 10 * max(first.written) < max(last.written)
    ):
        return first
    # A range with a shared unit, such as "12 to 18 km" or "$9.1-9.3bn".
    span = (first.start, last.span[1])
    return first._replace(
        units=first.units or last.units,
        size=last.size,
        is_rough=first.is_rough or last.is_rough,
        span=span,
    )


def _last_of_range(first: Mention, last: Mention) -> Mention:
    """Complete the end of a range with the month or century of its start.

    Examples are "April 18-26" and "2019-20".
    """
    if not (last.text.isdecimal() and len(last.text) <= 2):
        return last
    number = int(last.text)
    if first.is_year and len(last.text) == 2:
        return last._replace(written=last.written | {Decimal(first.text[:2] + last.text)})
    stated = _YEAR_AFTER.match(last.after)
    days = (
        (int(stated[1]) if stated else year, month, number)
        for year, month, day in first.days
        if day and day < number <= 31
    )
    return last._replace(days=frozenset(days))


def _read(found: re.Match[str], text: str, language: str, decimal_mark: str) -> Mention:
    start = found.start()
    stated = text[found.start() : found.end()]
    if found["digits"] or found["part"]:
        return _number(found, text, language, decimal_mark)
    if found["ymd"] or found["dmy"]:
        days = _days(stated, year_first=bool(found["ymd"]))
        return Mention(stated, start, days=days, code="" if days else _compact(stated))
    if found["clock"]:
        return _clock(found, text)
    if found["period"]:
        return _period(stated, start)
    if found["pair"]:
        whole, part = (int(piece) for piece in stated.split("/"))
        days = _days(stated, year_first=False)
        _, units, end = _read_size_and_units(text, found.end(), frozenset(), language)
        if 0 < whole < part <= _MAX_DENOMINATOR:
            return Mention(
                text[start:end],
                start,
                frozenset((Decimal(whole) / part,)),
                units=units,
                days=days,
                code=stated,
            )
        # Two separate numbers, such as a blood pressure.
        return Mention(
            stated, start, fields=frozenset((Decimal(whole), Decimal(part))), days=days, code=stated
        )
    code = _compact(stated)
    quarter = re.fullmatch(r"[QT]([1-4])", code)
    return Mention(stated, start, code=f"Q{quarter[1]}" if quarter else code)


def _period(stated: str, start: int) -> Mention:
    """Parse a fiscal period into a code such as "Q3 2025". Either part may be missing."""
    part = re.match(r"([QH])(\d)|(\d)([QH])", stated)
    digits = re.sub(r"\D", "", stated[2:])
    century = "19" if digits > "69" else "20"
    year = century + digits if len(digits) == 2 else digits
    return Mention(
        stated, start, code=f"{(part[1] or part[4]) + (part[2] or part[3]) if part else ''} {year}"
    )


def _compact(stated: str) -> str:
    """Return the letters and digits of a code, in upper case.

    An international phone number keeps its plus sign and loses the optional "(0)".
    """
    compact = re.sub(r"[\W_]+", "", stated.replace("(0)", "")).upper()
    return f"+{compact}" if stated.startswith("+") else compact


def _days(stated: str, *, year_first: bool) -> frozenset[Day]:
    numbers = [int(part) for part in re.findall(r"\d+", stated)]
    if year_first:
        orders = [(numbers[0] if len(numbers) == 3 else None, numbers[-2], numbers[-1])]
    else:
        if len(numbers) == 2:
            year = None
        else:
            year = numbers[2] + (2000 if numbers[2] < 100 else 0)
        orders = [(year, numbers[1], numbers[0])]
        if "/" in stated:  # the month may come first
            orders.append((year, numbers[0], numbers[1]))
    return frozenset(
        (year, month, day)
        for year, month, day in orders
        if month in range(1, 13) and day in range(1, 32)
    )


def _clock(found: re.Match[str], text: str) -> Mention:
    start, end = found.span()
    hour, minute = (*(int(part) for part in re.findall(r"\d+", found["clock"])[:2]), 0)[:2]
    following = text[end : end + 20].lstrip().lower()
    half = next(
        (
            word
            for word in ("a.m.", "am", "a. m.", "uhr", *vocabulary().afternoon)
            if following.startswith(word)
        ),
        "",
    )
    if half:
        end = text.find(text[end : end + 20].lstrip()[:1], end) + len(half)
    if hour < 12 and half in vocabulary().afternoon:
        hour += 12
    if hour == 12 and half.startswith("a") and has_am_or_pm(half):
        hour = 0
    if hour > 24 or minute > 59:
        return Mention(text[start:end], start, code=found["clock"])
    return Mention(text[start:end], start, minute=60 * (hour % 24) + minute)


def _number(found: re.Match[str], text: str, language: str, decimal_mark: str) -> Mention:
    start = found.start()
    end = found.end()
    digits = found["digits"] or "0"
    values = _decimals(digits, decimal_mark) if len(digits) <= _MAX_DIGITS else _NONE
    # An IP address, a version or an extremely long number is treated as a code.
    if not values and "," not in digits:
        return Mention(text[start:end], start, code=_compact(digits))
    if not values:  # fields of a row, such as 249.00,12
        field = digits.partition(",")[0]
        return Mention(text[start : found.start("digits")] + field, start, _decimals(field))
    if found["part"]:
        part = found["part"].strip()
        share = Decimal(_PARTS[part]) if part in _PARTS else Decimal(part[0]) / int(part[2])
        values = frozenset(value + share for value in values)
    if found["exponent"]:
        power = int(found["exponent"].translate(_EXPONENT_MARKS))
        mantissas = values if found["ten"] is None else (Decimal(1),)
        values = frozenset(value.scaleb(power) for value in mantissas)
        quantity = _quantity(found, text, values, language, decimal_mark)
        return quantity._replace(fields=_NONE, days=frozenset(), minute=None)
    dated = (
        _day_in_words(digits, start, end, text) if digits.isdecimal() and len(digits) <= 4 else None
    )
    if dated:
        return dated
    if (
        (quarter := _QUARTER_AFTER.match(text, end))
        and digits in "1234"
        and quarter[1].lower() in vocabulary().quarters
    ):
        return Mention(text[start : quarter.end()], start, code=f"Q{digits}")
    if (
        len(digits) >= _MIN_PADDED_DIGITS
        and digits[0] == "0"
        and digits.isdecimal()
        and not found["money"]
    ):
        return Mention(text[found.start("digits") : end], found.start("digits"), code=digits)
    return _quantity(found, text, values, language, decimal_mark)


def _quantity(
    found: re.Match[str], text: str, values: frozenset[Decimal], language: str, decimal_mark: str
) -> Mention:
    """Parse the sign, multiplier (such as "million") and unit around a number."""
    start = found.start()
    end = found.end()
    digits = found["digits"] or "0"
    lead = text[max(0, start - 32) : start]
    size, units, following = _read_size_and_units(
        text, end, _currency_before(found, text), language
    )
    # Letters directly after the digits, as in "14C".
    if following == end and (rest := _CODE_AFTER.match(text, end)):
        return Mention(text[start : rest.end()], start, code=_compact(text[start : rest.end()]))
    if not units and _LABELLED.search(lead):
        units = ANY_UNIT
    is_accounting = False
    # The word "minus" is a sign after a short word ("at minus 5"). Elsewhere it may be a
    # subtraction.
    minus = _MINUS.search(lead)
    if found["sign"] or found["minus"] or (minus and minus["sign"] is not None):
        values = frozenset(-value for value in values)
    elif lead.endswith("(") and ")" in (text[end : end + 1], text[following : following + 1]):
        # In accounting notation, parentheses mark a negative amount.
        values |= frozenset(-value for value in values)
        is_accounting = (
            text.startswith(")", end)
            and bool(_TABLE_BEFORE.search(lead))
            and not re.fullmatch(r"(?:19|20)\d\d", digits)
        )
    elif minus or _MINUS_AFTER.match(text, end):  # "1.250,00-", as banks write it
        values |= frozenset(-value for value in values)
    is_time = re.fullmatch(r"(\d\d?)\.([0-5]\d)", digits)
    is_day = (
        not units - ANY_UNIT and text.startswith(".", end) and re.fullmatch(r"\d\d?\.\d\d?", digits)
    )
    is_row = "," in (text[start - 1 : start], text[end : end + 1]) or (
        " " in digits and decimal_mark != ","
    )
    return Mention(
        text[start:following],
        start,
        values,
        size,
        units,
        _ROUGHLY.search(lead) is not None,
        _fields(digits) if is_row else _NONE,
        days=_days(digits, year_first=False) if is_day else frozenset(),
        minute=60 * int(is_time[1]) + int(is_time[2]) if is_time and not units else None,
        code=whole
        if len(whole := digits.replace(" ", "")) >= MIN_PHONE_DIGITS and whole.isdecimal()
        else "",
        is_accounting=is_accounting,
    )


def _currency_before(found: re.Match[str], text: str) -> frozenset[str]:
    money = (found["money"] or "").strip()
    end = found.start("money") + len(money) if money else found.start()
    prefix = _CURRENCY_BEFORE.search(text, max(0, end - 6), end)
    units = vocabulary().units
    known = (units.get(fold_word(prefix[1])) if prefix else None) or units.get(money, frozenset())
    return frozenset(unit for unit in known if unit.isupper())


def _decimals(digits: str, decimal_mark: str = "") -> frozenset[Decimal]:
    """Return the values of a number under each thousands and decimal convention.

    The result is empty if no convention matches.
    """
    digits = re.sub(r"[ '\u2019_]", "", digits)
    *groups, last = re.split(r"[.,]", digits)
    if not groups:
        return frozenset((Decimal(digits),))
    marks = re.findall(r"[.,]", digits)
    readings = set()
    if marks.count(marks[-1]) == 1 and (len(groups) == 1 or _are_thousands(groups)):
        readings.add(Decimal(f"{''.join(groups) or 0}.{last}"))
    if (
        len(set(marks)) == 1
        and _are_thousands([*groups, last])
        and not (readings and decimal_mark == marks[0])
    ):
        readings = {Decimal("".join((*groups, last)))} | (set() if decimal_mark else readings)
    return frozenset(readings)


def _fields(digits: str) -> frozenset[Decimal]:
    """Split text such as `70,248` or `636 412` into the cells of a table row."""
    if " " in digits:
        return frozenset(value for cell in digits.split() for value in _decimals(cell, "."))
    return (
        frozenset(Decimal(field) for field in digits.split(","))
        if re.fullmatch(r"\d+(?:,\d+)+", digits)
        else _NONE
    )


def _are_thousands(groups: list[str]) -> bool:
    """Return whether digit groups form one number, as in 1,250,000 or 12,50,000 (India)."""
    return (
        1 <= len(groups[0]) <= 3
        and groups[0] != "0"
        and len(groups[-1]) == 3
        and all(len(group) in (2, 3) for group in groups[1:])
    )


def _day_in_words(digits: str, start: int, end: int, text: str) -> Mention | None:
    """Parse the date around a number, such as "3 April 2024" or "April 3rd", if any."""
    months = vocabulary().months
    number = int(digits)
    following = _MONTH_AFTER.match(text, end) if 1 <= number <= 31 else None
    if (
        following
        and following["month"].lower() in months
        and (following["year"] or following["month"] not in _VERBS)
    ):
        day = (
            int(following["year"]) if following["year"] else None,
            months[following["month"].lower()],
            number,
        )
        return Mention(text[start : following.end()], start, days=frozenset((day,)))
    before = _MONTH_BEFORE.search(text, max(0, start - 20), start)
    month = months.get(before[1].lower()) if before else None
    if before is None or month is None:
        return None
    start = before.start(1)
    if 1900 <= number <= 2100:
        return Mention(text[start:end], start, days=frozenset(((number, month, None),)))
    year = _YEAR_AFTER.match(text, end)
    if 1 <= number <= 31 and (year or before[1] not in _VERBS):
        return Mention(
            text[start : year.end() if year else end],
            start,
            days=frozenset(((int(year[1]) if year else None, month, number),)),
        )
    return None


def _read_size_and_units(
    text: str, end: int, units: frozenset[str], language: str
) -> tuple[Decimal, frozenset[str], int]:
    """Return the multiplier, the units and the end offset of the words after a number."""
    size = Decimal(1)
    while found := _SIZE_AFTER.match(text, end):
        word = "MM" if found[2] == "mm" and units else _word_if_known(found[2], vocabulary().sizes)
        if not word:
            break
        following = found.start(2) + len(word)
        is_sign = (len(word) == 1 and word.isascii()) or word == "MM"
        is_money = bool(units) or any(code.isupper() for code in _unit_at(text, following)[0])
        # "15 m" means metres, not millions.
        if is_sign and not is_money and (found[1] or word == "m"):
            break
        is_slang = word == "mil" and "$" in text[max(0, end - 12) : end] and not language
        size *= size_of(word, "en" if is_slang else language) or 1
        end = following + (
            len(word) <= 3 and found.end() > following and text.startswith(".", following)
        )
    own, following = _unit_at(text, end)
    return (
        (size, own & units or own, following)
        if own and (own & units or not units)
        else (size, units, end)
    )


def _unit_at(text: str, end: int) -> tuple[frozenset[str], int]:
    found = _UNIT_AFTER.match(text, end)
    units = vocabulary().units
    if not found:
        return frozenset(), end
    more = found[2].split()
    for count in range(len(more), -1, -1):
        phrase = " ".join((found[1], *more[:count]))
        if fold_word(phrase) in units:
            return units[fold_word(phrase)], found.start(1) + len(phrase)
    word = _word_if_known(found[1].partition("/")[0].partition("-")[0], units)
    return (
        (units.get(fold_word(word)) or units[word.lower()], found.start(1) + len(word))
        if word
        else (frozenset(), end)
    )


def _word_if_known(word: str, words: Mapping[str, Any]) -> str:
    """Return `word` if it is in `words`, or else "".

    In a script without spaces, return the longest known prefix.
    """
    if fold_word(word) in words or word.lower() in words:
        return word
    if word and UNCASED.match(word):
        return next(
            (word[:length] for length in range(min(3, len(word)), 0, -1) if word[:length] in words),
            "",
        )
    return ""


_MONEY = r"(?:[$€£¥₹]|\b(?:[A-Z]{3}|Rs\.?))"
_SCALE_WORD = (
    r"(?i:thousands?|tausend|tsd|milliers|miles|migliaia|[mb]ill?i?[oó]n(?:s|es|en|i)?"
    r"|milliard\w{0,2}|mio|mrd|lakhs?|crores?)"
)
_SCALE = re.compile(
    rf"(?:(?i:[ie]n)[\s_]?(?:{_MONEY} ?)?|{_MONEY} ?|[(\[_|] ?|^ ?|, )(?P<word>{_SCALE_WORD})"
    rf"(?:(?![^\W\d_]| (?:of|de|di|von) )|(?= ?(?i:of|de|di) ?(?:{_MONEY}|(?i:u\.?s|dol|dól|euro"
    r"|pound|share|canad|swiss)))|(?=except))"
    rf"|{_MONEY} ?(?P<sign>[kKmMB]|mn|bn|MM)\b|(?<![^\W_])(?<!\d )(?P<prefix>[TkKM]|Md|m)(?:[€$£]"
    r"|EUR\b|USD\b|CHF\b|eur\b|usd\b)"
    r"|(?P<zeros>(?:[$€£(]|[^\d]['\u2019])000s?(?![\d,.]))|(?P<unit>百万|千|万|億|亿)[円元]",
    re.MULTILINE,
)
_NUMBER_BEFORE = re.compile(r"\d ?\Z")


def declared_scales(text: str) -> frozenset[Decimal]:
    """Return the scales that a text declares for a table, as in "(in millions)".

    A word such as "million" that belongs to a number, or to a vague amount such as "millions of
    people", declares nothing.
    """
    scales = set()
    for piece, found in (
        (part, match) for _, part in pieces(text) for match in _SCALE.finditer(part)
    ):
        word = found["word"] or found["sign"] or found["prefix"] or found["unit"] or "thousand"
        if found["word"] or not _NUMBER_BEFORE.search(
            piece, max(0, found.start() - 2), found.start()
        ):
            word = {
                "T": "K",
                "k": "K",
                "m": "M",
                "百万": "M",
                "milliers": "K",
                "miles": "K",
                "migliaia": "K",
            }.get(word, word)
            is_distance = found["word"] == "miles" and not piece.startswith(" de", found.end())
            scales.add(None if is_distance else size_of(word, detect_language(text)))
    return frozenset(scale for scale in scales if scale)
