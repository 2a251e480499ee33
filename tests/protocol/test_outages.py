"""What a run does whose step finds a service away: how long it waits, what that costs, and what its
log says.
"""

from __future__ import annotations

import pytest

from agentraft_ray._outages import Outage
from agentraft_ray._protocol.attempt import Phase
from agentraft_ray._protocol.messages import (
    AcquirePermit,
    PermitDenied,
    PermitGranted,
    ReleasePermit,
    RunStep,
    ShutScope,
    StepRaised,
)
from agentraft_ray._protocol.plan import BudgetSpec, Policies, StepSpec
from agentraft_ray._protocol.records import AttemptFailed, RunParked, Wait, decode_record
from agentraft_ray._protocol.state import fold
from agentraft_ray.taxonomy import Cost, FailureCause, FaultKind
from tests.protocol.scripted_runs import RUN, ScriptedRun

REFUSED = Outage(FaultKind.CONNECTION, True, "api.example:443", has_answered=True)
BROKEN_OFF = Outage(FaultKind.SERVER_ERROR, False, "api.example:443", has_answered=True)


def finds_away(run: ScriptedRun, outage: Outage = REFUSED, tokens: int = 0) -> ScriptedRun:
    return run.feed(
        StepRaised(
            run._next(RunStep).call, FailureCause.RAISED, "no answer", Cost(tokens), outage=outage
        )
    )


def waits_out(run: ScriptedRun) -> float:
    """Let the run come to its next try; how long that took."""
    began = run.now
    while not any(isinstance(command, RunStep) for command in run.open):
        wake_at = run.machine.wake_at
        assert wake_at is not None, "it tries no more"
        run.feed_tick(wake_at - run.now)
    return run.now - began


def failures(run: ScriptedRun) -> int:
    return sum(isinstance(decode_record(stored), AttemptFailed) for stored in run.log)


def test_waiting_costs_no_retry_and_is_1_to_60_seconds_apart() -> None:
    run = finds_away(ScriptedRun(only=StepSpec("only", (), max_retries=0)))
    began, pauses = run.now, []
    while run.now < began + 700.0:
        pauses.append(waits_out(run))
        finds_away(run)
    assert pauses[0] < 2.0
    assert min(pauses) >= 1.0
    assert 50.0 < max(pauses) < 60.1
    assert len(pauses) < 35
    waits_out(run)
    run.commits("one")
    assert run.machine.state.finished is not None
    assert (run.machine.state.finished.outcome, failures(run)) == ("succeeded", 0)


@pytest.mark.parametrize(
    ("outage", "limit_s"),
    [
        (REFUSED, 900.0),
        (Outage(FaultKind.CONNECTION, True, "mistyped.example"), 60.0),
        (Outage(FaultKind.QUOTA, True, "api.example", has_answered=True), 60.0),
    ],
)
def test_after_a_while_the_run_is_parked_for_a_resume(outage: Outage, limit_s: float) -> None:
    run = finds_away(ScriptedRun(only=None), outage)
    began = run.now
    while run.machine.wake_at is not None:
        waits_out(run)
        finds_away(run, outage)
    assert 0.7 * limit_s < run.now - began <= limit_s + 1.0
    state = run.machine.state
    assert state.parked == (Wait("outage", "only: no answer"),)
    assert state.waits_since == began
    run.now += 3600.0
    run.claim()
    run.commits("one")
    assert run.machine.state.finished is not None


def test_a_service_that_says_when_it_is_back_is_left_alone_until_then() -> None:
    assert (
        100.0
        <= waits_out(
            finds_away(
                ScriptedRun(only=None),
                Outage(FaultKind.RATE_LIMITED, True, "a", 100.0, has_answered=True),
            )
        )
        <= 110.0
    )
    run = finds_away(
        ScriptedRun(only=None), Outage(FaultKind.RATE_LIMITED, True, "a", 3600.0, has_answered=True)
    )
    assert run.machine.wake_at is None


def test_what_may_have_gone_through_is_repeated_only_as_often_as_retries_allow_and_late() -> None:
    run = finds_away(ScriptedRun(only=StepSpec("only", (), max_retries=2)), BROKEN_OFF)
    assert run.machine.state.parked == (Wait("outage", "only: no answer"),)
    first = waits_out(run)
    second = waits_out(finds_away(run, BROKEN_OFF))
    assert 4.0 <= first <= 7.0
    assert 29.0 <= second <= 40.0
    finds_away(run, BROKEN_OFF)
    assert run.machine.state.finished is not None
    assert run.machine.state.finished.error is not None
    assert run.machine.state.finished.error.kind == "MaxRetriesExceeded"


def test_the_hint_of_a_rejection_outlives_an_outage() -> None:
    run = ScriptedRun(only=None).returns("one?").rejects()
    hint = run.machine.attempts[0].hint
    finds_away(run, BROKEN_OFF)
    waits_out(run)
    assert hint
    assert run.machine.attempts[0].hint == hint


