"""The changes that jobs make to a batch's table. Each one is safe to repeat after a crash.

A reply is paid for when it reaches its row, and a job's other replies when the job is collected.
Until then, the job holds a reserve. Runs add only the `Cost.live` part of their spending.
"""

import itertools
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from msgspec.structs import replace

from agentraft_ray._batch_table.counters import NOTHING, Amount
from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.jobs import StoredJob
from agentraft_ray._batch_table.table import CHUNK_ROWS, BatchTable, Transaction
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.data.messages import PrepaidReply
from agentraft_ray._util.display import format_count
from agentraft_ray.batch._rows.limits import pause, publish_budget
from agentraft_ray.errors import StoreUnavailable
from agentraft_ray.taxonomy import Cost

_MAX_MISSING = 0.1  # The share of a job's replies that may be requested live without a pause.
_TAKEN_OVER = "Another process has taken over the jobs of this batch. Run the batch again."


class JobLedger:
    """The writer of one batch's jobs and prepaid replies.

    Args:
        owner: The id of this process's lease. Only one process at a time may write.
    """

    def __init__(self, logs: RunLogs, table: BatchTable, owner: str) -> None:
        self.table = table
        self._logs = logs
        self._owner = owner

    async def acquire(self) -> bool:
        """Become the writer, or return False while another process is alive and the writer."""
        former = (await self.table.head()).job_owner
        if former not in ("", self._owner) and await self._logs.store.lease_alive(former):
            return False

        def take(head: Head) -> None:
            if head.job_owner == former:
                head.job_owner = self._owner

        return (await self.table.change_head(take)).job_owner == self._owner

    async def _write(
        self, change: Callable[[Transaction], None], positions: Sequence[int] = ()
    ) -> None:
        async def work(transaction: Transaction) -> None:
            if transaction.head.job_owner != self._owner:
                raise StoreUnavailable(_TAKEN_OVER)
            change(transaction)

        await self.table.transact(work, positions)

    async def add(self, token: str, job: StoredJob, orders: Mapping[int, PrepaidReply]) -> None:
        """Record a job that is about to be created, and the reply that each position awaits."""

        def add_job(transaction: Transaction) -> None:
            head = transaction.head
            if token not in head.jobs:
                head.jobs = head.jobs | {token: job}
                head.charged += job.reserved
                head.prepaid += job.reserved

        def add_orders(positions: Sequence[int], transaction: Transaction) -> None:
            for position in positions:
                entry = transaction.get(position)
                if entry.status == "pending":
                    transaction.put(_with_reply(entry, replace(orders[position], job=token)))

        await self._write(add_job)
        await publish_budget(self._logs, self.table)
        remaining = iter(orders)
        while positions := list(itertools.islice(remaining, CHUNK_ROWS)):
            await self._write(partial(add_orders, positions), positions)

    async def update(self, token: str, **fields: Any) -> None:
        """Set the id or the state of a job."""
        await self._write(lambda transaction: _change_job(transaction.head, token, **fields))

    async def deliver(self, token: str, replies: Mapping[int, tuple[str | None, Cost]]) -> None:
        """Give the text and cost of a job's replies to the rows that await them, by position."""

        def deliver(transaction: Transaction) -> None:
            booked = transaction.head.jobs[token].booked
            for position, (text, cost) in replies.items():
                entry = transaction.get(position)
                for order in (reply for reply in entry.replies if reply.job == token):
                    _pay(transaction, entry, replace(order, job="", text=text, cost=cost))
                    booked += Amount.of(cost)
            _change_job(transaction.head, token, booked=booked)

        await self._write(deliver, list(replies))

    async def deliver_live(self, position: int, reply: PrepaidReply) -> None:
        """Give a row a reply that the driver has requested live."""

        def deliver(transaction: Transaction) -> None:
            entry = transaction.get(position)
            if reply not in entry.replies:
                _pay(transaction, entry, reply)

        await self._write(deliver, [position])
        await publish_budget(self._logs, self.table)

    async def collect(
        self, token: str, total: Amount = NOTHING, *, invalid: int = 0, error: str | None = None
    ) -> None:
        """Replace a job's reserve with its bill.

        Args:
            token: The job.
            total: The cost of all replies, including those that no row has received.
            invalid: The number of requests that the provider has rejected.
            error: The provider's reason for a missing reply. If it is None, missing replies are
                expected. Otherwise, too many of them pause the batch.
        """

        def collect(transaction: Transaction) -> None:
            head = transaction.head
            job = head.jobs[token]
            if not job.is_open:
                return
            unused = total - job.booked
            head.cost += unused
            head.charged = head.charged + unused - job.reserved
            head.prepaid = head.prepaid + unused - job.reserved
            _change_job(head, token, state="collected")
            missing = head.awaited.get(token, 0)
            if error is not None and missing + invalid > _MAX_MISSING * job.size:
                pause(head, "blocked", _missing_replies(job, missing, invalid), error)

        await self._write(collect)
        await publish_budget(self._logs, self.table)

    async def remove(self, token: str) -> None:
        """Forget a job that was collected."""

        def remove(transaction: Transaction) -> None:
            head = transaction.head
            head.jobs = {other: job for other, job in head.jobs.items() if other != token}

        await self._write(remove)

    async def withdraw(self, outdated: Mapping[int, set[bytes]]) -> None:
        """Remove the replies with these digests from their rows. Their cost stays."""

        def withdraw(transaction: Transaction) -> None:
            for position, digests in outdated.items():
                entry = transaction.get(position)
                kept = tuple(reply for reply in entry.replies if reply.digest not in digests)
                transaction.put(replace(entry, replies=kept))

        if outdated:
            await self._write(withdraw, list(outdated))


def _change_job(head: Head, token: str, **fields: Any) -> None:
    head.jobs = head.jobs | {token: replace(head.jobs[token], **fields)}


def _with_reply(entry: Entry, new: PrepaidReply) -> Entry:
    others = (
        reply for reply in entry.replies if (reply.step, reply.sample) != (new.step, new.sample)
    )
    return replace(entry, replies=(*others, new))


def _pay(transaction: Transaction, entry: Entry, reply: PrepaidReply) -> None:
    paid = Amount.of(reply.cost)
    transaction.head.prepaid += paid
    transaction.put(
        replace(
            _with_reply(entry, reply),
            cost=entry.cost + paid,
            charged=entry.charged + paid,
            prepaid=entry.prepaid + paid,
        )
    )


def _missing_replies(job: StoredJob, missing: int, invalid: int) -> str:
    answered = job.size - missing - invalid
    sentences = [
        f"The job {job.id} has answered only {answered:,} of {format_count(job.size, 'request')}."
    ]
    if missing:
        sentences.append(
            f"Run the batch again to submit the {format_count(missing, 'missing request')}."
        )
    if invalid:
        sentences.append(
            f"The next run sends the {format_count(invalid, 'rejected request')} live."
        )
    if not answered:
        sentences.append(
            "If the model is unavailable in jobs, run the batch with provider_jobs=False "
            "(--no-provider-jobs)."
        )
    return " ".join(sentences)
