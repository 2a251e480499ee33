"""The checksum by which a plan recognizes that a batch already has exactly the rows of an input."""

from __future__ import annotations

import hashlib

from msgspec import msgpack

from agentraft_ray.batch._input import InputRow
from agentraft_ray.checkpoint._batches.table import Entry

__all__ = ["RowChecksum"]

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
        self._add(row.key, row.content, row.answer, row.label, place, row.task is not None)

    def add_entry(self, entry: Entry) -> None:
        latest = entry.correction or entry
        is_valid = entry.correction.task is not None if entry.correction else not entry.is_invalid
        self._add(entry.key, latest.content, latest.answer, entry.label, entry.place, is_valid)

    def _add(self, *fields: object) -> None:
        self._value ^= int.from_bytes(hashlib.sha256(msgpack.encode(fields)).digest())
