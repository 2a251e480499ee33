"""Writes a table of results as an Excel workbook, with one further sheet for each list.

Everything here blocks, and the module needs the extra ``excel``.

If the JSON of a list exceeds a cell, the cell shows the number of items, and a hidden sheet keeps
the JSON for reading the workbook back. Integers of more than 15 digits, and dates before March
1900, become text.
"""

import datetime as dt
import math
import re
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from decimal import Decimal
from typing import IO, Any

import xlsxwriter
from xlsxwriter.exceptions import FileCreateError

from agentraft_ray._files.tables.workbooks import LONG_LISTS_SHEET, RESULTS_SHEET, ROW_COLUMN
from agentraft_ray.batch._columns.column_types import ITEM, ColumnType, cell_at, cell_text
from agentraft_ray.batch._columns.schema import Record
from agentraft_ray.batch._exporting.result_table import ResultTable
from agentraft_ray.errors import InvalidConfig

# These are from Microsoft's "Excel specifications and limits".
_MAX_ROWS = 1_048_576
_MAX_COLUMNS = 16_384
_MAX_CELL_CHARS = 32_767
_MAX_DIGITS = 15
_MAX_EXPONENT = 307
_MAX_NAME_CHARS = 31
_FIRST_DAY = dt.date(1900, 3, 1).toordinal()  # Programs disagree about earlier days.
_MAX_SHOWN_PLACES = 10
_MIN_WIDTH = 8  # characters
_MAX_WIDTH = 60


class Workbook:
    """A workbook that is written row by row.

    A list appears as JSON in the first sheet, from which it is read back, and as its length in the
    others. In its own sheet, each item has the numbers of its row and of any outer items.

    Args:
        labels: The input columns that identify a row to a reader, which every sheet repeats.
    """

    def __init__(self, file: IO[bytes], results: ResultTable, labels: Sequence[str]) -> None:
        self._inputs = results.inputs
        form = results.form
        self._labels = [name for name in labels if name in self._inputs]
        self._folder = tempfile.TemporaryDirectory(prefix="agentraft-")
        options = {"constant_memory": True, "tmpdir": self._folder.name, "use_zip64": True}
        self._book = xlsxwriter.Workbook(file, options)
        self._has_lists = any(form.type.lists())
        number = _unique(ROW_COLUMN, [*self._inputs, *form.columns])
        first = [number, *self._inputs] if self._has_lists else self._inputs
        try:
            self._main = _Sheet(self._book, "", form.type, first, [*self._labels, number])
        except InvalidConfig:  # The headers exceed a limit, and no caller can close the workbook.
            with self._folder:
                self._book.close()
            raise

    def write(self, rows: Iterable[Record]) -> None:
        """Append nested rows. Raises InvalidConfig if they exceed a limit of Excel."""
        for row in rows:
            number = self._main.size
            inputs = [row[name] for name in self._inputs]
            first = [number, *inputs] if self._has_lists else inputs
            self._main.write(row, first, [*(row[name] for name in self._labels), number])

    def close(self) -> None:
        """Write the file, and delete the temporary data."""
        with self._folder:
            self._main.finish()
            try:
                self._book.close()
            except FileCreateError as error:
                raise error.args[0] from None


