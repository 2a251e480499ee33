"""The actors of a deployment and the engines of its models: naming, starting, supervising and
ending them.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import secrets
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from agentraft_ray._blocking import runtime_threads
from agentraft_ray._runtime.compiled_pipeline import CompiledPipeline
from agentraft_ray.actors import options
from agentraft_ray.actors.breaker.messages import BreakerSettings
from agentraft_ray.actors.control import Observing, RayMeter
from agentraft_ray.actors.coordinator import CoordinatorSettings
from agentraft_ray.actors.rpc import names, ray_calls
from agentraft_ray.actors.rpc.messages import Pong, decode, encode
from agentraft_ray.actors.rpc.peer import PeerLost
from agentraft_ray.actors.rpc.tls import CertificateAuthority
from agentraft_ray.actors.supervisor import ChildSpec, Supervisor, SupervisorEvent
from agentraft_ray.actors.verifier import VerifierSettings
from agentraft_ray.actors.wiring import cluster_store
from agentraft_ray.actors.worker import WorkerSettings
from agentraft_ray.checkpoint.embedded import EmbeddedServer
from agentraft_ray.cluster import _ray_session as ray_session
from agentraft_ray.cluster._autoscaler import Figures, Groups
from agentraft_ray.cluster._fleet_controller import FleetController
from agentraft_ray.cluster._settings import ClusterSettings
from agentraft_ray.cluster._stores import limits_of, store_spec_of
from agentraft_ray.errors import AgentRaftError, InvalidConfig, StoreError
from agentraft_ray.pipeline import Step
from agentraft_ray.telemetry.metrics import RESTARTS
from agentraft_ray.verifier.vllm._settings import EngineSettings

__all__ = ["Deployment", "NameTaken", "Placement", "RayActorFactory", "coordinator_settings"]


_CALL_S = 5.0


class NameTaken(Exception):
    """Another program has a deployment of this name. No AgentRaftError: a supervisor must not try
    again.
    """


@dataclass(frozen=True)
class Placement:
    """What an actor is created with. `args` makes its constructor's arguments; the others are its
    demands on Ray.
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
        """What it claims of a node, as Ray names it."""
        claims = {"CPU": self.num_cpus, "GPU": self.num_gpus, **self.resources}
        return {name: round(amount, 4) for name, amount in claims.items() if amount}


