"""The cancellation of the jobs that no row awaits any longer.

A job is cancelled once all its rows were cancelled, changed or deleted. If it takes over 20 seconds
to end, the next `cancel` or `run` of the batch books it.

After a change of the prompt or the model, the next run or retry cancels the job, and books its
finished requests. The reply of a cancelled row is booked and dropped, and a retry buys another.
"""

import asyncio
import contextlib
import logging
from collections.abc import Sequence

from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._core.log.lease import Owner
from agentraft_ray._providers import ProviderConfig
from agentraft_ray.batch._jobs import collector
from agentraft_ray.batch._jobs.faults import JobsStoppedError
from agentraft_ray.batch._jobs.ledger import JobLedger
from agentraft_ray.client import Client, _provider_jobs

_log = logging.getLogger("agentraft_ray")


async def cancel_unwanted(
    client: Client, table: BatchTable, servers: Sequence[ProviderConfig]
) -> None:
    """Cancel and book such jobs, or let the batch's driver do so. Warn about any that remain."""
    if not _list_unwanted_jobs(await table.head()):
        return
    timeout_s = _provider_jobs.CANCEL_TIMEOUT_S
    async with Owner(client.store, client.lease_ttl_s, "batch-jobs-") as owner:
        ledger = JobLedger(client.logs, table, owner.id)
        jobs = collector.JobCollector(ledger, servers, timeout_s)
        with contextlib.suppress(TimeoutError, JobsStoppedError):
            async with contextlib.aclosing(jobs.clients), asyncio.timeout(timeout_s):
                while not await ledger.acquire():
                    if not _list_unwanted_jobs(await table.head()):
                        return
                    await asyncio.sleep(collector.TICK_S)
                await jobs.advance_until(
                    lambda head: not _list_unwanted_jobs(head), may_pause=False
                )
    head = await table.head()
    for job in map(head.jobs.__getitem__, _list_unwanted_jobs(head)):
        _log.warning(
            "Batch %s: The %s %s. Cancel the batch again later, with the provider's key, to book "
            "the job's cost and delete its copies.",
            table.name,
            _provider_jobs.name_of(job),
            "is cancelled, but has not ended" if job.state == "cancelled" else "is not cancelled",
        )


def _list_unwanted_jobs(head: Head) -> list[str]:
    return [token for token in head.jobs if token not in head.awaited]
