"""`python -m benchmarks verifiers prepare`: convert RAGTruth or select outputs for training."""

import gzip
import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import click

from benchmarks.harness import options
from benchmarks.verifiers.outputs import is_tuning

_OVERVIEW = (
    "Write an objective overview of the local business and its customers' reviews, in 100 - 200 "
    "words, from the data alone."
)


@click.group()
def main() -> None:
    """Convert RAGTruth, or select outputs for training."""


@main.command()
@click.argument("folder", type=options.FOLDER)
@click.argument("out", type=Path)
@click.option("--split", type=click.Choice(["test", "train"]), default="test")
def ragtruth(folder: Path, out: Path, split: str) -> None:
    """Convert the folder `dataset` of github.com/ParticleMedia/RAGTruth to the JSONL file OUT."""
    _write(list(_ragtruth(folder, split)), out)


@main.command()
@click.argument("folder", type=options.FOLDER)
@click.argument("out", type=Path)
def tuning(folder: Path, out: Path) -> None:
    """Write the tuning part of the labelled outputs in FOLDER to the JSONL file OUT."""
    files = sorted(file for pattern in ("*.jsonl", "*.jsonl.gz") for file in folder.glob(pattern))
    _write([row for file in files for row in _read(file) if is_tuning(row["group"])], out)


def _write(rows: Sequence[dict[str, Any]], out: Path) -> None:
    out.parent.mkdir(parents=True, exist_ok=True)
    out.write_text("".join(f"{json.dumps(row)}\n" for row in rows), encoding="utf-8")
    print(f"Wrote {len(rows)} outputs to {out}.")


def _read(file: Path) -> list[dict[str, Any]]:
    data = gzip.decompress(file.read_bytes()) if file.suffix == ".gz" else file.read_bytes()
    return [json.loads(line) for line in data.splitlines() if line.strip()]


def _ragtruth(folder: Path, split: str) -> Iterator[dict[str, Any]]:
    tasks = {task["source_id"]: task for task in _read(folder / "source_info.jsonl")}
    for response in _read(folder / "response.jsonl"):
        if response["split"] == split and response["quality"] == "good":
            task = tasks[response["source_id"]]
            goal, sources = _goal_and_sources(task)
            yield {
                "id": f"ragtruth/{response['id']}",
                "set": f"ragtruth-{task['task_type'].lower()}",
                "group": str(response["source_id"]),
                "goal": goal,
                "sources": sources,
                "output": response["response"],
                "wrong": bool(response["labels"]),
                "spans": [[label["start"], label["end"]] for label in response["labels"]],
            }


def _goal_and_sources(task: dict[str, Any]) -> tuple[str, dict[str, Any]]:
    source = task["source_info"]
    if task["task_type"] == "QA":
        return f"Answer briefly, from the passages alone: {source['question']}", {
            "passages": source["passages"]
        }
    if task["task_type"] == "Summary":
        # The first line has the word limit, which outputs repeat.
        return task["prompt"].partition("\n")[0], {"news": source}
    return _OVERVIEW, source
