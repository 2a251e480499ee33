"""The coordinator of a program that has chosen no store."""

import datetime as dt
import functools
import inspect
import threading
from collections.abc import Callable
from typing import Any

from agentraft_ray._util.in_evaluation import in_evaluation
from agentraft_ray.batch._batch import Batch
from agentraft_ray.checkpoint._default_store import DefaultStore
from agentraft_ray.coordinator._coordinator import Coordinator


def _in_store_of_run[Method: Callable[..., Any]](method: Method) -> Method:
    """Let a method of `Coordinator` use the store that has the run in its first argument."""

    @functools.wraps(method)
    def call(self: DefaultCoordinator, run_id: str, *args: Any, **kwargs: Any) -> Any:
        return method(self._holder_of(run_id), run_id, *args, **kwargs)

    if inspect.iscoroutinefunction(method):
        inspect.markcoroutinefunction(call)
    return call  # type: ignore[return-value]


class DefaultCoordinator(Coordinator):
    """A coordinator that uses memory until its first named batch, and then the embedded store.

    A batch's name promises that a second start continues it, which memory cannot do. The whole
    coordinator changes its store, so that its client, audits and decisions find the batch's rows.
    Earlier runs stay in memory, where the methods that take a run's id still find them.

    Args:
        in_memory: A coordinator on a `DefaultStore`.
        open_embedded: Returns a coordinator with the same settings on the embedded store.
    """

    def __init__(self, in_memory: Coordinator, open_embedded: Callable[[], Coordinator]) -> None:
        vars(self).update(vars(in_memory))
        assert isinstance(in_memory.client.store, DefaultStore)
        self._memory = in_memory.client.store
        self._in_memory = in_memory
        self._open_embedded = open_embedded
        self._memory_batches: set[str] = set()  # Mostly trials and collected samples.
        self._lock = threading.Lock()

    @property
    def _is_in_memory(self) -> bool:
        return self.client.store is self._memory

    def _holder_of(self, run_id: str) -> Coordinator:
        is_earlier = not self._is_in_memory and self._memory.holds(run_id)
        return self._in_memory if is_earlier else self

    def _host_of_batch(self, name: str, *, is_trial: bool) -> Coordinator:
        with self._lock:
            if self._is_in_memory:
                # An evaluated step must not store its stubbed effects as real ones.
                if is_trial or in_evaluation.get():
                    self._memory_batches.add(name)
                elif name not in self._memory_batches:
                    vars(self).update(vars(self._open_embedded()))
            return self._in_memory if name in self._memory_batches else self

    async def collect(
        self, name: str, *, since: dt.datetime, until: dt.datetime | None = None, sample: int = 300
    ) -> Batch:
        """Copy a sample of single runs to a batch in their store. See `Coordinator.collect`."""
        if self._is_in_memory:
            self._memory_batches.add(name)
        return await super().collect(name, since=since, until=until, sample=sample)

    async def close(self) -> None:
        """Close the coordinator in both stores. See `Coordinator.close`."""
        try:
            await super().close()
        finally:
            if not self._is_in_memory:
                await self._in_memory.close()

    _run_as = _in_store_of_run(Coordinator._run_as)
    _attach = _in_store_of_run(Coordinator._attach)
    _reopen = _in_store_of_run(Coordinator._reopen)
    _send = _in_store_of_run(Coordinator._send)
    _wake = _in_store_of_run(Coordinator._wake)
    resume = _in_store_of_run(Coordinator.resume)
    result = _in_store_of_run(Coordinator.result)
    has_ended = _in_store_of_run(Coordinator.has_ended)
    events = _in_store_of_run(Coordinator.events)
    follow = _in_store_of_run(Coordinator.follow)
    output = _in_store_of_run(Coordinator.output)
    disputes = _in_store_of_run(Coordinator.disputes)
    candidates = _in_store_of_run(Coordinator.candidates)
    correct = _in_store_of_run(Coordinator.correct)
    cancel = _in_store_of_run(Coordinator.cancel)
    fork = _in_store_of_run(Coordinator.fork)
