"""The content of a `File` that was created from bytes, which all its parts share.

A copy for each part would grow with the square of a document's pages. Instead, a step stores the
content once, as a blob of its run, and its calls and child runs refer to that blob.
"""

import threading
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Protocol
from weakref import WeakSet, WeakValueDictionary

from agentraft_ray.errors import FileUnavailable, StoreError

MIN_SHARED_BYTES = 16 * 1024
"""A smaller document is copied, because a blob costs a further record."""

Reference = list[Any]
"""The id of a run and the digest of its blob, or no items if the same value has the content."""


class BlobSource(Protocol):
    """A store that this process has opened."""

    def find_blob(self, run_id: str, digest: bytes) -> bytes | None:
        """Return a blob of a run, or None if it is missing. This blocks."""


blob_sources: WeakSet[BlobSource] = WeakSet()
"""Values are decoded in many places that know no store, so a reference tries each open one."""

refer_to_content: ContextVar[Callable[[SharedContent], Reference | None] | None] = ContextVar(
    "agentraft_refer_to_content", default=None
)
"""Returns the reference under which the value that is being encoded stores a content, or None."""

_contents: WeakValueDictionary[str, SharedContent] = WeakValueDictionary()
_interning = threading.Lock()


class SharedContent:
    """The bytes of a document. A process has one instance for each document that is in use.

    Attributes:
        digest: The SHA-256 digest of the bytes, in hexadecimal.
    """

    __slots__ = ("__weakref__", "_data", "_loading", "digest", "size_bytes")

    def __init__(self, digest: str, size_bytes: int) -> None:
        self.digest = digest
        self.size_bytes = size_bytes
        self._data: bytes | None = None
        self._loading = threading.Lock()

    @classmethod
    def get(cls, digest: str, size_bytes: int, data: bytes | None) -> SharedContent:
        """Return the instance for a digest. Pass `data` if it is at hand."""
        with _interning:
            content = _contents.get(digest)
            if content is None:
                content = _contents[digest] = cls(digest, size_bytes)
        content._data = content._data or data
        return content

    def read(self, reference: Reference) -> bytes:
        """Return the bytes. The first call may block on a store, and raise `FileUnavailable`."""
        with self._loading:
            if self._data is None and reference:
                self._data = _find_blob(*reference)
        if self._data is None:
            raise FileUnavailable(
                f"The document of this part is stored in run {next(iter(reference), '')!r}, which "
                "no open store has. Read the part before that run expires or its store is closed."
            )
        return self._data


def _find_blob(run_id: str, digest: bytes) -> bytes | None:
    failure = None
    for source in list(blob_sources):
        try:
            if (data := source.find_blob(run_id, digest)) is not None:
                return data
        except StoreError as error:  # The run may be in another store.
            failure = error
    if failure is not None:
        raise failure
    return None


class WithinValue:
    """A `refer_to_content` with which only the first part in a value holds its document."""

    def __init__(self) -> None:
        self._seen: set[str] = set()

    def __call__(self, content: SharedContent) -> Reference | None:
        if content.digest in self._seen:
            return []
        self._seen.add(content.digest)
        return None
