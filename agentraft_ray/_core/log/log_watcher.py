"""Polling for changes in runs that this process follows but does not own.

The owner of a run is notified through its queue instead.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable
from typing import NamedTuple

from agentraft_ray.checkpoint._run_store import RunMeta, RunStore
from agentraft_ray.errors import StoreError, StoreUnavailable

_POLL_S = 0.25

_log = logging.getLogger("agentraft_ray")

_GATHER_S = 0.01  # This delay lets runs that change together be read in one batch.
_MAX_BUSY_SHARE = 0.2  # the maximum share of time spent polling, for any number of runs
_MAX_PAUSE_S = 2.0


class Condition(NamedTuple):
    """The changes that end a wait. A run that has disappeared always ends it.

    Attributes:
        is_met: A test of the run's store entry.
        owner: An owner whose lease ends the wait when it expires, or None.
        commands: Whether a command in the run's inbox ends the wait.
        outage: Whether an unavailable store ends the wait.
    """

    is_met: Callable[[RunMeta], bool]
    owner: str | None = None
    commands: bool = False
    outage: bool = False


class LogWatcher:
    """A poller that checks all watched runs in one batch every `poll_s` seconds, while needed."""

    def __init__(self, store: RunStore, poll_s: float | None = None) -> None:
        self._store = store
        self.poll_s = _POLL_S if poll_s is None else poll_s
        self._waiting: dict[str, dict[asyncio.Future[None], Condition]] = {}
        self._poller: asyncio.Task[None] | None = None
        self._poll_requested = asyncio.Event()

    def until(self, run_id: str, condition: Condition) -> asyncio.Future[None]:
        """Return a future that completes when the condition is met. Cancel it to stop watching."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(run_id, {})[future] = condition
        future.add_done_callback(lambda _: self._remove(run_id, future))
        if self._poller is None or self._poller.done():
            self._poller = asyncio.create_task(self._poll(), name="log watcher")
        return future

    async def beyond(self, run_id: str, index: int) -> None:
        """Wait until the log no longer has exactly `index` records."""
        await self.until(run_id, Condition(lambda meta: meta.index != index))

    def poll_now(self, run_id: str) -> None:
        """Poll immediately if the run is being watched. Call this after changing the run."""
        if run_id in self._waiting:
            self._poll_requested.set()

    async def close(self) -> None:
        """Stop polling and cancel all waits. The watcher can be used again."""
        for waiting in list(self._waiting.values()):
            for future in waiting:
                future.cancel()
        poller = self._poller
        self._poller = None
        if poller is not None:
            poller.cancel()
            await asyncio.wait([poller])

    def _remove(self, run_id: str, future: asyncio.Future[None]) -> None:
        del self._waiting[run_id][future]
        if not self._waiting[run_id]:
            del self._waiting[run_id]

    async def _poll(self) -> None:
        loop = asyncio.get_running_loop()
        is_lost = False
        while self._waiting:
            started = loop.time()
            try:
                await self._check()
                is_lost = False
            except StoreError as error:
                if not is_lost:
                    _log.warning(
                        "cannot poll the logs of %d runs: %s; trying again",
                        len(self._waiting),
                        error,
                    )
                is_lost = True
                self._complete(lambda _, condition: condition.outage)
            await asyncio.sleep(
                min(_MAX_PAUSE_S, max(_GATHER_S, (loop.time() - started) / _MAX_BUSY_SHARE))
            )
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self.poll_s):
                    await self._poll_requested.wait()
            self._poll_requested.clear()

    async def _check(self) -> None:
        conditions = [
            (run_id, condition)
            for run_id, waiting in self._waiting.items()
            for condition in waiting.values()
        ]
        run_ids = list(self._waiting)
        metas = dict(zip(run_ids, await self._store.metas(run_ids), strict=True))
        for meta in metas.values():
            if isinstance(meta, StoreUnavailable):
                raise meta
        owners = sorted(
            {condition.owner for _, condition in conditions if condition.owner is not None}
        )
        dead = {owner for owner in owners if not await self._store.lease_alive(owner)}
        inboxes = await self._store.inboxes(
            [run_id for run_id, condition in conditions if condition.commands]
        )

        def is_over(run_id: str, condition: Condition) -> bool:
            if run_id not in metas:  # The run was added during this poll.
                return False
            meta = metas[run_id]
            if not isinstance(meta, RunMeta) or condition.is_met(meta):
                return True
            return condition.owner in dead or (condition.commands and run_id in inboxes)

        self._complete(is_over)

    def _complete(self, is_over: Callable[[str, Condition], bool]) -> None:
        for run_id, waiting in self._waiting.items():
            for future, condition in waiting.items():
                if not future.done() and is_over(run_id, condition):
                    future.set_result(None)
