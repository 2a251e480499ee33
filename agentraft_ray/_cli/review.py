"""The `review` commands: all decisions of reviewers, singly or in bulk."""

import asyncio
import contextlib
import functools
import sys
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, get_args
from urllib.parse import urlencode

import click

from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._cli.options import Command, by_option, json_option, open_client, store_options
from agentraft_ray._cli.output import (
    Printer,
    as_json,
    clean,
    describe_action,
    echo,
    file_errors,
    item_id,
    only_results_on_stdout,
)
from agentraft_ray._cli.review_csv import (
    build_decision,
    disputes_text,
    export_items,
    format_value,
    import_decisions,
    parse_item_id,
)
from agentraft_ray._cli.serve import run_monitor
from agentraft_ray._cli.transcript import highlight_ranges
from agentraft_ray._core.protocol.data.calls import WaitCause
from agentraft_ray._core.protocol.data.waits import abbreviate
from agentraft_ray._core.protocol.state.waits import DecisionKind
from agentraft_ray._settings import ClusterSettings
from agentraft_ray._util.display import format_count
from agentraft_ray._util.import_paths import add_project_to_path
from agentraft_ray._util.terminal import table_text
from agentraft_ray._values.cells import Cell
from agentraft_ray.batch import AsyncBatch
from agentraft_ray.batch._quality import corrections
from agentraft_ray.batch._rows.outcomes import find_decided_rows
from agentraft_ray.client import (
    Client,
    Decision,
    EarlierEffectView,
    NewCallView,
    ReviewFilter,
    ReviewItem,
    ShownValue,
    WaitView,
)
from agentraft_ray.client._decisions import RunDecisions, send_pending
from agentraft_ray.client._review_inbox import CAUSES, MAX_PAGE_ENTRIES, ReviewOrder
from agentraft_ray.errors import WaitEnded

_FILE = click.Path(dir_okay=False, path_type=Path)
_ITEM_COMMANDS = (*get_args(DecisionKind), "correct")


