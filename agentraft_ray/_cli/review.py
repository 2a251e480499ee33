"""The `review` command: all decisions of reviewers, singly or in bulk."""

from __future__ import annotations

import asyncio
import sys
import uuid
from functools import partial
from pathlib import Path
from typing import cast

import click

from agentraft_ray._cli.options import by_option, client_of, json_option, store_options, with_client
from agentraft_ray._cli.output import (
    Printer,
    as_json,
    clean,
    count,
    describe_action,
    echo,
    file_errors,
    item_id,
)
from agentraft_ray._cli.review_csv import (
    choices,
    decision_of,
    export_items,
    import_decisions,
)
from agentraft_ray._cli.serve import run_monitor
from agentraft_ray._cli.transcript import highlighted
from agentraft_ray._protocol.records import WaitCause, abbreviated
from agentraft_ray._settings import ClusterSettings
from agentraft_ray._util.blocking import user_threads
from agentraft_ray._util.periodic import repeat
from agentraft_ray.batch import AsyncBatch, RowFilter
from agentraft_ray.checkpoint._batches.table import BatchTable
from agentraft_ray.client import Client, ReviewFilter, ReviewItem, ShownValue
from agentraft_ray.client._review_inbox import CAUSES, CLAIM_S, MAX_PAGE_ENTRIES
from agentraft_ray.errors import AgentRaftError, StoreError, WaitEnded

__all__ = ["review"]

_KEYS = {
    "a": "approve",
    "O": "overrule",
    "d": "deny",
    "e": "edit",
    "p": "pick",
    "t": "answer",
    "r": "release",
}
_FILE = click.Path(dir_okay=False, path_type=Path)


@click.command()
@click.argument("item", required=False)
@click.argument(
    "choice", required=False, metavar="[DECISION]", type=click.Choice([*_KEYS.values()])
)
@click.argument("value", default="")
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
    type=click.Choice(["approve", "overrule", "deny"]),
    help="Decide all waiting outputs and step starts of --batch, without showing them.",
)
@click.option("--row", "rows", multiple=True, metavar="ID", help="Restrict --all to these rows.")
@click.option("--web", is_flag=True, help="Review in the monitor, which also shows runs.")
@click.option("--port", type=click.IntRange(0, 65_535), help="The monitor's port (default: any).")
@click.option("--no-open", is_flag=True, help="Only print the monitor's link.")
@click.option("--list", "lists", is_flag=True, help="List the first 100 items.")
@click.option("--export", "target", type=_FILE, help="Write the items to a new CSV file.")
@click.option("--import", "source", type=_FILE, help="Apply the decisions in such a file.")
@click.option("--note", default="", help="A comment on DECISION, or the hint after a denial.")
@by_option
@json_option
@store_options
def review(
    item: str | None,
    choice: str | None,
    value: str,
    step: str | None,
    cause: tuple[str, ...],
    batch: str,
    pipeline: tuple[str, ...],
    bulk: str | None,
    rows: tuple[str, ...],
    web: bool,
    port: int | None,
    no_open: bool,
    lists: bool,
    target: Path | None,
    source: Path | None,
    note: str,
    by: str,
    printer: Printer,
    deployment: ClusterSettings,
) -> None:
    """Review the waiting items of all runs and batches, with one key per decision.

    Without a terminal, the items are listed. With ITEM, that item is shown, or decided with
    approve, overrule, deny, release, or pick, answer or edit and a VALUE. ITEM is RUN:WAIT from
    --list, or the id of a run that waits for one decision.

    A running coordinator applies a decision immediately. If none is running, use `agentraft resume`
    or `agentraft batch run`.

    \b
    Examples:
      agentraft review --batch november --cause rejected
      agentraft review --web
      agentraft review memo-17 deny --note "Name the quarter."
      agentraft review ITEM edit "We refund 20 EUR."
      agentraft review --batch november --all approve --cause approval:reply
      agentraft review --export items.csv
      agentraft review --import items.csv
    """  # noqa: D301
    _check_usage(**click.get_current_context().params)
    if web:
        run_monitor(printer, deployment, port or 0, opens=not no_open)
        return
    if bulk:
        filters = RowFilter(cause=cause[0] if cause else None, ids=rows or None)
        number = with_client(
            deployment,
            lambda client: _decide_rows(AsyncBatch(client, batch), bulk, step, by, note, filters),
        )
        verb = "Denied" if bulk == "deny" else "Approved"
        printer.result({"rows": number}, f"{verb} {count(number, 'row')}.")
        return
    wanted = ReviewFilter(cast("tuple[WaitCause, ...]", cause), batch, pipeline)

    async def run() -> None:
        async with client_of(deployment) as client:
            if batch:  # A misspelled name must not look like an empty inbox.
                await BatchTable(client.logs, batch).head()
            decided: list[str] = []
            if item and choice:
                decided = [await _item_named(client, item, step, choice)]
                await client.decide(decision_of(decided[0], choice, value, by, note))
                printer.result({"decided": decided}, f"Recorded: {choice}")
            elif item:
                named = await _item_named(client, item, step, None)
                found = await client.reviews.item(*named.partition(":")[::2])
                (printer.document if printer.as_json else _print_item)(found)
            elif target:
                exported = await export_items(client, wanted, target)
                printer.result({"exported": exported}, f"Exported to {target}: {exported:,}")
            elif source:
                report = await import_decisions(client, source, by)
                decided = report.decided
                counts = ", ".join(f"{len(ids):,} {name}" for name, ids in vars(report).items())
                printer.result(report, "\nstale: ".join([counts, *report.stale]))
            elif lists or printer.as_json or not (sys.stdin.isatty() and sys.stdout.isatty()):
                await _list(client, printer, wanted)
            else:
                decided = await _interact(client, printer, wanted, by)
            steps = {await client.next_step(name.partition(":")[0]) for name in decided}
            for text in sorted(steps - {""}):
                printer.note(text)

    with file_errors():
        asyncio.run(run())


