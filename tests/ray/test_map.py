"""Many tasks at a time: order of results, progress, bad tasks among good ones, tasks made on the
way, loops left early.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

from agentraft_ray import Pipeline, Step, StepContext, Task, VerificationResult, wrap
from agentraft_ray.cluster import Cluster, Progress
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.verifier import CallableVerifier
from tests.ray.pipelines import QUICKSTART

pytestmark = pytest.mark.ray


def test_map_gives_every_result_once_with_its_progress(cluster: Cluster) -> None:
    tasks = [Task(f"task {number}") for number in range(300)]
    told: list[Progress] = []
    results = list(cluster.map(QUICKSTART, tasks, progress=told.append))
    assert sorted(result.task_id for result in results) == sorted(task.id for task in tasks)
    assert all(result.success for result in results)
    last = told[-1]
    assert (last.done, last.failed, last.under_way, last.total, last.steps) == (300, 0, 0, 300, 900)


async def test_map_is_an_async_loop_as_well(cluster: Cluster) -> None:
    async def tasks() -> AsyncIterator[Task]:
        for number in range(40):
            yield Task(f"task {number}")

    outputs = [
        result.output async for result in cluster.map(QUICKSTART, tasks(), max_concurrency=7)
    ]
    assert len(outputs) == 40
    assert [
        result.success async for result in cluster.map(QUICKSTART, [Task("one"), Task("two")])
    ] == [True, True]
    with pytest.raises(InvalidConfig, match="async for"):
        list(cluster.map(QUICKSTART, tasks()))


def test_a_bad_task_is_a_result_and_holds_up_no_other(cluster: Cluster) -> None:
    twice = Task("twice")
    tasks = [
        Task("good"),
        Task("not data", {"what": object()}),
        Task("no id", id="a b\n"),
        twice,
        Task("another with its id", id=twice.id),
        twice,
        Task("good as well"),
    ]
    results = list(cluster.map(QUICKSTART, tasks))
    assert len(results) == len(tasks)
    failed = {result.error_kind for result in results if not result.success}
    assert sum(result.success for result in results) == 4, [
        (result.task_id, result.error) for result in results
    ]
    assert len(failed) == 3, failed


def test_tasks_are_taken_as_others_end(cluster: Cluster) -> None:
    made = 0

    def tasks() -> Iterator[Task]:
        nonlocal made
        for number in range(30):
            made += 1
            yield Task(f"task {number}")

    seen = 0
    for _ in cluster.map(QUICKSTART, tasks(), max_concurrency=5):
        seen += 1
        assert made <= seen + 5
    assert (seen, made) == (30, 30)


def test_a_loop_left_early_leaves_runs_that_go_on_and_can_be_mapped_again(cluster: Cluster) -> None:
    tasks = [Task(f"task {number}") for number in range(50)]
    first = next(iter(cluster.map(QUICKSTART, tasks)))
    assert first.success
    again = list(cluster.map(QUICKSTART, tasks))
    assert sorted(result.task_id for result in again) == sorted(task.id for task in tasks)
    assert all(result.success for result in again)


def test_a_generator_that_raises_raises_in_the_loop(cluster: Cluster) -> None:
    def tasks() -> Iterator[Task]:
        yield Task("one")
        raise LookupError("no more")

    with pytest.raises(LookupError, match="no more"):
        list(cluster.map(QUICKSTART, tasks()))
    assert list(cluster.map(QUICKSTART, [])) == []


# --- runs that wait for people ---


def pay(ctx: StepContext) -> int:
    """The amount; one that names a file waits until that is there."""
    wanted = ctx.task.inputs.get("after")
    while wanted and not Path(wanted).exists():
        time.sleep(0.02)
    return int(ctx.task.inputs["eur"])


def judge(request: Any) -> Any:
    return VerificationResult.abstain("a person decides") if request.output > 1_000 else True


def payments(name: str) -> dict[str, Any]:
    return {
        "pipeline": Pipeline([Step("pay", pay)], name=name),
        "verifier": CallableVerifier(judge),
    }


def invoices(name: str, *amounts: int, **inputs: str) -> list[Task]:
    return [Task("Pay it", {"eur": eur, **inputs}, id=f"{name}-{eur}") for eur in amounts]


def test_a_batch_ends_when_all_that_is_left_waits_for_people(cluster: Cluster) -> None:
    told: list[Progress] = []
    tasks = invoices("left", 2_000, 10, 3_000, 20)
    results = list(
        cluster.map(**payments("left"), tasks=tasks, max_concurrency=1, progress=told.append)
    )
    assert [result.status for result in results] == [
        "succeeded",
        "succeeded",
        "waiting",
        "waiting",
    ], "who waits comes last and keeps no room"
    assert all(result.waiting_for[0].startswith("approval:pay") for result in results[2:])
    last = told[-1]
    assert (last.done, last.failed, last.waiting, last.under_way, last.total) == (2, 0, 2, 0, 4)


async def test_what_is_decided_while_the_batch_goes_on_comes_with_its_end(
    cluster: Cluster, tmp_path: Path
) -> None:
    coordinator = wrap(**payments("decided"), cluster=cluster)
    go = tmp_path / "go"
    tasks = [*invoices("decided", 2_000, 3_000), *invoices("decided", 10, after=str(go))]
    told: list[Progress] = []

    def decide(progress: Progress) -> None:
        if progress.waiting == 2 and not told:
            told.append(progress)
            cluster.handle("decided-2000").approve("pay", by="ann")
            go.touch()

    found = {
        result.run_id: result.status
        async for result in cluster.map(coordinator, tasks, progress=decide)
    }
    assert found == {
        "decided-2000": "succeeded",
        "decided-10": "succeeded",
        "decided-3000": "waiting",
    }
    assert told[0].under_way == 1