class _ReviewGroup(click.Group):
    """A group that also accepts the short forms in the help of `review`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        return super().parse_args(ctx, self.long_form(ctx, args))

    def long_form(self, ctx: click.Context, given: Sequence[str]) -> list[str]:
        """Return the arguments with the name of their command first."""
        args = list(given)
        places = list(self._argument_places(args))
        first, second, *_ = (*(args[at] for at in places), "", "")
        # A run may have the name of a command, as in "review export accept".
        if first in _ITEM_COMMANDS or (first in self.commands and second not in _ITEM_COMMANDS):
            args.insert(0, args.pop(places[0]))
        elif second:
            args.insert(0, args.pop(places[1]))
        elif first:
            args.insert(0, "show")
        elif "--web" in args:
            args = ["web", *(arg for arg in args if arg != "--web")]
        elif not {*args} & {*ctx.help_option_names}:
            args.insert(0, "list")
        return args

    def _argument_places(self, args: list[str]) -> Iterator[int]:
        """Yield the indexes of the words that are neither options nor their values."""
        with_value = {
            name
            for command in self.commands.values()
            for option in command.params
            if isinstance(option, click.Option) and not option.is_flag
            for name in option.opts
        }
        words = enumerate(args)
        for at, word in words:
            if word == "--":
                yield from (later for later, _ in words)
            elif word in with_value:
                next(words, None)
            elif not word.startswith("-"):
                yield at

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self.commands)


@click.group(cls=_ReviewGroup)
def review() -> None:
    """List, show and decide the waiting items of all runs and batches.

    ITEM is RUN:WAIT from the list, or the id of a run that waits for one decision.

    These commands run no step and call no model, except in a --prompt job. If a decided run needs
    either, run its program again.

    Without a command, this lists the items or shows ITEM. ITEM may precede its decision, as in
    `agentraft review ITEM accept`, and `agentraft review --web` opens the monitor.
    """


def _in_store(work: Callable[..., Awaitable[Sequence[str] | None]]) -> Command:
    """Pass a client and a printer to a command, and continue the runs or items that it returns."""

    async def run(printer: Printer, deployment: ClusterSettings, options: dict[str, Any]) -> None:
        async with open_client(deployment) as client:
            if options.get("batch"):  # A misspelled name must not look like an empty inbox.
                await BatchTable(client.logs, options["batch"]).head()
            decided = await send_pending(client.logs, waits=False)
            decided += await work(client, printer, **options) or ()
            if decided:
                await _continue(client, printer, {name.partition(":")[0] for name in decided})

    @json_option
    @store_options
    @functools.wraps(work)
    def command(printer: Printer, deployment: ClusterSettings, **options: Any) -> None:
        add_project_to_path()
        with file_errors():
            asyncio.run(run(printer, deployment, options))

    return command


def _parse_fields(_: click.Context, __: click.Parameter, fields: Sequence[str]) -> dict[str, Cell]:
    if any("=" not in field for field in fields):
        raise click.UsageError("--field must be NAME=VALUE.")
    return {name: Cell(text) for name, text in (field.split("=", 1) for field in fields)}


_field_option = click.option(
    "--field",
    "fields",
    multiple=True,
    metavar="NAME=VALUE",
    callback=_parse_fields,
    help="The correct value of a field.",
)
_step_option = click.option("--step", help="The step, if several are waiting.")
_note_option = click.option("--note", default="", help="The reason, or the hint for the retry.")


def _filter_options(command: Command) -> Command:
    cause = click.option(
        "--cause", multiple=True, type=click.Choice(CAUSES), help="Only items with this cause."
    )
    batch = click.option("--batch", default="", help="Only the items of this batch.")
    pipeline = click.option("--pipeline", multiple=True, help="Only the items of this pipeline.")
    order = click.option(
        "--order",
        type=click.Choice(["oldest", "score"]),
        default="oldest",
        help="Start with the oldest run (default), or with the most suspect output.",
    )
    return cause(batch(pipeline(order(command))))


def _decision_options(command: Command) -> Command:
    return _step_option(_note_option(by_option(command)))


def _row_options(command: Command) -> Command:
    batch = click.option("--batch", required=True, help="The name of the batch.")
    cause = click.option("--cause", help="Only the rows with this cause of `batch status`.")
    rows = click.option("--row", "rows", multiple=True, metavar="ID", help="Only these rows.")
    return batch(cause(rows(command)))


@review.command("list")
@_filter_options
@_in_store
async def list_items(
    client: Client,
    printer: Printer,
    cause: tuple[WaitCause, ...],
    batch: str,
    pipeline: tuple[str, ...],
    order: ReviewOrder,
) -> None:
    """List the waiting items.

    \b
    Examples:
      agentraft review list --batch november --cause rejected
    """  # noqa: D301
    wanted = ReviewFilter(cause, batch, pipeline, order)
    page = await client.reviews.page(wanted, limit=MAX_PAGE_ENTRIES)
    while page.next and not page.entries:
        page = await client.reviews.page(wanted, limit=MAX_PAGE_ENTRIES, after=page.next)
    if printer.as_json:
        printer.document(page)
        return
    for entry in page.entries:  # A table would cut the ids.
        wait = entry.wait
        row = f"  row {entry.row_id}" if entry.row_id else ""
        about = abbreviate(entry.finding or wait.question or entry.goal, 100)
        if wait.culprit:
            about = f"{abbreviate(_describe_call(wait), 100)}  {wait.culprit}"
        if order == "score" and entry.score is not None:
            row += f"  score {entry.score:.2f}"
        printer.line(
            f"{item_id(wait)}  {wait.cause}:{_name_step(wait)}{row}  {about}".replace("\n", " ")
        )
    counts = ", ".join(f"{cause}: {total:,}" for cause, total in page.counts.items() if total)
    printer.note(counts or "Nothing waits for review.")


@review.command()
@_filter_options
@click.option("--port", type=click.IntRange(0, 65_535), default=0, help="The port (default: any).")
@click.option("--no-open", is_flag=True, help="Only print the monitor's link.")
@json_option
@store_options
def web(
    port: int,
    no_open: bool,
    batch: str,
    order: ReviewOrder,
    printer: Printer,
    deployment: ClusterSettings,
    **filters: tuple[str, ...],
) -> None:
    """Review in the monitor, which also shows runs.

    \b
    Examples:
      agentraft review web --batch november
    """  # noqa: D301
    if any(values[1:] for values in filters.values()):
        raise click.UsageError("The monitor takes at most one --cause and one --pipeline.")
    add_project_to_path()
    if order == "score":
        filters["order"] = (order,)
    query = urlencode({"batch": batch or (), **filters}, doseq=True)
    route = f"#/review?{query}" if query else "#/review"
    run_monitor(printer, deployment, port, route, opens=not no_open)


@review.command()
@click.argument("item")
@_step_option
@_in_store
async def show(client: Client, printer: Printer, item: str, step: str | None) -> None:
    """Show one item.

    \b
    Examples:
      agentraft review show memo-17
    """  # noqa: D301
    found = await client.reviews.item(*parse_item_id(await _item_named(client, item, step, None)))
    (printer.document if printer.as_json else _print_item)(found)
    if found.wait.culprit and not printer.as_json:
        waits = await client.reviews.with_same_cause(found.wait.run_id, found.wait.id)
        _section("answer --all covers", "\n".join(map(_describe_call, waits)))


def _describe_call(wait: WaitView) -> str:
    """Return the call in a question whether an effect has happened, which is its second line."""
    return wait.question.split("\n")[1].removeprefix("Call: ")


@review.command()
@click.argument("item")
@click.argument("value", required=False)
@_field_option
@_decision_options
@_in_store
async def accept(client: Client, printer: Printer, **options: Any) -> list[str]:
    """Accept an item. VALUE is the correct output or a candidate's id.

    \b
    Examples:
      agentraft review accept ITEM "We refund 20 EUR."
      agentraft review accept ITEM --field total=60.30
    """  # noqa: D301
    return await _decide(client, printer, "accept", **options)


@review.command()
@click.argument("item")
@click.option("--blame", default="", metavar="STEP", help="Send the run back to this earlier step.")
@click.option(
    "--remove-note",
    "remove_notes",
    multiple=True,
    metavar="TEXT",
    help="Remove this earlier note. Its unique start is enough.",
)
@_decision_options
@_in_store
async def reject(client: Client, printer: Printer, **options: Any) -> list[str]:
    """Reject an item, or send its run back to an earlier step.

    \b
    Examples:
      agentraft review reject memo-17 --note "Name the quarter."
      agentraft review reject ITEM --blame read --note "The total is 100.00."
    """  # noqa: D301
    return await _decide(client, printer, "reject", **options)


@review.command()
@click.argument("item")
@click.argument("value", required=False)
@_field_option
@click.option(
    "--effect",
    "effects",
    multiple=True,
    metavar="ID",
    help="For same and undone: the effect that you mean, if the question lists several.",
)
@click.option(
    "--result", metavar="VALUE", help="For yes about an unknown outcome: the effect's result."
)
@click.option(
    "--all",
    "is_for_all",
    is_flag=True,
    help="For an unknown outcome: give this answer to all questions with the same cause.",
)
@_decision_options
@_in_store
async def answer(client: Client, printer: Printer, is_for_all: bool, **options: Any) -> list[str]:
    """Answer a question.

    \b
    Examples:
      agentraft review answer ITEM yes
      agentraft review answer ITEM --field amount=12,50 --field urgent=no
      agentraft review answer ITEM yes --result PAY-4711
      agentraft review answer ITEM no --all
      agentraft review answer ITEM undone --effect ID
    """  # noqa: D301
    if not (options["value"] or options["fields"]):
        raise click.UsageError("answer requires a VALUE, or else --field.")
    if not is_for_all:
        return await _decide(client, printer, "answer", **options)
    for option, name in (("--effect", "effects"), ("--field", "fields"), ("--result", "result")):
        if options.pop(name):
            raise click.UsageError(f"--all and {option} exclude each other.")
    return await _answer_all(client, printer, **options)


@review.command()
@click.argument("item")
@_decision_options
@_in_store
async def release(client: Client, printer: Printer, **options: Any) -> list[str]:
    """Release the entity of an effect whose outcome is unknown.

    \b
    Examples:
      agentraft review release ITEM
    """  # noqa: D301
    return await _decide(client, printer, "release", **options)


@review.command()
@_row_options
@_decision_options
@_in_store
async def accept_all(client: Client, printer: Printer, **options: Any) -> list[str]:
    """Accept the waiting outputs and step starts of a batch, without showing them.

    \b
    Examples:
      agentraft review accept-all --batch november --cause approval:reply
    """  # noqa: D301
    return await _decide_rows(client, printer, "accept", **options)


@review.command()
@_row_options
@_decision_options
@_in_store
async def reject_all(client: Client, printer: Printer, **options: Any) -> list[str]:
    """Reject the waiting outputs and step starts of a batch, without showing them.

    \b
    Examples:
      agentraft review reject-all --batch november --note "Offer no vouchers"
    """  # noqa: D301
    return await _decide_rows(client, printer, "reject", **options)


@review.command()
@click.argument("run_id", metavar="RUN")
@click.argument("value", required=False)
@_field_option
@click.option("--note", required=True, help="The reason.")
@by_option
@_in_store
async def correct(
    client: Client,
    printer: Printer,
    run_id: str,
    value: str | None,
    fields: dict[str, Cell],
    by: str,
    note: str,
) -> None:
    """Change the result of a run, or enter the output of its failed step.

    \b
    Examples:
      agentraft review correct RUN --field total=60.30 --note Misread
    """  # noqa: D301
    from agentraft_ray._cli.continuing import DecidedRuns  # noqa: PLC0415 - slow import

    if not note or (value is None) != bool(fields):
        raise click.UsageError("correct requires --note and either VALUE or --field.")
    run = await RunDecisions.read(client.logs, run_id)
    wait = run.to_correct()
    decision = Decision(run_id, wait.id, "accept", fields=fields, by=by, note=note)
    if value is not None:
        decision = replace(decision, value=Cell(value))
    with only_results_on_stdout():
        await corrections.correct(client, decision, await DecidedRuns(client).pipeline_of(run_id))
    if wait.about == "result":
        printer.result({"corrected": run_id}, "Corrected. The log keeps the earlier result.")
    else:
        printer.result({"corrected": run_id}, "Entered. The run continues from this value.")
        await _continue(client, printer, {run_id})


@review.command()
@click.argument("file", type=_FILE)
@_filter_options
@_in_store
async def export(
    client: Client,
    printer: Printer,
    file: Path,
    cause: tuple[WaitCause, ...],
    batch: str,
    pipeline: tuple[str, ...],
    order: ReviewOrder,
) -> None:
    """Write the waiting items to a new CSV file.

    \b
    Examples:
      agentraft review export items.csv --batch november
    """  # noqa: D301
    exported = await export_items(client, ReviewFilter(cause, batch, pipeline, order), file)
    printer.result({"exported": exported}, f"Exported to {file}: {exported:,}")


@review.command("import")
@click.argument("file", type=_FILE)
@by_option
@_in_store
async def import_file(client: Client, printer: Printer, file: Path, by: str) -> list[str]:
    """Apply the decisions in an exported file.

    Put one of a row's `choices` in the column `decision`, any corrected value in `value`, and the
    reason in `note`. If any row is invalid, nothing is imported. A decision is reported as `late`,
    and has no effect, if its item no longer waits. The file is not encrypted.

    You may save the sheet with any separator, or as a workbook. If the spreadsheet only
    reformats an `output`, such as `true` to `TRUE`, that does not count as an edit.

    \b
    Examples:
      agentraft review import items.csv
    """  # noqa: D301
    report = await import_decisions(client, file, by)
    counts = ", ".join(f"{len(ids):,} {name}" for name, ids in vars(report).items())
    printer.result(report, "\nlate: ".join([counts, *report.late]))
    return report.decided


async def _decide(
    client: Client,
    printer: Printer,
    choice: DecisionKind,
    *,
    item: str,
    step: str | None,
    by: str,
    note: str,
    value: str | None = None,
    fields: dict[str, Cell] | None = None,
    blame: str = "",
    effects: tuple[str, ...] = (),
    result: str | None = None,
    remove_notes: tuple[str, ...] = (),
) -> list[str]:
    named = await _item_named(client, item, step, None if blame else choice)
    found = await client.reviews.item(*parse_item_id(named))
    decision = build_decision(found, choice, value, by, note)
    if result is not None:
        decision = replace(decision, result=Cell(result))
    removed = [_whole_note(found, blame, start) for start in remove_notes]
    await client.decide(
        replace(decision, fields=fields, blame=blame, effects=effects, remove_notes=removed)
    )
    recorded = f"send back to {blame}" if blame else choice
    printer.result({"decided": [named]}, f"Recorded: {recorded}")
    return [named]


async def _answer_all(
    client: Client, printer: Printer, *, item: str, value: str, step: str | None, by: str, note: str
) -> list[str]:
    named = await _item_named(client, item, step, "answer")
    waits = await client.reviews.with_same_cause(*parse_item_id(named))
    printer.note("\n".join(map(_describe_call, waits)))
    if sys.stdin.isatty():
        click.confirm(f"Is {value!r} true for each of these calls?", abort=True, err=True)
    answered = []
    for wait in waits:
        decision = Decision(wait.run_id, wait.id, "answer", value, by=by, note=note, is_bulk=True)
        with contextlib.suppress(WaitEnded):  # Another reviewer was faster.
            await client.decide(decision)
            answered.append(item_id(wait))
    printer.result({"decided": answered}, f"Answered {format_count(len(answered), 'question')}.")
    return answered


async def _continue(client: Client, printer: Printer, run_ids: set[str]) -> None:
    """Continue the decided runs, or print how to continue them."""
    from agentraft_ray._cli.continuing import DecidedRuns  # noqa: PLC0415 - slow import

    decided = DecidedRuns(client)
    for run_id in run_ids:
        decided.add([run_id, *await client.ancestors(run_id)][-1])
    with only_results_on_stdout():
        await decided.continue_all()
    for text in sorted({await client.next_step(run_id) for run_id in run_ids} - {""}):
        printer.note(text)
    for run_id in run_ids:
        run = await RunDecisions.read(client.logs, run_id)
        if (end := run.state.finished) and (len(run_ids) == 1 or end.error):
            printer.note(f"Run {run_id}: {end.outcome}")
        for wait in run.undecided_waits():
            printer.note(f"Still waiting ({wait.cause}): agentraft review {run_id}:{wait.id}")


async def _item_named(client: Client, item: str, step: str | None, choice: str | None) -> str:
    """Return the id of the item RUN:WAIT, or of the only wait of RUN that the choice fits."""
    if ":" in item:
        if step is not None:
            raise click.UsageError("--step requires the id of a run, because RUN:WAIT has a step.")
        return item
    waits = [wait for wait in await client.waits(item) if step in (None, wait.step, wait.node)]
    if not waits:
        subject = f"run {item}" if step is None else f"step {step!r} of run {item}"
        raise click.UsageError(f"{subject} is not waiting for a decision.")
    # If no wait fits, `Client.decide` reports the decisions that do.
    waits = [wait for wait in waits if choice in wait.decisions] or waits
    waits = [wait for wait in waits if wait.run_id == item] or waits
    first = waits[0]
    # A parent shows the outputs of its checked nodes, but not those of other child runs.
    is_shown = first.run_id == item or first.node
    if len(waits) == 1 and (is_shown or choice in (None, "answer", "release")):
        return item_id(first)
    listed = "".join(f"\n  {item_id(wait)}  {wait.cause}:{_name_step(wait)}" for wait in waits)
    raise click.UsageError(
        f"run {item} waits for several decisions, or in a child run. Pass one of these items:"
        + clean(listed)
    )


async def _decide_rows(
    client: Client,
    printer: Printer,
    choice: DecisionKind,
    *,
    batch: str,
    cause: str | None,
    rows: tuple[str, ...],
    step: str | None,
    by: str,
    note: str,
) -> list[str]:
    if cause in CAUSES:
        raise click.UsageError("--cause must be a cause of `batch status`, such as approval:reply.")
    opened = AsyncBatch(client, batch)
    table = BatchTable(client.logs, batch)
    decide = opened.reject if choice == "reject" else opened.accept
    number = await decide(step, by=by, note=note, cause=cause, ids=rows or None)
    printer.result({"rows": number}, f"{choice.title()}ed {format_count(number, 'row')}.")
    return [table.run_id(entry) for entry in await find_decided_rows(client, table)]


def _whole_note(item: ReviewItem, blame: str, start: str) -> str:
    """Return the only note of the rejected step that starts with a text, or else that text."""
    notes = next((step.notes for step in item.earlier_steps if step.name == blame), item.notes)
    found = [note for note in notes if note.startswith(start)]
    return found[0] if len(found) == 1 else start


def _print_item(item: ReviewItem) -> None:
    wait = item.wait
    start = " before it runs" if wait.about == "running" else ""
    row = f", batch {item.batch}, row {item.row_id}" if item.batch else ""
    echo("")
    _section(f"{wait.cause}: {item.pipeline}, step {_name_step(wait)}{start}{row}", item_id(wait))
    _section("goal", item.goal)
    _section("inputs", item.inputs)
    for step, shown in item.earlier.items():
        _section(f"output of {step}", shown)
    effects = "\n".join(describe_action(effect, wait.run_id) for effect in item.effects)
    _section(f"effects so far: {item.effects_total:,}", effects)
    _section("original output", item.original)
    for made in item.decided:
        _section(f"value {made.id}, {made.kind}ed by {made.by} {made.note}", made.shown)
    title = "output" if wait.edited_by is None else f"output, edited by {wait.edited_by}"
    _section(title, None if wait.cause == "disagreement" else item.output)
    if item.disputes:
        _section("record", format_value(item.merged))
        _section("disputed fields (accept --field NAME=VALUE)", disputes_text(item))
    else:
        for one in item.candidates:
            _section(f"candidate {one.id} ({', '.join(one.voters)}) {one.finding}", one.shown)
    _section("finding", item.finding)
    proposed = (f"{one.by}: {one.kind} {one.value} {one.note}".strip() for one in item.proposed)
    _section("decisions that need more reviewers", "\n".join(proposed))
    _section("notes for the next attempt (reject --remove-note TEXT)", "\n".join(item.notes))
    if wait.effects:
        _section("question", wait.question.partition("\n")[0])
        for effect in wait.effects:
            _section(f"earlier effect {effect.id}", _side_by_side(effect, wait.new_call))
        _section("options", table_text(wait.meanings.items()))
    else:
        _section("error" if wait.about == "failure" else "question", wait.question)
        _section("options", "" if wait.meanings else "\n".join(wait.options))
        _section("cause", wait.culprit)
    _section("schema of the answer", as_json(wait.form) if wait.form else None)
    names = ", ".join(step.name for step in item.earlier_steps)
    _section("earlier steps (reject --blame STEP --note TEXT)", names)
    for earlier in item.earlier_steps:
        _section(f"notes for {earlier.name}", "\n".join(earlier.notes))


def _side_by_side(effect: EarlierEffectView, call: NewCallView | None) -> str:
    """Return a table of the arguments of an earlier effect, beside those of any new call."""
    new = call.arguments if call else {}
    rows = [
        ("", "MAY HAVE BEEN DONE" if effect.is_unknown else "ALREADY DONE", "REQUESTED NOW", ""),
        ("action", effect.name, call.name if call else "", ""),
    ]
    for name in effect.arguments | new:
        mark = "<- differs" if name in effect.differing else ""
        rows.append((name, effect.arguments.get(name, ""), new.get(name, ""), mark))
    if effect.result:
        rows.append(("result", effect.result, "", ""))
    return table_text(rows if call else [row[:2] for row in rows])


def _section(title: str, value: ShownValue | str | None) -> None:
    if not value:
        return
    text = clean(value) if isinstance(value, str) else highlight_ranges(value.text, value.marks)
    # Each line is marked, so that the text cannot imitate this command's own lines.
    echo(
        click.style(clean(title).replace("\n", " "), bold=True)
        + f"\n{text}".replace("\n", "\n  | ")
    )


def _name_step(wait: WaitView) -> str:
    return wait.node or wait.step
