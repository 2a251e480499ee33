"""The `batch audit` command, which estimates a batch's error rate from a labelled sample."""

from __future__ import annotations

import asyncio
import textwrap
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from agentraft_ray._cli.batch_definition import last_definition
from agentraft_ray._cli.options import client_of, json_option, store_options
from agentraft_ray._cli.output import OK, Printer, count, only_results_on_stdout
from agentraft_ray._util.import_paths import add_project_to_path, import_object
from agentraft_ray._util.terminal import ProgressLine
from agentraft_ray.errors import InvalidConfig

if TYPE_CHECKING:
    from agentraft_ray._settings import ClusterSettings
    from agentraft_ray.client import Client
    from agentraft_ray.evaluation import AuditItem, VoteAudit
    from agentraft_ray.evaluation._audit.sampling import Judgment
    from agentraft_ray.verifier.calibration import LabelledCase

__all__ = ["audit_command"]

_KEYS: dict[str, Judgment] = {"r": "right", "w": "wrong", "u": "unsure"}


@click.command("audit")
@click.argument("name")
@click.option(
    "--count",
    "limit",
    type=click.IntRange(0),
    default=100,
    show_default=True,
    help="The number of outputs to show.",
)
@click.option(
    "--label",
    "labels",
    multiple=True,
    type=(str, click.Choice(list(_KEYS.values()))),
    metavar="RUN LABEL",
    help="Record or correct a label (right, wrong or unsure) without a prompt. May be repeated.",
)
@click.option(
    "--cases",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Add the labels to a cases file, for calibration.",
)
@click.option(
    "--redraw", is_flag=True, help="Draw the sample again, to include rows that have run since."
)
@click.option(
    "--seed",
    type=click.IntRange(0),
    help="The seed of a new sample (default: the previous sample's seed, or 0).",
)
@click.option(
    "--all-voters",
    is_flag=True,
    help="Run every voter on a uniform sample, for an error bound. Enables the next options.",
)
@click.option("--step", help="The step to certify (default: the only step with voters).")
@click.option("--size", type=click.IntRange(1), help="The number of rows (default: 500).")
@click.option(
    "--threshold",
    "thresholds",
    type=float,
    multiple=True,
    help="A verifier score to try as the limit. May be repeated.",
)
@click.option("--compare", metavar="MODULE:NAME", help="A function of an output and its answer.")
@click.option("--pipeline", metavar="MODULE:NAME", help="The pipeline (default: the batch's).")
@click.option("--verifier", metavar="MODULE:NAME", help="The verifier (default: the batch's).")
@json_option
@store_options
def audit_command(
    name: str,
    limit: int,
    labels: tuple[tuple[str, Judgment], ...],
    cases: Path | None,
    redraw: bool,
    seed: int | None,
    printer: Printer,
    deployment: ClusterSettings,
    **voting: Any,
) -> int:
    """Measure how many outputs of a batch are wrong, by labelling a random sample.

    Each label is stored immediately. Stop at any time, and continue later here or in the monitor.
    With --json, --label or --cases there are no prompts, and --json also lists the next outputs to
    label.

    \b
    Examples:
      agentraft batch audit november
      agentraft batch audit november --count 0               # only the estimate
      agentraft batch audit november --cases cases.jsonl
      agentraft batch audit november --all-voters --size 500
    """  # noqa: D301
    from agentraft_ray.evaluation import BatchAudit  # noqa: PLC0415 - slow import

    all_voters = voting.pop("all_voters")
    if all_voters and (cases or seed is not None):
        raise click.UsageError("--cases and --seed cannot be combined with --all-voters.")
    if not all_voters and any(voting.values()):
        raise click.UsageError("The options of an error bound's sample require --all-voters.")
    with _open_client(deployment) as (runner, client):
        audit: BatchAudit | VoteAudit
        if all_voters:
            with only_results_on_stdout():
                audit = runner.run(_run_voters(client, name, again=redraw, **voting))
        else:
            audit = BatchAudit(client, name)
            runner.run(audit.draw(seed=seed, again=redraw))
        for run_id, label in labels:
            runner.run(audit.label(run_id, label))
        if cases is not None and isinstance(audit, BatchAudit):
            _save_cases(printer, cases, runner.run(audit.cases()))
        if printer.as_json:
            found = (
                {"estimate": runner.run(audit.estimate())} if isinstance(audit, BatchAudit) else {}
            )
            printer.document({**found, "unlabelled": runner.run(audit.unlabelled(limit))})
            return OK
        for _ in range(0 if labels or cases else limit):
            items = runner.run(audit.unlabelled())
            if not items or (answer := _ask(printer, items[0])) is None:
                break
            runner.run(audit.label(items[0].run_id, answer))
        if isinstance(audit, BatchAudit):
            printer.line(str(runner.run(audit.estimate())))
        elif left := len(runner.run(audit.unlabelled(None))):
            printer.line(f"{count(left, 'output')} left to label. Repeat the command to continue.")
        else:
            printer.line(
                f"The sample is labelled. Next: agentraft verifier calibrate --batch {name} "
                "--max-error-rate 0.05 --out bound.json"
            )
    return OK


