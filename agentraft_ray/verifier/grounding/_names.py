"""Finds the names, identifiers and quotations of an output that are in no source."""

import builtins
import re
import threading
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

from agentraft_ray._values.content import pieces
from agentraft_ray.verifier.grounding._index import Index, words_of
from agentraft_ray.verifier.grounding._mentions import COMMON_WORDS, UNCASED, detect_language
from agentraft_ray.verifier.grounding._sources import Sources
from agentraft_ray.verifier.grounding._support import Support
from agentraft_ray.verifier.grounding._vocabulary import fold_word, names_of_place, vocabulary

_WORD = re.compile(r"[^\W_]+(?:['\u2019&-][^\W_]+)*")
_TITLES = frozenset(
    (
        "mr mrs ms miss dr prof professor sir madam herr herrn frau monsieur madame mme m mlle "
        "señor señora sr sra don doña signor signora signore sig dott dottor dottoressa ing "
        "senhor senhora meneer mevrouw pan pani"
    ).split()
)
_NEVER_NAMES = _TITLES | frozenset(
    (
        "i you he she it we they dear hello hi hey thanks thank please yes no nr ok regards "
        "sincerely kind best yours subject re cc cher chère chers estimado estimada estimados "
        "querido querida gentile gentili caro cara egregio lieber liebe geehrter geehrte "
        "according según selon secondo segundo laut nach sie ihr ihre ihnen ihrem ihren ihrer suo "
        "sua suoi lei la le les un une der die das british american bonjour cordialement merci "
        "hola gracias saludos atentamente buongiorno grazie saluti hallo guten tag danke grüße"
    ).split()
)
_LABEL = re.compile(
    r"^[ \t>*#|-]*+(?:\d+[.)][ \t]+\**+)?[^\W\d_][^:\n|*]{0,50}(?::\**|\**:)(?=\s)"
    r"|^[ \t]*(?:#.*|\*\*[^*\n]+\*\*)$|<[^<>\n]{1,200}>|`[^`\n]*`",
    re.MULTILINE,
)
_TABLE_HEAD = re.compile(r"^(?=[^\n|]*\|)[^\n]*\n(?=[ \t]*\|?[ \t]*:?-{2,})", re.MULTILINE)
_ELISION = re.compile(
    r"(?<![^\W_])(?:[cdjlmnstCDJLMNST]|[Qq]u|[Dd]ell|[Aa]ll)['\u2019](?=[^\W\d_]{3})"
)
_CONTRACTION = re.compile(r"['\u2019](?:ve|ll|re|d|m)\Z")
_SENTENCE_ENDS = frozenset(".!?\n|\u2022:")
_MIN_PROSE_WORDS = 6
_MAX_NAME_WORDS = 8
_LINE_CHARS = 60
# The number of words allowed between two parts of a name, so that "Jane Smith" matches "Jane Mary
# Smith".
_MAX_GAP_WORDS = 2
_MIN_STEM_CHARS = 4
_POSSESSIVE = re.compile(r"['\u2019]s\Z")
_UMLAUTS = str.maketrans({"ä": "ae", "ö": "oe", "ü": "ue", "Ä": "Ae", "Ö": "Oe", "Ü": "Ue"})
# Suffixes that derive one name from another, as in "Mexico" and "Mexican".
_ENDINGS = (
    "",
    *"s es a e o y ia n ns an ans ian ians i is ese ish ic ity ism ist ists er ers".split(),
)


# Keys of fields that a model composes or chooses, instead of copying them.
_LABEL_KEYS = frozenset(
    (
        "title heading headline subject summary description label tag tags labels category "
        "categories class classification type kind topic topics intent status priority severity "
        "level sentiment tone decision verdict outcome result action step recommendation reason "
        "format method rating risk queue"
    ).split()
)
# Keys of fields in which even an acronym or a single ordinary word is a name.
_NAME_KEYS = frozenset(
    (
        "name names surname firstname lastname person people author customer contact city cities "
        "town street company companies organization organisation employer vendor supplier "
        "merchant manufacturer brand"
    ).split()
)
_PLACEHOLDER = re.compile(r"(?i:n/?a|none|null|tbd|other|un(?:known|specified)\b.*|not? .*)")
_NAME_PARTICLES = frozenset(
    "of the and for on upon am an de del da di du la le van von der".split()
)
_LEGAL_FORMS = frozenset("inc ltd llc plc co corp gmbh ag".split())
_NAME_FIELD = re.compile(r"(?:[^\W\d_]|[ .,&'\u2019()-]){2,100}")
_MAX_ACRONYM_CHARS = 3


