"""The overhead benchmark: its programs explain themselves, its probes measure, and its report judges by the figures alone."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from agentraft_ray import Coordinator, RunResult, Task
from benchmarks.__main__ import PROGRAMS, main
from benchmarks.by_turns import Checkout, Comparison
from benchmarks.machine import describe_machine
from benchmarks.overhead.figures import LiveRuns, Load, LongRun, Probe, RecordedCalls, Sample, ServerFacts, Storage
from benchmarks.overhead.probe import (
    SIZES,
    measure_calls,
    measure_live_runs,
    measure_load,
    measure_long_run,
    measure_plain_steps,
    measure_storage,
)
from benchmarks.overhead.report import report

ROOT = Path(__file__).parents[2]


@pytest.fixture(autouse=True)
def _short_warm_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("benchmarks.overhead.probe._WARM_UP_STEPS", 60)


def _load(steps_per_s: float) -> Load:
    sample = Sample(steps_per_s, 100.0, 200.0, 80.0, 25.0)
    server = ServerFacts("valkey 9.1.2", "always", 5, 0)
    return Load("embedded", 1_000, 2_000, "RPUSH loop", (sample,), (sample,), server)


def _report(directory: Path, *, steps_per_s: float = 12_000.0, large: int = 316_000) -> str:
    storage = Storage("embedded", {10: 3_600, 100: 32_000, 1_000: large}, {10: 7_000, 100: 60_000, 1_000: 600_000})
    long = LongRun("embedded", 100, ((10, 1.0, 2**20), (50, 2.0, 2**20), (100, 3.0, 2**20)), 90.0)
    return report(describe_machine(directory), (_load(steps_per_s), storage, LiveRuns("memory", 10, 2_048.0), long))


@pytest.mark.parametrize(("steps_per_s", "verdict"), [(10_000.0, ": MET (10,000)"), (9_999.0, ": NOT MET (9,999)")])
def test_the_report_says_whether_the_aim_was_met_and_what_the_cpu_would_allow(tmp_path: Path, steps_per_s: float, verdict: str) -> None:
    text = _report(tmp_path, steps_per_s=steps_per_s)
    assert verdict in text
    assert "a core for Python allows 12,500 and one for the server 40,000" in " ".join(text.split())
    assert max(map(len, text.splitlines())) <= 80


@pytest.mark.parametrize(("large", "verdict"), [(316_000, "PASS"), (400_000, "FAIL")])
def test_the_report_says_whether_storage_is_linear(tmp_path: Path, large: int, verdict: str) -> None:
    assert f"linear within 10%: {verdict}" in _report(tmp_path, large=large)


async def test_a_load_pairs_every_repetition_with_its_baseline(tmp_path: Path) -> None:
    found = await measure_load(Probe("load", "memory", str(tmp_path), runs_at_a_time=4, steps=3, repetitions=2, seconds=0.01))
    assert len(found.ours) == len(found.baseline) == 2
    assert found.runs >= 4
    assert all(sample.steps_per_s > 0 and sample.p50_us <= sample.p99_us for sample in (*found.ours, *found.baseline))
    assert found.server is None


async def test_storage_of_the_memory_store_is_linear(tmp_path: Path) -> None:
    found = await measure_storage(Probe("storage", "memory", str(tmp_path)))
    low, high = found.slopes
    assert tuple(found.log_bytes) == SIZES
    assert high / low == pytest.approx(1.0, abs=0.1)


async def test_memory_probes_bring_their_runs_to_the_gate_and_to_the_end(tmp_path: Path) -> None:
    live = await measure_live_runs(Probe("live", "memory", str(tmp_path), runs_at_a_time=5, steps=4))
    long = await measure_long_run(Probe("long", "memory", str(tmp_path), steps=40))
    assert live.runs == 5
    assert [steps for steps, _, _ in long.marks] == [4, 20, 40]


def test_the_command_line_lists_its_programs_and_refuses_others(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--help"]) == 0
    listed = capsys.readouterr().out
    assert all(name in listed for name in PROGRAMS)
    assert main(["no-such-program"]) == 2
    assert "there is no program 'no-such-program'" in capsys.readouterr().err


async def test_plain_steps_are_measured_beside_coroutines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run, ids = Coordinator.run, list[str]()

    async def noted(self: Coordinator, task: Task) -> RunResult:
        ids.append(task.id)
        return await run(self, task)

    monkeypatch.setattr(Coordinator, "run", noted)
    found = await measure_plain_steps(Probe("plain", "memory", str(tmp_path), runs_at_a_time=2, steps=3, repetitions=2, seconds=0.01))
    assert len(set(ids)) == len(ids), "a run that has finished is answered from its log, which costs next to nothing"
    assert len(found.plain) == len(found.coroutines) == 2
    assert found.ratio > 0


async def test_recorded_calls_are_measured_beside_committed_steps(tmp_path: Path) -> None:
    found = await measure_calls(Probe("calls", "memory", str(tmp_path), runs_at_a_time=2, steps=3, repetitions=2, seconds=0.01))
    assert len(found.calls) == len(found.commits) == 2
    assert all(0 < sample.p50_us <= sample.p99_us for sample in (*found.calls, *found.commits))
    assert 0 < found.bare_us < found.p50_us, "a call that is recorded cannot be quicker than the call itself"


@pytest.mark.parametrize(("p50_us", "verdict"), [(1_200.0, "MET"), (1_201.0, "NOT MET")])
def test_the_report_says_what_a_recorded_call_costs_beside_a_commit(tmp_path: Path, p50_us: float, verdict: str) -> None:
    call, commit = Sample(1_000.0, p50_us, 2_000.0, 300.0, 25.0), Sample(800.0, 1_500.0, 2_000.0, 400.0, 25.0)
    text = report(describe_machine(tmp_path), (RecordedCalls("embedded", 1, (call,), (commit,), 0.1),))
    assert "0.75x" in text
    assert "a call costs no more than a committed step: MET" in " ".join(text.split())
    assert f"aim: at most 1,200 us at p50: {verdict} (" in " ".join(text.split())
    assert max(map(len, text.splitlines())) <= 80


def test_another_checkout_is_measured_by_turns(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for name in ("agentraft_ray", "benchmarks"):
        (tmp_path / name).symlink_to(ROOT / name)
    words = ["overhead", "--quick", "--store", "memory", "--runs-at-a-time", "2", "--only", "load", "--directory", str(tmp_path / "work")]
    assert main([*words, "--against", str(tmp_path), "--json", str(tmp_path / "found.json")]) == 0
    printed = capsys.readouterr().out
    assert all(text in printed for text in (f"B = {tmp_path}", "steps/s", "CPU us a step"))
    assert max(map(len, printed.splitlines())) <= 80 + len(str(tmp_path))
    found = msgspec.json.decode((tmp_path / "found.json").read_bytes(), type=list[Comparison])
    assert all(one.low <= one.ratio <= one.high for one in found)


def test_a_folder_without_the_package_is_no_checkout(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["overhead", "--against", str(tmp_path), "--directory", str(tmp_path)]) == 1
    assert "must be the root of a checkout or a commit" in capsys.readouterr().err


@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="needs the repository's history")
def test_commit_is_extracted_and_removed() -> None:
    with Checkout.opened("HEAD") as checkout:
        assert (checkout.path / "benchmarks" / "by_turns.py").is_file()
        assert (checkout.path / "agentraft_ray" / "actors" / "worker.py").is_file()
    assert not checkout.path.exists()
