"""The memory use, listing cost and crash safety of the archive."""

import asyncio
import statistics

import click

from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.probes import ProbeProgram, interleaved, started_probes
from benchmarks.harness.results import Results
from benchmarks.harness.terminal import table
from benchmarks.performance.history.kills import kill_campaign
from benchmarks.performance.history.lists import ListCosts, Request
from benchmarks.performance.history.memory import measure_memory


@benchmark(quick={"count": 3_000})
@click.option("--count", type=options.COUNT, default=200_000, help="Number of runs.")
@click.option("--memory-mb", type=options.COUNT, default=256, help="The server's limit.")
def memory(count: int, memory_mb: int) -> Results:
    """Execute more runs than fit in the server's memory, with the default archive."""
    return _report_totals(asyncio.run(measure_memory(count, memory_mb)))


@benchmark(quick={"count": 10})
@click.option("--count", type=options.COUNT, default=200, help="Number of kills.")
@options.seed(default=0)
def kills(count: int, seed: int) -> Results:
    """Kill archivers and the server while archived runs are being retried."""
    return _report_totals(asyncio.run(kill_campaign(count, seed)))


@benchmark(quick={"count": 2_000, "repetitions": 1})
@click.option("--count", type=options.COUNT, default=100_000, help="Number of runs.")
@options.repetitions(default=5)
@options.against()
def lists(count: int, repetitions: int, against: str | None) -> Results:
    """Measure the CPU time of lists and totals, with the runs in the archive and in Redis."""
    programs = {
        name: ProbeProgram("benchmarks.performance.history.lists", [str(count), mode])
        for name, mode in (("archived", "archive"), ("in Redis", "off"))
    }
    if against:
        programs["other"] = programs["in Redis"]._replace(version=against)
    with started_probes(programs) as probes:
        samples = interleaved(probes, Request(), ListCosts, repetitions)
    print(_report_lists(samples))
    return Results({"samples": samples})


def _report_totals(totals: dict[str, int]) -> Results:
    print(table(("", ""), [(name, f"{value:,}") for name, value in totals.items()]))
    return Results(totals, [f"{totals['errors']:,} errors"] if totals["errors"] else [])


def _report_lists(samples: dict[str, list[ListCosts]]) -> str:
    rows = []
    for name in ListCosts.__struct_fields__:
        medians = {
            side: 1000 * statistics.median(getattr(item, name) for item in found)
            for side, found in samples.items()
        }
        other = medians.pop("other", None)
        cells = [
            f"{value:,.1f}" + (f" ({other / value:,.0f}x)" if other else "")
            for value in medians.values()
        ]
        rows.append((name.replace("_", " "), *cells, *([f"{other:,.1f}"] if other else [])))
    return table(("CPU ms, client and server", *samples), rows)
