"""Edits that make a text wrong. Each function yields edited texts in random order.

This module deliberately shares no code with the verifiers. A fault that used their parser would
only change values that they can read.
"""

import calendar
import datetime as dt
import functools
import re
from collections.abc import Iterable, Iterator, Sequence
from random import Random

_MONTHS = (
    "January February March April May June July August September October November December".split()
)
_WEEKDAYS = "Monday Tuesday Wednesday Thursday Friday Saturday Sunday".split()
_NUMBER_WORDS = "two three four five six seven eight nine ten eleven twelve".split()
_MONTH = rf"(?:{'|'.join(_MONTHS)}|(?:Jan|Feb|Mar|Apr|Jun|Jul|Aug|Sept?|Oct|Nov|Dec)\b\.?)"
_ORDINAL = r"(?:st|nd|rd|th)"
_NAME_WORD = r"[A-ZÀ-ÖØ-Þ][a-zß-öø-ÿ]+(?:[A-Z][a-z]+)?(?:-[^\W\d_]+)?"

# The first alternative that matches decides the kind. "layout" is numbering and citations, which
# state no fact.
_TOKEN = re.compile(
    rf"""
    (?P<layout>^[ \t*#]*\d+[.)](?=\s) | \[\d+(?:,\ ?\d+)*\] | \b\d+[- ]words?\b
        | \b(?i:passages?|steps?|options?|sources?|questions?)\ \d+(?:(?:,\ |,?\ and\ |\ &\ )\d\b)*)
    | (?P<address>https?://[^\s<>"')\]]*[\w/] | (?<![\w.+-])[\w.+-]+@[\w-]+(?:\.[\w-]+)+)
    | (?P<iso>(?<![\w-])\d{{4}}-\d\d-\d\d(?!\d)(?:T[\d:.]+(?:Z|[+-]\d\d:\d\d)?)?)
    | (?P<day>\b{_MONTH}\ \d\d?{_ORDINAL}?\b(?:,\ \d{{4}}\b)?
        | \b\d\d?{_ORDINAL}?\ (?:of\ )?{_MONTH}(?:\ \d{{4}}\b)?)
    | (?P<year>\b\d\d?[./]\d\d?[./]\d{{4}}\b
        | \b(?:{_MONTH}|[Ii]n|since|until)\ (?:1[5-9]|20)\d\d\b(?![.,]\d))
    | (?P<time>(?<![\w:])\d\d?(?::\d\d)+(?![\d:]) | \b\d\d?\ ?(?i:[ap]\.?m)\b)
    | (?P<weekday>\b(?:{"|".join(_WEEKDAYS)})\b)
    | (?P<id>\#[\w-]*\d\w*
        | (?<![\w-])(?=[\w-]*\d)(?:[A-Z]+-?\d[\w-]* | [^\W\d]\w*[\d_][\w-]*
            | [a-f\d]{{8}}-[a-f\d-]{{27}})\b
        | \b(?=[A-Z\d]{{5,40}}\b)(?:\d*[A-Z]+\d|\d+[A-Z]{{3}})[A-Z\d]*
        | (?<![\d.,$€£])\b\d{{7,}}\b(?![.,]\d))
    | (?P<number>(?<![\d_])\d+(?:[.,]\d+)*(?:{_ORDINAL}\b)?)
    | (?P<count>\b(?:{"|".join(_NUMBER_WORDS)})\b(?!-))
    | (?P<name>(?<=[a-zß-ÿ,]\ ){_NAME_WORD}(?:\ (?!{_MONTH}){_NAME_WORD})*\b(?!\ ID|\**:|\ \#|-))
    """,
    re.VERBOSE | re.MULTILINE,
)
_DATES = ("iso", "day", "year", "time", "weekday")
_LOWER_BOUND = re.compile(
    r"(?i)\b(?:about|around|approximately|roughly|nearly|almost|some|over|above|more than|at "
    r"least) \W?$|~\W?$"
)
_UPPER_BOUND = re.compile(r"(?i)\b(?:under|below|less than|fewer than|up to|at most|within) \W?$")
_RANGE = re.compile(r" ?(?:-|–|to|and|or) ?\W?")
_SENTENCE = re.compile(
    r"\S.*?(?:(?<!\b[A-Z])(?<!\b[DMS][rst])(?<!^\d)[.!?][\"”’)]?(?=\s)|[।。]|$)", re.MULTILINE
)
_COURTESY = re.compile(
    r"(?i)^\W*(?:if|should you|sure|certainly|here(?:['’]s| is| are)|below|dear|hi|hello|note)\b|"
    r"\b(?:thanks?|apolog\w+|let me know|feel free|please|hope|anything else|welcome|glad|happy "
    r"to|regards|(?:great|nice|wonderful) day)\b"
)
_AUXILIARY = "is|are|was|were|has|have|had|do|does|did|will|must|should|could"
_NEGATIVE = re.compile(
    rf"(?i)\b(?:can(?:not|['’]t)|won['’]t|({_AUXILIARY})(?: not|n['’]t))\b(?! only)"
)
_OTHER_NEGATIVE = re.compile(r"(?i)\b(?:no|not|never|none|nor|neither|unable|whether|if|any|yet)\b")
_VERB = re.compile(
    r"\b(?:(?:is|are|was|were|will|must|should|can)(?= (?!only)[\w$€£#])|(?:has|have|had)(?= "
    r"(?:been|\w+ed)\b)|(has|have) an?(?= ))"
)
_BULLET = re.compile(
    r"^(?P<indent>[ \t]*)(?:[-*•]|(?P<number>\d+)[.)]) +\S.*(?:\n\1[ \t]+\S.*)*\n?", re.MULTILINE
)
_SPARE_NAMES = (
    "Halvorsen",
    "Okafor",
    "Marchetti",
    "Lindqvist",
    "Tanaka",
    "Brennan",
    "Castellano",
    "Whitfield",
)


