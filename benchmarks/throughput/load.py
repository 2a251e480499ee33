"""A deployment in a Ray session, kept busy with a number of runs at a time: what one repetition costs.

Run as a module it measures by turns with another checkout.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import secrets
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from agentraft_ray import Pipeline, RulesVerifier, Step, StepContext, Task
from agentraft_ray.checkpoint.embedded import EmbeddedServer
from agentraft_ray.cluster import Cluster
from benchmarks.by_turns import serve_turns
from benchmarks.processes import CpuMeter, rss_bytes

__all__ = ["LoadSample", "OurLoad", "Request", "our_load"]

RULES = RulesVerifier()
_WARM_UP_STEPS = 3_000


async def _say(ctx: StepContext) -> str:
    return f"{ctx.step_name} of {ctx.task.goal} is done."


@cache
def _chain(steps: int) -> Pipeline:
    """Return a chain of trivial steps."""
    return Pipeline([Step(f"s{index}", _say) for index in range(steps)], name=f"chain{steps}")


class LoadSample(msgspec.Struct, frozen=True):
    """One repetition. Latencies are the whole time of a run over its steps, in milliseconds; counts and CPU are per committed step."""

    runs_at_a_time: int
    runs: int
    steps: int
    seconds: float
    p50_ms: float
    p99_ms: float
    worker_messages: float
    store_messages: float
    store_round_trips: float
    cpu_us: dict[str, float]
    coordinator_rss_mib: float

    @property
    def steps_per_s(self) -> float:
        return self.steps / self.seconds


class OurLoad:
    """A deployment ready to be measured as often as one likes; `our_load` opens and closes it."""

    def __init__(self, cluster: Cluster, directory: Path, workers: int) -> None:
        self.cluster = cluster
        stats = cluster.stats()
        pids: dict[str, list[int]] = {}
        for name, figures in stats.items():
            pids.setdefault(f"{name.split('/')[1]}s", []).append(int(figures["pid"]))
        server = EmbeddedServer(directory).pid
        assert server is not None
        self._coordinators = pids["coordinators"]
        sizes = {"coordinators": len(self._coordinators), "workers": workers}
        self.settings = {**sizes, "durability": "fsync", "store": "embedded", "verifier": RULES.identity}
        self._meter = CpuMeter(pids | {"server": [server], "driver": [os.getpid()]}, ray_worker=self._coordinators[0])
        self._rounds: dict[tuple[int, int], int] = {}

    def repetition(self, runs: int, steps: int = 10, *, seconds: float = 1.0) -> LoadSample:
        """Keep `runs` runs of `steps` steps going for about `seconds`; the first one of its kind is preceded by a warm-up."""
        rounds = self._rounds.get((runs, steps))
        if rounds is None:
            self._measure(runs, steps, runs)  # loads the pipeline and connects, which would make the warm-up look slow
            warm_up = self._measure(runs, steps, max(runs, _WARM_UP_STEPS // steps))
            rounds = self._rounds[runs, steps] = max(1, round(warm_up.steps_per_s * seconds / steps))
        return self._measure(runs, steps, max(runs, rounds))

    def _measure(self, runs_at_a_time: int, steps: int, runs: int) -> LoadSample:
        prefix = secrets.token_hex(4)
        tasks = (Task("measure", id=f"{prefix}-{number}") for number in itertools.islice(itertools.count(), runs))
        before, cpu_before, started = self.cluster.stats(), self._meter.read(), time.perf_counter()
        taken = np.empty(runs)
        pipeline = _chain(steps)
        for number, result in enumerate(self.cluster.map(pipeline, tasks, max_concurrency=runs_at_a_time, verifier=RULES)):
            if not result.success:
                raise RuntimeError(f"run {result.run_id} failed under load: {result.error}")
            taken[number] = result.elapsed_ms
        elapsed = time.perf_counter() - started
        spent, after = self._meter.used(cpu_before, self._meter.read()), self.cluster.stats()
        done = runs * steps
        p50, p99 = np.percentile(taken / steps, [50, 99])
        return LoadSample(
            runs_at_a_time,
            runs,
            done,
            elapsed,
            float(p50),
            float(p99),
            _grown(before, after, "coordinator", "worker_messages") / done,
            _grown(before, after, "store", "calls") / done,
            (_grown(before, after, "store", "round_trips") + _grown(before, after, "coordinator", "round_trips")) / done,
            {role: used / done * 1e6 for role, used in spent.items()},
            sum(map(rss_bytes, self._coordinators)) / 2**20,
        )


@contextmanager
def our_load(directory: Path, *, workers: int = 2) -> Iterator[OurLoad]:
    """A deployment over an embedded server in `directory`, in this process's Ray session or one of its own.

    Its actors claim no CPUs, so that other programs of a benchmark find room beside it.
    """
    name = f"bench{secrets.token_hex(3)}"
    sizes: dict[str, Any] = {"workers": workers, "worker_cpus": 0.0, "verifier_cpus": 0.0}
    with Cluster.launch(name=name, directory=directory, log_to_driver=False, **sizes) as cluster:
        yield OurLoad(cluster, directory, workers)


def _grown(before: Mapping[str, Mapping[str, Any]], after: Mapping[str, Mapping[str, Any]], role: str, figure: str) -> float:
    """How much a figure of all actors of a role has grown."""
    names = [name for name in after if f"/{role}" in name and name in before]
    return sum(float(after[name].get(figure, 0)) - float(before[name].get(figure, 0)) for name in names)


class Request(msgspec.Struct, frozen=True):
    """What is measured by turns with another checkout."""

    runs_at_a_time: int
    steps: int
    seconds: float


async def _serve(asked: Request) -> None:
    with tempfile.TemporaryDirectory(prefix="turns-") as work, our_load(Path(work)) as load:

        async def measure() -> LoadSample:
            return await asyncio.to_thread(load.repetition, asked.runs_at_a_time, asked.steps, seconds=asked.seconds)

        await measure()
        await serve_turns(measure)


if __name__ == "__main__":
    asyncio.run(_serve(msgspec.json.decode(sys.argv[1], type=Request)))
