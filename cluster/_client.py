"""The client through which a program submits runs to a deployment and follows them.

Everything here runs on one event loop. Tasks are submitted in batches, and coordinators push
notifications over a channel.

Submissions are idempotent. If a coordinator dies or its channel breaks, the client resubmits all
unfinished runs, and runs that finished in the meantime return the result from their log.
"""

import asyncio
import contextlib
import logging
import secrets
import time
from collections.abc import Callable, Coroutine, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import msgspec
import uvloop

from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.engine.connection import SUSPEND_S
from agentraft_ray._core.engine.observers import EventHook, EventSequencer
from agentraft_ray._core.engine.window import OnWaiting, RunWait
from agentraft_ray._core.log.commands import budget_spec
from agentraft_ray._core.log.folder_bases import RunBlobs
from agentraft_ray._core.log.notices import Notices
from agentraft_ray._core.log.outputs import PastType, RunOutputs, types_in_log
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.log.tasks import task_record
from agentraft_ray._core.log.traces import CallReader
from agentraft_ray._core.protocol.data.records import decode_record
from agentraft_ray._core.protocol.data.values import TaskRecord
from agentraft_ray._core.protocol.data.waits import needs_human
from agentraft_ray._core.protocol.folding.apply import apply_record
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._folders.bases import current_keeper
from agentraft_ray._result import Commits, RunResult, StepRun, complete, steps_of
from agentraft_ray._util.display import format_count
from agentraft_ray._util.event_loop import EventLoopThread
from agentraft_ray._util.identity import check_run_id
from agentraft_ray._util.in_evaluation import reject_in_evaluation
from agentraft_ray._util.running_step import assigned
from agentraft_ray.actors.controller.spec import DeploymentSpec
from agentraft_ray.actors.coordinator import CoordinatorSettings
from agentraft_ray.actors.rpc import names
from agentraft_ray.actors.rpc.messages import (
    COORDINATOR_FULL,
    UNKNOWN_DEFINITION,
    EventNotification,
    Failed,
    Loaded,
    Noticed,
    Notification,
    Outcome,
    RunSubmission,
    StepsOnDemand,
    SubmissionAccepted,
    SubscriptionStarted,
    decode,
    encode,
    result_of,
)
from agentraft_ray.actors.rpc.peer import Channel, Peer, PeerLost
from agentraft_ray.checkpoint._encryption import Cipher
from agentraft_ray.checkpoint._log_reader import MAX_READ_RECORDS
from agentraft_ray.checkpoint._run_store import RunStore
from agentraft_ray.cluster import _ray_session as ray_session
from agentraft_ray.errors import AgentRaftError, StoreUnavailable
from agentraft_ray.limits import Budget
from agentraft_ray.pipeline import Task
from agentraft_ray.telemetry._tracing import current_trace

_log = logging.getLogger("agentraft_ray")

_MAX_BATCH = 500
_REFRESH_S = 5.0
_ACKNOWLEDGEMENT = b""
_NOTIFICATIONS = list[Notification]
_PAUSES_S = (0.05, 0.1, 0.2, 0.4, 0.8)
_MAX_LOST_S = 120.0  # A coordinator that is unavailable for longer is considered dead.
CLOSED = (
    "The cluster was closed in this program. To continue, start another cluster on the same store "
    "and call resume_all or submit the same tasks again."
)


