"""Ray as a cluster needs it: start it or join it, read its resources, find a deployment's actors."""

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
from agentraft_ray.cluster._settings import ClusterSettings
from agentraft_ray.errors import AgentRaftError, InvalidConfig
from agentraft_ray.pipeline import Step

__all__ = [
    "actor_names",
    "address",
    "auth_mode",
    "check_room",
    "default_workers",
    "describe",
    "has_gpus",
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
    "if it uses token authentication, set RAY_AUTH_MODE=token and provide its token in "
    "RAY_AUTH_TOKEN or ~/.ray/auth_token; otherwise set RAY_AUTH_MODE=disabled"
)


def start_or_join(settings: ClusterSettings, address: str | None) -> bool:
    """Connect to Ray if necessary. Returns whether this call joined or started it; then we must
    leave it. Raises InvalidConfig.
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
    # At Ray's 15, the store's server and every other program preempt a coordinator.
    os.environ.setdefault("RAY_worker_niceness", "0")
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
    """Join the Ray cluster at `address`, else the one that RAY_ADDRESS names or that runs on this
    machine. Raises InvalidConfig.
    """
    wanted = _wanted(address) or "auto"
    if ray.is_initialized():
        _check_logging(log_to_driver)
        return False
    fix = (
        "start one with `ray start --head`, name it by RAY_ADDRESS, or let Cluster.launch() start "
        "one here"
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
        raise InvalidConfig(
            f"no Ray cluster can be joined at {wanted!r} ({error}); {fix}"
        ) from None
    return True


def _check_logging(log_to_driver: bool) -> None:
    """Reject `log_to_driver=False` in a Ray session that forwards output, which only the private
    `logger_thread` of Ray's worker shows.
    """
    forwarder = getattr(global_worker, "logger_thread", None)
    if not log_to_driver and forwarder is not None and forwarder.is_alive():
        raise InvalidConfig(
            "log_to_driver must be left unset after ray.init() has enabled it, got False. Pass it "
            "to ray.init() instead."
        )


def _use_local_token() -> None:
    """Authenticate with this user's token, unless RAY_AUTH_MODE is set.

    Ray 2.60 requires a token in the clusters that a program starts, but sends one only to the
    address "auto". Later releases send it by default and do not have this private function.
    """
    enable = getattr(authentication_token_setup, "maybe_enable_token_auth_if_token_available", None)
    if enable is not None:
        enable(warn_if_disabled=False)


def keep_sigterm_graceful() -> None:
    """Give SIGTERM back to its Python handler. `ray.init` puts a crash handler before that one,
    which aborts the process 3 s later, in the middle of a drain. Only the main thread can do this.
    """
    handler = signal.getsignal(signal.SIGTERM)
    if callable(handler) and threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGTERM, handler)


def stop() -> None:
    """Disconnect from Ray; one that was started here ends."""
    ray.shutdown()


def address() -> str:
    """Where the Ray is that this process uses: what others pass to `join`."""
    found: str = ray.get_runtime_context().gcs_address
    return found


def auth_mode() -> str:
    """The RAY_AUTH_MODE with which others reach that Ray. Where the variable is not set, releases
    of Ray differ in what they do.
    """
    return "token" if is_token_auth_enabled() else "disabled"


def node_id() -> str:
    """The Ray node that this program is on."""
    found: str = ray.get_runtime_context().get_node_id()
    return found


def peer(name: str) -> Peer:
    """An actor by its name."""
    return ray_calls.RayPeer(name)


def join_named(*, log_to_driver: bool = True) -> bool:
    """Join the Ray cluster that RAY_ADDRESS names, as a job does; whether that was done here.
    Raises InvalidConfig.
    """
    return (_wanted(None) is not None or ray.is_initialized()) and join(
        None, log_to_driver=log_to_driver
    )


def is_running(deployment: str) -> bool:
    """Whether a deployment of this name runs, or is being launched, on the Ray that this process
    uses, if it uses one.
    """
    return ray.is_initialized() and not ray_calls.is_dead(names.store(deployment))


def describe(deployment: str) -> CoordinatorSettings:
    """The settings of a deployment that runs. Raises InvalidConfig where it does not."""
    coordinator = names.coordinator(deployment, 0)
    deadline = time.monotonic() + _DESCRIBE_S
    while ray_calls.is_dead(coordinator) and is_running(deployment) and time.monotonic() < deadline:
        time.sleep(_POLL_S)  # it is being launched
    try:
        handle = ray_calls.find(coordinator)
        # ray.get would warn about blocking where a worker comes here, from a thread of its own.
        answer = handle.describe.remote().future()
        settings: CoordinatorSettings = decode(answer.result(_DESCRIBE_S), CoordinatorSettings)
    except (PeerLost, RayError, TimeoutError) as error:
        known = ", ".join(sorted({name.partition("/")[0] for name in actor_names("")})) or "none"
        raise InvalidConfig(
            f"no cluster named {deployment!r} answers on this Ray cluster ({error}); running "
            f"there: {known}. Cluster.launch() starts one"
        ) from None
    return settings


def actor_names(deployment: str) -> list[str]:
    """The names of a deployment's actors ("": of all deployments)."""
    try:
        listed: list[dict[str, Any]] = ray.util.list_named_actors(all_namespaces=True)
    except RayError as error:
        raise AgentRaftError(f"Ray does not list its actors: {error}") from None
    ours = [one["name"] for one in listed if one["namespace"] == names.NAMESPACE]
    return sorted(name for name in ours if not deployment or name.startswith(f"{deployment}/"))


