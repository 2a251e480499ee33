"""The checks of run logs behind `agentraft doctor`."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import TYPE_CHECKING

import click

from agentraft_ray._cli.options import client_of
from agentraft_ray._cli.output import FAILED, OK, Printer, count
from agentraft_ray._util.private_files import open_private
from agentraft_ray.client import AuditReport, Client, RunFilter
from agentraft_ray.client._log_check import audit_file
from agentraft_ray.client._summaries import listed_runs

if TYPE_CHECKING:
    from agentraft_ray._settings import ClusterSettings

__all__ = ["check_logs"]


def check_logs(
    run_ids: tuple[str, ...],
    is_all: bool,
    export: Path | None,
    file: Path | None,
    printer: Printer,
    deployment: ClusterSettings,
) -> int:
    """Check the logs of runs or an exported log, print the reports, and return the exit code."""
    if (file is not None) + bool(run_ids) + is_all != 1 or (
        export is not None and len(run_ids) != 1
    ):
        raise click.UsageError(
            "Pass exactly one of: run ids, --all-runs or --file. --export requires a single run id."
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


async def _audit_runs(
    run_ids: tuple[str, ...],
    is_all: bool,
    export: Path | None,
    file: Path | None,
    deployment: ClusterSettings,
) -> tuple[list[AuditReport], int]:
    """Return the reports, and the number of runs that `--all-runs` could not list."""
    if file is not None:
        from agentraft_ray._settings import cipher_of  # noqa: PLC0415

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
    page = await listed_runs(client.logs, RunFilter())
    return [run.run_id for run in page.runs], await client.store.count_unlisted()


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
