"""Runs as the monitor shows them, so that its pages derive no state themselves.

If a judge does not pass an output, the run's page also shows the judge's prompt, except in a batch.
The runs of an evaluation appear only on the page of its batch. The button "Retry" on the page of a
child run retries its topmost parent.

The list of runs searches ids, goals and errors. A checked node that has blamed another appears as
"sent back", and counts among the failed runs. While a batch is stalled, the pages of its unfinished
runs name the unavailable service. Any other run names it once it stops retrying in place, after at
most a minute.
"""

import dataclasses
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Literal

from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._core.protocol.data.values import BLAME_OF_NODE
from agentraft_ray._result import RunStatusName
from agentraft_ray._util.identity import CHILD_RUN_ID
from agentraft_ray.batch._status import read_status
from agentraft_ray.client import Client, RunSummary, RunView
from agentraft_ray.client._summaries import live_metas
from agentraft_ray.errors import BatchNotFound

type ShownStatus = RunStatusName | Literal["sent_back", "interrupted"]

# The start of this message is the same for most failed runs, and would fill a list's column.
_EXHAUSTED = re.compile(
    r"^MaxRetriesExceeded: step '(.+?)'"
    r"(?: failed (?:its only attempt|\d+ attempts, the last) with|:) "
)


@dataclass(frozen=True, slots=True, kw_only=True)
class ShownSummary(RunSummary):
    """A run in a list.

    Attributes:
        shown_status: The status, or "sent_back" for a checked node that has blamed an earlier node.
            Its own run counts as failed, even if its graph repairs the error. A running run whose
            owner has no lease is "interrupted".
        brief_error: The step and the cause of `error`, or "".
    """

    shown_status: ShownStatus
    brief_error: str


@dataclass(frozen=True, slots=True)
class ShownList:
    """A page of runs, newest first. `next` is the cursor of the next page, or null."""

    runs: tuple[ShownSummary, ...]
    next: str | None


@dataclass(frozen=True, slots=True, kw_only=True)
class ShownRun(RunView):
    """The details of a run.

    Attributes:
        shown_status: See `ShownSummary`.
        stall: The service or resource for which the rows of an unfinished run's batch wait, or "".
    """

    shown_status: ShownStatus
    stall: str


async def show_list(
    client: Client, runs: Sequence[RunSummary], cursor: str | None = None
) -> ShownList:
    """Return a page of the list of runs."""
    metas = await live_metas(client.store, [run.run_id for run in runs if run.status == "running"])
    owners = {run_id: meta.token.owner for run_id, meta in metas if meta.status == "open"}
    dead = {owner for owner in set(owners.values()) if not await client.store.lease_alive(owner)}
    listed = (
        ShownSummary(
            **_values(run, RunSummary),
            shown_status=_status(run, has_lost_owner=owners.get(run.run_id) in dead),
            brief_error=_brief(run),
        )
        for run in runs
    )
    return ShownList(tuple(listed), cursor)


async def show_run(client: Client, run: RunView) -> ShownRun:
    """Return the details of a run."""
    stall = ""
    # A call waits out a short outage within its step. Only the batch stores that, not the log.
    if run.batch and run.status in ("running", "waiting") and not (run.waits or run.child_waits):
        with suppress(BatchNotFound):
            batch = await read_status(client, BatchTable(client.logs, run.batch))
            stall = batch.reason if batch.state == "running" else ""
    status = _status(run, has_lost_owner=not run.owner_alive)
    return ShownRun(**_values(run, RunView), shown_status=status, stall=stall)


def _status(run: RunSummary, *, has_lost_owner: bool) -> ShownStatus:
    if run.status == "running" and has_lost_owner:
        return "interrupted"
    return "sent_back" if _is_sent_back(run) else run.status


def _is_sent_back(run: RunSummary) -> bool:
    has_blamed = (run.error or "").startswith(f"{BLAME_OF_NODE}: ")
    return has_blamed and CHILD_RUN_ID.fullmatch(run.run_id) is not None


def _brief(run: RunSummary) -> str:
    error = run.error or ""
    if _is_sent_back(run):
        return error.replace(BLAME_OF_NODE, "blames an earlier node", 1)
    return _EXHAUSTED.sub(r"\1: ", error)


def _values(view: object, kind: type) -> dict[str, Any]:
    return {field.name: getattr(view, field.name) for field in dataclasses.fields(kind)}
