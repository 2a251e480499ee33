"""Commands about a cluster on Ray: up, down, status, fleet."""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import msgspec

from agentraft_ray._cli.options import json_option, store_options
from agentraft_ray._cli.output import FAILED, OK, Printer, count
from agentraft_ray._private_files import open_private, private_folder
from agentraft_ray.cluster._signals import wait_for_stop_signal
from agentraft_ray.errors import AgentRaftError, InvalidConfig
from agentraft_ray.extras import require_extra

if TYPE_CHECKING:
    from agentraft_ray.cluster._settings import ClusterSettings

__all__ = ["cluster", "find_here"]

_DOWN_S = 60.0
_UP_S = 180.0
_POLL_S = 0.1
_LOG_TAIL_CHARS = 2_000


@click.group()
def cluster() -> None:
    """Start, inspect and stop a cluster on Ray."""


@cluster.command()
@click.option(
    "--name", help="Of the deployment (default: as configured); several can share a Ray cluster."
)
@click.option(
    "--workers", type=click.IntRange(1), help="Workers for steps that ask for no resources."
)
@click.option(
    "--coordinators",
    type=click.IntRange(1),
    help="Coordinators; runs are spread over them by their ids.",
)
@click.option(
    "--resume-all",
    is_flag=True,
    default=None,
    help="Resume every unfinished run of the store, except those that wait for a person.",
)
@click.option(
    "--detach", is_flag=True, help="Leave it running in the background; `cluster down` ends it."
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
    place: ClusterSettings,
) -> None:
    """Launch a deployment on the Ray cluster that RAY_ADDRESS names, or on a Ray that is started
    here, and keep it up until Ctrl-C, which drains it: every run in progress is suspended.

    \b
    Examples:
      agentraft cluster up
      agentraft cluster up --detach --workers 4 --resume-all
      RAY_ADDRESS=head:6379 agentraft cluster up --store redis://db:6379/0
    """
    require_extra("A cluster", "cluster")
    given = {
        "name": name,
        "workers": workers,
        "coordinators": coordinators,
        "resume_all": resume_all,
    }
    settings: dict[str, Any] = {one: getattr(place, one) for one in place.model_fields_set}
    settings |= {one: value for one, value in given.items() if value is not None}
    chosen = name or place.name
    if detach:
        _detach(printer, place, chosen)
        return
    here = str(Path.cwd())
    # For the workers of a Ray started here.
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (here, os.environ.get("PYTHONPATH"))))
    sys.path.insert(0, here)
    from agentraft_ray.cluster import Cluster  # noqa: PLC0415 - Ray
    from agentraft_ray.cluster import _ray_session as ray_session  # noqa: PLC0415

    with _alone(place, chosen) as note, Cluster.launch(**settings) as launched:
        reached = {"address": ray_session.address(), "auth_mode": ray_session.auth_mode()}
        note({"pid": os.getpid(), "name": launched.name, **reached, "is_ready": True})
        if printer.as_json:
            printer.document(
                {"name": launched.name, "coordinators": launched.coordinators, "pid": os.getpid()}
            )
        else:
            printer.line(
                f"cluster {launched.name!r} is up; programs join it with Cluster.connect(), "
                "Ctrl-C drains and ends it"
            )
        sys.stdout.flush()
        wait_for_stop_signal()


@cluster.command()
@click.option("--name", help="Of the deployment (default: as configured).")
@json_option
@store_options
def down(name: str | None, printer: Printer, place: ClusterSettings) -> int:
    """Drain and end the deployment that `cluster up` keeps up on this machine. Its runs can be
    resumed afterwards.

    \b
    Examples:
      agentraft cluster down
    """
    name = name or place.name
    file = _file(place, name)
    known = _known(file)
    if known is None:
        raise InvalidConfig(f"no `agentraft cluster up` of {name!r} runs here (see {file.parent})")
    os.kill(int(known["pid"]), signal.SIGTERM)
    deadline = time.monotonic() + _DOWN_S
    while (still := _known(file)) is not None and time.monotonic() < deadline:
        time.sleep(_POLL_S)
    if printer.as_json:
        printer.document({"name": name, "is_down": still is None})
    else:
        printer.line(
            f"cluster {name!r} has ended"
            if still is None
            else f"cluster {name!r} still drains after {_DOWN_S:.0f} s"
        )
    return OK if still is None else FAILED


