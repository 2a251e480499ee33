"""Lists the input files of a batch. Local files need no pyarrow. Everything here blocks."""

from __future__ import annotations

import contextlib
import os
import re
import urllib.parse
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path, PurePosixPath
from typing import IO, NamedTuple

from agentraft_ray._util.extras import importing_extra
from agentraft_ray._util.locations import open_location
from agentraft_ray.errors import InvalidConfig

__all__ = ["InputFile", "list_files", "remote_url"]

_SCHEMES = ("s3", "gs", "gcs", "abfs", "abfss")
# The folder that marks each table format, the pattern of a file in it, and the format's reader.
_TABLE_FORMATS = {
    "_delta_log": (r".+", "ray.data.read_delta"),
    ".hoodie": (r".+", "ray.data.read_hudi"),
    "metadata": (r"[^/]+\.metadata\.json(\.gz)?", "ray.data.read_iceberg"),
    "_spark_metadata": (r".+", "Spark"),
}
_HIDDEN = re.compile(r"(^|/)(\.|_(?![^/]*=[^/]*/))")  # "_day=1/" is a partition.


class InputFile(NamedTuple):
    """A file's name relative to the input, its path, and a function that opens it."""

    name: str
    path: str
    open: Callable[[], IO[bytes]]


class _LocalFiles:
    def __init__(self, url: str) -> None:
        self.root = open_location(url).url
        self.is_file = Path(self.root).is_file()
        self.parents = list(map(str, Path(self.root).resolve().parents))

    def open(self, path: str) -> IO[bytes]:
        return Path(path).open("rb")

    def below(self, folder: str, visited: frozenset[str] = frozenset()) -> Iterator[str]:
        if Path(folder).is_dir() and (real := os.path.realpath(folder)) not in visited:
            for path in Path(folder).iterdir():
                yield from self.below(str(path), visited | {real}) if path.is_dir() else [str(path)]


class _RemoteFiles:
    def __init__(self, url: str) -> None:
        with importing_extra("Reading a batch from object storage", "batch"):
            from pyarrow import fs  # noqa: PLC0415
        # Keys are taken literally, as in the command-line tools of these services.
        self._system, root = fs.FileSystem.from_uri(_with_quoted_path(url))
        self._select = partial(fs.FileSelector, allow_not_found=True, recursive=True)
        self.root: str = root.rstrip("/")
        self.is_file: bool = self._system.get_file_info(self.root).is_file
        self.parents = list(map(str, PurePosixPath(self.root).parents))[:-1]
        self.open: Callable[[str], IO[bytes]] = self._system.open_input_file

    def below(self, folder: str) -> Iterator[str]:
        found = self._system.get_file_info(self._select(folder))
        return (entry.path for entry in found if entry.is_file)


def _with_quoted_path(url: str) -> str:
    parts = urllib.parse.urlsplit(url, allow_fragments=False)
    return parts._replace(path=urllib.parse.quote(parts.path)).geturl()


def remote_url(url: str) -> str:
    """Return a URL of object storage without its query, which may hold a token, or "" for a path.

    Raises:
        InvalidConfig: The URL has an unknown scheme or a password.
    """
    scheme, separator, rest = url.partition("://")
    if not separator or scheme == "file":
        return ""
    if scheme not in _SCHEMES:
        raise InvalidConfig(f"A URL must use one of {', '.join(_SCHEMES)}, got {scheme!r}.")
    if re.match(r"[^/@]*:(?!\d+/)[^@]*@", rest):
        raise InvalidConfig("A URL must not contain a password. Set it in the environment.")
    return url.partition("?")[0].rstrip("/")


def list_files(url: str) -> tuple[list[InputFile], tuple[str, ...]]:
    """Return the files at a path or URL in the order of their names, and the skipped names.

    Raises:
        InvalidConfig: There are no files, or they belong to a table format.
    """
    system = _RemoteFiles(url) if remote_url(url) else _LocalFiles(url)
    root = system.root
    names = [] if system.is_file else sorted(path[len(root) + 1 :] for path in system.below(root))
    _reject_tables(f"{root}/{name}" for name in names)
    if any(name.lower().endswith((".parquet", ".pq")) for name in (root, *names)):
        for parent in system.parents:
            for marker in _TABLE_FORMATS:
                with contextlib.suppress(OSError):  # Access may be limited to the input.
                    _reject_tables(system.below(f"{parent}/{marker}"))
    if system.is_file:
        return [InputFile(Path(root).name, root, partial(system.open, root))], ()
    visible = [name for name in names if not _HIDDEN.search(name)]
    if not visible:
        raise InvalidConfig(
            "The input of a batch must be a file or a non-empty directory, but no files were "
            f"found at {remote_url(url) or url!r}."
        )
    paths = {name: f"{root}/{name}" for name in visible}
    files = [InputFile(name, path, partial(system.open, path)) for name, path in paths.items()]
    return files, tuple(filter(_HIDDEN.search, names))


def _reject_tables(paths: Iterable[str]) -> None:
    for path in paths:
        for marker, (pattern, reader) in _TABLE_FORMATS.items():
            table, found, name = path.rpartition(f"/{marker}/")
            if found and re.fullmatch(pattern, name):
                raise InvalidConfig(
                    f"The input must be plain files, got the table {table!r}, whose files may hold "
                    f"deleted or uncommitted rows. Read it with {reader}, and pass the rows."
                )