class _Name(NamedTuple):
    """A sequence of capitalised words.

    Attributes:
        has_title: Whether the words follow a title such as Mr, Frau or Señora.
        may_be_words: Whether ordinary words are also capitalised here, as in German or in a
            heading.
    """

    words: list[str]
    text: str
    start: int
    has_title: bool
    may_be_words: bool


def unknown_names(text: str, sources: Sources) -> Iterator[tuple[str, int]]:
    """Yield each name that is in no source, with its position.

    Greetings, headings, labels, months, units and ordinary words are not names. In prose, neither
    is a single word that opens a sentence.
    """
    known: dict[tuple[str, bool, bool], bool] = {}
    for start, name in ((start, name) for start, piece in pieces(text) for name in _names(piece)):
        key = (name.text, name.has_title, name.may_be_words)
        if key not in known:
            known[key] = _is_known(name, sources)
        if not known[key]:
            yield name.text, start + name.start


def is_name_field(text: str, key: Sequence[str]) -> bool:
    """Return whether a field consists of a name, given the words of its key.

    Labels such as "Approved" and codes such as "US" are not names.
    """
    last = key[-1] if key else ""
    if not _NAME_FIELD.fullmatch(text) or _PLACEHOLDER.fullmatch(text) or last in _LABEL_KEYS:
        return False
    words = [word for word in _WORD.findall(text) if word not in _NAME_PARTICLES]
    if not 0 < len(words) <= _MAX_NAME_WORDS or not all(word[0].isupper() for word in words):
        return False
    if len(words) > 1 or last in _NAME_KEYS:
        return True
    return len(words[0]) > _MAX_ACRONYM_CHARS and not _is_ordinary(words[0].title())


def has_name(text: str, sources: Sources) -> bool:
    """Return whether the sources have a field's name, including its ordinary words.

    The parts between commas may occur separately, and a middle name may be omitted.
    """
    for part in re.split(r"[,()]| and | & | - ", text):
        words = [word for word in _WORD.findall(part) if word.lower() not in _TITLES | _LEGAL_FORMS]
        if not words or _is_spelled(words, sources):
            continue
        tokens = [token for token in words_of(" ".join(words)) if len(token) > 1]
        if not all(_has_word(token, sources, exactly=False) for token in tokens) or not all(
            any(_are_near(*pair, index, max_gap=1) for index in sources.indexes)
            for pair in pairwise(tokens)
        ):
            return False
    return True


def _is_spelled(words: list[str], sources: Sources) -> bool:
    """Return whether the sources have the whole name, in any spelling."""
    whole = " ".join(words)
    spellings = {
        whole,
        whole.translate(_UMLAUTS),
        re.sub("(?i)(?<=[aou])e", "", whole) if _has_umlauts(sources) else whole,
    }
    return any(map(sources.has_letters, spellings)) or _is_alias(words, sources)


def _is_known(name: _Name, sources: Sources) -> bool:
    """Return whether the sources support a name.

    They must contain each of its words, except ordinary words, and must not pair the first name
    with a different surname.
    """
    words = [_POSSESSIVE.sub("", word) for word in name.words]
    if _is_spelled(words, sources):
        return True
    missing = [word for word in words if not _has_word(word, sources, exactly=name.has_title)]
    if missing and (name.has_title or not (name.may_be_words or all(map(_is_ordinary, missing)))):
        return False
    pairs = (
        (first, second)
        for (first, second), written in zip(pairwise(words), name.words, strict=False)
        if first == written
    )
    return not any(_is_recombined(first, second, sources) for first, second in pairs)


