"""The coordinator actor, which hosts a `RunManager` and serves client programs."""

import asyncio
import contextlib
import logging
import os
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from agentraft_ray._batch_table.sealing import seal_page
from agentraft_ray._core.engine.budgets.accounts import VERDICT_ENDED
from agentraft_ray._core.engine.connection import SUSPEND_S
from agentraft_ray._core.engine.managed_run import ManagedRun, RunReport, RunRequest
from agentraft_ray._core.engine.manager import OUTAGES, AtCapacity, RunManager
from agentraft_ray._core.engine.manager.tasks import BackgroundTasks
from agentraft_ray._core.log.lease import Owner
from agentraft_ray._core.log.lineage import view_ledger
from agentraft_ray._core.log.notices import Notice
from agentraft_ray._core.log.outputs import RunOutputs
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.data.messages import (
    Announce,
    Call,
    CallAcknowledged,
    FindEffect,
    StepCalled,
)
from agentraft_ray._core.protocol.data.waits import needs_operator, waits_only_for_humans
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._core.worker.effects.lease_messages import LeaseRequest
from agentraft_ray._providers.process_permits import warn_unused
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.identity import CHILD_RUN_ID, is_single_run
from agentraft_ray._util.load import LoadNotice
from agentraft_ray._util.retries import retry
from agentraft_ray.actors.breaker.client import ClusterBreakers
from agentraft_ray.actors.checkpoint_store import ClusterStore, StoreSpec
from agentraft_ray.actors.control import ControlledActor, Statistics
from agentraft_ray.actors.controller.watchdog import watch_controller
from agentraft_ray.actors.pipelines import LoadedPipeline, LoadedPipelines, load_at_workers
from agentraft_ray.actors.remote_executor import RemoteExecutor
from agentraft_ray.actors.rpc import names
from agentraft_ray.actors.rpc.messages import (
    COORDINATOR_FULL,
    UNKNOWN_DEFINITION,
    EventNotification,
    Loaded,
    Noticed,
    Reply,
    RunSubmission,
    StepRequest,
    SubmissionAccepted,
    SubscriptionStarted,
    VerdictRequest,
    build_failure,
    build_outcome,
    decode,
    encode,
)
from agentraft_ray.actors.rpc.peer import Channel, Peer, PeerLost, Receiver
from agentraft_ray.actors.rpc.pool import Pool
from agentraft_ray.actors.rpc.ray_calls import ray_peer
from agentraft_ray.actors.rpc.subscriptions import Subscriptions
from agentraft_ray.actors.rpc.timings import Timings
from agentraft_ray.actors.shards import ShardWatch
from agentraft_ray.breaker._scoped import BreakerPolicy
from agentraft_ray.checkpoint._encryption import cipher_from_key
from agentraft_ray.coordinator._notify.destinations import NotifySettings
from agentraft_ray.coordinator._notify.notifier import Notifier
from agentraft_ray.errors import AgentRaftError, OwnershipLost, StoreError
from agentraft_ray.limits import Limits
from agentraft_ray.pipeline._step import ray_options_of
from agentraft_ray.taxonomy import Cost

WAITING = "waiting:"
"""The prefix of the statistics that count the requests waiting for each worker group."""


