"""Launching, finding and stopping the controller of a deployment."""

import contextlib
import logging
import os
import re
import secrets
import time
from functools import partial
from typing import Any

from msgspec.structs import replace
from ray.exceptions import ActorAlreadyExistsError

from agentraft_ray._settings import ClusterSettings, limits_of
from agentraft_ray.actors import options
from agentraft_ray.actors.checkpoint_store import StoreSpec
from agentraft_ray.actors.control import TelemetrySettings
from agentraft_ray.actors.controller.client import call_blocking
from agentraft_ray.actors.controller.pools import PoolSpec
from agentraft_ray.actors.controller.ray_platform import actor_names
from agentraft_ray.actors.controller.reconciler import Supervision
from agentraft_ray.actors.controller.spec import MAX_POOL_SIZE, DeploymentSpec
from agentraft_ray.actors.coordinator import CoordinatorSettings
from agentraft_ray.actors.fleet.applications import delete_fleet
from agentraft_ray.actors.fleet.registry import Registry
from agentraft_ray.actors.fleet.table import FleetSettings
from agentraft_ray.actors.rpc import names, ray_calls
from agentraft_ray.actors.rpc.messages import decode, encode
from agentraft_ray.cluster import _ray_session as ray_session
from agentraft_ray.coordinator._notify.destinations import notifications_of
from agentraft_ray.errors import AgentRaftError, InvalidConfig

_log = logging.getLogger("agentraft_ray")

GONE_S = 5.0
_POLL_S = 0.05
_SHUTDOWN_S = 30.0
_MAX_COORDINATORS = 16
# Unlike a node id, this resource also finds the replacement of a lost head node.
_ON_HEAD = {"resources": {"node:__internal_head__": 0.0001}}


def running() -> list[str]:
    """Return the names of the deployments on the connected Ray cluster."""
    return [name.partition("/")[0] for name in actor_names("") if name.endswith("/controller")]


def own_name() -> str:
    """Return the name of the deployment that this step runs on, or else that of this Ray job."""
    deployment, is_worker, _ = ray_session.actor_name().partition("/worker/")
    return deployment if is_worker else f"job-{ray_session.job_id()}"


def nearest() -> str:
    """Return the deployment to join without a name: this job's, the only one, or the default."""
    found = running()
    own = own_name()
    if own in found:
        return own
    if len(found) == 1:
        return found[0]
    return names.DEFAULT


def describe(name: str) -> DeploymentSpec:
    """Return the description of a running deployment, or raise `InvalidConfig`."""
    if name not in (found := running()):
        raise InvalidConfig(
            f"No cluster named {name!r} runs on this Ray cluster. Running clusters: "
            f"{', '.join(found) or 'none'}. Start one with Cluster.launch()."
        )
    return decode(call_blocking(name, "describe"), DeploymentSpec)


def _build_store_spec(settings: ClusterSettings) -> StoreSpec:
    options: dict[str, Any] = {
        "prefix": settings.prefix,
        "durability": settings.durability,
        "limits": limits_of(settings),
        "archive": settings.archive,
    }
    if settings.store == "embedded":
        return StoreSpec.embedded(settings.directory, **options)
    return StoreSpec.server(settings.store, **options)


def build_spec(settings: ClusterSettings) -> DeploymentSpec:
    """Describe a new deployment of the current Ray job."""
    name = settings.name or own_name()
    limits = limits_of(settings)
    key = settings.encryption_key
    is_pinned = settings.colocate_control_plane
    control = partial(
        PoolSpec,
        options=_controller_place(is_named=bool(settings.name)) if is_pinned else {},
        is_pinned=is_pinned,
        timeout_s=settings.unresponsive_timeout_s,
    )

    def elastic(role: str, least: int | None, most: int | None, cpus: float) -> PoolSpec:
        sizes = least or 0, most or least or MAX_POOL_SIZE
        timeout_s = settings.worker_unresponsive_timeout_s
        return PoolSpec(role, *sizes, "load", {"num_cpus": cpus}, timeout_s=timeout_s)

    coordinators = settings.coordinators or 1
    pools = [
        control("store"),
        control("breaker"),
        control("coordinator", coordinators, settings.coordinators or _MAX_COORDINATORS, "shards"),
        elastic("worker", settings.workers, settings.max_workers, settings.worker_cpus),
        elastic("verifier", settings.verifiers, None, settings.verifier_cpus),
    ]
    shared = CoordinatorSettings(
        name,
        secrets.token_hex(4),
        0,
        coordinators,
        _build_store_spec(settings),
        {},
        [],
        settings.max_runs,
        key.get_secret_value() if key is not None else "",
        limits,
        settings.as_text(),
        tuple(pool.role for pool in pools if pool.max_size > max(1, pool.min_size)),
        (settings.unresponsive_timeout_s, settings.startup_timeout_s),
        notifications_of(settings),
    )
    return DeploymentSpec(
        shared,
        {pool.role: pool for pool in pools},
        (settings.group_workers, settings.max_group_workers),
        Supervision(settings.group_idle_s, settings.max_restarts, settings.startup_timeout_s),
        TelemetrySettings(name, "", "", settings.metrics, settings.json_logs, settings.telemetry),
        settings.isolated_keys,
        FleetSettings(names.controller(name), settings.engine_cpus, settings.group_idle_s),
        bool(settings.name),
        ray_session.job_id(),
        ray_session.runtime_env(),
    )


