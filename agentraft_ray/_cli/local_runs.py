"""Execution of runs in the command's own process, with a clean shutdown on Ctrl-C."""

from __future__ import annotations

import asyncio
import itertools
import logging
import signal
from collections.abc import Callable, Iterator, Sequence
from types import TracebackType
from typing import NamedTuple, Self

from agentraft_ray._engine.window import OnWaiting, RunWindow, undecided
from agentraft_ray._settings import ClusterSettings, cipher_of, store_of
from agentraft_ray._util.identity import check_run_id
from agentraft_ray._worker.compiled_pipeline import RunSettings
from agentraft_ray.cluster._pipeline_references import (
    PipelineReference,
    keep,
    load_reference,
    reference_of_run,
)
from agentraft_ray.coordinator._coordinator import Coordinator, follow_item
from agentraft_ray.coordinator._notify.destinations import notifications_of
from agentraft_ray.coordinator._wrap import coordinator_of
from agentraft_ray.errors import AgentRaftError
from agentraft_ray.events import Event
from agentraft_ray.limits import Budget
from agentraft_ray.pipeline import Task
from agentraft_ray.result import RunResult

__all__ = ["LocalDriver", "RetryOptions"]

_log = logging.getLogger("agentraft_ray")

_SIGNALS = (signal.SIGINT, signal.SIGTERM)


class RetryOptions(NamedTuple):
    """The keyword arguments for `Coordinator.retry`."""

    budget: Budget | None
    by: str
    fresh: bool = False


class LocalDriver:
    """An async context manager that executes runs with one coordinator for each pipeline.

    The first Ctrl-C or SIGTERM suspends all runs, and the second ends the process.
    """

    def __init__(
        self,
        deployment: ClusterSettings,
        settings: RunSettings,
        hook: Callable[[Event], None] | None,
    ) -> None:
        self._store = store_of(deployment)
        self._cipher = cipher_of(deployment)
        self._lease_ttl_s = deployment.lease_ttl_s
        self._settings = settings
        self._notify = notifications_of(deployment).checked()
        self._hook = hook
        self._coordinators: dict[bytes, Coordinator] = {}
        self._named: Coordinator | None = None
        self._ending: asyncio.Task[None] | None = None
        self._interrupt = asyncio.Event()

    async def __aenter__(self) -> Self:
        loop = asyncio.get_running_loop()
        for number in _SIGNALS:
            loop.add_signal_handler(number, self._on_signal)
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
        self,
        item: Task | str,
        pipeline: str,
        verifier: str,
        retry_options: RetryOptions | None = None,
    ) -> RunResult:
        """Run a task, or resume a run by its id.

        If `pipeline` is empty, a resumed run uses the pipeline that the store has recorded. If
        `retry_options` is given, the failed run is retried with those options.
        """
        coordinator = await self._coordinator_for(item, pipeline, verifier)
        if retry_options is not None and not isinstance(item, Task):
            return await coordinator.retry(item, **retry_options._asdict())
        return await follow_item(coordinator, item, None)

    async def _coordinator_for(self, item: Task | str, pipeline: str, verifier: str) -> Coordinator:
        check_run_id(item.id if isinstance(item, Task) else item)
        if pipeline or isinstance(item, Task):
            return await self.named(pipeline, verifier)
        return self._coordinator(
            await reference_of_run(self._store, self._cipher, item, _configured_pipelines())
        )

    @property
    def is_interrupted(self) -> bool:
        """Whether Ctrl-C or SIGTERM has been received."""
        return self._interrupt.is_set()

    async def drive_all(
        self, requested: Sequence[Task | str], pipeline: str, verifier: str
    ) -> list[RunResult]:
        """Execute several runs one at a time, and return their results.

        Runs that are waiting for a human come last.
        """

        async def follow(item: Task | str, on_waiting: OnWaiting) -> RunResult:
            return await follow_item(
                await self._coordinator_for(item, pipeline, verifier), item, on_waiting
            )

        window = RunWindow(follow, lambda run_ids: undecided(self._store, run_ids), 1)
        return [
            result
            async for result in window.results(
                itertools.takewhile(lambda _: not self.is_interrupted, requested)
            )
        ]

    async def named(self, pipeline: str, verifier: str) -> Coordinator:
        """Return the coordinator for the pipeline that was given on the command line.

        Raises:
            InvalidConfig: The pipeline or verifier cannot be imported, or a setting is invalid.
            InvalidPipeline: The pipeline is invalid.
            VerifierUnavailable: The verifier cannot be created.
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
                found.compiled,
                self._store,
                self._cipher,
                self._hook,
                lease_ttl_s=self._lease_ttl_s,
                notify=self._notify,
            )
        return known

    def _on_signal(self) -> None:
        if self._interrupt.is_set():
            for number in _SIGNALS:
                asyncio.get_running_loop().remove_signal_handler(number)
            signal.raise_signal(signal.SIGINT)
        self._interrupt.set()
        self._ending = asyncio.create_task(self._drain(), name="suspending runs")

    async def _drain(self) -> None:
        await asyncio.gather(*(coordinator.close() for coordinator in self._coordinators.values()))


def _configured_pipelines() -> Iterator[PipelineReference]:
    """Yield the pipelines under [serve.pipelines] that can be imported in this process."""
    from agentraft_ray._settings import load_settings  # noqa: PLC0415
    from agentraft_ray.serve.settings import ServeSettings  # noqa: PLC0415 - slow import

    for name, pipeline_settings in load_settings(ServeSettings).pipelines.items():
        try:
            yield load_reference(
                pipeline_settings.path, pipeline_settings.verifier, pipeline_settings.run_settings()
            )
        except AgentRaftError as error:
            _log.warning("pipeline %s of [serve.pipelines] cannot be loaded: %s", name, error)
