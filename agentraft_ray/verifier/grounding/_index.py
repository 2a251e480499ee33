"""Indexes the values and words of a source, with an LRU cache keyed by content digest."""

import re
import threading
import unicodedata
from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from decimal import Decimal
from functools import cached_property
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

from agentraft_ray._files.file import FILE_TYPES, as_file, is_text, read_text
from agentraft_ray._util.identity import digest
from agentraft_ray._values.content import leaves, normalize_text, parse_if_json, pieces
from agentraft_ray.verifier.grounding._mentions import (
    ANY_UNIT,
    MIN_PHONE_DIGITS,
    Day,
    Mention,
    decimal_mark_of,
    declared_scales,
    exact,
    has_am_or_pm,
    mentions,
    readable,
)
from agentraft_ray.verifier.grounding._support import counted_noun
from agentraft_ray.verifier.grounding._vocabulary import PERCENT, vocabulary

SHARE = frozenset(("share",))
"""The unit of a fraction between 0 and 1."""

_MAX_CACHED_CHARS = 2_000_000
_ENTRY_CHARS = 500  # The fixed overhead of an index in the cache, counted in characters.
# A longer text has its own index, which is reused when the data around it changes.
_OWN_INDEX_CHARS = 1_000
_MAX_NEAR = 64
_MAX_LABEL_CHARS = 120

# Words that state an amount without a number.
_IMPLIED = {
    word: Mention(
        word, 0, frozenset((Decimal(value),)), units=frozenset(unit.split()), in_words=True
    )
    for (value, unit), words in {
        (
            "0.5",
            "share",
        ): "half halb halbe halben halbes hälfte demi moitié medio media mitad mezzo mezza metà",
        ("0.25", "share"): "quarter viertel quart cuarto quarto",
        ("0.2", "share"): "fifth fünftel cinquième quinto",
        ("0.333", "share"): "third drittel tiers tercio terzo",
        ("2", ""): "twice both couple",
        ("12", ""): "dozen dutzend douzaine docena",
        ("2", "duration-week"): "fortnight",
    }.items()
    for word in words.split()
}
# Matches phrases that imply the number one, such as "a year".
_ONE_OF = re.compile(
    r"\b(?:an?|une?|una|eine?[nms]?|last|next|past|fiscal|(?=years? end))\b ?([^\W\d_]{3,8})\b"
)
_KEY_UNIT = re.compile(r"(?<!per)_(?!in\Z|try\Z|php\Z)([a-z]{2,3}|g)\Z")
# Only these kinds of units are read from a key, because other suffixes, such as "min" and "day",
# are often ordinary words.
_KEY_UNIT_KINDS = ("mass", "volume", "length", "energy")
_TRANSLITERATED = str.maketrans("łŁøØđĐı", "lLoOdDi")  # letters that Unicode does not decompose
_WORD = re.compile(r"[^\W_]+")
_ACCENTS = re.compile("[\u0300-\u036f]")
# Matches positions where text extracted from a PDF lost a space, as in "December31,2018".
_GLUED = re.compile(
    r"(?=\d)(?:(?<=[A-Za-z][a-z]{2})(?=\d{1,4}\b)|(?<=[a-z]{8})|(?<=[a-z]\d\d,)(?=(?:19|20)\d\d\b))"
    r"|(?<=illion)(?=[a-z]{2})(?!e[ns]\b|air)|(?<=\d)(?=[a-z]{8})"
)
_WORDS_BEFORE = re.compile(
    r"(?<![^\W\d_])(?:([^\W\d_])[^\W\d_]{1,40} )?([^\W\d_])([^\W\d_]{1,40}) (\d{1,4})(?![\w.,])"
)
_CAPITALISED = re.compile(r"(?<![^\W_])([^\W\d_a-z][^\W_]*)(?=( [^\W\d_a-z])?)")


def words_of(text: str) -> list[str]:
    """Return the runs of letters and digits in a text, in lower case and without accents."""
    return [
        word
        for _, piece in pieces(text)
        for word in _WORD.findall(_strip_accents(piece).casefold())
    ]


