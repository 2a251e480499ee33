"""The stored fields of a batch, and the link from a run to its row. See `batch/_table.py`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TypeVar

import msgspec

from agentraft_ray._util.identity import is_batch_run
from agentraft_ray.checkpoint._log.run_log import RunLogs
from agentraft_ray.checkpoint._log.wait_index import batch_of
from agentraft_ray.checkpoint._tables import BATCH_TABLE_PREFIX, JOURNAL
from agentraft_ray.client._views import RunSummary
from agentraft_ray.errors import ForeignKey, LogCorrupted

S = TypeVar("S", bound=RunSummary)


class _Row(msgspec.Struct):
    id: str | None
    generation: int = 0


class _Head(msgspec.Struct):
    salt: bytes
    size: int = 0


class BatchFields:
    """The encryption of a batch's fields, which binds them to the salt in the batch's head."""

    def __init__(self, logs: RunLogs, name: str) -> None:
        self._logs, self._name, self._table = logs, name, BATCH_TABLE_PREFIX + name

    def encrypt(self, salt: bytes, field: str, data: bytes) -> bytes:
        """Encrypt the value of a field."""
        return self._logs.cipher.encrypt_blob(self._table, _location(salt, field), data)

    def decrypt(self, salt: bytes, field: str, data: bytes) -> bytes:
        """Decrypt the value of a field, or raise `LogCorrupted`."""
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

    async def rows(self, positions: Sequence[int]) -> dict[str, bytes]:
        """Return encoded rows by field, or raise `LogCorrupted` if a row was removed."""
        fields = {f"r{position}": position for position in positions}
        _, (_, size), found = await self.read(list(fields))
        for field in fields.keys() - found.keys():
            if 0 <= fields[field] < size:
                raise missing_field(self._name, field)
        return found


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


async def with_rows(logs: RunLogs, runs: Sequence[S]) -> list[S]:
    """Return the runs with `batch` and `row_id`."""
    rows = await row_ids(logs, [run.run_id for run in runs])
    return [
        replace(run, batch=batch_of(run.run_id), row_id=rows[run.run_id])
        if run.run_id in rows
        else run
        for run in runs
    ]


async def row_ids(logs: RunLogs, run_ids: Sequence[str]) -> dict[str, str | None]:
    """Return the row id of each run that has a row, using two reads for each batch."""
    # An unreadable batch must not hide its runs.
    rows = await _rows(logs, run_ids, LogCorrupted, ForeignKey)
    return {run_id: row.id for run_id, row in rows.items()}


async def is_replaced(logs: RunLogs, run_id: str) -> bool:
    """Return True if a run is a generation of a batch row that has a later generation."""
    generation = ".".join(run_id.split(".")[2:]) or "0"
    row = (await _rows(logs, [run_id])).get(run_id)
    return row is not None and generation.isdecimal() and int(generation) < row.generation


async def _rows(
    logs: RunLogs, run_ids: Sequence[str], *ignored: type[Exception]
) -> dict[str, _Row]:
    found: dict[str, _Row] = {}
    batches = defaultdict[str, dict[str, str]](dict)
    for run_id in filter(is_batch_run, run_ids):
        name, key, *_ = run_id.split(".")
        batches[name][run_id] = f"k{key}"
    for name, keys in batches.items():
        with suppress(*ignored):
            fields = BatchFields(logs, name)
            index = (await fields.read(list(keys.values())))[2]
            positions = {key: msgspec.msgpack.decode(data, type=int) for key, data in index.items()}
            rows = await fields.rows(list(positions.values()))
            for run_id, key in keys.items():
                if key in positions and (row := rows.get(f"r{positions[key]}")):
                    found[run_id] = msgspec.msgpack.decode(row, type=_Row)
    return found
