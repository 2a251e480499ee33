"""`python -m benchmarks history`: memory use, listing cost and crash safety of the archive."""

from __future__ import annotations

import argparse
import asyncio
import statistics
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

from benchmarks.harness.probes import Checkout, Probe, interleaved
from benchmarks.harness.results import write_results
from benchmarks.harness.terminal import table
from benchmarks.performance.history.kills import kill_campaign
from benchmarks.performance.history.lists import ListCosts, Request
from benchmarks.performance.history.memory import measure_memory

__all__ = ["main"]

# The sizes for a full and a quick run.
_SIZES = {"memory": (200_000, 3_000), "lists": (100_000, 2_000), "kills": (200, 10)}


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark and return the exit code."""
    options = _parser().parse_args(arguments)
    count = options.count or _SIZES[options.part][options.quick]
    if options.part == "lists":
        try:
            samples = _measure_lists(
                count, options.against, 1 if options.quick else options.repetitions
            )
        except (FileNotFoundError, RuntimeError) as error:
            print(f"benchmarks: {error}", file=sys.stderr)
            return 1
        print(_report_lists(samples))
        write_results(samples, options.json)
        return 0
    work = (
        measure_memory(count, options.memory_mb)
        if options.part == "memory"
        else kill_campaign(count, options.seed)
    )
    results: dict[str, Any] = asyncio.run(work)
    print(table((options.part, ""), [(name, f"{value:,}") for name, value in results.items()]))
    write_results(results, options.json)
    return 1 if results["errors"] else 0


def _measure_lists(runs: int, against: str | None, repetitions: int) -> dict[str, list[ListCosts]]:
    with ExitStack() as stack:
        here = stack.enter_context(Checkout.opened())
        sides = {"archived": (here, "archive"), "in Redis": (here, "off")}
        if against is not None:
            sides["other"] = (stack.enter_context(Checkout.opened(against)), "off")
        command = [sys.executable, "-m", "benchmarks.performance.history.lists", str(runs)]
        probes = {
            name: stack.enter_context(Probe.started([*command, mode], checkout))
            for name, (checkout, mode) in sides.items()
        }
        return interleaved(probes, Request(), ListCosts, repetitions)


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


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m benchmarks history", description=__doc__)
    parser.add_argument(
        "part",
        choices=_SIZES,
        nargs="?",
        default="memory",
        help="what to measure (default: memory)",
    )
    parser.add_argument(
        "--count",
        type=int,
        help="the number of runs, or of kills (default: 200,000, 100,000 and 200)",
    )
    parser.add_argument(
        "--memory-mb", type=int, default=256, help="memory: the server's limit (default: 256)"
    )
    parser.add_argument(
        "--against", metavar="VERSION", help="lists: a checkout or commit to compare with"
    )
    parser.add_argument(
        "--repetitions", type=int, default=5, help="lists: the number of measurements (default: 5)"
    )
    parser.add_argument(
        "--seed", type=int, default=0, help="kills: the seed of the delays and victims"
    )
    parser.add_argument("--quick", action="store_true", help="a small count")
    parser.add_argument("--json", metavar="FILE", help="write the results to a file")
    return parser
