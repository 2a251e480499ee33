"""The inputs of checked nodes, which are stored in the run of their graph.

Each visit of a node receives the graph's whole state, so a copy for each visit would grow with the
square of the visits. Instead, a blob holds only the difference from the previous visit's inputs.

The inputs of one visit have the size limit of a task.
"""

from collections.abc import Awaitable, Callable
from compression import zstd
from typing import NamedTuple

import cachetools
import msgspec

from agentraft_ray._core.protocol.data.values import TaskRecord
from agentraft_ray._util.identity import digest

_MAX_CACHED_BYTES = 16 * 1024 * 1024
_MIN_WINDOW_BITS = 14
_BYTES_PER_HASH_BITS = 4  # One entry for 16 bytes finds the unchanged parts of a large state.


class StoredInputs(NamedTuple):
    """The result of `pack_inputs` for one visit, and the digest of the blob that describes it."""

    blob: bytes
    content: bytes


NO_INPUTS = StoredInputs(b"", b"")


class _Difference(msgspec.Struct, frozen=True, array_like=True):
    """The format of a blob: a Zstandard frame whose dictionary is the content of `base`."""

    base: bytes
    frame: bytes


def pack_inputs(task: TaskRecord) -> bytes:
    """Return the parts of a node's task that its own log may omit."""
    return msgspec.msgpack.encode((task.inputs, task.visit))


def encode_difference(content: bytes, base: StoredInputs) -> tuple[bytes, StoredInputs]:
    """Return the blob for a result of `pack_inputs`, and the base for the next visit."""
    bits = max(_MIN_WINDOW_BITS, (len(base.content) + len(content)).bit_length())
    options: dict[int, int] = {
        zstd.CompressionParameter.compression_level: 1,
        zstd.CompressionParameter.window_log: bits,
        zstd.CompressionParameter.hash_log: bits - _BYTES_PER_HASH_BITS,
    }
    frame = zstd.compress(content, options=options, zstd_dict=_as_prefix(base.content))
    blob = msgspec.msgpack.encode(_Difference(base.blob, frame))
    return blob, StoredInputs(digest(blob), content)


def _as_prefix(content: bytes) -> tuple[zstd.ZstdDict, int] | None:
    return zstd.ZstdDict(content, is_raw=True).as_prefix if content else None


class NodeInputsReader:
    """A reader of stored inputs. It caches the latest ones, on which later visits are based.

    Args:
        read_blob: Returns the blob of a run by its digest, or None if it is missing.
    """

    def __init__(self, read_blob: Callable[[str, bytes], Awaitable[bytes | None]]) -> None:
        self._read_blob = read_blob
        self._cache = cachetools.LRUCache[tuple[str, bytes], bytes](_MAX_CACHED_BYTES, len)

    async def read(self, run_id: str, blob: bytes) -> StoredInputs | None:
        """Return the inputs that a blob of a run describes, or None if the run has expired."""
        frames = []
        base = blob
        while base and (run_id, base) not in self._cache:
            data = await self._read_blob(run_id, base)
            if data is None:
                return None
            difference = msgspec.msgpack.decode(data, type=_Difference)
            frames.append(difference.frame)
            base = difference.base
        content = self._cache[run_id, base] if base else b""
        for frame in reversed(frames):
            content = zstd.decompress(frame, zstd_dict=_as_prefix(content))
        if len(content) <= _MAX_CACHED_BYTES:
            self._cache[run_id, blob] = content
        return StoredInputs(blob, content)

    async def complete(self, task: TaskRecord) -> TaskRecord:
        """Return a task with the inputs that its log omits, unless its parent has expired."""
        stored = await self.read(task.parent, task.inputs_blob)
        if stored is None:
            return task
        inputs, visit = msgspec.msgpack.decode(stored.content, type=tuple[bytes, bytes])
        return msgspec.structs.replace(task, inputs=inputs, visit=visit)
