"""Watches the store for changes by others to the runs of this process: commands in their inboxes, and owners who continue or end them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence

from agentraft_ray.checkpoint.base import Command, RunMeta, RunStore
from agentraft_ray.errors import StoreError, StoreUnavailable

__all__ = ["StoreWatcher", "in_turn"]

_log = logging.getLogger("agentraft_ray")

_INBOXES_PER_LOOK = 50


def in_turn(run_ids: Iterable[str], turn: int) -> tuple[list[str], int]:
    """The runs whose inboxes are read next, and the turn after that: some at each poll, all of them in turn."""
    runs = list(run_ids)
    turn = turn if turn < len(runs) else 0
    return runs[turn : turn + _INBOXES_PER_LOOK], turn + _INBOXES_PER_LOOK


class StoreWatcher:
    """Polls every `poll_s` seconds, while there are runs to watch: `active` ones, whose commands `take` gets, and runs that wait.

    Waiting runs are polled in one call.
    """

    def __init__(
        self, store: RunStore, poll_s: float, active: Mapping[str, object], take: Callable[[str, Sequence[Command]], None]
    ) -> None:
        self._store = store
        self._poll_s = poll_s
        self._active = active
        self._take = take
        self._waiting: dict[str, list[asyncio.Event]] = {}
        self._lengths: dict[str, int] = {}  # of logs that are to be watched for growth
        # Both are None while it rests. Runs that are over before the first poll find the timer set, and no poller.
        self.timer: asyncio.TimerHandle | None = None
        self.poller: asyncio.Task[None] | None = None
        self._turns = [0, 0]
        self._is_lost = False

    def watch(self) -> None:
        """Start, unless it has started."""
        if self.timer is None and (self.poller is None or self.poller.done()):  # no task for runs that are over before the first poll
            self.timer = asyncio.get_running_loop().call_later(self._poll_s, self._start)

    def _start(self) -> None:
        self.timer = None
        if self._active or self._waiting:
            self.poller = asyncio.create_task(self._poll(), name="store watcher")

    async def rest(self) -> None:
        """Stop polling if there is nothing to watch."""
        if self._active or self._waiting:
            return
        poller, self.poller = self.poller, None
        if poller is not None:
            poller.cancel()
            await asyncio.wait([poller])

    async def look(self, run_id: str) -> bool:
        """Process the inbox of a run now; whether the run is active, or waited for, here. Raises StoreError."""
        if run_id in self._active:
            commands = await self._store.inbox(run_id)
            if commands:
                self._take(run_id, commands)
            return True
        return self._tell(run_id)

    async def changed(self, run_id: str, wait_s: float | None, length: int | None = None) -> None:
        """Return when a waiting run has changed, or after `wait_s`: a command is in its inbox, or another owner has ended or continued it.
        With `length`, a log of more records than that counts as well."""
        event = asyncio.Event()
        if length is not None:
            self._lengths[run_id] = length
        self._waiting.setdefault(run_id, []).append(event)
        self.watch()
        try:
            async with asyncio.timeout(wait_s):
                await event.wait()
        except TimeoutError:
            return
        finally:
            self._waiting[run_id].remove(event)
            if not self._waiting[run_id]:
                del self._waiting[run_id]
                self._lengths.pop(run_id, None)
            await self.rest()

    def _tell(self, run_id: str) -> bool:
        waiting = self._waiting.get(run_id, ())
        for event in waiting:
            event.set()
        return bool(waiting)

    async def _poll(self) -> None:
        while self._active or self._waiting:
            active, self._turns[0] = in_turn(self._active, self._turns[0])
            for run_id, commands in (await self._store.inboxes(active)).items():
                self._take(run_id, commands)
            if self._waiting:
                try:
                    await self._look_at_waiting()
                    self._is_lost = False
                except StoreError as error:  # no work is in progress that an outage could affect
                    if not self._is_lost:
                        _log.warning("%d runs wait, and their store does not answer: %s", len(self._waiting), error)
                    self._is_lost = True
            await asyncio.sleep(self._poll_s)

    async def _look_at_waiting(self) -> None:
        run_ids = list(self._waiting)
        for run_id, meta in zip(run_ids, await self._store.metas(run_ids), strict=True):
            if isinstance(meta, StoreUnavailable):
                raise meta
            if not isinstance(meta, RunMeta) or meta.status == "finished" or meta.index > self._lengths.get(run_id, meta.index):
                self._tell(run_id)
        some, self._turns[1] = in_turn(run_ids, self._turns[1])
        for run_id in await self._store.inboxes(some):
            self._tell(run_id)
