"""Reads the first sheet of a workbook."""

from __future__ import annotations

import io
import logging
import re
import xml.etree.ElementTree as ET
import zipfile
from collections.abc import Iterator
from typing import Any

from agentraft_ray._util.extras import importing_extra
from agentraft_ray._util.tables.base import Columns, Records, TableFile, is_blank, name_cells
from agentraft_ray.errors import InvalidConfig

__all__ = ["LONG_LISTS_SHEET", "RESULTS_SHEET", "read_workbook"]

_log = logging.getLogger("agentraft_ray")

RESULTS_SHEET = "results"
"""The name of an export's first sheet. Its other sheets hold the items of lists."""

LONG_LISTS_SHEET = "long lists (JSON)"
"""A hidden sheet of an export. A row has the text that stands for a list, and its JSON in parts."""

_MAX_EMPTY_CELLS = 2_000_000
_FILLED_CELL = re.compile(rb'<(?:\w+:)?c\s[^>]*?\br="([A-Z]{1,3})(\d{1,9})"[^>/]*>(?!</)')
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

    long_lists = {}
    try:
        data = _read_bytes(file)
        with calamine.CalamineWorkbook.from_filelike(data) as book:
            visible = calamine.SheetVisibleEnum.Visible
            names = [sheet.name for sheet in book.sheets_metadata if sheet.visible == visible]
            _check_extent(data, names[0], file.name)
            sheet = book.get_sheet_by_name(names[0], load_merged_cells=False)
            if LONG_LISTS_SHEET in book.sheet_names:
                _check_extent(data, LONG_LISTS_SHEET, file.name)
                rows = book.get_sheet_by_name(LONG_LISTS_SHEET, load_merged_cells=False).to_python()
                long_lists = {row[0]: "".join(map(str, row[1:])) for row in rows}
    except (
        calamine.CalamineError,
        zipfile.BadZipFile,
        ET.ParseError,
        IndexError,
    ) as error:
        raise InvalidConfig(
            f"{file.name} must be a readable workbook, got: {error}. Save it without a password "
            'and without stray cells, or as "CSV UTF-8".'
        ) from error
    if names[1:] and names[0] != RESULTS_SHEET:
        _log.warning("Reading only the first sheet of %s, %r.", file.name, names[0])
    if sheet.start is not None:
        for number, cells in enumerate(sheet.iter_rows(), 1):
            yield number, [_plain_cell(long_lists.get(cell, cell)) for cell in cells]


def _check_extent(data: io.BytesIO, sheet: str, name: str) -> None:
    """Reject an .xlsx sheet with a far-off cell, because each empty cell before it takes memory."""
    if not zipfile.is_zipfile(data):
        return
    with zipfile.ZipFile(data) as archive:
        content = _read_sheet_xml(archive, sheet)
    columns = {b"A"}
    height = 0
    for cell in _FILLED_CELL.finditer(content):
        columns.add(cell[1])
        height = max(height, int(cell[2]))
    column = max(columns, key=lambda letters: (len(letters), letters)).decode()
    width = sum((ord(letter) - ord("A") + 1) * 26**at for at, letter in enumerate(column[::-1]))
    # The allowance grows with the data, so that a large table may have many empty cells.
    if width * height > _MAX_EMPTY_CELLS + len(content):
        raise InvalidConfig(
            f"The sheet {sheet!r} of {name} must not have stray cells far from its table, got "
            f"values up to column {column} and row {height:,}. Delete them."
        )


def _read_sheet_xml(archive: zipfile.ZipFile, sheet: str) -> bytes:
    """Return the XML of a sheet, or nothing if the archive is not laid out like an .xlsx file."""
    try:
        # Expat limits the expansion of entities, and loads no external ones.
        book = ET.fromstring(archive.read("xl/workbook.xml"))  # noqa: S314
        links = ET.fromstring(archive.read("xl/_rels/workbook.xml.rels"))  # noqa: S314
        entry = {it.get("name"): it for it in book.iterfind(".//{*}sheet")}[sheet]
        link = {key.rpartition("}")[2]: value for key, value in entry.items()}["id"]
        target = {it.get("Id"): it.attrib["Target"] for it in links}[link]
        return archive.read(target[1:] if target.startswith("/") else f"xl/{target}")
    except KeyError:
        return b""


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
