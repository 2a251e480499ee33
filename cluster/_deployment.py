"""Creation, supervision and shutdown of a deployment's actors."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import secrets
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import msgspec

from agentraft_ray._runtime.compiled_pipeline import CompiledPipeline
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray.actors import options
from agentraft_ray.actors.breaker.messages import BreakerSettings
from agentraft_ray.actors.control import RayMeter, TelemetrySettings
from agentraft_ray.actors.coordinator import CoordinatorSettings
from agentraft_ray.actors.fleet.applications import delete_fleet
from agentraft_ray.actors.fleet.registry import Registry
from agentraft_ray.actors.fleet.table import FleetSettings
from agentraft_ray.actors.rpc import names, ray_calls
from agentraft_ray.actors.rpc.messages import Pong, decode, encode
from agentraft_ray.actors.rpc.peer import PeerLost
from agentraft_ray.actors.supervisor import ChildSpec, Supervisor, SupervisorEvent
from agentraft_ray.actors.verifier import VerifierSettings
from agentraft_ray.actors.wiring import cluster_store
from agentraft_ray.actors.worker import WorkerSettings
from agentraft_ray.checkpoint.embedded import EmbeddedServer
from agentraft_ray.cluster import _ray_session as ray_session
from agentraft_ray.cluster._autoscaler import Groups, Statistics
from agentraft_ray.cluster._settings import ClusterSettings
from agentraft_ray.cluster._stores import limits_of, store_spec_of
from agentraft_ray.errors import AgentRaftError, InvalidConfig, StoreError
from agentraft_ray.pipeline import Step
from agentraft_ray.telemetry.metrics import RESTARTS

__all__ = ["Deployment", "NameTaken", "Placement", "RayActorFactory", "coordinator_settings"]


_CALL_S = 5.0


class NameTaken(Exception):
    """An error raised when another program owns a deployment with this name.

    It is not an `AgentRaftError`, so that the supervisor does not retry.
    """


@dataclass(frozen=True)
class Placement:
    """The constructor arguments and Ray resource requests of one actor.

    `args` is called each time the actor is created.
    """

    role: str
    args: Callable[[], tuple[Any, ...]]
    num_cpus: float = 0.0
    num_gpus: float = 0.0
    resources: Mapping[str, float] = field(default_factory=dict)
    node_id: str | None = None
    observing: bytes | None = None

    @property
    def demands(self) -> dict[str, float]:
        """The actor's resource requests, keyed by Ray resource name."""
        claims = {"CPU": self.num_cpus, "GPU": self.num_gpus, **self.resources}
        return {name: round(amount, 4) for name, amount in claims.items() if amount}


