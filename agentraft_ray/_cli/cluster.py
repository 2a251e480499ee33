"""The commands that manage a cluster on Ray: up, down, status and rollouts."""

import contextlib
import fcntl
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from agentraft_ray._cli.basics import FAILED, OK
from agentraft_ray._cli.options import json_option, store_options
from agentraft_ray._cli.output import Printer
from agentraft_ray._files.private_files import open_private, private_folder
from agentraft_ray._util.display import duration_text, format_count
from agentraft_ray._util.extras import require_extra
from agentraft_ray._util.import_paths import add_project_to_path
from agentraft_ray._util.signals import wait_for_stop_signal
from agentraft_ray.errors import AgentRaftError, InvalidConfig

if TYPE_CHECKING:
    from agentraft_ray._settings import ClusterSettings
    from agentraft_ray.cluster import Cluster


_SHUTDOWN_TIMEOUT_S = 60.0
_STARTUP_TIMEOUT_S = 180.0
_DEFAULT = "default"
_POLL_S = 0.1
_LOG_TAIL_CHARS = 2_000
_BLOCKED_S = 5.0
# The statistics that `cluster status` shows for each role, with their labels.
_WORK = {
    "breaker": {"scopes_open": "open breakers"},
    "controller": {"pending": "actors not yet started"},
    "coordinator": {
        "active": "active runs",
        "waiting": "waiting runs",
        "stuck": "runs that cannot be resumed",
        "commits": "commits",
    },
    "verifier": {"running": "running", "queued": "queued", "done": "completed"},
    "worker": {
        "running": "running",
        "queued": "queued",
        "done": "completed",
        "overdue_threads": "hung threads",
    },
}


@click.group()
def cluster() -> None:
    """Start, inspect and stop a cluster on Ray."""


@cluster.command()
@click.option(
    "--name",
    help="The name of the deployment (default: as configured). Several can share a Ray cluster.",
)
@click.option(
    "--workers",
    type=click.IntRange(1),
    help="The number of workers for steps that request no resources.",
)
@click.option(
    "--coordinators",
    type=click.IntRange(1),
    help="The number of coordinators. Runs are distributed among them by id.",
)
@click.option(
    "--resume-all",
    is_flag=True,
    default=None,
    help="Resume every unfinished run in the store, except those waiting for a human.",
)
@click.option(
    "--detach", is_flag=True, help="Run in the background until `agentraft cluster down`."
)
@json_option
@store_options
def up(
    name: str | None,
    workers: int | None,
    coordinators: int | None,
    resume_all: bool | None,
    detach: bool,
    printer: Printer,
    deployment: ClusterSettings,
) -> None:
    """Launch a deployment on Ray, and keep it running until Ctrl-C.

    The command uses the Ray cluster at RAY_ADDRESS, or else starts Ray on this machine. Ctrl-C
    drains the deployment, which suspends every run in progress.

    \b
    Examples:
      agentraft cluster up
      agentraft cluster up --detach --workers 4 --resume-all
      RAY_ADDRESS=head:6379 agentraft cluster up --store redis://db:6379/0
    """  # noqa: D301
    require_extra("A cluster", "cluster")
    given = {
        "name": name,
        "workers": workers,
        "coordinators": coordinators,
        "resume_all": resume_all,
    }
    settings: dict[str, Any] = {
        setting: getattr(deployment, setting) for setting in deployment.model_fields_set
    }
    settings |= {setting: value for setting, value in given.items() if value is not None}
    chosen = settings["name"] = name or deployment.name or _DEFAULT
    if detach:
        _detach(printer, deployment, chosen)
        return
    # Let the workers of a locally started Ray import from the project.
    paths = (*add_project_to_path(), os.environ.get("PYTHONPATH"))
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
    from agentraft_ray.cluster import Cluster  # noqa: PLC0415 - slow import
    from agentraft_ray.cluster import _ray_session as ray_session  # noqa: PLC0415

    with (
        _lock_state_file(deployment, chosen) as write_state,
        Cluster.launch(**settings) as launched,
    ):
        reached = {"address": ray_session.address(), "auth_mode": ray_session.auth_mode()}
        reached["given_address"] = os.environ.get("RAY_ADDRESS", "")
        write_state({"pid": os.getpid(), "name": launched.name, **reached, "is_ready": True})
        if printer.as_json:
            printer.document(
                {"name": launched.name, "coordinators": launched.coordinators, "pid": os.getpid()}
            )
        else:
            printer.line(
                f"cluster {launched.name!r} is up. Connect with Cluster.connect(). Press Ctrl-C "
                "to drain and stop it."
            )
        sys.stdout.flush()
        wait_for_stop_signal()
        launched.shutdown()


