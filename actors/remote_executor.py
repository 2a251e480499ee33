"""The executor of a cluster: calls of runs become requests to workers and verifiers, and replies become the protocol's events.

Also the pipelines that it executes: registered by clients or found in the store, and loaded by workers before runs begin.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Sequence
from itertools import chain
from typing import Protocol, TypeVar
from weakref import WeakValueDictionary

from agentraft_ray.actors.definitions import load_compiled
from agentraft_ray.actors.rpc.lines import Peer, PeerLost
from agentraft_ray.actors.rpc.messages import Answered, Loaded, Reply, StepRequest, VerdictRequest, decode
from agentraft_ray.actors.rpc.names import group_of
from agentraft_ray.actors.rpc.timings import Timings
from agentraft_ray.checkpoint.base import RunStore
from agentraft_ray.checkpoint.encryption import Cipher
from agentraft_ray.errors import AgentRaftError, FingerprintMismatch, StoreUnavailable
from agentraft_ray.protocol.messages import AnyEvent, RunStep, StepReturned, VerdictReturned, Verify, WorkerLost
from agentraft_ray.protocol.plan import Plan
from agentraft_ray.protocol.records import TaskRecord
from agentraft_ray.protocol.state import RunState
from agentraft_ray.runtime.compiled_pipeline import HostedPipeline
from agentraft_ray.runtime.definitions import Definition, definition_in, document_name
from agentraft_ray.runtime.run_log import changed_between
from agentraft_ray.runtime.scheduler import ActiveRun
from agentraft_ray.taxonomy import FREE, Cost, VerificationResult
from agentraft_ray.telemetry.tracing import RunTrace

__all__ = ["LiveRun", "LoadedPipeline", "LoadedPipelines", "RemoteExecutor", "Requests", "forget_oldest", "load_at_workers"]


_JUDGES_LOST_MAX = 3
_TRAVELS_BYTES_MAX = 64 * 1024  # longer ones are read from the store on demand
_TASK_BYTES_MAX = 16 * 1024
_QUICK_S = 0.0002  # steps that take less are sent to one worker together; see decision 0033
_UNKNOWN = Cost(0, None, 0.0)


class Requests(Protocol):
    """A pool of workers or verifiers. True from `cancel`: it was never sent; else its reply still comes."""

    def send(self, request: StepRequest | VerdictRequest, *, alone: bool = False, is_quick: bool = False) -> None: ...

    def cancel(self, ticket: int) -> bool: ...


class RemoteExecutor:
    """Runs steps on the pool of their group, and asks the pool of verifiers. Set `on_answer` before the first run comes.

    A *ticket* numbers each request; a verdict that is asked for again gets a new one.
    """

    on_answer: Callable[[LiveRun, AnyEvent, int], None]

    def __init__(self, pool_of: Callable[[str], Requests], judges: Requests) -> None:
        self._pool_of = pool_of
        self._judges = judges
        self._open: dict[int, tuple[LiveRun, RunStep | Verify, int]] = {}  # ticket -> (run, command, times that it was lost)
        self._last_ticket = 0

    # --- the port ------------------------------------------------------------------------------------------------------------

    def run_step(self, run: LiveRun, command: RunStep) -> None:
        """See `Executor`."""
        hosted, trace = run.hosted, "" if run.trace is None else run.trace.dispatched(command)
        task, parents = _inputs(run, command.step)
        request = StepRequest(self._ticket(run, command, 0), hosted.identity, run.run_id, command, task, parents, trace)
        place = command.step % hosted.width
        self._pool_of(hosted.groups[place]).send(request, alone=command.fresh_worker, is_quick=hosted.block[place].seconds < _QUICK_S)

    def verify(self, run: LiveRun, command: Verify) -> None:
        """See `Executor`."""
        self._ask(run, command, 0)

    def cancel(self, run: LiveRun, number: int) -> None:
        """See `Executor`. What was sent is still answered, with its cost."""
        ticket = run.calls.pop(number, None)
        found = None if ticket is None else self._open.get(ticket)
        if found is not None and self._pool(run, found[1]).cancel(ticket):
            del self._open[ticket]

    def spent(self, run: LiveRun) -> Cost:
        """See `Executor`. Only the workers know."""
        return FREE

    # --- what comes back -----------------------------------------------------------------------------------------------------

    def replied(self, replies: Iterable[Reply]) -> None:
        """Workers and verifiers have answered."""
        for reply in replies:
            found = self._open.pop(reply.ticket, None)
            if found is not None:
                run, command, _ = found
                run.calls.pop(command.call.number, None)
                event = reply.event if type(reply) is Answered else WorkerLost(command.call)
                if type(event) is StepReturned:
                    known = run.hosted.block[command.step % run.hosted.width]
                    latest, half = event.cost.seconds, known.seconds * 0.5
                    known.seconds = latest if latest > half else half  # noqa: FURB136 - `max` takes eight times as long
                self.on_answer(run, event, command.step)

    def lost(self, requests: Iterable[StepRequest | VerdictRequest]) -> None:
        """The process that had these requests is gone; whether it did them is unknown."""
        for request in requests:
            found = self._open.pop(request.ticket, None)
            if found is not None:
                run, command, losses = found
                run.calls.pop(command.call.number, None)
                if not run.is_gone:
                    self._lost(run, command, losses)

    def _lost(self, run: LiveRun, command: RunStep | Verify, losses: int) -> None:
        if run.trace is not None:
            run.trace.lost(command.step)
        if isinstance(command, RunStep):
            self.on_answer(run, WorkerLost(command.call), command.step)
            return
        compiled = run.hosted.compiled
        if compiled.verifier_of(command.step).uses_model(compiled.pipeline.step_at(command.step).criticality):
            run.machine.late = run.machine.late + _UNKNOWN  # it may have asked its model
        if not run.machine.waits_for(command.call):  # cancelled meanwhile
            return
        if losses < _JUDGES_LOST_MAX:
            self._ask(run, command, losses + 1)
        else:
            fault = VerificationResult.fault(f"{losses + 1} verifiers were lost while they judged it", verifier="cluster")
            self.on_answer(run, VerdictReturned(command.call, fault), command.step)

    def _ask(self, run: LiveRun, command: Verify, losses: int) -> None:
        ticket, trace = self._ticket(run, command, losses), "" if run.trace is None else run.trace.asked(command)
        self._judges.send(VerdictRequest(ticket, run.hosted.identity, run.run_id, command, *_inputs(run, command.step), trace))

    def _ticket(self, run: LiveRun, command: RunStep | Verify, losses: int) -> int:
        ticket = self._last_ticket = self._last_ticket + 1
        self._open[ticket] = (run, command, losses)
        run.calls[command.call.number] = ticket
        return ticket

    def _pool(self, run: LiveRun, command: RunStep | Verify) -> Requests:
        hosted = run.hosted
        return self._pool_of(hosted.groups[command.step % hosted.width]) if isinstance(command, RunStep) else self._judges


def _inputs(run: LiveRun, step: int) -> tuple[TaskRecord | None, tuple[tuple[int, bytes | None], ...]]:
    """The task and the outputs of a step's parents, as far as they travel with a request."""
    parents = []
    for parent in run.hosted.plan.parents(step):
        data = run.outputs.kept(parent)
        parents.append((parent, data if data is not None and len(data) <= _TRAVELS_BYTES_MAX else None))
    return run.short_task, tuple(parents)


