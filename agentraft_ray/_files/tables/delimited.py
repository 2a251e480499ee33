"""Reads and writes CSV and TSV, with an escape that keeps spreadsheets from evaluating text.

In a table with one column, commas in the cells are text. If the lines could also be a title above a
wider table, as with `Meier, Hans` in each, the cells must be quoted. Beside a semicolon or tab, a
comma before a space is part of a name. Spaces around a name and after a separator do not count,
unless the cell is quoted.

Quotes enclose a field. In TSV, a line in which they cannot, such as `"Great", she said`, has them
as text, and a quoted field with both tabs and line ends fails its row. The apostrophe of an
export's escape is removed, so `'=1+1` is read as `=1+1`.

Text that a spreadsheet would evaluate is written with a leading apostrophe. So is such text after a
semicolon, tab or line end within a cell, because a spreadsheet that expects another separator
starts a new cell there. For the same reason, a negative number is escaped in the first column. A
later line that starts with `-` or `+`, as in a list, is escaped only if the rest of that line in
the file has `(`, `|` or `!`.
"""

import codecs
import csv
import itertools
import json
import re
import shutil
import tempfile
from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from agentraft_ray._files.tables.base import (
    Columns,
    Records,
    TableFile,
    Unreadable,
    is_blank,
    name_cells,
    title_error,
)
from agentraft_ray._files.tables.lines import MAX_LINE_CHARS, LongLine, read_lines
from agentraft_ray._util.display import format_count
from agentraft_ray.errors import InvalidConfig

# Spreadsheets may skip leading space, and also accept the full-width forms of these characters.
_SIGN = r"[-=+@\uff0d\uff1d\uff0b\uff20]"
_SPACE = r"[^\S\t\r\n]"
# An apostrophe before a formula is escaped too, so that the escape can be undone exactly.
_AT_START = rf"(?='*[\t\r\n]|(?:'|{_SPACE})*{_SIGN})"
# A spreadsheet that expects another separator ignores our quotes, and starts new cells in a text.
_INSIDE = rf"""(?=(?:['"]|{_SPACE})*{_SIGN})"""
_BREAKS = ";\t\r\n"
_FIRST_FORMULA = re.compile(_AT_START)
_LATER_FORMULA = re.compile(rf"[{_BREAKS}]{_INSIDE}")
_ESCAPE = re.compile(rf"^'{_AT_START}|(?<=[{_BREAKS}])'{_INSIDE}")
# Without one of these characters, a line of a list can call no function, program or other file.
_BULLET = re.compile(r"(?<=[\r\n]) *[-+][^(|!\uff08\uff5c\uff01\r\n]*(?:[\r\n]|\Z)")
_NEGATIVE_NUMBER = re.compile(r"-[0-9]+(\.[0-9]+)?([eE][-+]?[0-9]+)?")
_QUOTED = re.compile(r'"[^"]*(?:"|\Z)')
_SEPARATORS = "\t;,"  # In a tie, a comma is the most likely to be part of a name.
_NO_SEPARATOR = "\uffff"  # No text has this code point.
_DECIMAL = re.compile(r"\D*[\d. ]*\d,\d+[^\d,]*")
_MAX_NAME_WORDS = 3
_MAX_SUBTITLES = 8
_SEPARATOR_LINE = re.compile(r'"?sep=([,;\t|])"?[,;\t]*\s*')  # Excel's own way to state it.
_TITLE_LINES = 20
_BLOCK_BYTES = 1024**2


def escape_cell(text: str, later_cells: Iterable[str] = ()) -> str:
    """Put an apostrophe before each part of a text that a spreadsheet could evaluate.

    With another separator, the last line of the text continues in the row's `later_cells`.

    >>> escape_cell("=1+1"), escape_cell("a;=1+1"), escape_cell("a=1")
    ("'=1+1", "a;'=1+1", 'a=1')
    """
    start = "'" if _FIRST_FORMULA.match(text) else ""
    if not (_contains_any(text, _BREAKS) and _LATER_FORMULA.search(text)):
        return start + text
    line = "".join([text, *later_cells])
    return start + _LATER_FORMULA.sub(
        lambda found: found[0] + ("" if _BULLET.match(line, found.end()) else "'"), text
    )


