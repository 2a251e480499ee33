"""The registry of the names of a store's batches and experiments."""

import secrets

from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray.checkpoint._tables import BATCH_BUDGET_PREFIX, BATCH_TABLE_PREFIX

TOMBSTONE_PREFIX = "batch-name."  # An empty, permanent table for each batch that can expire.
_REGISTRY = "batches"


async def list_batch_names(logs: RunLogs) -> list[str]:
    """Return the names of all batches, oldest first. Like run ids, they are not encrypted."""
    return (await _read_registry(logs))[1]


async def _read_registry(logs: RunLogs) -> tuple[bytes, list[str]]:
    """Return the registry's version and names."""
    version, [names] = await logs.store.read_table(_REGISTRY, ["names"])
    return version, (names or b"").decode().split()


async def reserve(logs: RunLogs, name: str) -> None:
    """Keep a name from being used again after its batch has expired."""
    await logs.store.write_table(TOMBSTONE_PREFIX + name, b"", b"used", {})


async def register(logs: RunLogs, new: str | None) -> None:
    """Add a name to the list of batches, and remove the names of deleted and expired batches."""
    while True:
        version, names = await _read_registry(logs)
        kept = [
            name
            for name in names
            if name == new or (await logs.store.read_table(BATCH_TABLE_PREFIX + name, []))[0]
        ]
        for name in set(names) - set(kept):
            await logs.store.delete_table(BATCH_BUDGET_PREFIX + name)
        kept += [] if new is None or new in names else [new]
        # Write the list even if it is unchanged, so that a concurrent removal of the new name
        # conflicts.
        if await logs.store.write_table(
            _REGISTRY, version, secrets.token_bytes(12), {"names": " ".join(kept).encode()}
        ):
            return
