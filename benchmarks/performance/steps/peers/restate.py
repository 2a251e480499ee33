"""Restate: a workflow of `ctx.run` steps, served by Granian and invoked over HTTP."""

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from importlib.metadata import version
from pathlib import Path
from typing import Any

import aiohttp
import restate

from benchmarks.performance.loads import LOADS, STEPS
from benchmarks.performance.steps.systems import System, find_program, free_port, server

_CONFIG = """
bind-ip = "127.0.0.1"
bind-port = {fabric}
advertised-host = "127.0.0.1"
listen-mode = "tcp"
disable-telemetry = true
log-filter = "warn"
admin.bind-address = "127.0.0.1:{admin}"
ingress.bind-address = "127.0.0.1:{ingress}"
"""
_START_ATTEMPTS = 120

_workflow = restate.Workflow("chain")


async def _step(load: str, run_id: str, index: int, _document: str, _previous: object) -> object:
    return LOADS[load].output(run_id, index)


@_workflow.main(name="run")
async def _chain(ctx: Any, task: dict[str, str]) -> Any:
    load, output = task["load"], None
    options = restate.RunOptions(type_hint=LOADS[load].output_type)
    for index in range(STEPS):
        output = await ctx.run_typed(
            f"step{index}", _step, options, load, ctx.key(), index, task["document"], output
        )
    return output.model_dump() if load == "model" and output else output


app = restate.app([_workflow])


@asynccontextmanager
async def single_node(directory: Path) -> AsyncIterator[System]:
    """Run one server with the default settings, and one service process."""
    program, ports = (
        find_program("restate-server"),
        {name: free_port() for name in ("fabric", "admin", "ingress", "service")},
    )
    (directory / "restate.toml").write_text(_CONFIG.format(**ports))
    granian = (
        f"-m granian --interface asgi --http 2 --host 127.0.0.1 --port {ports['service']} "
        f"{__name__}:app"
    )
    with (
        server([program, "--config-file", "restate.toml"], directory, ports["admin"]),
        server([sys.executable, *granian.split()], directory, ports["service"]),
    ):
        async with aiohttp.ClientSession(
            raise_for_status=True, connector=aiohttp.TCPConnector(limit=0)
        ) as http:

            async def post(port: str, path: str, body: object) -> object:
                async with http.post(
                    f"http://127.0.0.1:{ports[port]}/{path}", json=body
                ) as response:
                    return await response.json()

            async def run(load: str, run_id: str) -> object:
                return await post(
                    "ingress",
                    f"chain/{run_id}/run",
                    {"load": load, "document": LOADS[load].document(run_id)},
                )

            # Retry until the partitions have leaders.
            for attempt in range(1, _START_ATTEMPTS + 1):
                try:
                    await post(
                        "admin", "deployments", {"uri": f"http://127.0.0.1:{ports['service']}"}
                    )
                    await run("word", f"first-{attempt}")
                    break
                except aiohttp.ClientError:
                    if attempt == _START_ATTEMPTS:
                        raise
                    await asyncio.sleep(1)
            name = subprocess.check_output([program, "--version"], text=True).strip()  # noqa: S603, ASYNC221
            durability = "Each step is fsynced to its log before the next one starts."
            yield System(
                f"{name}, one node with default settings, SDK {version('restate-sdk')} on "
                f"Granian. {durability}",
                run,
            )
