"""The `bounds` command, which simulates audits on the recorded outputs of real models.

A real audit of a whole set gives each policy's result on each row. Samples are then drawn with
replacement, so the whole set gives the true error rate of a certified policy.
"""

import asyncio
import gzip
import logging
import math
import random
import statistics
import tempfile
import warnings
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import click
import msgspec

from agentraft_ray import Coordinator, Step, StepContext, Task, TieredVerifier, Vote, wrap
from agentraft_ray._core.protocol.data.records import SampleRecorded
from agentraft_ray.evaluation import Audit, PolicyOutcomes, PolicyResult
from benchmarks.consensus.labels import count_wrong_fields
from benchmarks.consensus.measure import SETS, key_of_set
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.results import Results
from benchmarks.harness.terminal import table

_DEFAULT_SETS = ("gsm8k", "math", "crux", "sql", "rows", "topics")
_LIMITS = (0.02, 0.05, 0.1)
_LABELS, _MAX_LABELS = 500, 2_000
_MIN_SHIPPED, _MAX_MEDIAN = 0.9, 300
_MAX_COSTS = {"gsm8k": 0.35, "crux": 0.65}
_BATCH = "tasks"


@dataclass(frozen=True)
class Draws:
    """The results of repeated audits with one limit.

    Attributes:
        certified: The number of draws that certified a bound within 2,000 labels.
        violations: The number of draws whose first bound was false.
        labels: The median number of labels until the first bound, or None above 2,000.
        ever_false: The number of draws in which any false bound was certified at any time.
        shipped: The mean share that ships after 500 labels. Nothing ships without a bound.
        cost: The mean model cost of the policies that 500 labels select.
    """

    certified: int
    violations: int
    labels: float | None
    ever_false: int
    shipped: float
    cost: float | None


@dataclass(frozen=True)
class Effort:
    """The labels that an audit of 500 rows asks for, and its new and repeated model calls."""

    rows: int
    labels: int
    calls: int
    repeated: int


class _Job:
    """A vote of all models on one set. A voter is the position of its sample."""

    def __init__(self, name: str, folder: Path, scratch: Path, limit: int | None) -> None:
        lines = gzip.decompress((folder / f"{name}.jsonl.gz").read_bytes())
        self.tasks = msgspec.json.Decoder().decode_lines(lines)[:limit]
        self._key = key_of_set(name, folder, scratch) if name in SETS else None
        self._has_records = name not in SETS
        self._calls = Counter[tuple[str, str | None]]()

    def _is_right(self, output: Any, number: int) -> bool:
        task = self.tasks[number]
        if self._has_records:  # A merged record may differ from all samples.
            return not count_wrong_fields(task["gold"], output)
        return not next(one["wrong"] for one in task["samples"] if one["output"] == output)

    def _wrap(self, vote: Vote) -> Coordinator:
        async def answer(ctx: StepContext) -> Any:
            self._calls[ctx.task.id, ctx.voter] += 1
            sample = self.tasks[int(ctx.task.id)]["samples"][int(ctx.voter or "")]
            ctx.spend(usd=sample["usd"])
            return sample["output"]

        step = Step("answer", answer, vote=vote, version="1")
        return wrap(step, verifier=TieredVerifier(), store="memory", cooldown_seconds=0)

    async def _run(self, coordinator: Coordinator) -> tuple[int, int]:
        """Run the batch, and return the numbers of wrong and of shipped results."""
        tasks = [
            Task(task.get("goal") or "Answer", task.get("inputs") or {}, str(number))
            for number, task in enumerate(self.tasks)
        ]
        batch = coordinator.batch(tasks, name=_BATCH, max_failure_rate=1).aio
        if (status := await batch.run()).state not in ("finished", "waiting"):
            raise RuntimeError(f"the batch must finish, got {status.state}: {status.reason}")
        rows = await batch.rows(status="succeeded")
        return sum(not self._is_right(row.output, int(row.id or "")) for row in rows), len(rows)

    async def audit(self, *, is_flat: bool) -> tuple[PolicyOutcomes, Effort]:
        """Audit 500 rows and then all rows, and check one replayed policy against a real batch."""
        voters = [*map(str, range(len(self.tasks[0]["samples"])))]
        vote = Vote(voters[::-1] if is_flat else [voters[:-2], voters[-2:]], key=self._key)
        async with self._wrap(vote) as coordinator:
            await self._run(coordinator)
            audit, stored = Audit(coordinator, _BATCH), await _stored_samples(coordinator)
            self._calls.clear()
            await audit.draw(coordinator, size=_LABELS, compare=self._is_right)
            found, repeated = await audit.estimate(), len(stored & {*self._calls})
            effort = Effort(found.size, found.unlabelled, self._calls.total(), repeated)
            await audit.add_answers({number: number for number in range(len(self.tasks))})
            await audit.draw(coordinator, size=len(self.tasks))
            outcomes = await audit.outcomes()
        if bound := outcomes.certify(_LIMITS[-1]).bound:
            async with self._wrap(replace(vote, calibration=bound)) as coordinator:
                if (real := await self._run(coordinator)) != (bound.wrong.count, bound.wrong.of):
                    raise RuntimeError(f"a batch must match its replay {bound}, got {real}")
        # The audit's order has no seed. Sorting makes the simulation reproducible.
        rows = [*zip(*outcomes.outcomes.values(), strict=True)]
        return outcomes.take(sorted(range(len(rows)), key=rows.__getitem__)), effort


