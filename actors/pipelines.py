"""The pipelines of a coordinator: registered by clients or read from the store, and loaded by
workers before a run starts.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from itertools import chain
from typing import Protocol, TypeVar
from weakref import WeakValueDictionary

from agentraft_ray._blocking import runtime_threads
from agentraft_ray._protocol.plan import Plan
from agentraft_ray._runtime.compiled_pipeline import HostedPipeline
from agentraft_ray._runtime.definitions import Definition, definition_in, document_name
from agentraft_ray._runtime.run_log import changed_between
from agentraft_ray.actors.definitions import load_compiled
from agentraft_ray.actors.rpc.messages import Loaded, decode
from agentraft_ray.actors.rpc.names import group_of
from agentraft_ray.actors.rpc.peer import Peer, PeerLost
from agentraft_ray.actors.rpc.timings import Timings
from agentraft_ray.checkpoint.base import RunStore
from agentraft_ray.errors import AgentRaftError, FingerprintMismatch, StoreUnavailable

__all__ = ["LoadedPipeline", "LoadedPipelines", "forget_oldest", "load_at_workers"]


class LoadedPipeline(HostedPipeline):
    """A definition as this process hosts it, with the group of workers of each step of its block."""

    def __init__(self, definition: bytes) -> None:
        """Raises what loading the definition raises."""
        super().__init__(load_compiled(definition))
        self.definition = definition
        self.groups = tuple(
            group_of(step.num_cpus, step.num_gpus, dict(step.resources or {}), step.isolate)
            for step in self.compiled.pipeline.block
        )
        self.isolated = tuple(bool(step.isolate) for step in self.compiled.pipeline.block)


async def load_at_workers(
    hosted: LoadedPipeline, workers_of: Callable[[str], Sequence[Peer]], timings: Timings
) -> Loaded:
    """Load the pipeline on one worker of each of its groups; its identity, or what is wrong. Raises
    StoreUnavailable.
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
    """Load a pipeline on the first worker of a group that answers. If all are restarting, wait for
    one.
    """
    deadline = time.monotonic() + timings.load_wait_s
    while True:
        workers = workers_of(group)
        if not workers:  # its steps wait until there are some
            return Loaded(hosted.identity)
        try:
            name, loaded = await _first_answer(hosted, workers, timings.stall_s)
        except PeerLost as lost:
            if time.monotonic() >= deadline:
                why = (
                    f"no worker of group {group!r} answers, so it is unknown whether they can "
                    f"load the pipeline: {lost}"
                )
                raise StoreUnavailable(why) from None
            await asyncio.sleep(timings.tick_s)
            continue
        if not loaded.error and loaded.identity != hosted.identity:
            why = (
                f"worker {name} imports another pipeline under that name than this program has; "
                "its files differ"
            )
            return Loaded(loaded.identity, "FingerprintMismatch", why)
        return loaded


async def _first_answer(
    hosted: LoadedPipeline, workers: Sequence[Peer], stall_s: float
) -> tuple[str, Loaded]:
    """Who was the first to load a pipeline, and what came of it. The next worker is asked as well
    when the last one has said nothing for `stall_s`: a step may block it. Raises PeerLost where all
    are gone.
    """
    asked: dict[asyncio.Task[bytes], str] = {}
    left = list(workers)
    try:
        while True:
            if left:
                worker = left.pop(0)
                asked[asyncio.ensure_future(worker.call("load", hosted.definition))] = worker.name
            done, _ = await asyncio.wait(
                asked, timeout=stall_s if left else None, return_when=asyncio.FIRST_COMPLETED
            )
            for call in done:
                name = asked.pop(call)
                try:
                    return name, decode(call.result(), Loaded)
                except PeerLost:
                    if not asked and not left:
                        raise
    finally:
        for call in asked:
            call.cancel()


class _Loaded(Protocol):
    @property
    def definition(self) -> bytes: ...


T = TypeVar("T", bound=_Loaded)


def forget_oldest(loaded: dict[bytes, T], max_count: int, max_bytes: int) -> list[bytes]:
    """Remove the oldest loaded ones until no more than this is left, but never the last one;
    returns their keys.
    """
    size = sum(len(one.definition) for one in loaded.values())
    gone: list[bytes] = []
    for key in list(loaded)[:-1]:
        if len(loaded) <= max_count and size <= max_bytes:
            break
        size -= len(loaded.pop(key).definition)
        gone.append(key)
    return gone


