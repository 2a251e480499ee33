"""Code shared by worker and verifier actors.

It covers pipeline definitions, request handling, draining, and reading committed outputs from run
logs.
"""

import asyncio
import threading
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import cache, cached_property, partial
from typing import Any

import msgspec

from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.log.folder_bases import RunBlobs, decode_committed
from agentraft_ray._core.log.outputs import RunOutputs
from agentraft_ray._core.log.sanitize import describe_for_log
from agentraft_ray._core.log.traces import CallReader
from agentraft_ray._core.protocol.data.plan import Plan
from agentraft_ray._core.protocol.data.records import RunAdmitted, StepCommitted, decode_record
from agentraft_ray._core.protocol.data.values import Payload, TaskRecord
from agentraft_ray._core.protocol.folding.apply import apply_record
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._core.worker.task_pool import Job, TaskPool
from agentraft_ray._folders.bases import current_keeper
from agentraft_ray._providers.connections import join_fleet
from agentraft_ray._providers.permits import Permits
from agentraft_ray._providers.process_permits import process_permits
from agentraft_ray._serving.settings import Engines
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.identity import chain
from agentraft_ray._util.running_step import assigned
from agentraft_ray.actors.breaker.rate_limits import ClusterPermits
from agentraft_ray.actors.checkpoint_store import StoreSpec, open_store
from agentraft_ray.actors.control import ControlledActor, Statistics
from agentraft_ray.actors.controller.client import compare_sources
from agentraft_ray.actors.definitions import load_compiled, sources_of
from agentraft_ray.actors.fleet.table import FleetSettings
from agentraft_ray.actors.load import LagMeter
from agentraft_ray.actors.pipelines import forget_oldest
from agentraft_ray.actors.rpc import names
from agentraft_ray.actors.rpc.messages import (
    OTHER_CODE,
    DefinitionMissing,
    Loaded,
    Reply,
    Returning,
    StepRequest,
    decode,
    encode,
)
from agentraft_ray.actors.rpc.peer import Channel, Peer
from agentraft_ray.actors.rpc.ray_calls import ray_peer
from agentraft_ray.actors.rpc.request_server import ClientQueue, RequestServer
from agentraft_ray.actors.rpc.run_cache import CachedRun
from agentraft_ray.checkpoint._encryption import Cipher, cipher_from_key
from agentraft_ray.checkpoint._run_store import RunStore
from agentraft_ray.checkpoint.memory import InMemoryCheckpointStore
from agentraft_ray.errors import AgentRaftError, InvalidPipeline, LogCorrupted, StoreUnavailable
from agentraft_ray.telemetry import _semantics as semantics
from agentraft_ray.telemetry._metrics import PipelineCounter, counter_of
from agentraft_ray.telemetry._tracing import tracing

LoadDefinition = Callable[[bytes], CompiledPipeline]
OpenStore = Callable[[bytes], RunStore]

# The number of pipelines loaded in one process. The least recently used is evicted first.
MAX_DEFINITIONS = 256
MAX_DEFINITIONS_BYTES = 256 * 1024 * 1024  # The total size of their definitions.
# The timeout for reading a request's inputs. After it, the request is returned to the client while
# the read continues for the next request.
READ_TIMEOUT_S = 5.0
# The maximum number of open requests per client. Further requests are returned to the client.
MAX_OPEN_REQUESTS = 100_000


# Records per server response, which is at most 32 MiB of inline outputs.
_MAX_READ_RECORDS = 500
_STATE_BYTES = 41  # The size of a run's state per step of its plan.


class _LoggedRun:
    """The state of one run, rebuilt from the part of its log that has been read.

    Hold `lock` while reading further records.
    """

    __slots__ = ("before", "lock", "outputs", "used_at")

    def __init__(self, outputs: RunOutputs, now: float) -> None:
        self.outputs = outputs
        self.before = b""  # The head hash before the last record.
        self.lock = threading.Lock()
        self.used_at = now

    @property
    def size_bytes(self) -> int:
        state = self.outputs.state
        return self.outputs.kept_bytes + (
            _STATE_BYTES * state.plan.size + len(state.task.inputs) if state.index else 0
        )