class LeaseWatch:
    """A monitor of one coordinator's own lease.

    `poll_s` is the retry interval, in seconds, while the store is unreachable.
    """

    def __init__(self, owner: Owner, index: int, poll_s: float) -> None:
        self._owner = owner
        self._index = index
        self._poll_s = poll_s
        self._lapses_seen = 0

    def is_late(self) -> bool:
        """Return True if this coordinator's lease is overdue, was revoked or has lapsed.

        Another coordinator may then own its runs, so no step may start.
        """
        return (
            self._owner.is_late or self._owner.is_revoked or self._owner.lapses != self._lapses_seen
        )

    @property
    def has_lapsed(self) -> bool:
        """Whether the lease was renewed after expiring and run ownership is not yet rechecked."""
        return self._owner.lapses != self._lapses_seen and not self._owner.is_late

    async def confirm(self) -> None:
        """Wait until the store confirms whether this coordinator has been replaced."""
        while not self._owner.is_revoked:
            try:
                await self._owner.confirm()
                return
            except OwnershipLost:
                return
            except StoreError as error:
                _log.debug(
                    "Coordinator %d cannot yet check whether it was replaced: %s",
                    self._index,
                    error,
                )
                await asyncio.sleep(self._poll_s)

    async def check_ownership(self, drop_taken_over: Callable[[], Awaitable[int]]) -> None:
        """Drop the runs that other owners took over while the lease was expired.

        A lease can expire before it is renewed, for example when this process is suspended.
        """
        lapses = self._owner.lapses
        try:
            lost = await drop_taken_over()
        except StoreError as error:
            _log.debug("Cannot read the owners of the runs yet: %s", error)
            return
        self._lapses_seen = lapses
        if lost:
            _log.warning(
                "The lease of coordinator %d expired, and %d of its runs were taken over by other "
                "owners.",
                self._index,
                lost,
            )


_log = logging.getLogger("agentraft_ray")

_MAX_CREDITS = 50_000  # The maximum number of open requests from this coordinator to one worker.
# A worker with reserved resources gets one request at a time, so that the next step goes to the
# first free worker.
_MAX_RESERVED_CREDITS = 1
_MIN_CREDITS = 16  # See `Pool`.
_IDLE_TICKS = 20  # A coordinator without runs checks its lease this many times less often.
_LAST_NOTIFICATION_S = 12.0  # Less than the time for which the controller awaits `shut_down`.


class CoordinatorSettings(msgspec.Struct, frozen=True):
    """The startup settings of a coordinator actor.

    `cluster` is a random id for each launch, and `groups` maps each worker group to the names of
    its workers.
    """

    deployment: str
    cluster: str
    index: int
    coordinators: int
    store: StoreSpec
    groups: dict[str, list[str]]
    verifiers: list[str]
    max_runs: int = 50_000
    encryption_key: str = ""
    limits: Limits = Limits()
    launched_with: dict[str, str] = {}  # See `ClusterSettings.as_text`.
    elastic: tuple[str, ...] = ()  # The roles whose pools can grow.
    controller_timeouts_s: tuple[float, float] | None = None  # See `watch_controller`.
    notify: NotifySettings = NotifySettings()