class RayActorFactory:
    """See `actors.supervisor.ActorFactory`. Ray ends an actor when the handle from its creation is
    gone, so those are kept here.
    """

    def __init__(self) -> None:
        self.places: dict[str, Placement] = {}
        self._authority = CertificateAuthority.generate()
        self._handles: dict[str, Any] = {}
        self._peers: dict[str, ray_calls.RayPeer] = {}
        self._direct_peers: dict[str, ray_calls.RayPeer] = {}
        self._exits: dict[str, asyncio.Task[None]] = {}
        self._changed = asyncio.Event()
        self._first: asyncio.Future[None] | None = None
        self._turn = asyncio.Lock()

    async def ping(self, name: str) -> Pong | None:
        """See `ActorFactory.ping`."""
        found = await self._call(name, "ping")
        return None if found is None else decode(found, Pong)

    async def is_gone(self, name: str) -> bool:
        """See `ActorFactory.is_gone`."""
        return await runtime_threads.run(ray_calls.is_dead, name)

    async def is_restarting(self, name: str) -> bool:
        """See `ActorFactory.is_restarting`."""
        return name in self._handles and await runtime_threads.run(
            ray_session.has_no_process, self._handles[name]
        )

    async def stats(self, name: str) -> Mapping[str, float | int | str] | None:
        """See `ActorFactory.stats`."""
        found: Mapping[str, float | int | str] | None = await self._call(name, "stats")
        return found

    async def poll_stats(self, name: str) -> Figures | None:
        """Return the result of `stats` over a direct connection. That is much cheaper, but needs
        the actor's work loop.
        """
        found: Figures | None = await _call_or_none(self.direct_peer(name), "stats")
        return found

    def direct_peer(self, name: str) -> ray_calls.RayPeer:
        """Return a peer that calls `stats` over its direct connection too."""
        return self._direct_peers.get(name) or self._direct_peers.setdefault(
            name, ray_calls.RayPeer(name, direct={"stats"})
        )

    async def wait_for_change(self, timeout_s: float) -> None:
        """See `ActorFactory.wait_for_change`."""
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
        """See `ActorFactory.drain`."""
        await self._call(name, "drain")

    async def flush(self, name: str) -> None:
        """Export the spans and metrics of an actor before it ends."""
        await self._call(name, "flush")

    async def kill(self, name: str, restart: bool) -> None:
        """See `ActorFactory.kill`."""
        await runtime_threads.run(ray_calls.stop, name, restart=restart)

    async def create(self, spec: ChildSpec) -> None:
        """See `ActorFactory.create`. The first child is made before the others: with its name, a
        program has the deployment.

        Raises NameTaken where another one has it.
        """
        if self._first is None:
            self._first = asyncio.ensure_future(self._claim(spec))
        await self._first
        async with self._turn:  # in the order of the calls, in which Ray spreads them
            if await self.is_gone(spec.name):
                await self._make(spec)

    async def _claim(self, spec: ChildSpec) -> None:
        if await self.is_gone(spec.name):
            # For the name, or for what `create` will meet again.
            with contextlib.suppress(PeerLost):
                await self._make(spec)
        if spec.name not in self._handles and not await self.is_gone(spec.name):
            raise NameTaken(spec.name)

    async def _make(self, spec: ChildSpec) -> None:
        place = self.places[spec.name]
        demands: dict[str, Any] = {
            "num_cpus": place.num_cpus,
            "num_gpus": place.num_gpus,
            "resources": place.resources,
        }
        args = (place.role, spec.name, place.args(), self._authority)
        create = partial(
            options.create, *args, **demands, node_id=place.node_id, observing=place.observing
        )
        self._handles[spec.name] = await runtime_threads.run(ray_calls.start, spec.name, create)
        self._changed.set()

    def without_place(self) -> dict[str, str]:
        """The actors that no node has room for, and what each of them claims; blocks. Raises
        AgentRaftError where Ray does not say.
        """
        unplaced = ray_session.unplaced_requests()
        return {
            name: ", ".join(f"{amount:g} {resource}" for resource, amount in place.demands.items())
            for name, place in self.places.copy().items()  # others change it meanwhile
            if place.demands in unplaced
            and name in self._handles
            and ray_session.has_no_process(self._handles[name])
        }

    def forget(self, name: str) -> None:
        """Drop the handle of an actor, which ends with it."""
        self.places.pop(name, None)
        self._handles.pop(name, None)
        self._peers.pop(name, None)
        self._direct_peers.pop(name, None)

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
_OVERDUE_THREADS_MAX = 16
_PLACES_EVERY_S = 1.0
_PLACE_WAIT_S = 5.0  # Ray counts an actor whose process is starting as one that waits for a place
# For workers, which import nothing of this folder before a step runs another pipeline.
_WRAP = "agentraft_ray.cluster._child_runs:wrap_on"
_ISOLATED_ENDS_AFTER_S = 2.0


def coordinator_settings(settings: ClusterSettings) -> CoordinatorSettings:
    """What every coordinator of a deployment with these settings has in common."""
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
        Observing(
            settings.name, role, name, settings.metrics, settings.json_logs, settings.telemetry
        )
    )


