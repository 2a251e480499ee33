"""The stopping of child runs, after a blame or when their step no longer waits for them.

A stopped child is a cancelled run whose ledger rejects new effects. It keeps its calls, answers and
approvals, and continues if a step requests it again.

The ledger is changed before the run is cancelled, because a cancellation needs a live owner and may
arrive late. A step that returns also stops the children that it has left running, because
`task.cancel()` need not be awaited, and `gather` cancels nothing.
"""

import asyncio
import contextlib
from collections.abc import Collection

from agentraft_ray._core.log.commands import (
    cancel_command,
    end_unattended,
    has_other_parent,
    push,
)
from agentraft_ray._core.log.lease import Owner
from agentraft_ray._core.log.lineage import forbid_effects, is_superseded
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.rules.run import EFFECT_GRACE_S
from agentraft_ray.errors import RunExpired, RunNotFound

_POLL_S = 0.05
_LEASE_TTL_S = 10.0
# A child's owner waits for its effects in flight, and then needs time to record its end.
_MAX_WAIT_S = EFFECT_GRACE_S + 5.0


async def stop_children(
    logs: RunLogs, parent: str, children: Collection[str], position: int
) -> None:
    """Stop child runs and their descendants, and wait for their effects in flight.

    Args:
        logs: The store and its cipher.
        parent: The run that no longer waits for the children.
        children: Their run ids. A child need not exist yet.
        position: A length of the parent's log that covers its requests of these children.

    Raises:
        StoreError: The store cannot be read or written.
    """
    if children and await is_superseded(logs, parent):  # Its fork decides on shared children.
        children = [child for child in children if not await _is_shared(logs, child, parent)]
    if not children:
        return
    await asyncio.gather(*(forbid_effects(logs, child, parent, position) for child in children))
    deadline = asyncio.get_running_loop().time() + _MAX_WAIT_S
    async with Owner(logs.store, _LEASE_TTL_S, "client-") as owner:
        await asyncio.gather(*(_end(logs, owner.id, child, deadline) for child in children))


async def _is_shared(logs: RunLogs, child: str, parent: str) -> bool:
    with contextlib.suppress(RunNotFound, RunExpired):
        return await has_other_parent(logs, child, parent)
    return False


async def _end(logs: RunLogs, owner: str, run_id: str, deadline: float) -> None:
    """Cancel a run and its descendants, and wait until they end or the deadline has passed."""
    with contextlib.suppress(RunNotFound, RunExpired):
        await push(logs, run_id, cancel_command(by_parent=True), wakes_parent=False)
        while not await end_unattended(logs, owner, run_id, poll_s=_POLL_S):
            if asyncio.get_running_loop().time() >= deadline:
                break
            await asyncio.sleep(_POLL_S)
        children = (await logs.fold(run_id)).children
        await asyncio.gather(*(_end(logs, owner, child, deadline) for child in children))
