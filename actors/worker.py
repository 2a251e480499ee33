"""The worker actor, which runs step functions for coordinators.

A worker owns no run state. If it dies, its steps run on another worker.
"""

import asyncio
import contextlib
import ctypes
import logging
import os
import threading
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from typing import Any

from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.engine.child_forks import fork_child
from agentraft_ray._core.log.folder_bases import RunBlobs
from agentraft_ray._core.log.sanitize import describe_for_log, traceback_of
from agentraft_ray._core.protocol.data.messages import (
    Call,
    CallAcknowledged,
    EffectStatus,
    FindEffect,
    JournalRequest,
    LedgerView,
    StepCalled,
    StepRaised,
    StepReturned,
    UsageReport,
)
from agentraft_ray._core.protocol.data.records import CallRecorded
from agentraft_ray._core.protocol.data.values import Payload, TaskRecord
from agentraft_ray._core.worker.child_runs import ChildRuns
from agentraft_ray._core.worker.effects.lease_messages import LeaseReply, LeaseRequest
from agentraft_ray._core.worker.lending import lenders
from agentraft_ray._core.worker.running_step import RunningStep
from agentraft_ray._core.worker.step_runner import StepRunner
from agentraft_ray._core.worker.step_threads import StepThreads
from agentraft_ray._core.worker.task_pool import TaskPool
from agentraft_ray._util.event_loop import EventLoopThread
from agentraft_ray._util.identity import digest
from agentraft_ray._util.import_paths import import_object
from agentraft_ray._util.load import LoadNotice
from agentraft_ray._util.retries import retry
from agentraft_ray._util.secret_variables import is_secret_variable
from agentraft_ray.actors.control import Statistics
from agentraft_ray.actors.hosting import (
    LoadDefinition,
    LoggedOutputs,
    LoggedRuns,
    OpenStore,
    Request,
    RequestActor,
    RequestSettings,
)
from agentraft_ray.actors.rpc.messages import (
    Answered,
    Reply,
    Returning,
    StepRequest,
    StepWaits,
    decode,
    encode,
)
from agentraft_ray.actors.rpc.peer import Peer, PeerLost
from agentraft_ray.checkpoint._encryption import NoCipher
from agentraft_ray.checkpoint.memory import InMemoryCheckpointStore
from agentraft_ray.errors import AgentRaftError, InvalidPipeline, StoreUnavailable
from agentraft_ray.taxonomy import Cost, FailureCause
from agentraft_ray.telemetry import _semantics as semantics


class LentSlots:
    """The concurrency slots that steps have released while they wait for child runs.

    Use it only from the worker's event loop.
    """

    def __init__(self, jobs: TaskPool, runner_of: Callable[[CompiledPipeline], StepRunner]) -> None:
        self._jobs = jobs
        self._runner_of = runner_of
        # The value is set if a thread slot was released, too.
        self._lent: dict[Request, StepThreads | None] = {}

    def lend(self, request: Request) -> None:
        """Release the slot of a step that is waiting for another run."""
        running = request.running
        has_thread = isinstance(running, RunningStep) and not running.is_async
        threads = self._lent[request] = (
            self._runner_of(request.definition).threads if has_thread else None
        )
        if threads is not None:
            threads.release_slot()
        request.client_queue.put(StepWaits(request.message.ticket, waits=True))
        self._jobs.leave_slot()

    def take_back(self, request: Request) -> None:
        """Reacquire the slot of a step that has resumed or ended, if it was released."""
        if request not in self._lent:
            return
        if (threads := self._lent.pop(request)) is not None:
            threads.reclaim_slot()
        self._jobs.take_slot()
        if not request.is_settled:
            request.client_queue.put(StepWaits(request.message.ticket, waits=False))


