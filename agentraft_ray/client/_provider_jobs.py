"""The access to a batch's jobs at their providers, also from a process without the pipeline.

A command without the pipeline, such as `agentraft batch cancel`, takes the provider's key from the
environment.
"""

import asyncio
import contextlib
import itertools
import logging
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from urllib.parse import urlsplit

from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.jobs import StoredJob
from agentraft_ray._providers import ProviderConfig
from agentraft_ray._providers.jobs import JobApi, JobClients
from agentraft_ray._providers.registry import server_address
from agentraft_ray._util.display import format_count

_log = logging.getLogger("agentraft_ray")

CANCEL_TIMEOUT_S = 20.0
"""The time for which a command waits until its cancelled jobs have ended."""

# OpenAI takes up to ten minutes to cancel a job, and writes its replies to a file at the end.
_DISCARD_TIMEOUT_S = 660.0
_POLL_S = 2.0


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
    name = job.id or f"with {format_count(job.size, 'request')}"
    return f"job {name} of {job.provider}:{job.model}"


def copies_in_jobs(batch: str, head: Head) -> Iterator[str]:
    """Describe the jobs that may hold an erased row of a batch that remains."""
    for job in head.jobs.values():
        yield (
            f"Any request and reply in the {name_of(job)}. The next run of batch {batch} drops "
            "the reply, and deletes the provider's copies."
        )


async def discard_jobs(
    jobs: Mapping[str, StoredJob], known: Sequence[ProviderConfig] = ()
) -> dict[str, str]:
    """Cancel jobs and delete their copies. Return a note for each job that remains, by token."""
    async with contextlib.aclosing(JobClients()) as clients:
        notes = await asyncio.gather(*map(partial(_discard, clients, jobs, known), jobs))
    return {token: note for token, note in zip(jobs, notes, strict=True) if note}


async def _discard(
    clients: JobClients, jobs: Mapping[str, StoredJob], known: Sequence[ProviderConfig], token: str
) -> str:
    job = jobs[token]
    files: set[str] = set()
    work = partial(_cancel_and_delete, jobs, token, files)
    try:
        async with asyncio.timeout(_DISCARD_TIMEOUT_S):
            await clients.call(config_for(job, known), work)
    except Exception as error:  # noqa: BLE001 - an SDK may raise anything
        problem = "it has not ended yet" if type(error) is TimeoutError else type(error).__name__
        copies = "its files" if job.provider == "openai" else "it"
        if files:
            copies = f"{', '.join(sorted(files))} and any further files that the job writes"
        return f"The {name_of(job)} ({problem}). Cancel it at the provider, and delete {copies}."
    return ""


async def _cancel_and_delete(
    jobs: Mapping[str, StoredJob], token: str, files: set[str], api: JobApi
) -> None:
    """Remove a job from its provider, and add the ids of its files to `files` on the way."""
    job = jobs[token]
    job_id = job.id
    if not job_id:
        others = [other.id for other in jobs.values()]
        job_id, is_final = await api.find(token, job.size, job.created_at, others)
        if not is_final:
            raise TimeoutError
    if job_id:
        with contextlib.suppress(Exception):  # It may have ended, or been cancelled before.
            await api.cancel(job_id)
        for polls in itertools.count():
            progress = await api.progress(job_id)
            files.update(progress.files)
            if progress.stage in ("ended", "refused"):
                break
            if polls == 1:
                _log.warning(
                    "Waiting up to %d minutes for the cancelled %s to end, to delete its copies.",
                    _DISCARD_TIMEOUT_S // 60,
                    name_of(job),
                )
            await asyncio.sleep(_POLL_S)
    await api.delete(job_id, token)
