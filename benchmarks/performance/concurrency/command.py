"""Measure how many steps can run concurrently.

Each run has one step that blocks at a shared gate. The blocked steps are counted before the gate
opens.
"""

import asyncio
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import click
import msgspec

from agentraft_ray import Pipeline, RunResult, Task, wrap
from agentraft_ray._util.extras import require_extra
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.results import Results
from benchmarks.harness.runs import map_blocking
from benchmarks.harness.terminal import table
from benchmarks.performance.concurrency import gate

Run = Callable[[Pipeline, list[Task]], list[RunResult]]

_HOSTS = ("process", "cluster")
_STALL_TIMEOUT_S = 30.0


class Measurement(msgspec.Struct, frozen=True):
    """The result for one host and one kind of step."""

    host: str
    step: str
    runs: int
    concurrent: int
    succeeded: int
    ramp_up_s: float
    total_s: float


@benchmark(quick={"sync_steps": 200, "async_steps": 2_000})
@click.option(
    "--host",
    "hosts",
    type=click.Choice(_HOSTS),
    multiple=True,
    default=_HOSTS,
    help="Where the runs execute. Repeatable.",
)
@click.option("--sync-steps", type=options.COUNT, default=2_000, help="Steps in threads.")
@click.option("--async-steps", type=options.COUNT, default=20_000, help="Async steps.")
def main(hosts: Sequence[str], sync_steps: int, async_steps: int) -> Results:
    """Count the steps that can wait at a shared gate at the same time."""
    loads = [(gate.SYNC, sync_steps), (gate.ASYNC, async_steps)]
    found = []
    if "process" in hosts:
        found += [_measure("process", _run_in_process, *load) for load in loads]
    if "cluster" in hosts:
        found += _measure_cluster(loads)
    rows = [
        (
            item.host,
            item.step,
            *(f"{count:,}" for count in (item.runs, item.concurrent, item.succeeded)),
            f"{item.ramp_up_s:.1f} s",
            f"{item.total_s:.1f} s",
        )
        for item in found
    ]
    print(table(("host", "step", "runs", "concurrent", "succeeded", "ramp-up", "total"), rows))
    shortfalls = [
        f"{item.host}, {item.step}: a step had to queue or a run failed"
        for item in found
        if not item.concurrent == item.succeeded == item.runs
    ]
    return Results({"measurements": found}, shortfalls)


def _run_in_process(pipeline: Pipeline, tasks: list[Task]) -> list[RunResult]:
    async def run_all() -> list[RunResult]:
        coordinator = wrap(pipeline, store="memory")
        return await asyncio.gather(*map(coordinator.run, tasks))

    return asyncio.run(run_all())


def _measure_cluster(loads: list[tuple[Pipeline, int]]) -> list[Measurement]:
    require_extra("python -m benchmarks performance concurrency", "cluster")
    from agentraft_ray.cluster import Cluster  # noqa: PLC0415 - `--host process` works without Ray

    def run(cluster: Cluster, pipeline: Pipeline, tasks: list[Task]) -> list[RunResult]:
        return list(
            map_blocking(wrap(pipeline, cluster=cluster), tasks, max_concurrency=max(1, len(tasks)))
        )

    with tempfile.TemporaryDirectory() as directory, Cluster.launch(directory=directory) as cluster:
        return [_measure("cluster", partial(run, cluster), *load) for load in loads]


def _measure(host: str, run: Run, pipeline: Pipeline, count: int) -> Measurement:
    with tempfile.TemporaryDirectory() as directory, ThreadPoolExecutor(1) as observer:
        started = time.monotonic()
        watching = observer.submit(_open_when_full, Path(directory), count)
        results = run(pipeline, [Task("wait", {"gate": directory}) for _ in range(count)])
        total_s = time.monotonic() - started
        concurrent, reached_at = watching.result()
    succeeded = sum(result.success for result in results)
    return Measurement(
        host, pipeline.name, count, concurrent, succeeded, reached_at - started, total_s
    )


def _open_when_full(directory: Path, count: int) -> tuple[int, float]:
    """Open the gate when `count` steps are waiting or no more arrive.

    Return the number of waiting steps and the time of the last arrival.
    """
    waiting, changed_at = 0, time.monotonic()
    while waiting < count and time.monotonic() - changed_at < _STALL_TIMEOUT_S:
        time.sleep(gate.POLL_S)
        if (now_waiting := gate.count_waiting(directory)) != waiting:
            waiting, changed_at = now_waiting, time.monotonic()
    gate.open_gate(directory)
    return waiting, changed_at
