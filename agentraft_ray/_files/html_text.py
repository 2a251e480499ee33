"""Converts the HTML of a mail to Markdown. The module needs the extra ``files``.

This module lays out table rows itself, because markdownify and html-to-markdown flatten a table
inside a layout table, and inscriptis moves cells after a span. Style sheets are not evaluated, so
hidden text is kept.
"""

import contextlib
import re
import textwrap
from collections import Counter
from collections.abc import Iterator
from typing import Any

from markdownify import MarkdownConverter
from selectolax.lexbor import LexborHTMLParser

_MAX_COLUMNS = 100  # A cell spans no further, so that a small mail cannot become a huge text.
# Each enclosing quotation or list adds a prefix to every line. Real mail shrinks instead.
_MAX_GROWTH = 4
_SPARE_CHARS = 200
_STRUCK = "_struck"  # The mark in `parent_tags` of an element that strikes out all of its lines.
_TABLE_PARTS = ("tbody", "tfoot", "thead", "tr")  # Their text is in their cells.
# markdownify would join the words of these elements to their neighbors.
_BLOCKS = frozenset(
    "address aside button center details fieldset figure footer form header legend main nav option "
    "summary textarea title".split()
)
# Their marks would divide numbers and phrases, as in "**12**.50".
_UNMARKED = ["b", "code", "em", "i", "kbd", "samp", "strong"]
_BLOCK_STYLE = re.compile(r"display\s*:\s*(?:block|flex|grid|table)")
_PRE_STYLE = re.compile(r"white-space\s*:\s*pre")
_INVISIBLE = r"[\u00ad\u034f\u200b\u200c\ufeff]"
# Padding fills inbox previews. Without the lookbehind, the search would take quadratic time.
_PADDING = re.compile(rf"(?<!{_INVISIBLE})(?:{_INVISIBLE}+\s+){{2,}}")
_TABLE_ROW = re.compile(r"^\| ", re.MULTILINE)


def text_of_html(html: str) -> str:
    """Return the text, tables and links of an HTML document.

    If the elements are nested too deeply, or the text would be several times as long as the markup,
    return the markup itself, which is complete.

    >>> text_of_html("<table><td>Tea<td><td><b>3</b>.50</table>")
    '| Tea |  | 3.50 |'
    """
    max_chars = _MAX_GROWTH * len(html) + _SPARE_CHARS
    # Lexbor closes elements as browsers do. Python's parser would nest the cells of the example.
    normalized = LexborHTMLParser(html).html or ""
    # It also repeats an unclosed element, with its attributes, in every further paragraph.
    if len(normalized) <= max_chars:
        with contextlib.suppress(RecursionError, _TooLongError):
            return _Converter(max_chars).convert(normalized).strip()
    return html


class _TooLongError(Exception):
    """The text is out of proportion to the markup."""


