"""`python -m benchmarks detection`: CPU time per injected fault, compared with a full run."""

from __future__ import annotations

import argparse
import asyncio
import math
import os
import tempfile
from collections.abc import Sequence
from typing import NamedTuple

from agentraft_ray import RulesVerifier, Verifier
from agentraft_ray.cluster import Cluster
from agentraft_ray.evaluation import evaluate
from agentraft_ray.verifier import GroundingVerifier
from benchmarks.faults.detection.pipeline import STEPS, pipeline, task_of
from benchmarks.harness.processes import CpuMeter
from benchmarks.harness.terminal import table

__all__ = ["main"]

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


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark and return the exit code.

    The code is 1 if detection is less than ten times cheaper than a run, or if it calls a model.
    """
    options = _parser().parse_args(arguments)
    faults, runs = (8_000, 100) if options.quick else (options.faults, options.runs)
    verifier = GroundingVerifier() if options.verifier == "grounding" else RulesVerifier()
    with (
        tempfile.TemporaryDirectory(prefix="detection-", ignore_cleanup_errors=True) as directory,
        Cluster.launch(name="detection", directory=directory, log_to_driver=False) as cluster,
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
    return 0 if ratio >= _TARGET and not tokens else 1


def _measure(
    cluster: Cluster, verifier: Verifier, numbers: range, faults: int
) -> tuple[Sample, Sample, int, int]:
    """Run the tasks, then inject faults into the stored runs.

    Return the samples for the runs and for the faults, the number of detected faults, and the
    tokens spent.
    """
    meter = CpuMeter({"driver": [os.getpid()]}, rest="cluster")
    started = sum(meter.read().values())
    results = list(cluster.map(pipeline, map(task_of, numbers), verifier=verifier))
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


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks detection",
        description=(
            "Record ten-step runs on a local cluster, and test faults in them without running the "
            "pipeline again."
        ),
    )
    parser.add_argument("--quick", action="store_true", help="8,000 faults in 100 runs")
    parser.add_argument(
        "--faults", type=int, default=100_000, help="minimum number of faults (default 100,000)"
    )
    parser.add_argument(
        "--runs", type=int, default=250, help="the number of recorded runs (default 250)"
    )
    parser.add_argument(
        "--verifier",
        choices=("rules", "grounding"),
        default="rules",
        help="the pipeline's verifier (default rules)",
    )
    return parser
