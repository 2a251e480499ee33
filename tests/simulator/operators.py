"""The people of a simulated world: they read logs, approve, deny, cancel, err, and resume what is parked for an operator."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from agentraft_ray.checkpoint.base import AppendEntry, Command
from agentraft_ray.identity import OwnerToken, chain, digest
from agentraft_ray.protocol.messages import CommandReceived
from agentraft_ray.protocol.plan import BudgetSpec
from agentraft_ray.protocol.records import RunReopened, encode_record
from agentraft_ray.protocol.state import fold
from tests.simulator.agents import ANSWERS
from tests.simulator.host import NEEDS_OPERATOR
from tests.simulator.log_model import LogModel

if TYPE_CHECKING:
    from tests.simulator.world import World

__all__ = ["Operators"]

_VISIT_S = 6.0
_ASK_AGAIN_S = 40.0


class Operators:
    """They come by every few seconds and look at every run."""

    def __init__(self, world: World) -> None:
        self.world = world
        self._sent = 0
        self._answered: dict[tuple[str, int, int, bytes], float] = {}

    def begin(self) -> None:
        self.world.after(_VISIT_S, self._visit)

    def _visit(self) -> None:
        world = self.world
        for scenario in world.scenarios:
            log = world.checkers.logs.get(scenario.run_id)
            if log is None or world.store.is_down:
                continue
            if log.finished is None:
                self._look_at(log)
            elif log.finished.outcome != "succeeded" and world.chance("tried_again"):
                self._try_again(log)
        world.after(_VISIT_S, self._visit)

    def _look_at(self, log: LogModel) -> None:
        world = self.world
        is_asking = any(wait.kind == "answer" for wait in log.parked or ())
        is_cancelled = world.chance("cancel") or (
            is_asking and world.agents.call_in_parallel and world.faults.cancel and world.rng.random() < 0.2
        )
        if is_cancelled:
            self._send(log.run, "cancel", -1, 0, b"")
        if world.chance("late_command"):
            self._err(log)
        for step, proposal in list(log.proposals.items()):
            if proposal.certificate is not None:
                self._answer(log, step, proposal.lineage, proposal.output.digest)
        if is_asking:
            for step, questions in list(log.questions.items()):
                for question in sorted(questions):
                    sent = self._sent
                    self._answer(log, step, log.lineage[step], question, is_question=True)
                    world.seen["answered twice"] += self._sent > sent + 1
                    world.seen["answered while cancelled"] += bool(is_cancelled) and self._sent > sent
        if log.parked and log.children and world.checkers.failovers:  # a failover may have removed the child's wait
            self._wake(log.run)
        for wait in log.parked or ():
            if wait.kind == "approval" and wait.detail.endswith(" before it runs") and ": " not in wait.detail:  # not a child's
                step = self._step(log, wait.detail.removesuffix(" before it runs"))
                self._answer(log, step, log.lineage[step], b"")
        if log.parked is None:
            return
        if all(wait.kind in NEEDS_OPERATOR for wait in log.parked) or world.chance("parked_run_moved"):
            self._resume(log)

    def _answer(self, log: LogModel, step: int, lineage: int, output: bytes, *, is_question: bool = False) -> None:
        """Approve or deny what waits; if nothing comes of it for long, say it again."""
        world, key = self.world, (log.run, step, lineage, output)
        if world.now < self._answered.get(key, -1e9) + _ASK_AGAIN_S or (not world.healed and world.rng.random() < 0.5):
            return
        self._answered[key] = world.now
        if is_question:
            for _ in range(world.rng.choice((1, 1, 2))):  # the second one comes too late
                self._send(log.run, "answer", step, lineage, output, world.rng.choice((*ANSWERS, "something else")))
            return
        self._send(log.run, "deny" if world.chance("denial") else "approve", step, lineage, output)

    def _err(self, log: LogModel) -> None:
        """A command that comes too late, or is about something else."""
        rng = self.world.rng
        step = rng.randrange(len(log.parents))
        kind = rng.choice(("approve", "approve", "deny", "shrug"))
        lineage = max(0, log.lineage[step] - rng.choice((0, 0, 1)))
        proposal = log.proposals.get(step)
        if proposal is not None and proposal.certificate is not None and kind == "approve":
            self._send(log.run, kind, step, lineage, digest(b"another output"))
        else:
            known = [output for of, _, output in log.judges if of == step]
            self._send(log.run, kind, step, lineage, rng.choice([b"", *known]))

    def cancel(self, run: str) -> None:
        """End a run, in the name of the one that has begun it."""
        self._push(run, "cancel", -1, 0, b"")

    def _send(self, run: str, kind: str, step: int, lineage: int, output: bytes, note: str = "") -> None:
        self._push(run, kind, step, lineage, output, note)
        if "." in run:
            self._wake(run.partition(".")[0])

    def _wake(self, run: str) -> None:
        if run in self.world.store.table.runs:
            self._push(run, "wake", -1, 0, b"")

    def _push(self, run: str, kind: str, step: int, lineage: int, output: bytes, note: str = "") -> None:
        self._sent += 1
        command = CommandReceived(f"c{self._sent}", kind, step, lineage, output, "ann", note)
        self.world.tally.commands[run, command.id] = command
        self.world.note("command", run, command)
        self.world.seen[f"command {kind}"] += 1
        self.world.store.push(run, Command(command.id, msgspec.msgpack.encode(command)))

    def _resume(self, log: LogModel) -> None:
        """An operator resumes a run that no coordinator would touch."""
        world = self.world
        hosts = [host for host in world.hosts if host.is_up and not host.is_paused and not host.is_late]
        if not hosts or (not world.healed and world.rng.random() < 0.7):
            return
        host = world.rng.choice(hosts)
        meta = world.store.meta(log.run)
        if meta is not None and log.run not in host.runs and log.run not in host.claiming:
            world.seen["operator resumes"] += 1
            host.claim(log.run, meta)

    def _try_again(self, log: LogModel) -> None:
        """An operator retries a run that has failed."""
        world, state = self.world, fold(log.run, self.world.store.read(log.run))
        if state.finished is None:
            return
        self._sent += 1
        budget = state.plan.policies.budget
        larger = None if budget is None or world.rng.random() < 0.5 else _doubled(budget)
        token = OwnerToken(state.token.epoch + 1, f"retry.{self._sent}")
        record = RunReopened(token.epoch, token.owner, world.now, state.to_begin_anew(), larger, "ann", is_fresh=self._sent % 3 == 0)
        stored = encode_record(record)
        head = chain(state.head, stored)
        entry = AppendEntry(log.run, token, head, state.index, state.head, (stored,), head, state.token, status="parked", reopens=True)
        world.store.send(entry, lambda _: None)

    def _step(self, log: LogModel, name: str) -> int:
        base, _, number = name.partition("[")
        place = next(k for k, step in enumerate(log.plan.block) if step.name == base)
        return int(number[:-1]) * len(log.plan.block) + place if number else place


def _doubled(budget: BudgetSpec) -> BudgetSpec:
    limits = {name: getattr(budget, name) for name in ("attempts", "tokens", "seconds")}
    return msgspec.structs.replace(budget, **{name: limit and 2 * limit for name, limit in limits.items()})