def _contains_any(text: str, characters: str) -> bool:
    # A regular expression is much slower for a long text, and `any` for a short one.
    for character in characters:  # noqa: SIM110
        if character in text:
            return True
    return False


def unescape_cell(text: str) -> str:
    """Undo `escape_cell`."""
    return _ESCAPE.sub("", text) if "'" in text else text


def csv_line(values: Iterable[object], *, escapes: bool = True) -> str:
    """Return plain data as a line that `read_delimited` reads. Lists and records become JSON."""
    texts = [*map(_cell_text, values)]
    cells = list[str]()
    for number, text in enumerate(texts, 1):
        cell = text
        # With another separator, a leading number merges with the next cell into a formula.
        if escapes and not (cells and _NEGATIVE_NUMBER.fullmatch(text)):
            cell = escape_cell(text, itertools.islice(texts, number, None))
        if cell.startswith(" ") or _contains_any(cell, ',"' + _BREAKS):
            cell = '"' + cell.replace('"', '""') + '"'
        cells.append(cell)
    return ",".join(cells) + "\r\n"


def _cell_text(value: object) -> str:
    if isinstance(value, (list, dict, bool)):
        return json.dumps(value, ensure_ascii=False)
    return "" if value is None else str(value)


def mark_as_utf8(path: Path) -> None:
    """Start a file with a byte order mark, without which Excel garbles all but ASCII.

    A file that is ASCII stays as it is, because many programs take the mark for text.
    """
    with path.open("r+b") as file:
        if all(block.isascii() for block in iter(partial(file.read, _BLOCK_BYTES), b"")):
            return
        with tempfile.TemporaryFile(dir=path.parent) as copy:
            file.seek(0)
            shutil.copyfileobj(file, copy)
            copy.seek(0)
            file.seek(0)
            file.write(codecs.BOM_UTF8)
            shutil.copyfileobj(copy, file)


def read_delimited(file: TableFile, columns: Columns, default_separator: str) -> Records:
    """Yield the records of a file. Its separator is the most frequent one in its header."""
    lines = read_lines(file, newline="")
    start = [*itertools.islice(lines, 1)]
    if stated := _SEPARATOR_LINE.fullmatch("".join(start)):
        start = ["\n"]
    # Read up to the end of the header, in which a name may have several lines.
    while start and (not start[-1].strip(" ,;\t\r\n") or "".join(start).count('"') % 2):
        if len(start) > _TITLE_LINES or not (line := next(lines, "")):
            break
        start.append(line)
    header = "".join(start)
    separator = stated[1] if stated else _find_separator(header, default_separator, columns)
    if not (separator or columns.is_verbatim):
        below = [*itertools.islice(lines, _TITLE_LINES)]
        _check_single_column(file.name, header.strip(), "".join(below), default_separator)
        start += below
        # A spreadsheet that separates with semicolons does not quote a cell for its commas.
        separator = "\t" if default_separator == "\t" else _NO_SEPARATOR
    rows = _read_rows(
        itertools.chain(start, lines), separator or default_separator, file.name, columns
    )
    for _, names in itertools.islice(rows, 1):
        yield from name_cells(rows, names, file.name, columns)
        return
    raise InvalidConfig(f"{file.name} must start with a header, got an empty file.")


def _find_separator(header: str, default: str, columns: Columns) -> str:
    """Return the separator of a header, or "" if it has only one name."""
    plain = _QUOTED.sub("", header)
    if ("\t" in plain or ";" in plain) and not columns.is_verbatim:
        plain = plain.replace(", ", "")  # Such a comma is part of a name, as in "Amount, net".
    separator = "\t" if default == "\t" and "\t" in plain else max(_SEPARATORS, key=plain.count)
    return separator if separator in plain else ""


def _check_single_column(name: str, first: str, below: str, default: str) -> None:
    """Raise InvalidConfig if a line with a single name may belong to a wider table."""
    lines = [line.strip(" ") for line in _QUOTED.sub("x", below).splitlines() if line.strip()]
    if "|" in first and lines and lines[0].count("|") == first.count("|"):
        raise InvalidConfig(
            f"The separator of {name} must be a comma, semicolon or tab, got the header "
            f"{first!r:.200}. Add the first line sep=|"
        )
    for separator in "\t" if default == "\t" else _SEPARATORS:
        if _has_header(lines, separator):
            fix = f" If the table has one column, put cells with {separator!r} in quotation marks."
            raise title_error(name, first, fix)


