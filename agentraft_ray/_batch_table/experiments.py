"""The experiments of a batch, each of which is stored as a batch of its own."""

import contextlib

from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.registry import list_batch_names
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._util.identity import experiment_prefix
from agentraft_ray.errors import BatchNotFound


async def read_experiments(logs: RunLogs, batch: str, head: Head | None = None) -> dict[str, Head]:
    """Return the heads of a batch's experiments by name, oldest first.

    Without the batch's `head`, this includes the probes of its diagnoses, and the experiments of
    an expired batch with the same name.
    """
    found = {}
    for name in await list_batch_names(logs):
        if name.startswith(experiment_prefix(batch)):
            with contextlib.suppress(BatchNotFound):
                found[name] = await BatchTable(logs, name).head()
    if head is None:
        return found
    return {
        name: own
        for name, own in found.items()
        if own.salt == head.salt and not (own.origin and own.origin.has_probes)
    }
