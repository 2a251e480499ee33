"""The detection of changes in a working copy. All functions block."""

import operator
import os
import stat
from functools import cached_property
from itertools import compress

import msgspec

from agentraft_ray._folders.entries import (
    DIRECTORY,
    SPECIAL,
    Changes,
    TreeEntry,
    is_valid_path,
    lstat_or_none,
    mode_of,
    parents,
    plain_digest,
    read_entry,
)
from agentraft_ray._folders.rules import CACHES, parse_patterns
from agentraft_ray._folders.value import FolderEntries
from agentraft_ray._util.workdirs import relocate_bytes
from agentraft_ray.errors import InvalidFile

# Unlike the other times, a program cannot set ctime back.
_stamp = operator.attrgetter("st_ctime_ns", "st_mode", "st_size", "st_mtime_ns", "st_ino")
_Stamp = tuple[int, int, int, int, int]
_CTIME, _MODE, _SIZE = range(3)


class CopyState:
    """The state of a working copy at one moment.

    Attributes:
        changes: The changes since the copy was made.
        ignored_count: The number of changes to ignored paths so far.
    """

    def __init__(self, changes: Changes, ignored_count: int) -> None:
        self.changes = changes
        self.ignored_count = ignored_count

    @cached_property
    def digest(self) -> bytes:
        """The digest of `changes`, which is the same at every path of the copy."""
        rows = [(os.fsencode(path), entry_digest(it)) for path, it in sorted(self.changes.items())]
        return plain_digest(rows)


def entry_digest(entry: TreeEntry | None) -> bytes:
    """Return a digest of an entry that is the same at every path of the copy."""
    return plain_digest(entry and (entry.mode, relocate_bytes(entry.data)))