def _controller_place(*, is_named: bool) -> dict[str, Any]:
    """Return the Ray options for the node whose loss would end the deployment anyway."""
    return _ON_HEAD if is_named else {"node_id": ray_session.node_id()}


def _on_this_machine() -> dict[str, float]:
    """Return the resources that keep actors beside the embedded store, or raise `InvalidConfig`."""
    address = ray_session.network_address()
    machines = ray_session.machines()
    if machines > 1 or (address and ray_session.expects_nodes()):
        problem = f"has {machines}" if machines > 1 else "is set up to add"
        raise InvalidConfig(
            f"The embedded store is on this machine, but the Ray cluster {problem} machines. Pass "
            "the URL of a Redis or Valkey server that all of them can reach: store='redis://...'"
        )
    return {f"node:{address}": 0.0001} if address else {}


def start(spec: DeploymentSpec, *, is_detached: bool) -> object:
    """Create a deployment's controller, and return the handle that keeps it alive.

    Raises:
        InvalidConfig: The name is in use, or some node lacks the store or a secret.
    """
    name = spec.shared.deployment
    place = _controller_place(is_named=spec.is_named)
    if spec.is_named and re.fullmatch("job-[0-9a-f]{8}", name):
        raise InvalidConfig(f"The name {name!r} is reserved for a Ray job. Choose another name=.")
    if spec.shared.store.kind == "embedded":
        spec = replace(spec, resources=_on_this_machine())
    if is_detached and (needed := spec.secrets):
        if options.environment_at(place, list(needed)) != needed:
            raise InvalidConfig(
                f"{' and '.join(needed)} must be set to this program's values where Ray's head "
                "node is started, because a named deployment outlives this program and Ray must "
                "not store its secrets. Set the variables there, or omit name=."
            )
        spec = spec.with_secrets(dict.fromkeys(needed, ""))
    controller = names.controller(name)
    arguments = (encode(spec),), spec.observing(controller)
    if not actor_names(name):
        with contextlib.suppress(ActorAlreadyExistsError):
            if is_detached:
                return options.create(
                    "controller",
                    controller,
                    place | {"lifetime": "detached"},
                    partial(tuple, arguments),
                )
            return options.create(
                "controller",
                controller,
                place,
                partial(options.join_shares, *options.split(arguments)),
            )
    raise InvalidConfig(
        f"A cluster named {name!r} is already running. Join it with Cluster.connect(), choose "
        f"another name=, or stop it with `agentraft cluster down --name {name}`."
    )


def stop(name: str, wait_s: float | None = None) -> list[int]:
    """Suspend a deployment's runs, kill its actors, and return their process ids.

    `wait_s` is the argument of `Cluster.shutdown`.
    """
    pids: list[int] = []
    try:
        if name in running():
            if wait_s is not None:
                call_blocking(name, "finish_runs", wait_s, timeout_s=wait_s + _SHUTDOWN_S)
                call_blocking(name, "stop_steps", timeout_s=_SHUTDOWN_S)
            pids = call_blocking(name, "shut_down", timeout_s=_SHUTDOWN_S)
    except AgentRaftError as error:
        _log.warning("Could not suspend the runs. Call resume_all to resume them. %s", error)
    with contextlib.suppress(AgentRaftError):  # Orphaned fleets are also deleted later.
        delete_fleet(Registry.of(names.controller(name)))
    ray_calls.stop(names.controller(name))
    for actor in actor_names(name):
        ray_calls.stop(actor)
    return pids


def until_gone(pids: list[int]) -> bool:
    """Wait a few seconds at most for local processes to exit, and return True if they did."""
    deadline = time.monotonic() + GONE_S
    for pid in pids:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            while time.monotonic() < deadline:
                os.kill(pid, 0)
                time.sleep(_POLL_S)
    return time.monotonic() < deadline
