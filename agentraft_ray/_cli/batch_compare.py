"""The `batch compare` command, and the report that it shares with `batch experiment`."""

import functools
import json
import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import click

from agentraft_ray._cli.basics import FAILED, OK, STOPPED
from agentraft_ray._cli.batch_audit import importable_coordinator
from agentraft_ray._cli.options import (
    Command,
    by_option,
    json_option,
    store_options,
    store_suffix,
    with_client,
)
from agentraft_ray._cli.output import Printer, file_errors, only_results_on_stdout
from agentraft_ray._util.display import format_count
from agentraft_ray._values.instances import json_value
from agentraft_ray.batch import AsyncBatch, BatchComparison
from agentraft_ray.batch._quality.comparison import check_table_path
from agentraft_ray.errors import InvalidConfig

if TYPE_CHECKING:
    from agentraft_ray._settings import ClusterSettings
    from agentraft_ray.client import Client
    from agentraft_ray.evaluation import ComparisonItem
    from agentraft_ray.evaluation._audit.comparison import Choice


EXIT_CODES = """\b
Exit codes:
  0    the rows were compared, and any --max-loss is excluded
  1    --max-loss is not excluded or lacks labels, or the command has failed
  2    invalid arguments or configuration
  4    the experiment is paused, for example by its budget
"""
_DRAW_ROWS = 80


@dataclass(frozen=True)
class ComparisonReport:
    """The options that determine the output and the exit code of a comparison."""

    max_loss: float | None
    output: str | None
    overwrite: bool

    def print(self, printer: Printer, comparison: BatchComparison) -> int:
        """Print a comparison, write its table, and return the exit code."""
        if self.output is not None:
            with file_errors():
                comparison.export(self.output, overwrite=self.overwrite)
        if printer.as_json:
            printer.document(comparison.to_dict())
        else:
            for line in str(comparison).splitlines():
                printer.line(line)
            if advice := _advice(comparison):
                printer.note(advice)
        if self.max_loss is None:
            return STOPPED if comparison.pause else OK
        printer.note(_loss_text(comparison, self.max_loss))
        return OK if comparison.excludes_loss(self.max_loss) else FAILED


def _loss_text(comparison: BatchComparison, points: float) -> str:
    loss = f"A loss of {points:g} points is"
    if comparison.excludes_loss(points):
        text = f"{loss} excluded"
        if comparison.optimism:
            return f"{text}. The verdict is optimistic. Confirm it on new rows."
        return f"{text}."
    if names := ", ".join(comparison.untried_effects):
        return f"{loss} not excluded, because edited effects were not tried: {names}."
    if comparison.unlabelled:
        rows = format_count(comparison.unlabelled, "drawn row needs", "drawn rows need")
        return f"{loss} not excluded while {rows} a label."
    if comparison.unfinished:
        rows = format_count(comparison.unfinished, "row has", "rows have")
        return f"{loss} not excluded while {rows} not ended."
    return " ".join([f"{loss} not excluded.", *_explain_loss(comparison, points)])


def _explain_loss(comparison: BatchComparison, points: float) -> Iterator[str]:
    """Yield the bounds that allow a loss, and the ways to narrow them."""
    fall = -100 * comparison.right_change.low
    rise = 100 * comparison.wrong_change.high
    if fall >= points:
        yield f"Right outputs may have fallen by {abs(fall):.1f} points."
    if rise >= points:
        yield f"Wrong outputs may have risen by {rise:.1f} points, which also counts as a loss."
    margin = 100 * comparison.unknown_share
    changes = -(comparison.right_change.value or 0), comparison.wrong_change.value or 0
    estimate = 100 * max(changes)
    if comparison.unknown:
        yield f"The rows that may be gains or losses account for {margin:.1f} of these points."
    if estimate + margin < points:
        if comparison.labels == comparison.differing:
            yield "Compare more rows, because all that differ have a label."
    elif comparison.unknown and estimate < points:
        yield (
            "A larger sample does not reduce their share. Remove their causes, which the report "
            "lists, or check these rows yourself and allow for them with --max-loss "
            f"{min(100, math.floor(max(fall, rise)) + 1)}."
        )


def _advice(comparison: BatchComparison) -> str:
    store = store_suffix()
    if comparison.unfinished:
        return "To continue: repeat the command that started these rows."
    names = f"{comparison.old.name} {comparison.new.name}"
    if comparison.basis == "draw" and comparison.unlabelled:
        return (
            f"To label them: agentraft batch compare {names} --label{store}, or open the batch's "
            f"comparison in agentraft review --web{store}"
        )
    can_draw = comparison.basis in (None, "audit") and comparison.labels < comparison.differing
    if comparison.verdict == "undecided" and can_draw:
        return (
            f"To label rows that differ: agentraft batch compare {names} --draw {_DRAW_ROWS}{store}"
        )
    return ""


