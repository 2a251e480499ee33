"""Reads from S3, GCS and Azure through pyarrow. Everything here blocks."""

from __future__ import annotations

import functools
import re
import urllib.parse
from typing import IO, Any

from agentraft_ray._util.extras import importing_extra
from agentraft_ray.errors import InvalidConfig

_SCHEMES = ("s3", "gs", "gcs", "abfs", "abfss")
_MAX_CACHED_FOLDERS = 16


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
        parts._replace(path=urllib.parse.quote(parts.path)).geturl()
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