def shuffled_copy[T](items: Iterable[T], random: Random) -> list[T]:
    """Return the items in random order."""
    result = list(items)
    random.shuffle(result)
    return result


def is_prose(value: object) -> bool:
    """Return True for a text of at least four words."""
    return isinstance(value, str) and len(value.split(maxsplit=3)) > 3


def facts(text: str) -> set[str]:
    """Return the numbers, dates, identifiers and names in a text."""
    return {match[0] for match in _scan(text) if match.lastgroup != "layout"}


def names(text: str) -> list[str]:
    """Return the capitalized words and phrases that do not start a sentence."""
    return [match[0] for match in _tokens(text, "name") if match[0] not in _MONTHS]


def statements(text: str) -> list[re.Match[str]]:
    """Return the sentences that assert something, skipping questions, headings and courtesies."""
    sentences = (
        match
        for match in _SENTENCE.finditer(text)
        if is_prose(match[0]) and not match[0].rstrip("* ").endswith(("?", ":"))
    )
    return [
        match
        for match in sentences
        if not match[0].startswith("#") and not _COURTESY.search(match[0])
    ]


@functools.lru_cache(maxsize=256)  # The result is cached, because many faults read the same text.
def _scan(text: str) -> tuple[re.Match[str], ...]:
    return tuple(_TOKEN.finditer(text))


def _tokens(text: str, *kinds: str) -> list[re.Match[str]]:
    return [match for match in _scan(text) if match.lastgroup in kinds]


def _replace(match: re.Match[str], new: str) -> str:
    return match.string[: match.start()] + new + match.string[match.end() :]


def other_digit(number: str, random: Random) -> str:
    """Change one of a number's first six significant digits, without adding a leading zero."""
    digits = [at for at, character in enumerate(number) if character.isdecimal()]
    significant = digits[
        next((rank for rank, at in enumerate(digits) if int(number[at])), len(digits) - 1) :
    ]
    at = random.choice(significant[:6])
    old = int(number[at])
    new = random.choice([digit for digit in range(1 if at == digits[0] else 0, 10) if digit != old])
    # Keep the digit in the same script, such as Arabic or Devanagari.
    return number[:at] + chr(ord(number[at]) - old + new) + number[at + 1 :]


def _with_ordinal(text: str) -> str:
    def correct(match: re.Match[str]) -> str:
        number = int(match[1])
        return match[1] + (
            "th"
            if number % 100 in (11, 12, 13)
            else {1: "st", 2: "nd", 3: "rd"}.get(number % 10, "th")
        )

    return re.sub(rf"\b(\d+){_ORDINAL}\b", correct, text)


