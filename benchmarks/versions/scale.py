"""`python -m benchmarks versions scale`: what does it cost to compare two large batches?"""

import asyncio
import multiprocessing
import statistics
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import click

from agentraft_ray import RulesVerifier, Step, StepContext, wrap
from agentraft_ray.batch import AsyncBatch
from agentraft_ray.checkpoint import RedisCheckpointStore
from agentraft_ray.checkpoint.embedded import EmbeddedServer
from agentraft_ray.client import Client
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.results import Results
from benchmarks.harness.terminal import table

_MAX_RATIO = 1.5
_CLASSES = 77
_WRONG_EVERY = {"old": 7, "new": 11}  # The versions differ on a fifth of the rows.
_TEXT = "I was charged twice for one payment with my card, and would like to know why. " * 3


@dataclass(frozen=True)
class Usage:
    """The time of one job, and the peak memory of the process that it had to itself."""

    seconds: float
    peak_mib: float


def _step(version: str) -> Step:
    async def classify(ctx: StepContext) -> dict[str, str]:
        number = ctx.task.inputs["id"]
        is_wrong = number % _WRONG_EVERY[version] == 0
        return {"intent": f"class {(number + is_wrong) % _CLASSES}"}

    return Step("classify", classify, version=version)


async def _fill(url: str, size: int) -> None:
    for name in _WRONG_EVERY:
        rows = (
            {"id": number, "text": f"{number} {_TEXT}", "gold": f"class {number % _CLASSES}"}
            for number in range(size)
        )
        async with wrap(_step(name), verifier=RulesVerifier(), store=url) as coordinator:
            batch = coordinator.batch(
                rows, name=name, id_column="id", answer_column="gold", goal="Classify"
            )
            await batch.aio.run()


async def _work(url: str, job: str, size: int) -> None:
    store = RedisCheckpointStore(url)
    try:
        with tempfile.TemporaryDirectory(prefix="versions-") as folder:
            if job == "export":
                for name in _WRONG_EVERY:
                    await AsyncBatch(Client(store), name).export(Path(folder, f"{name}.parquet"))
            else:
                comparison = await AsyncBatch(Client(store), "old").compare("new")
                comparison.export(Path(folder, "differences.csv"))
                if (comparison.rows, comparison.basis) != (size, "all"):
                    raise RuntimeError(f"All rows must be compared and graded:\n{comparison}")
    finally:
        await store.close()


def _measured(url: str, job: str, size: int) -> Usage:
    started = time.perf_counter()
    asyncio.run(_work(url, job, size))
    seconds = time.perf_counter() - started
    # Unlike `ru_maxrss`, this peak is not inherited from the parent process.
    peak_kib = Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0]
    return Usage(seconds, int(peak_kib) / 1024)


@benchmark(quick={"rows": 2_000, "repetitions": 1})
@click.option("--rows", type=options.COUNT, default=100_000, help="The rows of each batch.")
@options.repetitions(default=3)
def main(rows: int, repetitions: int) -> Results:
    """Compare two batches and write the rows that differ, or export both batches."""
    samples: dict[str, list[Usage]] = {"export": [], "compare": []}
    with tempfile.TemporaryDirectory(prefix="versions-") as folder, EmbeddedServer(folder) as url:
        asyncio.run(_fill(url, rows))
        for job in [*samples] * repetitions:
            with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
                samples[job].append(process.submit(_measured, url, job, rows).result())
    export, compare = (
        Usage(
            statistics.median(one.seconds for one in found),
            statistics.median(one.peak_mib for one in found),
        )
        for found in samples.values()
    )
    ratios = {
        "time": compare.seconds / export.seconds,
        "memory": compare.peak_mib / export.peak_mib,
    }
    lines = [
        ("export both", f"{export.seconds:.2f}", f"{export.peak_mib:.0f}"),
        ("compare", f"{compare.seconds:.2f}", f"{compare.peak_mib:.0f}"),
        ("ratio", *(f"{ratio:.2f}" for ratio in ratios.values())),
    ]
    print(table((f"2 x {rows:,} rows", "seconds", "peak MiB"), lines))
    shortfalls = [
        f"a comparison must need at most {_MAX_RATIO} times the {name} of the exports"
        for name, ratio in ratios.items()
        if ratio > _MAX_RATIO
    ]
    return Results({"samples": samples}, shortfalls)
