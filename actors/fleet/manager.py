"""The actor that starts and stops the models of a fleet.

It exists from the first use of the fleet, and is the only process that changes the fleet's
applications. It outlives a killed program for long enough to delete them. After a restart, it
learns its state again from the table, Ray Serve and the reports of the other processes.
"""

import asyncio
import json
import logging
import math
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import ray

from agentraft_ray._providers.connections import join_fleet
from agentraft_ray._serving.settings import EngineSettings, Scaling
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.periodic import repeat
from agentraft_ray._util.tracebacks import brief
from agentraft_ray.actors.fleet import serving
from agentraft_ray.actors.fleet.applications import Applications
from agentraft_ray.actors.fleet.demand import RENEWAL_S, Demand
from agentraft_ray.actors.fleet.member import FleetMember, load_verifier
from agentraft_ray.actors.fleet.registry import Registry
from agentraft_ray.actors.fleet.serving import Application
from agentraft_ray.actors.fleet.status import ModelState, ModelStatus, ServerStatus
from agentraft_ray.actors.fleet.table import FleetSettings, FleetTable
from agentraft_ray.errors import MissingExtra

_log = logging.getLogger("agentraft_ray")

_ROUND_S = 0.5
_PLACEMENT_S = 30.0  # A replica without a process after this long is waiting for a node.
_RETRY_AFTER_S = 10.0  # Requests for a model that could not start fail for this long.
_FORGET_AFTER_S = 3_600.0
_SERVING = ("running", "updating", "pending_migration")


@dataclass
class _Model:
    """The manager's knowledge of one server."""

    server: EngineSettings
    demand: Demand
    wanted_at_s: float
    application: Application | None = None
    applied: Scaling | None = None
    reports: dict[str, ServerStatus] = field(default_factory=dict)  # by the replica's name
    starting_since_s: dict[str, float] = field(default_factory=dict)  # by the replica's name
    start_errors: list[str] = field(default_factory=list)
    error: str = ""
    retry_at_s: float = -math.inf
    has_warned: bool = False

    @property
    def replicas(self) -> tuple[serving.ReplicaActor, ...]:
        return self.application.replicas if self.application else ()

    @property
    def is_ready(self) -> bool:
        return self.applied is not None and any(one.state in _SERVING for one in self.replicas)

    @property
    def reserved_gpus(self) -> float:
        return sum(self.server.gpus for replica in self.replicas if replica.node)

    def fail(self, error: str) -> None:
        _log.warning("%s", error)
        self.error = error
        self.start_errors = []
        # A run that missed the error would start the model again, and wait again.
        self.retry_at_s = time.monotonic() + max(_RETRY_AFTER_S, self.demand.return_s)
        self.demand.expire(math.inf)


