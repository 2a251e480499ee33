"""The rules that decide which paths belong to a folder."""

from __future__ import annotations

import functools
import os
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

import msgspec

from agentraft_ray._util.extras import importing_extra

if TYPE_CHECKING:
    from dulwich.ignore import Pattern

DEFAULT_IGNORE = (
    *("node_modules/", "__pycache__/", ".pytest_cache/", ".mypy_cache/", ".ruff_cache/"),
    *(".env", ".env.*", "!.env.example"),
)


class Rules(msgspec.Struct, array_like=True):
    """What a folder leaves out. The rules are fixed at its capture, so no step can change them."""

    own: list[str]
    max_files: int
    max_bytes: int
    gitignores: dict[str, list[str]] = {}  # by the prefix of the directory

    def ignores(self, path: str, *, is_directory: bool) -> bool:
        """Apply the user's patterns, then each .gitignore from the inside, then the defaults."""
        prefixes = [path[: at + 1] for at in range(len(path) - 1, 0, -1) if path[at] == "/"]
        layers = [("", self.own), *((it, self.gitignores.get(it, ())) for it in [*prefixes, ""])]
        for prefix, lines in [*layers, ("", DEFAULT_IGNORE)]:
            if (found := _decision(lines, path[len(prefix) :], is_directory)) is not None:
                return found
        return False


def matching_paths(patterns: Sequence[str], paths: Iterable[str]) -> list[str]:
    """Return the files that patterns like those of .gitignore match, or whose directory they do."""

    def matches(path: str) -> bool:
        parents = [path[:at] for at, char in enumerate(path) if char == "/"]
        in_match = any(_decision(patterns, parent, True) for parent in parents)
        return in_match or bool(_decision(patterns, path, False))

    return [path for path in paths if matches(path)]


def _decision(lines: Sequence[str], path: str, is_directory: bool) -> bool | None:
    for line in reversed(lines):
        if line and line[0] != "#" and _compile(line).matches(os.fsencode(path), is_directory):
            return _compile(line).is_exclude
    return None


@functools.lru_cache(maxsize=4096)
def _compile(line: str) -> Pattern:
    with importing_extra("A Folder", "folders"):
        from dulwich.ignore import Pattern  # noqa: PLC0415
    return Pattern(os.fsencode(line))
