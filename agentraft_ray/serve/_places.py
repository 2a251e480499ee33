"""Locates a field in the text layer of a PDF. The result is used only for display.

A line scores the rarity (inverse document frequency) of each value that it contains. Everything
here blocks, and the module needs the extra ``files``.
"""

import contextlib
import datetime as dt
import math
import re
import threading
import unicodedata
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from decimal import Decimal
from typing import Any, NamedTuple

import pypdfium2
from cachetools import LRUCache, cached

from agentraft_ray._files.decoders import open_pdf
from agentraft_ray._files.file import File, open_document
from agentraft_ray._files.pages import page_numbers

Box = tuple[float, float, float, float]
"""The left, top, right and bottom edges, as shares of the displayed page."""

_MIN_LEAD = 1.0  # The best line must be this much rarer than the next, as a natural logarithm.
_NEIGHBOR_WEIGHT = 0.4  # The cells of a row may wrap.
_MAX_WORDS = 4  # A long value wraps too.
_MIN_CELLS = 2
_CACHED_LINES = 200_000
_GRID = 100_000  # PDFium converts positions to whole pixels.
_NUMBER = re.compile(r"-?\d{1,30}(?:\.\d{1,30})?")
_DAY_ORDERS = ("%d %m", "%m %d", "%-d %-m", "%-m %-d", "%d %b", "%b %d", "%-d %b", "%b %-d")


class Line(NamedTuple):
    """A line of text. `page` is an index into the pages of the file or part."""

    page: int
    box: Box
    words: str


def find_line(file: File, values: Sequence[str], row: Sequence[str], label: str) -> Line | None:
    """Return the line that clearly matches a field best, or None.

    Args:
        file: A PDF.
        values: The candidates for the field.
        row: The other cells of the field's row.
        label: The field's name, which decides between lines that have the value. In a table,
            it is a header far from the row, and is ignored.
    """
    lines = _extract_lines(file)
    own = _matches(lines, values)
    cells = [_matches(lines, [cell]) for cell in set(row)]
    scores = defaultdict[int, float](float)
    for matches in (own, *(cells or [_matches(lines, [label]) & own])):
        for at in {at + step for at in matches for step in (-1, 0, 1)}:
            weight = 1 if at in matches else _NEIGHBOR_WEIGHT
            scores[at] += weight * math.log(1 + len(lines) / len(matches))
    least = max(scores.values(), default=0) - _MIN_LEAD
    best = [
        at
        for at, score in scores.items()
        if score > least and any(at in matches for matches in (own, *cells))
    ]
    if len(best) == 1 and (best[0] in own or sum(best[0] in it for it in cells) >= _MIN_CELLS):
        return lines[best[0]]
    return None


def _matches(lines: Sequence[Line], values: Iterable[str]) -> set[int]:
    forms = {_words(form) for value in values for form in _spellings(value)} - {_words("")}
    return {at for form in forms for at, line in enumerate(lines) if form in line.words}


def _words(text: str) -> str:
    """Return the words and digit groups of a text, each between spaces."""
    words = re.findall(r"\d+|[^\W\d_]+", unicodedata.normalize("NFKC", text).casefold())
    return f" {' '.join(words)} "


def _spellings(value: str) -> Iterator[str]:
    if _NUMBER.fullmatch(value):
        number = Decimal(value).normalize()
        for places in range(least := max(0, -int(number.as_tuple().exponent)), max(least, 4) + 1):
            yield from (f"{number:.{places}f}", f"{number:,.{places}f}")
    else:
        with contextlib.suppress(ValueError):
            day = dt.date.fromisoformat(value)
            for order in (*_DAY_ORDERS, *(it.replace("b", "B") for it in _DAY_ORDERS)):
                yield from (day.strftime(f"{order} %Y"), day.strftime(f"{order} %y"))
    yield " ".join(value.split()[:_MAX_WORDS])


@cached(
    LRUCache(_CACHED_LINES, lambda lines: len(lines) + 1),
    lambda file: file.digest,
    condition=threading.Condition(),
)
def _extract_lines(file: File) -> list[Line]:
    lines: list[Line] = []
    with open_document(file) as stream, open_pdf(stream, repr(file)) as document:
        for index, number in enumerate(page_numbers(file)):
            with document.locked_page(number - 1) as page:
                lines += _join_pieces(list(_pieces(page, index)))
    return lines


def _pieces(page: Any, index: int) -> Iterator[Line]:
    """Yield the visible runs of text, which are often the single cells of a table."""
    displayed = pypdfium2.PdfPosConv(page, (0, 0, _GRID, _GRID, 0))
    with contextlib.closing(page.get_textpage()) as layer:
        # PDFium counts UTF-16 code units.
        text = re.sub("[\U00010000-\U0010ffff]", "__", layer.get_text_range(errors="replace"))
        for found in re.finditer(r"\S(?:[^\r\n]*\S)?", text):
            corners: list[Box] = []
            for end in (found.start(), found.end() - 1):
                if (at := pypdfium2.raw.FPDFText_GetCharIndexFromTextIndex(layer, end)) >= 0:
                    left, bottom, right, top = layer.get_charbox(at, loose=True)
                    x, y = displayed.to_bitmap(left, top)
                    far_x, far_y = displayed.to_bitmap(right, bottom)
                    corners.append((x / _GRID, y / _GRID, far_x / _GRID, far_y / _GRID))
            if corners and min((box := _around(corners))[2:]) > 0 and max(box[:2]) < 1:
                yield Line(index, box, found[0])


def _join_pieces(pieces: list[Line]) -> Iterator[Line]:
    """Join the pieces of a page that are side by side, also if the text is turned sideways."""
    width, height = (sum(it.box[axis + 2] - it.box[axis] for it in pieces) for axis in (0, 1))
    along, across = (0, 1) if width >= height else (1, 0)

    def middle(piece: Line) -> float:
        return (piece.box[across] + piece.box[across + 2]) / 2

    rows: list[list[Line]] = []
    for piece in sorted(pieces, key=middle):
        if not rows or middle(piece) > rows[-1][0].box[across + 2]:
            rows.append([])
        rows[-1].append(piece)
    for row in rows:
        text = " ".join(it.words for it in sorted(row, key=lambda it: it.box[along]))
        yield Line(row[0].page, _around([it.box for it in row]), _words(text))


def _around(boxes: Sequence[Box]) -> Box:
    xs, ys = ([edge for box in boxes for edge in box[axis::2]] for axis in (0, 1))
    return min(xs), min(ys), max(xs), max(ys)
