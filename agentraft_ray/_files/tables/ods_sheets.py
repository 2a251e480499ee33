"""Reads the facts about a sheet of an .ods file that calamine omits."""

import io
import xml.etree.ElementTree as ET
import zipfile
from typing import NamedTuple, Self

from agentraft_ray._files.tables.xlsx_sheets import Position

_TABLE = "{urn:oasis:names:tc:opendocument:xmlns:table:1.0}"


class OdsSheet(NamedTuple):
    """The formulas of a sheet, and the rows that a merged cell covers below its first."""

    formulas: dict[Position, str]
    merged_rows: list[range]

    @classmethod
    def read(cls, archive: zipfile.ZipFile, name: str) -> Self:
        """Return a sheet, which is empty if the archive is no .ods file. Raises `ET.ParseError`."""
        sheet = cls({}, [])
        content = archive.read("content.xml") if "content.xml" in archive.namelist() else b""
        if b":formula" not in content and b"rows-spanned" not in content:
            return sheet
        number = 1
        is_wanted = False
        # Expat limits the expansion of entities, and loads no external ones.
        for event, element in ET.iterparse(io.BytesIO(content), ("start", "end")):  # noqa: S314
            if (event, element.tag) == ("start", f"{_TABLE}table"):
                is_wanted = element.get(f"{_TABLE}name") == name
            elif (event, element.tag) == ("end", f"{_TABLE}table-row"):
                if is_wanted:
                    sheet._add_row(element, number)
                    number += _count(element, "rows-repeated")
                element.clear()
        return sheet

    def _add_row(self, row: ET.Element, number: int) -> None:
        column = 1
        for cell in row:
            if formula := cell.get(f"{_TABLE}formula"):
                self.formulas[number, column] = formula
            if (height := _count(cell, "rows-spanned")) > 1:
                self.merged_rows.append(range(number + 1, number + height))
            column += _count(cell, "columns-repeated")


def _count(element: ET.Element, name: str) -> int:
    return int(element.get(f"{_TABLE}number-{name}", 1))
