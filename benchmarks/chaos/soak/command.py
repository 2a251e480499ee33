"""The memory of a default cluster under a steady mixed load."""

import contextlib
import os
import statistics
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import click
import msgspec

from agentraft_ray import RulesVerifier, wrap
from agentraft_ray.checkpoint.embedded import EmbeddedServer
from agentraft_ray.cluster import Cluster
from benchmarks.chaos.soak.load import task
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.processes import descendants, rss_bytes
from benchmarks.harness.results import Results
from benchmarks.harness.runs import map_blocking
from benchmarks.harness.terminal import table

_MAX_RETENTION_S = 300  # the shortest retention with which the default archive is used
_SAMPLES = 40
_QUARTERS = 4
_WARM_UP_RUNS = 20_000  # The warm-up lasts until the bounded tables of recent run ids are full.
_RAY = "Ray: "
_MAX_RUNS_PER_BATCH = 200
_MIB = 2**20
# The allowed growth per quarter, because allocators take memory in steps of up to this size.
_FLAT_BYTES = _MIB


class Sample(msgspec.Struct, frozen=True):
    """The resident bytes of each process, after a number of runs."""

    seconds: float
    runs: int
    resident: dict[str, int]


class Trend(NamedTuple):
    """The memory of one process.

    Attributes:
        quarters: The median resident bytes in each quarter of the soak.
        bytes_per_run: The growth from the third quarter to the fourth.
        status: "flat", "warming up" or "growing"; see `trends`.
    """

    quarters: tuple[float, ...]
    bytes_per_run: float
    status: str


@benchmark(quick={"minutes": 1})
@click.option("--minutes", type=options.POSITIVE, default=60, help="Duration.")
@click.option(
    "--runs-per-second",
    type=options.POSITIVE,
    default=20,
    help="The load. Each run has four steps and a child.",
)
@click.option(
    "--retention-s",
    type=options.COUNT,
    show_default="a twelfth of the duration, from 20 to 300",
    help="Retention of finished runs. 300 enables the archive.",
)
def main(minutes: float, runs_per_second: float, retention_s: int | None) -> Results:
    """Run a steady mixed load on a default local cluster, and report each process's growth.

    A quick run is too short for caches to fill.
    """
    seconds = 60 * minutes
    retention_s = retention_s or max(min(_MAX_RETENTION_S, int(seconds / 12)), 20)
    samples = []
    for sample in _soak(seconds, runs_per_second, retention_s):
        samples.append(sample)
        print(
            f"{sample.seconds:6.0f} s {sample.runs:9,} runs "
            f"{sum(sample.resident.values()) / _MIB:7.0f} MiB",
            flush=True,
        )
    found = trends(samples)
    print(_report(found))
    shortfalls = [
        f"{name} keeps growing"
        for name, trend in found.items()
        if trend.status == "growing" and not name.startswith(_RAY)
    ]
    return Results({"samples": samples}, shortfalls)


def trends(samples: Sequence[Sample]) -> dict[str, Trend]:
    """Return the trend of each process that was seen in all four quarters.

    A leak adds the same amount in each quarter, while warm-up slows down. A process is "flat" if
    it gained at most 1 MiB in the last quarter. It is "growing" if it gained more in each of the
    last two, at a steady or rising rate, after the warm-up. Otherwise it is "warming up".
    """
    quarters = [
        samples[len(samples) * number // _QUARTERS : len(samples) * (number + 1) // _QUARTERS]
        for number in range(_QUARTERS)
    ]
    runs = [statistics.median(sample.runs for sample in quarter) for quarter in quarters]
    found = {}
    for name in sorted({name for sample in samples for name in sample.resident}):
        sizes = [
            [sample.resident[name] for sample in quarter if name in sample.resident]
            for quarter in quarters
        ]
        if all(sizes):
            found[name] = _trend(tuple(map(statistics.median, sizes)), runs)
    return found


def _trend(sizes: tuple[float, ...], runs: Sequence[float]) -> Trend:
    earlier, last = sizes[2] - sizes[1], sizes[3] - sizes[2]
    is_steady = earlier > _FLAT_BYTES and last > earlier / 2 and runs[2] >= _WARM_UP_RUNS
    status = "flat" if last <= _FLAT_BYTES else "growing" if is_steady else "warming up"
    return Trend(sizes, last / (runs[3] - runs[2]), status)


def _soak(seconds: float, runs_per_s: float, retention_s: int) -> Iterator[Sample]:
    with (
        tempfile.TemporaryDirectory(prefix="soak-") as work,
        # By default, the id of a finished run stays in the store for 30 days.
        Cluster.launch(
            directory=Path(work),
            retention_s=retention_s,
            idempotency_ttl_s=retention_s,
            log_to_driver=False,
        ) as cluster,
    ):
        coordinator = wrap(
            "benchmarks.chaos.soak.load:PIPELINE", cluster=cluster, verifier=RulesVerifier()
        )
        started, runs, samples, elapsed_s = time.monotonic(), 0, 0, 0.0
        # A busy machine gets fewer runs and samples, not a longer soak.
        while elapsed_s < seconds or samples < _QUARTERS:
            due = min(max(round((elapsed_s + 1) * runs_per_s) - runs, 1), _MAX_RUNS_PER_BATCH)
            for result in map_blocking(coordinator, map(task, range(runs, runs + due))):
                if not result.success:
                    raise RuntimeError(f"run {result.run_id} did not succeed: {result.error}")
            runs += due
            time.sleep(max(0.0, started + elapsed_s + 1 - time.monotonic()))
            elapsed_s = time.monotonic() - started
            if elapsed_s >= seconds * (samples + 1) / _SAMPLES:
                samples += 1
                yield Sample(elapsed_s, runs, _resident(cluster, Path(work)))


def _resident(cluster: Cluster, directory: Path) -> dict[str, int]:
    """Return the resident bytes by process. Ray's own processes are summed by program name."""
    names = {
        int(stats["pid"]): name.partition("/")[2].replace("//", "/")
        for name, stats in cluster.stats().items()
    }
    names[os.getpid()] = "driver"
    if (server := EmbeddedServer(directory).pid) is not None:
        names[server] = "embedded server"
    found: Counter[str] = Counter()
    for pid in {*names, *descendants(os.getpid())}:
        with contextlib.suppress(OSError):  # The process has exited.
            found[names.get(pid) or _RAY + Path(f"/proc/{pid}/comm").read_text().strip()] += (
                rss_bytes(pid)
            )
    return dict(found)


def _report(found: dict[str, Trend]) -> str:
    rows = [
        (
            name,
            *(f"{size / _MIB:.1f}" for size in trend.quarters),
            f"{trend.bytes_per_run:.0f}",
            trend.status,
        )
        for name, trend in found.items()
    ]
    return table(
        ("median MiB in quarter", "1", "2", "3", "4", "bytes per run, 3 to 4", "status"), rows
    )
