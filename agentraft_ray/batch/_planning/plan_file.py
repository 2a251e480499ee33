"""The temporary file in which a plan keeps its input and its edits.

It holds mostly digests, because a copy of a large input could fill the disk. Files are read again
instead. Streams and iterators are copied, because repeating their query or computation may give
other rows.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Literal, NamedTuple

from cachetools import LRUCache
from msgspec import msgpack
from msgspec.structs import replace

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.table import CHUNK_ROWS
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.data.values import Payload
from agentraft_ray._util.temporary_database import create_database
from agentraft_ray.batch._planning.row_costs import input_size, task_size
from agentraft_ray.batch._reading.input import InputRow, Inputs

_decode_row = msgpack.Decoder(InputRow).decode


class RowEdit(NamedTuple):
    """A row that a plan changes, and the state in which the plan found it."""

    position: int
    status: str
    generation: int
    is_selected: bool


class Rename(NamedTuple):
    """A new id for the row with `key`. As a new row, it would have received `unused_key`."""

    key: str
    old_id: str
    new_id: str
    unused_key: str


_MAX_SHARED_BYTES = 512 * 1024**2


class Settled(NamedTuple):
    """The state of a row in `SettledRows`."""

    position: int
    content: bytes
    has_log: bool


class PlanFile:
    """A database that moves to disk when it exceeds 2 MB. Rows are encrypted like the logs."""

    def __init__(self, logs: RunLogs) -> None:
        self._cipher = logs.cipher
        self._blobs = LRUCache[bytes, bytes](_MAX_SHARED_BYTES, getsizeof=len)
        self._db = create_database(
            "CREATE TABLE input (position INTEGER UNIQUE, starts INTEGER, unstarted_key TEXT, "
            "data BLOB, arrival BLOB, size INTEGER, task_size INTEGER, deferred_key TEXT);"
            "CREATE INDEX deferred ON input (deferred_key) WHERE deferred_key IS NOT NULL;"
            "CREATE INDEX arrivals ON input (arrival) WHERE arrival IS NOT NULL;"
            "CREATE TABLE settled (position INTEGER PRIMARY KEY, content BLOB, has_log INTEGER);"
            "CREATE TABLE missing (position INTEGER, content BLOB);"
            "CREATE TABLE blobs (digest BLOB PRIMARY KEY, data BLOB);"
            "CREATE TABLE renames (data BLOB);"
            "CREATE TABLE edits (position INTEGER, status TEXT, generation INTEGER, is_selected);"
        )

    def add_row(
        self, row: InputRow, position: int | None, *, starts: bool, is_deferred: bool = False
    ) -> None:
        """Append a row. A row without a position is new. A deferred row loses its task."""
        arrival = row.content if row.is_document and position is None else None
        size = None if row.task is None else input_size(row.task)
        stored = None if row.task is None else task_size(row.task)
        data = self._encrypt(replace(row, task=None) if is_deferred else row)
        unstarted_key = row.key if starts else None
        deferred_key = row.key if is_deferred else None
        self._db.execute(
            "INSERT INTO input VALUES (?, ?, ?, ?, ?, ?, ?, ?)",
            (position, starts, unstarted_key, data, arrival, size, stored, deferred_key),
        )

    def add_settled(self, rows: Iterable[Settled]) -> None:
        self._db.executemany("INSERT INTO settled VALUES (?, ?, ?)", rows)

    def find_settled(self, position: int) -> Settled | None:
        found = self._db.execute("SELECT * FROM settled WHERE position = ?", (position,))
        return next(map(Settled._make, found), None)

    def by_position(self) -> Iterator[dict[int, InputRow]]:
        """Yield the inputs for the rows of the batch, in chunks and in the order of the batch."""
        cursor = self._db.execute(
            "SELECT position, data FROM input WHERE position IS NOT NULL ORDER BY position"
        )
        while chunk := cursor.fetchmany(CHUNK_ROWS):
            yield {position: self._read_row(data) for position, data in chunk}

    def replace_row(self, position: int, row: InputRow) -> None:
        """Replace the input for a row of the batch."""
        self._db.execute(
            "UPDATE input SET data = ? WHERE position = ?", (self._encrypt(row), position)
        )

    def add_arrival(self, position: int, content: bytes) -> None:
        """Note that the document at a known path has other content."""
        self._db.execute("UPDATE input SET arrival = ? WHERE position = ?", (content, position))

    def has_arrival(self, content: bytes) -> bool:
        """Return True if this content is new at some path, and no rename explains that."""
        found = self._db.execute("SELECT 1 FROM input WHERE arrival = ? LIMIT 1", (content,))
        return bool(found.fetchall())

    def add_missing(self, position: int, content: bytes) -> None:
        """Note a row of the batch that the input lacks."""
        self._db.execute("INSERT INTO missing VALUES (?, ?)", (position, content))

    def missing_once(self) -> Iterator[dict[int, bytes]]:
        """Yield the contents that exactly one missing row has, by position and in chunks."""
        cursor = self._db.execute(
            "SELECT position, content FROM missing GROUP BY content HAVING count(*) = 1 ORDER BY 1"
        )
        while chunk := cursor.fetchmany(CHUNK_ROWS):
            yield dict(chunk)

    def rename(self, entry: Entry, content: bytes) -> Rename | None:
        """Make the only new document with this content the input of a row, or return None."""
        # The plus sign keeps SQLite from scanning all new rows through the index of positions.
        found = self._db.execute(
            "SELECT data FROM input WHERE arrival = ? AND +position IS NULL LIMIT 2", (content,)
        )
        if len(rows := list(self._rows(found))) != 1:
            return None
        rename = Rename(entry.key, str(entry.id), str(rows[0].id), rows[0].key)
        self._db.execute(
            "UPDATE input SET position = ?, starts = 0, data = ?, arrival = NULL "
            "WHERE arrival = ? AND +position IS NULL",
            (entry.position, self._encrypt(replace(rows[0], key=entry.key)), content),
        )
        self._db.execute("INSERT INTO renames VALUES (?)", (self._encrypt(rename),))
        return rename

    def renames(self) -> Iterator[list[Rename]]:
        """Yield the renames in chunks."""
        cursor = self._db.execute("SELECT data FROM renames")
        while chunk := cursor.fetchmany(CHUNK_ROWS):
            yield [msgpack.decode(self._decrypt(data), type=Rename) for (data,) in chunk]

    def row_at(self, position: int) -> InputRow | None:
        """Return the input for a row of the batch, or None if there is none."""
        found = self._db.execute("SELECT data FROM input WHERE position = ?", (position,))
        return next(self._rows(found), None)

    def start(self, position: int, unstarted_key: str | None) -> None:
        """Add a row of the batch to the `starting` rows. With its key, a sample may omit it."""
        self._db.execute(
            "UPDATE input SET starts = 1, unstarted_key = ? WHERE position = ?",
            (unstarted_key, position),
        )

    def find_sample_end(self, count: int) -> str:
        """Return the highest of the `count` lowest keys of the rows that have not run, or ""."""
        found = self._db.execute(
            "SELECT max(unstarted_key) FROM (SELECT unstarted_key FROM input "
            "WHERE starts AND unstarted_key IS NOT NULL ORDER BY 1 LIMIT ?)",
            (count,),
        )
        return found.fetchone()[0] or ""

    def omit_after(self, key: str) -> int:
        """Keep the unstarted rows with higher keys from starting, and return their number."""
        update = "UPDATE input SET starts = 0 WHERE starts AND unstarted_key > ?"
        return self._db.execute(update, (key,)).rowcount

    def measure_unstarted(self, size: Literal["size", "task_size"] = "size") -> Inputs:
        """Return the number and size of the valid rows that start for the first time."""
        found = self._db.execute(
            f"SELECT count(size), coalesce(sum({size}), 0) FROM input "  # noqa: S608
            "WHERE starts AND unstarted_key IS NOT NULL"
        )
        return Inputs(*found.fetchone())

    def starting(self) -> Iterator[list[InputRow]]:
        """Yield the rows that may need a first run and are not deferred, in the input's order."""
        cursor = self._db.execute(
            "SELECT data FROM input WHERE starts AND deferred_key IS NULL ORDER BY rowid"
        )
        while chunk := cursor.fetchmany(CHUNK_ROWS):
            yield list(self._rows(chunk))

    def count_deferred(self) -> int:
        """Return the number of deferred rows that may need a first run."""
        query = "SELECT count(*) FROM input WHERE starts AND deferred_key IS NOT NULL"
        return int(self._db.execute(query).fetchone()[0])

    def find_deferred(self, key: str) -> InputRow | None:
        """Return the deferred row with this key if it may need a first run, or else None."""
        found = self._db.execute("SELECT data FROM input WHERE deferred_key = ? AND starts", (key,))
        return next(self._rows(found), None)

    def add_edit(self, edit: RowEdit) -> None:
        self._db.execute("INSERT INTO edits VALUES (?, ?, ?, ?)", edit)

    def edits(self) -> Iterator[list[RowEdit]]:
        """Yield the edits in chunks."""
        cursor = self._db.execute("SELECT * FROM edits")
        while chunk := cursor.fetchmany(CHUNK_ROWS):
            yield list(map(RowEdit._make, chunk))

    def close(self) -> None:
        self._db.close()

    def _rows(self, found: Iterable[Sequence[bytes]]) -> Iterator[InputRow]:
        return (self._read_row(data) for (data,) in found)

    def _read_row(self, data: bytes) -> InputRow:
        row = _decode_row(self._decrypt(data))
        if row.task is None or not row.task.blobs:
            return row
        blobs = tuple(replace(blob, data=self._read_blob(blob.digest)) for blob in row.task.blobs)
        return replace(row, task=replace(row.task, blobs=blobs))

    def _read_blob(self, digest: bytes) -> bytes:
        if digest not in self._blobs:
            name = self._cipher.blob_name(digest)
            [[data]] = self._db.execute("SELECT data FROM blobs WHERE digest = ?", (name,))
            self._blobs[digest] = self._decrypt(data)
        return self._blobs[digest]

    def _add_blob(self, blob: Payload) -> None:
        name = self._cipher.blob_name(blob.digest)
        is_new = not self._db.execute("SELECT 1 FROM blobs WHERE digest = ?", (name,)).fetchall()
        if is_new and blob.data is not None:
            data = self._cipher.encrypt_blob("spool", b"", blob.data)
            self._db.execute("INSERT INTO blobs VALUES (?, ?)", (name, data))

    def _encrypt(self, value: InputRow | Rename) -> bytes:
        # Many rows may have the same folder, whose files are kept once, also in memory.
        if isinstance(value, InputRow) and value.task is not None and value.task.blobs:
            for blob in value.task.blobs:
                self._add_blob(blob)
            value = replace(value, task=value.task.without_blob_data())
        return self._cipher.encrypt_blob("spool", b"", msgpack.encode(value))

    def _decrypt(self, data: bytes) -> bytes:
        return self._cipher.decrypt_blob("spool", b"", data)
