"""`python -m benchmarks verifiers drift`: does a batch notice classes that its pilot lacked?

Each trial splits `banking` at random, trains a first stage on the pilot, and runs the new rows as a
real batch. It does so twice: with the whole pilot, and with a pilot that lacks some classes.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import sys
import tempfile
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path

import click

from agentraft_ray._util.extras import require_extra
from agentraft_ray._util.intervals import Proportion
from agentraft_ray.errors import InvalidConfig
from benchmarks.datasets.command import default_folder
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.results import Results
from benchmarks.harness.terminal import heading, percent, table
from benchmarks.verifiers.recorded_classes import STRONG, Replay, classifier_first, read_rows

_LEGEND = (
    "'Warned' counts the batches that warn of drift by their end. Wrong results are shares of all "
    "new rows, and of those whose class is among the chosen ones. Beside each is the share of the "
    "strong model alone."
)


@dataclass(frozen=True)
class Trial:
    """One batch with a first stage. Each pair is with that stage, and of the strong model alone."""

    has_warned: bool
    wrong: tuple[Proportion, Proportion]
    wrong_in_chosen_classes: tuple[Proportion, Proportion]


@benchmark(quick={"trials": 1}, is_timed=False)
@click.option("--data", type=options.FOLDER, help="The folder of the set (default: download it).")
@click.option("--trials", type=options.COUNT, default=20, help="The number of random splits.")
@click.option("--rows", type=options.COUNT, default=1_600, help="The new rows of each trial.")
@click.option("--classes", type=options.COUNT, default=15, help="The classes that a pilot lacks.")
@click.option("--labels", type=click.IntRange(0), default=334, help="The pilot's labelled rows.")
@options.seed(default=0)
def main(
    data: Path | None, trials: int, rows: int, classes: int, labels: int, seed: int
) -> Results:
    """Count the batches that warn of drift, with and without new classes."""
    require_extra("This benchmark", "train")
    data = data or default_folder("banking")
    path = next(data.glob("banking.jsonl*"), None)
    if path is None:
        raise InvalidConfig(f"--data must contain banking.jsonl, got {data}.")
    replay = Replay(read_rows(path))
    names = sorted({row.gold for row in replay.rows})
    if rows >= len(replay.rows) or classes >= len(names):
        raise InvalidConfig(
            f"--rows and --classes must be below {len(replay.rows):,} and {len(names)}."
        )
    results: dict[str, list[Trial]] = {"all classes": [], "new classes": []}

    async def measure() -> None:
        async with replay.server:
            for trial in range(trials):
                generator = random.Random(f"{seed} {trial}")
                chosen = set(generator.sample(names, classes))
                numbers = generator.sample(range(len(replay.rows)), len(replay.rows))
                new = numbers[:rows]
                whole = numbers[rows:]
                reduced = [at for at in whole if replay.rows[at].gold not in chosen]
                for name, pilot in zip(results, (whole, reduced), strict=True):
                    results[name].append(await _trial(replay, pilot, labels, new, chosen))
                    print(f"trial {trial + 1} of {trials}, {name}: {results[name][-1].has_warned}")

    with contextlib.redirect_stdout(sys.stderr):
        asyncio.run(measure())
    print(heading("drift", f"{trials} trials with {rows:,} new rows each. {_LEGEND}"))
    print(_table(results))
    return Results({"trials": results})


async def _trial(
    replay: Replay, pilot: Sequence[int], labels: int, new: Sequence[int], chosen: Collection[str]
) -> Trial:
    with tempfile.TemporaryDirectory() as folder:
        async with replay.coordinator([[STRONG]]) as trainer:
            await replay.run(trainer, pilot)
            result = await replay.train(trainer, pilot[:labels], Path(folder, "classifier"), None)
        async with replay.coordinator(classifier_first(result)) as staged:
            run = await replay.run(staged, new)

    def wrong_among(numbers: Sequence[int]) -> tuple[Proportion, Proportion]:
        with_stage = sum(run.is_wrong[at] for at in numbers)
        alone = sum(replay.rows[at].samples[0].output != replay.rows[at].gold for at in numbers)
        return Proportion(with_stage, len(numbers)), Proportion(alone, len(numbers))

    return Trial(
        has_warned=bool(run.warnings),
        wrong=wrong_among(new),
        wrong_in_chosen_classes=wrong_among([at for at in new if replay.rows[at].gold in chosen]),
    )


def _table(results: dict[str, list[Trial]]) -> str:
    def pooled(pairs: Sequence[tuple[Proportion, Proportion]]) -> list[str]:
        return [
            percent(sum(one.count for one in column) / sum(one.of for one in column))
            for column in zip(*pairs, strict=True)
        ]

    return table(
        ["input", "warned", "wrong", "strong alone", "wrong in chosen classes", "strong alone"],
        (
            [
                name,
                f"{sum(trial.has_warned for trial in trials)} of {len(trials)}",
                *pooled([trial.wrong for trial in trials]),
                *pooled([trial.wrong_in_chosen_classes for trial in trials]),
            ]
            for name, trials in results.items()
        ),
    )
