"""The storage of the documents whose parts a step passes to its calls and child runs."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from agentraft_ray._core.protocol.data.messages import CallEvent
from agentraft_ray._files.shared_content import Reference, SharedContent, refer_to_content
from agentraft_ray._util.identity import digest


class DocumentWriter:
    """The writer of each document that an execution shares. See `_files.shared_content`.

    Args:
        run_id: The run that stores the documents.
        max_bytes: The size limit of a blob.
    """

    def __init__(self, run_id: str, max_bytes: int) -> None:
        self._run_id = run_id
        self._max_bytes = max_bytes
        self._blob_digests: dict[str, bytes] = {}
        self._written: set[str] = set()

    @contextmanager
    def sharing(self) -> Iterator[dict[str, bytes]]:
        """Encode parts as references in the block. Pass the result to `write` before any use."""
        unwritten: dict[str, bytes] = {}

        def refer_to(content: SharedContent) -> Reference | None:
            if content.size_bytes > self._max_bytes:
                return None
            if content.digest not in self._written:
                data = unwritten[content.digest] = content.read([])
                if content.digest not in self._blob_digests:
                    self._blob_digests[content.digest] = digest(data)
            return [self._run_id, self._blob_digests[content.digest]]

        token = refer_to_content.set(refer_to)
        try:
            yield unwritten
        finally:
            refer_to_content.reset(token)

    async def write(self, documents: dict[str, bytes], queue: Callable[[CallEvent], None]) -> None:
        """Queue each new document. This must run on the host's loop, which orders the requests."""
        for name in documents.keys() - self._written:
            queue(CallEvent(b"", "call", "stored", "document", data=documents[name]))
            self._written.add(name)