@cluster.command()
@click.option("--name", help="The name of the deployment (default: as configured).")
@click.option(
    "--wait",
    "wait_s",
    type=click.FloatRange(0),
    default=0.0,
    help="The seconds that active runs get to finish before they are suspended.",
)
@json_option
@store_options
def down(name: str | None, wait_s: float, printer: Printer, deployment: ClusterSettings) -> int:
    """Drain and stop a deployment of `cluster up`, or of the Ray cluster at RAY_ADDRESS.

    Its runs can be resumed later.

    \b
    Examples:
      agentraft cluster down
      RAY_ADDRESS=auto agentraft cluster down --name refunds-v1 --wait 600
    """  # noqa: D301
    name = name or deployment.name or _DEFAULT
    file = _state_file(deployment, name)
    state = _read_state(file)
    if state is None and not os.environ.get("RAY_ADDRESS"):
        raise InvalidConfig(
            f"cluster {name!r} is not running on this machine (checked {file.parent}). Start it "
            "with `agentraft cluster up`, or set RAY_ADDRESS."
        )
    if state is None or wait_s:
        use_local_ray(deployment, name)
        _stop_on_ray(name, wait_s)
    if state is not None:
        os.kill(int(state["pid"]), signal.SIGTERM)
    deadline = time.monotonic() + _SHUTDOWN_TIMEOUT_S
    while (remaining := _read_state(file)) is not None and time.monotonic() < deadline:
        time.sleep(_POLL_S)
    if printer.as_json:
        printer.document({"name": name, "is_down": remaining is None})
    else:
        printer.line(
            f"cluster {name!r} has stopped"
            if remaining is None
            else f"cluster {name!r} is still draining after {_SHUTDOWN_TIMEOUT_S:.0f} s"
        )
    return OK if remaining is None else FAILED


_name_option = click.option("--name", help="The name of the deployment (default: as configured).")
_address_option = click.option(
    "--address",
    help=(
        "The address of the Ray cluster (default: RAY_ADDRESS, then the cluster of `cluster up`, "
        "then any local Ray)."
    ),
)


def _connect(deployment: ClusterSettings, name: str | None, address: str | None) -> Cluster:
    name = name or deployment.name
    if address is None:
        use_local_ray(deployment, name)
    require_extra("A cluster", "cluster")
    from agentraft_ray.cluster import Cluster  # noqa: PLC0415 - slow import

    return Cluster.connect(address, name)


@cluster.command()
@click.argument("deployed", metavar="VERIFIER_NAME")
@click.argument("version", metavar="MODEL")
@click.option("--shadow", is_flag=True, help="Only compare it with the live version.")
@_name_option
@_address_option
@json_option
@store_options
def deploy(deployed: str, version: str, shadow: bool, printer: Printer, **target: Any) -> None:
    """Deploy a version of a FleetVerifier on a running deployment.

    MODEL is the address of a model for VLLMVerifier, or any verifier as MODULE:NAME.

    \b
    Examples:
      agentraft cluster deploy judge s3://models/judge-1
      agentraft cluster deploy judge app:new_judge --shadow
    """  # noqa: D301
    from agentraft_ray.verifier import VLLMVerifier  # noqa: PLC0415 - slow import
    from agentraft_ray.verifier.calibration._measurement import verifier_at  # noqa: PLC0415

    add_project_to_path()
    is_import_path = ":" in version and "://" not in version
    verifier = verifier_at(version) if is_import_path else VLLMVerifier(version)
    with _connect(**target) as found:
        (found.fleet.shadow if shadow else found.fleet.deploy)(deployed, verifier)
        fleet = found.fleet.status()
    printer.result({"fleet": fleet}, str(fleet))


@cluster.command()
@click.argument("deployed", metavar="VERIFIER_NAME")
@_name_option
@_address_option
@json_option
@store_options
def promote(deployed: str, printer: Printer, **target: Any) -> None:
    """Make the shadow version of a deployed verifier its live version.

    \b
    Examples:
      agentraft cluster promote judge
    """  # noqa: D301
    with _connect(**target) as found:
        found.fleet.promote(deployed)
        fleet = found.fleet.status()
    printer.result({"fleet": fleet}, str(fleet))


@cluster.command()
@_name_option
@_address_option
@json_option
@store_options
def status(
    name: str | None, address: str | None, printer: Printer, deployment: ClusterSettings
) -> None:
    """Show the actors of a running deployment, its model servers and its verifier versions.

    --json includes every counter of each actor.

    \b
    Examples:
      agentraft cluster status
      agentraft cluster status --json | jq 'keys'
    """  # noqa: D301
    with _connect(deployment, name, address) as found:
        from agentraft_ray.actors.controller.ray_platform import actor_names  # noqa: PLC0415 - needs Ray

        name = found.name
        stats = found.stats()
        fleet = found.fleet.status()
        actors = actor_names(name)
        store = found.new_store().location
    if printer.as_json:
        printer.document({"name": name, "actors": stats, "fleet": fleet})
        return
    printer.line(f"cluster {name!r}: {format_count(len(actors), 'actor')}\nstore: {store}")
    printer.table(
        ("actor", "state", "uptime", "CPU time", "work"),
        [actor_row(actor, stats.get(actor)) for actor in actors],
    )
    printer.line(str(fleet))


