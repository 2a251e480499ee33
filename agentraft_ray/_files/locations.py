"""Files in a directory or under an S3 prefix, behind one interface.

S3 is configured as for any AWS program: `AWS_ACCESS_KEY_ID`, `AWS_PROFILE`, `AWS_ENDPOINT_URL` and
so on. Files are written with boto3, because the S3 stream of pyarrow has no create-only mode and
publishes a partial object if its writer raises.
"""

import contextlib
import io
import os
import secrets
import shutil
from abc import ABC, abstractmethod
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path
from typing import IO, Any, NamedTuple

from agentraft_ray._files.private_files import open_private, private_folder, sync_folder
from agentraft_ray._files.s3_settings import with_s3_settings
from agentraft_ray._util.extras import importing_extra
from agentraft_ray.errors import InvalidConfig

_S3_CONNECT_TIMEOUT_S = 5
_S3_READ_TIMEOUT_S = 30
_S3_MAX_ATTEMPTS = 3


class FileInfo(NamedTuple):
    """A file's name relative to its location, its size in bytes, and its modification time.

    In an object store, `tag` changes whenever the content does.
    """

    name: str
    size: int
    modified_s: float
    tag: str = ""


def is_relative_name(name: str) -> bool:
    """Return whether a name stays inside any folder to which it is appended.

    The key of an object is any text, so a writer of the bucket chooses the names in a listing.

    >>> is_relative_name("a/b.txt"), is_relative_name("a//etc"), is_relative_name("a/../b")
    (True, False, False)
    """
    return {"", ".", ".."}.isdisjoint(name.split("/"))


class Location(ABC):
    """A directory or an S3 prefix. Names are relative to it and use `/`.

    All methods block and raise `OSError` on failure (`FileNotFoundError` for a missing file).
    Readers never see a partial file. Listings omit the objects that fail `is_relative_name`.

    Attributes:
        url: An absolute path, or `s3://bucket/prefix` without a trailing slash.
    """

    url: str

    def __repr__(self) -> str:
        return f"Location({self.url!r})"

    def __reduce__(self) -> tuple[Any, ...]:
        return open_location, (self.url,)

    @abstractmethod
    def create(self, name: str, data: bytes) -> bool:
        """Write a file durably unless it exists. Return False if it existed."""

    @abstractmethod
    def write(self, name: str, data: bytes) -> None:
        """Write a file durably, replacing any file of that name."""

    @abstractmethod
    def read(self, name: str, start: int = 0, length: int | None = None) -> bytes:
        """Return `length` bytes of a file from offset `start`, or all that follow it."""

    @abstractmethod
    def upload(self, name: str, source: Path) -> None:
        """Like `write`, for a local file of any size."""

    @abstractmethod
    def download(self, name: str, target: Path) -> None:
        """Copy a file of any size to a local path."""

    @abstractmethod
    def delete(self, name: str) -> None:
        """Delete a file if it exists."""

    @abstractmethod
    def files(self, folder: str = "") -> list[FileInfo]:
        """Return the files in and below `folder`, sorted by name."""

    def arrow(self) -> tuple[Any, str]:
        """Return a `pyarrow.fs.FileSystem` and the path of this location in it."""
        with importing_extra("Reading Parquet files", "archive"):
            from pyarrow import fs  # noqa: PLC0415

        return (
            fs.FileSystem.from_uri(with_s3_settings(self.url))
            if self.url.startswith("s3://")
            else (fs.LocalFileSystem(), self.url)
        )


def open_location(url: str | os.PathLike[str]) -> Location:
    """Return the location of a path, a `file://` URL or an `s3://` URL, without accessing it.

    Raises:
        InvalidConfig: The URL has another scheme, or no bucket.
    """
    text = os.fspath(url).removeprefix("file://")
    if text.startswith("s3://"):
        bucket, _, prefix = text.removeprefix("s3://").partition("/")
        if bucket and "?" not in text and "@" not in bucket:
            return _S3Prefix(bucket, prefix.strip("/"))
        raise InvalidConfig(
            "An S3 URL must be s3://BUCKET/PREFIX, without credentials or options. Set those in "
            "the AWS_* variables."
        )
    if not text or "://" in text:
        raise InvalidConfig(
            f"A location must be a path or an s3:// URL, got {text.partition('://')[0]!r}."
        )
    return _Directory(Path(text).expanduser().absolute())


