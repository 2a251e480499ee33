"""The `batch audit` command, which estimates a batch's error rate from a labelled sample."""

from __future__ import annotations

import asyncio
import textwrap
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import click

from agentraft_ray._cli.options import client_of, json_option, store_options
from agentraft_ray._cli.output import OK, Printer, count

if TYPE_CHECKING:
    from agentraft_ray.cluster._settings import ClusterSettings
    from agentraft_ray.evaluation import AuditItem, BatchAudit
    from agentraft_ray.evaluation._sampling import Judgment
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
    """  # noqa: D301
    with _open_audit(deployment, name) as (runner, audit):
        runner.run(audit.draw(seed=seed, again=redraw))
        for run_id, label in labels:
            runner.run(audit.label(run_id, label))
        if cases is not None:
            _save_cases(printer, cases, runner.run(audit.cases()))
        if printer.as_json:
            printer.document(
                {
                    "estimate": runner.run(audit.estimate()),
                    "unlabelled": runner.run(audit.unlabelled(limit)),
                }
            )
            return OK
        for _ in range(0 if labels or cases else limit):
            items = runner.run(audit.unlabelled())
            if not items or (answer := _ask(printer, items[0])) is None:
                break
            runner.run(audit.label(items[0].run_id, answer))
        printer.line(str(runner.run(audit.estimate())))
    return OK


@contextmanager
def _open_audit(
    deployment: ClusterSettings, name: str
) -> Iterator[tuple[asyncio.Runner, BatchAudit]]:
    """Yield an audit and its event loop.

    The loop does not run during a prompt, so that Ctrl-C can interrupt the prompt.
    """
    from agentraft_ray.evaluation import BatchAudit  # noqa: PLC0415 - slow import

    with asyncio.Runner() as runner:
        stack = AsyncExitStack()
        try:
            yield (
                runner,
                BatchAudit(runner.run(stack.enter_async_context(client_of(deployment))), name),
            )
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
    from agentraft_ray.verifier.calibration._cases import read_cases, write_cases  # noqa: PLC0415

    places = {case.output_key for case in cases}
    try:
        others = (
            [case for case in read_cases(path) if case.output_key not in places]
            if path.exists()
            else []
        )
        write_cases(path, [*others, *cases])
    except OSError as error:
        raise click.FileError(str(path), error.strerror) from None
    printer.note(
        f"Wrote {count(len(cases), 'case')} to {path}: an equal share of each stratum, as "
        "calibration requires."
    )
