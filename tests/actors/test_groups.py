"""Groups of workers grow while steps wait for one and shrink when these were not needed: the rule,
and how it is carried out.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agentraft_ray import Step
from agentraft_ray.actors.rpc import names, ray_calls
from agentraft_ray.actors.rpc.peer import PeerLost
from agentraft_ray.cluster._autoscaler import Demand, Figures, Groups, GroupSize, resize
from agentraft_ray.cluster._deployment import Deployment, coordinator_settings
from agentraft_ray.cluster._settings import settings_of
from agentraft_ray.errors import AgentRaftError, InvalidConfig

IDLE_S = 10.0


def test_one_worker_more_for_each_request_that_waits_up_to_the_most() -> None:
    size = GroupSize(1, 1, 4)
    assert resize(size, Demand(2, 1), 0.0, IDLE_S).count == 3
    assert resize(size, Demand(99, 1), 0.0, IDLE_S).count == 4


def test_what_was_not_needed_for_a_while_goes_and_what_was_needed_once_meanwhile_stays() -> None:
    size = GroupSize(4, 1, 4)
    for now_s, busy in ((0.0, 1), (3.0, 3), (9.9, 0)):
        size = resize(size, Demand(0, busy), now_s, IDLE_S)
        assert size.count == 4
    assert resize(size, Demand(0, 0), 10.0, IDLE_S).count == 3


def test_the_wait_begins_anew_when_all_had_work() -> None:
    size = resize(GroupSize(2, 1, 4), Demand(0, 1), 0.0, IDLE_S)
    size = resize(size, Demand(0, 2), 5.0, IDLE_S)
    size = resize(size, Demand(0, 1), 6.0, IDLE_S)
    assert resize(size, Demand(0, 1), 15.0, IDLE_S).count == 2
    assert resize(size, Demand(0, 1), 16.0, IDLE_S).count == 1


@given(st.lists(st.tuples(st.integers(0, 9), st.integers(0, 9), st.floats(0.0, 20.0)), max_size=50))
def test_it_never_leaves_its_bounds_and_never_ends_what_is_busy(
    looks: list[tuple[int, int, float]],
) -> None:
    size, now_s = GroupSize(2, 2, 5), 0.0
    for waiting, wanted, passed_s in looks:
        now_s += passed_s
        before, busy = size, min(wanted, size.count)
        size = resize(size, Demand(waiting, busy), now_s, IDLE_S)
        assert 2 <= size.count <= 5
        assert size.count >= min(before.count, busy)
        if waiting:
            assert size.count >= before.count


class Office:
    """Operations that record their calls. `work` = requests at a worker; started workers come when
    `comes` says so.
    """

    def __init__(self) -> None:
        self.there: set[str] = set()
        self.work: dict[str, int] = {}
        self.waiting: dict[str, int] = {}
        self.told: dict[str, list[str]] = {}
        self.comes = True
        self.refusals = 0  # so many times coordinators cannot be reached
        self.losses = 0  # so many times one of them does not hear it

    async def start_worker(self, name: str, group: str) -> None:
        if self.comes:
            self.there.add(name)

    async def stop_actor(self, name: str) -> None:
        assert not self.work.get(name), "it had work"
        self.there.discard(name)

    async def answers(self, name: str) -> bool:
        return name in self.there

    async def figures(self, name: str) -> Figures | None:
        if "coordinator" in name:
            return {f"waiting:{group}": count for group, count in self.waiting.items()}
        return {"running": self.work.get(name, 0), "queued": 0} if name in self.there else None

    async def tell(self, groups: Mapping[str, list[str]]) -> bool:
        if self.refusals:
            self.refusals -= 1
            raise AgentRaftError("the store is away")
        if self.losses:
            self.losses -= 1
            return False
        self.told = {group: list(workers) for group, workers in groups.items()}
        return True


class Clock:
    now_s = 0.0

    def __call__(self) -> float:
        return self.now_s


async def started(step: Step, workers: list[str]) -> None:
    return None


def groups_of(office: Office, clock: Clock) -> Groups:
    return Groups(
        "d",
        ["plain"],
        ["d/coordinator/0", "d/coordinator/1"],
        office,
        count_min=1,
        max_count=3,
        idle_s=IDLE_S,
        clock=clock,
    )


STEP = Step("train", lambda ctx: 1, num_gpus=1)
LARGE = Step("train more", lambda ctx: 1, num_gpus=8)


async def made(office: Office, clock: Clock) -> tuple[Groups, str]:
    groups = groups_of(office, clock)
    await groups.make([Step("plain", lambda ctx: 1), STEP, STEP], started)
    [group] = set(groups.workers) - {""}
    assert office.told == {"": ["plain"], group: sorted(office.there)}
    assert len(office.there) == 1
    return groups, group


async def test_workers_are_started_for_steps_that_wait_though_no_program_has_wrapped_their_pipeline() -> (
    None
):
    office = Office()
    group = names.group_of(None, 1, None, None)
    groups = Groups(
        "d", ["plain"], ["d/coordinator/0"], office, count_min=1, max_count=1, idle_s=IDLE_S
    )
    office.waiting |= {group: 2, "": 5}
    await groups.look()
    assert office.told == {"": ["plain"], group: ["d/worker/GPU=1/0"]}
    await groups.look()
    assert len(office.there) == 1


async def test_who_wraps_a_pipeline_hears_that_workers_which_steps_wait_for_already_cannot_start() -> (
    None
):
    office, clock = Office(), Clock()
    groups = groups_of(office, clock)
    office.waiting[names.group_of(None, 1, None, None)], office.comes = 1, False
    await groups.look()

    async def refused(step: Step, workers: list[str]) -> None:
        raise InvalidConfig(f"no GPU for {workers}")

    with pytest.raises(InvalidConfig, match="no GPU for .*/0"):
        await groups.make([STEP], refused)
    office.comes = True
    await groups.make([STEP], started)
    assert office.told == groups.workers
    assert len(office.told) == 2


async def test_who_needs_no_new_workers_does_not_wait_for_those_of_others() -> None:
    office, clock = Office(), Clock()
    groups, _ = await made(office, clock)
    may_start = asyncio.Event()

    async def slow(step: Step, workers: list[str]) -> None:
        await may_start.wait()

    large = asyncio.create_task(groups.make([LARGE], slow))
    await asyncio.sleep(0)
    async with asyncio.timeout(5):
        await groups.make([Step("plain", lambda ctx: 1), STEP], started)
    may_start.set()
    await large


async def test_a_group_grows_while_steps_wait_and_coordinators_hear_of_workers_that_have_come() -> (
    None
):
    office, clock = Office(), Clock()
    groups, group = await made(office, clock)
    office.waiting[group], office.comes = 1, False  # at each of two coordinators
    await groups.look()
    await groups.look()
    assert office.told[group] == sorted(office.there), (
        "nobody has come yet, and no more are asked for"
    )
    office.comes, office.waiting[group] = True, 0
    office.there |= {office.told[group][0][:-1] + number for number in "12"}
    await groups.look()
    assert len(office.told[group]) == 3


async def test_it_shrinks_when_nobody_needs_it_but_nothing_that_runs_is_ended() -> None:
    office, clock = Office(), Clock()
    groups, group = await made(office, clock)
    office.waiting[group] = 5
    await groups.look()
    office.waiting[group] = 0
    await groups.look()
    first, _second, third = office.told[group]
    office.work[third] = 1  # the last one of the list is busy, and one is needed
    await groups.look()
    clock.now_s = IDLE_S
    await groups.look()
    assert office.told[group] == [first], "the busy one gets nothing new"
    await groups.look()
    assert office.there == {first, third}
    office.work[third] = 0
    await groups.look()
    assert office.there == {first}


async def test_one_that_is_leaving_comes_back_when_it_is_needed() -> None:
    office, clock = Office(), Clock()
    groups, group = await made(office, clock)
    office.waiting[group] = 1
    await groups.look()
    office.waiting[group] = 0
    await groups.look()
    workers = office.told[group]
    office.work[workers[-1]] = 1  # it is busy, but one worker is enough
    await groups.look()
    clock.now_s = IDLE_S
    await groups.look()
    assert office.told[group] == workers[:1]
    office.waiting[group] = 1
    await groups.look()
    assert workers[-1] in office.told[group]
    office.waiting[group] = 0
    await groups.look()
    assert set(office.told[group]) == set(workers)


async def test_a_group_that_does_not_start_is_not_made() -> None:
    office, clock = Office(), Clock()
    groups = groups_of(office, clock)

    async def refused(step: Step, workers: list[str]) -> None:
        raise InvalidConfig("no GPU")

    with pytest.raises(InvalidConfig, match="no GPU"):
        await groups.make([STEP], refused)
    assert office.there == set()
    assert groups.workers == {"": ["plain"]}
    await groups.make([STEP], started)
    assert len(groups.workers) == 2


async def test_a_group_that_has_started_is_made_known_though_the_next_one_does_not_start() -> None:
    office, clock = Office(), Clock()
    groups = groups_of(office, clock)

    async def refuse_large(step: Step, workers: list[str]) -> None:
        if step is LARGE:
            raise InvalidConfig("no GPU")

    with pytest.raises(InvalidConfig, match="no GPU"):
        await groups.make([STEP, LARGE], refuse_large)
    await groups.make([STEP], started)
    assert office.told == groups.workers
    assert len(office.told) == 2


@pytest.mark.parametrize("max_count", [1, 3])
async def test_coordinators_that_could_not_be_reached_are_notified_in_the_next_round(
    max_count: int,
) -> None:
    office = Office()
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
        office,
        count_min=1,
        max_count=max_count,
        idle_s=IDLE_S,
        sleep=sleep,
    )
    office.refusals = 2
    with pytest.raises(AgentRaftError, match="the store is away"):
        await groups.make([STEP], started)
    with pytest.raises(asyncio.CancelledError):
        await groups.run()
    assert office.told == groups.workers


async def test_a_coordinator_that_did_not_hear_is_notified_in_the_next_round() -> None:
    office = Office()
    groups = groups_of(office, Clock())
    office.losses = 2
    await groups.make([STEP], started)
    await groups.look()
    assert office.told == {}
    await groups.look()
    assert office.told == groups.workers


async def test_whether_all_coordinators_have_heard_is_known(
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
    assert not await deployed.tell({})
    lost.clear()
    assert await deployed.tell({})