def _has_umlauts(sources: Sources) -> bool:
    return any(umlaut in index.folded for index in sources.indexes for umlaut in "äöü")


def _is_alias(words: list[str], sources: Sources) -> bool:
    """Return whether the sources have this name as initials ("NY") or another place name."""
    others = {
        *names_of_place(" ".join(words)),
        *(["".join(word[0] for word in words)] if len(words) > 1 else []),
    }
    return any(
        any(other in index.capitalised for index in sources.indexes)
        if other.isupper()
        else sources.has_letters(other)
        for other in others
    )


def _has_word(word: str, sources: Sources, *, exactly: bool) -> bool:
    if sources.has_letters(word):
        return True
    if "-" in word:  # A hyphenated name, such as "Texas-Mexico" or "Berlin-based".
        parts = (part for part in word.split("-") if part[0].isupper())
        return all(
            _has_word(part, sources, exactly=exactly) or (not exactly and _is_ordinary(part))
            for part in parts
        )
    letters = "".join(words_of(word))
    stems = {
        stem for ending in _ENDINGS if len(stem := letters.removesuffix(ending)) >= _MIN_STEM_CHARS
    }
    return not exactly and (
        any(sources.has_word(stem + ending) for stem in stems for ending in _ENDINGS)
        or _is_alias([word], sources)
    )


def _is_recombined(first: str, second: str, sources: Sources) -> bool:
    """Return whether the sources pair the name `first` with a word other than `second`."""
    head = words_of(first)[-1:]
    tail = words_of(second)[:1]
    if not head or not tail or any(_are_near(head[0], tail[0], index) for index in sources.indexes):
        return False
    is_continued = {
        candidate
        for index in sources.indexes
        for candidate in index.capitalised.get(head[0].capitalize(), ())
    }
    if True not in is_continued or _is_no_name(second):
        return False
    if sources.has_word(tail[0]):
        return (
            False not in is_continued
            and not _is_ordinary(first)
            and (not _is_ordinary(second) or _is_bound(tail[0], sources))
        )
    return not _is_ordinary(first)


def _is_bound(word: str, sources: Sources) -> bool:
    """Return whether the sources always follow `word` with another capitalised word."""
    return {
        candidate
        for index in sources.indexes
        for candidate in index.capitalised.get(word.capitalize(), ())
    } == {True}


def _are_near(first: str, second: str, index: Index, max_gap: int = _MAX_GAP_WORDS) -> bool:
    """Return whether two words occur close together, or reversed as in "Smith, Jane"."""
    others = index.positions.get(second, [])
    positions = index.positions.get(first, []) if others else []
    return any(
        bisect_left(others, at_word - 1) < bisect_left(others, at_word + max_gap + 2)
        for at_word in positions
    )


def _names(text: str) -> Iterator[_Name]:
    text = _TABLE_HEAD.sub(
        lambda found: " " * (len(found[0]) - 1) + "\n",
        _LABEL.sub(lambda found: " " * (len(found[0]) - 1) + ":", text),
    )
    text = _ELISION.sub(lambda found: " " * len(found[0]), text)
    is_prose = len(text.split(None, _MIN_PROSE_WORDS)) > _MIN_PROSE_WORDS or text.rstrip().endswith(
        (".", "!", "?")
    )
    is_german = is_prose and detect_language(text) == "de"
    run: list[re.Match[str]] = []
    opens = True
    end = 0
    for word in _WORD.finditer(text):
        between = text[end : word.start()]
        end = word.end()
        is_next = bool(run) and (
            between == " "
            or (
                between == ". "
                and (
                    (len(run[-1][0]) == 1 and not (is_german and run[1:]))
                    or run[-1][0].lower() in _TITLES
                )
            )
        )
        if not (is_next and word[0][0].isupper() and len(run) < _MAX_NAME_WORDS):
            if run:
                yield from _name(text, run, opens=opens and is_prose, is_german=is_german)
            run = []
            opens = word.start() == len(between) or not _SENTENCE_ENDS.isdisjoint(between)
        if word[0][0].isupper():
            run.append(word)
    yield from _name(text, run, opens=opens and is_prose, is_german=is_german)


