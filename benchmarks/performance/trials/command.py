"""The CPU time, model calls and storage of a fault trial."""

import statistics

import click

from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.probes import ProbeProgram, interleaved, started_probes
from benchmarks.harness.results import Results
from benchmarks.harness.rounds import in_rounds
from benchmarks.harness.terminal import table
from benchmarks.performance.trials.probe import Request, Sample

_DOCUMENT_BYTES = 200_000
_VERIFIED = "A, verified only"


@benchmark(quick={"repetitions": 1, "steps": 2, "tasks": 2})
@click.option("--steps", type=options.COUNT, default=10, help="Steps of the pipeline.")
@click.option("--tasks", type=options.COUNT, default=4, help="Tasks of each evaluation.")
@options.repetitions(default=3)
@options.against()
def main(steps: int, tasks: int, repetitions: int, against: str | None) -> Results:
    """Evaluate a chain whose model answers at once, and measure the cost per trial."""
    programs = {"A": ProbeProgram("benchmarks.performance.trials.probe")}
    if against:
        programs["B"] = programs["A"]._replace(version=against)
    samples: dict[str, list[Sample]] = {name: [] for name in (_VERIFIED, *programs)}
    with started_probes(programs) as probes:
        # This also warms up the probes.
        stored = interleaved(probes, Request(steps, tasks, _DOCUMENT_BYTES), Sample, 1)
        for name in in_rounds(samples, repetitions):
            request = Request(steps, tasks, unverified=name != _VERIFIED)
            samples[name].append(probes.get(name, probes["A"]).measure(request, Sample))
    figures = {
        "CPU ms per trial": {
            name: statistics.median(1_000 * it.cpu_s / len(it.outcomes) for it in found)
            for name, found in samples.items()
        },
        "model calls per trial": {
            name: it.model_calls / len(it.outcomes) for name, [it, *_] in samples.items()
        },
        "MB stored, 200 kB inputs": {name: it.stored_bytes / 1e6 for name, [it] in stored.items()},
    }
    rows = [
        (figure, name, f"{value:.2f}", f"{value / found['B']:.2f}" if against else "-")
        for figure, found in figures.items()
        for name, value in found.items()
    ]
    print(table(("figure", "version", "value", "share of B"), rows))
    expected = samples["A"][0].outcomes
    verified = {trial: outcomes[:1] for trial, outcomes in expected.items()}
    shortfalls = [
        f"{name} has other trials or outcomes than A."
        for name, found in samples.items()
        if any(it.outcomes != (verified if name == _VERIFIED else expected) for it in found)
    ]
    print(f"{len(expected):,} trials; equal outcomes: {not shortfalls}")
    return Results(figures, shortfalls)