def _strip_accents(text: str) -> str:
    if text.isascii():
        return text
    # A symbol that NFKD turns into letters, such as the trade mark sign, must not extend a word.
    symbols = {ord(char): f" {char} " for char in set(text) if unicodedata.category(char)[0] == "S"}
    text = text.translate(symbols)
    return unicodedata.normalize(
        "NFC", _ACCENTS.sub("", unicodedata.normalize("NFKD", text))
    ).translate(_TRANSLITERATED)


def is_number(leaf: Any) -> bool:
    """Return whether a leaf of data is a finite number."""
    return (
        isinstance(leaf, (int, float, Decimal))
        and not isinstance(leaf, bool)
        and exact(leaf).is_finite()
    )


def number_in_data(path: str, leaf: int | float | Decimal) -> Mention:
    """Return a `Mention` for a number in structured data.

    Its context is the field's key, which may end in a unit, as in ``dose_mg``.
    """
    suffix = _KEY_UNIT.search(path)
    known = vocabulary().units
    units = (
        known.get(suffix[1]) or known.get(suffix[1].upper(), frozenset()) if suffix else frozenset()
    )
    units = (
        frozenset(unit for unit in units if unit.isupper() or unit.startswith(_KEY_UNIT_KINDS))
        or ANY_UNIT
    )
    return Mention(
        "", 0, frozenset((exact(leaf),)), units=units, context=path, span=(len(path), len(path))
    )


class Row(NamedTuple):
    """A row of a table: its label in lower case, and the absolute values of its cells."""

    label: str
    cells: list[Decimal]


