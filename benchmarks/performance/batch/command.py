"""`python -m benchmarks batch`: peak memory, throughput and repeated calls of batch jobs."""

from __future__ import annotations

import argparse
import multiprocessing
import os
import statistics
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from typing import TypeVar

from benchmarks.harness.results import write_results
from benchmarks.harness.terminal import heading, table
from benchmarks.performance.batch.trials import (
    OURS,
    PLAIN,
    Memory,
    Timing,
    measure_memory,
    measure_timings,
)

__all__ = ["main", "memory_report", "timing_report"]

T = TypeVar("T")

_MAX_GROWTH = 1.2
_MIN_THROUGHPUT = 0.8
_MIB = 1024 * 1024


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark. Return 1 if a target is missed."""
    options = _parser().parse_args(arguments)
    large, rows, repetitions = (
        (5_000, 1_000, 1)
        if options.quick
        else (options.memory_rows, options.rows, options.repetitions)
    )
    print(
        f"{len(os.sched_getaffinity(0))} cores, load {os.getloadavg()[0]:.1f}, "
        f"{options.concurrency} rows in progress",
        flush=True,
    )
    memory: list[Memory] = []
    timings: list[Timing] = []
    targets = []
    if options.only != "throughput":
        memory = [
            _in_new_process(measure_memory, size, options.concurrency, options.through)
            for size in (large // 10, large)
        ]
        targets.append(_show(*memory_report(*memory)))
    if options.only != "memory":
        timings = _in_new_process(measure_timings, rows, options.concurrency, repetitions)
        targets.append(_show(*timing_report(timings)))
    write_results({"memory": memory, "timings": timings}, options.json)
    return int(not all(targets))


def _in_new_process(measure: Callable[..., T], *arguments: object) -> T:
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(measure, *arguments).result()


def _show(text: str, is_met: bool) -> bool:
    print(text, flush=True)
    return is_met


def memory_report(small: Memory, large: Memory) -> tuple[str, bool]:
    """Return the table of peak memory, and whether it meets the target."""
    peaks = {
        "driver": (small.driver, large.driver),
        "coordinator": (small.coordinator, large.coordinator),
    }
    rows = [
        (name, f"{low / _MIB:.0f}", f"{high / _MIB:.0f}", f"{high / low:.2f}")
        for name, (low, high) in peaks.items()
    ]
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


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks batch",
        description=(
            "Measure batch jobs from Parquet to Parquet on a local cluster with default settings."
        ),
    )
    parser.add_argument(
        "--quick",
        action="store_true",
        help="use 5,000 and 1,000 rows; too few to judge the targets",
    )
    parser.add_argument("--only", choices=("memory", "throughput"), help="run one of the two parts")
    parser.add_argument(
        "--memory-rows",
        type=int,
        default=200_000,
        help="rows of the large job; the small one has a tenth (default 200,000)",
    )
    parser.add_argument(
        "--through",
        choices=("run", "ray-data"),
        default="run",
        help="measure the memory of run() (default) or map_dataset()",
    )
    parser.add_argument(
        "--rows", type=int, default=6_000, help="rows of each timed job (default 6,000)"
    )
    parser.add_argument(
        "--concurrency", type=int, default=100, help="rows in progress (default 100)"
    )
    parser.add_argument(
        "--repetitions", type=int, default=2, help="timed jobs of each system (default 2)"
    )
    parser.add_argument(
        "--json",
        metavar="FILE",
        help="write the samples to FILE instead of printing them on the last line",
    )
    return parser
