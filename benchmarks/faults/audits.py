"""The coverage and width of a batch audit's interval after labelled rows were repaired."""

from __future__ import annotations

import itertools
from random import Random
from statistics import fmean
from typing import NamedTuple

import click

from agentraft_ray._util.intervals import Proportion
from agentraft_ray.evaluation._audit.sampling import (
    Judgment,
    Sampler,
    Stratum,
    estimate,
    in_order,
    is_replaced,
)
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.results import Results
from benchmarks.harness.terminal import table

_ROWS, _LABELS = 1_500, 150
_MIN_COVERAGE, _MAX_WIDTH = 0.93, 1.2


class _Scenario(NamedTuple):
    """An error rate, and how much higher wrong outputs score (None for equal scores)."""

    error_rate: float
    signal: float | None
    keeps_order: bool = False


class _Output(NamedTuple):
    label: Judgment
    score: float


_SCENARIOS = {
    "20 % wrong, equal scores": _Scenario(0.2, None),
    "3 % wrong, equal scores": _Scenario(0.03, None),
    "20 % wrong, informative scores": _Scenario(0.2, 0.3),
    "20 % wrong, random scores": _Scenario(0.2, 0.0),
    "control: 20 % wrong, same order": _Scenario(0.2, None, keeps_order=True),
}


def _cycle(scenario: _Scenario, seed: int) -> tuple[bool, float, float]:
    """Return whether the second interval covers the truth, its width, and Clopper-Pearson's."""
    random, labels = Random(seed), dict[str, Judgment]()

    def output(*, is_wrong: bool) -> _Output:
        score = 0 if scenario.signal is None else 0.7 * random.random() + scenario.signal * is_wrong
        return _Output("wrong" if is_wrong else "right", score)

    def audit(discarded: int) -> tuple[Stratum, ...]:
        sampler = Sampler(0, discarded)
        sampler.add((run_id, row.score) for run_id, row in rows.items())
        strata = sampler.strata()
        for run_id in itertools.islice(
            (one for one in in_order(strata) if one not in labels), _LABELS
        ):
            labels[run_id] = rows[run_id].label
        return strata

    rows = {
        f"{seed}.{n}": output(is_wrong=random.random() < scenario.error_rate) for n in range(_ROWS)
    }
    first = audit(0)
    for run_id in (run_id for run_id, label in labels.items() if label == "wrong"):
        del rows[run_id]
        rows[f"{run_id}.1"] = output(is_wrong=False)
    found = estimate(audit(int(is_replaced(first, rows) and not scenario.keeps_order)), labels)
    wrong = [row.label == "wrong" for row in rows.values()]
    exact = Proportion(sum(random.sample(wrong, found.labels)), found.labels).estimate
    rate = found.rate
    return rate.low <= fmean(wrong) <= rate.high, rate.high - rate.low, exact.high - exact.low


@benchmark(quick={"cycles": 100})
@click.option("--cycles", type=options.COUNT, default=1_000, help="Cycles for each scenario.")
def main(cycles: int) -> Results:
    """Audit a simulated batch, repair the outputs that were labelled wrong, and audit again."""
    samples, lines, shortfalls = {}, [], []
    for name, scenario in _SCENARIOS.items():
        samples[name] = [_cycle(scenario, seed) for seed in range(cycles)]
        coverage, width, exact = map(fmean, zip(*samples[name], strict=True))
        lines.append(
            (name, f"{coverage:.1%}", f"{width:.1%}", f"{exact:.1%}", f"{width / exact:.2f}")
        )
        if not scenario.keeps_order and (coverage < _MIN_COVERAGE or width > _MAX_WIDTH * exact):
            shortfalls.append(f"{name}: coverage {coverage:.1%}, width ratio {width / exact:.2f}")
    print(table(("batch", "coverage", "width", "Clopper-Pearson", "ratio"), lines))
    return Results({"covered_width_reference": samples}, shortfalls)
