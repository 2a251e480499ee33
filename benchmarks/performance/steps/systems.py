"""The systems that can be measured, and the servers that they need on loopback."""

import os
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.environments import PEERS as PEERS_ENVIRONMENT

__all__ = ["OURS", "PEERS", "SYSTEMS", "System", "find_program", "free_port", "postgres", "server"]

# Each names an async context manager that takes a data directory and yields a `System`.
OURS = {"process": "ours:process", "cluster": "ours:cluster", "shards": "ours:shards"}
PEERS = {
    "langgraph": "peers.langgraph:on_postgres",
    "dbos": "peers.dbos:on_postgres",
    "restate": "peers.restate:single_node",
    "temporal": "peers.temporal:activities",
    "temporal-local": "peers.temporal:local_activities",
}
SYSTEMS = OURS | PEERS

_START_TIMEOUT_S = 120
_STOP_TIMEOUT_S = 20


class System(NamedTuple):
    """A running system.

    Attributes:
        description: Its version and durability.
        run: Runs the chain of a load under a run id, and returns the last output.
        roles: Process ids by role. Descendants of the probe are counted without being listed.
    """

    description: str
    run: Callable[[str, str], Awaitable[object]]
    roles: Mapping[str, Sequence[int]] = {}


def find_program(name: str) -> str:
    """Return the path of a server that `make peers-env`, Debian or PATH provides.

    Raises:
        FileNotFoundError: It is not installed.
    """
    peers = PEERS_ENVIRONMENT.path
    folders = [
        *peers.glob("node_modules/@restatedev/*/bin"),
        peers / "temporal/bin",
        *Path("/usr/lib/postgresql").glob("*/bin"),
    ]
    found = shutil.which(name, path=os.pathsep.join([*map(str, folders), os.environ["PATH"]]))
    if found is None:
        raise FileNotFoundError(
            f"{name} must be installed. Run `make peers-env`, and install Postgres."
        )
    return found


def free_port() -> int:
    """Return an unused TCP port."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


@contextmanager
def server(
    command: Sequence[str],
    directory: Path,
    is_ready: int | Callable[[], bool],
    *,
    timeout_s: float = _START_TIMEOUT_S,
    **options: Any,
) -> Iterator[None]:
    """Run a server in `directory`. `is_ready` is a port that must accept connections, or a test.

    Raises:
        RuntimeError: The server did not start.
    """
    log = directory / f"server-{time.time_ns()}.log"
    with log.open("wb") as output:
        process = subprocess.Popen(  # noqa: S603 - our own arguments, no shell
            command,
            cwd=directory,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
            **options,
        )
    try:
        deadline = time.monotonic() + timeout_s
        while not (is_ready() if callable(is_ready) else _accepts(is_ready)):
            if process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"{command[0]} did not start: {log.read_text()[-2_000:]}")
            time.sleep(0.1)
        yield
    finally:
        process.send_signal(signal.SIGINT)
        with suppress(subprocess.TimeoutExpired):
            process.wait(_STOP_TIMEOUT_S)
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def _accepts(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def postgres(directory: Path) -> Iterator[tuple[str, str]]:
    """Run Postgres on a unix socket in `directory`, and yield its URL and description."""
    # Postgres does not run as root.
    user: dict[str, Any] = {"user": "nobody"} if os.geteuid() == 0 else {}
    if user:
        shutil.chown(directory, "nobody")
    program, data = find_program("postgres"), directory / "data"
    initdb = [
        find_program("initdb"),
        f"--pgdata={data}",
        "--username=bench",
        "--auth=trust",
        "--encoding=UTF8",
        "--locale=C",
        "--no-sync",
    ]
    subprocess.run(initdb, cwd=directory, stdout=subprocess.DEVNULL, check=True, **user)  # noqa: S603
    settings = [
        "--listen_addresses=",
        f"--unix_socket_directories={directory}",
        "--fsync=on",
        "--synchronous_commit=on",
    ]
    pid_file = data / "postmaster.pid"
    with server(
        [program, "-D", str(data), *settings],
        directory,
        lambda: pid_file.exists() and "ready" in pid_file.read_text(),
        **user,
    ):
        version = (data / "PG_VERSION").read_text().strip()
        yield (
            f"postgresql://bench@/postgres?host={directory}",
            f"Postgres {version} with fsync and synchronous_commit",
        )
