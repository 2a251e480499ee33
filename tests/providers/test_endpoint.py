"""Endpoints without a network: room, leave, pauses, and the threads of packages that block."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from agentraft_ray._providers.base import Completion, fault_of_status
from agentraft_ray._providers.connections import (
    ProviderConnections,
    Visit,
    connections_here,
    current_visit,
    visiting,
)
from agentraft_ray._providers.endpoint import QUOTA_PAUSE_S, RATE_LIMIT_PAUSE_S, Endpoint, Outcome
from agentraft_ray.breaker._scoped import provider_policy
from agentraft_ray.limits import ProviderLimits
from agentraft_ray.taxonomy import FaultKind, VerifierFault

Answer = Completion | VerifierFault
DONE = Completion("fine")
LIMITS = ProviderLimits(max_connections=2, max_waiting=3, call_timeout_s=5.0)


@pytest.fixture(autouse=True)
def short_grace(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agentraft_ray._providers.endpoint._GRACE_S", 0.05)


class Guard:
    """Answers as it is told, and keeps what it hears."""

    def __init__(self, *answers: float) -> None:
        self.answers = list(answers)
        self.outcomes: list[Outcome] = []
        self.shuts: list[float] = []

    async def enter(self, limiter: str, limits: ProviderLimits) -> object | float:
        return self.answers.pop(0) if self.answers else "leave"

    def leave(self, leave: object, outcome: Outcome) -> None:
        self.outcomes.append(outcome)

    def shut(self, limiter: str, limits: ProviderLimits, for_s: float) -> None:
        self.shuts.append(for_s)


def sending(
    answer: Answer, gate: asyncio.Event | None = None
) -> Callable[[float], Awaitable[Answer]]:
    async def send(timeout_s: float) -> Answer:
        if gate is not None:
            await gate.wait()
        return answer

    return send


def fault(kind: FaultKind, after_s: float | None = None) -> VerifierFault:
    return VerifierFault(kind, "said so", "p:m", after_s)


@pytest.mark.parametrize(
    ("kind", "outcome"),
    [
        (FaultKind.TIMEOUT, "failure"), (FaultKind.CONNECTION, "failure"), (FaultKind.SERVER_ERROR, "failure"),
        (FaultKind.OVERLOADED, "failure"), (FaultKind.AUTH, "failure"), (FaultKind.BAD_REQUEST, "success"), (FaultKind.TOO_LONG, "success"),
        (FaultKind.FILTERED, "success"), (FaultKind.MALFORMED, "success"), (FaultKind.OTHER, "released"),
        (FaultKind.RATE_LIMITED, "released"), (FaultKind.QUOTA, "released"),
    ],
)  # fmt: skip
async def test_the_breaker_hears_what_concerns_the_provider_and_nothing_else(
    kind: FaultKind, outcome: str
) -> None:
    guard = Guard()
    answer = await Endpoint("p:m", LIMITS).ask(guard, sending(fault(kind)), 5.0)
    assert isinstance(answer, VerifierFault)
    assert guard.outcomes == [outcome]
    assert bool(guard.shuts) is (kind in (FaultKind.RATE_LIMITED, FaultKind.QUOTA))


async def test_a_time_that_is_named_shuts_the_limiter_and_an_overload_without_one_does_not() -> (
    None
):
    guard, limiter = Guard(), Endpoint("p:m", LIMITS)
    answer = await limiter.ask(guard, sending(fault(FaultKind.OVERLOADED, 7.0)), 5.0)
    assert (answer, guard.shuts) == (fault(FaultKind.OVERLOADED, 7.0), [7.0])
    await limiter.ask(guard, sending(fault(FaultKind.OVERLOADED)), 5.0)
    quota = await limiter.ask(guard, sending(fault(FaultKind.QUOTA)), 5.0)
    assert guard.shuts == [7.0, QUOTA_PAUSE_S]
    assert isinstance(quota, VerifierFault)
    assert quota.retry_after_s == QUOTA_PAUSE_S


@pytest.mark.parametrize("named", ["0", "Wed, 21 Oct 2015 07:28:00 GMT"])
async def test_a_time_that_has_come_already_is_none(named: str) -> None:
    guard, limiter = Guard(), Endpoint("p:m", LIMITS)
    for _ in range(2):
        await limiter.ask(
            guard, sending(fault_of_status(429, "slow down", "p:m", {"Retry-After": named})), 5.0
        )
    assert guard.shuts == [RATE_LIMIT_PAUSE_S, 2 * RATE_LIMIT_PAUSE_S]
    overloaded = await limiter.ask(
        guard, sending(fault_of_status(503, "busy", "p:m", {"Retry-After": named})), 5.0
    )
    assert isinstance(overloaded, VerifierFault)
    assert overloaded.retry_after_s is None


def test_probe_outlives_a_long_call_timeout() -> None:
    assert provider_policy(ProviderLimits(call_timeout_s=300.0)).probe_ttl_s > 300.0


async def test_retry_after_is_capped_at_one_day() -> None:
    longest_s = 24 * 3600.0
    guard, limiter = Guard(), Endpoint("p:m", ProviderLimits())
    answer = await limiter.ask(
        guard, sending(fault_of_status(429, "slow down", "p:m", {"Retry-After": "1e9"})), 5.0
    )
    assert isinstance(answer, VerifierFault)
    assert (answer.retry_after_s, guard.shuts) == (longest_s, [longest_s])


async def test_a_limiter_that_opens_within_the_grace_is_waited_for_and_one_that_does_not_turns_everybody_away() -> (
    None
):
    assert await Endpoint("p:m", LIMITS).ask(Guard(0.01, 0.01), sending(DONE), 5.0) is DONE
    limiter, gate, guard = (
        Endpoint("p:m", ProviderLimits(max_connections=1)),
        asyncio.Event(),
        Guard(),
    )
    first = asyncio.create_task(limiter.ask(guard, sending(DONE, gate), 5.0))
    await asyncio.sleep(0)
    behind = [asyncio.create_task(limiter.ask(guard, sending(DONE), 5.0)) for _ in range(3)]
    await asyncio.sleep(0)
    guard.answers = [60.0]
    gate.set()
    assert await first is DONE
    for one in behind:
        refused = await one
        assert isinstance(refused, VerifierFault)
        assert (refused.kind, refused.retry_after_s) == (FaultKind.CLOSED, 60.0)
    assert (limiter.in_flight, limiter.waiting, guard.outcomes) == (0, 0, ["success"])


async def test_a_caller_that_is_cancelled_in_any_state_leaves_nothing_behind() -> None:
    limiter, gate, guard = Endpoint("p:m", LIMITS), asyncio.Event(), Guard()
    asked = [asyncio.create_task(limiter.ask(guard, sending(DONE, gate), 5.0)) for _ in range(5)]
    await asyncio.sleep(0)
    assert (limiter.in_flight, limiter.waiting) == (2, 3)
    full = await limiter.ask(guard, sending(DONE), 5.0)
    assert isinstance(full, VerifierFault)
    assert full.kind is FaultKind.BUSY
    asked[0].cancel()
    asked[2].cancel()  # its turn comes in the very moment in which it is cancelled
    await asyncio.sleep(0)
    gate.set()
    results = await asyncio.gather(*asked, return_exceptions=True)
    assert [result is DONE for result in results] == [False, True, False, True, True]
    assert (limiter.in_flight, limiter.waiting) == (0, 0)
    assert guard.outcomes.count("success") == 3


async def test_room_that_does_not_come_in_time_is_a_fault_that_sent_nothing() -> None:
    limiter, gate = Endpoint("p:m", ProviderLimits(max_connections=1)), asyncio.Event()
    first = asyncio.create_task(limiter.ask(Guard(), sending(DONE, gate), 5.0))
    await asyncio.sleep(0)
    late = await limiter.ask(Guard(), sending(DONE), 0.01)
    assert isinstance(late, VerifierFault)
    assert (late.kind, limiter.waiting) == (FaultKind.BUSY, 0)
    gate.set()
    await first


async def test_a_verdict_that_waits_for_a_provider_leaves_its_slot_once_however_many_it_asks() -> (
    None
):
    told: list[str] = []
    visit = Visit(
        ProviderConnections(), lambda: told.append("leaves"), lambda: told.append("returns")
    )
    with visiting(visit):
        assert current_visit() is visit
        with visit.waiting(), visit.waiting():
            assert told == ["leaves"]
    assert told == ["leaves", "returns"]
    assert current_visit().connections is connections_here()
