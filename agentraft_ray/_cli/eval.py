"""The `eval` command, which injects faults into a pipeline in this process or on a cluster."""

import asyncio
import shlex
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from agentraft_ray._cli.basics import FAILED, OK, STOPPED
from agentraft_ray._cli.coordinators import connect_or_launch, resolve_pipeline
from agentraft_ray._cli.options import (
    RunOptions,
    check_outputs,
    cluster_option,
    given_store_options,
    input_options,
    json_option,
    pair,
    quiet_option,
    store_options,
    verifier_option,
    with_client,
)
from agentraft_ray._cli.output import Printer, as_json, echo, file_errors, only_results_on_stdout
from agentraft_ray._util.extras import require_extra
from agentraft_ray._util.import_paths import add_project_to_path, import_object
from agentraft_ray._util.ray_jobs import require_permanent
from agentraft_ray.client import RunFilter
from agentraft_ray.client._summaries import listed_runs
from agentraft_ray.cluster._pipeline_references import build_budget, load_pipeline
from agentraft_ray.errors import InvalidConfig

if TYPE_CHECKING:
    from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
    from agentraft_ray._settings import ClusterSettings
    from agentraft_ray.coordinator._coordinator import Coordinator
    from agentraft_ray.evaluation import EvaluationReport, Fault
    from agentraft_ray.evaluation._faults.rows import Experiment


_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)
_NOT_REPRODUCED = {
    "recent",
    "run_ids",
    "trial",
    "name",
    "yes",
    "budget",
    "reports",
    "compare",
    "max_silent_rate",
    "as_json",
    "quiet",
}


