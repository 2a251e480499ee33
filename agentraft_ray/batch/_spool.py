"""The temporary file in which a plan keeps its input and its edits."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from msgspec import msgpack

from agentraft_ray.batch._input import InputRow
from agentraft_ray.checkpoint._batches.table import CHUNK_ROWS
from agentraft_ray.checkpoint._log.run_log import RunLogs

__all__ = ["Edit", "Spool"]

_decode_row = msgpack.Decoder(InputRow).decode


class Edit(NamedTuple):
    """A row that a plan changes, and the state in which the plan found it."""

    position: int
    status: str
    generation: int
    is_selected: bool


class Spool:
    """A database that moves to disk when it exceeds 2 MB. Rows are encrypted like the logs."""

    def __init__(self, logs: RunLogs) -> None:
        self._cipher = logs.cipher
        self._db = sqlite3.connect("")
        self._db.executescript(
            "CREATE TABLE input (position INTEGER UNIQUE, starts INTEGER, data BLOB);"
            "CREATE TABLE edits (position INTEGER, status TEXT, generation INTEGER, is_selected);"
        )

    def add_row(self, row: InputRow, position: int | None) -> None:
        """Append a row. A row without a position is new, and starts."""
        data = self._cipher.encrypt_blob("spool", b"", msgpack.encode(row))
        self._db.execute("INSERT INTO input VALUES (?, ?, ?)", (position, position is None, data))

    def row_at(self, position: int) -> InputRow | None:
        """Return the input for a row of the batch, or None if there is none."""
        found = self._db.execute("SELECT data FROM input WHERE position = ?", (position,))
        return next(self._rows(found), None)

    def start(self, position: int) -> None:
        """Add a row of the batch to the `starting` rows."""
        self._db.execute("UPDATE input SET starts = 1 WHERE position = ?", (position,))

    def starting(self) -> Iterator[list[InputRow]]:
        """Yield the rows that may need a first run, in chunks and in the order of the input."""
        cursor = self._db.execute("SELECT data FROM input WHERE starts ORDER BY rowid")
        while chunk := cursor.fetchmany(CHUNK_ROWS):
            yield list(self._rows(chunk))

    def add_edit(self, edit: Edit) -> None:
        self._db.execute("INSERT INTO edits VALUES (?, ?, ?, ?)", edit)

    def edits(self) -> Iterator[list[Edit]]:
        """Yield the edits in chunks."""
        cursor = self._db.execute("SELECT * FROM edits")
        while chunk := cursor.fetchmany(CHUNK_ROWS):
            yield list(map(Edit._make, chunk))

    def close(self) -> None:
        self._db.close()

    def _rows(self, found: Iterable[Sequence[bytes]]) -> Iterator[InputRow]:
        return (_decode_row(self._cipher.decrypt_blob("spool", b"", data)) for (data,) in found)
