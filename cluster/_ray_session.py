"""Starting or joining Ray, and inspecting the current job."""

import contextlib
import json
import os
import signal
import socket
import threading
from collections.abc import Iterator

import ray
from ray._private import ray_constants, services
from ray._private.authentication.authentication_utils import is_token_auth_enabled
from ray._private.worker import global_worker
from ray.exceptions import RayError

from agentraft_ray._settings import ClusterSettings
from agentraft_ray._util.identity import digest
from agentraft_ray.actors.rpc import names, ray_calls
from agentraft_ray.actors.rpc.peer import Peer
from agentraft_ray.cluster._ray_security import (
    ensure_private_token,
    private_temp_directory,
    warn_if_unprotected,
)
from agentraft_ray.errors import InvalidConfig

_CONNECT_S = 5.0
_AS_JOB = "ray job submit --working-dir . -- python your_program.py"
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
    wanted = _requested_address(address)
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
    # By default, Ray starts only one process per CPU at a time, and a deployment has six.
    os.environ.setdefault(
        "RAY_worker_maximum_startup_concurrency", str(max(6, os.cpu_count() or 1))
    )
    ensure_private_token()
    with on_loopback():
        ray.init(
            address="local",
            num_cpus=settings.num_cpus,
            include_dashboard=settings.dashboard,
            log_to_driver=settings.log_to_driver,
            logging_level="error",
            namespace=names.NAMESPACE,
            _node_ip_address="127.0.0.1",
            _temp_dir=str(private_temp_directory()),
        )
    return True


def join(address: str | None, *, log_to_driver: bool = True) -> bool:
    """Join a Ray cluster, and return False if this process was already connected.

    `address` defaults to `RAY_ADDRESS`, or to the Ray cluster on this machine.

    Raises:
        InvalidConfig: The cluster cannot be joined.
    """
    wanted = _requested_address(address) or "auto"
    if ray.is_initialized():
        _check_logging(log_to_driver)
        _check_protection()
        return False
    if wanted.startswith(("http://", "https://")):
        raise InvalidConfig(
            f"The Ray address must be HOST:PORT or 'auto', got the dashboard {wanted!r}. On a node "
            "of the cluster, set RAY_ADDRESS=auto. From another machine, submit the command as a "
            f"job: {_AS_JOB}"
        )
    fix = (
        "Start one with `ray get-auth-token --generate` and `RAY_AUTH_MODE=token ray start "
        "--head`, set RAY_ADDRESS, or let Cluster.launch() start a local one."
    )
    try:
        is_local = _is_on_loopback_alone(wanted)
        # The address is reachable, and Ray reports a rejected client as a failure to connect.
        fix = _AUTHENTICATION_FIX
        with on_loopback() if is_local else contextlib.nullcontext():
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


def job_id() -> str:
    """Return the id of the Ray job to which this process belongs."""
    found: str = ray.get_runtime_context().get_job_id()
    return found


def runtime_env() -> dict[str, str]:
    """Return a digest of each field of this process's runtime environment, except Ray's own."""
    fields = dict(ray.get_runtime_context().runtime_env)
    variables = fields.get("env_vars", {}).items()
    fields["env_vars"] = {name: value for name, value in variables if not name.startswith("RAY_")}
    return {
        name: digest(json.dumps(value, sort_keys=True).encode()).hex()
        for name, value in fields.items()
        if value and name != "config" and not name.startswith("_")
    }


def actor_name() -> str:
    """Return the name of the actor in this process, or "" if there is none."""
    is_actor = global_worker.mode == ray.WORKER_MODE
    return (is_actor and ray.get_runtime_context().get_actor_name()) or ""


def ends_with_program() -> bool:
    """Return True if this program has started Ray, which therefore cannot outlive it."""
    return bool(global_worker.node.is_head())


def machines() -> int:
    """Return the number of machines in the Ray cluster."""
    return len({node["NodeManagerAddress"] for node in ray.nodes() if node["Alive"]})


def network_address() -> str:
    """Return this node's IP address, or "" if it is on loopback, where no machine can join."""
    found: str = global_worker.node.node_ip_address
    return "" if found in {"127.0.0.1", "::1", "localhost"} else found


def expects_nodes() -> bool:
    """Return True if the cluster has no CPUs yet, or its nodes come from an autoscaler or KubeRay.

    Nodes may join even if the result is False, because Ray does not publish the autoscaler's
    configuration.
    """
    nodes = global_worker.gcs_client.get_all_node_info().values()
    return not ray.cluster_resources().get("CPU") or any(node.node_type_name for node in nodes)


def peer(name: str) -> Peer:
    """Return a client for the actor with this name."""
    return ray_calls.RayPeer(name)


def join_named(*, log_to_driver: bool = True) -> bool:
    """Join the Ray cluster in `RAY_ADDRESS`, if set, and return True if this call connected.

    Raises:
        InvalidConfig: The cluster cannot be joined.
    """
    return (_requested_address(None) is not None or ray.is_initialized()) and join(
        None, log_to_driver=log_to_driver
    )


def _is_on_loopback_alone(wanted: str) -> bool:
    """Return True if the Ray cluster at an address listens only on the loopback interface.

    That is the case for a Ray instance that a program has started for itself. This function also
    fails fast where Ray would retry for a minute.

    Raises:
        ConnectionError: Nothing listens at the address.
        InvalidConfig: This machine is not a node of the cluster.
    """
    with on_loopback():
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


@contextlib.contextmanager
def on_loopback() -> Iterator[None]:
    """Put Ray in single-node mode, so that it binds only to the loopback interface.

    Otherwise Ray replaces the loopback address with the machine's address and listens on all
    interfaces.
    """
    before = ray_constants.ENABLE_RAY_CLUSTER
    ray_constants.ENABLE_RAY_CLUSTER = False
    try:
        yield
    finally:
        ray_constants.ENABLE_RAY_CLUSTER = before


def _requested_address(address: str | None) -> str | None:
    """Return the given address or `RAY_ADDRESS`, rejecting Ray Client addresses."""
    wanted = address or os.environ.get("RAY_ADDRESS") or None
    if wanted is not None and wanted.startswith("ray://"):
        raise InvalidConfig(
            f"{wanted!r} is a Ray Client address, which is not supported because the program must "
            f"run inside the cluster. Submit the program as a job instead: {_AS_JOB}"
        )
    return wanted
