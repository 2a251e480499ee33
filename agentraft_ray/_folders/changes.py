"""The differences between a folder and its base."""

import os
import re
import zlib
from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from agentraft_ray._folders.entries import TreeEntry, plain_digest

# The old texts let people read a diff without the base. Beyond this total, the base supplies them.
_MAX_OLD_BYTES = 2 * 1024**2
_CONTROL = re.compile(rb"[\0-\x08\x0e-\x1f]")


class PathChange(NamedTuple):
    """The entries of a path in the base and in the folder. None means that the path is absent.

    Attributes:
        old_digest: The digest of the old entry if its data is omitted, and otherwise b"".
        was_binary: Whether the old entry is binary, in which case a diff does not read it.
    """

    old: TreeEntry | None
    new: TreeEntry | None
    old_digest: bytes = b""
    was_binary: bool = False

    def is_old(self, entry: TreeEntry | None) -> bool:
        """Return True if an entry equals that of the base."""
        return plain_digest(entry) == self.old_digest if self.old_digest else entry == self.old


def compare(
    base: Mapping[str, TreeEntry], latest: Mapping[str, TreeEntry | None]
) -> dict[str, PathChange]:
    """Return the change of each path in `latest` that differs from the base, sorted by path."""
    changes = {}
    old_bytes = 0
    for path in sorted(latest):
        old = base.get(path)
        if old == latest[path]:
            continue
        was_binary = old is not None and is_binary(old.data)
        if old and (was_binary or old_bytes + len(old.data) > _MAX_OLD_BYTES):
            changes[path] = PathChange(
                TreeEntry(old.mode), latest[path], plain_digest(old), was_binary
            )
        else:
            changes[path] = PathChange(old, latest[path])
            old_bytes += len(old.data) if old else 0
    return changes


def as_text(data: bytes) -> str | None:
    """Return the content of a UTF-8 text file, or None for any other file."""
    try:
        return None if b"\0" in data else data.decode()
    except UnicodeDecodeError:
        return None


def is_binary(data: bytes) -> bool:
    """Return True unless a file is text in UTF-8, or in an encoding such as Latin-1."""
    return as_text(data) is None and bool(_CONTROL.search(data) or not re.search(rb"\w", data))


def pack_changes(changes: Mapping[str, PathChange]) -> bytes:
    """Return the stored form of changes."""
    rows = [(os.fsencode(path), change) for path, change in changes.items()]
    return zlib.compress(msgspec.msgpack.encode(rows)) if rows else b""


def unpack_changes(data: bytes) -> dict[str, PathChange]:
    """Return the changes for a result of `pack_changes`."""
    if not data:
        return {}
    rows = msgspec.msgpack.decode(zlib.decompress(data), type=list[tuple[bytes, PathChange]])
    return {os.fsdecode(path): change for path, change in rows}