class _Directory(Location):
    def __init__(self, path: Path) -> None:
        self._path = path
        self.url = str(path)

    def _file(self, name: str) -> Path:
        # Some names come from the store, such as those in the archive's catalog.
        if not is_relative_name(name):
            raise PermissionError(f"{name!r} is not a name inside {self.url}")
        return self._path / name

    def create(self, name: str, data: bytes) -> bool:
        with self._stage_file(name, io.BytesIO(data)) as staged:
            try:
                os.link(staged, self._file(name))
            except FileExistsError:
                return False
        return True

    def write(self, name: str, data: bytes) -> None:
        with self._stage_file(name, io.BytesIO(data)) as staged:
            staged.replace(self._file(name))

    def upload(self, name: str, source: Path) -> None:
        with source.open("rb") as data, self._stage_file(name, data) as staged:
            staged.replace(self._file(name))

    def download(self, name: str, target: Path) -> None:
        shutil.copyfile(self._file(name), target)

    @contextlib.contextmanager
    def _stage_file(self, name: str, data: IO[bytes]) -> Iterator[Path]:
        """Write `data` to a hidden file beside `name`, yield its path, then sync the folder."""
        target = self._file(name)
        self._make_folder(target.parent)
        staged = target.with_name(f".{secrets.token_hex(8)}.tmp")
        try:
            with open_private(staged, "xb") as file:
                shutil.copyfileobj(data, file)
                file.flush()
                os.fsync(file.fileno())
            yield staged
        finally:
            staged.unlink(missing_ok=True)
        sync_folder(target.parent)

    def _make_folder(self, folder: Path) -> None:
        if not folder.is_dir():
            self._make_folder(folder.parent)
            private_folder(folder)
            sync_folder(folder.parent)

    def read(self, name: str, start: int = 0, length: int | None = None) -> bytes:
        with self._file(name).open("rb") as file:
            file.seek(start)
            return file.read(length)

    def delete(self, name: str) -> None:
        self._file(name).unlink(missing_ok=True)

    def files(self, folder: str = "") -> list[FileInfo]:
        found = []
        for parent, _, names in os.walk(self._path / folder, onerror=_raise_unless_missing):
            for path in (Path(parent, name) for name in names):
                # The file was deleted during the walk.
                with contextlib.suppress(FileNotFoundError):
                    status = path.stat()
                    found.append(
                        FileInfo(
                            path.relative_to(self._path).as_posix(), status.st_size, status.st_mtime
                        )
                    )
        return sorted(found)


def _raise_unless_missing(error: OSError) -> None:
    if not isinstance(error, FileNotFoundError):
        raise error


class _S3Prefix(Location):
    def __init__(self, bucket: str, prefix: str) -> None:
        self._bucket = bucket
        self._prefix = f"{prefix}/" if prefix else ""
        self.url = f"s3://{bucket}/{prefix}".rstrip("/")

    @cached_property
    def _client(self) -> Any:
        with importing_extra("An s3:// location", "archive"):
            import boto3  # noqa: PLC0415
            from botocore.config import Config  # noqa: PLC0415

        retries = {"mode": "standard", "total_max_attempts": _S3_MAX_ATTEMPTS}
        config = Config(
            connect_timeout=_S3_CONNECT_TIMEOUT_S, read_timeout=_S3_READ_TIMEOUT_S, retries=retries
        )
        return boto3.Session().client("s3", config=config)

    @contextlib.contextmanager
    def _calling(self, name: str) -> Iterator[Any]:
        """Yield the S3 client, and convert its errors to `OSError`."""
        client = self._client
        from boto3.exceptions import Boto3Error  # noqa: PLC0415
        from botocore.exceptions import BotoCoreError, ClientError  # noqa: PLC0415

        try:
            yield client
        except ClientError as error:
            kinds = {
                "NoSuchKey": FileNotFoundError,
                "PreconditionFailed": FileExistsError,
                "AccessDenied": PermissionError,
                "InvalidRange": EOFError,
            }
            raise kinds.get(error.response.get("Error", {}).get("Code"), OSError)(
                f"{self.url}/{name}: {error}"
            ) from error
        except (BotoCoreError, Boto3Error) as error:
            raise OSError(f"{self.url}/{name}: {error}") from error

    def create(self, name: str, data: bytes) -> bool:
        try:
            with self._calling(name) as client:
                client.put_object(
                    Bucket=self._bucket, Key=self._prefix + name, Body=data, IfNoneMatch="*"
                )
        except FileExistsError:
            return False
        return True

    def write(self, name: str, data: bytes) -> None:
        with self._calling(name) as client:
            client.put_object(Bucket=self._bucket, Key=self._prefix + name, Body=data)

    def read(self, name: str, start: int = 0, length: int | None = None) -> bytes:
        if length == 0:
            return b""
        last = "" if length is None else start + length - 1
        span = {"Range": f"bytes={start}-{last}"} if start or length else {}
        with contextlib.suppress(EOFError), self._calling(name) as client:
            response = client.get_object(Bucket=self._bucket, Key=self._prefix + name, **span)
            return bytes(response["Body"].read())
        return b""  # S3 rejects a range that starts at the end, even for an empty object.

    def upload(self, name: str, source: Path) -> None:
        with self._calling(name) as client:
            client.upload_file(str(source), self._bucket, self._prefix + name)

    def download(self, name: str, target: Path) -> None:
        with self._calling(name) as client:
            client.download_file(self._bucket, self._prefix + name, str(target))

    def delete(self, name: str) -> None:
        with self._calling(name) as client:
            client.delete_object(Bucket=self._bucket, Key=self._prefix + name)

    def files(self, folder: str = "") -> list[FileInfo]:
        prefix = self._prefix + (f"{folder.rstrip('/')}/" if folder else "")
        with self._calling(folder) as client:
            pages = client.get_paginator("list_objects_v2").paginate(
                Bucket=self._bucket, Prefix=prefix
            )
            objects = [
                entry
                for page in pages
                for entry in page.get("Contents", ())
                if is_relative_name(entry["Key"].removeprefix(self._prefix))
            ]
        return sorted(
            FileInfo(
                entry["Key"].removeprefix(self._prefix),
                entry["Size"],
                entry["LastModified"].timestamp(),
                entry.get("ETag", ""),
            )
            for entry in objects
        )
