"""Steps that speculate: only those that may, only as far as they may, and nothing of them counts before its turn."""

from __future__ import annotations

import pytest

from agentraft_ray.errors import LogCorrupted
from agentraft_ray.identity import digest
from agentraft_ray.protocol import encode_record, fold
from agentraft_ray.protocol.attempt import leader
from agentraft_ray.protocol.messages import (
    AcquirePermit,
    AnyCommand,
    CancelAttempt,
    ReleasePermit,
    RunStep,
    SpeculationReturned,
    StepSamples,
    Tick,
    Verdict,
    VerdictReturned,
    Verify,
)
from agentraft_ray.protocol.plan import BudgetSpec, Policies, StepSpec
from agentraft_ray.protocol.records import AttemptStarted, CostBooked, StepCommitted, decode_record
from agentraft_ray.taxonomy import Cost, FaultKind, VerificationResult, VerifierFault
from tests.unit.scripted_runs import RUN, ScriptedRun


def chain(count: int, **words: object) -> dict[str, StepSpec | None]:
    return {f"s{k}": StepSpec(f"s{k}", (k - 1,) if k else (), ahead=k > 0, **words) for k in range(count)}  # type: ignore[arg-type]


def policies(max_speculate: int = 3, **words: object) -> Policies:
    return Policies(verifier="v1", max_speculate=max_speculate, **words)  # type: ignore[arg-type]


def only(run: ScriptedRun, kind: type[AnyCommand]) -> AnyCommand:
    [found] = [command for command in run.open if isinstance(command, kind)]
    return found


def kinds(run: ScriptedRun) -> list[str]:
    return [type(decode_record(stored)).__name__ for stored in run.log]


# --- how far, and which ----------------------------------------------------------------------------------------------------


def test_a_worker_is_asked_for_as_many_steps_as_may_speculate() -> None:
    assert only(ScriptedRun(policies(3), **chain(9)), RunStep).speculate == 3  # type: ignore[union-attr]
    assert only(ScriptedRun(policies(30), **chain(9)), RunStep).speculate == 8  # type: ignore[union-attr]
    assert only(ScriptedRun(policies(0), **chain(9)), RunStep).speculate is None  # type: ignore[union-attr]


@pytest.mark.parametrize(
    "third",
    [
        StepSpec("s2", (1,)),
        StepSpec("s2", (1,), ahead=True, approve_before=True),
        StepSpec("s2", (0, 1), ahead=True),
    ],
    ids=["has effects", "waits for a person", "needs more than the step before it"],
)
def test_nothing_speculates_past_what_may_not(third: StepSpec) -> None:
    run = ScriptedRun(policies(5), **chain(2), s2=third, s3=StepSpec("s3", (2,), ahead=True))
    assert only(run, RunStep).speculate in {1, None}  # type: ignore[union-attr]  # a step with two children does not say which is next


def test_a_step_that_has_failed_before_does_not_speculate() -> None:
    run = ScriptedRun(policies(3), **chain(4)).speculates("0", "1", "2").judges(True, False)
    assert only(run, RunStep).attempt == 1  # type: ignore[union-attr]  # it has a hint and a number of its own
    run.returns("1!").rejects()
    assert only(run, RunStep).attempt == 2  # type: ignore[union-attr]


def test_a_step_without_time_out_does_not_speculate_past_one_that_has_one() -> None:
    run = ScriptedRun(policies(3), a=StepSpec("a", (), timeout_s=5.0), b=StepSpec("b", (0,), ahead=True))
    assert only(run, RunStep).speculate is None  # type: ignore[union-attr]


# --- commits -----------------------------------------------------------------------------------------------------------------


def test_what_is_judged_good_is_committed_in_order_in_one_append() -> None:
    run = ScriptedRun(policies(3), **chain(4)).speculates("0", "1", "2", "3")
    before = len(run.log)
    run.judges(True, True, True, True)
    assert kinds(run)[before:] == ["StepCommitted"] * 4 + ["RunFinished"]
    assert [decode_record(one).certificate.step for one in run.log[before:-1]] == [0, 1, 2, 3]  # type: ignore[union-attr]
    assert fold(RUN, run.log) == run.machine.state


def test_a_rejection_throws_away_all_that_was_built_on_it() -> None:
    run = ScriptedRun(policies(3), **chain(4)).speculates("0", "1", "2", "3").judges(True, False, True, True)
    assert kinds(run)[2:] == ["StepCommitted", "AttemptRejected"]
    again = only(run, RunStep)
    assert (again.step, again.attempt, again.speculate) == (1, 1, 2)  # type: ignore[union-attr]
    run.speculates("1!", "2!", "3!").judges(True, True, True)
    assert [run.machine.state.output_digest(step) for step in range(4)] == [digest(one.encode()) for one in ("0", "1!", "2!", "3!")]


