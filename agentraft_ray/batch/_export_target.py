"""The rule that an export replaces only bytes that its batch wrote. See decision 0156."""

from __future__ import annotations

import contextlib
import hashlib
import logging
import os
import tempfile
from collections.abc import Sequence
from pathlib import Path

from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.locations import Location, open_location
from agentraft_ray.batch._export import replaced_names, resolved, split_destination
from agentraft_ray.checkpoint._batches.table import BatchTable, Head, Transaction, key_of
from agentraft_ray.errors import InvalidConfig, StoreFull

__all__ = ["ExportTarget"]

_log = logging.getLogger("agentraft_ray")

_READ_BYTES = 8 * 1024 * 1024
_EMPTY = hashlib.sha256().hexdigest()


class ExportTarget:
    """The file or directory to which a batch is exported."""

    def __init__(
        self, table: BatchTable, head: Head, url: str | os.PathLike[str], *, overwrite: bool
    ) -> None:
        self._table, self._head, self._overwrite = table, head, overwrite
        self._folder, self._name = split_destination(url)
        self._upgraded_field = f"export.to.{key_of(head.salt, ascii(resolved(url)))}"

    def _field_of(self, digest: str) -> str:
        return f"export.{key_of(self._head.salt, digest)}"

    async def check(self) -> dict[str, str]:
        """Return the digests of the files that need a backup, by their names.

        Raises:
            InvalidConfig: The export would replace a file that the batch did not write.
        """
        if self._overwrite:
            return {}
        found = await runtime_threads.run(self._existing_digests)
        fields = [self._upgraded_field, *map(self._field_of, found.values())]
        _, recorded = await self._table.read(fields)
        unknown = {
            name: digest
            for name, digest in found.items()
            if digest != _EMPTY and self._field_of(digest) not in recorded
        }
        may_be_own = self._head.is_legacy and self._upgraded_field not in recorded
        if unknown and not may_be_own:
            raise InvalidConfig(
                f"{self._folder.url}/{min(unknown)} was not written by batch {self._table.name!r}, "
                "or was edited since. Choose another output, or pass overwrite=True (--overwrite) "
                "to replace it."
            )
        return unknown

    async def prepare(self, staged: Sequence[Path]) -> None:
        """Record the files that are about to be published, and `check` for the last time."""
        digests = [
            await runtime_threads.run(_digest_of, open_location(path.parent), path.name)
            for path in staged
        ]
        await self._record([*map(self._field_of, digests)])
        for name, digest in (await self.check()).items():
            await runtime_threads.run(self._move_to_backup, name, digest)
        if self._head.is_legacy:
            await self._record([self._upgraded_field])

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
        for name in replaced_names(self._folder, self._name):
            with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                found[name] = _digest_of(self._folder, name)
        return found

    def _move_to_backup(self, name: str, digest: str) -> None:
        prefix = "" if self._name else "_"  # Readers of a Parquet directory skip such names.
        backup = f"{prefix}{name}.{digest[:12]}.backup"
        with tempfile.TemporaryDirectory() as directory:
            copy = Path(directory, "copy")
            self._folder.download(name, copy)
            self._folder.upload(backup, copy)
        self._folder.delete(name)
        _log.warning(
            "Batch %s was created by a release that did not record its exports, so %s was moved "
            "to %s.",
            self._table.name,
            name,
            f"{self._folder.url}/{backup}",
        )


def _digest_of(folder: Location, name: str) -> str:
    digest, start = hashlib.sha256(), 0
    while True:
        data = folder.read(name, start, _READ_BYTES)
        digest.update(data)
        start += len(data)
        if len(data) < _READ_BYTES:
            return digest.hexdigest()
