"""A list in a temporary file, for the requests and rows that wait in a driver."""

from collections.abc import Iterator

from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._util.temporary_database import create_database


class ScratchList:
    """A list of bytes that moves to disk when it exceeds 2 MB. It is encrypted like the logs.

    Attributes:
        size_bytes: The total size of the items.
    """

    def __init__(self, logs: RunLogs) -> None:
        self.size_bytes = 0
        self._length = 0
        self._cipher = logs.cipher
        self._db = create_database("CREATE TABLE items (number INTEGER PRIMARY KEY, data BLOB)")

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, number: int) -> bytes:
        found = self._db.execute("SELECT data FROM items WHERE number = ?", (number,))
        return self._cipher.decrypt_blob("scratch", b"%d" % number, found.fetchone()[0])

    def __iter__(self) -> Iterator[bytes]:
        return map(self.__getitem__, range(self._length))

    def append(self, item: bytes) -> None:
        sealed = self._cipher.encrypt_blob("scratch", b"%d" % self._length, item)
        self._db.execute("INSERT INTO items VALUES (?, ?)", (self._length, sealed))
        self._length += 1
        self.size_bytes += len(item)

    def clear(self) -> None:
        self._db.execute("DELETE FROM items")
        self._length = 0
        self.size_bytes = 0

    def close(self) -> None:
        self._db.close()
