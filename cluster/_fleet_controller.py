"""The fleet controller, which scales model replicas and rolls out verifier versions.

It runs in the program that launched the cluster. Once a second it polls every replica, sends the
current routes and verifier versions to every verifier actor, collects their reports, and starts,
drains or stops replicas. Verdicts never pass through it. All Ray calls are behind
`FleetOperations`.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from msgspec.structs import replace

from agentraft_ray.actors.fleet.messages import (
    CommandReply,
    FleetCommand,
    FleetReport,
    FleetTable,
    FleetUpdate,
    Route,
    ScoreReply,
    ScoreRequest,
    ShadowResults,
    Version,
)
from agentraft_ray.actors.fleet.status import (
    FleetStatus,
    ModelStatus,
    ReplicaState,
    ReplicaStatus,
    ShadowStatus,
    VerifierStatus,
)
from agentraft_ray.actors.rpc import names
from agentraft_ray.actors.rpc.messages import decode, encode
from agentraft_ray.cluster._autoscaler import Statistics
from agentraft_ray.cluster._replica_target import ReplicaTarget, merge_scaling, rescale
from agentraft_ray.errors import AgentRaftError, InvalidConfig
from agentraft_ray.taxonomy import FaultKind, VerifierFault
from agentraft_ray.verifier._engine_settings import EngineSettings, Scaling
from agentraft_ray.verifier.vllm._server import probe_inputs

__all__ = ["FleetController", "FleetOperations"]

_log = logging.getLogger("agentraft_ray")

_POLL_S = 0.05
_CALL_TIMEOUT_S = 5.0
_DRAIN_TIMEOUT_S = 120.0
_LOAD_TIMEOUT_S = 120.0  # The time allowed for verifier actors to load a version.
_PUBLISH_TIMEOUT_S = 30.0
_RETIRE_AFTER_ROUNDS = 5  # Verdicts that started with a replaced version may still send requests.


class FleetOperations(Protocol):
    """The controller's operations on actors."""

    async def start_engine(self, name: str, settings: EngineSettings) -> None:
        """Create and supervise an engine actor, without waiting for it to start."""

    async def stop_actor(self, name: str) -> None:
        """Stop an actor and its supervision."""

    async def call_actor(self, name: str, method: str, *args: Any) -> Any:
        """Call a method of an actor and return its result, or raise `AgentRaftError`."""


@dataclass
class _Replica:
    name: str
    statistics: Statistics = field(default_factory=dict)  # Empty while the actor does not respond.
    draining_since_s: float | None = None

    @property
    def state(self) -> ReplicaState:
        if self.draining_since_s is not None:
            return "draining"
        return (
            "ready"
            if self.statistics.get("engine")
            else "failed"
            if self.statistics.get("engine_fault")
            else "starting"
        )

    @property
    def status(self) -> ReplicaStatus:
        running, restarts = (
            int(self.statistics.get(name, 0)) for name in ("running", "engine_restarts")
        )
        return ReplicaStatus(
            self.name, self.state, running, restarts, str(self.statistics.get("engine_fault", ""))
        )


@dataclass
class _Model:
    settings: EngineSettings
    # The scaling rule that applies while no pipeline or version requires the model.
    unused_scaling: Scaling
    target: ReplicaTarget = field(default_factory=ReplicaTarget)
    queue_depth: float = 0.0
    replicas: list[_Replica] = field(default_factory=list)

    @property
    def route(self) -> Route:
        ready = tuple(replica.name for replica in self.replicas if replica.state == "ready")
        active = [replica for replica in self.replicas if replica.state != "draining"]
        if not active or any(replica.state != "failed" for replica in active):
            return Route(ready)
        statistics = active[0].statistics
        return Route(
            (),
            VerifierFault(
                FaultKind(statistics["engine_fault_kind"]), str(statistics["engine_fault"]), "vllm"
            ),
        )


@dataclass
class _Rollout:
    live: Version
    shadow: Version | None = None
    results: ShadowResults | None = None


