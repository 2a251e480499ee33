"""The bare loop beside which the throughput of a cluster stands: it does what it says, and its CPU accounting adds up."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from agentraft_ray.checkpoint.embedded import find_server
from benchmarks.processes import CpuMeter, cpu_s, ray_processes
from benchmarks.throughput.bare_loop import BATCH_MAX, BareCoordinator, BareWorker, bare_loop
from tests.lean_ray import lean_ray
from tests.store.servers import TestServer, running

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture
def server() -> Iterator[TestServer]:
    with running(find_server().path) as started:
        yield started


class _Handle:
    """Looks like a Ray handle to a plain worker, and notes the batches."""

    def __init__(self) -> None:
        self.batches: list[int] = []
        self.run = SimpleNamespace(remote=self._run)

    async def _run(self, places: list[Any]) -> Any:
        self.batches.append(len(places))
        await asyncio.sleep(0)
        return await BareWorker().run(places)


async def test_every_run_has_all_its_steps_in_order_in_the_log(server: TestServer) -> None:
    handles = [_Handle(), _Handle()]
    coordinator = BareCoordinator(handles, str(server.socket))
    assert await coordinator.seconds("p:", runs=600, steps=3, rounds=2) > 0
    with server.client() as client:
        logs = {key: client.lrange(key, 0, -1) for key in client.scan_iter("p:*", count=1_000)}
    assert len(logs) == 1_200
    assert all([json.loads(entry)["index"] for entry in log] == [0, 1, 2] for log in logs.values())
    assert max(handles[0].batches) == BATCH_MAX
    await coordinator.unlink("p:", 1_200)
    with server.client() as client:
        assert client.dbsize() == 0
    await coordinator._client.aclose()


async def test_a_refused_append_ends_the_measurement_instead_of_making_a_figure(server: TestServer) -> None:
    with server.client() as client:
        client.rpush("p:1", "somebody else's")
    coordinator = BareCoordinator([_Handle()], str(server.socket))
    with pytest.raises(ExceptionGroup) as raised:
        await coordinator.seconds("p:", runs=4, steps=2, rounds=1)
    assert "an append to p:1 was refused" in str(raised.value.exceptions[0])
    await coordinator._client.aclose()


def test_a_server_that_does_not_fsync_every_write_is_refused() -> None:
    with running(find_server().path, appendfsync="everysec") as server:
        loop = bare_loop(str(server.socket))
        with pytest.raises(ValueError, match="appendfsync everysec"):
            loop.__enter__()


def test_cpu_is_booked_by_role_and_a_process_that_ended_costs_nothing() -> None:
    meter = CpuMeter({"us": [os.getpid()], "gone": [2**22 + 1]})
    before = meter.read()
    while cpu_s(os.getpid()) - before[os.getpid()] < 0.05:
        sum(range(10_000))
    spent = meter.used(before, meter.read())
    assert spent["us"] >= 0.05
    assert spent["gone"] == 0.0
    assert ray_processes(os.getpid()) == set()


@pytest.mark.slow
@pytest.mark.drill
def test_a_cluster_is_measured_beside_the_loop(tmp_path: Path) -> None:
    figures = tmp_path / "figures.json"
    words = ["throughput", "--quick", "--runs-at-a-time", "8", "--directory", str(tmp_path / "data"), "--json", str(figures)]
    command = [sys.executable, "-m", "benchmarks", *words]
    env = os.environ | lean_ray("runtime_env_agent")  # the loop's actors have a runtime environment
    done = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True, timeout=240, check=False)
    assert done.returncode == 0, done.stderr
    assert max(len(line) for line in done.stdout.splitlines() if "figures:" not in line) <= 80
    found = json.loads(figures.read_text())
    (ours,), (bare,) = found["ours"]["8"], found["bare"]["8"]
    assert set(bare["cpu_us"]) == {"coordinator", "workers", "server", "driver", "rest of Ray"}
    assert ours["cpu_us"]["coordinators"] > 0
