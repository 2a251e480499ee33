"""The repair of a server's append-only file whose last write is incomplete."""

import os
from io import BufferedReader
from pathlib import Path


def truncate_incomplete(directory: Path) -> int:
    """Truncate a stopped server's append-only file to its last complete transaction.

    The file is parsed from the start, because data may contain bytes that look like the end of a
    transaction. Only a premature end is repaired. Other damage is left for the server to report.

    Returns:
        The number of bytes removed.

    Raises:
        OSError: The file cannot be read or truncated.
    """
    log = _last_file(directory)
    if log is None:
        return 0
    with log.open("rb") as file:
        if file.peek(1)[:1] not in {b"*", b"#"}:  # The file is empty or starts with a snapshot.
            return 0
        whole = _whole_bytes(file)
    size = log.stat().st_size
    if whole is None or whole == size:
        return 0
    with log.open("r+b") as file:
        file.truncate(whole)
        os.fsync(file.fileno())
    return size - whole


def _last_file(directory: Path) -> Path | None:
    """Return the append-only file that was written last, or None if there is none.

    From version 7 on, that is the last file in the manifest. Older versions have only one file.
    """
    for manifest in directory.glob("appendonlydir/*.manifest"):
        names = [
            fields[1]
            for fields in map(str.split, manifest.read_text().splitlines())
            if len(fields) > 1 and fields[0] == "file"
        ]
        return manifest.with_name(names[-1]) if names else None
    single = directory / "appendonly.aof"
    return single if single.exists() else None


def _whole_bytes(file: BufferedReader) -> int | None:
    """Return the length of the prefix that holds only complete commands and transactions.

    Returns None if the file has any damage other than a premature end.
    """
    whole = 0
    is_open = False
    try:
        while True:
            command = _next_command(file)
            if command is None:
                return whole
            if command == b"MULTI":
                is_open = True
            elif command == b"EXEC":
                is_open = False
            if not is_open:
                whole = file.tell()
    except ValueError:
        return None


def _next_command(file: BufferedReader) -> bytes | None:
    """Read the next command and return its name, b"" for a comment, or None if truncated.

    Raises:
        ValueError: The data is malformed.
    """
    count = _number(file, b"*")
    if count is None:
        return None
    name = b""
    for position in range(count):
        length = _number(file, b"$")
        if length is None or length < 0:
            return None
        data = file.read(length + 2)
        if len(data) < length + 2:
            return None
        if position == 0:
            name = data[:length].upper()
    return name


def _number(file: BufferedReader, mark: bytes) -> int | None:
    """Read a line and return the number after `mark`, 0 for a comment, or None if truncated."""
    line = file.readline()
    if not line.endswith(b"\n"):
        return None
    if mark == b"*" and line[:1] == b"#":
        return 0
    if line[:1] != mark:
        raise ValueError(line)
    return int(line[1:])
