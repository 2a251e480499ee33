"""Commands that maintain a store: archive, audit and prune."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import TYPE_CHECKING

import click

from agentraft_ray._cli.options import Duration, client_of, json_option, store_options
from agentraft_ray._cli.output import FAILED, OK, Printer, count

if TYPE_CHECKING:
    from agentraft_ray.checkpoint import ArchiveReport, PruneReport
    from agentraft_ray.client import AuditReport, Client, RunSummary
    from agentraft_ray.cluster._settings import ClusterSettings

__all__ = ["archive", "audit", "prune"]


@click.command()
@click.argument("run_ids", nargs=-1)
@click.option("--all", "is_all", is_flag=True, help="Every run of the store.")
@click.option(
    "--export",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Write the log of one run to a file, for `--file` elsewhere.",
)
@click.option(
    "--file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Audit an exported log instead; needs no store.",
)
@json_option
@store_options
def audit(
    run_ids: tuple[str, ...],
    is_all: bool,
    export: Path | None,
    file: Path | None,
    printer: Printer,
    place: ClusterSettings,
) -> int:
    """Check logs from their bytes alone: the hash chain is whole, every record follows from those
    before it, every commit carries a passing verdict (or a person's approval) about exactly its
    output, and every output is what its digest says.

    Needs no pipeline, no cluster, and with --file no store. It does not say whether a verifier was
    right.

    \b
    Examples:
      agentraft audit memo-17
      agentraft audit --all --json
      agentraft audit memo-17 --export memo-17.log    # here
      agentraft audit --file memo-17.log              # anywhere
    """
    if (file is not None) + bool(run_ids) + is_all != 1 or (
        export is not None and len(run_ids) != 1
    ):
        raise click.UsageError(
            "name the runs to audit, or --all, or one --file; --export takes one run"
        )
    reports, unlisted = asyncio.run(_audited(run_ids, is_all, export, file, place))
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
    help="Only runs that finished so long ago: 90s, 12h, 7d.",
)
@click.option("--dry-run", is_flag=True, help="Only say what would be removed.")
@json_option
@store_options
def prune(older_than: float, dry_run: bool, printer: Printer, place: ClusterSettings) -> None:
    """Remove the logs and outputs of finished runs, including archived runs.

    Unfinished runs are not affected. A tombstone keeps each id from being run again by mistake.

    \b
    Examples:
      agentraft prune --dry-run
      agentraft prune --older-than 30d
    """

    async def remove() -> PruneReport:
        async with client_of(place) as client:
            return await client.prune(older_than_s=older_than, dry_run=dry_run)

    report = asyncio.run(remove())
    if printer.as_json:
        printer.document(report)
    else:
        verb = "would be removed" if report.dry_run else "removed"
        printer.line(f"{count(report.runs, 'run')} {verb}, {report.freed_bytes / 1e6:,.1f} MB")


@click.command()
@click.option(
    "--older-than",
    type=Duration(),
    default="0s",
    help="Only runs that finished at least this long ago: 90s, 12h, 7d.",
)
@json_option
@store_options
def archive(older_than: float, printer: Printer, place: ClusterSettings) -> None:
    """Move finished runs to the archive now, and delete expired archive files.

    Processes that execute runs do this automatically once enough runs have finished to fill a file.

    \b
    Examples:
      agentraft archive
      AGENTRAFT_ARCHIVE=s3://bucket/runs agentraft archive --older-than 1h
    """

    async def move() -> ArchiveReport:
        async with client_of(place, follows=True) as client:
            return await client.archive(older_than_s=older_than)

    report = asyncio.run(move())
    if printer.as_json:
        printer.document(report)
    else:
        printer.line(
            f"{count(report.runs, 'run')} archived in {count(report.files, 'file')}, "
            f"{report.file_bytes / 1e6:,.1f} MB"
        )


async def _audited(
    run_ids: tuple[str, ...],
    is_all: bool,
    export: Path | None,
    file: Path | None,
    place: ClusterSettings,
) -> tuple[list[AuditReport], int]:
    """Return the reports, and the number of runs that `--all` could not list."""
    if file is not None:
        from agentraft_ray.client import audit_file  # noqa: PLC0415
        from agentraft_ray.cluster._stores import cipher_of  # noqa: PLC0415

        return [await audit_file(file.read_text(), cipher_of(place))], 0  # noqa: ASYNC240 - nothing else runs meanwhile
    async with client_of(place) as client:
        wanted, unlisted = await _all_runs(client) if is_all else (list(run_ids), 0)
        if export is not None:
            export.write_text(await client.export(wanted[0]))  # noqa: ASYNC240
        return [await client.audit(run_id) for run_id in dict.fromkeys(wanted)], unlisted


async def _all_runs(client: Client) -> tuple[list[str], int]:
    """Return the ids of all runs, and the number of finished runs that lists skip because their
    archive files are missing.
    """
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
