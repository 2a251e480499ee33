"""The worker: runs step functions for coordinators. It decides nothing and owns nothing; when it
dies, its steps run elsewhere.
"""

from __future__ import annotations

import asyncio
import ctypes
import logging
import os
import re
import threading
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from typing import Any

import msgspec

from agentraft_ray._identity import digest
from agentraft_ray._protocol.messages import (
    Call,
    CallAcknowledged,
    InnerCall,
    StepCalled,
    StepRaised,
    StepReturned,
)
from agentraft_ray._protocol.plan import BudgetSpec
from agentraft_ray._protocol.records import CallRecorded, TaskRecord
from agentraft_ray._runtime.child_runs import ChildDefinitions, ChildMode, ChildRuns
from agentraft_ray._runtime.compiled_pipeline import CompiledPipeline
from agentraft_ray._runtime.event_loop import EventLoopThread
from agentraft_ray._runtime.import_paths import import_object
from agentraft_ray._runtime.lending import lenders
from agentraft_ray._runtime.sanitize import described, traceback_of
from agentraft_ray._runtime.step_runner import RunningStep, StepRunner, TaskPool
from agentraft_ray._runtime.step_threads import StepThreads
from agentraft_ray.actors.control import Figures
from agentraft_ray.actors.hosting import (
    LoadDefinition,
    LoggedOutputs,
    LoggedRuns,
    OpenStore,
    Request,
    RequestActor,
)
from agentraft_ray.actors.rpc import names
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
from agentraft_ray.actors.rpc.ray_calls import ray_peer
from agentraft_ray.checkpoint.encryption import NoCipher
from agentraft_ray.checkpoint.memory import InMemoryCheckpointStore
from agentraft_ray.errors import AgentRaftError, InvalidPipeline, StoreUnavailable
from agentraft_ray.pipeline import Pipeline, Task
from agentraft_ray.result import RunResult
from agentraft_ray.taxonomy import Cost, FailureCause
from agentraft_ray.telemetry import semantics

__all__ = ["WorkerActor", "WorkerSettings"]


class LentSlots:
    """Belongs to the worker's loop."""

    def __init__(self, jobs: TaskPool, runner_of: Callable[[CompiledPipeline], StepRunner]) -> None:
        self._jobs = jobs
        self._runner_of = runner_of
        # The value is set if a thread slot was released, too.
        self._lent: dict[Request, StepThreads | None] = {}

    def lend(self, request: Request) -> None:
        """The step of this request waits for another run: the next one may begin."""
        running = request.running
        has_thread = isinstance(running, RunningStep) and not running.is_async
        threads = self._lent[request] = (
            self._runner_of(request.definition).threads if has_thread else None
        )
        if threads is not None:
            threads.lend_room()
        request.client_queue.put(StepWaits(request.ask.ticket, True))
        self._jobs.leave_slot()

    def take_back(self, request: Request) -> None:
        """It continues or has ended; does nothing if it has released nothing."""
        if request not in self._lent:
            return
        if (threads := self._lent.pop(request)) is not None:
            threads.take_room_back()
        self._jobs.take_slot()
        if not request.is_settled:
            request.client_queue.put(StepWaits(request.ask.ticket, False))


