"""A step's side of the rule that only one run of a lineage may start effects.

See `agentraft_ray.checkpoint._log.lineage` for the protocol.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from agentraft_ray._protocol.messages import InnerCall, LedgerView, Replay
from agentraft_ray._worker.journal.execution import Execution


class LineageFence:
    """The right of one execution of a step to start effects. Used on the host's event loop."""

    def __init__(self, execution: Execution) -> None:
        self._execution = execution
        self._view: LedgerView | None = None
        self._lock = asyncio.Lock()

    async def enter(self, on_update: Callable[[Replay], None]) -> LedgerView:
        """Copy the effects of the lineage to this run, unless that was done in the current term.

        `on_update` receives the history of the step with these effects.
        """
        execution = self._execution
        async with self._lock:
            if self._view is None:
                view = await self._read(reads_logs=True) or await execution.stop()
                if view.term:
                    event = InnerCall(b"", "call", "began", "", b"", inherited=view.missing)
                    replay = (await execution.request(event)).replay
                    assert replay is not None
                    on_update(replay)
                self._view = view
            return self._view

    async def confirm(self, view: LedgerView) -> bool:
        """Return True if a result of `enter` still holds. Call this after recording the start."""
        now = await self._read(reads_logs=False)
        if now is not None and now.term == view.term and not now.replaced_by:
            return True
        if self._view is view:
            self._view = None
        return False

    async def _read(self, *, reads_logs: bool) -> LedgerView | None:
        try:
            return await self._execution.recorder.ledger(reads_logs=reads_logs)
        except Exception as error:  # noqa: BLE001 - step code must not mistake this for a failure of its call
            self._execution.abort(error)
            return None
