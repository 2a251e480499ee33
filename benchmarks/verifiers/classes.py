"""`python -m benchmarks verifiers classes`: a trained classifier against a second voter.

Half of a set is the pilot, which the strong model answers and which trains the classifier. Every
policy then runs the other half as a real batch. A local server returns the recorded replies.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, Literal

import click
import msgspec

from agentraft_ray import Coordinator, Step, Verifier, Vote, llm, wrap
from agentraft_ray._util.extras import require_extra
from agentraft_ray._util.intervals import Estimate, Proportion
from agentraft_ray._util.numbered_lines import numbered_lines
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation import Audit, VerifierReport, measure_verifier, train_verifier
from agentraft_ray.testing.model_server import ModelServer, Reply
from agentraft_ray.verifier import LabelledCase, RulesVerifier, TrainedVerifier
from benchmarks.datasets.command import default_folder
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.results import Results
from benchmarks.harness.terminal import heading, percent, share, table

_MODELS = ("strong", "cheap")  # in the order of a row's samples
_Stages = Sequence[Sequence[str]]
_WITHOUT_CLASSIFIER: dict[str, _Stages] = {
    "strong alone": [["strong"]],
    "cheap alone": [["cheap"]],
    "two voters": [["cheap", "strong"]],
}
_WITH_CLASSIFIER: dict[str, _Stages] = {
    "classifier": [["cheap"]],
    "escalation": [["cheap"], ["strong"]],
}
_LEGEND = (
    "Wrong counts the results that ship without a review. Cost is per row, in calls of the strong "
    "model; '+ pilot' adds the calls for training. 'classifier' is the cheap model with the "
    "classifier. Brackets hold 95% intervals."
)


class _Sample(msgspec.Struct):
    output: str | None


class _Inputs(msgspec.Struct):
    text: str


class Row(msgspec.Struct):
    """One line of a set. Equal texts share a `group`."""

    group: str
    inputs: _Inputs
    gold: str
    samples: list[_Sample]


@dataclass(frozen=True)
class Outcome:
    """The results of one policy on the new rows. Costs are per row, in strong calls."""

    policy: str
    labels: int
    wrong: Proportion
    review: Proportion
    cost: float
    cost_with_training: float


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
@click.option("--labels", type=options.COUNT, default=334, help="The pilot's rows with a label.")
@click.option("--cheap-price", default=0.1, help="The assumed price of a cheap call (strong: 1).")
@click.option("--encoder", help="The classifier's base model (default: that of training).")
@click.option("--plots", type=Path, help="Plot the errors found in this folder.")
def main(
    data: Path | None,
    sets: Sequence[str],
    max_rows: int | None,
    labels: int,
    cheap_price: float,
    encoder: str | None,
    plots: Path | None,
) -> Results:
    """Compare a strong model, two voters, a cheap model with a classifier, and escalation."""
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
        replay = Replay(_read(files[name])[:max_rows], cheap_price)
        with contextlib.redirect_stdout(sys.stderr):
            outcomes, detections = asyncio.run(replay.compare(labels, encoder))
        sizes = f"{len(replay.pilot):,} rows in the pilot, and {len(replay.new):,} new rows."
        print(heading(name, f"{sizes} {_LEGEND}"))
        print(f"{_outcome_table(outcomes)}\n\n{_detection_table(detections)}", flush=True)
        results[name] = {
            "pilot": len(replay.pilot),
            "policies": outcomes,
            "classifiers": detections,
        }
        if plots:
            for one in detections:
                one.plot(plots / f"{name}-{one.labels}-labels.svg")
    return Results({"sets": results})


def _read(path: Path) -> list[Row]:
    """Return the rows for which both models gave a class. The output type stops the others."""
    rows = []
    for number, line in numbered_lines(path):
        try:
            rows.append(msgspec.json.decode(line, type=Row))
        except msgspec.DecodeError as error:
            raise InvalidConfig(f"{path}, line {number}: {error}") from None
    return [row for row in rows if sum(one.output is not None for one in row.samples[:2]) == 2]


class Replay:
    """The batches of one set. `pilot` and `new` hold the numbers of their rows."""

    def __init__(self, rows: Sequence[Row], cheap_price: float) -> None:
        self._rows, self._prices = rows, {"strong": 1.0, "cheap": cheap_price}
        groups = sorted({row.group for row in rows})
        in_pilot = set(groups[::2])
        self.pilot = [at for at, row in enumerate(rows) if row.group in in_pilot]
        self.new = [at for at, row in enumerate(rows) if row.group not in in_pilot]
        self._calls = Counter[str]()
        self._server = ModelServer(self._reply)

    def _reply(self, request: Any) -> Reply:
        model, messages = request.body["model"], json.dumps(request.body["messages"])
        row = self._rows[int(re.findall(r"Classify row (\d+):", messages)[0])]
        self._calls[model] += 1
        return Reply(text=json.dumps(row.samples[_MODELS.index(model)].output))

    def _coordinator(self, stages: _Stages, verifier: Verifier | None = None) -> Coordinator:
        classes = {row.gold for row in self._rows}
        classes |= {str(sample.output) for row in self._rows for sample in row.samples[:2]}
        prompt = llm(
            "Classify row {id}: {text}",
            output=Literal[tuple(sorted(classes))],
            base_url=self._server.base_url("openai"),
        )
        vote = Vote([[f"openai:{model}" for model in stage] for stage in stages])
        step = Step("classify", prompt, vote=vote, verifier=verifier)
        return wrap(step, verifier=RulesVerifier(), store="memory")

    async def _run(
        self, coordinator: Coordinator, numbers: Sequence[int]
    ) -> tuple[list[bool], float]:
        """Run rows, and return whether each shipped result is wrong, and the cost of all calls."""
        self._calls.clear()
        rows = [{"id": at, "text": self._rows[at].inputs.text} for at in numbers]
        batch = coordinator.batch(rows, name="rows", id_column="id", max_failure_rate=1.0).aio
        await batch.run()
        shipped = [row for row in await batch.rows() if row.status == "succeeded"]
        in_review = [entry async for entry in coordinator.client.reviews.entries()]
        if len(shipped) + len(in_review) != len(rows):
            raise RuntimeError(f"Every row must ship or wait for review: {await batch.causes()}")
        wrong = [row.output != self._rows[int(str(row.id))].gold for row in shipped]
        return wrong, sum(self._prices[model] * count for model, count in self._calls.items())

    async def _outcome(
        self, policy: str, coordinator: Coordinator, labels: int = 0, training_cost: float = 0.0
    ) -> Outcome:
        async with coordinator:
            wrong, cost = await self._run(coordinator, self.new)
        size = len(self.new)
        return Outcome(
            policy=policy,
            labels=labels,
            wrong=Proportion(sum(wrong), len(wrong)),
            review=Proportion(size - len(wrong), size),
            cost=cost / size,
            cost_with_training=(cost + training_cost) / size,
        )

    async def compare(
        self, labels: int, encoder: str | None
    ) -> tuple[list[Outcome], list[Detection]]:
        """Run all policies, with one classifier that has no labels and one that has some."""
        outcomes, detections = [], []
        async with self._server, self._coordinator([["strong"]]) as pilot:
            for policy, stages in _WITHOUT_CLASSIFIER.items():
                outcomes.append(await self._outcome(policy, self._coordinator(stages)))
            _, training_cost = await self._run(pilot, self.pilot)
            for count in (0, min(labels, len(self.pilot))):
                answers = {at: self._rows[at].gold for at in self.pilot[:count]}
                await Audit(pilot, "rows").add_answers(answers)
                with tempfile.TemporaryDirectory() as folder:
                    verifier, gate = await _train(pilot, Path(folder, "classifier"), encoder)
                    report = await measure_verifier(verifier, self._cases(), class_fields=[""])
                    detections.append(Detection(count, gate, report))
                    for policy, stages in _WITH_CLASSIFIER.items():
                        guarded = self._coordinator(stages, verifier)
                        outcomes.append(await self._outcome(policy, guarded, count, training_cost))
        return outcomes, detections

    def _cases(self) -> list[LabelledCase]:
        lines = (
            {"inputs": {"text": it.inputs.text}, "output": it.samples[0].output, "answer": it.gold}
            for it in (self._rows[at] for at in self.new)
        )
        return list(map(LabelledCase.from_dict, lines))


async def _train(pilot: Coordinator, out: Path, encoder: str | None) -> tuple[Verifier, str]:
    """Return a classifier and the gate's decision. It is measured even if the gate rejects it."""
    result = await train_verifier(
        out, batch="rows", client=pilot, inputs="text", model=encoder, force=True
    )
    decision = "rejected" if result.objection else "passed"
    return TrainedVerifier(out), decision if result.report else "not measured"


def _outcome_table(outcomes: Sequence[Outcome]) -> str:
    return table(
        ["policy", "labels", "wrong", "of shipped", "review", "cost", "+ pilot"],
        (
            [
                one.policy,
                str(one.labels),
                str(one.wrong.count),
                share(one.wrong.estimate),
                percent(one.review.rate or 0),
                f"{one.cost:.2f}",
                f"{one.cost_with_training:.2f}",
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