def actor_row(name: str, statistics: Mapping[str, float] | None) -> tuple[str, ...]:
    """Return the cells that describe an actor, which has no statistics if it did not respond."""
    name = name.partition("/")[2].replace("//", "/")
    if statistics is None:
        return name, "starting or unresponsive", "", "", ""
    state = "draining" if statistics["draining"] else "ready"
    if statistics["lag_s"] >= _BLOCKED_S:
        state = f"blocked for {duration_text(statistics['lag_s'])}"
    work = ", ".join(
        f"{label}: {statistics[key]:,.0f}"
        for key, label in _WORK.get(name.partition("/")[0], {}).items()
        if statistics.get(key)
    )
    return name, state, duration_text(statistics["age_s"]), duration_text(statistics["cpu_s"]), work


def use_local_ray(deployment: ClusterSettings, name: str | None = None) -> ClusterSettings:
    """Point this process at the Ray cluster of `cluster up`, unless RAY_ADDRESS is set.

    Call this before importing Ray, which reads its authentication mode only at import time.

    Returns:
        The settings, with the name of the deployment of `cluster up` if it is running.
    """
    state = _read_state(_state_file(deployment, name or deployment.name or _DEFAULT)) or {}
    if "address" not in state:
        return deployment
    if not os.environ.get("RAY_ADDRESS"):
        os.environ["RAY_ADDRESS"] = state["address"]
        os.environ.setdefault("RAY_AUTH_MODE", state["auth_mode"])
    is_same_ray = os.environ["RAY_ADDRESS"] in {state["address"], state.get("given_address")}
    return deployment.model_copy(update={"name": state["name"]}) if is_same_ray else deployment


def _stop_on_ray(name: str, wait_s: float) -> None:
    """Stop a deployment, even if its controller is gone."""
    require_extra("A cluster", "cluster")
    from agentraft_ray.actors.controller.ray_platform import actor_names  # noqa: PLC0415 - slow import
    from agentraft_ray.cluster import _deployment, _ray_session  # noqa: PLC0415

    _ray_session.join(None)
    if not actor_names(name):
        raise InvalidConfig(
            f"cluster {name!r} is not running on this Ray cluster. Running clusters: "
            f"{', '.join(_deployment.running()) or 'none'}. Select one with --name."
        )
    _deployment.stop(name, wait_s)


def _detach(printer: Printer, deployment: ClusterSettings, name: str) -> None:
    """Start the same command in the background, and wait until it reports that it is ready."""
    file = _state_file(deployment, name)
    if _read_state(file) is not None:
        raise _already_running(name)
    private_folder(file.parent)
    arguments = [word for word in sys.argv[1:] if word != "--detach"]
    with open_private(file.with_suffix(".log"), "wb") as log:
        process = subprocess.Popen(  # noqa: S603 - reruns this same command
            [sys.executable, "-m", "agentraft_ray", *arguments],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
    deadline = time.monotonic() + _STARTUP_TIMEOUT_S
    while process.poll() is None and time.monotonic() < deadline:
        state = _read_state(file)
        if state is not None and state.get("is_ready") and state["pid"] == process.pid:
            if printer.as_json:
                printer.document(state)
            else:
                printer.line(
                    f"cluster {name!r} is up (process {process.pid}). Stop it with `agentraft "
                    "cluster down`."
                )
            return
        time.sleep(_POLL_S)
    tail = file.with_suffix(".log").read_text(errors="replace")[-_LOG_TAIL_CHARS:]
    raise AgentRaftError(
        f"cluster {name!r} did not start. The end of {file.with_suffix('.log')} follows:\n{tail}"
    )


def _state_file(deployment: ClusterSettings, name: str) -> Path:
    """Return the path of a deployment's state file.

    The `cluster up` process holds a lock on this file. An unlocked file is stale.
    """
    from agentraft_ray.actors.rpc.names import check_deployment  # noqa: PLC0415
    from agentraft_ray.checkpoint.directories import data_directory  # noqa: PLC0415

    return data_directory(deployment.directory) / f"cluster-{check_deployment(name)}.json"


@contextlib.contextmanager
def _lock_state_file(deployment: ClusterSettings, name: str) -> Iterator[Any]:
    """Lock a deployment's state file, and yield a function that writes to it.

    Raises:
        InvalidConfig: Another process holds the lock.
    """
    file = _state_file(deployment, name)
    private_folder(file.parent)
    with open_private(file, "a+") as lock_file:
        try:
            fcntl.flock(lock_file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise _already_running(name) from None

        def write_state(values: dict[str, Any]) -> None:
            lock_file.seek(0)
            lock_file.truncate()
            lock_file.write(json.dumps(values))
            lock_file.flush()

        write_state({"pid": os.getpid(), "name": name, "is_ready": False})
        try:
            yield write_state
        finally:
            write_state({})


def _already_running(name: str) -> InvalidConfig:
    return InvalidConfig(
        f"cluster {name!r} is already running on this machine. Stop it with `agentraft cluster "
        "down`."
    )


def _read_state(file: Path) -> dict[str, Any] | None:
    """Return the contents of a state file, or None if no process holds its lock."""
    if not file.is_file():
        return None
    with file.open() as found:
        try:
            fcntl.flock(found, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            state: dict[str, Any] = json.loads(found.read() or "{}")
            return state
    return None
