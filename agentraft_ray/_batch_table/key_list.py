"""The keys of an encrypted batch in row order, which prove that a key is absent from the batch.

Without this list, removing a field of the index would make its row new, and repeat its effects.
"""

from collections import defaultdict
from collections.abc import Mapping

from agentraft_ray._util.identity import digest

PAGE_KEYS = 256
_KEY_BYTES = 12


def key_page(position: int) -> str:
    """Return the field that lists the key of the row at a position."""
    return f"i{position // PAGE_KEYS}"


def to_list_form(key: str) -> bytes:
    """Return the form that a key has in the list."""
    return digest(key.encode())[:_KEY_BYTES]


class KeyList:
    """The keys of the first `size` rows of the batch with a given salt, in 12 bytes each."""

    def __init__(self, salt: bytes) -> None:
        self.salt = salt
        self.size = 0
        self._buckets = defaultdict[int, bytearray](bytearray)

    def extend(self, pages: Mapping[str, bytes], size: int) -> bool:
        """Add the keys of the rows before `size`, or return False if the pages lack a key."""
        while self.size < size:
            start = self.size % PAGE_KEYS * _KEY_BYTES
            entry = pages.get(key_page(self.size), b"")[start : start + _KEY_BYTES]
            if not entry:
                return False
            self._bucket(entry).extend(entry)
            self.size += 1
        return True

    def __contains__(self, key: str) -> bool:
        entry = to_list_form(key)
        return entry in self._bucket(entry)

    def _bucket(self, entry: bytes) -> bytearray:
        return self._buckets[int.from_bytes(entry[:2]) >> 4]
