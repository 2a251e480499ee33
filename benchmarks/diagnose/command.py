"""The `diagnose` command: its measurements, tables, plot and requirements."""

import asyncio
import warnings
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

import click
from matplotlib.figure import Figure

from agentraft_ray import Price, TieredVerifier, wrap
from agentraft_ray.batch import Diagnosis
from benchmarks.diagnose.chains import (
    OWN,
    SECOND,
    STRONG,
    Chain,
    Outcome,
    ScriptedChain,
    Stages,
    build_pipeline,
    replay,
    solve_row,
)
from benchmarks.diagnose.recorded import RecordedChain, read_families
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.results import Results, check_writable
from benchmarks.harness.terminal import table

_NONE, _VOTES, _STRONG = "no protection", "escalation everywhere", "strong model everywhere"
_PLAN, _REVIEWS = "the diagnosis's plan", "the plan with reviews"
_CASES = (*(("checkable", length) for length in (5, 10, 15, 20)), ("subjective", 10))
_PRICES = {SECOND: Price(1, 1), STRONG: Price(10, 10)}  # They matter only for the forecast.
_NEW_ROWS = range(10_000_000, 10_020_000, 10)
_MAX_PROBES = 2_000
_TARGET = 0.99

type _Outcomes = dict[tuple[str, int], dict[str, Outcome]]


@benchmark(quick={"seeds": 1, "histories": 1, "chains": 1}, is_timed=False)
@click.option("--data", type=options.FOLDER, help="The folder of recorded answers.")
@click.option("--seeds", type=click.IntRange(0), default=20, help="Scripted chains of 20 steps.")
@click.option("--histories", type=click.IntRange(0), default=100, help="Confirmed short chains.")
@click.option("--chains", type=options.COUNT, default=6, help="Recorded chains of each length.")
@click.option("--plot", type=Path, default="build/diagnose.svg", help="The plot of those chains.")
@options.seed(default=1_000)
def main(
    data: Path | None, seeds: int, histories: int, chains: int, plot: Path, seed: int
) -> Results:
    """Diagnose chains of steps, and replay the resulting plans on 2,000 new rows.

    Scripted chains test the ranking and the confirmed interval. With --data, chains of recorded
    answers measure the right rows, silent errors, reviews and cost by length. The diagnosis sees
    half of the questions, and the new rows use the other half. The reviewer is always right.

    --data holds samples/{gsm8k,crux,math,sql}.jsonl.gz as `consensus --data` does,
    records/{rows,technology,topics}.jsonl.gz and classes/{banking,products2}.jsonl.gz. A line has
    `id`, `group` and `samples`, each with `output`, `wrong` and optionally `usd`. The `inputs` of
    `rows` name a `family`.
    """
    check_writable(plot)
    figures: dict[str, Any] = {}
    shortfalls = list[str]()
    if seeds:
        figures["ranking"] = _measure_ranking(range(seed, seed + seeds), shortfalls)
    if histories:
        figures["coverage"] = _measure_coverage(range(seed, seed + histories), shortfalls)
    if data is not None:
        outcomes = _measure_recorded(data, range(seed, seed + chains))
        _draw(outcomes, plot)
        shortfalls += _check_plans(outcomes)
        figures["recorded"] = [
            {"mix": mix, "steps": length, "policy": policy, **outcome._asdict()}
            for (mix, length), found in outcomes.items()
            for policy, outcome in found.items()
        ]
    return Results(figures, shortfalls)


async def _diagnose(chain: Chain, rows: int, *calls: dict[str, Any]) -> list[Diagnosis]:
    """Run a batch with known answers, and diagnose it with each set of arguments."""
    starts = range(0, 10 * rows, 10)
    known = [{"start": start, "answer": solve_row(chain, start)} for start in starts]
    pipeline = build_pipeline(chain)
    async with wrap(pipeline, verifier=TieredVerifier(), store="memory", prices=_PRICES) as runner:
        batch = runner.batch(known, name="chain", id_column="start", answer_column="answer").aio
        await batch.run()
        return [await batch.diagnose(second=SECOND, strong=STRONG, **call) for call in calls]


def _list_votes(diagnosis: Diagnosis) -> dict[int, Stages]:
    steps = diagnosis.pipeline.steps if diagnosis.pipeline else ()
    return {position: step.vote.voters for position, step in enumerate(steps) if step.vote}


