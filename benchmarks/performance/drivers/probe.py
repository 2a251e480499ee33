"""A subprocess in which several drivers run one batch on the embedded store."""

from __future__ import annotations

import asyncio
import contextlib
import random
import tempfile
import time
from collections.abc import Sequence
from typing import Any, cast

import msgspec
import redis

from agentraft_ray import Coordinator, Pipeline, RulesVerifier, Step, StepContext, Task, wrap
from agentraft_ray.checkpoint import RedisCheckpointStore
from benchmarks.harness.probes import serve_measurements
from benchmarks.harness.processes import cpu_s

_TEXT = "My parcel has not arrived, and I would like to know where it is. " * 16
_LONGEST_S = 2.0


class Request(msgspec.Struct, frozen=True):
    """The number of drivers, or 0 for runs without a batch, and the total rows and concurrency."""

    drivers: int
    rows: int
    concurrency: int


class Sample(msgspec.Struct, frozen=True):
    """The CPU time of this process and the store's server."""

    ms_per_row: float


async def _reply(ctx: StepContext) -> str:
    await asyncio.sleep(ctx.task.inputs["sleep_s"])
    return str(ctx.task.inputs["text"][:200])


async def _run(
    coordinators: Sequence[Coordinator], name: str, request: Request, durations_s: Sequence[float]
) -> None:
    rows = [{"id": n, "text": f"{n} {_TEXT}", "sleep_s": s} for n, s in enumerate(durations_s)]
    queue = iter(rows)

    async def run_alone() -> None:
        for row in queue:
            (await coordinators[0].run(Task("Reply", row))).raise_for_error()

    async def drive(number: int) -> None:
        limit = request.concurrency // request.drivers
        batch = coordinators[number].batch(
            name=name, id_column="id", goal="Reply", max_concurrency=limit
        )
        results = await batch.aio.process(rows[number :: request.drivers])
        if (statuses := set(results["status"].to_pylist())) != {"succeeded"}:
            raise RuntimeError(f"All rows must succeed, got {statuses}.")

    if request.drivers:
        await asyncio.gather(*map(drive, range(request.drivers)))
    else:
        await asyncio.gather(*(run_alone() for _ in range(request.concurrency)))


async def _measure(request: Request) -> Sample:
    async with contextlib.AsyncExitStack() as stack:
        store = RedisCheckpointStore.embedded(stack.enter_context(tempfile.TemporaryDirectory()))
        stack.push_async_callback(store.close)
        pipeline = Pipeline([Step("reply", _reply)], name="drivers")
        coordinators = [
            await stack.enter_async_context(wrap(pipeline, verifier=RulesVerifier(), store=store))
            for _ in range(max(1, request.drivers))
        ]
        await _run(coordinators, "warm", request, [0.0] * len(coordinators))
        with redis.Redis.from_url(store.url) as client:
            server = cast("dict[str, Any]", client.info("server"))["process_id"]
        generator = random.Random(0)
        durations_s = [generator.uniform(0, _LONGEST_S) for _ in range(request.rows)]
        before_s = time.process_time() + cpu_s(server)
        await _run(coordinators, "measured", request, durations_s)
        return Sample(1000 * (time.process_time() + cpu_s(server) - before_s) / request.rows)


if __name__ == "__main__":
    asyncio.run(serve_measurements(Request, _measure))
