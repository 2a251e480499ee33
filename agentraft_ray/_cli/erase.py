"""The command that erases stored data."""

from typing import TYPE_CHECKING

import click

from agentraft_ray._cli.options import json_option, store_options, with_client
from agentraft_ray._cli.output import Printer
from agentraft_ray._util.display import format_count

if TYPE_CHECKING:
    from agentraft_ray._settings import ClusterSettings
    from agentraft_ray.client import EraseReport


_MAX_LISTED = 20


@click.command()
@click.argument("run_id", required=False)
@click.option("--batch", metavar="NAME", help="Erase this batch, or with --row one of its rows.")
@click.option("--row", metavar="ID", help="The id of the row to erase.")
@click.option("--evaluation", metavar="NAME", help="Erase this evaluation.")
@click.option("--dry-run", is_flag=True, help="Report what would be erased, without erasing it.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@json_option
@store_options
def erase(
    dry_run: bool, yes: bool, printer: Printer, deployment: ClusterSettings, **target: str | None
) -> None:
    """Permanently erase a run, row, batch or evaluation, with all data derived from it.

    Erased runs and rows never run again. If the command is interrupted, repeat it.

    \b
    Examples:
      agentraft erase ticket-17 --dry-run
      agentraft erase --batch refunds --row customer-17
    """  # noqa: D301

    def call(*, dry_run: bool) -> EraseReport:
        return with_client(deployment, lambda client: client.erase(**target, dry_run=dry_run))

    if not (dry_run or yes):
        summary = _summary(call(dry_run=True))
        click.confirm("\n".join([*summary, "Erase permanently?"]), abort=True, err=True)
    report = call(dry_run=dry_run)
    if printer.as_json:
        printer.document(report)
        return
    for line in (*_summary(report), "Not erased:", *(f"  {text}" for text in report.remaining)):
        printer.line(line)


def _summary(report: EraseReport) -> list[str]:
    verb = "Would erase" if report.dry_run else "Erased"
    runs = format_count(len(report.run_ids), "run")
    return [
        f"{verb} {runs} and {format_count(report.rows, 'single row')}:",
        *(f"  batch {name}" for name in report.batches),
        *(f"  evaluation {name}" for name in report.evaluations),
        *(f"  run {run_id}" for run_id in report.run_ids[:_MAX_LISTED]),
        *(["  ... (--json lists all runs)"] if len(report.run_ids) > _MAX_LISTED else []),
    ]