@dataclass(eq=False)
class Subscription:
    """This program's subscription to one run.

    Attributes:
        submission: The request that starts or attaches to the run.
        ended: Resolves to the run's final outcome.
        definition: The encoded pipeline definition, in case the coordinator lacks it.
        on_waiting: Called whenever the run starts waiting.
        on_event: Called with each event of the run.
        on_attached: Called when the coordinator starts sending events.
        accepted: Resolves when the run is durably stored.
        is_submitted: Whether the run's notifications arrive on the current channel.
        is_unknown: Whether the coordinator does not know the pipeline, so its definition must be
            sent even though the run already exists.
        is_attached: Whether the coordinator has started to send the run's events. When it starts,
            it resends any earlier outcome.
    """

    submission: RunSubmission
    ended: asyncio.Future[Outcome]
    definition: bytes = b""
    on_waiting: Callable[[Outcome], None] | None = None
    on_event: Callable[[EventNotification], None] | None = None
    on_attached: Callable[[SubscriptionStarted], None] | None = None
    accepted: asyncio.Future[SubmissionAccepted] = field(
        default_factory=lambda: asyncio.get_running_loop().create_future()
    )
    is_submitted: bool = False
    is_unknown: bool = False
    is_attached: bool = False

    def wants(self, notification: Notification) -> bool:
        """Return True if a notification should be delivered to this subscription.

        An event subscriber ignores events and outcomes until it is attached.
        """
        return (
            self.is_attached
            or not self.submission.listening
            or not isinstance(notification, Outcome | EventNotification)
        )


