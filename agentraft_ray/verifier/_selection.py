"""Selects the evidence that a judge sees when its sources exceed its context."""

import functools
import heapq
import itertools
import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from agentraft_ray.verifier._terms import content_terms, terms

_GAP = " [...] "
_BREAKS = ("\n\n", "}", ". ", "。", "\n", ", ", " ")  # in the order of preference
_COVERED_WEIGHT = 0.25  # the weight of a word that an already selected line contains
_MIN_MATCHES = 40
_CHARS_PER_MATCH = 600
_MAX_CANDIDATES = 1_000
_PASSAGE_CHARS = (400, 200, 50)
_MIN_PASSAGES = 2  # A selection uses the longest passages of which this many fit.
_CACHED_INDEXES = 16


class SearchIndex:
    """Lines of text, which can be searched by their words.

    Attributes:
        lines: The lines, in the order of the sources.
        terms: The stems of each line.
        postings: For each stem, the positions of the lines that contain it.
    """

    def __init__(self) -> None:
        self.lines: list[str] = []
        self.terms: list[list[str]] = []
        self.postings: dict[str, list[int]] = {}

    def add(self, line: str, stems: list[str], synonyms: Iterable[str] = ()) -> None:
        """Append a line, which a search for its `stems` or `synonyms` finds."""
        for term in {*stems, *synonyms}:
            self.postings.setdefault(term, []).append(len(self.lines))
        self.lines.append(line)
        self.terms.append(stems)

    def weight(self, term: str) -> float:
        """Return the inverse document frequency of a stem among the lines."""
        return math.log(1 + len(self.lines) / (1 + len(self.postings.get(term, ()))))

    def rank(self, wanted: Iterable[str], max_candidates: int = _MIN_MATCHES) -> Iterator[int]:
        """Yield the positions of the lines that share stems with `wanted`, best first.

        Rare stems count more, and stems that an already yielded line contains count less.
        """
        weights = {term: self.weight(term) for term in wanted if term in self.postings}
        shared: dict[int, list[str]] = defaultdict(list)
        for term in weights:
            for at in self.postings[term]:
                shared[at].append(term)

        def gain(at: int) -> float:
            return sum(weights[term] for term in shared[at]) / math.sqrt(
                math.sqrt(len(self.terms[at]) + 10)
            )

        candidates = sorted(shared, key=gain, reverse=True)[:max_candidates]
        # Gains only decrease, so the top line is the best if its stored gain is current.
        heap = [(-gain(at), order, at) for order, at in enumerate(candidates)]
        while heap:
            stored, order, best = heapq.heappop(heap)
            if (current := -gain(best)) != stored:
                heapq.heappush(heap, (current, order, best))
                continue
            yield best
            for term in shared[best]:
                weights[term] *= _COVERED_WEIGHT

    def choose(
        self, query: str, max_chars: int, gap_chars: int, first: Iterable[int] = ()
    ) -> list[int]:
        """Return the sorted positions of the lines that are most relevant to `query`.

        After the lines in `first` come the best matches, their neighbours, both ends and then the
        other lines. Each line takes its length plus `gap_chars`. One line is always chosen.
        """
        count = max(_MIN_MATCHES, max_chars // _CHARS_PER_MATCH)
        ranked = list(itertools.islice(self.rank(content_terms(query), _MAX_CANDIDATES), count))
        neighbours = [near for at in ranked for near in (at + 1, at - 1)]
        positions = range(len(self.lines))
        chosen: list[int] = []
        for at in dict.fromkeys(
            [*first, *ranked, *neighbours, 0, len(positions) - 1, *positions[:max_chars]]
        ):
            if at in positions and (len(self.lines[at]) + gap_chars <= max_chars or not chosen):
                chosen.append(at)
                max_chars -= len(self.lines[at]) + gap_chars
        return sorted(chosen)


class SelectedTexts(NamedTuple):
    """The selected part of each text, and the number of characters that were left out."""

    texts: list[str]
    omitted_chars: int


def select_evidence(groups: Sequence[Sequence[str]], query: str, max_chars: int) -> SelectedTexts:
    """Return all texts if they fit, and otherwise their passages that best match `query`.

    Each group gets an equal share of `max_chars`, and the space that it does not need goes to the
    others. A long retrieval therefore never displaces a short policy. Gaps are marked, and a text
    without a selected passage becomes "".

    >>> text = "Nothing happened. " * 50 + "The fee is 9 EUR."
    >>> select_evidence([["Be brief."], [text]], "Which fee?", 60).texts[1].endswith("9 EUR.")
    True
    """
    sizes = [sum(map(len, group)) for group in groups]
    selected = [SelectedTexts(list(group), 0) for group in groups]
    for done, at in enumerate(sorted(range(len(groups)), key=sizes.__getitem__)):
        share = max(0, max_chars) // (len(groups) - done)
        if sizes[at] > share:
            selected[at] = _select_passages(tuple(groups[at]), query, share)
        max_chars -= sum(map(len, selected[at].texts))
    return SelectedTexts(
        [text for group in selected for text in group.texts],
        sum(group.omitted_chars for group in selected),
    )


def _select_passages(texts: tuple[str, ...], query: str, max_chars: int) -> SelectedTexts:
    fitting = (size for size in _PASSAGE_CHARS if size * _MIN_PASSAGES <= max_chars)
    index, spans = _passages(texts, next(fitting, _PASSAGE_CHARS[-1]))
    parts = [""] * len(texts)
    ends = [0] * len(texts)
    kept = 0
    # Short texts stay whole, and take half of the space at most.
    short_chars = max_chars // (2 * len(texts)) - len(_GAP)
    short = [at for at, (number, _, _) in enumerate(spans) if 0 < len(texts[number]) <= short_chars]
    if max_chars:
        for at in index.choose(query, max_chars, len(_GAP), short):
            number, start, end = spans[at]
            parts[number] += (_GAP if start > ends[number] else "") + index.lines[at]
            ends[number] = end
            kept = kept + end - start
    marked = [
        part + (_GAP if 0 < end < len(text) else "")
        for part, end, text in zip(parts, ends, texts, strict=True)
    ]
    return SelectedTexts(marked, sum(map(len, texts)) - kept)


@functools.lru_cache(maxsize=_CACHED_INDEXES)
def _passages(texts: tuple[str, ...], size: int) -> tuple[SearchIndex, list[tuple[int, int, int]]]:
    """Return an index of passages, and the text number, start and end of each passage."""
    index = SearchIndex()
    spans = []
    for number, text in enumerate(texts):
        for start, end in _spans(text, size):
            index.add(text[start:end], terms(text[start:end]))
            spans.append((number, start, end))
    return index, spans


def _spans(text: str, size: int) -> Iterator[tuple[int, int]]:
    """Yield spans of up to `size` characters, which end at a sentence or line where possible."""
    start = 0
    while len(text) - start > size:
        cuts = (text.rfind(mark, start + size // 4, start + size) for mark in _BREAKS)
        end = next((at + 1 for at in cuts if at >= 0), start + size)
        yield start, end
        start = end
    yield start, len(text)
