"""The rule for adaptive concurrency, against simulated services in virtual time."""

import heapq
import math
import random
import statistics
from collections.abc import Callable
from dataclasses import dataclass, field

import pytest

from agentraft_ray._util.load import is_near_timeout
from agentraft_ray.batch._running.concurrency import AdaptiveConcurrency


@dataclass
class Job:
    """Rows of one call. The service refuses calls beyond `admits`, and slows beyond `shares`."""

    rows: int = 20_000
    seconds: Callable[[int], float] = lambda row: 10.0
    spread: float = 0.0
    admits: Callable[[float], float] = lambda now: math.inf
    shares: float = math.inf
    flaky: float = 0.0
    supply: float = math.inf
    seed: int = 0
    rule: AdaptiveConcurrency = field(default_factory=lambda: AdaptiveConcurrency(None))

    def __post_init__(self) -> None:
        rng, rule = random.Random(self.seed), self.rule
        events: list[tuple[float, bool, int, int]] = []
        now, started, serving, refused = 0.0, 0, 0, 0
        self.limits: list[int] = []
        while events or started < self.rows:
            while started < self.rows and len(events) < min(rule.limit, self.supply):
                rule.start(started, now)
                self.limits.append(rule.limit)
                self.bottleneck = rule.bottleneck
                heapq.heappush(events, (now + 0.001, True, started, 0))
                started += 1
            now, is_request, row, tries = heapq.heappop(events)
            if not is_request:
                serving -= 1
                rule.end(row, now)
            elif serving >= self.admits(now) or rng.random() < self.flaky:
                rule.refuse(row)
                refused += 1
                delay_s = min(30, 2**tries) * rng.uniform(0.75, 1)
                heapq.heappush(events, (now + delay_s, True, row, tries + 1))
            else:
                serving += 1
                noise = rng.lognormvariate(-(self.spread**2) / 2, self.spread)
                seconds = self.seconds(row) * noise * max(1, serving / self.shares)
                heapq.heappush(events, (now + seconds, False, row, tries))
        self.rows_per_s = self.rows / now
        self.refused = refused / (refused + self.rows)


@pytest.mark.slow
@pytest.mark.parametrize("spread", [0.0, 0.2])
def test_slow_calls_run_ten_times_faster_than_at_the_initial_limit(spread: float) -> None:
    assert Job(spread=spread).rows_per_s >= 100


def test_random_durations_do_not_stop_the_growth() -> None:
    assert Job(spread=1.0).limits[-1] > 1_000


@pytest.mark.slow
@pytest.mark.parametrize("capacity", [20, 200, 330])
@pytest.mark.parametrize(("seconds", "spread"), [(1.0, 0.0), (10.0, 0.0), (10.0, 0.5)])
def test_limit_settles_at_a_servers_capacity(capacity: int, seconds: float, spread: float) -> None:
    job = Job(seconds=lambda _: seconds, spread=spread, admits=lambda _: capacity)
    assert job.rows_per_s >= 0.8 * capacity / seconds
    assert job.refused < 0.05
    assert job.bottleneck == "overload"


def test_growth_stops_when_latency_rises() -> None:
    job = Job(shares=300, spread=0.2)
    assert job.rows_per_s >= 0.8 * 30
    assert max(job.limits) < 600
    assert job.bottleneck == "latency"


@pytest.mark.slow
@pytest.mark.parametrize("low", [50, 120, 150])
def test_limit_follows_a_changing_capacity(low: int) -> None:
    job = Job(admits=lambda now: low if 200 < now < 1_000 else 300, spread=0.2)
    assert min(job.limits[2_000:]) <= low
    assert job.limits[-1] >= 240
    assert job.refused < 0.06  # The rows in progress at the drop keep retrying at any limit.


def test_errors_that_do_not_depend_on_load_do_not_starve_the_batch() -> None:
    assert Job(flaky=0.2, spread=0.2).rows_per_s >= 8


def test_limit_recovers_if_most_rows_are_refused_at_any_load() -> None:
    assert Job(rows=5_000, flaky=0.7, spread=0.2).limits[-1] >= 90


@pytest.mark.slow
def test_longer_rows_do_not_stop_the_growth() -> None:
    job = Job(rows=40_000, seconds=lambda row: 1.0 if row < 2_000 else 10.0)
    assert job.limits[-1] > job.limits[2_000]