class CoordinatorActor(ControlledActor):
    """The actor that drives one shard of a cluster's runs.

    The actor may lose its in-memory state at any time, because a restart recovers every run from
    its log. `peer` returns a client for the actor with a given name, and `leave` exits the process.
    """

    def __init__(
        self,
        settings: bytes,
        *,
        peer: Callable[[str], Peer] | None = None,
        leave: Callable[[int], Any] = os._exit,
        timings: Timings | None = None,
        observing: bytes | None = None,
    ) -> None:
        super().__init__(observing)
        self.timings = timings or Timings()
        spec: CoordinatorSettings = decode(settings, CoordinatorSettings)
        self.settings = spec
        self._client = _client_prefix(spec, spec.index) + self.incarnation
        self._make_peer = peer or ray_peer
        self._leave = leave
        self._tasks = BackgroundTasks(self.timings.others_poll_s)
        self._opening = asyncio.Lock()
        self._while_open = contextlib.AsyncExitStack()
        self._is_open = self._is_evacuating = False
        self._group_options: dict[str, dict[str, Any]] = {}
        self.subscriptions = Subscriptions(
            max_silent_s=self.timings.max_silent_s, clock=self.timings.clock
        )
        self.store = ClusterStore(spec.store, self._make_peer(names.store(spec.deployment)))
        self.store.use_cipher(cipher_from_key(spec.encryption_key or None))
        self.owner = Owner(self.store, spec.limits.lease_ttl_s, f"{spec.cluster}.{spec.index}.")
        self.lease = LeaseWatch(self.owner, spec.index, self.timings.others_poll_s)
        self.pipelines = LoadedPipelines(self.store)
        self.verifier_pool = self._pool("", spec.verifiers, "verifier")
        self.pools = {group: self._pool(group, workers) for group, workers in spec.groups.items()}
        self.executor = RemoteExecutor(self._get_or_create_pool, self.verifier_pool)
        self.manager: RunManager[LoadedPipeline] = RunManager(
            RunLogs(self.store),
            self.owner,
            lambda _: self.executor,
            self.pipelines.find,
            persistent=True,
            on_notice=self._pass_notice,
            max_runs=spec.max_runs,
            capacity_wait_s=self.timings.capacity_wait_s,
        )
        self.scheduler = self.manager.scheduler
        self.executor.on_answer = self.scheduler.feed
        self.shards = ShardWatch(
            self.manager,
            spec.deployment,
            spec.cluster,
            spec.index,
            spec.coordinators,
            self._disown,
            self.lease.is_late,
            spec.limits.lease_ttl_s,
            self.timings.others_poll_s,
        )
        self._breakers: dict[BreakerPolicy, ClusterBreakers] = {}
        self.pipelines.on_loaded = self._host
        # A restarted actor resumes its runs without waiting for a call.
        if self._work_loop is not None:
            self._tasks.spawn(self._ready())
            if spec.index == 0 and spec.controller_timeouts_s:
                controller = self._make_peer(names.controller(spec.deployment))
                self._tasks.spawn(watch_controller(controller, *spec.controller_timeouts_s))

    # --- Client interface ---

    async def register(self, definition: bytes) -> bytes:
        """Load a pipeline definition here and on one worker of each group that it uses.

        Returns:
            An encoded `Loaded` with the pipeline's identity, or with the error.
        """
        await self._ready()
        try:
            hosted = await self.pipelines.load(definition)
            loaded = await load_at_workers(
                hosted, lambda group: self._get_or_create_pool(group).actors, self.timings
            )
            # After an error, no caller learns the identity, so nothing is stored.
            if not loaded.error:
                await self.pipelines.keep(hosted)
            return encode(loaded)
        except AgentRaftError as error:
            return encode(Loaded(b"", type(error).__name__, str(error)))
        except Exception as error:  # noqa: BLE001 - importing user modules can raise anything
            return encode(Loaded(b"", "InvalidConfig", f"{type(error).__name__}: {error}"))

    async def submit(self, client: str, batch: bytes) -> bytes:
        """Submit an encoded list of `RunSubmission`.

        Returns:
            An encoded list of `SubmissionAccepted`. Accepted submissions are already durable.
        """
        await self._ready()
        follower = _RemoteFollower(self.subscriptions, client)
        requests: list[RunSubmission] = decode(batch, list[RunSubmission])
        submissions = [self._submission(request, follower) for request in requests]
        answers = iter(
            await self.manager.submit(
                [submission for submission in submissions if submission is not None]
            )
        )
        replies = [
            _reply(request.run_id, None if submitted is None else next(answers))
            for request, submitted in zip(requests, submissions, strict=True)
        ]
        return encode(replies)

    def _submission(
        self, request: RunSubmission, follower: _RemoteFollower
    ) -> RunRequest[LoadedPipeline] | None:
        """Convert a submission to a `RunRequest`, or None if its definition is not registered."""
        hosted = self.pipelines.use(request.definition)
        is_needed = request.task is not None or (
            request.definition and request.run_id not in self.manager.runs
        )
        if hosted is None and is_needed and not self.scheduler.is_draining:
            return None
        return RunRequest(
            request.run_id,
            hosted,
            request.task,
            follower,
            request.listening,
            request.budget,
            request.trace,
            passive=request.passive,
            # The worker that waits for a child run does not know who waits for its parent.
            is_awaited=request.is_awaited and is_single_run(request.run_id),
        )

    def open_channel(self, channel: Channel, client: str) -> Receiver:
        """Accept the channel on which a client is notified about the runs that it submits."""
        self.bind_work_loop()
        return self.subscriptions.connect(channel, client)

    async def read_output(self, run_id: str, step: int) -> bytes:
        """Return the encoded output of a committed step, or the task if `step` is -1.

        Isolated steps use this call because they have no access to the store.
        """
        outputs = await self._active_outputs(run_id)
        return encode(outputs.state.task) if step < 0 else (await outputs.fetch([step]))[step]

    async def read_blob(self, run_id: str, digest: bytes) -> bytes | None:
        """Return a blob of a run or its ancestors to an isolated step, or None if it is missing."""
        return await runtime_threads.run((await self._active_outputs(run_id)).blobs, digest)

    async def read_commit(self, run_id: str, position: int) -> bytes:
        """Return the output of the commit at a log position to an isolated step."""
        outputs = await self._active_outputs(run_id)
        return await outputs.fetch_payload((await outputs.fetch_record(position)).output, position)

    async def _active_outputs(self, run_id: str) -> RunOutputs:
        await self._ready()
        live = self.scheduler.runs.get(run_id)
        if live is None:
            raise AgentRaftError(
                f"Run {run_id} is no longer active on this coordinator.", run_id=run_id
            )
        return live.outputs

    async def record(self, run_id: str, called: bytes) -> bytes:
        """Append a running step's calls (an encoded `StepCalled`) to the run's log.

        Returns:
            An encoded `CallAcknowledged` once the calls are durable, or an encoded None if the run
            is no longer waiting for the step.
        """
        await self._ready()
        live = self.scheduler.runs.get(run_id)
        if live is None:
            return encode(None)
        done: asyncio.Future[CallAcknowledged | None] = asyncio.get_running_loop().create_future()
        event: StepCalled = decode(called, StepCalled)
        self.scheduler.record(live, event, done)
        reply = await done
        return encode(await self.manager.accounts.update(live, event, reply))

    async def read_call(self, run_id: str, position: int) -> bytes:
        """Return the recorded call at a log position, including its output, for replay.

        Returns an encoded None if the run is no longer active on this coordinator.
        """
        await self._ready()
        live = self.scheduler.runs.get(run_id)
        return encode(None if live is None else await live.outputs.fetch_call(position))

    async def find_effect(self, run_id: str, message: bytes) -> bytes:
        """Return an encoded `EffectStatus`, or an encoded None if the step's attempt is over."""
        await self._ready()
        live = self.scheduler.runs.get(run_id)
        request: tuple[Call, FindEffect] = decode(message, tuple[Call, FindEffect])
        return encode(None if live is None else live.find_effect(*request))

    async def lease_entities(self, run_id: str, message: bytes) -> bytes:
        """Perform a step's operation on entity leases, and return the encoded `LeaseReply`."""
        await self._ready()
        request: tuple[Call, LeaseRequest] = decode(message, tuple[Call, LeaseRequest])
        return encode(await self.manager.leases.handle(run_id, *request))

    async def permit_verdict(self, run_id: str, message: bytes) -> bytes:
        """Return the encoded result of `BudgetAccounts.permit_verdict`."""
        await self._ready()
        if (live := self.scheduler.runs.get(run_id)) is None:
            return encode(VERDICT_ENDED)
        request: tuple[Call, int, Cost, Cost] = decode(message, tuple[Call, int, Cost, Cost])
        return encode(await self.manager.accounts.permit_verdict(live, *request))

    async def report_load(self, run_id: str, notice: LoadNotice) -> None:
        """Notify a run's clients that one of its calls was slow, refused or timed out."""
        await self._ready()
        self._pass_notice(run_id, notice)

    def _pass_notice(self, run_id: str, notice: Notice) -> None:
        if notice != "changed" and (live := self.scheduler.runs.get(run_id)) is not None:
            for follower in live.followers:
                if isinstance(follower, _RemoteFollower):
                    self.subscriptions.put(follower.client, Noticed(run_id, notice))

    async def ledger(self, run_id: str, reads_logs: bool) -> bytes:
        """Return a run's encoded `LedgerView`, or an encoded None if it is no longer active."""
        await self._ready()
        live = self.scheduler.runs.get(run_id)
        if live is None:
            return encode(None)
        return encode(await view_ledger(self.manager.logs, live.state, reads_logs=reads_logs))

    async def seal_page(self, batch: str, number: int) -> bool | AgentRaftError:
        """Seal a page of a batch. The error is returned, because Ray would wrap a raised one."""
        await self._ready()
        try:
            return await seal_page(self.manager.logs, batch, number)
        except AgentRaftError as error:
            return error

    async def resume(self, run_ids: list[str], definition: bytes = b"") -> bool:
        """Take ownership of waiting runs and resume them, loading them from the store if needed.

        Args:
            run_ids: The runs to resume.
            definition: The identity of the pipeline to resume with, or b"" for each run's own
                pipeline.

        Returns:
            False if the definition must be registered first, otherwise True.
        """
        await self._ready()
        hosted = self.pipelines.use(definition)
        if hosted is None and definition:
            return False
        requests = [
            RunRequest(
                run_id, hosted, restart=True, is_awaited=bool(definition) and is_single_run(run_id)
            )
            for run_id in run_ids
        ]
        await self.manager.submit(requests)
        return True

    async def suspend(self, client: str, run_id: str) -> list[str] | None:
        """Suspend a run whose caller has stopped, and wait for its effects in flight.

        The workers suspend the child runs that its steps are waiting for.

        Returns:
            The child runs that wait without a worker, which the client must suspend too. None
            means that the run is not active on this coordinator.
        """
        await self._ready()
        follower = _RemoteFollower(self.subscriptions, client)
        # A later call of this client must not receive the notification of the release.
        self.manager.unfollow(run_id, follower)
        run = self.scheduler.runs.get(run_id)
        if run is None:
            self.manager.abandon_pending(run_id)
            return None
        waits = run.state.parked
        if waits and (waits_only_for_humans(waits) or needs_operator(waits)):
            return []
        # A child's followers are the workers that have ever run its parent's step. If one of them
        # still needs the child, it resumes the child.
        if run.followers and not CHILD_RUN_ID.fullmatch(run_id):
            return []
        waiting_children = {
            wait.children[0][0]
            for attempt in run.machine.attempts.values()
            for wait in attempt.children
        }
        await asyncio.gather(self.manager.suspend(run), self._release_children(run))
        # A step may have started another child before its cancellation arrived.
        await self._release_children(run)
        return sorted(waiting_children)

    async def _release_children(self, run: ManagedRun[LoadedPipeline]) -> None:
        if run.state.started_children:
            pools = [self.pools[group] for group in self.pools.keys() & run.hosted.groups]
            await self._call_peers(pools, "release_children", run.run_id, timeout_s=SUSPEND_S)

    async def take_over(self, coordinators: int = 0) -> int:
        """Recover the orphaned runs of this coordinator's shard and return their number.

        `coordinators` is the number of coordinators that the caller divides the runs among.
        """
        await self._ready()
        return await self.shards.sweep(self.settings.index, any_cluster=True, shards=coordinators)

    async def adopt(
        self,
        definitions: list[bytes],
        coordinators: int,
        run_ids: list[str] | None = None,
        with_rows: bool = False,
    ) -> bool:
        """Scan this coordinator's shard once for runs that have work and no owner.

        Args:
            definitions: The identities of the pipelines whose runs are adopted.
            coordinators: See `take_over`.
            run_ids: The runs to consider. None means all open runs, and an empty list announces
                that these releases have started.
            with_rows: Whether to also adopt batch rows and child runs.

        Returns:
            False if a definition must be registered first, otherwise True.
        """
        await self._ready()
        pipelines = [hosted for hosted in map(self.pipelines.use, definitions) if hosted]
        if len(pipelines) < len(definitions):
            return False
        if not self._is_evacuating and not self.scheduler.is_draining:
            await self.shards.adopt(pipelines, coordinators, run_ids, with_rows=with_rows)
        return True

    async def configure(
        self, groups: dict[str, list[str]], verifiers: list[str], coordinators: int = 0
    ) -> bool:
        """Replace the workers and verifiers, raise the number of coordinators, and return True."""
        await self._ready()
        for group, workers in groups.items():
            self._get_or_create_pool(group).replace_peers(map(self._make_peer, workers))
        self.verifier_pool.replace_peers(map(self._make_peer, verifiers))
        self.shards.coordinators = max(self.shards.coordinators, coordinators)
        return True

    async def group_options(self, group: str) -> dict[str, Any] | None:
        """Return the Ray options of a worker group, or None if no pipeline here has used it."""
        return self._group_options.get(group)

    async def fail_group(self, group: str, why: str) -> None:
        """Fail the steps that wait for a group whose workers cannot be created."""
        self._get_or_create_pool(group).fail_waiting(
            f"Ray cannot start a worker for the step: {why}"
        )

    async def evacuate(self) -> None:
        """Start no more steps, and stop the running ones at their next recorded call."""
        self._is_evacuating = True
        await self.drain()
        self.on_work_loop(
            lambda: self._tasks.spawn(
                self._call_peers(self.pools.values(), "hand_back", self._client)
            )
        )

    async def shut_down(self) -> int:
        """Release all runs and the lease, and return the number of runs left unreleased."""
        self._draining = True
        left = 0
        if self._is_open:
            left = await self.manager.close()
            for breakers in self._breakers.values():
                await breakers.close()
            await self.owner.leave()
            for task in list(self._tasks.running):
                if task is not asyncio.current_task():
                    task.cancel()
            for pool in (self.verifier_pool, *self.pools.values()):
                pool.close()
            await self._while_open.aclose()
        return left

    # --- Startup ---

    async def _ready(self) -> None:
        if self._is_open:
            return
        self.bind_work_loop()
        async with self._opening:
            if self._is_open:
                return
            is_restart = await self._open()
            # Cancel the predecessor's requests before any run resumes. Otherwise a step queued at
            # one worker could start after another worker has committed it.
            if is_restart:
                await self._disown(self.settings.index)
            self._is_open = True
            self._while_open.enter_context(self.store.without_deadline(self.manager.has_batch_runs))
            for work in (self._tick(), self.shards.watch_others()):
                self._tasks.spawn(work)
            if is_restart:
                self._tasks.spawn(self._recover_own())
            if self.settings.index == 0 and self.settings.notify.urls.split():
                notifier = Notifier(self.manager.logs, self.settings.notify)
                await self._while_open.enter_async_context(notifier.running(_LAST_NOTIFICATION_S))

    async def _open(self) -> bool:
        """Open the store, acquire the lease, and return True if the shard had an earlier owner.

        Retries for as long as the store is unreachable or full.
        """

        async def attempt() -> bool:
            await self.store.open()
            is_restart = await self.shards.begin(self.owner.id)
            await self.owner.enter()
            return is_restart

        return await retry(
            attempt,
            retry_on=OUTAGES,
            delays_s=[self.timings.others_poll_s],
            on_retry=lambda error: _log.warning(
                "Coordinator %d cannot start yet and will retry: %s", self.settings.index, error
            ),
        )

    async def _recover_own(self) -> None:
        """Resume the runs that this coordinator owned before it restarted."""
        index = self.settings.index
        found = await retry(
            lambda: self.shards.sweep(index),
            retry_on=StoreError,
            delays_s=[self.timings.others_poll_s],
            on_retry=lambda error: _log.warning(
                "Coordinator %d cannot list its runs yet and will retry: %s", index, error
            ),
        )
        _log.warning("Coordinator %d has restarted and is resuming %d runs.", index, found)

    async def _disown(self, index: int) -> None:
        """Cancel a dead coordinator's requests on all reachable workers and verifiers."""
        pools = (self.verifier_pool, *self.pools.values())
        await self._call_peers(pools, "disown", _client_prefix(self.settings, index), self._client)

    async def _call_peers(
        self, pools: Iterable[Pool], method: str, *args: str, timeout_s: float | None = None
    ) -> None:
        async def call(name: str) -> None:
            # An actor that is gone has no requests left.
            with contextlib.suppress(PeerLost, TimeoutError):
                async with asyncio.timeout(timeout_s or self.timings.disown_s):
                    await self._make_peer(name).call(method, *args)

        await asyncio.gather(*(call(name) for pool in pools for name in pool.peers))

    def _pool(self, group: str, workers: list[str], role: str = "worker") -> Pool:
        peers = [self._make_peer(name) for name in workers]
        max_credits = _MAX_RESERVED_CREDITS if names.is_exclusive(group) else _MAX_CREDITS
        is_elastic = bool(group) or role in self.settings.elastic
        advice = (
            "The group grows as far as max_group_workers and Ray's nodes allow."
            if group
            else "Raise the cluster setting workers or verifiers."
        )
        return Pool(
            self._client,
            peers,
            self.pipelines.definition,
            self._on_replies,
            self._on_requests_lost,
            max_credits=max_credits,
            min_credits=_MIN_CREDITS if is_elastic and not names.is_exclusive(group) else 0,
            advice=advice,
            timings=self.timings,
            is_late=lambda: self._is_evacuating or self.lease.is_late(),
            # Requests are sent only in the lease's first half, so they expire before the lease.
            good_for_s=self.settings.limits.lease_ttl_s / 2,
            confirm=self.lease.confirm,
        )

    def _get_or_create_pool(self, group: str) -> Pool:
        pool = self.pools.get(group)
        if pool is None:  # Steps of this group wait until `configure` supplies its workers.
            pool = self.pools[group] = self._pool(group, [])
        return pool

    def _on_replies(self, replies: Sequence[Reply]) -> None:
        self.executor.on_replies(replies)
        self.scheduler.advance()

    def _on_requests_lost(self, requests: Sequence[StepRequest | VerdictRequest]) -> None:
        self.executor.on_requests_lost(requests)
        self.scheduler.advance()

    def _host(self, hosted: LoadedPipeline) -> None:
        """Attach circuit breakers to a newly loaded pipeline, and note its worker groups."""
        options = map(ray_options_of, hosted.compiled.pipeline.block)
        self._group_options.update(zip(hosted.groups, options, strict=True))
        policy = hosted.compiled.policy
        breakers = self._breakers.get(policy)
        if breakers is None:
            peer = self._make_peer(names.breaker(self.settings.deployment))
            breakers = self._breakers[policy] = ClusterBreakers(
                peer,
                policy,
                self.owner.id,
                self.scheduler.on_permit_reply,
                timings=self.timings.breakers,
            )
            breakers.start()
        hosted.breakers = breakers
        if limits := list(hosted.compiled.rate_limits):
            name = hosted.compiled.pipeline.name
            hosted.on_first_success = lambda: self._tasks.spawn(self._warn_unused(name, limits))

    async def _warn_unused(self, pipeline: str, limits: list[str]) -> None:
        with contextlib.suppress(PeerLost):
            warn_unused(
                pipeline,
                await self._make_peer(names.breaker(self.settings.deployment)).call(
                    "unused_rate_limits", limits
                ),
            )

    # --- Periodic work ---

    async def _tick(self) -> None:
        was_late = False
        while True:
            await asyncio.sleep(
                self.timings.tick_s * (1 if self.scheduler.runs or was_late else _IDLE_TICKS)
            )
            if self.owner.is_revoked:
                _log.error(
                    "Coordinator %d was replaced while it was unresponsive and is exiting.",
                    self.settings.index,
                )
                self._leave(1)
                return
            if self.lease.has_lapsed:
                await self.lease.check_ownership(self.manager.drop_taken_over)
            is_late = self.lease.is_late()
            if is_late != was_late:
                was_late = is_late
                self._log_lease_change(is_late)
            for pool in (self.verifier_pool, *self.pools.values()):
                if pool.is_paused != is_late:
                    pool.set_paused(is_late)
            self.scheduler.tick()
            self.subscriptions.forget_silent()

    def _log_lease_change(self, is_late: bool) -> None:
        index = self.settings.index
        runs = len(self.scheduler.runs)
        if is_late:
            why = "the store does not respond, or this process was suspended"
            _log.warning(
                "Coordinator %d could not renew its lease: %s. Its %d runs are paused.",
                index,
                why,
                runs,
            )
        else:
            _log.warning("Coordinator %d has renewed its lease, and its runs continue.", index)

    def _statistics(self) -> Statistics:
        # This runs on the control thread, so the dicts are copied before they are iterated.
        pools = [self.verifier_pool, *self.pools.values()]
        statistics: Statistics = {
            "runs": len(self.scheduler.runs) + len(self.manager.unloaded),
            "waiting": len(self.manager.unloaded)
            + sum(live.state.parked is not None for live in list(self.scheduler.runs.values())),
            "arriving": len(self.manager.pending),
            "stuck": len(self.manager.stuck),
            "commits": self.scheduler.commits,
            "done": self.scheduler.commits,
            "refused": self.manager.appends.refused,
            "worker_messages": sum(pool.messages for pool in pools),
            "open_requests": sum(pool.open for pool in pools),
            "waiting_appends": len(self.scheduler.appends),
            "running": sum(pool.open - pool.waiting for pool in pools),
            "verifier_messages": self.verifier_pool.messages,
            "waiting_verdicts": self.verifier_pool.waiting,
        }
        statistics["active"] = int(statistics["runs"]) - int(statistics["waiting"])
        statistics |= self.store.tally.statistics()
        statistics.update(
            (WAITING + group, pool.waiting) for group, pool in list(self.pools.items())
        )
        return statistics


