"""The CPU and the writes of adoption, and the time until a killed replica's run continues."""

import click

from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.probes import ProbeProgram, started_probes
from benchmarks.harness.results import Results
from benchmarks.harness.terminal import table
from benchmarks.performance.adoption.probe import Failovers, Request, Scans

_PROBE = "benchmarks.performance.adoption.probe"
_HERE = "this checkout"
_RUNS_IN_FAILOVER = 1_000
_MAX_DELAY_AFTER_LEASE_S = 5.0


@benchmark(quick={"runs": 1_000, "kills": 1})
@click.option("--runs", type=click.IntRange(min=1), default=100_000, help="Waiting runs.")
@click.option("--kills", type=click.IntRange(min=1), default=5, help="Replicas to kill.")
@options.against()
def main(runs: int, kills: int, against: str | None) -> Results:
    """Start a server on a store of waiting runs, and kill replicas beside 1,000 such runs."""
    programs = {_HERE: ProbeProgram(_PROBE)}
    if against is not None:
        programs[against] = ProbeProgram(_PROBE, version=against)
    with started_probes(programs) as probes:
        scans = {name: probe.measure(Request(runs), Scans) for name, probe in probes.items()}
        failovers = probes[_HERE].measure(Request(_RUNS_IN_FAILOVER, kills), Failovers)
    header = (f"{runs:,} waiting runs", "first scan (CPU s)", "second scan (CPU s)", "records")
    rows = [
        (name, f"{scan.first_cpu_s:.2f}", f"{scan.second_cpu_s:.2f}", f"{scan.records:,}")
        for name, scan in scans.items()
    ]
    print(table(header, rows))
    delays = ", ".join(f"{delay_s:.1f}" for delay_s in failovers.delays_s)
    print(f"With a lease of {failovers.lease_s:g} s, killed runs continued after {delays} s.")
    shortfalls = []
    if scans[_HERE].records:
        shortfalls.append("a scan has written to runs that only wait for a human")
    if max(failovers.delays_s) > failovers.lease_s + _MAX_DELAY_AFTER_LEASE_S:
        shortfalls.append(f"a failover took {_MAX_DELAY_AFTER_LEASE_S:g} s longer than the lease")
    return Results({"scans": scans, "failovers": failovers}, shortfalls)
