"""Reads the rows of JSON Lines and of a JSON array exactly, or rejects them."""

import decimal
import itertools
import json
import re
from collections.abc import Iterable, Iterator
from typing import Any

from agentraft_ray._files.tables.base import Columns, Records, TableFile, Unreadable
from agentraft_ray._files.tables.json_arrays import array_items
from agentraft_ray._files.tables.lines import MAX_LINE_CHARS, LongLine, open_lines, read_lines
from agentraft_ray.errors import InvalidConfig

_FLOAT_DIGITS = 17  # A program that prints a float needs no more digits.
_OPEN_ARRAY = re.compile(r"\s*\[(.*[,{])?\s*")
_ARRAY_OF_OBJECTS = re.compile(r"\s*\[\s*\{")


def read_json(file: TableFile, columns: Columns, *, is_array: bool) -> Records:
    """Yield the value of each line, or of each item of an array."""
    if is_array:
        with open_lines(file) as text:
            yield from _parse(array_items(text), "Item", file.name, columns)
    else:
        yield from _parse(_reject_array(read_lines(file), file.name), "Line", file.name, columns)


def _reject_array(lines: Iterator[str], name: str) -> Iterator[str]:
    """Return the lines, unless the file is one array, on a single line or on several."""
    lines, ahead = itertools.tee(lines)
    filled = filter(str.strip, ahead)
    first, second = next(filled, ""), next(filled, "")
    if _OPEN_ARRAY.fullmatch(first) or (not second and _ARRAY_OF_OBJECTS.match(first)):
        raise InvalidConfig(
            f"{name} must have one JSON value per line, got an array. Give it the suffix .json."
        )
    return lines


def _parse(texts: Iterable[str], unit: str, name: str, columns: Columns) -> Records:
    decoder = json.JSONDecoder(object_pairs_hook=_unique_keys, parse_float=_exact_float)
    named = set(columns.named)
    for number, text in enumerate(texts, 1):
        if isinstance(text, LongLine):
            reason = f"Line {number} of {name} must have fewer than {MAX_LINE_CHARS:,} characters."
            yield number, Unreadable(reason, str(text))
        elif text.strip():
            try:
                record = decoder.decode(text)
            except (ValueError, ArithmeticError, RecursionError) as error:
                reason = f"{unit} {number} of {name} is not valid JSON: {error}"
                record = Unreadable(reason, text.strip())
            if isinstance(record, dict) and not named <= record.keys():
                record = dict(zip(columns.spell([*record], name), record.values(), strict=True))
            yield number, record


def _unique_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    if len(found := dict(pairs)) < len(pairs):
        raise ValueError("an object has the same key twice")
    return found


def _exact_float(text: str) -> float:
    value = float(text)
    exact = decimal.Decimal(text)
    printed = (repr(value), f"{value:.{_FLOAT_DIGITS - 1}g}", f"{value:.{_FLOAT_DIGITS}g}")
    if exact != value and exact not in map(decimal.Decimal, printed):
        raise ValueError("a number does not fit in a float. Write it as a string")
    return value