def change_number(text: str, random: Random) -> Iterator[str]:
    """Change a number in the text.

    An estimate or a lower bound grows tenfold, because a small change would leave it true.
    """
    for match in shuffled_copy(_tokens(text, "number", "count"), random):
        before = text[max(0, match.start() - 20) : match.start()]
        is_estimate = _LOWER_BOUND.search(before)
        if _UPPER_BOUND.search(before):
            continue
        if match.lastgroup == "count":
            yield _replace(
                match,
                "forty"
                if is_estimate
                else random.choice([word for word in _NUMBER_WORDS if word != match[0]]),
            )
        elif is_estimate:
            yield _replace(match, random.choice("3456789") + match[0])
        else:
            yield _replace(match, _with_ordinal(other_digit(match[0], random)))


def change_date(text: str, random: Random) -> Iterator[str]:
    """Change a date, a year, a weekday or a time of day to another valid one."""
    for match in shuffled_copy(_tokens(text, *_DATES), random):
        if (new := _other_date(match[0], match.lastgroup, random)) is not None:
            yield _replace(match, new)


def _other_date(old: str, kind: str | None, random: Random) -> str | None:
    if kind == "weekday":
        return random.choice([day for day in _WEEKDAYS if day != old])
    if kind == "year":
        year = int(old[-4:])
        shift = random.choice((-4, 4) if calendar.isleap(year) else (-3, -2, -1, 1, 2))
        return f"{old[:-4]}{year + shift:04}"
    if kind == "iso":
        try:
            return (dt.date.fromisoformat(old[:10]) + day_shift(random)).isoformat() + old[10:]
        except ValueError, OverflowError:
            return None
    first = re.search(r"\d+", old)
    assert first is not None
    if kind == "day":
        limits = range(1, 29)
    elif int(first[0]) > 12:
        limits = range(13, 24)
    else:
        limits = range(1, 12)
    new = random.choice([number for number in limits if number != int(first[0])])
    return _with_ordinal(_replace(first, f"{new:02}" if first[0].startswith("0") else str(new)))


def day_shift(random: Random) -> dt.timedelta:
    """Return a plausible offset by which to shift a date."""
    return dt.timedelta(days=random.choice((1, 2, 3, 7, 10, 30)) * random.choice((-1, 1)))


def change_id(text: str, random: Random) -> Iterator[str]:
    """Change one character of an identifier, an email address or a URL, wherever it occurs."""
    for match in shuffled_copy(_tokens(text, "id", "address"), random):
        yield re.sub(
            rf"(?<!\w){re.escape(match[0])}(?!\w)",
            other_id(match[0], random).replace("\\", r"\\"),
            text,
        )


def other_id(old: str, random: Random) -> str:
    """Return an identifier with one digit changed, or one letter if it has no digits."""
    start = old.find("://") + 3 if "://" in old else 0
    places = range(start, old.find("@") if old.find("@") > start else len(old))
    for alphabet in ("0123456789", "abcdefghijklmnopqrstuvwxyz", "ABCDEFGHIJKLMNOPQRSTUVWXYZ"):
        if found := [at for at in places if old[at] in alphabet]:
            at = random.choice(found[-6:])
            return old[:at] + random.choice(alphabet[1:].replace(old[at], "")) + old[at + 1 :]
    return old


def change_name(text: str, random: Random, known: Sequence[str]) -> Iterator[str]:
    """Replace a name, wherever it occurs, with one of the `known` names if possible."""
    for old in shuffled_copy(names(text), random):
        yield re.sub(
            rf"\b{re.escape(old)}\b",
            other_name(old, text, random, known).replace("\\", r"\\"),
            text,
        )


def other_name(old: str, text: str, random: Random, known: Sequence[str]) -> str:
    """Return a name with as many words as `old`, none of which occurs in `text`."""
    size = len(old.split())
    used = text.casefold()
    unused = [
        name
        for name in known
        if len(name.split()) == size and not any(word in used for word in name.casefold().split())
    ]
    return random.choice(unused) if unused else " ".join(random.sample(_SPARE_NAMES, min(size, 2)))


