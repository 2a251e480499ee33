"""An event loop in virtual time. Equal seeds give equal schedules, and waiting costs no real time."""

from __future__ import annotations

import asyncio
import itertools
import logging
import random
import selectors
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest.mock import patch

from agentraft_ray.runtime.loop_watchdog import WatchedLoop

__all__ = ["Clock", "VirtualLoop", "virtual_environment"]

_EPOCH_S = 1_000_000.0
_ITERATION_S = 1e-6  # time also passes while code runs
_CLEANUP_ROUNDS = 100


class Clock:
    """The time of one simulation, in seconds."""

    def __init__(self) -> None:
        self.now = _EPOCH_S

    def __call__(self) -> float:
        return self.now

    @property
    def elapsed_s(self) -> float:
        """The time since the start of the simulation."""
        return self.now - _EPOCH_S


@contextmanager
def virtual_environment(clock: Clock, seed: int) -> Iterator[None]:
    """Replace the clocks and sources of randomness that the product uses, and silence its log."""
    rng, numbers = random.Random(f"environment {seed}"), itertools.count(1)
    with ExitStack() as stack:
        for name in ("time", "monotonic", "perf_counter"):
            stack.enter_context(patch.object(time, name, clock))
        stack.enter_context(patch.object(random, "uniform", rng.uniform))
        stack.enter_context(patch.object(uuid, "uuid4", lambda: uuid.UUID(int=next(numbers) << 80)))
        stack.enter_context(patch.object(WatchedLoop, "watch", lambda _: None))  # it starts a thread
        stack.callback(logging.disable, logging.root.manager.disable)
        logging.disable(logging.CRITICAL)
        yield


class _Selector(selectors.SelectSelector):
    def __init__(self, clock: Clock) -> None:
        super().__init__()
        self._clock = clock

    def select(self, timeout: float | None = None) -> list[Any]:
        if timeout is None:
            raise RuntimeError("all tasks wait, and no timer is set")
        self._clock.now += max(timeout, _ITERATION_S)
        return []


class _Numbered:
    """Hashes by creation order instead of by address, so that sets of futures have a reproducible order."""

    number = 0

    def __init__(self, *args: Any, loop: VirtualLoop, **kwargs: Any) -> None:
        self.number = next(loop.numbers)
        super().__init__(*args, loop=loop, **kwargs)

    def __hash__(self) -> int:
        return self.number


class _Future(_Numbered, asyncio.Future[Any]):
    pass


class _Task(_Numbered, asyncio.Task[Any]):
    pass


class VirtualLoop(asyncio.SelectorEventLoop):
    """The event loop of one simulated process. It starts no threads."""

    def __init__(self, clock: Clock) -> None:
        super().__init__(_Selector(clock))
        self.numbers = itertools.count()
        self._clock = clock
        self._tasks: set[asyncio.Task[Any]] = set()

    def time(self) -> float:
        return self._clock.now

    def create_future(self) -> asyncio.Future[Any]:
        return _Future(loop=self)

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        task = _Task(coro, loop=self, **options)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        future = self.create_future()
        future.set_result(func(*args))
        return future

    def discard(self) -> None:
        """Unwind all tasks and close the loop. The garbage collector would run their `finally` blocks in a later simulation."""
        now = self._clock.now
        self.set_exception_handler(lambda *_: None)
        for _ in range(_CLEANUP_ROUNDS):
            if not self._tasks:
                break
            for task in list(self._tasks):
                task.cancel()
            self.call_soon(self.stop)
            self.run_forever()
        for task in list(self._tasks):  # a pool replaces its cancelled tasks
            task.get_coro().close()
        self._clock.now = now
        self.close()
