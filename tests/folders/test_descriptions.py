"""An agent's answer describes its changes, and an export has it beside the diff."""

import csv
import json
from dataclasses import dataclass
from pathlib import Path

import pyarrow.parquet as pq
import pytest

from agentraft_ray import Folder, Step, StepContext, Vote, edits, wrap
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.testing import interrupt_at_call
from tests.folders.test_capture import committed
from tests.folders.trees import append, edited, git, job, needs_git, output_of, write


@dataclass
class Answer:
    title: str


@pytest.mark.parametrize(
    ("answer", "description"),
    [
        (" Raise the price.\n", "Raise the price."),
        (Answer("Raise"), '{\n "title": "Raise"\n}'),
        ("x" * 20_000, "x" * 10_000 + " [...]"),
        (None, ""),
        (3, ""),
    ],
    ids=["text", "data", "long", "none", "count"],
)
async def test_answer_is_the_description(shop: Path, answer: object, description: str) -> None:
    folder = await edited(shop, lambda copy: write(copy, {"price.txt": "120"}) and answer)
    assert folder.description == description
    assert folder == await edited(shop, lambda copy: write(copy, {"price.txt": "120"}))


async def test_description_has_only_the_answers_for_kept_changes(shop: Path) -> None:
    async def fix(ctx: StepContext) -> str:
        write(ctx.workdir, {"price.txt": "120" if ctx.hint else "999"})
        return "Raise the price." if ctx.hint else "Rejected."

    steps = [
        Step("fix", edits(fix), verifier=lambda output: output.read("price.txt") == b"120"),
        Step("look", edits(lambda ctx: "Nothing to do."), may_be_empty=True),
        Step("note", edits(lambda ctx: append(ctx.workdir / "log.txt", "x"))),
    ]
    folder = await output_of(steps, job(shop))
    assert folder.description == "Raise the price.\n\nappended to log.txt"


async def test_voters_agree_on_equal_edits_with_other_answers(shop: Path) -> None:
    fix = edits(lambda ctx: write(ctx.workdir, {"price.txt": "120"}) and f"By {ctx.voter}.")
    folder = await output_of([Step("fix", fix, vote=Vote([["a", "b"]]))], job(shop))
    assert folder.description in ("By a.", "By b.")


async def test_description_survives_a_crash(shop: Path) -> None:
    step = Step("note", edits(lambda ctx: ctx.call(append, ctx.workdir / "log.txt", "x")))
    crashed = await interrupt_at_call(lambda store: wrap(step, store=store), job(shop), 1)
    assert crashed.result.output.description == "appended to log.txt"


@needs_git
@pytest.mark.parametrize("suffix", ["jsonl", "parquet", "csv"])
def test_git_applies_the_exported_diff(tmp_path: Path, suffix: str) -> None:
    root = committed(tmp_path / "repo", {"app/a.py": "f(1)\r\n", "app/logo.png": "\0"}) / "app"
    files = {"a.py": b"f(2)\r\n", "logo.png": b"\0\1"}
    step = Step("fix", edits(lambda ctx: write(ctx.workdir, files) and "Pass 2."))
    file = tmp_path / f"out.{suffix}"
    with wrap(step, store="memory") as coordinator:
        batch = coordinator.batch([{"repo": Folder(root)}], name="fixes", goal="Edit")
        batch.run()
        batch.export(file, escape_formulas=False)
    if suffix == "parquet":
        [row] = pq.read_table(file).to_pylist()
    else:
        with file.open(newline="") as lines:
            [row] = csv.DictReader(lines) if suffix == "csv" else map(json.loads, lines)
    assert list(row) == ["repo", "diff", "description", "status", "reason"]
    assert row["description"] == "Pass 2."
    git(root, "apply", stdin=row["diff"].encode())
    assert {name: (root / name).read_bytes() for name in files} == files


def test_csv_file_never_has_an_escaped_diff(shop: Path, tmp_path: Path) -> None:
    calls = []
    step = Step("fix", edits(lambda ctx: calls.append(write(ctx.workdir, {"price.txt": "120"}))))
    file = tmp_path / "out.csv"
    with wrap(step, store="memory") as coordinator:
        batch = coordinator.batch([{"repo": Folder(shop)}], name="fixes", goal="Edit")
        with pytest.raises(InvalidConfig, match=r"\.jsonl"):
            batch.run(output=file)
        assert not calls
        batch.run()
        with pytest.raises(InvalidConfig, match="escape_formulas=False"):
            batch.export(file)
    assert not file.exists()
