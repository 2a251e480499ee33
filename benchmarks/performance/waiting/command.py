"""The memory of waiting runs and the latency of approvals, by host."""

import click

from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.probes import ProbeProgram, started_probes
from benchmarks.harness.results import Results
from benchmarks.harness.terminal import table
from benchmarks.performance.waiting.probe import HOSTS, Request, Sample

_MAX_BYTES = 12 * 1024 // 20
_MAX_LATENCY_S = 1.0


@benchmark(quick={"runs": 3_000})
@click.option("--runs", type=click.IntRange(min=100), default=100_000, help="Waiting runs.")
@click.option("--host", type=click.Choice(list(HOSTS)), help="Measure only this host.")
@options.against()
def main(runs: int, host: str | None, against: str | None) -> Results:
    """Let runs wait for approval, measure their memory, and approve the oldest ones.

    Constant overhead is included, so a quick run has too few runs to judge the memory.
    """
    samples, shortfalls = {}, []
    for name in [host] if host else HOSTS:
        for version in dict.fromkeys([None, against]):
            label = name if version is None else f"{name} at {version}"
            program = ProbeProgram("benchmarks.performance.waiting.probe", version=version)
            with started_probes({label: program}) as probes:
                samples[label] = probes[label].measure(Request(name, runs), Sample)
        if samples[name].bytes_per_run > _MAX_BYTES:
            shortfalls.append(f"{name}: a waiting run holds more than {_MAX_BYTES} bytes")
        if samples[name].slowest_s > _MAX_LATENCY_S:
            shortfalls.append(f"{name}: an approval took more than {_MAX_LATENCY_S:g} s")
    rows = [(name, f"{s.bytes_per_run:,.0f}", f"{s.slowest_s:.3f}") for name, s in samples.items()]
    print(table((f"{runs:,} waiting runs", "bytes per run", "slowest approval (s)"), rows))
    return Results({"samples": samples}, shortfalls)