def _client_prefix(settings: CoordinatorSettings, index: int) -> str:
    """Return the prefix of a coordinator's client name, which stays the same across restarts."""
    return f"{settings.deployment}/{index}:"


def _reply(run_id: str, answer: bool | AgentRaftError | None) -> SubmissionAccepted:
    if answer is None:
        return SubmissionAccepted(
            run_id,
            created=False,
            error=UNKNOWN_DEFINITION,
            message="The pipeline definition must be registered before its runs are submitted.",
        )
    if isinstance(answer, bool):
        return SubmissionAccepted(run_id, answer)
    if isinstance(answer, AtCapacity):
        return SubmissionAccepted(run_id, created=False, error=COORDINATOR_FULL)
    failure = build_failure(run_id, answer)
    return SubmissionAccepted(
        run_id, created=False, error=failure.error, message=failure.message, fields=failure.fields
    )


@dataclass(frozen=True, slots=True)
class _RemoteFollower:
    """A subscriber to runs that queues their notifications for a client program."""

    subscriptions: Subscriptions
    client: str
    is_cancelled = False
    allows_unloading = True
    suspends_run = False

    def on_attached(self, run_id: str, index: int, admitted: RunState | None) -> None:
        self.subscriptions.put(self.client, SubscriptionStarted(run_id, index))

    def event(self, run_id: str, announce: Announce) -> None:
        self.subscriptions.put(self.client, EventNotification(run_id, announce))

    def waiting(self, run: ManagedRun[Any]) -> bool:
        self.subscriptions.put(self.client, build_outcome(run.state, None, run.machine.wake_at))
        return True

    def on_finished(self, report: RunReport) -> None:
        self.subscriptions.put(self.client, build_outcome(report.state, report.output))

    def on_failed(self, run_id: str, error: Exception, run: ManagedRun[Any] | None) -> None:
        if not isinstance(error, AgentRaftError):
            error = AgentRaftError(f"run {run_id}: {type(error).__name__}: {error}", run_id=run_id)
        self.subscriptions.put(self.client, build_failure(run_id, error))
