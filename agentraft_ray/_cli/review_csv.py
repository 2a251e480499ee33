"""The CSV file in which reviewers decide waits with a spreadsheet."""

from __future__ import annotations

import csv
import re
import uuid
from dataclasses import dataclass, field, replace
from itertools import chain
from pathlib import Path
from typing import cast

from agentraft_ray._cli.output import clean, describe_action, item_id
from agentraft_ray._protocol.waits import DecisionKind
from agentraft_ray._util.identity import digest_of_parts
from agentraft_ray._util.private_files import open_private
from agentraft_ray.batch._export import FORMULA
from agentraft_ray.client import Client, Decision, ReviewFilter, ReviewItem, WaitView
from agentraft_ray.client._decisions import RunDecisions
from agentraft_ray.errors import (
    AgentRaftError,
    InvalidConfig,
    RunExpired,
    RunNotFound,
    StoreError,
    WaitEnded,
)

_COLUMNS = (
    "id cause batch row_id pipeline step goal inputs earlier effects question finding candidates "
    "output choices decision value note by"
).split()
# Apostrophes before a formula are escaped too, so that the escape can be undone exactly.
_NEEDS_ESCAPE = re.compile(f"'*(?:{FORMULA.pattern})")
_MAX_FIELD_CHARS = 2**31 - 1
_MAX_CELL_UNITS = 32_000  # An Excel cell holds 32,767 UTF-16 code units.
_MAX_PROBLEMS = 20


@dataclass
class ImportReport:
    """The ids of the items that an import has decided, had decided before, or came too late for."""

    decided: list[str] = field(default_factory=list)
    repeated: list[str] = field(default_factory=list)
    stale: list[str] = field(default_factory=list)


def choices(wait: WaitView) -> list[str]:
    """Return the words with which a wait can be decided."""
    return [
        "overrule" if (kind, wait.cause) == ("approve", "rejected") else kind
        for kind in wait.decisions
    ]


def decision_of(item: str, choice: str, value: str, by: str, note: str) -> Decision:
    """Return the decision for an `item_id` and a choice, which `Client.decide` validates."""
    run_id, _, wait_id = item.partition(":")
    if not re.fullmatch("[0-9a-f]{32}", wait_id):
        raise InvalidConfig(f"the id must be RUN:WAIT from `review --list`, got {item!r:.200}.")
    kind = cast("DecisionKind", "approve" if choice == "overrule" else choice)
    return Decision(run_id, wait_id, kind, value, by=by, note=note, overrule=choice == "overrule")


async def export_items(client: Client, wanted: ReviewFilter, path: Path) -> int:
    """Write the selected items to a new file, and return their number."""
    count = 0
    with open_private(path, "x") as file:
        file.reconfigure(encoding="utf-8-sig", newline="")  # type: ignore[attr-defined]
        writer = csv.DictWriter(file, _COLUMNS, quoting=csv.QUOTE_ALL)
        writer.writeheader()
        async for entry in client.reviews.entries(wanted):
            try:
                cells = _cells(await client.reviews.item(entry.wait.run_id, entry.wait.id))
            except WaitEnded:
                continue
            writer.writerow({name: _escaped(_fitted(text)) for name, text in cells.items()})
            count += 1
    return count


def _cells(item: ReviewItem) -> dict[str, str]:
    wait, output = item.wait, item.output
    draft = wait.invalid_edit.text if wait.invalid_edit else _edit_text(item)
    cells = {
        "id": item_id(wait),
        "cause": wait.cause,
        "batch": item.batch or "",
        "row_id": item.row_id or "",
        "pipeline": item.pipeline,
        "step": wait.step + " before it runs" * (wait.about == "running"),
        "goal": clean(item.goal),
        "inputs": item.inputs.text,
        "earlier": "\n".join(f"{step}: {shown.text}" for step, shown in item.earlier.items()),
        "effects": "\n".join(describe_action(effect, wait.run_id) for effect in item.effects),
        "question": clean(" | ".join([wait.question, *wait.options])),
        "finding": clean(item.finding),
        "candidates": "\n".join(f"#{one.id}: {one.shown.text}" for one in item.candidates),
        "output": output.text if output else "",
        "value": draft,
    }
    subject = (
        ("inputs", "earlier")
        if wait.about == "running"
        else ("question", "candidates", "output", "value")
    )
    is_complete = all(_fitted(cells[name]) == cells[name] for name in subject)
    return cells | {
        "choices": ", ".join(one for one in choices(wait) if is_complete or one == "deny")
    }


def _edit_text(item: ReviewItem) -> str:
    return item.output.edit_text or "" if item.output else ""


def _fitted(text: str) -> str:
    """Return a text that fits a cell, with a notice if its end is missing."""
    units = text.encode("utf-16-le")
    if len(units) <= 2 * _MAX_CELL_UNITS:
        return text
    start = units[: 2 * _MAX_CELL_UNITS].decode("utf-16-le", "ignore")
    return f"[truncated; see `agentraft review ITEM`] {start}"


