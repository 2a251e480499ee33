"""The `doctor` command, which checks the settings, the machine, the store and the logs of runs."""

import asyncio
from pathlib import Path
from typing import TYPE_CHECKING

import click

from agentraft_ray._cli.basics import FAILED, OK
from agentraft_ray._cli.log_checks import check_logs
from agentraft_ray._cli.options import given_store_options, json_option, store_options
from agentraft_ray._cli.output import Printer
from agentraft_ray._util.terminal import table_text

if TYPE_CHECKING:
    from agentraft_ray._settings import ClusterSettings, Setting


_SIGNS = {"ok": "✓", "warning": "!", "missing": "✗"}


@click.command()
@click.argument("run_ids", nargs=-1)
@click.option("--all-runs", is_flag=True, help="Check the log of every run in the store.")
@click.option(
    "--export",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Also write the log of one run to a file, to check it elsewhere with --file.",
)
@click.option(
    "--file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Check an exported log. This needs no store.",
)
@json_option
@store_options
def doctor(
    run_ids: tuple[str, ...],
    all_runs: bool,
    export: Path | None,
    file: Path | None,
    printer: Printer,
    deployment: ClusterSettings,
) -> int:
    """Check this machine and the store, or the logs of runs. Exit with 1 if a check fails.

    Without runs, the checks cover versions, the store's durability, eviction policy, clock and
    write latency, runs without an owner, model provider credentials, GPUs, Ray, the sandbox of
    commands and optional packages. The report ends with the configured settings and their sources.
    --json has all settings. Secrets are masked.

    For a run, the checks cover the hash chain, that each record is valid after the records before
    it, that each commit has a passing verdict or a human's approval for exactly its output, and
    that each output matches its digest. They do not show whether a verdict was correct.

    \b
    Examples:
      agentraft doctor
      agentraft doctor --json | jq .settings.store
      agentraft doctor --all-runs
      agentraft doctor memo-17 --export memo-17.log    # here
      agentraft doctor --file memo-17.log              # anywhere
    """  # noqa: D301
    if run_ids or all_runs or export or file:
        return check_logs(run_ids, all_runs, export, file, printer, deployment)
    from agentraft_ray._cli.checkup import checkup  # noqa: PLC0415

    settings = _settings()
    findings = asyncio.run(checkup(deployment))
    is_healthy = all(finding.state != "missing" for finding in findings)
    if printer.as_json:
        shown = {name: setting._asdict() for name, setting in settings.items()}
        printer.document({"is_healthy": is_healthy, "findings": findings, "settings": shown})
        return OK if is_healthy else FAILED
    rows = []
    for check in findings:
        rows.append((f"{_SIGNS[check.state]} {check.what}", check.found))
        if check.fix:
            rows.append(("", f"→ {check.fix}"))
    printer.line(table_text(rows))
    for name, (value, source, _) in settings.items():
        if source != "default":
            printer.line(f"{name} = {value}  ({source})")
    return OK if is_healthy else FAILED


def _settings() -> dict[str, Setting]:
    from agentraft_ray._settings import ClusterSettings, explain  # noqa: PLC0415 - slow import
    from agentraft_ray.serve.settings import ServeSettings  # noqa: PLC0415

    given = given_store_options()
    given.pop("config", None)
    served = {f"serve.{name}": setting for name, setting in explain(ServeSettings).items()}
    return explain(ClusterSettings, **given) | served
