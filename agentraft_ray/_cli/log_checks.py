"""The checks of run logs behind `agentraft doctor`."""

import asyncio
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import click

from agentraft_ray._cli.basics import FAILED, OK
from agentraft_ray._cli.options import open_client
from agentraft_ray._cli.output import Printer
from agentraft_ray._files.private_files import open_private
from agentraft_ray._util.display import format_count
from agentraft_ray._util.text_files import MAX_SAVED_BYTES, read_text_file
from agentraft_ray.client import AuditReport, Client, RunFilter
from agentraft_ray.client._log_check import audit_file
from agentraft_ray.client._summaries import listed_runs
from agentraft_ray.errors import ArchiveFileMissing, RunExpired

if TYPE_CHECKING:
    from agentraft_ray._settings import ClusterSettings


class _Findings(NamedTuple):
    """The reports, the error of each unreadable run, and the number of runs that lists omit."""

    reports: list[AuditReport]
    unreadable: dict[str, str]
    unlisted: int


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
    reports, unreadable, unlisted = asyncio.run(
        _audit_runs(run_ids, is_all, export, file, deployment)
    )
    is_sound = not (unlisted or unreadable) and all(report.is_sound for report in reports)
    if printer.as_json:
        missing = {"unreadable": unreadable, "unlisted": unlisted}
        printer.document({"reports": reports, **missing, "is_sound": is_sound})
    else:
        for report in reports:
            _print_report(printer, report)
        if export is not None:
            printer.note(f"exported to {export}")
        bad = sum(not report.is_sound for report in reports)
        printer.line(
            f"{format_count(len(reports), 'log')} checked, "
            + (f"{bad} NOT SOUND" if bad else "all sound")
        )
        for reason, number in Counter(unreadable.values()).items():
            printer.line(f"{format_count(number, 'log')} NOT READABLE: {reason}")
        if unlisted:
            printer.line(
                f"{format_count(unlisted, 'archived run')} NOT FOUND. If the archive was moved, "
                "set AGENTRAFT_ARCHIVE to its location."
            )
    return OK if is_sound else FAILED


async def _audit_runs(
    run_ids: tuple[str, ...],
    is_all: bool,
    export: Path | None,
    file: Path | None,
    deployment: ClusterSettings,
) -> _Findings:
    if file is not None:
        from agentraft_ray._settings import create_cipher  # noqa: PLC0415

        text = read_text_file(file, MAX_SAVED_BYTES)
        return _Findings([await audit_file(text, create_cipher(deployment))], {}, 0)
    async with open_client(deployment) as client:
        wanted, unlisted = await _all_runs(client) if is_all else (list(run_ids), 0)
        if export is not None:
            text = await client.export(wanted[0])
            with open_private(export, "w") as exported:
                exported.write(text)
        findings = _Findings([], {}, unlisted)
        for run_id in dict.fromkeys(wanted):
            try:
                findings.reports.append(await client.audit(run_id))
            except (ArchiveFileMissing, RunExpired) as error:
                if not is_all:
                    raise
                findings.unreadable[run_id] = str(error)
        return findings


async def _all_runs(client: Client) -> tuple[list[str], int]:
    """Return the ids of all runs, and the number of runs whose archive files are missing."""
    page = await listed_runs(client.logs, RunFilter())
    return [run.run_id for run in page.runs], await client.store.count_unlisted()


def _print_report(printer: Printer, report: AuditReport) -> None:
    verdicts = ", ".join(f"{number} by {name}" for name, number in sorted(report.verdicts.items()))
    printer.line(
        f"{'ok ' if report.is_sound else 'BAD'}  {report.run_id}  "
        f"{format_count(report.records, 'record')}, head {report.head[:16]}"
    )
    printer.line(
        f"     {format_count(report.commits, 'commit')} ({verdicts or 'none'}), "
        f"{format_count(report.rejections, 'rejection')}, "
        f"{format_count(report.rollbacks, 'rollback')}, "
        f"{format_count(report.approvals, 'approval')}, "
        f"{format_count(report.outputs_checked, 'output')} checked"
    )
    if report.guarded_effects or report.blocked:
        printer.line(
            f"     {format_count(report.guarded_effects, 'guarded effect')} checked, "
            f"{format_count(report.blocked, 'blocked call')}"
        )
    for problem in report.problems:
        printer.line(f"     {problem}")
