"""What runs instead of the two agents of a Ray node: `python node_agents.py ROLE ARGUMENTS...`; see
`tests.lean_ray`.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import marshal
import os
import runpy
import select
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from sitecustomize import KEEPS, node_address, option

ACTORS = (
    "options",
    "checkpoint_store",
    "breaker.actor",
    "coordinator",
    "worker",
    "verifier",
    "wiring",
)


def report_ports(**ports: int) -> None:
    """The raylet waits for these files."""
    for name, port in ports.items():
        file = Path(option("session-dir"), f"{name}_{option('node-id')}")
        file.with_suffix(".new").write_text(str(port))
        file.with_suffix(".new").rename(file)


def dashboard_agent() -> None:
    """Report "not in use", as the agent of a Ray without its extras does."""
    report_ports(metrics_agent_port=-1, metrics_export_port=-1, dashboard_agent_listen_port=-1)
    sys.stdin.read()  # a pipe that closes when the raylet ends


def runtime_env_agent() -> None:
    """Starts the node's fork servers. It takes this agent's place because the raylet starts the
    agent before any worker, and ends it.
    """
    with socket.create_server(node_address(), family=socket.AF_UNIX) as server:
        if "runtime_env_agent" not in KEEPS:
            report_ports(runtime_env_agent_port=1)
            name_fork_servers(server)
        elif os.fork() == 0:
            name_fork_servers(server)
    run(sys.argv[2:])  # the real agent


def name_fork_servers(server: socket.socket) -> None:
    """Ray reads variables when it is imported, the id of the job among them. So each environment
    gets a fork server of its own.
    """
    known: list[tuple[dict[str, str], str]] = []
    for client, place in requests(server):
        is_new = place not in known
        known += [place] if is_new else []
        address = f"{node_address()}-{known.index(place)}"
        if is_new:
            with socket.create_server(address, family=socket.AF_UNIX) as new:
                command = [sys.executable, __file__, "fork_server", str(new.fileno())]
                subprocess.Popen(command, env=place[0], cwd=place[1], pass_fds=[new.fileno()])
        with contextlib.suppress(ConnectionError):
            client.sendall(address.encode())


def fork_server() -> None:
    """Runs each command line that it is sent in a fork."""
    preload()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # leaves no zombies
    with socket.socket(fileno=int(sys.argv[2])) as server:
        client, (words, group) = next(request for request in requests(server) if os.fork() == 0)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    os.setpgid(0, group)  # Ray ends a worker's children by its group
    client.detach()  # it stays open until the fork ends
    run(words)


def requests(server: socket.socket) -> Iterator[tuple[socket.socket, Any]]:
    """Who asks, and what. A connection is closed when the next request is wanted. The process ends
    with the raylet.
    """
    while sys.stdin not in select.select([server, sys.stdin], [], [])[0]:
        client = server.accept()[0]
        if (
            struct.unpack("3i", client.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[1]
            == os.getuid()
        ):
            with contextlib.suppress(EOFError, ConnectionError), client.makefile("rb") as request:
                yield client, marshal.load(request)
        client.close()
    os._exit(0)


def run(words: list[str]) -> None:
    sys.argv = words
    runpy.run_path(words[0], run_name="__main__")


def preload() -> None:
    gc.disable()
    for name in (
        "ray",
        *(f"agentraft_ray.actors.{name}" for name in ACTORS),
        *os.environ["LEAN_RAY_PRELOAD"].split(),
    ):
        importlib.import_module(name)
    gc.freeze()
    gc.enable()


if __name__ == "__main__":
    {
        "dashboard_agent": dashboard_agent,
        "runtime_env_agent": runtime_env_agent,
        "fork_server": fork_server,
    }[sys.argv[1]]()
