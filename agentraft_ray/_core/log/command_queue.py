"""The reader of an owner's queue, which lists runs that have a new command or a new owner.

The commands themselves are in each run's durable inbox, which is read whenever an owner takes over
the run. The queue only identifies the runs to check, so a lost entry delays a command until the
next check of all runs but never loses it.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextvars import Context

from agentraft_ray._core.log.lease import Owner
from agentraft_ray.checkpoint._run_store import RunStore
from agentraft_ray.errors import StoreError

_log = logging.getLogger("agentraft_ray")

_POLLS_PER_SWEEP = 120  # With the default poll interval, this is a sweep every 30 seconds.


class QueueReader:
    """A background task that reads the queue of `owner` while the owner has runs.

    Args:
        poll_s: The delay before reading starts, so that short runs need no task or connection, and
            the pause after a store error.
        has_runs: Returns whether the owner has any runs.
        deliver: Checks the runs listed in the queue. May raise StoreError.
        sweep: Checks all runs. It is called rarely, and whenever an entry may have been lost. May
            raise StoreError.
    """

    def __init__(
        self,
        store: RunStore,
        owner: Owner,
        poll_s: float,
        has_runs: Callable[[], bool],
        deliver: Callable[[Sequence[str]], Awaitable[None]],
        sweep: Callable[[], Awaitable[None]],
    ) -> None:
        self._store = store
        self._owner = owner
        self._poll_s = poll_s
        self._has_runs = has_runs
        self._deliver = deliver
        self._sweep = sweep
        self._cursor = ""
        self._lapses = 0
        self._timer: asyncio.TimerHandle | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._sweep_now = asyncio.Event()

    @property
    def is_reading(self) -> bool:
        """Whether the background tasks are running."""
        return bool(self._tasks)

    def start(self) -> None:
        """Start reading after `poll_s` seconds, unless reading has already started."""
        if self._timer is None and not self._tasks:
            self._timer = asyncio.get_running_loop().call_later(self._poll_s, self._start)

    async def stop(self) -> None:
        """Stop reading. The next `start` continues at the same position."""
        tasks = self._tasks
        self._tasks = []
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    def _start(self) -> None:
        self._timer = None
        if self._has_runs():
            # The context of a child run's first caller would keep its step in memory.
            self._tasks = [
                asyncio.create_task(self._read(), name="command queue", context=Context()),
                asyncio.create_task(self._keep_sweeping(), context=Context()),
            ]

    async def _read(self) -> None:
        is_lost = False
        while True:
            # Nothing was queued for this owner while its lease was expired.
            if self._lapses != self._owner.lapses:
                self._lapses = self._owner.lapses
                self._sweep_now.set()
            try:
                self._cursor, run_ids = await self._store.read_queue(
                    self._owner.id, self._cursor, self._poll_s * _POLLS_PER_SWEEP
                )
                await self._deliver(run_ids)
                is_lost = False
            except Exception as error:  # noqa: BLE001 - a custom store may raise anything
                if not is_lost:
                    _log.warning(
                        "cannot read the command queue of coordinator %s: %s; trying again",
                        self._owner.id,
                        error,
                    )
                is_lost = True
                await asyncio.sleep(self._poll_s)
                self._sweep_now.set()

    async def _keep_sweeping(self) -> None:
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._poll_s * _POLLS_PER_SWEEP):
                    await self._sweep_now.wait()
            self._sweep_now.clear()
            try:
                await self._sweep()
            except StoreError:
                await asyncio.sleep(self._poll_s)
                self._sweep_now.set()
