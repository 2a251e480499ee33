"""Simulated workers, verifiers and breakers, which record their actions in the tally."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from agentraft_ray._core.protocol.data.messages import (
    LAST_SEQUENCE,
    AcquirePermit,
    AnyEvent,
    Call,
    CallEvent,
    PermitDenied,
    PermitGranted,
    RunStep,
    StepAsked,
    StepCalled,
    StepRaised,
    StepReturned,
    VerdictReturned,
    Verify,
    WorkerLost,
)
from agentraft_ray._core.worker.journal.scopes import Scope
from agentraft_ray._util.identity import OwnerToken, digest
from agentraft_ray._util.outages import Outage
from agentraft_ray._values.codec import decode_output, encode_output
from agentraft_ray.breaker import BreakerState
from agentraft_ray.breaker._scoped import Denied, Permit
from agentraft_ray.errors import ErrorType
from agentraft_ray.taxonomy import (
    APPROVAL_NEEDED,
    APPROVAL_NOT_NEEDED,
    FREE,
    Cost,
    FailureCause,
    FaultKind,
    VerificationResult,
    VerifierFault,
)
from tests.system.simulator.agents import Agent
from tests.system.simulator.log_model import digest_of
from tests.system.simulator.scenario import (
    MAX_STEP_TOKENS,
    VERDICT_TOKENS,
    is_judged,
    key_of,
    output_needs_approval,
)
from tests.system.simulator.tally import Execution, Grant, Judgement, Violation

if TYPE_CHECKING:
    from tests.system.simulator.nodes import Node
    from tests.system.simulator.world import World

__all__ = ["Services"]

_LOSS_SEEN_AFTER_S = 20.0
_SEEDS_WITH_RECORDS = (8, 12)  # modulo 16


class Services:
    """Workers, verifiers and the breaker of one world."""

    def __init__(self, world: World) -> None:
        self.world = world
        self._running: dict[tuple[str, Call], list[Execution]] = {}
        self._bad: dict[tuple[str, int, bytes], list[bytes]] = {}
        self._away: dict[str, tuple[float, Outage]] = {}  # service -> end of its outage
        self._verdicts = 0
        self._grants = 0
        self._bought: set[tuple[str, bytes]] = set()  # The outputs that waves have returned.
        self._disowned: list[tuple[str, Call]] = []
        # Lost verdicts, which arrive when their step runs again.
        self._overdue: dict[tuple[str, int], Callable[[], None]] = {}
        # The pending verification requests. Each includes its owner, because a new owner does not
        # know the retry times that an earlier owner received.
        self._asked: dict[tuple[str, Call], list[tuple[object, ...]]] = {}
        # For each request, its retry time on the owner's clock and the call that reported it.
        self._retry_times: dict[tuple[object, ...], tuple[float, Call]] = {}

    # --- workers ---

    def run_step(self, node: Node, run: str, command: RunStep, inputs: Sequence[bytes]) -> None:
        """Start a step on a worker. Its reply may be delayed, duplicated or lost."""
        world, call = self.world, command.call
        digest_ = digest_of(world.checkers.logs[run].task, *map(digest, inputs))
        self._running[run, call] = []
        world.seen["RunStep"] += 1
        if (run, command.step) in self._overdue:
            world.after(0.0, self._overdue.pop((run, command.step)))
        world.note("run", run, call, command.step, command.lineage, command.attempt, command.sample)
        new = self.execute(
            node,
            command,
            run,
            (command.step, command.lineage, command.attempt, command.sample),
            digest_,
            node.now,
        )
        if world.chance("worker_lost"):
            if world.rng.random() < 0.5:  # The lost worker may still have done its work.
                self.work(new)
            self.lose(node, run, call)
        elif not (command.timeout_s is not None and world.chance("never_returns")):
            if world.agents.are_enabled:
                Agent(world, node, run, command, new).advance()
            else:
                world.after(world.rng.uniform(0.05, 3.0), self._finish, node, run, command, new)

    def execute(
        self,
        node: Node,
        command: RunStep,
        run: str,
        what: tuple[int, int, int, int],
        inputs: bytes,
        asked_at: float,
    ) -> Execution:
        """Record the start of an execution. `what` is its step, lineage, attempt and sample."""
        world, call = self.world, command.call
        new = Execution(run, *what, call.token, inputs, asked_at, voter=command.voter)
        world.checkers.executing(new, node.was_frozen)
        world.tally.executed(run).append(new)
        new.tokens = MAX_STEP_TOKENS - world.rng.choice((0, 0, 0, 1, MAX_STEP_TOKENS))
        new.unreported = new.tokens
        self._running[run, call].append(new)
        # A new output is not subject to the previous output's retry time.
        self._retry_times.pop((run, call.token, new.step, new.attempt, -1), None)
        return new

    def is_wanted(self, run: str, call: Call) -> bool:
        """Return True if this call has not been cancelled or closed."""
        return (run, call) in self._running

    def lose(self, node: Node, run: str, call: Call) -> None:
        """Lose a worker, and report the loss after a delay."""
        self.world.after(
            _LOSS_SEEN_AFTER_S * self.world.rng.random(), self._reply, node, run, WorkerLost(call)
        )

    def raised(self, call: Call, cost: Cost) -> StepRaised:
        """Return the event for a step that fails with a random cause."""
        rng = self.world.rng
        cause = rng.choice(
            (FailureCause.RAISED, FailureCause.NOT_ENCODABLE, FailureCause.TOO_LARGE)
        )
        return StepRaised(call, cause, "it broke", cost, final=rng.random() < 0.1)

    def away(self, run: str, step: int) -> Outage | None:
        """Return the current outage of the service that the step needs, or None."""
        world, log = self.world, self.world.checkers.logs[run]
        service = f"{log.plan.name}.{log.spec(step).name}"
        back_at, outage = self._away.get(service, (0.0, None))
        if world.healed or world.now < back_at:
            return None if world.healed else outage
        if not world.chance("service_unavailable"):
            return None
        retry_after_s = world.rng.choice((None, None, 3.0, 30.0))
        outage = Outage(
            FaultKind.CONNECTION,
            world.rng.random() < 0.7,
            service,
            retry_after_s,
            world.rng.random() < 0.8,
        )
        self._away[service] = world.now + world.rng.uniform(1.0, 60.0), outage
        return outage

    def found_away(self, call: Call, began: Sequence[Execution], outage: Outage) -> StepRaised:
        """Return the event for a step that found its service unavailable."""
        for new in began:
            new.hit_outage, new.found_away = outage.is_harmless, True
        cost = Cost(sum(new.unreported for new in began), 0.0, 0.0)
        return StepRaised(call, FailureCause.RAISED, "it is away", cost, outage=outage)

    def _finish(self, node: Node, run: str, command: RunStep, new: Execution) -> None:
        cost = Cost(new.unreported, 0.0, 0.0)
        outage = self.away(run, command.step)
        if outage is not None:
            self.post(node, run, self.found_away(command.call, [new], outage), command.step)
        elif self.world.chance("step_raises"):
            self.post(node, run, self.raised(command.call, cost), command.step)
        else:
            returned = self.returned(command.call, new, cost)
            if self._has_waves:
                returned = self._with_wave_call(returned, new)
            self.post(node, run, returned, command.step)

    @property
    def _has_waves(self) -> bool:
        return self.world.seed % 4 == 1

    def _with_wave_call(self, event: StepReturned, new: Execution) -> StepReturned:
        """Return the outcome as a wave sends it: with the model's call, which carries the cost."""
        self.world.seen["wave"] += 1
        name = f"model {event.call.token.epoch}.{event.call.number}"
        path = Scope().child(name.encode()).path
        call = CallEvent(b"", "call", "ended", name, data=event.data, path=path, is_delivered=True)
        called = StepCalled(event.call, 0, (call,), event.cost, LAST_SEQUENCE)
        self._bought.add((new.run, digest(event.data)))
        return replace(event, cost=FREE, called=called)

    def _check_reply_is_stored(self, run: str, output: bytes) -> None:
        """Check that no crash during a verdict can make a row buy its reply again."""
        log = self.world.checkers.logs[run]
        if (run, output) in self._bought and not log.rewinds and output not in log.replies:
            raise Violation("a reply is stored before its verdict", run)

    def returned(self, call: Call, new: Execution, cost: Cost) -> StepReturned:
        """Return the event for a step that returns an output."""
        world, data = self.world, self.work(new)
        spec = world.checkers.logs[new.run].spec(new.step)
        if not spec.votes or world.seed % 16 not in _SEEDS_WITH_RECORDS:
            return StepReturned(call, data, cost, key_of(spec, digest(data)))
        record = {"text": decode_output(data)} | {name: world.rng.choice("0001") for name in "xy"}
        new.output = digest(data := encode_output(record))
        world.tally.records[new.output] = record
        return StepReturned(call, data, cost, new.output, has_fields=True)

    def work(self, new: Execution) -> bytes:
        """Return an encoded output, whose text tells the verifiers whether it is good."""
        world = self.world
        known = self._bad.setdefault((new.run, new.step, new.inputs), [])
        # A failover may have lost the release that has added this step.
        is_root = not any(world.checkers.logs[new.run].parents[new.step : new.step + 1])
        # Root steps return fewer bad outputs, so that enough runs get far enough to blame them.
        if not (is_root and world.rng.random() < 0.5) and world.chance("bad_output"):
            if known and world.chance("same_bad_again"):
                data = world.rng.choice(known)
            else:
                data = encode_output(
                    f"bad {new.run} {new.step} {new.inputs.hex()[:6]} {world.rng.getrandbits(24)}"
                )
                known.append(data)
        else:
            variant = world.rng.randint(0, 2 if new.sample == 0 else 1)
            data = encode_output(f"good {new.run} {new.step} {new.inputs.hex()[:6]} {variant}")
        new.output = digest(data)
        return data

    def _reply(self, node: Node, run: str, event: WorkerLost) -> None:
        self._closed(run, event.call)
        node.deliver(run, event)

    def post(self, node: Node, run: str, event: AnyEvent, step: int = -1) -> None:
        world = self.world
        times = 2 if world.chance("reply_twice") else 1
        for _ in range(times):
            late = world.chance("reply_late")
            world.after(
                world.rng.uniform(5.0, 60.0) if late else world.delay(),
                self._deliver,
                node,
                run,
                event,
                step,
            )

    def _deliver(self, node: Node, run: str, event: AnyEvent, step: int) -> None:
        if isinstance(event, StepReturned | StepRaised | StepAsked):
            self._closed(run, event.call)
        if isinstance(event, VerdictReturned):
            # This is empty if the call was cancelled or has already been answered.
            questions = self._asked.pop((run, event.call), ())
            for question in questions:
                failure = event.result.failure if event.result is not None else None
                if failure is not None and failure.retry_after_s is not None:
                    self._retry_times[question] = node.now + failure.retry_after_s, event.call
        node.deliver(run, event, step)

    def _closed(self, run: str, call: Call) -> None:
        for found in self._running.pop((run, call), ()):
            found.running = False

    def cancel(self, run: str, call: Call) -> None:
        """Cancel a call. Its reply may still arrive."""
        self._closed(run, call)
        self._asked.pop((run, call), None)
        self._retry_times = {
            question: rest
            for question, rest in self._retry_times.items()
            if rest[1] != call or question[0] != run
        }

    def cancel_all(self, run: str, token: OwnerToken) -> None:
        """Cancel all running calls of an owner that has crashed."""
        for of, call in list(self._running):
            if of == run and call.token == token:
                self._closed(of, call)

    def disown(self, run: str, token: OwnerToken) -> None:
        """Drop the running calls of a run's previous owners after a new owner claims it."""
        for of, call in list(self._running):
            if of == run and call.token != token:
                self._closed(of, call)
                self._disowned.append((of, call))
        if self.world.healed:
            self.report_disowned()

    def report_disowned(self) -> None:
        """Notify previous owners of their dropped calls. This is delayed until the faults end."""
        for run, call in self._disowned:
            node = next(
                node for node in self.world.nodes if call.token.owner.startswith(f"{node.name}.")
            )
            node.deliver(run, WorkerLost(call))
        self._disowned = []

    # --- verifiers ---

    def verify(
        self,
        node: Node,
        run: str,
        command: Verify,
        data: bytes,
        inputs: Sequence[bytes],
        previous: str,
    ) -> None:
        """Verify an output, tagging the verdict with an id that its certificate must carry."""
        world = self.world
        self._asked[run, command.call] = []
        self._check_reply_is_stored(run, digest(data))
        judgement = self._judgement(
            node, command, run, command.step, command.attempt, inputs, data, previous
        )
        world.note("verify", run, command.call, command.step, command.attempt, previous)
        if world.chance("verdict_lost"):
            self._overdue[run, command.step] = partial(
                self._judge, node, run, command, judgement, data
            )
        else:
            world.after(
                world.rng.uniform(0.05, 2.0), self._judge, node, run, command, judgement, data
            )

    def verify_now(
        self, node: Node, run: str, command: Verify, data: bytes, inputs: Sequence[bytes]
    ) -> VerificationResult | None:
        """Return a first verdict that takes no time and cannot be lost."""
        self._asked[run, command.call] = []
        self.world.seen["instant verdict"] += 1
        return self._signed(
            self._judgement(node, command, run, command.step, command.attempt, inputs, data, ""),
            data,
            run,
        )

    def _judgement(
        self,
        node: Node,
        command: Verify,
        run: str,
        step: int,
        attempt: int,
        inputs: Sequence[bytes],
        data: bytes,
        previous: str,
    ) -> Judgement:
        log = self.world.checkers.logs[run]
        question = (run, command.call.token, step, attempt)
        # A request for a reviewer's item is made only once, so it has no retry time.
        if command.only is None and getattr(log.proposals.get(step), "certificate", None) is None:
            self._asked[run, command.call].append(question)
        self.world.checkers.asking_a_verifier(
            self._retry_times.get(question, (0.0, None))[0], node.now, run, command
        )
        self._verdicts += 1
        self.world.seen["Verify"] += 1
        owned = log.owner == command.call.token
        return Judgement(
            f"v{self._verdicts}",
            run,
            step,
            attempt,
            log.lineage[step] if owned else None,
            digest_of(log.task, *map(digest, inputs)),
            digest(data),
            previous,
            VERDICT_TOKENS,
        )

    def _judge(
        self, node: Node, run: str, command: Verify, judgement: Judgement, data: bytes
    ) -> None:
        self.post(
            node,
            run,
            VerdictReturned(command.call, self._signed(judgement, data, run)),
            command.step,
        )

    def _signed(self, judgement: Judgement, data: bytes, run: str) -> VerificationResult | None:
        """Draw a verdict and record it in the tally."""
        result = self._verdict(judgement, data, run)
        if result is not None:
            judgement.kind = result.kind.value if result.kind else ""
            judgement.verifier, judgement.error_type, judgement.confidence = (
                result.verifier,
                result.error_type.value,
                result.confidence,
            )
            self.world.tally.judgements[judgement.id] = judgement
        return result

    def _verdict(self, judgement: Judgement, data: bytes, run: str) -> VerificationResult | None:
        world, rng = self.world, self.world.rng
        cost = Cost(VERDICT_TOKENS, 0.0, 0.0)
        verifier = "first" if judgement.previous != "first" else "second"
        if judgement.previous and rng.random() < 0.3:
            return None  # No second verifier is available.
        if world.chance("verdict_fault"):
            failure = None
            if world.chance("verdict_has_retry_time"):
                failure = VerifierFault(
                    FaultKind.RATE_LIMITED,
                    source=verifier,
                    retry_after_s=rng.choice((1.0, 4.0, 15.0, 60.0)),
                )
            return VerificationResult.fault(
                "it broke",
                verifier=verifier,
                cost=cost,
                prompt=judgement.id,
                failure=failure,
                findings=() if is_judged(judgement.step) else ("fault:broke",),
            )
        if world.chance("verdict_abstains"):
            return VerificationResult.abstain(
                "cannot tell", verifier=verifier, cost=cost, prompt=judgement.id
            )
        good = (b"good " in data) != world.chance("verdict_wrong")
        confidence = round(rng.random(), 3)
        if good:
            approval = (
                APPROVAL_NEEDED if output_needs_approval(judgement.output) else APPROVAL_NOT_NEEDED
            )
            return VerificationResult.ok(
                verifier=verifier,
                confidence=confidence,
                cost=cost,
                prompt=judgement.id,
                approval=approval,
            )
        blame = self._blame(run, judgement.step) if world.chance("blame") else None
        kind = rng.choice(
            [error_type for error_type in ErrorType if error_type is not ErrorType.NONE]
        )
        return VerificationResult.fail(
            kind,
            verifier=verifier,
            confidence=confidence,
            cost=cost,
            blame=blame,
            prompt=judgement.id,
            is_fact=rng.random() < 0.3,
            is_judged=is_judged(judgement.step),
        )

    def _blame(self, run: str, accuser: int) -> str:
        """Choose a step to blame: usually an ancestor, sometimes any step or an unknown name."""
        log, rng = self.world.checkers.logs[run], self.world.rng
        step = rng.randrange(len(log.parents) + 1)
        if log.parents[accuser] and rng.random() < 0.7:
            step = rng.choice(log.parents[accuser])
            while log.parents[step] and rng.random() < 0.4:
                step = rng.choice(log.parents[step])
        return "nobody" if step == len(log.parents) else log.name(step)

    # --- the breaker ---

    def ask_breaker(self, node: Node, run: str, command: AcquirePermit) -> None:
        if not self.world.chance("permit_lost"):
            self.world.after(self.world.delay(), self._acquire, node, run, command)

    def acquire(self, run: str, command: AcquirePermit) -> PermitGranted | PermitDenied:
        """Return the breaker's reply to a request for a permit."""
        world, call = self.world, command.call
        owner = f"{call.token.epoch}.{call.token.owner}"
        answer = world.breakers.acquire(
            command.scope,
            command.attempt_id,
            owner,
            run,
            world.now,
        )
        if isinstance(answer, Denied):
            world.seen["permit denied"] += 1
            event: PermitGranted | PermitDenied = PermitDenied(
                call,
                answer.scope,
                answer.retry_at_s,
                world.breakers.state(answer.scope, world.now) is BreakerState.HALF_OPEN,
            )
        else:
            self._grants += 1
            # An owner that repeats its request receives the permit that it has not settled yet.
            held = (
                g for g in world.tally.permits.values() if (g.owner, g.permit) == (owner, answer)
            )
            grant = next(held, Grant(self._grants, owner, answer))
            world.checkers.granted(grant, world.now)
            event = PermitGranted(call, grant, isinstance(answer, Permit))
        world.note("permit", command.attempt_id, type(answer).__name__)
        return event

    def _acquire(self, node: Node, run: str, command: AcquirePermit) -> None:
        world, event = self.world, self.acquire(run, command)
        if world.chance("permit_lost"):
            return
        for _ in range(2 if world.chance("permit_twice") else 1):
            late = world.chance("reply_late")
            delay = world.rng.uniform(1.0, 30.0) if late else world.delay()
            world.after(delay, node.deliver, run, event)

    def open_for(self, scope: str, for_s: float) -> None:
        """Open the breaker of a scope, which invalidates its permits."""
        permits = self.world.tally.permits
        for number in [grant.number for grant in permits.values() if grant.permit.scope == scope]:
            del permits[number]
        self.world.breakers.open_for(scope, for_s, self.world.now)

    def release_permit(self, grant: Grant, outcome: str) -> None:
        self.world.checkers.settled(grant, outcome)
        moved = self.world.breakers.settle(grant.permit, outcome, self.world.now)  # type: ignore[arg-type]
        if moved is not None:
            self.world.seen[f"breaker {moved.value}"] += 1

    def return_permit(self, event: PermitGranted) -> None:
        """Release an unused permit that was granted before the run was last claimed."""
        assert isinstance(event.permit, Grant)
        self.world.tally.permits.pop(event.permit.number, None)
        self.world.breakers.settle(event.permit.permit, "released", self.world.now)