def test_one_run_tries_for_all_that_wait_for_the_same_service() -> None:
    run = ScriptedRun(Policies(verifier="v1", breaker=True), only=None).grants()
    finds_away(run)
    shut = run._next(ShutScope)
    assert isinstance(shut, ShutScope)
    assert shut.scope == "outage:api.example:443"
    run.feed_tick(shut.for_s + 1.0)
    asked = run._next(AcquirePermit)
    assert isinstance(asked, AcquirePermit)
    assert asked.scope == shut.scope
    run.feed(PermitDenied(asked.call, asked.scope, run.now + 2.0))  # another run tries
    assert run.machine.attempts[0].phase is Phase.AWAY
    assert sum(isinstance(decode_record(stored), RunParked) for stored in run.log) == 1
    run.feed_tick(2.0)
    asked = run._next(AcquirePermit)
    assert isinstance(asked, AcquirePermit)
    run.feed(PermitGranted(asked.call, "probe"))
    run.grants().returns("one")
    assert ReleasePermit("probe", "success") in run.open, (
        "the others may go on before its output is judged"
    )


def test_the_budget_stands_still_while_a_run_waits_for_the_world() -> None:
    budget = BudgetSpec(attempts=1, tokens=100, seconds=60.0, reserve=(50, 0.0, 0.0))
    run = finds_away(ScriptedRun(Policies(verifier="v1", budget=budget), only=None), tokens=3)
    for _ in range(12):
        waits_out(run)
        finds_away(run, tokens=3)
    waits_out(run)
    state = run.machine.state
    assert run.now > 120.0
    assert state.elapsed_s(run.now) < 3.0
    run.returns("one", tokens=5).passes()
    assert state.finished is not None
    assert (state.finished.outcome, state.attempts_started, state.charged.tokens) == (
        "succeeded",
        1,
        13 * 3 + 5,
    )


def test_a_vote_continues_with_the_samples_that_it_has() -> None:
    run = ScriptedRun(only=StepSpec("only", (), vote_margin=2, max_samples=2)).returns("one")
    finds_away(run)
    assert run.machine.attempts[0].phase is Phase.AWAY
    waits_out(run)
    assert [command.sample for command in run.open if isinstance(command, RunStep)] == [2]
    run.returns("one").passes()
    assert run.machine.state.finished is not None


def test_who_takes_a_waiting_run_over_finds_in_the_log_what_it_waits_for() -> None:
    run = finds_away(ScriptedRun(first=None, second=None).commits("one"))
    state = fold(RUN, run.log)
    assert state == run.machine.state
    assert state.parked == (Wait("outage", "second: no answer"),)
    run.claim()
    run.commits("two")
    assert run.machine.state.finished is not None


def test_a_run_that_waits_can_be_cancelled() -> None:
    run = finds_away(ScriptedRun(only=None)).says("cancel")
    assert run.machine.state.finished is not None
    assert run.machine.state.finished.outcome == "cancelled"


def test_a_rejection_of_the_probe_of_an_open_breaker_costs_no_retry() -> None:
    run = ScriptedRun(
        Policies(verifier="v1", breaker=True), only=StepSpec("only", (), max_retries=0)
    )
    for number in range(5):
        asked = run.denies_permit(30.0).feed_tick(31.0)._next(AcquirePermit)
        assert isinstance(asked, AcquirePermit)
        run.feed(PermitGranted(asked.call, "probe", is_probe=True)).returns(
            f"try {number}"
        ).rejects()
    assert run.machine.state.finished is None
    run.grants().returns("the last try").rejects()
    assert run.machine.state.finished is not None


def test_a_vote_does_not_burn_its_samples_within_a_second_of_an_outage() -> None:
    run = ScriptedRun(only=StepSpec("only", (), vote_margin=1, max_samples=3))
    began = run.now
    finds_away(run, BROKEN_OFF)
    waits_out(run)
    finds_away(run, BROKEN_OFF)
    waits_out(run)
    run.returns("one").passes()
    assert run.machine.state.finished is not None
    assert run.machine.state.finished.outcome == "succeeded"
    assert run.now - began > 2.0


def test_a_new_owner_knows_that_the_service_is_worth_a_long_wait() -> None:
    run = finds_away(ScriptedRun(only=None))
    run.claim()
    # Its process has never seen the step work.
    unknown = Outage(FaultKind.CONNECTION, True, "api.example:443")
    began = run.now
    finds_away(run, unknown)
    while run.machine.wake_at is not None:
        waits_out(run)
        finds_away(run, unknown)
    assert run.now - began > 600.0


def test_a_run_does_not_give_up_while_another_one_tries_the_service() -> None:
    run = ScriptedRun(Policies(verifier="v1", breaker=True), only=None).grants()
    # It never answered: a minute is all that it gets.
    finds_away(run, Outage(FaultKind.CONNECTION, True, "api.example:443"))
    for is_tried in (True, False):
        run.feed_tick(90.0)
        asked = run._next(AcquirePermit)
        assert isinstance(asked, AcquirePermit)
        run.feed(PermitDenied(asked.call, asked.scope, run.now + 2.0, is_tried=is_tried))
        assert (run.machine.wake_at is not None) is is_tried
