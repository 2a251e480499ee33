"""Tests that the cluster simulation passes, covers all faults and is deterministic."""

import os
import subprocess
import sys
from collections import Counter
from dataclasses import fields
from pathlib import Path
from random import Random
from typing import get_args

import pytest

from agentraft_ray._core.protocol.data.records import Record
from tests.system.simulator.command import Outcome, main, repeat_command, simulate, simulate_many
from tests.system.simulator.faults import NO_FAULTS, Faults
from tests.system.simulator.mutants import BUGS
from tests.system.simulator.world import World

ROOT = Path(__file__).resolve().parents[3]
# These seeds add rare events with effects, questions and decisions.
_RARE_SEEDS = (207, 211, 225, 243, 252, 290, 387, 434, 473, 511, 519, 667, 1187, 1599, 1927, 2019)
SMOKE_SEEDS = (*range(200), *_RARE_SEEDS)
QUICK_BUGS = (
    "act_before_persist",
    "no_owner_check",
    "commit_without_certificate",
    "finished_twice",
    "budget_starts_anew",
)


@pytest.fixture(scope="module")
def smoke() -> list[Outcome]:
    return list(simulate_many(SMOKE_SEEDS))


@pytest.mark.smoke
@pytest.mark.parametrize("kind", ["cluster", "replay"])
def test_invariants_hold_on_a_few_seeds(kind: str) -> None:
    broken = [seed for seed in range(700, 716) if simulate(seed, kind=kind).invariant]
    assert [repeat_command(seed, kind=kind) for seed in broken] == []


def test_invariants_hold_on_smoke_seeds(smoke: list[Outcome]) -> None:
    broken = [
        f"{outcome.what}\n  repeat it: {repeat_command(outcome.seed)}"
        for outcome in smoke
        if outcome.invariant
    ]
    assert not broken, "\n".join(broken)


def test_smoke_seeds_cover_all_faults_records_and_outcomes(
    smoke: list[Outcome],
) -> None:
    seen: Counter[str] = Counter()
    for outcome in smoke:
        seen.update(outcome.seen)
    expected = {field.name for field in fields(Faults)} | {
        record.__name__ for record in get_args(Record)
    }
    expected |= {
        "run succeeded",
        "run failed",
        "run cancelled",
        "wave",
        "command pick",
        "command edit",
        "child succeeded",
        "child failed",
        "breaker open",
        "breaker closed",
        "probe",
        "tail lost",
    }
    expected |= {
        "instant verdict",
        "step waits for the lease",
        "submitted again",
        "caller receives the result",
        "delivery timed",
    }
    expected |= {
        "stale execution",
        "operator resumes",
        "answer fenced",
        "answer leased",
        "answer moved",
    }
    expected |= {
        f"error {name}"
        for name in (
            "BudgetExhausted",
            "MaxRetriesExceeded",
            "ApprovalDenied",
            "CircuitBreakerOpen",
        )
    }
    expected |= {
        "call replayed",
        "equal calls in parallel",
        "answered twice",
        "answered while cancelled",
    }
    expected |= {f"{kind} for an unloaded run" for kind in ("approve", "answer", "cancel", "wake")}
    expected |= {"effect after a rejection", "effect after a rollback", "fork after an effect"}
    expected |= {
        "replay after a rewind",
        "question asked again",
        "child suspends its parent",
        "command wake",
        "effect not sent",
    }
    expected |= {
        "effect outlives its attempt",
        "effect of an earlier attempt awaited",
        "effect of unknown outcome",
    }
    expected |= {"release adds a step", "release rolled back", "release refused", "adoption"}
    expected |= {"release while a review waits"}
    expected.remove("SampleKept")  # Only a fork writes it. `tests/system/operations` runs forks.
    assert sorted(expected - (+seen).keys()) == []


def test_same_seed_gives_same_digest(smoke: list[Outcome]) -> None:
    assert [simulate(seed).digest for seed in SMOKE_SEEDS[:40]] == [
        outcome.digest for outcome in smoke[:40]
    ]
    assert len({outcome.digest for outcome in smoke}) == len(smoke)


def test_digest_does_not_depend_on_python_hash_seed(
    smoke: list[Outcome],
) -> None:
    script = (
        "from tests.system.simulator.command import simulate\n"
        "print([simulate(seed).digest for seed in "
        "range(25)])"
    )
    for hash_seed in ("1", "2"):
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        found = subprocess.run(
            [sys.executable, "-c", script],
            cwd=ROOT,
            env=environment,
            capture_output=True,
            text=True,
            check=True,
        )
        assert found.stdout.strip() == str([outcome.digest for outcome in smoke[:25]])


def test_simulation_without_faults_finishes_every_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Faults, "drawn", classmethod(lambda _cls, _rng: NO_FAULTS))
    for seed in range(40):
        world = World(seed)
        world.run()
        budgets = sum(
            world.seen[f"error {name}"] for name in ("BudgetExhausted", "MaxRetriesExceeded")
        )
        # A child run asks a question, or voters disagree, but the run is not allowed to wait.
        may_wait = world.agents.have_children or bool(world.seen["SampleRecorded"])
        budgets += world.seen["error OutputUndecided"] if may_wait else 0
        with_their_parents = world.seen["run cancelled"]
        assert world.seen["run succeeded"] + budgets + with_their_parents == len(world.scenarios)
        assert not with_their_parents or (budgets and world.agents.have_children)
        assert (
            world.seen["RolledBack"]
            == world.seen["stale execution"]
            == world.seen["answer moved"]
            == 0
        )


def test_each_fault_is_enabled_for_only_some_seeds() -> None:
    drawn = [Faults.drawn(Random(seed)) for seed in range(200)]
    for field in fields(Faults):
        on = sum(getattr(faults, field.name) > 0 for faults in drawn)
        assert 40 < on < 190, field.name
        assert all(0 <= getattr(faults, field.name) <= 1 for faults in drawn)


@pytest.mark.parametrize("bug", QUICK_BUGS)
def test_common_planted_bug_is_caught_within_60_seeds(bug: str) -> None:
    assert any(simulate(seed, bug).invariant for seed in range(60))


def test_planted_bug_is_unpatched_after_use() -> None:
    before = simulate(3).digest
    for bug in BUGS:
        with BUGS[bug]():
            pass
    assert simulate(3).digest == before


def test_violation_prints_command_to_reproduce_it(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert (
        main(["--seeds", "1", "--from", "0", "--bug", "finished_twice"], standalone_mode=False) == 1
    )
    printed = capsys.readouterr().out
    assert "seed 0 violates an invariant: nothing_follows_the_end" in printed
    assert "python -m tests.system.simulator --seeds 1 --from 0 --bug finished_twice" in printed


def test_passing_seeds_print_event_counts(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--seeds", "3", "--from", "10", "--only", "cluster"], standalone_mode=False) == 0
    printed = capsys.readouterr().out
    assert "3 seeds, 0 broken" in printed
    assert "StepCommitted" in printed


def test_refused_start_rejects_no_output() -> None:
    outcome = simulate(780185)
    assert not outcome.invariant, outcome.what


def test_command_runs_its_seeds_in_several_processes() -> None:
    command = [sys.executable, "-m", "tests.system.simulator", "--only", "replay", "--jobs", "2"]
    printed = subprocess.check_output([*command, "--seeds", "26"], cwd=ROOT, text=True)
    assert "replay: 26 seeds, 0 broken" in printed
