"""The CPU time of agents and documents on a cluster, by kind of process."""

from statistics import median

import click

from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.probes import ProbeProgram, interleaved, started_probes
from benchmarks.harness.results import Results
from benchmarks.harness.terminal import table
from benchmarks.performance.calls.probe import Load, Sample

_LOADS = {
    "agents": Load("agent", 200),
    "documents": Load("document", 64, runs_per_lane=6, ramp_s=0.0),
    "rate-limits": Load("limited", 200),
    "sparse": Load("agent", 50),
}
_ROLES = ("coordinator", "worker", "redis", "driver")


@benchmark(quick={"repetitions": 1})
@click.option(
    "--load",
    "loads",
    type=click.Choice(list(_LOADS)),
    multiple=True,
    default=list(_LOADS),
    help="A load to measure. May be repeated.",
)
@options.repetitions(default=5)
@options.against()
def main(loads: tuple[str, ...], repetitions: int, against: str | None) -> Results:
    """Measure the CPU time per run on a local cluster with two workers."""
    programs = {"A": ProbeProgram("benchmarks.performance.calls.probe")}
    if against:
        programs["B"] = programs["A"]._replace(version=against)
    with started_probes(programs) as probes:
        samples = {load: interleaved(probes, _LOADS[load], Sample, repetitions) for load in loads}
    print(report(samples))
    return Results({"samples": samples})


def report(samples: dict[str, dict[str, list[Sample]]]) -> str:
    """Format the medians of each load and checkout, and the ratios of two checkouts."""
    rows = []
    for load, sides in samples.items():
        medians = {name: _medians(side) for name, side in sides.items()}
        if "B" in medians:
            medians["A / B"] = [medians["A"][column] / medians["B"][column] for column in range(5)]
        for name, values in medians.items():
            cells = [f"{value:.2f}" for value in values]
            rows.append((f"{load} {name}", *cells, *[""] * (len(medians["A"]) - len(cells))))
    return table(("ms per run", "runs/s", "CPU", "net CPU", *_ROLES), rows)


def _medians(samples: list[Sample]) -> list[float]:
    return [
        median(sample.runs_per_s for sample in samples),
        median(sum(sample.cpu_ms.values()) for sample in samples),
        median(sum(sample.net_ms.values()) for sample in samples),
        *(median(sample.net_ms[role] for sample in samples) for role in _ROLES),
    ]
