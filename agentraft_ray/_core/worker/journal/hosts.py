"""The interfaces through which an execution reaches its running step and its run's owner."""

from contextlib import AbstractContextManager
from typing import NamedTuple, Protocol

from agentraft_ray._core.protocol.data.messages import (
    CallAcknowledged,
    EffectStatus,
    FindEffect,
    JournalRequest,
    LedgerView,
    UsageReport,
)
from agentraft_ray._core.protocol.data.records import CallRecorded
from agentraft_ray._core.protocol.data.waits import Wait
from agentraft_ray._core.worker.child_runs import ChildRuns
from agentraft_ray._core.worker.effects.lease_messages import LeaseReply, LeaseRequest
from agentraft_ray._util.load import LoadNotice
from agentraft_ray.taxonomy import Cost


class Recorder(Protocol):
    """The connection from a running step to its run's owner, used on the host's event loop."""

    async def record(
        self, requests: tuple[JournalRequest, ...], cost: Cost, sequence: int, usage: UsageReport
    ) -> CallAcknowledged | None:
        """Send requests, and wait until they are durable. Return None if the attempt is over."""

    async def read_call(self, position: int) -> CallRecorded | None:
        """Return the record at a log position with its output, or None if the attempt is over."""

    async def find_effect(self, request: FindEffect) -> EffectStatus | None:
        """Return the status of an effect, or None if the attempt is over."""

    async def ledger(self, *, reads_logs: bool) -> LedgerView | None:
        """Return the result of `view_ledger` for the run, or None if the attempt is over."""

    async def report_load(self, notice: LoadNotice) -> None:
        """Notify the run's owner that a call was slow, refused or timed out."""

    async def lease(self, request: LeaseRequest) -> LeaseReply:
        """Perform an operation on the entity leases of a call; see `EntityLeases`."""

    @property
    def children(self) -> ChildRuns:
        """The runner of the step's child runs."""


class HostedAttempt(Protocol):
    """The running step that an execution belongs to. It is used on the host's event loop."""

    is_evicted: bool  # whether the step must continue in another process

    def bill(self) -> Cost:
        """Return the cost since the previous call of this method."""

    def in_flight(self) -> Cost:
        """Return the estimated cost of the model calls in flight."""

    def step_name(self, step: int) -> str:
        """Return the name of a step of the pipeline."""

    def note_load(self, notice: LoadNotice) -> None:
        """Note a call that was slow, refused or timed out."""

    def suspend(self) -> None:
        """Stop the step without raising in its code. `Execution.pause` holds the reason."""

    def clock_stopped(self) -> AbstractContextManager[None]:
        """Return a context manager during which the step's timeout does not advance."""


class Pause(NamedTuple):
    """The reason why a step must be suspended.

    The reason is either `error` or the waits for child runs and entities in `children`. If
    neither is set, the step is waiting for the answer to a question, or was evicted.
    """

    error: BaseException | None = None
    waited_s: float = 0.0
    children: tuple[Wait, ...] = ()
    children_due: float | None = None
