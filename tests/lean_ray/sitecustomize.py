"""Python imports this file at the start of each process that has this folder on its PYTHONPATH; see
`tests.lean_ray`.

Its imports are few and low-level because every worker pays for them.
"""

import _socket
import gc
import marshal
import os
import sys
from importlib.machinery import PathFinder

KEEPS = os.environ.get("LEAN_RAY_KEEPS", "").split()


def option(name):
    """The value that Ray has passed as --name=value."""
    return next(word.partition("=")[2] for word in sys.argv if word.startswith(f"--{name}="))


def node_address():
    return f"\0lean-ray-{option('node-id')}"


def ask(address, *request):
    """The answer; b"" when the other end closes without one."""
    server = _socket.socket(_socket.AF_UNIX)
    server.connect(address)
    server.sendall(marshal.dumps(request))
    server.shutdown(_socket.SHUT_WR)
    return server.recv(200)


def run_as_fork():
    """Have a fork server of the node run this command line, and end when its fork ends."""
    fork_server = ask(node_address(), dict(os.environ), os.getcwd())
    ask(fork_server, sys.argv, os.getpgrp())
    os._exit(0)


def enter_runtime_environment():
    """What Ray's setup_worker.py does, without importing Ray for it."""
    import json
    import re
    import shlex

    context = json.loads(option("serialized-runtime-env-context"))
    for name, value in context.get("env_vars", {}).items():
        os.environ[name] = re.sub(r"\$\{[A-Z0-9_]+\}", "", os.path.expandvars(value))
    words = [
        word
        for word in sys.argv[1:]
        if not word.startswith(("--serialized-runtime-env-context=", "--language="))
    ]
    os.execvp(
        "bash",
        [
            "bash",
            "-c",
            " ".join(
                [*context.get("command_prefix", ()), "exec", shlex.join([sys.executable, *words])]
            ),
        ],
    )


def run_stand_in(role):
    os.execv(
        sys.executable,
        [sys.executable, __file__.replace("sitecustomize.py", "node_agents.py"), role, *sys.argv],
    )


class WithoutHelpers:
    """An import hook that keeps Ray from starting its monitors, its client server and its
    dashboard. `ray.init` has no options for that.
    """

    @staticmethod
    def find_spec(name, path, _target=None):
        if name != "ray._private.node":
            return None
        spec = PathFinder.find_spec(name, path)
        execute = spec.loader.exec_module

        def execute_and_change(module):
            execute(module)
            module.Node.start_monitor = module.Node.start_log_monitor = (
                module.Node.start_ray_client_server
            ) = lambda _node: None
            if "dashboard" not in KEEPS:
                module.Node.start_api_server = lambda node, **_: setattr(node, "_webui_url", "")

        spec.loader.exec_module = execute_and_change
        return spec


# At the default of 700, looking for garbage is a fifth of what imports cost.
gc.set_threshold(100_000)

if sys.argv[0].endswith("/ray/_private/workers/default_worker.py"):
    run_as_fork()
elif sys.argv[0].endswith("/ray/_private/workers/setup_worker.py"):
    enter_runtime_environment()
elif sys.argv[0].endswith("/ray/_private/runtime_env/agent/main.py"):
    run_stand_in("runtime_env_agent")
elif sys.argv[0].endswith("/ray/dashboard/agent.py") and "dashboard_agent" not in KEEPS:
    run_stand_in("dashboard_agent")
elif sys.argv[0].endswith("/ray/dashboard/dashboard.py") and "dashboard" in KEEPS:
    # What jobs need; each module is a process.
    sys.argv.append("--modules-to-load=JobHead,NodeHead")
else:
    sys.meta_path.insert(0, WithoutHelpers)
    # A third of the start of each `ray` command, which does without it.
    sys.modules["ray.serve.scripts"] = None
    if not {"dashboard", "dashboard_agent"} & {*KEEPS}:
        # Ray imports all of them, only to see whether they are installed.
        sys.modules["ray.dashboard.optional_deps"] = None
