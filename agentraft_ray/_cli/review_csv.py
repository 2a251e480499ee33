"""The CSV file in which reviewers decide waits with a spreadsheet."""

import json
import re
import uuid
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, cast

from agentraft_ray._cli.held_rows import hold_rows
from agentraft_ray._cli.output import clean, describe_action, item_id
from agentraft_ray._core.protocol.state.waits import DecisionKind
from agentraft_ray._files.private_files import open_private
from agentraft_ray._files.tables.base import Columns, is_blank
from agentraft_ray._files.tables.delimited import csv_line, escape_cell, unescape_cell
from agentraft_ray._files.tables.files import file_at, read_table, table_format
from agentraft_ray._util.identity import digest_of_parts
from agentraft_ray._values.cells import STANDARD, Cell, Notation, column_notation, is_retyped
from agentraft_ray._values.instances import json_value
from agentraft_ray.client import Client, Decision, ReviewFilter, ReviewItem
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
    "id cause batch row_id pipeline step goal inputs earlier effects question finding disputes "
    "candidates output choices decision value note"
).split()
_REQUIRED = ("id", "decision", "value")
_OPTIONAL = ("output", "note")
_MONTH = r"(?i:jan|feb|m[aä]r|apr|ma[iy]|ju[nl]|aug|sep|o[ck]t|nov|de[cz])[a-z]{0,6}\.?"
# A spreadsheet would turn such text into a number or date from which the text cannot be told: 50%,
# $5, (5), 1/2, 1-2 or March 4. An apostrophe keeps it text.
_LOSES_ITS_FORM = re.compile(
    r"(?=.*\d)(?=.*[%$€£¥(])[\d\s.,%$€£¥()-]+|\d{1,4}[-/]\d{1,4}|\d+ \d+/\d+"
    rf"|{_MONTH}[ -]\d{{1,4}}|\d{{1,2}}\.?[ -]{_MONTH}"
)
_THOUSANDS = re.compile(r"-?[1-9]\d{0,2}\.\d{3}")  # A German spreadsheet reads 1.234 as 1234.
_MAX_RETYPED_CHARS = 40
_MAX_CELL_UNITS = 32_000  # An Excel cell holds 32,767 UTF-16 code units.
_MAX_PROBLEMS = 20


@dataclass
class ImportReport:
    """The ids of the items that an import has decided, had decided before, or came too late for."""

    decided: list[str] = field(default_factory=list)
    repeated: list[str] = field(default_factory=list)
    late: list[str] = field(default_factory=list)


def parse_item_id(item: str) -> tuple[str, str]:
    """Return the ids of the run and the wait in an `item_id`."""
    run_id, _, wait_id = item.partition(":")
    if not re.fullmatch("[0-9a-f]{32}", wait_id):
        raise InvalidConfig(f"the id must be RUN:WAIT from `agentraft review`, got {item!r:.200}.")
    return run_id, wait_id


def build_decision(item: ReviewItem, kind: str, text: str | None, by: str, note: str) -> Decision:
    """Return a decision, which `Client.decide` validates. `text` may be a candidate's id."""
    decision = Decision(
        item.wait.run_id, item.wait.id, cast("DecisionKind", kind), by=by, note=note
    )
    if text is None:
        return decision
    if (item.candidates or item.decided) and re.fullmatch("#[0-9a-f]{12}", text.strip()):
        return replace(decision, candidate=text.strip()[1:])
    if text in [one.id for one in item.candidates] + [one.id for one in item.decided]:
        return replace(decision, candidate=text)
    return replace(decision, value=Cell(text))


def format_value(value: object) -> str:
    """Return a value as a reviewer types it: text for a string, and otherwise JSON."""
    return value if isinstance(value, str) else _json(value, indent=2)


def _json(value: object, indent: int | None = None) -> str:
    return json.dumps(json_value(value), ensure_ascii=False, indent=indent)


def disputes_text(item: ReviewItem) -> str:
    """Return one line for each disputed field, with the values and their voters."""
    return "\n".join(
        f"{dispute.field}: "
        + " or ".join(
            f"{_json(value)} ({', '.join(voters)})"
            for value, voters in zip(dispute.values, dispute.voters, strict=True)
        )
        for dispute in item.disputes
    )


async def export_items(client: Client, wanted: ReviewFilter, path: Path) -> int:
    """Write the selected items to a new file, and return their number."""
    count = 0
    with open_private(path, "x") as file:
        file.reconfigure(encoding="utf-8-sig", newline="")  # type: ignore[attr-defined]
        file.write(csv_line(_COLUMNS))
        async for entry in client.reviews.entries(wanted):
            try:
                cells = _cells(await client.reviews.item(entry.wait.run_id, entry.wait.id))
            except WaitEnded:
                continue
            cells["output"] = _keep_as_text(cells["output"])
            file.write(csv_line(_truncate_to_cell(cells.get(name, "")) for name in _COLUMNS))
            count += 1
    return count