def _name(text: str, run: list[re.Match[str]], *, opens: bool, is_german: bool) -> Iterator[_Name]:
    has_title = False
    # The first word of a German sentence may be an adjective, as in "Neue Maschinen".
    if is_german and opens and len(run) > 1 and run[0][0].lower() not in _TITLES:
        run = run[1:]
    while run and _is_no_name(run[-1][0]):
        run = run[:-1]
    while run and _is_no_name(run[0][0]):
        has_title = run[0][0].lower() in _TITLES
        run = run[1:]
        opens = False
    if not run or not (has_title or len(run) > 1 or not (opens or is_german)):
        return
    start = run[0].start()
    end = run[-1].end()
    # A single word before a colon is a label, as in "Price: 5 EUR".
    if len(run) == 1 and text[end : end + 2].lstrip(" ").startswith(":"):
        return
    line = text[text.rfind("\n", max(0, start - _LINE_CHARS), start) + 1 : end + 1]
    is_alone = "\n" in text and len(line) < _LINE_CHARS and line.strip() == text[start:end]
    yield _Name(
        [word[0] for word in run],
        text[start:end],
        start,
        has_title,
        not has_title and (is_german or is_alone),
    )


# simplemma loads its dictionary on first use, and would do so once for each concurrent caller.
_LEMMATIZER_LOCK = threading.Lock()


def _is_ordinary(word: str) -> bool:
    import simplemma  # noqa: PLC0415 - slow to import

    parts = [part for part in word.split("-") if part[:1].isupper()]
    with _LEMMATIZER_LOCK:
        return all(
            _is_no_name(part) or simplemma.lemmatize(part, lang="en")[:1].islower()
            for part in parts
        )


def _is_no_name(word: str) -> bool:
    words = vocabulary()
    lower = _CONTRACTION.sub("", word.lower())
    known = (
        lower in _NEVER_NAMES
        or lower in COMMON_WORDS
        or lower in words.months
        or lower in words.weekdays
        or lower in words.languages
    )
    if known or fold_word(word) in words.units or fold_word(word) in words.sizes:
        return True
    return word.isupper() or any(char.isdigit() for char in word)


_IDENTIFIER = re.compile(r"`([^`\n]{1,200})`")


def unknown_identifiers(text: str, sources: Sources) -> Iterator[tuple[str, int]]:
    """Yield each identifier in backticks that looks like a wrong copy of a known one.

    For example, `parse_total` is reported if the sources have only `parse_amount`.
    """
    for found in _IDENTIFIER.finditer(text):
        for word in re.findall(r"[^\W\d]\w*", found[1]):
            if not hasattr(builtins, word) and not any(
                word in index.identifiers for index in sources.indexes
            ):
                first = _first_part(word)
                others = (
                    other
                    for index in sources.indexes
                    for other in index.identifiers
                    if other.startswith(first)
                )
                if any(other != first == _first_part(other) for other in others):
                    yield word, found.start()


def _first_part(identifier: str) -> str:
    return re.match(r"_*(?:[A-Z]*[a-z0-9]*)", identifier)[0]  # type: ignore[index]


# --- quotations ---