class RayActorFactory:
    """The Ray implementation of the supervisor's `ActorFactory`.

    It keeps the handle of every actor that it creates, because Ray stops an actor when that handle
    is dropped.
    """

    def __init__(self) -> None:
        self.placements: dict[str, Placement] = {}
        self._handles: dict[str, Any] = {}
        self._peers: dict[str, ray_calls.RayPeer] = {}
        self._exits: dict[str, asyncio.Task[None]] = {}
        self._changed = asyncio.Event()
        self._first: asyncio.Future[None] | None = None
        self._lock = asyncio.Lock()

    async def ping(self, name: str) -> Pong | None:
        """Ping an actor, and return None if it does not exist or respond in time."""
        found = await self._call(name, "ping")
        return None if found is None else decode(found, Pong)

    async def is_gone(self, name: str) -> bool:
        """Return True if Ray has no actor with this name."""
        return await runtime_threads.run(ray_calls.is_dead, name)

    async def is_restarting(self, name: str) -> bool:
        """Return True if the actor is waiting for a new process."""
        return name in self._handles and await runtime_threads.run(
            ray_session.has_no_process, self._handles[name]
        )

    async def stats(self, name: str) -> Mapping[str, float | int | str] | None:
        """Return an actor's statistics, or None if it does not respond."""
        found: Mapping[str, float | int | str] | None = await self._call(name, "stats")
        return found

    async def wait_for_change(self, timeout_s: float) -> None:
        """Wait until an actor's process exits or an actor is created, up to `timeout_s`."""
        for name in self._handles.keys() - self._exits.keys():
            self._exits[name] = asyncio.create_task(self._watch_exit(name))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._changed.wait()
        self._changed.clear()

    async def stop_watching(self) -> None:
        """Cancel the calls that `wait_for_change` has left open."""
        for task in self._exits.values():
            task.cancel()
        await asyncio.gather(*self._exits.values(), return_exceptions=True)

    async def _watch_exit(self, name: str) -> None:
        with contextlib.suppress(AgentRaftError):
            await self._peer(name).call("wait_forever")
        del self._exits[name]
        self._changed.set()

    async def drain(self, name: str) -> None:
        """Make an actor stop accepting new work."""
        await self._call(name, "drain")

    async def flush(self, name: str) -> None:
        """Export the spans and metrics of an actor before it ends."""
        await self._call(name, "flush")

    async def kill(self, name: str, restart: bool) -> None:
        """Kill an actor's process. With `restart`, Ray starts a new one."""
        await runtime_threads.run(ray_calls.stop, name, restart=restart)

    async def create(self, spec: ChildSpec) -> None:
        """Create an actor, unless one with its name is alive.

        The first actor is created before all others, because owning its name reserves the
        deployment name.

        Raises:
            NameTaken: Another program owns the first actor's name.
        """
        if self._first is None:
            self._first = asyncio.ensure_future(self._claim(spec))
        await self._first
        async with self._lock:  # Keep the call order, which determines how Ray spreads actors.
            if await self.is_gone(spec.name):
                await self._start_actor(spec)

    async def _claim(self, spec: ChildSpec) -> None:
        if await self.is_gone(spec.name):
            # A name conflict is handled below. `create` will hit any other error again.
            with contextlib.suppress(PeerLost):
                await self._start_actor(spec)
        if spec.name not in self._handles and not await self.is_gone(spec.name):
            raise NameTaken(spec.name)

    async def _start_actor(self, spec: ChildSpec) -> None:
        placement = self.placements[spec.name]
        demands: dict[str, Any] = {
            "num_cpus": placement.num_cpus,
            "num_gpus": placement.num_gpus,
            "resources": placement.resources,
        }
        args = (placement.role, spec.name, placement.args())
        create = partial(
            options.create,
            *args,
            **demands,
            node_id=placement.node_id,
            observing=placement.observing,
        )
        self._handles[spec.name] = await runtime_threads.run(ray_calls.start, spec.name, create)
        self._changed.set()

    def unplaced_actors(self) -> dict[str, str]:
        """Return the resource requests of the actors that fit on no node. This call blocks.

        Raises:
            AgentRaftError: Ray cannot report its pending requests.
        """
        unplaced = ray_session.unplaced_requests()
        return {
            name: ", ".join(
                f"{amount:g} {resource}" for resource, amount in placement.demands.items()
            )
            # Another thread may modify the dict.
            for name, placement in self.placements.copy().items()
            if placement.demands in unplaced
            and name in self._handles
            and ray_session.has_no_process(self._handles[name])
        }

    def forget(self, name: str) -> None:
        """Drop the handle of an actor, which makes Ray stop it."""
        self.placements.pop(name, None)
        self._handles.pop(name, None)
        self._peers.pop(name, None)

    async def _call(self, name: str, method: str) -> Any:
        return await _call_or_none(self._peer(name), method)

    def _peer(self, name: str) -> ray_calls.RayPeer:
        return self._peers.get(name) or self._peers.setdefault(name, ray_calls.RayPeer(name))


async def _call_or_none(peer: ray_calls.RayPeer, method: str) -> Any:
    try:
        async with asyncio.timeout(_CALL_S):
            return await peer.call(method)
    except (PeerLost, TimeoutError):
        return None


_log = logging.getLogger("agentraft_ray")

_DRAIN_S = 15.0
_POLL_S = 0.05
_GONE_S = 5.0
_MAX_OVERDUE_THREADS = 16
_PLACEMENT_CHECK_S = 1.0
_PLACEMENT_WAIT_S = 5.0  # Ray also reports an actor as pending while its process starts.
# An import path, so that workers load this package only when a step starts a child run.
_WRAP = "agentraft_ray.cluster._child_runs:wrap_on"
_ISOLATED_GRACE_S = 2.0


def coordinator_settings(settings: ClusterSettings) -> CoordinatorSettings:
    """Build the settings that all coordinators of a deployment share."""
    limits = limits_of(settings)
    key = settings.encryption_key
    return CoordinatorSettings(
        settings.name,
        secrets.token_hex(4),
        0,
        settings.coordinators,
        store_spec_of(settings, limits),
        {"": [names.worker(settings.name, "", number) for number in range(settings.worker_count)]},
        [names.verifier(settings.name, number) for number in range(settings.verifier_count)],
        settings.max_runs,
        key.get_secret_value() if key is not None else "",
        limits,
        settings.as_text(),
    )


