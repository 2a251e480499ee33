"""A probe that fills a store, then measures lists that match nothing, and the monitor's totals.

It also runs on versions without an archive.
"""

import asyncio
import os
import sys
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import msgspec

from agentraft_ray import RedisCheckpointStore, wrap
from agentraft_ray.checkpoint.embedded import EmbeddedServer
from agentraft_ray.client import Client, RunFilter
from benchmarks.harness.probes import serve_measurements
from benchmarks.harness.processes import cpu_s
from benchmarks.performance.history.loads import chain, run_all, task_of

__all__ = ["ListCosts", "Request"]


class Request(msgspec.Struct):
    """A request for one measurement."""


class ListCosts(msgspec.Struct):
    """The CPU seconds of client and server for each query, measured with an empty cache."""

    list_by_status: float
    list_by_pipeline: float
    text_search: float
    totals: float


async def _search(wanted: RunFilter, client: Client) -> None:
    page = await client.page(wanted)
    while page.next is not None and not page.runs:
        page = await client.page(wanted, after=page.next)
    assert not page.runs


async def _totals(runs: int, client: Client) -> None:
    async for update in client.change_feed.updates():
        if update.succeeded == runs:
            return


async def _cost(server: EmbeddedServer, work: Callable[[Client], Awaitable[None]]) -> float:
    store, pid = RedisCheckpointStore(server.url), server.pid
    assert pid is not None
    await store.open()
    client, before = Client(store), time.process_time() + cpu_s(pid)
    await work(client)
    used = time.process_time() + cpu_s(pid) - before
    await client.close()
    await store.close()
    return used


async def _serve(server: EmbeddedServer, runs: int, *, archives: bool) -> None:
    async with wrap(chain("word"), store=server.directory) as coordinator:
        assert not await run_all(coordinator, (task_of("word", number) for number in range(runs)))
        if archives:
            await coordinator.client.archive()

    async def measure(_: Request) -> ListCosts:
        filters = (
            RunFilter(frozenset({"failed"})),
            RunFilter(pipeline="another"),
            RunFilter(text="invoice-17"),
        )
        works = [*(partial(_search, wanted) for wanted in filters), partial(_totals, runs)]
        return ListCosts(*[await _cost(server, work) for work in works])

    await serve_measurements(Request, measure)


if __name__ == "__main__":
    os.environ["AGENTRAFT_ARCHIVE"] = sys.argv[2]
    embedded = EmbeddedServer(Path("store"))
    with embedded:
        asyncio.run(_serve(embedded, int(sys.argv[1]), archives=sys.argv[2] != "off"))
