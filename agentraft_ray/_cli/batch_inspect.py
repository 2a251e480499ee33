"""The commands that inspect a batch: `status`, `rows` and `export`."""

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import click

from agentraft_ray._cli.basics import OK
from agentraft_ray._cli.batch_status import (
    EXIT_CODES,
    BatchSummary,
    print_status,
    read_summary,
    status_exit_code,
)
from agentraft_ray._cli.options import json_option, quiet_option, store_options, with_client
from agentraft_ray._cli.output import Printer, ago, file_errors
from agentraft_ray._cli.row_options import filter_options
from agentraft_ray._core.protocol.data.waits import abbreviate
from agentraft_ray._util.display import cost_text, format_count
from agentraft_ray._util.terminal import ProgressLine
from agentraft_ray.batch import AsyncBatch, BatchRow, BatchStatus, RowFilter, list_batches
from agentraft_ray.batch._display import leftovers, progress_text

if TYPE_CHECKING:
    from agentraft_ray._settings import ClusterSettings
    from agentraft_ray.client import Client


_MAX_CELL_CHARS = 300
_POLL_S = 0.5


overwrite_option = click.option(
    "--overwrite",
    is_flag=True,
    help="Replace an output that this batch did not write, or that was edited since.",
)


def _list_batches(printer: Printer, deployment: ClusterSettings) -> int:
    found = with_client(deployment, list_batches)
    if printer.as_json:
        printer.document({"batches": [status.to_dict() for status in found]})
    elif not found:
        printer.note("The store has no batches. Start one with `agentraft batch run`.")
    else:
        printer.table(
            (
                "batch",
                "pipeline",
                "state",
                "rows",
                "succeeded",
                "failed",
                "waiting",
                "cost",
                "updated",
            ),
            [
                (
                    status.name,
                    status.pipeline,
                    status.state,
                    status.total,
                    status.succeeded,
                    status.failed,
                    status.waiting,
                    cost_text(status.cost),
                    ago(status.updated_at),
                )
                for status in found
            ],
        )
    return OK


@click.command("status", epilog=EXIT_CODES)
@click.argument("name", required=False)
@click.option(
    "--wait",
    is_flag=True,
    help="Show progress until the batch stops, then exit with the same code as `batch run`.",
)
@json_option
@store_options
def status_command(
    name: str | None, wait: bool, printer: Printer, deployment: ClusterSettings
) -> int:
    """Show the progress and cost of a batch, and why rows have failed or are waiting.

    Without NAME, list the batches, newest first.

    \b
    Examples:
      agentraft batch status
      agentraft batch status november
      agentraft batch status november --wait --json
    """  # noqa: D301
    if name is None:
        if wait:
            raise click.UsageError("--wait requires NAME.")
        return _list_batches(printer, deployment)

    async def read(client: Client) -> BatchSummary:
        opened = AsyncBatch(client, name)
        line = ProgressLine()
        while wait and (status := await opened.status(refresh=False)).state == "running":
            line.update(progress_text(status), status.done, status.total)
            await asyncio.sleep(_POLL_S)
        if wait:
            line.end(progress_text(status), status.done, status.total)
        return await read_summary(opened)

    status, causes, report = with_client(deployment, read, follows=wait)
    print_status(printer, status, causes, report)
    for note in leftovers(status):
        printer.note(note)
    return status_exit_code(status) if wait else OK


