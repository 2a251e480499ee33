"""A subprocess that holds waiting runs on the embedded store, which is a separate process."""

import asyncio
import contextlib
import gc
import tempfile
import time
import tracemalloc
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

import msgspec

from agentraft_ray import Coordinator, Pipeline, RulesVerifier, Step, StepContext, Task, wrap
from agentraft_ray.checkpoint import RedisCheckpointStore
from agentraft_ray.client import Client
from agentraft_ray.cluster import Cluster
from benchmarks.harness.probes import serve_measurements
from benchmarks.harness.processes import rss_bytes

_TEXT = "My parcel has not arrived, and I would like to know where it is. " * 16
_CHUNK = 100
_APPROVALS = 20
_GIVE_UP_S = 5.0


class Request(msgspec.Struct, frozen=True):
    """The host and the number of waiting runs."""

    host: str
    runs: int


class Sample(msgspec.Struct, frozen=True):
    """The growth in memory per run, and the longest time from an approval to its run's end."""

    bytes_per_run: float
    slowest_s: float


async def _draft(ctx: StepContext) -> str:
    if ctx.task.inputs["id"] == "endless":
        await asyncio.Event().wait()
    return f"The answer to request {ctx.task.inputs['id']}."


pipeline = Pipeline([Step("draft", _draft, needs_approval=True, timeout_s=None)], name="waiting")


def _task(number: int) -> Task:
    return Task("Answer", {"id": number, "text": _TEXT}, id=f"{number:032x}")


def _heap_bytes() -> int:
    gc.collect()
    used = tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()
    return used


async def _until_status(client: Client, run_id: str, status: str) -> None:
    while (await client.logs.meta(run_id)).status != status:  # noqa: ASYNC110 - polls the store
        await asyncio.sleep(0.002)


async def _slowest_approval_s(client: Client, run_ids: Sequence[str]) -> float:
    """Approve through the store alone, as another process would."""
    slowest_s = 0.0
    for run_id in run_ids or [str(_task(number).id) for number in range(_APPROVALS)]:
        started = time.monotonic()
        await client.accept(run_id, "draft", by="benchmark")
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_GIVE_UP_S):
                await _until_status(client, run_id, "finished")
        slowest_s = max(slowest_s, time.monotonic() - started)
    return slowest_s


@contextlib.asynccontextmanager
async def _local(directory: Path) -> AsyncIterator[Coordinator]:
    store = RedisCheckpointStore.embedded(directory)
    try:
        async with wrap(pipeline, verifier=RulesVerifier(), store=store) as coordinator:
            yield coordinator
    finally:
        await store.close()


async def _submitted(runs: int, directory: Path) -> Sample:
    async with _local(directory) as coordinator:
        await coordinator.run(_task(runs))
        tracemalloc.start()
        for start in range(0, runs, _CHUNK):
            tasks = [_task(number) for number in range(start, min(runs, start + _CHUNK))]
            await asyncio.gather(*map(coordinator.submit, tasks))
            await _until_status(coordinator.client, str(tasks[-1].id), "parked")
        await asyncio.sleep(1)
        return Sample(_heap_bytes() / runs, await _slowest_approval_s(coordinator.client, ()))


async def _batch(runs: int, directory: Path) -> Sample:
    async with _local(directory) as coordinator:
        await coordinator.batch([{"id": 0}], name="warm", goal="Answer").aio.run()
        # The first row keeps the batch running.
        rows = ({"id": str(number or "endless"), "text": _TEXT} for number in range(runs + 1))
        batch = coordinator.batch(rows, name="waiting", id_column="id", goal="Answer")
        all_wait = asyncio.Event()
        tracemalloc.start()
        running = asyncio.create_task(
            batch.aio.run(progress=lambda s: all_wait.set() if s.waiting == runs else None)
        )
        running.add_done_callback(lambda _: all_wait.set())
        await all_wait.wait()
        if running.done():
            raise RuntimeError(f"The batch must keep running, got {running.result()}.")
        used = _heap_bytes()
        oldest = (await batch.aio.rows(limit=1 + _APPROVALS, refresh=False))[1:]
        slowest_s = await _slowest_approval_s(coordinator.client, [str(r.run_id) for r in oldest])
        running.cancel()
        await asyncio.wait([running])
        return Sample(used / runs, slowest_s)


async def _cluster(runs: int, directory: Path) -> Sample:
    with Cluster.launch(directory=directory, log_to_driver=False) as cluster:
        path = "benchmarks.performance.waiting.probe:pipeline"
        coordinator = wrap(path, verifier=RulesVerifier(), cluster=cluster)
        pids = [int(s["pid"]) for name, s in cluster.stats().items() if "/coordinator" in name]
        resident = []
        for numbers in (range(runs, runs + 10 * _CHUNK), range(runs)):  # The first part warms up.
            async for _ in coordinator.map(map(_task, numbers), max_concurrency=_CHUNK):
                pass
            resident.append(sum(map(rss_bytes, pids)))
        slowest_s = await coordinator.connection.call(_slowest_approval_s(coordinator.client, ()))
        return Sample((resident[1] - resident[0]) / runs, slowest_s)


HOSTS = {"process": _submitted, "batch": _batch, "cluster": _cluster}


async def _measure(request: Request) -> Sample:
    with tempfile.TemporaryDirectory(prefix="waiting-") as directory:
        return await HOSTS[request.host](request.runs, Path(directory))


if __name__ == "__main__":
    asyncio.run(serve_measurements(Request, _measure))
