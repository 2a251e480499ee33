"""`python -m benchmarks idle`: the CPU time of an idle default cluster, by kind of process."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence

from benchmarks.harness.probes import Checkout, Probe, interleaved
from benchmarks.harness.results import write_results
from benchmarks.harness.terminal import table
from benchmarks.performance.idle.probe import (
    BASELINE,
    RAY,
    IdleSample,
    Request,
    idle_cluster,
    measure,
)

__all__ = ["main", "report"]


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark and return the exit code."""
    options = _parser().parse_args(arguments)
    repetitions, seconds = (1, 5.0) if options.quick else (options.repetitions, options.seconds)
    try:
        samples = (
            _measure_here(repetitions, seconds)
            if options.against is None
            else _measure_both(options.against, repetitions, seconds)
        )
    except (FileNotFoundError, RuntimeError) as error:
        print(f"benchmarks: {error}", file=sys.stderr)
        return 1
    print(report(samples))
    write_results(samples, options.json)
    return 0


def _measure_here(repetitions: int, seconds: float) -> dict[str, list[IdleSample]]:
    with idle_cluster() as meter:
        return {"A": [measure(meter, seconds) for _ in range(repetitions)]}


def _measure_both(other: str, repetitions: int, seconds: float) -> dict[str, list[IdleSample]]:
    with Checkout.opened() as here, Checkout.opened(other) as there:
        print(f"A = {here.name}\nB = {there.name}", flush=True)
        command = [sys.executable, "-m", "benchmarks.performance.idle.probe"]
        with Probe.started(command, here) as first, Probe.started(command, there) as second:
            return interleaved({"A": first, "B": second}, Request(seconds), IdleSample, repetitions)


def report(samples: dict[str, list[IdleSample]]) -> str:
    """Format CPU seconds per minute as a table, with a column per checkout and their ratio."""
    columns = [_per_minute(side) for side in samples.values()]
    rows = []
    for kind in dict.fromkeys(kind for column in columns for kind in column):
        values = [column.get(kind, 0.0) for column in columns]
        ratios = [f"{values[0] / other:.2f}" if other else "-" for other in values[1:]]
        rows.append((kind, *(f"{value:.2f}" for value in values), *ratios))
    return table(("CPU seconds per idle minute", *samples, *["A / B"] * (len(samples) - 1)), rows)


def _per_minute(samples: Sequence[IdleSample]) -> dict[str, float]:
    totals = {kind: sum(sample.cpu_s[kind] for sample in samples) for kind in samples[0].cpu_s}
    others = {kind: totals.pop(kind) for kind in (BASELINE, RAY)}
    totals |= {"our processes in total": sum(sample.own_cpu_s for sample in samples), **others}
    minutes = sum(sample.seconds for sample in samples) / 60
    return {kind: used / minutes for kind, used in totals.items()}


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks idle",
        description=(
            "Measure the CPU time of a default local cluster that has completed one run and is "
            "now idle."
        ),
    )
    parser.add_argument("--quick", action="store_true", help="measure once, for 5 seconds")
    parser.add_argument(
        "--repetitions", type=int, default=3, help="number of measurements (default 3)"
    )
    parser.add_argument(
        "--seconds", type=float, default=20.0, help="length of one measurement (default 20)"
    )
    parser.add_argument(
        "--against",
        metavar="VERSION",
        help="compare with another checkout or commit; both clusters run side by side",
    )
    parser.add_argument(
        "--json",
        metavar="FILE",
        help="write the samples to FILE instead of printing them on the last line",
    )
    return parser