# --- the pipelines that a coordinator hosts ---------------------------------------------------------------------------------------


class LoadedPipeline(HostedPipeline):
    """A definition as this process hosts it, with the group of workers of each step of its block."""

    def __init__(self, definition: bytes) -> None:
        """Raises what loading the definition raises."""
        super().__init__(load_compiled(definition))
        self.definition = definition
        self.groups = tuple(
            group_of(step.num_cpus, step.num_gpus, dict(step.resources or {}), step.isolate) for step in self.compiled.pipeline.block
        )


class LiveRun(ActiveRun):
    """A run with its clients: they are notified when it ends or waits (True: of its events too). `listeners` now get events."""

    __slots__ = ("clients", "listeners", "short_task")
    hosted: LoadedPipeline

    def __init__(
        self,
        hosted: LoadedPipeline,
        state: RunState,
        clients: dict[str, bool],
        store: RunStore,
        cipher: Cipher,
        trace: RunTrace | None = None,
    ) -> None:
        self.clients = clients
        self.short_task = state.task if len(state.task.inputs) <= _TASK_BYTES_MAX else None  # travels with its requests
        self.listeners = [client for client, listens in clients.items() if listens]
        super().__init__(hosted, state, store, cipher, trace, listening=bool(self.listeners))


async def load_at_workers(hosted: LoadedPipeline, workers_of: Callable[[str], Sequence[Peer]], timings: Timings) -> Loaded:
    """Load the pipeline on one worker of each of its groups; its identity, or what is wrong. Raises StoreUnavailable."""
    for group in sorted(set(hosted.groups)):
        loaded = await _load_at_one(group, hosted, workers_of, timings)
        if loaded.error:
            return loaded
    return Loaded(hosted.identity)


