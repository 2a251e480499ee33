"""The elapsed time of `map_dataset` and of `run` if a few rows are slow.

Run as a program, this module is the probe of one version of the library.
"""

import asyncio
import logging
import tempfile
import time
from pathlib import Path
from statistics import median

import click
import msgspec
import pyarrow as pa
import pyarrow.parquet as pq
import ray.data

from agentraft_ray import Coordinator, RulesVerifier, Step, StepContext, wrap
from agentraft_ray.cluster import Cluster
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.probes import ProbeProgram, serve_measurements, started_probes
from benchmarks.harness.results import Results
from benchmarks.harness.rounds import in_rounds
from benchmarks.harness.terminal import table

_THIS = "this checkout"
_SLOTS, _REPLY_S, _SLOW_EVERY = 30, 0.1, 250
_MAX_RATIO = 1.3


class _Request(msgspec.Struct):
    rows: int
    slow_s: float


class Elapsed(msgspec.Struct):
    """The seconds from the start of the first row until the table is written."""

    run_s: float
    map_dataset_s: float


@benchmark(quick={"rows": 500, "slow_s": 10.0})
@click.option("--rows", type=options.COUNT, default=3_000, help="Rows of each batch.")
@click.option("--slow-s", default=60.0, help="The duration of a slow row, in seconds.")
@options.repetitions(default=1)
@options.against()
def main(rows: int, slow_s: float, repetitions: int, against: str | None) -> Results:
    """Time a batch with 30 slots and rows of 0.1 s, of which one in 250 is slow."""
    versions = {_THIS: None} | ({against: against} if against else {})
    samples: dict[str, list[Elapsed]] = {name: [] for name in versions}
    for name in in_rounds(versions, repetitions):
        with started_probes({name: ProbeProgram(__name__, version=versions[name])}) as probes:
            samples[name].append(probes[name].measure(_Request(rows, slow_s), Elapsed))
    lines, ratios = [], {}
    for name, found in samples.items():
        run_s = median(sample.run_s for sample in found)
        map_dataset_s = median(sample.map_dataset_s for sample in found)
        ratios[name] = map_dataset_s / run_s
        lines.append((name, f"{run_s:.0f} s", f"{map_dataset_s:.0f} s", f"{ratios[name]:.2f}"))
    print(table(("", "run", "map_dataset", "ratio"), lines))
    is_met = ratios[_THIS] <= _MAX_RATIO
    return Results({"samples": samples}, [] if is_met else [f"The ratio exceeds {_MAX_RATIO}."])


async def _reply(ctx: StepContext) -> float:
    """Wait as long as the row says, and return the time of its start."""
    started_at = time.time()
    await asyncio.sleep(ctx.task.inputs["reply_s"])
    return started_at


def _elapsed_s(output: Path, rows: int) -> float:
    ended_at, results = time.time(), pq.read_table(output).to_pydict()
    if sorted(results["id"]) != list(range(rows)) or set(results["status"]) != {"succeeded"}:
        raise RuntimeError(f"{output} must have one successful result for each row.")
    return float(ended_at - min(results["output"]))


def _measure(coordinator: Coordinator, folder: Path, request: _Request) -> Elapsed:
    ids, source = range(request.rows), str(folder / "in.parquet")
    replies_s = [request.slow_s if at % _SLOW_EVERY == 0 else _REPLY_S for at in ids]
    pq.write_table(pa.table({"id": ids, "reply_s": replies_s}), source)

    batch = coordinator.batch(source, name="run", id_column="id", max_concurrency=_SLOTS)
    batch.run(output=folder / "run.parquet")
    run_s = _elapsed_s(folder / "run.parquet", request.rows)

    batch = coordinator.batch(name="map", id_column="id", max_concurrency=_SLOTS)
    batch.map_dataset(ray.data.read_parquet(source)).write_parquet(str(folder / "map"))
    return Elapsed(run_s, _elapsed_s(folder / "map", request.rows))


def _on_new_cluster(request: _Request) -> Elapsed:
    logging.getLogger("ray.data").setLevel(logging.WARNING)  # Its progress would bury the table.
    with (
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder,
        Cluster.launch(directory=Path(folder, "store"), log_to_driver=False) as cluster,
        wrap(Step("reply", _reply), cluster=cluster, verifier=RulesVerifier()) as coordinator,
    ):
        return _measure(coordinator, Path(folder), request)


if __name__ == "__main__":
    asyncio.run(serve_measurements(_Request, lambda it: asyncio.to_thread(_on_new_cluster, it)))
