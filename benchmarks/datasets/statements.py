"""Tables of real annual reports whose first column adds up to a printed total, from TAT-QA."""

import json
import re
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from benchmarks.datasets.sources import Files, Row, Source

SOURCE = Source(
    "NExTplusplus/TAT-QA",
    "870accc41953dcde885aabeb963d94aabdc0fbc3",
    ("dataset_raw/tatqa_dataset_dev.json", "dataset_raw/tatqa_dataset_test_gold.json"),
    licence="CC BY 4.0",
    sha256="56d5a2b97d171e752fcc5fe704ac145e768de89f9be238313093a3da467d8ab6",
)
_MIN_LINES = 4
_MIN_FILLED_SHARE = 0.7  # An emptier column holds references to notes, and no figures.
_TOLERANCE = 1e-6
_YEAR = re.compile(r"20[012]\d")
_TOTAL_LABEL = re.compile(
    r"total|net|gross|balance|end|at |income|profit|ebit|tax|loss|rate", re.IGNORECASE
)


class _Line(NamedTuple):
    cells: list[str]
    amount: float


def convert(files: Mapping[Source, Files]) -> dict[str, list[Row]]:
    """Return one row per table, without headings, subtotals and repeated tables."""
    rows, seen = [], set()
    for content in files[SOURCE].values():
        for entry in json.loads(content):
            for row in _columns_with_a_total(entry["table"]["uid"], entry["table"]["table"]):
                answer = tuple(row["answer"])
                if row["column"] == 0 and answer not in seen:
                    rows.append(row)
                seen.add(answer)
    return {"statements.jsonl": rows}


def _columns_with_a_total(uid: str, table: list[list[str]]) -> Iterator[Row]:
    columns = range(1, len(table[0]))
    for column in columns:
        lines, total = _longest_sum(table, column)
        amounts = [line.amount for line in lines]
        if len(lines) < _MIN_LINES or amounts.count(0) >= len(lines) / 2:
            continue
        filled = [other for other in columns if _is_filled(lines, other)]
        yield {
            "table": uid[:8],
            "column": filled.index(column),
            "columns": len(filled),
            "total": total,
            "lines": [_join(line.cells) for line in lines],
            "tidy": [_tidy(line.cells, filled[:2]) for line in lines],
            "answer": amounts,
        }


def _is_filled(lines: list[_Line], column: int) -> bool:
    filled = [line for line in lines if line.cells[column].strip()]
    return len(filled) > _MIN_FILLED_SHARE * len(lines)


def _longest_sum(table: list[list[str]], column: int) -> tuple[list[_Line], float]:
    """Return the longest sequence of lines that is followed by its total, and that total."""
    lines = [
        _Line(cells, amount)
        for cells in table
        if (amount := _amount(cells[column])) is not None
        and not _YEAR.fullmatch(cells[column].strip())
    ]
    longest: list[_Line] = []
    total = 0.0
    for start in range(len(lines)):
        items: list[_Line] = []
        for line in lines[start:]:
            first = _first_summand(line, items)
            if first is None:
                items.append(line)
            elif first == 0 and len(items) > len(longest):
                longest, total = list(items), line.amount
    return longest, total


def _first_summand(line: _Line, items: list[_Line]) -> int | None:
    """Return the position from which `items` add up to `line`, or None if it is not a total."""
    label = line.cells[0]
    if line.amount == 0 or (label.strip() and not _TOTAL_LABEL.search(label)):
        return None
    for first in range(len(items) - 1):
        if abs(sum(item.amount for item in items[first:]) - line.amount) < _TOLERANCE:
            return first
    return None


def _amount(cell: str) -> float | None:
    """Return a cell's value. The pipeline has its own parser, which must not define the answer."""
    text = re.sub(r"[$£€,\s]", "", cell)
    if text in ("-", "--", "\u2013", "\u2014"):
        return 0.0
    found = re.fullmatch(r"([-(\u2013\u2212])?(\d+(?:\.\d+)?)\)?", text)
    if found is None:
        return None
    return -float(found[2]) if found[1] else float(found[2])


def _tidy(cells: list[str], columns: list[int]) -> str:
    """Return the label and some columns, with a minus sign for parentheses and 0 for a dash."""
    parts = [cells[0]]
    for column in columns:
        amount = _amount(cells[column])
        if amount is None or amount > 0:
            parts.append(cells[column])
        elif amount == 0:
            parts.append("0")
        else:
            parts.append("-" + re.sub(r"[^\d.,]", "", cells[column]))
    return _join(parts)


def _join(cells: list[str]) -> str:
    return " ".join(" ".join(cells).split())
