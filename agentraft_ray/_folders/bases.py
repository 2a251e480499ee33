"""The base of a folder, which is the content at its capture, and the places that store it.

A run stores a base once. Every other value in the run refers to it, and reads it on first use.
"""

import contextlib
import hashlib
import os
import uuid
from collections.abc import Callable
from contextvars import ContextVar
from pathlib import Path
from typing import Any, Protocol

from agentraft_ray._files.file import File, restored_file, stored_form
from agentraft_ray._files.object_stores import ObjectPrefix, remote_url
from agentraft_ray._files.private_files import open_private, private_folder, sync_folder
from agentraft_ray._folders.archive import Archive
from agentraft_ray._folders.entries import plain_digest
from agentraft_ray._util.identity import digest
from agentraft_ray.errors import FileUnavailable

_BLOB_BYTES = 16 * 1024**2

Reference = list[Any]
"""The place of a base. It has one of these forms:

- ``["inline", data]``: in the value itself.
- ``["blobs", digests]``: in the blobs of a task.
- ``["output", digest]``: inline in the output of an earlier step, which is a blob.
- ``["file", stored_form]``: in a file of `Folder(keep_in=)`.
"""


class BaseKeeper(Protocol):
    """The storage for the bases of the values that are being encoded or decoded."""

    def refer_to(self, base: Base) -> Reference | None:
        """Return a reference to a base that the keeper has, or None to store it inline."""

    def adopt(self, base: Base) -> Base:
        """Connect a decoded base with the storage. Return it, or an equal base."""


current_keeper: ContextVar[BaseKeeper | None] = ContextVar("agentraft_base_keeper", default=None)
"""The keeper of the run whose values the current code handles. The codec has no other context."""


class Base:
    """The content of a folder at its capture.

    Attributes:
        id: The digest of the content and the rules.
        reference: The place of the content.
        run_id: The run in which `reference` is valid, if it names blobs.
        load: A blocking function that returns the content from that run.
    """

    def __init__(self, id: bytes, reference: Reference) -> None:  # noqa: A002
        self.id = id
        self.reference = reference
        self.run_id = ""
        self.load: Callable[[], bytes] | None = None
        self._archive: Archive | None = None
        self._blobs: list[tuple[bytes, bytes]] | None = None

    @classmethod
    def create(cls, archive: Archive, keep_in: str | os.PathLike[str] | None) -> Base:
        """Return the base for a new capture. With `keep_in`, this writes its file."""
        data = archive.encode()
        reference: Reference = ["inline", data]
        if keep_in is not None:
            reference = ["file", stored_form(_keep(data, os.fspath(keep_in)))]
        return cls(plain_digest([archive.digest, archive.rules]), reference)

    @property
    def location(self) -> str:
        """The path or URL of the file that holds the content, or ""."""
        kind, place = self.reference
        return restored_file(place).location if kind == "file" else ""

    @property
    def is_readable(self) -> bool:
        """Whether this object knows where to read the content."""
        return self.load is not None or self.reference[0] in ("inline", "file")

    def read(self) -> bytes:
        """Return the encoded archive. This may block, and raise FileUnavailable."""
        kind, place = self.reference
        if kind == "inline":
            return bytes(place)
        if self._archive is not None:
            return self._archive.encode()
        if kind == "file":
            return restored_file(place).read()
        if self.load is None:
            raise FileUnavailable(
                "This Folder has only its changes here, so `changed`, diff() and apply_to() work. "
                "For its other files, read it from the result of its run."
            )
        return self.load()

    def open(self) -> Archive:
        """Return the content. The first call may block, and raise FileUnavailable."""
        if self._archive is None:
            self._archive = Archive.decode(self.read())
        return self._archive

    def split(self) -> list[tuple[bytes, bytes]]:
        """Return the digest and data of each blob. The rows of a batch share the result."""
        if self._blobs is None:
            data = self.read()
            parts = [data[at : at + _BLOB_BYTES] for at in range(0, len(data), _BLOB_BYTES)]
            self._blobs = [(digest(part), part) for part in parts]
        return self._blobs

    def stored_reference(self) -> Reference:
        """Return the reference under which the value that is being encoded stores this base."""
        keeper = current_keeper.get()
        if reference := keeper and keeper.refer_to(self):
            return reference
        # A value that was decoded for a reviewer or a comparison returns only to its own run.
        return self.standalone_reference() if self.is_readable else self.reference

    def standalone_reference(self) -> Reference:
        """Return a reference that needs no run. This may block."""
        return self.reference if self.location else ["inline", self.read()]


def restored_base(base_id: bytes, reference: Reference) -> Base:
    """Return the base of a value that is being decoded, without reading its content."""
    base = Base(base_id, reference)
    keeper = current_keeper.get()
    return base if keeper is None else keeper.adopt(base)


def _keep(data: bytes, directory: str) -> File:
    """Store an encoded archive under its digest, unless it is there, and return the file."""
    name = f"{hashlib.sha256(data).hexdigest()}.folder"
    url = remote_url(directory)
    location = f"{url}/{name}" if url else str(Path(directory, name).expanduser().absolute())
    with contextlib.suppress(FileUnavailable):
        if name.startswith((existing := File(location)).digest):
            return existing
    try:
        if url:
            ObjectPrefix(url).write(name, data)
        else:
            _write_atomically(Path(location), data)
    except OSError as error:
        raise FileUnavailable(
            f"keep_in must be a directory with {len(data):,} free bytes, got {directory!r}: "
            f"{error.strerror or error}."
        ) from None
    return File(location)


def _write_atomically(target: Path, data: bytes) -> None:
    private_folder(target.parent)
    new = target.with_suffix(f".{uuid.uuid4().hex}")
    try:
        with open_private(new, "wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        new.replace(target)
        sync_folder(target.parent)
    finally:
        new.unlink(missing_ok=True)