def test_a_verifier_may_judge_less_and_is_asked_for_the_rest() -> None:
    run = ScriptedRun(policies(3), **chain(4)).speculates("0", "1", "2", "3").judges(True, True)
    asked = only(run, Verify)
    assert (asked.step, len(asked.speculative)) == (2, 1)  # type: ignore[union-attr]
    run.judges(True, True)
    assert run.machine.state.finished is not None


def test_a_worker_may_do_less_and_is_asked_for_the_rest() -> None:
    run = ScriptedRun(policies(3), **chain(4)).returns("0").passes()
    assert only(run, RunStep).step == 1  # type: ignore[union-attr]
    run.speculates("1", "2").judges(True, True)
    assert only(run, RunStep).step == 3  # type: ignore[union-attr]


def test_an_output_that_was_made_from_another_one_than_stands_before_it_is_discarded() -> None:
    run = ScriptedRun(policies(3), **chain(3))
    call = run._next(RunStep).call  # type: ignore[union-attr]
    astray = StepSamples(((b"1", 1),), 1, digest(b"another 0"))
    run.feed(SpeculationReturned(call, (StepSamples(((b"0", 1),), 1, b""), astray, StepSamples(((b"2", 1),), 1, digest(b"1")))))
    assert only(run, Verify).speculative == ()  # type: ignore[union-attr]
    run.passes()
    assert only(run, RunStep).step == 1  # type: ignore[union-attr]


def test_a_fault_keeps_speculative_work_and_a_verifier_that_stays_away_drops_it() -> None:
    run = ScriptedRun(policies(3, max_verifier_faults=2), **chain(3)).speculates("0", "1", "2")
    run.answers(VerificationResult.fault("down", verifier="v1")).feed(Tick(), 60.0)
    assert len(only(run, Verify).speculative) == 2  # type: ignore[union-attr]
    run.answers(VerificationResult.fault("down", verifier="v1"))
    assert run.machine.state.parked is not None
    assert not next(iter(run.machine.attempts.values())).speculation


# --- votes -----------------------------------------------------------------------------------------------------------------


def held_votes(run: ScriptedRun, *votes: dict[str, int]) -> ScriptedRun:
    made, basis = [], b""
    for answers in votes:
        made.append(StepSamples(tuple((answer.encode(), count) for answer, count in answers.items()), sum(answers.values()), basis))
        winner, _ = leader(answers)
        basis = digest((winner or "").encode())
    return run.feed(SpeculationReturned(run._next(RunStep).call, tuple(made)))  # type: ignore[union-attr]


def test_the_machine_counts_the_votes_that_a_worker_held() -> None:
    run = ScriptedRun(policies(3), **chain(4, ahead_by=2, max_samples=8))
    held_votes(run, {"0": 2}, {"1": 3, "1?": 1}, {"2": 2, "2?": 1})  # the last one is not decided
    assert len(only(run, Verify).speculative) == 1  # type: ignore[union-attr]
    run.judges(True, True)
    assert (run.machine.state.committed, only(run, RunStep).step) == (2, 2)  # type: ignore[union-attr]


def test_speculation_on_an_undecided_vote_is_paid_for() -> None:
    run = ScriptedRun(policies(3, budget=BudgetSpec(tokens=1_000, reserve=(10, 0.0, 0.0))), **chain(2, ahead_by=2, max_samples=8))
    astray = StepSamples(((b"1", 2),), 2, digest(b"0?"), Cost(8))
    run.feed(SpeculationReturned(run._next(RunStep).call, (StepSamples(((b"0", 1), (b"0?", 1)), 2, b"", Cost(8)), astray)))  # type: ignore[union-attr]
    assert run.machine.state.cost.tokens == 8  # and that of the first step is booked when it ends
    assert run.machine.state.charged.tokens == 20 + 8 + 20


def test_a_first_step_whose_vote_is_not_decided_asks_for_further_samples() -> None:
    run = ScriptedRun(policies(3), **chain(2, ahead_by=2, max_samples=8))
    held_votes(run, {"0": 2, "0?": 1})
    more = only(run, RunStep)
    assert (more.step, more.sample, more.speculate) == (0, 3, None)  # type: ignore[union-attr]
    run.returns("0")
    assert only(run, Verify).output.digest == digest(b"0")  # type: ignore[union-attr]


def test_the_leader_of_a_vote_and_its_lead() -> None:
    assert leader({}) == (None, 0)
    assert leader({"a": 2, "b": 2}) == ("a", 0)
    assert leader({"a": 1, "b": 4, "c": 3}) == ("b", 1)


