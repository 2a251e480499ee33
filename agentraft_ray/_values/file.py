"""`File`, a reference to a document that is identified by its content. See decision 0122."""

from __future__ import annotations

import contextlib
import hashlib
import io
import os
import socket
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any, NamedTuple, final

from agentraft_ray._util.object_stores import open_object, remote_url
from agentraft_ray._values.media_types import TEXT, encoding_of, media_type_of
from agentraft_ray.errors import FileUnavailable, InvalidConfig, InvalidFile

_CHUNK_BYTES = 1024 * 1024
_MAX_TEXT_BYTES = 20_000_000  # No model's context holds more.


class _Content(NamedTuple):
    digest: str
    size_bytes: int
    media_type: str


@final
class File:
    """A document that models and verifiers can read, identified by the digest of its content.

    The digest is computed on first use, and never changes. The log stores the digest and the
    location, but not the content. Files with equal content are equal.

    Args:
        source: A path, or a URL on S3, GCS or Azure. Bytes are the content itself, and are stored.

    Raises:
        InvalidConfig: The URL has another scheme, credentials or a query.

    >>> File(b"Total: 12.50").media_type
    'text/plain'
    """

    def __init__(self, source: str | os.PathLike[str] | bytes) -> None:
        self._source = source if isinstance(source, bytes) else _location_of(os.fspath(source))
        self._known: _Content | None = None

    @property
    def location(self) -> str:
        """The absolute path or the URL, or "" for a file that was created from bytes."""
        return self._source if isinstance(self._source, str) else ""

    @property
    def digest(self) -> str:
        """The SHA-256 digest of the content, in hexadecimal."""
        return self._content.digest

    @property
    def size_bytes(self) -> int:
        """The size of the content."""
        return self._content.size_bytes

    @property
    def media_type(self) -> str:
        """The detected media type, such as ``application/pdf``. All text is ``text/plain``."""
        return self._content.media_type

    def read(self) -> bytes:
        """Return the content. This call blocks.

        Raises:
            FileUnavailable: The location cannot be read, or holds other content by now.
        """
        if isinstance(self._source, bytes):
            return self._source
        expected = self._content
        with self._open() as stream:
            data = stream.read(expected.size_bytes + 1)
        if hashlib.sha256(data).hexdigest() != expected.digest:
            raise FileUnavailable(
                f"{self!r} has changed since it was submitted. Restore it, or submit it again."
            )
        return data

    @property
    def _content(self) -> _Content:
        self._known = self._known or self._examine()
        return self._known

    def _examine(self) -> _Content:
        with self._open() as stream:
            state = hashlib.sha256()
            while chunk := stream.read(_CHUNK_BYTES):
                state.update(chunk)
            return _Content(state.hexdigest(), stream.tell(), media_type_of(stream, self.location))

    @contextlib.contextmanager
    def _open(self) -> Iterator[IO[bytes]]:
        try:
            with _stream_of(self._source) as stream:
                yield stream
        except OSError as error:
            remedy = (
                "Check the URL, and give every node credentials for it."
                if "://" in self.location
                else "If it has moved, run again with its new path. On a cluster, use object "
                "storage (s3://) or a shared folder that every node mounts."
            )
            reason = os.strerror(error.errno) if error.errno else error
            raise FileUnavailable(
                f"{self!r} cannot be read on {socket.gethostname()}: {reason}. {remedy}"
            ) from error

    def __eq__(self, other: object) -> bool:
        return self.digest == other.digest if isinstance(other, File) else NotImplemented

    def __hash__(self) -> int:
        return hash(self.digest)

    def __repr__(self) -> str:
        shown = repr(self.location) if self.location else f"<{len(self._source):,} bytes>"
        return f"File({shown})"


FILE_TYPES = (File, bytes, bytearray, memoryview)
"""The types of the values that count as files."""


def as_file(value: File | bytes | bytearray | memoryview) -> File:
    """Return a value of one of `FILE_TYPES` as a file."""
    return value if isinstance(value, File) else File(bytes(value))


def is_text(file: File) -> bool:
    """Return whether `read_text` applies to a file."""
    return file.media_type == TEXT and file.size_bytes <= _MAX_TEXT_BYTES


def read_text(file: File) -> str:
    """Return the content of a text file, or raise `InvalidFile` or `FileUnavailable`."""
    data = file.read()
    try:
        return data.decode(encoding_of(data))
    except UnicodeError as error:
        raise InvalidFile(f"{file!r} must be UTF-8 text: {error}. Convert it.") from None


def stored_form(file: File) -> list[Any]:
    """Return the data that a log stores for a file."""
    return [file._source, *file._content]


def restored_file(stored: list[Any]) -> File:
    """Return the file for a result of `stored_form`, without accessing its location."""
    file = object.__new__(File)
    file._source, file._known = stored[0], _Content(*stored[1:])
    return file


def _location_of(text: str) -> str:
    if not remote_url(text):
        return str(Path(os.path.expanduser(text.removeprefix("file://"))).absolute())  # noqa: PTH111 - `Path` raises for "~$draft.docx"
    if "?" in text:
        raise InvalidConfig(
            "The URL of a file must have no query, because the URL is stored. Set credentials and "
            "options in the environment, such as AWS_ENDPOINT_URL."
        )
    return text


def _stream_of(source: str | bytes) -> IO[bytes]:
    if isinstance(source, bytes):
        return io.BytesIO(source)
    if "://" in source:
        return open_object(source)
    if not stat.S_ISREG(Path(source).stat().st_mode):  # Reading a pipe or a device may never end.
        raise OSError("Not a regular file")
    return Path(source).open("rb")
