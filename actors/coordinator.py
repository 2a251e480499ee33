"""The coordinator actor, which hosts a `RunManager` with a remote executor and serves the programs
that use the cluster.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import os
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import msgspec

from agentraft_ray._protocol.messages import Announce, CallAcknowledged, StepCalled
from agentraft_ray._protocol.state import RunState
from agentraft_ray._runtime.lease import Owner
from agentraft_ray._runtime.managed_run import ManagedRun, RunReport, RunRequest
from agentraft_ray._runtime.manager import OUTAGES, AtCapacity, RunManager
from agentraft_ray._runtime.rate_limits import warn_unused
from agentraft_ray._runtime.run_log import RunLogs
from agentraft_ray.actors.breaker.client import ClusterBreakers
from agentraft_ray.actors.checkpoint_store import ClusterStore, StoreSpec
from agentraft_ray.actors.control import ControlledActor, Figures
from agentraft_ray.actors.pipelines import LoadedPipeline, LoadedPipelines, load_at_workers
from agentraft_ray.actors.remote_executor import RemoteExecutor
from agentraft_ray.actors.rpc import names
from agentraft_ray.actors.rpc.messages import (
    COORDINATOR_FULL,
    UNKNOWN_DEFINITION,
    EventNotification,
    Loaded,
    Reply,
    RunSubmission,
    StepRequest,
    SubmissionAccepted,
    SubscriptionStarted,
    VerdictRequest,
    decode,
    encode,
    failure_of,
    outcome_of,
)
from agentraft_ray.actors.rpc.peer import Channel, Peer, PeerLost, Receiver
from agentraft_ray.actors.rpc.pool import Pool
from agentraft_ray.actors.rpc.ray_calls import ray_peer
from agentraft_ray.actors.rpc.subscriptions import Subscriptions
from agentraft_ray.actors.rpc.timings import Timings
from agentraft_ray.actors.shards import ShardWatch
from agentraft_ray.breaker import BreakerPolicy
from agentraft_ray.checkpoint.encryption import EncryptingCipher, NoCipher
from agentraft_ray.errors import AgentRaftError, OwnershipLost, StoreError
from agentraft_ray.limits import Limits

__all__ = ["CoordinatorActor", "CoordinatorSettings"]


class LeaseWatch:
    """Watches the lease of the coordinator `index`; `poll_s` = how often an unreachable store is
    asked.
    """

    def __init__(self, owner: Owner, index: int, poll_s: float) -> None:
        self._owner = owner
        self._index = index
        self._poll_s = poll_s
        self._lapses_seen = 0

    def is_late(self) -> bool:
        """Whether others may own our runs by now: then nothing of them may be started."""
        return (
            self._owner.is_late or self._owner.is_revoked or self._owner.lapses != self._lapses_seen
        )

    @property
    def has_lapsed(self) -> bool:
        """Whether the lease is back after it had expired, and the runs that are left are not known
        yet.
        """
        return self._owner.lapses != self._lapses_seen and not self._owner.is_late

    async def confirm(self) -> None:
        """Wait until the store has answered whether this coordinator was replaced."""
        while not self._owner.is_revoked:
            try:
                await self._owner.confirm()
                return
            except OwnershipLost:
                return
            except StoreError as error:
                _log.debug(
                    "coordinator %d does not know yet whether it was replaced: %s",
                    self._index,
                    error,
                )
                await asyncio.sleep(self._poll_s)

    async def check_ownership(self, drop_taken_over: Callable[[], Awaitable[int]]) -> None:
        """The lease had ended before it was renewed, as after a stop of this process: see which
        runs are still ours.
        """
        lapses = self._owner.lapses
        try:
            lost = await drop_taken_over()
        except StoreError as error:
            _log.debug("cannot read the owners of the runs yet: %s", error)
            return
        self._lapses_seen = lapses
        if lost:
            _log.warning(
                "coordinator %d had lost its lease; %d of its runs continue elsewhere",
                self._index,
                lost,
            )


_log = logging.getLogger("agentraft_ray")

_CREDITS_MAX = 50_000  # requests that this coordinator has at one worker
# The same for one that does one step at a time, so that the next step goes to the first free
# worker.
_RESERVED_CREDITS_MAX = 1
_IDLE_TICKS = 20  # a coordinator without runs checks its lease this many times less often
_GC_THRESHOLD = 50_000  # a coordinator holds many live objects, which every collection would visit


class CoordinatorSettings(msgspec.Struct, frozen=True):
    """What a coordinator is started with. `cluster` is random per launch; `groups` = the names of
    the workers of each group.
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
    launched_with: dict[str, str] = {}  # see `ClusterSettings.as_text`


