"""A subprocess that acts as a restarted replica of a service, on the embedded store."""

import asyncio
import contextlib
import multiprocessing
import tempfile
import time
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec

from agentraft_ray import Coordinator, Pipeline, RulesVerifier, Step, StepContext, Task, wrap
from agentraft_ray.checkpoint import RedisCheckpointStore
from agentraft_ray.serve._services import LocalHost
from benchmarks.harness.probes import serve_measurements

_CHUNK = 200
_POLL_S = 0.05
_SETTLE_S = 1.0  # Claims and waits are written in the background.


class Request(msgspec.Struct, frozen=True):
    """The number of waiting runs, and of replicas to kill beside them."""

    runs: int
    kills: int = 0


class Scans(msgspec.Struct, frozen=True):
    """The CPU seconds of a new server's first and second scan, and the records that they wrote."""

    first_cpu_s: float
    second_cpu_s: float
    records: int


class Failovers(msgspec.Struct, frozen=True):
    """The length of a lease, and the seconds from each kill until its run had continued."""

    lease_s: float
    delays_s: list[float]


async def _write(ctx: StepContext) -> str:
    if multiprocessing.parent_process() is not None:  # This replica is about to be killed.
        await asyncio.Event().wait()
    return f"Report {ctx.run_id}. " * 50


async def _send(_: StepContext) -> str:
    return "Sent."


@contextlib.asynccontextmanager
async def _replica(directory: Path) -> AsyncIterator[Coordinator]:
    steps = [Step("write", _write, needs_approval=True), Step("send", _send)]
    store = RedisCheckpointStore.embedded(directory)
    try:
        async with wrap(Pipeline(steps, "reports"), verifier=RulesVerifier(), store=store) as made:
            yield made
    finally:
        await store.close()


async def _leave_waiting(directory: Path, runs: int) -> None:
    async with _replica(directory) as stopped:
        for start in range(0, runs, _CHUNK):
            numbers = range(start, min(runs, start + _CHUNK))
            await asyncio.gather(*(stopped.run(Task("Report", id=f"r{it}")) for it in numbers))


async def _count_records(replica: Coordinator) -> int:
    logs = replica.client.logs
    return sum([(await logs.meta(run_id)).index for run_id in await logs.store.open_runs()])


async def _measure_scans(replica: Coordinator) -> Scans:
    """Time the scans of a server, because earlier versions have no `resume_all`."""
    before = await _count_records(replica)
    host = LocalHost(replica.client, {"reports": replica.compiled})
    manager = host._manager
    await manager.owner.enter()
    cpu_s = []
    for _ in range(2):
        started = time.process_time()
        await host._adopt()
        while manager.pending:  # noqa: ASYNC110 - the manager has no event for this
            await asyncio.sleep(_SETTLE_S)
        await asyncio.sleep(_SETTLE_S)
        cpu_s.append(time.process_time() - started)
    await manager.close()
    await manager.owner.leave()
    return Scans(cpu_s[0], cpu_s[1], await _count_records(replica) - before)


def _serve_until_killed(directory: Path, run_id: str) -> None:
    async def serve() -> None:
        async with _replica(directory) as replica:
            await replica.resume_all()
            await replica.submit(Task("Report", id=run_id))
            await asyncio.Event().wait()

    asyncio.run(serve())


async def _measure_failovers(replica: Coordinator, directory: Path, kills: int) -> Failovers:
    await replica.resume_all()
    delays_s = []
    for number in range(kills):
        run_id = f"killed{number}"
        context = multiprocessing.get_context("spawn")
        other = context.Process(target=_serve_until_killed, args=(directory, run_id))
        other.start()
        while await replica.client.store.meta(run_id) is None:  # noqa: ASYNC110 - polls the store
            await asyncio.sleep(_POLL_S)
        other.kill()  # Its lease was just written, which is the worst case.
        killed_at = time.monotonic()
        async for event in replica.follow(run_id):
            if event.type == "run_parked":
                break
        delays_s.append(time.monotonic() - killed_at)
        other.join()
    return Failovers(replica.client.lease_ttl_s, delays_s)


async def _measure(request: Request) -> Scans | Failovers:
    with tempfile.TemporaryDirectory(prefix="adoption-") as name:
        directory = Path(name)
        async with _replica(directory) as replica:
            await _leave_waiting(directory, request.runs)
            if request.kills:
                return await _measure_failovers(replica, directory, request.kills)
            return await _measure_scans(replica)


if __name__ == "__main__":
    asyncio.run(serve_measurements(Request, _measure))
