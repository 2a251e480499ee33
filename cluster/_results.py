"""The results of a pipeline mapped over tasks, as they come."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import contextvars
import queue
import time
from collections import deque
from collections.abc import AsyncIterable, AsyncIterator, Callable, Iterable, Iterator, Sized
from typing import Any

from agentraft_ray._protocol.records import needs_people
from agentraft_ray._runtime.compiled_pipeline import CompiledPipeline
from agentraft_ray._runtime.lending import waits_for_run
from agentraft_ray.actors.rpc.messages import Outcome
from agentraft_ray.client._window import SubmissionWindow
from agentraft_ray.cluster._client import CLOSED, ClusterClient, Subscriber
from agentraft_ray.cluster._progress import Progress, ProgressLine, Tally
from agentraft_ray.errors import AgentRaftError, InvalidConfig, StoreError, StoreUnavailable
from agentraft_ray.pipeline import Task
from agentraft_ray.result import RunResult

__all__ = ["Results"]

_POLL_S = 0.2  # how often a blocked caller wakes up, so that Ctrl-C works
_TELL_S = 0.5
_FOLLOWED_AT_ONCE = 128
_ASIDE_MAX = 1_000  # runs that wait for people and are kept back until the others have ended
_LOOK_S = 1.0  # between two checks of runs that wait for people while others run


class Results:
    """Iterate once. Results come in the order in which runs end; a run that could not be accepted gives a result as well.

    Runs that wait for people come last, as results that wait: when nothing else runs, or when there are a thousand. One that is decided
    before that continues, and its result says how it ended. If the cluster is closed meanwhile, the runs in progress come as results that
    wait, and a further task raises an error.
    """

    def __init__(
        self,
        cluster: ClusterClient,
        compiled: CompiledPipeline,
        tasks: Iterable[Task] | AsyncIterable[Task],
        max_concurrency: int | None,
        progress: bool | Callable[[Progress], None],
    ) -> None:
        self._cluster = cluster
        self._compiled = compiled
        self._tasks = tasks
        self._window = SubmissionWindow(max_concurrency)
        self._tally = Tally(len(tasks) if isinstance(tasks, Sized) else None)
        self._report = ProgressLine() if progress is True else progress or None
        self._under_way = 0
        self._new: deque[tuple[Task, contextvars.Context]] = deque()  # on their way to the cluster's loop
        self._is_following = False
        self._ended: queue.SimpleQueue[RunResult] = queue.SimpleQueue()
        self._wake: Callable[[], None] | None = None
        self._aside: dict[Subscriber, Outcome] = {}  # runs that wait for people, and for what; changed on the cluster's loop alone
        self._decided = 0  # of these, at the last check
        self._looking: concurrent.futures.Future[None] | None = None
        self._reported_at = 0.0
        self._reading: set[asyncio.Task[None]] = set()

    def __iter__(self) -> Iterator[RunResult]:
        if not isinstance(self._tasks, Iterable):
            raise InvalidConfig("these tasks come from an async iterable; write `async for result in cluster.map(...)`")
        with waits_for_run():
            yield from self._each_result(iter(self._tasks))

    def _each_result(self, tasks: Iterator[Task]) -> Iterator[RunResult]:
        more = True
        while more or self._under_way:
            has_room = more and self._window.has_capacity(self._busy)
            if has_room:
                task = next(tasks, None)
                if task is None:
                    more = False
                else:
                    self._start(task)
            try:
                result = self._ended.get(block=not has_room, timeout=_POLL_S)
            except queue.Empty:
                self._look_aside(is_idle=not more)
                self._tell()
            else:
                yield self._count(result)
        self._tell(last=True)

    async def __aiter__(self) -> AsyncIterator[RunResult]:
        with waits_for_run():
            async for result in self._each_awaited():
                yield result

    async def _each_awaited(self) -> AsyncIterator[RunResult]:
        loop = asyncio.get_running_loop()
        changed, room = asyncio.Event(), asyncio.Event()

        def wake() -> None:
            loop.call_soon_threadsafe(changed.set)

        self._wake = wake
        starter = loop.create_task(self._start_all(room))
        starter.add_done_callback(lambda _: changed.set())
        try:
            while not starter.done() or self._under_way:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(changed.wait(), _POLL_S)
                is_idle = not changed.is_set()
                changed.clear()
                while not self._ended.empty():
                    yield self._count(self._ended.get_nowait())
                    room.set()
                room.set()
                if starter.done():
                    starter.result()  # raises what the tasks' source has raised
                self._look_aside(is_idle=is_idle)
                self._tell()
        finally:
            starter.cancel()
        self._tell(last=True)

    @property
    def _busy(self) -> int:
        """Runs that were started and neither have ended nor wait for people."""
        return self._under_way - len(self._aside)

    async def _start_all(self, room: asyncio.Event) -> None:
        """Take each task when there is room for it; results are handed out meanwhile."""
        await self._has_room(room)
        async for task in self._tasks if isinstance(self._tasks, AsyncIterable) else _each(self._tasks):
            self._start(task)
            await self._has_room(room)

    async def _has_room(self, room: asyncio.Event) -> None:
        while not self._window.has_capacity(self._busy):
            room.clear()
            await room.wait()

    def _start(self, task: Task) -> None:
        if not isinstance(task, Task):
            raise InvalidConfig(f"map takes tasks, not {task!r:.100}; wrap it: Task('what to do', inputs={{...}})")
        if self._cluster.is_closed:
            raise StoreUnavailable(CLOSED)
        self._under_way += 1
        self._new.append((task, contextvars.copy_context()))
        if not self._is_following:
            self._is_following = True
            self._cluster.background.call(self._follow_new)

    # --- on the cluster's loop -------------------------------------------------------------------------------------------------

    def _follow_new(self) -> None:
        """Submit the new tasks, some at a time: the cluster works on the first ones while the others are encoded."""
        self._is_following = False  # before the check: a task that comes from here on calls again
        count = len(self._new)
        for _ in range(count if self._cluster.is_closed else min(count, _FOLLOWED_AT_ONCE)):  # the loop of a closed one ends soon
            task, context = self._new.popleft()
            context.run(self._follow, task)  # its run is traced within the caller's span
        if self._new and not self._is_following:
            self._is_following = True
            asyncio.get_running_loop().call_soon(self._follow_new)

    def _follow(self, task: Task) -> None:
        try:
            subscriber = self._cluster.subscriber(self._compiled, task.id, task)
        except AgentRaftError as error:
            self._end(self._cluster.failed(self._compiled, str(task.id), error))
            return
        subscriber.subscription.on_waiting = lambda outcome: self._put_aside(subscriber, outcome)
        subscriber.subscription.ended.add_done_callback(lambda ended: self._take(subscriber, ended))
        self._cluster.follow(subscriber)

    def _put_aside(self, subscriber: Subscriber, outcome: Outcome) -> None:
        """A run waits: for people, or for something that passes by itself."""
        if needs_people(outcome.waits, outcome.resume_at):
            self._aside[subscriber] = outcome
        else:
            self._aside.pop(subscriber, None)
        if self._wake is not None:
            self._wake()

    def _take(self, subscriber: Subscriber, ended: asyncio.Future[Outcome]) -> None:
        aside = self._aside.pop(subscriber, None)
        subscriber.subscription.on_waiting = None  # it refers to the subscriber, which only a full collection would free
        try:
            is_lost = aside is not None and isinstance(ended.exception(), StoreError)  # it waits as well as before
            outcome = aside if aside is not None and is_lost else ended.result()
            if outcome.may_have_actions and not is_lost:
                reading = asyncio.ensure_future(self._end_with_actions(subscriber, outcome))
                self._reading.add(reading)
                reading.add_done_callback(self._reading.discard)
                return
            result = subscriber.result_from(outcome)
        except AgentRaftError as error:  # of the run, or of an output that does not fit its type any more
            result = self._cluster.failed(self._compiled, subscriber.run_id, error)
        self._end(result)

    async def _end_with_actions(self, subscriber: Subscriber, outcome: Outcome) -> None:
        """Deliver a result with its effects. If the cluster closes or they cannot be read, the result reports that error."""
        error: AgentRaftError = StoreUnavailable(CLOSED)
        result = None
        try:
            result = await subscriber.full_result(outcome)
        except AgentRaftError as raised:
            error = raised
        finally:
            self._end(result or self._cluster.failed(self._compiled, subscriber.run_id, error))

    async def _give_back(self) -> None:
        """Make results of the runs that still wait for people. Those that were decided continue, and are checked again."""
        aside = dict(self._aside)
        try:
            waiting = await self._cluster.undecided([subscriber.run_id for subscriber in aside])
        except AgentRaftError:  # unknown; they waited at the last check
            waiting = {subscriber.run_id for subscriber in aside}
        for subscriber, outcome in aside.items():
            if subscriber.run_id in waiting and self._aside.get(subscriber) is outcome:
                del self._aside[subscriber]
                self._cluster.forget(subscriber)
                await self._end_with_actions(subscriber, outcome)
        self._decided = len(self._aside)
        if self._aside:
            await asyncio.sleep(_LOOK_S)

    def _end(self, result: RunResult) -> None:
        self._ended.put(result)
        if self._wake is not None:
            self._wake()

    # --- iteration --------------------------------------------------------------------------------------------------

    def _look_aside(self, *, is_idle: bool) -> None:
        """Return runs that wait for people, if nothing else runs or too many of them wait."""
        is_due = (is_idle and not self._busy) or len(self._aside) >= _ASIDE_MAX
        is_looking = self._looking is not None and not self._looking.done()
        if self._aside and is_due and not is_looking and not self._cluster.is_closed:
            self._looking = self._cluster.background.start(self._give_back())

    def _count(self, result: RunResult) -> RunResult:
        self._under_way -= 1
        self._tally.note(result)
        self._tell()
        return result

    def _tell(self, *, last: bool = False) -> None:
        if self._report is None:
            return
        aside = max(0, len(self._aside) - self._decided)
        progress = self._tally.progress(self._under_way - aside, aside)
        if isinstance(self._report, ProgressLine) and last:
            self._report.end(progress)
        elif last or time.monotonic() - self._reported_at >= _TELL_S:
            self._reported_at = time.monotonic()
            self._report(progress)


async def _each(tasks: Iterable[Any]) -> AsyncIterator[Any]:
    for task in tasks:
        yield task