async def import_decisions(client: Client, path: Path, by: str) -> ImportReport:
    """Apply the decisions in a file. If any is invalid, raise InvalidConfig and apply none."""
    report, problems, seen = ImportReport(), list[str](), set[str]()
    valid: list[tuple[str, Decision, str]] = []
    for number, row in _decided_rows(path):
        name = _unescaped(row["id"])
        mark = digest_of_parts(*(row[key].encode() for key in ("id", "decision", "value"))).hex()[
            :24
        ]
        if name in seen:
            problems.append(f"row {number}: the item already has a decision in this file")
        seen.add(name)
        try:
            if (decision := await _checked(client, row, by, mark)) is None:
                report.repeated.append(name)
            else:
                valid.append((name, decision, f"{mark}-{uuid.uuid4().hex}"))
        except (WaitEnded, RunNotFound, RunExpired):
            report.stale.append(name)
        except StoreError:
            raise
        except AgentRaftError as error:
            problems.append(f"row {number}: {error}")
    if problems:
        summary = f"Nothing was imported. Correct the invalid rows of {path} ({len(problems):,}):"
        raise InvalidConfig("\n".join([summary, *problems[:_MAX_PROBLEMS]]))
    for name, decision, command_id in valid:
        try:
            await client.decide(decision, command_id=command_id)
            report.decided.append(name)
        except WaitEnded:
            report.stale.append(name)
    return report


async def _checked(client: Client, row: dict[str, str], by: str, mark: str) -> Decision | None:
    """Return a row's valid decision, or None if a command whose id starts with `mark` made it."""
    choice = row["decision"].strip().lower()
    name, author, note = (_unescaped(row.get(column, "")) for column in ("id", "by", "note"))
    decision = decision_of(name, choice, "", author or by, note)
    run = await RunDecisions.read(client.logs, decision.run_id)
    if any(first.id.startswith(mark) for first in run.about(decision.wait_id)[:1]):
        return None
    item = await client.reviews.item(decision.run_id, decision.wait_id)
    cells = _cells(item)
    if choice in choices(item.wait) and choice not in cells["choices"].split(", "):
        raise InvalidConfig(f"the item is too long for a spreadsheet. Use: agentraft review {name}")
    texts = {
        column: _unescaped(row.get(column, ""), cells[column]) for column in ("output", "value")
    }
    value = texts["value"] if "\r" in cells["value"] else texts["value"].replace("\r\n", "\n")
    values = {"edit": value, "answer": value, "pick": value.strip("# ")}
    decision = replace(decision, value=values.get(choice, ""))
    await run.command(decision)
    changed = [
        column
        for column, original in (("output", cells["output"]), ("value", _edit_text(item)))
        if texts[column] and texts[column].splitlines() != original.splitlines()
    ]
    ignored = [
        column for column in changed if choice not in values or texts[column] != texts["value"]
    ]
    if ignored and choice != "deny":
        raise InvalidConfig(
            f"{choice} would ignore the changed {ignored[0]!r} cell. Clear that cell. To change "
            "the output, put the new output in 'value' and decide 'edit'."
        )
    if choice in ("edit", "answer") and "value" not in changed:
        raise InvalidConfig(
            f"the {choice} must be in the 'value' cell, which is empty or unchanged."
        )
    return decision


def _decided_rows(path: Path) -> list[tuple[int, dict[str, str]]]:
    csv.field_size_limit(_MAX_FIELD_CHARS)
    try:
        with path.open(encoding="utf-8-sig", newline="") as file:
            first = file.readline()
            delimiter = max(",;\t", key=first.count)  # Spreadsheets use the locale's delimiter.
            reader = csv.reader(chain([first], file), delimiter=delimiter, strict=True)
            header = next(reader, [])
            if any(header.count(name) != 1 for name in ("id", "decision", "value")):
                raise ValueError("the columns id, decision and value must occur once")  # noqa: TRY301
            rows = (
                (number, dict(zip(header, cells, strict=True)))
                for number, cells in enumerate(reader, 2)
                if cells
            )
            return [(number, row) for number, row in rows if row["decision"].strip()]
    except (csv.Error, ValueError) as error:
        raise InvalidConfig(
            f"{path} must be CSV in UTF-8 with rows of equal length: {error}"
        ) from None


def _escaped(text: str) -> str:
    return "'" * bool(_NEEDS_ESCAPE.match(text)) + text


def _unescaped(text: str, exported: str = "") -> str:
    """Remove a cell's escape, even if an edit of the `exported` text no longer needs the escape."""
    return text.removeprefix("'") if any(map(_NEEDS_ESCAPE.match, (text, exported))) else text
