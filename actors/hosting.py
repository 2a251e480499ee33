"""Common parts of workers and verifiers: definitions, requests, draining, and the outputs that they
read from logs.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import cached_property
from typing import Any, TypeVar

from agentraft_ray._blocking import runtime_threads
from agentraft_ray._identity import chain, is_batch_run
from agentraft_ray._protocol.plan import Plan
from agentraft_ray._protocol.records import (
    Payload,
    RunAdmitted,
    StepCommitted,
    TaskRecord,
    decode_record,
)
from agentraft_ray._protocol.state import RunState
from agentraft_ray._providers.permits import Permits
from agentraft_ray._runtime.compiled_pipeline import CompiledPipeline
from agentraft_ray._runtime.outputs import RunOutputs
from agentraft_ray._runtime.rate_limits import process_permits
from agentraft_ray._runtime.sanitize import described
from agentraft_ray._runtime.step_runner import Job, TaskPool
from agentraft_ray._runtime.traces import CallReader
from agentraft_ray.actors.breaker.rate_limits import ClusterPermits
from agentraft_ray.actors.checkpoint_store import StoreSpec, open_store
from agentraft_ray.actors.control import ControlledActor, Figures
from agentraft_ray.actors.pipelines import forget_oldest
from agentraft_ray.actors.rpc.messages import (
    DefinitionMissing,
    Loaded,
    Reply,
    Returning,
    StepRequest,
    decode,
    encode,
)
from agentraft_ray.actors.rpc.peer import Channel, Peer
from agentraft_ray.actors.rpc.request_server import ClientQueue, RequestServer
from agentraft_ray.actors.rpc.run_cache import CachedRun
from agentraft_ray.checkpoint._codec import decode_output
from agentraft_ray.checkpoint.base import RunStore
from agentraft_ray.checkpoint.encryption import Cipher, EncryptingCipher, NoCipher
from agentraft_ray.checkpoint.memory import InMemoryCheckpointStore
from agentraft_ray.errors import AgentRaftError, InvalidPipeline, LogCorrupted, StoreUnavailable
from agentraft_ray.telemetry import semantics
from agentraft_ray.telemetry._tracing import tracing
from agentraft_ray.telemetry.metrics import PipelineCounter, counter_of

__all__ = ["LoadDefinition", "LoggedOutputs", "LoggedRuns", "OpenStore", "Request", "RequestActor"]


T = TypeVar("T")

LoadDefinition = Callable[[bytes], CompiledPipeline]
OpenStore = Callable[[bytes], RunStore]

# Pipelines that a process knows at a time; the one that was not used for longest goes first.
DEFINITIONS_MAX = 256
DEFINITIONS_BYTES_MAX = 256 * 1024 * 1024  # their definitions together
# Time to read the inputs of a request; after it the request is returned, and the read continues for
# the next one.
READ_S_MAX = 5.0
REQUESTS_MAX = 100_000  # without a reply, of one client; more are handed back


# Records in one reply of the server: at most 32 MiB of outputs that are not blobs.
_READ_RECORDS_MAX = 500
_STATE_BYTES = 41  # of a folded state, for every step of the plan


class _LoggedRun:
    """The fold of one log as far as it was read. Only the holder of `lock` may read on."""

    __slots__ = ("before", "lock", "outputs", "used_at")

    def __init__(self, outputs: RunOutputs, now: float) -> None:
        self.outputs = outputs
        self.before = b""  # head hash before the last record
        self.lock = threading.Lock()
        self.used_at = now

    @property
    def size_bytes(self) -> int:
        state = self.outputs.state
        return self.outputs.kept_bytes + (
            _STATE_BYTES * state.plan.size + len(state.task.inputs) if state.index else 0
        )


class LoggedRuns:
    """The folds of the logs that were read: the last `max_runs` of them, within `max_bytes`, none
    unused for `max_age_s`.

    Safe from any thread. The store is opened at the first access. `max_outputs_bytes` = what is
    kept of the outputs of one run.
    """

    def __init__(
        self,
        open_store: Callable[[], RunStore],
        cipher: Cipher,
        *,
        max_runs: int = 64,
        max_bytes: int = 64 * 1024 * 1024,
        max_outputs_bytes: int | None = None,
        max_age_s: float = 300.0,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._open_store = open_store
        self._store: RunStore | None = None
        self.cipher = cipher
        self._max_runs = max_runs
        self._max_bytes = max_bytes
        self._max_outputs_bytes = max_outputs_bytes
        self._max_age_s = max_age_s
        self._clock = clock
        self._runs: OrderedDict[str, _LoggedRun] = OrderedDict()  # the one used last at the end
        self._lock = threading.Lock()

    def __len__(self) -> int:
        return len(self._runs)

    @property
    def store(self) -> RunStore:
        """The store that the logs are in."""
        with self._lock:
            if self._store is None:
                self._store = self._open_store()
            return self._store

    def current(self, run_id: str, types: Sequence[Any]) -> RunOutputs:
        """The outputs of a run as its log has them now. Raises LogCorrupted, StoreUnavailable."""
        for _ in range(2):
            run = self._found(run_id, types)
            with run.lock:
                is_new = not run.outputs.state.index
                try:
                    if is_new or self._has_same_prefix(run):
                        self._read_on(run)
                        self._make_room()
                        return run.outputs
                    self._forget(run)
                except LogCorrupted:
                    self._forget(run)
                    if is_new:
                        raise
            # Read from the begin it may well make sense: a failover can replace the end of a log.
        raise _missing(run_id)

    def task(self, run_id: str) -> TaskRecord:
        """Read the task of a run; a cached fold may belong to an earlier run with this id.

        Raises LogCorrupted, StoreUnavailable.
        """
        stored = self.store.read_blocking(run_id, 0)
        record = None if stored is None else decode_record(self.cipher.decrypt(run_id, 0, stored))
        if not isinstance(record, RunAdmitted):
            raise _missing(run_id)
        return record.task

    def _found(self, run_id: str, types: Sequence[Any]) -> _LoggedRun:
        now, store = self._clock(), self.store
        with self._lock:
            run = self._runs.get(run_id)
            if run is None:
                run = _LoggedRun(
                    RunOutputs(
                        RunState(run_id), types, store, self.cipher, self._max_outputs_bytes
                    ),
                    now,
                )
                self._runs[run_id] = run
            run.used_at = now
            self._runs.move_to_end(run_id)
            return run

    def _forget(self, run: _LoggedRun) -> None:
        with self._lock:
            if self._runs.get(run.outputs.state.run_id) is run:
                del self._runs[run.outputs.state.run_id]

    def _make_room(self) -> None:
        """Evict what is too old or too large; the run used last always stays."""
        before = self._clock() - self._max_age_s
        with self._lock:
            size = sum(run.size_bytes for run in self._runs.values())
            while len(self._runs) > 1:
                oldest = next(iter(self._runs.values()))
                if (
                    len(self._runs) <= self._max_runs
                    and size <= self._max_bytes
                    and oldest.used_at >= before
                ):
                    return
                size -= oldest.size_bytes
                self._runs.popitem(last=False)

    def _has_same_prefix(self, run: _LoggedRun) -> bool:
        """Whether the log still has, at its place, the last record that was read; False for a run
        that was not read yet.
        """
        state = run.outputs.state
        if not state.index:
            return False
        last = self.store.read_blocking(state.run_id, state.index - 1)
        return last is not None and chain(run.before, last) == state.head

    def _read_on(self, run: _LoggedRun) -> None:
        state = run.outputs.state
        while True:
            batch = self.store.read_many_blocking(state.run_id, state.index, _READ_RECORDS_MAX)
            for stored in batch:
                position, before = state.index, state.head
                record = decode_record(self.cipher.decrypt(state.run_id, position, stored, before))
                state.apply(record, stored)
                run.before = before
                if type(record) is StepCommitted and record.output.data is not None:
                    run.outputs.keep(record.certificate.step, position, record.output.data)
            if len(batch) < _READ_RECORDS_MAX:
                break
        if not state.index:
            raise _missing(state.run_id)


class LoggedOutputs:
    """The committed outputs of one run, for one step or verdict. The log is read up to its end
    once, when an output is not cached.
    """

    __slots__ = ("_cached", "_current", "_run_id", "_runs", "_types", "plan")

    def __init__(
        self,
        run_id: str,
        plan: Plan,
        types: Sequence[Any],
        runs: LoggedRuns,
        cached: Mapping[int, bytes] | None = None,
    ) -> None:
        """`types` as for `RunOutputs`. `cached` holds encoded outputs by step."""
        self._cached = cached
        self.plan = plan
        self._run_id = run_id
        self._types = types
        self._runs = runs
        self._current: RunOutputs | None = None

    def value(self, step: int) -> Any:
        """The committed output of a step, decoded; an isolated copy."""
        return self.decode(step, self.data(step))

    def decode(self, step: int, data: bytes) -> Any:
        """An output of a step as everyone sees it, through the type that the step function
        declares.
        """
        return decode_output(data, self._types[step % len(self._types)])

    def judged(self, step: int, data: bytes) -> Any:
        """An output as its verifier sees it. Raises OutputMismatch where it does not fit what the
        step declares.
        """
        return self._types[step % len(self._types)].decode(data, is_new=True)

    def data(self, step: int) -> bytes:
        """The encoded bytes of a committed output. Raises LogCorrupted, StoreUnavailable."""
        data = None if self._cached is None else self._cached.get(step)
        return self._read().data(step) if data is None else data

    @property
    def calls(self) -> CallReader:
        """The reader of the run's calls."""
        return CallReader(self._runs.store, self._runs.cipher, self._run_id)

    def task(self) -> TaskRecord:
        """The task of the run."""
        return self._runs.task(self._run_id)

    def judged_data(self, payload: Payload, position: int) -> tuple[bytes, str]:
        """The stored bytes of a payload; with `position` those of the commit there, and the
        verifier that passed it.
        """
        # No log is needed for that.
        outputs = RunOutputs(
            RunState(self._run_id), self._types, self._runs.store, self._runs.cipher, 0
        )
        if position < 0:
            return outputs.payload_data(payload, position), ""
        record = outputs.record_at(position)
        return outputs.payload_data(record.output, position), record.certificate.verifier

    def _read(self) -> RunOutputs:
        if self._current is None:
            self._current = self._runs.current(self._run_id, self._types)
        return self._current


