"""Starting or joining Ray, and inspecting its resources and actors."""

from __future__ import annotations

import contextlib
import math
import os
import signal
import socket
import threading
import time
from collections.abc import Iterator, Sequence
from typing import Any

import ray
from ray._private import ray_constants, services
from ray._private import state as ray_state
from ray._private.authentication import authentication_token_setup
from ray._private.authentication.authentication_utils import is_token_auth_enabled
from ray._private.worker import global_worker
from ray.autoscaler.v2.sdk import get_cluster_resource_state
from ray.exceptions import RayError

from agentraft_ray.actors.coordinator import CoordinatorSettings
from agentraft_ray.actors.rpc import names, ray_calls
from agentraft_ray.actors.rpc.messages import decode
from agentraft_ray.actors.rpc.peer import Peer, PeerLost
from agentraft_ray.cluster._ray_security import ensure_private_token, warn_if_unprotected
from agentraft_ray.cluster._settings import ClusterSettings
from agentraft_ray.errors import AgentRaftError, InvalidConfig
from agentraft_ray.pipeline import Step

__all__ = [
    "actor_names",
    "address",
    "auth_mode",
    "check_capacity",
    "default_workers",
    "describe",
    "has_no_process",
    "is_running",
    "join",
    "join_named",
    "keep_sigterm_graceful",
    "may_place_verifiers_first",
    "missing_resources",
    "node_id",
    "peer",
    "sized",
    "start_or_join",
    "stop",
    "unplaced_requests",
]

_MAX_DEFAULT_WORKERS = 8
_CONNECT_S = 5.0
_FREED_S = 5.0
_POLL_S = 0.1
_AS_JOB = "ray job submit --working-dir . -- python your_program.py"
_DESCRIBE_S = 60.0
_AUTHENTICATION_FIX = (
    "If it uses token authentication, set RAY_AUTH_MODE=token and provide its token in "
    "RAY_AUTH_TOKEN or ~/.ray/auth_token. Otherwise set RAY_AUTH_MODE=disabled."
)


def start_or_join(settings: ClusterSettings, address: str | None) -> bool:
    """Connect to Ray, starting a local instance if no address is configured.

    Returns:
        True if this call made the connection, in which case the caller must call `stop`.

    Raises:
        InvalidConfig: Ray cannot be joined, or a setting conflicts with the running Ray.
    """
    wanted = _wanted(address)
    for name in ("num_cpus", "dashboard"):
        if (wanted or ray.is_initialized()) and (value := getattr(settings, name)):
            raise InvalidConfig(
                f"{name} must be left unset when Ray is already running, got {value!r}. Set it "
                "where Ray is started."
            )
    if wanted or ray.is_initialized():
        return join(wanted, log_to_driver=settings.log_to_driver)
    os.environ.setdefault("RAY_ENABLE_UV_RUN_RUNTIME_ENV", "0")
    # At Ray's default niceness of 15, the store's server and all other programs would preempt a
    # coordinator.
    os.environ.setdefault("RAY_worker_niceness", "0")
    ensure_private_token()
    with _on_loopback():
        ray.init(
            address="local",
            num_cpus=settings.num_cpus,
            include_dashboard=settings.dashboard,
            log_to_driver=settings.log_to_driver,
            logging_level="error",
            namespace=names.NAMESPACE,
            _node_ip_address="127.0.0.1",
        )
    return True


def join(address: str | None, *, log_to_driver: bool = True) -> bool:
    """Join a Ray cluster, and return False if this process was already connected.

    `address` defaults to `RAY_ADDRESS`, or to the Ray cluster on this machine.

    Raises:
        InvalidConfig: The cluster cannot be joined.
    """
    wanted = _wanted(address) or "auto"
    if ray.is_initialized():
        _check_logging(log_to_driver)
        _check_protection()
        return False
    fix = (
        "Start one with `ray start --head`, set RAY_ADDRESS, or let Cluster.launch() start a "
        "local one."
    )
    try:
        is_local = _is_on_loopback_alone(wanted)
        # The address is reachable, and Ray reports a rejected client as a failure to connect.
        fix = _AUTHENTICATION_FIX
        if is_local:
            _use_local_token()
        with _on_loopback() if is_local else contextlib.nullcontext():
            ray.init(
                address=wanted,
                namespace=names.NAMESPACE,
                logging_level="warning",
                log_to_driver=None if log_to_driver else False,
            )
    except InvalidConfig:
        raise
    except (ConnectionError, RayError, RuntimeError, ValueError) as error:
        raise InvalidConfig(f"Cannot join a Ray cluster at {wanted!r} ({error}). {fix}") from None
    _check_protection()
    return True