class CoordinatorActor(ControlledActor):
    """Thousands of runs in one process. Its memory may be lost at any time: what counts is in the
    log, and a restart reads it.

    `peer` makes a way to call an actor by its name; `leave` ends the process.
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
        self._client = _client_stem(spec, spec.index) + self.incarnation
        self._make_peer = peer or ray_peer
        self._leave = leave
        self._tasks: set[asyncio.Task[None]] = set()
        self._opening = asyncio.Lock()
        self._is_open = False
        self.subscriptions = Subscriptions(
            max_silent_s=self.timings.max_silent_s, clock=self.timings.clock
        )
        cipher = EncryptingCipher(spec.encryption_key) if spec.encryption_key else NoCipher()
        self.store = ClusterStore(spec.store, self._make_peer(names.store(spec.deployment)))
        self.store.own_cipher = cipher
        self.owner = Owner(self.store, spec.limits.lease_ttl_s, f"{spec.cluster}.{spec.index}.")
        self.lease = LeaseWatch(self.owner, spec.index, self.timings.others_poll_s)
        self.pipelines = LoadedPipelines(self.store)
        self.judges = self._pool("", spec.verifiers)
        self.pools = {group: self._pool(group, workers) for group, workers in spec.groups.items()}
        self.executor = RemoteExecutor(self._pool_of, self.judges)
        self.manager: RunManager[LoadedPipeline] = RunManager(
            RunLogs(self.store, cipher),
            self.owner,
            lambda _: self.executor,
            self.pipelines.find,
            persistent=True,
            max_runs=spec.max_runs,
            capacity_wait_s=self.timings.room_wait_s,
        )
        self.scheduler = self.manager.scheduler
        self.executor.on_answer = self.scheduler.feed
        self.shards = ShardWatch(
            self.manager, spec.deployment, spec.cluster, spec.index, spec.coordinators, self._disown, self.lease.is_late,
            spec.limits.lease_ttl_s, self.timings.others_poll_s,
        )  # fmt: skip
        self._breakers: dict[BreakerPolicy, ClusterBreakers] = {}
        self.pipelines.on_loaded = self._host
        if self._work_loop is not None:  # a restarted actor resumes its runs before its first call
            self._spawn(self._ready())

    # --- for clients ---

    async def register(self, definition: bytes) -> bytes:
        """Load a definition here and at one worker of each of its groups; `Loaded` with its
        identity, or what is wrong.
        """
        await self._ready()
        try:
            hosted = await self.pipelines.load(definition)
            loaded = await load_at_workers(
                hosted, lambda group: self._pool_of(group).actors, self.timings
            )
            if not loaded.error:  # else no caller gets its identity, and nothing was written
                await self.pipelines.keep(hosted)
            return encode(loaded)
        except AgentRaftError as error:
            return encode(Loaded(b"", type(error).__name__, str(error)))
        except Exception as error:  # noqa: BLE001 - the boundary to the user's modules
            return encode(Loaded(b"", "InvalidConfig", f"{type(error).__name__}: {error}"))

    async def submit(self, client: str, batch: bytes) -> bytes:
        """Admit tasks; list[RunSubmission] -> list[SubmissionAccepted]. Accepted submissions are
        stored.
        """
        await self._ready()
        follower = _RemoteFollower(self.subscriptions, client)
        requests: list[RunSubmission] = decode(batch, list[RunSubmission])
        submissions = [self._submission(request, follower) for request in requests]
        answers = iter(await self.manager.submit([one for one in submissions if one is not None]))
        replies = [
            _reply(request.run_id, None if one is None else next(answers))
            for request, one in zip(requests, submissions, strict=True)
        ]
        return encode(replies)

    def _submission(
        self, request: RunSubmission, follower: _RemoteFollower
    ) -> RunRequest[LoadedPipeline] | None:
        """Return the submission for a request, or None if its definition must be registered first."""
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
        )

    def open_channel(self, channel: Channel, client: str) -> Receiver:
        """Accept the channel on which a client is notified about the runs that it submits from now
        on.
        """
        self.at_work()
        return self.subscriptions.connect(channel, client)

    async def describe(self) -> bytes:
        """The settings of this coordinator, with the groups of workers that there are by now: all
        that a program must know.
        """
        groups = {group: pool.peers for group, pool in self.pools.items() if pool.peers}
        return encode(msgspec.structs.replace(self.settings, groups=groups))

    async def committed(self, run_id: str, step: int) -> bytes:
        """The encoded output of a committed step of a run that is driven here, or (-1) its task:
        for steps that may not read the store.
        """
        await self._ready()
        live = self.scheduler.runs.get(run_id)
        if live is None:
            raise AgentRaftError(f"run {run_id} no longer runs here", run_id=run_id)
        return encode(live.state.task) if step < 0 else (await live.outputs.fetch([step]))[step]

    async def record(self, run_id: str, called: bytes) -> bytes:
        """Append an inner call of a running step (`StepCalled`) to the log of its run. Returns
        `CallAcknowledged` when it is stored, None if the step is no longer awaited.
        """
        await self._ready()
        live = self.scheduler.runs.get(run_id)
        if live is None:
            return encode(None)
        done: asyncio.Future[CallAcknowledged | None] = asyncio.get_running_loop().create_future()
        self.scheduler.record(live, decode(called, StepCalled), done)
        return encode(await done)

    async def recorded(self, run_id: str, position: int) -> bytes:
        """The inner call at a position of a run's log, with the bytes of its output, for a step
        that restarts. None where the run no longer runs here.
        """
        await self._ready()
        live = self.scheduler.runs.get(run_id)
        return encode(None if live is None else await live.outputs.fetch_call(position))

    async def resume(self, run_ids: list[str], definition: bytes = b"") -> bool:
        """Begin a new epoch of runs that wait here, or recover them. `definition` = identity of the
        pipeline to resume with, b"" for their own; False: register it first.
        """
        await self._ready()
        hosted = self.pipelines.use(definition)
        if hosted is None and definition:
            return False
        await self.manager.submit([RunRequest(run_id, hosted, restart=True) for run_id in run_ids])
        return True

    async def resume_all(self, fingerprints: list[bytes] | None = None) -> int:
        """Recover every run of this coordinator's shard that has no owner, or only those of the
        given pipelines; how many.
        """
        await self._ready()
        return await self.shards.sweep(
            self.settings.index, anybodys=True, fingerprints=fingerprints
        )

    async def configure(self, groups: dict[str, list[str]], verifiers: list[str]) -> None:
        """These are the workers and verifiers from now on."""
        await self._ready()
        self._know_workers(groups)
        await self.shards.note_groups(groups)
        self.judges.replace_peers([self._make_peer(name) for name in verifiers])

    async def shut_down(self) -> int:
        """Release all runs and the lease; how many runs could not be released."""
        self._draining = True
        left = 0
        if self._is_open:
            left = await self.manager.close()
            for breakers in self._breakers.values():
                await breakers.close()
            await self.owner.leave()
            for task in list(self._tasks):
                if task is not asyncio.current_task():
                    task.cancel()
            for pool in (self.judges, *self.pools.values()):
                pool.close()
        return left

    def _know_workers(self, groups: dict[str, list[str]]) -> None:
        for group, workers in groups.items():
            self._pool_of(group).replace_peers([self._make_peer(name) for name in workers])

    # --- start ---

    async def _ready(self) -> None:
        if self._is_open:
            return
        self.at_work()
        async with self._opening:
            if self._is_open:
                return
            gc.set_threshold(_GC_THRESHOLD)
            is_restart = await self._open()
            # Before any run resumes: steps queued at a worker must not start after others have
            # committed them.
            if is_restart:
                await self._disown(self.settings.index)
            self._is_open = True
            for work in (self._tick(), self.shards.watch_others()):
                self._spawn(work)
            if is_restart:
                self._spawn(self._recover_own())

    async def _open(self) -> bool:
        """Whether a predecessor of this coordinator was found. Waits for a store that is
        unreachable or full; so does the caller.
        """
        while True:
            try:
                await self.store.open()
                is_restart = await self.shards.begin(self.owner.id)
                self._know_workers(await self.shards.noted_groups())
                await self.owner.enter()
            except OUTAGES as error:
                _log.warning("coordinator %d cannot start yet: %s", self.settings.index, error)
                await asyncio.sleep(self.timings.others_poll_s)
            else:
                return is_restart

    async def _recover_own(self) -> None:
        """Resume the runs of this coordinator's last incarnation."""
        while True:
            try:
                found = await self.shards.sweep(self.settings.index)
                _log.warning(
                    "coordinator %d is back; it resumes %d runs", self.settings.index, found
                )
                return
            except StoreError as error:
                _log.warning(
                    "coordinator %d cannot list its runs yet: %s", self.settings.index, error
                )
                await asyncio.sleep(self.timings.others_poll_s)

    async def _disown(self, index: int) -> None:
        """Cancel the requests of a dead coordinator on the workers and verifiers that can be
        reached at once.
        """
        stem = _client_stem(self.settings, index)

        async def ask(name: str) -> None:
            # What is gone itself has nothing left to end.
            with contextlib.suppress(PeerLost, TimeoutError):
                async with asyncio.timeout(self.timings.disown_s):
                    await self._make_peer(name).call("disown", stem, self._client)

        await asyncio.gather(
            *(ask(name) for pool in (self.judges, *self.pools.values()) for name in pool.peers)
        )

    def _pool(self, group: str, workers: list[str]) -> Pool:
        peers = [self._make_peer(name) for name in workers]
        max_credits = _RESERVED_CREDITS_MAX if group else _CREDITS_MAX
        advice = (
            "Raise the cluster setting max_group_workers."
            if group
            else "Raise the cluster setting workers or verifiers."
        )
        return Pool(
            self._client, peers, self.pipelines.definition, self._replied, self._lost, max_credits=max_credits, advice=advice,
            timings=self.timings, is_late=self.lease.is_late, good_for_s=self.settings.limits.lease_ttl_s / 2, confirm=self.lease.confirm,
        )  # fmt: skip

    def _pool_of(self, group: str) -> Pool:
        pool = self.pools.get(group)
        if pool is None:  # its workers are made known by `configure`; until then its steps wait
            pool = self.pools[group] = self._pool(group, [])
        return pool

    def _replied(self, replies: Sequence[Reply]) -> None:
        self.executor.replied(replies)
        self.scheduler.advance()

    def _lost(self, requests: Sequence[StepRequest | VerdictRequest]) -> None:
        self.executor.lost(requests)
        self.scheduler.advance()

    def _host(self, hosted: LoadedPipeline) -> None:
        """Give a pipeline its breakers."""
        policy = hosted.compiled.policy
        breakers = self._breakers.get(policy)
        if breakers is None:
            peer = self._make_peer(names.breaker(self.settings.deployment))
            breakers = self._breakers[policy] = ClusterBreakers(
                peer, policy, self.owner.id, self.scheduler.permitted, timings=self.timings.breakers
            )
            breakers.start()
        hosted.breakers = breakers
        if limits := list(hosted.compiled.rate_limits):
            name = hosted.compiled.pipeline.name
            hosted.on_first_success = lambda: self._spawn(self._warn_unused(name, limits))

    async def _warn_unused(self, pipeline: str, limits: list[str]) -> None:
        with contextlib.suppress(PeerLost):
            warn_unused(
                pipeline,
                await self._make_peer(names.breaker(self.settings.deployment)).call(
                    "unused_rate_limits", limits
                ),
            )

    # --- time ---

    async def _tick(self) -> None:
        was_late = False
        while True:
            await asyncio.sleep(
                self.timings.tick_s * (1 if self.scheduler.runs or was_late else _IDLE_TICKS)
            )
            if self.owner.is_revoked:
                _log.error(
                    "coordinator %d was replaced while it did not answer; it exits",
                    self.settings.index,
                )
                self._leave(1)
                return
            if self.lease.has_lapsed:
                await self.lease.check_ownership(self.manager.drop_taken_over)
            is_late = self.lease.is_late()
            if is_late != was_late:
                was_late = is_late
                self._tell_of_lease(is_late)
            for pool in (self.judges, *self.pools.values()):
                if pool.is_held != is_late:
                    pool.hold(is_late)
            self.scheduler.tick()
            self.subscriptions.forget_silent()

    def _tell_of_lease(self, is_late: bool) -> None:
        index, runs = self.settings.index, len(self.scheduler.runs)
        if is_late:
            why = "the store does not answer, or this process was suspended"
            _log.warning(
                "coordinator %d could not renew its lease: %s. Its %d runs wait", index, why, runs
            )
        else:
            _log.warning("coordinator %d has a lease again; its runs continue", index)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(partial(_report, self._tasks))

    def _figures(self) -> Figures:
        pools = [self.judges, *self.pools.values()]
        figures: Figures = {
            "runs": len(self.scheduler.runs),
            "waiting": sum(
                live.state.parked is not None for live in list(self.scheduler.runs.values())
            ),
            "arriving": len(self.manager.pending),
            "stuck": len(self.manager.stuck),
            "commits": self.scheduler.commits,
            "refused": self.manager.appends.refused,
            "worker_messages": sum(pool.messages for pool in pools),
            "open_requests": sum(pool.open for pool in pools),
            "waiting_appends": len(self.scheduler.appends),
            "cpu_s": time.process_time(),
        }
        figures |= self.store.tally.figures()
        figures.update((f"waiting:{group}", pool.waiting) for group, pool in self.pools.items())
        return figures


