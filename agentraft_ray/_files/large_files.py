"""Access to the pages of a large file at a location, without holding the file in memory.

Each part of a document needs only a few of its bytes, so the digest is checked once for all parts.
"""

import hashlib
import io
import os
import tempfile
import threading
import weakref
from collections import deque
from typing import IO, Any

_CHUNK_BYTES = 1024 * 1024
# The parts of a document may reach this process one after another, so that none is in use.
_RECENT_FILES = 8

_in_use: weakref.WeakValueDictionary[tuple[str, str], LargeFile] = weakref.WeakValueDictionary()
_recent: deque[LargeFile] = deque(maxlen=_RECENT_FILES)
_interning = threading.Lock()


class LargeFile:
    """The checked state of a file, which lasts while any of its parts refers to it.

    A local file is read in place for as long as its metadata stays the same. An object is
    downloaded once, into a temporary file without a name.

    Attributes:
        lock: Held while the file is checked or opened, so that parallel parts share one check.
    """

    def __init__(self, digest: str) -> None:
        self.lock = threading.Lock()
        self._digest = digest
        self._checked: tuple[int, ...] = ()
        self._copy: IO[bytes] | None = None

    @classmethod
    def get(cls, digest: str, location: str) -> LargeFile:
        """Return the instance that all files with this content and location share."""
        with _interning:
            found = _in_use.get((digest, location))
            if found is None:
                found = _in_use[digest, location] = cls(digest)
            return found

    def is_unchanged(self, local: IO[bytes]) -> bool:
        """Return whether an open local file has the digest. This reads it only after a change."""
        state = os.fstat(local.fileno())
        signature = state.st_dev, state.st_ino, state.st_size, state.st_mtime_ns, state.st_ctime_ns
        with self.lock:
            if signature != self._checked:
                local.seek(0)
                if hashlib.file_digest(local, "sha256").hexdigest() != self._digest:  # type: ignore[call-overload]
                    return False
                local.seek(0)
                self._checked = signature
                self._keep()
        return True

    def open_copy(self) -> IO[bytes] | None:
        """Return a reader of the downloaded object, or None before `download` has succeeded."""
        return None if self._copy is None else io.BufferedReader(_OwnPosition(self._copy))

    def download(self, remote: IO[bytes], size_bytes: int) -> None:
        """Copy an object, unless it has another digest."""
        copy = tempfile.TemporaryFile()  # noqa: SIM115 - it is closed with this instance
        close = weakref.finalize(self, copy.close)
        state = hashlib.sha256()
        while copy.tell() <= size_bytes and (chunk := remote.read(_CHUNK_BYTES)):
            state.update(chunk)
            copy.write(chunk)
        copy.flush()
        if state.hexdigest() == self._digest:
            self._copy = copy
            self._keep()
        else:
            close()

    def _keep(self) -> None:
        with _interning:
            if self not in _recent:
                _recent.append(self)


class _OwnPosition(io.RawIOBase):
    """A reader of a file that other threads read at the same time."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        end = os.fstat(self._file.fileno()).st_size
        origins = {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: end}
        self._position = origins[whence] + offset
        return self._position

    def readinto(self, buffer: Any) -> int:
        data = os.pread(self._file.fileno(), len(buffer), self._position)
        buffer[: len(data)] = data
        self._position += len(data)
        return len(data)
