"""What programs print for people, in 80 columns: paragraphs, tables, shares with their intervals,
and what is under way meanwhile.
"""

from __future__ import annotations

import math
import sys
import textwrap
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from agentraft_ray.verifier.calibration._measurement import Proportion

__all__ = [
    "WIDTH",
    "Interval",
    "heading",
    "paragraph",
    "percent",
    "progress_on",
    "share",
    "table",
    "wilson",
]

WIDTH = 80
_TOLD_EVERY_S = 10.0


class Interval(NamedTuple):
    """An estimate of what counts tell, and where the truth lies at the level of 95 %."""

    estimate: float
    low: float
    high: float


def wilson(hits: int, of: int) -> Interval:
    """The share of `hits` with Wilson's interval; with none of N the upper end is about 3.8 / N."""
    found = Proportion(hits, of)
    return Interval(math.nan if found.rate is None else found.rate, found.low, found.high)


def paragraph(text: str, indent: str = "") -> str:
    """Text in lines that fit; `indent` stands before all but the first."""
    return textwrap.fill(
        text, WIDTH, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False
    )


def heading(title: str, what: str = "") -> str:
    """A title with a line under it, and what is shown below it."""
    return "\n".join(
        ["", title, "-" * min(WIDTH, len(title)), *([paragraph(what), ""] if what else [])]
    )


def table(headers: Sequence[str], rows: Iterable[Sequence[str]], widths: Sequence[int] = ()) -> str:
    """Columns under their heads, the first to the left, the others to the right; a row of one text
    may take the whole line.

    `widths` are least widths. No cell is ever cut: a table that is too wide for the line gets less
    room between its columns.
    """
    rows = [tuple(row) for row in rows]
    full = [tuple(headers), *(row for row in rows if len(row) > 1)]
    wide = [
        max([*widths[at : at + 1], *(len(row[at]) for row in full)]) for at in range(len(headers))
    ]
    gap = "  " if sum(wide) + 2 * (len(wide) - 1) <= WIDTH else " "

    def line(row: Sequence[str]) -> str:
        if len(row) == 1:
            return row[0]
        return gap.join(
            cell.rjust(width) if at else cell.ljust(width)
            for at, (cell, width) in enumerate(zip(row, wide, strict=True))
        )

    return "\n".join(line(row).rstrip() for row in [headers, *rows])


def percent(value: float) -> str:
    """A share for people: enough digits to see it."""
    return "-" if math.isnan(value) else f"{_hundredths(value)}%"


def _hundredths(value: float) -> str:
    if value in {0, 1}:
        return f"{100 * value:.0f}"
    if value >= 0.9995 or value < 1e-6:
        return ">99.9" if value > 0.5 else "<0.0001"
    return (
        f"{100 * value:.1f}"
        if value >= 0.0995
        else f"{100 * value:.2f}"
        if value >= 0.00995
        else f"{100 * value:.2g}"
    )


def share(interval: Interval) -> str:
    """A share with its interval, "9.50% [7.83, 11.5]"; a dash where there was nothing to estimate."""
    if math.isnan(interval.estimate):
        return "-"
    return (
        f"{percent(interval.estimate)} [{_hundredths(interval.low)}, {_hundredths(interval.high)}]"
    )


@contextmanager
def progress_on(what: str) -> Iterator[Callable[[int, int], None]]:
    """A function of (made, total) that says on standard error how far it is: in place on a
    terminal, else a line now and then.
    """
    is_terminal = sys.stderr.isatty()
    started = told = time.monotonic()

    def tell(made: int, total: int) -> None:
        nonlocal told
        now = time.monotonic()
        if now - told < (0.2 if is_terminal else _TOLD_EVERY_S):
            return
        told = now
        left_s = (total - made) * (now - started) / made if made else 0.0
        line = f"{what}: {made:,} of {total:,}, {left_s:,.0f} s left"
        sys.stderr.write(f"\r{line:<{WIDTH - 1}}" if is_terminal else f"{line}\n")
        sys.stderr.flush()

    yield tell
    if is_terminal and told > started:
        sys.stderr.write(f"\r{'':<{WIDTH - 1}}\r")
        sys.stderr.flush()
