"""Reads the first sheet of a workbook."""

from __future__ import annotations

import io
import logging
import zipfile
from collections.abc import Iterator
from typing import Any

from agentraft_ray._util.extras import importing_extra
from agentraft_ray._util.tables.base import Columns, Records, TableFile, is_blank, name_cells
from agentraft_ray.errors import InvalidConfig

__all__ = ["RESULTS_SHEET", "read_workbook"]

_log = logging.getLogger("agentraft_ray")

RESULTS_SHEET = "results"
"""The name of an export's first sheet. Its other sheets hold the items of lists."""

_MAX_BYTES = 256 * 1024**2  # A sheet is read whole.
_MAX_EXACT_FLOAT = 2**53


def read_workbook(file: TableFile, columns: Columns) -> Records:
    """Yield the records of the first visible sheet. An empty cell is None."""
    rows = ((number, cells) for number, cells in _read_cells(file) if not is_blank(cells))
    if (first := next(rows, None)) is None:
        raise InvalidConfig(f"The first sheet of {file.name} must have a header, got no cells.")
    header = ["" if cell is None else str(cell) for cell in first[1]]
    yield from name_cells(rows, header, file.name, columns)


def _read_cells(file: TableFile) -> Iterator[tuple[int, list[Any]]]:
    with importing_extra("Reading a workbook", "excel"):
        import python_calamine as calamine  # noqa: PLC0415

    try:
        with calamine.CalamineWorkbook.from_filelike(_read_bytes(file)) as book:
            visible = calamine.SheetVisibleEnum.Visible
            names = [sheet.name for sheet in book.sheets_metadata if sheet.visible == visible]
            sheet = book.get_sheet_by_name(names[0], load_merged_cells=False)
    except (calamine.CalamineError, zipfile.BadZipFile, IndexError) as error:
        raise InvalidConfig(
            f"{file.name} cannot be read as a workbook: {error}. Save it without a password and "
            'without stray cells, or as "CSV UTF-8".'
        ) from error
    if names[1:] and names[0] != RESULTS_SHEET:
        _log.warning("Reading only the first sheet of %s, %r.", file.name, names[0])
    if sheet.start is not None:
        for number, cells in enumerate(sheet.iter_rows(), 1):
            yield number, [*map(_plain_cell, cells)]


def _read_bytes(file: TableFile) -> io.BytesIO:
    with file.open() as stream:
        data = io.BytesIO(stream.read(_MAX_BYTES + 1))
    size = len(data.getvalue())
    if zipfile.is_zipfile(data):
        with zipfile.ZipFile(data) as archive:
            size = sum(member.file_size for member in archive.infolist())
    if size > _MAX_BYTES:
        raise InvalidConfig(
            f"The workbook {file.name} must have at most {_MAX_BYTES // 1024**2} MiB when it is "
            'unpacked, got more. Save it as "CSV UTF-8", which has no such limit.'
        )
    data.seek(0)
    return data


def _plain_cell(cell: Any) -> Any:
    # A workbook has only floats, but 17.0 would make a poor id or prompt.
    if isinstance(cell, float) and cell.is_integer() and abs(cell) < _MAX_EXACT_FLOAT:
        return int(cell)
    return None if cell == "" else cell
