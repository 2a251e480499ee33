"""The Ray Serve applications of a fleet, one for each model server.

Ray Serve is imported and started only when a fleet has a model.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import importlib
import math
import re
import time
import warnings
from collections.abc import Callable, Sequence
from types import ModuleType
from typing import TYPE_CHECKING, Any

import ray
from ray.exceptions import RayError

from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.extras import importing_extra
from agentraft_ray._util.tracebacks import brief
from agentraft_ray.actors.fleet.batching import Result
from agentraft_ray.actors.fleet.registry import Registry
from agentraft_ray.actors.fleet.replica import Replica
from agentraft_ray.actors.fleet.status import ModelStatus
from agentraft_ray.actors.fleet.table import FleetSettings, FleetTable
from agentraft_ray.taxonomy import FaultKind, VerifierFault
from agentraft_ray.verifier._engine_settings import EngineSettings
from agentraft_ray.verifier.vllm._command import is_cpu_build

if TYPE_CHECKING:
    from ray.serve.config import AutoscalingContext
    from ray.serve.handle import DeploymentHandle
    from ray.serve.schema import ApplicationStatusOverview

__all__ = ["Applications", "delete_fleet"]

_DEPLOYMENT = "model"
_QUIET = {"enable_access_log": False, "log_level": "WARNING"}
_DRAIN_TIMEOUT_S = 120.0
_CHECK_S = 2.0
_METRICS_INTERVAL_S, _LOOK_BACK_S = 1.0, 3.0
_STARTUP_ERROR = re.compile(r"InvalidConfig: (.*)")


class Applications:
    """A client for the models of one fleet. All methods except `send` block."""

    def __init__(self, settings: FleetSettings) -> None:
        self.settings = settings
        self._handles: dict[EngineSettings, DeploymentHandle[Any]] = {}
        self._connecting, self._checking = asyncio.Lock(), asyncio.Lock()
        self._known_failures: dict[str, str] = {}
        self._checked_at = -math.inf

    @functools.cached_property
    def registry(self) -> Registry:
        """The desired state."""
        return Registry.of(self.settings.owner)

    def update(self, change: Callable[[FleetTable], object]) -> None:
        """Change the desired state, and pass it to Ray Serve.

        Raises:
            MissingExtra: The fleet has a model, and Ray Serve is not installed.
        """

        def checked(table: FleetTable) -> None:
            change(table)
            if table.servers:
                _serve()

        self.registry.update(checked)
        _collect()
        self._apply()

    def status(self, table: FleetTable) -> tuple[ModelStatus, ...]:
        """Return the status of the models that are in use or still have replicas."""
        found, users, models = _applications(self.registry), table.users, []
        for key, server in table.servers.items():
            status = found[key].deployments.get(_DEPLOYMENT) if key in found else None
            states = status.replica_states if status else {}
            replicas = {state.lower(): count for state, count in states.items()}
            adapters = tuple(sorted({engine.adapter for engine in users.get(key, ())} - {""}))
            name, message = _name(self.registry, key), _summary(status.message if status else "")
            if replicas or key in users:
                models.append(
                    ModelStatus(server.model, adapters, server.gpus, name, replicas, message)
                )
        return tuple(models)

    async def send(self, engine: EngineSettings, batch: list[Sequence[str]]) -> list[Result]:
        """Score a batch on one replica, after waiting for the replica to start if necessary."""
        async with self._connecting:
            if engine not in self._handles:
                self._handles[engine] = await runtime_threads.run(self._connect, engine)
        response = self._handles[engine].remote(engine, batch)
        reply: asyncio.Future[list[Result]] = asyncio.ensure_future(response)
        try:
            # Ray Serve leaves a request in its queue after it has given up on starting a replica.
            while not (await asyncio.wait([reply], timeout=_CHECK_S))[0]:
                if reason := await self._recent_failure(engine.key):
                    return [VerifierFault(FaultKind.UNAVAILABLE, reason, "vllm")] * len(batch)
            return reply.result()
        except (RayError, _serve().exceptions.RayServeException) as error:
            async with self._connecting:
                await runtime_threads.run(self._reset_if_failed, engine.key)
            return [VerifierFault(FaultKind.CONNECTION, brief(error), "vllm")] * len(batch)
        finally:
            if reply.cancel():
                response.cancel()

    async def _recent_failure(self, key: str) -> str:
        async with self._checking:
            if time.monotonic() - self._checked_at > _CHECK_S:
                self._known_failures = await runtime_threads.run(self._failures)
                self._checked_at = time.monotonic()
        return self._known_failures.get(key, "")

    def _connect(self, engine: EngineSettings) -> DeploymentHandle[Any]:
        if engine.key not in self.registry.read().servers:
            # A coordinator has resumed a run of a pipeline that no program has wrapped.
            self.update(lambda table: table.required.add(engine))
        elif engine.key not in _applications(self.registry):
            self._apply()
        handle: DeploymentHandle[Any] = _serve().get_deployment_handle(
            _DEPLOYMENT, _name(self.registry, engine.key), _check_exists=False
        )
        return handle

    def _failures(self) -> dict[str, str]:
        """Return the reason for each server of which no replica could start, by key."""
        return {
            key: _summary(status.message)
            for key, application in _applications(self.registry).items()
            for status in application.deployments.values()
            if status.status_trigger == "REPLICA_STARTUP_FAILED"
            and status.replica_states.keys() <= {"STOPPING"}
        }

    def _reset_if_failed(self, key: str) -> None:
        """Make Ray Serve try a model again, because its files may have been repaired."""
        if key in self._failures():
            _serve().delete(_name(self.registry, key))
            self._apply()

    def _apply(self) -> None:
        applied = FleetTable()
        # Another program may have applied a newer table in the meantime.
        while (table := self.registry.read(applied)).revision != applied.revision:
            for key in _applications(self.registry).keys() - table.servers.keys():
                _serve().delete(_name(self.registry, key))
            for server in table.servers.values():
                _deploy(_name(self.registry, server.key), server, self.settings.engine_cpus)
            applied = table


def delete_fleet(registry: Registry) -> None:
    """Delete the applications and state of a fleet. Ray Serve stays, since others may use it."""
    if registry.read().servers:
        for key in _applications(registry):
            _serve().delete(_name(registry, key), _blocking=False)
    registry.clear()


def _collect() -> None:
    for registry in Registry.orphans():
        delete_fleet(registry)


def _serve() -> ModuleType:
    with importing_extra("A self-hosted model on a cluster", "ray-serve"):
        return importlib.import_module("ray.serve")


def _is_running() -> bool:
    with contextlib.suppress(ValueError):
        return bool(ray.get_actor("SERVE_CONTROLLER_ACTOR", namespace="serve"))
    return False


def _name(registry: Registry, key: str) -> str:
    return f"agentraft-{registry.id}-{key}"


def _applications(registry: Registry) -> dict[str, ApplicationStatusOverview]:
    """Return the applications of a fleet, by the key of their server."""
    found, prefix = _serve().status().applications if _is_running() else {}, _name(registry, "")
    return {name.removeprefix(prefix): found[name] for name in found if name.startswith(prefix)}


def _summary(message: str) -> str:
    """Return the reason in a message of Ray Serve, without the replica's traceback."""
    return found[1] if (found := _STARTUP_ERROR.search(message)) else message


