"""Reads the table of a workbook.

The first visible worksheet that is not empty is read. Another visible sheet with several rows is an
error, unless it has the items of an export's list, and so is a second declared table on the sheet.
A row fails if a cell is merged with the row above.

In an .xlsx file, a formula that no spreadsheet has calculated is an error. A date before 1900 fails
its row, unless the workbook counts its days from 1904. So does a time of day in a cell with a
date's format. In an .xls file, such a date looks like a time of day, so a time fails its row if its
column also has dates, or has only midnights.
"""

import datetime as dt
import functools
import io
import zipfile
from collections import defaultdict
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
from agentraft_ray._files.tables.ods_sheets import OdsSheet
from agentraft_ray._files.tables.stray_cells import check_ods_sheets, check_xlsx_sheet
from agentraft_ray._files.tables.sums import sums_own_column
from agentraft_ray._files.tables.xlsx_sheets import Position, XlsxSheet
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
_TOTALS = (
    "must be data, got the totals of other rows. Delete it, or enter its values if it is data."
)
_MERGED = (
    "must have its own cells, got one that is merged with the row above. Split that cell, and "
    "enter a value in each row."
)


class _Sheet(NamedTuple):
    """A worksheet of calamine, its XML in an .xlsx file, and the archive, which .xls lacks."""

    cells: Any
    xml: XlsxSheet | None
    archive: zipfile.ZipFile | None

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

    def find_unusable_rows(self) -> dict[int, str]:
        """Return why each row of totals or below a merged cell fails, by its number."""
        if self.archive is not None and self.xml is None:
            ods = OdsSheet.read(self.archive, self.cells.name)
            formulas, merged = iter(ods.formulas.items()), ods.merged_rows
        else:
            formulas = self.xml.find_formulas() if self.xml else iter(())
            merged = [range(top[0] + 2, end[0] + 2) for top, end in self.cells.merged_cell_ranges]
        # The value of a merged cell may hold for each row, like a name, or once, like an amount.
        end = self.cells.total_height + 2
        found = {
            number: _MERGED for rows in merged for number in range(rows.start, min(rows.stop, end))
        }
        return found | {at[0]: _TOTALS for at, text in formulas if sums_own_column(text, at)}

    def find_early_dates(self) -> dict[Position, dt.date | None]:
        """Return the cells that may be early dates, although calamine returns a time of day."""
        if self.archive is not None:
            return self.xml.find_early_dates() if self.xml else {}
        # calamine has neither the numbers nor the formats of an .xls file, so the column decides.
        columns = defaultdict[int, dict[int, dt.date | dt.time]](dict)
        for number, row in enumerate(self.rows(), 1):
            for column, cell in enumerate(row, 1 + self.cells.start[1]):
                if isinstance(cell, dt.date | dt.time):
                    columns[column][number] = cell
        return {
            (number, column): None
            for column, cells in columns.items()
            if {*cells.values()} == {dt.time()}
            or any(isinstance(cell, dt.date) for cell in cells.values())
            for number in cells
        }


def read_workbook(file: TableFile, columns: Columns) -> Records:
    """Yield the records of the only visible table. An empty cell is None."""
    sheet, long_lists = _load(file, columns)
    unusable = {} if columns.is_verbatim else sheet.find_unusable_rows()
    rows = _read_rows(sheet, long_lists, unusable, file.name)
    if (first := next(rows, None)) is None or isinstance(first[1], Unreadable):
        cause = f" {first[1].reason}" if first else ""
        raise InvalidConfig(
            f"The first sheet of {file.name} must have a header, got no names.{cause}"
        )
    header = ["" if cell is None else str(cell) for cell in first[1]]
    yield from name_cells(rows, header, file.name, columns)


def _load(file: TableFile, columns: Columns) -> tuple[_Sheet, dict[str, str]]:
    """Return the sheet to read, and the JSON of an export's long lists."""
    with importing_extra("Reading a workbook", "excel"):
        import python_calamine as calamine  # noqa: PLC0415

    def load(name: str) -> _Sheet:
        if (xml := None if archive is None else XlsxSheet.read(archive, name)) is not None:
            check_xlsx_sheet(xml.content, file.name)
        has_ranges = archive is None or xml is not None  # calamine has none for an .ods file.
        return _Sheet(book.get_sheet_by_name(name, load_merged_cells=has_ranges), xml, archive)

    try:
        data, archive = _read_file(file)
        with calamine.CalamineWorkbook.from_filelike(io.BytesIO(data)) as book:
            names = [
                sheet.name
                for sheet in book.sheets_metadata
                if sheet.visible == calamine.SheetVisibleEnum.Visible
                and sheet.typ == calamine.SheetTypeEnum.WorkSheet
            ]
            # LibreOffice saves a chart sheet as an empty worksheet.
            while (first := load(names[0])).cells.start is None and names[1:]:
                del names[0]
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
    if first.xml and len(first.xml.totals) > 1 and not columns.is_verbatim:
        raise InvalidConfig(
            f"The sheet {names[0]!r} of {file.name} must have one table, got "
            f"{len(first.xml.totals)}. Move the other tables to a hidden sheet."
        )
    return first, {row[0]: "".join(map(str, row[1:])) for row in list_rows}


def _several_sheets_error(table: str, names: list[str]) -> InvalidConfig:
    # Equal headers prove nothing: a second sheet may list the invoices that are already paid.
    return InvalidConfig(
        f"{table} must have its rows on the first visible sheet, got the sheets {names!r:.500}. "
        "Copy all rows to one sheet, and hide or delete the other sheets."
    )


def _read_rows(
    sheet: _Sheet, long_lists: dict[str, str], unusable: dict[int, str], table: str
) -> Records:
    """Yield the cells of the rows that are neither blank nor the declared totals of a table."""
    totals = sheet.xml.totals if sheet.xml else []
    uncalculated = sheet.xml.find_uncalculated() if sheet.xml else {}
    for (number, column), address in uncalculated.items():
        if not any(number in rows and column in columns for rows, columns in totals):
            raise InvalidConfig(
                f"The formulas of {table} must be calculated, got one that may be outdated in "
                f"{address}. Open the file in a spreadsheet, recalculate it (Ctrl+Shift+F9 in "
                "LibreOffice), and save it with automatic calculation."
            )
    # Only a sheet with times of day pays for this pass over its cells.
    early_dates = functools.cache(sheet.find_early_dates)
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
                "is a time of day, give its cell a format without a date, and save as .xlsx."
            )
            yield number, Unreadable(reason, repr(cells))
        elif is_blank(cells):
            continue
        elif number in unusable:
            yield number, Unreadable(f"Row {number} of {table} {unusable[number]}", repr(cells))
        else:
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
