"""Reading the calls (the trace) of any attempt at a step, even if they were later discarded."""

from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.log.traces import CallReader
from agentraft_ray._core.protocol.data.records import (
    AttemptFailed,
    AttemptRejected,
    CallRecorded,
    CallsForgotten,
    Record,
    RolledBack,
    RunReopened,
)
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._core.protocol.state.trace import Trace
from agentraft_ray.errors import AgentRaftError
from agentraft_ray.trace import TracedCall


async def trace_of_attempt(
    logs: RunLogs, run_id: str, step: int, attempt: int | None
) -> tuple[TracedCall, ...]:
    """Return the calls of one attempt at a step. See `Client.trace`."""
    attempts = Attempts(step)
    _, attempt = await read_attempts(logs, run_id, attempts, attempt)
    return await CallReader(logs.store, logs.cipher, run_id).trace(attempts.positions(attempt))


async def read_attempts(
    logs: RunLogs, run_id: str, attempts: Attempts, attempt: int | None
) -> tuple[RunState, int]:
    """Replay a log into `attempts`, and return the run's state and the attempt number.

    If `attempt` is None, the number of the latest attempt is returned.
    """
    state = await logs.fold(run_id, before=attempts.note)
    current = state.history(attempts.step).attempt
    attempts.capture(state)
    if attempt is None:
        attempt = attempts.latest(state)
    if not 0 <= attempt <= current:
        name = state.plan.name(attempts.step)
        raise AgentRaftError(
            f"run {run_id}: step {name!r} has no such attempt. The attempt number must be 0 to "
            f"{current}, got {attempt}",
            run_id=run_id,
            step=name,
        )
    return state, attempt


class Attempts:
    """A collector that saves the trace of each attempt at a step before its calls are discarded.

    Attributes:
        traces: The traces by attempt number.
        started: The numbers of the attempts that have left a record.
    """

    def __init__(self, step: int) -> None:
        self.traces: dict[int, Trace] = {}
        self.started: set[int] = set()
        self.step = step
        # Whether the previous record discarded calls, as happens just before `AttemptFailed`.
        self._has_forgotten = False

    def note(self, state: RunState, record: Record) -> None:
        """Process a record, given the state before it."""
        step = self.step
        match record:
            case CallRecorded() if record.step == step:
                self.started.add(record.attempt)
            case CallsForgotten() if record.step == step:
                self.capture(state)
            case AttemptFailed() if record.step == step:
                self.started.add(record.attempt)
                if not self._has_forgotten:
                    self.capture(state)
            case AttemptRejected() if record.certificate.step == step:
                self.started.add(record.certificate.attempt)
                self.capture(state, record.certificate.sample)
            case RolledBack() | RunReopened() if self.has_started(state):
                self.started.add(state.history(step).attempt)
                self.capture(state)
        self._has_forgotten = isinstance(record, CallsForgotten) and record.step == step

    def latest(self, state: RunState) -> int:
        """Return the number of the latest attempt that has a log record, or of the current one."""
        current = state.history(self.step).attempt
        return (
            current
            if self.has_started(state) or not current
            else max(self.started, default=current)
        )

    def positions(self, attempt: int) -> tuple[int, ...]:
        """Return the log positions of an attempt's trace."""
        return self.traces.get(attempt, Trace()).positions

    def has_started(self, state: RunState) -> bool:
        """Return True if the log has a record of the step's current attempt."""
        if self.step >= state.plan.size:  # The step belongs to another release of the pipeline.
            return False
        return (
            state.is_committed(self.step)
            or self.step in state.proposed
            or state.history(self.step).attempt in self.started
        )

    def capture(self, state: RunState, sample: int | None = None) -> None:
        """Save the calls of the current attempt.

        If the step votes among several samples and none has won, all their calls are saved.
        """
        proposal = state.step_progress(self.step).proposal
        if proposal is not None:
            sample = proposal.sample if proposal.sample >= 0 else None
        self.traces[state.history(self.step).attempt] = state.trace_of(self.step, sample)
