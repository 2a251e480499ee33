"""Steps that call through their context: each call is recorded before the next one, effects happen once, people answer questions.

One world in four has them, and in half of those they also begin other runs and wait for them. In some of the others they make equal
calls in parallel. They draw from a generator of their own, so that all other worlds stay what they are.
"""

from __future__ import annotations

from collections import Counter
from functools import partial
from random import Random
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from agentraft_ray.identity import digest
from agentraft_ray.protocol.messages import CallAcknowledged, InnerCall, RunStep, StepAsked, StepCalled
from agentraft_ray.protocol.records import CallRecorded, Question, RunAdmitted, decode_record
from agentraft_ray.protocol.state import fold
from agentraft_ray.runtime import forking
from agentraft_ray.taxonomy import Cost
from tests.simulator.tally import Execution, Violation

if TYPE_CHECKING:
    from tests.simulator.host import Host
    from tests.simulator.world import World

__all__ = ["ANSWERS", "Agent", "Agents"]

ANSWERS = ("yes", "no", "later")
_TELLS_AGAIN_S = 9.0
_LOOKS_AGAIN_S = 1.0
_EQUAL = b"one of several equal calls"


class Act(NamedTuple):
    """One call of a step; `id` as in its record. A `keyed` effect may be repeated, because its service knows it again. The `id` of a run
    that it begins is that run's."""

    kind: str  # call, effect, question, run
    id: bytes
    keyed: bool
    is_over: bool = False  # and only its record is waited for