def _missing(run_id: str) -> LogCorrupted:
    return LogCorrupted(
        f"run {run_id}: its log is not in the store any more; restore the store",
        run_id=run_id,
        index=0,
    )


class Request(Job):
    """A client's request in progress at `actor`. `ask` is its message, `definition` what this
    process needs for it.

    `cached` is the cache entry of its run, if it has one.
    """

    __slots__ = ("actor", "ask", "cached", "client_queue", "definition")

    def __init__(
        self,
        actor: Any,
        client_queue: ClientQueue[Request],
        ask: Any,
        definition: Any,
        cached: CachedRun | None,
    ) -> None:
        Job.__init__(self, is_batch=is_batch_run(ask.run_id))
        self.actor = actor
        self.client_queue = client_queue
        self.ask = ask
        self.definition = definition
        self.cached = cached

    def answered(self, answer: Reply) -> None:
        """See `Job`."""
        self.client_queue.open.pop(self.ask.ticket, None)
        self.client_queue.put(answer)


class RequestActor(ControlledActor):
    """The base of the actors that do requests in batches. Subclasses process the requests.

    `load` compiles a definition, and `open_store` opens the store that a spec describes; tests pass
    their own. `limiter` returns the breaker actor; without it, rate limits apply to this process
    alone.
    """

    message_class: type[Any]  # of the requests that clients send
    request_class = Request

    def __init__(
        self,
        *,
        slots: int | None,
        store: bytes | None,
        encryption_key: bytes | None,
        load: LoadDefinition | None,
        open_store: OpenStore | None,
        limiter: Callable[[], Peer] | None = None,
        observing: bytes | None = None,
    ) -> None:
        super().__init__(observing)
        self._limiter = limiter
        self._server: RequestServer[Request] = RequestServer(
            self.message_class, self._accept, self._forget
        )
        self._jobs = TaskPool(self, slots)
        self._definitions: dict[bytes, CompiledPipeline] = {}
        # Of the same definitions, where this process collects metrics.
        self._counters: dict[bytes, PipelineCounter] = {}
        self._store = store
        self._encryption_key = encryption_key
        self._load = load or _load_definition
        self._open_store = open_store or _open_store
        self._loading = asyncio.Lock()
        self._runs: LoggedRuns | None = None

    async def load(self, definition: bytes) -> bytes:
        """Load a definition; returns a `Loaded`."""
        self.at_work()
        async with self._loading:
            try:
                # It imports, which may take its time.
                compiled = await runtime_threads.run(self._load, definition)
            except AgentRaftError as error:
                return encode(Loaded(b"", type(error).__name__, str(error)))
            except Exception as error:  # noqa: BLE001 - the boundary to the user's code: importing it runs it
                return encode(
                    Loaded(
                        b"",
                        InvalidPipeline.__name__,
                        f"a definition does not load here: {described(error)}",
                    )
                )
        identity = compiled.identity
        counter = counter_of(compiled.plan)
        if counter is not None:
            self._counters[identity] = counter
        # Marked here, because it would cost more per request.
        in_use = {request.ask.definition for request in self._server.open}
        for known in in_use & self._definitions.keys():
            self._definitions[known] = self._definitions.pop(known)
        self._definitions.pop(identity, None)
        self._definitions[identity] = compiled
        for gone in forget_oldest(self._definitions, DEFINITIONS_MAX, DEFINITIONS_BYTES_MAX):
            self._counters.pop(gone, None)
        return encode(Loaded(identity))

    async def cancel(self, client: str, tickets: list[int]) -> None:
        """End requests of a client. Each is answered, with what it has cost so far; those that are
        not here are ignored.
        """
        self.on_work_loop(lambda: self._cancel(client, tickets))

    async def disown(self, stem: str, heir: str) -> None:
        """Cancel the requests of coordinators whose names begin with `stem`, except `heir`: another
        one resumes their runs, and a step that is queued here must not start after another worker
        has committed it.
        """
        self.at_work()
        self._server.disown(stem, heir)

    # --- requests ---

    def open_channel(
        self, channel: Channel, client: str, opened_at: float, max_age_s: float
    ) -> ClientQueue[Request]:
        """Accept a client's channel, and return the receiver of its requests.

        Args:
            channel: The channel on which replies are pushed.
            client: The client's name.
            opened_at: The time of this call on the client's monotonic clock.
            max_age_s: Requests that arrive later than this after they were sent are returned. 0
                means no limit.
        """
        self.at_work()
        return self._server.connect(channel, client, opened_at, max_age_s)

    def _accept(self, client_queue: ClientQueue[Request], asks: list[Any], is_stale: bool) -> None:
        """Start a batch of requests, or return them."""
        accepts = not is_stale and self._accepts()
        for ask in asks:
            # Also for a request that is returned: the client counts its data as sent.
            cached = client_queue.cache.update(ask)
            if accepts:
                self._admit(client_queue, ask if cached is None else cached.complete(ask), cached)
            else:
                client_queue.put(Returning(ask.ticket))
        self._jobs.go()

    def _accepts(self) -> bool:
        """Whether this process takes new requests."""
        return not self._draining

    def _admit(
        self, client_queue: ClientQueue[Request], ask: Any, cached: CachedRun | None
    ) -> None:
        ticket = ask.ticket
        if len(client_queue.open) >= REQUESTS_MAX:
            client_queue.put(Returning(ticket))
            return
        definition = self._definitions.get(ask.definition)
        if definition is None:
            client_queue.put(DefinitionMissing(ticket))
            return
        request = self.request_class(self, client_queue, ask, definition, cached)
        if client_queue.was_cancelled(ticket):
            client_queue.put(self._called_off(request))
            return
        client_queue.open[ticket] = request
        self._jobs.add(request)

    def _cancel(self, client: str, tickets: list[int]) -> None:
        client_queue = self._server.known(client)
        if client_queue is None:
            return
        for ticket in tickets:
            request = client_queue.open.get(ticket)
            if request is None:
                client_queue.note_early(ticket)
            else:
                self._end(request, self._called_off(request))

    def _end(self, request: Request, reply: Reply) -> None:
        """Answer a request and stop it, if that is still to be done."""
        if not request.is_settled:
            request.settle(reply)
            self._jobs.stop(request)

    def _forget(self, requests: Iterable[Request]) -> None:
        for request in requests:
            # Closes a step's journal, which would take the cancellation for one made by step code.
            self._called_off(request)
            self._end(request, Returning(request.ask.ticket))

    @cached_property
    def _permits(self) -> Permits:
        """The source of permits under rate limits. First read it on the work loop."""
        return (
            process_permits
            if self._limiter is None
            else ClusterPermits(self._limiter, asyncio.get_running_loop())
        )

    # --- for subclasses: see `JobHost` ---

    def begin(self, request: Request) -> Awaitable[Any]:
        """Accept a request; await the result to process it."""
        raise NotImplementedError

    def _in_span(
        self, name: str, request: Request, work: Awaitable[T], flaw: Callable[[T], str]
    ) -> Awaitable[T]:
        """`work` in its own span, if the request has a trace and this process is traced."""
        ask = request.ask
        spans = tracing() if ask.trace else None
        if spans is None:
            return work
        plan = request.definition.plan
        attributes = {
            semantics.RUN_ID: ask.run_id,
            semantics.STEP_NAME: plan.name(ask.command.step),
            semantics.ATTEMPT_NUMBER: ask.command.attempt,
        }
        return spans.within(
            name.format(step=plan.step(ask.command.step).name), ask.trace, attributes, work, flaw
        )

    def waits(self, request: Request) -> None:
        """A request has started and takes a while."""

    def reply(self, request: Request, done: Any) -> Reply:
        """The reply that says what came of it."""
        raise NotImplementedError

    def failed(self, request: Request, error: BaseException) -> Reply:
        """The reply that says what was raised instead."""
        raise NotImplementedError

    def name(self, request: Request) -> str:
        """See `JobHost`."""
        ask = request.ask
        step = request.definition.plan.name(ask.command.step)
        return (
            f"{'step' if isinstance(ask, StepRequest) else 'the verifier at step'} {step!r} of "
            f"run {ask.run_id}"
        )

    def _begin_drain(self) -> None:
        self._forget(self._jobs.take_back())

    def _called_off(self, request: Request) -> Reply:
        """The reply to a request that was cancelled."""
        raise NotImplementedError

    def _figures(self) -> Figures:
        jobs = self._jobs
        return {
            "cached_bytes": self._server.cached_bytes,
            "clients": self._server.clients,
            "definitions": len(self._definitions),
            "done": jobs.done,
            "queued": jobs.queued,
            "running": jobs.busy,
        }

    # --- stored data ---

    def _outputs(self, request: Request) -> LoggedOutputs:
        """The committed outputs of a request's run, from the cache or else from the log."""
        if self._runs is None:
            cipher = (
                NoCipher()
                if self._encryption_key is None
                else EncryptingCipher(self._encryption_key)
            )
            self._runs = LoggedRuns(self._opened, cipher)
        compiled, cached = (
            request.definition,
            None if request.cached is None else request.cached.committed,
        )
        return LoggedOutputs(
            request.ask.run_id, compiled.plan, compiled.output_types, self._runs, cached
        )

    def _opened(self) -> RunStore:
        # Without a store there is nothing to read back, which is what an empty one says.
        return InMemoryCheckpointStore() if self._store is None else self._open_store(self._store)

    async def _fetched(
        self, request: Request, outputs: LoggedOutputs
    ) -> tuple[TaskRecord, dict[int, bytes]]:
        """The task and the direct parents' outputs of a request, read from the store where they did
        not travel along.
        """
        ask = request.ask

        def read() -> tuple[TaskRecord, dict[int, bytes]]:
            task = outputs.task() if ask.task is None else ask.task
            return task, {
                step: outputs.data(step) if data is None else data for step, data in ask.parents
            }

        task, parents = await self._read(read)
        if request.cached is not None:
            request.cached.task = task
        return task, parents

    async def _read(self, read: Callable[[], T]) -> T:
        """Read from the store in a thread. Raises StoreUnavailable after some seconds: it may
        answer others, who can do the request.
        """
        return await self._in_time(runtime_threads.run(read))

    async def _in_time(self, read: Awaitable[T], records: int = 1) -> T:
        """Await a read of this many records and their blobs. Raises StoreUnavailable if it takes
        too long.
        """
        timeout_s = READ_S_MAX * (1 + records // 50)
        try:
            async with asyncio.timeout(timeout_s):
                return await read
        except TimeoutError:
            raise StoreUnavailable(
                f"the store has not answered this process for {timeout_s:g} s"
            ) from None


def _load_definition(definition: bytes) -> CompiledPipeline:
    from agentraft_ray.actors.definitions import load_compiled  # noqa: PLC0415 - hosts with their own definitions do not need it

    return load_compiled(definition)


def _open_store(description: bytes) -> RunStore:
    return open_store(decode(description, StoreSpec))
