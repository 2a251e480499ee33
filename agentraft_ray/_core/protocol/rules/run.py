"""The owner's view of a run: its state, its open attempts and its pending records.

The rules of the protocol (`dispatch`, `verification`, `commands` and others) are functions of a
`Run`. They read its state, change the phases of attempts, and call `persist` to queue a record or
`command` to queue an action that follows the append.
"""

import hashlib
from collections.abc import Callable
from typing import Any, Protocol

from agentraft_ray._core.protocol.data.messages import (
    Announce,
    AnyCommand,
    Call,
    CancelAttempt,
    ReleasePermit,
)
from agentraft_ray._core.protocol.data.plan import BudgetSpec
from agentraft_ray._core.protocol.data.records import (
    CallsEstimated,
    CostBooked,
    Record,
    RunFinished,
    encode_record,
)
from agentraft_ray._core.protocol.data.values import ErrorInfo, Payload
from agentraft_ray._core.protocol.folding.apply import apply_record
from agentraft_ray._core.protocol.rules.attempt import PERMIT_PHASES, Attempt, Phase, RunningEffect
from agentraft_ray._core.protocol.state.announce import announcements
from agentraft_ray._core.protocol.state.hints import notes_for, text_of_notes
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._util.identity import OwnerToken, digest_of_parts
from agentraft_ray.taxonomy import FREE, Cost

EFFECT_GRACE_S = 30.0
"""How long a run waits for the result of an effect whose attempt has ended, in seconds."""


class Encrypt(Protocol):
    """A function that encrypts a record of a log."""

    def __call__(self, run_id: str, index: int, data: bytes, head: bytes, /) -> bytes:
        """Return the bytes to store. `head` is the hash of the preceding records."""


