"""The part of the Redis store that can read and change tables."""

import contextlib
from collections.abc import Sequence
from typing import Any

from agentraft_ray._util.identity import check_run_id
from agentraft_ray.checkpoint._key_record import KEY_TABLE
from agentraft_ray.checkpoint._tables import (
    BATCH_TABLE_PREFIX,
    DOCUMENT_TABLE,
    TableChange,
    TableReply,
)
from agentraft_ray.checkpoint.redis._group_commit import one_write
from agentraft_ray.checkpoint.redis._run_index import CHUNK
from agentraft_ray.checkpoint.redis._scripts import Op, frame_list, rejection_error
from agentraft_ray.checkpoint.redis._sealed_rows import SERIES_FIELD
from agentraft_ray.checkpoint.redis._store_base import RedisStoreBase
from agentraft_ray.errors import StoreError


class TableMethods(RedisStoreBase):
    """The methods of `RedisCheckpointStore` that read and change tables."""

    async def read_table(
        self, name: str, fields: Sequence[str]
    ) -> tuple[bytes, list[bytes | None]]:
        """Atomically read the version and some fields of a table.

        Args:
            name: The name of the table, which must be a valid run id.
            fields: The non-empty names of the fields to read.
        """
        key = self.keys.table(check_run_id(name))
        if name not in self._paged_tables:
            series, version, *values = await self._calls.read(
                lambda client: client.hmget(key, [SERIES_FIELD, "", *fields]), key
            )
            if not (series and name.startswith(BATCH_TABLE_PREFIX)):
                return version or b"", values
            self._paged_tables.add(name)
        batch = name.removeprefix(BATCH_TABLE_PREFIX)
        version, *values = await self._sealed.read_table(batch, ["", *fields])
        return version or b"", values

    async def change_table(self, name: str, change: TableChange) -> TableReply:
        """Atomically and durably apply a change to a table, if all its conditions hold.

        Args:
            name: The name of the table, which must be a valid run id.
            change: The conditions and the writes.
        """
        if name not in (KEY_TABLE, DOCUMENT_TABLE):  # `put_document` checks its own cipher.
            await self._check_writer()
        state = await self._calls.loop_state()
        fields = [change.consumed, change.appended, b"%d" % change.ttl_s]
        for values in (change.expected, change.values):
            fields += frame_list([part for key in values for part in (key.encode(), values[key])])
        for counters in (change.ceilings, change.increments):
            fields += frame_list([str(part).encode() for pair in counters for part in pair])
        batch = name.removeprefix(BATCH_TABLE_PREFIX)
        while True:
            reply = await state.writer.submit(
                one_write(Op.CHANGE, check_run_id(name), fields, (self.keys.table(name),))
            )
            assert isinstance(reply, list)
            if isinstance(reply[0], bytes):
                raise rejection_error(f"table {name}", reply, self._calls.shown_url)
            is_applied, version, journal, *may_be_sealed = reply
            if not (may_be_sealed and await self._sealed.restore_entries(batch, change.expected)):
                return TableReply(bool(is_applied), version, journal)

    async def table_fields(self, name: str, prefix: str) -> list[str]:
        """Return the names of a table's fields that have a prefix.

        Args:
            name: The name of the table.
            prefix: The start of the names, which consists of letters and dots.
        """
        key = self.keys.table(check_run_id(name))

        async def scan(client: Any) -> list[str]:
            return [
                field.decode() async for field, _ in client.hscan_iter(key, f"{prefix}*", CHUNK)
            ]

        return await self._calls.read(scan, key)

    async def delete_table(self, name: str) -> None:
        """Delete a table if it exists."""
        await self._check_writer(records=False)
        key = self.keys.table(check_run_id(name))
        batch = name.removeprefix(BATCH_TABLE_PREFIX)
        has_pages = batch != name and await self._sealed.read_series(batch) is not None
        await self._calls.read(lambda client: client.unlink(key), key)
        if has_pages and self.archive.is_written:
            with contextlib.suppress(StoreError, OSError):  # The next cleanup tries again.
                await self._archiver.delete_withdrawn()