class CoordinatorRecorder:
    """The way from a step of a worker to the coordinator of its run; see `Recorder`. An unanswered
    call is repeated until the step is cancelled: a successor cancels it before it starts the step
    again.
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
        self, made: tuple[InnerCall, ...], cost: Cost, sequence: int
    ) -> CallAcknowledged | None:
        """See `Recorder`."""
        answer: CallAcknowledged | None = decode(
            await self._ask("record", encode(StepCalled(self._call, 0, made, cost, sequence))),
            CallAcknowledged | None,
        )
        return answer

    async def recorded(self, position: int) -> CallRecorded | None:
        """See `Recorder`."""
        record: CallRecorded | None = decode(
            await self._ask("recorded", position), CallRecorded | None
        )
        return record

    async def run(
        self,
        pipeline: Pipeline,
        task: Task,
        run_id: str,
        budget: BudgetSpec | None,
        mode: ChildMode,
    ) -> RunResult:
        """See `Recorder`."""
        return await self._children().run(pipeline, task, run_id, budget, self._run_id, mode)

    async def child_result(self, pipeline: Pipeline, run_id: str) -> RunResult:
        """See `Recorder`."""
        return await self._children().result(pipeline, run_id)

    async def _ask(self, method: str, what: bytes | int) -> bytes:
        pause_s = _PAUSE_S
        while True:
            try:
                answer: bytes = await self._peer().call(method, self._run_id, what)
                return answer
            except PeerLost as error:
                _log.debug(
                    "a step of run %s cannot record its call yet: %s",
                    self._run_id,
                    error,
                    extra={"run_id": self._run_id},
                )
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, _PAUSE_S_MAX)


_log = logging.getLogger("agentraft_ray")
_PAUSE_S, _PAUSE_S_MAX = 0.05, 1.0
_ASK_S = 60.0
_SECRET_NAME = re.compile(
    r"(^|_)(API)?(KEY|TOKEN|SECRET|CREDENTIAL)S?(_|$)|PASSW|^AGENTRAFT_(STORE|CONFIG)$|^REDIS_URL$",
    re.IGNORECASE,
)
_SECRET_VALUE = re.compile(r"://[^/@\s]*:[^/@\s]+@")


class WorkerSettings(msgspec.Struct, frozen=True):
    """How a worker is made. `store` describes the store that it reads from, None for none; `slots`
    = steps at a time, None for as many as come. `ends_after_s` = the process of a worker for
    isolated steps ends so long after the time-out of a step that has not stopped by then; None:
    such a step is only abandoned. A worker that `asks` has neither store nor key: coordinators send
    it the outputs that its steps read. It forgets the secrets of its environment but `keeps`.
    `wrap` = ``module:function`` that makes a coordinator of a pipeline that a step runs, "" where
    none may. `breaker` = the name of the breaker actor, which holds the rate limits.
    """

    store: bytes | None = None
    slots: int | None = None
    encryption_key: bytes | None = None
    ends_after_s: float | None = None
    asks: bool = False
    keeps: tuple[str, ...] = ()
    wrap: str = ""
    breaker: str = ""


class OpenStep(Request):
    """A request to run a step; see `StepHost`."""

    __slots__ = ()
    actor: WorkerActor

    def recorder(self) -> CoordinatorRecorder:
        """See `StepHost`."""
        return self.actor.recorder(self)

    def stop(self, running: RunningStep) -> None:
        """See `StepHost`."""
        self.actor.end_step(self, running)


class WorkerActor(RequestActor):
    """Runs steps. `settings` = encoded `WorkerSettings`; `leave` ends the process, `peer` makes a
    way to call an actor by its name.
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
        chosen: WorkerSettings = decode(settings, WorkerSettings)
        super().__init__(
            slots=chosen.slots,
            store=chosen.store,
            encryption_key=chosen.encryption_key,
            load=load,
            open_store=open_store,
            limiter=partial(peer or ray_peer, chosen.breaker) if chosen.breaker else None,
            observing=observing,
        )
        self._asking: EventLoopThread | None = None
        if chosen.asks:
            self._asking = EventLoopThread("agentraft asks")
            forget_secrets(chosen.keeps)
        self._make_peer = peer or ray_peer
        self._wrap = chosen.wrap
        self._child_runs: dict[bytes, ChildRuns] = {}
        self._coordinators: dict[str, Peer] = {}
        self._child_definitions = ChildDefinitions()
        # By definition, because each has its own limits.
        self._runners: dict[bytes, StepRunner] = {}
        self._ends_after_s = chosen.ends_after_s
        self._leave = leave
        self._lent = LentSlots(self._jobs, self._runner_of)
        lenders.add(self)
        self._is_doomed = False  # a step has overrun its time, and may not have stopped

    # --- one step ---

    def begin(self, request: Any) -> Awaitable[StepReturned | StepRaised]:
        """Accept a step; the result runs it."""
        work = self._begun(request)
        return self._in_span(semantics.EXECUTE, request, work, _flaw) if request.ask.trace else work

    def _begun(self, request: OpenStep) -> Awaitable[StepReturned | StepRaised]:
        work: StepRequest = request.ask
        if self._asking is None:
            outputs = self._outputs(request)
        else:
            outputs = AskedOutputs(
                work.run_id, request.definition, partial(self._ask, request.client_queue.client)
            )
        near = dict(work.parents)
        if work.task is None or None in near.values():
            return self._run_with_fetched(request, outputs)
        return self._run(request, work.task, near, outputs)  # type: ignore[arg-type]

    def _runner_of(self, compiled: CompiledPipeline) -> StepRunner:
        """Return the runner of a definition. Creating one drops the unused runners of definitions
        that have been evicted.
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
                threads, compiled.limits.max_payload_bytes, self._child_definitions, self._permits
            )
        return runner

    def _overdue_threads(self) -> int:
        return sum(runner.threads.overdue for runner in list(self._runners.values()))

    def _ask(self, client: str, run_id: str, step: int) -> bytes:
        """Get an output of the run from the coordinator of a request; blocks."""
        assert self._asking is not None
        peer = self._coordinator(client)
        try:
            found: bytes = self._asking.run(peer.call("committed", run_id, step), _ASK_S)
        except (AgentRaftError, TimeoutError) as error:
            raise StoreUnavailable(
                f"run {run_id}: coordinator {peer.name} did not return an output: {error}",
                url=peer.name,
                waited_s=_ASK_S,
            ) from None
        return found

    def recorder(self, request: Request) -> CoordinatorRecorder:
        """The way from a step to the coordinator of its run."""
        work: StepRequest = request.ask
        coordinator, children = (
            partial(self._coordinator, request.client_queue.client),
            partial(self._children, request),
        )
        return CoordinatorRecorder(coordinator, work.run_id, work.command.call, children)

    def _children(self, request: Request) -> ChildRuns:
        """What runs the pipelines that steps of the same definition run."""
        compiled: CompiledPipeline = request.definition
        known = self._child_runs.get(compiled.identity)
        if known is None:
            if not self._wrap:
                raise InvalidPipeline(
                    "a step with isolate= cannot run other pipelines: do that in another step"
                )
            deployment = request.client_queue.client.partition(":")[0].rpartition("/")[0]
            wrap = import_object(self._wrap)
            known = self._child_runs[compiled.identity] = ChildRuns(
                lambda pipeline: wrap(deployment, pipeline, compiled)
            )
        return known

    def _coordinator(self, client: str) -> Peer:
        """Who sends requests under the name `client`."""
        deployment, _, index = client.partition(":")[0].rpartition("/")
        name = names.coordinator(deployment, int(index))
        known = self._coordinators.get(name)
        if known is None:
            known = self._coordinators[name] = self._make_peer(name)
        return known

    async def _run_with_fetched(
        self, request: OpenStep, outputs: LoggedOutputs
    ) -> StepReturned | StepRaised:
        task, near = await self._fetched(request, outputs)
        return await self._run(request, task, near, outputs)

    def _run(
        self, request: OpenStep, task: TaskRecord, near: dict[int, bytes], outputs: LoggedOutputs
    ) -> Awaitable[StepReturned | StepRaised]:
        work: StepRequest = request.ask
        running = request.running = self._runner_of(request.definition).prepare(
            work.command, request.definition, work.run_id, task, outputs, near, request
        )
        if self._ends_after_s is None or running.timeout_s is None:
            return running.run()
        return self._watched(running, self._ends_after_s)

    async def _watched(self, running: RunningStep, grace_s: float) -> StepReturned | StepRaised:
        """Run a step under a watchdog that ends this process if it has not stopped: it may block
        this loop, or hang in its thread.
        """
        stopped, returned = threading.Event(), threading.Event()

        def watch() -> None:
            # An outage stops the step's clock.
            while (left_s := (running.left_s() or 0.0) + grace_s) > 0.0:
                if stopped.wait(left_s):
                    return
            # The thread of a suspended or cancelled step usually ends soon after it. By now,
            # another step may be running here.
            if not returned.is_set() or self._overdue_threads() or self._is_doomed:
                self._leave(1)

        threading.Thread(target=watch, name="agentraft step watchdog", daemon=True).start()
        try:
            return await running.run()
        finally:
            returned.set()
            if not self._overdue_threads():
                stopped.set()
                self._is_doomed = False

    def _accepts(self) -> bool:
        return not self._is_doomed and super()._accepts()

    def waits(self, request: Request) -> None:
        """The clock of an async step rings from here on; most are done before they would need one."""
        running: RunningStep | None = request.running
        if isinstance(running, RunningStep) and running.is_async:
            running.watch_timeout()

    def lends(self, step: object, waits: bool) -> None:
        """See `Lender`."""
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
        """The outcome of a step, as the coordinator gets it."""
        self._lent.take_back(request)
        ask = request.ask
        counter = self._counters.get(ask.definition)
        if counter is not None:
            counter.ran(ask.command.step, done.cost.seconds)
        if (
            request.cached is not None
            and isinstance(done, StepReturned)
            and request.cached.add(key := digest(done.data), done.data)
        ):
            return Answered(ask.ticket, done, key)
        return Answered(ask.ticket, done)

    def failed(self, request: Request, error: BaseException) -> Reply:
        """A step that could not start, or that ended its own task."""
        self._lent.take_back(request)
        running: RunningStep | None = request.running
        ticket = request.ask.ticket
        if running is not None:
            return Answered(ticket, running.raised(error))
        if isinstance(error, StoreUnavailable):
            return Returning(ticket, str(error))
        return Answered(
            ticket,
            StepRaised(
                request.ask.command.call,
                FailureCause.RAISED,
                described(error),
                traceback=traceback_of(error),
            ),
        )

    def _called_off(self, request: Request) -> Reply:
        running: RunningStep | None = request.running
        if running is None:
            event = StepRaised(
                request.ask.command.call, FailureCause.RAISED, "it was cancelled before it started"
            )
            return Answered(request.ask.ticket, event)
        return Answered(request.ask.ticket, running.called_off())

    def end_step(self, request: Request, running: RunningStep) -> None:
        """The step has timed out, or waits for people: tell the coordinator, and stop the step if
        possible.
        """
        if (
            self._ends_after_s is not None and not running.is_suspended
        ):  # this process may be about to end: what waits here is better off elsewhere
            self._is_doomed = True
            self._forget(self._jobs.take_back())
        self._end(request, Answered(request.ask.ticket, running.ended()))

    def _figures(self) -> Figures:
        active = sum(runner.threads.active for runner in list(self._runners.values()))
        return super()._figures() | {
            "overdue_threads": self._overdue_threads(),
            "step_threads": active,
        }


class AskedOutputs(LoggedOutputs):
    """The committed outputs of one run, for a step without access to the store: `ask` is a call to
    the run's coordinator.
    """

    __slots__ = ("_ask",)

    def __init__(
        self, run_id: str, compiled: CompiledPipeline, ask: Callable[[str, int], bytes]
    ) -> None:
        super().__init__(
            run_id,
            compiled.plan,
            compiled.output_types,
            LoggedRuns(InMemoryCheckpointStore, NoCipher()),
        )
        self._ask = ask

    def data(self, step: int) -> bytes:
        """See `LoggedOutputs`."""
        return self._ask(self._run_id, step)

    def task(self) -> TaskRecord:
        """See `LoggedOutputs`."""
        found: TaskRecord = decode(self._ask(self._run_id, -1), TaskRecord)
        return found


def forget_secrets(keeps: Collection[str]) -> None:
    """Remove everything that looks like a secret from the environment of this process, also in
    /proc. Ray needs its own.
    """
    libc = ctypes.CDLL(None)
    libc.getenv.restype = ctypes.c_void_p
    for name, value in list(os.environ.items()):
        if (
            name not in keeps
            and not name.startswith("RAY_")
            and (_SECRET_NAME.search(name) or _SECRET_VALUE.search(value))
        ):
            place = libc.getenv(os.fsencode(name))
            if place:
                ctypes.memset(place, ord("*"), len(os.fsencode(value)))
            del os.environ[name]


def _flaw(done: StepReturned | StepRaised) -> str:
    return done.cause.value if isinstance(done, StepRaised) else ""
