"""The peak memory, throughput and repeated calls of batch jobs."""

import statistics
from collections.abc import Sequence

import click

from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.probes import in_new_process
from benchmarks.harness.results import Results
from benchmarks.harness.terminal import heading, table
from benchmarks.performance.batch.trials import (
    OURS,
    PLAIN,
    Memory,
    Timing,
    measure_memory,
    measure_timings,
)

_MAX_GROWTH = 1.2
_MIN_THROUGHPUT = 0.8
_MIB = 1024 * 1024


@benchmark(quick={"memory_rows": 5_000, "rows": 1_000, "repetitions": 1})
@click.option("--only", type=click.Choice(["memory", "throughput"]), help="Run only this part.")
@click.option(
    "--memory-rows",
    type=click.IntRange(min=10),
    default=200_000,
    help="Rows of the large job. The small job has a tenth.",
)
@click.option(
    "--through",
    type=click.Choice(["run", "ray-data"]),
    default="run",
    help="Measure the memory of run() or of map_dataset().",
)
@click.option("--rows", type=options.COUNT, default=6_000, help="Rows of each timed job.")
@click.option("--concurrency", type=options.COUNT, default=100, help="Rows in progress.")
@options.repetitions(default=2)
def main(
    only: str | None, memory_rows: int, through: str, rows: int, concurrency: int, repetitions: int
) -> Results:
    """Measure batch jobs from Parquet to Parquet on a local cluster with default settings.

    A quick run has too few rows to judge the targets.
    """
    print(f"{concurrency} rows in progress", flush=True)
    memory: list[Memory] = []
    timings: list[Timing] = []
    shortfalls = []
    if only != "throughput":
        memory = [
            in_new_process(measure_memory, size, concurrency, through)
            for size in (memory_rows // 10, memory_rows)
        ]
        text, is_met = memory_report(*memory)
        print(text, flush=True)
        if not is_met:
            shortfalls.append(f"peak memory grew more than {_MAX_GROWTH} times")
    if only != "memory":
        timings = in_new_process(measure_timings, rows, concurrency, repetitions)
        text, is_met = timing_report(timings)
        print(text)
        if not is_met:
            shortfalls.append(f"throughput is below {_MIN_THROUGHPUT} of Ray Data's")
    return Results({"memory": memory, "timings": timings}, shortfalls)


def memory_report(small: Memory, large: Memory) -> tuple[str, bool]:
    """Return the table of peak memory, and whether it meets the target."""
    peaks = {
        "driver": (small.driver, large.driver),
        "coordinator": (small.coordinator, large.coordinator),
        "largest worker": (small.worker, large.worker),
    }
    rows = [
        (name, f"{low / _MIB:.0f}", f"{high / _MIB:.0f}", f"{high / low:.2f}")
        for name, (low, high) in peaks.items()
    ]
    rows.append(("store", f"{small.store / _MIB:.0f}", f"{large.store / _MIB:.0f}", ""))
    rows.append(("CPU seconds", f"{small.cpu_s:.0f}", f"{large.cpu_s:.0f}", ""))
    rows.append(("seconds", f"{small.seconds:.0f}", f"{large.seconds:.0f}", ""))
    lines = [
        heading(f"Peak memory (target: at most {_MAX_GROWTH})"),
        table(("MiB", f"{small.rows:,} rows", f"{large.rows:,} rows", "ratio"), rows),
    ]
    return "\n".join(lines), all(high <= _MAX_GROWTH * low for low, high in peaks.values())


def timing_report(timings: Sequence[Timing]) -> tuple[str, bool]:
    """Return the table of throughput and repeated calls, and whether it meets the target."""
    rates, busy, rows = {}, {}, []
    for system in (PLAIN, OURS):
        own = [timing for timing in timings if timing.system == system]
        rates[system] = statistics.median(
            timing.rows / timing.seconds for timing in own if not timing.is_killed
        )
        busy[system] = statistics.median(
            timing.rows / timing.busy_s for timing in own if not timing.is_killed
        )
        repeated = sum(timing.repeated for timing in own if timing.is_killed)
        cells = [
            cell
            for rate in (rates, busy)
            for cell in (f"{rate[system]:.1f}", f"{rate[system] / rate[PLAIN]:.2f}")
        ]
        rows.append((system, *cells, f"{repeated:,}"))
    title = f"{timings[0].rows:,} rows, three steps of 200 ms (target: at least {_MIN_THROUGHPUT})"
    columns = (
        "",
        "rows per second",
        "ratio",
        "first to last call",
        "ratio",
        "calls repeated after a kill",
    )
    text = "\n".join([heading(title), table(columns, rows)])
    return text, rates[OURS] >= _MIN_THROUGHPUT * rates[PLAIN]
