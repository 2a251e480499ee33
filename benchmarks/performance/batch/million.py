"""A large batch on two local Ray nodes, which loses a node and its driver, and is then reviewed."""

import contextlib
import os
import random
import signal
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import pyarrow as pa
import ray
import redis
from pyarrow import parquet
from ray._private.node import Node
from ray._private.parameter import RayParams

from agentraft_ray import RulesVerifier, wrap
from agentraft_ray.cluster import Cluster
from agentraft_ray.cluster._ray_session import on_loopback
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.drivers import Drivers, tree_cpu_s
from benchmarks.harness.processes import descendants, peak_rss_bytes
from benchmarks.harness.results import Results, keep_data_on_failure
from benchmarks.harness.terminal import progress_on, table
from benchmarks.performance.batch.work import HELD, PAID, PERIOD

_PIPELINE = "benchmarks.performance.batch.work:orders"
_MAX_DRIVER_MIB = 600
_MAX_STORE_MB = {"peak MB of the store's data": 300, "final MB of the store's data": 100}
_MAX_GROWTH = 1.2
_MIN_TIMED_ROWS = 100_000  # With fewer rows, a tenth is too short to judge.
_CONCURRENCY = 500  # By default, a batch with effects stays at 100.
_FILE_ROWS = 50_000
_NODE_CPUS, _WORKER_CPUS = 2, 1.5  # Each node has room for one worker.
_NODE_START_S = 180
_NODE_TENTH, _DRIVER_TENTH = 3, 5  # The tenths after which the node and the driver are killed.


