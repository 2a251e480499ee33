"""Reads a folder with two voters, with the library of any checkout."""

import asyncio
import logging
import time

import msgspec

from agentraft_ray import Step, Vote, llm, wrap
from benchmarks.harness.probes import serve_measurements
from benchmarks.harness.processes import peak_rss_bytes


class Request(msgspec.Struct):
    """A folder, and the base URL of each provider."""

    folder: str
    urls: dict[str, str]


class Sample(msgspec.Struct):
    """The CPU time of a batch, and the peak memory of its process."""

    cpu_s: float
    peak_mib: float


async def _measure(request: Request) -> Sample:
    read = llm("Read the total: {file}", output=float, base_url=request.urls)
    step = Step("read", read, vote=Vote([f"{provider}:model" for provider in request.urls]))
    async with wrap(step, store="memory") as coordinator:
        await coordinator.batch([{"file": "Total 1"}], name="warm-up").aio.run()
        started = time.process_time()
        status = await coordinator.batch(request.folder, name="files").aio.run()
        if status.succeeded != status.total:
            raise RuntimeError(f"only {status.succeeded} of {status.total} rows succeeded")
        return Sample(time.process_time() - started, peak_rss_bytes() / 2**20)


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    asyncio.run(serve_measurements(Request, _measure))