def _check_usage(
    *,
    item: str | None,
    choice: str | None,
    value: str,
    step: str | None,
    cause: tuple[str, ...],
    batch: str,
    pipeline: tuple[str, ...],
    bulk: str | None,
    rows: tuple[str, ...],
    web: bool,
    port: int | None,
    no_open: bool,
    lists: bool,
    target: Path | None,
    source: Path | None,
    note: str,
    **_: object,
) -> None:
    """Reject arguments that would have no effect."""
    for is_wrong, message in (
        (
            sum(map(bool, (item, bulk, web, lists, target, source))) > 1,
            "Pass only one of ITEM, --all, --web, --list, --export and --import.",
        ),
        (
            (item or source or web) and (cause or batch or pipeline),
            "Filters do not apply to ITEM, --web or --import.",
        ),
        (choice in ("edit", "pick", "answer") and not value, f"{choice} requires a VALUE."),
        (
            choice not in ("edit", "pick", "answer") and value,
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
    kind = "approve" if choice == "overrule" else choice
    # If no wait fits, `Client.decide` reports the decisions that do.
    waits = [wait for wait in waits if kind in wait.decisions] or waits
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
    if choice == "deny":
        return await batch.deny(step, by=by, note=note, **filters)
    return await batch.approve(step, by=by, note=note, overrule=choice == "overrule", **filters)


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


async def _interact(client: Client, printer: Printer, wanted: ReviewFilter, by: str) -> list[str]:
    """Present one claimed item after another, and return the ids of the decided ones."""
    reviewer, after, decided = f"{by} {uuid.uuid4().hex}", None, list[str]()
    while item := await client.reviews.claim_next(reviewer, wanted, after=after):
        claim = partial(client.reviews.claim, reviewer, item.wait)
        renewal = asyncio.create_task(
            repeat(
                claim,
                every_s=CLAIM_S / 5,
                retry_on=StoreError,
                name="renew the claim",
                wait_first=True,
            )
        )
        try:
            _print_item(item)
            choice = await _decide(client, printer, item, by)
        finally:
            renewal.cancel()
            await asyncio.wait([renewal])
            await claim(release=True)
        if choice == "quit":
            return decided
        if choice == "skip":
            after = item.cursor
        else:
            decided.append(item_id(item.wait))
    printer.line("No further item is free.")
    return decided


async def _decide(client: Client, printer: Printer, item: ReviewItem, by: str) -> str:
    """Read keys until the item is decided or left, and return the choice."""
    wait = item.wait
    draft = (
        wait.invalid_edit.text
        if wait.invalid_edit
        else item.output.edit_text
        if item.output
        else None
    )
    while True:
        choice, value, note = await user_threads.run(_read_choice, item, draft)
        if choice in ("skip", "quit"):
            return choice
        draft = value if choice == "edit" else draft
        try:
            await client.decide(decision_of(item_id(wait), choice, value, by, note))
        except AgentRaftError as error:
            printer.note(str(error))
            if isinstance(error, WaitEnded):
                return choice
        else:
            checked = ". It returns here if it fails its checks." * (choice in ("edit", "pick"))
            printer.line(f"Recorded: {choice}{checked}")
            return choice


def _read_choice(item: ReviewItem, draft: str | None) -> tuple[str, str, str]:
    """Return the reviewer's choice, with its value and note."""
    allowed = set(choices(item.wait)) - ({"edit"} if draft is None else set())
    keys = {key: name for key, name in _KEYS.items() if name in allowed} | {
        "s": "skip",
        "q": "quit",
    }
    options = [("pick", one.id) for one in item.candidates]
    options += [("answer", option) for option in item.wait.options]
    numbered = dict(zip("123456789", options, strict=False))
    labels = {key: " ".join(option) for key, option in numbered.items()} | keys
    echo(clean("  ".join(f"[{key}] {label}" for key, label in labels.items())))
    while True:
        try:
            key = click.getchar() or "q"
        except (KeyboardInterrupt, EOFError):
            key = "q"
        if key in numbered:
            return *numbered[key], ""
        match keys.get(key):
            case "edit":
                assert draft is not None
                if (text := click.edit(draft)) is not None:  # `edit` adds a final newline.
                    return "edit", text if draft.endswith("\n") else text.removesuffix("\n"), ""
            case "deny" if item.wait.about == "output":
                return "deny", "", click.prompt("Hint for the retry", "", show_default=False)
            case "pick" | "answer" as choice:
                return choice, click.prompt(choice.title()), ""
            case str(choice):
                return choice, "", ""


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
    title = "output" if wait.edited_by is None else f"output, edited by {wait.edited_by}"
    _section(title, None if wait.cause == "disagreement" else item.output)
    for number, one in enumerate(item.candidates, 1):
        _section(f"[{number}] {one.id} ({', '.join(one.voters)}) {one.finding}", one.shown)
    _section("finding", item.finding)
    _section("question", wait.question)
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
