"""A measurement that executes more runs than fit in memory, relying on the default archive."""

import asyncio
import os
import random
import tempfile
import time
from pathlib import Path
from typing import Any

import redis

from agentraft_ray import RedisCheckpointStore, wrap
from agentraft_ray.client import Client
from benchmarks.harness.processes import rss_bytes
from benchmarks.performance.history.loads import chain, run_all, run_id_of, task_of

__all__ = ["measure_memory"]

_AUDITED_RUNS = 200


async def measure_memory(runs: int, memory_mb: int) -> dict[str, Any]:
    """Execute runs with a 20 KB input and ten 2 KB outputs, and return metrics by name."""
    os.environ["AGENTRAFT_EMBEDDED_MEMORY_MB"] = str(memory_mb)
    with tempfile.TemporaryDirectory(prefix="history-") as directory:
        store = RedisCheckpointStore.embedded(directory)
        try:
            await store.open()
            with redis.Redis.from_url(store.url) as server:
                return await _measure(store, server, runs, Path(directory, "archive"))
        finally:
            await store.close()


async def _measure(
    store: RedisCheckpointStore, server: Any, runs: int, archive: Path
) -> dict[str, Any]:
    client, started, cpu_started = Client(store), time.monotonic(), time.process_time()
    async with wrap(chain("document"), store=store) as coordinator:
        errors = await run_all(coordinator, (task_of("document", number) for number in range(runs)))
    elapsed_s, cpu_s, rss = (
        time.monotonic() - started,
        time.process_time() - cpu_started,
        rss_bytes(),
    )
    await client.archive()
    sample = [run_id_of(number) for number in random.sample(range(runs), min(runs, _AUDITED_RUNS))]
    errors += sum([not (await client.audit(run_id)).is_sound for run_id in sample])
    errors += abs((await store.count_finished())["finished"] - runs)
    info = server.info("everything")
    files = await asyncio.to_thread(
        lambda: {path: path.stat().st_size for path in archive.rglob("*") if path.is_file()}
    )
    return {
        "runs": runs,
        "errors": errors,
        "seconds": round(elapsed_s),
        "CPU of the program, us per run": round(cpu_s / runs * 1e6),
        "memory of the program, MB": round(rss / 1e6),
        "limit of the server, MB": round(info["maxmemory"] / 1e6),
        "peak of the server, MB": round(info["used_memory_peak"] / 1e6),
        "writes that waited for memory": info.get("errorstat_OOM", {}).get("count", 0),
        "log of a run, bytes": (await client.summary(sample[0])).size_bytes,
        "left in the server, bytes per run": round(_bytes_of_keys(server) / runs),
        "archive, bytes per run": round(sum(files.values()) / runs),
        "Parquet files": sum(path.suffix == ".parquet" for path in files),
    }


def _bytes_of_keys(server: Any) -> int:
    """Delete all keys and return the bytes freed, including hash table overhead."""
    server.config_set("appendonly", "no")
    before = server.info("memory")["used_memory"]
    server.execute_command("FLUSHALL", "SYNC")
    return int(before - server.info("memory")["used_memory"])
