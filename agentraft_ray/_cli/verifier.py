"""The `verifier` commands, which certify error bounds and train verifiers."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from agentraft_ray._cli.options import client_of, store_options
from agentraft_ray._cli.output import FAILED, OK, echo, file_errors
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation._training.finetune import Settings
from agentraft_ray.evaluation._training.train import train

if TYPE_CHECKING:
    from agentraft_ray._settings import ClusterSettings

_PATH = click.Path(path_type=Path)
_DEFAULTS = Settings()


@click.group("verifier", context_settings={"show_default": True})
def verifier_group() -> None:
    """Use labels to certify an error bound, or to train a verifier."""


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
def calibrate_command(deployment: ClusterSettings, **options: Any) -> int:
    """Certify the voters and the score threshold of a step, from the labels of an audit.

    The exit code is 1 if no policy can be certified.

    \b
    Examples:
      agentraft verifier calibrate --batch november --max-error-rate 0.05 \\
          --out bound.json --plot bound.svg
    """  # noqa: D301
    return asyncio.run(_certify(deployment, **options))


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

    for option, path in (("--out", out), ("--plot", plot)):
        if path and (path.is_dir() or not os.access(path.parent, os.W_OK)):
            raise InvalidConfig(f"{option} must be a file in a writable directory, got {path}.")
    if plot and plot.suffix not in (".svg", ".png", ".pdf"):
        raise InvalidConfig(f"--plot must be a .svg, .png or .pdf file, got {plot}.")
    async with client_of(deployment) as client:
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
@click.argument("files", type=_PATH, nargs=-1, required=True)
@click.option("--out", type=_PATH, required=True, help="The folder to create.")
@click.option(
    "--model", default=_DEFAULTS.model, help="The base encoder: a folder or a Hugging Face id."
)
@click.option(
    "--holdout", default=0.2, help="The fraction of the documents to hold out for measurement."
)
@click.option("--save-holdout", type=_PATH, help="Write the held-out outputs here.")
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

    FILES contain labelled outputs (JSONL, or .gz).

    \b
    Examples:
      agentraft verifier train cases.jsonl --out models/verifier
    """  # noqa: D301
    settings = Settings(*(options.pop(name) for name in Settings._fields))
    train(files, settings, **options)
