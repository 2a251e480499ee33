"""`python -m benchmarks verifiers drift`: does a batch notice classes that its pilot lacked?

Each trial splits `banking` at random, trains a first stage on the pilot, and runs the new rows as a
real batch. It does so twice: with the whole pilot, and with a pilot that lacks some classes.

It then simulates long batches, by drawing from the second stage's real predictions.
"""

import asyncio
import contextlib
import random
import sys
import tempfile
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import click
import numpy as np
import numpy.typing as npt
from msgspec.structs import astuple

from agentraft_ray._batch_table.head import StageWatch
from agentraft_ray._core.protocol.data.values import StageCounts
from agentraft_ray._util.extras import require_extra
from agentraft_ray._util.intervals import Proportion
from agentraft_ray.batch._rows.stage_watch import advance_watch
from agentraft_ray.errors import InvalidConfig
from benchmarks.datasets.command import default_folder
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.results import Results
from benchmarks.harness.terminal import heading, percent, table
from benchmarks.verifiers.recorded_classes import (
    STRONG,
    BatchRun,
    Replay,
    classifier_first,
    read_rows,
)

Rows = npt.NDArray[np.int64]

_LEGEND = (
    "'Warned' counts the batches that warn of drift by their end. Wrong results are shares of all "
    "new rows, and of those whose class is among the chosen ones. Beside each is the share of the "
    "strong model alone."
)
_LONG_ROWS = 100_000
_ROWS_BEFORE_DRIFT = 50_000
_MAX_DELAY_ROWS = 4_000
_STABLE_BATCHES = 10
_COMMAND_ROWS = (_LONG_ROWS, 120, 50)
_STEP_ROWS = 200  # A longer command calls the watch at this interval, which divides its windows.


@dataclass(frozen=True)
class Trial:
    """One batch with a first stage. Each pair is with that stage, and of the strong model alone."""

    has_warned: bool
    wrong: tuple[Proportion, Proportion]
    wrong_in_chosen_classes: tuple[Proportion, Proportion]


@dataclass(frozen=True)
class LongBatches:
    """The simulated batches of one trial, by the number of rows in each command.

    Attributes:
        delays: The number of rows from the start of the drift to the warning, or None without one.
        false_alarms: The number of batches without drift that warn, among `_STABLE_BATCHES`.
    """

    delays: dict[int, int | None]
    false_alarms: dict[int, int]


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
    long_batches: list[LongBatches] = []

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
                    run = await _run_trial(replay, pilot, labels, new)
                    results[name].append(_summarize_trial(replay, run, chosen))
                    print(f"trial {trial + 1} of {trials}, {name}: {results[name][-1].has_warned}")
                mixed = run.predictions
                known = [mixed[at] for at in mixed if replay.rows[at].gold not in chosen]
                if known:  # Otherwise training has found no threshold.
                    draws = np.random.default_rng([seed, trial])
                    long_batches.append(_simulate(known, [*mixed.values()], len(reduced), draws))

    with contextlib.redirect_stdout(sys.stderr):
        asyncio.run(measure())
    print(heading("drift", f"{trials} trials with {rows:,} new rows each. {_LEGEND}"))
    print(_table(results))
    print(_tabulate_long_batches(long_batches))
    return Results({"trials": results, "long batches": long_batches})


async def _run_trial(
    replay: Replay, pilot: Sequence[int], labels: int, new: Sequence[int]
) -> BatchRun:
    with tempfile.TemporaryDirectory() as folder:
        async with replay.coordinator([[STRONG]]) as trainer:
            await replay.run(trainer, pilot)
            result = await replay.train(trainer, pilot[:labels], Path(folder, "classifier"), None)
        async with replay.coordinator(classifier_first(result)) as staged:
            return await replay.run(staged, new)


def _summarize_trial(replay: Replay, run: BatchRun, chosen: Collection[str]) -> Trial:
    new = [*run.is_wrong]

    def wrong_among(numbers: Sequence[int]) -> tuple[Proportion, Proportion]:
        with_stage = sum(run.is_wrong[at] for at in numbers)
        alone = sum(replay.rows[at].samples[0].output != replay.rows[at].gold for at in numbers)
        return Proportion(with_stage, len(numbers)), Proportion(alone, len(numbers))

    return Trial(
        has_warned=bool(run.warnings),
        wrong=wrong_among(new),
        wrong_in_chosen_classes=wrong_among([at for at in new if replay.rows[at].gold in chosen]),
    )


def draw_rows(pool: Sequence[StageCounts], count: int, generator: np.random.Generator) -> Rows:
    """Draw rows with replacement, as an array with a column for each field of `StageCounts`."""
    rows: Rows = np.array([*map(astuple, pool)])[generator.integers(len(pool), size=count)]
    return rows


def find_warning(rows: Rows, training: Rows | None, command_rows: int) -> int | None:
    """Return the number of rows after which the product's watch warns, or None.

    Args:
        rows: The rows of a stage, from `draw_rows`.
        training: Its training rows, or None if it has none.
        command_rows: The number of rows that each command adds.
    """
    baseline = None if training is None else StageCounts(*training.sum(axis=0).tolist())
    step = min(command_rows, _STEP_ROWS)
    watch = StageWatch()
    for totals in rows.cumsum(axis=0)[step - 1 :: step].tolist():
        counts = StageCounts(*totals)
        is_end = counts.rows % command_rows == 0
        watch = advance_watch(watch, "stage", counts, baseline, is_command_end=is_end)
        if watch.warning:
            return counts.rows
    return None


def _simulate(
    known: Sequence[StageCounts],
    mixed: Sequence[StageCounts],
    pilot_rows: int,
    generator: np.random.Generator,
) -> LongBatches:
    """Simulate batches with only the known classes, and batches that later get new classes."""
    draw = partial(draw_rows, generator=generator)
    result = LongBatches({}, dict.fromkeys(_COMMAND_ROWS, 0))
    for command_rows in _COMMAND_ROWS:
        start = _ROWS_BEFORE_DRIFT + int(generator.integers(2_000))
        rows = np.concatenate([draw(known, start), draw(mixed, _LONG_ROWS - start)])
        end = find_warning(rows, draw(known, pilot_rows), command_rows)
        result.delays[command_rows] = None if end is None else end - start
        for _ in range(_STABLE_BATCHES):
            end = find_warning(draw(known, _LONG_ROWS), draw(known, pilot_rows), command_rows)
            result.false_alarms[command_rows] += end is not None
    return result


def _tabulate_long_batches(trials: Sequence[LongBatches]) -> str:
    lines = []
    for command_rows in _COMMAND_ROWS:
        delays = [trial.delays[command_rows] for trial in trials]
        # An earlier warning is a false alarm.
        in_time = sum(delay is not None and 0 < delay <= _MAX_DELAY_ROWS for delay in delays)
        false_alarms = sum(trial.false_alarms[command_rows] for trial in trials)
        lines.append(
            [
                f"{command_rows:,}",
                f"{in_time} of {len(trials)}",
                f"{false_alarms} of {_STABLE_BATCHES * len(trials)}",
            ]
        )
    in_time_title = f"warned within {_MAX_DELAY_ROWS:,} rows of a late drift"
    return table(["rows per command", in_time_title, "warned without drift"], lines)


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
