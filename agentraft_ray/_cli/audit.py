"""Commands that maintain a store: archive, audit and prune."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import TYPE_CHECKING

import click

from agentraft_ray._cli.options import Duration, client_of, json_option, store_options
from agentraft_ray._cli.output import FAILED, OK, Printer, count
from agentraft_ray._util.private_files import open_private

if TYPE_CHECKING:
    from agentraft_ray._settings import ClusterSettings
    from agentraft_ray.checkpoint import ArchiveReport, PruneReport
    from agentraft_ray.client import AuditReport, Client, RunSummary

__all__ = ["archive", "audit", "prune"]


@click.command()
@click.argument("run_ids", nargs=-1)
@click.option("--all", "is_all", is_flag=True, help="Audit every run in the store.")
@click.option(
    "--export",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Write the log of one run to a file, to audit it elsewhere with --file.",
)
@click.option(
    "--file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Audit an exported log. This needs no store.",
)
@json_option
@store_options
def audit(
    run_ids: tuple[str, ...],
    is_all: bool,
    export: Path | None,
    file: Path | None,
    printer: Printer,
    deployment: ClusterSettings,
) -> int:
    """Check that the logs of runs are intact and consistent.

    The audit checks the hash chain, that each record is valid after the records before it, that
    each commit has a passing verdict or a human's approval for exactly its output, and that each
    output matches its digest. It does not check whether a verifier's verdict was correct.

    It needs neither the pipeline nor a cluster, and with --file it needs no store.

    \b
    Examples:
      agentraft audit memo-17
      agentraft audit --all --json
      agentraft audit memo-17 --export memo-17.log    # here
      agentraft audit --file memo-17.log              # anywhere
    """  # noqa: D301
    if (file is not None) + bool(run_ids) + is_all != 1 or (
        export is not None and len(run_ids) != 1
    ):
        raise click.UsageError(
            "Pass exactly one of: run ids, --all or --file. --export requires a single run id."
        )
    reports, unlisted = asyncio.run(_audit_runs(run_ids, is_all, export, file, deployment))
    is_sound = not unlisted and all(report.is_sound for report in reports)
    if printer.as_json:
        printer.document({"reports": reports, "unlisted": unlisted, "is_sound": is_sound})
    else:
        for report in reports:
            _print_report(printer, report)
        if export is not None:
            printer.note(f"exported to {export}")
        bad = sum(not report.is_sound for report in reports)
        printer.line(
            f"{count(len(reports), 'log')} checked, " + (f"{bad} NOT SOUND" if bad else "all sound")
        )
        if unlisted:
            printer.line(
                f"{count(unlisted, 'archived run')} NOT FOUND. If the archive was moved, set "
                "AGENTRAFT_ARCHIVE to its location."
            )
    return OK if is_sound else FAILED


@click.command()
@click.option(
    "--older-than",
    type=Duration(),
    default="7d",
    show_default=True,
    help="Select only runs that finished at least this long ago: 90s, 12h, 7d.",
)
@click.option(
    "--dry-run", is_flag=True, help="Report how much would be removed, without removing it."
)
@json_option
@store_options
def prune(older_than: float, dry_run: bool, printer: Printer, deployment: ClusterSettings) -> None:
    """Remove the logs and outputs of finished runs, including archived runs.

    Unfinished runs are not affected. A tombstone keeps each id from being run again by mistake.

    \b
    Examples:
      agentraft prune --dry-run
      agentraft prune --older-than 30d
    """  # noqa: D301

    async def remove() -> PruneReport:
        async with client_of(deployment) as client:
            return await client.prune(older_than_s=older_than, dry_run=dry_run)

    report = asyncio.run(remove())
    if printer.as_json:
        printer.document(report)
    else:
        verb = "would be removed" if report.dry_run else "removed"
        printer.line(f"{count(report.runs, 'run')} {verb}, {report.freed_bytes / 1e6:,.1f} MB")
        for name in report.evaluations:
            printer.line(
                f"An evaluation still holds their text: agentraft erase --evaluation {name}"
            )
        if report.kept:
            printer.line(
                f"{count(report.kept, 'run')} kept for a batch, a parent or a fork. To free their "
                "memory, run `agentraft archive`. To remove them, finish the related runs, or run "
                "`agentraft erase --batch NAME`."
            )


@click.command()
@click.option(
    "--older-than",
    type=Duration(),
    default="0s",
    help="Select only runs that finished at least this long ago: 90s, 12h, 7d.",
)
@json_option
@store_options
def archive(older_than: float, printer: Printer, deployment: ClusterSettings) -> None:
    """Move finished runs to the archive now, and delete expired archive files.

    Processes that execute runs do this automatically once enough runs have finished to fill a file.

    \b
    Examples:
      agentraft archive
      AGENTRAFT_ARCHIVE=s3://bucket/runs agentraft archive --older-than 1h
    """  # noqa: D301

    async def move() -> ArchiveReport:
        async with client_of(deployment, follows=True) as client:
            return await client.archive(older_than_s=older_than)

    report = asyncio.run(move())
    if printer.as_json:
        printer.document(report)
    else:
        printer.line(
            f"{count(report.runs, 'run')} archived in {count(report.files, 'file')}, "
            f"{report.file_bytes / 1e6:,.1f} MB"
        )


async def _audit_runs(
    run_ids: tuple[str, ...],
    is_all: bool,
    export: Path | None,
    file: Path | None,
    deployment: ClusterSettings,
) -> tuple[list[AuditReport], int]:
    """Return the reports, and the number of runs that `--all` could not list."""
    if file is not None:
        from agentraft_ray._settings import cipher_of  # noqa: PLC0415
        from agentraft_ray.client import audit_file  # noqa: PLC0415

        return [await audit_file(file.read_text(), cipher_of(deployment))], 0  # noqa: ASYNC240 - no other task is running
    async with client_of(deployment) as client:
        wanted, unlisted = await _all_runs(client) if is_all else (list(run_ids), 0)
        if export is not None:
            text = await client.export(wanted[0])
            with open_private(export, "w") as exported:
                exported.write(text)
        return [await client.audit(run_id) for run_id in dict.fromkeys(wanted)], unlisted


async def _all_runs(client: Client) -> tuple[list[str], int]:
    """Return the ids of all runs, and the number of runs whose archive files are missing."""
    runs: list[RunSummary] = []
    page = await client.page(limit=500)
    while page.next is not None:
        runs += page.runs
        page = await client.page(limit=500, after=page.next)
    return [run.run_id for run in (*runs, *page.runs)], await client.store.count_unlisted()


def _print_report(printer: Printer, report: AuditReport) -> None:
    verdicts = ", ".join(f"{number} by {name}" for name, number in sorted(report.verdicts.items()))
    printer.line(
        f"{'ok ' if report.is_sound else 'BAD'}  {report.run_id}  {report.records} records, head "
        f"{report.head[:16]}"
    )
    printer.line(
        f"     {count(report.commits, 'commit')} ({verdicts or 'none'}), "
        f"{count(report.rejections, 'rejection')}, {count(report.rollbacks, 'rollback')}, "
        f"{count(report.approvals, 'approval')}, {count(report.outputs_checked, 'output')} checked"
    )
    if report.guarded_effects or report.blocked:
        printer.line(
            f"     {count(report.guarded_effects, 'guarded effect')} checked, "
            f"{count(report.blocked, 'blocked call')}"
        )
    for problem in report.problems:
        printer.line(f"     {problem}")