def _measure_ranking(seeds: Sequence[int], shortfalls: list[str]) -> dict[str, float]:
    ranked = harmless = 0
    probes = []
    for seed in seeds:
        chain = ScriptedChain(seed)
        [diagnosis] = asyncio.run(_diagnose(chain, 120, {"sample": 0}))
        kinds = {f"s{step:02}": kind for step, (kind, _) in chain.planted.items()}
        first = {kinds.get(step.name) for step in diagnosis.steps[:3]}
        ranked += first <= {"random", "systematic"}
        harmless += any(kinds.get(name) == "harmless" for name in diagnosis.plan)
        probes.append(diagnosis.probes)
    columns = ("chains", "repairable first", "harmless protected", "mean calls", "most calls")
    row = (len(seeds), ranked, harmless, round(fmean(probes)), max(probes))
    print(table(columns, [tuple(map(str, row))]), flush=True)
    if ranked < 0.9 * len(seeds) or harmless:
        shortfalls.append("repairable steps must rank first in 90 %, and harmless ones be left")
    if max(probes) > _MAX_PROBES:
        shortfalls.append(f"20 steps must need at most {_MAX_PROBES:,} calls")
    return dict(zip(columns, row, strict=True))


def _measure_coverage(seeds: Sequence[int], shortfalls: list[str]) -> dict[str, float]:
    covered = []
    for seed in seeds:
        chain = ScriptedChain(seed, length=6)
        [diagnosis] = asyncio.run(_diagnose(chain, 80, {}))
        if diagnosis.confirmed is not None:
            rate = diagnosis.confirmed.right
            true_rate = replay(chain, _list_votes(diagnosis), _NEW_ROWS).unaided
            covered.append(rate.low <= true_rate <= rate.high)
    columns = ("histories", "with a confirmed rate", "interval covers the true rate")
    row = (len(seeds), len(covered), sum(covered))
    print(table(columns, [tuple(map(str, row))]), flush=True)
    if sum(covered) < 0.9 * len(seeds):
        shortfalls.append("the confirmed interval must cover the true rate in 90 % of histories")
    return dict(zip(columns, row, strict=True))


def _measure_recorded(data: Path, seeds: Sequence[int]) -> _Outcomes:
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", module="<unknown>")  # invalid literals in outputs
        families = read_families(data)
    outcomes: _Outcomes = {}
    for mix, length in _CASES:
        found = defaultdict(list)
        for seed in seeds:
            chain = RecordedChain.draw(families, mix, length, seed)
            calls = {"sample": 0}, {"target": _TARGET, "sample": 60}
            plain, reviewed = asyncio.run(_diagnose(chain, 240, *calls))
            policies: dict[str, dict[int, Stages]] = {
                _NONE: {},
                _VOTES: dict.fromkeys(range(length), ((OWN, SECOND), (STRONG,))),
                _STRONG: dict.fromkeys(range(length), ((STRONG,),)),
                _PLAN: _list_votes(plain),
                _REVIEWS: _list_votes(reviewed),
            }
            for policy, votes in policies.items():
                found[policy].append(replay(chain.unseen, votes, _NEW_ROWS))
        means = outcomes[mix, length] = {
            policy: Outcome(*map(fmean, zip(*each, strict=True))) for policy, each in found.items()
        }
        rows = [
            (
                policy,
                f"{mean.right:.1%}",
                f"{1 - mean.right:.1%}",
                f"{mean.reviewed:.1%}",
                f"{mean.usd / means[_NONE].usd:.1f}",
            )
            for policy, mean in means.items()
        ]
        columns = (f"{mix}, {length} steps", "right", "silent errors", "reviewed", "cost")
        print(table(columns, rows), flush=True)
    return outcomes


def _check_plans(outcomes: _Outcomes) -> Iterator[str]:
    for (mix, length), found in outcomes.items():
        plan, strong = found[_PLAN], found[_STRONG]
        if mix == "checkable" and (plan.right < strong.right - 0.03 or plan.usd > 0.3 * strong.usd):
            gap = f"{100 * (plan.right - strong.right):+.1f} at {plan.usd / strong.usd:.2f}"
            yield (
                f"at {length} steps, the plan must be within 3 points of the strong model at 0.3 "
                f"of its cost, got {gap}"
            )


def _draw(outcomes: _Outcomes, plot: Path) -> None:
    by_length = {length: found for (mix, length), found in outcomes.items() if mix == "checkable"}
    figure = Figure(figsize=(9, 3.6), layout="constrained")
    left, right = figure.subplots(1, 2)
    for policy in (_NONE, _VOTES, _STRONG, _PLAN, _REVIEWS):
        shares = [100 * found[policy].right for found in by_length.values()]
        costs = [found[policy].usd / found[_NONE].usd for found in by_length.values()]
        left.plot([*by_length], shares, "o-")
        right.plot([*by_length], costs, "o-", label=policy)
    left.set(xlabel="steps", xticks=[*by_length], ylabel="right rows (%)", ylim=(0, 100))
    right.set(xlabel="steps", xticks=[*by_length], ylabel="relative cost, without the reviewer")
    right.legend()
    figure.savefig(plot)
    print(f"plot: {plot}")