# --- loss, time and cancellation ---------------------------------------------------------------------------------------------


def test_after_a_lost_worker_the_step_runs_alone() -> None:
    run = ScriptedRun(policies(3), **chain(4)).loses_worker()
    assert only(run, RunStep).speculate is None  # type: ignore[union-attr]
    run.returns("0").passes()
    assert only(run, RunStep).speculate == 2  # type: ignore[union-attr]


def test_a_new_owner_knows_nothing_of_speculative_work() -> None:
    run = ScriptedRun(policies(3), **chain(4)).speculates("0", "1", "2", "3")
    run.claim()
    asked = only(run, RunStep)
    assert (asked.step, asked.speculate) == (0, 3)  # type: ignore[union-attr]
    assert kinds(run) == ["RunAdmitted", "OwnerClaimed", "OwnerClaimed"]


def test_a_cancelled_run_books_speculative_work() -> None:
    run = ScriptedRun(policies(3), **chain(4)).speculates("0", "1", "2", "3", tokens=5).says("cancel")
    assert any(isinstance(command, CancelAttempt) for command in run.open)
    assert run.machine.state.cost.tokens == 20


def test_a_late_reply_books_all_that_it_cost() -> None:
    run = ScriptedRun(policies(3), **chain(2, timeout_s=4.0))
    late = run._next(RunStep).call  # type: ignore[union-attr]
    run.feed(Tick(), 9.0)
    steps = StepSamples(((b"0", 1),), 1, b"", Cost(5)), StepSamples(((b"1", 1),), 1, digest(b"0"), Cost(5))
    run.feed(SpeculationReturned(late, steps, Cost(3)))
    run.commits("0").commits("1")
    assert run.machine.state.cost.tokens == 13


# --- permits -----------------------------------------------------------------------------------------------------------------


def granted(run: ScriptedRun, count: int) -> ScriptedRun:
    for _ in range(count):
        run.grants()
    return run


def test_every_step_that_speculates_has_a_permit_of_its_own() -> None:
    run = ScriptedRun(policies(2, breaker=True), **chain(3))
    assert only(run, AcquirePermit).attempt_id == f"{RUN}/0/0/0"  # type: ignore[union-attr]
    granted(run, 3)
    assert only(run, RunStep).speculate == 2  # type: ignore[union-attr]
    assert len(run.machine.permits()) == 3
    run.speculates("0", "1", "2").judges(True, False, True)
    outcomes = [command.outcome for command in run.open if isinstance(command, ReleasePermit)]
    assert sorted(outcomes) == ["failure", "released", "success"]


def test_a_denied_permit_ends_speculation_and_not_the_attempt() -> None:
    run = granted(ScriptedRun(policies(2, breaker=True), **chain(3)), 2).denies_permit(30.0)
    assert only(run, RunStep).speculate == 1  # type: ignore[union-attr]
    assert run.machine.state.parked is None


# --- budgets -----------------------------------------------------------------------------------------------------------------


def budgeted(tokens: int | None = None, attempts: int | None = None, **words: object) -> ScriptedRun:
    budget = BudgetSpec(attempts=attempts, tokens=tokens, reserve=(10, 0.0, 0.0))
    return ScriptedRun(policies(3, budget=budget), **chain(4, **words))


def test_a_budget_reserves_for_each_attempt_before_it_speculates() -> None:
    run = budgeted(tokens=1_000)
    started = [decode_record(one) for one in run.log if isinstance(decode_record(one), AttemptStarted)]
    assert [one.step for one in started] == [0, 1, 2, 3]  # type: ignore[union-attr]
    assert (run.machine.state.charged.tokens, run.machine.state.attempts_started) == (40, 4)
    run.speculates("0", "1", "2", "3", tokens=7).judges(True, True, True, True)
    assert run.machine.state.charged.tokens == run.machine.state.cost.tokens == 28


def test_a_budget_that_does_not_go_so_far_lets_fewer_steps_speculate() -> None:
    assert only(budgeted(tokens=25), RunStep).speculate == 1  # type: ignore[union-attr]
    assert only(budgeted(attempts=3), RunStep).speculate == 2  # type: ignore[union-attr]
    assert only(budgeted(tokens=69, ahead_by=2, max_samples=4), RunStep).speculate == 2  # type: ignore[union-attr]


def test_what_was_discarded_costs_what_it_cost() -> None:
    run = budgeted(tokens=1_000).speculates("0", "1", "2", "3", tokens=7).judges(True, False, True, True)
    state = run.machine.state
    assert state.cost.tokens == 28
    assert state.charged.tokens == 28 + 30  # and what those that run next may cost
    assert [decode_record(one).settles for one in run.log if isinstance(decode_record(one), CostBooked)] == [((2, 0), (3, 0))]  # type: ignore[union-attr]


