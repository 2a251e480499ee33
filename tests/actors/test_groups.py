"""Tests for the autoscaling of worker groups."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agentraft_ray import Step
from agentraft_ray.actors.rpc import names, ray_calls
from agentraft_ray.actors.rpc.peer import PeerLost
from agentraft_ray.cluster._autoscaler import Demand, Groups, GroupSize, Statistics, resize
from agentraft_ray.cluster._deployment import Deployment, coordinator_settings
from agentraft_ray.cluster._settings import settings_of
from agentraft_ray.errors import AgentRaftError, InvalidConfig

IDLE_S = 10.0


def test_resize_adds_worker_per_waiting_request_up_to_max() -> None:
    size = GroupSize(1, 1, 4)
    assert resize(size, Demand(2, 1), 0.0, IDLE_S).count == 3
    assert resize(size, Demand(99, 1), 0.0, IDLE_S).count == 4


def test_resize_shrinks_to_peak_usage_after_idle_period() -> None:
    size = GroupSize(4, 1, 4)
    for now_s, busy in ((0.0, 1), (3.0, 3), (9.9, 0)):
        size = resize(size, Demand(0, busy), now_s, IDLE_S)
        assert size.count == 4
    assert resize(size, Demand(0, 0), 10.0, IDLE_S).count == 3


def test_idle_period_restarts_when_all_workers_are_busy() -> None:
    size = resize(GroupSize(2, 1, 4), Demand(0, 1), 0.0, IDLE_S)
    size = resize(size, Demand(0, 2), 5.0, IDLE_S)
    size = resize(size, Demand(0, 1), 6.0, IDLE_S)
    assert resize(size, Demand(0, 1), 15.0, IDLE_S).count == 2
    assert resize(size, Demand(0, 1), 16.0, IDLE_S).count == 1


@given(st.lists(st.tuples(st.integers(0, 9), st.integers(0, 9), st.floats(0.0, 20.0)), max_size=50))
def test_resize_respects_bounds_and_keeps_busy_workers(
    samples: list[tuple[int, int, float]],
) -> None:
    size, now_s = GroupSize(2, 2, 5), 0.0
    for waiting, wanted, passed_s in samples:
        now_s += passed_s
        before, busy = size, min(wanted, size.count)
        size = resize(size, Demand(waiting, busy), now_s, IDLE_S)
        assert 2 <= size.count <= 5
        assert size.count >= min(before.count, busy)
        if waiting:
            assert size.count >= before.count


class FakeOperations:
    """A fake `ActorOperations` that records its calls.

    `work` holds the number of requests at each worker. New workers start only while `can_start` is
    True.
    """

    def __init__(self) -> None:
        self.running_workers: set[str] = set()
        self.work: dict[str, int] = {}
        self.waiting: dict[str, int] = {}
        self.published: dict[str, list[str]] = {}
        self.can_start = True
        self.refusals = 0  # The number of updates that raise an error.
        self.losses = 0  # The number of updates that a coordinator misses.

    async def start_worker(self, name: str, group: str) -> None:
        if self.can_start:
            self.running_workers.add(name)

    async def stop_actor(self, name: str) -> None:
        assert not self.work.get(name), "a worker was stopped while it had open requests"
        self.running_workers.discard(name)

    async def answers(self, name: str) -> bool:
        return name in self.running_workers

    async def statistics(self, name: str) -> Statistics | None:
        if "coordinator" in name:
            return {f"waiting:{group}": count for group, count in self.waiting.items()}
        return (
            {"running": self.work.get(name, 0), "queued": 0}
            if name in self.running_workers
            else None
        )

    async def publish_groups(self, groups: Mapping[str, list[str]]) -> bool:
        if self.refusals:
            self.refusals -= 1
            raise AgentRaftError("the store is unavailable")
        if self.losses:
            self.losses -= 1
            return False
        self.published = {group: list(workers) for group, workers in groups.items()}
        return True


class Clock:
    now_s = 0.0

    def __call__(self) -> float:
        return self.now_s


async def started(step: Step, workers: list[str]) -> None:
    return None


def groups_of(operations: FakeOperations, clock: Clock) -> Groups:
    return Groups(
        "d",
        ["plain"],
        ["d/coordinator/0", "d/coordinator/1"],
        operations,
        min_count=1,
        max_count=3,
        idle_s=IDLE_S,
        clock=clock,
    )


STEP = Step("train", lambda ctx: 1, num_gpus=1)
LARGE = Step("train more", lambda ctx: 1, num_gpus=8)


async def started_groups(operations: FakeOperations, clock: Clock) -> tuple[Groups, str]:
    groups = groups_of(operations, clock)
    await groups.make([Step("plain", lambda ctx: 1), STEP, STEP], started)
    [group] = set(groups.workers) - {""}
    assert operations.published == {"": ["plain"], group: sorted(operations.running_workers)}
    assert len(operations.running_workers) == 1
    return groups, group


async def test_workers_start_for_waiting_steps_of_unknown_pipeline() -> None:
    operations = FakeOperations()
    group = names.group_of(None, 1, None, None)
    groups = Groups(
        "d", ["plain"], ["d/coordinator/0"], operations, min_count=1, max_count=1, idle_s=IDLE_S
    )
    operations.waiting |= {group: 2, "": 5}
    await groups.check_once()
    assert operations.published == {"": ["plain"], group: ["d/worker/GPU=1/0"]}
    await groups.check_once()
    assert len(operations.running_workers) == 1


async def test_start_failure_is_raised_for_group_with_waiting_steps() -> None:
    operations, clock = FakeOperations(), Clock()
    groups = groups_of(operations, clock)
    operations.waiting[names.group_of(None, 1, None, None)], operations.can_start = 1, False
    await groups.check_once()

    async def refused(step: Step, workers: list[str]) -> None:
        raise InvalidConfig(f"no GPU for {workers}")

    with pytest.raises(InvalidConfig, match="no GPU for .*/0"):
        await groups.make([STEP], refused)
    operations.can_start = True
    await groups.make([STEP], started)
    assert operations.published == groups.workers
    assert len(operations.published) == 2


async def test_existing_groups_do_not_wait_for_starting_ones() -> None:
    operations, clock = FakeOperations(), Clock()
    groups, _ = await started_groups(operations, clock)
    may_start = asyncio.Event()

    async def slow(step: Step, workers: list[str]) -> None:
        await may_start.wait()

    large = asyncio.create_task(groups.make([LARGE], slow))
    await asyncio.sleep(0)
    async with asyncio.timeout(5):
        await groups.make([Step("plain", lambda ctx: 1), STEP], started)
    may_start.set()
    await large


async def test_group_grows_and_publishes_started_workers() -> None:
    operations, clock = FakeOperations(), Clock()
    groups, group = await started_groups(operations, clock)
    # Each of the two coordinators reports this number.
    operations.waiting[group], operations.can_start = 1, False
    await groups.check_once()
    await groups.check_once()
    assert operations.published[group] == sorted(operations.running_workers), (
        "a worker that has not started must not be published"
    )
    operations.can_start, operations.waiting[group] = True, 0
    operations.running_workers |= {operations.published[group][0][:-1] + number for number in "12"}
    await groups.check_once()
    assert len(operations.published[group]) == 3


async def test_group_shrinks_without_stopping_busy_workers() -> None:
    operations, clock = FakeOperations(), Clock()
    groups, group = await started_groups(operations, clock)
    operations.waiting[group] = 5
    await groups.check_once()
    operations.waiting[group] = 0
    await groups.check_once()
    first, _second, third = operations.published[group]
    operations.work[third] = 1  # The last worker is busy, and one worker is needed.
    await groups.check_once()
    clock.now_s = IDLE_S
    await groups.check_once()
    assert operations.published[group] == [first], "the busy worker must receive no new requests"
    await groups.check_once()
    assert operations.running_workers == {first, third}
    operations.work[third] = 0
    await groups.check_once()
    assert operations.running_workers == {first}


async def test_draining_worker_is_reused_when_demand_returns() -> None:
    operations, clock = FakeOperations(), Clock()
    groups, group = await started_groups(operations, clock)
    operations.waiting[group] = 1
    await groups.check_once()
    operations.waiting[group] = 0
    await groups.check_once()
    workers = operations.published[group]
    operations.work[workers[-1]] = 1  # This worker is busy, but one worker is enough.
    await groups.check_once()
    clock.now_s = IDLE_S
    await groups.check_once()
    assert operations.published[group] == workers[:1]
    operations.waiting[group] = 1
    await groups.check_once()
    assert workers[-1] in operations.published[group]
    operations.waiting[group] = 0
    await groups.check_once()
    assert set(operations.published[group]) == set(workers)


async def test_group_is_not_created_if_workers_fail_to_start() -> None:
    operations, clock = FakeOperations(), Clock()
    groups = groups_of(operations, clock)

    async def refused(step: Step, workers: list[str]) -> None:
        raise InvalidConfig("no GPU")

    with pytest.raises(InvalidConfig, match="no GPU"):
        await groups.make([STEP], refused)
    assert operations.running_workers == set()
    assert groups.workers == {"": ["plain"]}
    await groups.make([STEP], started)
    assert len(groups.workers) == 2


async def test_started_group_is_published_even_if_next_one_fails() -> None:
    operations, clock = FakeOperations(), Clock()
    groups = groups_of(operations, clock)

    async def refuse_large(step: Step, workers: list[str]) -> None:
        if step is LARGE:
            raise InvalidConfig("no GPU")

    with pytest.raises(InvalidConfig, match="no GPU"):
        await groups.make([STEP, LARGE], refuse_large)
    await groups.make([STEP], started)
    assert operations.published == groups.workers
    assert len(operations.published) == 2


@pytest.mark.parametrize("max_count", [1, 3])
async def test_update_is_retried_after_error(
    max_count: int,
) -> None:
    operations = FakeOperations()
    rounds = 0

    async def sleep(_: float) -> None:
        nonlocal rounds
        rounds += 1
        if rounds > 3:
            raise asyncio.CancelledError

    groups = Groups(
        "d",
        ["plain"],
        ["d/coordinator/0"],
        operations,
        min_count=1,
        max_count=max_count,
        idle_s=IDLE_S,
    )
    operations.refusals = 2
    with pytest.raises(AgentRaftError, match="the store is unavailable"):
        await groups.make([STEP], started)
    with (
        patch("agentraft_ray._util.periodic.asyncio", sleep=sleep),
        pytest.raises(asyncio.CancelledError),
    ):
        await groups.run()
    assert operations.published == groups.workers


async def test_update_is_retried_for_coordinator_that_missed_it() -> None:
    operations = FakeOperations()
    groups = groups_of(operations, Clock())
    operations.losses = 2
    await groups.make([STEP], started)
    await groups.check_once()
    assert operations.published == {}
    await groups.check_once()
    assert operations.published == groups.workers


async def test_update_reports_whether_all_coordinators_confirmed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lost = {"d/coordinator/1"}

    class Coordinator:
        def __init__(self, name: str) -> None:
            self.name = name

        async def call(self, method: str, *args: object) -> None:
            if self.name in lost:
                raise PeerLost("it is away", peer=self.name)

    monkeypatch.setattr(ray_calls, "RayPeer", Coordinator)
    settings = settings_of(
        name="d", coordinators=2, workers=1, colocate_control_plane=False, metrics=False
    )
    deployed = Deployment(settings, coordinator_settings(settings))
    assert not await deployed.publish_groups({})
    lost.clear()
    assert await deployed.publish_groups({})
