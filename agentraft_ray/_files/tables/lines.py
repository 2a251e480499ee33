"""Reads the lines of a plain or compressed text file.

In JSONL, a line above `MAX_LINE_CHARS` fails its row. In CSV and TSV, it stops the batch with an
error, because the start of the next row is unknown. So does an item of a JSON array that is too
long or has invalid syntax.
"""

import contextlib
import gzip
import io
from collections.abc import Iterator
from compression import zstd
from typing import IO, Any

from agentraft_ray._files.tables.base import TableFile
from agentraft_ray._util.text_files import open_text

MAX_LINE_CHARS = 64 * 1024**2
"""The limit on a line of input. Without it, a small compressed file could fill the memory."""

_SHOWN_CHARS = 200
_SKIPPED_CHARS = 1024 * 1024
_GZIP_MAGIC = b"\x1f\x8b"
_ZSTANDARD = (".zst", ".zstd")


class LongLine(str):
    """The start of a line that is too long to read."""

    __slots__ = ()


def is_compressed(name: str) -> bool:
    """Return True if a file's name has the suffix of a supported compression."""
    return name.lower().endswith((".gz", *_ZSTANDARD))


@contextlib.contextmanager
def open_lines(file: TableFile, newline: str = "\n") -> Iterator[IO[str]]:
    """Open the text of a file. See `open` for `newline`."""
    with (
        file.open() as raw,
        _decompressing(raw, file.name) as data,
        open_text(data, file.name, newline) as text,
    ):
        yield text


def read_lines(file: TableFile, newline: str = "\n") -> Iterator[str]:
    """Yield the lines of a file with their ends, and a `LongLine` for each that is too long."""
    with open_lines(file, newline) as text:
        while line := text.readline(MAX_LINE_CHARS):
            if len(line) < MAX_LINE_CHARS:
                yield line
                continue
            yield LongLine(line[:_SHOWN_CHARS])
            while line and not line.endswith("\n"):
                line = text.readline(_SKIPPED_CHARS)


@contextlib.contextmanager
def _decompressing(raw: Any, name: str) -> Iterator[Any]:
    if name.lower().endswith(_ZSTANDARD):
        with io.BufferedReader(raw) as buffered:
            yield zstd.ZstdFile(buffered) if buffered.peek(1) else buffered  # It may be empty.
    else:
        has_magic = isinstance(raw, io.BufferedReader) and raw.peek(2).startswith(_GZIP_MAGIC)
        yield gzip.GzipFile(fileobj=raw) if has_magic or is_compressed(name) else raw
