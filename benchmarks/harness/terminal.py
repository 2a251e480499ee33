"""Terminal output in 80 columns: paragraphs, tables, percentages and progress."""

import io
import math
import textwrap
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager

from rich.console import Console
from rich.table import Table

from agentraft_ray._util.intervals import Estimate
from agentraft_ray._util.terminal import ProgressLine

WIDTH = 80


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


def table(
    headers: Sequence[str], rows: Iterable[Sequence[str]], *, min_width: int | None = None
) -> str:
    """Format a table with the first column aligned left and the others aligned right.

    `min_width` applies to each column but the first. If the table is too wide, its cells wrap.
    """
    grid = Table(box=None, pad_edge=False, show_header=any(headers))
    grid.add_column(headers[0], overflow="fold")
    for header in headers[1:]:
        grid.add_column(header, justify="right", overflow="fold", min_width=min_width)
    for row in rows:
        grid.add_row(*row)
    text = io.StringIO()
    Console(file=text, width=WIDTH, color_system=None, markup=False, emoji=False).print(grid)
    return "\n".join(line.rstrip() for line in text.getvalue().splitlines())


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
    """Yield a `(done, total)` callback that reports progress on standard error."""
    line, started = ProgressLine(), time.monotonic()

    def report(done: int, total: int) -> None:
        left_s = (total - done) * (time.monotonic() - started) / done if done else 0.0
        line.update(f"{description}: {done:,} of {total:,}, {left_s:,.0f} s left", done, total)

    try:
        yield report
    finally:
        line.erase()
