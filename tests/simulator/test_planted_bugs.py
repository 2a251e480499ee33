"""The simulator can fail: it catches every mutant, on a seed that is sound without the bug."""

from __future__ import annotations

import pytest

from tests.simulator.__main__ import simulate
from tests.simulator.mutants import BUGS

SEEDS = range(3_000)  # `make sim` checks the laws on all of them, `make test` on the first 500

# The first seeds that catch the bugs which few seeds catch; they are tried first. One that is out of date costs only time, and
# `python -m tests.simulator --bug NAME` lists new ones.
CAUGHT_BY = {
    "late_result_dropped": 19,
    "late_owner_dispatches": 22,
    "approval_of_another_output": 22,
    "rollback_lists_too_little": 30,
    "children_lost_with_their_owner": 71,
    "parked_for_ever": 57,
    "reply_of_an_earlier_epoch": 68,
    "named_time_not_heard": 95,
    "workers_without_end": 80,
    "owner_by_epoch_only": 86,
    "late_verdict_after_rollback": 94,
    "reservations_refunded_on_claim": 116,
    "rollback_keeps_a_dependent": 142,
    "repeat_never_reaches_people": 234,
    "timeouts_refunded": 182,
    "rewind_passes_the_last_effect": 195,
    "effects_undone_by_a_rejection": 211,
    "effects_undone_by_a_rollback": 399,
    "rewind_unnoticed": 488,
}


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUGS)
def test_a_mutant_is_caught_and_is_the_reason(bug: str) -> None:
    seeds = sorted(SEEDS, key=lambda seed: seed != CAUGHT_BY.get(bug))
    outcome = next((outcome for outcome in (simulate(seed, bug) for seed in seeds) if outcome.law), None)
    assert outcome is not None
    assert "AttributeError" not in outcome.what, f"it does not fit the code any more: {outcome.what}"
    assert "TypeError" not in outcome.what, f"it does not fit the code any more: {outcome.what}"
    assert not simulate(outcome.seed).law
    assert simulate(outcome.seed, bug).what == outcome.what
