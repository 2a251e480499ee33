"""The `batch audit` command, which estimates a batch's error rate from a labelled sample."""

from __future__ import annotations

import asyncio
import textwrap
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager
from typing import TYPE_CHECKING, Any

import click

from agentraft_ray._cli.batch_definition import last_definition
from agentraft_ray._cli.options import client_of, json_option, store_options
from agentraft_ray._cli.output import OK, Printer, only_results_on_stdout
from agentraft_ray._util.import_paths import add_project_to_path, import_object
from agentraft_ray._util.terminal import ProgressLine
from agentraft_ray._values.codec import output_as_json
from agentraft_ray.checkpoint._batches.table import BatchTable
from agentraft_ray.errors import InvalidConfig

if TYPE_CHECKING:
    from agentraft_ray._settings import ClusterSettings
    from agentraft_ray.client import Client
    from agentraft_ray.coordinator import Coordinator
    from agentraft_ray.evaluation import Audit, AuditItem
    from agentraft_ray.evaluation._audit.sample import Judgment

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
    help="The number of rows to show.",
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
    "--value",
    "values",
    multiple=True,
    type=(str, str),
    metavar="RUN VALUE",
    help="Record a row's correct output, as text or JSON, without a prompt. May be repeated.",
)
@click.option(
    "--answers",
    type=(str, str),
    metavar="FILE COLUMN",
    help="Add the known answers in a column of a table that has the batch's id column, or `id`.",
)
@click.option(
    "--size", type=click.IntRange(1), help="The number of rows (default: 500). It may grow."
)
@click.option(
    "--redraw", "again", is_flag=True, help="Draw a new sample of the batch as it is now."
)
@click.option(
    "--shadow", metavar="MODULE:NAME", help="Report which results this verifier would stop."
)
@click.option(
    "--all-voters",
    is_flag=True,
    help="Prepare an error bound. This calls the voters whose samples are not stored.",
)
@click.option("--step", help="The step (default: the last, or with --all-voters the voting step).")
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
    values: tuple[tuple[str, str], ...],
    shadow: str | None,
    printer: Printer,
    deployment: ClusterSettings,
    **options: Any,
) -> int:
    """Measure the errors of a batch, by labelling a random sample of its rows.

    Each label is stored immediately. Stop at any time, and continue later here or in the monitor.
    With --json, --label, --value, --answers or --shadow there are no prompts, and --json also
    lists the next rows to label.

    \b
    Examples:
      agentraft batch audit november
      agentraft batch audit november --count 0               # only the report
      agentraft batch audit november --answers checked.csv total
      agentraft batch audit november --shadow app:new_verifier
      agentraft batch audit november --all-voters --size 800
    """  # noqa: D301
    from agentraft_ray.verifier.calibration._measurement import verifier_at  # noqa: PLC0415

    add_project_to_path()
    is_scripted = printer.as_json or labels or values or shadow or options["answers"]
    with _open_client(deployment) as (runner, client):
        with only_results_on_stdout():
            audit = runner.run(_draw(client, name, **options))
        for run_id, label in labels:
            runner.run(audit.label(run_id, label))
        for run_id, value in values:
            runner.run(audit.label(run_id, value=value))
        for _ in range(0 if is_scripted else limit):
            items = runner.run(audit.unlabelled())
            if not items or (answer := _ask(printer, items[0])) is None:
                break
            runner.run(audit.label(items[0].run_id, **answer))
        with only_results_on_stdout():
            estimate = runner.run(audit.estimate(shadow=verifier_at(shadow) if shadow else None))
        if printer.as_json:
            items = runner.run(audit.unlabelled(limit))
            printer.document({"estimate": estimate, "unlabelled": [*map(_as_json, items)]})
            return OK
    printer.line(str(estimate))
    if options["all_voters"]:
        printer.line(
            f"Next: agentraft verifier calibrate --batch {name} --max-error-rate 0.05 "
            "--out bound.json"
        )
    return OK


