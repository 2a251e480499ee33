"""The commands that stop runs and batches. They work through the store, so in any process."""

from typing import TYPE_CHECKING

import click

from agentraft_ray._cli.options import by_option, json_option, store_options, with_client
from agentraft_ray._cli.output import Printer
from agentraft_ray._cli.row_options import filter_options
from agentraft_ray._util.display import format_count
from agentraft_ray.batch import AsyncBatch, RowFilter

if TYPE_CHECKING:
    from agentraft_ray._settings import ClusterSettings


@click.command()
@click.argument("run_id")
@by_option
@json_option
@store_options
def cancel(run_id: str, by: str, printer: Printer, deployment: ClusterSettings) -> None:
    """Cancel a run, in whichever process it is running. `retry` runs it again.

    \b
    Examples:
      agentraft cancel memo-17
    """  # noqa: D301
    is_ended = with_client(deployment, lambda client: client.cancel(run_id, by=by))
    printer.result(
        {"run_id": run_id, "is_ended": is_ended},
        f"{run_id} has ended"
        if is_ended
        else f"{run_id} will be cancelled as soon as its coordinator reads the request",
    )


@click.command("cancel")
@click.argument("name")
@filter_options
@click.option(
    "--all", "is_all", is_flag=True, help="Cancel every unfinished row, and pause the batch."
)
@by_option
@json_option
@store_options
def cancel_rows(
    name: str,
    filters: RowFilter,
    is_all: bool,
    by: str,
    printer: Printer,
    deployment: ClusterSettings,
) -> None:
    """Cancel unfinished rows. `batch retry --status cancelled` runs them again.

    \b
    Examples:
      agentraft batch cancel november --status waiting
      agentraft batch cancel november --all
    """  # noqa: D301
    if is_all == any(value is not None for value in filters.values()):
        raise click.UsageError("Pass either --all or filters such as --status.")
    rows = with_client(deployment, lambda client: AsyncBatch(client, name).cancel(by=by, **filters))
    printer.result({"rows": rows}, f"Cancelled {format_count(rows, 'row')}.")


@click.command()
@click.argument("name")
@json_option
@store_options
def pause(name: str, printer: Printer, deployment: ClusterSettings) -> None:
    """Stop starting rows in all processes. `batch run` continues the batch.

    \b
    Examples:
      agentraft batch pause november
    """  # noqa: D301
    with_client(deployment, lambda client: AsyncBatch(client, name).pause())
    printer.result(
        {"paused": name}, f"Batch {name} starts no further row. Rows in progress finish."
    )
