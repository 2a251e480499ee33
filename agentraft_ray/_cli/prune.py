"""The `prune` command, which frees the store of finished runs."""

from typing import TYPE_CHECKING

import click

from agentraft_ray._cli.options import Duration, json_option, store_options, with_client
from agentraft_ray._cli.output import Printer
from agentraft_ray._util.display import format_count

if TYPE_CHECKING:
    from agentraft_ray._settings import ClusterSettings


_KEPT_S = 7 * 86_400.0


@click.command()
@click.option(
    "--older-than",
    type=Duration(),
    help="Only runs that finished at least this long ago (default: 7d, or 0s with --to-archive).",
)
@click.option(
    "--to-archive",
    is_flag=True,
    help="Move the runs to the archive instead, and delete expired archive files.",
)
@click.option(
    "--adopt-archive",
    is_flag=True,
    help=(
        "Remove nothing, and make a restored or moved store the owner of all files in its archive. "
        "No other store may use that archive."
    ),
)
@click.option(
    "--dry-run", is_flag=True, help="Report how much would be removed, without removing it."
)
@json_option
@store_options
def prune(
    older_than: float | None,
    to_archive: bool,
    adopt_archive: bool,
    dry_run: bool,
    printer: Printer,
    deployment: ClusterSettings,
) -> None:
    """Remove the logs and outputs of finished runs, including archived runs.

    Unfinished runs are not affected. A tombstone keeps each id from being run again by mistake.
    Processes that execute runs archive them automatically, once they fill a file.

    \b
    Examples:
      agentraft prune --dry-run
      agentraft prune --older-than 30d
      agentraft prune --to-archive
      agentraft prune --adopt-archive
    """  # noqa: D301
    if adopt_archive:
        if to_archive or older_than is not None:
            raise click.UsageError("--to-archive and --older-than do not apply to --adopt-archive.")
        files = with_client(deployment, lambda client: client.adopt_archive(dry_run=dry_run))
        verb = "would be adopted" if dry_run else "adopted"
        printer.result(
            {"files": files, "dry_run": dry_run}, f"{format_count(files, 'file')} {verb}"
        )
        return
    if to_archive:
        if dry_run:
            raise click.UsageError("--dry-run does not apply to --to-archive.")
        moved = with_client(
            deployment, lambda client: client.archive(older_than_s=older_than or 0.0), follows=True
        )
        printer.result(
            moved,
            f"{format_count(moved.runs, 'run')} archived in {format_count(moved.files, 'file')}, "
            f"{moved.file_bytes / 1e6:,.1f} MB",
        )
        return
    age_s = _KEPT_S if older_than is None else older_than
    report = with_client(
        deployment, lambda client: client.prune(older_than_s=age_s, dry_run=dry_run)
    )
    verb = "would be removed" if report.dry_run else "removed"
    lines = [f"{format_count(report.runs, 'run')} {verb}, {report.freed_bytes / 1e6:,.1f} MB"]
    lines += [
        f"An evaluation still holds their text: agentraft erase --evaluation {name}"
        for name in report.evaluations
    ]
    if report.kept:
        lines.append(
            f"{format_count(report.kept, 'run')} kept for a batch, a parent or a fork. To free "
            "their memory, run `agentraft prune --to-archive`. To remove them, finish the related "
            "runs, or run `agentraft erase --batch NAME`."
        )
    printer.result(report, "\n".join(lines))