def _gpus(server: EngineSettings) -> float:
    """Return the GPUs to request. A request that no node can satisfy makes Ray add a node."""
    return 0 if is_cpu_build() and "GPU" not in ray.cluster_resources() else server.gpus


def _deploy(name: str, server: EngineSettings, cpus: float) -> None:
    serve, scaling = _serve(), server.scaling
    if not _is_running():
        serve.start(proxy_location="Disabled", logging_config=_QUIET)
    autoscaling = {
        "min_replicas": scaling.min_replicas,
        "max_replicas": scaling.max_replicas,
        "target_ongoing_requests": scaling.target_queue_depth,
        "upscale_delay_s": scaling.scale_up_after_s,
        "downscale_delay_s": scaling.scale_down_after_s,
        "metrics_interval_s": _METRICS_INTERVAL_S,
        "look_back_period_s": _LOOK_BACK_S,
        "policy": {"policy_function": _needed_replicas},
    }
    with warnings.catch_warnings():
        # The announced replacement of this option has no effect in Ray 2.60.
        warnings.filterwarnings("ignore", "The `metrics_interval_s`")
        deployment = serve.deployment(
            Replica,
            name=_DEPLOYMENT,
            autoscaling_config=autoscaling,
            max_ongoing_requests=2 * scaling.target_queue_depth,
            max_constructor_retry_count=1,
            graceful_shutdown_timeout_s=_DRAIN_TIMEOUT_S,
            ray_actor_options={"num_cpus": cpus, "num_gpus": _gpus(server)},
            logging_config=_QUIET,
        )
        # Without a fixed version, a new scaling rule would restart every replica.
        deployment = deployment.options(version=server.key, _internal=True)
        target = serve.RunTarget(deployment.bind(server.server, _collect), name, route_prefix=None)
        serve.run_many([target], wait_for_applications_running=False)


def _needed_replicas(context: AutoscalingContext) -> tuple[float, dict[str, Any]]:
    """Scale on scoring requests, because Ray Serve counts a whole batch as one request.

    This runs in Ray Serve's controller, so it must use nothing from this package.
    """
    if context.target_num_replicas and not context.current_num_replicas:
        return context.target_num_replicas, {}  # A new node may take longer than any verdict waits.
    running = sum((context.aggregated_metrics or {}).get("depth", {}).values())
    depth = max(running + context.total_queued_requests, context.total_num_requests)
    return -(-round(depth, 6) // context.config.target_ongoing_requests), {}
