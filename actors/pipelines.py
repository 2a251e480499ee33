"""The pipelines that a coordinator has loaded.

Pipelines are registered by clients or read from the store. Workers load them before a run starts.

A run that is restored after a crash prefers the code that was submitted last with its own
fingerprint and checks. If there is none, it uses a later release.

A pipeline that is sent by value needs no new deployment. Waiting runs go to the release that has
called `Coordinator.resume_all` last. If that release rejects a run, the run continues with its own
code, provided that the deployment still has that code.
"""

import asyncio
from collections.abc import Callable, Sequence
from itertools import chain
from typing import Protocol
from weakref import WeakValueDictionary

from agentraft_ray._core.compiler.compiled_pipeline import HostedPipeline
from agentraft_ray._core.engine.definitions import read_definition, store_definition
from agentraft_ray._core.engine.recovery import find_pipeline
from agentraft_ray._core.protocol.state.releases import find_refusal
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.retries import retry
from agentraft_ray.actors.definitions import PickledDefinition, load_compiled
from agentraft_ray.actors.rpc.messages import Loaded, decode, encode
from agentraft_ray.actors.rpc.names import group_of
from agentraft_ray.actors.rpc.peer import Peer, PeerLost
from agentraft_ray.actors.rpc.timings import Timings
from agentraft_ray.checkpoint._run_store import RunStore
from agentraft_ray.errors import (
    AgentRaftError,
    FingerprintMismatch,
    InvalidConfig,
    StoreUnavailable,
)


class LoadedPipeline(HostedPipeline):
    """A pipeline loaded in this process, with the worker group of each step."""

    is_remote = True

    def __init__(self, definition: bytes) -> None:
        """Load and compile an encoded definition, propagating any error."""
        super().__init__(load_compiled(definition))
        self.definition = definition
        self.groups = tuple(map(group_of, self.compiled.pipeline.block))
        self.isolated = tuple(bool(step.isolate) for step in self.compiled.pipeline.block)


async def load_at_workers(
    hosted: LoadedPipeline, workers_of: Callable[[str], Sequence[Peer]], timings: Timings
) -> Loaded:
    """Load the pipeline on one worker of each group that it uses.

    Returns:
        The pipeline's identity, or the first error.

    Raises:
        StoreUnavailable: No worker of a group responds in time.
    """
    for group in sorted(set(hosted.groups)):
        loaded = await _load_at_one(group, hosted, workers_of, timings)
        if loaded.error:
            return loaded
    return Loaded(hosted.identity)


async def _load_at_one(
    group: str,
    hosted: LoadedPipeline,
    workers_of: Callable[[str], Sequence[Peer]],
    timings: Timings,
) -> Loaded:
    """Load a pipeline on the first worker of a group that responds.

    If all workers are restarting, wait for one.
    """

    async def load() -> Loaded:
        workers = workers_of(group)
        if not workers:  # The group's steps wait until it has workers.
            return Loaded(hosted.identity)
        name, loaded = await _first_response(hosted, workers, timings.stall_s)
        if not loaded.error and loaded.identity != hosted.identity:
            why = (
                f"Worker {name} imports a different pipeline under this name than the submitting "
                "program does. Deploy the same source files to every machine."
            )
            return Loaded(loaded.identity, "FingerprintMismatch", why)
        return loaded

    try:
        return await retry(
            load, retry_on=PeerLost, delays_s=[timings.tick_s], timeout_s=timings.load_wait_s
        )
    except PeerLost as lost:
        raise StoreUnavailable(
            f"Cannot check that the pipeline loads, because no worker of group {group!r} "
            f"responds: {lost}"
        ) from None


async def _first_response(
    hosted: LoadedPipeline, workers: Sequence[Peer], stall_s: float
) -> tuple[str, Loaded]:
    """Return the name of the first worker to load the pipeline, and its result.

    A step may be blocking a worker, so the next worker is also tried after `stall_s` seconds
    without a response.

    Raises:
        PeerLost: All workers are gone.
    """
    calls: dict[asyncio.Task[bytes], str] = {}
    left = list(workers)
    try:
        while True:
            if left:
                worker = left.pop(0)
                calls[asyncio.ensure_future(worker.call("load", hosted.definition))] = worker.name
            done, _ = await asyncio.wait(
                calls, timeout=stall_s if left else None, return_when=asyncio.FIRST_COMPLETED
            )
            for call in done:
                name = calls.pop(call)
                try:
                    return name, decode(call.result(), Loaded)
                except PeerLost:
                    if not calls and not left:
                        raise
    finally:
        for call in calls:
            call.cancel()


class _Loaded(Protocol):
    @property
    def definition(self) -> bytes: ...