def _client_stem(settings: CoordinatorSettings, index: int) -> str:
    """Prefix of the names under which workers know all incarnations of a coordinator."""
    return f"{settings.deployment}/{index}:"


def _report(tasks: set[asyncio.Task[None]], task: asyncio.Task[None]) -> None:
    tasks.discard(task)
    if not task.cancelled() and task.exception() is not None:
        _log.error("a task of the coordinator failed", exc_info=task.exception())


def _reply(run_id: str, answer: bool | AgentRaftError | None) -> SubmissionAccepted:
    if answer is None:
        return SubmissionAccepted(
            run_id, False, UNKNOWN_DEFINITION, "register the definition first"
        )
    if isinstance(answer, bool):
        return SubmissionAccepted(run_id, answer)
    if isinstance(answer, AtCapacity):
        return SubmissionAccepted(run_id, False, COORDINATOR_FULL)
    failure = failure_of(run_id, answer)
    return SubmissionAccepted(run_id, False, failure.error, failure.message, failure.fields)


@dataclass(frozen=True, slots=True)
class _RemoteFollower:
    """The `Follower` that queues notifications for a client program."""

    subscriptions: Subscriptions
    client: str
    is_cancelled = False

    def attached(self, run_id: str, index: int, admitted: RunState | None) -> None:
        self.subscriptions.put(self.client, SubscriptionStarted(run_id, index))

    def event(self, run_id: str, announce: Announce) -> None:
        self.subscriptions.put(self.client, EventNotification(run_id, announce))

    def waiting(self, run: ManagedRun[Any]) -> bool:
        self.subscriptions.put(self.client, outcome_of(run.state, None, run.machine.wake_at))
        return True

    def finished(self, report: RunReport) -> None:
        self.subscriptions.put(self.client, outcome_of(report.state, report.output))

    def failed(self, run_id: str, error: Exception, run: ManagedRun[Any] | None) -> None:
        if not isinstance(error, AgentRaftError):
            error = AgentRaftError(f"run {run_id}: {type(error).__name__}: {error}", run_id=run_id)
        self.subscriptions.put(self.client, failure_of(run_id, error))