@click.command("eval")
@click.argument("pipeline", metavar="PIPELINE")
@click.option(
    "--tasks",
    metavar="INPUT",
    help="A file, directory or URL with one task per row, as for `batch run`.",
)
@input_options
@click.option(
    "--run",
    "run_ids",
    multiple=True,
    metavar="ID",
    help="A stored run to start from. May be repeated.",
)
@click.option("--batch", default="", metavar="NAME", help="A finished batch to start from.")
@click.option(
    "--recent",
    type=click.IntRange(1),
    metavar="N",
    help="Start from the pipeline's N most recent successful runs.",
)
@click.option(
    "--fault",
    multiple=True,
    metavar="NAME",
    help="A built-in fault or MODULE:FAULT. May be repeated (default: FAULTS).",
)
@click.option("--errors", type=_FILE, help="A JSONL file of labelled outputs to replay.")
@click.option(
    "--step",
    multiple=True,
    metavar="NAME",
    help="A step, or STEP/NODE, in which to inject faults. May be repeated (default: all).",
)
@click.option(
    "--detect",
    is_flag=True,
    help=(
        "Only check whether verifiers and guards detect each fault. The agent makes no model calls."
    ),
)
@click.option(
    "--scorer",
    metavar="MODULE:FUNCTION",
    help="A function that decides whether a run is correct (default: equality with the clean run).",
)
@click.option(
    "--controls",
    type=click.IntRange(0),
    default=1,
    show_default=True,
    help="The number of fault-free repetitions of each task.",
)
@click.option(
    "--unprotected", is_flag=True, help="Also run each task without verifiers and guards."
)
@click.option(
    "--seed",
    type=click.IntRange(0),
    default=0,
    show_default=True,
    help="The random seed for the faults.",
)
@click.option(
    "--repeats",
    type=click.IntRange(1),
    default=1,
    show_default=True,
    help="The number of seeds for each fault and injection site.",
)
@click.option(
    "--max-trials", type=click.IntRange(1), help="Run a seeded sample of each task's trials."
)
@click.option("--no-unverified", is_flag=True, help="Omit the runs without verification.")
@click.option(
    "--dry-run", is_flag=True, help="Estimate the trials and model calls from a few clean runs."
)
@click.option("--trial", default="", metavar="ID", help="Run only this trial, and show it in full.")
@click.option(
    "--read-only",
    multiple=True,
    metavar="TOOL",
    help="A tool that is safe to run again. May be repeated.",
)
@click.option(
    "--independent-read",
    multiple=True,
    metavar="TOOL",
    help="A read-only tool whose results no effect changes.",
)
@click.option(
    "--stubs",
    metavar="MODULE:DICT",
    help="A dict that maps effect names to stub results, or to functions of their arguments.",
)
@click.option(
    "--world",
    metavar="MODULE:FUNCTION",
    help="A function that builds the state of the stubs before each run.",
)
@click.option(
    "--answer",
    metavar="TEXT",
    help="The answer to give to any question that was not answered in the clean run.",
)
@click.option(
    "--yes",
    "-y",
    is_flag=True,
    help="Let undeclared tools, and I/O that bypasses the context, run again without confirmation.",
)
@click.option(
    "--budget",
    multiple=True,
    metavar="NAME=N",
    help="A limit on the whole evaluation: tokens or usd.",
)
@click.option(
    "--name",
    help=(
        "The name under which results are stored. Reusing a name resumes an unfinished "
        "evaluation (default: a new name)."
    ),
)
@verifier_option
@click.option("--max-retries", type=click.IntRange(0), help="Retries per step (default 2).")
@cluster_option
@click.option(
    "--concurrency",
    type=click.IntRange(1),
    help="The maximum number of concurrent runs (default: adaptive).",
)
@click.option(
    "--report",
    "reports",
    multiple=True,
    type=click.Path(dir_okay=False, path_type=Path),
    help="Write a .json or .html report, or a .parquet table of the trials.",
)
@click.option(
    "--compare", type=_FILE, help="The JSON report of an earlier evaluation to compare with."
)
@click.option(
    "--max-silent-rate",
    type=click.FloatRange(0, 1),
    help="Exit with code 1 if a larger share of the faults at any place is silent or unmeasured.",
)
@quiet_option
@json_option
@store_options
def eval_command(printer: Printer, deployment: ClusterSettings, **options: Any) -> int:
    """Inject faults into a pipeline, and report which ones its verifiers and guards catch.

    PIPELINE is the same as for `agentraft run`.

    Each task runs once without a fault. For each fault, that run is replayed up to the fault and
    continued from there, with and without verification. Declared effects never run. Other tools,
    and I/O that bypasses the step's context, do run, so the command asks for confirmation first.

    \b
    Examples:
      agentraft eval support:pipeline --tasks tickets.jsonl \\
          --read-only lookup_order --report report.html
      agentraft eval support:pipeline --recent 200 --detect
      agentraft eval support:pipeline --tasks tickets.jsonl --yes \\
          --budget usd=5 --max-silent-rate 0.05
    """  # noqa: D301
    from agentraft_ray.evaluation import EvaluationReport  # noqa: PLC0415 - slow import
    from agentraft_ray.evaluation._faults.engine import Campaign, new_name, run_campaign  # noqa: PLC0415

    if not any(options[key] for key in ("tasks", "run_ids", "recent", "batch", "errors")):
        raise click.UsageError("No tasks were given. Pass --tasks, --batch, --run or --recent.")
    _check_reports(options["reports"])
    check_outputs(options["reports"], [Path(options["tasks"])] if options["tasks"] else [])
    add_project_to_path()
    earlier = (
        None if options["compare"] is None else EvaluationReport.load(options["compare"]).evaluation
    )
    name = options["name"] or new_name()
    retries = {} if options["max_retries"] is None else {"max_retries": options["max_retries"]}
    work = resolve_pipeline(options["pipeline"], options["verifier"], RunOptions(retries))
    compile_pipeline = partial(load_pipeline, work.pipeline, work.verifier, work.settings)
    on_cluster = options["on_cluster"]
    with only_results_on_stdout(), file_errors():
        recent = (
            _recent(deployment, compile_pipeline().pipeline.name, options["recent"])
            if options["recent"]
            else []
        )
        runs = sorted({*options["run_ids"], *recent})
        campaign = Campaign(
            tasks=options["tasks"] or (),
            columns={key: options[key] for key in ("id_column", "answer_column", "goal")},
            runs=runs,
            batch=options["batch"],
            errors=options["errors"] or (),
            name=name,
            confirm=options["yes"] or partial(_confirm, printer),
            budget=build_budget(dict(map(pair, options["budget"]))),
            max_concurrency=options["concurrency"],
            on_progress=(lambda _: None) if options["quiet"] else None,
            on_cluster=on_cluster,
        )
        experiment = _experiment(compile_pipeline, options, work.pipeline, _command())
        printer.note(
            "Declared effects will not run. Step code will, so I/O that bypasses the step's "
            f"context runs again. To resume after an interruption, add --name {name}"
        )
        with _configured_wrap(deployment, on_cluster=on_cluster) as deploy:
            evaluation = asyncio.run(run_campaign(experiment, campaign, deploy, None))
    try:
        report = EvaluationReport(evaluation, earlier)
    except InvalidConfig:  # The comparison is impossible, but the results are still reported.
        _report(printer, EvaluationReport(evaluation), options)
        raise
    return _report(printer, report, options)


def _check_reports(paths: Sequence[Path]) -> None:
    for path in paths:
        if path.suffix.lower() not in (".json", ".html", ".parquet") or not path.parent.is_dir():
            raise click.UsageError(
                "--report must be a .json, .html or .parquet file in an existing directory, got "
                f"{path}."
            )
        if path.suffix.lower() == ".html":
            require_extra("An HTML report", "report")
        elif path.suffix.lower() == ".parquet":
            require_extra("A table of trials", "batch")
        require_permanent("--report", path)
        try:
            with path.open("ab") if path.exists() else tempfile.TemporaryFile(dir=path.parent):
                pass
        except OSError as error:
            raise click.UsageError(
                f"--report must be writable, got {path}: {error.strerror}."
            ) from None


