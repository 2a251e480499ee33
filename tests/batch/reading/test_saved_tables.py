"""Tests of tables as people and spreadsheets save them, and of reading our own exports."""

import codecs
import csv
import datetime as dt
import json
import random
import re
import zipfile
from dataclasses import asdict, dataclass, replace
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
import xlsxwriter

from agentraft_ray import Step, StepContext, llm
from agentraft_ray._cli.held_rows import MAX_HELD_CHARS, hold_rows
from agentraft_ray._files.tables.base import Columns
from agentraft_ray._files.tables.delimited import csv_line
from agentraft_ray._files.tables.files import file_at, read_table
from agentraft_ray._values.cells import STANDARD, read_cell
from agentraft_ray._values.shapes import Shape
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.testing.model_server import ModelServer, Reply
from agentraft_ray.verifier.calibration import read_cases
from tests.batch.shop import batch_of, coordinator_of, tickets

CLEAN = [{"id": "1", "text": "Späť, again"}, {"id": "2", "text": "Wrong size"}]


def records_of(path: Path, *named: str) -> list[Any]:
    return [record for _, record in read_table(file_at(path), Columns(named))]


def saved(folder: Path, text: str, name: str = "in.csv", encoding: str = "utf-8") -> Path:
    (folder / name).write_bytes(text.encode(encoding))
    return folder / name


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    "text",
    [
        "id;text\r\n1;Späť, again\r\n2;Wrong size\r\n",
        "id\ttext\n1\tSpäť, again\n2\tWrong size",
        ' id , text \n1, "Späť, again"\n2, Wrong size\n',
        'ID,Text\r1,"Späť, again"\r2,Wrong size\r',
        '\n,\nid,text\n1,"Späť, again"\n,\n \n2,Wrong size\n , \n,,,\n',
        "id;text;;\n1;Späť, again;;\n2;Wrong size;;\n",
        "sep=|\nid|text\n1|Späť, again\n2|Wrong size\n",
        "sep=;\nid;text\n1;Späť, again\n2;Wrong size\n",
    ],
)
def test_saved_table_gives_the_clean_rows(tmp_path: Path, text: str, encoding: str) -> None:
    assert records_of(saved(tmp_path, text, encoding=encoding), "id", "text") == CLEAN


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("June,\n,\nid,text\n1,a\n", "got 'June'. If it is a title"),
        ("June\nid;text\n1;a\n", "got 'June'. If it is a title"),
        ("June\n\nid,text\n1,a\n", "got 'June'. If it is a title"),
        ("Printed,today,,\nid,a,b,c\n", "If it is a title"),
        ("June;;05.01.2026\nid;text;due\n1;a;2\n", "If it is a title"),
        ("June\nACME\nKöln\nid, text\n1, a\n", "If it is a title"),
        ("id|text\n1|a\n", r"first line sep=\|"),
        ("Id,ID\n1,2\n", "Only one column .* 'id'"),
        ("id,a, a\n1,2,3\n", "must be unique"),
        ("", "empty file"),
    ],
)
def test_doubtful_header_names_its_cause(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(InvalidConfig, match=message):
        records_of(saved(tmp_path, text), "id")


def test_last_row_of_totals_is_no_data(tmp_path: Path) -> None:
    first, second, last = records_of(
        saved(tmp_path, "id;a;due\nTotal;;1\n2;b;2\nSumme;;3,00\n;;\n")
    )
    assert (first["id"], second["id"]) == ("Total", "2")
    assert "a row of totals" in last.reason


def test_totals_above_a_footer_are_no_data(tmp_path: Path) -> None:
    text = "id;a;due\n1;b;2 EUR\n;Summe;2 EUR\n;;\nPrinted today;;\n"
    _, totals, footer = records_of(saved(tmp_path, text))
    assert "a row of totals" in totals.reason
    assert footer["id"] == "Printed today"


def test_commas_in_names_are_no_separators(tmp_path: Path) -> None:
    path = saved(tmp_path, "Betrag, netto;Name, Vorname\n12,50;Meier, Hans\n")
    assert records_of(path) == [{"Betrag, netto": "12,50", "Name, Vorname": "Meier, Hans"}]


@pytest.mark.parametrize(
    "cells",
    [
        ["Hallo, Welt", "noch eins", "eins, zwei, drei"],
        ["Danke, es passt.", "Leider kaputt, bitte tauschen."],
        ["ja, danke", "gut, passt", "nein"],
        ["12,50", "3,10"],
        ["gut", "gut, aber teuer"],
    ],
)
def test_single_column_needs_no_quotes_around_commas(tmp_path: Path, cells: list[str]) -> None:
    path = saved(tmp_path, "\r\n".join(["text", *cells]))
    assert records_of(path) == [{"text": cell} for cell in cells]


@pytest.mark.parametrize(
    ("text", "record"),
    [("a|b\n1|2\n", {"a|b": "1|2"}), ("a, b, c;d\n1,2,3\n", {"a": "1", " b": "2", " c;d": "3"})],
)
def test_batch_of_an_earlier_release_keeps_its_columns(
    tmp_path: Path, text: str, record: dict[str, str]
) -> None:
    assert [*read_table(file_at(saved(tmp_path, text)), Columns(is_verbatim=True))] == [(2, record)]


def test_single_column_and_unnamed_index_are_tables(tmp_path: Path) -> None:
    texts = records_of(saved(tmp_path, 'text\n"a, b"\n"c\nd, e"\nf; g\n'))
    assert [row["text"] for row in texts] == ["a, b", "c\nd, e", "f; g"]
    assert records_of(saved(tmp_path, ",text\n0,a\n")) == [{"": "0", "text": "a"}]


async def test_other_encoding_stops_a_batch_before_its_first_row(tmp_path: Path) -> None:
    path = saved(tmp_path, "id,text\n" + "1,a\n" * 20_000 + "2,Köln\n", encoding="cp1252")
    async with coordinator_of(Step("never", lambda _: pytest.fail("A row has run."))) as shop:
        with pytest.raises(InvalidConfig, match=r"in\.csv must be UTF-8 .* line 20,002"):
            await batch_of(shop, path).run()


@pytest.mark.slow
async def test_placeholder_matches_a_column_in_capitals(tmp_path: Path) -> None:
    async with ModelServer(lambda _: Reply(text="Billing.")) as server:
        sort = llm("Sort {text}", model="openai:m", base_url=server.base_url("openai"))
        async with coordinator_of(Step("sort", sort)) as shop:
            assert (await batch_of(shop, saved(tmp_path, "ID;TEXT\n1;Late\n")).run()).succeeded == 1
            batch = batch_of(shop, saved(tmp_path, "id;TEXT;Text\n1;a;b\n"), name="two")
            assert (await batch.run()).failed == 1


def test_workbook_has_whole_numbers_and_no_empty_rows(tmp_path: Path) -> None:
    with xlsxwriter.Workbook(tmp_path / "in.xlsx") as book:
        sheet = book.add_worksheet()
        for at, cells in {2: [" ID ", "total"], 3: [17, 12.5], 6: ["007"]}.items():
            sheet.write_row(at, 1, cells)
    assert [*read_table(file_at(tmp_path / "in.xlsx"), Columns(("id",)))] == [
        (4, {"id": 17, "total": 12.5}),
        (7, {"id": "007", "total": None}),
    ]


def test_stray_cell_is_named_before_its_sheet_is_loaded(tmp_path: Path) -> None:
    for stray_sheet in (0, 1):
        with xlsxwriter.Workbook(tmp_path / f"{stray_sheet}.xlsx") as book:
            sheets = [book.add_worksheet(), book.add_worksheet()]
            sheets[0].write_column("A1", ["id", 1])
            sheets[0].write_blank("Z999999", None, book.add_format({"bold": True}))
            sheets[stray_sheet].write("E1048576", "x")
            sheets[1].hide()
    with pytest.raises(InvalidConfig, match="column 5 and row 1,048,576"):
        records_of(tmp_path / "0.xlsx")
    assert records_of(tmp_path / "1.xlsx") == [{"id": 1}]


@pytest.mark.parametrize("last_cell", ["", ' office:value-type="float" office:value="2"'])
def test_stray_cell_of_an_open_document_is_named(tmp_path: Path, last_cell: str) -> None:
    row = "<table:table-row{}>{}</table:table-row>"
    one = '<table:table-cell office:value-type="float" office:value="1"/>'
    gap = '<table:table-cell table:number-columns-repeated="4"/>'
    rows = [
        row.format(' table:number-rows-repeated="2"', one),
        row.format(' table:number-rows-repeated="999997"', gap),
        row.format("", f"{gap}<table:table-cell{last_cell}/>"),
    ]
    with zipfile.ZipFile(path := tmp_path / "in.ods", "w") as book:
        book.writestr("mimetype", "application/vnd.oasis.opendocument.spreadsheet")
        book.writestr("META-INF/manifest.xml", "<manifest:manifest/>")
        book.writestr("content.xml", f'<table:table table:name="A">{"".join(rows)}</table:table>')
    if last_cell:
        with pytest.raises(InvalidConfig, match="column 5 and row 1,000,000"):
            records_of(path)
    else:
        assert records_of(path) == [{"1": 1}]


async def test_unreadable_row_causes_no_warning_about_classes(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with coordinator_of(Step("never", lambda _: "")) as shop:
        assert (await batch_of(shop, saved(tmp_path, "id,a\n1,2,3\n")).run()).failed == 1
    assert "without the class" not in caplog.text


@pytest.mark.slow
async def test_lists_in_a_workbook_come_back_as_answers(tmp_path: Path) -> None:
    outputs = [[], ["a", "=ü"], [f"{number} 🙂 {'x ' * 500}" for number in range(70)]]

    async def tags(ctx: StepContext) -> list[str]:
        return outputs[int(ctx.task.id)]

    async with coordinator_of(Step("tags", tags)) as shop:
        batch = batch_of(shop, tickets(len(outputs)))
        await batch.run()
        await batch.export(path := tmp_path / "out.xlsx")
        assert [json.loads(row["output"]) for row in records_of(path)] == outputs
        again = batch_of(shop, path, name="again", answer_column="output")
        await again.run()
        assert "An answer is unmeasured" not in str(await again.report())
        assert not await again.rows(wrong=True)


def test_labelled_cases_may_be_a_spreadsheet(tmp_path: Path) -> None:
    path = saved(tmp_path, 'Output;wrong;inputs\n007;WAHR;"{""a"": 1}"\n8;no;\n;;\n')
    found = [(it.request.output, it.is_right, it.request.task.inputs) for it in read_cases(path)]
    assert found == [("007", False, {"a": 1}), ("8", True, {})]


@pytest.mark.slow
def test_workbook_above_the_limit_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "in.xlsx"
    with zipfile.ZipFile(path, "w") as book:
        book.writestr("xl/worksheets/sheet1.xml", "<worksheet/>")
        book.filelist[0].file_size = 256 * 1024**2 + 1
    with pytest.raises(InvalidConfig, match="at most 256 MiB"):
        records_of(path)


def test_held_rows_above_the_limit_are_rejected() -> None:
    records = enumerate([{"id": "x" * 1024**2}] * (MAX_HELD_CHARS // 1024**2))
    with pytest.raises(InvalidConfig, match=f"at most {MAX_HELD_CHARS:,} characters"):
        list(hold_rows(records, "answers.csv", ["id"]))


PIECES = [
    *"'\"=+-@;,\t\n \\ä東🙂a1(|!",
    "\r\n",
    "<p>",
    "<r>",
    "</r>",
    "_x000D_",
    "&amp;",
    "-5",
    "007",
]


def awkward_text(rng: random.Random) -> str:
    return "".join(rng.choices(PIECES, k=rng.randint(1, 6)))


@pytest.mark.parametrize("separator", ",;\t")
def test_no_cell_is_a_formula_with_any_separator(separator: str) -> None:
    rng = random.Random(1)
    for _ in range(1_000):
        line = csv_line(rng.choice([awkward_text(rng), -5, [awkward_text(rng)]]) for _ in range(3))
        for cells in csv.reader(line.splitlines(keepends=True), delimiter=separator):
            formulas = [cell for cell in cells if re.match(" *[-=+@]", cell)]
            # A wrong separator makes a cell of each line of a list, which can call nothing.
            if separator != "," and formulas and re.fullmatch(" *[-+][^(|!]*", cells[0]):
                del formulas[0]
            assert all(re.fullmatch(r"-\d+", cell) for cell in formulas), line


@dataclass
class Record:
    text: str
    count: int
    share: float
    amount: Decimal
    flag: bool
    day: dt.date
    moment: dt.datetime
    missing: int | None


def random_record(rng: random.Random) -> Record:
    return Record(
        text=rng.choice(
            ["<p>a\r\nb</p>", "<r>a</r>", awkward_text(rng) + "x", "x" + awkward_text(rng)]
        ),
        count=rng.randint(-(10 ** rng.randint(1, 18)), 10 ** rng.randint(1, 18)),
        share=round(rng.uniform(-1, 1), rng.randint(0, 14)),
        amount=Decimal(rng.randint(-(10**9), 10**9)) / 100,
        flag=rng.random() < 0.5,
        day=dt.date.fromordinal(rng.randint(690_000, 750_000)),
        moment=dt.datetime.fromisoformat("2026-01-01")
        + dt.timedelta(seconds=rng.randint(0, 10**8)),
        missing=rng.choice([None, 3]),
    )


@pytest.mark.slow
async def test_exports_read_back_with_equal_values(tmp_path: Path) -> None:
    rng = random.Random(127)
    records = {f"{awkward_text(rng)}{number}": random_record(rng) for number in range(100)}

    async def look_up(ctx: StepContext) -> Record:
        return records[ctx.task.id]

    shape = Shape().of_all(map(asdict, records.values()))
    async with coordinator_of(Step("look_up", look_up)) as shop:
        batch = batch_of(shop, [{"id": key} for key in records])
        await batch.run()
        for suffix in ("csv", "jsonl", "parquet", "xlsx"):
            await batch.export(path := tmp_path / f"out.{suffix}")
            found = {
                row["id"]: Record(
                    **{it: read_cell(row[it], shape.part(it), STANDARD) for it in shape.parts}
                )
                for row in records_of(path)
            }
            if suffix == "parquet":  # Its times always have a zone.
                found = {
                    k: replace(it, moment=it.moment.replace(tzinfo=None)) for k, it in found.items()
                }
            assert found == records, suffix
    assert (tmp_path / "out.csv").read_bytes().startswith(codecs.BOM_UTF8 + b"id,")


async def total(ctx: StepContext) -> float:
    return [1234.0, 12.5][int(ctx.task.id)]


@pytest.mark.slow
async def test_column_decides_an_ambiguous_known_answer(tmp_path: Path) -> None:
    async with coordinator_of(Step("total", total)) as shop:
        batch = batch_of(shop, saved(tmp_path, "id;due\n0;1.234\n"), answer_column="Due")
        await batch.run()
        with pytest.raises(InvalidConfig, match="'1.234' has two meanings"):
            await batch.report()
        batch = batch_of(shop, saved(tmp_path, "id;due\n0;1.234\n1;12,50\n"))
        await batch.run()
        assert [row.id for row in await batch.rows(wrong=False)] == ["0", "1"]


def test_exponent_follows_a_fraction() -> None:
    assert (
        read_cell("1.225E+01", Shape("number")) == read_cell("1,225E+01", Shape("number")) == 12.25
    )


@pytest.mark.slow
async def test_export_of_an_untyped_step_comes_back_as_answers(tmp_path: Path) -> None:
    outputs = ["billing", '"quoted"', 5, 0.25, True, {"a": [1]}]
    async with coordinator_of(Step("any", lambda ctx: outputs[int(ctx.task.id)])) as shop:
        batch = batch_of(shop, tickets(len(outputs)))
        await batch.run()
        for suffix in ("csv", "jsonl", "parquet"):
            await batch.export(path := tmp_path / f"out.{suffix}")
            again = batch_of(shop, path, name=suffix, answer_column="output")
            await again.run()
            assert len(await again.rows(wrong=False)) == len(outputs), suffix
