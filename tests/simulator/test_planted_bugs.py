"""Tests that the simulator catches every planted bug, on a seed that passes without it."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache

import pytest

from tests.simulator.__main__ import simulate
from tests.simulator.faults import Faults
from tests.simulator.mutants import BUGS
from tests.simulator.world import World

SEEDS = range(3_000)  # `make sim` checks the invariants on all of them


def _survives(faults: Faults) -> bool:
    """Return True if processes keep their runs, so that no takeover hides a run that is stuck."""
    return not (
        faults.crash_before_append
        or faults.crash_after_append
        or faults.crash_amid_commands
        or faults.drain
        or faults.pause
    )


def _failovers(seed: int, faults: Faults) -> float:
    return (
        (faults.failover + 10 * faults.failover_at_claim)
        * _survives(faults)
        * (seed % 5 in (0, 3))
        * (1 - faults.crash_at_failover)
    )


def _rollbacks(seed: int, faults: Faults) -> float:
    return faults.bad_output * faults.blame


def _pauses(seed: int, faults: Faults) -> float:
    return faults.pause * (
        not faults.frozen_clock and not faults.failover and not faults.failover_at_claim
    )


def _journals(seed: int, faults: Faults) -> float:
    return seed % 4 == 3


def _children(seed: int, faults: Faults) -> float:
    return seed % 8 == 7


# How likely a seed is to expose a bug that few seeds expose. Any change to the runtime can change
# the course of a seed, but not its faults, so the seeds are tried in this order.
CHANCES: dict[str, Callable[[int, Faults], float]] = {
    "majority_wins_a_field": lambda seed, _: seed % 16 == 8,
    "late_owner_dispatches": _pauses,
    "lapse_unnoticed": lambda seed, faults: _pauses(seed, faults) * faults.worker_lost,
    "restored_under_another_token": lambda _, faults: (
        faults.failover_at_claim * faults.read_slow * faults.crash_amid_commands
    ),
    "owner_by_epoch_only": lambda _, faults: (
        faults.failover_at_claim * faults.request_late * faults.request_twice
    ),
    "refused_run_forgotten": _failovers,
    "lost_end_unnoticed": _failovers,
    "rewind_unnoticed": _failovers,
    "command_lost_during_an_append": lambda seed, faults: (seed % 16 == 2) * faults.late_command,
    "reply_of_an_earlier_epoch": lambda _, faults: (
        faults.reply_late * faults.reply_twice * faults.crash_amid_commands
    ),
    "named_time_not_heard": lambda _, faults: faults.verdict_fault * faults.verdict_has_retry_time,
    "late_verdict_after_rollback": lambda _, faults: (
        _survives(faults) * faults.verdict_lost * faults.bad_output
    ),
    "rollback_lists_too_little": _rollbacks,
    "rollback_without_a_retry": _rollbacks,
    "rollback_ignores_effects": lambda seed, faults: (
        _journals(seed, faults) * _rollbacks(seed, faults)
    ),
    "rollback_keeps_a_dependent": _rollbacks,
    "lineage_stays_after_rollback": _rollbacks,
    "attempts_restart_after_rollback": _rollbacks,
    "repeat_never_reaches_people": lambda _, faults: faults.bad_output * faults.same_bad_again,
    "timeouts_refunded": lambda _, faults: faults.never_returns + faults.worker_lost,
    "approval_of_another_output": lambda _, faults: faults.late_command,
    "parked_for_ever": lambda _, faults: (
        _survives(faults) * faults.bad_output * (not faults.parked_run_moved)
    ),
    "effects_undone_by_a_rejection": lambda seed, faults: (
        _journals(seed, faults) * faults.bad_output
    ),
    "effects_undone_by_a_rollback": lambda seed, faults: (
        _journals(seed, faults) * _rollbacks(seed, faults)
    ),
    "rewind_passes_the_last_effect": lambda seed, faults: (
        _journals(seed, faults) * faults.bad_output
    ),
    "rejected_work_given_back": lambda seed, faults: _journals(seed, faults) * faults.bad_output,
    "answer_outlives_a_rejection": lambda seed, faults: _journals(seed, faults) * faults.bad_output,
    "run_ends_before_its_effect": lambda seed, faults: _journals(seed, faults) * faults.step_raises,
    "late_result_dropped": lambda seed, faults: _journals(seed, faults) * faults.step_raises,
    "human_asked_about_a_running_effect": _children,
    "last_answer_counts": _journals,
    "answers_wake_nobody": _journals,
    "parent_not_woken": _children,
    "children_told_after_the_end": _children,
    "children_lost_with_their_owner": _children,
}

# These seeds are tried first. A seed that is out of date only costs time;
# `python -m tests.simulator --bug NAME` lists new ones.
CAUGHT_BY = {
    "effect_repeated_by_the_next_owner": 35,
    "samples_lost_with_their_owner": 0,
    "verifier_overruled_implicitly": 8,
    "rewind_unnoticed": 233,
    "approval_of_another_output": 1829,
    "fault_is_a_pass": 14,
    "calls_lost_with_their_owner": 3,
    "entries_out_of_order": 3,
    "repeated_message_recorded_twice": 15,
    "fenced_append_accepted": 17,
    "workers_without_end": 114,
    "lost_verdict_waited_for": 2,
    "budget_starts_anew_with_a_retry": 33,
    "human_asked_about_a_running_effect": 295,
    "last_answer_counts": 3,
    "children_lost_with_their_owner": 7,
    "repeat_never_reaches_people": 2786,
    "run_ends_before_its_effect": 463,
    "rewind_passes_the_last_effect": 1599,
    "effects_undone_by_a_rollback": 11,
    "rollback_ignores_effects": 11,
    "rollback_without_a_retry": 186,
    "restored_under_another_token": 1766,
    "reply_of_an_earlier_epoch": 1788,
    "lapse_unnoticed": 2783,
    "command_lost_during_an_append": 2498,
    "answer_outlives_a_rejection": 1571,
    "timeouts_refunded": 1890,
    "rollback_lists_too_little": 107,
    "rollback_keeps_a_dependent": 107,
    "effects_undone_by_a_rejection": 1351,
    "late_result_dropped": 1759,
    "owner_by_epoch_only": 2847,
    "late_owner_dispatches": 2545,
    "disagreement_is_approved": 196,
    "parent_not_woken": 103,
    "earlier_decision_ignored": 300,
    "repeat_judged_alike": 27,
    "lost_end_unnoticed": 90,
}


@cache
def _faults() -> list[Faults]:
    return [World.draw_faults(seed) for seed in SEEDS]


def seeds_for(bug: str) -> list[int]:
    chance = CHANCES.get(bug, lambda *_: 0.0)
    return sorted(
        SEEDS, key=lambda seed: (seed != CAUGHT_BY.get(bug), -chance(seed, _faults()[seed]))
    )


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUGS)
def test_planted_bug_is_caught(bug: str) -> None:
    outcome = next(
        (
            outcome
            for outcome in (simulate(seed, bug) for seed in seeds_for(bug))
            if outcome.invariant
        ),
        None,
    )
    assert outcome is not None
    assert not any(
        name in outcome.invariant + outcome.what for name in ("AttributeError", "TypeError")
    ), f"the planted bug no longer matches the code: {outcome.what}"
    assert not simulate(outcome.seed).invariant
    assert simulate(outcome.seed, bug).what == outcome.what
