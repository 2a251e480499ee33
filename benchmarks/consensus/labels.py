"""The definition of a wrong field.

Case, spacing, punctuation, the order of lists, and the format of numbers and dates are ignored.
This module shares no code with the votes that it scores.

Wrong, missing and surplus fields all count.
"""

import contextlib
import functools
import json
import re
import unicodedata
from collections import Counter, defaultdict, deque
from datetime import datetime
from decimal import Decimal
from typing import Any

_NUMBER = re.compile(r"-?\$?(?:0|[1-9]\d{0,2}(?:,\d{3})+|[1-9]\d*)(?:\.\d+)?")
_DATE = re.compile(r"\d{1,2}/\d{1,2}/\d{2}(\d\d)?|\d{4}-\d\d-\d\d")
_DATE_FORMATS = ("%m/%d/%Y", "%m/%d/%y", "%Y-%m-%d")
_MAX_CANDIDATES = 20  # possible partners of a list's item

_to_json = json.JSONEncoder(sort_keys=True, ensure_ascii=False).encode


def count_wrong_fields(gold: Any, output: Any) -> int:
    """Return the number of wrong, missing and surplus fields of an output."""
    return _differences(_normalize(gold), _normalize(output))


def count_fields(value: Any) -> int:
    """Return the number of filled fields. A list of scalars is one field."""
    return _size(_normalize(value))


def canonical_text(value: Any) -> str:
    """Return a text that is equal for values without a differing field."""
    return _to_json(_normalize(value))


def match_items(left: list[Any], right: list[Any]) -> dict[int, int]:
    """Return the position in `right` for each position in `left` that has a partner.

    Equal items are paired first. The other items are paired by the number of fields that they
    share, which must be at least a third of their fields.
    """
    return _match([_normalize(item) for item in left], [_normalize(item) for item in right])


def _normalize(value: Any) -> Any:
    """Return a value without the ignored differences. An empty value becomes None."""
    if isinstance(value, dict):
        fields = {name: _normalize(part) for name, part in value.items()}
        return {name: part for name, part in fields.items() if part is not None} or None
    if isinstance(value, list):
        items = [item for item in map(_normalize, value) if item is not None]
        return sorted(items, key=_to_json) or None
    if value is None or isinstance(value, bool):
        return value
    return _normalize_text(value) if isinstance(value, str) else _normalize_number(value)


def _normalize_number(number: float) -> str:
    rounded = round(number, 6) or 0  # Negative zero equals zero.
    return f"{Decimal(str(rounded)).normalize():f}"


@functools.cache
def _normalize_text(text: str) -> str | None:
    text = unicodedata.normalize("NFKC", text).strip()
    if text.startswith("(") and text.endswith(")") and _NUMBER.fullmatch(text[1:-1]):
        text = "-" + text[1:-1].lstrip("-")  # an accountant's negative amount
    if _NUMBER.fullmatch(text):
        return _normalize_number(float(text.replace(",", "").replace("$", "")))
    if _DATE.fullmatch(text):
        for date_format in _DATE_FORMATS:
            with contextlib.suppress(ValueError):
                return datetime.strptime(text, date_format).date().isoformat()  # noqa: DTZ007
    return re.sub(r"[\W_]", "", text.casefold()) or None


def _is_table(value: Any) -> bool:
    return isinstance(value, list) and any(isinstance(item, dict) for item in value)


def _size(value: Any) -> int:
    if isinstance(value, dict):
        return sum(map(_size, value.values()))
    if _is_table(value):
        return sum(map(_size, value))
    return 0 if value is None else 1


def _differences(gold: Any, output: Any) -> int:
    if gold == output:
        return 0
    if isinstance(gold, dict) and isinstance(output, dict):
        return sum(_differences(gold.get(name), output.get(name)) for name in {*gold, *output})
    if _is_table(gold) and _is_table(output):
        partners = _match(gold, output)
        used = set(partners.values())
        wrong = sum(_differences(gold[i], output[j]) for i, j in partners.items())
        missing = sum(_size(item) for i, item in enumerate(gold) if i not in partners)
        surplus = sum(_size(item) for j, item in enumerate(output) if j not in used)
        return wrong + missing + surplus
    return max(_size(gold), _size(output), 1)


def _match(left: list[Any], right: list[Any]) -> dict[int, int]:
    free: defaultdict[str, deque[int]] = defaultdict(deque)
    for j, item in enumerate(right):
        free[_to_json(item)].append(j)
    partners = {}
    for i, item in enumerate(left):
        if equal := free.get(_to_json(item)):
            partners[i] = equal.popleft()
    other_left = {i: _fields(item) for i, item in enumerate(left) if i not in partners}
    other_right = {j: _fields(right[j]) for positions in free.values() for j in positions}
    for i, j in _similar_pairs(other_left, other_right):
        if i not in partners and j in other_right:
            partners[i] = j
            del other_right[j]
    return partners


def _similar_pairs(
    left: dict[int, list[str]], right: dict[int, list[str]]
) -> list[tuple[int, int]]:
    """Return pairs of positions, ordered by their shared fields and then by their distance."""
    positions = defaultdict(list)
    for j, fields in right.items():
        for field in fields:
            positions[field].append(j)
    ranked = []
    for i, fields in left.items():
        shared = Counter(j for field in fields for j in positions[field])
        for j, count in shared.most_common(_MAX_CANDIDATES):
            if 3 * count >= max(len(fields), len(right[j])):
                ranked.append((-count, abs(i - j), i, j))
    return [(i, j) for _, _, i, j in sorted(ranked)]


def _fields(value: Any, path: str = "") -> list[str]:
    """Return `path=value` for each field, in a fixed order so that ties are reproducible."""
    if isinstance(value, dict):
        return [field for name in sorted(value) for field in _fields(value[name], f"{path}.{name}")]
    return [f"{path}={_to_json(value)}"]
