"""Tests of the protocol without a host: golden files, folding, tampering and determinism."""

import os
import pickle
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import get_args

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from agentraft_ray._core.protocol import RunMachine, RunState, decode_record, encode_record, fold
from agentraft_ray._core.protocol.data.calls import Question
from agentraft_ray._core.protocol.data.messages import (
    Call,
    PermitGranted,
    StepRaised,
    StepReturned,
    Tick,
    VerdictReturned,
)
from agentraft_ray._core.protocol.data.plan import Policies
from agentraft_ray._core.protocol.data.records import (
    Record,
    RunAdmitted,
    RunFinished,
    RunParked,
    StepCommitted,
    decode_task,
)
from agentraft_ray._core.protocol.data.waits import Wait
from agentraft_ray._core.protocol.folding.apply import apply_record
from agentraft_ray._util.identity import GENESIS, chain
from agentraft_ray.errors import LogCorrupted
from agentraft_ray.taxonomy import FailureCause, VerificationResult
from tests.core.protocol.scripted_runs import RUN, SCRIPTED, ScriptedRun
from tests.support.decisions import command_of
from tests.system.simulator.world import World

GOLDEN = Path(__file__).resolve().parents[2] / "support" / "golden"
REWRITE = "AGENTRAFT_REWRITE_GOLDEN"
scripted = pytest.mark.parametrize("make", SCRIPTED.values(), ids=SCRIPTED)


def golden(folder: str, name: str, text: str) -> str:
    """Return the content of a golden file, rewriting it first if `REWRITE` is set."""
    file = GOLDEN / folder / f"{name}.txt"
    if os.environ.get(REWRITE):
        file.write_text(text)
    assert file.is_file(), f"{file.name} is missing; create it with {REWRITE}=1"
    return file.read_text()


@cache
def simulated_logs() -> list[tuple[str, list[bytes]]]:
    found = []
    for seed in (3, 14, 25, 36):
        world = World(seed)
        world.run()
        found += [(run, row.records) for run, row in world.store.table.runs.items()]
    return found


ANY_LOG = st.deferred(lambda: st.sampled_from(simulated_logs()))


@scripted
def test_scripted_run_matches_golden_trace(make: Callable[[], ScriptedRun]) -> None:
    """After an intended change, set AGENTRAFT_REWRITE_GOLDEN=1 and review the diff."""
    trace = "\n".join(make().trace) + "\n"
    assert trace == golden("traces", make.__name__, trace)


@scripted
def test_live_state_equals_state_rebuilt_from_log(
    make: Callable[[], ScriptedRun],
) -> None:
    run = make()
    state = fold(RUN, run.log)
    assert state == run.machine.state
    assert state.finished is not None


def test_scripted_runs_cover_all_record_types() -> None:
    seen = {type(decode_record(stored)) for make in SCRIPTED.values() for stored in make().log}
    assert set(get_args(Record)) - seen == set()


@scripted
def test_log_resumes_from_every_position(make: Callable[[], ScriptedRun]) -> None:
    log = make().log
    for length in range(2, len(log) + 1):
        machine = RunMachine(fold(RUN, log[:length]))
        machine.start(1e6)
        ready = machine.take_ready()
        assert machine.state.finished is not None or ready is not None or machine.idle


def test_records_survive_encoding_round_trip() -> None:
    for _, log in simulated_logs():
        for stored in log:
            assert encode_record(decode_record(stored)) == stored


def test_task_is_decoded_without_the_rest_of_its_record() -> None:
    for _, (first, *others) in simulated_logs():
        admitted = decode_record(first)
        assert isinstance(admitted, RunAdmitted)
        assert decode_task(first) == admitted.task
        assert not any(map(decode_task, others))
        with pytest.raises(LogCorrupted):
            decode_task(first[:-1])


@given(st.data())
def test_modified_record_is_detected(data: st.DataObject) -> None:
    run, log = data.draw(ANY_LOG)
    position = data.draw(st.integers(0, len(log) - 1))
    offset = data.draw(st.integers(0, len(log[position]) - 1))
    changed = bytearray(log[position])
    changed[offset] ^= data.draw(st.integers(1, 255))
    assert_tampering_detected(run, log, [*log[:position], bytes(changed), *log[position + 1 :]])