class Scanner:
    """The metadata of every path in a copy. A scan reads only the paths whose metadata differs.

    Args:
        root: The directory, which must have exactly the entries `start`.
        clock: A file on the same disk, whose timestamp tells that disk's time.
    """

    def __init__(self, root: str, start: FolderEntries, clock: str) -> None:
        self._root = root
        self._start = start
        self._rules = start.base.rules
        self._clock = clock
        self._changes: Changes = {}
        self._ignored: set[str] = set()
        self._ignored_changes: list[str] = []
        self._snapshot = CopyState({}, 0)
        now = self._read_clock()
        paths = ["", *start]
        self._stamps = dict(
            zip(paths, map(_stamp, map(os.lstat, self._absolute(paths))), strict=True)
        )
        self._absolute_paths: list[str] | None = None
        self._count = len(paths) - 1
        self._size_bytes = sum(map(_counted_size, self._stamps.values()))
        # A path that has changed in the current tick of the clock can change again unnoticed.
        self._recent = {path for path, stamp in self._stamps.items() if stamp[_CTIME] >= now}

    def scan(self) -> CopyState:
        """Return the current state, or raise InvalidFile if it is over a limit."""
        now = self._read_clock()
        suspects = self._recent | self._find_restamped()
        self._recent = set()
        waiting = sorted(suspects, reverse=True)  # Parents come first.
        while waiting:
            path = waiting.pop()
            waiting += self._visit(path)
            if path in self._stamps and self._stamps[path][_CTIME] >= now:
                self._recent.add(path)
        ignored_count = len(self._ignored_changes)
        if (self._changes, ignored_count) != (self._snapshot.changes, self._snapshot.ignored_count):
            self._snapshot = CopyState(dict(self._changes), ignored_count)
        return self._snapshot

    def ignored_between(self, before: CopyState, after: CopyState) -> list[str]:
        """Return the ignored paths that have changed between two scans, without caches."""
        return sorted(set(self._ignored_changes[before.ignored_count : after.ignored_count]))

    def list_ignored_files(self, sizes_bytes: set[int]) -> list[str]:
        """Return the ignored files that had one of these sizes at the latest scan."""
        stamps = ((path, self._stamps[path]) for path in sorted(self._ignored))
        return [path for path, it in stamps if stat.S_ISREG(it[_MODE]) and it[_SIZE] in sizes_bytes]

    def find_admitted_path(self) -> str | None:
        """Return an ignored path that an edited .gitignore no longer excludes, or None."""
        base = self._start.base
        gitignores = dict(self._rules.gitignores)
        for path in {*self._start.changed, *self._changes}:
            if os.path.basename(path) == ".gitignore":
                now = self._changes[path] if path in self._changes else self._start.get(path)
                old, new = (parse_patterns(it.data if it else b"") for it in (base.get(path), now))
                directory = self._rules.prefix + os.fsencode(path.removesuffix(".gitignore"))
                captured = gitignores.get(directory, [])  # The file's own patterns come last.
                gitignores[directory] = captured[: len(captured) - len(old)] + new
        if gitignores == self._rules.gitignores:
            return None
        rules = msgspec.structs.replace(self._rules, gitignores=gitignores)
        for path in sorted(self._ignored):
            is_file = not stat.S_ISDIR(self._stamps[path][_MODE])
            if (
                is_file
                and is_valid_path(path)
                and not rules.ignores(path, is_directory=False)
                and not any(
                    rules.excludes(self._root, it, is_directory=True) for it in parents(path)
                )
            ):
                return path
        return None

    def _absolute(self, paths: list[str]) -> list[str]:
        return [f"{self._root}/{path}" for path in paths]

    def _read_clock(self) -> int:
        os.utime(self._clock)
        return os.stat(self._clock).st_ctime_ns

    def _find_restamped(self) -> set[str]:
        """Return the known paths with other metadata. A tool call spends most of its time here."""
        if self._absolute_paths is None:
            self._absolute_paths = self._absolute(list(self._stamps))
        stamps: list[_Stamp | None] = []
        remaining = iter(self._absolute_paths)
        while len(stamps) < len(self._absolute_paths):
            try:
                stamps.extend(map(_stamp, map(os.lstat, remaining)))
            except OSError:  # The list keeps the results before the error.
                stamps.append(None)
        return set(
            compress(self._stamps, map(operator.ne, self._stamps.values(), stamps, strict=False))
        )

    def _visit(self, path: str) -> list[str]:
        """Bring one path up to date, and return the further paths to visit."""
        old = self._stamps.get(path)
        parent = self._stamps.get(path.rpartition("/")[0])
        info = None
        if not path or (parent is not None and stat.S_ISDIR(parent[_MODE])):
            info = lstat_or_none(f"{self._root}/{path}".removesuffix("/"))
        if not path and (info is None or mode_of(info) != DIRECTORY):
            raise InvalidFile("The working directory itself must not be deleted or replaced.")
        if info is not None and mode_of(info) == SPECIAL:
            info = None
        is_directory = info is not None and mode_of(info) == DIRECTORY
        further = []
        if old is not None and stat.S_ISDIR(old[_MODE]) and not is_directory:
            # Through a link in its place, the former children could appear to be unchanged.
            further = [it for it in self._stamps if it.startswith(f"{path}/")]
            for child in further:
                self._update(child, None)
        self._update(path, info)
        if not is_directory or path not in self._stamps:
            return []
        return self._list_new(path)

    def _list_new(self, directory: str) -> list[str]:
        try:
            names = os.listdir(f"{self._root}/{directory}")
        except FileNotFoundError, NotADirectoryError:  # A background process has removed it.
            return []
        except PermissionError:
            if directory in self._ignored:
                return []
            raise
        prefix = f"{directory}/" if directory else ""
        return [prefix + name for name in names if prefix + name not in self._stamps]

    def _update(self, path: str, info: os.stat_result | None) -> None:
        old = self._stamps.get(path)
        if info is None and old is None:
            return
        new = None if info is None else _stamp(info)
        if not path:
            assert new is not None
            self._stamps[path] = new
            return
        if old is not None and new is not None and stat.S_IFMT(old[_MODE] ^ new[_MODE]):
            self._update(path, None)  # The rules may treat the new type differently.
            old = None
        if info is not None and old is None and self._is_ignored(path, mode_of(info) == DIRECTORY):
            if _is_cache(path):
                return
            self._ignored.add(path)
        if path in self._ignored:
            self._update_ignored(path, old, new)
        else:
            self._update_counted(path, old, new)
        if new is None or old is None:
            self._absolute_paths = None
        if new is None:
            del self._stamps[path]
        else:
            self._stamps[path] = new

    def _update_ignored(self, path: str, old: _Stamp | None, new: _Stamp | None) -> None:
        if new is None:
            self._ignored.remove(path)
        # Installers link files from a shared cache, which changes their ctime in other copies too.
        if old is None or new is None or (old[1:] != new[1:] and not stat.S_ISDIR(new[_MODE])):
            self._ignored_changes.append(path)

    def _update_counted(self, path: str, old: _Stamp | None, new: _Stamp | None) -> None:
        count = self._count + (new is not None) - (old is not None)
        size_bytes = self._size_bytes + _counted_size(new) - _counted_size(old)
        # A moved tree appears before it disappears, so only `check_limits` is exact.
        if problem := self._rules.describe_excess(path, count // 2, size_bytes // 2):
            raise InvalidFile(f"{problem} Remove it.")
        self._count = count
        self._size_bytes = size_bytes
        entry = None if new is None else read_entry(f"{self._root}/{path}")
        if entry == self._start.get(path):
            self._changes.pop(path, None)
        else:
            self._changes[path] = entry

    def check_limits(self) -> None:
        """Raise InvalidFile if the copy was over a limit at the latest scan."""
        sizes = {path: len(entry.data) for path, entry in self._changes.items() if entry}
        largest = max(sizes, key=sizes.__getitem__, default="")
        if problem := self._rules.describe_excess(largest, self._count, self._size_bytes):
            raise InvalidFile(f"{problem} Remove it.")

    def _is_ignored(self, path: str, is_directory: bool) -> bool:
        if path in self._start or path in self._start.base:
            return False
        parent = path.rpartition("/")[0]
        if parent in self._ignored or not is_valid_path(path):
            return True
        if (own := self._rules.own_decision(path, is_directory=is_directory)) is not None:
            return own
        if self._rules.excludes(self._root, path, is_directory=is_directory):
            return True
        # A directory with tracked files belongs to the folder, although its new files do not.
        while parent and self._rules.own_decision(parent, is_directory=True) is None:
            if self._rules.is_submodule(parent):  # The rules for its parents end here.
                return False
            if self._rules.ignores(parent, is_directory=True):
                return True
            parent = parent.rpartition("/")[0]
        return False


def _counted_size(stamp: _Stamp | None) -> int:
    return 0 if stamp is None or stat.S_ISDIR(stamp[_MODE]) else stamp[_SIZE]


def _is_cache(path: str) -> bool:
    """Return True for an ignored path that a tool creates again if it is missing."""
    name = path.rpartition("/")[2]
    return name in CACHES or name in (".cache", ".coverage") or name.endswith(".pyc")
