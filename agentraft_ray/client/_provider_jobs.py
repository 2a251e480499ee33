"""The access to a batch's jobs at their providers, also from a process without the pipeline."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator, Sequence
from functools import partial
from urllib.parse import urlsplit

from agentraft_ray._providers import ProviderConfig
from agentraft_ray._providers.jobs import JobApi, JobClients
from agentraft_ray._providers.registry import server_address
from agentraft_ray.checkpoint._batches.jobs import StoredJob
from agentraft_ray.checkpoint._batches.table import Head

__all__ = [
    "CANCEL_TIMEOUT_S",
    "config_for",
    "copies_in_jobs",
    "discard_jobs",
    "name_of",
    "stored_url",
]

CANCEL_TIMEOUT_S = 20.0
"""The time for which a command waits until its cancelled jobs have ended."""

_POLL_S = 1.0


def stored_url(config: ProviderConfig) -> str | None:
    """Return the `StoredJob.url` of a server."""
    url = config.base_url
    return f"{urlsplit(url).scheme}://{server_address(url)}" if url else None


def config_for(job: StoredJob, known: Sequence[ProviderConfig]) -> ProviderConfig:
    """Return the settings for a job's server, with the key from `known` or the environment."""
    same_server = [it for it in known if (it.provider, stored_url(it)) == (job.provider, job.url)]
    same_server.sort(key=lambda it: it.model != job.model)
    if not same_server:
        return ProviderConfig(job.provider, job.model, base_url=job.url)
    found = same_server[0]
    return ProviderConfig(job.provider, job.model, found.api_key, None, found.base_url)


def name_of(job: StoredJob) -> str:
    """Return the words by which a user can find a job at its provider."""
    return f"job {job.id or f'with {job.size:,} requests'} of {job.provider}:{job.model}"


def copies_in_jobs(batch: str, head: Head) -> Iterator[str]:
    """Describe the jobs that may hold an erased row of a batch that remains."""
    for job in head.jobs.values():
        yield (
            f"Any request and reply in the {name_of(job)}. The next run of batch {batch} drops "
            "the reply, and deletes the provider's copies."
        )


async def discard_jobs(head: Head, known: Sequence[ProviderConfig] = ()) -> list[str]:
    """Cancel all jobs of a batch, delete their copies, and describe the jobs that remain."""
    async with contextlib.aclosing(JobClients()) as clients:
        notes = await asyncio.gather(*map(partial(_discard, clients, head, known), head.jobs))
    return [note for note in notes if note]


async def _discard(
    clients: JobClients, head: Head, known: Sequence[ProviderConfig], token: str
) -> str:
    job = head.jobs[token]
    try:
        async with asyncio.timeout(CANCEL_TIMEOUT_S):
            await clients.call(config_for(job, known), partial(_cancel_and_delete, head, token))
    except Exception as error:  # noqa: BLE001 - an SDK may raise anything
        problem = "it has not ended yet" if type(error) is TimeoutError else type(error).__name__
        return f"The {name_of(job)} ({problem}). Cancel and delete it at the provider."
    return ""


async def _cancel_and_delete(head: Head, token: str, api: JobApi) -> None:
    job = head.jobs[token]
    job_id = job.id
    if not job_id:
        others = [other.id for other in head.jobs.values()]
        job_id, is_final = await api.find(token, job.size, job.created_at, others)
        if not is_final:
            raise TimeoutError
    if job_id:
        with contextlib.suppress(Exception):  # It may have ended, or been cancelled before.
            await api.cancel(job_id)
        while (await api.progress(job_id)).stage not in ("ended", "refused"):  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
    await api.delete(job_id, token)