class Index:
    """An immutable index of one source's values and words, built lazily.

    Attributes:
        chars: The size of the source. A number counts as one character.
    """

    def __init__(self, items: Sequence[tuple[str, Any]]) -> None:
        self._items = items
        self.chars = sum(len(leaf) if isinstance(leaf, str) else 1 for _, leaf in items)

    @cached_property
    def _leaves(self) -> list[tuple[str, Any]]:
        return list(_expand_json_leaves(self._items))

    @cached_property
    def _texts(self) -> list[str]:
        return [
            readable(text)
            for text in dict.fromkeys(leaf for _, leaf in self._leaves if isinstance(leaf, str))
        ]

    @cached_property
    def text(self) -> str:
        """All texts of the source, one per line."""
        return "\n".join(self._texts)

    @cached_property
    def lengths(self) -> frozenset[int]:
        """The lengths of the lists in the source."""
        lengths = {
            path[: item.start()]: int(item[1]) + 1
            for path, _ in self._leaves
            for item in re.finditer(r"\[(\d+)\]", path)
        }
        return frozenset(
            (
                *lengths.values(),
                *(text.count("\n- ") + 1 for text in self._texts if text.startswith("- ")),
            )
        )

    @cached_property
    def totals(self) -> frozenset[Decimal]:
        """The absolute sum of each numeric column of a list."""
        columns: dict[str, Decimal] = {}
        for path, leaf in self._leaves:
            if "[" in path and is_number(leaf):
                column = re.sub(r"\[\d+\](?=[^\[]*\Z)", "[]", path)
                columns[column] = columns.get(column, Decimal(0)) + exact(leaf)
        return frozenset(map(abs, columns.values()))

    @cached_property
    def mentions(self) -> list[Mention]:
        """The values in the source.

        Each text is parsed in its own language, because an English task may come with a German
        invoice.
        """
        found = [
            mention
            for text in self._texts
            for mention in mentions(_GLUED.sub(" ", text), decimal_mark=decimal_mark_of(text))
        ]
        return found + [
            number_in_data(path, leaf) for path, leaf in self._leaves if is_number(leaf)
        ]

    @cached_property
    def amounts(self) -> dict[Decimal, list[Mention]]:
        """The occurrences of each number in the source, by value."""
        found: dict[Decimal, dict[Any, Mention]] = {}
        implied = [_IMPLIED[word] for word in _IMPLIED.keys() & set(_WORD.findall(self.folded))]
        units = {
            word: vocabulary().units.get(word, frozenset())
            for word in set(_ONE_OF.findall(self.folded)) - {"second"}
        }
        durations = (
            word for word in units if any(unit.startswith("duration-") for unit in units[word])
        )
        implied += [
            Mention(word, 0, frozenset((Decimal(1),)), units=units[word], in_words=True)
            for word in durations
        ]
        for value, entry in (
            pair for mention in (*self.mentions, *implied) for pair in _numbers_of(mention)
        ):
            found.setdefault(value, {}).setdefault(
                (entry.units, entry.size, entry.is_accounting, entry.after[:16]), entry
            )
        return {value: list(distinct.values()) for value, distinct in found.items()}

    @cached_property
    def _in_order(self) -> list[Decimal]:
        return sorted(self.amounts)

    def between(self, low: Decimal, high: Decimal) -> Iterator[tuple[Decimal, Mention]]:
        """Yield the numbers from `low` to `high` with their mentions."""
        near = (
            [low]
            if low == high
            else self._in_order[
                bisect_left(self._in_order, low) : bisect_right(self._in_order, high)
            ][:_MAX_NEAR]
        )
        return ((value, entry) for value in near for entry in self.amounts.get(value, ()))

    @cached_property
    def by_unit(self) -> dict[frozenset[str], frozenset[Decimal]]:
        """The absolute values of the source's numbers, grouped by unit."""
        found: dict[frozenset[str], set[Decimal]] = {}
        for value, stated in self.amounts.items():
            for entry in stated:
                found.setdefault(entry.units, set()).add(abs(value))
        return {units: frozenset(values) for units, values in found.items()}

    @cached_property
    def neighbours(self) -> dict[Decimal, set[Decimal]]:
        """For each number in the source, the numbers just before and after it, all unsigned."""
        found: dict[Decimal, set[Decimal]] = {}
        values = (
            abs(max(mention.values))
            for mention in self.mentions
            if mention.written and not mention.is_year and PERCENT not in mention.units
        )
        for first, second in pairwise(values):
            found.setdefault(first, set()).add(second)
            found.setdefault(second, set()).add(first)
        return found

    @cached_property
    def counted(self) -> frozenset[str]:
        """The stems of the nouns that follow a number other than 1, as in "3 rooms"."""
        return frozenset(
            counted_noun(mention)
            for mention in self.mentions
            if mention.written - {1} and not mention.units
        ) - {""}

    @cached_property
    def rows(self) -> list[Row]:
        """The table rows, detected as two or more amounts with no words between them."""
        rows: list[Row] = []
        context = ""
        end = 0
        for entry in (
            mention for mention in self.mentions if mention.text and not mention.in_words
        ):
            gap = entry.context[end if entry.context is context else 0 : entry.span[0]]
            context = entry.context
            end = entry.span[1]
            if lines := [
                line for line in gap[-_MAX_LABEL_CHARS:].splitlines() if any(map(str.isalpha, line))
            ]:
                rows.append(Row(lines[-1].lower(), []))
            if rows and any(entry.written) and not entry.is_year and PERCENT not in entry.units:
                rows[-1].cells.append(max(map(abs, entry.values)))
        return [row for row in rows if len(row.cells) > 1]

    @cached_property
    def written(self) -> frozenset[Decimal]:
        """The numbers that precede a word such as "million": 5 for "5 million"."""
        return frozenset(
            value for mention in self.mentions if mention.size > 1 for value in mention.written
        )

    @cached_property
    def wholes(self) -> frozenset[Decimal]:
        """The numbers that are not part of a date or a code."""
        stated = {value for mention in self.mentions for value in mention.values | mention.fields}
        return frozenset(
            stated
            | {
                value / 100
                for mention in self.mentions
                if PERCENT in mention.units
                for value in mention.values
            }
        )

    @cached_property
    def scales(self) -> frozenset[Decimal]:
        """The multipliers that the source declares, such as 1000 for "(in thousands)"."""
        return declared_scales(self.text)

    @cached_property
    def stated_days(self) -> frozenset[Day]:
        """The dates in the source, with only the parts (year, month, day) that it states."""
        return frozenset(day for mention in self.mentions for day in mention.days)

    @cached_property
    def days(self) -> frozenset[Day]:
        """The dates and their partial forms: month with day, and year with month."""
        parts = (((None, month, day), (year, month, None)) for year, month, day in self.stated_days)
        return self.stated_days.union(*parts)

    @cached_property
    def minutes(self) -> frozenset[int]:
        """The times of day in the source, in minutes since midnight."""
        found = {
            mention.minute: mention.text for mention in self.mentions if mention.minute is not None
        }
        # A time may inherit "pm" from another time, as in "from 6:30 pm, dinner 7:15".
        if any(has_am_or_pm(text) for text in found.values()):
            found.update(
                {
                    minute + 720: ""
                    for minute, text in found.items()
                    if minute < 720 and text[-1:].isdecimal()
                }
            )
        minutes = vocabulary().minutes
        return frozenset(
            (*found, *(minutes[word] for word in minutes.keys() & self.positions.keys()))
        )

    @cached_property
    def codes(self) -> frozenset[str]:
        """The source's IDs and codes, their parts, and short forms ("R12" for "room 12")."""
        codes: set[str] = set()
        for entry in self.mentions:
            if entry.code:
                codes.update(
                    (
                        entry.code,
                        entry.code.removeprefix("V"),
                        entry.code[-4:],
                        *entry.code.split(),
                        *re.split(r"[/.]", entry.text.upper()),
                    )
                )
            codes.update(
                str(value)
                for value in entry.written
                if not entry.text and value.adjusted() + 1 >= MIN_PHONE_DIGITS
            )
        for found in (
            match for _, piece in pieces(self.text) for match in _WORDS_BEFORE.finditer(piece)
        ):
            first, second, rest, number = found.groups()
            codes.update(
                f"{letters}{number}".upper()
                for letters in (second, second + rest, (first or "") + second)
            )
        return frozenset(codes)

    @cached_property
    def code_shapes(self) -> frozenset[str]:
        """The patterns of the source's codes, such as "AA0" for "DE222"."""
        return frozenset(
            re.sub(r"\d+", "0", re.sub(r"[^\W\d]", "A", mention.code)) for mention in self.mentions
        )

    @cached_property
    def folded(self) -> str:
        """The text in lower case, with single spaces."""
        return f" {normalize_text(self.text)} "

    @cached_property
    def words(self) -> list[str]:
        """The words of the text, as `words_of` returns them."""
        return words_of(self.text)

    @cached_property
    def positions(self) -> dict[str, list[int]]:
        """The positions of each word in `words`."""
        positions: dict[str, list[int]] = {}
        for position, word in enumerate(self.words):
            positions.setdefault(word, []).append(position)
        return positions

    @cached_property
    def _joined(self) -> tuple[str, list[int]]:
        return "".join(self.words), [0, *accumulate(map(len, self.words))]

    def find(self, letters: str, first_word: int = 0) -> Iterator[tuple[int, int]]:
        """Yield the index range of each run of `words` that spells `letters` when joined."""
        text, starts = self._joined
        at = text.find(letters, starts[first_word]) if letters else -1
        while at >= 0:
            first = bisect_right(starts, at) - 1
            last = bisect_right(starts, at + len(letters)) - 1
            if (starts[first] == at or _is_unspaced(letters[0])) and (
                starts[last] == at + len(letters) or _is_unspaced(letters[-1])
            ):
                yield first, last
            at = text.find(letters, at + 1)

    @cached_property
    def capitalised(self) -> dict[str, set[bool]]:
        """A map from each capitalised word to whether another capitalised word follows it.

        The set holds both True and False if the word occurs both ways.
        """
        found: dict[str, set[bool]] = {}
        for word, follower in (
            pair
            for _, piece in pieces(self.text)
            for pair in _CAPITALISED.findall(_strip_accents(piece))
        ):
            found.setdefault(word, set()).add(bool(follower))
        return found

    @cached_property
    def identifiers(self) -> frozenset[str]:
        """The words that may be names in program code."""
        return frozenset(
            word for _, piece in pieces(self.text) for word in re.findall(r"[^\W\d]\w*", piece)
        )

    @cached_property
    def has_other_scripts(self) -> bool:
        """Whether the text has words in a script other than Latin."""
        return (
            not self.text.isascii()
            and re.search(r"[\u0370-\u1dff\u2e80-\ud7ff]{2}", self.text) is not None
        )


