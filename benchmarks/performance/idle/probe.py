"""A subprocess that launches a default cluster and measures its CPU time while idle."""

import asyncio
import os
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec
import ray

from agentraft_ray import Pipeline, RulesVerifier, Step, StepContext, Task, wrap
from agentraft_ray.checkpoint.embedded import EmbeddedServer
from agentraft_ray.cluster import Cluster
from benchmarks.harness.probes import serve_measurements
from benchmarks.harness.processes import CpuMeter

__all__ = ["BASELINE", "RAY", "IdleSample", "Request", "idle_cluster", "measure"]

RAY = "rest of Ray"
BASELINE = "one empty Ray actor"


class Request(msgspec.Struct, frozen=True):
    """The length of one measurement."""

    seconds: float


class IdleSample(msgspec.Struct, frozen=True):
    """One measurement: its wall time, and the CPU seconds of each kind of process."""

    seconds: float
    cpu_s: dict[str, float]

    @property
    def own_cpu_s(self) -> float:
        """The CPU seconds of the actors, the driver and the embedded store."""
        return sum(used for kind, used in self.cpu_s.items() if kind not in {BASELINE, RAY})


class _EmptyActor:
    """An actor that does nothing, as a lower bound for the CPU time of any actor."""

    async def pid(self) -> int:
        return os.getpid()


async def _greet(ctx: StepContext) -> str:
    return f"Hello, {ctx.task.goal}."


@contextmanager
def idle_cluster() -> Iterator[CpuMeter]:
    """Launch a default cluster and yield a CPU meter for its processes.

    One warm-up run starts the components that are created on demand.
    """
    with (
        tempfile.TemporaryDirectory(prefix="idle-") as work,
        Cluster.launch(directory=Path(work), log_to_driver=False) as cluster,
    ):
        pipeline = Pipeline([Step("greet", _greet)])
        result = wrap(pipeline, verifier=RulesVerifier(), cluster=cluster).run_sync(Task("world"))
        if not result.success:
            raise RuntimeError(f"the warm-up run failed: {result.error}")
        pids: dict[str, list[int]] = {}
        for name, stats in cluster.stats().items():
            pids.setdefault(f"{name.split('/')[1]} actors", []).append(int(stats["pid"]))
        server = EmbeddedServer(Path(work)).pid
        assert server is not None
        empty: Any = ray.remote(_EmptyActor).options(num_cpus=0).remote()
        pids |= {
            "embedded store": [server],
            "driver": [os.getpid()],
            BASELINE: [ray.get(empty.pid.remote())],
        }
        yield CpuMeter(pids, rest=RAY)


def measure(meter: CpuMeter, seconds: float) -> IdleSample:
    """Wait for `seconds` and return the CPU time that was used meanwhile."""
    before, started, driver_before = meter.read(), time.monotonic(), time.process_time()
    time.sleep(seconds)
    # Exclude the cost of reading the meter.
    driver_s, elapsed = time.process_time() - driver_before, time.monotonic() - started
    return IdleSample(elapsed, meter.used(before, meter.read()) | {"driver": driver_s})


async def _serve() -> None:
    with idle_cluster() as meter:
        await serve_measurements(
            Request, lambda request: asyncio.to_thread(measure, meter, request.seconds)
        )


if __name__ == "__main__":
    asyncio.run(_serve())
