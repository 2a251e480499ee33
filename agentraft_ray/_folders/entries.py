"""The files, links and directories of a folder, and their form on a disk. All functions block.

A path is relative and separated by "/". Bytes that are not UTF-8 appear as in `os.fsdecode`.
"""

import contextlib
import hashlib
import os
import shutil
import stat
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import msgspec

from agentraft_ray.errors import InvalidFile

# These are the modes of Git.
PLAIN = "100644"
EXECUTABLE = "100755"
LINK = "120000"
DIRECTORY = "040000"
SPECIAL = "special"
"""The mode of a socket, pipe or device, which no folder contains."""

_FORBIDDEN_NAMES = frozenset({"", ".", "..", ".git"})
_DIGEST_BYTES = 16


class TreeEntry(NamedTuple):
    """A file, link or directory. The data of a link is its target."""

    mode: str
    data: bytes = b""


Changes = dict[str, TreeEntry | None]
"""The new entry of each changed path. None deletes the path."""


def is_file(entry: TreeEntry | None) -> bool:
    """Return True for a file or a link."""
    return entry is not None and entry.mode != DIRECTORY


def parents(path: str) -> Iterator[str]:
    """Yield the directories above a path, outermost first."""
    end = path.find("/")
    while end >= 0:
        yield path[:end]
        end = path.find("/", end + 1)


def printable(path: str) -> str:
    """Return a path as valid Unicode, in which other bytes are escaped."""
    return os.fsencode(path).decode(errors="backslashreplace")


def plain_digest(value: Any) -> bytes:
    """Return the digest of plain data."""
    return hashlib.sha256(msgspec.msgpack.encode(value)).digest()[:_DIGEST_BYTES]


def mode_of(info: os.stat_result) -> str:
    """Return the mode of an entry for a result of `os.lstat`."""
    if stat.S_ISREG(info.st_mode):
        return EXECUTABLE if info.st_mode & stat.S_IXUSR else PLAIN
    if stat.S_ISDIR(info.st_mode):
        return DIRECTORY
    return LINK if stat.S_ISLNK(info.st_mode) else SPECIAL


def lstat_or_none(path: str) -> os.stat_result | None:
    """Return the metadata of a path without following a link, or None if it does not exist."""
    try:
        return os.lstat(path)
    except FileNotFoundError, NotADirectoryError:
        return None


def read_entry(path: str) -> TreeEntry | None:
    """Return the entry at an absolute path, or None if there is none."""
    info = lstat_or_none(path)
    if info is None:
        return None
    mode = mode_of(info)
    try:
        if mode == LINK:
            return TreeEntry(LINK, os.fsencode(os.readlink(path)))
        if mode in (DIRECTORY, SPECIAL):
            return TreeEntry(mode)
        with open(path, "rb", buffering=0) as file:
            return TreeEntry(mode, file.readall())
    except FileNotFoundError:  # Another process has just removed it.
        return None


def create_entry(path: str, entry: TreeEntry, *, is_durable: bool = False, umask: int = 0) -> None:
    """Create an entry at an absolute path, or raise FileExistsError.

    `umask` applies in addition to that of the process.
    """
    if entry.mode == DIRECTORY:
        os.mkdir(path, 0o777 & ~umask)
        return
    if entry.mode == LINK:
        os.symlink(entry.data, path)
        return
    permissions = 0o777 if entry.mode == EXECUTABLE else 0o666
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, permissions & ~umask)
    try:
        written = 0
        while written < len(entry.data):
            written += os.write(descriptor, entry.data[written:])
        if is_durable:
            os.fsync(descriptor)
    finally:
        os.close(descriptor)


def fill_directory(
    root: str, entries: Iterable[tuple[str, TreeEntry]], umasks: Mapping[str, int]
) -> None:
    """Write entries to an empty directory. Each must follow its parent. See `Archive.umasks`.

    Raises:
        InvalidFile: A path is invalid, or the disk takes two names for the same.
    """
    directories = {""}
    for path, entry in entries:
        parent, _, name = path.rpartition("/")
        # Stored names are untrusted, and a write below a link could leave the directory.
        if parent not in directories or name.lower() in _FORBIDDEN_NAMES or path[0] == "/":
            raise _invalid_path(path)
        try:
            create_entry(f"{root}/{path}", entry, umask=umasks.get(path, 0))
        except FileExistsError:
            raise InvalidFile(
                f"The disk of {root} must distinguish {path!r} from a similar name in the folder. "
                "Use a case-sensitive disk, or ignore one of the paths."
            ) from None
        if entry.mode == DIRECTORY:
            directories.add(path)


def is_valid_path(path: str) -> bool:
    """Return True if a path stays inside its folder, and outside the data of Git."""
    return _FORBIDDEN_NAMES.isdisjoint(path.lower().split("/"))


def check_path(path: str) -> None:
    """Raise InvalidFile unless `is_valid_path` is true."""
    if not is_valid_path(path):
        raise _invalid_path(path)


def _invalid_path(path: str) -> InvalidFile:
    return InvalidFile(f"A folder must not contain the path {path!r}.")


def describe_leaving_link(root: str, path: str) -> str | None:
    """Return the problem with a link that would mean something else in a copy, or None."""
    target = os.readlink(f"{root}/{path}")
    written = os.path.normpath(os.path.join(os.path.dirname(path), target))
    # A chain of links can leave the folder, although each of them appears to stay.
    reached = os.path.relpath(os.path.realpath(f"{root}/{path}"), root)
    if os.path.isabs(target) or ".." in (written.split("/")[0], reached.split("/")[0]):
        return f"The link {path!r} must be relative and stay inside the folder, got {target!r}."
    return None


def remove_tree(path: str) -> None:
    """Delete a directory as far as possible."""
    shutil.rmtree(path, ignore_errors=True)
    if not os.path.lexists(path) or os.path.islink(path):
        return
    # Some tools create read-only directories.
    with contextlib.suppress(OSError):
        os.chmod(path, 0o700)
    for parent, names, _ in os.walk(path):
        for name in names:
            with contextlib.suppress(OSError):
                if not os.path.islink(f"{parent}/{name}"):
                    os.chmod(f"{parent}/{name}", 0o700)
    shutil.rmtree(path, ignore_errors=True)
