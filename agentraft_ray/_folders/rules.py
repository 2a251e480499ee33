"""The rules that decide which paths belong to a folder.

The rules are fixed at the capture, so a step cannot hide a file by editing `.gitignore`. A step
that adds a file which only its edited rules would admit is rejected, because the result would lose
that file.
"""

import functools
import io
import os
import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from agentraft_ray._folders.entries import parents
from agentraft_ray._util.extras import importing_extra

if TYPE_CHECKING:
    from dulwich.ignore import Pattern

CACHES = frozenset({"__pycache__", ".pytest_cache", ".mypy_cache", ".ruff_cache", ".hypothesis"})
"""The names of the directories that tools fill again when they are missing."""

_IGNORED_NAMES = CACHES | {"node_modules", ".venv", ".tox", ".nox", ".hg", ".svn", ".jj", ".env"}
_IGNORED_PREFIXES = (".env.", ".agentraft", "agentraft-work-")
_PATTERN_PART = re.compile(
    rb"\\?(?P<letter>[a-zA-Z])|\[(?P<set>(?:\w-\w|\w)+)\]|\[(?:\[:\w+:\]|[^\]])+\]|\\."
)
_ENV_TEMPLATES = (".env.example", ".env.sample", ".env.template")


class Rules(msgspec.Struct, array_like=True):
    """The paths that a folder leaves out, and its limits.

    The rules are fixed at the capture, so that no step can hide a file from its checks.

    Attributes:
        own: The patterns of `Folder(ignore=)`.
        prefix: The path of the folder in its repository, with a final "/", or b"" for the top.
        gitignores: The patterns of each directory, by its path in the repository with a final "/".
        submodules: The paths of inner repositories, in the same form. Outer patterns end there.
    """

    own: list[bytes]
    max_files: int
    max_bytes: int
    prefix: bytes = b""
    gitignores: dict[bytes, list[bytes]] = {}
    submodules: list[bytes] = []

    def ignores(self, path: str, *, is_directory: bool) -> bool:
        """Return True if a rule excludes an untracked path, regardless of its parents."""
        if (decision := self.own_decision(path, is_directory=is_directory)) is not None:
            return decision
        # A .gitignore that lists what to keep, such as "!*/", must not admit secrets or packages.
        name = path.rpartition("/")[2]
        if name in _IGNORED_NAMES:
            return True
        if name.startswith(_IGNORED_PREFIXES) and name not in _ENV_TEMPLATES:
            return True
        return self.git_ignores(self.prefix + os.fsencode(path), is_directory=is_directory)

    def own_decision(self, path: str, *, is_directory: bool) -> bool | None:
        """Return True if `own` excludes a path, False if it keeps the path, and otherwise None."""
        return _decide(self.own, os.fsencode(path), is_directory) if self.own else None

    def git_ignores(self, path: bytes, *, is_directory: bool) -> bool:
        """Return True if the innermost pattern that matches a repository's path excludes it."""
        end = len(path)
        while end:
            end = path.rfind(b"/", 0, end - 1) + 1
            directory = path[:end]
            decision = _decide(self.gitignores.get(directory, ()), path[end:], is_directory)
            if decision is not None or directory in self.submodules:
                return bool(decision)
        return False

    def is_submodule(self, directory: str) -> bool:
        """Return True if a directory of the folder was an inner repository at the capture."""
        return self.prefix + os.fsencode(f"{directory}/") in self.submodules

    def excludes(self, root: str, path: str, *, is_directory: bool) -> bool:
        """Return True if `ignores` does, or if the path is a Python environment below `root`."""
        if self.ignores(path, is_directory=is_directory):
            return True
        if not is_directory or self.own_decision(path, is_directory=True) is False:
            return False
        return any(os.path.lexists(f"{root}/{path}/{it}") for it in ("pyvenv.cfg", "conda-meta"))

    def describe_excess(self, path: str, files: int, size_bytes: int) -> str | None:
        """Return the problem if `path` has taken a folder over a limit, or None."""
        if files > self.max_files:
            limit = f"{self.max_files:,} entries"
        elif size_bytes > self.max_bytes:
            limit = f"{self.max_bytes:,} bytes"
        else:
            return None
        return f"The folder must have at most {limit}, which {path!r} exceeds."


def parse_patterns(text: bytes) -> list[bytes]:
    """Return the patterns in the content of a .gitignore file."""
    with importing_extra("A Folder", "folders"):
        from dulwich.ignore import read_ignore_patterns  # noqa: PLC0415
    return list(read_ignore_patterns(io.BytesIO(text.removeprefix(b"\xef\xbb\xbf"))))


def in_any_case(pattern: bytes) -> bytes:
    """Return a pattern that matches both cases of each ASCII letter, as with core.ignoreCase.

    >>> in_any_case(b"*.Py[co]")
    b'*.[Pp][yY][coCO]'
    """

    def widen(part: re.Match[bytes]) -> bytes:
        letters = part["letter"] or part["set"]
        return b"[%s%s]" % (letters, letters.swapcase()) if letters else part[0]

    return _PATTERN_PART.sub(widen, pattern)


def as_relative_patterns(patterns: Sequence[str], root: Path) -> list[str]:
    """Return patterns in which "./" and the path of the captured directory mean its top."""
    top = re.compile(rf"^(!?)(?:\.|{re.escape(str(root))})/")
    return [top.sub(r"\1/", pattern) for pattern in patterns]


def matching_paths(patterns: Sequence[str], paths: Iterable[str]) -> list[str]:
    """Return the files that patterns like those of .gitignore match, or whose directory they do."""
    parsed = parse_patterns(os.fsencode("\n".join(patterns)))

    def matches(path: str) -> bool:
        if any(_decide(parsed, os.fsencode(parent), True) for parent in parents(path)):
            return True
        return bool(_decide(parsed, os.fsencode(path), False))

    return [path for path in paths if matches(path)]


def _decide(patterns: Sequence[bytes], path: bytes, is_directory: bool) -> bool | None:
    for line in reversed(patterns):
        pattern = _compile(line)
        if pattern is not None and pattern.matches(path, is_directory):
            return pattern.is_exclude
    return None


@functools.lru_cache(maxsize=16_384)
def _compile(line: bytes) -> Pattern | None:
    with importing_extra("A Folder", "folders"):
        from dulwich.ignore import Pattern  # noqa: PLC0415
        from dulwich.wildmatch import MalformedPattern  # noqa: PLC0415
    try:
        return Pattern(line)
    except MalformedPattern:  # Git skips such a line too.
        return None
