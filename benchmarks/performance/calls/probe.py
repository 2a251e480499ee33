"""A subprocess that runs loads on a cluster of two workers and measures its CPU time."""

import asyncio
import itertools
import os
import tempfile
import time
from pathlib import Path

import msgspec

from agentraft_ray import RateLimit, Task, wrap
from agentraft_ray.checkpoint.embedded import EmbeddedServer
from agentraft_ray.cluster import Cluster
from benchmarks.harness.probes import serve_measurements
from benchmarks.harness.processes import CpuMeter
from benchmarks.performance.loads import LOADS

_IDLE_S = 2.0


class Load(msgspec.Struct, frozen=True):
    """A load of `lanes` concurrent sequences of runs, which start over `ramp_s` seconds."""

    pipeline: str
    lanes: int
    runs_per_lane: int = 1
    ramp_s: float = 2.0


class Sample(msgspec.Struct, frozen=True):
    """The CPU milliseconds per run of each kind of process, with and without idle CPU."""

    runs_per_s: float
    cpu_ms: dict[str, float]
    net_ms: dict[str, float]


async def _serve(cluster: Cluster, directory: Path) -> None:
    store = EmbeddedServer(directory).pid
    assert store is not None
    pids = {"driver": [os.getpid()], "redis": [store]}
    for name, stats in cluster.stats().items():
        pids.setdefault(name.split("/")[1], []).append(int(stats["pid"]))
    meter, numbers = CpuMeter(pids, rest="ray"), itertools.count()
    agent = "benchmarks.performance.calls.work:agent"
    limits = {"model": RateLimit(max_concurrency=100_000)}
    coordinators = {
        "agent": wrap(agent, cluster=cluster),
        "limited": wrap(agent, cluster=cluster, rate_limits=limits),
        "document": wrap("benchmarks.performance.steps.ours:document", cluster=cluster),
    }

    async def run(pipeline: str) -> None:
        run_id = f"run-{next(numbers)}"
        inputs = {
            "document": LOADS["document"].document(run_id) if pipeline == "document" else "",
            "rate_limit": "model" if pipeline == "limited" else None,
        }
        result = await coordinators[pipeline].run(Task("Summarize the case", inputs, id=run_id))
        if not result.success:
            raise RuntimeError(f"Run {run_id} must succeed, got {result.status}: {result.error}")

    async def lane(load: Load, index: int) -> None:
        await asyncio.sleep(load.ramp_s * index / load.lanes)
        for _ in range(load.runs_per_lane):
            await run(load.pipeline)

    async def measure(load: Load) -> Sample:
        resting = meter.read()
        await asyncio.sleep(_IDLE_S)
        before, started = meter.read(), time.monotonic()
        await asyncio.gather(*(lane(load, index) for index in range(load.lanes)))
        seconds, used = time.monotonic() - started, meter.used(before, meter.read())
        idle, runs = meter.used(resting, before), load.lanes * load.runs_per_lane
        return Sample(
            runs / seconds,
            {role: 1000 * used[role] / runs for role in used},
            {role: 1000 * (used[role] - idle[role] * seconds / _IDLE_S) / runs for role in used},
        )

    await asyncio.gather(*(run(name) for name in coordinators for _ in range(16)))  # Warm up.
    await serve_measurements(Load, measure)


if __name__ == "__main__":
    with (
        tempfile.TemporaryDirectory(prefix="calls-") as work,
        Cluster.launch(directory=Path(work), workers=2, archive="off") as launched,
    ):
        asyncio.run(_serve(launched, Path(work)))
