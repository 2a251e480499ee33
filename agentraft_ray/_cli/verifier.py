"""The `verifier` commands, which certify error bounds and train and measure verifiers."""

import asyncio
import os
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from agentraft_ray._cli.basics import FAILED, OK
from agentraft_ray._cli.batch_audit import importable_coordinator
from agentraft_ray._cli.options import open_client, store_options
from agentraft_ray._cli.output import echo, file_errors
from agentraft_ray._util.import_paths import add_project_to_path
from agentraft_ray._util.plots import check_plot
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation._measurement.measure import measure_verifier
from agentraft_ray.evaluation._training.settings import BASE_MODELS, MAX_ROWS, Settings
from agentraft_ray.evaluation._training.sources import StoreAccess
from agentraft_ray.evaluation._training.train import train
from agentraft_ray.verifier.calibration._cases import read_cases
from agentraft_ray.verifier.calibration._measurement import verifier_at

if TYPE_CHECKING:
    from agentraft_ray._settings import ClusterSettings

_PATH = click.Path(path_type=Path)
_PLOT_HELP = "Plot the errors found against the rows reviewed, in this .svg, .png or .pdf file."


@click.group("verifier", context_settings={"show_default": True})
def verifier_group() -> None:
    """Use labels to certify an error bound, or to train or measure a verifier."""


@verifier_group.command("calibrate")
@click.option("--batch", metavar="NAME", required=True, help="A batch audited with --all-voters.")
@click.option(
    "--max-error-rate",
    type=float,
    metavar="RATE",
    required=True,
    help="Certify that at most this fraction of shipped results is wrong.",
)
@click.option(
    "--review-cost", default=10.0, help="A review's cost in calls of the strongest model."
)
@click.option("--plot", type=_PATH, help="Plot the policies in this .svg, .png or .pdf file.")
@click.option("--out", type=_PATH, help="Write the bound to this file.")
@store_options
@file_errors()
def calibrate_command(
    deployment: ClusterSettings, out: Path | None, plot: Path | None, **options: Any
) -> int:
    """Certify the voters and the score threshold of a step, from the labels of an audit.

    The exit code is 1 if no policy can be certified.

    \b
    Examples:
      agentraft verifier calibrate --batch november --max-error-rate 0.05 \\
          --out bound.json --plot bound.svg
    """  # noqa: D301
    if out and (out.is_dir() or not os.access(out.parent, os.W_OK)):
        raise InvalidConfig(f"--out must be a file in a writable directory, got {out}.")
    if plot:
        check_plot(plot)
    return asyncio.run(_certify(deployment, out, plot=plot, **options))


async def _certify(
    deployment: ClusterSettings,
    out: Path | None,
    *,
    batch: str,
    max_error_rate: float,
    review_cost: float,
    plot: Path | None,
) -> int:
    from agentraft_ray.evaluation import Audit  # noqa: PLC0415 - slow import

    async with open_client(deployment) as client:
        report = await Audit(client, batch).calibrate(max_error_rate, review_cost=review_cost)
    echo(str(report))
    if out and report.bound:
        report.bound.save(out)
        echo(f"Add calibration={str(out)!r} to the {'Vote' if report.bound.stages else 'Step'}.")
    elif out:
        echo(f"{out} was not written.")
    if plot:
        report.plot(plot)
    return OK if report.bound else FAILED


@verifier_group.command("train")
@click.argument("files", nargs=-1)
@click.option(
    "--out",
    metavar="ADDRESS",
    required=True,
    help="A new folder, or a URL such as s3://BUCKET/NAME. Repeat the command to resume.",
)
@click.option(
    "--batch",
    "batches",
    metavar="NAME",
    multiple=True,
    help="Use the outputs, audit, known answers and reviews of this batch. May be repeated.",
)
@click.option("--step", metavar="NAME", help="Use only the outputs of this step.")
@click.option("--field", metavar="NAME", help="The field of a record that holds the class.")
@click.option(
    "--inputs",
    metavar="NAMES",
    multiple=True,
    help="The inputs and earlier steps that a classifier reads, separated by commas (default: "
    "those that the prompt names).",
)
@click.option("--max-rows", default=MAX_ROWS, help="The size of the sample of a batch or file.")
@click.option("--trust-verifiers", is_flag=True, help="Also use verifiers' verdicts as labels.")
@click.option("--test", metavar="FILE", help="Test on this file, instead of on part of the data.")
@click.option(
    "--method",
    type=click.Choice(list(BASE_MODELS)),
    help="A classifier predicts the class from the inputs, and is the default for classes. A head "
    "tells right from wrong outputs, and is the default otherwise. A span model finds the "
    "unsupported parts of free text. LoRA tunes an instruct model.",
)
@click.option(
    "--model",
    help="The base model's folder, Hugging Face id or URL. The defaults are "
    f"{', '.join(f'{model} ({method})' for method, model in BASE_MODELS.items())}.",
)
@click.option(
    "--max-prompt-tokens",
    type=int,
    help="Shorten the prompts in training and serving (default: the model's context, up to 8192).",
)
@click.option(
    "--trainer-options",
    default="",
    show_default=False,
    help="Options for the trainer of Transformers (--method spans) or for TRL (--method lora).",
)
@click.option("--force", is_flag=True, help="Save the model even if it fails the gate.")
@click.option("--plot", type=_PATH, help=_PLOT_HELP)
@store_options
@file_errors()
def train_command(
    inputs: tuple[str, ...], plot: Path | None, deployment: ClusterSettings, **options: Any
) -> int:
    """Train a verifier on a batch or on files, measure it, and save it if it passes the gate.

    FILES contain outputs and their labels (JSONL, or .gz). Without files or --batch, the labels are
    the reviews of all finished runs in the store. The exit code is 1 if the model is not saved.

    \b
    Examples:
      agentraft verifier train --batch november --out ./models/intents
      agentraft verifier train --batch november --field kind --inputs subject,body \\
          --out ./models/kinds
      agentraft verifier train labels.jsonl --out ./models/summaries --method spans
      agentraft verifier train labels.jsonl --out ./models/judge --method lora \\
          --trainer-options "--lora_r 32 --num_train_epochs 3"
    """  # noqa: D301
    names = [name.strip() for listed in inputs for name in listed.split(",")]
    settings = Settings(inputs=names, **options)
    if plot:
        check_plot(plot)
    store = StoreAccess(partial(open_client, deployment), importable_coordinator)
    result = asyncio.run(train(settings, store))
    echo(f"\n{result}")
    if plot and result.report:
        result.report.plot(plot)
    elif plot:
        echo(f"{plot} was not written, because a plot needs labels.")
    return FAILED if result.address is None else OK


@verifier_group.command("measure")
@click.argument("verifier", metavar="MODULE:NAME")
@click.argument("files", nargs=-1, required=True)
@click.option("--plot", type=_PATH, help=_PLOT_HELP)
@file_errors()
def measure_command(verifier: str, files: tuple[str, ...], plot: Path | None) -> int:
    """Measure how well a verifier finds the wrong outputs in labelled FILES.

    For the labels of a batch, use `agentraft batch audit --shadow`.

    \b
    Examples:
      agentraft verifier measure app:judge labels.jsonl --plot errors.svg
    """  # noqa: D301
    if plot:
        check_plot(plot)
    cases = [case for path in files for case in read_cases(path)]
    add_project_to_path()
    report = asyncio.run(measure_verifier(verifier_at(verifier), cases))
    echo(str(report))
    if plot:
        report.plot(plot)
    return OK
