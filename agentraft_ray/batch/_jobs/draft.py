"""The requests of a job that is not submitted yet, and their submission."""

import contextlib
import secrets
import time
from functools import partial
from http import HTTPStatus
from typing import Literal, NamedTuple

from agentraft_ray._batch_table.counters import NOTHING, Amount
from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.jobs import StoredJob
from agentraft_ray._core.protocol.data.messages import PrepaidReply
from agentraft_ray._providers.jobs import JobApi
from agentraft_ray._providers.prices import PriceTable, own_price
from agentraft_ray.batch._jobs.collector import JobCollector, line_id
from agentraft_ray.batch._jobs.faults import Patience, provider_fault
from agentraft_ray.batch._jobs.ledger import JobLedger
from agentraft_ray.batch._jobs.scratch import ScratchList
from agentraft_ray.batch._jobs.steps import FirstRequest
from agentraft_ray.client._provider_jobs import stored_url
from agentraft_ray.errors import StoreUnavailable
from agentraft_ray.taxonomy import FaultKind, VerifierFault

# The providers accept several times as much, but a job is in memory while it is uploaded.
_MAX_REQUESTS = 10_000
_MAX_BYTES = 50_000_000
_TOKEN_BYTES = 8
_FIRST_GROWTH = 2


class Order(NamedTuple):
    """One row's request. `quote` is its highest expected cost."""

    position: int
    digest: bytes
    quote: Amount


class _Refusal(NamedTuple):
    """The reason why a provider has not taken a job."""

    kind: Literal["size", "queue", "fault"]
    fault: VerifierFault


class JobDraft:
    """The next job for one sample of one step.

    Attributes:
        has_queued: Whether a job has had to wait for the provider's queue. The caller resets it.
    """

    def __init__(
        self,
        request: FirstRequest,
        bodies: ScratchList,
        ledger: JobLedger,
        collector: JobCollector,
        prices: PriceTable,
        outage_timeout_s: float,
    ) -> None:
        self.has_queued = False
        self._request = request
        self._bodies = bodies
        self._ledger = ledger
        self._collector = collector
        self._prices = prices
        self._patience = Patience(outage_timeout_s)
        self._orders: list[Order] = []
        self._max_requests = _MAX_REQUESTS
        self._growth = _FIRST_GROWTH

    def __len__(self) -> int:
        return len(self._orders)

    def has_room_for(self, body: bytes) -> bool:
        """Return False if the draft must be submitted before it takes this request."""
        is_full = len(self) >= self._max_requests
        return not (is_full or (self._orders and self._bodies.size_bytes + len(body) > _MAX_BYTES))

    def add(self, order: Order, body: bytes) -> None:
        self._orders.append(order)
        self._bodies.append(body)

    def clear(self) -> None:
        self._orders = []
        self._bodies.clear()

    async def submit(self) -> None:
        """Submit all requests, in smaller jobs if necessary. Raises JobsStoppedError."""
        start = 0
        while start < len(self):
            numbers = range(start, min(len(self), start + self._max_requests))
            running = _running(await self._ledger.table.head(), self._request.config.provider)
            if (refusal := await self._try(numbers)) is None:
                start = numbers.stop
                self._patience.reset()
                self._grow()
            else:
                self._growth = _FIRST_GROWTH
                await self._recover(refusal, len(numbers), running)
        self.clear()

    def _grow(self) -> None:
        """Raise the size of jobs, and do so faster after each success in a row.

        A queue that is always small then refuses few uploads, and a queue that another job had
        filled costs few small jobs, each of which waits for its validation.
        """
        self._max_requests = min(_MAX_REQUESTS, self._growth * self._max_requests)
        self._growth = min(_MAX_REQUESTS, self._growth**2)

    async def _recover(self, refusal: _Refusal, size: int, running: int) -> None:
        """Wait for one of the `running` jobs or for the provider, or halve the size of jobs."""
        config = self._request.config
        if refusal.kind == "queue" and running:
            self.has_queued = True
            await self._collector.advance_until(
                lambda head: _running(head, config.provider) < running
            )
        elif refusal.kind != "fault" and size > 1:
            self._max_requests = size // 2
        else:
            if running and refusal.fault.kind is FaultKind.RATE_LIMITED:
                self._patience.reset()  # Anthropic reports a full queue in this way.
            self._patience.tolerate(refusal.fault, f"submit a job to {config.endpoint}")
            await self._collector.back_off(self._patience.waited_s)

    async def _try(self, numbers: range) -> _Refusal | None:
        """Create one job, and wait until it is known whether the provider has taken it."""
        config = self._request.config
        collector = self._collector
        await collector.read_head_unless_paused()
        token = await self._record(numbers)
        lines = ((line_id(token, self._orders[at].position), self._bodies[at]) for at in numbers)
        fault = VerifierFault(FaultKind.SERVER_ERROR, "The job was not created.", config.endpoint)
        try:
            job_id = await collector.clients.call(config, lambda api: api.create(token, lines))
        except Exception as error:  # noqa: BLE001 - an SDK may raise anything
            fault = provider_fault(error, config)
            if _is_rejection(fault):
                await self._ledger.collect(token)
        else:
            await self._note_id(token, job_id)
        await collector.advance_until(
            lambda head: token in collector.accepted or token not in head.jobs
        )
        if token in collector.accepted:
            return None
        if (message := collector.refusals.pop(token, None)) is not None:
            full = VerifierFault(FaultKind.RATE_LIMITED, message, config.endpoint)
            return _Refusal("queue", full)
        return _Refusal("size" if fault.kind is FaultKind.TOO_LONG else "fault", fault)

    async def _record(self, numbers: range) -> str:
        request = self._request
        config = request.config
        orders = self._orders[numbers.start : numbers.stop]
        job = StoredJob(
            provider=config.provider,
            model=config.model,
            url=stored_url(config),
            source=request.source,
            size=len(orders),
            created_at=time.time(),
            reserved=sum((order.quote for order in orders), NOTHING),
            price=own_price(config.provider, [config.model], self._prices),
        )
        replies = {
            order.position: PrepaidReply(
                request.step, request.sample, order.digest, source=request.source
            )
            for order in orders
        }
        token = secrets.token_hex(_TOKEN_BYTES)
        await self._ledger.add(token, job, replies)
        return token

    async def _note_id(self, token: str, job_id: str) -> None:
        try:
            await self._ledger.update(token, id=job_id)
        except StoreUnavailable:
            # This process has stalled, and its successor may have concluded that no job exists.
            if token not in (await self._ledger.table.head()).jobs:
                with contextlib.suppress(Exception):
                    await self._collector.clients.call(
                        self._request.config, partial(_cancel, job_id)
                    )
            raise


async def _cancel(job_id: str, api: JobApi) -> None:
    await api.cancel(job_id)


def _is_rejection(fault: VerifierFault) -> bool:
    """Return whether a fault proves that no job was created."""
    status = fault.status or HTTPStatus.REQUEST_TIMEOUT
    return status < HTTPStatus.INTERNAL_SERVER_ERROR and status != HTTPStatus.REQUEST_TIMEOUT


def _running(head: Head, provider: str) -> int:
    return sum(job.is_open and job.provider == provider for job in head.jobs.values())