def _experiment(
    compile_pipeline: Callable[[], CompiledPipeline],
    options: Mapping[str, Any],
    path: str,
    command: str,
) -> Experiment:
    from agentraft_ray.evaluation._faults.engine import faults_named  # noqa: PLC0415
    from agentraft_ray.evaluation._faults.injection import Safety  # noqa: PLC0415
    from agentraft_ray.evaluation._faults.rows import Experiment  # noqa: PLC0415

    stubs: Any = {} if options["stubs"] is None else import_object(options["stubs"])
    if not isinstance(stubs, Mapping):
        raise InvalidConfig(f"--stubs must name a dict, got {type(stubs).__name__}.")
    return Experiment(
        compile=compile_pipeline,
        faults=faults_named(
            [fault for name in options["fault"] for fault in _faults(name)] or None
        ),
        steps=frozenset(options["step"]) or None,
        mode="detect" if options["detect"] else "full",
        seed=options["seed"],
        repeats=options["repeats"],
        max_trials=options["max_trials"],
        unverified=not options["no_unverified"],
        dry_run=options["dry_run"],
        trial=options["trial"],
        controls=options["controls"],
        unprotected=options["unprotected"],
        scorer=None if options["scorer"] is None else import_object(options["scorer"]),
        answer=None if options["answer"] is None else partial(_constant, options["answer"]),
        independent_reads=frozenset(options["independent_read"]),
        safety=Safety(
            frozenset((*options["read_only"], *options["independent_read"])),
            dict(stubs),
            None if options["world"] is None else import_object(options["world"]),
        ),
        command=command,
        path=path,
    )


def _faults(name: str) -> Sequence[Fault | str]:
    found: Any = import_object(name) if ":" in name else name
    return found if isinstance(found, list | tuple) else [found]


def _constant(answer: str, _: str) -> str:
    return answer


def _command() -> str:
    """Return the `agentraft eval` command line that reproduces one fault injection trial.

    It includes only the options that affect a trial. The evaluation later appends the stored runs
    that the trial needs.
    """
    ctx = click.get_current_context()
    parts = ["agentraft", "eval", ctx.params["pipeline"]]
    for option in ctx.command.params[1:]:
        key = option.name or ""
        if (
            key in _NOT_REPRODUCED
            or not option.expose_value
            or ctx.get_parameter_source(key) is not click.core.ParameterSource.COMMANDLINE
        ):
            continue
        value = ctx.params[key]
        if isinstance(value, bool):
            parts += option.opts[:1] if value else option.secondary_opts[:1]
        else:
            parts += [
                word
                for item in (value if isinstance(value, tuple) else [value])
                for word in (option.opts[0], str(item))
            ]
    parts += [word for key, value in given_store_options().items() for word in (f"--{key}", value)]
    return shlex.join(parts)


def _recent(deployment: ClusterSettings, pipeline: str, count: int) -> list[str]:
    wanted = RunFilter(frozenset({"succeeded"}), pipeline)
    page = with_client(deployment, lambda client: listed_runs(client.logs, wanted, count))
    if not page.runs:
        raise InvalidConfig(
            f"The store has no successful run of pipeline {pipeline!r}. Use --tasks instead of "
            "--recent."
        )
    return [run.run_id for run in page.runs]


@contextmanager
def _configured_wrap(
    deployment: ClusterSettings, *, on_cluster: bool
) -> Iterator[Callable[..., Coordinator]]:
    """Yield `wrap`, bound to the configured store or cluster."""
    from agentraft_ray.coordinator._wrap import wrap  # noqa: PLC0415

    if not on_cluster:
        from agentraft_ray._settings import create_store  # noqa: PLC0415

        yield partial(wrap, store=create_store(deployment))
        return
    with connect_or_launch(deployment) as cluster:
        yield partial(wrap, cluster=cluster)


def _confirm(printer: Printer, tools: Sequence[str]) -> bool:
    if tools:
        printer.note(
            "These tools are declared neither as effects nor as read-only, and would run "
            f"again: {', '.join(tools)}"
        )
    try:
        return click.confirm("Continue?", err=True)
    except click.Abort:  # There is no input to read.
        return False


def _report(printer: Printer, report: EvaluationReport, options: Mapping[str, Any]) -> int:
    import msgspec  # noqa: PLC0415

    for path in options["reports"]:
        report.save(path)
    if printer.as_json:
        echo(as_json(msgspec.json.decode(report.to_json())))
    elif options["trial"] and report.evaluation.trials:
        echo(as_json(msgspec.to_builtins(report.evaluation.trials[0]), indent=2))
        for warning in report.evaluation.warnings:
            printer.note(warning)
    else:
        printer.line(str(report))
    if options["max_silent_rate"] is not None and (
        reason := report.violation(options["max_silent_rate"])
    ):
        printer.note(reason)
        return FAILED
    if report.evaluation.incomplete:
        return STOPPED
    return FAILED if any(run.status == "error" for run in report.evaluation.clean_runs) else OK