def _cells(item: ReviewItem) -> dict[str, str]:
    wait = item.wait
    output = item.output
    shown = output.text if output else ""
    draft = wait.invalid_edit.text if wait.invalid_edit else ""
    if draft and isinstance(item.merged, str):
        draft = format_value(json.loads(draft))
    candidates = () if item.disputes else item.candidates
    cells = {
        "id": item_id(wait),
        "cause": wait.cause,
        "batch": item.batch or "",
        "row_id": item.row_id or "",
        "pipeline": item.pipeline,
        "step": wait.step + (" before it runs" if wait.about == "running" else ""),
        "goal": clean(item.goal),
        "inputs": item.inputs.text,
        "earlier": "\n".join(f"{step}: {shown.text}" for step, shown in item.earlier.items()),
        "effects": "\n".join(describe_action(effect, wait.run_id) for effect in item.effects),
        "question": clean(" | ".join([wait.question, *wait.options])),
        "finding": clean(item.finding),
        "candidates": "\n".join(
            [f"#{one.id}: {one.shown.text}" for one in candidates]
            + [f"#{one.id} ({one.kind}ed by {one.by}): {one.shown.text}" for one in item.decided]
        ),
        "disputes": clean(disputes_text(item)),
        "output": clean(format_value(item.merged)) if item.disputes else shown,
        "value": draft,
    }
    subject = (
        ("inputs", "earlier")
        if wait.about == "running"
        else ("question", "disputes", "candidates", "output", "value")
    )
    is_complete = all(_truncate_to_cell(cells[name]) == cells[name] for name in subject)
    return cells | {
        "choices": ", ".join(one for one in wait.decisions if is_complete or one == "reject")
    }


def _keep_as_text(output: str) -> str:
    is_at_risk = len(output) <= _MAX_RETYPED_CHARS and (
        _LOSES_ITS_FORM.fullmatch(output) or _THOUSANDS.fullmatch(output)
    )
    return f"'{output}" if is_at_risk and escape_cell(output) == output else output


def _truncate_to_cell(text: str) -> str:
    """Return a text that fits a cell, with a notice if its end is missing."""
    units = text.encode("utf-16-le")
    if len(units) <= 2 * _MAX_CELL_UNITS:
        return text
    start = units[: 2 * _MAX_CELL_UNITS].decode("utf-16-le", "ignore")
    return f"[truncated; see `agentraft review ITEM`] {start}"


async def import_decisions(client: Client, path: Path, by: str) -> ImportReport:
    """Apply the decisions in a file. If any is invalid, raise InvalidConfig and apply none."""
    report = ImportReport()
    problems = list[str]()
    seen = set[str]()
    valid: list[tuple[str, Decision, str]] = []
    rows = _decided_rows(path)
    saved_notation = column_notation(cells["value"] for _, cells in rows)
    for number, cells in rows:
        row = {column: _cell_text(cell) for column, cell in cells.items()}
        notation = saved_notation if isinstance(cells["value"], str) else STANDARD
        name = row["id"] = row["id"].strip()
        mark = digest_of_parts(*(row[key].encode() for key in _REQUIRED)).hex()[:24]
        if name in seen:
            problems.append(f"row {number}: the item already has a decision in this file")
        seen.add(name)
        try:
            if (decision := await _validate_decision(client, row, notation, by, mark)) is None:
                report.repeated.append(name)
            else:
                valid.append((name, decision, f"{mark}-{uuid.uuid4().hex}"))
        except WaitEnded, RunNotFound, RunExpired:
            report.late.append(name)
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
            report.late.append(name)
    return report


async def _validate_decision(
    client: Client, row: dict[str, str], notation: Notation, by: str, mark: str
) -> Decision | None:
    """Return a row's valid decision, or None if a command whose id starts with `mark` made it."""
    choice = row["decision"].strip().lower()
    name = row["id"]
    run_id, wait_id = parse_item_id(name)
    run = await RunDecisions.read(client.logs, run_id)
    if any(first.id.startswith(mark) for first in run.about(wait_id)[:1]):
        return None
    item = await client.reviews.item(run_id, wait_id)
    cells = _cells(item)
    if choice in item.wait.decisions and choice not in cells["choices"].split(", "):
        raise InvalidConfig(f"the item is too long for a spreadsheet. Use: agentraft review {name}")
    output, value = (
        _without_stale_escape(row[key], cells["output"]) for key in ("output", "value")
    )
    if choice == "reject":
        value = ""
    elif output not in ("", value) and not _is_unchanged(output, cells["output"]):
        raise InvalidConfig(
            f"{choice} would ignore the changed 'output' cell. Clear that cell. To change the "
            "output, put the new output in 'value'."
        )
    elif value and value == cells["value"]:
        raise InvalidConfig("the 'value' cell still has the invalid edit. Correct or clear it.")
    if "\r" not in format_value(item.merged):
        value = value.replace("\r\n", "\n")
    decision = build_decision(item, choice, value or None, by, row["note"])
    if isinstance(decision.value, Cell):
        decision = replace(decision, value=Cell(decision.value.content, notation))
    await run.command(decision)
    return decision


def _decided_rows(path: Path) -> list[tuple[int, dict[str, Any]]]:
    records = read_table(file_at(path), Columns((*_REQUIRED, *_OPTIONAL)))
    rows = [*hold_rows(records, path, _REQUIRED, _OPTIONAL, keeps=_is_decided)]
    if table_format(path.name) == "workbook":  # It was saved from the CSV file, with its escapes.
        for _, row in rows:
            row |= {name: unescape_cell(it) for name, it in row.items() if isinstance(it, str)}
    return rows


def _is_decided(row: dict[str, Any]) -> bool:
    return not is_blank([row["decision"]])


def _cell_text(cell: object) -> str:
    """Return the text of a cell, which is typed in a workbook or in JSON."""
    return "" if cell is None else format_value(json_value(cell))


def _is_unchanged(saved: str, exported: str) -> bool:
    """Return True if a cell differs from the exported text only as spreadsheets change it."""
    if saved.strip().splitlines() == exported.strip().splitlines():
        return True
    # Such a cell was exported as text, so 1234 in its place is an edit.
    return is_retyped(saved, f"{exported}0" if _THOUSANDS.fullmatch(exported) else exported)


def _without_stale_escape(text: str, exported: str) -> str:
    """Remove an escape that an edit of the `exported` text has kept, but no longer needs."""
    was_escaped = escape_cell(_keep_as_text(exported)).startswith("'") and not exported.startswith(
        "'"
    )
    return text.removeprefix("'") if was_escaped else text
