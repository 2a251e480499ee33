"""Tables and progress bars for terminals and pipes, rendered with rich.

Text may come from a model or a customer. It is never parsed as markup, and its control characters
are written as code points.

rich is slow for very long tables, and installs Pygments, but making it optional would need a second
renderer.
"""

# rich is imported on first use, because most processes never display anything.
# ruff: noqa: PLC0415

import contextlib
import io
import math
import os
import re
import sys
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from agentraft_ray._util.untrusted_text import format_code_point, replace_hidden

if TYPE_CHECKING:
    from rich.live import Live


_BAR_WIDTH = 12
_TERMINAL_S = 0.5  # The interval between updates on a terminal.
_PLAIN_S = 10.0  # The interval between lines in a file or pipe.


def one_line(text: str) -> str:
    """Return a text on one line, with control and direction characters written as code points."""
    return replace_hidden(re.sub(r"\r?\n|\t", " ", text), format_code_point).replace("\n", " ")


def print_highlighted(text: str, language: str) -> None:
    """Print a text in the colours of its syntax. Its control characters must be escaped."""
    from rich.console import Console
    from rich.syntax import Syntax

    colored = Syntax(text, language, theme="ansi_light").highlight(text)
    Console().print(colored, soft_wrap=True, end="")


def table_text(rows: Iterable[Sequence[object]], styles: Mapping[str, str] | None = None) -> str:
    """Return rows in aligned columns.

    Cells are never wrapped or truncated, so that ids can be copied and rows can be searched.

    Args:
        rows: Rows of equal length, including any headings. None is an empty cell.
        styles: The rich style of each cell text, such as ``{"failed": "red"}``. Without styles,
            the result contains no escape sequences.
    """
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    def cell(value: object) -> Text:
        text = one_line("" if value is None else str(value))
        return Text(text, (styles or {}).get(text, ""))

    table = Table.grid(padding=(0, 2))
    output = io.StringIO()
    # rich renders one tall row much faster than many rows.
    table.add_row(*(Text("\n").join(map(cell, column)) for column in zip(*rows, strict=True)))
    Console(
        file=output,
        width=sys.maxsize,
        color_system="standard",
        force_terminal=False,
        force_jupyter=False,
    ).print(table)
    return "\n".join(line.rstrip() for line in output.getvalue().splitlines())


def stderr_is_terminal() -> bool:
    """Return True if standard error is a terminal. A program's own stream may lack `isatty`."""
    return hasattr(sys.stderr, "isatty") and sys.stderr.isatty()


class ProgressLine:
    """A progress bar and a line of text on standard error.

    If standard error is not a terminal, or NO_COLOR or TERM=dumb is set, only the text is written,
    in whole lines and without control characters.
    """

    def __init__(self) -> None:
        wants_plain = os.environ.get("NO_COLOR") or os.environ.get("TERM") in {
            None,
            "dumb",
            "unknown",
        }
        self._live = None if wants_plain or not stderr_is_terminal() else _live_display()
        self._shown_at = time.monotonic() if self._live is None else -math.inf

    def update(self, text: str, done: int, total: int | None) -> None:
        """Show the progress, unless it was shown very recently. An unknown total has no bar."""
        if time.monotonic() - self._shown_at >= (_PLAIN_S if self._live is None else _TERMINAL_S):
            self._show(text, done, total)

    def end(self, text: str, done: int, total: int | None) -> None:
        """Show the final progress and end the line."""
        self._show(text, done, total)
        if self._live is not None:
            self._live.transient = False
            self._live.stop()

    def erase(self) -> None:
        """Clear the line so that a message can be printed. The next update redraws it."""
        if self._live is not None:
            self._live.stop()

    def _show(self, text: str, done: int, total: int | None) -> None:
        self._shown_at = time.monotonic()
        if self._live is None:
            with contextlib.suppress(OSError):  # A log on a full disk must not stop the work.
                print(one_line(text), file=sys.stderr, flush=True)
            return
        from rich.progress_bar import ProgressBar
        from rich.table import Table
        from rich.text import Text

        bar = [] if total is None else [ProgressBar(total, done, width=_BAR_WIDTH)]
        line = Table.grid(padding=(0, 1))
        line.add_row(*bar, Text(one_line(text), no_wrap=True))
        self._live.start()
        # rich hides the cursor until `stop`, which a killed process never reaches.
        self._live.console.show_cursor()
        self._live.update(line, refresh=True)


def _live_display() -> Live:
    """Return a display that starts no thread and leaves the program's streams unchanged."""
    from rich.console import Console
    from rich.live import Live

    return Live(
        console=Console(stderr=True, force_jupyter=False),
        auto_refresh=False,
        transient=True,
        redirect_stdout=False,
        redirect_stderr=False,
    )


def with_progress[T](title: str, items: Sequence[T]) -> Iterator[T]:
    """Yield the items, and show how many have been taken."""
    bar = ProgressLine()
    try:
        for done, item in enumerate(items):
            bar.update(f"{title}: {done:,} of {len(items):,}", done, len(items))
            yield item
    finally:
        bar.erase()
