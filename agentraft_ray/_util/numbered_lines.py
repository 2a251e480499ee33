"""Reads the lines of a plain or compressed file."""

from __future__ import annotations

import gzip
import io
import zlib
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import cast

from agentraft_ray._util.object_stores import open_object, remote_url
from agentraft_ray.errors import InvalidConfig

__all__ = ["MAX_LINE_CHARS", "numbered_lines"]

MAX_LINE_CHARS = 64 * 1024**2
"""The limit on a line of input. Without it, a small compressed file could fill the memory."""

_REMOTE_READ_BYTES = 8 * 1024**2
_GZIP_MAGIC = b"\x1f\x8b"


def numbered_lines(path: str | Path) -> Iterator[tuple[int, bytes]]:
    """Yield the lines of a plain or gzip file that are not blank, with their numbers.

    The file may be in an object store.

    Raises:
        InvalidConfig: The compressed data is damaged, or a line is too long.
    """
    with _open(str(path)) as raw:
        lines = gzip.GzipFile(fileobj=raw) if raw.peek(2).startswith(_GZIP_MAGIC) else raw
        try:
            for number, line in enumerate(iter(partial(lines.readline, MAX_LINE_CHARS), b""), 1):
                if len(line) == MAX_LINE_CHARS:
                    raise InvalidConfig(
                        f"Line {number} of {path} must have fewer than {MAX_LINE_CHARS:,} bytes. "
                        "Write one record per line."
                    )
                if line.strip():
                    yield number, line
        except (EOFError, zlib.error, gzip.BadGzipFile) as error:
            raise InvalidConfig(f"{path} is not a valid, complete gzip file: {error}.") from None


def _open(path: str) -> io.BufferedReader:
    if remote_url(path):
        return io.BufferedReader(cast("io.RawIOBase", open_object(path)), _REMOTE_READ_BYTES)
    return Path(path).open("rb")
