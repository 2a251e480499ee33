"""Reads the trace of any attempt at a step, including attempts whose calls have since been discarded."""

from __future__ import annotations

from agentraft_ray.errors import AgentRaftError
from agentraft_ray.protocol.records import AttemptFailed, AttemptRejected, CallRecorded, CallsForgotten, Record, RolledBack, RunReopened
from agentraft_ray.protocol.state import RunState
from agentraft_ray.protocol.trace import Trace
from agentraft_ray.runtime.run_log import RunLogs
from agentraft_ray.runtime.traces import CallReader
from agentraft_ray.trace import TracedCall

__all__ = ["trace_of_attempt"]


async def trace_of_attempt(logs: RunLogs, run_id: str, step: int, attempt: int | None) -> tuple[TracedCall, ...]:
    """See `Client.trace`."""
    attempts, state = _Attempts(step), RunState(run_id)
    async for state, _ in logs.replay(run_id, attempts.note):  # noqa: B007 - the last state is used below
        pass
    current = state.history(step).attempt
    attempts.capture(state)
    if attempt is None:
        attempt = current if attempts.has_started(state) or not current else max(attempts.started, default=current)
    if not 0 <= attempt <= current:
        name = state.plan.name(step)
        raise AgentRaftError(f"run {run_id}: the attempt of step {name!r} must be 0 to {current}, got {attempt}", run_id=run_id, step=name)
    trace = attempts.traces.get(attempt, Trace())
    return await CallReader(logs.store, logs.cipher, run_id).trace(trace.positions)


class _Attempts:
    """Captures the trace of each attempt at one step just before a record discards calls.

    Attributes:
        traces: The traces by attempt number.
        started: The numbers of the attempts that have left a record.
    """

    def __init__(self, step: int) -> None:
        self.traces: dict[int, Trace] = {}
        self.started: set[int] = set()
        self._step = step
        self._has_forgotten = False  # the previous record discarded calls, as happens just before `AttemptFailed`

    def note(self, state: RunState, record: Record) -> None:
        """Process a record. `state` is the state before it."""
        step = self._step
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

    def has_started(self, state: RunState) -> bool:
        """Return True if the step's current attempt has left a record."""
        return state.is_committed(self._step) or self._step in state.proposed or state.history(self._step).attempt in self.started

    def capture(self, state: RunState, sample: int | None = None) -> None:
        """Store the trace of the current attempt. A vote that has no winner includes the calls of all samples."""
        proposal = state.proposed.get(self._step)
        self.traces[state.history(self._step).attempt] = state.trace_of(self._step, sample if proposal is None else proposal.sample)
