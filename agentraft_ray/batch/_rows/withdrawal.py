"""The inbox items of a row that has left the input, or has returned.

A row that has left is withdrawn instead of cancelled, so that one faulty dump does not cost the
waiting outputs and approvals. No coordinator claims its run, because a step may act without
declaring an effect.

Only questions about effects can be answered in a withdrawn run, and its children are not resumed
either. A step that is already running may end, but starts no effect. The run does not expire with
the batch. It stays in the store until the row returns, is retried by id or is cancelled, or until
the batch is deleted. Rows never leave through `partial_input` or blocks, but can return through
them.
"""

import contextlib

from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.log.wait_index import index_entries
from agentraft_ray._core.protocol.state.waits import wait_entries
from agentraft_ray.client._decisions import RunDecisions
from agentraft_ray.errors import LogCorrupted, RunExpired, RunNotFound


async def update_inbox(logs: RunLogs, run_id: str) -> None:
    """List exactly those waits of a run and its descendants that a reviewer can decide."""
    with contextlib.suppress(RunNotFound, RunExpired, LogCorrupted):
        run = await RunDecisions.read(logs, run_id)
        shown = {wait.entry(run.state) for wait in run.undecided_waits()}
        hidden = set(wait_entries(run.state)) - shown
        await logs.store.relist_waits(index_entries(logs.cipher, run_id, shown))
        await logs.store.unlist_waits(index_entries(logs.cipher, run_id, hidden, all_keys=True))
        for child in run.state.children:
            await update_inbox(logs, child)