def _is_unspaced(char: str) -> bool:
    """Return whether a letter belongs to a script without upper and lower case.

    Such scripts put no spaces between words, or attach particles to them.
    """
    return not char.isdigit() and char.upper() == char


def _expand_json_leaves(items: Sequence[tuple[str, Any]]) -> Iterator[tuple[str, Any]]:
    """Yield the leaves, with JSON text replaced by the leaves of its data."""
    for path, leaf in items:
        data = parse_if_json(leaf)
        if data is leaf:
            yield path, leaf
        else:
            yield from _expand_json_leaves(
                [(f"{path}/{inner}", value) for inner, value in leaves(data, keys=True)]
            )


def _numbers_of(mention: Mention) -> Iterator[tuple[Decimal, Mention]]:
    """Yield ``(number, mention with its unit)`` for each number that a value contains.

    For example, a date contains its year, and 5% contains both 5 and 0.05.
    """
    yield from (
        (value, mention)
        for value in mention.values | mention.fields
        if value <= 0 or not mention.is_accounting
    )
    if PERCENT in mention.units:
        yield from ((value / 100, mention._replace(units=SHARE)) for value in mention.values)
    if (
        mention.minute is not None
        and not mention.written
        and (mention.minute % 60 == 0 or "h" in mention.text)
    ):
        yield Decimal(mention.minute // 60), Mention("", 0, units=frozenset(("duration-hour",)))
        yield Decimal(mention.minute % 60), Mention("", 0, units=frozenset(("duration-minute",)))
    parts = [str(year) for year, *_ in mention.days if year is not None]
    if mention.code:  # Index parts too: "1187" of RE-2025-1187, or an account's last four digits.
        has_suffix = len(mention.code.lstrip("0")) > 4 and "." not in mention.text[-4:]
        parts += [
            *re.findall(r"(?<![^\W_])\d{4,8}(?![^\W_])", mention.text),
            *([mention.code[-4:]] if has_suffix else []),
        ]
    yield from ((Decimal(part), _PART) for part in parts if part.isdecimal() and part[0] != "0")


# A placeholder for a number that is part of a date or a code.
_PART = Mention("", 0, in_words=True)


class _Cache:
    """The most recently used indexes, up to a total size of their sources."""

    def __init__(self, max_chars: int) -> None:
        self._max_chars = max_chars
        self._chars = 0
        self._indexes: OrderedDict[bytes, Index] = OrderedDict()
        self._lock = threading.Lock()

    def index(self, items: Sequence[tuple[str, Any]]) -> Index:
        parts = (
            f"{path}\0{len(leaf)}\0{leaf}" if isinstance(leaf, str) else f"{path}\0\0{exact(leaf)}"
            for path, leaf in items
        )
        key = digest("\0".join(parts).encode("utf-8", "surrogatepass"))
        with self._lock:
            if key in self._indexes:
                self._indexes.move_to_end(key)
                return self._indexes[key]
            index = Index(items)
            if index.chars + _ENTRY_CHARS <= self._max_chars:
                self._indexes[key] = index
                self._chars += index.chars + _ENTRY_CHARS
            while self._chars > self._max_chars:
                self._chars -= self._indexes.popitem(last=False)[1].chars + _ENTRY_CHARS
            return index


_CACHE = _Cache(_MAX_CACHED_CHARS)


def indexes_of(source: Any) -> Iterator[Index]:
    """Yield one index for each long text in a source, and one for everything else."""
    rest: list[tuple[str, Any]] = []
    for path, leaf in leaves(source, keys=True):
        value = leaf if isinstance(leaf, str) or is_number(leaf) else _text_of(leaf)
        if isinstance(value, str) and len(value) > _OWN_INDEX_CHARS:
            yield _CACHE.index([("", value)])
            value = ""  # Keep an empty value, so that the text still counts as an item of its list.
        rest.append((path, value))
    if rest:
        yield _CACHE.index(rest)


def _text_of(leaf: Any) -> str:
    if isinstance(leaf, FILE_TYPES):
        return read_text(file) if is_text(file := as_file(leaf)) else ""
    return "" if leaf is None or isinstance(leaf, (bool, float)) else str(leaf)
