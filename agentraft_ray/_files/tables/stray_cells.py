"""Rejects a sheet with a far-off cell before it is loaded.

calamine allocates every cell up to the last value, so a file of 5 KB could take gigabytes.
"""

import re
import zipfile

from agentraft_ray._files.tables.xlsx_sheets import column_number
from agentraft_ray.errors import InvalidConfig

_MAX_EMPTY_CELLS = 2_000_000
_XLSX_VALUE = re.compile(rb'<(?:\w+:)?c\s[^>]*?\br="([A-Z]{1,3})(\d{1,9})"[^>/]*>(?!</)')
_ODS_TAG = re.compile(rb"<table:(?:covered-)?table(-row|-cell|)(\s[^>]*|/?)>")
_ODS_REPEATS = re.compile(rb'-repeated="(\d{1,9})"')


def check_xlsx_sheet(content: bytes, name: str) -> None:
    """Check the XML of one sheet of an .xlsx file."""
    columns = {b"A"}
    height = 0
    for cell in _XLSX_VALUE.finditer(content):
        columns.add(cell[1])
        height = max(height, int(cell[2]))
    width = max(column_number(letters.decode()) for letters in columns)
    _check(width, height, content, name)


def check_ods_sheets(archive: zipfile.ZipFile, name: str) -> None:
    """Check all sheets of an .ods file, which calamine loads together. Other archives pass."""
    content = archive.read("content.xml") if "content.xml" in archive.namelist() else b""
    row = column = width = 0
    for tag in _ODS_TAG.finditer(content):
        count = int(found[1]) if (found := _ODS_REPEATS.search(tag[2])) else 1
        if tag[1] == b"-cell":
            column += count
            if b"value-type=" in tag[2]:
                width = max(width, column)
                _check(width, row, content, name)
        elif tag[1] == b"-row":
            row += count
            column = 0
        else:
            row = width = 0


def _check(width: int, height: int, content: bytes, name: str) -> None:
    # The allowance grows with the data, so that a large table may have many empty cells.
    if width * height > _MAX_EMPTY_CELLS + len(content):
        raise InvalidConfig(
            f"{name} must not have stray cells far from its table, got values up to column "
            f"{width:,} and row {height:,}. Delete them."
        )
