"""The `verifier` commands, which label outputs and measure or train verifiers."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from agentraft_ray._cli.options import client_of, store_options
from agentraft_ray._cli.output import FAILED, OK, echo, file_errors
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation._training.calibrate import calibrate, check_writable
from agentraft_ray.evaluation._training.cases import label_case, replay, review, show_cases
from agentraft_ray.evaluation._training.finetune import Settings
from agentraft_ray.evaluation._training.guard_replay import replay_chats
from agentraft_ray.evaluation._training.train import train
from agentraft_ray.verifier._prompt import LABELS
from agentraft_ray.verifier.calibration._cases import LabelledCase, read_cases, save_cases

if TYPE_CHECKING:
    from agentraft_ray._settings import ClusterSettings

_PATH = click.Path(path_type=Path)
_DEFAULTS = Settings()
_VERIFIER_HELP = "The verifier, or a function that returns it."
_KEY_HELP = (
    "Encrypted logs are read with the configured key (AGENTRAFT_ENCRYPTION_KEY). Run `agentraft "
    "config` to see the settings."
)
_runs_option = click.option("--runs", help="Comma-separated run IDs (default: all finished runs).")


@click.group("verifier", context_settings={"show_default": True})
def verifier_group() -> None:
    """Label step outputs, and use the labels to measure, calibrate or train a verifier."""


@verifier_group.command("logs", epilog=_KEY_HELP)
@click.option("--out", type=_PATH, required=True, help="The file of cases (JSONL) to write.")
@_runs_option
@store_options
@file_errors()
def logs_command(out: Path, runs: str | None, deployment: ClusterSettings) -> None:
    """Export the outputs in run logs as labelled cases.

    Labels that reviewers have already saved in the file are kept.

    \b
    Examples:
      agentraft verifier logs --out cases.jsonl
    """  # noqa: D301
    count = save_cases(out, asyncio.run(_logged_cases(deployment, runs)))
    echo(f"{count} labelled cases written to {out}")


@verifier_group.command("replay", epilog=_KEY_HELP)
@click.option("--verifier", metavar="MODULE:NAME", help=_VERIFIER_HELP)
@click.option(
    "--guard",
    metavar="MODULE:NAME",
    help="The guard, or a function that returns it. Requires --chats.",
)
@click.option(
    "--chats", type=_PATH, help="Conversations in OpenAI's format, one per line (JSONL, or .gz)."
)
@click.option("--json", "as_json", is_flag=True, help="Print the result for --guard as JSON.")
@_runs_option
@store_options
@file_errors()
def replay_command(
    verifier: str | None,
    guard: str | None,
    chats: Path | None,
    as_json: bool,
    runs: str | None,
    deployment: ClusterSettings,
) -> int:
    """Try another verifier on old runs, or a guard on chat logs.

    \b
    Examples:
      agentraft verifier replay --verifier app:verifier
      agentraft verifier replay --chats chats.jsonl --guard app:guard
    """  # noqa: D301
    if guard and chats and not verifier:
        return replay_chats(guard, chats, as_json=as_json)
    if verifier and not (guard or chats or as_json):
        replay(asyncio.run(_logged_cases(deployment, runs)), verifier)
        return OK
    raise InvalidConfig(
        "replay requires either --verifier MODULE:NAME, or both --chats FILE and --guard "
        "MODULE:NAME."
    )


@verifier_group.command("review")
@click.argument("cases", type=_PATH)
@click.option(
    "--all",
    "is_all",
    is_flag=True,
    help="Review every case without a human label, not only the doubtful ones.",
)
@file_errors()
def review_command(cases: Path, is_all: bool) -> None:
    """Interactively label the outputs whose verdicts are doubtful.

    CASES is a file of cases (JSONL) written by `logs`.

    \b
    Examples:
      agentraft verifier review cases.jsonl
    """  # noqa: D301
    review(cases, is_all=is_all)


@verifier_group.command("cases")
@click.argument("cases", type=_PATH)
@click.option(
    "--verifier",
    metavar="MODULE:NAME",
    help="Show only the cases on which this verifier disagrees with the label.",
)
@file_errors()
def cases_command(cases: Path, verifier: str | None) -> None:
    """List labelled cases, or a verifier's disagreements with them.

    CASES is a file of cases (JSONL) written by `logs`.

    \b
    Examples:
      agentraft verifier cases cases.jsonl --verifier app:verifier
    """  # noqa: D301
    show_cases(read_cases(cases), verifier)


@verifier_group.command("label", epilog=f"Error types: {', '.join(LABELS[1:])}.")
@click.argument("cases", type=_PATH)
@click.argument("run")
@click.argument("step")
@click.argument("label")
@click.option(
    "--attempt", type=int, help="The attempt that produced the output (default: the last attempt)."
)
@file_errors()
def label_command(cases: Path, run: str, step: str, label: str, attempt: int | None) -> None:
    """Label an output as correct or wrong, overriding its verdict.

    CASES is the file of cases (JSONL) to change. RUN and STEP identify the output. LABEL is NONE
    for a correct output, or else an error type.

    \b
    Examples:
      agentraft verifier label cases.jsonl invoice-5 letter HALLUCINATION
    """  # noqa: D301
    label_case(cases, run, step, label, attempt)


@verifier_group.command("calibrate", epilog=_KEY_HELP)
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
    if files and (runs or given["store"] or given["directory"]):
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

    FILES contain labelled outputs (JSONL, or .gz), such as the file that `logs` writes.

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