class LoggedRuns:
    """A thread-safe LRU cache of run states that were rebuilt from their logs.

    The cache holds at most `max_runs` runs and `max_bytes` bytes, and evicts runs that were unused
    for `max_age_s` seconds. `max_outputs_bytes` limits the cached outputs of each run. The store is
    opened on first access.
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
        self._runs: OrderedDict[str, _LoggedRun] = OrderedDict()  # Least recently used first.
        self._lock = threading.Lock()

    def __len__(self) -> int:
        return len(self._runs)

    @property
    def store(self) -> RunStore:
        """The store that holds the logs, opened on first access."""
        with self._lock:
            if self._store is None:
                self._store = self._open_store()
                self._store.use_cipher(self.cipher)  # The parts of a document read it themselves.
            return self._store

    def current(self, run_id: str, types: Sequence[Any]) -> RunOutputs:
        """Read a run's log to its end and return the committed outputs.

        Raises:
            LogCorrupted: The log is missing or invalid.
            StoreUnavailable: The store cannot be reached.
        """
        for _ in range(2):
            run = self._get_or_create(run_id, types)
            with run.lock:
                is_new = not run.outputs.state.index
                try:
                    if is_new or self._has_same_prefix(run):
                        self._read_new_records(run)
                        self._evict()
                        return run.outputs
                    self._forget(run)
                except LogCorrupted:
                    self._forget(run)
                    if is_new:
                        raise
            # A failover can replace the end of a log, so retry from the beginning.
        raise _missing(run_id)

    def task(self, run_id: str) -> TaskRecord:
        """Read the task of a run from the store.

        The cache is bypassed because it may hold an earlier run with the same id.

        Raises:
            LogCorrupted: The log is missing or invalid.
            StoreUnavailable: The store cannot be reached.
        """
        stored = self.store.read_blocking(run_id, 0, 1)
        record = decode_record(self.cipher.decrypt(run_id, 0, stored[0])) if stored else None
        if not isinstance(record, RunAdmitted):
            raise _missing(run_id)
        return record.task

    def _get_or_create(self, run_id: str, types: Sequence[Any]) -> _LoggedRun:
        now = self._clock()
        store = self.store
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

    def _evict(self) -> None:
        """Evict runs that exceed the age or size limits, except the most recently used one."""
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
        """Return True if the last record that was read is still at its position in the log.

        Returns False for a run that has not been read yet.
        """
        state = run.outputs.state
        if not state.index:
            return False
        last = self.store.read_blocking(state.run_id, state.index - 1, 1)
        return bool(last) and chain(run.before, last[0]) == state.head

    def _read_new_records(self, run: _LoggedRun) -> None:
        state = run.outputs.state
        while True:
            batch = self.store.read_blocking(state.run_id, state.index, _MAX_READ_RECORDS)
            for stored in batch:
                position = state.index
                before = state.head
                record = decode_record(self.cipher.decrypt(state.run_id, position, stored, before))
                apply_record(state, record, stored)
                run.before = before
                if type(record) is StepCommitted and record.output.data is not None:
                    run.outputs.keep(record.certificate.step, position, record.output.data)
            if len(batch) < _MAX_READ_RECORDS:
                break
        if not state.index:
            raise _missing(state.run_id)


class LoggedOutputs:
    """The committed outputs of one run, as seen by one step or verification.

    The log is read once, on the first access to an output that is not cached.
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
        """Initialize the view with each step's output type and any cached encoded outputs."""
        self._cached = cached
        self.plan = plan
        self._run_id = run_id
        self._types = types
        self._runs = runs
        self._current: RunOutputs | None = None

    def value(self, step: int) -> Any:
        """Return a freshly decoded copy of a step's committed output."""
        return self.decode(step, self.data(step))

    def decode(self, step: int, data: bytes) -> Any:
        """Decode a step's output as the type that the step function declares."""
        return decode_committed(data, self._types[step % len(self._types)], self.blobs, self.plan)

    def decode_for_verifier(self, step: int, data: bytes) -> Any:
        """Decode and validate a new output for its verifier.

        Raises:
            OutputMismatch: The output does not match the step's declared type.
        """
        with assigned(current_keeper, self.blobs.keeper()):
            return self._types[step % len(self._types)].decode(data, is_new=True)

    @property
    def blobs(self) -> RunBlobs:
        """A reader for the captured files of the run's folders."""
        return RunBlobs(self._runs.store, self._runs.cipher, self._run_id)

    def data(self, step: int) -> bytes:
        """Return the encoded bytes of a committed output.

        Raises:
            LogCorrupted: The log is missing or invalid.
            StoreUnavailable: The store cannot be reached.
        """
        data = None if self._cached is None else self._cached.get(step)
        return self._read().data(step) if data is None else data

    def calls(self, known: Mapping[int, bytes] | None = None) -> CallReader:
        """Return a reader for the run's calls. `known` has stored records by log position."""
        return CallReader(self._runs.store, self._runs.cipher, self._run_id, known)

    def task(self) -> TaskRecord:
        """Read the task of the run from the store."""
        return self._runs.task(self._run_id)

    def stored_output(self, payload: Payload, position: int) -> bytes:
        """Return an encoded output; see `RunOutputs.stored_output`."""
        # This lookup does not need the run's state.
        outputs = RunOutputs(
            RunState(self._run_id), self._types, self._runs.store, self._runs.cipher, 0
        )
        return outputs.stored_output(payload, position)

    def _read(self) -> RunOutputs:
        if self._current is None:
            self._current = self._runs.current(self._run_id, self._types)
        return self._current


