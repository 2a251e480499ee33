"""Tests of the conversion of typed and saved cells."""

import datetime as dt
import pickle
from decimal import Decimal
from typing import Any

import pytest

from agentraft_ray._values.cells import (
    STANDARD,
    AmbiguousCell,
    InvalidCell,
    column_notation,
    is_retyped,
    read_cell,
)
from agentraft_ray._values.shapes import UNKNOWN, Shape

DAY = dt.date(2026, 1, 5)
TEN = dt.datetime.combine(DAY, dt.time(10))
READ: list[tuple[str, Any, list[Any]]] = [
    ("decimal", Decimal("1200.00"), ["1.200,-", "1'200.\N{EN DASH}", "1200,--"]),
    ("decimal", Decimal("12.50"), ["12,50", " 12.50 ", "+12,50"]),
    ("decimal", Decimal("1234.50"), ["1.234,50", "1 234,50", "1,234.50", "1'234.50"]),
    ("decimal", Decimal("-1234.50"), ["\N{MINUS SIGN}1\N{NARROW NO-BREAK SPACE}234,50"]),
    ("number", 0.125, ["0.125", "0,125", ",125", "1,25E-01", 0.125]),
    ("number", 1234.567, ["1234.567", "1234,567", "1.234,567"]),
    ("integer", 17, ["17", "17.0", "17,00", 17.0]),
    ("integer", 1200, ["1 200,00", "1 200"]),
    ("integer", 1234567, ["1.234.567", "1,234,567"]),
    ("integer", 2**70 + 1, [str(2**70 + 1)]),
    ("boolean", True, ["TRUE", "WAHR", "Yes", 1.0, True]),
    ("boolean", False, ["false", "FALSCH", "no", "0"]),
    ("date", DAY, ["2026-01-05", "05.01.2026", "5.1.26", "2026/1/5", "5. Januar 2026"]),
    ("date", DAY, ["Jan 5, 2026", "05-Jan-26", "05.01.2026 00:00", TEN.replace(hour=0), DAY]),
    ("date", dt.date(2026, 3, 15), ["03 15 26", "3/15/2026", "15/03/26"]),
    ("date", dt.date(1985, 4, 4), ["04/04/85"]),
    ("date string", "2026-01-05", ["05.01.2026", DAY]),
    ("date string", "unknown", ["unknown"]),
    ("datetime", TEN, ["05.01.2026 10:00", "2026-01-05T10:00:00", "5 Jan 2026, 10:00 AM"]),
    ("datetime", TEN.replace(tzinfo=dt.UTC), ["2026-01-05T10:00Z"]),
    ("time", dt.time(0, 30), ["0:30", "12:30 am"]),
    ("string", "17", ["17", 17.0, 17]),
    ("string", " 1,5 ", [" 1,5 "]),
    ("number", None, ["", " ", None]),
]
INVALID: dict[str, list[Any]] = {
    "number": ["12,5,0", "1.234.5", "1,234,50", "12 50", "nan", "1e999", "5 %", "-", ".", True],
    "integer": ["1.5", "1,23457E+11", 1.5],
    "decimal": ["1.225,"],
    "boolean": ["maybe", 2],
    "date": ["31.02.2026", "03.15.2026", "26-03-04", "1.1.026", "05.01.2026 10:00", "5.1.", 46027],
    "datetime": ["05.01.2026 25:00", "05.01.2026 13:00 pm"],
    "time": ["10.30"],
    "array": ["a, b", "{}"],
}


def test_cells_are_read_in_their_type() -> None:
    for kind, value, cells in READ:
        for cell in cells:
            assert repr(read_cell(cell, Shape(kind))) == repr(value), cell


def test_invalid_cell_is_named() -> None:
    for kind, cells in INVALID.items():
        for cell in cells:
            with pytest.raises(InvalidCell, match=r"^total must be ") as raised:
                read_cell(cell, Shape(kind), name="total")
            assert pickle.loads(pickle.dumps(raised.value)).field == "total"


@pytest.mark.parametrize(
    ("kind", "cell", "other", "value"),
    [
        ("number", "1.234", "12,50", 1234),
        ("number", "1.234", "0.5", 1.234),
        ("number", "1,234", "1.000.000", 1.234),
        ("integer", "1,000", "1,234,567", 1000),
        ("date", "03/04/26", "15/04/26", dt.date(2026, 4, 3)),
        ("date", "03/04/26", "4/15/2026 10:00", dt.date(2026, 3, 4)),
    ],
)
def test_column_decides_an_ambiguous_cell(kind: str, cell: str, other: str, value: Any) -> None:
    with pytest.raises(AmbiguousCell, match="two meanings") as raised:
        read_cell(cell, Shape(kind), column_notation([cell, "17", 2.5, None]))
    assert len(set(raised.value.readings.values())) == 2
    assert read_cell(cell, Shape(kind), column_notation([cell, other])) == value


def test_mixed_column_decides_nothing() -> None:
    assert column_notation(["1,5", "1.5", "13/01/26", "01/13/26"]) == column_notation([])


def test_programs_write_fractions_with_a_point() -> None:
    assert read_cell("1.234", Shape("number"), STANDARD) == 1.234
    with pytest.raises(AmbiguousCell):
        read_cell("1,234", Shape("number"), STANDARD)


def test_options_ignore_case_unless_it_tells_them_apart() -> None:
    shape = Shape("string", options=["Spam", "mW", "MW", 19])
    assert [read_cell(it, shape) for it in (" spam", "MW", "19,0")] == ["Spam", "MW", 19]
    with pytest.raises(InvalidCell, match="one of Spam, mW, MW, 19"):
        read_cell("mw", shape)


def test_parts_of_json_are_converted() -> None:
    shape = UNKNOWN.of_all([{"days": [DAY], "total": Decimal(1), "count": 1}])
    cell = '{"days": ["05.01.2026"], "total": "1.250", "count": 1.5}'
    assert read_cell(cell, shape) == {"days": [DAY], "total": Decimal("1.250"), "count": 1.5}


def test_retyped_cell_is_told_from_an_edit() -> None:
    for cell, exported in [("100", "100.0"), ("0,3", str(0.1 + 0.2)), ("05.01.26", "2026-01-05")]:
        assert is_retyped(cell, exported)
    for cell, exported in [("FALSE", "true"), ("b", "a"), ("06.01.26", "2026-01-05")]:
        assert not is_retyped(cell, exported)