class Deployment:
    """Creates and supervises the actors of a deployment in this process, which owns them: they end
    with it.
    """

    def __init__(self, settings: ClusterSettings, spec: CoordinatorSettings) -> None:
        self._settings = settings
        self._spec = spec
        self._actor_factory = RayActorFactory()
        coordinators = [
            names.coordinator(settings.name, index) for index in range(spec.coordinators)
        ]
        self._groups = Groups(
            settings.name, spec.groups[""], coordinators, self,
            count_min=settings.group_workers, max_count=settings.max_group_count, idle_s=settings.group_idle_s,
        )  # fmt: skip
        self.fleet = FleetController(settings.name, spec.verifiers, self)
        self._supervisor = Supervisor(self._actor_factory, self._children(), self._report)
        self._is_ending = False
        # Some actors did not answer at the end, so it is unknown when they have ended.
        self._has_silent = False
        self._telling: set[asyncio.Task[bool]] = set()
        self._watches: list[asyncio.Task[None]] = []
        self._meter = RayMeter(settings.name) if settings.metrics else None

    async def start(self) -> None:
        """Start everything; returns when all answer. Raises InvalidConfig for what cannot be
        placed.
        """
        loop = asyncio.get_running_loop()
        self._watches = [loop.create_task(self._watch_places(), name="places")]
        try:
            async with asyncio.timeout(self._settings.startup_timeout_s):
                await self._supervisor.start()
        except TimeoutError:
            await self._refuse_missing(list(self._actor_factory.places))
        await self._refuse_missing(list(self._actor_factory.places))
        runs = {
            "supervisor": self._supervisor.run(),
            "groups": self._groups.run(),
            "fleet": self.fleet.run(),
        }
        self._watches += [loop.create_task(run, name=name) for name, run in runs.items()]

    async def make_groups(self, compiled: CompiledPipeline) -> None:
        """Start workers for the steps of a pipeline that ask for resources of their own, and make
        them known to the coordinators.

        Raises InvalidConfig where these do not start in time.
        """
        await self._groups.make(list(compiled.pipeline.block), self._has_started)

    async def _has_started(self, step: Step, workers: list[str]) -> None:
        missing = ray_session.missing_resources(step)
        if missing:
            _log.warning(
                "step %r asks for %s, which no node has now; waiting for one that does",
                step.name,
                missing,
            )
        try:
            await self._refuse_missing(workers, wait_s=self._settings.startup_timeout_s)
        except InvalidConfig as error:
            missing = ray_session.missing_resources(step)
            why = (
                (
                    f"it asks for {missing}, which no node of this Ray cluster has; add one, or "
                    "ask for less"
                )
                if missing
                else str(error)
            )
            raise InvalidConfig(f"no worker for step {step.name!r}: {why}") from None

    # --- what `Groups` has done ---

    async def start_worker(self, name: str, group: str) -> None:
        """See `ActorOperations.start_worker`."""
        await self._supervisor.add(self._worker(name, group))

    async def stop_actor(self, name: str) -> None:
        """See `ActorOperations.stop_actor`."""
        await self._actor_factory.flush(name)
        await self._supervisor.remove(name)
        self._actor_factory.forget(name)

    async def answers(self, name: str) -> bool:
        """See `ActorOperations.answers`."""
        return await self._actor_factory.ping(name) is not None

    async def figures(self, name: str) -> Figures | None:
        """See `ActorOperations.figures`. Coordinators are polled every second, even when the
        cluster is idle.
        """
        place = self._actor_factory.places.get(name)
        if place is not None and place.role == "coordinator":
            return await self._actor_factory.poll_stats(name)
        return await self._actor_factory.stats(name)  # steps may block a worker's loop

    async def tell(self, groups: Mapping[str, list[str]]) -> bool:
        """See `ActorOperations.tell`."""
        return all(
            await asyncio.gather(
                *(self._configure(index, groups) for index in range(self._spec.coordinators))
            )
        )

    # --- operations of the fleet controller ---

    async def start_engine(self, name: str, settings: EngineSettings) -> None:
        """See `FleetOperations.start_engine`."""
        args = (encode(settings),)
        gpus = (
            settings.gpus
            if await runtime_threads.run(ray_session.has_gpus, settings.whole_gpus)
            else 0
        )
        await self._supervisor.add(
            self._child(name, Placement("vllm", lambda: args, self._settings.engine_cpus, gpus))
        )

    async def call_actor(self, name: str, method: str, *args: Any) -> Any:
        """See `FleetOperations.call_actor`."""
        return await self._actor_factory.direct_peer(name).call(method, *args)

    async def _configure(self, index: int, groups: Mapping[str, list[str]]) -> bool:
        """Tell a coordinator the workers of each group; whether it has confirmed."""
        peer = ray_calls.RayPeer(names.coordinator(self._settings.name, index))
        try:
            await peer.call("configure", dict(groups), self._spec.verifiers)
        except PeerLost:
            return False
        return True

    async def end(self) -> None:
        """Drain the coordinators, then end everything."""
        self._is_ending = True
        for watch in self._watches:
            watch.cancel()
        await asyncio.gather(*self._watches, return_exceptions=True)
        await self._actor_factory.stop_watching()
        await asyncio.gather(*(self._drain(index) for index in range(self._spec.coordinators)))
        actors = list(self._actor_factory.places)
        pongs = await asyncio.gather(*(self._actor_factory.ping(name) for name in actors))
        silent = [name for name, pong in zip(actors, pongs, strict=True) if pong is None]
        self._has_silent = not all([await self._actor_factory.is_gone(name) for name in silent])
        await asyncio.gather(
            *(self._actor_factory.flush(name) for name in actors if name not in silent)
        )
        await asyncio.gather(*(self._end_engine(name) for name in self.fleet.replica_names))
        await self._supervisor.stop()
        # Its server ends with its last user, so these must have ended before we disconnect.
        if self._spec.store.kind == "embedded":
            await _until_gone([pong.pid for pong in pongs if pong is not None])

    def stop_server(self) -> None:
        """Stop the server of an embedded store if actors that were killed have left it running;
        blocks. For when they have ended.
        """
        if self._spec.store.kind == "embedded":
            # The next one that uses the directory finds it.
            with contextlib.suppress(StoreError, OSError):
                EmbeddedServer(self._spec.store.place).stop_unused(
                    _GONE_S if self._has_silent else 0.0
                )

    async def _end_engine(self, name: str) -> None:
        with contextlib.suppress(AgentRaftError, TimeoutError):  # it ends with its actor anyway
            async with asyncio.timeout(_GONE_S):
                await ray_calls.RayPeer(name).call("shut_down")

    async def _drain(self, index: int) -> None:
        try:
            async with asyncio.timeout(_DRAIN_S):
                left = await ray_calls.RayPeer(names.coordinator(self._settings.name, index)).call(
                    "shut_down"
                )
            if left:
                _log.warning(
                    "%d runs of coordinator %d were not released; resume_all resumes them",
                    left,
                    index,
                )
        except (AgentRaftError, TimeoutError) as error:
            _log.warning(
                "coordinator %d was not drained (%s); resume_all resumes its runs", index, error
            )

    # --- who there is ---

    def _children(self) -> list[ChildSpec]:
        spec, settings, name = self._spec, self._settings, self._settings.name
        store, key = encode(spec.store), spec.encryption_key.encode() or None
        documents = partial(cluster_store, spec.store, name, spec.encryption_key)
        # They end with this program, and so with its node; on any other one they would end with
        # that one too.
        here = ray_session.node_id() if settings.colocate_control_plane else None
        breaker = (encode(BreakerSettings(f"breakers:{name}")), documents)
        children = [
            self._child(names.store(name), Placement("store", lambda: (store,), node_id=here)),
            self._child(names.breaker(name), Placement("breaker", lambda: breaker, node_id=here)),
        ]
        workers = [self._worker(worker, "") for worker in spec.groups[""]]
        judge = (
            encode(
                VerifierSettings(
                    store, encryption_key=key, breaker=names.breaker(name), has_fleet=True
                )
            ),
        )
        verifiers = [
            self._child(one, Placement("verifier", lambda: judge, settings.verifier_cpus))
            for one in spec.verifiers
        ]
        # Those that come first are spread best. Verifiers matter more, but workers must not lose
        # their room to them.
        verifiers_first = len(verifiers) > 1 and ray_session.may_place_verifiers_first(settings)
        children += verifiers + workers if verifiers_first else workers + verifiers
        for index in range(spec.coordinators):
            args = partial(self._coordinator_args, index)
            children.append(
                self._child(
                    names.coordinator(name, index), Placement("coordinator", args, node_id=here)
                )
            )
        return children

    def _child(self, name: str, place: Placement) -> ChildSpec:
        settings = self._settings
        self._actor_factory.places[name] = replace(
            place, observing=_observing(settings, place.role, name)
        )
        is_worker = place.role in {"worker", "verifier", "vllm"}
        return ChildSpec(
            name,
            place.role,
            max_restarts=settings.max_restarts,
            startup_timeout_s=settings.startup_timeout_s,
            unresponsive_timeout_s=settings.worker_unresponsive_timeout_s
            if is_worker
            else settings.unresponsive_timeout_s,
            max_overdue_threads=_OVERDUE_THREADS_MAX if place.role == "worker" else None,
        )

    def _worker(self, name: str, group: str) -> ChildSpec:
        """A worker for the steps of a group, which run one at a time, or ("") for those that demand
        nothing.
        """
        spec, key = self._spec, self._spec.encryption_key.encode() or None
        num_cpus, num_gpus, resources, isolate = names.demands_of(group)
        breaker = names.breaker(self._settings.name)
        if isolate:
            chosen = WorkerSettings(
                None,
                1,
                ends_after_s=_ISOLATED_ENDS_AFTER_S,
                asks=True,
                keeps=self._settings.isolated_keys,
                breaker=breaker,
            )
        else:
            chosen = WorkerSettings(
                encode(spec.store),
                1 if group else None,
                encryption_key=key,
                wrap=_WRAP,
                breaker=breaker,
            )
        args = (encode(chosen),)
        if not group:
            num_cpus = self._settings.worker_cpus
        return self._child(name, Placement("worker", lambda: args, num_cpus, num_gpus, resources))

    def _coordinator_args(self, index: int) -> tuple[bytes]:
        """With the current groups: a new coordinator knows them all."""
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
            self._telling.add(task)  # Ray restarts it with its first settings
            task.add_done_callback(self._telling.discard)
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

    async def _watch_places(self) -> None:
        """Name the actors that have waited for a node for too long. A verifier among them gets a
        place without a claim: nothing is committed without verifiers, so workers that fill the
        nodes must not keep them out.
        """
        since: dict[str, float] = {}
        while True:
            await asyncio.sleep(_PLACES_EVERY_S)
            if self._supervisor.is_healthy:
                since = {}
                continue
            try:
                found = await runtime_threads.run(self._actor_factory.without_place)
            except AgentRaftError as error:
                _log.debug("%s", error)
                continue
            now = time.monotonic()
            since = {name: since.get(name, now) for name in found}
            for name in [name for name, at in since.items() if now - at >= _PLACE_WAIT_S]:
                since[name] = math.inf  # named once
                await self._without_place(name, found[name])

    async def _without_place(self, name: str, claim: str) -> None:
        place, waits = (
            self._actor_factory.places[name],
            f"{name} has waited {_PLACE_WAIT_S:.0f} s for a node with {claim} free",
        )
        if place.role == "verifier":
            _log.warning("%s; it starts without this claim, beside the workers", waits)
            self._actor_factory.places[name] = replace(place, num_cpus=0.0)
            await self._supervisor.replace(name, "it had no place")
        else:
            _log.warning(
                "%s and does not run. Add a node, or claim less; `ray status` shows what is free",
                waits,
            )

    async def _refuse_missing(self, wanted: list[str], wait_s: float = 0.0) -> None:
        """Raise InvalidConfig where an actor does not answer, after waiting for it."""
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
                    "GPUs or resources that they claim: see `ray status`, and lower workers=, "
                    "worker_cpus= or num_gpus="
                )
            await asyncio.sleep(_POLL_S)


async def _until_gone(pids: list[int]) -> None:
    """Wait for processes of this machine to end, a few seconds at most."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + _GONE_S
    while loop.time() < deadline and await runtime_threads.run(_any_alive, pids):  # noqa: ASYNC110 - there is no notification
        await asyncio.sleep(_POLL_S)


def _any_alive(pids: list[int]) -> bool:
    return any(Path(f"/proc/{pid}").exists() for pid in pids)
