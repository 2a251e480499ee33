"""The `verifier` commands, which label outputs and measure or train verifiers."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from agentraft_ray._cli.options import client_of, given_store_options, store_options
from agentraft_ray._cli.output import FAILED, OK, echo, file_errors
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation._training.calibrate import calibrate, check_writable
from agentraft_ray.evaluation._training.cases import label_case, review, show_cases
from agentraft_ray.evaluation._training.finetune import Settings
from agentraft_ray.evaluation._training.train import train
from agentraft_ray.verifier._prompt import LABELS
from agentraft_ray.verifier.calibration._cases import LabelledCase, read_cases, save_cases

if TYPE_CHECKING:
    from agentraft_ray._settings import ClusterSettings

_PATH = click.Path(path_type=Path)
_DEFAULTS = Settings()
_VERIFIER_HELP = "The verifier, or a function that returns it."
_runs_option = click.option("--runs", help="Comma-separated run IDs (default: all finished runs).")


@click.group("verifier", context_settings={"show_default": True})
def verifier_group() -> None:
    """Label step outputs, and use the labels to measure, calibrate or train a verifier."""


@verifier_group.command("cases", epilog=f"Error types: {', '.join(LABELS[1:])}.")
@click.argument("cases", type=_PATH)
@click.option(
    "--collect",
    is_flag=True,
    help="Write the outputs in the run logs to the file. The labels of reviewers are kept.",
)
@_runs_option
@click.option(
    "--label",
    "labels",
    multiple=True,
    type=(str, str, str),
    metavar="RUN STEP LABEL",
    help="Label an output as NONE (correct) or with an error type. May be repeated.",
)
@click.option("--attempt", type=int, help="The attempt for --label (default: the last attempt).")
@click.option(
    "--review",
    "reviewed",
    type=click.Choice(["doubtful", "all"]),
    help="Prompt for the labels of the doubtful cases, or of all cases without a human label.",
)
@click.option(
    "--verifier",
    metavar="MODULE:NAME",
    help="List the cases on which this verifier disagrees with the label.",
)
@store_options
@file_errors()
def cases_command(
    cases: Path,
    collect: bool,
    runs: str | None,
    labels: tuple[tuple[str, str, str], ...],
    attempt: int | None,
    reviewed: str | None,
    verifier: str | None,
    deployment: ClusterSettings,
) -> None:
    """Collect, label and list the outputs in a file of cases (JSONL).

    The options apply in the order below. Without options, all cases are listed.

    \b
    Examples:
      agentraft verifier cases cases.jsonl --collect --review doubtful
      agentraft verifier cases cases.jsonl --label invoice-5 letter HALLUCINATION
      agentraft verifier cases cases.jsonl --verifier app:verifier
    """  # noqa: D301
    if (runs and not collect) or (attempt is not None and not labels):
        raise click.UsageError("--runs requires --collect, and --attempt requires --label.")
    if collect:
        count = save_cases(cases, asyncio.run(_logged_cases(deployment, runs)))
        echo(f"{count} labelled cases written to {cases}")
    for run, step, label in labels:
        label_case(cases, run, step, label, attempt)
    if reviewed:
        review(cases, is_all=reviewed == "all")
    if verifier or not (collect or labels or reviewed):
        show_cases(read_cases(cases), verifier)


@verifier_group.command("calibrate")
@click.argument("files", type=_PATH, nargs=-1)
@click.option("--verifier", "reference", metavar="MODULE:NAME", help=_VERIFIER_HELP)
@click.option(
    "--max-false-alarm-rate",
    type=float,
    metavar="RATE",
    help="The fraction of correct outputs that may be stopped (default: only measure).",
)
@click.option(
    "--max-error-rate",
    type=float,
    metavar="RATE",
    help="Certify that at most this fraction of shipped results is wrong. Requires --batch.",
)
@click.option("--batch", metavar="NAME", help="A batch that was audited with --all-voters.")
@click.option(
    "--review-cost", default=10.0, help="A review's cost in calls of the strongest model."
)
@click.option("--plot", type=_PATH, help="Plot the policies in this .svg, .png or .pdf file.")
@click.option("--out", type=_PATH, help="Write the calibration to this file.")
@click.option("--pipeline", metavar="NAME", help="Use only the cases of this pipeline.")
@click.option(
    "--trust-verifiers",
    is_flag=True,
    help="Also use outputs that no human has labelled. This voids the guarantee.",
)
@click.option("--concurrency", default=8, help="The number of concurrent verdicts.")
@click.option("--deadline-s", default=120.0, help="The timeout of one verdict, in seconds.")
@_runs_option
@store_options
@file_errors()
def calibrate_command(
    files: tuple[Path, ...], runs: str | None, deployment: ClusterSettings, **options: Any
) -> int:
    """Set a verifier's thresholds, or certify an error bound.

    FILES contain labelled cases. The default is the approved and denied outputs in the store.
    With --max-error-rate, the exit code is 1 if no policy can be certified.

    \b
    Examples:
      agentraft verifier calibrate cases.jsonl --verifier app:verifier \\
          --max-false-alarm-rate 0.1 --out calibration.json
      agentraft verifier calibrate --batch november --max-error-rate 0.05 \\
          --out bound.json --plot bound.svg
    """  # noqa: D301
    context = click.get_current_context()
    given = context.params
    passed = {
        name
        for name in given
        if context.get_parameter_source(name) is click.core.ParameterSource.COMMANDLINE
    }
    bound = {name: options.pop(name) for name in ("batch", "max_error_rate", "review_cost", "plot")}
    if passed & {*bound}:
        if files or runs or passed & {*options} - {"out"} or {"batch", "max_error_rate"} - passed:
            raise InvalidConfig(
                "An error bound requires --max-error-rate and --batch, without cases or verifier "
                "options. Cases and review decisions are not a uniform sample. Run `agentraft "
                "batch audit NAME --all-voters` first."
            )
        return asyncio.run(_certify(deployment, options["out"], **bound))
    if options["reference"] is None:
        raise click.UsageError("Pass --verifier, or --batch and --max-error-rate.")
    if files and (runs or given_store_options().keys() & {"store", "directory"}):
        raise InvalidConfig(
            "calibrate reads either files of cases or a store, got both. Remove --runs, --store "
            "and --directory."
        )
    cases = (
        [case for file in files for case in read_cases(file)]
        if files
        else asyncio.run(_logged_cases(deployment, runs))
    )
    calibrate(cases, **options)
    return OK


async def _certify(
    deployment: ClusterSettings,
    out: Path | None,
    *,
    batch: str,
    max_error_rate: float,
    review_cost: float,
    plot: Path | None,
) -> int:
    from agentraft_ray.evaluation import VoteAudit  # noqa: PLC0415 - slow import

    check_writable("--out", out)
    check_writable("--plot", plot)
    if plot and plot.suffix not in (".svg", ".png", ".pdf"):
        raise InvalidConfig(f"--plot must be a .svg, .png or .pdf file, got {plot}.")
    async with client_of(deployment) as client:
        report = await VoteAudit(client, batch).calibrate(max_error_rate, review_cost=review_cost)
    echo(str(report))
    if out and report.bound:
        report.bound.save(out)
        echo(f"Add calibration={str(out)!r} to the step's Vote.")
    elif out:
        echo(f"{out} was not written.")
    if plot:
        report.plot(plot)
    return OK if report.bound else FAILED


@verifier_group.command("train")
@click.argument("files", type=_PATH, nargs=-1, required=True)
@click.option("--out", type=_PATH, required=True, help="The folder to create.")
@click.option(
    "--model", default=_DEFAULTS.model, help="The base encoder: a folder or a Hugging Face id."
)
@click.option(
    "--holdout", default=0.2, help="The fraction of the documents to hold out for measurement."
)
@click.option(
    "--save-holdout", type=_PATH, help="Write the held-out outputs here, for `calibrate`."
)
@click.option("--epochs", default=_DEFAULTS.epochs, help="Passes over the wrong outputs.")
@click.option("--layers", default=_DEFAULTS.layers, help="Train only this many top layers.")
@click.option("--learning-rate", default=_DEFAULTS.learning_rate, help="The peak learning rate.")
@click.option("--batch-size", default=_DEFAULTS.batch_size, help="Examples per step and GPU.")
@click.option(
    "--seed", default=_DEFAULTS.seed, help="The random seed for sampling and initialization."
)
@click.option(
    "--trust-verifiers",
    is_flag=True,
    help="Also use labels that come from a verifier instead of a human.",
)
@file_errors()
def train_command(files: tuple[Path, ...], **options: Any) -> None:
    """Fine-tune a model for FaithfulnessVerifier on labelled outputs.

    FILES contain labelled outputs (JSONL, or .gz), such as the file that `cases --collect` writes.

    \b
    Examples:
      agentraft verifier train cases.jsonl --out models/verifier
    """  # noqa: D301
    settings = Settings(*(options.pop(name) for name in Settings._fields))
    train(files, settings, **options)


async def _logged_cases(deployment: ClusterSettings, runs: str | None) -> list[LabelledCase]:
    """Return the cases from the selected runs, or from all finished runs of the store."""
    async with client_of(deployment) as client:
        return await client.labelled_cases(runs.split(",") if runs else None, trust_verifiers=True)