@cluster.command()
@click.option("--name", help="Of the deployment (default: as configured).")
@click.option(
    "--address",
    help=(
        "Of the Ray cluster (default: RAY_ADDRESS, else what `cluster up` keeps up here, else the "
        "Ray found here)."
    ),
)
@json_option
@store_options
def status(name: str | None, address: str | None, printer: Printer, place: ClusterSettings) -> None:
    """Show the actors of a deployment that runs, with their figures.

    \b
    Examples:
      agentraft cluster status
      agentraft cluster status --json | jq 'keys'
    """
    name = name or place.name
    if address is None:
        find_here(place, name)
    from agentraft_ray.cluster import Cluster  # noqa: PLC0415 - Ray

    with Cluster.connect(address, name) as found:
        stats = found.stats()
    if printer.as_json:
        printer.document({"name": name, "actors": stats})
        return
    printer.line(f"cluster {name!r}: {count(len(stats), 'actor')}")
    rows = []
    for actor, figures in sorted(stats.items()):
        text = ", ".join(
            f"{key} {value}"
            for key, value in figures.items()
            if isinstance(value, int | float) and value
        )
        rows.append((actor, text))
    printer.table(("actor", "figures"), rows)


@cluster.command()
@click.option("--name", help="The name of the deployment (default: as configured).")
@click.option("--address", help="The address of the Ray cluster, as for `cluster status`.")
@json_option
@store_options
def fleet(name: str | None, address: str | None, printer: Printer, place: ClusterSettings) -> None:
    """Show the replicas of each model, and the live and shadow versions of deployed verifiers.

    \b
    Examples:
      agentraft cluster fleet
      agentraft cluster fleet --json | jq '.verifiers'
    """
    name = name or place.name
    if address is None:
        find_here(place, name)
    from agentraft_ray.cluster import Cluster  # noqa: PLC0415 - Ray

    with Cluster.connect(address, name) as found:
        current = found.fleet.status()
    if printer.as_json:
        printer.document(msgspec.to_builtins(current))
        return
    for line in str(current).splitlines():
        printer.line(line)


def find_here(place: ClusterSettings, name: str) -> None:
    """Point this process at the Ray that `cluster up` uses from here, unless RAY_ADDRESS names one.
    Call it before Ray is imported, because Ray reads only then whether a token is required; an
    address does not tell it.
    """
    known = _known(_file(place, name)) or {}
    if "address" in known and not os.environ.get("RAY_ADDRESS"):
        os.environ["RAY_ADDRESS"] = known["address"]
        os.environ.setdefault("RAY_AUTH_MODE", known["auth_mode"])


def _detach(printer: Printer, place: ClusterSettings, name: str) -> None:
    """Start the same command again in the background, and wait until it says that it is up."""
    file = _file(place, name)
    if _known(file) is not None:
        raise _is_up(name)
    private_folder(file.parent)
    words = [word for word in sys.argv[1:] if word != "--detach"]
    with open_private(file.with_suffix(".log"), "wb") as log:
        process = subprocess.Popen(  # noqa: S603 - our own arguments
            [sys.executable, "-m", "agentraft_ray", *words],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
    deadline = time.monotonic() + _UP_S
    while process.poll() is None and time.monotonic() < deadline:
        known = _known(file)
        if known is not None and known.get("is_ready") and known["pid"] == process.pid:
            if printer.as_json:
                printer.document(known)
            else:
                printer.line(
                    f"cluster {name!r} is up (process {process.pid}); `agentraft cluster down` "
                    "ends it"
                )
            return
        time.sleep(_POLL_S)
    tail = file.with_suffix(".log").read_text(errors="replace")[-_LOG_TAIL_CHARS:]
    raise AgentRaftError(
        f"cluster {name!r} did not come up; the end of {file.with_suffix('.log')}:\n{tail}"
    )


def _file(place: ClusterSettings, name: str) -> Path:
    """Where the process that keeps a deployment up records it. The process holds a lock on the
    file; without the lock, the file is stale.
    """
    from agentraft_ray.actors.rpc.names import check_deployment  # noqa: PLC0415
    from agentraft_ray.checkpoint.directories import data_directory  # noqa: PLC0415

    return data_directory(place.directory) / f"cluster-{check_deployment(name)}.json"


@contextlib.contextmanager
def _alone(place: ClusterSettings, name: str) -> Iterator[Any]:
    """Lock the file while the deployment is up; yields a function that writes to it. Raises
    InvalidConfig where another one holds it.
    """
    file = _file(place, name)
    private_folder(file.parent)
    with open_private(file, "a+") as held:
        try:
            fcntl.flock(held, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise _is_up(name) from None

        def note(values: dict[str, Any]) -> None:
            held.seek(0)
            held.truncate()
            held.write(json.dumps(values))
            held.flush()

        note({"pid": os.getpid(), "name": name, "is_ready": False})
        try:
            yield note
        finally:
            note({})


def _is_up(name: str) -> InvalidConfig:
    return InvalidConfig(
        f"a cluster {name!r} is kept up from here already; `agentraft cluster down` ends it"
    )


def _known(file: Path) -> dict[str, Any] | None:
    """What the process that holds the lock has written, None if there is no such process."""
    if not file.is_file():
        return None
    with file.open() as found:
        try:
            fcntl.flock(found, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            known: dict[str, Any] = json.loads(found.read() or "{}")
            return known
    return None