def _check_protection() -> None:
    if global_worker.mode == ray.SCRIPT_MODE:  # Workers would repeat their driver's warning.
        warn_if_unprotected(address(), has_token=is_token_auth_enabled())


def _check_logging(log_to_driver: bool) -> None:
    """Reject `log_to_driver=False` if the current Ray session already forwards output.

    Ray has no public API for this, so the check reads its worker's private `logger_thread`.
    """
    forwarder = getattr(global_worker, "logger_thread", None)
    if not log_to_driver and forwarder is not None and forwarder.is_alive():
        raise InvalidConfig(
            "log_to_driver=False has no effect, because ray.init() has already enabled log "
            "forwarding. Pass it to ray.init() instead."
        )


def _use_local_token() -> None:
    """Authenticate with this user's token, unless RAY_AUTH_MODE is set.

    Ray 2.60 requires a token in clusters that a program starts, but sends one only to the address
    "auto". Later releases send it by default, and lack the private Ray function called here.
    """
    enable = getattr(authentication_token_setup, "maybe_enable_token_auth_if_token_available", None)
    if enable is not None:
        enable(warn_if_disabled=False)


def keep_sigterm_graceful() -> None:
    """Reinstall the Python handler for SIGTERM, if called on the main thread.

    `ray.init` installs a crash handler ahead of it, which would abort the process 3 s later, in the
    middle of a graceful shutdown.
    """
    handler = signal.getsignal(signal.SIGTERM)
    if callable(handler) and threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGTERM, handler)


def stop() -> None:
    """Disconnect from Ray, and shut it down if this process started it."""
    ray.shutdown()


def address() -> str:
    """Return the address of the current Ray cluster, which others can pass to `join`."""
    found: str = ray.get_runtime_context().gcs_address
    return found


def auth_mode() -> str:
    """Return the RAY_AUTH_MODE that other processes need to reach the current Ray cluster.

    Ray releases differ in their default when the variable is not set.
    """
    return "token" if is_token_auth_enabled() else "disabled"


def node_id() -> str:
    """Return the id of the Ray node on which this program runs."""
    found: str = ray.get_runtime_context().get_node_id()
    return found


def peer(name: str) -> Peer:
    """Return a client for the actor with this name."""
    return ray_calls.RayPeer(name)


def join_named(*, log_to_driver: bool = True) -> bool:
    """Join the Ray cluster in `RAY_ADDRESS`, if set, and return True if this call connected.

    Raises:
        InvalidConfig: The cluster cannot be joined.
    """
    return (_wanted(None) is not None or ray.is_initialized()) and join(
        None, log_to_driver=log_to_driver
    )


def is_running(deployment: str) -> bool:
    """Return True if the deployment is running or launching on the connected Ray cluster."""
    return ray.is_initialized() and not ray_calls.is_dead(names.store(deployment))


def describe(deployment: str) -> CoordinatorSettings:
    """Return the settings of a running deployment, or raise `InvalidConfig`."""
    coordinator = names.coordinator(deployment, 0)
    deadline = time.monotonic() + _DESCRIBE_S
    while ray_calls.is_dead(coordinator) and is_running(deployment) and time.monotonic() < deadline:
        time.sleep(_POLL_S)  # The deployment is still launching.
    try:
        handle = ray_calls.find(coordinator)
        # In a worker's thread, `ray.get` would warn about blocking.
        response = handle.describe.remote().future()
        settings: CoordinatorSettings = decode(response.result(_DESCRIBE_S), CoordinatorSettings)
    except (PeerLost, RayError, TimeoutError) as error:
        known = ", ".join(sorted({name.partition("/")[0] for name in actor_names("")})) or "none"
        raise InvalidConfig(
            f"No cluster named {deployment!r} responds on this Ray cluster ({error}). Running "
            f"clusters: {known}. Start one with Cluster.launch()."
        ) from None
    return settings


