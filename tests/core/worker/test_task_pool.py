"""Tests for a `TaskPool` whose event loop closes while it has jobs."""

import asyncio
import gc
from types import SimpleNamespace
from typing import Any

import pytest

from agentraft_ray._core.worker.task_pool import TaskPool
from agentraft_ray.actors.hosting import Request
from agentraft_ray.actors.rpc.messages import Returning

pytestmark = pytest.mark.slow


class FakeMessage:
    ticket = 1
    run_id = "run"
    command = SimpleNamespace(is_batch=False)


class Waiting:
    """A job host whose requests never finish."""

    def begin(self, request: Request) -> Any:
        return asyncio.get_running_loop().create_future()

    def waits(self, request: Request) -> None:
        """Do nothing, because these requests have no timeout."""

    def reply(self, request: Request, done: Any) -> Returning:
        return Returning(request.message.ticket)

    def convert_error(self, request: Request, error: BaseException) -> Returning:
        return Returning(request.message.ticket)


@pytest.mark.filterwarnings("error::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("is_in_wave", [False, True])
def test_pending_jobs_are_dropped_silently_when_loop_closes(is_in_wave: bool) -> None:
    async def begin() -> TaskPool:
        pool = TaskPool(Waiting(), slots=1)
        definition = SimpleNamespace(uses_waves=lambda _: is_in_wave)
        for _ in range(2):
            pool.add(Request(None, None, FakeMessage(), definition, None))  # type: ignore[arg-type]
        pool.go()
        await asyncio.sleep(0.01)
        assert (pool.busy, pool.queued) == (1, 1)
        return pool

    loop = asyncio.new_event_loop()
    pool = loop.run_until_complete(begin())
    loop.close()  # Simulate a program that does not wait for its tasks.
    task = next(iter(pool._workers)).task
    task._log_destroy_pending = False
    task.get_coro().close()
    gc.collect()
    assert (pool.busy, pool.queued) == (0, 0)
