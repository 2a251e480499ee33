"""The `review` command: all decisions of reviewers, singly or in bulk."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import cast, get_args
from urllib.parse import urlencode

import click

from agentraft_ray._cli.options import by_option, client_of, json_option, store_options
from agentraft_ray._cli.output import (
    Printer,
    as_json,
    clean,
    count,
    describe_action,
    echo,
    file_errors,
    item_id,
    only_results_on_stdout,
)
from agentraft_ray._cli.review_csv import (
    decision_of,
    disputes_text,
    export_items,
    import_decisions,
    text_of,
    value_of,
    wait_of,
)
from agentraft_ray._cli.serve import run_monitor
from agentraft_ray._cli.transcript import highlighted
from agentraft_ray._protocol.records import WaitCause, abbreviated
from agentraft_ray._protocol.waits import DecisionKind
from agentraft_ray._settings import ClusterSettings
from agentraft_ray._util.import_paths import add_project_to_path
from agentraft_ray.batch import AsyncBatch, RowFilter
from agentraft_ray.batch._corrected_rows import shipped_output
from agentraft_ray.batch._outcomes import decided_rows
from agentraft_ray.checkpoint._batches.table import BatchTable
from agentraft_ray.client import Client, ReviewFilter, ReviewItem, ShownValue
from agentraft_ray.client._decisions import RunDecisions, send_held
from agentraft_ray.client._review_inbox import CAUSES, MAX_PAGE_ENTRIES

__all__ = ["review"]

_FILE = click.Path(dir_okay=False, path_type=Path)


@click.command()
@click.argument("item", required=False)
@click.argument(
    "choice",
    required=False,
    metavar="[DECISION]",
    type=click.Choice([*get_args(DecisionKind), "correct"]),
)
@click.argument("value", required=False)
@click.option(
    "--field", "fields", multiple=True, metavar="NAME=VALUE", help="The correct value of a field."
)
@click.option("--step", help="The step of ITEM or --all, if several are waiting.")
@click.option(
    "--cause",
    multiple=True,
    help=f"Only items with this cause: {', '.join(CAUSES)}. For --all, a cause of `batch status`.",
)
@click.option("--batch", default="", help="Only the items of this batch.")
@click.option("--pipeline", multiple=True, help="Only the items of the pipeline with this name.")
@click.option(
    "--all",
    "bulk",
    type=click.Choice(["accept", "reject"]),
    help="Decide all waiting outputs and step starts of --batch, without showing them.",
)
@click.option("--row", "rows", multiple=True, metavar="ID", help="Restrict --all to these rows.")
@click.option("--web", is_flag=True, help="Review in the monitor, which also shows runs.")
@click.option("--port", type=click.IntRange(0, 65_535), help="The monitor's port (default: any).")
@click.option("--no-open", is_flag=True, help="Only print the monitor's link.")
@click.option("--export", "target", type=_FILE, help="Write the items to a new CSV file.")
@click.option("--import", "source", type=_FILE, help="Apply the decisions in such a file.")
@click.option("--note", default="", help="The reason for DECISION, or the hint for the retry.")
@by_option
@json_option
@store_options
def review(
    item: str | None,
    choice: str | None,
    value: str | None,
    fields: tuple[str, ...],
    step: str | None,
    cause: tuple[str, ...],
    batch: str,
    pipeline: tuple[str, ...],
    bulk: str | None,
    rows: tuple[str, ...],
    web: bool,
    port: int | None,
    no_open: bool,
    target: Path | None,
    source: Path | None,
    note: str,
    by: str,
    printer: Printer,
    deployment: ClusterSettings,
) -> None:
    """List, show and decide the waiting items of all runs and batches.

    ITEM is RUN:WAIT from the list, or the id of a run that waits for one decision. DECISION is
    accept, reject, answer or release. VALUE is the answer, the correct output or a candidate's id.
    To change the result of a run that has succeeded, pass its id and correct.

    A decided run continues here, unless its pipeline is defined in a script or a notebook. Run such
    a program again to apply the decisions.

    \b
    Examples:
      agentraft review --batch november --cause rejected
      agentraft review --web
      agentraft review memo-17 reject --note "Name the quarter."
      agentraft review ITEM accept "We refund 20 EUR."
      agentraft review ITEM accept --field total=60.30
      agentraft review RUN correct --field total=60.30 --note "Misread"
      agentraft review --batch november --all accept --cause approval:reply
      agentraft review --export items.csv
      agentraft review --import items.csv
    """  # noqa: D301
    _check_usage(**click.get_current_context().params)
    add_project_to_path()
    if web:
        query = urlencode({"batch": batch or (), "cause": cause, "pipeline": pipeline}, doseq=True)
        route = f"#/review?{query}" if query else "#/review"
        run_monitor(printer, deployment, port or 0, route, opens=not no_open)
        return
    wanted = ReviewFilter(cast("tuple[WaitCause, ...]", cause), batch, pipeline)

    async def run() -> None:
        async with client_of(deployment) as client:
            if batch:  # A misspelled name must not look like an empty inbox.
                await BatchTable(client.logs, batch).head()
            decided = await send_held(client.logs, waits=False)
            if bulk:
                filters = RowFilter(cause=cause[0] if cause else None, ids=rows or None)
                number = await _decide_rows(
                    AsyncBatch(client, batch), bulk, step, by, note, filters
                )
                printer.result({"rows": number}, f"{bulk.title()}ed {count(number, 'row')}.")
                table = BatchTable(client.logs, batch)
                decided += map(table.run_id, await decided_rows(client, table))
            elif item and choice == "correct":
                await _correct(client, item, value, fields, by, note)
                printer.result({"corrected": item}, "Corrected. The log keeps the earlier result.")
            elif item and choice:
                named = await _item_named(client, item, step, choice)
                decided.append(named)
                found = await client.reviews.item(*wait_of(named))
                decision = decision_of(found, choice, value, by, note)
                await client.decide(replace(decision, fields=_answers(fields)))
                printer.result({"decided": [named]}, f"Recorded: {choice}")
            elif item:
                named = await _item_named(client, item, step, None)
                found = await client.reviews.item(*wait_of(named))
                (printer.document if printer.as_json else _print_item)(found)
            elif target:
                exported = await export_items(client, wanted, target)
                printer.result({"exported": exported}, f"Exported to {target}: {exported:,}")
            elif source:
                report = await import_decisions(client, source, by)
                decided += report.decided
                counts = ", ".join(f"{len(ids):,} {name}" for name, ids in vars(report).items())
                printer.result(report, "\nstale: ".join([counts, *report.stale]))
            else:
                await _list(client, printer, wanted)
            if decided:
                await _continue(client, printer, {name.partition(":")[0] for name in decided})

    with file_errors():
        asyncio.run(run())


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
        for wait in run.undecided():
            printer.note(f"Still waiting ({wait.cause}): agentraft review {run_id}:{wait.id}")


async def _correct(
    client: Client, run_id: str, text: str | None, fields: tuple[str, ...], by: str, note: str
) -> None:
    from agentraft_ray._cli.continuing import DecidedRuns  # noqa: PLC0415 - slow import

    old, _ = await shipped_output(client, run_id)
    new = old.answered(_answers(fields)) if text is None else value_of(text, old.record)
    with only_results_on_stdout():
        await DecidedRuns(client).correct(run_id, new, by=by, note=note)


def _check_usage(
    *,
    item: str | None,
    choice: str | None,
    value: str | None,
    fields: tuple[str, ...],
    step: str | None,
    cause: tuple[str, ...],
    batch: str,
    pipeline: tuple[str, ...],
    bulk: str | None,
    rows: tuple[str, ...],
    web: bool,
    port: int | None,
    no_open: bool,
    target: Path | None,
    source: Path | None,
    note: str,
    **_: object,
) -> None:
    """Reject arguments that would have no effect."""
    for is_wrong, message in (
        (
            sum(map(bool, (item, bulk, web, target, source))) > 1,
            "Pass only one of ITEM, --all, --web, --export and --import.",
        ),
        (
            (item or source) and (cause or batch or pipeline),
            "Filters do not apply to ITEM or --import.",
        ),
        (
            web and (cause[1:] or pipeline[1:]),
            "--web takes at most one --cause and one --pipeline.",
        ),
        (choice == "answer" and not value, "answer requires a VALUE."),
        (fields and choice not in ("accept", "correct"), "--field requires accept or correct."),
        (
            choice == "correct" and (step or not note or (value is None) != bool(fields)),
            "correct requires --note and either VALUE or --field, and takes no --step.",
        ),
        (any("=" not in field for field in fields), "--field must be NAME=VALUE."),
        (
            choice in ("reject", "release") and value,
            f"{choice} takes no VALUE. Use --step for a step, and --note for a comment.",
        ),
        (note and not (choice or bulk), "--note requires ITEM and DECISION, or --all."),
        (step and not (item or bulk), "--step requires ITEM or --all."),
        (rows and not bulk, "--row requires --all."),
        ((port is not None or no_open) and not web, "--port and --no-open require --web."),
        (
            bulk and (not batch or pipeline or len(cause) > 1),
            "--all requires --batch, with at most one --cause and without --pipeline.",
        ),
        (
            not bulk and set(cause) - set(CAUSES),
            f"--cause must be one of {', '.join(CAUSES)}, got {', '.join(cause)}.",
        ),
        (
            bulk and cause and ":" not in cause[0],
            "With --all, --cause must be a cause of `batch status`, such as approval:reply.",
        ),
    ):
        if is_wrong:
            raise click.UsageError(message)


def _answers(fields: tuple[str, ...]) -> dict[str, str]:
    return dict(field.split("=", 1) for field in fields)


async def _item_named(client: Client, item: str, step: str | None, choice: str | None) -> str:
    """Return the id of the item RUN:WAIT, or of the only wait of RUN that the choice fits."""
    if ":" in item:
        if step is not None:
            raise click.UsageError("--step requires the id of a run, because RUN:WAIT has a step.")
        return item
    waits = [wait for wait in await client.waits(item) if step in (None, wait.step)]
    if not waits:
        subject = f"run {item}" if step is None else f"step {step!r} of run {item}"
        raise click.UsageError(f"{subject} is not waiting for a decision.")
    # If no wait fits, `Client.decide` reports the decisions that do.
    waits = [wait for wait in waits if choice in wait.decisions] or waits
    waits = [wait for wait in waits if wait.run_id == item] or waits
    first = waits[0]
    # The parent does not show the outputs of its child runs, so they are approved by their own id.
    if len(waits) == 1 and (first.run_id == item or choice in (None, "answer", "release")):
        return item_id(first)
    listed = "".join(f"\n  {item_id(wait)}  {wait.cause}:{wait.step}" for wait in waits)
    raise click.UsageError(
        f"run {item} waits for several decisions, or in a child run. Pass one of these items:"
        + clean(listed)
    )


async def _decide_rows(
    batch: AsyncBatch, choice: str, step: str | None, by: str, note: str, filters: RowFilter
) -> int:
    decide = batch.reject if choice == "reject" else batch.accept
    return await decide(step, by=by, note=note, **filters)


async def _list(client: Client, printer: Printer, wanted: ReviewFilter) -> None:
    page = await client.reviews.page(wanted, limit=MAX_PAGE_ENTRIES)
    while page.next and not page.entries:
        page = await client.reviews.page(wanted, limit=MAX_PAGE_ENTRIES, after=page.next)
    if printer.as_json:
        printer.document(page)
        return
    for entry in page.entries:  # A table would cut the ids.
        wait, row = entry.wait, f"  row {entry.row_id}" if entry.row_id else ""
        about = abbreviated(entry.finding or wait.question or entry.goal, 100)
        printer.line(f"{item_id(wait)}  {wait.cause}:{wait.step}{row}  {about}".replace("\n", " "))
    counts = ", ".join(f"{cause}: {total:,}" for cause, total in page.counts.items() if total)
    printer.note(counts or "Nothing waits for review.")


def _print_item(item: ReviewItem) -> None:
    wait = item.wait
    start = " before it runs" if wait.about == "running" else ""
    row = f", batch {item.batch}, row {item.row_id}" if item.batch else ""
    echo("")
    _section(f"{wait.cause}: {item.pipeline}, step {wait.step}{start}{row}", item_id(wait))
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
        _section("record", text_of(item.merged))
        _section("disputed fields (accept --field NAME=VALUE)", disputes_text(item))
    for one in () if item.disputes else item.candidates:
        _section(f"candidate {one.id} ({', '.join(one.voters)}) {one.finding}", one.shown)
    _section("finding", item.finding)
    _section("question", wait.question)
    _section("options", "\n".join(wait.options))
    _section("schema of the answer", as_json(wait.form) if wait.form else None)


def _section(title: str, value: ShownValue | str | None) -> None:
    if not value:
        return
    text = clean(value) if isinstance(value, str) else highlighted(value.text, value.marks)
    # Each line is marked, so that the text cannot imitate this command's own lines.
    echo(
        click.style(clean(title).replace("\n", " "), bold=True)
        + f"\n{text}".replace("\n", "\n  | ")
    )