_QUOTED = re.compile(
    r'(?<![\w"])"(?=[^\s"])([^"]+)"(?!\w)|\u201c([^\u201c\u201d]+)\u201d|«([^«»]+)»'
    r"|\u201e([^\u201c-\u201e]+)[\u201c\u201d]|"
    r"(?<!\w)\u201d(?=[^\s\u201d])([^\u201c\u201d]+)\u201d|»([^«»]+)«|[「『]([^「『」』]+)[」』]"
)
_BLOCK_QUOTE = re.compile(r"(?:^[ ]{0,3}>[^\n]*(?:\n|\Z))+", re.MULTILINE)
_UNSPACED = re.compile("[\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff\u3040-\u30ff\u3400-\u9fff]")
_GAP = re.compile(r"\[?(?:\.\.\.|\. \. \.|…)\]?|\[[^\]]{2,40}\]")
_RESTATED_QUESTION = re.compile(
    r"\b(?:question|query|frage|pregunta)\b[^.\n]{0,12}\Z", re.IGNORECASE
)
_LABEL_BEFORE = re.compile(
    r"\b(?:line(?: item)?|row|column|section|heading|term|titled|label+ed|listed as|under(?: "
    r"the)?)(?: for| as)? \Z"
)
_LABEL_AFTER = re.compile(r" (?:line|row|column|section|heading|figure)\b")
# Words up to this length, such as "of" and "from", stay in lower case even in a title.
_MAX_PARTICLE_CHARS = 4
_NEGATIONS = frozenset(
    (
        "not t never no cannot without neither nor nicht nie niemals kein keine keinen keinem "
        "keiner keines ohne pas jamais sans ni nunca sin non mai senza nao niet geen не нет без"
    ).split()  # "t" is the end of "don't"
)
_MIN_QUOTED_WORDS = 2  # a single quoted word is a term, not a quotation
# The minimum for scripts without spaces: Thai, Lao, Burmese, Khmer, Japanese and Chinese.
_MIN_QUOTED_CHARS = 8


def unsupported_quotations(text: str, sources: Sources) -> Iterator[tuple[str, int, Support]]:
    """Yield ``(quotation, position, support)`` for each quotation not found verbatim.

    `support` is DOUBTFUL if the quotation looks like a title or row label, and NONE otherwise.
    """
    for quoted, start in _quotations(text):
        is_phrase = (
            len(quoted.split()) >= _MIN_QUOTED_WORDS
            or len(_UNSPACED.findall(quoted)) >= _MIN_QUOTED_CHARS
        )
        if not is_phrase or _RESTATED_QUESTION.search(text, max(0, start - 24), start):
            continue
        parts = [words for part in _GAP.split(quoted) if (words := words_of(part))]
        if not any(_is_quoted(parts, index) for index in sources.indexes):
            end = start + len(quoted) + 2
            is_title = (
                all(
                    word[0].isupper() or len(word) <= _MAX_PARTICLE_CHARS
                    for word in _WORD.findall(quoted)
                )
                and quoted[0].isupper()
            )
            is_label = _LABEL_BEFORE.search(text, max(0, start - 24), start) or _LABEL_AFTER.match(
                text, end
            )
            yield (
                quoted,
                start,
                Support.DOUBTFUL
                if is_label or (is_title and quoted[1:] != quoted[1:].lower())
                else Support.NONE,
            )


def _is_quoted(parts: list[list[str]], index: Index) -> bool:
    """Return True if a source contains a quotation, with no negation just before it.

    `parts` holds the words of the quotation, split at its ellipses. The parts must occur in order.
    """
    at = 0
    for number, words in enumerate(parts):
        positions = (
            end
            for first, end in index.find("".join(words), at)
            if number or not _is_negated(index, first, words[0])
        )
        if (found := next(positions, None)) is None:
            return False
        at = found
    return True


def _is_negated(index: Index, position: int, word: str) -> bool:
    if UNCASED.match(word):
        return re.search(rf"[不没未非無]{re.escape(word)}", index.words[position]) is not None
    if not position or index.words[position - 1] not in _NEGATIONS:
        return False
    # Punctuation ends the reach of a negation: "No, we will pay".
    return (
        re.search(
            rf"\b{index.words[position - 1]}\s?[.,;:!?]\W{{1,4}}{re.escape(word)}", index.folded
        )
        is None
    )


def _quotations(text: str) -> Iterator[tuple[str, int]]:
    """Yield ``(text, offset)`` for each double-quoted phrase and Markdown block quote."""
    searched = text if text.isascii() else UNCASED.sub("\0", text)
    for found in _QUOTED.finditer(searched):
        quoted = text[slice(*found.span(found.lastindex or 0))]
        if "\n\n" not in quoted:
            yield quoted, found.start()
    for found in _BLOCK_QUOTE.finditer(text):
        lines = [line.lstrip(" >").strip() for line in found.group().splitlines()]
        yield " ".join(line for line in lines if line), found.start()
