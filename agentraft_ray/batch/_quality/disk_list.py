"""A list on disk, so that the memory of an evaluation or a comparison does not grow with it."""

import tempfile
import threading
import weakref
from array import array
from collections.abc import Iterable, Sequence
from typing import Any, overload

from msgspec import msgpack

from agentraft_ray.checkpoint._encryption import Cipher

_MAX_MEMORY_BYTES = 16 * 1024 * 1024


class DiskList[T](Sequence[T]):
    """A growing sequence that moves to a temporary file. It compares and pickles as a tuple."""

    def __init__(self, kind: type[T], cipher: Cipher) -> None:
        self._decoder = msgpack.Decoder(kind)
        self._cipher = cipher
        self._offsets = array("Q", [0])
        self._lock = threading.Lock()
        self._file = tempfile.SpooledTemporaryFile(_MAX_MEMORY_BYTES)  # noqa: SIM115
        weakref.finalize(self, self._file.close)

    def extend(self, items: Iterable[T]) -> None:
        with self._lock:
            self._file.seek(self._offsets[-1])
            for item in items:
                data = self._cipher.encrypt_blob("spool", b"", msgpack.encode(item))
                self._offsets.append(self._offsets[-1] + self._file.write(data))

    def __len__(self) -> int:
        return len(self._offsets) - 1

    @overload
    def __getitem__(self, index: int) -> T: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[T]: ...
    def __getitem__(self, index: int | slice) -> Any:
        at = range(len(self))[index]
        if isinstance(at, range):
            return tuple(self[one] for one in at)
        with self._lock:
            self._file.seek(self._offsets[at])
            data = self._file.read(self._offsets[at + 1] - self._offsets[at])
        return self._decoder.decode(self._cipher.decrypt_blob("spool", b"", data))

    def __eq__(self, other: object) -> bool:
        return tuple(self) == other

    def __hash__(self) -> int:
        return hash(tuple(self))

    def __reduce__(self) -> Any:
        return tuple, (list(self),)

    def __repr__(self) -> str:
        return f"<{len(self):,} records>"
