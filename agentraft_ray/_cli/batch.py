"""The group `agentraft batch`, and its commands that run a pipeline over a table."""

import signal
from collections.abc import Awaitable
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._cli.basics import OK, STOPPED
from agentraft_ray._cli.batch_audit import audit_command
from agentraft_ray._cli.batch_compare import EXIT_CODES as COMPARISON_EXIT_CODES
from agentraft_ray._cli.batch_compare import ComparisonReport, compare_command, report_options
from agentraft_ray._cli.batch_definition import default_batch_name
from agentraft_ray._cli.batch_inspect import export, overwrite_option, rows_command, status_command
from agentraft_ray._cli.batch_job import BatchCommandRun, Options
from agentraft_ray._cli.batch_status import EXIT_CODES, describe_counts
from agentraft_ray._cli.cancel import cancel_rows, pause
from agentraft_ray._cli.coordinators import as_ctrl_c, in_process, names_input, resolve_pipeline
from agentraft_ray._cli.options import (
    Command,
    PointInTime,
    RunOptions,
    by_option,
    cluster_option,
    discard_option,
    fresh_option,
    input_options,
    json_option,
    pipeline_option,
    quiet_option,
    run_options,
    store_options,
    store_suffix,
    undone_option,
    verifier_option,
)
from agentraft_ray._cli.output import Printer, file_errors, only_results_on_stdout
from agentraft_ray._cli.prompt_options import PromptJob, engine_option, prompt_options
from agentraft_ray._cli.row_options import filter_options
from agentraft_ray._core.log.inherited_decisions import Discard
from agentraft_ray._core.protocol.data.values import OnReject
from agentraft_ray._util.import_paths import add_project_to_path
from agentraft_ray._util.plots import check_plot
from agentraft_ray.batch import AsyncBatch, BatchStatus, RowFilter
from agentraft_ray.batch._planning.plan import RISKS, BatchPlan
from agentraft_ray.errors import BatchNotFound

if TYPE_CHECKING:
    from agentraft_ray._settings import ClusterSettings
    from agentraft_ray.coordinator._coordinator import Coordinator