class CoordinatorRecorder:
    """A `Recorder` that sends a step's calls to the coordinator of its run.

    If the coordinator is unreachable, the request is retried until the step is cancelled. A
    coordinator that takes over the run cancels the step before restarting it.
    """

    __slots__ = ("_call", "_children", "_peer", "_run_id")

    def __init__(
        self, peer: Callable[[], Peer], run_id: str, call: Call, children: Callable[[], ChildRuns]
    ) -> None:
        self._children = children
        self._peer = peer
        self._run_id = run_id
        self._call = call

    async def record(
        self, requests: tuple[JournalRequest, ...], cost: Cost, sequence: int, usage: UsageReport
    ) -> CallAcknowledged | None:
        """Record calls in the run's log, and return the coordinator's acknowledgement.

        Return None if the run is no longer waiting for this step.
        """
        answer: CallAcknowledged | None = decode(
            await self._request(
                "record", encode(StepCalled(self._call, 0, requests, cost, sequence, usage))
            ),
            CallAcknowledged | None,
        )
        return answer

    async def read_call(self, position: int) -> CallRecorded | None:
        """Fetch the recorded call at a log position from the coordinator."""
        record: CallRecorded | None = decode(
            await self._request("read_call", position), CallRecorded | None
        )
        return record

    async def find_effect(self, request: FindEffect) -> EffectStatus | None:
        """Return the status of an effect, or None if the attempt is over."""
        reply = await self._request("find_effect", encode((self._call, request)))
        status: EffectStatus | None = decode(reply, EffectStatus | None)
        return status

    async def ledger(self, *, reads_logs: bool) -> LedgerView | None:
        """Return the result of `view_ledger` for the run, or None if the attempt is over."""
        view: LedgerView | None = decode(
            await self._request("ledger", reads_logs), LedgerView | None
        )
        return view

    async def report_load(self, notice: LoadNotice) -> None:
        """Notify the run's owner that a call was slow, refused or timed out."""
        with contextlib.suppress(PeerLost):
            await self._peer().call("report_load", self._run_id, notice)

    async def lease(self, request: LeaseRequest) -> LeaseReply:
        """Perform an operation on the entity leases of a call."""
        reply: LeaseReply = decode(
            await self._request("lease_entities", encode((self._call, request))), LeaseReply
        )
        return reply

    @property
    def children(self) -> ChildRuns:
        """The runner of the step's child runs."""
        return self._children()

    async def _request(self, method: str, key: bytes | int) -> bytes:
        reply: bytes = await retry(
            lambda: self._peer().call(method, self._run_id, key),
            retry_on=PeerLost,
            delays_s=_RETRY_DELAYS_S,
            on_retry=lambda error: _log.debug(
                "A step of run %s cannot record its call yet and will retry: %s",
                self._run_id,
                error,
                extra={"run_id": self._run_id},
            ),
        )
        return reply


_log = logging.getLogger("agentraft_ray")
_RETRY_DELAYS_S = (0.05, 0.1, 0.2, 0.4, 0.8, 1.0)
_FETCH_TIMEOUT_S = 60.0


class WorkerSettings(RequestSettings, frozen=True):
    """The startup settings of a worker actor.

    Attributes:
        ends_after_s: For isolated steps, the process exits if a step is still running this long
            after its timeout. If None, such a step is only abandoned.
        asks: Whether the worker has no store or key and fetches outputs from coordinators instead.
            Such a worker also removes secrets from its environment.
        keeps: The names of the secret environment variables that such a worker keeps.
        wrap: The `module:function` that creates a coordinator for a child pipeline, or "" if child
            runs are not allowed.
    """

    ends_after_s: float | None = None
    asks: bool = False
    keeps: tuple[str, ...] = ()
    wrap: str = ""


class OpenStep(Request):
    """A step request in progress, which implements `StepHost`."""

    __slots__ = ()
    actor: WorkerActor

    def recorder(self) -> CoordinatorRecorder:
        """Return a recorder that sends this step's calls to its coordinator."""
        return self.actor.recorder(self)

    def stop(self, running: RunningStep) -> None:
        """Stop the step after a timeout or suspension, and notify the coordinator."""
        self.actor.end_step(self, running)


