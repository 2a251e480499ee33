"""What runs instead of the two agents of a Ray node: `python agents.py AGENT ARGUMENTS...`; see `tests.lean_ray`."""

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
import sys
from pathlib import Path

from sitecustomize import REFUSED, fork_server_address, option

ACTORS = ("options", "checkpoint_store", "breaker.actor", "coordinator", "worker", "verifier", "wiring")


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
    """The node's fork server. It takes this agent's place because the raylet starts the agent before any worker, and ends it."""
    with socket.create_server(fork_server_address(), family=socket.AF_UNIX) as server:
        report_ports(runtime_env_agent_port=1)
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # leaves no zombies
        sys.argv, group = fork_workers(server)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    os.setpgid(0, group)  # Ray ends a worker's children by its group
    runpy.run_path(sys.argv[0], run_name="__main__")


def fork_workers(server: socket.socket) -> tuple[list[str], int]:
    """Returns in each fork, with its command line and its process group.

    Ray reads variables when it is imported, the id of the job among them. So only workers with the first one's environment are forked.
    """
    first = None
    while sys.stdin not in select.select([server, sys.stdin], [], [])[0]:
        with server.accept()[0] as client, client.makefile("rb") as request, contextlib.suppress(EOFError, ConnectionError):
            if struct.unpack("3i", client.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[1] != os.getuid():
                continue
            words, environment, group = marshal.load(request)
            if first is None:
                first = environment
                preload(environment)
            if environment != first:
                client.sendall(REFUSED)
            elif os.fork() == 0:
                client.detach()  # it stays open until the fork ends
                return words, group
    os._exit(0)


def preload(environment: dict[str, str]) -> None:
    os.environ.clear()
    os.environ.update(environment)
    gc.disable()
    for name in ("ray", *(f"agentraft_ray.actors.{name}" for name in ACTORS), *environment["LEAN_RAY_PRELOAD"].split()):
        importlib.import_module(name)
    gc.freeze()
    gc.enable()


if __name__ == "__main__":
    {"dashboard_agent": dashboard_agent, "runtime_env_agent": runtime_env_agent}[sys.argv[1]]()
