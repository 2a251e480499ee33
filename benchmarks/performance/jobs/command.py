"""The peak memory of a driver whose rows all wait for a scripted provider's jobs."""

import asyncio
import secrets
import tempfile

import click

from agentraft_ray import Price, Step, llm, wrap
from agentraft_ray.batch import BatchStatus
from agentraft_ray.checkpoint import RedisCheckpointStore
from agentraft_ray.testing.model_server import JobQueue, ModelServer, Reply
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.probes import in_new_process
from benchmarks.harness.processes import peak_rss_bytes
from benchmarks.harness.results import Results
from benchmarks.harness.terminal import table

_MAX_GROWTH = 1.2
_FACTOR = 10
_ROW_TEXT = "The parties agree on the terms that the annex lists. " * 15
_PRICES = {"scripted": Price(input=0.1, output=0.5)}
_POLL_S = 0.5
_MIB = 2**20


@benchmark(quick={"rows": 1_000}, is_timed=False)
@click.option("--rows", type=click.IntRange(min=20), default=100_000, help="Waiting rows.")
def main(rows: int) -> Results:
    """Compare the driver's peak memory for these rows with that for a tenth of them.

    A job has up to 10,000 rows, and is in memory while it is uploaded. With fewer than 100,000
    rows, the comparison therefore includes the growth of one job.
    """
    peaks = {count: asyncio.run(_measure(count)) for count in (rows // _FACTOR, rows)}
    growth = peaks[rows] / peaks[rows // _FACTOR]
    lines = [(f"{count:,}", f"{peak / _MIB:.0f}") for count, peak in peaks.items()]
    print(table(("waiting rows", "peak memory of the driver (MiB)"), lines))
    print(f"Ten times the rows take {growth:.2f} times the memory.")
    shortfalls = [f"the memory must grow at most {_MAX_GROWTH} times"] * (growth > _MAX_GROWTH)
    return Results({"peak_bytes": peaks}, shortfalls)


async def _measure(rows: int) -> int:
    jobs = JobQueue(is_held=True)
    async with ModelServer(lambda _: Reply(text="Agreed."), jobs=jobs) as server:
        url = server.base_url("openai")
        return await asyncio.to_thread(in_new_process, _driver, url, rows)


def _driver(url: str, rows: int) -> int:
    with tempfile.TemporaryDirectory() as directory:
        return asyncio.run(_peak_bytes(url, rows, directory))


async def _peak_bytes(url: str, rows: int, directory: str) -> int:
    """Run a batch on an encrypted store until all rows but its canary wait for running jobs."""
    step = Step("summary", llm("Summarize: {text}", model="openai:scripted", base_url=url))
    store = RedisCheckpointStore.embedded(directory)
    given = ({"id": number, "text": f"{number} {_ROW_TEXT}"} for number in range(rows + 1))
    key = secrets.token_bytes(32)
    async with wrap(step, store=store, encryption_key=key, prices=_PRICES) as coordinator:
        batch = coordinator.batch(given, name="jobs", id_column="id", canary=1, provider_jobs=True)
        waiting = 0

        def note(status: BatchStatus) -> None:
            nonlocal waiting
            waiting = sum(job.rows for job in status.jobs if job.state == "running")

        running = asyncio.create_task(batch.aio.run(progress=note))
        while waiting < rows:
            if (await asyncio.wait([running], timeout=_POLL_S))[0]:
                raise RuntimeError(f"The batch must wait, got {running.result()}.")
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
    await store.close()
    return peak_rss_bytes()
