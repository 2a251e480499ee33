"""Lists the input files of a batch. Local files need no pyarrow. Everything here blocks.

Hidden files, and metadata such as `_SUCCESS`, are skipped. A table whose name starts with `_` is an
error among other tables, because readers disagree about it. A symbolic link that leaves the input
folder is an error.

A `.json` file with one object on each of several lines, as Spark and Ray write it, is a table. In a
compressed file, one such line is enough. For a folder, the first 32 files decide, and a warning
reports a doubtful choice.
"""

import contextlib
import fnmatch
import hashlib
import itertools
import math
import os
import re
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path, PurePosixPath
from typing import IO, NamedTuple

from agentraft_ray._files.locations import open_location
from agentraft_ray._files.object_stores import file_system, remote_url
from agentraft_ray.errors import InvalidConfig

# The folder that marks each table format, the pattern of a file in it, and the format's reader.
MAX_INPUT_FILES = 5_000_000
_TABLE_FORMATS = {
    "_delta_log": (r".+", "deltalake.DeltaTable(path).scan()"),
    ".hoodie": (r".+", "ray.data.read_hudi"),
    "metadata": (r"[^/]+\.metadata\.json(\.gz)?", "ray.data.read_iceberg"),
    "_spark_metadata": (r".+", "Spark"),
}
_BLOCK_BYTES = 4 * 1024 * 1024
_WINDOWS_FILES = ("desktop.ini", "thumbs.db")
# The files of operating systems and tools, and the unfinished output of Spark and Hadoop.
_HIDDEN = re.compile(r"(^|/)(\.|(_temporary|__MACOSX|__pycache__)/)")
_UNDERSCORED = re.compile(r"(^|/)_(?![^/]*=[^/]*/)")  # "_day=1/" is a partition.


class InputFile(NamedTuple):
    """A file's name relative to the input, its path or URL, and a function that opens it."""

    name: str
    path: str
    open: Callable[[], IO[bytes]]

    def digest(self, advance: Callable[[int], None]) -> bytes:
        """Return the SHA-256 digest of the name and content, counting bytes. Raises OSError."""
        state = hashlib.sha256(os.fsencode(self.name) + b"\0")
        with self.open() as stream:
            while block := stream.read(_BLOCK_BYTES):
                state.update(block)
                advance(len(block))
        return state.digest()


class _LocalFiles:
    def __init__(self, url: str) -> None:
        self.root = open_location(url).url
        self.is_file = Path(self.root).is_file()
        self.parents = list(map(str, Path(self.root).resolve().parents))

    def open(self, path: str) -> IO[bytes]:
        return Path(path).open("rb")

    def below(
        self, folder: str, depth: float = math.inf, visited: frozenset[str] = frozenset()
    ) -> Iterator[str]:
        if depth and Path(folder).is_dir() and (real := os.path.realpath(folder)) not in visited:
            for path in Path(folder).iterdir():
                yield from (
                    self.below(str(path), depth - 1, visited | {real})
                    if path.is_dir()
                    else [str(path)]
                )


class _RemoteFiles:
    def __init__(self, url: str) -> None:
        self._system, self.root = file_system(url)
        from pyarrow import fs  # noqa: PLC0415

        self._select = partial(fs.FileSelector, allow_not_found=True)
        self.is_file: bool = self._system.get_file_info(self.root).is_file
        self.parents = list(map(str, PurePosixPath(self.root).parents))[:-1]
        self.open: Callable[[str], IO[bytes]] = self._system.open_input_file

    def below(self, folder: str, depth: float = math.inf) -> Iterator[str]:
        found = self._system.get_file_info(self._select(folder, recursive=depth > 1))
        return (entry.path for entry in found if entry.is_file)


def _list_names(paths: Iterable[str], root: str) -> list[str]:
    """Return the sorted names of the paths below `root`, which are held in memory."""
    found = list(itertools.islice(paths, MAX_INPUT_FILES + 1))
    if len(found) > MAX_INPUT_FILES:
        raise InvalidConfig(
            f"The input folder {root!r} must have at most {MAX_INPUT_FILES:,} files, got more. "
            "Run a batch for each subfolder, or list the files in a table."
        )
    return sorted(path[len(root) + 1 :] for path in found)


