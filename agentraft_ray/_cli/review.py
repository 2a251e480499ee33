"""The `review` command: the review inbox in a terminal."""

from __future__ import annotations

import asyncio
import sys
import uuid
from functools import partial
from pathlib import Path

import click

from agentraft_ray._cli.options import by_option, client_of, json_option, store_options
from agentraft_ray._cli.output import Printer, as_json, clean, describe_action, echo, file_errors
from agentraft_ray._cli.review_csv import (
    choices,
    decision_of,
    export_items,
    import_decisions,
    item_id,
)
from agentraft_ray._cli.transcript import highlighted
from agentraft_ray._protocol.records import WaitCause, abbreviated
from agentraft_ray._settings import ClusterSettings
from agentraft_ray._util.blocking import user_threads
from agentraft_ray._util.periodic import repeat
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
@click.option(
    "--cause", multiple=True, type=click.Choice(CAUSES), help="Only items with this cause."
)
@click.option("--batch", default="", help="Only the items of this batch.")
@click.option("--pipeline", multiple=True, help="Only the items of the pipeline with this name.")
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
    cause: tuple[WaitCause, ...],
    batch: str,
    pipeline: tuple[str, ...],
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
    approve, overrule, deny, release, or pick, answer or edit and a VALUE.

    \b
    Examples:
      agentraft review --batch november --cause rejected
      agentraft review --list
      agentraft review ITEM edit "We refund 20 EUR."
      agentraft review --export items.csv
      agentraft review --import items.csv
    """  # noqa: D301
    wanted = ReviewFilter(cause, batch, pipeline)
    if sum(map(bool, (item, lists, target, source))) > 1:
        raise click.UsageError("Pass only one of ITEM, --list, --export and --import.")
    if (item or source) and wanted != ReviewFilter():
        raise click.UsageError("Filters do not apply to ITEM or --import.")
    _check_decision(choice, value, note)

    async def run() -> None:
        async with client_of(deployment) as client:
            if batch:  # A misspelled name must not look like an empty inbox.
                await BatchTable(client.logs, batch).head()
            decided: list[str] = []
            if item and choice:
                await client.decide(decision_of(item, choice, value, by, note))
                decided = [item]
                _report(printer, {"decided": decided}, f"Recorded: {choice}")
            elif item:
                found = await client.reviews.item(*item.partition(":")[::2])
                (printer.document if printer.as_json else _print_item)(found)
            elif target:
                count = await export_items(client, wanted, target)
                _report(printer, {"exported": count}, f"Exported to {target}: {count:,}")
            elif source:
                report = await import_decisions(client, source, by)
                decided = report.decided
                counts = ", ".join(f"{len(ids):,} {name}" for name, ids in vars(report).items())
                _report(printer, report, "\nstale: ".join([counts, *report.stale]))
            elif lists or printer.as_json or not (sys.stdin.isatty() and sys.stdout.isatty()):
                await _list(client, printer, wanted)
            else:
                decided = await _interact(client, printer, wanted, by)
            steps = {await client.next_step(name.partition(":")[0]) for name in decided}
            for text in sorted(steps - {""}):
                printer.note(text)

    with file_errors():
        asyncio.run(run())


def _check_decision(choice: str | None, value: str, note: str) -> None:
    if choice in ("edit", "pick", "answer") and not value:
        raise click.UsageError(f"{choice} requires a VALUE.")
    if note and not choice:
        raise click.UsageError("--note requires ITEM and DECISION.")


def _report(printer: Printer, document: object, text: str) -> None:
    if printer.as_json:
        printer.document(document)
    else:
        printer.line(text)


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
    counts = ", ".join(f"{cause}: {count:,}" for cause, count in page.counts.items() if count)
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
