"""The encrypted fields of a batch's table. A run reads them to find its own row."""

from collections.abc import Collection, Sequence

import msgspec

from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.data.messages import PrepaidReply
from agentraft_ray.checkpoint._pages import ErasedEntry
from agentraft_ray.checkpoint._tables import BATCH_TABLE_PREFIX, JOURNAL
from agentraft_ray.errors import LogCorrupted


class _Head(msgspec.Struct):
    salt: bytes
    size: int = 0


class _Row(msgspec.Struct):
    left_as: str | None = None
    replies: tuple[PrepaidReply, ...] = ()


class BatchFields:
    """The encryption of a batch's fields, which binds them to the salt in the batch's head."""

    def __init__(self, logs: RunLogs, name: str) -> None:
        self._logs = logs
        self._name = name
        self._table = BATCH_TABLE_PREFIX + name

    def encrypt(self, salt: bytes, field: str, data: bytes) -> bytes:
        """Encrypt the value of a field."""
        return self._logs.cipher.encrypt_blob(self._table, _location(salt, field), data)

    def decrypt(self, salt: bytes, field: str, data: bytes) -> bytes:
        """Decrypt the value of a field, or raise `LogCorrupted`."""
        if isinstance(data, ErasedEntry):
            return encode_erased_row(int(field[1:]), data.key)
        return self._logs.cipher.decrypt_blob(self._table, _location(salt, field), data)

    async def read(
        self, fields: Sequence[str]
    ) -> tuple[bytes, tuple[bytes, int], dict[str, bytes]]:
        """Return the version, the salt and number of rows, and the requested fields that exist."""
        version, (stored, *values) = await self._logs.store.read_table(
            self._table, ["head", *fields]
        )
        head = _Head(b"")
        if stored is not None:
            head = msgspec.msgpack.decode(self.decrypt(b"", "head", stored), type=_Head)
        found = {
            field: data if field == JOURNAL else self.decrypt(head.salt, field, data)
            for field, data in zip(fields, values, strict=True)
            if data is not None
        }
        return version, (head.salt, head.size), found

    async def rows_by_key(self, keys: Collection[str]) -> dict[str, bytes]:
        """Return the encoded rows that have these keys, using two reads."""
        _, _, index = await self.read([f"k{key}" for key in keys])
        positions = {key[1:]: msgspec.msgpack.decode(data, type=int) for key, data in index.items()}
        rows = await self.rows(list(positions.values()))
        return {key: rows[f"r{at}"] for key, at in positions.items() if f"r{at}" in rows}

    async def is_withdrawn(self, key: str) -> bool:
        """Return True if a row has an `Entry.left_as`, or no longer exists."""
        row = (await self.rows_by_key([key])).get(key)
        return row is None or msgspec.msgpack.decode(row, type=_Row).left_as is not None

    async def replies(self, key: str) -> tuple[PrepaidReply, ...]:
        """Return the `Entry.replies` of a row, or () if it no longer exists."""
        row = (await self.rows_by_key([key])).get(key)
        return () if row is None else msgspec.msgpack.decode(row, type=_Row).replies

    async def rows(self, positions: Sequence[int]) -> dict[str, bytes]:
        """Return encoded rows by field, or raise `LogCorrupted` if a row was removed."""
        fields = {f"r{position}": position for position in positions}
        _, (_, size), found = await self.read(list(fields))
        for field in fields.keys() - found.keys():
            if 0 <= fields[field] < size:
                raise missing_field(self._name, field)
        return found


def encode_erased_row(position: int, key: str) -> bytes:
    """Return the encoded `Entry` of an erased row, without its cost."""
    return msgspec.msgpack.encode(
        {
            "position": position,
            "id": None,
            "key": key,
            "content": b"",
            "status": "cancelled",
            "cause": "Erased",
            "reason": "The row was erased, and never runs again.",
            "is_erased": True,
        }
    )


def _location(salt: bytes, field: str) -> bytes:
    return (b"" if field == "head" else salt) + field.encode()


def missing_field(batch: str, field: str) -> LogCorrupted:
    """Return the error for a field that a batch must have."""
    return LogCorrupted(
        f"Batch {batch!r} is damaged: its field {field!r} was removed or shortened. Restore the "
        "store from a backup.",
        run_id=BATCH_TABLE_PREFIX + batch,
        index=None,
    )