class _Converter(MarkdownConverter):
    """A converter for mail, whose tables are nested and mostly serve as layout."""

    def __init__(self, max_chars: int) -> None:
        super().__init__(
            strip=_UNMARKED,
            escape_asterisks=False,
            escape_underscores=False,
            heading_style="atx",
            wrap=True,  # Without a width, this only joins the lines of the source.
            wrap_width=None,
        )
        self._cells: dict[int, str] = {}
        self._items = Counter[int]()
        self._max_chars = max_chars
        self._chars = 0  # The length of all text so far.

    def process_tag(self, node: Any, parent_tags: set[str]) -> str:
        style = node.get("style", "").lower()
        tags = parent_tags - {"_inline"}  # A cell may hold the paragraphs of the whole mail.
        if _PRE_STYLE.search(style):
            tags.add("pre")
        is_struck = node.name == "strike" or "line-through" in style
        if is_struck and node.name not in _TABLE_PARTS:
            tags.add(_STRUCK)
        earlier_chars = self._chars
        text: str = super().process_tag(node, tags)  # type: ignore[misc]
        if is_struck and _STRUCK not in parent_tags:
            text = re.sub(r"\S(?:.*\S)?", r"~~\g<0>~~", text)
        self._chars = max(self._chars, earlier_chars + len(text))
        if self._chars > self._max_chars:
            raise _TooLongError
        if node.name in ("td", "th"):
            self._cells[id(node)] = text.strip()
            return ""
        if node.name in _BLOCKS or _BLOCK_STYLE.search(style):
            return f"\n{text}\n"
        return f" {text} " if "inline-block" in style else text

    def escape(self, text: str, parent_tags: set[str]) -> str:
        return _PADDING.sub(" ", text).replace("\xa0", " ")

    def convert_a(self, el: Any, text: str, parent_tags: set[str]) -> str:
        target = el.get("href", "").strip()
        label = text.strip()
        if target.removeprefix("mailto:") in ("", "#", label):
            return text
        if not label or "\n" in label or _TABLE_ROW.match(label):
            return f"{text} ({target}) "
        return text.replace(label, f"[{label}]({target})", 1)

    def convert_img(self, el: Any, text: str, parent_tags: set[str]) -> str:
        label = el.get("alt", "")
        source = "".join(el.get("src", "").split())
        if source.lower().startswith("data:"):  # The model receives it as an image.
            return f"![{label}]({source})"
        return f" {label} "

    def convert_input(self, el: Any, text: str, parent_tags: set[str]) -> str:
        kind = el.get("type", "").lower()
        if kind in ("checkbox", "radio"):
            return " [x] " if el.has_attr("checked") else " [ ] "
        return "" if kind == "hidden" else f" {el.get('value', '')} "

    def convert_li(self, el: Any, text: str, parent_tags: set[str]) -> str:
        if el.parent.name != "ol":
            return str(super().convert_li(el, text, parent_tags))  # type: ignore[misc]
        # markdownify counts the earlier items for each item, and accepts a start of any length.
        start = re.fullmatch(r"[0-9]{1,9}", el.parent.get("start", ""))
        bullet = f"{(int(start[0]) if start else 1) + self._items[id(el.parent)]}. "
        self._items[id(el.parent)] += 1
        indented = textwrap.indent(text.strip(), " " * len(bullet))
        return f"{bullet}{indented.lstrip()}\n" if indented else "\n"

    def convert_option(self, el: Any, text: str, parent_tags: set[str]) -> str:
        return f"[x] {text}" if el.has_attr("selected") else text

    def convert_sup(self, el: Any, text: str, parent_tags: set[str]) -> str:
        return f"^{text}" if re.match(r"[-−+]?\d", text) else text  # 5<sup>99</sup> is not 599.

    def convert_td(self, el: Any, text: str, parent_tags: set[str]) -> str:
        return text

    convert_th = convert_tr = convert_td

    def convert_table(self, el: Any, text: str, parent_tags: set[str]) -> str:
        groups = el.find_all(["thead", "tbody", "tfoot"], recursive=False)
        rows = "".join(_row_text(cells) for group in groups for cells in self._rows(group))
        return re.sub(r"\n{3,}", "\n\n", f"\n\n{text.strip()}\n{rows}\n")  # `text` is the caption.

    def _rows(self, group: Any) -> Iterator[list[str]]:
        """Yield the cells of each row, with an empty cell wherever another one spans."""
        rows = group.find_all("tr", recursive=False)
        free_from: dict[int, int] = {}  # The first row in which each column is free again.
        for number, row in enumerate(rows):
            cells: list[str] = []
            for cell in row.find_all(["td", "th"], recursive=False):
                while free_from.get(len(cells), 0) > number:
                    cells.append("")
                width = max(1, min(_span(cell, "colspan"), _MAX_COLUMNS - len(cells)))
                for column in range(len(cells), min(len(cells) + width, _MAX_COLUMNS)):
                    free_from[column] = number + (_span(cell, "rowspan") or len(rows))
                cells += [self._cells.pop(id(cell)), *[""] * (width - 1)]
            if "line-through" in row.get("style", "").lower():
                cells = [f"~~{text}~~" if text else "" for text in cells]
            yield cells


def _span(cell: Any, name: str) -> int:
    digits = re.match(r"\s*(\d{1,5})", cell.get(name, ""))
    return int(digits[1]) if digits else 1


def _row_text(cells: list[str]) -> str:
    """Return a row as one line, followed by each cell that holds a table or is the only cell."""
    blocks = [cell for cell in cells if cell and (len(cells) == 1 or _TABLE_ROW.search(cell))]
    below = "".join(f"\n{block}\n\n" for block in blocks)
    if len(blocks) == sum(map(bool, cells)):
        return below
    shown = (
        "(see below)" if _TABLE_ROW.search(cell) else _format_table_cell(cell) for cell in cells
    )
    return f"| {' | '.join(shown)} |\n{below}"


def _format_table_cell(cell: str) -> str:
    # With a space, the lines "1" and "200" would read as one number.
    return "; ".join(filter(None, map(str.strip, cell.split("\n")))).replace("|", r"\|")
