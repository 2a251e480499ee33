"""Measure how many steps can run concurrently.

Each run has one step that blocks at a shared gate. The blocked steps are counted before the gate
opens.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from agentraft_ray import Pipeline, RunResult, Task, wrap
from agentraft_ray._util.extras import require_extra
from benchmarks.performance.concurrency import gate

Run = Callable[[Pipeline, list[Task]], list[RunResult]]

_STALL_TIMEOUT_S = 30.0


def main(arguments: Sequence[str]) -> int:
    """Print one line per host and kind of step. Return 1 if a step queued or a run failed."""
    parser = argparse.ArgumentParser("python -m benchmarks concurrency", description=__doc__)
    parser.add_argument("--host", choices=["process", "cluster", "both"], default="both")
    parser.add_argument("--sync-steps", type=int, default=2_000, metavar="N")
    parser.add_argument("--async-steps", type=int, default=20_000, metavar="N")
    parser.add_argument("--quick", action="store_true", help="use a tenth of the steps")
    options = parser.parse_args(arguments)
    divisor = 10 if options.quick else 1
    loads = [
        (gate.SYNC, options.sync_steps // divisor),
        (gate.ASYNC, options.async_steps // divisor),
    ]
    passed = []
    print(
        f"{'host':<9}{'step':<7}{'runs':>8}{'concurrent':>12}{'succeeded':>11}{'ramp-up':>10}{'total':>9}"
    )
    if options.host != "cluster":
        passed += [_measure("process", _run_in_process, *load) for load in loads]
    if options.host != "process":
        passed += _measure_cluster(loads)
    return 0 if all(passed) else 1


def _run_in_process(pipeline: Pipeline, tasks: list[Task]) -> list[RunResult]:
    async def run_all() -> list[RunResult]:
        coordinator = wrap(pipeline, store="memory")
        return await asyncio.gather(*map(coordinator.run, tasks))

    return asyncio.run(run_all())


def _measure_cluster(loads: list[tuple[Pipeline, int]]) -> list[bool]:
    require_extra("python -m benchmarks concurrency", "cluster")
    from agentraft_ray.cluster import Cluster  # noqa: PLC0415 - `--host process` works without Ray

    def run(cluster: Cluster, pipeline: Pipeline, tasks: list[Task]) -> list[RunResult]:
        return list(cluster.map(pipeline, tasks, max_concurrency=max(1, len(tasks))))

    with tempfile.TemporaryDirectory() as directory, Cluster.launch(directory=directory) as cluster:
        return [_measure("cluster", partial(run, cluster), *load) for load in loads]


def _measure(host: str, run: Run, pipeline: Pipeline, count: int) -> bool:
    with tempfile.TemporaryDirectory() as directory, ThreadPoolExecutor(1) as observer:
        started = time.monotonic()
        watching = observer.submit(_open_when_full, Path(directory), count)
        results = run(pipeline, [Task("wait", {"gate": directory}) for _ in range(count)])
        total_s = time.monotonic() - started
        concurrent, reached_at = watching.result()
    succeeded = sum(result.success for result in results)
    print(
        f"{host:<9}{pipeline.name:<7}{count:>8,}{concurrent:>12,}{succeeded:>11,}"
        f"{reached_at - started:>8.1f} s{total_s:>7.1f} s"
    )
    return concurrent == succeeded == count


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