def actor_names(deployment: str) -> list[str]:
    """Return the names of a deployment's actors, or of all actors if `deployment` is ""."""
    try:
        listed: list[dict[str, Any]] = ray.util.list_named_actors(all_namespaces=True)
    except RayError as error:
        raise AgentRaftError(f"Cannot list the actors of the Ray cluster: {error}") from None
    ours = [entry["name"] for entry in listed if entry["namespace"] == names.NAMESPACE]
    return sorted(name for name in ours if not deployment or name.startswith(f"{deployment}/"))


def sized(settings: ClusterSettings) -> ClusterSettings:
    """Fill in default numbers of workers and verifiers that fit Ray's free CPUs."""
    free = [
        node["CPU"] for node in ray_state.available_resources_per_node().values() if node.get("CPU")
    ]
    if settings.workers is None:
        settings = settings.model_copy(update={"workers": default_workers(settings, free)})
    # Prefer two verifiers, because nothing is committed while the only verifier's node is down.
    if settings.verifiers is None and _has_several_nodes():
        two = settings.model_copy(update={"verifiers": 2})
        return two if _cpus_of(two) <= sum(free) else settings
    return settings


def default_workers(settings: ClusterSettings, free_cpus: Sequence[float]) -> int:
    """Return the default number of workers: one per free CPU, from 1 to 8.

    The number is reduced if the workers would not fit alongside the verifiers. `free_cpus` has one
    entry per node.
    """
    workers = min(_MAX_DEFAULT_WORKERS, int(sum(free_cpus)))
    if settings.worker_cpus:
        beside_verifiers = int(
            (sum(free_cpus) - settings.verifier_count * settings.verifier_cpus)
            / settings.worker_cpus
        )
        workers = min(
            workers, beside_verifiers, sum(int(cpus / settings.worker_cpus) for cpus in free_cpus)
        )
    return max(1, workers)


def check_capacity(settings: ClusterSettings, spec: CoordinatorSettings) -> None:
    """Check that a deployment can run on the connected Ray cluster.

    Raises:
        InvalidConfig: The name is in use, there are too few CPUs, or some nodes cannot reach the
            store.
    """
    taken = actor_names(settings.name)
    if taken:
        raise InvalidConfig(
            f"A cluster named {settings.name!r} is already running ({len(taken)} actors). Join it "
            "with Cluster.connect(), or choose another name=."
        )
    wanted = _cpus_of(settings)
    total = ray.cluster_resources().get("CPU", 0.0)
    deadline = time.monotonic() + _FREED_S
    while (
        free := ray.available_resources().get("CPU", 0.0)
    ) < wanted <= total and time.monotonic() < deadline:
        time.sleep(_POLL_S)  # Ray reports freed resources with a delay.
    if wanted > free:
        raise InvalidConfig(
            f"{settings.worker_count} workers of {settings.worker_cpus:g} CPUs and "
            f"{settings.verifier_count} verifiers of {settings.verifier_cpus:g} need {wanted:g} "
            f"CPUs, but this Ray cluster has {total:g}, of which {free:g} are free. Lower "
            "workers= or worker_cpus=, or add nodes."
        )
    addresses = {node["NodeManagerAddress"] for node in ray.nodes() if node["Alive"]}
    if spec.store.kind == "embedded" and len(addresses) > 1:
        raise InvalidConfig(
            f"The embedded store is on this machine, but the Ray cluster has {len(addresses)} "
            "machines. Pass the URL of a Redis or Valkey server that all of them can reach: "
            "store='redis://...'"
        )


def _cpus_of(settings: ClusterSettings) -> float:
    return (
        settings.worker_count * settings.worker_cpus
        + settings.verifier_count * settings.verifier_cpus
    )


def may_place_verifiers_first(settings: ClusterSettings) -> bool:
    """Return True if all workers still fit after the verifiers are spread over the nodes."""
    free = [
        node["CPU"] for node in ray_state.available_resources_per_node().values() if node.get("CPU")
    ]
    share = math.ceil(settings.verifier_count / max(1, len(free))) * settings.verifier_cpus
    return (
        sum(
            int((cpus - share) / max(settings.worker_cpus, 0.0001))
            for cpus in free
            if cpus >= share
        )
        >= settings.worker_count
    )