def forget_oldest[T: _Loaded](
    loaded: dict[bytes, T], max_count: int, max_bytes: int
) -> list[bytes]:
    """Evict the oldest pipelines from `loaded` until the limits are met, and return their keys.

    The newest entry is never evicted.
    """
    size = sum(len(pipeline.definition) for pipeline in loaded.values())
    gone: list[bytes] = []
    for key in list(loaded)[:-1]:
        if len(loaded) <= max_count and size <= max_bytes:
            break
        size -= len(loaded.pop(key).definition)
        gone.append(key)
    return gone


MAX_PIPELINES = 1_000  # Pipelines kept loaded without an active run.
MAX_PIPELINES_BYTES = 256 * 1024 * 1024  # The total size of their definitions.


class LoadedPipelines:
    """A cache of compiled pipelines, keyed by identity.

    A pipeline that has an import path is also saved in the store, so that another process or
    cluster can resume its runs. A pipeline stays loaded while a run uses it or while it is among
    the most recently used.
    """

    def __init__(self, store: RunStore) -> None:
        self._store = store
        self._known: WeakValueDictionary[bytes, LoadedPipeline] = WeakValueDictionary()
        self._recent: dict[bytes, LoadedPipeline] = {}  # Least recently used first.
        self.on_loaded: Callable[[LoadedPipeline], None] = _ignore_loaded

    def use(self, identity: bytes) -> LoadedPipeline | None:
        """Return a loaded pipeline and mark it as recently used, or None if it is not loaded."""
        found = self._known.get(identity)
        return None if found is None else self._mark_used(found)

    def latest(self, state: RunState) -> LoadedPipeline | None:
        """Return the most recently used pipeline that can continue a run, or None.

        A pipeline with the run's own steps and checks is preferred.
        """
        known = chain(reversed(self._recent.values()), list(self._known.values()))
        return find_pipeline(state, known)

    def definition(self, identity: bytes) -> bytes | None:
        """Return the encoded definition of a loaded pipeline, or None if it is not loaded."""
        found = self._known.get(identity)
        return None if found is None else found.definition

    async def load(self, definition: bytes) -> LoadedPipeline:
        """Load a definition without caching or storing it, propagating any error."""
        hosted = await runtime_threads.run(LoadedPipeline, definition)
        return self._known.get(hosted.identity, hosted)

    async def keep(self, hosted: LoadedPipeline) -> None:
        """Cache a pipeline, and save its definition in the store if it has an import path.

        Raises:
            StoreError: The definition could not be saved.
        """
        if (
            hosted.identity not in self._known
            and not decode(hosted.definition, PickledDefinition).value
        ):
            await store_definition(self._store, hosted.plan.definition_id, hosted.definition)
        self._add(hosted)

    async def find(self, state: RunState) -> LoadedPipeline:
        """Return a pipeline that can continue a run, with the run's own checks if possible.

        The run's definition is read from the store unless such a pipeline is loaded.

        Raises:
            FingerprintMismatch: The pipeline is unknown, cannot be loaded, or has changed.
        """
        found = self.latest(state)
        if found is not None and found.plan.definition_id == state.submitted_plan.definition_id:
            return found
        try:
            return await self._load_from_store(state)
        except FingerprintMismatch, InvalidConfig:
            if found is None:
                raise
            return found

    async def _load_from_store(self, state: RunState) -> LoadedPipeline:
        definition = await read_definition(self._store, state.submitted_plan.definition_id)
        if definition is None:
            raise FingerprintMismatch(
                "The run's pipeline has no import path and is no longer loaded on the cluster. "
                "Submit the run again from a program that has the pipeline, or move the pipeline "
                "into a module and refer to it as 'package.module:attribute'.",
                run_id=state.run_id,
            )
        path = definition.pipeline
        try:
            hosted = await runtime_threads.run(LoadedPipeline, encode(definition))
        except AgentRaftError:
            raise
        except Exception as error:
            raise FingerprintMismatch(
                f"The run's pipeline {path!r} cannot be loaded on the cluster: "
                f"{type(error).__name__}: {error}",
                run_id=state.run_id,
            ) from error
        if refusal := find_refusal(state, hosted.plan, is_requested=False):
            raise refusal.as_error(state.run_id, path)
        return self._add(hosted)

    def _add(self, hosted: LoadedPipeline) -> LoadedPipeline:
        known = self._known.get(hosted.identity)
        # If the pipeline is known by now, a concurrent call has already loaded it.
        if known is None:
            self.on_loaded(hosted)
            known = self._known[hosted.identity] = hosted
        return self._mark_used(known)

    def _mark_used(self, hosted: LoadedPipeline) -> LoadedPipeline:
        is_new = self._recent.pop(hosted.identity, None) is None
        self._recent[hosted.identity] = hosted
        if is_new:
            forget_oldest(self._recent, MAX_PIPELINES, MAX_PIPELINES_BYTES)
        return hosted


def _ignore_loaded(hosted: LoadedPipeline) -> None:
    """Do nothing. This is the default `on_loaded` hook."""