@dataclass
class Fleet:
    """Replicas that batch their requests, so that latency rises long before they are full."""

    replicas: Callable[[int], int]  # by the number of rows that have ended
    rows: int = 40_000
    timeout_s: float = math.inf

    def __post_init__(self) -> None:
        rng, rule = random.Random(0), AdaptiveConcurrency(None)
        running: list[tuple[float, int, float]] = []
        now, progress, started = 0.0, 0.0, 0
        self.shares: list[float] = []
        self.limits: list[int] = []
        self.latencies_s: list[float] = []
        for ended in range(self.rows):
            while len(running) < rule.limit:
                rule.start(started, now)
                heapq.heappush(running, (progress + rng.lognormvariate(0, 0.2), started, now))
                started += 1
            load = len(running) / self.replicas(ended)
            share = 1 - math.exp(-load / 25)  # A full replica completes one row a second.
            due, row, started_at = heapq.heappop(running)
            now += (due - progress) * load / share
            progress = due
            if is_near_timeout(now - started_at, self.timeout_s):
                rule.note_slow_call()
            rule.end(row, now)
            self.shares.append(share)
            self.limits.append(rule.limit)
            self.latencies_s.append(now - started_at)


@pytest.mark.parametrize("replicas", [4, 16, 32])
def test_fleet_with_a_gradual_curve_is_filled(replicas: int) -> None:
    fleet = Fleet(lambda _: replicas)
    assert statistics.fmean(fleet.shares[20_000:]) >= 0.9
    assert statistics.median(fleet.limits[20_000:]) <= 150 * replicas


def test_limit_follows_a_fleet_that_scales_up() -> None:
    fleet = Fleet(lambda ended: 2 if ended < 5_000 else 24)
    assert statistics.fmean(fleet.shares[30_000:]) >= 0.9


@pytest.mark.parametrize(("before", "after"), [(16, 2), (64, 12)])
def test_limit_follows_a_fleet_that_scales_down(before: int, after: int) -> None:
    fleet = Fleet(lambda ended: before if ended < 20_000 else after, rows=140_000)
    assert fleet.limits[20_000] > 1_000
    assert statistics.median(fleet.limits[-10_000:]) <= 150 * after
    assert statistics.fmean(fleet.shares[-10_000:]) >= 0.9


def test_growth_keeps_calls_inside_their_timeout() -> None:
    assert max(Fleet(lambda _: 16).latencies_s) > 150
    fleet = Fleet(lambda _: 16, timeout_s=150)
    assert max(fleet.latencies_s) < 150
    assert statistics.fmean(fleet.shares[20_000:]) >= 0.6


def test_slow_calls_end_the_rest_at_the_ceiling() -> None:
    fleet = Fleet(lambda ended: 64 if ended < 20_000 else 24, rows=60_000, timeout_s=300)
    assert fleet.limits[20_000] == 4_000
    assert fleet.limits[40_000] < 4_000


def test_slow_calls_lower_the_limit_below_its_initial_value() -> None:
    fleet = Fleet(lambda _: 1, rows=5_000, timeout_s=120)
    assert statistics.median(fleet.limits[2_500:]) < 70


def test_rare_long_rows_do_not_stop_the_growth() -> None:
    def seconds(row: int) -> float:
        return 60.0 if random.Random(row).random() < 0.2 else 1.0

    assert Job(rows=12_000, seconds=seconds, spread=0.2).limits[-1] >= 500


def test_unused_limit_does_not_grow() -> None:
    job = Job(rows=2_000, supply=30)
    assert (max(job.limits), job.bottleneck) == (100, "input")


@pytest.mark.parametrize(
    ("ceiling", "limit", "cause"),
    [(None, 100, "effects"), (500, 500, "max_concurrency"), (1, 1, "max_concurrency")],
)
def test_effect_restores_the_initial_limit(ceiling: int | None, limit: int, cause: str) -> None:
    rule = Job(rows=2_000, rule=AdaptiveConcurrency(ceiling)).rule
    rule.note_effect()
    job = Job(rows=2_000, rule=rule)
    assert (set(job.limits), job.bottleneck) == ({limit}, cause)


def test_drivers_share_the_users_ceiling() -> None:
    part = AdaptiveConcurrency(403).split(4)
    assert max(Job(rows=2_000, rule=part).limits) == 100


def test_drivers_share_the_ceiling_for_effects() -> None:
    part = AdaptiveConcurrency(None).split(4)
    part.note_effect()
    assert max(Job(rows=2_000, rule=part).limits) == 25
