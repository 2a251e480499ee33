"""A small value in the store that several processes change by compare-and-swap."""

import uuid
from collections.abc import Awaitable, Callable

import msgspec

from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._util.retries import retry
from agentraft_ray.errors import StoreUnavailable

_RETRY_DELAYS_S = (0.1, 0.5, 2.0)
_STORE_TIMEOUT_S = 60.0


class StoredValue[T]:
    """One field of a table, encrypted like the logs."""

    def __init__(
        self, logs: RunLogs, table: str, field: str, kind: type[T], *, ttl_s: int = 0
    ) -> None:
        self._store = logs.store
        self._cipher = logs.cipher
        self._table = table
        self._field = field
        self._kind = kind
        self._version = b""
        self._ttl_s = ttl_s

    async def read(self) -> T | None:
        """Return the value, or None if there is none."""
        self._version, [data] = await self._store.read_table(self._table, [self._field])
        if data is None:
            return None
        plain = self._cipher.decrypt_blob(self._table, self._field.encode(), data)
        return msgspec.msgpack.decode(plain, type=self._kind)

    async def write(self, value: T, ttl_s: int = 0) -> bool:
        """Replace the value, or return False if it has changed since the last read or write."""
        expected = self._version
        self._version = uuid.uuid4().bytes
        plain = msgspec.msgpack.encode(value)
        fields = {self._field: self._cipher.encrypt_blob(self._table, self._field.encode(), plain)}
        return await self._store.write_table(
            self._table, expected, self._version, fields, ttl_s or self._ttl_s
        )

    async def change(self, change: Callable[[T | None], T | None], *, ttl_s: int = 0) -> T | None:
        """Store and return the result of `change`. If it returns None, nothing is written.

        Tasks may share the instance, because none runs between a read and its write.
        """
        while (new := change(await self.read())) is not None:
            # A conflict means that another writer has made progress.
            if await self.write(new, ttl_s):
                break
        return new

    async def delete(self) -> None:
        """Delete the value with its table."""
        await self._store.delete_table(self._table)


async def retry_during_outage[T](operation: Callable[[], Awaitable[T]]) -> T:
    """Run an idempotent operation, and retry it for a minute while the store is unavailable."""
    try:
        return await operation()
    except StoreUnavailable:
        return await retry(
            operation,
            retry_on=StoreUnavailable,
            delays_s=_RETRY_DELAYS_S,
            timeout_s=_STORE_TIMEOUT_S,
        )