def _has_several_nodes() -> bool:
    """Return True if more than one live node has CPUs."""
    return len([node for node in ray.nodes() if node["Alive"] and node["Resources"].get("CPU")]) > 1


def unplaced_requests() -> list[dict[str, float]]:
    """Return the resources of each request that Ray currently cannot place.

    Raises:
        AgentRaftError: Ray cannot report its pending requests.
    """
    try:
        found = get_cluster_resource_state(global_worker.gcs_client).pending_resource_requests
    except (RayError, RuntimeError) as error:
        raise AgentRaftError(
            f"Cannot read the pending resource requests from Ray: {error}"
        ) from None
    return [
        {name: round(amount, 4) for name, amount in entry.request.resources_bundle.items()}
        for entry in found
    ]


def has_no_process(actor: Any) -> bool:
    """Return True if the actor with this handle is waiting for a process."""
    try:
        found: dict[str, Any] = ray_state.actors(actor._actor_id.hex())
    except (RayError, RuntimeError):  # Ray cannot report the actor's state.
        return False
    return found.get("State") in {"PENDING_CREATION", "RESTARTING"}


def _is_on_loopback_alone(wanted: str) -> bool:
    """Return True if the Ray cluster at an address listens only on the loopback interface.

    That is the case for a Ray instance that a program has started for itself. This function also
    fails fast where Ray would retry for a minute.

    Raises:
        ConnectionError: Nothing listens at the address.
        InvalidConfig: This machine is not a node of the cluster.
    """
    with _on_loopback():
        found = services.canonicalize_bootstrap_address(wanted)
    if found is None:
        raise ConnectionError("no Ray cluster is running on this machine")
    host, _, port = found.rpartition(":")
    is_loopback = host in {"127.0.0.1", "localhost"}
    if is_loopback and _listens(services.get_node_ip_address(), port):
        return False
    if not _listens(host.strip("[]"), port):
        raise ConnectionError(f"nothing listens at {found}")
    if not services.find_node_ids():
        raise InvalidConfig(
            f"This machine must be a node of the Ray cluster at {found}. Submit the program as a "
            f"job ({_AS_JOB}), or make this machine a node: ray start --address={found}"
        )
    return is_loopback


def _listens(host: str, port: str) -> bool:
    try:
        socket.create_connection((host, int(port)), timeout=_CONNECT_S).close()
    except OSError:
        return False
    return True


def missing_resources(step: Step) -> str:
    """Describe a step's resource requests if no live node can satisfy them, else return "".

    An example result is "GPU 2, accelerator 1".
    """
    wanted = {"CPU": step.num_cpus or 0.0, "GPU": step.num_gpus or 0.0, **(step.resources or {})}
    nodes = [node["Resources"] for node in ray.nodes() if node["Alive"]]
    if any(all(node.get(name, 0.0) >= amount for name, amount in wanted.items()) for node in nodes):
        return ""
    return ", ".join(f"{name} {amount:g}" for name, amount in wanted.items() if amount)


@contextlib.contextmanager
def _on_loopback() -> Iterator[None]:
    """Put Ray in single-node mode, so that it binds only to the loopback interface.

    Otherwise Ray replaces the loopback address with the machine's address and listens on all
    interfaces.
    """
    before, ray_constants.ENABLE_RAY_CLUSTER = ray_constants.ENABLE_RAY_CLUSTER, False
    try:
        yield
    finally:
        ray_constants.ENABLE_RAY_CLUSTER = before


def _wanted(address: str | None) -> str | None:
    """Return the given address or `RAY_ADDRESS`, rejecting Ray Client addresses."""
    wanted = address or os.environ.get("RAY_ADDRESS") or None
    if wanted is not None and wanted.startswith("ray://"):
        raise InvalidConfig(
            f"{wanted!r} is a Ray Client address, which is not supported because the program must "
            f"run inside the cluster. Submit the program as a job instead: {_AS_JOB}"
        )
    return wanted