def _has_header(lines: list[str], separator: str) -> bool:
    """Return True if a line could be a header, because the lines below it are as wide."""
    for at, line in enumerate(lines[:_MAX_SUBTITLES]):
        if separator in line and not (separator != "\t" and _is_one_cell(line, separator)):
            counts = [other.count(separator) for other in lines[at:]]
            # Short texts often have one comma, so with a space after it, all lines must agree.
            needed = len(counts) if f"{separator} " in line else len(counts) // 2 + 1
            if counts.count(counts[0]) >= needed and (at == 0 or len(counts) > 1):
                return True
    return False


def _is_one_cell(line: str, separator: str) -> bool:
    """Return True for a sentence, or an amount with a decimal comma."""
    is_long = max(len(part.split()) for part in line.split(separator)) > _MAX_NAME_WORDS
    is_sentence = f"{separator} " in line and (is_long or line.endswith((".", "!", "?")))
    return is_sentence or bool(separator == "," and _DECIMAL.fullmatch(line))


class _RecordLines:
    """The lines for `csv.reader`, with a limit on the size of one record."""

    def __init__(self, lines: Iterable[str], name: str) -> None:
        self._lines = lines
        self._name = name
        self.record_chars = 0
        self.latest = ""

    def __iter__(self) -> Iterator[str]:
        for number, line in enumerate(self._lines, 1):
            # A quoted field that never ends reaches its own limit first, and fails only one row.
            self.record_chars += len(line)
            if isinstance(line, LongLine) or self.record_chars > 2 * MAX_LINE_CHARS:
                # The start of the next record is unknown.
                raise InvalidConfig(
                    f"The record at line {number} of {self._name} must have fewer than "
                    f"{MAX_LINE_CHARS:,} characters. Correct or remove it."
                )
            self.latest = line
            yield line


def _read_rows(lines: Iterable[str], separator: str, name: str, columns: Columns) -> Records:
    """Yield the header, and then the rows that have as many cells, or else an `Unreadable`."""
    csv.field_size_limit(max(csv.field_size_limit(), MAX_LINE_CHARS))
    source = _RecordLines(lines, name)
    # Without `strict`, a stray quote silently joins the following rows into one field.
    reader = csv.reader(
        source, delimiter=separator, skipinitialspace=not columns.is_verbatim, strict=True
    )
    width = 0
    for number in itertools.count(1):
        first = reader.line_num + 1
        try:
            cells = _next_cells(reader, source)
        except StopIteration:
            return
        except csv.Error as error:
            if not width:
                raise InvalidConfig(
                    f"The header of {name} is not valid CSV: {error}. Correct its quotes."
                ) from error
            place = _place(first, reader.line_num, name)
            reason = f"{place} cannot be read, probably because of a stray quote: {error}."
            yield number, Unreadable(reason, place)
            continue
        if not columns.is_verbatim:
            cells = [*map(unescape_cell, cells)]
        if len(cells) != width and is_blank(cells):
            continue
        width = width or len(cells)
        if len(cells) != width:
            yield number, _of_other_width(cells, width, _place(first, reader.line_num, name))
        elif width:
            yield number, cells


def _next_cells(reader: Any, source: _RecordLines) -> list[str]:
    """Return the next record. Many programs write TSV without quoting, so quotes may be text."""
    is_tsv = reader.dialect.delimiter == "\t"
    first = reader.line_num + 1
    source.record_chars = 0
    try:
        cells: list[str] = next(reader)
    except csv.Error:
        if not is_tsv or reader.line_num > first:
            raise
        return source.latest.rstrip("\r\n").split("\t")
    if is_tsv and reader.line_num > first and any("\t" in it and "\n" in it for it in cells):
        raise csv.Error("a field has both tabs and line ends")
    return cells


def _of_other_width(cells: list[str], width: int, place: str) -> Unreadable:
    reason = f"{place} has {format_count(len(cells), 'field')} instead of {width}."
    fix = "Quote a cell that has a separator" if len(cells) > width else "Add the missing cells"
    return Unreadable(f"{reason} {fix}, or delete a title above the header.", repr(cells))


def _place(first: int, last: int, name: str) -> str:
    return (
        f"Line {first} of {name}"
        if first == last
        else f"The record in lines {first} to {last} of {name}"
    )
