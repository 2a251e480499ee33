"""CPU time per injected fault, compared with a full run."""

import asyncio
import math
import os
import tempfile
from typing import NamedTuple

import click

from agentraft_ray import RulesVerifier, Verifier, wrap
from agentraft_ray.cluster import Cluster
from agentraft_ray.evaluation import evaluate
from agentraft_ray.verifier import GroundingVerifier
from benchmarks.faults.detection.pipeline import STEPS, pipeline, task_of
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.processes import CpuMeter
from benchmarks.harness.results import Results
from benchmarks.harness.runs import map_blocking
from benchmarks.harness.terminal import table

_FAULTS = (
    "changed_number",
    "changed_date",
    "changed_id",
    "invented_claim",
    "negation",
    "truncation",
    "refusal",
    "other_task",
)
_TARGET = 10.0
_WARM_UP_RUNS = 8


class Sample(NamedTuple):
    """The CPU seconds of all processes for a number of runs or faults."""

    units: int
    cpu_s: float

    @property
    def each_ms(self) -> float:
        """The CPU milliseconds for one run or fault."""
        return 1_000 * self.cpu_s / self.units


@benchmark(quick={"faults": 8_000, "runs": 100})
@click.option("--faults", type=options.COUNT, default=100_000, help="Minimum number of faults.")
@click.option("--runs", type=options.COUNT, default=250, help="Number of recorded runs.")
@click.option(
    "--verifier",
    "kind",
    type=click.Choice(["rules", "grounding"]),
    default="rules",
    help="The pipeline's verifier.",
)
def main(faults: int, runs: int, kind: str) -> Results:
    """Record ten-step runs on a local cluster, and test faults in them without running again."""
    verifier = GroundingVerifier() if kind == "grounding" else RulesVerifier()
    with (
        tempfile.TemporaryDirectory(prefix="detection-", ignore_cleanup_errors=True) as directory,
        Cluster.launch(directory=directory, log_to_driver=False) as cluster,
    ):
        _measure(cluster, verifier, range(runs, runs + _WARM_UP_RUNS), 1)
        rerun, detect, detected, tokens = _measure(cluster, verifier, range(runs), faults)
    rows = [
        (name, f"{measurement.units:,}", f"{measurement.cpu_s:.1f}", f"{measurement.each_ms:.3f}")
        for name, measurement in (("runs", rerun), ("faults", detect))
    ]
    print(table(("", "count", "CPU seconds", "CPU ms each"), rows))
    ratio = rerun.each_ms / detect.each_ms
    print(
        f"A fault costs {ratio:.1f} times less than a run. {verifier.name} detected {detected:,} "
        f"faults. Model tokens: {tokens}."
    )
    is_met = ratio >= _TARGET and not tokens
    return Results(
        {
            "runs": rerun._asdict(),
            "faults": detect._asdict(),
            "detected": detected,
            "tokens": tokens,
        },
        [] if is_met else [f"a fault must cost {_TARGET:g} times less than a run, and no tokens"],
    )


def _measure(
    cluster: Cluster, verifier: Verifier, numbers: range, faults: int
) -> tuple[Sample, Sample, int, int]:
    """Run the tasks, then inject faults into the stored runs.

    Return the samples for the runs and for the faults, the number of detected faults, and the
    tokens spent.
    """
    meter = CpuMeter({"driver": [os.getpid()]}, rest="cluster")
    started = sum(meter.read().values())
    results = list(
        map_blocking(wrap(pipeline, cluster=cluster, verifier=verifier), map(task_of, numbers))
    )
    for result in results:
        result.raise_for_error()
    recorded = sum(meter.read().values())
    repeats, runs = (
        math.ceil(faults / (len(results) * STEPS * len(_FAULTS))),
        [result.run_id for result in results],
    )
    work = evaluate(
        pipeline,
        runs=runs,
        mode="detect",
        faults=_FAULTS,
        repeats=repeats,
        verifier=verifier,
        cluster=cluster,
    )
    trials = asyncio.run(work).evaluation.trials
    ended = sum(meter.read().values())
    detected, tokens = (
        sum(trial.verified.outcome == "detected" for trial in trials),
        sum(trial.verified.spent.tokens for trial in trials),
    )
    return (
        Sample(len(results), recorded - started),
        Sample(len(trials), ended - recorded),
        detected,
        tokens,
    )
