"""The compressed content of a captured directory."""

import hashlib
import os
from collections.abc import Iterable, Iterator, Mapping
from compression import zstd
from typing import NamedTuple

import msgspec

from agentraft_ray._folders.entries import TreeEntry
from agentraft_ray._folders.git_settings import GitSettings
from agentraft_ray._folders.rules import Rules

# Small files compress better together, and reading one file expands only its chunk.
_CHUNK_BYTES = 256 * 1024


class _Place(NamedTuple):
    """The mode of an entry, and the position of its data in an expanded chunk."""

    mode: str
    chunk: int
    start: int
    size_bytes: int


class _Stored(msgspec.Struct, array_like=True):
    """The stored form. `listing` is the compressed rules, paths and places.

    `umasks` and `git` are the compressed attributes of `Archive`, or b"" if they are empty.
    """

    digest: bytes
    listing: bytes
    chunks: list[bytes]
    umasks: bytes = b""
    git: bytes = b""


def _pack(value: object) -> bytes:
    return zstd.compress(msgspec.msgpack.encode(value)) if value else b""


class Archive(Mapping[str, TreeEntry]):
    """The entries of a directory by path, in sorted order. They stay compressed in memory.

    Attributes:
        digest: The digest of the entries. It covers neither the rules nor compressed bytes.
        rules: The rules of the capture.
        places: The place of each path.
    """

    def __init__(self, stored: _Stored) -> None:
        self.digest = stored.digest
        self.rules, paths, places = msgspec.msgpack.decode(
            zstd.decompress(stored.listing), type=tuple[Rules, list[bytes], list[_Place]]
        )
        self.places = dict(zip(map(os.fsdecode, paths), places, strict=True))
        self._stored = stored
        self._expanded = (-1, b"")

    @classmethod
    def create(
        cls,
        entries: Iterable[tuple[str, TreeEntry]],
        rules: Rules,
        umasks: Mapping[str, int],
        git: GitSettings,
    ) -> Archive:
        """Compress entries, which must be sorted by path."""
        digest = hashlib.sha256()
        paths = []
        places = []
        chunks: list[bytes] = []
        pending = bytearray()
        for path, entry in entries:
            paths.append(os.fsencode(path))
            places.append(_Place(entry.mode, len(chunks), len(pending), len(entry.data)))
            digest.update(b"%s\0%s %d\0" % (paths[-1], entry.mode.encode(), len(entry.data)))
            digest.update(entry.data)
            pending += entry.data
            if len(pending) >= _CHUNK_BYTES:
                chunks.append(zstd.compress(pending))
                pending.clear()
        chunks.append(zstd.compress(pending))
        listing = zstd.compress(msgspec.msgpack.encode([rules, paths, places]))
        private = {os.fsencode(path): umask for path, umask in sorted(umasks.items())}
        settings = b"" if git == GitSettings(prefix=rules.prefix) else _pack(git)
        return cls(_Stored(digest.digest(), listing, chunks, _pack(private), settings))

    @property
    def umasks(self) -> dict[str, int]:
        """The permissions that each private path denies to its group and to others.

        Git keeps no such permissions, so they do not count in `digest`.
        """
        if not self._stored.umasks:
            return {}
        private = msgspec.msgpack.decode(
            zstd.decompress(self._stored.umasks), type=dict[bytes, int]
        )
        return {os.fsdecode(path): umask for path, umask in private.items()}

    @property
    def git(self) -> GitSettings:
        """The settings of the repository around the directory. They do not count in `digest`."""
        if not self._stored.git:
            return GitSettings(prefix=self.rules.prefix)
        return msgspec.msgpack.decode(zstd.decompress(self._stored.git), type=GitSettings)

    @classmethod
    def decode(cls, data: bytes) -> Archive:
        """Return the archive for a result of `encode`."""
        return cls(msgspec.msgpack.decode(data, type=_Stored))

    def encode(self) -> bytes:
        """Return the stored form."""
        fields = list(msgspec.structs.astuple(self._stored))
        # Without the optional fields, these bytes and the files named after them equal 0.9's.
        while fields[-1] == b"":
            fields.pop()
        return msgspec.msgpack.encode(fields)

    def __getitem__(self, path: str) -> TreeEntry:
        mode, chunk, start, size_bytes = self.places[path]
        if not size_bytes:
            return TreeEntry(mode)
        number, data = self._expanded
        if number != chunk:
            data = zstd.decompress(self._stored.chunks[chunk])
            self._expanded = chunk, data
        return TreeEntry(mode, data[start : start + size_bytes])

    def __contains__(self, path: object) -> bool:
        return path in self.places

    def __iter__(self) -> Iterator[str]:
        return iter(self.places)

    def __len__(self) -> int:
        return len(self.places)
