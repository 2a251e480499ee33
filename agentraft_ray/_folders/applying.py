"""Writing a folder's changes to the user's directory, either completely or not at all."""

import contextlib
import errno
import fcntl
import functools
import os
import stat
import tempfile
from collections.abc import Callable, Iterator, Mapping

from agentraft_ray._folders.changes import PathChange
from agentraft_ray._folders.entries import (
    DIRECTORY,
    EXECUTABLE,
    LINK,
    Changes,
    TreeEntry,
    check_path,
    create_entry,
    is_file,
    lstat_or_none,
    mode_of,
    parents,
    plain_digest,
    read_entry,
    remove_tree,
)
from agentraft_ray.errors import FolderConflict

_MAX_NAMED_PATHS = 20


def apply_changes(root: str, changes: Mapping[str, PathChange]) -> Changes:
    """Write the changes that a directory lacks, and return them. See `Folder.apply_to`."""
    prefix = f".agentraft-apply-{plain_digest([*map(os.fsencode, changes)]).hex()[:8]}-"
    with _locked(root):
        due = _find_due(root, changes)
        try:
            if due:
                _Transaction(root, prefix).run(due)
        except OSError as error:
            raise OSError(
                error.errno, f"Nothing was changed in {root}: {error.strerror}", error.filename
            ) from error
        for name in os.listdir(root):  # A killed call has left its staging directory.
            if name.startswith(prefix):
                remove_tree(f"{root}/{name}")
    return due


@contextlib.contextmanager
def _locked(root: str) -> Iterator[None]:
    """Let calls on one directory take turns, if its file system has locks."""
    descriptor = os.open(root, os.O_RDONLY)
    try:
        with contextlib.suppress(OSError):
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def _find_due(root: str, changes: Mapping[str, PathChange]) -> Changes:
    """Return the new entries that are not on the disk yet, or raise FolderConflict."""
    due: Changes = {}
    conflicts = []
    for path, change in changes.items():
        check_path(path)
        # Below a link, a path would name a file somewhere else.
        obstacle = next((it for it in parents(path) if _is_obstacle(f"{root}/{it}")), None)
        present = None if obstacle else read_entry(f"{root}/{path}")
        if present == change.new:
            continue
        # A killed call may have removed the old entry, to make room for one of another type.
        is_between = present is None and is_file(change.old) != is_file(change.new)
        is_expected = change.is_old(present) or is_between
        if is_expected and _has_room(root, path, changes, obstacle, present):
            due[path] = change.new
        else:
            conflicts.append(path)
    if conflicts:
        more = len(conflicts) - _MAX_NAMED_PATHS
        named = f"{conflicts[:_MAX_NAMED_PATHS]}{f' and {more} more' if more > 0 else ''}"
        raise FolderConflict(
            f"Nothing was written, because {named} have changed in {root} since the capture. "
            "Undo those edits, or use write_to() with a new directory and merge the two.",
            paths=conflicts,
        )
    return due


def _is_obstacle(path: str) -> bool:
    info = lstat_or_none(path)
    return info is not None and mode_of(info) != DIRECTORY


def _has_room(
    root: str,
    path: str,
    changes: Mapping[str, PathChange],
    obstacle: str | None,
    present: TreeEntry | None,
) -> bool:
    """Return True if the changes remove everything that is in the way of a new entry."""
    if changes[path].new is None:
        return True
    if any(it in changes and changes[it].new != TreeEntry(DIRECTORY) for it in parents(path)):
        return False
    if obstacle is not None:
        return obstacle in changes
    if present != TreeEntry(DIRECTORY):
        return True
    return all(
        os.path.relpath(f"{parent}/{name}", root) in changes
        for parent, directories, files in os.walk(f"{root}/{path}")
        for name in (*directories, *files)
    )


