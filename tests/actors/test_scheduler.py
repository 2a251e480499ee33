"""The scheduler by itself: whose answer is whose, and what it holds."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from agentraft_ray import Pipeline, RulesVerifier, Step, Verifier
from agentraft_ray.actors.pipelines import LiveRun
from agentraft_ray.actors.remote_executor import RemoteExecutor
from agentraft_ray.actors.rpc.messages import Answered
from agentraft_ray.checkpoint.base import Answer, AnswerKind
from agentraft_ray.checkpoint.codec import encode_output
from agentraft_ray.checkpoint.encryption import NoCipher
from agentraft_ray.checkpoint.memory import InMemoryCheckpointStore
from agentraft_ray.identity import OwnerToken
from agentraft_ray.protocol.messages import AcquirePermit, PermitDenied, PermitGranted, StepReturned
from agentraft_ray.protocol.records import OwnerClaimed, RunAdmitted, Wait, encode_record
from agentraft_ray.protocol.state import RunState
from agentraft_ray.runtime.commands import cancel_command
from agentraft_ray.runtime.compiled_pipeline import RunSettings, compile_pipeline
from agentraft_ray.runtime.scheduler import Scheduler
from agentraft_ray.verifier import CallableVerifier
from tests.actors.hosted import TASK, Damaged


class Requests:
    def __init__(self) -> None:
        self.sent: list[Any] = []

    def send(self, request: Any, *, alone: bool = False, is_quick: bool = False) -> None:
        self.sent.append(request)

    def cancel(self, ticket: int) -> bool:
        return False


class Breakers:
    """Asks the breaker about everything."""

    def __init__(self) -> None:
        self.asked: list[AcquirePermit] = []
        self.settled: list[tuple[object, str]] = []

    def acquire(self, command: AcquirePermit, run_id: str, now: float) -> None:
        self.asked.append(command)

    def settle(self, permit: object, outcome: str) -> None:
        self.settled.append((permit, outcome))


class Hosted:
    """A program without a definition."""

    def __init__(self, verifier: Verifier | None = None) -> None:
        pipeline = Pipeline([Step("a", lambda ctx: "x")])
        self.compiled = compile_pipeline(pipeline, verifier or RulesVerifier(), RunSettings(on_open="park"))
        self.plan = self.compiled.plan
        self.fingerprint = self.identity = self.plan.fingerprint
        self.groups = ("",)
        self.seconds = [1.0]
        self.breakers = Breakers()
        self.counter = None
        self.answered: set[int] = set()


def run(hosted: Hosted, run_id: str) -> LiveRun:
    state = RunState(run_id)
    token = OwnerToken(1, "owner")
    for record in (
        RunAdmitted(run_id, TASK, hosted.plan.spec, hosted.fingerprint, time.time()),
        OwnerClaimed(token.epoch, token.owner, time.time()),
    ):
        state.apply(record, encode_record(record))
    return LiveRun(hosted, state, {}, InMemoryCheckpointStore(), NoCipher())  # type: ignore[arg-type]


def scheduler_of(workers: Requests, judges: Requests | None = None, clock: Callable[[], float] = time.time) -> Scheduler[LiveRun]:
    executor = RemoteExecutor(lambda _: workers, judges or Requests())
    scheduler: Scheduler[LiveRun] = Scheduler(clock, NoCipher(), executor)
    executor.on_answer = scheduler.answered
    return scheduler


def test_two_runs_that_ask_the_breaker_under_the_same_number_get_an_answer_each() -> None:
    hosted, workers = Hosted(), Requests()
    scheduler = scheduler_of(workers)
    for run_id in ("one", "other"):
        scheduler.adopt(run(hosted, run_id))
    first, second = hosted.breakers.asked
    assert first.call == second.call
    scheduler.permitted(PermitGranted(first.call, "permit 1"))
    assert [work.run_id for work in workers.sent] == ["one"]
    scheduler.permitted(PermitGranted(second.call, "permit 2"))
    assert [work.run_id for work in workers.sent] == ["one", "other"]
    assert not scheduler._asked


def test_a_permit_for_a_run_that_is_gone_is_given_back() -> None:
    hosted, workers = Hosted(), Requests()
    scheduler = scheduler_of(workers)
    live = run(hosted, "run")
    scheduler.adopt(live)
    scheduler.drop(live)
    scheduler.permitted(PermitGranted(hosted.breakers.asked[0].call, "permit"))
    assert hosted.breakers.settled == [("permit", "released")]
    assert not workers.sent


def test_a_run_that_was_dropped_begins_nothing_when_its_worker_is_lost() -> None:
    hosted, workers = Hosted(), Requests()
    scheduler = scheduler_of(workers)
    live = run(hosted, "run")
    scheduler.adopt(live)
    scheduler.permitted(PermitGranted(hosted.breakers.asked[0].call, "permit"))
    assert len(workers.sent) == 1
    scheduler.drop(live)
    scheduler.executor.lost(workers.sent[:1])
    assert len(workers.sent) == 1
    assert not scheduler.executor._open


def let_wait(scheduler: Scheduler[LiveRun], hosted: Hosted, run_id: str, until: float) -> None:
    """Take in a run that the breaker refuses, and write down that it waits."""
    scheduler.adopt(run(hosted, run_id))
    scheduler.permitted(PermitDenied(hosted.breakers.asked.pop().call, "run", until))
    taken = scheduler.take_appends(1)
    entry = taken[0][1]
    scheduler.appended(taken, [Answer(AnswerKind.APPENDED, entry.token, entry.index + len(entry.records), entry.new_head)])


def test_a_run_that_breaks_is_given_up_and_the_others_continue() -> None:
    hosted, scheduler, broken = Hosted(), scheduler_of(Requests()), list[tuple[str, str]]()
    scheduler.on_broken = lambda live, error: broken.append((live.run_id, str(error)))
    for run_id in ("damaged", "whole"):
        let_wait(scheduler, hosted, run_id, time.time())
    scheduler.runs["damaged"].machine = Damaged(scheduler.runs["damaged"].state)
    scheduler.tick()
    assert len(hosted.breakers.asked) == 1
    assert list(scheduler.runs) == ["whole"]
    assert broken == [("damaged", "record 7 cannot stand there")]


def test_a_clock_that_is_set_back_delays_no_run_for_long() -> None:
    hosted, now = Hosted(), [10_000.0]
    scheduler = scheduler_of(Requests(), clock=lambda: now[0])
    let_wait(scheduler, hosted, "run", now[0] + 2.0)
    scheduler.tick()
    now[0] -= 3_600.0
    for _ in range(5):
        scheduler.tick()
        now[0] += 1.0
    assert len(hosted.breakers.asked) == 1


def test_a_run_that_comes_while_the_coordinator_drains_is_suspended() -> None:
    hosted, workers = Hosted(), Requests()
    scheduler = scheduler_of(workers)
    scheduler.drain()
    scheduler.adopt(run(hosted, "run"))
    assert not hosted.breakers.asked
    assert len(scheduler.appends) == 1
    assert scheduler.appends[0].state.parked == (Wait("drained"),)


def test_a_verdict_that_was_called_off_is_not_asked_for_again_when_its_verifier_is_lost() -> None:
    hosted, workers, judges = Hosted(CallableVerifier(lambda _: True)), Requests(), Requests()
    scheduler = scheduler_of(workers, judges)
    scheduler.adopt(run(hosted, "run"))
    scheduler.permitted(PermitGranted(hosted.breakers.asked[0].call, "permit"))
    asked = workers.sent[0]
    scheduler.executor.replied([Answered(asked.ticket, StepReturned(asked.command.call, encode_output("x")))])
    assert len(judges.sent) == 1
    scheduler.take("run", [cancel_command("somebody")])
    scheduler.executor.lost(judges.sent[:1])
    assert len(judges.sent) == 1
