"""Reading and writing trees of files. Everything here blocks."""

from __future__ import annotations

import hashlib
import os
import stat
import uuid
import zlib
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from agentraft_ray._values.folders.rules import Rules
from agentraft_ray.errors import InvalidFile

PLAIN, EXECUTABLE, LINK, DIRECTORY = "100644", "100755", "120000", "040000"


class Entry(NamedTuple):
    """A file, link or directory. The data of a link is its target."""

    mode: str
    data: bytes = b""


Changes = dict[str, Entry | None]
"""The new entry of each changed path. None deletes it."""


def walk(
    root: Path, rules: Rules, tracked: Collection[str], *, reads_rules: bool = False
) -> dict[str, os.stat_result]:
    """List a tree without opening its files or following links. Stop at the first excess.

    A `tracked` path counts even if the rules ignore it.
    """
    found: dict[str, os.stat_result] = {}
    size = 0
    waiting = [("", False)]
    while waiting:
        prefix, is_outer_ignored = waiting.pop()
        if reads_rules and (file := root / prefix / ".gitignore").is_file():
            rules.gitignores[prefix] = file.read_text(errors="replace").splitlines()
        for item in list(os.scandir(f"{root}/{prefix}")):
            path = prefix + item.name
            try:
                info = item.stat(follow_symlinks=False)
            except FileNotFoundError:
                continue
            is_directory = stat.S_ISDIR(info.st_mode)
            if item.name == ".git" or not (is_directory or item.is_symlink() or item.is_file()):
                continue
            is_ignored = (is_directory or path not in tracked) and (
                is_outer_ignored
                or rules.ignores(path, is_directory=is_directory)
                or (is_directory and os.path.lexists(f"{item.path}/pyvenv.cfg"))
            )
            if is_ignored and path not in tracked:
                continue
            found[path] = info
            if is_directory:
                waiting.append((f"{path}/", is_ignored))
            else:
                size += info.st_size
            if len(found) > rules.max_files or size > rules.max_bytes:
                raise InvalidFile(
                    f"The folder must have at most {rules.max_files:,} entries and "
                    f"{rules.max_bytes:,} bytes, which {path!r} exceeds. Remove or ignore it."
                )
    return found


def read_entry(path: str) -> Entry | None:
    """Return what is at a path, without following a link."""
    try:
        mode = os.lstat(path).st_mode
    except (FileNotFoundError, NotADirectoryError):
        return None
    if stat.S_ISDIR(mode):
        return Entry(DIRECTORY)
    if stat.S_ISLNK(mode):
        return Entry(LINK, os.fsencode(os.readlink(path)))
    if not stat.S_ISREG(mode):
        return Entry("special")
    with open(path, "rb") as file:
        return Entry(EXECUTABLE if mode & stat.S_IXUSR else PLAIN, file.read())


def check_portable(root: Path, entries: Mapping[str, Entry]) -> None:
    """Raise InvalidFile for a name or link that would not mean the same in another place."""
    for path, entry in entries.items():
        if not path.isprintable() and path != path.encode(errors="replace").decode():
            raise InvalidFile(f"The name {path!a} must be valid UTF-8. Rename or ignore it.")
        if entry.mode == LINK:
            target = os.fsdecode(entry.data)
            written = os.path.normpath(os.path.join(os.path.dirname(path), target))
            is_inside = Path(os.path.realpath(root / path)).is_relative_to(root.resolve())
            if os.path.isabs(target) or written.split("/")[0] == ".." or not is_inside:
                raise InvalidFile(
                    f"The link {path!r} must be relative and stay inside the folder, got "
                    f"{target!r}. Replace it with a copy, or ignore it."
                )


def write_new(root: Path, entries: Mapping[str, Entry]) -> None:
    """Fill an empty directory. Names that its disk takes for equal raise FileExistsError."""
    for path, entry in _in_order(entries):
        _create(f"{root}/{path}", entry)


def write_changes(root: Path, changes: Changes) -> None:
    """Change a tree. Each file is replaced atomically, and keeps its other permissions."""
    for path, entry in reversed(list(_in_order(changes))):
        target = root / path
        is_directory = target.is_dir() and not target.is_symlink()
        if is_directory and (entry is None or entry.mode != DIRECTORY):
            if not any(target.iterdir()):  # Ignored files, or the user's new ones, may remain.
                target.rmdir()
        elif (
            not is_directory
            and (entry is None or entry.mode == DIRECTORY)
            and os.path.lexists(target)
        ):
            target.unlink()
    for path, entry in _in_order(changes):
        target = root / path
        if entry is not None:
            (target if entry.mode == DIRECTORY else target.parent).mkdir(
                parents=True, exist_ok=True
            )
        if entry is not None and entry.mode != DIRECTORY:
            new = target.with_name(f".agentraft-{uuid.uuid4().hex}")
            _create(str(new), entry)
            if entry.mode != LINK and target.is_file() and not target.is_symlink():
                mode = stat.S_IMODE(target.stat().st_mode) & 0o666
                new.chmod(mode | (mode & 0o444) >> 2 if entry.mode == EXECUTABLE else mode)
            new.replace(target)


def _in_order(entries: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield parents before their children. Stored names are untrusted."""
    for path in sorted(entries):
        parent = entries.get(path.rpartition("/")[0])
        is_under_file = entries[path] and parent and parent.mode != DIRECTORY
        if is_under_file or not {"", ".", "..", ".git"}.isdisjoint(path.split("/")):
            raise InvalidFile(f"A folder must not contain the path {path!r}.")
        yield path, entries[path]


def _create(path: str, entry: Entry) -> None:
    if entry.mode == DIRECTORY:
        os.mkdir(path)
    elif entry.mode == LINK:
        os.symlink(entry.data, path)
    else:
        mode = 0o777 if entry.mode == EXECUTABLE else 0o666
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            file.write(entry.data)


def digest_of(value: Any) -> str:
    """Return the digest of plain data. It never covers compressed bytes, which vary with zlib."""
    return hashlib.sha256(msgspec.msgpack.encode(value, order="sorted")).hexdigest()


def pack(value: Any) -> bytes:
    """Return plain data in its stored form."""
    return zlib.compress(msgspec.msgpack.encode(value, order="sorted"), 3)


def unpack(data: bytes, kind: Any) -> Any:
    """Return the data that `pack` has stored."""
    return msgspec.msgpack.decode(zlib.decompress(data), type=kind)
