"""The rules by which the records of a saved table are read, one case for each side of a rule."""

import datetime as dt
import gzip
import zipfile
from pathlib import Path
from typing import Any

import openpyxl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import xlsxwriter

from agentraft_ray._files.tables.base import Columns, Unreadable
from agentraft_ray._files.tables.delimited import csv_line
from agentraft_ray._files.tables.files import file_at, read_table
from agentraft_ray.batch._reading.sources import open_source
from agentraft_ray.errors import InvalidConfig

FAILED = "failed"


@pytest.fixture(autouse=True)
def _own_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def read(name: str, text: str | None = None, **columns: Any) -> list[Any]:
    if text is not None:
        Path(name).write_bytes(text.encode())
    return [record for _, record in read_table(file_at(name), Columns(**columns))]


def read_cells(name: str, text: str | None = None, **columns: Any) -> list[Any]:
    records = read(name, text, **columns)
    return [FAILED if isinstance(it, Unreadable) else [*it.values()] for it in records]


@pytest.mark.parametrize(
    ("name", "text", "named", "record"),
    [
        ("a.csv", "id,ID\n1,2\n", ("id",), {"id": "1", "ID": "2"}),
        ("a.csv", "Id,ID\n1,2\n", ("id", "ID"), {"id": "1", "ID": "2"}),
        ("a.csv", "a ,b \n1,2\n", (), {"a": "1", "b": "2"}),
        ("a.jsonl", '{" ID ": 1}', ("id",), {"id": 1}),
        ("A.JSONL", '{"a": 1}', (), {"a": 1}),
        ("a.ndjson", "[1]", ("id",), [1]),
        ("a.jsonl", "{}", (), {}),
        ("a.jsonl", '{"a": " ", "b": null}\n{"a": 0}', (), {"a": 0}),
        ("a.csv", '"a;b;c",d\n1,2\n', (), {"a;b;c": "1", "d": "2"}),
        ("a.csv", '"a\nb";c\n1;2\n', (), {"a\nb": "1", "c": "2"}),
        ("a.txt", "a,b\n1,2\n", (), {"a": "1", "b": "2"}),
        ("a.csv", "a,b;c\n1;2\n", (), {"a,b": "1", "c": "2"}),
        ("a.csv", "a, net\tb, net\n1\t2\n", (), {"a, net": "1", "b, net": "2"}),
        ("a.csv", "a,b,c\td\n1,2,3\n", (), {"a": "1", "b": "2", "c\td": "3"}),
        ("a.tsv", "a,b,c\td\n1\t2\n", (), {"a,b,c": "1", "d": "2"}),
        ("a.tsv", "a,b\n1,2\n", (), {"a": "1", "b": "2"}),
        ("a.csv", '"sep=;",,\na,b,c;d\n1;2\n', (), {"a,b,c": "1", "d": "2"}),
    ],
)
def test_names(name: str, text: str, named: tuple[str, ...], record: Any) -> None:
    assert read(name, text, named=named) == [record]


def test_unused_columns_may_share_a_name() -> None:
    assert read("a.csv", "id,a,a\n1,2,3\n", is_used=lambda name: name == "id")[0]["id"] == "1"


@pytest.mark.parametrize(
    "text",
    [
        "June,\n1,2\n",
        "a,,,b\n1,2,3,4\n",
        "June,,today\n,,\nid,text,due\n",
        "June\nid\ttext\n1\ta\n",
        "June\nid,text\n",
        "June\n\n \nid,text\n",
        "June\nid,text\n1,a\nPrinted today\n",
        "June\nid;the text of the ticket\n1;a\n",
        "June\nid\t the text of the ticket\n1\t a\n",
        "June\n1;2,5\n3;4,5\n",
    ],
)
def test_title_is_rejected(text: str) -> None:
    with pytest.raises(InvalidConfig, match="If it is a title"):
        read("a.csv", text)


@pytest.mark.parametrize(
    "rows",
    [
        [["a", "", "b"], ["x", "1", "y"]],
        [["a", "", "b"], ["1", "2", "3"], ["", "", ""], ["x", "y", "z"]],
        [["a", ""], ["x", ""]],
    ],
)
def test_column_without_a_name_is_no_title(rows: list[list[str]]) -> None:
    text = "\n".join(map(",".join, rows))
    assert read_cells("a.csv", text) == [[*filter(None, row)] for row in rows[1:] if any(row)]


@pytest.mark.parametrize(
    ("name", "lines"),
    [
        ("a.csv", ["a|b", "x"]),
        ("a.csv", ["a|b"]),
        ("a.csv", ["text", "a,b", "c", "d"]),
        ("a.csv", ["amount", "12,50", "1.003,10", "7,00"]),
        ("a.csv", ["text", "Yes, it is much too late", "No, it came just on time"]),
        ("a.csv", ["text", "a", "b\tc"]),
        ("a.tsv", ["name", "Meier,Hans", "Roth,Eva"]),
    ],
)
def test_single_column(name: str, lines: list[str]) -> None:
    assert read(name, "\n".join(lines)) == [{lines[0]: line} for line in lines[1:]]


