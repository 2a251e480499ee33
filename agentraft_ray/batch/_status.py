"""Derives a batch's status from its counters."""

import time
from dataclasses import replace as replace_field

from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray.batch._results import BatchState, BatchStatus, ProbeStatus, list_jobs
from agentraft_ray.batch._rows.outcomes import FINISHED, find_decided_rows, refresh_rows
from agentraft_ray.client import Client
from agentraft_ray.client._pending_decisions import PendingDecisions

_UNREAD = (
    "Rows remain, and no process is running this batch. Its input was not read to its end, so "
    "run it again with the same input and options."
)
_UNCOLLECTED = "Runs remain to be copied. If the collection has stopped, repeat it."


async def read_status(client: Client, table: BatchTable, *, refreshes: bool = False) -> BatchStatus:
    """Return the status. With `refreshes`, first check the runs of the unsuccessful rows."""
    if refreshes:
        await refresh_rows(client, table)
    head = await table.head()
    is_driven = await table.is_driven(head)
    if not is_driven and not head.is_finished:
        head = await table.head()  # The driver may have finished since the first read.
    status = build_status(table.name, head, is_driven=is_driven)
    if refreshes and (status.waiting or status.failed or status.state == "interrupted"):
        pending = await PendingDecisions(client.logs).read()
        run_ids = [decision.run_id for decision in pending.values()]
        status = replace_field(status, decided=len(await find_decided_rows(client, table, run_ids)))
    if status.state == "interrupted" and (head.collected or not head.is_read):
        reason = _UNCOLLECTED if head.collected else _UNREAD
        if head.is_source_partial and not head.collected:
            reason += " You can also run it with all rows and without partial_input."
        return replace_field(status, reason=reason, redacted_reason=reason)
    return status


def build_status(name: str, head: Head, *, is_driven: bool) -> BatchStatus:
    """Return the status that a head describes. `is_driven` is True if a process runs the batch."""
    counts = head.counts.copy()
    outcomes = head.outcomes.copy()
    counts["cancelled" if head.is_rest_cancelled else "pending"] += head.unread_rows
    outcomes["cancelled" if head.is_rest_cancelled else "unfinished"] += head.unread_rows
    if head.is_read:
        total = head.size
    elif head.expected is None:
        total = None
    else:
        total = max(head.size, head.expected)
    pending = counts["pending"]
    state: BatchState = "waiting" if counts["waiting"] else "finished"
    has_work = pending or counts["running"] or not head.is_read
    if head.pause is not None and (has_work or counts["waiting"]):
        state = "paused"
    elif has_work:
        state = "running" if is_driven else "interrupted"
    started_at, ended_before = head.started
    elapsed_s = (time.time() if state == "running" else head.updated_at) - started_at
    rate = (head.ended - ended_before) / elapsed_s if elapsed_s > 0 else 0.0
    pause_kind = head.pause[0] if head.pause is not None and state == "paused" else None
    pace = head.pace if state == "running" else None
    concurrency, bottleneck, shortage = pace or (None, None, "")
    if shortage:  # The average since the start would suggest that rows are still ending.
        rate = 0.0
    if state == "running" and head.jobs and not counts["running"]:
        bottleneck = "provider_jobs"
    kind = ProbeStatus if head.origin and head.origin.has_probes else BatchStatus
    return kind(
        name=name,
        pipeline=head.pipeline,
        fingerprint=head.fingerprint.hex(),
        pipeline_version=head.version,
        state=state,
        pause_kind=pause_kind,
        reason=head.pause_reason() if pause_kind else shortage,
        redacted_reason=head.pause_reason(is_redacted=True) if pause_kind else shortage,
        warnings=head.warnings,
        collection=head.describe_collection(),
        jobs=list_jobs(head),
        total=total,
        done=sum(counts[status] for status in FINISHED),
        pending=pending,
        running=counts["running"],
        waiting=counts["waiting"],
        succeeded=counts["succeeded"],
        failed=counts["failed"],
        cancelled=counts["cancelled"],
        outcomes=outcomes,
        blocked_actions=head.blocked_actions,
        blocked_rows=head.blocked_rows,
        input_changed=head.changed,
        stale=head.stale_in_input,
        gone_failed=max(0, head.gone_failed),
        outdated=head.outdated,
        erased=head.erased,
        cost=head.cost.cost().view(),
        is_cost_estimated=head.has_estimates,
        budget_tokens=head.settings.budget_tokens,
        budget_usd=head.settings.budget_usd,
        rows_per_s=rate,
        concurrency=concurrency,
        bottleneck=bottleneck,
        eta_s=(pending + counts["running"]) / rate
        if state == "running" and rate and total is not None and not head.jobs
        else None,
        created_at=head.created_at,
        updated_at=head.updated_at,
    )
