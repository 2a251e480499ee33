"""Formatting of costs as text, and of tables as HTML for notebooks.

Every value is escaped, because it may come from a model or a customer.
"""

from __future__ import annotations

import html
from collections.abc import Iterable, Sequence

from agentraft_ray.taxonomy import Cost

__all__ = ["cost_text", "html_facts", "html_table"]

_MAX_CELL_CHARS = 500
_STYLE = 'style="text-align: left; vertical-align: top; white-space: pre-wrap"'


def cost_text(cost: Cost) -> str:
    """Format a cost as dollars and tokens.

    >>> [cost_text(cost) for cost in (Cost.of(1200, 0.0031), Cost.of(5, None), Cost.of(0, 12.5))]
    ['$0.0031, 1,200 tokens', '5 tokens, price unknown', '$12.50']
    """
    usd = f"${cost.usd_at_least:,.{2 if cost.usd_at_least >= 1 or not cost.usd_at_least else 4}f}"
    tokens = f"{cost.tokens:,} tokens"
    if cost.usd is None:
        return f"at least {usd}, {tokens}" if cost.usd_at_least else f"{tokens}, price unknown"
    return f"{usd}, {tokens}" if cost.tokens else usd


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
