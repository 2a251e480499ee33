"""Tests of `Batch.run` on a deployment that is large enough for further drivers."""

import asyncio
import itertools
import os
import signal
import time
import uuid
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import ray

from agentraft_ray import Pipeline, Step, StepContext, wrap
from agentraft_ray.batch import Batch
from agentraft_ray.batch._running import partitions
from agentraft_ray.cluster import Cluster
from tests.system.ray.conftest import DEADLINE_S, named

pytestmark = pytest.mark.ray

ROWS, SLOTS = 1_100, 40
FIRST_REMOTE = 256  # The program runs its first block of rows itself.


async def double(ctx: StepContext) -> int:
    number, folder = ctx.task.inputs["number"], Path(ctx.task.inputs["folder"])
    started = time.time()
    (folder / f"{number}.started").touch()
    while number >= ctx.task.inputs["held_from"] and not (folder / "released").exists():
        await asyncio.sleep(0.05)
    with (folder / "ledger").open("a") as ledger:
        ledger.write(f"{number} {started} {time.time()}\n")
    return 2 * number


PIPELINE = Pipeline(
    [Step("double", double, needs_approval=lambda output: output == 2_000)], "twice"
)


@pytest.fixture(scope="module")
def large_cluster(nodes: Any, module_directory: Path) -> Iterator[Cluster]:
    settings = {"coordinators": partitions.DRIVERS, "workers": 1, "verifiers": 1}
    with named(name="partitions", directory=module_directory, **settings) as launched:
        yield launched


@pytest.fixture(autouse=True)
def split_early(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(partitions, "_MIN_ENDED_ROWS", 1)
    monkeypatch.setattr(partitions, "_MIN_SLOTS", SLOTS)


def batch_in(folder: Path, cluster: Cluster, held_from: int) -> Batch:
    rows = [{"number": n, "folder": str(folder), "held_from": held_from} for n in range(ROWS)]
    coordinator = wrap(f"{__name__}:PIPELINE", cluster=cluster)
    name = uuid.uuid4().hex
    return coordinator.batch(rows, name=name, id_column="number", goal="Go", max_concurrency=SLOTS)


def driver_pids() -> list[int]:
    actors = ray._private.state.actors(actor_state_name="ALIVE").values()
    return [actor["Pid"] for actor in actors if actor["ActorClassName"] == "BatchDriverActor"]


async def until_remote_rows_start(folder: Path) -> None:
    async with asyncio.timeout(DEADLINE_S):
        while len(list(folder.glob("*.started"))) <= FIRST_REMOTE:
            await asyncio.sleep(0.05)


def read_ledger(folder: Path) -> list[tuple[float, ...]]:
    return [
        tuple(map(float, line.split())) for line in (folder / "ledger").read_text().splitlines()
    ]


async def test_each_row_runs_once_although_a_driver_is_killed(
    large_cluster: Cluster, tmp_path: Path
) -> None:
    batch = batch_in(tmp_path, large_cluster, FIRST_REMOTE).aio
    running = asyncio.create_task(batch.run())
    await until_remote_rows_start(tmp_path)
    killed = driver_pids()
    for pid in killed:
        os.kill(pid, signal.SIGKILL)
    (tmp_path / "released").touch()
    status = await running

    assert killed
    assert (status.succeeded, status.waiting) == (ROWS - 1, 1)
    await batch.accept(ids=["1000"])
    await batch.run()
    table = await batch.to_arrow()
    assert table["output"].to_pylist() == [2 * number for number in range(ROWS)]
    ledger = read_ledger(tmp_path)
    assert Counter(number for number, _, _ in ledger) == dict.fromkeys(range(ROWS), 1)
    changes = sorted(change for _, start, end in ledger for change in ((start, 1), (end, -1)))
    assert max(itertools.accumulate(step for _, step in changes)) <= SLOTS


async def test_cancelled_run_suspends_the_rows_of_its_drivers(
    large_cluster: Cluster, tmp_path: Path
) -> None:
    batch = batch_in(tmp_path, large_cluster, FIRST_REMOTE).aio
    running = asyncio.create_task(batch.run())
    await until_remote_rows_start(tmp_path)
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running

    active = [stats.get("active", 0) for stats in large_cluster.stats().values()]
    assert not any(active)
    assert (await batch.status()).succeeded == len(read_ledger(tmp_path)) <= FIRST_REMOTE