@pytest.mark.parametrize(
    ("body", "rows"),
    [
        ("Total,,\n", [["Total", "", ""]]),
        ("Total,Paris,7\n", [["Total", "Paris", "7"]]),
        ("Totally,1,7\n", [["Totally", "1", "7"]]),
        ("Grand total:,$1,(7)\n", [FAILED]),
        ("Total,1,7\nx\n", [["Total", "1", "7"], FAILED]),
        ("Total,1,7\n" + "x,,\n" * 5, [FAILED] + [["x", "", ""]] * 5),
        ("Total,1,7\n" + "x,,\n" * 6, [["Total", "1", "7"]] + [["x", "", ""]] * 6),
        ("Total,1,7\n" + ",,\n" * 9, [FAILED]),
    ],
)
def test_totals(body: str, rows: list[Any]) -> None:
    assert read_cells("a.csv", f"a,b,c\n{body}") == rows


def test_batch_of_an_earlier_release_keeps_its_cells() -> None:
    text = "a, b,\n'=1, x,\n,,\nTotal,1,\n"
    assert read("a.csv", text, is_verbatim=True) == [
        {"a": "'=1", " b": " x", "": ""},
        {"a": "", " b": "", "": ""},
        {"a": "Total", " b": "1", "": ""},
    ]


@pytest.mark.parametrize(
    ("name", "text", "reason"),
    [
        ("a.csv", "a,b\n1,2,3\n", "Line 2 of a.csv has 3 fields instead of 2. Quote a cell"),
        ("a.csv", "sep=,\na,b\n1\n", "Line 3 of a.csv has 1 field instead of 2. Add the missing"),
        ("a.csv", 'a,b\n"x"y,2\n', "Line 2 of a.csv cannot be read"),
        ("a.jsonl", "\n{\n", "Line 2 of a.jsonl is not valid JSON"),
    ],
)
def test_unreadable_record_names_its_line(name: str, text: str, reason: str) -> None:
    [record] = read(name, text)
    assert record.reason.startswith(reason)


def test_tab_in_a_single_column_of_tsv_fails_its_row() -> None:
    assert read_cells("a.tsv", "text\na\nb\tc\n") == [["a"], FAILED]


def test_header_with_a_stray_quote_is_rejected() -> None:
    with pytest.raises(InvalidConfig, match="header of a.csv is not valid CSV"):
        read("a.csv", '"a"x,b\n1,2\n')


@pytest.mark.parametrize(
    ("name", "text", "cells"),
    [
        ("a.csv", "a,b\n'=1+1,it's\n", ["=1+1", "it's"]),
        ("a.csv", 'a,b\n"x\ty\nz",2\n', ["x\ty\nz", "2"]),
        ("a.tsv", 'a\tb\n"x\ty"\t"v\nw"\n', ["x\ty", "v\nw"]),
        ("a.csv", f"a,b\n{'x' * 200_000},2\n", ["x" * 200_000, "2"]),
        ("a.jsonl", '{"a": 0.1000000000000000055511151231257827021181583404541015625}', [0.1]),
    ],
    ids=["escape", "tab in csv", "tab in tsv", "long cell", "exact float"],
)
def test_cells(name: str, text: str, cells: list[Any]) -> None:
    assert read_cells(name, text) == [cells]


def test_gzip_is_recognized_without_its_suffix() -> None:
    Path("a.csv").write_bytes(gzip.compress(b"a,b\n1,2\n"))
    assert read_cells("a.csv") == [["1", "2"]]


@pytest.mark.parametrize(("name", "codec"), [("A.JSONL.GZ", "gzip"), ("A.JSONL.ZST", "zstd")])
def test_compression_in_capitals(name: str, codec: str) -> None:
    Path(name).write_bytes(pa.compress(b'{"a": 1}', codec, asbytes=True))
    assert read(name) == [{"a": 1}]


def test_item_of_an_array_has_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agentraft_ray._files.tables.json_arrays.MAX_LINE_CHARS", 1_000)
    with pytest.raises(InvalidConfig, match="item 2 .* 1,000 characters or more"):
        read("a.json", f'[1, "{"x" * 100_000}"]')


def test_parquet_columns_are_spelled_and_selected() -> None:
    pq.write_table(pa.table({"ID": [1], "late": pa.array([2**31 - 1], pa.date32())}), "a.pq")
    assert read_cells("a.pq") == [FAILED]
    assert read("a.pq", named=("id",), is_used="id".__eq__) == [{"id": 1, "late": None}]


