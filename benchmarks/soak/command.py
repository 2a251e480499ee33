"""`python -m benchmarks soak`: the memory of a default cluster under a steady mixed load."""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec

from agentraft_ray import RulesVerifier, wrap
from agentraft_ray.checkpoint.embedded import EmbeddedServer
from agentraft_ray.cluster import Cluster
from benchmarks.figures_file import write_figures
from benchmarks.processes import rss_bytes
from benchmarks.soak.load import task
from benchmarks.terminal import table

__all__ = ["Sample", "growth", "main"]

_RETENTION_S = 20  # short, so that the store reaches its steady state
_SAMPLES = 20
_MAX_RUNS_PER_BATCH = 200
_MIB = 2**20


class Sample(msgspec.Struct, frozen=True):
    """The resident bytes of each kind of process, after a number of runs."""

    seconds: float
    runs: int
    resident: dict[str, int]


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the soak and return the exit code."""
    options = _parser().parse_args(arguments)
    samples = []
    try:
        for sample in _soak(60.0 if options.quick else 60.0 * options.minutes, options.runs_per_second):
            samples.append(sample)
            print(f"{sample.seconds:6.0f} s {sample.runs:9,} runs {sum(sample.resident.values()) / _MIB:7.0f} MiB", flush=True)
    except RuntimeError as error:
        print(f"benchmarks: {error}", file=sys.stderr)
        return 1
    print(_report(samples))
    write_figures(samples, options.json)
    return 0


def growth(samples: Sequence[Sample]) -> dict[str, float]:
    """Return the bytes per run by which each kind of process grows in the second half, by least squares."""
    late = samples[(len(samples) - 1) // 2 :]
    runs = [sample.runs for sample in late]
    return {kind: statistics.linear_regression(runs, [one.resident.get(kind, 0) for one in late]).slope for kind in late[-1].resident}


def _soak(seconds: float, runs_per_s: float) -> Iterator[Sample]:
    with (
        tempfile.TemporaryDirectory(prefix="soak-") as work,
        Cluster.launch(directory=Path(work), retention_s=_RETENTION_S, log_to_driver=False) as cluster,
    ):
        coordinator = wrap("benchmarks.soak.load:PIPELINE", cluster=cluster, verifier=RulesVerifier())
        started, runs = time.monotonic(), 0
        for number in range(1, _SAMPLES + 1):
            while True:
                now = time.monotonic()
                due = min(max(round((now - started + 1) * runs_per_s) - runs, 1), _MAX_RUNS_PER_BATCH)
                for result in cluster.map(coordinator, map(task, range(runs, runs + due))):
                    if not result.success:
                        raise RuntimeError(f"run {result.run_id} did not succeed: {result.error}")
                runs += due
                time.sleep(max(0.0, now + 1 - time.monotonic()))
                if time.monotonic() - started >= seconds * number / _SAMPLES:
                    break
            yield Sample(time.monotonic() - started, runs, _resident(cluster, Path(work)))


def _resident(cluster: Cluster, directory: Path) -> dict[str, int]:
    found: Counter[str] = Counter()
    for name, stats in cluster.stats().items():
        found[f"{name.split('/')[1]} actors"] += rss_bytes(int(stats["pid"]))
    return {**found, "driver": rss_bytes(), "embedded store": rss_bytes(EmbeddedServer(directory).pid)}


def _report(samples: Sequence[Sample]) -> str:
    shown = (samples[0], samples[(len(samples) - 1) // 2], samples[-1])
    rows = [
        (kind, *(f"{sample.resident.get(kind, 0) / _MIB:.1f}" for sample in shown), f"{slope:.0f}")
        for kind, slope in growth(samples).items()
    ]
    return table(("resident MiB", "start", "middle", "end", "bytes per run, second half"), rows)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks soak",
        description="Run a steady mixed load on a default local cluster, and report how much each kind of process grows.",
    )
    parser.add_argument("--quick", action="store_true", help="run for one minute, which is too short for caches to fill")
    parser.add_argument("--minutes", type=float, default=60.0, help="duration (default 60)")
    parser.add_argument("--runs-per-second", type=float, default=20.0, help="each run has four steps and a child (default 20)")
    parser.add_argument("--json", metavar="FILE", help="write the samples to FILE instead of printing them on the last line")
    return parser