async def _load_at_one(group: str, hosted: LoadedPipeline, workers_of: Callable[[str], Sequence[Peer]], timings: Timings) -> Loaded:
    """Load a pipeline on the first worker of a group that answers. If all are restarting, wait for one."""
    deadline = time.monotonic() + timings.load_wait_s
    while True:
        workers = workers_of(group)
        if not workers:  # its steps wait until there are some
            return Loaded(hosted.identity)
        try:
            name, loaded = await _first_answer(hosted, workers, timings.stall_s)
        except PeerLost as lost:
            if time.monotonic() >= deadline:
                why = f"no worker of group {group!r} answers, so it is unknown whether they can load the pipeline: {lost}"
                raise StoreUnavailable(why) from None
            await asyncio.sleep(timings.tick_s)
            continue
        if not loaded.error and loaded.identity != hosted.identity:
            why = f"worker {name} imports another pipeline under that name than this program has; its files differ"
            return Loaded(loaded.identity, "FingerprintMismatch", why)
        return loaded


async def _first_answer(hosted: LoadedPipeline, workers: Sequence[Peer], stall_s: float) -> tuple[str, Loaded]:
    """Who was the first to load a pipeline, and what came of it. The next worker is asked as well when the last one has said nothing for
    `stall_s`: a step may block it. Raises PeerLost where all are gone."""
    asked: dict[asyncio.Task[bytes], str] = {}
    left = list(workers)
    try:
        while True:
            if left:
                worker = left.pop(0)
                asked[asyncio.ensure_future(worker.call("load", hosted.definition))] = worker.name
            done, _ = await asyncio.wait(asked, timeout=stall_s if left else None, return_when=asyncio.FIRST_COMPLETED)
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
    """Remove the oldest loaded ones until no more than this is left, but never the last one; returns their keys."""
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
    """Identity -> compiled pipeline. One that travels by path is also stored, so that another process or cluster can resume its runs.

    A pipeline is kept while a run uses it, and while it is among the most recently used ones, within the limits above.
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
        hosted = await asyncio.to_thread(LoadedPipeline, definition)
        return self._known.get(hosted.identity, hosted)

    async def keep(self, hosted: LoadedPipeline) -> None:
        """Host a pipeline from now on. Raises StoreError."""
        if hosted.identity not in self._known and _decoded(hosted.definition).is_by_path:
            await self._store.put_document(document_name(hosted.fingerprint), hosted.definition)
        self._add(hosted)

    async def find(self, admitted: Plan) -> LoadedPipeline:
        """The pipeline for a run of which only the log is known: the latest one with the plan it was `admitted` with, from the store if
        need be.

        Raises FingerprintMismatch if it is unknown here, or its path leads to another pipeline.
        """
        fingerprint = admitted.fingerprint
        found = self.latest(fingerprint)
        if found is not None:
            return found
        definition = await definition_in(self._store, admitted)
        if definition is None:
            raise FingerprintMismatch(
                "its pipeline travelled by value and is no longer known here; submit the run again from a program that has the "
                "pipeline, or put that into a module and name it by 'package.module:attribute'"
            )
        path = _decoded(definition).pipeline
        try:
            hosted = await asyncio.to_thread(LoadedPipeline, definition)
        except AgentRaftError:
            raise
        except Exception as error:
            raise FingerprintMismatch(f"its pipeline {path!r} cannot be loaded here: {type(error).__name__}: {error}") from error
        if hosted.fingerprint != fingerprint:
            changed = changed_between(admitted, hosted.plan)
            raise FingerprintMismatch(f"{path!r} has changed since the run was admitted: {changed}; restore it, or fork the run")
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
