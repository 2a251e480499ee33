"""The stored state of a handover. `_handover` has its protocol."""

from __future__ import annotations

import msgspec

from agentraft_ray._engine.definitions import Definition
from agentraft_ray.batch._table import Head
from agentraft_ray.checkpoint._log.run_log import RunLogs
from agentraft_ray.checkpoint._log.stored_value import StoredValue

QUEUE_TABLE_PREFIX = "input."


class Handover(msgspec.Struct, frozen=True):
    """A request that a deployment runs a batch.

    Attributes:
        id: The lease of the submitting program.
        deployment: The name of the deployment.
        lease: The lease of that deployment.
        version: The id of the `PipelineVersion` that was planned.
        definition: The pipeline's import paths, or None if some part has none.
        queue: The writer of the `InputQueue`, which may be an earlier program.
        driver: The name of the actor that the controller has chosen.
        error: Why the deployment stopped early, or "".
    """

    id: str
    deployment: str
    lease: str
    version: str
    definition: Definition | None
    queue: str
    driver: str = ""
    has_ended: bool = False
    error: str = ""


class HandoverRecord:
    """The stored handover of one batch."""

    def __init__(self, logs: RunLogs, batch: str) -> None:
        self._logs, self._batch = logs, batch
        self._value = StoredValue(logs, f"handover.{batch}", "value", Handover)

    async def open(self) -> Handover | None:
        """Return the handover unless it has ended. Its deployment may be lost."""
        found = await self._value.read()
        return None if found is None or found.has_ended else found

    async def is_live(self) -> bool:
        """Return True if a running deployment is responsible for the batch."""
        found = await self.open()
        return found is not None and await self._logs.store.lease_alive(found.lease)

    async def is_driven(self, head: Head) -> bool:
        """Return True if any process or deployment is running the batch."""
        for owner in reversed(head.drivers):
            if await self._logs.store.lease_alive(owner):
                return True
        return await self.is_live()

    async def delete(self) -> None:
        """Delete the handover and its rows."""
        if found := await self._value.read():
            await self._logs.store.delete_table(QUEUE_TABLE_PREFIX + found.queue)
            await self._value.delete()
