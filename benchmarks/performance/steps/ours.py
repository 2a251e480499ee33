"""AgentRaft with the default verifier. This module also runs with older versions of the library."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import redis

from agentraft_ray import Pipeline, Step, StepContext, Task, wrap
from agentraft_ray.checkpoint.embedded import EmbeddedServer, find_server
from benchmarks.performance.loads import LOADS, STEPS
from benchmarks.performance.steps.systems import System, free_port, server

__all__ = ["cluster", "process", "shards"]

_DURABILITY = "Each step is verified and fsynced before the next one starts."
_SHARDS = 3
_SLOTS = 16_384


def _step(load: str, index: int) -> Step:
    async def step(ctx: StepContext) -> Any:
        _ = ctx.task.inputs["document"], ctx.outputs[f"step{index - 1}"] if index else None
        return LOADS[load].output(ctx.run_id, index)

    step.__annotations__["return"] = LOADS[load].output_type
    return Step(f"step{index}", step)


def __getattr__(load: str) -> Pipeline:
    """Return the pipeline of a load, so that workers can import it by name."""
    if load not in LOADS:
        raise AttributeError(load)
    return Pipeline([_step(load, index) for index in range(STEPS)], load)


@asynccontextmanager
async def _runner(**deployment: Any) -> AsyncIterator[Callable[[str, str], Awaitable[object]]]:
    async with AsyncExitStack() as stack:
        coordinators = {
            load: await stack.enter_async_context(wrap(f"{__name__}:{load}", **deployment))
            for load in LOADS
        }

        async def run(load: str, run_id: str) -> object:
            result = await coordinators[load].run(
                Task("Summarize the case", {"document": LOADS[load].document(run_id)}, id=run_id)
            )
            if not result.success:
                raise RuntimeError(
                    f"Run {run_id} must succeed, got {result.status}: {result.error}"
                )
            return result.output

        yield run


def _store_role(directory: Path) -> dict[str, list[int]]:
    """Return the embedded server's process id by role, since it is not a child of this process."""
    pid = EmbeddedServer(directory).pid
    assert pid is not None
    return {"store": [pid]}


@asynccontextmanager
async def process(directory: Path) -> AsyncIterator[System]:
    """Run in this process, on the embedded store."""
    async with _runner(store=directory) as run:
        await run("word", "first")
        yield System(
            f"AgentRaft in one process, embedded store. {_DURABILITY}", run, _store_role(directory)
        )


@asynccontextmanager
async def cluster(directory: Path) -> AsyncIterator[System]:
    """Run on a local Ray cluster with two workers, on the embedded store."""
    from agentraft_ray.cluster import Cluster  # noqa: PLC0415 - the other systems do not need Ray

    with Cluster.launch(
        directory=directory, workers=2, worker_cpus=0, verifier_cpus=0, log_to_driver=False
    ) as launched:
        async with _runner(cluster=launched) as run:
            coordinators = [
                int(stats["pid"])
                for name, stats in launched.stats().items()
                if "/coordinator" in name
            ]
            roles = {"coordinator": coordinators, **_store_role(directory)}
            yield System(
                f"AgentRaft on a local Ray cluster, two workers, embedded store. {_DURABILITY}",
                run,
                roles,
            )


@asynccontextmanager
async def shards(directory: Path) -> AsyncIterator[System]:
    """Run in this process, on a Redis Cluster of three primaries."""
    ports = [(free_port(), free_port()) for _ in range(_SHARDS)]
    with ExitStack() as stack:
        nodes = []
        for index, (port, bus) in enumerate(ports):
            (directory / str(port)).mkdir()
            settings = (
                f"--bind 127.0.0.1 --port {port} --cluster-enabled yes --cluster-port {bus} "
                "--appendonly yes --appendfsync always"
            )
            stack.enter_context(
                server(
                    [str(find_server().path), *settings.split(), "--save", ""],
                    directory / str(port),
                    port,
                )
            )
            node: Any = stack.enter_context(redis.Redis("127.0.0.1", port))
            node.execute_command(
                "CLUSTER",
                "ADDSLOTSRANGE",
                index * _SLOTS // _SHARDS,
                (index + 1) * _SLOTS // _SHARDS - 1,
            )
            node.execute_command("CLUSTER", "MEET", "127.0.0.1", *ports[0])
            nodes.append(node)
        async with asyncio.timeout(60):
            while not all(  # noqa: ASYNC110
                b"cluster_state:ok" in node.execute_command("CLUSTER", "INFO") for node in nodes
            ):
                await asyncio.sleep(0.1)
        async with _runner(store=f"redis+cluster://127.0.0.1:{ports[0][0]}") as run:
            yield System(
                f"AgentRaft in one process, Redis Cluster of {_SHARDS} primaries. {_DURABILITY}",
                run,
            )
