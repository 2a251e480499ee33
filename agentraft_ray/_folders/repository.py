"""The index, the ignore rules and the settings of a Git repository.

Git itself never runs, because a repository's configuration can name programs for it to start.
"""

import contextlib
import glob
import io
import os
import re
import struct
from collections.abc import Callable
from functools import cached_property
from pathlib import Path
from typing import IO, TYPE_CHECKING, Literal

from agentraft_ray._folders.rules import parse_patterns
from agentraft_ray._util.extras import importing_extra
from agentraft_ray.errors import InvalidFile

if TYPE_CHECKING:
    from dulwich.config import ConfigFile, StackedConfig

_TRUE = (b"true", b"yes", b"on", b"1")


class Repository:
    """A repository, worktree or submodule whose files are in the directory `top`."""

    def __init__(self, top: Path, git_dir: Path) -> None:
        self.top = top
        self._git_dir = git_dir
        # A worktree shares everything except its index.
        shared = read_regular_file(git_dir / "commondir").strip()
        self._common_dir = git_dir / os.fsdecode(shared)
        self._config = self._read_config()

    @classmethod
    def at(cls, top: Path) -> Repository | None:
        """Return the repository that starts in a directory, or None."""
        git_dir = top / ".git"
        pointer = read_regular_file(git_dir)
        if pointer.startswith(b"gitdir:"):
            git_dir = top / os.fsdecode(pointer.removeprefix(b"gitdir:").strip())
        return cls(top, git_dir) if os.path.isfile(git_dir / "HEAD") else None

    @classmethod
    def around(cls, directory: Path) -> Repository | None:
        """Return the innermost repository that contains a directory, or None."""
        return next(filter(None, map(cls.at, [directory, *directory.parents])), None)

    @property
    def ignores_case(self) -> bool:
        """True if `core.ignoreCase` is set, which makes ignore patterns case-insensitive."""
        return self._setting(b"core", b"ignorecase").lower() in _TRUE

    @property
    def autocrlf(self) -> Literal["true", "false", "input"]:
        """The value of `core.autocrlf`, which applies to files without attributes."""
        value = self._setting(b"core", b"autocrlf").lower()
        if value == b"input":
            return "input"
        return "true" if value in _TRUE else "false"

    @property
    def has_crlf(self) -> bool:
        """True if `core.eol` gives text files CRLF line ends."""
        return self._setting(b"core", b"eol").lower() == b"crlf"

    @property
    def hash_name(self) -> str:
        """The hash function of the object ids."""
        return "sha256" if self._setting(b"extensions", b"objectformat") == b"sha256" else "sha1"

    @property
    def filters(self) -> list[bytes]:
        """The names of the filters for which a program is configured."""
        names = {
            section[1]
            for config in self._config.backends
            for section in config.sections()
            if section[0].lower() == b"filter" and len(section) == 2
            for key, value in config.items(section)
            if key.lower() in (b"clean", b"smudge", b"process") and value
        }
        return sorted(names)

    def _setting(self, section: bytes, name: bytes) -> bytes:
        try:
            return self._config.get((section,), name)
        except KeyError:
            return b""

    @cached_property
    def attribute_files(self) -> tuple[Path, Path]:
        """The user's global file of attributes, and info/attributes."""
        from dulwich.config import get_xdg_config_home_path  # noqa: PLC0415

        name = get_xdg_config_home_path("git", "attributes")
        with contextlib.suppress(KeyError):
            name = os.fsdecode(self._config.get((b"core",), b"attributesfile"))
        return self.top / os.path.expanduser(name), self._common_dir / "info/attributes"

    def read_excludes(self) -> list[bytes]:
        """Return the patterns of the user's global file, followed by those of info/exclude."""
        from dulwich.ignore import default_user_ignore_filter_path  # noqa: PLC0415

        global_file = self.top / os.path.expanduser(default_user_ignore_filter_path(self._config))
        files = [global_file, self._common_dir / "info/exclude"]
        return [pattern for file in files for pattern in parse_patterns(read_regular_file(file))]

    def read_tracked(self) -> list[str]:
        """Return the paths in the index, relative to `top`."""
        from dulwich.bitmap import EWAHBitmap  # noqa: PLC0415
        from dulwich.index import UnsupportedIndexFormat, read_index  # noqa: PLC0415
        from dulwich.object_format import get_object_format  # noqa: PLC0415

        index = self._git_dir / "index"
        try:
            hashes = get_object_format(self.hash_name)
            with index.open("rb") as file:
                names = [entry.name for entry in read_index(file, hashes)]
                link = _read_extension(file, b"link")
            # With core.splitIndex, this extension names a shared index, and its deleted entries.
            if any(shared_id := link[: hashes.oid_length]):
                index = self._git_dir / f"sharedindex.{shared_id.hex()}"
                shared = list(read_index(io.BytesIO(read_regular_file(index)), hashes))
                deleted = EWAHBitmap(link[hashes.oid_length :], len(shared)).bits
                names += [entry.name for at, entry in enumerate(shared) if at not in deleted]
        except FileNotFoundError:
            return []
        except (UnsupportedIndexFormat, AssertionError, ValueError, struct.error) as error:
            raise InvalidFile(
                f"The Git index {str(index)!r} must be readable, got {error!r}. Check it with "
                "`git status`."
            ) from None
        return [os.fsdecode(name) for name in names if name]

    def _read_config(self) -> StackedConfig:
        with importing_extra("A Folder", "folders"):
            from dulwich.config import ConfigFile, StackedConfig  # noqa: PLC0415
        paths = [self._git_dir / "config.worktree", self._common_dir / "config"]
        with contextlib.suppress(OSError, ValueError):
            paths += [Path(backend.path or "") for backend in StackedConfig.default_backends()]
        backends: list[ConfigFile] = []
        for path in paths:
            with contextlib.suppress(OSError, ValueError):
                conditions = self._include_conditions(path, backends)
                backends.append(ConfigFile.from_path(path, condition_matchers=conditions))
        return StackedConfig(backends)

    def _include_conditions(
        self, config_file: Path, earlier: list[ConfigFile]
    ) -> dict[str, Callable[[str], bool]]:
        """Return the conditions of `includeIf`, as git-config(1) defines them."""
        head = os.fsdecode(read_regular_file(self._git_dir / "HEAD")).strip()
        branches = re.findall("^ref: refs/heads/(.*)", head)
        urls = [
            os.fsdecode(url)
            for config in earlier
            for section in config.sections()
            if section[0] == b"remote"
            for name, url in config.items(section)
            if name == b"url"
        ]

        def has_git_dir(pattern: str, flags: int = 0) -> bool:
            if pattern.startswith("./"):
                pattern = f"{config_file.parent.resolve()}{pattern[1:]}"
            pattern = os.path.expanduser(pattern)
            paths = [os.path.abspath(self._git_dir), os.path.realpath(self._git_dir)]
            return _matches(pattern if os.path.isabs(pattern) else f"/**/{pattern}", paths, flags)

        return {
            "gitdir:": has_git_dir,
            "gitdir/i:": lambda pattern: has_git_dir(pattern, re.IGNORECASE),
            "onbranch:": lambda pattern: _matches(pattern, branches),
            "hasconfig:remote.*.url:": lambda pattern: _matches(pattern, urls),
        }


def _matches(pattern: str, names: list[str], flags: int = 0) -> bool:
    pattern += "**" if pattern.endswith("/") else ""
    expression = glob.translate(pattern, recursive=True, include_hidden=True)
    return any(re.match(expression, name, flags) for name in names)


def _read_extension(index: IO[bytes], signature: bytes) -> bytes:
    """Return an extension of an index whose entries have been read, or b""."""
    rest = index.read()
    while len(rest) >= 8:
        end = 8 + int.from_bytes(rest[4:8])
        if rest.startswith(signature):
            return rest[8:end]
        rest = rest[end:]
    return b""


def read_gitignore(directory: str | Path) -> list[bytes]:
    """Return the patterns of a directory's .gitignore. Like Git, this follows no link."""
    file = Path(directory, ".gitignore")
    return [] if os.path.islink(file) else parse_patterns(read_regular_file(file))


def read_regular_file(file: Path) -> bytes:
    """Return the content of a regular file, or b"" for anything else, such as a pipe."""
    return file.read_bytes() if os.path.isfile(file) else b""
