"""The checksum by which a plan recognizes that a batch already has exactly the rows of an input.

A flag would have to be cleared by every writer of entries, such as blocks and interrupted plans.
"""

from msgspec import msgpack

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._util.identity import digest
from agentraft_ray.batch._reading.input import InputRow

_BYTES = 32


class RowChecksum:
    """A digest of every field that a comparison copies from input rows to entries, in any order.

    Adding a row twice removes it.
    """

    def __init__(self) -> None:
        self._value = 0

    def __bytes__(self) -> bytes:
        return self._value.to_bytes(_BYTES)

    def add_row(self, row: InputRow, place: int | None) -> None:
        self._add(row.key, row.content, row.answer, row.label, place, row.reason)

    def add_entry(self, entry: Entry) -> None:
        latest = entry.correction or entry
        reason: str | None = entry.reason if entry.is_invalid else ""
        if entry.correction and entry.correction.task is None:
            reason = None  # Its reason is not stored, so it matches no input.
        self._add(entry.key, latest.content, latest.answer, entry.label, entry.place, reason)

    def _add(self, *fields: object) -> None:
        self._value ^= int.from_bytes(digest(msgpack.encode(fields)))