async def _run_voters(
    client: Client,
    name: str,
    *,
    pipeline: str | None,
    verifier: str | None,
    compare: str | None,
    thresholds: tuple[float, ...],
    **sample: Any,
) -> VoteAudit:
    """Load the batch's pipeline, and draw or continue the sample for an error bound."""
    from agentraft_ray.cluster._pipeline_references import load_pipeline  # noqa: PLC0415
    from agentraft_ray.coordinator._wrap import coordinator_of  # noqa: PLC0415
    from agentraft_ray.evaluation import VoteAudit  # noqa: PLC0415 - slow import

    add_project_to_path()
    last = await last_definition(client, name)
    if last is None or not (pipeline := pipeline or last.pipeline):
        raise InvalidConfig(
            f"The store has no import path for the pipeline of batch {name!r}. Pass --pipeline "
            "MODULE:NAME, and --verifier if it has one."
        )
    compiled = load_pipeline(pipeline, verifier or last.verifier, last.settings)
    audit, line = VoteAudit(client, name), ProgressLine()
    await audit.draw(
        coordinator_of(compiled, client.store, client.logs.cipher),
        compare=import_object(compare) if compare else None,
        thresholds=thresholds or None,
        progress=lambda done, total: (line.end if done == total else line.update)(
            f"{done:,}/{total:,} rows", done, total
        ),
        **sample,
    )
    return audit


@contextmanager
def _open_client(deployment: ClusterSettings) -> Iterator[tuple[asyncio.Runner, Client]]:
    """Yield a client and its event loop.

    The loop does not run during a prompt, so that Ctrl-C can interrupt the prompt.
    """
    with asyncio.Runner() as runner:
        stack = AsyncExitStack()
        try:
            yield runner, runner.run(stack.enter_async_context(client_of(deployment)))
        finally:
            runner.run(stack.aclose())


def _ask(printer: Printer, item: AuditItem) -> Judgment | None:
    """Show an output and return its label, or None if the reviewer stops."""
    printer.line(f"--- {item.run_id}")
    for title, text in (
        ("Given", item.given),
        ("Effects", "\n".join(item.effects)),
        ("Output", item.output),
    ):
        if text:
            printer.line(f"{title}:\n{textwrap.indent(text, '    ')}")
    try:
        key = click.prompt(
            "[r]ight, [w]rong, [u]nsure or [q]uit",
            type=click.Choice([*_KEYS, "q"]),
            show_choices=False,
        )
    except click.Abort:  # Ctrl-C, or the end of the input
        key = "q"
    printer.line()
    return _KEYS.get(key)


def _save_cases(printer: Printer, path: Path, cases: Sequence[LabelledCase]) -> None:
    from agentraft_ray.verifier.calibration._cases import read_cases, with_labels_of, write_cases  # noqa: PLC0415

    try:
        write_cases(path, with_labels_of(read_cases(path) if path.exists() else [], cases))
    except OSError as error:
        raise click.FileError(str(path), error.strerror) from None
    printer.note(
        f"Wrote {count(len(cases), 'case')} to {path}: an equal share of each stratum, as "
        "calibration requires."
    )
