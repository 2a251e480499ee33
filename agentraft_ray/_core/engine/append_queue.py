"""Batched writes of a scheduler's pending appends to the store."""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from copy import copy
from typing import Any

from agentraft_ray._core.engine.scheduler import ActiveRun, Scheduler
from agentraft_ray._core.log.commands import cancel_children
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray.checkpoint._run_store import AppendAnswer, AppendEntry
from agentraft_ray.errors import StoreError

_MAX_IN_FLIGHT = 2
# While one batch is in flight, a second batch is sent once it has this many appends or has waited
# this long. Otherwise it is sent when the first batch returns.
_GATHER_RUNS = 64
_GATHER_S = 0.02
# The number of event loop iterations that a new batch needs to reach its socket.
_ROUNDS_TO_SEND = 2


class AppendQueue[R: ActiveRun]:
    """The writer of a scheduler's pending appends, in batches of at most `max_runs`.

    Args:
        spawn: Runs a coroutine in a background task.
        appended: Processes the store's replies. Defaults to `Scheduler.on_appended`.
    """

    def __init__(
        self,
        scheduler: Scheduler[R],
        logs: RunLogs,
        max_runs: int,
        spawn: Callable[[Coroutine[Any, Any, None]], object],
        appended: Callable[
            [Sequence[tuple[R, AppendEntry]], Sequence[AppendAnswer | StoreError]], None
        ]
        | None = None,
    ) -> None:
        self.refused = 0
        self._scheduler = scheduler
        self._logs = logs
        self._store = store = logs.store
        self._max_runs = max_runs
        self._spawn = spawn
        self._appended = appended or scheduler.on_appended
        self._in_flight = 0
        self._is_wanted = False
        self._gathering: asyncio.TimerHandle | None = None
        self._is_flushing = False
        self._is_instant = appended is None and store.append_now([]) is not None

    def want(self) -> None:
        """Schedule a write, because the scheduler has new appends."""
        if self._is_wanted or self._is_flushing or self._in_flight >= _MAX_IN_FLIGHT:
            return
        if not self._in_flight or len(self._scheduler.appends) >= _GATHER_RUNS:
            self._is_wanted = True
            asyncio.get_running_loop().call_soon(self._start)
        elif self._gathering is None:
            self._gathering = asyncio.get_running_loop().call_later(_GATHER_S, self._start)

    def end(self, run: R) -> None:
        """Cancel a run's child runs, and then append the record that ends the run.

        With this order, a crash between the two leaves no orphaned children, because the run
        resumes elsewhere and cancels them again.
        """
        self._spawn(self._end(run))

    async def _end(self, run: R) -> None:
        try:
            await cancel_children(self._logs, run.state)
        except StoreError as error:
            self.after(self._scheduler.drop_refused_run, run, error)
        else:
            self.after(self._scheduler.append, run)

    def after(self, work: Callable[..., None], *arguments: Any) -> None:
        """Call `work`. If the store is synchronous, immediately write the records it queued."""
        if not self._is_instant or self._is_flushing:
            work(*arguments)
            return
        self._is_flushing = True
        try:
            work(*arguments)
            self._flush()
        finally:
            self._is_flushing = False

    def _start(self) -> None:
        self._is_wanted = False
        if self._gathering is not None:
            self._gathering.cancel()
            self._gathering = None
        if self._is_instant:
            self.after(lambda: None)
        elif self._scheduler.appends and self._in_flight < _MAX_IN_FLIGHT:
            self._in_flight += 1
            self._spawn(self._append())

    def _flush(self) -> None:
        scheduler = self._scheduler
        while scheduler.appends:
            taken = scheduler.take_appends(self._max_runs)
            scheduler.on_appended(
                taken, self._store.append_now([entry for _, entry in taken]) or ()
            )

    async def _append(self) -> None:
        taken = self._scheduler.take_appends(self._max_runs)
        try:
            answers = await self._answers([entry for _, entry in taken])
            # Send the next batch first, so that the store works while these replies are processed.
            if self._scheduler.appends and self._in_flight == 1:
                self._start()
                for _ in range(_ROUNDS_TO_SEND):
                    await asyncio.sleep(0)
            self._appended(taken, answers)
        finally:
            self._in_flight -= 1
            if self._scheduler.appends and not self._in_flight and not self._is_wanted:
                self._start()
            elif self._scheduler.appends:
                self.want()

    async def _answers(self, entries: list[AppendEntry]) -> list[AppendAnswer | StoreError]:
        try:
            answers = await self._store.append_many(entries)
        except StoreError as error:
            # The outcome of every append is unknown. Reading the logs will show what was written.
            answers = [copy(error) for _ in entries]
        except Exception as error:  # noqa: BLE001 - a custom store may raise anything
            answers = [
                StoreError(f"the store failed to append: {type(error).__name__}: {error}")
                for _ in entries
            ]
        self.refused += len(answers) - list(map(type, answers)).count(AppendAnswer)
        return answers
