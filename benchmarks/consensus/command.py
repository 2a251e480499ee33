"""The `consensus` command: its tables, plot and requirements."""

import asyncio
import logging
import tempfile
import warnings
from collections.abc import Iterator
from dataclasses import astuple
from pathlib import Path

import click
from matplotlib.figure import Figure

from benchmarks.consensus.measure import (
    CHEAP,
    POLICIES,
    SETS,
    STAGED,
    STRONGEST,
    THREE,
    TaskSet,
    Totals,
    chains,
)
from benchmarks.consensus.records import RECORD_SETS, replay, scaling
from benchmarks.datasets.command import default_folder
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.results import Results, check_writable
from benchmarks.harness.terminal import table

_LENGTHS = (1, 5, 10, 20)
# The shares of the fields that may be wrong, and that the reviewer may have to read.
_FIELD_LIMITS = {"documents": (0.0615, 0.09), "lists": (0.00365, 0.03)}
_LIST_SIZES = (1_250, 2_500, 5_000, 10_000, 20_000)


@benchmark(quick={"tasks": 30, "runs": 5}, is_timed=False)
@click.option("--data", type=Path, help="The folder of recorded answers.")
@click.option("--records", type=Path, help="The folder of recorded extractions.")
@click.option("--set", "names", type=click.Choice(SETS), multiple=True, default=SETS, help="A set.")
@click.option("--tasks", type=options.COUNT, help="Use only this many tasks of each set.")
@click.option("--runs", type=options.COUNT, default=200, help="Chains of each length.")
@click.option("--plot", type=Path, default="build/consensus.svg", help="The plot of the chains.")
def main(
    data: Path | None,
    records: Path | None,
    names: tuple[str, ...],
    tasks: int | None,
    runs: int,
    plot: Path,
) -> Results:
    """Replay the recorded outputs of real models through votes.

    Without --data and --records, the public set `documents` is used, and downloaded if necessary.

    --records holds SET.jsonl.gz for each set. A line has `gold`, its number of `fields`, and
    `samples` with an `output` and a cost in `usd`. The voters are the first two samples, or for
    `documents` the first and third.

    --data holds SET.jsonl.gz for each set. A line has `id`, `goal`, `inputs` and `samples`: five
    cheap and then two strong models, each with `output`, `wrong` and `usd`. The inputs of `code`
    are `entry_point` and `visible_tests`. The input of `sql` is `database`, a key of
    databases.json.gz, whose values are SQLite scripts. The other sets have no inputs.

    Generated programs run only under bubblewrap, and queries only through the read-only
    `keys.sql_rows`. Single models are not retried, because each has one recorded output.
    """
    if data is None and records is None:
        records = default_folder("documents")
    check_writable(plot)
    # Rejected outputs are expected, and the tables count them.
    logger, handler = logging.getLogger("agentraft_ray"), logging.NullHandler()
    logger.addHandler(handler)
    click.get_current_context().call_on_close(lambda: logger.removeHandler(handler))
    figures, shortfalls = ({}, []) if records is None else _records(records, tasks)
    if data is None:
        return Results(figures, shortfalls)
    with tempfile.TemporaryDirectory() as scratch, warnings.catch_warnings():
        warnings.filterwarnings("ignore", module="<unknown>")  # invalid literals in outputs
        sets = {name: TaskSet(name, data, Path(scratch), tasks) for name in dict.fromkeys(names)}
        totals, sweep = _policies(sets), _sweep(sets, runs, plot)
    if tasks is None and len(sets) == len(SETS):
        shortfalls += _shortfalls(totals["all"])
    return Results({"policies": totals, "chains": sweep, **figures}, shortfalls)