@given(st.data())
def test_omitted_repeated_or_moved_record_is_detected(
    data: st.DataObject,
) -> None:
    run, log = data.draw(ANY_LOG)
    position, other = (
        data.draw(st.integers(0, len(log) - 1)),
        data.draw(st.integers(0, len(log) - 1)),
    )
    rest = [*log[:position], *log[position + 1 :]]
    assert_tampering_detected(run, log, rest)
    assert_tampering_detected(run, log, [*log[: position + 1], *log[position:]])
    if log[position] != log[other]:
        assert_tampering_detected(run, log, [*rest[:other], log[position], *rest[other:]])


def assert_tampering_detected(run: str, log: list[bytes], tampered: list[bytes]) -> None:
    if tampered == log:
        return
    try:
        state = fold(run, tampered)
    except LogCorrupted:
        return
    assert (state.index, state.head) != (len(log), fold(run, log).head)


def test_cached_digest_does_not_validate_other_bytes() -> None:
    for run, log in simulated_logs():
        for position, stored in enumerate(log):
            record = decode_record(stored)
            if not isinstance(record, StepCommitted) or record.output.data is None:
                continue
            output = record.output
            for forged in (
                msgspec.structs.replace(output, data=output.data + b"x"),
                msgspec.structs.replace(output, digest=bytes(32)),
            ):
                state = fold(run, log[:position])
                assert state.create_payload(output.data) == output
                with pytest.raises(LogCorrupted):
                    apply_record(state, msgspec.structs.replace(record, output=forged), stored)
            state = fold(run, log[:position])
            apply_record(
                state,
                msgspec.structs.replace(record, output=state.create_payload(output.data)),
                stored,
            )
            assert state == fold(run, log[: position + 1])


@given(ANY_LOG, st.data())
def test_log_validation_rejects_commit_with_altered_verdict(
    found: tuple[str, list[bytes]], data: st.DataObject
) -> None:
    run, log = found
    positions = [
        k for k, stored in enumerate(log) if isinstance(decode_record(stored), StepCommitted)
    ]
    if not positions:
        return
    position = data.draw(st.sampled_from(positions))
    record = decode_record(log[position])
    assert isinstance(record, StepCommitted)
    certificate = record.certificate
    forged = msgspec.structs.replace(
        certificate,
        **data.draw(
            st.sampled_from(
                [
                    {"run": certificate.run + "x"},
                    {"lineage": certificate.lineage + 1},
                    {"attempt": certificate.attempt + 1},
                    {"inputs": bytes(32)},
                    {"parents": (*certificate.parents, 0)},
                    {"output": bytes(32)},
                    {"goal": bytes(32)},
                    {"policy": bytes(32)},
                    {"kind": "reject"},
                    {"kind": "fault"},
                ]
            )
        ),
    )
    if forged == certificate:  # A human approved an output that the verifier rejected.
        return
    with pytest.raises(LogCorrupted):
        fold(
            run,
            [*log[:position], encode_record(msgspec.structs.replace(record, certificate=forged))],
        )


def test_log_validation_rejects_log_of_another_run() -> None:
    for run, log in simulated_logs():
        with pytest.raises(LogCorrupted):
            fold(run + "-other", log)


def test_log_head_is_hash_chain_of_stored_bytes() -> None:
    for run, log in simulated_logs():
        head = GENESIS
        for stored in log:
            head = chain(head, stored)
        assert fold(run, log).head == head


def test_applying_records_one_by_one_equals_replaying_whole_log() -> None:
    for run, log in simulated_logs():
        state = RunState(run)
        for stored in log:
            apply_record(state, decode_record(stored), stored)
        assert state == fold(run, log)


@scripted
def test_same_events_produce_identical_logs(make: Callable[[], ScriptedRun]) -> None:
    first, second = make(), make()
    assert first.log == second.log
    assert first.trace == second.trace


