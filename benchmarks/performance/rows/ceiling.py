"""The rows per second that one server can store for many coordinators.

A small machine cannot run enough rows to saturate its store. This benchmark records all commands of
a real batch, including its reads and seals, and replays them for many batches at once.
"""

import asyncio
import os
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import click
import hiredis
import redis

from agentraft_ray import wrap
from agentraft_ray._util.open_files import raise_open_file_limit
from agentraft_ray.checkpoint import RedisCheckpointStore
from agentraft_ray.checkpoint.embedded import find_server
from agentraft_ray.checkpoint.redis._connections import pack
from agentraft_ray.checkpoint.redis._scripts import Keys
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.results import Results
from benchmarks.performance.rows import job
from benchmarks.performance.steps.systems import free_port, server

_BATCH = "rows"
_PREFIX = "lane-{:05}"  # All prefixes have one length, so that a replay can substitute its own.
_READ_BYTES = 1 << 20
_IN_FLIGHT = 1_000
_NOT_REPLAYED = {b"XREAD", b"HELLO", b"CLIENT"}  # These wait, or only set up a connection.

type Request = list[list[bytes]]  # The commands that a client has sent together.


@benchmark(quick={"rows": 1_024, "lanes": 2})
@click.option("--rows", type=options.COUNT, default=4_096, help="Rows in each batch.")
@click.option("--lanes", type=options.COUNT, default=32, help="Batches that write at once.")
def main(rows: int, lanes: int) -> Results:
    """Replay the commands of a batch for many batches on one Valkey server with fsync."""
    raise_open_file_limit()
    with tempfile.TemporaryDirectory(prefix="ceiling-") as name, _valkey(Path(name)) as port:
        requests = asyncio.run(_record(Path(name), port, rows))
        replays = [_encode(requests, lane) for lane in range(1, lanes + 1)]
        with redis.Redis(port=port) as client:
            cpu_before_s, started = _read_cpu_s(client), time.monotonic()
            asyncio.run(_replay_all(port, replays))
            seconds, cpu_s = time.monotonic() - started, _read_cpu_s(client) - cpu_before_s
            original, *replayed = (_read_batch(client, lane) for lane in range(lanes + 1))
    rows_per_s, cpu_ms = rows * lanes / seconds, 1000 * cpu_s / (rows * lanes)
    print(f"{rows_per_s:,.0f} rows per second, and {cpu_ms:.3f} ms of the server's CPU per row")
    is_equal = all(batch == original for batch in replayed)
    shortfalls = [] if is_equal else ["A replay has stored another batch than the recording."]
    return Results({"rows_per_s": rows_per_s, "cpu_ms": cpu_ms}, shortfalls)


@contextmanager
def _valkey(directory: Path) -> Iterator[int]:
    port = free_port()
    settings = f"--port {port} --bind 127.0.0.1 --appendonly yes --appendfsync always"
    with server([str(find_server().path), *settings.split(), "--save", ""], directory, port):
        yield port


def _read_cpu_s(client: redis.Redis) -> float:
    used = client.info("cpu")
    return float(used["used_cpu_sys"] + used["used_cpu_user"])


def _read_batch(client: redis.Redis, lane: int) -> list[object]:
    keys = Keys(_PREFIX.format(lane))
    return [client.hgetall(key) for key in (*keys.batch(_BATCH), keys.lane(_BATCH))]


async def _record(directory: Path, port: int, rows: int) -> list[Request]:
    """Run a batch through a proxy, and return its requests in the order of their arrival."""
    requests: list[Request] = []
    model_port = free_port()
    os.environ.update(
        OPENAI_BASE_URL=f"http://127.0.0.1:{model_port}/1/v1",
        OPENAI_API_KEY="none",
        AGENTRAFT_VERIFIER_PROVIDER="none",
    )
    proxy = await asyncio.start_server(partial(_forward, port, requests), "127.0.0.1", 0)
    url = f"redis://127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
    with server([sys.executable, job.__file__, str(model_port)], directory, model_port):
        await asyncio.to_thread(_run_batch, url, directory, rows)
    proxy.close()
    return requests


def _run_batch(url: str, directory: Path, rows: int) -> None:
    from benchmarks.performance.rows.ours import single  # noqa: PLC0415 - it reads the environment

    store = RedisCheckpointStore(url, prefix=_PREFIX.format(0), archive=directory / "archive")
    coordinator = wrap(single, store=store)
    table = [{"id": number, "text": f"{number} {job.TEXT}"} for number in range(rows)]
    status = coordinator.batch(table, name=_BATCH, id_column="id", max_concurrency=_IN_FLIGHT).run()
    coordinator.connection.block_on(store.close())
    if status.succeeded != rows:
        raise RuntimeError(f"All {rows} rows must succeed, got {status.succeeded}.")


async def _forward(
    port: int, requests: list[Request], client: asyncio.StreamReader, back: asyncio.StreamWriter
) -> None:
    replies, onward = await asyncio.open_connection("127.0.0.1", port)

    async def return_replies() -> None:
        while data := await replies.read(_READ_BYTES):
            back.write(data)

    returning = asyncio.create_task(return_replies())
    parser = hiredis.Reader()
    try:
        while data := await client.read(_READ_BYTES):
            parser.feed(data)
            commands = [
                words for words in iter(parser.gets, False) if words[0] not in _NOT_REPLAYED
            ]
            requests += [commands] if commands else []
            onward.write(data)
    finally:
        returning.cancel()
        onward.close()
        back.close()


def _encode(requests: Sequence[Request], lane: int) -> Iterator[tuple[bytes, int]]:
    """Yield each request with the keys of a lane, and its number of commands."""
    old, new = _PREFIX.format(0).encode(), _PREFIX.format(lane).encode()
    for commands in requests:
        data = b"".join(pack(*words) for words in commands)
        yield data.replace(old, new), len(commands)


async def _replay_all(port: int, replays: Sequence[Iterator[tuple[bytes, int]]]) -> None:
    await asyncio.gather(*(_replay(port, requests) for requests in replays))


async def _replay(port: int, requests: Iterator[tuple[bytes, int]]) -> None:
    """Send each request when the previous one has its replies."""
    replies, writer = await asyncio.open_connection("127.0.0.1", port)
    parser = hiredis.Reader()
    for data, count in requests:
        writer.write(data)
        for _ in range(count):
            while parser.gets() is False:
                parser.feed(await replies.read(_READ_BYTES))
    writer.close()
    await writer.wait_closed()
