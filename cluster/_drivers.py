"""The actors that run partitions of a batch for the program that has called `Batch.run`.

They belong to that program, and end with it. Ray restarts a lost actor and repeats its partitions.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Any

import ray
from ray.exceptions import RayError

from agentraft_ray._core.engine.connection import SUSPEND_S, RunPartition
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray.coordinator._coordinator import Coordinator
from agentraft_ray.errors import AgentRaftError, StoreUnavailable

_MAX_RESTARTS = 20


class BatchDriverActor:
    """A driver in its own process. Ray displays this name."""

    def __init__(self) -> None:
        self._joined: asyncio.Future[Coordinator] | None = None
        self._run: RunPartition | None = None
        self._partitions: set[asyncio.Task[Any]] = set()

    async def run(
        self,
        join: Callable[[], Coordinator],
        prepare: Callable[[Any], RunPartition],
        rows: bytes,
    ) -> AsyncIterator[dict[str, int] | AgentRaftError | None]:
        """Yield None once all rows have started, and then the partition's result or error."""
        loop = asyncio.get_running_loop()
        started = asyncio.Event()

        async def run_rows() -> dict[str, int]:
            self._joined = self._joined or asyncio.ensure_future(runtime_threads.run(join))
            coordinator = await asyncio.shield(self._joined)
            self._run = self._run or prepare(coordinator)
            running = self._run(rows, lambda: loop.call_soon_threadsafe(started.set))
            return await coordinator.connection.call(running)

        work = asyncio.create_task(run_rows())
        self._partitions.add(work)
        work.add_done_callback(self._partitions.discard)
        work.add_done_callback(lambda _: started.set())
        await started.wait()
        yield None
        try:
            yield await work
        except AgentRaftError as error:  # Ray would wrap a raised error.
            yield error

    async def stop(self) -> None:
        """Cancel the partitions, and wait until their running rows are suspended."""
        for work in self._partitions:
            work.cancel()
        await asyncio.gather(*self._partitions, return_exceptions=True)


class DriverClient:
    """A `RemoteDriver` that is a new Ray actor.

    Args:
        join: Returns a coordinator of the deployment in the actor's process.
        prepare: Returns the function that runs partitions with that coordinator.
    """

    def __init__(
        self, join: Callable[[], Coordinator], prepare: Callable[[Any], RunPartition]
    ) -> None:
        options = {"max_restarts": _MAX_RESTARTS, "max_task_retries": _MAX_RESTARTS}
        actor_class: Any = ray.remote(num_cpus=0, scheduling_strategy="SPREAD", **options)
        self._actor = actor_class(BatchDriverActor).remote()
        # Ray stores the arguments of a constructor in its own server, and a pipeline may have keys.
        self._setup = (ray.put(join), ray.put(prepare))

    async def run(self, rows: bytes, on_started: Callable[[], object]) -> dict[str, int]:
        """See `RemoteDriver`."""
        try:
            replies = self._actor.run.remote(*self._setup, rows)
            await (await anext(replies))
            on_started()
            result: dict[str, int] | AgentRaftError = await (await anext(replies))
        except RayError as error:
            raise StoreUnavailable(f"A driver has failed. Run the batch again. {error}") from None
        if isinstance(result, AgentRaftError):
            raise result
        return result

    async def stop(self) -> None:
        """See `RemoteDriver`."""
        if ray.is_initialized():  # A call would otherwise start a new Ray instance.
            with contextlib.suppress(RayError, TimeoutError):
                await asyncio.wait_for(self._actor.stop.remote(), SUSPEND_S)
            ray.kill(self._actor)