def _records(folder: Path, tasks: int | None) -> tuple[dict[str, object], list[str]]:
    names = [name for name in RECORD_SETS if (folder / f"{name}.jsonl.gz").exists()]
    if not names:
        raise click.UsageError(f"--records must hold a set such as lists.jsonl.gz, got {folder}.")
    totals = {name: asyncio.run(replay(folder, name, tasks)) for name in names}
    rows = [
        (
            f"{name} ({one.records} records, {one.fields} fields)",
            f"{one.alone} ({one.alone / one.fields:.1%})",
            f"{one.wrong} ({one.wrong / one.fields:.1%})",
            f"{one.read / one.fields:.1%}",
            f"{one.reviews / one.records:.1%}",
            f"{one.missed} of {one.records - one.reviews}",
            f"{one.usd / one.usd_alone:.1f}" if one.usd_alone else "-",
        )
        for name, one in totals.items()
    ]
    columns = ("wrong alone", "wrong", "fields to read", "records in review", "unreviewed wrong")
    print(table(("set", *columns, "cost"), rows))
    sizes = _LIST_SIZES if tasks is None else (100,)
    scales = [asyncio.run(scaling(size, share)) for share in (0.01, 1) for size in sizes]
    times = [
        (str(one.records), f"{one.differing:.0%}", f"{one.cpu_s:.2f}", f"{one.stall_s:.3f}")
        for one in scales
    ]
    print(table(("records", "differing", "CPU (s)", "longest stall (s)"), times), flush=True)
    return {"records": totals, "alignment": scales}, [
        f"{name} must have at most {wrong:.2%} wrong fields, with at most {share:.0%} to read"
        for name, (wrong, share) in _FIELD_LIMITS.items()
        if tasks is None and name in totals
        if totals[name].wrong > wrong * totals[name].fields
        or totals[name].read > share * totals[name].fields
    ]


def _policies(sets: dict[str, TaskSet]) -> dict[str, dict[str, Totals]]:
    totals = {
        name: {policy: asyncio.run(one.run(policy)) for policy in POLICIES}
        for name, one in sets.items()
    }
    totals["all"] = {
        policy: Totals(
            *map(sum, zip(*(astuple(totals[name][policy]) for name in sets), strict=True))
        )
        for policy in POLICIES
    }
    rows = [
        (
            f"{name} ({one.tasks})",
            policy,
            str(one.wrong),
            f"{one.wrong / (one.tasks - one.review):.1%}" if one.review < one.tasks else "-",
            f"{one.review / one.tasks:.1%}",
            f"{one.usd / found[STRONGEST].usd:.2f}",
        )
        for name, found in totals.items()
        for policy, one in found.items()
    ]
    print(table(("set", "policy", "wrong", "of shipped", "review", "cost"), rows), flush=True)
    return totals


def _sweep(sets: dict[str, TaskSet], runs: int, plot: Path) -> list[dict[str, object]]:
    figure, rows, found = Figure(figsize=(9, 3.6), layout="constrained"), [], []
    left, right = figure.subplots(1, 2)
    for policy in POLICIES:
        points = [asyncio.run(chains([*sets.values()], policy, size, runs)) for size in _LENGTHS]
        left.plot(_LENGTHS, [100 * silent for silent, _ in points], "o-")
        right.plot(_LENGTHS, [reviews for _, reviews in points], "o-", label=policy)
        for size, (silent, reviews) in zip(_LENGTHS, points, strict=True):
            rows.append((policy, str(size), f"{silent:.1%}", f"{reviews:.2f}"))
            found.append({"policy": policy, "tasks": size, "silent": silent, "reviews": reviews})
    left.set(xlabel="tasks per run", xticks=_LENGTHS, ylabel="runs with a silent error (%)")
    right.set(xlabel="tasks per run", xticks=_LENGTHS, ylabel="reviews per run")
    right.legend()
    figure.savefig(plot)
    print(table(("policy", "tasks", "runs with a silent error", "reviews per run"), rows))
    print(f"plot: {plot}")
    return found


def _shortfalls(totals: dict[str, Totals]) -> Iterator[str]:
    for policy, other, factor in (
        (STAGED, CHEAP, 4.5),
        (STAGED, STRONGEST, 1.5),
        (THREE, CHEAP, 8),
    ):
        if totals[policy].wrong * factor > totals[other].wrong:
            yield f"{policy} must ship {factor} times fewer wrong results than the {other}"
    for policy, share in ((STAGED, 0.11), (THREE, 0.36)):
        if totals[policy].review > share * totals[policy].tasks:
            yield f"{policy} must leave at most {share:.0%} of the tasks for review"
    if totals[THREE].usd > totals[STRONGEST].usd / 5:
        yield f"{THREE} must cost at most a fifth of the {STRONGEST}"