def _missing(run_id: str) -> LogCorrupted:
    return LogCorrupted(
        f"The log of run {run_id} is no longer in the store. Restore the store from a backup.",
        run_id=run_id,
        index=0,
    )


class Request(Job):
    """A client's request that is in progress at a worker or verifier actor.

    It holds the request message, the compiled pipeline (`definition`), and the cache entry of its
    run, if any (`cached`). `task` is set once the run's task is known.
    """

    __slots__ = ("actor", "cached", "client_queue", "definition", "message", "task")

    def __init__(
        self,
        actor: Any,
        client_queue: ClientQueue[Request],
        message: Any,
        definition: Any,
        cached: CachedRun | None,
    ) -> None:
        command = message.command
        Job.__init__(self, is_batch=command.is_batch, is_in_wave=definition.uses_waves(command))
        self.actor = actor
        self.client_queue = client_queue
        self.message = message
        self.definition = definition
        self.cached = cached
        self.task: TaskRecord | None = None

    def on_result(self, answer: Reply) -> None:
        """Close the request and queue the reply for the client."""
        self.client_queue.open.pop(self.message.ticket, None)
        self.client_queue.put(answer)


class RequestSettings(msgspec.Struct, frozen=True):
    """The startup settings that workers and verifiers share.

    Attributes:
        store: The encoded `StoreSpec` of the store to read from, or None.
        slots: The maximum number of concurrent requests, or None for no limit.
        encryption_key: The key of the logs, or None if they are not encrypted.
        breaker: The name of the breaker actor. If empty, rate limits and provider breakers apply to
            this process alone, and no permits are requested from shared budgets.
        controller: The name of the controller, if pipelines must match the deployment's code.
        fleet: The fleet that serves models, or None to run them as child processes.
    """

    store: bytes | None = None
    slots: int | None = None
    encryption_key: bytes | None = None
    breaker: str = ""
    controller: str = ""
    fleet: FleetSettings | None = None


def _fleet_member(settings: FleetSettings) -> Engines:
    # Most workers never use a model of the fleet, and must start quickly.
    from agentraft_ray.actors.fleet.member import FleetMember, shared_applications  # noqa: PLC0415

    return FleetMember(shared_applications(settings))


