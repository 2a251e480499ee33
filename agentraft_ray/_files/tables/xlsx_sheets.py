"""Reads the facts about a sheet of an .xlsx file that calamine omits. The names are ECMA-376's."""

import io
import posixpath
import re
import xml.etree.ElementTree as ET
import zipfile
from collections.abc import Iterator
from typing import NamedTuple, Self

type Position = tuple[int, int]
"""The row and the column of a cell, which start at 1."""

_BOOK = "xl/workbook.xml"
_FORMULA_OR_MINUS = re.compile(rb"[<:]f[\s/>]|v>-")


class Doubts(NamedTuple):
    """The cells that calamine may misread.

    Attributes:
        uncalculated: The formulas without a result, each with a name such as "D2".
        negative: The negative numbers. With a date's format, calamine returns midnight for them.
    """

    uncalculated: dict[Position, str]
    negative: set[Position]


class XlsxSheet(NamedTuple):
    """The XML of a sheet, and what the workbook declares about it.

    Attributes:
        totals: The rows and the columns of the totals below each of its tables.
        is_stale: Whether the stored results of formulas may be placeholders, because the file
            was saved without calculating them.
    """

    content: bytes
    totals: list[tuple[range, range]]
    is_stale: bool

    @classmethod
    def read(cls, archive: zipfile.ZipFile, name: str) -> Self | None:
        """Return a sheet, or None if the archive has another layout. Raises `BadZipFile`."""
        try:
            book = _parse(archive, _BOOK)
            entry = {sheet.get("name"): sheet for sheet in book.iterfind(".//{*}sheet")}[name]
            link = {key.rpartition("}")[2]: value for key, value in entry.items()}["id"]
            path = _linked_parts(archive, _BOOK)[link]
            content = archive.read(path)
        except KeyError, ET.ParseError:
            return None
        try:
            tables = _linked_parts(archive, path, "/table").values()
            totals = [_total_cells(_parse(archive, table)) for table in tables]
        except (KeyError, ET.ParseError) as error:
            raise zipfile.BadZipFile(f"a damaged table definition in sheet {name!r}") from error
        is_stale = any(
            settings.get("fullCalcOnLoad") in ("1", "true")
            or (
                settings.get("calcMode") == "manual"
                and settings.get("calcOnSave") in ("0", "false")
            )
            for settings in book.iterfind("{*}calcPr")
        )
        return cls(content, totals, is_stale)

    def find_doubts(self) -> Doubts:
        """Return the cells that calamine may misread. Raises `ET.ParseError`."""
        doubts = Doubts({}, set())
        for position, cell in self._cells() if _FORMULA_OR_MINUS.search(self.content) else ():
            value = cell.findtext("{*}v")
            if cell.find("{*}f") is not None:
                has_result = bool(value) or cell.get("t") in ("str", "inlineStr")
                if self.is_stale or not has_result:
                    doubts.uncalculated[position] = cell.get("r") or f"row {position[0]}"
            if value and value.startswith("-"):
                doubts.negative.add(position)
        return doubts

    def _cells(self) -> Iterator[tuple[Position, ET.Element]]:
        number = 0
        for _, row in ET.iterparse(io.BytesIO(self.content)):  # noqa: S314 - see `_parse`
            if row.tag.endswith("}row"):
                # A row or cell without an address follows the previous one.
                number = int(row.get("r", number + 1))
                column = 0
                for cell in row:
                    column = _position(cell.attrib["r"])[1] if "r" in cell.attrib else column + 1
                    yield (number, column), cell
                row.clear()


def column_number(letters: str) -> int:
    """Return the number of a column, whose letters are digits in base 26, from A for 1."""
    return sum((ord(letter) - 64) * 26**at for at, letter in enumerate(reversed(letters)))


def _position(address: str) -> Position:
    letters = address.rstrip("0123456789")
    return int(address.removeprefix(letters)), column_number(letters[:3])


def _total_cells(table: ET.Element) -> tuple[range, range]:
    corners = table.attrib["ref"].split(":")
    _, left = _position(corners[0])
    bottom, right = _position(corners[-1])
    count = int(table.get("totalsRowCount", 0))
    return range(bottom + 1 - count, bottom + 1), range(left, right + 1)


def _linked_parts(archive: zipfile.ZipFile, part: str, kind: str = "") -> dict[str, str]:
    """Return the paths to which a part refers, by the id of each link."""
    folder, name = posixpath.split(part)
    if (links := f"{folder}/_rels/{name}.rels") not in archive.namelist():
        return {}
    paths = {}
    for link in _parse(archive, links):
        if link.attrib["Type"].endswith(kind):
            path = posixpath.join(folder, link.attrib["Target"])
            paths[link.attrib["Id"]] = posixpath.normpath(path).lstrip("/")
    return paths


def _parse(archive: zipfile.ZipFile, part: str) -> ET.Element:
    # Expat limits the expansion of entities, and loads no external ones.
    return ET.fromstring(archive.read(part))  # noqa: S314
