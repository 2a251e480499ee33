"""Follows a batch's jobs at their providers, until their copies are deleted.

If the process is killed while it submits a job, the next run finds the job. On Anthropic, it must
first wait for recent jobs of the same size to end.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from functools import partial

from agentraft_ray._batch_table.counters import NOTHING, Amount
from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.jobs import StoredJob
from agentraft_ray._batch_table.table import CHUNK_ROWS
from agentraft_ray._providers import Completion, ProviderConfig, StopReason
from agentraft_ray._providers.estimates import estimate_tokens
from agentraft_ray._providers.jobs import (
    JobApi,
    JobClients,
    JobProgress,
    is_not_found,
    select_pricing,
)
from agentraft_ray._providers.prices import PriceTable, load_catalogue, warn_unpriced
from agentraft_ray.batch._jobs.faults import (
    JobsStoppedError,
    Patience,
    is_transient,
    provider_fault,
)
from agentraft_ray.batch._jobs.ledger import JobLedger
from agentraft_ray.client._provider_jobs import config_for, name_of
from agentraft_ray.taxonomy import FREE, Cost

_log = logging.getLogger("agentraft_ray")

TICK_S = 0.5
"""The interval between reads of the batch's head, which shows pauses and cancellations."""

_MIN_POLL_S = 1.0
_MAX_POLL_S = 60.0
# A request to create a job may still be on its way when its sender is gone.
_CREATION_GRACE_S = 30.0


def line_id(token: str, position: int) -> str:
    """Return the id of a row's request in a job."""
    return f"{token}-{position}"


def _delay_after(waited_s: float) -> float:
    """Return the seconds until a provider is called again, which grow with the wait so far."""
    return min(_MAX_POLL_S, max(_MIN_POLL_S, waited_s / 10))


def price_reply(
    config: ProviderConfig, reply: Completion, prices: PriceTable, *, in_job: bool = True
) -> tuple[str | None, Cost]:
    """Return the text of a reply, or None if it is incomplete, and its cost."""
    text = reply.answer_text if reply.stop is StopReason.COMPLETE else None
    usage = reply.usage
    if not usage.input_tokens + usage.output_tokens:
        warn_unpriced(config.model, has_tokens=False)
        return text, Cost(max(1, estimate_tokens(reply.answer_text)), None).as_estimate()
    cost = select_pricing(config, prices, in_job=in_job).price(usage)
    if cost.usd is None:
        warn_unpriced(config.model, has_tokens=True)
    return text, cost