class Agents:
    """All steps of one world that call."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.are_there = world.seed % 4 == 3
        self.have_children = world.seed % 8 == 7
        self.call_in_parallel = world.seed % 16 == 3
        self.happened: Counter[tuple[str, bytes]] = Counter()  # effects, by run and id
        self.waiting: dict[int, tuple[Agent, Act]] = {}
        self.told = 0

    def acts(self, run: str, command: RunStep) -> list[Act]:
        """What the step calls: the same at every attempt. Steps that vote make no effects, and some pipelines have no people."""
        if not self.are_there:
            return []
        rng = Random(f"{self.world.seed} {run} {command.step}")
        log = self.world.checkers.logs[run]
        people = ("question",) if log.plan.policies.undecided == "ask" else ()
        others = ("run",) if self.have_children and "." not in run else ()  # and those begin none
        kinds = ("call",) if log.spec(command.step).ahead_by else ("call", "call", "effect", *people, *others)
        drawn = [(rng.choice(kinds), rng.random() < 0.5) for _ in range(rng.choice((0, 1, 2, 4)))]
        names = [
            f"{run}.{command.step}.{place}" if kind == "run" else f"{kind} {command.step}.{command.sample}.{place}"
            for place, (kind, _) in enumerate(drawn)
        ]
        return [Act(kind, name.encode(), keyed) for name, (kind, keyed) in zip(names, drawn, strict=True)]

    def acknowledged(self, command: CallAcknowledged) -> None:
        """The owner of a run says that a call is in its log."""
        if command.number in self.waiting:
            agent, act = self.waiting.pop(command.number)
            self.world.after(self.world.delay(), agent.answered, act, command)

    def check_forks(self, run: str, stored: list[bytes]) -> None:
        """A fork at a step that made an effect knows every effect of the run, so that it repeats none."""
        records = [decode_record(one) for one in stored] if self.are_there else []
        steps = sorted({one.step for one in records if isinstance(one, CallRecorded) and one.kind == "effect"})
        if not steps:
            return
        origin, admitted = fold(run, stored), records[0]
        assert isinstance(admitted, RunAdmitted)
        admitted = replace(admitted, run="fork", plan=origin.plan.spec, forked_from=(run, 0), keys_of=run)
        for step in steps:
            fork = forking._folded(*forking._shared(origin, records, admitted, step))
            self.world.seen["fork after an effect"] += 1
            for name, effect in origin.effects.items():
                if name not in fork.effects or (effect.is_over and not fork.effects[name].is_over):
                    raise Violation("an effect happens once", f"a fork of {run} at step {step} does not know how {name!r} ended")


class Agent:
    """One execution of a step that calls. When all is done, `finish` says what the step returns."""

    def __init__(self, world: World, host: Host, run: str, command: RunStep, new: Execution) -> None:
        self.world = world
        self.host = host
        self.run = run
        self.command = command
        self.new = new
        self.acts = world.agents.acts(run, command)
        self.recorded = dict(command.recorded)
        self.under_way: set[bytes] = set()  # calls whose records it waits for

    def go_on(self) -> None:
        """Make the next call, unless its result is recorded."""
        world = self.world
        while self.acts and self.acts[0].id in self.recorded:
            self._take_back(self.acts.pop(0).id)
        if not self.acts:
            world.after(world.rng.uniform(0.05, 3.0), world.services._finish, self.host, self.run, self.command, self.new)
            return
        act = self.acts[0]
        if act.kind == "call":
            calls = [one for one in self.acts if one.kind == "call" and one.id not in self.recorded]
            calls = calls if world.agents.call_in_parallel else [act]
            world.seen["equal calls in parallel"] += len(calls) > 1
            self.under_way = {one.id for one in calls}
            for one in calls:
                self._call(one)
        else:
            self._tell(act, "began")

    def answered(self, act: Act, acknowledged: CallAcknowledged) -> None:
        """The call is in the log."""
        services = self.world.services
        if not services.is_wanted(self.run, self.command.call):
            return  # it was cancelled meanwhile
        if act.kind == "effect" and not acknowledged.is_over and not act.is_over:
            if act.keyed or acknowledged.position < 0:
                self._happen(act)
            else:  # people find out that it happened
                self._end(act)
        elif act.kind == "run" and not acknowledged.is_over and not act.is_over:
            self.world.begin(act.id.decode())
            self._wait_for(act)
        elif act.kind == "question" and acknowledged.answer is None:
            self.new.is_away = self.new.has_asked = True  # it is no attempt of its own
            services.post(self.host, self.run, StepAsked(self.command.call, Cost(self.new.tokens)))
        else:
            log = self.world.checkers.logs[self.run]
            if act.kind == "question" and not log.rewinds and log.answers.get(act.id) != acknowledged.answer:
                raise Violation(
                    "the first answer counts", f"{self.run}: {act.id!r} was answered {log.answers.get(act.id)}, not {acknowledged.answer}"
                )
            is_closed = self.new.attempt in log.closed.get(self.command.step, ())  # and its worker has not heard of that yet
            is_current = log.owner == self.command.call.token and not log.rewinds and not is_closed
            if act.kind == "call" and is_current and act.id not in log.calls.get(self.command.step, ()):
                raise Violation("a call is recorded before the step sees it", f"{self.run}: {act.id!r}")
            if act.kind == "effect" and not act.is_over:
                self.world.seen["effect after a rollback"] += self.command.lineage > 0
                self.world.seen["effect after a rejection"] += log.rejections[self.command.step, self.command.lineage] > 0
            self.acts = [one for one in self.acts if one.id != act.id]
            self.under_way.discard(act.id)
            if not self.under_way:
                self.go_on()

    def _call(self, act: Act) -> None:
        log, world = self.world.checkers.logs[self.run], self.world
        if log.owner == self.command.call.token and act.id in log.calls.get(self.command.step, ()) and not log.rewinds:
            raise Violation("a recorded call is not made again", f"{self.run}: {act.id!r}")
        world.seen["inner call"] += 1
        self._tell(act, "ended", b"the answer to " + act.id)

    def _happen(self, act: Act) -> None:
        world, happened = self.world, self.world.agents.happened
        happened[self.run, act.id] += 1
        world.seen["effect"] += 1
        if happened[self.run, act.id] > 1 and not act.keyed and not world.checkers.logs[self.run].rewinds:
            raise Violation("an effect happens once", f"{self.run}: {act.id!r}")
        self._end(act)

    def _wait_for(self, act: Act) -> None:
        """Another run continues, on whatever coordinator."""
        world = self.world
        if not world.services.is_wanted(self.run, self.command.call):
            return
        finished = world.checkers.logs[act.id.decode()].finished
        if finished is None:
            world.after(_LOOKS_AGAIN_S, self._wait_for, act)
        else:
            world.seen[f"child {finished.outcome}"] += 1
            self._end(act, "ended" if finished.outcome == "succeeded" else "void")

    def _end(self, act: Act, stage: str = "ended") -> None:
        self._tell(act._replace(is_over=True), stage, b"done" if stage == "ended" else None)

    def _take_back(self, name: bytes) -> None:
        """What the log has of a call is given to the step, and it must be of this work."""
        log = self.world.checkers.logs[self.run]
        stored = self.world.store.read(self.run, self.recorded[name], 1)
        record = decode_record(stored[0]) if stored else None
        if log.rewinds or log.owner != self.command.call.token:
            return
        if not isinstance(record, CallRecorded) or record.id != name or name not in log.calls.get(self.command.step, ()):
            raise Violation("recorded calls are of the present work", f"{self.run}: {name!r} is {record}")
        self.world.seen["call given back"] += 1

    def _tell(self, act: Act, stage: str, data: bytes | None = None) -> None:
        agents = self.world.agents
        agents.told += 1
        agents.waiting[agents.told] = self, act
        question = Question(f"{act.id!r}?", ANSWERS) if act.kind == "question" else None
        what = _EQUAL if act.kind == "call" and agents.call_in_parallel else act.id
        made = InnerCall(act.id, act.kind, stage, what.decode(), digest(what), data, question=question)  # type: ignore[arg-type]
        self._send(StepCalled(self.command.call, agents.told, (made,)))

    def _send(self, event: StepCalled) -> None:
        """Until there is an answer: the message and the answer may be lost with a coordinator, and the step with them."""
        if event.number in self.world.agents.waiting and self.world.services.is_wanted(self.run, self.command.call):
            self.world.services.post(self.host, self.run, event)
            self.world.after(_TELLS_AGAIN_S, partial(self._send, event))