class _Transaction:
    """A change of a directory that is undone after any error.

    All data is written to a staging directory first, so that a full disk shows before any change.
    The files are then renamed into place, and the old ones stay in staging until the end.
    """

    def __init__(self, root: str, prefix: str) -> None:
        self._root = root
        self._staging = tempfile.mkdtemp(prefix=prefix, dir=root)
        self._undo: list[Callable[[], object]] = []

    def run(self, due: Changes) -> None:
        numbered = list(enumerate(sorted(due.items())))
        try:
            for number, (path, entry) in numbered:
                if entry is not None and entry.mode != DIRECTORY:
                    self._stage(f"{self._staging}/new-{number}", path, entry)
            for number, (path, entry) in reversed(numbered):
                self._clear(f"{self._staging}/old-{number}", path, entry)
            for number, (path, entry) in numbered:
                if entry is not None:
                    self._place(f"{self._staging}/new-{number}", path, entry)
        except BaseException:
            self._roll_back()
            remove_tree(self._staging)
            raise
        remove_tree(self._staging)

    def _roll_back(self) -> None:
        try:
            for undo in reversed(self._undo):
                undo()
        except OSError as error:
            raise FolderConflict(
                f"{self._root} is partly changed, because its disk has failed: {error}. The "
                f"replaced files are in {self._staging}. Call apply_to() again to finish.",
                paths=[],
            ) from error

    def _find_old(self, path: str) -> os.stat_result | None:
        """Return the metadata of a path, unless it is absent or lies behind a link."""
        if any(_is_obstacle(f"{self._root}/{it}") for it in parents(path)):
            return None
        return lstat_or_none(f"{self._root}/{path}")

    def _stage(self, staged: str, path: str, entry: TreeEntry) -> None:
        create_entry(staged, entry, is_durable=True)
        old = self._find_old(path)
        if entry.mode == LINK or old is None or not stat.S_ISREG(old.st_mode):
            return
        with contextlib.suppress(PermissionError):  # Only root can give a file away.
            os.chown(staged, old.st_uid, old.st_gid)
        permissions = old.st_mode & 0o666
        if entry.mode == EXECUTABLE:  # Whoever may read the file may run it.
            permissions |= (permissions & 0o444) >> 2
        os.chmod(staged, old.st_mode & 0o777 if mode_of(old) == entry.mode else permissions)

    def _clear(self, backup: str, path: str, entry: TreeEntry | None) -> None:
        """Remove the old entry at a path, or only back it up if a file will replace it."""
        target = f"{self._root}/{path}"
        if (old := self._find_old(path)) is None:
            return
        if stat.S_ISDIR(old.st_mode):
            if not os.listdir(target):  # Ignored files, or new ones of the user, keep a directory.
                self._move(target, backup)
        elif not (is_file(entry) and self._link(target, backup)):
            self._move(target, backup)

    def _link(self, target: str, backup: str) -> bool:
        """Back a file up without removing it, so that even a killed process leaves it in place."""
        try:
            os.link(target, backup, follow_symlinks=False)
        except OSError as error:
            if error.errno in (errno.EPERM, errno.EOPNOTSUPP, errno.EMLINK):
                return False
            raise
        self._undo.append(functools.partial(os.replace, backup, target))
        return True

    def _place(self, staged: str, path: str, entry: TreeEntry) -> None:
        directories = [*parents(path), path] if entry.mode == DIRECTORY else parents(path)
        for directory in (f"{self._root}/{it}" for it in directories):
            if not os.path.lexists(directory):
                os.mkdir(directory)
                self._undo.append(functools.partial(os.rmdir, directory))
        target = f"{self._root}/{path}"
        if entry.mode == DIRECTORY:
            return
        if os.path.lexists(target):  # Its backup is a link, which the undo renames back.
            os.replace(staged, target)
        else:
            self._move(staged, target)

    def _move(self, source: str, target: str) -> None:
        os.replace(source, target)
        self._undo.append(functools.partial(os.replace, target, source))
