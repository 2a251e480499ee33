"""Tests of the supervisor's decisions, and of its loop with a virtual clock."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agentraft_ray.actors.rpc.messages import Pong
from agentraft_ray.actors.supervisor import (
    Child,
    ChildSpec,
    Create,
    Drain,
    HealthCheck,
    Kill,
    RestartHistory,
    Supervisor,
    SupervisorEvent,
    decide,
)
from agentraft_ray.errors import AgentRaftError, InvalidConfig

SPEC = ChildSpec(
    "w",
    "worker",
    max_restarts=2,
    period_s=60.0,
    unresponsive_timeout_s=10.0,
    startup_timeout_s=30.0,
    max_overdue_threads=4,
    drain_s=20.0,
)
ALIVE = Child(0.0, answered_at_s=100.0, incarnation="a")


def pong(incarnation: str = "a", lag_s: float = 0.0) -> Pong:
    return Pong(incarnation, 1, lag_s)


@pytest.mark.parametrize(
    ("child", "seen", "now_s", "expected"),
    [
        (ALIVE, HealthCheck(pong()), 101.0, ()),
        (ALIVE, HealthCheck(), 109.0, ()),
        (ALIVE, HealthCheck(), 110.0, (Kill("no response for 10 s", restart=True),)),
        (
            ALIVE,
            HealthCheck(pong(lag_s=11.0)),
            101.0,
            (Kill("its work loop has been blocked for 11 s", restart=True),),
        ),
        (ALIVE, HealthCheck(is_gone=True), 101.0, (Create("it had ended"),)),
        (ALIVE, HealthCheck(pong("b")), 101.0, ()),
        (ALIVE, HealthCheck(pong(), statistics={"overdue_threads": 4}), 101.0, ()),
        (
            ALIVE,
            HealthCheck(pong(), statistics={"overdue_threads": 5, "step_threads": 900}),
            101.0,
            (),
        ),
        (
            ALIVE,
            HealthCheck(pong(), statistics={"overdue_threads": 5}),
            101.0,
            (Drain("5 threads are still running after their timeout"),),
        ),
        (Child(0.0), HealthCheck(), 29.0, ()),
        (Child(0.0), HealthCheck(), 30.0, (Kill("no response for 30 s", restart=True),)),
        (Child(0.0, stopped_until_s=50.0), HealthCheck(is_gone=True), 49.0, ()),
        (
            Child(0.0, stopped_until_s=50.0),
            HealthCheck(is_gone=True),
            50.0,
            (Create("its backoff has ended"),),
        ),
    ],
)
def test_health_check_result_leads_to_expected_supervisor_action(
    child: Child, seen: HealthCheck, now_s: float, expected: tuple[object, ...]
) -> None:
    assert decide(SPEC, child, seen, now_s)[1] == expected


def test_crash_loop_is_restarted_with_growing_backoff() -> None:
    child, now_s, waits = ALIVE, 100.0, []
    for _ in range(9):
        decisions: tuple[object, ...] = ()
        while decisions == ():
            now_s += 1.0
            child, decisions = decide(SPEC, child, HealthCheck(pong(f"incarnation {now_s}")), now_s)
        assert decisions == (Kill("it is in a crash loop", restart=False),)
        assert child.stopped_until_s is not None
        waits.append(child.stopped_until_s - now_s)
        now_s = child.stopped_until_s
        child, decisions = decide(SPEC, child, HealthCheck(is_gone=True), now_s)
        assert decisions == (Create("its backoff has ended"),)
    assert waits == [5.0, 10.0, 20.0, 40.0, 80.0, 160.0, 300.0, 300.0, 300.0]


def test_backoff_resets_after_long_stable_period() -> None:
    child = Child(0.0, loops=5)
    for now_s in range(0, 400, 5):
        child, _ = decide(SPEC, child, HealthCheck(pong()), float(now_s))
    assert child.loops == 0


def test_restart_is_counted_once() -> None:
    child, decisions = decide(SPEC, ALIVE, HealthCheck(), 110.0)
    assert decisions
    for now_s in (111.0, 112.0, 113.0):
        child, decisions = decide(SPEC, child, HealthCheck(), now_s)
        assert decisions == ()
    child, decisions = decide(SPEC, child, HealthCheck(pong("b")), 114.0)
    assert (decisions, len(child.ledger.times_s)) == ((), 1)


@pytest.mark.parametrize(("statistics", "now_s", "is_killed"), [
    ({"running": 1, "queued": 0}, 110.0, False),
    ({"running": 0, "queued": 1}, 110.0, False),
    ({"running": 0, "queued": 0}, 110.0, True),
    ({"running": 9, "queued": 9}, 121.0, True),
    (None, 110.0, False),
])  # fmt: skip
def test_child_with_overdue_threads_drains_before_replacement(
    statistics: Mapping[str, int] | None, now_s: float, is_killed: bool
) -> None:
    child, _ = decide(
        SPEC, ALIVE, HealthCheck(pong(), statistics={"overdue_threads": 5, "running": 3}), 101.0
    )
    after, decisions = decide(SPEC, child, HealthCheck(pong(), statistics=statistics), now_s)
    assert decisions == ((Kill("it is being replaced", restart=True),) if is_killed else ())
    assert after.ledger.times_s == ()


@given(
    times=st.lists(st.floats(0, 1000), max_size=40).map(sorted),
    max_restarts=st.integers(0, 5),
    period_s=st.floats(0.1, 200),
)
def test_restart_history_detects_too_many_restarts_in_period(
    times: list[float], max_restarts: int, period_s: float
) -> None:
    ledger = RestartHistory()
    for index, now_s in enumerate(times):
        ledger = ledger.add(now_s, period_s, max_restarts)
        recent = [time_s for time_s in times[: index + 1] if now_s - period_s <= time_s]
        assert ledger.is_exceeded(now_s, period_s, max_restarts) == (len(recent) > max_restarts)
        assert len(ledger.times_s) <= max_restarts + 1


_CHECKS = st.one_of(
    st.builds(
        HealthCheck,
        st.builds(Pong, st.sampled_from("abc"), st.just(1), st.sampled_from([0.0, 99.0])),
    ),
    st.just(HealthCheck()),
    st.just(HealthCheck(is_gone=True)),
)


@given(checks=st.lists(st.tuples(_CHECKS, st.sampled_from([0.5, 3.0, 11.0, 31.0])), max_size=80))
def test_restart_rate_never_exceeds_limit(
    checks: list[tuple[HealthCheck, float]],
) -> None:
    child, now_s, since_stop = Child(0.0), 0.0, list[float]()
    for seen, passed_s in checks:
        now_s += passed_s
        was_stopped = child.stopped_until_s is not None
        child, decisions = decide(SPEC, child, seen, now_s)
        assert len(decisions) <= 1
        for decision in decisions:
            if (isinstance(decision, Kill) and decision.restart) or (
                isinstance(decision, Create) and not was_stopped
            ):
                since_stop.append(now_s)
        if was_stopped:
            since_stop.clear()
        assert sum(now_s - SPEC.period_s <= time_s for time_s in since_stop) <= SPEC.max_restarts
        if child.stopped_until_s is not None:
            assert child.stopped_until_s - now_s <= SPEC.max_backoff_s


@pytest.mark.parametrize(
    "bad", [{"max_restarts": -1}, {"unresponsive_timeout_s": 0.0}, {"max_backoff_s": 1.0}]
)
def test_child_spec_rejects_invalid_values(bad: dict[str, float]) -> None:
    with pytest.raises(InvalidConfig, match=next(iter(bad))):
        ChildSpec("w", "worker", **bad)  # type: ignore[arg-type]


# --- Supervision loop ---


class ActorFactory:
    """A fake actor factory whose clock advances only in `sleep`.

    `alive` maps each existing child to its incarnation, or to None while it is unresponsive.
    """

    def __init__(self) -> None:
        self.now_s = 0.0
        self.alive: dict[str, str | None] = {}
        self.statistics: dict[str, float | int | str] = {}
        self.calls: list[tuple[str, str]] = []
        self.starts = 0
        self.waits: list[float] = []
        self.refuses: set[str] = set()
        self.crashes: set[str] = set()
        self.restarting: set[str] = set()

    def clock(self) -> float:
        return self.now_s

    async def sleep(self, wait_s: float) -> None:
        self.now_s += wait_s
        for name in self.crashes & set(self.alive):
            self.live(name)
        await asyncio.sleep(0)

    async def wait_for_change(self, timeout_s: float) -> None:
        self.waits.append(timeout_s)
        await self.sleep(timeout_s)

    def live(self, name: str) -> None:
        self.starts += 1
        self.alive[name] = f"incarnation {self.starts}"

    def noted(self, verb: str, name: str) -> None:
        self.calls.append((verb, name))
        if verb in self.refuses:
            raise AgentRaftError(f"cannot {verb}")

    async def ping(self, name: str) -> Pong | None:
        incarnation = self.alive.get(name)
        return None if incarnation is None else pong(incarnation)

    async def is_gone(self, name: str) -> bool:
        return name not in self.alive

    async def is_restarting(self, name: str) -> bool:
        return name in self.restarting

    async def stats(self, name: str) -> Mapping[str, float | int | str] | None:
        return self.statistics

    async def drain(self, name: str) -> None:
        self.noted("drain", name)

    async def kill(self, name: str, restart: bool) -> None:
        self.noted("restart" if restart else "kill", name)
        self.alive.pop(name, None)
        if restart:
            self.live(name)

    async def create(self, spec: ChildSpec) -> None:
        self.noted("create", spec.name)
        self.live(spec.name)


class Harness:
    def __init__(self, *specs: ChildSpec) -> None:
        self.actor_factory = ActorFactory()
        self.events: list[SupervisorEvent] = []
        self.supervisor = Supervisor(
            self.actor_factory,
            specs,
            self.events.append,
            every_s=1.0,
            clock=self.actor_factory.clock,
            sleep=self.actor_factory.sleep,
        )

    async def rounds(self, count: int) -> None:
        for _ in range(count):
            await self.actor_factory.sleep(1.0)
            await self.supervisor.check_once()

    def kinds(self) -> list[str]:
        return [event.kind for event in self.events]


async def test_children_start_in_order_and_stop_in_reverse() -> None:
    harness = Harness(
        ChildSpec("c", "worker", 2), ChildSpec("a", "store", 0), ChildSpec("b", "breaker", 1)
    )
    await harness.supervisor.start()
    assert [name for verb, name in harness.actor_factory.calls if verb == "create"] == [
        "a",
        "b",
        "c",
    ]
    assert harness.kinds() == ["created", "started"] * 3
    await harness.supervisor.stop()
    assert [name for verb, name in harness.actor_factory.calls if verb == "kill"] == ["c", "b", "a"]
    assert harness.actor_factory.alive == {}


async def test_restart_by_ray_is_counted_without_action() -> None:
    harness = Harness(SPEC)
    await harness.supervisor.start()
    harness.actor_factory.live("w")
    await harness.rounds(3)
    assert harness.kinds() == ["created", "started", "restarted"]
    assert harness.events[-1].restarts == 1
    assert [verb for verb, _ in harness.actor_factory.calls] == ["create"]


@pytest.mark.parametrize(
    ("silent_s", "kinds"), [(29, ["restarted"]), (31, ["killed", "restarted"])]
)
async def test_child_that_ray_is_restarting_gets_the_startup_timeout(
    silent_s: int, kinds: list[str]
) -> None:
    harness = Harness(SPEC)
    await harness.supervisor.start()
    harness.actor_factory.alive["w"] = None
    harness.actor_factory.restarting.add("w")
    await harness.rounds(silent_s)
    harness.actor_factory.live("w")
    await harness.rounds(1)
    assert harness.kinds()[2:] == kinds
    assert harness.events[-1].restarts == 1


async def test_unresponsive_child_is_killed_once_and_replaced() -> None:
    harness = Harness(SPEC)
    await harness.supervisor.start()
    harness.actor_factory.alive["w"] = None
    await harness.rounds(20)
    assert harness.kinds() == ["created", "started", "killed", "restarted"]
    assert harness.actor_factory.calls.count(("restart", "w")) == 1


async def test_crash_loop_does_not_affect_other_children() -> None:
    harness = Harness(SPEC, ChildSpec("other", "worker"))
    await harness.supervisor.start()
    harness.actor_factory.crashes = {"w"}
    await harness.rounds(60)
    stops = [event for event in harness.events if event.kind == "stopped"]
    assert 3 <= len(stops) <= 5
    assert {event.name for event in stops} == {"w"}
    harness.actor_factory.crashes = set()
    await harness.rounds(60)
    assert harness.supervisor.child("w").incarnation == harness.actor_factory.alive["w"]
    assert [event.kind for event in harness.events if event.name == "other"] == [
        "created",
        "started",
    ]


async def test_dead_child_is_recreated() -> None:
    harness = Harness(SPEC)
    await harness.supervisor.start()
    del harness.actor_factory.alive["w"]
    await harness.rounds(2)
    assert harness.kinds() == ["created", "started", "created", "restarted"]


async def test_repeated_creation_failures_back_off() -> None:
    harness = Harness(SPEC)
    harness.actor_factory.refuses = {"create"}
    await harness.supervisor.start()
    await harness.rounds(100)
    assert harness.actor_factory.calls.count(("create", "w")) <= 20
    harness.actor_factory.refuses = set()
    await harness.rounds(200)
    assert harness.actor_factory.alive


async def test_failed_kill_is_retried() -> None:
    harness = Harness(SPEC)
    await harness.supervisor.start()
    harness.actor_factory.alive["w"] = None
    harness.actor_factory.refuses = {"restart"}
    await harness.rounds(15)
    assert "failed" in harness.kinds()
    harness.actor_factory.refuses = set()
    await harness.rounds(2)
    assert harness.actor_factory.alive["w"] is not None
    assert harness.events[-1].restarts == 1


async def test_worker_with_overdue_threads_is_drained_and_replaced() -> None:
    harness = Harness(SPEC)
    await harness.supervisor.start()
    harness.actor_factory.statistics = {"overdue_threads": 5, "running": 1}
    await harness.rounds(3)
    assert harness.kinds()[2:] == ["draining"]
    harness.actor_factory.statistics = {"overdue_threads": 5, "running": 0}
    await harness.rounds(1)
    harness.actor_factory.statistics = {}
    await harness.rounds(2)
    assert harness.kinds()[2:] == ["draining", "killed", "started"]


async def test_supervisor_runs_until_cancelled() -> None:
    harness = Harness(SPEC)
    await harness.supervisor.start()
    task = asyncio.create_task(harness.supervisor.run())
    while harness.actor_factory.now_s < 5.0:
        await asyncio.sleep(0)
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    assert task.cancelled()


@pytest.mark.parametrize(
    ("timeout_s", "incarnation", "waits"),
    [
        (600.0, "healthy", {4.0}),
        (18.0, "healthy", {2.0}),
        (3.0, "healthy", set()),
        (600.0, None, set()),
    ],
    ids=["healthy", "short timeout", "very short timeout", "silent"],
)
async def test_only_healthy_children_are_checked_less_often(
    timeout_s: float, incarnation: str | None, waits: set[float]
) -> None:
    harness = Harness(ChildSpec("child", "worker", unresponsive_timeout_s=timeout_s))
    await harness.supervisor.start()
    harness.actor_factory.alive["child"] = incarnation
    await harness.actor_factory.sleep(1.0)
    task = asyncio.create_task(harness.supervisor.run())
    while harness.actor_factory.now_s < 20.0:
        await asyncio.sleep(0)
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    assert set(harness.actor_factory.waits) == waits


class SlowPingFactory(ActorFactory):
    """A fake actor factory whose pings block until `answer` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.asked, self.answer = asyncio.Event(), asyncio.Event()

    async def ping(self, name: str) -> Pong | None:
        self.asked.set()
        await self.answer.wait()
        return await super().ping(name)