def _observing(settings: ClusterSettings, role: str, name: str) -> bytes:
    return encode(
        TelemetrySettings(
            settings.name, role, name, settings.metrics, settings.json_logs, settings.telemetry
        )
    )


class Deployment:
    """The owner and supervisor of a deployment's actors, which end with this process."""

    def __init__(self, settings: ClusterSettings, spec: CoordinatorSettings) -> None:
        self._settings = settings
        self._spec = spec
        self._actor_factory = RayActorFactory()
        coordinators = [
            names.coordinator(settings.name, index) for index in range(spec.coordinators)
        ]
        self._groups = Groups(
            settings.name,
            spec.groups[""],
            coordinators,
            self,
            min_count=settings.group_workers,
            max_count=settings.max_group_count,
            idle_s=settings.group_idle_s,
        )
        self._supervisor = Supervisor(self._actor_factory, self._children(), self._report)
        self._is_ending = False
        # True if some actors did not respond at shutdown, so their exit could not be awaited.
        self._has_silent = False
        self._configure_tasks: set[asyncio.Task[bool]] = set()
        self._watches: list[asyncio.Task[None]] = []
        self._meter = RayMeter(settings.name) if settings.metrics else None

    async def start(self) -> None:
        """Start all actors and wait until they respond.

        Raises:
            InvalidConfig: An actor did not start in time, for example for lack of resources.
        """
        loop = asyncio.get_running_loop()
        self._watches = [loop.create_task(self._watch_placement(), name="places")]
        try:
            async with asyncio.timeout(self._settings.startup_timeout_s):
                await self._supervisor.start()
        except TimeoutError:
            await self._require_started(list(self._actor_factory.placements))
        await self._require_started(list(self._actor_factory.placements))
        runs = {
            "supervisor": self._supervisor.run(),
            "groups": self._groups.run(),
        }
        self._watches += [loop.create_task(run, name=name) for name, run in runs.items()]

    async def make_groups(self, compiled: CompiledPipeline) -> None:
        """Start the worker groups that a pipeline needs, and notify the coordinators.

        Raises:
            InvalidConfig: The workers do not start in time.
        """
        await self._groups.make(list(compiled.pipeline.block), self._has_started)

    async def _has_started(self, step: Step, workers: list[str]) -> None:
        missing = ray_session.missing_resources(step)
        if missing:
            _log.warning(
                "Step %r requires %s, which no node currently has. Waiting for a suitable node.",
                step.name,
                missing,
            )
        try:
            await self._require_started(workers, wait_s=self._settings.startup_timeout_s)
        except InvalidConfig as error:
            missing = ray_session.missing_resources(step)
            why = (
                (
                    f"It requires {missing}, which no node of this Ray cluster has. Add such a "
                    "node, or request fewer resources."
                )
                if missing
                else str(error)
            )
            raise InvalidConfig(f"There is no worker for step {step.name!r}. {why}") from None

    # --- Operations for the autoscaler ---

    async def start_worker(self, name: str, group: str) -> None:
        """Create and supervise a worker for a group, without waiting for it to start."""
        await self._supervisor.add(self._worker(name, group))

    async def stop_actor(self, name: str) -> None:
        """Flush an actor's telemetry, then stop it and its supervision."""
        await self._actor_factory.flush(name)
        await self._supervisor.remove(name)
        self._actor_factory.forget(name)

    async def answers(self, name: str) -> bool:
        """Return True if the actor responds to a ping."""
        return await self._actor_factory.ping(name) is not None

    async def statistics(self, name: str) -> Statistics | None:
        """Return an actor's statistics, or None if it does not respond."""
        return await self._actor_factory.stats(name)

    async def publish_groups(self, groups: Mapping[str, list[str]]) -> bool:
        """Send the workers of each group to all coordinators, and return True if all confirm."""
        return all(
            await asyncio.gather(
                *(self._configure(index, groups) for index in range(self._spec.coordinators))
            )
        )

    async def _configure(self, index: int, groups: Mapping[str, list[str]]) -> bool:
        """Send the workers of each group to one coordinator, and return True if it confirms."""
        peer = ray_calls.RayPeer(names.coordinator(self._settings.name, index))
        try:
            await peer.call("configure", dict(groups), self._spec.verifiers)
        except PeerLost:
            return False
        return True

    async def end(self) -> None:
        """Let the coordinators suspend their runs, then stop all actors."""
        self._is_ending = True
        for watch in self._watches:
            watch.cancel()
        await asyncio.gather(*self._watches, return_exceptions=True)
        await self._actor_factory.stop_watching()
        await asyncio.gather(*(self._drain(index) for index in range(self._spec.coordinators)))
        actors = list(self._actor_factory.placements)
        pongs = await asyncio.gather(*(self._actor_factory.ping(name) for name in actors))
        silent = [name for name, pong in zip(actors, pongs, strict=True) if pong is None]
        self._has_silent = not all([await self._actor_factory.is_gone(name) for name in silent])
        await asyncio.gather(
            *(self._actor_factory.flush(name) for name in actors if name not in silent)
        )
        owner = names.store(self._settings.name)
        if owner in actors and owner not in silent and self._watches[1:]:
            with contextlib.suppress(PeerLost):
                await runtime_threads.run(lambda: delete_fleet(Registry.of(owner)))
        await self._supervisor.stop()
        # The last user stops the embedded server, so the actors must exit before this process
        # leaves it.
        if self._spec.store.kind == "embedded":
            await _until_gone([pong.pid for pong in pongs if pong is not None])

    def stop_server(self) -> None:
        """Stop the embedded server if killed actors have left it running.

        Call this after the actors have exited. It blocks.
        """
        if self._spec.store.kind == "embedded":
            # If this fails, the next user of the directory joins the running server.
            with contextlib.suppress(StoreError, OSError):
                EmbeddedServer(self._spec.store.location).stop_unused(
                    _GONE_S if self._has_silent else 0.0
                )

    async def _drain(self, index: int) -> None:
        try:
            async with asyncio.timeout(_DRAIN_S):
                left = await ray_calls.RayPeer(names.coordinator(self._settings.name, index)).call(
                    "shut_down"
                )
            if left:
                _log.warning(
                    "%d runs of coordinator %d were not released. Call resume_all to resume them.",
                    left,
                    index,
                )
        except (AgentRaftError, TimeoutError) as error:
            _log.warning(
                "Coordinator %d could not be drained (%s). Call resume_all to resume its runs.",
                index,
                error,
            )

    # --- Actor specifications ---

    def _children(self) -> list[ChildSpec]:
        spec, settings, name = self._spec, self._settings, self._settings.name
        store, key = encode(spec.store), spec.encryption_key.encode() or None
        documents = partial(cluster_store, spec.store, name, spec.encryption_key)
        # The control actors already end with this program's node. Placing them on another node
        # would add a second point of failure.
        local_node = ray_session.node_id() if settings.colocate_control_plane else None
        breaker = (encode(BreakerSettings(f"breakers:{name}")), documents)
        children = [
            self._child(
                names.store(name), Placement("store", lambda: (store,), node_id=local_node)
            ),
            self._child(
                names.breaker(name), Placement("breaker", lambda: breaker, node_id=local_node)
            ),
        ]
        workers = [self._worker(worker, "") for worker in spec.groups[""]]
        verifier_args = (
            encode(
                VerifierSettings(
                    store,
                    encryption_key=key,
                    breaker=names.breaker(name),
                    fleet=FleetSettings(names.store(name), settings.engine_cpus),
                )
            ),
        )
        verifiers = [
            self._child(
                verifier, Placement("verifier", lambda: verifier_args, settings.verifier_cpus)
            )
            for verifier in spec.verifiers
        ]
        # Ray spreads the earliest actors best. Spreading verifiers matters more, unless that would
        # leave too little capacity for the workers.
        verifiers_first = len(verifiers) > 1 and ray_session.may_place_verifiers_first(settings)
        children += verifiers + workers if verifiers_first else workers + verifiers
        for index in range(spec.coordinators):
            args = partial(self._coordinator_args, index)
            children.append(
                self._child(
                    names.coordinator(name, index),
                    Placement("coordinator", args, node_id=local_node),
                )
            )
        return children

    def _child(self, name: str, placement: Placement) -> ChildSpec:
        settings = self._settings
        self._actor_factory.placements[name] = replace(
            placement, observing=_observing(settings, placement.role, name)
        )
        is_worker = placement.role in {"worker", "verifier"}
        return ChildSpec(
            name,
            placement.role,
            max_restarts=settings.max_restarts,
            startup_timeout_s=settings.startup_timeout_s,
            unresponsive_timeout_s=settings.worker_unresponsive_timeout_s
            if is_worker
            else settings.unresponsive_timeout_s,
            max_overdue_threads=_MAX_OVERDUE_THREADS if placement.role == "worker" else None,
        )

    def _worker(self, name: str, group: str) -> ChildSpec:
        """Build the spec of a worker in a group, where "" is the default group.

        Workers in other groups run one step at a time.
        """
        spec, key = self._spec, self._spec.encryption_key.encode() or None
        num_cpus, num_gpus, resources, isolate = names.demands_of(group)
        breaker = names.breaker(self._settings.name)
        if isolate:
            config = WorkerSettings(
                None,
                1,
                ends_after_s=_ISOLATED_GRACE_S,
                asks=True,
                keeps=self._settings.isolated_keys,
                breaker=breaker,
            )
        else:
            config = WorkerSettings(
                encode(spec.store),
                1 if group else None,
                encryption_key=key,
                wrap=_WRAP,
                breaker=breaker,
            )
        args = (encode(config),)
        if not group:
            num_cpus = self._settings.worker_cpus
        return self._child(name, Placement("worker", lambda: args, num_cpus, num_gpus, resources))

    def _coordinator_args(self, index: int) -> tuple[bytes]:
        """Return a coordinator's constructor arguments, including the current worker groups."""
        return (
            encode(msgspec.structs.replace(self._spec, index=index, groups=self._groups.workers)),
        )

    def _report(self, event: SupervisorEvent) -> None:
        if (
            event.role == "coordinator"
            and event.kind in {"started", "restarted"}
            and len(self._groups.workers) > 1
        ):
            task = asyncio.get_running_loop().create_task(
                self._configure(int(event.name.rpartition("/")[2]), self._groups.workers)
            )
            # Ray restarts a coordinator with its original settings.
            self._configure_tasks.add(task)
            task.add_done_callback(self._configure_tasks.discard)
        if event.kind == "restarted" and self._meter is not None:
            self._meter.add(RESTARTS, 1, event.role)
            self._meter.report()
        is_unexpected = event.kind not in {"created", "started"} and not self._is_ending
        _log.log(
            logging.WARNING if is_unexpected else logging.INFO,
            "%s was %s: %s",
            event.name,
            event.kind,
            event.why,
        )

    async def _watch_placement(self) -> None:
        """Warn about actors that have waited too long for a node.

        A verifier actor that is waiting is restarted without its CPU reservation, because no output
        can be committed while workers occupy the CPUs that verifiers need.
        """
        since: dict[str, float] = {}
        while True:
            await asyncio.sleep(_PLACEMENT_CHECK_S)
            if self._supervisor.is_healthy:
                since = {}
                continue
            try:
                found = await runtime_threads.run(self._actor_factory.unplaced_actors)
            except AgentRaftError as error:
                _log.debug("%s", error)
                continue
            now = time.monotonic()
            since = {name: since.get(name, now) for name in found}
            for name in [name for name, at in since.items() if now - at >= _PLACEMENT_WAIT_S]:
                since[name] = math.inf  # Report each actor only once.
                await self._handle_unplaced(name, found[name])

    async def _handle_unplaced(self, name: str, claim: str) -> None:
        placement, waits = (
            self._actor_factory.placements[name],
            f"{name} has waited {_PLACEMENT_WAIT_S:.0f} s for a node with {claim} free",
        )
        if placement.role == "verifier":
            _log.warning(
                "%s. It is starting without this reservation, alongside the workers.", waits
            )
            self._actor_factory.placements[name] = replace(placement, num_cpus=0.0)
            await self._supervisor.replace(name, "no node had capacity for it")
        else:
            _log.warning(
                "%s and is not running. Add a node or request fewer resources. `ray status` shows "
                "what is free.",
                waits,
            )

    async def _require_started(self, wanted: list[str], wait_s: float = 0.0) -> None:
        """Wait up to `wait_s` for actors to respond, and raise `InvalidConfig` if any does not."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + wait_s
        while True:
            missing = [name for name in wanted if await self._actor_factory.ping(name) is None]
            if not missing:
                return
            if loop.time() >= deadline:
                some = ", ".join(missing[:5])
                raise InvalidConfig(
                    f"{len(missing)} of {len(wanted)} actors did not start within "
                    f"{self._settings.startup_timeout_s:g} s ({some}). Ray may lack the CPUs, "
                    "GPUs or other resources that they request. Check `ray status`, and lower "
                    "workers=, worker_cpus= or num_gpus=."
                )
            await asyncio.sleep(_POLL_S)


async def _until_gone(pids: list[int]) -> None:
    """Wait a few seconds at most for local processes to exit."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + _GONE_S
    while loop.time() < deadline and await runtime_threads.run(_any_alive, pids):  # noqa: ASYNC110 - there is no notification
        await asyncio.sleep(_POLL_S)


def _any_alive(pids: list[int]) -> bool:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, 0)
            return True
    return False