def test_speculation_of_a_lost_worker_stays_charged() -> None:
    run = budgeted(tokens=1_000).loses_worker()
    assert run.machine.state.charged.tokens == 50
    run.returns("0", tokens=7).passes()
    # Only what is reserved for the step itself is known and given back: 30 for the lost ones stay, 10 of the lost first try too.
    assert run.machine.state.charged.tokens == 40 + 7 + 30


def test_what_never_left_settles_nothing_of_what_did_before() -> None:
    run = budgeted(tokens=85, timeout_s=4.0)
    run.feed(Tick(), 30.0)  # 40 are lost; the next attempt gets 40 more, and that is lost as well
    run.feed(Tick(), 30.0)
    assert run.machine.state.finished is not None
    assert run.machine.state.charged.tokens == 80


def test_a_log_that_reserves_for_what_may_not_speculate_is_refused() -> None:
    run = budgeted(tokens=1_000)
    for step in (1, 3):
        fold(RUN, [*run.log, encode_record(AttemptStarted(step, 0, 0, 1, Cost(10)))])
    impure = ScriptedRun(policies(3, budget=BudgetSpec(tokens=1_000)), a=None, b=None)
    with pytest.raises(LogCorrupted, match="nor may it speculate"):
        fold(RUN, [*impure.log, encode_record(AttemptStarted(1, 0, 0, 0, Cost(10)))])


def test_a_commit_out_of_turn_is_refused() -> None:
    run = ScriptedRun(policies(3), **chain(3)).speculates("0", "1", "2").judges(True, True, True)
    first = next(at for at, one in enumerate(run.log) if isinstance(decode_record(one), StepCommitted))
    with pytest.raises(LogCorrupted, match="not ready"):
        fold(RUN, [*run.log[:first], run.log[first + 1]])


def test_what_was_judged_in_speculation_is_not_judged_again() -> None:
    run = ScriptedRun(policies(3, max_verifier_faults=3), **chain(2)).speculates("0", "1")
    fault = VerificationResult.fault("down", verifier="v1", cost=Cost(2))
    passed = VerificationResult.ok(verifier="v1", cost=Cost(2))
    run.feed(VerdictReturned(run._next(Verify).call, fault, speculative=(Verdict(passed),))).feed(Tick(), 60.0)  # type: ignore[union-attr]
    again = run._next(Verify)
    assert again.speculative == ()  # type: ignore[union-attr]
    run.feed(VerdictReturned(again.call, passed))  # type: ignore[union-attr]
    assert run.machine.state.finished is not None
    assert run.machine.state.cost.tokens == 6


def test_a_verifier_that_failed_in_speculation_is_asked_again_when_it_says() -> None:
    run = ScriptedRun(policies(3, verifier_hold_s=60.0), **chain(2)).speculates("0", "1")
    later = VerifierFault(FaultKind.RATE_LIMITED, source="v1", retry_after_s=20.0)
    fault = VerificationResult.fault("not now", verifier="v1", failure=later)
    run.feed(VerdictReturned(run._next(Verify).call, VerificationResult.ok(verifier="v1"), speculative=(Verdict(fault),)))  # type: ignore[union-attr]
    assert run.machine.state.committed == 1
    assert run.machine.wake_at is not None
    assert run.machine.wake_at >= run.now + 20.0
    run.feed(Tick(), 30.0).passes()
    assert run.machine.state.finished is not None


def test_a_verdict_that_is_too_dear_in_company_is_asked_for_alone() -> None:
    run = budgeted(tokens=1_000).speculates("0", "1", "2", "3", tokens=7)
    passed = VerificationResult.ok(verifier="v1", cost=Cost(2))
    short = VerificationResult.fault("too dear", verifier="v1", short_of="tokens")
    asked = run._next(Verify)
    assert asked.allowance.tokens == 1_000 - 28  # type: ignore[union-attr]  # for all four together
    run.feed(VerdictReturned(asked.call, passed, speculative=(Verdict(passed), Verdict(short), Verdict(passed))))  # type: ignore[union-attr]
    assert (run.machine.state.committed, only(run, Verify).step) == (2, 2)  # type: ignore[union-attr]
    run.feed(VerdictReturned(run._next(Verify).call, short))  # type: ignore[union-attr]
    assert (run.machine.state.finished, only(run, Verify).speculative) == (None, ())  # type: ignore[union-attr]  # speculative work is given up
    run.feed(VerdictReturned(run._next(Verify).call, short))  # type: ignore[union-attr]
    assert run.machine.state.finished is not None