@click.command("rows")
@click.argument("name")
@filter_options
@click.option(
    "--start", type=click.IntRange(0), default=0, help="The position of the first row to list."
)
@click.option(
    "--limit",
    type=click.IntRange(1),
    default=50,
    show_default=True,
    help="The maximum number of rows to list.",
)
@json_option
@store_options
def rows_command(
    name: str,
    filters: RowFilter,
    start: int,
    limit: int,
    printer: Printer,
    deployment: ClusterSettings,
) -> int:
    """List the rows of a batch with their run ids, for use with `agentraft show`.

    --json has each row's whole inputs and its effects.

    \b
    Examples:
      agentraft batch rows november --status failed
      agentraft batch rows november --wrong
      agentraft batch rows november --id "ZD #4411" --json
    """  # noqa: D301
    rows = with_client(
        deployment,
        lambda client: AsyncBatch(client, name).rows(
            start=start, limit=limit, with_inputs=True, **filters
        ),
    )
    if printer.as_json:
        printer.document({"rows": [row.to_dict() for row in rows]})
        return OK
    _print_rows(printer, rows)
    if len(rows) == limit:
        printer.note(f"For the next rows, add --start {rows[-1].position + 1}")
    elif missing := set(filters.get("ids") or ()) - {row.id for row in rows}:
        printer.note(f"No matching row has the id {', '.join(sorted(map(repr, missing)))}.")
    elif not rows and filters.get("wrong"):
        printer.note("No row is known to be wrong. Rows without an answer or label are not graded.")
    return OK


def _print_rows(printer: Printer, rows: Sequence[BatchRow]) -> None:
    columns: dict[str, list[Any]] = {
        "position": [row.position for row in rows],
        "id": [row.id for row in rows],
        "status": [row.status for row in rows],
        "run": [row.run_id for row in rows],
        "input": [_cell(_input_text(row)) for row in rows],
        "output or reason": [_cell(row.reason or row.output) for row in rows],
    }
    if any(row.answer is not None for row in rows):
        columns["right answer"] = [_cell(row.answer) for row in rows]
    printer.table(tuple(columns), list(zip(*columns.values(), strict=True)))


def _input_text(row: BatchRow) -> str:
    cells = {name: cell for name, cell in (row.inputs or {}).items() if str(cell) != row.id}
    if len(cells) == 1:
        return str(*cells.values())
    return "; ".join(f"{name}: {cell}" for name, cell in cells.items())


def _cell(value: object) -> str:
    return abbreviate("" if value is None else str(value), _MAX_CELL_CHARS)


@click.command()
@click.argument("name")
@click.argument("destination")
@click.option(
    "--input",
    "inputs",
    multiple=True,
    metavar="COLUMN",
    help="Include only this input column. May be repeated.",
)
@click.option("--step", "steps", multiple=True, help="Add a step's output. May be repeated.")
@click.option("--explode", metavar="LIST", help="Write one row for each element of this list.")
@click.option("--bookkeeping", is_flag=True, help="Add ids, scores, findings, costs and more.")
@click.option(
    "--escape-formulas/--no-escape-formulas",
    default=True,
    help="Put an apostrophe before CSV text that a spreadsheet would evaluate (the default).",
)
@overwrite_option
@quiet_option
@filter_options
@json_option
@store_options
def export(
    name: str,
    destination: str,
    inputs: tuple[str, ...],
    steps: tuple[str, ...],
    explode: str | None,
    bookkeeping: bool,
    escape_formulas: bool,
    overwrite: bool,
    quiet: bool,
    filters: RowFilter,
    printer: Printer,
    deployment: ClusterSettings,
) -> int:
    """Write the input's rows with their results, replacing an earlier export.

    DESTINATION is a .parquet, .jsonl, .csv or .xlsx file, or a directory for Parquet files, on disk
    or at an s3:// URL.

    \b
    Examples:
      agentraft batch export november s3://tickets/out/
      agentraft batch export november failed.csv --status failed
    """  # noqa: D301

    async def write(client: Client) -> tuple[int, BatchStatus]:
        opened = AsyncBatch(client, name)
        opened.shows_progress = not quiet
        written = await opened.export(
            destination,
            inputs=inputs or None,
            steps=steps,
            explode=explode,
            bookkeeping=bookkeeping,
            escape_formulas=escape_formulas,
            overwrite=overwrite,
            **filters,
        )
        return written, await opened.status()

    with file_errors():
        written, status = with_client(deployment, write)
    if status.state != "finished":
        printer.note(f"The batch has not finished: {progress_text(status)}")
    for note in leftovers(status):
        printer.note(note)
    printer.result({"rows": written}, f"Exported {format_count(written, 'row')}.")
    return OK
