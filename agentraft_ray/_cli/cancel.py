"""The `cancel` command, which works through the store and so reaches a run in any process."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from agentraft_ray._cli.options import by_option, json_option, store_options, with_client
from agentraft_ray._cli.output import Printer, count
from agentraft_ray._cli.row_options import filter_options
from agentraft_ray.batch import AsyncBatch, RowFilter

if TYPE_CHECKING:
    from agentraft_ray._settings import ClusterSettings

__all__ = ["cancel"]


@click.command()
@click.argument("run_id", required=False)
@click.option("--batch", metavar="NAME", help="Cancel the selected rows of this batch.")
@filter_options
@click.option(
    "--all", "is_all", is_flag=True, help="Cancel every unfinished row, and pause the batch."
)
@click.option(
    "--pause", is_flag=True, help="Only stop starting rows, until `batch run` continues the batch."
)
@by_option
@json_option
@store_options
def cancel(
    run_id: str | None,
    batch: str | None,
    filters: RowFilter,
    is_all: bool,
    pause: bool,
    by: str,
    printer: Printer,
    deployment: ClusterSettings,
) -> None:
    """Cancel a run or rows of a batch, in whichever process they are running.

    Finished runs and rows are left unchanged. `retry` and `batch retry --status cancelled` run the
    cancelled ones again.

    \b
    Examples:
      agentraft cancel memo-17
      agentraft cancel --batch november --status waiting
      agentraft cancel --batch november --pause
    """  # noqa: D301
    selections = any(value is not None for value in filters.values()) + is_all + pause
    if run_id is not None and batch is None and not selections:
        is_ended = with_client(deployment, lambda client: client.cancel(run_id, by=by))
        printer.result(
            {"run_id": run_id, "is_ended": is_ended},
            f"{run_id} has ended"
            if is_ended
            else f"{run_id} will be cancelled as soon as its coordinator reads the request",
        )
    elif run_id is not None or batch is None or selections != 1:
        raise click.UsageError(
            "Pass RUN_ID, or --batch with one of: --all, --pause, or filters such as --status."
        )
    elif pause:
        with_client(deployment, lambda client: AsyncBatch(client, batch).pause())
        printer.result(
            {"paused": batch}, f"Batch {batch} starts no further row. Rows in progress finish."
        )
    else:
        rows = with_client(
            deployment, lambda client: AsyncBatch(client, batch).cancel(by=by, **filters)
        )
        printer.result({"rows": rows}, f"Cancelled {count(rows, 'row')}.")
