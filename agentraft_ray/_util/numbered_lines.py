"""Reads the lines of a plain or compressed file."""

from __future__ import annotations

import gzip
import zlib
from collections.abc import Iterator
from pathlib import Path

from agentraft_ray.errors import InvalidConfig

__all__ = ["numbered_lines"]


_GZIP_MAGIC = b"\x1f\x8b"


def numbered_lines(path: Path) -> Iterator[tuple[int, bytes]]:
    """Yield the lines of a plain or gzip file that are not blank, with their numbers.

    Raises:
        InvalidConfig: The compressed data is damaged.
    """
    with path.open("rb") as raw:
        lines = gzip.GzipFile(fileobj=raw) if raw.peek(2).startswith(_GZIP_MAGIC) else raw
        try:
            yield from ((number, line) for number, line in enumerate(lines, 1) if line.strip())
        except (EOFError, zlib.error, gzip.BadGzipFile) as error:
            raise InvalidConfig(f"{path} is not a valid, complete gzip file: {error}.") from None