class RequestActor(ControlledActor):
    """The base class of actors that process batches of requests.

    `load` compiles a definition, and `open_store` opens the store that a spec describes. `peer`
    returns a client for the actor with a given name. Tests replace all three.
    """

    message_class: type[Any]  # The type of the requests that clients send.
    request_class = Request

    def __init__(
        self,
        settings: RequestSettings,
        load: LoadDefinition | None,
        open_store: OpenStore | None,
        peer: Callable[[str], Peer] | None,
        observing: bytes | None,
    ) -> None:
        super().__init__(observing)
        self._settings = settings
        if settings.fleet is not None:
            join_fleet(partial(_fleet_member, settings.fleet))
        self._peer = cache(peer or ray_peer)
        self._server: RequestServer[Request] = RequestServer(
            self.message_class, self._accept, self._forget
        )
        self._jobs = TaskPool(self, settings.slots)
        self._lag = LagMeter(lambda: self._jobs.busy > 0)
        self._controller = self._peer(settings.controller) if settings.controller else None
        self._definitions: dict[bytes, CompiledPipeline] = {}
        # One counter per loaded definition, if this process collects metrics.
        self._counters: dict[bytes, PipelineCounter] = {}
        self._load = load or load_compiled
        self._open_store = open_store or _open_store
        self._loading = asyncio.Lock()
        self._runs: LoggedRuns | None = None

    def _find_counter(self, request: Request) -> PipelineCounter | None:
        counter = self._counters.get(request.message.definition)
        return counter.for_task(request.task) if counter and request.task else counter

    async def load(self, definition: bytes) -> bytes:
        """Load a pipeline definition and return an encoded `Loaded`."""
        self.bind_work_loop()
        async with self._loading:
            try:
                # Loading imports modules, which can be slow.
                compiled = await runtime_threads.run(self._load, definition)
            except AgentRaftError as error:
                return encode(Loaded(b"", type(error).__name__, str(error)))
            except Exception as error:  # noqa: BLE001 - importing user code can raise anything
                return encode(
                    Loaded(
                        b"",
                        InvalidPipeline.__name__,
                        "Cannot load the pipeline definition in this process: "
                        f"{describe_for_log(error)}",
                    )
                )
        if self._controller is not None and (
            changed := await compare_sources(
                self._controller, await runtime_threads.run(sources_of, compiled)
            )
        ):
            return encode(Loaded(b"", OTHER_CODE, changed))
        identity = compiled.identity
        counter = counter_of(compiled.plan)
        if counter is not None:
            self._counters[identity] = counter
        # Definitions are marked as recently used here, which is cheaper than on every request.
        in_use = {request.message.definition for request in self._server.open}
        for known in in_use & self._definitions.keys():
            self._definitions[known] = self._definitions.pop(known)
        self._definitions.pop(identity, None)
        self._definitions[identity] = compiled
        for gone in forget_oldest(self._definitions, MAX_DEFINITIONS, MAX_DEFINITIONS_BYTES):
            self._counters.pop(gone, None)
        return encode(Loaded(identity))

    async def cancel(self, client: str, tickets: list[int]) -> None:
        """Cancel requests of a client.

        Each cancelled request still gets a reply with its cost so far. Unknown tickets are ignored.
        """
        self.on_work_loop(lambda: self._cancel(client, tickets))

    async def disown(self, prefix: str, successor: str) -> None:
        """Cancel the requests of all clients whose names start with `prefix`, except `successor`.

        Another coordinator is resuming their runs, and a step queued here must not start after
        another worker has committed it.
        """
        self.bind_work_loop()
        self._server.disown(prefix, successor)

    # --- Requests ---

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
        self.bind_work_loop()
        return self._server.connect(channel, client, opened_at, max_age_s)

    def _accept(
        self, client_queue: ClientQueue[Request], messages: list[Any], is_stale: bool
    ) -> None:
        """Start a batch of requests, or return them to the client if they cannot be accepted."""
        accepts = not is_stale and self._accepts()
        for message in messages:
            # Update the cache even if the request is returned, because the client assumes that its
            # data has arrived.
            cached = client_queue.cache.update(message)
            if accepts:
                self._admit(
                    client_queue, message if cached is None else cached.complete(message), cached
                )
            else:
                client_queue.put(Returning(message.ticket))
        self._jobs.go()
        self._lag.start()

    def _accepts(self) -> bool:
        """Return True if this process accepts new requests."""
        return not self._draining

    def _admit(
        self, client_queue: ClientQueue[Request], message: Any, cached: CachedRun | None
    ) -> None:
        ticket = message.ticket
        if len(client_queue.open) >= MAX_OPEN_REQUESTS:
            client_queue.put(Returning(ticket))
            return
        definition = self._definitions.get(message.definition)
        if definition is None:
            client_queue.put(DefinitionMissing(ticket))
            return
        request = self.request_class(self, client_queue, message, definition, cached)
        if client_queue.was_cancelled(ticket):
            client_queue.put(self._cancelled_reply(request))
            return
        client_queue.open[ticket] = request
        self._jobs.add(request)

    def _cancel(self, client: str, tickets: list[int]) -> None:
        client_queue = self._server.find_queue(client)
        if client_queue is None:
            return
        for ticket in tickets:
            request = client_queue.open.get(ticket)
            if request is None:
                client_queue.note_early(ticket)
            else:
                self._end(request, self._cancelled_reply(request))

    def _end(self, request: Request, reply: Reply) -> None:
        """Reply to a request and stop its work, unless it already has a reply."""
        if not request.is_settled:
            request.settle(reply)
            self._jobs.stop(request)

    def _forget(self, requests: Iterable[Request]) -> None:
        for request in requests:
            # Close the step's journal first. Otherwise it would record the cancellation as coming
            # from step code.
            self._cancelled_reply(request)
            self._end(request, Returning(request.message.ticket))

    @cached_property
    def _permits(self) -> Permits:
        """The source of rate limit permits. The first access must be on the work loop."""
        return (
            process_permits
            if not self._settings.breaker
            else ClusterPermits(
                partial(self._peer, self._settings.breaker), asyncio.get_running_loop()
            )
        )

    # --- Hooks for subclasses (see `JobHost`) ---

    def begin(self, request: Request) -> Awaitable[Any]:
        """Start a request and return an awaitable that processes it."""
        raise NotImplementedError

    def _in_span[T](
        self, name: str, request: Request, work: Awaitable[T], flaw: Callable[[T], str]
    ) -> Awaitable[T]:
        """Wrap `work` in a span if the request has a trace context and tracing is enabled."""
        message = request.message
        spans = tracing() if message.trace else None
        if spans is None:
            return work
        plan = request.definition.plan
        attributes = {
            semantics.RUN_ID: message.run_id,
            semantics.STEP_NAME: plan.name(message.command.step),
            semantics.ATTEMPT_NUMBER: message.command.attempt,
        }
        return spans.within(
            name.format(step=plan.step(message.command.step).name),
            message.trace,
            attributes,
            work,
            flaw,
        )

    def waits(self, request: Request) -> None:
        """Handle a request that has started but did not finish immediately."""

    def reply(self, request: Request, done: Any) -> Reply:
        """Build the reply for a request that completed."""
        raise NotImplementedError

    def convert_error(self, request: Request, error: BaseException) -> Reply:
        """Build the reply for a request that raised an exception."""
        raise NotImplementedError

    def name(self, request: Request) -> str:
        """Describe a request for log messages."""
        message = request.message
        step = request.definition.plan.name(message.command.step)
        return (
            f"{'step' if isinstance(message, StepRequest) else 'the verifier at step'} {step!r} of "
            f"run {message.run_id}"
        )

    def _begin_drain(self) -> None:
        self._forget(self._jobs.take_back())

    def _cancelled_reply(self, request: Request) -> Reply:
        """Build the reply for a cancelled request."""
        raise NotImplementedError

    def _statistics(self) -> Statistics:
        jobs = self._jobs
        return {
            "cached_bytes": self._server.cached_bytes,
            "clients": self._server.clients,
            "definitions": len(self._definitions),
            "done": jobs.done,
            "late_s": self._lag.total_s,
            "queued": jobs.queued,
            # A draining actor is killed when this is zero, which must not lose its last replies.
            "running": jobs.busy + (self._sessions.unsent if self._draining else 0),
        }

    # --- Stored data ---

    def _outputs(self, request: Request) -> LoggedOutputs:
        """Return the committed outputs of a request's run, backed by the cache and the log."""
        if self._runs is None:
            self._runs = LoggedRuns(
                self._create_store, cipher_from_key(self._settings.encryption_key)
            )
        compiled = request.definition
        cached = None if request.cached is None else request.cached.committed
        return LoggedOutputs(
            request.message.run_id, compiled.plan, compiled.output_types, self._runs, cached
        )

    def _coordinator(self, client: str) -> Peer:
        """Return the coordinator that has connected as `client`."""
        return self._peer(names.coordinator_of(client))

    def _create_store(self) -> RunStore:
        # Without a configured store, use an empty one so that reads find nothing.
        store = self._settings.store
        return InMemoryCheckpointStore() if store is None else self._open_store(store)

    async def _fetch_inputs(
        self, request: Request, outputs: LoggedOutputs
    ) -> tuple[TaskRecord, dict[int, bytes]]:
        """Return a request's task and parent outputs, reading missing ones from the store."""
        message = request.message

        def read() -> tuple[TaskRecord, dict[int, bytes]]:
            task = outputs.task() if message.task is None else message.task
            return task, {
                step: outputs.data(step) if data is None else data for step, data in message.parents
            }

        task, parents = await self._read(read)
        if request.cached is not None:
            request.cached.task = task
        return task, parents

    async def _read[T](self, read: Callable[[], T]) -> T:
        """Run a blocking store read in a thread, with a timeout of a few seconds.

        The timeout raises `StoreUnavailable`, so that the request can go to an actor that can reach
        the store.
        """
        return await self._with_timeout(runtime_threads.run(read))

    async def _with_timeout[T](self, read: Awaitable[T], records: int = 1) -> T:
        """Await a store read, with a timeout that grows with the number of records.

        Raises:
            StoreUnavailable: The read timed out.
        """
        timeout_s = READ_TIMEOUT_S * (1 + records // 50)
        try:
            async with asyncio.timeout(timeout_s):
                return await read
        except TimeoutError:
            raise StoreUnavailable(
                f"The store did not respond to this process within {timeout_s:g} s."
            ) from None


def _open_store(description: bytes) -> RunStore:
    return open_store(decode(description, StoreSpec))
