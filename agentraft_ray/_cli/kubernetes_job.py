"""The program in the containers of a batch's Jobs. Only the operator's manifests start it."""

import asyncio
import contextlib
import logging
import signal
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import TYPE_CHECKING

import click

from agentraft_ray._cli.basics import INTERRUPTED
from agentraft_ray._cli.main import main
from agentraft_ray._cli.options import open_client, store_options
from agentraft_ray._util.extras import require_extra
from agentraft_ray.cluster.kubernetes._job import BatchJob, ray_jobs, unfinished_executions
from agentraft_ray.cluster.kubernetes._job_protocol import (
    FINAL_EXIT_CODE,
    ScheduledBatch,
    batch_name,
)

if TYPE_CHECKING:
    from agentraft_ray._settings import ClusterSettings
    from agentraft_ray.client import Client


_ray_option = click.option("--ray-url", required=True, help="The address of Ray's dashboard.")


@click.group()
def job() -> None:
    """Run or cancel a batch from a Kubernetes Job."""


@job.command("run-job")
@click.option("--name", required=True, help="The name of the batch.")
@_ray_option
@click.option("--wait-for-decisions", is_flag=True, help="Do not exit while rows wait.")
@click.option(
    "--stop-after-effects-of",
    metavar="CRONJOB",
    help="Start no new batch if an execution of this CronJob has had effects.",
)
@click.argument("arguments", nargs=-1, required=True)
@store_options
def run_job(
    name: str,
    ray_url: str,
    wait_for_decisions: bool,
    stop_after_effects_of: str | None,
    arguments: tuple[str, ...],
    deployment: ClusterSettings,
) -> int | None:
    """Run `agentraft batch run ARGUMENTS` as a Ray job, and print its progress."""

    async def run(client: Client) -> int:
        async with _job(client, name, ray_url) as found:
            cron_job = stop_after_effects_of
            if cron_job and await found.would_repeat_effects(batch_name(cron_job)):
                return FINAL_EXIT_CODE
            return await found.run(arguments, wait_for_decisions=wait_for_decisions)

    return _execute(deployment, run)


@job.command("cancel-job")
@click.option("--name", "names", multiple=True, help="The name of a batch. May be repeated.")
@_ray_option
@click.option(
    "--schedule",
    type=(str, int),
    metavar="CRONJOB SINCE",
    help="Also cancel the executions of this CronJob since this Unix time.",
)
@store_options
def cancel_job(
    names: tuple[str, ...],
    ray_url: str,
    schedule: tuple[str, int] | None,
    deployment: ClusterSettings,
) -> int | None:
    """Stop the Ray jobs of batches, and cancel their rows."""

    async def cancel(client: Client) -> None:
        earlier = await unfinished_executions(client, ScheduledBatch(*schedule)) if schedule else []
        for name in dict.fromkeys([*names, *earlier]):
            async with _job(client, name, ray_url) as found:
                await found.cancel()

    return _execute(deployment, cancel)


@contextlib.asynccontextmanager
async def _job(client: Client, name: str, ray_url: str) -> AsyncIterator[BatchJob]:
    name = batch_name(name)
    async with ray_jobs(ray_url, name) as jobs:
        yield BatchJob(client, jobs, name, click.echo)


def _execute(
    deployment: ClusterSettings, work: Callable[[Client], Awaitable[int | None]]
) -> int | None:
    require_extra("A batch on Kubernetes", "cluster")

    async def execute() -> int | None:
        async with open_client(deployment, follows=True) as client:
            return await work(client)

    return run_until_signal(execute, INTERRUPTED)


def run_until_signal(work: Callable[[], Awaitable[int | None]], on_signal: int) -> int | None:
    """Run a container's main coroutine with logging. SIGTERM cancels it and returns `on_signal`."""
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")
    logging.getLogger("agentraft_ray").setLevel(logging.INFO)

    async def until_signal() -> int | None:
        task = asyncio.ensure_future(work())
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
        try:
            return await task
        except asyncio.CancelledError:
            return on_signal

    return asyncio.run(until_signal())


if __name__ == "__main__":
    main(command=job)