class FleetController:
    """The controller of one deployment's models and deployed verifiers.

    Args:
        deployment: The name of the deployment.
        verifiers: The names of its verifier actors.
        operations: Creates, calls and stops actors.
        interval_s: The time between rounds, in seconds.
    """

    def __init__(
        self,
        deployment: str,
        verifiers: Sequence[str],
        operations: FleetOperations,
        *,
        interval_s: float = 1.0,
    ) -> None:
        self._deployment = deployment
        self._verifiers = list(verifiers)
        self._operations = operations
        self._interval_s = interval_s
        self._models: dict[str, _Model] = {}
        # The models that pipelines require. They stay required until the cluster ends.
        self._required: dict[EngineSettings, None] = {}
        # The models that callers are waiting for, which must not be stopped meanwhile.
        self._held: list[EngineSettings] = []
        self._rollouts: dict[str, _Rollout] = {}
        self._staged: list[Version] = []
        self._reports: dict[str, FleetReport] = {}  # Only for verifier actors that respond.
        self._table = FleetTable(revision=1)
        self._numbers = itertools.count()
        self._reconciling = asyncio.Lock()
        self._changing: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def replica_names(self) -> list[str]:
        """The names of all engine actors."""
        return [replica.name for model in self._models.values() for replica in model.replicas]

    async def run(self) -> None:
        """Control the fleet until cancelled."""
        for name in self._verifiers:
            self._spawn(self._follow_verifier(name))
        try:
            while True:
                try:
                    await self._reconcile()
                except AgentRaftError as error:
                    _log.warning("Could not reconcile the fleet, will retry: %s", error)
                await asyncio.sleep(self._interval_s)
        finally:
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)

    async def require(self, engines: Sequence[EngineSettings]) -> None:
        """Start a pipeline's models, wait for one replica of each, and keep them running.

        Raises:
            InvalidConfig: A model cannot start.
        """
        if new := [settings for settings in engines if settings not in self._required]:
            async with self._started(new):
                self._required.update(dict.fromkeys(new))

    async def execute(self, command: FleetCommand) -> CommandReply:
        """Execute a command, and wait until the verifier actors have applied the result."""
        try:
            if command.action != "status":
                async with self._changing[command.name]:
                    await self._change(command)
                await self._publish()
        except AgentRaftError as error:
            return CommandReply(self.status(), str(error))
        return CommandReply(self.status())

    def status(self) -> FleetStatus:
        """Return the current status of all models and deployed verifiers."""
        users = self._users()
        models = tuple(_model_status(model, users[key]) for key, model in self._models.items())
        return FleetStatus(
            models, {name: _verifier_status(rollout) for name, rollout in self._rollouts.items()}
        )

    # --- Rollouts ---

    async def _change(self, command: FleetCommand) -> None:
        name, rollout = command.name, self._rollouts.get(command.name)
        if command.action == "deploy":
            assert command.version is not None
            async with self._prepared(command.version):
                self._assign(name, command.version, rollout.shadow if rollout else None)
        elif rollout is None:
            raise InvalidConfig(
                f"No verifier named {name!r} is deployed. Call fleet.deploy() first."
            )
        elif command.action == "shadow":
            assert command.version is not None
            if command.version.id == rollout.live.id:
                raise InvalidConfig(
                    "the shadow version must differ from the live version, got "
                    f"{rollout.live.identity} for both."
                )
            async with self._prepared(command.version):
                self._assign(name, rollout.live, command.version)
        elif command.action == "discard_shadow":
            self._assign(name, rollout.live, None)
        elif rollout.shadow is None:
            raise InvalidConfig(
                f"Verifier {name!r} has no shadow version to promote. Call fleet.shadow() first."
            )
        else:
            # The shadow version's servers may have died or scaled to zero.
            async with self._prepared(rollout.shadow):
                self._assign(name, rollout.shadow, None)

    def _assign(self, name: str, live: Version, shadow: Version | None) -> None:
        if shadow is None or shadow.id == live.id:
            self._rollouts[name] = _Rollout(live)
        else:
            self._rollouts[name] = _Rollout(live, shadow, ShadowResults(name, live.id, shadow.id))
        _log.info("Verifier %r uses version %s: %s", name, live.id, live.identity)

    @contextlib.asynccontextmanager
    async def _prepared(self, version: Version) -> AsyncIterator[None]:
        """Wait until the verifier actors have loaded a version and its models are ready."""
        ref = version.ref

        async def is_loaded() -> bool:
            errors = [report.loaded.get(ref) for report in self._reports.values()]
            if error := next(filter(None, errors), ""):
                raise InvalidConfig(error)
            return bool(errors) and None not in errors

        self._staged.append(version)
        try:
            if not await _until(is_loaded, _LOAD_TIMEOUT_S):
                raise InvalidConfig(
                    f"The verifier actors did not load {version.identity} within "
                    f"{_LOAD_TIMEOUT_S:g} s."
                )
            async with self._started(version.engines):
                yield
        finally:
            self._staged.remove(version)

    @contextlib.asynccontextmanager
    async def _started(self, engines: Sequence[EngineSettings]) -> AsyncIterator[None]:
        """Start a replica of each model, wait until it is ready, and keep it during the block."""
        held = [
            replace(
                engine,
                scaling=replace(engine.scaling, min_replicas=max(1, engine.scaling.min_replicas)),
            )
            for engine in engines
        ]
        self._held += held
        try:
            await self._reconcile()
            for settings in engines:
                await self._wait_for_model(settings)
            yield
        finally:
            for settings in held:
                self._held.remove(settings)
            # Removes a replica that failed, so that the next attempt starts afresh.
            await self._reconcile()

    async def _wait_for_model(self, settings: EngineSettings) -> None:
        request = encode(ScoreRequest(settings, probe_inputs(settings)))

        async def can_score() -> bool:
            route = self._models[settings.key].route
            reply = ScoreReply(fault=route.fault)
            if route.replicas:
                with contextlib.suppress(AgentRaftError):
                    request_id = f"probe-{next(self._numbers)}"
                    reply = decode(
                        await self._operations.call_actor(
                            route.replicas[0], "score", request_id, request
                        ),
                        ScoreReply,
                    )
            if reply.fault is not None and reply.fault.kind not in (
                FaultKind.CONNECTION,
                FaultKind.SERVER_ERROR,
            ):
                raise InvalidConfig(reply.fault.message)
            return reply.scores is not None

        # Servers on one GPU start one at a time.
        timeout_s = settings.startup_timeout_s * len(self._held)
        if not await _until(can_score, timeout_s):
            has_actor = any(replica.statistics for replica in self._models[settings.key].replicas)
            advice = (
                "Raise startup_timeout_s."
                if has_actor
                else "Ray has no free CPUs or GPUs for it. Check `ray status`, and lower gpus=."
            )
            raise InvalidConfig(
                f"no server for {settings.model} was ready within {timeout_s:g} s. {advice}"
            )

    async def _publish(self) -> None:
        revision = self._current_table().revision

        async def is_published() -> bool:
            return all(report.revision >= revision for report in self._reports.values())

        # An unresponsive actor receives the table when it recovers.
        await _until(is_published, _PUBLISH_TIMEOUT_S)

    # --- Verifier actors ---

    def _versions(self) -> list[Version]:
        return [
            version
            for rollout in self._rollouts.values()
            for version in (rollout.live, rollout.shadow)
            if version
        ]

    def _current_table(self) -> FleetTable:
        table = FleetTable(
            self._table.revision,
            {key: model.route for key, model in self._models.items()},
            {version.ref: version.pickled for version in (*self._versions(), *self._staged)},
            {name: rollout.live.ref for name, rollout in self._rollouts.items()},
            {
                name: rollout.shadow.ref
                for name, rollout in self._rollouts.items()
                if rollout.shadow
            },
        )
        if table != self._table:
            self._table = replace(table, revision=table.revision + 1)
        return self._table

    async def _follow_verifier(self, name: str) -> None:
        replies: dict[str, CommandReply] = {}

        async def answer(command_id: str, command: FleetCommand) -> None:
            replies[command_id] = await self.execute(command)

        while True:
            table, known, sent = self._current_table(), self._reports.get(name), dict(replies)
            update = FleetUpdate(
                None if known and known.revision == table.revision else table, sent
            )
            # No timeout: the report carries commands and counts, which would be lost with a late
            # response.
            call = asyncio.ensure_future(
                self._operations.call_actor(name, "exchange_fleet", encode(update))
            )
            try:
                if not (await asyncio.wait([call], timeout=_CALL_TIMEOUT_S))[0]:
                    self._reports.pop(name, None)
                report: FleetReport = decode(await call, FleetReport)
            except AgentRaftError:
                self._reports.pop(name, None)
            else:
                self._reports[name] = report
                self._absorb(report)
                for command_id in sent:
                    del replies[command_id]
                for command_id, command in report.commands.items():
                    self._spawn(answer(command_id, command))
            finally:
                call.cancel()
            await asyncio.sleep(self._interval_s)

    def _absorb(self, report: FleetReport) -> None:
        self._required.update(dict.fromkeys(report.required))
        for new in report.shadow_results:
            results = self._rollouts[new.name].results
            if results is not None and (results.live, results.shadow) == (new.live, new.shadow):
                results.add(new.counts, new.disagreements)

    # --- Replicas ---

    def _users(self) -> defaultdict[str, list[EngineSettings]]:
        """Return the engine settings that are in use, grouped by the server that they share."""
        users = defaultdict(list)
        for settings in (
            *self._required,
            *self._held,
            *(engine for version in self._versions() for engine in version.engines),
        ):
            users[settings.key].append(settings)
        return users

    async def _reconcile(self) -> None:
        async with self._reconciling:
            self._update_targets()
            for key, model in list(self._models.items()):
                await self._resize(model)
                if not model.replicas and not model.queue_depth and key not in self._users():
                    del self._models[key]

    def _update_targets(self) -> None:
        users = self._users()
        loads = [load for report in self._reports.values() for load in report.queue_depths]
        for settings in (
            *(some[0] for some in users.values()),
            *(settings for settings, _ in loads),
        ):
            self._models.setdefault(
                settings.key, _Model(settings.server, replace(settings.scaling, min_replicas=0))
            )
        for key, model in self._models.items():
            model.queue_depth = sum(depth for settings, depth in loads if settings.key == key)
            scaling = model.unused_scaling
            if key in users:
                scaling = merge_scaling([settings.scaling for settings in users[key]])
                model.unused_scaling = replace(
                    scaling,
                    min_replicas=0,
                    scale_down_after_s=_RETIRE_AFTER_ROUNDS * self._interval_s,
                )
            elif not model.route.replicas and not model.queue_depth:
                model.target = ReplicaTarget()
            model.target = rescale(model.target, model.queue_depth, scaling, time.monotonic())

    async def _resize(self, model: _Model) -> None:
        active = [replica for replica in model.replicas if replica.state != "draining"]
        for _ in range(model.target.replicas - len(active)):
            replica = _Replica(
                names.engine(self._deployment, model.settings.key, next(self._numbers))
            )
            await self._operations.start_engine(replica.name, model.settings)
            model.replicas.append(replica)
            self._spawn(self._follow_replica(model, replica))
        active.sort(
            key=lambda replica: (replica.state == "ready", replica.status.running), reverse=True
        )
        for replica in active[model.target.replicas :]:
            if replica.state == "ready":
                replica.draining_since_s = time.monotonic()
            else:
                await self._stop(model, replica)
        for replica in list(model.replicas):
            if replica.draining_since_s is not None:
                is_empty = replica.statistics.get("draining") and not replica.statistics["running"]
                if is_empty or time.monotonic() - replica.draining_since_s > _DRAIN_TIMEOUT_S:
                    await self._stop(model, replica)

    async def _stop(self, model: _Model, replica: _Replica) -> None:
        if replica.statistics:
            # Frees the GPU before Ray gives it to another actor.
            await self._try_call(replica.name, "shut_down")
        await self._operations.stop_actor(replica.name)
        model.replicas.remove(replica)

    async def _follow_replica(self, model: _Model, replica: _Replica) -> None:
        while replica in model.replicas:
            if replica.state == "draining" and not replica.statistics.get("draining"):
                await self._try_call(replica.name, "drain")
            replica.statistics = await self._try_call(replica.name, "stats") or {}
            await asyncio.sleep(self._interval_s)

    async def _try_call(self, name: str, method: str) -> Any:
        with contextlib.suppress(AgentRaftError, TimeoutError):
            async with asyncio.timeout(_CALL_TIMEOUT_S):
                return await self._operations.call_actor(name, method)
        return None

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


async def _until(condition: Callable[[], Awaitable[bool]], timeout_s: float) -> bool:
    """Poll until a condition holds, and return False on timeout."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while not await condition():  # noqa: ASYNC110 - the conditions have many sources
                await asyncio.sleep(_POLL_S)
            return True
    return False


def _model_status(model: _Model, users: Sequence[EngineSettings]) -> ModelStatus:
    adapters = tuple(sorted({settings.adapter for settings in users if settings.adapter}))
    replicas = tuple(replica.status for replica in model.replicas)
    return ModelStatus(
        model.settings.model,
        adapters,
        model.settings.gpus,
        model.queue_depth,
        model.target.replicas,
        replicas,
    )


def _verifier_status(rollout: _Rollout) -> VerifierStatus:
    shadow = None
    if rollout.shadow is not None and (results := rollout.results) is not None:
        shadow = ShadowStatus(
            rollout.shadow.id,
            rollout.shadow.identity,
            disagreements=tuple(results.disagreements),
            **results.counts,
        )
    return VerifierStatus(rollout.live.id, rollout.live.identity, shadow)