def _write_input(directory: Path, rows: int, text_bytes: int) -> None:
    (directory / "in").mkdir()
    draw, ledger = random.Random(0).randbytes, str(directory / "ledger")
    for start in range(0, rows, _FILE_ROWS):
        ids = range(start, min(rows, start + _FILE_ROWS))
        records = [{"id": n, "text": draw(text_bytes // 2).hex(), "ledger": ledger} for n in ids]
        parquet.write_table(
            pa.Table.from_pylist(records), directory / "in" / f"{start:010}.parquet"
        )


@contextlib.contextmanager
def _second_node(cluster: Cluster) -> Iterator[None]:
    """Start a node and wait for its worker. On exit, kill all of its processes."""
    parameters = RayParams(
        gcs_address=ray.get_runtime_context().gcs_address,
        node_ip_address="127.0.0.1",
        num_cpus=_NODE_CPUS,
        include_log_monitor=False,
    )
    with on_loopback():  # `ray start` cannot add a node that listens only on this interface.
        [raylet] = Node(parameters, spawn_reaper=False).all_processes["raylet"]
    try:
        deadline = time.monotonic() + _NODE_START_S
        while {*descendants(raylet.process.pid)}.isdisjoint(_pids(cluster, "worker")):
            if time.monotonic() > deadline:
                raise RuntimeError("no worker has started on the second node")
            time.sleep(1)
        yield
    finally:
        for pid in [raylet.process.pid, *descendants(raylet.process.pid)]:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


def _pids(cluster: Cluster, role: str) -> list[int]:
    return [it["pid"] for name, it in cluster.stats().items() if f"/{role}" in name]


def _payments(directory: Path) -> Counter[int]:
    return Counter(map(int, (directory / "ledger").read_text().split()))


def _drive(phase: str, address: str, directory: Path, done: Any) -> None:
    """Decide the waiting rows, export the batch, or else run it."""
    with Cluster.connect(address) as cluster:
        coordinator = wrap(_PIPELINE, cluster=cluster, verifier=RulesVerifier())
        batch = coordinator.batch(
            directory / "in",
            name="orders",
            id_column="id",
            goal="Order",
            max_concurrency=_CONCURRENCY,
        )
        if phase == "decide":
            paid = _payments(directory)
            # The node may have been lost during an effect. The ledger shows whether it happened.
            for row in batch.rows(status="waiting", where=lambda row: bool(row.effects)):
                answer = "yes" if paid[int(str(row.id))] else "no"
                coordinator.connection.block_on(coordinator.answer(str(row.run_id), answer))
            if (accepted := batch.accept(by="reviewer")) != len(range(HELD, done.value, PERIOD)):
                raise RuntimeError(f"1 % of the rows must wait for review, got {accepted:,}")
        elif phase == "export":
            batch.export(directory / "out")
        else:
            batch.run(progress=lambda it: setattr(done, "value", it.done + it.waiting))


def _measure(cluster: Cluster, directory: Path, rows: int) -> Iterator[tuple[str, float]]:
    """Run all phases, and yield each figure as soon as it is known."""
    with contextlib.ExitStack() as stack:
        server: Any = stack.enter_context(redis.Redis.from_url(cluster.new_store().url))
        store_pid = server.info("server")["process_id"]
        node = stack.enter_context(contextlib.ExitStack())
        node.enter_context(_second_node(cluster))
        drivers = Drivers(rows, stack.enter_context(progress_on("rows")))
        stack.callback(drivers.close)
        arguments = ray.get_runtime_context().gcs_address, directory, drivers.done
        started = time.monotonic()
        drivers.start(_drive, "run", *arguments)
        for tenth in range(1, 11):
            before_s = tree_cpu_s(store_pid)
            drivers.wait(rows * tenth / 10)
            yield f"CPU s of tenth {tenth}", tree_cpu_s(store_pid) - before_s
            if tenth == _NODE_TENTH:
                node.close()
                node.enter_context(_second_node(cluster))
            elif tenth == _DRIVER_TENTH:
                drivers.start(_drive, "run", *arguments)
        drivers.wait()
        yield "seconds to run", time.monotonic() - started
        for phase in ("decide", "continue", "export"):
            started, before_s = time.monotonic(), tree_cpu_s(store_pid)
            drivers.start(_drive, phase, *arguments)
            drivers.wait()
            yield f"seconds to {phase}", time.monotonic() - started
            yield f"CPU s to {phase}", tree_cpu_s(store_pid) - before_s
        yield "peak MiB of a driver", drivers.peak_mib
        for role in ("coordinator", "worker"):
            yield f"peak MiB of a {role}", max(map(peak_rss_bytes, _pids(cluster, role))) / 2**20
        yield "peak MiB of the store", peak_rss_bytes(store_pid) / 2**20
        memory = server.info("memory")
        yield "peak MB of the store's data", memory["used_memory_peak"] / 1e6
        yield "final MB of the store's data", memory["used_memory"] / 1e6
        yield "store bytes per row", memory["used_memory"] / rows
    files = (directory / "archive").rglob("*")
    yield "archive bytes per row", sum(file.stat().st_size for file in files) / rows


def _violations(directory: Path, rows: int) -> dict[str, int]:
    """Compare the exported table and the ledger of effects with the input."""
    ids, wrong = Counter[int](), 0
    for path in (directory / "out").iterdir():
        for row in parquet.read_table(path).to_pylist():
            ids[row["id"]] += 1
            found = row["status"], row["number"], row["code"]
            wrong += found != ("succeeded", row["id"], row["text"][:12])
    paid, due = _payments(directory), Counter(range(PAID, rows, PERIOD))
    return {
        "missing rows": sum(number not in ids for number in range(rows)),
        "repeated rows": ids.total() - len(ids),
        "wrong rows": wrong,
        "missing effects": (due - paid).total(),
        "repeated effects": (paid - due).total(),
    }


def _run(directory: Path, rows: int, text_bytes: int) -> Results:
    _write_input(directory, rows, text_bytes)
    cluster = Cluster.launch(
        name=f"rows-{os.getpid()}",
        store="embedded",
        directory=directory / "store",
        archive=str(directory / "archive"),
        num_cpus=_NODE_CPUS,
        workers=2,
        worker_cpus=_WORKER_CPUS,
        log_to_driver=False,
    )
    figures = {}
    try:
        for name, value in _measure(cluster, directory, rows):
            figures[name] = value
            print(f"{name}: {value:,.0f}", flush=True)
    finally:
        cluster.shutdown()
    violations = _violations(directory, rows)
    print(table(("check", "count"), [(name, f"{count:,}") for name, count in violations.items()]))
    problems = [f"There are {count:,} {name}." for name, count in violations.items() if count]
    if figures["peak MiB of a driver"] > _MAX_DRIVER_MIB:
        problems.append(f"A driver exceeded {_MAX_DRIVER_MIB} MiB.")
    for name, limit_mb in _MAX_STORE_MB.items():
        if figures[name] > limit_mb * max(1, rows / 1_000_000):
            problems.append(f"The {name} exceeded {limit_mb} per million rows.")
    second, last = figures["CPU s of tenth 2"], figures["CPU s of tenth 10"]
    if rows >= _MIN_TIMED_ROWS and last > _MAX_GROWTH * second:
        problems.append(f"The last tenth cost {last / second:.2f} times the CPU of the second.")
    return Results({**figures, **violations}, problems)


@benchmark(quick={"rows": 20_000})
@click.option("--rows", type=click.IntRange(10_000), default=1_000_000, help="Rows of the batch.")
@click.option("--text-bytes", type=click.IntRange(2), default=1_000, help="Text in each row.")
@options.directory()
def main(rows: int, text_bytes: int, directory: Path) -> Results:
    """Check that no row or effect is lost or repeated, and measure CPU time and memory.

    The step is a plain function. 1 % of the rows have an effect, and 1 % wait for a human.
    """
    return keep_data_on_failure(lambda own: _run(own.absolute(), rows, text_bytes), directory)
