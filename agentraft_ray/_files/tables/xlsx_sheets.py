"""Reads the facts about a sheet of an .xlsx file that calamine omits. The names are ECMA-376's."""

import datetime as dt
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
_FORMULA = re.compile(rb"[<:]f[\s/>]")
_BUILT_IN_DATE_FORMATS = frozenset({"14", "15", "16", "17", "22"})
_FORMAT_LITERAL = re.compile(r'"[^"]*"|\[[^\]]*\]|[\\_*].')
_DATE_CODE = re.compile(r"[dy]|mmm", re.IGNORECASE)  # "mm" may be minutes.
_START_1904 = dt.datetime(1904, 1, 1)  # noqa: DTZ001 - a workbook has no time zones


class XlsxSheet(NamedTuple):
    """The XML of a sheet, and what the workbook declares about it.

    Attributes:
        totals: The rows and the columns of the totals below each of its tables.
        is_stale: Whether the stored results of formulas may be placeholders, because the file
            was saved without calculating them.
        date_styles: The numbers of the cell styles that show a date.
        counts_from_1904: Whether day 0 is 1904-01-01.
    """

    content: bytes
    totals: list[tuple[range, range]]
    is_stale: bool
    date_styles: set[str]
    counts_from_1904: bool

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
            styles = _linked_parts(archive, _BOOK, "/styles").values()
            date_styles = {style for part in styles for style in _date_styles(archive, part)}
        except (KeyError, ET.ParseError) as error:
            raise zipfile.BadZipFile(f"a damaged table or style in sheet {name!r}") from error
        is_stale = any(
            settings.get("fullCalcOnLoad") in ("1", "true")
            or (
                settings.get("calcMode") == "manual"
                and settings.get("calcOnSave") in ("0", "false")
            )
            for settings in book.iterfind("{*}calcPr")
        )
        systems = {settings.get("date1904") for settings in book.iterfind("{*}workbookPr")}
        return cls(content, totals, is_stale, date_styles, not systems.isdisjoint({"1", "true"}))

    def find_uncalculated(self) -> dict[Position, str]:
        """Return the formulas without a result, with names such as "D2". Raises `ET.ParseError`."""
        found = {}
        for position, cell in self._cells() if _FORMULA.search(self.content) else ():
            if cell.find("{*}f") is not None:
                has_result = bool(cell.findtext("{*}v")) or cell.get("t") in ("str", "inlineStr")
                if self.is_stale or not has_result:
                    found[position] = cell.get("r") or f"row {position[0]}"
        return found

    def find_formulas(self) -> Iterator[tuple[Position, str]]:
        """Yield the formulas. Of those that a range shares, only the first has a text."""
        for position, cell in self._cells() if _FORMULA.search(self.content) else ():
            if formula := cell.findtext("{*}f"):
                yield position, formula

    def find_early_dates(self) -> dict[Position, dt.date | None]:
        """Return the cells before day 1, which calamine may take for times of day.

        The value is None if the date is unknown. Programs count the days before 1900 differently,
        and openpyxl writes 0 for both 1899-12-30 and 1899-12-31.
        """
        found: dict[Position, dt.date | None] = {}
        for position, cell in self._cells():
            try:
                days = float(cell.findtext("{*}v") or "")
            except ValueError:
                continue
            is_date = cell.get("s", "0") in self.date_styles
            if days < 0 or (is_date and days < 1):
                found[position] = (
                    _date_from_1904(days) if is_date and self.counts_from_1904 else None
                )
        return found

    def _cells(self) -> Iterator[tuple[Position, ET.Element]]:
        number = 0
        for _, row in ET.iterparse(io.BytesIO(self.content)):  # noqa: S314 - see `_parse`
            if row.tag.endswith("}row"):
                # A row or cell without an address follows the previous one.
                number = int(row.get("r", number + 1))
                column = 0
                for cell in row:
                    column = (
                        parse_address(cell.attrib["r"])[1] if "r" in cell.attrib else column + 1
                    )
                    yield (number, column), cell
                row.clear()


def _date_from_1904(days: float) -> dt.date | None:
    try:
        moment = _START_1904 + dt.timedelta(milliseconds=round(days * 86_400_000))
    except OverflowError:
        return None
    return moment.date() if days.is_integer() else moment


def _date_styles(archive: zipfile.ZipFile, part: str) -> Iterator[str]:
    if part not in archive.namelist():
        return
    styles = _parse(archive, part)
    is_date = dict.fromkeys(_BUILT_IN_DATE_FORMATS, True)
    for custom in styles.iterfind("{*}numFmts/{*}numFmt"):
        code = _FORMAT_LITERAL.sub("", custom.get("formatCode", ""))
        is_date[custom.get("numFmtId", "")] = bool(_DATE_CODE.search(code))
    for number, style in enumerate(styles.iterfind("{*}cellXfs/{*}xf")):
        if is_date.get(style.get("numFmtId", "")):
            yield str(number)


def column_number(letters: str) -> int:
    """Return the number of a column, whose letters are digits in base 26, from A for 1."""
    return sum((ord(letter) - 64) * 26**at for at, letter in enumerate(reversed(letters)))


def parse_address(address: str) -> Position:
    """Return the position of an address such as "D2"."""
    letters = address.rstrip("0123456789")
    return int(address.removeprefix(letters)), column_number(letters[:3])


def _total_cells(table: ET.Element) -> tuple[range, range]:
    corners = table.attrib["ref"].split(":")
    _, left = parse_address(corners[0])
    bottom, right = parse_address(corners[-1])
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