@pytest.mark.parametrize("comes_back", [False, True])
async def test_child_removed_during_check_is_not_recreated(
    comes_back: bool,
) -> None:
    harness = Harness()
    harness.actor_factory = actor_factory = SlowPingFactory()
    harness.supervisor = Supervisor(
        actor_factory,
        [],
        harness.events.append,
        clock=actor_factory.clock,
        sleep=actor_factory.sleep,
    )
    await harness.supervisor.add(SPEC)
    look = asyncio.create_task(harness.supervisor.check_once())
    await actor_factory.asked.wait()
    await harness.supervisor.remove("w")
    if comes_back:
        # The child does not exist yet when the health check ends.
        actor_factory.refuses = {"create"}
        await harness.supervisor.add(SPEC)
        actor_factory.refuses = set()
    actor_factory.answer.set()
    await look
    assert [verb for verb, _ in actor_factory.calls] == ["create", "kill"] + ["create"] * comes_back
    assert actor_factory.alive == {}


async def test_child_removed_during_creation_is_killed() -> None:
    harness = Harness(SPEC)
    await harness.supervisor.start()
    started, go_on = asyncio.Event(), asyncio.Event()
    create = harness.actor_factory.create

    async def slowly(spec: ChildSpec) -> None:
        started.set()
        await go_on.wait()
        await create(spec)

    harness.actor_factory.create = slowly  # type: ignore[method-assign]
    del harness.actor_factory.alive["w"]
    look = asyncio.create_task(harness.supervisor.check_once())
    await started.wait()
    removal = asyncio.create_task(harness.supervisor.remove("w"))
    await asyncio.sleep(0)
    go_on.set()
    await asyncio.gather(look, removal)
    assert harness.actor_factory.alive == {}


def test_duplicate_child_names_are_rejected() -> None:
    with pytest.raises(InvalidConfig, match="names must be unique"):
        Harness(ChildSpec("a", "x"), ChildSpec("a", "y"))
