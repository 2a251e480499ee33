"""Formatting of counts and costs as text, and of tables as HTML for notebooks.

Every value is escaped, because it may come from a model or a customer.
"""

import html
import sys
from collections.abc import Iterable, Sequence

from agentraft_ray.taxonomy import CostView

_MAX_CELL_CHARS = 500
_STYLE = 'style="text-align: left; vertical-align: top; white-space: pre-wrap"'


def in_notebook() -> bool:
    """Return True in a Jupyter kernel."""
    ipython = sys.modules.get("IPython")
    return ipython is not None and hasattr(ipython.get_ipython(), "kernel")


def format_count(number: int, singular: str, plural: str = "") -> str:
    """Format a number and the words that agree with it. The default plural adds an "s".

    >>> format_count(1_200, "row"), format_count(1, "row is", "rows are")
    ('1,200 rows', '1 row is')
    """
    if number == 1:
        return f"1 {singular}"
    return f"{number:,} {plural or singular + 's'}"


def price_text(cost: CostView) -> str:
    """Format the price of a cost. The monitor's `money` function uses the same format.

    >>> [price_text(CostView(usd=None, usd_at_least=known)) for known in (0.25, 0)]
    ['at least $0.2500', 'unknown price']
    """
    known = cost.usd_at_least
    text = f"${known:,.{4 if 0 < known < 1 else 2}f}"
    if cost.usd is None:
        return f"at least {text}" if known else "unknown price"
    return text


def cost_text(cost: CostView, *, is_estimated: bool = False) -> str:
    """Format a cost as dollars and tokens.

    >>> [cost_text(cost) for cost in (CostView(1200, 0.0031), CostView(5, None), CostView(0, 12.5))]
    ['$0.0031, 1,200 tokens', 'unknown price, 5 tokens', '$12.50']
    """
    text = price_text(cost) + (f", {cost.tokens:,} tokens" if cost.tokens else "")
    return f"{text} (partly estimated)" if is_estimated else text


def duration_text(seconds: float) -> str:
    """Format a duration, such as "45s", "2m05s" or "3h20m"."""
    minutes, rest = divmod(round(seconds), 60)
    if minutes >= 60:
        return f"{minutes // 60}h{minutes % 60:02}m"
    if minutes:
        return f"{minutes}m{rest:02}s"
    return f"{rest}s"


def html_table(columns: Sequence[str], rows: Iterable[Iterable[object]], caption: str = "") -> str:
    """Return an HTML table with a header row, or "" if there are no rows."""
    body = [_row(_cell("td", value) for value in row) for row in rows]
    return _table(caption, [_row(_cell("th", name) for name in columns), *body]) if body else ""


def html_facts(facts: Iterable[tuple[str, object]]) -> str:
    """Return an HTML table of names and values, omitting values that are None or ""."""
    shown = [
        (name, value)
        for name, value in facts
        if value is not None and not (isinstance(value, str) and not value)
    ]
    return _table("", [_row([_cell("th", name), _cell("td", value)]) for name, value in shown])


def _table(caption: str, rows: Iterable[str]) -> str:
    title = _cell("caption", caption) if caption else ""
    # Jupyter would otherwise typeset the text between two dollar signs as math.
    return f'<table class="tex2jax_ignore mathjax_ignore">{title}{"".join(rows)}</table>'


def _row(cells: Iterable[str]) -> str:
    return f"<tr>{''.join(cells)}</tr>"


def _cell(tag: str, value: object) -> str:
    text = "" if value is None else str(value)
    shown = text if len(text) <= _MAX_CELL_CHARS else f"{text[:_MAX_CELL_CHARS]}…"
    return (
        f"<{tag} {_STYLE}>{html.escape(shown.encode(errors='backslashreplace').decode())}</{tag}>"
    )