PIPELINES_MAX = 1_000  # that are kept without a run
PIPELINES_BYTES_MAX = 256 * 1024 * 1024  # their definitions together


class LoadedPipelines:
    """Identity -> compiled pipeline. One that travels by path is also stored, so that another
    process or cluster can resume its runs.

    A pipeline is kept while a run uses it, and while it is among the most recently used ones,
    within the limits above.
    """

    def __init__(self, store: RunStore) -> None:
        self._store = store
        self._known: WeakValueDictionary[bytes, LoadedPipeline] = WeakValueDictionary()
        self._recent: dict[bytes, LoadedPipeline] = {}  # the one that was used last comes last
        self.on_loaded: Callable[[LoadedPipeline], None] = _nothing

    def use(self, identity: bytes) -> LoadedPipeline | None:
        """A pipeline that is loaded here, for a new run."""
        found = self._known.get(identity)
        return None if found is None else self._used(found)

    def latest(self, fingerprint: bytes) -> LoadedPipeline | None:
        """Of the pipelines with this fingerprint that are loaded here, the one that was used last."""
        known = chain(reversed(self._recent.values()), list(self._known.values()))
        return next((hosted for hosted in known if hosted.fingerprint == fingerprint), None)

    def definition(self, identity: bytes) -> bytes | None:
        """The encoded definition of a pipeline that is loaded here."""
        found = self._known.get(identity)
        return None if found is None else found.definition

    async def load(self, definition: bytes) -> LoadedPipeline:
        """Load a definition, and keep nothing of it yet. Raises what loading it raises."""
        hosted = await runtime_threads.run(LoadedPipeline, definition)
        return self._known.get(hosted.identity, hosted)

    async def keep(self, hosted: LoadedPipeline) -> None:
        """Host a pipeline from now on. Raises StoreError."""
        if hosted.identity not in self._known and _decoded(hosted.definition).is_by_path:
            await self._store.put_document(document_name(hosted.fingerprint), hosted.definition)
        self._add(hosted)

    async def find(self, admitted: Plan) -> LoadedPipeline:
        """The pipeline for a run of which only the log is known: the latest one with the plan it
        was `admitted` with, from the store if need be.

        Raises FingerprintMismatch if it is unknown here, or its path leads to another pipeline.
        """
        fingerprint = admitted.fingerprint
        found = self.latest(fingerprint)
        if found is not None:
            return found
        definition = await definition_in(self._store, admitted)
        if definition is None:
            raise FingerprintMismatch(
                "its pipeline travelled by value and is no longer known here; submit the run "
                "again from a program that has the pipeline, or put that into a module and name "
                "it by 'package.module:attribute'"
            )
        path = _decoded(definition).pipeline
        try:
            hosted = await runtime_threads.run(LoadedPipeline, definition)
        except AgentRaftError:
            raise
        except Exception as error:
            raise FingerprintMismatch(
                f"its pipeline {path!r} cannot be loaded here: {type(error).__name__}: {error}"
            ) from error
        if hosted.fingerprint != fingerprint:
            changed = changed_between(admitted, hosted.plan)
            raise FingerprintMismatch(
                f"{path!r} has changed since the run was admitted: {changed}; restore it, or fork "
                "the run"
            )
        return self._add(hosted)

    def _add(self, hosted: LoadedPipeline) -> LoadedPipeline:
        known = self._known.get(hosted.identity)
        if known is None:  # else two who needed it have loaded it at the same time
            self.on_loaded(hosted)
            known = self._known[hosted.identity] = hosted
        return self._used(known)

    def _used(self, hosted: LoadedPipeline) -> LoadedPipeline:
        is_new = self._recent.pop(hosted.identity, None) is None
        self._recent[hosted.identity] = hosted
        if is_new:
            forget_oldest(self._recent, PIPELINES_MAX, PIPELINES_BYTES_MAX)
        return hosted


def _nothing(hosted: LoadedPipeline) -> None:
    """The default hook: does nothing."""


def _decoded(definition: bytes) -> Definition:
    decoded: Definition = decode(definition, Definition)
    return decoded
