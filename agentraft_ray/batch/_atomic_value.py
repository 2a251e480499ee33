"""An encrypted value in a table of its own, which concurrent processes change atomically."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Generic, TypeVar

from msgspec import msgpack

from agentraft_ray._runtime.run_log import RunLogs

__all__ = ["AtomicValue"]

T = TypeVar("T")

_VALUE = "value"


@dataclass(frozen=True)
class AtomicValue(Generic[T]):
    """A value with named attachments. They expire `ttl_s(value)` after a change, unless it is 0."""

    logs: RunLogs
    table: str
    kind: type[T]
    ttl_s: Callable[[T], int]

    async def read(self) -> T | None:
        """Return the value, or None if there is none."""
        return self._decoded(await self.attachment(_VALUE))

    async def attachment(self, name: str) -> bytes | None:
        """Return an attachment, or None if there is none."""
        return (await self._read(name))[1]

    async def change(
        self, change: Callable[[T | None], T | None], attachments: Mapping[str, bytes] | None = None
    ) -> T | None:
        """Store and return the result of `change`. If it returns None, nothing is written."""
        encrypt = self.logs.cipher.encrypt_blob
        while True:  # A conflict means that another writer has made progress.
            version, data = await self._read(_VALUE)
            if (new := change(self._decoded(data))) is None:
                return None
            plain = {**(attachments or {}), _VALUE: msgpack.encode(new)}
            fields = {name: encrypt(self.table, name.encode(), plain[name]) for name in plain}
            if await self.logs.store.write_table(
                self.table, version, secrets.token_bytes(12), fields, self.ttl_s(new)
            ):
                return new

    async def delete(self) -> None:
        """Delete the value and its attachments."""
        await self.logs.store.delete_table(self.table)

    async def _read(self, name: str) -> tuple[bytes, bytes | None]:
        version, [data] = await self.logs.store.read_table(self.table, [name])
        decrypt = self.logs.cipher.decrypt_blob
        return version, None if data is None else decrypt(self.table, name.encode(), data)

    def _decoded(self, data: bytes | None) -> T | None:
        return None if data is None else msgpack.decode(data, type=self.kind)
