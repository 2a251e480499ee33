"""The rule that an export replaces only bytes that its batch wrote.

Columns or a mark would survive a user's edits, so the batch records the digest of each file before
publishing it. All digests stay until the batch ends. Keeping only the latest would lock the output
after repeated kills or concurrent exports. An edit between the last check and the write is not
detected.
"""

import contextlib
import hashlib
import logging
import os
from collections.abc import Sequence
from pathlib import Path

from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.table import BatchTable, Transaction, key_of
from agentraft_ray._files.locations import Location, open_location
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray.batch._exporting.export import list_replaced_names, split_destination
from agentraft_ray.errors import InvalidConfig, StoreFull

_log = logging.getLogger("agentraft_ray")

_READ_BYTES = 8 * 1024 * 1024
_EMPTY = hashlib.sha256().hexdigest()


class ExportTarget:
    """The file or directory to which a batch is exported."""

    def __init__(
        self, table: BatchTable, head: Head, url: str | os.PathLike[str], *, overwrite: bool
    ) -> None:
        self._table = table
        self._head = head
        self._overwrite = overwrite
        self._folder, self._name = split_destination(url)

    def _field_name(self, digest: str) -> str:
        return f"export.{key_of(self._head.salt, digest)}"

    async def check(self) -> None:
        """Raise InvalidConfig if the export would replace a file that the batch did not write."""
        if self._overwrite:
            return
        found = await runtime_threads.run(self._existing_digests)
        fields = [*map(self._field_name, found.values())]
        _, recorded = await self._table.read(fields)
        unknown = [
            name
            for name, digest in found.items()
            if digest != _EMPTY and self._field_name(digest) not in recorded
        ]
        if unknown:
            raise InvalidConfig(
                f"{self._folder.url}/{min(unknown)} was not written by batch {self._table.name!r}, "
                "or was edited since. Choose another output, or pass overwrite=True (--overwrite) "
                "to replace it."
            )

    async def prepare(self, staged: Sequence[Path]) -> None:
        """Record the files that are about to be published, and `check` for the last time."""
        digests = [
            await runtime_threads.run(_hash_file, open_location(path.parent), path.name)
            for path in staged
        ]
        await self._record([*map(self._field_name, digests)])
        await self.check()

    async def _record(self, fields: Sequence[str]) -> None:
        async def write(transaction: Transaction) -> None:
            transaction.writes |= {field: b"1" for field in fields if field not in recorded}

        _, recorded = await self._table.read(fields)
        try:
            await self._table.transact(write)
        except StoreFull:  # Users export a batch so that they can delete it.
            message = "Batch %s: The store is full, so replacing this export will need overwrite."
            _log.warning(message, self._table.name)

    def _existing_digests(self) -> dict[str, str]:
        found = {}
        for name in list_replaced_names(self._folder, self._name):
            with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                found[name] = _hash_file(self._folder, name)
        return found


def _hash_file(folder: Location, name: str) -> str:
    digest = hashlib.sha256()
    start = 0
    while True:
        data = folder.read(name, start, _READ_BYTES)
        digest.update(data)
        start += len(data)
        if len(data) < _READ_BYTES:
            return digest.hexdigest()
