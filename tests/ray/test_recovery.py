"""Processes die by kill -9 while runs are under way: everything finishes, right, and no committed
step runs again.
"""

from __future__ import annotations

import asyncio
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from agentraft_ray import EventType, RunResult, Task, wrap
from agentraft_ray.actors.rpc.names import shard_of
from agentraft_ray.actors.rpc.ray_calls import RayPeer
from agentraft_ray.cluster import Cluster
from agentraft_ray.cluster._deployment import RayActorFactory
from tests.ray.pipelines import AGENT, COUNT_20, FAN_OUT, QUICKSTART, executions

pytestmark = pytest.mark.ray

RUNS, STEPS, STEP_S = 20, 20, 0.05


@pytest.fixture(scope="module")
def hardy(nodes: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A deployment whose processes are killed; with a lease that ends while a test can wait for it."""
    import shutil
    import tempfile

    place = tempfile.mkdtemp(prefix="ark", dir="/tmp")
    with Cluster.launch(
        name="hardy",
        directory=place,
        workers=2,
        worker_cpus=0.25,
        verifiers=1,
        coordinators=2,
        lease_ttl_s=3.0,
        max_restarts=50,
    ) as found:
        yield found
    shutil.rmtree(place, ignore_errors=True)


class Mapping(threading.Thread):
    """Maps the counting pipeline over `runs` tasks in a thread of its own."""

    def __init__(self, cluster: Cluster, tally: Path, runs: int = RUNS) -> None:
        super().__init__(daemon=True)
        self.cluster = cluster
        self.tally = tally
        self.tasks = [Task("count", {"tally": str(tally), "seconds": STEP_S}) for _ in range(runs)]
        self.results: list[RunResult] = []
        self.start()

    def run(self) -> None:
        self.results.extend(self.cluster.map(COUNT_20, self.tasks))

    def wait_for_steps(self, count: int, timeout_s: float = 150.0) -> None:
        deadline = time.monotonic() + timeout_s
        while len(executions(self.tally)) < count:
            assert time.monotonic() < deadline, (
                f"{len(executions(self.tally))} steps in {timeout_s} s"
            )
            time.sleep(0.02)


def pid_of(cluster: Cluster, name: str) -> int:
    return int(cluster.stats()[f"{cluster.name}/{name}"]["pid"])


def commits(cluster: Cluster, tasks: list[Task]) -> dict[tuple[str, str], float]:
    """(run, step) -> when it was committed, from the logs; each of them is there once."""

    async def read() -> dict[tuple[str, str], float]:
        coordinator = wrap(COUNT_20, cluster=cluster)
        found: dict[tuple[str, str], float] = {}
        for task in tasks:
            async for event in coordinator.events(task.id):
                if event.type is EventType.STEP_COMMITTED:
                    assert (task.id, event.step_name) not in found, "a step was committed twice"
                    found[task.id, event.step_name] = event.at
        await coordinator.close()
        return found

    return asyncio.run(read())


def check(mapping: Mapping, struck_at: float, what: str) -> None:
    """Everything has come to its right end, nothing that was committed ran again; say how long it
    took to go on.

    The longest silence of one run says that best: runs that the killed process had nothing to do
    with go on as before.
    """
    mapping.join(150)
    assert not mapping.is_alive(), f"{len(mapping.results)} of {len(mapping.tasks)} runs have ended"
    assert [(one.success, one.output) for one in mapping.results] == [(True, {"n": STEPS})] * len(
        mapping.tasks
    ), mapping.results
    committed = commits(mapping.cluster, mapping.tasks)
    assert len(committed) == STEPS * len(mapping.tasks)
    ran = executions(mapping.tally)
    again = [one for one in ran if one.at > committed[one.run_id, one.step]]
    assert again == [], "steps ran after they had been committed"
    nexts = [
        min(
            (at for (run_id, _), at in committed.items() if run_id == task.id and at > struck_at),
            default=struck_at,
        )
        for task in mapping.tasks
    ]
    first, last = min(nexts) - struck_at, max(nexts) - struck_at
    print(
        f"\n{what}: runs went on after {first:.2f} to {last:.2f} s; {len(ran) - len(committed)} "
        "steps ran that were not committed"
    )


def connections_to(pid: int) -> int:
    """How many connections a process has accepted on its unix socket."""
    sockets = [line.split() for line in Path("/proc/net/unix").read_text().splitlines()]
    return sum(
        words[5] == "03" and "/agentraft-sockets-" in words[-1] and f"/{pid}-" in words[-1]
        for words in sockets
    )


def test_new_pipelines_reuse_worker_connections(hardy: Cluster) -> None:
    for retries in range(10):
        assert all(
            one.success for one in hardy.map(QUICKSTART, [Task("connections")], max_retries=retries)
        )
    # One for calls, one for requests.
    assert 1 <= connections_to(pid_of(hardy, "worker//0")) <= 2 * hardy.coordinators


def test_takeover_needs_no_worker_connection(hardy: Cluster) -> None:
    """A blocked worker accepts no connection, but must get this call. It is repeated every second
    while a coordinator is away.
    """
    pid = pid_of(hardy, "worker//0")

    async def disown() -> int:
        await RayPeer(f"{hardy.name}/worker//0").call("disown", "nobody", "")
        return connections_to(pid)

    before = connections_to(pid)
    assert asyncio.run(disown()) == before


def test_process_exit_wakes_the_supervisor(hardy: Cluster) -> None:
    async def kill_and_wait() -> None:
        factory, name = RayActorFactory(), f"{hardy.name}/worker//1"
        factory._handles[name] = None
        pong = await factory.ping(name)
        assert pong is not None
        waiting = asyncio.create_task(factory.wait_for_change(600.0))
        await factory.ping(name)  # the call that `wait_for_change` leaves open is sent meanwhile
        await factory.ping(name)
        assert not waiting.done()
        os.kill(pong.pid, signal.SIGKILL)
        await asyncio.wait_for(waiting, 120.0)

    asyncio.run(kill_and_wait())
    eventually(lambda: "hardy/worker//1" in hardy.stats())


@pytest.mark.parametrize("victim", ["coordinator/0", "worker//0", "verifier/0", "store", "breaker"])
def test_runs_outlive_the_kill_of(victim: str, hardy: Cluster, tmp_path: Path) -> None:
    pid = pid_of(hardy, victim)
    mapping = Mapping(hardy, tmp_path / "tally")
    mapping.wait_for_steps(RUNS * 4)
    struck_at = time.time()
    os.kill(pid, signal.SIGKILL)
    check(mapping, struck_at, victim)
    eventually(lambda: f"hardy/{victim}" in hardy.stats() and pid_of(hardy, victim) != pid)


def test_runs_outlive_the_kill_of_the_store_s_server(hardy: Cluster, tmp_path: Path) -> None:
    mapping = Mapping(hardy, tmp_path / "tally")
    mapping.wait_for_steps(RUNS * 4)
    pid = server_of(hardy)
    struck_at = time.time()
    os.kill(pid, signal.SIGKILL)
    check(mapping, struck_at, "server")
    assert server_of(hardy) != pid


def test_a_coordinator_that_slept_past_its_lease_finds_its_runs_taken(
    hardy: Cluster, tmp_path: Path
) -> None:
    pid = pid_of(hardy, "coordinator/0")
    mapping = Mapping(hardy, tmp_path / "tally")
    mapping.wait_for_steps(RUNS * 4)
    struck_at = time.time()
    os.kill(pid, signal.SIGSTOP)
    try:
        time.sleep(hardy_lease_s(hardy) * 2.5)  # the pause is what is tested
    finally:
        os.kill(pid, signal.SIGCONT)
    check(mapping, struck_at, "SIGSTOP of coordinator/0")


def hardy_lease_s(cluster: Cluster) -> float:
    return cluster._spec.limits.lease_ttl_s


def server_of(cluster: Cluster) -> int:
    """The pid of the server of its embedded store."""
    directory = str(cluster._spec.store.place).encode()
    found = []
    for file in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            line = file.read_bytes()
        except OSError:
            continue
        if b"server" in line.partition(b"\0")[0] and directory in line:
            found.append(int(file.parent.name))
    assert len(found) == 1, found
    return found[0]


def eventually(holds: Callable[[], bool], timeout_s: float = 150.0) -> None:
    deadline = time.monotonic() + timeout_s
    while not holds():
        assert time.monotonic() < deadline, "it never came to be"
        time.sleep(0.05)


def test_an_agent_whose_worker_and_coordinator_are_killed_repeats_no_call(
    hardy: Cluster, tmp_path: Path
) -> None:
    tally = tmp_path / "calls"
    task = Task("find out", {"tally": str(tally)})

    def kill() -> None:
        for number in (1, 2):
            held = Path(f"{tally}.{number}")
            eventually(held.exists)
            os.kill(
                int(held.read_text())
                if number == 1
                else pid_of(hardy, f"coordinator/{shard_of(task.id, 2)}"),
                signal.SIGKILL,
            )

    killer = threading.Thread(target=kill)
    killer.start()
    (result,) = hardy.map(AGENT, [task])
    killer.join()
    assert result.output == 5, result.error
    assert tally.read_text().split() == ["0", "1", "2", "3", "pay"]


def test_steps_that_run_other_pipelines_leave_their_workers_to_these(
    hardy: Cluster, tmp_path: Path
) -> None:
    tally = tmp_path / "leaves"
    results = list(
        hardy.map(
            FAN_OUT,
            [Task("fan out", {"tally": str(tally), "parent": number}) for number in range(3)],
        )
    )
    assert [result.output for result in results] == [6, 6, 6], [result.error for result in results]
    assert len(executions(tally)) == 12