@scripted
def test_records_and_messages_survive_a_pickle_round_trip(make: Callable[[], ScriptedRun]) -> None:
    run = make()
    records = [decode_record(stored) for stored in run.log]
    assert pickle.loads(pickle.dumps(records)) == records
    machine = RunMachine(fold(RUN, run.log[:2]))
    machine.start(1e6)
    ready = machine.take_ready()
    assert pickle.loads(pickle.dumps(ready)) == ready


@scripted
def test_late_and_unknown_replies_change_nothing(make: Callable[[], ScriptedRun]) -> None:
    run = make()
    for length in range(2, len(run.log)):
        machine = RunMachine(fold(RUN, run.log[:length]))
        machine.start(1e6)
        machine.take_ready()
        old = machine.token._replace(owner="another")
        before = (machine.state.index, machine.state.head, sorted(machine.attempts))
        for number in range(1, 6):
            call = Call(old, number)
            machine.feed(StepReturned(call, b"late"), 1e6)
            machine.feed(StepRaised(call, FailureCause.RAISED, "late"), 1e6)
            machine.feed(VerdictReturned(call, VerificationResult.ok(verifier="v1")), 1e6)
            machine.feed(PermitGranted(call, None), 1e6)
        assert (machine.state.index, machine.state.head, sorted(machine.attempts)) == before
        assert machine.take_ready() is None


@pytest.mark.slow
@given(
    st.sampled_from(["approve", "deny", "pick", "edit", "answer", "other"]), st.text(max_size=32)
)
def test_unknown_command_is_removed_from_inbox_and_ignored(kind: str, wait: str) -> None:
    for make in SCRIPTED.values():
        run = make()
        machine = RunMachine(fold(RUN, run.log[:3]))
        if machine.state.finished is not None:
            continue
        machine.start(1e6)
        machine.take_ready()
        if machine.state.finished is not None:
            continue
        parked = machine.state.parked
        machine.feed(command_of("strange", kind, wait), 1e6)
        ready = machine.take_ready()
        assert ready is not None
        assert ready.taken == ("strange",)
        assert [(type(record).__name__, record.applied) for record in ready.decided] == [
            ("CommandTaken", False)
        ]
        assert machine.state.parked == parked


def test_slow_clock_of_new_owner_does_not_extend_backoff() -> None:
    run = ScriptedRun(Policies(verifier="v1", base_delay_s=2.0), only=None).raises("boom")
    run.now -= 5_000.0  # The next owner's clock is behind.
    run.claim()
    assert run.machine.wake_at is not None
    assert run.now + 1.0 <= run.machine.wake_at <= run.now + 2.0


def test_clock_tick_before_any_deadline_has_no_effect() -> None:
    run = SCRIPTED["retry_with_hint"]()
    machine = RunMachine(fold(RUN, run.log[:3]))
    machine.start(200.0)
    machine.take_ready()
    machine.feed(Tick(), 201.0)
    assert machine.take_ready() is None


def test_finished_run_emits_no_commands_when_restored() -> None:
    for run, log in simulated_logs():
        machine = RunMachine(fold(run, log))
        machine.start(1e6)
        machine.feed(Tick(), 2e6)
        assert machine.take_ready() is None
        assert isinstance(decode_record(log[-1]), RunFinished)
        assert isinstance(decode_record(log[0]), RunAdmitted)


@pytest.mark.parametrize(
    "wait",
    [Wait("rewound", message="3 records are gone"), Wait("poisoned", message="claimed too often")],
    ids=lambda wait: wait.kind,
)
def test_answer_does_not_resume_run_waiting_for_operator(wait: Wait) -> None:
    run = ScriptedRun(agent=None).calls("pay?", question=Question("Pay?"))
    run.machine = RunMachine(fold(RUN, run.log), listening=False)
    run.machine.persist(RunParked((wait,), run.now))
    run.answers_question("pay?", "yes", "a1")
    state = fold(RUN, run.log)
    assert (state.parked, state.step_progress(0).journal.answers) == ((wait,), {b"pay?": "yes"})
    run.claim()
    assert run.commits("paid").machine.state.finished is not None