class FleetManager:
    """The reconciler of a fleet's applications with the demand for its models."""

    def __init__(self, settings: FleetSettings, registry: Registry) -> None:
        self._settings = settings
        self._registry = registry
        self._applications = Applications(settings)
        join_fleet(partial(FleetMember, self._applications))
        self._table = FleetTable()
        self._models: dict[str, _Model] = {}  # by `EngineSettings.key`
        self._cluster_gpus = 0.0
        self._started_at_s = time.monotonic()
        self._is_closed = False
        self._changing = asyncio.Lock()
        self._loop = asyncio.create_task(
            repeat(self._reconcile, every_s=_ROUND_S, name="update the fleet", retry_on=Exception)
        )

    # --- Calls from the users of models ---

    async def use(
        self, user: str, requests: Mapping[EngineSettings, int]
    ) -> dict[str, ModelStatus]:
        """Record a process's open requests, and return the status of their servers by key."""
        now_s = time.monotonic()
        for engine, count in requests.items():
            model = self._model(engine)
            if not model.error or (count and now_s >= model.retry_at_s):
                model.error = ""
                model.demand.use(user, engine, count, now_s, is_ready=model.is_ready)
            elif count:
                model.retry_at_s = min(model.retry_at_s, now_s + _RETRY_AFTER_S)
        return {engine.key: self._status(self._model(engine)) for engine in requests}

    async def forward(self, engine: EngineSettings, method: str, *args: object) -> Any:
        """Call a replica for a process that cannot. See `Applications.call`."""
        return await self._applications.call(engine, method, *args)

    async def status(self) -> dict[str, ModelStatus]:
        """Return the status of every server that was needed recently, by key."""
        return {key: self._status(model) for key, model in self._models.items()}

    # --- Calls from programs that test or roll out models ---

    async def loading_problem(self, verifier: bytes) -> str:
        """Return the reason why the cluster cannot use a pickled verifier, or ""."""
        loaded = await runtime_threads.run(load_verifier, verifier)
        return loaded if isinstance(loaded, str) else ""

    async def forget_errors(self, engines: Sequence[EngineSettings]) -> None:
        """Let models start again at once, because their files may have been repaired."""
        async with self._changing:
            for engine in engines:
                self._model(engine).error = ""

    async def hold(
        self,
        user: str,
        engines: Sequence[EngineSettings],
        replicas: int,
        limits: Mapping[str, int],
        for_s: float,
    ) -> dict[str, ModelStatus]:
        """Keep replicas of `engines`, and limit those of other servers by key. Return `status`."""
        until_s = time.monotonic() + for_s
        for engine in engines:
            if not (model := self._model(engine)).error:
                model.demand.hold(user, engine, replicas, until_s)
        for key in limits.keys() & self._models.keys():
            self._models[key].demand.limit(limits[key], until_s)
        return await self.status()

    async def retire(self, keys: Sequence[str]) -> None:
        """Apply a changed table, and release the servers of replaced versions early."""
        for key in self._models.keys() & keys:
            self._models[key].demand.retire(time.monotonic())
        await self._reconcile()

    async def close(self) -> None:
        """Delete the applications. Ray Serve stays, since others may use it."""
        async with self._changing:
            self._is_closed = True
            await runtime_threads.run(self._delete_all)

    # --- Calls from replicas ---

    async def report(self, key: str, replica: str, status: ServerStatus) -> None:
        """Record the log and metrics of a replica."""
        if key in self._models:
            self._models[key].reports[replica] = status

    async def report_failed_start(self, key: str, error: str) -> None:
        """Record why a replica could not start."""
        if (model := self._models.get(key)) and model.applied:
            model.start_errors = [*model.start_errors, error][-serving.MAX_STARTS :]

    # --- Reconciliation ---

    def _model(self, engine: EngineSettings) -> _Model:
        if engine.key not in self._models:
            demand = Demand(self._settings.idle_s)
            self._models[engine.key] = _Model(engine.server, demand, time.monotonic())
        return self._models[engine.key]

    async def _reconcile(self) -> None:
        async with self._changing:
            if self._is_closed or await runtime_threads.run(self._registry.is_orphan):
                await runtime_threads.run(self._end)
                return
            found = await runtime_threads.run(self._observe)
            kept = self._table.kept
            for engine in kept:
                self._model(engine)
            self._keep_during_starts()
            for key, model in list(self._models.items()):
                model.demand.kept = [engine for engine in kept if engine.key == key]
                await self._track(model, found.get(key))
                await self._adjust(model)
                if time.monotonic() - model.wanted_at_s > _FORGET_AFTER_S:
                    del self._models[key]
            self._warn_about_waits()
            # After a restart of this actor, the users of its applications need time to report.
            if time.monotonic() - self._started_at_s > max(RENEWAL_S, self._settings.idle_s):
                for key in found.keys() - self._models.keys():
                    await runtime_threads.run(serving.delete, self._registry, key)

    def _keep_during_starts(self) -> None:
        """Keep the other models while runs wait for a start, unless a replica needs a GPU.

        Those runs may need them next. If a start takes longer than the idle time, a generator and
        its verifier would otherwise stop and start in turns.
        """
        models = self._models.values()
        if any("waiting" in self._replica_states(model) for model in models):
            return
        awaited = [model for model in models if model.demand.return_s]
        for model in models:
            if any(other is not model for other in awaited):
                model.demand.prolong(time.monotonic())

    def _observe(self) -> dict[str, Application]:
        self._table = self._registry.read(self._table)
        self._cluster_gpus = ray.cluster_resources().get("GPU", 0)
        return serving.observe(self._registry)

    def _end(self) -> None:
        self._delete_all()
        self._registry.clear()
        ray.kill(ray.get_runtime_context().current_actor)

    def _delete_all(self) -> None:
        for key, application in serving.observe(self._registry).items():
            serving.delete(self._registry, key)
            for replica in application.replicas:
                if replica.state == "starting":
                    serving.kill(replica)

    async def _track(self, model: _Model, application: Application | None) -> None:
        """Update a model with the state of its application."""
        model.application = application
        if application is None or application.is_deleting:
            model.applied = None
        before = model.starting_since_s
        model.starting_since_s = {}
        for replica in model.replicas:
            if replica.state == "starting":
                model.starting_since_s[replica.name] = before.get(replica.name, time.monotonic())
            elif replica.state == "stopping" and (replica.name in before or not replica.node):
                # Ray Serve would wait for the start that it no longer needs.
                await runtime_threads.run(serving.kill, replica)
        names = {replica.name for replica in model.replicas}
        model.reports = {name: model.reports[name] for name in model.reports.keys() & names}
        if model.is_ready or model.applied is None:
            model.start_errors = []
        elif application and (application.error or len(model.start_errors) >= serving.MAX_STARTS):
            other = f"Ray Serve cannot start {model.server.model}: {application.error}"
            model.fail(model.start_errors[-1] if model.start_errors else other)

    async def _adjust(self, model: _Model) -> None:
        """Create, change or delete a model's application."""
        now_s = time.monotonic()
        model.demand.expire(now_s)
        scaling = model.demand.scaling()
        if scaling is not None:
            model.server = model.demand.engines[-1].server
            model.wanted_at_s = now_s
            if now_s >= model.retry_at_s:
                model.error = ""
        if model.application is not None and model.application.is_deleting:
            return
        if scaling is None or model.error:
            model.applied = None
            if model.application is not None:
                await runtime_threads.run(serving.delete, self._registry, model.server.key)
        elif scaling != model.applied:
            arguments = self._registry, model.server, scaling, self._settings.engine_cpus
            try:
                await runtime_threads.run(serving.deploy, *arguments)
            except (MissingExtra, TypeError, ValueError) as error:
                model.fail(f"Ray Serve cannot run {model.server.model}: {brief(error)}")
            else:
                model.applied = scaling

    def _warn_about_waits(self) -> None:
        for model in self._models.values():
            state, message = self._state(model)
            if state == "waiting" and not model.has_warned:
                _log.warning("%s", message)
            model.has_warned = state == "waiting"

    # --- Status ---

    def _status(self, model: _Model) -> ModelStatus:
        server = model.server
        state, message = self._state(model)
        return ModelStatus(
            server.model,
            tuple(sorted({engine.adapter for engine in model.demand.engines} - {""})),
            server.gpus,
            serving.application_name(self._registry, server.key),
            self._replica_states(model),
            message,
            state,
            model.demand.requests,
            tuple(model.reports.values()),
        )

    def _replica_states(self, model: _Model) -> dict[str, int]:
        gpus = serving.gpus_of(model.server, self._cluster_gpus)
        free = self._cluster_gpus - sum(other.reserved_gpus for other in self._models.values())
        now_s = time.monotonic()
        states = Counter[str]()
        for replica in model.replicas:
            state = "running" if replica.state in _SERVING else replica.state
            if state == "starting" and not replica.node:
                free -= gpus
                waited_s = now_s - model.starting_since_s.get(replica.name, now_s)
                if (gpus and round(free, 4) < 0) or waited_s > _PLACEMENT_S:
                    state = "waiting"
            states[state] += 1
        return dict(states)

    def _state(self, model: _Model) -> tuple[ModelState, str]:
        name = model.server.model
        replicas = self._replica_states(model)
        if model.error:
            return "failed", model.error
        if model.demand.is_displaced:
            return (
                "replaced",
                f"the server of {name} has given its GPU to a version that is starting",
            )
        if model.is_ready:
            return "running", self._describe_wait(model) if "waiting" in replicas else ""
        if not model.demand.engines:
            return "idle", ""
        if "waiting" in replicas and "starting" not in replicas:
            return "waiting", self._describe_wait(model)
        return "starting", f"the server of {name} is starting"

    def _describe_wait(self, model: _Model) -> str:
        server = model.server
        need = f"a GPU (gpus={server.gpus:g})" if server.gpus else "a node"
        placement = json.loads(server.ray_options)
        placement.pop("runtime_env", None)  # Its variables may hold credentials.
        if placement:
            need += f" with {json.dumps(placement)}"
        holders = ", ".join(
            f"{other.server.model} holds {other.reserved_gpus:g}"
            for other in self._models.values()
            if other.reserved_gpus
        )
        return (
            f"a server of {server.model} is waiting for {need}. Of the cluster's "
            f"{self._cluster_gpus:g} GPUs, {holders or 'no model of this deployment holds any'}. "
            "See `ray status`."
        )
