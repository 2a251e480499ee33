"""Measurements of batch jobs. Each launches its own cluster with default settings."""

import contextlib
import os
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, cast

import msgspec
import pyarrow as pa
import pyarrow.parquet as pq
import ray.data
import redis

from agentraft_ray import Coordinator, RulesVerifier, wrap
from agentraft_ray.batch import Batch
from agentraft_ray.checkpoint import RedisCheckpointStore
from agentraft_ray.cluster import Cluster
from agentraft_ray.cluster._ray_data import BLOCKS_PER_ACTOR, in_blocks
from benchmarks.harness.processes import CpuMeter, peak_rss_bytes
from benchmarks.harness.rounds import in_rounds
from benchmarks.performance.batch.work import STEP_S, STEPS, PlainStage

__all__ = ["OURS", "PLAIN", "Memory", "Timing", "measure_memory", "measure_timings"]

PLAIN, OURS = "Ray Data alone", "AgentRaft"
_FILE_ROWS = 5_000
_TEXT = "My parcel has not arrived, and I would like to know where it is. " * 3


class Memory(msgspec.Struct):
    """The peak resident bytes during one job, and the CPU time of all its processes."""

    rows: int
    seconds: float
    driver: int
    coordinator: int
    worker: int
    store: int
    cpu_s: float


class Timing(msgspec.Struct):
    """One job from Parquet to Parquet.

    Attributes:
        busy_s: The time from the start of the first call to the end of the last one. It leaves out
            the start of Ray Data's processes, which makes any two systems look more alike.
        repeated: The number of calls beyond three for each row.
    """

    system: str
    is_killed: bool
    rows: int
    seconds: float
    busy_s: float
    repeated: int


@contextlib.contextmanager
def _cluster() -> Iterator[tuple[Cluster, Path]]:
    with (
        tempfile.TemporaryDirectory(prefix="arb") as root,
        Cluster.launch(directory=Path(root) / "store") as cluster,
    ):
        context = ray.data.DataContext.get_current()
        context.enable_progress_bars = context.print_on_execution_start = False
        yield cluster, Path(root)


def _write_input(folder: Path, rows: int, *, kills_at: int = -1) -> str:
    (folder / "in").mkdir(parents=True)
    for start in range(0, rows, _FILE_ROWS):
        ids = range(start, min(rows, start + _FILE_ROWS))
        records = [
            {"id": row, "text": _TEXT, "calls": str(folder / "calls"), "kills": row == kills_at}
            for row in ids
        ]
        pq.write_table(pa.Table.from_pylist(records), folder / "in" / f"{start:09}.parquet")
    return str(folder / "in")


def _check_output(folder: Path, rows: int) -> None:
    table = pq.read_table(folder / "out", columns=["id", "output"])
    if len(table) != rows or len(table["id"].unique()) != rows or table["output"].null_count:
        raise RuntimeError(
            f"The job must return each of {rows} rows once, got {len(table)}, "
            f"{table['output'].null_count} without output."
        )


def _instant(cluster: Cluster) -> Coordinator:
    path = "benchmarks.performance.batch.work:instant"
    return wrap(path, cluster=cluster, verifier=RulesVerifier())


def _batch(coordinator: Coordinator, source: str | None, concurrency: int) -> Batch:
    return coordinator.batch(
        source, name="memory", id_column="id", goal="Answer", max_concurrency=concurrency
    )


def measure_memory(rows: int, concurrency: int, through: str) -> Memory:
    """Measure the peak memory of a one-step job from Parquet to Parquet.

    Call this in a new process, because it reads the peak of the current process.
    """
    with _cluster() as (cluster, folder):
        source, coordinator = _write_input(folder, rows), _instant(cluster)
        store = coordinator.client.store
        assert isinstance(store, RedisCheckpointStore)
        with redis.Redis.from_url(store.url) as client:
            server = cast("dict[str, Any]", client.info("server"))["process_id"]
        meter = CpuMeter({"known": [os.getpid(), server]}, rest="cluster")
        started, before = time.monotonic(), meter.read()
        batch = _batch(coordinator, None if through == "ray-data" else source, concurrency)
        if through == "ray-data":
            batch.map_dataset(ray.data.read_parquet(source)).write_parquet(str(folder / "out"))
        else:
            batch.run(output=folder / "out")
        stats = cluster.stats()

        def peak(role: str) -> int:
            return max(peak_rss_bytes(stats[name]["pid"]) for name in stats if f"/{role}" in name)

        found = Memory(
            rows,
            time.monotonic() - started,
            peak_rss_bytes(),
            peak("coordinator"),
            peak("worker"),
            peak_rss_bytes(server),
            sum(meter.used(before, meter.read()).values()),
        )
        _check_output(folder, rows)
        return found


def measure_timings(rows: int, concurrency: int, repetitions: int) -> list[Timing]:
    """Time AgentRaft and plain Ray Data alternately, then once each with a killed worker."""
    with _cluster() as (cluster, root):
        coordinator = wrap(
            "benchmarks.performance.batch.work:paid", cluster=cluster, verifier=RulesVerifier()
        )

        def ours(dataset: Any, name: str) -> Any:
            return coordinator.batch(
                name=name, id_column="id", goal="Answer", max_concurrency=concurrency
            ).map_dataset(dataset)

        def plain(dataset: Any, _: str) -> Any:
            pool = ray.data.ActorPoolStrategy(
                size=1, max_concurrent_calls_per_actor=BLOCKS_PER_ACTOR
            )
            options = {
                "batch_size": None,
                "batch_format": "pyarrow",
                "compute": pool,
                "num_cpus": 0,
            }
            return in_blocks(dataset, concurrency).map_batches(
                PlainStage, fn_constructor_args=(concurrency,), **options
            )

        stages = {PLAIN: plain, OURS: ours}
        for number, (system, stage) in enumerate(stages.items()):
            _timed(system, stage, root / f"warm-{number}", concurrency, is_killed=False)
        jobs = [(system, False) for system in in_rounds(stages, repetitions)]
        jobs += [(system, True) for system in stages]
        return [
            _timed(system, stages[system], root / f"job-{number}", rows, is_killed=kills)
            for number, (system, kills) in enumerate(jobs)
        ]


def _timed(
    system: str, stage: Callable[[Any, str], Any], folder: Path, rows: int, *, is_killed: bool
) -> Timing:
    source, started = (
        _write_input(folder, rows, kills_at=rows // 2 if is_killed else -1),
        time.monotonic(),
    )
    stage(ray.data.read_parquet(source), folder.name).write_parquet(str(folder / "out"))
    seconds = time.monotonic() - started
    _check_output(folder, rows)
    calls = [float(line.split()[0]) for line in (folder / "calls").read_text().splitlines()]
    return Timing(
        system,
        is_killed,
        rows,
        seconds,
        max(calls) + STEP_S - min(calls),
        len(calls) - rows * len(STEPS),
    )