class _OrderedGroup(click.Group):
    """A group that lists its commands in the order of their definition."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self.commands)


@click.group(cls=_OrderedGroup, epilog=EXIT_CODES)
def batch() -> None:
    """Run a pipeline once for each row of a table, and export the verified results.

    \b
    Example:
      agentraft batch run triage:pipeline tickets.parquet --name november \\
          --id-column ticket_id --goal "Answer the ticket"
      agentraft batch status november
      agentraft batch retry november
      agentraft batch retry november --stale --on-reject review
      agentraft batch export november results.parquet
    """  # noqa: D301


def _execution_options(command: Command) -> Command:
    """Add the options that `run` and `retry` share."""
    options = (
        click.option(
            "--output",
            "-o",
            metavar="PATH",
            help="Export the results to this path at the end. See `batch export`.",
        ),
        overwrite_option,
        click.option(
            "--column",
            "columns",
            multiple=True,
            metavar="COLUMN",
            help="Read only this input column, besides the id, goal and answer. May be repeated.",
        ),
        click.option(
            "--budget",
            "total",
            multiple=True,
            metavar="NAME=N",
            help=(
                "The budget of the whole batch: tokens, usd, reserve_tokens, reserve_usd. It "
                "replaces the stored budget. Without a reserve (the most that one attempt costs) "
                "or --row-budget, the cost of the rows in progress is only estimated."
            ),
        ),
        click.option(
            "--concurrency",
            "max_concurrency",
            type=click.IntRange(1),
            help="The maximum number of rows in progress (default: adaptive).",
        ),
        click.option(
            "--max-failure-rate",
            type=click.FloatRange(0, 1),
            help="Pause above this share of failed or rejected rows (default: nearly all).",
        ),
        click.option(
            "--canary",
            type=click.IntRange(0),
            help=(
                "Run this many rows first, and continue only if they stay within "
                "--max-failure-rate."
            ),
        ),
        click.option(
            "--provider-jobs/--no-provider-jobs",
            default=None,
            help=(
                "Buy first replies in the batch jobs of OpenAI and Anthropic, at half the price "
                "and within a day. Ctrl-C leaves the jobs running. The setting is stored."
            ),
        ),
        verifier_option,
        cluster_option,
        click.option("--dry-run", is_flag=True, help="Print the plan, and change nothing."),
        click.option(
            "--allow",
            multiple=True,
            type=click.Choice(RISKS),
            metavar="RISK",
            help=f"Accept a risk of the plan: {', '.join(RISKS)}. May be repeated.",
        ),
        quiet_option,
    )
    command = prompt_options(command)
    command = run_options(json_option(store_options(command)), budget_flag="--row-budget")
    for option in reversed(options):
        command = option(command)
    return command


@batch.command(epilog=EXIT_CODES)
@click.argument("pipeline", required=False)
@click.argument("rows", metavar="[INPUT]", required=False)
@click.option("--name", help="The name under which the batch is stored. Optional with --prompt.")
@click.option(
    "--sample",
    type=click.IntRange(1),
    metavar="N",
    help="Run only N random rows that have not run yet, for example as a pilot for training.",
)
@input_options
@_execution_options
def run(
    pipeline: str | None,
    rows: str | None,
    name: str | None,
    sample: int | None,
    id_column: str | None,
    answer_column: str | None,
    goal: str | None,
    **options: Any,
) -> int:
    """Run a batch, or continue it. Rows that have ended run again if their input has changed.

    PIPELINE is module:variable, or a name under [serve.pipelines] in agentraft.toml. INPUT is a
    Parquet, JSONL, CSV or TSV file, or a directory of them, on disk, S3, GCS or Azure. It may
    also be a folder or a quoted glob of documents, whose rows have the column `file`. Without
    INPUT, only the rows that have started continue. With --prompt, omit PIPELINE. Without
    either, the batch continues with its last pipeline or prompt.

    \b
    Examples:
      agentraft batch run triage:pipeline in.csv --name test \\
          --goal "Answer the ticket" -o out.jsonl
      agentraft batch run triage:pipeline s3://tickets/in/ --name november \\
          --id-column ticket_id --budget usd=20 --canary 20 --cluster
      agentraft batch run --prompt address.txt --schema address.json \\
          --model openai:MODEL in.csv -o out.parquet
      agentraft batch run --prompt receipt.txt --schema receipt.json \\
          --model openai:MODEL --model gemini:MODEL receipts/ -o out.csv
    """  # noqa: D301
    prompt: PromptJob | None = options["prompt"]
    if prompt is not None and rows is None:
        pipeline, rows = None, pipeline
        if rows and not name:
            name = default_batch_name(rows, options["output"])
    elif pipeline and rows is None and names_input(pipeline):
        pipeline, rows = None, pipeline
    if not name:
        raise click.UsageError("Pass PIPELINE and --name, or --prompt, --model and INPUT.")
    job = BatchCommandRun(name, **options)
    try:
        return job.execute(
            pipeline or "",
            lambda opened: opened.plan(allow=job.allow, sample=sample),
            lambda opened, shared: opened.run(sample=sample, **shared),
            rows=rows,
            id_column=id_column,
            answer_column=answer_column,
            goal=goal,
        )
    except BatchNotFound:
        if pipeline or prompt or not rows:
            raise
        message = f"The store has no batch {name!r}. To start it, pass PIPELINE or --prompt."
        raise click.UsageError(message) from None


@batch.command(epilog=EXIT_CODES)
@click.argument("name")
@click.argument("rows", metavar="[INPUT]", required=False)
@filter_options
@pipeline_option
@click.option("--step", help="Also run this committed step again, and the steps that depend on it.")
@click.option(
    "--on-reject",
    type=click.Choice(["retry", "review"]),
    default="retry",
    help="If a new verifier rejects a stored output: retry its step (default), or ask a human.",
)
@fresh_option
@discard_option
@undone_option
@by_option
@_execution_options
def retry(
    name: str,
    rows: str | None,
    filters: RowFilter,
    pipeline: str,
    step: str | None,
    on_reject: OnReject,
    fresh: bool,
    discard: Discard,
    undone: tuple[str, ...],
    by: str,
    **options: Any,
) -> int:
    """Run rows again, by default the failed ones, with the current code of the pipeline.

    Committed steps are kept unless they have changed, and no effect runs twice. An output or
    question that waits for a human is discarded. Pass INPUT if you have corrected rows.
    If only the checks of a step have changed, the new checks run on its stored output.

    \b
    Examples:
      agentraft batch retry november
      agentraft batch retry november --status failed --status waiting \\
          --pipeline triage:with_new_prompt --allow mixed_versions
      agentraft batch retry november --status succeeded --step reply
    """  # noqa: D301
    job = BatchCommandRun(name, **options)
    if step and on_reject == "review":
        raise click.UsageError("--on-reject review cannot be combined with --step.")
    if all(value is None for value in filters.values()):
        filters["status"] = "failed"

    def start(opened: AsyncBatch, shared: Options) -> Awaitable[BatchStatus]:
        if step is None:
            return opened.retry(
                on_reject=on_reject,
                fresh=fresh,
                discard=discard,
                undone=undone,
                by=by,
                **shared,
                **filters,
            )
        return opened.fork(step, discard=discard, undone=undone, by=by, **shared, **filters)

    def plan(opened: AsyncBatch) -> Awaitable[BatchPlan]:
        return opened.plan(
            "fork" if step else "retry",
            step or "",
            fresh=fresh and not step,
            discard=discard,
            undone=undone,
            allow=job.allow,
            **filters,
        )

    return job.execute(pipeline, plan, start, rows=rows)


@batch.command()
@click.argument("pipeline")
@click.option("--name", required=True, help="The name of the new batch.")
@click.option(
    "--since",
    type=PointInTime(),
    required=True,
    help="The earliest start of a run: a time such as 2027-01-04T09:00, or an age such as 7d.",
)
@click.option("--until", type=PointInTime(), help="The end of that period (default: now).")
@click.option(
    "--sample", type=click.IntRange(1), default=300, show_default=True, help="The number of runs."
)
@verifier_option
@json_option
@store_options
def collect(
    pipeline: str,
    name: str,
    since: datetime,
    until: datetime | None,
    sample: int,
    verifier: str,
    printer: Printer,
    deployment: ClusterSettings,
) -> int:
    """Copy a random sample of a pipeline's finished single runs to a read-only batch.

    Audit that batch, or try a new version on it. Its rows never run, and no original changes.
    PIPELINE is as for `run`. Repeat the command to continue after an interruption.

    \b
    Examples:
      agentraft batch collect replies:pipeline --name week-1 --since 7d
      agentraft batch collect replies:pipeline --name monday --since 2027-01-04 --until 2027-01-05
    """  # noqa: D301

    async def copy_runs(coordinator: Coordinator) -> tuple[BatchStatus, int]:
        collected = await coordinator.collect(name, since=since, until=until, sample=sample)
        head = await BatchTable(coordinator.client.logs, name).head()
        return await collected.aio.status(), head.retention_s

    add_project_to_path()
    work = resolve_pipeline(pipeline, verifier, RunOptions({}))
    with only_results_on_stdout(), as_ctrl_c(signal.SIGTERM), in_process(deployment) as host:
        coordinator = host.coordinator(work.pipeline, work.verifier or None, work.settings, None)
        status, retention_s = coordinator.connection.block_on(copy_runs(coordinator))
    if printer.as_json:
        printer.document(status.to_dict() | {"retention_s": retention_s})
        return OK
    store = store_suffix()
    printer.line(f"Batch {name} is collected: {describe_counts(status)}")
    printer.line(status.collection)
    printer.line(
        f"The copies are kept for {round(retention_s / 86_400, 2):g} days after the batch's last "
        "label, even if the originals expire earlier."
    )
    printer.note(f"To measure its errors: agentraft batch audit {name}{store}")
    printer.note(f"To remove the copies earlier: agentraft erase --batch {name}{store}")
    return OK


_read_only_option = click.option(
    "--read-only", multiple=True, metavar="TOOL", help="A tool that may run again. May be repeated."
)
_yes_option = click.option(
    "--yes", "-y", is_flag=True, help="Let all tools run that are not effects."
)
_DIAGNOSIS_EXIT_CODES = """\b
Exit codes:
  0    the diagnosis is complete
  1    the command has failed
  2    invalid arguments or configuration
  4    the diagnosis is paused, for example by its budget