def sized(settings: ClusterSettings) -> ClusterSettings:
    """Return the settings with default numbers of workers and verifiers that fit the free CPUs of
    the Ray cluster.
    """
    free = [
        node["CPU"] for node in ray_state.available_resources_per_node().values() if node.get("CPU")
    ]
    if settings.workers is None:
        settings = settings.model_copy(update={"workers": default_workers(settings, free)})
    # Nothing is committed while the only verifier's node is down.
    if settings.verifiers is None and _has_several_nodes():
        two = settings.model_copy(update={"verifiers": 2})
        return two if _cpus_of(two) <= sum(free) else settings
    return settings


def default_workers(settings: ClusterSettings, free_cpus: Sequence[float]) -> int:
    """Return one worker per free CPU, from 1 to 8, but no more than fit beside the verifiers.
    `free_cpus` has one entry per node.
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


def check_room(settings: ClusterSettings, spec: CoordinatorSettings) -> None:
    """Raise InvalidConfig in plain words where a deployment cannot run here: a name that is taken,
    too few CPUs, a store out of reach.
    """
    taken = actor_names(settings.name)
    if taken:
        raise InvalidConfig(
            f"a cluster named {settings.name!r} runs here already ({len(taken)} actors); join it "
            "with Cluster.connect(), or give name="
        )
    wanted = _cpus_of(settings)
    there = ray.cluster_resources().get("CPU", 0.0)
    deadline = time.monotonic() + _FREED_S
    while (
        free := ray.available_resources().get("CPU", 0.0)
    ) < wanted <= there and time.monotonic() < deadline:
        time.sleep(_POLL_S)  # Ray reports late that something has ended
    if wanted > free:
        raise InvalidConfig(
            f"{settings.worker_count} workers of {settings.worker_cpus:g} CPUs and "
            f"{settings.verifier_count} verifiers of {settings.verifier_cpus:g} need {wanted:g} "
            f"CPUs; this Ray cluster has {there:g}, of which {free:g} are free. Set workers= or "
            "worker_cpus= lower, or add nodes"
        )
    addresses = {node["NodeManagerAddress"] for node in ray.nodes() if node["Alive"]}
    if spec.store.kind == "embedded" and len(addresses) > 1:
        raise InvalidConfig(
            f"the embedded store is on this machine, but the Ray cluster has {len(addresses)} "
            "machines; give the URL of a Redis or Valkey server that all of them reach: "
            "store='redis://...'"
        )


def _cpus_of(settings: ClusterSettings) -> float:
    return (
        settings.worker_count * settings.worker_cpus
        + settings.verifier_count * settings.verifier_cpus
    )


def may_place_verifiers_first(settings: ClusterSettings) -> bool:
    """Whether all workers still find room when each node has its share of the verifiers."""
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
    """Whether more than one living node has CPUs."""
    return len([node for node in ray.nodes() if node["Alive"] and node["Resources"].get("CPU")]) > 1


def unplaced_requests() -> list[dict[str, float]]:
    """The resources of each request that no node has room for now. Raises AgentRaftError where Ray
    does not say.
    """
    try:
        found = get_cluster_resource_state(global_worker.gcs_client).pending_resource_requests
    except (RayError, RuntimeError) as error:
        raise AgentRaftError(f"Ray does not say which requests it cannot place: {error}") from None
    return [
        {name: round(amount, 4) for name, amount in one.request.resources_bundle.items()}
        for one in found
    ]


def has_no_process(actor: Any) -> bool:
    """Whether the actor of this handle waits for a process."""
    try:
        found: dict[str, Any] = ray_state.actors(actor._actor_id.hex())
    except (RayError, RuntimeError):  # Ray does not say
        return False
    return found.get("State") in {"PENDING_CREATION", "RESTARTING"}


def _is_on_loopback_alone(wanted: str) -> bool:
    """Whether the Ray cluster at an address listens on loopback alone, as one does that a program
    has started for itself.

    Raises ConnectionError if nothing listens, and InvalidConfig if this machine is no node of it;
    Ray would try for a minute.
    """
    with _on_loopback():
        found = services.canonicalize_bootstrap_address(wanted)
    if found is None:
        raise ConnectionError("none runs on this machine")
    host, _, port = found.rpartition(":")
    here = host in {"127.0.0.1", "localhost"}
    if here and _listens(services.get_node_ip_address(), port):
        return False
    if not _listens(host.strip("[]"), port):
        raise ConnectionError(f"nothing listens at {found}")
    if not services.find_node_ids():
        raise InvalidConfig(
            f"this machine is no node of the Ray cluster at {found}, and a program has to run on "
            f"one. Submit it as a job: {_AS_JOB}. Or make this machine a node: ray start "
            f"--address={found}"
        )
    return here


def _listens(host: str, port: str) -> bool:
    try:
        socket.create_connection((host, int(port)), timeout=_CONNECT_S).close()
    except OSError:
        return False
    return True


def missing_resources(step: Step) -> str:
    """What a step asks for and no single live node has, "" for nothing: "accelerator 1, GPU 2"."""
    wanted = {"CPU": step.num_cpus or 0.0, "GPU": step.num_gpus or 0.0, **(step.resources or {})}
    nodes = [node["Resources"] for node in ray.nodes() if node["Alive"]]
    if any(all(node.get(name, 0.0) >= amount for name, amount in wanted.items()) for node in nodes):
        return ""
    return ", ".join(f"{name} {amount:g}" for name, amount in wanted.items() if amount)


def has_gpus(count: int) -> bool:
    """Whether some living node has so many GPUs."""
    return any(node["Resources"].get("GPU", 0.0) >= count for node in ray.nodes() if node["Alive"])


@contextlib.contextmanager
def _on_loopback() -> Iterator[None]:
    """Ray turns the loopback address into the machine's, and then listens on all interfaces, unless
    this says that there is one node.
    """
    before, ray_constants.ENABLE_RAY_CLUSTER = ray_constants.ENABLE_RAY_CLUSTER, False
    try:
        yield
    finally:
        ray_constants.ENABLE_RAY_CLUSTER = before


def _wanted(address: str | None) -> str | None:
    """The address that was given here or by RAY_ADDRESS. Raises InvalidConfig for one that programs
    cannot work through.
    """
    wanted = address or os.environ.get("RAY_ADDRESS") or None
    if wanted is not None and wanted.startswith("ray://"):
        raise InvalidConfig(
            f"{wanted!r} is a Ray Client address: there a program is not part of the cluster, "
            "loses its connection with its calls, and cannot be called back. Submit the program "
            f"as a job instead: {_AS_JOB}"
        )
    return wanted
