"""Runs in the process of a command: one store, one coordinator per pipeline, a limited number of
runs at a time, and a clean stop at Ctrl-C.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import signal
from collections.abc import Callable, Iterator, Sequence
from types import TracebackType
from typing import NamedTuple, Self

from agentraft_ray._api import coordinator_of
from agentraft_ray._identity import check_run_id
from agentraft_ray._runtime.compiled_pipeline import RunSettings
from agentraft_ray._runtime.window import OnWaiting, RunWindow, undecided
from agentraft_ray.client._coordinator import Coordinator, follow_item
from agentraft_ray.cluster._pipeline_references import (
    PipelineReference,
    keep,
    load_reference,
    reference_of_run,
)
from agentraft_ray.cluster._settings import ClusterSettings
from agentraft_ray.cluster._stores import cipher_of, store_of
from agentraft_ray.errors import AgentRaftError
from agentraft_ray.events import Event
from agentraft_ray.limits import Budget
from agentraft_ray.pipeline import Task
from agentraft_ray.result import RunResult

__all__ = ["LocalDriver", "RetryOptions"]

_log = logging.getLogger("agentraft_ray")

_SIGNALS = (signal.SIGINT, signal.SIGTERM)


class RetryOptions(NamedTuple):
    """How a run is tried again; see `Coordinator.retry`."""

    budget: Budget | None
    by: str
    fresh: bool = False


class LocalDriver:
    """An async context: inside, runs are driven; the first Ctrl-C or SIGTERM puts all of them
    aside, the second one ends the process.
    """

    def __init__(
        self, place: ClusterSettings, settings: RunSettings, hook: Callable[[Event], None] | None
    ) -> None:
        self._store = store_of(place)
        self._cipher = cipher_of(place)
        self._lease_ttl_s = place.lease_ttl_s
        self._settings = settings
        self._hook = hook
        self._coordinators: dict[bytes, Coordinator] = {}
        self._named: Coordinator | None = None
        self._ending: asyncio.Task[None] | None = None
        self._interrupt = asyncio.Event()

    async def __aenter__(self) -> Self:
        loop = asyncio.get_running_loop()
        for number in _SIGNALS:
            loop.add_signal_handler(number, self._interrupted)
        await self._store.open()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if self._ending is not None:
            await self._ending
        await self._drain()
        await self._store.close()
        for number in _SIGNALS:
            asyncio.get_running_loop().remove_signal_handler(number)

    async def drive(
        self, what: Task | str, pipeline: str, verifier: str, again: RetryOptions | None = None
    ) -> RunResult:
        """Run a task with the named pipeline, or resume a run by its id: with that pipeline, or
        with the one that the store has recorded.

        `again`: that run has failed, and is tried again.
        """
        coordinator = await self._coordinator_for(what, pipeline, verifier)
        if again is not None and not isinstance(what, Task):
            return await coordinator.retry(what, **again._asdict())
        return await follow_item(coordinator, what, None)

    async def _coordinator_for(self, what: Task | str, pipeline: str, verifier: str) -> Coordinator:
        check_run_id(what.id if isinstance(what, Task) else what)
        if pipeline or isinstance(what, Task):
            return await self.named(pipeline, verifier)
        return self._coordinator(await reference_of_run(self._store, self._cipher, what, _served()))

    @property
    def is_interrupted(self) -> bool:
        """Whether it was interrupted."""
        return self._interrupt.is_set()

    async def drive_all(
        self, wanted: Sequence[Task | str], pipeline: str, verifier: str
    ) -> list[RunResult]:
        """`drive` several runs in turn. Return their results, with the runs that wait for a human
        last.
        """

        async def follow(what: Task | str, on_waiting: OnWaiting) -> RunResult:
            return await follow_item(
                await self._coordinator_for(what, pipeline, verifier), what, on_waiting
            )

        window = RunWindow(follow, lambda run_ids: undecided(self._store, run_ids), 1)
        return [
            result
            async for result in window.results(
                itertools.takewhile(lambda _: not self.is_interrupted, wanted)
            )
        ]

    async def named(self, pipeline: str, verifier: str) -> Coordinator:
        """The coordinator of the named pipeline. Raises InvalidConfig, InvalidPipeline,
        VerifierUnavailable.
        """
        if self._named is None:
            found = load_reference(pipeline, verifier, self._settings)
            self._named = self._coordinator(found)
            await keep(self._store, found)
        return self._named

    def _coordinator(self, found: PipelineReference) -> Coordinator:
        known = self._coordinators.get(found.fingerprint)
        if known is None:
            known = self._coordinators[found.fingerprint] = coordinator_of(
                found.compiled, self._store, self._cipher, self._hook, lease_ttl_s=self._lease_ttl_s
            )
        return known

    def _interrupted(self) -> None:
        if self._interrupt.is_set():
            for number in _SIGNALS:
                asyncio.get_running_loop().remove_signal_handler(number)
            signal.raise_signal(signal.SIGINT)
        self._interrupt.set()
        self._ending = asyncio.create_task(self._drain(), name="putting runs aside")

    async def _drain(self) -> None:
        await asyncio.gather(*(coordinator.close() for coordinator in self._coordinators.values()))


def _served() -> Iterator[PipelineReference]:
    """The pipelines that the settings of a server name, as far as they can be imported here."""
    from agentraft_ray.cluster._settings import made  # noqa: PLC0415
    from agentraft_ray.serve.settings import ServeSettings  # noqa: PLC0415 - only where the store does not know a pipeline

    for name, one in made(ServeSettings).pipelines.items():
        try:
            yield load_reference(one.path, one.verifier, one.run_settings())
        except AgentRaftError as error:
            _log.warning("pipeline %s of [serve.pipelines] cannot be loaded: %s", name, error)
