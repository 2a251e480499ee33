"""Runs in the process of a command: one store, one coordinator per pipeline, a limited number of runs at a time, and a clean stop at
Ctrl-C."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from types import TracebackType
from typing import NamedTuple, Protocol, Self

from agentraft_ray.api import coordinator_of
from agentraft_ray.client.coordinator import Coordinator
from agentraft_ray.client.subscriptions import undecided
from agentraft_ray.cluster.pipeline_references import PipelineReference, keep, load_reference, reference_of_run
from agentraft_ray.cluster.progress import ProgressLine, Tally
from agentraft_ray.cluster.settings import ClusterSettings
from agentraft_ray.cluster.stores import cipher_of, store_of
from agentraft_ray.errors import AgentRaftError, StoreError
from agentraft_ray.events import Event
from agentraft_ray.identity import check_run_id
from agentraft_ray.limits import Budget, Limits
from agentraft_ray.pipeline import Task
from agentraft_ray.protocol.records import needs_people
from agentraft_ray.result import RunResult
from agentraft_ray.runtime.compiled_pipeline import RunSettings

__all__ = ["Batch", "LocalDriver", "RetryOptions", "refused"]

_log = logging.getLogger("agentraft_ray")

_SIGNALS = (signal.SIGINT, signal.SIGTERM)


class RetryOptions(NamedTuple):
    """How a run is tried again; see `Coordinator.retry`."""

    budget: Budget | None
    by: str
    fresh: bool = False


class LocalDriver:
    """An async context: inside, runs are driven; the first Ctrl-C or SIGTERM puts all of them aside, the second one ends the process."""

    def __init__(self, place: ClusterSettings, settings: RunSettings, hook: Callable[[Event], None] | None) -> None:
        self._store = store_of(place)
        self._cipher = cipher_of(place)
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

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        if self._ending is not None:
            await self._ending
        await self._drain()
        await self._store.close()
        for number in _SIGNALS:
            asyncio.get_running_loop().remove_signal_handler(number)

    async def drive(self, what: Task | str, pipeline: str, verifier: str, again: RetryOptions | None = None) -> RunResult:
        """Run a task with the named pipeline, or resume a run by its id: with that pipeline, or with the one that the store has recorded.

        `again`: that run has failed, and is tried again."""
        if isinstance(what, Task):
            check_run_id(what.id)
            return await (await self.named(pipeline, verifier)).run(what)
        check_run_id(what)
        if pipeline:
            coordinator = await self.named(pipeline, verifier)
        else:
            coordinator = self._coordinator(await reference_of_run(self._store, self._cipher, what, _served()))
        return await (coordinator.resume(what) if again is None else coordinator.retry(what, **again._asdict()))

    @property
    def is_interrupted(self) -> bool:
        """Whether it was interrupted."""
        return self._interrupt.is_set()

    async def pause(self, seconds: float) -> None:
        """Sleep, or return earlier at an interrupt."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._interrupt.wait(), seconds)

    async def undecided(self, run_ids: Sequence[str]) -> set[str]:
        """The waiting runs among these that have no decision yet. Raises StoreError."""
        return await undecided(self._store, run_ids)

    async def named(self, pipeline: str, verifier: str) -> Coordinator:
        """The coordinator of the named pipeline. Raises InvalidConfig, InvalidPipeline, VerifierUnavailable."""
        if self._named is None:
            found = load_reference(pipeline, verifier, self._settings)
            self._named = self._coordinator(found)
            await keep(self._store, found)
        return self._named

    def _coordinator(self, found: PipelineReference) -> Coordinator:
        known = self._coordinators.get(found.fingerprint)
        if known is None:
            known = self._coordinators[found.fingerprint] = coordinator_of(found.compiled, self._store, self._cipher, self._hook)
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
    from agentraft_ray.cluster.settings import made  # noqa: PLC0415
    from agentraft_ray.serve.settings import ServeSettings  # noqa: PLC0415 - only where the store does not know a pipeline

    for name, one in made(ServeSettings).pipelines.items():
        try:
            yield load_reference(one.path, one.verifier, one.run_settings())
        except AgentRaftError as error:
            _log.warning("pipeline %s of [serve.pipelines] cannot be loaded: %s", name, error)


_PAUSE_S_MIN = 0.5  # before a run resumes whose wait is over


class Named(Protocol):
    """Which pipeline drives the runs; "" where the store knows it."""

    pipeline: str
    verifier: str


class Batch:
    """Drives runs until each has ended or waits for a person; those that wait come last. Tasks are run, ids are resumed."""

    def __init__(self, driving: LocalDriver, named: Named, max_concurrency: int, line: ProgressLine | None, total: int) -> None:
        self._driving = driving
        self._named = named
        self._room = asyncio.Semaphore(max_concurrency)
        self._line = line
        self._tally = Tally(total)
        self._busy = 0
        self._ended: list[RunResult] = []
        self._aside: list[RunResult] = []  # they wait for people

    async def run(self, wanted: Sequence[Task | str]) -> list[RunResult]:
        """The results, in the order in which runs end."""
        while wanted:
            await asyncio.gather(*map(self._one, wanted))
            wanted = await self._decided()
        if self._line is not None:
            self._line.end(self._tally.progress(0, len(self._aside)))
        return self._ended + self._aside

    async def _one(self, what: Task | str) -> None:
        async with self._room:
            if self._driving.is_interrupted:
                return
            self._busy += 1
            result = await self._drive(what)
            self._busy -= 1
        if result.is_parked:
            self._aside.append(result)
        else:
            self._ended.append(result)
            self._tally.note(result)
        if self._line is not None:
            self._line(self._tally.progress(self._busy, len(self._aside)))

    async def _drive(self, what: Task | str) -> RunResult:
        """Also past what a run waits for that passes by itself."""
        while True:
            try:
                result = await self._driving.drive(what, self._named.pipeline, self._named.verifier)
            except AgentRaftError as error:
                return refused(what, error)
            if not result.is_parked or needs_people(result.waits, result.resume_at):
                return result
            wait_s = Limits().verifier_park_retry_s if result.resume_at is None else result.resume_at - time.time()
            await self._driving.pause(max(_PAUSE_S_MIN, wait_s))
            if self._driving.is_interrupted:
                return result
            what = result.run_id

    async def _decided(self) -> list[str]:
        """Suspended runs that were decided meanwhile: they resume."""
        if self._driving.is_interrupted or not self._aside:
            return []
        try:
            waiting = await self._driving.undecided([result.run_id for result in self._aside])
        except StoreError:  # the results are there all the same
            return []
        decided = [result.run_id for result in self._aside if result.run_id not in waiting]
        self._aside = [result for result in self._aside if result.run_id in waiting]
        return decided


def refused(what: Task | str, error: AgentRaftError) -> RunResult:
    """The result of one of several runs that could not start or resume: the others continue."""
    kind, run_id = type(error).__name__, what.id if isinstance(what, Task) else what
    return RunResult(run_id, success=False, status="failed", error=f"{kind}: {error}", error_kind=kind)