class CoordinatorClient:
    """A program's client for one coordinator actor.

    `pauses_s` lists the delays between calls to a lost coordinator, and its last value repeats. The
    client gives up after `max_lost_s` seconds.
    """

    def __init__(
        self,
        client: str,
        peer: Peer,
        *,
        pauses_s: Sequence[float] = _PAUSES_S,
        max_lost_s: float = _MAX_LOST_S,
        notices: Notices | None = None,
    ) -> None:
        self.notices = notices or Notices()
        self._client = client
        self._peer = peer
        self._pauses_s = pauses_s
        self._max_lost_s = max_lost_s
        self._subscriptions: dict[str, list[Subscription]] = {}
        self._queue: list[Subscription] = []
        self._registered: set[bytes] = set()
        self._channel: Channel | None = None
        self._flusher: asyncio.Task[None] | None = None
        self._submitting = asyncio.Lock()
        self._is_closed = False

    # --- Interface for the cluster ---

    def follow(self, subscription: Subscription) -> None:
        """Submit a task and follow its run, or follow an existing run.

        The subscription fails immediately if the client is closed.
        """
        if self._is_closed:
            self._fail(subscription, StoreUnavailable(CLOSED))
            return
        others = self._subscriptions.setdefault(subscription.submission.run_id, [])
        if subscription in others:
            return
        others.append(subscription)
        self._send(subscription)

    def forget(self, subscription: Subscription) -> None:
        """Stop following a run. The run itself continues."""
        run_id = subscription.submission.run_id
        left = [other for other in self._subscriptions.get(run_id, ()) if other is not subscription]
        if left:
            self._subscriptions[run_id] = left
        else:
            self._subscriptions.pop(run_id, None)

    async def suspend(self, run_id: str) -> list[str] | None:
        """Suspend a run, unless this program still follows it. See `CoordinatorActor.suspend`."""
        async with self._submitting:  # The request must not overtake the run's submission.
            if run_id in self._subscriptions:
                return []
        children: list[str] | None = await self.call("suspend", self._client, run_id)
        return children

    async def call(self, method: str, *args: Any) -> Any:
        """Call an idempotent coordinator method, retrying while the coordinator restarts.

        Raises:
            StoreUnavailable: The coordinator stays unavailable for `max_lost_s` seconds.
        """
        return await self._with_retries(lambda: self._peer.call(method, *args))

    async def register(self, identity: bytes, definition: bytes) -> Loaded:
        """Load a pipeline definition on the coordinator and its workers.

        The result holds an error if loading fails or yields a pipeline other than `identity`.
        """
        loaded: Loaded = decode(await self.call("register", definition), Loaded)
        if loaded.error:
            return loaded
        if loaded.identity != identity:
            why = (
                "The cluster imports a different pipeline under this name than this program does. "
                "Deploy the same source files to every machine."
            )
            return Loaded(loaded.identity, "FingerprintMismatch", why)
        self._registered.add(identity)
        return loaded

    async def close(self) -> None:
        """Close the channel and fail all subscriptions with `StoreUnavailable`.

        The runs themselves continue.
        """
        self._is_closed = True
        if self._channel is not None:
            self._channel.close()
        if self._flusher is not None:
            self._flusher.cancel()
            await asyncio.gather(self._flusher, return_exceptions=True)
        for subscription in self._all_subscriptions():
            self._fail(subscription, StoreUnavailable(CLOSED))

    # --- Submissions ---

    def _send(self, *subscriptions: Subscription) -> None:
        self._queue += subscriptions
        if self._flusher is None or self._flusher.done():
            self._flusher = asyncio.get_running_loop().create_task(self._flush())

    async def _flush(self) -> None:
        while self._queue:
            batch = self._queue[:_MAX_BATCH]
            self._queue = self._queue[_MAX_BATCH:]
            try:
                batch = list(await self._with_definitions(batch))
                async with self._submitting:
                    await self._submit([item for item in batch if self._is_followed(item)])
            except AgentRaftError as error:
                # The coordinator is unreachable, so fail the other batches now instead of timing
                # out on each.
                if self._channel is None:
                    batch = self._all_subscriptions()
                    self._queue = []
                for queued in batch:
                    self._fail(queued, error)

    def _is_followed(self, subscription: Subscription) -> bool:
        return subscription in self._subscriptions.get(subscription.submission.run_id, ())

    def _all_subscriptions(self) -> list[Subscription]:
        return [other for others in self._subscriptions.values() for other in others]

    async def _with_definitions(self, batch: Sequence[Subscription]) -> Sequence[Subscription]:
        """Register any missing pipelines of a batch with the coordinator, and return the batch.

        If the coordinator rejects a pipeline, its new tasks fail, and its existing runs are
        submitted without a definition.
        """
        wanted = {
            item.submission.definition: item.definition
            for item in batch
            if item.submission.task is not None or item.is_unknown
        }
        for identity in wanted.keys() - self._registered:
            loaded = await self.register(identity, wanted[identity])
            if loaded.error:
                error = rebuild_error(loaded.error, loaded.message, {})
                for queued in [item for item in batch if item.submission.definition == identity]:
                    if queued.submission.task is not None:
                        self._fail(queued, error)
                    else:
                        queued.submission = msgspec.structs.replace(
                            queued.submission, definition=b""
                        )
                        queued.is_unknown = False
        return batch

    async def _submit(self, batch: Sequence[Subscription]) -> None:
        if not batch:
            return
        data = encode([item.submission for item in batch])
        channel, responses = await self._with_retries(lambda: self._call_submit(data))
        again: list[Subscription] = []
        for queued, accepted in zip(batch, responses, strict=True):
            # The definition was never registered, or the coordinator has restarted since.
            if accepted.error == UNKNOWN_DEFINITION:
                self._registered.discard(queued.submission.definition)
                queued.is_unknown = True
                again.append(queued)
            elif accepted.error == COORDINATOR_FULL:
                again.append(queued)
            elif accepted.error:
                self._fail(
                    queued, rebuild_error(accepted.error, accepted.message, dict(accepted.fields))
                )
            else:
                queued.is_submitted = channel is self._channel
                if not queued.is_submitted:  # The channel broke during the call.
                    again.append(queued)
                if not queued.accepted.done():
                    queued.accepted.set_result(accepted)
        if again:
            self._queue += again
            await asyncio.sleep(self._pauses_s[0])

    async def _call_submit(self, data: bytes) -> tuple[Channel, list[SubmissionAccepted]]:
        """Submit a batch, and return the notification channel used for it and the responses."""
        channel = self._channel
        if channel is None:
            channel = self._channel = await self._peer.open_channel(self, self._client)
            # Acknowledge the notifications that arrived while the channel was opening.
            channel.send(_ACKNOWLEDGEMENT)
        return channel, decode(
            await self._peer.call("submit", self._client, data), list[SubmissionAccepted]
        )

    def _fail(self, subscription: Subscription, error: AgentRaftError) -> None:
        self.forget(subscription)
        for future in (subscription.accepted, subscription.ended):
            if not future.done():
                # Each future gets its own exception object.
                future.set_exception(type(error)(str(error), **error.fields))
                # Mark the exception as retrieved, because the caller may await only one of the
                # futures.
                future.exception()

    # --- Notifications ---

    def message_received(self, message: bytes) -> None:
        """Deliver a batch of notifications."""
        notifications: list[Notification] = decode(message, _NOTIFICATIONS)
        for notification in notifications:
            if isinstance(notification, Noticed):
                self.notices.send(notification.run_id, notification.notice)
            else:
                self._deliver(notification)
        if self._channel is not None:
            self._channel.send(_ACKNOWLEDGEMENT)

    def channel_closed(self, error: PeerLost) -> None:
        """Submit all followed runs again, on a new channel."""
        self._channel = None
        again = [
            subscription for subscription in self._all_subscriptions() if subscription.is_submitted
        ]
        for candidate in self._all_subscriptions():
            candidate.is_submitted = candidate.is_attached = False
        if again:
            _log.warning(
                "Resubmitting %s after losing a coordinator: %s",
                format_count(len(again), "run"),
                error,
            )
            self._send(*again)

    def _deliver(self, notification: Notification) -> None:
        for subscription in [
            candidate
            for candidate in self._subscriptions.get(notification.run_id, ())
            if candidate.wants(notification)
        ]:
            match notification:
                case EventNotification():
                    if subscription.on_event is not None:
                        subscription.on_event(notification)
                case SubscriptionStarted():
                    subscription.is_attached = True
                    if subscription.on_attached is not None:
                        subscription.on_attached(notification)
                case Failed():
                    self._on_failed(subscription, notification)
                case Outcome(status="waiting"):
                    if subscription.on_waiting is not None:
                        subscription.on_waiting(notification)
                case Outcome():
                    self.forget(subscription)
                    for future, value in (
                        (subscription.accepted, SubmissionAccepted(notification.run_id)),
                        (subscription.ended, notification),
                    ):
                        if not future.done():
                            future.set_result(value)  # type: ignore[arg-type]

    def _on_failed(self, subscription: Subscription, notification: Failed) -> None:
        """Handle a notification that the coordinator cannot continue a run.

        If the store has lost the run, for example in a failover, its task is submitted again.
        """
        if notification.error == "RunNotFound" and subscription.submission.task is not None:
            run_id = notification.run_id
            _log.warning(
                "The store has lost run %s, so its task is being submitted again.",
                run_id,
                extra={"run_id": run_id},
            )
            subscription.is_submitted = False
            self._send(subscription)
        else:
            self._fail(
                subscription,
                rebuild_error(notification.error, notification.message, dict(notification.fields)),
            )

    async def _with_retries(self, call: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
        pauses: Iterator[float] = iter(self._pauses_s)
        lost_since: float | None = None
        loop = asyncio.get_running_loop()
        while True:
            try:
                return await call()
            except PeerLost as error:
                lost_since = lost_since or loop.time()
                lost_s = loop.time() - lost_since
                if lost_s > self._max_lost_s:
                    message = (
                        f"{self._peer.name} has been unavailable for {lost_s:.0f} s ({error}). "
                        "Its runs can be resumed on another cluster."
                    )
                    raise StoreUnavailable(message) from None
                await asyncio.sleep(next(pauses, self._pauses_s[-1]))


def rebuild_error(name: str, message: str, fields: dict[str, Any]) -> AgentRaftError:
    """Rebuild an AgentRaft error from its class name, message and fields."""
    from agentraft_ray import errors  # noqa: PLC0415 - looked up by name

    found = getattr(errors, name, None)
    kind = (
        found if isinstance(found, type) and issubclass(found, AgentRaftError) else AgentRaftError
    )
    return kind(message, **fields)


class Subscriber:
    """A receiver of one run's events and result, used on the cluster's event loop.

    If `until_waiting` is set and the run starts waiting, for example for a human, `on_waiting` is
    called. Without that callback, `result` returns a waiting result.
    """

    def __init__(
        self,
        compiled: CompiledPipeline,
        store: RunStore,
        cipher: Cipher,
        submission: RunSubmission,
        hook: EventHook | None,
        *,
        until_waiting: bool,
        on_waiting: OnWaiting | None = None,
    ) -> None:
        self._compiled = compiled
        self._store = store
        self._cipher = cipher
        self.run_id = submission.run_id
        self._started = time.perf_counter()
        loop = asyncio.get_running_loop()
        self._parked: asyncio.Future[Outcome] = loop.create_future()
        self.subscription = Subscription(submission, loop.create_future(), compiled.definition)
        if until_waiting:
            self.subscription.on_waiting = partial(_note_wait, self._parked, on_waiting)
        self._events = (
            None
            if hook is None
            else EventSequencer(RunLogs(store, cipher), self.run_id, compiled.plan, hook)
        )
        if (events := self._events) is not None:
            self.subscription.on_event = lambda notification: events.event(notification.announce)
            self.subscription.on_attached = lambda notification: events.on_attached(
                notification.index
            )

    async def submit(self, client: CoordinatorClient) -> SubmissionAccepted:
        """Submit the run and wait until it is stored, or raise the reason for its rejection."""
        self.client = client
        client.follow(self.subscription)
        try:
            return await self.subscription.accepted
        except asyncio.CancelledError:
            client.forget(self.subscription)
            raise

    async def result(self) -> RunResult:
        """Return the run's result once it ends or, with `until_waiting`, starts waiting.

        Raises:
            AgentRaftError: The run cannot be followed, for example `RunIdConflict` or
                `StoreUnavailable`.
        """
        try:
            await asyncio.wait(
                [self.subscription.ended, self._parked], return_when=asyncio.FIRST_COMPLETED
            )
            outcome = self._outcome()
            self.client.forget(self.subscription)
            if self._events is not None:
                await self._events.flush()
        finally:
            self.client.forget(self.subscription)
            if self._events is not None:
                self._events.cancel()
        blobs = RunBlobs(self._store, self._cipher, self.run_id)
        with assigned(current_keeper, blobs.keeper()):
            result = self._result_from(outcome)
        await blobs.preload_result(None, result.output)
        if outcome.may_have_actions:
            state = await RunLogs(self._store, self._cipher).fold(self.run_id)
            # The run may have continued since the outcome, and both parts must share one state.
            result.cost = state.cost.view()
            result.totals = msgspec.structs.replace(
                result.totals, charged=state.charged, estimated=state.estimated
            )
            await complete(result, state, CallReader(self._store, self._cipher, self.run_id))
        return result

    def _result_from(self, outcome: Outcome) -> RunResult:
        """Convert an outcome to a `RunResult` whose steps are read from the log on first access."""
        elapsed_ms = (time.perf_counter() - self._started) * 1000.0
        # Match by name, because the pipeline may have changed since the run ended.
        declared = next(
            (
                output_type
                for output_type in reversed(self._compiled.output_types)
                if output_type.step == outcome.last_step
            ),
            None,
        )
        return result_of(outcome, PastType(declared), StepsOnDemand(self._steps), elapsed_ms)

    def _outcome(self) -> Outcome:
        """Return the run's final outcome if there is one, and otherwise its waiting outcome."""
        ended = self.subscription.ended
        if self._parked.done() and (not ended.done() or ended.exception() is not None):
            return self._parked.result()
        return ended.result()

    def _steps(self) -> Sequence[StepRun]:
        """Read the result of each step from the log. This call blocks."""
        state = RunState(self.run_id)
        commits = Commits()
        while True:
            batch = self._store.read_blocking(self.run_id, state.index, MAX_READ_RECORDS)
            for stored in batch:
                record = decode_record(
                    self._cipher.decrypt(self.run_id, state.index, stored, state.head)
                )
                apply_record(state, record, stored)
                commits.note(record)
            if len(batch) < MAX_READ_RECORDS:
                break
        outputs = RunOutputs(
            state, types_in_log(state, self._compiled.output_types), self._store, self._cipher
        )
        return steps_of(state, outputs, commits)


def _note_wait(
    parked: asyncio.Future[Outcome], on_waiting: OnWaiting | None, outcome: Outcome
) -> None:
    if on_waiting is not None:
        stop = (
            partial(_note_wait, parked, None, outcome)
            if needs_human(outcome.waits, outcome.resume_at)
            else None
        )
        on_waiting(RunWait(tuple(outcome.waits), outcome.resume_at, stop))
    elif not parked.done():
        parked.set_result(outcome)


async def _register(client: CoordinatorClient, compiled: CompiledPipeline) -> None:
    loaded = await client.register(compiled.identity, compiled.definition)
    if loaded.error:
        raise rebuild_error(loaded.error, loaded.message, {})


class ClusterClient:
    """This program's connection to the coordinators of a deployment.

    The async methods must run on the `background` event loop.
    """

    def __init__(self, spec: CoordinatorSettings, store: RunStore, cipher: Cipher) -> None:
        self.name = spec.deployment
        self.background = EventLoopThread(f"agentraft {self.name}", CLOSED, uvloop.new_event_loop())
        self.is_closed = False  # Set as soon as closing starts.
        self.is_connected = True
        self._callers: set[asyncio.Task[Any]] = set()
        self.notices = Notices()
        self.controller = ray_session.peer(names.controller(self.name))
        self._is_elastic = "coordinator" in spec.elastic
        self._client = secrets.token_hex(8)
        self._store = store
        self._cipher = cipher
        self._coordinator_clients: list[CoordinatorClient] = []
        self._add_clients(spec.coordinators)
        self._refreshing: asyncio.Task[None] | None = None

    @property
    def coordinators(self) -> int:
        """The number of coordinators among which this program divides its runs."""
        return len(self._coordinator_clients)

    def _add_clients(self, coordinators: int) -> None:
        self._coordinator_clients += [
            CoordinatorClient(
                self._client,
                ray_session.peer(names.coordinator(self.name, index)),
                notices=self.notices,
            )
            for index in range(self.coordinators, coordinators)
        ]

    async def _refresh(self) -> None:
        """Learn of added coordinators. Any coordinator can follow a run that another one owns."""
        await asyncio.sleep(_REFRESH_S)
        with contextlib.suppress(AgentRaftError):
            spec: DeploymentSpec = decode(await self.controller.call("describe"), DeploymentSpec)
            self._add_clients(spec.shared.coordinators)

    @contextlib.contextmanager
    def waiting_caller(self) -> Iterator[None]:
        """Mark the current task as a caller that suspends its run when it is cancelled."""
        task = asyncio.current_task()
        assert task is not None
        self._callers.add(task)
        try:
            yield
        finally:
            self._callers.discard(task)

    async def disconnect(self) -> None:
        """Stop following runs. The runs continue, unless their callers have been cancelled."""
        # A program that exits cancels its tasks twice, and so does not wait for the suspensions.
        if cancelled := [task for task in self._callers if task.cancelling()]:
            await asyncio.wait(cancelled, timeout=SUSPEND_S)
        self.is_connected = False
        if self._refreshing is not None:
            self._refreshing.cancel()
        for client in self._coordinator_clients:
            await client.close()

    async def begin(
        self,
        compiled: CompiledPipeline,
        run_id: str,
        task: TaskRecord | None,
        hook: EventHook | None,
        *,
        until_waiting: bool = False,
        budget: Budget | None = None,
        on_waiting: OnWaiting | None = None,
    ) -> Subscriber:
        """Submit a task, or attach to an existing run if `task` is None.

        Returns:
            A subscriber for the run, once the run is stored.

        Raises:
            RunIdConflict: The run id belongs to a different task.
            StoreError: The run could not be stored.
        """
        reject_in_evaluation("submit a run to a cluster, where its effects would be real")
        check_run_id(run_id)
        limits = None if budget is None else budget_spec(budget)
        passive = task is None and not until_waiting
        submission = RunSubmission(
            run_id,
            compiled.identity,
            task,
            listening=hook is not None,
            trace=current_trace(),
            budget=limits,
            passive=passive,
            is_awaited=until_waiting,
        )
        subscriber = Subscriber(
            compiled,
            self._store,
            self._cipher,
            submission,
            hook,
            until_waiting=until_waiting,
            on_waiting=on_waiting,
        )
        if self._is_elastic and (not self._refreshing or self._refreshing.done()):
            self._refreshing = asyncio.create_task(self._refresh())
        await subscriber.submit(self._client_for(run_id))
        return subscriber

    async def accept(self, compiled: CompiledPipeline, run_id: str, task: Task) -> bool:
        """Store a run for a task without following it, and return True if the run is new."""
        subscriber = await self.begin(compiled, run_id, task_record(task, compiled.limits), None)
        subscriber.client.forget(subscriber.subscription)
        return subscriber.subscription.accepted.result().created

    async def take_over(self) -> int:
        """Resume the runs of all pipelines that have no owner, and return their number."""
        clients = list(self._coordinator_clients)
        return sum([await one.call("take_over", len(clients)) for one in clients])

    async def adopt(
        self,
        pipelines: Sequence[CompiledPipeline],
        run_ids: list[str] | None = None,
        *,
        with_rows: bool = False,
    ) -> None:
        """Let each coordinator scan its shard once. See `CoordinatorActor.adopt`."""
        clients = list(self._coordinator_clients)
        identities = [compiled.identity for compiled in pipelines]
        for client in clients:
            while not await client.call("adopt", identities, len(clients), run_ids, with_rows):
                for compiled in pipelines:
                    await _register(client, compiled)

    async def wake(self, run_id: str) -> None:
        """Resume a run that is waiting or has no owner."""
        await self._client_for(run_id).call("resume", [run_id])

    async def suspend(self, run_id: str) -> None:
        """Suspend a run whose caller has stopped, and its child runs, and wait for that."""
        children = await self._client_for(run_id).suspend(run_id)
        if children is None:  # After scaling or a failure, another coordinator may own the run.
            others = [it for it in self._coordinator_clients if it is not self._client_for(run_id)]
            replies = await asyncio.gather(*(client.suspend(run_id) for client in others))
            children = [child for reply in replies for child in reply or ()]
        await asyncio.gather(*map(self.suspend, children))

    async def restart(self, compiled: CompiledPipeline, run_id: str) -> None:
        """Make the coordinator resume a waiting run, using the code of `compiled`."""
        client = self._client_for(run_id)
        while not await client.call("resume", [run_id], compiled.identity):
            await _register(client, compiled)

    async def seal_page(self, batch: str, number: int) -> bool:
        """Have a coordinator seal a page of a batch, or raise the StoreError of its failure."""
        reply = await self._client_for(f"{batch}.{number}").call("seal_page", batch, number)
        if isinstance(reply, AgentRaftError):
            raise reply
        return bool(reply)

    def _client_for(self, run_id: str) -> CoordinatorClient:
        clients = self._coordinator_clients
        return clients[names.shard_of(run_id, len(clients))]
