"""`python -m benchmarks.verifiers.prepare`: convert RAGTruth or select outputs for training."""

from __future__ import annotations

import argparse
import gzip
import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from benchmarks.verifiers.outputs import is_tuning

__all__ = ["main"]

_OVERVIEW = (
    "Write an objective overview of the local business and its customers' reviews, in 100 - 200 "
    "words, from the data alone."
)


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the `ragtruth` or `tuning` command."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.verifiers.prepare")
    commands = parser.add_subparsers(dest="command", required=True)
    ragtruth = commands.add_parser(
        "ragtruth", help="convert the folder `dataset` of github.com/ParticleMedia/RAGTruth"
    )
    ragtruth.add_argument("--split", choices=("test", "train"), default="test")
    tuning = commands.add_parser(
        "tuning", help="select the tuning part of the labelled outputs in a folder"
    )
    for command in (ragtruth, tuning):
        command.add_argument("folder", type=Path)
        command.add_argument("out", type=Path, help="the JSONL file to write")
    options = parser.parse_args(arguments)
    if options.command == "ragtruth":
        rows = list(_ragtruth(options.folder, options.split))
    else:
        files = sorted(
            file for pattern in ("*.jsonl", "*.jsonl.gz") for file in options.folder.glob(pattern)
        )
        rows = [row for file in files for row in _read(file) if is_tuning(row["group"])]
    options.out.parent.mkdir(parents=True, exist_ok=True)
    options.out.write_text("".join(f"{json.dumps(row)}\n" for row in rows), encoding="utf-8")
    print(f"Wrote {len(rows)} outputs to {options.out}.")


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


if __name__ == "__main__":
    main()