class JobCollector:
    """The poller of one batch's jobs. Its ledger must have been acquired.

    Args:
        servers: The settings of the pipeline's models, which have their keys.
        outage_timeout_s: The time after which an unavailable provider pauses the batch.

    Attributes:
        clients: The connections to the providers, which the caller must close.
        obsolete: The tokens of the jobs to cancel, although rows await them.
        refusals: The provider's message for each job that has exceeded its queue, by token.
        accepted: The tokens of the jobs that a provider has accepted while this object polled.
    """

    def __init__(
        self, ledger: JobLedger, servers: Sequence[ProviderConfig], outage_timeout_s: float
    ) -> None:
        self.clients = JobClients()
        self.obsolete: set[str] = set()
        self.refusals: dict[str, str] = {}
        self.accepted: set[str] = set()
        self._ledger = ledger
        self._servers = servers
        self._patience = Patience(outage_timeout_s)
        self._due_at: dict[str, float] = {}
        self._absent_since: dict[str, float] = {}

    async def advance_until(
        self, is_done: Callable[[Head], bool], *, may_pause: bool = True
    ) -> Head:
        """Advance the jobs until a condition holds. Raises JobsStoppedError at a pause."""
        while True:
            head = await self._ledger.table.head()
            if may_pause and head.pause is not None:
                raise JobsStoppedError
            if is_done(head):
                return head
            due = [token for token in head.jobs if self._is_due(token)]
            for token in due:
                await self._poll(token)
                await self._delete_if_collected(token)
            if not due:
                await asyncio.sleep(TICK_S)

    async def read_head_unless_paused(self) -> Head:
        """Return the batch's head, or raise JobsStoppedError if the batch is paused."""
        return await self.advance_until(lambda _: True)

    async def back_off(self, waited_s: float) -> None:
        """Advance the jobs until a call that has failed for so long should be repeated."""
        due_at = time.monotonic() + _delay_after(waited_s)
        await self.advance_until(lambda _: time.monotonic() >= due_at)

    def _is_due(self, token: str) -> bool:
        return time.monotonic() >= self._due_at.get(token, 0.0)

    async def _delete_if_collected(self, token: str) -> None:
        """Delete a job's copies before its rows start, and before a pause ends the run."""
        job = (await self._ledger.table.head()).jobs.get(token)
        if job is not None and not job.is_open and self._is_due(token):
            await self._poll(token)

    async def _poll(self, token: str) -> None:
        head = await self._ledger.table.head()
        job = head.jobs[token]
        config = config_for(job, self._servers)
        self._due_at[token] = time.monotonic() + _delay_after(time.time() - job.created_at)
        try:
            await self.clients.call(config, partial(self._advance, head, token))
        except Exception as error:  # noqa: BLE001 - an SDK may raise anything
            fault = provider_fault(error, config)
            # Only the user can give up a job that may have replies, by turning jobs off.
            if is_transient(fault) or (job.is_open and head.settings.provider_jobs):
                self._patience.tolerate(fault, f"read its {name_of(job)}")
            else:
                await self._abandon(token, job, is_gone=is_not_found(error))
        else:
            self._patience.reset()

    async def _abandon(self, token: str, job: StoredJob, *, is_gone: bool) -> None:
        name = self._ledger.table.name
        if job.is_open:
            message = "Batch %s gives up its %s, and books the job's highest expected cost."
            _log.warning(message, name, name_of(job))
            await self._ledger.collect(token, job.reserved)
        elif not is_gone:
            _log.warning("Batch %s cannot delete the copies of its %s.", name, name_of(job))
        await self._remove(token)

    async def _remove(self, token: str) -> None:
        await self._ledger.remove(token)
        self._due_at.pop(token, None)
        self._absent_since.pop(token, None)

    async def _advance(self, head: Head, token: str, api: JobApi) -> None:
        """Take one step in the life of a job. After any change, the next step is due at once."""
        job = head.jobs[token]
        if not job.is_open:
            await api.delete(job.id, token)
            await self._remove(token)
            return
        if job.id:
            await self._follow(head, token, api, await api.progress(job.id))
        else:
            await self._identify(head, token, api)
        if (await self._ledger.table.head()).jobs[token] != job:
            del self._due_at[token]

    async def _identify(self, head: Head, token: str, api: JobApi) -> None:
        job = head.jobs[token]
        others = [other.id for other in head.jobs.values()]
        absent_s = time.monotonic() - self._absent_since.setdefault(token, time.monotonic())
        found = await api.find(token, job.size, job.created_at, others)
        if found.id:
            await self._ledger.update(token, id=found.id)
        elif found.is_final and absent_s >= _CREATION_GRACE_S:
            await self._ledger.collect(token)

    async def _follow(self, head: Head, token: str, api: JobApi, progress: JobProgress) -> None:
        job = head.jobs[token]
        is_wanted = token in head.awaited and token not in self.obsolete
        if progress.stage == "refused" and job.state == "submitting":
            self.refusals[token] = progress.error
            await self._ledger.collect(token)
        elif progress.stage in ("ended", "refused"):
            self.accepted.add(token)
            await self._collect(head, token, api, progress.error if is_wanted else None)
        elif not is_wanted and job.state != "cancelled":
            self.accepted.add(token)
            await _cancel(api, job.id)
            await self._ledger.update(token, state="cancelled")
        elif progress.stage == "running" and job.state == "submitting":
            self.accepted.add(token)
            await self._ledger.update(token, state="running")

    async def _collect(self, head: Head, token: str, api: JobApi, error: str | None) -> None:
        """Store and book the replies of a job that has ended. See `JobLedger.collect`."""
        job = head.jobs[token]
        config = config_for(job, self._servers)
        prices = {job.model: job.price} if job.price else {}
        await load_catalogue()
        total = NOTHING
        invalid = 0
        replies: dict[int, tuple[str | None, Cost]] = {}
        async for line in api.results(job.id):
            if error == "":
                error = line.error
            if line.reply is None and not line.is_invalid:
                continue
            text, cost = price_reply(config, line.reply, prices) if line.reply else (None, FREE)
            total += Amount.of(cost)
            invalid += line.is_invalid
            if (position := _parse_position(line.id, token, head.size)) is not None:
                replies[position] = (text, cost)
            if len(replies) >= CHUNK_ROWS:
                await self._ledger.deliver(token, replies)
                replies = {}
        await self._ledger.deliver(token, replies)
        await self._ledger.collect(token, total, invalid=invalid, error=error)


def _parse_position(line: str, token: str, size: int) -> int | None:
    own, _, position = line.partition("-")
    is_valid = own == token and position.isdecimal() and int(position) < size
    return int(position) if is_valid else None


async def _cancel(api: JobApi, job_id: str) -> None:
    try:
        await api.cancel(job_id)
    except Exception:
        if (await api.progress(job_id)).stage != "ended":  # It may have ended a moment ago.
            raise
