"""The decisions whose undo period has not ended, or that nobody has sent to their runs since.

A run's inbox cannot give a command back, so these decisions wait in one value of the store.
"""

import msgspec
from msgspec.structs import replace

from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.log.stored_value import StoredValue
from agentraft_ray._core.log.wait_index import list_names
from agentraft_ray._core.protocol.data.command_types import (
    Answer,
    Approve,
    Deny,
    Edit,
    Pick,
    Release,
)
from agentraft_ray._core.protocol.data.messages import Amend, SendBack

TABLE_PREFIX = "review-held-"

DecisionCommand = Approve | Deny | Pick | Edit | Answer | Release | SendBack | Amend
"""The commands that a reviewer's decision can become."""


class PendingDecision(msgspec.Struct, frozen=True):
    """A decision that takes effect at `due_at`. Once it `is_final`, it cannot be undone."""

    run_id: str
    command: DecisionCommand
    due_at: float
    is_final: bool = False


_ByWait = dict[str, PendingDecision]


class PendingDecisions:
    """The pending decisions of a store, by the id of their wait."""

    def __init__(self, logs: RunLogs) -> None:
        table = TABLE_PREFIX + list_names(logs.cipher, "held")[0]
        self._stored = StoredValue(logs, table, "decisions", _ByWait)

    async def read(self) -> _ByWait:
        """Return all pending decisions."""
        return await self._stored.read() or {}

    async def add(self, pending: PendingDecision) -> PendingDecision:
        """Store a decision unless its wait has one, and return the wait's decision."""
        stored = await self._stored.change(
            lambda old: {pending.command.wait: pending, **(old or {})}
        )
        assert stored is not None
        return stored[pending.command.wait]

    async def finalize(self, pending: PendingDecision) -> PendingDecision | None:
        """Return a decision that can no longer be undone, or None if it is gone."""
        final = replace(pending, is_final=True)
        wait_id = pending.command.wait
        await self._swap(pending, {wait_id: final})
        return final if (await self.read()).get(wait_id) == final else None

    async def remove(self, pending: PendingDecision) -> bool:
        """Remove a decision, or return False if it has changed."""
        return await self._swap(pending, {})

    async def _swap(self, pending: PendingDecision, new: _ByWait) -> bool:
        def change(old: _ByWait | None) -> _ByWait | None:
            return old | new if old and old.pop(pending.command.wait, None) == pending else None

        return await self._stored.change(change) is not None
