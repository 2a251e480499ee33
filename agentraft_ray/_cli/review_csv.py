"""The CSV file in which reviewers decide waits with a spreadsheet."""

from __future__ import annotations

import csv
import re
import uuid
from dataclasses import dataclass, field
from pathlib import Path
from typing import cast

from agentraft_ray._cli.output import clean, describe_action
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
_MAX_PROBLEMS = 20


@dataclass
class ImportReport:
    """The ids of the items that an import has decided, had decided before, or came too late for."""

    decided: list[str] = field(default_factory=list)
    repeated: list[str] = field(default_factory=list)
    stale: list[str] = field(default_factory=list)


def item_id(wait: WaitView) -> str:
    """Return the text that identifies a wait among all runs."""
    return f"{wait.run_id}:{wait.id}"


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
            writer.writerow(
                {name: "'" * bool(_NEEDS_ESCAPE.match(text)) + text for name, text in cells.items()}
            )
            count += 1
    return count


def _cells(item: ReviewItem) -> dict[str, str]:
    wait, output = item.wait, item.output
    return {
        "id": item_id(wait),
        "cause": wait.cause,
        "batch": item.batch or "",
        "row_id": item.row_id or "",
        "pipeline": item.pipeline,
        "step": wait.step,
        "goal": clean(item.goal),
        "inputs": item.inputs.text,
        "earlier": "\n".join(f"{step}: {shown.text}" for step, shown in item.earlier.items()),
        "effects": "\n".join(describe_action(effect, wait.run_id) for effect in item.effects),
        "question": clean(" | ".join([wait.question, *wait.options])),
        "finding": clean(item.finding),
        "candidates": "\n".join(f"#{one.id}: {one.shown.text}" for one in item.candidates),
        "output": output.text if output else "",
        "choices": ", ".join(choices(wait)),
        "value": output.edit_text or "" if output else "",
    }


async def import_decisions(client: Client, path: Path, by: str) -> ImportReport:
    """Apply the decisions in a file. If any is invalid, raise InvalidConfig and apply none."""
    report, problems, seen = ImportReport(), list[str](), set[str]()
    valid: list[tuple[str, Decision, str]] = []
    for number, row in _decided_rows(path):
        name = row["id"]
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
    values = {"edit": row["value"], "answer": row["value"], "pick": row["value"].strip("# ")}
    decision = decision_of(
        row["id"], choice, values.get(choice, ""), row.get("by") or by, row.get("note", "")
    )
    run = await RunDecisions.read(client.logs, decision.run_id)
    if any(first.id.startswith(mark) for first in run.about(decision.wait_id)[:1]):
        return None
    await run.command(decision)
    cells = _cells(await client.reviews.item(decision.run_id, decision.wait_id))
    changed = [
        name
        for name in ("output", "value")
        if row.get(name) and row[name].splitlines() != cells[name].splitlines()
    ]
    if decision.kind == "approve" and changed:
        raise InvalidConfig(
            f"an approval would ignore the changed {changed[0]!r} cell. Clear that cell, or put "
            "the new output in 'value' and decide 'edit'."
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
            reader = csv.reader(file, strict=True)
            header = next(reader, [])
            if not {"id", "decision", "value"} <= set(header):
                raise ValueError("the columns id, decision and value are required")  # noqa: TRY301
            rows = (
                (number, dict(zip(header, map(_unescaped, cells), strict=True)))
                for number, cells in enumerate(reader, 2)
                if cells
            )
            return [(number, row) for number, row in rows if row["decision"].strip()]
    except (csv.Error, ValueError) as error:
        raise InvalidConfig(
            f"{path} must be comma-separated UTF-8 with rows of equal length: {error}"
        ) from None


def _unescaped(text: str) -> str:
    return text.removeprefix("'") if _NEEDS_ESCAPE.match(text) else text
