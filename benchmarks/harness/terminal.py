"""Terminal output in 80 columns: paragraphs, tables, percentages and progress."""

from __future__ import annotations

import math
import sys
import textwrap
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager

from agentraft_ray._util.intervals import Estimate

WIDTH = 80
_REPORT_INTERVAL_S = 10.0


def paragraph(text: str, indent: str = "") -> str:
    """Wrap text to the terminal width, indenting every line but the first by `indent`."""
    return textwrap.fill(
        text, WIDTH, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False
    )


def heading(title: str, description: str = "") -> str:
    """Return an underlined title, followed by an optional description."""
    return "\n".join(
        [
            "",
            title,
            "-" * min(WIDTH, len(title)),
            *([paragraph(description), ""] if description else []),
        ]
    )


def table(headers: Sequence[str], rows: Iterable[Sequence[str]], widths: Sequence[int] = ()) -> str:
    """Format a table with the first column aligned left and the others aligned right.

    A row with a single cell spans the whole line. `widths` are minimum widths. Cells are never
    truncated, and a table that is too wide gets narrower gaps between its columns.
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
    """Format a share as a percentage, with more digits for small values."""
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


def share(interval: Estimate) -> str:
    """Format a share and its interval as "9.50% [7.83, 11.5]", or "-" if there is no estimate."""
    if interval.value is None:
        return "-"
    return f"{percent(interval.value)} [{_hundredths(interval.low)}, {_hundredths(interval.high)}]"


@contextmanager
def progress_on(description: str) -> Iterator[Callable[[int, int], None]]:
    """Yield a `(done, total)` callback that reports progress on standard error.

    On a terminal it updates one line in place. Otherwise it prints a line every ten seconds.
    """
    is_terminal = sys.stderr.isatty()
    started = reported_at = time.monotonic()

    def report(done: int, total: int) -> None:
        nonlocal reported_at
        now = time.monotonic()
        if now - reported_at < (0.2 if is_terminal else _REPORT_INTERVAL_S):
            return
        reported_at = now
        left_s = (total - done) * (now - started) / done if done else 0.0
        line = f"{description}: {done:,} of {total:,}, {left_s:,.0f} s left"
        sys.stderr.write(f"\r{line:<{WIDTH - 1}}" if is_terminal else f"{line}\n")
        sys.stderr.flush()

    yield report
    if is_terminal and reported_at > started:
        sys.stderr.write(f"\r{'':<{WIDTH - 1}}\r")
        sys.stderr.flush()
