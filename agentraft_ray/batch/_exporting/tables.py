"""Reads the results of a batch's rows into a table, and writes that table to files."""

import logging
import os
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.table import CHUNK_ROWS, BatchTable
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.display import format_count
from agentraft_ray.batch._columns.arrow_views import rows_at
from agentraft_ray.batch._columns.output_columns import columns_in_use
from agentraft_ray.batch._columns.schema import ResultColumns, arrow, merge_columns
from agentraft_ray.batch._context import BatchContext, read_head
from agentraft_ray.batch._exporting.export import (
    Exporter,
    check_destination,
    check_escapable,
    input_urls,
)
from agentraft_ray.batch._exporting.export_target import ExportTarget
from agentraft_ray.batch._exporting.given_rows import (
    filter_table,
    match_block_rows,
    match_table_rows,
    with_columns,
)
from agentraft_ray.batch._exporting.included import Included, is_unstarted
from agentraft_ray.batch._exporting.result_table import ResultTable
from agentraft_ray.batch._exporting.row_reading import RowChunk
from agentraft_ray.batch._exporting.unstarted_rows import read_unstarted, unavailable_row
from agentraft_ray.batch._reading.input import BatchInput, InputRow, read_with_original_keys
from agentraft_ray.batch._reading.layout import Layout
from agentraft_ray.batch._rows.outcomes import refresh_rows
from agentraft_ray.batch._rows.selection import Selection

if TYPE_CHECKING:
    import pyarrow as pa


_log = logging.getLogger("agentraft_ray")


class TableView(NamedTuple):
    """The columns of a table of results; see `AsyncBatch.export`."""

    inputs: Sequence[str] | None = None
    steps: Sequence[str] = ()
    explode: str | None = None
    bookkeeping: bool = False
    infers_types: bool = False
    lists_unavailable: bool = False  # Whether an unread row appears even without its cells.


async def read_results(context: BatchContext, selection: Selection, view: TableView) -> ResultTable:
    """Return the results beside their inputs, which the store holds once a row has started."""
    table = selection.table
    head = await table.head()
    layout = await Layout.read(table)
    included = Included(context.client, head.settings, layout, view.inputs, view.steps)
    version = head.version if head.collected is None else ""  # A collected row is never stale.
    columns = ResultColumns(
        columns_in_use(head), view.steps, version=version, bookkeeping=view.bookkeeping
    )
    results = ResultTable(
        context.client.logs.cipher,
        layout,
        columns,
        view.inputs,
        view.explode,
        infers_types=view.infers_types,
    )

    async def add(entries: Sequence[Entry]) -> None:
        rows = await RowChunk.read(context, table, entries)
        await runtime_threads.run(results.add, rows, *await included.read(table, entries))

    gone = 0
    unstarted = set[int]()
    is_whole = selection.is_whole
    with context.show_progress("Reading the results", head.size if is_whole else None) as advance:
        await refresh_rows(context.client, table)
        async for chunk in selection.chunks():
            # A row that a driver adds meanwhile counts as unread.
            entries = [entry for entry in chunk if not entry.is_gone and entry.position < head.size]
            unstarted.update(entry.position for entry in entries if is_unstarted(entry))
            await add([entry for entry in entries if entry.position not in unstarted])
            gone += sum(entry.is_gone for entry in chunk)
            advance(len(chunk))
    unread = await _add_from_input(context, selection, head, unstarted, results, included)
    positions = sorted(unstarted)
    for start in range(0, len(positions), CHUNK_ROWS):
        await add(await table.entries(positions[start : start + CHUNK_ROWS]))
    if (missing := head.unread_rows - unread) > 0 and is_whole:
        if view.lists_unavailable:
            entries = [unavailable_row(head.size + unread + at, head) for at in range(missing)]
            await add(entries)
        else:
            message = "Batch %s: %s left out, because the input is not available here."
            _log.warning(
                message, context.name, format_count(missing, "unread row is", "unread rows are")
            )
    if gone:
        message = "Batch %s: %s left out, because the latest input lacks such rows."
        _log.warning(message, context.name, format_count(gone, "row is", "rows are"))
    included.finish()
    results.warn_about_names()
    return results


async def _add_from_input(
    context: BatchContext,
    selection: Selection,
    head: Head,
    unstarted: set[int],
    results: ResultTable,
    included: Included,
) -> int:
    """Add the rows that only the input has, remove them from `unstarted`, and count the unread."""
    unread = 0
    async for chunk in read_unstarted(context, selection.table, head, unstarted):
        entries = []
        cells = []
        for entry, task, is_unread in chunk:
            unread += is_unread
            if not is_unread:
                unstarted.discard(entry.position)
            if await selection.matches(entry):
                entries.append(entry)
                cells.append(included.cells(entry, task or entry.rejected_task))
        rows = await RowChunk.read(context, selection.table, entries)
        await runtime_threads.run(results.add, rows, cells)
    return unread