def report_options(command: Command) -> Command:
    """Add the options of a `ComparisonReport`, and pass them to the command as `report`."""

    @click.option(
        "--max-loss",
        type=click.FloatRange(0, 100),
        metavar="POINTS",
        help="Fail unless the 95 % intervals exclude a loss of this many percentage points: fewer "
        "right outputs, or more wrong ones.",
    )
    @click.option(
        "--output",
        "-o",
        metavar="PATH",
        help="Write the rows that differ to a .csv or .jsonl file.",
    )
    @click.option("--overwrite", is_flag=True, help="Replace that file if it exists.")
    @functools.wraps(command)
    def with_report(
        *args: Any, max_loss: float | None, output: str | None, overwrite: bool, **kwargs: Any
    ) -> Any:
        if output is not None:
            check_table_path(output, overwrite=overwrite)
        return command(*args, report=ComparisonReport(max_loss, output, overwrite), **kwargs)

    return with_report


@click.command("compare", epilog=EXIT_CODES)
@click.argument("old")
@click.argument("new", required=False)
@click.option(
    "--draw",
    "size",
    type=click.IntRange(1),
    metavar="N",
    help="Draw N random rows that differ, to label them with --label or in the monitor.",
)
@click.option("--redraw", "again", is_flag=True, help="With --draw, replace the existing draw.")
@click.option("--label", "labels", is_flag=True, help="Ask for the missing labels of the draw.")
@by_option
@report_options
@json_option
@store_options
def compare_command(
    old: str,
    new: str | None,
    size: int | None,
    again: bool,
    labels: bool,
    by: str,
    report: ComparisonReport,
    printer: Printer,
    deployment: ClusterSettings,
) -> int:
    """Report whether the batch NEW is better than the batch OLD, on their common rows.

    NEW defaults to the latest experiment of OLD. Only rows that differ need a label.

    \b
    Examples:
      agentraft batch compare november --draw 80 --label
      agentraft batch compare november november-mini --max-loss 2 -o differences.csv
    """  # noqa: D301
    from agentraft_ray.evaluation import ComparisonAudit  # noqa: PLC0415 - slow import

    if again and size is None:
        raise click.UsageError("--redraw requires --draw N.")

    async def open_audit(client: Client) -> ComparisonAudit:
        name = new or await _latest_experiment(client, old)
        return ComparisonAudit(await importable_coordinator(client, name) or client, old, name)

    async def draw(size: int, client: Client) -> None:
        await (await open_audit(client)).draw(size, again=again)

    async def label(
        given: tuple[ComparisonItem, Choice] | None, client: Client
    ) -> ComparisonItem | None:
        audit = await open_audit(client)
        if given is not None:
            item, choice = given
            audit._note_shown(item.row_id, item.step)
            await audit.label(item.row_id, choice, by=by)
        return await audit.claim_next(by)

    async def compare(client: Client) -> BatchComparison:
        return await (await open_audit(client)).comparison()

    with only_results_on_stdout():
        if size is not None:
            with_client(deployment, functools.partial(draw, size))
        given = None
        # No event loop runs during a prompt, because it would delay Ctrl-C.
        while labels and (item := with_client(deployment, functools.partial(label, given))):
            given = item, _ask(printer, item)
        comparison = with_client(deployment, compare)
    return report.print(printer, comparison)


def _ask(printer: Printer, item: ComparisonItem) -> Choice:
    """Show a row's two outputs without their origin, and return the user's choice."""
    step = f", step {item.step}" if item.step else ""
    lines = ["", f"Row {item.row_id}{step}", *item.given.splitlines()]
    choices: dict[str, Choice] = {}
    sides: tuple[Choice, Choice] = ("first", "second")
    for at, side in enumerate(sides):
        text = json.dumps(json_value(item.outputs[at]), ensure_ascii=False)
        lines.append(f"{at + 1}: {text if item.shipped[at] else '(not shipped)'}")
        lines += [f"   effect: {effect}" for effect in item.effects[at]]
        if item.shipped[at]:
            choices[str(at + 1)] = side
    if all(item.shipped):
        choices["both"] = "both"
    choices["neither"] = "neither"
    for line in lines:
        printer.note(line)
    return choices[click.prompt("Which is right?", type=click.Choice(choices), err=True)]


async def _latest_experiment(client: Client, name: str) -> str:
    if not (experiments := await AsyncBatch(client, name).experiments()):
        raise InvalidConfig(
            f"Batch {name!r} has no experiment. Pass a second batch, or run `agentraft batch "
            f"experiment {name}`."
        )
    return experiments[0].name
