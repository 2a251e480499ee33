"""Access to S3, GCS and Azure through pyarrow. Everything here blocks."""

import functools
import re
import shutil
import urllib.parse
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from agentraft_ray._files.locations import FileInfo, is_relative_name
from agentraft_ray._files.s3_settings import with_s3_settings
from agentraft_ray._util.extras import importing_extra
from agentraft_ray.errors import InvalidConfig

_SCHEMES = ("s3", "gs", "gcs", "abfs", "abfss")
_MAX_CACHED_FOLDERS = 16
_CHUNK_BYTES = 32 * 1024**2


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


def file_system(url: str) -> tuple[Any, str]:
    """Return a `pyarrow.fs.FileSystem`, and the path of a URL in it."""
    with importing_extra("Reading from object storage", "batch"):
        from pyarrow import fs  # noqa: PLC0415
    # Keys are taken literally, as in the command-line tools of these services.
    parts = urllib.parse.urlsplit(url, allow_fragments=False)
    system, path = fs.FileSystem.from_uri(
        with_s3_settings(parts._replace(path=urllib.parse.quote(parts.path)).geturl())
    )
    return system, path.rstrip("/")


_cached_file_system = functools.lru_cache(_MAX_CACHED_FOLDERS)(file_system)


def open_object(url: str) -> IO[bytes]:
    """Open the object at a URL without a query, or raise OSError."""
    folder, _, name = url.rpartition("/")
    try:
        system, path = _cached_file_system(folder)
        stream: IO[bytes] = system.open_input_file(f"{path}/{name}")
    except InvalidConfig:
        raise
    except ValueError as error:
        raise OSError(str(error)) from error
    return stream


@dataclass(frozen=True)
class ObjectPrefix:
    """The objects below a URL. The methods match those of `Location`, but writes are not atomic."""

    url: str

    def files(self) -> list[FileInfo]:
        """Return all objects, sorted by name."""
        system, path = _cached_file_system(self.url)
        from pyarrow import fs  # noqa: PLC0415

        found = system.get_file_info(fs.FileSelector(path, allow_not_found=True, recursive=True))
        return sorted(
            FileInfo(
                entry.path.removeprefix(f"{path}/"),
                entry.size,
                entry.mtime.timestamp(),
                f"{entry.size}-{entry.mtime_ns}",
            )
            for entry in found
            if entry.is_file and is_relative_name(entry.path.removeprefix(f"{path}/"))
        )

    def read(self, name: str, start: int = 0, length: int | None = None) -> bytes:
        """Return `length` bytes of an object from offset `start`, or all that follow it."""
        with open_object(f"{self.url}/{name}") as stream:
            stream.seek(start)
            return stream.read() if length is None else stream.read(length)

    def download(self, name: str, target: Path) -> None:
        """Copy an object to a local path."""
        with open_object(f"{self.url}/{name}") as stream, target.open("wb") as file:
            shutil.copyfileobj(stream, file, _CHUNK_BYTES)

    def write(self, name: str, data: bytes) -> None:
        """Create or replace an object."""
        with self._open_for_writing(name) as stream:
            stream.write(data)

    def upload(self, name: str, source: Path) -> None:
        """Copy a local file to an object."""
        with source.open("rb") as file, self._open_for_writing(name) as stream:
            shutil.copyfileobj(file, stream, _CHUNK_BYTES)

    def delete(self, name: str) -> None:
        """Delete an existing object."""
        system, path = _cached_file_system(self.url)
        system.delete_file(f"{path}/{name}")

    def _open_for_writing(self, name: str) -> IO[bytes]:
        system, path = _cached_file_system(self.url)
        stream: IO[bytes] = system.open_output_stream(f"{path}/{name}", compression=None)
        return stream