async def _draw(
    client: Client,
    name: str,
    *,
    all_voters: bool,
    answers: tuple[str, str] | None,
    pipeline: str | None,
    verifier: str | None,
    compare: str | None,
    thresholds: tuple[float, ...],
    **sample: Any,
) -> Audit:
    """Draw or continue the sample, and add known answers."""
    from agentraft_ray.evaluation import Audit  # noqa: PLC0415 - slow import

    needs_code = all_voters or answers or pipeline
    coordinator = await _coordinator(client, name, pipeline, verifier) if needs_code else None
    if all_voters and coordinator is None:
        raise InvalidConfig(
            f"The store has no import path for the pipeline of batch {name!r}. Pass --pipeline "
            "MODULE:NAME, and --verifier if it has one."
        )
    known = await _read_answers(client, name, *answers) if answers else {}
    audit, line = Audit(coordinator or client, name), ProgressLine()
    await audit.draw(
        coordinator if all_voters else None,
        compare=import_object(compare) if compare else None,
        thresholds=thresholds or None,
        progress=lambda done, total: (line.end if done == total else line.update)(
            f"{done:,}/{total:,} rows", done, total
        ),
        **sample,
    )
    if known:
        await audit.add_answers(known)
    return audit


async def _coordinator(
    client: Client, name: str, pipeline: str | None, verifier: str | None
) -> Coordinator | None:
    """Load the batch's pipeline, or return None if it has no import path."""
    from agentraft_ray.cluster._pipeline_references import load_pipeline  # noqa: PLC0415
    from agentraft_ray.coordinator._wrap import coordinator_of  # noqa: PLC0415

    last = await last_definition(client, name)
    if last is None or not (pipeline := pipeline or last.pipeline):
        return None
    compiled = load_pipeline(pipeline, verifier or last.verifier, last.settings)
    return coordinator_of(compiled, client.store, client.logs.cipher)


async def _read_answers(client: Client, name: str, file: str, column: str) -> dict[Any, Any]:
    from agentraft_ray.batch._sources import open_source  # noqa: PLC0415 - slow import

    ids = (await BatchTable(client.logs, name).head()).settings.id_column or "id"
    answers: dict[Any, Any] = {}
    for number, row in enumerate(open_source(file).records, 1):
        if not isinstance(row, dict) or not row.keys() >= {ids, column} or row[ids] in answers:
            raise InvalidConfig(
                f"Row {number} of {file} must have {column!r} and a unique {ids!r}."
            )
        answers[row[ids]] = row[column]
    return answers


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


def _as_json(item: AuditItem) -> dict[str, Any]:
    names = "run_id", "row_id", "given", "effects", "output"
    return {name: output_as_json(getattr(item, name)) for name in names}


def _ask(printer: Printer, item: AuditItem) -> dict[str, Any] | None:
    """Show a row and return the arguments of `Audit.label`, or None if the labeller stops."""
    from agentraft_ray.verifier._prompt import compact  # noqa: PLC0415 - slow import

    printer.line(f"--- {item.run_id}")
    for title, text in (
        ("Given", item.given),
        ("Effects", "\n".join(item.effects)),
        ("Output", compact(item.output)),
    ):
        if text:
            printer.line(f"{title}:\n{textwrap.indent(text, '    ')}")
    may_edit = not item.effects
    try:
        key = click.prompt(
            f"[r]ight, {'[e]nter the correct value, ' * may_edit}[w]rong, [u]nsure or [q]uit",
            type=click.Choice([*_KEYS, *"e" * may_edit, "q"]),
            show_choices=False,
        )
        if key == "e":
            return {"value": click.prompt("Correct value (a record or list as JSON)")}
    except click.Abort:  # Ctrl-C, or the end of the input
        key = "q"
    printer.line()
    return {"label": _KEYS[key]} if key in _KEYS else None
