"""The `verifier` commands, which certify error bounds and train verifiers."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click

from agentraft_ray._cli.batch_audit import importable_coordinator
from agentraft_ray._cli.options import client_of, store_options
from agentraft_ray._cli.output import FAILED, OK, echo, file_errors
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation._training.dataset import read_outputs, usable
from agentraft_ray.evaluation._training.stored_labels import (
    batches_of,
    mark_trained,
    stored_outputs,
)
from agentraft_ray.evaluation._training.train import BASE_MODELS, Settings, train

if TYPE_CHECKING:
    from agentraft_ray._settings import ClusterSettings
    from agentraft_ray.client import Client

_PATH = click.Path(path_type=Path)
T = TypeVar("T")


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
@click.argument("files", type=_PATH, nargs=-1)
@click.option("--out", type=_PATH, required=True, help="The folder to create.")
@click.option(
    "--batch",
    "batches",
    metavar="NAME",
    multiple=True,
    help="Use the audit, known answers and reviews of this batch. May be repeated.",
)
@click.option("--step", metavar="NAME", help="Use only the outputs of this step.")
@click.option("--trust-verifiers", is_flag=True, help="Also use your checks' verdicts as labels.")
@click.option("--test", type=_PATH, help="Test on this file, instead of on part of the data.")
@click.option(
    "--method",
    type=click.Choice(list(BASE_MODELS)),
    default="head",
    help="A linear head on a frozen encoder, or LoRA on an instruct model.",
)
@click.option(
    "--model",
    help=f"The base model's folder or Hugging Face id. The default is {BASE_MODELS['head']}, or "
    f"{BASE_MODELS['lora']} for lora.",
)
@click.option(
    "--max-prompt-tokens",
    type=click.IntRange(128),
    help="Shorten the prompts in training and serving (default: the model's context, up to 8192).",
)
@click.option(
    "--trainer-options",
    default="",
    show_default=False,
    help="Options for TRL, with --method lora.",
)
@click.option("--force", is_flag=True, help="Save the model even if it has no clear gain.")
@store_options
@file_errors()
def train_command(
    files: tuple[Path, ...],
    batches: tuple[str, ...],
    step: str | None,
    trust_verifiers: bool,
    test: Path | None,
    deployment: ClusterSettings,
    **options: Any,
) -> int:
    """Train a verifier on labelled outputs, test it, and save it if it has a clear gain.

    FILES contain labelled outputs (JSONL, or .gz). Without files or --batch, the labels are the
    reviews of all finished runs in the store. The exit code is 1 if the model is not saved.

    \b
    Examples:
      agentraft verifier train --batch november --out models/verifier
      agentraft verifier train labels.jsonl --out models/judge --method lora \\
          --trainer-options "--lora_r 32 --num_train_epochs 3"
    """  # noqa: D301

    async def in_store(work: Callable[[Client, Any], Awaitable[T]], argument: object) -> T:
        async with client_of(deployment) as client:
            return await work(client, argument)

    settings = Settings(**options)
    outputs = [output for path in files for output in read_outputs(path)]
    if batches or not files:
        outputs += asyncio.run(
            in_store(partial(stored_outputs, load=importable_coordinator), batches)
        )
    select = partial(usable, step=step, trust_verifiers=trust_verifiers, method=settings.method)
    outputs, tested = select(outputs), select(read_outputs(test)) if test else None

    def before_saving() -> None:
        if batches_of(used := [*outputs, *(tested or ())]):
            asyncio.run(in_store(mark_trained, used))

    return OK if train(outputs, tested, settings, before_saving) else FAILED