async def _stored_samples(coordinator: Coordinator) -> set[tuple[str | None, str]]:
    return {
        (row.id, record.voter)
        for row in await coordinator.batch(name=_BATCH).aio.rows()
        async for _, record in coordinator.client.logs.replay(row.run_id or "")
        if isinstance(record, SampleRecorded)
    }


def simulate(outcomes: PolicyOutcomes, limit: float, draws: int) -> Draws:
    """Label until the first bound is certified, and separately label 500 rows."""
    truth = {policy.stages: policy for policy in outcomes.certify(limit).policies}
    size, rng = next(iter(truth.values())).review.of, random.Random(0)
    false = {stages for stages, policy in truth.items() if (policy.wrong.rate or 0) > limit}
    stops, violations, ever_false, chosen = list[float](), 0, 0, list[PolicyResult]()
    for _ in range(draws):
        sample = outcomes.take(rng.choices(range(size), k=_MAX_LABELS))
        passed = {
            policy.stages: policy.passed_after
            for policy in sample.certify(limit).policies
            if policy.passed_after
        }
        ever_false += bool(false & passed.keys())
        stops.append(min(passed.values(), default=math.inf))
        if passed and (first := sample.take(range(int(stops[-1]))).certify(limit).bound):
            violations += first.stages in false
        if bound := sample.take(range(_LABELS)).certify(limit).bound:
            chosen.append(truth[bound.stages])
    return Draws(
        sum(map(math.isfinite, stops)),
        violations,
        median if math.isfinite(median := statistics.median(stops)) else None,
        ever_false,
        sum(policy.wrong.of for policy in chosen) / size / draws,
        statistics.fmean(policy.cost for policy in chosen) if chosen else None,
    )


@benchmark(quick={"tasks": 30, "draws": 20}, is_timed=False)
@click.option("--data", type=Path, help="The folder of recorded answers.")
@click.option("--records", type=Path, help="The folder of recorded extractions.")
@click.option("--set", "names", multiple=True, default=_DEFAULT_SETS, help="A set.")
@click.option("--tasks", type=options.COUNT, help="Use only this many tasks of each set.")
@click.option("--draws", type=options.COUNT, default=200, help="Audits for each limit.")
@click.option("--flat", is_flag=True, help="Declare the voters as one list, the strongest first.")
def main(
    data: Path | None,
    records: Path | None,
    names: tuple[str, ...],
    tasks: int | None,
    draws: int,
    flat: bool,
) -> Results:
    """Count the false error bounds and the labels of simulated audits.

    Seven voters first run on each whole set, which gives the true error rate of every policy. The
    audits then label rows with replacement. A bound is false if its policy exceeds the error limit.
    The folders have the formats of `consensus`.
    """
    # Rejected outputs are expected.
    logger, handler = logging.getLogger("agentraft_ray"), logging.NullHandler()
    logger.addHandler(handler)
    click.get_current_context().call_on_close(lambda: logger.removeHandler(handler))
    bounds, efforts = {}, {}
    for name in names:
        if (folder := data if name in SETS else records) is None:
            raise click.UsageError(f"{name} requires {'--data' if name in SETS else '--records'}.")
        with tempfile.TemporaryDirectory() as scratch, warnings.catch_warnings():
            warnings.filterwarnings("ignore", module="<unknown>")  # invalid literals in outputs
            job = _Job(name, folder, Path(scratch), tasks)
            outcomes, efforts[name] = asyncio.run(job.audit(is_flat=flat))
        bounds[name] = {limit: simulate(outcomes, limit, draws) for limit in _LIMITS}
        _show(name, bounds[name], efforts[name])
    shortfalls = [*_failures(bounds, efforts, draws), *(() if tasks else _missed_targets(bounds))]
    return Results({"bounds": bounds, "efforts": efforts}, shortfalls)


def _show(name: str, bounds: dict[float, Draws], effort: Effort) -> None:
    rows = [
        (
            f"{limit:.0%}",
            *map(str, (one.certified, one.violations, one.ever_false, one.labels or "-")),
            f"{one.shipped:.1%}",
            "-" if one.cost is None else f"{one.cost:.3f}",
        )
        for limit, one in bounds.items()
    ]
    print(table((name, "certified", "violations", "ever false", "labels", "shipped", "cost"), rows))
    print(
        f"{effort.rows} rows: {effort.labels} labels, {effort.calls} model calls, "
        f"{effort.repeated} stored samples repeated\n",
        flush=True,
    )


def _failures(
    bounds: dict[str, dict[float, Draws]], efforts: dict[str, Effort], draws: int
) -> Iterator[str]:
    for name, effort in efforts.items():
        if effort.labels > effort.rows or effort.repeated:
            yield f"the audit of {name} must ask once for each row, and repeat no stored sample"
        for limit, found in bounds[name].items():
            if found.ever_false > draws / 10:
                yield f"the bound of {limit:.0%} on {name} must hold in 90% of draws"


def _missed_targets(bounds: dict[str, dict[float, Draws]]) -> Iterator[str]:
    if "gsm8k" in bounds and (bounds["gsm8k"][0.05].labels or math.inf) > _MAX_MEDIAN:
        yield f"a bound of 5% on gsm8k must need a median of at most {_MAX_MEDIAN} labels"
    for name in sorted(_MAX_COSTS.keys() & bounds.keys()):
        found, cost = bounds[name][0.05], _MAX_COSTS[name]
        if found.shipped < _MIN_SHIPPED or (found.cost or 0) > cost:
            yield f"a bound of 5% must ship {_MIN_SHIPPED:.0%} of {name} for at most {cost}"
