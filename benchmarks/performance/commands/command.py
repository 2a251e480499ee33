"""The latency of approvals and cancellations under load.

Half of the runs are inside a slow step, and half wait for approval. The commands come from a
separate `Client`, so they reach the owner of the runs only through the store. A command has taken
effect when the end of its run is in the log.
"""

import asyncio
import statistics
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import click

from agentraft_ray import (
    Coordinator,
    InMemoryCheckpointStore,
    Pipeline,
    RedisCheckpointStore,
    RulesVerifier,
    Step,
    StepContext,
    Task,
    wrap,
)
from agentraft_ray._util.extras import require_extra
from agentraft_ray.checkpoint._run_store import RunMeta
from agentraft_ray.client import Client
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.results import Results
from benchmarks.harness.terminal import table

MAX_LATENCY_S = 1.0
HOSTS = ("memory", "redis", "cluster")

_SUBMIT_BATCH = 500
_POLL_S = 0.002
_SETTLE_S = 1.0


async def work(ctx: StepContext) -> str:
    """Return immediately, or after an hour if the goal is "slow"."""
    if ctx.task.goal == "slow":
        await asyncio.sleep(3600)
    return "The work is done."


pipeline = Pipeline([Step("work", work, needs_approval=True)], "commands")


@asynccontextmanager
async def _opened(host: str, directory: Path) -> AsyncIterator[tuple[Coordinator, Client]]:
    if host == "cluster":
        require_extra("python -m benchmarks performance commands --host cluster", "cluster")
        from agentraft_ray.cluster import Cluster  # noqa: PLC0415 - the other hosts do not need Ray

        async with await asyncio.to_thread(
            lambda: Cluster.launch(directory=str(directory))
        ) as cluster:
            store = cluster.new_store()
            async with wrap(
                f"{__name__}:pipeline", verifier=RulesVerifier(), cluster=cluster
            ) as coordinator:
                yield coordinator, Client(store, cluster.cipher)
            await store.close()
        return
    local = (
        InMemoryCheckpointStore() if host == "memory" else RedisCheckpointStore.embedded(directory)
    )
    async with wrap(pipeline, verifier=RulesVerifier(), store=local) as coordinator:
        yield coordinator, Client(local)
    await local.close()


async def _start(
    coordinator: Coordinator, client: Client, slow: Sequence[str], waiting: Sequence[str]
) -> None:
    """Submit the runs, and return once the quick ones are waiting for approval."""
    for goal, run_ids in (("quick", waiting), ("slow", slow)):
        for start in range(0, len(run_ids), _SUBMIT_BATCH):
            await asyncio.gather(
                *(
                    coordinator.submit(Task(goal, id=run_id))
                    for run_id in run_ids[start : start + _SUBMIT_BATCH]
                )
            )
    while True:
        await asyncio.sleep(_SETTLE_S)
        if all(
            isinstance(meta, RunMeta) and meta.status == "parked"
            for meta in await client.store.metas(waiting)
        ):
            return


async def _latency(client: Client, run_id: str, send: Callable[[str], Awaitable[object]]) -> float:
    started = time.perf_counter()
    await send(run_id)
    while not await client.has_ended(run_id):  # noqa: ASYNC110 - the log is the evidence
        await asyncio.sleep(_POLL_S)
    return time.perf_counter() - started


async def measure(host: str, runs: int, samples: int) -> dict[str, list[float]]:
    """Return the latencies, in seconds, of `samples` cancellations and approvals.

    The commands are spread evenly over `runs` live runs.
    """
    slow, waiting = (
        [f"{kind}-{number}" for number in range(runs // 2)] for kind in ("slow", "waiting")
    )
    stride = max(1, len(slow) // samples)
    with tempfile.TemporaryDirectory() as directory:
        async with _opened(host, Path(directory)) as (coordinator, client):
            await _start(coordinator, client, slow, waiting)
            return {
                "cancel": [
                    await _latency(client, run_id, client.cancel) for run_id in slow[::stride]
                ],
                "approve": [
                    await _latency(
                        client, run_id, lambda waiting_id: client.accept(waiting_id, "work")
                    )
                    for run_id in waiting[::stride]
                ],
            }


@benchmark(quick={"runs": 200})
@click.option(
    "--host",
    "hosts",
    type=click.Choice(HOSTS),
    multiple=True,
    default=HOSTS,
    help="Where the runs execute. Repeatable.",
)
@click.option("--runs", type=click.IntRange(min=2), default=20_000, help="Live runs.")
@click.option("--samples", type=options.COUNT, default=50, help="Commands of each kind.")
def main(hosts: Sequence[str], runs: int, samples: int) -> Results:
    """Measure the latency of approvals and cancellations among many live runs."""
    latencies = {host: asyncio.run(measure(host, runs, samples)) for host in hosts}
    rows, shortfalls = [], []
    for host, by_command in latencies.items():
        for command, seconds in by_command.items():
            times = (f"{1000 * value:.1f}" for value in (statistics.median(seconds), max(seconds)))
            rows.append((host, f"{runs:,}", command, *times))
            if max(seconds) > MAX_LATENCY_S:
                shortfalls.append(f"{host}: {command} took more than {MAX_LATENCY_S:g} s")
    print(table(("host", "live runs", "command", "median ms", "max ms"), rows))
    return Results({"runs": runs, "latencies_s": latencies}, shortfalls)