@pytest.mark.parametrize(("version", "is_legacy"), [("2.4.8", True), ("3.5.0", False)])
def test_early_date_of_spark_2_fails_its_row(version: str, is_legacy: bool) -> None:
    last, first = dt.date(1899, 12, 31), dt.date(1900, 1, 1)
    table = pa.table({"day": [last, first]}, metadata={"org.apache.spark.version": version})
    pq.write_table(table, "a.parquet")
    assert read_cells("a.parquet") == [FAILED if is_legacy else [last], [first]]


def save_sheets(hidden: int = 0, **sheets: list[list[Any]]) -> str:
    with xlsxwriter.Workbook("a.xlsx") as book:
        for at, (name, rows) in enumerate(sheets.items()):
            sheet = book.add_worksheet(name)
            for number, cells in enumerate(rows):
                sheet.write_row(number, 0, cells)
            sheet.hide() if at < hidden else sheet.activate()
    return "a.xlsx"


@pytest.mark.parametrize("name", ["one", "results"])
@pytest.mark.parametrize("header", ["a", "b"])
def test_second_table_is_named(name: str, header: str) -> None:
    sheets = {name: [["a"], [1]], "empty": [], "two": [[header], [2]]}
    with pytest.raises(InvalidConfig, match=rf"the sheets \['{name}', 'two'\]"):
        read(save_sheets(**sheets))


def test_table_beside_an_export_is_named() -> None:
    export = {"results": [["row", "tags"], [1, "[2]"]], "tags": [["row", "tags", "n"], [1, 2, 1]]}
    assert read_cells(save_sheets(**export)) == [[1, "[2]"]]
    for added in ([["a"], [2]], export["results"]):
        with pytest.raises(InvalidConfig, match="'added'"):
            read(save_sheets(**export, added=added))


def test_formula_that_is_calculated_only_on_request_is_named() -> None:
    with xlsxwriter.Workbook("a.xlsx") as book:
        book.set_calc_mode("manual")
        book.add_worksheet().write_column(0, 0, ["a", "=1+1"])
    with pytest.raises(InvalidConfig, match="A2"):
        read("a.xlsx")


def test_hidden_sheets_charts_and_short_notes_are_skipped() -> None:
    with xlsxwriter.Workbook("a.xlsx") as book:
        chart = book.add_chart({"type": "bar"})
        chart.add_series({"values": "=data!$A$2:$A$2"})
        book.add_chartsheet().set_chart(chart)
        book.add_worksheet("old").write_column(0, 0, ["a", 1])
        book.add_worksheet("data").write_column(0, 0, ["a", 2])
        book.add_worksheet("note").write(3, 3, "Exported in June")
        book.get_worksheet_by_name("old").hide()
    assert read("a.xlsx") == [{"a": 2}]


def test_uncalculated_formula_is_named() -> None:
    rows = [["count", "double"], [3, "=2*A2"]]
    with pytest.raises(InvalidConfig, match="may be outdated in B2"):
        read(save_sheets(one=rows))
    book = openpyxl.Workbook()
    book.calculation.fullCalcOnLoad = False
    for row in [["count"], [3], ["=2*A2"]]:
        book.active.append(row)
    book.save("a.xlsx")
    with pytest.raises(InvalidConfig, match="may be outdated in A3"):
        read("a.xlsx")


def test_calculated_formula_is_read() -> None:
    with xlsxwriter.Workbook("a.xlsx") as book:
        book.calc_on_load = False
        sheet = book.add_worksheet()
        sheet.write_row(0, 0, ["zero", "negative"])
        sheet.write_formula(1, 0, "=1-1", value=0)
        sheet.write_formula(1, 1, "=1-2", value=-1)
    assert read("a.xlsx") == [{"zero": 0, "negative": -1}]


@pytest.mark.parametrize("cells", ["A1:B4", "C3:D6"])
def test_declared_total_row_is_skipped(cells: str) -> None:
    columns = [{"header": "a", "total_string": "Totale"}, {"header": "b", "total_function": "sum"}]
    with xlsxwriter.Workbook("a.xlsx") as book:
        table = {"data": [["x", 4], ["y", 8]], "columns": columns, "total_row": True}
        book.add_worksheet().add_table(cells, table)
    assert read_cells("a.xlsx") == [["x", 4], ["y", 8]]


@pytest.mark.parametrize("definition", [None, "<table", "<table/>"])
def test_damaged_table_definition_is_rejected(definition: str | None) -> None:
    with xlsxwriter.Workbook("whole.xlsx") as book:
        book.add_worksheet().add_table("A1:B3", {"data": [["x", 4]], "total_row": True})
    with zipfile.ZipFile("whole.xlsx") as whole, zipfile.ZipFile("a.xlsx", "w") as damaged:
        for part in whole.namelist():
            if content := definition if part.startswith("xl/tables/") else whole.read(part):
                damaged.writestr(part, content)
    with pytest.raises(InvalidConfig, match="a.xlsx must be a readable workbook"):
        read("a.xlsx")