"""


@batch.command(epilog=_DIAGNOSIS_EXIT_CODES)
@click.argument("name")
@click.option("--second", required=True, metavar="MODEL", help="Another cheap model.")
@click.option("--strong", required=True, metavar="MODEL", help="The model that decides disputes.")
@click.option("--judge", metavar="MODULE:NAME", help="A verifier for prompts with free text.")
@click.option(
    "--target",
    type=click.FloatRange(0, 1, min_open=True, max_open=True),
    help="The share of rows that must not ship a wrong result unread. It may add reviews.",
)
@click.option(
    "--sample",
    type=click.IntRange(0),
    default=200,
    show_default=True,
    help="The number of other rows that confirm the plan, or 0.",
)
@click.option(
    "--budget",
    "total",
    multiple=True,
    metavar="NAME=N",
    help="The budget of the diagnosis: tokens or usd (default: as large as the batch's).",
)
@click.option("--dry-run", is_flag=True, help="Print only the forecast, and call no model.")
@click.option(
    "--report",
    type=click.Path(path_type=Path),
    help="Draw the steps, and the gain against the cost, in this .svg, .png or .pdf file.",
)
@_read_only_option
@_yes_option
@pipeline_option
@verifier_option
@cluster_option
@quiet_option
@partial(run_options, budget_flag="--row-budget")
@json_option
@store_options
@engine_option
def diagnose(
    name: str,
    second: str,
    strong: str,
    judge: str | None,
    target: float | None,
    sample: int,
    report: Path | None,
    read_only: tuple[str, ...],
    yes: bool,
    pipeline: str,
    **options: Any,
) -> int:
    """Find the steps of a batch that err, and the cheapest votes that protect them.

    Each step runs again on its stored inputs with two other models, and an experiment confirms the
    chosen votes on other rows. The batch stays as it is, and no effect starts. Repeat the command
    to continue after an interruption.

    \b
    Examples:
      agentraft batch diagnose november --second openai:MODEL --strong anthropic:MODEL --dry-run
      agentraft batch diagnose november --second openai:MODEL --strong anthropic:MODEL \\
          --budget usd=2 --report diagnosis.svg
    """  # noqa: D301
    from agentraft_ray.verifier.calibration._measurement import verifier_at  # noqa: PLC0415

    if report:
        check_plot(report, "--report")
    add_project_to_path()
    job = BatchCommandRun(
        name, prompt=None, output=None, overwrite=False, columns=(), allow=(), **options
    )
    diagnosis = job.diagnose(
        pipeline,
        second=second,
        strong=strong,
        judge=verifier_at(judge) if judge else None,
        target=target,
        sample=sample,
        read_only=read_only,
        confirm=yes,
    )
    printer: Printer = options["printer"]
    if printer.as_json:
        printer.document(diagnosis.to_dict())
    else:
        for line in str(diagnosis).splitlines():
            printer.line(line)
    if report and diagnosis.steps:
        with file_errors():
            diagnosis.plot(report)
    return STOPPED if diagnosis.pause else OK


@batch.command(epilog=COMPARISON_EXIT_CODES)
@click.argument("name")
@pipeline_option
@click.option(
    "--sample", type=click.IntRange(1), default=200, show_default=True, help="The number of rows."
)
@click.option(
    "--budget",
    "total",
    multiple=True,
    metavar="NAME=N",
    help="The experiment's budget: tokens or usd (default: as large as the batch's).",
)
@_read_only_option
@_yes_option
@report_options
@verifier_option
@cluster_option
@quiet_option
@partial(run_options, budget_flag="--row-budget")
@json_option
@store_options
@prompt_options
def experiment(
    name: str,
    pipeline: str,
    sample: int,
    read_only: tuple[str, ...],
    yes: bool,
    report: ComparisonReport,
    **options: Any,
) -> int:
    """Try the current pipeline on random rows of a batch, and compare it with their outputs.

    The batch stays as it is, and no effect starts. Repeat the command to continue after an
    interruption, or with a larger --sample to add rows.

    \b
    Examples:
      agentraft batch experiment november
      agentraft batch experiment november --pipeline triage:with_new_prompt --max-loss 2
      agentraft batch experiment november --prompt v2.txt --schema team.json --model openai:MODEL
    """  # noqa: D301
    job = BatchCommandRun(
        name, output=None, overwrite=False, columns=(), dry_run=False, allow=(), **options
    )
    comparison = job.experiment(pipeline, sample, read_only, confirm=yes)
    return report.print(options["printer"], comparison)


batch.add_command(status_command)
batch.add_command(rows_command)
batch.add_command(export)
batch.add_command(audit_command)
batch.add_command(compare_command)
batch.add_command(pause)
batch.add_command(cancel_rows)