class _Sheet:
    """The sheet of the rows or of a list's items, with the sheets of their lists.

    Args:
        name: The dotted name of the list, or "".
        first: The headers of the columns that precede the fields.
        keys: The headers of the columns by which an inner item refers to a row of this sheet.
    """

    def __init__(
        self, book: Any, name: str, kind: ColumnType, first: list[str], keys: list[str]
    ) -> None:
        self._book = book
        self._columns = list(kind.columns())
        self._is_first = not name
        self._long_lists = 0
        self.size = 0
        title = re.sub(r"[\[\]:*?/\\']", "_", name or RESULTS_SHEET)[-_MAX_NAME_CHARS:]
        # Excel reserves the name "History".
        self._sheet = book.add_worksheet(_unique(title, ["history", *book.sheetnames]))
        self._headers = list(first)
        taken = {header.lower() for header in first}
        for path, _ in self._columns:
            self._headers.append(_claim(".".join(path) or name, taken))
        self._widths = [_MIN_WIDTH] * len(self._headers)
        self._formats: dict[str, Any] = {}
        self._sheet.set_row(0, None, book.add_format({"bold": True, "bottom": 1}))
        self._append((header, 0) for header in self._headers)
        self._inner = {}
        for path, column in self._columns:
            if column.name == "list":
                dotted = ".".join(filter(None, (name, *path)))
                own = [*keys, _unique(f"{dotted} #", keys)]
                self._inner[path] = _Sheet(book, dotted, column.parts[ITEM], own, own)

    def write(self, value: Any, first: list[Any], keys: list[Any]) -> None:
        self._append([*((cell, 0) for cell in first), *self._cells(value)])
        for path, sheet in self._inner.items():
            for number, item in enumerate(cell_at(value, path) or (), 1):
                sheet.write(item, [*keys, number], [*keys, number])

    def finish(self) -> None:
        self._sheet.freeze_panes(1, 0)
        self._sheet.autofilter(0, 0, self.size - 1, len(self._headers) - 1)
        for at, width in enumerate(self._widths):
            self._sheet.set_column(at, at, min(width + 3, _MAX_WIDTH))
        for sheet in self._inner.values():
            sheet.finish()

    def _cells(self, value: Any) -> Iterator[tuple[Any, int]]:
        for path, column in self._columns:
            cell = cell_at(value, path)
            if column.name == "list" and cell is not None:
                cell = self._list_text(cell) if self._is_first else len(cell)
            yield cell, column.scale

    def _list_text(self, items: list[Any]) -> str:
        """Return the JSON of a list, or a reference to a hidden sheet if it exceeds a cell."""
        text = cell_text(items) or ""
        if _fits_cell(text):
            return text
        if not self._long_lists:
            self._book.add_worksheet(LONG_LISTS_SHEET).hide()
        sheet = self._book.get_worksheet_by_name(LONG_LISTS_SHEET)
        reference = f"{len(items):,} items (long list {self._long_lists + 1})"
        size = _MAX_CELL_CHARS // 2  # Excel counts some characters twice.
        parts = [text[start : start + size] for start in range(0, len(text), size)]
        for at, part in enumerate([reference, *parts]):
            sheet.write_string(self._long_lists, at, part)
        self._long_lists += 1
        return reference

    def _append(self, cells: Iterable[tuple[Any, int]]) -> None:
        """Write a row of values, each with the decimal places of its column."""
        if self.size >= _MAX_ROWS or len(self._headers) > _MAX_COLUMNS:
            raise self._too_large(0, f"{_MAX_ROWS:,} rows and {_MAX_COLUMNS:,} columns per sheet")
        for at, (value, scale) in enumerate(cells):
            if value is not None:
                self._write_cell(at, value, scale)
                self._widths[at] = max(self._widths[at], len(str(value)) + scale)
        self.size += 1

    def _write_cell(self, at: int, value: Any, scale: int) -> None:
        sheet = self._sheet
        row = self.size
        match value:
            case bool():
                sheet.write_boolean(row, at, value)
            case int() if abs(value) < 10**_MAX_DIGITS:  # A longer number is usually an id.
                sheet.write_number(row, at, value, self._format("0"))
            case float() if math.isfinite(value):
                sheet.write_number(row, at, value)
            case Decimal() if value.is_finite():
                is_rounded = Decimal(f"{value:.{_MAX_DIGITS}g}") != value
                if is_rounded or abs(value.adjusted()) > _MAX_EXPONENT:
                    raise self._too_large(at, f"{_MAX_DIGITS} digits per number")
                places = min(max(scale, -int(value.as_tuple().exponent)), _MAX_SHOWN_PLACES)
                sheet.write_number(row, at, float(value), self._format(f"#,##{0:.{places}f}"))
            case dt.datetime() if value.toordinal() > _FIRST_DAY:
                pattern = "yyyy-mm-dd hh:mm:ss" + (' "UTC"' if value.tzinfo else "")
                naive = value.replace(tzinfo=None) - (value.utcoffset() or dt.timedelta())
                sheet.write_datetime(row, at, naive, self._format(pattern))
            case dt.date() if value.toordinal() > _FIRST_DAY:
                sheet.write_datetime(row, at, value, self._format("yyyy-mm-dd"))
            case _:
                self._write_text(at, cell_text(value) or str(value))

    def _write_text(self, at: int, text: str) -> None:
        if not _fits_cell(text):
            raise self._too_large(at, f"{_MAX_CELL_CHARS:,} characters per cell")
        # With the format "@", text stays text when its cell is edited. Headers use their row's.
        style = self._format("@") if self.size else None
        self._sheet.write_string(self.size, at, text, style)

    def _format(self, pattern: str) -> Any:
        if pattern not in self._formats:
            self._formats[pattern] = self._book.add_format({"num_format": pattern})
        return self._formats[pattern]

    def _too_large(self, at: int, limit: str) -> InvalidConfig:
        return InvalidConfig(
            f"A workbook must have at most {limit}, got more in row {self.size + 1:,}, column "
            f"{self._headers[at]!r} of the sheet {self._sheet.name!r}. Export to Parquet, JSONL or "
            "CSV, round the field, or select fewer rows or inputs."
        )


def _fits_cell(text: str) -> bool:
    return len(text.encode("utf-16-le")) <= 2 * _MAX_CELL_CHARS


def _unique(name: str, others: Iterable[str]) -> str:
    return _claim(name, {other.lower() for other in others})


def _claim(name: str, taken: set[str]) -> str:
    """Return a variant of `name` that is not among the lowercase names in `taken`, and add it."""
    found = name
    number = 1
    while found.lower() in taken:
        number += 1
        found = f"{name[: _MAX_NAME_CHARS - 6]} {number}"
    taken.add(found.lower())
    return found
