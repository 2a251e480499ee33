"""What a simulated coordinator does for the commands of its machines: ask workers, verifiers and the breaker, and look things up."""

from __future__ import annotations

from typing import TYPE_CHECKING

from agentraft_ray.protocol.machine import RunMachine
from agentraft_ray.protocol.messages import (
    AcquirePermit,
    Announce,
    AnyCommand,
    CallAcknowledged,
    CancelAttempt,
    PermitDenied,
    PermitGranted,
    ReleasePermit,
    RunStep,
    ShutScope,
    Verify,
)
from agentraft_ray.protocol.records import StepCommitted, decode_record
from agentraft_ray.protocol.state import RunState

if TYPE_CHECKING:
    from tests.simulator.host import Host

__all__ = ["CommandIO", "OwnedRun"]

_ASK_AGAIN_S = 5.0


class OwnedRun:
    """One run that a coordinator has claimed, for one epoch."""

    def __init__(self, run: str, state: RunState, listening: bool) -> None:
        self.run = run
        self.machine = RunMachine(state, listening=listening)
        self.appending = False
        self.held: list[AnyCommand] = []  # what the log allows and a late lease forbids
        self.fed: set[str] = set()  # ids of commands that the machine has got
        self.tick_at: float | None = None
        self.asked: dict[int, AcquirePermit] = {}
        self.draining = False


class CommandIO:
    """Carries out commands on behalf of one host, one at a time."""

    def __init__(self, host: Host) -> None:
        self.host = host
        self.world = host.world

    def do(self, owned: OwnedRun, command: AnyCommand) -> None:
        services = self.world.services
        match command:
            case RunStep():
                inputs = self._parent_outputs(owned, command.step)
                if inputs is not None:
                    services.run_step(self.host, owned, command, inputs)
            case Verify():
                self._ask_verifier(owned, command)
            case CallAcknowledged():
                self.world.agents.acknowledged(command)
            case CancelAttempt():
                services.cancel(owned.run, command.call)
            case AcquirePermit():
                owned.asked[command.call.number] = command
                self._ask_breaker(owned, command)
            case ReleasePermit():
                services.release_permit(owned, command)
            case ShutScope():
                services.shut(command)
            case Announce():
                pass

    def _ask_breaker(self, owned: OwnedRun, command: AcquirePermit) -> None:
        """Ask until there is an answer: asking again for the same attempt is harmless."""
        if self.host.runs.get(owned.run) is owned and command.call.number in owned.asked:
            self.world.services.ask_breaker(self.host, owned, command)
            self.host.later(_ASK_AGAIN_S, self._ask_breaker, owned, command)

    def answered(self, run: str, event: PermitGranted | PermitDenied) -> None:
        """The breaker answered."""
        owned = self.host.runs.get(run)
        if owned is not None:
            if event.call.token == owned.machine.token:
                owned.asked.pop(event.call.number, None)
            self.host.feed(owned, event)
        elif isinstance(event, PermitGranted):
            self.world.services.return_permit(run, event)

    def _ask_verifier(self, owned: OwnedRun, command: Verify) -> None:
        payload, previous = command.output, command.previous
        if payload is None:
            committed = self._record(owned.run, command.position)
            if not isinstance(committed, StepCommitted):
                self.host.drop(owned)
                return
            payload, previous = committed.output, committed.certificate.verifier
        data = payload.data if payload.data is not None else self.world.store.blob(owned.run, payload.digest)
        inputs = self._parent_outputs(owned, command.step)
        if data is None or inputs is None:
            self.host.drop(owned)
            return
        self.world.services.verify(self.host, owned, command, data, inputs, previous)

    def _parent_outputs(self, owned: OwnedRun, step: int) -> list[bytes] | None:
        """Encoded outputs of the step's parents, from the log; None (and the run is dropped) where a failover took them."""
        state, found = owned.machine.state, []
        for parent in state.plan.parents(step):
            record = self._record(owned.run, state.position(parent))
            if not isinstance(record, StepCommitted):
                self.host.drop(owned)
                return None
            output = record.output
            data = output.data if output.data is not None else self.world.store.blob(owned.run, output.digest)
            if data is None:
                self.host.drop(owned)
                return None
            found.append(data)
        return found

    def _record(self, run: str, position: int) -> object:
        stored = self.world.store.read(run, position, 1)
        return decode_record(stored[0]) if stored else None
