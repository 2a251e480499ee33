"""The `chains fine-tune` command: applies the fine-tuning recipe to the shortest statements."""

import asyncio
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import click

from agentraft_ray import Step, llm, wrap
from benchmarks.chains.statements import (
    ENGINE,
    INSTRUCTIONS,
    TIMEOUT_S,
    TRAINING_LENGTH,
    Figure,
    Statement,
    amount,
    load,
    split_words,
)
from benchmarks.datasets.command import default_folder
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.results import Results
from examples.fine_tuning.data import Example, read_examples
from examples.local_model import CHECKPOINTS, SMALL


@benchmark(quick={"labels": 8}, is_timed=False)
@click.argument("folder", type=Path)
@click.option(
    "--data", type=options.FOLDER, help="The folder of statements.jsonl (default: download it)."
)
@click.option("--base", default=CHECKPOINTS[SMALL].repository, help="The model to start from.")
@click.option("--labels", type=options.COUNT, default=320, help="The number of labelled lines.")
@click.option(
    "--corrections",
    is_flag=True,
    help="Instead of labels, learn a reviewer's corrections of the tables on which --base stops.",
)
def main(*, folder: Path, data: Path | None, base: str, labels: int, corrections: bool) -> Results:
    """Train the model for `chains statements --tuned-model vllm:FOLDER`, in .venv-vllm."""
    from examples.fine_tuning.trainer import fine_tune  # noqa: PLC0415 - needs PyTorch

    if folder.exists():
        raise click.BadParameter(f"must be a new folder, got {folder}", param_hint="FOLDER")
    statements = load(data or default_folder("statements"), None)[TRAINING_LENGTH]
    model = {"model": f"vllm:{base}", "engine": ENGINE}
    if corrections:
        examples = asyncio.run(collect_corrections(statements, model))
    else:
        examples = asyncio.run(collect_labels(statements, labels, model))
    print(f"Training on {len(examples)} lines.")
    fine_tune(base, examples, folder)
    return Results({"base": base, "examples": len(examples)})


async def collect_labels(
    statements: Sequence[Statement], count: int, model: Mapping[str, Any]
) -> list[Example]:
    """Run the first `count` lines as a batch with right answers, and return its examples."""
    rows = _list_rows(statements)[:count]
    async with wrap(_make_step(model, needs_approval=False), store="memory") as coordinator:
        batch = coordinator.batch(rows, name="lines", id_column="id", answer_column="answer")
        await batch.aio.run()
        return await read_examples(coordinator, "lines", "read", Figure)


async def collect_corrections(
    statements: Sequence[Statement], model: Mapping[str, Any]
) -> list[Example]:
    """Return the lines that a reviewer corrects in the tables whose total is wrong.

    The simulated reviewer knows the right figures. It sees no table that adds up.
    """
    rows = _list_rows(statements)
    inputs = [{"id": row["id"], "line": row["line"]} for row in rows]
    async with wrap(_make_step(model, needs_approval=True), store="memory") as coordinator:
        batch = coordinator.batch(inputs, name="lines", id_column="id").aio
        await batch.run()
        run_ids = {row.id: row.run_id or "" for row in await batch.rows(status="waiting")}
        drafts = {}
        for row_id, run_id in run_ids.items():
            drafts[row_id] = (await coordinator.output(run_id, "read")).value["first_number"]
        for number, statement in enumerate(statements):
            own = [row for row in rows if row["table"] == number and row["id"] in drafts]
            values = [amount(drafts[row["id"]]) for row in own]
            if None not in values and statement.adds_up([value or 0.0 for value in values]):
                continue
            for row, value in zip(own, values, strict=True):
                right = Figure(**row["answer"])
                if value != amount(right.first_number):
                    await coordinator.accept(run_ids[row["id"]], "read", right, by="reviewer")
        await batch.run()
        return await read_examples(coordinator, "lines", "read", Figure)


def _make_step(model: Mapping[str, Any], *, needs_approval: bool) -> Step:
    """Return a step that sends the same request as each step of a chain."""
    read = llm(
        "Line: {line}",
        system=INSTRUCTIONS,
        output=Figure,
        temperature=0,
        timeout_s=TIMEOUT_S,
        **model,
    )
    return Step("read", read, needs_approval=needs_approval, max_retries=0)


def _list_rows(statements: Sequence[Statement]) -> list[dict[str, Any]]:
    """Return a row for each line, with its right figure as it is printed."""
    return [
        {
            "id": f"{table}.{number}",
            "goal": "Read the line",
            "table": table,
            "line": line,
            "answer": {"first_number": next(w for w in split_words(line) if amount(w) == value)},
        }
        for table, statement in enumerate(statements)
        for number, (line, value) in enumerate(zip(statement.lines, statement.answer, strict=True))
    ]
