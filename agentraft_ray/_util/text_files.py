"""Decodes the text files that users supply: as UTF-8, unless a byte order mark says otherwise.

This applies to tables, prompts, schemas, settings and tokens.
"""

import io
import os
from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import IO, Any

import webencodings

from agentraft_ray.errors import InvalidConfig

MAX_TEXT_BYTES = 16 * 1024**2
"""The limit on a file that is read whole, such as a prompt, a schema or settings."""

MAX_SAVED_BYTES = 256 * 1024**2
"""The same limit for a file that AgentRaft has saved, such as an exported log or a report."""

_CHUNK_BYTES = 64 * 1024


class NotText(InvalidConfig):
    """A file whose bytes are not text in a supported encoding."""


def decode_chunks(chunks: Iterable[bytes], charset: str = "utf-8") -> Iterator[str]:
    """Yield the text of consecutive bytes. A byte order mark takes precedence over `charset`.

    Raises:
        UnicodeError: The bytes are invalid.
        LookupError: The charset is unknown.
    """
    text: Iterator[str] = webencodings.iter_decode(chunks, charset, errors="strict")[0]
    return text


def open_text(stream: IO[bytes], name: object, newline: str | None = None) -> IO[str]:
    """Return the text of a stream, whose reads raise `NotText`. See `open` for `newline`."""
    return io.TextIOWrapper(io.BufferedReader(_AsUtf8(stream, name)), "utf-8", newline=newline)


def read_text_file(path: str | os.PathLike[str], max_bytes: int = MAX_TEXT_BYTES) -> str:
    """Return the text of a file, with the line ends of Unix.

    Raises:
        InvalidConfig: The file is too large, or is not text.
        OSError: The file cannot be read.
    """
    data = bytearray()
    with Path(path).open("rb") as file:
        size_bytes = os.fstat(file.fileno()).st_size  # That of a pipe is not known in advance.
        while max(size_bytes, len(data)) <= max_bytes and (chunk := file.read(_CHUNK_BYTES)):
            data += chunk
    if max(size_bytes, len(data)) > max_bytes:
        raise InvalidConfig(
            f"{path} must have at most {max_bytes // 1024**2:,} MiB, got more. Check that it is "
            "the right file."
        )
    return open_text(io.BytesIO(data), path).read()


class _AsUtf8(io.RawIOBase):
    """A stream's text as plain UTF-8, which `io.TextIOWrapper` can split into lines."""

    def __init__(self, stream: IO[bytes], name: object) -> None:
        self._chunks = _decode_stream(stream, name)
        self._rest = b""

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        data = self._rest or next(self._chunks, "").encode()
        size = min(len(buffer), len(data))
        buffer[:size] = data[:size]
        self._rest = data[size:]
        return size


def _decode_stream(stream: IO[bytes], name: object) -> Iterator[str]:
    # `read` would wait until a slow pipe has filled the chunk.
    read = stream.read1 if isinstance(stream, io.BufferedIOBase) else stream.read
    line = 1
    try:
        for number, text in enumerate(decode_chunks(iter(partial(read, _CHUNK_BYTES), b""))):
            if number == 0 and "\0" in text[:2]:  # UTF-16 without a mark is often valid UTF-8.
                raise _not_text(name, line)
            line += text.count("\n")
            yield text
    except UnicodeDecodeError as error:
        raise _not_text(name, line + error.object[: error.start].count(b"\n")) from None


def _not_text(name: object, line: int) -> NotText:
    return NotText(
        f"{name} must be UTF-8 text, got another encoding in line {line:,}. Save it again as "
        'UTF-8. In Excel, choose the file type "CSV UTF-8".'
    )
