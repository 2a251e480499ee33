"""The background tasks of a run manager."""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from agentraft_ray._util.retries import retry
from agentraft_ray.errors import AgentRaftError, DurabilityUnverified, StoreFull, StoreUnavailable

_log = logging.getLogger("agentraft_ray")

OUTAGES = (StoreUnavailable, StoreFull, DurabilityUnverified)
"""Store failures that end automatically or after a repair."""


class BackgroundTasks:
    """A set of tasks whose failures are logged, and which are cancelled together."""

    def __init__(self, poll_s: float) -> None:
        self._poll_s = poll_s
        self.running: set[asyncio.Task[None]] = set()

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run `work` in a task that `cancel` stops."""
        task = asyncio.get_running_loop().create_task(work)
        self.running.add(task)
        task.add_done_callback(self._on_task_done)
        return task

    def spawn_write(self, work: Callable[[], Awaitable[None]]) -> None:
        """Call `work` in a task, and repeat it while the store is unavailable."""
        self.spawn(self._through_outages(work))

    def cancel(self) -> list[asyncio.Task[None]]:
        """Cancel all tasks, and return them so that the caller can wait for them."""
        tasks = list(self.running)
        for task in tasks:
            task.cancel()
        return tasks

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self.running.discard(task)
        if not task.cancelled() and task.exception() is not None:
            _log.error("a background task of the coordinator failed", exc_info=task.exception())

    async def _through_outages(self, work: Callable[[], Awaitable[None]]) -> None:
        """Retry a write until the store is available.

        Other store errors are ignored, because earlier calls have already reported them.
        """
        with contextlib.suppress(AgentRaftError):
            await retry(work, retry_on=OUTAGES, delays_s=[self._poll_s])
