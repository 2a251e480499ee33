"""The alignment of several lists of records, in about linear time."""

from bisect import bisect_left
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence

from agentraft_ray._values.agreement import ComparedValue

Row = dict[int, ComparedValue]
"""The versions of one record, by the number of their list."""

_Cell = tuple[tuple[object, ...], bytes]

# A record is compared only with the nearest records that share one of its rarest values.
_RAREST_VALUES = 4
_NEIGHBOURS = 4
_MIN_SHARED = 1 / 3


def align(lists: Sequence[Sequence[ComparedValue]]) -> list[Row]:
    """Group the records that stand for the same row, in the order of the first list.

    Equal records are paired first, and then those with the most equal fields. A record without a
    partner follows its predecessor in its own list.
    """
    rows: list[Row] = []
    for number, records in enumerate(lists):
        partners = _equal_pairs(records, rows)
        partners |= _similar_pairs(records, rows, partners)
        added: dict[int, list[Row]] = defaultdict(list)
        previous = -1
        for index, record in enumerate(records):
            if index in partners:
                previous = partners[index]
                rows[previous][number] = record
            else:
                added[previous].append({number: record})
        rows = added[-1] + [new for at, row in enumerate(rows) for new in (row, *added.get(at, ()))]
    return rows


def _equal_pairs(records: Sequence[ComparedValue], rows: Sequence[Row]) -> dict[int, int]:
    """Return the index of a row for each record that equals one of the row's versions."""
    places: dict[bytes, deque[int]] = defaultdict(deque)
    for at, row in enumerate(rows):
        for key in {version.key for version in row.values()}:
            places[key].append(at)
    partners = dict[int, int]()
    taken = set[int]()
    for index, record in enumerate(records):
        free = places.get(record.key)
        while free and index not in partners:
            if (at := free.popleft()) not in taken:
                partners[index] = at
                taken.add(at)
    return partners


def _similar_pairs(
    records: Sequence[ComparedValue], rows: Sequence[Row], paired: dict[int, int]
) -> dict[int, int]:
    """Pair the records and rows that are not in `paired`, the most similar first."""
    if len(paired) in (len(records), len(rows)):
        return {}
    taken = set(paired.values())
    free = {at: set(_cells(row[min(row)])) for at, row in enumerate(rows) if at not in taken}
    places: dict[_Cell, list[int]] = defaultdict(list)
    for at, cells in free.items():
        for cell in cells:
            places[cell].append(at)
    pairs = []
    expected = -1
    for index, record in enumerate(records):
        expected = paired.get(index, expected + 1)
        if index in paired:
            continue
        own = list(_cells(record))
        near = set[int]()
        for found in sorted(filter(None, map(places.get, own)), key=len)[:_RAREST_VALUES]:
            middle = bisect_left(found, expected)
            near.update(found[max(0, middle - _NEIGHBOURS) : middle + _NEIGHBOURS])
        cells = set(own)
        for at in near:
            share = len(cells & free[at]) / max(len(cells), len(free[at]))
            if share >= _MIN_SHARED:
                pairs.append((-share, abs(at - expected), index, at))
    partners = {}
    for _, _, index, at in sorted(pairs):
        if index not in partners and at not in taken:
            partners[index] = at
            taken.add(at)
    return partners


def _cells(node: ComparedValue, column: tuple[object, ...] = ()) -> Iterator[_Cell]:
    """Yield the column and key of each filled field within a node."""
    if node.fields is not None:
        for name, field in node.fields.items():
            yield from _cells(field, (*column, name))
    elif node.rows is not None:
        for row in node.rows:
            yield from _cells(row, column)
    elif node.key:
        yield column, node.key
