"""The CPU time of an idle default cluster, by kind of process."""

from collections.abc import Sequence

from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.probes import ProbeProgram, interleaved, started_probes
from benchmarks.harness.results import Results
from benchmarks.harness.terminal import table
from benchmarks.performance.idle.probe import (
    BASELINE,
    RAY,
    IdleSample,
    Request,
)


@benchmark(quick={"repetitions": 1, "seconds": 5})
@options.repetitions(default=3)
@options.seconds(default=20)
@options.against()
def main(repetitions: int, seconds: float, against: str | None) -> Results:
    """Measure the CPU time of a default local cluster that is idle after one run."""
    programs = {"A": ProbeProgram("benchmarks.performance.idle.probe")}
    if against:
        programs["B"] = programs["A"]._replace(version=against)
    with started_probes(programs) as probes:
        samples = interleaved(probes, Request(seconds), IdleSample, repetitions)
    print(report(samples))
    return Results({"samples": samples})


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
