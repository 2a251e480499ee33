"""Reads the table of a workbook."""

import datetime as dt
import functools
import io
import zipfile
from collections.abc import Iterator
from itertools import filterfalse, islice
from typing import Any, NamedTuple

from agentraft_ray._files.tables.base import (
    Columns,
    Records,
    TableFile,
    Unreadable,
    is_blank,
    name_cells,
)
from agentraft_ray._files.tables.stray_cells import check_ods_sheets, check_xlsx_sheet
from agentraft_ray._files.tables.xlsx_sheets import XlsxSheet
from agentraft_ray._util.extras import importing_extra
from agentraft_ray.errors import InvalidConfig

RESULTS_SHEET = "results"
"""The name of an export's first sheet. Its other sheets hold the items of lists."""

ROW_COLUMN = "row"
"""The start of the name of that sheet's first column, by which the items refer to their rows."""

LONG_LISTS_SHEET = "long lists (JSON)"
"""A hidden sheet of an export. A row has the text that stands for a list, and its JSON in parts."""

_MAX_BYTES = 256 * 1024**2  # A sheet is read whole.
_MAX_EXACT_FLOAT = 2**53


class _Sheet(NamedTuple):
    """A worksheet of calamine, and its XML if the file is an .xlsx file."""

    cells: Any
    xml: XlsxSheet | None

    def rows(self) -> Iterator[list[Any]]:
        """Return the rows from the top of the sheet, which start at its first used column."""
        return iter(()) if self.cells.start is None else self.cells.iter_rows()

    def has_table(self) -> bool:
        """Return True if the sheet has enough rows for a header and a record."""
        return len(list(islice(filterfalse(is_blank, self.rows()), 2))) == 2

    def lists_items(self, results: _Sheet) -> bool:
        """Return True if the sheet has the items of a list in an export's first sheet."""
        header, other = (next(sheet.rows(), [""]) for sheet in (self, results))
        return str(other[0]).startswith(ROW_COLUMN) and other[0] in header and header != other


def read_workbook(file: TableFile, columns: Columns) -> Records:
    """Yield the records of the only visible table. An empty cell is None."""
    sheet, long_lists = _load(file, columns)
    rows = _read_rows(sheet, long_lists, file.name)
    if (first := next(rows, None)) is None or isinstance(first[1], Unreadable):
        raise InvalidConfig(f"The first sheet of {file.name} must have a header, got no names.")
    header = ["" if cell is None else str(cell) for cell in first[1]]
    yield from name_cells(rows, header, file.name, columns)


def _load(file: TableFile, columns: Columns) -> tuple[_Sheet, dict[str, str]]:
    """Return the sheet to read, and the JSON of an export's long lists."""
    with importing_extra("Reading a workbook", "excel"):
        import python_calamine as calamine  # noqa: PLC0415

    def load(name: str) -> _Sheet:
        if (xml := None if archive is None else XlsxSheet.read(archive, name)) is not None:
            check_xlsx_sheet(xml.content, file.name)
        return _Sheet(book.get_sheet_by_name(name, load_merged_cells=False), xml)

    try:
        data, archive = _read_file(file)
        with calamine.CalamineWorkbook.from_filelike(io.BytesIO(data)) as book:
            names = [
                sheet.name
                for sheet in book.sheets_metadata
                if sheet.visible == calamine.SheetVisibleEnum.Visible
                and sheet.typ == calamine.SheetTypeEnum.WorkSheet
            ]
            first = load(names[0])
            is_export = names[0] == RESULTS_SHEET
            others = [
                name
                for name in ([] if columns.is_verbatim else names[1:])
                if (other := load(name)).has_table()
                and not (is_export and other.lists_items(first))
            ]
            if others:
                raise _several_sheets_error(file.name, [names[0], *others])
            list_rows = (
                load(LONG_LISTS_SHEET).rows() if LONG_LISTS_SHEET in book.sheet_names else ()
            )
    except (calamine.CalamineError, zipfile.BadZipFile, IndexError) as error:
        raise InvalidConfig(
            f"{file.name} must be a readable workbook, got: {error}. Save it without a password "
            'and without stray cells, or as "CSV UTF-8".'
        ) from error
    return first, {row[0]: "".join(map(str, row[1:])) for row in list_rows}


def _several_sheets_error(table: str, names: list[str]) -> InvalidConfig:
    # Equal headers prove nothing: a second sheet may list the invoices that are already paid.
    return InvalidConfig(
        f"{table} must have its rows on the first visible sheet, got the sheets {names!r:.500}. "
        "Copy all rows to one sheet, and hide or delete the other sheets."
    )


def _read_rows(sheet: _Sheet, long_lists: dict[str, str], table: str) -> Records:
    """Yield the cells of the rows that are neither blank nor the declared totals of a table."""
    totals = sheet.xml.totals if sheet.xml else []
    uncalculated = sheet.xml.find_uncalculated() if sheet.xml else {}
    for (number, column), address in uncalculated.items():
        if not any(number in rows and column in columns for rows, columns in totals):
            raise InvalidConfig(
                f"The formulas of {table} must be calculated, got one that may be outdated in "
                f"{address}. Open the file in a spreadsheet, recalculate it, and save it with "
                "automatic calculation."
            )
    # Only a sheet with times of day pays for this pass over its XML.
    early_dates = functools.cache(lambda: sheet.xml.find_early_dates() if sheet.xml else {})
    for number, row in enumerate(sheet.rows(), 1):
        left = 1 + sheet.cells.start[1]
        cells = [_plain_cell(long_lists.get(cell, cell)) for cell in row]
        for rows, columns in totals:
            if number in rows:
                cells = [None if at in columns else cell for at, cell in enumerate(cells, left)]
        dates = {
            at - left: early_dates()[number, at]
            for at, cell in enumerate(cells, left)
            if isinstance(cell, dt.time) and (number, at) in early_dates()
        }
        for index, date in dates.items():
            cells[index] = date or cells[index]
        if None in dates.values():
            reason = (
                f"Row {number} of {table} has a date before 1900. Enter that date as text. If it "
                "is a time of day, give its cell a format without a date."
            )
            yield number, Unreadable(reason, repr(cells))
        elif not is_blank(cells):
            yield number, cells


def _read_file(file: TableFile) -> tuple[bytes, zipfile.ZipFile | None]:
    """Return the bytes of a workbook that is safe to open, and its archive unless it is .xls."""
    with file.open() as stream:
        data = stream.read(_MAX_BYTES + 1)
    archive = zipfile.ZipFile(io.BytesIO(data)) if zipfile.is_zipfile(io.BytesIO(data)) else None
    unpacked = sum(member.file_size for member in archive.infolist()) if archive else 0
    if max(len(data), unpacked) > _MAX_BYTES:
        raise InvalidConfig(
            f"The workbook {file.name} must have at most {_MAX_BYTES // 1024**2} MiB when it is "
            'unpacked, got more. Save it as "CSV UTF-8", which has no such limit.'
        )
    if archive is not None:
        check_ods_sheets(archive, file.name)
    return data, archive


def _plain_cell(cell: Any) -> Any:
    # A workbook has only floats, but 17.0 would make a poor id or prompt.
    if isinstance(cell, float) and cell.is_integer() and abs(cell) < _MAX_EXACT_FLOAT:
        return int(cell)
    return None if cell == "" else cell