async def join_results(context: BatchContext, selection: Selection, view: TableView) -> Any:
    """Return the pandas or Arrow table that the user passed, as it is now, with the results."""
    table = selection.table
    head = await table.head()
    layout = await Layout.read(table)
    # Leave out the columns that the user has added since, which may be these results.
    source: Any = with_columns(context.source, layout.kinds) if layout.kinds else context.source
    included = Included(context.client, head.settings, layout, (), view.steps)
    columns = ResultColumns(
        columns_in_use(head, with_gone=True),
        view.steps,
        version=head.version,
        bookkeeping=view.bookkeeping,
    )
    await refresh_rows(context.client, table)
    found = dict[int, Sequence[Any]]()
    with context.show_progress("Reading the results", len(source)) as advance:
        chunks = read_with_original_keys(await context.open_input(source, head), table, head)
        async for entries in match_table_rows(table, chunks):
            shown = {at: entry for at, entry in entries.items() if await selection.matches(entry)}
            rows = await RowChunk.read(context, table, [*shown.values()])
            _, steps = await included.read(table, rows.entries)
            found.update(zip(shown, zip(*columns.values(rows, steps), strict=True), strict=True))
            advance(len(entries))
    ordered = [found[at] for at in sorted(found)]
    values = [[row[index] for row in ordered] for index in columns.indices]
    is_selected = [at in found for at in range(len(source))]
    included.finish()
    columns.warn_about_names(layout.kinds if view.inputs is None else view.inputs)
    return columns.beside(filter_table(source, is_selected, view.inputs), values, view.explode)


async def build_block_table(
    context: BatchContext,
    table: BatchTable,
    rows: BatchInput,
    layout: Layout,
    placed: list[tuple[InputRow, int]],
    *,
    job: str,
    bookkeeping: bool,
) -> pa.Table:
    """Return a block of `process` with its results. `placed` has each row with its position."""
    head = await table.head()
    columns = ResultColumns(
        head.columns, version=head.version, bookkeeping=bookkeeping, is_block=True
    )
    entries = await match_block_rows(table, head, placed, job)
    found = await RowChunk.read(context, table, entries)
    if isinstance(rows, arrow().Table):
        kept = [None if entry.is_erased else at for at, entry in enumerate(entries)]
        block = rows_at(rows, kept) if None in kept else rows
        block = with_columns(block, [*filter(head.settings.reads, block.column_names)])
        return columns.beside(block, columns.values(found))
    results = ResultTable(context.client.logs.cipher, layout, columns, None)
    included = Included(context.client, head.settings, layout, None, ())
    cells = [
        included.cells(entry, None if entry.is_erased else given.task or given.rejected_task)
        for (given, _), entry in zip(placed, entries, strict=True)
    ]
    results.add(found, cells, ranks=range(len(entries)))
    return await runtime_threads.run(results.to_arrow)


async def read_schema(context: BatchContext, table: BatchTable, *, bookkeeping: bool) -> pa.Schema:
    """Return the schema of the result columns. See `AsyncBatch.schema`."""
    head = await read_head(table, may_be_new=context.coordinator is not None)
    if context.coordinator is not None:
        context.configure(head, context.coordinator)
    inputs = (await Layout.read(table)).kinds
    columns = ResultColumns(columns_in_use(head), bookkeeping=bookkeeping, is_block=True)
    return columns.arrange(inputs).schema()


async def open_destination(
    context: BatchContext,
    table: BatchTable,
    url: str | os.PathLike[str],
    *,
    overwrite: bool,
    escapes: bool,
) -> ExportTarget:
    """Return the target of an export, or raise InvalidConfig if it must not be written."""
    head = await read_head(table, may_be_new=True)
    await runtime_threads.run(check_destination, url, input_urls(context.source) + head.inputs)
    if escapes:
        check_escapable(url, head.columns)
        if context.coordinator is not None:  # The batch may not have run yet.
            check_escapable(url, merge_columns({}, context.coordinator.compiled.output_types[-1]))
    destination = ExportTarget(table, head, url, overwrite=overwrite)
    await destination.check()
    return destination


async def write_results(
    context: BatchContext,
    selection: Selection,
    view: TableView,
    url: str | os.PathLike[str],
    destination: ExportTarget | None,
    *,
    escapes: bool,
) -> int:
    """Write the selected rows to `url`, and return their number."""
    results = await read_results(context, selection, view)
    head = await selection.table.head()
    labels = [head.settings.id_column or "file"]
    with (
        Exporter(url, results, escapes=escapes, labels=labels) as exporter,
        context.show_progress(
            "Writing the table", None if view.explode else results.size
        ) as advance,
    ):
        while written := await runtime_threads.run(exporter.write_next):
            advance(written)
        staged = await runtime_threads.run(exporter.finish)
        if destination is not None:
            await destination.prepare(staged)
        await runtime_threads.run(exporter.commit)
    return results.size
