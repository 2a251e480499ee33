"""Bulk decisions, which `AsyncBatch` and the HTTP API apply to the waits of selected rows."""

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._core.protocol.data.waits import Wait, with_culprit
from agentraft_ray._core.protocol.state.waits import find_wait
from agentraft_ray._util.verdicts import COULD_NOT_RUN
from agentraft_ray.batch._results import RowStatus
from agentraft_ray.batch._rows.outcomes import refresh, refresh_rows
from agentraft_ray.batch._rows.selection import Selection
from agentraft_ray.client import Client, Decision, WaitView
from agentraft_ray.errors import AgentRaftError, StoreError, WaitEnded

_log = logging.getLogger("agentraft_ray")

REVIEWABLE: tuple[RowStatus, ...] = ("waiting", "failed")
"""The statuses of the rows that may await a decision."""

_MAX_DECISIONS = 32  # The number of concurrent approvals or cancellations.


@dataclass(frozen=True, kw_only=True)
class BulkReview:
    """One decision for the waits of many rows.

    Attributes:
        client: The client that reads the waits.
        template: The decision, without a run or a wait.
        is_by_cause: Whether the rows were selected by their cause.
        send: Authorizes and delivers a decision. It raises AgentRaftError if the wait remains.
    """

    client: Client
    template: Decision
    is_by_cause: bool
    send: Callable[[Decision], Awaitable[object]]

    async def find_waits(self, entry: Entry, run_id: str) -> list[WaitView]:
        """Return the waits of a row that the decision covers."""
        if self.template.kind == "answer":
            waits = await self.client.waits(run_id)
            return [
                wait for wait in waits if wait.culprit and entry.cause.endswith(f"({wait.culprit})")
            ]
        return await find_bulk_waits(self.client, run_id, entry.cause if self.is_by_cause else None)

    async def decide(self, wait: WaitView) -> AgentRaftError | None:
        """Decide one wait, or return the error for which it is skipped. Raises StoreError."""
        if self.template.kind == "accept" and wait.cause == "rejected" and not self.is_by_cause:
            # A note alone must not accept findings that nobody has seen.
            return AgentRaftError(
                "The output has not passed verification. Select it by its cause, and give a reason."
            )
        try:
            await self.send(replace(self.template, run_id=wait.run_id, wait_id=wait.id))
        except StoreError:
            raise
        except AgentRaftError as error:
            return error
        return None


async def review_rows(
    client: Client, selection: Selection, template: Decision, step: str | None
) -> int:
    """Decide the waits of the selected rows at `step` or any step, and count the decided rows."""
    table = selection.table
    is_by_cause = bool(selection.filters.get("cause"))
    review = BulkReview(
        client=client, template=template, is_by_cause=is_by_cause, send=client.decide
    )
    skipped = Counter[str]()

    async def review_row(entry: Entry) -> bool:
        if entry.status == "failed" and not entry.is_undecided:
            return False
        is_decided = False
        for wait in await review.find_waits(entry, table.run_id(entry)):
            if step not in (None, wait.step):
                continue
            error = await review.decide(wait)
            if error is None:
                is_decided = True
            else:
                skipped["already decided" if isinstance(error, WaitEnded) else wait.cause] += 1
        return is_decided

    count = await change_rows(client, selection, review_row)
    if skipped:
        _log.warning(
            "Some waits were skipped (%s). See `agentraft review --batch %s`.",
            ", ".join(f"{reason}: {waits}" for reason, waits in sorted(skipped.items())),
            table.name,
        )
    return count


async def change_rows(
    client: Client, selection: Selection, change: Callable[[Entry], Awaitable[bool]]
) -> int:
    """Call `change` concurrently for the selected rows, and count those for which it is True."""
    table = selection.table
    slots = asyncio.Semaphore(_MAX_DECISIONS)

    async def change_row(entry: Entry) -> bool:
        try:
            async with slots:
                return await change(entry)
        except StoreError:
            raise
        except AgentRaftError as error:  # the run has ended, expired or been decided meanwhile
            _log.warning("Row %d of batch %s was skipped: %s", entry.position, table.name, error)
            return False

    count = 0
    await refresh_rows(client, table)
    async for entries in selection.chunks():
        count += sum(await asyncio.gather(*map(change_row, entries)))
        await refresh(client, table, await table.entries([entry.position for entry in entries]))
    return count


async def find_bulk_waits(client: Client, run_id: str, cause: str | None) -> list[WaitView]:
    """Return the waiting outputs and step starts of a row's run and its descendants.

    If the row was selected by its `cause`, its other and later waits are omitted.
    """
    waits = [wait for wait in await client.waits(run_id) if wait.about in ("output", "running")]
    if cause is None:
        return waits
    state = await client.logs.fold(run_id)

    def has_cause(wait: WaitView) -> bool:
        is_start = wait.about == "running"
        if wait.run_id == run_id:
            label = Wait("approval", wait.step, is_start=is_start).detail
            own = f"{wait.cause}:{label}"
            found = find_wait(state, wait.id)
            culprit = "" if found is None or is_start else state.culprit(found.step)
            forms = (own, f"{own}: {COULD_NOT_RUN}", f"OutputUndecided:{label}")
            return any(cause == with_culprit(form, culprit) for form in forms)
        return any(
            outer.summary == cause and outer.children[-1:] == ((wait.run_id, wait.step),)
            for outer in state.parked or ()
            if (outer.cause or outer.kind, outer.is_start) == (wait.cause, is_start)
        )

    return list(filter(has_cause, waits))
