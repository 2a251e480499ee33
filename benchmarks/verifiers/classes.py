"""`python -m benchmarks verifiers classes`: a trained classifier as a verifier and a first stage.

A part of a set is the pilot, which the strong model answers and which trains the classifier. Every
policy then runs the other rows as a real batch. A local server returns the recorded replies.
"""

import asyncio
import contextlib
import math
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from fractions import Fraction
from pathlib import Path

import click

from agentraft_ray import Coordinator
from agentraft_ray._util.extras import require_extra
from agentraft_ray._util.intervals import Estimate, Proportion
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation import TrainingResult, VerifierReport, measure_verifier
from agentraft_ray.verifier import LabelledCase, TrainedVerifier
from benchmarks.datasets.command import default_folder
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.results import Results
from benchmarks.harness.terminal import heading, percent, share, table
from benchmarks.verifiers.recorded_classes import (
    CHEAP,
    STRONG,
    BatchRun,
    Replay,
    Row,
    Stages,
    classifier_first,
    read_rows,
)

_WITHOUT_CLASSIFIER: dict[str, Stages] = {
    "strong alone": [[STRONG]],
    "cheap alone": [[CHEAP]],
    "two voters": [[CHEAP, STRONG]],
}
_WITH_CLASSIFIER: dict[str, Stages] = {
    "classifier": [[CHEAP]],
    "escalation": [[CHEAP], [STRONG]],
}
_LEGEND = (
    "Wrong counts the results that ship without a review. Cost is per row, in calls of the strong "
    "model; '+ pilot' adds the calls for training, and 'pays at' is the number of new rows that "
    "saves as many. 'classifier' is the cheap model, verified by the classifier. In 'classifier "
    "first', the strong model answers if the classifier abstains. Brackets hold 95% intervals."
)


@dataclass(frozen=True)
class Outcome:
    """The results of one policy on the new rows. Costs are per row, in strong calls.

    `break_even_rows` is the number of new rows at which the saving against the strong model equals
    the pilot's cost. It is None without a pilot or a saving.
    """

    policy: str
    labels: int
    wrong: Proportion
    review: Proportion
    cost: float
    cost_with_training: float
    break_even_rows: int | None

    @classmethod
    def of(cls, policy: str, labels: int, run: BatchRun, size: int, pilot_cost: float) -> Outcome:
        """Summarize the run of `size` new rows."""
        break_even_rows = None
        if pilot_cost and run.cost < size:
            break_even_rows = math.ceil(pilot_cost * size / (size - run.cost))
        return cls(
            policy=policy,
            labels=labels,
            wrong=Proportion(sum(run.is_wrong.values()), len(run.is_wrong)),
            review=Proportion(size - len(run.is_wrong), size),
            cost=run.cost / size,
            cost_with_training=(run.cost + pilot_cost) / size,
            break_even_rows=break_even_rows,
        )


@dataclass(frozen=True)
class Detection:
    """A classifier's report on the strong model's outputs for the new rows."""

    labels: int
    gate: str
    report: VerifierReport

    def plot(self, path: Path) -> None:
        """Plot the errors found against the rows reviewed."""
        ranking = replace(self.report.verifier, name=f"classifier with {self.labels} labels")
        replace(self.report, verifier=ranking).plot(path)


@benchmark(quick={"max_rows": 400, "labels": 150}, is_timed=False)
@click.option("--data", type=options.FOLDER, help="A folder of sets (default: download `banking`).")
@click.option("--sets", multiple=True, default=["*"], metavar="GLOB", help="Use only these sets.")
@click.option("--max-rows", type=options.COUNT, help="Use only the first rows of each set.")
@click.option(
    "--pilot",
    "pilot_share",
    type=click.FloatRange(0.05, 0.95),
    default=0.5,
    help="The share of each set that is the pilot.",
)
@click.option("--labels", type=options.COUNT, default=334, help="The pilot's rows with a label.")
@click.option("--cheap-price", default=0.1, help="The assumed price of a cheap call (strong: 1).")
@click.option("--encoder", help="The classifier's base model (default: that of training).")
@click.option("--plots", type=Path, help="Plot the errors found in this folder.")
def main(
    data: Path | None,
    sets: Sequence[str],
    max_rows: int | None,
    pilot_share: float,
    labels: int,
    cheap_price: float,
    encoder: str | None,
    plots: Path | None,
) -> Results:
    """Compare a strong model, two voters, and a classifier that verifies or answers first.

    Needs the extras `train` and `report`.

    --data holds one NAME.jsonl.gz for each set. A line has `inputs.text`, the expected class
    `gold`, a `group` that equal texts share, and `samples`, with the `output` of the strong model
    and then of the cheap model. Rows for which either model gave no class are left out.
    """
    require_extra("This benchmark", "train")
    if plots:
        require_extra("--plots", "report")
        plots.mkdir(parents=True, exist_ok=True)
    data = data or default_folder("banking")
    files = {path.name.partition(".")[0]: path for path in sorted(data.glob("*.jsonl*"))}
    names = [name for name in files if any(fnmatchcase(name, pattern) for pattern in sets)]
    if not names:
        raise InvalidConfig(f"--data must contain a JSONL file that matches --sets, got {data}.")
    results = {}
    for name in names:
        replay = Replay(read_rows(files[name])[:max_rows], cheap_price)
        pilot, new = _split(replay.rows, pilot_share)
        with contextlib.redirect_stdout(sys.stderr):
            outcomes, detections = asyncio.run(_compare(replay, pilot, new, labels, encoder))
        sizes = f"{len(pilot):,} rows in the pilot, and {len(new):,} new rows."
        print(heading(name, f"{sizes} {_LEGEND}"))
        print(f"{_outcome_table(outcomes)}\n\n{_detection_table(detections)}", flush=True)
        results[name] = {
            "pilot": len(pilot),
            "policies": outcomes,
            "classifiers": detections,
        }
        if plots:
            for one in detections:
                one.plot(plots / f"{name}-{one.labels}-labels.svg")
    return Results({"sets": results})