class WorkerActor(RequestActor):
    """The actor that runs step functions.

    `settings` is an encoded `WorkerSettings`, `leave` exits the process, and `peer` returns a
    client for the actor with a given name.
    """

    message_class = StepRequest
    request_class = OpenStep

    def __init__(
        self,
        settings: bytes,
        *,
        load: LoadDefinition | None = None,
        open_store: OpenStore | None = None,
        leave: Callable[[int], Any] = os._exit,
        peer: Callable[[str], Peer] | None = None,
        observing: bytes | None = None,
    ) -> None:
        config: WorkerSettings = decode(settings, WorkerSettings)
        super().__init__(config, load, open_store, peer, observing)
        self._fetch_loop: EventLoopThread | None = None
        if config.asks:
            self._fetch_loop = EventLoopThread("agentraft asks")
            forget_secrets(config.keeps)
        self._wrap = config.wrap
        self._child_runs: dict[bytes, ChildRuns] = {}
        # One runner per definition, because each has its own limits.
        self._runners: dict[bytes, StepRunner] = {}
        self._ends_after_s = config.ends_after_s
        self._leave = leave
        self._lent = LentSlots(self._jobs, self._get_or_create_runner)
        lenders.add(self)
        self._must_restart = False  # True if a step has timed out and may still be running.

    async def evacuate(self) -> None:
        """Drain, and hand back the steps of all clients."""
        await self.drain()
        await self.hand_back("")

    async def hand_back(self, prefix: str) -> None:
        """Stop the steps of the clients whose names start with `prefix`, at a safe point.

        That is before the step starts, or before its next recorded call. Effects finish.
        """
        self.on_work_loop(partial(self._hand_back, prefix))

    async def release_children(self, run_id: str) -> None:
        """Suspend the child runs that the steps of a suspended run have started here."""
        await asyncio.gather(*(runs.release(run_id) for runs in self._child_runs.values()))

    def _hand_back(self, prefix: str) -> None:
        for request in [
            one for one in self._server.open if one.client_queue.client.startswith(prefix)
        ]:
            if request.running is not None and request.running.has_started:
                request.running.evict()
            else:
                self._forget([request])

    # --- Processing one step ---

    def begin(self, request: Any) -> Awaitable[StepReturned | StepRaised]:
        """Start a step request and return an awaitable that runs the step."""
        work = self._start_step(request)
        return (
            self._in_span(semantics.EXECUTE, request, work, _span_error)
            if request.message.trace
            else work
        )

    def _start_step(self, request: OpenStep) -> Awaitable[StepReturned | StepRaised]:
        work: StepRequest = request.message
        if self._fetch_loop is None:
            outputs = self._outputs(request)
        else:
            outputs = CoordinatorOutputs(
                work.run_id, request.definition, partial(self._request, request.client_queue.client)
            )
        parent_outputs = dict(work.parents)
        if work.task is None or None in parent_outputs.values():
            return self._run_with_fetched(request, outputs)
        return self._run(request, work.task, parent_outputs, outputs)  # type: ignore[arg-type]

    def _get_or_create_runner(self, compiled: CompiledPipeline) -> StepRunner:
        """Return the step runner for a definition, creating it if necessary.

        Creating a runner drops the idle runners of evicted definitions.
        """
        runner = self._runners.get(compiled.identity)
        if runner is None:
            self._runners = {
                identity: other
                for identity, other in self._runners.items()
                if identity in self._definitions or other.threads.active or other.threads.overdue
            }
            threads = StepThreads(compiled.limits.max_step_threads)
            runner = self._runners[compiled.identity] = StepRunner(
                threads,
                compiled.limits.max_payload_bytes,
                self._permits,
                is_worker=True,
            )
        return runner

    def _overdue_threads(self) -> int:
        return sum(runner.threads.overdue for runner in list(self._runners.values()))

    def _request(self, client: str, method: str, run_id: str, wanted: int | bytes) -> Any:
        """Fetch stored data of a run from the request's coordinator. This call blocks."""
        assert self._fetch_loop is not None
        peer = self._coordinator(client)
        try:
            return self._fetch_loop.run(peer.call(method, run_id, wanted), _FETCH_TIMEOUT_S)
        except (AgentRaftError, TimeoutError) as error:
            raise StoreUnavailable(
                f"run {run_id}: coordinator {peer.name} did not return an output: {error}",
                url=peer.name,
                waited_s=_FETCH_TIMEOUT_S,
            ) from None

    def recorder(self, request: Request) -> CoordinatorRecorder:
        """Return a recorder that sends a step's calls to the coordinator of its run."""
        work: StepRequest = request.message
        coordinator = partial(self._coordinator, request.client_queue.client)
        children = partial(self._children, request)
        return CoordinatorRecorder(coordinator, work.run_id, work.command.call, children)

    def _children(self, request: Request) -> ChildRuns:
        """Return the `ChildRuns` object that all steps of the request's pipeline share."""
        compiled: CompiledPipeline = request.definition
        known = self._child_runs.get(compiled.identity)
        if known is None:
            if not self._wrap:
                raise InvalidPipeline(
                    "A step with isolate= cannot run other pipelines. Start the child run from a "
                    "step without isolate=."
                )
            deployment = request.client_queue.client.partition(":")[0].rpartition("/")[0]
            wrap = import_object(self._wrap)
            known = self._child_runs[compiled.identity] = ChildRuns(
                lambda pipeline: wrap(deployment, pipeline, compiled), compiled.pipeline, fork_child
            )
        return known

    async def _run_with_fetched(
        self, request: OpenStep, outputs: LoggedOutputs
    ) -> StepReturned | StepRaised:
        task, parent_outputs = await self._fetch_inputs(request, outputs)
        return await self._run(request, task, parent_outputs, outputs)

    def _run(
        self,
        request: OpenStep,
        task: TaskRecord,
        parent_outputs: dict[int, bytes],
        outputs: LoggedOutputs,
    ) -> Awaitable[StepReturned | StepRaised]:
        work: StepRequest = request.message
        request.task = task
        running = request.running = self._get_or_create_runner(request.definition).prepare(
            work.command, request.definition, work.run_id, task, outputs, parent_outputs, request
        )
        if self._ends_after_s is None or running.timeout_s is None:
            return running.run()
        return self._run_with_watchdog(running, self._ends_after_s)

    async def _run_with_watchdog(
        self, running: RunningStep, grace_s: float
    ) -> StepReturned | StepRaised:
        """Run a step under a watchdog that exits this process if the step outlives its timeout.

        The watchdog is a thread because the step may block the event loop.
        """
        stopped = threading.Event()
        returned = threading.Event()

        def watch() -> None:
            # An outage stops the step's clock.
            while (left_s := (running.left_s() or 0.0) + grace_s) > 0.0:
                if stopped.wait(left_s):
                    return
            # The thread of a suspended or cancelled step usually ends shortly afterwards. Another
            # step may already be running here, so exit only if a thread is still stuck.
            if not returned.is_set() or self._overdue_threads() or self._must_restart:
                self._leave(1)

        threading.Thread(target=watch, name="agentraft step watchdog", daemon=True).start()
        try:
            return await running.run()
        finally:
            returned.set()
            if not self._overdue_threads():
                stopped.set()
                self._must_restart = False

    def _accepts(self) -> bool:
        return not self._must_restart and super()._accepts()

    def waits(self, request: Request) -> None:
        """Start the timeout timer of an async step that did not finish immediately."""
        running: RunningStep | None = request.running
        if isinstance(running, RunningStep) and running.is_async:
            running.watch_timeout()

    def lends(self, step: object, waits: bool) -> None:
        """Release or reacquire a step's slot as it starts or stops waiting for a child run."""
        self.on_work_loop(lambda: self._lend(step, waits))

    def _lend(self, step: object, waits: bool) -> None:
        for request in self._server.open:
            if isinstance(request.running, RunningStep) and request.running.context is step:
                (self._lent.lend if waits else self._lent.take_back)(request)
                return

    def _end(self, request: Request, reply: Reply) -> None:
        self._lent.take_back(request)
        super()._end(request, reply)

    def reply(self, request: Request, done: StepReturned | StepRaised) -> Reply:
        """Build the reply that reports a step's outcome to the coordinator."""
        self._lent.take_back(request)
        message = request.message
        counter = self._find_counter(request)
        if counter is not None and request.running is not None:
            counter.ran(message.command.step, request.running.billed_s)
        if (
            request.cached is not None
            and isinstance(done, StepReturned)
            and request.cached.add(key := digest(done.data), done.data)
        ):
            return Answered(message.ticket, done, key)
        return Answered(message.ticket, done)

    def convert_error(self, request: Request, error: BaseException) -> Reply:
        """Build the reply for a step that could not start or that aborted its own task."""
        self._lent.take_back(request)
        running: RunningStep | None = request.running
        ticket = request.message.ticket
        if running is not None:
            return Answered(ticket, running.error_event(error))
        if isinstance(error, StoreUnavailable):
            return Returning(ticket, str(error))
        return Answered(
            ticket,
            StepRaised(
                request.message.command.call,
                FailureCause.RAISED,
                describe_for_log(error),
                traceback=traceback_of(error),
            ),
        )

    def _cancelled_reply(self, request: Request) -> Reply:
        running: RunningStep | None = request.running
        if running is None:
            event = StepRaised(
                request.message.command.call,
                FailureCause.RAISED,
                "it was cancelled before it started",
            )
            return Answered(request.message.ticket, event)
        return Answered(request.message.ticket, running.cancelled_event())

    def end_step(self, request: Request, running: RunningStep) -> None:
        """Report a timed-out or suspended step to the coordinator, and stop it if possible."""
        if (
            self._ends_after_s is not None and not running.is_suspended
        ):  # This process may exit soon, so return its queued requests.
            self._must_restart = True
            self._forget(self._jobs.take_back())
        self._end(request, Answered(request.message.ticket, running.interruption_event()))

    def _statistics(self) -> Statistics:
        active = sum(runner.threads.active for runner in list(self._runners.values()))
        return super()._statistics() | {
            "overdue_threads": self._overdue_threads(),
            "step_threads": active,
        }


