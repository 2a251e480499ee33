"""The commands that the Jobs of a batch run: `agentraft kubernetes run-job` and `cancel-job`."""

from __future__ import annotations

import asyncio
import logging
import signal
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

import click

from agentraft_ray._cli.options import client_of, store_options
from agentraft_ray._cli.output import INTERRUPTED
from agentraft_ray.extras import require_extra
from agentraft_ray.kubernetes._job import BatchJob, ray_jobs
from agentraft_ray.kubernetes._job_protocol import batch_name

if TYPE_CHECKING:
    from agentraft_ray.cluster._settings import ClusterSettings

__all__ = ["cancel_job", "run_job", "run_until_signal"]

_name_option = click.option("--name", required=True, help="The name of the batch.")
_ray_option = click.option("--ray-url", required=True, help="The address of Ray's dashboard.")


@click.command("run-job", hidden=True)
@_name_option
@_ray_option
@click.option("--wait-for-decisions", is_flag=True, help="Do not exit while rows wait.")
@click.argument("arguments", nargs=-1, required=True)
@store_options
def run_job(
    name: str,
    ray_url: str,
    wait_for_decisions: bool,
    arguments: tuple[str, ...],
    deployment: ClusterSettings,
) -> int | None:
    """Run `agentraft batch run ARGUMENTS` as a Ray job, and print its progress."""
    return _execute(
        deployment,
        name,
        ray_url,
        lambda job: job.run(arguments, wait_for_decisions=wait_for_decisions),
    )


@click.command("cancel-job", hidden=True)
@_name_option
@_ray_option
@store_options
def cancel_job(name: str, ray_url: str, deployment: ClusterSettings) -> int | None:
    """Stop the Ray jobs of a batch, and cancel its rows."""
    return _execute(deployment, name, ray_url, BatchJob.cancel)


def _execute(
    deployment: ClusterSettings,
    name: str,
    ray_url: str,
    work: Callable[[BatchJob], Awaitable[int | None]],
) -> int | None:
    require_extra("A batch on Kubernetes", "cluster")
    name = batch_name(name)

    async def execute() -> int | None:
        async with client_of(deployment, follows=True) as client, ray_jobs(ray_url, name) as jobs:
            return await work(BatchJob(client, jobs, name, click.echo))

    return run_until_signal(execute, INTERRUPTED)


def run_until_signal(work: Callable[[], Awaitable[int | None]], on_signal: int) -> int | None:
    """Run a container's main coroutine with logging. SIGTERM cancels it and returns `on_signal`."""
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")
    logging.getLogger("agentraft_ray").setLevel(logging.INFO)

    async def main() -> int | None:
        task = asyncio.ensure_future(work())
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
        try:
            return await task
        except asyncio.CancelledError:
            return on_signal

    return asyncio.run(main())