def _split(rows: Sequence[Row], pilot_share: float) -> tuple[list[int], list[int]]:
    """Return the numbers of the pilot's rows and of the new rows. Equal texts stay together."""
    fraction = Fraction(pilot_share).limit_denominator(100)
    groups = sorted({row.group for row in rows})
    in_pilot = {
        group
        for at, group in enumerate(groups)
        if math.ceil((at + 1) * fraction) > math.ceil(at * fraction)
    }
    pilot = [at for at, row in enumerate(rows) if row.group in in_pilot]
    new = [at for at, row in enumerate(rows) if row.group not in in_pilot]
    return pilot, new


async def _compare(
    replay: Replay, pilot: Sequence[int], new: Sequence[int], labels: int, encoder: str | None
) -> tuple[list[Outcome], list[Detection]]:
    """Run all policies, with one classifier that has no labels and one that has some."""
    outcomes = []
    detections = []

    async def measure(
        policy: str, coordinator: Coordinator, labels: int = 0, pilot_cost: float = 0.0
    ) -> None:
        async with coordinator:
            run = await replay.run(coordinator, new)
        outcomes.append(Outcome.of(policy, labels, run, len(new), pilot_cost))

    async with replay.server, replay.coordinator([[STRONG]]) as trainer:
        for policy, stages in _WITHOUT_CLASSIFIER.items():
            await measure(policy, replay.coordinator(stages))
        pilot_cost = (await replay.run(trainer, pilot)).cost
        for count in (0, min(labels, len(pilot))):
            with tempfile.TemporaryDirectory() as folder:
                out = Path(folder, "classifier")
                result = await replay.train(trainer, pilot[:count], out, encoder)
                verifier = TrainedVerifier(out)
                report = await measure_verifier(verifier, _cases(replay, new), class_fields=[""])
                detections.append(Detection(count, _gate(result), report))
                for policy, stages in _WITH_CLASSIFIER.items():
                    await measure(policy, replay.coordinator(stages, verifier), count, pilot_cost)
                staged = replay.coordinator(classifier_first(result))
                await measure("classifier first", staged, count, pilot_cost)
    return outcomes, detections


def _cases(replay: Replay, numbers: Sequence[int]) -> list[LabelledCase]:
    lines = (
        {"inputs": {"text": row.inputs.text}, "output": row.samples[0].output, "answer": row.gold}
        for row in (replay.rows[at] for at in numbers)
    )
    return list(map(LabelledCase.from_dict, lines))


def _gate(result: TrainingResult) -> str:
    if not result.report:
        return "not measured"
    return "rejected" if result.objection else "passed"


def _outcome_table(outcomes: Sequence[Outcome]) -> str:
    return table(
        ["policy", "labels", "wrong", "of shipped", "review", "cost", "+ pilot", "pays at"],
        (
            [
                one.policy,
                str(one.labels),
                str(one.wrong.count),
                share(one.wrong.estimate),
                percent(one.review.rate or 0),
                f"{one.cost:.2f}",
                f"{one.cost_with_training:.2f}",
                "-" if one.break_even_rows is None else f"{one.break_even_rows:,}",
            ]
            for one in outcomes
        ),
    )


def _detection_table(detections: Sequence[Detection]) -> str:
    def area(estimate: Estimate) -> str:
        value, low, high = estimate.value, estimate.low, estimate.high
        return "-" if value is None else f"{value:.2f} [{low:.2f}, {high:.2f}]"

    reports = [one.report for one in detections]
    return table(
        ["", *(f"{one.labels} labels" for one in detections)],
        [
            ["gate", *(one.gate for one in detections)],
            ["AUROC", *(area(one.verifier.auroc) for one in reports)],
            ["AUROC of the table", *(area(one.baseline.auroc) for one in reports)],
            ["found at 10% review", *(share(one.verifier.errors_found[10]) for one in reports)],
            ["wrong stopped", *(share(one.wrong_stopped.estimate) for one in reports)],
            ["right stopped", *(share(one.right_stopped.estimate) for one in reports)],
        ],
    )