Fetch = Callable[[str, str, int | bytes], Any]
"""A blocking function that calls a coordinator's method with a run's id and one more argument."""


class CoordinatorBlobs(RunBlobs):
    """The blobs of one run, fetched from its coordinator instead of the store."""

    __slots__ = ("_request",)

    def __init__(self, run_id: str, fetch: Fetch) -> None:
        self.run_id = run_id
        self._request = fetch

    def __call__(self, wanted: bytes) -> bytes | None:
        found: bytes | None = self._request("read_blob", self.run_id, wanted)
        return found


class CoordinatorOutputs(LoggedOutputs):
    """The committed outputs of one run, fetched from its coordinator instead of the store."""

    __slots__ = ("_request",)

    def __init__(self, run_id: str, compiled: CompiledPipeline, fetch: Fetch) -> None:
        super().__init__(
            run_id,
            compiled.plan,
            compiled.output_types,
            LoggedRuns(InMemoryCheckpointStore, NoCipher()),
        )
        self._request = fetch

    @property
    def blobs(self) -> RunBlobs:
        """A reader for the captured files of the run's folders."""
        return CoordinatorBlobs(self._run_id, self._request)

    def stored_output(self, payload: Payload, position: int) -> bytes:
        """Fetch an encoded output; see `RunOutputs.stored_output`."""
        if position >= 0:
            committed: bytes = self._request("read_commit", self._run_id, position)
            return committed
        data = self.blobs(payload.digest) if payload.data is None else payload.data
        # The empty store of this worker raises the error for a missing blob.
        return super().stored_output(payload, position) if data is None else data

    def data(self, step: int) -> bytes:
        """Fetch the encoded bytes of a committed output from the coordinator."""
        found: bytes = self._request("read_output", self._run_id, step)
        return found

    def task(self) -> TaskRecord:
        """Fetch the task of the run from the coordinator."""
        found: TaskRecord = decode(self._request("read_output", self._run_id, -1), TaskRecord)
        return found


def forget_secrets(keeps: Collection[str]) -> None:
    """Erase environment variables that look like secrets, including their copies in /proc.

    Variables in `keeps` and Ray's own variables are preserved.
    """
    libc = ctypes.CDLL(None)
    libc.getenv.restype = ctypes.c_void_p
    for name, value in list(os.environ.items()):
        if name not in keeps and not name.startswith("RAY_") and is_secret_variable(name, value):
            address = libc.getenv(os.fsencode(name))
            if address:
                ctypes.memset(address, ord("*"), len(os.fsencode(value)))
            del os.environ[name]


def _span_error(done: StepReturned | StepRaised) -> str:
    return done.cause.value if isinstance(done, StepRaised) else ""
