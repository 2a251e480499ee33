"""The CPU time of a batch row with one and with eight drivers."""

from __future__ import annotations

import statistics

import click

from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.probes import ProbeProgram, started_probes
from benchmarks.harness.results import Results
from benchmarks.harness.rounds import in_rounds
from benchmarks.harness.terminal import table
from benchmarks.performance.drivers.probe import Request, Sample

_OURS = "this checkout"
_DRIVERS = 8
_COUNTS = (0, 1, _DRIVERS)
_MAX_OF_ONE, _MAX_OF_EARLIER = 1.2, 0.45


@benchmark(quick={"rows": 320, "repetitions": 1})
@click.option("--rows", type=click.IntRange(min=_DRIVERS), default=1_600, help="Rows of a batch.")
@click.option(
    "--concurrency", type=click.IntRange(min=_DRIVERS), default=96, help="Total rows in progress."
)
@options.repetitions(default=3)
@options.against()
def main(rows: int, concurrency: int, repetitions: int, against: str | None) -> Results:
    """Run rows that end at random times with one driver, with eight, and without a batch."""
    programs = {
        version or _OURS: ProbeProgram("benchmarks.performance.drivers.probe", version=version)
        for version in (None, against)
    }
    samples = {name: {count: list[float]() for count in _COUNTS} for name in programs}
    with started_probes(programs) as probes:
        for count, name in in_rounds([(c, name) for c in _COUNTS for name in probes], repetitions):
            sample = probes[name].measure(Request(count, rows, concurrency), Sample)
            samples[name][count].append(sample.ms_per_row)
    ms = {name: {c: statistics.median(samples[name][c]) for c in _COUNTS} for name in programs}
    lines = [(name, *(f"{value:.2f}" for value in ms[name].values())) for name in programs]
    print(table(("CPU per row (ms)", "no batch", "1 driver", f"{_DRIVERS} drivers"), lines))
    targets = [("one driver", ms[_OURS][1], _MAX_OF_ONE)]
    targets += [(against, ms[against][_DRIVERS], _MAX_OF_EARLIER)] if against else []
    shortfalls = []
    for name, other_ms, most in targets:
        ratio = ms[_OURS][_DRIVERS] / other_ms
        print(line := f"{_DRIVERS} drivers cost {ratio:.2f} of {name} (target: at most {most})")
        if ratio > most:
            shortfalls.append(line)
    return Results({"ms_per_row": samples}, shortfalls)
