"""A large evaluation on local Ray and a durable store, which loses a worker and its driver."""

import asyncio
import contextlib
import os
import signal
import time
from pathlib import Path
from typing import Any

import click
import msgspec
import ray
from pyarrow import parquet

from agentraft_ray import RulesVerifier
from agentraft_ray.cluster import Cluster
from agentraft_ray.evaluation import evaluate
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.drivers import Drivers, tree_cpu_s
from benchmarks.harness.processes import peak_rss_bytes
from benchmarks.harness.results import Results, keep_data_on_failure
from benchmarks.harness.terminal import progress_on, table
from benchmarks.performance.trials.work import tasks

_TRIALS_PER_TASK = 50
_MAX_DRIVER_MIB = 500


class _Load(msgspec.Struct, frozen=True):
    tasks: int
    latency_s: float
    has_unverified_runs: bool


class _Summary(msgspec.Struct):
    """The last driver's account. `trials` is the number that its report has counted."""

    trials: int
    is_resumed: bool
    peak_mib: float


def _drive(address: str, load: _Load, directory: Path, done: Any) -> None:
    """Run or resume the evaluation, and write its reports and its table."""
    with Cluster.connect(address) as cluster:
        report = asyncio.run(
            evaluate(
                "benchmarks.performance.trials.work:one_step",
                tasks(load.tasks, latency_s=load.latency_s),
                unverified=load.has_unverified_runs,
                repeats=10,
                max_trials=_TRIALS_PER_TASK,
                verifier=RulesVerifier(),
                name="million",
                cluster=cluster,
                on_progress=lambda status: setattr(done, "value", status.done),
            )
        )
    (directory / "report.txt").write_text(str(report))
    for name in ("report.html", "report.json", "trials.parquet"):
        report.save(directory / name)
    summary = _Summary(
        sum(sum(found.counts.values()) for found in report.summary.verified.values()),
        any("were reused" in warning for warning in report.evaluation.warnings),
        peak_rss_bytes() / 2**20,
    )
    (directory / "summary.json").write_bytes(msgspec.json.encode(summary))


def _run(directory: Path, load: _Load, *, kills: bool) -> Results:
    count = load.tasks
    cluster = Cluster.launch(
        name=f"trials-{os.getpid()}",
        store="embedded",
        directory=directory / "store",
        log_to_driver=False,
    )
    with contextlib.ExitStack() as stack:
        stack.callback(cluster.shutdown)
        drivers = Drivers(count, stack.enter_context(progress_on("tasks")))
        stack.callback(drivers.close)
        arguments = ray.get_runtime_context().gcs_address, load, directory, drivers.done
        started, idle_s = time.monotonic(), tree_cpu_s()
        drivers.start(_drive, *arguments)
        if kills:
            drivers.wait(count / 4)
            worker = next(it["pid"] for name, it in cluster.stats().items() if "/worker/" in name)
            os.kill(worker, signal.SIGKILL)
            drivers.wait(count / 2)
            drivers.start(_drive, *arguments)
        drivers.wait()
        seconds, used_s = time.monotonic() - started, tree_cpu_s() - idle_s
    summary = msgspec.json.decode((directory / "summary.json").read_bytes(), type=_Summary)
    figures = _counted(directory / "trials.parquet", count) | {
        "trials in the report": summary.trials,
        "trials per second": summary.trials / seconds,
        "trials per CPU second": summary.trials / used_s,
        "peak MiB of the driver": max(drivers.peak_mib, summary.peak_mib),
    }
    print(table(("figure", "value"), [(name, f"{value:,.0f}") for name, value in figures.items()]))
    problems = {
        "Trials are missing or counted twice.": figures["missing"]
        or figures["duplicates"]
        or summary.trials != count * _TRIALS_PER_TASK,
        f"The driver exceeded {_MAX_DRIVER_MIB} MiB.": max(drivers.peak_mib, summary.peak_mib)
        > _MAX_DRIVER_MIB,
        "The second driver did not resume the evaluation.": kills and not summary.is_resumed,
    }
    return Results(figures, [problem for problem, occurs in problems.items() if occurs])


def _counted(path: Path, count: int) -> dict[str, float]:
    rows = parquet.read_table(path, columns=["id", "task_id"])
    groups = rows.group_by("task_id").aggregate([("id", "count_distinct")]).to_pydict()
    found = dict(zip(groups["task_id"], groups["id_count_distinct"], strict=True))
    return {
        "trials in the table": len(rows),
        "missing": sum(max(0, _TRIALS_PER_TASK - found.get(task.id, 0)) for task in tasks(count)),
        "duplicates": len(rows) - sum(found.values()),
    }


@benchmark(quick={"trials": 6_000})
@click.option("--trials", type=click.IntRange(1_000), default=1_000_000, help="One-step trials.")
@click.option("--latency", type=click.FloatRange(0), default=0.0, help="Seconds per model call.")
@click.option("--kill/--no-kill", default=True, help="Kill a worker, and then the driver.")
@click.option("--unverified/--no-unverified", default=True, help="Make the unverified runs.")
@options.directory()
def main(trials: int, latency: float, directory: Path, *, kill: bool, unverified: bool) -> Results:
    """Check that no trial is lost or repeated, and measure the driver's peak memory."""
    load = _Load(trials // _TRIALS_PER_TASK, latency, unverified)
    return keep_data_on_failure(lambda own: _run(own, load, kills=kill), directory)
