"""The calls to Ray Serve, which runs one application for each model server. Every call blocks.

Ray Serve is imported and started only when a fleet has a model.

Ray Serve can start the first GPU node and follow a node's drain. Three of its features are not
used. `ray.serve.llm` pins one release of vLLM. A rolling update mixes versions without telling the
caller which threshold applies. Scaling to zero loses the demand whenever a waiting run withdraws
its request, and cannot move a GPU from one version to the next.
"""

# Ray Serve evaluates the annotations of the scaling policy, whose types are not imported.
from __future__ import annotations

import contextlib
import importlib
import json
import logging
import warnings
from types import ModuleType
from typing import TYPE_CHECKING, Any, NamedTuple

import ray

from agentraft_ray._serving.settings import EngineSettings, Scaling
from agentraft_ray._serving.vllm.command import is_cpu_build
from agentraft_ray._util.extras import importing_extra
from agentraft_ray.actors.fleet.registry import Registry
from agentraft_ray.actors.fleet.replica import Replica

if TYPE_CHECKING:
    from ray.serve.config import AutoscalingContext
    from ray.serve.handle import DeploymentHandle


MAX_STARTS = 3
"""The number of failed starts in a row after which a model counts as misconfigured."""

_DEPLOYMENT = "model"
_QUIET = {"enable_access_log": False, "log_level": "WARNING"}
# By default, Ray Serve spreads shares of a GPU over the nodes, so that no whole GPU stays free.
_PACKING = {"runtime_env": {"env_vars": {"RAY_SERVE_USE_PACK_SCHEDULING_STRATEGY": "1"}}}
_DRAIN_POLL_S = 0.5
_DRAIN_TIMEOUT_S = 120.0
_HEALTH_CHECK_S = 2.0
# Requests queue in vLLM. Once Ray Serve has found a replica full, it can leave most of its slots
# idle while requests wait. Batches and verifier actors limit the requests that they send.
_MAX_ONGOING_REQUESTS = 16_384
_METRICS_INTERVAL_S = 1.0
_LOOK_BACK_S = 3.0


class ReplicaActor(NamedTuple):
    """A replica as Ray Serve sees it. `node` is "" until Ray has started its process."""

    name: str
    state: str
    node: str


class Application(NamedTuple):
    """The state of an application. `error` is set once Ray Serve has given up on it."""

    replicas: tuple[ReplicaActor, ...] = ()
    is_deleting: bool = False
    error: str = ""


def import_serve() -> ModuleType:
    """Return `ray.serve`, or raise `MissingExtra`."""
    with importing_extra("A self-hosted model on a cluster", "ray-serve"):
        return importlib.import_module("ray.serve")


def _quiet_serve() -> ModuleType:
    """Return `ray.serve` without its INFO lines, which Ray would forward to the user's terminal."""
    serve = import_serve()
    logging.getLogger("ray.serve").setLevel(logging.WARNING)
    return serve


def application_name(registry: Registry, key: str) -> str:
    """Return the name of a server's application."""
    return f"agentraft-{registry.id}-{key}"


def handle_of(registry: Registry, key: str) -> DeploymentHandle[Any]:
    """Return a handle for the replicas of a server."""
    handle: DeploymentHandle[Any] = _quiet_serve().get_deployment_handle(
        _DEPLOYMENT, application_name(registry, key), _check_exists=False
    )
    return handle


def observe(registry: Registry) -> dict[str, Application]:
    """Return the applications of a fleet, by the key of their server."""
    if not _is_running():
        return {}
    # `serve.status()` does not show whether a starting replica has a node.
    details = import_serve().context._get_global_client().get_serve_details()
    prefix = application_name(registry, "")
    return {
        name.removeprefix(prefix): _application(found)
        for name, found in details["applications"].items()
        if name.startswith(prefix)
    }


def _application(details: dict[str, Any]) -> Application:
    deployment = details["deployments"].get(_DEPLOYMENT, {})
    replicas = tuple(
        ReplicaActor(replica["actor_name"], replica["state"].lower(), replica.get("node_ip") or "")
        for replica in deployment.get("replicas", ())
    )
    message = deployment.get("message") or details["message"]
    status = details["status"]
    return Application(replicas, status == "DELETING", message if status == "DEPLOY_FAILED" else "")


def delete(registry: Registry, key: str) -> None:
    """Begin to delete an application. Its replicas finish their requests."""
    _quiet_serve().delete(application_name(registry, key), _blocking=False)


def kill(replica: ReplicaActor) -> None:
    """End a replica at once."""
    with contextlib.suppress(ValueError):
        ray.kill(ray.get_actor(replica.name, namespace="serve"))


def gpus_of(server: EngineSettings, cluster_gpus: float) -> float:
    """Return the GPUs to request. A request that no node can satisfy makes Ray add a node."""
    return 0 if is_cpu_build() and not cluster_gpus else server.gpus


def deploy(registry: Registry, server: EngineSettings, scaling: Scaling, cpus: float) -> None:
    """Create a server's application or change its scaling rule, without waiting for replicas."""
    serve = _quiet_serve()
    if not _is_running():
        serve.start(proxy_location="Disabled", logging_config=_QUIET, controller_options=_PACKING)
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
    gpus = gpus_of(server, ray.cluster_resources().get("GPU", 0))
    with warnings.catch_warnings():
        # The announced replacement of this option has no effect in Ray 2.60.
        warnings.filterwarnings("ignore", "The `metrics_interval_s`")
        deployment = serve.deployment(
            Replica,
            name=_DEPLOYMENT,
            autoscaling_config=autoscaling,
            max_ongoing_requests=_MAX_ONGOING_REQUESTS,
            max_constructor_retry_count=MAX_STARTS,
            graceful_shutdown_timeout_s=_DRAIN_TIMEOUT_S,
            graceful_shutdown_wait_loop_s=_DRAIN_POLL_S,
            health_check_period_s=_HEALTH_CHECK_S,
            ray_actor_options={"num_cpus": cpus, "num_gpus": gpus} | json.loads(server.ray_options),
            logging_config=_QUIET,
        )
        # Without a fixed version, a new scaling rule would restart every replica.
        deployment = deployment.options(version=server.key, _internal=True)
        name = application_name(registry, server.key)
        target = serve.RunTarget(deployment.bind(server, registry), name, route_prefix=None)
        serve.run_many([target], wait_for_applications_running=False)


def _is_running() -> bool:
    with contextlib.suppress(ValueError):
        return bool(ray.get_actor("SERVE_CONTROLLER_ACTOR", namespace="serve"))
    return False


def _needed_replicas(context: AutoscalingContext) -> tuple[float, dict[str, Any]]:
    """Scale on scoring requests, because Ray Serve counts a whole batch as one request.

    This runs in Ray Serve's controller, so it must use nothing from this package.
    """
    if context.target_num_replicas and not context.current_num_replicas:
        return context.target_num_replicas, {}  # A new node may take longer than any verdict waits.
    running = sum((context.aggregated_metrics or {}).get("depth", {}).values())
    depth = max(running + context.total_queued_requests, context.total_num_requests)
    return -(-round(depth, 6) // context.config.target_ongoing_requests), {}
