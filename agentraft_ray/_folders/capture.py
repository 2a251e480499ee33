"""The capture of a directory, which lists it as Git would and then reads its files."""

import os
import re
import stat
from collections.abc import Iterator, Sequence
from pathlib import Path

from agentraft_ray._folders.archive import Archive
from agentraft_ray._folders.entries import (
    DIRECTORY,
    LINK,
    SPECIAL,
    TreeEntry,
    describe_leaving_link,
    is_valid_path,
    lstat_or_none,
    mode_of,
    parents,
    read_entry,
)
from agentraft_ray._folders.git_settings import GitSettings
from agentraft_ray._folders.repository import Repository, read_gitignore
from agentraft_ray._folders.rules import Rules, in_any_case, parse_patterns
from agentraft_ray.errors import InvalidFile


def capture(root: Path, ignore: Sequence[str], max_files: int, max_bytes: int) -> Archive:
    """Return the content of a directory. No file is read unless all are within the limits.

    Raises:
        InvalidFile: The directory exceeds a limit, cannot be read, or has a link that leaves it.
    """
    rules = Rules(parse_patterns(os.fsencode("\n".join(ignore))), max_files, max_bytes)
    try:
        repository = Repository.around(root)
        paths = _Listing(root, rules, repository).list_paths()
        git = GitSettings() if repository is None else GitSettings.read(repository, root, paths)
        umasks = _read_umasks(root, paths)
        return Archive.create(_read_entries(root, paths), rules, umasks, git)
    except OSError as error:
        path = os.path.relpath(error.filename or root, root)
        raise InvalidFile(
            f"{path!r} in {root} must be readable, got: {error.strerror}. Change its permissions, "
            f"or pass ignore=[{exact_pattern(path)!r}]."
        ) from None


def exact_pattern(path: str) -> str:
    """Return the pattern that matches only one path of a folder."""
    return "/" + re.sub(r"[\\*?\[ ]", r"\\\g<0>", path)


def _read_entries(root: Path, paths: list[str]) -> Iterator[tuple[str, TreeEntry]]:
    for path in paths:
        entry = read_entry(f"{root}/{path}")
        if entry is not None and entry.mode != SPECIAL:
            yield path, entry


def _read_umasks(root: Path, paths: list[str]) -> dict[str, int]:
    """Return the `Archive.umasks` of the paths that not every user may read."""
    umasks = {}
    for path in paths:
        info = lstat_or_none(f"{root}/{path}")
        if info is not None and not info.st_mode & stat.S_IROTH:
            umasks[path] = ~info.st_mode & (stat.S_IRWXG | stat.S_IRWXO)
    return umasks


class _Listing:
    """A walk through a directory, which adds the patterns that it finds to `rules`."""

    def __init__(self, root: Path, rules: Rules, repository: Repository | None) -> None:
        self._root = str(root)
        self._rules = rules
        self._tracked: set[str] = set()  # The paths in an index, and their parents.
        self._files: list[str] = []
        self._directories: set[str] = set()
        self._size_bytes = 0
        self._ignores_case = {b"": False}  # The setting of each repository, by its directory.
        if repository is not None:
            self._join(repository)

    def list_paths(self) -> list[str]:
        """Return the sorted paths of the folder."""
        waiting = [("", False)]
        while waiting:
            directory, is_ignored = waiting.pop()
            names = os.listdir(f"{self._root}/{directory}")
            # A directory that holds only ignored files, such as a store, is left out with them.
            if directory and not names and not is_ignored:
                self._add(directory.removesuffix("/"), DIRECTORY, 0)
            self._read_rules(directory, names)
            for name in sorted(names):
                waiting += self._visit(directory + name, is_in_ignored=is_ignored)
        return sorted([*self._files, *self._directories])

    def _join(self, repository: Repository) -> None:
        """Apply the index and the outer patterns of the repository around the folder."""
        inner = Path(self._root).relative_to(repository.top)
        prefix = "".join(f"{part}/" for part in inner.parts)
        tracked = [path for path in repository.read_tracked() if path.startswith(prefix)]
        self._track([path.removeprefix(prefix) for path in tracked])
        rules = self._rules
        rules.prefix = os.fsencode(prefix)
        self._ignores_case[b""] = repository.ignores_case
        self._add_patterns(b"", repository.read_excludes())
        directory = b""
        for part in inner.parts:
            self._add_patterns(directory, read_gitignore(repository.top / os.fsdecode(directory)))
            directory += os.fsencode(part)
            if rules.git_ignores(directory, is_directory=True):
                # The user has asked for this directory, so the patterns that hide it do not apply.
                rules.prefix = b""
                rules.gitignores.clear()
                return
            directory += b"/"

    def _track(self, paths: list[str]) -> None:
        self._tracked.update(paths)
        for directory in {path.rpartition("/")[0] for path in paths}:
            self._tracked.update(parents(f"{directory}/"))

    def _read_rules(self, directory: str, names: list[str]) -> None:
        key = self._rules.prefix + os.fsencode(directory)
        absolute = f"{self._root}/{directory}"
        patterns = []
        if directory and ".git" in names and (inner := Repository.at(Path(absolute))):
            self._rules.submodules.append(key)
            self._track([directory + path for path in inner.read_tracked()])
            self._ignores_case[key] = inner.ignores_case
            patterns += inner.read_excludes()
        if ".gitignore" in names:
            patterns += read_gitignore(absolute)
        if patterns:
            self._add_patterns(key, patterns)

    def _add_patterns(self, directory: bytes, patterns: list[bytes]) -> None:
        repository = max(filter(directory.startswith, self._ignores_case), key=len)
        if self._ignores_case[repository]:
            patterns = list(map(in_any_case, patterns))
        self._rules.gitignores.setdefault(directory, []).extend(patterns)

    def _visit(self, path: str, *, is_in_ignored: bool) -> list[tuple[str, bool]]:
        """Add a file, or return a directory to visit and whether only its tracked files count."""
        info = lstat_or_none(f"{self._root}/{path}")
        if info is None or (mode := mode_of(info)) == SPECIAL or not is_valid_path(path):
            return []
        is_directory = mode == DIRECTORY
        is_tracked = path in self._tracked
        own = self._rules.own_decision(path, is_directory=is_directory)
        if own:
            return []
        is_ignored = False
        if own is None and (is_directory or not is_tracked):
            is_ignored = is_in_ignored or self._rules.excludes(
                self._root, path, is_directory=is_directory
            )
        if is_ignored and not is_tracked:
            return []
        if is_directory:
            # The index also lists a submodule, whose directory may be empty.
            return [(f"{path}/", is_ignored and not os.path.lexists(f"{self._root}/{path}/.git"))]
        if mode == LINK and (problem := describe_leaving_link(self._root, path)):
            raise InvalidFile(
                f"{problem} Replace it with a copy, or pass ignore=[{exact_pattern(path)!r}]."
            )
        self._add(path, mode, info.st_size)
        return []

    def _add(self, path: str, mode: str, size_bytes: int) -> None:
        self._directories.update(parents(path))
        if mode == DIRECTORY:
            self._directories.add(path)
        else:
            self._files.append(path)
        self._size_bytes += size_bytes
        count = len(self._files) + len(self._directories)
        if problem := self._rules.describe_excess(path, count, self._size_bytes):
            option = "max_files" if count > self._rules.max_files else "max_bytes"
            raise InvalidFile(
                f"{problem} Leave paths of {self._root} out with Folder(..., ignore=[...]), or "
                f"raise {option}."
            )