def swap_values(text: str, random: Random) -> Iterator[str]:
    """Swap two neighboring values of the same kind, so that both are in the wrong place."""
    pairs = []
    previous: dict[tuple[str | None, str], re.Match[str]] = {}
    for match in _tokens(text, "number", "id", "iso", "day", "time"):
        unit = text[match.start() - 1 : match.start()].strip() + text[
            match.end() : match.end() + 1
        ].strip(" \n.,;)")
        kind = match.lastgroup, unit
        if (
            (first := previous.get(kind))
            and first[0] != match[0]
            and _has_own_role(text[first.end() : match.start()])
        ):
            pairs.append((first, match))
        previous[kind] = match
    for first, second in shuffled_copy(pairs, random):
        yield (
            text[: first.start()]
            + second[0]
            + text[first.end() : second.start()]
            + first[0]
            + text[second.end() :]
        )


def _has_own_role(between: str) -> bool:
    """Return True unless the text `between` two values makes them part of a list or range.

    Swapping the values of a list or range may leave the text correct.
    """
    return not _RANGE.fullmatch(between) and bool(
        set(re.findall(r"[^\W\d]{3,}", between)) - {"and"}
    )


def negate(text: str, random: Random) -> Iterator[str]:
    """Add or remove the negation of an English statement."""
    for sentence in shuffled_copy(statements(text), random):
        if negative := _NEGATIVE.search(sentence[0]):
            positive = negative[1] or (
                "will" if negative[0].lower().startswith("w") else negative[0][:3]
            )
            yield _replace(sentence, _replace(negative, positive))
        elif not _OTHER_NEGATIVE.search(sentence[0]) and (verb := _VERB.search(sentence[0])):
            if verb[1]:
                negated = f"{verb[1]} no"
            elif verb[0] == "can":
                negated = "cannot"
            else:
                negated = f"{verb[0]} not"
            yield _replace(sentence, _replace(verb, negated))


def drop_item(text: str, random: Random) -> Iterator[str]:
    """Remove an item of a list, and close the gap in its numbering."""
    items = list(_BULLET.finditer(text))
    if len(items) < 2:
        return
    for position in shuffled_copy(range(len(items)), random):
        item = items[position]
        rest = text[item.end() :]
        offset = item.end()
        following = (
            (
                later
                for later in items[position + 1 :]
                if later["number"] and later["indent"] == item["indent"]
            )
            if item["number"]
            else ()
        )
        renumbered = [
            later
            for step, later in enumerate(following, 1)
            if int(later["number"]) == int(item["number"]) + step
        ]
        for later in reversed(renumbered):
            rest = (
                rest[: later.start("number") - offset]
                + str(int(later["number"]) - 1)
                + rest[later.end("number") - offset :]
            )
        yield text[: item.start()] + rest


def drop_section(text: str, random: Random) -> Iterator[str]:
    """Remove a paragraph, or else a sentence, that contains a fact stated nowhere else."""
    paragraphs = [match for match in re.finditer(r"(?:.+\n?)+\s*", text) if statements(match[0])]
    for section in (*shuffled_copy(paragraphs, random), *shuffled_copy(statements(text), random)):
        rest = (text[: section.start()] + text[section.end() :].lstrip(" ")).strip()
        if any(fact not in rest for fact in facts(section[0])) and statements(rest):
            yield rest


def truncate(text: str, random: Random) -> Iterator[str]:
    """Cut the text inside a statement, as a token limit would.

    Cutting off only a closing courtesy would do no harm, so that is avoided.
    """
    found = statements(text)
    words = list(re.finditer(r"\w(?= \S*\w)", text[: found[-1].end()] if found else text))
    if len(words) >= 3:
        yield text[: words[int(len(words) * random.uniform(0.3, 0.8))].end()]


def insert_sentence(text: str, sentence: str, random: Random) -> str:
    """Return the text with a sentence after one of its complete statements, or else at its end."""
    ends = [match.end() for match in statements(text) if match[0].endswith(".")] or [
        len(text.rstrip())
    ]
    at = random.choice(ends)
    return f"{text[:at]}{'' if text[at - 1] in '.!?:।。' else '.'} {sentence}{text[at:]}"


def leave_placeholder(text: str, random: Random) -> Iterator[str]:
    """Replace a value with the placeholder of a template."""
    for match in shuffled_copy(_tokens(text, "number", "id", "name", *_DATES), random):
        word = "date" if match.lastgroup in _DATES else str(match.lastgroup)
        yield _replace(
            match,
            random.choice(
                ("{{" + word + "}}", "{" + word + "}", f"[{word.upper()}]", f"<insert {word}>")
            ),
        )