class Run:
    """The mutable state that the protocol's rules operate on. See `RunMachine` for arguments.

    Attributes:
        attempts: The open attempts, by step.
        batch_limits: The limits of the run's batch that have lowered a verdict's allowance.
        in_flight: The estimated cost of the model calls in flight, by execution.
        charged_losses: The estimates of lost calls that this owner has recorded.
        lost: The unrecorded estimate for the model calls of a lost worker or owner.
        late: The unrecorded cost that belongs to no other record, such as that of late replies.
        unreported: Returns the cost of the work in progress that is about to be abandoned. The
            host may set it, because replies after the end of a run cannot be logged.
        sources: The `StepVersion.source` of each declared step. The host sets it.
        code: The `CompiledPipeline.code_marks`. The host sets it.
        host_plan: The plan of the pipeline that runs the checks. The host sets it.
        running_effects: The effects in flight, by id.
        deferred: Actions to run once the effects in flight finish. No attempt is open in the
            meantime.
    """

    __slots__ = (
        "_blobs",
        "_bytes",
        "_calls",
        "_commands",
        "_decided",
        "_encrypt",
        "_needs",
        "_next_call",
        "_records",
        "_taken",
        "attempts",
        "batch_limits",
        "charged_losses",
        "code",
        "deferred",
        "host_plan",
        "in_flight",
        "late",
        "listening",
        "lost",
        "now",
        "plan",
        "policies",
        "running_effects",
        "sources",
        "state",
        "token",
        "unreported",
    )

    def __init__(
        self, state: RunState, *, encrypt: Encrypt | None = None, listening: bool = True
    ) -> None:
        self.state = state
        self.plan = state.plan
        self.policies = state.plan.policies
        self.token: OwnerToken = state.token
        self.listening = listening
        self.sources: tuple[str, ...] = ()
        self.code: dict[str, str] = {}
        self.host_plan = state.plan
        self.now = 0.0
        self.attempts: dict[int, Attempt] = {}
        self.late: Cost = FREE
        self.in_flight: dict[int, Cost] = {}
        self.lost = state.in_flight
        self.charged_losses = FREE
        self.batch_limits: BudgetSpec | None = None
        self.unreported: Callable[[], Cost] | None = None
        self.running_effects: dict[bytes, RunningEffect] = {}
        self.deferred: tuple[Callable[[], None], ...] = ()
        self._calls: dict[int, Attempt] = {}
        self._next_call = 0
        self._encrypt = encrypt
        # The contents of the next append, and the commands that follow it.
        self._records: list[bytes] = []
        self._decided: list[Record] = []
        self._blobs: tuple[tuple[bytes, bytes], ...] = ()
        self._needs: tuple[bytes, ...] = ()
        self._taken: tuple[str, ...] = ()
        self._bytes = 0  # the size of the pending records and blobs
        self._commands: list[AnyCommand] = []

    # --- records and commands ---

    def persist(self, record: Record) -> None:
        """Apply a record to the state and queue it for the log."""
        state = self.state
        stored = encode_record(record)
        if self._encrypt is not None:
            stored = self._encrypt(state.run_id, state.index, stored, state.head)
        apply_record(state, record, stored)
        self._records.append(stored)
        self._bytes += len(stored)
        self._decided.append(record)
        if self.listening:
            self._commands.extend(announcements(state, record, state.index - 1))

    def command(self, command: AnyCommand) -> None:
        """Queue a command for the host to execute after the pending records are appended."""
        self._commands.append(command)

    def announce(self, type_: str, step: int, attempt: int, detail: str = "") -> None:
        """Emit an event that has no record in the log."""
        if self.listening:
            self._commands.append(Announce(type_, step, attempt, detail=detail, at=self.now))

    def store_payload(self, payload: Payload) -> Payload:
        """Return the form of `payload` that goes into a record.

        Large data is replaced by its digest, and is written as a blob together with the record.
        """
        if payload.data is None:
            if all(payload.digest != pending for pending, _ in self._blobs):
                self._needs += (payload.digest,)
            return payload
        if payload.size <= self.policies.max_inline_bytes:
            return payload
        self.keep(payload)
        return Payload(payload.digest, payload.size, None)

    def keep(self, payload: Payload) -> None:
        """Queue an output to be stored as a blob together with the pending records."""
        if payload.data is not None:
            self._blobs += ((payload.digest, payload.data),)
            self._bytes += payload.size

    def take_command(self, command_id: str) -> None:
        """Remove a command from the run's inbox when the pending records are appended."""
        self._taken += (command_id,)

    def record_late_costs(
        self,
        *,
        given_up: tuple[tuple[int, int, int], ...] = (),
        unmade: tuple[tuple[int, int, int], ...] = (),
    ) -> None:
        """Record the costs that belong to no other record, such as those of late replies.

        See `CostBooked` for the arguments.
        """
        if given_up or unmade or self.late != FREE:
            self.persist(CostBooked(self.late, self.now, given_up, unmade))
        self.late = FREE

    def record_estimates(self) -> None:
        """Record the estimate for the calls in flight if it has changed, and charge lost calls."""
        self.in_flight = {
            call: cost for call, cost in self.in_flight.items() if call in self._calls
        }
        in_flight = sum(self.in_flight.values(), FREE)
        if in_flight != self.state.in_flight or self.lost != FREE:
            self.persist(CallsEstimated(in_flight, self.lost, self.now))
            self.charged_losses += self.lost
        self.lost = FREE

    # --- the end of a run ---

    def stop_work(self, then: Callable[[], None], grace_s: float = EFFECT_GRACE_S) -> None:
        """Abandon all attempts, and call `then` once the effects in flight are recorded.

        Effects get at most `grace_s` seconds to finish.
        """
        if self._calls and self.unreported is not None:
            self.late += self.unreported()
        for attempt in list(self.attempts.values()):
            self.abandon(attempt)
        if self.in_flight or self.lost is not FREE:
            self.record_estimates()
        if not self.running_effects:
            then()
            return
        self.deferred += (then,)
        for effect in self.running_effects.values():
            effect.due = min(effect.due or self.now + grace_s, self.now + grace_s)

    def finish(self, outcome: str, error: ErrorInfo | None) -> None:
        """End the run and all its work in progress."""
        # The record is built after the stop, because stopping changes `late` and `now`.
        self.stop_work(lambda: self.persist(RunFinished(outcome, error, self.late, self.now)))

    def fail(self, step: int, kind: str, message: str, **fields: Any) -> None:
        """Fail the run at `step`. `fields` are the attributes of the error class named `kind`."""
        self.finish(
            "failed",
            ErrorInfo(kind, message, {"step": self.plan.name(step), "step_index": step, **fields}),
        )

    # --- requests that an attempt waits for ---

    def open_call(self, attempt: Attempt, purpose: int = -1) -> Call:
        """Register a new request that `attempt` waits for."""
        self._next_call = number = self._next_call + 1
        self._calls[number] = attempt
        attempt.calls[number] = purpose
        return Call(self.token, number)

    def close_call(self, attempt: Attempt, number: int) -> int:
        """Close a request whose reply has arrived.

        Return the sample number if the request executed the step, and -1 otherwise.
        """
        del self._calls[number]
        self._await_effects_of(number)
        return attempt.calls.pop(number)

    def abandon_calls(self, attempt: Attempt) -> None:
        """Cancel all open requests of an attempt."""
        for number in attempt.calls:
            del self._calls[number]
            self._await_effects_of(number)
            call = Call(self.token, number)
            waiting = len(self._commands)
            self._commands = [
                command for command in self._commands if getattr(command, "call", None) != call
            ]
            # A command that was never sent is dropped instead of cancelled. It must not be sent
            # after the append that closed its attempt.
            # A request for a permit is not cancelled, because the machine releases a late grant.
            if len(self._commands) == waiting and attempt.phase not in PERMIT_PHASES:
                self._commands.append(CancelAttempt(call))
        attempt.calls.clear()

    def _await_effects_of(self, call: int) -> None:
        for effect in self.running_effects.values():
            if effect.call == call:
                effect.due = self.now + EFFECT_GRACE_S

    # --- the start and the end of an attempt ---

    def open(self, step: int) -> Attempt:
        """Begin the next attempt of a ready step."""
        history = self.state.history(step)
        attempt = self.attempts[step] = Attempt(
            step, self.plan.step(step), history.rollback_count, history.attempt
        )
        # An attempt that continues after a crash or a stop already has costs in the log.
        attempt.cost = attempt.booked = self.state.step_progress(step).booked
        return attempt

    def reopen_steps_awaiting_blame(self) -> None:
        """End the attempts that wait for a decision on blame, so that they are opened again."""
        for attempt in list(self.attempts.values()):
            if attempt.phase is Phase.BLAME:
                self.abandon(attempt)

    def close(self, attempt: Attempt, outcome: str) -> None:
        """End an attempt and report `outcome` to the breaker."""
        self.abandon_calls(attempt)
        self.release(attempt, outcome)
        self.release_probe(attempt, "released")
        self.attempts.pop(attempt.step, None)

    def abandon(self, attempt: Attempt) -> None:
        """End an attempt without recording an outcome. Its cost is still charged."""
        self.late = self.late + attempt.cost.less(attempt.booked)
        self.close(attempt, "released")

    def release(self, attempt: Attempt, outcome: str) -> None:
        """Release the attempt's breaker permit, if it has one."""
        if attempt.permit is not None:
            # Stored samples fail in the same way again, whatever the step's health is now.
            if outcome != "success" and (poll := self.state.step_progress(attempt.step).poll):
                outcome = "released" if poll.reused else outcome
            self._commands.append(ReleasePermit(attempt.permit, outcome))
            attempt.permit = None

    def release_probe(self, attempt: Attempt, outcome: str) -> None:
        """Release the attempt's permit to probe an unavailable service, if it has one."""
        if attempt.probed_effect and outcome == "success":
            return  # The success of another call says nothing about the paused effect.
        attempt.probed_effect = ""
        if attempt.probe is not None:
            self._commands.append(ReleasePermit(attempt.probe, outcome))
            attempt.probe = None

    # --- names and delays ---

    def attempt_id(self, step: int, rollback_count: int, number: int) -> str:
        """Return an attempt id that is unique across runs."""
        return f"{self.state.run_id}/{step}/{rollback_count}/{number}"

    def source(self, step: int) -> str:
        """Return the digest of the settings, code and reviewers' notes behind a step's samples."""
        source = self.sources[step % self.plan.width] if self.sources else ""
        note = text_of_notes(notes_for(self.state, step))
        return digest_of_parts(source.encode(), note.encode()).hex()[:16] if note else source

    def jitter(self, attempt: Attempt) -> float:
        """Return a number between 0 and 1 that is derived from a hash of the attempt's id."""
        # A hash replaces randomness, so that the same events always lead to the same records.
        name = self.attempt_id(attempt.step, attempt.rollback_count, attempt.number)
        return hashlib.sha256(name.encode()).digest()[0] / 255.0
