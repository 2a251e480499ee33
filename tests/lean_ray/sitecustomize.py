"""Python imports this file at the start of each process that has this folder on its PYTHONPATH; see `tests.lean_ray`.

Its imports are few and low-level because every worker pays for them.
"""

import _socket
import marshal
import os
import sys
from importlib.machinery import PathFinder

KEEPS = os.environ.get("LEAN_RAY_KEEPS", "").split()
REFUSED = b"-"


def option(name):
    """The value that Ray has passed as --name=value."""
    return next(word.partition("=")[2] for word in sys.argv if word.startswith(f"--{name}="))


def fork_server_address():
    return f"\0lean-ray-{option('node-id')}"


def run_as_fork():
    """Have the node's fork server run this command line, and end when its fork ends. Returns if the server refuses."""
    server = _socket.socket(_socket.AF_UNIX)
    server.connect(fork_server_address())
    server.sendall(marshal.dumps((sys.argv, dict(os.environ), os.getpgrp())))
    server.shutdown(_socket.SHUT_WR)
    if server.recv(1) != REFUSED:
        os._exit(0)
    server.close()


def run_stand_in(role):
    os.execv(sys.executable, [sys.executable, __file__.replace("sitecustomize.py", "agents.py"), role, *sys.argv[1:]])


class WithoutHelpers:
    """An import hook that keeps Ray from starting its monitors and its dashboard. `ray.init` has no options for that."""

    @staticmethod
    def find_spec(name, path, _target=None):
        if name != "ray._private.node":
            return None
        spec = PathFinder.find_spec(name, path)
        execute = spec.loader.exec_module

        def execute_and_change(module):
            execute(module)
            module.Node.start_monitor = module.Node.start_log_monitor = lambda _node: None
            if "dashboard" not in KEEPS:
                module.Node.start_api_server = lambda node, **_: setattr(node, "_webui_url", "")

        spec.loader.exec_module = execute_and_change
        return spec


if sys.argv[0].endswith("/ray/_private/workers/default_worker.py") and "runtime_env_agent" not in KEEPS:
    run_as_fork()
elif sys.argv[0].endswith("/ray/_private/runtime_env/agent/main.py") and "runtime_env_agent" not in KEEPS:
    run_stand_in("runtime_env_agent")
elif sys.argv[0].endswith("/ray/dashboard/agent.py") and "dashboard_agent" not in KEEPS:
    run_stand_in("dashboard_agent")
elif sys.argv[0].endswith("/ray/dashboard/dashboard.py") and "dashboard" in KEEPS:
    sys.argv.append("--modules-to-load=JobHead,NodeHead")  # what jobs need; each module is a process
else:
    sys.meta_path.insert(0, WithoutHelpers)
    if not {"dashboard", "dashboard_agent"} & {*KEEPS}:
        sys.modules["ray.dashboard.optional_deps"] = None  # Ray imports all of them, only to see whether they are installed