def test_date_before_1900_fails_its_row() -> None:
    book = openpyxl.Workbook()
    for row in [["a", "b"], [dt.date(1871, 5, 9), 1], [dt.time(0), -1]]:
        book.active.append([None, *row])
    book.save("a.xlsx")
    assert read_cells("a.xlsx") == [FAILED, [dt.time(0), -1]]


@pytest.mark.parametrize("number_format", ["yyyy-mm-dd", "mm-dd-yy", "[$-407]mmmm", "d/m h:mm"])
def test_day_zero_is_no_time_of_day(number_format: str) -> None:
    early = [dt.date(1899, 12, 30), dt.date(1899, 12, 31), dt.datetime(1899, 12, 31, 9, 30)]  # noqa: DTZ001
    book = openpyxl.Workbook()
    for value in ["a", *early, dt.time(0), dt.time(9, 30)]:
        book.active.append([value])
    for cell in book.active["A"][1:4]:
        cell.number_format = number_format
    book.active["A6"].number_format = '[Red]h:mm "daily"'
    book.save("a.xlsx")
    assert read_cells("a.xlsx") == [FAILED, FAILED, FAILED, [dt.time(0)], [dt.time(9, 30)]]


def test_early_dates_of_the_1904_system_are_read() -> None:
    values = [dt.date(1899, 12, 30), dt.datetime(1899, 12, 31, 9, 30), dt.date(1904, 1, 1)]  # noqa: DTZ001
    book = openpyxl.Workbook()
    book.epoch = openpyxl.utils.datetime.CALENDAR_MAC_1904
    for value in ["a", *values, dt.time(0)]:
        book.active.append([value])
    book.save("a.xlsx")
    assert read_cells("a.xlsx") == [[value] for value in (*values, dt.time(0))]


@pytest.mark.parametrize(
    "text", ['\n[\n {"a": 1}\n]', '[{"a": 1},\r\n{"a": 2}]', '[{\n"a": 1}]', '[{"a": 1}]\n']
)
def test_array_named_jsonl_is_named(text: str) -> None:
    with pytest.raises(InvalidConfig, match="got an array"):
        read("a.jsonl", text)


@pytest.mark.parametrize(
    ("cells", "line"),
    [
        (["a:\n- b\n  + c", "d"], '"a:\n- b\n  + c",d'),
        (["a:\n- b\n-f(1)\n=2"], "\"a:\n- b\n'-f(1)\n'=2\""),
        (["a:\n- b\n-", "&f(1);"], '"a:\n- b\n\'-","&f(1);"'),
        (["a:\n-cmd|x\n'- b"], "\"a:\n'-cmd|x\n''- b\""),
    ],
)
def test_line_of_a_list_is_escaped_only_if_it_could_call(cells: list[str], line: str) -> None:
    assert csv_line(cells) == f"{line}\r\n"
    assert read_cells("a.csv", csv_line("xy"[: len(cells)]) + line) == [cells]


def test_cells_of_a_workbook_keep_their_types() -> None:
    [record] = read(save_sheets(one=[["a", None, 7, "b"], [17, 1.5, 2.0**53, True]]))
    assert [(name, type(cell)) for name, cell in record.items()] == [
        ("a", int),
        ("", float),
        ("7", float),
        ("b", bool),
    ]


def test_empty_or_damaged_workbook_is_rejected() -> None:
    with pytest.raises(InvalidConfig, match="must have a header"):
        read(save_sheets(one=[]))
    with pytest.raises(InvalidConfig, match="must be a readable workbook"):
        read("a.xlsx", "a,b\n")


def test_stray_cell_in_a_far_column_is_rejected() -> None:
    rows = [["a"], [*[None] * 16_383, "x"], *[[1]] * 200]
    with pytest.raises(InvalidConfig, match="column 16,384 and row 202"):
        read(save_sheets(one=rows))


def test_stray_cell_is_found_in_a_sheet_with_an_absolute_path() -> None:
    book = openpyxl.Workbook()
    book.active["A1"] = book.active["E1000000"] = "x"
    book.save("a.xlsx")
    with pytest.raises(InvalidConfig, match="column 5 and row 1,000,000"):
        read("a.xlsx")


def test_extension_type_inside_a_dictionary_is_rejected() -> None:
    months = pa.opaque(pa.int64(), "month", "shop").wrap_array(pa.array([672]))
    table = pa.table({"month": pa.DictionaryArray.from_arrays([0], months)})
    with pytest.raises(InvalidConfig, match="must not have the extension type"):
        list(open_source(table).records)
