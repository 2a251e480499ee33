"""Selects, lists and summarizes a batch's rows."""

import contextlib
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Collection

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray.batch._context import BatchContext
from agentraft_ray.batch._exporting.row_reading import read_rows
from agentraft_ray.batch._quality.answers import Compare
from agentraft_ray.batch._quality.comparer import compare_batches
from agentraft_ray.batch._quality.comparison import BatchComparison
from agentraft_ray.batch._quality.grading import Grader
from agentraft_ray.batch._quality.report import BatchReport, summarize_rows
from agentraft_ray.batch._results import ROW_STATUSES, BatchRow, RowStatus
from agentraft_ray.batch._rows.outcomes import refresh_rows
from agentraft_ray.batch._rows.selection import (
    RowFilter,
    Selection,
    resolve_positions,
    resolve_statuses,
)
from agentraft_ray.batch._rows.versions import PipelineVersion


async def build_selection(
    context: BatchContext,
    table: BatchTable,
    filters: RowFilter,
    among: Collection[RowStatus] = ROW_STATUSES,
    *,
    version: str | None = None,
    requires_ids: bool = False,
) -> Selection:
    """Validate a filter, and resolve it for the rows with a status in `among`.

    Rows are stale unless they have `version`, by default that of the coordinator or the batch.
    With `requires_ids`, an unknown id raises InvalidConfig.
    """

    async def read_row(entry: Entry) -> BatchRow:
        return (await read_rows(context, table, [entry]))[0]

    if version is None:
        version = "" if filters.get("stale") is None else await _read_version(context, table)
    statuses = resolve_statuses(filters, among)
    positions = await resolve_positions(table, filters, requires_ids=requires_ids)
    is_wrong = None
    if filters.get("wrong") is not None:
        is_wrong = (await _build_grader(context, table)).is_wrong
    return Selection(
        table=table,
        filters=filters,
        statuses=statuses,
        positions=positions,
        version=version,
        row_of=read_row,
        is_wrong=is_wrong,
    )


async def select_rows(
    context: BatchContext,
    table: BatchTable,
    filters: RowFilter,
    among: Collection[RowStatus] = ROW_STATUSES,
    *,
    start: int = 0,
    refreshes: bool = True,
) -> AsyncGenerator[list[Entry]]:
    """Yield the selected entries in chunks, from the position `start`."""
    selection = await build_selection(context, table, filters, among)
    if refreshes:
        await refresh_rows(context.client, table)
    async for entries in selection.chunks(start):
        yield entries


async def list_rows(
    context: BatchContext,
    table: BatchTable,
    filters: RowFilter,
    *,
    start: int,
    limit: int | None,
    with_inputs: bool,
    refreshes: bool,
) -> list[BatchRow]:
    """Return the selected rows. See `AsyncBatch.rows`."""
    found: list[BatchRow] = []
    async with contextlib.aclosing(
        select_rows(context, table, filters, start=start, refreshes=refreshes)
    ) as chunks:
        async for entries in chunks:
            wanted = entries if limit is None else entries[: max(0, limit - len(found))]
            found += await read_rows(context, table, wanted, with_inputs=with_inputs)
            if limit is not None and len(found) >= limit:
                break
    return found


async def count_causes(table: BatchTable) -> dict[str, int]:
    """Count the failed, cancelled and waiting rows by cause, most frequent first."""
    counts: Counter[str] = Counter()
    if (head := await table.head()).is_rest_cancelled and head.unread_rows:
        counts["RunCancelled"] = head.unread_rows
    async for entries in table.scan(("waiting", "failed", "cancelled")):
        counts.update(entry.cause for entry in entries)
    return dict(counts.most_common())


async def build_report(
    context: BatchContext, table: BatchTable, compare: Compare | None, *, refreshes: bool
) -> BatchReport:
    """Grade all rows, and return their report. See `AsyncBatch.report`."""

    async def grade_rows() -> AsyncIterator[Entry]:
        grader = await _build_grader(context, table, compare)
        async for chunk in select_rows(context, table, {}, refreshes=refreshes):
            for entry in await grader.grade_rows(chunk):
                yield entry

    return await summarize_rows(grade_rows())


async def compare_with(context: BatchContext, table: BatchTable, other: str) -> BatchComparison:
    """Refresh the rows of this batch and of the batch `other`, and compare them."""
    client = context.client
    await refresh_rows(client, table)
    await refresh_rows(client, BatchTable(client.logs, other))
    return await compare_batches(client, context.name, other, context.compiled)


async def _read_version(context: BatchContext, table: BatchTable) -> str:
    compiled = context.compiled
    head = await table.head()
    return PipelineVersion.of(compiled, head).id if compiled else head.version


async def _build_grader(
    context: BatchContext, table: BatchTable, compare: Compare | None = None
) -> Grader:
    compiled = context.compiled if compare is None else context.require_coordinator().compiled
    return await Grader.of(context.client, table, compiled, compare)
