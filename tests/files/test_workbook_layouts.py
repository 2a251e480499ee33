"""Sums, merged cells and old dates in the workbooks that LibreOffice has calculated and saved."""

import datetime as dt
import shutil
import subprocess
from pathlib import Path
from typing import Any

import openpyxl
import pytest
import xlsxwriter

from agentraft_ray._files.tables.base import Columns, Unreadable
from agentraft_ray._files.tables.files import file_at, read_table
from agentraft_ray.errors import InvalidConfig

SAVED = Path(__file__).with_name("workbooks")
FIRST, SECOND = ["Ann", 2, 10], ["Bob", 3, 20]
SUMS = [
    "=SUM(C2:C3)",
    "=SUBTOTAL(9,C$2:$C$3)",
    "=C2+C3",
    "=ROUND(SUM(B2:C3),2)",
    "=AVERAGE(C2:C3)",
    "=SUM(C2,C3)",
]
OTHER_FORMULAS = ["=C3", "=C3+1", "=SUM(C3+1)", "=SUM(B$2:B3)", "=C3+B3", "=100-SUM(C2:C3)"]


def read(path: Path) -> list[Any]:
    records = (record for _, record in read_table(file_at(path), Columns()))
    return [it.reason if isinstance(it, Unreadable) else [*it.values()] for it in records]


def save_again(folder: Path) -> None:
    """Write the files of `SAVED`, which spare the tests an installation of LibreOffice."""
    sums = [["Razem", None, formula] for formula in SUMS]
    others = [["Cy", 4, formula] for formula in OTHER_FORMULAS]
    days = [dt.date(1850, 3, 4), dt.datetime(1871, 5, 9, 9, 30), dt.date(2020, 1, 2)]  # noqa: DTZ001
    tables: dict[str, tuple[list[Any], str]] = {
        "sums": ([FIRST, SECOND, *sums, *others], "xlsx ods"),
        "merged": ([FIRST, SECOND, ["Cy", 4, 30]], "xlsx ods xls"),
        "days": ([[day, dt.time(at), at] for at, day in enumerate(days)], "xls"),
        "old_days": ([[days[0], 1, 2]], "xls"),
    }
    for name, (rows, suffixes) in tables.items():
        book = openpyxl.Workbook()
        for row in [["a", "b", "c"], *rows]:
            book.active.append(row)
        if name == "merged":
            book.active.merge_cells("A2:A3")
            book.create_sheet("chart", 0)  # LibreOffice saves a chart sheet as an empty sheet.
        book.save(source := folder / f"{name}.xlsx")
        for suffix in suffixes.split():
            profile = f"-env:UserInstallation={(folder / 'profile').as_uri()}"
            command = ["--headless", "--convert-to", suffix, "--outdir", str(SAVED), str(source)]
            subprocess.run([shutil.which("soffice") or "soffice", profile, *command], check=True)


@pytest.mark.parametrize("suffix", ["xlsx", "ods"])
def test_row_that_sums_its_own_column_fails(suffix: str) -> None:
    first, second, *rows = read(SAVED / f"sums.{suffix}")
    assert [first, second] == [FIRST, SECOND]
    for number, reason in enumerate(rows[: len(SUMS)], 4):
        assert f"Row {number} of" in reason
        assert "totals" in reason
    assert rows[len(SUMS) :] == [["Cy", 4, value] for value in (20, 21, 21, 5, 23, 70)]


@pytest.mark.parametrize("suffix", ["xlsx", "ods", "xls"])
def test_row_below_a_merged_cell_fails_and_an_empty_sheet_is_skipped(suffix: str) -> None:
    first, reason, last = read(SAVED / f"merged.{suffix}")
    assert [first, last] == [FIRST, ["Cy", 4, 30]]
    assert "merged" in reason


def test_date_before_1900_in_an_xls_file_is_no_time_of_day() -> None:
    *reasons, last = read(SAVED / "days.xls")
    assert last == [dt.date(2020, 1, 2), dt.time(2), 2]
    assert ["before 1900" in it for it in [*reasons, *read(SAVED / "old_days.xls")]] == [True] * 3


def test_sum_above_the_header_is_named(tmp_path: Path) -> None:
    with xlsxwriter.Workbook(tmp_path / "a.xlsx") as book:
        book.calc_on_load = False
        sheet = book.add_worksheet()
        sheet.write_formula("A1", "=SUM(A3:A4)", value=3)
        sheet.write_column("A2", ["amount", 1, 2])
    with pytest.raises(InvalidConfig, match=r"Row 1 of .* totals"):
        read(tmp_path / "a.xlsx")


@pytest.mark.parametrize("second", ["A5:B7", "D1:E3"])
def test_sheet_with_two_declared_tables_is_rejected(tmp_path: Path, second: str) -> None:
    with xlsxwriter.Workbook(tmp_path / "a.xlsx") as book:
        sheet = book.add_worksheet()
        for cells, names in {"A1:B3": "ab", second: "cd"}.items():
            columns = [{"header": name} for name in names]
            sheet.add_table(cells, {"data": [[1, 2], [3, 4]], "columns": columns})
    with pytest.raises(InvalidConfig, match="one table, got 2"):
        read(tmp_path / "a.xlsx")


if __name__ == "__main__":
    import tempfile

    with tempfile.TemporaryDirectory() as scratch:
        save_again(Path(scratch))