def list_files(
    url: str, select: Callable[[list[str], list[str]], list[str]]
) -> tuple[list[InputFile], tuple[str, ...]]:
    """Return the files at a path, URL or glob, sorted by name, and the skipped names.

    A name that starts with an underscore may be a camera's photo or a writer's metadata. `select`
    receives such names and all others, and returns those of the former that are input.

    Raises:
        InvalidConfig: There are no files, they belong to a table format, or a link leads outside.
    """
    folder, pattern = _split_glob(url)
    system = _RemoteFiles(folder) if remote_url(url) else _LocalFiles(folder)
    root = system.root
    depth = math.inf if "**" in pattern else len(pattern)
    location = remote_url(folder) or root
    names = [] if system.is_file else _list_names(system.below(root, depth), root)
    _reject_tables(f"{root}/{name}" for name in names)
    if any(name.lower().endswith((".parquet", ".pq")) for name in (root, *names)):
        parents = system.parents if depth == math.inf else [root, *system.parents]
        for parent in parents:
            for marker in _TABLE_FORMATS:
                with contextlib.suppress(OSError):  # Access may be limited to the input.
                    _reject_tables(system.below(f"{parent}/{marker}"))
    if system.is_file:
        return [InputFile(Path(root).name, location, partial(system.open, root))], ()
    names = [name for name in names if matches_glob(name.split("/"), pattern)]
    names = [name for name in names if name.rpartition("/")[2].lower() not in _WINDOWS_FILES]
    shown = [name for name in names if not _HIDDEN.search(name)]
    plain = [name for name in shown if not _UNDERSCORED.search(name)]
    visible = sorted(plain + select([*filter(_UNDERSCORED.search, shown)], plain))
    if not visible:
        raise InvalidConfig(
            "The input of a batch must be a file or a non-empty directory, but no files were "
            f"found at {remote_url(url) or url!r}."
        )
    _reject_datasets(location, visible)
    if isinstance(system, _LocalFiles):
        _reject_outside_links(root, visible)
    files = [
        InputFile(name, f"{location}/{name}", partial(system.open, f"{root}/{name}"))
        for name in visible
    ]
    return files, tuple(sorted({*names} - {*visible}))


def _split_glob(url: str) -> tuple[str, list[str]]:
    """Return the folder before the first wildcard, and the parts of the pattern below it."""
    is_remote = bool(remote_url(url))
    path, mark, query = url.partition("?") if is_remote else (open_location(url).url, "", "")
    parts = path.rstrip("/").split("/")
    for at, part in enumerate(parts):
        if is_remote:
            is_pattern = "*" in part
        else:  # An existing name such as "scans [old]" is not a pattern.
            is_pattern = bool({*"*?["} & {*part}) and not Path("/".join(parts[: at + 1])).exists()
        if is_pattern:
            return "/".join(parts[:at]) + mark + query, parts[at:]
    return url, ["**"]


def matches_glob(parts: list[str], pattern: list[str]) -> bool:
    """Return whether the parts of a path match the parts of a glob."""
    if not parts or not pattern:
        return not parts and not pattern
    if pattern[0] == "**":
        return any(matches_glob(parts[at:], pattern[1:]) for at in range(len(parts) + 1))
    # Scanners and cameras write ".PDF" and ".JPG", which "*.pdf" must not omit silently.
    return fnmatch.fnmatch(parts[0].lower(), pattern[0].lower()) and matches_glob(
        parts[1:], pattern[1:]
    )


def _reject_outside_links(root: str, names: Iterable[str]) -> None:
    """Reject links by which a writer of the folder could show any file to models and reviewers."""
    folder = os.path.realpath(root)
    for name in names:
        if not Path(os.path.realpath(f"{root}/{name}")).is_relative_to(folder):
            raise InvalidConfig(
                f"Input files must be inside {root!r}, got {name!r}, which a symbolic link places "
                "outside it. Replace the link with a copy, or pass its target as the input."
            )


def _reject_datasets(location: str, names: list[str]) -> None:
    """Reject the folders of Lance and Hugging Face, whose files would be taken for documents."""
    known = set(names)
    for name in names:
        if not name.endswith((".lance", ".arrow")):
            continue
        folder = f"{location}/{name}".rpartition("/")[0]
        if name.endswith(".lance"):
            kind = "Lance"
            rows = f"lance.dataset({folder.removesuffix('/data')!r}).scanner().to_reader()"
        elif str(PurePosixPath(name).with_name("state.json")) in known:
            kind = "Hugging Face"
            rows = f"datasets.load_from_disk({folder!r})"
        else:
            continue
        raise InvalidConfig(
            f"The input must be plain files, got a {kind} dataset. Pass {rows} as the rows."
        )


def _reject_tables(paths: Iterable[str]) -> None:
    for path in paths:
        for marker, (pattern, reader) in _TABLE_FORMATS.items():
            table, found, name = path.rpartition(f"/{marker}/")
            if found and re.fullmatch(pattern, name):
                raise InvalidConfig(
                    f"The input must be plain files, got the table {table!r}, whose files may hold "
                    f"deleted or uncommitted rows. Read it with {reader}, and pass the rows."
                )
