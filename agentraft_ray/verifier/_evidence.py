"""Splits an output into sentences, and indexes the lines of its sources."""

import functools
import itertools
import re
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from agentraft_ray._files.file import FILE_TYPES
from agentraft_ray._values.content import leaves, parse_if_json, render, windows
from agentraft_ray.verifier._base import VerifyInput
from agentraft_ray.verifier._selection import SearchIndex
from agentraft_ray.verifier._terms import CAMEL_CASE, WORD, stem, terms, words
from agentraft_ray.verifier.grounding._verifier import given_to

_MAX_LINE_CHARS = 500
_MAX_LABEL_KEYS = 3
_MAX_FIELD_CHARS = 40
_MIN_RECORD_FIELDS = 3
_CACHED_INDEXES = 8
_CACHED_TEXTS = 32
_FLAGS = {"yes": True, "true": True, "no": False, "false": False}

_LINE = re.compile(r"[^\n\r]+")
_LIST_MARKER = re.compile(r"\s*(?:(?:[-*•>#]+|\d{1,2}[.)])\s+)*")
_SENTENCE_END = re.compile(r"(?<![.!?])[.!?]++[\"”’')\]*]*+\s+|[。！？।؟]\s*")
_ABBREVIATION = re.compile(
    r"(?<![\w'’])(?:[^\W\d]|[A-Z][a-z]|Mrs|Prof|Sen|Rep|Gov|Gen|Sgt|Sra|Mme|vs|ca|bzw|approx)\Z"
)
_ORDINAL = re.compile(r"(?:\b(?:am|vom|zum|dem|den|der|bis|ab|im) |^)\d{1,2}\Z", re.IGNORECASE)


class Sentence(NamedTuple):
    """A sentence of an output.

    Attributes:
        text: The sentence. For an output that is a record, ``key: value``.
        start: Offset of the first character in the output. 0 for a record.
        end: Offset after the last character. 0 for a record.
        path: The path of the value in a record.
    """

    text: str
    start: int = 0
    end: int = 0
    path: str = ""


def sentences(output: Any) -> list[Sentence]:
    """Return the sentences of a text, or one sentence for each value of a record.

    List markers and lines without words are omitted.

    >>> [sentence[:3] for sentence in sentences("Dr. Lee paid. Thanks!")]
    [('Dr. Lee paid.', 0, 13), ('Thanks!', 14, 21)]
    >>> [sentence.text for sentence in sentences({"city": "Oslo", "isPaid": False})]
    ['city: Oslo', 'is paid: no']
    """
    data = parse_if_json(output)
    if isinstance(data, str):
        return list(_split(data))
    return [
        Sentence(line, path=path)
        for path, leaf in leaves(data)
        if leaf is not None
        for line in _lines(_label(path), _text(leaf))
    ]


class Evidence(SearchIndex):
    """A search index of the sources, with one line per sentence or record field.

    Attributes:
        flags: The last key and the value of each field that is true, false or null.
        is_record: Whether a large part of the sources consists of short fields.
    """

    def __init__(self, values: Iterable[tuple[str, str | bool | None]]) -> None:
        super().__init__()
        self.flags: list[tuple[str, bool | None]] = []
        fields = 0
        for path, value in dict.fromkeys(values):
            label = _label(path)
            flag = _FLAGS.get(value.lower(), value) if isinstance(value, str) else value
            if label and not isinstance(flag, str):
                self.flags.append((path.rstrip(".").rpartition(".")[2].partition("[")[0], flag))
            text = _text(value)
            fields += bool(label) and len(text) <= _MAX_FIELD_CHARS
            # Prose may write the key TakeOut as "takeout".
            compounds = [stem(first + second) for first, second in itertools.pairwise(words(label))]
            for line, stems in (_cached_lines if len(text) > _MAX_LINE_CHARS else _stemmed_lines)(
                label, text
            ):
                self.add(line, stems, compounds)
                compounds = []
        self.is_record = fields >= max(_MIN_RECORD_FIELDS, len(self.lines) / 4)

    @staticmethod
    def of(request: VerifyInput) -> Evidence:
        """Index the request's goals, inputs, earlier outputs and tool results."""
        return Evidence.of_sources(given_to(request))

    @staticmethod
    def of_sources(sources: Iterable[Any]) -> Evidence:
        """Return the index of texts and records. The latest indexes are cached."""
        return _cached_index(
            tuple(value for source in sources if source is not None for value in _values(source))
        )


def _stemmed_lines(label: str, text: str) -> list[tuple[str, list[str]]]:
    return [(line, terms(line)) for line in _lines(label, text)]


# Lines are cached separately, because a document recurs with different goals and tool results.
_cached_lines = functools.lru_cache(maxsize=_CACHED_TEXTS)(_stemmed_lines)
_cached_index = functools.lru_cache(maxsize=_CACHED_INDEXES)(Evidence)


def _values(source: Any) -> Iterator[tuple[str, str | bool | None]]:
    """Yield the path and value of each leaf, including the leaves of JSON text within a record."""
    for path, outer in leaves(source):
        for inner, leaf in leaves(parse_if_json(outer)):
            yield (
                f"{path}.{inner}",
                leaf if leaf is None or isinstance(leaf, bool) else _text(leaf),
            )


@functools.lru_cache(maxsize=4_096)
def _label(path: str) -> str:
    """Convert a field path to words.

    For example, ``order.lineItems[0].unit_price`` becomes ``order line items #1 unit price``.
    """
    keys = " ".join([key for key in path.split(".") if key][-_MAX_LABEL_KEYS:])
    numbered = re.sub(r"\[(\d+)\]", lambda index: f" #{int(index[1]) + 1}", keys)
    return " ".join(CAMEL_CASE.sub(" ", numbered).replace("_", " ").lower().split())


def _text(leaf: Any) -> str:
    if leaf is None or isinstance(leaf, bool):
        return {None: "unknown", True: "yes", False: "no"}[leaf]
    return render(leaf) if isinstance(leaf, (str, *FILE_TYPES)) else render(leaf).strip('"')


def _lines(label: str, text: str) -> list[str]:
    found = [sentence.text for sentence in _split(text)]
    return [f"{label}: {found[0]}", *found[1:]] if label and found else found


def _split(text: str) -> Iterator[Sentence]:
    for line in _LINE.finditer(text):
        marker = _LIST_MARKER.match(text, line.start(), line.end())
        start = marker.end() if marker else line.start()
        for end in _SENTENCE_END.finditer(text, start, line.end()):
            if _ends_sentence(text, start, end):
                yield from _trim_span(text, start, end.end())
                start = end.end()
        yield from _trim_span(text, start, line.end())


def _ends_sentence(text: str, start: int, end: re.Match[str]) -> bool:
    if end[0][0] != ".":
        return not text[end.end() : end.end() + 1].islower() or end[0][1:].isspace()
    before = text[max(start, end.start() - 12) : end.start()]
    is_continued = text[end.end() : end.end() + 1].islower() and not before.endswith(" ")
    return not (is_continued or _ABBREVIATION.search(before) or _ORDINAL.search(before))


def _trim_span(text: str, start: int, end: int) -> Iterator[Sentence]:
    """Yield a span without surrounding spaces, in several parts if it is very long."""
    for part in windows(text[start:end], _MAX_LINE_CHARS, 0):
        if WORD.search(part):
            first = start + len(part) - len(part.lstrip())
            yield Sentence(part.strip(), first, first + len(part.strip()))
        start += len(part)
